/*
 * The statements of cancel and cancel_waiting.  Both editions execute them with the privileges of a user.
 */

-- Return the assignment that stores a reason in the headers of the row "q", or NULL if there is nothing to store.
CREATE OR REPLACE FUNCTION ruststream_internal.store_reason(queue ruststream_internal.queue, reason text)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format(
	CASE a.atttypid WHEN 'json'::regtype
		THEN '%1$I = ruststream_internal.change_headers(q.%1$I, ''{ruststream-reason}'', %2$L)'
		-- Citus refuses that function in an UPDATE.  Here too, headers that are no object stay unchanged.
		ELSE '%1$I = CASE WHEN q.%1$I IS NULL THEN %2$L::pg_catalog.jsonb
			WHEN pg_catalog.jsonb_typeof(q.%1$I) OPERATOR(pg_catalog.=) ''object''
			THEN q.%1$I OPERATOR(pg_catalog.||) %2$L::pg_catalog.jsonb ELSE q.%1$I END' END,
	a.attname, jsonb_build_object('ruststream-reason', ruststream_internal.left(reason, 1024)))
FROM pg_attribute AS a
WHERE a.attrelid = queue.relation AND a.attname = queue.headers_column AND reason IS NOT NULL;
$$;

-- Return the definition of a queue.  Raise an error if we cannot cancel its tasks safely.
CREATE OR REPLACE FUNCTION ruststream_internal.queue_to_cancel_in(relation regclass)
RETURNS ruststream_internal.queue
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := (SELECT q FROM ruststream_internal.queue AS q WHERE q.relation = $1);
BEGIN
	IF queue.relation IS NULL THEN
		RAISE serialization_failure USING
			MESSAGE = format('queue %s was attached after this transaction began', relation),
			HINT = 'Repeat the transaction.';
	ELSIF queue.lock_key IS NOT NULL AND queue.attempt_column IS NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('cannot cancel in queue %s, which has a lock key but no attempt column', relation),
			DETAIL = 'A running delivery could not tell its task from a new one with the same id.',
			HINT = 'Add an integer column, and attach the queue with attempt_column.';
	END IF;
	RETURN queue;
END $$;

-- Return the UPDATE or DELETE that cancels rows of "target" at the time $2, without its WHERE clause.
CREATE OR REPLACE FUNCTION ruststream_internal.cancel_change(queue ruststream_internal.queue, target text, reason text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	-- The row may belong to a running delivery.  This is NULL with row locks, because no delivery can have the row.
	is_taken pg_catalog.text := CASE WHEN queue.lock_key IS NOT NULL THEN 'true'
		ELSE 'q.' || quote_ident(queue.locked_until_column) || ' IS NOT NULL' END;
BEGIN
	IF queue.processed_at_column IS NULL OR queue.retention = '0' THEN
		RETURN 'DELETE FROM ' || target;
	END IF;
	RETURN concat_ws(', ',
		format('UPDATE %s SET %I = $2, %I = ''cancelled''::pg_catalog.text',
			target, queue.processed_at_column, queue.outcome_column),
		quote_ident(queue.locked_until_column) || ' = NULL',
		-- Take the row from its delivery, even if the application reopens it.  See STILL_TAKEN and RS_OP_RESTORE_LEASE
		-- in the core.  A worker outside the server passes no attempt, so only the due time can refuse its lease.
		CASE WHEN is_taken IS NOT NULL AND queue.attempt_column IS NOT NULL THEN
			format('%1$I = CASE WHEN %2$s THEN GREATEST(q.%1$I, 2) OPERATOR(pg_catalog.-) 1 ELSE q.%1$I END',
				queue.attempt_column, is_taken) END,
		CASE WHEN queue.locked_until_column IS NOT NULL AND queue.retry_after_column IS NOT NULL THEN
			format('%1$I = CASE WHEN %2$s THEN $2 ELSE q.%1$I END', queue.retry_after_column, is_taken) END,
		quote_ident(queue.unique_key_column) || ' = NULL',
		ruststream_internal.store_reason(queue, reason));
END $$;

/*
 * Return a statement that depends on no search path.  $1 is the task's id, and $2 the current time.  "guard" is a
 * further condition for each row.  The steps are:
 *
 *	find	return a row if the task is waiting, running or dead.  Its first column is true if the task has a lease.
 *			The second is the task's group, or empty
 *	end		end such a task
 */
CREATE OR REPLACE FUNCTION ruststream_internal.cancel_statement(relation regclass, step text, reason text, guard text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := ruststream_internal.queue_to_cancel_in(relation);
	target pg_catalog.text := ruststream_internal.only(relation) || ' AS q';

	-- Each of these is NULL if the queue lacks the column.
	is_open pg_catalog.text := 'q.' || quote_ident(queue.processed_at_column) || ' IS NULL';
	is_dead pg_catalog.text :=
		'q.' || quote_ident(queue.outcome_column) || ' OPERATOR(pg_catalog.=) ''dead''::pg_catalog.text';

	condition pg_catalog.text;
BEGIN
	-- With IS NULL, the planner could search for the id in the whole index of the claims.
	is_open := 'pg_catalog.num_nulls(q.' || quote_ident(queue.processed_at_column) || ') OPERATOR(pg_catalog.=) 1';
	condition := concat_ws(' AND ', guard, format('q.%I OPERATOR(pg_catalog.=) $1', queue.id_column),
		'(' || is_open || coalesce(' OR ' || is_dead, '') || ')');
	IF step = 'find' THEN
		RETURN format('SELECT %s, pg_catalog.concat(%s) FROM %s WHERE %s',
			coalesce('q.' || quote_ident(queue.locked_until_column) || ' IS NOT NULL', 'false'),
			coalesce('q.' || quote_ident(queue.group_column), 'NULL::pg_catalog.text'), target, condition);
	END IF;

	ASSERT step = 'end';
	RETURN format('%s WHERE %s', ruststream_internal.cancel_change(queue, target, reason), condition);
END $$;

-- Raise an error unless cancel_waiting can work on a queue, and its arguments name the tasks clearly.
CREATE OR REPLACE FUNCTION ruststream_internal.check_cancel_waiting(
	queue ruststream_internal.queue, has_key boolean, group_name text, every_key boolean)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- A NULL usually comes from a missing tenant id, so it must not select all tasks.
	IF NOT has_key AND every_key IS NOT TRUE THEN
		RAISE null_value_not_allowed USING MESSAGE = 'partition_key must not be null',
			HINT = 'To cancel the waiting tasks of a whole group or queue, pass every_key => true.';
	ELSIF has_key AND every_key THEN
		RAISE invalid_parameter_value USING MESSAGE = 'partition_key conflicts with every_key',
			HINT = 'Leave out one of them.';
	ELSIF queue.relation = 'ruststream.schedule'::regclass THEN
		RAISE wrong_object_type USING MESSAGE = 'cancel_waiting does not apply to schedules',
			HINT = 'Stop a schedule with ruststream.pause.';
	ELSIF has_key AND queue.partition_key_column IS NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = format('queue %s has no partition keys', queue.relation),
			HINT = 'Cancel one task with ruststream.cancel, or all with every_key => true.';
	ELSIF group_name IS NOT NULL AND queue.group_column IS NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = format('queue %s has no groups', queue.relation),
			HINT = 'Leave out group_name.';
	ELSIF queue.processed_at_column IS NOT NULL AND queue.outcome_column IS NULL
		AND queue.retention IS DISTINCT FROM '0'
	THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('queue %s cannot mark a task as cancelled', queue.relation),
			HINT = 'Add a text column, and attach the queue with outcome_column.';
	ELSIF ruststream_internal.citus_kind(queue.relation) IS NOT NULL THEN
		RAISE feature_not_supported USING
			MESSAGE = format('cancel_waiting cannot work on queue %s, which is a table of Citus', queue.relation),
			DETAIL = 'Citus cannot skip locked rows in a statement for several shards.',
			HINT = 'Call ruststream.cancel for each task.';
	END IF;
END $$;

/*
 * Return the id of the task whose handler is the caller, if it belongs to this queue.  Raise 55000 if the handler's
 * transaction may have locked further tasks, because they would look as if they waited.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.task_of_caller(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	running ruststream.delivery := ruststream.delivery();
BEGIN
	IF running.queue IS DISTINCT FROM queue.relation THEN
		RETURN NULL;
	ELSIF queue.locked_until_column IS NULL AND EXISTS (SELECT FROM ruststream_internal.subscription AS s
		WHERE s.name = running.subscription AND (s.batch_size > 1 OR s.deliveries_per_commit > 1))
	THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('the handler of subscription "%s" cannot call cancel_waiting for its own queue',
				running.subscription),
			DETAIL = 'The other tasks of its batch or shared commit would look like waiting tasks.',
			HINT = 'Use a queue with leases, or subscribe without batch_size and deliveries_per_commit.';
	END IF;
	RETURN running.id;
END $$;

/*
 * Return the statement of cancel_waiting, which depends on no search path.  $1 is the key as text, and $2 the current
 * time.  The statement skips the rows that other sessions have locked, so it waits for no handler.
 *
 *	ids				NULL, or for cancel_many the only tasks to end.  These may also have ended as dead
 *	key_type		the base type of the key's column, which is always built in
 *	claimed_ids		the rows that this transaction has claimed with a row lock.  SKIP LOCKED does not skip these
 *	lease_expiry	an expression for row "q", if its column alone does not tell when its lease expires
 *	key_is_free		a condition on row "q", or NULL unless the queue has advisory locks
 *	guard			a further condition for each row
 */
CREATE OR REPLACE FUNCTION ruststream_internal.cancel_waiting_statement(
	relation regclass, has_key boolean, group_name text, reason text, every_key boolean, ids text[],
	key_type regtype, claimed_ids text[], lease_expiry text, key_is_free text, guard text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := ruststream_internal.queue_to_cancel_in(relation);
	target pg_catalog.text := ruststream_internal.only(relation) || ' AS q';
	own_ids pg_catalog.text[];
	is_chosen pg_catalog.text;
	is_waiting pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.check_cancel_waiting(queue, has_key, group_name, every_key);
	own_ids := array_remove(claimed_ids || ruststream_internal.task_of_caller(queue), NULL);

	-- A condition is NULL if the queue lacks its column, or the call its argument.
	is_chosen := concat_ws(' AND ', coalesce(guard, 'true'),
		CASE WHEN ids IS NOT NULL THEN format('q.%I OPERATOR(pg_catalog.=) ANY (%L)', queue.id_column, ids) END,
		'q.' || quote_ident(queue.group_column) || ruststream_internal.group_test(relation, group_name),
		(SELECT format('q.%I OPERATOR(pg_catalog.=) $1::pg_catalog.%I', queue.partition_key_column, t.typname)
			FROM pg_type AS t WHERE has_key AND t.oid = key_type));
	is_waiting := concat_ws(' AND ', 'true',
		'q.' || quote_ident(queue.processed_at_column) || ' IS NULL',
		'(' || coalesce(lease_expiry, 'q.' || quote_ident(queue.locked_until_column))
			|| ' OPERATOR(pg_catalog.>) $2) IS NOT TRUE',
		-- Tasks can share an advisory key.  A running task is due, and its claim has raised its attempt.
		CASE WHEN key_is_free IS NOT NULL THEN format('(%s)', concat_ws(' OR ',
			format('q.%I OPERATOR(pg_catalog.<=) 1', queue.attempt_column),
			'q.' || quote_ident(queue.retry_after_column) || ' OPERATOR(pg_catalog.>) $2', key_is_free)) END,
		CASE WHEN own_ids <> '{}'
			THEN format('pg_catalog.concat(q.%I) OPERATOR(pg_catalog.<>) ALL (%L::pg_catalog.text[])',
				queue.id_column, own_ids) END);
	IF ids IS NOT NULL AND queue.outcome_column IS NOT NULL THEN
		is_waiting := format($w$(%s OR q.%I IS NOT NULL AND q.%I OPERATOR(pg_catalog.=) 'dead'::pg_catalog.text)$w$,
			is_waiting, queue.processed_at_column, queue.outcome_column);
	END IF;

	/*
	 * A ctid would miss a row that has changed since our snapshot.  But in a partitioned table, an id can repeat, even
	 * in one partition.  So we test each row again.  CASE keeps the planner from searching by that test for each id.
	 */
	RETURN format('%s WHERE (q.%2$I, q.tableoid) OPERATOR(pg_catalog.=) ANY (
			SELECT q.%2$I, q.tableoid FROM %3$s WHERE %4$s AND %5$s FOR UPDATE SKIP LOCKED)
			AND CASE WHEN %4$s AND %5$s THEN true END',
		ruststream_internal.cancel_change(queue, target, reason), queue.id_column, target, is_chosen, is_waiting);
END $$;
