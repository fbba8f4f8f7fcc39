/*
 * Create, change, pause and delete subscriptions.
 */

/*
 * subscribe: register a function as the handler of a queue.  The caller owns the
 * subscription: claims, handlers and settlements run as that role.
 *
 * If a subscription with this name and queue exists, the call replaces it.  The caller must be a
 * member of its owner.  Settings that are null then return to their defaults.  A paused
 * subscription stays paused, and rows that are quarantined stay so.
 *
 *	name			the name of the subscription, up to 63 bytes
 *	queue			an attached queue
 *	handler			'schema.fn', or 'fn(argtype, ..)' if several functions have that name.
 *					Can be a procedure that commits if the subscription is not
 *					transactional.  NULL: workers outside the server call ruststream.claim
 *	options			an object with the other arguments of ruststream.subscribe (shared/subscribe.sql).
 *					An option that it lacks keeps its value (shared/kept_options.sql)
 *
 * In intervals, a month counts as 30 days.  Errors: 42704 no such queue, 42883
 * no such function, 42P13 the function does not fit, 42501 the owner lacks a
 * privilege, 22023 a setting is invalid or conflicts with another one, 55000 no
 * index serves the claims, 42710 the name belongs
 * to a subscription to another queue, 0A000 a lease queue cannot be delivered
 * transactionally above read committed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.subscribe(name text, queue regclass, handler text, options jsonb)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_subscribe';

/*
 * alter_subscription: change settings.  NULL keeps a setting.  reset names the
 * settings that return to their defaults.  Only members of the owner may call it.
 * Workers apply the change before their next delivery.  min_interval is a setting of
 * on_change, which '0' turns off.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.alter_subscription(name text, handler text, options jsonb, reset text[])
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_alter_subscription';

/*
 * pause: let the running delivery finish, and start no new ones.
 * resume: deliver again, including the rows that were quarantined.  After a database
 * was copied, resume also starts the subscription in the copy.  It then looks up
 * the owner by name.
 * Delete the subscription and its failure history, for ruststream.unsubscribe.
 * Only members of the owner may call them.  Errors: 42704 no such subscription,
 * 42501.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.unsubscribe(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_unsubscribe';

CREATE OR REPLACE FUNCTION ruststream.pause(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_pause';

CREATE OR REPLACE FUNCTION ruststream.resume(name text)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_resume';

-- Close the caller's table after a restore, and store its new origin.  See shared/restored_queue.sql.
CREATE OR REPLACE FUNCTION ruststream_internal.adopt_restored_queue(queue regclass)
RETURNS void
LANGUAGE c STRICT
AS 'MODULE_PATHNAME', 'rs_sql_adopt_restored_queue';
