/** Keep the worker in ruststream.external_workers, and notice an update of the schema. */
import { hostname } from "node:os";
import type { Connections } from "./connections.ts";
import { describe, ignore } from "./log.ts";
import type { Runner } from "./runner.ts";
import { checkVersion, VersionMismatch } from "./version.ts";

const INTERVAL = 10_000;
const NEWS_DELAY = 500; // Changes within this time share a heartbeat.
const HEARTBEAT = `SELECT ruststream.heartbeat($1, $2, $3, $4)
    FROM pg_catalog.set_config('synchronous_commit', 'off', true)`;

/** Send the first heartbeat, and return a function that signs off. */
export async function startHeartbeats(control: Connections, runners: Runner[], onVersion: (fits: boolean) => void) {
    const identity = [hostname(), process.pid, new Date()];
    let beating: Promise<void> | undefined;

    async function send(isAlive: boolean) {
        const reports = runners.map((runner) => {
            const { job, claims, running, stuck, askedAt = Infinity } = runner;
            // status names the first task as an example of a stuck function.
            const tasks = [...claims]
                .filter((claim) => claim.abort || running.has(claim))
                .sort((a, b) => Number(stuck.has(b)) - Number(stuck.has(a)))
                .map((claim) => claim.task.id);
            // Do not vouch for a job whose round gets no answer.
            const serves = isAlive && performance.now() - askedAt < 3 * INTERVAL;
            return [job.name, serves ? { ...runner.countSlots(), tasks } : null];
        });
        await control.query(HEARTBEAT, [...identity, Object.fromEntries(reports)], identity);
    }

    async function beat() {
        try {
            await checkVersion({ query: (text) => control.query(text, [], identity) });
            onVersion(true);
            await send(true);
        } catch (error) {
            if (error instanceof VersionMismatch) onVersion(false);
            const subject = error instanceof VersionMismatch ? "claiming no tasks" : "cannot send a heartbeat";
            if (!control.isClosed) control.log.add("error", subject, describe(error, "message"));
        }
        beating = undefined;
    }

    await beat();
    const timer = setInterval(() => (beating ??= beat()), INTERVAL);
    let news: NodeJS.Timeout | undefined;
    function sendNews() {
        if (beating) return void news?.refresh(); // That heartbeat may lack the change.
        news = undefined;
        beating = beat();
    }
    for (const { stuck } of runners) stuck.onChange = () => (news ??= setTimeout(sendNews, NEWS_DELAY));
    return async () => {
        for (const { stuck } of runners) stuck.onChange = ignore;
        clearTimeout(news);
        clearInterval(timer);
        await beating;
        await send(false).catch(ignore); // The rows expire anyway.
    };
}
