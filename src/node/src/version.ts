/**
 * The worker serves only the schema of its own version, because it uses internal objects.
 *
 * Twin: src/python/pg_ruststream/api/versions.py
 */

// This is a literal, because a bundler moves the code away from package.json.
export const VERSION = "0.5";

// Read the function instead of calling it, because its owner can change what it does. Only the plain SQL edition has
// the table memo. With pg_tle, that edition is an extension too.
const INSTALLED = `SELECT pg_catalog.split_part(p.prosrc, pg_catalog.chr(39), 2) AS version,
    EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname OPERATOR(pg_catalog.=) 'ruststream') AS "isExtension",
    EXISTS (SELECT FROM pg_catalog.pg_class WHERE relname OPERATOR(pg_catalog.=) 'memo'
      AND relnamespace OPERATOR(pg_catalog.=) pg_catalog.to_regnamespace('ruststream_internal')) AS "isPlain"
  FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_namespace AS n ON n.oid OPERATOR(pg_catalog.=) p.pronamespace
  WHERE n.nspname OPERATOR(pg_catalog.=) 'ruststream' AND p.proname OPERATOR(pg_catalog.=) 'version'
    AND p.pronargs OPERATOR(pg_catalog.=) 0 AND pg_catalog.pg_has_role(p.proowner, n.nspowner, 'MEMBER')`;

type Database = { query(text: string): Promise<{ rows: unknown[] }> };
type Installed = { version: string; isExtension: boolean; isPlain: boolean };

export class VersionMismatch extends Error {}

export const installed = async (db: Database) => (await db.query(INSTALLED)).rows[0] as Installed | undefined;

export const isNewer = (version: string) => version.localeCompare(VERSION, "en", { numeric: true }) > 0;

/** Throw VersionMismatch with the remedy, unless this package serves the database's schema. */
export async function checkVersion(db: Database) {
    const found = await installed(db);
    if (!found) throw new VersionMismatch("ruststream is not installed in this database: call apply");
    if (found.version === VERSION) return;
    let remedy = found.isExtension ? "run ALTER EXTENSION ruststream UPDATE as a superuser" : "call apply";
    if (found.isExtension && found.isPlain)
        remedy =
            "call pgtle.install_update_path with the new ruststream.sql, and pgtle.set_default_version, " +
            "then run ALTER EXTENSION ruststream UPDATE";
    if (isNewer(found.version))
        remedy = `update the package pg-ruststream to ${found.version}`;
    throw new VersionMismatch(
        `the database has ruststream ${found.version}, but this package needs ${VERSION}: ${remedy}`,
    );
}
