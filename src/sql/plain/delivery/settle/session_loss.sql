/*
 * Count the attempts whose sessions were lost, for example by pg_terminate_backend, transaction_timeout or a crash.
 *
 * A session that exits can record nothing.  So a claim commits a row in claim_record before the handler starts, and the
 * settlement deletes that record.  The handler's transaction locks the record.  A lock leaves its transaction id in
 * xmax even after an abort, so xmax shows that the handler has started.  If a later claim of the task finds the record,
 * that claim settles the earlier attempt.
 *
 * The lease and advisory lock forms commit their claims anyway.  In the row lock form, a record needs an additional
 * commit, after which the session claims the row again.  So only a "suspect" task gets a record there:
 *
 *	1. The xmax of the task's row shows that a transaction has locked the row, and has aborted.
 *	2. The server has just recovered from a crash, which can have lost that xmax.
 *	3. The task has a record already.  A record without a pid keeps the task suspect until it has finished.
 *
 * So in that form, the first lost session of a task goes unrecorded, and the task gets one more start.
 *
 * A handler can also crash the server, and each retry would do so again.  So the records count a task's consecutive
 * crashes.  SQL cannot see which handler has caused one, so they count for each task that was running.
 *
 * Twin: src/backend/delivery/settle/give_up.c
 * Twin: src/backend/shmem/crashes.c
 */

-- Return the key of a delivery's record.  With coalescing, a task inherits the record of the task that it replaces.
CREATE OR REPLACE FUNCTION ruststream_internal.record_key(coalescing boolean, d ruststream_internal.delivery)
RETURNS bigint
LANGUAGE sql IMMUTABLE
AS $$
SELECT CASE WHEN coalescing AND d.ordering_group IS NOT NULL
	THEN pg_catalog.hashtextextended(d.ordering_group, 1) ELSE pg_catalog.hashtextextended(d.id, 0) END;
$$;

-- Return the time of the last crash recovery, which discards the statistics.  An orderly restart keeps them.
CREATE OR REPLACE FUNCTION ruststream_internal.recovered_at()
RETURNS timestamptz
LANGUAGE sql STABLE
AS $$
SELECT pg_catalog.pg_stat_get_bgwriter_stat_reset_time();
$$;

/*
 * Return true if all tasks of a subscription are suspect now (rule 2).  The interrupted tasks are at the front of the
 * queue, so the first seconds of work after a crash reach them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follows_crash(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	until pg_catalog.timestamptz := to_timestamp(ruststream_internal.recall(subscription_id, 'suspect')::numeric);
BEGIN
	IF until IS NULL OR until < ruststream_internal.recovered_at() THEN
		-- Without a memo, no handler of the subscription has run yet.
		until := clock_timestamp() + CASE WHEN until IS NULL THEN interval '0' ELSE interval '10 s' END;
		PERFORM ruststream_internal.remember(subscription_id, 'suspect', extract(epoch FROM until)::text);
	END IF;
	RETURN clock_timestamp() < until;
END $$;

/*
 * Return true if a row's last lock may have ended with an abort (rule 1).  SQL cannot tell a multixact from a
 * transaction id, so trust xmax only if it lies between xmin and the newest transaction.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_may_have_aborted(row_xmin xid, row_xmax xid)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	newest bigint := pg_snapshot_xmax(pg_current_snapshot())::text::bigint - 1;
	-- A row has only the lower 32 bits of these ids.
	writer bigint := newest - ((newest - row_xmin::text::bigint) & 4294967295);
	locker bigint := newest - ((newest - row_xmax::text::bigint) & 4294967295);
BEGIN
	-- A row that a subtransaction has written inherits the lock of the parent, whose id is a little lower.
	IF locker < greatest(writer - 100, 0) THEN
		RETURN true;
	END IF;
	RETURN pg_xact_status(locker::text::xid8) IS DISTINCT FROM 'committed';
END $$;

-- Return the newest record of a delivery's task, or NULL.  has_started is true if a handler has locked the record.
CREATE OR REPLACE FUNCTION ruststream_internal.find_record(
	s ruststream_internal.subscription, d ruststream_internal.delivery,
	OUT claim ruststream_internal.claim_record, OUT has_started boolean)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	newest pg_catalog.record;
BEGIN
	SELECT r AS claim, r.pid IS NOT NULL AND r.xmax <> 0 AS has_started INTO newest
	FROM ruststream_internal.claim_record AS r
	WHERE r.subscription_id = s.id AND r.key = ruststream_internal.record_key(s.coalescing, d)
	ORDER BY r.written_at DESC LIMIT 1;
	claim := newest.claim;
	has_started := newest.has_started;
END $$;

-- Write a record for a delivery.  With a pid of NULL, the record only marks the task as suspect.
CREATE OR REPLACE FUNCTION ruststream_internal.write_record(
	s ruststream_internal.subscription, d ruststream_internal.delivery, pid integer, free_starts integer,
	crashes integer DEFAULT 0)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.claim_record (
		subscription_id, key, row_id, attempt, lease, pid, written_at, free_starts, crashes)
	VALUES (s.id, ruststream_internal.record_key(s.coalescing, d), d.id, d.attempt, d.lease, pid, clock_timestamp(),
		free_starts, crashes);
END $$;

-- Lock this session's records of some deliveries, to show that their handler starts.
CREATE OR REPLACE FUNCTION ruststream_internal.mark_started(
	s ruststream_internal.subscription, deliveries ruststream_internal.delivery[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	task_key bigint;
BEGIN
	FOR i IN 1 .. cardinality(deliveries) LOOP
		task_key := ruststream_internal.record_key(s.coalescing, deliveries[i]);
		PERFORM FROM ruststream_internal.claim_record AS r
		WHERE r.subscription_id = s.id AND r.key = task_key AND r.pid = pg_backend_pid() FOR UPDATE;
	END LOOP;
END $$;

-- Delete this session's record of a settled delivery.  Leave one without a pid if the task's next claim needs it.
CREATE OR REPLACE FUNCTION ruststream_internal.close_record(
	s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	task_key bigint := ruststream_internal.record_key(s.coalescing, d);
BEGIN
	IF d.outcome IN ('retry', 'retry_after', 'snooze') AND (d.version IS NOT NULL OR d.status = 'release') THEN
		UPDATE ruststream_internal.claim_record AS r
		SET pid = NULL, free_starts = CASE WHEN d.status = 'release' THEN r.free_starts + 1 ELSE 0 END,
			crashes = CASE WHEN d.status = 'release' THEN r.crashes ELSE 0 END
		WHERE r.subscription_id = s.id AND r.key = task_key AND r.pid = pg_backend_pid();
	ELSE
		DELETE FROM ruststream_internal.claim_record AS r
		WHERE r.subscription_id = s.id AND r.key = task_key AND r.pid = pg_backend_pid();
	END IF;
END $$;

/*
 * Tidy the records at the end of a time slice.  Without a lease, a rollback releases a task without a settlement.
 * Remove our pid from the records of such tasks, or a normal disconnection would later look like their failure.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.tidy_records(state ruststream_internal.state)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF state.may_have_left_records AND state.step = 'claim' THEN
		UPDATE ruststream_internal.claim_record AS r
		SET pid = NULL, free_starts = r.free_starts + (r.xmax <> 0)::integer
		WHERE r.subscription_id = state.subscription_id AND r.pid = pg_backend_pid() AND r.lease IS NULL;
	END IF;
	-- No claim finds the record of a task that was cancelled or deleted.
	IF ruststream_internal.sweep_is_due('ruststream_internal.claim_record', chance => 0.001) THEN
		DELETE FROM ruststream_internal.claim_record AS r WHERE r.ctid = ANY (ARRAY(
			SELECT o.ctid FROM ruststream_internal.claim_record AS o
			WHERE o.subscription_id = state.subscription_id
				AND greatest(o.written_at, o.lease) < now() - interval '7 days'
			FOR UPDATE SKIP LOCKED));
	END IF;
END $$;

/*
 * Return what has become of an earlier claim, whose record a new claim of the task has found:
 *
 *	lost		the attempt has failed, because its session has exited or the server has crashed
 *	handed_back	the handler has not started, or an orderly shutdown of the server has stopped it
 *	released	the session has survived a rollback, and has dealt with the cause
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fate_of(claim ruststream_internal.claim_record, has_started boolean)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	patience interval;
BEGIN
	IF claim.pid IS NULL THEN
		RETURN 'released';
	-- A crash can lose the record's xmax, so each claimed task counts as started.
	ELSIF claim.written_at < ruststream_internal.recovered_at() THEN
		RETURN 'lost';
	ELSIF NOT has_started OR claim.written_at < pg_postmaster_start_time() THEN
		RETURN 'handed_back';
	-- After a rollback, a session would have released its lease.
	ELSIF claim.lease IS NOT NULL THEN
		RETURN 'lost';
	ELSIF claim.pid = pg_backend_pid() THEN
		RETURN 'released';
	END IF;
	-- A process releases its locks shortly before it leaves pg_stat_activity, and SQL cannot wait for that event.
	LOOP
		PERFORM pg_stat_clear_snapshot();
		-- An exiting process stays active without a transaction.  On a busy server, its exit can take much longer.
		SELECT CASE WHEN a.state = 'active' AND a.xact_start IS NULL THEN interval '2 s' ELSE interval '50 ms' END
			INTO patience FROM pg_stat_get_activity(claim.pid) AS a;
		IF NOT FOUND THEN
			RETURN 'lost';
		ELSIF clock_timestamp() > transaction_timestamp() + patience THEN
			RETURN 'released';
		END IF;
		PERFORM pg_sleep(0.01);
	END LOOP;
END $$;

-- Return a delivery as the claim of a record had it, with the error of a lost session.
CREATE OR REPLACE FUNCTION ruststream_internal.recorded_delivery(
	d ruststream_internal.delivery, claim ruststream_internal.claim_record)
RETURNS ruststream_internal.delivery
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	d.id := claim.row_id;
	d.attempt := claim.attempt;
	d.lease := claim.lease;
	d.replaced := NULL;
	d.status := 'error';
	d.error := ROW('57P02', 'the session was lost while the handler ran',
		format('Process %s claimed the task at %s.', claim.pid, date_trunc('second', claim.written_at)),
		'Look for the cause in the server''s log, such as transaction_timeout, pg_terminate_backend or a crash.', NULL);
	RETURN d;
END $$;

-- Return the error of a task whose tenth conflict has ended a CALL.  PL/pgSQL cannot catch the error of a COMMIT.
CREATE OR REPLACE FUNCTION ruststream_internal.conflict_error()
RETURNS ruststream_internal.error
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ROW('40001', 'the task could not commit because of conflicts with other transactions',
	'The transaction was rolled back ten times in a row.',
	'Lower the setting workers of the subscription, or the isolation level of its queue.',
	NULL)::ruststream_internal.error;
$$;

/*
 * Release the tasks that this session had started when a conflict ended its CALL.  Otherwise their leases would expire,
 * and a normal disconnection would look like their failure.
 *
 * The tenth conflict is a failure.  Without a lease, the task is not ours any more, so its next claim settles that.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.release_records(subscription text, path text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := ruststream_internal.subscription_found(subscription);
	state ruststream_internal.state;
	claim ruststream_internal.claim_record;
	d ruststream_internal.delivery;
BEGIN
	PERFORM ruststream_internal.check_caller(s.queue), ruststream_internal.unreserve();
	state.path := coalesce(s.search_path, path);
	state.events := '{transient}';
	state.reclaim_until := clock_timestamp() + interval '1 s';
	FOR claim IN
		UPDATE ruststream_internal.claim_record AS r
		SET pid = NULL, free_starts = r.free_starts + 1, had_conflict = r.lease IS NULL
		WHERE r.subscription_id = s.id AND r.pid = pg_backend_pid() AND r.xmax <> 0
		RETURNING r.*
	LOOP
		CONTINUE WHEN claim.lease IS NULL;
		d := ruststream_internal.recorded_delivery(NULL, claim);
		d.error := CASE WHEN claim.free_starts >= 10 THEN ruststream_internal.conflict_error() END;
		d.status := CASE WHEN claim.free_starts >= 10 THEN 'error' ELSE 'release' END;
		d := ruststream_internal.settle_apart(state, s, ruststream_internal.queue_of(s.queue), d, is_external => false);
		IF d.status <> 'release' THEN
			DELETE FROM ruststream_internal.claim_record AS r
			WHERE r.subscription_id = s.id AND r.key = claim.key AND r.pid IS NULL;
			state := ruststream_internal.report(state, s, d);
		END IF;
	END LOOP;
	PERFORM ruststream_internal.count(s.id, state.events, state.acked, state.failed_after);
END $$;

/*
 * Return true if a worker has recorded that it lost its lease in a task's previous attempt.  The handler may have
 * cleared that lease itself, so the claim has found no expired one.  That attempt may still run, so a recent loss in an
 * earlier attempt counts too.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.has_lost_lease(
	s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN EXISTS (SELECT FROM ruststream_internal.failures_of(s.id, d.id) AS f
		WHERE (f.attempt = d.attempt - 1 OR f.attempt < d.attempt AND f.at >= clock_timestamp() - s.lease)
			AND f.sqlstate = '55R01' AND f.worker IS NOT NULL);
END $$;

/*
 * Settle an attempt whose session was lost, or that has had its tenth conflict.  "crashes" includes this attempt.
 *
 * Without max_attempts, the third crash quarantines the task.  It does not become dead, because it may be innocent.
 * A run of a schedule fails instead, because later runs have the same id.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.settle_lost_attempt(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	d ruststream_internal.delivery, is_conflict boolean, crashes integer)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	gives_up boolean := crashes >= 3 AND s.max_attempts IS NULL;
	error ruststream_internal.error := d.error;
	is_quarantined boolean := false;
BEGIN
	-- The handler of a lost session may be innocent, so on_error must not finish the task.
	IF NOT is_conflict THEN
		s.on_error := CASE WHEN s.on_error = 'retry' THEN s.on_error END;
	END IF;
	IF gives_up THEN
		error.message := format('the server has crashed in %s consecutive deliveries of the task', crashes);
		d.error := error;
	END IF;
	IF gives_up AND s.kind = 'schedule' THEN
		s.max_attempts := 1;
	ELSIF gives_up THEN
		d := ruststream_internal.quarantine(s, d);
		is_quarantined := d.outcome IS NOT DISTINCT FROM 'quarantined';
	END IF;
	d := ruststream_internal.settle_apart(state, s, queue, d, is_external => false);
	IF (d.version IS NOT NULL OR crashes > 0) AND d.outcome <> 'dead_letter' THEN
		-- After resume, the task gets as many starts again.
		PERFORM ruststream_internal.write_record(s, d, pid => NULL, free_starts => 0,
			crashes => CASE WHEN is_quarantined THEN 0 ELSE crashes END);
	END IF;
	state := ruststream_internal.report(state, s, d);
	-- The next task may lose the session too, and with it the counts of this time slice.
	state.slice_end := '-infinity';
	RETURN state;
END $$;

/*
 * Return the claimed deliveries that may start together.  A task that has been part of a crash starts alone, so that
 * its next crash does not count for a whole batch.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.isolate_crashed(
	s ruststream_internal.subscription, deliveries ruststream_internal.delivery[])
RETURNS ruststream_internal.delivery[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
BEGIN
	IF EXISTS (SELECT FROM ruststream_internal.claim_record AS r
		WHERE r.subscription_id = s.id AND r.crashes > 0 AND r.pid IS NULL
			AND r.key = ANY (ARRAY(
				SELECT ruststream_internal.record_key(s.coalescing, d) FROM unnest(deliveries) AS d)))
	THEN
		RETURN deliveries[:1];
	END IF;
	RETURN deliveries;
END $$;

/*
 * Write the records of the state's deliveries, whose rows the caller has locked but not yet stamped.  If the last
 * attempt of a task was lost, or has had its tenth conflict, settle that attempt instead, and remove the task from the
 * deliveries.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.record_claims(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	d ruststream_internal.delivery;
	recorded ruststream_internal.delivery[];
	previous pg_catalog.record;
	earlier ruststream_internal.delivery;
	fate pg_catalog.text;
	free_starts integer;
	crashes integer;
BEGIN
	IF cardinality(state.deliveries) > 1 THEN
		state.deliveries := ruststream_internal.isolate_crashed(s, state.deliveries);
	END IF;
	FOREACH d IN ARRAY state.deliveries LOOP
		previous := ruststream_internal.find_record(s, d);
		fate := NULL;
		crashes := 0;
		-- In the row lock form, an aborted start has usually made the task suspect.
		free_starts := (d.version IS NOT NULL)::integer;
		IF previous.has_started IS NOT NULL THEN
			fate := ruststream_internal.fate_of(previous.claim, previous.has_started);
			earlier := ruststream_internal.recorded_delivery(d, previous.claim);
			free_starts := (previous.claim).free_starts + previous.has_started::integer;
			crashes := (previous.claim).crashes
				+ (fate = 'lost' AND (previous.claim).written_at < ruststream_internal.recovered_at())::integer;
			IF fate = 'released' AND free_starts >= 10 AND (previous.has_started OR (previous.claim).had_conflict) THEN
				fate := 'conflict';
				earlier.error := ruststream_internal.conflict_error();
			END IF;
			-- The handler of a cancelled task with the same key may still be running, so do not wait.
			DELETE FROM ruststream_internal.claim_record AS r WHERE r.ctid = ANY (ARRAY(
				SELECT o.ctid FROM ruststream_internal.claim_record AS o
				WHERE o.subscription_id = s.id AND o.key = (previous.claim).key AND o.pid IS NOT DISTINCT FROM
					(previous.claim).pid
				FOR UPDATE SKIP LOCKED));
			IF NOT FOUND OR fate = 'released' THEN
				NULL;
			ELSIF earlier.id <> d.id THEN
				-- Coalescing has replaced that task, so only its failure is left to record.
				IF fate IN ('lost', 'conflict') THEN
					PERFORM ruststream_internal.record_unsettled(s, earlier);
				END IF;
			ELSIF ruststream_internal.operate(state, s, 'reclaim', earlier) = 0 OR d.attempt > earlier.attempt + 1 THEN
				NULL; -- the task has had another attempt since, or was changed by hand
			ELSIF fate IN ('lost', 'conflict') THEN
				state := ruststream_internal.settle_lost_attempt(state, s, queue, earlier, fate = 'conflict', crashes);
				CONTINUE;
			ELSIF d.version IS NULL THEN
				PERFORM ruststream_internal.hand_back(state, s, earlier);
				d.attempt := earlier.attempt;
			END IF;
		END IF;
		/*
		 * The claim of another task of the ordering group clears an expired lease, so only the attempt shows that the
		 * last one was lost.  A shutdown also uses an attempt, but the record shows that.  If the last attempt still
		 * has its record, it is unsettled, and may still run with a lease that its handler has cleared.
		 */
		IF d.attempt > s.max_attempts AND d.lease IS NOT NULL AND coalesce(fate, 'lost') = 'lost'
			AND (d.ordering_group IS NOT NULL OR fate IS NOT NULL AND d.attempt = earlier.attempt + 1
				OR ruststream_internal.has_lost_lease(s, d))
		THEN
			PERFORM ruststream_internal.operate(state, s, 'stamp', d);
			d.status := 'answer';
			d.answer := ruststream.dead_letter();
			d.error := ROW('55R01',
				CASE WHEN d.ordering_group IS NULL
					THEN 'the last attempt was not settled, probably because its session was lost'
					ELSE 'attempt is above max_attempts, because the last attempt was lost, '
						'or because the task was moved or reopened' END,
				NULL, NULL, NULL);
			d := ruststream_internal.settle_apart(state, s, queue, d, is_external => false);
			state := ruststream_internal.report(state, s, d);
			CONTINUE;
		END IF;
		-- The record carries this count from one session or CALL to the next.
		IF free_starts > coalesce((state.transients ->> d.id)::integer, 0) THEN
			state.transients := coalesce(state.transients, '{}') || jsonb_build_object(d.id, free_starts);
		END IF;
		PERFORM ruststream_internal.write_record(s, d, pg_backend_pid(), free_starts, crashes);
		recorded := recorded || d;
	END LOOP;
	state.deliveries := recorded;
	RETURN state;
END $$;

-- Return true if a claimed task of the row lock form is suspect.
CREATE OR REPLACE FUNCTION ruststream_internal.is_suspect(
	state ruststream_internal.state, s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF state.follows_crash OR (ruststream_internal.find_record(s, d)).has_started IS NOT NULL THEN
		RETURN true;
	-- After our own transient failure, we know why the lock has aborted.
	ELSIF d.xids IS NULL OR state.transients ? d.id THEN
		RETURN false;
	END IF;
	RETURN ruststream_internal.lock_may_have_aborted(d.xids[1], d.xids[2]);
END $$;

/*
 * Return the tasks of the row lock form that other sessions have just recorded, and are about to claim again.  If the
 * second claims did not skip these, sessions could keep taking tasks from each other.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.recorded_by_others(s ruststream_internal.subscription)
RETURNS ruststream_internal.delivery[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ARRAY(
		SELECT ruststream_internal.recorded_delivery(NULL, r) FROM ruststream_internal.claim_record AS r
		WHERE r.subscription_id = s.id AND r.pid <> pg_backend_pid()
			AND r.written_at > clock_timestamp() - interval '1 s');
END $$;

/*
 * Decide which claimed tasks of the row lock form may start in this transaction, and return the state with only these.
 * If the first task or the batch needs records, write them, and return no deliveries.  The caller must then commit.
 *
 * A suspect task shares no commit, because a lost session would not show which handler was running.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.screen_suspects(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	d ruststream_internal.delivery;
	first_suspect integer;
	previous pg_catalog.record;
BEGIN
	FOR i IN 1 .. cardinality(state.deliveries) LOOP
		d := state.deliveries[i];
		CONTINUE WHEN NOT ruststream_internal.is_suspect(state, s, d);
		first_suspect := coalesce(first_suspect, i);
		EXIT WHEN s.batch_size IS NOT NULL;
		-- This task must wait, but our claim has overwritten its xmax.
		IF i > 1 AND (ruststream_internal.find_record(s, d)).has_started IS NULL THEN
			PERFORM ruststream_internal.write_record(s, d, pid => NULL, free_starts => 0);
		END IF;
	END LOOP;
	IF first_suspect IS NULL THEN
		RETURN state;
	ELSIF s.batch_size IS NULL THEN
		state.deliveries := state.deliveries[:greatest(first_suspect - 1, 1)];
		IF first_suspect > 1 THEN
			RETURN state;
		END IF;
	END IF;

	state.may_have_left_records := true;
	FOREACH d IN ARRAY state.deliveries LOOP
		previous := ruststream_internal.find_record(s, d);
		CONTINUE WHEN (previous.claim).pid = pg_backend_pid() AND NOT previous.has_started
			AND (previous.claim).written_at >= statement_timestamp();
		state := ruststream_internal.record_claims(state, s, queue);
		state.recorded_rows := cardinality(state.deliveries);
		state.deliveries := NULL;
		EXIT;
	END LOOP;
	RETURN state;
END $$;
