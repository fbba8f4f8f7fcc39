/*
 * The target of a derived table: create it, keep its columns in step with the view, and generate the statements that
 * read and write it.  These statements run with the subscription's search path, so they qualify all names.
 */

-- Create a target in the given search path.  Return false if a concurrent call has done so.
CREATE OR REPLACE FUNCTION ruststream_internal.create_target(path text, name text, view regclass, key name[])
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	command pg_catalog.text := format('CREATE TABLE %s (LIKE %s, PRIMARY KEY (%s))', (SELECT string_agg(quote_ident(n), '.') FROM unnest(parse_ident(name)) AS n),
		view, ruststream_internal.list('%2$I', cardinality(key), key::text[]));
BEGIN
	PERFORM set_config('search_path', path, true);
	EXECUTE command;
	RETURN true;
EXCEPTION
	WHEN unique_violation OR duplicate_table THEN
		RETURN false;
END $$;

/*
 * Give a target the columns of its view, and return its definition with their current names.  "old" is the stored
 * definition, if there is one.  Only a call of derive changes the type of a column.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.fit_target(old ruststream_internal.derived, d ruststream_internal.derived, is_call boolean)
RETURNS ruststream_internal.derived
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	present pg_catalog.name[] := ruststream_internal.columns_of(d.target);
	c pg_catalog.record;
BEGIN
	d.columns := ruststream_internal.columns_of(d.view);
	-- The columns of a view keep their positions, so another name in one position is a rename.
	FOR c IN SELECT * FROM unnest(old.columns, d.columns) AS n (was, now) WHERE old.view = d.view AND n.was = ANY (present) AND n.now <> ALL (present) LOOP
		EXECUTE format('ALTER TABLE %s RENAME %I TO %I', d.target, c.was, c.now);
	END LOOP;
	IF NOT is_call THEN
		d.key := ARRAY(SELECT d.columns[array_position(old.columns, k)] FROM unnest(old.key) AS k);
	END IF;
	FOR c IN SELECT v.attname, t.attnum IS NULL AS is_missing, format_type(v.atttypid, v.atttypmod) AS type, coalesce(' COLLATE ' || nullif(v.attcollation, 0)::regcollation, '') AS collation
		FROM pg_attribute AS v LEFT JOIN pg_attribute AS t ON t.attrelid = d.target AND t.attname = v.attname AND t.attnum > 0
		WHERE v.attrelid = d.view AND v.attnum > 0
			AND (t.atttypid = v.atttypid AND t.atttypmod IN (v.atttypmod, -1) AND (t.attcollation = v.attcollation OR v.attname <> ALL (d.key))) IS NOT TRUE
		ORDER BY v.attnum
	LOOP
		IF c.is_missing THEN
			EXECUTE format('ALTER TABLE %s ADD %I %s%s', d.target, c.attname, c.type, c.collation);
		ELSIF is_call AND c.attname = ANY (old.columns) THEN
			BEGIN
				EXECUTE format('ALTER TABLE %s ALTER %I TYPE %s%s USING %2$I::%3$s', d.target, c.attname, c.type, c.collation);
			EXCEPTION
				WHEN cannot_coerce OR data_exception OR unique_violation THEN
					RAISE datatype_mismatch USING MESSAGE = format('the values in column "%s" of table %s cannot be converted to %s', c.attname, d.target, c.type),
						DETAIL = SQLERRM, HINT = CASE WHEN c.attname = ANY (d.key) THEN 'Drop the table' ELSE 'Drop that column' END || ', and repeat the call.';
			END;
		ELSE
			RAISE datatype_mismatch USING MESSAGE = format('column "%s" of table %s does not have the type that it has in view %s', c.attname, d.target, d.view),
				HINT = format('Run ALTER TABLE %s ALTER %I TYPE %s%s, or cast the column in the view.', d.target, c.attname, c.type, c.collation);
		END IF;
	END LOOP;
	FOR c IN SELECT n FROM unnest(old.columns) AS n WHERE n <> ALL (d.columns) AND n = ANY (ruststream_internal.columns_of(d.target)) LOOP
		RAISE NOTICE 'column "%" of table % is no longer derived', c.n, d.target USING DETAIL = 'It keeps its values.', HINT = 'Drop it if you do not need it.';
	END LOOP;
	RETURN d;
END $$;

/*
 * Return the condition that these columns of the key, in the row with the name "left_row", are equal to some values.
 * "right_value" is a pattern for format, which gets a column's position among "columns", its type, and its name.  The
 * operators are those of the target's unique index on the key.  Return NULL if there is no such index.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.key_matches(d ruststream_internal.derived, columns name[], left_row text, right_value text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT string_agg(format('%s.%I::%s OPERATOR(%s.%s) %s', left_row, a.attname, t.type, o.oprnamespace::regnamespace, o.oprname,
			format(right_value, array_position(columns, a.attname), t.type, a.attname)), ' AND ' ORDER BY k.n) FILTER (WHERE a.attname = ANY (columns))
		FROM pg_index AS i CROSS JOIN unnest(i.indkey, i.indclass) WITH ORDINALITY AS k (number, class, n)
			JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.number AND a.attnotnull AND a.attname = ANY (d.key)
			JOIN pg_opclass AS c ON c.oid = k.class AND c.opcdefault
			JOIN pg_amop AS m ON m.amopfamily = c.opcfamily AND m.amoplefttype = c.opcintype AND m.amoprighttype = c.opcintype AND m.amopstrategy = 3
			JOIN pg_operator AS o ON o.oid = m.amopopr, format_type(ruststream_internal.base_type(a.atttypid), -1) AS t (type)
		WHERE i.indrelid = d.target AND i.indisunique AND i.indisvalid AND i.indpred IS NULL AND i.indnkeyatts = cardinality(d.key)
		GROUP BY i.indexrelid HAVING count(DISTINCT a.attname) = cardinality(d.key) ORDER BY i.indexrelid LIMIT 1);
END $$;

-- Raise an error unless runs can write a target that has the columns of its view.
CREATE OR REPLACE FUNCTION ruststream_internal.check_target(d ruststream_internal.derived)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.name;
BEGIN
	IF ruststream_internal.key_matches(d, d.key, '', '') IS NULL THEN
		RAISE invalid_table_definition USING MESSAGE = format('table %s has no primary key on (%s)', d.target, ruststream_internal.list('%2$I', cardinality(d.key), d.key::text[])),
			HINT = 'Add that primary key, or a unique index on these columns and NOT NULL.';
	END IF;
	FOR bad IN SELECT r FROM unnest(d.reset) AS r WHERE r = ANY (d.columns) OR (r = ANY (ruststream_internal.columns_of(d.target))) IS NOT TRUE LOOP
		RAISE undefined_column USING MESSAGE = format('"%s" in reset is not a further column of table %s', bad, d.target),
			HINT = 'Name columns that the table has, and the view has not. Create the table first, or add the column and repeat the call.';
	END LOOP;
	FOR bad IN SELECT a.attname FROM pg_attribute AS a JOIN pg_type AS t ON t.oid = a.atttypid
		WHERE a.attrelid = d.target AND a.attnum > 0 AND NOT a.attisdropped AND a.attname <> ALL (d.columns)
			AND a.attnotnull AND NOT a.atthasdef AND a.attidentity = '' AND t.typdefault IS NULL
	LOOP
		RAISE invalid_table_definition USING MESSAGE = format('column "%s" of table %s is NOT NULL, but has no default', bad, d.target),
			DETAIL = 'The view has no value for it.', HINT = 'Give the column a default, or allow NULL.';
	END LOOP;
END $$;

-- Raise the error for a key that occurs more than once in a view.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_duplicate(view regclass, key name[], value text)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RAISE unique_violation USING MESSAGE = format('key (%s)=%s is not unique in view %s', array_to_string(key, ', '), value, view),
		HINT = 'Name all columns that identify a row in key, or make the view return one row per key.';
END $$;

-- Return a list of these columns of the row with this name.
CREATE OR REPLACE FUNCTION ruststream_internal.fields(of_row text, columns name[])
RETURNS text
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.list(of_row || '.%2$I', cardinality(columns), columns::text[]);
$$;

/*
 * Return a query for the rows of the view whose run keys are in the relation k (c1, c2, ..).
 *
 * The planner copies an equality across joins and into grouped subqueries, so LATERAL normally reads only the rows of each
 * key.  If it cannot, it would read a whole table per key.  = ANY then reads that table only once.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.rows_of_keys(d ruststream_internal.derived)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	matches pg_catalog.text := ruststream_internal.key_matches(d, d.run_key, 'v', 'k.c%s');
BEGIN
	IF d.reads_whole THEN
		RETURN format('SELECT * FROM %s AS v WHERE %s AND EXISTS (SELECT FROM k WHERE %s)', d.view,
			ruststream_internal.key_matches(d, d.run_key, 'v', 'ANY (ARRAY(SELECT c%s FROM k))'), matches);
	END IF;
	RETURN format('SELECT v.* FROM k, LATERAL (SELECT * FROM %s AS v WHERE %s OFFSET 0) AS v', d.view, matches);
END $$;

/*
 * Return a query for the rows that differ between view and target, for the run keys in the relation k, or for all keys.  Its
 * columns are:
 *
 *	copies	the number of the view's rows with that key; NULL: only the target has the row
 *	v1, ..	the columns of the view
 *	t1, ..	the key in the target; NULL: only the view has the row
 *
 * Values are compared by their bytes, because json has no equality, and because 1.0 is equal to 1.00.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.differences(d ruststream_internal.derived, is_whole boolean)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	key pg_catalog.text := ruststream_internal.fields('v', d.key);
	copies pg_catalog.name := 'copies';
BEGIN
	WHILE copies = ANY (d.columns) LOOP
		copies := copies || '_';
	END LOOP;
	RETURN format($query$
		SELECT v.%1$I AS copies, %2$s, %3$s
		FROM (SELECT *, pg_catalog.count(*) OVER (PARTITION BY %4$s) AS %1$I FROM (%5$s) AS v WHERE ROW(%4$s) IS NOT NULL) AS v
			FULL JOIN (SELECT t.* FROM %6$s AS t %7$s) AS t ON %8$s
		WHERE (v.%1$I OPERATOR(pg_catalog.=) 1) IS NOT TRUE OR pg_catalog.record_image_ne(ROW(%9$s), ROW(%10$s)) $query$,
		copies, ruststream_internal.list('v.%2$I AS v%1$s', cardinality(d.columns), d.columns::text[]),
		ruststream_internal.list('t.%2$I AS t%1$s', cardinality(d.key), d.key::text[]), key,
		CASE WHEN is_whole THEN 'TABLE ' || d.view ELSE ruststream_internal.rows_of_keys(d) END, d.target,
		CASE WHEN NOT is_whole THEN 'JOIN k ON ' || ruststream_internal.key_matches(d, d.run_key, 't', 'k.c%s') END,
		ruststream_internal.key_matches(d, d.key, 'v', 't.%3$I::%2$s'), ruststream_internal.fields('v', d.columns), ruststream_internal.fields('t', d.columns));
END $$;

-- Return the statement that makes the target equal to the view, for the run keys in $1 or for all keys.
CREATE OR REPLACE FUNCTION ruststream_internal.recompute(d ruststream_internal.derived, is_whole boolean)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	width CONSTANT integer := cardinality(d.run_key);
	columns pg_catalog.text := ruststream_internal.list('%2$I', cardinality(d.columns), d.columns::text[]);
	vals pg_catalog.text := ruststream_internal.list('s.v%s', cardinality(d.columns));
BEGIN
	RETURN format($statement$
		MERGE INTO %1$s AS t USING (%2$s SELECT * FROM (%3$s OFFSET 0) AS s
			WHERE CASE WHEN s.copies OPERATOR(pg_catalog.>) 1 THEN ruststream_internal.refuse_duplicate(%4$s, %5$L, ROW(%6$s)::pg_catalog.text) ELSE true END) AS s ON %7$s
		WHEN MATCHED AND s.copies IS NULL THEN DELETE
		WHEN MATCHED THEN UPDATE SET (%8$s) = ROW(%9$s)%10$s
		WHEN NOT MATCHED AND s.copies IS NOT NULL THEN INSERT (%8$s) VALUES (%9$s) $statement$,
		d.target,
		CASE WHEN NOT is_whole THEN format('WITH k AS MATERIALIZED (SELECT DISTINCT %s FROM %s)',
			ruststream_internal.typed_key(ruststream_internal.type_names(d.run_types)), ruststream_internal.unpack('$1', width)) END,
		ruststream_internal.differences(d, is_whole), d.view::oid, d.key,
		(SELECT string_agg('s.v' || array_position(d.columns, k), ', ') FROM unnest(d.key) AS k),
		ruststream_internal.key_matches(d, d.key, 't', 's.t%s::%s'), columns, vals,
		', ' || ruststream_internal.list('%2$I = DEFAULT', cardinality(d.reset), d.reset::text[]));
END $$;

-- Return a query for the run keys that view or target have.  If "part" is not NULL, only for the values of these columns that the query "parts" returns.
CREATE OR REPLACE FUNCTION ruststream_internal.present_keys(d ruststream_internal.derived, part name[], parts text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN format('%s SELECT %s FROM %s AS v%s UNION ALL SELECT %2$s FROM %5$s AS v%4$s',
		'WITH part (' || ruststream_internal.list('c%s', cardinality(part)) || ') AS (' || parts || ')', ruststream_internal.fields('v', d.run_key), d.view,
		' WHERE ' || ruststream_internal.key_matches(d, part, 'v', 'ANY (ARRAY(SELECT DISTINCT c%s FROM part))'), d.target);
END $$;
