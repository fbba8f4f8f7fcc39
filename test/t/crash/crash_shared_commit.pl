# Kill a worker or the postmaster at every failure point of a shared commit, during its first
# deliveries and during later ones.  All tasks of the commit must be available again immediately,
# without any effect.  Afterwards, every task must have had exactly one effect, no task may be lost,
# and no crash may have counted an attempt.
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
my $last = 7;    # a process reaches the point at most this often before its kill

my $crash = RuststreamCrash->new('shared_crash');
my $node = $crash->node;

# A task can write its effect only once.  At its first attempt, a quarter of the tasks fails, and
# another quarter asks for a retry.  All of them write first.
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('tasks');
CREATE TABLE published (id bigint);
CREATE TABLE effect (id bigint UNIQUE, attempt integer, xact xid8 DEFAULT pg_current_xact_id());
CREATE FUNCTION work(task tasks) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO effect VALUES (task.id, ruststream.attempt());
	IF ruststream.attempt() = 1 AND task.id % 4 = 1 THEN
		RETURN ruststream.retry_after('1 ms');
	ELSIF ruststream.attempt() = 1 AND task.id % 4 = 2 THEN
		RAISE EXCEPTION 'the first attempt fails';
	END IF;
	RETURN ruststream.ack();
END $$;
SELECT ruststream.subscribe('work', 'tasks', 'work', workers => 2, retry_delay => '1 ms',
	deliveries_per_commit => 20, max_commit_wait => '10 s');
SQL

$crash->publish_by(
	sub {
		$crash->try_sql(<<'SQL');
WITH task AS (
	INSERT INTO tasks (payload) SELECT '{}' FROM generate_series(1, 100)
	WHERE (SELECT count(*) FROM (SELECT FROM tasks WHERE processed_at IS NULL LIMIT 50) AS waiting) < 50
	RETURNING id)
INSERT INTO published SELECT id FROM task
SQL
	});

# ------------------------------------------------------------------ the kills

$crash->kill_at($_, $last, long_run()) foreach @points;

# ------------------------------------------------------------------- results

# Deliver the remaining tasks without further kills.
$crash->end_kills;
wait_for_empty($node, 'tasks', 'every task ends');

$crash->check_effects('tasks', '');
is( $node->safe_psql(
		'postgres', 'SELECT count(*) FROM effect WHERE attempt <> CASE WHEN id % 4 IN (1, 2) THEN 2 ELSE 1 END'),
	'0',
	'crashes have counted no attempts, and other failures have');
cmp_ok($node->safe_psql('postgres', 'SELECT max(n) FROM (SELECT count(*) AS n FROM effect GROUP BY xact) AS c'),
	'>', 7, 'deliveries have shared commits');

$crash->check_failures('id % 4 = 2', 'false');

$node->stop;
done_testing();
