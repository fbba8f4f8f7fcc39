/*
 * Attach the guard to each of our tables that lacks it.  This file must follow all files that create one.
 */

DO $$
DECLARE
	relation pg_catalog.regclass;
BEGIN
	-- In the plain edition, the schema ruststream can also have tables of a role with that name.
	FOR relation IN SELECT c.oid FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream_internal'::regnamespace AND c.relkind = 'r'
			OR c.oid = 'ruststream.schedule'::regclass
		EXCEPT SELECT t.tgrelid FROM pg_trigger AS t WHERE t.tgfoid = 'ruststream_internal.guard()'::regprocedure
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
