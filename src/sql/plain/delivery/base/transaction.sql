/*
 * Begin and end the transactions of our procedures.  A procedure that commits cannot have a SET clause, so these
 * routines qualify all names.
 *
 * Twin: src/backend/delivery/base/transaction.c
 */

-- End the transaction, and set the isolation level of the next one before any other statement runs.
CREATE OR REPLACE PROCEDURE ruststream_internal.end_transaction(undo boolean, level text)
LANGUAGE plpgsql
AS $$
BEGIN
	IF undo THEN
		ROLLBACK;
	END IF;
	IF level OPERATOR(pg_catalog.=) pg_catalog.current_setting('default_transaction_isolation') THEN
		COMMIT;
	ELSIF level OPERATOR(pg_catalog.=) 'serializable' THEN
		COMMIT;
		SET TRANSACTION ISOLATION LEVEL SERIALIZABLE;
	ELSIF level OPERATOR(pg_catalog.=) 'repeatable read' THEN
		COMMIT;
		SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;
	ELSE
		COMMIT;
		SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
	END IF;
END $$;

/*
 * Prepare a transaction for a poll.  Keep the current one if it is read committed and has written nothing, so that a
 * sleep and the next poll cost one transaction.
 */
CREATE OR REPLACE PROCEDURE ruststream_internal.begin_poll()
LANGUAGE plpgsql
AS $$
BEGIN
	IF pg_catalog.current_setting('transaction_isolation') OPERATOR(pg_catalog.<>) 'read committed'
		OR pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL
	THEN
		CALL ruststream_internal.end_transaction(undo => false, level => 'read committed');
	END IF;
END $$;

-- Return the message, in the session's language, with which the server refuses a COMMIT in a function or a block.
CREATE OR REPLACE FUNCTION ruststream_internal.commit_refusal()
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	CALL ruststream_internal.end_transaction(undo => false, level => 'read committed');
	RETURN NULL;
EXCEPTION
	WHEN invalid_transaction_termination THEN
		RETURN SQLERRM;
END $$;

/*
 * Raise the extension's error if our procedure "name" cannot commit.
 *
 * SQL cannot ask whether it may commit, so try it.  This COMMIT always fails, if only because of its subtransaction.
 * The server reports both causes with the SQLSTATE 2D000 and without a detail or hint, so only the messages differ.
 * We compare the message with one whose cause is known, which works in any language and with any wording.
 *
 * No other probe helps.  A COMMIT outside of an exception block fails only if it should, but we could not catch that
 * error to add a hint.  Commands such as VACUUM or LOCK treat every procedure like a transaction block.
 */
CREATE OR REPLACE PROCEDURE ruststream_internal.refuse_block(name text)
LANGUAGE plpgsql
AS $$
BEGIN
	COMMIT;
EXCEPTION
	WHEN invalid_transaction_termination THEN
		IF SQLERRM OPERATOR(pg_catalog.=) ruststream_internal.commit_refusal() THEN
			RAISE active_sql_transaction USING
				MESSAGE = pg_catalog.format('ruststream.%s cannot be called inside a transaction block', name),
				HINT = 'CALL it outside of BEGIN .. COMMIT and functions.';
		END IF;
END $$;

-- Refuse our routine "name" in a read-only transaction.  An idle worker would otherwise stay on a demoted server.
CREATE OR REPLACE FUNCTION ruststream_internal.refuse_read_only(name text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF current_setting('transaction_read_only')::boolean THEN
		RAISE read_only_sql_transaction USING
			MESSAGE = format('cannot execute ruststream.%s() in a read-only transaction', name),
			HINT = 'Connect to the primary server.';
	END IF;
END $$;

/*
 * Check the deferred constraints on the other nodes of Citus, while a handler's error can still be caught.  PL/pgSQL
 * cannot catch an error of COMMIT, so a task with a row lock would stay first in its queue, and end each CALL.
 *
 * Citus does not pass SET CONSTRAINTS on.  But it can pass on SET LOCAL, and then sends the whole text of the command.
 * It defers the constraints again, for the next handler in a shared commit.  The command also runs here, so the caller
 * fires the local triggers first, with their own search path.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_constraints_on_nodes()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	propagation pg_catalog.text;
BEGIN
	IF (get_current_transaction_id()).transaction_number = 0 THEN
		RETURN;
	ELSIF NOT EXISTS (SELECT FROM pg_trigger AS t JOIN pg_dist_partition AS p ON p.logicalrelid = t.tgrelid
		WHERE t.tginitdeferred)
	THEN
		RETURN;
	END IF;
	propagation := current_setting('citus.propagate_set_commands');
	PERFORM set_config('citus.propagate_set_commands', 'local', true);
	BEGIN
		EXECUTE 'SET LOCAL ruststream_node.checks_constraints = on; '
			'SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED';
	EXCEPTION
		-- Citus reports the node's error as a warning, and then raises an error that names only the node.
		WHEN internal_error THEN
			RAISE integrity_constraint_violation USING
				MESSAGE = 'the check of deferred constraints failed on another node',
				DETAIL = format('Citus reports: %s.', SQLERRM),
				HINT = 'Look up the constraint in the preceding warning, or in the log of that node.';
	END;
	PERFORM set_config('citus.propagate_set_commands', propagation, true);
END $$;
