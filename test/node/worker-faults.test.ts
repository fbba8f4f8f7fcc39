// The worker: starting, waiting and stopping, also if the server restarts, vanishes or is behind a pooler.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";
import { apply, defineJob, runDueTasks, startWorker } from "../../src/node/src/index.ts";
import { asSuperuser, column, newPool, pg, testEditions, until } from "./harness.ts";
import { newJob, numbers, outcomes, start } from "./worker-tools.ts";

const { PGHOST, PGPORT } = process.env;
const WRITE = "INSERT INTO effect VALUES ($1)";

async function newDirectory(t) {
    const directory = await mkdtemp(`${tmpdir()}/worker-`);
    t.after(() => rm(directory, { recursive: true }));
    return directory;
}

/** Start a proxy for the server. After `silence`, its connections stay open, but pass nothing on. */
async function newProxy(t) {
    const host = await newDirectory(t);
    const sockets = new Set();
    const used = new Set(); // Silence during a login would only wait for the timeout.
    let servesNew = true;
    const server = createServer((client) => {
        sockets.add(client.on("error", () => {}));
        if (!servesNew) return;
        const upstream = PGHOST.startsWith("/") ? connect(`${PGHOST}/.s.PGSQL.${PGPORT}`) : connect(PGPORT, PGHOST);
        sockets.add(upstream.on("error", () => {}));
        client.pipe(upstream).pipe(client);
        client.on("data", (data) => data.includes("ruststream") && used.add(client).add(upstream));
    });
    await once(server.listen(`${host}/.s.PGSQL.${PGPORT}`), "listening");
    t.after(() => (server.close(), sockets.forEach((socket) => socket.destroy())));
    function silence({ alsoNew = false } = {}) {
        servesNew = !alsoNew;
        for (const socket of alsoNew ? sockets : used) socket.unpipe().resume();
    }
    return { host, silence };
}

/**
 * Return a pool that loses one answer. When a request has the text, it awaits `onAnswer`, and then disconnects. With
 * `code`, it first reports the loss with that SQLSTATE, as a pooler does.
 */
function losingPool(t, database, text, onAnswer = () => {}, code = "") {
    let isArmed = true;
    const onConnect = ({ connection }) => {
        const { bind, emit } = connection;
        let isDeaf = false;
        connection.bind = (request, ...more) => {
            const hasText = request.values?.some((value) => typeof value === "string" && text.test(value));
            if (isArmed && hasText) [isArmed, isDeaf] = [false, true];
            bind.call(connection, request, ...more);
        };
        connection.emit = (name, ...values) => {
            if (!isDeaf || name === "error" || name === "end") return emit.call(connection, name, ...values);
            if (name !== "readyForQuery") return;
            const error = Object.assign(new Error("the server is lost"), { severity: "FATAL", code });
            if (code) emit.call(connection, "errorMessage", error);
            void Promise.try(onAnswer).then(() => connection.stream.destroy());
        };
    };
    return newPool(t, database, { onConnect });
}

/** Start a worker in a process of its own. Its handler reports its start, and then runs the given code. */
async function spawnWorker(t, job, env, grace, code) {
    const script = `
        import { once } from "node:events";
        import { defineJob, startWorker } from "${import.meta.resolve("../../src/node/src/index.ts")}";
        import pg from "${import.meta.resolve("../../src/node/node_modules/pg/lib/index.js")}";
        const job = defineJob({ name: "${job.name}", async run(task) { console.log("started"); ${code} } });
        setInterval(() => {}, 1000);
        await startWorker({ pool: new pg.Pool({ user: "app" }), jobs: [job], grace: ${grace} });`;
    const child = spawn(process.execPath, ["--input-type=module", "-e", script], { env: { ...process.env, ...env } });
    t.after(() => child.kill("SIGKILL"));
    let output = "";
    for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => (output += data));
    const printed = (text) => until(() => output.includes(text));
    const status = once(child, "close").then(([status]) => status);
    await printed("started");
    return { child, printed, status };
}

testEditions("the worker's life", async (t, pool, edition) => {
    await apply(pool, []);
    await pool.query("CREATE TABLE effect (n int)");
    const { database } = pool.options;
    const effects = () => column(pool, "SELECT n FROM effect ORDER BY n");
    const isFinished = async (job) => (await outcomes(pool, job)).every((each) => each.startsWith("completed"));
    const isWaiting = async () =>
        (
            await column(
                pool,
                "SELECT FROM pg_stat_activity WHERE datname = $1 AND state = 'active' AND query ~ 'CALL ruststream\\.wait'",
                [database],
            )
        ).length > 0;
    t.beforeEach(() => pool.query("DELETE FROM effect"));

    await t.test("bad options and missing jobs are refused", async () => {
        const jobs = [defineJob({ name: "missing", run() {} })];
        await assert.rejects(startWorker({ pool, jobs }), /lacks the job missing: call apply/);
        await assert.rejects(startWorker({ pool, jobs, grace: "1 s" }), /grace must be a number/);
        await assert.rejects(startWorker({ pool, jobs: [] }), /at least one job/);
        await assert.rejects(runDueTasks({ jobs }), /pool must be a Pool/);
    });

    await t.test("a schema of another version is refused, also after the start", async (t) => {
        t.mock.timers.enable({ apis: ["setInterval"] });
        // While the only slot is busy, no claim that began before the update can take the second task.
        const [started, mayFinish] = [Promise.withResolvers(), Promise.withResolvers()];
        const run = () => (started.resolve(), mayFinish.promise);
        const job = await newJob(pool, { concurrency: 1, maxAttempts: 2 }, run, [0]);
        t.after(() => mayFinish.resolve());
        const { logger } = await start(t, pool, [job]);
        await started.promise;
        const [{ prosrc }] = await asSuperuser(
            database,
            "SELECT prosrc FROM pg_proc WHERE oid = 'ruststream.version'::regproc",
        );
        const setSource = (source) =>
            asSuperuser(database, "UPDATE pg_proc SET prosrc = $1 WHERE oid = 'ruststream.version'::regproc", [source]);
        t.after(() => setSource(prosrc));
        await setSource("SELECT '99.0'");
        await assert.rejects(startWorker({ pool, jobs: [job] }), /update the package pg-ruststream to 99.0/i);
        t.mock.timers.tick(10_000);
        await until(() => logger.has("claiming no tasks"));
        await job.enqueue(pool);
        // The round of the first task's ack would also claim the second.
        mayFinish.resolve();
        await until(async () => (await outcomes(pool, job))[0] === "completed 1");
        assert.deepEqual(await outcomes(pool, job), ["completed 1", "waiting 0"]);
        await setSource(prosrc);
        t.mock.timers.tick(10_000);
        await until(() => isFinished(job));
    });

    await t.test("an idle worker waits in the server, is listed, and signs off", async (t) => {
        const job = await newJob(pool, { concurrency: 3 }, () => {});
        const listed = () =>
            column(pool, "SELECT slots FROM ruststream.external_workers WHERE subscription = $1", [job.name]);
        const listeners = process.listenerCount("SIGTERM");
        const worker = await start(t, pool, [job]);
        assert.deepEqual(await listed(), [3]);
        await until(isWaiting);
        await until(
            async () =>
                (
                    await column(pool, "SELECT workers FROM ruststream.stat_subscription WHERE subscription = $1", [
                        job.name,
                    ])
                )[0] > 0,
        );
        await job.enqueue(pool);
        await until(() => isFinished(job));
        await worker.stop();
        assert.deepEqual(await listed(), []);
        assert.equal(process.listenerCount("SIGTERM"), listeners);
    });

    await t.test("cron fires", async (t) => {
        const payloads = [];
        const job = await newJob(pool, { cron: { schedule: "1 second", payload: 7 } }, (task) =>
            payloads.push(task.payload),
        );
        const { logger } = await start(t, pool, [job]);
        await until(() => payloads.length > 0);
        assert.deepEqual([payloads[0], logger.lines], [7, []]);
        await pool.query("SELECT ruststream.pause($1)", [job.scheduleName]);
    });

    await t.test("a stop lets tasks finish within the grace, and hands the others back", async (t) => {
        const release = Promise.withResolvers();
        let started = 0;
        const job = await newJob(
            pool,
            { concurrency: 2 },
            async ({ payload, signal, transaction }) => {
                await (await transaction()).query(WRITE, [payload]);
                started++;
                await (payload === 0 ? release.promise : once(signal, "abort"));
            },
            numbers(3),
        );
        const worker = await start(t, pool, [job]);
        await until(() => started === 2);
        const stopped = worker.stop();
        release.resolve();
        await until(async () => (await effects()).length === 1);
        await Promise.all([stopped, worker.stop({ grace: 0 })]);
        assert.deepEqual(await outcomes(pool, job), ["completed 1", "waiting 0", "waiting 0"]);
        assert.deepEqual([started, await effects()], [2, [0]]);
    });

    await t.test("SIGTERM stops the process, and a later Ctrl-C ends the grace", async (t) => {
        const job = await newJob(pool, {}, () => {}, [0]);
        const { child, printed, status } = await spawnWorker(
            t,
            job,
            { PGDATABASE: database },
            1e6,
            "await once(task.signal, 'abort')",
        );
        child.kill("SIGTERM");
        await printed("stopping");
        await sleep(1100); // An earlier signal counts as a launcher's copy of the first one.
        child.kill("SIGINT");
        assert.deepEqual([await status, await outcomes(pool, job)], [0, ["waiting 0"]]);
    });

    await t.test("a signal that a launcher repeats does not end the grace", async (t) => {
        const job = await newJob(pool, {}, () => {}, [0]);
        const code = `process.emit("SIGTERM", "SIGTERM"); process.emit("SIGTERM", "SIGTERM");
            await new Promise((resolve) => setTimeout(resolve, 50));`;
        const { status } = await spawnWorker(t, job, { PGDATABASE: database }, 1e6, code);
        assert.deepEqual([await status, await outcomes(pool, job)], [0, ["completed 1"]]);
    });

    // This takes 6 seconds, and reaches no code of an edition.
    await t.test(
        "SIGTERM stops the process if a statement gets no answer",
        { skip: edition !== "plain" },
        async (t) => {
            const job = await newJob(pool, {}, () => {}, [0]);
            const proxy = await newProxy(t);
            const { child, printed, status } = await spawnWorker(
                t,
                job,
                { PGDATABASE: database, PGHOST: proxy.host },
                0,
                "await once(task.signal, 'abort')",
            );
            proxy.silence({ alsoNew: true });
            child.kill("SIGTERM");
            assert.equal(await status, 1);
            await printed("giving up");
        },
    );

    await t.test("a slow statement is logged and awaited", async (t) => {
        t.mock.timers.enable({ apis: ["setInterval"] });
        const job = await newJob(
            pool,
            {},
            async (task) => {
                await task.transaction();
                task.defer("SELECT pg_advisory_xact_lock(7)");
            },
            [0],
        );
        const blocker = await pool.connect();
        await blocker.query("SELECT pg_advisory_lock(7)");
        let probes = 0;
        const end = pg.Client.prototype.end;
        t.mock.method(pg.Client.prototype, "end", function (...values) {
            probes++;
            return end.apply(this, values);
        });
        const { logger } = await start(t, pool, [job]);
        await until(async () => (await column(pool, "SELECT FROM pg_locks WHERE NOT granted")).length);
        t.mock.timers.tick(30_000);
        await until(() => probes > 0).finally(() => blocker.release(true));
        await until(() => isFinished(job));
        assert.ok(logger.has("still waiting for the server: no answer for 30 s"));
        assert.deepEqual(await outcomes(pool, job), ["completed 1"]);
    });

    await t.test("the worker connects again if its server vanishes", async (t) => {
        t.mock.timers.enable({ apis: ["setInterval"] });
        const job = await newJob(pool, { lease: 1000 }, (task) => task.defer(WRITE, [task.payload]), [0]);
        const proxy = await newProxy(t);
        const { logger } = await start(t, newPool(t, database, { host: proxy.host }), [job]);
        await until(() => isFinished(job));
        proxy.silence();
        await job.enqueue(pool, 1);
        await until(() => (t.mock.timers.tick(10_000), isFinished(job)));
        assert.ok(logger.has("connecting again"));
        assert.deepEqual(await effects(), [0, 1]);
    });

    const ENDINGS = {
        "a plain ack": () => {},
        "a transaction": async (task) => (await task.transaction()).query(WRITE, [0]),
        "a deferred write": (task) => task.defer(WRITE, [0]),
    };
    const losses = Object.entries(ENDINGS).flatMap((ending) => ["", "58000"].map((code) => [...ending, code]));
    for (const [name, end, code] of losses) {
        await t.test(`${name} with ${code ? "a pooler's error" : "no answer"} is not logged as a failure`, async (t) => {
            const job = await newJob(pool, {}, end);
            await pool.query(`INSERT INTO ${job.table} (id, payload) OVERRIDING SYSTEM VALUE VALUES (777, '0')`);
            const lossy = losingPool(t, database, /^777$|"777".*"ack"/, undefined, code);
            const { logger } = await start(t, lossy, [job]);
            await until(() => logger.has("got no answer") || logger.has("failed"));
            assert.ok(!logger.has("failed"), logger.lines.join("\n"));
            assert.deepEqual(await outcomes(pool, job), ["completed 1"]);
            assert.deepEqual(await effects(), name === "a plain ack" ? [] : [0]);
        });
    }

    await t.test("a renewal without an answer costs no attempt", async (t) => {
        const [isRenewed, isLost] = [Promise.withResolvers(), Promise.withResolvers()];
        // One task commits before the worker notices the loss, and the other one reports after it.
        const run = async (task) => {
            await (task.payload === 0 ? isRenewed : isLost).promise;
            if (task.payload === 0) await ENDINGS["a transaction"](task);
        };
        const job = await newJob(pool, { lease: 1000 }, run, [0, 1]);
        const lossy = losingPool(t, database, /"extend"/, async () => {
            isRenewed.resolve();
            await until(async () => (await effects()).length > 0).finally(isLost.resolve);
        });
        await start(t, lossy, [job]);
        await until(() => isFinished(job));
        assert.deepEqual(await outcomes(pool, job), ["completed 1", "completed 1"]);
    });

    await t.test("finished handlers are not repeated after a restart of the server", async (t) => {
        const release = Promise.withResolvers();
        const calls = [];
        const job = await newJob(
            pool,
            {},
            async ({ payload, defer }) => {
                calls.push(payload);
                await release.promise;
                if (payload > 0) defer(WRITE, [payload]);
            },
            numbers(2),
        );
        const { logger } = await start(t, pool, [job]);
        await until(() => calls.length === 2);
        const [{ bin, data }] = await asSuperuser(
            database,
            "SELECT setting AS bin, current_setting('data_directory') AS data FROM pg_config WHERE name = 'BINDIR'",
        );
        const control = (...values) =>
            promisify(execFile)(`${bin}/pg_ctl`, ["-D", data, "-l", `${data}/restart.log`, ...values]);
        await control("stop");
        release.resolve();
        await until(() => logger.has("cannot begin") && logger.has("cannot serve")).finally(() => control("restart"));
        await job.enqueue(pool, 2);
        await until(() => isFinished(job));
        assert.deepEqual([calls, await effects()], [numbers(3), [1, 2]]);
    });

    await t.test("the ack stays prepared, and a handler may deallocate it", async (t) => {
        const seen = [];
        const COUNT = "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ 'settle'";
        const statements = ["", "DEALLOCATE ALL", "SELECT; DEALLOCATE ALL", "DEALLOCATE ALL; SELECT 1 / 0", "", ""];
        const job = await newJob(
            pool,
            { concurrency: 1, maxAttempts: 1 },
            async ({ payload, transaction }) => {
                const tx = await transaction();
                seen.push(...(await column(tx, COUNT)));
                await tx.query(payload);
            },
            statements,
        );
        await start(t, pool, [job]);
        await until(async () => (await outcomes(pool, job)).every((each) => !each.startsWith("waiting")));
        assert.deepEqual(await outcomes(pool, job), Array(6).fill("completed 1").with(3, "dead 1"));
        assert.deepEqual(seen, ["0", "1", "1", "1", "0", "1"]);
    });

    await t.test("a DEALLOCATE in a function does not fail the next task", async (t) => {
        const handler = async ({ payload, transaction }) => (await transaction()).query(payload);
        const statements = ["DO $$ BEGIN DEALLOCATE ALL; END $$", ""];
        const job = await newJob(pool, { concurrency: 1, maxAttempts: 1 }, handler, statements);
        await start(t, pool, [job]);
        await until(async () => (await outcomes(pool, job)).every((each) => !each.startsWith("waiting")));
        assert.deepEqual(await outcomes(pool, job), Array(2).fill("completed 1"));
    });

    await t.test("behind PgBouncer, tasks commit once, and leave no settings", async (t) => {
        const host = await newDirectory(t);
        await writeFile(
            `${host}/ini`,
            `[databases]\n${database} = host=${PGHOST} port=${PGPORT} user=app
            [pgbouncer]\nunix_socket_dir = ${host}\nlisten_port = ${PGPORT}\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 3\n`.replace(
                /^ +/gm,
                "",
            ),
        );
        const bouncer = spawn("pgbouncer", ["-q", `${host}/ini`], {
            stdio: "ignore",
            env: { PATH: `${process.env.PATH}:/usr/sbin` },
        });
        t.after(() => bouncer.kill("SIGKILL"));
        const pooled = newPool(t, database, { host });
        await until(() => pooled.query("SELECT").catch(() => false));
        const LEAK = "SELECT current_setting('app.tenant', true)";
        const SET = "SELECT set_config('app.tenant', 'x', false)";
        const seen = new Set();
        const job = await newJob(
            pool,
            { maxAttempts: 1 },
            async ({ payload, defer, transaction }) => {
                seen.add((await column(payload % 2 ? await transaction() : pooled, LEAK))[0] || "");
                defer(SET);
                defer(WRITE, [payload % 25 === 0 ? "no number" : payload]);
            },
            numbers(100),
        );
        const { logger } = await start(t, pooled, [job]);
        await until(async () => (await outcomes(pool, job)).every((each) => !each.startsWith("waiting")));
        assert.deepEqual(
            await effects(),
            numbers(100).filter((n) => n % 25),
        );
        assert.deepEqual([[...seen], logger.lines.length], [[""], 4]);
    });
});
