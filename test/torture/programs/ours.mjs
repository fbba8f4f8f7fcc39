// The worker of examples/workers/typescript.
import { setTimeout as sleep } from "node:timers/promises";
import { run } from "../../../examples/workers/typescript/dist/worker.js";

async function handle(client, task) {
  console.log(`${task.id} HANDLER`);
  await sleep(20);
  await client.query("SELECT leave_effect('tasks', $1)", [task.id]);
  console.log(`${task.id} SETTLE`);
}

await run("tasks", handle, 2);
