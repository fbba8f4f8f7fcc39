// What the tests of the Node package share.  They need a server in PGHOST and PGPORT, and its superuser in PGUSER.
//
// To run a file by hand:  (cd src/node && npm ci && npm run plain) && node --test test/node/NAME.test.ts
// EDITIONS=plain omits the extension, for a server that lacks it.
import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

export const pg = createRequire(new URL("../../src/node/", import.meta.url))("pg");
export const editions = (process.env.EDITIONS ?? "extension plain").split(" ");
export const isLongRun = Boolean(process.env.RUSTSTREAM_LONG);

const TIMEOUT = 1000 * Number(process.env.PG_TEST_TIMEOUT_DEFAULT ?? 60);

/** Run a statement as the superuser, and return the rows. */
export async function asSuperuser(database, text, values = []) {
    const client = new pg.Client({ database });
    await client.connect();
    try {
        return (await client.query(text, values)).rows;
    } finally {
        await client.end();
    }
}

/** Return a pool of the role app, which closes after the test. */
export function newPool(t, database, options = {}) {
    const pool = new pg.Pool({ database, user: "app", ...options });
    // Dropping the database ends the sessions that are still closing.
    pool.on("error", () => {});
    t.after(() => void pool.end().catch(() => {}));
    return pool;
}

/** Create a database that the role app owns, and return a pool for it.  For "plain", it is empty until apply. */
export async function newDatabase(t, edition, options = {}) {
    const database = `node_${randomUUID().slice(0, 8)}`;
    await asSuperuser(
        "postgres",
        "DO $$ BEGIN CREATE ROLE app LOGIN; EXCEPTION WHEN duplicate_object OR unique_violation THEN END $$",
    );
    await asSuperuser("postgres", `CREATE DATABASE ${database} OWNER app TEMPLATE template0`);
    if (edition === "extension") await asSuperuser(database, "CREATE EXTENSION ruststream");
    const pool = newPool(t, database, options);
    t.after(() => asSuperuser("postgres", `DROP DATABASE ${database} WITH (FORCE)`));
    return pool;
}

/** Define one test per edition, with a new database.  That takes a second, so put related cases into t.test(). */
export function testEditions(name, body) {
    for (const edition of editions) {
        test(`${name} (${edition})`, async (t) => body(t, await newDatabase(t, edition), edition));
    }
}

/** Return the first column of a query's rows. */
export async function column(db, text, values = []) {
    return (await db.query({ text, values, rowMode: "array" })).rows.map(([first]) => first);
}

/** Wait until a function returns a truthy value, and return that value. */
export async function until(condition) {
    for (const deadline = Date.now() + TIMEOUT; Date.now() < deadline; await sleep(20)) {
        const result = await condition();
        if (result) return result;
    }
    throw new Error(`timed out waiting for ${condition}`);
}
