# Claims behind many priorities that have only delayed tasks: their cost, and their order.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish eventually program on_each_engine);
use File::Temp qw(tempdir);
use Test::More;

# On MySQL, a worker forgets the delayed priorities after some time, which would make the results depend on the machine.
local $ENV{RUSTSTREAM_KEEPS_RANGES} = 1;

my $TASKS = 100;
my $EFFECT = 'INSERT INTO effect (id) VALUES (:id)';
my $ORDER = 'SELECT id FROM effect ORDER BY number';
my @LEASE = qw(--locked-until locked_until);
my ($url, $sql, $server);

sub numbers { return $server ? "seq_1_to_$_[0]" : "(SELECT value AS seq FROM generate_series(1, $_[0]))"; }
sub order { return join ' ', split ' ', $sql->($ORDER); }

# Create a queue whose delayed tasks have the priorities from -1 down, and the ids from 1 up.
sub new_queue
{
	my (%queue) = (priorities => 1000, rows => 1000, options => \@LEASE, table => '', @_);
	my $key = $server ? 'BIGINT AUTO_INCREMENT PRIMARY KEY' : 'INTEGER PRIMARY KEY';
	my $time = $server ? 'DATETIME(6)' : 'TEXT';

	$sql->( 'DELETE FROM ruststream_subscription; DELETE FROM ruststream_queue;'
		  . ' DROP TABLE IF EXISTS jobs; DROP TABLE IF EXISTS effect;'
		  . " CREATE TABLE effect (number $key, id BIGINT);"
		  . " CREATE TABLE jobs (id $key, group_name VARCHAR(9) NOT NULL DEFAULT 's', priority INT NOT NULL DEFAULT 0,"
		  . " account VARCHAR(9), retry_after $time NOT NULL DEFAULT '2000-01-01', attempt INT, locked_until $time)"
		  . " $queue{table}");
	must(
		'attach', $url,
		qw(jobs --id id --priority priority --retry-after retry_after --attempt attempt),
		qw(--delete-finished --create-index),
		@{ $queue{options} });
	$sql->(
		"INSERT INTO jobs (id, priority, retry_after) SELECT seq, -1 - CAST(seq - 1 AS SIGNED) % $queue{priorities}, '2100-01-01'"
		  . ' FROM '
		  . numbers($queue{rows}))
	  if $queue{priorities} > 0;
	return;
}

# Add due tasks with the ids from 10001 up.
sub add_tasks
{
	my ($count, $account) = @_;
	return $sql->(
		'INSERT INTO jobs (id, account) SELECT 10000 + seq, ' . ($account // 'NULL') . ' FROM ' . numbers($count));
}

sub subscribe { return must('subscribe', $url, qw(s jobs --handler), @_); }

sub server_counts
{
	my %count = split ' ',
	  $sql->(q{SHOW GLOBAL STATUS WHERE Variable_name RLIKE '^(Handler_read_(key|next)|Questions)$'});
	return ($count{Handler_read_key} + $count{Handler_read_next}, $count{Questions});
}

# Drain the queue.  Return SQLite's steps, or a server's reads of indexes and its statements.
sub drain_and_count
{
	if (!$server)
	{
		open(my $output, '-|', program('steps_call'), $url, 's') or die "steps_call: $!";
		my $steps = <$output>;
		close $output or die 'steps_call has failed';
		return $steps + 0;
	}
	my @before = server_counts();
	must('work', $url, '--drain');
	return map { $_ - shift @before } server_counts();
}

sub test_cost
{
	my ($name, $account, %queue) = @_;
	my @cost;

	for my $priorities (0, $queue{priorities} // 1000)
	{
		new_queue(%queue, priorities => $priorities);
		add_tasks($TASKS, $account);
		subscribe($EFFECT, $server ? () : qw(--deliveries-per-commit 1));
		push @cost, [ drain_and_count() ];
	}
	is(order(), join(' ', 10001 .. 10000 + $TASKS), "$name: the due tasks run in order");
	for my $i (0 .. $#{ $cost[0] })
	{
		note "$name: $cost[1][$i] instead of $cost[0][$i]";
		# The first and the last search read all delayed rows.
		cmp_ok(
			$cost[1][$i] - 2 * 1000,
			'<=',
			5 * $cost[0][$i],
			'.. and cost at most five times as much as without delayed ones');
	}
	return;
}

# The handler of the third of six tasks makes an urgent one due.
sub test_urgent_task
{
	my ($name, $statement, $urgent, %queue) = @_;

	new_queue(%queue);
	add_tasks(6, $queue{account});
	subscribe("$EFFECT; $statement AND :id = 10003", @{ $queue{subscription} // [] });
	must('work', $url, '--drain');
	return is(order(), "10001 10002 10003 $urgent 10004 10005 10006", "$name runs next");
}

# The same for a change by another connection, while a program handles the third task.
sub test_other_connection
{
	my ($name, $urgent, $change) = @_;
	my $place = tempdir(CLEANUP => 1);

	new_queue();
	add_tasks(6);
	must('subscribe', $url, qw(s jobs --exec),
		"echo \$RUSTSTREAM_ID >> $place/ids; while [ \$RUSTSTREAM_ID = 10003 -a ! -e $place/go ]; do sleep 0.01; done");
	my $worker = start({}, 'work', $url, '--drain');
	eventually { ClientTest::contents("$place/ids") =~ /10003/ };
	$change->();
	mkdir "$place/go" or die "$place/go: $!";
	finish($worker);
	return is(
		join(' ', split ' ', ClientTest::contents("$place/ids")),
		"10001 10002 10003 $urgent 10004 10005 10006",
		"$name runs next");
}

# Each task publishes the next one, until the urgent task of the third one has run.
sub test_endless_backlog
{
	my ($name, $statement, $urgent) = @_;

	new_queue();
	add_tasks(1);
	subscribe("$EFFECT; $statement AND :id = 10003; INSERT INTO jobs (id) SELECT :id + 1 FROM (SELECT 1) AS one"
		  . " WHERE NOT EXISTS (SELECT 1 FROM effect WHERE id = $urgent)");
	my $worker = start({}, 'work', $url, '--drain');
	ok(eventually { $sql->("SELECT COUNT(*) FROM effect WHERE id = $urgent") == 1 }, "a backlog does not hide $name");
	finish($worker);
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	my $INSERT = 'INSERT INTO jobs (id, priority) SELECT 9000000, -500 FROM (SELECT 1) AS one WHERE TRUE';
	my $UPDATE = q{UPDATE jobs SET retry_after = '2000-01-01', account = 'a' WHERE id = 500};
	my @KEYS = qw(--partition-key account);
	my @ADVISORY = qw(--lock-key key-{id});

	test_cost('leases');
	test_cost('many priorities', undef, priorities => 3000, rows => 3000) if !$server;
	test_cost('groups', undef, options => [ @LEASE, qw(--group group_name) ]);
	test_cost('row locks', undef, options => []) if $server;
	test_cost('advisory locks', undef, options => \@ADVISORY);
	test_cost('partition keys', $server ? undef : 'seq', options => [ @LEASE, @KEYS ]);
	test_cost('advisory locks and partition keys', 'seq', options => [ @ADVISORY, @KEYS ]) if !$server;

	test_urgent_task('a task that a handler publishes', $INSERT, 9000000);
	test_urgent_task('a task among priorities with several rows', $INSERT, 9000000, priorities => 600, rows => 6000);
	test_urgent_task(
		'the first task of a key', $UPDATE, 500,
		options => [ @LEASE, @KEYS ],
		account => q{'a'});
	test_other_connection('a task that another connection publishes', 9000000, sub { $sql->($INSERT) });
	if (!$server)
	{
		test_urgent_task('a task that a handler makes due', $UPDATE, 500);
		test_urgent_task('.. also in a shared commit', $UPDATE, 500, subscription => [qw(--deliveries-per-commit 2)]);
		test_urgent_task('.. also WITHOUT ROWID', $UPDATE, 500, table => 'WITHOUT ROWID');
		test_other_connection('a task that another connection makes due', 500, sub { $sql->($UPDATE) });
	}

	my $soon =
	  $server ? 'UTC_TIMESTAMP(6) + INTERVAL 0.2 SECOND' : q{strftime('%Y-%m-%d %H:%M:%f', 'now', '+0.2 seconds')};
	test_endless_backlog('a task that comes due',
		"INSERT INTO jobs (id, priority, retry_after) SELECT 9000000, -500, $soon FROM (SELECT 1) AS one WHERE TRUE",
		9000000);
	{
		delete local $ENV{RUSTSTREAM_KEEPS_RANGES};
		test_endless_backlog('a task that an UPDATE makes due', $UPDATE, 500);
	}

	new_queue();
	add_tasks(3);
	subscribe("$EFFECT; $UPDATE AND :id = 10003");
	must('work', $url, '--drain');
	is(order(), '10001 10002 10003 500', 'a drain does not end while a task is due');
};

done_testing();
