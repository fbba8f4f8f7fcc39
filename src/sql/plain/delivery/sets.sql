/*
 * Claim a set of leases in one statement, and ack it in one, for workers outside the server.  A third statement acks
 * one lease, in the transaction of its handler.
 *
 * The statements are shortcuts for rows that need no decision of their own.  They leave any other row unchanged, and
 * claim.sql then treats it singly.  They do nothing unless allows_sets() was true when they were generated.
 */

-- Return true if no write to a queue needs a check of its result.  The fingerprint covers all these conditions.
-- end_N relies on this too.
CREATE OR REPLACE FUNCTION ruststream_internal.allows_sets(queue ruststream_internal.queue)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (queue.locked_until_column IS NULL OR NOT queue.fifo)
		AND NOT ruststream_internal.may_undo(queue.relation) AND (ruststream_internal.id_indexes(queue)).is_unique
		AND ruststream_internal.citus_kind(queue.relation) IS NULL;
END $$;

/*
 * Lease the first due rows, and return them as show_N does.  Lease none if one of them has a partition key or an
 * expired lease, cannot be converted, or is behind a hundred priorities.  claim_N then takes the rows that this
 * statement has locked.
 *
 * As in scan_template(), the search reads the due rows of one priority after another.  Lateral subqueries with OFFSET
 * or a lock can only be joined by nested loops, so the rows stay in claim order, and the limit ends all scans.  The
 * lock is a separate step, because a locked row with a key would keep other sessions from that key.
 *
 * That step skips a row that has changed since the snapshot.  It tests the TID twice, because in older servers a TID
 * scan does not check its own condition on the new version.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.lease_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	until pg_catalog.timestamptz := now + make_interval(secs => {lease_seconds});
	token pg_catalog.text := ruststream_internal.lease_text(until);
	quarantined {id_type}[] := quarantined_ids;
	{declare_ranges}
BEGIN
	[[allows_sets:
	{use_path}
	{read_ranges}
	RETURN QUERY WITH [[floor: RECURSIVE levels (priority, due, id, last_due, number) AS (
			SELECT r.priority, r.due, r.id::{id_type}, r.last_due, 1
			FROM {first}(ranges, NULL, NULL) AS r WHERE r.id IS NOT NULL
			UNION ALL SELECT r.priority, r.due, r.id::{id_type}, r.last_due, l.number + 1
			FROM levels AS l, {first}(ranges, l.priority, l.last_due) AS r WHERE r.id IS NOT NULL AND l.number < 100),]]
		[[!floor: [[priority: RECURSIVE levels (priority, due, id, number) AS (
			(SELECT {order_values}, 1 FROM {table} AS q WHERE {own_rows} ORDER BY {order} LIMIT 1)
			UNION ALL SELECT r.*, l.number + 1 FROM levels AS l, LATERAL (SELECT {order_values} FROM {table} AS q
				WHERE {own_rows} AND q.{priority} > l.priority ORDER BY {order} LIMIT 1) AS r
			WHERE l.number < 100),]] ]]
		taken AS MATERIALIZED (
			SELECT CASE WHEN r.whole IS NOT NULL AND (r.payload IS NOT NULL OR r.lacks_payload) THEN r.version END
				AS version, r.id, r.attempt, r.payload, r.headers, r.whole
			FROM [[priority: levels AS l, LATERAL]] (
				(SELECT CASE WHEN q.{locked_until} IS NULL {keyless} THEN q.ctid END FROM {table} AS q
					WHERE {own_rows} {due} {free} AND q.{id} <> ALL (quarantined)
						[[priority: AND q.{priority} = l.priority
							AND ([[retry_after: q.{retry_after},]] q.{id}) >= ([[retry_after: l.due,]] l.id)]]
						[[floor: AND q.{retry_after} <= l.last_due]]
					ORDER BY {order})
				[[priority: UNION ALL SELECT NULL WHERE l.number = 100]] OFFSET 0
			) AS c (version) LEFT JOIN LATERAL (
				SELECT q.ctid, q.{id}, [[attempt: {counted}]] [[!attempt: 1]],
					[[payload: q.{payload} IS NULL, [[!jsonb_payload: ruststream_internal.try_as_json]]
						(q.{payload}::{payload_type})]] [[!payload: true, NULL::jsonb]],
					[[headers: [[!jsonb_headers: ruststream_internal.try_as_json]]
						(q.{headers} [[jsonb_headers: ::jsonb]])]] [[!headers: NULL::jsonb]],
					ruststream_internal.try_row_as_json(q.*)
				FROM {table} AS q
				WHERE q.ctid = c.version AND (q.ctid = c.version) IS TRUE {lock_rows}
			) AS r (version, id, attempt, lacks_payload, payload, headers, whole) ON true
			WHERE c.version IS NULL OR r.version IS NOT NULL LIMIT max_rows),
		stamped AS (
			UPDATE {table} AS q SET {locked_until}=until [[attempt: , {count_attempt}]]
			WHERE q.ctid = ANY (ARRAY(SELECT t.version FROM taken AS t))
				AND NOT EXISTS (SELECT FROM taken AS t WHERE t.version IS NULL)
			RETURNING 1)
		SELECT t.id::text, LEAST(t.attempt, 2147483647)::integer, t.payload, t.headers, t.whole, token
		FROM taken AS t WHERE EXISTS (SELECT FROM stamped);]]
END$template$::pg_catalog.text;
$$;

/*
 * Ack the rows that have these leases, unless they are locked.  Return their positions in "ids", and their partition
 * keys.  Then check deferred constraints, while the worker can still undo the handler's writes.
 *
 * Skip a row with a partition key if its lease has expired, because it needs the check of ordering_group_is_lost().
 */
CREATE OR REPLACE FUNCTION ruststream_internal.ack_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	d ruststream_internal.delivery; -- without an outcome, it stands for an ack
BEGIN
	positions := ARRAY[ ]::integer[];
	keys := ARRAY[ ]::text[];
	[[allows_sets:
	{use_path}
	WITH taken (place, version) AS MATERIALIZED (
			SELECT t.place, (SELECT q.ctid FROM {table} AS q WHERE q.{id} = t.id::{id_type}
				AND ({is_named} {unprocessed} AND q.{locked_until} = (
						'epoch'::timestamptz + (t.lease::int8 OPERATOR(pg_catalog.*) interval '1 us'))
					[[partition_key: AND (q.{partition_key} IS NULL OR q.{locked_until} > clock_timestamp())]]) IS TRUE
				{lock_rows})
			FROM (SELECT unnest(ids), unnest(leases), generate_series(1, cardinality(ids))) AS t (id, lease, place)),
		ended AS (
			{end} [[keeps_ended: FROM]] [[!keeps_ended: USING]] taken AS t WHERE q.ctid = t.version
			RETURNING t.place [[partition_key: , q.{partition_key} AS key]])
		SELECT ARRAY(SELECT e.place FROM ended AS e)
			[[partition_key: , ARRAY(SELECT concat(e.key) FROM ended AS e WHERE e.key IS NOT NULL)]]
		INTO positions [[partition_key: , keys]];
	IF cardinality(positions) > 0 THEN
		SET CONSTRAINTS ALL IMMEDIATE;
	END IF;]]
END$template$::pg_catalog.text;
$$;

/*
 * Ack one leased row, and count it.  This does the work of prepare() and ack_set() with fewer calls, because a worker
 * pays for it with each task that has a transaction.
 *
 * Return NULL if the session must check the subscription again.  Return false if the ack would change the session's
 * cursor, or if the row needs a decision.  For a row with a partition key, ack_template() explains that decision.  Such
 * a row must not be locked either, because its lease could expire while the statement waits.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.finish_template()
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT $template$
DECLARE
	now pg_catalog.timestamptz;
	d ruststream_internal.delivery; -- without an outcome, it stands for an ack
	own_cursor pg_catalog.text := COALESCE(current_setting('ruststream_session.cursor_{subscription}', true), '');
	watched pg_catalog.text;
	ignored boolean; -- An assignment is cheaper than PERFORM, which starts an executor.
BEGIN
	[[lease: [[allows_sets:
	-- Behind a pooler, each session soon has a cursor, but most acks do not change it.
	IF own_cursor <> '' THEN
		IF jsonb_exists(own_cursor::jsonb, 'round')
			OR jsonb_exists(ruststream_internal.session_value('returns', {subscription}), id)
			OR jsonb_exists(ruststream_internal.session_value('claimed', {subscription}), id)
		THEN
			RETURN false;
		END IF;
	END IF;
	BEGIN
		watched := ruststream_internal.watch_{subscription}(true);
	EXCEPTION
		WHEN syntax_error_or_access_rule_violation OR invalid_schema_name THEN
			RETURN NULL; -- An object was renamed or dropped.
	END;
	IF ruststream_internal.is_watched({subscription}, watched) IS NOT TRUE THEN
		RETURN NULL;
	ELSIF NOT starts_with(watched, 'owner') THEN
		ignored := ruststream_internal.check_caller({queue}::regclass [[handler: , {handler_oid}]]) IS NULL;
	END IF;
	{use_path}
	now := clock_timestamp();
	{end} WHERE q.{id} = id::{id_type} AND ({is_own}
		AND q.{locked_until} = ('epoch'::timestamptz + (lease::int8 OPERATOR(pg_catalog.*) interval '1 us'))
		[[partition_key: AND (q.{partition_key} IS NULL OR own_cursor = '' AND q.{locked_until} > clock_timestamp()
			AND EXISTS (SELECT FROM {table} AS o WHERE o.{id} = id::{id_type} {lock_rows}))]]) IS TRUE;
	IF FOUND THEN
		SET CONSTRAINTS ALL IMMEDIATE;
		-- Only a merge of the counters is worth the call of count().
		IF random() < 0.01::pg_catalog.float8 THEN
			ignored := ruststream_internal.count({subscription}, NULL, 1, merge_chance=>1) IS NULL;
		ELSE
			INSERT INTO ruststream_internal.counter (subscription_id, counts, since)
			VALUES ({subscription}, {one_ack}, clock_timestamp());
		END IF;
		[[has_citus: ignored := ruststream_internal.citus_fence() IS NULL;]]
		SET CONSTRAINTS ALL DEFERRED; -- as in settle_for_caller
		RETURN true;
	END IF;]] ]]
	RETURN false;
END$template$::pg_catalog.text;
$$;

-- Complete a claim after lease_N has returned rows.
CREATE OR REPLACE FUNCTION ruststream_internal.conclude_lease(
	path text, s ruststream_internal.subscription, queue ruststream_internal.queue, may_prune boolean, tasks bigint)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	setting pg_catalog.text := 'ruststream_session.noted_' || s.id;
	this_second pg_catalog.text := floor(date_part('epoch', clock_timestamp()));
BEGIN
	-- Save most claims the query of note_worker().
	IF current_setting(setting, true) IS DISTINCT FROM this_second THEN
		PERFORM ruststream_internal.note_worker(s), ruststream_internal.keep(setting, this_second);
	END IF;
	-- The lock shows ruststream.why that the session is a worker.
	PERFORM ruststream_internal.flush_commit(),
		pg_try_advisory_xact_lock_shared(hashtextextended('ruststream.claim', 0));
	IF may_prune THEN
		PERFORM ruststream_internal.prune_within(path, s, queue, tasks);
	END IF;
END $$;

-- Call ack_N, count its acks, and return their positions in "ids".  The subscription must be prepared.
CREATE OR REPLACE FUNCTION ruststream_internal.ack_set(
	path text, s ruststream_internal.subscription, ids text[], leases text[])
RETURNS integer[]
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	positions integer[];
	keys pg_catalog.text[];
	acked pg_catalog.text[];
	d ruststream_internal.delivery;
	state ruststream_internal.state;
BEGIN
	EXECUTE format('SELECT * FROM ruststream_internal.ack_%s($1, $2, $3)', s.id)
		INTO positions, keys USING ids, leases, coalesce(s.search_path, path);
	-- A deferred trigger's SET would outlast the SET clauses of our functions.
	PERFORM pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
	IF cardinality(positions) = 0 THEN
		RETURN positions;
	END IF;
	PERFORM ruststream_internal.count(s.id, NULL, cardinality(positions)), ruststream_internal.citus_fence();
	-- A session has a cursor only after it has claimed or settled a row singly.
	IF current_setting('ruststream_session.cursor_' || s.id, true) <> '' THEN
		acked := ARRAY(SELECT t.id FROM unnest(ids) WITH ORDINALITY AS t (id, place) WHERE t.place = ANY (positions));
		state := ruststream_internal.session_state(s, path);
		-- Later claims try the recent keys while their search passes many waiting ones.
		FOREACH d.ordering_group IN ARRAY keys LOOP
			d.outcome := 'ack';
			d.is_out_of_order := true; -- as in leased()
			state.cursor := ruststream_internal.advance(state.cursor, s, d, is_drain => false);
		END LOOP;
		state.cursor.round := (state.cursor).round - (cardinality(acked) - cardinality(keys));
		state.cursor.has_changed := (state.cursor).returns ?| acked;
		state.cursor.returns := nullif((state.cursor).returns - acked, '{}');
		PERFORM ruststream_internal.store_session(s, state, ruststream_internal.session_value('claimed', s.id) - acked);
	END IF;
	RETURN positions;
END $$;
