/*
 * The functions that the status views (shared/views.sql and shared/full_status.sql) call.
 *
 * Some of them are SECURITY DEFINER, because a role that monitors the queues should not need to read their rows.  Each
 * role with EXECUTE can call them directly.  So unless their caller is a member of the owner, they return no row id and
 * no error text, and plan no query that could reach a user's code.  They also turn off debug_print_plan, which would
 * show the values of their variables.
 *
 * Twin: src/backend/api/observe/activity.c
 * Twin: src/backend/api/observe/depth.c
 * Twin: src/backend/api/observe/depth_scan.c
 * Twin: src/backend/api/observe/groups.c
 * Twin: src/backend/api/observe/status.c
 */

-- A role that may read the views sees all subscriptions.  Only members of the owner see errors and the ids of rows.
CREATE OR REPLACE VIEW ruststream_internal.visible_subscription WITH (security_barrier) AS
SELECT s.id, s.name, s.kind, s.queue, CASE s.handler WHEN '' THEN 0 ELSE s.workers END AS workers, s.paused,
	NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) AS copied,
	pg_get_userbyid(n.nspowner) AS owner,
	coalesce(s.group_name, s.name) AS group_name,
	s.dead_letter_group AS dead_letter,
	pg_has_role(n.nspowner, 'USAGE') AS is_member,
	coalesce(cardinality(s.quarantined), 0) AS quarantined,
	s.handler = '' AS is_claimed,
	pg_has_role(n.nspowner, 'USAGE') AS is_own,
	s.handler_oid, s.is_reassigned, s.name AS label, s.name AS address, NULL::regclass AS target,
	false AS is_restored -- this edition cannot tell a restore from another copy
FROM ruststream_internal.subscription AS s JOIN pg_namespace AS n ON n.nspname = 'ruststream'
-- Hide a subscription that sweep() will delete, because its queue was dropped.
-- With Citus, it stays: see keeps_orphans().  It also stays if the table has a successor, as after pg_restore --clean,
-- because nothing else would show that the successor's tasks are not delivered.
WHERE to_regclass('pg_catalog.pg_dist_partition') IS NOT NULL
	OR EXISTS (SELECT FROM pg_class AS c WHERE c.oid = s.queue)
	OR EXISTS (SELECT FROM ruststream_internal.queue AS q, pg_class AS c, pg_namespace AS o
		WHERE q.relation = s.queue AND c.relname = q.attached_as[2] AND c.relkind IN ('r', 'p')
			AND o.oid = c.relnamespace AND o.nspname = q.attached_as[1] OFFSET 0)
OFFSET 0;

-- Return the reason why a subscription cannot deliver, and the hint of that error.  Read no table of a user.
CREATE OR REPLACE FUNCTION ruststream_internal.problem(
	s ruststream_internal.subscription, queue ruststream_internal.queue, OUT problem text, OUT hint text)
RETURNS record
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.check_superuser(
		ruststream_internal.owner(), s.queue, s.handler_oid);
	IF ruststream_internal.recall(s.id, 'checked') IS DISTINCT FROM ruststream_internal.fingerprint(s, queue) THEN
		s.handler_oid := ruststream_internal.handler_of(s);
		PERFORM ruststream_internal.check_deliverable(s, queue);
	END IF;
EXCEPTION
	WHEN OTHERS THEN
		GET STACKED DIAGNOSTICS problem = MESSAGE_TEXT, hint = PG_EXCEPTION_HINT;
END $$;

-- In a SECURITY DEFINER function: return true if the session's role has the privileges of the function's owner.
CREATE OR REPLACE FUNCTION ruststream_internal.caller_is_member()
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- The setting is only a name, which another role may have got since SET ROLE.
	RETURN pg_has_role(session_user, current_user, 'MEMBER')
		AND pg_has_role(coalesce(nullif(current_setting('role'), 'none'), session_user), current_user, 'USAGE');
END $$;

-- Return an error's text as the caller may see it.  It can quote the values of rows.
CREATE OR REPLACE FUNCTION ruststream_internal.shown_error(message text)
RETURNS text
LANGUAGE sql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE WHEN ruststream_internal.caller_is_member() THEN message ELSE 'not shown' END;
$$;

/*
 * Return why we must not read a table as the owner for this caller, or NULL if we may.  A standby cannot read an
 * unlogged table at all.  The caller has prepared the session, and so could make a harmless function of the owner run
 * its own code.  Even planning calls such functions.
 *
 * We need not know where the planner finds code.  pg_depend has an entry for each use of a function, operator or type
 * that is not built in.  So each such entry of the table and its parts counts, unless we know that reads ignore it.
 *
 * No policy may run either.  The planner drops the other permissive policies if one is the constant true.  But it first
 * simplifies them, so they must use only built-in objects.
 *
 * This leaves the table locked against new indexes, constraints and policies.  Roll back after reading it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.read_refusal(relation regclass)
RETURNS text
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF pg_is_in_recovery() AND EXISTS (
		SELECT FROM pg_class AS c WHERE c.oid = ANY (ruststream_internal.tree(relation)) AND c.relpersistence = 'u')
	THEN
		RETURN 'a standby cannot read an unlogged table';
	ELSIF ruststream_internal.caller_is_member() THEN
		RETURN NULL;
	END IF;
	EXECUTE format('LOCK %s IN ROW EXCLUSIVE MODE', ruststream_internal.only(relation));
	IF current_setting('transaction_isolation') NOT LIKE 'read %' THEN
		-- An old snapshot would hide new code from the next query, but not from the planner.
		RETURN 'this role must use the isolation level read committed';
	ELSIF row_security_active(relation) AND (
		SELECT bool_or(NOT p.is_open) AND NOT (bool_or(p.is_permissive AND p.is_true)
			AND bool_and(p.is_open OR p.is_permissive AND p.is_alone))
		FROM ruststream_internal.read_policies(relation, current_user) AS p)
	THEN
		RETURN format('counting would evaluate a row-level security policy of %s: ask as a member of role %I, '
			'or leave that role only a policy with USING (true)', relation, current_user);
	END IF;
	RETURN (
		WITH RECURSIVE part (catalog, id) AS (
			SELECT 'pg_class'::regclass::oid, coalesce(pg_partition_root(relation), relation)::oid
			UNION
			SELECT d.classid, d.objid
			FROM part AS p JOIN pg_depend AS d ON d.refclassid = p.catalog AND d.refobjid = p.id
			WHERE d.deptype <> 'n'
				AND d.classid <> ALL ('{pg_attrdef, pg_policy, pg_rewrite, pg_trigger, pg_type}'::regclass[]))
		SELECT format('%s uses %s, so only members of the owner can count', relation,
			pg_describe_object(d.refclassid, d.refobjid, 0))
		FROM part AS p JOIN pg_depend AS d ON d.classid = p.catalog AND d.objid = p.id
		WHERE d.refclassid = ANY ('{pg_proc, pg_operator, pg_type, pg_foreign_server}'::regclass[])
			AND d.objsubid = 0 -- reading a column does not check its domain
		LIMIT 1);
END $$;

-- Return why we cannot count all tasks of a queue for this caller, or NULL if we can.  Roll back after counting.
CREATE OR REPLACE FUNCTION ruststream_internal.count_refusal(relation regclass)
RETURNS text
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF row_security_active(relation) THEN
		EXECUTE format('LOCK %s IN ACCESS SHARE MODE', ruststream_internal.only(relation));
	END IF;
	RETURN coalesce(ruststream_internal.hidden_tasks(relation), ruststream_internal.read_refusal(relation));
END $$;

-- Return the expression for the end of a worker's lease on row "q".  It is NULL after a release, even with a delay.
CREATE OR REPLACE FUNCTION ruststream_internal.worker_lease(queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue.locked_until_column IS NULL OR queue.headers_column IS NULL THEN
		RETURN coalesce(ruststream_internal.lease_expiry(queue), 'NULL::pg_catalog.timestamptz');
	END IF;
	RETURN format('CASE WHEN q.%1$I IS NOT NULL '
		'AND ruststream_internal.release_reason(%2$s, q.%1$I) IS NULL THEN %3$s END',
		queue.locked_until_column, ruststream_internal.shown_headers(queue), ruststream_internal.lease_expiry(queue));
END $$;

-- Return the condition that a worker runs row "q" at the time $1.  Without leases, a lock of handle() shows that.
CREATE OR REPLACE FUNCTION ruststream_internal.row_is_running(subscription_id integer, queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF queue.locked_until_column IS NOT NULL THEN
		RETURN ruststream_internal.worker_lease(queue) || ' OPERATOR(pg_catalog.>) $1';
	END IF;
	RETURN format('pg_catalog.hashtext(pg_catalog.concat(%s, '' '', q.%I)) OPERATOR(pg_catalog.=) ANY (%L::integer[])',
		subscription_id, queue.id_column, ARRAY(
			SELECT l.objid::integer FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
			WHERE l.locktype = 'advisory' AND l.objsubid = 2 AND l.classid = hashtext('ruststream.running')::oid
				AND d.datname = current_database()));
END $$;

-- Return the query that counts a subscription's rows at the time $1.  A run that falls into a pause counts as waiting,
-- and so does a task behind a retry of its key.  "label" is the result of only(), which a caller looks up once for this
-- query and the next.
CREATE OR REPLACE FUNCTION ruststream_internal.counting(
	s ruststream_internal.subscription, queue ruststream_internal.queue, label text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	due pg_catalog.text := coalesce('q.' || quote_ident(queue.retry_after_column), 'NULL::pg_catalog.timestamptz');
	is_follower pg_catalog.text := ruststream_internal.follower_test(s, queue);
	tasks pg_catalog.text;
	retries pg_catalog.text;
BEGIN
	tasks := format('(%1$s OPERATOR(pg_catalog.>) $1%2$s) IS TRUE AS waits, GREATEST(%1$s, %3$s) AS since,
			(%4$s) IS TRUE AS runs, %3$s AS published_at, q.%5$I AS id, %6$s AS attempt FROM %7$s AS q WHERE %8$s',
		due,
		CASE WHEN s.queue = 'ruststream.schedule'::regclass
			THEN ' OR q.schedule IS NOT NULL AND q.run_at OPERATOR(pg_catalog.>) q.paused_at'
			ELSE ' OR ' || is_follower END,
		coalesce('q.' || quote_ident(queue.published_at_column), 'NULL::pg_catalog.timestamptz'),
		ruststream_internal.row_is_running(s.id, queue),
		queue.id_column, coalesce('q.' || quote_ident(queue.attempt_column), '1'),
		label, ruststream_internal.own_rows(s, queue));
	-- A task that holds its key is behind its followers in the order of claims, so the count may miss it.
	IF is_follower IS NOT NULL THEN
		retries := format('UNION ALL (SELECT false, %s AND q.%I OPERATOR(pg_catalog.>) 1%s '
				'ORDER BY q.%I, q.%I LIMIT 10000)',
			tasks, queue.attempt_column, ' AND q.' || quote_ident(queue.locked_until_column) || ' IS NULL',
			queue.partition_key_column, queue.id_column);
	END IF;
	RETURN format($query$
		WITH task AS ((SELECT true AS counts, %s ORDER BY %s LIMIT 10001) %s)
		SELECT *
		FROM (SELECT pg_catalog.count(*) FILTER (WHERE c.counts AND NOT c.waits),
				pg_catalog.count(*) FILTER (WHERE c.counts AND c.waits),
				pg_catalog.min(c.since) FILTER (WHERE NOT c.waits AND pg_catalog.isfinite(c.since))
			FROM task AS c) AS total
			LEFT JOIN (
				SELECT c.since, pg_catalog.concat(c.id) FROM task AS c
				WHERE NOT (c.waits OR c.runs) AND pg_catalog.isfinite(c.since)
				ORDER BY 1 LIMIT 1) AS unstarted ON true
			LEFT JOIN (
				SELECT c.published_at, pg_catalog.concat(c.id) FROM task AS c
				WHERE c.attempt OPERATOR(pg_catalog.>) CASE WHEN c.runs AND %L THEN 4 ELSE 3 END
					AND pg_catalog.isfinite(c.published_at)
				ORDER BY 1 LIMIT 1) AS stuck ON true
		$query$,
		tasks, concat('q.' || quote_ident(queue.group_column) || ', ', ruststream_internal.claim_order(queue)), retries,
		-- In these forms, the claim has already counted a running attempt, which may still succeed.
		queue.locked_until_column IS NOT NULL OR queue.lock_key IS NOT NULL);
END $$;

-- Return why rows of a dead-letter group were not counted, or NULL.  The arguments are results of counting_dead.
CREATE OR REPLACE FUNCTION ruststream_internal.uncounted_letters(has_unread boolean, unknown_id text)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF has_unread THEN
		RETURN 'the dead-letter group has over 100000 rows: redrive or cancel some';
	ELSIF unknown_id IS NULL THEN
		RETURN NULL;
	END IF;
	RETURN CASE WHEN ruststream_internal.caller_is_member() THEN 'task ' || unknown_id ELSE 'a task' END
		|| ' of the dead-letter group names no origin: '
		|| 'first redrive each such task with its id and a group_name, or cancel it';
END $$;

/*
 * Return the query for the due time and the id of the oldest task of a long queue at the time $1, as in
 * find_oldest (depth_scan.c).  It jumps to each group and priority, and reads its first task and first delayed one.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.finding_oldest(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	due pg_catalog.text := coalesce('q.' || quote_ident(queue.retry_after_column), 'NULL::pg_catalog.timestamptz');
	priority pg_catalog.text := coalesce('q.' || quote_ident(queue.priority_column), 'NULL::integer');
	group_name pg_catalog.text := 'q.' || quote_ident(queue.group_column);
BEGIN
	RETURN format($query$
		WITH RECURSIVE head AS (
			(%1$s %2$s)
			UNION ALL
			SELECT n.* FROM head AS h, LATERAL (
				(%1$s %3$s AND %5$s OPERATOR(pg_catalog.>) h.priority %2$s) UNION ALL (%1$s AND %7$s %2$s)
				LIMIT 1) AS n)
		SELECT c.since, pg_catalog.concat(c.id)
		FROM (TABLE head LIMIT 150) AS h,
			LATERAL (SELECT h.* UNION ALL (%1$s %3$s %4$s AND %6$s OPERATOR(pg_catalog.>) h.due %2$s)) AS c
		WHERE c.since OPERATOR(pg_catalog.<=) $1 AND pg_catalog.isfinite(c.since) AND NOT c.follows
		ORDER BY 1 LIMIT 1
		$query$,
		format('SELECT %s%s AS priority, %s AS due, GREATEST(%3$s, %4$s) AS since, q.%7$I AS id, '
				|| '%8$s AS follows FROM %5$s AS q WHERE %6$s',
			group_name || ' AS name, ', priority, due, coalesce('q.' || quote_ident(queue.published_at_column), 'NULL'),
			ruststream_internal.only(s.queue), ruststream_internal.own_rows(s, queue), queue.id_column,
			coalesce(ruststream_internal.follower_test(s, queue), 'false')),
		concat('ORDER BY ', group_name || ', ', ruststream_internal.claim_order(queue), ' LIMIT 1'),
		'AND ' || group_name || ' OPERATOR(pg_catalog.=) h.name',
		'AND q.' || quote_ident(queue.priority_column) || ' OPERATOR(pg_catalog.=) h.priority',
		priority, due,
		CASE WHEN coalesce(s.group_name, s.name, '*') = '*' AND group_name IS NOT NULL
			THEN group_name || ' OPERATOR(pg_catalog.>) h.name' ELSE 'false' END);
END $$;

-- Return another session that keeps claims from a queue, and the table or partition that it has locked.
CREATE OR REPLACE FUNCTION ruststream_internal.table_holder(queue regclass, OUT pid integer, OUT label text)
RETURNS record
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT l.pid, ruststream_internal.label(l.relation)
FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
	JOIN unnest(ruststream_internal.tree(queue)) WITH ORDINALITY AS t (relation, n) USING (relation)
WHERE d.datname = current_database() AND l.locktype = 'relation' AND l.pid <> pg_backend_pid()
	AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
ORDER BY l.granted DESC, t.n LIMIT 1;
$$;

-- Count the waiting rows of a subscription, up to 10,000, or return the problem that stops it.
CREATE OR REPLACE FUNCTION ruststream_internal.depth(
	subscription_id integer,
	OUT ready bigint,
	OUT waiting bigint,
	OUT dead bigint,
	OUT capped boolean,
	OUT oldest interval,
	OUT problem text,
	OUT blocker text,
	OUT progress double precision,
	OUT time_left interval,
	OUT uncounted text, -- the reason why rows were not counted, although the subscription may work
	OUT longest_wait interval, -- like oldest, but without the running tasks
	OUT longest_wait_id text, -- only members of the owner get ids
	OUT stuck_age interval, -- the age of the oldest task that is unfinished after three attempts
	OUT stuck_id text,
	OUT dead_id text) -- one of the dead tasks
RETURNS record
LANGUAGE plpgsql STRICT SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET debug_print_plan = off
SET lock_timeout = '10 ms'
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_indexscan = on
SET jit = off
SET row_security = on
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	s ruststream_internal.subscription :=
		(SELECT o FROM ruststream_internal.subscription AS o WHERE o.id = subscription_id);
	queue ruststream_internal.queue := ruststream_internal.queue_of(s.queue);
	query pg_catalog.text;
	since pg_catalog.timestamptz;
	unstarted pg_catalog.timestamptz;
	unstarted_id pg_catalog.text;
	beyond pg_catalog.timestamptz;
	beyond_id pg_catalog.text;
	stuck_since pg_catalog.timestamptz;
	stuck_task pg_catalog.text;
	dead_task pg_catalog.text;
	unknown_task pg_catalog.text;
BEGIN
	IF s.id IS NULL OR NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) THEN
		RETURN;
	END IF;
	problem := ruststream_internal.shown_error((ruststream_internal.problem(s, queue)).problem);
	IF problem IS NOT NULL THEN
		RETURN;
	END IF;
	problem := ruststream_internal.shown_error(ruststream_internal.recall(s.id, 'problem'));
	-- Take the lock that a delivery needs.  The error below releases it.
	EXECUTE format('LOCK %s IN ROW EXCLUSIVE MODE', ruststream_internal.only(s.queue));
	uncounted := ruststream_internal.count_refusal(s.queue);
	IF uncounted IS NULL THEN
		IF queue.outcome_column IS NOT NULL
			AND (SELECT max(pg_relation_size(t)) FROM unnest(ruststream_internal.tree(s.queue)) AS t) > 8 * 1024 * 1024
			AND 'dead' IN (SELECT m.purpose FROM ruststream_internal.missing_history_indexes(queue) AS m)
		THEN
			uncounted := 'dead tasks need the index that attach_queue suggests';
		END IF;
		SELECT format('SELECT c.*, d.* FROM (%s) AS d, (%s) AS c',
				CASE WHEN uncounted IS NULL THEN ruststream_internal.counting_dead(s, queue, label)
					ELSE 'SELECT NULL, NULL, false, NULL' END, ruststream_internal.counting(s, queue, label))
			INTO query FROM ruststream_internal.only(s.queue) AS label;
		PERFORM set_config('search_path', coalesce(s.search_path, '"$user", public'), true);
		EXECUTE query INTO ready, waiting, since, unstarted, unstarted_id, stuck_since, stuck_task,
			dead, dead_task, capped, unknown_task USING now;
		IF (ready OPERATOR(pg_catalog.+) waiting) OPERATOR(pg_catalog.>) 10000 THEN
			EXECUTE ruststream_internal.finding_oldest(s, queue) INTO beyond, beyond_id USING now;
		END IF;
		PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
		longest_wait := now - least(unstarted, beyond);
		stuck_age := now - stuck_since;
		IF ruststream_internal.caller_is_member() THEN
			longest_wait_id := CASE WHEN unstarted = least(unstarted, beyond) THEN unstarted_id ELSE beyond_id END;
			stuck_id := stuck_task;
			dead_id := dead_task;
		END IF;
		uncounted := coalesce(uncounted, ruststream_internal.uncounted_letters(capped, unknown_task));
		since := least(since, beyond);
		oldest := greatest(now - since, CASE WHEN since IS NOT NULL THEN interval '0' END);
		-- The queries read one more row than the limit, which shows that there are more.
		capped := capped OR greatest(ready + waiting, dead) > 10000;
		ready := least(ready, 10000);
		waiting := least(waiting, 10000 - ready);
		dead := CASE WHEN dead > 10000 THEN 10000 ELSE dead END;
	END IF;
	RAISE SQLSTATE 'RS000'; -- release the locks
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		NULL;
	WHEN lock_not_available THEN
		blocker := 'another session holds a lock on '
			|| coalesce((ruststream_internal.table_holder(s.queue)).label, 'a table of the subscription');
	WHEN OTHERS OR assert_failure THEN
		problem := ruststream_internal.shown_error(SQLERRM); -- ruststream.why gives the remedy
END $$;

-- Return the rows at both ends of the queue and the dead ones, if it is the table of the Python package.
CREATE OR REPLACE FUNCTION ruststream_internal.tasks(subscription_id integer)
RETURNS TABLE (function text, is_dead boolean, attempt integer, retry_after timestamptz, locked_until timestamptz)
LANGUAGE plpgsql STRICT SECURITY DEFINER ROWS 10
SET search_path = pg_catalog, pg_temp
SET debug_print_plan = off
SET lock_timeout = '10 ms'
SET enable_seqscan = off
SET jit = off
AS $$
DECLARE
	s ruststream_internal.subscription :=
		(SELECT o FROM ruststream_internal.subscription AS o WHERE o.id = subscription_id);
	queue ruststream_internal.queue := ruststream_internal.queue_of(s.queue);
BEGIN
	IF s.queue = to_regclass('ruststream_tasks.task')
		AND ruststream_internal.column_type(s.queue, 'payload') = 'jsonb'::regtype
		AND ruststream_internal.is_here(s.database, s.catalog, s.system_identifier)
		AND (ruststream_internal.problem(s, queue)).problem IS NULL
		AND ruststream_internal.count_refusal(s.queue) IS NULL
	THEN
		RETURN QUERY EXECUTE format($query$
			SELECT t.task #>> '{}', t.is_dead, t.attempt, t.due, t.locked_until
			FROM (
				SELECT DISTINCT ON (e.id) * FROM (
					(%1$s AND q.processed_at IS NULL ORDER BY %2$s LIMIT 10000)
					-- A task that has failed waits at the end, behind the untried tasks.
					UNION ALL (%1$s AND q.processed_at IS NULL ORDER BY %3$s LIMIT 10000)
					UNION ALL (%1$s AND q.processed_at IS NOT NULL AND q.outcome = 'dead' LIMIT 10000)) AS e) AS t
			WHERE jsonb_typeof(t.task) = 'string'
			$query$,
			format('SELECT q.id, q.payload -> ''task'' AS task, q.processed_at IS NOT NULL AS is_dead, q.attempt, '
				|| 'CASE WHEN %s THEN ''infinity'' ELSE q.retry_after END AS due, '
				|| '%s AS locked_until FROM %s AS q WHERE q.group_name = $1',
				coalesce(ruststream_internal.follower_test(s, queue), 'false'),
				ruststream_internal.worker_lease(queue), ruststream_internal.only(s.queue)),
			ruststream_internal.claim_order(queue), ruststream_internal.claim_order(queue, is_reversed => true))
		USING coalesce(s.group_name, s.name);
	END IF;
	RAISE SQLSTATE 'RS000'; -- release the locks
EXCEPTION
	WHEN OTHERS THEN
		NULL; -- status shows that the table is locked or altered
END $$;

/*
 * Return the groups of a queue that have due tasks, but that no subscription reads or uses for its dead letters.  The
 * array can have duplicates.  Return NULL if that is unknown, for example because the index of the claims is missing.
 *
 * As in groups.c, the query jumps from group to group.  In an unknown group, it reads the first task of each priority
 * until one is due.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unsubscribed_groups(queue regclass)
RETURNS text[]
LANGUAGE plpgsql STRICT SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
SET debug_print_plan = off
SET lock_timeout = '10 ms'
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_indexscan = on
SET enable_sort = off
SET jit = off
AS $$
DECLARE
	probe_limit CONSTANT integer := 100;
	q ruststream_internal.queue := ruststream_internal.queue_of($1);
	known pg_catalog.text[] := array_remove(ARRAY(
		SELECT unnest(ARRAY[coalesce(s.group_name, s.name), s.dead_letter_group])
		FROM ruststream_internal.subscription AS s WHERE s.queue = $1), NULL);
	priority pg_catalog.text := coalesce('q.' || quote_ident(q.priority_column), 'NULL::integer');
	unfinished pg_catalog.text := format('FROM %s AS q WHERE %s%s', ruststream_internal.only($1),
		ruststream_internal.is_named($1), ' AND q.' || quote_ident(q.processed_at_column) || ' IS NULL');
	groups pg_catalog.text[];
BEGIN
	IF q.group_column IS NULL OR '*' = ANY (known) THEN
		RETURN '{}';
	END IF;
	PERFORM ruststream_internal.check_superuser(ruststream_internal.owner(), $1, handler => 0);
	IF ruststream_internal.read_refusal($1) IS NULL AND NOT row_security_active($1)
		AND (SELECT i.is_present FROM ruststream_internal.indexes(q) AS i WHERE i.number = 1)
	THEN
		EXECUTE format($query$
			WITH RECURSIVE head AS (
				(%1$s AND q.%3$I = (SELECT min(q.%3$I) %2$s) %5$s)
				UNION ALL
				SELECT n.* FROM head AS h, LATERAL (
					(%1$s AND NOT (h.is_known OR h.is_due) AND q.%3$I = h.name AND %4$s > h.priority %5$s)
					UNION ALL (%1$s AND q.%3$I = (SELECT min(q.%3$I) %2$s AND q.%3$I > h.name) %5$s)
					LIMIT 1) AS n)
			SELECT coalesce(array_agg(h.name) FILTER (WHERE h.is_due), CASE WHEN count(*) < $3 THEN '{}'::text[] END)
			FROM (SELECT * FROM head WHERE NOT is_known LIMIT $3) AS h
			$query$,
			format('SELECT q.%1$I::text AS name, q.%1$I = ANY ($2) AS is_known, %2$s AS priority, %3$s AS is_due %4$s',
				q.group_column, priority, coalesce('q.' || quote_ident(q.retry_after_column) || ' <= $1', 'true'),
				unfinished),
			unfinished, q.group_column, priority, format('ORDER BY %s LIMIT 1', ruststream_internal.claim_order(q)))
		INTO groups USING clock_timestamp(), known, probe_limit;
	END IF;
	RAISE SQLSTATE 'RS000'; -- release the locks
EXCEPTION
	WHEN OTHERS THEN
		RETURN groups; -- status shows if the table is locked or altered
END $$;

/*
 * Count the tasks of a queue that has no subscription, like depth.  Return no row for another queue.
 * If the tasks cannot be counted, capped is true and the rest is NULL.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unsubscribed_tasks(queue regclass)
RETURNS TABLE (ready bigint, waiting bigint, dead bigint, capped boolean, oldest interval)
LANGUAGE plpgsql STRICT SECURITY DEFINER ROWS 1
SET search_path = pg_catalog, pg_temp
SET debug_print_plan = off
SET lock_timeout = '10 ms'
SET enable_seqscan = off
SET enable_bitmapscan = off
SET enable_indexscan = on
SET jit = off
AS $$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	q ruststream_internal.queue;
	reader ruststream_internal.subscription; -- has no name and no group, so it reads all rows
	is_small boolean;
	has_index boolean;
	since pg_catalog.timestamptz;
	beyond pg_catalog.timestamptz;
BEGIN
	SELECT * INTO q FROM ruststream_internal.queue AS o
	WHERE o.relation = $1 AND $1 <> 'ruststream.schedule'::regclass
		AND NOT EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.queue = $1);
	IF NOT FOUND THEN
		RETURN;
	END IF;
	reader.id := 0;
	reader.queue := $1;
	BEGIN
		PERFORM ruststream_internal.check_superuser(ruststream_internal.owner(), $1, handler => 0);
		IF ruststream_internal.count_refusal($1) IS NOT NULL THEN
			RAISE insufficient_privilege;
		END IF;
		PERFORM ruststream_internal.check_queue(q);
		-- Only a small table is read without an index.
		is_small := max(pg_relation_size(t)) <= 8 * 1024 * 1024 FROM unnest(ruststream_internal.tree($1)) AS t;
		has_index := i.is_present FROM ruststream_internal.indexes(q) AS i WHERE i.number = 1;
		IF is_small OR has_index THEN
			EXECUTE ruststream_internal.counting(reader, q, ruststream_internal.only($1))
				INTO ready, waiting, since USING now;
			-- Without the index, this search would read the whole table hundreds of times.
			IF ready + waiting > 10000 AND has_index THEN
				EXECUTE ruststream_internal.finding_oldest(reader, q) INTO beyond USING now;
			END IF;
			IF is_small OR 'dead' NOT IN (SELECT m.purpose FROM ruststream_internal.missing_history_indexes(q) AS m)
			THEN
				EXECUTE ruststream_internal.counting_dead(reader, q, ruststream_internal.only($1)) INTO dead;
			END IF;
		END IF;
		RAISE SQLSTATE 'RS000'; -- release the locks
	EXCEPTION
		WHEN OTHERS OR assert_failure THEN
			NULL; -- a locked or altered table must not hide the other queues
	END;
	-- The queries read one more row than the limit, which shows that there are more.
	capped := ready IS NULL OR greatest(ready + waiting, dead) > 10000;
	IF ready + waiting > 10000 THEN
		ready := least(ready, 10000);
		waiting := 10000 - ready;
	END IF;
	IF dead > 10000 THEN
		dead := 10000;
	END IF;
	IF least(since, beyond) IS NOT NULL THEN
		oldest := now - least(since, beyond, now);
	END IF;
	RETURN NEXT;
END $$;

/*
 * Return true if cancels have removed a subscription's last tasks since its last failure.  Such a cancel clears the
 * score, but not if transactions overlap, because each then still sees the tasks that the others have cancelled.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.is_emptied(subscription_id integer)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	cancelled_at CONSTANT pg_catalog.timestamptz :=
		to_timestamp(ruststream_internal.recall($1, 'cancelled')::double precision);
BEGIN
	IF cancelled_at IS NULL OR EXISTS (
		SELECT FROM ruststream_internal.failure_history AS h WHERE h.subscription_id = $1 AND h.at > cancelled_at)
	THEN
		RETURN false;
	END IF;
	RETURN (SELECT d.ready + d.waiting = 0 FROM ruststream_internal.depth($1) AS d) IS TRUE;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.counters(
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
	OUT two_phase bigint,
	OUT rate double precision,
	OUT broken text, -- the reason why workers cannot deliver
	OUT needed_setting text, -- "name = value", if a setting of the owner is that reason
	OUT lacks_slot boolean, -- no process is free for a worker
	OUT served_at timestamptz, -- the last sign of a worker outside the server
	OUT is_failing boolean, -- by the rule of core/health.c
	OUT progress_at timestamptz, -- the last completion, or the resume or restart
	OUT stats_reset timestamptz)
RETURNS SETOF record
LANGUAGE sql SECURITY DEFINER ROWS 10
SET search_path = pg_catalog, pg_temp
SET debug_print_plan = off
AS $$
SELECT s.id, 0 AS workers, n.ack + n.deliveries AS deliveries, n.ack, n.retry + n.quarantined AS retried,
	n.retry_after + n.snooze AS delayed,
	n.discard, n.dead_letter, n.failed, n.decode_error, n.settle_error, n.transient, n.lost,
	NULL::bigint AS two_phase, NULL::double precision AS rate, ruststream_internal.shown_error(p.problem) AS broken,
	NULL::text AS needed_setting, false AS lacks_slot, c.latest AS served_at,
	CASE WHEN ruststream_internal.is_failing(h, clock_timestamp()) THEN NOT ruststream_internal.is_emptied(s.id)
		ELSE false END AS is_failing,
	greatest(h.completed_at, h.resumed_at, pg_postmaster_start_time()) AS progress_at, c.since AS stats_reset
FROM ruststream_internal.subscription AS s
	LEFT JOIN (
		SELECT o.subscription_id, ruststream_internal.sum(jsonb_agg(o.counts)) AS counts,
			min(o.since) AS since, max(o.since) AS latest, array_agg(o) AS counters
		FROM ruststream_internal.counter AS o GROUP BY o.subscription_id) AS c ON c.subscription_id = s.id
	CROSS JOIN ruststream_internal.health_of(s.id, c.counters) AS h
	CROSS JOIN ruststream_internal.recall(s.id, 'problem') AS p (problem)
	CROSS JOIN jsonb_to_record('{"ack": 0, "deliveries": 0, "retry": 0, "quarantined": 0, "retry_after": 0, "snooze": 0,
			"discard": 0, "dead_letter": 0, "failed": 0, "decode_error": 0, "settle_error": 0, "transient": 0,
			"lost": 0}' || coalesce(c.counts, '{}'))
		AS n (ack bigint, deliveries bigint, retry bigint, quarantined bigint, retry_after bigint,
			snooze bigint, discard bigint,
			dead_letter bigint, failed bigint, decode_error bigint, settle_error bigint, transient bigint, lost bigint);
$$;

CREATE OR REPLACE FUNCTION ruststream.reset_stats(subscription text DEFAULT NULL)
RETURNS void
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.subscription_found($1) WHERE $1 IS NOT NULL;
WITH found AS (
	DELETE FROM ruststream_internal.counter AS c USING ruststream_internal.subscription AS s
	WHERE s.id = c.subscription_id AND s.name = coalesce($1, s.name)
	RETURNING s.id, c AS counter)
INSERT INTO ruststream_internal.counter (subscription_id, counts, since, health)
SELECT s.id, '{}', clock_timestamp(),
	ruststream_internal.health_of(s.id, ARRAY(SELECT f.counter FROM found AS f WHERE f.id = s.id))
FROM ruststream_internal.subscription AS s WHERE s.name = coalesce($1, s.name);
$$;

-- Return the reason why the server runs no workers for a subscription.  This edition never has any.
CREATE OR REPLACE FUNCTION ruststream_internal.no_workers(subscription_id integer)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT 'plain'::pg_catalog.text;
$$;

-- This edition keeps the throttled keys in a table, so it always has room for a further one.
CREATE OR REPLACE FUNCTION ruststream_internal.lacks_key_room(subscription_id integer)
RETURNS boolean
LANGUAGE sql IMMUTABLE
AS $$
SELECT false;
$$;

-- Return the records of a subscription's tasks whose handlers are running.  A batch has only that of its first task.
CREATE OR REPLACE FUNCTION ruststream_internal.running_records(subscription_id integer)
RETURNS SETOF ruststream_internal.claim_record
LANGUAGE plpgsql ROWS 1
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN QUERY
	SELECT r.* FROM ruststream_internal.claim_record AS r
	WHERE r.subscription_id = $1 AND (r.pid, hashtext(concat($1, ' ', r.row_id))::oid) IN (
		SELECT l.pid, l.objid FROM pg_locks AS l
		WHERE l.locktype = 'advisory' AND l.objsubid = 2 AND l.classid = hashtext('ruststream.running')::oid);
END $$;

-- Return the ids of the tasks whose handlers are still running after a cancel.  A batch counts if no task is left.
CREATE OR REPLACE FUNCTION ruststream_internal.cancelled_tasks(
	s ruststream_internal.subscription, queue ruststream_internal.queue)
RETURNS SETOF text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	handler pg_catalog.record;
	has_task boolean;
BEGIN
	FOR handler IN
		SELECT r.row_id, string_agg(format('q.%I = %L', queue.id_column, o.row_id), ' OR ') AS is_claimed
		FROM ruststream_internal.running_records(s.id) AS r
			JOIN ruststream_internal.claim_record AS o USING (subscription_id, pid)
		GROUP BY r.row_id
	LOOP
		EXECUTE format('SELECT EXISTS (SELECT FROM %s AS q WHERE %s AND (%s))',
			ruststream_internal.only(s.queue), ruststream_internal.own_rows(s, queue), handler.is_claimed)
		INTO has_task;
		IF NOT has_task THEN
			RETURN NEXT handler.row_id;
		END IF;
	END LOOP;
END $$;

/*
 * Return the rows that other sessions have locked or leased, among the first 1,000 of each subscription.  Also return
 * the handlers that outlive a cancel.  Their "rows" is 0, because the views subtract it from the unfinished tasks.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.workers(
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
LANGUAGE plpgsql SECURITY DEFINER ROWS 10
SET search_path = pg_catalog, pg_temp
SET debug_print_plan = off
SET lock_timeout = '10 ms'
SET enable_seqscan = off
SET enable_indexscan = on
SET jit = off
AS $$
DECLARE
	is_member CONSTANT boolean := ruststream_internal.caller_is_member();
	one pg_catalog.record;
	queue ruststream_internal.queue;
	first_rows pg_catalog.jsonb;
	cancelled pg_catalog.text[];
	batch_pids pg_catalog.jsonb; -- by the ids of the tasks, because a lock identifies only the first task of a batch
BEGIN
	FOR one IN
		SELECT s, q
		FROM ruststream_internal.subscription AS s JOIN ruststream_internal.queue AS q ON q.relation = s.queue
		WHERE q.locked_until_column IS NOT NULL
			OR s.queue IN (SELECT l.relation FROM pg_locks AS l WHERE l.pid <> pg_backend_pid())
	LOOP
		queue := one.q;
		first_rows := NULL;
		cancelled := NULL;
		batch_pids := NULL;
		BEGIN
			CONTINUE WHEN (ruststream_internal.problem(one.s, queue)).problem IS NOT NULL;
			IF ruststream_internal.read_refusal(queue.relation) IS NOT NULL THEN
				RAISE insufficient_privilege;
			END IF;
			EXECUTE format('SELECT jsonb_agg(ruststream_internal.utc_json(r))
				FROM (SELECT concat(q.%I) AS id, %s AS attempt, %s AS lease, hashtextextended(%s, 0) AS key,
						q.xmax AS locker
					FROM %s AS q WHERE %s ORDER BY %s LIMIT 1000) AS r
				WHERE r.locker <> 0 OR r.key IS NOT NULL OR r.lease > clock_timestamp()',
				queue.id_column, coalesce('q.' || quote_ident(queue.attempt_column), '1'),
				ruststream_internal.worker_lease(queue),
				CASE WHEN queue.lock_key IS NULL THEN 'NULL' ELSE ruststream_internal.lock_key(queue) END,
				ruststream_internal.only(queue.relation), ruststream_internal.own_rows(one.s, queue),
				ruststream_internal.claim_order(queue))
			INTO first_rows;
			cancelled := ARRAY(SELECT ruststream_internal.cancelled_tasks(one.s, queue));
			IF (one.s).batch_size IS NOT NULL THEN
				SELECT jsonb_object_agg(o.row_id, o.pid) INTO batch_pids
				FROM ruststream_internal.running_records((one.s).id) AS r
					JOIN ruststream_internal.claim_record AS o USING (subscription_id, pid);
			END IF;
			RAISE SQLSTATE 'RS000'; -- release the locks
		EXCEPTION
			WHEN OTHERS THEN
				NULL; -- a locked or altered table must not hide the other subscriptions
		END;
		-- Read the records again, because a task is also gone if its handler has just completed it.
		IF cancelled <> '{}' THEN
			RETURN QUERY
				SELECT r.pid, r.subscription_id, 'cancelled', r.written_at, CASE WHEN is_member THEN r.row_id END,
					r.attempt, r.written_at, NULL::timestamptz, 0
				FROM ruststream_internal.running_records((one.s).id) AS r WHERE r.row_id = ANY (cancelled);
		END IF;
		CONTINUE WHEN first_rows IS NULL;
		RETURN QUERY
			SELECT DISTINCT ON (r.id)
				coalesce(l.pid, (batch_pids ->> r.id)::integer),
				(one.s).id, 'delivering', a.xact_start, CASE WHEN is_member THEN r.id END,
				-- With leases and advisory locks, the claim has already stored the number of the next attempt.
				GREATEST(r.attempt - CASE WHEN r.lease IS NULL AND r.key IS NULL THEN 0 ELSE 1 END, 1),
				coalesce(a.xact_start, clock_timestamp()), nullif(r.lease, 'infinity'), 1
			FROM jsonb_to_recordset(first_rows)
					AS r (id text, attempt bigint, lease timestamptz, key bigint, locker xid)
				LEFT JOIN pg_locks AS l ON l.granted AND l.pid <> pg_backend_pid() AND (l.transactionid = r.locker
					OR l.locktype = 'advisory' AND l.objsubid = 1
						AND (l.classid::bigint << 32) | l.objid::bigint = r.key
					OR l.locktype = 'advisory' AND l.objsubid = 2 AND l.classid = hashtext('ruststream.running')::oid
						AND l.objid = hashtext(concat((one.s).id, ' ', r.id))::oid
						AND l.database = (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database()))
				LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
			WHERE l.pid IS NOT NULL OR r.lease > clock_timestamp() OR batch_pids ? r.id;
	END LOOP;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.percentiles(
	OUT subscription_id integer,
	OUT waiting_p50 interval,
	OUT waiting_p95 interval,
	OUT waiting_p99 interval,
	OUT running_p50 interval,
	OUT running_p95 interval,
	OUT running_p99 interval)
RETURNS SETOF record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	-- This edition has no shared memory for the histograms.
	RETURN;
END $$;
