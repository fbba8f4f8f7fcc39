-- The number of keys that differ in the derived table of subscription $1, and the first ones, for "ruststream serve".
SELECT CASE WHEN s.target IS NULL
	THEN jsonb_build_object('error', format('subscription "%s" is not a derived table', $1))
	ELSE (
		SELECT jsonb_build_object('count', count(*), 'differences', coalesce(
			jsonb_agg(jsonb_build_object('key', left(d.key, 200), 'difference', left(d.difference, 200)))
				FILTER (WHERE d.ordinality <= 20), '[]'))
		FROM ruststream.verify(s.target) WITH ORDINALITY AS d) END
FROM (SELECT (SELECT o.target FROM ruststream.sources AS o WHERE o.subscription = $1 LIMIT 1)) AS s (target)
