// Enqueue through each ORM.
import { execFileSync } from "node:child_process";
import { PrismaPg } from "@prisma/adapter-pg";
import { defineContract, postgres15, postgresDriver } from "@prisma/orm-postgres/contract-builder";
import prisma8 from "@prisma/orm-postgres/runtime";
import { drizzle } from "drizzle-orm/node-postgres";
import { CamelCasePlugin, Kysely, PostgresDialect } from "kysely";
import pg from "pg";
import { apply } from "../../../src/node/src/index.ts";
import { checkEnqueue, job } from "../enqueue_cases.ts";
import { testEditions } from "../harness.ts";

// These settings keep Prisma's command line off the network.  It needs its schema engine only for migrations.
execFileSync("node_modules/.bin/prisma", ["generate"], {
    cwd: import.meta.dirname,
    env: { ...process.env, CHECKPOINT_DISABLE: "1", PRISMA_SCHEMA_ENGINE_BINARY: "/bin/false" },
    stdio: "pipe",
});
const { PrismaClient } = await import("./generated/client.ts");

testEditions("ORMs enqueue", async (t, pool) => {
    await apply(pool, [job]);
    // The ORMs recognize only a pool of their own copy of pg.
    const theirs = new pg.Pool({ database: pool.options.database, user: "app" });

    await t.test("Drizzle", async (t) => {
        const db = drizzle(theirs, { casing: "snake_case" });
        await checkEnqueue(t, pool, db, (body) => db.transaction(body));
    });

    await t.test("Kysely", async (t) => {
        const db = new Kysely({ dialect: new PostgresDialect({ pool: theirs }), plugins: [new CamelCasePlugin()] });
        await checkEnqueue(t, pool, db, (body) => db.transaction().execute(body));
    });

    await t.test("Prisma 7", async (t) => {
        const db = new PrismaClient({ adapter: new PrismaPg(theirs) });
        await checkEnqueue(t, pool, db, (body) => db.$transaction(body, { maxWait: 60_000, timeout: 60_000 }));
    });

    await t.test("Prisma 8", async (t) => {
        const contract = defineContract({ requiredCapabilities: [...postgres15, ...postgresDriver] }, () => ({
            models: {},
        }));
        const db = prisma8({ contract, pg: theirs });
        await checkEnqueue(t, pool, db, (body) => db.transaction(body, { timeout: null }));
    });
    await theirs.end();
});
