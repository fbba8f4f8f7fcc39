/*
 * Take all locks of an update: those of our tables, and those of the attached tables to which reopening.sql will add a
 * trigger.  Only the routines of the old version exist yet.
 *
 * An application may write its table and then publish, or the reverse.  So we must not wait long for one kind of table
 * while we hold the other.  Wait long only for the first lock.  If a later one is busy, release all, and begin with it.
 *
 * Two busy tables are never free together, so the later locks must outlast a usual transaction.  But a session may have
 * waited for us since the round began.  So they give way before its deadlock_timeout, or after 50 ms if that is later.
 */
DO $$
DECLARE
	callers_timeout pg_catalog.text := current_setting('lock_timeout');
	deadline pg_catalog.timestamptz := clock_timestamp() + nullif(callers_timeout::interval, '0');
	awaited pg_catalog.regclass; -- NULL stands for our own tables, also in the next variable
	locking pg_catalog.regclass;
	waits boolean;
	patience pg_catalog.interval := current_setting('deadlock_timeout')::interval * 0.7;
	round_end pg_catalog.timestamptz;
BEGIN
	LOOP
		BEGIN
			waits := true;
			round_end := least(clock_timestamp() + patience, deadline);
			IF EXISTS (SELECT FROM pg_class AS c WHERE c.oid = awaited) THEN
				EXECUTE format('LOCK %s IN SHARE ROW EXCLUSIVE MODE', awaited);
				waits := false;
				PERFORM set_config('lock_timeout',
					greatest(extract(epoch FROM round_end - clock_timestamp()), 0.05) || ' s', true);
			END IF;
			locking := NULL;
			PERFORM ruststream_internal.lock_for_update();
			waits := false;
			-- This is the rule of wants_reopening_trigger.  Skip a table that we may not change.
			FOR locking IN
				SELECT q.relation FROM ruststream_internal.queue AS q JOIN pg_class AS c ON c.oid = q.relation
				WHERE c.oid <> 'ruststream.schedule'::regclass AND q.processed_at_column IS NOT NULL
					AND ('vacuum_index_cleanup=on' = ANY (c.reloptions) AND ARRAY[q.priority_column,
						q.retry_after_column, q.processed_at_column, q.outcome_column, q.headers_column,
						q.payload_column] = '{priority, retry_after, processed_at, outcome, headers, payload}'
					) IS NOT TRUE
					AND NOT EXISTS (
						SELECT FROM pg_trigger AS t WHERE t.tgrelid = c.oid AND t.tgname = 'ruststream_reopened')
					AND has_table_privilege(c.oid, 'TRIGGER') AND has_table_privilege(c.oid, 'UPDATE, DELETE')
					AND has_schema_privilege(c.relnamespace, 'USAGE')
				ORDER BY c.oid
			LOOP
				PERFORM set_config('lock_timeout',
					greatest(extract(epoch FROM round_end - clock_timestamp()), 0.05) || ' s', true);
				EXECUTE format('LOCK %s IN SHARE ROW EXCLUSIVE MODE', locking);
			END LOOP;
			EXIT;
		EXCEPTION
			WHEN lock_not_available THEN
				IF waits OR clock_timestamp() >= deadline THEN
					RAISE;
				END IF;
				awaited := locking;
		END;
	END LOOP;
	PERFORM set_config('lock_timeout', callers_timeout, true);
END $$;
