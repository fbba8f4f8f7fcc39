# Scheduled commands in the extension: refusals, statements that commit, interruptions, and the state that a run leaves.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('command_runs', conf => "autovacuum = off\n");
my $apart = 'transactional => false';
my $user = 'app';
my $count = 0;

sql_connects_to($node, role => \$user);

# Run statements, and return their errors and warnings.
sub messages
{
	my ($sql) = @_;
	return ($node->psql('postgres', $sql, extra_params => [ '-U', $user, '-v', 'VERBOSITY=verbose' ]))[2];
}

sub definition
{
	my ($name, $command, @options) = @_;
	return
	  'SELECT ruststream.schedule(' . join(', ', "'$name', '\@yearly', command => \$c\$$command\$c\$", @options) . ');';
}

# Let a regular run become due, because a run of run_now never has a second attempt.
sub make_due
{
	my ($name) = @_;
	return $node->safe_psql('postgres',
		"UPDATE ruststream.schedule SET run_at = now(), due = now() WHERE id = '$name'; SELECT ruststream.resume('$name')"
	);
}

# Wait until the schedule has moved on, and return the run's result and SQLSTATEs.
sub result
{
	my ($name) = @_;

	wait_until($node, "SELECT run_at > now() FROM ruststream.schedule WHERE id = '$name'");
	return sql(<<"SQL");
SELECT concat_ws(' ', result, (SELECT string_agg(sqlstate, ' ') FROM ruststream.failure WHERE subscription = name))
FROM ruststream.schedules WHERE name = '$name'
SQL
}

# Start a command in a worker or in drain, and return the schedule's name.
sub start
{
	my ($runner, $command, @options) = @_;
	my $name = 'job_' . ++$count;
	my $workers = $runner eq 'worker' ? 1 : 0;

	sql(definition($name, $command, @options) . "SELECT ruststream.alter_subscription('$name', workers => $workers)");
	make_due($name);
	return $name if $workers;
	unlike(
		messages("CALL ruststream.drain('$name'); DO \$\$ BEGIN ASSERT current_setting('work_mem') = '4MB'; END \$\$"),
		qr/ERROR:|FATAL:|WARNING:  01000: (?!.*delivery)/,
		"drain keeps a clean session after $command");
	return $name;
}

my $superuser = $node->safe_psql('postgres', <<'SQL');
CREATE ROLE app LOGIN;
GRANT CREATE ON SCHEMA public TO app;
CREATE EXTENSION dblink;
CREATE TABLE secret ();
SELECT current_user;
SQL
sql(<<'SQL');
CREATE TABLE item (id integer PRIMARY KEY);
CREATE TABLE note (n integer);
CREATE SEQUENCE starts;
CREATE PROCEDURE in_steps() LANGUAGE plpgsql AS $$ BEGIN INSERT INTO note VALUES (1); COMMIT; END $$;
CREATE TABLE parted (n integer) PARTITION BY LIST (n);
CREATE TABLE part_1 PARTITION OF parted FOR VALUES IN (1);
CREATE TABLE part_2 PARTITION OF parted FOR VALUES IN (2);
CREATE FUNCTION close_all() RETURNS integer LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'CLOSE ALL'; RETURN 1; END $$;
CREATE FUNCTION prunes() RETURNS integer LANGUAGE plpgsql STABLE AS $$ BEGIN RETURN close_all(); END $$;
SQL

# The privilege

my $grant = 'GRANT EXECUTE ON FUNCTION ruststream_internal.run_command() TO app';
my $refusal = qr/ERROR:  42501: .*\nHINT:  Run \Q$grant/;
my $state = q{SELECT state, explanation FROM ruststream.status WHERE subscription = 'guarded'};
my $run = q{SELECT ruststream.run_now('guarded'); CALL ruststream.wait_for('guarded');};
my $guarded = definition('guarded', 'INSERT INTO note VALUES (1)');

like(messages($guarded), $refusal, 'a command needs a grant');
sql(q{CREATE FUNCTION nothing() RETURNS void LANGUAGE sql AS ''});
is(messages(q{SELECT ruststream.schedule('guarded', '@yearly', 'nothing');} . $run), '', 'a handler needs none');
like(messages(<<'SQL'), qr/ERROR:  42P13: temporary function/, '.. so it cannot be temporary');
CREATE FUNCTION pg_temp.nothing() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.schedule('temporary', '@yearly', 'pg_temp.nothing');
SQL
like(messages($_), $refusal, "the handler cannot be replaced: $_")
  for $guarded, q{SELECT ruststream.alter_subscription('guarded', handler => 'ruststream_internal.run_command')};

$node->safe_psql('postgres', $grant);
sql($guarded . $run);
$node->safe_psql('postgres', 'CREATE DATABASE restored');
$node->safe_psql('restored', (run_command([ 'pg_dump', '--no-acl', $node->connstr('postgres') ]))[0]);
like($node->safe_psql('restored', "SELECT ruststream.resume(); $state"),
	qr/^copied\|.*\Q$grant\E$/m, 'a restore without the grant keeps the schedule, and status names the grant');
$node->safe_psql('restored', "ALTER DATABASE restored OWNER TO app; SELECT ruststream.resume(); $run");
is($node->safe_psql('restored', 'SELECT count(*) FROM note'), 2, 'the owner of the database needs no grant');
$node->safe_psql('postgres', 'DROP DATABASE restored WITH (FORCE)');

$node->safe_psql('postgres', 'REVOKE EXECUTE ON FUNCTION ruststream_internal.run_command() FROM app');
like(sql($state), qr/^broken\|.*\Q$grant\E$/, 'status names a revoked grant');
sql(q{SELECT ruststream.run_now('guarded')});
like(messages(q{CALL ruststream.drain('guarded')}), $refusal, 'drain then refuses the command');
wait_until($node, q{SELECT bool_or(broken ~ 'run_command') FROM ruststream_internal.counters()});
is(sql('SELECT count(*) FROM note'), 1, '.. and so does a worker');
$node->safe_psql('postgres', $grant);
wait_until($node, 'SELECT count(*) = 2 FROM note');

# The definition

foreach my $case (
	[ '42601', 'SELEC 1' ],
	[ '22023', ' ; -- nothing' ],
	[ '0A000', 'BEGIN; SELECT 1; COMMIT', $apart ],
	[ '0A000', 'COPY item TO STDOUT' ],
	[ '0A000', 'DISCARD ALL', $apart ],
	[ '0A000', 'LISTEN news' ],
	[ '0A000', 'SET TRANSACTION ISOLATION LEVEL SERIALIZABLE' ],
	[ '0A000', 'DELETE FROM item WHERE id < $1 ' ],
	[ '0A000', 'CALL p($1)' ],
	[ '25001', 'SELECT 1; /* then */ VACUUM item' ],
	[ '25001', 'REINDEX TABLE CONCURRENTLY item' ],
	[ '25001', 'CREATE INDEX CONCURRENTLY ON item (id)' ],
	[ '25001', 'ALTER TABLE parted DETACH PARTITION part_1 CONCURRENTLY' ],
	[ '25P01', 'LOCK item; SELECT 1', $apart ],
	[ '25P01', 'SET LOCAL lock_timeout = 1; VACUUM item', $apart ])
{
	my ($sqlstate, @arguments) = @$case;
	like(messages(definition('refused', @arguments)), qr/ERROR:  $sqlstate/, "refused: @arguments");
}
is(messages(definition('fine', q{ANALYZE item; SELECT 'VACUUM $1'; PREPARE p AS SELECT $1 })),
	'', 'similar statements are accepted');
like(
	messages(definition('fine', 'SET statement_timeout = 1; SELECT 1')),
	qr/WARNING: .*no effect.*\nHINT:  Pass timeout/,
	'statement_timeout gets a warning');
like(
	messages(
		definition('fine', 'VACUUM item', $apart)
		  . q{SELECT ruststream.alter_subscription('fine', transactional => true)}),
	qr/ERROR:  25001/,
	'alter_subscription checks the command too');
like(
	messages(q{DO $$ BEGIN CALL ruststream.drain('fine'); END $$}),
	qr/ERROR:  0A000/,
	'a nested drain refuses a command that commits');

# Runs

foreach my $runner ('worker', 'drain')
{
	sql('TRUNCATE item, note; INSERT INTO item SELECT generate_series(1, 1000)');
	my $index = sql(q{SELECT 'item_pkey'::regclass::oid});
	is( result(
			start(
				$runner,
				q{VACUUM item; SET work_mem = '9MB'; REINDEX TABLE CONCURRENTLY item; CALL in_steps(); DO 'BEGIN COMMIT; END'},
				$apart)),
		'succeeded',
		"$runner: maintenance runs");
	is(sql("SELECT pg_relation_size('item', 'vm') > 0, 'item_pkey'::regclass <> $index, count(*) FROM note"),
		't|t|1', "$runner: it has its effects");

	is(result(start($runner, q{SET work_mem = '9MB'; INSERT INTO note VALUES (2); SELECT 1 / 0}, $apart)),
		'failed 22012', "$runner: one attempt by default");
	is(sql('SELECT sum(n) FROM note'), 3, "$runner: the earlier statement has committed, once");
	is(result(start($runner, 'SELECT pg_sleep(3600)', $apart, q{timeout => '50 ms'})),
		'failed 57014', "$runner: timeout");

	my $name = start($runner, 'CALL in_steps()', 'max_attempts => 1');
	is(result($name), 'failed 2D000', "$runner: a transactional command cannot commit");
	like(
		sql("SELECT hint FROM ruststream.failure WHERE subscription = '$name'"),
		qr/transactional => false/,
		"$runner: the hint");

	is(result(start($runner, 'RESET ROLE; RESET SESSION AUTHORIZATION; TABLE secret', $apart)),
		'failed 42501', "$runner: the owner stays the owner");
	is(result(start($runner, 'VACUUM item, secret', $apart)),
		'failed 42501', "$runner: VACUUM fails if it would skip a table");
	# Recent minor releases skip a portal that is starting.  Older ones stop at our pin.
	like(
		result(start($runner, 'SELECT FROM parted WHERE n = prunes()', $apart)),
		qr/^(failed 24000|succeeded)$/,
		"$runner: CLOSE ALL cannot free the portal");
}
is( result(start('worker', 'SELECT 1 / 0', $apart, q{max_attempts => 2, retry_delay => '0'})),
	'failed 22012 22012',
	'max_attempts adds retries');

sql('TRUNCATE note');
my $atomic = start('worker', 'INSERT INTO note VALUES (txid_current())');
result($atomic);
is($node->safe_psql('postgres', "SELECT s.xmin FROM ruststream.schedule AS s WHERE id = '$atomic'"),
	sql('TABLE note'), 'a transactional command and the end of its run are one commit');

# Interruptions

my $sleeper = q{FROM pg_stat_activity WHERE wait_event = 'PgSleep'};
foreach my $case (
	[ 'cancel', 'discarded', sub { sql("SELECT ruststream.cancel('ruststream.schedule', '$_[0]')") } ],
	[ 'a terminated worker', 'failed', sub { sql("SELECT pg_terminate_backend(pid) $sleeper") } ],
	[ 'a restart', 'failed', sub { $node->restart } ],
	[ 'a crash', 'failed', sub { $node->stop('immediate'); $node->start } ])
{
	my ($what, $expected, $interrupt) = @$case;

	sql('TRUNCATE note');
	my $name = start('worker', 'INSERT INTO note VALUES (1); SELECT pg_sleep(3600)', $apart);
	wait_until($node, "SELECT count(*) = 1 $sleeper");
	$interrupt->($name);
	like(result($name), qr/^$expected/, "$what finishes the run");
	is(sql('SELECT count(*) FROM note'), 1, "$what does not start the command again");
}

# The guide's steps to stop all work of a role

my ($stop) =
  slurp_file(source_dir() . '/docs/operations/privileges.md') =~ /^## Stopping all work.*?<<'SQL'\n(.*?)^SQL$/ms;
start('worker', 'SELECT pg_sleep(3600)');
wait_until($node, "SELECT count(*) = 1 $sleeper");
$node->safe_psql('postgres', $stop =~ s/reports/app/gr);
wait_until($node, q{SELECT count(*) = 0 FROM pg_stat_activity WHERE usename = 'app'});
is($node->safe_psql('postgres', 'SELECT DISTINCT state FROM ruststream.status'), 'paused', 'the guide stops a role');

# The state of other extensions.  Only a superuser can open a dblink without a password.

$user = $superuser;
my $connect = 'dblink_connect($n$source$n$, $n$' . $node->connstr('postgres') . '$n$)';
foreach my $failure ('RAISE division_by_zero', 'RAISE deadlock_detected', 'RETURN ruststream.retry()')
{
	my $name = 'job_' . ++$count;

	sql(<<"SQL");
ALTER SEQUENCE starts RESTART;
CREATE FUNCTION $name() RETURNS ruststream.outcome LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM $connect;
	IF nextval('starts') = 1 THEN $failure; END IF;
	PERFORM dblink_disconnect('source');
	RETURN ruststream.ack();
END \$\$;
SELECT ruststream.schedule('$name', '\@yearly', '$name', max_attempts => 2, retry_delay => '0');
SQL
	make_due($name);
	like(result($name), qr/^succeeded(?!.*42710)/, "no dblink stays open after $failure");
}
is(result(start('worker', "SELECT $connect", 'max_attempts => 1')), 'succeeded', "command $_ need not close its dblink")
  for 1, 2;
is(result(start('worker', q{DO 'BEGIN RAISE deadlock_detected; END'}, 'max_attempts => 1')),
	'failed 40P01', 'transient failures reach their limit, although each one replaces the worker');

done_testing();
