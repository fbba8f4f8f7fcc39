/*
 * The templates of the functions that claim rows.  generate.sql fills them in.
 */

-- Return the columns of a subscription's claims.
CREATE FUNCTION ruststream.internal_claimed_columns(queue oid)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN format('c (id pg_catalog.text, attempt pg_catalog.int8, lease pg_catalog.timestamptz, lock_key pg_catalog.text,
		guard_key pg_catalog.text, others pg_catalog.text, next_id pg_catalog.text, next_priority pg_catalog.int8,
		relation pg_catalog.oid, version pg_catalog.tid, changes pg_catalog.int8, task %s)', ruststream.internal_label(queue));
END $$;

/*
 * Return the body of internal_claim_N
 *
 * A claim returns rows in claim order, each with the position at which the next claim may continue.
 *
 *	row lock form		the rows are locked
 *	lease form			they are locked, and the caller writes their new lease
 *	advisory lock form	they are candidates, whose keys are free
 *
 * It reads the index one range after another: for each priority the rows without a delay, then those
 * whose delay is over.  So it never reads rows that wait.  Rows that were finished since the last
 * VACUUM are still in the index, in front of all others.  So a claim first searches the rows after
 * last_id, if the caller gives one.
 */
CREATE FUNCTION ruststream.internal_claim_source(queue ruststream.queue, coalesces boolean)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	form ruststream.form := ruststream.internal_form(queue);
	has_keys boolean := queue.partition_key_column IS NOT NULL;
	-- End the claim when it has enough rows.
	enough text := $template$
	GET DIAGNOSTICS found_now = ROW_COUNT;
	taken := taken + found_now;
	IF taken >= max_rows THEN
		RETURN;
	END IF;
$template$;
	selected text := $template$ SELECT {id}::text, {attempt}::bigint, {lease_value}, {lock_key}, {guard_key}, {others}, {next_id}, {next_priority}::bigint,
		q.tableoid, q.ctid, ruststream.internal_changes(q.tableoid), q.*::{table} FROM {table} AS q WHERE {own_rows}%s AND {id} <> ALL (skipped)
		ORDER BY {order} LIMIT max_rows - taken $template$;
	taking text := E'\n\tRETURN QUERY' || selected || CASE WHEN form <> 'advisory_lock' THEN 'FOR UPDATE SKIP LOCKED' ELSE '' END
		|| ';' || enough;
	-- One row needs no order, and so no sort.
	taking_one text := replace(taking, 'ORDER BY {order} LIMIT max_rows - taken', '');
	take_series text := ruststream.internal_series_source(queue, CASE WHEN coalesces
		THEN ruststream.internal_run_source() || replace(taking_one, '%s', '{free} AND {id} = head')
		ELSE replace(taking_one, '%s', '{due}{free} AND {id} = head') END);
	range text := CASE WHEN has_keys THEN $template$
	FOR series, loose IN SELECT {series}, {id} FROM {table} AS q WHERE {own_rows}%s{free}
		ORDER BY {order} LIMIT max_rows + 10
	LOOP
		IF series IS NULL THEN
$template$ || replace(taking_one, '%s', '{due}{free} AND {series} IS NULL AND {id} = loose') || $template$
		ELSIF series = ANY (tried) IS NOT TRUE THEN
			tried := tried || series;
$template$ || take_series || $template$
		END IF;
	END LOOP;
$template$ ELSE replace(taking, '%s', '%s{free}') END;
	behind text := '{without_delay} AND {id} > last_id::{id_type}';
	next_level text := $template$
	SELECT {priority} INTO level FROM {table} AS q WHERE {own_rows} AND {priority} %s ORDER BY {priority} NULLS FIRST LIMIT 1;
$template$;
	source text := $template$
DECLARE
	now timestamptz := clock_timestamp();
	new_lease timestamptz := now + {lease};
	skipped {id_type}[] := skipped_ids;
	busy bigint[] := {busy};
	tried {series_type}[];
	series {series_type};
	start {series_type} := {start};
	is_around boolean := false;
	head {id_type};
	run {id_type}[];
	loose {id_type};
	level bigint := last_priority;
	taken integer := 0;
	found_now integer;
BEGIN
$template$;
BEGIN
	IF NOT queue.fifo AND NOT has_keys THEN
		source := source || 'IF last_id IS NOT NULL AND level IS NULL THEN' || format(range, '{without_priority}' || behind) || 'END IF;';
		IF queue.priority_column IS NOT NULL THEN
			source := source || 'IF last_id IS NOT NULL AND level IS NOT NULL THEN' || format(range, '{of_level}' || behind) || 'END IF;';
		END IF;
		source := source || 'IF taken > 0 THEN RETURN; END IF;';
	END IF;
	IF NOT queue.fifo THEN
		source := source || format(range, '{without_priority}{without_delay}');
		IF queue.retry_after_column IS NOT NULL THEN
			source := source || format(range, '{without_priority}{over}');
		END IF;
		IF queue.priority_column IS NOT NULL THEN
			source := source || format(next_level, 'IS NOT NULL') || 'WHILE level IS NOT NULL LOOP'
				|| format(range, '{of_level}{without_delay}')
				|| CASE WHEN queue.retry_after_column IS NULL THEN '' ELSE format(range, '{of_level}{over}') END
				|| format(next_level, '> level') || 'END LOOP;';
		END IF;
	END IF;
	IF queue.fifo OR has_keys THEN
		-- Visit the FIFO groups or partition keys in turn, starting after the one that was served last.
		source := source || $template$
	IF taken > 0 THEN
		RETURN;
	END IF;
	series := start;
	LOOP
		SELECT {series} INTO series FROM {table} AS q WHERE {own_rows} AND {series} > series ORDER BY {series} LIMIT 1;
		IF series IS NULL THEN
			EXIT WHEN is_around;
			is_around := true;
			SELECT {series} INTO series FROM {table} AS q WHERE {own_rows} AND {series} IS NOT NULL ORDER BY {series} LIMIT 1;
		END IF;
		EXIT WHEN series IS NULL OR is_around AND series > start;
$template$ || take_series || $template$
	END LOOP;
$template$;
	END IF;
	RETURN source || E'\nEND';
END $$;

/*
 * Return statements that take the head of a FIFO group or partition key, unless another session is
 * processing it.  They lock the guard first, so that the next statement sees the commits of the
 * guard's previous holder.  They find the head without a lock, because a locked head must not be
 * skipped.  If no row is taken, a rollback to the block's savepoint releases the guard.
 */
CREATE FUNCTION ruststream.internal_series_source(queue ruststream.queue, take_head text)
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $template$
	BEGIN
		found_now := 0;
		IF {guard} THEN
			SELECT {id} INTO head FROM {table} AS q WHERE {own_rows} AND {series} = series{due_of_key} ORDER BY {order} LIMIT 1;
$template$ || CASE WHEN queue.locked_until_column IS NULL THEN take_head ELSE $template$
			PERFORM FROM {table} AS q WHERE {series} = series AND {locked_until} > now;
			IF NOT FOUND THEN
$template$ || take_head || 'END IF;' END || $template$
		END IF;
		IF found_now = 0 THEN
			RAISE SQLSTATE 'RS000';
		END IF;
	EXCEPTION
		WHEN SQLSTATE 'RS000' THEN
			NULL;
	END;
$template$;
$$;

/*
 * Coalescing: if a row of the key is due, lock all rows that are due or wait for a retry.  The handler gets
 * the newest.
 */
CREATE FUNCTION ruststream.internal_run_source()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $template$
			run := ARRAY(SELECT {id} FROM {table} AS q WHERE head IS NOT NULL AND {own_rows} AND {series} = series{of_run} FOR UPDATE SKIP LOCKED);
			head := (SELECT r.id FROM unnest(run) AS r (id) ORDER BY r.id DESC LIMIT 1);
$template$;
$$;

-- Return how many rows of a table this session has changed.  Compare results only within one transaction.
CREATE FUNCTION ruststream.internal_changes(relation oid)
RETURNS bigint
LANGUAGE sql
AS $$
SELECT pg_catalog.pg_stat_get_xact_tuples_updated(relation)
	OPERATOR(pg_catalog.+) pg_catalog.pg_stat_get_xact_tuples_deleted(relation);
$$;

/*
 * Return the body of internal_take_N, for the advisory lock form.  The caller has locked the candidate's
 * key.  If the candidate is still the next row of its partition key, the function takes it and returns its
 * attempt, which the caller increments.  Otherwise it returns NULL.
 */
CREATE FUNCTION ruststream.internal_take_source()
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT $template$
DECLARE
	now timestamptz := clock_timestamp();
	taken bigint;
	series {series_type};
	head {id_type};
BEGIN
	SELECT {attempt}, {series} INTO taken, series FROM {table} AS q
		WHERE {id} = row_id::{id_type} AND {own_rows}{due} AND {lock_key} = key FOR UPDATE SKIP LOCKED;
	IF series IS NOT NULL THEN
		SELECT {id} INTO head FROM {table} AS q WHERE {own_rows} AND {series} = series{due} ORDER BY {order} LIMIT 1;
		IF head <> row_id::{id_type} THEN
			RETURN NULL;
		END IF;
	END IF;
	RETURN taken;
END $template$;
$$;
