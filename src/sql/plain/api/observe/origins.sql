/*
 * The query that counts a subscription's dead tasks.  It follows the rules by which shared/redrive.sql chooses the rows
 * of one group, because status advises that call.
 *
 * Twin: src/backend/api/observe/origins.c
 */

/*
 * Return the query for the first 100,001 rows of a subscription's dead-letter group, with the columns id and is_own.
 * is_own is true if a redrive of the subscription's group moves the row, and NULL if that call refuses it.  Without
 * headers, each row may be the subscription's own.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.reading_letters(
	s ruststream_internal.subscription, queue ruststream_internal.queue, label text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	own_group pg_catalog.text := nullif(coalesce(s.group_name, s.name), '*');
	rows pg_catalog.text := format('FROM %s AS q WHERE %s AND q.%I OPERATOR(pg_catalog.=) %L%s LIMIT 100001',
		label, ruststream_internal.is_named(s.queue), queue.group_column, s.dead_letter_group,
		' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL');
	origin pg_catalog.text;
BEGIN
	IF queue.headers_column IS NULL THEN
		RETURN format('SELECT q.%I AS id, true AS is_own %s', queue.id_column, rows);
	END IF;
	origin := format(CASE ruststream_internal.column_type(s.queue, queue.headers_column)
		WHEN 'jsonb'::regtype THEN 'pg_catalog.jsonb_path_query_first(q.%1$I, %3$L, silent => true) '
			'OPERATOR(pg_catalog.#>>) %4$L'
		-- The type json must be parsed, so skip huge values.
		ELSE 'CASE WHEN pg_catalog.octet_length(pg_catalog.concat(q.%1$I)) OPERATOR(pg_catalog.<) 1000000 '
			'THEN ruststream_internal.header(q.%1$I, %2$L) END' END,
		queue.headers_column, 'ruststream-origin-group',
		'strict $."ruststream-origin-group" ? (@.type() == "string")', '{}');
	RETURN format($query$
		SELECT l.id, CASE WHEN l.origin OPERATOR(pg_catalog.<>) %L THEN %s
			WHEN NOT l.has_no_reader THEN false WHEN %L::boolean THEN true END AS is_own
		FROM (SELECT q.%I AS id, %s AS origin, %s AS has_no_reader %s) AS l
		$query$,
		s.dead_letter_group, coalesce('l.origin OPERATOR(pg_catalog.=) ' || quote_literal(own_group), 'true'),
		ruststream_internal.default_origins(s.queue, own_group, may_adopt => false) ->> s.dead_letter_group = own_group,
		queue.id_column, origin, ruststream_internal.has_no_reader(queue), rows);
END $$;

/*
 * Return the query that counts a subscription's dead tasks, in place and in its dead-letter group, and names one.  Its
 * third column says whether that group has unread rows.  The fourth is the id of a row of unknown origin.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.counting_dead(
	s ruststream_internal.subscription, queue ruststream_internal.queue, label text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	total CONSTANT pg_catalog.text := 'SELECT pg_catalog.count(*), (pg_catalog.array_agg(pg_catalog.concat(d.id)))[1]';
	in_place pg_catalog.text := format('SELECT q.%I AS id FROM %s AS q WHERE %s%s',
			queue.id_column, label, ruststream_internal.is_named(s.queue),
			' AND q.' || quote_ident(queue.group_column)
				|| ruststream_internal.group_test(s.queue, coalesce(s.group_name, s.name)))
		|| ' AND q.' || quote_ident(queue.processed_at_column) || ' IS NOT NULL'
		|| ' AND q.' || quote_ident(queue.outcome_column) || ' OPERATOR(pg_catalog.=) ''dead''';
BEGIN
	IF s.dead_letter_group IS NULL THEN
		RETURN coalesce(total || ', false, NULL FROM (' || in_place || ' LIMIT 10001) AS d',
			'SELECT NULL, NULL, false, NULL');
	END IF;
	-- The server reads the WITH query only as far as needed.  So if the count is full, do not ask for further rows.
	RETURN format($query$
		WITH letter AS MATERIALIZED (%s)
		%s, CASE WHEN %3$s THEN EXISTS (SELECT FROM letter OFFSET 100000) ELSE false END,
			CASE WHEN %3$s THEN (SELECT pg_catalog.concat(l.id) FROM letter AS l WHERE l.is_own IS NULL LIMIT 1) END
		FROM (SELECT l.id FROM letter AS l WHERE l.is_own %4$s LIMIT 10001) AS d
		$query$,
		ruststream_internal.reading_letters(s, queue, label), total,
		'pg_catalog.count(*) OPERATOR(pg_catalog.<=) 10000', 'UNION ALL ' || in_place);
END $$;
