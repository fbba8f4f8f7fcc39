/*
 * The delivery loop of the lease and advisory lock forms.
 */

/*
 * Write a new lease into rows that the current transaction has locked, and count their attempts.  The
 * table's triggers run with the handler's search path.
 */
CREATE FUNCTION ruststream.internal_stamp(s ruststream.subscription, rows ruststream.internal_row[])
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	statement text := ruststream.internal_stamping(s);
	changed bigint;
BEGIN
	IF statement IS NOT NULL THEN
		IF s.search_path IS NOT NULL THEN
			PERFORM pg_catalog.set_config('search_path', s.search_path, true);
		END IF;
		EXECUTE statement USING ARRAY(SELECT r.id FROM pg_catalog.unnest(rows) AS r), rows[1].lease;
		GET DIAGNOSTICS changed = ROW_COUNT;
		IF changed OPERATOR(pg_catalog.<) pg_catalog.cardinality(rows) THEN
			RAISE object_not_in_prerequisite_state USING MESSAGE = 'the claim of a row changed nothing',
				HINT = 'Check whether a trigger keeps the owner from changing the row.';
		END IF;
	END IF;
END $$;

CREATE FUNCTION ruststream.internal_stamping(s ruststream.subscription)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- Revoke the expired leases of the same FIFO groups or partition keys, so that their deliveries cannot go on.
	RETURN (SELECT CASE WHEN q.locked_until_column IS NULL OR series IS NULL THEN '' ELSE format(
			'WITH revoked AS (UPDATE %1$s AS q SET %2$I = NULL WHERE q.%2$I IS NOT NULL AND q.%3$I OPERATOR(pg_catalog.<>) ALL ($1::%4$s[])
			AND q.%5$I OPERATOR(pg_catalog.=) ANY (ARRAY(SELECT c.%5$I FROM %1$s AS c WHERE c.%3$I OPERATOR(pg_catalog.=) ANY ($1::%4$s[])))%6$s) ',
			ruststream.internal_label(q.relation), q.locked_until_column, q.id_column, ruststream.internal_type_name(q, q.id_column), series,
			' AND q.' || quote_ident(q.processed_at_column) || ' IS NULL') END
		|| format('UPDATE %s AS q SET %s WHERE q.%I OPERATOR(pg_catalog.=) ANY ($1::%s[])', ruststream.internal_label(q.relation),
			nullif(concat_ws(', ', quote_ident(q.locked_until_column) || ' = $2',
				quote_ident(q.attempt_column) || ' = GREATEST(q.' || quote_ident(q.attempt_column) || ', 1) OPERATOR(pg_catalog.+) 1'), ''),
			q.id_column, ruststream.internal_type_name(q, q.id_column))
		FROM ruststream.internal_queue_of(s.queue) AS q, coalesce(CASE WHEN q.fifo THEN q.group_column END, q.partition_key_column) AS series
		WHERE q.locked_until_column IS NOT NULL OR q.attempt_column IS NOT NULL);
END $$;

-- Lock the keys of a candidate for this session, without waiting.  Ignore NULL keys.
CREATE FUNCTION ruststream.internal_lock(key text, guard_key text)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF guard_key IS NOT NULL AND NOT pg_try_advisory_lock(hashtextextended(guard_key, 0)) THEN
		RETURN false;
	ELSIF pg_try_advisory_lock(hashtextextended(key, 0)) THEN
		RETURN true;
	ELSIF guard_key IS NOT NULL THEN
		PERFORM pg_advisory_unlock(hashtextextended(guard_key, 0));
	END IF;
	RETURN false;
END $$;

-- Return true if this session holds a key.  A handler may have unlocked it.
CREATE FUNCTION ruststream.internal_holds(key text)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN key IS NULL OR EXISTS (SELECT FROM pg_locks AS l
		WHERE l.locktype = 'advisory' AND l.pid = pg_backend_pid() AND l.granted AND l.objsubid = 1
			AND (l.classid::bigint << 32) | l.objid::bigint = hashtextextended(key, 0));
END $$;

CREATE FUNCTION ruststream.internal_unlock(key text, guard_key text)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT pg_advisory_unlock(hashtextextended(k.key, 0)) FROM unnest(ARRAY[key, guard_key]) AS k (key)
WHERE k.key IS NOT NULL AND ruststream.internal_holds(k.key);
$$;

/*
 * The lease and advisory lock forms: claims and settlements have transactions of their own, at read
 * committed.  A single row is a batch of one.
 */
CREATE PROCEDURE ruststream.internal_run_apart(INOUT state ruststream.internal_state, until timestamptz,
	s ruststream.subscription, level text, trace boolean)
LANGUAGE plpgsql
AS $$
DECLARE
	transactional boolean := COALESCE(s.transactional, true);
	claim text := ruststream.internal_claiming(s);
	handle text := pg_catalog.format('SELECT * FROM ruststream.internal_handle_%s($1, $2)', s.id);
	rows ruststream.internal_row[];
	report ruststream.internal_report;
	has_claimed boolean := false;
BEGIN
	CALL ruststream.internal_end_transaction(false, 'read committed');
	LOOP
		-- Claim at least once, even if preparing the subscription has used up its turn.
		EXIT WHEN state.is_over OR state.canceled IS NOT NULL OR has_claimed AND pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) until;
		has_claimed := true;
		trace := trace AND ruststream.internal_trace('BEGIN');
		-- Lock and update the rows in the same subtransaction.  Otherwise, each row would get a multixact.
		BEGIN
			EXECUTE claim INTO rows USING LEAST(state.next_rows, state.remaining)::pg_catalog.int4, state.skipped, state.last_id, state.last_priority;
			IF rows[1].lease IS NOT NULL THEN
				PERFORM ruststream.internal_stamp(s, rows);
				SET CONSTRAINTS ALL IMMEDIATE;
			END IF;
		EXCEPTION
			WHEN OTHERS OR assert_failure THEN
				IF NOT state.survives_errors THEN
					RAISE;
				END IF;
				state := ruststream.internal_broken(state, SQLERRM);
				EXIT;
		END;
		trace := trace AND ruststream.internal_trace(pg_catalog.concat('CLAIM ', COALESCE(pg_catalog.cardinality(rows), 0)))
			AND ruststream.internal_trace('COMMIT');
		IF rows IS NULL THEN
			state := ruststream.internal_note(state, NULL, COALESCE(s.batch_size, 1), s.retry_delay);
			EXIT;
		END IF;
		IF rows[1].lock_key IS NOT NULL THEN
			CALL ruststream.internal_end_transaction(false, 'read committed');
			BEGIN
				rows := ruststream.internal_take(s, rows, trace);
				SET CONSTRAINTS ALL IMMEDIATE;
			EXCEPTION
				WHEN OTHERS OR assert_failure THEN
					PERFORM ruststream.internal_unlock(r.lock_key, r.guard_key) FROM pg_catalog.unnest(rows) AS r;
					IF NOT state.survives_errors THEN
						RAISE;
					END IF;
					state := ruststream.internal_broken(state, SQLERRM);
					EXIT;
			END;
			-- If other sessions have taken all candidates first, claim again to find new candidates.
			CONTINUE WHEN rows IS NULL;
		END IF;
		CALL ruststream.internal_end_transaction(false, level);

		IF trace AND transactional THEN
			trace := ruststream.internal_trace('BEGIN');
			-- Tracing has taken a snapshot, so give the handler a new transaction.
			CALL ruststream.internal_end_transaction(false, level);
		END IF;
		EXECUTE handle INTO report USING rows, trace;
		IF transactional AND report.cause OPERATOR(pg_catalog.=) 'answer' AND (report.answer).action OPERATOR(pg_catalog.=) 'ack' THEN
			report := ruststream.internal_settle_here(state.subscription, rows, report, trace);
		END IF;
		state.next_rows := COALESCE(s.batch_size, 1);
		CALL ruststream.internal_end_deliveries(state, rows, report, s.retry_delay, transactional, trace);
	END LOOP;
END $$;

-- Lock the candidates' keys, each key once, and take their rows.  Omit candidates whose key or row is not available.
CREATE FUNCTION ruststream.internal_take(s ruststream.subscription, candidates ruststream.internal_row[], trace boolean)
RETURNS ruststream.internal_row[]
LANGUAGE plpgsql
AS $$
DECLARE
	candidate ruststream.internal_row;
	locked ruststream.internal_row[];
	taken ruststream.internal_row[];
BEGIN
	FOREACH candidate IN ARRAY candidates LOOP
		CONTINUE WHEN EXISTS (SELECT FROM pg_catalog.unnest(locked) AS l WHERE l.lock_key OPERATOR(pg_catalog.=) candidate.lock_key
				OR l.guard_key OPERATOR(pg_catalog.=) candidate.guard_key)
			OR NOT ruststream.internal_lock(candidate.lock_key, candidate.guard_key);
		locked := locked OPERATOR(pg_catalog.||) candidate;
		trace := trace AND ruststream.internal_trace('LOCK');
	END LOOP;
	IF locked IS NULL THEN
		RETURN NULL;
	END IF;
	trace := trace AND ruststream.internal_trace('BEGIN');
	FOREACH candidate IN ARRAY locked LOOP
		EXECUTE pg_catalog.format('SELECT ruststream.internal_take_%s($1, $2)', s.id) INTO candidate.attempt USING candidate.id, candidate.lock_key;
		trace := trace AND ruststream.internal_trace('TAKE');
		IF candidate.attempt IS NULL THEN
			PERFORM ruststream.internal_unlock(candidate.lock_key, candidate.guard_key);
		ELSE
			taken := taken OPERATOR(pg_catalog.||) candidate;
		END IF;
	END LOOP;
	IF taken IS NOT NULL THEN
		PERFORM ruststream.internal_stamp(s, taken);
	END IF;
	trace := trace AND ruststream.internal_trace('COMMIT');
	RETURN taken;
END $$;

/*
 * End a transaction that has run a handler.  Then settle the rows that are still unsettled, each in a new
 * transaction.
 */
CREATE PROCEDURE ruststream.internal_end_deliveries(INOUT state ruststream.internal_state, rows ruststream.internal_row[],
	report ruststream.internal_report, retry_delay interval, transactional boolean, trace boolean)
LANGUAGE plpgsql
AS $$
DECLARE
	undo boolean := report.status OPERATOR(pg_catalog.<>) 'settled'
		AND (transactional OR report.status OPERATOR(pg_catalog.<>) 'delivered');
	claimed ruststream.internal_row;
BEGIN
	IF undo OR transactional THEN
		trace := trace AND ruststream.internal_trace(CASE WHEN undo THEN 'ROLLBACK' ELSE 'COMMIT' END);
	END IF;
	CALL ruststream.internal_end_transaction(undo, 'read committed');
	state.canceled := CASE WHEN report.state OPERATOR(pg_catalog.=) '57014' THEN report.message END;
	IF report.status OPERATOR(pg_catalog.=) 'settled' THEN
		report.last_id := rows[1].next_id;
		report.last_priority := rows[1].next_priority;
	END IF;
	IF report.status OPERATOR(pg_catalog.<>) ALL (ARRAY['delivered', 'lost']) THEN
		state := ruststream.internal_note(state, report, pg_catalog.cardinality(rows), retry_delay);
		IF state.is_undone AND NOT state.is_at_fault THEN
			report.status := 'transient';
			report.cause := 'transient';
		END IF;
	END IF;
	FOR i IN 1 .. pg_catalog.cardinality(rows) LOOP
		claimed := rows[i];
		-- After a transient failure, a row is free once its key is unlocked.
		IF report.status OPERATOR(pg_catalog.<>) 'settled'
			AND (report.cause OPERATOR(pg_catalog.<>) 'transient' OR claimed.lock_key IS NULL)
		THEN
			report := ruststream.internal_report_of(report, claimed, i);
			IF report.status OPERATOR(pg_catalog.=) 'lost' THEN
				trace := trace AND ruststream.internal_trace('LEASE LOST');
				-- The handler may have unlocked the key.  If this session can lock the key again, it may still
				-- settle the row, so treat the delivery as failed instead of lost.
				IF claimed.lock_key IS NOT NULL AND ruststream.internal_lock(claimed.lock_key, NULL) THEN
					trace := trace AND ruststream.internal_trace('LOCK');
					report.status := 'delivered';
					report.cause := 'error';
					report.state := '55R01';
					report.message := pg_catalog.format('the handler unlocked the key of row %s', report.id);
				END IF;
			END IF;
			CALL ruststream.internal_settle_apart(state, report, retry_delay, trace, 'read committed');
		END IF;
		IF claimed.lock_key IS NOT NULL THEN
			PERFORM ruststream.internal_unlock(claimed.lock_key, claimed.guard_key);
			trace := trace AND ruststream.internal_trace('UNLOCK');
			CALL ruststream.internal_end_transaction(false, 'read committed');
		END IF;
	END LOOP;
END $$;
