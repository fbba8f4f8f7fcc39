/*
 * Runs: turn entries of the log into keys, and call the subscription's function for them.
 *
 *	record	A trigger on each source appends the old and new values of changed rows to the log (change_tables.sql).
 *	take	A worker locks a slice, and deletes some entries (change_log.sql).
 *	map		One statement turns them into distinct keys, and cuts these into portions by slice.
 *	call	The function gets the first portion.  The others return to the log, in the same commit.
 *
 * No change is missed, because the mapping begins after the writer's commit, and the call after the mapping.  No older
 * result overwrites a newer one, because the call begins after the slice is locked, at read committed.
 *
 * These functions run as the subscription's owner.  The statements that they build run with the subscription's search
 * path, so they qualify all names.  A function without a SET clause relies on that of its caller.
 */

-- Return a type without its domains, whose constraints must not fail an entry that was valid when it was recorded.
CREATE OR REPLACE FUNCTION ruststream_internal.base_type(type oid)
RETURNS oid
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce((SELECT ruststream_internal.base_type(t.typbasetype) FROM pg_type AS t WHERE t.oid = type AND t.typtype = 'd'), type);
END $$;

/*
 * Return true for a domain whose values can reach another function or operator than those of its base type.  A key query
 * needs such a domain.  Temporary objects, which any role can create, are found only by qualified names.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_overloaded(type oid)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.base_type(type) = type THEN
		RETURN false;
	END IF;
	RETURN EXISTS (SELECT FROM pg_depend AS d
			LEFT JOIN pg_operator AS o ON d.classid = 'pg_operator'::regclass AND o.oid = d.objid AND type IN (o.oprleft, o.oprright)
			LEFT JOIN pg_proc AS f ON d.classid = 'pg_proc'::regclass AND f.oid = d.objid AND type = ANY (f.proargtypes)
		WHERE d.refclassid = 'pg_type'::regclass AND d.refobjid = type AND NOT starts_with(coalesce(o.oprnamespace, f.pronamespace)::regnamespace::text, 'pg_temp_')
			AND (o.oid IS NOT NULL OR EXISTS (SELECT FROM pg_proc AS g
				WHERE g.proname = f.proname AND g.proargtypes <> f.proargtypes AND NOT starts_with(g.pronamespace::regnamespace::text, 'pg_temp_'))));
END $$;

-- Return the names of types for casts.  These cut no value, unlike "character" or "bit" without a length.
CREATE OR REPLACE FUNCTION ruststream_internal.type_names(types regtype[])
RETURNS text[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY(SELECT format_type(t, -1) FROM unnest(types) AS t);
$$;

-- Return the text of a value, or NULL, in a format that any session reads in the same way.
CREATE OR REPLACE FUNCTION ruststream_internal.portable_text(value anyelement)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET DateStyle = ISO
SET IntervalStyle = postgres
SET extra_float_digits = 1
AS $$
BEGIN
	RETURN pg_catalog.concat(value);
END $$;

-- Read a text with the input function of the result's type.  PL/pgSQL uses that function, because no cast from cstring can exist.
CREATE OR REPLACE FUNCTION ruststream_internal.parse(value text, INOUT result anyelement)
RETURNS anyelement
LANGUAGE plpgsql STABLE COST 5
AS $$
BEGIN
	result := pg_catalog.textout(value);
END $$;

-- Return an expression that reads a recorded text.  A type that is not built in has a schema, and can have a cast from text that returns another value.
CREATE OR REPLACE FUNCTION ruststream_internal.typed(value text, type text)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
AS $$
BEGIN
	RETURN format(CASE WHEN type LIKE '%.%' THEN 'ruststream_internal.parse(%s, NULL::%s)' ELSE '%s::%s' END, value, type);
END $$;

-- Return a select list that reads the texts of a key as the columns c1, c2, and so on.  In "pattern", %s is the number of a column.
CREATE OR REPLACE FUNCTION ruststream_internal.typed_key(types text[], pattern text DEFAULT 'v.c%s')
RETURNS text
LANGUAGE plpgsql IMMUTABLE
AS $$
DECLARE
	list pg_catalog.text;
BEGIN
	FOR i IN 1 .. coalesce(cardinality(types), 0) LOOP
		list := concat_ws(', ', list, format('%s AS c%s', ruststream_internal.typed(format(pattern, i), types[i]), i));
	END LOOP;
	RETURN list;
END $$;

-- Return a list of "count" items.  In "pattern", %1$s is the number of the item, and %2$s is its element of "elements".
CREATE OR REPLACE FUNCTION ruststream_internal.list(pattern text, count integer, elements text[] DEFAULT NULL)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	list pg_catalog.text;
BEGIN
	-- Each run makes several lists, and a query would take much longer than this loop.
	FOR i IN 1 .. coalesce(count, 0) LOOP
		list := concat_ws(', ', list, format(pattern, i, elements[i]));
	END LOOP;
	RETURN list;
END $$;

-- Return a FROM item that unpacks an array of rows by columns into the texts v.c1, v.c2, and so on.
CREATE OR REPLACE FUNCTION ruststream_internal.unpack(vals text, columns integer)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN format('ROWS FROM (%s) AS v (%s)',
		ruststream_internal.list('pg_catalog.unnest(' || vals || '[:][%1$s:%1$s])', columns), ruststream_internal.list('c%s', columns));
END $$;

-- Add the types of the key to a plan, and the statement that calls the function.
CREATE OR REPLACE FUNCTION ruststream_internal.plan_call(plan ruststream_internal.plan, function oid)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	f pg_catalog.pg_proc;
	declared pg_catalog.text[];
BEGIN
	SELECT p.* INTO f FROM pg_proc AS p WHERE p.oid = function;
	SELECT bool_and(t.typcategory = 'A'), array_agg(format_type(t.oid, -1) ORDER BY a.n),
		array_agg(format_type(a.key_type, -1) ORDER BY a.n)
		INTO plan.takes_arrays, declared, plan.key_types
		FROM unnest(f.proargtypes::oid[], ruststream_internal.key_types_of(function)::oid[]) WITH ORDINALITY AS a (type, key_type, n) JOIN pg_type AS t ON t.oid = a.type;
	-- The keys are sorted, so that concurrent transactions tend to lock rows in the same order.
	plan.call := format('SELECT %s.%I(%s) FROM (SELECT DISTINCT %s FROM %s WHERE v IS NOT NULL ORDER BY %s) AS k', f.pronamespace::regnamespace, f.proname,
		ruststream_internal.list(CASE WHEN plan.takes_arrays THEN 'pg_catalog.array_agg(k.c%s)::%s' ELSE 'k.c%s::%s' END, f.pronargs, declared),
		ruststream_internal.typed_key(plan.key_types), ruststream_internal.unpack('$1', f.pronargs), ruststream_internal.list('%s', f.pronargs))
		|| CASE WHEN plan.takes_arrays THEN ' HAVING pg_catalog.count(*) OPERATOR(pg_catalog.>) 0' ELSE '' END;
	RETURN plan;
END $$;

/*
 * Check a subscription, and return its plan.  Raise an error with a hint if it cannot run.  The plan is valid until the
 * subscription, its sources or its function change.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.make_plan(subscription_id integer)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	function pg_catalog.oid := ruststream_internal.function_of(subscription_id);
	plan ruststream_internal.plan := ruststream_internal.log_settings(subscription_id);
	sources ruststream_internal.source[] := coalesce(ruststream_internal.log_sources(subscription_id), '{}');
	has_given_query boolean := EXISTS (SELECT FROM unnest(sources) AS o WHERE o.key_query <> '' AND o.is_traced IS NULL);
	s ruststream_internal.source;
	columns pg_catalog.record;
	rows pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.log_check(subscription_id);
	plan.derived := ruststream_internal.log_derived(subscription_id);
	IF (plan.derived).target IS NULL THEN
		plan := ruststream_internal.plan_call(plan, function);
	ELSE
		plan := ruststream_internal.plan_recompute(plan);
	END IF;
	FOREACH s IN ARRAY sources LOOP
		-- "changed" has all columns of a source with a key_query.  Those that the query does not read are not recorded.
		-- A partition may order its columns differently, so name them all.
		SELECT string_agg(quote_ident(a.attname), ', ' ORDER BY CASE WHEN s.key_query IS NULL THEN r.n END, a.attnum) AS names,
			string_agg(concat(CASE WHEN r.n IS NULL THEN 'NULL::' || t.base ELSE ruststream_internal.typed('v.c' || r.n, t.base) END,
				CASE WHEN r.n IS NOT NULL AND has_given_query AND ruststream_internal.is_overloaded(a.atttypid) THEN '::' || format_type(a.atttypid, -1) END,
				' COLLATE ' || nullif(a.attcollation, 0)::regcollation, ' AS ', quote_ident(a.attname)), ', ' ORDER BY a.attnum) AS typed
			INTO columns
			FROM pg_attribute AS a LEFT JOIN unnest(s.recorded_numbers) WITH ORDINALITY AS r (number, n) ON r.number = a.attnum,
				format_type(ruststream_internal.base_type(a.atttypid), -1) AS t (base)
			WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped AND (s.key_query IS NOT NULL OR r.n IS NOT NULL);
		plan.source_ids := plan.source_ids || s.id;
		plan.relations := plan.relations || s.relation::oid;
		plan.key_queries := array_append(plan.key_queries, coalesce(s.key_query, 'TABLE changed'));
		plan.columns := array_append(plan.columns, coalesce(columns.names, '*'));
		rows := ruststream_internal.unpack('e.vals', greatest(cardinality(s.recorded_numbers), 1));
		plan.logged := array_append(plan.logged,
			format('SELECT %s FROM pg_catalog.unnest($1) AS e, %s WHERE e.source_id OPERATOR(pg_catalog.=) %s', columns.typed, rows, s.id));
		IF s.is_traced IS NOT NULL THEN
			plan := ruststream_internal.plan_old_rows(plan, sources, s, columns.typed, rows);
		END IF;
	END LOOP;

	IF (plan.derived).target IS NULL THEN
		plan.named := ruststream_internal.objects_of(function, plan.relations);
	END IF;
	RETURN plan;
END $$;

-- Compare the sources with the catalog, and bring the definition of a derived table up to date.  A worker calls this, so it must not keep writers waiting behind its lock requests.
CREATE OR REPLACE FUNCTION ruststream_internal.follow(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	patience pg_catalog.text := current_setting('lock_timeout');
BEGIN
	PERFORM ruststream_internal.log_follow($1);
	IF (ruststream_internal.log_derived($1)).target IS NOT NULL THEN
		PERFORM set_config('lock_timeout', '100 ms', true), ruststream_internal.define_derived($1), set_config('lock_timeout', patience, true);
	END IF;
END $$;

-- Raise a transient error if a plan is outdated.  The worker then makes a new one.
CREATE OR REPLACE FUNCTION ruststream_internal.check_plan(plan ruststream_internal.plan)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.make_plan(plan.subscription_id) IS DISTINCT FROM plan THEN
		RAISE serialization_failure USING MESSAGE = 'the subscription has changed during the run', HINT = 'Try again.';
	END IF;
END $$;

-- Return a query for the keys of the entries in $1, with the columns c1, c2, .. and the cause.
CREATE OR REPLACE FUNCTION ruststream_internal.logged_keys(plan ruststream_internal.plan)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
AS $$
BEGIN
	RETURN format('SELECT %s, e.cause FROM pg_catalog.unnest($1) AS e, %s WHERE e.source_id IS NULL',
		ruststream_internal.typed_key(plan.key_types), ruststream_internal.unpack('e.vals', cardinality(plan.key_types)));
END $$;

-- Return such a query for the result of a query that a user has written.  The cause is an expression, so that runs can share the plan.
CREATE OR REPLACE FUNCTION ruststream_internal.queried_keys(plan ruststream_internal.plan, changed text, query text, cause text)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN format('SELECT %s, %s FROM %s (%s)',
		ruststream_internal.list('q.c%s::%s', cardinality(plan.key_types), plan.key_types), cause,
		ruststream_internal.wrap_query(changed, query), ruststream_internal.list('c%s', cardinality(plan.key_types)));
END $$;

-- Return such a query for all keys to which these entries lead.  Skip the entries of a source that was removed.
CREATE OR REPLACE FUNCTION ruststream_internal.keys_of(plan ruststream_internal.plan, entries ruststream_internal.change[])
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	keys pg_catalog.text := ruststream_internal.logged_keys(plan);
	e pg_catalog.record;
BEGIN
	FOR e IN SELECT array_position(plan.source_ids, o.source_id) AS i, o.vals IS NULL AS is_whole, o.part
		FROM unnest(entries) AS o WHERE o.source_id = ANY (plan.source_ids) GROUP BY 1, 2, 3 ORDER BY 1, 2, 3
	LOOP
		CONTINUE WHEN e.part IS NOT NULL AND e.part <> ALL (ruststream_internal.tree(plan.relations[e.i]));
		keys := keys || ' UNION ALL ' || ruststream_internal.queried_keys(plan, CASE WHEN e.is_whole
			THEN format('SELECT %s FROM %s', plan.columns[e.i], coalesce(e.part, plan.relations[e.i]::regclass)) ELSE plan.logged[e.i] END,
			plan.key_queries[e.i],
			format('(SELECT pg_catalog.min(e.cause) FROM pg_catalog.unnest($1) AS e WHERE e.source_id OPERATOR(pg_catalog.=) %s)', plan.source_ids[e.i]));
	END LOOP;
	RETURN keys;
END $$;

/*
 * Execute such a query, and return its distinct keys in portions of at most 1,000.  The first portion of each slice has the
 * slice's size.  "total" counts all keys, and is_local is true if they are all in this slice.  Keys that may have waited
 * before come first, or busy keys could starve them.
 *
 * row_security turns hidden rows into an error.  Without a hash, one sort both removes duplicates and numbers the keys,
 * which is three times as fast for a million.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.portions(plan ruststream_internal.plan, query text, entries ruststream_internal.change[], own ruststream_internal.slice)
RETURNS TABLE (slice integer, is_first boolean, cause xid8, rows integer, total bigint, is_local boolean, vals text[])
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET row_security = off
SET enable_hashagg = off
SET jit = off
AS $$
DECLARE
	key pg_catalog.text := ruststream_internal.list('c%s', cardinality(plan.key_types));
	statement pg_catalog.text := format($statement$
		SELECT slice, portion OPERATOR(pg_catalog.=) 0, pg_catalog.min(cause), pg_catalog.count(*)::integer, pg_catalog.sum(pg_catalog.count(*)) OVER ()::bigint,
			pg_catalog.bool_and(slice OPERATOR(pg_catalog.=) $2) OVER (), pg_catalog.array_agg(ARRAY[%2$s])
		FROM (
			SELECT slice, %1$s, pg_catalog.min(cause) AS cause, pg_catalog.int84div(
				pg_catalog.row_number() OVER (PARTITION BY slice ORDER BY %5$s %1$s ROWS UNBOUNDED PRECEDING) OPERATOR(pg_catalog.+) $3, 1000) AS portion
			FROM (SELECT *, %3$s AS slice FROM (%4$s) AS k (%1$s, cause) WHERE ROW(%1$s) IS NOT NULL) AS k GROUP BY slice, %1$s) AS k
		GROUP BY portion, slice $statement$,
		key, ruststream_internal.list(CASE WHEN current_setting('DateStyle') NOT LIKE 'ISO%' OR current_setting('IntervalStyle') <> 'postgres'
			OR current_setting('extra_float_digits')::integer <= 0 THEN 'ruststream_internal.portable_text(c%s)'
			-- A type that is not built in can have a cast to text that its input function cannot read.
			WHEN plan.key_types::text LIKE '%.%' THEN 'pg_catalog.concat(c%s)' ELSE 'c%s::pg_catalog.text' END, cardinality(plan.key_types)),
		CASE own.slices WHEN 1 THEN '0' ELSE format('pg_catalog.abs(pg_catalog.mod(pg_catalog.hash_record(ROW(%s)), %s))', key, own.slices) END, query,
		(SELECT 'pg_catalog.min(cause),' FROM unnest(entries) AS e WHERE e.source_id IS NULL AND e.lane <> 'live' LIMIT 1));
	skipped integer := 999 - own.size;
	is_small boolean := coalesce((entries[1]).lane <> 'bulk', false);
	mapping pg_catalog.refcursor;
BEGIN
	PERFORM set_config('search_path', coalesce(plan.settings ->> 'search_path', ''), true);
	mapping := ruststream_internal.open_mapping(statement, entries, own.number, skipped, is_small, plan.named);
	LOOP
		FETCH mapping INTO slice, is_first, cause, rows, total, is_local, vals;
		EXIT WHEN NOT FOUND;
		RETURN NEXT;
	END LOOP;
	CLOSE mapping;
END $$;

/*
 * Put a portion into the log, for a later run.  A large result waits in the bulk lane, and keeps its size
 * for ruststream.status.  Others get the lane, time and total of "model".
 */
CREATE OR REPLACE FUNCTION ruststream_internal.put_portion(subscription_id integer, portion record, model ruststream_internal.change)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	IF portion.total > 10000 THEN
		model.lane := 'bulk';
		model.due := transaction_timestamp();
		model.total := portion.total;
	END IF;
	PERFORM ruststream_internal.log_put(subscription_id, ARRAY[ROW(subscription_id, model.lane, portion.slice, model.due, NULL, portion.cause,
		0, NULL, NULL, model.total, portion.rows, portion.vals, false)::ruststream_internal.change]);
END $$;

-- Return the entries as one entry without values: where its keys belong if they have to wait.
CREATE OR REPLACE FUNCTION ruststream_internal.merge(run ruststream_internal.run)
RETURNS ruststream_internal.change
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	merged ruststream_internal.change := run.entries[1];
	entry ruststream_internal.change;
BEGIN
	FOREACH entry IN ARRAY run.entries[2:] LOOP
		merged.due := least(merged.due, entry.due);
		merged.cause := least(merged.cause, entry.cause);
		merged.total := greatest(merged.total, entry.total);
		merged.source_id := coalesce(merged.source_id, entry.source_id);
		merged.rows := merged.rows + entry.rows;
	END LOOP;
	merged.slice := (run.slice).number;
	RETURN merged;
END $$;

-- Map a run's entries, by default with keys_of.  Return the keys that it handles now as an entry, or NULL.  Put the other keys back.
CREATE OR REPLACE FUNCTION ruststream_internal.map(plan ruststream_internal.plan, run ruststream_internal.run, query text DEFAULT NULL)
RETURNS ruststream_internal.change
LANGUAGE plpgsql
AS $$
DECLARE
	size CONSTANT integer := (run.slice).size;
	merged ruststream_internal.change := ruststream_internal.merge(run);
	later ruststream_internal.change := merged;
	is_whole boolean;
	now ruststream_internal.change;
	entry ruststream_internal.change;
	portion pg_catalog.record;
BEGIN
	later.lane := CASE merged.lane WHEN 'bulk' THEN 'bulk' ELSE 'rest' END;
	-- Keys of the only slice need no statement, unless many entries may repeat them, or run_pending counts them.
	IF merged.source_id IS NULL AND (run.slice).slices = 1 AND (merged.rows <= size OR cardinality(run.entries) = 1) AND NOT run.is_inline THEN
		FOREACH entry IN ARRAY run.entries[2:] LOOP
			merged.vals := merged.vals || entry.vals;
		END LOOP;
		later.vals := merged.vals[size + 1:];
		later.rows := array_length(later.vals, 1);
		later.attempt := 0;
		IF later.rows > 0 THEN
			PERFORM ruststream_internal.log_put(plan.subscription_id, ARRAY[later]);
		END IF;
		merged.vals := merged.vals[:size];
		merged.rows := array_length(merged.vals, 1);
		RETURN merged;
	END IF;

	is_whole := merged.lane <> 'live' AND EXISTS (SELECT FROM unnest(run.entries) AS e WHERE e.vals IS NULL);
	FOR portion IN SELECT * FROM ruststream_internal.portions(plan, coalesce(query, ruststream_internal.keys_of(plan, run.entries)), run.entries, run.slice) LOOP
		IF is_whole THEN
			later.total := portion.total; -- a backfill or refresh of any size shows its progress
		END IF;
		IF portion.total > 10000 AND merged.lane = 'live' AND cardinality(run.entries) > 1 AND NOT run.is_inline THEN
			-- The other changes must not wait among the keys of a large fan-out.
			PERFORM ruststream_internal.put_apart(plan.subscription_id, run.entries, 'live');
			EXIT;
		ELSIF portion.total > 10000 AND (plan.derived).reads_whole AND NOT is_whole THEN
			PERFORM ruststream_internal.log_put(plan.subscription_id, ARRAY[ruststream_internal.all_keys(plan, merged.cause, 0)]);
			EXIT;
		ELSIF portion.is_first AND portion.is_local AND portion.total <= 10000 THEN
			now := merged;
			now.source_id := NULL;
			now.part := NULL;
			now.cause := portion.cause;
			now.rows := portion.rows;
			now.vals := portion.vals;
		ELSE
			-- If other slices have keys, commit without a call, so that their workers can begin.
			PERFORM ruststream_internal.put_portion(plan.subscription_id, portion,
				CASE WHEN portion.is_first AND merged.lane = 'live' THEN merged ELSE later END);
		END IF;
	END LOOP;
	RETURN now;
END $$;

-- Put entries back, so that each gets a run of its own.
CREATE OR REPLACE FUNCTION ruststream_internal.put_apart(subscription_id integer, entries ruststream_internal.change[], lane text)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.log_put(subscription_id, ARRAY(
		SELECT ROW($1, $3, e.slice, clock_timestamp(), NULL, e.cause, greatest(e.attempt, 1), e.source_id, e.part, NULL, e.rows, e.vals, e.has_old)::ruststream_internal.change
		FROM unnest(entries) AS e));
END $$;

-- Return false if the texts of an entry are not valid for their types any more, as after the rename of an enum's label.
CREATE OR REPLACE FUNCTION ruststream_internal.is_readable(plan ruststream_internal.plan, entry ruststream_internal.change)
RETURNS boolean
LANGUAGE plpgsql
AS $$
BEGIN
	PERFORM ruststream_internal.probe('pg_catalog, pg_temp', format('SELECT count(c) FROM (%s) AS c', coalesce(
			plan.logged[array_position(plan.source_ids, entry.source_id)], ruststream_internal.logged_keys(plan))),
		plan.named, ARRAY[entry]);
	RETURN true;
EXCEPTION
	WHEN data_exception OR integrity_constraint_violation THEN
		RETURN false;
	WHEN OTHERS THEN
		RETURN true; -- that error may pass, so the entry fails like any other
END $$;

/*
 * Put back the entries for which a mapping or a call has failed.  Halve them until the cause is alone, which then waits.
 * Return true if that is a failure to count.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.retry(plan ruststream_internal.plan, slice ruststream_internal.slice, entries ruststream_internal.change[],
	error ruststream_internal.failure_history)
RETURNS boolean
LANGUAGE plpgsql
AS $$
DECLARE
	entry ruststream_internal.change := entries[1];
	other ruststream_internal.change := entries[1];
	rows integer := array_length(entry.vals, 1);
BEGIN
	-- If a column has got another type, the function's plans would expect the old one until the session ends.
	IF error.sqlstate = '42804' THEN
		DISCARD PLANS;
	END IF;
	IF cardinality(entries) > 1 THEN
		PERFORM ruststream_internal.put_apart(plan.subscription_id, entries, 'rest');
	ELSIF rows > 1 THEN
		entry.rows := rows / 2;
		other.rows := rows - entry.rows;
		entry.vals := entry.vals[:entry.rows];
		other.vals := other.vals[entry.rows + 1:];
		PERFORM ruststream_internal.put_apart(plan.subscription_id, ARRAY[entry, other], 'rest');
	ELSIF error.sqlstate IN ('40001', '40P01') AND entry.attempt < 3 THEN
		entry.attempt := entry.attempt + 1;
		PERFORM ruststream_internal.put_apart(plan.subscription_id, ARRAY[entry], 'rest');
	ELSIF NOT ruststream_internal.is_readable(plan, entry) THEN
		PERFORM ruststream_internal.log_refresh(plan.subscription_id, 'a recorded value is no longer valid for its type')
			WHERE ruststream_internal.log_lost(plan.subscription_id) IS NULL;
	ELSE
		error.row_id := ruststream_internal.failure_id(plan.relations[array_position(plan.source_ids, entry.source_id)], entry.vals);
		PERFORM ruststream_internal.log_fail(plan.subscription_id, slice, entry, error);
		RETURN true;
	END IF;
	RETURN false;
END $$;

-- Remove the keys of a run from what its function has recorded for its own subscription since the given time.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_own_changes(plan ruststream_internal.plan, slice ruststream_internal.slice, keys ruststream_internal.change, since timestamptz)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	entries ruststream_internal.change[];
	portion pg_catalog.record;
BEGIN
	-- The run's keys are the first entry in $1, and so are on both sides of EXCEPT.  A value must never become part of a statement.
	LOOP
		entries := ruststream_internal.log_take_own(plan.subscription_id, since);
		EXIT WHEN entries IS NULL;
		FOR portion IN SELECT * FROM ruststream_internal.portions(plan, format('SELECT *, ($1[1]).cause FROM (SELECT %s FROM (%s) AS k EXCEPT SELECT %s FROM %s) AS k',
			ruststream_internal.list('c%s', cardinality(plan.key_types)), ruststream_internal.logged_keys(plan),
			ruststream_internal.typed_key(plan.key_types),
			ruststream_internal.unpack('($1[1]).vals', cardinality(plan.key_types))), keys || entries, slice)
		LOOP
			PERFORM ruststream_internal.put_portion(plan.subscription_id, portion, entries[1]);
		END LOOP;
	END LOOP;
END $$;

/*
 * Choose the size of the next run from the duration of this call.  A call should take about 25 ms, so that a live change
 * waits no longer, and rows stay locked no longer.  A function of arrays may take long even for one key, for example
 * without an index.  Its calls may then take three times as long, or they would shrink to single keys.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resize(plan ruststream_internal.plan, slice ruststream_internal.slice, keys integer, duration interval)
RETURNS ruststream_internal.slice
LANGUAGE plpgsql IMMUTABLE
AS $$
DECLARE
	fitting pg_catalog.float8;
BEGIN
	IF plan.takes_arrays AND (keys = 1 OR duration < slice.shortest) THEN
		slice.shortest := duration;
	END IF;
	fitting := keys * date_part('epoch', least(greatest(interval '25 ms', slice.shortest * 3), plan.timeout / 2)) / greatest(date_part('epoch', duration), 1e-6);
	IF keys >= slice.size OR fitting < keys THEN
		slice.size := greatest(least(fitting, keys * 10, 1000), 1);
	END IF;
	RETURN slice;
END $$;

-- Give the named settings these values until the transaction ends.  Return the former values of those that have changed.
CREATE OR REPLACE FUNCTION ruststream_internal.apply_settings(names text[], settings jsonb)
RETURNS jsonb
LANGUAGE plpgsql
AS $$
DECLARE
	former pg_catalog.jsonb := '{}';
	name pg_catalog.text;
BEGIN
	FOREACH name IN ARRAY names LOOP
		IF settings ->> name <> current_setting(name) THEN
			former := former || jsonb_build_object(name, current_setting(name));
			PERFORM set_config(name, settings ->> name, true);
		END IF;
	END LOOP;
	RETURN former;
END $$;

/*
 * Do a run with the entries that it has taken.  Return the number of keys that are done, whether a failure was recorded, and
 * the error.  The error of a mapping or a call ends the run, but not its transaction.  A cancel of the session is raised.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.run_keys(plan ruststream_internal.plan, run ruststream_internal.run,
	OUT done integer, OUT has_failed boolean, OUT error ruststream_internal.failure_history)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	slice ruststream_internal.slice := run.slice;
	former pg_catalog.jsonb := ruststream_internal.apply_settings(plan.setting_names, plan.settings);
	is_derived CONSTANT boolean := (plan.derived).target IS NOT NULL;
	cause pg_catalog.text;
	entries ruststream_internal.change[] := run.entries;
	entry ruststream_internal.change;
	keys ruststream_internal.change;
	began pg_catalog.timestamptz;
BEGIN
	done := 0;
	has_failed := false;
	-- A new source or a refresh may come from a definition that has committed after the plan was made.
	FOREACH entry IN ARRAY entries LOOP
		CONTINUE WHEN (entry.source_id IS NULL OR entry.source_id = ANY (plan.source_ids) AND entry.vals IS NOT NULL)
			AND run.version IS NOT DISTINCT FROM (plan.derived).version;
		PERFORM ruststream_internal.check_plan(plan);
		EXIT;
	END LOOP;
	FOR step IN 1 .. 2 LOOP
		BEGIN
			IF step = 1 AND is_derived THEN
				keys := ruststream_internal.map_derived(plan, run);
			ELSIF step = 1 THEN
				keys := ruststream_internal.map(plan, run);
			ELSE
				-- The statement for all keys replaces the waiting entries.  If it fails, they must stay, or new changes would starve them.
				IF keys.vals = '{}' THEN
					keys.cause := least(keys.cause, ruststream_internal.log_take_all(plan.subscription_id, 'all'));
				END IF;
				-- The triggers copy this to the changes that the function causes, so that wait_for waits for them too.
				cause := set_config('ruststream_session.cause', keys.cause::text, true);
				entries := ARRAY[keys];
				began := clock_timestamp();
				-- Check deferred constraints here, so that a key is blamed for them.
				PERFORM ruststream_internal.call_function(
					CASE keys.vals WHEN '{}' THEN plan.whole_call ELSE plan.call END || CASE WHEN run.is_inline THEN '' ELSE '; SET CONSTRAINTS ALL IMMEDIATE' END,
					keys.vals, coalesce(plan.settings ->> 'search_path', ''), plan.timeout, plan.named);
				done := keys.rows;
			END IF;
		EXCEPTION
			WHEN OTHERS OR query_canceled OR assert_failure THEN
				IF SQLSTATE = '57014' AND SQLERRM !~ '^the (handler|delivery) was cancelled' THEN
					RAISE;
				END IF;
				GET STACKED DIAGNOSTICS error.sqlstate = RETURNED_SQLSTATE, error.message = MESSAGE_TEXT, error.detail = PG_EXCEPTION_DETAIL,
					error.hint = PG_EXCEPTION_HINT, error.context = PG_EXCEPTION_CONTEXT;
				error.context := nullif(regexp_replace(error.context, E'(^|\n)[^\n]*(FROM \\(SELECT DISTINCT v\\.c1|ruststream_internal\\.|SQL statement "\n).*', ''), '');
				-- An object in the statements may have been renamed since the plan was checked.
				IF error.sqlstate IN ('42704', '40001') AND NOT run.is_inline THEN
					PERFORM ruststream_internal.check_plan(plan);
				END IF;
				IF is_derived THEN
					entries := ruststream_internal.widen(plan, entries, step = 1, error);
				END IF;
				IF run.is_inline AND entries IS NOT NULL THEN
					RAISE;
				END IF;
				has_failed := entries IS NOT NULL AND ruststream_internal.retry(plan, slice, entries, error);
				done := 0;
				EXIT;
		END;
		EXIT WHEN keys.vals IS NULL;
	END LOOP;

	IF done > 0 AND keys.vals <> '{}' THEN
		slice := ruststream_internal.resize(plan, slice, done, clock_timestamp() - began);
	ELSIF error.sqlstate = '57014' THEN
		slice.size := greatest(keys.rows / 4, 1);
	END IF;
	IF began IS NOT NULL AND keys.lane = 'live' THEN
		slice.live_at := clock_timestamp();
	END IF;
	IF run.is_inline OR ruststream_internal.log_release(plan.subscription_id, slice, CASE WHEN done > 0 THEN keys.vals END, began) THEN
		PERFORM ruststream_internal.drop_own_changes(plan, slice, keys, began) WHERE done > 0 AND NOT is_derived;
	END IF;
	IF run.is_inline THEN
		PERFORM ruststream_internal.apply_settings(plan.setting_names, former), set_config('ruststream_session.cause', '', true);
	END IF;
END $$;
