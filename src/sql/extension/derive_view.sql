/*
 * Find out what the view of a derived table reads, and refuse a view whose result can change without a write.
 *
 * These functions read only the catalog, and lock nothing.  They search the text of the view's stored query tree.
 *  pg_depend is not enough, because it omits built-in functions and whole rows.
 * A name cannot imitate a field of that text, because its spaces are escaped.
 */

-- Return the stored query tree of a view, or NULL for another relation.
CREATE OR REPLACE FUNCTION ruststream_internal.query_tree(view oid)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT r.ev_action::text FROM pg_rewrite AS r JOIN pg_class AS c ON c.oid = r.ev_class
		WHERE r.ev_class = view AND r.rulename = '_RETURN' AND c.relkind = 'v');
END $$;

-- Return the stored expressions that run for a view or a function without being a function's body: the query, or the default arguments.
CREATE OR REPLACE FUNCTION ruststream_internal.tree_of_part(catalog regclass, id oid)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN CASE catalog WHEN 'pg_class'::regclass THEN ruststream_internal.query_tree(id)
		WHEN 'pg_proc'::regclass THEN (SELECT f.proargdefaults::text FROM pg_proc AS f WHERE f.oid = id) END;
END $$;

-- Return a view, and the relations, functions and operators below it.  is_direct is false for those that only a function calls.
CREATE OR REPLACE FUNCTION ruststream_internal.view_parts(view oid)
RETURNS TABLE (catalog regclass, id oid, is_direct boolean)
LANGUAGE plpgsql STABLE ROWS 10
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN QUERY WITH RECURSIVE part (catalog, id, is_direct) AS (
		SELECT 'pg_class'::regclass, view, true
		UNION
		SELECT n.catalog, n.id, p.is_direct AND n.is_direct FROM part AS p, LATERAL (
			SELECT CASE m[1] WHEN 'relid' THEN 'pg_class'::regclass ELSE 'pg_proc'::regclass END, m[2]::oid, true
			FROM regexp_matches(ruststream_internal.tree_of_part(p.catalog, p.id), ' :(relid|funcid|opfuncid|aggfnoid|winfnoid) ([1-9][0-9]*)', 'g') AS m
			UNION ALL
			SELECT d.refclassid::regclass, d.refobjid, true FROM pg_rewrite AS r JOIN pg_depend AS d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
			WHERE p.catalog = 'pg_class'::regclass AND r.ev_class = p.id AND r.rulename = '_RETURN' AND d.refclassid = 'pg_operator'::regclass
			UNION ALL
			SELECT d.refclassid::regclass, d.refobjid, p.catalog = 'pg_operator'::regclass OR EXISTS (SELECT FROM pg_aggregate AS a WHERE a.aggfnoid = p.id)
			FROM pg_depend AS d WHERE p.catalog <> 'pg_class'::regclass AND d.classid = p.catalog AND d.objid = p.id
				AND d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)
				-- The estimators of an operator do not affect a result.
				AND NOT EXISTS (SELECT FROM pg_operator AS o WHERE o.oid = p.id AND d.refobjid IN (o.oprrest, o.oprjoin))) AS n (catalog, id, is_direct))
	SELECT p.catalog, p.id, bool_or(p.is_direct) FROM part AS p GROUP BY 1, 2 ORDER BY 1, 2;
END $$;

-- Return the relations that a view reads through all nested views, the view that names each, and the numbers of the columns; 0 is the whole row.
CREATE OR REPLACE FUNCTION ruststream_internal.view_reads(view oid)
RETURNS TABLE (relation regclass, reader oid, numbers smallint[])
LANGUAGE plpgsql STABLE ROWS 10
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- selectedCols adds 7 to each number, to make room for the system columns.
	RETURN QUERY SELECT c.oid::regclass, p.id, ARRAY(SELECT (n::integer - 7)::smallint FROM string_to_table(trim(m[2]), ' ') AS n)
		FROM ruststream_internal.view_parts(view) AS p
			CROSS JOIN regexp_matches(ruststream_internal.query_tree(p.id), ' :relid ([0-9]+) [^{}]*:selectedCols [(]b([ 0-9]*)', 'g') AS m
			JOIN pg_class AS c ON c.oid = m[1]::oid
		WHERE p.catalog = 'pg_class'::regclass AND c.relkind <> 'v';
END $$;

-- Return the tables of a view, and the columns to watch; NULL: all.  A trigger sees only the inputs of a virtual generated column.
CREATE OR REPLACE FUNCTION ruststream_internal.view_tables(view oid)
RETURNS TABLE (relation regclass, watched name[])
LANGUAGE plpgsql STABLE ROWS 10
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN QUERY SELECT t.relation, CASE WHEN (0 = ANY (t.numbers)) IS NOT TRUE THEN ARRAY(
			SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = t.relation AND (a.attnum = ANY (t.numbers) OR a.attnum IN (
				SELECT d.refobjsubid FROM pg_attribute AS g JOIN pg_attrdef AS e ON e.adrelid = g.attrelid AND e.adnum = g.attnum
					JOIN pg_depend AS d ON d.classid = 'pg_attrdef'::regclass AND d.objid = e.oid AND d.refobjid = g.attrelid
				WHERE g.attrelid = t.relation AND g.attnum = ANY (t.numbers) AND g.attgenerated = 'v'))
			ORDER BY a.attnum) END
		FROM (SELECT r.relation, array_agg(n) AS numbers FROM ruststream_internal.view_reads(view) AS r LEFT JOIN unnest(r.numbers) AS n ON true GROUP BY 1) AS t
		ORDER BY t.relation::oid;
END $$;

-- Return the types of a view's values that are not built in, with their elements, base types and fields.
CREATE OR REPLACE FUNCTION ruststream_internal.view_types(view oid)
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream_internal.with_inner_types(ARRAY(SELECT m[1]::oid FROM ruststream_internal.view_parts(view) AS p,
		regexp_matches(ruststream_internal.tree_of_part(p.catalog, p.id), ' :[a-z_]*type(?:id)? ([0-9]{5,})', 'g') AS m));
END $$;

-- Return the relations whose DDL can change the view of a subscription: its tables, its nested views, and those that define its row types.
CREATE OR REPLACE FUNCTION ruststream_internal.view_relations(subscription_id integer)
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	view pg_catalog.oid := (ruststream_internal.log_derived(subscription_id)).view;
BEGIN
	IF view IS NULL THEN
		RETURN '{}';
	END IF;
	RETURN ARRAY(SELECT p.id FROM ruststream_internal.view_parts(view) AS p WHERE p.catalog = 'pg_class'::regclass
		UNION SELECT t.typrelid FROM pg_type AS t WHERE t.oid = ANY ((SELECT ruststream_internal.view_types(view))::oid[]) AND t.typrelid <> 0);
END $$;

-- Return the names of a relation's columns, in their order.
CREATE OR REPLACE FUNCTION ruststream_internal.columns_of(relation oid)
RETURNS name[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY(SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum);
$$;

-- Return a number that changes if DDL may have made a target differ from its view.  The names of a whole row's columns can be a part of a value.
CREATE OR REPLACE FUNCTION ruststream_internal.view_shape(d ruststream_internal.derived)
RETURNS bigint
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	columns pg_catalog.name[] := ruststream_internal.columns_of(d.view);
	types pg_catalog.oid[] := ruststream_internal.view_types(d.view);
BEGIN
	RETURN hashtextextended(concat(columns,
		ARRAY(SELECT CASE p.catalog WHEN 'pg_class'::regclass
				THEN regexp_replace(ruststream_internal.query_tree(p.id), ' :[a-z_]*(location|_len|_start|_end) -?[0-9]+', '', 'g')
				ELSE (SELECT concat(f.prosrc, f.probin, f.prosqlbody, f.proconfig, f.proisstrict, f.proargdefaults, (SELECT a FROM pg_aggregate AS a WHERE a.aggfnoid = f.oid))
					FROM pg_proc AS f WHERE f.oid = p.id AND f.oid >= 16384) END
			FROM ruststream_internal.view_parts(d.view) AS p),
		ARRAY(SELECT ruststream_internal.columns_of(r.relation)::text FROM ruststream_internal.view_reads(d.view) AS r WHERE 0 = ANY (r.numbers)),
		ARRAY(SELECT (a.attname, a.atttypid) FROM pg_type AS t JOIN pg_attribute AS a ON a.attrelid = t.typrelid WHERE t.oid = ANY (types) ORDER BY t.oid, a.attnum),
		-- The shape of a source has the labels of its columns, and can tell that a new label changes nothing.
		ARRAY(SELECT e.enumlabel FROM pg_enum AS e WHERE e.enumtypid = ANY (types) AND e.enumtypid NOT IN (
			SELECT a.atttypid FROM ruststream_internal.view_reads(d.view) AS r JOIN pg_attribute AS a ON a.attrelid = r.relation AND a.attnum = ANY (r.numbers)) ORDER BY e.oid),
		-- The key query for an IN may rely on NOT NULL, but an old row that waits may be from before that constraint.
		ARRAY(SELECT (a.attrelid, a.attnum) FROM ruststream_internal.view_reads(d.view) AS r JOIN pg_attribute AS a ON a.attrelid = r.relation AND a.attnum = ANY (r.numbers)
			WHERE a.attnotnull AND NOT EXISTS (SELECT FROM pg_constraint AS k WHERE k.conrelid = a.attrelid AND k.contype = 'n' AND k.conkey[1] = a.attnum AND NOT k.convalidated)
				AND (SELECT bool_or(ruststream_internal.query_tree(p.id) LIKE '% :subLinkType 2 %') FROM ruststream_internal.view_parts(d.view) AS p)
			ORDER BY a.attrelid, a.attnum),
		ARRAY(SELECT (a.attname, a.attnum, a.atttypid) FROM pg_attribute AS a WHERE a.attrelid = d.target AND a.attname = ANY (columns) ORDER BY a.attnum),
		-- A partition has another root as soon as DETACH CONCURRENTLY hides its rows.
		ARRAY(SELECT (c.relfilenode, pg_partition_root(c.oid)::oid) FROM pg_class AS c WHERE c.oid = ANY (ruststream_internal.tree(d.target)) ORDER BY c.oid)) COLLATE "C", 0);
END $$;

-- Return why the result of a view can change without a change of its tables' rows, and the way out.  Return no row if it cannot.
CREATE OR REPLACE FUNCTION ruststream_internal.view_problems(view oid, owner oid)
RETURNS TABLE (reason text, hint text)
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	store CONSTANT pg_catalog.text := 'Store that value in a table and join it, or use it in a second view on top of the derived table.';
	-- The built-in stable functions that read the clock, the session or the catalog.  The others read only settings, which runs fix.
	outside CONSTANT pg_catalog.text := '^(now|(transaction|statement)_timestamp|current_.*|(session|system)_user|getpgusername|version|inet_(client|server)_.*'
		'|pg_(?!input_|collation_for|column_size).*|has_.*|txid_.*|mxid_age|row_security_active|.*_description|format_type|oidvectortypes|(to_)?reg(class|type|proc|role|namespace|oper|collation).*'
		'|.*_to_xml.*|enum_(range|first|last))$';
BEGIN
	RETURN QUERY SELECT CASE
			WHEN f.provolatile = 'v' THEN format('It calls function %s, which is volatile.', f.oid::regprocedure)
			WHEN f.oid < 16384 THEN format('It calls function %s, which reads the clock, the session or the catalog.', f.oid::regprocedure)
			ELSE format('It calls function %s, which is not immutable, so it may read tables.', f.oid::regprocedure) END,
		CASE WHEN f.oid < 16384 THEN store
			ELSE 'Move the function''s query into the view. If its result depends only on its arguments, declare it IMMUTABLE, or call it through such a function.' END
		FROM ruststream_internal.view_parts(view) AS p JOIN pg_proc AS f ON f.oid = p.id
		WHERE p.catalog = 'pg_proc'::regclass AND p.is_direct AND f.provolatile <> 'i'
			AND (f.provolatile = 'v' OR f.oid >= 16384 OR f.proname ~ outside OR f.proname = 'age' AND f.pronargs = 1
				-- A time without a date gets today's offset.
				OR f.oid IN ('timetz(time)'::regprocedure, 'timezone(text, timetz)'::regprocedure));
	RETURN QUERY SELECT format('It calls function %s, which reads a table.', f.oid::regprocedure), 'Move the function''s query into the view.'
		FROM ruststream_internal.view_parts(view) AS p JOIN pg_proc AS f ON f.oid = p.id WHERE p.catalog = 'pg_proc'::regclass AND f.prosqlbody::text ~ ' :relid [1-9]';
	RETURN QUERY SELECT k.reason, k.hint FROM ruststream_internal.view_parts(view) AS p, ruststream_internal.tree_of_part(p.catalog, p.id) AS t (tree), (VALUES
			('[{]SQLVALUEFUNCTION :op ', 'It uses a value like CURRENT_DATE or CURRENT_USER.', store),
			('[{]COERCEVIAIO :arg [{]CONST [^{}]*[}] :resulttype (1082|1083|1114|1184|1266) ', 'It converts a text like ''now'' to a date or a time.',
				'Write a fixed date without a cast to text. For the clock, use a second view on top of the derived table.'),
			(' :(var|const|result)type (24|220[2-9]|221[01]|4089|409[067]|419[12]) ', 'It uses a type like regclass, whose text comes from the catalog.',
				'Store the name as text.'),
			(' :tablesample [{]', 'It uses TABLESAMPLE.', 'Select the rows by a hash of their key instead.'),
			(' :hasForUpdate true', 'It locks rows.', 'Remove FOR UPDATE or FOR SHARE.')) AS k (mark, reason, hint)
		WHERE p.is_direct AND t.tree ~ k.mark;
	RETURN QUERY SELECT format(k.reason, r.relation), k.hint
		FROM ruststream_internal.view_reads(view) AS r JOIN pg_class AS c ON c.oid = r.relation JOIN pg_class AS v ON v.oid = r.reader
			JOIN pg_roles AS u ON u.oid = CASE WHEN EXISTS (SELECT FROM pg_options_to_table(v.reloptions) AS o
				WHERE CASE o.option_name WHEN 'security_invoker' THEN o.option_value::boolean END) THEN owner ELSE v.relowner END,
			LATERAL (VALUES
				(c.oid < 16384, 'It reads the catalog %s.', 'Copy the rows that you need into a table.'),
				(c.relkind = 'm', 'It reads the materialized view %s, whose refresh fires no trigger.', 'Read its query instead, or replace it by a derived table.'),
				(c.relkind IN ('f', 'S'), 'It reads %s, whose changes fire no trigger here.', 'Copy the rows that you need into a table.'),
				(0 > ANY (r.numbers), 'It reads a system column of table %s.', 'Use ordinary columns.'),
				(c.relrowsecurity AND NOT (u.rolsuper OR u.rolbypassrls) AND (c.relforcerowsecurity OR NOT pg_has_role(u.oid, c.relowner, 'USAGE')),
					'Row-level security hides rows of table %s from it.',
					'Let the owner of the table own the view, without FORCE ROW LEVEL SECURITY. Put the policies on the derived table.')) AS k (applies, reason, hint)
		WHERE k.applies;
END $$;

-- Raise an error unless a subscription of this owner can keep the target equal to the view.
CREATE OR REPLACE FUNCTION ruststream_internal.check_view(view regclass, target regclass, owner oid)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	role pg_catalog.name := pg_get_userbyid(owner);
	tables pg_catalog.oid[] := ARRAY(SELECT DISTINCT r.relation FROM ruststream_internal.view_reads(view) AS r);
	bad pg_catalog.record;
BEGIN
	IF ruststream_internal.query_tree(view) IS NULL THEN
		RAISE undefined_table USING MESSAGE = format('the view of derived table %s was dropped', target),
			HINT = 'Create the view again, and repeat the call of ruststream.derive.';
	END IF;
	FOR bad IN SELECT * FROM ruststream_internal.view_problems(view, owner) LOOP
		RAISE feature_not_supported USING MESSAGE = format('view %s can change without a write to its tables: %s', view, lower(left(bad.reason, 1)) || rtrim(substr(bad.reason, 2), '.')),
			HINT = bad.hint;
	END LOOP;
	IF tables = '{}' THEN
		RAISE feature_not_supported USING MESSAGE = format('view %s reads no table', view), HINT = 'Use CREATE TABLE AS for constant rows.';
	ELSIF (SELECT c.relpersistence FROM pg_class AS c WHERE c.oid = view) = 't' THEN
		RAISE wrong_object_type USING MESSAGE = 'the view of a derived table cannot be temporary', HINT = 'Use a permanent view, which workers can read.';
	ELSIF NOT has_table_privilege(owner, view, 'SELECT') THEN
		RAISE insufficient_privilege USING MESSAGE = format('role "%s" may not read view %s', role, view), HINT = format('Run GRANT SELECT ON %s TO %I.', view, role);
	END IF;
	PERFORM ruststream_internal.check_table(owner, t) FROM unnest(tables || target::oid) AS t WHERE t IS NOT NULL;
	FOR bad IN SELECT t::regclass AS whole, p::regclass AS part FROM unnest(tables) AS t, unnest((ruststream_internal.tree(t))[2:]) AS p WHERE p = ANY (tables) LOOP
		RAISE feature_not_supported USING MESSAGE = format('view %s reads both table %s and its partition %s', view, bad.whole, bad.part),
			HINT = 'Read only the partitioned table, with a condition for the partition.';
	END LOOP;

	-- The owner of the view, or of a view below it, can replace it.
	FOR bad IN SELECT c.oid::regclass AS view, c.relowner::regrole AS owner
		FROM ruststream_internal.view_parts(view) AS p JOIN pg_class AS c ON p.catalog = c.tableoid AND c.oid = p.id
		WHERE c.relkind = 'v' AND (SELECT bool_or(pg_has_role($3, r.oid, 'MEMBER'))
			AND NOT bool_or(pg_has_role(c.relowner, r.oid, 'MEMBER')) FROM pg_roles AS r WHERE r.rolsuper)
	LOOP
		RAISE insufficient_privilege USING MESSAGE = 'the code of an ordinary role must not run as a superuser',
			DETAIL = format('Role %I is or can become a superuser, but view %s belongs to %s.',
				role, bad.view, bad.owner),
			HINT = 'Let one role own the views and tables. Unsubscribe if the derived table exists, and repeat the call.';
	END LOOP;
END $$;

-- Raise an error with a hint if a subscription is that of a derived table, and cannot keep it equal.  This is a part of log_check.
CREATE OR REPLACE FUNCTION ruststream_internal.check_derived(u ruststream_internal.subscription)
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	d ruststream_internal.derived := (SELECT o FROM ruststream_internal.derived AS o WHERE o.subscription_id = u.id);
	other pg_catalog.regclass;
BEGIN
	IF d.target IS NULL THEN
		RETURN;
	END IF;
	PERFORM ruststream_internal.check_view(d.view, d.target, ruststream_internal.owner_of(u));
	IF u.id = ANY (ruststream_internal.upstream(u.id)) THEN
		RAISE invalid_recursion USING MESSAGE = format('table %s would be derived from itself', d.target),
			HINT = format('Change view %s, so that it reads neither that table nor one that is derived from it.', d.view);
	ELSIF u.handler_oid <> 'ruststream_internal.derived_table(text[])'::regprocedure THEN
		RAISE invalid_parameter_value USING MESSAGE = format('subscription "%s" cannot have a handler', u.name), HINT = 'Repeat the call of ruststream.derive.';
	END IF;
	FOR other IN SELECT o.target FROM ruststream_internal.derived_with(d.target) AS o WHERE o.target <> d.target LOOP
		RAISE duplicate_object USING MESSAGE = format('table %s shares rows with derived table %s', d.target, other),
			HINT = 'Derive either a partitioned table or its partitions.';
	END LOOP;
END $$;

-- If DDL may have made a target differ from its view, ask for all keys.  This is a part of log_follow.
CREATE OR REPLACE FUNCTION ruststream_internal.follow_shape(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	now bigint := (SELECT ruststream_internal.view_shape(d) FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1);
BEGIN
	-- Even an UPDATE of no rows would make the workers load their subscriptions again.
	IF EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1 AND d.shape IS DISTINCT FROM now) THEN
		UPDATE ruststream_internal.derived AS d SET shape = now, version = d.version + 1 WHERE d.subscription_id = $1 AND d.shape IS DISTINCT FROM now;
		PERFORM ruststream_internal.log_refresh($1, NULL) WHERE FOUND;
	END IF;
END $$;
