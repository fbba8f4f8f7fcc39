/*
 * Claim rows, so that failing rows do not starve the rows behind them.  src/backend/delivery/skip.c has the same rules.
 *
 * A session skips a failed row that is due again immediately.  It returns to the row when retry_delay has passed and a
 * round has ended.  A round has as many deliveries as rows were due when it began, or ends when a claim finds nothing.
 * If the list of skipped rows is full, the oldest one becomes the floor, and claims begin after the floor.
 *
 * Retries with a delay can starve only less urgent rows.  If they keep failing, each failure yields one claim.
 *
 * FIFO groups and partition keys take turns.  There may be a million that wait, and a few with due rows.  So a claim
 * that has visited many in vain tries the recent ones, and leaves the remaining visits to the next claims.
 *
 * Finished rows stay in the index until the next VACUUM, in front of all others.  So after a long streak of acks, nine
 * of ten claims begin at the mark, which is the last finished row.
 */

-- Return the cursor after a delivery has ended.
CREATE OR REPLACE FUNCTION ruststream_internal.advance(
	cursor ruststream_internal.cursor, s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS ruststream_internal.cursor
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	place ruststream_internal.position := ROW(d.id, d.priority, d.due, NULL);
	has_failed boolean := (d.error).code IS NOT NULL;
BEGIN
	cursor.round := cursor.round - 1;
	IF d.series IS NOT NULL THEN
		cursor.series := CASE WHEN d.is_out_of_turn THEN cursor.series ELSE d.series END;
		cursor.recent := (array_remove(cursor.recent, d.series) || d.series)
			[CASE WHEN cardinality(cursor.recent) >= 20 THEN 2 ELSE 1 END:];
	END IF;
	cursor.streak := CASE WHEN d.outcome = 'ack' AND d.series IS NULL THEN coalesce(cursor.streak, 0) + 1 END;
	cursor.mark := CASE WHEN cursor.streak >= 100 AND cursor.claims % 10 <> 0 THEN place END;
	IF has_failed AND d.outcome IN ('retry', 'unsettled') THEN
		place.until := clock_timestamp() + s.retry_delay;
		cursor.skipped := cursor.skipped || place;
		IF cardinality(cursor.skipped) > 200 THEN
			cursor.floor := cursor.skipped[1];
			cursor.skipped := cursor.skipped[2:];
		END IF;
	ELSIF has_failed AND d.outcome = 'retry_after' AND d.due IS NOT NULL THEN
		cursor.failed_retries := coalesce(cursor.failed_retries, 0) + 1;
		place.due := 'infinity';
		cursor.mark := CASE WHEN cursor.failed_retries >= 10 THEN place END;
	END IF;
	RETURN cursor;
END $$;

-- Return the time at which the first skipped row may be tried again, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.skipped_until(cursor ruststream_internal.cursor)
RETURNS timestamptz
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN least((cursor.floor).until, (cursor.skipped[1]).until);
END $$;

-- Stop skipping the rows whose delay was over at this time.
CREATE OR REPLACE FUNCTION ruststream_internal.end_round(cursor ruststream_internal.cursor, at timestamptz)
RETURNS ruststream_internal.cursor
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	cursor.skipped := (SELECT array_agg(p) FROM unnest(cursor.skipped) AS p WHERE p.until > at);
	cursor.floor := CASE WHEN (cursor.floor).until > at THEN cursor.floor END;
	cursor.round := NULL;
	cursor.mark := NULL;
	RETURN cursor;
END $$;

/*
 * Let status know that a worker exists, although it has not settled the due rows.  At serializable, this would make
 * transactions fail.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.note_worker(s ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF current_setting('transaction_isolation') = 'serializable' THEN
		RETURN;
	END IF;
	IF NOT EXISTS (SELECT FROM ruststream_internal.counter AS c
		WHERE c.subscription_id = s.id AND c.since > clock_timestamp() - interval '20 s')
	THEN
		PERFORM ruststream_internal.count(s.id, NULL, 0);
	END IF;
END $$;

/*
 * Lock up to max_rows due rows, apart from the rows, series and keys that the session has in "held".  Return the state
 * with the rows in its field "deliveries", which is NULL if there are none.  In the advisory lock form, they are
 * candidates whose keys are free.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.claim(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	max_rows integer, held ruststream_internal.delivery[] DEFAULT NULL)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	cursor ruststream_internal.cursor := state.cursor;
	busy bigint[] := CASE WHEN queue.lock_key IS NOT NULL THEN ruststream_internal.busy_keys(s) END;
	held_ids pg_catalog.text[] := '{}';
	running pg_catalog.text[] := '{}';
	skipped pg_catalog.text[];
	d ruststream_internal.delivery;
BEGIN
	FOREACH d IN ARRAY coalesce(held, '{}') LOOP
		held_ids := held_ids || d.id;
		running := array_remove(running || d.series, NULL);
		busy := busy || d.keys;
	END LOOP;
	-- Each guard and key takes an entry in the server's lock table.
	IF queue.fifo OR queue.partition_key_column IS NOT NULL OR queue.lock_key IS NOT NULL THEN
		max_rows := least(max_rows, 100);
	END IF;
	cursor.claims := coalesce(cursor.claims, 0) + 1;
	IF ruststream_internal.skipped_until(cursor) <= now THEN
		IF queue.fifo THEN
			-- FIFO groups take turns anyway.
			cursor := ruststream_internal.end_round(cursor, now);
		ELSIF cursor.round <= 0 THEN
			cursor := ruststream_internal.end_round(cursor, cursor.round_began);
		ELSIF cursor.round IS NULL THEN
			cursor.round := ruststream_internal.operate(state, s, 'due', NULL);
			cursor.round_began := now;
		END IF;
	END IF;
	LOOP
		skipped := held_ids;
		IF cursor.skipped IS NOT NULL THEN
			skipped := skipped || ARRAY(SELECT p.id FROM unnest(cursor.skipped) AS p);
		END IF;
		-- Visiting all series again would reach the rows that the floor hides.
		EXECUTE format('SELECT array_agg(d)
				FROM ruststream_internal.claim_%s($1, $2, $3, $4, $5, $6, $7, $8, $9, $10) AS d', s.id)
			INTO state.deliveries
			USING max_rows, skipped, coalesce(s.set_aside, '{}'), coalesce(cursor.mark, cursor.floor), cursor.series,
				running, (cursor.floor).id IS NULL, cursor.recent IS NOT NULL, busy, state.path;
		IF state.deliveries IS NOT NULL AND (state.deliveries[1]).id IS NULL THEN
			cursor.series := (state.deliveries[1]).series;
			EXECUTE format('SELECT array_agg(d) FROM (
					SELECT d FROM unnest($1) AS r, ruststream_internal.head_%s(r, $2, $3, $4, $5) AS d
					WHERE d.id IS NOT NULL LIMIT $6) AS c', s.id)
				INTO state.deliveries
				USING ARRAY(SELECT r FROM unnest(cursor.recent) AS r WHERE r <> ALL (running)), skipped,
					coalesce(s.set_aside, '{}'), busy, state.path, max_rows;
			FOR i IN 1 .. coalesce(cardinality(state.deliveries), 0) LOOP
				state.deliveries[i].is_out_of_turn := true;
			END LOOP;
			cursor.recent := CASE WHEN state.deliveries IS NOT NULL THEN cursor.recent END;
			CONTINUE WHEN state.deliveries IS NULL;
		END IF;
		EXIT WHEN state.deliveries IS NOT NULL;
		IF (cursor.mark).id IS NOT NULL THEN
			cursor.mark := NULL;
		ELSIF ruststream_internal.skipped_until(cursor) <= now THEN
			cursor := ruststream_internal.end_round(cursor, now);
		ELSE
			cursor.failed_retries := NULL;
			cursor.streak := NULL;
			IF cursor.skipped IS NOT NULL THEN
				PERFORM ruststream_internal.note_worker(s);
			END IF;
			EXIT;
		END IF;
	END LOOP;
	cursor.mark := NULL;
	state.cursor := cursor;
	RETURN state;
END $$;

-- Write the leases of the claimed rows, and count their attempts.
CREATE OR REPLACE FUNCTION ruststream_internal.stamp(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	deliveries ruststream_internal.delivery[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	d ruststream_internal.delivery;
BEGIN
	FOREACH d IN ARRAY deliveries LOOP
		EXIT WHEN queue.locked_until_column IS NULL AND queue.attempt_column IS NULL;
		IF d.lease IS NOT NULL AND d.series IS NOT NULL THEN
			PERFORM ruststream_internal.operate(state, s, 'revoke', d);
		END IF;
		IF ruststream_internal.operate(state, s, 'stamp', d) = 0 THEN
			RAISE object_not_in_prerequisite_state USING MESSAGE = 'the claim of a row changed nothing',
				HINT = 'Check whether a trigger keeps the owner from changing the row.';
		END IF;
	END LOOP;
END $$;
