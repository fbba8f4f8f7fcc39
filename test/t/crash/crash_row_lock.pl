# Kill a worker or the postmaster at every failure point of a delivery.  Afterwards,
# every task must have had exactly one effect, no task may be lost, and no crash may have counted an
# attempt.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamCrash;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my @points = qw(after_begin after_claim after_savepoint after_handler
  after_rollback_to after_settle before_commit after_commit);

my $crash = RuststreamCrash->new('crash');
my $node = $crash->node;

# A task can write its effect only once.  A third of the tasks returns ack, a third asks for a
# retry, and a third raises an error at its first attempt.  All of them write first.
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('tasks');
CREATE TABLE published (id bigint);
CREATE TABLE effect (id bigint UNIQUE, attempt integer);
CREATE FUNCTION work(task tasks) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO effect VALUES (task.id, ruststream.attempt());
	IF ruststream.attempt() = 1 AND task.id % 3 = 1 THEN
		RETURN CASE WHEN task.id % 2 = 0 THEN ruststream.retry() ELSE ruststream.retry_after('1 ms') END;
	ELSIF ruststream.attempt() = 1 AND task.id % 3 = 2 THEN
		RAISE EXCEPTION 'the first attempt fails';
	END IF;
	RETURN ruststream.ack();
END $$;
SELECT ruststream.subscribe('work', 'tasks', 'work', workers => 2, retry_delay => '1 ms');
SQL

$crash->publish_by(
	sub {
		$crash->try_sql(<<'SQL');
WITH task AS (
	INSERT INTO tasks (payload) SELECT '{}' FROM generate_series(1, 30)
	WHERE (SELECT count(*) FROM (SELECT FROM tasks WHERE processed_at IS NULL LIMIT 15) AS waiting) < 15
	RETURNING id)
INSERT INTO published SELECT id FROM task
SQL
	});

# ------------------------------------------------------------------ the kills

$crash->kill_at($_, 3, long_run()) foreach @points;

# ------------------------------------------------------------------- results

# Deliver the remaining tasks without further kills.
$crash->end_kills;
wait_for_empty($node, 'tasks', 'every task ends');

$crash->check_effects('tasks', '');
is( $node->safe_psql('postgres', 'SELECT count(*) FROM effect WHERE attempt <> CASE WHEN id % 3 = 0 THEN 1 ELSE 2 END'),
	'0',
	'crashes have counted no attempts, and other failures have');

$crash->check_failures('id % 3 = 2', 'id % 6 = 4');

# Many first attempts fail on purpose, which status may still show.
like($node->safe_psql('postgres', 'SELECT state FROM ruststream.status'),
	qr/^(ok|degraded|failing)$/, 'the subscription is served');
like(
	slurp_file($node->logfile),
	qr/the server crashed while ruststream was delivering row \d+ of public\.tasks for subscription "work"/,
	'the log names the delivery whose process has crashed');

$node->stop;
done_testing();
