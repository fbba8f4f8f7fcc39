/* ruststream--0.2.sql: the SQL interface of ruststream */

-- complain if the script is sourced in psql rather than run by CREATE EXTENSION
\echo Use "CREATE EXTENSION ruststream" to load this file. \quit

/*
 * Order of this file: schema and types, functions for handlers, tables, queues,
 * subscriptions, schedules, publishing and delivering, operating, views, and
 * privileges.
 *
 * The extension has a schema of its own.  This script uses CREATE without OR
 * REPLACE or IF NOT EXISTS.  So it fails if an object exists already, and the
 * extension never takes over an existing object.  All names
 * are qualified, and the search path is pg_catalog while the script runs.
 *
 * Functions whose names begin with internal_ are not part of the interface.
 * Any role can execute those that the views call, because a function in a view
 * runs with the privileges of the role that reads the view.  These functions
 * return only what their caller may see.
 */

CREATE SCHEMA ruststream;
COMMENT ON SCHEMA ruststream IS 'ruststream: makes any table a transactional task queue';

---------------------------------------------------------------------- types

-- The way in which workers claim the rows of a queue.
CREATE TYPE ruststream.form AS ENUM ('row_lock', 'lease', 'advisory_lock');

-- The result of a handler.  The functions below create it.
CREATE TYPE ruststream.outcome AS (
	action text,
	delay interval,
	reason text
);

-- A delivery, as its handler sees it.
CREATE TYPE ruststream.delivery AS (
	subscription text,
	queue regclass,
	id text,
	attempt integer,
	headers jsonb,
	claimed_at timestamptz,
	lease_until timestamptz
);

COMMENT ON TYPE ruststream.form IS 'the way in which workers claim the rows of a queue';
COMMENT ON TYPE ruststream.outcome IS 'the result of a handler; created by ruststream.ack(), retry(), retry_after(), discard() and dead_letter()';
COMMENT ON TYPE ruststream.delivery IS 'a delivery: the second argument of a handler, and the result of ruststream.delivery()';

------------------------------------------------------------------- outcomes

/*
 * The outcomes.  The view ruststream.failure shows their reasons.
 *
 *	ack			commit the handler's writes together with the end of the task
 *	retry		undo the handler's writes, and deliver the task again immediately
 *	retry_after	undo them, and deliver again after the delay; NULL: after the
 *				subscription's backoff; zero or negative: immediately
 *	discard		undo them, and end the task without another delivery
 *	dead_letter	undo them, and move the task to the dead-letter destination
 */
CREATE FUNCTION ruststream.ack()
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW('ack'::text, NULL::interval, NULL::text)::ruststream.outcome;

CREATE FUNCTION ruststream.retry(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW('retry'::text, NULL::interval, reason)::ruststream.outcome;

CREATE FUNCTION ruststream.retry_after(delay interval, reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW('retry_after'::text, delay, reason)::ruststream.outcome;

CREATE FUNCTION ruststream.discard(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW('discard'::text, NULL::interval, reason)::ruststream.outcome;

CREATE FUNCTION ruststream.dead_letter(reason text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW('dead_letter'::text, NULL::interval, reason)::ruststream.outcome;

-- For workers outside the server: the handler raised an error.  The field "action" also carries the SQLSTATE.
CREATE FUNCTION ruststream.failed(message text, sqlstate text DEFAULT NULL)
RETURNS ruststream.outcome
LANGUAGE sql IMMUTABLE PARALLEL SAFE
RETURN ROW(pg_catalog.concat_ws(' ', 'failed', sqlstate), NULL::interval, coalesce(message, ''))::ruststream.outcome;

COMMENT ON FUNCTION ruststream.ack() IS 'outcome: commit the handler''s writes together with the end of the task';
COMMENT ON FUNCTION ruststream.retry(text) IS 'outcome: undo the handler''s writes and deliver again immediately';
COMMENT ON FUNCTION ruststream.retry_after(interval, text) IS 'outcome: undo the handler''s writes and deliver again after the delay (NULL: the subscription''s backoff)';
COMMENT ON FUNCTION ruststream.discard(text) IS 'outcome: undo the handler''s writes and end the task';
COMMENT ON FUNCTION ruststream.dead_letter(text) IS 'outcome: undo the handler''s writes and move the task to the dead-letter destination';
COMMENT ON FUNCTION ruststream.failed(text, text) IS 'outcome: the handler raised an error; on_error decides';

------------------------------------------------------------ inside a handler

/*
 * attempt: return the number of the current attempt, which is 1 at the first delivery.
 * delivery: return the current delivery.  Both return NULL outside a handler.
 */
CREATE FUNCTION ruststream.attempt()
RETURNS integer
LANGUAGE c VOLATILE PARALLEL RESTRICTED
AS 'MODULE_PATHNAME', 'rs_sql_attempt';

CREATE FUNCTION ruststream.delivery()
RETURNS ruststream.delivery
LANGUAGE c VOLATILE PARALLEL RESTRICTED
AS 'MODULE_PATHNAME', 'rs_sql_delivery';

/*
 * autonomous: execute SQL as the current user in a separate session, and commit
 * it there, even if the caller's transaction rolls back.  args are the values of
 * $1, $2, ..  Returns the number of rows that the last statement has processed.
 *
 * Errors: those of the SQL, and
 *
 *	42501	the current user is not the owner of the delivery (outside a handler:
 *			not the session's user), or the caller is a SECURITY DEFINER function
 *	40P01	the SQL waits for a lock that the caller holds
 *	2D000	the SQL contains a COMMIT
 *	54001	more than three calls are nested
 *	25006	the caller's transaction is read-only
 *	53400	no worker process is free
 *	08006	the session ended before it executed the SQL
 *	08007	the session ended before it answered, so it may have committed
 */
CREATE FUNCTION ruststream.autonomous(sql text)
RETURNS bigint
LANGUAGE c VOLATILE PARALLEL UNSAFE
AS 'MODULE_PATHNAME', 'rs_sql_autonomous';

CREATE FUNCTION ruststream.autonomous(sql text, VARIADIC args "any")
RETURNS bigint
LANGUAGE c VOLATILE PARALLEL UNSAFE
AS 'MODULE_PATHNAME', 'rs_sql_autonomous';

COMMENT ON FUNCTION ruststream.autonomous(text) IS 'execute SQL in a separate session and commit it, even if this transaction rolls back; returns the number of rows';
COMMENT ON FUNCTION ruststream.autonomous(text, "any") IS 'execute SQL with parameters in a separate session and commit it, even if this transaction rolls back; returns the number of rows';

COMMENT ON FUNCTION ruststream.attempt() IS 'the number of the current attempt, starting with 1; NULL outside a handler';
COMMENT ON FUNCTION ruststream.delivery() IS 'the current delivery; NULL outside a handler';

---------------------------------------------------------------------- tables

/*
 * Only the functions below write these tables.  Users read them through the views.
 *
 * The tables must survive pg_upgrade, which assigns new OIDs to functions and
 * roles.  So handlers are stored as text.  handler_oid, which follows renames, is
 * used only in the database in which it was looked up.  A subscription stores its
 * owner and its database, so that a copy of the database can be recognized.
 *
 * src/backend/catalog/catalog.h numbers the columns of the first two tables, so
 * keep their order.
 */
CREATE TABLE ruststream.queue (
	relation regclass PRIMARY KEY,
	id_column name NOT NULL,
	group_column name,
	fifo boolean NOT NULL,
	priority_column name,
	partition_key_column name,
	retry_after_column name,
	attempt_column name,
	processed_at_column name,
	locked_until_column name,
	headers_column name,
	payload_column name,
	lock_key text,
	isolation text,
	wake boolean NOT NULL,
	published_at_column name
);

CREATE SEQUENCE ruststream.subscription_id AS integer;

-- If the default of a setting depends on the queue, NULL stands for that default.
CREATE TABLE ruststream.subscription (
	id integer PRIMARY KEY DEFAULT pg_catalog.nextval('ruststream.subscription_id'),
	name text NOT NULL UNIQUE,
	queue regclass NOT NULL REFERENCES ruststream.queue ON DELETE CASCADE,
	handler text NOT NULL,
	handler_oid oid NOT NULL,
	owner oid NOT NULL,
	owner_name name NOT NULL,
	database oid NOT NULL,
	system_identifier bigint NOT NULL,
	paused boolean NOT NULL,
	group_name text,
	transactional boolean,
	workers integer NOT NULL,
	batch_size integer,
	max_attempts integer,
	dead_letter_group text,
	dead_letter_table regclass,
	on_error text,
	on_decode_error text,
	retry_delay interval NOT NULL,
	backoff text NOT NULL,
	max_retry_delay interval NOT NULL,
	lease interval NOT NULL,
	timeout interval,
	poll_interval interval NOT NULL,
	deliveries_per_commit integer NOT NULL,
	max_commit_wait interval NOT NULL,
	handler_owner oid, -- the role that may create the handler again after it was dropped
	search_path text, -- of the session that subscribed, if it had set one
	set_aside text[], -- ids of rows that no worker claims until ruststream.resume
	"coalesce" boolean, -- deliver the due rows of a partition key in one run; NULL: true if source is set
	source regclass, -- on_change: the followed table
	source_key name[],
	source_key_numbers smallint[], -- the same columns by number, because columns can be renamed
	source_columns name[], -- NULL: every column
	source_column_numbers smallint[]
);
CREATE INDEX subscription_queue ON ruststream.subscription (queue);

/*
 * The schedules.  This table is itself a queue.  When a run ends, a trigger sets the schedule's next
 * time.  Each role sees and settles only its own schedules.
 *
 * src/backend/api/manage/schedule.c numbers the columns, so keep their order.
 */
CREATE TABLE ruststream.schedule (
	id text PRIMARY KEY, -- the name; for a run that run_now has added, the name and the time
	name text NOT NULL REFERENCES ruststream.subscription (name) ON DELETE CASCADE,
	schedule text, -- NULL: a single run
	time_zone text,
	catch_up boolean NOT NULL,
	run_at timestamptz NOT NULL,
	due timestamptz NOT NULL,
	attempt integer NOT NULL DEFAULT 1,
	processed_at timestamptz,
	started_at timestamptz,
	ended_at timestamptz,
	paused_at timestamptz,
	resumed_at timestamptz,
	missed bigint NOT NULL DEFAULT 0
);
CREATE INDEX schedule_due ON ruststream.schedule (name, due NULLS FIRST, id) WHERE processed_at IS NULL;

-- The newest failures of each subscription.  pg_dump does not include them.
CREATE TABLE ruststream.failure_history (
	id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
	at timestamptz NOT NULL,
	subscription_id integer NOT NULL,
	subscription text NOT NULL,
	queue oid NOT NULL,
	row_id text,
	attempt bigint,
	sqlstate text NOT NULL,
	message text,
	detail text,
	hint text,
	context text
);
CREATE INDEX failure_history_subscription ON ruststream.failure_history (subscription_id, id);

COMMENT ON TABLE ruststream.queue IS 'the attached queues and the roles of their columns';
COMMENT ON TABLE ruststream.subscription IS 'the subscriptions and their settings';
COMMENT ON TABLE ruststream.schedule IS 'the schedules; read them in ruststream.schedules';
COMMENT ON TABLE ruststream.failure_history IS 'recent failures of each subscription; read them in ruststream.failure';

SELECT pg_catalog.pg_extension_config_dump('ruststream.queue', '');
SELECT pg_catalog.pg_extension_config_dump('ruststream.subscription', '');
SELECT pg_catalog.pg_extension_config_dump('ruststream.subscription_id', '');
SELECT pg_catalog.pg_extension_config_dump('ruststream.schedule', '');

/*
 * After any change of ruststream.queue or ruststream.subscription, other sessions reload their
 * subscriptions, and the supervisor checks which workers are needed.
 */
CREATE FUNCTION ruststream.internal_changed()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_changed';

CREATE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.queue
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream.internal_changed();
CREATE TRIGGER changed AFTER INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream.subscription
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream.internal_changed();
ALTER TABLE ruststream.queue ENABLE ALWAYS TRIGGER changed;
ALTER TABLE ruststream.subscription ENABLE ALWAYS TRIGGER changed;

CREATE FUNCTION ruststream.internal_owns_schedule(name text)
RETURNS boolean
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_owns_schedule';

ALTER TABLE ruststream.schedule ENABLE ROW LEVEL SECURITY;
CREATE POLICY own_schedules ON ruststream.schedule USING (ruststream.internal_owns_schedule(name));

CREATE FUNCTION ruststream.internal_settle_schedule()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_settle_schedule';

CREATE TRIGGER settle BEFORE UPDATE ON ruststream.schedule
	FOR EACH ROW WHEN (old.run_at = new.run_at) EXECUTE FUNCTION ruststream.internal_settle_schedule();
ALTER TABLE ruststream.schedule ENABLE ALWAYS TRIGGER settle;

-- Return the first time of a schedule that is later than the given one.
CREATE FUNCTION ruststream.internal_next_time(schedule text, time_zone text, after timestamptz)
RETURNS timestamptz
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_next_time';

/*
 * When a table is dropped, delete its queue and subscriptions.
 *
 * This function runs at the end of every DROP in the database.  So it must not
 * fail, and does nothing unless a queue was dropped.  It is written in PL/pgSQL,
 * so that DROP also works if our library is missing or broken.
 *
 * Tables directly manipulated: ruststream.queue, subscription, failure_history.
 */
CREATE FUNCTION ruststream.internal_forget_dropped()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	dropped oid[] := ARRAY(SELECT o.objid
						   FROM pg_event_trigger_dropped_objects() AS o
						   WHERE o.object_type = 'table'
							 AND o.classid = 'pg_class'::regclass
							 AND NOT o.is_temporary);
BEGIN
	IF dropped = '{}' OR to_regclass('ruststream.queue') IS NULL THEN
		RETURN;
	END IF;
	IF EXISTS (SELECT FROM ruststream.queue AS q WHERE q.relation = ANY (dropped)) THEN
		DELETE FROM ruststream.failure_history AS f
			USING ruststream.subscription AS s
			WHERE f.subscription_id = s.id AND s.queue = ANY (dropped);
		DELETE FROM ruststream.subscription AS s WHERE s.queue = ANY (dropped);
		DELETE FROM ruststream.queue AS q WHERE q.relation = ANY (dropped);
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_forget_dropped ON sql_drop
	EXECUTE FUNCTION ruststream.internal_forget_dropped();
ALTER EVENT TRIGGER ruststream_forget_dropped ENABLE ALWAYS;

/*
 * When a handler gets a new owner, store that owner.  If the handler is later dropped
 * and created again, the subscription accepts the new function only if it belongs to the
 * stored owner, to the subscription's owner, or to a role that can become a superuser.
 *
 * Tables directly manipulated: ruststream.subscription.
 */
CREATE FUNCTION ruststream.internal_follow_handlers()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('ruststream.subscription') IS NOT NULL THEN
		UPDATE ruststream.subscription AS s SET handler_owner = p.proowner
		FROM pg_event_trigger_ddl_commands() AS c JOIN pg_proc AS p ON p.oid = c.objid
		WHERE c.classid = 'pg_proc'::regclass AND s.handler_oid = p.oid AND s.handler_owner <> p.proowner;
	END IF;
END $$;

CREATE EVENT TRIGGER ruststream_follow_handlers ON ddl_command_end
	WHEN TAG IN ('ALTER FUNCTION', 'ALTER PROCEDURE', 'ALTER ROUTINE')
	EXECUTE FUNCTION ruststream.internal_follow_handlers();
ALTER EVENT TRIGGER ruststream_follow_handlers ENABLE ALWAYS;

/*
 * When a column of a followed table is renamed, store its new name.  pg_dump
 * needs the names, because a restored table may number its columns differently.
 *
 * Tables directly manipulated: ruststream.subscription.
 */
CREATE FUNCTION ruststream.internal_follow_columns()
RETURNS event_trigger
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF to_regclass('ruststream.subscription') IS NULL THEN
		RETURN;
	END IF;
	UPDATE ruststream.subscription AS s SET
		source_key[array_position(s.source_key_numbers, a.attnum)] = a.attname
	FROM pg_event_trigger_ddl_commands() AS c JOIN pg_attribute AS a ON a.attrelid = c.objid AND a.attnum = c.objsubid
	WHERE c.classid = 'pg_class'::regclass AND s.source = c.objid AND a.attnum = ANY (s.source_key_numbers)
		AND ruststream.internal_is_here(s.database, s.system_identifier);
	UPDATE ruststream.subscription AS s SET
		source_columns[array_position(s.source_column_numbers, a.attnum)] = a.attname
	FROM pg_event_trigger_ddl_commands() AS c JOIN pg_attribute AS a ON a.attrelid = c.objid AND a.attnum = c.objsubid
	WHERE c.classid = 'pg_class'::regclass AND s.source = c.objid AND a.attnum = ANY (s.source_column_numbers)
		AND ruststream.internal_is_here(s.database, s.system_identifier);
END $$;

CREATE EVENT TRIGGER ruststream_follow_columns ON ddl_command_end
	WHEN TAG IN ('ALTER TABLE')
	EXECUTE FUNCTION ruststream.internal_follow_columns();
ALTER EVENT TRIGGER ruststream_follow_columns ENABLE ALWAYS;

---------------------------------------------------------------------- queues

/*
 * create_queue: create a table and attach it as a queue.  Returns the table.
 *
 *	name			the new table, written as in SQL: "schema.table" or "table"
 *	form			the way in which workers claim its rows
 *	groups			add the column group_name: each subscription reads one group
 *	fifo			deliver the rows of a group one at a time, in order; needs groups
 *	partition_key	add the column partition_key: deliver the rows with one key one at
 *					a time, in order; not with fifo
 *	keep_processed	add the column processed_at, and keep finished rows
 *	payload_type	the type of the column payload
 *	lock_key		for the advisory_lock form: the template of the key, such as
 *					'account-{id}'
 *	isolation		the isolation level of its deliveries; NULL: the server's default
 *
 * The table always has the columns id, priority, retry_after, attempt,
 * published_at, headers and payload, and the indexes that claims need.  Runs
 * with the caller's privileges, so the caller owns the table.
 */
CREATE FUNCTION ruststream.create_queue(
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
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_create_queue';

/*
 * attach_queue: attach one of the caller's tables as a queue.  Each argument ..._column names the
 * column that has this role.
 *
 * Checks everything that deliveries rely on, such as the columns' types and the
 * uniqueness of the id.  If claims need an index that does not exist, a notice
 * shows the command that creates it.  subscribe fails until the index exists.
 *
 *	lock_key	the template of the advisory lock form's key
 *	isolation	'read committed', 'repeatable read' or 'serializable'; NULL: the
 *				server's default
 *	wake		create a trigger that wakes idle workers after an INSERT; without it,
 *				they look for rows every poll_interval
 *	published_at_column	the time at which a row was inserted, set by the column's
 *				default; status shows the age of the oldest task
 *	delete_finished	delete finished rows; required without processed_at_column,
 *				which keeps them
 *
 * Errors: 42501 not the owner, 42809 not a table, 42703 no such column, 42804
 * unsuitable type, 22023 an invalid combination of arguments, 55000 the id is not
 * unique, 55006 the queue has subscriptions, and its id_column, locked_until_column or
 * lock_key would change.
 */
CREATE FUNCTION ruststream.attach_queue(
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
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_attach_queue';

/*
 * detach_queue: delete a queue's description, its subscriptions and its trigger.
 * The table and its rows remain.  Errors: 42704 not a queue, 42501 not the owner.
 */
CREATE FUNCTION ruststream.detach_queue(queue regclass)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_detach_queue';

COMMENT ON FUNCTION ruststream.create_queue(text, ruststream.form, boolean, boolean, boolean, boolean, regtype, text, text) IS 'create a table and attach it as a queue';
COMMENT ON FUNCTION ruststream.attach_queue(regclass, name, name, boolean, name, name, name, name, name, name, name, name, text, text, boolean, name, boolean) IS 'attach a table that you own as a queue';
COMMENT ON FUNCTION ruststream.detach_queue(regclass) IS 'delete the description of a queue and its subscriptions; the table remains';

-- The function of the trigger that attach_queue creates: wakes idle workers after the INSERT has committed.
CREATE FUNCTION ruststream.wake()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wake_trigger';
COMMENT ON FUNCTION ruststream.wake() IS 'trigger function: wakes idle workers of the queue when an INSERT commits';

--------------------------------------------------------------- subscriptions

/*
 * subscribe: register a function as the handler of a queue.  The caller owns the
 * subscription: claims, handlers and settlements run as that role.
 *
 * If a subscription with this name and queue exists, the call replaces it.  The caller must be a
 * member of its owner.  Settings that are not given then return to their defaults.
 *
 *	name			the name of the subscription, up to 63 bytes
 *	queue			an attached queue
 *	handler			'schema.fn', or 'fn(argtype, ..)' if several functions have that name.
 *					Can be a procedure that commits if the subscription is not
 *					transactional.  NULL: workers outside the server call ruststream.claim
 *	group_name		the group that it reads; NULL: the subscription's name; '*': every
 *					group of a fifo queue
 *	transactional	true: the handler's writes and the end of the task are one commit;
 *					false: the writes stay, whatever the outcome is; NULL: true, but
 *					false for batches
 *	workers			how many workers may serve it in parallel; 0: none, so that only CALL
 *					ruststream.drain delivers
 *	batch_size		pass up to this many rows to the handler per call, as an array; NULL:
 *					pass one row, not in an array.  Batches are never transactional
 *	max_attempts	move a row to dead_letter after this many failed attempts; needs
 *					dead_letter and an attempt column
 *	dead_letter		a group, or a table if the queue has no groups
 *	on_error		'retry', 'retry_after', 'discard' or 'dead_letter'; NULL: retry_after
 *					if the queue has such a column, otherwise retry
 *	on_decode_error	the same for rows whose payload cannot be decoded; NULL: dead_letter
 *					if there is one, otherwise the default of on_error
 *	retry_delay		the delay after the first failure, and the unit of the backoff
 *	backoff			'constant', 'linear' or 'exponential'
 *	max_retry_delay	the longest delay that the backoff reaches
 *	lease			how long a claim lasts in the lease form; rounded up to seconds
 *	timeout			the longest time that one delivery may take
 *	poll_interval	how long an idle worker sleeps if nothing wakes it
 *	deliveries_per_commit	how many deliveries may share a claim and a commit; row
 *					lock form only
 *	max_commit_wait	how long such a shared commit may be delayed, at most 60 s
 *	coalesce		deliver all due rows of a partition key in one run; the handler gets
 *					the newest row; row lock and lease form only.  SQL needs quotes around the
 *					name: "coalesce" => true
 *
 * In intervals, a month counts as 30 days.  Errors: 42704 no such queue, 42883
 * no such function, 42P13 the function does not fit, 42501 the owner lacks a
 * privilege, 22023 a setting is invalid or conflicts with another one, 55000 no
 * index serves the claims, 42P01 no such dead-letter table, 42710 the name belongs
 * to a subscription to another queue, 0A000 a lease queue cannot be delivered
 * transactionally above read committed.
 */
CREATE FUNCTION ruststream.subscribe(
	name text,
	queue regclass,
	handler text,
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
	"coalesce" boolean DEFAULT false)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_subscribe';

/*
 * alter_subscription: change settings.  NULL keeps a setting.  reset names the
 * settings that return to their defaults.  Only members of the owner may call it.
 * Workers apply the change before their next delivery.
 */
CREATE FUNCTION ruststream.alter_subscription(
	name text,
	handler text DEFAULT NULL,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT NULL,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	backoff text DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL,
	lease interval DEFAULT NULL,
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT NULL,
	deliveries_per_commit integer DEFAULT NULL,
	max_commit_wait interval DEFAULT NULL,
	"coalesce" boolean DEFAULT NULL,
	reset text[] DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_alter_subscription';

/*
 * on_change: run a function after each change of a table, with the key of the changed row.  One
 * call creates the change queue, the triggers that fill it, and the subscription.  Changes of one key
 * are handled one at a time.  One run handles all changes of its key that were committed before it
 * began.
 *
 *	source		a table that the caller owns
 *	handler		a function that takes the columns of the key, and optionally a ruststream.delivery
 *	key			the columns that the function takes; NULL: the primary key.  Rows with a NULL in
 *				one of them are not recorded
 *	columns		record an update only if it changes one of these columns or the key; NULL: record
 *				every update that changes the row
 *	name		the name of the subscription; NULL: the handler's name
 *	backfill	also handle the rows that exist already; new changes take priority over them
 *	..			the settings of subscribe
 *
 * If the subscription exists already, the call changes its settings.  Returns its name.  Errors:
 * those of subscribe; 42501 not the owner, 42703 no such column, 42804 an unsuitable key, 42704 no
 * primary key, 42710 the name belongs to another table or queue, 55000 the subscription has another
 * key.
 */
CREATE FUNCTION ruststream.on_change(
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
	"coalesce" boolean DEFAULT true)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_on_change';

-- The function of the triggers that on_change creates: records the keys of changed rows.
CREATE FUNCTION ruststream.record_change()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_record_change';
COMMENT ON FUNCTION ruststream.on_change IS 'run a function after each change of a table, with the key of the changed row';
COMMENT ON FUNCTION ruststream.record_change() IS 'trigger function: records a changed row for a subscription of on_change';

/*
 * pause: let the running delivery finish, and start no new ones.
 * resume: deliver again, including the rows that were set aside.  After a database
 * was copied, resume also starts the subscription in the copy.  It then looks up
 * the owner by name.
 * unsubscribe: delete the subscription and its failure history.  The queue's rows
 * remain, unless on_change created the subscription.  In that case, unsubscribe also
 * drops the change queue and the triggers that fill it.
 * Only members of the owner may call them.  Errors: 42704 no such subscription,
 * 42501.
 */
CREATE FUNCTION ruststream.unsubscribe(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_unsubscribe';

CREATE FUNCTION ruststream.pause(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_pause';

CREATE FUNCTION ruststream.resume(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_resume';

COMMENT ON FUNCTION ruststream.subscribe(text, regclass, text, text, boolean, integer, integer, integer, text, text, text, interval, text, interval, interval, interval, interval, integer, interval, boolean) IS 'register a function as the handler of a queue';
COMMENT ON FUNCTION ruststream.alter_subscription(text, text, text, boolean, integer, integer, integer, text, text, text, interval, text, interval, interval, interval, interval, integer, interval, boolean, text[]) IS 'change settings of a subscription; NULL keeps a setting, and reset lists the settings that return to their defaults';
COMMENT ON FUNCTION ruststream.unsubscribe(text) IS 'delete a subscription and its failure history';
COMMENT ON FUNCTION ruststream.pause(text) IS 'stop the deliveries of a subscription until it is resumed';
COMMENT ON FUNCTION ruststream.resume(text) IS 'continue the deliveries of a paused or copied subscription';

------------------------------------------------------------------- schedules

/*
 * schedule: run a function at given times.  If the schedule exists already, the call changes its
 * settings.  A run in progress still finishes.  The next run keeps its time, unless the call
 * changes the argument schedule or time_zone.  Even then, a run that is already due is kept.
 *
 *	name			the name of the schedule and of its subscription
 *	schedule		a cron expression ('0 3 * * *', '@daily') or an interval ('30 s')
 *	handler			as in subscribe; takes no argument, or the scheduled time as timestamptz
 *	time_zone		the time zone of the cron expression
 *	catch_up		true: run all missed times, in order; false: run only the latest one
 *	max_attempts	after this many failed attempts, wait for the next time; NULL: no limit
 *	..				the other settings are those of subscribe
 *
 * Errors: those of subscribe, and 22023 if schedule or time_zone is wrong.
 */
CREATE FUNCTION ruststream.schedule(
	name text,
	schedule text,
	handler text,
	time_zone text DEFAULT 'UTC',
	catch_up boolean DEFAULT false,
	transactional boolean DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	on_error text DEFAULT NULL,
	retry_delay interval DEFAULT '1 s',
	backoff text DEFAULT 'exponential',
	max_retry_delay interval DEFAULT '1 h',
	timeout interval DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_schedule';

/*
 * run_now: run a schedule's function once more, immediately or after its current run.
 * unschedule: delete a schedule.  A running function finishes.
 * Only members of the owner may call them.  Errors: 42704 no such schedule, 42501.
 */
CREATE FUNCTION ruststream.run_now(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_run_now';

CREATE FUNCTION ruststream.unschedule(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_unschedule';

COMMENT ON FUNCTION ruststream.schedule IS 'run a function at the times of a cron expression, or at an interval';
COMMENT ON FUNCTION ruststream.run_now(text) IS 'run the function of a schedule once more, now';
COMMENT ON FUNCTION ruststream.unschedule(text) IS 'delete a schedule';

------------------------------------------------------ publishing, delivering

/*
 * publish: add a task, in the caller's transaction and with the caller's
 * privileges: INSERT on the table, and SELECT on its id column.  A superuser's
 * call runs as the table's owner.
 *
 *	payload		stored in the payload column, whose type is jsonb, json, text,
 *				varchar, or bytea (the JSON text in UTF-8)
 *	group_name	the task's group; required if the queue has groups
 *	priority	tasks with a smaller priority are delivered first
 *	delay		deliver the task only after this time has passed
 *	headers		a JSON object whose values are strings
 *	partition_key	of any type; its text is converted to the column's type
 *
 * Returns the new row's id.  Errors: 42704 not a queue, 22023 or 22004 an
 * argument does not fit the queue, 42804 the payload column has another type.
 */
CREATE FUNCTION ruststream.publish(
	queue regclass,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_publish';

/*
 * PostgreSQL does not convert json to jsonb in a function call, so payloads of type
 * json need a function of their own.  The different types of "queue" keep calls
 * unambiguous.  If the queue and the payload are both literals, PostgreSQL chooses
 * the function that takes text.  If the queue is a regclass and the payload is a
 * literal, it chooses the function above, because a domain is not an exact match.
 */
CREATE DOMAIN ruststream.internal_queue AS regclass;

CREATE FUNCTION ruststream.publish(
	queue ruststream.internal_queue,
	payload json,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2::pg_catalog.jsonb, $3, $4, $5, $6, $7)';

CREATE FUNCTION ruststream.publish(
	queue text,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2, $3, $4, $5, $6, $7)';

COMMENT ON FUNCTION ruststream.publish(regclass, jsonb, text, integer, interval, jsonb, anycompatible) IS 'add a task to a queue, in the caller''s transaction; returns its id';
COMMENT ON FUNCTION ruststream.publish(ruststream.internal_queue, json, text, integer, interval, jsonb, anycompatible) IS 'add a task to a queue, in the caller''s transaction; returns its id';
COMMENT ON FUNCTION ruststream.publish(text, jsonb, text, integer, interval, jsonb, anycompatible) IS 'add a task to a queue, in the caller''s transaction; returns its id';

/*
 * drain: deliver in the caller's session until no row is due, or until
 * max_deliveries rows have been delivered.  It commits after each delivery, so it
 * cannot be called in a transaction block.  The role that has connected, the
 * session user and the current user must all be the subscription's owner.
 *
 * Errors: 42704 no such subscription, 42501 not its owner, 25001 inside a
 * transaction block, 55000 the subscription is paused, or its leases cannot be
 * extended because the background process for that is not running.
 */
CREATE PROCEDURE ruststream.drain(subscription text, max_deliveries bigint DEFAULT NULL)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_drain';
COMMENT ON PROCEDURE ruststream.drain(text, bigint) IS 'deliver in this session until no row is due';

/*
 * work: deliver in this session for all subscriptions of its role, in turns, until the time is over.
 * Errors: 25001 inside a transaction block, 42501 after SET ROLE.
 */
CREATE PROCEDURE ruststream.work(duration interval)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_work';
COMMENT ON PROCEDURE ruststream.work(interval) IS 'deliver for all subscriptions of this role until the duration has passed';

/*
 * wait_for: return when a subscription of on_change has handled all changes that were committed
 * before the call.  Errors: 25001 inside a transaction block, 42704 no such subscription, 42809 the
 * subscription does not follow a table, 55000 the timeout has passed.
 */
CREATE PROCEDURE ruststream.wait_for(subscription text, timeout interval DEFAULT '10 s')
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait_for';
COMMENT ON PROCEDURE ruststream.wait_for(text, interval) IS 'wait until a subscription of on_change has handled all changes that were committed before the call';

/*
 * Handlers in any language: a worker claims rows, handles them and settles them through its own
 * connection.  The handler's writes and the end of the task are then one commit.
 *
 *	BEGIN; claim; SAVEPOINT; the handler's writes; settle; COMMIT
 *	if the handler fails: ROLLBACK TO SAVEPOINT; settle with failed(..); COMMIT
 *
 * claim: return up to max_rows due rows in claim order.  No other worker can claim them
 *
 *	row lock form	until this transaction ends; it must settle them
 *	lease form		until the lease ends; commit before the handler starts
 *
 * Errors: 42704 no such subscription, 42501 not a member of its owner, 0A000 a queue of the advisory
 * lock form, or an isolation level that cannot keep the order of groups and keys, 55000 called by a
 * handler inside the server.
 */
CREATE FUNCTION ruststream.claim(subscription text, max_rows integer DEFAULT 1)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease text)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_claim';

/*
 * settle: end the delivery of a claimed row, in this transaction.  In the lease form, pass the lease that
 * claim or extend returned.  If another worker has claimed the row since, the call fails, so that the
 * handler's writes are undone.  Errors: those of claim, 55000 this worker does not hold the row, 22023 the
 * lease is missing, or the queue has no leases.
 */
CREATE FUNCTION ruststream.settle(
	subscription text,
	id text,
	outcome ruststream.outcome DEFAULT ruststream.ack(),
	lease text DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_settle';

-- extend: give a leased row a new lease that starts now, and return that lease.  Errors: those of settle.
CREATE FUNCTION ruststream.extend(subscription text, id text, lease text)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_extend';

-- wait: return when a row may be due, or when the timeout has passed.  Errors: 25001 inside a transaction block.
CREATE PROCEDURE ruststream.wait(subscription text, timeout interval)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait';
COMMENT ON FUNCTION ruststream.claim(text, integer) IS 'claim rows for a worker in any language';
COMMENT ON FUNCTION ruststream.settle(text, text, ruststream.outcome, text) IS 'end the delivery of a claimed row, in this transaction';
COMMENT ON FUNCTION ruststream.extend(text, text, text) IS 'extend the lease of a claimed row; returns the new lease';
COMMENT ON PROCEDURE ruststream.wait(text, interval) IS 'wait until a row may be due';

------------------------------------------------------------------- operating

/*
 * cancel: cancel the running handler of a row, in a worker or in a drain.  The
 * delivery counts as failed: the handler's writes are undone, and on_error decides
 * what happens to the row.  id is the one that running_delivery shows.  Returns
 * false if no handler is running for that row.  Only members of the subscription's
 * owner may call it.  Errors: 42704 not a queue, 42501, 55000 ruststream is not in
 * shared_preload_libraries.
 */
CREATE FUNCTION ruststream.cancel(queue regclass, id text)
RETURNS boolean
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_cancel';
COMMENT ON FUNCTION ruststream.cancel(regclass, text) IS 'cancel the delivery of a row while its handler runs';

/*
 * Return the statements that open all rows of a queue to one role.  They test current_user, because
 * a policy for a role also applies to its members.
 */
CREATE FUNCTION ruststream.internal_policy_remedy(queue regclass, owner name)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT string_agg(s.statement, '; ' ORDER BY s.statement)
FROM format('current_user = %L', owner) AS is_owner, CAST('ruststream_' || owner AS name) AS new_name, LATERAL (
	SELECT format('CREATE POLICY %I ON %s TO %I USING (%s)', new_name, queue, owner, is_owner)
	WHERE NOT EXISTS (SELECT FROM pg_policy AS p WHERE p.polrelid = queue AND p.polname = new_name)
	UNION ALL
	SELECT format('ALTER POLICY %I ON %s%s%s', p.polname, queue,
		' USING (' || is_owner || ' OR ' || pg_get_expr(p.polqual, queue) || ')',
		' WITH CHECK (' || is_owner || ' OR ' || pg_get_expr(p.polwithcheck, queue) || ')')
	FROM pg_policy AS p
	WHERE p.polrelid = queue AND NOT p.polpermissive AND p.polcmd <> 'a'
		AND EXISTS (SELECT FROM unnest(p.polroles) AS r WHERE r = 0 OR pg_has_role(owner, r, 'USAGE'))) AS s (statement);
$$;

/*
 * why: explain why a task waits.  Returns one sentence, the cause as a word, and the SQL that lets the
 * task start (NULL: none is needed).  If there are several causes, it returns the one to fix first.  Only
 * roles that may read the whole table, and members of the owner of one of its subscriptions, may call
 * it.  Errors: 42704 not a queue, 42501, 22P02 id is not valid for the type of the id column.
 */
CREATE FUNCTION ruststream.why(
	queue regclass,
	id text,
	OUT explanation text,
	OUT cause text,
	OUT remedy text)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_why';
COMMENT ON FUNCTION ruststream.why(regclass, text) IS 'say why a task waits, and what to do about it';

/*
 * rehearse: run a subscription's handler on a task, whether it is due or not, and roll back
 * everything.  outcome says how the task would be settled.  error and context are NULL if the handler
 * succeeds.  changes contains, for each table, the numbers of rows that the handler has inserted, updated
 * and deleted; NULL after an error.  Only the subscription's owner may call it.  Errors: 42704 no such
 * subscription, 42501, 0A000 the handler is a procedure, 55000 the task does not exist or is locked, 22P02
 * id is not valid for the type of the id column.
 */
CREATE FUNCTION ruststream.rehearse(
	subscription text,
	id text,
	OUT outcome text,
	OUT error text,
	OUT context text,
	OUT duration interval,
	OUT notices text[],
	OUT changes jsonb)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_rehearse';
COMMENT ON FUNCTION ruststream.rehearse(text, text) IS 'run a handler on a task, and roll back everything';

/*
 * dead_letters: return a subscription's newest dead letters.  If there are more than 10,000,
 * it chooses among the first 10,000 that it finds.  The dead letters' headers say why and when
 * they failed.  Only members of the subscription's owner may call it, and it reads the rows as
 * that owner.  Errors: 42704 no such subscription, 42501, 55P03 the table is locked, and any
 * error of a broken subscription.
 */
CREATE FUNCTION ruststream.dead_letters(
	subscription text,
	max_rows integer DEFAULT 100,
	OUT id text,
	OUT attempt bigint,
	OUT payload text,
	OUT headers json)
RETURNS SETOF record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_dead_letters';
COMMENT ON FUNCTION ruststream.dead_letters(text, integer) IS 'show the newest dead letters of a subscription';

/*
 * redrive: move dead letters back to their queues, in the caller's transaction.
 * Their attempts start again at 1, and the headers that describe their origin are
 * removed.  Rows that are being processed or are locked remain.
 *
 *	source			a dead-letter group or a dead-letter table
 *	max_rows		move no more rows than this; NULL: all
 *	subscription	the subscription that gets rows whose headers do not describe
 *					their origin; NULL: the only one whose dead_letter is source
 *	id				move only the dead letter with this id; NULL: all
 *
 * Returns the number of moved rows.  Only members of the owner of the queue or of
 * the subscription may call it.  It runs with the privileges of the queue's owner
 * if the caller is a member of that role, otherwise with the caller's.
 *
 * Errors: 42704 source is not a dead_letter, or there is no such subscription, 42P08
 * source is both a group and a table, 42501, 55000 a row has no destination, 23505 a
 * row's id exists in the queue again, 22P02 id is not of the queue's type.
 */
CREATE FUNCTION ruststream.redrive(
	source text,
	max_rows bigint DEFAULT NULL,
	subscription text DEFAULT NULL,
	id text DEFAULT NULL)
RETURNS bigint
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_redrive';

/*
 * purge: delete rows that were processed longer ago than older_than, in the
 * caller's transaction.  Locked rows remain.  With an index on the processed_at
 * column, it reads only the rows that it deletes.  Returns their number.  Only
 * members of the table's owner may call it.  Errors: 42704 not a queue, 42501,
 * 55000 the queue keeps no processed rows.
 */
CREATE FUNCTION ruststream.purge(queue regclass, older_than interval)
RETURNS bigint
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_purge';

/*
 * reset_stats: reset the counters of a subscription; NULL: of all subscriptions
 * whose owner the caller is a member of.  Errors: 42704 no such subscription, 42501.
 */
CREATE FUNCTION ruststream.reset_stats(subscription text DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_reset_stats';

COMMENT ON FUNCTION ruststream.reset_stats(text) IS 'reset the counters of one subscription, or of all that you own';
COMMENT ON FUNCTION ruststream.redrive(text, bigint, text, text) IS 'move dead letters back to their queues; returns their number';
COMMENT ON FUNCTION ruststream.purge(regclass, interval) IS 'delete rows that were processed longer ago than the given interval; returns their number';

------------------------------------------------------ functions of the views

-- Return the counters of this database's subscriptions, from shared memory.
CREATE FUNCTION ruststream.internal_counters(
	OUT subscription_id integer,
	OUT workers integer,
	OUT deliveries bigint,
	OUT acked bigint,
	OUT retried bigint,
	OUT delayed bigint,
	OUT discarded bigint,
	OUT dead_lettered bigint,
	OUT failed bigint,
	OUT decode_failed bigint,
	OUT settle_failed bigint,
	OUT transient bigint,
	OUT lease_lost bigint,
	OUT rate double precision,
	OUT broken text,
	OUT stats_reset timestamptz)
RETURNS SETOF record
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_counters';

-- Return how long tasks have waited and handlers have run in the last minutes, from shared memory.
CREATE FUNCTION ruststream.internal_percentiles(
	OUT subscription_id integer,
	OUT waiting_p50 interval,
	OUT waiting_p95 interval,
	OUT waiting_p99 interval,
	OUT running_p50 interval,
	OUT running_p95 interval,
	OUT running_p99 interval)
RETURNS SETOF record
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_percentiles';

-- Return this database's workers, drains and claimed rows, from shared memory.
CREATE FUNCTION ruststream.internal_workers(
	OUT pid integer,
	OUT subscription_id integer,
	OUT state text,
	OUT since timestamptz,
	OUT row_id text,
	OUT attempt bigint,
	OUT delivery_since timestamptz,
	OUT lease_until timestamptz,
	OUT rows integer)
RETURNS SETOF record
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_workers';

-- Count the waiting rows of a subscription, up to 10,000, or return the problem that
-- stops the subscription.
CREATE FUNCTION ruststream.internal_depth(
	subscription_id integer,
	OUT ready bigint,
	OUT waiting bigint,
	OUT dead bigint,
	OUT capped boolean,
	OUT oldest interval,
	OUT problem text)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_depth';

-- Return true if a subscription was made in this database, and false if this is a copy of that database.
CREATE FUNCTION ruststream.internal_is_here(database oid, system_identifier bigint)
RETURNS boolean
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_is_here';

-- Return the reason why no workers can run on this server, or NULL if they can.
CREATE FUNCTION ruststream.internal_no_workers()
RETURNS text
LANGUAGE c STABLE
AS 'MODULE_PATHNAME', 'rs_sql_no_workers';

CREATE FUNCTION ruststream.internal_transaction_plan(
	OUT form text,
	OUT transactional boolean,
	OUT outcome text,
	OUT step integer,
	OUT action text)
RETURNS SETOF record
LANGUAGE c STABLE ROWS 250
AS 'MODULE_PATHNAME', 'rs_sql_transaction_plan';

----------------------------------------------------------------------- views

/*
 * Members of a subscription's owner and of pg_monitor see the subscription.  Only
 * members of its owner see the texts of errors and the ids of rows.
 */
CREATE VIEW ruststream.internal_subscription WITH (security_barrier) AS
SELECT s.id, s.name, s.queue, CASE s.handler WHEN '' THEN 0 ELSE s.workers END AS workers, s.paused, NOT h.is_here AS copied,
	coalesce(r.rolname, s.owner_name) AS owner,
	coalesce(s.group_name, s.name) AS group_name,
	coalesce(s.dead_letter_group, s.dead_letter_table::oid::text) AS dead_letter,
	m.is_member,
	coalesce(cardinality(s.set_aside), 0) AS set_aside,
	s.handler = '' AS is_claimed
FROM ruststream.subscription AS s
	CROSS JOIN LATERAL (
		SELECT ruststream.internal_is_here(s.database, s.system_identifier) AS is_here) AS h
	LEFT JOIN pg_catalog.pg_roles AS r
		ON CASE WHEN h.is_here THEN r.oid = s.owner ELSE r.rolname = s.owner_name END
	CROSS JOIN LATERAL (
		SELECT pg_catalog.pg_has_role(coalesce(r.oid, 0), 'USAGE') AS is_member) AS m
WHERE m.is_member OR pg_catalog.pg_has_role('pg_monitor', 'USAGE');

-- One row per subscription: its state, and numbers of rows.
CREATE VIEW ruststream.status WITH (security_barrier) AS
SELECT s.name AS subscription, s.queue, s.owner,
	CASE
		WHEN s.copied THEN 'copied: resume it to start it here'
		WHEN s.paused THEN 'paused'
		WHEN c.broken LIKE 'waiting for a worker slot%' AND d.problem IS NULL AND d.ready IS DISTINCT FROM 0 THEN c.broken
		WHEN d.problem LIKE 'locked: %' THEN d.problem
		WHEN d.problem IS NOT NULL OR c.broken NOT LIKE 'waiting for a worker slot%' THEN
			CASE WHEN s.is_member THEN 'broken: ' || coalesce(d.problem, c.broken) ELSE 'broken' END
		WHEN s.set_aside > 0 THEN 'rows set aside: ' || s.set_aside || ' (fix what ruststream.failure says, then resume)'
		WHEN s.is_claimed THEN 'served by ruststream.claim'
		WHEN s.workers = 0 THEN 'no workers: drained by CALL only'
		WHEN n.no_workers IS NOT NULL THEN n.no_workers
		ELSE 'running'
	END AS state,
	coalesce(c.workers, 0) AS workers,
	s.workers AS workers_wanted,
	CASE WHEN d.capped THEN d.ready ELSE d.ready - least(w.running, d.ready) END AS ready,
	d.waiting,
	w.running,
	d.dead,
	d.capped,
	d.oldest,
	c.rate,
	coalesce(c.acked, 0) AS delivered,
	coalesce(c.failed, 0) AS failed,
	f.message AS last_error,
	f.at AS last_error_at,
	w.running AS in_work
FROM ruststream.internal_subscription AS s
	CROSS JOIN (SELECT ruststream.internal_no_workers() AS no_workers) AS n
	LEFT JOIN ruststream.internal_counters() AS c ON c.subscription_id = s.id
	CROSS JOIN LATERAL ruststream.internal_depth(s.id) AS d
	CROSS JOIN LATERAL (
		SELECT coalesce(sum(i.rows), 0)::bigint AS running
		FROM ruststream.internal_workers() AS i
		WHERE i.subscription_id = s.id AND i.delivery_since IS NOT NULL) AS w
	LEFT JOIN LATERAL (
		SELECT h.message, h.at
		FROM ruststream.failure_history AS h
		WHERE h.subscription_id = s.id AND s.is_member
		ORDER BY h.id DESC
		LIMIT 1) AS f ON true;

-- The counters of each subscription since stats_reset.
CREATE VIEW ruststream.stat_subscription WITH (security_barrier) AS
SELECT s.name AS subscription, s.queue, s.owner,
	coalesce(c.workers, 0) AS workers,
	coalesce(c.deliveries, 0) AS deliveries,
	coalesce(c.acked, 0) AS acked,
	coalesce(c.retried, 0) AS retried,
	coalesce(c.delayed, 0) AS delayed,
	coalesce(c.discarded, 0) AS discarded,
	coalesce(c.dead_lettered, 0) AS dead_lettered,
	coalesce(c.failed, 0) AS failed,
	coalesce(c.decode_failed, 0) AS decode_failed,
	coalesce(c.settle_failed, 0) AS settle_failed,
	coalesce(c.transient, 0) AS transient,
	coalesce(c.lease_lost, 0) AS lease_lost,
	c.rate,
	c.stats_reset,
	p.waiting_p50, p.waiting_p95, p.waiting_p99, p.running_p50, p.running_p95, p.running_p99
FROM ruststream.internal_subscription AS s
	LEFT JOIN ruststream.internal_counters() AS c ON c.subscription_id = s.id
	LEFT JOIN ruststream.internal_percentiles() AS p ON p.subscription_id = s.id;

/*
 * One row per queue, for members of the table's owner, and for roles that see one
 * of its subscriptions.  Only rows that a subscription reads are counted: each
 * group once, and each dead-letter destination once.
 */
CREATE VIEW ruststream.stat_queue WITH (security_barrier) AS
SELECT q.relation AS queue,
	count(s.id)::integer AS subscriptions,
	(sum(s.ready - CASE WHEN s.capped THEN 0 ELSE least(s.group_running, s.ready) END)
		FILTER (WHERE s.nth_of_group = 1))::bigint AS ready,
	(sum(s.waiting) FILTER (WHERE s.nth_of_group = 1))::bigint AS waiting,
	coalesce(sum(s.running), 0)::bigint AS running,
	(sum(s.dead) FILTER (WHERE s.nth_of_dead_letter = 1))::bigint AS dead,
	bool_or(s.capped) AS capped,
	max(s.oldest) AS oldest,
	coalesce(sum(s.running), 0)::bigint AS in_work
FROM ruststream.queue AS q
	JOIN pg_catalog.pg_class AS r ON r.oid = q.relation
	LEFT JOIN LATERAL (
		SELECT v.id, d.ready, d.waiting, d.dead, d.capped, d.oldest, w.running,
			sum(w.running) OVER (PARTITION BY g.group_name)::bigint AS group_running,
			row_number() OVER (PARTITION BY g.group_name
							   ORDER BY d.problem IS NOT NULL, v.group_name <> '*', v.id) AS nth_of_group,
			row_number() OVER (PARTITION BY v.dead_letter
							   ORDER BY d.dead IS NULL, v.id) AS nth_of_dead_letter
		FROM ruststream.internal_subscription AS v
			CROSS JOIN LATERAL ruststream.internal_depth(v.id) AS d
			CROSS JOIN LATERAL (
				SELECT CASE WHEN q.group_column IS NOT NULL AND NOT (q.fifo AND EXISTS (
							SELECT 1 FROM ruststream.internal_subscription AS o
							WHERE o.queue = q.relation AND o.group_name = '*'))
					THEN v.group_name END AS group_name) AS g
			CROSS JOIN LATERAL (
				SELECT coalesce(sum(i.rows), 0)::bigint AS running
				FROM ruststream.internal_workers() AS i
				WHERE i.subscription_id = v.id AND i.delivery_since IS NOT NULL) AS w
		WHERE v.queue = q.relation) AS s ON true
GROUP BY q.relation, r.relowner
HAVING pg_catalog.pg_has_role(r.relowner, 'USAGE')
	OR pg_catalog.pg_has_role('pg_monitor', 'USAGE')
	OR count(s.id) > 0;

-- The workers and drains, and the rows that workers outside the server have claimed.
CREATE VIEW ruststream.stat_worker WITH (security_barrier) AS
SELECT w.pid, s.name AS subscription, w.state,
	CASE WHEN s.is_member THEN w.row_id END AS delivery,
	w.since
FROM ruststream.internal_workers() AS w
	JOIN ruststream.internal_subscription AS s ON s.id = w.subscription_id;

-- The rows whose handlers are running.  A batch shows only its first row.
CREATE VIEW ruststream.running_delivery WITH (security_barrier) AS
SELECT s.name AS subscription, s.queue, w.row_id AS id, w.attempt, w.pid,
	w.delivery_since AS since, w.lease_until
FROM ruststream.internal_workers() AS w
	JOIN ruststream.internal_subscription AS s ON s.id = w.subscription_id
WHERE s.is_member AND w.delivery_since IS NOT NULL;

-- The name of running_delivery in 0.1.  The next version drops it, and the columns in_work above.
CREATE VIEW ruststream.delivery_in_work WITH (security_barrier) AS
SELECT subscription, queue, id, attempt, pid, since, lease_until
FROM ruststream.running_delivery;

-- The newest failures of each subscription.
CREATE VIEW ruststream.failure WITH (security_barrier) AS
SELECT f.at, s.name AS subscription, f.queue::regclass AS queue, f.row_id AS id, f.attempt,
	f.sqlstate, f.message, f.detail, f.hint, f.context
FROM ruststream.failure_history AS f
	JOIN ruststream.internal_subscription AS s ON s.id = f.subscription_id
WHERE s.is_member
ORDER BY f.id;

-- One row per subscription: its settings.
CREATE VIEW ruststream.subscriptions WITH (security_barrier) AS
SELECT s.name, s.queue, s.owner, nullif(u.handler, '') AS handler, u.group_name, u.transactional, u.workers, u.batch_size,
	u.max_attempts, coalesce(u.dead_letter_group, u.dead_letter_table::regclass::text) AS dead_letter, u.on_error, u.on_decode_error,
	u.retry_delay, u.backoff, u.max_retry_delay, u.lease, u.timeout, u.poll_interval, u.deliveries_per_commit, u.max_commit_wait,
	u."coalesce", u.source, u.source_key, u.source_columns,
	(SELECT q.retry_after_column FROM ruststream.queue AS q WHERE q.relation = s.queue) AS retry_after_column
FROM ruststream.internal_subscription AS s
	JOIN ruststream.subscription AS u ON u.id = s.id;

-- One row per schedule.  The last run may be one that run_now has added.
CREATE VIEW ruststream.schedules WITH (security_barrier) AS
SELECT s.name, r.schedule, r.time_zone, u.handler, s.owner,
	CASE WHEN NOT (s.paused OR s.copied) THEN r.due END AS next_time,
	l.started_at AS last_time,
	coalesce(f.at, l.ended_at, clock_timestamp()) - l.started_at AS duration,
	CASE
		WHEN f.at IS NOT NULL THEN 'failed'
		WHEN l.ended_at IS NOT NULL THEN 'succeeded'
		WHEN l.started_at IS NOT NULL THEN 'running'
	END AS result,
	CASE WHEN s.is_member THEN f.message END AS error,
	r.missed
FROM ruststream.internal_subscription AS s
	JOIN ruststream.subscription AS u ON u.id = s.id
	JOIN ruststream.schedule AS r ON r.id = s.name
	LEFT JOIN LATERAL (
		SELECT x.started_at, CASE WHEN x.ended_at >= x.started_at THEN x.ended_at END AS ended_at
		FROM ruststream.schedule AS x
		WHERE x.name = s.name AND x.started_at IS NOT NULL
		ORDER BY x.started_at DESC
		LIMIT 1) AS l ON true
	LEFT JOIN LATERAL (
		SELECT h.at, h.message
		FROM ruststream.failure_history AS h
		WHERE h.subscription_id = s.id
		ORDER BY h.id DESC
		LIMIT 1) AS f ON f.at >= l.started_at;

-- The steps of a delivery for each form, mode and outcome.  The workers execute these same steps.
CREATE VIEW ruststream.transaction_plan AS
SELECT p.form::ruststream.form AS form, p.transactional, p.outcome, p.step, p.action
FROM ruststream.internal_transaction_plan() AS p;

COMMENT ON VIEW ruststream.status IS 'one row per subscription: state, workers, numbers of rows, rate, last error';
COMMENT ON VIEW ruststream.stat_subscription IS 'counters of each subscription since stats_reset';
COMMENT ON VIEW ruststream.stat_queue IS 'numbers of rows in each queue, counted up to 10,000 per subscription';
COMMENT ON VIEW ruststream.stat_worker IS 'processes that deliver, and their current state';
COMMENT ON VIEW ruststream.running_delivery IS 'rows whose handlers are running';
COMMENT ON VIEW ruststream.delivery_in_work IS 'the former name of ruststream.running_delivery';
COMMENT ON VIEW ruststream.failure IS 'the newest failures of each subscription';
COMMENT ON VIEW ruststream.subscriptions IS 'one row per subscription: its settings';
COMMENT ON VIEW ruststream.schedules IS 'one row per schedule: its next time, and how the last run ended';
COMMENT ON VIEW ruststream.transaction_plan IS 'the steps of a delivery for each form, mode and outcome';

------------------------------------------------------------------------- end

-- Tell the launcher that this database needs a supervisor, after this transaction has committed.
CREATE FUNCTION ruststream.internal_announce()
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_announce';

/*
 * The privileges.  ALTER DEFAULT PRIVILEGES may have granted some while the objects
 * were created.  So first revoke everything from all roles except the owner.
 */
DO $$
DECLARE
	command text;
BEGIN
	FOR command IN
		SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', o.object,
			CASE WHEN g.grantee = 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(g.grantee)) END)
		FROM (
			SELECT 'SCHEMA ruststream', nspowner, nspacl
			FROM pg_namespace WHERE nspname = 'ruststream'
			UNION ALL
			SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || oid::regclass,
				relowner, relacl
			FROM pg_class WHERE relnamespace = 'ruststream'::regnamespace
			UNION ALL
			SELECT 'ROUTINE ' || oid::regprocedure, proowner,
				coalesce(proacl, acldefault('f', proowner))
			FROM pg_proc WHERE pronamespace = 'ruststream'::regnamespace
			UNION ALL
			SELECT 'TYPE ' || oid::regtype, typowner, typacl
			FROM pg_type WHERE typnamespace = 'ruststream'::regnamespace
		) AS o (object, owner, acl), aclexplode(o.acl) AS g
		WHERE g.grantee <> o.owner
	LOOP
		EXECUTE command;
	END LOOP;
END $$;

GRANT USAGE ON SCHEMA ruststream TO PUBLIC;
GRANT USAGE ON TYPE ruststream.form, ruststream.outcome, ruststream.delivery,
	ruststream.internal_queue TO PUBLIC;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream TO PUBLIC;
REVOKE ALL ON FUNCTION ruststream.internal_changed(), ruststream.internal_forget_dropped(),
	ruststream.internal_follow_handlers(), ruststream.internal_follow_columns(),
	ruststream.internal_settle_schedule(), ruststream.internal_announce() FROM PUBLIC;
GRANT SELECT ON ruststream.status, ruststream.stat_subscription, ruststream.stat_queue,
	ruststream.stat_worker, ruststream.running_delivery, ruststream.delivery_in_work,
	ruststream.failure, ruststream.subscriptions, ruststream.schedules,
	ruststream.transaction_plan TO PUBLIC;
-- Settlements write these columns.  The trigger sets the others.
GRANT SELECT, UPDATE (name, due, attempt, processed_at) ON ruststream.schedule TO PUBLIC;

SELECT ruststream.internal_announce();
