// The worker of examples/workers/typescript.
import { setTimeout as sleep } from "node:timers/promises";
import { Worker } from "../../../examples/workers/typescript/dist/worker.js";

async function handle(task) {
  console.log(`${task.id} HANDLER`);
  await sleep(20);
  const client = await task.begin();
  await client.query("SELECT leave_effect('tasks', $1)", [task.id]);
  console.log(`${task.id} SETTLE`);
}

await new Worker({ tasks: handle }, { concurrency: 2, poolSize: 2, timeout: 60_000 }).run();
