/*
 * Find the sources of a derived table: their traced key queries, and the columns to watch and to record.
 */

-- Return the types of these columns of a view, without domains.  Raise an error unless runs can handle such keys.
CREATE OR REPLACE FUNCTION ruststream_internal.view_key_types(view regclass, key name[])
RETURNS regtype[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	types pg_catalog.regtype[];
	c pg_catalog.record;
BEGIN
	FOR c IN SELECT k.name, k.n, a.attnum, a.attcollation, t.oid::regtype AS type, t.typcategory, t.typname, t.typnamespace
		FROM unnest(key) WITH ORDINALITY AS k (name, n) LEFT JOIN pg_attribute AS a ON a.attrelid = view AND a.attname = k.name
			LEFT JOIN pg_type AS t ON t.oid = ruststream_internal.base_type(a.atttypid)
		ORDER BY k.n
	LOOP
		IF c.attnum IS NULL OR array_position(key, c.name) < c.n THEN
			RAISE undefined_column USING MESSAGE = format('view %s has no column "%s", or key names it twice', view, c.name),
				HINT = 'Write the names in key as they are stored, without SQL quotes.';
		ELSIF c.typcategory IN ('A', 'C') OR c.typnamespace = 'pg_catalog'::regnamespace AND c.typname ~ '^(money$|reg)'
			OR EXISTS (SELECT FROM pg_collation AS o WHERE o.oid = c.attcollation AND NOT o.collisdeterministic)
		THEN
			RAISE datatype_mismatch USING MESSAGE = format('column "%s" of view %s cannot be a part of the key', c.name, view),
				DETAIL = 'A key cannot be an array, a row, money or a type like regclass, and its collation must be deterministic.', HINT = 'Convert the column in the view.';
		END IF;
		types := types || c.type;
	END LOOP;
	PERFORM ruststream_internal.check_comparable(types);
	RETURN types;
END $$;

/*
 * Return the sources of a derived table, and its definition with the columns of its runs' keys.  With the SET clauses, every session
 * writes the constants of a traced query in the same way, and reads them correctly.  Money and backslashes have no such
 * way, so they are written as the runs will read them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.view_sources(INOUT d ruststream_internal.derived, OUT sources ruststream_internal.source[])
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET DateStyle = ISO
SET IntervalStyle = postgres
SET TimeZone = UTC
SET extra_float_digits = 1
SET jit = off
AS $$
DECLARE
	run_settings CONSTANT pg_catalog.text[] := '{lc_monetary, standard_conforming_strings}';
	plan ruststream_internal.plan := ruststream_internal.log_settings(d.subscription_id);
	former pg_catalog.jsonb := ruststream_internal.apply_settings(run_settings, plan.settings);
	mappings ruststream_internal.mapping[] := ARRAY(SELECT m FROM ruststream_internal.trace(d.view, d.key) AS m);
	coarse pg_catalog.oid[] := ARRAY(SELECT m.source FROM unnest(mappings) AS m WHERE m.query IS NULL);
	read_tables pg_catalog.oid[];
	read_columns pg_catalog.name[];
	s ruststream_internal.source;
BEGIN
	d.run_key := coalesce(nullif(ARRAY(SELECT k FROM unnest(d.key) AS k
		WHERE EXISTS (SELECT FROM unnest(mappings) AS m WHERE k = ANY (m.key_columns) AND m.source <> ALL (coarse))), '{}'), d.key);
	d.run_types := ruststream_internal.view_key_types(d.view, d.run_key);

	SELECT array_agg(a.attrelid), array_agg(a.attname) INTO read_tables, read_columns
		FROM unnest(mappings) AS m, unnest(m.read_tables, m.read_columns) AS r (relation, number) JOIN pg_attribute AS a ON a.attrelid = r.relation AND a.attnum = r.number
		WHERE m.source <> ALL (coarse);
	FOR s.relation, s.watched IN SELECT * FROM ruststream_internal.view_tables(d.view) LOOP
		s.is_traced := true;
		SELECT CASE WHEN bool_and(m.query IS NOT NULL) THEN string_agg(format(CASE WHEN m.is_alone THEN '%s' ELSE '(%s)' END,
				CASE WHEN m.key_columns = d.run_key THEN m.query ELSE ruststream_internal.present_keys(d, m.key_columns, m.query) END), E'\nUNION ALL\n') ELSE '' END,
			coalesce(min(m.reason) FILTER (WHERE m.query IS NULL), min(m.reason) FILTER (WHERE m.key_columns <> d.run_key))
			INTO s.key_query, s.reason
			FROM (SELECT *, count(*) OVER () = 1 AS is_alone FROM unnest(mappings) AS o WHERE o.source = s.relation) AS m;
		sources := sources || s;
	END LOOP;

	FOR i IN 1 .. cardinality(sources) LOOP
		s := sources[i];
		s.backfill := false;
		s.recorded := ARRAY(SELECT a.attname FROM pg_attribute AS a
			WHERE a.attrelid = s.relation AND (a.attrelid, a.attname) IN (SELECT * FROM unnest(read_tables, read_columns)) ORDER BY a.attnum);
		sources[i] := ruststream_internal.rebind(s);
	END LOOP;
	PERFORM ruststream_internal.apply_settings(run_settings, former);
END $$;
