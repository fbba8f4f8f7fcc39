# In pg_stat_activity, the query of a busy worker is only as old as its delivery.  So a watchdog for long queries does
# not cancel short tasks.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('query_start', views => 1);
my $session = $node->open_session('postgres');

ask_uses(\$session);

# The first call of pass waits for the advisory lock 1, and the second for the lock 2.
ask(<<'SQL');
SET client_min_messages = error;
CREATE SEQUENCE calls;
CREATE FUNCTION pass() RETURNS void LANGUAGE sql AS $$ SELECT pg_advisory_xact_lock(nextval('calls')) $$;
CREATE FUNCTION one(task jsonb) RETURNS void LANGUAGE sql AS 'SELECT pass()';
CREATE PROCEDURE committing(task jsonb) LANGUAGE plpgsql AS 'BEGIN COMMIT; PERFORM pass(); END';
SQL

# Return a query for the sessions that wait for one of the locks.
sub waiting
{
	my ($columns, $lock) = @_;

	return "SELECT $columns FROM pg_stat_activity JOIN pg_locks USING (pid)
		WHERE locktype = 'advisory' AND objid = $lock AND NOT granted";
}

# The statements must give a worker two pieces of work, so that it is not idle in between.  An optional statement
# adds the second piece while the first one runs.  Return true if both pieces have shared a transaction.
sub check_query_start
{
	my ($name, $statements, $second) = @_;

	ask(q{SELECT pg_advisory_lock(1), pg_advisory_lock(2), setval('calls', 1, false)}, $statements);
	wait_until($node, waiting('true', 1));
	ask($second) if defined $second;
	my ($pid, $during_first) = split /\|/, ask(waiting('pid, clock_timestamp()', 1));
	ask('SELECT pg_advisory_unlock(1)');
	wait_until($node, waiting('true', 2));
	is(ask(waiting("pid, state, query_start > '$during_first'", 2)), "$pid|active|t", $name);
	my $shared = ask(waiting("xact_start < '$during_first'", 2));
	ask('SELECT pg_advisory_unlock(2)', 'SELECT ruststream.pause(name) FROM ruststream.subscriptions');
	wait_until($node,
		q{SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND state = 'active'});
	return $shared eq 't';
}

# Return the statements that create a queue with two tasks, and subscribe to it.
sub two_tasks
{
	my ($queue, $form, $arguments) = @_;

	return "SELECT ruststream.create_queue('$queue', form => '$form');
		CREATE FUNCTION batch(tasks $queue\[]) RETURNS void LANGUAGE sql AS 'SELECT pass()';
		SELECT ruststream.publish('$queue', '1') FROM generate_series(1, 2);
		SELECT ruststream.subscribe('$queue', '$queue', $arguments, workers => 1)";
}

check_query_start("the form $_", two_tasks("by_$_", $_, q{'one', deliveries_per_commit => 1})) for qw(row_lock lease);
ok( check_query_start(
		'a shared commit',
		two_tasks('shared', 'row_lock', q{'one', deliveries_per_commit => 2, max_commit_wait => '1 min'})),
	'and both deliveries have shared a transaction');
check_query_start('a procedure', two_tasks('apart', 'lease', q{'committing', transactional => false}));
check_query_start('a batch',
	two_tasks('batches', 'row_lock', q{'batch(batches[])', batch_size => 1, transactional => false}));
check_query_start(
	'the runs of a schedule',
	q{SELECT ruststream.schedule('often', '1 s', 'pass', catch_up => true);
	UPDATE ruststream.schedule SET run_at = run_at - interval '1 min', due = due - interval '1 min'});

# A run would give way after a short wait for a lock, and start again.
check_query_start(
	'the runs of on_change', q{
	CREATE TABLE item (id int PRIMARY KEY);
	CREATE FUNCTION changed(ids int[]) RETURNS void LANGUAGE sql SET lock_timeout = 0 AS 'SELECT pass()';
	INSERT INTO item VALUES (1);
	SELECT ruststream.on_change('item', 'changed', workers => 1)}, 'INSERT INTO item VALUES (2)');

# One step of pruning cannot delete that many rows.  Each step passes once, and must wait despite its lock_timeout.
check_query_start(
	'pruning', q{
	SELECT ruststream.create_queue('old', retention => '1 h');
	INSERT INTO old (payload, processed_at, outcome)
	SELECT '1', now() - interval '1 day', 'completed' FROM generate_series(1, 3000);
	CREATE FUNCTION deleted() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS $$
	BEGIN
		IF current_setting('test.passed', true) IS DISTINCT FROM 'yes' THEN
			PERFORM set_config('test.passed', 'yes', true), pass();
		END IF;
		RETURN NULL;
	END $$;
	CREATE TRIGGER deleted AFTER DELETE ON old FOR EACH ROW EXECUTE FUNCTION deleted();
	SELECT ruststream.subscribe('old', 'old', 'one', workers => 1)});

done_testing();
