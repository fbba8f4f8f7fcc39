// Drizzle and Kysely inside the transaction of a task.
import assert from "node:assert/strict";
import { sql as drizzleSql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { integer, pgTable } from "drizzle-orm/pg-core";
import { Kysely, PostgresDialect, sql as kyselySql } from "kysely";
import { apply, defineJob, runDueTasks, taskPool } from "../../../src/node/src/index.ts";
import { column, testEditions } from "../harness.ts";

const note = pgTable("note", { n: integer() });

const ORMS = {
    Drizzle: {
        open: (task) => drizzle(taskPool(task)),
        insert: async (db, n) => db.insert(note).values({ n }),
        select: async (db) => db.select().from(note),
        fail: async (db) => db.execute(drizzleSql`SELECT 1 / 0`),
        transaction: (db, body) => db.transaction(body),
        serializable: (db, body) => db.transaction(body, { isolationLevel: "serializable" }),
    },
    Kysely: {
        open: (task) => new Kysely({ dialect: new PostgresDialect({ pool: taskPool(task) }) }),
        insert: (db, n) => db.insertInto("note").values({ n }).execute(),
        select: (db) => db.selectFrom("note").selectAll().execute(),
        fail: (db) => kyselySql`SELECT 1 / 0`.execute(db),
        transaction: (db, body) => db.transaction().execute(body),
        serializable: (db, body) => db.transaction().setIsolationLevel("serializable").execute(body),
    },
};

/** Return a check for assert.rejects that also reads the error's cause, because Drizzle wraps errors. */
const because = (pattern) => (error) => pattern.test(`${error.message} ${error.cause?.message}`);

testEditions("an ORM in a task's transaction", async (t, pool) => {
    let handler;
    const job = defineJob({ name: "orm", maxAttempts: 1, run: (task) => handler(task) });
    const next = defineJob({ name: "next", run() {} });
    await apply(pool, [job, next]);
    await pool.query("CREATE TABLE note (n int)");
    const notes = () => column(pool, "SELECT n FROM note ORDER BY n");

    for (const [name, orm] of Object.entries(ORMS)) {
        /** Run a function as a task, and return the committed notes and the task's end. */
        async function deliver(body) {
            await pool.query(`DELETE FROM note; DELETE FROM ${next.table}`);
            handler = (task) => body(orm.open(task), task);
            const id = await job.enqueue(pool);
            await runDueTasks({ pool, jobs: [job], logger: { info() {}, warn() {}, error() {} } });
            const query = `SELECT coalesce(headers ->> 'ruststream-reason', outcome) FROM ${job.table} WHERE id = $1`;
            return [await notes(), ...(await column(pool, query, [id]))];
        }

        await t.test(`${name}: writes and new tasks commit with the ack, and not before`, async () => {
            const result = await deliver(async (db) => {
                await orm.insert(db, 1);
                await orm.transaction(db, (tx) => Promise.all([orm.insert(tx, 2), next.enqueue(tx)]));
                assert.deepEqual(await orm.select(db), [{ n: 1 }, { n: 2 }]);
                assert.deepEqual(await notes(), []);
            });
            assert.deepEqual(result, [[1, 2], "completed"]);
            assert.equal((await column(pool, `SELECT id FROM ${next.table}`)).length, 1);
        });

        await t.test(`${name}: a failed task undoes a finished transaction of the ORM`, async () => {
            const [kept, reason] = await deliver(async (db) => {
                await orm.transaction(db, (tx) => Promise.all([orm.insert(tx, 1), next.enqueue(tx)]));
                throw new Error("planned");
            });
            assert.deepEqual(kept, []);
            assert.match(reason, /planned/);
            assert.deepEqual(await column(pool, `SELECT id FROM ${next.table}`), []);
        });

        await t.test(`${name}: a failed transaction of the ORM undoes only its own writes`, async () => {
            const result = await deliver(async (db) => {
                await orm.insert(db, 1);
                const failing = (tx) => orm.insert(tx, 2).then(() => orm.fail(tx));
                await assert.rejects(orm.transaction(db, failing), because(/division by zero/));
                // The commit fails, because the function has hidden the error.
                await assert.rejects(
                    orm.transaction(db, (tx) => failing(tx).catch(() => {})),
                    because(/aborted/),
                );
                await orm.transaction(db, (tx) => orm.insert(tx, 3));
            });
            assert.deepEqual(result, [[1, 3], "completed"]);
        });

        await t.test(`${name}: a query outside an open savepoint, and an isolation level, are refused`, async () => {
            const result = await deliver(async (db, task) => {
                await orm.transaction(db, async (tx) => {
                    await orm.insert(tx, 1);
                    await assert.rejects(orm.insert(db, 2), because(/only one connection/));
                    await assert.rejects(
                        orm.transaction(orm.open(task), () => {}),
                        because(/only one connection/),
                    );
                });
                await assert.rejects(
                    orm.serializable(db, () => {}),
                    because(/Omit its isolation level/),
                );
            });
            assert.deepEqual(result, [[1], "completed"]);
        });

        await t.test(`${name}: the database cannot be used after the task`, async () => {
            let late;
            await deliver((db) => orm.insert((late = db), 1));
            await assert.rejects(orm.insert(late, 2));
            assert.deepEqual(await notes(), [1]);
        });
    }
});
