// Run the jobs and the middleware of the guide, for which it has no command.  guide.test.ts copies this file into
// the guide's project.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { trace } from "@opentelemetry/api";
import { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import { apply, runDueTasks } from "pg-ruststream";
import { cleanup } from "../cleanup.ts";
import { pool } from "../db.ts";
import { invoice } from "../jobs.ts";
import { withDrizzle, withKysely } from "../orms.ts";
import { traceHeaders, tracing } from "../tracing.ts";
import { webhook } from "../webhook.ts";

const rows = async (text) => (await pool.query({ text, rowMode: "array" })).rows;
const jobs = [invoice, cleanup, webhook, withDrizzle, withKysely];
await apply(pool, jobs);

// Both ORMs write and enqueue.
await pool.query("DELETE FROM invoice; DELETE FROM purchase");
await withDrizzle.enqueue(pool, { id: -1 });
await withKysely.enqueue(pool, { id: 1 });
assert.deepEqual((await runDueTasks({ pool, jobs })).failures, []);
assert.deepEqual(await rows("TABLE invoice ORDER BY 1"), [[-1], [1]]);

// The cron's task deletes a purchase.  With the extension, the server may be running the schedule.
await pool.query("SELECT ruststream.run_now('cleanup cron')");
while ((await rows("TABLE purchase")).length > 1) await runDueTasks({ pool, jobs });
assert.deepEqual(await rows("TABLE purchase"), [[1]]);

// The receiver answers with the status in the path.  Each task continues the trace of its request.
const keys = new Set();
const server = createServer((request, response) => {
    keys.add(request.headers["idempotency-key"]);
    response.writeHead(Number(request.url.slice(1))).end();
});
await once(server.listen(0, "127.0.0.1"), "listening");
const exporter = new InMemorySpanExporter();
new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] }).register();

const traceId = await trace.getTracer("test").startActiveSpan("request", async (span) => {
    const payloads = [200, 410, 429].map((status) => ({
        url: `http://127.0.0.1:${server.address().port}/${status}`,
        body: "",
    }));
    await webhook.enqueueMany(pool, payloads, { headers: traceHeaders() });
    return span.spanContext().traceId;
});
await runDueTasks({ pool, jobs, middleware: [tracing] });

assert.deepEqual(await rows("SELECT outcome FROM ruststream_jobs.webhook ORDER BY id"), [
    ["completed"],
    ["dead"],
    [null],
]);
assert.equal(keys.size, 3);
assert.deepEqual(
    exporter
        .getFinishedSpans()
        .map((span) => `${span.name} ${span.spanContext().traceId} ${span.status.code}`)
        .sort(),
    [0, 2, 2].map((code) => `webhook ${traceId} ${code}`),
);
server.close();
await pool.end();
