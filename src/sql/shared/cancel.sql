/*
 * The statements of ruststream.cancel.  Both editions execute them with the privileges of a user.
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
	queue ruststream_internal.queue := (SELECT q FROM ruststream_internal.queue AS q WHERE q.relation = $1);
	target pg_catalog.text := (SELECT concat(CASE WHEN c.relkind <> 'p' THEN 'ONLY ' END, $1, ' AS q')
		FROM pg_class AS c WHERE c.oid = $1);

	-- Each of these is NULL if the queue lacks the column.
	is_open pg_catalog.text := 'q.' || quote_ident(queue.processed_at_column) || ' IS NULL';
	is_dead pg_catalog.text :=
		'q.' || quote_ident(queue.outcome_column) || ' OPERATOR(pg_catalog.=) ''dead''::pg_catalog.text';

	condition pg_catalog.text;
	change pg_catalog.text;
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
	IF queue.processed_at_column IS NULL OR queue.retention = '0' THEN
		change := 'DELETE FROM ' || target;
	ELSE
		change := concat_ws(', ',
			format('UPDATE %s SET %I = $2, %I = ''cancelled''::pg_catalog.text',
				target, queue.processed_at_column, queue.outcome_column),
			quote_ident(queue.locked_until_column) || ' = NULL',
			-- Take the row from its delivery, even if the application reopens it.  See STILL_TAKEN in the core.
			CASE WHEN queue.lock_key IS NOT NULL
				THEN format('%1$I = GREATEST(q.%1$I, 2) OPERATOR(pg_catalog.-) 1', queue.attempt_column) END,
			quote_ident(queue.unique_key_column) || ' = NULL',
			ruststream_internal.store_reason(queue, reason));
	END IF;
	RETURN format('%s WHERE %s', change, condition);
END $$;
