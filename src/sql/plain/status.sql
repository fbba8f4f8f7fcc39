/*
 * The functions that the views call.
 */

-- Return the reason why a subscription cannot deliver, or NULL.
CREATE FUNCTION ruststream.internal_problem(s ruststream.subscription)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE
	WHEN NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = s.queue) THEN 'its table does not exist any more'
	WHEN ruststream.internal_unfit_column(ruststream.internal_queue_of(s.queue)) IS NOT NULL
		THEN format('column "%s" of table %s was dropped or altered', ruststream.internal_unfit_column(ruststream.internal_queue_of(s.queue)),
			ruststream.internal_label(s.queue))
	WHEN s.handler_oid <> 0 AND ruststream.internal_handler_of(s) = 0 THEN format('function "%s" does not exist', s.handler)
	WHEN NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = coalesce(s.source, s.queue)) THEN 'the table that it follows does not exist any more'
	WHEN array_position(ruststream.internal_current_columns(s, s.source_key, s.source_key_numbers), NULL) IS NOT NULL
		THEN format('table %s has lost a column of the key that subscription "%s" follows', ruststream.internal_label(s.source), s.name)
END;
$$;

/*
 * Count a subscription's rows, up to 10,000.  Skip a table if the caller may not read it, or if
 * reading it could run arbitrary code.
 */
CREATE FUNCTION ruststream.internal_count_rows(id integer, OUT ready bigint, OUT waiting bigint, OUT dead bigint,
	OUT capped boolean, OUT oldest interval, OUT problem text, OUT blocker text)
RETURNS record
LANGUAGE plpgsql
SET lock_timeout = '100ms'
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now timestamptz := clock_timestamp();
	s ruststream.subscription := ruststream.internal_subscription_by_id(id);
	queue ruststream.queue := ruststream.internal_queue_of(s.queue);
	since timestamptz;
BEGIN
	problem := ruststream.internal_problem(s);
	IF NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = queue.relation) THEN
		RETURN;
	END IF;
	capped := false;
	-- Do not count if a column's type no longer fits, because that type's casts and operators could run any
	-- code.
	IF NOT ruststream.internal_may_count(queue.relation) OR ruststream.internal_unfit_column(queue) IS NOT NULL THEN
		RETURN;
	END IF;
	EXECUTE format('SELECT count(*) FILTER (WHERE c.due IS NULL OR c.due <= $1), count(*) FILTER (WHERE c.due > $1),
			min(c.since) FILTER (WHERE c.since <= $1 AND isfinite(c.since))
		FROM (SELECT %1$s AS due, coalesce(%1$s, %2$s) AS since FROM %3$s AS q WHERE %4$s LIMIT 10000) AS c',
		coalesce('q.' || quote_ident(queue.retry_after_column), 'NULL::timestamptz'), coalesce('q.' || quote_ident(queue.published_at_column), 'NULL::timestamptz'),
		ruststream.internal_label(queue.relation), ruststream.internal_own_rows(s, queue))
		INTO ready, waiting, since USING now;
	oldest := now - since;
	IF s.dead_letter_group IS NOT NULL THEN
		EXECUTE format('SELECT count(*) FROM (SELECT FROM %s AS q WHERE q.%I = %L%s LIMIT 10000) AS c',
			ruststream.internal_label(queue.relation), queue.group_column, s.dead_letter_group,
			' AND q.' || quote_ident(queue.processed_at_column) || ' IS NULL') INTO dead;
	ELSIF ruststream.internal_may_count(s.dead_letter_table) THEN
		EXECUTE format('SELECT count(*) FROM (SELECT FROM %s LIMIT 10000) AS c',
			ruststream.internal_label(s.dead_letter_table)) INTO dead;
	END IF;
	capped := ready + waiting >= 10000 OR coalesce(dead >= 10000, false);
EXCEPTION
	WHEN lock_not_available THEN
		blocker := 'another session has locked a table of the subscription';
	WHEN OTHERS THEN
		problem := coalesce(problem, SQLERRM);
END $$;

/*
 * Return true if the caller may read a table, and reading it runs no code of another role.  Even planning
 * can run code, because the planner evaluates calls with constant arguments in indexes, constraints,
 * statistics and partition keys.
 */
CREATE FUNCTION ruststream.internal_may_count(relation oid)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
WITH member AS (SELECT relation AS id UNION SELECT t.relid FROM pg_partition_tree(relation) AS t)
SELECT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = relation AND NOT c.relrowsecurity
		AND has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(c.relnamespace, 'USAGE'))
	AND NOT EXISTS (SELECT FROM member AS m JOIN pg_class AS c ON c.oid = m.id
		WHERE c.relkind NOT IN ('r', 'p') OR c.relkind = 'r' AND c.relhassubclass)
	AND (EXISTS (SELECT FROM pg_class AS c WHERE c.oid = relation AND c.relowner = ruststream.internal_caller())
		OR NOT EXISTS (SELECT FROM member AS m
			CROSS JOIN LATERAL (
				SELECT 'pg_class'::regclass, m.id
				UNION ALL SELECT 'pg_class'::regclass, i.indexrelid FROM pg_index AS i WHERE i.indrelid = m.id
				UNION ALL SELECT 'pg_constraint'::regclass, c.oid FROM pg_constraint AS c WHERE c.conrelid = m.id
				UNION ALL SELECT 'pg_statistic_ext'::regclass, e.oid FROM pg_statistic_ext AS e WHERE e.stxrelid = m.id) AS o (catalog, id)
			JOIN pg_depend AS d ON d.classid = o.catalog AND d.objid = o.id
			WHERE d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)));
$$;

-- Return the subscriptions that the caller may see: those of its roles, or all for members of pg_monitor.
CREATE FUNCTION ruststream.internal_known_subscriptions(caller ruststream.internal_role DEFAULT current_user)
RETURNS SETOF ruststream.subscription
LANGUAGE sql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
SELECT s.* FROM ruststream.subscription AS s
WHERE pg_has_role(caller, 'pg_monitor', 'USAGE') OR ruststream.internal_may_manage(s, caller);
$$;

CREATE FUNCTION ruststream.internal_subscription_by_id(id integer)
RETURNS ruststream.subscription
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT s FROM ruststream.internal_known_subscriptions() AS s WHERE s.id = $1;
$$;

/*
 * Counters of outcomes and failures, by name.  Each session inserts its own rows, so counting never
 * waits for a lock.  Occasionally a session merges the rows that are not locked.
 */
CREATE TABLE ruststream.internal_counter (
	subscription_id integer NOT NULL,
	counts jsonb NOT NULL,
	since timestamptz NOT NULL
);

CREATE FUNCTION ruststream.internal_count(subscription text, words text[], acked bigint, caller ruststream.internal_role DEFAULT current_user)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	counted integer := (ruststream.internal_subscription_found(subscription, caller)).id;
BEGIN
	INSERT INTO ruststream.internal_counter
	SELECT counted, jsonb_object_agg(a.key, a.value), clock_timestamp()
	FROM (SELECT w.word AS key, count(*) AS value FROM unnest(words) AS w (word) GROUP BY w.word
		  UNION ALL SELECT 'acked', acked) AS a;
	IF random() < 0.01 THEN
		BEGIN
			WITH found AS (
				DELETE FROM ruststream.internal_counter AS c WHERE c.ctid = ANY (ARRAY(
					SELECT o.ctid FROM ruststream.internal_counter AS o WHERE o.subscription_id = counted FOR UPDATE SKIP LOCKED))
				RETURNING c.*)
			INSERT INTO ruststream.internal_counter
			SELECT counted, ruststream.internal_sum(jsonb_agg(f.counts)), min(f.since) FROM found AS f HAVING count(*) > 0;
		EXCEPTION
			WHEN serialization_failure THEN
				NULL; -- another session has merged the rows
		END;
	END IF;
END $$;

-- Return the sums of an array of counts, by name.
CREATE FUNCTION ruststream.internal_sum(counts jsonb)
RETURNS jsonb
LANGUAGE sql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT jsonb_object_agg(t.key, t.total)
FROM (SELECT e.key, sum(e.value::bigint) AS total
	  FROM jsonb_array_elements(counts) AS c CROSS JOIN jsonb_each_text(c) AS e GROUP BY e.key) AS t;
$$;

-- Return the counters of each subscription, summed over all sessions.
CREATE FUNCTION ruststream.internal_counts(caller ruststream.internal_role DEFAULT current_user)
RETURNS TABLE (subscription_id integer, counts jsonb, since timestamptz)
LANGUAGE sql STABLE SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
SELECT c.subscription_id, ruststream.internal_sum(jsonb_agg(c.counts)), min(c.since)
FROM ruststream.internal_counter AS c JOIN ruststream.internal_known_subscriptions(caller) AS s ON s.id = c.subscription_id
GROUP BY c.subscription_id;
$$;

CREATE FUNCTION ruststream.internal_reset_stats(subscription text, caller ruststream.internal_role DEFAULT current_user)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF subscription IS NOT NULL THEN
		PERFORM ruststream.internal_subscription_found(subscription, caller);
	END IF;
	WITH gone AS (
		DELETE FROM ruststream.internal_counter AS c USING ruststream.subscription AS s
		WHERE s.id = c.subscription_id AND s.name = coalesce(internal_reset_stats.subscription, s.name) AND ruststream.internal_may_manage(s, caller)
		RETURNING c.subscription_id)
	INSERT INTO ruststream.internal_counter SELECT DISTINCT g.subscription_id, '{}'::jsonb, clock_timestamp() FROM gone AS g;
END $$;

CREATE FUNCTION ruststream.internal_is_here(database oid, catalog oid, system_identifier bigint)
RETURNS boolean
LANGUAGE plpgsql STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN database = (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())
		AND catalog = 'ruststream.subscription'::regclass AND system_identifier = ruststream.internal_system_identifier();
END $$;

CREATE FUNCTION ruststream.internal_no_workers(subscription_id integer)
RETURNS text
LANGUAGE sql
AS $$
SELECT 'plain'::pg_catalog.text;
$$;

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
	OUT broken text, -- the reason why workers cannot deliver
	OUT needed_setting text, -- "name = value", if a setting of the owner is that reason
	OUT lacks_slot boolean, -- no process is free for a worker
	OUT stats_reset timestamptz)
RETURNS SETOF record
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT c.subscription_id, 0, n.ack + n.retry + n.retry_after + n.discard + n.dead_letter, n.ack, n.retry, n.retry_after,
	n.discard, n.dead_letter, n.error + n.decode_error + n.settle_error, n.decode_error, n.settle_error, n.transient, n.lost,
	NULL::double precision, NULL::text, NULL::text, false, c.since
FROM ruststream.internal_counts() AS c
	CROSS JOIN LATERAL (
		SELECT coalesce(r.ack, 0) + coalesce(r.acked, 0) AS ack, coalesce(r.retry, 0) AS retry, coalesce(r.retry_after, 0) AS retry_after,
			coalesce(r.discard, 0) AS discard, coalesce(r.dead_letter, 0) AS dead_letter, coalesce(r.error, 0) AS error,
			coalesce(r.decode_error, 0) AS decode_error, coalesce(r.settle_error, 0) + coalesce(r.stays, 0) AS settle_error,
			coalesce(r.transient, 0) AS transient, coalesce(r.lease_lost, 0) AS lost
		FROM jsonb_to_record(c.counts) AS r (ack bigint, acked bigint, retry bigint, retry_after bigint, discard bigint, dead_letter bigint,
			error bigint, decode_error bigint, settle_error bigint, stays bigint, transient bigint, lease_lost bigint)) AS n;
$$;

CREATE FUNCTION ruststream.internal_percentiles(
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

CREATE FUNCTION ruststream.reset_stats(subscription text DEFAULT NULL)
RETURNS void
LANGUAGE sql
AS $$
SELECT ruststream.internal_reset_stats(subscription);
$$;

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
LANGUAGE plpgsql
SET lock_timeout = '100ms'
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream.subscription;
BEGIN
	-- Find claimed rows by their locks and leases, among the first 1,000 rows of each queue.
	FOR s IN SELECT * FROM ruststream.internal_known_subscriptions() LOOP
		BEGIN
			CONTINUE WHEN ruststream.internal_unfit_column(ruststream.internal_queue_of(s.queue)) IS NOT NULL OR NOT ruststream.internal_may_count(s.queue);
			RETURN QUERY EXECUTE ruststream.internal_fill($template$
				SELECT l.pid, {subscription}, 'delivering', a.xact_start, q.id, q.attempt::bigint, coalesce(a.xact_start, clock_timestamp()), q.locked_until, 1
				FROM (SELECT {id}::text AS id, {attempt} AS attempt, {locked_until}::timestamptz AS locked_until, {lock_key} AS lock_key, q.xmax
					  FROM {table} AS q WHERE {own_rows} ORDER BY {order} LIMIT 1000) AS q
					LEFT JOIN pg_locks AS l ON l.granted AND l.pid <> pg_backend_pid() AND (l.transactionid = q.xmax
						OR l.locktype = 'advisory' AND l.objsubid = 1 AND (l.classid::bigint << 32) | l.objid::bigint = hashtextextended(q.lock_key, 0))
					LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
				WHERE l.pid IS NOT NULL OR q.locked_until > clock_timestamp()$template$, ruststream.internal_parts(s, ruststream.internal_queue_of(s.queue)));
		EXCEPTION
			WHEN OTHERS THEN
				NULL; -- a locked or altered table must not hide the other subscriptions
		END;
	END LOOP;
END $$;

CREATE FUNCTION ruststream.internal_depth(
	subscription_id integer,
	OUT ready bigint,
	OUT waiting bigint,
	OUT dead bigint,
	OUT capped boolean,
	OUT oldest interval,
	OUT problem text,
	OUT blocker text)
RETURNS record
LANGUAGE sql STRICT
AS $$
SELECT * FROM ruststream.internal_count_rows(subscription_id);
$$;

CREATE FUNCTION ruststream.internal_transaction_plan(
	OUT form text,
	OUT transactional boolean,
	OUT outcome text,
	OUT step integer,
	OUT action text)
RETURNS SETOF record
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT f.form, t.transactional, o.outcome, s.step::integer, s.action
FROM (VALUES ('row_lock', 'SAVEPOINT ruststream_claim', NULL), ('lease', 'COMMIT', NULL),
		('advisory_lock', 'COMMIT,LOCK,BEGIN,TAKE,COMMIT', 'UNLOCK')) AS f (form, opening, closing),
	(VALUES (true), (false)) AS t (transactional),
	unnest('{ack,retry,retry_after,discard,dead_letter}'::text[]) AS o (outcome),
	regexp_split_to_table(concat_ws(',', 'BEGIN,CLAIM', f.opening, CASE
		WHEN f.form = 'row_lock' AND t.transactional AND o.outcome <> 'ack' THEN 'HANDLER,ROLLBACK TO SAVEPOINT ruststream_claim'
		WHEN f.form = 'row_lock' THEN 'HANDLER'
		WHEN NOT t.transactional THEN 'HANDLER,BEGIN'
		WHEN o.outcome = 'ack' THEN 'BEGIN,HANDLER'
		ELSE 'BEGIN,HANDLER,ROLLBACK,BEGIN' END, 'SETTLE ' || o.outcome, 'COMMIT', f.closing), ',') WITH ORDINALITY AS s (action, step);
$$;
