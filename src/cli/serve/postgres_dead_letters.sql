-- The newest dead tasks of subscription $1, for "ruststream serve" if Citus distributes the queue.
-- If a task has no headers, the reason comes from its last failure.
SELECT ruststream_internal.readable_json(jsonb_build_object('dead_letters', coalesce(
	jsonb_agg(jsonb_build_object(
		'id', d.id,
		'state', 'dead',
		'payload', left(d.payload, 20000),
		'origin', left(ruststream_internal.header(d.headers, 'ruststream-origin-group'), 200),
		'reason', left(coalesce(ruststream_internal.header(d.headers, 'ruststream-reason'), f.message), 1000),
		'detail', left(ruststream_internal.header(d.headers, 'ruststream-detail'), 20000),
		'ended', coalesce(ruststream_internal.header(d.headers, 'ruststream-dead-lettered-at'), to_jsonb(f.at) ->> 0))),
	'[]'))::text)
FROM (SELECT * FROM ruststream.dead_letters($1) LIMIT 50) AS d
	LEFT JOIN (
		SELECT DISTINCT ON (o.id) o.id, o.message, o.at
		FROM ruststream.failure AS o
		WHERE o.subscription = $1
		ORDER BY o.id, o.at DESC) AS f ON f.id = d.id
