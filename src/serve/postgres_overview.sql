-- What each subscription is doing, for "ruststream serve".
SELECT jsonb_build_object(
	'database', current_database(),
	'server', 'PostgreSQL ' || substring(current_setting('server_version') FROM '^[^ ]+'),
	'subscriptions', coalesce(
		jsonb_agg(to_jsonb(c) || to_jsonb(s) || jsonb_build_object('oldest', extract(epoch FROM s.oldest))
			ORDER BY s.subscription),
		'[]'))
FROM ruststream.status AS s
	JOIN ruststream.stat_subscription AS c ON c.subscription = s.subscription
