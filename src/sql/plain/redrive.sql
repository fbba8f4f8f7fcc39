/*
 * Moving dead letters back where they came from.
 */

-- Return the parts of the statements that read the dead letters "q" of a queue from table "dead", which may be the queue.
CREATE OR REPLACE FUNCTION ruststream.internal_dead_parts(s ruststream.subscription, dead regclass, id text)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream.queue := ruststream.internal_queue_found(s.queue);
	-- A dead-letter table can be a queue too.  Its running and processed rows must stay.
	dead_queue ruststream.queue := ruststream.internal_queue_of(dead);
	headers_type regtype := ruststream.internal_column_type(dead, queue.headers_column);
	headers text := 'q.' || quote_ident(queue.headers_column);
	origin_headers text := $list$'{ruststream-origin-queue,ruststream-origin-group,ruststream-origin-subscription,$list$
		|| $list$ruststream-reason,ruststream-sqlstate,ruststream-dead-lettered-at}'::pg_catalog.text[]$list$;
	origin_header text := CASE dead WHEN s.queue THEN 'ruststream-origin-group' ELSE 'ruststream-origin-queue' END;
BEGIN
	PERFORM ruststream.internal_check_queue(queue), ruststream.internal_check_caller(ARRAY[s.queue, dead]);
	IF ruststream.internal_column_type(dead, queue.id_column) IS NULL THEN
		RAISE undefined_column USING MESSAGE = format('table %s has no column "%s", which is the id of queue %s', dead, queue.id_column, s.queue);
	END IF;
	dead_queue.id_column := queue.id_column;
	RETURN jsonb_object_agg(r.name, quote_ident(ruststream.internal_role(queue, r.name))) || jsonb_build_object(
		'origin', CASE
			WHEN headers_type IS NULL THEN 'NULL::pg_catalog.text'
			WHEN headers_type = 'jsonb'::regtype THEN format('(%s OPERATOR(pg_catalog.->>) %L::pg_catalog.text)', headers, origin_header)
			ELSE format('ruststream.internal_header(%s::pg_catalog.json, %L)', headers, origin_header) END,
		'new_headers', CASE headers_type
			WHEN 'jsonb'::regtype THEN format('CASE WHEN pg_catalog.jsonb_typeof(%s) OPERATOR(pg_catalog.=) ''object''
				THEN %1$s OPERATOR(pg_catalog.-) %s ELSE %1$s END', headers, origin_headers)
			ELSE format('ruststream.internal_change_headers(%s::pg_catalog.json, %s, NULL)', headers, origin_headers) END,
		'is_free', concat(ruststream.internal_is_named(dead),
			CASE WHEN id IS NOT NULL THEN format(' AND q.%I OPERATOR(pg_catalog.=) %L::%s', queue.id_column, id, ruststream.internal_type_name(queue, queue.id_column)) END,
			' AND q.' || quote_ident(dead_queue.processed_at_column) || ' IS NULL',
			' AND (q.' || quote_ident(dead_queue.locked_until_column) || ' OPERATOR(pg_catalog.>) pg_catalog.clock_timestamp()) IS NOT TRUE',
			CASE WHEN dead_queue.lock_key IS NOT NULL THEN format(' AND pg_catalog.hashtextextended(%s, 0) OPERATOR(pg_catalog.<>) ALL (%L)',
				ruststream.internal_lock_key(dead_queue), ruststream.internal_busy_keys(s)) END),
		'order', ruststream.internal_claim_order(dead_queue))
	FROM ruststream.internal_roles() AS r;
END $$;

-- Move the rows of a dead-letter group to their groups.  "fallback" gets the rows whose headers name none.
CREATE OR REPLACE FUNCTION ruststream.internal_redrive_group(path text, s ruststream.subscription, source text, fallback text, id text)
RETURNS bigint
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream.internal_change_rows(path, s.queue,
	'SELECT q.ctid, q.tableoid, COALESCE(CASE WHEN {origin} <> {source} THEN {origin} END, {fallback}) FROM {table} AS q
		WHERE {is_free} AND q.{group} = {source} ORDER BY {order}',
	'UPDATE {table} AS q SET {group}=f.destination [[attempt: , {attempt}=1]] [[retry_after: , {retry_after}=DEFAULT]]
		[[published_at: , {published_at}=DEFAULT]] [[locked_until: , {locked_until}=NULL]] [[headers: , {headers}={new_headers}]] FROM {found}',
	ruststream.internal_dead_parts(s, s.queue, id)
		|| jsonb_build_object('source', quote_literal(source), 'fallback', quote_nullable(nullif(nullif(fallback, '*'), source))));
$$;

/*
 * Move the rows that came from a subscription's queue out of a dead-letter table.  "queues" are all queues that use the
 * table, and "fallback" gets the rows whose headers name none of them.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_redrive_table(
	path text, s ruststream.subscription, dead regclass, queues regclass[], fallback regclass, id text)
RETURNS bigint
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream.internal_change_rows(path, dead,
	'SELECT q.ctid, q.tableoid, d.name FROM {table} AS q,
			LATERAL (SELECT CASE WHEN {origin} = ANY ({queues}::text[]) THEN {origin} ELSE {fallback} END) AS d (name)
		WHERE {is_free} AND (d.name = {label}) IS NOT FALSE ORDER BY {order}',
	'WITH q AS (DELETE FROM {table} AS q USING {found} RETURNING q.*)
		INSERT INTO {into} ({columns} [[attempt: , {attempt}]]) OVERRIDING SYSTEM VALUE SELECT {values} [[attempt: , 1]] FROM q WHERE {into_is_named}',
	p.parts || jsonb_build_object('queues', quote_literal(queues::text[]), 'fallback', quote_nullable(fallback), 'label', quote_literal(s.queue),
		'into', s.queue, 'into_is_named', ruststream.internal_is_named(s.queue))
	-- The other columns get their defaults, as if the row had just been published.
	|| (SELECT jsonb_build_object('columns', string_agg(quote_ident(a.attname), ', '),
			'values', string_agg(CASE a.attname WHEN q.headers_column THEN p.parts ->> 'new_headers' ELSE 'q.' || quote_ident(a.attname) END, ', '))
		FROM pg_attribute AS a
		WHERE a.attrelid = s.queue AND a.attgenerated = '' AND NOT a.attisdropped AND ruststream.internal_column_type(dead, a.attname) IS NOT NULL
			AND (a.attname IN (q.retry_after_column, q.attempt_column, q.processed_at_column, q.locked_until_column, q.published_at_column)) IS NOT TRUE))
FROM ruststream.internal_queue_found(s.queue) AS q, ruststream.internal_dead_parts(s, dead, id) AS p (parts);
$$;

/*
 * Implement redrive.  Move each row to the origin in its headers, otherwise to the named subscription, otherwise to the
 * only queue and group that use this destination.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_redrive(path text, source text, subscription text, id text)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dead regclass := CASE WHEN cardinality(ruststream.internal_split_name(source)) <= 2 THEN ruststream.internal_find_table(path, source) END;
	is_group boolean := EXISTS (SELECT FROM ruststream.subscription AS s WHERE s.dead_letter_group = $2);
	is_table boolean := EXISTS (SELECT FROM ruststream.subscription AS s WHERE s.dead_letter_table = dead);
	named ruststream.subscription;
	target record;
	moved bigint := 0;
BEGIN
	PERFORM ruststream.internal_require('source', source);
	IF is_group AND is_table THEN
		RAISE ambiguous_parameter USING
			MESSAGE = format('"%s" is both a dead-letter group and a dead-letter table', source),
			HINT = 'Write the table''s name with its schema, or rename one of them.';
	ELSIF subscription IS NOT NULL THEN
		-- Its dead_letter may have changed since the rows were moved.
		named := ruststream.internal_subscription_found(subscription);
		is_group := NOT is_table AND (ruststream.internal_queue_found(named.queue)).group_column IS NOT NULL;
		is_table := NOT is_group AND dead IS NOT NULL;
	END IF;
	IF NOT is_group AND NOT is_table THEN
		RAISE undefined_object USING
			MESSAGE = format('"%s" is not the dead_letter of any subscription', source),
			HINT = 'Name the dead_letter of a subscription, or choose the subscription that gets the rows: subscription => ..';
	END IF;

	FOR target IN
		SELECT (array_agg(s))[1] AS s, array_agg(s.queue) OVER () AS queues, coalesce(named.group_name, named.name,
			CASE WHEN count(DISTINCT coalesce(s.group_name, s.name)) = 1 THEN min(coalesce(s.group_name, s.name)) END) AS group_name
		FROM ruststream.subscription AS s JOIN pg_class AS c ON c.oid = s.queue
		WHERE s.id = named.id OR CASE WHEN is_group THEN s.dead_letter_group = $2 AND named.id IS NULL ELSE s.dead_letter_table = dead END
		GROUP BY s.queue
		ORDER BY s.queue = named.queue DESC, min(s.id)
	LOOP
		IF is_group THEN
			moved := moved + ruststream.internal_redrive_group(path, target.s, source, target.group_name, id);
		ELSE
			moved := moved + ruststream.internal_redrive_table(path, target.s, dead, target.queues,
				coalesce(named.queue, CASE WHEN cardinality(target.queues) = 1 THEN target.queues[1] END), id);
		END IF;
	END LOOP;
	RETURN moved;
END $$;

CREATE OR REPLACE FUNCTION ruststream.redrive(
	source text,
	subscription text DEFAULT NULL,
	id text DEFAULT NULL)
RETURNS bigint
LANGUAGE sql
AS $$
SELECT ruststream.internal_redrive(pg_catalog.current_setting('search_path'), source, subscription, id);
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
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	queue ruststream.queue := ruststream.internal_queue_of(s.queue);
	source regclass := coalesce(s.dead_letter_table, CASE WHEN s.dead_letter_group IS NOT NULL THEN s.queue END);
BEGIN
	IF source IS NULL OR NOT ruststream.internal_is_here(s.database, s.catalog, s.system_identifier) THEN
		RETURN;
	END IF;
	s.handler_oid := ruststream.internal_handler_of(s);
	PERFORM ruststream.internal_check_caller(ARRAY[source]), ruststream.internal_check_deliverable(s, queue);
	RETURN QUERY EXECUTE format('SELECT concat(q.%1$I), %2$s::bigint, %3$s, %4$s::json
		FROM (SELECT * FROM (SELECT * FROM %5$s AS q WHERE %6$s LIMIT 10000) AS q ORDER BY q.%1$I DESC LIMIT 100) AS q',
		queue.id_column,
		ruststream.internal_as_text(source, queue.attempt_column),
		ruststream.internal_as_text(source, queue.payload_column),
		ruststream.internal_as_text(source, queue.headers_column),
		ruststream.internal_only(source),
		ruststream.internal_is_named(source) || CASE WHEN s.dead_letter_table IS NOT NULL THEN '' ELSE format(' AND q.%I = %L%s', queue.group_column, s.dead_letter_group,
			' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL') END);
END $$;
