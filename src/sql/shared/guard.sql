/*
 * The guard of our tables.  This file must follow all files that create one.
 *
 * Our tables decide which code runs as which role.  Privileges cannot protect them, because members of
 * pg_write_all_data may write any table.  view/derive/delta/access.c guards the partial aggregates, which cannot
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
			HINT = 'Use the functions of ruststream.';
	END IF;
	RETURN NULL;
END $$;

DO $$
DECLARE
	relation pg_catalog.regclass;
BEGIN
	-- In the plain edition, the schema ruststream can also have tables of a role with that name.
	FOR relation IN SELECT c.oid FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream_internal'::regnamespace AND c.relkind = 'r'
			OR c.oid = 'ruststream.schedule'::regclass
	LOOP
		-- An AFTER trigger would be too late, because the statement can call our functions, which see its rows.
		EXECUTE format('CREATE OR REPLACE TRIGGER guard BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s '
			'FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.guard()', relation);
		-- Logical replication fires only row triggers.  It runs no user's code between a write and its AFTER triggers.
		EXECUTE format('CREATE OR REPLACE TRIGGER guard_replica AFTER INSERT OR UPDATE OR DELETE ON %s '
			'FOR EACH ROW EXECUTE FUNCTION ruststream_internal.guard()', relation);
		EXECUTE format('ALTER TABLE %s ENABLE ALWAYS TRIGGER guard, ENABLE REPLICA TRIGGER guard_replica', relation);
	END LOOP;
END $$;
