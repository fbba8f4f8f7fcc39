/*
 * A script of ruststream_derive.  "make" concatenates it from the files in src/sql/derive.list.
 */

-- complain if the script is sourced in psql rather than run by CREATE EXTENSION
\echo Use "CREATE EXTENSION ruststream_derive CASCADE" to load this file. \quit

DO $$
DECLARE
	version pg_catalog.text := (SELECT e.extversion FROM pg_extension AS e WHERE e.extname = 'ruststream');
BEGIN
	IF version <> '@VERSION@' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('extension "ruststream" has version %s, but version @VERSION@ is needed', version),
			HINT = 'Run ALTER EXTENSION ruststream UPDATE.';
	END IF;
END $$;
