# Workers on a Galera cluster of two nodes.  A commit on one node aborts each transaction of the other node that has
# locked the same row.  The aborted session gets error 1213 at its next command, whichever that is.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish has_ended eventually);
use CountingProxy;
use File::Temp;
use Galera;
use Test::More;

my ($home, $other) = Galera::start_cluster();    # the workers use the first node
my $url = $home->url;

# Run statements on a node, after it has applied all commits of the other node.
sub on { return $_[0]->sql("SET wsrep_sync_wait = 15; $_[1]"); }
sub aborts { return (split ' ', $home->sql("SHOW STATUS LIKE 'wsrep_local_bf_aborts'"))[1]; }

is($home->sql("SHOW STATUS LIKE 'wsrep_cluster_size'"), 'wsrep_cluster_size 2', 'the cluster has two nodes');
must('install', $url);
on($home, <<'SQL');
CREATE TABLE stock (id INT PRIMARY KEY, n INT NOT NULL DEFAULT 0, touched INT NOT NULL DEFAULT 0);
INSERT INTO stock (id) VALUES (1);
CREATE TABLE gate (id INT PRIMARY KEY);
INSERT INTO gate VALUES (1), (2);
ALTER TABLE ruststream_worker ADD touched INT NOT NULL DEFAULT 0
SQL

my $COUNT = 'UPDATE stock SET n = n + 1';
my $FAILS_ONCE = 'INSERT INTO stock (id) SELECT 1 FROM DUAL WHERE :attempt = 1';

sub new_queue
{
	my ($form, @options) = @_;

	on($home, 'DROP TABLE IF EXISTS jobs; DELETE FROM ruststream_subscription; DELETE FROM ruststream_queue');
	on($home,
			'CREATE TABLE jobs (id BIGINT PRIMARY KEY, attempt INT, retry_after DATETIME(6) NOT NULL DEFAULT 20000101,'
		  . ' locked_until DATETIME, processed_at DATETIME(6), outcome VARCHAR(20), touched INT NOT NULL DEFAULT 0)');
	must(
		'attach', $url,
		qw(jobs --id id --attempt attempt --retry-after retry_after --processed-at processed_at --outcome outcome),
		qw(--create-index --no-guard),
		$form eq 'lease' ? qw(--locked-until locked_until) : ());
	must('subscribe', $url, qw(s jobs --retry-delay 1ms --poll-interval 20ms), @options);
	return;
}

sub new_tasks
{
	my ($count) = @_;

	on($home,
			'DELETE FROM jobs; DELETE FROM ruststream_failure; UPDATE stock SET n = 0, touched = touched + 1;'
		  . "UPDATE ruststream_subscription SET paused = 0; INSERT INTO jobs (id) SELECT seq FROM seq_1_to_$count");
	return;
}

# Describe the result of the deliveries, as the other node sees it.
sub result
{
	return on($other, <<'SQL');
SELECT SUM(outcome <=> 'completed'), 'completed,', (SELECT n FROM stock), 'effects,',
	(SELECT COUNT(*) FROM ruststream_failure WHERE `sqlstate` <> '23000'), 'other failures,',
	(SELECT paused FROM ruststream_subscription), 'paused' FROM jobs
SQL
}

sub success { return "$_[0] completed, $_[0] effects, 0 other failures, 0 paused"; }

# Update all rows of these tables on the other node, and wait until the workers' node has applied that.  The proxy's
# process calls this too, so it must not use the shells of MysqlServer.
sub conflict
{
	my $updates = join '', map { "UPDATE $_ SET touched = touched + 1;" } @_;

	system($other->client('app', '-e', "SET wsrep_sync_wait = 15; $updates")) == 0 or die "$updates has failed\n";
	system($home->client('-e', 'SET wsrep_sync_wait = 15; DO 0; BEGIN; COMMIT')) == 0 or die "the wait has failed\n";
	return;
}

# ---------------------------------------------------------------- savepoints

for my $form (qw(row_lock lease))
{
	for my $case (
		[ 'an error', "$COUNT; INSERT INTO stock (id) VALUES (1)" ],
		[ 'discard', "$COUNT; SET \@ruststream_outcome = 'discard'" ],
		[ "the handler's savepoint", "SELECT n FROM stock; SAVEPOINT own; $COUNT; ROLLBACK TO own" ])
	{
		new_queue($form, qw(--max-attempts 1 --handler), $case->[1]);
		new_tasks(2);
		run('work', $url, '--drain');
		is(on($_->[1], 'SELECT COUNT(outcome), (SELECT n FROM stock) FROM jobs'),
			'2 0', "$form: $case->[0] undoes the write on $_->[0]")
		  for [ "the workers' node", $home ], [ 'the other node', $other ];
	}
}

# ------------------------------------------------- a conflict at each command

# Deliver the tasks again and again, each time with a conflict before another of the worker's commands.
sub conflict_at_each_command
{
	my ($parameters, $tasks) = @_;
	my $aborts = aborts();
	my @wrong;

	for (my $position = 1;; $position++)
	{
		my $hit = File::Temp->new;
		my $count = 0;
		my $proxy = CountingProxy->new(
			$home,
			before => sub {
				# No transaction holds a lock before the first claim.
				return if $count == 0 && $_[0] !~ /FOR UPDATE/;
				return if ++$count != $position;
				conflict(qw(stock jobs ruststream_worker));
				syswrite $hit, $_[0];
			});

		new_tasks($tasks);
		my ($code, undef, $log) = run('work', $proxy->url . $parameters, '--drain');
		my $command = ClientTest::contents("$hit") or last;
		my $result = result();

		push @wrong, sprintf("before %.60s: status %d, %s\n%s", $command, $code, $result, $log)
		  if $code != 0 || $result ne success($tasks);
	}
	is(join("\n", @wrong), '', 'each task completes with one effect, and no conflict counts as a failure');
	cmp_ok(aborts() - $aborts, '>=', 5, '.. although the conflicts have aborted transactions');
	return;
}

# This handler needs a mark, and its temporary table must be dropped before the ack.
$home->sql("DELIMITER //\nCREATE PROCEDURE hides () BEGIN CREATE TEMPORARY TABLE jobs (id INT); $COUNT; END//");
for my $form (qw(row_lock lease))
{
	for my $case (
		[ 'a procedure', '', 1, '--handler', 'CALL hides()' ],
		[ 'a handler', '', 1, '--handler', $COUNT ],
		[ 'a handler without pipelining', '&pipeline=off', 1, '--handler', $COUNT ],
		# A drain would not wait for a retry with a backoff, however short.
		[ 'a handler that fails once', '', 1, qw(--on-error retry --handler), "$COUNT; $FAILS_ONCE" ],
		[
			'a batch', '', 2,
			qw(--batch-size 2 --transactional off --handler),
			'UPDATE stock SET n = n + JSON_LENGTH(:payload)'
		])
	{
		my ($name, $parameters, $tasks, @options) = @$case;

		subtest "$form: $name, with a conflict at each command" => sub {
			new_queue($form, @options);
			conflict_at_each_command($parameters, $tasks);
		};
	}
}

# --------------------------------------------------- renewals and heartbeats

# These statements commit by themselves, so a trigger keeps them at gate 2, while the handler waits at gate 1.
for my $case ([ 'a renewal', 'jobs' ], [ 'a heartbeat', 'ruststream_worker' ])
{
	my ($name, $table) = @$case;

	subtest "a conflict at $name" => sub {
		my @gates = map { $home->session } 1, 2;
		my $waiting = "SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'";

		new_queue('lease', qw(--lease 2s --handler), "SELECT id FROM gate WHERE id = 1 FOR UPDATE; $COUNT");
		new_tasks(1);
		on($home,
				"CREATE TRIGGER hold AFTER UPDATE ON $table FOR EACH ROW"
			  . ' SELECT id INTO @gate FROM gate WHERE id = 2 FOR UPDATE');
		$gates[0]->do('BEGIN; SELECT id FROM gate WHERE id = 1 FOR UPDATE');
		my $worker = start({}, 'work', $url);
		$home->wait_for($waiting, 1);
		$gates[1]->do('BEGIN; SELECT id FROM gate WHERE id = 2 FOR UPDATE');
		$home->wait_for($waiting, 2);
		my $aborts = aborts();
		conflict($table);
		cmp_ok(aborts(), '>', $aborts, 'the conflict aborts the statement');
		$_->do('ROLLBACK') for reverse @gates;
		$home->wait_for('SELECT COUNT(outcome) FROM jobs', 1);
		kill 'TERM', $worker->{pid};
		is((finish($worker))[0], 0, '.. but the worker continues');
		is(result(), success(1), '.. and the task completes with one effect');
		on($home, 'DROP TRIGGER hold');
	};
}

# ---------------------------------------------------------------- both nodes

for my $form (qw(row_lock lease))
{
	subtest "$form: the application writes the handlers' row on both nodes" => sub {
		my @sessions = map { $_->session } $home, $other;

		new_queue($form, qw(--workers 2 --max-attempts 100 --handler), $COUNT);
		new_tasks(200);
		my $worker = start({}, 'work', $url, '--drain');
		eventually
		{
			$_->do('UPDATE stock SET touched = touched + 1') for (@sessions) x 5;
			has_ended($worker);
		};
		is((finish($worker))[0], 0, 'the workers finish');
		# The tenth consecutive conflict of a task is an ordinary failure.
		on($home, "DELETE FROM ruststream_failure WHERE `sqlstate` = '40001'");
		is(result(), success(200), '.. and each task has one effect');
	};
}

done_testing();
