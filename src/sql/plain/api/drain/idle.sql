/*
 * Skip a time slice that would find no task.
 *
 * Before user code runs, a time slice saves the session (reset.sql) and checks the types of variables
 * (follow_types.sql).  Both search the catalog, so their cost grows with the objects of the database.  A slice that
 * runs no user code needs neither.
 */

-- Return true if a time slice may run user code without a task: a policy in a claim, or a trigger during pruning.
CREATE OR REPLACE FUNCTION ruststream_internal.may_run_user_code(
	state ruststream_internal.state, queue ruststream_internal.queue)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan
AS $$
DECLARE
	on_delete CONSTANT smallint := 8; -- TRIGGER_TYPE_DELETE
BEGIN
	IF row_security_active(queue.relation) THEN
		RETURN true;
	-- A drain prunes even if no pass is due.
	ELSIF queue.retention IS NULL OR state.is_work AND NOT ruststream_internal.prune_is_due(state.subscription_id) THEN
		RETURN false;
	END IF;
	RETURN EXISTS (SELECT FROM pg_trigger AS t
		WHERE t.tgrelid = ANY (ARRAY(SELECT unnest(ruststream_internal.tree(queue.relation))))
			AND t.tgtype & on_delete <> 0);
END $$;

/*
 * Poll before a time slice, at read committed.  Return the state with is_idle set if the slice has nothing to do, or
 * with the error of a cancel.  In any doubt, leave the decision to the slice, which also waits for locks and reports
 * errors.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.peek_before_slice(state ruststream_internal.state)
RETURNS ruststream_internal.state
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = '1 ms'
AS $$
DECLARE
	s ruststream_internal.subscription := (
		SELECT o FROM ruststream_internal.subscription AS o WHERE o.id = state.subscription_id);
	queue ruststream_internal.queue := ruststream_internal.queue_of(s.queue);
	due_at pg_catalog.timestamptz;
	error ruststream_internal.error;
BEGIN
	state.is_idle := false;
	-- Only a claim writes a trace, removes deleted rows from the cursor, and shows that a problem is fixed.
	IF s.id IS NULL OR state.step <> 'claim' OR state.traces
		OR (state.cursor).until IS NOT NULL OR ((state.cursor).lower_bound).id IS NOT NULL
		OR (state.cursor).returns <> '{}' OR ruststream_internal.recall(s.id, 'problem') IS NOT NULL
		OR ruststream_internal.has_refusals(s.id)
		OR NOT ruststream_internal.is_here(s.database, s.catalog, s.system_identifier)
		OR ruststream_internal.may_run_user_code(state, queue)
	THEN
		RETURN state;
	END IF;
	PERFORM ruststream_internal.check_caller(s.queue);
	EXECUTE format('SELECT p.due_at FROM ruststream_internal.peek_%s($1) AS p', s.id)
		INTO due_at USING coalesce(s.search_path, state.session_path);
	IF due_at <= clock_timestamp() THEN
		RETURN state;
	END IF;
	-- The answer counts only if peek_N is current.  Without a task, the caller still learns of a broken subscription.
	PERFORM ruststream_internal.handler_level(s, queue);
	IF ruststream_internal.open(s, queue, waits => false) THEN
		state.is_idle := true;
		state.has_claimed := true;
		state.limited_until := NULL;
		state.slow_claims := NULL;
	END IF;
	RETURN state;
EXCEPTION
	WHEN query_canceled THEN
		GET STACKED DIAGNOSTICS error.code = RETURNED_SQLSTATE, error.message = MESSAGE_TEXT;
		state.error := error;
		RETURN ruststream_internal.note_slow_claim(state, s);
	WHEN OTHERS OR assert_failure THEN
		RETURN state;
END $$;
