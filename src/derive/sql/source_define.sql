/*
 * Check and store the definition of a source.  add_source calls settings_for and then define_source.
 */

-- Return the names of the settings that affect values.  Runs use the values that the user's session had.
CREATE OR REPLACE FUNCTION ruststream_internal.setting_names()
RETURNS text[]
LANGUAGE sql IMMUTABLE
AS $$
SELECT '{search_path, TimeZone, DateStyle, IntervalStyle, extra_float_digits, bytea_output, xmlbinary, xmloption,
	default_text_search_config, timezone_abbreviations, lc_monetary, lc_numeric, lc_time,
	standard_conforming_strings}'::pg_catalog.text[];
$$;

-- Return these settings of this session, with the caller's search path.
CREATE OR REPLACE FUNCTION ruststream_internal.session_settings(path text)
RETURNS jsonb
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT jsonb_object_agg(n, current_setting(n)) || jsonb_build_object('search_path', path)
FROM unnest(ruststream_internal.setting_names()) AS n;
$$;

-- Add or replace a source that has its triggers or is pending.
-- If "is_stale", results from the former definition may be wrong.
CREATE OR REPLACE FUNCTION ruststream_internal.replace_source(u ruststream_internal.subscription,
	s ruststream_internal.source, is_stale boolean)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	old ruststream_internal.source;
	difference pg_catalog.record;
BEGIN
	SELECT o.* INTO old FROM ruststream_internal.source AS o
	WHERE o.subscription_id = u.id AND o.relation = s.relation FOR UPDATE;
	s.id := coalesce(old.id, ruststream_internal.next_id());
	s.subscription_id := u.id;
	s := ruststream_internal.rebind(s);
	PERFORM ruststream_internal.check_bound(u.name, u.owner, s);
	s := ruststream_internal.with_fingerprint(u.name, u.owner, s);
	IF old.id IS NULL THEN
		PERFORM ruststream_internal.store_source(s);
		IF s.backfill AND EXISTS (
			SELECT FROM ruststream_internal.source AS o WHERE o.subscription_id = u.id AND o.id <> s.id)
		THEN
			INSERT INTO ruststream_internal.change (subscription_id, kind, source_id) VALUES (u.id, 'table', s.id);
			PERFORM ruststream_internal.wake_runs(u.id);
		ELSIF s.backfill THEN
			PERFORM ruststream_internal.request_refresh(u.id, NULL);
		END IF;
		RETURN;
	END IF;

	difference := ruststream_internal.compare(old,
		ruststream_internal.with_fingerprint(u.name, u.owner, ruststream_internal.rebind(old)));
	IF (s.key_query IS NULL, s.recorded_numbers) <> (old.key_query IS NULL, old.recorded_numbers) THEN
		-- The new definition cannot map the rows that the old one has recorded.
		s.id := ruststream_internal.next_id();
		is_stale := true;
		IF NOT old.recorded_numbers
			<@ ARRAY(SELECT a.attnum FROM pg_attribute AS a WHERE a.attrelid = s.relation AND NOT a.attisdropped)
		THEN
			difference.lost := coalesce(difference.lost,
				format('a column of the key of table %s was dropped', s.relation));
		ELSIF old.key_query IS NOT NULL AND (
			current_setting('transaction_isolation') NOT LIKE 'read %' -- an old snapshot may hide entries
			OR EXISTS (SELECT FROM ruststream_internal.change AS c
				WHERE c.subscription_id = u.id AND c.source_id = old.id AND c.kind = 'rows')
			OR EXISTS (SELECT FROM ruststream_internal.waiting AS w
				WHERE w.subscription_id = u.id AND w.source_id = old.id AND w.vals IS NOT NULL))
		THEN
			difference.lost := coalesce(difference.lost,
				format('table %s got another key while its changes were waiting', s.relation));
		END IF;
	END IF;
	PERFORM ruststream_internal.store_source(s);
	IF is_stale OR difference.is_stale OR NOT old.partitions @> s.partitions THEN
		PERFORM ruststream_internal.request_refresh(u.id, difference.lost);
	END IF;
END $$;

-- Check the columns that a call of on_change names, and return its source with their numbers.
CREATE OR REPLACE FUNCTION ruststream_internal.find_source_columns(s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql
AS $$
DECLARE
	bad pg_catalog.record;
BEGIN
	s.recorded := coalesce(s.recorded, (
		SELECT array_agg(a.attname ORDER BY k.n)
		FROM pg_index AS i CROSS JOIN unnest(i.indkey) WITH ORDINALITY AS k (number, n)
			JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.number
		WHERE i.indrelid = s.relation AND i.indisprimary AND k.n <= i.indnkeyatts));
	IF s.recorded IS NULL THEN
		RAISE undefined_object USING MESSAGE = format('table %s has no primary key', s.relation),
			HINT = 'Set key to the columns that the function takes, or give a key_query.';
	END IF;
	FOR bad IN SELECT c.name, a.attnum
		FROM (SELECT unnest(s.recorded) UNION ALL SELECT unnest(s.watched)) AS c (name) LEFT JOIN pg_attribute AS a
			ON a.attrelid = s.relation AND a.attname = c.name AND a.attnum > 0 AND NOT a.attisdropped
		WHERE a.attnum IS NULL OR a.attgenerated = 'v'
	LOOP
		IF bad.attnum IS NULL THEN
			RAISE undefined_column USING
				MESSAGE = format('column "%s" of table %s does not exist', bad.name, s.relation),
				HINT = 'Write the names in key and columns as they are stored, without SQL quotes.';
		END IF;
		RAISE feature_not_supported USING MESSAGE = format('column "%s" is a virtual generated column', bad.name),
			DETAIL = 'Triggers do not see its values.', HINT = 'Name the columns that it is computed from.';
	END LOOP;
	s.watched := CASE WHEN s.watched IS NOT NULL THEN ARRAY(SELECT unnest(s.watched)) END;
	RETURN ruststream_internal.rebind(s);
END $$;

-- Report the facts that may surprise the user of a new definition.
CREATE OR REPLACE FUNCTION ruststream_internal.advise(s ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql STABLE
AS $$
DECLARE
	nullable pg_catalog.name := (SELECT min(a.attname::text) FROM pg_attribute AS a
		WHERE a.attrelid = s.relation AND a.attname = ANY (s.recorded) AND NOT a.attnotnull);
	index pg_catalog.text := ruststream_internal.missing_index(s.relation, s.recorded);
BEGIN
	IF s.key_query IS NULL AND nullable IS NOT NULL THEN
		RAISE NOTICE 'column "%" of the key can be NULL', nullable USING
			DETAIL = 'The function is not called for such rows.',
			HINT = 'Make the column NOT NULL, or replace NULL in a key_query.';
	END IF;
	IF s.key_query IS NULL AND index IS NOT NULL THEN
		RAISE NOTICE 'table % has no index on the key', s.relation USING
			DETAIL = 'A function that looks up the rows of a key reads the whole table.',
			HINT = format('Run %s.', index);
	END IF;
	IF s.recorded = '{}' THEN
		RAISE NOTICE 'key_query reads no column of "changed"' USING
			DETAIL = format('Each change of table %s affects all keys that the query returns.', s.relation),
			HINT = 'Select from "changed" instead of the table, unless you want that.';
	END IF;
	IF s.watched IS NULL AND EXISTS (SELECT FROM pg_trigger AS t
		WHERE t.tgrelid = s.relation AND NOT t.tgisinternal AND t.tgtype & 19 = 19) -- BEFORE UPDATE FOR EACH ROW
	THEN
		RAISE NOTICE 'updates of every column of table % are recorded', s.relation USING
			DETAIL = 'If a trigger changes a column such as updated_at in each update, '
				'two handlers that write to this table can wake each other forever.',
			HINT = 'Name the columns that the function reads: columns => ..';
	END IF;
END $$;

-- Raise an error unless "target" is NULL.  The sources of a derived table follow from its view.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_derived(target regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF target IS NOT NULL THEN
		RAISE wrong_object_type USING
			MESSAGE = format('that subscription belongs to derived %s %s',
				(pg_identify_object('pg_class'::regclass, target, 0)).type, target),
			HINT = 'Replace its view to change its sources. For a function, choose another name.';
	END IF;
END $$;

-- Check that a subscription can take this source, and return the settings that its runs will use.
CREATE OR REPLACE FUNCTION ruststream_internal.settings_for(subscription_id integer, source regclass, session jsonb)
RETURNS jsonb
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	u ruststream_internal.subscription := ruststream_internal.subscription_here($1);
	other pg_catalog.regclass;
BEGIN
	PERFORM ruststream_internal.refuse_derived(d.target)
		FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1;
	PERFORM ruststream_internal.follow($1);
	FOR other IN SELECT s.relation FROM ruststream_internal.source AS s
		WHERE s.subscription_id = $1 AND s.relation <> $2 ORDER BY s.id
	LOOP
		IF source = ANY (ruststream_internal.tree(other)) OR other = ANY (ruststream_internal.tree(source)) THEN
			RAISE duplicate_object USING
				MESSAGE = format('subscription "%s" already follows rows of table %s through table %s',
					u.name, source, other),
				HINT = 'Follow either a partitioned table or its partitions.';
		END IF;
	END LOOP;
	-- Other settings could change the meaning of the other sources' queries.
	IF NOT FOUND OR u.settings IS NULL THEN
		RETURN session;
	ELSIF u.settings <> session THEN
		RAISE NOTICE 'subscription "%" keeps its settings', u.name USING
			DETAIL = (SELECT format('Its runs use %s.', string_agg(format('%s = %L', e.key, e.value), ', '))
				FROM jsonb_each_text(u.settings) AS e WHERE e.value <> session ->> e.key),
			HINT = 'Unsubscribe first to change them.';
	END IF;
	RETURN u.settings;
END $$;

-- Give a new or changed source of on_change its triggers.
CREATE OR REPLACE FUNCTION ruststream_internal.prepare_source(u ruststream_internal.subscription,
	s ruststream_internal.source, is_added boolean)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	former pg_catalog.regclass;
BEGIN
	-- Keep runs and writers away.  Then all earlier changes are committed, and later ones are recorded in the new way.
	PERFORM ruststream_internal.check_table(u.owner, s.relation);
	PERFORM ruststream_internal.stop_runs(u.id);
	PERFORM ruststream_internal.lock_tree(s.relation, 'ShareRowExclusiveLock', NULL);
	-- The triggers of a former source above or below this one would collide with the new ones.
	PERFORM ruststream_internal.drop_unwanted_triggers(p.name, p.relation) FROM ruststream_internal.pending AS p
	WHERE p.name = u.name AND p.relation <> s.relation
		AND ruststream_internal.root(p.relation) = ruststream_internal.root(s.relation);
	IF is_added AND NOT s.backfill AND EXISTS (
		SELECT FROM ruststream_internal.orphan AS o WHERE o.subscription = u.name AND o.relation = s.relation)
	THEN
		RAISE NOTICE 'table % had a trigger for subscription "%", but was not its source', s.relation, u.name USING
			DETAIL = 'This happens after a restore without the subscriptions. '
				'Earlier changes may not have been handled.',
			HINT = format('Run SELECT ruststream.refresh(%L) to handle all keys.', u.name);
	END IF;
	PERFORM ruststream_internal.repair_triggers(u.name, u.owner, s.relation);
	-- The table that had this name stays a source, so that the refresh finds the keys that only it has.
	FOR former IN SELECT o.relation FROM ruststream_internal.source AS o
		WHERE o.subscription_id = u.id AND s.relation = ANY (ruststream_internal.rivals_of_table(o))
	LOOP
		PERFORM ruststream_internal.request_refresh(u.id, NULL);
		RAISE NOTICE 'subscription "%" still follows table %, which had this name', u.name, former USING
			HINT = format('After ruststream.wait_for, run SELECT ruststream.unsubscribe(%L, %L).', u.name, former);
	END LOOP;
END $$;

-- Add or replace a source of on_change.  If "recorded" is NULL, it is the primary key.  Write only changes.
CREATE OR REPLACE FUNCTION ruststream_internal.define_source(subscription_id integer, source regclass, recorded name[],
	watched name[], key_query text, key_types regtype[], backfill boolean, settings jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	u ruststream_internal.subscription := ruststream_internal.subscription_here($1);
	function pg_catalog.oid := ruststream_internal.function_of($1);
	has_new_settings boolean := u.settings IS DISTINCT FROM settings;
	old ruststream_internal.source;
	s ruststream_internal.source;
	is_new boolean;
BEGIN
	SELECT source, recorded, watched, key_query, key_types, backfill, false
	INTO s.relation, s.recorded, s.watched, s.key_query, s.key_types, s.backfill, s.is_traced;
	s := ruststream_internal.find_source_columns(s);
	PERFORM ruststream_internal.check_fit(sorted.o, function) FROM (
		SELECT o FROM ruststream_internal.source AS o
		WHERE o.subscription_id = $1 AND o.relation <> $2 ORDER BY o.id) AS sorted;
	PERFORM ruststream_internal.check_fit(s, function);

	SELECT o.* INTO old FROM ruststream_internal.source AS o WHERE o.subscription_id = $1 AND o.relation = $2;
	is_new := (s.key_query, s.recorded_numbers, s.watched_numbers, s.key_types)
		IS DISTINCT FROM (old.key_query, old.recorded_numbers, old.watched_numbers, old.key_types);
	IF is_new OR EXISTS (SELECT FROM ruststream_internal.lacking_triggers(u.name, source) AS l WHERE l.is_needed) THEN
		PERFORM ruststream_internal.prepare_source(u, s, old.id IS NULL);
	ELSIF has_new_settings OR s.backfill <> old.backfill OR ruststream_internal.rival_of_key(old) IS NOT NULL
		OR ruststream_internal.rivals_of_table(old) <> '{}'
	THEN
		PERFORM ruststream_internal.stop_runs($1);
	ELSE
		RETURN;
	END IF;
	IF has_new_settings THEN
		UPDATE ruststream_internal.subscription AS o SET settings = $8 WHERE o.id = $1;
	END IF;
	PERFORM ruststream_internal.replace_source(u, s, s.backfill AND (has_new_settings
		OR s.key_query IS DISTINCT FROM old.key_query
		OR old.watched IS NOT NULL AND (s.watched_numbers <@ old.watched_numbers) IS NOT TRUE));
	IF is_new THEN
		PERFORM ruststream_internal.advise(s);
	END IF;
END $$;
