# An ack without the executor (src/backend/delivery/settle/complete.c) has the same effects as the statement.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(min);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('completion', conf => <<'CONF');
shared_preload_libraries = 'ruststream, pg_stat_statements'
pg_stat_statements.track = all
wal_level = logical
max_wal_senders = 1
log_statement = none
CONF
my $admin = $node->open_session('postgres');
ask($admin, <<'SQL', q{SELECT pg_create_logical_replication_slot('changes', 'test_decoding')});
CREATE EXTENSION amcheck;
CREATE EXTENSION pg_stat_statements;
CREATE ROLE app LOGIN;
GRANT CREATE ON DATABASE postgres TO app;
SQL
my $app = $node->open_session('postgres', 'app');
ask_uses(\$app);
ask('SET client_min_messages = error; SET search_path = shop');

sub count_statements
{
	return ask($admin,
		q{SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query ~ '^UPDATE .* SET "(done|processed_at)"'});
}

# Die unless each row of a table has its entries in the B-trees.
sub check_indexes
{
	my ($table) = @_;

	ask($admin, "SELECT bt_index_check(i.indexrelid, true) FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid
		WHERE i.indrelid = '$table'::regclass AND c.relam = 403");
	return;
}

# Deliver three tasks.  Return the effects as a text, and the number of successful acks by a statement.
#
# "setup" runs after the tasks were added, and "handler" in the delivery of task 2.  "done" is the type of that
# column, and the other options are further arguments of attach_queue and subscribe.
sub deliver
{
	my (%case) = (setup => '', handler => '', done => 'timestamptz', queue => '', subscription => '', @_);

	ask(<<"SQL");
CREATE SCHEMA shop;
CREATE TABLE job (id int PRIMARY KEY, attempt int NOT NULL DEFAULT 1,
	due timestamptz NOT NULL DEFAULT clock_timestamp(), done $case{done}, outcome text, note text, number int DEFAULT 7);
CREATE INDEX ON job (due, id) WHERE done IS NULL;
CREATE INDEX ON job (id) WHERE done IS NOT NULL AND outcome = 'dead';
CREATE TABLE log (entry text);
CREATE FUNCTION log() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO log VALUES (TG_NAME); RETURN NEW; END';
CREATE FUNCTION handle(task job) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO log SELECT format('task %s after %s', task.id, count(done)) FROM job;
	IF task.id = 2 THEN $case{handler} END IF;
END \$\$;
SELECT ruststream.attach_queue('job', 'id', attempt_column => 'attempt', retry_after_column => 'due',
	processed_at_column => 'done', outcome_column => 'outcome' $case{queue});
SELECT ruststream.subscribe('job', 'job', 'handle', workers => 0, retry_delay => '1 h' $case{subscription});
INSERT INTO job (id) VALUES (1), (2), (3);
$case{setup};
SQL
	my $before = count_statements();
	my $offset = -s $node->logfile;
	ask(q{CALL ruststream.drain('job')});
	my @failures = slurp_file($node->logfile, $offset) =~ /delivery of row .*/g;

	# The action of a rule counts as a further call.
	my $statements = min(count_statements() - $before, 3);
	check_indexes('shop.job');
	my $rows = ask($admin, 'SELECT t FROM shop.job AS t ORDER BY id');
	my $log = ask('TABLE log');
	my $changes =
	  ask($admin, q{SELECT data FROM pg_logical_slot_get_changes('changes', NULL, NULL) WHERE data ~ '^table shop'});
	ask(q{SELECT ruststream.unsubscribe('job'); DROP PUBLICATION IF EXISTS jobs; DROP SCHEMA shop CASCADE});
	my $effects = join "\n", @failures, $rows, $log, $changes;
	return ($effects =~ s/\d{4}-\d\d-\d\d [\d:.]+/time/gr, $statements);
}

# Check the effects of a case.  Unless all of its acks are statements, compare it with the same case on a table that
# has a check, which always needs the statement.
sub compare
{
	my ($name, $expected_statements, $effect, %case) = @_;
	my ($effects, $statements) = deliver(%case);

	is($statements, $expected_statements, "$name: $expected_statements acks are statements");
	like($effects, $effect, '.. and the result is right');
	return if $statements == 3;
	my ($reference) =
	  deliver(%case, setup => 'ALTER TABLE job ADD CONSTRAINT slow CHECK (true); ' . ($case{setup} // ''));
	is($effects, $reference, '.. and equals that of the statements');
	return;
}

my $completed = qr/\A(?:\(\d,1,"[^"]+","time[^"]*",completed,.*\)\n){3}/;
my $long_text = q{(SELECT string_agg(md5(i::text), '') FROM generate_series(1, 300) AS i)};

# --------------------------------------------------------------- the shortcut

compare('a check', 3, $completed, setup => 'ALTER TABLE job ADD CHECK (true)');
compare('our trigger against reopening', 0, $completed,
	setup => q{SELECT 1 / count(*) FROM pg_trigger WHERE tgrelid = 'job'::regclass AND tgname = 'ruststream_reopened'});
compare('a shared commit', 0, qr/task 3 after 2/, subscription => ', deliveries_per_commit => 3');
compare('serializable', 0, $completed, queue => q{, isolation => 'serializable'});
compare('added and dropped columns, and a long value',
	0, qr/,new\)/,
	setup => "UPDATE job SET note = $long_text; ALTER TABLE job DROP number, ADD later text NOT NULL DEFAULT 'new'");
compare('plain indexes', 0, $completed, setup => <<'SQL');
CREATE INDEX ON job (done DESC, outcome) INCLUDE (number);
CREATE INDEX ON job (number) WHERE outcome = 'completed' OR due > done;
CREATE UNIQUE INDEX ON job (note) WHERE NOT done IS NULL
SQL
compare('a unique index', 0, qr/duplicate key/, setup => 'CREATE UNIQUE INDEX ON job (number) WHERE done IS NOT NULL');
compare('a full replica identity',
	0, qr/old-key/, setup => 'ALTER TABLE job REPLICA IDENTITY FULL; CREATE PUBLICATION jobs FOR TABLE job');
compare(
	'no replica identity',
	0,
	qr/replica identity/,
	setup => 'ALTER TABLE job REPLICA IDENTITY NOTHING; CREATE PUBLICATION jobs FOR TABLE job');
compare('a handler that locks its row', 0, $completed, handler => 'PERFORM FROM job WHERE id = 2 FOR UPDATE;');
compare('a handler that undoes a change of its row',
	0, $completed, handler => q{BEGIN DELETE FROM job WHERE id = 2; RAISE 'undo'; EXCEPTION WHEN OTHERS THEN END;});

# -------------------------------------------------------------- the statement

compare('a handler that changes its row',
	1, qr/completed,changed/, handler => q{UPDATE job SET note = 'changed' WHERE id = 2;});
compare('a handler that deletes its row', 1, qr/^\(1,.*\n\(3,/m, handler => 'DELETE FROM job WHERE id = 2;');
compare(
	'a handler that gives its TID to another row',
	1,
	qr/task 5 after/,
	handler => 'TRUNCATE job; INSERT INTO job (id) VALUES (4), (5);');
compare('a handler that adds an index', 1, $completed, handler => 'CREATE INDEX ON job (outcome);');
compare('a handler that adds a trigger',
	2, qr/^late\n.*^late$/ms,
	handler => 'CREATE TRIGGER late AFTER UPDATE ON job FOR EACH ROW EXECUTE FUNCTION log();');
for my $trigger (
	'BEFORE UPDATE ON job FOR EACH ROW',
	'AFTER UPDATE ON job FOR EACH STATEMENT',
	map { "AFTER UPDATE ON job FOR EACH ROW WHEN ($_)" } 'true',
	'OLD.done IS NULL',
	'NEW.note IS NULL',
	'NEW.done IS NOT NULL',
	'NEW.done IS NULL OR NEW.id > 0')
{
	compare($trigger, 3, qr/^fired$/m, setup => "CREATE TRIGGER fired $trigger EXECUTE FUNCTION log()");
}
compare('a rule', 3, qr/^rule$/m,
	setup => q{CREATE RULE noted AS ON UPDATE TO job DO ALSO INSERT INTO log VALUES ('rule')});
compare('a failing check', 2, qr/violates check/, setup => 'ALTER TABLE job ADD CHECK (id <> 2 OR done IS NULL)');
compare(
	'a foreign key',
	0,
	qr/violates foreign key/,
	setup =>
	  'CREATE TABLE outcome (name text PRIMARY KEY); ALTER TABLE job ADD FOREIGN KEY (outcome) REFERENCES outcome');
compare('a generated column',
	3, qr/,9\)/, setup => 'ALTER TABLE job ADD size int GENERATED ALWAYS AS (length(outcome)) STORED');
compare(
	'a policy', 2, qr/violates row-level/,
	setup => 'ALTER TABLE job ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
	CREATE POLICY open ON job USING (true) WITH CHECK (id <> 2 OR done IS NULL)');
compare('a handler that revokes a privilege', 0, qr/permission denied/, handler => 'REVOKE UPDATE ON job FROM app;');
compare('a rounded time', 3, $completed, done => 'timestamptz(0)');
for my $index (
	'CREATE INDEX ON job (length(outcome))',
	'CREATE INDEX ON job (id) WHERE length(outcome) > 1',
	'CREATE INDEX ON job USING brin (done)',
	'ALTER TABLE job ADD UNIQUE (note) DEFERRABLE',
	'ALTER TABLE job ADD EXCLUDE (note WITH =)')
{
	compare($index, 3, $completed, setup => $index);
}
compare('a NULL that is not valid', 0, qr/violates not-null/, setup => 'ALTER TABLE job ADD NOT NULL note NOT VALID')
  if ask('SHOW server_version_num') >= 180_000;

# ------------------------------------------------ concurrent commands on indexes

# Each task adds the next one, so the workers ack during all phases of these commands.
ask(<<'SQL');
CREATE SCHEMA shop;
SELECT ruststream.create_queue('task');
CREATE FUNCTION repeat_task(jsonb) RETURNS void LANGUAGE plpgsql
AS 'BEGIN INSERT INTO shop.task (payload) VALUES ($1); END';
SELECT ruststream.subscribe('task', 'task', 'repeat_task', workers => 2);
INSERT INTO task (payload) VALUES ('1'), ('2');
SQL
my $statements = count_statements();
for my $command (
	'CREATE INDEX CONCURRENTLY extra ON task (outcome)',
	'REINDEX TABLE CONCURRENTLY task',
	'DROP INDEX CONCURRENTLY extra')
{
	ask($command);
	my $last = ask('SELECT max(id) FROM task');
	wait_until($node, "SELECT max(id) > $last + 200 FROM shop.task");
	check_indexes('shop.task');
}
ask(q{SELECT ruststream.pause('task')});
cmp_ok(
	count_statements() - $statements,
	'<=',
	ask('SELECT count(processed_at) - 500 FROM task'),
	'workers take the shortcut on a default queue, and keep its indexes complete while these change');
is(ask('SELECT max(attempt) FROM task'), 1, '.. without a failure');

done_testing();
