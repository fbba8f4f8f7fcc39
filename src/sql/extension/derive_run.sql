/*
 * The runs of a derived table.  They are those of change_run.sql, with generated key queries and a generated statement.
 *
 * A run replaces the target's rows for its keys by those of the view.  So the target is right if no key is missed.
 * We need more than the current tables for that.  If the key is (staff.store, payment.day), and both rows change, each
 * change alone leads to a key with one old and one new value, but never to the old key.  So a key query joins the
 * current rows of a table and its *old rows*: the deleted or changed versions that still wait in the log.
 *
 * Why no key is missed
 *
 * Suppose that commit C changes the view's rows for key K.  Apply its row changes one at a time, to one use of a table in
 * the view at a time.  At some step, K's rows change.  Let W be the row versions that lead to K just before or just after
 * that step.  The changed row is in W, and C has logged it.  A key query has this property (backend/trace/trace.h): given
 * any row of W, it finds K if it can join the other rows of W.
 *
 * Among the mappings that begin after C and take an entry with a row of W, consider the first that commits.  It reads the
 * tables and the log in one snapshot, together with the entries that it has taken.  Each row of W is still in its table, or
 * C or a later commit has logged it as an old row.  That entry is still there, or this mapping would not be the first.
 * So it finds K.  It does not matter how many entries a mapping takes, or in which order.  The run for K begins later, so
 * it sees C.
 *
 * An entry may also be dropped unmapped, if the same transaction handles or asks for all keys.
 *
 * Parts of a key, and all keys
 *
 * The keys of a run have the columns in derived.run_key: those of the key that some source can be traced to.  If a source
 * gives only some of them, or none, its mapping asks view and target for the rest.  A run in progress could still add a key
 * to the target that the view no longer has.  So such a mapping first locks all slices.  To avoid deadlocks, only
 * the holder of slice 0 does that.
 */

/*
 * Return the values of a source's entries that may hold old rows.  As a stable function, this has the snapshot of its caller's statement.
 *
 * One plan must suit any number of old rows.  With ROWS 20, the planner expects 200.  That is enough for a hash join, and
 * too few to raise its estimates, so it still probes the next table by index.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_old_rows(subscription_id integer, source_id integer)
RETURNS SETOF text[]
LANGUAGE plpgsql STABLE ROWS 20
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	RETURN QUERY SELECT c.vals FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.source_id = $2 AND c.has_old;
END $$;

-- Return the number of waiting rows of these sources, or only of those in entries with old rows.
CREATE OR REPLACE FUNCTION ruststream_internal.log_count_rows(subscription_id integer, source_ids integer[], only_old boolean)
RETURNS numeric
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
BEGIN
	IF only_old THEN
		RETURN (SELECT coalesce(sum(o.rows), 0) FROM unnest(source_ids) AS s,
			LATERAL (SELECT sum(c.rows) FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.source_id = s AND c.has_old) AS o (rows));
	END IF;
	RETURN (SELECT coalesce(sum(c.rows), 0) FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.source_id = ANY (source_ids));
END $$;

/*
 * Lock all slices, and delete the entries that a run for all keys makes needless.  Return their oldest cause.
 *
 *	covered	'none'; 'sources' for the rows of sources, except live changes; 'all'
 *
 * What this transaction has recorded stays, as in log_take_inline.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_take_all(subscription_id integer, covered text)
RETURNS xid8
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	cause pg_catalog.xid8;
BEGIN
	PERFORM FROM ruststream_internal.slice AS s WHERE s.subscription_id = $1 ORDER BY s.number FOR UPDATE;
	WITH taken AS (
		DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.writer IS DISTINCT FROM pg_current_xact_id()
			AND (covered = 'all' OR covered = 'sources' AND c.source_id IS NOT NULL AND c.lane <> 'live')
		RETURNING c.cause)
	SELECT min(t.cause) INTO cause FROM taken AS t;
	RETURN cause;
END $$;

-- Return true if a key query may join the old rows of a table.
CREATE OR REPLACE FUNCTION ruststream_internal.joins(s ruststream_internal.source, relation oid)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT s.key_query ~ format('[[:<:]]old_%s[[:>:]]', relation);
$$;

-- Add the types of the key to the plan of a derived table, and its statements.
CREATE OR REPLACE FUNCTION ruststream_internal.plan_recompute(plan ruststream_internal.plan)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	plan.key_types := ruststream_internal.type_names((plan.derived).run_types);
	plan.takes_arrays := true;
	-- Each run would compile its statement again, which can take a second even for one key.
	-- row_security turns rows that a policy has hidden since the last check into an error.
	plan.settings := plan.settings || '{"jit": "off", "row_security": "off"}';
	plan.setting_names := plan.setting_names || '{jit, row_security}'::text[];
	plan.call := ruststream_internal.recompute(plan.derived, false);
	plan.whole_call := ruststream_internal.recompute(plan.derived, true);
	plan.all_keys := ruststream_internal.present_keys(plan.derived, NULL, NULL);
	RETURN plan;
END $$;

/*
 * Add what the plan of a derived table needs about its source s.  The select list "columns" makes a row of the source from the
 * FROM item "rows", which unpacks e.vals.  The entries in $1 are no longer in the log, but their rows count too.
 * Without OFFSET 0, the planner may repeat a join for each entry.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.plan_old_rows(plan ruststream_internal.plan, sources ruststream_internal.source[], s ruststream_internal.source, columns text, rows text)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	old_rows pg_catalog.text := format('old_%s AS NOT MATERIALIZED (SELECT %s FROM (
		SELECT e.vals FROM pg_catalog.unnest($1) AS e WHERE e.source_id OPERATOR(pg_catalog.=) %s AND e.has_old
		UNION ALL SELECT * FROM ruststream_internal.log_old_rows(%s, %3$s)) AS e, %5$s OFFSET 0)', s.relation::oid, columns, s.id, s.subscription_id, rows);
	joiners ruststream_internal.source[] := ARRAY(SELECT o FROM unnest(sources) AS o WHERE ruststream_internal.joins(o, s.relation));
BEGIN
	plan.old_rows := plan.old_rows || old_rows;
	plan.joined_by := plan.joined_by || ARRAY(SELECT o.id FROM unnest(joiners) AS o)::text;
	plan.key_positions := array_append(plan.key_positions, (SELECT array_position(s.recorded_numbers, a.attnum) FROM pg_attribute AS a
		WHERE a.attrelid = s.relation AND ARRAY[a.atttypid::regtype] = (plan.derived).run_types AND NOT (plan.derived).reads_whole
			AND a.atttypid <> 'bpchar'::regtype -- only a mapping removes its padding
			AND a.attname = substring(s.key_query FROM E'^SELECT ([a-z0-9_]+)(?: AS [a-z0-9_]+)? FROM changed(?: WHERE \\1 IS NOT NULL)?$')));
	-- A query that may call the user's code runs like a given one, because that code needs the user's search path.
	plan.traced_ids := plan.traced_ids || CASE WHEN s.is_traced AND s.key_query !~ '[.]("[^"]*"|[^ ()]+)[(]|OPERATOR[(]' THEN ARRAY[s.id] END;
	plan.partial_ids := plan.partial_ids || CASE WHEN s.reason IS NOT NULL THEN ARRAY[s.id] END;
	RETURN plan;
END $$;

-- Return the common table expressions for the old rows that the key queries of these sources join, as a WITH clause.
CREATE OR REPLACE FUNCTION ruststream_internal.with_old_rows(plan ruststream_internal.plan, source_ids integer[])
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN coalesce((SELECT 'WITH ' || string_agg(plan.old_rows[i], ', ' ORDER BY i) FROM generate_subscripts(plan.source_ids, 1) AS i
		WHERE plan.joined_by[i]::integer[] && source_ids), '') || ' ';
END $$;

-- Return an entry that asks for all keys.  With an attempt above 0, they are not handled in a single statement.
CREATE OR REPLACE FUNCTION ruststream_internal.all_keys(plan ruststream_internal.plan, cause xid8, attempt integer)
RETURNS ruststream_internal.change
LANGUAGE plpgsql
AS $$
BEGIN
	RETURN ROW(plan.subscription_id, 'bulk', 0, clock_timestamp(), NULL, cause, attempt, plan.source_ids[1], NULL, NULL, 0, NULL, false)::ruststream_internal.change;
END $$;

-- Return true if one of these entries asks for all keys, or is a change of a source that cannot be traced.
CREATE OR REPLACE FUNCTION ruststream_internal.wants_all(plan ruststream_internal.plan, entries ruststream_internal.change[])
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	e ruststream_internal.change;
BEGIN
	FOREACH e IN ARRAY entries LOOP
		IF e.source_id IS NOT NULL AND (e.vals IS NULL AND e.part IS NULL OR plan.key_queries[array_position(plan.source_ids, e.source_id)] = '') THEN
			RETURN true;
		END IF;
	END LOOP;
	RETURN false;
END $$;

-- Return the number of rows that these tables have according to their statistics, but at least "fewest".
CREATE OR REPLACE FUNCTION ruststream_internal.estimate_rows(tables oid[], fewest integer)
RETURNS float8
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT greatest(sum(c.reltuples), fewest) FROM pg_class AS c
		WHERE c.oid = ANY (ARRAY(SELECT unnest(ruststream_internal.tree(t)) FROM unnest(tables) AS t)) AND c.relkind = 'r');
END $$;

/*
 * Do what map does, for a derived table.  If the result has an empty array of values, the run handles all keys
 * in one statement.  That is cheapest, but live changes wait for it.  So we do it only if they gain little from portions:
 * if each run reads a whole table anyway, or if changes of some source affect all keys.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.map_derived(plan ruststream_internal.plan, run ruststream_internal.run)
RETURNS ruststream_internal.change
LANGUAGE plpgsql
AS $$
DECLARE
	merged ruststream_internal.change := ruststream_internal.merge(run);
	wants_all boolean := ruststream_internal.wants_all(plan, run.entries);
	source_ids integer[];
	joined integer[];
	old_rows numeric := 0;
	entry ruststream_internal.change;
	key_position integer;
	query pg_catalog.text;
BEGIN
	FOR i IN 1 .. cardinality(run.entries) LOOP
		entry := run.entries[i];
		key_position := plan.key_positions[array_position(plan.source_ids, entry.source_id)];
		IF key_position IS NOT NULL AND entry.vals IS NOT NULL THEN
			-- Rows that have the key are mapped without a statement.
			entry.vals := entry.vals[:][key_position:key_position];
			entry.source_id := NULL;
			run.entries[i] := entry;
		ELSIF entry.source_id IS NOT NULL AND (entry.source_id = ANY (source_ids)) IS NOT TRUE THEN
			source_ids := source_ids || entry.source_id;
		END IF;
	END LOOP;
	-- Small changes of traced sources are the common case, and need no count.
	IF NOT wants_all AND source_ids IS NOT NULL AND merged.lane = 'bulk' THEN
		joined := ARRAY(SELECT plan.source_ids[i] FROM generate_subscripts(plan.source_ids, 1) AS i WHERE plan.joined_by[i]::integer[] && source_ids);
		old_rows := ruststream_internal.log_count_rows(plan.subscription_id, joined, true)
			+ (SELECT coalesce(sum(e.rows), 0) FROM unnest(run.entries) AS e WHERE e.has_old AND e.source_id = ANY (joined));
		-- Each of many runs of 1,000 rows would read a whole table, or very many old rows.
		wants_all := merged.lane = 'bulk' AND ((plan.derived).reads_whole OR old_rows >= 1000
			AND old_rows * ruststream_internal.log_count_rows(plan.subscription_id, plan.source_ids, false) / 1000
				> 20 * ruststream_internal.estimate_rows(ARRAY[(plan.derived).target::oid], 50000));
	END IF;

	IF (wants_all OR source_ids && plan.partial_ids) AND (run.slice).number > 0 THEN
		FOREACH entry IN ARRAY run.entries LOOP
			entry.slice := 0;
			PERFORM ruststream_internal.log_put(plan.subscription_id, ARRAY[entry]);
		END LOOP;
		RETURN NULL;
	ELSIF wants_all AND merged.attempt = 0 AND ((plan.derived).reads_whole OR '' = ANY (plan.key_queries)) THEN
		merged.source_id := plan.source_ids[1];
		merged.rows := 1;
		merged.vals := '{}';
		RETURN merged;
	ELSIF wants_all THEN
		entry := ruststream_internal.all_keys(plan, least(merged.cause, ruststream_internal.log_take_all(plan.subscription_id, 'sources')), 0);
		run.entries := ARRAY[entry];
		RETURN ruststream_internal.map(plan, run, ruststream_internal.queried_keys(plan, NULL, plan.all_keys, '($1[1]).cause'));
	ELSIF source_ids && plan.partial_ids THEN
		PERFORM ruststream_internal.log_take_all(plan.subscription_id, 'none');
	END IF;
	query := CASE WHEN source_ids IS NOT NULL THEN ruststream_internal.with_old_rows(plan, source_ids) || ruststream_internal.keys_of(plan, run.entries) END;
	IF source_ids <@ plan.traced_ids THEN
		-- Traced queries rely on the search path with which they were written.
		plan.settings := '{"search_path": "pg_catalog, pg_temp"}';
	END IF;
	RETURN ruststream_internal.map(plan, run, query);
END $$;

/*
 * After an error of a mapping or a call, ask for all keys if that helps, and return NULL.  Otherwise return the entries to retry.
 *
 * A key query lacks the view's filters, so it can fail for rows that the view never sees.  If the statement for all keys has
 * failed, handle them in portions, so that one key does not keep the others back.  If even their list fails, keep one entry for it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.widen(plan ruststream_internal.plan, entries ruststream_internal.change[], in_mapping boolean,
	error ruststream_internal.failure_history)
RETURNS ruststream_internal.change[]
LANGUAGE plpgsql
AS $$
DECLARE
	cause pg_catalog.xid8 := (SELECT min(e.cause) FROM unnest(entries) AS e);
BEGIN
	IF error.sqlstate LIKE '40%' AND in_mapping OR NOT in_mapping AND (entries[1]).vals <> '{}' THEN
		RETURN entries;
	ELSIF in_mapping AND ruststream_internal.wants_all(plan, entries) THEN
		RETURN ARRAY[ruststream_internal.all_keys(plan, least(cause, ruststream_internal.log_take_all(plan.subscription_id, 'sources')), (entries[1]).attempt)];
	ELSIF in_mapping THEN
		RAISE WARNING 'a key query of derived table % has failed: %', (plan.derived).target, error.message
			USING DETAIL = 'All keys are refreshed instead.', HINT = 'If this happens often, make the expressions of the view safe for all rows of its tables.';
	ELSE
		cause := least(cause, ruststream_internal.log_take_all(plan.subscription_id, 'sources'));
	END IF;
	PERFORM ruststream_internal.log_put(plan.subscription_id, ARRAY[ruststream_internal.all_keys(plan, cause, (NOT in_mapping)::integer)]);
	RETURN NULL;
END $$;
