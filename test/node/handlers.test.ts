// What a handler or a middleware does cannot hide a failure, change a number, or exceed the slots.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { DeadLetter, Discard, runDueTasks, Snooze, taskPool } from "../../src/node/src/index.ts";
import { parseColumn } from "../../src/node/src/payload.ts";
import { Slots } from "../../src/node/src/slots.ts";
import { column, editions, testEditions, until } from "./harness.ts";
import { newJob, newLogger, numbers, outcomes, start } from "./worker-tools.ts";

const WRITE = "INSERT INTO effect VALUES ($1)";
const copy = {
    ...(await import("../../src/node/src/task.ts?copy")),
    ...(await import("../../src/node/src/orm.ts?copy")),
};

function fail() {
    throw new Error("planned");
}

/** Return values that are hard to describe. */
function oddValues() {
    const revoked = Proxy.revocable({}, {});
    revoked.revoke();
    const withGetters = (error, ...names) =>
        Object.defineProperties(error, Object.fromEntries(names.map((name) => [name, { get: fail }])));
    const cyclic = new AggregateError([], "cyclic");
    Object.assign(cyclic, { cause: cyclic, errors: Array(1000).fill(cyclic) });
    const endless = () => Object.defineProperty(new Error("endless"), "cause", { get: endless });
    return [
        undefined,
        "",
        Symbol("odd"),
        Object.create(null),
        { [Symbol.for("nodejs.util.inspect.custom")]: fail, toString: fail },
        revoked.proxy,
        new Proxy(new Error(), new Proxy({}, { get: () => fail })),
        new Proxy({}, { get: () => true }),
        withGetters(new Error(), "stack", "message", "name", "cause", "code", "severity"),
        withGetters(new Snooze(1), "delay"),
        Object.assign(new Error(), { stack: Object.create(null), message: Symbol("odd") }),
        Object.assign(new Error(), { severity: "ERROR", code: Object.create(null) }),
        Object.assign(new AggregateError([]), { errors: 5 }),
        new Error("outer", { cause: revoked.proxy }),
        cyclic,
        endless(),
    ];
}

/** Return a function that ignores its signal, and returns when the test releases its payload. */
function newGates(t) {
    const gates = new Map();
    const started = [];
    let isOpen = false;
    const open = () => ((isOpen = true), gates.forEach(({ resolve }) => resolve()));
    t.after(open);
    function run({ payload, signal }) {
        started.push(payload);
        gates.set(payload, { ...Promise.withResolvers(), signal });
        return isOpen || gates.get(payload).promise;
    }
    return { run, started, open, of: (payload) => gates.get(payload) };
}

test("only a large number that JavaScript would change is refused", () => {
    const changed = ["9007199254740993", "-9007199254740993", "9007199254740992.5", `${2n ** 60n}`, `${10n ** 400n}`];
    const kept = ["9007199254740992", "9007199254740994.00", "9007199254740991.9", `${10n ** 21n}`, `${2 ** 60}`];
    for (const wrap of [(n) => n, (n) => `[${n}]`, (n) => `{"a": [1, {"b": ${n}}]}`]) {
        for (const text of changed) assert.throws(() => parseColumn("payload", wrap(text)), DeadLetter, text);
        for (const text of [...kept, "0.10", "19.990", "33.3333333333333333", '"id 9007199254740993"'].map(wrap))
            assert.deepEqual(parseColumn("payload", text), JSON.parse(text));
    }
});

test("instanceof accepts the outcomes of another copy, and tells subclasses apart", () => {
    class Own extends Discard {}
    const kinds = (value) => [Discard, Snooze, Own].map((kind) => value instanceof kind);
    assert.notEqual(copy.Discard, Discard);
    assert.deepEqual(kinds(new copy.Discard()), [true, false, false]);
    assert.deepEqual(kinds(new Own()), [true, false, true]);
    assert.deepEqual(kinds(null), [false, false, false]);
});

test("free slots go to the jobs with the fewest", () => {
    const slots = new Slots(1000);
    const wanted = [9999, 9999, 9999, 10, 0];
    for (const usedSlots of [600, 0, 100, 0, 0]) slots.users.push({ usedSlots, wantedSlots: wanted.shift() });
    assert.deepEqual(
        slots.users.map((user) => slots.shareOf(user)),
        [0, 195, 95, 10, 0],
    );
});

testEditions("handlers", async (t, pool, edition) => {
    /** Define a case that reaches no code of an edition. */
    const once = (name, body) => edition === editions[0] && t.test(name, body);
    await pool.query("CREATE TABLE effect (what text)");
    const run = (jobs, options = {}) => runDueTasks({ pool, jobs, logger: newLogger(), ...options });
    const effects = () => column(pool, "SELECT what FROM effect ORDER BY 1");
    const reasons = ({ name }) =>
        column(pool, "SELECT message FROM ruststream.failure WHERE subscription = $1 ORDER BY id::int", [name]);
    const cancel = (job, id) => pool.query("SELECT ruststream.cancel($1, $2::text)", [job.table, id]);
    const STATUS = "SELECT concat(state, ': ', explanation) FROM ruststream.status WHERE subscription = $1";
    const untilStatus = (job, pattern) => until(async () => pattern.test(await column(pool, STATUS, [job.name])));
    t.beforeEach(() => pool.query("DELETE FROM effect"));

    // This takes eleven seconds, so the other cases run meanwhile.
    const hanging = { timeout: 1, maxAttempts: 1, concurrency: 1 };
    const hang = ({ payload }) => payload === "hangs" && new Promise(() => {});
    const givenUp = edition === editions[0] && run([await newJob(pool, hanging, hang, ["hangs", "returns"])]);

    await once("a middleware can replace an error, but cannot hide it", async () => {
        let late;
        const ways = {
            catches: (next) => next().catch(() => {}),
            forgets: (next) => void next(),
            repeats: (next) => next().catch(next),
            doubles: (next) => Promise.any([next(), next()]),
            chains: (next) => void next().catch(next),
            replaces: (next) => next().catch(() => Promise.reject(new copy.Discard())),
            skips: (next) => void (late = next),
            succeeds: (next) => void next(),
        };
        const failed = new Set(["succeeds"]);
        const handler = async ({ payload, transaction, defer }) => {
            const fails = !failed.has(payload) && failed.add(payload);
            await nextTurn();
            defer(WRITE, [`${payload} deferred`]);
            await (await transaction()).query(WRITE, [payload]);
            if (fails) fail();
        };
        const job = await newJob(pool, { maxAttempts: 1 }, handler, Object.keys(ways));
        const middleware = [(_, next) => next().catch(() => {}), (task, next) => ways[task.payload](next)];
        await run([job], { middleware });
        const expected = [...Array(5).fill("dead 1"), "discarded 1", "completed 1", "completed 1"];
        assert.deepEqual(await outcomes(pool, job), expected);
        assert.deepEqual(await reasons(job), Array(5).fill("planned"));
        assert.deepEqual(await effects(), ["succeeds", "succeeds deferred"]);
        await assert.rejects(late(), /await next/);
    });

    await once("a function keeps its slot after its middleware has thrown", async () => {
        const events = [];
        const handler = async ({ payload }) => {
            events.push(`start ${payload}`);
            await pool.query("SELECT pg_sleep(0.05)");
            events.push(`end ${payload}`);
        };
        const job = await newJob(pool, { maxAttempts: 1, concurrency: 1 }, handler, numbers(2));
        await run([job], { middleware: [(_, next) => (next(), fail())] });
        assert.deepEqual(events, ["start 0", "end 0", "start 1", "end 1"]);
    });

    await once("any thrown value fails only its task, also if the logger throws", async () => {
        const values = oddValues();
        const handler = async ({ payload, transaction }) => {
            await (await transaction()).query(WRITE, [payload]);
            if (payload < values.length) throw values[payload];
        };
        const job = await newJob(pool, { maxAttempts: 1 }, handler, numbers(values.length + 1));
        const { failures } = await run([job], { logger: { info: fail, warn: fail, error: fail } });
        assert.ok(failures.every(({ id, error }) => error === values[id - 1]));
        assert.deepEqual(await outcomes(pool, job), [...values.map(() => "dead 1"), "completed 1"]);
        assert.equal((await reasons(job)).filter(Boolean).length, values.length);
        assert.deepEqual(await effects(), [`${values.length}`]);
    });

    await once("two copies of taskPool know each other's savepoint", async () => {
        const handler = async (task) => {
            await taskPool(task).query("BEGIN");
            await copy.taskPool(task).query("SELECT");
        };
        const { failures } = await run([await newJob(pool, { maxAttempts: 1 }, handler, [0])]);
        assert.match(failures[0].error.message, /only one connection/);
    });

    await t.test("a changed number makes its task dead without a start, but enqueued ones are equal", async () => {
        const payload = [2 ** 53, 2 ** 60, -1e21, 1e23, 1.2345e25, Number.MAX_VALUE, Number.MIN_VALUE, 0.1 + 0.2];
        const seen = [];
        const job = await newJob(pool, { concurrency: 1 }, (task) => seen.push(task.payload), [payload]);
        await assert.rejects(job.enqueue(pool, { id: JSON.rawJSON("9007199254740993") }), /Use strings/);
        await pool.query(`INSERT INTO ${job.table} (payload, headers) VALUES (to_jsonb(100.0 / 3), '{}'),
            ('{"id": 9007199254740993}', '{}'), ('1', '{"account": -9007199254740993}')`);
        await run([job]);
        assert.deepEqual(seen, [payload, 100 / 3]);
        assert.deepEqual(await outcomes(pool, job), ["completed 1", "completed 1", "dead 1", "dead 1"]);
        const [inPayload, inHeaders] = await reasons(job);
        assert.match(inPayload, /9007199254740993 at "id" in the payload .* as a string/);
        assert.match(inHeaders, /at "account" in the headers/);
    });

    await t.test("a timed-out function keeps its slot and its task, and status shows that", async (t) => {
        const gates = newGates(t);
        const job = await newJob(pool, { concurrency: 1, timeout: 50, maxAttempts: 1 }, gates.run, ["a", "b"]);
        const other = await newJob(pool, {}, () => {});
        const { logger, stop } = await start(t, pool, [job, other], { concurrency: 1 });
        await untilStatus(job, /^stalled: .* task 1, and keep 1 of 1 slots in worker \d+ .*: restart that worker/);
        await untilStatus(other, /^stalled: functions that ignore their signal/);
        assert.ok(logger.has("timed out") && logger.has(`a function of ${job.name} ignores its signal: id 1`));
        assert.deepEqual([gates.started, await outcomes(pool, job)], [["a"], ["waiting 1", "waiting 0"]]);

        gates.of("a").resolve();
        await untilStatus(job, /^stalled: .* task 2,/);
        await stop({ grace: 0 });
        assert.deepEqual(await reasons(job), Array(2).fill("the handler timed out after 50 ms"));
        assert.ok(!logger.has("giving up"));
    });

    await t.test("a cancelled function keeps its key, while other keys go on", async (t) => {
        const gates = newGates(t);
        const job = await newJob(pool, { partitioned: true, concurrency: 2, lease: 3_600_000 }, gates.run);
        await job.enqueueMany(pool, ["a1", "a2", "a3", "a4"], { partitionKey: "a" });
        await start(t, pool, [job]);
        await until(() => gates.of("a1"));
        await cancel(job, 1);
        await untilStatus(job, /^degraded: .* task 1, and keep 1 of 2 slots/);
        assert.match(gates.of("a1").signal.reason.message, /cancelled/);
        await job.enqueue(pool, "b", { partitionKey: "b" });
        await until(() => gates.of("b"));
        assert.deepEqual(gates.started, ["a1", "b"]);

        gates.open();
        await until(async () => (await outcomes(pool, job)).slice(1).every((each) => each === "completed 1"));
        assert.deepEqual(gates.started, ["a1", "b", "a2", "a3", "a4"]);
        await untilStatus(job, /^ok/);
    });

    await once("a key runs up to workers_per_key functions, including a cancelled one", async (t) => {
        const gates = newGates(t);
        const job = await newJob(pool, { partitioned: true, lease: 3_600_000 }, gates.run);
        await pool.query("SELECT ruststream.alter_subscription($1, workers_per_key => 2)", [job.name]);
        await job.enqueueMany(pool, ["a1", "a2", "a3"], { partitionKey: "a" });
        await start(t, pool, [job]);
        await until(() => gates.of("a1") && gates.of("a2"));
        await cancel(job, 1);
        await until(() => gates.of("a1").signal.aborted);
        assert.deepEqual(gates.started, ["a1", "a2"]);
        gates.of("a2").resolve();
        await until(() => gates.of("a3"));
        gates.open();
    });

    await t.test("a function that has lost its lease does not meet its own retry", async (t) => {
        const gates = newGates(t);
        const job = await newJob(pool, { lease: 3_600_000 }, gates.run, ["a"]);
        await start(t, pool, [job]);
        await until(() => gates.of("a"));
        await pool.query(`UPDATE ${job.table} SET locked_until = NULL`); // Another worker has tried it too.
        await job.enqueue(pool, "b");
        await until(() => gates.of("a").signal.aborted && gates.of("b"));
        assert.deepEqual(gates.started, ["a", "b"]);
        gates.open();
        await until(async () => (await outcomes(pool, job)).join() === "completed 2,completed 1");
    });

    await t.test("a stuck run stops its cron, so the job is stalled although workers have slots", async (t) => {
        const gates = newGates(t);
        const job = await newJob(pool, { cron: "0 0 29 2 *", timeout: 50 }, gates.run, ["enqueued"]);
        await start(t, pool, [job]);
        await start(t, pool, [job]);
        await untilStatus(job, /^degraded: .* task 1,/);
        await pool.query("SELECT ruststream.run_now($1)", [job.scheduleName]);
        await untilStatus(job, /^stalled: .* stops the cron: restart that worker/);
        gates.open();
    });

    await once("a cancelled run of a cron does not meet the next run", async (t) => {
        const gates = newGates(t);
        const job = await newJob(pool, { cron: "0 0 29 2 *", lease: 3_600_000 }, gates.run);
        await pool.query("SELECT ruststream.alter_subscription($1, workers_per_key => 2)", [job.name]);
        const insert = `INSERT INTO ${job.table} (payload, partition_key) VALUES (to_jsonb($1::text), $2)`;
        await pool.query(insert, ["first", job.scheduleName]);
        const { stop } = await start(t, pool, [job]);
        await until(() => gates.of("first"));
        await cancel(job, 1);
        await pool.query(insert, ["second", job.scheduleName]);
        await until(() => gates.of("first").signal.aborted);
        const stopped = stop();
        await until(async () => (await outcomes(pool, job))[1] === "waiting 0");
        gates.open();
        await stopped;
        assert.deepEqual(gates.started, ["first"]);
    });

    await once("jobs share the total concurrency fairly", async (t) => {
        const gates = newGates(t);
        const a = await newJob(pool, {}, gates.run, numbers(8));
        const b = await newJob(pool, {}, gates.run, ["b0", "b1", "b2", "b3"]);
        await start(t, pool, [a, b], { concurrency: 4 });
        await until(() => gates.started.length >= 4);
        for (const [freed, next] of Object.entries({ b0: "b2", b1: "b3" })) {
            gates.of(freed).resolve();
            await until(() => gates.of(next));
        }
        assert.deepEqual(gates.started.toSorted(), [0, 1, "b0", "b1", "b2", "b3"]);
        gates.of("b2").resolve();
        await until(() => gates.of(2));
        assert.equal(gates.started.length, 7);
        gates.open();
    });

    await once("with one slot, quick jobs take turns", async () => {
        const order = [];
        let running = 0;
        const handler = async ({ job }) => {
            assert.equal(++running, 1);
            order.push(job);
            await nextTurn();
            running--;
        };
        const jobs = [];
        while (jobs.length < 3) jobs.push(await newJob(pool, {}, handler, numbers(20)));
        assert.deepEqual(await run(jobs, { concurrency: 1 }), { completed: 60, failures: [] });
        assert.equal(new Set(order.slice(0, 6)).size, 3);
        await assert.rejects(run(jobs, { concurrency: 0 }), /concurrency must be an integer from 1/);
    });

    await once("runDueTasks gives up on a function that never returns", async () => {
        const { completed, failures } = await givenUp;
        assert.deepEqual([completed, failures.map(({ error }) => error.name)], [1, ["TimeoutError"]]);
    });
});
