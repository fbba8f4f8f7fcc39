/*
 * verify: compare a derived table with its view, while writers and runs continue.
 *
 * In any snapshot, a key whose rows differ because of a change is in the log, or a mapping of all waiting entries finds
 * it (derive_run.sql).  An entry that a run has taken remains visible until that run commits.  So one statement compares
 * a portion of the keys and subtracts the waiting ones.  The functions that it calls are stable, so they have its snapshot.
 */

-- Return the entries of a subscription, or NULL if they have more than "most" rows.
CREATE OR REPLACE FUNCTION ruststream_internal.log_entries(subscription_id integer, most integer)
RETURNS ruststream_internal.change[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET jit = off
AS $$
BEGIN
	IF (SELECT sum(c.rows) FROM ruststream_internal.change AS c WHERE c.subscription_id = $1) > most THEN
		RETURN NULL;
	END IF;
	RETURN ARRAY(SELECT c FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.lane <> 'lost');
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.refuse_verify(plan ruststream_internal.plan, reason text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE object_not_in_prerequisite_state USING MESSAGE = format('table %s has not caught up with its view', (plan.derived).target), DETAIL = reason,
		HINT = format('Run CALL ruststream.wait_for(%L), and verify again.', (ruststream_internal.identify(plan.subscription_id)).name);
END $$;

-- Return the run keys that wait, as texts.  Raise an error if they are unknown, or too many to find them again for each portion.
CREATE OR REPLACE FUNCTION ruststream_internal.waiting_keys(plan ruststream_internal.plan)
RETURNS TABLE (vals text[])
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	most CONSTANT integer := 100000;
	entries ruststream_internal.change[] := ruststream_internal.log_entries(plan.subscription_id, most);
	source_ids integer[] := ARRAY(SELECT DISTINCT e.source_id FROM unnest(entries) AS e WHERE e.source_id IS NOT NULL);
	key pg_catalog.text := ruststream_internal.list('c%s', cardinality(plan.key_types));
	query pg_catalog.text := format('SELECT ARRAY[%s] FROM (SELECT DISTINCT %s FROM (%s) AS k (%2$s, cause) LIMIT %4$s) AS k',
		ruststream_internal.list('ruststream_internal.portable_text(c%s)', cardinality(plan.key_types)), key,
		ruststream_internal.with_old_rows(plan, source_ids) || ruststream_internal.keys_of(plan, entries), most + 1);
	keys bigint;
BEGIN
	PERFORM ruststream_internal.refuse_verify(plan, 'Rows differ, and a refresh of all keys waits.') WHERE ruststream_internal.wants_all(plan, coalesce(entries, '{}'));
	BEGIN
		PERFORM set_config('search_path', plan.settings ->> 'search_path', true) WHERE (source_ids <@ plan.traced_ids) IS NOT TRUE;
		RETURN QUERY EXECUTE query USING entries;
		GET DIAGNOSTICS keys = ROW_COUNT;
		PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	EXCEPTION
		WHEN OTHERS THEN
			PERFORM ruststream_internal.refuse_verify(plan, format('Rows differ, and the keys of the waiting changes cannot be found: %s.', SQLERRM));
	END;
	PERFORM ruststream_internal.refuse_verify(plan, format('Rows differ, and more than %s changes or keys wait.', most)) WHERE entries IS NULL OR keys > most;
END $$;

/*
 * Return the statement that compares the rows of the run keys in $1, or all rows.  $2 is the plan.  It returns the columns
 * of differing_rows, and maps the waiting entries only if a row differs.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.comparison(plan ruststream_internal.plan, is_whole boolean)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	d CONSTANT ruststream_internal.derived := plan.derived;
	width CONSTANT integer := cardinality(d.run_key);
	key pg_catalog.text[] := ARRAY(SELECT format('coalesce(s.v%s, s.t%s)', array_position(d.columns, k.name), k.n) FROM unnest(d.key) WITH ORDINALITY AS k (name, n));
BEGIN
	RETURN format($statement$
		WITH k AS MATERIALIZED (SELECT %1$s FROM %2$s),
		differing (key, difference, %3$s) AS MATERIALIZED (
			SELECT (ARRAY[%4$s])%5$s::pg_catalog.text,
				CASE WHEN s.copies IS NULL THEN 'extra' WHEN s.copies OPERATOR(pg_catalog.>) 1 THEN 'duplicate' WHEN s.t1 IS NULL THEN 'missing'
					ELSE (SELECT pg_catalog.concat('differs in ', pg_catalog.array_to_string(ARRAY[%6$s], ', ')) FROM %7$s AS t WHERE %8$s) END, %9$s
			FROM (%10$s OFFSET 0) AS s)
		SELECT DISTINCT ON (%3$s, key) key, difference, ARRAY[%11$s], is_waiting FROM (
			SELECT *, pg_catalog.bool_or(key IS NULL) OVER (PARTITION BY %3$s) AS is_waiting
			FROM (TABLE differing UNION ALL SELECT NULL, NULL, %12$s FROM ruststream_internal.waiting_keys($2) AS w WHERE EXISTS (TABLE differing)) AS u) AS u
		WHERE key IS NOT NULL ORDER BY %3$s, key $statement$,
		ruststream_internal.typed_key(plan.key_types), ruststream_internal.unpack('$1', width), ruststream_internal.list('c%s', width),
		ruststream_internal.list('ruststream_internal.portable_text(%2$s)', cardinality(key), key), CASE cardinality(key) WHEN 1 THEN '[1]' END,
		ruststream_internal.list('CASE WHEN pg_catalog.record_image_ne(ROW(s.v%1$s), ROW(t.%2$I)) THEN %2$L END', cardinality(d.columns), d.columns::text[]),
		d.target, ruststream_internal.key_matches(d, d.key, 't', 's.t%s::%s'),
		ruststream_internal.list('%2$s', width, ARRAY(SELECT format('%s::%s', key[array_position(d.key, r.name)], r.type) FROM unnest(d.run_key, plan.key_types) AS r (name, type))),
		ruststream_internal.differences(d, is_whole), ruststream_internal.list('ruststream_internal.portable_text(c%s)', width),
		ruststream_internal.typed_key(plan.key_types, 'w.vals[%s]'));
END $$;

/*
 * Return the rows that differ.  is_waiting is true if a run for that key is still to come.
 *
 * List the keys once, and compare 10,000 at a time in the way that runs do.  A range of keys would not do, because the
 * planner does not copy an inequality across a join.  If a key may read a whole table, use one statement, which spills to disk.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.differing_rows(plan ruststream_internal.plan)
RETURNS TABLE (key text, difference text, run_key text[], is_waiting boolean)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET row_security = off
SET jit = off
AS $$
DECLARE
	is_whole boolean := (plan.derived).reads_whole
		OR EXISTS (SELECT FROM unnest(ruststream_internal.log_sources(plan.subscription_id)) AS s WHERE num_nonnulls(s.missing_index, s.advice) > 0);
	statement pg_catalog.text := ruststream_internal.comparison(plan, is_whole);
	all_keys pg_catalog.text := ruststream_internal.queried_keys(plan, NULL, plan.all_keys, 'NULL::pg_catalog.xid8');
	slice ruststream_internal.slice;
	portion pg_catalog.record;
	keys pg_catalog.text[];
BEGIN
	SELECT 0, 1, 1000 INTO slice.number, slice.slices, slice.size;
	PERFORM set_config('search_path', plan.settings ->> 'search_path', true);
	IF is_whole THEN
		RETURN QUERY EXECUTE statement USING keys, plan;
		RETURN;
	END IF;
	FOR portion IN SELECT p.vals, pg_catalog.lead(false, 1, true) OVER () OR pg_catalog.mod(p.ordinality, 10) OPERATOR(pg_catalog.=) 0 AS is_last
		FROM ruststream_internal.portions(plan, all_keys, '{}', slice) WITH ORDINALITY AS p
	LOOP
		keys := pg_catalog.array_cat(keys, portion.vals);
		CONTINUE WHEN NOT portion.is_last;
		RETURN QUERY EXECUTE statement USING keys, plan;
		keys := NULL;
	END LOOP;
END $$;

-- Return the plan of a derived table, and lock its view and tables.  Raise an error unless the caller can verify it now.
CREATE OR REPLACE FUNCTION ruststream_internal.plan_verify(target regclass)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql
AS $$
DECLARE
	id integer;
	plan ruststream_internal.plan;
BEGIN
	BEGIN
		id := ruststream_internal.follower(ruststream_internal.name_for(target));
	EXCEPTION
		WHEN undefined_object OR duplicate_object THEN
			RAISE wrong_object_type USING MESSAGE = format('%s is not a derived table', coalesce(target::text, 'NULL')), HINT = 'Name a table that ruststream.derive has returned.';
	END;
	PERFORM ruststream_internal.function_of(id), ruststream_internal.refuse_superuser(id), ruststream_internal.log_check(id);
	-- A snapshot does not hide a later TRUNCATE or a replaced view, but it would hide their entries.
	EXECUTE format('LOCK TABLE %s, %s IN ACCESS SHARE MODE', (ruststream_internal.log_derived(id)).view, target);
	PERFORM ruststream_internal.flush_changes();
	PERFORM ruststream_internal.log_follow(id) WHERE NOT current_setting('transaction_read_only')::boolean;
	plan := ruststream_internal.make_plan(id);
	PERFORM ruststream_internal.refuse_verify(plan, 'The columns of the view or the table have changed.')
		WHERE (plan.derived).columns <> ruststream_internal.columns_of((plan.derived).view) OR NOT (plan.derived).columns <@ ruststream_internal.columns_of(target);
	RETURN plan;
END $$;

/*
 * verify: return the keys whose rows differ between a derived table and its view.  Notices count the differing rows that
 * were skipped because their keys wait or keep failing, and the rows of the view that have a NULL in the key.
 *
 *	repair		also refresh these keys, after the commit
 *	key			written as in ruststream.failure
 *	difference	'missing', 'extra', 'duplicate' (in the view), or 'differs in' and the columns
 *
 * Only members of the subscription's owner may call it.  Errors: 42809 not a derived table, 42501, 55000 rows differ while
 * a refresh or very many changes wait, and the reason if the subscription is broken.
 */
CREATE OR REPLACE FUNCTION ruststream.verify(target regclass, repair boolean DEFAULT false)
RETURNS TABLE (key text, difference text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	plan ruststream_internal.plan := ruststream_internal.plan_verify(target);
	former pg_catalog.jsonb := ruststream_internal.apply_settings(plan.setting_names, plan.settings);
	keyless bigint := ruststream_internal.probe(plan.settings ->> 'search_path', format('SELECT pg_catalog.count(*) FROM %s AS v WHERE %s', (plan.derived).view,
		(SELECT string_agg(format('v.%I IS NULL', k), ' OR ') FROM unnest((plan.derived).key) AS k)));
	skipped bigint := 0;
	entry ruststream_internal.change := ROW(plan.subscription_id, 'bulk', -1, clock_timestamp(), NULL, NULL, 0, NULL, NULL, NULL, 0, NULL, false);
	r pg_catalog.record;
BEGIN
	FOR r IN SELECT * FROM ruststream_internal.differing_rows(plan) LOOP
		-- No run can fix a duplicate.
		IF r.is_waiting AND r.difference <> 'duplicate' THEN
			skipped := skipped + 1;
			CONTINUE;
		END IF;
		key := r.key;
		difference := r.difference;
		RETURN NEXT;
		CONTINUE WHEN repair IS NOT TRUE OR r.is_waiting;
		IF entry.rows = 1000 THEN
			PERFORM ruststream_internal.log_put(plan.subscription_id, ARRAY[entry]);
			entry.vals := NULL;
		END IF;
		entry.cause := pg_current_xact_id();
		entry.vals := entry.vals || ARRAY[r.run_key];
		entry.rows := array_length(entry.vals, 1);
	END LOOP;
	PERFORM ruststream_internal.log_put(plan.subscription_id, ARRAY[entry]) WHERE entry.rows > 0;
	PERFORM ruststream_internal.apply_settings(plan.setting_names, former);

	IF skipped > 0 THEN
		RAISE NOTICE 'differing rows that were skipped because their keys wait or keep failing: %', skipped USING HINT = 'Look for failing keys in ruststream.failure.';
	END IF;
	IF keyless > 0 THEN
		RAISE NOTICE 'rows of view % that are left out because of a NULL in the key: %', (plan.derived).view, keyless
			USING HINT = 'Replace NULL in the view if you need these rows.';
	END IF;
END $$;
