# Batches with several workers.  No row may be lost or handled twice.  Workers are stopped and
# killed during a batch.  The number of leases for batches is limited.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use List::Util qw(max);
use Test::More;

my $node = new_node('batch', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
CONF

sql_connects_to($node);

my %queues = (
	locked => '',
	leased => ", form => 'lease'",
	keyed => ", form => 'advisory_lock', lock_key => 'jobs-{id}'");

# -------------------------------------------------------- many batches and workers

# The id of a row decides its outcome.  Some rows are retried once.
my $rows = long_run() ? 2100 : 500;
my $fifth = $rows / 5;
sql('CREATE TABLE handled (queue text, id bigint, attempt integer, size integer)');
foreach my $queue (sort keys %queues)
{
	sql(<<"SQL");
SELECT ruststream.create_queue('$queue'$queues{$queue});
CREATE FUNCTION $queue(jobs ${queue}[], d ruststream.delivery[]) RETURNS ruststream.outcome[] LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO handled SELECT '$queue', t.id::bigint, t.attempt, cardinality(jobs) FROM unnest(d) AS t;
	RETURN (SELECT array_agg(CASE WHEN t.attempt > 1 OR j.id % 5 > 2 THEN ruststream.ack()
			WHEN j.id % 5 = 0 THEN ruststream.retry()
			WHEN j.id % 5 = 1 THEN ruststream.retry_after('1 ms')
			ELSE ruststream.dead_letter() END ORDER BY ordinality)
		FROM unnest(jobs) WITH ORDINALITY AS j JOIN unnest(d) WITH ORDINALITY AS t USING (ordinality));
END \$\$;
SELECT ruststream.subscribe('$queue', '$queue', '$queue', workers => 3, batch_size => 17, transactional => false,
	poll_interval => '100 ms', retry_delay => '10 ms');
SQL
}
foreach my $queue (sort keys %queues)
{
	# Publish in many transactions, some of them with several rows.
	sql("INSERT INTO $queue (payload) SELECT NULL;" x 100);
	sql("INSERT INTO $queue (payload) SELECT NULL FROM generate_series(101, $rows)");
}
foreach my $queue (sort keys %queues)
{
	wait_for_empty($node, $queue, "$queue: every row ends");
	is(sql("SELECT count(*), count(DISTINCT id) FROM handled WHERE queue = '$queue' AND attempt = 1"),
		"$rows|$rows", "$queue: each row was handled once");
	is( sql("SELECT count(*), count(DISTINCT id), min(attempt), max(attempt) FROM handled WHERE queue = '$queue' AND attempt > 1"
		),
		join('|', (2 * $fifth) x 2, 2, 2),
		"$queue: rows that asked for a retry were handled twice");
	is( sql("SELECT count(*), count(DISTINCT id), count(*) FILTER (WHERE id % 5 = 2) FROM $queue WHERE outcome = 'dead'"
		),
		"$fifth|$fifth|$fifth",
		"$queue: rows that asked for it became dead letters");
	cmp_ok(sql("SELECT max(size) FROM handled WHERE queue = '$queue'"),
		'==', 17, "$queue: the largest batch has 17 rows");
	wait_for(
		$node,
		"SELECT deliveries, acked, retried, delayed, dead_lettered, failed FROM ruststream.stat_subscription"
		  . " WHERE subscription = '$queue'",
		"$queue: the counters count rows, not batches",
		join('|', map { $_ * $fifth } 7, 4, 1, 1, 1, 2));
}
wait_for($node, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'", 'no key remains locked', '0');

# ---------------------------------------------------- stopped and killed workers

# The handler runs until the table "wait" is empty.
sql('TRUNCATE handled');
foreach my $queue (sort keys %queues)
{
	sql(<<"SQL");
CREATE FUNCTION slow_$queue(jobs ${queue}[]) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO handled SELECT '$queue', j.id, j.attempt, cardinality(jobs) FROM unnest(jobs) AS j;
	WHILE EXISTS (SELECT FROM wait) LOOP
		PERFORM pg_sleep(0.01);
	END LOOP;
END \$\$;
SELECT ruststream.alter_subscription('$queue', handler => 'slow_$queue', workers => 1, lease => '1 h');
SQL
}
sql('CREATE TABLE wait (); INSERT INTO wait DEFAULT VALUES');

# By default, each row is due from its own insertion.  A claim that reads the clock meanwhile takes only the first rows.
sub publish_together
{
	my ($queue, $count) = @_;
	return sql("INSERT INTO $queue (payload, retry_after) SELECT NULL, now() FROM generate_series(1, $count)");
}

sub start_slow
{
	my ($queue) = @_;
	# Remove the dead letters too, because the views may run out of time if they have many rows to count.
	sql("TRUNCATE handled, $queue RESTART IDENTITY; INSERT INTO wait DEFAULT VALUES");
	publish_together($queue, 8);
	# The view can still show the previous batch after its commit, so look for a sleeping handler.
	wait_until($node,
			'SELECT count(*) = 1 FROM ruststream.running_delivery JOIN pg_stat_activity USING (pid)'
		  . " WHERE subscription = '$queue' AND wait_event = 'PgSleep'");
	is(sql("SELECT id FROM ruststream.running_delivery WHERE subscription = '$queue'"),
		'1', "$queue: running_delivery shows its first row");
	is(sql("SELECT ready, running FROM ruststream.status WHERE subscription = '$queue'"),
		'0|8', "$queue: status counts all of its rows");
	is(sql("SELECT ready, running FROM ruststream.stat_queue WHERE queue = '$queue'::regclass"),
		'0|8', "$queue: stat_queue counts all of its rows");
	return sql("SELECT pid FROM ruststream.running_delivery WHERE subscription = '$queue'");
}

my %attempt_after = (locked => 1, leased => 2, keyed => 2);
foreach my $queue (sort keys %queues)
{
	my $pid = start_slow($queue);
	sql('DELETE FROM wait');
	wait_for_empty($node, $queue, "$queue: a batch ends");
	$pid = start_slow($queue);
	sql("SELECT pg_terminate_backend($pid, 60000); DELETE FROM wait");
	sql('UPDATE leased SET locked_until = now() WHERE processed_at IS NULL') if $queue eq 'leased';
	wait_for_empty($node, $queue, "$queue: all rows of a terminated worker are delivered again");
	is(sql("SELECT count(*), count(DISTINCT id), min(attempt) FROM handled WHERE queue = '$queue'"),
		"8|8|$attempt_after{$queue}", "$queue: the writes of its handler are undone");
}

# Kill the worker.  Row locks and keys end with its session, but leases do not.
foreach my $queue (sort keys %queues)
{
	my $pid = start_slow($queue);
	# A claim does not wait until it is flushed to disk, and a crash can undo a claim that was not
	# flushed.  So flush it.
	sql('CHECKPOINT');
	kill 'KILL', $pid;
	wait_until($node, "SELECT bool_and(pid <> $pid) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'");
	if ($queue eq 'leased')
	{
		is( sql('SELECT count(*), min(attempt), count(*) FILTER (WHERE locked_until > now()) FROM leased WHERE processed_at IS NULL'
			),
			'8|2|8',
			'leased: the rows of a killed worker are still leased');
		sql('UPDATE leased SET locked_until = now() WHERE processed_at IS NULL');
	}
	sql('DELETE FROM wait');
	wait_for_empty($node, $queue, "$queue: the rows are delivered in another batch");
	is(sql("SELECT count(*), count(DISTINCT id) FROM handled WHERE queue = '$queue'"),
		'8|8', "$queue: each row has one effect");
}

# ----------------------------------------------------------------- leases of batches

# There are 1,000 leases in addition to one for each worker, and one role gets 750 of them.  A claim
# takes only as many rows as it gets leases.
sql("SELECT ruststream.alter_subscription('leased', batch_size => 1000)");
sql('TRUNCATE handled, leased; INSERT INTO wait DEFAULT VALUES');
publish_together('leased', 800);
wait_until($node, "SELECT count(*) = 1 FROM ruststream.running_delivery WHERE subscription = 'leased'");
is(sql('SELECT count(*) FROM leased WHERE locked_until > now()'),
	'751', 'the batch has as many rows as its role gets leases');
sql("SELECT ruststream.alter_subscription('leased', workers => 2)");
wait_for(
	$node,
	"SELECT count(*) = 2 FROM ruststream.running_delivery WHERE subscription = 'leased'",
	'a second worker uses its own lease');
is(sql('SELECT count(*) FROM leased WHERE locked_until > now()'), '752', 'the second worker has claimed only one row');
sql(<<'SQL');
CREATE ROLE modest LOGIN;
GRANT CREATE ON SCHEMA public TO modest;
SET SESSION AUTHORIZATION modest;
SELECT ruststream.create_queue('other', 'lease');
CREATE TABLE batch_rows (n int);
CREATE FUNCTION count_rows(other[]) RETURNS void LANGUAGE sql AS 'INSERT INTO batch_rows VALUES (cardinality($1))';
INSERT INTO other (payload) SELECT '{}' FROM generate_series(1, 260);
SELECT ruststream.subscribe('other', 'other', 'count_rows', batch_size => 1000, transactional => false);
SQL
wait_for($node, 'SELECT max(n) FROM batch_rows', 'another role gets the remaining leases', '251');
wait_until_empty($node, 'other');
sql("SELECT ruststream.unsubscribe('other')");
sql('DELETE FROM wait');
wait_until_empty($node, 'leased');
is(sql('SELECT count(*), count(DISTINCT id) FROM handled'), '800|800', 'each row was handled once');

# The heartbeat's entries are freed after a delivery, and when a worker is terminated or killed.
foreach my $how ('pg_terminate_backend(pid, 60000)', 'pg_cancel_backend(pid)')
{
	sql('TRUNCATE handled, leased; INSERT INTO wait DEFAULT VALUES');
	publish_together('leased', 100);
	wait_until($node, "SELECT count(*) > 0 FROM ruststream.running_delivery WHERE subscription = 'leased'");
	sql("SELECT $how FROM ruststream.running_delivery WHERE subscription = 'leased'");
	sql('UPDATE leased SET locked_until = now() WHERE processed_at IS NULL') if $how =~ /terminate/;
	sql('DELETE FROM wait');
	wait_for_empty($node, 'leased', "all rows end after $how");
	sql("SELECT ruststream.alter_subscription('leased', workers => 1)");
	sql('TRUNCATE handled; INSERT INTO wait DEFAULT VALUES');
	publish_together('leased', 800);
	# Until the supervisor has applied workers => 1, a second worker can add its own lease.
	wait_for(
		$node,
		'SELECT count(*) = 750 + (SELECT greatest(count(*), 1) FROM ruststream.running_delivery)'
		  . ' FROM leased WHERE locked_until > now()',
		'all leases are available again');
	sql('DELETE FROM wait');
	wait_until_empty($node, 'leased');
}

# --------------------------------------- more failing rows than a worker can skip

# The table has no retry_after column, so failed rows are due immediately.  The worker must wait before it retries them.
sql(<<'SQL');
CREATE TABLE bare (id bigint PRIMARY KEY, payload integer);
SELECT ruststream.attach_queue('bare', 'id', payload_column => 'payload', delete_finished => true);
CREATE FUNCTION fail(bare[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	RAISE LOG 'bare batch in worker % has % rows', pg_backend_pid(), cardinality($1);
	RAISE 'no good';
END $$;
INSERT INTO bare SELECT i FROM generate_series(1, 1500) AS i;
SELECT ruststream.subscribe('bare', 'bare', 'fail', batch_size => 1500, transactional => false, retry_delay => '1 h', poll_interval => '10 ms');
SQL
my $skipping = "SELECT count(*) > 0 FROM ruststream.stat_worker AS w JOIN pg_stat_activity AS a USING (pid)"
  . " WHERE w.subscription = 'bare' AND w.state = 'skipping'";
wait_for($node, $skipping, 'the worker waits after its rows have failed');
my $published = sql('INSERT INTO bare VALUES (0); SELECT clock_timestamp()');
wait_for($node, "$skipping AND a.state_change > '$published'", 'the worker waits again after a wake-up');
# The wait applies only to the worker whose rows failed, so each worker may try the rows once.
my $log = slurp_file($node->logfile);
my %tried;
$tried{$1} += $2 while $log =~ /LOG:  bare batch in worker (\d+) has (\d+) rows/g;
like(max(values %tried), qr/^150[01]$/, 'no worker has delivered a row twice');
is(sql('SELECT count(*) FROM bare'), '1501', 'no row is lost');

# A worker counts transient failures in 1,000 counters.  The two rows of this batch share one.
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('duplicates');
INSERT INTO duplicates (id, payload) OVERRIDING SYSTEM VALUE
SELECT i, '{}' FROM generate_series(1, 100000) AS i WHERE hashtextextended(i::text, 0) % 1000 = 1 LIMIT 2;
CREATE FUNCTION conflict(tasks duplicates[]) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE serialization_failure; END $$;
SELECT ruststream.subscribe('duplicates', 'duplicates', 'conflict', batch_size => 2, transactional => false, on_error => 'discard');
SQL
wait_for_empty($node, 'duplicates', 'the tenth transient failure of such a batch counts as a failure');

$node->stop;
done_testing();
