# Race conditions.  A process is stopped at a failure point, and continues after another process has
# changed something.
use strict;
use warnings;

use FindBin;
use IPC::Run;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use RuststreamCrash;
use PostgreSQL::Test::Utils;
use Test::More;

my $crash = RuststreamCrash->new('races');
my $node = $crash->node;

# Stop all processes that reach this point from now on.  When a new session has the setting, the postmaster has also
# signalled all other processes.
sub stop_at
{
	my ($failpoint) = @_;

	$crash->set_failpoint($failpoint, $crash->postmaster_pid);
	$crash->poll(
		"$failpoint to be set",
		sub {
			return $node->safe_psql('postgres', 'SHOW ruststream.failpoint') eq $failpoint;
		});
	return;
}

sub is_stopped
{
	my ($pid) = @_;
	return slurp_file("/proc/$pid/stat") =~ /\) T /;
}

# Return the pid of the only worker, when it is idle.
sub idle_worker
{
	my $idle = "FROM ruststream.stat_worker WHERE state = 'idle'";

	wait_until($node, "SELECT count(*) = 1 $idle");
	return $node->safe_psql('postgres', "SELECT pid $idle");
}

# --------------------------------------------------- a worker exits while it is woken

$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', poll_interval => '1 h');
SQL
{
	my $worker = idle_worker();
	my $watcher = $node->background_psql('postgres');
	my ($publisher, $publisher_pid, $postmaster, $before, $answer);

	# The reload wakes the worker, and a publisher reaches the point only if the worker is idle again.
	$before = $watcher->query_safe('SELECT clock_timestamp()');
	stop_at('before_wake:1:stop');
	poll_until($node, "SELECT state = 'idle' AND state_change > '$before' FROM pg_stat_activity WHERE pid = $worker")
	  or die 'the worker is not idle after the reload';
	$publisher = $node->background_psql('postgres');
	$publisher_pid = $publisher->query_safe('SELECT pg_backend_pid()');
	$publisher->query_until(qr/publishes/, "\\echo publishes\nINSERT INTO jobs (payload) VALUES ('{}');\n");
	$crash->poll('the publisher to stop', sub { return is_stopped($publisher_pid) });

	# While the postmaster is stopped, a new worker has a slot but no process.
	$postmaster = $crash->postmaster_pid;
	$before = $watcher->query_safe('SELECT clock_timestamp()');
	kill 'STOP', $postmaster;
	kill 'TERM', $worker;
	$crash->poll(
		'the launcher to give the slot to the next worker',
		sub {
			return $watcher->query_safe("SELECT NOT EXISTS (SELECT FROM ruststream.stat_worker) AND state = 'idle'"
				  . " AND state_change > '$before' FROM pg_stat_activity WHERE backend_type = 'ruststream launcher'")
			  eq 't';
		});
	kill 'CONT', $publisher_pid;
	$answer = eval { $publisher->query_safe('SELECT 1') };
	kill 'CONT', $postmaster;
	is($answer, '1', 'a publisher can wake a worker that has just exited');
	wait_for_empty($node, 'jobs', 'another worker delivers the task');
	$_->quit foreach ($publisher, $watcher);
	$crash->end_kills;
}

# ----------------------------------------- a cancel between a commit and its report

# At this point, the failures are already settled.  Each must be recorded and counted once.
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('failing', retention => '0');
CREATE FUNCTION fail(job failing) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
SQL
my $zeros = '';
foreach my $case (
	[ 'alone', 'one failure', 1, 1 ],
	[ 'sharing', 'failures that share a commit', 3, 1 ],
	[ 'drained', 'a failure of a drain', 1, 0 ])
{
	my ($name, $what, $tasks, $workers) = @$case;
	my ($pid, $drain);

	$node->safe_psql('postgres', "INSERT INTO failing (payload) SELECT '{}' FROM generate_series(1, $tasks)");
	# A worker stops again only if the setting has changed, and it may miss the reset between two
	# cases.  So each case writes the number 1 differently.
	stop_at("after_commit:${zeros}1:stop");
	$zeros .= '0';
	$node->safe_psql('postgres',
			"SELECT ruststream.subscribe('$name', 'failing', 'fail', workers => $workers,"
		  . " retry_delay => '1 h', poll_interval => '1 h', deliveries_per_commit => 3, max_commit_wait => '60 s')");
	if ($workers == 0)
	{
		$drain = $node->background_psql('postgres', on_error_stop => 0);
		$drain->query_until(qr/drains/, "\\echo drains\nCALL ruststream.drain('$name');\n");
	}
	$crash->poll(
		'a delivery to be committed',
		sub {
			$pid =
			  $node->safe_psql('postgres', "SELECT pid FROM ruststream.running_delivery WHERE subscription = '$name'");
			return $pid ne '' && is_stopped($pid);
		});
	kill 'INT', $pid;
	kill 'CONT', $pid;
	wait_for(
		$node,
		"SELECT deliveries >= $tasks FROM ruststream.stat_subscription WHERE subscription = '$name'",
		"$what: all deliveries are counted");
	$drain->query('SELECT 1') if defined $drain;
	is( $node->safe_psql(
			'postgres',
			'SELECT count(*), count(DISTINCT f.id), (SELECT concat_ws(\' \', s.deliveries, s.failed)'
			  . " FROM ruststream.stat_subscription AS s WHERE s.subscription = '$name')"
			  . " FROM ruststream.failure AS f WHERE f.subscription = '$name'"),
		"$tasks|$tasks|$tasks $tasks",
		"$what: each failure is recorded and counted once, although it was cancelled before its report");
	$drain->quit if defined $drain;
	$crash->end_kills;
	$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('$name'); DELETE FROM failing");
}

# ----------------------------------------------- a pause, or workers => 0, during a claim

# A policy makes the claim wait until the call that stops the workers has returned.
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE SCHEMA app AUTHORIZATION app');
foreach my $form (qw(row_lock lease advisory_lock))
{
	my $key = $form eq 'advisory_lock' ? q{'slow-{id}'} : 'NULL';
	my $workers = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND usename = 'app'";

	$node->safe_psql('postgres', <<"SQL", extra_params => [ '-U', 'app' ]);
SELECT ruststream.create_queue('$form', form => '$form', lock_key => $key, retention => '0');
CREATE POLICY slow ON $form USING (pg_advisory_xact_lock_shared(1)::text = '');
ALTER TABLE $form ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE FUNCTION handle_$form(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('$form', '$form', 'handle_$form', workers => 0);
SQL
	foreach my $stop ("pause('$form')", "alter_subscription('$form', workers => 0)")
	{
		my $gate = $node->background_psql('postgres');
		my $start = "SELECT ruststream.resume('$form'), ruststream.alter_subscription('$form', workers => 1)";

		$gate->query_safe('SELECT pg_advisory_lock(1)');
		$node->safe_psql('postgres', "INSERT INTO app.$form (payload) VALUES ('{}'); $start");
		wait_until($node, "SELECT count(*) = 1 $workers AND wait_event = 'advisory'");
		$node->safe_psql('postgres', "SELECT ruststream.$stop");
		$gate->quit;
		wait_for($node, "SELECT count(*) = 0 $workers", "$stop: the worker exits");
		is($node->safe_psql('postgres', "SELECT attempt FROM app.$form"),
			'1', "$stop: the claim has started no delivery");
		$node->safe_psql('postgres', $start);
		wait_for_empty($node, "app.$form", "$stop: the task is delivered afterwards");
		$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('$form', workers => 0)");
		wait_until($node, "SELECT count(*) = 0 $workers");
	}
	$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('$form')");
}

# ------------------------------------------------------ more draining sessions than slots

$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('leased', form => 'lease', retention => '0');
CREATE FUNCTION wait_at_gate(job leased) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(1)';
SELECT ruststream.subscribe('leased', 'leased', 'wait_at_gate', workers => 0);
INSERT INTO leased (payload) SELECT '{}' FROM generate_series(1, 33);
SQL
{
	my $script = PostgreSQL::Test::Utils::tempdir() . '/drain.sql';
	my $gate = $node->background_psql('postgres');
	my ($output, @pids) = ('');
	my $drains;

	append_to_file($script, "CALL ruststream.drain('leased');\n");
	$gate->query_safe('SELECT pg_advisory_lock(1)');
	stop_at('drain_checked:1:stop');
	$drains = IPC::Run::start(
		[ 'pgbench', '-n', '-c', 25, '-t', 1, '-f', $script, '-h', $node->host, '-p', $node->port, 'postgres' ],
		'>&', \$output);
	$crash->poll(
		'all sessions to be about to drain',
		sub {
			@pids = split /\n/,
			  $node->safe_psql('postgres',
				"SELECT pid FROM pg_stat_activity WHERE query LIKE 'CALL%' AND state = 'active'");
			return 25 == grep { is_stopped($_) } @pids;
		});
	kill 'CONT', @pids;
	wait_until($node, 'SELECT count(*) FROM ruststream.running_delivery', '24');
	$node->wait_for_log(qr/too many sessions are draining/);
	$gate->query_safe('SELECT pg_advisory_unlock(1)');
	$drains->finish;
	is(() = $output =~ /too many sessions are draining/g, 1, 'the last session is refused');
	wait_for_empty($node, 'leased', 'every task is delivered');
	$gate->quit;
	$crash->end_kills;
}

$node->stop;
done_testing();
