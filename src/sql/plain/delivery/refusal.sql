/*
 * Find the rows that make a claim fail, and let them fail alone.
 *
 * The error of a claim does not name its row.  So after a lasting error, a "pass" tries the claims of single rows, and
 * rolls each trial back.  It records a failure for each refused row at the front of the queue, unless the queue as a
 * whole refuses.  Claims then skip these rows until their backoff ends (refused_rows.sql).
 *
 * In the functions below, "checks" says whether a trial includes the deferred constraints.
 *
 * Twin: src/backend/delivery/refusal.c
 */

-- Return true if an error would come again, so that a row may be its cause.
CREATE OR REPLACE FUNCTION ruststream_internal.is_lasting(error ruststream_internal.error)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN NOT (ruststream_internal.is_transient(error) OR ruststream_internal.is_cancel(error)
		OR error.code = '55P03');
END $$;

-- Raise the error that a deferred constraint would raise at the commit.  The rollback restores the constraints' modes.
CREATE OR REPLACE FUNCTION ruststream_internal.check_deferred(
	state ruststream_internal.state, s ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.operate(state, s, 'check', NULL);
	RAISE SQLSTATE 'RS000';
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		NULL;
END $$;

/*
 * Write the claim of a locked row, and roll it back.  Return its error, or NULL.  "kind" is equal for rows that fail
 * alike.  A delivery without an id tries the statement without a row.  Errors: those that are not lasting.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.try_claim(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	d ruststream_internal.delivery, checks boolean, OUT error ruststream_internal.error, OUT kind text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	has_passed boolean := false;
BEGIN
	IF d.id IS NULL THEN
		PERFORM ruststream_internal.operate(state, s, 'stamp', d);
	ELSE
		-- This raises an error if another row has the same id.
		PERFORM ruststream_internal.operate(state, s, 'visible', d);
		PERFORM ruststream_internal.stamp(state, s, queue, ARRAY[d]);
	END IF;
	IF checks THEN
		PERFORM ruststream_internal.operate(state, s, 'check', d);
	END IF;
	has_passed := true;
	RAISE SQLSTATE 'RS000';
EXCEPTION
	WHEN OTHERS OR assert_failure THEN
		IF NOT has_passed THEN
			GET STACKED DIAGNOSTICS error.code = RETURNED_SQLSTATE, error.message = MESSAGE_TEXT,
				error.detail = PG_EXCEPTION_DETAIL, error.hint = PG_EXCEPTION_HINT,
				error.context = PG_EXCEPTION_CONTEXT, kind = CONSTRAINT_NAME;
			IF NOT ruststream_internal.is_lasting(error) THEN
				RAISE;
			END IF;
			kind := error.code || kind;
		END IF;
END $$;

/*
 * Try the first or last due rows that have no entry, until the given time.  Return how many have failed alike, or NULL
 * as soon as one passes or fails differently.  A lone row counts twice if it repeats the last refusal.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.count_alike(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	checks boolean, max_rows integer, is_reversed boolean, until timestamptz)
RETURNS integer
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	d ruststream_internal.delivery;
	candidates ruststream_internal.delivery[];
	locked ruststream_internal.delivery[];
	first_kind pg_catalog.text;
	kind pg_catalog.text;
	alike integer := 0;
	failed_id pg_catalog.text;
	h ruststream_internal.health;
BEGIN
	EXECUTE format('SELECT array_agg(d) FROM ruststream_internal.due_%s($1, $2, $3, $4, $5, $6) AS d', s.id)
		INTO candidates
		USING max_rows, is_reversed,
			ruststream_internal.skipping(ARRAY(SELECT r.row_id FROM ruststream_internal.refusals(s.id) AS r)),
			coalesce(s.quarantined, '{}'),
			CASE WHEN queue.lock_key IS NOT NULL THEN ruststream_internal.busy_keys(s) END, state.path;
	-- A policy's SET would outlast the SET clauses of our functions.
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	FOR round IN 1 .. 10 LOOP
		locked := NULL;
		FOREACH d IN ARRAY coalesce(candidates, '{}') LOOP
			BEGIN
				IF ruststream_internal.operate(state, s, 'lock_due', d) = 0 THEN
					locked := locked || d;
					CONTINUE;
				END IF;
				kind := (ruststream_internal.try_claim(state, s, queue, d, checks)).kind;
				RAISE SQLSTATE 'RS000'; -- release the row
			EXCEPTION
				WHEN SQLSTATE 'RS000' THEN
					first_kind := coalesce(first_kind, kind);
			END;
			IF (kind = first_kind) IS NOT TRUE THEN
				RETURN NULL;
			END IF;
			alike := alike + 1;
			failed_id := d.id;
			EXIT WHEN clock_timestamp() >= until AND alike >= 2;
		END LOOP;
		EXIT WHEN locked IS NULL OR clock_timestamp() >= until;
		-- The failing claim of another session may have locked the good rows.  Waiting for a lock could deadlock.
		PERFORM pg_sleep(0.01);
		candidates := locked;
	END LOOP;
	IF alike = 1 AND state.has_delivered IS NOT TRUE THEN
		h := ruststream_internal.health_of(s.id,
			ARRAY(SELECT c FROM ruststream_internal.counter AS c WHERE c.subscription_id = s.id));
		IF ruststream_internal.repeats_refusal(s.id, failed_id, substr(kind, 1, 5), substr(kind, 6),
			greatest(h.completed_at, h.resumed_at, '-infinity'))
		THEN
			RETURN 2;
		END IF;
	END IF;
	RETURN alike;
END $$;

/*
 * Return true if at least two rows without an entry are due, and all fail alike.  No row is at fault then.
 *
 * The last rows come first, because a good row is most likely a new one.  A long search is expensive, and a broken
 * subscription would repeat it with each claim.  So such searches take at most a tenth of the time.  The caller's error
 * rolls back anything but a sequence, so a sequence has the Unix time at which the next one may begin.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.refuses_all(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	checks boolean, until timestamptz)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	short_search CONSTANT integer := 128;
	long_search CONSTANT integer := 50000;
	next_search CONSTANT pg_catalog.regclass := 'ruststream_internal.next_long_search';
	began pg_catalog.timestamptz;
	alike integer;
BEGIN
	until := least(until, clock_timestamp() + interval '10 s');
	alike := ruststream_internal.count_alike(state, s, queue, checks, short_search, true, until);
	-- A search that has skipped locked rows may not have seen all rows either.
	IF (alike > short_search / 2) IS NOT TRUE THEN
		RETURN (alike >= 2) IS TRUE;
	END IF;
	began := clock_timestamp();
	IF extract(epoch FROM began) < pg_sequence_last_value(next_search) THEN
		RETURN ruststream_internal.count_alike(state, s, queue, checks, short_search, false, until) IS NOT NULL;
	END IF;
	alike := ruststream_internal.count_alike(state, s, queue, checks, long_search, false, until);
	IF alike > 2 * short_search THEN
		PERFORM setval(next_search, extract(epoch FROM began + (clock_timestamp() - began) * 10)::bigint);
	END IF;
	RETURN alike IS NOT NULL;
END $$;

/*
 * Return the state with the rows that a claim would take, but keep no lock.  A pass can meet thousands of ordering
 * groups, whose group locks would fill the server's lock table.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.preview_claim(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	max_rows integer)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	state := ruststream_internal.claim(state, s, queue, max_rows, only_peeks => true);
	RAISE SQLSTATE 'RS000';
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN state;
END $$;

/*
 * Try the claim of a row, and return NULL unless it fails.  With "settles", record the failure, keep the row locked,
 * and return the delivery with its outcome.  That is 'unsettled' if the row refuses its settlement too.  Without
 * "settles", change nothing, and return the delivery without an outcome.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fail_if_refused(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	d ruststream_internal.delivery, checks boolean, settles boolean)
RETURNS ruststream_internal.delivery
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.operate(state, s, 'lock_due', d) > 0 THEN
		d.error := (ruststream_internal.try_claim(state, s, queue, d, checks)).error;
	END IF;
	IF (d.error).code IS NULL OR NOT settles THEN
		RAISE SQLSTATE 'RS000'; -- release the row
	END IF;
	d.status := 'claim_error';
	d.lease := NULL;
	BEGIN
		-- A duplicate stays unchanged.
		PERFORM ruststream_internal.operate(state, s, 'visible', d);
		d := ruststream_internal.settle(state, s, queue, d);
	EXCEPTION
		WHEN OTHERS OR assert_failure THEN
			d.outcome := 'unsettled';
			PERFORM ruststream_internal.record(s, d);
			RETURN d;
	END;
	-- The settlement has made the constraints immediate, but the next trial must defer them as a claim does.
	IF ruststream_internal.may_undo(s.queue) THEN
		SET CONSTRAINTS ALL DEFERRED;
	END IF;
	RETURN d;
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN CASE WHEN (d.error).code IS NOT NULL THEN d END;
END $$;

/*
 * Begin the waits of the refused rows of a pass, and delete the entries of those that are dead.
 *
 * A pass can outlast a short backoff, and the next claim would then fail on its first row again.  So the rows wait at
 * least five times as long as the pass has taken.  They also wait for the later passes that many other entries need.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.begin_waits(
	s ruststream_internal.subscription, refused ruststream_internal.delivery[], duration interval)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	failures pg_catalog.jsonb;
	shortest interval;
	d ruststream_internal.delivery;
BEGIN
	SELECT jsonb_object_agg(r.row_id, r.failures), greatest(duration * 5, count(*) * interval '10 ms')
		INTO failures, shortest FROM ruststream_internal.refusals(s.id) AS r;
	FOREACH d IN ARRAY refused LOOP
		CONTINUE WHEN d.outcome = 'dead_letter';
		PERFORM ruststream_internal.record_refusal(s.id, d.id, greatest(shortest, make_interval(
				secs => ruststream_internal.backoff(s, greatest(d.attempt, (failures ->> d.id)::bigint + 1)))),
			(d.error).code, (d.error).message);
	END LOOP;
	PERFORM ruststream_internal.forget_refusals(
		s.id, ARRAY(SELECT r.id FROM unnest(refused) AS r WHERE r.outcome = 'dead_letter'));
END $$;

/*
 * Fail the refused rows among those that claims take next.  Stop after a run of good rows that is at least as long as
 * the failed claim of max_rows, or at the given time.  Return the state, and the number of refused rows.
 * Before the first row without an entry fails, make sure that it is at fault.  Otherwise stop, and set is_broken.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fail_refused_rows(
	INOUT state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	max_rows integer, checks boolean, until timestamptz, OUT refused_rows integer, OUT is_broken boolean)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	began pg_catalog.timestamptz := clock_timestamp();
	enough CONSTANT integer := greatest(max_rows, 32);
	-- Its cursor skips the rows that were tried.  Each call copies its state, so the rows get a small one.
	search ruststream_internal.state := state;
	small ruststream_internal.state;
	counts ruststream_internal.state;
	d ruststream_internal.delivery;
	refused ruststream_internal.delivery[] := '{}';
	good_rows integer := 0;
BEGIN
	small.path := state.path;
	small.is_work := state.is_work;
	small.warnings := state.warnings;
	-- The counters do not have the deliveries of this time slice yet.
	small.has_delivered := state.acked > 0 OR state.events IS NOT NULL;
	<<pass>>
	LOOP
		-- The rollback of a preview would undo this review.
		PERFORM ruststream_internal.review_refusals(s, state.path);
		-- Each preview passes the earlier rows, so the previews must grow.
		search := ruststream_internal.preview_claim(search, s, queue, greatest(enough, cardinality(refused)));
		EXIT WHEN search.deliveries IS NULL;
		FOREACH d IN ARRAY search.deliveries LOOP
			d := ruststream_internal.fail_if_refused(small, s, queue, d, checks, settles => is_broken IS NOT NULL
				OR EXISTS (SELECT FROM ruststream_internal.refused_row AS r
					WHERE r.subscription_id = s.id AND r.row_id = d.id));
			IF d.id IS NOT NULL AND d.outcome IS NULL THEN
				is_broken := ruststream_internal.refuses_all(small, s, queue, checks, until);
				EXIT pass WHEN is_broken;
				d.error := NULL;
				d := ruststream_internal.fail_if_refused(small, s, queue, d, checks, settles => true);
			END IF;
			good_rows := CASE WHEN d.id IS NULL THEN good_rows + 1 ELSE 0 END;
			IF d.id IS NOT NULL THEN
				refused := refused || d;
				counts := ruststream_internal.report(small, s, d);
				small.warnings := counts.warnings;
				PERFORM ruststream_internal.count(s.id, counts.events, 0, counts.failed_after);
			END IF;
			EXIT pass WHEN good_rows >= enough OR d.id IS NOT NULL AND clock_timestamp() >= until;
		END LOOP;
		search.cursor.returns := coalesce((search.cursor).returns, '{}')
			|| ruststream_internal.skipping(ARRAY(SELECT t.id FROM unnest(search.deliveries) AS t));
		search.cursor.version := NULL;
		search.cursor.ordering_group := (search.deliveries[cardinality(search.deliveries)]).ordering_group;
	END LOOP;
	refused_rows := cardinality(refused);
	IF refused_rows > 0 THEN
		PERFORM ruststream_internal.begin_waits(s, refused, clock_timestamp() - began),
			ruststream_internal.citus_fence();
	END IF;
	state.warnings := small.warnings;
END $$;

/*
 * Let only this transaction make a pass for a subscription, because the locks of one pass would hide good rows from
 * another.  Return false if the other pass takes too long.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_pass(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '500 ms'
AS $$
BEGIN
	PERFORM pg_advisory_xact_lock(hashtext('ruststream.refusal'), subscription_id);
	RETURN true;
EXCEPTION
	WHEN lock_not_available THEN
		RETURN false;
END $$;

/*
 * Make a pass after a claim of max_rows has failed with a lasting error.  Return the state, and one of these results:
 *
 *	isolated	rows have failed, so claim again
 *	unexplained	no single row is refused.  The rows may conflict with each other, so claim one at a time
 *	postponed	claim again later, because another session is making a pass, or the statement's time is running out
 *	broken		the subscription cannot deliver
 *
 * Another session may have dealt with the row meanwhile.  So only the third unexplained error counts as broken.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.isolate(
	INOUT state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	max_rows integer, checks boolean, OUT result text)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	-- A timeout would roll back the whole pass, and the next one would get no further.
	until pg_catalog.timestamptz := clock_timestamp()
		+ (statement_timestamp() + ruststream_internal.statement_timer() - clock_timestamp()) / 2;
	pass pg_catalog.record;
BEGIN
	IF NOT ruststream_internal.lock_pass(s.id) THEN
		result := 'postponed';
		RETURN;
	ELSIF (ruststream_internal.try_claim(state, s, queue, NULL, checks)).kind IS NOT NULL THEN
		result := 'broken';
	ELSE
		pass := ruststream_internal.fail_refused_rows(state, s, queue, max_rows, checks, until);
		state := pass.state;
		result := CASE
			WHEN pass.is_broken OR pass.refused_rows = 0 AND state.unexplained_errors = 2 THEN 'broken'
			WHEN pass.refused_rows = 0 THEN 'unexplained'
			WHEN clock_timestamp() >= until THEN 'postponed'
			ELSE 'isolated' END;
	END IF;
	state.unexplained_errors := CASE result WHEN 'unexplained' THEN coalesce(state.unexplained_errors, 0) + 1 END;
END $$;
