/** Wait for due tasks on one connection for all jobs, and run the jobs' schedules. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Connections } from "./connections.ts";
import type { Job } from "./job.ts";
import { describe, ignore } from "./log.ts";
import type { Runner } from "./runner.ts";

// The call must return before statement_timeout.
const WAIT = `CALL ruststream.wait($1::pg_catalog.text[], LEAST('1 s',
    NULLIF(pg_catalog.current_setting('statement_timeout'), '0')::interval OPERATOR(pg_catalog./) 2), NULL)`;

/** Enqueue the task of a due cron time. Without background workers, the server does not do that. */
export const runSchedule = (control: Connections, job: Job): Promise<unknown> =>
    // All schedules are one borrower, because many are due at the same time.
    control.query("CALL ruststream.drain($1)", [job.scheduleName], runSchedule);

export class Watch {
    /** Call this when a job has found no due task. */
    wake: () => void = ignore;

    /** Return when the connections are closed. A job that a wait does not cover polls until the next wait. */
    async run(control: Connections, runners: Runner[]) {
        const schedules = new Set(runners.map(({ job }) => job).filter((job) => job.cron));
        const pauseAfter = async (subject: string, error: unknown) => {
            if (!control.isClosed) control.log.add("warn", subject, describe(error, "message"));
            await sleep(1000, null, { ref: false });
        };
        while (!control.isClosed) {
            // A backlog would end each wait immediately.
            for (const runner of runners) runner.isWatched = !runner.isDue;
            const names = runners.filter((runner) => runner.isWatched).map(({ job }) => job.name);
            for (const job of schedules) names.push(job.scheduleName);
            if (names.length === 0) {
                await new Promise<void>((resolve) => (this.wake = resolve));
                continue;
            }
            const due: string[] = await control.query(WAIT, [names]).then(
                ({ rows }) => rows[0].due,
                (error: unknown) => pauseAfter("cannot wait for tasks", error).then(() => names),
            );
            for (const runner of runners) {
                const { job } = runner;
                if (due.includes(job.name)) runner.poll();
                if (!due.includes(job.scheduleName) || !schedules.delete(job)) continue;
                void runSchedule(control, job)
                    .catch((error: unknown) => pauseAfter(`cannot run the schedule of ${job.name}`, error))
                    .then(() => (schedules.add(job), this.wake()));
            }
            // Let those jobs claim, so that the next wait covers them. This also prevents a busy loop.
            if (due.length > 0) await sleep(10);
        }
    }
}
