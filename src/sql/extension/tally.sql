/*
 * The hidden relations of "deltas".  src/backend/derive/tally.h explains them.
 *
 * A tally is a materialized view, because no publication includes one, and no statement can edit it.  It belongs to the
 * extension, so dumps leave it out.
 *
 * Any owner of a view can cause this DDL, which runs as a superuser.  So it must not fire the users' event triggers.
 */

-- Create an empty tally.  Each of its first "groups" columns begins an index, which has the others too.
CREATE OR REPLACE FUNCTION ruststream_internal.create_tally(name text, types regtype[], collations oid[],
	groups integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET default_tablespace = ''
SET client_min_messages = warning
SET session_replication_role = replica
AS $$
DECLARE
	tally pg_catalog.text := format('ruststream_internal.%I', name);
	grantee pg_catalog.text;
BEGIN
	EXECUTE format('CREATE MATERIALIZED VIEW %s USING heap AS SELECT %s WHERE false', tally, (
		SELECT string_agg(concat('NULL::', format_type(c.type, -1),
			' COLLATE ' || nullif(c.collation_id, 0)::regcollation,
			CASE WHEN c.n <= groups THEN ' AS g' ELSE ' AS c' END, c.n), ', ' ORDER BY c.n)
		FROM unnest(types, collations) WITH ORDINALITY AS c (type, collation_id, n)));
	FOR head IN 1..groups LOOP
		CONTINUE WHEN head > 1 AND types[head] = 'boolean'::regtype;
		EXECUTE format('CREATE INDEX %I ON %s (%s)', name || '_' || head, tally, (
			SELECT string_agg('g' || n, ', ' ORDER BY n < head, n) FROM generate_series(1, groups) AS n));
	END LOOP;
	-- Default privileges must not expose it.
	FOR grantee IN SELECT DISTINCT coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC')
		FROM pg_class AS c, aclexplode(c.relacl) AS a WHERE c.oid = tally::regclass AND a.grantee <> c.relowner
	LOOP
		EXECUTE format('REVOKE ALL ON %s FROM %s', tally, grantee);
	END LOOP;
	EXECUTE format('ALTER EXTENSION ruststream ADD MATERIALIZED VIEW %s', tally);
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.drop_tallies(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning
SET session_replication_role = replica
AS $$
DECLARE
	tally pg_catalog.regclass;
BEGIN
	-- to_regclass also finds a tally that is newer than the snapshot.
	FOR n IN 1..2147483647 LOOP
		tally := to_regclass(format('ruststream_internal.tally_%s_%s', subscription_id, n));
		EXIT WHEN tally IS NULL;
		EXECUTE format('ALTER EXTENSION ruststream DROP MATERIALIZED VIEW %s', tally);
		EXECUTE format('DROP MATERIALIZED VIEW %s', tally);
	END LOOP;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.forget_tallies()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.drop_tallies(old.subscription_id);
	RETURN NULL;
END $$;

CREATE TRIGGER forget_tallies AFTER DELETE ON ruststream_internal.derived FOR EACH ROW WHEN (old.deltas)
	EXECUTE FUNCTION ruststream_internal.forget_tallies();
ALTER TABLE ruststream_internal.derived ENABLE ALWAYS TRIGGER forget_tallies;
