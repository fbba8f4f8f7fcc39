/*
 * Check a subscription, and generate its functions from the templates of templates.sql.
 *
 * Each subscription has its own functions, because PostgreSQL keeps plans only for statements that name the queue's
 * table directly.  Their signatures do not use the table's row type, so the table can still be altered and dropped.
 */

/*
 * Turn a template into code that works with any search path.
 *
 *	{name}			the text of this part
 *	[[name: ..]]	kept if this part is neither null nor false; [[!name: ..]] is kept otherwise.  Sections may nest
 *
 * Operators between two spaces, and functions and casts in lower case, are qualified with pg_catalog.  All qualified
 * operators have the same precedence.  So write SET a=b, COALESCE(..) and a > (b + c).
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fill(template text, parts jsonb)
RETURNS text
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	kept pg_catalog.text := '';
	hidden integer := 0; -- the number of open sections since the first one that is left out
	piece pg_catalog.text;
	name pg_catalog.text;
BEGIN
	-- Split before each "[[" and "]]".
	FOREACH piece IN ARRAY string_to_array(replace(replace(template, '[[', E'\1[['), ']]', E'\1]]'), E'\1') LOOP
		IF starts_with(piece, '[[') THEN
			name := substr(split_part(piece, ':', 1), 3);
			piece := substr(piece, length(name) + 4);
			IF hidden > 0
				OR starts_with(name, '!') <> (coalesce(parts -> ltrim(name, '!'), 'null') IN ('null', 'false'))
			THEN
				hidden := hidden + 1;
			END IF;
		ELSIF starts_with(piece, ']]') THEN
			piece := substr(piece, 3);
			hidden := greatest(hidden - 1, 0);
		END IF;
		IF hidden = 0 THEN
			kept := kept || piece;
		END IF;
	END LOOP;
	-- A regular expression with a group would be much slower.
	FOREACH name IN ARRAY ARRAY['=', '<>', '<=', '>=', '<', '>', '+', '-', '||'] LOOP
		kept := replace(kept, ' ' || name || ' ', ' OPERATOR(pg_catalog.' || name || ') ');
	END LOOP;
	kept := regexp_replace(kept, E'(?<=[ (\t])[a-z_]+\\(', E'pg_catalog.\\&', 'g');
	FOREACH name IN ARRAY ARRAY['text', 'int8', 'json', 'regclass', 'timestamptz', 'tid'] LOOP -- json covers jsonb
		kept := replace(kept, '::' || name, '::pg_catalog.' || name);
	END LOOP;
	-- Split at the braces.  Every second piece is then the name of a part.
	RETURN (SELECT string_agg(CASE WHEN t.n % 2 = 1 THEN t.piece ELSE parts ->> t.piece END, '' ORDER BY t.n)
		FROM unnest(string_to_array(replace(kept, '}', '{'), '{')) WITH ORDINALITY AS t (piece, n));
END $$;

/*
 * Return the parts of the templates that describe the queue.  Each role is a part, with the name of its column.  All
 * names are quoted, because PL/pgSQL reserves more words than SQL.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.queue_parts(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET quote_all_identifiers = on
AS $$
DECLARE
	ordering_group pg_catalog.name := CASE WHEN queue.fifo THEN queue.group_column ELSE queue.partition_key_column END;
	group_locks pg_catalog.text[] := ruststream_internal.group_locks(queue);
	with_ended ruststream_internal.queue := queue;
BEGIN
	with_ended.processed_at_column := NULL;
	RETURN (SELECT jsonb_object_agg(r.name, quote_ident(ruststream_internal.role(queue, r.name)))
		FROM ruststream_internal.roles() AS r)
	|| jsonb_build_object(
		ruststream_internal.form(queue), true,
		'subscription', s.id,
		'name', quote_literal(s.name),
		'queue', queue.relation::oid,
		'is_schedule', queue.relation = 'ruststream.schedule'::regclass,
		'table', ruststream_internal.only(queue.relation),
		'row_type', queue.relation,
		'column_types', ARRAY(SELECT a.atttypid FROM pg_attribute AS a
			WHERE a.attrelid = queue.relation AND a.attnum > 0 ORDER BY a.attnum)::text,
		'is_named', ruststream_internal.is_named(queue.relation),
		'own_rows', ruststream_internal.own_rows(s, queue),
		'own_or_ended', ruststream_internal.own_rows(s, with_ended),
		'order', ruststream_internal.claim_order(queue),
		'reverse_order', ruststream_internal.claim_order(queue, is_reversed => true),
		'id_type', ruststream_internal.type_name(queue, queue.id_column),
		'id_may_repeat', NOT (ruststream_internal.id_indexes(queue)).is_unique,
		'payload_type', ruststream_internal.type_name(queue, queue.payload_column),
		'headers_type', ruststream_internal.type_name(queue, queue.headers_column),
		'jsonb_payload', ruststream_internal.column_type(queue.relation, queue.payload_column) = 'jsonb'::regtype,
		'jsonb_headers', ruststream_internal.column_type(queue.relation, queue.headers_column) = 'jsonb'::regtype,
		'change_headers', CASE ruststream_internal.column_type(queue.relation, queue.headers_column)
			WHEN 'jsonb'::regtype THEN 'ruststream_internal.change_jsonb_headers'
			ELSE 'ruststream_internal.change_headers' END,
		'has_citus', to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL,
		'sole_owner', CASE WHEN s.handler_oid = 0 THEN ruststream_internal.sole_owner(queue.relation) END,
		'one_ack', quote_literal('{"ack": 1}'),
		'allows_sets', ruststream_internal.allows_sets(queue),
		'floor', ruststream_internal.floor_scope(s, queue),
		-- The count stops at the column's largest value, because an overflow would fail the claim.
		'last_counted', CASE ruststream_internal.column_type(queue.relation, queue.attempt_column)
			WHEN 'int2'::regtype THEN 32766 WHEN 'int4'::regtype THEN 2147483646 ELSE 9223372036854775806 END,
		'delay_index', ruststream_internal.has_delay_index(queue),
		'keeps_ended', queue.processed_at_column IS NOT NULL AND queue.retention IS DISTINCT FROM '0',
		'fifo', queue.fifo,
		'ordering_group', quote_ident(ordering_group),
		'ordering_group_type', ruststream_internal.type_name(queue, ordering_group),
		'group_lock', quote_literal(group_locks[1]),
		'second_group_lock', quote_literal(group_locks[2]),
		'lock_key', CASE WHEN queue.lock_key IS NOT NULL THEN ruststream_internal.lock_key(queue) END,
		'lease_seconds', ceil(ruststream_internal.seconds(s.lease)),
		'coalescing', nullif(s.coalescing, false),
		'keeps_place', ruststream_internal.keeps_place(s, queue),
		'fair', nullif(s.fair, false),
		'key_slot', ruststream_internal.key_slot_length(s),
		'overlap', nullif(s.workers_per_key > 1, false),
		'workers_per_key', s.workers_per_key,
		'dead_letter_group', quote_literal(s.dead_letter_group));
END $$;

-- Return the parts of the templates that describe the handler.  "input" is its first argument, made from the row
-- "task".
CREATE OR REPLACE FUNCTION ruststream_internal.handler_parts(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS jsonb
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	handler pg_catalog.pg_proc := (SELECT p FROM pg_proc AS p WHERE p.oid = s.handler_oid);
	wanted pg_catalog.regtype := handler.proargtypes[0];
	stored pg_catalog.regtype := ruststream_internal.column_type(queue.relation, queue.payload_column);
	payload pg_catalog.text := 'task."' || replace(queue.payload_column, '"', '""') || '"';
	input pg_catalog.text := CASE
		WHEN wanted IS NULL OR s.batch_size IS NOT NULL
			OR wanted = (SELECT c.reltype FROM pg_class AS c WHERE c.oid = queue.relation) THEN NULL
		WHEN stored = 'bytea'::regtype AND wanted <> stored
			THEN format('pg_catalog.convert_from(%s, ''UTF8'')::%s AS f1',
				payload, ruststream_internal.type_text(wanted))
		WHEN wanted = 'bytea'::regtype AND wanted <> stored
			THEN format('pg_catalog.convert_to(%s::pg_catalog.text, ''UTF8'') AS f1', payload)
		ELSE format('%s::%s AS f1', payload, ruststream_internal.type_text(wanted)) END;
BEGIN
	RETURN jsonb_build_object(
		'handler', handler.pronamespace::regnamespace || '.' || quote_ident(handler.proname),
		'handler_oid', handler.oid,
		'handler_address',
			quote_literal((pg_identify_object_as_address('pg_proc'::regclass, handler.oid, 0)).object_names),
		'handler_name', quote_literal((pg_identify_object('pg_proc'::regclass, handler.oid, 0)).identity),
		'arguments', (SELECT string_agg(CASE
				WHEN i > 1 AND handler.proargtypes[i - 1] = 'ruststream.delivery'::regtype THEN 'contexts[1]'
				WHEN i > 1 THEN 'contexts'
				WHEN input IS NOT NULL THEN 'input.f1'
				WHEN s.batch_size IS NULL THEN 'task'
				ELSE 'tasks' END, ', ' ORDER BY i) FROM generate_series(1, handler.pronargs) AS i),
		'input', input,
		'or_declared', coalesce('OR ' || ruststream_internal.names_declared_relations(), ''),
		'has_command', s.command IS NOT NULL,
		'strict', handler.proisstrict,
		'takes_delivery', handler.pronargs > 1,
		'batch', s.batch_size IS NOT NULL,
		'locked_batch', nullif(s.batch_size IS NOT NULL AND ruststream_internal.form(queue) = 'row_lock', false),
		'simple_ack', s.batch_size IS NULL AND s.transactional
			AND queue.locked_until_column IS NULL AND NOT ruststream_internal.may_undo(s.queue),
		'null_arguments', (
			SELECT string_agg('NULL::' || ruststream_internal.type_text(handler.proargtypes[i - 1]), ', ' ORDER BY i)
			FROM generate_series(1, handler.pronargs) AS i),
		'transactional', s.transactional,
		'timeout', ruststream_internal.seconds(s.timeout),
		CASE handler.prorettype
			WHEN 'void'::regtype THEN 'returns_void'
			WHEN 'ruststream.outcome'::regtype THEN 'returns_one'
			ELSE 'returns_each' END, true);
END $$;

/*
 * Create a PL/pgSQL function for the owner, unless it already has this body.  Do not validate the body, because most
 * of its statements are never needed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.define(name text, signature text, body text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET check_function_bodies = off
AS $$
DECLARE
	label pg_catalog.text := format('ruststream_internal.%I', name);
	old_body pg_catalog.text := (SELECT p.prosrc FROM pg_proc AS p WHERE p.oid = to_regproc(label));
BEGIN
	IF old_body IS DISTINCT FROM body THEN
		EXECUTE format('CREATE OR REPLACE FUNCTION %s%s LANGUAGE plpgsql AS %L', label, signature, body);
	END IF;
	IF old_body IS NULL THEN
		PERFORM ruststream_internal.adopt(label::regproc);
	END IF;
END $$;

/*
 * Follow a subscription's handler, and check the subscription.  Return it, with the parts of its templates and the
 * fingerprint for which they are valid.  Errors: those of handler_of() and check_deliverable().
 *
 * No lock keeps a migration from changing a function, a type or a schema meanwhile.  So this function must be STABLE,
 * which gives all its queries one snapshot.  After any later change, the fingerprint does not match.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.inspect(
	INOUT s ruststream_internal.subscription, OUT parts jsonb, OUT fingerprint text)
RETURNS record
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := ruststream_internal.queue_found(s.queue);
	registered pg_catalog.text := s.handler;
BEGIN
	s := ruststream_internal.set_handler(s, ruststream_internal.handler_of(s));
	-- Keep the registered name, because a migration may rename the handler, create its successor, and then drop it.
	s.renamed_handler := nullif(s.handler, registered);
	s.handler := registered;
	fingerprint := ruststream_internal.fingerprint(s, queue);
	PERFORM ruststream_internal.check_deliverable(s, queue);
	parts := ruststream_internal.queue_parts(s, queue)
		|| CASE WHEN s.handler_oid <> 0 THEN ruststream_internal.handler_parts(s, queue) ELSE '{}' END;
END $$;

/*
 * Check a subscription and generate its functions.  Return it, with the OID of a handler that was created again.
 * Errors: those of inspect().
 */
CREATE OR REPLACE FUNCTION ruststream_internal.generate(name text)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	-- The lock keeps two sessions from replacing one function, and from generating outdated code.
	s ruststream_internal.subscription := ruststream_internal.subscription_locked(name);
	inspected pg_catalog.record := ruststream_internal.inspect(s);
	parts pg_catalog.jsonb := inspected.parts;
	function pg_catalog.record;
BEGIN
	IF inspected.s <> s THEN
		s := ruststream_internal.store_subscription(inspected.s);
	END IF;
	FOR function IN SELECT * FROM ruststream_internal.templates(parts) LOOP
		-- The table may have columns with the names of our variables.  A session keeps the plans for the fields of a
		-- row variable until the function is replaced, so the body must change with the types of the columns.
		PERFORM ruststream_internal.define(format('%s_%s', function.name, s.id), function.signature,
			format(E'#variable_conflict use_variable\n-- column types: %s\n%s',
				parts ->> 'column_types', ruststream_internal.fill(function.body, parts)));
	END LOOP;
	IF s.queue = 'ruststream.schedule'::regclass AND ruststream_internal.recall(s.id, 'key') IS NULL THEN
		PERFORM ruststream_internal.remember(s.id, 'key', '');
	END IF;
	-- The queue may have had another form.  Claims with row locks would never delete these entries.
	IF parts ? 'row_lock' THEN
		PERFORM ruststream_internal.forget_refusals(
			s.id, ARRAY(SELECT r.row_id FROM ruststream_internal.refusals(s.id) AS r));
	END IF;
	PERFORM ruststream_internal.rename_spares(s.queue);
	PERFORM ruststream_internal.remember(s.id, 'checked', inspected.fingerprint);
	RETURN s;
END $$;

-- Return a subscription that is ready for this transaction.  Errors: those of open() and generate().
CREATE OR REPLACE FUNCTION ruststream_internal.prepare(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	watched pg_catalog.text := ruststream_internal.watch(s.id, waits => true);
	this_second pg_catalog.text := floor(date_part('epoch', clock_timestamp()));
	checks pg_catalog.text;
BEGIN
	IF ruststream_internal.is_watched(s.id, watched) THEN
		IF NOT starts_with(watched, 'owner') THEN
			PERFORM ruststream_internal.check_caller(s.queue, s.handler_oid);
		END IF;
	ELSIF NOT ruststream_internal.open(s, queue, waits => true) THEN
		s := ruststream_internal.generate(s.name);
		PERFORM ruststream_internal.check_caller(NULL, s.handler_oid);
	-- watch_N() may have seen newer definitions than those that we have just checked.
	ELSIF s = ruststream_internal.subscription_of(s.name) AND queue = ruststream_internal.queue_of(s.queue)
		AND current_setting('transaction_isolation') = 'read committed'
	THEN
		checks := current_setting('ruststream_session.watched', true);
		PERFORM set_config('ruststream_session.watched',
			concat('|', s.id, ':', watched, this_second,
				CASE WHEN checks LIKE '%' || this_second THEN checks END), false);
	END IF;
	RETURN s;
END $$;
