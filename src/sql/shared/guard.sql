/*
 * The guard of our tables.  guard_tables.sql attaches it.
 *
 * Our tables decide which code runs as which role.  Privileges cannot protect them, because members of
 * pg_write_all_data may write any table.  derive/delta/access.c guards the partial aggregates, which cannot
 * have triggers.
 */

-- Raise an error unless the current role has the privileges of our owner.
CREATE OR REPLACE FUNCTION ruststream_internal.guard()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- Use the owner of the schema, because Citus hides the shards of a table in pg_class.
	PERFORM FROM pg_namespace AS n WHERE n.nspname = 'ruststream_internal' AND pg_has_role(n.nspowner, 'USAGE');
	IF NOT FOUND THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('only its owner can write table %s', TG_RELID::regclass),
			-- Only the plain SQL edition has a table "memo", and only its functions write as their caller.
			HINT = coalesce((
				SELECT format('Connect as %s, the owner of ruststream, and use its functions.', n.nspowner::regrole)
				FROM pg_namespace AS n JOIN pg_class AS c ON c.relnamespace = n.oid
				WHERE n.nspname = 'ruststream_internal' AND c.relname = 'memo'), 'Use the functions of ruststream.');
	END IF;
	RETURN NULL;
END $$;
