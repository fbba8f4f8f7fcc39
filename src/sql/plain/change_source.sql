/*
 * Add, remove and follow sources.  SQL cannot look into a parsed key query, so these functions probe it.
 */

-- Refuse a superuser for a query about an ordinary role's subscription, because casts can run that role's code.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_superuser()
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	owner pg_catalog.name := ruststream_internal.owner();
BEGIN
	IF ruststream_internal.may_be_superuser(current_user) AND NOT ruststream_internal.may_be_superuser(owner) THEN
		RAISE insufficient_privilege USING MESSAGE = 'the code of an ordinary role must not run as a superuser',
			DETAIL = format('A query would run as the caller, with types or functions of role %I.', owner),
			HINT = format('Run SET ROLE %I first.', owner);
	END IF;
END $$;

-- Raise an error unless keys of a plan's types can be sorted and hashed.
CREATE OR REPLACE FUNCTION ruststream_internal.check_comparable(plan ruststream_internal.plan)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	type pg_catalog.text;
BEGIN
	FOREACH type IN ARRAY plan.key_types LOOP
		PERFORM ruststream_internal.fetch(plan,
			format('SELECT pg_catalog.hash_record(ROW(NULL::%1$s)) ORDER BY NULL::%1$s', type));
	END LOOP;
EXCEPTION
	WHEN undefined_function THEN
		RAISE datatype_mismatch USING MESSAGE = format('a key cannot be of type %s', type),
			DETAIL = 'Its values cannot be sorted and hashed.', HINT = 'Use another key, or convert it in a key_query.';
END $$;

-- Raise an error unless a user's query returns the columns of the key.  Return their types.  The query does not run.
CREATE OR REPLACE FUNCTION ruststream_internal.check_key_query(plan ruststream_internal.plan, changed text, query text)
RETURNS regtype[]
LANGUAGE plpgsql
AS $$
DECLARE
	nulls pg_catalog.text := '(SELECT) AS one LEFT JOIN ' || ruststream_internal.wrap_query(changed, query);
	columns pg_catalog.text[];
	types pg_catalog.oid[] := '{}';
	collations pg_catalog.oid[];
	hint pg_catalog.text;
BEGIN
	BEGIN
		columns := ARRAY(SELECT json_object_keys(r::json) FROM ruststream_internal.fetch(plan,
			format('SELECT pg_catalog.row_to_json(r.*) FROM (SELECT q.* FROM %s ON false) AS r', nulls)) AS r);
	EXCEPTION
		WHEN syntax_error_or_access_rule_violation OR feature_not_supported THEN
			GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
			RAISE USING ERRCODE = SQLSTATE, MESSAGE = 'key_query is not valid: ' || SQLERRM,
				HINT = coalesce(nullif(hint, ''),
					'Write one SELECT that returns the columns of the key, and changes nothing.');
	END;
	IF columns <> '{}' THEN
		nulls := format('%s (%s) ON false', nulls, ruststream_internal.list('c%s', columns));
		types := ruststream_internal.fetch(plan, format('SELECT ARRAY[%s] FROM %s',
			ruststream_internal.list('pg_catalog.pg_typeof(q.c%s)::pg_catalog.oid', columns), nulls));
		collations := ruststream_internal.fetch(plan, format('SELECT ARRAY[%s] FROM %s', ruststream_internal.list(
			'pg_catalog.to_regcollation(pg_catalog.pg_collation_for(q.c%s::pg_catalog.text))::pg_catalog.oid', columns),
			nulls));
	END IF;
	PERFORM ruststream_internal.check_types('key_query', types::regtype[], collations,
		ruststream_internal.key_types_of((plan.named).function));
	RETURN types;
END $$;

-- Return a query like "changed" for a table, without one column.  Each value shows its column's number in a plan.
CREATE OR REPLACE FUNCTION ruststream_internal.marked_rows(relation regclass, omitted name DEFAULT NULL)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT format('SELECT %s FROM pg_catalog.generate_series(1, 2)', string_agg(
	format('pg_catalog.current_setting(''ruststream_session.column_%s_'', true)::%s %s AS %I', a.attnum,
		format_type(ruststream_internal.base_type(a.atttypid), -1),
		'COLLATE ' || nullif(a.attcollation, 0)::regcollation, a.attname), ', ' ORDER BY a.attnum))
FROM pg_attribute AS a
WHERE a.attrelid = relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attname IS DISTINCT FROM omitted;
$$;

/*
 * Return the columns of "changed" that a key query reads.  Its plan shows them, also if it reads whole rows.  But the
 * planner removes parts that are empty today, such as a join to a table without partitions.  So a column also counts if
 * the query is not valid without it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.read_columns(plan ruststream_internal.plan, relation regclass,
	query text)
RETURNS name[]
LANGUAGE plpgsql
AS $$
DECLARE
	explained pg_catalog.text := ruststream_internal.fetch(plan, 'EXPLAIN (VERBOSE, FORMAT JSON) SELECT * FROM '
		|| ruststream_internal.wrap_query(ruststream_internal.marked_rows(relation), query));
	columns pg_catalog.name[] := '{}';
	c pg_catalog.record;
BEGIN
	FOR c IN SELECT a.attname, a.attnum FROM pg_attribute AS a
		WHERE a.attrelid = relation AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum
	LOOP
		IF strpos(explained, format('ruststream_session.column_%s_', c.attnum)) > 0 THEN
			columns := columns || c.attname;
		ELSIF strpos(lower(query), lower(c.attname::text COLLATE "default")) > 0 THEN
			BEGIN
				PERFORM ruststream_internal.fetch(plan, format('SELECT 1 FROM %s LIMIT 0',
					ruststream_internal.wrap_query(ruststream_internal.marked_rows(relation, c.attname), query)));
			EXCEPTION
				WHEN syntax_error_or_access_rule_violation THEN
					columns := columns || c.attname;
			END;
		END IF;
	END LOOP;
	RETURN columns;
END $$;

-- Add or replace a source, for on_change.
CREATE OR REPLACE FUNCTION ruststream_internal.add_source(id integer, path text, source regclass, key name[],
	columns name[], key_query text, backfill boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	plan ruststream_internal.plan := ruststream_internal.plan_call(id);
	key_types pg_catalog.regtype[];
	former pg_catalog.jsonb;
BEGIN
	plan.settings := ruststream_internal.settings_for(id, source, ruststream_internal.session_settings(path));
	plan.named := ruststream_internal.objects_of((plan.named).function, ARRAY[source]);
	PERFORM ruststream_internal.check_comparable(plan);
	IF key_query IS NOT NULL THEN
		PERFORM ruststream_internal.refuse_superuser();
		former := ruststream_internal.apply_settings(plan.settings);
		key_query := rtrim(key_query, E'; \t\r\n');
		key_types := ruststream_internal.check_key_query(plan, ruststream_internal.marked_rows(source), key_query);
		key := ruststream_internal.read_columns(plan, source, key_query);
		PERFORM ruststream_internal.apply_settings(former);
	END IF;
	PERFORM ruststream_internal.define_source(id, source, key, columns, key_query, key_types, backfill, plan.settings);
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.remove_source(id integer, source regclass)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
DELETE FROM ruststream_internal.source AS s WHERE s.subscription_id = $1 AND s.relation = $2;
$$;

-- Bring the log up to date.  record_change writes immediately, but no event trigger reports a dropped source.
CREATE OR REPLACE FUNCTION ruststream_internal.flush_changes()
RETURNS void
LANGUAGE sql
AS 'SELECT ruststream_internal.forget_sources()';

/*
 * Compare the sources of all subscriptions with the catalog.  Return the time at which work should do so again.
 * Each turn compares its own sources, so an idle work spends at most half a percent of its time here.  But it waits at
 * most a minute, because one comparison can be slow on a busy machine.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.follow_all()
RETURNS timestamptz
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1 ms'
AS $$
DECLARE
	began pg_catalog.timestamptz := clock_timestamp();
	id integer;
BEGIN
	FOR id IN SELECT s.id FROM ruststream_internal.subscription AS s
		WHERE s.queue = 'ruststream_internal.change'::regclass ORDER BY s.id
	LOOP
		BEGIN
			PERFORM ruststream_internal.forget_sources(), ruststream_internal.follow(id);
		EXCEPTION
			WHEN OTHERS THEN
				NULL; -- the subscription's next turn tries again, and reports the cause
		END;
	END LOOP;
	RETURN clock_timestamp() + least(greatest((clock_timestamp() - began) * 200, '1 s'), '1 min');
END $$;
