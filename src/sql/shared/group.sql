/*
 * Let the deferred statements of several tasks share a transaction, as if each task had its own.
 *
 * A worker outside the server begins a transaction.  In one round trip, it calls begin_group(), and continue_group()
 * after each statement.  In a second round trip, it calls continue_group('ack', ...), acks the tasks and commits.
 * After an error it rolls back, and the task that had the error commits alone.
 *
 * The worker has these duties too:
 *
 * - It sends each statement in the extended protocol, and none whose first word controls a transaction.  A cursor that
 *   makes COMMIT fail would not survive a reset, and declaring it again would cost more than the reset.
 * - It reuses a parsed statement only as a task's first, or after the step 'reuse'.  It parses each other one again,
 *   because literals and the types of parameters depend on the task's settings and temporary tables.
 * - It keeps a round trip small enough for the socket's buffer.  Otherwise a blocked worker could delay a statement
 *   beyond the time limit, and the server would not notice a disconnect behind the unread data.
 * - It disconnects if the first round trip takes too long, because a function can catch our timeout and continue.
 *
 * These functions run as their caller.  The setting ruststream_session.group holds the state of the group.
 */

/*
 * Return the initial mode of the database's deferrable constraints: 'deferred', 'immediate', 'mixed' or 'none'.  Omit
 * the plain edition's own trigger, which sets its mode itself.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.constraint_mode()
RETURNS text
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
BEGIN
	RETURN (
		SELECT CASE WHEN count(*) = 0 THEN 'none' WHEN bool_and(c.condeferred) THEN 'deferred'
			WHEN bool_or(c.condeferred) THEN 'mixed' ELSE 'immediate' END
		FROM pg_constraint AS c
		WHERE c.condeferrable AND c.connamespace <> 'ruststream_internal'::regnamespace);
END $$;

-- Return a hash of the settings that decide what a statement's text means.  A SET clause would hide the search path.
CREATE OR REPLACE FUNCTION ruststream_internal.parser_settings()
RETURNS bigint
LANGUAGE sql STABLE
RETURN pg_catalog.hashtextextended(pg_catalog.concat_ws(' ', CURRENT_USER,
	pg_catalog.current_setting('array_nulls'), pg_catalog.current_setting('backslash_quote'),
	pg_catalog.current_setting('client_encoding'), pg_catalog.current_setting('DateStyle'),
	pg_catalog.current_setting('IntervalStyle'), pg_catalog.current_setting('lc_monetary'),
	pg_catalog.current_setting('search_path'), pg_catalog.current_setting('standard_conforming_strings'),
	pg_catalog.current_setting('TimeZone'), pg_catalog.current_setting('timezone_abbreviations'),
	pg_catalog.current_setting('transform_null_equals'), pg_catalog.current_setting('xmloption')), 0);

/*
 * Begin a group of this many tasks, each of which has this timeout.  Omit the last argument.
 *
 * The tasks together lock rows in no order, so the group must give up before the application would detect a deadlock
 * with it.  So no statement starts after a quarter of deadlock_timeout, and none runs for longer than that.  The limit
 * is no lock_timeout, because EXCEPTION WHEN OTHERS catches that error.
 *
 * The end of a task fires its deferred triggers, which makes all constraints immediate.  SQL cannot give them their
 * initial modes again, unless all have the same one.
 * Errors: 0A000 no tasks can share a commit in this database.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.begin_group(
	tasks integer, timeout_ms integer, parser_settings bigint DEFAULT ruststream_internal.parser_settings())
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	deadlock_ms pg_catalog.float8 := 1000 * date_part('epoch', current_setting('deadlock_timeout')::interval);
	session_ms pg_catalog.float8 := 1000 * date_part('epoch', current_setting('statement_timeout')::interval);
	limit_ms pg_catalog.int4 := ceil(least(250, deadlock_ms / 4, timeout_ms, nullif(session_ms, 0)));
	mode pg_catalog.text := CASE WHEN tasks > 1 THEN ruststream_internal.constraint_mode() ELSE 'alone' END;
	now_ms pg_catalog.float8 := floor(1000 * date_part('epoch', clock_timestamp()));
BEGIN
	IF mode = 'mixed' THEN
		RAISE feature_not_supported USING
			MESSAGE = 'tasks cannot share a commit in this database',
			DETAIL = 'Some deferrable constraints are INITIALLY DEFERRED, and others are INITIALLY IMMEDIATE.',
			HINT = 'Give all deferrable constraints the same initial mode.';
	ELSIF tasks > 1 AND NOT current_setting('track_counts')::boolean THEN
		RAISE feature_not_supported USING
			MESSAGE = 'tasks cannot share a commit in this database',
			DETAIL = 'Without track_counts, the worker would not notice a constraint that a task creates.',
			HINT = 'Turn track_counts on.';
	END IF;
	PERFORM set_config('statement_timeout', limit_ms::text, true),
		set_config('ruststream_session.group', ARRAY[
			mode,
			limit_ms || 'ms',
			(now_ms + limit_ms)::bigint::text, -- the deadline of the statements
			(now_ms + deadlock_ms / 2)::bigint::text, -- the deadline for the start of the acks
			timeout_ms::text,
			current_setting('synchronous_commit'),
			(pg_stat_get_xact_tuples_inserted('pg_trigger'::regclass)
				+ pg_stat_get_xact_tuples_updated('pg_trigger'::regclass))::text,
			current_setting('client_connection_check_interval'),
			parser_settings::text]::text, true);
END $$;

/*
 * Check that the group may continue, and prepare the session for the next step.  "saved" is a result of
 * save_settings().  The steps are:
 *
 *   statement   another statement of the same task.  This needs no saved settings
 *   reuse       the same, but the statement may have been parsed for an earlier task
 *   task        end the task as its own transaction would.  Call this after the last task too
 *   ack         end the group, and limit the time of the acks
 *
 * There is no SET clause, because deferred triggers need the search path of their task.
 * Errors: those of deferred triggers, 57014 the group's time is over, 55000 or others if the task must commit alone.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.continue_group(step text, saved text[] DEFAULT NULL)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	state pg_catalog.text[] := pg_catalog.current_setting('ruststream_session.group');
	mode pg_catalog.text := state[1];
	time_limit pg_catalog.text := state[2];
	deadline_ms pg_catalog.float8 := state[3];
	-- The other items are read only if a step needs them.  See begin_group() for their order.
	ignored pg_catalog.text; -- an assignment costs less than PERFORM
BEGIN
	IF step OPERATOR(pg_catalog.=) 'ack' THEN
		-- The acks can wait for locks too, and a blocked worker sends them late.
		IF mode OPERATOR(pg_catalog.<>) 'alone' THEN
			IF pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) OPERATOR(pg_catalog.*) 1000
				OPERATOR(pg_catalog.>=) state[4]::pg_catalog.float8
			THEN
				RAISE query_canceled USING MESSAGE = 'the acks of a shared commit came too late';
			ELSIF mode OPERATOR(pg_catalog.<>) ruststream_internal.constraint_mode() THEN
				RAISE object_not_in_prerequisite_state USING MESSAGE = 'constraints changed during a shared commit';
			END IF;
		END IF;
		SET CONSTRAINTS ALL IMMEDIATE;
		ignored := ruststream_internal.reset_session(saved);
		PERFORM pg_catalog.set_config('lock_timeout', time_limit, true),
			pg_catalog.set_config('statement_timeout', state[5], true);
		RETURN;
	END IF;

	IF pg_catalog.current_setting('statement_timeout') OPERATOR(pg_catalog.<>) time_limit THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = 'a task that sets statement_timeout cannot share a commit';
	END IF;
	IF step OPERATOR(pg_catalog.=) 'task' THEN
		SET CONSTRAINTS ALL IMMEDIATE;
	END IF;
	-- If a statement or a trigger has caught our timeout, the deadline has passed too.
	IF pg_catalog.date_part('epoch', pg_catalog.clock_timestamp()) OPERATOR(pg_catalog.*) 1000
		OPERATOR(pg_catalog.>=) deadline_ms
	THEN
		RAISE query_canceled USING MESSAGE = 'the tasks of a shared commit took too long';
	ELSIF step OPERATOR(pg_catalog.=) 'statement' THEN
		RETURN;
	ELSIF step OPERATOR(pg_catalog.=) 'reuse' THEN
		IF ruststream_internal.parser_settings() OPERATOR(pg_catalog.<>) state[9]::pg_catalog.int8 THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = 'a task that changes the settings of the parser cannot reuse a statement';
		-- Most sessions have no temporary schema, and so need no query.
		ELSIF pg_catalog.pg_my_temp_schema() OPERATOR(pg_catalog.<>) 0 THEN
			PERFORM FROM pg_catalog.pg_depend AS d
			WHERE d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass
				AND d.refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema();
			IF FOUND THEN
				RAISE object_not_in_prerequisite_state USING
					MESSAGE = 'a task that has temporary objects cannot reuse a statement';
			END IF;
		END IF;
		RETURN;
	END IF;

	ignored := ruststream_internal.reset_session(saved OPERATOR(pg_catalog.||) ARRAY[
		['statement_timeout', time_limit],
		['client_connection_check_interval', state[8]],
		['ruststream_session.group', pg_catalog.current_setting('ruststream_session.group')]]);
	IF mode OPERATOR(pg_catalog.<>) 'alone' THEN
		-- A new constraint has had the group's mode instead of its own.  Each deferrable one has a trigger, and the
		-- counters also show the triggers of a temporary table that is gone.
		IF pg_catalog.pg_stat_get_xact_tuples_inserted('pg_catalog.pg_trigger'::pg_catalog.regclass)
			OPERATOR(pg_catalog.+)
			pg_catalog.pg_stat_get_xact_tuples_updated('pg_catalog.pg_trigger'::pg_catalog.regclass)
			OPERATOR(pg_catalog.<>) state[7]::pg_catalog.int8
		THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = 'a task that defines a trigger or a constraint cannot share a commit';
		-- The reset keeps a stronger level until the commit, so the next task would see it.
		ELSIF pg_catalog.current_setting('synchronous_commit') OPERATOR(pg_catalog.<>) state[6] THEN
			RAISE object_not_in_prerequisite_state USING
				MESSAGE = 'a task that raises synchronous_commit cannot share a commit';
		ELSIF mode OPERATOR(pg_catalog.=) 'deferred' THEN
			SET CONSTRAINTS ALL DEFERRED;
		END IF;
	END IF;
END $$;
