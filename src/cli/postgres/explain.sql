-- What derive would do with the view $1, or with each materialized view if $1 is NULL, for "ruststream explain".
-- The user's search_path finds the view, so all other names are qualified.
SELECT x.view,
	pg_catalog.array_to_string(x.key_columns, ', ') AS key,
	CASE WHEN x.source IS NULL AND x.method OPERATOR(pg_catalog.<>) 'refused' THEN 'the clock'
		ELSE x.source::pg_catalog.text END AS source,
	x.method,
	CASE WHEN x.relative_cost OPERATOR(pg_catalog.<) 0.0001 THEN '<0.0001'
		ELSE pg_catalog.round(x.relative_cost::numeric, 4)::pg_catalog.text END AS relative_cost,
	x.note, x.missing_index, pg_catalog.to_json(x)
FROM (
	SELECT v.view, e.*
	FROM (
		SELECT $1::pg_catalog.regclass WHERE $1 IS NOT NULL
		UNION ALL
		SELECT c.oid FROM pg_catalog.pg_class AS c
		WHERE $1 IS NULL AND c.relkind OPERATOR(pg_catalog.=) 'm'
			AND c.relnamespace OPERATOR(pg_catalog.<>) 'ruststream_internal'::pg_catalog.regnamespace) AS v (view)
		LEFT JOIN LATERAL ruststream.explain(v.view) AS e ON true) AS x
ORDER BY x.view::pg_catalog.text, x.source::pg_catalog.text
