// The worker of src/node.  With the argument "install", it only applies its job.
import { setTimeout as sleep } from "node:timers/promises";
import pg from "pg";
import { apply, defineJob, startWorker } from "pg-ruststream";

// The write takes time, so that kills hit it, and so that deferred writes gather for the next commit.
const WRITE = "SELECT leave_effect('tasks', $1, seconds => 0.02)";

async function run(task) {
    console.log(`${task.id} HANDLER`);
    await sleep(20);
    // Neighbours write in the same way, so that deferred writes share commits.  node.py knows this formula.
    const way = Math.floor(task.id / 10) % 3;
    const transaction = way > 0 && (await task.transaction());
    if (way === 1) await transaction.query(WRITE, [task.id]);
    else task.defer(WRITE, [task.id]);
    console.log(`${task.id} SETTLE`);
}

const jobs = [defineJob({ name: "tasks", concurrency: 2, maxAttempts: 1000, retention: 1000, run })];
const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL, max: 2 });
if (process.argv[2] === "install") await apply(pool, jobs);
else await startWorker({ pool, jobs });
