-- Return the statement that makes task $2 of subscription $1 due now, for "ruststream serve".
-- The statement runs with the role's search_path, in which the remedy for a queue would look up its operator.
SELECT CASE
	WHEN w.cause <> 'not_due' THEN jsonb_build_object('error', w.explanation)
	WHEN s.kind = 'schedule' THEN jsonb_build_object('execute', w.remedy)
	ELSE jsonb_build_object('execute', format(
		'UPDATE %s SET %I = pg_catalog.clock_timestamp() WHERE %I OPERATOR(pg_catalog.=) %L',
		s.queue, s.retry_after_column, s.queue_settings ->> 'id_column', $2)) END
FROM ruststream.subscriptions AS s
	CROSS JOIN LATERAL ruststream.why($3::oid, $2) AS w
WHERE s.name = $1 AND s.queue = $3::oid
