// Install the plain SQL edition, whose script the build has put next to package.json.
import { readFile } from "node:fs/promises";
import type { ClientBase } from "pg";
import { checkVersion, installed, isNewer, VERSION } from "./version.ts";

// Return a row if the plain edition has all tables and views that src/sql/plain/install/obsolete.sql has listed,
// and the worker's function.  The version alone does not prove that, because early builds of 0.4 lack it.
const IS_WHOLE = `
    SELECT FROM pg_proc AS p WHERE p.pronamespace = to_regnamespace('ruststream_internal') AND p.proname = 'relations'
        AND to_regproc('ruststream.exchange') IS NOT NULL
        AND NOT EXISTS (SELECT jsonb_object_keys(split_part(p.prosrc, chr(39), 2)::jsonb)
            EXCEPT SELECT n.nspname || '.' || c.relname FROM pg_class AS c
            JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE n.nspname ^@ 'ruststream')`;

/**
 * Install, update or repair the plain SQL edition, unless the database has the extension.  Throw an error for a newer
 * schema, or for an extension of another version.  The caller has a transaction with a safe search_path.
 */
export async function install(client: ClientBase): Promise<void> {
    const found = await installed(client);
    if (found && (found.isExtension || isNewer(found.version))) return checkVersion(client);
    // The script waits for all running deliveries, so do not run it needlessly.
    if (found?.version === VERSION && (await client.query(IS_WHOLE)).rowCount) return;
    await client.query(await readFile(new URL("../ruststream.sql", import.meta.url), "utf8"));
}
