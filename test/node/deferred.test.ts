// Deferred statements: a shared commit gives the results of separate ones, and gives up if it is slow.
import assert from "node:assert/strict";
import { isDeepStrictEqual } from "node:util";
import { Connections } from "../../src/node/src/connections.ts";
import { apply, defineJob, runDueTasks } from "../../src/node/src/index.ts";
import { Log } from "../../src/node/src/log.ts";
import { Pipeline } from "../../src/node/src/pipeline.ts";
import { compare, MODES } from "./deferred-model.ts";
import { asSuperuser, column, editions, newPool, pg, testEditions, until } from "./harness.ts";
import { newLogger, numbers, outcomes, scaleClock, start } from "./worker-tools.ts";

const WRITE = "INSERT INTO effect (n) VALUES ($1)";
const HOUR = "INSERT INTO effect VALUES (extract(hour FROM timestamptz '2030-01-01 12:00' AT TIME ZONE 'UTC'))";
/** The least number of generated databases for each mode of the constraints. Set MODEL_SEEDS for a longer search. */
const SEEDS = Number(process.env.MODEL_SEEDS ?? 1);
const TASKS = 24;

testEditions("deferred statements", async (t, pool, edition) => {
    const { database } = pool.options;
    const job = defineJob({ name: "deferred", maxAttempts: 1, run() {} });
    await apply(pool, [job]);
    await pool.query("CREATE TABLE effect (n int, xid text DEFAULT pg_current_xact_id())");
    const effects = () => column(pool, "SELECT n FROM effect ORDER BY n");
    const activity = (condition) =>
        column(pool, `SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND ${condition}`);
    const sleepers = () => activity("wait_event = 'PgSleep' AND query ~ 'pg_sleep.600'");
    const isSleeping = async () => (await sleepers()).length > 0;
    const run = (job, options) => runDueTasks({ pool, jobs: [job], logger: newLogger(), ...options });
    const untilOutcomes = (expected) => until(async () => isDeepStrictEqual(await outcomes(pool, job), expected));
    const sourceOf = async (name) =>
        (await column(pool, "SELECT prosrc FROM pg_proc WHERE oid = $1::regproc", [name]))[0];
    const setSource = (name, source) =>
        asSuperuser(database, "UPDATE pg_proc SET prosrc = $2 WHERE oid = $1::regproc", [name, source]);
    /** Enqueue a task for each list of statements. Return the job with a handler that defers them. */
    async function enqueue(lists, { transaction = false, ...settings } = {}) {
        await job.enqueueMany(pool, numbers(lists.length));
        async function handler(task) {
            if (transaction) await task.transaction();
            for (const each of lists[task.payload]) task.defer(...(each === WRITE ? [each, [task.payload]] : [each]));
        }
        return defineJob({ name: job.name, maxAttempts: 1, run: handler, ...settings });
    }
    /** Define a test of the worker's own code, for which one edition suffices. */
    const testOnce = (name, body) => edition === editions[0] && t.test(name, body);
    t.beforeEach(() => pool.query(`DELETE FROM effect; DELETE FROM ${job.table}`));

    for (const [name, modes] of Object.entries(MODES)) {
        await t.test(`generated tasks give the tables of the model (constraints: ${name})`, async () => {
            let [seed, shared] = [0, 0];
            // A slow machine shares fewer commits, so it needs more seeds.
            await until(async () => {
                const { actual, expected, joined } = await compare(pool, job, ++seed, modes, TASKS);
                assert.deepEqual(actual, expected);
                shared += joined;
                return name === "mixed" || shared >= 4;
            });
            while (seed < SEEDS) {
                const { actual, expected } = await compare(pool, job, ++seed, modes, TASKS);
                assert.deepEqual(actual, expected);
            }
            if (name === "mixed") assert.equal(shared, 0);
        });
    }

    const DEFECTS = {
        "omits the reset": ["ruststream_internal.reset_session(saved OPERATOR", "(saved OPERATOR"],
        "leaves the constraints immediate": ["SET CONSTRAINTS ALL DEFERRED;", "NULL;"],
    };
    for (const [name, [right, wrong]] of Object.entries(DEFECTS)) {
        await testOnce(`the model finds a continue_group that ${name}`, async (t) => {
            const FUNCTION = "ruststream_internal.continue_group";
            const source = await sourceOf(FUNCTION);
            assert.ok(source.includes(right));
            t.after(() => setSource(FUNCTION, source));
            await setSource(FUNCTION, source.replace(right, wrong));
            let seed = 0;
            await until(async () => {
                const { actual, expected } = await compare(pool, job, ++seed, MODES.deferred, TASKS);
                return !isDeepStrictEqual(actual, expected);
            });
        });
    }

    await testOnce("a repeated text has the time zone of its own task", async () => {
        await run(await enqueue([1, 2, 3].map((hours) => [`SET LOCAL TIME ZONE ${hours}`, HOUR])));
        assert.deepEqual(await effects(), [9, 10, 11]);
    });

    await t.test("a write that changes the meaning of the next statement affects only its task", async (t) => {
        await pool.query(`CREATE TABLE command (text text);
            CREATE FUNCTION obey() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE NEW.text; RETURN NULL; END';
            CREATE TRIGGER obey BEFORE INSERT ON command FOR EACH ROW EXECUTE FUNCTION obey()`);
        t.after(() => pool.query("DROP TABLE command; DROP FUNCTION obey"));
        const inTrigger = (command) => `INSERT INTO command VALUES ('${command}')`;
        await run(await enqueue([1, 2].map((hours) => [inTrigger(`SET LOCAL TIME ZONE ${hours}`), HOUR])));
        // The type real would round the number.
        const staging = await enqueue(Array(2).fill([]));
        function stage({ payload, defer }) {
            defer(inTrigger(`CREATE TEMP TABLE staged (n ${["real", "int"][payload]})`));
            defer("WITH s AS (INSERT INTO staged VALUES ($1) RETURNING n) INSERT INTO effect TABLE s", [2 ** 24 + 1]);
        }
        await run({ ...staging, run: stage });
        assert.deepEqual(await effects(), [10, 11, 2 ** 24, 2 ** 24 + 1]);
    });

    await testOnce("a group parses each repeated write once", async () => {
        const COUNT = `INSERT INTO effect SELECT max(generic_plans + custom_plans) FROM pg_prepared_statements
            WHERE statement ~ 'custom_plans'`;
        // A slow machine shares fewer commits.
        await until(async () => {
            await run(await enqueue(Array(3).fill(["DELETE FROM effect WHERE false", COUNT])));
            return (await effects()).includes(2);
        });
    });

    await t.test("a constraint that a task creates has its own mode", async () => {
        const statements = [
            "CREATE TEMP TABLE staged (n int UNIQUE INITIALLY DEFERRED)",
            `DO $$ BEGIN
                INSERT INTO staged VALUES (1), (1);
                INSERT INTO effect VALUES (7);
            EXCEPTION WHEN unique_violation THEN END $$`,
            "DELETE FROM staged",
        ];
        await run(await enqueue([[WRITE], statements, statements]));
        assert.deepEqual(await effects(), [0, 7, 7]);
    });

    await t.test("a constraint that a migration adds during a group has its own mode", async (t) => {
        await pool.query(`CREATE TABLE late (n int);
            CREATE FUNCTION count_late() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                INSERT INTO effect SELECT count(*) FROM late;
                RETURN NULL;
            END $$`);
        t.after(() => pool.query("DROP TABLE late; DROP FUNCTION count_late"));
        const migration = await pool.connect();
        t.after(() => migration.release(true));
        await migration.query(`BEGIN; CREATE CONSTRAINT TRIGGER late AFTER INSERT ON late INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION count_late()`);
        const running = run(await enqueue([["SELECT"], Array(2).fill("INSERT INTO late VALUES (1)")]));
        await until(async () => (await activity("wait_event = 'relation'")).length > 0);
        await migration.query("COMMIT");
        await running;
        assert.deepEqual(await effects(), [2, 2]);
    });

    await testOnce("a group has a limited size in bytes, and a larger task commits alone", async () => {
        const large = `SELECT '${"x".repeat(40_000)}'`;
        await run(await enqueue([1, 1, 1, 3].map((count) => [...Array(count).fill(large), WRITE])));
        assert.deepEqual(await column(pool, "SELECT count(DISTINCT xid)::int FROM effect"), [4]);
    });

    await testOnce("a task cannot undo or commit the writes of another", async () => {
        const HIDINGS = ["/**/", "-- x\r", "/* /* */ SELECT */", "/*/ SELECT */", "; ", "/* x */ -- y\n\t"];
        const lists = HIDINGS.flatMap((hiding) => [[WRITE], [WRITE, `${hiding}COMMIT`]]);
        lists.push(["/**/ SAVEPOINT s", WRITE], ["/**/ ROLLBACK TO s"], ["/**/ ROLLBACK", WRITE, "/**/ COMMIT"]);
        await run(await enqueue(lists));
        const succeeds = (n) => n % 2 === 0 && n < lists.length - 1;
        assert.deepEqual(await effects(), numbers(lists.length).filter(succeeds));
        assert.deepEqual(
            await outcomes(pool, job),
            numbers(lists.length).map((n) => (succeeds(n) ? "completed 1" : "dead 1")),
        );
    });

    for (const caught of ["OTHERS", "query_canceled"]) {
        for (const transaction of [false, true]) {
            const kind = transaction ? "its task's transaction" : "a shared commit";
            await testOnce(`a function that catches ${caught} loses no write in ${kind}`, async (t) => {
                const blocker = await pool.connect();
                t.after(() => blocker.release(true));
                await blocker.query("SELECT pg_advisory_lock(7)");
                const text = `DO $$ BEGIN PERFORM pg_advisory_xact_lock(7); INSERT INTO effect VALUES (7);
                    EXCEPTION WHEN ${caught} THEN END $$`;
                const running = run(await enqueue([[text], [WRITE]], { transaction }));
                const OUTLASTS_LIMITS = "wait_event = 'advisory' AND query_start < now() - interval '1.1 s'";
                await until(async () => (await activity(OUTLASTS_LIMITS)).length > 0);
                await blocker.query("SELECT pg_advisory_unlock(7)");
                assert.deepEqual([await running, await effects()], [{ completed: 2, failures: [] }, [1, 7]]);
            });
        }
    }

    const HANGS = {
        "lifts statement_timeout": ["SET LOCAL statement_timeout = '1 h'", "SELECT pg_sleep(600)"],
        "catches each timeout": [
            "DO $$ BEGIN LOOP BEGIN PERFORM pg_sleep(600); EXCEPTION WHEN query_canceled THEN END; END LOOP; END $$",
        ],
    };
    for (const [name, hang] of Object.entries(HANGS)) {
        await testOnce(`a task that ${name} stops no other, and a cancel ends it`, async (t) => {
            const { stop } = await start(t, pool, [await enqueue([[WRITE], hang, [WRITE]])]);
            await untilOutcomes(["completed 1", "waiting 1", "completed 1"]);
            await until(isSleeping);
            const restore = scaleClock(t, 30);
            await pool.query(`SELECT ruststream.cancel($1, id::text) FROM ${job.table} WHERE outcome IS NULL`, [
                job.table,
            ]);
            await until(async () => !(await isSleeping()));
            restore();
            await stop();
        });
    }

    await testOnce("the job's timeout ends a statement, even if it is shorter than a group's limit", async () => {
        const { failures } = await run(await enqueue([["SELECT pg_sleep(0.1)", WRITE]], { timeout: 50 }));
        assert.deepEqual([failures.map(({ error }) => error.name), await effects()], [["TimeoutError"], []]);
    });

    await testOnce("a stop hands back the tasks that commit alone, or wait for that", async (t) => {
        await pool.query("SELECT ruststream.alter_subscription($1, max_attempts => 2)", [job.name]);
        t.after(() => apply(pool, [job]));
        const hanging = await enqueue(Array(2).fill(HANGS["lifts statement_timeout"]), { concurrency: 1 });
        const { stop } = await start(t, pool, [hanging]);
        await untilOutcomes(["waiting 1", "waiting 1"]);
        await until(isSleeping);
        assert.equal((await sleepers()).length, 1);
        await stop({ grace: 0 });
        assert.deepEqual(await outcomes(pool, job), ["waiting 0", "waiting 0"]);
        await until(async () => !(await isSleeping()));
    });

    await t.test("a blocked worker's late acks wait for no lock", async (t) => {
        let isArmed = true;
        // Block the event loop for longer than half of deadlock_timeout, just before the acks leave.
        const onConnect = ({ connection }) => {
            const { bind } = connection;
            connection.bind = (request, ...more) => {
                if (isArmed && /"ack".*"ack"/.test(request.values?.[1])) {
                    isArmed = false;
                    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 600);
                }
                bind.call(connection, request, ...more);
            };
        };
        const blocked = newPool(t, database, { onConnect });
        await until(async () => {
            await pool.query(`DELETE FROM effect; DELETE FROM ${job.table}`);
            await run(await enqueue([[WRITE], [WRITE]]), { pool: blocked });
            return !isArmed;
        });
        assert.deepEqual(await column(pool, "SELECT count(DISTINCT xid)::int FROM effect"), [2]);
        assert.deepEqual(await outcomes(pool, job), ["completed 1", "completed 1"]);
    });

    await t.test("the pool's timeouts do not fail the ack", async (t) => {
        await pool.query(`CREATE FUNCTION check_ack() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF current_setting('statement_timeout') = '7s' OR current_setting('lock_timeout') = '7s' THEN
                    RAISE 'the ack has a timeout of the pool';
                END IF;
                RETURN NEW;
            END $$;
            CREATE TRIGGER check_ack BEFORE UPDATE ON ${job.table} FOR EACH ROW WHEN (NEW.outcome = 'completed')
                EXECUTE FUNCTION check_ack()`);
        t.after(() => pool.query("DROP FUNCTION check_ack CASCADE"));
        const limited = newPool(t, database, { statement_timeout: 7000, lock_timeout: 7000 });
        const CHECK = "SELECT 1 / (current_setting('lock_timeout') = '7s')::int";
        for (const transaction of [false, true]) {
            const tasks = await enqueue(Array(2).fill([CHECK]), { transaction, concurrency: transaction ? 1 : 2 });
            assert.deepEqual(await run(tasks, { pool: limited }), { completed: 2, failures: [] });
        }
    });

    await testOnce("the pool's statement_timeout does not fail the first use of a connection", async (t) => {
        const FUNCTION = "ruststream_internal.custom_setting_names";
        const source = await sourceOf(FUNCTION);
        t.after(() => setSource(FUNCTION, source));
        await setSource(FUNCTION, "BEGIN PERFORM 1 / (current_setting('statement_timeout') = '0')::int; END");
        const tasks = await enqueue([[WRITE]], { transaction: true });
        const limited = newPool(t, database, { statement_timeout: 7000 });
        assert.deepEqual(await run(tasks, { pool: limited }), { completed: 1, failures: [] });
    });

    /** Return a pool whose clients pass each query through the function. */
    function wrappedPool(t, wrap) {
        class Client extends pg.Client {
            query(query, ...more) {
                return wrap(query, (changed) => super.query(changed, ...more));
            }
        }
        return newPool(t, database, { Client });
    }
    const comment = (query) =>
        typeof query === "string" ? `/* a */ ${query} /* b */` : { ...query, text: `/* a */ ${query.text} /* b */` };
    const WRAPPERS = {
        "copies a query to add comments": (query, send) => send(comment(query)),
        "returns a promise of its own": async (query, send) => send(await query),
    };
    for (const [name, wrap] of Object.entries(WRAPPERS)) {
        await testOnce(`a wrapper of client.query that ${name} does no harm`, async (t) => {
            for (const transaction of [false, true]) {
                const tasks = await enqueue([[WRITE], ["SELECT 1 / 0"], [WRITE]], { transaction });
                const { completed, failures } = await run(tasks, { pool: wrappedPool(t, wrap) });
                assert.deepEqual([completed, failures.map(({ error }) => error.code)], [2, ["22012"]]);
            }
            assert.deepEqual(await effects(), [0, 0, 2, 2]);
        });
    }

    await testOnce("a probe finds a slow statement behind a wrapper's comment", async (t) => {
        t.mock.timers.enable({ apis: ["setInterval"] });
        const logger = newLogger();
        const wrapped = wrappedPool(t, WRAPPERS["copies a query to add comments"]);
        const connections = new Connections(wrapped, 1, new Log(logger));
        t.after(() => connections.close());
        const blocker = await pool.connect();
        await blocker.query("SELECT pg_advisory_lock(7)");
        const slow = connections.query("SELECT pg_advisory_xact_lock(7)");
        await until(async () => (await activity("wait_event = 'advisory'")).length > 0);
        const { mock } = t.mock.method(pg.Client.prototype, "end");
        t.mock.timers.tick(10_000);
        await until(() => mock.callCount() > 0).finally(() => blocker.release(true));
        await slow;
        assert.deepEqual(logger.lines, []);
    });

    await testOnce("a wrapper that keeps only a query's text gets a clear error", async (t) => {
        for (const keep of [({ text }) => text, ({ text, callback }) => ({ text, callback })]) {
            const client = await wrappedPool(t, (query, send) => send(keep(query))).connect();
            const sent = new Pipeline([{ text: "SELECT" }], "").run(client).finally(() => client.release());
            await assert.rejects(sent, /a wrapper of client.query has replaced a query object/);
        }
    });
});
