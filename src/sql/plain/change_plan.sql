/*
 * Build the statements with which the runs of on_change find keys and call the function.
 *
 * These statements run with the subscription's search path, so they qualify all names.  They get rows and keys as an
 * array of "items".  An item is the text of an array that has the texts of the columns.
 *
 * In the files of on_change, a function without a SET clause relies on that of its caller.
 */

-- Read a text with the input function of the result's type.  PL/pgSQL uses it, because no cast from cstring can exist.
CREATE OR REPLACE FUNCTION ruststream_internal.parse(value text, INOUT result anyelement)
RETURNS anyelement
LANGUAGE plpgsql STABLE COST 5
AS $$
BEGIN
	result := pg_catalog.textout(value);
END $$;

-- Return an expression for a column of an item.  A type with a schema can have a cast that returns another value.
CREATE OR REPLACE FUNCTION ruststream_internal.typed(number bigint, type text)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT format(CASE WHEN type LIKE '%.%' THEN 'ruststream_internal.parse(v.c[%s], NULL::%s)' ELSE 'v.c[%s]::%s' END,
	number, type);
$$;

-- Return a query that evaluates such expressions for each item in a parameter.
CREATE OR REPLACE FUNCTION ruststream_internal.unpack(expressions text, parameter text DEFAULT '$1')
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT format('SELECT %s FROM (SELECT i::pg_catalog.text[] FROM pg_catalog.unnest(%s) AS i OFFSET 0) AS v (c)',
	expressions, parameter);
$$;

-- Return a list with one part per element.  In "pattern", %1$s is the number of the element, and %2$s is its text.
CREATE OR REPLACE FUNCTION ruststream_internal.list(pattern text, elements text[])
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT string_agg(format(pattern, e.n, e.text), ', ') FROM unnest(elements) WITH ORDINALITY AS e (text, n));
END $$;

-- Return a FROM item q for a user's query.  "changed" is the query of that name, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.wrap_query(changed text, query text)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT format(E'(%s SELECT * FROM (%s\n) AS key_query) AS q',
	'WITH changed AS NOT MATERIALIZED (' || changed || ')', query);
$$;

-- Return the objects that our statements about a function and its tables may name, with their present names.
CREATE OR REPLACE FUNCTION ruststream_internal.objects_of(function oid, tables oid[])
RETURNS ruststream_internal.named_objects
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	named ruststream_internal.named_objects;
BEGIN
	SELECT tables, function, array_agg(DISTINCT a.attcollation) FILTER (WHERE a.attcollation >= 16384),
		ruststream_internal.with_inner_types(array_agg(a.atttypid)
			|| ARRAY(SELECT unnest(p.proargtypes) FROM pg_proc AS p WHERE p.oid = function))
		INTO named.tables, named.function, named.collations, named.types
		FROM pg_attribute AS a WHERE a.attrelid = ANY (tables);
	named.names := concat(named.tables, named.function, named.types, named.collations);
	RETURN named;
END $$;

-- Raise a transient error if one of these objects has lost its name.  Only C can check a statement after it was parsed.
CREATE OR REPLACE FUNCTION ruststream_internal.require_names(named ruststream_internal.named_objects)
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	IF concat(named.tables, named.function, named.types, named.collations) <> named.names THEN
		RAISE serialization_failure USING MESSAGE = 'a name has changed its meaning', HINT = 'Repeat the transaction.',
			DETAIL = 'An object or its schema was renamed or replaced during the run.';
	END IF;
END $$;

/*
 * Execute a query with a plan's search path, and return its only column.  The query can read $1 and $2.
 * A cursor refuses several statements.  row_security turns hidden rows into an error.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fetch(plan ruststream_internal.plan, query text,
	items text[] DEFAULT NULL, others text[] DEFAULT NULL)
RETURNS SETOF text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET row_security = off
SET jit = off
AS $$
DECLARE
	result pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.require_names(plan.named);
	PERFORM set_config('search_path', coalesce(plan.settings ->> 'search_path', ''), true);
	FOR result IN EXECUTE query USING items, others LOOP
		RETURN NEXT result;
	END LOOP;
END $$;

-- Return a query for the distinct keys in the FROM item q, as sorted items.
CREATE OR REPLACE FUNCTION ruststream_internal.keys_in(plan ruststream_internal.plan, q text)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN format('SELECT ARRAY[%s]::pg_catalog.text FROM (SELECT DISTINCT %s FROM %s (%4$s) ORDER BY %4$s) AS k
		WHERE ROW(%4$s) IS NOT NULL',
		ruststream_internal.list(CASE
			WHEN current_setting('DateStyle') NOT LIKE 'ISO%' OR current_setting('IntervalStyle') <> 'postgres'
				OR current_setting('extra_float_digits')::integer <= 0 THEN 'ruststream_internal.portable_text(c%s)'
			-- A type that is not built in can have a cast to text that its input function cannot read.
			WHEN plan.key_types::text LIKE '%.%' THEN 'pg_catalog.concat(c%s)'
			ELSE 'c%s::pg_catalog.text' END, plan.key_types),
		ruststream_internal.list('c%1$s::%2$s', plan.key_types), q, ruststream_internal.list('c%s', plan.key_types));
END $$;

-- Return a text that changes with a subscription's function, settings and key queries.
CREATE OR REPLACE FUNCTION ruststream_internal.plan_version(id integer)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT concat(s.handler_oid, s.settings, ARRAY(
			SELECT (o.id, o.key_query) FROM ruststream_internal.source AS o WHERE o.subscription_id = $1 ORDER BY o.id))
		FROM ruststream_internal.subscription AS s WHERE s.id = $1);
END $$;

-- Check a subscription's settings and privileges, and return the part of its plan that is about its function.
CREATE OR REPLACE FUNCTION ruststream_internal.plan_call(id integer)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql
AS $$
DECLARE
	plan ruststream_internal.plan;
	f pg_catalog.pg_proc;
	declared pg_catalog.text[];
BEGIN
	plan.subscription_id := id;
	plan.version := ruststream_internal.plan_version(id);
	plan.settings := (SELECT s.settings FROM ruststream_internal.subscription AS s WHERE s.id = $1);
	SELECT p.* INTO f FROM ruststream_internal.function_of(id) AS o JOIN pg_proc AS p ON p.oid = o;
	plan.named := ruststream_internal.objects_of(f.oid, NULL);
	SELECT bool_and(t.typcategory = 'A'), array_agg(format_type(t.oid, -1) ORDER BY a.n),
		array_agg(k.type ORDER BY a.n),
		string_agg(format('%s AS c%s', ruststream_internal.typed(a.n, k.type), a.n), ', ' ORDER BY a.n)
		INTO plan.takes_arrays, declared, plan.key_types, plan.key
		FROM unnest(f.proargtypes::oid[], ruststream_internal.key_types_of(f.oid)::oid[])
				WITH ORDINALITY AS a (type, key_type, n)
			JOIN pg_type AS t ON t.oid = a.type, format_type(a.key_type, -1) AS k (type);
	-- The keys are sorted, so that concurrent transactions tend to lock rows in the same order.  A key that waited for
	-- a former function may lack a column.
	plan.call := format(
		'SELECT %s.%I(%s) FROM (SELECT DISTINCT * FROM (%s) AS k WHERE ROW(k.*) IS NOT NULL ORDER BY %s) AS k %s',
		f.pronamespace::regnamespace, f.proname,
		ruststream_internal.list(
			CASE WHEN plan.takes_arrays THEN 'pg_catalog.array_agg(k.c%s)::%s' ELSE 'k.c%s::%s' END, declared),
		ruststream_internal.unpack(plan.key), ruststream_internal.list('%s', declared),
		CASE WHEN plan.takes_arrays THEN 'HAVING pg_catalog.count(*) OPERATOR(pg_catalog.>) 0' END);
	RETURN plan;
END $$;

/*
 * Return true for a domain whose values can reach another function or operator than those of its base type.  A key
 * query needs such a domain.  Temporary objects, which any role can create, are found only by qualified names.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_overloaded(type oid)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN ruststream_internal.base_type(type) <> type AND EXISTS (
		SELECT FROM pg_depend AS d
			LEFT JOIN pg_operator AS o
				ON d.classid = 'pg_operator'::regclass AND o.oid = d.objid AND type IN (o.oprleft, o.oprright)
			LEFT JOIN pg_proc AS f ON d.classid = 'pg_proc'::regclass AND f.oid = d.objid AND type = ANY (f.proargtypes)
		WHERE d.refclassid = 'pg_type'::regclass AND d.refobjid = type
			AND NOT starts_with(coalesce(o.oprnamespace, f.pronamespace)::regnamespace::text, 'pg_temp_')
			AND (o.oid IS NOT NULL OR EXISTS (
				SELECT FROM pg_proc AS g WHERE g.proname = f.proname AND g.proargtypes <> f.proargtypes
					AND NOT starts_with(g.pronamespace::regnamespace::text, 'pg_temp_'))));
END $$;

-- Check a subscription, and return its plan.  Raise an error with a hint if it cannot run.
CREATE OR REPLACE FUNCTION ruststream_internal.make_plan(id integer)
RETURNS ruststream_internal.plan
LANGUAGE plpgsql
AS $$
DECLARE
	plan ruststream_internal.plan := ruststream_internal.plan_call(id);
BEGIN
	PERFORM ruststream_internal.check_sources(id);
	SELECT array_agg(s.id), array_agg(s.relation), array_agg(coalesce(s.key_query, 'TABLE changed')),
		array_agg(coalesce(c.names, '*')), array_agg(ruststream_internal.unpack(c.typed))
		INTO plan.source_ids, plan.relations, plan.key_queries, plan.columns, plan.logged
		FROM ruststream_internal.source AS s, LATERAL (
			-- "changed" has all columns for a key query, but those that the query does not read are not recorded.
			SELECT string_agg(quote_ident(a.attname), ', '
					ORDER BY CASE WHEN s.key_query IS NULL THEN r.n END, a.attnum) AS names,
				string_agg(concat(
					CASE WHEN r.n IS NULL THEN 'NULL::' || t.base ELSE ruststream_internal.typed(r.n, t.base) END,
					CASE WHEN r.n IS NOT NULL AND s.key_query IS NOT NULL
						AND ruststream_internal.is_overloaded(a.atttypid) THEN '::' || format_type(a.atttypid, -1) END,
					' COLLATE ' || nullif(a.attcollation, 0)::regcollation, ' AS ', quote_ident(a.attname)),
					', ' ORDER BY a.attnum) AS typed
			FROM pg_attribute AS a
				LEFT JOIN unnest(s.recorded_numbers) WITH ORDINALITY AS r (number, n) ON r.number = a.attnum,
				format_type(ruststream_internal.base_type(a.atttypid), -1) AS t (base)
			WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped
				AND (s.key_query IS NOT NULL OR r.n IS NOT NULL)) AS c
		WHERE s.subscription_id = $1;
	plan.named := ruststream_internal.objects_of((plan.named).function, plan.relations);
	RETURN plan;
END $$;

/*
 * Return the query for the keys of items.  Without a source, they are keys.  If "is_whole", the query reads the source
 * or its partition instead.  Return NULL if that source or partition has been removed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.mapping(plan ruststream_internal.plan, source_id integer, part regclass,
	is_whole boolean)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	i integer := array_position(plan.source_ids, source_id);
BEGIN
	IF source_id IS NULL THEN
		RETURN ruststream_internal.keys_in(plan, format('(%s) AS q', ruststream_internal.unpack(plan.key)));
	ELSIF i IS NULL OR part IS NOT NULL AND part <> ALL (ruststream_internal.tree(plan.relations[i])) THEN
		RETURN NULL;
	END IF;
	-- A partition may order its columns differently, so name them all.
	RETURN ruststream_internal.keys_in(plan, ruststream_internal.wrap_query(
		CASE WHEN is_whole THEN format('SELECT %s FROM %s', plan.columns[i], coalesce(part, plan.relations[i]))
			ELSE plan.logged[i] END,
		plan.key_queries[i]));
END $$;

-- Change settings until the transaction ends, except search_path.  Return the former values of those that differed.
CREATE OR REPLACE FUNCTION ruststream_internal.apply_settings(settings jsonb, OUT former jsonb)
RETURNS jsonb
LANGUAGE plpgsql
AS $$
BEGIN
	SELECT jsonb_object_agg(s.key, current_setting(s.key)) INTO former
		FROM jsonb_each_text(settings - 'search_path') AS s WHERE s.value <> current_setting(s.key);
	IF former IS NOT NULL THEN
		PERFORM set_config(n, settings ->> n, true) FROM jsonb_object_keys(former) AS n;
	END IF;
END $$;
