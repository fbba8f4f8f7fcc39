# For the lease and the advisory lock form, kill workers, heartbeats and the postmaster at all
# failure points.  Afterwards, every task must have had exactly one effect, no task may be
# lost, and every committed claim must have counted one attempt.
#
# After a crash, the row of an interrupted delivery must not be claimed before its lease has ended.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamCrash;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my @delivery_points = qw(after_begin_delivery after_handler after_rollback
  after_settle before_commit after_commit);
my @extension_points = qw(extension_due extension_announced extension_written
  extension_committed);
my @forms = (
	{
		queue => 'leased',
		arguments => "form => 'lease'",
		points => [ qw(after_claim after_claim_commit), @delivery_points, @extension_points ]
	},
	{
		queue => 'keyed',
		arguments => "form => 'advisory_lock', lock_key => 'tasks-{id}'",
		points => [ qw(after_lock after_take), @delivery_points, 'after_unlock' ]
	});

my $crash = RuststreamCrash->new('form_crash');
my $node = $crash->node;

sql_connects_to($node);

# A trigger records all changes of a row: its claims, the extensions of its lease, and its return to
# the queue.
sql(<<'SQL');
CREATE TABLE event (
	n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
	queue text, task bigint, what text, attempt integer, locked_until timestamptz, retry_after timestamptz,
	at timestamptz DEFAULT clock_timestamp());
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
	locked_until timestamptz := to_jsonb(NEW) ->> 'locked_until';
	what text := CASE WHEN NEW.processed_at IS NOT NULL THEN 'ended' WHEN NEW.attempt <> OLD.attempt THEN 'claimed'
		WHEN locked_until IS NULL THEN 'returned' ELSE 'extended' END;
BEGIN
	INSERT INTO event (queue, task, what, attempt, locked_until, retry_after)
	VALUES (TG_TABLE_NAME, NEW.id, what, NEW.attempt, locked_until, NEW.retry_after);
	RETURN NULL;
END $$;
SQL

# A task can write its effect only once.  A third of the tasks returns ack, a third asks for a
# retry, and a third raises an error at its first attempt.  All of them write first.  Some run
# longer than half of their lease.
sub create_form
{
	my ($form) = @_;
	my $queue = $form->{queue};

	sql(<<"SQL");
SELECT ruststream.create_queue('$queue', $form->{arguments});
CREATE TRIGGER note AFTER UPDATE ON $queue FOR EACH ROW EXECUTE FUNCTION note();
CREATE TABLE ${queue}_published (id bigint);
CREATE TABLE ${queue}_effect (id bigint UNIQUE, attempt integer);
CREATE FUNCTION $queue(task $queue) RETURNS ruststream.outcome LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO ${queue}_effect VALUES (task.id, ruststream.attempt());
	PERFORM pg_sleep((task.payload ->> 'seconds')::float);
	IF ruststream.attempt() = 1 AND task.id % 3 = 1 THEN
		RETURN CASE WHEN task.id % 2 = 0 THEN ruststream.retry() ELSE ruststream.retry_after('1 ms') END;
	ELSIF ruststream.attempt() = 1 AND task.id % 3 = 2 THEN
		RAISE EXCEPTION 'the first attempt fails';
	END IF;
	RETURN ruststream.ack();
END \$\$;
SELECT ruststream.subscribe('$queue', '$queue', '$queue', workers => 4, lease => '1 s',
	poll_interval => '100 ms', retry_delay => '1 ms');
SQL
	return;
}

# Add $number tasks that run for $seconds, if fewer than $few are left.
sub publish
{
	my ($queue, $seconds, $few, $number) = @_;

	$crash->try_sql(<<"SQL");
WITH task AS (
	INSERT INTO $queue (payload)
	SELECT '{"seconds": $seconds}' FROM generate_series(1, $number)
	WHERE (SELECT count(*) FROM (SELECT FROM $queue WHERE processed_at IS NULL LIMIT $few) AS waiting) < $few
	RETURNING id)
INSERT INTO ${queue}_published SELECT id FROM task
SQL
	return;
}

sub run_form
{
	my ($form) = @_;
	my $queue = $form->{queue};

	create_form($form);
	foreach my $point (@{ $form->{points} })
	{
		my $extension = $point =~ /^extension/;

		# Without max_attempts, a claim is not flushed, so the crash usually undoes it.  Set it for
		# some points, so that some claims certainly survive.
		my $limit =
		  $point =~ /^after_(handler|settle)$/
		  ? "max_attempts => 10000"
		  : "reset => '{max_attempts}'";
		$crash->sql("SELECT ruststream.alter_subscription('$queue', $limit)");

		# A lease is extended after half of its length.  There is at most one such task per worker,
		# so each returning row finds a worker.
		$crash->publish_by(
			$extension
			? sub { publish($queue, 0.7, 4, 1) }
			: sub { publish($queue, 0, 15, 30) });
		$crash->kill_at($point, $extension ? 1 : 3, long_run());
	}
	$crash->end_kills;
	wait_for_empty($node, $queue, "$queue: every task ends");
	# Many first attempts fail on purpose, which status may still show.
	like(sql("SELECT state FROM ruststream.status WHERE subscription = '$queue'"),
		qr/^(ok|degraded|failing)$/, "$queue: the subscription is served");
	sql("SELECT ruststream.pause('$queue')");
	return;
}

sub check_effects
{
	my ($queue) = @_;

	$crash->check_effects($queue, "${queue}_");
	note "$queue: "
	  . sql("SELECT string_agg(what || ' ' || n, ', ' ORDER BY what) FROM (SELECT what, count(*) AS n FROM event"
		  . " WHERE queue = '$queue' GROUP BY what) AS counted");
	return;
}

sub check_attempts
{
	my ($queue) = @_;

	is(sql(<<"SQL"), '0', "$queue: each committed claim has counted one attempt, and nothing else has");
SELECT count(*) FROM (
	SELECT attempt, 1 + count(*) FILTER (WHERE what = 'claimed') OVER (PARTITION BY task ORDER BY n) AS counted
	FROM event WHERE queue = '$queue') AS e
WHERE attempt <> counted
SQL
	is(sql(<<"SQL"), '0', "$queue: a delivery reports the number of claims, including its own");
SELECT count(*) FROM ${queue}_effect AS e
JOIN (SELECT task, count(*) AS claims FROM event WHERE queue = '$queue' AND what = 'claimed' GROUP BY task) AS c
	ON c.task = e.id
WHERE e.attempt <> c.claims
SQL
	is(sql("SELECT count(*) FROM ${queue}_effect WHERE attempt = 1 AND id % 3 <> 0"),
		'0', "$queue: no first attempt that should fail has been acked");
	cmp_ok(sql("SELECT count(*) FROM ${queue}_effect WHERE attempt > CASE WHEN id % 3 = 0 THEN 1 ELSE 2 END"),
		'>', 0, "$queue: some deliveries were killed after their claims");
	return;
}

# The settlement of a failed delivery returns the row and records the failure, or does neither.
sub check_failures
{
	my ($queue) = @_;

	is(sql(<<"SQL"), '0', "$queue: every failure is recorded once, and nothing else");
WITH failed AS (
	SELECT r.task::text FROM event AS r
	WHERE r.queue = '$queue' AND r.what = 'returned' AND r.attempt = 2 AND r.task % 3 = 2),
recorded AS (
	SELECT id AS task FROM ruststream.failure
	WHERE subscription = '$queue' AND message = 'the first attempt fails')
SELECT (SELECT count(*) FROM ((TABLE failed EXCEPT ALL TABLE recorded) UNION ALL
	(TABLE recorded EXCEPT ALL TABLE failed)) AS differs)
	+ (SELECT count(*) FROM ruststream.failure WHERE subscription = '$queue'
		AND message NOT IN ('the first attempt fails', 'the lease expired before the task was settled')
		AND NOT (message = 'the handler returned retry' AND id::bigint % 6 = 4 AND attempt = 1))
SQL
	return;
}

# A row is due again when the lease of its last delivery has ended, or immediately if it has no
# lease.  A row that a settlement has returned is due at the time that the settlement has written.
sub check_redelivery
{
	my ($form) = @_;
	my $queue = $form->{queue};

	sql(<<"SQL");
DROP TABLE IF EXISTS redelivery;
CREATE TABLE redelivery AS
SELECT task, died, due, at
FROM (
	SELECT task, n, what, at, before <> 'returned' AS died,
		greatest(CASE WHEN before = 'returned' THEN retry_after ELSE locked_until END, before_at) AS due
	FROM (
		SELECT task, n, what, at, lag(what) OVER w AS before, lag(at) OVER w AS before_at,
			lag(locked_until) OVER w AS locked_until, lag(retry_after) OVER w AS retry_after
		FROM event WHERE queue = '$queue' WINDOW w AS (PARTITION BY task ORDER BY n)) AS e) AS e
WHERE what = 'claimed' AND due IS NOT NULL
SQL
	# Omit the tasks that answer retry(), because that writes nothing in the advisory lock form.
	cmp_ok(sql('SELECT count(*) FROM redelivery WHERE died AND task % 6 <> 4'),
		'>', 0, "$queue: some rows were delivered again after a kill");
	is(sql("SELECT count(*) FROM redelivery WHERE at < due"), '0', "$queue: no row is delivered before it is due");
	return;
}

foreach my $form (@forms)
{
	run_form($form);
	check_effects($form->{queue});
	check_attempts($form->{queue});
	check_failures($form->{queue});
	check_redelivery($form);
}
wait_for($node, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'", 'no key remains locked', '0');

$node->stop;
done_testing();
