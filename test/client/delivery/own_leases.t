# A process does not claim a task that one of its workers still runs, although the task's lease has expired.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp qw(tempdir);
use IO::Socket::INET;
use Test::More;

my $PAST = q{'2001-01-01 00:00:00'};

# Each case has the options of its queue and its subscription, and the column in which tasks 1 and 2 have the same value.
my @CASES = (
	[ 'single', [], [] ],
	[ 'batch', [], [qw(--batch-size 5)] ],
	[ 'keyed', ['--partition-key'], [], 'partition_key' ],
	[ 'bundled', ['--partition-key'], [qw(--coalescing --create-index)], 'partition_key' ],
	[ 'fifo', [qw(--groups --fifo)], [qw(--group a --on-error retry_after)], 'group_name' ]);

# Wait until two further searches have found a row, so that one has finished, or until task 1 or 2 was claimed.
sub await_claim
{
	my ($worker, $sql, $queue) = @_;

	return eventually
	{
		ClientTest::contents("$worker->{files}.out") =~ /(?:CLAIM [1-9].*?){3}/s
		  || $sql->("SELECT SUM(attempt - 1) FROM $queue WHERE id < 3") > 1
	};
}

on_each_engine
{
	my ($url, $sql) = @_;

	for my $case (@CASES)
	{
		my ($name, $of_queue, $of_subscription, $column) = @$case;
		my $place = tempdir(CLEANUP => 1);
		my $insert = sub {
			my ($id, $value, $priority) = @_;
			return "INSERT INTO $name (id, payload) VALUES ($id, '{}');" if !$column;
			return "INSERT INTO $name (id, payload, $column, priority) VALUES ($id, '{}', '$value', $priority);";
		};

		must('create-queue', $url, $name, qw(--form lease), @$of_queue);
		# Only the first call waits.
		must(
			'subscribe',
			$url,
			$name,
			$name,
			@$of_subscription,
			qw(--workers 2 --poll-interval 100ms --lease 1h --exec),
			"mkdir $place/first 2>/dev/null || exit 0; while [ -e $place/first ] && [ ! -e $place/go ]; do sleep 0.05; done"
		);
		$sql->($insert->(1, 'a', 0));
		my $worker = start({}, 'work', $url, $name, '--trace');
		appears("$place/first");

		# Task 2 is more urgent, so claims find it before the running task.
		my $token = $sql->("SELECT locked_until FROM $name");
		$sql->(($column ? $insert->(2, 'a', -1) : '') . "UPDATE $name SET locked_until = $PAST WHERE id = 1");
		await_claim($worker, $sql, $name);
		like(ClientTest::contents("$worker->{files}.err"), qr/claims skip a running task/, "$name: the log explains it")
		  if !$column;
		if ($name ne 'fifo')
		{
			$sql->($insert->(3, 'b', 0));
			ok(eventually { $sql->("SELECT outcome FROM $name WHERE id = 3") eq 'completed' },
				"$name: other tasks run");
		}
		is( $sql->("SELECT attempt FROM $name WHERE id < 3 AND processed_at IS NULL ORDER BY id"),
			$column ? "2\n1" : 2,
			"$name: the running task is neither claimed again nor overtaken");

		$sql->("UPDATE $name SET locked_until = '$token' WHERE id = 1 AND locked_until = $PAST");
		mkdir "$place/go" or die "mkdir: $!";
		eventually { $sql->("SELECT COUNT(*) FROM $name WHERE processed_at IS NULL") == 0 };
		kill 'TERM', $worker->{pid};
		finish($worker);
		is($sql->("SELECT COUNT(*) FROM $name WHERE attempt <> 2 OR outcome <> 'completed'"),
			0, '.. and each task completes in its first attempt');
	}

	# The groups have the names of their subscriptions.  The task of "east" runs until that of "west" has completed.
	my $place = tempdir(CLEANUP => 1);
	must('create-queue', $url, qw(lanes --form lease --groups --fifo));
	must(
		'subscribe', $url,
		qw(east lanes --on-error retry --exec),
		"mkdir $place/east; while [ -e $place/east ]; do sleep 0.05; done");
	must('subscribe', $url, qw(west lanes --on-error retry --poll-interval 100ms --exec true));
	must('publish', $url, qw(lanes {} --group east));
	my $both = start({}, 'work', $url, qw(east west));
	appears("$place/east");
	must('publish', $url, qw(lanes {} --group west));
	ok(eventually { $sql->("SELECT outcome FROM lanes WHERE group_name = 'west'") eq 'completed' },
		'a running task does not hold back another FIFO group');
	rmdir "$place/east" or die "rmdir: $!";
	kill 'TERM', $both->{pid};
	finish($both);

	# The first worker's only slot is occupied, so the claims are those of the second worker.  A trigger refuses renewals.
	my $listener = IO::Socket::INET->new(LocalAddr => '127.0.0.1', Listen => 5) or die "listen: $!";
	my $trigger = 'CREATE TRIGGER refuse BEFORE UPDATE ON hooks FOR EACH ROW';
	my $renews = 'NEW.attempt = OLD.attempt';
	must('create-queue', $url, qw(hooks --form lease));
	must(
		'subscribe', $url,
		qw(hooks hooks --workers 2 --concurrency 1 --poll-interval 100ms --lease 1s --timeout 1h --url),
		'http://127.0.0.1:' . $listener->sockport);
	$sql->(
		$url =~ /^sqlite/
		? "$trigger WHEN $renews BEGIN SELECT RAISE(ABORT, 'no'); END"
		: "$trigger SET NEW.priority = IF($renews, NULL, 0)");
	must('publish', $url, qw(hooks {}));
	my $worker =
	  start({ no_proxy => '127.0.0.1', RUSTSTREAM_HTTP_SECRET => 'whsec_c2VjcmV0' }, 'work', $url, qw(hooks --trace));
	await_claim($worker, $sql, 'hooks');
	is($sql->('SELECT attempt FROM hooks'), 2, "a worker does not claim another worker's request");
	kill 'KILL', $worker->{pid};
	finish($worker);
};

SKIP:
{
	skip 'this build does not support mysql', 1 if must('--version') !~ /\bmysql\b/;
	skip MysqlServer::missing(), 1 if MysqlServer::missing();
	my @urls = map { $_->url } my @servers = map { MysqlServer->new } 1, 2;

	for my $url (@urls)
	{
		must('install', $url);
		must('create-queue', $url, qw(jobs --form lease));
		must('subscribe', $url, qw(s jobs));
		must('publish', $url, qw(jobs {}));
	}
	system(program('mysql_two_servers'), @urls);
	is( join(' ', map { $_->sql('SELECT outcome FROM jobs') } @servers),
		'completed completed',
		'a running task does not hold back the same id on another server');
}

done_testing();
