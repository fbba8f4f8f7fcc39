/*
 * Moving dead letters back where they came from.
 */

-- Return the parts of the statements that read the dead letters "q" of a queue from table "dead", which may be the
-- queue.
CREATE OR REPLACE FUNCTION ruststream_internal.dead_parts(s ruststream_internal.subscription, dead regclass, id text)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	queue ruststream_internal.queue := ruststream_internal.queue_found(s.queue);
	-- A dead-letter table can be a queue too.  Its running and processed rows must stay.
	dead_queue ruststream_internal.queue := ruststream_internal.queue_of(dead);
	headers_type pg_catalog.regtype := ruststream_internal.column_type(dead, queue.headers_column);
	headers pg_catalog.text := 'q.' || quote_ident(queue.headers_column);
	origin_headers pg_catalog.text :=
		$list$'{ruststream-origin-queue,ruststream-origin-group,ruststream-origin-subscription,$list$
		|| $list$ruststream-reason,ruststream-sqlstate,ruststream-dead-lettered-at}'::pg_catalog.text[]$list$;
	origin_header pg_catalog.text :=
		CASE dead WHEN s.queue THEN 'ruststream-origin-group' ELSE 'ruststream-origin-queue' END;
BEGIN
	PERFORM ruststream_internal.check_queue(queue);
	PERFORM ruststream_internal.check_caller(ARRAY[s.queue, dead]);
	IF ruststream_internal.column_type(dead, queue.id_column) IS NULL THEN
		RAISE undefined_column USING
			MESSAGE = format('table %s has no column "%s", which is the id of queue %s',
				dead, queue.id_column, s.queue);
	END IF;
	dead_queue.id_column := queue.id_column;
	RETURN jsonb_object_agg(r.name, quote_ident(ruststream_internal.role(queue, r.name))) || jsonb_build_object(
		'origin', CASE
			WHEN headers_type IS NULL THEN 'NULL::pg_catalog.text'
			WHEN headers_type = 'jsonb'::regtype
				THEN format('(%s OPERATOR(pg_catalog.->>) %L::pg_catalog.text)', headers, origin_header)
			ELSE format('ruststream_internal.header(%s::pg_catalog.json, %L)', headers, origin_header) END,
		'new_headers', CASE headers_type
			WHEN 'jsonb'::regtype THEN format('CASE WHEN pg_catalog.jsonb_typeof(%s) OPERATOR(pg_catalog.=) ''object''
				THEN %1$s OPERATOR(pg_catalog.-) %s ELSE %1$s END', headers, origin_headers)
			ELSE format('ruststream_internal.change_headers(%s::pg_catalog.json, %s, NULL)', headers, origin_headers)
			END,
		'is_free', concat(ruststream_internal.is_named(dead),
			CASE WHEN id IS NOT NULL THEN format(' AND q.%I OPERATOR(pg_catalog.=) %L::%s',
				queue.id_column, id, ruststream_internal.type_name(queue, queue.id_column)) END,
			' AND q.' || quote_ident(dead_queue.processed_at_column) || ' IS NULL',
			' AND (q.' || quote_ident(dead_queue.locked_until_column)
				|| ' OPERATOR(pg_catalog.>) pg_catalog.clock_timestamp()) IS NOT TRUE',
			CASE WHEN dead_queue.lock_key IS NOT NULL THEN format(
				' AND pg_catalog.hashtextextended(%s, 0) OPERATOR(pg_catalog.<>) ALL (%L)',
				ruststream_internal.lock_key(dead_queue), ruststream_internal.busy_keys(s)) END),
		-- All rows come due at one time, so that their ids order them.
		'now', '(SELECT pg_catalog.clock_timestamp())',
		'order', ruststream_internal.claim_order(dead_queue))
	FROM ruststream_internal.roles() AS r;
END $$;

-- Move the rows of a dead-letter group to their groups.  "fallback" gets the rows whose headers name none.
CREATE OR REPLACE FUNCTION ruststream_internal.redrive_group(
	path text, s ruststream_internal.subscription, source text, fallback text, id text)
RETURNS bigint
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.change_rows(path, s.queue,
	'SELECT q.ctid, q.tableoid, COALESCE(CASE WHEN {origin} <> {source} THEN {origin} END, {fallback}) FROM {table} AS q
		WHERE {is_free} AND q.{group} = {source} ORDER BY {order}',
	'UPDATE {table} AS q SET {group}=f.destination [[attempt: , {attempt}=1]] [[retry_after: , {retry_after}={now}]]
		[[published_at: , {published_at}=DEFAULT]] [[locked_until: , {locked_until}=NULL]]
		[[headers: , {headers}={new_headers}]] FROM {found}',
	ruststream_internal.dead_parts(s, s.queue, id)
		|| jsonb_build_object(
			'source', quote_literal(source), 'fallback', quote_nullable(nullif(nullif(fallback, '*'), source))));
$$;

/*
 * Move the rows that came from a subscription's queue out of a dead-letter table.  "queues" are all queues that use the
 * table, and "fallback" gets the rows whose headers name none of them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.redrive_table(
	path text, s ruststream_internal.subscription, dead regclass, queues regclass[], fallback regclass, id text)
RETURNS bigint
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.change_rows(path, dead,
	'SELECT q.ctid, q.tableoid, d.name FROM {table} AS q,
			LATERAL (SELECT CASE WHEN {origin} = ANY ({queues}::text[]) THEN {origin} ELSE {fallback} END) AS d (name)
		WHERE {is_free} AND (d.name = {label}) IS NOT FALSE ORDER BY {order}',
	'WITH q AS (DELETE FROM {table} AS q USING {found} RETURNING q.*)
		INSERT INTO {into} ({columns} [[attempt: , {attempt}]] [[retry_after: , {retry_after}]]) OVERRIDING SYSTEM VALUE
		SELECT {values} [[attempt: , 1]] [[retry_after: , {now}]] FROM q WHERE {into_is_named}',
	p.parts || jsonb_build_object('queues', quote_literal(queues::text[]), 'fallback', quote_nullable(fallback),
		'label', quote_literal(s.queue), 'into', s.queue, 'into_is_named', ruststream_internal.is_named(s.queue))
	-- The other columns get their defaults, as if the row had just been published.
	|| (SELECT jsonb_build_object('columns', string_agg(quote_ident(a.attname), ', '),
			'values', string_agg(CASE a.attname WHEN q.headers_column THEN p.parts ->> 'new_headers'
				ELSE 'q.' || quote_ident(a.attname) END, ', '))
		FROM pg_attribute AS a
		WHERE a.attrelid = s.queue AND a.attgenerated = '' AND NOT a.attisdropped
			AND ruststream_internal.column_type(dead, a.attname) IS NOT NULL
			AND (a.attname IN (q.retry_after_column, q.attempt_column, q.processed_at_column, q.locked_until_column,
				q.published_at_column)) IS NOT TRUE))
FROM ruststream_internal.queue_found(s.queue) AS q, ruststream_internal.dead_parts(s, dead, id) AS p (parts);
$$;

/*
 * Implement redrive.  Move each row to the origin in its headers, otherwise to the named subscription, otherwise to the
 * only queue and group that use this destination.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.redrive(path text, source text, subscription text, id text)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dead pg_catalog.regclass := CASE WHEN cardinality(ruststream_internal.split_name(source)) <= 2
		THEN ruststream_internal.find_table(path, source) END;
	is_group boolean := EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.dead_letter_group = $2);
	is_table boolean := EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.dead_letter_table = dead);
	named ruststream_internal.subscription;
	target pg_catalog.record;
	moved bigint := 0;
BEGIN
	PERFORM ruststream_internal.require('source', source);
	IF is_group AND is_table THEN
		RAISE ambiguous_parameter USING
			MESSAGE = format('"%s" is both a dead-letter group and a dead-letter table', source),
			HINT = 'Write the table''s name with its schema, or rename one of them.';
	ELSIF subscription IS NOT NULL THEN
		-- Its dead_letter may have changed since the rows were moved.
		named := ruststream_internal.subscription_found(subscription);
		is_group := NOT is_table AND (ruststream_internal.queue_found(named.queue)).group_column IS NOT NULL;
		is_table := NOT is_group AND dead IS NOT NULL;
	END IF;
	IF NOT is_group AND NOT is_table THEN
		RAISE undefined_object USING
			MESSAGE = format('"%s" is not the dead_letter of any subscription', source),
			HINT = 'Name the dead_letter of a subscription, '
				'or choose the subscription that gets the rows: subscription => ..';
	END IF;

	-- A loop over a query would have a cursor, which a trigger could move.
	FOREACH target IN ARRAY ARRAY(SELECT t FROM (
		SELECT (array_agg(s))[1] AS s, array_agg(s.queue) OVER () AS queues, coalesce(named.group_name, named.name,
			CASE WHEN count(DISTINCT coalesce(s.group_name, s.name)) = 1
				THEN min(coalesce(s.group_name, s.name)) END) AS group_name
		FROM ruststream_internal.subscription AS s JOIN pg_class AS c ON c.oid = s.queue
		WHERE s.id = named.id
			OR CASE WHEN is_group THEN s.dead_letter_group = $2 AND named.id IS NULL ELSE s.dead_letter_table = dead END
		GROUP BY s.queue
		ORDER BY s.queue = named.queue DESC, min(s.id)) AS t)
	LOOP
		IF is_group THEN
			moved := moved + ruststream_internal.redrive_group(path, target.s, source, target.group_name, id);
		ELSE
			moved := moved + ruststream_internal.redrive_table(path, target.s, dead, target.queues,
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
SELECT ruststream_internal.redrive(pg_catalog.current_setting('search_path'), source, subscription, id);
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
	source pg_catalog.regclass :=
		coalesce(s.dead_letter_table, CASE WHEN s.dead_letter_group IS NOT NULL THEN s.queue END);
BEGIN
	IF source IS NULL OR NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) THEN
		RETURN;
	END IF;
	s.handler_oid := ruststream_internal.handler_of(s);
	PERFORM ruststream_internal.check_caller(ARRAY[source]);
	PERFORM ruststream_internal.check_deliverable(s, queue);
	RETURN QUERY EXECUTE format('SELECT concat(q.%1$I), %2$s::bigint, %3$s, %4$s::json
		FROM (SELECT * FROM (SELECT * FROM %5$s AS q WHERE %6$s LIMIT 10000) AS q ORDER BY q.%1$I DESC LIMIT 100) AS q',
		queue.id_column,
		ruststream_internal.as_text(source, queue.attempt_column),
		ruststream_internal.as_text(source, queue.payload_column),
		ruststream_internal.as_text(source, queue.headers_column),
		ruststream_internal.only(source),
		ruststream_internal.is_named(source) || CASE WHEN s.dead_letter_table IS NOT NULL THEN ''
			ELSE format(' AND q.%I = %L%s', queue.group_column, s.dead_letter_group,
				' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL') END);
END $$;
