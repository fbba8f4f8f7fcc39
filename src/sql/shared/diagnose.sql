/*
 * The explanations that both editions share: deliveries that stand still, and tasks that a worker has released.
 *
 * These functions run as their caller, so the views that they read hide the details that the caller may not see.
 */

-- Describe a session, as a continuation of the words "a session".
CREATE OR REPLACE FUNCTION ruststream_internal.session_details(pid integer)
RETURNS text
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT concat(' of role ' || a.usename, ', in a transaction since ' || date_trunc('second', a.xact_start),
	CASE WHEN a.wait_event = 'SyncRep' THEN ', whose commit waits for a synchronous standby' END,
	CASE WHEN a.state IS NOT NULL THEN ', last query: ' || ruststream_internal.left(a.query, 200) END)
FROM pg_stat_activity AS a WHERE a.pid = $1;
$$;

/*
 * Return the process at the head of a chain of lock waits, because ending another one would not help.  That is the
 * given process if it waits for no lock, 0 for a prepared transaction, and NULL in a deadlock.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.first_blocker(pid integer)
RETURNS integer
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
WITH RECURSIVE chain (pid) AS (SELECT $1 UNION SELECT unnest(pg_blocking_pids(c.pid)) FROM chain AS c)
SELECT c.pid FROM chain AS c WHERE pg_blocking_pids(c.pid) = '{}' LIMIT 1;
$$;

/*
 * Return the workers that have waited five seconds for a lock, or for a synchronous standby.  A shorter wait is
 * ordinary contention.  The server does not say when a wait for a standby began, so we take the age of the transaction.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.stalls(
	OUT subscription_id integer,
	OUT pid integer,
	OUT row_ids text[],
	OUT cause text, -- as in ruststream.why
	OUT blocker integer, -- the session that holds the lock, or NULL
	OUT explanation text)
RETURNS SETOF record
LANGUAGE plpgsql ROWS 1
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	long_ago CONSTANT pg_catalog.timestamptz := clock_timestamp() - interval '5 s';
	committing integer[];
	waiting integer[];
	head integer;
BEGIN
	PERFORM pg_stat_clear_snapshot();
	committing := ARRAY(
		SELECT a.pid FROM pg_stat_get_activity(NULL) AS a WHERE a.wait_event = 'SyncRep' AND a.xact_start < long_ago);
	waiting := committing || ARRAY(SELECT l.pid FROM pg_locks AS l WHERE l.waitstart < long_ago);
	IF waiting = '{}' THEN
		RETURN; -- spare the call of workers(), which reads the queues in the plain edition
	END IF;
	FOR subscription_id, pid, row_ids IN
		SELECT w.subscription_id, w.pid, array_agg(w.row_id)
		FROM (
			SELECT o.subscription_id, o.pid, o.row_id FROM ruststream_internal.workers() AS o
			UNION ALL
			-- A leased task can run in another session than its claim.
			SELECT h.subscription_id, t.pid, t.row_id
			FROM ruststream_internal.heartbeats() AS h, unnest(h.session_pids, h.session_tasks) AS t (pid, row_id)
			-- If the wait began after the heartbeat, the session may have passed to another task.
			WHERE h.is_alive
				AND NOT EXISTS (SELECT FROM pg_locks AS l WHERE l.pid = t.pid AND l.waitstart > h.seen_at)) AS w
		WHERE w.pid = ANY (waiting) GROUP BY 1, 2 ORDER BY 1, 2
	LOOP
		head := ruststream_internal.first_blocker(pid);
		IF head = ANY (committing) THEN
			cause := 'synchronous_standby';
			blocker := NULL;
			explanation := format('the commit of process %s waits for a synchronous standby: '
				'start the standby, or change synchronous_standby_names (%L)',
				head, current_setting('synchronous_standby_names'));
			RETURN NEXT;
		ELSIF head <> pid THEN
			cause := 'locked';
			blocker := nullif(head, 0);
			explanation := format('process %s waits for a lock that %s holds',
				pid, coalesce('process ' || blocker, 'a transaction in pg_prepared_xacts'));
			RETURN NEXT;
		END IF;
	END LOOP;
END $$;

/*
 * Name a function that has unfinished tasks although workers lack it, and the remedy.  Return NULL if there is none.
 * A worker learns that it lacks a function only when it claims such a task, so the other workers may lack it too.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.missing_function(subscription_id integer)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	workers bigint;
	has_reports boolean;
BEGIN
	SELECT count(*), bool_or(h.missing_functions <> '{}') INTO workers, has_reports
	FROM ruststream_internal.heartbeats() AS h WHERE h.subscription_id = $1 AND h.is_alive;
	IF has_reports IS NOT TRUE THEN
		RETURN NULL; -- spare the call of tasks(), which reads the queue
	END IF;
	RETURN (
		SELECT format(CASE WHEN count(*) >= workers THEN 'no worker has the function %s'
				ELSE 'the function %s is missing in %s of %s workers' END,
			ruststream_internal.left(m.name, 200), count(*), workers)
			|| ': deploy a worker that imports it, or cancel its tasks'
		FROM ruststream_internal.heartbeats() AS h, unnest(h.missing_functions) AS m (name)
		WHERE h.subscription_id = $1 AND h.is_alive
			AND m.name = ANY (ARRAY(
				SELECT DISTINCT t.function FROM ruststream_internal.tasks($1) AS t WHERE NOT t.is_dead))
		GROUP BY m.name
		ORDER BY count(*) DESC, m.name
		LIMIT 1);
END $$;

/*
 * Name the oldest session, prepared transaction or replication slot that keeps vacuum from removing this database's
 * dead rows, and the remedy.  Return NULL if none is older than min_age.  Never advise ending a session, because it
 * may be a backup that has nothing to do with the backlog.
 *
 * A slot has no time, and the server hides the times of other roles' sessions.  These count as old after 10,000
 * transactions.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.vacuum_blocker(min_age interval)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF pg_is_in_recovery() THEN
		RETURN NULL; -- a standby cannot see the sessions of the primary
	END IF;
	RETURN (
		WITH session AS (
			SELECT a.*, concat('process ', a.pid, ', application "' || nullif(a.application_name, '') || '"') AS name,
				text 'claims may be slower until it finishes' AS remedy
			FROM pg_stat_activity AS a
			-- Vacuum ignores other vacuums.  A parallel worker has the snapshot of its leader.
			WHERE a.pid NOT IN (SELECT v.pid FROM pg_stat_progress_vacuum AS v) AND a.leader_pid IS NULL),
		-- A writer of any database counts, because each new snapshot reaches back to it.
		writer (xid, since, name, remedy) AS (
			SELECT s.backend_xid, s.xact_start, 'the transaction of ' || s.name, s.remedy FROM session AS s
			UNION ALL
			SELECT p.transaction, p.prepared, format('prepared transaction %L of database %I', p.gid, p.database),
				'end it with COMMIT PREPARED or ROLLBACK PREPARED'
			FROM pg_prepared_xacts AS p),
		reader (xid, since, name, remedy) AS (
			SELECT s.backend_xmin, s.xact_start, 'the snapshot of ' || s.name, s.remedy
			FROM session AS s WHERE s.datname = current_database() AND s.pid <> pg_backend_pid()
			UNION ALL
			SELECT s.backend_xmin, NULL, 'the standby of ' || s.name,
				'end its long queries, or turn off hot_standby_feedback'
			FROM session AS s WHERE s.datid IS NULL
			UNION ALL
			-- The catalog_xmin of a logical slot keeps no row of a queue.
			SELECT r.xmin, NULL, format('replication slot %L', r.slot_name),
				CASE WHEN r.active THEN 'end the long queries of its standby'
					ELSE 'start its standby, or call pg_drop_replication_slot' END
			FROM pg_replication_slots AS r)
		SELECT format('vacuum is held back by %s (%s old): %s', h.name,
			coalesce(date_trunc('second', clock_timestamp() - h.since)::text, age(h.xid) || ' transactions'), h.remedy)
		FROM (
			SELECT * FROM writer
			UNION ALL
			-- A snapshot that only reaches back to a running writer may be new.
			SELECT * FROM reader AS r WHERE NOT EXISTS (SELECT FROM writer AS w WHERE w.xid = r.xid)) AS h
		WHERE age(h.xid) > 0 AND coalesce(clock_timestamp() - h.since >= min_age, age(h.xid) >= 10000)
		ORDER BY age(h.xid) DESC, h.since, h.name
		LIMIT 1);
EXCEPTION
	WHEN insufficient_privilege THEN
		RETURN NULL; -- an administrator has revoked one of these views
END $$;

/*
 * Return the cause, the explanation and the remedy for a task that a stalled worker holds up, or NULL.  If is_claimed,
 * only the task's own worker counts, which may be known as "holder".  Otherwise any worker of the subscription counts.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.stall_cause(
	subscription_id integer, id text, is_claimed boolean, holder integer)
RETURNS text[]
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ARRAY[t.cause,
	format('Task %s %s, because %s%s.',
		id, CASE WHEN is_claimed THEN 'is stuck' ELSE 'is due, but a worker is stuck' END, t.explanation,
		' (it is a session' || ruststream_internal.session_details(t.blocker) || ')'),
	CASE WHEN t.blocker = pg_backend_pid() THEN 'COMMIT'
		-- A worker releases its locks when its task ends.
		WHEN t.blocker NOT IN (SELECT w.pid FROM ruststream_internal.workers() AS w WHERE w.pid IS NOT NULL)
			AND t.blocker NOT IN (SELECT unnest(h.session_pids) FROM ruststream_internal.heartbeats() AS h)
		THEN 'SELECT pg_catalog.pg_terminate_backend(' || t.blocker || ')' END]
FROM ruststream_internal.stalls() AS t
WHERE t.subscription_id = $1 AND (NOT is_claimed OR t.pid = holder OR id = ANY (t.row_ids))
LIMIT 1;
$$;

-- Return the answer of "why" for a leased task if a worker has released it with a delay, and otherwise NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.release_cause(id text, headers text, locked_until timestamptz)
RETURNS text[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	reason pg_catalog.text := ruststream_internal.release_reason(headers, locked_until);
BEGIN
	RETURN CASE WHEN reason IS NOT NULL THEN ARRAY['released',
		format('A worker has handed task %s back until %s%s.',
			id, date_trunc('second', locked_until), ': ' || nullif(reason, '')),
		NULL] END;
END $$;

/*
 * Return the sentence of "why" about the starts of a task that have cost no attempt, with a space before it, or NULL.
 * The Python worker writes their number, a space and the latest cause into a header.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.interruptions(headers text)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	parts pg_catalog.text[];
BEGIN
	IF strpos(headers, 'ruststream-interrupted') > 0 THEN -- Most rows need no parsing.
		parts := regexp_match(ruststream_internal.header(headers::json, 'ruststream-interrupted'), '^([0-9]+) (.+)$');
	END IF;
	RETURN ' The task was interrupted ' || CASE parts[1]
		WHEN '1' THEN 'once without losing an attempt,'
		ELSE parts[1] || ' times without losing an attempt, most recently' END || ' because ' || parts[2] || '.';
END $$;

/*
 * Return the reason and the remedy if PostgreSQL refuses the writes of deliveries to a published queue, or else NULL.
 * pg_publication_tables and pg_partition_tree can wait for locks, so read the catalogs.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.identity_problem(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	deletes CONSTANT boolean := queue.processed_at_column IS NULL OR queue.retention = '0';
	updates CONSTANT boolean := deletes IS NOT TRUE
		OR coalesce(queue.attempt_column, queue.retry_after_column, queue.locked_until_column) IS NOT NULL;
BEGIN
	RETURN (
		SELECT format('publication %I has table %2$s, which has no replica identity, so deliveries cannot change it: '
			'add a primary key, or run ALTER TABLE %2$s REPLICA IDENTITY FULL', p.pubname, c.oid::regclass)
		FROM pg_class AS c JOIN pg_publication AS p ON p.pubupdate AND updates OR p.pubdelete AND deletes
		WHERE c.oid = ANY (ruststream_internal.tree(queue.relation)) AND (c.oid = queue.relation OR c.relispartition)
			AND c.relkind = 'r' AND c.relpersistence = 'p' AND c.relreplident <> 'f'
			AND NOT EXISTS (
				SELECT FROM pg_index AS i
				WHERE i.indrelid = c.oid AND i.indimmediate
					AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END)
			AND (p.puballtables OR EXISTS (
				SELECT FROM pg_class AS a
				WHERE a.oid = ANY (c.oid || ARRAY(SELECT pg_partition_ancestors(c.oid)::oid))
					AND ((p.oid, a.oid) IN (SELECT r.prpubid, r.prrelid FROM pg_publication_rel AS r)
						OR (p.oid, a.relnamespace) IN (
							SELECT n.pnpubid, n.pnnspid FROM pg_publication_namespace AS n))))
		ORDER BY c.oid, p.pubname LIMIT 1);
END $$;
