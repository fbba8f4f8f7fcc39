/*
 * The hidden relations of "deltas".  src/derive/analyze/partials.h explains them.
 *
 * A partial aggregate is a materialized view, because no publication includes one, and no statement can edit it.  It
 * belongs to the extension, so dumps leave it out.
 *
 * Any role can make an object depend on a partial aggregate, or keep it locked, because PostgreSQL checks privileges
 * only when a query runs.  So nothing may have to wait until a partial aggregate is dropped.  We find a partial
 * aggregate by the name of its first index, and retire it by renaming its indexes, which conflicts with no lock that
 * such a role can hold.
 */

-- Run a command without event triggers.  Use this for all DDL of this file: delta/hidden_ddl.c says why.
CREATE OR REPLACE FUNCTION ruststream_internal.hidden_ddl(command text)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_hidden_ddl';

-- Create an empty partial aggregate.  Each of its first "groups" columns begins an index, which has the others too.
CREATE OR REPLACE FUNCTION ruststream_internal.create_partial(name text, types regtype[], collations oid[],
	groups integer, hides_values boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET default_tablespace = ''
SET client_min_messages = warning
AS $$
DECLARE
	partial pg_catalog.text := format('ruststream_internal.%I', name);
	grantee pg_catalog.text;
BEGIN
	-- A retired partial aggregate may still have this name.
	FOR n IN 2..2147483647 LOOP
		EXIT WHEN to_regclass(partial) IS NULL;
		partial := format('ruststream_internal.%I', name || '_v' || n);
	END LOOP;
	PERFORM ruststream_internal.hidden_ddl(
		format('CREATE MATERIALIZED VIEW %s USING heap AS SELECT %s WHERE false', partial, (
		SELECT string_agg(concat('NULL::', format_type(c.type, -1),
			' COLLATE ' || nullif(c.collation_id, 0)::regcollation,
			CASE WHEN c.n <= groups THEN ' AS g' ELSE ' AS c' END, c.n), ', ' ORDER BY c.n)
		FROM unnest(types, collations) WITH ORDINALITY AS c (type, collation_id, n))));
	FOR head IN 1..groups LOOP
		CONTINUE WHEN head > 1 AND types[head] = 'boolean'::regtype;
		-- A value of variable length may not fit into an index.  See src/derive/query/hashed.c.
		PERFORM ruststream_internal.hidden_ddl(format('CREATE INDEX %I ON %s (%s)', name || '_' || head, partial, (
			SELECT string_agg(format(CASE WHEN t.typlen < 0 THEN 'hash_array(ARRAY[g%s])' ELSE 'g%s' END, n),
				', ' ORDER BY n < head, n)
			FROM generate_series(1, groups) AS n JOIN pg_type AS t ON t.oid = types[n])));
	END LOOP;
	IF hides_values THEN
		PERFORM ruststream_internal.hidden_ddl(format('ALTER MATERIALIZED VIEW %s %s', partial, (
			SELECT string_agg(format('ALTER %I SET STATISTICS 0', a.attname), ', ')
			FROM pg_attribute AS a WHERE a.attrelid = partial::regclass AND a.attnum > 0)));
	END IF;
	-- Default privileges must not expose it.
	FOR grantee IN SELECT DISTINCT coalesce(nullif(a.grantee, 0)::regrole::text, 'PUBLIC')
		FROM pg_class AS c, aclexplode(c.relacl) AS a WHERE c.oid = partial::regclass AND a.grantee <> c.relowner
	LOOP
		PERFORM ruststream_internal.hidden_ddl(format('REVOKE ALL ON %s FROM %s', partial, grantee));
	END LOOP;
	PERFORM ruststream_internal.hidden_ddl(
		format('ALTER EXTENSION ruststream_derive ADD MATERIALIZED VIEW %s', partial));
END $$;

-- Return true if each session has our library.  Errors: the library is missing, or comes from another build.
CREATE OR REPLACE FUNCTION ruststream_internal.is_preloaded()
RETURNS boolean
LANGUAGE c STABLE
AS 'MODULE_PATHNAME', 'rs_sql_is_preloaded';

/*
 * Let the next runs fill all partial aggregates again, if a session may have changed them.
 *
 * A run notices that a REFRESH has given a partial aggregate another file.  But during a REFRESH .. CONCURRENTLY of any
 * view, PostgreSQL also lets statements write it in place, and only the hooks of delta/access.c prevent that.  So if a
 * session may lack these hooks, each REFRESH asks for a fill.  The request commits together with the damage, so it does
 * not depend on a worker or on the library.
 *
 * The request replaces earlier ones, because no run may consume them for a long time.  But a server without workers
 * lets sessions do runs, and a run fails if another transaction deletes its entries.  So such a server keeps them.
 * So does a transaction with an old snapshot, because it could fail to lock them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.distrust_partials()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_guarded boolean := false;
	may_replace boolean := false;
BEGIN
	BEGIN
		-- This call needs the queue's library, which may be missing too.  No subscription has the id 0.
		may_replace := current_setting('transaction_isolation') LIKE 'read %'
			AND ruststream_internal.no_workers(0) IS DISTINCT FROM 'not_preloaded';
		is_guarded := ruststream_internal.is_preloaded();
	EXCEPTION
		WHEN OTHERS THEN
			PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM, 'could not load the library of the views');
	END;
	IF NOT is_guarded THEN
		WITH gone AS (
			DELETE FROM ruststream_internal.change AS c WHERE c.ctid = ANY (ARRAY(
				SELECT o.ctid
				FROM ruststream_internal.derived AS d JOIN ruststream_internal.change AS o USING (subscription_id)
				WHERE may_replace AND d.has_deltas AND o.is_bulk AND o.kind = 'refresh' AND o.vals IS NULL
				FOR UPDATE OF o SKIP LOCKED))
			RETURNING c.subscription_id, c.origin_xid, c.at)
		INSERT INTO ruststream_internal.change (subscription_id, kind, origin_xid, at)
		SELECT d.subscription_id, 'refresh', least(min(g.origin_xid), pg_current_xact_id()),
			least(min(g.at), clock_timestamp())
		FROM ruststream_internal.derived AS d LEFT JOIN gone AS g USING (subscription_id)
		WHERE d.has_deltas GROUP BY d.subscription_id;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_distrust_partials ON ddl_command_end WHEN TAG IN ('REFRESH MATERIALIZED VIEW')
	EXECUTE FUNCTION ruststream_internal.distrust_partials();
ALTER EVENT TRIGGER ruststream_distrust_partials ENABLE ALWAYS;

-- Give a partial aggregate statistics, unless a vacuum is working on it.
CREATE OR REPLACE FUNCTION ruststream_internal.analyze_partial(partial regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = error
SET log_min_messages = error
AS $$
BEGIN
	EXECUTE format('ANALYZE (SKIP_LOCKED) %s', partial);
END $$;

-- Return true if a transaction that writes a source is prepared or old, so that it may not end soon.
CREATE OR REPLACE FUNCTION ruststream_internal.has_long_writer(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN EXISTS (
		SELECT FROM ruststream_internal.source AS s, ruststream_internal.blockers(s.relation, NULL) AS b
		WHERE s.subscription_id = $1 AND (b.pid IS NULL OR b.began_at < clock_timestamp() - interval '5 s'));
END $$;

-- Drop a retired partial aggregate and the objects that depend on it, unless another session keeps one of them locked.
CREATE OR REPLACE FUNCTION ruststream_internal.try_drop_partial(partial regclass, patience text)
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = 0 -- restores the caller's value at the end
AS $$
DECLARE
	known pg_catalog.oid[] := ARRAY(SELECT c.oid FROM pg_class AS c WHERE c.oid IN (
		SELECT q.relation::oid FROM ruststream_internal.queue AS q
		UNION ALL SELECT s.relation FROM ruststream_internal.source AS s
		UNION ALL SELECT unnest(ARRAY[d.target, d.view]) FROM ruststream_internal.derived AS d));
	dropped pg_catalog.oid[];
BEGIN
	PERFORM set_config('lock_timeout', patience, true);
	PERFORM ruststream_internal.hidden_ddl(
		format('ALTER EXTENSION ruststream_derive DROP MATERIALIZED VIEW %s', partial));
	PERFORM ruststream_internal.hidden_ddl(format('DROP MATERIALIZED VIEW %s CASCADE', partial));
	-- Do the work of our own event triggers, because the dependents can be targets, sources and queues.
	dropped := ARRAY(SELECT k FROM unnest(known) AS k WHERE NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = k));
	IF dropped <> '{}' THEN
		PERFORM ruststream_internal.forget_queues(dropped);
		PERFORM ruststream_internal.forget_sources();
	END IF;
EXCEPTION
	WHEN OTHERS THEN
		-- The next call of drop_partials tries again.
		PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
			format('could not drop partial aggregate %s', partial));
END $$;

-- Retire the partial aggregates of a subscription.  Then try to drop them, and those that earlier calls have left.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_partials(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning
AS $$
DECLARE
	index pg_catalog.regclass;
	retired pg_catalog.oid[] := '{}';
BEGIN
	PERFORM ruststream_internal.stop_runs(subscription_id);
	-- to_regclass also finds an index that is newer than the snapshot.
	FOR n IN 1..2147483647 LOOP
		EXIT WHEN to_regclass(format('ruststream_internal.partial_%s_%s_1', subscription_id, n)) IS NULL;
		FOR head IN 1..current_setting('max_index_keys')::integer LOOP
			index := to_regclass(format('ruststream_internal.partial_%s_%s_%s', subscription_id, n, head));
			CONTINUE WHEN index IS NULL;
			PERFORM ruststream_internal.hidden_ddl(format('ALTER INDEX %s RENAME TO retired_%s', index, index::oid));
			retired := retired || index::oid;
		END LOOP;
	END LOOP;
	-- Do not wait again for the partial aggregates of earlier calls, because another role could keep any number of them
	-- locked.
	PERFORM ruststream_internal.try_drop_partial(i.indrelid,
		CASE WHEN bool_or(c.oid = ANY (retired)) THEN '100 ms' ELSE '1 ms' END)
	FROM pg_class AS c JOIN pg_index AS i ON i.indexrelid = c.oid
	WHERE c.relnamespace = 'ruststream_internal'::regnamespace AND starts_with(c.relname, 'retired_')
	GROUP BY i.indrelid;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.forget_partials()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.drop_partials(old.subscription_id);
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER forget_partials AFTER DELETE ON ruststream_internal.derived FOR EACH ROW WHEN (old.has_deltas)
	EXECUTE FUNCTION ruststream_internal.forget_partials();
ALTER TABLE ruststream_internal.derived ENABLE ALWAYS TRIGGER forget_partials;

-- A subscription outlives its view.  Its partial aggregates must not keep pg_restore --clean from dropping their types.
CREATE OR REPLACE TRIGGER forget_partials_of_view AFTER UPDATE ON ruststream_internal.derived FOR EACH ROW
	WHEN (old.has_deltas AND old.view IS NOT NULL AND new.view IS NULL)
	EXECUTE FUNCTION ruststream_internal.forget_partials();
ALTER TABLE ruststream_internal.derived ENABLE ALWAYS TRIGGER forget_partials_of_view;
