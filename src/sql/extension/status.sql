/*
 * The functions that the views call.
 */

-- Return the counters of this database's subscriptions, from shared memory.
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
	OUT progress_at timestamptz, -- the last completion or resume, or when the counting began
	OUT stats_reset timestamptz)
RETURNS SETOF record
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_counters';

-- Return how long tasks have waited and handlers have run in the last minutes, from shared memory.
CREATE OR REPLACE FUNCTION ruststream_internal.percentiles(
	OUT subscription_id integer,
	OUT waiting_p50 interval,
	OUT waiting_p95 interval,
	OUT waiting_p99 interval,
	OUT running_p50 interval,
	OUT running_p95 interval,
	OUT running_p99 interval)
RETURNS SETOF record
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_percentiles';

-- Return this database's workers, drains and claimed rows, from shared memory.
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
LANGUAGE c VOLATILE ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_workers';

-- Count the waiting rows of a subscription, up to 10,000, or return the problem that
-- stops the subscription.  blocker describes a lock of another session that delays deliveries.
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
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_depth';

-- Return the rows that depth counts, if the queue is the table of the Python package.
CREATE OR REPLACE FUNCTION ruststream_internal.tasks(subscription_id integer)
RETURNS TABLE (function text, is_dead boolean, attempt integer, retry_after timestamptz, locked_until timestamptz)
LANGUAGE c VOLATILE STRICT ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_tasks';

/*
 * Return the groups of a queue that have due tasks, but that no subscription reads or uses for its dead letters.  The
 * array can have duplicates.  Return NULL if that is unknown, for example because the index of the claims is missing.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unsubscribed_groups(queue regclass)
RETURNS text[]
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_unsubscribed_groups';

/*
 * Count the tasks of a queue that has no subscription, like depth.  Return no row for another queue, or unless the
 * caller is a member of the table's owner or of pg_monitor.  If the tasks cannot be counted, capped is true and the
 * rest is NULL.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unsubscribed_tasks(queue regclass)
RETURNS TABLE (ready bigint, waiting bigint, dead bigint, capped boolean, oldest interval)
LANGUAGE c VOLATILE STRICT ROWS 1
AS 'MODULE_PATHNAME', 'rs_sql_unsubscribed_tasks';

-- Return true if a subscription was made in this database, and false if this is a copy of that database.
CREATE OR REPLACE FUNCTION ruststream_internal.is_here(database oid, catalog oid, system_identifier bigint)
RETURNS boolean
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_is_here';

-- Return why no workers can run for a subscription, or NULL if they can: not_preloaded, standby, off, no_supervisor,
-- too_many or plain.
CREATE OR REPLACE FUNCTION ruststream_internal.no_workers(subscription_id integer)
RETURNS text
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_no_workers';

-- Return true if shared memory has no room for some further keys of a subscription with rate_limit_per_key.
CREATE OR REPLACE FUNCTION ruststream_internal.lacks_key_room(subscription_id integer)
RETURNS boolean
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_lacks_key_room';

-- Only the plain edition has a floor, and triggers that it could lack.
CREATE OR REPLACE FUNCTION ruststream_internal.floor_problem(queue ruststream_internal.queue, min_age interval)
RETURNS text
LANGUAGE sql IMMUTABLE
AS $$
SELECT NULL::pg_catalog.text;
$$;

/*
 * Members of a subscription's owner and of pg_monitor see the subscription.  Only
 * members of its owner see the texts of errors and the ids of rows.
 *
 * The caller can pass "name" back under its present search path, and "address" under any.  "label" is the stored name.
 */
CREATE OR REPLACE VIEW ruststream_internal.visible_subscription WITH (security_barrier) AS
SELECT s.id,
	coalesce((
		SELECT CASE WHEN pg_catalog.pg_table_is_visible(t.relation) THEN t.in_path ELSE t.elsewhere END
		FROM ruststream_internal.target_names() AS t WHERE s.kind = 'view' AND t.subscription_id = s.id),
		s.name) AS name,
	s.kind, s.queue, CASE WHEN c.is_claimed THEN 0 ELSE s.workers END AS workers,
	s.paused, NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier) AS copied,
	pg_catalog.pg_get_userbyid(s.owner) AS owner,
	coalesce(s.group_name, s.name) AS group_name,
	s.dead_letter_group AS dead_letter,
	m.is_member,
	coalesce(cardinality(s.quarantined), 0) AS quarantined,
	c.is_claimed,
	m.is_member AND pg_catalog.pg_get_userbyid(s.owner) = current_user AS is_own,
	s.handler_oid, s.is_reassigned, s.name AS label, '#' || s.id AS address,
	(SELECT t.relation FROM ruststream_internal.target_names() AS t
		WHERE s.kind = 'view' AND t.subscription_id = s.id) AS target,
	s.database = 0 AS is_restored
FROM ruststream_internal.subscription AS s
	CROSS JOIN LATERAL (SELECT pg_catalog.pg_has_role(s.owner, 'USAGE') AS is_member) AS m
	CROSS JOIN LATERAL (SELECT s.kind = 'queue' AND s.handler = '' AS is_claimed) AS c
WHERE m.is_member OR pg_catalog.pg_has_role('pg_monitor', 'USAGE')
OFFSET 0;
