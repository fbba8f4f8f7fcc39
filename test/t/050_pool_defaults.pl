# With the default max_worker_processes, workers, heartbeats and autonomous sessions share five
# processes.  None of them may keep a process that it does not use while another one needs it.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('defaults', conf => 'max_worker_processes = 8');

sub ask
{
	my ($sql) = @_;
	return $node->safe_psql('postgres', $sql);
}

# ------------------------------------------------------------- autonomous sessions

# Three workers and their heartbeat leave one process for the autonomous calls of all three.
my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
ask(<<'SQL');
CREATE TABLE audit (id bigint PRIMARY KEY);
SELECT ruststream.create_queue('audited', form => 'lease');
CREATE FUNCTION audit(job audited) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	PERFORM ruststream.autonomous('INSERT INTO audit VALUES ($1)', job.id);
END $$;
SELECT ruststream.subscribe('audited', 'audited', 'audit', workers => 3, poll_interval => '1 h');
INSERT INTO audited (payload) SELECT '{}' FROM generate_series(1, 60);
SQL
wait_for($node, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'", 'three workers are busy', '3');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for_empty($node, 'audited');
is(ask('SELECT count(*), (SELECT count(*) FROM ruststream.failure) FROM audit'), '60|0',
	'each autonomous call has found a process');

# The only free process runs a statement that does not end.
$gate->query_safe('SELECT pg_advisory_lock(1); BEGIN; LOCK TABLE audit');
ask("INSERT INTO audited (payload) SELECT '{}' FROM generate_series(1, 3)");
wait_for($node, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'", 'three workers are busy again', '3');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream autonomous' AND wait_event = 'relation'",
	'an autonomous statement waits for a lock');
my (undef, undef, $error) = $node->psql('postgres', <<'SQL', on_error_stop => 0);
SET statement_timeout = '100 ms';
SELECT ruststream.autonomous('SELECT');
RESET statement_timeout;
SELECT ruststream.autonomous('SELECT');
SQL
like($error, qr/statement timeout.*no process is available/s, 'the wait for a process can be cancelled, and it ends');
$gate->query_safe('COMMIT');
wait_for_empty($node, 'audited');
ask("SELECT ruststream.unsubscribe('audited')");

$gate->quit;
$node->stop;

done_testing();
