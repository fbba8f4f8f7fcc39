# One session adds a definition while another deletes its parent.  Our tables have no foreign keys, so only our own
# locks keep a row from outliving its parent.

setup
{
	SET client_min_messages = error;
	CREATE TABLE jobs (id integer PRIMARY KEY, payload text);
	CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
	CREATE VIEW remaining AS
		SELECT (SELECT string_agg(name, ' ' ORDER BY name) FROM ruststream_internal.subscription) AS subscriptions,
			(SELECT count(*) FROM ruststream.schedule) AS runs;
	SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', delete_finished => true);
	-- With this trigger, detach_queue would take a lock on the table that keeps subscribe out.
	DROP TRIGGER IF EXISTS ruststream_wake ON jobs;
	SELECT FROM ruststream.schedule('yearly', '@yearly', 'tick'), ruststream.pause('yearly');
}

teardown
{
	SELECT FROM ruststream_internal.subscription, ruststream.unsubscribe(name);
	DROP VIEW remaining;
	DROP TABLE jobs;
	DROP FUNCTION tick;
}

session definer
setup { SET client_min_messages = error; BEGIN; }
step subscribe	{ SELECT FROM ruststream.subscribe('new', 'jobs', NULL); }
step run_now	{ SELECT FROM ruststream.run_now('yearly'); }
step schedule	{ SELECT FROM ruststream.schedule('new', '@yearly', 'tick'), ruststream.pause('new'); }
step defined	{ COMMIT; }

session deleter
setup { SET client_min_messages = error; BEGIN; }
step snapshot		{ SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT; }
step detach			{ SELECT FROM ruststream.detach_queue('jobs'); }
step unschedule		{ SELECT FROM ruststream.unschedule('yearly'); }
# The plain edition does not find this schedule.
step delete_new
{
	DO $$ BEGIN PERFORM ruststream.unschedule('new'); EXCEPTION WHEN serialization_failure OR undefined_object THEN END $$;
}
step deleted		{ COMMIT; }
step left			{ TABLE remaining; }

permutation subscribe detach defined deleted left
permutation detach subscribe deleted defined left
permutation run_now unschedule defined deleted left
permutation unschedule run_now deleted defined left

# An older snapshot does not show all rows that must be deleted.
permutation snapshot schedule defined delete_new deleted left
