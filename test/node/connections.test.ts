// The worker's connections: their number, who gets the next one, and what they take from the application's pool.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createRequire } from "node:module";
import { connect, createServer } from "node:net";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Connections } from "../../src/node/src/connections.ts";
import { apply, defineJob, runDueTasks } from "../../src/node/src/index.ts";
import { Log } from "../../src/node/src/log.ts";
import { Probe } from "../../src/node/src/probe.ts";
import { Quota } from "../../src/node/src/quota.ts";
import { Watch } from "../../src/node/src/watch.ts";
import { column, editions, newPool, pg, testEditions, until } from "./harness.ts";
import { newJob, newLogger, numbers, outcomes, start } from "./worker-tools.ts";

const { PGHOST, PGPORT } = process.env;

/** Return a class of clients that counts those which are open. */
function countingClients() {
    const open = new Set();
    return class Client extends pg.Client {
        static most = 0;
        static ended = 0;
        connect(...values) {
            Client.most = Math.max(Client.most, open.add(this).size);
            return super.connect(...values);
        }
        end(...values) {
            if (open.delete(this)) Client.ended++;
            return super.end(...values);
        }
    };
}

/** Start a proxy that asks for a password, because the tests' server trusts everybody. Return its port. */
async function newGate(t, isValid) {
    const server = createServer(async (client) => {
        t.after(() => client.destroy());
        const [startup] = await once(client, "data");
        client.on("error", () => {}).write(Buffer.from("520000000800000003", "hex")); // AuthenticationCleartextPassword
        client.once("data", (answer) => {
            if (!isValid(answer.toString("utf8", 5, answer.length - 1))) return client.destroy();
            const upstream = PGHOST.startsWith("/") ? connect(`${PGHOST}/.s.PGSQL.${PGPORT}`) : connect(PGPORT, PGHOST);
            upstream.on("error", () => {}).write(startup);
            client.pipe(upstream).pipe(client);
        });
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close());
    return server.address().port;
}

test("a free connection goes to the borrower with the fewest, and equal ones take turns", async () => {
    const quota = new Quota(2);
    const releases = { a: [], b: [], c: [], d: [] };
    let order = "";
    for (const name of "aaaabbcd")
        void quota.take(name).then((release) => (releases[name].push(release), (order += name)));
    await nextTurn();
    assert.equal(order, "aab");
    for (const [name, expected] of Object.entries({ b: "aabc", a: "aabcd", c: "aabcdb", d: "aabcdb" })) {
        releases[name].pop()();
        await nextTurn();
        assert.equal(order, expected);
    }
    releases.b.pop()();
    await nextTurn();
    assert.equal(order, "aabcdba");
});

testEditions("the worker's connections", async (t, pool, edition) => {
    const { database } = pool.options;
    const run = (pool, job) => runDueTasks({ pool, jobs: [job], logger: newLogger() });
    const isDone = async (job) => (await outcomes(pool, job)).every((each) => each === "completed 1");
    // These cases reach no code of an edition.
    const inOneEdition = (name, body) => edition === editions[0] && t.test(name, body);
    await apply(pool, []);

    // This comes first, because the mock cannot clear the real timers of a worker that has just stopped.
    await inOneEdition("slow statements share one probe, which has the pool's class", async (t) => {
        t.mock.timers.enable({ apis: ["setInterval"] });
        const Client = countingClients();
        // This is how pg.native passes its class.
        const own = Object.assign(newPool(t, database), { Client });
        const connections = new Connections(own, 3, new Log(newLogger()));
        t.after(() => connections.close());
        const blocker = await pool.connect();
        await blocker.query("SELECT pg_advisory_lock(7)");
        const answers = numbers(3).map(() => connections.query("SELECT pg_advisory_xact_lock(7)"));
        await until(async () => (await column(pool, "SELECT FROM pg_locks WHERE NOT granted")).length === 3);
        t.mock.timers.tick(20_000);
        await until(() => Client.ended > 0).finally(() => blocker.release(true));
        await Promise.all(answers);
        assert.equal(Client.most, 4);
    });

    await inOneEdition("many jobs share max and six more", async (t) => {
        const release = Promise.withResolvers();
        let [started, open, mostOpen] = [0, 0, 0];
        async function run(task) {
            started++;
            await task.transaction();
            mostOpen = Math.max(mostOpen, ++open);
            await release.promise;
            open--;
        }
        const jobs = numbers(10).map((n) => defineJob({ name: `many${n}`, run }));
        await apply(pool, jobs);
        for (const job of jobs) await job.enqueue(pool);
        const Client = countingClients();
        t.after(release.resolve);
        await start(t, newPool(t, database, { max: 2, Client }), jobs);
        await until(() => started === jobs.length && open >= 3);
        release.resolve();
        for (const job of jobs) await until(() => isDone(job));
        assert.equal(mostOpen, 3);
        assert.ok(Client.most <= 8, `${Client.most} connections`);
    });

    await inOneEdition("new connections have the pool's present password", async (t) => {
        let password = "first";
        const port = await newGate(t, (given) => given === password);
        const own = newPool(t, database, { host: "127.0.0.1", port, password, maxUses: 1 });
        const job = await newJob(pool, {}, (task) => task.transaction());
        await start(t, own, [job]);
        for (const next of ["second", async () => "third"]) {
            password = typeof next === "string" ? next : await next();
            own.options.password = next;
            await job.enqueue(pool);
            await until(() => isDone(job));
        }
        assert.equal(await new Probe(own).isLost("no such marker"), true);
        const failing = { host: "127.0.0.1", port, password: () => Promise.reject(new Error("no token")) };
        assert.equal(await new Probe(newPool(t, database, failing)).isLost("no such marker"), false);
    });

    await inOneEdition("a deferred value has the pg.defaults of the pool's copy of node-postgres", async (t) => {
        const require = createRequire(new URL("../../src/node/", import.meta.url));
        for (const path of Object.keys(require.cache)) delete require.cache[path];
        const copy = require("pg");
        copy.defaults.parseInputDatesAsUTC = true;
        const own = new copy.Pool({ database, user: "app" });
        t.after(() => own.end());
        const date = Object.assign(new Date(0), { getHours: () => 7 }); // as in another time zone
        const job = await newJob(own, {}, (task) => task.defer("INSERT INTO moment VALUES ($1)", [date]), [0]);
        await own.query("CREATE TABLE moment (at timestamp)");
        await run(own, job);
        assert.deepEqual(await column(own, "SELECT at::text FROM moment"), ["1970-01-01 00:00:00"]);
    });

    await inOneEdition("a worker warns if a running one has another function for its job", async (t) => {
        const job = await newJob(pool, {}, () => {});
        const reloaded = defineJob({ name: job.name, run() {} });
        const workers = [];
        for (const each of [job, job, reloaded]) workers.push(await start(t, pool, [each]));
        await Promise.all(workers.map(({ stop }) => stop()));
        workers.push(await start(t, pool, [job]));
        const warned = workers.map(({ logger }) => logger.has("stop the previous worker"));
        assert.deepEqual(warned, [false, false, true, false]);
    });

    await inOneEdition("two blocked schedules and the wait leave a connection for the rounds", async (t) => {
        const control = new Connections(pool, 3, new Log(newLogger()));
        t.after(() => control.close());
        await Promise.all(numbers(2).map(() => control.borrow("schedules")));
        const query = t.mock.method(control, "query");
        // This wait never returns.
        query.mock.mockImplementationOnce((_text, _values, borrower = control) =>
            control.borrow(borrower).then(() => new Promise(() => {})),
        );
        void new Watch().run(control, [{ job: { name: "idle" } }]);
        let isAnswered = false;
        void control.query("SELECT").then(() => (isAnswered = true));
        await until(() => isAnswered);
    });

    await inOneEdition("the worker's own statements ignore the pool's timeouts", async (t) => {
        const url = `postgresql://app@/${database}?`;
        const STATE = "SELECT current_setting('statement_timeout') || current_setting('lock_timeout'), pg_sleep(0.02)";
        for (const options of [
            { query_timeout: 1, statement_timeout: 5000, lock_timeout: 1 },
            { connectionString: `${url}query_timeout=1&statement_timeout=5000` },
            { connectionString: `${url}options=-c%20statement_timeout%3D5000` },
            { options: "--lock-timeout=1" },
            { onConnect: (client) => client.query("SET STATEMENT_TIMEOUT = 5000") },
        ]) {
            const own = newPool(t, database, options);
            const control = new Connections(own, 1, new Log(newLogger()), { forTasks: false });
            const { rows } = await control.query(STATE).finally(() => control.close());
            assert.equal(Object.values(rows[0])[0], "00", JSON.stringify(options));
        }
    });

    await t.test("apply and the worker run with short timeouts, and a task's statements keep theirs", async (t) => {
        const connectionString = `postgresql://app@/${database}?query_timeout=1&statement_timeout=300`;
        const own = newPool(t, database, { connectionString });
        const seen = [];
        const handler = async (task) => seen.push(await column(await task.transaction(), "SHOW statement_timeout"));
        const job = defineJob({ name: "timeouts", retryDelay: 0, run: handler });
        await apply(own, [job]);
        await job.enqueue(pool);
        // The claim's trigger outlasts the timeout.
        await pool.query(`CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
                AS 'BEGIN PERFORM pg_sleep(0.4); RETURN NEW; END';
            CREATE TRIGGER slow BEFORE UPDATE ON ${job.table} FOR EACH ROW WHEN (NEW.attempt > OLD.attempt)
                EXECUTE FUNCTION slow()`);
        assert.equal((await run(own, job)).completed, 1);
        assert.deepEqual(seen.at(-1), ["300ms"]);
    });

    await t.test("each task has the settings of the pool's verify, and a hook's wrapper stays", async (t) => {
        let wrapped = 0;
        const own = newPool(t, database, {
            onConnect(client) {
                const { query } = client;
                client.query = (...values) => {
                    if (values[0].text === "SHOW hook.v") wrapped++;
                    return query.apply(client, values);
                };
            },
            verify: (client, done) => client.query("SET hook.v = 'v'", done),
        });
        const seen = [];
        const handler = async (task) => seen.push(...(await column(await task.transaction(), "SHOW hook.v")));
        await run(own, await newJob(pool, { concurrency: 1, maxAttempts: 1 }, handler, numbers(3)));
        assert.deepEqual([seen, wrapped], [["v", "v", "v"], 3]);
    });

    await t.test("parsers that return raw text reach only the task's statements", async (t) => {
        const own = newPool(t, database, { types: { getTypeParser: () => (text) => text } });
        const seen = [];
        async function run(task) {
            if (task.payload) return task.defer("SELECT");
            seen.push(...(await column(await task.transaction(), "SELECT true")));
        }
        const job = defineJob({ name: "raw", run });
        await apply(own, [job]);
        await apply(own, [job]);
        const { logger } = await start(t, own, [job]);
        await job.enqueueMany(own, numbers(3));
        await until(() => isDone(job));
        assert.deepEqual([seen, logger.lines], [["t"], []]);
    });
});
