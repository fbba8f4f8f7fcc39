/*
 * The parts from which ruststream.definitions builds its statements.
 */

-- Return a call of one of our functions.  The objects have its arguments.  Nulls are left out, except a handler.
CREATE OR REPLACE FUNCTION ruststream_internal.call(function text, VARIADIC objects json[])
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('ruststream.%s(%s)', function, string_agg(a.key || ' => '
	|| CASE WHEN json_typeof(a.value) IN ('boolean', 'number') THEN a.value::text
		ELSE quote_nullable(a.value #>> '{}') END,
	', ' ORDER BY o.n, a.n))
FROM unnest(objects) WITH ORDINALITY AS o (arguments, n), json_each(o.arguments) WITH ORDINALITY AS a (key, value, n)
WHERE json_typeof(a.value) <> 'null' OR a.key = 'handler';
$$;

/*
 * The current name of the handler of each subscription that the caller owns.  The handler may have been renamed.  If it
 * was dropped, its successor has the same signature, or takes the row.  A statement that names a function accepts it,
 * so skip the functions that a delivery would refuse because of their owner.  tables.sql explains the order of names.
 */
CREATE OR REPLACE VIEW ruststream_internal.own_handler WITH (security_barrier) AS
SELECT s.id AS subscription_id, coalesce(p.oid::regprocedure::text, k.signatures[1]) AS handler,
	s.handler <> '' AND p.oid IS NULL AS is_missing
FROM ruststream_internal.subscription AS s
	JOIN ruststream_internal.visible_subscription AS v ON v.id = s.id
	LEFT JOIN pg_class AS c ON c.oid = s.queue
	JOIN pg_database AS d ON d.datname = current_database()
	CROSS JOIN array_remove(CASE WHEN v.copied AND s.handler_oid <> 2
		THEN ARRAY[s.renamed_handler, nullif(s.handler, '')]
		ELSE ARRAY[nullif(s.handler, ''), s.renamed_handler] END, NULL) AS k (signatures)
	CROSS JOIN LATERAL (SELECT coalesce(
		(SELECT f.oid FROM pg_proc AS f WHERE f.oid = s.handler_oid AND NOT v.copied),
		(SELECT f.oid
		 FROM unnest(k.signatures) WITH ORDINALITY AS g (signature, place), parse_ident(g.signature, false) AS n (part),
			pg_proc AS f JOIN pg_namespace AS o ON o.oid = f.pronamespace,
			LATERAL (SELECT g.signature IN (f.oid::regprocedure::text,
				(pg_identify_object(f.tableoid, f.oid, 0)).identity)) AS e (is_same)
		 WHERE o.nspname = n.part[1]::name AND f.proname = n.part[2]::name
			AND (e.is_same OR f.proargtypes[0] = c.reltype)
			AND (pg_get_userbyid(f.proowner) = v.owner
				OR f.proowner = s.handler_owner AND ruststream_internal.is_here(d.oid, s.tableoid, s.system_identifier)
				OR EXISTS (SELECT FROM pg_roles AS r WHERE r.rolsuper AND pg_has_role(f.proowner, r.oid, 'MEMBER')))
		 ORDER BY g.place, e.is_same DESC LIMIT 1))) AS p (oid)
WHERE v.is_own AND (c.oid IS NOT NULL OR s.queue IS NULL);
