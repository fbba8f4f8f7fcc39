// The cases of enqueue that each library must pass.
import assert from "node:assert/strict";
import { defineJob } from "../../src/node/src/index.ts";
import { column } from "./harness.ts";

export const job = defineJob({ name: "Mail.send/eu-1", partitioned: true, run() {} });

/** Define the cases.  db is the library's database, and inTransaction passes one of its transactions to a function. */
export async function checkEnqueue(t, pool, db, inTransaction) {
    const read = async (id) => (await pool.query(`SELECT * FROM ${job.table} WHERE id = $1`, [id])).rows[0];
    await pool.query(`DELETE FROM ${job.table}`);

    await t.test("tasks appear with the commit", async () => {
        const ids = [];
        await inTransaction(async (tx) => {
            ids.push(await job.enqueue(tx, 1), ...(await job.enqueueMany(tx, [2, 3])));
            assert.equal(await read(ids[0]), undefined);
        });
        assert.deepEqual(await column(pool, `SELECT id::text FROM ${job.table} ORDER BY payload`), ids);
    });

    await t.test("a rollback removes the tasks", async () => {
        const failing = inTransaction(async (tx) => {
            await job.enqueue(tx, "undone");
            await job.enqueueMany(tx, ["undone", "undone"]);
            throw new Error("planned");
        });
        await assert.rejects(failing, /planned/);
        assert.deepEqual(await column(pool, `SELECT id FROM ${job.table} WHERE payload = '"undone"'`), []);
    });

    await t.test("payloads are stored unchanged", async () => {
        const payloads = [null, "", "'; $1 ? \\u0000 \" 😀", 0.1, 1e308, false, [], [[1], { a_b: null }], { "": "{}" }];
        const ids = await job.enqueueMany(db, [...payloads, undefined, { omitted: undefined }]);
        const rows = await Promise.all(ids.map(read));
        assert.deepEqual(
            rows.map((row) => row.payload),
            [...payloads, null, {}],
        );
        assert.deepEqual(await column(pool, `SELECT id FROM ${job.table} WHERE payload IS NULL`), []);
    });

    await t.test("each option reaches its column", async () => {
        const runAt = new Date("2040-01-02T03:04:05.678Z");
        const options = { priority: -3, runAt, headers: { a: "'" }, partitionKey: "7", uniqueKey: "" };
        const expected = { priority: -3, retry_after: runAt, headers: { a: "'" }, partition_key: "7", unique_key: "" };
        assert.partialDeepStrictEqual(await read(await job.enqueue(db, {}, options)), expected);
        assert.equal(await job.enqueue(db, {}, options), null);

        const delayed = await read(await job.enqueue(db, {}, { delay: 40 * 86_400_000 }));
        assert.equal(Math.round((delayed.retry_after - delayed.published_at) / 3_600_000), 40 * 24);
    });

    await t.test("a long list needs only two INSERTs", async () => {
        const payloads = Array.from({ length: 30 }, (_, n) => [null, [[n], [n]], `"${n}`][n % 3]);
        const options = (_, n) => ({ uniqueKey: `long ${n % 28}`, priority: n, delay: 1000, headers: { n: `${n}` } });
        const ids = await job.enqueueMany(db, payloads, options);
        const { rows } = await pool.query(`SELECT id::text, payload, priority, headers, cmin::text FROM ${job.table}
            WHERE unique_key ^@ 'long' ORDER BY priority`);
        assert.deepEqual(ids, [...rows.map((row) => row.id), null, null]);
        assert.deepEqual(
            rows.map((row) => [row.payload, row.priority, row.headers]),
            payloads.slice(0, 28).map((payload, n) => [payload, n, { n: `${n}` }]),
        );
        assert.equal(new Set(rows.map((row) => row.cmin)).size, 2);
    });

    await t.test("enqueueMany gives each task its options, and null for a duplicate", async () => {
        const ids = await job.enqueueMany(db, ["a", "b", "a", "c"], (key, priority) => ({ uniqueKey: key, priority }));
        const rows = await Promise.all(ids.map(read));
        assert.deepEqual(
            rows.map((row) => row && `${row.unique_key}${row.priority}`),
            ["a0", "b1", undefined, "c3"],
        );
        assert.equal(ids[2], null);
    });
}
