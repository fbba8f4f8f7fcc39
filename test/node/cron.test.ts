// The runs of a cron neither overlap nor pile up, and a worker with crons rests between them.
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { apply, defineJob, runDueTasks } from "../../src/node/src/index.ts";
import { asSuperuser, column, editions, newPool, testEditions, until } from "./harness.ts";
import { newJob, newLogger, numbers, outcomes, start } from "./worker-tools.ts";

const NEVER = "0 0 29 2 *";
const HOUR = 3_600_000;
const REPEAT = "SELECT ruststream.run_now(name, run_at) FROM ruststream.schedule_runs WHERE name = $1";

/** Return a handler that takes a while, and the most calls of it that have run at once. */
function countOverlaps() {
    const counts = { running: 0, most: 0, ended: 0 };
    const run = async () => {
        counts.most = Math.max(counts.most, ++counts.running);
        await sleep(100);
        counts.running--;
        counts.ended++;
    };
    return { counts, run };
}

testEditions("crons", async (t, pool, edition) => {
    const { database } = pool.options;
    /** Define a case that depends little on the edition. */
    const once = (name, body) => edition === editions[0] && t.test(name, body);
    const results = (job) =>
        column(pool, "SELECT result FROM ruststream.schedule_runs WHERE name = $1", [job.scheduleName]);
    const runNow = (job) => pool.query("SELECT ruststream.run_now($1)", [job.scheduleName]);

    /** Let a time of the cron pass. */
    async function fire(job) {
        const ended = async () => (await results(job)).filter((result) => /succeeded|discarded/.test(result)).length;
        const before = await ended();
        await runNow(job);
        await until(async () => {
            await pool.query("CALL ruststream.drain($1)", [job.scheduleName]);
            return (await ended()) > before;
        });
    }

    /** Return a client with an open transaction. */
    async function begin(t, statement) {
        const client = await pool.connect();
        t.after(() => client.release(true));
        await client.query(`BEGIN; ${statement}`);
        return client;
    }

    await once("run_now adds no task while one is unfinished, but makes its retry due", async (t) => {
        const [started, failed] = [Promise.withResolvers(), Promise.withResolvers()];
        const job = await newJob(pool, { cron: NEVER, retryDelay: HOUR, lease: HOUR }, () => {
            started.resolve();
            return failed.promise;
        });
        await fire(job);
        const { stop } = await start(t, pool, [job]);
        await started.promise;
        await fire(job);
        failed.reject(new Error("broken"));
        await stop();
        const isDue = () => column(pool, `SELECT retry_after <= now() FROM ${job.table}`);
        assert.deepEqual(await isDue(), [false]);
        await fire(job);
        assert.deepEqual(await outcomes(pool, job), ["waiting 1"]);
        assert.deepEqual(await isDue(), [true]);
    });

    await once("a skipped time has not succeeded, so run_now can repeat it", async () => {
        const job = await newJob(pool, { cron: NEVER }, () => {});
        await fire(job);
        const [{ at }] = await asSuperuser(
            database,
            "UPDATE ruststream.schedule SET run_at = now(), due = now() WHERE id = $1 RETURNING run_at::text AS at",
            [job.scheduleName],
        );
        await until(async () => {
            await pool.query("CALL ruststream.drain($1)", [job.scheduleName]);
            return (await results(job)).includes("discarded");
        });
        await runDueTasks({ pool, jobs: [job] });
        assert.deepEqual(await column(pool, "SELECT ruststream.run_now($1, $2)", [job.scheduleName, at]), ["added"]);
    });

    for (const way of ["why", "run_now"]) {
        await t.test(`${way} repairs the failed task of a cron once`, async () => {
            let isBroken = true;
            const job = await newJob(pool, { cron: NEVER, maxAttempts: 2, retryDelay: HOUR }, () => {
                if (isBroken) throw new Error("broken");
            });
            const name = job.scheduleName;
            const advice = async () => (await column(pool, "SELECT remedy FROM ruststream.why($1::text)", [name]))[0];
            const unfinished = "SELECT FROM ruststream.schedule_runs WHERE name = $1 AND NOT is_final";
            const work = () => runDueTasks({ pool, jobs: [job], logger: newLogger() });
            await fire(job);
            const times = "SELECT run_at::text FROM ruststream.schedule_runs WHERE name = $1";
            const [at] = await column(pool, times, [name]);
            await work();
            await pool.query(await advice());
            await work();
            assert.deepEqual(await outcomes(pool, job), ["dead 2"]);

            isBroken = false;
            const remedy = await advice();
            const repeat = async () => {
                const before = (await results(job)).length;
                assert.deepEqual(await column(pool, "SELECT ruststream.run_now($1, $2)", [name, at]), ["added"]);
                await until(async () => {
                    await pool.query("CALL ruststream.drain($1)", [name]);
                    return (await results(job)).length > before && !(await column(pool, unfinished, [name])).length;
                });
            };
            for (let round = 0; round < 2; round++) {
                await (way === "why" ? pool.query(remedy) : repeat());
                await work();
            }
            assert.deepEqual(await outcomes(pool, job), ["completed 1"]);
            assert.equal(await advice(), null);

            await pool.query(`DELETE FROM ${job.table}`); // as the retention does
            await repeat();
            assert.deepEqual(await outcomes(pool, job), []);
        });
    }

    await once("run_now adds no task if the task of its time completes while the run looks at it", async () => {
        const job = await newJob(pool, { cron: NEVER }, () => {});
        await fire(job);
        // The first statement that reads the task still sees it unfinished.
        await pool.query(`
            CREATE FUNCTION complete() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
                IF current_setting('test.done', true) = 'on' THEN RETURN true; END IF;
                SET LOCAL test.done = 'on';
                UPDATE ${job.table} SET processed_at = now(), outcome = 'completed';
                RETURN true;
            END $$;
            CREATE POLICY completes ON ${job.table} USING (public.complete());
            ALTER TABLE ${job.table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY`);
        await pool.query(REPEAT, [job.scheduleName]);
        await until(async () => {
            await pool.query("CALL ruststream.drain($1)", [job.scheduleName]);
            return (await results(job)).filter((result) => result !== "running").length > 1;
        });
        await pool.query(`ALTER TABLE ${job.table} DISABLE ROW LEVEL SECURITY`);
        assert.deepEqual(await column(pool, `SELECT count(*)::int FROM ${job.table}`), [1]);
    });

    await t.test("until apply replaces the handler of version 0.4, its cron is a plain schedule", async () => {
        const job = await newJob(pool, {}, () => {});
        const name = job.scheduleName;
        await pool.query(`CREATE FUNCTION ${job.table}(timestamptz) RETURNS void LANGUAGE sql AS '';
            SELECT ruststream.schedule('${name}', '${NEVER}', '${job.table}')`);
        await fire(job);
        assert.deepEqual(await column(pool, "SELECT cause FROM ruststream.why($1::text)", [name]), ["not_due"]);
        assert.deepEqual(await column(pool, REPEAT, [name]), ["succeeded"]);
    });

    await once("by default, a failing run is dead within a quarter of an hour, and the cron goes on", async () => {
        const job = await newJob(pool, { cron: NEVER }, () => Promise.reject(new Error("broken")));
        await fire(job);
        const [seconds] = await column(
            pool,
            `SELECT extract(epoch FROM retry_delay) * 2 ^ (max_attempts - 1) FROM ruststream.subscriptions
            WHERE name = $1`,
            [job.name],
        );
        assert.ok(seconds < 900, `${seconds} s`);
        await pool.query(`UPDATE ${job.table} SET attempt = $1`, [job.maxAttempts]);
        await runDueTasks({ pool, jobs: [job], logger: newLogger() });
        await fire(job);
        assert.deepEqual(await outcomes(pool, job), ["dead 10", "waiting 0"]);
        assert.equal(defineJob({ name: "own", cron: NEVER, maxAttempts: 20, run() {} }).maxAttempts, 20);
    });

    await t.test("several workers run the dead and unfinished runs of version 0.4 one at a time", async (t) => {
        const { counts, run } = countOverlaps();
        const jobs = [];
        for (const partitioned of [false, true]) {
            const { name, table, scheduleName } = await newJob(pool, { partitioned }, run);
            await pool.query(`
                CREATE FUNCTION ${table}(timestamptz) RETURNS void LANGUAGE sql AS '';
                SELECT ruststream.schedule('${scheduleName}', '${NEVER}', '${table}');
                INSERT INTO ${table} (payload, headers, attempt, processed_at, outcome)
                SELECT 'null', '{"scheduled-at": "2030-01-01T00:00:00.000Z"}', 2,
                    CASE WHEN n > 2 THEN now() END, CASE WHEN n > 2 THEN 'dead' END
                FROM generate_series(1, 4) AS n`);
            jobs.push(defineJob({ name, partitioned, cron: NEVER, run }));
        }
        await apply(pool, jobs);
        for (const job of jobs) {
            await fire(job);
            await pool.query("SELECT ruststream.redrive($1)", [job.table]);
            const workers = [await start(t, pool, [job]), await start(t, pool, [job])];
            await until(async () => (await outcomes(pool, job)).every((each) => each.startsWith("completed")));
            for (const { stop } of workers) await stop();
        }
        assert.deepEqual(counts, { running: 0, most: 1, ended: 8 });
    });

    await once("a job can gain and lose a cron, and its other tasks run in parallel", async (t) => {
        const { counts, run } = countOverlaps();
        const plain = await newJob(pool, {}, run);
        const timed = defineJob({ name: plain.name, cron: NEVER, run });
        const reader = await begin(t, `TABLE ${plain.table}`);
        await assert.rejects(apply(newPool(t, database, { lock_timeout: 100 }), [timed]), /could not lock its table/);
        const applied = apply(pool, [timed]);
        const waiters = "SELECT FROM pg_locks WHERE relation = $1::regclass AND NOT granted";
        await until(async () => (await column(pool, waiters, [plain.table])).length);
        await plain.enqueueMany(pool, numbers(3)); // It does not wait for the reader.
        await reader.query("COMMIT");
        await applied;
        await runDueTasks({ pool, jobs: [timed] });
        assert.equal(counts.most, 3);
        await apply(pool, [plain]);
        await assert.rejects(apply(pool, [defineJob({ name: plain.name, partitioned: true, run })]), /cannot change/);
    });

    await once("with catch_up, a time waits for the previous run", async () => {
        const job = await newJob(pool, { cron: NEVER }, () => {});
        await pool.query(
            `SELECT ruststream.schedule(name, schedule, handler, catch_up => true) FROM ruststream.schedules
            WHERE name = $1`,
            [job.scheduleName],
        );
        await fire(job);
        await runNow(job);
        await until(async () => {
            await runDueTasks({ pool, jobs: [job] });
            return (await outcomes(pool, job)).join() === "completed 1,completed 1";
        });
    });

    // From here on, only the worker of this process runs schedules.
    const withoutServer = async (cron, run) => {
        const job = await newJob(pool, { cron }, run);
        await pool.query("SELECT ruststream.alter_subscription($1, workers => 0)", [job.scheduleName]);
        return job;
    };

    await t.test("an idle worker runs no schedule, but notices run_now and a missing schedule", async (t) => {
        const [idle, paused] = [await withoutServer(NEVER, () => {}), await withoutServer("1 s", () => {})];
        await pool.query("SELECT ruststream.pause($1)", [paused.scheduleName]);
        const sent = [];
        const onConnect = ({ connection }) => {
            const { parse } = connection;
            connection.parse = (query, ...rest) => (sent.push(query.text), parse.call(connection, query, ...rest));
        };
        const count = (text) => sent.filter((each) => each.includes(text)).length;
        const { logger } = await start(t, newPool(t, database, { onConnect }), [idle, paused]);
        await until(() => count("ruststream.wait") >= 3);
        assert.deepEqual([count("ruststream.drain"), logger.lines], [0, []]);

        await runNow(idle);
        await until(async () => (await outcomes(pool, idle))[0] === "completed 1");
        await pool.query("SELECT ruststream.unschedule($1)", [idle.scheduleName]);
        await until(() => logger.has(`cannot run the schedule of ${idle.name}`));
    });

    await once("locked tables and a slow schedule delay no other cron", async (t) => {
        const fired = new Set();
        const jobs = [];
        for (const n of numbers(5)) jobs.push(await withoutServer(NEVER, () => fired.add(n)));
        await pool.query(`
            CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN new; END';
            CREATE TRIGGER gate BEFORE INSERT ON ${jobs[0].table} FOR EACH ROW EXECUTE FUNCTION pass_gate()`);
        await start(t, pool, jobs);
        const locked = jobs.slice(1, 4).map(({ table }) => table);
        const locker = await begin(t, `SELECT pg_advisory_xact_lock(1); LOCK ${locked} IN SHARE MODE`);
        for (const job of jobs) await runNow(job);
        await until(() => fired.has(4));
        await locker.query("COMMIT");
        await until(() => fired.size === jobs.length);
        assert.deepEqual(await results(jobs[1]), ["succeeded"]);
    });
});
