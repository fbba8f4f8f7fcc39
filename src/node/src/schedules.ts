/** Run the due schedules of crons, each of which enqueues a task. Without background workers, the server does not. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Connections } from "./connections.ts";
import type { Job } from "./job.ts";
import { describe } from "./log.ts";
import type { Runner } from "./runner.ts";

// ruststream.wait reports each schedule as due, because a worker cannot claim it. Only due_handlers sees a call of
// run_now, and only the view has the exact time. A missing schedule is due, so that drain reports it.
const WAITS = `SELECT own.name, CASE WHEN s.name IS NULL OR h.is_due THEN 0
        ELSE pg_catalog.date_part('epoch', s.next_time) OPERATOR(pg_catalog.-)
            pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) END AS seconds
    FROM pg_catalog.unnest($1::pg_catalog.text[]) AS own (name)
        LEFT JOIN ruststream.schedules AS s ON s.name OPERATOR(pg_catalog.=) own.name
        LEFT JOIN ruststream_internal.due_handlers($1) AS h ON h.name OPERATOR(pg_catalog.=) own.name`;

/** The statements at the same time. With two, one slow schedule does not delay the others. */
const MAX_STATEMENTS = 2;

// In milliseconds:
const POLL = 1000;
const MIN_GAP = 500; // between two runs of a schedule, because it stays due if it is locked or broken

/** Return the milliseconds until the schedule of each job is due, by its name. Omit paused schedules. */
async function readWaits(control: Connections, jobs: readonly Job[]) {
    const { rows } = await control.query(WAITS, [jobs.map((job) => job.scheduleName)], runSchedule);
    const active = rows.filter(({ seconds }) => seconds !== null);
    return new Map<string, number>(active.map(({ name, seconds }) => [name, 1000 * seconds]));
}

const runSchedule = (control: Connections, job: Job): Promise<unknown> =>
    // All schedules are one borrower, because many are due at the same time.
    control.query("CALL ruststream.drain($1)", [job.scheduleName], runSchedule);

/** Run each schedule that is due now. */
export async function runDueSchedules(control: Connections, jobs: readonly Job[]) {
    const crons = jobs.filter((job) => job.cron);
    if (crons.length === 0) return;
    const waits = await readWaits(control, crons);
    for (const job of crons) if ((waits.get(job.scheduleName) ?? Infinity) <= 0) await runSchedule(control, job);
}

/** Run each schedule when it is due. Return when the connections are closed. */
export async function serveSchedules(control: Connections, runners: Runner[]) {
    const crons = runners.filter(({ job }) => job.cron).map((runner) => ({ runner, notBefore: 0 }));
    const running = new Map<Runner, Promise<void>>();
    const warn = (subject: string) => (error: unknown) => {
        if (!control.isClosed) control.log.add("warn", subject, describe(error, "message"));
    };
    const awaitTurn = async () => {
        while (running.size >= MAX_STATEMENTS) await Promise.race(running.values());
    };
    const run = async (runner: Runner) => {
        await runSchedule(control, runner.job).then(
            () => runner.poll(),
            warn(`cannot run the schedule of ${runner.job.name}`),
        );
        running.delete(runner);
    };

    while (crons.length > 0 && !control.isClosed) {
        const idle = crons.filter(({ runner }) => !running.has(runner));
        const jobs = idle.map(({ runner }) => runner.job);
        const waits = await readWaits(control, jobs).catch(warn("cannot read the schedules"));
        const readAt = performance.now();
        let pollAt = readAt + POLL;
        for (const cron of idle) {
            const dueAt = Math.max(readAt + (waits?.get(cron.runner.job.scheduleName) ?? POLL), cron.notBefore);
            if (dueAt > readAt) {
                pollAt = Math.min(pollAt, dueAt);
                continue;
            }
            await awaitTurn();
            if (control.isClosed) return;
            running.set(cron.runner, run(cron.runner));
            cron.notBefore = performance.now() + MIN_GAP;
            pollAt = Math.min(pollAt, cron.notBefore);
        }
        // A timer can fire a millisecond early.
        await sleep(Math.max(pollAt - performance.now(), 0) + 2, null, { ref: false });
        await awaitTurn();
    }
}
