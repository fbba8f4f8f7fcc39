// Install the plain SQL edition.  Its script is a module, because a bundler would leave a file of SQL behind.
import type { ClientBase } from "pg";
import { checkVersion, installed, isNewer, VERSION } from "./version.ts";

/** Run the script's query, which says whether the edition has all its objects (src/sql/plain/install/end.sql). */
async function isWhole(client: ClientBase, script: string): Promise<boolean> {
    const { rows } = await client.query<{ is_whole: boolean }>(script.split("$state$")[1] ?? "");
    return rows.some((row) => row.is_whole);
}

/**
 * Install, update or repair the plain SQL edition, unless the database has the extension.  Throw an error for a newer
 * schema, or for an extension of another version.  The caller has a transaction with a safe search_path.
 */
export async function install(client: ClientBase): Promise<void> {
    const found = await installed(client);
    if (found && (found.isExtension || isNewer(found.version))) return checkVersion(client);
    // @ts-expect-error: "npm run plain" generates this module, without types.
    const script: string = (await import("../ruststream.sql.js")).default;
    // The script waits for all running deliveries, so do not run it needlessly.
    if (found?.version === VERSION && (await isWhole(client, script))) return;
    await client.query(script);
}
