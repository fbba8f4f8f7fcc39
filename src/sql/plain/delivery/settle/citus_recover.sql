/*
 * Finish the prepared transactions that a crash of this server has left on the nodes of Citus.
 *
 * Citus numbers its transactions from 1 after each start.  It does not recover a prepared transaction while a running
 * one has the same number.  So a task that runs again could wait forever for a lock of its lost delivery.  This edition
 * has no process that could help a waiting task, so it finishes these transactions before its first claim.
 */

/*
 * List the transactions that this server has prepared on the nodes.  That includes a PREPARE which is still running,
 * because it outlives the crash.  Return a NULL gid for a node that does not answer.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.prepared_on_nodes(OUT host text, OUT port integer, OUT gid text)
RETURNS SETOF record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	callers_timeout CONSTANT pg_catalog.text := current_setting('citus.node_connection_timeout');
	-- The name of a prepared transaction is citus_GROUP_PID_NUMBER_CONNECTION.
	pattern pg_catalog.text := format('citus_%s_[0-9]+_[0-9]+_[0-9]+', (SELECT groupid FROM pg_dist_local_group));
	-- Read the sessions first, so that a PREPARE which completes meanwhile is in one of the lists.
	query pg_catalog.text := format($query$SELECT pg_catalog.array_remove(ARRAY(
			SELECT pg_catalog.substring(query, %L) FROM pg_catalog.pg_stat_activity
			WHERE datname = pg_catalog.current_database() AND state = 'active'
			UNION ALL
			SELECT pg_catalog.substring(gid, %L) FROM pg_catalog.pg_prepared_xacts
			WHERE database = pg_catalog.current_database()), NULL)$query$,
		format('^PREPARE TRANSACTION ''(%s)''', pattern), format('^%s$', pattern));
BEGIN
	PERFORM set_config('citus.node_connection_timeout', '2s', true);
	RETURN QUERY
	SELECT r.node_name, r.node_port, p.gid
	FROM (SELECT array_agg(n.nodename), array_agg(n.nodeport), array_agg(query) FROM pg_dist_node AS n
			WHERE n.isactive AND n.noderole = 'primary') AS c (hosts, ports, commands)
		CROSS JOIN LATERAL master_run_on_worker(c.hosts, c.ports, c.commands, true) AS r
		CROSS JOIN LATERAL unnest(CASE WHEN r.success THEN r.result ELSE '{NULL}' END::text[]) AS p (gid);
	PERFORM set_config('citus.node_connection_timeout', callers_timeout, true);
END $$;

/*
 * Finish the lost transactions.  Return the name of one that remains, for example because it belongs to another role.
 * is_complete is false if a node has not answered.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.finish_lost_prepared(OUT remaining text, OUT is_complete boolean)
RETURNS record
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	prepared pg_catalog.record;
	lost pg_catalog.text[];
BEGIN
	is_complete := true;
	-- A transaction that another session is just finishing would seem to remain.
	PERFORM pg_advisory_xact_lock(hashtextextended('ruststream.prepared', 0));
	FOR prepared IN SELECT * FROM ruststream_internal.prepared_on_nodes() LOOP
		IF prepared.gid IS NULL THEN
			is_complete := false;
		ELSIF ruststream_internal.is_decided(prepared.gid) THEN
			lost := lost || prepared.gid;
			IF current_setting('transaction_isolation') ^@ 'read ' THEN
				PERFORM ruststream_internal.finish_prepared(prepared.host, prepared.port, prepared.gid);
			END IF;
		END IF;
	END LOOP;
	IF lost IS NOT NULL THEN
		remaining := (SELECT min(p.gid) FROM ruststream_internal.prepared_on_nodes() AS p WHERE p.gid = ANY (lost));
	END IF;
	RAISE SQLSTATE 'RS000';
EXCEPTION
	WHEN SQLSTATE 'RS000' THEN
		NULL; -- the rollback releases our lock before a handler runs
	-- For example, Citus refuses all calls while it waits for its own update.  Tasks that do not use it must go on.
	WHEN OTHERS THEN
		is_complete := false;
		RAISE LOG 'ruststream could not look for lost transactions of Citus: %', SQLERRM USING ERRCODE = SQLSTATE;
END $$;

/*
 * Finish the lost transactions once after each start of the server.  Call this before a claim, if Citus is installed.
 * Errors: 55000 one of them remains, so tasks must wait for the recovery of Citus; 25006 this is a standby.
 *
 * The memo "prepared" has the Unix times of that start, and of the next try if a node has not answered.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.recover_before_claim()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	-- The postmaster survives the crash of a backend.
	started pg_catalog.numeric := extract(
		epoch FROM greatest(pg_postmaster_start_time(), ruststream_internal.recovered_at()));
	checked pg_catalog.numeric[] := ruststream_internal.recall(0, 'prepared');
	now pg_catalog.numeric := extract(epoch FROM clock_timestamp());
	result pg_catalog.record;
BEGIN
	IF checked[1] = started AND (checked[2] IS NULL OR now < checked[2]) THEN
		RETURN;
	END IF;
	-- A standby sees neither the locks nor the newest records of its primary, so it would roll back live transactions.
	PERFORM ruststream_internal.refuse_read_only('drain');
	result := ruststream_internal.finish_lost_prepared();
	IF result.remaining IS NOT NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('Citus has not yet recovered the prepared transaction "%s"', result.remaining),
			DETAIL = 'A task that got the same transaction number could wait forever for a lock of that transaction.',
			HINT = 'Wait for citus.recover_2pc_interval, or call recover_prepared_transactions() as a superuser.';
	END IF;
	-- A silent node delays the claim, so try less and less often.
	now := extract(epoch FROM clock_timestamp());
	PERFORM ruststream_internal.remember(0, 'prepared',
		ARRAY[started, CASE WHEN NOT result.is_complete THEN now + (now - started) / 10 END]::text);
END $$;
