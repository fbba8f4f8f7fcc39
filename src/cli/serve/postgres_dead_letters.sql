-- The newest dead tasks of subscription $1, for "ruststream serve" if Citus distributes the queue.
-- If a task has no headers, the reason comes from its last failure.
WITH letter AS MATERIALIZED (
	SELECT d.*, ruststream_internal.header(d.headers, 'ruststream-origin-group') AS origin
	FROM (SELECT * FROM ruststream.dead_letters($1) WITH ORDINALITY LIMIT 51) AS d)
SELECT ruststream_internal.readable_json(jsonb_build_object('capped', (SELECT count(*) > 50 FROM letter),
	'dead_letters', coalesce(jsonb_agg(jsonb_build_object(
		'id', d.id,
		'state', 'dead',
		'payload', left(d.payload, 20000),
		'origin', left(d.origin, 200),
		'is_shared', s.is_contested AND nullif(d.origin, s.dead_letter) IS NULL,
		'reason', left(coalesce(ruststream_internal.header(d.headers, 'ruststream-reason'), f.message), 1000),
		'detail', left(ruststream_internal.header(d.headers, 'ruststream-detail'), 20000),
		'ended', coalesce(ruststream_internal.header(d.headers, 'ruststream-dead-lettered-at'), to_jsonb(f.at) ->> 0))
		ORDER BY d.ordinality),
	'[]'))::text)
FROM described AS s, letter AS d
	LEFT JOIN (
		SELECT DISTINCT ON (o.id) o.id, o.message, o.at
		FROM ruststream.failure AS o
		WHERE o.subscription = $1
		ORDER BY o.id, o.at DESC) AS f ON f.id = d.id
-- Skip the dead letters of other groups, as postgres_rows.sql does.
WHERE d.ordinality <= 50 AND (s.dead_letter <> d.origin AND s.group_name NOT IN ('*', d.origin)) IS NOT true
