/*
 * Lock a queue's table for a change of its definition, without stalling the application.
 *
 * Twin: src/backend/api/manage/lock_table.c
 */

/*
 * Lock a table against writers, or also against readers, unless it was dropped.  These queue behind a waiting request,
 * so wait in tries of half of deadlock_timeout, with pauses.
 * Errors: 55P03 if all tries together exceed lock_timeout, 40P01.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_in_tries(queue regclass, excludes_readers boolean DEFAULT false)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	callers_timeout pg_catalog.text := current_setting('lock_timeout');
	deadline pg_catalog.timestamptz := clock_timestamp() + nullif(callers_timeout::interval, '0');
	period interval := current_setting('deadlock_timeout')::interval / 2;
BEGIN
	WHILE EXISTS (SELECT FROM pg_class AS c WHERE c.oid = queue) LOOP
		BEGIN
			-- Outlast a vacuum or an index build first, in a mode behind which no writer queues.
			EXECUTE format('LOCK %s IN SHARE UPDATE EXCLUSIVE MODE', ruststream_internal.only(queue));
			PERFORM set_config('lock_timeout',
				greatest(ceil(1000 * extract(epoch FROM least(period, deadline - clock_timestamp()))), 1)::text, true);
			EXECUTE format('LOCK %s IN %s MODE', ruststream_internal.only(queue),
				CASE WHEN excludes_readers THEN 'ACCESS EXCLUSIVE' ELSE 'SHARE' END);
			PERFORM set_config('lock_timeout', callers_timeout, true);
			RETURN;
		EXCEPTION
			WHEN lock_not_available THEN
				IF clock_timestamp() >= deadline THEN
					RAISE lock_not_available USING
						MESSAGE = format('could not lock table %s within lock_timeout', queue),
						HINT = 'End the transactions that use the table, or pause its subscriptions.';
				END IF;
		END;
		-- A try ends before the server looks for deadlocks, and an ordinary role cannot set deadlock_timeout.
		IF pg_backend_pid() IN (
			WITH RECURSIVE awaited (pid) AS (
				SELECT l.pid FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
				WHERE d.datname = current_database() AND l.relation = queue
					AND (excludes_readers OR l.mode = 'RowExclusiveLock') AND l.granted AND l.pid <> pg_backend_pid()
				UNION SELECT unnest(pg_blocking_pids(a.pid)) FROM awaited AS a)
			TABLE awaited)
		THEN
			RAISE deadlock_detected USING
				MESSAGE = 'deadlock detected',
				DETAIL = format('A user of table %s waits for this transaction.', queue),
				HINT = 'Repeat the transaction.';
		END IF;
		PERFORM pg_sleep_for(least(period, deadline - clock_timestamp()));
	END LOOP;
END $$;
