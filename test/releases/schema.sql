-- Describe each object of either edition, apart from the order of a table's columns.
WITH object (class, id) AS (
	SELECT d.classid, d.objid
	FROM pg_extension AS e JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (e.tableoid, e.oid)
	WHERE d.deptype = 'e' AND e.extname ~ '^ruststream'
	UNION
	SELECT n.tableoid, n.oid FROM pg_namespace AS n WHERE n.nspname ~ '^ruststream'
	UNION
	SELECT d.classid, d.objid
	FROM pg_namespace AS n JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (n.tableoid, n.oid)
	WHERE n.nspname ~ '^ruststream' AND d.deptype = 'n')
SELECT concat_ws(E'\n', pg_describe_object(o.class, o.id, 0), m.definition, 'owner: ' || m.owner::regrole,
	'comment: ' || obj_description(o.id, o.class::regclass::text),
	'privileges: ' || ARRAY(SELECT a::text FROM unnest(m.acl) AS a ORDER BY 1)::text,
	-- pg_dump writes only the differences from these.
	'initial privileges: ' || ARRAY(SELECT concat(i.objsubid, ' ', a) FROM pg_init_privs AS i, unnest(i.initprivs) AS a
		WHERE (i.classoid, i.objoid) = (o.class, o.id) AND a::text !~ ('^' || m.owner::regrole || '=') ORDER BY 1)::text,
	'extension: ' || (SELECT e.extname FROM pg_depend AS d JOIN pg_extension AS e ON e.oid = d.refobjid
		WHERE (d.classid, d.objid, d.deptype) = (o.class, o.id, 'e')))
FROM object AS o LEFT JOIN LATERAL (
	SELECT pg_get_functiondef(p.oid), p.proowner, coalesce(p.proacl, acldefault('f', p.proowner))
	FROM pg_proc AS p WHERE (p.tableoid, p.oid) = (o.class, o.id)
	UNION ALL
	SELECT concat_ws(E'\n', c.relkind, c.relpersistence, c.relrowsecurity, c.reloptions::text, c.relreplident,
			(SELECT string_agg(concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod), a.attcollation::regcollation,
					a.attnotnull, a.attidentity, a.attstorage, a.attstattarget, pg_get_expr(f.adbin, f.adrelid), a.attacl,
					col_description(c.oid, a.attnum)), E'\n' ORDER BY a.attname)
				FROM pg_attribute AS a LEFT JOIN pg_attrdef AS f ON (f.adrelid, f.adnum) = (a.attrelid, a.attnum)
				WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped),
			(SELECT string_agg(concat_ws(' ', k.conname, pg_get_constraintdef(k.oid)), E'\n' ORDER BY k.conname)
				FROM pg_constraint AS k WHERE k.conrelid = c.oid),
			(SELECT string_agg(pg_get_indexdef(i.indexrelid), E'\n' ORDER BY i.indexrelid::regclass::text)
				FROM pg_index AS i WHERE i.indrelid = c.oid),
			(SELECT string_agg(concat_ws(' ', pg_get_triggerdef(t.oid), t.tgenabled,
					(SELECT count(*) FROM pg_depend AS d WHERE (d.classid, d.objid, d.deptype) = (t.tableoid, t.oid, 'x'))),
					E'\n' ORDER BY t.tgname)
				FROM pg_trigger AS t WHERE t.tgrelid = c.oid AND NOT t.tgisinternal),
			(SELECT string_agg(concat_ws(' ', p.polname, p.polcmd, p.polroles::regrole[], pg_get_expr(p.polqual, c.oid),
					pg_get_expr(p.polwithcheck, c.oid)), E'\n' ORDER BY p.polname)
				FROM pg_policy AS p WHERE p.polrelid = c.oid),
			CASE WHEN c.relkind = 'v' THEN pg_get_viewdef(c.oid) END,
			(SELECT concat_ws(' ', 'dumped', e.extcondition[array_position(e.extconfig, c.oid)])
				FROM pg_extension AS e WHERE c.oid = ANY (e.extconfig))),
		c.relowner, coalesce(c.relacl, acldefault(CASE c.relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", c.relowner))
	FROM pg_class AS c WHERE (c.tableoid, c.oid) = (o.class, o.id)
	UNION ALL
	-- Functions build the values of composite types by position, so here the order counts.
	SELECT concat_ws(' ', t.typtype, nullif(t.typbasetype, 0)::regtype,
			(SELECT string_agg(l.enumlabel, ',' ORDER BY l.enumsortorder) FROM pg_enum AS l WHERE l.enumtypid = t.oid),
			(SELECT string_agg(concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod)), ',' ORDER BY a.attnum)
				FROM pg_attribute AS a JOIN pg_class AS c ON c.oid = a.attrelid
				WHERE c.oid = t.typrelid AND c.relkind = 'c' AND NOT a.attisdropped)),
		t.typowner, coalesce(t.typacl, acldefault('T', t.typowner))
	FROM pg_type AS t WHERE (t.tableoid, t.oid) = (o.class, o.id)
	UNION ALL
	SELECT concat_ws(' ', t.evtevent, t.evtfoid::regprocedure, t.evtenabled, t.evttags), t.evtowner, NULL
	FROM pg_event_trigger AS t WHERE (t.tableoid, t.oid) = (o.class, o.id)
	UNION ALL
	SELECT NULL, n.nspowner, coalesce(n.nspacl, acldefault('n', n.nspowner))
	FROM pg_namespace AS n WHERE (n.tableoid, n.oid) = (o.class, o.id)
) AS m (definition, owner, acl) ON true
-- The plain edition generates functions for each subscription, and derive creates partial aggregates.
WHERE (pg_identify_object(o.class, o.id, 0)).identity !~ '^[\w.]+_[0-9]+\M'
ORDER BY pg_describe_object(o.class, o.id, 0) COLLATE "C";
