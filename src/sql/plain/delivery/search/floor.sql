/*
 * Keep the searches for tasks from reading the ended rows that an old snapshot keeps in the indexes.
 *
 * The memo "floor" says which due times the open tasks can have: none is due before the floor, and for each recent
 * priority they lie in a few ranges.  The last range has no end, and begins at the horizon or earlier.  The others hold
 * the tasks that have stayed behind, because they run for long or wait for their key.  A search reads only the ranges.
 * The memo knows nothing of leases, so a task whose lease has expired is found at once.
 *
 * A survey reads the ranges in one snapshot, and writes narrower ones.  A task that it could not see is still found:
 *
 *	1	If its writer had no transaction id at the previous survey, the task is due after the horizon, or rule 3
 *		applies.  The triggers of backdated.sql compare the due time with the clock after the writer has got that id.
 *	2	Otherwise the survey's snapshot lists the writer, and so does the memo, with the horizon that held before.  A
 *		reader that sees the end of that writer searches from there.
 *	3	If the task is due earlier, the triggers add its time to the table "backdated", and readers search there too.
 *
 * So each version of the memo is true in each later snapshot, all sessions can share it, and any search may ignore it.
 * A full survey ignores the ranges, and counts the dead index entries.  If these are few, there is no memo.
 */

/*
 * Return a number for the set of rows that a subscription's memo describes, or NULL if it can have no floor.  The
 * number changes with a restore, after which the memo's transaction ids mean nothing, and with the triggers.
 *
 * A policy could hide rows from the role that surveys.  The fingerprint covers all these conditions.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.floor_scope(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS bigint
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	triggers pg_catalog.text := ruststream_internal.trigger_versions(queue);
BEGIN
	RETURN (
		SELECT hashtextextended(concat_ws(' ', s.system_identifier, s.database, s.catalog, c.oid, triggers,
			ruststream_internal.place_columns(queue), queue.partition_key_column, queue.locked_until_column,
			coalesce(s.group_name, s.name)) COLLATE "C", 0)
		FROM pg_class AS c
		WHERE c.oid = queue.relation AND triggers IS NOT NULL AND NOT c.relrowsecurity AND NOT c.relispartition
			AND queue.priority_column IS NOT NULL AND NOT queue.fifo);
END $$;

-- Return a sentence for status if a queue lacks its triggers, and vacuum has been held back for at least min_age.
CREATE OR REPLACE FUNCTION ruststream_internal.floor_problem(queue ruststream_internal.queue, min_age interval)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF NOT ruststream_internal.wants_floor(queue) OR ruststream_internal.trigger_versions(queue) IS NOT NULL THEN
		RETURN NULL;
	END IF;
	RETURN CASE WHEN ruststream_internal.vacuum_blocker(min_age) IS NOT NULL
		THEN 'an old snapshot slows down claims, because the queue''s triggers are missing or disabled: '
			|| 'repeat its create_queue or attach_queue' END;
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
	IF memo.scope = scope
		AND clock_timestamp() BETWEEN memo.surveyed_at AND memo.surveyed_at + ruststream_internal.floor_lifetime()
		AND memo.next_writer <= pg_snapshot_xmax(pg_current_snapshot())
	THEN
		RETURN memo;
	END IF;
	RETURN NULL;
END $$;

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

-- Rules 2 and 3.  Return the due times of the tasks that the caller's snapshot sees, but that the memo's did not.
CREATE OR REPLACE FUNCTION ruststream_internal.late_times(queue regclass, memo ruststream_internal.floor)
RETURNS tstzmultirange
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	snapshot pg_catalog.pg_snapshot := pg_current_snapshot();
	first_writer pg_catalog.xid8 := memo.next_writer;
	times pg_catalog.tstzmultirange := '{}';
	reported pg_catalog.tstzmultirange;
BEGIN
	FOR i IN 1 .. cardinality(memo.writers) LOOP
		IF pg_visible_in_snapshot(memo.writers[i], snapshot) THEN
			times := times + multirange(tstzrange(memo.writer_horizons[i], 'infinity', '[]'));
			first_writer := least(first_writer, memo.writers[i]);
		END IF;
	END LOOP;
	SELECT range_agg(b.times) INTO reported FROM ruststream_internal.backdated AS b
	WHERE b.queue = $1 AND b.writer >= first_writer;
	RETURN CASE WHEN reported IS NULL THEN times ELSE times + ruststream_internal.close_small_gaps(reported) END;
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
CREATE OR REPLACE FUNCTION ruststream_internal.search_ranges(subscription_id integer, queue regclass, scope bigint)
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
	late := ruststream_internal.late_times(queue, memo);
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
 * reads the rows of that priority up to last_due, and then calls again.
 *
 * With a key, only its rows count, and the result is only a lower bound for them.
 *
 * A B-tree scan can begin and stop at a column only if all earlier columns are compared for equality.  So a single
 * priority has its own statement.  The key is compared with an array, which leaves it in the order: see {of_key}.
 * Before PostgreSQL 17, an ordered scan can use an array only for its first column.  So after a group, the key is
 * compared with a range.  That scan cannot stop at the end of a range, and would pass the index pages of the key's
 * later ended rows.  So it runs only if the range has an open row of any key.
 *
 * The newest range begins with the rows that have just ended, and ends with the open ones.  So search it backward for
 * such a row.  Any other range may have very many ended rows at its end.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.first_template()
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
WITH key (in_array, in_range) AS (SELECT
	'AND q.{ordering_group} = ANY (ARRAY[ ordering_group ])',
	'AND (q.{ordering_group}, q.{priority}, q.{retry_after}) >= (ordering_group, priority, due)
		AND q.{ordering_group} <= ordering_group'),
search (template) AS (SELECT $template$
			IF r.first_priority = r.last_priority THEN
				SELECT {order_values} INTO priority, due, id FROM {table} AS q
					WHERE {own_rows} %1$s AND q.{priority} = r.first_priority
						AND q.{retry_after} >= r.first_due AND q.{retry_after} <= r.last_due
					%2$s LIMIT 1;
			ELSE
				SELECT {order_values} INTO priority, due, id FROM {table} AS q
					WHERE {own_rows} %1$s AND q.{priority} >= r.first_priority AND q.{priority} <= r.last_priority
						AND q.{retry_after} >= r.first_due
					%2$s LIMIT 1;
			END IF;$template$),
newest (has_open_row) AS (SELECT $template$
			r.first_priority = r.last_priority AND r.first_due > (now() - interval '2 s') AND (
				SELECT true FROM {table} AS q
				WHERE {own_rows} AND q.{priority} = r.first_priority
					AND q.{retry_after} >= r.first_due AND q.{retry_after} <= LEAST(r.last_due, now())
				ORDER BY q.{retry_after} DESC, q.{id} DESC LIMIT 1)$template$)
SELECT $template$
DECLARE
	r ruststream_internal.search_range;
	[[partition_key: ordering_group {ordering_group_type} := ordering_group_text;]]
BEGIN
	-- Without a floor, the caller's own scan is cheaper than two.
	IF ordering_group_text IS NOT NULL AND cardinality(ranges) = 1 THEN
		priority := (ranges[1]).first_priority;
		due := (ranges[1]).first_due;
		RETURN;
	END IF;
	FOREACH r IN ARRAY ranges LOOP
		CONTINUE WHEN (r.last_priority, r.last_due) <= (after_priority, after_due);
		IF r.first_priority <= after_priority AND after_due = 'infinity' THEN
			r.first_priority := after_priority + 1;
		END IF;
		IF ordering_group_text IS NULL THEN $template$ || format(s.template, '', 'ORDER BY {order}') || $template$
		[[partition_key: ELSE $template$
			|| CASE WHEN current_setting('server_version_num')::integer >= 170000
				THEN format(s.template, k.in_array, '{key_order}')
				ELSE format('[[!group: %s ]] [[group:
					IF %s THEN
						priority := r.first_priority;
						due := r.first_due;
					ELSE %s
						CONTINUE WHEN NOT FOUND;
					END IF; %s ]]',
					format(s.template, k.in_array, '{key_order}'), n.has_open_row,
					format(s.template, '', 'ORDER BY {order}'), format(s.template, k.in_range, '{key_order}')) END
			|| $template$ ]]
		END IF;
		IF FOUND THEN
			last_due := r.last_due;
			RETURN;
		END IF;
	END LOOP;
	-- A null bound would not keep a scan from reading all entries of the key.
	IF ordering_group_text IS NOT NULL THEN
		priority := r.last_priority;
		due := r.last_due;
	END IF;
END$template$
FROM key AS k, search AS s, newest AS n;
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
	[[lease: [[partition_key: RETURN ARRAY(SELECT concat(q.{partition_key}) FROM {table} AS q
		WHERE {is_named} AND q.{partition_key} IS NOT NULL AND q.{locked_until} < lease_floor {unprocessed});]] ]]
	RETURN NULL;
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

-- Return the memo that follows "old".  This function is stable, so it sees the rows and the writers in one snapshot.
CREATE OR REPLACE FUNCTION ruststream_internal.survey(
	subscription_id integer, queue regclass, scope bigint, old ruststream_internal.floor, is_full boolean)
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
			ELSE ruststream_internal.search_ranges(subscription_id, queue, scope) END;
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
		FROM pg_index AS i WHERE i.indrelid = ANY (ruststream_internal.tree(queue)));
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
	PERFORM ruststream_internal.forget_backdated(queue);
	new := ruststream_internal.survey(subscription_id, queue, scope, old, is_full => true);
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
 * Create, renew or delete the memo, if that is due.  Return the pause until the next call, or NULL if there is no memo.
 * The caller holds the lock of the floor.  The settings make the memo's text readable for any session.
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
		memo := ruststream_internal.survey(subscription_id, queue, scope, memo, is_full => false);
	ELSE
		memo := ruststream_internal.full_survey(subscription_id, queue, scope, memo);
	END IF;
	IF memo.scope IS NOT NULL THEN
		PERFORM ruststream_internal.remember(subscription_id, 'floor', memo::text);
		RETURN survey_interval;
	END IF;
	PERFORM ruststream_internal.remember(subscription_id, 'floor', NULL);
	RETURN NULL;
END $$;

/*
 * Return true if this session should have called raise_floor() at least delay_ms ago.  It remembers the time of its
 * next look in a parameter, so a connection pooler can only cause additional looks.  No pause is longer than two
 * seconds, unless the clock was set back.  This function has no SET clause, so that it is inlined.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.look_is_due(subscription_id integer, delay_ms bigint)
RETURNS boolean
LANGUAGE sql
RETURN (int8range(-delay_ms, 2000, '[]') @> (
	nullif(current_setting('ruststream_session.look_after_' || subscription_id::text, true), '')::bigint
		- (1000 * date_part('epoch', clock_timestamp()))::bigint)) IS NOT TRUE;

/*
 * Look whether the memo must be created, renewed or deleted, and do that.  "scope" is that of floor_scope().  Until
 * its next look, a session that has found no memo does not search for one.  Only read committed can survey.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.raise_floor(subscription_id integer, queue regclass, scope bigint)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	has_floor pg_catalog.text := 'ruststream_session.has_floor_' || subscription_id;
	pause interval; -- NULL if there is no memo
BEGIN
	IF current_setting('transaction_isolation') <> 'read committed' THEN
		PERFORM set_config(has_floor, '', false);
		RETURN;
	ELSIF scope IS NULL THEN
		pause := NULL;
	-- The lock lets each survey see the previous memo, on which its horizon relies.
	ELSIF pg_try_advisory_xact_lock(hashtext('ruststream.floor'), subscription_id) THEN
		pause := ruststream_internal.renew_floor(subscription_id, queue, scope);
	ELSE
		pause := '250 ms';
	END IF;
	PERFORM ruststream_internal.keep(has_floor, (pause IS NOT NULL)::text),
		ruststream_internal.keep('ruststream_session.look_after_' || subscription_id,
			floor(1000 * extract(epoch FROM clock_timestamp() + coalesce(pause, '2 s')))::text);
END $$;
