/*
 * Check that the key of a source, or the result of its key_query, fits the function of its subscription.
 */

-- Return a type without its domains, whose constraints must not fail an entry that was valid when it was recorded.
CREATE OR REPLACE FUNCTION ruststream_internal.base_type(type oid)
RETURNS oid
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce(
		(SELECT ruststream_internal.base_type(t.typbasetype) FROM pg_type AS t WHERE t.oid = type AND t.typtype = 'd'),
		type);
END $$;

-- Return those of these types that are not built in, with their elements, base types and fields.
CREATE OR REPLACE FUNCTION ruststream_internal.with_inner_types(types oid[])
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN ARRAY(
		WITH RECURSIVE used (id) AS (
			SELECT t FROM unnest(types) AS t WHERE t >= 16384
			UNION
			SELECT n.id FROM used AS u, LATERAL (
				SELECT unnest(ARRAY[t.typelem, t.typbasetype]
					|| ARRAY(SELECT a.atttypid FROM pg_attribute AS a WHERE a.attrelid = t.typrelid)
					|| ARRAY(SELECT r.rngsubtype FROM pg_range AS r WHERE t.oid IN (r.rngtypid, r.rngmultitypid)))
				FROM pg_type AS t WHERE t.oid = u.id) AS n (id)
			WHERE n.id >= 16384)
		SELECT u.id FROM used AS u ORDER BY 1);
END $$;

-- Return the types of the key that a function takes, or NULL if it does not exist.
CREATE OR REPLACE FUNCTION ruststream_internal.key_types_of(function oid)
RETURNS regtype[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN nullif(ARRAY(
		SELECT ruststream_internal.base_type(CASE t.typcategory WHEN 'A' THEN t.typelem ELSE t.oid END)
		FROM pg_proc AS p, unnest(p.proargtypes) WITH ORDINALITY AS a (type, n),
			LATERAL (SELECT * FROM pg_type AS o WHERE o.oid = (SELECT ruststream_internal.base_type(a.type))) AS t
		WHERE p.oid = function ORDER BY a.n), '{}');
END $$;

-- Raise an error unless values of the given types and collations can be passed, as texts, for a key of the wanted ones.
CREATE OR REPLACE FUNCTION ruststream_internal.check_types(subject text, given regtype[], collations oid[],
	wanted regtype[])
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	type pg_catalog.regtype;
	reason pg_catalog.text;
BEGIN
	IF cardinality(given) <> cardinality(wanted) THEN
		RAISE datatype_mismatch USING
			MESSAGE = format('%s has %s column(s), but needs %s', subject, cardinality(given), cardinality(wanted)),
			HINT = 'Give one column for each argument of the function, '
				'or for each column in the key of the derived table.';
	END IF;
	FOR i IN 1 .. coalesce(cardinality(wanted), 0) LOOP
		type := ruststream_internal.base_type(given[i]);
		reason := CASE
			WHEN EXISTS (SELECT FROM pg_type AS t WHERE t.oid = type AND t.typcategory = 'A') THEN
				'An array cannot be a key, because it stands for a set of keys.'
			WHEN EXISTS (SELECT FROM pg_type AS t WHERE t.oid IN (type, wanted[i])
				AND t.typnamespace = 'pg_catalog'::regnamespace AND t.typname ~ '^(money$|reg)')
			THEN 'The text of such a value depends on the settings of the writer.'
			WHEN EXISTS (SELECT FROM pg_collation AS c WHERE c.oid = collations[i] AND NOT c.collisdeterministic) THEN
				'Its collation is not deterministic, so equal keys can have different texts.'
			WHEN type <> wanted[i] AND (type = 'real'::regtype OR NOT EXISTS (
				SELECT FROM pg_cast AS c
				WHERE c.castsource = type AND c.casttarget = wanted[i] AND c.castcontext = 'i'))
			THEN format('The function takes %s, and there is no exact implicit cast.', wanted[i])
		END;
		IF reason IS NOT NULL THEN
			RAISE datatype_mismatch USING DETAIL = reason,
				MESSAGE = format('column %s of %s cannot be passed to the function: it is of type %s',
					i, subject, given[i]),
				HINT = 'Change the arguments of the function, or convert the column in a key_query.';
		END IF;
	END LOOP;
END $$;

-- Raise an error unless the key of a source fits a function.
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
		FROM unnest(s.recorded_numbers) WITH ORDINALITY AS r (number, n)
			JOIN pg_attribute AS a ON a.attrelid = s.relation AND a.attnum = r.number;
	END IF;
	PERFORM ruststream_internal.check_types(format('the key of table %s', s.relation), s.key_types, collations,
		ruststream_internal.key_types_of(function));
END $$;
