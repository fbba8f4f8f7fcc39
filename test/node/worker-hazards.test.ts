// The worker: mistakes of handlers, races, and harm to the application.  They reach no code of an edition.
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { Claim } from "../../src/node/src/claim.ts";
import { Connections } from "../../src/node/src/connections.ts";
import { apply, defineJob, runDueTasks } from "../../src/node/src/index.ts";
import { Log } from "../../src/node/src/log.ts";
import { Session } from "../../src/node/src/session.ts";
import { column, editions, newDatabase, newPool, until } from "./harness.ts";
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
});
