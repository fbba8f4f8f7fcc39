// The compiler must accept and refuse these calls.  guide.test.ts checks them against the installed package.
import type { NodePgDatabase } from "drizzle-orm/node-postgres";
import type { Kysely } from "kysely";
import type { Pool, PoolClient } from "pg";
import { apply, defineJob, startWorker } from "pg-ruststream";

declare const pool: Pool;
declare const client: PoolClient;
declare const drizzle: NodePgDatabase;
declare const kysely: Kysely<object>;

const tick = defineJob({ name: "tick", cron: "@daily", run() {} });
const mail = defineJob<{ to: string }>({
    name: "mail",
    cron: { schedule: "@daily", payload: { to: "ada" } },
    async run(task) {
        await tick.enqueue(await task.transaction());
        // @ts-expect-error: the payload has no such property
        return task.payload.from;
    },
});

await apply(pool, [tick, mail]);
await startWorker({ pool, jobs: [tick, mail] });
await mail.enqueueMany(client, [{ to: "ada" }], ({ to }) => ({ uniqueKey: to }));
await drizzle.transaction((tx) => mail.enqueue(tx, { to: "ada" }));
await kysely.transaction().execute((tx) => mail.enqueue(tx, { to: "ada" }));

// @ts-expect-error: the payload has the wrong type
await mail.enqueue(pool, { to: 7 });
// @ts-expect-error: the payload is missing
await mail.enqueue(pool);
// @ts-expect-error: this is no database
await mail.enqueue({ to: "ada" }, { to: "ada" });
// @ts-expect-error: the option is unknown
await mail.enqueue(pool, { to: "ada" }, { startAfter: 5 });
// @ts-expect-error: the cron's tasks would have no payload
defineJob<{ to: string }>({ name: "mail", cron: "@daily", run() {} });
// @ts-expect-error: likewise
defineJob<{ to: string }>({ name: "mail", cron: { schedule: "@daily" }, run() {} });
