/*
 * Add tasks.  ../shared/publish.sql has the variants for other types of arguments.
 */

/*
 * publish: add a task, in the caller's transaction and with the caller's
 * privileges: INSERT on the table, and SELECT on its id column.  The call of a
 * superuser, or of a member of the table's owner, runs as that owner.
 *
 *	payload		stored in the payload column, whose type is jsonb, json, text,
 *				varchar, or bytea (the JSON text in UTF-8)
 *	group_name	the task's group; required if the group column has no default
 *	priority	tasks with a smaller priority are delivered first
 *	delay		deliver the task only after this time has passed
 *	headers		a JSON object whose values are strings
 *	partition_key	of any type; its text is converted to the column's type
 *	run_at		deliver the task only from this time on; excludes delay
 *	unique_key	add no task if a row has this key; needs SELECT on its index's columns
 *
 * Returns the new row's id, or NULL for a duplicate.  Errors: 42704 not a queue,
 * 22023 or 22004 an argument does not fit the queue, 42804 the payload column has
 * another type, 0A000 a column of the unique key's index gets no value.
 */
CREATE OR REPLACE FUNCTION ruststream.publish(
	queue regclass,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_publish';

-- For publish_many: execute the statement of insertion() as the same role as publish.  Return NULL if there is none.
CREATE OR REPLACE FUNCTION ruststream_internal.insert_tasks(queue regclass, tasks ruststream_internal.new_task[])
RETURNS text[]
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_insert_tasks';
