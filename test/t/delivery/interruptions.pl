# Each interruption of a SQL handler, with row locks, leases and schedules, in both editions.  An interrupted handler
# has failed, and max_attempts bounds its starts.  Only an orderly shutdown costs no attempt.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use List::Util qw(all sum);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes qw(sleep time);

# Each task has two attempts.  With row locks or schedules, one lost session may go unrecorded.
my %expected = (
	timeout => { starts => 2, failures => '57014,57014', outcome => 'dead' },
	cancel => { starts => 2, failures => '57014,57014', outcome => 'dead' },
	termination => { starts => 2, failures => '57P02,57P02', outcome => 'dead', may_miss_one => 1 },
	shutdown => { starts => 4, failures => '', outcome => 'completed' },
	crash => { starts => 2, failures => '57P02,57P02', outcome => 'dead', may_miss_one => 1 });
my @forms = qw(row_lock lease schedule);

# Each way to run handlers has a database.
my @databases = (qw(extension_workers extension_work plain_work), long_run() ? 'plain_client' : ());
my $node = new_node('interruptions', extension => 0, conf => "log_statement = none\nmax_connections = 50");
my %processes;

sql_connects_to($node, role => 'app');

sub create_database
{
	my ($database) = @_;

	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app");
	if ($database =~ /^plain/) { $node->open_session($database, 'app')->do(slurp_file(plain_script())); }
	else { $node->safe_psql($database, 'CREATE EXTENSION ruststream'); }
	# The log counts the starts, because it survives a crash.
	sql(<<'SQL', database => $database);
CREATE TABLE may_return (name text);
CREATE FUNCTION hang() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	own text := (ruststream.delivery()).subscription;
BEGIN
	RAISE LOG 'start of % in %.', own, current_database();
	IF own NOT IN (TABLE may_return) THEN
		PERFORM pg_advisory_xact_lock_shared(82), pg_sleep(3600);
	END IF;
END $$;
CREATE FUNCTION hang_task(jsonb) RETURNS void LANGUAGE sql AS 'SELECT hang()';
-- This handler fails if an earlier call has left its temporary table, or a plan with that table's type.
CREATE FUNCTION pass(jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	CREATE TEMP TABLE scratch (n integer);
	PERFORM * FROM jsonb_populate_record(NULL::scratch, '{}');
END $$;
SELECT ruststream.subscribe('other', ruststream.create_queue('other'), 'pass', max_attempts => 1)
SQL
	return;
}

# Give each form a subscription with one task that hangs.  The view "task" shows the outcomes.
sub create_tasks
{
	my ($database, $case) = @_;
	my $options = "max_attempts => 2, retry_delay => '200 ms'";
	my $workers = $database eq 'extension_work' ? 0 : 1;

	# A background worker runs no statement that statement_timeout could limit.
	$options .= ", timeout => '1 s'" if $case eq 'timeout' && $database eq 'extension_workers';
	sql(<<"SQL", database => $database);
SELECT ruststream.subscribe('${case}_' || f, ruststream.create_queue('${case}_' || f, f::ruststream.form), 'hang_task',
	$options, lease => '1 s', workers => $workers) FROM unnest('{row_lock,lease}'::text[]) AS f;
SELECT ruststream.schedule('${case}_schedule', '0 0 29 2 *', 'hang', $options);
SELECT ruststream.alter_subscription('${case}_schedule', workers => $workers);
SELECT ruststream.publish('${case}_row_lock', '1'), ruststream.publish('${case}_lease', '1');
CREATE OR REPLACE VIEW task (form, outcome) AS
SELECT 'row_lock', outcome FROM ${case}_row_lock UNION ALL SELECT 'lease', outcome FROM ${case}_lease
UNION ALL SELECT 'schedule', (
	SELECT CASE WHEN result = 'succeeded' AND attempts = 1 THEN 'completed' WHEN result = 'failed' AND attempts = 2 THEN 'dead' END
	FROM ruststream.schedule_runs WHERE name = '${case}_schedule')
SQL
	$node->safe_psql($database,
		"UPDATE ruststream.schedule SET run_at = now(), due = now() WHERE id = '${case}_schedule'");
	# An UPDATE wakes no background worker, but resume does.
	sql("SELECT ruststream.resume('${case}_schedule')", database => $database);
	return;
}

# Start each process that delivers from outside the server, unless it is running.
sub keep_working
{
	my ($case) = @_;
	my %commands;

	for my $database (grep { /_work$/ } @databases)
	{
		$commands{"$database $_"} = [ qw(psql -XqU app -d), $database, '-c', "CALL ruststream.work('1 h', '$_')" ]
		  for 'other', map { "${case}_$_" } @forms;
	}
	$commands{client} = [ $ENV{RUSTSTREAM}, 'work', 'postgres:///plain_client?user=app' ] if long_run();

	local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);
	local $ENV{PGOPTIONS} = $case eq 'timeout' ? '-c statement_timeout=5s' : '';
	for my $name (keys %commands)
	{
		next if $processes{$name} && $processes{$name}->pumpable;
		$processes{$name} = IPC::Run::start($commands{$name}, '<', '/dev/null');
	}
	return;
}

# Repeat a function until it returns true.
sub repeat_until
{
	my ($condition) = @_;
	my $deadline = time + 2 * $PostgreSQL::Test::Utils::timeout_default;

	until ($condition->())
	{
		die 'timed out' if time > $deadline;
		sleep 0.3;
	}
	return;
}

my $hanging = q{FROM pg_locks WHERE locktype = 'advisory' AND classid = 0 AND objid = 82};
my $is_idle = 'SELECT NOT EXISTS (SELECT FROM other WHERE outcome IS NULL)';

sub unfinished
{
	return sum map { sql('SELECT count(*) FROM task WHERE outcome IS NULL', database => $_) } @_;
}

sub interrupt
{
	my ($case) = @_;

	if ($case eq 'shutdown' || $case eq 'crash')
	{
		$node->stop($case eq 'crash' ? 'immediate' : 'fast');
		$node->start;
		return;
	}
	my $signal = $case eq 'cancel' ? 'pg_cancel_backend' : 'pg_terminate_backend';
	my $hit = $node->safe_psql('postgres', "SELECT array_agg(virtualtransaction) FILTER (WHERE $signal(pid)) $hanging")
	  or return;
	wait_until($node, "SELECT count(*) = 0 $hanging AND virtualtransaction = ANY ('$hit')");
	return;
}

# Compare the results of a database with the table above.  "spare" is the number of further starts that are allowed.
sub check
{
	my ($database, $case, $spare) = @_;
	my %want = %{ $expected{$case} };

	for my $form (@forms)
	{
		my $what = "$database, $case, $form";
		my $starts = () = slurp_file($node->logfile) =~ /LOG:  start of ${case}_$form in $database\./g;
		my $most = $want{starts} + ($spare // 0) + ($want{may_miss_one} && $form ne 'lease' ? 1 : 0);
		my $failures = "FROM ruststream.failure WHERE subscription = '${case}_$form'";

		ok($starts >= $want{starts} && $starts <= $most, "$what: the number of starts") or diag "it is $starts";
		is(sql("SELECT string_agg(sqlstate, ',') $failures", database => $database),
			$want{failures}, "$what: the failures");
		is(sql("SELECT outcome FROM task WHERE form = '$form'", database => $database),
			$want{outcome}, "$what: the outcome");
	}
	is( sql("SELECT string_agg(DISTINCT coalesce(outcome, 'waiting'), ',') FROM other WHERE payload ? '$case'",
			database => $database),
		'completed',
		"$database, $case: another queue went on");
	sql("SELECT ruststream.unsubscribe('${case}_$_')", database => $database) for @forms;
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
create_database($_) for @databases;

for my $case (qw(timeout cancel termination shutdown crash))
{
	create_tasks($_, $case) for @databases;
	for my $round (1 .. 4)
	{
		my $left;

		# Wait until each unfinished task hangs.  The other queue must work even then.
		repeat_until(
			sub {
				keep_working($case);
				$left = unfinished(@databases);
				return $left == ($case eq 'timeout' ? 0 : $node->safe_psql('postgres', "SELECT count(*) $hanging"));
			});
		sql(qq{SELECT ruststream.publish('other', '"$case"')}, database => $_) for @databases;
		repeat_until(
			sub {
				keep_working($case);
				all { sql($is_idle, database => $_) eq 't' } @databases;
			});
		last if !$left;
		if ($case eq 'shutdown' && $round == 3)
		{
			sql("INSERT INTO may_return SELECT name FROM ruststream.subscriptions WHERE name ~ '^shutdown'",
				database => $_)
			  for @databases;
		}
		interrupt($case);
	}
	$_->kill_kill for values %processes;
	%processes = ();
	$node->safe_psql('postgres', q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query ~ '^CALL'});
	check($_, $case) for @databases;
}

# A run ends its own session, and the schedule's next time comes before the next claim.  The next run fails, too, and
# must get all of its attempts.
for my $database (qw(extension_work plain_work))
{
	sql(<<'SQL', database => $database);
CREATE FUNCTION exit_once(at timestamptz) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(3600) WHERE at = '2020-01-01 UTC';
	PERFORM 1 / 0;
END $$
SQL
	for my $case ([ 1, '1:57P02 1:22012' ], [ 2, '1:57P02 1:22012 2:22012' ])
	{
		my ($attempts, $failures) = @$case;
		my $drain = q{CALL ruststream.drain('next_run');};

		sql(<<"SQL", database => $database);
SELECT ruststream.schedule('next_run', '\@yearly', 'exit_once',
	catch_up => true, max_attempts => $attempts, retry_delay => '0');
SELECT ruststream.alter_subscription('next_run', workers => 0)
SQL
		$node->safe_psql($database, q{UPDATE ruststream.schedule SET run_at = '2020-01-01 UTC', due = now()});
		$node->psql($database, $drain, extra_params => [ '-U', 'app' ]);
		wait_until($node, q{SELECT count(*) = 0 FROM pg_stat_activity WHERE query ~ '^CALL.*next_run'});
		$node->safe_psql($database, 'UPDATE ruststream.schedule SET catch_up = false');
		is( sql(
				<<"SQL", database => $database), $failures, "$database, $attempts attempts: a lost run costs the next run nothing");
$drain
SELECT string_agg(attempt || ':' || sqlstate, ' ' ORDER BY at) FROM ruststream.failure WHERE subscription = 'next_run'
SQL
		sql(q{SELECT ruststream.unschedule('next_run')}, database => $database);
	}
}

sub restart_with
{
	my ($library) = @_;

	$node->append_conf('postgresql.conf', "shared_preload_libraries = '$library'");
	$node->restart;
	return;
}

# One session of pg_cron serves all subscriptions.  Instead of a job per minute, many jobs run one after the other when
# the server starts.
if (long_run())
{
	$node->safe_psql('postgres', "DROP DATABASE $_ (FORCE)") for @databases;
	create_database('plain_cron');
	$node->append_conf('postgresql.conf', "cron.max_running_jobs = 1\ncron.host = '@{[ $node->host ]}'");
	restart_with('pg_cron');
	$node->safe_psql('postgres', <<'SQL');
CREATE EXTENSION pg_cron;
SELECT cron.schedule_in_database('work ' || i, '@reboot', $$CALL ruststream.work('1 s')$$, 'plain_cron', 'app')
FROM generate_series(1, 100) AS i
SQL
	restart_with('');
	for my $case (qw(timeout termination))
	{
		create_tasks('plain_cron', $case);
		sql(qq{SELECT ruststream.publish('other', '"$case"')}, database => 'plain_cron');
		sql(q{ALTER ROLE app SET statement_timeout = '4 s'}, database => 'plain_cron') if $case eq 'timeout';
		restart_with('pg_cron');
		repeat_until(
			sub {
				interrupt($case) if $case ne 'timeout';
				return !unfinished('plain_cron') && sql($is_idle, database => 'plain_cron') eq 't';
			});
		restart_with('');
		sql('ALTER ROLE app RESET statement_timeout', database => 'plain_cron');
		# If the other queue has used a part of the timer, the next task gets a free start.
		check('plain_cron', $case, $case eq 'timeout' ? 1 : 0);
	}
}

done_testing();
