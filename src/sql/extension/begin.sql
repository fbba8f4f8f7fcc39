/*
 * The install script of the extension.  "make" concatenates it from the files of src/sql.
 */

-- complain if the script is sourced in psql rather than run by CREATE EXTENSION
\echo Use "CREATE EXTENSION ruststream" to load this file. \quit

DO $$
BEGIN
	IF to_regclass('ruststream_internal.memo') IS NOT NULL THEN
		RAISE duplicate_schema USING
			MESSAGE = 'this database has the plain SQL edition of ruststream',
			HINT = 'Follow "Move to the extension" in docs/editions/plain-sql.md.';
	END IF;
END $$;

-- Rails' schema.rb creates our schemas first.  Replace empty ones, so that nothing remains of their owner and grants.
DO $$
BEGIN
	DROP SCHEMA IF EXISTS ruststream, ruststream_internal RESTRICT;
EXCEPTION
	WHEN dependent_objects_still_exist THEN
		NULL; -- the hint of this error would advise CASCADE
END $$;

-- This fails if a schema exists, so CREATE OR REPLACE never takes over another role's object.
CREATE SCHEMA ruststream;
CREATE SCHEMA ruststream_internal;
