# In both editions, a handler that clears its own lease fails that attempt, and a task becomes dead although its headers
# cannot take the reason.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('cleared_lease');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

my $CLEARED = q{the task's lease was cleared while its handler ran};
my $name = 'qaa';    # of the current queue and its subscription

# Create a queue with the tasks 1 and 2, and subscribe.
sub fresh
{
	my ($handler, $options) = @_;

	$name++;
	sql("SELECT FROM ruststream.create_queue('$name', 'lease'); CREATE SEQUENCE ${name}_starts;
		INSERT INTO $name (payload) VALUES ('1'), ('2')");
	sql("CREATE $handler" =~ s/NAME/$name/gr) if $handler;
	sql("SELECT FROM ruststream.subscribe('$name', '$name', " . ($handler ? "'${name}_run'" : 'NULL') . ", $options)");
	return;
}

sub tasks
{
	return sql(
		"SELECT string_agg(coalesce(outcome, CASE WHEN locked_until > now() THEN 'leased'
			WHEN retry_after > now() THEN 'waiting' ELSE 'due' END), ' ' ORDER BY id) FROM $name");
}

sub failures
{
	return sql(
		"SELECT string_agg(attempt || ' ' || message, ', ' ORDER BY attempt)
		FROM ruststream.failure WHERE subscription = '$name'");
}

sub check_function
{
	my ($lease, $outcome) = @_;

	fresh(
		"FUNCTION NAME_run(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql AS \$\$
			UPDATE NAME SET locked_until = $lease WHERE id = 1 AND payload = \$1;
			SELECT CASE WHEN \$1 = '1' THEN ruststream.$outcome ELSE ruststream.ack() END \$\$",
		"workers => 0, max_attempts => 2, retry_delay => '1 h', transactional => false");
	sql("CALL ruststream.drain('$name')");
	is(tasks() . ': ' . failures(), "waiting completed: 1 $CLEARED", "$database: $lease and $outcome fail the attempt");
	sql("UPDATE $name SET retry_after = now() WHERE id = 1; CALL ruststream.drain('$name')");
	is(tasks() . ': ' . failures(), "dead completed: 1 $CLEARED, 2 $CLEARED", '.. until max_attempts');
	return;
}

# Each start runs until the task is dead, so other workers claim the task while its lease is cleared.
sub check_procedure
{
	fresh(
		"PROCEDURE NAME_run(payload jsonb) LANGUAGE plpgsql AS \$\$ BEGIN
			IF payload = '1' THEN
				PERFORM nextval('NAME_starts');
				UPDATE NAME SET locked_until = NULL WHERE id = 1 AND outcome IS NULL;
				COMMIT;
				WHILE (SELECT outcome FROM NAME WHERE id = 1) IS NULL LOOP
					PERFORM pg_sleep(0.01);
				END LOOP;
			END IF;
		END \$\$",
		"workers => 4, max_attempts => 2, transactional => false, poll_interval => '100 ms'");
	ok($node->poll_query_until($database, "SELECT bool_and(outcome IS NOT NULL) FROM $name"), 'several workers finish');
	is( tasks() . ' ' . sql("SELECT last_value FROM ${name}_starts"),
		'dead completed 2',
		'.. and start a procedure that clears its lease max_attempts times');
	sql("SELECT ruststream.unsubscribe('$name')");
	return;
}

# Each session starts the task, whose lease is cleared while the handler waits for an advisory lock.
sub check_sessions
{
	fresh(
		"FUNCTION NAME_run(payload jsonb) RETURNS void LANGUAGE sql AS \$\$
			SELECT pg_advisory_xact_lock_shared(1)
			WHERE CASE payload WHEN '1' THEN nextval('NAME_starts') <= 2 END \$\$",
		'workers => 0, max_attempts => 2, transactional => false');
	my ($blocker, @workers) = map { $node->background_psql($database, on_error_stop => 0) } 0 .. 2;
	$blocker->query_safe('SELECT pg_advisory_lock(1)');
	for my $count (1, 2)
	{
		$workers[ $count - 1 ]->query_until(qr/started/, "\\echo started\nCALL ruststream.drain('$name');\n");
		$node->poll_query_until($database, "SELECT count(*) = $count FROM pg_locks WHERE NOT granted")
		  or die 'the handler has not started';
		sql("UPDATE $name SET locked_until = NULL WHERE id = 1");
	}
	sql("CALL ruststream.drain('$name')");
	is( tasks() . ' ' . sql("SELECT last_value FROM ${name}_starts"),
		'dead completed 2',
		"$database: max_attempts holds while all earlier attempts still run");
	$_->quit for $blocker, @workers;
	return;
}

sub claim { return sql("SELECT lease FROM ruststream.claim('$name')"); }

# Settle task 1, and return "lost" if that is refused.
sub settle
{
	my ($lease, $outcome) = @_;
	my (undef, $result, $error) =
	  $node->psql($database, "SELECT ruststream.settle('$name', '1', ruststream.$outcome, '$lease')");

	return $error =~ /the lease of row 1 is lost/ ? 'lost' : $result . $error;
}

sub check_own_worker
{
	my $options = "max_attempts => 2, retry_delay => '1 h'";

	for my $value ('NULL', "now() - interval '1 s'")
	{
		fresh(undef, $options);
		my $lease = claim();
		sql("UPDATE $name SET locked_until = $value WHERE id = 1");
		is(settle($lease, 'ack()'), 'lost', "$database: no ack follows the lease $value");
		is(settle($lease, "failed('no')") . ' ' . tasks(), 'f waiting due', '.. but a failure does');
		is(settle($lease, "failed('no')") . ' ' . failures(), "lost 1 $CLEARED", '.. only once');
		is( sql("SELECT detail FROM ruststream.failure WHERE subscription = '$name'"),
			'It had failed before: no',
			'.. and keeps the error');
	}
	fresh(undef, $options);
	my $last = claim();
	sql("UPDATE $name SET locked_until = NULL WHERE id = 1");
	is(settle($last, "dead_letter('no')"), 'lost', "$database: no chosen dead letter follows a cleared lease");
	sql("SELECT ruststream.settle('$name', '1', ROW('dead_letter', NULL, 'no', 'P0001', NULL, NULL, NULL, NULL), '$last')"
	);
	is(tasks() . ': ' . failures(), "dead due: 1 $CLEARED", '.. but a final failure does');

	my $cancel = "SELECT FROM ruststream.cancel('NAME', '1');";
	my $clear = 'UPDATE NAME SET locked_until = NULL;';
	for my $case (
		[ 'cancelled', $cancel, 'cancelled due: ' ],
		[
			'redriven',
			"UPDATE NAME SET locked_until = NULL, processed_at = now(), outcome = 'dead' WHERE id = 1;
			SELECT FROM ruststream.redrive('NAME')",
			'due due: '
		],
		[ 'claimed', "$clear SELECT FROM ruststream.claim('NAME', 2)", "leased leased: 1 $CLEARED" ])
	{
		my ($what, $change, $expected) = @$case;

		fresh(undef, $options);
		my $lease = claim();
		sql($change =~ s/NAME/$name/gr);
		is(settle($lease, "failed('no')"), 'lost', "$database: a task that was $what takes no failure");
		sql("SELECT ruststream_internal.record_overtaken('$name', '1', 1, '$lease', 'here:1')") for 1, 2;
		is(tasks() . ': ' . failures(), $expected, '.. and only an overtaken attempt is recorded');
	}
	return;
}

# Return the lease of task 1 at its second attempt, after the first one has ended with an outcome.
sub second_claim
{
	my ($outcome) = @_;

	settle(claim(), $outcome);
	sql("UPDATE $name SET retry_after = now() - interval '1 h' WHERE id = 1");
	return claim();
}

# A lease that has ended in an orderly way does not count as cleared.
sub check_ended_leases
{
	my $settle = "SELECT FROM ruststream.settle('NAME', '1', ruststream.%s, 'LEASE')";
	my $cancel = "SELECT FROM ruststream.cancel('NAME', '1'); UPDATE NAME SET processed_at = NULL, outcome = NULL";
	my $state = sub { sql("SELECT q FROM $name AS q WHERE id = 1") . failures() };

	for my $case (
		[ 'a delay', undef, sprintf($settle, "retry_after('1 day')") ],
		[ 'a delay that is over', undef, sprintf($settle, "retry_after('1 ms')") . '; SELECT pg_sleep(0.01)' ],
		[ 'a snooze', "retry_after('1 h')", sprintf($settle, "snooze('1 day')") ],
		[ 'a release', "failed('first')", "SELECT ruststream.release('NAME', '1', 'LEASE')" ],
		[ 'a reopened cancel', undef, "$cancel, retry_after = 'epoch'" ],
		[ 'a reopened cancel of a retry', "failed('first')", "$cancel, retry_after = 'epoch'" ],
		[ 'a reopened cancel of a delayed task', "retry_after('1 h')", $cancel ])
	{
		my ($what, $first, $end) = @$case;

		fresh(undef, 'max_attempts => 3');
		my $lease = $first ? second_claim($first) : claim();
		sql($end =~ s/NAME/$name/gr =~ s/LEASE/$lease/r);
		my $before = $state->();
		is(settle($lease, "failed('no')") . ' ' . $state->(), "lost $before", "$database: no failure follows $what");
	}

	fresh(undef, 'max_attempts => 3');
	my $lease = second_claim("failed('first')");
	sql("UPDATE $name SET locked_until = NULL");
	is(settle($lease, "failed('no')") . ' ' . failures(), "f 1 first, 2 $CLEARED", '.. but it follows a cleared retry');

	for my $case (
		[ 'UPDATE NAME SET locked_until = NULL, retry_after = now()', "waiting due: 1 $CLEARED" ],
		[ "UPDATE NAME SET locked_until = NULL, retry_after = now() + '1 day'", "waiting waiting: 1 $CLEARED" ],
		[ $cancel, 'due due: ' ],
		[ "$cancel; SELECT FROM ruststream.claim('NAME', 2)", 'leased leased: ' ])
	{
		fresh(undef, "max_attempts => 3, retry_delay => '1 h'");
		$lease = claim();
		sql($case->[0] =~ s/NAME/$name/gr);
		sql("SELECT ruststream_internal.record_overtaken('$name', '1', 1, '$lease', 'here:1')");
		is(tasks() . ': ' . failures(), $case->[1], "$database: our workers fail a moved due time, but no cancel");
	}
	return;
}

# The handler waits for an advisory lock while its task is cancelled and reopened.
sub check_reopened_cancel
{
	fresh("FUNCTION NAME_run(payload jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock(1)'",
		'workers => 0, max_attempts => 1, transactional => false');
	my $blocker = $node->background_psql($database);
	my $worker = $node->background_psql($database, on_error_stop => 0);
	$blocker->query_safe('SELECT pg_advisory_lock(1)');
	$worker->query_until(qr/started/, "\\echo started\nCALL ruststream.drain('$name');\n");
	$node->poll_query_until($database, "SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
	  or die 'the handler has not started';
	sql("BEGIN; SELECT FROM ruststream.cancel('$name', '1');
		UPDATE $name SET processed_at = NULL, outcome = NULL WHERE id = 1; COMMIT");
	$blocker->quit;
	$worker->query('SELECT 1');
	$worker->quit;
	sql("CALL ruststream.drain('$name')");
	is(tasks(), 'completed completed', "$database: a cancelled and reopened task runs again");
	return;
}

sub check_headers
{
	my ($type, $form, $dead_letter) = @_;
	my $destination = $dead_letter ? "dead_letter => 'graves'," : '';
	my $deep = '[' x 2000 . ']' x 2000;

	$name++;
	sql(<<"SQL");
SELECT FROM ruststream.create_queue('$name', '$form', groups => true);
ALTER TABLE $name ALTER headers DROP DEFAULT, ALTER headers TYPE $type,
	ADD CHECK (length(headers::text) <= CASE id WHEN 1 THEN 13 WHEN 2 THEN 300 ELSE 9000 END);
CREATE FUNCTION ${name}_run(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql
	AS \$\$ SELECT ruststream.dead_letter(E'bad\\n' || repeat('x', 1000)) \$\$;
SELECT FROM ruststream.subscribe('$name', '$name', '${name}_run', $destination group_name => 'g', workers => 0);
INSERT INTO $name (group_name, payload, headers)
	VALUES ('g', '1', '{"mine": "a"}'), ('g', '2', '{}'), ('g', '3', '[]'), ('g', '4', '{"deep": $deep}');
CALL ruststream.drain('$name');
SQL
	is(sql("SELECT count(*) FROM $name WHERE outcome = 'dead' OR group_name = 'graves'"),
		4, "$database, $form, $type: tasks become dead whatever their headers can take");
	my $brief = $dead_letter ? 'ruststream-origin-group' : 'ruststream-reason';
	is( sql("SELECT CASE WHEN id IN (1, 3) THEN headers::text ELSE (headers::jsonb ? '$brief')::text END
			FROM $name ORDER BY id"),
		qq/{"mine": "a"}\ntrue\n[]\ntrue/,
		'.. and keep as much of the note as fits');
	return;
}

for (qw(postgres plain))
{
	$database = $_;
	check_function('NULL', 'ack()');
	check_function('NULL', "retry('no')");
	check_function('NULL, retry_after = clock_timestamp()', 'ack()');
	check_function("now() - interval '1 s'", 'ack()');
	check_procedure() if $database eq 'postgres';
	check_sessions();
	check_own_worker();
	check_ended_leases();
	check_reopened_cancel();
	check_headers('jsonb', 'row_lock', 0);
	check_headers('json', 'lease', 0);
	check_headers('jsonb', 'lease', 1);
}

$node->stop;
done_testing();
