// The program that crashes.test.ts runs.  It serves the jobs in its arguments, and prints each start of a handler.
import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { defineJob, startWorker } from "../../src/node/src/index.ts";
import { column, pg, until } from "./harness.ts";

const WRITE = "INSERT INTO effect VALUES ($1, $2)";
const pool = new pg.Pool({ user: "app", application_name: "crashing" });

// An uncaught error, the system's killer, and an exit in a library.
const CRASHES = [
    () => {
        throw new Error("uncaught");
    },
    () => process.kill(process.pid, "SIGKILL"),
    () => process.exit(3),
];

/** The payload has `crashes`, or else `waits`, which is the attempt that runs until the process crashes. */
async function run({ job, id, attempt, payload, defer, transaction }) {
    writeSync(1, `${job} ${id}\n`);
    if (id % 2) defer(WRITE, [job, id]);
    else await (await transaction()).query(WRITE, [job, id]);

    if (payload.crashes) {
        await until(async () => (await column(pool, "SELECT FROM may_crash")).length);
        // Give a faulty worker the time to start other tasks.
        setTimeout(CRASHES[(attempt - 1) % CRASHES.length], 200);
    }
    if (payload.crashes || payload.waits === attempt) await new Promise(() => {});
    // A repeated task lasts long enough to meet the next crash, unless it runs alone.
    if (payload.waits) await sleep(300);
}

await startWorker({ pool, jobs: process.argv.slice(2).map((name) => defineJob({ name, concurrency: 3, run })) });
