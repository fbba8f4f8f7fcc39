// Write a report for each task of the subscription "reports".
import type { Task } from "./worker.ts";

export async function writeReport(task: Task): Promise<void> {
  const { month } = task.payload as { month: number };
  // Do slow work here, such as calling an API. The task has no connection yet.
  const client = await task.begin();
  await client.query("INSERT INTO report (month) VALUES ($1)", [month]);
}
