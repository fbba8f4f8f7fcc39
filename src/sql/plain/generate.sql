/*
 * The functions of each subscription
 *
 *	internal_claim_N	finds the next rows and locks them
 *	internal_take_N		takes a candidate of the advisory lock form
 *	internal_handle_N	calls the handler with claimed rows
 *	internal_deliver_N	row lock form, without batches: claims, calls the handler and settles
 *
 * Each subscription N has its own functions, because PostgreSQL keeps plans only for statements that name
 * the queue's table directly.  They run as the caller.  Their signatures do not use the table's row type, so
 * the table can still be altered and dropped.
 *
 * Their bodies are templates.  The names in braces are those of internal_parts.
 */

CREATE FUNCTION ruststream.internal_fill(template text, parts jsonb)
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT string_agg(CASE WHEN t.n % 2 = 1 THEN t.piece ELSE parts ->> t.piece END, '' ORDER BY t.n)
FROM regexp_split_to_table(template, '[{}]') WITH ORDINALITY AS t (piece, n);
$$;

-- Return the order of claims, for row "q".
CREATE FUNCTION ruststream.internal_claim_order(queue ruststream.queue)
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT concat('q.' || quote_ident(queue.priority_column) || ' NULLS FIRST, ',
	'q.' || quote_ident(queue.retry_after_column) || ' NULLS FIRST, ', 'q.' || quote_ident(queue.id_column));
$$;

/*
 * Return the SQL fragments that the templates use for a queue's row "q" and for the handler.  Each
 * condition begins with AND, and is empty if the queue lacks its column.
 */
CREATE FUNCTION ruststream.internal_parts(s ruststream.subscription, queue ruststream.queue)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	form ruststream.form := ruststream.internal_form(queue);
	id text := 'q.' || quote_ident(queue.id_column);
	priority text := 'q.' || quote_ident(queue.priority_column);
	retry_after text := 'q.' || quote_ident(queue.retry_after_column);
	due text := coalesce(' AND (' || retry_after || ' IS NULL OR ' || retry_after || ' <= now)', '');
	locked_until text := 'q.' || quote_ident(queue.locked_until_column);
	attempt text := 'greatest(q.' || quote_ident(queue.attempt_column) || ', 1)';
	unprocessed text := coalesce(' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL', '');
	series_column name := CASE WHEN queue.fifo THEN queue.group_column ELSE queue.partition_key_column END;
	series text := 'q.' || quote_ident(series_column);
	id_type text := ruststream.internal_type_name(queue, queue.id_column);
	label text := ruststream.internal_label(queue.relation);
	guards text[] := ruststream.internal_guards(queue);
	lock_key text;
	key_size integer := CASE WHEN s.source IS NOT NULL THEN cardinality(s.source_key) END;
	handler pg_proc;
	call text;
BEGIN
	SELECT p.* INTO handler FROM pg_proc AS p WHERE p.oid = s.handler_oid;
	call := format('%s.%s(%s)', handler.pronamespace::regnamespace, quote_ident(handler.proname),
		(SELECT string_agg(CASE
				WHEN a.type = 'ruststream.delivery[]'::regtype THEN 'deliveries'
				WHEN a.i > coalesce(key_size, 1) THEN 'ruststream.delivery()'
				WHEN key_size IS NULL THEN 'input'
				ELSE 'input.f' || a.i END, ', ' ORDER BY a.i)
			FROM unnest(handler.proargtypes::oid[]) WITH ORDINALITY AS a (type, i)));
	call := CASE handler.prorettype
		WHEN 'void'::regtype THEN format('PERFORM %s; answer := ruststream.ack();', call)
		WHEN 'ruststream.outcome'::regtype THEN format('answer := %s;', call)
		ELSE format('report.answers := %s; answer := ruststream.internal_check_answers(report.answers, report.deliveries);', call) END;
	lock_key := CASE WHEN form = 'advisory_lock' THEN ruststream.internal_lock_key(queue) END;
	RETURN jsonb_build_object(
		'subscription', s.id,
		'name', quote_literal(s.name),
		'search_path', quote_nullable(s.search_path),
		'take_error', 'GET STACKED DIAGNOSTICS report.state = RETURNED_SQLSTATE, report.message = MESSAGE_TEXT,
			report.detail = PG_EXCEPTION_DETAIL, report.hint = PG_EXCEPTION_HINT, report.context = PG_EXCEPTION_CONTEXT;',
		'transactional', coalesce(s.transactional, true),
		'input_type', CASE WHEN key_size IS NOT NULL THEN 'pg_catalog.record'
			ELSE coalesce(handler.proargtypes[0]::regtype, ruststream.internal_column_type(queue.relation, queue.payload_column))::text END,
		'input', ruststream.internal_handler_input(s, queue),
		-- A row without a key is a backfill task.
		'call', CASE WHEN key_size IS NULL THEN call ELSE format('IF task.key IS NULL THEN
				PERFORM ruststream.internal_backfill(%L, task.transaction_id, task.headers); answer := ruststream.ack();
			ELSE %s END IF;', s.name, call) END,
		'mark_key', CASE WHEN key_size IS NULL THEN ''
			ELSE format('ignored := pg_catalog.set_config(''ruststream_session.key_%s'', pg_catalog.concat(''='', task.key), true);', s.id) END,
		'claimed', ruststream.internal_claimed_columns(queue.relation),

		'queue', queue.relation::oid,
		'table', label,
		'id', id,
		'id_type', id_type,
		'attempt', coalesce(attempt, '1'),
		'priority', coalesce(priority, 'NULL'),
		'headers', ruststream.internal_reading(queue, 'task', queue.headers_column),
		'order', ruststream.internal_claim_order(queue),
		'unprocessed', unprocessed,
		-- Write the ids of set-aside rows as a literal.  If there are none, the condition is omitted.
		'own_rows', concat(ruststream.internal_own_rows(s, queue), ' AND ' || id || '::text <> ALL (' || quote_literal(s.set_aside) || ')'),
		'without_priority', coalesce(' AND ' || priority || ' IS NULL', ''),
		'of_level', coalesce(' AND ' || priority || ' = level', ''),
		'without_delay', coalesce(' AND ' || retry_after || ' IS NULL', ''),
		'over', coalesce(' AND ' || retry_after || ' <= now', ''),
		'due', due)
	|| jsonb_build_object(
		'next_id', CASE
			WHEN series_column IS NOT NULL THEN series || '::text'
			WHEN retry_after IS NOT NULL THEN format('CASE WHEN %s IS NULL THEN %s::text END', retry_after, id)
			ELSE id || '::text' END,
		'next_priority', CASE WHEN series_column IS NULL THEN coalesce(priority, 'NULL') ELSE 'NULL' END,
		'series', coalesce(series, 'NULL'),
		'series_type', coalesce(ruststream.internal_type_name(queue, series_column), 'text'),
		'start', CASE WHEN series_column IS NULL THEN 'NULL' ELSE 'last_id' END,
		'others', CASE WHEN ruststream.internal_coalesces(s) THEN format('CASE WHEN %s IS NOT NULL THEN nullif(array_remove(run, head), ''{}'')::text END', series)
			ELSE 'NULL::text' END,
		'of_run', format(' AND (%s IS NULL OR %1$s <= now OR %s > 1)', retry_after, attempt),
		'due_of_key', CASE WHEN queue.fifo THEN '' ELSE due END,
		'guard', (SELECT string_agg(format(CASE WHEN form = 'advisory_lock' THEN 'hashtextextended(concat(%L, series), 0) <> ALL (busy)'
				ELSE 'pg_try_advisory_xact_lock(hashtextextended(concat(%L, series), 0))' END, g.name), ' AND ')
			FROM unnest(guards) AS g (name)),
		'guard_key', CASE WHEN form = 'advisory_lock' AND series_column IS NOT NULL
			THEN format('%L || %s::text', guards[1], series) ELSE 'NULL::text' END,
		'lock_key', coalesce(lock_key, 'NULL::text'),
		'read_row', quote_literal(format('SELECT q.* FROM %s AS q WHERE %s OPERATOR(pg_catalog.=) $1::%s', label, id, id_type)),
		'before_claim', concat('task.' || quote_ident(queue.attempt_column) || ' := claimed.attempt;',
			'task.' || quote_ident(queue.locked_until_column) || ' := NULL;'),
		'busy', CASE WHEN form <> 'advisory_lock' THEN 'NULL' ELSE $busy$ARRAY(
			SELECT (l.classid::bigint << 32) | l.objid::bigint FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
			WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 AND d.datname = current_database()
				AND l.pid <> pg_backend_pid())$busy$ END,
		'free', CASE form
			WHEN 'lease' THEN format(' AND (%s IS NULL OR %1$s <= now)', locked_until)
			WHEN 'advisory_lock' THEN format(' AND hashtextextended(%s, 0) <> ALL (busy)', lock_key)
			ELSE '' END,
		'locked_until', coalesce(locked_until, 'NULL'),
		'lease', format('make_interval(secs => %s)', ceil(extract(epoch FROM s.lease))::bigint),
		'lease_value', CASE WHEN form = 'lease' THEN 'new_lease' ELSE 'NULL::timestamptz' END,
		'end_rows', ruststream.internal_ending(queue));
END $$;

-- Return the condition of the unfinished rows "q" that a subscription reads.
CREATE FUNCTION ruststream.internal_own_rows(s ruststream.subscription, queue ruststream.queue)
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT concat('true', ' AND q.' || quote_ident(queue.group_column) || CASE coalesce(s.group_name, s.name)
	WHEN '*' THEN ' <> ' || quote_literal(s.dead_letter_group) ELSE ' = ' || quote_literal(coalesce(s.group_name, s.name)) END,
	' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL');
$$;

-- Return the statement that ends rows "q", without its condition.
CREATE FUNCTION ruststream.internal_ending(queue ruststream.queue)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(format('UPDATE %s AS q SET ', label) || quote_ident(queue.processed_at_column) || ' = pg_catalog.clock_timestamp()',
	format('DELETE FROM %s AS q', label))
FROM ruststream.internal_label(queue.relation) AS label;
$$;

-- Return the prefixes of the lock names that guard a FIFO group or partition key.  Other clients use the same names.
CREATE FUNCTION ruststream.internal_guards(queue ruststream.queue)
RETURNS text[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE WHEN queue.fifo THEN ARRAY[concat(c.relname, ':'), concat(n.nspname, '.', c.relname, ':')]
	ELSE ARRAY[concat(n.nspname, '.', c.relname, ':key:')] END
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = queue.relation;
$$;

-- Return the base type of a column, written in full.  NULL: there is no such column.
CREATE FUNCTION ruststream.internal_type_name(queue ruststream.queue, column_name name)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream.internal_type_text(ruststream.internal_column_type(queue.relation, column_name));
END $$;

CREATE FUNCTION ruststream.internal_type_text(type oid)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT format('%I.%I', n.nspname, t.typname) FROM pg_type AS t JOIN pg_namespace AS n ON n.oid = t.typnamespace WHERE t.oid = type);
END $$;

-- Return the handler's first argument, made from the row "task".
CREATE FUNCTION ruststream.internal_handler_input(s ruststream.subscription, queue ruststream.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	wanted regtype := (SELECT p.proargtypes[0] FROM pg_proc AS p WHERE p.oid = s.handler_oid);
	stored regtype := ruststream.internal_column_type(queue.relation, queue.payload_column);
	payload text := 'task.' || quote_ident(queue.payload_column);
BEGIN
	IF s.source IS NOT NULL THEN
		RETURN (SELECT format('ROW(%s)', string_agg(format('(ruststream.internal_split_key(task.key, %s))[%s]::%s',
				cardinality(s.source_key), a.i, ruststream.internal_type_text(a.type)), ', ' ORDER BY a.i))
			FROM pg_proc AS p CROSS JOIN unnest(p.proargtypes::oid[]) WITH ORDINALITY AS a (type, i)
			WHERE p.oid = s.handler_oid AND a.i <= cardinality(s.source_key));
	ELSIF wanted IS NULL THEN
		RETURN 'NULL';
	ELSIF s.batch_size IS NOT NULL THEN
		RETURN 'tasks';
	ELSIF wanted = (SELECT c.reltype FROM pg_class AS c WHERE c.oid = queue.relation) THEN
		RETURN 'task';
	ELSIF wanted = stored THEN
		RETURN payload;
	ELSIF stored = 'bytea'::regtype THEN
		payload := format('pg_catalog.convert_from(%s, ''UTF8'')', payload);
	ELSIF wanted = 'bytea'::regtype THEN
		RETURN format('pg_catalog.convert_to(%s::pg_catalog.text, ''UTF8'')', payload);
	END IF;
	RETURN format('%s::%s', payload, ruststream.internal_type_text(wanted));
END $$;

/*
 * Create the functions of a subscription, unless they are up to date.  Renaming the table or a
 * column makes them outdated.  Their bodies are not validated, because this runs as the owner of
 * the schema ruststream, who may have no privileges on the user's schema.
 */
CREATE FUNCTION ruststream.internal_generate(s ruststream.subscription, queue ruststream.queue, rehearses boolean DEFAULT false)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	form ruststream.form := ruststream.internal_form(queue);
	is_together boolean := form = 'row_lock' AND s.batch_size IS NULL;
	parts jsonb := ruststream.internal_parts(s, queue);
	-- No claim may scan or sort the queue, whatever the statistics say.  Turn off JIT too, because a plan that
	-- needs a disabled node has a cost that would trigger it.
	planned text := ' SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_bitmapscan = off
		SET enable_sort = off SET plan_cache_mode = force_generic_plan SET jit = off';
	function record;
BEGIN
	FOR function IN SELECT * FROM (VALUES
			('claim', '(max_rows integer, skipped_ids text[], last_id text, last_priority bigint) RETURNS SETOF record',
				ruststream.internal_claim_source(queue, ruststream.internal_coalesces(s)), true),
			('take', '(row_id text, key text) RETURNS bigint', ruststream.internal_take_source(), form = 'advisory_lock'),
			('deliver', '(max_rows integer, max_wait interval, skipped_ids text[], last_id text, last_priority bigint, trace boolean)
				RETURNS ruststream.internal_report', ruststream.internal_deliver_source(), s.handler_oid <> 0 AND is_together),
			('handle', '(rows ruststream.internal_row[], trace boolean) RETURNS ruststream.internal_report',
				ruststream.internal_handle_source(), s.handler_oid <> 0 AND (rehearses OR NOT is_together)))
			AS v (name, signature, template, is_needed)
		WHERE v.is_needed
	LOOP
		PERFORM ruststream.internal_define('ruststream', format('internal_%s_%s', function.name, s.id),
			function.signature || CASE WHEN function.name IN ('claim', 'take') THEN planned ELSE '' END,
			-- The table may have columns with the names of our variables.
			E'#variable_conflict use_variable\n' || ruststream.internal_fill(function.template, parts));
	END LOOP;
END $$;

-- Create a PL/pgSQL function, unless it already has this body.  Two sessions may try this at the same time.
CREATE FUNCTION ruststream.internal_define(schema name, name text, signature text, body text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET check_function_bodies = off
AS $$
BEGIN
	IF NOT EXISTS (SELECT FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace
		WHERE n.nspname = schema AND p.proname = name AND p.prosrc = body)
	THEN
		PERFORM pg_advisory_xact_lock(hashtextextended(concat('ruststream.internal_define ', name), 0));
		EXECUTE format('CREATE OR REPLACE FUNCTION %I.%I%s LANGUAGE plpgsql AS %L', schema, name, signature, body);
		-- The installer's default privileges may exclude the subscription's owner.
		IF schema = 'ruststream' THEN
			EXECUTE format('GRANT EXECUTE ON FUNCTION ruststream.%I TO PUBLIC', name);
		END IF;
	END IF;
END $$;

/*
 * Return the handler of a subscription, or 0.  If the same owner has dropped it and created it again,
 * return the new function.
 */
CREATE FUNCTION ruststream.internal_handler_of(s ruststream.subscription)
RETURNS oid
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT coalesce(
	(SELECT p.oid FROM pg_proc AS p WHERE p.oid = s.handler_oid),
	(SELECT p.oid FROM pg_proc AS p WHERE p.proowner = s.handler_owner AND p.oid::regprocedure::text = s.handler),
	0);
$$;

-- Let a subscription's owner regenerate its functions, because the table or the handler may have changed.
CREATE FUNCTION ruststream.internal_refresh(
	subscription text, caller ruststream.internal_role DEFAULT current_user, rehearses boolean DEFAULT false)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription, caller);
	found_handler oid := ruststream.internal_handler_of(s);
BEGIN
	IF s.handler_oid <> 0 AND found_handler = 0 THEN
		RAISE undefined_function USING
			MESSAGE = format('the handler of subscription "%s" does not exist: %s', s.name, s.handler),
			HINT = 'Let the role that owned the function create it again, or name another handler with ruststream.alter_subscription(.., handler => ..).';
	ELSIF found_handler <> s.handler_oid THEN
		UPDATE ruststream.subscription AS o SET handler_oid = found_handler WHERE o.id = s.id;
		s.handler_oid := found_handler;
	END IF;
	PERFORM ruststream.internal_generate(s, ruststream.internal_queue_found(s.queue), rehearses);
END $$;
