// Handlers that misbehave, for example_workers.pl.  The arguments are the timeout in milliseconds, and any
// subscriptions besides "cases".  SIGUSR2 ends all naps.  The variable SLOTS replaces the concurrency of 200.
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Outcome, Worker } from "./dist/worker.js";

const awake = once(process, "SIGUSR2");

const END_STALE = "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE application_name = 'stale'";

const findStock = () => new Error("no such file");

async function handle({ id, payload: word, signal, begin }) {
  console.log("started", id);
  if (word === "crash") process.exit(9);
  if (word === "panic") throw new Error("no stock");
  if (word === "odd") throw new Outcome("dead_letter", undefined, "odd\0");
  if (word === "cause")
    throw new Error("fetch failed", { cause: new AggregateError([new Error("connection refused")], "no address") });
  if (word === "wrapped") throw new Error("no stock", { cause: findStock() });
  if (word === "retry") throw new Outcome("retry", undefined, "not yet");
  if (word === "hang") return once(signal, "abort").then(() => console.log("cancelled", id));
  if (word === "neighbour") return sleep(100);
  if (word === "nap") return awake;
  if (word === "nap and write") return (await awake.then(begin)).query("INSERT INTO report VALUES ($1)", [id]);
  if (word === "stale") {
    // End the session of the previous such task, before the pool can notice that.
    execFileSync("psql", ["-Xc", END_STALE]);
    return (await begin()).query("SET application_name = 'stale'");
  }
  const client = await begin();
  if (word === "snooze") {
    await client.query("INSERT INTO report VALUES (4)");
    throw new Outcome("snooze", "1 h");
  }
  if (word === "conflict") return client.query("DO 'BEGIN RAISE deadlock_detected; END'");
  if (word === "sleep") return client.query("SELECT pg_sleep(1000)");
  if (word === "late") {
    // Fail with an ORM's error, while another part of the handler still writes.
    const cause = await client.query("SELECT 1 / 0").catch((error) => error);
    setImmediate(() => client.query("INSERT INTO report VALUES (3)").catch(() => undefined).then(() => console.log("ended", id)));
    throw new Error("the query failed", { cause });
  }
  // End the transaction as an ORM does, and ignore all errors.
  for (const statement of ["BEGIN", "INSERT INTO report VALUES (1)", word, "INSERT INTO report VALUES (2)"])
    await client.query(statement).catch(() => undefined);
}

const handlers = { cases: handle };
for (const name of process.argv.slice(3))
  handlers[name] = (task) => {
    console.log("handler of", name);
    return handle(task);
  };
const concurrency = Number(process.env.SLOTS ?? 200);
await new Worker(handlers, { concurrency, poolSize: 2, timeout: Number(process.argv[2]) }).run();
