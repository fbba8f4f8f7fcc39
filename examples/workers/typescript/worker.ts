// An example of the protocol in docs/queues/workers.md, not a library. Copy it, and change it as you need.
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { type Client, DatabaseError, Pool, type PoolClient } from "pg";

export interface Task {
  id: string;
  attempt: number;
  payload: unknown;
  /** Aborted after the timeout, ruststream.cancel, a lost lease or a second SIGTERM. */
  signal: AbortSignal;
  /** Return a client whose transaction commits with the ack. Use it only until the handler returns. */
  begin(): Promise<Client>;
}

/** Throw it to undo the handler's writes and choose what happens to the task. */
export class Outcome {
  constructor(
    readonly action: "retry" | "retry_after" | "snooze" | "discard" | "dead_letter",
    readonly delay?: string,
    readonly reason?: string,
  ) {}
}

/** A row of CLAIM. A suspect has its last attempt, after a crash. */
type Delivery = Task & { lease: string; seconds: number; exhausted: boolean; suspect: boolean };

const CHECK = `SELECT FROM ruststream.subscriptions
  WHERE name = $1 AND queue_settings ->> 'locked_until_column' IS NOT NULL AND max_attempts IS NOT NULL`;
// A claim takes at most one second of a rate limit, because the server would grant any burst.
const CLAIM = `SELECT id, attempt, payload, c.lease, extract(epoch FROM s.lease)::int AS seconds,
  attempt > max_attempts AS exhausted,
  attempt = max_attempts AND c.row ->> (queue_settings ->> 'locked_until_column') IS NOT NULL AS suspect
  FROM ruststream.claim($1, least($2, 100, (SELECT ceil(rate_limit / extract(epoch FROM rate_period))::bigint
    FROM ruststream.subscriptions WHERE name = $1))::int) AS c, ruststream.subscriptions AS s WHERE s.name = $1`;
// The setting ends a running statement when the worker disconnects. A server on Windows refuses it.
// COMMIT evaluates an open cursor WITH HOLD. This one then fails, so a handler cannot commit.
const BEGIN = `BEGIN; SET LOCAL client_connection_check_interval = '1 s';
  DECLARE guard CURSOR WITH HOLD FOR SELECT current_setting('a handler must not commit')`;
const ACK = "SELECT ruststream.settle($1, $2, lease => $3)";

const sqlstate = (error: unknown) => (error instanceof DatabaseError && error.code) || "P0001";
const ignore = () => undefined;

async function pauseAfter(error: unknown) {
  console.warn("trying again:", error);
  await sleep(1000);
}

/** Wait for a promise, but only for so many milliseconds. */
async function atMost(ms: number, promise: Promise<void>) {
  let timer: NodeJS.Timeout | undefined;
  await Promise.race([promise, new Promise((resolve) => (timer = setTimeout(resolve, ms)))]);
  clearTimeout(timer);
}

function newPool(max: number, timeout?: number) {
  const limits = { max, query_timeout: timeout, connectionTimeoutMillis: timeout };
  const pool = new Pool({ connectionString: process.env.DATABASE_URL, ...limits });
  // The next query reports a lost connection.
  return pool.on("error", ignore).on("connect", (client) => client.on("error", ignore));
}

/** Runs up to `concurrency` tasks on `poolSize` connections, and has three connections of its own. */
export class Worker {
  private pool: Pool;
  private control = newPool(3, 30_000); // separate, so that handlers cannot delay an extension
  private handlers = new Set<AbortController>();
  private signals = 0;
  private finished: Delivery[] = [];
  private acked = Promise.resolve<string[]>([]);

  constructor(
    private name: string,
    /** If it throws, its writes are undone, and the subscription's on_error decides what follows. */
    private handle: (task: Task) => Promise<void>,
    private options: { concurrency: number; poolSize: number; timeout: number },
  ) {
    this.pool = newPool(options.poolSize);
  }

  /** Handle tasks until SIGTERM or SIGINT. The first lets running tasks finish, the second aborts them. */
  async run() {
    const stop = () => {
      if (++this.signals === 1) return console.warn("finishing the running tasks");
      for (const handler of this.handlers) handler.abort(new Error("the worker was stopped"));
      setTimeout(() => process.exit(1), 5000).unref(); // a handler may ignore its signal
    };
    process.on("SIGTERM", stop).on("SIGINT", stop);
    while (!this.signals) {
      const found = await this.control.query(CHECK, [this.name]).catch(pauseAfter);
      if (found?.rowCount === 0)
        throw new Error(`subscription ${this.name} must exist, and needs max_attempts and leases`);
      if (found) await this.dispatch();
    }
    await this.close();
  }

  close = () => Promise.all([this.pool.end(), this.control.end()]);

  /** Fill the free slots until the worker stops, and then wait for the running tasks. */
  private async dispatch() {
    const running = new Set<Promise<unknown>>();
    let waiting: Promise<unknown> | undefined;
    let wake: (value?: unknown) => void;
    while (!this.signals) {
      const woken = new Promise((resolve) => (wake = resolve));
      const free = this.options.concurrency - running.size;
      const claimed = (free > 0 && (await this.claim(free).catch(pauseAfter))) || [];
      for (const delivery of claimed) {
        const ended: Promise<void> = this.deliver(delivery)
          .catch((error) => console.warn(`cannot settle task ${delivery.id}:`, error))
          .then(() => wake(running.delete(ended)));
        running.add(ended);
        if (delivery.suspect) await ended; // claim nothing meanwhile
      }
      if (claimed.length > 0) continue;
      if (free > 0)
        waiting ??= sleep(10) // prevents a busy loop if wait reports a task that claim skips
          .then(() => this.control.query("CALL ruststream.wait($1::text, '1 s')", [this.name]))
          .catch(pauseAfter)
          .then(() => (waiting = void wake()));
      await woken;
    }
    await Promise.all([...running, waiting]);
  }

  /** Commit leases, which counts attempts. Claim a suspect alone, so that its crash ends no other task. */
  async claim(limit: number): Promise<Delivery[]> {
    const client = await this.control.connect();
    try {
      await client.query("BEGIN");
      let { rows } = await client.query(CLAIM, [this.name, limit]);
      if (rows.length > 1 && rows.some((row) => row.suspect)) {
        await client.query("ROLLBACK AND CHAIN");
        rows = (await client.query(CLAIM, [this.name, 1])).rows;
      }
      await client.query("COMMIT");
      client.release();
      return rows;
    } catch (error) {
      client.release(true); // disconnect, because the server may be an old primary
      throw error;
    }
  }

  /** Handle a task and settle it. */
  async deliver(delivery: Delivery, tries = 1): Promise<void> {
    try {
      if (delivery.exhausted)
        throw new Error("the worker of the last attempt has probably crashed");
      if (this.signals > 1) throw new Error("the worker was stopped");
      await this.attempt(delivery).catch((error) => {
        if (!(error instanceof Outcome)) throw error;
        return this.settle(delivery, "ROW($4, $5, $6)", [error.action, error.delay, error.reason]);
      });
    } catch (error) {
      // An ORM wraps the server's error in its own.
      if (error instanceof Error && error.cause instanceof DatabaseError) error = error.cause;
      const code = sqlstate(error);
      // Repeat after a serialization failure or a deadlock. The tenth fails the task.
      if (tries < 10 && /^40(001|P01)$/.test(code)) return this.deliver(delivery, tries + 1);
      console.error(`task ${delivery.id} of ${this.name} failed:`, error);
      if (code === "55R01") return; // without its lease, the task is no longer ours
      await this.settle(delivery, "ruststream.failed($4, $5)", [String(error), code]);
    }
  }

  /** Run the handler until it returns or is aborted. Ack in its transaction, or else in the next set. */
  private async attempt(delivery: Delivery) {
    const [handler, ended] = [new AbortController(), new AbortController()];
    const { signal } = handler;
    let client: (Client & PoolClient) | undefined, begun: Promise<Client> | undefined;
    const timer = setTimeout(() => {
      if (client || !begun) handler.abort(new Error("the handler timed out")); // not in a busy pool
    }, this.options.timeout);
    const guard = ({ status }: { status: string }) => {
      if (status !== "I") return;
      void client?.end(); // its next write would commit
      handler.abort(new Error("a handler must not end its transaction: use a savepoint"));
    };
    const open = async () => {
      const borrowed = await this.pool.connect().finally(() => timer.refresh());
      if (ended.signal.aborted) borrowed.release();
      ended.signal.throwIfAborted();
      client = borrowed as Client & PoolClient;
      await client.query(BEGIN);
      client.connection.prependListener("readyForQuery", guard);
      return client;
    };
    const extending = this.extend(delivery, ended.signal).catch((lost) => handler.abort(lost));
    this.handlers.add(handler);
    try {
      const task = { ...delivery, signal, begin: () => (begun ??= open()) };
      await Promise.race([once(signal, "abort"), this.handle(task).then(() => begun)]);
      ended.abort();
      // The ack needs the last lease. But in a full pooler, an extension waits for our connection,
      // so the old lease is valid. If it is not, the ack fails.
      await (client ? atMost((delivery.seconds * 1000) / 10, extending) : extending);
      signal.throwIfAborted();
      if (!client) return await this.ackInSet(delivery);
      await client.query(ACK, [this.name, delivery.id, delivery.lease]);
      client.connection.off("readyForQuery", guard);
      await client.query("CLOSE guard; COMMIT");
      client.release();
    } catch (error) {
      // Disconnect, because a part of the handler may still run. After a ROLLBACK, its writes would commit.
      client?.release(true);
      ended.abort();
      await extending;
      throw signal.reason ?? error;
    } finally {
      clearTimeout(timer);
      this.handlers.delete(handler);
    }
  }

  /** Renew the lease until the signal is aborted. Throw if it is lost, as after ruststream.cancel. */
  private async extend(delivery: Delivery, signal: AbortSignal) {
    while (await sleep((delivery.seconds * 1000) / 3, true, { signal }).catch(ignore)) {
      try {
        delivery.lease = await this.call("extend($1, $2, $3)", delivery.id, delivery.lease);
      } catch (error) {
        if (sqlstate(error) === "55R01") throw error;
        console.warn(`cannot extend the lease of task ${delivery.id}:`, error);
      }
    }
  }

  /** Ack together all tasks that finish during the previous ack. Settle the refused ones singly. */
  private async ackInSet(delivery: Delivery) {
    if (this.finished.push(delivery) === 1)
      this.acked = this.acked.then(() => {
        const set = this.finished.splice(0);
        const values = [set.map((each) => each.id), set.map((each) => each.lease)];
        return this.call("ack_many($1, $2, $3)", ...values).catch(() => []);
      });
    if (!(await this.acked).includes(delivery.id)) await this.settle(delivery, "ruststream.ack()");
  }

  /** Apply an outcome to a task that has no transaction. */
  private async settle({ id, lease }: Delivery, outcome: string, values: unknown[] = []) {
    for (let escaped = false; ;) {
      try {
        return await this.call(`settle($1, $2, ${outcome}, $3)`, id, lease, ...values);
      } catch (error) {
        if (!escaped && /^22(021|P05)$/.test(sqlstate(error))) {
          // A reason contains NUL, or a character that the database's encoding lacks.
          values = values.map((v) => (typeof v === "string" ? v.replace(/[^ -~]/gu, "?") : v));
          escaped = true;
        } else if (sqlstate(error) === "55P03") await sleep(1000);
        else throw error;
      }
    }
  }

  /** Call a function for the subscription. A locked row raises 55P03, to free the shared connection. */
  private async call(call: string, ...values: unknown[]) {
    const text = `SELECT ruststream.${call} AS result FROM set_config('lock_timeout', '10 ms', true)`;
    return (await this.control.query(text, [this.name, ...values])).rows[0].result;
  }
}
