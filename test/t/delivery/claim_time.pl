# A handler's now() is not before its task's due time, and no task is left waiting because of that.  In both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('claim_time', conf => 'log_statement = none');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

# A task's payload is the number of the tasks that follow it, one after the other.  Their delays range from 30 us to
# 4 ms, so that on any machine some come due between the start of a transaction and its claim.
sub define
{
	my ($queue_options, $options, $column) = @_;
	my ($name, $value) = $column ? (", $column", ", 'jobs'") : ('', '');

	sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS job, seen CASCADE;
CREATE TABLE seen (number serial, priority integer, was_due boolean);
SELECT ruststream.create_queue('job' $queue_options);
CREATE OR REPLACE FUNCTION add_task(followers integer, delay interval) RETURNS void LANGUAGE sql AS \$\$
	INSERT INTO job (payload, retry_after $name) VALUES (to_jsonb(followers), clock_timestamp() + delay $value) \$\$;
CREATE FUNCTION run(task job) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	INSERT INTO seen (priority, was_due) VALUES (task.priority, task.retry_after <= now());
	IF task.payload::integer > 0 THEN
		PERFORM add_task(task.payload::integer - 1, interval '30 us' * 2 ^ (7 * random()));
	END IF;
END \$\$;
SELECT ruststream.subscribe('jobs', 'job', 'run', poll_interval => '1 h', $options);
SQL
	return;
}

sub start_psql
{
	return IPC::Run::start([ 'psql', '-Xq', '-d', $node->connstr($database), '-c', $_[0] ], '>', '/dev/null');
}

sub wait_for_session { return wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE $_[0]") }

my $keys = ', partition_key => true';
my $order = "SELECT string_agg(priority::text, ' ' ORDER BY number), bool_and(was_due) FROM seen";
my %kinds = (
	'a simple queue' => [ '', '' ],
	'leases' => [ ", 'lease'", '' ],
	'advisory locks' => [ ", 'advisory_lock', lock_key => '{id}'", '' ],
	'FIFO groups' => [ ', groups => true, fifo => true', "on_error => 'retry_after',", 'group_name' ],
	'partition keys' => [ $keys, '', 'partition_key' ],
	'fair' => [ $keys, 'fair => true,', 'partition_key' ],
	'coalescing' => [ $keys, 'coalescing => true,', 'partition_key' ],
	'workers_per_key' => [ $keys, 'workers_per_key => 2,', 'partition_key' ]);

for my $edition ('extension', 'plain')
{
	my $has_workers = $edition eq 'extension';

	$database = $has_workers ? 'postgres' : 'plain';
	for my $kind (sort keys %kinds)
	{
		my ($queue_options, $options, $column) = @{ $kinds{$kind} };
		my $tasks = $has_workers ? 300 : 40;
		my $is_done = "SELECT count(*) = $tasks FROM seen";

		define($queue_options, "$options workers => 1", $column);
		sql("SELECT add_task($tasks - 1, '0')");
		if ($has_workers)
		{
			wait_for($node, $is_done, "$kind: no task waits for a poll");
		}
		else
		{
			sql(work_until($is_done));
		}
		is(sql('SELECT count(*) FROM seen WHERE NOT was_due'), 0, "$edition, $kind: each task is due for its handler");
	}

	# A drain returns when a claim finds nothing, so each claim must find the task that the previous handler has added.
	define('', 'workers => 0, deliveries_per_commit => 10');
	sql(<<'SQL');
CREATE OR REPLACE FUNCTION add_task(followers integer, delay interval) RETURNS void LANGUAGE sql AS $$
	INSERT INTO job (payload) VALUES (to_jsonb(followers)) $$;
DO $$ BEGIN PERFORM add_task(19, '0'); CALL ruststream.drain('jobs'); END $$;
SQL
	is(sql('SELECT count(*), bool_and(was_due) FROM seen'),
		'20|t', "$edition: a drain runs the tasks that its caller and its handlers have added");

	# The migration gets its lock after the first task, and adds a second one while the next claim waits.
	define('', 'workers => 0');
	my $gate = $node->open_session($database);
	ask($gate, "SELECT add_task(0, '0'), pg_advisory_lock(1), pg_advisory_lock(2)");
	my $drain = start_psql("CALL ruststream.drain('jobs')");
	wait_for_session("wait_event = 'advisory'");
	my $migration =
	  start_psql("LOCK job; SELECT pg_advisory_lock(2); INSERT INTO job (payload, priority) VALUES ('0', -1)");
	wait_for_session("wait_event = 'relation' AND query LIKE 'LOCK%'");
	ask($gate, 'SELECT pg_advisory_unlock(1)');
	wait_for_session("wait_event = 'relation' AND query LIKE 'CALL%'");
	ask($gate, 'SELECT pg_advisory_unlock(2)');
	$_->finish for $migration, $drain;
	is(sql($order), '0 -1|t', "$edition: a drain runs the task that came due while it waited for its table");

	is(ask($gate, "BEGIN; SELECT add_task(0, '0'); SELECT count(*) FROM ruststream.claim('jobs')"),
		1, "$edition: claim takes a task that its own transaction has published");
	ask($gate, 'ROLLBACK');
}

# The first handler adds an urgent task, which comes due 50 ms into the sleep.  Only the extension limits row locks.
$database = 'postgres';
define('', "workers => 0, rate_limit => 1, rate_period => '300 ms'");
sql(<<'SQL');
SELECT add_task(1, '0'), add_task(0, '0');
CREATE OR REPLACE FUNCTION add_task(followers integer, delay interval) RETURNS void LANGUAGE sql AS $$
	INSERT INTO job (payload, priority, retry_after) VALUES ('0', -1, now() + '50 ms') $$;
CALL ruststream.drain('jobs');
SQL
is(sql($order), '0 -1 0|t', 'after a wait for rate_limit, a drain first runs a new urgent task');

done_testing();
