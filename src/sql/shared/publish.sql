/*
 * The variants of publish that convert their arguments, and publish_many.
 *
 * PostgreSQL does not convert json to jsonb in a function call, so payloads of type json need a function of
 * their own.  The different types of "queue" keep calls unambiguous.  If the queue and the payload are both
 * literals, PostgreSQL chooses the function that takes text.  If the queue is a regclass and the payload is a
 * literal, it chooses the edition's own function, because a domain is not an exact match.
 */

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue ruststream_internal.queue_name,
	payload json,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2::pg_catalog.jsonb, $3, $4, $5, $6, $7, $8, $9)';

CREATE OR REPLACE FUNCTION ruststream.publish(
	queue text,
	payload jsonb,
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	unique_key text DEFAULT NULL)
RETURNS text
LANGUAGE sql
AS 'SELECT ruststream.publish($1::pg_catalog.regclass, $2, $3, $4, $5, $6, $7, $8, $9)';

/*
 * Add a task for each payload, and return the results of publish in that order.  An object of "options" overrides the
 * other arguments for its task.
 *
 * The first task goes through publish, which checks the queue, locks it and wakes its workers.  One INSERT adds the
 * others.  If that could differ from publish, or would not be faster, each task goes through publish.  The queue's
 * triggers run with the caller's search path.
 */
CREATE OR REPLACE FUNCTION ruststream.publish_many(
	queue regclass,
	payloads jsonb[],
	group_name text DEFAULT NULL,
	priority integer DEFAULT NULL,
	delay interval DEFAULT NULL,
	headers jsonb DEFAULT NULL,
	partition_key anycompatible DEFAULT NULL::text,
	run_at timestamptz DEFAULT NULL,
	options jsonb[] DEFAULT NULL)
RETURNS text[]
LANGUAGE plpgsql
SET jit = off
AS $$
DECLARE
	tasks ruststream_internal.new_task[] := ruststream_internal.new_tasks(payloads,
		ROW(NULL, group_name, priority, delay, headers,
			CASE WHEN partition_key IS NOT NULL THEN pg_catalog.concat(partition_key) END, run_at, NULL),
		options);
	total integer := pg_catalog.cardinality(tasks);
	t ruststream_internal.new_task;
	ids pg_catalog.text[] := '{}';
	others pg_catalog.text[];
BEGIN
	FOREACH t IN ARRAY tasks LOOP
		ids := pg_catalog.array_append(ids, ruststream.publish(queue, t.payload, t.group_name, t.priority, t.delay,
			t.headers, t.partition_key, t.run_at, t.unique_key));
		IF pg_catalog.cardinality(ids) OPERATOR(pg_catalog.=) 1 AND total OPERATOR(pg_catalog.>=) 20 THEN
			others := ruststream_internal.insert_tasks(queue, tasks);
			EXIT WHEN others IS NOT NULL;
		END IF;
	END LOOP;
	ids := pg_catalog.array_cat(ids, others);
	IF pg_catalog.cardinality(ids) OPERATOR(pg_catalog.<>) total THEN
		RAISE serialization_failure USING
			MESSAGE = 'a concurrent transaction has renamed or altered the queue', HINT = 'Repeat the transaction.';
	END IF;
	RETURN ids;
END $$;
