/*
 * Keep the searches for leases from reading the ended rows that an old snapshot keeps in the indexes.
 *
 * The memo "floor" says which due times the open tasks can have: none is due before the floor, and for each recent
 * priority they lie in a few ranges.  The last range has no end, and begins at the horizon or earlier.  The others hold
 * the tasks that have stayed behind, because they run for long or wait for their key.  A search reads only the ranges.
 * The memo knows nothing of leases, so a task whose lease has expired is found at once.
 *
 * A survey reads the ranges in one snapshot, and writes narrower ones.  A task that it could not see is still found:
 *
 *	1	If its writer had no transaction id at the previous survey, the task is due after the horizon, because the
 *		default of retry_after reads the clock at most floor_margin() before the INSERT gets that id.
 *	2	Otherwise the survey's snapshot lists the writer, and so does the memo, with the horizon that held before.  A
 *		reader that sees the end of that writer searches from there.
 *	3	If we write an earlier due time, note_due() adds it to the table "backdated", and readers search there too.
 *
 * So each version of the memo is true in each later snapshot, and all sessions can share it.  It hides only a row that
 * a user has written with a past due time.  A full survey ignores the ranges, and finds such a row within a minute.  It
 * also counts the dead index entries.  If these are few, there is no memo.
 */

CREATE OR REPLACE FUNCTION ruststream_internal.floor_margin()
RETURNS interval
LANGUAGE sql IMMUTABLE
AS $$
SELECT interval '500 ms';
$$;

/*
 * Return a number for the set of rows that a subscription's memo describes, or NULL if it can have no floor.  The
 * number changes with a restore, after which the memo's transaction ids mean nothing.
 *
 * A trigger or another default could break rule 1, and a policy could hide rows from the role that surveys.  The
 * fingerprint covers all these conditions.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.floor_scope(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS bigint
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = off
AS $$
BEGIN
	RETURN (
		SELECT hashtextextended(concat_ws(' ', s.system_identifier, s.database, s.catalog, c.oid, due.attnum,
			priority.attnum, queue.processed_at_column, queue.partition_key_column, queue.group_column,
			coalesce(s.group_name, s.name)) COLLATE "C", 0)
		FROM pg_class AS c
			JOIN pg_attribute AS priority ON priority.attrelid = c.oid AND priority.attname = queue.priority_column
			JOIN pg_attribute AS due ON due.attrelid = c.oid AND due.attname = queue.retry_after_column
			JOIN pg_attrdef AS d ON d.adrelid = c.oid AND d.adnum = due.attnum
		WHERE c.oid = queue.relation AND NOT c.relrowsecurity AND priority.attnotnull AND due.attnotnull
			AND due.atttypmod <> 0 AND pg_get_expr(d.adbin, c.oid) = 'clock_timestamp()'
			AND ruststream_internal.allows_sets(queue));
END $$;

-- This runs as the owner, because a publisher has no privileges on our tables.  A false row can only widen a search.
CREATE OR REPLACE FUNCTION ruststream_internal.record_backdated(queue regclass, due timestamptz, group_name text)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- Only a subscription that surveys deletes these rows.
	INSERT INTO ruststream_internal.backdated (subscription_id, writer, due)
	SELECT s.id, pg_current_xact_id(), $2 FROM ruststream_internal.subscription AS s
	WHERE s.queue = $1 AND ($3 IS NULL OR coalesce(s.group_name, s.name) IN ($3, '*'))
		AND ruststream_internal.floor_scope(s, ruststream_internal.queue_of($1)) IS NOT NULL;
END $$;

/*
 * Rule 3.  Call this in each transaction that gives a leased queue's row this due time, or moves it in the index.
 * Without the row's group, all subscriptions of the queue search there.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.note_due(queue regclass, due timestamptz, group_name text DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM pg_current_xact_id(); -- before reading the clock, for rules 1 and 2
	IF due < clock_timestamp() - ruststream_internal.floor_margin() THEN
		PERFORM ruststream_internal.record_backdated(queue, due, group_name);
	END IF;
END $$;

-- Return the memo, or NULL if there is none that can be trusted.  The clock may have been set back.
CREATE OR REPLACE FUNCTION ruststream_internal.recall_floor(subscription_id integer, scope bigint)
RETURNS ruststream_internal.floor
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	memo ruststream_internal.floor := ruststream_internal.recall(subscription_id, 'floor')::ruststream_internal.floor;
BEGIN
	IF memo.scope = scope AND clock_timestamp() BETWEEN memo.surveyed_at AND memo.full_survey_at + interval '10 s'
		AND memo.next_writer <= pg_snapshot_xmax(pg_current_snapshot())
	THEN
		RETURN memo;
	END IF;
	RETURN NULL;
END $$;

-- Rules 2 and 3.  Return the due times of the tasks that the caller's snapshot sees, but that the memo's did not.
CREATE OR REPLACE FUNCTION ruststream_internal.late_times(subscription_id integer, memo ruststream_internal.floor)
RETURNS tstzmultirange
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	margin CONSTANT interval := ruststream_internal.floor_margin();
	snapshot pg_catalog.pg_snapshot := pg_current_snapshot();
	first_writer pg_catalog.xid8 := memo.next_writer;
	times pg_catalog.tstzmultirange := '{}';
BEGIN
	FOR i IN 1 .. cardinality(memo.writers) LOOP
		IF pg_visible_in_snapshot(memo.writers[i], snapshot) THEN
			times := times + multirange(tstzrange(memo.writer_horizons[i], 'infinity', '[]'));
			first_writer := least(first_writer, memo.writers[i]);
		END IF;
	END LOOP;
	-- A column such as timestamptz(3) has rounded the times.  A publisher chooses them, so they must not overflow.
	RETURN times + coalesce((
		SELECT multirange(tstzrange(
			CASE WHEN min(b.due) > '0001-01-01' THEN min(b.due) - margin ELSE '-infinity' END,
			CASE WHEN max(b.due) < '9999-01-01' THEN max(b.due) + margin ELSE 'infinity' END, '[]'))
		FROM ruststream_internal.backdated AS b
		WHERE b.subscription_id = $1 AND b.writer >= first_writer HAVING count(*) > 0), '{}');
END $$;

-- Return the one range that holds all rows.
CREATE OR REPLACE FUNCTION ruststream_internal.whole_range()
RETURNS ruststream_internal.search_range
LANGUAGE sql IMMUTABLE
AS $$
SELECT '(-9223372036854775808,9223372036854775807,-infinity,infinity)'::ruststream_internal.search_range;
$$;

/*
 * Return the ranges that hold all open tasks of the caller's snapshot, in claim order.  The first range begins at the
 * floor.  The priorities that the memo does not list have only that bound, so they cost index pages, but no rows.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.search_ranges(subscription_id integer, scope bigint)
RETURNS ruststream_internal.search_range[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	memo ruststream_internal.floor := ruststream_internal.recall_floor(subscription_id, scope);
	rest ruststream_internal.search_range := ruststream_internal.whole_range();
	ranges ruststream_internal.search_range[];
	late pg_catalog.tstzmultirange;
	priority bigint;
	times pg_catalog.tstzrange;
BEGIN
	IF memo.scope IS NULL THEN
		RETURN ARRAY[rest];
	END IF;
	late := ruststream_internal.late_times(subscription_id, memo);
	rest.first_due := least(memo.floor, lower(late));
	FOR priority, times IN
		SELECT m.priority, unnest(m.times + late) FROM unnest(memo.priorities, memo.times) AS m (priority, times)
		ORDER BY 1, 2
	LOOP
		IF rest.first_priority < priority THEN
			ranges := ranges || ROW(
				rest.first_priority, priority - 1, rest.first_due, rest.last_due)::ruststream_internal.search_range;
		END IF;
		ranges := ranges || ROW(priority, priority, lower(times), upper(times))::ruststream_internal.search_range;
		rest.first_priority := priority + 1;
	END LOOP;
	RETURN ranges || rest;
END $$;

/*
 * The function first_N: return the first open row after a priority and due time, and the end of its range.  A caller
 * reads the rows of that priority up to last_due, and then calls again.  With a key, only its rows count.
 *
 * A B-tree scan begins at the leading lower bounds.  Only a row comparison can stop it within a priority.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.first_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	r ruststream_internal.search_range;
	[[partition_key: ordering_group {ordering_group_type} := ordering_group_text;]]
BEGIN
	FOREACH r IN ARRAY ranges LOOP
		CONTINUE WHEN (r.last_priority, r.last_due) <= (after_priority, after_due);
		IF r.first_priority <= after_priority AND after_due = 'infinity' THEN
			r.first_priority := after_priority + 1;
		END IF;
		IF ordering_group_text IS NULL THEN
			SELECT {order_values} INTO priority, due, id FROM {table} AS q
				WHERE {own_rows} AND q.{priority} >= r.first_priority AND q.{retry_after} >= r.first_due
					AND (q.{priority}, q.{retry_after}) <= (r.last_priority, r.last_due)
				ORDER BY {order} LIMIT 1;
		[[partition_key: ELSE
			SELECT {order_values} INTO priority, due, id FROM {table} AS q
				WHERE {own_rows} AND q.{ordering_group} >= ordering_group
					AND q.{priority} >= r.first_priority AND q.{retry_after} >= r.first_due
					AND (q.{ordering_group}, q.{priority}, q.{retry_after}) <= (
						ordering_group, r.last_priority, r.last_due)
				{key_order} LIMIT 1;]]
		END IF;
		IF FOUND THEN
			last_due := r.last_due;
			RETURN;
		END IF;
	END LOOP;
END$template$::pg_catalog.text;
$$;

/*
 * Return a time before which no lease of this partition key ends.  The index of leases has dead entries, too.  A key's
 * leases count in all groups, so the ranges cannot tell this time.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lease_floor(subscription_id integer, scope bigint, key text)
RETURNS timestamptz
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	memo ruststream_internal.floor := ruststream_internal.recall_floor(subscription_id, scope);
BEGIN
	RETURN CASE WHEN key <> ALL (memo.expired_keys) THEN memo.lease_floor ELSE '-infinity' END;
END $$;

-- The function expired_N: return the partition keys that have a lease which has ended before this time.
CREATE OR REPLACE FUNCTION ruststream_internal.expired_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
BEGIN
	RETURN [[!partition_key: NULL]] [[partition_key: ARRAY(SELECT concat(q.{partition_key}) FROM {table} AS q
		WHERE {is_named} AND q.{partition_key} IS NOT NULL AND q.{locked_until} < lease_floor {unprocessed})]];
END$template$::pg_catalog.text;
$$;

/*
 * The function survey_N: return the due times of the open rows in these ranges.  After a thousand rows, the rest of
 * each range counts as occupied.  A last row without a priority stands for all that the function has not reached.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.survey_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	first pg_catalog.record;
	rows_left integer := 1000;
	reached pg_catalog.timestamptz;
	now pg_catalog.timestamptz := clock_timestamp();
BEGIN
	first := {first}(ranges, NULL, NULL);
	FOR i IN 1 .. cardinality(ranges) + 100 LOOP
		IF first.id IS NULL THEN
			RETURN;
		END IF;
		priority := first.priority;
		SELECT COALESCE(range_agg(tstzrange(r.due, r.due, '[]')), tstzmultirange()), max(r.due), rows_left - count(*)
			INTO times, reached, rows_left
			FROM (SELECT q.{retry_after} FROM {table} AS q
				WHERE {own_rows} AND q.{priority} = priority
					AND q.{retry_after} >= first.due AND q.{retry_after} <= LEAST(first.last_due, now)
				ORDER BY {order} LIMIT rows_left) AS r (due);
		IF rows_left = 0 THEN
			times := times + multirange(tstzrange(COALESCE(reached, first.due), first.last_due, '[]'));
		END IF;
		RETURN NEXT;
		first := {first}(ranges, priority, first.last_due);
	END LOOP;
	priority := NULL;
	times := multirange(tstzrange((ranges[1]).first_due, 'infinity', '[]'));
	RETURN NEXT;
END$template$::pg_catalog.text;
$$;

-- Return these times with only their largest gaps.  Each range costs each search a descent of the index.
CREATE OR REPLACE FUNCTION ruststream_internal.close_small_gaps(times tstzmultirange)
RETURNS tstzmultirange
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	span pg_catalog.tstzmultirange := multirange(range_merge(times));
BEGIN
	RETURN span - coalesce((SELECT range_agg(largest.gap) FROM (
		SELECT gap FROM unnest(span - times) AS gap WHERE upper(gap) > lower(gap) + interval '2 s'
		ORDER BY date_part('epoch', upper(gap)) - date_part('epoch', lower(gap)) DESC LIMIT 50) AS largest), '{}');
END $$;

-- Return the memo that follows "old".  This function is stable, so it sees the rows and the writers in one snapshot.
CREATE OR REPLACE FUNCTION ruststream_internal.survey(
	subscription_id integer, scope bigint, old ruststream_internal.floor, is_full boolean)
RETURNS ruststream_internal.floor
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	new ruststream_internal.floor := old;
	priorities bigint[];
	times pg_catalog.tstzmultirange[];
BEGIN
	new.scope := scope;
	new.surveyed_at := now(); -- this transaction has got its id later
	new.horizon := coalesce(old.surveyed_at - ruststream_internal.floor_margin(), '-infinity');
	new.next_writer := pg_snapshot_xmax(pg_current_snapshot());
	SELECT coalesce(array_agg(w.id), '{}'), array_agg(
			coalesce(old.writer_horizons[array_position(old.writers, w.id)], old.horizon, '-infinity'))
		INTO new.writers, new.writer_horizons
		FROM (SELECT pg_snapshot_xip(pg_current_snapshot()) UNION ALL SELECT pg_current_xact_id_if_assigned()) AS w (id)
		WHERE w.id IS NOT NULL;

	EXECUTE format('SELECT array_agg(r.priority), array_agg(r.times) FROM ruststream_internal.survey_%s($1) AS r',
			subscription_id)
		INTO priorities, times
		USING CASE WHEN is_full THEN ARRAY[ruststream_internal.whole_range()]
			ELSE ruststream_internal.search_ranges(subscription_id, scope) END;
	new.floor := least(new.horizon, (SELECT min(lower(t)) FROM unnest(times) AS t));
	-- List priority 0, and the nine others that have had a task last.  search_ranges() needs room around each.
	new.priorities := ARRAY(
		SELECT p.priority FROM unnest(0::bigint || priorities || old.priorities) WITH ORDINALITY AS p (priority, place)
		WHERE p.priority BETWEEN -9223372036854775807 AND 9223372036854775806
		GROUP BY p.priority ORDER BY min(p.place) LIMIT 10);
	new.times := ARRAY(
		SELECT ruststream_internal.close_small_gaps(multirange(tstzrange(new.horizon, 'infinity', '[]')) + coalesce((
			SELECT range_agg(r.times) FROM unnest(priorities, times) AS r (priority, times)
			WHERE r.priority = p.priority OR r.priority IS NULL), '{}'))
		FROM unnest(new.priorities) WITH ORDINALITY AS p (priority, place) ORDER BY p.place);
	RETURN new;
END $$;

-- Return a counter of the entries of a table's indexes that have led this session to no visible row.
CREATE OR REPLACE FUNCTION ruststream_internal.dead_entries_read(queue regclass)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT sum(pg_stat_get_xact_tuples_returned(i.indexrelid) - pg_stat_get_xact_tuples_fetched(i.indexrelid))
		FROM pg_index AS i WHERE i.indrelid = queue);
END $$;

-- Return the memo after a full survey, or NULL if searches are cheap without one.
CREATE OR REPLACE FUNCTION ruststream_internal.full_survey(
	subscription_id integer, queue regclass, scope bigint, old ruststream_internal.floor)
RETURNS ruststream_internal.floor
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	few_entries CONSTANT integer := 300;
	entries_per_second CONSTANT integer := 5000; -- the most that full surveys read, unless the minute demands more
	read_before bigint := ruststream_internal.dead_entries_read(queue);
	new ruststream_internal.floor;
BEGIN
	-- The survey will see the tasks of these rows.
	DELETE FROM ruststream_internal.backdated AS b WHERE b.subscription_id = $1;
	new := ruststream_internal.survey(subscription_id, scope, old, is_full => true);
	IF ruststream_internal.dead_entries_read(queue) - read_before <= few_entries THEN
		RETURN NULL;
	END IF;
	new.lease_floor := now();
	EXECUTE format('SELECT ruststream_internal.expired_%s($1)', subscription_id)
		INTO new.expired_keys USING new.lease_floor;
	new.full_survey_at := clock_timestamp() + make_interval(
		secs => least(1 + (ruststream_internal.dead_entries_read(queue) - read_before) / entries_per_second, 45));
	-- The first memo hides no task.  Count again for the second, because this scan has marked the entries that no
	-- snapshot needs.
	IF old.scope IS NULL THEN
		new.full_survey_at := now();
	END IF;
	RETURN new;
END $$;

/*
 * Create, renew or delete the memo, if that is due.  Return the pause until the next call.  The caller holds the lock
 * of the floor.  The settings make the memo's text readable for any session.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.renew_floor(subscription_id integer, queue regclass, scope bigint)
RETURNS interval
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET DateStyle = 'ISO'
SET TimeZone = 'UTC'
AS $$
DECLARE
	survey_interval CONSTANT interval := '250 ms';
	memo ruststream_internal.floor := ruststream_internal.recall_floor(subscription_id, scope);
BEGIN
	IF now() < memo.surveyed_at + survey_interval THEN
		RETURN least(memo.surveyed_at + survey_interval - now(), survey_interval);
	ELSIF now() < memo.full_survey_at THEN
		memo := ruststream_internal.survey(subscription_id, scope, memo, is_full => false);
	ELSE
		memo := ruststream_internal.full_survey(subscription_id, queue, scope, memo);
	END IF;
	IF memo.scope IS NOT NULL THEN
		PERFORM ruststream_internal.remember(subscription_id, 'floor', memo::text);
		RETURN survey_interval;
	END IF;
	PERFORM ruststream_internal.remember(subscription_id, 'floor', NULL);
	RETURN '2 s';
END $$;

/*
 * Each search calls this before it reads the ranges.  "scope" is that of floor_scope().  A session remembers the time
 * of its next look in a parameter, so a connection pooler can only cause additional looks.  Polls look later.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.raise_floor(
	subscription_id integer, queue regclass, scope bigint, is_poll boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	setting pg_catalog.text := 'ruststream_session.survey_after_' || subscription_id;
	survey_after double precision := nullif(current_setting(setting, true), '');
	pause interval;
BEGIN
	-- No pause is longer than two seconds, unless the clock was set back.
	IF survey_after - date_part('epoch', clock_timestamp()) BETWEEN (CASE WHEN is_poll THEN -5 ELSE 0 END) AND 2
		OR current_setting('transaction_isolation') <> 'read committed'
	THEN
		RETURN;
	END IF;
	-- The lock lets each survey see the previous memo, on which its horizon relies.
	IF pg_try_advisory_xact_lock(hashtext('ruststream.floor'), subscription_id) THEN
		pause := ruststream_internal.renew_floor(subscription_id, queue, scope);
		PERFORM set_config(setting, extract(epoch FROM clock_timestamp() + pause)::text, false);
	END IF;
END $$;
