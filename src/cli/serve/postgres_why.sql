-- Say why key $2 of the subscription $1 of on_change waits, or else task $2 of the queue $1.
-- The user's search_path finds the queue, so all other names are qualified.
SELECT CASE WHEN EXISTS (
		SELECT FROM ruststream.subscriptions AS s
		WHERE s.name OPERATOR(pg_catalog.=) $1 AND s.queue IS NULL)
	THEN pg_catalog.to_jsonb(ruststream.why(key => $2, subscription => coalesce((
		-- Under that path, the subscription's own name may mean another target.
		SELECT (pg_catalog.pg_identify_object('pg_catalog.pg_class'::pg_catalog.regclass, o.target, 0)).identity
		FROM ruststream.sources AS o WHERE o.subscription OPERATOR(pg_catalog.=) $1 LIMIT 1), $1)))
	ELSE pg_catalog.to_jsonb(ruststream.why($1::pg_catalog.regclass, $2)) END
