-- The query of the target or materialized view $1, and the cost of each of its sources, for "ruststream serve".
-- This analyzes the view, so the page does not ask periodically.
SELECT CASE WHEN r.relation IS NULL THEN jsonb_build_object('error', format('view %s does not exist', $1))
ELSE jsonb_build_object(
	'definition', pg_get_viewdef(coalesce(t.view, r.relation), true),
	'call', format('SELECT ruststream.derive(%L);', r.relation),
	'sources', (
		SELECT coalesce(jsonb_agg(s ORDER BY s.relative_cost DESC NULLS LAST, s.source), '[]')
		FROM (
			SELECT o.source::text, o.key_columns, o.method, o.relative_cost, o.missing_index, o.note
			FROM ruststream.sources AS o WHERE o.target = r.relation
			UNION ALL
			SELECT e.source::text, e.key_columns, e.method, e.relative_cost, e.missing_index, e.note
			FROM ruststream.explain(r.relation) AS e WHERE t.target IS NULL) AS s)) END
FROM (SELECT (
	-- A cast of the name would need access to its schema, which a monitoring role may lack.
	SELECT c.oid::regclass FROM pg_class AS c
	WHERE c.relkind IN ('m', 'r', 'p') AND c.oid::regclass::text = $1)) AS r (relation)
	LEFT JOIN ruststream_internal.visible_target AS t ON t.target = r.relation
