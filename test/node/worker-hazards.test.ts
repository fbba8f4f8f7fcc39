// The worker: mistakes of handlers, races, and harm to the application.  They reach no code of an edition.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { Claim } from "../../src/node/src/claim.ts";
import { Connections } from "../../src/node/src/connections.ts";
import { apply, defineJob, runDueTasks } from "../../src/node/src/index.ts";
import { Log } from "../../src/node/src/log.ts";
import { Session } from "../../src/node/src/session.ts";
import { asSuperuser, column, editions, newDatabase, newPool, until } from "./harness.ts";
import { newJob, newLogger, numbers, outcomes, start } from "./worker-tools.ts";

const WRITE = "INSERT INTO effect VALUES ($1)";

test("the worker's hazards", async (t) => {
    const pool = await newDatabase(t, editions[0]);
    await apply(pool, []);
    await pool.query("CREATE TABLE effect (n int)");
    const { database } = pool.options;
    const effects = () => column(pool, "SELECT n FROM effect ORDER BY n");
    const run = (jobs) => runDueTasks({ pool, jobs, logger: newLogger() });
    t.beforeEach(() => pool.query("DELETE FROM effect"));

    await t.test("a task does not see the AsyncLocalStorage of another", async () => {
        const tenant = new AsyncLocalStorage();
        const seen = [];
        const handler = ({ payload }) => {
            seen.push(tenant.getStore());
            tenant.enterWith(payload);
        };
        await run([await newJob(pool, {}, handler, numbers(3))]);
        assert.deepEqual(seen, Array(3).fill(undefined));
    });

    await t.test("the commit waits for statements that lack an await, and for those that follow them", async () => {
        const handler = (task) =>
            [1, 3].forEach(async (n) => {
                const tx = await task.transaction();
                await tx.query(WRITE, [n]);
                await tx.query(WRITE, [n + 1]);
            });
        assert.deepEqual(await run([await newJob(pool, {}, handler, [0])]), { completed: 1, failures: [] });
        assert.deepEqual(await effects(), [1, 2, 3, 4]);
    });

    await t.test("a failed statement that the handler has ignored is the task's failure", async () => {
        const handler = async ({ payload, transaction }) => {
            const tx = await transaction();
            tx.query(WRITE, [1]);
            tx.query("SELECT 1 / 0");
            tx.query(WRITE, [2]);
            if (payload) throw new Error("its own");
        };
        const job = await newJob(pool, { maxAttempts: 1 }, handler, numbers(2));
        await run([job]);
        assert.deepEqual(
            await column(pool, "SELECT message FROM ruststream.failure WHERE subscription = $1 ORDER BY id", [
                job.name,
            ]),
            ["division by zero", "its own"],
        );
        assert.deepEqual(await effects(), []);
    });

    /** Run a task for each list of texts, which continues after errors. Return the outcomes. */
    async function sendAll(lists) {
        const handler = async ({ payload, transaction }) => {
            const tx = await transaction();
            // Some libraries build queries whose text is a getter of their class.
            await Promise.allSettled(payload.map((text) => tx.query(Object.create({ text }))));
        };
        const job = await newJob(pool, { maxAttempts: 1 }, handler, lists);
        await run([job]);
        return outcomes(pool, job);
    }
    const insert = (n) => `INSERT INTO effect VALUES (${n})`;

    await t.test("no write commits after a handler has ended its transaction", async () => {
        const lists = [
            [`ROLLBACK; ${insert(0)}`],
            [`SELECT; /* hidden */ abort; ${insert(1)}`],
            [`-- hidden\n ROLLBACK WORK; ${insert(2)}`],
            [`COMMIT; ${insert(3)}`],
            ["SELECT 1 / 0", `COMMIT; ${insert(4)}`],
            ["SELECT 1 / 0", `END; ${insert(5)}`],
            ["ROLLBACK AND CHAIN", insert(6), "COMMIT"],
            ["SELECT 1 / 0", "COMMIT AND CHAIN", insert(7), "COMMIT"],
        ];
        assert.deepEqual([await sendAll(lists), await effects()], [lists.map(() => "dead 1"), []]);
    });

    await t.test("a text can have several statements, and roll back to a savepoint", async () => {
        const lists = [
            [`DO $$ BEGIN ${insert(0)}; END $$; SELECT 'rollback'`],
            [`SAVEPOINT s; ${insert(-1)}; ROLLBACK TO s; ${insert(1)}`],
            ["SAVEPOINT s; SELECT 1 / 0", `ROLLBACK TRANSACTION TO s; ${insert(2)}`],
            ["SAVEPOINT s; SELECT 1 / 0", "/* a comment */ ROLLBACK TO s", insert(3)],
        ];
        assert.deepEqual([await sendAll(lists), await effects()], [lists.map(() => "completed 1"), numbers(4)]);
    });

    await t.test("COPY FROM STDIN fails its task without waiting for the timeout", async () => {
        const handler = async ({ payload, defer, transaction }) => {
            if (payload === 1) await transaction();
            defer(WRITE, [payload]);
            if (payload < 2) defer("COPY effect FROM STDIN");
        };
        const { failures } = await run([await newJob(pool, { maxAttempts: 1, timeout: 20_000 }, handler, numbers(3))]);
        assert.equal(failures.length, 2);
        for (const { error } of failures) assert.match(error.message, /COPY from stdin/i);
        assert.deepEqual(await effects(), [2]);
    });

    await t.test("a deferred DEALLOCATE fails neither its task nor the next", async () => {
        const handler = async ({ payload, defer, transaction }) => {
            await transaction();
            if (payload === 1) for (const text of ["DEALLOCATE ALL", "SELECT"]) defer(text);
        };
        const job = await newJob(pool, { concurrency: 1, maxAttempts: 1 }, handler, numbers(3));
        assert.deepEqual(await run([job]), { completed: 3, failures: [] });
    });

    await t.test("all connections share one entry of pg_stat_statements for a utility statement", async (t) => {
        await asSuperuser(database, `ALTER DATABASE ${database} SET compute_query_id = on`);
        const connections = new Connections(pool, 2, new Log(newLogger()));
        t.after(() => connections.close());
        const both = [await connections.borrow(0), await connections.borrow(1)];
        await both[0].query("RESET work_mem");
        await both[1].send([{ text: "RESET work_mem" }]);
        const ids = await column(pool, "SELECT query_id FROM pg_stat_activity WHERE query LIKE '%RESET work_mem'");
        assert.ok(ids[0]);
        assert.deepEqual(ids, [ids[0], ids[0]]);
    });

    await t.test("defer copies its bytes", async () => {
        const handler = ({ defer }) => {
            const bytes = Uint8Array.of(7);
            defer("INSERT INTO effect VALUES (get_byte($1, 0))", [bytes]);
            bytes[0] = 0;
        };
        await run([await newJob(pool, {}, handler, [0])]);
        assert.deepEqual(await effects(), [7]);
    });

    await t.test("a task that is aborted while its commit waits for a renewal commits no other task", async (t) => {
        const job = await newJob(pool, {}, () => {}, [0]);
        const [{ tasks }] = await column(pool, "SELECT ruststream.exchange($1, free => 1)", [job.name]);
        const renewal = Promise.withResolvers();
        const claim = Object.assign(new Claim(tasks[0]), { renewal: renewal.promise, leaseMs: 1e7 });
        const connections = new Connections(pool, 1, new Log(newLogger()));
        t.after(() => connections.close());

        const aborted = await Session.begin(connections, job);
        const commit = aborted.commit(job.name, [claim]);
        await until(() => !claim.isRenewable);
        await aborted.rollBack(new Error("timed out"));
        const next = await Session.begin(connections, job);
        await next.query(WRITE, [1]);
        renewal.resolve();
        await assert.rejects(commit, /rolled back/);
        assert.deepEqual([await effects(), await outcomes(pool, job)], [[], ["waiting 1"]]);
    });

    await t.test("a shared commit does not make the application the victim of a deadlock", async (t) => {
        await pool.query("INSERT INTO effect VALUES (0), (1)");
        const LOCK = "SELECT FROM effect WHERE n = $1 FOR UPDATE";
        // The first task holds its row until the application waits for it.
        const HOLD = `DO $$ BEGIN
            WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)))
                AND NOT EXISTS (SELECT FROM effect WHERE n = 2)
            LOOP PERFORM pg_sleep(0.01); END LOOP; END $$`;
        const handler = ({ payload, defer }) => {
            defer(LOCK, [payload]);
            if (payload === 0) defer(HOLD);
        };
        const job = await newJob(pool, {}, handler, numbers(2));
        const application = await pool.connect();
        t.after(() => application.release(true));
        await application.query("BEGIN");
        await application.query(LOCK, [1]);
        await start(t, pool, [job]);
        await until(async () => (await column(pool, `${LOCK} SKIP LOCKED`, [0])).length === 0);
        await application.query(LOCK, [0]);
        await application.query("INSERT INTO effect VALUES (2); COMMIT");
        await until(async () => (await outcomes(pool, job)).every((each) => each === "completed 1"));
    });

    await t.test("a worker that cannot connect does not hold up another worker of the process", async (t) => {
        const back = Promise.withResolvers();
        let isDown = false;
        let hanging = 0;
        const cutOff = newPool(t, database, {
            maxUses: 1,
            onConnect() {
                if (!isDown) return;
                if (!worker.logger.has("cannot serve")) throw new Error("refused");
                hanging++;
                return back.promise;
            },
        });
        const first = await newJob(pool, {}, () => {});
        const second = await newJob(pool, {}, () => {}, [0]);
        t.mock.timers.enable({ apis: ["setInterval"] }); // no heartbeats and no probes
        t.after(back.resolve);
        const worker = await start(t, cutOff, [first]);
        isDown = true;
        await until(() => hanging > 0);
        await start(t, pool, [second]);
        await until(async () => (await outcomes(pool, second))[0] === "completed 1");
        back.resolve();
        await first.enqueue(pool);
        await until(async () => (await outcomes(pool, first))[0] === "completed 1");
    });

    await t.test("crons that are due together share the worker's connections", async (t) => {
        const fired = new Set();
        const jobs = numbers(8).map((n) => defineJob({ name: `cron${n}`, cron: "1 second", run: () => fired.add(n) }));
        await apply(pool, jobs);
        await pool.query("SELECT pg_sleep(1)");
        let connections = 0;
        const counted = newPool(t, database, { idleTimeoutMillis: 0, onConnect: () => connections++ });
        const worker = await start(t, counted, jobs);
        await until(() => fired.size === jobs.length);
        await worker.stop();
        assert.ok(connections <= 5, `${connections} connections`);
    });
});
