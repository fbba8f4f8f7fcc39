-- Say why key $2 of the subscription $1 of on_change or derive waits, or else task $2 of the queue $1.
-- If $2 is NULL, that is its oldest due task, or $1 is a schedule.
-- The user's search_path finds the queue, so all other names are qualified.
SELECT CASE WHEN s.address IS NOT NULL THEN pg_catalog.to_jsonb(ruststream.why(key => $2, subscription => s.address))
	WHEN $2 IS NULL THEN pg_catalog.to_jsonb(ruststream.why(name => $1))
	ELSE pg_catalog.to_jsonb(ruststream.why($1::pg_catalog.text::pg_catalog.regclass, $2)) END
FROM (SELECT (
	-- The page passes the address.  A user names a target with or without its schema.
	SELECT v.address FROM ruststream_internal.visible_subscription AS v,
		pg_catalog.pg_identify_object('pg_catalog.pg_class'::pg_catalog.regclass, v.target, 0) AS o
	WHERE v.queue IS NULL AND ($1 OPERATOR(pg_catalog.=) v.address
		-- The name of a target that is also a queue means the queue.
		OR $1 OPERATOR(pg_catalog.=) ANY (ARRAY[v.name, o.identity]) AND NOT EXISTS (
			SELECT FROM ruststream_internal.visible_subscription AS q WHERE q.queue OPERATOR(pg_catalog.=) v.target))
	ORDER BY v.target NULLS FIRST LIMIT 1)) AS s (address)
