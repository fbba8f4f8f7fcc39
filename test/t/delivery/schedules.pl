# Schedules with workers: their times in the server's time zones, changes during a run, and copies
# of a database.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# At REPEATABLE READ, a change of the schedule during its run would make the run fail.  Schedules do
# not use this default.
my $node = new_node('schedules', conf => "log_statement = none\ndefault_transaction_isolation = 'repeatable read'");

sql_connects_to($node);

# Delete a schedule whose row a run may update meanwhile.  At REPEATABLE READ, that would be a serialization failure.
sub unschedule_busy
{
	my ($name) = @_;
	return sql("BEGIN ISOLATION LEVEL READ COMMITTED; SELECT ruststream.unschedule('$name'); COMMIT");
}

# ---------------------------------------------------------------- the times

my ($query, $times) = schedule_times();
is(sql($query), $times, 'every schedule has the times of the golden file');

# ------------------------------------------------------------ a wrong clock

sql('CREATE DATABASE plain');
sql(slurp_file(plain_script()), database => 'plain');
for my $database (qw(postgres plain))
{
	my $status = 'SELECT state, explanation FROM ruststream.status';

	like(
		sql(
			<<"SQL", database => $database), qr/^degraded\|.*in the future.*pause and resume/, "$database: status reports a last run in the future");
SELECT FROM ruststream.schedule('ahead', '\@yearly', command => 'SELECT');
UPDATE ruststream.schedule SET run_at = run_at + interval '2 years', due = due + interval '2 years';
$status
SQL
	like(
		sql("SELECT FROM ruststream.pause('ahead'); SELECT FROM ruststream.resume('ahead'); $status",
			database => $database),
		qr/^ok\|/,
		"$database: the remedy ends that state");
	sql(q{UPDATE ruststream.schedule SET time_zone = 'US/Gone', run_at = run_at - interval '1 s', started_at = now()},
		database => $database);
	like(sql($status, database => $database),
		qr/^\w+\|/, "$database: status works on a server that lacks a schedule's time zone");
	sql("SELECT ruststream.unschedule('ahead')", database => $database);
}

# ------------------------------------------- a statement in place of a handler

for my $database (qw(postgres plain))
{
	like(
		($node->psql($database, "SELECT ruststream.schedule('tidy', '\@daily', '$_')"))[2],
		qr/HINT: .*command => /,
		"$database: the handler $_ gets a hint about command"
	) for 'ANALYZE', 'tidy()', 'SELECT tidy()', 'DELETE FROM session', 'lower', 'tidy(30)', 'tidy();';
}

# -------------------------------------------------------------- a new owner

sql('CREATE DATABASE owners; CREATE ROLE first_owner LOGIN; CREATE ROLE deployer LOGIN IN ROLE first_owner');
sql(<<'SQL', database => 'owners');
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
GRANT CREATE ON SCHEMA public TO first_owner;
SET ROLE first_owner;
SELECT ruststream.create_queue('jobs');
SQL
for my $case (
	[ 'schedule', 'unschedule', q{schedule('owned', '@yearly', 'tick')} ],
	[ 'subscription', 'unsubscribe', q{subscribe('owned', 'jobs', NULL)} ])
{
	my ($kind, $delete, $call) = @$case;
	my $define = "SELECT ruststream.$call";
	my $messages = sub { ($node->psql('owners', $_[0]))[2] };
	my $owner = sub { sql(q{SELECT owner FROM ruststream.subscriptions WHERE name = 'owned'}, database => 'owners') };

	is($messages->("SET ROLE first_owner; $define; $define"), '', "the owner repeats a $kind without a warning");
	like(
		$messages->("SET ROLE deployer; $define"),
		qr/NOTICE:  $kind "owned" still belongs to role "first_owner".*HINT: .*ruststream\.$delete,/s,
		'a member of the owner gets a notice');
	like(
		$messages->($define),
		qr/WARNING:  $kind "owned" still belongs to role "first_owner"/,
		'a superuser gets a warning, because any role could have taken the name');
	is($owner->(), 'first_owner', "the $kind keeps its owner");
	is($messages->("SET ROLE deployer; BEGIN; SELECT ruststream.$delete('owned'); $define; COMMIT"),
		'', 'the hint works');
	is($owner->(), 'deployer', '.. and changes the owner');
	like($messages->("SET ROLE first_owner; $define"), qr/must be a member of the owner/, 'other roles are refused');

	sql('CREATE ROLE heir LOGIN; GRANT ALL ON jobs TO heir; REASSIGN OWNED BY deployer TO heir', database => 'owners');
	$messages->($define);
	is($owner->(), 'heir', 'a repeated call keeps the owner from REASSIGN OWNED');
	sql('REVOKE ALL ON jobs FROM heir; DROP ROLE heir', database => 'owners');
	my $successor = $kind eq 'schedule' ? sql('SELECT current_user') : 'first_owner';
	is($messages->(qq{SET ROLE "$successor"; $define}), '', 'the caller replaces an owner that does not exist');
	is($owner->(), $successor, '.. and becomes the owner');
	$messages->("SELECT ruststream.$delete('owned')");
}

# --------------------------------------------------- changes during a run

sql(<<'SQL');
CREATE TABLE run (schedule text, at timestamptz, begun timestamptz DEFAULT clock_timestamp(), ended timestamptz);
CREATE FUNCTION pass_gate(at timestamptz) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	begun timestamptz := clock_timestamp();
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	INSERT INTO run VALUES ((ruststream.delivery()).subscription, at, begun, clock_timestamp());
END $$;
SELECT ruststream.schedule('first', '@yearly', 'pass_gate');
SELECT ruststream.schedule('second', '@yearly', 'pass_gate');
SQL

my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
sql("SELECT ruststream.run_now('first'), ruststream.run_now('second')");
wait_until($node, "SELECT count(*) FROM ruststream.schedules WHERE result = 'running'", '2');
poll_until($node, "SELECT count(*) = 2 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")
  or die 'the runs do not reach the gate';

# These functions do not wait for the run, and do not end it.
sql("SELECT ruststream.run_now('first')");
sql("SELECT ruststream.schedule('first', '0 0 29 2 *', 'pass_gate', time_zone => 'Asia/Tokyo')");
sql("SELECT ruststream.unschedule('second')");
is(sql('SELECT count(*) FROM ruststream.running_delivery'), '1',
	'the second run of a schedule waits for the first one');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for($node, 'SELECT count(*) FROM run', 'all runs end, including that of the deleted schedule', '3');
is(sql("SELECT count(*) FROM run AS a JOIN run AS b USING (schedule) WHERE a.begun > b.begun AND a.begun < b.ended"),
	'0', 'runs of one schedule do not overlap');
is( sql('SELECT name, to_char(next_time AT TIME ZONE \'Asia/Tokyo\', \'MM-DD HH24:MI\') FROM ruststream.schedules'),
	'first|02-29 00:00',
	'the changed schedule has its new times');

# Commit a change of the schedule while the run's own UPDATE waits for it.
$gate->query_safe('SELECT pg_advisory_lock(1)');
sql("SELECT ruststream.schedule('contested', '1 s', 'pass_gate')");
wait_until($node, "SELECT result FROM ruststream.schedules WHERE name = 'contested'", 'running');
my $editor = $node->background_psql('postgres');
$editor->query_safe('BEGIN');
$editor->query_safe("SELECT ruststream.schedule('contested', '\@yearly', 'pass_gate')");
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for(
	$node,
	"SELECT count(*) FROM pg_locks AS l JOIN ruststream.stat_worker AS w USING (pid) WHERE NOT l.granted",
	'the end of the run waits for the change', '1');
$editor->query_safe('COMMIT');
$editor->quit;
wait_for($node, "SELECT result FROM ruststream.schedules WHERE name = 'contested'", 'the run succeeds', 'succeeded');
is( sql("SELECT next_time = date_trunc('year', now(), 'UTC') + interval '1 year', (SELECT count(*) FROM run WHERE schedule = s.name)"
		  . " FROM ruststream.schedules AS s WHERE name = 'contested'"),
	't|1',
	'there was one run, and the schedule has its new times');
sql("SELECT ruststream.unschedule('contested')");

# A schedule that is changed during its own run.
$gate->query_safe('SELECT pg_advisory_lock(1)');
sql("SELECT ruststream.schedule('every second', '1 s', 'pass_gate')");
wait_until($node, "SELECT result FROM ruststream.schedules WHERE name = 'every second'", 'running');
sql("SELECT ruststream.schedule('every second', '\@yearly', 'pass_gate')");
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for($node, "SELECT result FROM ruststream.schedules WHERE name = 'every second'", 'the run succeeds', 'succeeded');
is( sql("SELECT next_time = date_trunc('year', now(), 'UTC') + interval '1 year', (SELECT count(*) FROM run WHERE schedule = s.name)"
		  . " FROM ruststream.schedules AS s WHERE name = 'every second'"),
	't|1',
	'the end of the run does not overwrite the new times');

# A schedule that is deleted and created again waits for the old run, unless that run belongs to another role.
sql('CREATE ROLE other LOGIN; GRANT INSERT ON run TO other; TRUNCATE run');
$gate->query_safe('SELECT pg_advisory_lock(1)');
my $again = "SELECT ruststream.schedule('again', '\@yearly', 'pass_gate'), ruststream.run_now('again')";
my $at_gate = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
sql("SET ROLE other; $again");
wait_until($node, $at_gate, '1');
sql("SELECT ruststream.unschedule('again'); $again");
wait_for($node, $at_gate, 'the run of another role does not delay a new schedule of the same name', '2');
sql("SELECT ruststream.unschedule('again'); $again; CALL ruststream.drain('again')");
is(sql($at_gate), '2', 'a schedule that was created again waits for its old run');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for($node, 'SELECT count(*) FROM run', '.. and runs after it', '3');

# No advisory lock of a user stops a schedule.
$gate->query_safe(
	"SELECT pg_advisory_lock(hashtextextended(replace(lock_key, '{name}', 'again'), 0)) FROM ruststream_internal.queue"
);
sql("SELECT ruststream.run_now('again')");
wait_for($node, 'SELECT count(*) FROM run', 'a schedule runs while a session holds the lock of its name', '4');
sql("SELECT ruststream.unschedule('again')");

# A deployment repeats a definition, and keeps its transaction open.
my $repeated = "SELECT ruststream.schedule('repeated', '1 s', 'pass_gate')";
sql($repeated);
$gate->query_safe("BEGIN; $repeated");
my $deployed = sql('SELECT clock_timestamp()');
wait_for(
	$node,
	"SELECT EXISTS (SELECT FROM run WHERE schedule = 'repeated' AND at > '$deployed')",
	'a call of schedule that changes nothing delays no run');
$gate->query_safe('COMMIT');
unschedule_busy('repeated');

# ------------------------------------------------------------- slow claims

# A claim that finds a missed time takes no run, and only moves the schedule to its newest time.  The
# trigger makes the first two attempts so slow that this time is missed, too.
sql(<<'SQL');
CREATE SEQUENCE moves;
CREATE FUNCTION miss_time() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep_until(new.run_at + interval '1 s') WHERE nextval('public.moves') <= 2;
	RETURN NULL;
END $$;
CREATE TRIGGER miss_time AFTER UPDATE ON ruststream.schedule FOR EACH ROW
	WHEN (new.name = 'overtaken' AND new.missed > old.missed) EXECUTE FUNCTION miss_time();
BEGIN;
SELECT ruststream.schedule('overtaken', '1 s', 'pass_gate');
UPDATE ruststream_internal.subscription SET poll_interval = '1 h' WHERE name = 'overtaken';
UPDATE ruststream.schedule SET run_at = run_at - interval '1 min', due = due - interval '1 min' WHERE name = 'overtaken';
COMMIT;
SQL
wait_for(
	$node,
	"SELECT EXISTS (SELECT FROM run WHERE schedule = 'overtaken') AND last_value >= 2 FROM moves",
	'a run starts without a poll, although its time was missed twice during the claim');
unschedule_busy('overtaken');
sql('DROP FUNCTION miss_time CASCADE');

# The end of a row lock wakes nobody, as when a deployment is rolled back.
sql(<<'SQL');
BEGIN;
SELECT ruststream.schedule('locked', '1 s', 'pass_gate');
UPDATE ruststream_internal.subscription SET poll_interval = '1 h' WHERE name = 'locked';
COMMIT;
SQL
wait_until($node, "SELECT EXISTS (SELECT FROM run WHERE schedule = 'locked')");
$gate->query_safe(
	"BEGIN ISOLATION LEVEL READ COMMITTED; SELECT FROM ruststream.schedule WHERE name = 'locked' FOR UPDATE");
wait_until($node, "SELECT run_at < now() - interval '1 s' FROM ruststream.schedule WHERE name = 'locked'");
my $released = sql('SELECT clock_timestamp()');
$gate->query_safe('ROLLBACK');
wait_for(
	$node,
	"SELECT EXISTS (SELECT FROM run WHERE schedule = 'locked' AND at > '$released')",
	'a run starts without a poll, although its row was locked at its time');
unschedule_busy('locked');

# ----------------------------------------------------------------- copies

sql("SELECT ruststream.schedule('copied', '1 s', 'pass_gate', catch_up => true)");
wait_for($node, "SELECT EXISTS (SELECT FROM run WHERE schedule = 'copied')", 'a schedule with catch_up runs');
my $dump = $PostgreSQL::Test::Utils::tmp_check . '/schedules.dump';
command_ok([ 'pg_dump', '-Fc', '-f', $dump, $node->connstr('postgres') ], 'the database is dumped');
sql('CREATE DATABASE restored');
command_ok([ 'pg_restore', '--exit-on-error', '-d', $node->connstr('restored'), $dump ], 'the dump is restored');
is(sql("SELECT count(*), count(next_time) FROM ruststream.schedules", database => 'restored'),
	'3|0', 'the copy has the schedules, but they have no next times');
my $resumed = sql("SELECT ruststream.resume('copied'); SELECT clock_timestamp()", database => 'restored');
$resumed =~ s/^\n//;
wait_for(
	$node,
	"SELECT EXISTS (SELECT FROM run WHERE at > '$resumed')",
	'after resume, the schedule runs in the copy',
	't', 'restored');
is( sql("SELECT count(*) - extract(epoch FROM max(at) - min(at))::integer FROM run WHERE schedule = 'copied'",
		database => 'restored'),
	'1',
	'the copy also runs the times from before the resume');

$gate->quit;
$node->stop;
done_testing();
