/*
 * Show dead letters, and make dead or waiting tasks due.
 *
 * Twin: src/backend/api/manage/redrive.c
 * Twin: src/backend/api/observe/dead_letters.c
 */

-- Return the condition that no other session holds the advisory key of row "q", or NULL if no session can hold one.
CREATE OR REPLACE FUNCTION ruststream_internal.key_is_free(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue.lock_key IS NULL THEN
		RETURN NULL;
	END IF;
	RETURN (SELECT format('pg_catalog.hashtextextended(%s, 0) OPERATOR(pg_catalog.<>) ALL (%L)',
			ruststream_internal.lock_key($1), ruststream_internal.busy_keys(s))
		FROM ruststream_internal.subscription AS s WHERE s.queue = ($1).relation LIMIT 1);
END $$;

/*
 * Implement redrive, retry_now and redrive_many.  The statements run with the caller's search path, which triggers may
 * expect.  "ids" is NULL for all tasks.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.redrive(
	path text, relation regclass, ids text[], group_name text, is_retry boolean, needs_origins boolean)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	queue ruststream_internal.queue;
	statements pg_catalog.text[];
	changed bigint;
	done bigint := 0;
	callers_value pg_catalog.text := coalesce(current_setting('ruststream_session.reopen', true), '');
BEGIN
	PERFORM ruststream_internal.require('queue', relation::text);
	IF array_position(ids, NULL) IS NOT NULL THEN
		RAISE null_value_not_allowed USING MESSAGE = 'id must not be null', HINT = 'Omit id to choose all tasks.';
	END IF;
	queue := ruststream_internal.queue_found(relation);
	PERFORM ruststream_internal.check_schema_usage(relation);
	PERFORM ruststream_internal.check_queue(queue);
	PERFORM ruststream_internal.check_caller(relation);
	statements := ruststream_internal.redrive_statements(relation, group_name,
		ruststream_internal.column_type(relation, queue.headers_column) = 'jsonb'::regtype,
		concat(ruststream_internal.is_named(relation),
			CASE WHEN ids IS NOT NULL THEN format(' AND q.%I OPERATOR(pg_catalog.=) ANY (%L::%s[])',
				queue.id_column, ids, ruststream_internal.type_name(queue, queue.id_column)) END),
		ruststream_internal.key_is_free(queue), ids IS NOT NULL, is_retry);
	IF NOT needs_origins THEN
		statements[1] := NULL;
		statements[4] := NULL;
	END IF;
	PERFORM set_config('ruststream_session.reopen', 'on', true); -- see shared/reopening.sql
	PERFORM set_config('search_path', path, true);
	FOR i IN 1 .. 4 LOOP
		CONTINUE WHEN statements[i] IS NULL;
		EXECUTE statements[i] USING now;
		GET DIAGNOSTICS changed = ROW_COUNT;
		CONTINUE WHEN changed OPERATOR(pg_catalog.=) 0;
		IF i OPERATOR(pg_catalog.=) 1 THEN
			PERFORM ruststream_internal.refuse_unknown_origin(relation);
		ELSIF i OPERATOR(pg_catalog.=) 4 THEN
			PERFORM ruststream_internal.report_unknown_origin(relation);
		ELSE
			done := done OPERATOR(pg_catalog.+) changed;
		END IF;
	END LOOP;
	PERFORM pg_catalog.set_config('ruststream_session.reopen', callers_value, true);
	RETURN done;
END $$;

CREATE OR REPLACE FUNCTION ruststream.redrive(
	queue regclass,
	id anycompatible DEFAULT '*'::text,
	group_name text DEFAULT NULL)
RETURNS bigint
LANGUAGE sql
AS $$
SELECT ruststream_internal.redrive(pg_catalog.current_setting('search_path'), queue,
	CASE WHEN id::pg_catalog.text OPERATOR(pg_catalog.=) '*' THEN NULL ELSE ARRAY[id::pg_catalog.text] END,
	group_name, is_retry => false, needs_origins => true);
$$;

CREATE OR REPLACE FUNCTION ruststream.retry_now(
	queue regclass,
	id anycompatible DEFAULT '*'::text,
	group_name text DEFAULT NULL)
RETURNS bigint
LANGUAGE sql
AS $$
SELECT ruststream_internal.redrive(pg_catalog.current_setting('search_path'), queue,
	CASE WHEN id::pg_catalog.text OPERATOR(pg_catalog.=) '*' THEN NULL ELSE ARRAY[id::pg_catalog.text] END,
	group_name, is_retry => true, needs_origins => true);
$$;

-- For the console: see extension/redrive.sql.
CREATE OR REPLACE FUNCTION ruststream_internal.redrive_many(
	queue regclass, ids text[], group_name text, is_retry boolean)
RETURNS bigint
LANGUAGE sql
AS $$
SELECT ruststream_internal.redrive(pg_catalog.current_setting('search_path'), queue, ids, group_name, is_retry,
	needs_origins => false);
$$;

CREATE OR REPLACE FUNCTION ruststream.dead_letters(
	subscription text,
	OUT id text,
	OUT attempt bigint,
	OUT payload text,
	OUT headers json)
RETURNS SETOF record
LANGUAGE plpgsql STRICT
SET lock_timeout = '100ms'
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := ruststream_internal.subscription_found(subscription);
	queue ruststream_internal.queue := ruststream_internal.queue_of(s.queue);
	dead_group pg_catalog.text := coalesce(s.dead_letter_group, nullif(coalesce(s.group_name, s.name), '*'));
BEGIN
	IF s.dead_letter_group IS NULL AND queue.outcome_column IS NULL
		OR NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier)
	THEN
		RETURN;
	END IF;
	s.handler_oid := ruststream_internal.handler_of(s);
	PERFORM ruststream_internal.check_caller(s.queue);
	PERFORM ruststream_internal.check_deliverable(s, queue);
	RETURN QUERY EXECUTE format('SELECT ruststream_internal.readable(concat(q.%1$I)), %2$s::bigint,
			ruststream_internal.readable(%3$s), ruststream_internal.readable_json(%4$s)::json
		FROM (SELECT * FROM (SELECT * FROM %5$s AS q WHERE %6$s LIMIT 10000) AS q ORDER BY q.%1$I DESC LIMIT 100) AS q',
		queue.id_column,
		ruststream_internal.as_text(s.queue, queue.attempt_column),
		CASE WHEN ruststream_internal.column_type(s.queue, queue.payload_column) = 'jsonb'::regtype
			THEN format('ruststream_internal.payload_text(q.%I)', queue.payload_column)
			ELSE ruststream_internal.as_text(s.queue, queue.payload_column) END,
		ruststream_internal.shown_headers(queue),
		ruststream_internal.only(s.queue),
		concat_ws(' AND ', ruststream_internal.is_named(s.queue),
			'q.' || quote_ident(queue.group_column) || ' = ' || quote_literal(dead_group),
			'q.' || quote_ident(queue.processed_at_column) || CASE WHEN s.dead_letter_group IS NOT NULL THEN ' IS NULL'
				ELSE format(' IS NOT NULL AND q.%I = %L', queue.outcome_column, 'dead') END));
END $$;
