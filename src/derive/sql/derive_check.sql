/*
 * The parts of check_sources and follow for a derived table, and its use as a queue.
 */

-- Raise an error if the view of a derived table is not allowed, or if a derived column of its target was renamed.
CREATE OR REPLACE FUNCTION ruststream_internal.check_view(subscription_id integer)
RETURNS void
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_check_view';

-- Return a number that changes if DDL may have made a target differ from its view, or NULL if the view was dropped.
CREATE OR REPLACE FUNCTION ruststream_internal.derived_fingerprint(subscription_id integer)
RETURNS bigint
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_derived_fingerprint';

-- If that number has changed, ask for all keys.
CREATE OR REPLACE FUNCTION ruststream_internal.follow_fingerprint(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	now bigint := ruststream_internal.derived_fingerprint($1);
BEGIN
	-- Even an UPDATE of no rows would make the workers load their subscriptions again.
	IF (SELECT d.fingerprint FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1)
		IS DISTINCT FROM now
	THEN
		UPDATE ruststream_internal.derived AS d SET fingerprint = now
		WHERE d.subscription_id = $1 AND d.fingerprint IS DISTINCT FROM now;
		IF FOUND THEN
			PERFORM ruststream_internal.request_refresh($1, NULL);
		END IF;
	END IF;
END $$;

-- Return the derived tables that share rows with a table: the table itself, its partitions and its ancestors.
CREATE OR REPLACE FUNCTION ruststream_internal.derived_with(relation regclass)
RETURNS SETOF ruststream_internal.derived
LANGUAGE plpgsql STABLE STRICT ROWS 1
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tables pg_catalog.oid[] := ruststream_internal.tree(relation)
		|| ARRAY(SELECT pg_partition_ancestors(relation)::oid);
BEGIN
	RETURN QUERY SELECT d.* FROM ruststream_internal.derived AS d
	WHERE d.target = ANY (tables) ORDER BY d.subscription_id;
END $$;

/*
 * Raise 0A000 if a consistent target could show half of a transaction, because it reads another target.  That one gets
 * a transaction later than the sources do, and in a commit of its own.  So it must be the only input, and consistent.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_consistent(d ruststream_internal.derived)
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	below ruststream_internal.derived;
	other pg_catalog.regclass;
BEGIN
	IF NOT d.consistent THEN
		RETURN;
	END IF;
	FOR below IN SELECT o.* FROM ruststream_internal.source AS s, ruststream_internal.derived_with(s.relation) AS o
		WHERE s.subscription_id = d.subscription_id ORDER BY s.id
	LOOP
		SELECT s.relation INTO other FROM ruststream_internal.source AS s
		WHERE s.subscription_id = d.subscription_id AND s.relation <> ALL (ruststream_internal.tree(below.target))
		ORDER BY s.id LIMIT 1;
		IF FOUND THEN
			RAISE feature_not_supported USING
				MESSAGE = format('%s cannot be consistent if it reads both target %s and %s',
					d.target, below.target, other),
				DETAIL = 'They show the changes of a transaction at different times.',
				HINT = format('Read the sources of %s instead, or derive %s without consistent.',
					below.target, d.target);
		ELSIF NOT below.consistent THEN
			RAISE feature_not_supported USING
				MESSAGE = format('%s cannot be consistent unless target %s is', d.target, below.target),
				DETAIL = 'It reads that target, which can show half of a transaction.',
				HINT = format('Read the sources of %s instead, or pass consistent for both targets or for neither.',
					below.target);
		END IF;
	END LOOP;
END $$;

/*
 * For a call of derive: check the targets that read this one, so that the order of the calls does not matter.  Another
 * owner's target must not prevent the call, so it becomes broken instead.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_readers(subscription_id integer)
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	PERFORM ruststream_internal.check_consistent(d) FROM ruststream_internal.derived AS d
		JOIN ruststream_internal.subscription AS u ON u.id = d.subscription_id
	WHERE d.consistent AND $1 = ANY (ruststream_internal.upstream(d.subscription_id))
		AND u.owner = (SELECT o.owner FROM ruststream_internal.subscription AS o WHERE o.id = $1);
END $$;

-- Raise an error with a hint if a subscription cannot keep its derived table equal to the view.
CREATE OR REPLACE FUNCTION ruststream_internal.check_derived(u ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	d ruststream_internal.derived := (SELECT o FROM ruststream_internal.derived AS o WHERE o.subscription_id = u.id);
	other pg_catalog.regclass;
BEGIN
	IF NOT (SELECT c.relispopulated FROM pg_class AS c WHERE c.oid = d.target) THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('materialized view %s has not been populated', d.target),
			HINT = format('Run REFRESH MATERIALIZED VIEW %s.', d.target);
	END IF;
	PERFORM ruststream_internal.check_view(u.id);
	IF u.id = ANY (ruststream_internal.upstream(u.id)) THEN
		RAISE invalid_recursion USING
			MESSAGE = format('%s %s would be derived from itself',
				CASE WHEN d.target = d.view THEN 'materialized view' ELSE 'table' END, d.target),
			HINT = format('Change view %s, so that it reads neither its target nor one that is derived from it.',
				d.view);
	END IF;
	FOR other IN SELECT o.target FROM ruststream_internal.derived_with(d.target) AS o WHERE o.target <> d.target LOOP
		RAISE duplicate_object USING MESSAGE = format('table %s shares rows with derived table %s', d.target, other),
			HINT = 'Derive either a partitioned table or its partitions.';
	END LOOP;
	PERFORM ruststream_internal.check_consistent(d);
END $$;

/*
 * Raise an error if a subscription with these settings could make a derived table differ from its view, or leave a
 * result for a row's former values.  The errors name only tables and columns.
 *
 * A run that changes a row resets processed_at, so the row is delivered again.  A delivery of the former values must
 * not end after that reset.  A row lock makes the run wait for the delivery.  A lease is cleared by the run, so the
 * delivery cannot settle, and its writes are rolled back.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_target_queue(queue regclass, transactional boolean,
	moves_group boolean)
RETURNS void
LANGUAGE plpgsql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.record;
BEGIN
	FOR bad IN SELECT d.target, k.reason, k.hint
		FROM ruststream_internal.derived_with(queue) AS d,
			ruststream_internal.queue AS q,
			LATERAL (SELECT min(c::text)
				FROM unnest(ARRAY[q.processed_at_column, q.locked_until_column, q.attempt_column, q.retry_after_column,
					q.outcome_column, q.unique_key_column,
					CASE WHEN q.outcome_column IS NOT NULL THEN q.headers_column END, -- for the reason of an end
					CASE WHEN moves_group THEN q.group_column END]) AS c
				WHERE c = ANY (d.columns)) AS w (written),
			LATERAL (SELECT q.processed_at_column = ANY (d.reset)) AS r (repeats),
			LATERAL (VALUES
				(1, q.processed_at_column IS NULL, 'cannot be a queue that deletes its rows',
					'Add a column of type timestamptz, and attach the table with processed_at_column.'),
				(2, w.written IS NOT NULL,
					format('has column "%s" from its view, so deliveries cannot write it', w.written),
					'Attach the table with an extra column for that purpose.'),
				(3, r.repeats AND q.lock_key IS NOT NULL,
					'cannot be a queue with advisory locks, because a delivery would not notice a reset',
					'Attach the table with locked_until_column instead of lock_key.'),
				(4, r.repeats AND q.locked_until_column <> ALL (d.reset),
					format('resets "%s", but not the lease', q.processed_at_column),
					format('Repeat the call of ruststream.derive with "%s" in reset.', q.locked_until_column)),
				(5, r.repeats AND q.locked_until_column IS NOT NULL AND NOT transactional,
					'needs a transactional subscription, because a reset must undo the handler''s writes',
					'Leave out transactional and batch_size. For batches, use ruststream.claim with max_rows.'),
				(7, q.retention IS NOT NULL, 'cannot have a retention',
					'Attach the table without retention, and remove old rows from the view instead.'))
				AS k (n, applies, reason, hint)
		WHERE q.relation = queue AND k.applies ORDER BY k.n
	LOOP
		RAISE invalid_parameter_value USING MESSAGE = format('derived table %s %s', bad.target, bad.reason),
			HINT = bad.hint;
	END LOOP;
END $$;
