-- The newest dead letters of subscription $1, for "ruststream serve".
-- If a dead letter has no headers, the reason comes from the task's last failure.
SELECT jsonb_build_object('dead_letters', coalesce(
	jsonb_agg(jsonb_build_object(
		'id', d.id,
		'attempt', d.attempt,
		'payload', left(d.payload, 20000),
		'origin', coalesce(ruststream_internal.header(d.headers, 'ruststream-origin-group'),
			ruststream_internal.header(d.headers, 'ruststream-origin-queue')),
		'reason', coalesce(ruststream_internal.header(d.headers, 'ruststream-reason'), f.message),
		'sqlstate', coalesce(ruststream_internal.header(d.headers, 'ruststream-sqlstate'), f.sqlstate),
		'at', coalesce(ruststream_internal.header(d.headers, 'ruststream-dead-lettered-at'), to_jsonb(f.at) ->> 0))),
	'[]'))
FROM (SELECT * FROM ruststream.dead_letters($1) LIMIT 50) AS d
	LEFT JOIN (
		SELECT DISTINCT ON (o.id) o.id, o.message, o.sqlstate, o.at
		FROM ruststream.failure AS o
		WHERE o.subscription = $1
		ORDER BY o.id, o.at DESC) AS f ON f.id = d.id
