// enqueue and enqueueMany with node-postgres.
import assert from "node:assert/strict";
import { apply, defineJob } from "../../src/node/src/index.ts";
import { checkEnqueue, job } from "./enqueue_cases.ts";
import { column, pg, testEditions } from "./harness.ts";

testEditions("enqueue", async (t, pool) => {
    await apply(pool, [job]);

    await checkEnqueue(t, pool, pool, async (body) => {
        const client = await pool.connect();
        try {
            await client.query("BEGIN");
            await body(client);
            await client.query("COMMIT");
        } catch (error) {
            await client.query("ROLLBACK");
            throw error;
        } finally {
            client.release();
        }
    });

    await t.test("no payloads add no task", async () => assert.deepEqual(await job.enqueueMany(pool, []), []));

    await t.test("enqueueMany refuses one uniqueKey for all tasks", async () => {
        await assert.rejects(job.enqueueMany(pool, [1, 2], { uniqueKey: "all" }), /only the first .* Pass a function/);
        assert.deepEqual(await column(pool, `SELECT id FROM ${job.table} WHERE unique_key = 'all'`), []);
    });

    await t.test("a payload that the server refuses adds none of the list", async () => {
        const options = (payload) => ({ uniqueKey: "k".repeat(payload) });
        await assert.rejects(job.enqueueMany(pool, [1234, 3000], options), { code: "54000" });
        assert.deepEqual(await column(pool, `SELECT id FROM ${job.table} WHERE payload = '1234'`), []);
    });

    await t.test("enqueueMany works before an update has added publish_many", async () => {
        const admin = new pg.Client({ database: pool.options.database });
        await admin.connect();
        try {
            await admin.query("BEGIN; ALTER FUNCTION ruststream.publish_many RENAME TO later");
            assert.equal(new Set(await job.enqueueMany(admin, Array(30).fill(1))).size, 30);
        } finally {
            await admin.end();
        }
    });

    await t.test("a job that was not applied gets an error with the remedy", async () => {
        await assert.rejects(defineJob({ name: "new", run() {} }).enqueue(pool), /job "new" .* Pass it to apply/);
    });
});
