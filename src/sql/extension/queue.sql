/*
 * Create, attach and detach queues.
 */

/*
 * create_queue: create a table and attach it as a queue.  Returns the table.
 *
 *	name			the new table, written as in SQL: "schema.table" or "table"
 *	form			the way in which workers claim its rows
 *	groups			add the column group_name: each subscription reads one group
 *	fifo			deliver the rows of a group one at a time, in order; needs groups.
 *					NULL: an existing queue keeps its setting, and a new one has no FIFO
 *	partition_key	add the column partition_key: deliver the rows with one key one at
 *					a time, in order; not with fifo
 *	payload_type	the type of the column payload
 *	lock_key		for the advisory_lock form: the template of the key, such as
 *					'account-{id}'
 *	isolation		the isolation level of its deliveries, or 'default' for the server's.
 *					NULL: an existing queue keeps its level, and a new one has the server's
 *	colocate_with	a distributed table of Citus: add a column like its distribution
 *					column, and distribute the queue beside it; extension only
 *	retention		how long ended tasks are kept; '0': not at all; NULL: forever.  Dead
 *					tasks never expire.  Repeating the call never shortens it
 *	unique_key		add the column unique_key: publish adds only one task per key
 *
 * The table always has the columns id, priority, retry_after, attempt, processed_at,
 * outcome, published_at, headers and payload, and the indexes that it needs.  Runs
 * with the caller's privileges, so the caller owns the table.
 *
 * If the table exists and has the columns that the arguments ask for, the call attaches it.
 * Errors: those of attach_queue, and 42P07 the table exists with other columns.
 */
CREATE OR REPLACE FUNCTION ruststream.create_queue(
	name text,
	form ruststream.form DEFAULT 'row_lock',
	groups boolean DEFAULT false,
	fifo boolean DEFAULT NULL,
	partition_key boolean DEFAULT false,
	payload_type regtype DEFAULT 'jsonb',
	lock_key text DEFAULT NULL,
	isolation text DEFAULT NULL,
	colocate_with regclass DEFAULT NULL,
	retention interval DEFAULT '1 day',
	unique_key boolean DEFAULT false)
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
 *	published_at_column	the time at which a row was inserted, set by the column's
 *				default; status shows the age of the oldest task
 *	delete_finished	delete finished rows; required without processed_at_column,
 *				which keeps them
 *	outcome_column	how a task has ended; needs processed_at_column
 *	unique_key_column	the unique_key of publish; needs a unique index
 *	retention	delete rows that ended so long ago, except dead ones; NULL: never
 *	cascade		let the deletion of a task delete further rows through ON DELETE
 *				CASCADE; NULL: keep the present choice
 *
 * With processed_at_column, a trigger refuses to reopen a finished row by accident
 * (shared/reopening.sql).
 *
 * Errors: 42501 not the owner, 42809 not a table, 42703 no such column, 42804
 * unsuitable type, 22023 an invalid combination of arguments, 55000 the id or the unique key is not
 * unique, or finishing a task would cascade, 0A000 unique keys on partitions by time,
 * 55006 the queue has subscriptions, and its id_column, locked_until_column, lock_key,
 * processed_at_column, outcome_column or group_column would change, except to follow a renamed column.
 */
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
	published_at_column name DEFAULT NULL,
	delete_finished boolean DEFAULT false,
	outcome_column name DEFAULT NULL,
	unique_key_column name DEFAULT NULL,
	retention interval DEFAULT NULL,
	cascade boolean DEFAULT false)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_attach_queue';

/*
 * detach_queue: delete a queue's description, its subscriptions and its triggers.
 * The table and its rows remain.  Errors: 42704 not a queue, 42501 not the owner.
 */
CREATE OR REPLACE FUNCTION ruststream.detach_queue(queue regclass)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_detach_queue';

-- The function of the trigger that attach_queue creates: wakes idle workers after the INSERT has committed.
CREATE OR REPLACE FUNCTION ruststream.wake()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wake_trigger';
