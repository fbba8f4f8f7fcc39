# In both editions, a claim records an expired lease as a failure, and a dead task keeps its traceback.
# The counter, the view and the log agree on what a failure is.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('lost');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

# Return a query for the counter "failed", and the ids and attempts of the expired leases.
sub lost
{
	my ($name) = @_;

	return "SELECT failed, (SELECT string_agg(id || '.' || attempt, ' ' ORDER BY at) FROM ruststream.failure
			WHERE subscription = '$name' AND sqlstate = '55R01')
		FROM ruststream.stat_subscription WHERE subscription = '$name';";
}

# Return SQL that claims a task, and lets its lease expire.
sub crash
{
	my ($name) = @_;

	return "SELECT FROM ruststream.claim('$name');
		UPDATE $name SET locked_until = now() - interval '1 s' WHERE locked_until IS NOT NULL;";
}

sub check_claims
{
	my ($name, $key, $options) = @_;
	my ($claim, $crash, $lost) = ("SELECT FROM ruststream.claim('$name');", crash($name), lost($name));

	is( sql("SELECT FROM ruststream.subscribe('$name', ruststream.create_queue('$name', 'lease', partition_key => true),
				NULL, $options);
			INSERT INTO $name (id, partition_key) VALUES (1, $key); $crash
			CALL ruststream.wait('$name', '1 min');
			BEGIN; $claim ROLLBACK;
			BEGIN; SAVEPOINT a; SAVEPOINT b; $claim RELEASE b; ROLLBACK TO a; COMMIT; $lost"),
		'0|',
		"$database, $name: neither wait nor a claim that is rolled back records a lease");
	is( sql("BEGIN; SELECT c.row ->> 'locked_until' IS NOT NULL FROM ruststream.claim('$name') AS c; ROLLBACK",
			new_session => 1),
		't',
		"$database, $name: the next worker sees the expired lease");
	is( sql("$crash
			SELECT FROM ruststream.claim('$name'), ruststream.release('$name', id, lease, '1 us');
			SELECT attempt FROM ruststream.claim('$name'); $lost"),
		"3\n2|1.1 1.2",
		"$database, $name: each expired lease is recorded once, except that of a release");
	return;
}

# The state "failing" takes a minute, so read the stored score.  The extension has a file from a score of 3.
sub check_score
{
	my $is_high = "SELECT count(*) > 0 FROM pg_ls_dir('pg_stat') AS f WHERE f LIKE 'ruststream.failing.%'";
	my $crash = "SELECT FROM ruststream.claim('looping', 3); UPDATE looping SET locked_until = now();";

	$is_high = "SELECT (ruststream_internal.health_of(subscription_id, array_agg(c))).score = 3
		FROM ruststream_internal.counter AS c GROUP BY subscription_id" if $database eq 'plain';
	is( sql("SELECT FROM ruststream.subscribe('looping', ruststream.create_queue('looping', 'lease'), NULL);
			INSERT INTO looping (id) VALUES (1), (2), (3); $crash $crash $is_high"),
		'f',
		"$database: the first expired lease of a task is not scored");
	sql($crash);
	ok($node->poll_query_until($database, $is_high), "$database: the second one is scored");
	return;
}

# Another session locks a leased row, as a claim does that finds the row taken.  That session commits as soon as the
# worker has rolled back, and either waits or has gone.  $body runs in the first attempt.
sub check_locked_row
{
	my ($name, $body, $expected) = @_;
	my $other = $node->open_session($database);

	sql(<<"SQL");
CREATE FUNCTION $name(jsonb) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	IF ruststream.attempt() = 1 THEN
		PERFORM pg_advisory_xact_lock(1);
		$body;
	END IF;
END \$\$;
SELECT ruststream.subscribe('$name', ruststream.create_queue('$name', 'lease'), '$name',
	lease => '1 h', retry_delay => '0', workers => 0);
ALTER TABLE $name ADD CHECK (outcome IS NULL OR attempt > 2);
INSERT INTO $name (id, payload) VALUES (1, '1');
SQL
	$other->do('SELECT pg_advisory_lock(1)');
	my $psql =
	  IPC::Run::start([ 'psql', '-X', '-d', $node->connstr($database), '-c', "CALL ruststream.drain('$name')" ],
		'>&', '/dev/null');
	wait_until($node, q{SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'advisory'});
	$other->do(<<"SQL");
DO \$\$
DECLARE
	worker integer := (SELECT pid FROM pg_stat_activity WHERE wait_event = 'advisory');
BEGIN
	PERFORM FROM $name FOR UPDATE;
	PERFORM pg_advisory_unlock(1);
	WHILE EXISTS (SELECT FROM pg_stat_activity
		WHERE pid = worker AND wait_event IN ('Extension', 'PgSleep', 'transactionid') IS NOT TRUE)
	LOOP
		PERFORM pg_sleep(0.005), pg_stat_clear_snapshot();
	END LOOP;
END \$\$
SQL
	$psql->finish;
	$other->disconnect;
	is(sql("SELECT outcome, (SELECT sqlstate FROM ruststream.failure WHERE subscription = '$name') FROM $name"),
		$expected, "$database, $name: a short lock on the row does not leave its lease to expire");
	return;
}

# Another session keeps all rows of a batch locked.  A second for each row would exceed the timeout of the test.
sub check_locked_batch
{
	my $other = $node->open_session($database);

	sql(<<'SQL');
SELECT ruststream.create_queue('held', 'lease');
CREATE FUNCTION held(held[]) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock(1)';
SELECT ruststream.subscribe('held', 'held', 'held', batch_size => 200, transactional => false, lease => '1 h',
	workers => 0);
ALTER TABLE held ADD CHECK (outcome IS NULL);
INSERT INTO held (payload) SELECT '1' FROM generate_series(1, 200);
SQL
	$other->do('SELECT pg_advisory_lock(1)');
	my $psql = IPC::Run::start([ 'psql', '-X', '-d', $node->connstr($database), '-c', "CALL ruststream.drain('held')" ],
		'>&', '/dev/null');
	wait_until($node, q{SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'advisory'});
	$other->do('BEGIN; SELECT FROM held FOR UPDATE; SELECT pg_advisory_unlock(1)');
	ok($node->poll_query_until($database, q{SELECT count(*) = 0 FROM pg_stat_activity WHERE query LIKE 'CALL%'}),
		"$database: the locked rows of a batch share one wait");
	$other->disconnect;
	$psql->finish;
	return;
}

# Task 1 has lost its last attempt, and the claim of the more urgent task 2 revokes its lease.
sub check_overtaken
{
	my ($name, $queue, $key) = @_;
	my $create = sub {
		my ($table, $handler) = @_;
		return "SELECT FROM ruststream.subscribe('$table', ruststream.create_queue('$table', 'lease', $queue), $handler,
				max_attempts => 2, on_error => 'retry_after');
			ALTER TABLE $table ALTER $key SET DEFAULT '$table';
			INSERT INTO $table (id, payload, priority, attempt, locked_until)
				VALUES (1, '1', 5, 3, now() - interval '1 s'), (2, '2', 1, 1, NULL);";
	};
	my $result = sub { return "SELECT outcome, attempt FROM $_[0] ORDER BY id;" . lost($_[0]) };

	is( sql($create->($name, "'conflict_once', workers => 0") . "CALL ruststream.drain('$name');" . $result->($name)),
		"dead|3\ncompleted|2\n1|1.2",
		"$database, $name: a lost last attempt is not repeated behind another task, and is one failure");
	is( sql("ALTER SEQUENCE starts RESTART; INSERT INTO $name (id, payload, attempt) VALUES (3, '3', 2);
			CALL ruststream.drain('$name'); SELECT outcome, last_value FROM $name, starts WHERE id = 3"),
		'completed|2',
		"$database, $name: a transient failure in the last attempt is not taken for a loss");
	is( sql("ALTER SEQUENCE starts RESTART; INSERT INTO $name (id, payload, attempt) VALUES (4, '4', 2);
			CALL ruststream.drain('$name'); UPDATE $name SET retry_after = now() WHERE id = 4;
			CALL ruststream.drain('$name'); SELECT outcome, last_value FROM $name, starts WHERE id = 4"),
		'completed|3',
		"$database, $name: .. not even after a snooze");

	$name .= '_outside';
	is( sql($create->($name, 'NULL')
			  . "SELECT FROM ruststream.claim('$name'), ruststream.settle('$name', id, lease => lease);
			SELECT FROM ruststream.claim('$name'), ruststream.settle('$name', id, '(dead_letter,,lost,55R01,,,,)', lease);"
			  . $result->($name)),
		"dead|3\ncompleted|2\n1|1.2",
		"$database, $name: an external worker ends such a task without another failure or attempt");
	return;
}

# The attempts of a dead letter must not look like a lost one to the subscription of its new group.
sub check_moved
{
	my ($name, $queue) = @_;
	my $subscribe = sub {
		my ($group, $settings) = @_;
		$node->psql(
			$database,
			"SELECT ruststream.subscribe('${name}_$group', '$name', 'decline',
				group_name => '$group', workers => 0, max_attempts => 2, on_error => 'retry' $settings)",
			stderr => \my $messages);
		return $messages;
	};

	sql("SELECT ruststream.create_queue('$name', $queue, groups => true)");
	is($subscribe->('pay', q{, dead_letter => 'refund'}) . $subscribe->('refund', ''),
		'', "$database, $name: a reader of dead letters with the same limit gets no warning");
	is( sql("SELECT FROM ruststream.publish('$name', '1', 'pay'"
			  . ($queue =~ /partition_key/ ? ", partition_key => 'k'" : '') . ");
			UPDATE $name SET attempt = 2; CALL ruststream.drain('${name}_pay'); SELECT group_name, attempt FROM $name"),
		'refund|1',
		'.. because the move resets the attempt');
	is( sql("CALL ruststream.drain('${name}_refund');
			SELECT min(attempt) FROM ruststream.failure WHERE subscription = '${name}_refund'"),
		1,
		'.. so that the reader starts the task');
	return;
}

sub check_cleared_lease
{
	is(sql(<<'SQL'), "dead|3\n{1,2}", "$database: max_attempts limits a handler that clears its lease and commits");
SELECT FROM ruststream.create_queue('cleared', 'lease');
CREATE FUNCTION clear(payload jsonb) RETURNS void LANGUAGE sql
	AS 'UPDATE cleared SET locked_until = NULL WHERE attempt < 5';
SELECT FROM ruststream.subscribe('cleared', 'cleared', 'clear',
	workers => 0, max_attempts => 2, retry_delay => '0', transactional => false);
INSERT INTO cleared (payload) VALUES ('1');
CALL ruststream.drain('cleared');
CALL ruststream.drain('cleared');
CALL ruststream.drain('cleared');
SELECT outcome, attempt FROM cleared;
SELECT array_agg(attempt ORDER BY attempt) FROM ruststream.failure WHERE subscription = 'cleared'
SQL
	is(sql(q{SET array_nulls = off; SELECT ruststream.redrive('cleared')}), 1, '.. and redrive ignores array_nulls');
	return;
}

for (qw(postgres plain))
{
	$database = $_;
	check_score();
	sql(<<'SQL');
CREATE SEQUENCE starts;
CREATE FUNCTION conflict_once(payload jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF nextval('starts') = 1 AND payload IN ('3', '4') THEN
		RAISE serialization_failure;
	ELSIF currval('starts') = 2 AND payload = '4' THEN
		RETURN ruststream.snooze('1 h');
	END IF;
	RETURN ruststream.ack();
END $$
SQL
	check_overtaken('behind_key', 'partition_key => true', 'partition_key');
	check_overtaken('behind_group', 'groups => true, fifo => true', 'group_name');
	sql(q{CREATE FUNCTION decline(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'declined'; END $$});
	check_moved('moved_key', q{'lease', partition_key => true});
	check_moved('moved_fifo', q{'lease', fifo => true});
	check_moved('moved_keyless', q{'lease'});
	check_moved('moved_locked', q{'row_lock', partition_key => true});
	check_cleared_lease();
	check_locked_row('conflicting', 'RAISE serialization_failure', 'completed|');
	check_locked_row('refused_ack', 'NULL', 'completed|23514');
	check_locked_batch();
	check_claims('keyless', 'NULL', 'fair => false');
	check_claims('keyed', 7, 'fair => false');
	check_claims('fair', 7, 'fair => true');
	check_claims('overlapping', 7, 'workers_per_key => 2');
	is( sql("UPDATE keyed SET locked_until = now() - interval '1 s';
			INSERT INTO keyed (id, partition_key, retry_after) VALUES (2, 7, '2000-01-01');
			SELECT id FROM ruststream.claim('keyed');" . lost('keyed')),
		"2\n3|1.1 1.2 1.3",
		"$database: a lease is recorded if the claim of another row revokes it");

	sql(<<'SQL');
CREATE FUNCTION fail(payload jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF payload = '1' THEN
		RAISE 'broken' USING DETAIL = repeat('x', 9000) || ' the cause';
	END IF;
	RETURN ruststream.dead_letter(E'hopeless\nline 1\nline 2');
END $$;
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', 'lease'), 'fail', max_attempts => 2, workers => 0);
INSERT INTO jobs (id, payload) VALUES (1, '1'), (2, '2');
SQL
	is(sql(crash('jobs') . "CALL ruststream.drain('jobs');" . lost('jobs')), '3|1.1',
		"$database: drain records it too");
	like(
		sql(q{SELECT headers ->> 'ruststream-reason', headers ->> 'ruststream-detail'
			FROM ruststream.dead_letters('jobs') ORDER BY id}),
		qr/^broken\|x{7000,8000} the cause\n.*fail\(jsonb\) line 4.*\nhopeless\|line 1\nline 2$/s,
		"$database: a dead task keeps the detail and the context, or the further lines of its reason");
	is(sql(q{SELECT ruststream.redrive('jobs'); SELECT DISTINCT headers FROM jobs}),
		"2\n{}", "$database: redrive removes them");
	is( sql(q{SELECT sqlstate, worker ~ '^pid \d+$', duration IS NOT NULL FROM ruststream.failure
			WHERE subscription = 'jobs' ORDER BY 1}),
		"00000|t|t\n55R01||f\nP0001|t|t",
		"$database: a failure has its worker and duration, but an expired lease blames no worker");

	my $log_start = -s $node->logfile;
	sql(<<'SQL');
CREATE FUNCTION answer(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql AS $$
	SELECT (ARRAY[ruststream.dead_letter(), ruststream.retry_after('1 h', E'busy\nline 1'), ruststream.retry_after('1 h'),
		ruststream.snooze('1 h'), ruststream.discard('useless'), ruststream.retry()])[payload::integer] $$;
SELECT ruststream.subscribe('answers', ruststream.create_queue('answers'), 'answer', workers => 0);
INSERT INTO answers (payload) SELECT to_jsonb(n) FROM generate_series(1, 6) AS n;
CALL ruststream.drain('answers', 6);
SQL
	is( sql(q{SELECT id, message, detail FROM ruststream.failure WHERE subscription = 'answers' ORDER BY id}),
		"1|the handler returned dead_letter|\n2|busy|line 1\n6|the handler returned retry|",
		"$database: dead_letter, retry_after with a reason, and retry are failures");
	is(sql(lost('answers')), '3|', "$database: the counter has the same failures");
	is(join(' ', slurp_file($node->logfile, $log_start) =~ /"answers": delivery of row (\d) failed/g),
		'1 2 6', "$database: the log has the same failures");

	is(sql(<<'SQL' . lost('outside')), <<'END' . '3|', "$database: an external worker describes its failures");
SELECT FROM ruststream.subscribe('outside', ruststream.create_queue('outside', 'lease'), NULL);
INSERT INTO outside (payload) VALUES ('1'), ('2'), ('3');
SELECT count(ruststream.settle('outside', id, (ARRAY[
	ruststream.failed('no', '22012', 'trace', worker => 'web:7', duration => '2 s', function => 'mail'),
	'(dead_letter,,never,23505,trace,web:8,3 s,bill)', '(retry_after,1 h,later,,trace,web:9,4 s,)'])[id::integer], lease))
FROM ruststream.claim('outside', 3);
SELECT sqlstate, message, detail, worker, duration, function FROM ruststream.failure
WHERE subscription = 'outside' ORDER BY id;
SELECT (ruststream.failed('no', '22012', 'trace')).action;
SQL
3
22012|no|trace|web:7|00:00:02|mail
23505|never|trace|web:8|00:00:03|bill
00000|later|trace|web:9|00:00:04|
failed
END
}

$node->stop;
done_testing();
