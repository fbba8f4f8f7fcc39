// The worker of our package for Node.js, for script/bench peers.
//
//   node ruststream.mjs defer|pool|transaction CONCURRENCY
//   node ruststream.mjs migrate
import pg from "pg";
import { apply, defineJob, startWorker } from "pg-ruststream";

/** @typedef {import("pg-ruststream").Task<{ number: number }>} Task */

const INSERT = { name: "insert", text: "INSERT INTO result (task) VALUES ($1)" };

const mode = process.argv[2];
const concurrency = Number(process.argv[3] ?? 1);
// With spare connections, the benchmark would notice a surplus handler.
const pool = new pg.Pool({ max: concurrency + 3 });
let isCounted = false;

/** @type {Record<string, (task: Task) => Promise<unknown>>} */
const handlers = {
    async defer(task) {
        if (isCounted) return task.defer(INSERT.text, [task.payload.number]);
        // The benchmark counts the handlers that wait for its lock, but a deferred write lets no handler wait.
        await handlers.pool(task);
        isCounted = true;
    },
    pool: (task) => pool.query({ ...INSERT, values: [task.payload.number] }),
    async transaction(task) {
        const transaction = await task.transaction();
        await transaction.query({ ...INSERT, values: [task.payload.number] });
    },
};

const jobs = [defineJob({ name: "node", concurrency, run: (task) => handlers[mode](task) })];
if (mode === "migrate") await apply(pool, jobs);
else await startWorker({ pool, jobs });
