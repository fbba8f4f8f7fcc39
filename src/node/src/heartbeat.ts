/** Keep the worker in ruststream.external_workers, and notice an update of the schema. */
import { hostname } from "node:os";
import type { Connections } from "./connections.ts";
import { describe, ignore } from "./log.ts";
import type { Runner } from "./runner.ts";
import { checkVersion, VersionMismatch } from "./version.ts";

const INTERVAL = 10_000;
const HEARTBEAT = `SELECT ruststream.heartbeat($1, $2, $3, $4)
    FROM pg_catalog.set_config('synchronous_commit', 'off', true)`;

/** Send the first heartbeat, and return a function that signs off. */
export async function startHeartbeats(control: Connections, runners: Runner[], onVersion: (fits: boolean) => void) {
    const identity = [hostname(), process.pid, new Date()];
    let beating: Promise<void> | undefined;

    async function send(isAlive: boolean) {
        const reports = runners.map(({ job, claims, freeSlots, askedAt = Infinity }) => {
            const tasks = [...claims].filter((claim) => claim.abort).map((claim) => claim.task.id);
            // Do not vouch for a job whose round gets no answer.
            const serves = isAlive && performance.now() - askedAt < 3 * INTERVAL;
            return [job.name, serves ? { slots: job.concurrency, free_slots: freeSlots, tasks } : null];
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
    return async () => {
        clearInterval(timer);
        await beating;
        await send(false).catch(ignore); // The rows expire anyway.
    };
}
