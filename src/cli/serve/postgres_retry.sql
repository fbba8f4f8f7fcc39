-- Make task $2 of subscription $1 due now, for "ruststream serve".
-- This runs with the role's search_path, so all names are qualified.
SELECT CASE
	WHEN w.cause OPERATOR(pg_catalog.<>) 'not_due' THEN pg_catalog.jsonb_build_object('error', w.explanation)
	WHEN s.kind OPERATOR(pg_catalog.=) 'schedule' THEN
		(SELECT pg_catalog.jsonb_build_object('count', 1) FROM ruststream.run_now(s.name))
	ELSE pg_catalog.jsonb_build_object('count', ruststream.retry_now(s.queue, $2)) END
FROM ruststream.subscriptions AS s
	CROSS JOIN LATERAL ruststream.why($3::pg_catalog.oid, $2) AS w
WHERE s.name OPERATOR(pg_catalog.=) $1 AND s.queue OPERATOR(pg_catalog.=) $3::pg_catalog.oid
