# The trigger of src/sql/shared/reopening.sql, in both editions.  upgrade.pl tests that an update adds it.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg ();
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('reopening');
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE ROLE writer LOGIN; GRANT ALL ON SCHEMA public TO app; CREATE DATABASE plain OWNER app'
);
local $ENV{PGUSER} = 'app';
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database);

my $refusal = qr/ERROR:  this update would run a finished task of table \S+ again/;
my $with_due = q{, retry_after_column => 'due'};

sub messages
{
	my ($script, $role) = @_;

	return ($node->psql($database, $script, extra_params => [ '-U', $role // 'app' ]))[2];
}

sub attaching
{
	my ($table, $arguments) = @_;

	return "SELECT ruststream.attach_queue('$table', 'id', processed_at_column => 'done', outcome_column => 'outcome',
		attempt_column => 'attempt' @{[ $arguments // '' ]});";
}

# Make a queue whose task 1 has completed, whose task 2 is dead, and whose task 3 was cancelled.
sub make_queue
{
	my ($table, $arguments, $is_partitioned) = @_;
	my $partitions = <<"SQL";
PARTITION BY LIST (region);
CREATE TABLE ${table}_1 PARTITION OF $table FOR VALUES IN (1);
CREATE TABLE ${table}_2 PARTITION OF $table FOR VALUES IN (2)
SQL

	sql(<<"SQL");
CREATE TABLE $table (id serial, region int DEFAULT 1, due timestamptz NOT NULL DEFAULT clock_timestamp(),
	attempt int NOT NULL DEFAULT 1, done timestamptz, outcome text,
	PRIMARY KEY (id @{[ $is_partitioned ? ', region' : '' ]})) @{[ $is_partitioned ? $partitions : '' ]};
CREATE INDEX ON $table (@{[ $arguments ? 'due,' : '' ]} id) WHERE done IS NULL;
CREATE INDEX ON $table (id) WHERE done IS NOT NULL AND outcome = 'dead';
CREATE FUNCTION handle(task $table) RETURNS void LANGUAGE plpgsql AS 'BEGIN ASSERT task.id <> 2; END';
@{[ attaching($table, $arguments) ]}
SELECT ruststream.subscribe('$table', '$table', 'handle($table)', workers => 0, max_attempts => 1);
INSERT INTO $table (id) VALUES (1), (2), (3);
SELECT ruststream.cancel('$table', 3);
CALL ruststream.drain('$table');
SQL
	return;
}

sub open_tasks { return sql("SELECT string_agg(id::text, ' ' ORDER BY id) FROM $_[0] WHERE done IS NULL"); }

sub triggers
{
	return sql("SELECT count(*) FROM pg_trigger WHERE tgrelid = '$_[0]'::regclass AND tgname = 'ruststream_reopened'");
}

sub refuses_stale_saves
{
	make_queue('timeless');
	make_queue('timed', $with_due);
	make_queue('parted', $with_due, 1);
	for my $table (qw(timeless timed parted))
	{
		is( sql("SELECT string_agg(outcome, ' ' ORDER BY id) FROM $table"),
			'completed dead cancelled',
			"$table: tasks end");
		like(messages("UPDATE $table SET done = NULL, outcome = NULL, attempt = 1, due = due WHERE id = $_"),
			$refusal, "$table: a stale save of task $_ fails")
		  for 1 .. 3;
		is(messages("UPDATE $table SET done = done, region = region"), '', "$table: a fresh save works");
		is(sql("SELECT ruststream.redrive('$table')"), 1, "$table: redrive works");
		is(open_tasks($table), 2, "$table: only the dead task is open");
	}
	like(messages('UPDATE parted SET done = NULL, region = 2 WHERE id = 1'), $refusal, 'a move to another partition');
	like(messages('UPDATE parted_1 SET done = NULL'), $refusal, 'an update of a partition');
	like(messages('INSERT INTO timed (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET done = excluded.done'),
		$refusal, 'an upsert');
	like(messages(q{BEGIN; SELECT ruststream.redrive('timeless'); UPDATE timeless SET done = NULL}),
		$refusal, 'a save after a redrive in the same transaction');
	like(messages(q{UPDATE timed SET done = NULL, due = now() + interval '1 h' WHERE id = 1}),
		$refusal, 'a save of an object that was loaded before retry_now');
	sql(q{UPDATE timed SET due = done + interval '500 us' WHERE id = 3});
	like(messages(q{UPDATE timed SET done = NULL, due = due - interval '300 us' WHERE id = 3}),
		$refusal, 'a save by an ORM that cuts off microseconds');
	sql('GRANT UPDATE ON timed TO writer');
	like(messages('UPDATE timed SET done = NULL', 'writer'), $refusal, 'a role that may only update');
	return;
}

sub reopens_on_purpose
{
	like(
		messages('UPDATE timed SET done = NULL'),
		qr/HINT: .* set due to clock_timestamp\(\)/,
		'the hint names the time');
	sql(q{UPDATE timed SET due = now() + interval '1 day' WHERE id = 3});
	sql('UPDATE timed SET done = NULL, outcome = NULL, due = clock_timestamp()');
	is(open_tasks('timed'), '1 2 3', 'a new due time reopens a task, also a cancelled one that was delayed');

	my $reopen = 'UPDATE timeless SET done = NULL, due = clock_timestamp() WHERE id = 1';
	my ($setting) = messages($reopen) =~ /HINT: .*(SET LOCAL \S+ = on)/;
	sql("BEGIN; $setting; SELECT ruststream.redrive('timeless'); $reopen; COMMIT");
	is(open_tasks('timeless'), '1 2', 'without retry_after, the setting of the hint does, and redrive keeps it');
	sql(sql(q{SELECT remedy FROM ruststream.why('timeless', 3)}));
	is(open_tasks('timeless'), '1 2 3', 'so does the remedy of why for a cancelled task');
	sql(q{SELECT ruststream.cancel('timeless', 3)});
	return;
}

sub follows_definitions
{
	sql('DROP TRIGGER ruststream_reopened ON timeless; ALTER TABLE timeless ALTER done TYPE timestamptz(3);'
		  . attaching('timeless'));
	like(messages('UPDATE timeless SET done = NULL'), $refusal, 'attach_queue adds a missing trigger');

	my $writer = $node->open_session($database, 'app');
	$writer->do('BEGIN; LOCK timeless IN ROW EXCLUSIVE MODE');
	is(messages(q{SET lock_timeout = '1 s';} . attaching('timeless')), '', 'a repeated call waits for no writer');
	$writer->do('ROLLBACK');

	sql('ALTER TABLE parted RENAME due TO later');
	like(messages('UPDATE parted SET done = NULL'), $refusal, 'the trigger works after a rename');
	sql(attaching('parted', q{, retry_after_column => 'later'}));
	is(messages('UPDATE parted SET done = NULL, later = now()'), '', 'attach_queue tells it the new name');

	sql(q{SELECT ruststream.detach_queue('parted'), ruststream.unsubscribe('timed');
		SELECT ruststream.attach_queue('timed', 'id', delete_finished => true)});
	is(triggers('parted') + triggers('parted_1'), 0, 'detach_queue drops it');
	is(triggers('timed'), 0, 'a queue that deletes its rows loses it');

	sql(q{SELECT ruststream.create_queue('created')});
	sql(sql(q{SELECT d FROM ruststream.definitions() AS d WHERE d ~ 'public.created'}));
	is(triggers('created'), 0, 'a table of create_queue has none, even after its statement of definitions()');

	sql(<<'SQL');
CREATE TABLE tuned (id int PRIMARY KEY, payload jsonb, headers jsonb, priority int NOT NULL DEFAULT 0,
	retry_after timestamptz NOT NULL DEFAULT now(), processed_at timestamptz, outcome text)
	WITH (vacuum_index_cleanup = on);
CREATE INDEX ON tuned (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
CREATE INDEX ON tuned (priority, retry_after, id) WHERE processed_at IS NULL;
SELECT ruststream.attach_queue('tuned', 'id', payload_column => 'payload', headers_column => 'headers',
	priority_column => 'priority', retry_after_column => 'retry_after', processed_at_column => 'processed_at',
	outcome_column => 'outcome');
INSERT INTO tuned (id, processed_at) VALUES (1, now());
SQL
	like(messages('UPDATE tuned SET processed_at = NULL'),
		$refusal, 'an own table has it, even with the column names and the storage parameter of create_queue');
	sql(q{SELECT ruststream.detach_queue('tuned')});
	return;
}

# Both editions share the code of the update, and only the plain edition's can be repeated.
sub update_adds_trigger
{
	my $application = $node->open_session($database, 'app');
	my $update = $node->open_session($database, 'app');
	my @steps =
	  ('INSERT INTO timeless (id) SELECT max(id) + 1 FROM timeless', q{SELECT ruststream.publish('created', '1')});

	for my $order ([@steps], [ reverse @steps ])
	{
		sql('DROP TRIGGER ruststream_reopened ON timeless');
		$application->do("BEGIN; $order->[0]");
		$update->do(slurp_file(plain_script()), { pg_async => DBD::Pg::PG_ASYNC() });
		wait_until($node, q{SELECT count(*) > 0 FROM pg_locks WHERE NOT granted}, 't', $database);
		$application->do("$order->[1]; COMMIT");
		$update->pg_result;
		is(triggers('timeless'), 1, "the update adds the trigger without a deadlock, after $order->[0]");
	}

	sql('DROP TRIGGER ruststream_reopened ON timeless; REVOKE TRIGGER ON timeless FROM app');
	$application->do("BEGIN; $steps[0]");
	like(
		messages(slurp_file(plain_script())),
		qr/\A[^\n]*WARNING:  could not create trigger (?!.*ERROR)/s,
		'without the privilege, the update warns, and waits for no writer');
	$application->do('ROLLBACK');
	return;
}

# Some transaction always uses the attached table, and another one always uses our tables.
sub update_beside_busy_writers
{
	my @steps = ('LOCK timeless IN ROW EXCLUSIVE MODE', q{PERFORM ruststream.publish('created', '1')}) x 3;
	my @writers = map { $node->open_session($database, 'app') } @steps;

	sql('GRANT TRIGGER ON timeless TO app; CREATE TABLE is_busy AS SELECT true');
	for my $i (0 .. $#steps)
	{
		$writers[$i]->do(<<"SQL", { pg_async => DBD::Pg::PG_ASYNC() });
DO \$\$ BEGIN
	WHILE EXISTS (TABLE is_busy) LOOP $steps[$i]; PERFORM pg_sleep(0.15 + random() / 10); COMMIT; END LOOP;
END \$\$
SQL
	}
	wait_until($node, q{SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'}, scalar @steps, $database);
	is(messages(q{SET lock_timeout = '1 min';} . slurp_file(plain_script())), '', 'the update gets its locks');
	is(triggers('timeless'), 1, 'it adds the trigger');
	sql('DELETE FROM is_busy');
	ok($_->pg_result, 'a writer gets no error') for @writers;
	return;
}

for my $edition (qw(extension plain))
{
	$database = $edition eq 'plain' ? 'plain' : 'postgres';
	subtest "$edition: stale saves" => \&refuses_stale_saves;
	subtest "$edition: deliberate updates" => \&reopens_on_purpose;
	subtest "$edition: definitions" => \&follows_definitions;
}
subtest 'plain: updates' => \&update_adds_trigger;
subtest 'plain: an update beside busy writers' => \&update_beside_busy_writers;

done_testing();
