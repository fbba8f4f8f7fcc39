-- Say why key $2 of the subscription $1 of on_change waits, or else task $2 of the queue $1.
-- The user's search_path finds the queue, so all other names are qualified.
SELECT CASE WHEN EXISTS (
		SELECT FROM ruststream.subscriptions AS s
		WHERE s.name OPERATOR(pg_catalog.=) $1
			AND s.queue OPERATOR(pg_catalog.=) pg_catalog.to_regclass('ruststream_internal.change'))
	THEN pg_catalog.to_jsonb(ruststream.why(subscription => $1, key => $2))
	ELSE pg_catalog.to_jsonb(ruststream.why($1::pg_catalog.regclass, $2)) END
