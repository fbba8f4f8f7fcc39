/*
 * ruststream, the plain SQL edition: any table a transactional task queue, on a PostgreSQL
 * server (15 or later) that cannot load a C extension.
 *
 * Install or upgrade it with: psql -v ON_ERROR_STOP=1 -f ruststream.sql
 * With a migration tool, use ruststream-base64.sql instead.
 * The role must be able to create schemas, or must own the empty schemas ruststream and ruststream_internal.
 *
 * The file is a single statement, so it is atomic, and it can be part of a larger transaction.  The function
 * install() does the work, because it runs as the schema's owner, and its settings end with it.
 *
 * "make plain" concatenates the script from the files of src/sql.
 */
DO $file$
DECLARE
	owner pg_catalog.regrole;
	is_new boolean;
	prepared pg_catalog.record;
	propagation pg_catalog.text := pg_catalog.current_setting('citus.enable_ddl_propagation', true);
	body pg_catalog.text;
	space integer;
BEGIN
	-- Several instances of an application may run this file at the same time.
	PERFORM pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtext('ruststream'), pg_catalog.hashtext('install'));
	SELECT n.nspowner INTO owner FROM pg_catalog.pg_namespace AS n WHERE n.nspname OPERATOR(pg_catalog.=) 'ruststream';
	-- A table "memo" of another role is no installation, and an upgrade would call that role's functions.
	is_new := NOT EXISTS (SELECT FROM pg_catalog.pg_class AS c WHERE c.relname OPERATOR(pg_catalog.=) 'memo'
		AND c.relnamespace OPERATOR(pg_catalog.=) pg_catalog.to_regnamespace('ruststream_internal')
		AND pg_catalog.pg_has_role(c.relowner, owner, 'MEMBER'));
	IF owner IS NULL AND pg_catalog.to_regnamespace('ruststream_internal') IS NOT NULL THEN
		RAISE duplicate_schema USING
			MESSAGE = 'schema "ruststream_internal" exists, but schema "ruststream" does not',
			HINT = 'Run DROP SCHEMA ruststream_internal CASCADE if it is the rest of an earlier installation. '
				'Otherwise create the schema ruststream too.';
	ELSIF owner IS NULL AND NOT pg_catalog.has_database_privilege(pg_catalog.current_database(), 'CREATE') THEN
		RAISE insufficient_privilege USING
			MESSAGE = pg_catalog.format('role "%s" may not create schemas in this database', CURRENT_USER),
			HINT = pg_catalog.format('Let an administrator run CREATE SCHEMA ruststream AUTHORIZATION %1$I; '
				'CREATE SCHEMA ruststream_internal AUTHORIZATION %1$I.', CURRENT_USER);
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
	ELSIF is_new THEN
		-- An administrator may have created the schemas for this role.  CREATE OR REPLACE would keep the owner of an
		-- existing function, and our calls could choose an overload, so no other role may have a way into them.
		FOR prepared IN
			SELECT s.name, n.oid, n.nspowner::pg_catalog.regrole AS owner,
				-- Default privileges depend on a schema too, but with another deptype.
				EXISTS (SELECT FROM pg_catalog.pg_depend AS d
					WHERE d.refclassid OPERATOR(pg_catalog.=) n.tableoid AND d.refobjid OPERATOR(pg_catalog.=) n.oid
						AND d.deptype OPERATOR(pg_catalog.=) 'n') AS has_objects,
				(SELECT pg_catalog.string_agg(CASE WHEN g.grantee OPERATOR(pg_catalog.=) 0::pg_catalog.oid THEN 'PUBLIC'
						ELSE g.grantee::pg_catalog.regrole::pg_catalog.text END, ', ')
					FROM pg_catalog.aclexplode(n.nspacl) AS g
					WHERE g.privilege_type OPERATOR(pg_catalog.=) 'CREATE'
						AND g.grantee OPERATOR(pg_catalog.<>) n.nspowner) AS creators
			FROM (VALUES ('ruststream'), ('ruststream_internal')) AS s (name)
				LEFT JOIN pg_catalog.pg_namespace AS n ON n.nspname OPERATOR(pg_catalog.=) s.name
			ORDER BY s.name
		LOOP
			IF prepared.has_objects AND EXISTS (
				SELECT FROM pg_catalog.pg_extension AS e WHERE e.extname OPERATOR(pg_catalog.=) 'ruststream')
			THEN
				RAISE duplicate_object USING
					MESSAGE = 'this database has the extension ruststream',
					HINT = 'Run ALTER EXTENSION ruststream UPDATE to upgrade it.';
			ELSIF prepared.has_objects THEN
				RAISE duplicate_schema USING
					MESSAGE = pg_catalog.format('schema "%s" exists, but is not empty', prepared.name),
					DETAIL = 'The schema contains no plain SQL edition that belongs to the schema''s owner.',
					HINT = 'If you have given the schemas or the tables of an installation to another role, '
						'give them back. If a tool has dropped these tables, run DROP SCHEMA IF EXISTS ruststream, '
						'ruststream_internal CASCADE, install again, and repeat your definitions and the handlers that '
						'use the types of ruststream. Otherwise rename that schema.';
			ELSIF prepared.oid IS NULL THEN
				RAISE duplicate_schema USING
					MESSAGE = 'schema "ruststream" exists, but schema "ruststream_internal" does not',
					HINT = 'Create both schemas for the role that installs ruststream, or neither.';
			-- Refuse members and superusers too.  They would get an edition whose code another role can replace.
			ELSIF pg_catalog.pg_get_userbyid(prepared.owner) OPERATOR(pg_catalog.<>) CURRENT_USER THEN
				RAISE insufficient_privilege USING
					MESSAGE = pg_catalog.format('schema "%s" belongs to role %s', prepared.name, prepared.owner),
					HINT = pg_catalog.format('Connect as %s, or run ALTER SCHEMA %s OWNER TO %I.',
						prepared.owner, prepared.name, CURRENT_USER);
			ELSIF prepared.creators IS NOT NULL THEN
				RAISE insufficient_privilege USING
					MESSAGE = pg_catalog.format('other roles may create objects in schema "%s"', prepared.name),
					HINT = pg_catalog.format('Run REVOKE CREATE ON SCHEMA %s FROM %s CASCADE.',
						prepared.name, prepared.creators);
			END IF;
		END LOOP;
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
SET quote_all_identifiers = off
AS $install$
DECLARE
	installed integer[]; -- the numbers of the version
	installing integer[] := string_to_array(substring('@VERSION@' FROM E'\\d+(?:\\.\\d+)*'), '.');
	internal pg_catalog.oid := 'ruststream_internal'::regnamespace;
	schemas pg_catalog.oid[] := ARRAY['ruststream'::regnamespace, internal];
	old_objects pg_catalog.oid[] := '{}';
	old_routines pg_catalog.tid[]; -- a routine gets a new TID in pg_proc when it is replaced
	public_objects pg_catalog.text[] := '{}'; -- the identities of our routines and types in the schema ruststream
	lost pg_catalog.text; -- what is missing, and cannot be restored
	namesake pg_catalog.text; -- a user's routine with one of our names
	executors pg_catalog.text; -- the roles that may execute all routines
	inherited_grants pg_catalog.text[];
	command pg_catalog.text;
BEGIN
IF is_new THEN
