/*
 * Find the handler of a subscription, and check that it fits the queue.
 *
 * Twin: src/backend/catalog/handler_find.c
 */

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
DECLARE
	-- The longest match wins, so only the end of the text may replace a closing quote.
	name pg_catalog.text := substring(handler FROM '^(?:[^"(]|"[^"]*(?:"|$))*');
BEGIN
	PERFORM ruststream_internal.check_size('name', handler);
	IF handler = '' THEN
		RAISE undefined_function USING
			MESSAGE = 'function "" does not exist',
			HINT = 'Pass NULL for a subscription without a handler. Its workers call ruststream.claim.';
	ELSIF name IS NOT NULL AND ruststream_internal.split_name(name) IS NULL THEN
		RAISE invalid_name USING
			MESSAGE = format('"%s" is not the name of a function', handler),
			HINT = 'Write only the function''s name. To schedule a statement, pass it as command => ''..''.';
	END IF;
	RETURN ruststream_internal.parse_name(name);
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
	command_hint pg_catalog.text :=
		CASE WHEN s.kind = 'schedule' THEN 'To schedule a statement, pass it as command => ''..''.' END;
	candidates pg_catalog.oid[];
	fitting pg_catalog.oid[];
BEGIN
	IF handler ~ '^([^"]|"[^"]*")*[(]' THEN
		BEGIN
			PERFORM set_config('search_path', path, true);
			candidates := pg_catalog.array_remove(ARRAY[pg_catalog.to_regprocedure(handler)], NULL);
		EXCEPTION WHEN syntax_error OR invalid_text_representation THEN
			-- The signature is malformed, such as "cleanup(30)".  The rollback has restored our search path.
			RAISE USING ERRCODE = SQLSTATE, MESSAGE = SQLERRM,
				HINT = concat_ws(' ', 'Write only the function''s name.', command_hint);
		END;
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
			HINT = concat_ws(' ', 'Create the handler first, or name its schema.', command_hint);
	END IF;
	fitting := ARRAY(
		SELECT c FROM unnest(candidates) AS c WHERE ruststream_internal.handler_problem(c, s, queue) IS NULL);
	IF fitting = '{}' THEN
		RAISE invalid_function_definition USING
			MESSAGE = format('function %s cannot be a handler of queue %s',
				handler, ruststream_internal.label(queue.relation)),
			DETAIL = ruststream_internal.handler_problem(candidates[1], s, queue),
			HINT = format(CASE WHEN s.kind = 'schedule'
				THEN 'Pass command => ''SELECT f(..)'' instead. '
					'A handler takes no argument or the scheduled time, and returns ruststream.outcome or void.'
				WHEN s.batch_size IS NOT NULL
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

-- Return the subscription with this function as its handler.  If the function does not exist, change nothing.
CREATE OR REPLACE FUNCTION ruststream_internal.set_handler(s ruststream_internal.subscription, function oid)
RETURNS ruststream_internal.subscription
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = function) THEN
		-- A function that was dropped after our snapshot has no identity.
		SELECT p.oid, coalesce((pg_identify_object(p.tableoid, p.oid, 0)).identity, s.renamed_handler, s.handler),
				p.proowner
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
 * Look for a dropped handler under its registered name, and then under the last name that a worker has seen.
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
	signature pg_catalog.text;
	names pg_catalog.name[];
	candidates pg_catalog.oid[];
	fitting pg_catalog.oid[];
	successor pg_catalog.record;
BEGIN
	IF s.handler_oid = 0 OR EXISTS (SELECT FROM pg_proc AS p WHERE p.oid = s.handler_oid) THEN
		RETURN s.handler_oid;
	END IF;
	queue := ruststream_internal.queue_of(s.queue);
	FOREACH signature IN ARRAY array_remove(ARRAY[s.handler, s.renamed_handler], NULL) LOOP
		names := ruststream_internal.handler_names(signature);
		candidates := ruststream_internal.functions_named(names[1], names[2]);
		fitting := ARRAY(
			SELECT c FROM unnest(candidates) AS c WHERE ruststream_internal.handler_problem(c, s, queue) IS NULL);
		SELECT p.oid, pg_get_userbyid(p.proowner) AS owner, p.proowner INTO successor FROM pg_proc AS p
			WHERE p.oid = ANY (candidates)
				AND ((pg_identify_object(p.tableoid, p.oid, 0)).identity = signature
					OR fitting = ARRAY[p.oid] AND (s.batch_size IS NOT NULL
						OR p.proargtypes[0] = (SELECT c.reltype FROM pg_class AS c WHERE c.oid = s.queue)))
			ORDER BY p.oid = ANY (fitting) DESC;
		EXIT WHEN FOUND;
	END LOOP;
	IF successor.oid IS NOT NULL AND successor.proowner IS DISTINCT FROM s.handler_owner
		AND successor.owner <> ruststream_internal.owner() AND NOT ruststream_internal.may_be_superuser(successor.owner)
	THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('role "%s" cannot replace the dropped handler %s', successor.owner, signature),
			DETAIL = 'The new function would run with the privileges of the role that delivers.',
			HINT = format('To accept it, call ruststream.alter_subscription(.., handler => %L).',
				successor.oid::regprocedure);
	END IF;
	RETURN coalesce(successor.oid, s.handler_oid);
END $$;

-- Return a function whose default arguments make a call of this handler ambiguous, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.rival(handler oid)
RETURNS regprocedure
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT min(p.oid) FROM pg_proc AS h JOIN pg_proc AS p USING (proname, pronamespace)
		WHERE h.oid = handler AND h.pronargs BETWEEN p.pronargs - p.pronargdefaults AND p.pronargs - 1
			AND (p.proargtypes::oid[])[:h.pronargs - 1] = (h.proargtypes::oid[])[:]);
END $$;
