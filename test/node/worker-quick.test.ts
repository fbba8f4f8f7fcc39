// One pass through the worker, for the main run.  worker.test.ts and worker-faults.test.ts have the details.
import assert from "node:assert/strict";
import { once } from "node:events";
import { DeadLetter } from "../../src/node/src/index.ts";
import { column, testEditions, until } from "./harness.ts";
import { newJob, outcomes, start } from "./worker-tools.ts";

const WRITE = "INSERT INTO effect VALUES ($1)";

testEditions("a worker commits the writes of finished tasks only, and hands back a running task", async (t, pool) => {
    await pool.query("CREATE TABLE effect (what text)");
    const hanging = Promise.withResolvers();
    const job = await newJob(pool, { retryDelay: 0 }, async (task) => {
        const { payload, attempt } = task;
        task.defer(WRITE, [`${payload} ${attempt} deferred`]);
        if (payload === "shared") return;
        await (await task.transaction()).query(WRITE, [`${payload} ${attempt}`]);
        if (payload === "retried" && attempt === 1) throw new Error("planned");
        if (payload === "dead") throw new DeadLetter("planned");
        if (payload === "hanging") {
            hanging.resolve();
            await once(task.signal, "abort");
            throw task.signal.reason;
        }
    });

    const worker = await start(t, pool, [job], { handleSignals: false });
    await job.enqueueMany(pool, ["shared", "retried", "dead"]);
    await until(async () => (await outcomes(pool, job)).every((outcome) => !outcome.startsWith("waiting")));
    await job.enqueue(pool, "hanging");
    await hanging.promise;
    await worker.stop({ grace: 0 });

    assert.deepEqual(await outcomes(pool, job), ["completed 1", "completed 2", "dead 1", "waiting 0"]);
    const effects = await column(pool, "TABLE effect");
    assert.deepEqual(effects.sort(), ["retried 2", "retried 2 deferred", "shared 1 deferred"]);
});
