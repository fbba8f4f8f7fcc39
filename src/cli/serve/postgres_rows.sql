/*
 * Describe the rows of subscription $1 in its queue $3, for "ruststream serve".  Lists and actions both read this as
 * the table "described", so they agree on whose task a row is.
 *
 * The columns from "id" on are expressions for a row "q".  Those without coalesce are NULL if the table lacks their
 * column.  "header" is a format that takes the name of a header.
 */
SELECT s.name, s.queue, s.kind, s.dead_letter, s.queue_settings,
	ruststream_internal.citus_kind(s.queue) IS NOT NULL AS is_distributed,
	CASE WHEN c.group_column IS NOT NULL THEN g.name END AS group_name,
	(SELECT CASE r.relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || s.queue FROM pg_class AS r WHERE r.oid = s.queue)
		AS relation,
	t.id_output, t.has_jsonb_headers, g.is_contested,
	'q.' || quote_ident(c.id_column) AS id,
	'q.' || quote_ident(c.processed_at_column) AS ended,
	coalesce('q.' || quote_ident(c.outcome_column), 'NULL::text') AS outcome,
	coalesce('q.' || quote_ident(c.processed_at_column) || ' IS NULL', 'true') AS is_open,
	e.header, e.in_group, e.in_dead_group,
	-- A row of the dead-letter group is foreign if its origin is another group.  Without an origin, it is shared if
	-- another subscription could own it.
	format('(%s OR %s AND %s)', e.in_group, e.in_dead_group,
		CASE g.name WHEN '*' THEN 'true' ELSE format('coalesce(%s = %L, true)', o.origin, g.name) END) AS is_own,
	CASE WHEN g.is_contested THEN format('(%s AND %s IS NULL)', e.in_dead_group, o.origin) ELSE 'false' END AS is_shared
FROM ruststream.subscriptions AS s,
	jsonb_to_record(s.queue_settings)
		AS c (id_column text, group_column text, processed_at_column text, outcome_column text, headers_column text),
	LATERAL (
		SELECT coalesce(s.group_name, s.name),
			s.name IN (SELECT o.name FROM ruststream_internal.visible_contested AS o)) AS g (name, is_contested),
	-- A domain has the output function of its base type.
	LATERAL (
		SELECT min(y.typoutput::text) FILTER (WHERE a.attname = c.id_column) AS id_output,
			bool_or(a.attname = c.headers_column AND y.typoutput = 'jsonb_out'::regproc) AS has_jsonb_headers
		FROM pg_attribute AS a JOIN pg_type AS y ON y.oid = a.atttypid
		WHERE a.attrelid = s.queue) AS t,
	LATERAL (
		SELECT coalesce('q.' || quote_ident(c.group_column) || ' = ' || quote_literal(s.dead_letter), 'false')
				AS in_dead_group,
			coalesce('q.' || quote_ident(c.group_column) || CASE g.name
				WHEN '*' THEN coalesce(' <> ' || quote_literal(s.dead_letter), ' IS NOT NULL')
				ELSE ' = ' || quote_literal(g.name) END, 'true') AS in_group,
			-- Our headers are strings.  The type json must be parsed for each of them, so skip huge values.
			CASE
				WHEN c.headers_column IS NULL THEN 'nullif(NULL, %L)'
				WHEN t.has_jsonb_headers
					THEN '(jsonb_path_query_first(q.' || replace(quote_ident(c.headers_column), '%', '%%')
						|| $$, '$."%s" ? (@.type() == "string")') #>> '{}')$$
				ELSE format('CASE WHEN octet_length(q.%1$s::text) < 1000000
					THEN ruststream_internal.header(q.%1$s::json, %%L) END',
					replace(quote_ident(c.headers_column), '%', '%%'))
			END AS header) AS e,
	-- The origin has the row's spelling, so the CASE gives it the collation of the column, which may ignore case.
	format('nullif(CASE WHEN false THEN %s::text ELSE %s END, %L)',
		coalesce('q.' || quote_ident(c.group_column), 'NULL'), format(e.header, 'ruststream-origin-group'),
		s.dead_letter) AS o (origin)
WHERE s.name = $1 AND s.queue IS NOT DISTINCT FROM $3::oid
