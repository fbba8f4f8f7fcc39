/*
 * Subscriptions: finding the handler, checking the settings, storing the row.
 *
 * shared/subscribe.sql passes the options as one JSON object.  The defaults of the arguments path and path_is_set
 * describe the user's search path, because the server evaluates them before it applies a SET clause.
 */

-- Return the type of a column.  For a domain, return its base type.
CREATE OR REPLACE FUNCTION ruststream_internal.column_type(relation regclass, name name)
RETURNS regtype
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	type pg_catalog.regtype := (SELECT a.atttypid FROM pg_attribute AS a
		WHERE a.attrelid = relation AND a.attname = name AND a.attnum > 0 AND NOT a.attisdropped);
	base pg_catalog.regtype;
BEGIN
	-- The base type of a domain can be another domain.
	LOOP
		SELECT t.typbasetype INTO base FROM pg_type AS t WHERE t.oid = type AND t.typtype = 'd';
		EXIT WHEN NOT FOUND;
		type := base;
	END LOOP;
	RETURN type;
END $$;

-- Return the reason why a function cannot be a subscription's handler, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.handler_problem(
	handler oid, s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	batch boolean := s.batch_size IS NOT NULL;
	row_type pg_catalog.oid := (SELECT c.reltype FROM pg_class AS c WHERE c.oid = queue.relation);
	documents pg_catalog.regtype[] := '{json,jsonb,text,varchar,bytea}';
	payload pg_catalog.regtype := ruststream_internal.column_type(queue.relation, queue.payload_column);
	answers pg_catalog.regtype[] := '{void,ruststream.outcome}';
	deliveries pg_catalog.regtype[] := '{ruststream.delivery}';
	p pg_catalog.pg_proc;
BEGIN
	SELECT f.* INTO p FROM pg_proc AS f WHERE f.oid = handler;
	IF p.prokind = 'p' THEN
		IF ruststream_internal.form(queue) = 'row_lock' THEN
			RETURN 'It is a procedure. A COMMIT inside it would release the lock on the row.';
		END IF;
		RETURN 'It is a procedure, which only the extension can call.';
	END IF;
	IF batch THEN
		answers := answers || 'ruststream.outcome[]'::regtype;
		deliveries := deliveries || 'ruststream.delivery[]'::regtype;
		row_type := (SELECT t.typarray FROM pg_type AS t WHERE t.oid = row_type);
	END IF;
	RETURN CASE
		WHEN p.prokind <> 'f' OR p.proretset OR p.provariadic <> 0 THEN 'It is not a plain function.'
		WHEN NOT batch AND p.proargtypes[0] = (SELECT t.typarray FROM pg_type AS t WHERE t.oid = row_type)
			THEN 'It takes a batch of rows, but batch_size is not set.'
		WHEN p.prorettype <> ALL (answers::oid[]) THEN format('It returns %s.', p.prorettype::regtype)
		WHEN p.pronargs = 0 AND queue.relation = 'ruststream.schedule'::regclass THEN NULL
		WHEN p.pronargs NOT BETWEEN 1 AND 2 THEN format('It takes %s arguments.', p.pronargs)
		WHEN p.pronargs = 2 AND p.proargtypes[1] <> ALL (deliveries::oid[])
			THEN format('Its argument 2 is of type %s.', p.proargtypes[1]::regtype)
		WHEN p.proargtypes[0] = row_type THEN NULL
		WHEN NOT batch AND (p.proargtypes[0] = payload
				OR p.proargtypes[0] = (SELECT a.atttypid FROM pg_attribute AS a
					WHERE a.attrelid = queue.relation AND a.attname = queue.payload_column)
				OR p.proargtypes[0] = ANY (documents::oid[]) AND payload = ANY (documents)) THEN NULL
		ELSE format('Its first argument is of type %s.', p.proargtypes[0]::regtype)
	END;
END $$;

-- Return the schema, if it is given, and the name in a handler's text.
CREATE OR REPLACE FUNCTION ruststream_internal.handler_names(handler text)
RETURNS name[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF handler = '' THEN
		RAISE undefined_function USING
			MESSAGE = 'function "" does not exist',
			HINT = 'Pass NULL for a subscription without a handler. Its workers call ruststream.claim.';
	END IF;
	RETURN ruststream_internal.parse_name(substring(handler FROM '^(?:[^"(]|"[^"]*"?)*'));
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.functions_named(schema name, name name)
RETURNS oid[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY(SELECT p.oid FROM pg_proc AS p JOIN pg_namespace AS n ON n.oid = p.pronamespace
	WHERE n.nspname = schema AND p.proname = name);
$$;

-- Return the function that a handler's text names, with the search path of the subscriber.
CREATE OR REPLACE FUNCTION ruststream_internal.find_handler(
	path text, handler text, s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS regprocedure
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	names pg_catalog.name[] := ruststream_internal.handler_names(handler);
	candidates pg_catalog.oid[];
	fitting pg_catalog.oid[];
BEGIN
	IF handler ~ '^([^"]|"[^"]*")*[(]' THEN
		PERFORM set_config('search_path', path, true);
		candidates := pg_catalog.array_remove(ARRAY[pg_catalog.to_regprocedure(handler)], NULL);
	ELSIF cardinality(names) > 1 THEN
		candidates := ruststream_internal.functions_named(names[1], names[2]);
	ELSE
		-- A call finds no temporary function by its bare name, and pg_function_is_visible follows that rule.
		candidates := ARRAY(SELECT p.oid FROM pg_proc AS p WHERE p.proname = names[1]);
		PERFORM set_config('search_path', path, true);
		candidates := ARRAY(
			SELECT c FROM pg_catalog.unnest(candidates) AS c WHERE pg_catalog.pg_function_is_visible(c));
	END IF;
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	IF candidates = '{}' THEN
		RAISE undefined_function USING
			MESSAGE = format('function "%s" does not exist', handler),
			HINT = 'Create the handler first, or name its schema.';
	END IF;
	fitting := ARRAY(
		SELECT c FROM unnest(candidates) AS c WHERE ruststream_internal.handler_problem(c, s, queue) IS NULL);
	IF fitting = '{}' THEN
		RAISE invalid_function_definition USING
			MESSAGE = format('function %s cannot be a handler of queue %s',
				handler, ruststream_internal.label(queue.relation)),
			DETAIL = ruststream_internal.handler_problem(candidates[1], s, queue),
			HINT = format(CASE WHEN s.batch_size IS NOT NULL
				THEN 'Write a function that takes an array of rows (%s[]), optionally a ruststream.delivery[], '
					'and returns ruststream.outcome[], ruststream.outcome or void.'
				ELSE 'Write a function that takes the row (%s) or its payload, optionally a ruststream.delivery, '
					'and returns ruststream.outcome or void.'
				END, queue.relation);
	ELSIF cardinality(fitting) > 1 THEN
		RAISE ambiguous_function USING
			MESSAGE = format('function name "%s" is not unique', handler),
			HINT = format('Write its argument types too, for example "%s(%s)".',
				handler, queue.relation);
	END IF;
	RETURN fitting[1]::regprocedure;
END $$;

-- Refuse settings that are invalid or conflict with each other.
CREATE OR REPLACE FUNCTION ruststream_internal.check_subscription(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	label pg_catalog.text := ruststream_internal.label(queue.relation);
	form ruststream.form := ruststream_internal.form(queue);
	has_dead_letter boolean := s.dead_letter_group IS NOT NULL OR queue.outcome_column IS NOT NULL;
	group_name pg_catalog.text := coalesce(s.group_name, s.name);
	problem pg_catalog.text;
	hint pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.check_options(s);
	IF s.kind = 'schedule' AND (s.rate_limit IS NOT NULL OR s.fair OR s.workers_per_key > 1) THEN
		problem := 'only a subscription to a queue has rate_limit, fair and workers_per_key';
		hint := 'Leave out these settings.';
	ELSIF s.min_interval IS NOT NULL THEN
		problem := 'only a subscription of ruststream.on_change has min_interval';
		hint := 'Leave out min_interval.';
	ELSIF 'dead_letter' IN (s.on_error, s.on_decode_error) AND NOT has_dead_letter THEN
		problem := format('%s is "dead_letter", but there is no dead-letter destination',
			CASE s.on_error WHEN 'dead_letter' THEN 'on_error' ELSE 'on_decode_error' END);
		hint := 'Attach the queue with processed_at_column and outcome_column, or set dead_letter to a group.';
	ELSIF s.max_attempts IS NOT NULL AND NOT has_dead_letter THEN
		problem := 'max_attempts needs an outcome column or a dead_letter';
		hint := 'Attach the queue with processed_at_column and outcome_column, or set dead_letter to a group.';
	ELSIF s.max_attempts IS NOT NULL AND queue.attempt_column IS NULL THEN
		problem := 'max_attempts needs a queue that counts attempts';
		hint := 'Attach the queue with attempt_column.';
	ELSIF s.kind = 'schedule'
		AND (s.group_name IS NOT NULL OR s.dead_letter_group IS DISTINCT FROM '' OR s.handler = '')
	THEN
		problem := 'a schedule needs a handler, and has no group_name or dead_letter';
		hint := 'Create the schedule with ruststream.schedule, and do not change these settings.';
	ELSIF s.dead_letter_group IS NOT NULL AND queue.group_column IS NULL THEN
		problem := format('dead_letter is a group, but queue %s has no groups', label);
		hint := 'Leave out dead_letter. A queue with outcome_column keeps its dead tasks.';
	ELSIF s.group_name IS NOT NULL AND queue.group_column IS NULL THEN
		problem := format('queue %s has no groups', label);
		hint := 'Leave out group_name, or attach the queue with group_column.';
	ELSIF group_name = '*' AND queue.group_column IS NOT NULL AND NOT queue.fifo THEN
		problem := format('group_name "*" needs a fifo queue, which %s is not', label);
		hint := 'Subscribe once for each group, or attach the queue with fifo => true.';
	ELSIF s.dead_letter_group IN (group_name, '*') THEN
		problem := format('dead_letter cannot be the group "%s"', s.dead_letter_group);
		hint := 'Name a group that the subscription does not read.';
	ELSIF s.deliveries_per_commit > 1 AND s.batch_size IS NOT NULL THEN
		problem := 'batch_size and deliveries_per_commit cannot be combined';
		hint := 'Leave out deliveries_per_commit. '
			'If the handler takes one row at a time, leave out batch_size instead.';
	ELSIF s.deliveries_per_commit > 1 AND form <> 'row_lock' THEN
		problem := 'deliveries_per_commit needs a queue of the row lock form';
		hint := 'Leave out deliveries_per_commit.';
	ELSIF s.batch_size IS NOT NULL AND s.transactional THEN
		problem := 'a batch subscription cannot be transactional';
		hint := 'Set transactional => false, or leave out batch_size and use deliveries_per_commit.';
	ELSIF s.fair AND queue.fifo THEN
		problem := 'fair cannot be combined with FIFO groups';
		hint := 'Leave out fair. With group_name => ''*'', FIFO groups take turns anyway.';
	ELSIF s.fair AND queue.partition_key_column IS NULL THEN
		problem := 'fair needs a queue with partition keys';
		hint := 'Attach the queue with partition_key_column, or leave out fair.';
	ELSIF s.fair AND form = 'advisory_lock' THEN
		problem := 'fair cannot be combined with the advisory lock form';
		hint := 'Use a queue of the row lock or lease form.';
	ELSIF s.workers_per_key > 1 AND queue.fifo THEN
		problem := 'workers_per_key cannot be combined with FIFO groups';
		hint := 'Leave out workers_per_key, or use a queue with partition keys instead.';
	ELSIF s.workers_per_key > 1 AND queue.partition_key_column IS NULL THEN
		problem := 'workers_per_key needs a queue with partition keys';
		hint := 'Attach the queue with partition_key_column, or leave out workers_per_key.';
	ELSIF s.workers_per_key > 1 AND form = 'advisory_lock' THEN
		problem := 'workers_per_key cannot be combined with the advisory lock form';
		hint := 'Use a queue of the row lock or lease form.';
	ELSIF s.workers_per_key > 1 AND s.coalescing THEN
		problem := 'workers_per_key cannot be combined with coalescing';
		hint := 'Leave out one of the two.';
	ELSIF s.coalescing AND form = 'advisory_lock' THEN
		problem := 'queues of the advisory lock form cannot coalesce';
		hint := 'Use a queue of the row lock or lease form.';
	ELSIF s.coalescing
		AND num_nulls(queue.partition_key_column, queue.retry_after_column, queue.attempt_column) > 0
	THEN
		problem := format('queue %s cannot coalesce', label);
		hint := 'Attach the queue with partition_key_column, retry_after_column and attempt_column.';
	END IF;
	IF problem IS NOT NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = problem, HINT = hint;
	END IF;

	IF s.timeout IS NOT NULL THEN
		RAISE feature_not_supported USING
			MESSAGE = 'timeout needs the extension',
			DETAIL = 'PostgreSQL cannot cancel a handler from within the CALL that runs it.',
			HINT = 'Leave out timeout. statement_timeout limits the whole CALL.';
	ELSIF s.rate_limit IS NOT NULL AND form <> 'lease' THEN
		RAISE feature_not_supported USING
			MESSAGE = 'rate_limit needs the extension, or a queue of the lease form',
			DETAIL = 'The plain SQL edition counts a claim when it commits, which must be before the handler runs.',
			HINT = 'Create the queue with form => ''lease''.';
	END IF;
END $$;

-- Return the subscription with this function as its handler.  If the function does not exist, change nothing.
CREATE OR REPLACE FUNCTION ruststream_internal.set_handler(s ruststream_internal.subscription, function oid)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = function) THEN
		SELECT p.oid, (pg_identify_object(p.tableoid, p.oid, 0)).identity, p.proowner
			INTO s.handler_oid, s.handler, s.handler_owner
			FROM pg_proc AS p WHERE p.oid = function;
		s.renamed_handler := NULL;
	END IF;
	RETURN s;
END $$;

/*
 * Return the OID of a subscription's handler, which may have been dropped and created again.  If it is missing, return
 * the stored OID.  Errors: 42501 a role that we do not trust has created the new function.
 *
 * The types in the signature may have been renamed, especially that of the table.  So if only one function with the
 * name fits, and it takes no payload, use that function.  Otherwise, look for the exact signature.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.handler_of(s ruststream_internal.subscription)
RETURNS oid
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue;
	names pg_catalog.name[];
	candidates pg_catalog.oid[];
	fitting pg_catalog.oid[];
	successor pg_catalog.record;
BEGIN
	IF s.handler_oid = 0 OR EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = s.handler_oid) THEN
		RETURN s.handler_oid;
	END IF;
	queue := ruststream_internal.queue_of(s.queue);
	names := ruststream_internal.handler_names(s.handler);
	candidates := ruststream_internal.functions_named(names[1], names[2]);
	fitting := ARRAY(
		SELECT c FROM unnest(candidates) AS c WHERE ruststream_internal.handler_problem(c, s, queue) IS NULL);
	SELECT p.oid, pg_get_userbyid(p.proowner) AS owner, p.proowner INTO successor FROM pg_proc AS p
		WHERE p.oid = ANY (candidates)
			AND ((pg_identify_object(p.tableoid, p.oid, 0)).identity = s.handler
				OR fitting = ARRAY[p.oid] AND (s.batch_size IS NOT NULL
					OR p.proargtypes[0] = (SELECT c.reltype FROM pg_class AS c WHERE c.oid = s.queue)))
		ORDER BY p.oid = ANY (fitting) DESC;
	IF FOUND AND successor.proowner IS DISTINCT FROM s.handler_owner
		AND successor.owner <> ruststream_internal.owner() AND NOT ruststream_internal.may_be_superuser(successor.owner)
	THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('role "%s" cannot replace the dropped handler %s', successor.owner, s.handler),
			DETAIL = 'The new function would run with the privileges of the role that delivers.',
			HINT = format('To accept it, call ruststream.alter_subscription(.., handler => %L).',
				successor.oid::regprocedure);
	END IF;
	RETURN coalesce(successor.oid, s.handler_oid);
END $$;

/*
 * Raise an error if a subscription cannot deliver, whatever its rows are.  Its state is then "broken".  This reads only
 * the catalog, and fingerprint() must cover everything on which the result depends.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_deliverable(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	owner pg_catalog.name := ruststream_internal.owner();
	rival pg_catalog.regprocedure := ruststream_internal.rival(s.handler_oid);
	numbers pg_catalog.jsonb := ruststream_internal.column_numbers(queue);
	replaced pg_catalog.name := (SELECT min(to_jsonb(queue) ->> n.key) FROM jsonb_each(numbers - 'origin') AS n
		WHERE n.value <> queue.column_numbers -> n.key);
	missing pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.check_queue(queue);
	PERFORM ruststream_internal.check_superuser(owner, s.queue, s.handler_oid);
	PERFORM ruststream_internal.check_subscription(s, queue);
	IF s.handler = '' THEN
		PERFORM ruststream_internal.check_claimable(queue);
	END IF;
	-- This comes first, because a new column lacks the index too.
	IF replaced IS NOT NULL AND numbers -> 'origin' = queue.column_numbers -> 'origin' THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('column %I of queue %s was replaced', replaced, s.queue),
			DETAIL = 'Without the old values, tasks would be repeated, missed or pruned.',
			HINT = 'Copy the values, drop the old column, and attach the queue again. '
				'Or attach it with the old column''s new name.';
	END IF;
	FOR missing IN SELECT * FROM ruststream_internal.missing_indexes(queue) LOOP
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('queue %s has no index that %s', s.queue, missing.kind),
			DETAIL = format('Without it, each %s would read the whole table.', missing.reader),
			HINT = format('Run %s.', ruststream_internal.index_remedy(queue.relation, missing.statement));
	END LOOP;
	IF s.handler_oid <> 0 AND NOT EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = s.handler_oid) THEN
		RAISE undefined_function USING
			MESSAGE = format('function "%s" does not exist', s.handler),
			HINT = 'Create it again, or name another with ruststream.alter_subscription(.., handler => ..).';
	ELSIF s.handler_oid <> 0 AND ruststream_internal.handler_problem(s.handler_oid, s, queue) IS NOT NULL THEN
		RAISE invalid_function_definition USING
			MESSAGE = format('function %s cannot be a handler of queue %s', s.handler, s.queue),
			DETAIL = ruststream_internal.handler_problem(s.handler_oid, s, queue),
			HINT = 'Name another handler with ruststream.alter_subscription(.., handler => ..).';
	ELSIF rival IS NOT NULL THEN
		RAISE ambiguous_function USING
			MESSAGE = format('a call of the handler %s could also mean %s', s.handler_oid::regprocedure, rival),
			HINT = 'Drop or rename one of the two functions.';
	END IF;
	FOR missing IN
		SELECT format('role "%s" lacks the privilege to %s on table %s', owner, v.privilege, v.relation) AS problem,
			format('%s ON %s', v.privilege, v.relation) AS privilege
		FROM (VALUES (s.queue, 'SELECT'), (s.queue, 'UPDATE'), (s.queue, 'DELETE')) AS v (relation, privilege)
		WHERE NOT has_table_privilege(owner, v.relation, v.privilege)
		UNION ALL
		SELECT format('role "%s" may not use schema "%s"', owner, n.nspname), format('USAGE ON SCHEMA %I', n.nspname)
		FROM pg_namespace AS n WHERE NOT has_schema_privilege(owner, n.oid, 'USAGE') AND n.oid IN (
			SELECT c.relnamespace FROM pg_class AS c WHERE c.oid = s.queue
			UNION ALL SELECT p.pronamespace FROM pg_proc AS p WHERE p.oid = s.handler_oid)
		UNION ALL
		SELECT format('role "%s" may not execute function %s', owner, s.handler),
			format('EXECUTE ON FUNCTION %s', s.handler_oid::regprocedure)
		WHERE NOT has_function_privilege(owner, s.handler_oid, 'EXECUTE')
	LOOP
		RAISE insufficient_privilege USING
			MESSAGE = missing.problem,
			HINT = format('Run GRANT %s TO %I.', missing.privilege, owner);
	END LOOP;
END $$;

-- Return true if the session itself has set its search path.
CREATE OR REPLACE FUNCTION ruststream_internal.path_is_set()
RETURNS boolean
LANGUAGE sql STABLE
AS $$
SELECT s.source OPERATOR(pg_catalog.=) ANY (ARRAY['session', 'client'])
FROM pg_catalog.pg_settings AS s WHERE s.name OPERATOR(pg_catalog.=) 'search_path';
$$;

/*
 * Apply settings to a subscription, check it, store it, and return it.  A session that has set its search
 * path itself expects its handler to run with it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.apply(
	s ruststream_internal.subscription, path text, path_is_set boolean, handler text, options jsonb, reset text[])
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := ruststream_internal.queue_found(s.queue);
	level pg_catalog.text := coalesce(queue.isolation, current_setting('default_transaction_isolation'));
BEGIN
	s := ruststream_internal.with_options(s, options, reset);
	IF handler IS NOT NULL THEN
		-- Report a wrong table or setting first, because the handler may not fit for that reason.
		s.handler := handler;
		PERFORM ruststream_internal.check_queue(queue);
		PERFORM ruststream_internal.check_subscription(s, queue);
		s := ruststream_internal.set_handler(s, ruststream_internal.find_handler(path, handler, s, queue));
		s.search_path := CASE WHEN path_is_set THEN path END;
	ELSE
		s := ruststream_internal.set_handler(s, ruststream_internal.handler_of(s));
	END IF;
	-- Only subscribe passes a row without an id.
	PERFORM ruststream_internal.agree_on_workers_per_key(s.name, s.queue, s.workers_per_key, s.id IS NOT NULL);
	PERFORM ruststream_internal.warn_of_shared_rows(s.name, s.queue, s.handler, s.group_name, s.dead_letter_group);
	PERFORM ruststream_internal.store_subscription(s);
	s := ruststream_internal.generate(s.name);

	-- The remaining checks do not make a subscription broken.
	IF level NOT LIKE 'read %' AND ruststream_internal.form(queue) = 'lease' AND s.transactional THEN
		RAISE feature_not_supported USING
			MESSAGE = format('a lease queue cannot be delivered transactionally at %s', level),
			HINT = 'Attach the queue with isolation => ''read committed'', or subscribe with transactional => false.';
	ELSIF queue.isolation <> 'read committed' AND ruststream_internal.form(queue) <> 'lease' AND s.handler_oid <> 0 THEN
		RAISE WARNING 'deliveries of queue % at % can fail with serialization errors', s.queue, level
			USING DETAIL = 'Such deliveries are rolled back and tried again. No row is lost.';
	END IF;
	RETURN s;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.subscribe(name text, queue regclass, handler text, options jsonb,
	path text DEFAULT current_setting('search_path'), path_is_set boolean DEFAULT ruststream_internal.path_is_set())
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription;
BEGIN
	IF name IS NULL OR queue IS NULL THEN
		RAISE null_value_not_allowed USING MESSAGE = 'name and queue must not be null';
	END IF;
	PERFORM ruststream_internal.sweep();
	PERFORM ruststream_internal.follow_queue_name(name, queue);
	PERFORM ruststream_internal.renew_column_numbers(queue);
	-- Wait for other transactions that create this subscription.
	IF (ruststream_internal.subscription_of(name)).id IS NULL THEN
		PERFORM pg_advisory_xact_lock(hashtext('ruststream.subscribe'), hashtext(name));
	END IF;
	s := ruststream_internal.subscription_of(name);
	IF s.queue <> queue THEN
		RAISE duplicate_object USING
			MESSAGE = format('subscription "%s" already exists for queue %s', name, s.queue),
			HINT = 'Choose another name, or delete that subscription first with ruststream.unsubscribe.';
	END IF;
	s := NULL;
	s.name := name;
	s.kind := CASE queue WHEN 'ruststream.schedule'::regclass THEN 'schedule' ELSE 'queue' END;
	s.queue := queue;
	PERFORM ruststream_internal.replace_subscription(s, path, path_is_set, handler, options);
END $$;

-- Store a subscription, given its name and queue.  Replace an existing subscription with that name.
CREATE OR REPLACE FUNCTION ruststream_internal.replace_subscription(
	s ruststream_internal.subscription, path text, path_is_set boolean, handler text, options jsonb)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	existing ruststream_internal.subscription;
BEGIN
	IF s.name = '' OR octet_length(s.name) > 63 THEN
		RAISE USING ERRCODE = CASE s.name WHEN '' THEN 'invalid_name' ELSE 'name_too_long' END,
			MESSAGE = 'the name of a subscription must have 1 to 63 bytes';
	ELSIF s.name ~ '^#[0-9]+$' THEN
		RAISE reserved_name USING MESSAGE = format('subscription name "%s" is reserved', s.name),
			HINT = 'Choose a name that is not "#" and a number.';
	ELSIF (ruststream_internal.subscription_of(s.name)).id IS NOT NULL THEN
		existing := ruststream_internal.subscription_locked(s.name);
		IF NOT existing.paused THEN
			PERFORM ruststream_internal.note_pause(existing, false);
		END IF;
	END IF;
	s.paused := coalesce(existing.paused, false);
	s.quarantined := existing.quarantined;
	-- Without a handler, workers outside the server claim the rows.
	s.handler := '';
	s.handler_oid := 0;
	s := ruststream_internal.apply(ruststream_internal.set_origin(s), path, path_is_set, handler, options, NULL);
	-- A new subscription is not stalled by an old backlog, because it has had no time to complete a task.
	IF existing.id IS NULL THEN
		PERFORM ruststream_internal.remember(s.id, 'resumed', extract(epoch FROM clock_timestamp())::text);
	END IF;
	RETURN s;
END $$;

-- Mark a subscription as made in this database.  Store no owner, because a restore would fail without that role.
CREATE OR REPLACE FUNCTION ruststream_internal.set_origin(s ruststream_internal.subscription)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	s.owner := 0;
	s.is_reassigned := false;
	s.database := (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database());
	s.catalog := 'ruststream_internal.subscription'::regclass;
	s.system_identifier := ruststream_internal.system_identifier();
	RETURN s;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.alter_subscription(name text, handler text, options jsonb, reset text[],
	path text DEFAULT current_setting('search_path'), path_is_set boolean DEFAULT ruststream_internal.path_is_set())
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := ruststream_internal.subscription_locked(name);
BEGIN
	IF handler IS NULL THEN
		PERFORM ruststream_internal.refuse_copied(s);
	ELSE
		-- Naming a handler starts a copy, because resume may have refused the stored one.
		PERFORM ruststream_internal.note_pause(s, s.paused);
		s := ruststream_internal.set_origin(s);
	END IF;
	PERFORM ruststream_internal.apply(s, path, path_is_set, handler, options, reset);
END $$;

CREATE OR REPLACE FUNCTION ruststream.unsubscribe(name text, source regclass DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := ruststream_internal.subscription_found(name);
BEGIN
	IF source IS NOT NULL THEN
		PERFORM ruststream_internal.need_change_log('unsubscribe with a source');
	END IF;
	PERFORM ruststream_internal.delete_subscription(s);
	PERFORM ruststream_internal.sweep();
END $$;

CREATE OR REPLACE FUNCTION ruststream.pause(name text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.note_pause(ruststream_internal.subscription_locked(name), true);
	UPDATE ruststream_internal.subscription AS s SET paused = true WHERE s.name = $1;
END $$;

-- In a copy of the database, resuming a subscription starts it there, whatever the owner is called.
CREATE OR REPLACE FUNCTION ruststream.resume(name text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := ruststream_internal.subscription_locked(name);
BEGIN
	PERFORM ruststream_internal.note_pause(s, false);
	IF NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) THEN
		PERFORM ruststream_internal.renew_column_numbers(s.queue);
		-- The stored OIDs may belong to other objects, and the types in the signature may have been renamed.  No
		-- function has the OID 1.
		IF s.handler <> '' THEN
			s.handler := coalesce(s.renamed_handler, s.handler);
			s.handler_oid := 1;
			IF s.system_identifier = 0 OR s.system_identifier <> ruststream_internal.system_identifier() THEN
				s.handler_owner := NULL;
			END IF;
		END IF;
	END IF;
	s.paused := false;
	s.quarantined := NULL;
	PERFORM ruststream_internal.remember(s.id, 'resumed', extract(epoch FROM clock_timestamp())::text);
	PERFORM ruststream_internal.apply(ruststream_internal.set_origin(s),
		path => NULL, path_is_set => NULL, handler => NULL, options => NULL, reset => NULL);
END $$;
