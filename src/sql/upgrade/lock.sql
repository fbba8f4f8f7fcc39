/*
 * Take all locks of an update: those of our tables and views, and those of the attached tables to which reopening.sql
 * will add a trigger, or retry_index.sql an index.  This waits for the running deliveries, and keeps new ones from
 * starting.  Only the routines of the old version exist yet.
 *
 * Sessions lock these tables in any order, so we must not wait long for one while we hold another.  Wait long only for
 * the first lock.  If a later one is busy, release all, and begin the next round with it.  A reader of a view locks the
 * view before its tables, so all views come first if one was busy.
 *
 * Two busy tables are never free together, so the later locks must outlast a usual transaction.  But a session may have
 * waited for us since the round began.  So they give way before its deadlock_timeout, or after 50 ms if that is later.
 */
DO $$
DECLARE
	schemas pg_catalog.oid[] := ARRAY['ruststream'::regnamespace, 'ruststream_internal'::regnamespace];
	callers_timeout pg_catalog.text := current_setting('lock_timeout');
	deadline pg_catalog.timestamptz := clock_timestamp() + nullif(callers_timeout::interval, '0');
	patience pg_catalog.interval := current_setting('deadlock_timeout')::interval * 0.7;
	round_end pg_catalog.timestamptz;
	awaited pg_catalog.regclass := 'ruststream_internal.subscription';
	views_first boolean := false;
	locking pg_catalog.record;
BEGIN
	LOOP
		BEGIN
			round_end := least(clock_timestamp() + patience, deadline);
			FOR locking IN
				SELECT c.oid::regclass AS name, c.relkind = 'v' AS is_view, c.relnamespace = ANY (schemas) AS is_ours,
					c.oid = awaited OR c.relkind = 'v' AND views_first AS waits
				FROM pg_class AS c
				WHERE c.oid = awaited OR c.relnamespace = ANY (schemas) AND c.relkind IN ('r', 'v')
					-- Skip the objects that other roles have created there, because we cannot lock them.
					AND pg_has_role(c.relowner, 'USAGE')
					-- In the plain SQL edition, an application's INSERT can write this table, and must not wait.
					AND c.oid IS DISTINCT FROM to_regclass('ruststream_internal.backdated')
					-- A role named ruststream creates its views in our schema.  They must keep this option.
					AND NOT EXISTS (
						SELECT FROM pg_options_to_table(c.reloptions) AS o WHERE o.option_name = 'check_option')
				ORDER BY waits DESC, is_view DESC, c.oid DESC
			LOOP
				PERFORM set_config('lock_timeout', CASE WHEN locking.waits THEN callers_timeout
					ELSE greatest(extract(epoch FROM round_end - clock_timestamp()), 0.05) || ' s' END, true);
				-- LOCK on a view would also lock the catalogs that it reads.
				EXECUTE format(CASE WHEN locking.is_view THEN 'ALTER VIEW %s RESET (check_option)'
					WHEN locking.is_ours THEN 'LOCK %s' ELSE 'LOCK %s IN SHARE ROW EXCLUSIVE MODE' END, locking.name);
			END LOOP;
			-- This is the rule of wants_reopening_trigger.  Skip a table that we may not change.
			FOR locking IN
				SELECT q.relation AS name, false AS is_view, false AS is_ours, false AS waits
				FROM ruststream_internal.queue AS q JOIN pg_class AS c ON c.oid = q.relation
				WHERE c.oid <> 'ruststream.schedule'::regclass AND q.processed_at_column IS NOT NULL
					AND ('vacuum_index_cleanup=on' = ANY (c.reloptions) AND ARRAY[q.priority_column,
						q.retry_after_column, q.processed_at_column, q.outcome_column, q.headers_column,
						q.payload_column] = '{priority, retry_after, processed_at, outcome, headers, payload}'
						AND (SELECT string_agg(a.attname, ' ' ORDER BY a.attnum) FROM pg_attribute AS a
							WHERE a.attrelid = c.oid AND a.attname NOT IN ('locked_until', 'unique_key')
								AND NOT a.attisdropped)
						~ ' priority retry_after attempt processed_at outcome published_at headers payload'
					) IS NOT TRUE
					AND NOT EXISTS (
						SELECT FROM pg_trigger AS t WHERE t.tgrelid = c.oid AND t.tgname = 'ruststream_reopened')
					AND has_table_privilege(c.oid, 'TRIGGER') AND has_table_privilege(c.oid, 'UPDATE, DELETE')
					AND has_schema_privilege(c.relnamespace, 'USAGE')
					-- These may need the index of retries, which subscribe has created since version 0.5.
					OR to_regproc('ruststream_internal.keeps_place') IS NULL AND q.partition_key_column IS NOT NULL
					AND 'vacuum_index_cleanup=on' = ANY (c.reloptions) AND pg_has_role(c.relowner, 'USAGE')
					AND has_schema_privilege(c.relnamespace, 'USAGE')
					AND c.oid IN (SELECT s.queue FROM ruststream_internal.subscription AS s WHERE s.on_error = 'retry')
				ORDER BY c.oid
			LOOP
				PERFORM set_config('lock_timeout',
					greatest(extract(epoch FROM round_end - clock_timestamp()), 0.05) || ' s', true);
				EXECUTE format('LOCK %s IN SHARE ROW EXCLUSIVE MODE', locking.name);
			END LOOP;
			EXIT;
		EXCEPTION
			WHEN lock_not_available THEN
				IF locking.waits OR clock_timestamp() >= deadline THEN
					RAISE;
				END IF;
				-- An application can read a view while it holds an attached table, so never wait long for both.
				views_first := locking.is_view OR views_first AND locking.is_ours;
				awaited := CASE WHEN locking.is_view THEN 'ruststream_internal.subscription' ELSE locking.name END;
		END;
	END LOOP;
	PERFORM set_config('lock_timeout', callers_timeout, true);
END $$;
