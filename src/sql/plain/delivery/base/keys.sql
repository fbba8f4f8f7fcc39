/*
 * The keys of the advisory lock form.
 *
 * A delivery has several transactions, so the contract locks its key for the session.  But PL/pgSQL cannot catch a
 * cancel between two transactions, and the session would then keep the key for ever.  So each transaction locks the key
 * again, and a short reservation keeps our other sessions away in between.
 *
 * Another program, or a session that finds the reservation expired, can take the row in between.  The next transaction
 * then gives the row up.  That costs an attempt, but never a second ack.
 *
 * Any role can take any advisory lock.  So a schedule has a row in memo in place of that lock.
 *
 * Twin: src/backend/delivery/base/lock_set.c
 * Twin: src/backend/delivery/form/advisory.c
 */

-- Return the keys that other sessions have reserved.
CREATE OR REPLACE FUNCTION ruststream_internal.reserved_keys()
RETURNS bigint[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	now CONSTANT pg_catalog.timestamptz := clock_timestamp();
BEGIN
	RETURN ARRAY(SELECT unnest(r.keys) FROM ruststream_internal.reservation AS r
		WHERE r.until > now AND r.pid <> pg_backend_pid()
			AND EXISTS (SELECT FROM pg_stat_get_activity(r.pid)));
END $$;

-- Return the keys that other sessions or prepared transactions have locked or reserved.
CREATE OR REPLACE FUNCTION ruststream_internal.busy_keys(s ruststream_internal.subscription)
RETURNS bigint[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream_internal.reserved_keys() || ARRAY(
		SELECT (l.classid::bigint << 32) | l.objid::bigint FROM pg_locks AS l
		WHERE s.queue <> 'ruststream.schedule'::regclass AND l.locktype = 'advisory' AND l.granted AND l.objsubid = 1
			AND l.pid IS DISTINCT FROM pg_backend_pid() AND l.database = s.database);
END $$;

/*
 * Lock a delivery's keys for this transaction.  Return false if another session holds one.  If "waits" is true, first
 * wait for up to a second.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lock_keys(
	s ruststream_internal.subscription, d ruststream_internal.delivery, waits boolean)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1 s'
SET enable_seqscan = off
AS $$
BEGIN
	IF s.queue = 'ruststream.schedule'::regclass AND waits THEN
		PERFORM FROM ruststream_internal.memo AS m WHERE m.subscription_id = s.id AND m.kind = 'key' FOR UPDATE;
	ELSIF s.queue = 'ruststream.schedule'::regclass THEN
		PERFORM FROM ruststream_internal.memo AS m WHERE m.subscription_id = s.id AND m.kind = 'key'
			FOR UPDATE SKIP LOCKED;
	ELSIF waits THEN
		PERFORM pg_advisory_xact_lock(k) FROM unnest(d.keys) AS k;
	ELSE
		RETURN (SELECT bool_and(pg_try_advisory_xact_lock(k)) FROM unnest(d.keys) AS k);
	END IF;
	RETURN FOUND;
EXCEPTION
	WHEN lock_not_available THEN
		RETURN false;
END $$;

-- Lock a candidate's keys and its row, and return true.  If that is impossible, lock nothing.
CREATE OR REPLACE FUNCTION ruststream_internal.take(
	state ruststream_internal.state, s ruststream_internal.subscription, d ruststream_internal.delivery)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.lock_keys(s, d, waits => false) THEN
		-- This statement has a new snapshot, so it sees the reservation of the key's last holder.
		IF NOT d.keys && ruststream_internal.reserved_keys()
			AND ruststream_internal.operate(state, s, 'take', d) = 1
		THEN
			RETURN true;
		END IF;
	END IF;
	RAISE SQLSTATE 'RS000'; -- release the locks
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		RETURN false;
END $$;

-- Reserve the keys of the state's deliveries for the next transaction.
CREATE OR REPLACE FUNCTION ruststream_internal.reserve(state ruststream_internal.state)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	state.reserved_until := clock_timestamp() + interval '1 s';
	INSERT INTO ruststream_internal.reservation (pid, keys, until)
	VALUES (pg_backend_pid(), ARRAY(SELECT unnest(d.keys) FROM unnest(state.deliveries) AS d), state.reserved_until);
	RETURN state;
END $$;

-- Lock the keys of the state's deliveries again.  Remove the deliveries whose rows another session may have taken.
CREATE OR REPLACE FUNCTION ruststream_internal.regain_keys(
	state ruststream_internal.state, s ruststream_internal.subscription)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	d ruststream_internal.delivery;
	kept ruststream_internal.delivery[];
BEGIN
	FOREACH d IN ARRAY state.deliveries LOOP
		CONTINUE WHEN NOT ruststream_internal.lock_keys(s, d, waits => true);
		IF state.reserved_until <= clock_timestamp() THEN
			CONTINUE WHEN d.keys && ruststream_internal.reserved_keys()
				OR ruststream_internal.operate(state, s, 'unchanged', d) = 0;
		END IF;
		kept := kept || d;
	END LOOP;
	state.deliveries := kept;
	RETURN state;
END $$;

-- Delete this session's live reservations, and occasionally the expired ones of all sessions.
CREATE OR REPLACE FUNCTION ruststream_internal.unreserve()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
AS $$
DECLARE
	now CONSTANT pg_catalog.timestamptz := clock_timestamp();
	lowest pg_catalog.timestamptz := now;
BEGIN
	IF ruststream_internal.sweep_is_due('ruststream_internal.reservation') THEN
		lowest := '-infinity';
	END IF;
	DELETE FROM ruststream_internal.reservation AS r WHERE r.ctid = ANY (ARRAY(
		SELECT o.ctid FROM ruststream_internal.reservation AS o
		WHERE o.until >= lowest AND (o.pid = pg_backend_pid() OR o.until < now()) FOR UPDATE SKIP LOCKED));
END $$;
