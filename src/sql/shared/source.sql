/*
 * Define the sources of a subscription: on_change, unsubscribe, and the view sources.  source_key.sql checks their keys,
 * and source_shape.sql keeps them in step with the catalog.
 */

-- Return the sources of a subscription, in the order in which they were added.
CREATE OR REPLACE FUNCTION ruststream_internal.log_sources(subscription_id integer)
RETURNS ruststream_internal.source[]
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT array_agg(s ORDER BY s.id) FROM ruststream_internal.source AS s WHERE s.subscription_id = $1;
$$;

-- Return the names of the settings that affect values, and with which runs therefore work as the user's session did.
CREATE OR REPLACE FUNCTION ruststream_internal.setting_names()
RETURNS text[]
LANGUAGE sql IMMUTABLE
AS $$
SELECT '{search_path, TimeZone, DateStyle, IntervalStyle, extra_float_digits, bytea_output, xmlbinary, xmloption,
	default_text_search_config, timezone_abbreviations, lc_monetary, lc_numeric, lc_time, standard_conforming_strings}'::pg_catalog.text[];
$$;

-- Return these settings of this session, with the caller's search path.
CREATE OR REPLACE FUNCTION ruststream_internal.session_settings(path text)
RETURNS jsonb
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT jsonb_object_agg(n, current_setting(n)) || jsonb_build_object('search_path', path) FROM unnest(ruststream_internal.setting_names()) AS n;
$$;

-- Store the settings with which a subscription's runs work.
CREATE OR REPLACE FUNCTION ruststream_internal.log_configure(subscription_id integer, settings jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	settings := (SELECT jsonb_object_agg(n, settings ->> n) FROM unnest(ruststream_internal.setting_names()) AS n WHERE settings ->> n IS NOT NULL);
	UPDATE ruststream_internal.subscription AS s SET settings = $2 WHERE s.id = $1;
END $$;

/*
 * Add or replace a source.  The caller has locked the table and created the triggers.  If "is_stale", results from the
 * former definition may be wrong.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_define(subscription_id integer, s ruststream_internal.source, is_stale boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	u ruststream_internal.subscription;
	old ruststream_internal.source;
	difference pg_catalog.record;
	lost pg_catalog.text;
BEGIN
	SELECT o.* INTO STRICT u FROM ruststream_internal.subscription AS o WHERE o.id = $1 AND ruststream_internal.is_here(o.database, o.catalog, o.system_identifier);
	SELECT o.* INTO old FROM ruststream_internal.source AS o WHERE o.subscription_id = $1 AND o.relation = s.relation FOR UPDATE;
	s := ruststream_internal.rebind(ROW(coalesce(old.id, nextval('ruststream_internal.subscription_id')), $1, s.relation, s.key_query, s.recorded, NULL,
		CASE WHEN s.watched IS NOT NULL THEN ARRAY(SELECT unnest(s.watched)) END, NULL, '{}', NULL, s.backfill, s.key_types,
		s.is_traced, s.reason, s.missing_index, s.advice)::ruststream_internal.source);
	u.owner := ruststream_internal.owner_of(u);
	PERFORM ruststream_internal.check_bound(u.name, u.owner, s);
	s := ruststream_internal.reshape(u.name, u.owner, s);

	IF old.id IS NOT NULL THEN
		difference := ruststream_internal.compare(old, ruststream_internal.reshape(u.name, u.owner, ruststream_internal.rebind(old)));
		lost := difference.lost;
		is_stale := is_stale OR difference.is_stale OR NOT old.partitions @> s.partitions;
		IF (s.key_query IS NULL, s.recorded_numbers) <> (old.key_query IS NULL, old.recorded_numbers) THEN
			-- The new definition cannot map the rows that the old one has recorded.
			s.id := nextval('ruststream_internal.subscription_id');
			is_stale := true;
			IF EXISTS (SELECT FROM unnest(old.recorded_numbers) AS r (number)
				WHERE NOT EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = s.relation AND a.attnum = r.number AND NOT a.attisdropped))
			THEN
				lost := coalesce(lost, format('a column of the key of table %s was dropped', s.relation));
			ELSIF old.key_query IS NOT NULL AND (current_setting('transaction_isolation') NOT LIKE 'read %' -- an old snapshot may hide entries
				OR EXISTS (SELECT FROM ruststream_internal.change AS c WHERE c.subscription_id = $1 AND c.source_id = old.id AND c.vals IS NOT NULL))
			THEN
				lost := coalesce(lost, format('table %s got another key while its changes were waiting', s.relation));
			END IF;
		END IF;
	END IF;
	PERFORM ruststream_internal.store_source(s);
	IF old.id IS NOT NULL AND is_stale THEN
		PERFORM ruststream_internal.log_refresh($1, lost);
	ELSIF old.id IS NULL AND s.backfill THEN
		INSERT INTO ruststream_internal.change (subscription_id, lane, source_id) VALUES ($1, 'bulk', s.id);
		PERFORM ruststream_internal.wake_runs($1);
	END IF;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.log_remove(subscription_id integer, source regclass)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
DELETE FROM ruststream_internal.source AS s WHERE s.subscription_id = $1 AND s.relation = $2;
$$;

-- Return the statement that creates an index for a key, or NULL if an index begins with one of its columns.
CREATE OR REPLACE FUNCTION ruststream_internal.missing_index(relation regclass, key name[])
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT format('CREATE INDEX ON %s (%s)', relation, (SELECT string_agg(quote_ident(k), ', ') FROM unnest(key) AS k))
WHERE EXISTS (SELECT FROM pg_class AS c WHERE c.oid = ANY (ruststream_internal.tree(relation)) AND c.relkind = 'r' AND NOT EXISTS (
	SELECT FROM pg_index AS i JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
	WHERE i.indrelid = c.oid AND i.indisvalid AND i.indpred IS NULL AND a.attname = ANY (key)));
$$;

-- Return the current names of the columns that a source watches, or NULL for all.
CREATE OR REPLACE FUNCTION ruststream_internal.watched(s ruststream_internal.source)
RETURNS name[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY(SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = s.relation AND a.attname = ANY (s.watched) ORDER BY a.attnum) WHERE s.watched IS NOT NULL;
$$;

-- Check the columns that a call of on_change names, and return its source with their numbers.
CREATE OR REPLACE FUNCTION ruststream_internal.find_source_columns(s ruststream_internal.source, plan ruststream_internal.plan)
RETURNS ruststream_internal.source
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.record;
BEGIN
	IF s.key_query IS NOT NULL THEN
		PERFORM ruststream_internal.refuse_superuser(plan.subscription_id);
		s.key_types := ruststream_internal.check_key_query(plan, ruststream_internal.marked_rows(s.relation, NULL), s.key_query);
		s.recorded := ruststream_internal.read_columns(plan.settings ->> 'search_path', s.relation, s.key_query);
	ELSIF s.recorded IS NULL THEN
		SELECT array_agg(a.attname ORDER BY k.n) INTO s.recorded
			FROM pg_index AS i CROSS JOIN unnest(i.indkey) WITH ORDINALITY AS k (number, n) JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.number
			WHERE i.indrelid = s.relation AND i.indisprimary AND k.n <= i.indnkeyatts;
	END IF;
	IF s.recorded IS NULL THEN
		RAISE undefined_object USING MESSAGE = format('table %s has no primary key', s.relation),
			HINT = 'Set key to the columns that the function takes, or give a key_query.';
	END IF;
	FOR bad IN SELECT c.name, a.attnum FROM (SELECT unnest(s.recorded) UNION ALL SELECT unnest(s.watched)) AS c (name)
			LEFT JOIN pg_attribute AS a ON a.attrelid = s.relation AND a.attname = c.name AND a.attnum > 0 AND NOT a.attisdropped
		WHERE a.attnum IS NULL OR a.attgenerated = 'v'
	LOOP
		IF bad.attnum IS NULL THEN
			RAISE undefined_column USING MESSAGE = format('column "%s" of table %s does not exist', bad.name, s.relation),
				HINT = 'Write the names in key and columns as they are stored, without SQL quotes.';
		END IF;
		RAISE feature_not_supported USING MESSAGE = format('column "%s" is a virtual generated column', bad.name),
			DETAIL = 'Triggers do not see its values.', HINT = 'Name the columns that it is computed from.';
	END LOOP;
	RETURN ruststream_internal.rebind(s);
END $$;

-- Report what may surprise the user of a new definition.
CREATE OR REPLACE FUNCTION ruststream_internal.advise(s ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	nullable pg_catalog.name := (SELECT min(a.attname::text) FROM pg_attribute AS a WHERE a.attrelid = s.relation AND a.attname = ANY (s.recorded) AND NOT a.attnotnull);
	index pg_catalog.text := ruststream_internal.missing_index(s.relation, s.recorded);
BEGIN
	IF s.key_query IS NULL AND nullable IS NOT NULL THEN
		RAISE NOTICE 'column "%" of the key can be NULL', nullable USING
			DETAIL = 'The function is not called for such rows.', HINT = 'Make the column NOT NULL, or replace NULL in a key_query.';
	END IF;
	IF s.key_query IS NULL AND index IS NOT NULL THEN
		RAISE NOTICE 'table % has no index on the key', s.relation USING
			DETAIL = 'A function that looks up the rows of a key reads the whole table.', HINT = format('Run %s.', index);
	END IF;
	IF s.recorded = '{}' THEN
		RAISE NOTICE 'key_query reads no column of "changed"' USING
			DETAIL = format('Each change of table %s affects all keys that the query returns.', s.relation),
			HINT = 'Select from "changed" instead of the table, unless you want that.';
	END IF;
	IF s.watched IS NULL AND EXISTS (SELECT FROM pg_trigger AS t WHERE t.tgrelid = s.relation AND NOT t.tgisinternal AND t.tgtype & 19 = 19) THEN -- BEFORE UPDATE FOR EACH ROW
		RAISE NOTICE 'updates of every column of table % are recorded', s.relation USING
			DETAIL = 'If a trigger changes a column such as updated_at in each update, two handlers that write to this table can wake each other forever.',
			HINT = 'Name the columns that the function reads: columns => ..';
	END IF;
END $$;

-- Raise an error if a subscription is that of a derived table, whose sources follow from its view.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_derived(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	target pg_catalog.regclass := (ruststream_internal.log_derived(subscription_id)).target;
BEGIN
	IF target IS NOT NULL THEN
		RAISE wrong_object_type USING MESSAGE = format('that subscription belongs to derived table %s', target),
			HINT = 'Replace its view to change its sources. For a function, choose another name.';
	END IF;
END $$;

-- Create or alter the subscription for a call of on_change or derive, and return its id.  The caller's path finds the handler.
CREATE OR REPLACE FUNCTION ruststream_internal.subscribe_to_log(path text, u ruststream_internal.subscription)
RETURNS integer
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	existing pg_catalog.record;
BEGIN
	SELECT v.id, v.copied, v.paused INTO existing FROM ruststream_internal.visible_subscription AS v WHERE v.name = u.name AND v.queue = 'ruststream_internal.change'::regclass;
	IF existing.copied THEN
		PERFORM ruststream.resume(u.name);
		PERFORM ruststream.pause(u.name) WHERE existing.paused;
	END IF;
	PERFORM set_config('search_path', path, true);
	IF existing.id IS NULL THEN
		PERFORM ruststream.subscribe(u.name, 'ruststream_internal.change', u.handler, workers => 0);
		u.workers := coalesce(u.workers, 1);
	END IF;
	PERFORM ruststream.alter_subscription(u.name, u.handler, workers => u.workers, min_interval => u.min_interval, timeout => u.timeout,
		retry_delay => u.retry_delay, max_retry_delay => u.max_retry_delay);
	RETURN ruststream_internal.follower(u.name);
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.on_change(path text, source regclass, handler text, key name[], columns name[], key_query text, name text,
	backfill boolean, workers integer, min_interval interval, timeout interval, retry_delay interval, max_retry_delay interval)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	settings pg_catalog.jsonb := ruststream_internal.session_settings(path);
	u ruststream_internal.subscription;
	plan ruststream_internal.plan;
	function pg_catalog.oid;
	others ruststream_internal.source[];
	old ruststream_internal.source;
	s ruststream_internal.source;
	is_new boolean;
	has_new_settings boolean := false;
BEGIN
	IF source IS NULL OR handler IS NULL THEN
		RAISE null_value_not_allowed USING MESSAGE = format('argument "%s" must not be null', CASE WHEN source IS NULL THEN 'source' ELSE 'handler' END),
			HINT = 'Name a table and a function.';
	ELSIF key IS NOT NULL AND key_query IS NOT NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = 'key and key_query cannot be given together', HINT = 'Use key if the table contains the key.';
	ELSIF key = '{}' THEN
		RAISE invalid_parameter_value USING MESSAGE = 'key cannot have 0 columns', HINT = 'Name at least one column, or leave out the argument.';
	END IF;
	PERFORM ruststream_internal.flush_changes();
	u.name := coalesce(name, (SELECT n[cardinality(n)]::name FROM parse_ident(handler, false) AS n));
	u.owner := (SELECT r.oid FROM pg_roles AS r WHERE r.rolname = coalesce((SELECT v.owner FROM ruststream_internal.visible_subscription AS v WHERE v.name = u.name), current_user));
	PERFORM ruststream_internal.check_table(u.owner, source);
	EXECUTE format('LOCK TABLE %s IN ACCESS SHARE MODE', source);
	SELECT handler, workers, min_interval, timeout, retry_delay, max_retry_delay INTO u.handler, u.workers, u.min_interval, u.timeout, u.retry_delay, u.max_retry_delay;
	u.id := ruststream_internal.subscribe_to_log(path, u);
	PERFORM ruststream_internal.refuse_derived(u.id), ruststream_internal.log_follow(u.id);
	SELECT o.* INTO old FROM unnest(ruststream_internal.log_sources(u.id)) AS o WHERE o.relation = source;
	others := ARRAY(SELECT o FROM unnest(ruststream_internal.log_sources(u.id)) AS o WHERE o.relation <> source);
	FOR s IN SELECT * FROM unnest(others) AS o WHERE source = ANY (ruststream_internal.tree(o.relation)) OR o.relation = ANY (ruststream_internal.tree(source)) LOOP
		RAISE duplicate_object USING MESSAGE = format('subscription "%s" already follows rows of table %s through table %s', u.name, source, s.relation),
			HINT = 'Follow either a partitioned table or its partitions.';
	END LOOP;

	-- Other settings could change what the queries of the other sources mean.
	plan := ruststream_internal.log_settings(u.id);
	IF others = '{}' OR plan.settings IS NULL THEN
		has_new_settings := plan.settings IS DISTINCT FROM settings;
		plan.settings := settings;
	ELSIF plan.settings <> settings THEN
		RAISE NOTICE 'subscription "%" keeps its settings', u.name USING
			DETAIL = (SELECT format('Its runs use %s.', string_agg(format('%s = %L', e.key, e.value), ', ')) FROM jsonb_each_text(plan.settings) AS e WHERE e.value <> settings ->> e.key),
			HINT = 'Unsubscribe first to change them.';
	END IF;
	PERFORM ruststream_internal.log_configure(u.id, plan.settings) WHERE has_new_settings;

	function := ruststream_internal.function_of(u.id);
	plan.named := ruststream_internal.objects_of(function, ARRAY[source]);
	plan.key_types := ruststream_internal.key_types_of(function);
	PERFORM ruststream_internal.check_comparable(ruststream_internal.key_types_of(function));
	s := NULL;
	SELECT source, key, columns, rtrim(key_query, E'; \t\r\n'), coalesce(backfill, true) INTO s.relation, s.recorded, s.watched, s.key_query, s.backfill;
	s := ruststream_internal.find_source_columns(s, plan);
	PERFORM ruststream_internal.check_fit(o, function) FROM unnest(others || s) AS o;

	is_new := (s.key_query, s.recorded_numbers, s.watched_numbers, s.key_types) IS DISTINCT FROM (old.key_query, old.recorded_numbers, old.watched_numbers, old.key_types);
	IF is_new OR EXISTS (SELECT FROM ruststream_internal.lacking_triggers(u.name, source) AS l WHERE l.is_needed) THEN
		-- All earlier changes are then committed, and all later ones are recorded in the new way.
		EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', source);
		IF old.id IS NULL AND NOT s.backfill AND EXISTS (SELECT FROM ruststream_internal.trigger(u.name, source, true)) THEN
			RAISE NOTICE 'table % had a trigger for subscription "%", but was not its source', source, u.name USING
				DETAIL = 'This happens after a restore without the subscriptions. Earlier changes may not have been handled.',
				HINT = format('Run SELECT ruststream.refresh(%L) to handle all keys.', u.name);
		END IF;
		PERFORM ruststream_internal.repair_triggers(u.name, u.owner, source);
	ELSIF NOT has_new_settings AND s.backfill = old.backfill AND ruststream_internal.rival_of_key(old) IS NULL THEN
		RETURN u.name;
	END IF;
	PERFORM ruststream_internal.log_define(u.id, s, s.backfill AND (has_new_settings OR s.key_query IS DISTINCT FROM old.key_query
		OR old.watched IS NOT NULL AND (s.watched_numbers <@ old.watched_numbers) IS NOT TRUE));
	PERFORM ruststream_internal.advise(s) WHERE is_new;
	RETURN u.name;
END $$;

/*
 * on_change: after each change of a table, call a function with the keys that the change affects.  Calls with the same
 * name make one subscription with several sources.  Returns that name.
 *
 *	source			a table that the subscription's owner owns
 *	handler			a function that returns void, and takes one value or one array for each column of the key
 *	key				the columns of the source that contain the key; NULL: the primary key.  Rows with a NULL in one of them
 *					are skipped
 *	columns			record an update only if it changes one of these columns, or one from which the key is found; NULL:
 *					record every update that changes the row
 *	key_query		instead of key: a SELECT that finds the keys.  It reads the old and the new rows from "changed"
 *	name			the name of the subscription; NULL: the name of the function
 *	backfill		also handle the rows that exist already
 *	min_interval	the shortest time between two runs for live changes
 *	..				as for subscribe.  For these and min_interval, NULL keeps the value
 *
 * Runs use the search_path, TimeZone and similar settings of this call, unless the subscription has other sources.  A
 * repeated call does not block writers, unless it changes the source or repairs its triggers.
 *
 * Errors: those of subscribe; 42501 not the owner, 42809 not an ordinary or partitioned permanent table, 0A000 forced
 * row-level security or a virtual column, 42703 no such column, 42704 no primary key, 42804 the key does not fit the
 * function, 42710 the name or the rows are taken, and those of key_query.
 */
CREATE OR REPLACE FUNCTION ruststream.on_change(
	source regclass,
	handler text,
	key name[] DEFAULT NULL,
	columns name[] DEFAULT NULL,
	key_query text DEFAULT NULL,
	name text DEFAULT NULL,
	backfill boolean DEFAULT true,
	workers integer DEFAULT NULL,
	min_interval interval DEFAULT NULL,
	timeout interval DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS $$
SELECT ruststream_internal.on_change(pg_catalog.current_setting('search_path'), source, handler, key, columns, key_query, name, backfill,
	workers, min_interval, timeout, retry_delay, max_retry_delay);
$$;

-- Drop a subscription's triggers on a source, or on all tables.  That waits for the writers, so none of them adds an entry later.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_triggers(name text, source regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	t pg_catalog.record;
BEGIN
	FOR t IN SELECT g.tgname, g.tgrelid::regclass AS relation, g.tgtype & 1 = 1 AS for_rows, pg_has_role(c.relowner, 'USAGE') AS is_allowed
		FROM pg_trigger AS g JOIN pg_class AS c ON c.oid = g.tgrelid
		WHERE g.tgfoid = 'ruststream_internal.record_change'::regproc AND g.tgparentid = 0
			AND g.tgargs = convert_to(name, getdatabaseencoding()) || decode('00', 'hex') AND (source IS NULL OR g.tgrelid = ANY (ruststream_internal.tree(source)))
		ORDER BY c.relispartition, g.tgrelid, g.tgname
	LOOP
		IF t.is_allowed THEN
			PERFORM ruststream_internal.set_trigger(name, t.relation, t.for_rows, false);
		ELSE
			RAISE WARNING 'trigger "%" remains on table %, which belongs to another role', t.tgname, t.relation
				USING HINT = format('Run DROP TRIGGER %I ON %s as that role.', t.tgname, t.relation);
		END IF;
	END LOOP;
END $$;

/*
 * unsubscribe: delete a subscription, its failure history, and the triggers and waiting changes of on_change.  The rows
 * of a queue remain.
 *
 *	source	only stop following this table.  The last source takes the subscription with it
 *
 * Only members of the owner may call it.  Errors: 42704 no such subscription or source, 42809 it does not follow tables, 42501.
 */
CREATE OR REPLACE FUNCTION ruststream.unsubscribe(name text, source regclass DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	id integer := CASE WHEN source IS NOT NULL THEN ruststream_internal.follower(name)
		ELSE (SELECT v.id FROM ruststream_internal.visible_subscription AS v WHERE v.name = $1 AND v.queue = 'ruststream_internal.change'::regclass AND v.is_member) END;
	relations pg_catalog.regclass[] := ARRAY(SELECT s.relation FROM unnest(ruststream_internal.log_sources(id)) AS s);
BEGIN
	IF source <> ALL (relations) AND source IS NOT NULL THEN
		RAISE undefined_object USING MESSAGE = format('subscription "%s" does not follow table %s', name, source),
			HINT = 'Look up its tables in the view ruststream.sources.';
	END IF;
	IF id IS NOT NULL THEN
		PERFORM ruststream_internal.refuse_derived(id) WHERE source IS NOT NULL;
		PERFORM ruststream_internal.flush_changes(), ruststream_internal.drop_triggers(name, source);
	END IF;
	IF source IS NOT NULL AND cardinality(relations) > 1 THEN
		PERFORM ruststream_internal.log_remove(id, source);
	ELSE
		PERFORM ruststream_internal.unsubscribe(name);
	END IF;
END $$;

-- One row per table that a subscription follows.  Only members of its owner see a key_query, which may contain values.
CREATE OR REPLACE VIEW ruststream.sources WITH (security_barrier) AS
SELECT v.name AS subscription, s.relation AS source, ruststream_internal.watched(s) AS columns,
	CASE WHEN s.key_query IS NULL THEN s.recorded END AS key,
	CASE WHEN v.is_member THEN nullif(s.key_query, '') END AS key_query,
	CASE WHEN s.key_query IS NULL THEN ruststream_internal.missing_index(s.relation, s.recorded) WHEN v.is_member THEN s.missing_index END AS missing_index,
	nullif(concat_ws(' ', CASE s.key_query WHEN '' THEN 'Each change refreshes all keys' ELSE 'A change leads to a part of the key' END || ', because ' || s.reason || '.',
		s.advice), '') AS note,
	(SELECT d.target FROM ruststream_internal.derived AS d WHERE d.subscription_id = v.id) AS target
FROM ruststream_internal.visible_subscription AS v JOIN ruststream_internal.source AS s ON s.subscription_id = v.id
OFFSET 0;

COMMENT ON VIEW ruststream.sources IS 'one row per table that a subscription follows: its watched columns, and how its keys are found';
