// defineJob, and the checks of enqueue that need no database.
import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { apply, defineJob, taskPool } from "../../src/node/src/index.ts";
import { pg } from "./harness.ts";

const run = () => {};
const mail = defineJob({ name: "mail", run });
const untouched = { query: () => assert.fail("bad input has reached the database") };

test("a job has defaults, also for options that are undefined", () => {
    const job = defineJob({ name: "mail", run, maxAttempts: undefined, concurrency: 2 });
    assert.partialDeepStrictEqual(job, { maxAttempts: 20, timeout: 900_000, concurrency: 2, lease: 30_000 });
    assert.throws(() => (job.concurrency = 3), TypeError);
});

test("defineJob names a bad option, and the valid values", () => {
    for (const [options, message] of [
        [{ retries: 3 }, /job "mail": unknown option "retries". Use name, run, maxAttempts/],
        [{ constructor: 3 }, /unknown option "constructor"/],
        [{ run: undefined }, /run must be a function, not undefined/],
        [{ maxAttempts: 0 }, /maxAttempts must be an integer from 1 /],
        [{ maxAttempts: Infinity }, /maxAttempts must be an integer/],
        [{ concurrency: 1.5 }, /concurrency must be an integer/],
        [{ timeout: "5 s" }, /timeout must be a number of milliseconds .* or Infinity, not '5 s'/],
        [{ timeout: 2 ** 31 }, /timeout must be/],
        [{ timeout: NaN }, /timeout must be/],
        [{ lease: 30 }, /lease must be a number of milliseconds from 1000/],
        [{ ordered: true, partitioned: false }, /ordered needs partition keys/],
        [{ cron: 5 }, /cron must be a string or/],
        [{ cron: {} }, /cron of job "mail": schedule must be/],
        [{ cron: { schedule: "@daily", tz: "UTC" } }, /unknown option "tz". Use schedule, timeZone, payload/],
        [{ cron: { schedule: "@daily", payload: 1n } }, /the payload has 1n/],
    ]) {
        assert.throws(() => defineJob({ name: "mail", run, ...options }), { name: "TypeError", message });
    }
    assert.throws(() => defineJob("mail"), /defineJob: the options must be an object/);
});

test("defineJob refuses odd names", () => {
    for (const name of [undefined, 7, "", "a b", 'a"b', "a'b", "a\n", "1st", "größe", "*", "a".repeat(49)]) {
        assert.throws(() => defineJob({ name, run }), /name must be a letter and up to 47/);
    }
});

test("enqueue refuses a payload that would arrive changed", async () => {
    const circle = {};
    circle.self = circle;
    await assert.rejects(mail.enqueue(untouched, circle), /circular/);
    const instances = [new Date(), new Map(), new Set(), new Error("x"), Buffer.from("x"), new (class Order {})()];
    for (const value of [...instances, 1n, NaN, Infinity, run, Symbol(), "a\0", "\ud800"]) {
        await assert.rejects(mail.enqueue(untouched, { deep: [{ to: value }] }), /the payload has .* at 'to', which/s);
        await assert.rejects(mail.enqueue(untouched, value), /the payload has/);
    }
    for (const payload of [[undefined], { "a\0": 1 }])
        await assert.rejects(mail.enqueue(untouched, payload), /the payload has/);
});

test("enqueue accepts objects of another context, and without a prototype", async () => {
    const db = { query: async () => ({ rows: [{ id: "1" }] }) };
    assert.equal(await mail.enqueue(db, [runInNewContext("({ a: [] })"), Object.create(null)]), "1");
});

test("enqueue refuses bad options before it sends a statement", async () => {
    for (const [options, message] of [
        [{ startAfter: 5 }, /unknown option "startAfter". Use priority, delay, runAt/],
        [{ priority: 2 ** 31 }, /priority must be an integer/],
        [{ delay: -1 }, /delay must be a number of milliseconds/],
        [{ runAt: new Date("never") }, /runAt must be a valid Date/],
        [{ runAt: "2030-01-01" }, /runAt must be a valid Date/],
        [{ delay: 0, runAt: new Date() }, /pass delay or runAt, but not both/],
        [{ headers: { a: 1 } }, /headers must be an object of strings/],
        [{ headers: new Headers({ a: "b" }) }, /headers must be an object of strings/],
        [{ uniqueKey: 7 }, /uniqueKey must be a string/],
        [{ partitionKey: "a" }, /partitionKey needs "partitioned: true"/],
        [null, /the options must be an object/],
    ]) {
        await assert.rejects(mail.enqueue(untouched, {}, options), { name: "TypeError", message });
    }
    await assert.rejects(mail.enqueueMany(untouched, "ab"), /needs an array of payloads/);
});

test("a wrong argument gets an error that names the right one", async () => {
    await assert.rejects(mail.enqueue({ to: "ada" }), /the first argument must be a pool or a transaction/);
    await assert.rejects(mail.enqueue(undefined, {}), /the first argument must be a pool or a transaction/);
    await assert.rejects(apply(new pg.Client(), [mail]), /must be a Pool/);
    await assert.rejects(apply(new pg.Pool(), mail), /jobs must be an array of results of defineJob/);
    await assert.rejects(apply(new pg.Pool(), [{ name: "mail", run }]), /results of defineJob/);
    await assert.rejects(
        apply(new pg.Pool(), [mail, defineJob({ name: "mail", run })]),
        /two jobs have the name "mail"/,
    );
    assert.throws(() => taskPool(new pg.Pool()), /pass the task/);
});
