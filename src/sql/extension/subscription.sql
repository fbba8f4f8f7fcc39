/*
 * Create, change, pause and delete subscriptions.
 */

/*
 * subscribe: register a function as the handler of a queue.  The caller owns the
 * subscription: claims, handlers and settlements run as that role.
 *
 * If a subscription with this name and queue exists, the call replaces it.  The caller must be a
 * member of its owner.  Settings that are not given then return to their defaults.  A paused
 * subscription stays paused, and rows that are quarantined stay so.
 *
 *	name			the name of the subscription, up to 63 bytes
 *	queue			an attached queue
 *	handler			'schema.fn', or 'fn(argtype, ..)' if several functions have that name.
 *					Can be a procedure that commits if the subscription is not
 *					transactional.  NULL: workers outside the server call ruststream.claim
 *	group_name		the group that it reads; NULL: the subscription's name; '*': every
 *					group of a fifo queue
 *	transactional	true: the handler's writes and the end of the task are one commit;
 *					false: the writes stay, whatever the outcome is; NULL: true
 *	workers			how many workers may serve it in parallel; 0: none, so that only CALL
 *					ruststream.drain delivers
 *	batch_size		pass up to this many rows to the handler per call, as an array; NULL:
 *					pass one row, not in an array.  Needs transactional => false
 *	max_attempts	move a row to dead_letter after this many failed attempts; needs
 *					dead_letter and an attempt column
 *	dead_letter		a group, or a table if the queue has no groups
 *	on_error		'retry', 'retry_after', 'discard' or 'dead_letter'; NULL: retry_after
 *					if the queue has such a column, otherwise retry
 *	on_decode_error	the same for rows whose payload cannot be decoded; NULL: dead_letter
 *					if there is one, otherwise the default of on_error
 *	retry_delay		the delay after the first failure, and the unit of the backoff
 *	backoff			'constant', 'linear' or 'exponential'
 *	max_retry_delay	the longest delay that the backoff reaches
 *	lease			how long a claim lasts in the lease form; rounded up to seconds
 *	timeout			the longest time that one delivery may take
 *	poll_interval	how long an idle worker sleeps if nothing wakes it
 *	deliveries_per_commit	how many deliveries may share a claim and a commit; row
 *					lock form only
 *	max_commit_wait	how long such a shared commit may be delayed, at most 60 s
 *	coalescing		deliver all due rows of a partition key in one run; the handler gets
 *					the newest row; row lock and lease form only
 *	rate_limit		how many deliveries may begin per rate_period, over all workers;
 *					NULL: no limit
 *	rate_period		the period of rate_limit, from 1 ms to 1 day
 *	fair			serve the partition keys that have due rows in round robin
 *	workers_per_key	how many rows of one partition key may run at the same time; the same in all
 *					subscriptions of a queue, so alter_subscription changes it for all of them
 *
 * In intervals, a month counts as 30 days.  Errors: 42704 no such queue, 42883
 * no such function, 42P13 the function does not fit, 42501 the owner lacks a
 * privilege, 22023 a setting is invalid or conflicts with another one, 55000 no
 * index serves the claims, 42P01 no such dead-letter table, 42710 the name belongs
 * to a subscription to another queue, 0A000 a lease queue cannot be delivered
 * transactionally above read committed.
 */
CREATE OR REPLACE FUNCTION ruststream.subscribe(
	name text,
	queue regclass,
	handler text,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT 1,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT '1 s',
	backoff text DEFAULT 'exponential',
	max_retry_delay interval DEFAULT '1 h',
	lease interval DEFAULT '30 s',
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT '1 s',
	deliveries_per_commit integer DEFAULT 1,
	max_commit_wait interval DEFAULT '10 ms',
	coalescing boolean DEFAULT false,
	rate_limit integer DEFAULT NULL,
	rate_period interval DEFAULT '1 s',
	fair boolean DEFAULT false,
	workers_per_key integer DEFAULT 1)
RETURNS void
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_subscribe';

/*
 * alter_subscription: change settings.  NULL keeps a setting.  reset names the
 * settings that return to their defaults.  Only members of the owner may call it.
 * Workers apply the change before their next delivery.  min_interval is a setting of
 * on_change, which '0' turns off.
 */
CREATE OR REPLACE FUNCTION ruststream.alter_subscription(
	name text,
	handler text DEFAULT NULL,
	group_name text DEFAULT NULL,
	transactional boolean DEFAULT NULL,
	workers integer DEFAULT NULL,
	batch_size integer DEFAULT NULL,
	max_attempts integer DEFAULT NULL,
	dead_letter text DEFAULT NULL,
	on_error text DEFAULT NULL,
	on_decode_error text DEFAULT NULL,
	retry_delay interval DEFAULT NULL,
	backoff text DEFAULT NULL,
	max_retry_delay interval DEFAULT NULL,
	lease interval DEFAULT NULL,
	timeout interval DEFAULT NULL,
	poll_interval interval DEFAULT NULL,
	deliveries_per_commit integer DEFAULT NULL,
	max_commit_wait interval DEFAULT NULL,
	coalescing boolean DEFAULT NULL,
	rate_limit integer DEFAULT NULL,
	rate_period interval DEFAULT NULL,
	fair boolean DEFAULT NULL,
	workers_per_key integer DEFAULT NULL,
	min_interval interval DEFAULT NULL,
	reset text[] DEFAULT NULL)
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
