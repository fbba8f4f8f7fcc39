/*
 * Record the changes of a source in the log, one entry per changed row.
 *
 * record_change is SECURITY DEFINER, so this file must run no code of a user.  It turns values into text with their
 * output functions, and compares their bytes.  It uses no cast and no operator of their types.
 *
 * Functions without a SET clause rely on that of their caller.
 *
 * Each subscription has a generated function, its "recorder", which holds the definitions of its sources.  PostgreSQL
 * keeps the plans of that function.  It also finds the newest version, even if the writer's snapshot is too old to show
 * the rows of ruststream_internal.source.
 */

-- Return the name of a subscription's recorder.  A trigger knows only the subscription's name.
CREATE OR REPLACE FUNCTION ruststream_internal.recorder(subscription text)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT pg_catalog.concat('recorder_',
	pg_catalog.concat('x',
		pg_catalog.encode(pg_catalog.sha256(pg_catalog.convert_to(subscription, 'UTF8')), 'hex'))::bit(60)::bigint);
$$;

-- Return the current name of a column, whatever the snapshot shows, or NULL if it was dropped.
CREATE OR REPLACE FUNCTION ruststream_internal.column_name(relation regclass, number smallint)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT CASE WHEN has_column_privilege(relation, number, 'SELECT') IS NOT NULL
	THEN (pg_identify_object_as_address('pg_class'::regclass, relation, number)).object_names[3] END;
$$;

-- Return the text of a value, or NULL, in a format that any session reads in the same way.
CREATE OR REPLACE FUNCTION ruststream_internal.portable_text(value anyelement)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET DateStyle = ISO
SET IntervalStyle = postgres
SET extra_float_digits = 1
AS $$
BEGIN
	RETURN pg_catalog.concat(value);
END $$;

-- Return true for money, and for a type that contains it.
CREATE OR REPLACE FUNCTION ruststream_internal.has_money(type oid)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	IF type < 16384 THEN
		RETURN type IN ('money'::regtype, 'money[]'::regtype);
	END IF;
	RETURN EXISTS (SELECT FROM pg_type AS t
			LEFT JOIN pg_attribute AS a ON a.attrelid = t.typrelid
			LEFT JOIN pg_range AS r ON t.oid IN (r.rngtypid, r.rngmultitypid)
		WHERE t.oid = ANY ((SELECT ruststream_internal.with_inner_types(ARRAY[type]))::oid[])
			AND ARRAY[t.typbasetype, a.atttypid, r.rngsubtype] && '{money, money[]}'::regtype[]::oid[]);
END $$;

-- Return the text of such a value with the lc_monetary of the runs.  The SET clause restores that of the writer.
CREATE OR REPLACE FUNCTION ruststream_internal.money_text(value anyelement, subscription_id integer,
	writers_locale text DEFAULT pg_catalog.current_setting('lc_monetary'))
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET lc_monetary = 'C'
AS $$
BEGIN
	PERFORM set_config('lc_monetary', coalesce((SELECT s.settings ->> 'lc_monetary'
		FROM ruststream_internal.subscription AS s WHERE s.id = $2), writers_locale), true);
	RETURN ruststream_internal.portable_text(value);
EXCEPTION
	WHEN invalid_parameter_value THEN
		-- This server lacks the locale, so runs fail, but the writer must not.
		RETURN ruststream_internal.portable_text(value);
END $$;

/*
 * Return an expression for the array of the texts of a row's recorded columns.  The common types need no settings.
 * The array must not inherit a collation for which different texts are equal.
 * The output function of xml drops its declaration.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.recorded_texts(s ruststream_internal.source, of_row text)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT format('ARRAY[%s] COLLATE "default"', coalesce(string_agg(format(CASE
				WHEN c.name IS NULL THEN 'NULL::text'
				WHEN t.typoutput = 'bpcharout'::regproc AND s.key_query IS NULL
					THEN 'rtrim(ruststream_internal.portable_text(%s.%s))'
				WHEN t.typoutput = 'xml_out'::regproc THEN '%s.%s::text'
				WHEN t.typoutput = ANY ('{int2out, int4out, int8out, textout, varcharout, uuid_out}'::regproc[])
					THEN 'CASE WHEN %1$s.%2$s IS NOT NULL THEN concat(%1$s.%2$s) END'
				WHEN ruststream_internal.has_money(t.oid) THEN 'ruststream_internal.money_text(%s.%s, %s)'
				ELSE 'ruststream_internal.portable_text(%s.%s)' END,
			of_row, quote_ident(c.name), s.subscription_id), ', ' ORDER BY r.n), 'NULL::text'))
		FROM unnest(s.recorded_numbers) WITH ORDINALITY AS r (number, n)
			CROSS JOIN ruststream_internal.column_name(s.relation, r.number) AS c (name)
			LEFT JOIN pg_attribute AS a ON a.attrelid = s.relation AND a.attnum = r.number
			LEFT JOIN pg_type AS t ON t.oid = a.atttypid);
END $$;

/*
 * Return a call that records the change of a row.  In it, $1 is the operation, $2 the old row and $3 the new row.
 * An update that changes nothing is not recorded, because two functions could otherwise wake each other forever.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.recording(s ruststream_internal.source)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	-- The name of the table makes PostgreSQL plan the call again if the type of a column changes.
	call pg_catalog.text := format('ruststream_internal.record_row(%L::regclass, %s, %s, '
			'CASE WHEN $1 <> ''INSERT'' THEN %s END, CASE WHEN $1 <> ''DELETE'' THEN %s END)',
		s.relation::oid, s.subscription_id, CASE WHEN s.key_query IS NULL THEN 'NULL' ELSE s.id::text END,
		ruststream_internal.recorded_texts(s, '($2)'), ruststream_internal.recorded_texts(s, '($3)'));
BEGIN
	-- Also watch a column that has taken a watched name since follow has last looked.
	RETURN (SELECT format('CASE WHEN $1 <> ''UPDATE'' OR record_image_ne(%s) THEN %s END',
		CASE WHEN s.watched IS NULL THEN '$2, $3'
			ELSE format('ROW(%s), ROW(%s)', string_agg('($2).' || c.name, ', ' ORDER BY r.number),
				string_agg('($3).' || c.name, ', ' ORDER BY r.number)) END, call)
		FROM (SELECT unnest(s.watched_numbers || s.recorded_numbers)
				UNION SELECT a.attnum FROM pg_attribute AS a
				WHERE a.attrelid = s.relation AND a.attname = ANY (s.watched)) AS r (number),
			quote_ident(ruststream_internal.column_name(s.relation, r.number)) AS c (name));
END $$;

/*
 * Return true if a source's call is still this one.  This function and the next claim to be immutable, so a recorder
 * calls them only when it is planned.  PostgreSQL plans an expression again after any change of a table that it names.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.planned_as(relation regclass, definition jsonb, call text)
RETURNS boolean
LANGUAGE plpgsql IMMUTABLE
AS $$
BEGIN
	RETURN ruststream_internal.recording(jsonb_populate_record(NULL::ruststream_internal.source, definition)) = call;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.planned_here(database oid, catalog oid, system_identifier bigint)
RETURNS boolean
LANGUAGE plpgsql IMMUTABLE
AS $$
BEGIN
	RETURN ruststream_internal.is_here(database, catalog, system_identifier);
END $$;

-- Return the oldest transaction that has led to the changes of this one.
CREATE OR REPLACE FUNCTION ruststream_internal.cause()
RETURNS xid8
LANGUAGE plpgsql
AS $$
BEGIN
	IF current_setting('ruststream_session.cause', true) ~ '^[0-9]{1,18}$' THEN
		RETURN least(pg_current_xact_id(), current_setting('ruststream_session.cause')::xid8);
	END IF;
	RETURN pg_current_xact_id();
END $$;

/*
 * Record the old and the new values of a row, each of which may be NULL.  If source_id is NULL, they are keys.
 * A transaction's first 1,000 rows of a source are live changes.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.record_row(relation regclass, subscription_id integer, source_id integer,
	before text[], after text[])
RETURNS boolean
LANGUAGE plpgsql
AS $$
DECLARE
	counter pg_catalog.text := concat('ruststream_session.rows_', subscription_id, '_', relation::oid);
	is_live boolean := octet_length(current_setting(counter, true)) < 1000 IS NOT FALSE;
	vals pg_catalog.text[] := CASE WHEN before IS NOT NULL
			AND (source_id IS NOT NULL OR array_position(before, NULL) IS NULL) THEN ARRAY[before] END
		|| CASE WHEN after IS NOT NULL
			AND (source_id IS NOT NULL OR array_position(after, NULL) IS NULL)
			AND (after = before) IS NOT TRUE THEN ARRAY[after] END;
BEGIN
	IF vals IS NOT NULL THEN
		-- The setting has one character per row.
		IF is_live THEN
			counter := set_config(counter, concat(current_setting(counter, true), '.'), true);
		END IF;
		INSERT INTO ruststream_internal.change (subscription_id, is_bulk, kind, cause, source_id, rows, vals)
			VALUES ($2, NOT is_live, CASE WHEN $3 IS NULL THEN 'keys' ELSE 'rows' END, ruststream_internal.cause(), $3,
				array_length(vals, 1), vals);
	END IF;
	RETURN true;
END $$;

/*
 * Record the rows that a TRUNCATE of this table removes, except those of partitions that have the trigger themselves.
 * If we cannot read all of them, record that keys were lost.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.record_truncate(s ruststream_internal.source, truncated regclass,
	trigger name)
RETURNS void
LANGUAGE plpgsql
SET row_security = off
AS $$
DECLARE
	leaf pg_catalog.regclass;
BEGIN
	IF current_setting('transaction_isolation') NOT LIKE 'read %' THEN
		RAISE 'its snapshot may not have shown all rows';
	END IF;
	-- Planning a query evaluates the functions in the table's indexes and constraints.
	PERFORM ruststream_internal.check_superuser(current_user, ARRAY[truncated], 0);
	FOR leaf IN SELECT c.oid FROM pg_class AS c WHERE c.relkind <> 'p' AND c.oid = ANY (truncated || ARRAY(
		SELECT p.relid FROM pg_partition_tree(truncated) AS p
		WHERE NOT EXISTS (SELECT FROM pg_trigger AS t
			WHERE t.tgrelid = p.relid AND t.tgname = trigger AND t.tgenabled = 'A')))
	LOOP
		EXECUTE format('INSERT INTO ruststream_internal.change (subscription_id, kind, cause, source_id, rows, vals)
			SELECT $1, CASE WHEN $2 IS NULL THEN ''keys'' ELSE ''rows'' END, ruststream_internal.cause(), $2, count(*),
				array_agg(r.vals)
			FROM (SELECT %s, row_number() OVER () - 1 FROM ONLY %s AS r) AS r (vals, n)
			WHERE $2 IS NOT NULL OR array_position(r.vals, NULL) IS NULL GROUP BY r.n / 1000',
			ruststream_internal.recorded_texts(s, 'r'), leaf)
			USING s.subscription_id, CASE WHEN s.key_query IS NOT NULL THEN s.id END;
	END LOOP;
EXCEPTION
	WHEN OTHERS THEN
		PERFORM ruststream_internal.request_refresh(s.subscription_id,
			format('TRUNCATE of table %s was not recorded, because %s', truncated, SQLERRM));
END $$;

-- Return the fields of a source that recording needs.
CREATE OR REPLACE FUNCTION ruststream_internal.definition_of(s ruststream_internal.source)
RETURNS jsonb
LANGUAGE sql STABLE
AS $$
SELECT to_jsonb(s) - '{recorded, partitions, shape, backfill, key_types, cost, missing_index, note}'::text[]
	|| jsonb_build_object('relation', s.relation::oid);
$$;

/*
 * Generate a subscription's recorder.  The recorder returns NULL if it has recorded the change.  It leaves a TRUNCATE
 * and renamed columns to its caller, and then returns the sources.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.define_recorder(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription;
	sources pg_catalog.record;
BEGIN
	-- The lock keeps two sessions from replacing one function.
	SELECT o.* INTO s FROM ruststream_internal.subscription AS o WHERE o.id = $1 FOR NO KEY UPDATE;
	IF s.id IS NULL OR NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) THEN
		RETURN;
	END IF;
	SELECT coalesce(jsonb_agg(d.definition ORDER BY o.id), '[]') AS definitions, string_agg(format($source$
	IF relation = %s::oid%s THEN
		IF operation = 'TRUNCATE' OR NOT ruststream_internal.planned_as('%1$s', %3$L, %L) THEN
			RETURN definitions;
		END IF;
		is_done := %4$s IS NOT FALSE;
	END IF;$source$, c.oid, CASE c.relkind
				WHEN 'p' THEN format(' OR %s::oid IN (SELECT pg_partition_ancestors(relation))', c.oid) END,
			d.definition, ruststream_internal.recording(o)), '' ORDER BY o.id) AS code
		INTO sources
		FROM ruststream_internal.source AS o JOIN pg_class AS c ON c.oid = o.relation,
			ruststream_internal.definition_of(o) AS d (definition)
		WHERE o.subscription_id = s.id;
	PERFORM ruststream_internal.define(ruststream_internal.recorder(s.name),
		'(operation text, old anyelement, new anyelement, relation oid) RETURNS jsonb', format($body$
DECLARE
	definitions CONSTANT pg_catalog.jsonb := %L;
	is_done boolean;
BEGIN
	IF NOT ruststream_internal.planned_here(%L, %L, %L) THEN
		RETURN '[]';
	END IF;%s
	RETURN CASE WHEN is_done IS NULL THEN definitions END;
END$body$, sources.definitions, s.database, s.catalog, s.system_identifier, sources.code));
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.source_changed()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF TG_OP <> 'UPDATE' OR ruststream_internal.definition_of(new) <> ruststream_internal.definition_of(old) THEN
		PERFORM ruststream_internal.define_recorder(coalesce(new.subscription_id, old.subscription_id));
	END IF;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER define_recorder AFTER INSERT OR DELETE OR UPDATE ON ruststream_internal.source
	FOR EACH ROW EXECUTE FUNCTION ruststream_internal.source_changed();
ALTER TABLE ruststream_internal.source ENABLE ALWAYS TRIGGER define_recorder;

-- Drop the recorder of a deleted subscription.  Also tell sweep, which forget_sources does not.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_recorder()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning
AS $$
BEGIN
	EXECUTE 'DROP FUNCTION IF EXISTS ruststream_internal.' || ruststream_internal.recorder(old.name);
	PERFORM ruststream_internal.remember(old.id, 'deleted', old.queue::oid::text);
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER drop_recorder AFTER DELETE ON ruststream_internal.subscription
	FOR EACH ROW WHEN (old.queue = 'ruststream_internal.change'::regclass)
	EXECUTE FUNCTION ruststream_internal.drop_recorder();

-- Return a subscription's sources that contain this table.  Prefer the definitions of its recorder to the stored ones.
CREATE OR REPLACE FUNCTION ruststream_internal.sources_with(subscription text, definitions jsonb, relation regclass)
RETURNS SETOF ruststream_internal.source
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	tables pg_catalog.regclass[] := relation || ARRAY(SELECT pg_partition_ancestors(relation));
	followed ruststream_internal.subscription;
	s ruststream_internal.source;
BEGIN
	RETURN QUERY SELECT * FROM jsonb_populate_recordset(NULL::ruststream_internal.source, definitions) AS o
		WHERE o.relation = ANY (tables);
	IF FOUND THEN
		RETURN;
	END IF;
	followed := ruststream_internal.subscription_of(subscription);
	FOR s IN SELECT * FROM ruststream_internal.source AS o
		WHERE o.subscription_id = followed.id AND o.relation = ANY (tables)
	LOOP
		-- In a copy of the database, the columns may have other numbers.
		IF NOT ruststream_internal.is_here(followed.database, followed.catalog, followed.system_identifier) THEN
			s.recorded_numbers := ARRAY(SELECT a.attnum FROM unnest(s.recorded) WITH ORDINALITY AS c (name, n)
				LEFT JOIN pg_attribute AS a ON a.attrelid = s.relation AND a.attname = c.name ORDER BY c.n);
			s.watched_numbers := NULL;
		END IF;
		RETURN NEXT s;
	END LOOP;
END $$;

-- The trigger function of all sources.  It records nothing for a table that is not a source of the named subscription.
CREATE OR REPLACE FUNCTION ruststream_internal.record_change()
RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	recorder pg_catalog.text := 'ruststream_internal.' || ruststream_internal.recorder(TG_ARGV[0]);
	definitions pg_catalog.jsonb;
	warned pg_catalog.text;
	s ruststream_internal.source;
BEGIN
	IF TG_NARGS <> 1 OR (TG_WHEN <> 'AFTER' OR TG_LEVEL <> 'ROW') AND (TG_WHEN <> 'BEFORE' OR TG_OP <> 'TRUNCATE') THEN
		RAISE trigger_protocol_violated USING
			MESSAGE = 'function "ruststream_internal.record_change" must be called after each row',
			HINT = 'Let ruststream.on_change create the trigger.';
	END IF;
	IF to_regproc(recorder) IS NOT NULL THEN
		EXECUTE 'SELECT ' || recorder || '($1, $2, $3, $4)' INTO definitions USING TG_OP, old, new, TG_RELID;
		IF definitions IS NULL THEN
			RETURN NULL;
		END IF;
	END IF;

	FOR s IN SELECT * FROM ruststream_internal.sources_with(TG_ARGV[0], definitions, TG_RELID) LOOP
		IF TG_OP = 'TRUNCATE' THEN
			PERFORM ruststream_internal.record_truncate(s, TG_RELID, TG_NAME);
		ELSE
			EXECUTE 'SELECT ' || ruststream_internal.recording(s) USING TG_OP, old, new;
		END IF;
	END LOOP;
	warned := concat('ruststream_session.', ruststream_internal.recorder(TG_ARGV[0]), '_', TG_RELID);
	IF NOT FOUND AND current_setting(warned, true) IS NULL THEN
		-- The setting exists from now on, even after a rollback.
		PERFORM set_config(warned, '', true);
		RAISE WARNING 'changes of table % are not recorded for subscription "%"', TG_RELID::regclass, TG_ARGV[0]
			USING ERRCODE = 'object_not_in_prerequisite_state',
				HINT = 'Call ruststream.on_change again, or drop the trigger. '
					'In the original database, ruststream.definitions() returns the calls.',
				DETAIL = CASE WHEN (ruststream_internal.subscription_of(TG_ARGV[0])).id IS NULL
					THEN 'The subscription does not exist, as after a schema-only restore.'
					ELSE 'The subscription does not follow the table.' END;
	END IF;
	RETURN NULL;
END $$;
