/*
 * Explain why a task waits.
 */

/*
 * why: explain why a task waits, or how it has ended.  The id may have its own type, or be text.
 * Returns one sentence, the cause as a word, and the SQL that lets the
 * task start (NULL: none is needed).  If there are several causes, it returns the one to fix first.  Only
 * roles that may read the whole table, and members of the owner of one of its subscriptions, may call
 * it.  Errors: 42704 not a queue, 42501, 22P02 id is not valid for the type of the id column.
 *
 * Without an id, it explains the oldest due task.  Errors: 42501 the caller may not read the whole table, 0A000 the
 * queue is distributed.
 *
 * For a key of on_change, name "subscription" and "key" instead.  A key of several columns is written like an array.
 * Only members of the subscription's owner may ask.  Errors: 42704, 42809, 42501, 22023 both forms are mixed.
 */
CREATE OR REPLACE FUNCTION ruststream.why(
	queue regclass DEFAULT NULL,
	id anycompatible DEFAULT NULL::text,
	subscription text DEFAULT NULL,
	key text DEFAULT NULL,
	OUT explanation text,
	OUT cause text,
	OUT remedy text)
RETURNS record
LANGUAGE c VOLATILE
AS 'MODULE_PATHNAME', 'rs_sql_why';
