// A task that crashes its process costs each other task at most two attempts.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { cp, mkdtemp, rm, symlink } from "node:fs/promises";
import { tmpdir } from "node:os";
import { apply, defineJob, runDueTasks, Snooze } from "../../src/node/src/index.ts";
import { column, testEditions, until } from "./harness.ts";
import { newJob, newLogger, numbers, outcomes, start } from "./worker-tools.ts";

const CRASHES = { crashes: true };
const LEASE = 3_600_000; // Leases expire only when the test says so, however slow the machine is.

/**
 * Run crashing-worker.ts until each task has ended, and start it again after each crash.  The first crash follows when
 * isReady accepts the started tasks.  Return the number of crashes, and each start as "JOB ID".
 */
async function supervise(t, pool, jobs, isReady) {
    const program = [`${import.meta.dirname}/crashing-worker.ts`, ...jobs.map((job) => job.name)];
    const env = { ...process.env, PGDATABASE: pool.options.database };
    const sessions = `SELECT FROM pg_stat_activity
        WHERE application_name = 'crashing' AND datname = current_database()`;
    const unfinished = jobs.map((job) => `SELECT FROM ${job.table} WHERE outcome IS NULL`).join(" UNION ALL ");
    const isEmpty = async (query) => (await column(pool, query)).length === 0;
    let output = "";
    const starts = () => output.match(/^job\d+ \d+$/gm) ?? [];

    await pool.query("DELETE FROM effect; DELETE FROM may_crash");
    for (let crashes = 0; crashes < 10; crashes++) {
        const child = spawn(process.execPath, program, { env, stdio: ["ignore", "pipe", "ignore"] });
        t.after(() => child.kill("SIGKILL"));
        child.stdout.on("data", (data) => (output += data));
        let hasCrashed = false;
        const closed = once(child, "close").then(() => (hasCrashed = true));
        if (crashes === 0) {
            await until(() => isReady(starts()));
            await pool.query("INSERT INTO may_crash DEFAULT VALUES");
        }
        await until(async () => hasCrashed || isEmpty(unfinished));
        if (!hasCrashed) {
            child.kill("SIGTERM");
            await closed;
            return { crashes, starts: starts() };
        }
        // The server may still commit the last round of the process.
        await until(() => isEmpty(sessions));
        for (const { table } of jobs)
            await pool.query(`UPDATE ${table} SET locked_until = now() - interval '1 s' WHERE locked_until > now()`);
    }
    assert.fail("the worker keeps crashing");
}

/** Load the package once more, as an application does whose dependencies bring their own copy. */
async function importCopy(t) {
    const source = `${import.meta.dirname}/../../src/node`;
    const copy = await mkdtemp(`${tmpdir()}/copy-`);
    t.after(() => rm(copy, { recursive: true }));
    await cp(source, copy, { recursive: true, filter: (path) => !path.endsWith("node_modules") });
    await symlink(`${source}/node_modules`, `${copy}/node_modules`);
    return import(`${copy}/src/index.ts`);
}

testEditions("crashes of the process", async (t, pool) => {
    await apply(pool, []);
    await pool.query("CREATE TABLE effect (job text, id int); CREATE TABLE may_crash ()");
    const effects = (job) => column(pool, "SELECT id FROM effect WHERE job = $1 ORDER BY id", [job.name]);
    const create = (maxAttempts, payloads, run = () => {}) =>
        newJob(pool, { maxAttempts, lease: LEASE, retryDelay: 0 }, run, payloads);

    const loseAttempt = ({ name, table }) =>
        pool.query(`SELECT ruststream.claim('${name}', 10); UPDATE ${table} SET locked_until = now()`);

    await t.test("after an ordinary kill, the tasks start again together", async (t) => {
        let started = 0;
        const finish = Promise.withResolvers();
        t.after(() => finish.resolve());
        const job = await create(20, numbers(8), () => (started++, finish.promise));
        await loseAttempt(job);
        await start(t, pool, [job]);
        await until(() => started === 8);
    });

    await t.test("running tasks of each job lose at most two attempts, and only the cause is dead", async (t) => {
        const waits = { waits: 1 };
        const own = await create(4, [waits, CRASHES, waits]);
        const other = await create(3, [waits, waits, waits, {}]);
        const { crashes } = await supervise(t, pool, [own, other], (starts) => starts.length === 6);

        assert.equal(crashes, 4);
        assert.match((await outcomes(pool, own)).join(), /^completed [23],dead 4,completed [23]$/);
        assert.match((await outcomes(pool, other)).join(), /^(completed [23],){3}completed [123]$/);
        assert.deepEqual(await effects(own), [1, 3]);
        assert.deepEqual(await effects(other), [1, 2, 3, 4]);
    });

    await t.test("tasks of a backlog, which are claimed ahead, lose at most two attempts", async (t) => {
        const payloads = numbers(150).map((n) => (n === 60 || n === 61 ? CRASHES : n === 62 ? { waits: 1 } : {}));
        const job = await create(3, payloads);
        // An earlier task may have waited for too long, and then starts only after these.
        await supervise(t, pool, [job], (starts) => [61, 62, 63].every((id) => starts.includes(`${job.name} ${id}`)));

        const others = numbers(150).filter((n) => payloads[n] !== CRASHES);
        const found = await outcomes(pool, job);
        assert.deepEqual(
            others.filter((n) => !/^completed [123]$/.test(found[n])),
            [],
        );
        assert.deepEqual([found[60], found[61]], ["dead 3", "dead 3"]);
        assert.deepEqual(
            await effects(job),
            others.map((n) => n + 1),
        );
    });

    await t.test("a crash lets no task start more often than maxAttempts", async (t) => {
        const failing = await create(2, [{ waits: 2 }, { waits: 2 }], ({ attempt }) => {
            throw attempt === 1 ? new Error("the first attempt fails") : new Snooze(LEASE);
        });
        await runDueTasks({ pool, jobs: [failing], logger: newLogger() });
        await pool.query(`UPDATE ${failing.table} SET retry_after = now()`);
        const crashing = await create(2, [CRASHES]);
        const { crashes } = await supervise(t, pool, [crashing, failing], (starts) => starts.length === 3);

        assert.equal(crashes, 2);
        assert.deepEqual(await outcomes(pool, crashing), ["dead 2"]);
        assert.deepEqual(await outcomes(pool, failing), ["dead 2", "dead 2"]);
        assert.deepEqual(await effects(failing), []);
    });

    await t.test("while a suspect runs long, new tasks run, but no other suspect, even of another copy", async (t) => {
        const started = [];
        const finish = Promise.withResolvers();
        t.after(() => finish.resolve());
        const run = ({ payload }) => started.push(payload) === 1 && finish.promise;
        // Each copy applies and serves a job of the other one.
        const copy = await importCopy(t);
        const settings = { lease: 1000, maxAttempts: 2, run };
        const jobs = [copy.defineJob({ name: "theirs", ...settings }), defineJob({ name: "ours", ...settings })];
        await apply(pool, [jobs[0]]);
        await copy.apply(pool, [jobs[1]]);
        for (const job of jobs) {
            await job.enqueue(pool, "lost");
            await loseAttempt(job);
        }
        await start(t, pool, [jobs[0]]);
        const worker = await copy.startWorker({ pool, jobs: [jobs[1]], logger: newLogger() });
        t.after(() => worker.stop());
        const postponed = jobs.map(({ table }) => `SELECT FROM ${table} WHERE headers ? 'ruststream-released'`);
        await until(async () => started.length > 1 || (await column(pool, postponed.join(" UNION "))).length);
        for (const job of jobs) await job.enqueue(pool, "new");
        await until(() => started.length >= 3);
        assert.deepEqual(started, ["lost", "new", "new"]);

        finish.resolve();
        await until(() => started.length === 4);
    });

    await t.test("a task with one attempt never starts twice, and is lost only if it has started", async (t) => {
        const job = await create(1, [{}, {}, { waits: 1 }, CRASHES, { waits: 1 }, {}, {}]);
        const isReady = async (starts) => starts.length === 5 && (await effects(job)).length === 2;
        const { crashes, starts } = await supervise(t, pool, [job], isReady);

        assert.deepEqual([crashes, starts.length, new Set(starts).size], [1, 7, 7]);
        const [completed, dead] = ["completed 1", "dead 1"];
        assert.deepEqual(await outcomes(pool, job), [completed, completed, dead, dead, dead, completed, completed]);
        assert.deepEqual(await effects(job), [1, 2, 6, 7]);
    });
});
