# Another session deletes a schedule during a run, and may create a new one with the same name.
# The end of the old run must not settle the new schedule.

setup
{
	SET client_min_messages = error;
	CREATE SCHEMA rs_rescheduled;
	CREATE TABLE rs_rescheduled.answer AS SELECT 'ack' AS word;
	CREATE FUNCTION rs_rescheduled.run(at timestamptz) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock_shared(1);
		CASE (SELECT word FROM rs_rescheduled.answer)
			WHEN 'ack' THEN RETURN ruststream.ack();
			WHEN 'retry_after' THEN RETURN ruststream.retry_after('1 s');
			ELSE RAISE EXCEPTION 'the run fails';
		END CASE;
	END $$;
	CREATE PROCEDURE rs_rescheduled.plan() LANGUAGE sql AS $$
		SELECT ruststream.schedule('yearly', '@yearly', 'rs_rescheduled.run');
		SELECT ruststream.alter_subscription('yearly', workers => 0) $$;
	CALL rs_rescheduled.plan();
	UPDATE ruststream.schedule SET run_at = '-infinity';
	UPDATE ruststream.schedule SET run_at = date_trunc('year', now(), 'UTC'), due = '-infinity';
}

teardown
{
	SELECT FROM ruststream.schedules, ruststream.unschedule(name);
	DROP SCHEMA rs_rescheduled CASCADE;
}

session worker
setup { SET client_min_messages = error; }
step drain { CALL ruststream.drain('yearly'); }

session other
setup { SET client_min_messages = error; DO $$ BEGIN PERFORM pg_advisory_lock(1); END $$; }
step retry_after { UPDATE rs_rescheduled.answer SET word = 'retry_after'; }
step fail { UPDATE rs_rescheduled.answer SET word = 'fail'; }
step delete { DO $$ BEGIN PERFORM ruststream.unschedule('yearly'); END $$; }
step create { CALL rs_rescheduled.plan(); }
step release { DO $$ BEGIN PERFORM pg_advisory_unlock(1); END $$; }
step look
{
	SELECT next_time = date_trunc('year', now(), 'UTC') + interval '1 year' AS keeps_its_time, last_time, result, error, missed
	FROM ruststream.schedules;
}

permutation fail drain delete release look
permutation drain delete create release look
permutation retry_after drain delete create release look
permutation fail drain delete create release look
