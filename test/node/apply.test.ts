// apply: repeated and concurrent deployments, cron, and the installation of the plain SQL edition.
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { apply, defineJob, startWorker } from "../../src/node/src/index.ts";
import { asSuperuser, column, editions, newDatabase, newPool, testEditions, until } from "./harness.ts";

const define = (name, options = {}) => defineJob({ name, run() {}, ...options });

/** Make the database report another version of the schema. */
function setVersion(pool, version) {
    const text = `UPDATE pg_proc SET prosrc = format('SELECT %L::text', $1::text)
        WHERE oid = 'ruststream.version()'::regprocedure`;
    return asSuperuser(pool.options.database, text, [version]);
}

testEditions("apply", async (t, pool, edition) => {
    const { database } = pool.options;
    const settingsOf = async (name) =>
        (await column(pool, "SELECT to_json(s) FROM ruststream.subscriptions AS s WHERE name = $1", [name]))[0];
    const schedules = () => column(pool, "SELECT concat_ws('|', name, schedule, time_zone) FROM ruststream.schedules");

    await t.test("concurrent first deployments all succeed, at any default isolation level", async () => {
        const strict = newPool(t, database, { options: "-c default_transaction_isolation=serializable" });
        const jobs = [define("a"), define("b", { cron: "0 3 * * *" })];
        await Promise.all([apply(strict, jobs), apply(strict, jobs.toReversed()), apply(strict, jobs)]);
        assert.partialDeepStrictEqual(await settingsOf("a"), { max_attempts: 20, lease: "00:00:30", rate_limit: null });
        assert.equal(
            (await column(pool, "SELECT 1 FROM pg_extension WHERE extname = 'ruststream'")).length,
            +(edition === "extension"),
        );
    });

    await t.test("so does one that finds only the job's table, as after a new installation", async () => {
        await pool.query("SELECT ruststream.detach_queue('ruststream_jobs.a')");
        const strict = newPool(t, database, { options: "-c default_transaction_isolation=serializable" });
        await apply(strict, [define("a")]);
        assert.equal((await settingsOf("a")).queue_settings.isolation, "read committed");
    });

    await t.test("settings follow the definition, and tasks and a pause stay", async () => {
        const id = await define("a").enqueue(pool);
        await pool.query("SELECT ruststream.pause('a')");
        await apply(pool, [define("a", { maxAttempts: 3, retryDelay: 50, lease: 5000, rateLimit: 7 })]);
        const expected = { max_attempts: 3, retry_delay: "00:00:00.05", lease: "00:00:05", rate_limit: 7 };
        assert.partialDeepStrictEqual(await settingsOf("a"), expected);
        for (const [retention, stored] of [
            [Infinity, undefined],
            [60_000, "00:01:00"],
            [0, "00:00:00"],
            [1000, "00:00:01"],
        ]) {
            await apply(pool, [define("a", { retention })]);
            assert.equal((await settingsOf("a")).queue_settings.retention ?? undefined, stored);
        }
        assert.equal((await settingsOf("a")).rate_limit, null);
        assert.deepEqual(await column(pool, "SELECT id::text FROM ruststream_jobs.a"), [id]);
        assert.deepEqual(await column(pool, "SELECT state FROM ruststream.status WHERE subscription = 'a'"), [
            "paused",
        ]);
    });

    await t.test("each declared option that a definition cannot have stays as an operator has set it", async () => {
        await pool.query(await readFile(new URL("../t/languages/tune.sql", import.meta.url), "utf8"));
        const jobs = [define("tuned", { partitioned: true, cron: "0 3 1 6 *" })];
        await apply(pool, jobs);
        for (const [name, named, some] of [
            ["tuned", ["max_attempts", "retry_delay", "lease", "rate_limit"], ["coalescing", "workers_per_key"]],
            ["tuned cron", [], ["workers", "poll_interval", "timeout"]],
        ]) {
            const initial = await settingsOf(name);
            const own = Object.fromEntries(named.map((option) => [option, initial[option]]));
            const done = [];
            for (let tuned; (tuned = await column(pool, "SELECT tune($1, $2)", [name, done])).length; ) {
                const before = await settingsOf(name);
                for (const option of tuned) assert.notEqual(before[option], initial[option], option);
                await apply(pool, jobs);
                assert.deepEqual(await settingsOf(name), { ...before, ...own });
                done.push(...tuned);
            }
            for (const option of ["on_error", ...named, ...some]) assert.ok(done.includes(option), option);
        }
    });

    await t.test("catch_up and the queue's settings stay too, but rateLimit is per second", async () => {
        const [attach] = await column(pool, "SELECT d FROM ruststream.definitions() AS d WHERE d ~ 'attach.*tuned'");
        await pool.query(`SELECT ruststream.alter_subscription('tuned', transactional => false, rate_period => '1 min');
            ${attach.replace("'read committed'", "'serializable', cascade => true")}
            SELECT ruststream.schedule(name, schedule, handler, catch_up => true)
            FROM ruststream.schedules WHERE name = 'tuned cron'`);
        await apply(pool, [define("tuned", { partitioned: true, cron: "0 4 1 6 *", rateLimit: 7, retention: 1000 })]);
        assert.partialDeepStrictEqual(await settingsOf("tuned"), {
            rate_limit: 7,
            rate_period: "00:00:01",
            queue_settings: { isolation: "serializable", cascade: true, retention: "00:00:01" },
        });
        assert.deepEqual(await column(pool, "SELECT name FROM ruststream.schedules WHERE catch_up"), ["tuned cron"]);
    });

    await t.test("a change for whose commit apply waits stays too", async () => {
        const operator = await pool.connect();
        try {
            await operator.query("BEGIN; SELECT ruststream.alter_subscription('a', on_error => 'discard')");
            const applied = apply(pool, [define("a")]);
            const waiters = "SELECT pid FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))";
            await until(async () => (await column(operator, waiters)).length);
            await operator.query("COMMIT");
            await applied;
        } finally {
            operator.release(true);
        }
        assert.equal((await settingsOf("a")).on_error, "discard");
    });

    await t.test("apply starts a restored copy, with its options", async () => {
        const jobs = [define("tuned", { partitioned: true, cron: "0 4 1 6 *" })];
        const copies = () => column(pool, "SELECT name FROM ruststream_internal.visible_subscription WHERE copied");
        await pool.query("SELECT ruststream.alter_subscription(n, on_error => 'retry') FROM unnest($1::text[]) AS n", [
            ["tuned", "tuned cron"],
        ]);
        await asSuperuser(database, "UPDATE ruststream_internal.subscription SET database = 0 WHERE name ^@ 'tuned'");
        assert.equal((await copies()).length, 2);
        await apply(pool, jobs);
        assert.deepEqual(await copies(), []);
        for (const name of ["tuned", "tuned cron"]) assert.equal((await settingsOf(name)).on_error, "retry");
        await apply(pool, [define("tuned", { partitioned: true })]);
    });

    await t.test("a repeated call does not wait for the application's transactions", async () => {
        const jobs = [define("busy", { cron: "0 3 * * *", partitioned: true })];
        await apply(pool, jobs);
        const client = await pool.connect();
        try {
            await client.query("BEGIN");
            await jobs[0].enqueue(client);
            await apply(newPool(t, database, { lock_timeout: 2000 }), jobs);
        } finally {
            client.release(true);
        }
        await apply(pool, [define("busy", { partitioned: true })]);
    });

    await t.test("cron changes with the definition, and goes with it, but not with an omitted job", async () => {
        await apply(pool, [define("b", { cron: { schedule: "0 4 * * *", timeZone: "Europe/Berlin" } })]);
        await apply(pool, []);
        assert.deepEqual(await schedules(), ["b cron|0 4 * * *|Europe/Berlin"]);
        await apply(pool, [define("b")]);
        assert.deepEqual(await schedules(), []);
        assert.deepEqual(
            await column(pool, "SELECT proname FROM pg_proc WHERE pronamespace = 'ruststream_jobs'::regnamespace"),
            [],
        );
    });

    await t.test("cron enqueues its payload, but not while its last task waits", async () => {
        const payload = { text: "' $$ \\ %s" };
        await apply(pool, [define("tick", { cron: { schedule: "0 0 1 1 *", payload } })]);
        let runs = 0;
        async function runNow() {
            await pool.query("SELECT ruststream.run_now('tick cron')");
            runs++;
            await until(async () => {
                await pool.query("CALL ruststream.drain('tick cron')");
                const ended = "SELECT 1 FROM ruststream.schedule_runs WHERE result IN ('succeeded', 'discarded')";
                return (await column(pool, ended)).length === runs;
            });
            return (await pool.query("SELECT payload, headers FROM ruststream_jobs.tick")).rows;
        }
        const [task] = await runNow();
        assert.deepEqual(task.payload, payload);
        assert.equal(new Date(task.headers["scheduled-at"]).toISOString(), task.headers["scheduled-at"]);
        assert.equal((await runNow()).length, 1);
        await pool.query("SELECT ruststream.settle('tick', id, lease => lease) FROM ruststream.claim('tick')");
        assert.equal((await runNow()).length, 2);
    });

    await t.test("an error names the job, and changes nothing", async () => {
        await assert.rejects(apply(pool, [define("good"), define("bad", { cron: "61 * * * *" })]), /job "bad": .*61/);
        await assert.rejects(
            apply(pool, [define("bad", { cron: { schedule: "@daily", timeZone: "Mars" } })]),
            /job "bad": .*Mars/,
        );
        assert.equal(await settingsOf("good"), undefined);
        await assert.rejects(apply(pool, [define("a", { partitioned: true })]), /job "a": partitioned cannot change/);
        await assert.rejects(apply(pool, [define("busy")]), /job "busy": partitioned cannot change/);
    });

    await t.test("similar and long names get their own queues", async () => {
        const jobs = ["user", "User", "user.x", `${"n".repeat(47)}1`, `${"n".repeat(47)}2`].map((name) =>
            define(name, { cron: "0 3 * * *", partitioned: true }),
        );
        await apply(pool, jobs);
        for (const job of jobs) assert.equal(await job.enqueue(pool), "1");
    });

    await t.test("the name of another job's index or sequence gets an error with the remedy", async () => {
        for (const name of ["a_pkey", "a_id_seq"])
            await assert.rejects(apply(pool, [define(name)]), /index or a sequence .* Give the job another name/);
    });

    await t.test("a job takes over no other subscription, and another role no job", async () => {
        await pool.query("SELECT ruststream.subscribe('theirs', ruststream.create_queue('theirs', 'lease'), NULL)");
        await assert.rejects(apply(pool, [define("theirs")]), /subscription "theirs" already exists/);
        await assert.rejects(
            apply(newPool(t, database, { user: process.env.PGUSER }), [define("c")]),
            /belongs to the role app/,
        );
    });

    await t.test("a newer schema is refused", async () => {
        await setVersion(pool, "0.100");
        await assert.rejects(apply(pool, []), /has ruststream 0.100, but .* Update the package/i);
    });

    await t.test("an older schema is updated, unless it is an extension", async () => {
        await setVersion(pool, "0.3");
        if (edition === "extension") return assert.rejects(apply(pool, []), /: run ALTER EXTENSION ruststream/);
        // With pg_tle, the plain SQL edition is an extension.
        const rename = "UPDATE pg_extension SET extname = $2 WHERE extname = $1";
        await asSuperuser(database, rename, ["plpgsql", "ruststream"]);
        await assert.rejects(apply(pool, []), /install_update_path.*set_default_version/);
        await asSuperuser(database, rename, ["ruststream", "plpgsql"]);
        await apply(pool, []);
        assert.notDeepEqual(await column(pool, "SELECT ruststream.version()"), ["0.3"]);
        assert.equal((await settingsOf("a")).max_attempts, 20);
    });
});

test("apply runs the plain edition's script again only for a lost object", async (t) => {
    const pool = await newDatabase(t, "plain");
    const rowVersion = () =>
        column(pool, "SELECT xmin::text FROM pg_proc WHERE oid = 'ruststream.version()'::regprocedure");
    await apply(pool, []);
    const installed = await rowVersion();
    await apply(pool, []);
    assert.deepEqual(await rowVersion(), installed);
    await pool.query("DROP VIEW ruststream.schedule_runs");
    await apply(pool, []);
    assert.deepEqual(await column(pool, "TABLE ruststream.schedule_runs"), []);
    await pool.query("DROP FUNCTION ruststream.exchange");
    await apply(pool, []);
    assert.deepEqual(await column(pool, "SELECT to_regproc('ruststream.exchange') IS NOT NULL"), [true]);
});

test(
    "a role that may not create schemas can use one that was made for it",
    { skip: !editions.includes("extension") },
    async (t) => {
        const pool = await newDatabase(t, "extension");
        const { database } = pool.options;
        await asSuperuser(database, `ALTER DATABASE ${database} OWNER TO current_user`);
        await assert.rejects(apply(pool, []), /CREATE SCHEMA ruststream_jobs AUTHORIZATION/);
        await asSuperuser(database, "CREATE SCHEMA ruststream_jobs AUTHORIZATION app");
        await apply(pool, [define("a", { cron: "1 second" })]);
        await until(async () => (await column(pool, "SELECT id FROM ruststream_jobs.a")).length);
    },
);

testEditions("apply while a worker runs", async (t, pool) => {
    const started = Promise.withResolvers();
    const mayFinish = Promise.withResolvers();
    const slow = define("slow", {
        async run(task) {
            await (await task.transaction()).query("SELECT 1");
            started.resolve();
            await mayFinish.promise;
        },
    });
    const jobs = [slow, define("tick", { cron: "1 second" })];
    await apply(pool, jobs);
    const problems = [];
    const logger = { info() {}, warn: (line) => problems.push(line), error: (line) => problems.push(line) };
    await using worker = await startWorker({ pool, jobs, logger, handleSignals: false, grace: 0 });
    await slow.enqueue(pool);
    await started.promise;

    // The slow task finishes only afterwards, so these calls cannot have waited for it.
    await until(async () => {
        await Promise.all([apply(pool, jobs), apply(pool, jobs.toReversed())]);
        return (await column(pool, "SELECT id FROM ruststream_jobs.tick WHERE outcome = 'completed'")).length >= 2;
    });
    mayFinish.resolve();
    await worker.stop({ grace: 60_000 });
    assert.deepEqual(await column(pool, "SELECT outcome FROM ruststream_jobs.slow"), ["completed"]);
    assert.deepEqual(problems, []);
});
