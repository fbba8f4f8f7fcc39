/*
 * Return the query that lists tasks of subscription $1, for "ruststream serve".  tasks.c describes the choice $2.  That
 * query returns one row per task, so that the time limit does not lose the tasks that it has found.  A second query,
 * "has_more", returns true if the first one has not looked at all rows that could match.
 */
WITH part AS MATERIALIZED (
	-- The expressions for a row "q".  Those without coalesce are NULL if the table lacks their column.
	SELECT s.*, $2::jsonb AS choice,
		c.locked_until_column IS NULL AND c.lock_key IS NULL AS uses_row_locks,
		c.locked_until_column IS NOT NULL AS uses_leases,
		ARRAY(SELECT d.id FROM ruststream.running_delivery AS d WHERE d.subscription = s.name AND d.id IS NOT NULL)
			AS running_ids,
		'q.' || quote_ident(c.priority_column) AS priority,
		'q.' || quote_ident(c.retry_after_column) AS due,
		coalesce('q.' || quote_ident(c.attempt_column), 'NULL') AS attempt,
		coalesce('q.' || quote_ident(c.published_at_column), 'NULL') AS published,
		coalesce('(q.' || quote_ident(c.locked_until_column) || ' > now()'
			|| concat(' AND ruststream_internal.release_reason('
				|| CASE WHEN s.has_jsonb_headers THEN 'ruststream_internal.headers_text(' ELSE 'concat(' END
				|| 'q.' || quote_ident(c.headers_column) || '), q.'
				|| quote_ident(c.locked_until_column) || ') IS NULL')
			|| ') IS TRUE', 'false') AS is_leased,
		(SELECT ruststream_internal.listed_follower_test(o.queue, to_jsonb(o)) FROM ruststream.subscriptions AS o
			WHERE o.name = s.name) AS is_follower,
		t.payload, t.searched,
		-- The page could not build a Python task's call, because it gets a cut payload, and rounds large numbers.
		CASE WHEN k.is_python THEN format($$(
			SELECT %s || '(' || array_to_string(
				nullif(regexp_replace(ruststream_internal.json_start(
					jsonb_path_query_array(p.body, '$.args[0 to %2$s]'), %2$s), '^\[|\]$', '', 'g'), '')
				|| ARRAY(
					SELECT left(k, %2$s) || '=' || ruststream_internal.json_start(p.kwargs -> k, %2$s)
					FROM jsonb_object_keys(CASE jsonb_typeof(p.kwargs) WHEN 'object' THEN p.kwargs END) AS k
					LIMIT least(%2$s / 4, 1000)), ', ') || ')'
			FROM (SELECT b, b -> 'kwargs' FROM to_jsonb(q.payload) AS b OFFSET 0) AS p (body, kwargs))$$,
			k.function, n.length) ELSE 'NULL' END AS call,
		CASE WHEN k.is_python THEN k.function ELSE 'NULL' END AS function
	FROM described AS s,
		jsonb_to_record(s.queue_settings) AS c (priority_column text, retry_after_column text, attempt_column text,
			locked_until_column text, headers_column text, payload_column text, published_at_column text,
			lock_key text),
		LATERAL (SELECT ($2::jsonb ->> 'length')::integer) AS n (length),
		-- The name of a function must look as in stat_function.
		LATERAL (
			SELECT s.queue::text = 'ruststream_tasks.task' AND c.payload_column = 'payload',
				$$ruststream_internal.readable(jsonb_path_query_first(to_jsonb(q.payload),
					'$.task ? (@.type() == "string")') #>> '{}', 200)$$) AS k (is_python, function),
		-- "payload" is the start of the payload's text, and "searched" all of it.  A row without a payload column
		-- appears as JSON.  No expression may simply print a jsonb, because a small one can have a text of gigabytes.
		LATERAL (
			SELECT coalesce(min(e.start) FILTER (WHERE a.attname = c.payload_column),
					'''{'' || ' || string_agg(format('%L || coalesce(%s, ''null'')', a.label, e.member_start),
						' || '','' || ' ORDER BY a.attnum) || ' || ''}''') AS payload,
				coalesce(min(e.whole) FILTER (WHERE a.attname = c.payload_column),
					'(''{'' || ' || string_agg(format('%L || coalesce(%s, ''null'')', a.label, e.member),
						' || '','' || ' ORDER BY a.attnum) || ' || ''}'')') AS searched
			FROM (
				-- A domain has the output function of its base type.
				SELECT o.attnum, o.attname, to_json(o.attname::text) || ':' AS label,
					'q.' || quote_ident(o.attname) AS value,
					CASE
						WHEN y.typoutput = 'jsonb_out'::regproc THEN 'jsonb'
						WHEN y.typoutput = 'byteaout'::regproc THEN 'bytea'
						WHEN y.typoutput IN ('textout'::regproc, 'varcharout'::regproc) THEN 'text'
						WHEN y.typelem IN ('jsonb'::regtype, 'numeric'::regtype) THEN 'array'
					END AS type
				FROM pg_attribute AS o JOIN pg_type AS y ON y.oid = o.atttypid
				WHERE o.attrelid = s.queue AND o.attnum > 0 AND NOT o.attisdropped) AS a,
				LATERAL (
					SELECT format(CASE a.type
							WHEN 'jsonb' THEN 'ruststream_internal.json_start(%s, %s)'
							WHEN 'bytea' THEN 'encode(substr(%s, 1, %s), ''escape'')'
							WHEN 'text' THEN 'left(%s, %s)'
							ELSE 'concat(%s)' END, a.value, n.length) AS start,
						format(CASE a.type
							-- Most payloads are too small to expand much, and need no call.
							WHEN 'jsonb' THEN '(CASE WHEN pg_column_size(%1$s) < 256
									AND pg_column_compression(%1$s) IS NULL
								THEN %1$s::text ELSE ruststream_internal.payload_text(%1$s) END)'
							WHEN 'bytea' THEN 'encode(substr(%s, 1, 100000000), ''escape'')'
							ELSE 'concat(%s)' END, a.value) AS whole,
						format(CASE
							WHEN a.type IN ('jsonb', 'array') THEN 'ruststream_internal.json_start(to_jsonb(%s), %s)'
							WHEN a.type IN ('bytea', 'text') THEN 'to_json(substr(%s, 1, %s))::text'
							ELSE 'left(to_json(%s)::text, %s)' END, a.value, n.length) AS member_start,
						format(CASE
							WHEN a.type IN ('jsonb', 'array') THEN 'ruststream_internal.payload_text(to_jsonb(%s))'
							WHEN a.type = 'text' THEN 'to_json(substr(%s, 1, 10000000))::text'
							-- JSON shows bytes as hexadecimal digits, but they may be a text.
							WHEN a.type = 'bytea' THEN '(to_json(substr(%1$s, 1, 10000000))::text
								|| encode(substr(%1$s, 1, 10000000), ''escape''))'
							ELSE 'to_json(%s)::text' END, a.value) AS member) AS e) AS t),
condition AS (
	SELECT p.*,
		coalesce('(' || p.due || ' > now()' || concat(' OR ' || p.is_follower) || ') IS TRUE', 'false') AS is_delayed,
		format('(%s = ANY (%L) OR %s)', p.id, p.running_ids, p.is_leased) AS is_running,
		concat_ws(', ', p.priority, p.due, p.id) AS claim_order
	FROM part AS p),
clause AS (
	SELECT c.*,
		format($$CASE WHEN NOT %s THEN coalesce(%s::text, 'completed') WHEN %s THEN 'dead' WHEN %s THEN 'running'
			WHEN %s THEN 'waiting' ELSE 'ready' END$$,
			c.is_open, c.outcome, c.in_dead_group, c.is_running, c.is_delayed) AS state,
		-- The rows to choose from.  They are limited unless an index finds the chosen ones.  The conditions and orders
		-- match the partial indexes on open, dead and other ended rows.
		CASE
			WHEN w.state IN ('ready', 'waiting') OR w.id IS NOT NULL THEN c.relation
			WHEN w.state = 'running'
				THEN format('(SELECT * FROM %s AS q WHERE %s = ANY (%L) UNION ALL
						(SELECT * FROM %1$s AS q WHERE %2$s <> ALL (%3$L) AND %s AND %s ORDER BY %s LIMIT 10000))',
					c.relation, c.id, c.running_ids, c.in_group, c.is_open, c.claim_order)
			WHEN w.state = 'dead'
				-- Sorting first saves reading the origin of each dead letter.
				THEN format($$((SELECT * FROM %s AS q WHERE %s AND NOT %s AND %s = 'dead' ORDER BY %s DESC LIMIT %s)
						UNION ALL (SELECT * FROM (SELECT * FROM %1$s AS q WHERE %7$s AND %3$s
							ORDER BY %8$s DESC LIMIT 100000) AS q ORDER BY %5$s DESC OFFSET 0))$$,
					c.relation, c.in_group, c.is_open, c.outcome, c.id, n.needed + 1, c.in_dead_group,
					concat_ws(' DESC, ', c.priority, c.due, c.id))
			WHEN w.state IS NOT NULL
				THEN format($$(SELECT * FROM %s AS q WHERE NOT %s AND (%s IS NULL OR %3$s <> 'dead')
						ORDER BY %s DESC LIMIT 100000)$$,
					c.relation, c.is_open, c.outcome, coalesce(c.ended, c.id))
			ELSE format('(SELECT * FROM %s AS q ORDER BY %s DESC LIMIT 100000)', c.relation, c.id)
		END AS candidates,
		-- The rows that those limits cut off.
		CASE
			WHEN w.state IN ('ready', 'waiting') OR w.id IS NOT NULL THEN NULL
			WHEN w.state = 'running' THEN CASE WHEN c.uses_leases
				THEN format('%s AS q WHERE %s AND %s ORDER BY %s OFFSET 10000',
					c.relation, c.in_group, c.is_open, c.claim_order) END
			WHEN w.state = 'dead'
				THEN format('%s AS q WHERE %s AND %s OFFSET 100000', c.relation, c.in_dead_group, c.is_open)
			WHEN w.state IS NOT NULL
				THEN format($$%s AS q WHERE NOT %s AND (%s IS NULL OR %3$s <> 'dead') ORDER BY %s DESC OFFSET 100000$$,
					c.relation, c.is_open, c.outcome, coalesce(c.ended, c.id))
			ELSE format('%s AS q ORDER BY %s DESC OFFSET 100000', c.relation, c.id)
		END AS cut_off,
		CASE
			WHEN w.state = 'ready'
				THEN format('%s AND %s AND %s AND NOT %s%s', c.in_group, c.is_open,
					coalesce(c.due || ' <= now()', 'true'), c.is_running, ' AND NOT ' || c.is_follower)
			WHEN w.state = 'waiting'
				THEN format('%s AND %s AND (%s > now()%s) AND NOT %s',
					c.in_group, c.is_open, coalesce(c.due, 'NULL'), ' OR ' || c.is_follower, c.is_running)
			WHEN w.state = 'running' THEN format('%s AND %s AND %s', c.in_group, c.is_open, c.is_running)
			WHEN w.state = 'dead' THEN c.is_own
			WHEN w.state IS NOT NULL
				THEN format($$%s AND coalesce(%s::text, 'completed') = %L$$, c.is_own, c.outcome, w.state)
			WHEN w.id IS NOT NULL THEN format('%s AND %s = %L', c.is_own, c.id, w.id)
			-- A long pattern is slow, so reject most rows first: by the text's words in ASCII, which have only one
			-- spelling, or else by the start of the pattern.
			ELSE format('CASE WHEN (%s OR %s) AND %s AND %s COLLATE "default" ~* %L THEN %s END',
				c.in_group, c.in_dead_group,
				CASE WHEN w.text COLLATE "C" ~ '[0-9A-Za-z]'
					THEN format('lower(%s COLLATE "C") LIKE %L', c.searched,
						lower(regexp_replace('%' || w.text || '%' COLLATE "C", '[^0-9A-Za-z]+', '%', 'g')))
					ELSE format('%s COLLATE "default" ~* %L', c.searched, w.pattern_start) END,
				c.searched, w.pattern, c.is_own)
		END AS is_chosen,
		CASE
			WHEN w.state IN ('ready', 'waiting', 'running') THEN c.claim_order
			-- Tasks that were cancelled together have one time, so the id must keep their pages apart.
			WHEN w.state <> 'dead' THEN concat_ws(' DESC, ', c.ended, c.id) || ' DESC'
			ELSE c.id || ' DESC'
		END AS ordering,
		n.needed,
		coalesce(c.function || ' = ' || quote_literal(w.function), 'true') AS has_function
	FROM condition AS c,
		jsonb_to_record(c.choice)
			AS w (state text, id text, text text, pattern text, pattern_start text, function text,
				skip bigint, "limit" bigint),
		-- The number of rows to read from the list.  No index finds a function, so its filter gets a fixed number.
		LATERAL (SELECT CASE WHEN w.function IS NULL THEN w.skip + w.limit ELSE 10000 END) AS n (needed))
SELECT CASE
	WHEN q.kind <> 'queue' THEN jsonb_build_object('refused', true, 'error', 'this subscription has no queue')
	WHEN q.is_distributed
		THEN jsonb_build_object('refused', true, 'error', 'the tasks of a distributed queue cannot be listed',
			'hint', 'Read its rows in SQL.')
	ELSE jsonb_build_object('choice', q.choice,
	'has_more', 'SELECT to_json(' || nullif(concat_ws(' OR ', 'EXISTS (SELECT FROM ' || q.cut_off || ')',
		CASE WHEN q.choice ->> 'function' IS NOT NULL
			THEN format('EXISTS (SELECT FROM %s AS q WHERE %s OFFSET %s)', q.candidates, q.is_chosen, q.needed) END),
		'') || ')',
	-- The column "attempt" has the number of the next attempt, unless a delivery with a row lock has ended the task.
	-- The move to a dead-letter group resets the column, so then only the last failure can tell.
	'list', format($$
		SELECT ruststream_internal.readable_json((to_jsonb(t) - 'is_open' || jsonb_build_object(
			'attempts', CASE WHEN t.state = 'dead' AND t.is_open
				THEN ((SELECT jsonb_object_agg(f.id, f.attempt ORDER BY f.at) FROM ruststream.failure AS f
					WHERE f.subscription = %L AND f.id IS NOT NULL)
					->> ruststream_internal.readable(t.id))::numeric
				ELSE t.attempts - (NOT (%L AND t.state IN ('completed', 'discarded', 'dead')
					AND (t.state = 'discarded' AND t.reason LIKE 'replaced by task %%') IS NOT true))::integer END,
			'reason', left(CASE t.state WHEN 'completed' THEN NULL WHEN 'cancelled' THEN t.reason ELSE coalesce(
				t.reason,
				(SELECT jsonb_object_agg(f.id, f.message ORDER BY f.at) FROM ruststream.failure AS f
					WHERE f.subscription = %L AND f.id IS NOT NULL)
					->> ruststream_internal.readable(t.id)) END, 1000)))::text)
		FROM (
			SELECT %s::text AS id, %s AS state, %s::numeric AS attempts, left(%s, %L) AS payload,
				left(%s, %L) AS call, left(%s, 20000) AS detail,
				left(%s, 1000) AS reason, left(%s, 200) AS origin, %s::timestamptz AS published, %s::timestamptz AS due,
				coalesce(to_jsonb(%s::timestamptz) ->> 0, left(%s, 40)) AS ended, %s IS NULL AS is_open,
				%s AS is_shared
			FROM (
				SELECT * FROM (SELECT * FROM %s AS q WHERE %s ORDER BY %s LIMIT %s) AS q
				WHERE %s OFFSET %L LIMIT %L) AS q) AS t$$,
		q.name, q.uses_row_locks, q.name, q.id, q.state, q.attempt, q.payload, q.choice ->> 'length',
		q.call, q.choice ->> 'length',
		CASE WHEN q.choice ->> 'id' IS NULL THEN 'NULL' ELSE format(q.header, 'ruststream-detail') END,
		format(q.header, 'ruststream-reason'), format(q.header, 'ruststream-origin-group'),
		q.published, coalesce(q.due, 'NULL'),
		coalesce(q.ended, 'NULL'), format(q.header, 'ruststream-dead-lettered-at'), coalesce(q.ended, 'NULL'),
		q.is_shared, q.candidates, q.is_chosen, q.ordering, q.needed, q.has_function,
		q.choice ->> 'skip', q.choice ->> 'limit'))
	END
FROM clause AS q
