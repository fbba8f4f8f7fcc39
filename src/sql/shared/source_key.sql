/*
 * Check that the key of a source, or the result of its key_query, fits the function of its subscription.
 */

-- Return the types of the key that a function takes, or NULL if it does not exist.
CREATE OR REPLACE FUNCTION ruststream_internal.key_types_of(function oid)
RETURNS regtype[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT array_agg(ruststream_internal.base_type(CASE t.typcategory WHEN 'A' THEN t.typelem ELSE t.oid END) ORDER BY a.n)
		FROM pg_proc AS p, unnest(p.proargtypes) WITH ORDINALITY AS a (type, n),
			LATERAL (SELECT * FROM pg_type AS o WHERE o.oid = (SELECT ruststream_internal.base_type(a.type))) AS t
		WHERE p.oid = function);
END $$;

-- Raise an error unless values of the given types and collations can be passed, as texts, for a key of the wanted types.
CREATE OR REPLACE FUNCTION ruststream_internal.check_types(subject text, given regtype[], collations oid[], wanted regtype[])
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	type pg_catalog.regtype;
	reason pg_catalog.text;
BEGIN
	IF cardinality(given) <> cardinality(wanted) THEN
		RAISE datatype_mismatch USING MESSAGE = format('%s has %s column(s), but needs %s', subject, cardinality(given), cardinality(wanted)),
			HINT = 'Give one column for each argument of the function, or for each column in the key of the derived table.';
	END IF;
	FOR i IN 1 .. coalesce(cardinality(wanted), 0) LOOP
		type := ruststream_internal.base_type(given[i]);
		reason := CASE
			WHEN EXISTS (SELECT FROM pg_type AS t WHERE t.oid = type AND t.typcategory = 'A') THEN 'An array cannot be a key, because it stands for a set of keys.'
			WHEN EXISTS (SELECT FROM pg_type AS t WHERE t.oid IN (type, wanted[i]) AND t.typnamespace = 'pg_catalog'::regnamespace AND t.typname ~ '^(money$|reg)') THEN
				'The text of such a value depends on the settings of the writer.'
			WHEN EXISTS (SELECT FROM pg_collation AS c WHERE c.oid = collations[i] AND NOT c.collisdeterministic) THEN
				'Its collation is not deterministic, so equal keys can have different texts.'
			WHEN type <> wanted[i] AND (type = 'real'::regtype
				OR NOT EXISTS (SELECT FROM pg_cast AS c WHERE c.castsource = type AND c.casttarget = wanted[i] AND c.castcontext = 'i'))
			THEN format('The function takes %s, and there is no exact implicit cast.', wanted[i]) END;
		IF reason IS NOT NULL THEN
			RAISE datatype_mismatch USING MESSAGE = format('column %s of %s cannot be passed to the function: it is of type %s', i, subject, given[i]),
				DETAIL = reason, HINT = 'Change the arguments of the function, or convert the column in a key_query.';
		END IF;
	END LOOP;
END $$;

-- Raise an error unless the key of a source fits a function.  This reads only the catalog, so it runs no code of the source's owner.
CREATE OR REPLACE FUNCTION ruststream_internal.check_fit(s ruststream_internal.source, function oid)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	collations pg_catalog.oid[];
BEGIN
	IF s.key_query IS NULL THEN
		SELECT array_agg(a.atttypid ORDER BY r.n), array_agg(a.attcollation ORDER BY r.n) INTO s.key_types, collations
			FROM unnest(s.recorded_numbers) WITH ORDINALITY AS r (number, n) JOIN pg_attribute AS a ON a.attrelid = s.relation AND a.attnum = r.number;
	END IF;
	PERFORM ruststream_internal.check_types(format('the key of table %s', s.relation), s.key_types, collations, ruststream_internal.key_types_of(function));
END $$;

-- Raise an error unless runs can sort and hash keys of these types.
CREATE OR REPLACE FUNCTION ruststream_internal.check_comparable(types regtype[])
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	type pg_catalog.regtype;
BEGIN
	FOREACH type IN ARRAY types LOOP
		PERFORM ruststream_internal.probe('pg_catalog, pg_temp',
			format('SELECT hash_record(ROW(NULL::%1$s)) ORDER BY NULL::%1$s', type),
			ruststream_internal.objects_of(NULL, NULL, ARRAY[type]));
	END LOOP;
EXCEPTION
	WHEN undefined_function THEN
		RAISE datatype_mismatch USING MESSAGE = format('a key cannot be of type %s', type),
			DETAIL = 'Its values cannot be sorted and hashed.', HINT = 'Use another key, or convert it in a key_query.';
END $$;

-- Refuse a superuser for a query about an ordinary role's subscription, because casts of that role's types can run its code.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_superuser(subscription_id integer)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	owner pg_catalog.name := (SELECT v.owner FROM ruststream_internal.visible_subscription AS v WHERE v.id = subscription_id);
BEGIN
	IF (SELECT bool_or(pg_has_role(r.oid, 'MEMBER')) AND NOT bool_or(pg_has_role(owner, r.oid, 'MEMBER')) FROM pg_roles AS r WHERE r.rolsuper) THEN
		RAISE insufficient_privilege USING MESSAGE = 'the code of an ordinary role must not run as a superuser',
			DETAIL = format('A query would run as the caller, with types or functions of role %I.', owner), HINT = format('Run SET ROLE %I first.', owner);
	END IF;
END $$;

-- Return those of these types that are not built in, with their elements, base types and fields.
CREATE OR REPLACE FUNCTION ruststream_internal.with_inner_types(types oid[])
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN ARRAY(WITH RECURSIVE used (id) AS (
			SELECT t FROM unnest(types) AS t WHERE t >= 16384
			UNION
			SELECT n.id FROM used AS u, LATERAL (SELECT unnest(ARRAY[t.typelem, t.typbasetype] || ARRAY(SELECT a.atttypid FROM pg_attribute AS a WHERE a.attrelid = t.typrelid)
				|| ARRAY(SELECT r.rngsubtype FROM pg_range AS r WHERE t.oid IN (r.rngtypid, r.rngmultitypid))) FROM pg_type AS t WHERE t.oid = u.id) AS n (id)
			WHERE n.id >= 16384)
		SELECT u.id FROM used AS u ORDER BY 1);
END $$;

-- Return the present names of these objects.
CREATE OR REPLACE FUNCTION ruststream_internal.names_of(named ruststream_internal.named_objects)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN concat(named.tables, named.functions, named.types, named.collations);
END $$;

-- Return the objects that our statements about a function, its tables and further types may name.
CREATE OR REPLACE FUNCTION ruststream_internal.objects_of(function oid, tables oid[], types oid[] DEFAULT NULL)
RETURNS ruststream_internal.named_objects
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	named ruststream_internal.named_objects;
BEGIN
	named.tables := tables;
	named.functions := ARRAY[function];
	SELECT types || array_agg(a.atttypid), array_agg(DISTINCT a.attcollation) FILTER (WHERE a.attcollation >= 16384)
		INTO types, named.collations FROM pg_attribute AS a WHERE a.attrelid = ANY (tables);
	named.types := ruststream_internal.with_inner_types(
		types || ARRAY(SELECT unnest(p.proargtypes) FROM pg_proc AS p WHERE p.oid = function));
	named.names := ruststream_internal.names_of(named);
	RETURN named;
END $$;

/*
 * Execute a query with the given search path, and return its only value.  "named" has the objects that it may name
 * outside a key_query, and $1 is "entries".  A cursor refuses several statements.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.probe(path text, statement text,
	named ruststream_internal.named_objects DEFAULT NULL, entries ruststream_internal.change[] DEFAULT '{}')
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET row_security = off
SET jit = off
AS $$
DECLARE
	result pg_catalog.text;
	rows pg_catalog.refcursor;
BEGIN
	PERFORM pg_catalog.set_config('search_path', path, true);
	rows := ruststream_internal.open_mapping(statement, entries, 0, 0, false, named);
	FETCH rows INTO result;
	CLOSE rows;
	RETURN result;
END $$;

-- Return a FROM item q for a user's query.  "changed" is the query of that name, or NULL.
-- src/backend/catalog/own_statement.c knows the user's part by its alias.
CREATE OR REPLACE FUNCTION ruststream_internal.wrap_query(changed text, query text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN format(E'(%s SELECT * FROM (%s\n) AS key_query) AS q',
		'WITH changed AS NOT MATERIALIZED (' || changed || ')', query);
END $$;

-- Raise an error unless a user's query returns the columns of the key.  Return their types.  The query is planned, but not run.
CREATE OR REPLACE FUNCTION ruststream_internal.check_key_query(plan ruststream_internal.plan, changed text, query text)
RETURNS regtype[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	path pg_catalog.text := plan.settings ->> 'search_path';
	nulls pg_catalog.text := format('(SELECT) AS one LEFT JOIN %s', ruststream_internal.wrap_query(changed, query));
	columns integer;
	types pg_catalog.oid[] := '{}';
	collations pg_catalog.oid[];
	message pg_catalog.text;
	hint pg_catalog.text;
BEGIN
	BEGIN
		columns := (SELECT count(*) FROM json_object_keys(
			ruststream_internal.probe(path,
				format('SELECT pg_catalog.row_to_json(r.*) FROM (SELECT q.* FROM %s ON false) AS r', nulls),
				plan.named)::json));
	EXCEPTION
		WHEN syntax_error_or_access_rule_violation OR feature_not_supported THEN
			GET STACKED DIAGNOSTICS message = MESSAGE_TEXT, hint = PG_EXCEPTION_HINT;
			RAISE USING ERRCODE = SQLSTATE, MESSAGE = 'key_query is not valid: ' || message,
				HINT = coalesce(nullif(hint, ''), 'Write one SELECT that returns the columns of the key, and changes nothing.');
	END;
	IF columns > 0 THEN
		nulls := format('%s (%s) ON false', nulls, ruststream_internal.list('c%s', columns));
		types := ruststream_internal.probe(path, format('SELECT ARRAY[%s] FROM %s',
			ruststream_internal.list('pg_catalog.pg_typeof(q.c%s)::pg_catalog.oid', columns), nulls), plan.named);
		collations := ruststream_internal.probe(path, format('SELECT ARRAY[%s] FROM %s',
			ruststream_internal.list(
				'pg_catalog.to_regcollation(pg_catalog.pg_collation_for(q.c%s::pg_catalog.text))::pg_catalog.oid',
				columns), nulls), plan.named);
	END IF;
	PERFORM ruststream_internal.check_types('key_query', types::regtype[], collations, plan.key_types::regtype[]);
	RETURN types;
END $$;

-- Return a query like "changed" for a table, without one column.  Each value is an expression that shows its column's number in a plan.
CREATE OR REPLACE FUNCTION ruststream_internal.marked_rows(relation regclass, omitted name)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('SELECT %s FROM pg_catalog.generate_series(1, 2)', string_agg(format('pg_catalog.current_setting(%L, true)::%s AS %I',
		format('ruststream_session.column_%s_', a.attnum),
		format_type(ruststream_internal.base_type(a.atttypid), -1) || coalesce(' COLLATE ' || nullif(a.attcollation, 0)::regcollation, ''), a.attname),
	', ' ORDER BY a.attnum))
FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attname IS DISTINCT FROM omitted;
$$;

/*
 * Return the columns of "changed" that a key_query reads.  Its plan shows them, also if it reads whole rows.  But the
 * planner removes parts that are empty today, such as a join to a table without partitions.  So a column also counts if
 * the query is not valid without it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.read_columns(path text, relation regclass, query text)
RETURNS name[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	named ruststream_internal.named_objects := ruststream_internal.objects_of(NULL, ARRAY[relation]);
	plan pg_catalog.text := ruststream_internal.probe(path,
		'EXPLAIN (VERBOSE, FORMAT JSON) SELECT * FROM '
			|| ruststream_internal.wrap_query(ruststream_internal.marked_rows(relation, NULL), query), named);
	columns pg_catalog.name[] := '{}';
	c pg_catalog.record;
BEGIN
	FOR c IN SELECT a.attname, a.attnum FROM pg_attribute AS a WHERE a.attrelid = relation AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum LOOP
		IF strpos(plan, format('ruststream_session.column_%s_', c.attnum)) > 0 THEN
			columns := columns || c.attname;
		ELSIF strpos(lower(query), lower(c.attname::text COLLATE "default")) > 0 THEN
			BEGIN
				PERFORM ruststream_internal.probe(path, format('SELECT 1 FROM %s LIMIT 0',
					ruststream_internal.wrap_query(ruststream_internal.marked_rows(relation, c.attname), query)),
					named);
			EXCEPTION
				WHEN syntax_error_or_access_rule_violation THEN
					columns := columns || c.attname;
			END;
		END IF;
	END LOOP;
	RETURN columns;
END $$;
