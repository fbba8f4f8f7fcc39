-- Redrive task $2 of subscription $1, or all of its dead tasks if $2 is NULL, for "ruststream serve".
-- This runs with the role's search_path, so all names are qualified.
SELECT pg_catalog.jsonb_build_object('moved', ruststream.redrive(s.queue, coalesce($2, '*'),
	CASE WHEN s.queue_settings OPERATOR(pg_catalog.?) 'group_column' THEN coalesce(s.group_name, s.name) END))
FROM ruststream.subscriptions AS s
WHERE s.name OPERATOR(pg_catalog.=) $1 AND s.queue OPERATOR(pg_catalog.=) $3::pg_catalog.oid
