# Workers on both nodes of a Galera cluster.  The nodes do not share their locks, so the workers of a queue that depends
# on locks must use one node at a time.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish said appears eventually);
use CountingProxy;
use File::Temp qw(tempdir);
use Galera;
use Test::More;

plan skip_all => Galera::missing() if Galera::missing();
plan skip_all => 'this build does not support MySQL' if must('--version') !~ /\bmysql\b/;

my ($one, $two) = Galera::start_cluster();
my $directory = tempdir(CLEANUP => 1);
my $REFUSAL = qr/a worker on another Galera node.*Connect all workers of the queue to one node/s;
my $ADMITTED = 'SELECT COUNT(node), COUNT(DISTINCT node) FROM ruststream_worker';
my $STATUS = 'SELECT state, workers FROM ruststream_status';
my @KEYS = qw(--locked-until locked_until --partition-key account);

# The program runs for as long as the file "hold" exists.
my $PROGRAM = "echo \$RUSTSTREAM_ID >>$directory/starts; while [ -e $directory/hold ]; do sleep 0.02; done";

# Run statements on the first node, and wait until both nodes have applied all commits.
sub sql
{
	my $result = $one->sql("SET wsrep_sync_wait = 15; $_[0]");

	$two->sql('SET wsrep_sync_wait = 15; BEGIN; COMMIT');
	return $result;
}

sub wait_for
{
	my ($query, $wanted) = @_;
	return eventually { sql($query) eq $wanted };
}

sub touch
{
	open(my $file, '>', "$directory/$_[0]") or die "$_[0]: $!\n";
	return close $file;
}

sub starts { return split ' ', ClientTest::contents("$directory/starts"); }
sub publish { return sql("INSERT INTO jobs (id) SELECT seq FROM seq_$_[0]_to_$_[-1]"); }
sub start_worker { return start({}, 'work', @_); }

sub stop_worker
{
	my ($worker, $signal) = @_;

	kill $signal // 'TERM', $worker->{pid};
	return finish($worker);
}

sub new_queue
{
	my (@options) = @_;

	unlink "$directory/starts";
	sql(join ';', map { "DELETE FROM ruststream_$_" } qw(worker state subscription queue));
	sql(    'CREATE OR REPLACE TABLE jobs (id BIGINT PRIMARY KEY, attempt INT, locked_until DATETIME,'
		  . " account VARCHAR(9) DEFAULT 'a', group_name VARCHAR(9) NOT NULL DEFAULT 's')");
	must('attach', $one->url, qw(jobs --id id --attempt attempt --delete-finished --create-index), @options);
	must('subscribe', $one->url, qw(s jobs --poll-interval 50ms --on-error retry --handler), 'DO 1');
	# subscribe would refuse a new program on a queue with row locks.
	sql("UPDATE ruststream_subscription SET handler = NULL, transactional = 'off', program = '$PROGRAM'");
	ClientTest::allowed($PROGRAM);
	return;
}

must('install', $one->url);

subtest 'leases without an order work on both nodes' => sub {
	new_queue(qw(--locked-until locked_until));
	publish(1, 200);
	my @workers = map { start_worker($_->url) } $one, $two;
	wait_for('SELECT COUNT(*) FROM jobs', 0);
	unlike((stop_worker($_))[2], qr/Galera/, 'a worker is not refused') for @workers;
	is_deeply([ sort { $a <=> $b } starts() ], [ 1 .. 200 ], '.. and each task starts once');
};

for my $case (
	[ 'partition keys', @KEYS ],
	[ 'FIFO groups', qw(--locked-until locked_until --group group_name --fifo) ],
	[ 'advisory locks', qw(--lock-key key) ],
	['row locks for programs'])
{
	my ($feature, @options) = @$case;

	subtest $feature => sub {
		new_queue(@options);
		publish(1, 2);
		touch('hold');
		my $first = start_worker($one->url, '--drain');
		appears("$directory/starts");
		my $second = start_worker($two->url, '--drain');
		eventually { ClientTest::has_ended($second) || starts() > 1 };
		is(scalar starts(), 1, 'while a drain runs a task, a worker on the other node starts none');
		unlink "$directory/hold";
		my ($code, undef, $log) = finish($second);
		isnt($code, 0, '.. and fails');
		like($log, qr/"jobs" has $feature, and $REFUSAL/, '.. with a hint');
		is((finish($first))[0], 0, 'the first drain finishes');
		publish(3);
		must('work', $two->url, '--drain');
		is_deeply([ starts() ], [ 1 .. 3 ], '.. and then the other node can be used');
	};
}

subtest 'a refused worker takes over' => sub {
	new_queue(@KEYS);
	my @first = map { start_worker($one->url) } 1, 2;
	ok(wait_for($ADMITTED, '2 1'), 'several workers can use one node');
	my $second = start_worker($two->url);
	ok(said($second, $REFUSAL), 'a worker on the other node logs the refusal');
	ok(wait_for($STATUS, 'broken 3'), '.. and is broken');
	like(must('status', $one->url), qr/broken.*another Galera node/s, '.. which status explains');
	publish(1);
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. while the others deliver');
	stop_worker($_) for @first;
	ok(wait_for($STATUS, 'ok 1'), 'the refusal ends when they have stopped');
	publish(2);
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. and the worker delivers');
	stop_worker($second);
};

subtest 'a silent worker loses its node' => sub {
	new_queue(@KEYS);
	my $first = start_worker($one->url);
	wait_for($ADMITTED, '1 1');
	my $id = sql('SELECT id FROM ruststream_worker');
	my $second = start_worker($two->url);
	said($second, $REFUSAL);
	kill 'STOP', $first->{pid};
	# The worker may have stopped in a transaction, which a write on the other node aborts.
	eventually
	{
		eval { $two->sql("UPDATE ruststream_worker SET seen_at = seen_at - INTERVAL 31 SECOND WHERE id = '$id'"); 1 }
	};
	ok(wait_for($STATUS, 'ok 1'), 'after 30 seconds without a heartbeat, the other node takes over');
	kill 'CONT', $first->{pid};
	# An idle worker checks its admission only when a task is due.
	my $tasks = 0;
	eventually { publish(++$tasks); sql($STATUS) eq 'broken 2' };
	ok(said($first, $REFUSAL), 'the first worker is refused when it comes back');
	is(sql($ADMITTED), '1 1', '.. so only one node is in use');
	stop_worker($_) for $first, $second;
};

subtest 'two workers start at the same moment' => sub {
	my $is_admission;
	# Hold back the commit of the first worker's admission, which has found no other worker.
	my $proxy = CountingProxy->new(
		$one,
		before => sub {
			$is_admission ||= $_[0] =~ /SET node_queue = /;
			return if !$is_admission || $_[0] ne 'query COMMIT';
			touch('reached');
			appears("$directory/go");
		});

	new_queue(@KEYS);
	my $first = start_worker($proxy->url, '--drain');
	appears("$directory/reached");
	my $second = start_worker($two->url);
	wait_for($ADMITTED, '1 1');
	touch('go');
	like((finish($first))[2], $REFUSAL, 'the worker that commits later is refused');
	stop_worker($second);
};

subtest 'workers reconnect to another node' => sub {
	# Each link stands for a load balancer.
	my @links = map { "$directory/balancer$_" } 0, 1;
	my $lead = sub {
		my ($link, $node) = @_;

		symlink($node->socket, "$link.new") and rename("$link.new", $link) or die "$link: $!\n";
	};

	new_queue(@KEYS);
	sql(join ';', map { "CREATE USER worker$_\@localhost; GRANT ALL ON app.* TO worker$_\@localhost" } 0, 1);
	sql('CREATE TABLE effect (account VARCHAR(50) PRIMARY KEY)');
	must(
		'subscribe', $one->url,
		qw(s jobs --poll-interval 50ms --handler),
		"DO GET_LOCK('gate', 600); REPLACE INTO effect VALUES (USER())");
	$lead->($_, $one) for @links;
	my $gate = $one->session;
	$gate->do("DO GET_LOCK('gate', 0)");
	publish(1);
	my @workers;
	$workers[1] = start_worker("mysql://worker1\@/app?socket=$links[1]");
	wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE state = 'User lock'", 1);
	$workers[0] = start_worker("mysql://worker0\@/app?socket=$links[0]");
	wait_for($ADMITTED, '2 1');

	$lead->($links[1], $two);
	$one->sql('KILL USER worker1');
	ok(said($workers[1], $REFUSAL), 'a worker that moves alone during a task is refused');
	$gate->do("DO RELEASE_LOCK('gate')");
	wait_for('SELECT COUNT(*) FROM jobs', 0);
	is(sql('SELECT * FROM effect'), 'worker0@localhost', '.. and does not repeat that task on its new node');
	$lead->($links[1], $one);
	ok(wait_for($STATUS, 'ok 2'), 'the refusal ends when its balancer leads back');

	$lead->($_, $two) for @links;
	$one->stop;
	$two->sql('INSERT INTO jobs (id) VALUES (2)');
	ok($two->wait_for('SELECT COUNT(*) FROM jobs', 0), 'after a failover, the workers deliver on the other node');
	ok($two->wait_for($ADMITTED, '2 1') && $two->wait_for($STATUS, 'ok 2'), '.. and neither stays refused');
	stop_worker($_) for @workers;
};

done_testing();
