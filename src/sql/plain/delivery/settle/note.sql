/*
 * Finish or move a row with as much of our note as its headers can take.
 *
 * Twin: src/backend/delivery/settle/note.c
 */

/*
 * Execute the operation end_with_reason or move, and return its number of rows.  A constraint or a trigger can refuse
 * the headers.  The task must still become dead, so try a brief note next, and then an empty object, which leaves the
 * headers unchanged.  A brief note has the origin of a row that moves, and otherwise the reason.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.operate_with_note(
	state ruststream_internal.state, s ruststream_internal.subscription, queue ruststream_internal.queue,
	operation text, d ruststream_internal.delivery, note jsonb)
RETURNS bigint
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	omitted pg_catalog.text[] := CASE operation
		WHEN 'move' THEN '{ruststream-detail,ruststream-reason,ruststream-sqlstate}' ELSE '{ruststream-detail}' END;
	tried pg_catalog.jsonb;
BEGIN
	-- A discard without a reason adds nothing, so it needs no savepoint.
	IF queue.headers_column IS NULL OR note IS NULL AND d.outcome = 'discard' THEN
		RETURN ruststream_internal.operate(state, s, operation, d, origin => note);
	END IF;
	FOREACH tried IN ARRAY ARRAY[note, note - omitted] LOOP
		BEGIN
			RETURN ruststream_internal.operate(state, s, operation, d, origin => tried);
		EXCEPTION
			-- These are due to another session, or to the state of the server.
			WHEN transaction_rollback OR lock_not_available OR insufficient_resources OR system_error THEN
				RAISE;
			WHEN OTHERS OR assert_failure THEN
				NULL;
		END;
	END LOOP;
	RETURN ruststream_internal.operate(state, s, operation, d, origin => '{}');
END $$;
