# A row that makes a claim fail fails alone, and a cause that hits all rows costs no attempt.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes qw(usleep);

my @editions = qw(extension plain);
my $node = new_node('refused_claims', conf => 'log_statement = none');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

# The queue and the worker of each way to serve tasks.  "claim" is a worker outside the server.
my %ways = (
	lease => { form => "'lease'" },
	'advisory lock' => { form => "'advisory_lock', lock_key => 'job-{id}'" },
	claim => { form => "'lease'", is_outside => 1 });
my $way;

# Each cause refuses the claim of a row whose payload is "bad".  Only the first refuses all other writes too.
my $if_claimed = q{WHEN (new.payload = '"bad"' AND new.attempt > old.attempt AND new.retry_after = old.retry_after
	AND new.processed_at IS NULL)};
my %causes = (
	check => [ '23514', q{ALTER TABLE job ADD CONSTRAINT no_bad CHECK (payload <> '"bad"') NOT VALID} ],
	trigger =>
	  [ 'XY123', "CREATE TRIGGER refuse BEFORE UPDATE ON job FOR EACH ROW $if_claimed EXECUTE FUNCTION refuse()" ],
	'trigger that skips' =>
	  [ '55000', "CREATE TRIGGER skip BEFORE UPDATE ON job FOR EACH ROW $if_claimed EXECUTE FUNCTION skip()" ],
	'deferred key' =>
	  [ '23503', "CREATE TRIGGER audit AFTER UPDATE ON job FOR EACH ROW $if_claimed EXECUTE FUNCTION audit()" ]);

sub create_objects
{
	sql(<<'SQL');
CREATE TABLE seen (number serial, id bigint);
CREATE TABLE account (id integer PRIMARY KEY);
CREATE TABLE audit (account integer REFERENCES account DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE SQLSTATE 'XY123' USING MESSAGE = 'no'; END $$;
CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO public.audit VALUES (7); RETURN NULL; END $$;
CREATE PROCEDURE claim_all() LANGUAGE plpgsql AS $$
DECLARE
	tasks jsonb;
BEGIN
	LOOP
		SELECT jsonb_agg(c) INTO tasks FROM ruststream.claim('jobs', 3) AS c;
		COMMIT;
		EXIT WHEN tasks IS NULL;
		INSERT INTO seen (id) SELECT (t ->> 'id')::bigint FROM jsonb_array_elements(tasks) AS t;
		PERFORM ruststream.settle('jobs', t ->> 'id', lease => t ->> 'lease') FROM jsonb_array_elements(tasks) AS t;
		COMMIT;
	END LOOP;
END $$;
SQL
	return;
}

# Create the queue with these tasks and this cause, and subscribe.  A task is "good" or "bad", or "key:good".
sub define
{
	my (%given) = @_;
	my ($queue, $options) = map { $_ ? ", $_" : '' } @given{qw(queue options)};
	my $handler = $way->{is_outside} ? 'NULL' : "'run'";
	my $column = $given{key} ? ", $given{key}" : '';
	my $value = $given{key} ? ", split_part(t, ':', 1)" : '';

	$options .= ", retry_delay => '1 h', max_retry_delay => '1 h'" if $options !~ /retry_delay/;
	$options .= ', workers => 0' if !$given{has_workers};
	sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS job CASCADE;
TRUNCATE seen;
SELECT ruststream.create_queue('job', $way->{form} $queue);
CREATE FUNCTION run(task job) RETURNS void LANGUAGE sql AS 'INSERT INTO public.seen (id) VALUES (task.id)';
INSERT INTO job (payload, retry_after $column) SELECT to_jsonb(split_part(t, ':', -1)), now() $value
FROM unnest('{@{[ join ',', @{ $given{tasks} } ]}}'::text[]) AS t;
$given{cause};
SELECT ruststream.subscribe('jobs', 'job', $handler $options);
SQL
	return;
}

# Run the due tasks in a new session.
sub serve_sql { return $way->{is_outside} ? 'CALL claim_all()' : "CALL ruststream.drain('jobs')" }
sub serve { return sql(serve_sql(), new_session => 1) }

# Serve in new sessions until a condition holds.
sub serve_until
{
	my ($condition, $what) = @_;
	my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	while (time < $deadline)
	{
		serve();
		return pass($what) if sql("SELECT $condition") eq 't';
		usleep(50_000);
	}
	return fail($what);
}

sub error_of_serving { return ($node->psql($database, serve_sql()))[2] }
sub seen { return sql("SELECT string_agg(id::text, ' ' ORDER BY $_[0]) FROM seen") }
sub failures { return sql("SELECT string_agg(id || ':' || sqlstate, ' ' ORDER BY id::bigint) FROM ruststream.failure") }
sub state_now { return sql('SELECT state FROM ruststream.status') }
my $entries = 'SELECT count(*) FROM ruststream_internal.refused_row';

sub test_causes
{
	for my $name (sort keys %causes)
	{
		my ($state, $cause) = @{ $causes{$name} };

		define(tasks => [qw(bad good bad bad good)], cause => $cause);
		serve();
		is(seen('id'), '2 5', "$name: the good tasks run once");
		serve();
		is(failures(), "1:$state 3:$state 4:$state", 'each bad task has one failure, and waits in a new session too');
		is( sql(q{SELECT DISTINCT attempt, retry_after > now() FROM job WHERE payload = '"bad"'}),
			$name eq 'check' ? '1|f' : '2|t',
			'it gets its attempt and its backoff, if it can be written');
	}
	return;
}

sub test_waiting_row
{
	define(tasks => ['bad'], cause => $causes{check}[1], has_workers => 1);
	serve();
	wait_for(
		$node, "SELECT state = 'degraded' AND explanation ~ 'task 1 cannot be claimed.*no_bad' AND last_error ~ 'no_bad'
		FROM ruststream.status", 'status names a lone bad task and its cause', 't', $database);
	like(sql("SELECT cause, explanation FROM ruststream.why('job', 1)"), qr/^refused\|Task 1 .*no_bad/, 'so does why');

	sql(q{UPDATE job SET payload = '"good"'});
	serve();
	is(seen('id'), '', 'the task waits for its backoff');
	sql("SELECT ruststream.resume('jobs')");
	serve_until('count(*) = 1 FROM seen', 'resume ends the wait');
	is(state_now(), 'ok', 'the subscription is well again');

	define(tasks => [qw(bad bad good)], cause => $causes{check}[1], options => "retry_delay => '10 ms'");
	serve_until('count(*) >= 6 FROM ruststream.failure', 'known bad tasks are tried again, though no other is left');
	sql(q{UPDATE job SET payload = '"good"' WHERE id = 1; DELETE FROM job WHERE id = 2});
	serve_until("(SELECT count(*) FROM seen) = 2 AND ($entries) = 0",
		'a corrected task runs without a call, and a deleted one is forgotten');

	define(
		tasks => [qw(bad good)],
		cause => $causes{trigger}[1],
		options => "retry_delay => '10 ms', max_attempts => 3");
	serve_until("outcome IS NOT DISTINCT FROM 'dead' FROM job WHERE id = 1", 'a bad task is dead at max_attempts');
	is(failures() . '|' . sql($entries), '1:XY123 1:XY123 1:XY123|0', 'it has one failure per attempt');

	define(tasks => ['bad'], cause => $causes{trigger}[1], has_workers => 1);
	serve_until('count(*) = 1 FROM ruststream.failure', 'a bad task gets its backoff in the row');
	sql("SELECT ruststream.resume('jobs')");
	like(sql("SELECT remedy FROM ruststream.why('job', 1)"), qr/retry_now/, 'after a resume, why has the next step');

	define(tasks => ['bad'], cause => $causes{check}[1]);
	serve();
	is(sql("$entries; SELECT ruststream.unsubscribe('jobs'); $entries"), "1\n\n0", 'unsubscribe forgets the bad task');
	return;
}

sub test_general_causes
{
	my $untouched = 'SELECT max(attempt), (SELECT count(*) FROM ruststream.failure) FROM job';

	define(tasks => [qw(bad bad)], cause => $causes{trigger}[1]);
	like(error_of_serving(), qr/ERROR:  no$/m, 'if all tasks fail alike, the subscription is broken');
	is(sql($untouched), '1|0', 'no task loses an attempt');
	sql(q{SELECT ruststream.publish('job', '"good"')});
	serve();
	is(seen('id') . '|' . failures(), '3|1:XY123 2:XY123', 'a good task shows that the others are at fault');

	define(tasks => ['good'], cause => 'CREATE TRIGGER refuse AFTER UPDATE ON job EXECUTE FUNCTION refuse()');
	like(error_of_serving(), qr/ERROR:  no$/m, 'an error that needs no row breaks the subscription');
	is(sql($untouched), '1|0', 'a lone task is not charged for it');
	return;
}

sub test_single_arrivals
{
	my $publish = sub { sql(qq{SELECT ruststream.publish('job', '"$_[0]"')}) };

	for my $name (qw(check trigger))
	{
		my ($state, $cause) = @{ $causes{$name} };

		# The CHECK must let new bad tasks in.
		$cause =~ s/\) NOT VALID/ OR attempt = 1)/;
		define(tasks => ['bad'], cause => $cause, options => 'max_attempts => 1');
		serve();
		$publish->('bad');
		like(error_of_serving(), qr/ERROR: .*\bno(_bad)?\b/, "$name: a second lone task breaks the subscription");
		is(failures(), "1:$state", 'only the first task is charged');
		$publish->('good');
		serve();
		is(seen('id') . '|' . failures(), "3|1:$state 2:$state", 'a good task heals it');
		$publish->('bad');
		serve();
		is(failures(), "1:$state 2:$state 4:$state", 'a lone bad task after a good one fails alone');
	}
	return;
}

sub test_order
{
	my %orders = (
		'partition keys' => { queue => 'partition_key => true', key => 'partition_key' },
		'FIFO groups' => {
			queue => 'groups => true, fifo => true',
			key => 'group_name',
			options => "group_name => '*', on_error => 'retry'"
		});

	delete $orders{'FIFO groups'} if $way->{form} =~ /advisory/;
	for my $name (sort keys %orders)
	{
		for my $cause (qw(check trigger))
		{
			define(%{ $orders{$name} }, tasks => [qw(a:bad a:good b:good a:good b:good)], cause => $causes{$cause}[1]);
			serve();
			is(seen('number'), '3 5', "$name, $cause: later tasks wait behind the bad one, and other keys run");
			sql(q{UPDATE job SET payload = '"good"' WHERE id = 1; SELECT ruststream.resume('jobs')});
			serve();
			is(seen('number'), '3 5 1 2 4', 'the corrected task has kept its place');
		}
	}
	return;
}

# Count the writes that the table sees.  A sequence also counts those that are rolled back.
sub test_many_rows
{
	my $count = 1000;

	define(
		tasks => [ ('bad') x $count, 'good' ],
		options => "retry_delay => '1 s'",
		cause => "$causes{check}[1]; CREATE SEQUENCE writes OWNED BY job.id;" . <<'SQL');
CREATE OR REPLACE FUNCTION count_write() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN PERFORM nextval('public.writes'); RETURN new; END $$;
CREATE TRIGGER count_write BEFORE UPDATE ON job FOR EACH ROW EXECUTE FUNCTION count_write()
SQL
	serve();
	is(seen('id'), $count + 1, 'a good task runs behind many bad ones');
	cmp_ok(sql('SELECT last_value FROM writes'), '<', 10 * $count, 'each bad task is tried only a few times');
	return;
}

sub test_expired_lease
{
	define(
		tasks => [qw(a:good a:bad b:good)],
		queue => 'partition_key => true',
		key => 'partition_key',
		cause => "UPDATE job SET locked_until = now() - interval '1 s' WHERE id = 2; $causes{check}[1]");
	serve();
	like(seen('id'), qr{^(1 )?3$}, 'a bad task with an expired lease stops no other key');
	return;
}

# Each partition has only bad or only good tasks.
sub test_partitions
{
	my $lease = $way->{form} =~ /lease/ ? "locked_until_column => 'locked_until'" : "lock_key => 'part-{id}'";
	my $handler = $way->{is_outside} ? 'NULL' : "'run_part'";

	sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS part CASCADE;
TRUNCATE seen;
CREATE TABLE part (id bigint PRIMARY KEY, attempt integer NOT NULL DEFAULT 1, locked_until timestamptz)
	PARTITION BY RANGE (id);
CREATE TABLE part_low PARTITION OF part FOR VALUES FROM (1) TO (3);
CREATE TABLE part_high PARTITION OF part DEFAULT;
ALTER TABLE part_low ADD CHECK (attempt = 1);
INSERT INTO part (id) VALUES (1), (2), (3);
CREATE FUNCTION run_part(task part) RETURNS void LANGUAGE sql AS 'INSERT INTO public.seen (id) VALUES (task.id)';
SELECT ruststream.attach_queue('part', id_column => 'id', attempt_column => 'attempt', delete_finished => true, $lease);
SELECT ruststream.subscribe('jobs', 'part', $handler, workers => 0, retry_delay => '1 h', max_retry_delay => '1 h');
SQL
	serve();
	is(seen('id') . '|' . failures(), '3|1:23514 2:23514', 'a partition of bad tasks does not stop the others');
	return;
}

sub test_callers_transaction
{
	define(tasks => [qw(good good)], cause => 'CREATE UNIQUE INDEX ON job (payload) WHERE locked_until IS NOT NULL');
	is(sql("SELECT id FROM ruststream.claim('jobs', 2)"), '1', 'of two tasks that conflict, a claim takes one');

	define(tasks => [qw(good bad good)], cause => $causes{'deferred key'}[1]);
	is( sql("BEGIN; INSERT INTO audit VALUES (1); SELECT id FROM ruststream.claim('jobs');
			INSERT INTO account VALUES (1); COMMIT"),
		'1',
		"a claim leaves the caller's deferred constraints to its commit");
	is( sql("BEGIN; SELECT id FROM ruststream.claim('jobs');
			INSERT INTO audit VALUES (2); INSERT INTO account VALUES (2); COMMIT"),
		'3',
		'they are still deferred after a claim that has left out a task');

	define(tasks => ['bad'], cause => $causes{check}[1]);
	serve();
	sql('ALTER TABLE job DROP CONSTRAINT no_bad, ALTER id DROP IDENTITY');
	sql('ALTER TABLE job ALTER id TYPE uuid USING md5(id::text)::uuid');
	is(sql("SELECT count(*) FROM ruststream.claim('jobs'); $entries"), "1\n0", 'an id of an earlier type is forgotten');

	my $due = "CALL ruststream.wait(ARRAY['jobs'], '0 s')";
	define(tasks => ['bad'], cause => $causes{check}[1]);
	my $waiter = $node->open_session($database);
	is(ask($waiter, $due), '{jobs}', 'wait reports a bad task that no claim has met');
	serve();
	is(ask($waiter, $due), '{}', 'it knows the backoff that another session has begun');
	return;
}

sub test_background_workers
{
	define(
		tasks => [ (qw(good good bad)) x 20, 'good' ],
		cause => $causes{check}[1],
		options => "workers => 4, poll_interval => '100 ms'",
		has_workers => 1);
	wait_for(
		$node,
		'SELECT count(*), count(DISTINCT id) FROM seen',
		'background workers run each good task once', '41|41');
	sql(q{DELETE FROM job WHERE payload = '"bad"'});
	wait_for($node, 'SELECT state FROM ruststream.status', 'they forget the deleted tasks', 'ok');
	return;
}

for my $edition (@editions)
{
	$database = $edition eq 'extension' ? 'postgres' : 'plain';
	create_objects();
	for my $name (sort keys %ways)
	{
		$way = $ways{$name};
		subtest "$edition, $name" => sub {
			test_causes();
			test_waiting_row();
			test_general_causes();
			test_single_arrivals();
			test_order();
			test_many_rows();
			test_partitions();
			test_expired_lease() if $way->{form} =~ /lease/;
			test_callers_transaction() if $way->{is_outside};
			test_background_workers() if $edition eq 'extension' && !$way->{is_outside};
		};
	}
}

done_testing();
