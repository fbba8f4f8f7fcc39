import assert from "node:assert/strict";
import { test } from "node:test";
import { Client } from "pg";
import { writeReport } from "./reports.ts";

// The test calls the handler in a transaction, and rolls that back.
test("a report has the month of its task", async () => {
  const client = new Client({ connectionString: process.env.DATABASE_URL });
  await client.connect();
  try {
    await client.query("BEGIN; DELETE FROM report");
    const task = { id: "1", attempt: 1, signal: new AbortController().signal };
    await writeReport({ ...task, payload: { month: 5 }, begin: async () => client });
    const { rows } = await client.query("SELECT month FROM report");
    assert.deepEqual(rows, [{ month: 5 }]);
  } finally {
    await client.end();
  }
});
