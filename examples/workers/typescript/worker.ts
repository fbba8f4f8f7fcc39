// An example of the protocol in docs/queues/workers.md, not a library. Copy it, and change it as you need.
import { setTimeout as sleep } from "node:timers/promises";
import { Client, DatabaseError } from "pg";

export interface Task {
  id: string;
  attempt: number;
  payload: unknown;
}

/** Throw it to undo the handler's writes and choose what happens to the task. */
export class Outcome {
  constructor(
    readonly action: "retry" | "retry_after" | "snooze" | "discard" | "dead_letter",
    readonly delay?: string,
    readonly reason?: string,
  ) {}
}

// A handler writes through the client, so that its writes and the end of the task are one commit.
// If it throws, its writes are undone, and the subscription's on_error decides what follows.
// The signal is aborted after the timeout, a lost lease or a second SIGTERM.
export type Handler = (client: Client, task: Task, signal: AbortSignal) => Promise<void>;

/** A claimed task, with the length of its lease. It is exhausted if it has had max_attempts. */
type Delivery = Task & { lease: string; seconds: number; exhausted: boolean | null };

const CHECK = `SELECT FROM ruststream.subscriptions
  WHERE name = $1 AND queue_settings ->> 'locked_until_column' IS NOT NULL AND max_attempts IS NOT NULL`;
const CLAIM = `SELECT id, attempt, payload, c.lease, extract(epoch FROM s.lease)::int AS seconds,
  attempt > max_attempts AS exhausted
  FROM ruststream.claim($1) AS c, ruststream.subscriptions AS s WHERE s.name = $1`;
// The setting ends a running statement when the worker disconnects. A server on Windows refuses it.
// COMMIT evaluates an open cursor WITH HOLD. This one then fails, so a handler cannot commit.
const BEGIN = `BEGIN; SET LOCAL client_connection_check_interval = '1 s';
  DECLARE guard CURSOR WITH HOLD FOR SELECT current_setting('a handler must not commit')`;

/** Handle tasks until SIGTERM or SIGINT. The first lets running tasks finish, the second aborts them. */
export async function run(subscription: string, handle: Handler, parallel = 4, timeout = 600_000) {
  const workers = Array.from({ length: parallel }, () => new Worker(subscription, handle, timeout));
  let stopping = false;
  const stop = () => {
    if (stopping) {
      for (const worker of workers) worker.abort(new Error("the worker was stopped"));
      setTimeout(() => process.exit(1), 5000).unref(); // a handler may ignore its signal
    } else console.warn("finishing the running tasks");
    stopping = true;
  };
  process.on("SIGTERM", stop).on("SIGINT", stop);

  // Only one idle worker waits in the server, because that occupies a pooler's connection.
  let idle: Promise<unknown> = Promise.resolve();
  const wait = (worker: Worker) => {
    const claimed = idle.then(async () => {
      while (!stopping) {
        await worker.query("CALL ruststream.wait($1, '1 s')", subscription);
        const delivery = stopping ? undefined : await worker.claim();
        if (delivery) return delivery;
      }
    });
    idle = claimed.catch(() => undefined);
    return claimed;
  };

  const work = async (worker: Worker) => {
    for (let checked = false; !stopping;) {
      try {
        checked ||= (await worker.query(CHECK, subscription)).length > 0;
        if (!checked) {
          console.error(
            `subscription ${subscription} must exist, and needs max_attempts and a queue with leases`,
          );
          process.exit(1);
        }
        const delivery = (await worker.claim()) ?? (await wait(worker));
        if (delivery) await worker.deliver(delivery);
      } catch (error) {
        console.warn("trying again:", error);
        worker.disconnect();
        await sleep(1000);
      }
    }
    worker.disconnect();
  };
  await Promise.all(workers.map(work));
}

async function connect(timeout?: number): Promise<Client> {
  const limits = { connectionTimeoutMillis: timeout, query_timeout: timeout };
  const client = new Client({ connectionString: process.env.DATABASE_URL, ...limits });
  client.on("error", () => undefined); // the next query reports a lost connection
  await client.connect();
  return client;
}

/** Return the server's error, if an ORM has wrapped it in its own. */
const unwrap = (error: unknown) =>
  error instanceof Error && error.cause instanceof DatabaseError ? error.cause : error;
const sqlstate = (error: unknown) => (error instanceof DatabaseError && error.code) || "P0001";

/** Handles one task at a time on its own connection. */
export class Worker {
  private running?: AbortController;
  private aborted?: Error;
  private client?: Client;

  constructor(
    private subscription: string,
    private handle: Handler,
    private timeout: number,
  ) {}

  async query(text: string, ...values: unknown[]) {
    this.client ??= await connect();
    return (await this.client.query(text, values)).rows;
  }

  disconnect() {
    void this.client?.end();
    this.client = undefined;
  }

  /** Abort the running handler, and fail the task of a claim that is under way. */
  abort(reason: Error) {
    this.aborted = reason;
    this.running?.abort(reason);
  }

  /** Commit the lease of a task, which counts an attempt. */
  async claim(): Promise<Delivery | undefined> {
    return (await this.query(CLAIM, this.subscription))[0];
  }

  /** Handle a task and ack it, in one transaction. */
  async deliver(delivery: Delivery) {
    if (delivery.exhausted) {
      const message = "the last attempt has not ended, probably because its worker crashed";
      return this.fail(delivery, message);
    }
    for (let tries = 1; ; tries++) {
      try {
        await this.query(BEGIN);
        await this.call(this.client!, delivery);
        await this.settle(delivery, "ruststream.ack()");
        await this.query("CLOSE guard; COMMIT");
        return;
      } catch (thrown) {
        // A part of the handler may still run, as in Promise.all. After a ROLLBACK, its writes would commit.
        this.disconnect();
        const error = unwrap(thrown);
        // Repeat after a serialization failure or a deadlock. The tenth fails the task.
        if (tries === 10 || !/^40(001|P01)$/.test(sqlstate(error)))
          return this.fail(delivery, error);
      }
    }
  }

  /** Run the handler until it returns or is aborted, and extend the lease meanwhile. */
  private async call(client: Client, delivery: Delivery) {
    if (this.aborted) throw this.aborted;
    const running = (this.running = new AbortController());
    const aborted = new Promise((_, reject) => {
      running.signal.addEventListener("abort", () => {
        this.disconnect(); // the handler may continue, but it can no longer write
        reject(running.signal.reason);
      });
    });
    const timer = setTimeout(() => running.abort(new Error("the handler timed out")), this.timeout);
    const watch = ({ status }: { status: string }) => {
      if (status !== "I") return;
      running.abort(new Error("a handler must not end its transaction: use a savepoint"));
    };
    client.connection.prependListener("readyForQuery", watch);
    const ended = new AbortController();
    const extending = this.extend(delivery, ended.signal).catch((lost) => running.abort(lost));
    try {
      const { id, attempt, payload } = delivery;
      await Promise.race([aborted, this.handle(client, { id, attempt, payload }, running.signal)]);
    } finally {
      clearTimeout(timer);
      ended.abort();
      await extending; // the settlement needs the last lease
      client.connection.off("readyForQuery", watch);
      this.running = undefined;
      running.signal.throwIfAborted();
    }
  }

  /** Renew the lease until the signal is aborted. Throw if the lease is lost. */
  private async extend(delivery: Delivery, signal: AbortSignal) {
    while (await sleep((delivery.seconds * 1000) / 3, true, { signal }).catch(() => false)) {
      // The new lease must commit while the handler's transaction is open, so it needs another connection.
      let client;
      try {
        client = await connect(10_000);
        const values = [this.subscription, delivery.id, delivery.lease];
        const { rows } = await client.query("SELECT ruststream.extend($1, $2, $3)", values);
        delivery.lease = rows[0].extend;
      } catch (error) {
        if (sqlstate(error) === "55R01") throw error;
        console.warn(`cannot extend the lease of task ${delivery.id}:`, error);
      } finally {
        void client?.end();
      }
    }
  }

  /** Settle a task whose transaction has been rolled back. */
  private async fail(delivery: Delivery, failure: unknown): Promise<unknown> {
    if (failure instanceof Outcome) {
      const values = [failure.action, failure.delay, failure.reason];
      // An invalid outcome is a failure of the task.
      return this.settle(delivery, "ROW($4, $5, $6)", values).catch((e) => this.fail(delivery, e));
    }
    console.error(`task ${delivery.id} of ${this.subscription} failed:`, failure);
    if (sqlstate(failure) === "55R01") return; // the lease is lost, so the task is no longer ours
    const values = [String(failure), sqlstate(failure)];
    return this.settle(delivery, "ruststream.failed($4, $5)", values);
  }

  private async settle({ id, lease }: Delivery, outcome: string, values: unknown[] = []) {
    const text = `SELECT ruststream.settle($1, $2, ${outcome}, $3)`;
    try {
      return await this.query(text, this.subscription, id, lease, ...values);
    } catch (error) {
      // A reason may contain NUL, or a character that the database's encoding lacks.
      if (values.length === 0 || !/^22(021|P05)$/.test(sqlstate(error))) throw error;
      const ascii = values.map((v) => (typeof v === "string" ? v.replace(/[^ -~]/gu, "?") : v));
      return this.query(text, this.subscription, id, lease, ...ascii);
    }
  }
}
