/*
 * A derived table as a queue for slow work.
 *
 * A run that changes a row resets processed_at, so the row is delivered again.  A delivery of the former values must not
 * end after that reset.  A row lock makes the run wait for the delivery.  A lease is cleared by the run, so the delivery
 * cannot settle, and its writes are rolled back.
 *
 * A MERGE with an INSERT action always fires the statement trigger for INSERT, so a reset wakes the queue's workers.
 */

-- Return the derived tables that share rows with a table: the table itself, its partitions and its ancestors.  This must run as the owner of our tables.
CREATE OR REPLACE FUNCTION ruststream_internal.derived_with(relation regclass)
RETURNS SETOF ruststream_internal.derived
LANGUAGE plpgsql STABLE STRICT ROWS 1
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN QUERY SELECT d.* FROM ruststream_internal.derived AS d
		WHERE d.target = ANY ((SELECT ruststream_internal.tree(relation) || ARRAY(SELECT pg_partition_ancestors(relation)::oid))::oid[]) ORDER BY d.subscription_id;
END $$;

/*
 * Raise an error if a subscription with these settings could make a derived table differ from its view, or leave a
 * result for a row's former values.  This must run as the owner of our tables.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_target_queue(queue regclass, transactional boolean, dead_letter_table regclass, moves_group boolean)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.record;
BEGIN
	FOR bad IN SELECT d.target, k.reason, k.hint
		FROM unnest(ARRAY[queue, dead_letter_table]) AS t, ruststream_internal.derived_with(t) AS d, ruststream_internal.queue AS q,
			LATERAL (SELECT min(c::text) FROM unnest(ARRAY[q.processed_at_column, q.locked_until_column, q.attempt_column, q.retry_after_column,
				CASE WHEN moves_group THEN q.group_column END]) AS c WHERE c = ANY (d.columns)) AS w (written),
			LATERAL (SELECT q.processed_at_column = ANY (d.reset)) AS r (repeats),
			LATERAL (VALUES
				(1, dead_letter_table IS NOT NULL, 'cannot be used with a dead-letter table',
					'Leave out dead_letter, or attach the queue with a group_column that is not in the view, and name a group.'),
				(2, q.processed_at_column IS NULL, 'cannot be a queue that deletes its rows', 'Add a column of type timestamptz, and attach the table with processed_at_column.'),
				(3, w.written IS NOT NULL, format('has column "%s" from its view, so deliveries cannot write it', w.written), 'Attach the table with a further column for that role.'),
				(4, r.repeats AND q.lock_key IS NOT NULL, 'cannot be a queue with advisory locks, because a delivery would not notice a reset',
					'Attach the table with locked_until_column instead of lock_key.'),
				(5, r.repeats AND q.locked_until_column <> ALL (d.reset), format('resets "%s", but not the lease', q.processed_at_column),
					format('Repeat the call of ruststream.derive with "%s" in reset.', q.locked_until_column)),
				(6, r.repeats AND q.locked_until_column IS NOT NULL AND NOT transactional, 'needs a transactional subscription, because a reset must undo the handler''s writes',
					'Leave out transactional and batch_size. For batches, use ruststream.claim with max_rows.')) AS k (n, applies, reason, hint)
		WHERE q.relation = queue AND k.applies ORDER BY k.n
	LOOP
		RAISE invalid_parameter_value USING MESSAGE = format('derived table %s %s', bad.target, bad.reason), HINT = bad.hint;
	END LOOP;
END $$;
