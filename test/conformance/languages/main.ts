// Deliver all due tasks with the example worker, once for each line of input.
import { createInterface } from "node:readline";
import { Outcome, type Task, Worker } from "./worker.ts";

async function handle(task: Task): Promise<void> {
  const client = await task.begin();
  const values = [task.payload, task.attempt, task.id];
  const [{ action, delay }] = (await client.query("SELECT * FROM answer($1, $2, $3)", values)).rows;
  if (action === "error") throw new Error("PostgreSQL cannot store \0 in a text");
  if (action !== "ack") throw new Outcome(action, delay);
}

for await (const _ of createInterface(process.stdin)) {
  const worker = new Worker({ jobs: handle }, { concurrency: 1, poolSize: 1, timeout: 3_600_000 });
  for (let delivery; (delivery = (await worker.claim("jobs", 1))[0]); ) await worker.deliver(delivery);
  await worker.close();
  console.log("drained");
}
