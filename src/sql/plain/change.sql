/*
 * ruststream.on_change: follow the changes of a table, and wait until they are handled.  That table is the
 * "source".  Its triggers record the keys of changed rows as tasks in a "change queue".
 *
 * Inserting into a change queue can run code that the queue's owner wrote, so the insert must run as that owner.  A
 * SECURITY DEFINER function can run as only one role.  So each subscription N has its own trigger function,
 * ruststream_record_N, in the schema of its change queue.  The function is SECURITY DEFINER and belongs to the
 * subscription's owner.  Other roles may not execute it, so they cannot attach it to another table and add keys.
 */

/*
 * Return the current names of the source's columns, with NULL for a dropped column.  Look them up by
 * number, which survives renames.  In a copy of the database, look them up by name.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_current_columns(s ruststream.subscription, names name[], numbers smallint[])
RETURNS name[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT array_agg(a.attname ORDER BY c.i)
FROM ruststream.internal_is_here(s.database, s.catalog, s.system_identifier) AS is_here
	CROSS JOIN unnest(names, numbers) WITH ORDINALITY AS c (name, number, i)
	LEFT JOIN pg_attribute AS a ON a.attrelid = s.source AND NOT a.attisdropped
		AND CASE WHEN is_here THEN a.attnum = c.number ELSE a.attname = c.name END;
$$;

-- Return the types of the key's columns, or NULL if the subscription has no source.
CREATE OR REPLACE FUNCTION ruststream.internal_key_types(s ruststream.subscription)
RETURNS regtype[]
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT array_agg(ruststream.internal_column_type(s.source, c.name) ORDER BY c.i)
FROM unnest(ruststream.internal_current_columns(s, s.source_key, s.source_key_numbers)) WITH ORDINALITY AS c (name, i);
$$;

-- Check the columns that the subscription names, and note their numbers.
CREATE OR REPLACE FUNCTION ruststream.internal_find_columns(s ruststream.subscription)
RETURNS ruststream.subscription
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	wanted record;
BEGIN
	IF s.source_key = '{}' OR s.source_columns = '{}' THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('%s cannot have 0 columns', CASE WHEN s.source_key = '{}' THEN 'key' ELSE 'columns' END),
			HINT = 'Name at least one column, or leave out the argument.';
	END IF;
	s.source_key_numbers := '{}';
	s.source_column_numbers := CASE WHEN s.source_columns IS NOT NULL THEN '{}'::smallint[] END;
	FOR wanted IN
		SELECT c.name, c.is_key, a.attnum, a.atttypid, a.attgenerated = 'v' AS is_virtual,
			coalesce((SELECT o.collisdeterministic FROM pg_collation AS o WHERE o.oid = a.attcollation), true)
				AND (t.typtype = 'e' OR ruststream.internal_column_type(s.source, c.name)
					= ANY ('{int2,int4,int8,text,varchar,bpchar,uuid,bool,date,timestamp,timestamptz}'::regtype[])) AS has_one_text
		FROM (SELECT k.name, true, k.i FROM unnest(s.source_key) WITH ORDINALITY AS k (name, i)
			  UNION ALL
			  SELECT k.name, false, k.i FROM unnest(s.source_columns) WITH ORDINALITY AS k (name, i)) AS c (name, is_key, i)
			LEFT JOIN pg_attribute AS a ON a.attrelid = s.source AND a.attname = c.name AND a.attnum > 0 AND NOT a.attisdropped
			LEFT JOIN pg_type AS t ON t.oid = a.atttypid
		ORDER BY c.is_key, c.i
	LOOP
		IF wanted.attnum IS NULL THEN
			RAISE undefined_column USING
				MESSAGE = format('column "%s" of table %s does not exist', wanted.name, ruststream.internal_label(s.source));
		ELSIF wanted.is_virtual THEN
			RAISE feature_not_supported USING
				MESSAGE = format('column "%s" is a virtual generated column', wanted.name),
				DETAIL = 'Triggers do not see its values.',
				HINT = 'Name the columns that it is computed from.';
		ELSIF NOT wanted.is_key THEN
			s.source_column_numbers := s.source_column_numbers || wanted.attnum;
		ELSIF wanted.has_one_text THEN
			s.source_key_numbers := s.source_key_numbers || wanted.attnum;
		ELSE
			RAISE datatype_mismatch USING
				MESSAGE = format('column "%s" cannot be part of the key: it is of type %s', wanted.name, format_type(wanted.atttypid, NULL)),
				DETAIL = 'Equal values of this type or collation may have different texts.',
				HINT = 'Use columns that are integers, text, varchar, char(n), uuid, boolean, dates, timestamps or enums.';
		END IF;
	END LOOP;
	RETURN s;
END $$;

/*
 * Return an expression for a row's key as text, in the format that the C extension uses.  The expression must run
 * with the time zone UTC.  It gives NULL if a column of the key is null.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_key_text(s ruststream.subscription, of_row text)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE count(*)
	WHEN count(c.name) THEN CASE count(*) WHEN 1 THEN min(v.text)
		ELSE format('CASE WHEN num_nulls(%1$s) = 0 THEN ARRAY[%1$s]::text END', string_agg(v.text, ', ' ORDER BY c.i)) END
	ELSE 'NULL::text' END
FROM ROWS FROM (unnest(ruststream.internal_current_columns(s, s.source_key, s.source_key_numbers)),
		unnest(ruststream.internal_key_types(s))) WITH ORDINALITY AS c (name, type, i)
	CROSS JOIN LATERAL (SELECT format(CASE
			WHEN c.type = 'bool'::regtype THEN 'left(%s.%I::text, 1)'
			WHEN c.type = ANY ('{date,timestamp,timestamptz}'::regtype[]) THEN 'to_jsonb(%s.%I) #>> ''{}'''
			ELSE '%s.%I::text' END, of_row, coalesce(c.name, ''))) AS v (text);
$$;

/*
 * Return the statement that records the keys of a change.  "before" and "after" name the old and the new row.
 *
 * An update that changes nothing is not recorded, because two handlers could otherwise wake each other forever.  A
 * handler's changes to the key that it is handling are not recorded either.  This second rule applies only in
 * sessions of the subscription's owner, because only these sessions run the handler.
 *
 * Each key is recorded only once per statement.  The INSERT skips a key if the current statement has written the
 * key's newest row in the queue.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_recording(s ruststream.subscription, event text, before text, after text)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	key_before text := ruststream.internal_key_text(s, before);
	key_after text := ruststream.internal_key_text(s, after);
	columns name[] := ruststream.internal_current_columns(s, s.source_columns, s.source_column_numbers);
	is_changed text := CASE WHEN columns IS NULL THEN format('%s::record *<> %s::record', before, after)
		ELSE (SELECT format('ROW(%s)::record *<> ROW(%s)::record', string_agg(format('%s.%I', before, c.name), ', '),
				string_agg(format('%s.%I', after, c.name), ', '))
			FROM unnest(columns) AS c (name) WHERE c.name IS NOT NULL) END;
	changed text := CASE event
		WHEN 'INSERT' THEN format('(SELECT %s) AS c (key)', key_after)
		WHEN 'DELETE' THEN format('(SELECT %s) AS c (key)', key_before)
		WHEN 'UPDATE' THEN format('(SELECT %s, %s) AS u (before, after) CROSS JOIN LATERAL unnest(CASE
			WHEN u.before <> u.after OR num_nulls(u.before, u.after) > 0 THEN ARRAY[u.before, u.after]
			WHEN %s THEN ARRAY[u.after] END) AS c (key)', key_before, key_after, is_changed)
		ELSE format('(SELECT a.key FROM (SELECT %s, row_number() OVER () FROM %s AS r) AS a (key, n) GROUP BY a.key ORDER BY min(a.n)) AS c',
			ruststream.internal_key_text(s, 'r'), ruststream.internal_label(s.source)) END;
BEGIN
	RETURN format('INSERT INTO %1$s (key) SELECT c.key FROM %2$s WHERE c.key IS NOT NULL
		AND (session_user = current_user AND current_setting(''ruststream_session.key_%3$s'', true) = ''='' || c.key) IS NOT TRUE
		AND (SELECT l.transaction_id = pg_current_xact_id() AND l.published_at >= statement_timestamp()
			FROM %1$s AS l WHERE l.key = c.key AND l.retry_after IS NULL
			ORDER BY l.key DESC, l.retry_after DESC NULLS LAST, l.id DESC LIMIT 1) IS NOT TRUE',
		ruststream.internal_label(s.queue), changed, s.id);
END $$;

/*
 * Create a subscription's triggers.  Also create their trigger function, unless it is up to date.  If a column or the
 * queue is renamed later, the trigger function builds its statement with the new names at each call, so that writes
 * to the source do not fail.
 *
 * The triggers' condition is always true.  It only creates dependencies, so that DROP .. CASCADE of the
 * queue or of the schema ruststream also drops the triggers.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_follow(s ruststream.subscription)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	schema name := (SELECT n.nspname FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = s.queue);
	function name := 'ruststream_record_' || s.id;
	followed record;
	defined pg_proc;
BEGIN
	SELECT string_agg(format('(%s, %L)', c.number, c.name), ', ') AS columns, count(*) AS number INTO followed
		FROM (SELECT unnest(s.source_key_numbers), unnest(ruststream.internal_current_columns(s, s.source_key, s.source_key_numbers))
			  UNION
			  SELECT unnest(s.source_column_numbers),
				unnest(ruststream.internal_current_columns(s, s.source_columns, s.source_column_numbers))) AS c (number, name)
		WHERE c.name IS NOT NULL;
	PERFORM ruststream.internal_define(schema, function, '() RETURNS trigger SECURITY DEFINER SET search_path = pg_catalog, pg_temp SET TimeZone = ''UTC''
		SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET plan_cache_mode = force_generic_plan SET jit = off', format($body$
BEGIN
	IF %s::regclass::text <> %L OR %s > (
		SELECT count(*) FROM pg_attribute AS a WHERE a.attrelid = %s AND (a.attnum, a.attname) IN (%s))
	THEN
		EXECUTE coalesce(ruststream.internal_recording((SELECT s FROM ruststream.subscription AS s WHERE s.id = %s), TG_OP, '($1)', '($2)'), 'SELECT') USING old, new;
	ELSIF TG_OP = 'INSERT' THEN
		%s;
	ELSIF TG_OP = 'UPDATE' THEN
		%s;
	ELSIF TG_OP = 'DELETE' THEN
		%s;
	ELSE
		%s;
	END IF;
	RETURN NULL;
END $body$, s.queue::oid, s.queue, followed.number, s.source::oid, coalesce(followed.columns, '(0, '''')'), s.id,
		ruststream.internal_recording(s, 'INSERT', 'old', 'new'), ruststream.internal_recording(s, 'UPDATE', 'old', 'new'),
		ruststream.internal_recording(s, 'DELETE', 'old', 'new'), ruststream.internal_recording(s, 'TRUNCATE', 'old', 'new')));
	SELECT p.* INTO defined FROM pg_proc AS p WHERE p.oid = format('%I.%I()', schema, function)::regprocedure;
	FOR followed IN SELECT CASE WHEN octet_length(t.name) < 64 THEN t.name ELSE format('ruststream_%s_%s', s.id, t.suffix) END AS name, t.events
		FROM (SELECT format('ruststream_%s_%s', s.name, v.suffix), v.* FROM (VALUES
				('changes', 'AFTER INSERT OR UPDATE OR DELETE ON %s FOR EACH ROW'),
				('truncate', 'BEFORE TRUNCATE ON %s FOR EACH STATEMENT')) AS v (suffix, events)) AS t (name, suffix, events)
	LOOP
		-- A restored trigger can call the function of another subscription's id.
		IF EXISTS (SELECT FROM pg_trigger AS t JOIN pg_proc AS p ON p.oid = t.tgfoid
			WHERE t.tgrelid = s.source AND t.tgname = followed.name AND p.proname <> function AND starts_with(p.proname, 'ruststream_record_'))
		THEN
			EXECUTE format('DROP TRIGGER %I ON %s', followed.name, ruststream.internal_label(s.source));
		END IF;
		CONTINUE WHEN EXISTS (SELECT FROM pg_trigger AS t WHERE t.tgrelid = s.source AND t.tgname = followed.name);
		-- An attacker may have created a function of this name first, to run code in sessions that write to the
		-- source.
		IF NOT pg_has_role(defined.proowner, (SELECT c.relowner FROM pg_class AS c WHERE c.oid = s.source), 'USAGE') THEN
			RAISE duplicate_function USING
				MESSAGE = format('function %I.%I() belongs to role %s', schema, function, defined.proowner::regrole), HINT = 'Drop that function.';
		END IF;
		-- The condition makes the trigger depend on these tables.  It calls no function, on which writers would need a privilege.
		EXECUTE format('CREATE TRIGGER %I %s WHEN ((%L::regclass, ''ruststream.subscription''::regclass) IS NOT NULL) EXECUTE FUNCTION %I.%I()',
			followed.name, format(followed.events, ruststream.internal_label(s.source)), ruststream.internal_label(s.queue), schema, function);
	END LOOP;
END $$;

-- Drop the change queue, and the triggers and function that internal_follow has created.
CREATE OR REPLACE FUNCTION ruststream.internal_unfollow(s ruststream.subscription)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = warning
AS $$
DECLARE
	object text;
BEGIN
	FOR object IN
		SELECT 'FUNCTION ' || p.oid::regprocedure FROM pg_proc AS p
		WHERE p.proname = 'ruststream_record_' || s.id AND p.prorettype = 'trigger'::regtype AND pg_has_role(p.proowner, 'USAGE')
		UNION ALL
		SELECT 'TABLE ' || c.oid::regclass FROM pg_class AS c WHERE c.oid = s.queue
	LOOP
		EXECUTE format('DROP %s CASCADE', object);
	END LOOP;
END $$;

CREATE OR REPLACE FUNCTION ruststream.internal_check_source(source regclass)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	label text := ruststream.internal_label(source);
	class pg_class;
BEGIN
	SELECT c.* INTO class FROM pg_class AS c WHERE c.oid = source;
	IF class.oid IS NULL THEN
		RAISE undefined_table USING MESSAGE = format('table with OID %s does not exist', source::oid);
	ELSIF NOT ruststream.internal_owns_table(source) THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be owner of table %s', class.relname);
	ELSIF class.relkind NOT IN ('r', 'p') THEN
		RAISE wrong_object_type USING
			MESSAGE = format('%s is not a table', label), HINT = 'Call ruststream.on_change for the underlying tables instead.';
	ELSIF class.relpersistence = 't' THEN
		RAISE wrong_object_type USING
			MESSAGE = format('table %s is temporary', label),
			HINT = 'Use a permanent or unlogged table, which other sessions can see.';
	ELSIF class.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits AS i WHERE i.inhparent = source) THEN
		RAISE wrong_object_type USING
			MESSAGE = format('table %s has inheritance children', label),
			HINT = 'Use a partitioned table, or use each child table separately.';
	END IF;
END $$;

-- Make the change queue of a subscription, in the schema of its source.  Attach that table if a restore has left it.
CREATE OR REPLACE FUNCTION ruststream.internal_create_change_queue(s ruststream.subscription)
RETURNS regclass
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	schema regnamespace := (SELECT c.relnamespace FROM pg_class AS c WHERE c.oid = s.source);
	name text := left(s.name, 48) || '_changes';
	number integer := 0;
	queue ruststream.queue;
BEGIN
	WHILE EXISTS (SELECT FROM pg_class AS c WHERE c.relnamespace = schema AND c.relname = name
		AND NOT (c.relkind = 'r' AND ruststream.internal_owns_table(c.oid) AND (ruststream.internal_queue_of(c.oid)).relation IS NULL
			AND EXISTS (SELECT FROM pg_attribute AS a WHERE a.attrelid = c.oid AND a.attname = 'transaction_id' AND a.atttypid = 'xid8'::regtype)))
	LOOP
		number := number + 1;
		name := format('%s_changes%s', left(s.name, 48), number);
	END LOOP;
	EXECUTE format('CREATE TABLE IF NOT EXISTS %s.%I (id bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, key text COLLATE "C", retry_after timestamptz,
		attempt integer NOT NULL DEFAULT 1, published_at timestamptz DEFAULT clock_timestamp(), transaction_id xid8 DEFAULT pg_current_xact_id(),
		headers jsonb)', schema, name);
	queue.relation := format('%s.%I', schema, name)::regclass;
	queue.partition_key_column := 'key';
	queue.isolation := 'read committed';
	RETURN ruststream.internal_attach_new(queue);
END $$;

CREATE OR REPLACE FUNCTION ruststream.internal_on_change(path text, path_is_set boolean, source regclass, handler text, key name[], columns name[],
	name text, backfill boolean, settings jsonb)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription;
	existing ruststream.subscription;
BEGIN
	IF source IS NULL OR handler IS NULL THEN
		RAISE null_value_not_allowed USING
			MESSAGE = format('argument "%s" must not be null', CASE WHEN source IS NULL THEN 'source' ELSE 'handler' END);
	END IF;
	PERFORM ruststream.internal_check_source(source);
	PERFORM ruststream.internal_sweep();
	EXECUTE format('LOCK TABLE %s IN ACCESS SHARE MODE', ruststream.internal_label(source));

	s.name := coalesce(name, (SELECT n.names[cardinality(n.names)] FROM ruststream.internal_handler_names(handler) AS n (names)));
	s.source := source;
	s.source_columns := columns;
	s.source_backfill := coalesce(backfill, false);
	s.source_key := coalesce(key, (SELECT array_agg(a.attname ORDER BY k.n)
		FROM pg_index AS i CROSS JOIN LATERAL unnest(i.indkey) WITH ORDINALITY AS k (number, n)
			JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = k.number
		WHERE i.indrelid = source AND i.indisprimary AND k.n <= i.indnkeyatts));
	IF s.source_key IS NULL THEN
		RAISE undefined_object USING
			MESSAGE = format('table %s has no primary key', ruststream.internal_label(source)),
			HINT = 'Set key to the columns that the function takes.';
	END IF;
	s := ruststream.internal_find_columns(s);

	existing := ruststream.internal_subscription_of(s.name);
	IF existing.id IS NULL OR existing.source_column_numbers IS DISTINCT FROM s.source_column_numbers THEN
		-- Take the same lock as CREATE TRIGGER.  All earlier changes are then committed, and all later ones are recorded.
		EXECUTE format('LOCK TABLE %s IN SHARE ROW EXCLUSIVE MODE', ruststream.internal_label(source));
		existing := ruststream.internal_subscription_of(s.name);
	END IF;
	IF existing.id IS NOT NULL AND existing.source IS DISTINCT FROM source THEN
		RAISE duplicate_object USING
			MESSAGE = format('subscription "%s" already exists for queue %s', s.name, ruststream.internal_label(existing.queue)),
			HINT = 'Choose another name with name => ..';
	ELSIF existing.source_key_numbers <> s.source_key_numbers
		AND ruststream.internal_is_here(existing.database, existing.catalog, existing.system_identifier)
	THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('subscription "%s" already exists with another key', s.name),
			DETAIL = 'The queue may have changes with the old key.',
			HINT = 'Choose another name, or run ruststream.unsubscribe first.';
	END IF;
	s.queue := coalesce(existing.queue, ruststream.internal_create_change_queue(s));
	s := ruststream.internal_begin_anew(s, path, path_is_set, handler, settings);
	IF backfill AND existing.id IS NULL THEN
		EXECUTE format('INSERT INTO %s (retry_after) VALUES (clock_timestamp())', ruststream.internal_label(s.queue));
	END IF;

	IF columns IS NULL AND EXISTS (SELECT FROM pg_trigger AS t
		WHERE t.tgrelid = source AND NOT t.tgisinternal AND t.tgtype & 19 = 19) -- BEFORE UPDATE FOR EACH ROW
	THEN
		RAISE NOTICE USING
			MESSAGE = format('updates of every column of table %s are recorded', ruststream.internal_label(source)),
			DETAIL = 'If a trigger changes a column such as updated_at in each update, two handlers that write to this table can wake each other forever.',
			HINT = 'Name the columns that the function reads: columns => ..';
	END IF;
	RETURN s.name;
END $$;

-- Split the text of a key into the values of its columns.
CREATE OR REPLACE FUNCTION ruststream.internal_split_key(key text, expected integer)
RETURNS text[]
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	parts text[] := CASE expected WHEN 1 THEN ARRAY[key] ELSE key::text[] END;
BEGIN
	IF cardinality(parts) <> expected THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('the key "%s" has %s columns instead of %s', key, cardinality(parts), expected),
			HINT = 'Write a key of several columns as an array, such as {1,2}.';
	END IF;
	RETURN parts;
END $$;

/*
 * Run a backfill task, which covers the rows that the source had before on_change was called.  The task's header
 * "after" has the last key recorded so far.  Record the next 1,000 keys, and add a backfill task for the remaining
 * keys.
 *
 * The new tasks get the current time as their retry_after.  So they are due, but sort after the changes that triggers
 * record, whose retry_after is NULL.  They also inherit this task's transaction_id, so a ruststream.wait_for that
 * waits for this task waits for them too.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_backfill(subscription text, transaction_id xid8, headers jsonb)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET TimeZone = 'UTC'
AS $$
DECLARE
	s ruststream.subscription := ruststream.internal_subscription_found(subscription);
	columns name[] := ruststream.internal_current_columns(s, s.source_key, s.source_key_numbers);
	types regtype[] := ruststream.internal_key_types(s);
	list text := (SELECT string_agg('r.' || quote_ident(c.name), ', ' ORDER BY c.i) FROM unnest(columns) WITH ORDINALITY AS c (name, i));
	behind text;
	keys text[];
BEGIN
	IF array_position(columns, NULL) IS NOT NULL THEN
		RETURN;
	END IF;
	SELECT format(' AND ROW(%s) > ROW(%s)', list, string_agg(format('%L::%s', p.part, types[p.i]), ', ' ORDER BY p.i)) INTO behind
		FROM unnest(ruststream.internal_split_key(headers ->> 'after', cardinality(columns))) WITH ORDINALITY AS p (part, i)
		WHERE headers ? 'after' HAVING count(*) > 0;
	EXECUTE format('SELECT array_agg(%1$s ORDER BY %2$s) FROM (SELECT DISTINCT %2$s FROM %3$s AS r WHERE num_nulls(%2$s) = 0%4$s ORDER BY %2$s LIMIT 1000) AS r',
		ruststream.internal_key_text(s, 'r'), list, ruststream.internal_label(s.source), behind) INTO keys;
	EXECUTE format('INSERT INTO %s (key, retry_after, transaction_id, headers)
			SELECT k.key, clock_timestamp(), $2, NULL::jsonb FROM unnest($1) AS k (key)
			UNION ALL SELECT NULL, clock_timestamp(), $2, jsonb_build_object(''after'', $1[1000]) WHERE cardinality($1) = 1000',
		ruststream.internal_label(s.queue)) USING keys, transaction_id;
END $$;

-- Return the change queue of a subscription.  Any role may ask, because reading the queue still needs a privilege.
CREATE OR REPLACE FUNCTION ruststream.internal_change_queue_of(subscription text)
RETURNS regclass
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription;
BEGIN
	SELECT o.* INTO s FROM ruststream.subscription AS o WHERE o.name = subscription;
	IF s.id IS NULL THEN
		RAISE undefined_object USING MESSAGE = format('subscription "%s" does not exist', subscription);
	ELSIF s.source IS NULL THEN
		RAISE wrong_object_type USING
			MESSAGE = format('subscription "%s" does not follow the changes of a table', subscription),
			HINT = 'Name a subscription that ruststream.on_change has created.';
	END IF;
	RETURN s.queue;
END $$;

/*
 * Set first_id to the first queued change that ruststream.wait_for must wait for, or to NULL if there is none.  It
 * must wait for changes whose transaction is visible in "snapshot".  It must also wait for changes with a future
 * transaction id, because these were restored from another server.
 *
 * While a backfill task remains, leave first_id and last_id unchanged.  Once no backfill task remains, the queue
 * receives no more changes that wait_for must wait for.  So the first call that finds no backfill task stores the
 * queue's largest id in last_id.  That call and all later ones search only from first_id to last_id.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_look_for_change(queue regclass, snapshot pg_snapshot, INOUT first_id bigint, INOUT last_id bigint)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	label text := ruststream.internal_label(queue);
	is_recording boolean;
BEGIN
	-- A task without a key is a backfill task, which may still record more keys.
	EXECUTE format('SELECT EXISTS (SELECT FROM %s WHERE key IS NULL)', label) INTO is_recording;
	IF is_recording THEN
		RETURN;
	ELSIF last_id IS NULL THEN
		EXECUTE format('SELECT max(id) FROM %s', label) INTO last_id;
	END IF;
	EXECUTE format('SELECT min(c.id) FROM (SELECT id FROM %s WHERE id BETWEEN $1 AND $2
			AND (pg_visible_in_snapshot(transaction_id, $3) OR transaction_id >= pg_snapshot_xmax(pg_current_snapshot()))
			ORDER BY id LIMIT 1) AS c', label) INTO first_id USING first_id, last_id, snapshot;
END $$;

CREATE OR REPLACE FUNCTION ruststream.on_change(
	source regclass,
	handler text,
	key name[] DEFAULT NULL,
	columns name[] DEFAULT NULL,
	name text DEFAULT NULL,
	backfill boolean DEFAULT true,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT 1,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT '1 s',
	backoff text DEFAULT 'exponential',
	max_retry_delay interval DEFAULT '1 h',
	lease interval DEFAULT '30 s',
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT '1 s',
	deliveries_per_commit integer DEFAULT 1,
	max_commit_wait interval DEFAULT '10 ms',
	coalescing boolean DEFAULT true)
RETURNS text
LANGUAGE sql
AS $$
SELECT ruststream.internal_on_change(pg_catalog.current_setting('search_path'), ruststream.internal_path_is_set(),
	source, handler, key, columns, name, backfill, pg_catalog.jsonb_build_object(
		'group_name', group_name, 'transactional', transactional, 'workers', workers, 'batch_size', batch_size,
		'max_attempts', max_attempts, 'dead_letter', dead_letter, 'on_error', on_error,
		'on_decode_error', on_decode_error, 'retry_delay', retry_delay, 'backoff', backoff,
		'max_retry_delay', max_retry_delay, 'lease', lease, 'timeout', timeout, 'poll_interval', poll_interval,
		'deliveries_per_commit', deliveries_per_commit, 'max_commit_wait', max_commit_wait, 'coalescing', coalescing));
$$;

CREATE OR REPLACE FUNCTION ruststream.record_change()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- This function records nothing, because the plain SQL edition uses ruststream_record_N instead.  Refuse BEFORE
	-- triggers, in which returning NULL would discard the row.
	IF TG_WHEN <> 'AFTER' THEN
		RAISE trigger_protocol_violated USING
			MESSAGE = 'function "ruststream.record_change" must be called after each row',
			HINT = 'Let ruststream.on_change create the trigger.';
	END IF;
	RETURN NULL;
END $$;

CREATE OR REPLACE PROCEDURE ruststream.wait_for(subscription text, timeout interval DEFAULT '10 s')
LANGUAGE plpgsql
AS $$
DECLARE
	until pg_catalog.timestamptz := pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) timeout;
	queue pg_catalog.regclass := ruststream.internal_change_queue_of(subscription);
	snapshot pg_catalog.pg_snapshot := pg_catalog.pg_current_snapshot();
	first_id bigint := 0;
	last_id bigint;
BEGIN
	LOOP
		COMMIT;
		SELECT l.first_id, l.last_id INTO first_id, last_id FROM ruststream.internal_look_for_change(queue, snapshot, first_id, last_id) AS l;
		EXIT WHEN first_id IS NULL;
		IF pg_catalog.clock_timestamp() OPERATOR(pg_catalog.>=) until THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = pg_catalog.format('subscription "%s" has not handled all changes within %s', subscription, timeout),
				HINT = 'Look for the reason in ruststream.status and ruststream.failure, or wait longer.';
		END IF;
		COMMIT;
		PERFORM pg_catalog.pg_sleep(0.01);
	END LOOP;
END $$;
