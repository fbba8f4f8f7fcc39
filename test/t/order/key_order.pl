# The interfaces around a failed task that holds its partition key, in both editions: the index of retries, status, why,
# retry_now and redrive.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('key_order', extension => 0);
my $edition;

sql_connects_to($node, database => \$edition, setup => 'SET client_min_messages = error');

sub retry_indexes
{
	my ($table) = @_;

	return sql("SELECT count(*) FROM pg_indexes WHERE tablename = '$table' AND indexdef ~ 'attempt > 1'");
}

sub status
{
	my ($name, $columns) = @_;

	return sql("SELECT $columns FROM ruststream.status WHERE subscription = '$name'");
}

# Run the due tasks, and return their ids in the order of their success.
sub drained
{
	my ($name) = @_;

	return sql("TRUNCATE done; CALL ruststream.drain('$name'); SELECT string_agg(id, ' ' ORDER BY n) FROM done");
}

sub test_index
{
	sql(<<'SQL');
SELECT ruststream.create_queue('made', partition_key => true);
SELECT ruststream.subscribe('made', 'made', NULL);
SELECT ruststream.subscribe('made', 'made', NULL, on_error => 'retry', workers_per_key => 2);
SQL
	is(retry_indexes('made'), 0, "$edition: a queue gets no index of retries that it does not need");
	sql(<<'SQL');
SELECT ruststream.alter_subscription('made', workers_per_key => 1);
SELECT ruststream.subscribe('made', 'made', NULL, on_error => 'retry');
SQL
	is(retry_indexes('made'), 1, '.. and one if it does');

	sql(<<'SQL');
CREATE DOMAIN small AS smallint;
CREATE TABLE own (id uuid PRIMARY KEY, key varchar, "N %s" small DEFAULT 1, done timestamptz, outcome text,
	due timestamptz NOT NULL DEFAULT clock_timestamp(), at timestamptz DEFAULT clock_timestamp());
CREATE INDEX ON own (due, id) WHERE done IS NULL;
CREATE INDEX ON own (key, due, id) WHERE done IS NULL;
SELECT ruststream.attach_queue('own', 'id', partition_key_column => 'key', attempt_column => 'N %s',
	retry_after_column => 'due', processed_at_column => 'done', outcome_column => 'outcome', published_at_column => 'at');
CREATE INDEX ON own (key, id) WHERE "N %s" > 2 AND done IS NULL;
CREATE INDEX ON own (key, id) WHERE "N %s" > 1 OR done IS NULL;
CREATE INDEX ON own (key, id) WHERE "N %s" > 1 AND done IS NOT NULL;
CREATE INDEX ON own (key, id) WHERE "N %s" > 1 AND done IS NULL AND key > 'a';
CREATE INDEX ON own (id, key) WHERE "N %s" > 1 AND done IS NULL;
SQL
	my $command = 'CREATE INDEX CONCURRENTLY ON public.own (key, id) WHERE "N %s" > 1 AND done IS NULL';
	like(($node->psql($edition, q{SELECT ruststream.subscribe('own', 'own', NULL, on_error => 'retry')}))[2],
		qr/WARNING.*\Q$command/s, "$edition: an attached table gets a warning, despite similar indexes");
	like(status('own', 'explanation'), qr/: run \Q$command\E\z/, '.. and status names the index');
	sql($command);
	unlike(status('own', 'explanation'), qr/INDEX/, '.. until it exists');

	is(sql(<<'SQL'), '3 2 1', "$edition: if ids do not count, redrive finds the later tasks by published_at");
INSERT INTO own (id, key) SELECT repeat(n::text, 32)::uuid, 'a' FROM generate_series(3, 1, -1) AS n;
UPDATE own SET done = now(), outcome = 'dead' WHERE id::text ^@ '2';
DO $$ BEGIN PERFORM ruststream.redrive('own'); END $$;
SELECT string_agg(left(id::text, 1), ' ' ORDER BY due, id) FROM own;
SQL
	return;
}

sub test_followers
{
	my ($form) = @_;
	my $counts = 'state, ready, waiting, oldest IS NULL';

	sql(<<"SQL");
SELECT ruststream.create_queue('$form', '$form', groups => true, partition_key => true);
SELECT ruststream.subscribe('$form', '$form', 'post', workers => 0, on_error => 'retry', retry_delay => '1 h');
SELECT ruststream.subscribe('$form other', '$form', NULL, on_error => 'retry');
INSERT INTO $form (group_name, partition_key, payload, published_at, retry_after)
SELECT '$form', k, '1', now() - '1 h'::interval, now() - '1 h'::interval FROM unnest('{a,a,a,b}'::text[]) AS k;
INSERT INTO failing VALUES ('1');
SQL
	is(drained($form), '4', "$edition, $form: a failed task holds only its key");
	sql("SELECT ruststream.alter_subscription('$form', max_wait => '1 min'), ruststream.pause('$form')");
	is(status($form, $counts), 'paused|0|3|t', '.. whose tasks are neither ready nor late');
	sql("SELECT ruststream.resume('$form'), ruststream.publish('$form', '1', '$form other', partition_key => 'a')");
	is(status("$form other", 'ready'), 1, '.. except in another group');
	like(
		sql("SELECT * FROM ruststream.why('$form', 3)"),
		qr/\ATask 3 waits for task 1, .* not due .*\|partition_key\|SELECT ruststream.retry_now\('public.$form', '1'\)/,
		'.. and why names it');

	if ($form eq 'lease')
	{
		sql(q{UPDATE lease SET attempt = 3, retry_after = now(), locked_until = now() + '1 h' WHERE id = 1});
		is(status($form, "waiting, oldest < '1 h'"), '2|t', '.. also while its retry runs');
		sql(q{UPDATE lease SET attempt = 2, retry_after = locked_until, locked_until = NULL WHERE id = 1});
	}
	sql("TRUNCATE failing; SELECT ruststream.retry_now('$form')");
	is(status($form, 'ready, waiting'), '1|2', '.. and retry_now makes only that task ready');
	is(drained($form), '1 2 3', '.. which then runs first');
	return;
}

sub test_long_key
{
	sql(<<'SQL');
INSERT INTO made (partition_key, payload, attempt, retry_after) VALUES ('a', '1', 2, now() + '1 h');
INSERT INTO made (partition_key, payload, published_at, retry_after)
SELECT 'a', '1', now() - '1 h'::interval, now() - '1 h'::interval FROM generate_series(1, 10010);
SQL
	is(status('made', 'state, ready, waiting, oldest'),
		'ok|0|10000|', "$edition: the failed task is found behind more tasks than status counts");
	sql(q{UPDATE made SET attempt = 4, published_at = now() - '2 h'::interval WHERE id = 1});
	like(
		status('made', 'state, explanation'),
		qr/\Adegraded\|task 1 is unfinished after three attempts/,
		'.. and reported if it keeps failing');
	sql(q{UPDATE made SET retry_after = now() - '30 min'::interval WHERE id = 1});
	is(status('made', q{healthy, oldest >= '30 min'}), 'f|t', '.. or if no worker retries it');
	return;
}

# Tasks 2, 4 and 6 are dead.  Task 6 has no later task in its key.
sub test_redrive
{
	my ($name, $settings, $kill) = @_;

	for (
		[ q{'retry'}, '*', '1 2 3 4 5 7 6', 'dead tasks go before the later tasks of their key, and no others' ],
		[ q{'retry'}, '4,6,2', '1 2 3 4 5 7 6', '.. also if they are redriven separately' ],
		[ 'NULL', '*', '1 3 5 7 2 4 6', '.. but not by default' ])
	{
		my ($on_error, $ids, $expected, $title) = @$_;

		sql(<<"SQL");
SELECT ruststream.create_queue('$name', groups => true, partition_key => true);
SELECT ruststream.subscribe('$name', '$name', 'post', workers => 0, on_error => $on_error $settings);
TRUNCATE $name RESTART IDENTITY;
INSERT INTO $name (group_name, partition_key, payload) SELECT '$name', k, '1' FROM unnest('{b,a,a,a,a,c,d}'::text[]) AS k;
UPDATE $name SET $kill WHERE id IN (2, 4, 6);
SELECT ruststream.redrive('$name', id) FROM unnest('{$ids}'::text[]) AS id;
SQL
		is(sql("SELECT string_agg(id::text, ' ' ORDER BY retry_after, id) FROM $name"),
			$expected, "$edition, $name: $title");
	}
	return;
}

sub test_constant_time
{
	sql(<<'SQL');
SELECT ruststream.create_queue('constant', partition_key => true);
SELECT ruststream.subscribe('constant', 'constant', 'post', workers => 0, on_error => 'retry');
ALTER TABLE constant ALTER retry_after SET DEFAULT 'epoch';
INSERT INTO constant (partition_key, payload) SELECT k, '1' FROM unnest('{b,a,a}'::text[]) AS k;
UPDATE constant SET processed_at = now(), outcome = 'dead' WHERE id = 2;
SELECT ruststream.redrive('constant');
SQL
	is(drained('constant'), '1 2 3', "$edition: with a constant time, a redriven task overtakes no other key");
	return;
}

for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition");
	sql($edition eq 'plain' ? slurp_file(plain_script()) : 'CREATE EXTENSION ruststream');
	sql(<<'SQL');
CREATE TABLE done (n serial, id text);
CREATE TABLE failing (id text);
CREATE FUNCTION post(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	ASSERT (ruststream.delivery()).id NOT IN (TABLE failing);
	INSERT INTO done (id) VALUES ((ruststream.delivery()).id);
END $$;
SQL
	test_index();
	test_followers($_) for qw(row_lock lease);
	test_long_key();
	test_redrive('in_place', '', q{processed_at = now(), outcome = 'dead'});
	test_redrive('moved', q{, dead_letter => 'failed'}, q{group_name = 'failed'});
	test_constant_time();
}

done_testing();
