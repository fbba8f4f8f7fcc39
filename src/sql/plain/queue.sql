/*
 * Create queues, and check the descriptions of existing tables.
 */

-- Return the column that has a role, or NULL.
CREATE OR REPLACE FUNCTION ruststream.internal_role(queue ruststream.queue, role text)
RETURNS name
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT (to_jsonb(queue) ->> (role || '_column'))::name;
$$;

CREATE OR REPLACE FUNCTION ruststream.internal_form(queue ruststream.queue)
RETURNS ruststream.form
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN CASE
		WHEN queue.locked_until_column IS NOT NULL THEN 'lease'
		WHEN queue.lock_key IS NOT NULL THEN 'advisory_lock'
		ELSE 'row_lock'
	END::ruststream.form;
END $$;

/*
 * Return CREATE INDEX commands for the missing indexes that claims need.  With these indexes, a
 * claim never sorts, and never reads finished rows.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_missing_indexes(queue ruststream.queue)
RETURNS SETOF text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	order_columns name[] := ARRAY[queue.priority_column, queue.retry_after_column, queue.id_column];
	unprocessed text := quote_ident(queue.processed_at_column) || ' IS NULL';
	wanted record;
BEGIN
	FOR wanted IN
		SELECT array_remove(v.columns, NULL) AS columns, v.condition
		FROM (VALUES
				(true, ARRAY[queue.group_column] || order_columns, unprocessed),
				(queue.partition_key_column IS NOT NULL,
					ARRAY[queue.group_column, queue.partition_key_column] || order_columns, unprocessed),
				(queue.locked_until_column IS NOT NULL AND (queue.fifo OR queue.partition_key_column IS NOT NULL),
					ARRAY[CASE WHEN queue.fifo THEN queue.group_column ELSE queue.partition_key_column END, queue.locked_until_column],
					quote_ident(queue.locked_until_column) || ' IS NOT NULL')) AS v (is_needed, columns, condition)
		WHERE v.is_needed
	LOOP
		CONTINUE WHEN EXISTS (
			SELECT FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid JOIN pg_am AS m ON m.oid = c.relam
			WHERE i.indrelid = queue.relation AND i.indisvalid AND m.amname = 'btree'
				AND i.indnkeyatts = cardinality(wanted.columns)
				AND pg_get_expr(i.indpred, i.indrelid) IS NOT DISTINCT FROM '(' || wanted.condition || ')'
				AND (SELECT bool_and(a.attname IS NOT DISTINCT FROM wanted.columns[k.n] AND i.indoption[k.n - 1]
						= CASE WHEN a.attname IN (queue.priority_column, queue.retry_after_column) THEN 2 ELSE 0 END)
					 FROM generate_series(1, i.indnkeyatts) AS k (n)
						LEFT JOIN pg_attribute AS a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[k.n - 1]));
		RETURN NEXT format('CREATE INDEX ON %s (%s)%s', ruststream.internal_label(queue.relation),
			(SELECT string_agg(quote_ident(c.name) || CASE WHEN c.name IN (queue.priority_column, queue.retry_after_column)
				THEN ' NULLS FIRST' ELSE '' END, ', ' ORDER BY c.n)
			 FROM unnest(wanted.columns) WITH ORDINALITY AS c (name, n)),
			' WHERE (' || wanted.condition || ')');
	END LOOP;
END $$;

-- Return a table's qualified name, regardless of the search path.
CREATE OR REPLACE FUNCTION ruststream.internal_label(relation oid)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN coalesce((SELECT format('%I.%I', n.nspname, c.relname)
					 FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = relation),
		relation::text);
END $$;

-- Return the types that columns of each role may have.
CREATE OR REPLACE FUNCTION ruststream.internal_roles()
RETURNS TABLE (name text, types regtype[])
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
VALUES
	('id', '{int2,int4,int8,uuid,text,varchar}'::regtype[]),
	('group', '{text,varchar}'),
	('priority', '{int2,int4,int8}'),
	('partition_key', '{int2,int4,int8,uuid,text,varchar,bool}'),
	('retry_after', '{timestamptz}'),
	('attempt', '{int2,int4,int8}'),
	('processed_at', '{timestamptz}'),
	('locked_until', '{timestamptz}'),
	('published_at', '{timestamptz}'),
	('headers', '{jsonb,json}'),
	('payload', NULL);
$$;

-- Refuse a description that contradicts itself or its table.
CREATE OR REPLACE FUNCTION ruststream.internal_check_queue(queue ruststream.queue)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	label text := ruststream.internal_label(queue.relation);
	class pg_class;
	role record;
	key_column text;
BEGIN
	SELECT c.* INTO class FROM pg_class AS c WHERE c.oid = queue.relation;
	IF class.relkind NOT IN ('r', 'p') OR class.relpersistence = 't'
		OR class.relnamespace IN ('pg_catalog'::regnamespace, 'ruststream'::regnamespace)
	THEN
		RAISE wrong_object_type USING
			MESSAGE = format('%s cannot be a queue', label),
			HINT = 'Use an ordinary or partitioned table of your own that is not temporary.';
	END IF;
	IF queue.id_column IS NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = 'a queue needs an id column', HINT = 'Name it in id_column.';
	END IF;
	IF queue.locked_until_column IS NOT NULL AND queue.lock_key IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'a queue cannot have both a lease column and a lock key',
			HINT = 'Leave out locked_until_column or lock_key.';
	END IF;
	IF queue.fifo AND queue.group_column IS NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'fifo needs a group column', HINT = 'Name it in group_column.';
	END IF;
	IF queue.fifo AND queue.lock_key IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'fifo cannot be combined with the advisory lock form',
			HINT = 'Leave out fifo, and put the group''s column into the lock key.';
	END IF;
	IF queue.fifo AND queue.partition_key_column IS NOT NULL THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'fifo cannot be combined with partition keys', HINT = 'Leave out one of them.';
	END IF;
	IF queue.isolation NOT IN ('read committed', 'repeatable read', 'serializable') THEN
		RAISE feature_not_supported USING
			MESSAGE = format('a queue cannot be served at %s', queue.isolation),
			DETAIL = 'PostgreSQL has no such level, or treats it as read committed.',
			HINT = 'Use ''read committed'', ''repeatable read'' or ''serializable''.';
	END IF;

	FOR role IN
		SELECT r.name, ruststream.internal_role(queue, r.name) AS column_name, r.types, a.*,
			ruststream.internal_column_type(queue.relation, a.attname)::oid AS base
		FROM ruststream.internal_roles() AS r
			LEFT JOIN pg_attribute AS a ON a.attrelid = queue.relation AND NOT a.attisdropped
				AND a.attname = ruststream.internal_role(queue, r.name)
		WHERE ruststream.internal_role(queue, r.name) IS NOT NULL
	LOOP
		IF role.attname IS NULL THEN
			RAISE undefined_column USING
				MESSAGE = format('column "%s" of table %s does not exist', role.column_name, label),
				HINT = format('Name a column of the table in %s_column.', role.name);
		END IF;
		IF role.base <> ALL (role.types) THEN
			RAISE datatype_mismatch USING
				MESSAGE = format('column "%s" cannot be the %s column: it is of type %s',
					role.column_name, role.name, format_type(role.atttypid, role.atttypmod)),
				HINT = format('Use a column of type %s.', array_to_string(role.types, ', '));
		END IF;
		IF role.attgenerated <> '' AND role.name IN ('group', 'retry_after', 'attempt', 'processed_at', 'locked_until') THEN
			RAISE generated_always USING
				MESSAGE = format('column "%s" cannot be the %s column: it is a generated column', role.column_name, role.name),
				HINT = 'Use a column that can be written.';
		END IF;
		IF role.attnotnull AND role.name IN ('processed_at', 'locked_until') THEN
			RAISE not_null_violation USING
				MESSAGE = format('column "%s" cannot be the %s column: it is NOT NULL', role.column_name, role.name),
				HINT = format('Run ALTER TABLE %s ALTER COLUMN %I DROP NOT NULL.', label, role.column_name);
		END IF;
		IF role.name = 'id' AND NOT (role.attnotnull AND EXISTS (
				SELECT FROM pg_index AS i WHERE i.indrelid = queue.relation AND i.indisunique AND i.indimmediate
					AND i.indisvalid AND i.indpred IS NULL AND i.indnkeyatts = 1 AND i.indkey[0] = role.attnum))
		THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = format('id column %I of table %s is not unique on its own, or may be null', role.column_name, label),
				HINT = format('Run CREATE UNIQUE INDEX ON %s (%I) and ALTER TABLE %1$s ALTER COLUMN %2$I SET NOT NULL.',
					label, role.column_name);
		END IF;
	END LOOP;

	IF queue.lock_key IS NOT NULL THEN
		PERFORM ruststream.internal_lock_key(queue);
	END IF;
	IF EXISTS (SELECT FROM unnest(ARRAY[queue.id_column, queue.group_column, queue.priority_column,
			queue.partition_key_column, queue.retry_after_column, queue.attempt_column, queue.processed_at_column,
			queue.locked_until_column, queue.headers_column, queue.payload_column, queue.published_at_column]) AS c (name)
			WHERE c.name IS NOT NULL GROUP BY c.name HAVING count(*) > 1)
	THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'one column cannot have two roles', HINT = 'Name another column for one of them.';
	END IF;
END $$;

/*
 * Return the expression that renders a queue's lock key for its row "q".  In a template, a column's name
 * stands in braces, and a doubled brace is a brace.
 */
CREATE OR REPLACE FUNCTION ruststream.internal_lock_key(queue ruststream.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	piece text;
	pieces text[] := '{}';
	type regtype;
BEGIN
	FOR piece IN SELECT m[1] FROM regexp_matches(queue.lock_key, '\{\{|\}\}|\{[^{}]*\}|[^{}]+|[{}]', 'g')
		WITH ORDINALITY AS r (m, n) ORDER BY r.n
	LOOP
		IF piece IN ('{', '}', '{}') THEN
			RAISE invalid_parameter_value USING
				MESSAGE = CASE piece
					WHEN '{' THEN format('lock key "%s" has a "{" without its "}"', queue.lock_key)
					WHEN '}' THEN format('lock key "%s" has a "}" without its "{"', queue.lock_key)
					ELSE format('lock key "%s" has braces without a column', queue.lock_key) END,
				HINT = 'Write a column as {column}, and a brace as {{ or }}.';
		ELSIF piece NOT LIKE '{%' OR piece = '{{' THEN
			pieces := pieces || quote_literal(replace(replace(piece, '{{', '{'), '}}', '}'));
			CONTINUE;
		END IF;
		piece := substr(piece, 2, length(piece) - 2);
		type := ruststream.internal_column_type(queue.relation, piece::name);
		IF type IS NULL THEN
			RAISE undefined_column USING
				MESSAGE = format('column "%s" of table %s does not exist', piece, queue.relation),
				HINT = 'Name a column of the table in lock_key.';
		ELSIF type <> ALL ('{int2,int4,int8,uuid,text,varchar,bool}'::regtype[]) THEN
			RAISE datatype_mismatch USING
				MESSAGE = format('column "%s" cannot be part of the lock key: it is of type %s', piece, type),
				HINT = 'Use columns of type integer, text, uuid or boolean.';
		END IF;
		pieces := pieces || format('q.%I', piece);
	END LOOP;
	IF pieces = '{}' THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'a lock key must not be empty', HINT = 'Write a template such as ''jobs-{id}''.';
	END IF;
	RETURN format('pg_catalog.concat(%s)', array_to_string(pieces, ', '));
END $$;

-- Implement create_queue.  This gets the caller's search path as an argument.
CREATE OR REPLACE FUNCTION ruststream.internal_create_queue(
	path text, name text, form ruststream.form, groups boolean, fifo boolean, partition_key boolean,
	keep_processed boolean, payload_type regtype, lock_key text, isolation text)
RETURNS regclass
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	names text[] := parse_ident(name);
	label text;
	queue ruststream.queue;
BEGIN
	PERFORM ruststream.internal_require('name', name);
	IF cardinality(names) > 2 THEN
		RAISE invalid_name USING MESSAGE = format('"%s" is not the name of a table', name), HINT = 'Write table or schema.table.';
	ELSIF fifo AND NOT groups THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'fifo needs groups',
			HINT = 'Add groups => true, because fifo orders the rows within each group.';
	ELSIF (form = 'advisory_lock') <> (lock_key IS NOT NULL) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'the advisory_lock form needs a lock_key, and only that form has one',
			HINT = 'Write form => ''advisory_lock'', lock_key => ''jobs-{id}'', or leave out both.';
	END IF;
	IF cardinality(names) = 1 THEN
		PERFORM set_config('search_path', path, true);
		names := ARRAY[current_schema::pg_catalog.text, names[1]];
		PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	END IF;
	label := format('%I.%I', names[1], names[2]);

	IF to_regclass(label) IS NOT NULL AND EXISTS (
		SELECT FROM (VALUES ('id', true, 'int8'::regtype), ('group_name', groups, 'text'), ('partition_key', partition_key, 'text'),
			('priority', true, 'int4'), ('retry_after', true, 'timestamptz'), ('attempt', true, 'int4'), ('locked_until', form = 'lease', 'timestamptz'),
			('processed_at', keep_processed, 'timestamptz'), ('published_at', true, 'timestamptz'), ('headers', true, 'jsonb'),
			('payload', true, payload_type)) AS c (name, is_wanted, type)
			LEFT JOIN pg_attribute AS a ON a.attrelid = to_regclass(label) AND a.attname = c.name
		WHERE a.atttypid IS DISTINCT FROM CASE WHEN c.is_wanted THEN c.type::oid END)
	THEN
		RAISE duplicate_table USING
			MESSAGE = format('table %s already exists with other columns', label),
			HINT = 'Pass the arguments that created the table, or use ruststream.attach_queue.';
	END IF;
	EXECUTE format('CREATE TABLE IF NOT EXISTS %s (id bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY', label)
		|| CASE WHEN groups THEN ', group_name text NOT NULL' ELSE '' END
		|| CASE WHEN partition_key THEN ', partition_key text' ELSE '' END
		|| ', priority integer, retry_after timestamptz, attempt integer NOT NULL DEFAULT 1'
		|| CASE WHEN form = 'lease' THEN ', locked_until timestamptz' ELSE '' END
		|| CASE WHEN keep_processed THEN ', processed_at timestamptz' ELSE '' END
		|| ', published_at timestamptz DEFAULT clock_timestamp(), headers jsonb NOT NULL DEFAULT ''{}'''
		|| format(', payload %s)', payload_type);

	queue.relation := label::regclass;
	queue.priority_column := 'priority';
	queue.payload_column := 'payload';
	queue.group_column := CASE WHEN groups THEN 'group_name' END;
	queue.partition_key_column := CASE WHEN partition_key THEN 'partition_key' END;
	queue.processed_at_column := CASE WHEN keep_processed THEN 'processed_at' END;
	queue.locked_until_column := CASE WHEN form = 'lease' THEN 'locked_until' END;
	queue.fifo := fifo;
	queue.lock_key := lock_key;
	queue.isolation := translate(lower(isolation), '_', ' ');
	RETURN ruststream.internal_attach_new(queue);
END $$;

-- Attach a table that has the standard columns, and create its missing indexes.
CREATE OR REPLACE FUNCTION ruststream.internal_attach_new(queue ruststream.queue)
RETURNS regclass
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	missing text;
BEGIN
	queue.id_column := 'id';
	queue.retry_after_column := 'retry_after';
	queue.attempt_column := 'attempt';
	queue.published_at_column := 'published_at';
	queue.headers_column := 'headers';
	queue.fifo := coalesce(queue.fifo, false);
	queue.wake := true;
	FOR missing IN SELECT ruststream.internal_missing_indexes(queue) LOOP
		EXECUTE missing;
	END LOOP;
	PERFORM ruststream.internal_attach(queue);
	RETURN queue.relation;
END $$;

CREATE OR REPLACE FUNCTION ruststream.internal_attach(queue ruststream.queue)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	missing text;
BEGIN
	IF NOT ruststream.internal_owns_table(queue.relation) THEN
		RAISE insufficient_privilege USING MESSAGE = format('must be owner of table %s', queue.relation);
	END IF;
	PERFORM ruststream.internal_check_queue(queue);
	PERFORM ruststream.internal_sweep();
	-- Check each subscription against the new description, and generate its functions again.
	PERFORM ruststream.alter_subscription(s.name) FROM unnest(ruststream.internal_store_queue(queue)) AS s (name);
	FOR missing IN SELECT ruststream.internal_missing_indexes(queue) LOOP
		RAISE NOTICE USING
			MESSAGE = format('queue %s has no index that serves its claims', ruststream.internal_label(queue.relation)),
			HINT = format('Before you subscribe, run %s.', missing);
	END LOOP;
END $$;

CREATE OR REPLACE FUNCTION ruststream.create_queue(
	name text,
	form ruststream.form DEFAULT 'row_lock',
	groups boolean DEFAULT false,
	fifo boolean DEFAULT false,
	partition_key boolean DEFAULT false,
	keep_processed boolean DEFAULT false,
	payload_type regtype DEFAULT 'jsonb',
	lock_key text DEFAULT NULL,
	isolation text DEFAULT NULL)
RETURNS regclass
LANGUAGE sql
AS $$
SELECT ruststream.internal_create_queue(pg_catalog.current_setting('search_path'),
	name, form, groups, fifo, partition_key, keep_processed, payload_type, lock_key, isolation);
$$;

CREATE OR REPLACE FUNCTION ruststream.attach_queue(
	queue regclass,
	id_column name,
	group_column name DEFAULT NULL,
	fifo boolean DEFAULT false,
	priority_column name DEFAULT NULL,
	partition_key_column name DEFAULT NULL,
	retry_after_column name DEFAULT NULL,
	attempt_column name DEFAULT NULL,
	processed_at_column name DEFAULT NULL,
	locked_until_column name DEFAULT NULL,
	headers_column name DEFAULT NULL,
	payload_column name DEFAULT NULL,
	lock_key text DEFAULT NULL,
	isolation text DEFAULT NULL,
	wake boolean DEFAULT true,
	published_at_column name DEFAULT NULL,
	delete_finished boolean DEFAULT false)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue IS NULL THEN
		RAISE null_value_not_allowed USING MESSAGE = 'argument "queue" must not be null';
	ELSIF (processed_at_column IS NULL) <> delete_finished THEN
		RAISE invalid_parameter_value USING
			MESSAGE = CASE WHEN delete_finished THEN 'processed_at_column and delete_finished cannot be combined'
				ELSE 'attach_queue needs processed_at_column or delete_finished' END,
			DETAIL = 'Without a processed_at column, each row is deleted when its task is finished.',
			HINT = 'To keep finished rows, name a column of type timestamptz in processed_at_column. '
				'To delete them, add delete_finished => true.';
	END IF;
	PERFORM ruststream.internal_attach(ROW(queue, id_column, group_column, coalesce(fifo, false), priority_column,
		partition_key_column, retry_after_column, attempt_column, processed_at_column, locked_until_column,
		headers_column, payload_column, lock_key, translate(lower(isolation), '_', ' '), coalesce(wake, true), published_at_column));
END $$;

CREATE OR REPLACE FUNCTION ruststream.detach_queue(queue regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	name text;
BEGIN
	PERFORM ruststream.internal_queue_found(queue);
	FOREACH name IN ARRAY ruststream.internal_delete_queue(queue) LOOP
		RAISE NOTICE 'subscription "%" was deleted with its queue', name;
	END LOOP;
	PERFORM ruststream.internal_sweep();
END $$;

CREATE OR REPLACE FUNCTION ruststream.wake()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- There is no worker to wake, because delivering sessions poll for new rows.
	RETURN NULL;
END $$;
