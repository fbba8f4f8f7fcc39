/*
 * Handlers in any language: a worker claims rows, handles them and settles them through its own
 * connection.  The handler's writes and the end of the task are then one commit.
 *
 *	BEGIN; claim; SAVEPOINT; the handler's writes; settle; COMMIT
 *	if the handler fails: ROLLBACK TO SAVEPOINT; settle with failed(..); COMMIT
 */

/*
 * claim: return up to max_rows due rows in claim order.  No other worker can claim them
 *
 *	row lock form	until this transaction ends; it must settle them
 *	lease form		until the lease ends; commit before the handler starts
 *
 * Errors: 42704 no such subscription, 42501 not a member of its owner, 0A000 a queue of the advisory
 * lock form, or an isolation level that cannot keep the order of groups and keys, 55000 called by a
 * handler inside the server, or the subscription is copied and waits for resume, 25006 read-only.
 */
CREATE OR REPLACE FUNCTION ruststream.claim(subscription text, max_rows integer DEFAULT 1)
RETURNS TABLE (id text, attempt integer, payload jsonb, headers jsonb, "row" jsonb, lease text)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_claim';

/*
 * settle: end the delivery of a claimed row, in this transaction.  Return true if the task has ended, and
 * false if it will be delivered again.  In the lease form, pass the lease that claim or extend returned.
 * If another worker has claimed the row since, the call fails, so that the handler's writes are undone.
 * Errors: those of claim, 55000 this transaction has not claimed the row,
 * 55R01 the lease is lost, 22023 the lease is missing, or the queue has no leases.
 */
CREATE OR REPLACE FUNCTION ruststream.settle(
	subscription text,
	id text,
	outcome ruststream.outcome DEFAULT ruststream.ack(),
	lease text DEFAULT NULL)
RETURNS boolean
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_settle';

/*
 * ack_many: ack leased rows in this transaction, and return the ids of the acked ones, in the given order.  Skip a row
 * if its lease is lost, or another session has locked it.  settle can then wait for that row, or report the loss.
 * Errors: those of claim, 22004 a null, 22023 the arrays differ in length, or the queue has no leases.
 */
CREATE OR REPLACE FUNCTION ruststream.ack_many(subscription text, ids text[], leases text[])
RETURNS text[]
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_ack_many';

-- extend: give a leased row a new lease that starts now, and return that lease.  Errors: those of settle.
CREATE OR REPLACE FUNCTION ruststream.extend(subscription text, id text, lease text)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_extend';

/*
 * release: hand a leased row back, as if it had not been claimed.  It keeps its attempt and its place.  With a delay,
 * the row stays leased to no worker for that long, and "why" shows the reason.
 * Errors: those of extend, 22023 the delay is out of range.
 */
CREATE OR REPLACE FUNCTION ruststream.release(
	subscription text, id text, lease text, delay interval DEFAULT '0', reason text DEFAULT NULL)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_release';

/*
 * Record the failure of an attempt whose lease was cleared before it expired, if another claim has taken the row since,
 * or the handler has also moved its due time.  Our workers call this after settle has refused the failure, and only if
 * they have surely not settled the attempt.  If the row is due and still has this attempt, also settle it, so that it
 * gets its backoff.  Otherwise the row remains unchanged.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.record_overtaken(
	subscription text, id text, attempt bigint, lease text, worker text)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_record_overtaken';

/*
 * Return the time until a row may be due, or 0 if one is due.  That is at most the subscription's poll_interval.  Only
 * the plain edition needs the caller's search path as an argument.  Errors: those of claim.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.milliseconds_to_due(path text, subscription text)
RETURNS bigint
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_milliseconds_to_due';

-- The caller's subscriptions.  Unlike ruststream.subscriptions, this view lets a search by name use the index.
CREATE OR REPLACE VIEW ruststream_internal.visible_round WITH (security_barrier) AS
SELECT s.name, s.queue, pg_get_userbyid(s.owner) AS owner,
	jsonb_strip_nulls(to_jsonb(q) - 'relation' - 'attached_as' - 'column_numbers') AS queue_settings,
	s.max_attempts, s.workers_per_key, s.lease, s.rate_limit, s.rate_period, s.rate_limit_per_key
FROM ruststream_internal.subscription AS s JOIN ruststream_internal.queue AS q ON q.relation = s.queue
WHERE pg_has_role(s.owner, 'USAGE');

-- Return the columns of ruststream.subscriptions that a round of exchange needs.  This function is inlined.
CREATE OR REPLACE FUNCTION ruststream_internal.round_subscription(subscription text)
RETURNS TABLE (queue regclass, owner name, queue_settings jsonb, max_attempts integer, workers_per_key integer,
	lease interval, rate_limit integer, rate_period interval, rate_limit_per_key integer)
LANGUAGE sql STABLE
AS $$
SELECT s.queue, s.owner, s.queue_settings, s.max_attempts, s.workers_per_key, s.lease, s.rate_limit, s.rate_period,
	s.rate_limit_per_key
FROM ruststream_internal.visible_round AS s WHERE s.name OPERATOR(pg_catalog.=) $1;
$$;

-- Call lost_attempts_of() for a member of the subscription's owner.  Errors: those of claim.
CREATE OR REPLACE FUNCTION ruststream_internal.lost_attempts(subscription text, ids text[])
RETURNS jsonb
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_lost_attempts';

-- wait: return when a row may be due, or when the timeout has passed.  Errors: 25001 inside a transaction block.
CREATE OR REPLACE PROCEDURE ruststream.wait(subscription text, timeout interval)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait';

/*
 * wait: return the subscriptions that may have a due row, or an empty array when the timeout has passed.  A missing
 * or broken one counts as due, so that its claim reports the error.  Errors: 25001 as above, 22004 a name is NULL.
 */
CREATE OR REPLACE PROCEDURE ruststream.wait(subscriptions text[], timeout interval, INOUT due text[] DEFAULT NULL)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait_several';

/*
 * heartbeat: report a worker to ruststream.external_workers, and return the number of accepted subscriptions.  Skip a
 * subscription that is missing or belongs to another role, so that the worker stays listed for the others.
 * Errors: 22004 a null, 22023 an invalid argument, 25006 read-only.
 */
CREATE OR REPLACE FUNCTION ruststream.heartbeat(host text, pid integer, started_at timestamptz, subscriptions jsonb)
RETURNS integer
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_heartbeat';
