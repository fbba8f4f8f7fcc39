// Handlers that misbehave, for example_workers.pl.  The argument is the timeout in milliseconds.
import { once } from "node:events";
import { Outcome, run } from "./dist/worker.js";

async function handle(client, { id, payload: word }, signal) {
  console.log("started", id);
  if (word === "crash") process.exit(9);
  if (word === "odd") throw new Outcome("discard", undefined, "odd\0");
  if (word === "hang") return once(signal, "abort").then(() => console.log("cancelled", id));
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

await run("cases", handle, 4, Number(process.argv[2]));
