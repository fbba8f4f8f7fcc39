# Workers of each form: timeouts and cancels of handlers, redrive, which wakes idle workers, and
# resetting the counters.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('operating', conf => "ruststream.max_workers = 8\nruststream.idle_timeout = 1h\n");

sql_connects_to($node);

sql(<<'SQL');
CREATE ROLE app LOGIN;
CREATE ROLE member LOGIN IN ROLE app;
CREATE ROLE stranger LOGIN IN ROLE pg_monitor;
CREATE SCHEMA app AUTHORIZATION app;
GRANT USAGE ON SCHEMA app TO stranger;
SET SESSION AUTHORIZATION app;
CREATE TABLE app.done (queue text, id text, attempt int, pid int DEFAULT pg_backend_pid());

-- If the payload asks for it, the first attempt sleeps for an hour.
CREATE FUNCTION app.serve(payload jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO app.done VALUES (d.subscription, d.id, d.attempt);
	IF payload ? 'fails' AND d.attempt = 1 THEN
		RAISE EXCEPTION 'it fails';
	ELSIF payload ? 'sleeps' AND d.attempt = 1 THEN
		PERFORM pg_sleep(3600);
	END IF;
END $$;
CREATE PROCEDURE app.steps(payload jsonb, d ruststream.delivery) LANGUAGE plpgsql AS $$
BEGIN
	COMMIT;
	INSERT INTO app.done VALUES (d.subscription, d.id, d.attempt);
	IF payload ? 'sleeps' AND d.attempt = 1 THEN
		PERFORM pg_sleep(3600);
	END IF;
END $$;
SELECT ruststream.create_queue('app.row_lock', retention => '0'),
	ruststream.create_queue('app.lease', form => 'lease', retention => '0'),
	ruststream.create_queue('app.keyed', form => 'advisory_lock', lock_key => 'keyed-{id}', retention => '0'),
	ruststream.create_queue('app.apart', form => 'lease', retention => '0'),
	ruststream.create_queue('app.steps', form => 'advisory_lock', lock_key => 'steps-{id}', retention => '0');
SELECT ruststream.subscribe('row_lock', 'app.row_lock', 'app.serve', retry_delay => '0', poll_interval => '1 h'),
	ruststream.subscribe('lease', 'app.lease', 'app.serve', retry_delay => '0', poll_interval => '1 h'),
	ruststream.subscribe('keyed', 'app.keyed', 'app.serve', retry_delay => '0', poll_interval => '1 h'),
	ruststream.subscribe('apart', 'app.apart', 'app.serve', retry_delay => '0', transactional => false, poll_interval => '1 h'),
	ruststream.subscribe('steps', 'app.steps', 'app.steps', retry_delay => '0', transactional => false, poll_interval => '1 h');
SQL
my @queues = qw(row_lock lease keyed apart steps);

sub has_failed
{
	my ($queue, $message) = @_;
	return sql(
		qq{SELECT count(*) FROM ruststream.failure
		WHERE subscription = '$queue' AND sqlstate = '57014' AND message LIKE '$message%'});
}

my $sleeps = q{SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'};

# Cancel a running task.
for my $queue (@queues)
{
	my $id = sql(qq{SELECT ruststream.publish('app.$queue', '{"sleeps": 1}')});

	wait_until($node, $sleeps, 1);
	is(sql(qq{SELECT ruststream.cancel('app.$queue', $id)}), 't', "$queue: a running task can be cancelled");
	wait_until_empty($node, 'ruststream.running_delivery');
	is(sql('SELECT count(*) FROM ruststream.failure'), 0, "$queue: that is no failure");
	is(sql('SELECT count(*) FROM app.done'), 0, "$queue: the writes of the cancelled handler are undone");
}

# Cancel the head of a FIFO group, which is not due.
sql(<<'SQL');
SET SESSION AUTHORIZATION app;
SELECT ruststream.create_queue('app.fifo', groups => true, fifo => true);
INSERT INTO app.fifo (payload, group_name, priority, retry_after)
VALUES ('{}', 'fifo', 0, now()), ('{}', 'fifo', 1, now() + '1 day'), ('{}', 'fifo', 2, now());
SELECT ruststream.subscribe('fifo', 'app.fifo', 'app.serve', poll_interval => '1 h', on_error => 'retry_after');
SQL
wait_until($node,
	q{SELECT bool_and(state = 'idle') AND (SELECT count(*) = 1 FROM app.done) FROM ruststream.stat_worker});
sql(q{SELECT ruststream.cancel('app.fifo', 2)});
wait_for_empty($node, 'app.fifo', 'cancel wakes a worker for the next task of the group');
sql(q{SELECT ruststream.unsubscribe('fifo')});

# Cancel the run of a schedule.
sql(<<'SQL');
CREATE SEQUENCE hang_starts;
CREATE FUNCTION hang() RETURNS void LANGUAGE sql AS $$ SELECT pg_sleep(3600) WHERE nextval('hang_starts') = 1 $$;
SELECT ruststream.schedule('hang', '1 s', 'hang');
SQL
wait_until($node, $sleeps, 1);
is(sql(q{SELECT ruststream.cancel('ruststream.schedule', 'hang')}), 't', "a schedule's run can be cancelled");
wait_for(
	$node,
	q{SELECT acked > 0 FROM ruststream.stat_subscription WHERE subscription = 'hang'},
	'the schedule continues');
is(sql(q{SELECT count(*) FROM ruststream.failure WHERE subscription = 'hang'}), 0, 'the cancel is no failure');
is(sql(q{SELECT result, attempts FROM ruststream.schedule_runs WHERE name = 'hang' ORDER BY run_at LIMIT 1}),
	'discarded|1', 'the cancelled run is not retried');
sql(q{SELECT ruststream.unschedule('hang')});

# The schedule's owner has no subscription left, so its worker exits.  Below, that must not look like a timeout's effect.
wait_until($node, q{SELECT bool_and(usename = 'app') FROM pg_stat_activity WHERE backend_type = 'ruststream worker'});

# A timeout cancels a handler.  The worker continues afterwards.
for my $queue (@queues)
{
	my %before = map { $_ => 1 } backends_of($node, 'ruststream worker');

	sql(qq{SELECT ruststream.alter_subscription('$queue', timeout => '1 s')});
	sql(qq{SELECT ruststream.publish('app.$queue', '{"sleeps": 1}')});
	wait_until_empty($node, "app.$queue");
	is(has_failed($queue, 'the handler was cancelled after its timeout of 1 s'),
		1, "$queue: the handler was cancelled after its timeout");
	is( scalar(grep { $before{$_} } backends_of($node, 'ruststream worker')),
		scalar(keys %before),
		"$queue: no worker has exited because of the timeout");
	sql(qq{SELECT ruststream.alter_subscription('$queue', reset => ARRAY['timeout'])});
}
# A cancel ends exactly one delivery.  Cancel rows repeatedly while many short deliveries run.  Each
# row for which cancel returned true must have no effect, and each other row one.
sql(<<'SQL');
TRUNCATE app.done, ruststream_internal.failure_history;
SELECT ruststream.alter_subscription('row_lock', workers => 2);
INSERT INTO app.row_lock (payload) SELECT '{}' FROM generate_series(1, 4000);
SQL
sql(<<'SQL');
SET SESSION AUTHORIZATION member;
CREATE TABLE app.hit (id text);
DO $$
BEGIN
	FOR i IN 1 .. 100000 LOOP
		INSERT INTO app.hit SELECT w.id FROM ruststream.running_delivery AS w
			WHERE w.subscription = 'row_lock' AND ruststream.cancel('app.row_lock', w.id);
		EXIT WHEN i % 100 = 0 AND NOT EXISTS (SELECT FROM app.row_lock);
		COMMIT;
	END LOOP;
END $$;
SQL
wait_until_empty($node, 'app.row_lock');
is(sql('SELECT count(*) FROM ruststream.failure'), 0, 'no delivery has failed');
is(sql('SELECT count(*), count(DISTINCT id) FROM (SELECT id FROM app.done UNION ALL TABLE app.hit) AS t'),
	'4000|4000', 'each row has one effect, or was cancelled');

# Privileges.
my ($code, $out, $err) =
  $node->psql('postgres', q{SELECT ruststream.cancel('app.row_lock', '1')}, extra_params => [ '-U', 'stranger' ]);
like($err, qr/permission denied to cancel tasks of queue app.row_lock/, 'a stranger cannot cancel a delivery');
($code, $out, $err) =
  $node->psql('postgres', q{SELECT ruststream.reset_stats('row_lock')}, extra_params => [ '-U', 'stranger' ]);
like($err, qr/permission denied for subscription "row_lock"/, 'a stranger cannot reset the counters of a subscription');
$node->safe_psql('postgres', 'SELECT ruststream.reset_stats()', extra_params => [ '-U', 'stranger' ]);
cmp_ok(sql('SELECT min(deliveries) FROM ruststream.stat_subscription'),
	'>', 0, 'resetting all counters does not affect those of other owners');

# Reset the counters.  A worker counts a delivery after the commit, but before the delivery ends.
wait_until_empty($node, 'ruststream.running_delivery');
sql(q{SELECT ruststream.reset_stats('row_lock')});
is( sql(q{SELECT deliveries + acked + failed, stats_reset > now() - interval '1 h' FROM ruststream.stat_subscription
	WHERE subscription = 'row_lock'}),
	'0|t',
	'reset_stats resets the counters of one subscription');
cmp_ok(sql(q{SELECT min(deliveries) FROM ruststream.stat_subscription WHERE subscription <> 'row_lock'}),
	'>', 0, 'reset_stats does not reset the counters of other subscriptions');
$node->safe_psql('postgres', 'SELECT ruststream.reset_stats()', extra_params => [ '-U', 'member' ]);
is(sql('SELECT sum(deliveries) FROM ruststream.stat_subscription'),
	'0', 'reset_stats without an argument resets all counters');
sql(q{SELECT ruststream.publish('app.row_lock', '{}')});
wait_until_empty($node, 'app.row_lock');
wait_for(
	$node,
	q{SELECT deliveries, acked FROM ruststream.stat_subscription WHERE subscription = 'row_lock'},
	'the counters continue after the reset', '1|1');

# redrive wakes a worker that would otherwise sleep for an hour.
sql(<<'SQL');
SET SESSION AUTHORIZATION app;
SELECT ruststream.create_queue('app.grouped', groups => true, retention => '0');
SELECT ruststream.subscribe('grouped', 'app.grouped', 'app.serve', poll_interval => '1 h', dead_letter => 'dead', max_attempts => 1);
SELECT ruststream.publish('app.grouped', '{"fails": 1}', 'grouped');
SQL
wait_until($node, q{SELECT group_name = 'dead' FROM app.grouped});
wait_until($node, q{SELECT bool_and(state = 'idle') FROM ruststream.stat_worker});
sql(q{UPDATE app.grouped SET payload = '{}'; SELECT ruststream.redrive('app.grouped')});
wait_for_empty($node, 'app.grouped', 'a redriven row is delivered without a poll');

# The lease of a row with a long id is not extended.  Each worker warns only once.
sql(<<'SQL');
SET SESSION AUTHORIZATION app;
CREATE TABLE app.long (id text PRIMARY KEY, payload jsonb DEFAULT '{}', locked_until timestamptz);
SELECT ruststream.attach_queue('app.long', 'id', payload_column => 'payload', locked_until_column => 'locked_until', delete_finished => true);
SELECT ruststream.subscribe('long', 'app.long', 'app.serve');
INSERT INTO app.long VALUES (repeat('x', 1023)), (repeat('y', 1024)), (repeat('z', 2000));
SQL
wait_until_empty($node, 'app.long');
my @warned = PostgreSQL::Test::Utils::slurp_file($node->logfile) =~
  /does not extend the leases of rows whose id takes 1024 bytes/g;
is( scalar(@warned),
	sql(q{SELECT count(DISTINCT pid) FROM app.done WHERE queue = 'long' AND id ~ '^[yz]'}),
	'the warning appears once per process');

$node->stop;
done_testing();
