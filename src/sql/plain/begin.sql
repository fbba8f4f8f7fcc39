/*
 * ruststream, the plain SQL edition: any table a transactional task queue, on a PostgreSQL
 * server (15 or later) that cannot load a C extension.
 *
 * Install or upgrade it as a role that may create a schema: psql -v ON_ERROR_STOP=1 -f ruststream.sql
 * With a migration tool, use ruststream-base64.sql instead.
 *
 * The file is a single statement, so it is atomic, and it can be part of a larger transaction.  The function
 * install() does the work, because it runs as the schema's owner, and its settings end with it.
 *
 * "make plain" concatenates the script from the files of src/sql.
 */
DO $file$
DECLARE
	owner pg_catalog.regrole;
	propagation pg_catalog.text := pg_catalog.current_setting('citus.enable_ddl_propagation', true);
BEGIN
	-- Several instances of an application may run this file at the same time.
	PERFORM pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('ruststream'), pg_catalog.hashtext('install'));
	SELECT n.nspowner INTO owner FROM pg_catalog.pg_namespace AS n WHERE n.nspname OPERATOR(pg_catalog.=) 'ruststream';
	IF owner IS NULL AND pg_catalog.to_regnamespace('ruststream_internal') IS NOT NULL THEN
		RAISE duplicate_schema USING
			MESSAGE = 'schema "ruststream_internal" exists, but schema "ruststream" does not',
			HINT = 'Run DROP SCHEMA ruststream_internal CASCADE to remove the rest of an earlier installation.';
	ELSIF owner IS NULL THEN
		-- If Citus has not sent our role to its nodes yet, it can do that only as a superuser, who must send the schema
		-- too.
		IF pg_catalog.to_regclass('pg_catalog.pg_dist_object') IS NOT NULL THEN
			IF NOT EXISTS (SELECT FROM pg_catalog.pg_dist_object AS o
				WHERE o.classid OPERATOR(pg_catalog.=) 'pg_catalog.pg_authid'::pg_catalog.regclass
					AND pg_catalog.pg_get_userbyid(o.objid) OPERATOR(pg_catalog.=) CURRENT_USER)
			THEN
				PERFORM pg_catalog.set_config('citus.enable_ddl_propagation', 'off', true);
			END IF;
		END IF;
		CREATE SCHEMA ruststream;
		CREATE SCHEMA ruststream_internal;
		IF propagation IS NOT NULL THEN
			PERFORM pg_catalog.set_config('citus.enable_ddl_propagation', propagation, true);
		END IF;
	ELSIF NOT EXISTS (SELECT FROM pg_catalog.pg_class AS c WHERE c.relname OPERATOR(pg_catalog.=) 'memo'
		AND c.relnamespace OPERATOR(pg_catalog.=) pg_catalog.to_regnamespace('ruststream_internal'))
	THEN
		IF EXISTS (SELECT FROM pg_catalog.pg_extension AS e WHERE e.extname OPERATOR(pg_catalog.=) 'ruststream') THEN
			RAISE duplicate_object USING
				MESSAGE = 'this database has the extension ruststream',
				HINT = 'Run ALTER EXTENSION ruststream UPDATE to upgrade it.';
		END IF;
		RAISE duplicate_schema USING
			MESSAGE = 'schema "ruststream" exists, but does not contain the plain SQL edition',
			HINT = 'Rename or drop that schema.';
	ELSIF NOT pg_catalog.pg_has_role(owner, 'USAGE') THEN
		RAISE insufficient_privilege USING
			MESSAGE = 'must be owner of schema ruststream',
			HINT = pg_catalog.format('Connect as %s to upgrade ruststream.', owner);
	END IF;

CREATE FUNCTION ruststream_internal.install(is_new boolean)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning
SET check_function_bodies = off
AS $install$
DECLARE
	installed integer[]; -- the numbers of the version
	installing integer[] := string_to_array(substring('@VERSION@' FROM E'\\d+(?:\\.\\d+)*'), '.');
	internal pg_catalog.oid := 'ruststream_internal'::regnamespace;
	schemas pg_catalog.oid[] := ARRAY['ruststream'::regnamespace, internal];
	old_objects pg_catalog.oid[] := '{}';
	old_routines pg_catalog.tid[]; -- a routine gets a new TID in pg_proc when it is replaced
	public_objects pg_catalog.text[] := '{}'; -- the identities of our routines and types in the schema ruststream
	namesake pg_catalog.text; -- a user's routine with one of our names
	executors pg_catalog.text; -- the roles that may execute all routines
	command pg_catalog.text;
BEGIN
IF is_new THEN
