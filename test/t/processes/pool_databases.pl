# With the default settings, one role has three workers for all its databases.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(any);
use RuststreamTest;
use Test::More;

my $node = new_node('databases', views => 1, conf => 'max_worker_processes = 8');
my @databases = qw(postgres second third);

for my $database (@databases[ 1, 2 ])
{
	$node->safe_psql('postgres', "CREATE DATABASE $database");
	$node->safe_psql($database, 'CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE');
}

# ----------------------------------------------------------------------- evictions

$node->safe_psql($_, <<'SQL') for @databases;
CREATE TABLE done (pid int, took interval);
CREATE FUNCTION handle(seconds jsonb) RETURNS void LANGUAGE sql AS $$
	SELECT pg_sleep(seconds::float);
	INSERT INTO done VALUES (pg_backend_pid(), clock_timestamp() - now());
$$;
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs'), 'handle', workers => 3, max_commit_wait => '0', poll_interval => '1 h');
SQL

# Each commit has more work than one worker does before the launcher wants to start another.
for my $database ((@databases) x 10)
{
	$node->safe_psql($database, "INSERT INTO jobs (payload) SELECT '0.02' FROM generate_series(1, 4)");
	wait_until_empty($node, 'jobs', $database);
}
my ($processes, $slow) = (0, 0);
for my $database (@databases)
{
	$processes += $node->safe_psql($database, 'SELECT count(DISTINCT pid) FROM done');
	$slow += $node->safe_psql($database, "SELECT count(*) FROM done WHERE took > '80 ms'");
}
# On a busy machine, a slow delivery rightly evicts a worker, which then has to start again.
cmp_ok($processes, '<=', 10 + 2 * $slow, 'short work does not evict the workers of other databases');

# Let each database have one worker.  Then run a slow task, and return true if all three are still there.
sub keeps_workers
{
	my $workers = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker'";

	for (1 .. 20)
	{
		last if $node->safe_psql('postgres', "SELECT count(DISTINCT datname) $workers AND state = 'idle'") == 3;
		for my $database (@databases)
		{
			$node->safe_psql($database, "INSERT INTO jobs (payload) VALUES ('0')");
			wait_until_empty($node, 'jobs', $database);
		}
	}
	my $began = $node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('0.35') RETURNING now()");
	wait_until_empty($node, 'jobs');
	return $node->safe_psql('postgres', "SELECT count(*) $workers AND backend_start < '$began'") == 3;
}

# A stall of the machine can rightly evict a worker, so one of several tries is enough.
ok((any { keeps_workers() } 1 .. 5), 'a slow task evicts no worker to look for a second one');
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.alter_subscription('jobs', workers => 1);
SELECT ruststream.subscribe('polled', ruststream.create_queue('polled'), 'handle', poll_interval => '100 ms');
SQL
ok((any { keeps_workers() } 1 .. 5), 'nor does the poll of another subscription');
$node->safe_psql('postgres',
	"SELECT ruststream.unsubscribe('polled'), ruststream.alter_subscription('jobs', workers => 3)");

$node->safe_psql('postgres', <<'SQL');
TRUNCATE done;
CREATE FUNCTION endless(jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO done SELECT pg_backend_pid() EXCEPT SELECT pid FROM done;
	INSERT INTO jobs (payload) SELECT '0' FROM done HAVING count(*) < 2;
$$;
SELECT ruststream.alter_subscription('jobs', handler => 'endless');
INSERT INTO jobs (payload) SELECT '0' FROM generate_series(1, 10);
SQL
wait_for_empty($node, 'jobs', 'a backlog of short tasks gets the slot of an idle worker');

# -------------------------------------------------------------- a worker for tasks

# The functions wait without a lock, because a run would back off from one.
$node->safe_psql($_, <<'SQL') for @databases[ 0, 1 ];
CREATE TABLE closed AS SELECT;
CREATE TABLE fact (id int PRIMARY KEY);
CREATE FUNCTION slow() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	WHILE EXISTS (SELECT FROM public.closed) LOOP
		PERFORM pg_sleep(0.05);
	END LOOP;
END $$;
CREATE FUNCTION heavy(id int) RETURNS int IMMUTABLE STRICT LANGUAGE plpgsql AS 'BEGIN PERFORM public.slow(); RETURN id; END';
CREATE MATERIALIZED VIEW report AS SELECT id, heavy(id) FROM fact;
SELECT ruststream.derive('report'), ruststream.schedule('yearly', '0 0 1 1 *', 'slow');
SELECT ruststream.alter_subscription('yearly', poll_interval => '1 s');
CALL ruststream.wait_for();
SQL
my $slow_workers = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
my $start_both = "INSERT INTO fact VALUES (1); SELECT ruststream.run_now('yearly')";

$node->safe_psql('postgres', $start_both);
wait_until($node, $slow_workers, '2');
$node->safe_psql('second', $start_both);
wait_for(
	$node,
	"SELECT count(*) FROM ruststream.status WHERE state = 'no_slot' AND explanation ~ 'busy or reserved'",
	'a run and a schedule wait for two others',
	'2', 'second');

for my $database (@databases)
{
	$node->safe_psql($database, "INSERT INTO jobs (payload) VALUES ('0')");
	wait_for_empty($node, 'jobs', "$database: they leave a worker for a task", $database);
}

$node->safe_psql($_, "SELECT ruststream.pause('jobs')") for @databases;
wait_for($node, $slow_workers, 'without a queue, they use all workers', '3');
$node->safe_psql('postgres', "SELECT ruststream.resume('jobs')");
$node->safe_psql($_, 'DELETE FROM closed') for @databases[ 0, 1 ];
wait_for($node, 'SELECT count(*) FROM report', 'the waiting run follows', '1', 'second');

# These schedules are always due, so their workers always want the next permit.
$node->safe_psql('postgres', <<'SQL');
CREATE FUNCTION again() RETURNS ruststream.outcome LANGUAGE sql AS $$ SELECT ruststream.retry_after('0') FROM pg_sleep(0.05) $$;
BEGIN;
SELECT ruststream.schedule('again' || n, '0 0 1 1 *', 'again', max_attempts => 100000) FROM generate_series(1, 3) AS n;
UPDATE ruststream.schedule SET due = now(), run_at = now() WHERE id ~ '^again';
COMMIT;
SQL
wait_until($node, $slow_workers, '2');
$node->safe_psql('second', 'INSERT INTO fact VALUES (2)');
wait_for($node, 'SELECT count(*) FROM report', 'the databases take turns', '2', 'second');

# With this idle_timeout, a poll is overdue after a second.  The UPDATE wakes no worker.
$node->safe_psql('postgres', <<'SQL');
ALTER SYSTEM SET ruststream.idle_timeout = '100 ms';
SELECT pg_reload_conf();
INSERT INTO closed DEFAULT VALUES;
INSERT INTO fact VALUES (2);
SELECT ruststream.run_now('yearly');
SQL
wait_until($node, "$slow_workers AND application_name ~ 'report|yearly'", '2');
$node->safe_psql('second', "UPDATE ruststream.schedule SET due = now(), run_at = now() WHERE id = 'yearly'");
wait_for(
	$node,
	"SELECT state FROM ruststream.status WHERE subscription = 'yearly'",
	'work that only a poll finds asks for a permit',
	'no_slot', 'second');
$node->safe_psql('postgres', 'DELETE FROM closed');
wait_for(
	$node,
	"SELECT due > now() FROM ruststream.schedule WHERE id = 'yearly'",
	'.. and gets its turn',
	't', 'second');

$node->stop;
done_testing();
