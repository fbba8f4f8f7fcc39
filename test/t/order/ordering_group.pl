# FIFO groups and partition keys with several workers.  The order within each group or key must be
# kept, their rows must not overlap, and no row may be lost, while clients publish, workers are
# terminated, and processes are killed.  The poll intervals are long, so a row without a wake-up
# would not be delivered.  Also check how much a claim reads if one key has almost all rows.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('ordering_group', conf => <<'CONF');
max_worker_processes = 40
max_connections = 60
ruststream.max_workers = 32
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
synchronous_commit = off
CONF

sql_connects_to($node);

my @fifo = ('fifo', 'fifo_leased', 'fifo_strict');
my @keys = ('keys', 'keys_leased', 'keys_locked', 'keys_strict', 'keys_fair');
my @all = (@fifo, @keys);
my $tasks = long_run() ? 60 : 15;    # per publisher and phase

sql(<<'SQL');
SELECT ruststream.create_queue('fifo', groups => true, fifo => true);
SELECT ruststream.create_queue('fifo_leased', 'lease', groups => true, fifo => true);
SELECT ruststream.create_queue('fifo_strict', groups => true, fifo => true, isolation => 'repeatable read');
SELECT ruststream.create_queue('keys', partition_key => true);
SELECT ruststream.create_queue('keys_leased', 'lease', partition_key => true);
SELECT ruststream.create_queue('keys_locked', 'advisory_lock', partition_key => true, lock_key => 'keys-{id}');
SELECT ruststream.create_queue('keys_strict', partition_key => true, isolation => 'repeatable read');
SELECT ruststream.create_queue('keys_fair', partition_key => true);

CREATE TABLE published (queue text, ordering_group text, id bigint, PRIMARY KEY (queue, id));
CREATE TABLE done (queue text, ordering_group text, id bigint, n bigint, attempt integer);
CREATE SEQUENCE calls;

-- Publish one task with this group or key to every queue.
CREATE FUNCTION publish(ordering_group text) RETURNS void LANGUAGE sql AS $$
	INSERT INTO published
	SELECT q, ordering_group, ruststream.publish(q::regclass, jsonb_build_object('ordering_group', ordering_group), CASE WHEN q ~ 'fifo' THEN ordering_group END,
		partition_key => CASE WHEN q ~ 'keys' THEN ordering_group END)::bigint
	FROM unnest('{fifo,fifo_leased,fifo_strict,keys,keys_leased,keys_locked,keys_strict,keys_fair}'::text[]) AS q $$;

-- A lock detects a concurrent handler of the same group or key.  The rollback of its block releases it.
-- A session lock would not work, because a terminated worker releases its row lock before such locks.
-- Every fifth task is retried once.
CREATE FUNCTION work(p jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	ordering_group integer := hashtext(d.queue::text || (p->>'ordering_group'));
BEGIN
	INSERT INTO done VALUES (d.queue::text, p->>'ordering_group', d.id::bigint, nextval('calls'), d.attempt);
	BEGIN
		IF NOT pg_try_advisory_xact_lock(1, ordering_group) THEN
			RAISE EXCEPTION 'overlap';
		END IF;
		PERFORM pg_sleep(0.0005);
		RAISE no_data_found;
	EXCEPTION WHEN no_data_found THEN
		NULL;
	END;
	RETURN CASE WHEN d.id::bigint % 5 = 0 AND d.attempt = 1 THEN ruststream.retry() ELSE ruststream.ack() END;
END $$;
SQL
# A lost session is a failure, and only on_error => 'retry' keeps a failed task in its place.
sql("SELECT ruststream.subscribe('$_', '$_', 'work', group_name => '*', on_error => 'retry', workers => 3, lease => '2 s', poll_interval => '"
	  . ($_ eq 'fifo_leased' ? '1 s' : '1 day') . "')")
  foreach @fifo;
sql("SELECT ruststream.subscribe('$_', '$_', 'work', fair => '$_' = 'keys_fair', on_error => 'retry', workers => 3, lease => '2 s', poll_interval => '"
	  . ($_ eq 'keys_leased' ? '1 s' : '1 day') . "')")
  foreach @keys;
wait_until($node, "SELECT bool_and(state = 'idle') FROM ruststream.stat_worker");

# Each client has its own groups and keys, so that the order of the ids is that of the commits.
sub start_publishers
{
	my ($name, $times) = @_;
	my $script = $node->basedir . "/$name.sql";

	append_to_file($script,
		"\\set ordering_group random(1, 5)\nSELECT publish('$name' || :client_id || '-' || :ordering_group);\n");
	my ($out, $err) = ('', '');
	my $run = IPC::Run::start([ 'pgbench', '-n', '-c', '3', '-t', $times, '-f', $script, $node->connstr('postgres') ],
		'>', \$out, '2>', \$err);
	return $run;
}

sub check
{
	my ($when) = @_;

	wait_for_empty($node, $_, "$when: $_ drains") foreach @all;
	foreach my $queue (@all)
	{
		is( sql("SELECT count(*) FROM published AS p FULL JOIN (SELECT id, count(*) FROM done WHERE queue = '$queue' GROUP BY id) AS d"
				  . " USING (id) WHERE p.queue = '$queue' AND d.count IS DISTINCT FROM 1"),
			'0',
			"$when: $queue: each task was handled once");
		is( sql("SELECT count(*) FROM (SELECT id, lag(id) OVER (PARTITION BY ordering_group ORDER BY n) AS before FROM done WHERE queue = '$queue') AS d"
				  . " WHERE id < before"),
			'0',
			"$when: $queue: tasks of one group or key were handled in order");
	}
	is(sql("SELECT string_agg(DISTINCT subscription, ' ') FROM ruststream.failure WHERE message ~ 'overlap'"),
		'', "$when: no tasks of one group or key have overlapped");
	return;
}

# ------------------------------------ many groups and keys, and a single one

start_publishers('many', $tasks)->finish;
sql("SELECT publish('alone') FROM generate_series(1, $tasks)");
check('while clients publish');
is(sql("SELECT sum(transient) FROM ruststream.stat_subscription WHERE subscription = 'fifo_strict'"),
	'0', 'no snapshot is older than the group lock of its claim');
cmp_ok(sql("SELECT count(*) FROM done WHERE attempt = 2"), '>', 0, 'some tasks were retried');

# Publish the next task of a group or key while the one before it is running.
sql("SELECT publish('trickle')"), wait_until_empty($node, 'fifo') foreach 1 .. $tasks / 3;
check('while single tasks are published');

# ------------------------------------------------ terminated and killed workers

my $run = start_publishers('going', $tasks);
foreach my $workers (1, 3, 2, 3)
{
	sql("SELECT ruststream.alter_subscription(subscription, workers => $workers) FROM ruststream.status");
	sql("SELECT count(pg_terminate_backend(pid)) FROM (SELECT pid FROM ruststream.stat_worker WHERE state = 'delivering' LIMIT 2) AS w"
	);
}
$run->finish;
check('while workers are terminated');

foreach my $kill (1 .. (long_run() ? 2 : 1))
{
	$run = start_publishers("killing$kill", $tasks);
	my $offset = -s $node->logfile;

	# Publish with each poll, because the other publishers may have finished already.
	wait_until($node,
		"SELECT publish('polling'); COMMIT; SELECT count(*) > 0 FROM ruststream.stat_worker WHERE state = 'delivering'"
	);
	kill 'KILL', sql("SELECT pid FROM ruststream.stat_worker ORDER BY state = 'delivering' DESC, pid LIMIT 1");
	$run->finish;
	$node->wait_for_log(qr/ready to accept connections/, $offset);
}
check('while processes are killed');

# ------------------------------------------------------- what a claim reads

# Return how many blocks of the queue are read per delivery.
sub blocks
{
	my ($subscription, $queue) = @_;
	my $sum = "SELECT sum(heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit) FROM pg_statio_user_tables"
	  . " WHERE relid = '$queue'::regclass";
	my $flush = "DO 'BEGIN PERFORM pg_stat_force_next_flush(); END'";
	my $result = $node->safe_psql(
		'postgres',
		"$flush;\n$sum;\nCALL ruststream.drain('$subscription', 200);\n$flush;\n$sum;\n"
		  . "SELECT count(*) FROM $queue WHERE processed_at IS NULL",
		new_session => 1);
	my ($before, $after) = split /\n/, $result;

	return ($after - $before) / 200;
}

sql('CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS $$$$');
foreach my $form ('row_lock', 'lease', 'advisory_lock')
{
	my $lock_key = $form eq 'advisory_lock' ? "'$form-{id}'" : 'NULL';

	foreach my $name ('ten', 'many', 'busy')
	{
		my $queue = "${form}_$name";

		sql("SELECT ruststream.create_queue('$queue', '$form', partition_key => true, lock_key => $lock_key)");
		sql("ALTER TABLE $queue SET (autovacuum_enabled = false)");
		sql("SELECT ruststream.subscribe('$queue', '$queue', 'nothing', workers => 0)");
	}
	# Make the plans while the queues are empty, and do not analyze the queues afterwards.
	sql("INSERT INTO ${form}_ten (partition_key, payload) SELECT i % 10, '1' FROM generate_series(1, 5000) AS i");
	sql("INSERT INTO ${form}_many (partition_key, payload) SELECT i, '1' FROM generate_series(1, 5000) AS i");
	sql("INSERT INTO ${form}_busy (partition_key, payload) SELECT 'busy', '1' FROM generate_series(1, 10000) AS i");
	sql("INSERT INTO ${form}_busy (partition_key, payload) SELECT i % 10, '1' FROM generate_series(1, 2000) AS i");

	# Another session holds the group lock of the key with almost all rows.
	my ($in, $out) = ('', '');
	my $holder = IPC::Run::start([ 'psql', '-XAtq', '-d', $node->connstr('postgres') ], '<', \$in, '>', \$out);
	$in .= "SELECT pg_advisory_lock(hashtextextended('public.${form}_busy:key:busy', 0));\n\\echo locked\n";
	$holder->pump until $out =~ /locked/;

	# A claim sometimes starts at the beginning of the index again, depending on the clock
	# (claim.c).  So use the lowest of several measurements.
	my ($ten, $many, $busy);
	my $left = 2000;
	while ($left > 1000)
	{
		$left -= 200;
		$ten = blocks("${form}_ten", "${form}_ten");
		$many = blocks("${form}_many", "${form}_many");
		$busy = blocks("${form}_busy", "${form}_busy");
		last if $many <= 2 * $ten && $busy <= 2 * $ten;
	}

	note "$form: blocks per delivery: ten keys $ten, 5,000 keys $many, 10,000 rows behind a busy key $busy";
	cmp_ok($many, '<=', 2 * $ten, "$form: a claim from many keys reads at most twice as much as one from ten keys");
	cmp_ok($busy, '<=', 2 * $ten, "$form: a claim with many rows behind a busy key reads at most twice as much");
	is( sql("SELECT count(*) FILTER (WHERE partition_key = 'busy'), count(*) FILTER (WHERE partition_key <> 'busy') FROM ${form}_busy WHERE processed_at IS NULL"
		),
		"10000|$left",
		"$form: the rows of the other keys are delivered");
	$in .= "\\q\n";
	$holder->finish;
}

done_testing();
