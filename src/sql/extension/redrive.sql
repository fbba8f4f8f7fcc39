/*
 * Show dead letters, and move them back to their queues.
 */

/*
 * dead_letters: return a subscription's 100 newest dead letters.  If there are over 10,000,
 * it chooses among the first 10,000 that it finds.  The dead letters' headers say why and when
 * they failed.  Only members of the subscription's owner may call it, and it reads the rows as
 * that owner.  Errors: 42704 no such subscription, 42501, 55P03 the table is locked, and any
 * error of a broken subscription.
 */
CREATE OR REPLACE FUNCTION ruststream.dead_letters(
	subscription text,
	OUT id text,
	OUT attempt bigint,
	OUT payload text,
	OUT headers json)
RETURNS SETOF record
LANGUAGE c VOLATILE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_dead_letters';

/*
 * redrive: move dead letters back to their queues, in the caller's transaction.
 * Their attempts start again at 1, and the headers that describe their origin are
 * removed.  Rows that are being processed or are locked remain.
 *
 *	source			a dead-letter group or a dead-letter table
 *	subscription	the subscription that gets rows whose headers do not describe
 *					their origin; NULL: the only one whose dead_letter is source
 *	id				move only the dead letter with this id; NULL: all
 *
 * Returns the number of moved rows.  Only members of the owner of the queue or of
 * the subscription may call it.  It runs with the privileges of the queue's owner
 * if the caller is a member of that role, otherwise with the caller's.
 *
 * Errors: 42704 source is not a dead_letter, or there is no such subscription, 42P08
 * source is both a group and a table, 42501, 55000 a row has no destination, 23505 a
 * row's id exists in the queue again, 22P02 id is not of the queue's type.
 */
CREATE OR REPLACE FUNCTION ruststream.redrive(
	source text,
	subscription text DEFAULT NULL,
	id text DEFAULT NULL)
RETURNS bigint
LANGUAGE c
AS 'MODULE_PATHNAME', 'rs_sql_redrive';
