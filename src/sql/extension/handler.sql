/*
 * The functions that a handler calls.
 */

/*
 * attempt: return the number of the current attempt, which is 1 at the first delivery.
 * delivery: return the current delivery.  Both return NULL outside a handler.
 */
CREATE OR REPLACE FUNCTION ruststream.attempt()
RETURNS integer
LANGUAGE c VOLATILE PARALLEL RESTRICTED
AS 'MODULE_PATHNAME', 'rs_sql_attempt';

CREATE OR REPLACE FUNCTION ruststream.delivery()
RETURNS ruststream.delivery
LANGUAGE c VOLATILE PARALLEL RESTRICTED
AS 'MODULE_PATHNAME', 'rs_sql_delivery';

/*
 * autonomous: execute SQL as the current user in a separate session, and commit
 * it there, even if the caller's transaction rolls back.  args are the values of
 * $1, $2, ..  Returns the number of rows that the last statement has processed.
 *
 * Errors: those of the SQL, and
 *
 *	42501	the current user is not the owner of the delivery (outside a handler:
 *			not the session's user), or the caller is a SECURITY DEFINER function
 *	40P01	the SQL waits for a lock that the caller holds
 *	2D000	the SQL contains a COMMIT
 *	54001	more than three calls are nested
 *	25006	the caller's transaction is read-only
 *	53400	no worker process is free
 *	08006	the session ended before it executed the SQL
 *	08007	the session ended before it answered, so it may have committed
 */
CREATE OR REPLACE FUNCTION ruststream.autonomous(sql text)
RETURNS bigint
LANGUAGE c VOLATILE PARALLEL UNSAFE
AS 'MODULE_PATHNAME', 'rs_sql_autonomous';

CREATE OR REPLACE FUNCTION ruststream.autonomous(sql text, VARIADIC args "any")
RETURNS bigint
LANGUAGE c VOLATILE PARALLEL UNSAFE
AS 'MODULE_PATHNAME', 'rs_sql_autonomous';
COMMENT ON FUNCTION ruststream.autonomous(text, "any")
	IS 'execute SQL with parameters in a separate session and commit it, even if this transaction rolls back; '
		'returns the number of rows';
