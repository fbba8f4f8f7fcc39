// The worker of graphile-worker for script/bench peers.
//
//   node graphile.mjs CONCURRENCY|migrate
import { run, runMigrations } from "graphile-worker";

const INSERT = { name: "insert", text: "INSERT INTO result (task) VALUES ($1)" };

/** @type {import("graphile-worker").Task} */
async function task(payload, helpers) {
    await helpers.withPgClient((client) => client.query({ ...INSERT, values: [payload.number] }));
}

/** @param {number} concurrency */
async function work(concurrency) {
    const worker = {
        concurrentJobs: concurrency,
        // Listening, fetching and completing never take a handler's connection.
        maxPoolSize: concurrency + 3,
        // The page "Performance" of its manual uses this size for its record, and recommends these delays.
        localQueue: { size: 500 },
        completeJobBatchDelay: 250,
        failJobBatchDelay: 250,
    };
    // The next measurement empties the queue, so the worker need not release its tasks.
    process.once("SIGTERM", () => process.exit());
    const runner = await run({ taskList: { task }, preset: { worker }, noHandleSignals: true });
    await runner.promise;
}

await (process.argv[2] === "migrate" ? runMigrations({}) : work(Number(process.argv[2])));
