/*
 * Follow the changes of a table, and wait until they are handled.
 */

/*
 * on_change: run a function after each change of a table, with the key of the changed row.  One
 * call creates the change queue, the triggers that fill it, and the subscription.  Changes of one key
 * are handled one at a time.  One run handles all changes of its key that were committed before it
 * began.
 *
 *	source		a table that the caller owns
 *	handler		a function that takes the columns of the key, and optionally a ruststream.delivery
 *	key			the columns that the function takes; NULL: the primary key.  Rows with a NULL in
 *				one of them are not recorded
 *	columns		record an update only if it changes one of these columns or the key; NULL: record
 *				every update that changes the row
 *	name		the name of the subscription; NULL: the handler's name
 *	backfill	also handle the rows that exist already; new changes take priority over them
 *	..			the settings of subscribe
 *
 * If the subscription exists already, the call changes its settings.  Returns its name.  Errors:
 * those of subscribe; 42501 not the owner, 42703 no such column, 42804 an unsuitable key, 42704 no
 * primary key, 42710 the name belongs to another table or queue, 55000 the subscription has another
 * key.
 */
CREATE OR REPLACE FUNCTION ruststream.on_change(
	source regclass,
	handler text,
	key name[] DEFAULT NULL,
	columns name[] DEFAULT NULL,
	name text DEFAULT NULL,
	backfill boolean DEFAULT true,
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
	coalescing boolean DEFAULT true)
RETURNS text
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_on_change';

-- The function of the triggers that on_change creates: records the keys of changed rows.
CREATE OR REPLACE FUNCTION ruststream.record_change()
RETURNS trigger
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_record_change';

/*
 * wait_for: return when a subscription of on_change has handled all changes that were committed
 * before the call.  Errors: 25001 inside a transaction block, 42704 no such subscription, 42809 the
 * subscription does not follow a table, 55000 the timeout has passed.
 */
CREATE OR REPLACE PROCEDURE ruststream.wait_for(subscription text, timeout interval DEFAULT '10 s')
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_wait_for';
