/*
 * Find the sources of a derived table: their key queries, traced or given, and the columns to watch and to record.
 */

-- Return the key queries in the argument of derive by the OIDs of their tables.  An empty query stands for all keys.
CREATE OR REPLACE FUNCTION ruststream_internal.given_queries(path text, view regclass, key_queries jsonb)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tables pg_catalog.oid[] := ARRAY(SELECT t.relation FROM ruststream_internal.view_tables(view) AS t);
	given pg_catalog.jsonb := '{}';
	relation pg_catalog.oid;
	e pg_catalog.record;
BEGIN
	IF jsonb_typeof(key_queries) <> 'object' OR key_queries @? 'strict $.* ? (@.type() != "string" && @.type() != "null" || @ like_regex "^[;[:space:]]*$")' THEN
		RAISE invalid_parameter_value USING MESSAGE = 'key_queries must be an object whose values are queries or null',
			HINT = 'Write jsonb_build_object(''table'', ''SELECT .. FROM changed'', ..). With null, each change of that table refreshes all keys.';
	END IF;
	FOR e IN SELECT * FROM jsonb_each_text(key_queries) LOOP
		relation := ruststream_internal.find_table(path, e.key);
		IF (relation = ANY (tables)) IS NOT TRUE THEN
			RAISE undefined_table USING MESSAGE = format('view %s does not read a table "%s"', view, e.key),
				HINT = format('Name these tables in key_queries: %s.', array_to_string(tables::regclass[], ', '));
		END IF;
		given := given || jsonb_build_object(relation, coalesce(rtrim(e.value, E'; \t\r\n'), ''));
	END LOOP;
	RETURN given;
END $$;

/*
 * Check the given key query of a source.  Return the columns that it reads from "changed", and from the other tables of the
 * view.  In the query, the unqualified name of such a table also stands for its old rows.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.given_reads(plan ruststream_internal.plan, s ruststream_internal.source, tables oid[])
RETURNS TABLE (relation oid, name name)
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	former pg_catalog.jsonb := ruststream_internal.apply_settings(plan.setting_names, plan.settings);
	path pg_catalog.text := plan.settings ->> 'search_path';
	t pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.check_key_query(plan, ruststream_internal.marked_rows(s.relation, NULL), s.key_query);
	RETURN QUERY SELECT s.relation::oid, unnest(ruststream_internal.read_columns(path, s.relation, s.key_query));
	FOR t IN SELECT c.oid::regclass AS relation, c.relname, count(*) OVER (PARTITION BY c.relname) > 1 AS is_ambiguous
		FROM pg_class AS c WHERE c.oid = ANY (tables) AND ruststream_internal.joins(s, c.oid)
	LOOP
		IF t.is_ambiguous OR translate(lower(s.key_query), '" ', '') LIKE '%' || translate(lower(t.relation::text), '" ', '') || '%' THEN
			RAISE feature_not_supported USING MESSAGE = format('the key query of table %s must name table %s without a schema', s.relation, t.relation),
				DETAIL = 'Only the name without a schema includes the rows that have just been changed or deleted.',
				HINT = 'Write only the table''s own name. If two tables of the view have that name, give null instead of a query.';
		END IF;
		RETURN QUERY SELECT t.relation::oid, unnest(ruststream_internal.read_columns(path, t.relation,
			format('WITH %I AS NOT MATERIALIZED (TABLE changed) SELECT * FROM %s', t.relname, ruststream_internal.wrap_query('TABLE ' || s.relation, s.key_query))));
	END LOOP;
	PERFORM ruststream_internal.apply_settings(plan.setting_names, former);
END $$;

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
 * Return the sources of a derived table, and its definition with the columns of its runs' keys.  "given" has the key
 * queries that replace the traced ones, as given_queries returns them.  With the SET clauses, every session
 * writes the constants of a traced query in the same way, and reads them correctly.  Money and backslashes have no such
 * way, so they are written as the runs will read them.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.view_sources(INOUT d ruststream_internal.derived, given jsonb, OUT sources ruststream_internal.source[])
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
	tables pg_catalog.oid[] := ARRAY(SELECT t.relation FROM ruststream_internal.view_tables(d.view) AS t);
	traced pg_catalog.oid[] := ARRAY(SELECT t FROM unnest(tables) AS t WHERE NOT given ? t::text);
	former pg_catalog.jsonb := ruststream_internal.apply_settings(run_settings, plan.settings);
	mappings ruststream_internal.mapping[] := ARRAY(SELECT m FROM ruststream_internal.trace(d.view, d.key) AS m WHERE m.source = ANY (traced));
	coarse pg_catalog.oid[] := ARRAY(SELECT m.source FROM unnest(mappings) AS m WHERE m.query IS NULL);
	read_tables pg_catalog.oid[];
	read_columns pg_catalog.name[];
	s ruststream_internal.source;
BEGIN
	IF traced <> '{}' AND mappings = '{}' THEN
		RAISE feature_not_supported USING MESSAGE = format('key_queries has no query for %s', array_to_string(traced::regclass[], ', ')),
			DETAIL = 'Only the extension can find key queries in the view.',
			HINT = 'Call ruststream.derive with a query for each table that the view reads, or with null to refresh all keys after its changes.';
	END IF;
	d.run_key := coalesce(nullif(ARRAY(SELECT k FROM unnest(d.key) AS k
		WHERE given @? '$.* ? (@ != "")' OR EXISTS (SELECT FROM unnest(mappings) AS m WHERE k = ANY (m.key_columns) AND m.source <> ALL (coarse))), '{}'), d.key);
	d.run_types := ruststream_internal.view_key_types(d.view, d.run_key);
	plan.key_types := ruststream_internal.type_names(d.run_types);

	SELECT array_agg(a.attrelid), array_agg(a.attname) INTO read_tables, read_columns
		FROM unnest(mappings) AS m, unnest(m.read_tables, m.read_columns) AS r (relation, number) JOIN pg_attribute AS a ON a.attrelid = r.relation AND a.attnum = r.number
		WHERE m.source <> ALL (coarse);
	FOR s.relation, s.watched IN SELECT * FROM ruststream_internal.view_tables(d.view) LOOP
		s.is_traced := s.relation = ANY (traced);
		IF s.is_traced THEN
			SELECT CASE WHEN bool_and(m.query IS NOT NULL) THEN string_agg(format(CASE WHEN m.is_alone THEN '%s' ELSE '(%s)' END,
					CASE WHEN m.key_columns = d.run_key THEN m.query ELSE ruststream_internal.present_keys(d, m.key_columns, m.query) END), E'\nUNION ALL\n') ELSE '' END,
				coalesce(min(m.reason) FILTER (WHERE m.query IS NULL), min(m.reason) FILTER (WHERE m.key_columns <> d.run_key))
				INTO s.key_query, s.reason
				FROM (SELECT *, count(*) OVER () = 1 AS is_alone FROM unnest(mappings) AS o WHERE o.source = s.relation) AS m;
		ELSE
			s.key_query := given ->> s.relation::oid::text;
			s.reason := CASE s.key_query WHEN '' THEN 'key_queries says so' END;
			IF s.key_query <> '' THEN
				SELECT read_tables || array_agg(r.relation), read_columns || array_agg(r.name) INTO read_tables, read_columns
					FROM ruststream_internal.given_reads(plan, s, tables) AS r;
			END IF;
		END IF;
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
