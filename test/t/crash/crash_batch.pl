# Kill workers and the postmaster during batches, at the failure points of each form.  Afterwards,
# no task may be lost, and each attempt must have had one effect.  The row of a killed delivery must
# be claimed again.  In the row lock form, it has no effect and its attempt is not counted.  In the
# other forms, its attempt is counted.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamCrash;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my @forms = (
	{
		queue => 'locked',
		form => "form => 'row_lock'",
		points => [
			qw(after_begin after_claim after_savepoint after_handler after_rollback_to
			  after_settle before_commit after_commit)
		]
	},
	{
		queue => 'leased',
		form => "form => 'lease'",
		points => [qw(after_claim after_claim_commit after_handler after_settle before_commit after_commit)]
	},
	{
		queue => 'keyed',
		form => "form => 'advisory_lock', lock_key => 'tasks-{id}'",
		points => [qw(after_lock after_take after_handler after_settle before_commit after_commit after_unlock)]
	});

my $crash = RuststreamCrash->new('batch_crash');
my $node = $crash->node;

sql_connects_to($node);

# A third of the tasks asks for a retry at its first attempt.  A batch also fails at the first
# attempt of its first row, if the number of that row is divisible by seven.
sub create_queue
{
	my ($queue, $form) = @_;

	sql(<<"SQL");
SELECT ruststream.create_queue('$queue', $form);
CREATE TABLE ${queue}_published (id bigint);
CREATE TABLE ${queue}_effect (id bigint, attempt integer, UNIQUE (id, attempt));
CREATE FUNCTION $queue(tasks ${queue}[], d ruststream.delivery[]) RETURNS ruststream.outcome[] LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO ${queue}_effect SELECT t.id::bigint, t.attempt FROM unnest(d) AS t;
	IF d[1].attempt = 1 AND tasks[1].id % 7 = 0 THEN
		RAISE EXCEPTION 'the first attempt fails';
	END IF;
	RETURN (SELECT array_agg(CASE WHEN t.attempt = 1 AND t.id::bigint % 3 = 1 THEN ruststream.retry_after('1 ms')
		ELSE ruststream.ack() END ORDER BY ordinality) FROM unnest(d) WITH ORDINALITY AS t);
END \$\$;
SELECT ruststream.subscribe('$queue', '$queue', '$queue', workers => 2, batch_size => 5, transactional => false, lease => '1 s',
	poll_interval => '100 ms', retry_delay => '1 ms');
SQL
	return;
}

foreach my $form (@forms)
{
	my $queue = $form->{queue};

	create_queue($queue, $form->{form});
	$crash->publish_by(
		sub {
			$crash->try_sql(<<"SQL");
WITH task AS (
	INSERT INTO $queue (payload) SELECT '{}' FROM generate_series(1, 30)
	WHERE (SELECT count(*) FROM (SELECT FROM $queue WHERE processed_at IS NULL LIMIT 15) AS waiting) < 15
	RETURNING id)
INSERT INTO ${queue}_published SELECT id FROM task
SQL
		});
	$crash->kill_at($_, 3, long_run()) foreach @{ $form->{points} };
	$crash->end_kills;
	wait_for_empty($node, $queue, "$queue: every task ends");
	# Many first attempts fail on purpose, which status may still show.
	like(sql("SELECT state FROM ruststream.status WHERE subscription = '$queue'"),
		qr/^(ok|degraded|failing)$/, "$queue: the subscription is served");
	sql("SELECT ruststream.pause('$queue')");
	$crash->check_tasks($queue, "${queue}_");
	is( sql(    "SELECT count(*) FROM ${queue}_effect AS e JOIN ruststream.failure AS f"
			  . " ON f.subscription = '$queue' AND f.id = e.id::text AND f.attempt = e.attempt AND f.sqlstate <> '55R01'"
		),
		'0',
		"$queue: failed attempts have no effect");
	note "$queue: "
	  . sql("SELECT format('%s tasks, %s effects, %s failures', (SELECT count(*) FROM ${queue}_published),"
		  . " (SELECT count(*) FROM ${queue}_effect), (SELECT count(*) FROM ruststream.failure WHERE subscription = '$queue'))"
	  );
}

# In the row lock form, a killed delivery leaves no trace.  Each attempt except the last was a
# failure or a retry.
is(sql(<<'SQL'), '0', 'locked: each attempt has one effect or one failure, and killed deliveries have neither');
WITH attempt AS (
	SELECT id, attempt FROM locked_effect
	UNION ALL SELECT id::bigint, attempt FROM ruststream.failure WHERE subscription = 'locked')
SELECT count(*) FROM (SELECT id, array_agg(attempt ORDER BY attempt) AS attempts FROM attempt GROUP BY id) AS a
WHERE attempts <> ARRAY(SELECT generate_series(1, cardinality(attempts))::bigint)
	OR cardinality(attempts) > CASE WHEN id % 3 = 1 THEN 2 ELSE 1 END
		+ (SELECT count(*) FROM ruststream.failure WHERE subscription = 'locked' AND id = a.id::text)
SQL
wait_for($node, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'", 'no key remains locked', '0');

$node->stop;
done_testing();
