/*
 * The install script of ruststream_derive.  "make" concatenates it from the files in src/sql/derive.list.
 */

-- complain if the script is sourced in psql rather than run by CREATE EXTENSION
\echo Use "CREATE EXTENSION ruststream_derive CASCADE" to load this file. \quit

/*
 * This script adds to the schemas of ruststream, in which an administrator may have let other roles create objects.
 * PostgreSQL refuses to replace such an object.  But a routine with other argument types, or a type, could attract
 * one of our calls, and would then run code as a superuser.
 */
DO $$
DECLARE
	version pg_catalog.text := (SELECT e.extversion FROM pg_extension AS e WHERE e.extname = 'ruststream');
	object pg_catalog.text;
BEGIN
	IF version <> '@VERSION@' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('extension "ruststream" has version %s, but version @VERSION@ is needed', version),
			HINT = 'Run ALTER EXTENSION ruststream UPDATE.';
	END IF;
	SELECT pg_describe_object(o.class, o.id, 0) INTO object
	FROM (SELECT tableoid, oid, pronamespace, proowner FROM pg_proc
			UNION ALL SELECT tableoid, oid, typnamespace, typowner FROM pg_type WHERE typelem = 0)
			AS o (class, id, schema, owner)
		JOIN pg_namespace AS n ON n.oid = o.schema
	WHERE n.nspname IN ('ruststream', 'ruststream_internal') AND NOT pg_has_role(o.owner, n.nspowner, 'USAGE')
	ORDER BY o.id LIMIT 1;
	IF FOUND THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('%s belongs to another role than its schema', object),
			DETAIL = 'The code of ruststream_derive could use it by mistake, with the privileges of a superuser.',
			HINT = 'Drop it, or move it to another schema.';
	END IF;
END $$;
