// Install the plain SQL edition, whose script the build has put next to package.json.
import { readFile } from "node:fs/promises";
import type { ClientBase } from "pg";
import { checkVersion, installed, isNewer, VERSION } from "./version.ts";

// Return the plain edition's build if it has all tables and views that src/sql/plain/install/obsolete.sql has listed.
const WHOLE_BUILD = `
    SELECT split_part(b.prosrc, chr(39), 2) AS build FROM pg_proc AS p JOIN pg_proc AS b USING (pronamespace)
    WHERE pronamespace = to_regnamespace('ruststream_internal') AND p.proname = 'relations' AND b.proname = 'build'
        AND NOT EXISTS (SELECT jsonb_object_keys(split_part(p.prosrc, chr(39), 2)::jsonb)
            EXCEPT SELECT n.nspname || '.' || c.relname FROM pg_class AS c
            JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE n.nspname ^@ 'ruststream')`;

/** Return true if the database has the script's build, or a higher revision (src/sql/plain/install/end.sql). */
async function hasBuild(client: ClientBase, script: string): Promise<boolean> {
    const own = script.match(/build => '(.*)'/)?.[1] ?? "";
    const { rows } = await client.query<{ build: string }>(WHOLE_BUILD);
    return rows.some(({ build }) => build === own || parseInt(build) > parseInt(own));
}

/**
 * Install, update or repair the plain SQL edition, unless the database has the extension.  Throw an error for a newer
 * schema, or for an extension of another version.  The caller has a transaction with a safe search_path.
 */
export async function install(client: ClientBase): Promise<void> {
    const found = await installed(client);
    if (found && (found.isExtension || isNewer(found.version))) return checkVersion(client);
    const script = await readFile(new URL("../ruststream.sql", import.meta.url), "utf8");
    // The script waits for all running deliveries, so do not run it needlessly.
    if (found?.version === VERSION && (await hasBuild(client, script))) return;
    await client.query(script);
}
