# Autonomous statements in workers and sessions.  They stay committed for every outcome of the
# delivery, and never wait forever for locks of their own delivery.  Their process is reused, and
# replaced after it has ended.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use IPC::Run;
use Time::HiRes qw(time);

# A deadlock must be found before the caller's own deadlock_timeout has passed.
my $node = new_node('autonomous', conf => <<'CONF');
deadlock_timeout = 20s
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
CONF
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE app LOGIN;
CREATE SCHEMA app AUTHORIZATION app;
ALTER ROLE app SET search_path = app;
SQL

sub app
{
	my ($sql) = @_;
	return $node->safe_psql('postgres', $sql, extra_params => [ '-U', 'app' ]);
}

# Return the pids of processes of a kind that meet a condition.
sub pids
{
	my ($kind, $and) = @_;
	return $node->safe_psql('postgres',
		"SELECT pid FROM pg_stat_activity WHERE backend_type = 'ruststream $kind'" . ($and // ''));
}

my $sleeping = "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream autonomous'"
  . " AND wait_event = 'PgSleep'";
my $idle =
  "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream autonomous'" . " AND state = 'idle'";

# ----------------------------------------------------------------- outcomes

# Each task contains an autonomous statement and an outcome.  Another autonomous statement records
# the result of the first.
app(<<'SQL');
SELECT ruststream.create_queue('jobs');
CREATE TABLE note (what text, pid int DEFAULT pg_backend_pid(), who text DEFAULT current_user || ' ' || current_setting('is_superuser'));
CREATE TABLE locked (a int);
INSERT INTO locked VALUES (0);
CREATE TABLE pace (s float8);
INSERT INTO pace VALUES (3600);
CREATE FUNCTION handle(job jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO note VALUES (job.id || ' own');
	IF job.payload ? 'lock' THEN
		UPDATE locked SET a = job.id;
	END IF;
	IF ruststream.attempt() = 1 THEN
		BEGIN
			PERFORM ruststream.autonomous(job.payload->>'sql', job.payload->>'value');
		EXCEPTION WHEN deadlock_detected OR unique_violation OR division_by_zero THEN
			PERFORM ruststream.autonomous('INSERT INTO note VALUES ($1)', concat(job.id, ' ', SQLSTATE));
		END;
	END IF;
	CASE job.payload->>'end'
		WHEN 'raise' THEN RAISE EXCEPTION 'as asked';
		WHEN 'retry' THEN
			IF ruststream.attempt() = 1 THEN
				RETURN ruststream.retry();
			END IF;
		ELSE NULL;
	END CASE;
	RETURN ruststream.ack();
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', on_error => 'discard');
SQL

sub job
{
	my ($id, $payload) = @_;
	app("INSERT INTO jobs (id, payload) OVERRIDING SYSTEM VALUE VALUES ($id, $payload)");
	return;
}

sub note_job
{
	my ($id, $end) = @_;
	job($id, "jsonb_build_object('sql', 'INSERT INTO note VALUES (\$1)', 'value', '$id alone', 'end', '$end')");
	return;
}

sub notes
{
	my ($id) = @_;
	return app("SELECT string_agg(what, ', ' ORDER BY what) FROM note WHERE what LIKE '$id %'");
}

note_job(1, 'ack');
note_job(2, 'raise');
note_job(3, 'retry');
wait_for_empty($node, 'app.jobs', 'tasks with different outcomes end');
is(notes(1), '1 alone, 1 own', 'after an ack, both writes remain');
is(notes(2), '2 alone', 'after an error, the autonomous write remains');
is(notes(3), '3 alone, 3 own', 'after a retry and an ack, both writes remain');
is( app("SELECT count(DISTINCT pid), min(who), max(who) FROM note WHERE what LIKE '% alone'"),
	'1|app off|app off',
	'one process has executed all autonomous statements, as the owner');
my $helper = pids('autonomous');
is(app("SELECT DISTINCT pid FROM note WHERE what LIKE '% alone'"), $helper, 'the process still runs');
is( $node->safe_psql(
		'postgres',
		"SELECT application_name = 'ruststream autonomous: for process ' || (SELECT w.pid"
		  . " FROM pg_stat_activity AS w WHERE w.backend_type = 'ruststream worker') FROM pg_stat_activity WHERE pid = $helper"
	),
	't',
	'pg_stat_activity shows the caller of the process');
wait_until($node, $idle);
is( $node->safe_psql(
		'postgres',
		'SELECT xact_start IS NULL AND backend_xid IS NULL AND backend_xmin IS NULL,'
		  . " (SELECT count(*) FROM pg_locks AS l WHERE l.pid = a.pid) FROM pg_stat_activity AS a WHERE pid = $helper"),
	't|0',
	'an idle process is in no transaction and holds no locks');

# ----------------------------------------------- errors, locks and parameters

job(10, q{'{"sql": "SELECT 1 / length($1)", "value": ""}'});
job(11, q{'{"sql": "UPDATE locked SET a = length($1)", "value": "x", "lock": true}'});
job(12, q{jsonb_build_object('sql', 'INSERT INTO note VALUES (''12 '' || $1)', 'value', $$'); DROP TABLE note; --$$)});
wait_for_empty($node, 'app.jobs', 'tasks end although their autonomous statements fail');
is(notes(10), '10 22012, 10 own', 'the caller gets the SQLSTATE of the error');
is(notes(11), '11 40P01, 11 own', 'a statement that waits for its own delivery fails with a deadlock');
is(app('SELECT a FROM locked'), '11', "the write of that delivery is committed");
is(notes(12), "12 '); DROP TABLE note; --, 12 own", 'a parameter is not executed as SQL');

# ------------------------------------------ cancelled and terminated processes

$node->safe_psql('postgres', "SELECT pg_cancel_backend($helper)");
note_job(30, 'ack');
wait_for_empty($node, 'app.jobs', 'a task ends after the idle process was cancelled');
is(app("SELECT pid FROM note WHERE what = '30 alone'"), $helper, 'the cancel has not ended the idle process');

sub slow_job
{
	my ($id) = @_;
	job($id, "jsonb_build_object('sql', 'INSERT INTO note SELECT \$1 FROM pace, pg_sleep(s)', 'value', '$id alone')");
	wait_until($node, $sleeping);
	return;
}

sub failure
{
	my ($id) = @_;
	return $node->safe_psql('postgres', "SELECT sqlstate FROM ruststream.failure WHERE id = '$id'");
}

my $worker = pids('worker', " AND application_name = 'ruststream: jobs'");
slow_job(31);
$node->safe_psql('postgres', "SELECT pg_cancel_backend($worker)");
wait_for_empty($node, 'app.jobs', 'a task ends after its worker was cancelled');
is(failure(31), '57014', 'the cancelled delivery has failed');
wait_for($node, $idle, 'the autonomous statement was also cancelled');
is(pids('autonomous'), $helper, 'the same process continues');

slow_job(32);
$node->safe_psql('postgres', "SELECT pg_cancel_backend($helper)");
wait_for_empty($node, 'app.jobs', 'a task ends after its autonomous statement was cancelled');
is(failure(32), '57014', 'the delivery has failed with the error of the statement');

slow_job(33);
$node->safe_psql('postgres', "SELECT pg_terminate_backend($helper)");
wait_for_empty($node, 'app.jobs', 'a task ends after the process of its autonomous statement was terminated');
is(failure(33), '08007', 'the delivery has failed, and its SQLSTATE says that the result is unknown');
note_job(34, 'ack');
wait_for_empty($node, 'app.jobs', 'the next task with an autonomous statement ends');
is(notes(34), '34 alone, 34 own', 'its autonomous statement is committed');
# The terminated process leaves its caller before it leaves pg_stat_activity.
wait_until($node, "SELECT count(*) = 0 FROM pg_stat_activity WHERE pid = $helper");
my $next = pids('autonomous');
like($next, qr/^\d+\z/, 'another process has executed it');

wait_until($node, $idle);
$node->safe_psql('postgres', "SELECT pg_terminate_backend($next)");
note_job(35, 'ack');
wait_for_empty($node, 'app.jobs', 'a task ends after the idle process was terminated');
is(notes(35), '35 alone, 35 own', 'its autonomous statement is committed by a new process');

slow_job(36);
app('UPDATE pace SET s = 0');
$node->safe_psql('postgres', "SELECT pg_terminate_backend($worker)");
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream autonomous'"
	  . " AND application_name LIKE '% $worker'",
	'when the caller is terminated, its process exits');
wait_for_empty($node, 'app.jobs', 'another worker delivers the task');
is(notes(36), '36 alone, 36 own', 'the task has each effect once');

# ------------------------------------------------------------------- publishing

# With a second subscription, the role can get a second worker.  The tests above need a single one.
app(<<'SQL');
SELECT ruststream.create_queue('more');
CREATE FUNCTION handle_more(job more) RETURNS void LANGUAGE sql AS $$ INSERT INTO note VALUES ('more ' || job.id) $$;
SELECT ruststream.subscribe('more', 'more', 'handle_more', poll_interval => '1 h');
SQL
wait_until($node, "SELECT bool_and(state = 'idle') FROM ruststream.stat_worker");
job(20, q{'{"sql": "SELECT ruststream.publish(''more'', to_jsonb($1))", "value": "x", "end": "raise"}'});
wait_for($node, "SELECT count(*) = 1 FROM app.note WHERE what = 'more 1'", 'an autonomous publish wakes a worker');

# ------------------------------------------------------------------ DROP DATABASE

$node->safe_psql('postgres', 'CREATE DATABASE doomed');
$node->safe_psql('doomed', <<'SQL');
CREATE EXTENSION ruststream;
CREATE TABLE note (what text);
SELECT ruststream.create_queue('jobs');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.autonomous('INSERT INTO public.note SELECT $1 FROM pg_sleep($2)', 'x', (job.payload->>0)::float8);
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
INSERT INTO jobs (payload) VALUES ('[0]');
SQL
wait_for_empty($node, 'jobs', 'a task in another database has an autonomous statement', 'doomed');
$node->safe_psql('doomed', q{INSERT INTO jobs (payload) VALUES ('[3600]')});
wait_until($node, $sleeping);
is(($node->psql('postgres', 'DROP DATABASE doomed'))[2], '', 'DROP DATABASE ends a running autonomous statement');

# --------------------------------------------------------------------- kill -9

app('UPDATE pace SET s = 3600');
slow_job(40);
app('UPDATE pace SET s = 0');
$helper = pids('autonomous', " AND wait_event = 'PgSleep'");
kill 'KILL', $helper or die "cannot kill $helper: $!";
wait_until($node, 'SELECT pg_postmaster_start_time() IS NOT NULL');
wait_for_empty($node, 'app.jobs', 'the task is delivered again after a crash');
is(notes(40), '40 alone, 40 own', 'the task has each effect once');
note_job(41, 'ack');
wait_for_empty($node, 'app.jobs', 'the next task ends after the crash');
is(notes(41), '41 alone, 41 own', 'its autonomous statement is committed');
$node->stop;

# ---------------------------------------------------- a server without preloading

# max_worker_processes allows one process in addition to the logical replication launcher.
my $plain = new_node('plain', preload => 0, conf => 'max_worker_processes = 2');
$plain->safe_psql('postgres', 'CREATE TABLE note (what text)');
my ($status, $out, $err) = $plain->psql('postgres', <<'SQL', on_error_stop => 0);
\set VERBOSITY verbose
BEGIN;
SELECT ruststream.autonomous('INSERT INTO note VALUES ($1)', 'plain');
ROLLBACK;
SELECT ruststream.autonomous($$SELECT ruststream.autonomous('SELECT')$$);
SQL
is($plain->safe_psql('postgres', 'TABLE note'), 'plain', 'autonomous works without preloading');
like($err, qr/53400.*no process is available.*max_worker_processes/s, 'if no process is free, the error says so');

# A process keeps its slot until the postmaster has noticed its exit, so allow more processes.
$plain->append_conf('postgresql.conf', 'max_worker_processes = 8');
$plain->restart;

# The session continues after the process has exited.
$plain->safe_psql('postgres', <<'SQL');
SELECT ruststream.autonomous('SELECT');
DO $$
BEGIN
	FOR i IN 1 .. 600 LOOP
		PERFORM pg_sleep(0.1);
		PERFORM pg_stat_clear_snapshot();
		EXIT WHEN NOT EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'ruststream autonomous');
		IF i = 600 THEN
			RAISE EXCEPTION 'it is still there';
		END IF;
	END LOOP;
END $$;
INSERT INTO note SELECT 'kept ' || ruststream.autonomous('SELECT');
SQL
is($plain->safe_psql('postgres', q{SELECT count(*) FROM note WHERE what = 'kept 1'}),
	'1', 'an idle process exits, and the session gets a new one');

$plain->safe_psql('postgres', 'CREATE DATABASE doomed');
$plain->safe_psql('doomed', 'CREATE EXTENSION ruststream');
my $session = IPC::Run::start(
	[ 'psql', '-X', '-d', $plain->connstr('doomed'), '-c', q{SELECT ruststream.autonomous('SELECT pg_sleep(3600)')} ],
	'>', \my $session_out,
	'2>', \my $session_err);
wait_until($plain, $sleeping);
is(($plain->psql('postgres', 'DROP DATABASE doomed WITH (FORCE)'))[2], '', 'DROP DATABASE .. WITH (FORCE) ends both');
$session->finish;
$plain->stop;

done_testing();
