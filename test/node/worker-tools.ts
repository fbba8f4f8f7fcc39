// What the tests of the worker share.
import { apply, defineJob, startWorker } from "../../src/node/src/index.ts";
import { column, newPool } from "./harness.ts";

let jobs = 0;

export const numbers = (length) => Array.from({ length }, (_, n) => n);

/** Define and apply a job with a new name, and enqueue the payloads. */
export async function newJob(pool, settings, run, payloads = []) {
    const job = defineJob({ name: `job${++jobs}`, run, ...settings });
    await apply(pool, [job]);
    await job.enqueueMany(pool, payloads);
    return job;
}

/** Return the state of each task, and the number of its counted attempts. */
export const outcomes = (pool, job) =>
    column(pool, `SELECT concat(coalesce(outcome::text, 'waiting'), ' ', attempt - 1) FROM ${job.table} ORDER BY id`);

export function newLogger() {
    const lines = [];
    const add = (line) => lines.push(line);
    return { lines, info: add, warn: add, error: add, has: (text) => lines.some((line) => line.includes(text)) };
}

/** Change the speed of the workers' clock, until the test ends or the returned function is called. */
export function scaleClock(t, factor) {
    const now = performance.now.bind(performance);
    const since = now();
    const { mock } = t.mock.method(performance, "now", () => since + factor * (now() - since));
    return () => mock.restore();
}

/** Start a worker that stops after the test. */
export async function start(t, pool, jobs, options = {}) {
    const logger = newLogger();
    const worker = await startWorker({ pool, jobs, logger, ...options });
    t.after(() => worker.stop());
    return { stop: worker.stop, logger };
}

/** Return a pool, and a function that counts the answers on the last connection that has sent the text. */
export function countTrips(t, database, text) {
    let trips;
    const onConnect = ({ connection }) => {
        let count = 0;
        const { query } = connection;
        connection.on("readyForQuery", () => count++);
        connection.query = (sent) => {
            if (sent === text) trips = () => count;
            query.call(connection, sent);
        };
    };
    return { pool: newPool(t, database, { onConnect }), trips: () => trips() };
}
