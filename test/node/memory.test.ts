// The worker's memory does not grow with its tasks.  ROUNDS=50 runs a million of them.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { column, editions, newDatabase, until } from "./harness.ts";
import { newJob, start } from "./worker-tools.ts";

const ROUNDS = Number(process.env.ROUNDS ?? 10);
const WARM_UP = 3; // rounds in which Node compiles the code
const TASKS = 20_000; // per round
const WRITE = "INSERT INTO effect VALUES ($1)";
const MB = 2 ** 20;

setFlagsFromString("--expose-gc");
const collectGarbage = runInNewContext("gc");

test("the memory stays flat", async (t) => {
    const pool = await newDatabase(t, editions[0]);
    await pool.query("CREATE TABLE effect (n int)");
    let finished = 0;
    const job = await newJob(pool, { concurrency: 16, retryDelay: 0 }, async (task) => {
        const { payload: n } = task;
        if (n % 100 === 0 && task.attempt === 1) throw new Error(`task ${n} has failed`);
        task.signal.addEventListener("abort", () => task);
        if (n % 10 === 1) await (await task.transaction()).query(WRITE, [n]);
        else if (n % 10 === 2) await pool.query(WRITE, [n]);
        // Each text is new, so that a cache of statements would grow.
        else task.defer(n % 10 === 3 ? `INSERT INTO effect VALUES (${n} + $1)` : WRITE, [n]);
        finished++;
    });
    await start(t, pool, [job]);

    const kept = [];
    for (let round = 1; round <= ROUNDS; round++) {
        const total = round * TASKS;
        await pool.query(`INSERT INTO ${job.table} (payload) SELECT to_jsonb(generate_series($1::int, $2))`, [
            total - TASKS + 1,
            total,
        ]);
        await until(() => finished >= total);
        await until(async () => (await column(pool, "SELECT count(*) = $1 FROM effect", [total]))[0]);
        // The second collection completes the release of the buffers that the first one has found.
        collectGarbage();
        collectGarbage();
        const { heapUsed, external, rss } = process.memoryUsage();
        kept.push(heapUsed + external);
        t.diagnostic(`${total} tasks: heap ${(heapUsed / MB).toFixed(2)} MB, RSS ${(rss / MB).toFixed(0)} MB`);
    }
    // Compare minimums, because connections come and go, and because Node frees 4 MB of its own in some early round.
    const growth = Math.min(...kept.slice(-2)) - Math.min(...kept.slice(WARM_UP - 1));
    assert.ok(growth < MB, `the worker has kept ${growth} more bytes`);
});
