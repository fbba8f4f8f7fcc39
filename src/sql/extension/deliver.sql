/*
 * Deliver in the caller's session.
 */

/*
 * drain: deliver in the caller's session until no row is due, or until
 * max_deliveries rows have been delivered.  It commits after each delivery, so it
 * cannot be called in a transaction block.  The role that has connected, the
 * session user and the current user must all be the subscription's owner.
 *
 * Errors: 42704 no such subscription, 42501 not its owner, 25001 inside a
 * transaction block, 55000 the subscription is paused, or its leases cannot be
 * extended because the background process for that is not running.
 */
CREATE OR REPLACE PROCEDURE ruststream.drain(subscription text, max_deliveries bigint DEFAULT NULL)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_drain';

/*
 * work: deliver in this session for all subscriptions of its role, in round robin, until the time is over.
 * With a name, deliver only for that subscription, even if it has workers => 0.
 * If "schedules" is true, serve only schedules.  If it is false, serve only the other subscriptions.
 * Errors: 25001 inside a transaction block, 25006 read-only, 42501 after SET ROLE, and with a name those of drain.
 */
CREATE OR REPLACE PROCEDURE ruststream.work(
	duration interval, subscription text DEFAULT NULL, schedules boolean DEFAULT NULL)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_work';

/*
 * Run one time slice of a subscription, for "ruststream work" or the Python worker.  Return in wait_ms how long the
 * subscription needs no further slice, which is 0 if tasks may be left.  A poller prolongs the wait after many empty
 * slices, so a slice that has passed a throttled key negates it.
 *
 * A worker that shuts down holds the advisory lock stop_key in another session while it cancels this call, so that the
 * task loses no attempt.  If the subscription has a timeout, the call adds it to the session's statement_timeout.
 *
 * Errors: 57014 after a cancel, 42704 no such subscription, 42501 that of another role, 25001 inside a transaction
 * block, 25006 read-only.  If the subscription cannot deliver, that is a warning, as in work.
 */
CREATE OR REPLACE PROCEDURE ruststream_internal.serve(subscription text, stop_key bigint, INOUT wait_ms integer)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_serve';

/*
 * Run one time slice of a drain, for "ruststream work --drain".  The caller first passes '{}' as "progress", and then
 * the last result, until that is NULL.  stop_key is as in serve.  Errors: those of drain.
 */
CREATE OR REPLACE PROCEDURE ruststream_internal.drain_slice(subscription text, stop_key bigint, INOUT progress text)
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_drain_slice';

/*
 * Return the caller's subscriptions and schedules for which a worker should call serve: those in "names", or if that is
 * NULL all that want workers.  "workers" is the most sessions that one may have.  is_due is true if a time slice may
 * find work.  Only the plain edition needs has_timeout.  Errors: 25006 read-only.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.due_handlers(names text[])
RETURNS TABLE (name text, workers integer, is_due boolean, has_timeout boolean, poll_interval_ms integer)
LANGUAGE c ROWS 10
AS 'MODULE_PATHNAME', 'rs_sql_due_handlers';

-- Return true if the running claim must skip the row with this id.  See delivery/search/backoff.c.
CREATE OR REPLACE FUNCTION ruststream_internal.is_waiting(id anyelement)
RETURNS boolean
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_is_waiting';
