// Deliver all due tasks with the Node package, once for each line of input.
import { createInterface } from "node:readline";
import pg from "pg";
import { DeadLetter, defineJob, Discard, Retry, runDueTasks, Snooze, type Task } from "pg-ruststream";

const ANSWER = `SELECT action, 1000 * extract(epoch FROM nullif(delay, 'soon')::interval) AS ms
    FROM answer($1, $2, $3)`;

async function run(task: Task<string>) {
    const transaction = await task.transaction();
    const [{ action, ms }] = (await transaction.query(ANSWER, [task.payload, task.attempt, task.id])).rows;
    const delay = Number(ms ?? NaN); // The package refuses NaN, and that error fails the attempt.
    switch (action) {
        case "ack":
            return;
        case "retry": // The package has no outcome of that name.
            throw new Retry("", 0);
        case "retry_after":
            throw new Retry("", delay);
        case "snooze":
            throw new Snooze(delay);
        case "discard":
            throw new Discard();
        case "dead_letter":
            throw new DeadLetter();
        default:
            throw new Error("PostgreSQL cannot store \0 in a text");
    }
}

// Each scenario creates its own queue and subscription, so the program does not call apply.
const jobs = [defineJob({ name: "jobs", concurrency: 1, run })];
const pool = new pg.Pool();
const lines = createInterface(process.stdin)[Symbol.asyncIterator]();
while (!(await lines.next()).done) {
    await runDueTasks({ pool, jobs });
    console.log("drained");
}
