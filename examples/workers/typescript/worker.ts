// A worker for ruststream. Copy this file, and write your handlers as in reports.ts.
import { setTimeout as sleep } from "node:timers/promises";
import { Client, DatabaseError } from "pg";

export interface Task {
  id: string;
  attempt: number;
  payload: unknown;
  lease?: string;
}

/** Throw it to undo the handler's writes and choose what happens to the task. */
export class Outcome {
  constructor(
    readonly action: "retry" | "retry_after" | "discard" | "dead_letter",
    readonly delay?: string,
    readonly reason?: string,
  ) {}
}

// A handler writes through the client, so that its writes and the end of the task are one commit.
// If it throws, its writes are undone, and the subscription's on_error decides what follows.
export type Handler = (client: Client, task: Task) => Promise<void>;

/** Handle tasks until SIGTERM or SIGINT. Running tasks are finished first. */
export async function run(subscription: string, handle: Handler, parallel = 4, perCommit = 20) {
  const stopping = new AbortController();
  process.on("SIGTERM", () => stopping.abort());
  process.on("SIGINT", () => stopping.abort());
  const workers = Array.from({ length: parallel }, () =>
    work(subscription, handle, perCommit, stopping.signal),
  );
  await Promise.all(workers);
}

/** Handle one task at a time. After a lost connection, connect again. */
async function work(
  subscription: string,
  handle: Handler,
  perCommit: number,
  stopping: AbortSignal,
) {
  while (!stopping.aborted) {
    const client = new Client({ connectionString: process.env.DATABASE_URL });
    client.on("error", () => undefined); // the next query reports a lost connection
    try {
      await client.connect();
      let limit = 1;
      while (!stopping.aborted) {
        const started = performance.now();
        const count = await deliver(client, subscription, handle, limit);
        if (count === 0) {
          await client.query("CALL ruststream.wait($1, '1 s')", [subscription]);
          continue;
        }
        // Quick tasks share a commit, so claim enough for about 50 ms.
        const milliseconds = (performance.now() - started) / count;
        limit = Math.max(1, Math.min(perCommit, Math.floor(50 / milliseconds)));
      }
    } catch (error) {
      console.warn("rolled back, and trying again:", error);
      await sleep(1000);
    } finally {
      await client.end();
    }
  }
}

/** Handle at most `limit` tasks in one transaction. Return their number. */
export async function deliver(client: Client, name: string, handle: Handler, limit: number) {
  const claim = "SELECT id, attempt, payload, lease FROM ruststream.claim($1, $2)";
  for (let tries = 1; ; tries++) {
    try {
      await client.query("BEGIN");
      const { rows } = await client.query<Task>(claim, [name, tries === 1 ? limit : 1]);
      for (const task of rows) await settle(client, name, handle, task, tries);
      await client.query("COMMIT");
      return rows.length;
    } catch (error) {
      if (!repeats(error, tries)) throw error;
      await client.query("ROLLBACK");
    }
  }
}

/** Repeat the transaction after a serialization failure or deadlock. The tenth fails the task. */
function repeats(error: unknown, tries: number): boolean {
  return tries < 10 && error instanceof DatabaseError && /^40(001|P01)$/.test(error.code ?? "");
}

/** Handle a task inside a savepoint, and settle the task. */
async function settle(client: Client, name: string, handle: Handler, task: Task, tries: number) {
  const key = [name, task.id, task.lease];
  const end = (outcome: string, ...values: unknown[]) =>
    client.query(`SELECT ruststream.settle($1, $2, ${outcome}, $3)`, [...key, ...values]);
  await client.query("SAVEPOINT task");
  try {
    try {
      await handle(client, task);
      await end("ruststream.ack()");
    } catch (error) {
      if (!(error instanceof Outcome)) throw error;
      await client.query("ROLLBACK TO task");
      await end("ROW($4, $5, $6)", error.action, error.delay, error.reason);
    }
  } catch (error) {
    if (repeats(error, tries)) throw error;
    await client.query("ROLLBACK TO task");
    console.error(`task ${task.id} of ${name} failed:`, error);
    const sqlstate = error instanceof DatabaseError ? error.code : null;
    await end("ruststream.failed($4, $5)", String(error).replaceAll("\0", ""), sqlstate);
  }
}
