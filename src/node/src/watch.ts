/** Wait for due tasks on one connection for all jobs. */
import { setTimeout as sleep } from "node:timers/promises";
import type { Connections } from "./connections.ts";
import { describe, ignore } from "./log.ts";
import type { Runner } from "./runner.ts";

// The call must return before statement_timeout.
const WAIT = `CALL ruststream.wait($1::pg_catalog.text[], LEAST('1 s',
    NULLIF(pg_catalog.current_setting('statement_timeout'), '0')::interval OPERATOR(pg_catalog./) 2), NULL)`;

export class Watch {
    /** Call this when a job has found no due task. */
    wake: () => void = ignore;

    /** Return when the connections are closed. A job that a wait does not cover polls until the next wait. */
    async run(control: Connections, runners: Runner[]) {
        while (!control.isClosed) {
            // A backlog would end each wait immediately.
            for (const runner of runners) runner.isWatched = !runner.isDue;
            const names = runners.filter((runner) => runner.isWatched).map(({ job }) => job.name);
            if (names.length === 0) {
                await new Promise<void>((resolve) => (this.wake = resolve));
                continue;
            }
            // As a borrower of its own, the wait leaves the spare connection to the rounds.
            const due: string[] = await control.query(WAIT, [names], this).then(
                ({ rows }) => rows[0].due,
                (error: unknown) => {
                    if (!control.isClosed) control.log.add("warn", "cannot wait for tasks", describe(error, "message"));
                    return sleep(1000, names, { ref: false });
                },
            );
            for (const runner of runners) if (due.includes(runner.job.name)) runner.poll();
            // Let those jobs claim, so that the next wait covers them. This also prevents a busy loop.
            if (due.length > 0) await sleep(10);
        }
    }
}
