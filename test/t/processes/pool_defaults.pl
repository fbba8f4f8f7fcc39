# With the default max_worker_processes, workers, heartbeats and autonomous sessions share five
# processes.  None of them may keep a process that it does not use while another one needs it.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('defaults', conf => 'max_worker_processes = 8');

sql_connects_to($node);

# ------------------------------------------------------------- autonomous sessions

# Three workers and their heartbeat leave one process for the autonomous calls of all three.
my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
sql(<<'SQL');
CREATE TABLE audit (id bigint PRIMARY KEY);
SELECT ruststream.create_queue('audited', form => 'lease', retention => '0');
CREATE FUNCTION audit(job audited) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	PERFORM ruststream.autonomous('INSERT INTO audit VALUES ($1)', job.id);
END $$;
SELECT ruststream.subscribe('audited', 'audited', 'audit', workers => 3, poll_interval => '1 h');
INSERT INTO audited (payload) SELECT '{}' FROM generate_series(1, 60);
SQL
wait_until($node, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'", '3');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_until_empty($node, 'audited');
is(sql('SELECT count(*), (SELECT count(*) FROM ruststream.failure) FROM audit'),
	'60|0', 'each autonomous call has found a process');

# The only free process runs a statement that does not end.
$gate->query_safe('SELECT pg_advisory_lock(1); BEGIN; LOCK TABLE audit');
sql("INSERT INTO audited (payload) SELECT '{}' FROM generate_series(1, 3)");
wait_until($node, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'", '3');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_until($node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream autonomous' AND wait_event = 'relation'"
);
my $autonomous = q{SELECT ruststream.autonomous('SELECT')};
like(
	($node->psql('postgres', "SET statement_timeout = '100 ms'; $autonomous"))[2],
	qr/statement timeout/,
	'the wait for a process can be cancelled');
like(($node->psql('postgres', $autonomous))[2], qr/no process is available/, 'the wait for a process ends');
$gate->query_safe('COMMIT');
wait_until_empty($node, 'audited');
sql("SELECT ruststream.unsubscribe('audited')");

# ---------------------------------------------------------------------- heartbeats

# There are more roles with lease queues than processes.  A handler ends only after the heartbeat
# has extended its lease.
my @roles = map { "r$_" } 1 .. 7;
sql(<<'SQL');
CREATE FUNCTION await_extension(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	WHILE NOT EXISTS (SELECT FROM ruststream.running_delivery
		WHERE pid = pg_backend_pid() AND lease_until > since + '1 s') LOOP
		PERFORM pg_sleep(0.05);
	END LOOP;
END $$;
SQL
sql(<<"SQL") for @roles;
CREATE ROLE $_ LOGIN;
CREATE SCHEMA $_ AUTHORIZATION $_;
SET SESSION AUTHORIZATION $_;
SELECT ruststream.create_queue('$_.jobs', form => 'lease', retention => '0');
SELECT ruststream.subscribe('$_', '$_.jobs', 'await_extension', lease => '1 s', poll_interval => '1 h');
SQL
for my $role (@roles)
{
	sql("INSERT INTO $role.jobs (payload) VALUES ('{}')");
	wait_for_empty($node, "$role.jobs", "$role gets a worker and a heartbeat") or die 'the handler does not end';
}
wait_for(
	$node,
	"SELECT string_agg(DISTINCT state, ', ') FROM ruststream.status",
	'no idle role waits for a process', 'ok');

# A role that has neither process drains a task that has woken no worker.
my $resting =
  sql(  "SELECT min(owner) FROM ruststream.stat_subscription WHERE owner NOT IN"
	  . " (SELECT usename FROM pg_stat_activity WHERE backend_type IN ('ruststream worker', 'ruststream heartbeat') AND usename IS NOT NULL)"
  );
sql("ALTER TABLE $resting.jobs DISABLE TRIGGER ALL; INSERT INTO $resting.jobs (payload) VALUES ('{}')");
$node->safe_psql(
	'postgres',
	"SET statement_timeout = '60 s'; CALL ruststream.drain('$resting')",
	extra_params => [ '-U', $resting ]);
wait_for_empty($node, "$resting.jobs", 'a drain gets a heartbeat, although its role has no worker');

$gate->quit;
$node->stop;

# The launchers of ruststream and of logical replication take both processes.
my $full = new_node('full', conf => 'max_worker_processes = 2');
$full->safe_psql('postgres', <<'SQL');
CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', retention => '0'), 'nothing'), ruststream.publish('jobs', '{}');
SQL
wait_for(
	$full,
	"SELECT state = 'no_slot' AND explanation LIKE '%supervisor%' FROM ruststream.status",
	'status says that no supervisor can start');
wait_for($full, "SELECT cause FROM ruststream.why('jobs', '1')", 'why says that no process is free', 'no_slot');
$full->append_conf('postgresql.conf', "max_worker_processes = 3\nruststream.max_workers = 1");
$full->restart;
wait_for_empty($full, 'jobs', 'the task is delivered after max_worker_processes was raised');

# The only worker always has another task, and the drain of another role needs a heartbeat.
$full->safe_psql('postgres', <<'SQL');
CREATE OR REPLACE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS $$ SELECT ruststream.publish('jobs', '{}'); SELECT pg_sleep(0.01) $$;
SELECT ruststream.publish('jobs', '{}');
CREATE ROLE drainer LOGIN;
CREATE SCHEMA drainer AUTHORIZATION drainer;
SET SESSION AUTHORIZATION drainer;
CREATE FUNCTION drainer.nothing(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease', retention => '0'), 'drainer.nothing', workers => 0), ruststream.publish('leased', '{}');
SQL
is(($full->psql('postgres', "CALL ruststream.drain('leased')", extra_params => [ '-U', 'drainer' ]))[2],
	'', 'a busy worker leaves its process to the heartbeat of a drain');
$full->stop;

done_testing();
