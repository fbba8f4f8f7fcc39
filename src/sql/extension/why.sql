/*
 * Explain why a task waits, and what its handler would do.
 */

/*
 * why: explain why a task waits.  Returns one sentence, the cause as a word, and the SQL that lets the
 * task start (NULL: none is needed).  If there are several causes, it returns the one to fix first.  Only
 * roles that may read the whole table, and members of the owner of one of its subscriptions, may call
 * it.  Errors: 42704 not a queue, 42501, 22P02 id is not valid for the type of the id column.
 *
 * For a key of on_change, name "subscription" and "key" instead.  A key of several columns is written like an array.
 * Only members of the subscription's owner may ask.  Errors: 42704, 42809, 42501, 22023 both forms are mixed.
 */
CREATE OR REPLACE FUNCTION ruststream.why(
	queue regclass DEFAULT NULL,
	id text DEFAULT NULL,
	subscription text DEFAULT NULL,
	key text DEFAULT NULL,
	OUT explanation text,
	OUT cause text,
	OUT remedy text)
RETURNS record
LANGUAGE c VOLATILE
AS 'MODULE_PATHNAME', 'rs_sql_why';

/*
 * rehearse: run a subscription's handler on a task, whether it is due or not, and roll back
 * everything.  outcome says how the task would be settled.  error and context are NULL if the handler
 * succeeds.  changes contains, for each table, the numbers of rows that the handler has inserted, updated
 * and deleted; NULL after an error.  Only the subscription's owner may call it.  Errors: 42704 no such
 * subscription, 42501, 0A000 the handler is a procedure, 55000 the task does not exist or is locked, 22P02
 * id is not valid for the type of the id column.
 */
CREATE OR REPLACE FUNCTION ruststream.rehearse(
	subscription text,
	id text,
	OUT outcome text,
	OUT error text,
	OUT context text,
	OUT duration interval,
	OUT notices text[],
	OUT changes jsonb)
RETURNS record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_rehearse';
