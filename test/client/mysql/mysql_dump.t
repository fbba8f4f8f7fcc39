# The client on MariaDB or MySQL while an old snapshot, such as that of a dump, keeps the index entries of finished tasks.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(documented eventually finish has_ended must start);
use CountingProxy;
use MysqlTest;
use Test::More;

delete $ENV{RUSTSTREAM_NO_CURSOR};

my $TASKS = 100;
my $dump = $server->session;

sub pages { return (split ' ', sql("SHOW GLOBAL STATUS LIKE 'Innodb_buffer_pool_read_requests'"))[1]; }

# Publish tasks that are all due at the same time, so that only the id tells them from the finished ones.
sub publish
{
	my ($count, $times) = @_;
	sql("INSERT INTO jobs (retry_after) SELECT '2020-01-01' FROM seq_1_to_$count AS a, seq_1_to_$times AS b");
	return;
}

sub pages_per_task
{
	my ($count) = @_;

	sql('DELETE FROM effect');
	publish($count, 1);
	my $before = pages();
	work();
	return (pages() - $before) / $count;
}

for my $case (
	[qw(row_lock --priority priority --retry-after retry_after)],
	[qw(lease --retry-after retry_after)],
	[qw(row_lock --priority priority)])
{
	new_queue(@$case);
	subscribe($EFFECT);
	my $usual = pages_per_task($TASKS);

	$dump->do('START TRANSACTION WITH CONSISTENT SNAPSHOT');
	# MySQL passes finished tasks faster, so it needs more of them for a slow search.
	publish(1000, $server->is_mariadb ? 20 : 50);
	sql('DELETE FROM jobs');
	# A drain searches once for its only task, and once more to see that the queue is empty.
	my $full_search = pages_per_task(1) / 2;
	my $added = pages_per_task($TASKS) - $usual;

	cmp_ok($added, '<', $full_search / 2, "@$case: most claims do not pass the finished tasks");
	is(sql('SELECT COUNT(*), GROUP_CONCAT(id ORDER BY number) = GROUP_CONCAT(id ORDER BY id) FROM effect'),
		"$TASKS 1", '.. and the tasks run in order');

	# The task with the payload "last" publishes task 1, which lies in front of all others.
	my $urgent = "INSERT INTO jobs (id, retry_after) SELECT 1, '2020-01-01' FROM DUAL WHERE :payload = 'last'";
	my $last = "INSERT INTO jobs (payload, priority) VALUES ('last', 1)";

	subscribe($urgent);
	publish(30, 1);
	sql($last);
	work();
	is(sql('SELECT COUNT(*) FROM jobs'), 0, '.. a drain finds a task that appears in front of the cursor');

	# Each task publishes another one, so a search from the cursor always finds a row.
	subscribe("$EFFECT; $urgent; INSERT INTO jobs (priority) VALUES (1)");
	publish(30, 1);
	sql($last);
	my $worker = start_worker();
	ok(wait_for('SELECT COUNT(*) FROM effect WHERE id = 1', 1), '.. and so does a worker with an endless backlog');
	stop_worker($worker);
	$dump->do('COMMIT');
}

# If the statistics show an almost empty table, a scan of the claim's index looks as cheap as a lookup of the id.
for my $retention ('0', '1d')
{
	my $queue = "sampled_$retention";
	my $other_worker = $server->session;

	new_queue('lease');
	must('create-queue', $url, $queue, '--retention', $retention);
	must('subscribe', $url, $queue, $queue, '--handler', $EFFECT);
	$dump->do('START TRANSACTION WITH CONSISTENT SNAPSHOT');
	sql("ALTER TABLE $queue STATS_AUTO_RECALC = 0;
		INSERT INTO $queue (payload) SELECT '{}' FROM seq_1_to_1000 AS a, seq_1_to_20 AS b; DELETE FROM $queue;
		ANALYZE TABLE $queue; INSERT INTO $queue (id, payload) VALUES (90001, '{}'), (90002, '{}')");
	$other_worker->do("BEGIN; UPDATE $queue SET attempt = 2 WHERE id = 90002");
	my $worker = start({}, 'work', $url);
	ok(wait_for('SELECT COUNT(*) FROM effect', 1), "retention $retention: an ack waits for no row of another worker");
	$_->do('ROLLBACK') for $other_worker, $dump;
	stop_worker($worker);
}

# With such statistics, the redrive of one task could likewise scan the index of the outcomes.
{
	my $other = $server->session;

	must('create-queue', $url, 'ended');
	$dump->do('START TRANSACTION WITH CONSISTENT SNAPSHOT');
	sql("ALTER TABLE ended STATS_AUTO_RECALC = 0;
		INSERT INTO ended (payload) SELECT '{}' FROM seq_1_to_1000 AS a, seq_1_to_20 AS b; DELETE FROM ended;
		INSERT INTO ended (id, processed_at, outcome) VALUES (90001, NOW(), 'dead'), (90002, NOW(), 'dead');
		ANALYZE TABLE ended");
	$other->do('BEGIN; UPDATE ended SET attempt = 2 WHERE id = 90002');
	my $redrive = start({}, 'redrive', $url, qw(ended 90001));
	eventually { has_ended($redrive) };
	is((finish($redrive))[1], "1\n", 'the redrive of one task waits for no other row');
	$_->do('ROLLBACK') for $other, $dump;
}

# An application completes the only task of a queue.  A scan of an index would also lock the gap behind that task.
# The queue has no groups, because MariaDB chooses the primary key for a queue with groups even without IS TRUE.
{
	my $complete = documented('editions/client.md', qr/^(UPDATE job .*?)\n```/ms) =~ s/\?/1/r;
	my $receiver = $server->session;

	$complete =~ s/group_name = 'credit'\s+AND //;
	must('create-queue', $url, qw(job --form lease));
	sql("ALTER TABLE job STATS_AUTO_RECALC = 0; INSERT INTO job (id, locked_until) VALUES (1, '2100-01-01')");
	$receiver->do("BEGIN; $complete");
	is(sql('SET innodb_lock_wait_timeout = 1; INSERT INTO job (id) VALUES (2); SELECT COUNT(*) FROM job'),
		2, "the guide's statement does not block a publisher");
	$receiver->do('ROLLBACK');
}

# Each task has its own priority, so the search for a batch is slow even without a snapshot.  Each batch publishes the
# next one, and the 15th also publishes an urgent task.
new_queue(qw(row_lock --priority priority --retry-after retry_after));
sql('INSERT INTO jobs (priority) SELECT id FROM other');
subscribe(
	'INSERT INTO effect (id) VALUES (0); SET @batch = (SELECT COUNT(*) FROM effect);'
	  . ' INSERT INTO jobs (priority) SELECT 100 * @batch + id FROM other;'
	  . ' INSERT INTO jobs (priority) SELECT 0 FROM DUAL WHERE @batch = 15',
	qw(--batch-size 100 --transactional off));
my $worker = start_worker();
ok(wait_for('SELECT MIN(priority) > 1500 FROM jobs', 1), 'a backlog with many priorities does not hide an urgent task');
stop_worker($worker);

# Each search passes 100 priorities without a due task.  Every fifth task publishes an urgent one, whose id is lower by 100.
# The worker measures a round trip with pings.  A search takes longer than ten of them, but far less than one per request,
# even on a busy machine.
my $proxy = CountingProxy->new($server, delay => { query => 0.001, ping => 0.02 });
new_queue(qw(row_lock --priority priority --retry-after retry_after));
sql(    "INSERT INTO jobs (id, priority, retry_after) SELECT 1000 + id, -id, '2100-01-01' FROM other;"
	  . 'INSERT INTO jobs (id, priority) SELECT 100 + seq, 5 FROM seq_1_to_10');
subscribe("$EFFECT; INSERT INTO jobs (id) SELECT :id - 100 FROM DUAL WHERE :id > 100 AND :id % 5 = 0");
must('work', $proxy->url, '--drain');
is( sql('SELECT GROUP_CONCAT(id ORDER BY number) FROM effect'),
	join(',', map { $_ % 5 ? $_ : ($_, $_ - 100) } 101 .. 110),
	'many priorities with only delayed tasks do not hide an urgent task');

# Two migrations or backups each block a search for a second.  Ten times that would last for the whole backlog.
{
	my $backup = $server->session;

	new_queue(qw(row_lock --priority priority));
	sql('INSERT INTO jobs (priority) SELECT 1 FROM other');
	subscribe("$EFFECT; DO SLEEP(0.1)");
	my $blocked = start_worker();
	for (1 .. 2)
	{
		$backup->do('LOCK TABLES jobs READ');
		wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE LIKE 'Waiting for table%'", 1);
		$backup->do('DO SLEEP(1); UNLOCK TABLES');
	}
	$backup->do('LOCK TABLES jobs WRITE; INSERT INTO jobs (id, priority) VALUES (1000, 0); UNLOCK TABLES');
	wait_for('SELECT COUNT(*) FROM effect WHERE id = 1000', 1);
	cmp_ok(sql('SELECT COUNT(*) FROM effect WHERE number < (SELECT number FROM effect WHERE id = 1000)'),
		'<', 70, 'waits for a lock on the table do not hide an urgent task');
	stop_worker($blocked);
}

done_testing();
