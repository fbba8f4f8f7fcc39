/*
 * Return the query that lists tasks of subscription $1, for "ruststream serve".  If $3 is "redrive" or "delete", that
 * query returns the statement that does so with the chosen dead letters.  $2 is an object that chooses the tasks:
 *
 *	state	ready, waiting, running or dead
 *	id		instead of a state: the task with this id
 *	error	only dead letters with this reason; numbers in it may differ
 *	keys	only these dead letters; an id is not enough, because queues can share a dead-letter table, or have
 *			partitions
 *	skip	the number of tasks on earlier pages
 *	total	for an action: the number of chosen dead letters that the user has seen
 *
 * Reading a table can run its owner's code.  So only the subscription's owner may do it, as whom deliveries run that
 * code anyway.  A superuser may not, because the owner of a schema or of a column's type could get its own code into
 * the query.
 */
WITH subscription AS (
	SELECT s.name, s.owner, s.queue, s.dead_letter, coalesce(s.group_name, s.name) AS group_name, c.*,
		CASE WHEN c.group_column IS NULL THEN s.dead_letter::regclass
			WHEN s.dead_letter IS NOT NULL THEN s.queue END AS dead_table,
		$2::jsonb AS choice
	FROM ruststream.subscriptions AS s,
		jsonb_to_record(s.queue_settings) AS c (id_column text, group_column text, priority_column text,
			retry_after_column text, attempt_column text, processed_at_column text, locked_until_column text,
			headers_column text, payload_column text, published_at_column text)
	WHERE s.name = $1),
-- The expressions for a row "q".
part AS (
	SELECT s.*, 'q.' || quote_ident(s.id_column) AS id,
		coalesce('q.' || quote_ident(s.retry_after_column), 'NULL') || '::timestamptz' AS due,
		coalesce('q.' || quote_ident(s.published_at_column), 'NULL') || '::timestamptz' AS published,
		coalesce('(q.' || quote_ident(s.locked_until_column) || ' > now()) IS TRUE', 'false') AS is_leased,
		coalesce('q.' || quote_ident(s.processed_at_column) || ' IS NULL', 'true') AS is_open,
		CASE
			WHEN s.headers_column IS NULL THEN 'nullif(NULL, %L)'
			WHEN EXISTS (SELECT FROM pg_attribute AS a
					WHERE a.attrelid = s.dead_table AND a.attname = s.headers_column AND a.atttypid = 'jsonb'::regtype)
				THEN '(q.' || replace(quote_ident(s.headers_column), '%', '%%') || ' ->> %L)'
			ELSE 'ruststream_internal.header(q.' || replace(quote_ident(s.headers_column), '%', '%%') || '::json, %L)'
		END AS header
	FROM subscription AS s),
clause AS (
	SELECT p.*, r.is_running, r.reason,
		(SELECT CASE c.relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || p.dead_table
			FROM pg_class AS c WHERE c.oid = p.dead_table) AS dead_name,
		(SELECT CASE c.relkind WHEN 'p' THEN '' ELSE 'ONLY ' END || p.queue
			FROM pg_class AS c WHERE c.oid = p.queue) AS queue_name,
		format('%s::text AS id, %s::bigint AS attempt, left(%s, 20000) AS payload',
			p.id, coalesce('q.' || quote_ident(p.attempt_column), 'NULL'),
			coalesce('concat(q.' || quote_ident(p.payload_column) || ')', 'to_json(q.*)::text')) AS columns,
		concat_ws(' AND ', p.is_open, r.has_id,
			'q.' || quote_ident(p.group_column) || CASE p.group_name
				WHEN '*' THEN coalesce(' <> ' || quote_literal(p.dead_letter), ' IS NOT NULL')
				ELSE ' = ' || quote_literal(p.group_name) END,
			CASE p.choice ->> 'state'
				WHEN 'ready' THEN format('(%s > now()) IS NOT TRUE AND NOT %s', p.due, r.is_running)
				WHEN 'waiting' THEN format('%s > now() AND NOT %s', p.due, r.is_running)
				WHEN 'running' THEN r.is_running
				WHEN 'dead' THEN 'false' END) AS is_live,
		concat_ws(' AND ', (coalesce(p.choice ->> 'state', 'dead') = 'dead')::text, r.has_id,
			'regexp_replace(' || r.reason || ', ''[0-9]+'', ''0'', ''g'') = '
				|| quote_literal(regexp_replace(p.choice ->> 'error', '[0-9]+', '0', 'g')),
			quote_literal(p.choice -> 'keys') || '::jsonb ? ' || r.key) AS is_chosen,
		coalesce('q.' || quote_ident(p.group_column) || ' = ' || quote_literal(p.dead_letter) || ' AND ' || p.is_open,
			'true') AS is_dead,
		r.key
	FROM part AS p, LATERAL (
		SELECT format('(%s = ANY (%L) OR %s)', p.id,
				ARRAY(SELECT d.id FROM ruststream.running_delivery AS d
					WHERE d.subscription = p.name AND d.id IS NOT NULL),
				p.is_leased) AS is_running,
			p.id || ' = ' || quote_literal(p.choice ->> 'id') AS has_id,
			format('coalesce(%s, f.message)', format(p.header, 'ruststream-reason')) AS reason,
			format('concat(q.tableoid, q.ctid, %s)', p.id) AS key) AS r),
query AS (
	SELECT c.*,
		format('WITH failure AS MATERIALIZED (SELECT DISTINCT ON (f.id) f.* FROM ruststream.failure AS f '
			'WHERE f.subscription = %L ORDER BY f.id, f.at DESC) ', c.name) AS head,
		t.from_all_dead, t.from_all_dead || ' AND ' || c.is_chosen AS from_dead,
		-- A page has 20 tasks.  One more shows that there is another page.
		format('OFFSET %s LIMIT 21', coalesce((c.choice ->> 'skip')::bigint, 0)) AS page
	FROM clause AS c, LATERAL (
		SELECT 'FROM ' || c.dead_name || ' AS q LEFT JOIN failure AS f ON f.id = ' || c.id
			|| '::text WHERE ' || c.is_dead) AS t (from_all_dead))
SELECT CASE
	WHEN q.owner::text NOT IN (current_user::text, quote_ident(current_user))
		THEN jsonb_build_object('refused', true, 'error', 'only the owner of the subscription can list its tasks',
			'hint', format('Connect as %s.', q.owner))
	WHEN EXISTS (SELECT FROM pg_roles AS r WHERE r.rolsuper AND pg_has_role(session_user, r.oid, 'MEMBER'))
		THEN jsonb_build_object('refused', true, 'error', 'a superuser cannot list tasks',
			'hint', 'Connect as a role that cannot become a superuser.')
	WHEN ruststream_internal.citus_kind(q.queue) IS NOT NULL
		THEN jsonb_build_object('refused', true, 'error', 'the tasks of a distributed queue cannot be listed',
			'hint', 'Read or change its rows in SQL.')
	WHEN $3 = 'tasks' THEN jsonb_build_object('query', q.head || format(
		$$SELECT jsonb_build_object('tasks', to_jsonb(ARRAY(%s) || ARRAY(%s)), 'matches', (%s))$$,
		format($$SELECT to_jsonb(t) || coalesce((
				SELECT jsonb_build_object('reason', f.message, 'sqlstate', f.sqlstate, 'detail', f.detail)
				FROM failure AS f WHERE f.id = t.id), '{}')
			FROM (SELECT %s, CASE WHEN %s THEN 'running' WHEN %s > now() THEN 'waiting' ELSE 'ready' END AS state,
					greatest(%3$s, %s) AS at
				FROM %s AS q WHERE %s ORDER BY %s %s) AS t$$,
			q.columns, q.is_running, q.due, q.published, q.queue_name, q.is_live,
			concat('q.' || quote_ident(q.priority_column) || ', ',
				'q.' || quote_ident(q.retry_after_column) || ', ', q.id),
			q.page),
		CASE WHEN q.from_dead IS NULL THEN 'SELECT NULL::jsonb WHERE false' ELSE format($$SELECT to_jsonb(t) FROM (
				SELECT %s, 'dead' AS state, %s AS key, %s AS reason, f.detail, coalesce(%s, f.sqlstate) AS sqlstate,
					coalesce(%s, to_jsonb(f.at) ->> 0) AS at, coalesce(%s, %s) AS origin
				%s ORDER BY %s DESC %s) AS t$$,
			q.columns, q.key, q.reason,
			format(q.header, 'ruststream-sqlstate'), format(q.header, 'ruststream-dead-lettered-at'),
			format(q.header, 'ruststream-origin-group'), format(q.header, 'ruststream-origin-queue'),
			q.from_dead, q.id, q.page) END,
		coalesce(CASE WHEN q.choice ? 'error' THEN 'SELECT count(*) ' || q.from_dead END, 'NULL')))
	WHEN q.from_dead IS NULL OR coalesce(q.choice ->> 'keys', q.choice ->> 'error') IS NULL
		THEN jsonb_build_object('error', 'no dead letters are chosen')
	WHEN $3 = 'delete' AND q.dead_table <> q.queue
			AND EXISTS (SELECT FROM ruststream.stat_queue AS o WHERE o.queue = q.dead_table)
		THEN jsonb_build_object(
			'error', 'the dead-letter table is itself a queue, so its rows may be running or finished tasks',
			'hint', 'Delete them in SQL.')
	-- These statements run with the role's search_path.  Each call of redrive may scan the table, so the page asks for
	-- the rest.  A call moves all dead letters with its id, so all of them must be chosen.  The statement returns one
	-- row per moved row.
	WHEN $3 = 'redrive' THEN jsonb_build_object('query', q.head || format($$SELECT CASE WHEN NOT bool_or(t.is_chosen)
			THEN jsonb_build_object('error', format('a dead letter that is not chosen also has the id %%s', min(t.id)),
				'hint', 'Find that id, and select all of its dead letters.')
			ELSE jsonb_build_object('execute', format(
				'SELECT pg_catalog.generate_series(1, ruststream.redrive(%%L, %%L, id)) '
					'FROM pg_catalog.unnest(%%L::pg_catalog.text[]) AS id',
				%L, %L, array_agg(t.id) FILTER (WHERE t.is_chosen))) END
		FROM (SELECT %s::text, bool_and((%s) IS TRUE) %s GROUP BY %3$s HAVING bool_or(%4$s)
			ORDER BY 2 DESC, %3$s LIMIT least(100, %6$L::bigint)) AS t (id, is_chosen)$$,
		q.dead_letter, q.name, q.id, q.is_chosen, q.from_all_dead, q.choice ->> 'total'))
	-- A key names a row that the user has seen.  An error also matches the rows that have died since then.
	ELSE jsonb_build_object('query', q.head || format($$SELECT CASE WHEN %s
			THEN jsonb_build_object('error', 'the number of these dead letters has changed',
				'hint', 'Check the list again. If tasks keep failing, pause the subscription first.')
			ELSE jsonb_build_object('execute', format(
				'DELETE FROM %%s AS q WHERE q.ctid OPERATOR(pg_catalog.=) ANY (%%L) '
					'AND pg_catalog.%%s OPERATOR(pg_catalog.=) ANY (%%L)',
				%L, array_agg(t.tid), %L, array_agg(t.key))) END
		FROM (SELECT q.ctid, %s %s AND NOT %s LIMIT 10000) AS t (tid, key)$$,
		CASE WHEN q.choice ->> 'keys' IS NULL
			THEN format('(SELECT count(*) %s) IS DISTINCT FROM %L', q.from_dead, q.choice ->> 'total')
			ELSE 'false' END,
		q.dead_name, q.key, q.key, q.from_dead, q.is_leased))
	END
FROM query AS q
