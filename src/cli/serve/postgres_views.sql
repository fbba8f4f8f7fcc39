-- The part of the overview that needs ruststream_derive, for "ruststream serve".
SELECT jsonb_build_object(
	'derived', (SELECT coalesce(jsonb_agg(d ORDER BY d.target, d.source), '[]')
		FROM (SELECT o.subscription, coalesce(o.source::text, 'the clock') AS source, o.target::text
			FROM ruststream.sources AS o WHERE o.target IS NOT NULL) AS d),
	-- A mere reader of a target sees no definition, and a dropped materialized view has no metrics.
	'views', (
		SELECT coalesce(jsonb_agg(coalesce(to_jsonb(v), '{}') || coalesce(to_jsonb(t), '{}') || jsonb_build_object(
			'lag', extract(epoch FROM v.lag),
			'busy', v.busy,
			'total_time', extract(epoch FROM v.total_time),
			'target_lag', extract(epoch FROM t.target_lag),
			'refresh_interval', extract(epoch FROM t.refresh_interval)) ORDER BY v.target::text), '[]')
		FROM ruststream_internal.visible_target AS t FULL JOIN ruststream.stat_view AS v ON v.target = t.target),
	-- The plain SQL edition cannot derive a view.  Other roles cannot see whether a view is derived.
	'not_derived', ARRAY(
		SELECT m.oid::regclass::text FROM pg_class AS m
		WHERE m.relkind = 'm' AND to_regclass('ruststream_internal.derived') IS NOT NULL
			AND m.relnamespace <> 'ruststream_internal'::regnamespace
			AND (pg_has_role(m.relowner, 'USAGE') OR pg_has_role('pg_monitor', 'USAGE'))
			AND NOT EXISTS (SELECT FROM ruststream_internal.visible_target AS t WHERE t.target = m.oid)
		ORDER BY 1))
