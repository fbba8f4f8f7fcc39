// Install the plain SQL edition, and check that the database has the version of this package.
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import type { ClientBase } from "pg";

// This reads the function instead of calling it, because the function's owner can change what it does.
const INSTALLED = `
    SELECT split_part(p.prosrc, chr(39), 2) AS version,
        EXISTS (SELECT FROM pg_extension WHERE extname = 'ruststream') AS "isExtension"
    FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace
    WHERE n.nspname = 'ruststream' AND p.proname = 'version' AND p.pronargs = 0
        AND pg_has_role(p.proowner, n.nspowner, 'MEMBER')`;

// Return a row if the plain edition has all tables and views that src/sql/plain/install/obsolete.sql has listed.
const IS_WHOLE = `
    SELECT FROM pg_proc AS p WHERE p.pronamespace = to_regnamespace('ruststream_internal') AND p.proname = 'relations'
        AND NOT EXISTS (SELECT jsonb_object_keys(split_part(p.prosrc, chr(39), 2)::jsonb)
            EXCEPT SELECT n.nspname || '.' || c.relname FROM pg_class AS c
            JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE n.nspname ^@ 'ruststream')`;

// npm needs three numbers, but the version of the schema omits a final zero.
const VERSION: string = createRequire(import.meta.url)("../package.json").version.replace(/\.0$/, "");

/**
 * Install, update or repair the plain SQL edition, unless the database has the extension.  Throw an error for a newer
 * schema, or for an extension of another version.  The caller has a transaction with a safe search_path.
 */
export async function install(client: ClientBase): Promise<void> {
    const [found] = (await client.query<{ version: string; isExtension: boolean }>(INSTALLED)).rows;
    if (found) {
        const order = found.version.localeCompare(VERSION, "en", { numeric: true });
        const mismatch = `the database has ruststream ${found.version}, but this package needs ${VERSION}.`;
        if (order > 0) throw new Error(`${mismatch} Update the package pg-ruststream.`);
        if (order < 0 && found.isExtension)
            throw new Error(`${mismatch} Run ALTER EXTENSION ruststream UPDATE as a superuser.`);
        // The script waits for all running deliveries, so do not run it needlessly.
        if (order === 0 && (found.isExtension || (await client.query(IS_WHOLE)).rowCount)) return;
    }
    await client.query(await readFile(new URL("../ruststream.sql", import.meta.url), "utf8"));
}
