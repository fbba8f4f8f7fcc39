// The worker: tasks, slots, transactions and deferred writes.
import assert from "node:assert/strict";
import { once } from "node:events";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { apply, DeadLetter, Discard, Retry, runDueTasks, Snooze } from "../../src/node/src/index.ts";
import { asSuperuser, column, newPool, testEditions, until } from "./harness.ts";
import { countTrips, newJob, newLogger, numbers, outcomes, scaleClock, start } from "./worker-tools.ts";

const WRITE = "INSERT INTO effect (n) VALUES ($1)";
// With a clock of this speed, a worker often renews the default lease.  A short lease could expire on a busy machine.
const QUICK_RENEWALS = 30;
const aborted = (task) => once(task.signal, "abort").then(() => task.signal.reason);

testEditions("the worker", async (t, pool, edition) => {
    await apply(pool, []);
    await pool.query(`CREATE TABLE effect (n int UNIQUE DEFERRABLE INITIALLY DEFERRED, xid text DEFAULT pg_current_xact_id(),
        tenant text DEFAULT current_setting('app.tenant', true), path text DEFAULT current_setting('search_path'))`);
    const { database } = pool.options;
    const effects = () => column(pool, "SELECT n FROM effect ORDER BY n");
    const run = (jobs, options = {}) => runDueTasks({ pool, jobs, logger: newLogger(), ...options });
    /** Wait until the job's only unfinished task has had several leases. */
    function untilRenewed({ table }) {
        const query = `SELECT locked_until::text FROM ${table} WHERE outcome IS NULL`;
        const leases = new Set();
        return until(async () => leases.add(...(await column(pool, query))).size > 3);
    }
    t.beforeEach(() => pool.query("DELETE FROM effect"));

    await t.test("a task has its fields, and middleware surrounds it", async () => {
        const seen = [];
        const job = await newJob(pool, { retryDelay: 0 }, ({ job, id, attempt, payload, headers, idempotencyKey }) => {
            seen.push({ job, id, attempt, payload, trace: headers.trace, idempotencyKey });
            if (attempt === 1) throw new Error("first");
        });
        const id = await job.enqueue(pool, { to: "ü" }, { headers: { trace: "t" } });
        const calls = [];
        const around = (name) => async (task, next) => {
            calls.push(`${name}(`);
            await next().finally(() => calls.push(`)${name}`));
        };
        const { completed, failures } = await run([job], { middleware: [around("a"), around("b")] });
        const { idempotencyKey } = seen[0];
        assert.match(idempotencyKey, /^\d+@\d{13}@[0-9a-f]{8}$/);
        const fields = { job: job.name, id, payload: { to: "ü" }, trace: "t", idempotencyKey };
        assert.deepEqual(seen, [
            { ...fields, attempt: 1 },
            { ...fields, attempt: 2 },
        ]);
        assert.equal(calls.join(""), "a(b()b)a".repeat(2));
        assert.deepEqual([completed, failures.map((each) => each.error.message)], [1, ["first"]]);
    });

    await t.test("the tasks of an ordered job wait for a failed one, in all workers", async (t) => {
        const finished = [];
        const job = await newJob(pool, { ordered: true, retryDelay: 3_600_000 }, ({ payload, attempt }) => {
            if (payload === 1 && attempt === 1) throw new Error("once");
            finished.push(payload);
        });
        await job.enqueueMany(pool, [1, 2, 3, 4], (n) => ({ partitionKey: n < 4 ? "a" : "b" }));
        await Promise.all([start(t, pool, [job]), start(t, pool, [job])]);
        const waiting = () => column(pool, "SELECT waiting FROM ruststream.status WHERE subscription = $1", [job.name]);
        await until(async () => finished.length > 0 && (await waiting())[0] === "3");
        await pool.query("SELECT ruststream.retry_now($1)", [job.table]);
        await until(() => finished.length === 4);
        assert.deepEqual(finished, [4, 1, 2, 3]);

        await apply(pool, [{ ...job, ordered: false }]);
        const policy = "SELECT on_error FROM ruststream.subscriptions WHERE name = $1";
        assert.deepEqual(await column(pool, policy, [job.name]), [null]);
    });

    await t.test("outcomes and errors undo the writes", async () => {
        const thrown = [
            new Retry("later", 1e7),
            new Snooze(1e7),
            new Discard("no"),
            new DeadLetter("bad \0\ud800"),
            null,
        ];
        const job = await newJob(
            pool,
            { retryDelay: 1e6 },
            async (task) => {
                await (await task.transaction()).query(WRITE, [task.payload]);
                task.defer(WRITE, [10 + task.payload]);
                throw thrown[task.payload];
            },
            numbers(5),
        );
        await run([job]);
        assert.deepEqual(await outcomes(pool, job), ["waiting 1", "waiting 0", "discarded 1", "dead 1", "waiting 1"]);
        assert.deepEqual(
            await column(pool, `SELECT retry_after > now() + '2 h' FROM ${job.table} ORDER BY id LIMIT 2`),
            [true, true],
        );
        assert.deepEqual(await effects(), []);
        assert.throws(() => new Retry(5000), /reason/);
        assert.throws(() => new Snooze("1 s"), /milliseconds/);
    });

    await t.test("runDueTasks runs the tasks that handlers enqueue for other jobs", async () => {
        const ping = await newJob(
            pool,
            {},
            async (task) => task.payload && pong.enqueue(await task.transaction(), task.payload - 1),
            [4],
        );
        const pong = await newJob(pool, {}, (task) => ping.enqueue(pool, task.payload));
        assert.deepEqual(await run([ping, pong]), { completed: 9, failures: [] });
    });

    await t.test("hanging handlers take only the slots and connections of their job", async (t) => {
        const release = Promise.withResolvers();
        let started = 0;
        const hanging = await newJob(
            pool,
            { concurrency: 3 },
            async (task) => {
                started++;
                await task.transaction();
                await release.promise;
            },
            numbers(5),
        );
        const other = await newJob(pool, {}, async (task) => (await task.transaction()).query(WRITE, [1]));
        const small = newPool(t, database, { max: 1 });
        const held = await small.connect();
        t.after(() => (release.resolve(), held.release()));
        await start(t, small, [hanging, other]);
        await until(() => started === 3);
        await other.enqueue(pool, 0);
        await until(async () => (await effects()).length === 1);
        assert.equal(started, 3);
    });

    await t.test("a timeout aborts the signal, and stops the statement", async () => {
        let reason, late;
        const job = await newJob(
            pool,
            { timeout: 200, maxAttempts: 1, concurrency: 1 },
            async (task) => {
                if (task.payload === 1) return;
                aborted(task).then((why) => (reason = why));
                const transaction = await task.transaction();
                await transaction.query("SELECT pg_sleep(1000)").catch(() => {});
                late = await transaction.query(WRITE, [1]).catch((error) => error);
            },
            numbers(2),
        );
        await run([job]);
        assert.deepEqual([reason.name, late], ["TimeoutError", reason]);
        assert.deepEqual(await outcomes(pool, job), ["dead 1", "completed 1"]);
    });

    await t.test("leases are renewed until a cancel aborts the signal", async (t) => {
        let reason;
        const job = await newJob(pool, { lease: 1000 }, async (task) => (reason = await aborted(task)), [0]);
        await start(t, pool, [job]);
        const lease = async () => (await column(pool, `SELECT locked_until::text FROM ${job.table}`))[0];
        const first = await until(lease);
        await until(async () => (await lease()) !== first);
        await pool.query("SELECT ruststream.cancel($1, '1')", [job.table]);
        assert.match((await until(() => reason)).message, /cancelled/);
    });

    await t.test("only quick tasks are claimed ahead, and waiting ones go back without an attempt", async (t) => {
        const release = Promise.withResolvers();
        let hanging = 0;
        const job = await newJob(
            pool,
            { concurrency: 2 },
            ({ payload }) => payload >= 300 && ++hanging && release.promise,
            numbers(900),
        );
        const leased = async () =>
            (
                await column(
                    pool,
                    `SELECT count(*)::int FROM ${job.table}
            WHERE processed_at IS NULL AND locked_until > now() AND payload >= '300'`,
                )
            )[0];
        t.after(release.resolve);
        // Otherwise a busy machine could make all tasks slow, or end their wait before the test has seen it.
        const resumeClock = scaleClock(t, 0);
        await start(t, pool, [job]);
        await until(async () => (await leased()) > 2);
        resumeClock();
        await until(async () => hanging === 2 && (await leased()) === 2);
        release.resolve();
        await until(async () => (await outcomes(pool, job)).every((each) => each === "completed 1"));
    });

    await t.test("a task that is cancelled while it waits for a slot is no failure", async (t) => {
        const release = Promise.withResolvers();
        const hanging = [];
        const hang = ({ id, payload }) => payload >= 100 && hanging.push(id) && release.promise;
        const job = await newJob(pool, { concurrency: 1 }, hang, numbers(400));
        t.after(release.resolve);
        const { logger, stop } = await start(t, pool, [job]);
        await until(() => hanging.length > 0);
        await pool.query(
            `SELECT ruststream.cancel($1, id) FROM ${job.table} WHERE locked_until IS NOT NULL AND id > $2`,
            [job.table, hanging[0]],
        );
        const stopped = stop();
        release.resolve();
        await stopped;
        assert.ok(!logger.has("failed"), logger.lines.join("\n"));
    });

    await t.test("a last attempt that follows a crash runs alone in the process", async () => {
        const events = [];
        const suspect = await newJob(
            pool,
            { maxAttempts: 2 },
            async () => {
                await other.enqueue(pool, 0);
                await pool.query("SELECT pg_sleep(0.3)");
                events.push("suspect");
            },
            [0],
        );
        const other = await newJob(pool, {}, () => events.push("other"));
        await pool.query("SELECT ruststream.claim($1)", [suspect.name]);
        await pool.query(`UPDATE ${suspect.table} SET locked_until = now()`);
        await run([suspect, other]);
        assert.deepEqual(events, ["suspect", "other"]);
    });

    await t.test("a transaction commits with the ack in two round trips, and a deferred write adds one", async (t) => {
        const trips = [];
        const counted = countTrips(t, database, "SELECT 'start'");
        const job = await newJob(
            pool,
            { concurrency: 1 },
            async (task) => {
                await (await task.transaction()).query("SELECT 'start'");
                trips.push(counted.trips());
                task.defer(WRITE, [task.payload]);
            },
            numbers(4),
        );
        await run([job], { pool: counted.pool });
        assert.deepEqual(
            trips.slice(1).map((each, i) => each - trips[i]),
            [4, 4, 4],
        );
        assert.deepEqual(await effects(), numbers(4));
    });

    await t.test("a handler can use savepoints, but cannot end or outlive its transaction", async () => {
        const statements = ["ROLLBACK TO s", "COMMIT", "ROLLBACK", "ROLLBACK AND CHAIN", "SELECT 1 / 0"];
        let first;
        const job = await newJob(
            pool,
            { maxAttempts: 1 },
            async ({ payload, transaction }) => {
                const tx = await transaction();
                if (payload === 0) first = tx;
                await tx.query("SAVEPOINT s");
                await Promise.allSettled([
                    tx.query(WRITE, [10 + payload]),
                    tx.query(statements[payload]),
                    tx.query(WRITE, [payload]),
                ]);
            },
            numbers(5),
        );
        await run([job]);
        assert.deepEqual(await effects(), [0]);
        assert.deepEqual(await outcomes(pool, job), ["completed 1", ...Array(4).fill("dead 1")]);
        await assert.rejects(first.query("SELECT"), /has finished/);
    });

    await t.test("a conflict repeats the handler without an attempt", async () => {
        let calls = 0;
        const job = await newJob(
            pool,
            {},
            async (task) => {
                assert.equal(task.payload.pop(), "unchanged");
                if (++calls < 3)
                    await (
                        await task.transaction()
                    )
                        .query("DO $$ BEGIN RAISE serialization_failure; END $$")
                        .catch((cause) => {
                            throw new Error("an ORM's error", { cause });
                        });
            },
            [["unchanged"]],
        );
        await run([job]);
        assert.deepEqual([calls, await outcomes(pool, job)], [3, ["completed 1"]]);
    });

    await t.test("each task has the settings of the pool's hooks, and none of an earlier task", async (t) => {
        await asSuperuser(database, "GRANT pg_monitor TO app");
        const own = newPool(t, database, {
            max: 1,
            onConnect: (client) => client.query("SELECT set_config($1, 'a', false)", ["hook.a"]),
        });
        own.on("connect", (client) => client.query("SET hook.b = 'b'"));
        const STATE = `SELECT concat(current_user, current_setting('hook.a'), current_setting('hook.b'), current_setting('task.c', true),
            current_setting('work_mem') = '77kB', to_regclass('scratch'),
            (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()))`;
        const seen = [];
        const job = await newJob(
            pool,
            { concurrency: 1, maxAttempts: 1 },
            async (task) => {
                const tx = await task.transaction();
                seen.push(...(await column(tx, STATE)));
                await tx.query(`SET hook.a = 'x'; SET task.c = 'c'; SET work_mem = '77kB'; CREATE TEMP TABLE scratch ();
                SELECT pg_advisory_lock(1); SET ROLE pg_monitor`);
                if (task.payload === 1) throw new Error("rolled back");
            },
            numbers(3),
        );
        assert.equal((await run([job], { pool: own })).completed, 2);
        assert.deepEqual([...seen, ...(await column(own, STATE))], Array(4).fill("appabf0"));
    });

    // The plain edition refuses a superuser's session if another role owns it.
    await t.test("a task does not pass on its session authorization", { skip: edition === "plain" }, async (t) => {
        const own = newPool(t, database, { user: process.env.PGUSER, onConnect: (c) => c.query("SET ROLE app") });
        const seen = [];
        const handler = async (task) => {
            const tx = await task.transaction();
            seen.push(...(await column(tx, "SELECT concat(session_user, ' ', current_user)")));
            await tx.query("SET SESSION AUTHORIZATION pg_monitor");
        };
        const job = await newJob(pool, { concurrency: 1, maxAttempts: 1 }, handler, numbers(2));
        assert.deepEqual(await run([job], { pool: own }), { completed: 2, failures: [] });
        assert.deepEqual(seen, Array(2).fill(`${process.env.PGUSER} app`));
    });

    await t.test("each task's prepared statements, cursors and channels are removed", async () => {
        const LEFT = `SELECT name FROM pg_prepared_statements WHERE from_sql
            UNION ALL SELECT name FROM pg_cursors WHERE name = 'own' UNION ALL SELECT pg_listening_channels()`;
        const seen = [];
        const handler = async (task) => {
            const tx = await task.transaction();
            seen.push(...(await column(tx, LEFT)));
            await tx.query("PREPARE own AS SELECT; DECLARE own CURSOR WITH HOLD FOR SELECT; LISTEN own");
        };
        const job = await newJob(pool, { concurrency: 1, maxAttempts: 1 }, handler, numbers(3));
        assert.deepEqual([await run([job]), seen], [{ completed: 3, failures: [] }, []]);
    });

    await t.test("a reset keeps a stronger synchronous_commit until the commit, but no weaker one", async () => {
        const levels = [];
        for (const level of ["remote_apply", "off"]) {
            const results = await pool.query(`SET synchronous_commit = local;
                SELECT ruststream_internal.reset_session(saved) FROM ruststream_internal.save_settings() AS saved,
                    set_config('synchronous_commit', CASE WHEN saved IS NOT NULL THEN '${level}' END, true);
                SHOW synchronous_commit; RESET ALL`);
            levels.push(results[2].rows[0].synchronous_commit);
        }
        assert.equal(levels[0], "remote_apply");
        assert.notEqual(levels[1], "off");
    });

    await t.test("deferred writes share commits, but no settings", async () => {
        const job = await newJob(
            pool,
            { concurrency: 16 },
            ({ payload, defer }) => {
                if (payload % 2)
                    defer("SELECT set_config('app.tenant', $1, true), set_config('search_path', 'x', true)", [payload]);
                defer("INSERT INTO public.effect (n) VALUES ($1)", [payload]);
            },
            numbers(200),
        );
        assert.deepEqual(await run([job]), { completed: 200, failures: [] });
        assert.deepEqual(
            await column(pool, "SELECT concat(tenant, path = 'x') FROM effect ORDER BY n"),
            numbers(200).map((n) => (n % 2 ? `${n}t` : "f")),
        );
        assert.deepEqual(await column(pool, "SELECT count(DISTINCT xid) < count(*) FROM effect"), [true]);
    });

    await t.test("a failing write or ack fails only its task, and repeats no handler", async () => {
        const circular = {};
        circular.self = circular;
        const faults = {
            1: [WRITE, ["no number"]],
            3: [WRITE, [3]], // violates a deferred constraint
            5: ["SELEC"],
            6: [WRITE, [circular]],
            8: ["COMMIT"],
            10: ["/* hidden */ ROLLBACK"],
            12: ["/* hidden */ COMMIT"],
        };
        const calls = [];
        const job = await newJob(
            pool,
            { concurrency: 16, maxAttempts: 1 },
            ({ payload, defer }) => {
                calls.push(payload);
                defer(WRITE, [payload]);
                if (faults[payload]) defer(...faults[payload]);
            },
            numbers(16),
        );
        await pool.query(`ALTER TABLE ${job.table} ADD CHECK (payload <> '14' OR outcome <> 'completed')`);
        await run([job]);
        const succeeds = (n) => !faults[n] && n !== 14;
        assert.deepEqual(calls, numbers(16));
        assert.deepEqual(await effects(), numbers(16).filter(succeeds));
        assert.deepEqual(
            await outcomes(pool, job),
            numbers(16).map((n) => (succeeds(n) ? "completed 1" : "dead 1")),
        );
    });

    await t.test("a blocked deferred write keeps its lease, and does not stop the others", async (t) => {
        scaleClock(t, QUICK_RENEWALS);
        const job = await newJob(
            pool,
            {},
            ({ payload, defer }) => {
                if (payload === 1) defer("SELECT pg_advisory_xact_lock(7)");
                defer(WRITE, [payload]);
            },
            numbers(3),
        );
        const blocker = await pool.connect();
        await blocker.query("SELECT pg_advisory_lock(7)");
        const running = run([job]);
        await until(async () => (await effects()).length === 2)
            .then(() => untilRenewed(job))
            .finally(() => blocker.release(true));
        assert.deepEqual(await running, { completed: 3, failures: [] });
    });

    await t.test("deferred writes run while the previous commit waits for its ack", async (t) => {
        const blocker = await pool.connect();
        const job = await newJob(
            pool,
            {},
            async ({ id, payload, defer }) => {
                if (payload === 0) await blocker.query(`BEGIN; SELECT FROM ${job.table} WHERE id = ${id} FOR UPDATE`);
                defer(WRITE, [payload]);
            },
            [0],
        );
        const WAITING = "SELECT FROM pg_stat_activity WHERE datname = $1 AND wait_event = 'transactionid'";
        try {
            await start(t, pool, [job]);
            await until(async () => (await pool.query(WAITING, [database])).rowCount);
            await job.enqueue(pool, 1);
            await until(async () => (await effects()).includes(1));
        } finally {
            blocker.release(true);
        }
        await until(async () => (await effects()).length === 2);
    });

    await t.test("a task with a transaction keeps its lease during a blocked deferred write", async (t) => {
        scaleClock(t, QUICK_RENEWALS);
        const job = await newJob(
            pool,
            {},
            async ({ transaction, defer }) => {
                await (await transaction()).query(WRITE, [1]);
                defer(WRITE, [2]);
                defer("SELECT pg_advisory_xact_lock(7)");
            },
            [0],
        );
        const blocker = await pool.connect();
        await blocker.query("SELECT pg_advisory_lock(7)");
        await start(t, pool, [job]);
        await untilRenewed(job).finally(() => blocker.release(true));
        await until(async () => (await effects()).length > 0);
        assert.deepEqual([await effects(), await outcomes(pool, job)], [[1, 2], ["completed 1"]]);
    });

    await t.test("a running worker keeps nothing of settled tasks", async (t) => {
        setFlagsFromString("--expose-gc");
        const collectGarbage = runInNewContext("gc");
        const kept = [];
        const job = await newJob(
            pool,
            { maxAttempts: 1 },
            async (task) => {
                kept.push(new WeakRef(task), new WeakRef(task.signal));
                if (task.payload % 4 === 1) task.defer(WRITE, [task.payload]);
                if (task.payload % 4 === 2) await task.transaction();
                if (task.payload % 4 === 3) throw new Error("failed");
            },
            numbers(100),
        );
        await start(t, pool, [job]);
        await until(() => kept.length === 200);
        // A connection or a timer may still refer to the task that has created it.
        await until(() => (collectGarbage(), kept.filter((each) => each.deref()).length < 20));
    });

    await t.test("the log is limited", async () => {
        const logger = newLogger();
        const job = await newJob(
            pool,
            { maxAttempts: 1 },
            () => Promise.reject(new Error("x".repeat(50_000))),
            numbers(30),
        );
        assert.equal((await run([job], { logger })).failures.length, 30);
        assert.equal(logger.lines.length, 5);
        assert.ok(logger.lines.every((line) => line.length < 9000 && line.includes(`a task of ${job.name} failed`)));
    });
});
