# With the default settings, one role has three workers for all its databases.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use RuststreamTest;
use Test::More;

my $node = new_node('databases', conf => 'max_worker_processes = 8');
my @databases = qw(postgres second third);

for my $database (@databases[ 1, 2 ])
{
	$node->safe_psql('postgres', "CREATE DATABASE $database");
	$node->safe_psql($database, 'CREATE EXTENSION IF NOT EXISTS ruststream');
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

$node->stop;
done_testing();
