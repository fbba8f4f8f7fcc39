/*
 * Carry out the rows of ruststream_internal.pending.  derive/change/reconcile.c explains the design, and calls
 * these functions at the isolation level read committed.
 */

-- Delete the work of a subscription if that no longer exists.  Writers add to it until they see the deletion.
CREATE OR REPLACE FUNCTION ruststream_internal.forget_late_changes(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
AS $$
BEGIN
	IF NOT EXISTS (SELECT FROM ruststream_internal.subscription AS u WHERE u.id = $1) THEN
		DELETE FROM ruststream_internal.change AS c WHERE c.subscription_id = $1;
	END IF;
END $$;

/*
 * Create and drop the triggers of a pending row.  Wait at most "wait" milliseconds for the table, or as any statement
 * does if that is NULL.  Error: 55P03.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.change_triggers(p ruststream_internal.pending, mode text, wait integer)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	u ruststream_internal.subscription := ruststream_internal.subscription_here(p.subscription_id);
	root pg_catalog.regclass := ruststream_internal.root(p.relation);
	is_wanted boolean := (ruststream_internal.pending_source(p)).id IS NOT NULL;
BEGIN
	-- Do not hold up the writers for a table that we would refuse.
	IF is_wanted THEN
		PERFORM ruststream_internal.check_table(u.owner, p.relation, must_own => false);
	END IF;
	PERFORM ruststream_internal.lock_tree(root, mode, wait);
	IF mode = 'AccessExclusiveLock' THEN
		PERFORM ruststream_internal.drop_unwanted_triggers(p.name, root);
	END IF;
	-- The source may have been deleted during the wait, and the pending row for that may be gone already.
	IF is_wanted AND (ruststream_internal.pending_source(p)).id IS NOT NULL THEN
		PERFORM ruststream_internal.repair_triggers(u.name, u.owner, p.relation);
	END IF;
END $$;

/*
 * Add pending rows for the partitions that have left a pending table.  DETACH removes only the row trigger, and there
 * may have been no source to notice that the one for TRUNCATE remains.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.retire_detached(p ruststream_internal.pending)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	detached pg_catalog.oid[] := ARRAY(
		SELECT t.tgrelid FROM pg_trigger AS t
		WHERE t.tgfoid = 'ruststream_internal.record_change'::regproc
			AND t.tgargs = convert_to(p.name, getdatabaseencoding()) || decode('00', 'hex')
		GROUP BY t.tgrelid HAVING bool_and(t.tgtype & 1 = 0));
BEGIN
	INSERT INTO ruststream_internal.pending (subscription_id, name, relation)
	SELECT p.subscription_id, p.name, c.oid FROM pg_class AS c
	WHERE c.oid = ANY (detached) AND c.relkind = 'r' AND c.relpersistence <> 't'
		AND EXISTS (SELECT FROM ruststream_internal.unwanted_triggers(p.name, c.oid))
		AND NOT EXISTS (SELECT FROM ruststream_internal.pending AS o WHERE o.name = p.name AND o.relation = c.oid);
END $$;

/*
 * Delete a pending row whose triggers are as they should be, and let the runs begin.  If the table has old writers,
 * only note them.  If the caller has locked the table against writers, there are none.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.finish_pending(p ruststream_internal.pending)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	u ruststream_internal.subscription := ruststream_internal.subscription_here(p.subscription_id);
	s ruststream_internal.source := ruststream_internal.pending_source(p);
	writers pg_catalog.text[];
BEGIN
	IF s.id IS NOT NULL THEN
		-- The defining transaction holds this lock until it has sent its invalidations.
		PERFORM ruststream_internal.stop_runs(u.id);
	END IF;
	writers := ARRAY(SELECT DISTINCT w.id FROM ruststream_internal.old_writers(p) AS w);
	IF writers <> '{}' THEN
		UPDATE ruststream_internal.pending AS o SET old_writers = writers, error = NULL
		WHERE o.id = p.id AND (o.old_writers IS NULL OR o.error IS NOT NULL);
		RETURN;
	END IF;
	DELETE FROM ruststream_internal.pending AS o WHERE o.id = p.id;
	IF NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = p.relation AND c.relkind <> 'p') THEN
		PERFORM ruststream_internal.retire_detached(p);
	END IF;
	PERFORM ruststream_internal.forget_late_changes(p.subscription_id);
	SELECT o.* INTO s FROM ruststream_internal.source AS o WHERE o.id = s.id FOR NO KEY UPDATE;
	IF FOUND THEN
		-- The refresh has not begun, so no earlier difference matters.  This also makes the workers compile again.
		PERFORM ruststream_internal.store_source(ruststream_internal.inspect_source(u.name, u.owner, s));
		PERFORM ruststream_internal.wake_runs(u.id);
	END IF;
END $$;

-- Return the pending rows that can be carried out in this database.  Those of a copy wait for its resume.
CREATE OR REPLACE FUNCTION ruststream_internal.pending_here()
RETURNS SETOF ruststream_internal.pending
LANGUAGE sql STABLE
AS $$
SELECT p.* FROM ruststream_internal.pending AS p
WHERE NOT p.is_restored AND ((ruststream_internal.pending_source(p)).id IS NULL
	OR (ruststream_internal.subscription_here(p.subscription_id)).id IS NOT NULL);
$$;

/*
 * Do what is possible for a pending row, and store an error in it.  Wait at most "wait" milliseconds for its table,
 * and hardly at all for anything else.  If the wait was in vain, leave the table alone for nine times as long.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.try_pending(id integer, wait integer)
RETURNS void
LANGUAGE plpgsql
SET lock_timeout = 1
AS $$
DECLARE
	p ruststream_internal.pending;
	mode pg_catalog.text;
	pause interval;
BEGIN
	SELECT o.* INTO p FROM ruststream_internal.pending AS o WHERE o.id = $1 FOR UPDATE SKIP LOCKED;
	IF NOT FOUND THEN
		RETURN;
	END IF;
	mode := ruststream_internal.needed_lock(p);
	-- Until the definition has committed, even a future writer is an old one, so only a lock can exclude them.
	IF p.added_by = pg_current_xact_id() THEN
		mode := coalesce(mode, 'ShareRowExclusiveLock');
	END IF;
	BEGIN
		-- This may take long, so do most of it before the table is locked.
		PERFORM ruststream_internal.forget_late_changes(p.subscription_id);
		IF mode IS NOT NULL THEN
			PERFORM ruststream_internal.change_triggers(p, mode, wait);
		END IF;
		BEGIN
			PERFORM ruststream_internal.finish_pending(p);
		EXCEPTION
			WHEN lock_not_available THEN
				NULL; -- another session works on the subscription; keep the triggers
		END;
		RETURN;
	EXCEPTION
		WHEN lock_not_available OR deadlock_detected THEN
			pause := 9 * wait * interval '1 ms';
		WHEN OTHERS THEN
			pause := '5 s';
			IF p.error IS DISTINCT FROM SQLERRM THEN
				RAISE WARNING 'could not change the triggers of table %: %', p.relation, SQLERRM
					USING ERRCODE = SQLSTATE, HINT = 'Fix that cause. The change is tried again every few seconds.';
				UPDATE ruststream_internal.pending AS o SET error = SQLERRM WHERE o.id = p.id;
			END IF;
	END;
	UPDATE ruststream_internal.pending AS o SET retry_at = clock_timestamp() + pause WHERE o.id = p.id AND pause > '0';
END $$;

/*
 * Just before a commit, carry out the pending rows whose locks are free.  Take only tables that the session could lock
 * by itself.  Creating a trigger may run a partition key, so do that only for the given subscription and those that
 * the transaction has changed.
 *
 * The locks last until the commit.  So once another session waits for one, go on only with the tables that the
 * transaction had locked before, as pending_blocker advises.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.reconcile_free_tables(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET jit = off
AS $$
DECLARE
	concerned integer[] := $1 || ARRAY(
		SELECT o.subscription_id FROM ruststream_internal.pending AS o
		WHERE o.added_by = pg_current_xact_id_if_assigned());
	rows ruststream_internal.pending[] := ARRAY(
		SELECT o FROM ruststream_internal.pending_here() AS o LEFT JOIN pg_class AS c ON c.oid = o.relation
		WHERE (o.subscription_id = ANY (concerned) OR (ruststream_internal.pending_source(o)).id IS NULL)
			AND (c.oid IS NULL OR pg_has_role(session_user, c.relowner, 'MEMBER')
				OR has_table_privilege(session_user, c.oid, 'TRIGGER'))
		ORDER BY o.id);
	drops pg_catalog.regclass[] := ARRAY(
		SELECT o.relation FROM unnest(rows) AS o
		WHERE o.added_by = pg_current_xact_id_if_assigned() AND (ruststream_internal.pending_source(o)).id IS NULL);
	deadline CONSTANT pg_catalog.timestamptz := clock_timestamp() + interval '100 ms';
	held pg_catalog.oid[] := ARRAY(
		SELECT l.relation FROM pg_locks AS l
		WHERE l.pid = pg_backend_pid() AND l.locktype = 'relation'
			AND l.mode IN ('ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock'));
	locked pg_catalog.oid[] := '{}';
	p ruststream_internal.pending;
BEGIN
	-- After DDL, our workers read the sources even in an idle database.  Let them finish, so that a dump after the
	-- migration has no unwanted trigger.  This polls, because a request for a lock could take part in a deadlock.
	LOOP
		PERFORM pg_stat_clear_snapshot();
		EXIT WHEN clock_timestamp() > deadline OR (
			SELECT bool_and(b.backend_type IS NOT DISTINCT FROM 'ruststream worker')
			FROM unnest(drops) AS d, ruststream_internal.blockers(d, 'AccessExclusiveLock') AS b) IS NOT TRUE;
		PERFORM pg_sleep(0.002);
	END LOOP;
	FOREACH p IN ARRAY rows LOOP
		CONTINUE WHEN p.relation <> ALL (held)
			AND EXISTS (SELECT FROM pg_locks AS l WHERE NOT l.granted AND l.relation = ANY (locked));
		PERFORM ruststream_internal.try_pending(p.id, 0);
		locked := locked || ruststream_internal.tree(ruststream_internal.root(p.relation));
	END LOOP;
END $$;

-- Return a tenth of a pending row's age in milliseconds, within these limits.  So our waits grow with the user's.
CREATE OR REPLACE FUNCTION ruststream_internal.patience(p ruststream_internal.pending, shortest integer,
	longest integer)
RETURNS integer
LANGUAGE sql
AS $$
SELECT least(greatest(100 * date_part('epoch', clock_timestamp() - p.added_at), shortest), longest)::integer;
$$;

/*
 * Return the milliseconds for which the supervisor may wait for the table of a pending row, while the application
 * queues behind it.  Return NULL if a try is not worth it now.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.allowed_wait(p ruststream_internal.pending)
RETURNS integer
LANGUAGE plpgsql
AS $$
DECLARE
	mode pg_catalog.text := ruststream_internal.needed_lock(p);
	is_awaited boolean := (ruststream_internal.pending_source(p)).id IS NOT NULL;
	wait integer;
BEGIN
	IF mode IS NULL THEN
		-- Do not use up a transaction id for each look at the same writers.
		IF p.old_writers IS NOT NULL AND EXISTS (SELECT FROM ruststream_internal.old_writers(p)) THEN
			RETURN NULL;
		END IF;
		RETURN 0;
	END IF;
	-- A pause after an error concerns only its row.  A pause that is too long means that the clock has gone back.
	IF EXISTS (SELECT FROM ruststream_internal.pending AS o
		WHERE o.relation = p.relation AND (o.error IS NULL OR o.id = p.id)
			AND o.retry_at BETWEEN clock_timestamp() AND clock_timestamp() + interval '5 s')
	THEN
		RETURN NULL;
	END IF;
	-- Nothing depends on dropping a trigger, so that never gets more patient, and cancels no autovacuum.
	wait := least(ruststream_internal.patience(p, 50, CASE WHEN is_awaited THEN 500 ELSE 50 END),
		floor(500 * date_part('epoch', current_setting('deadlock_timeout')::interval)));
	-- A transaction that has already lasted much longer than our wait will hardly end within it.
	IF EXISTS (SELECT FROM ruststream_internal.blockers(ruststream_internal.root(p.relation), mode) AS b
		WHERE CASE b.backend_type
			WHEN 'autovacuum worker' THEN NOT is_awaited
			ELSE b.began_at < clock_timestamp() - 2 * wait * interval '1 ms' END)
	THEN
		RETURN NULL;
	END IF;
	RETURN wait;
END $$;

-- For the supervisor: try the first pending row after this id.  Return its id, or NULL if there is none.
CREATE OR REPLACE FUNCTION ruststream_internal.reconcile_next(after integer)
RETURNS integer
LANGUAGE plpgsql
AS $$
DECLARE
	p ruststream_internal.pending;
	wait integer;
BEGIN
	SELECT o.* INTO p FROM ruststream_internal.pending_here() AS o WHERE o.id > after ORDER BY o.id LIMIT 1;
	IF FOUND THEN
		wait := ruststream_internal.allowed_wait(p);
		IF wait IS NOT NULL THEN
			PERFORM ruststream_internal.try_pending(p.id, wait);
		END IF;
	END IF;
	RETURN p.id;
END $$;

-- Return the milliseconds until the supervisor should try the remaining rows again, or NULL if there are none.
CREATE OR REPLACE FUNCTION ruststream_internal.reconcile_delay()
RETURNS integer
LANGUAGE sql
AS $$
SELECT min(ruststream_internal.patience(p, 20,
	CASE WHEN (ruststream_internal.pending_source(p)).id IS NULL THEN 10000 ELSE 1000 END))
FROM ruststream_internal.pending_here() AS p;
$$;

-- For drain: wait for other sessions that are carrying out the pending rows of a subscription, and keep them away.
CREATE OR REPLACE FUNCTION ruststream_internal.lock_pending(subscription_id integer)
RETURNS void
LANGUAGE sql
SET lock_timeout = '1 s'
AS $$
SELECT FROM ruststream_internal.pending AS p WHERE p.subscription_id = $1 ORDER BY p.id FOR UPDATE;
$$;

-- For run_pending: give all sources of a subscription their triggers, and wait for their writers.
CREATE OR REPLACE FUNCTION ruststream_internal.reconcile_sources(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	p ruststream_internal.pending;
BEGIN
	FOR p IN SELECT o.* FROM ruststream_internal.pending AS o
		WHERE o.subscription_id = $1 AND (ruststream_internal.pending_source(o)).id IS NOT NULL ORDER BY o.id FOR UPDATE
	LOOP
		PERFORM ruststream_internal.change_triggers(p,
			coalesce(ruststream_internal.needed_lock(p), 'ShareRowExclusiveLock'), NULL);
		PERFORM ruststream_internal.finish_pending(p);
	END LOOP;
END $$;

-- For DROP EXTENSION: drop the triggers that wait for that, so that the command needs no CASCADE because of them.
CREATE OR REPLACE FUNCTION ruststream_internal.drop_pending_triggers()
RETURNS void
LANGUAGE sql
AS $$
SELECT ruststream_internal.drop_unwanted_triggers(p.name, p.relation) FROM ruststream_internal.pending AS p;
$$;
