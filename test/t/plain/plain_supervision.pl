# How the plain SQL edition supervises SQL handlers: slow handlers, timers, lost sessions and temporary tables.
# interruptions.pl has the common interruptions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('supervision', preload => 0, extension => 0, conf => 'log_statement = none');
my $session = $node->open_session('postgres');

ask_uses(\$session);

# Run a script in a session that may fail or exit.  Return its messages.
sub try_script { return ($node->psql('postgres', $_[0], on_error_stop => 0))[2]; }

# Start a statement in another session, and wait until a handler has reached the gate.
sub start_until_gate
{
	my ($statement) = @_;

	ask('SELECT pg_advisory_lock(1, 1)');
	my $process = IPC::Run::start([ qw(psql -Xq -d), $node->connstr('postgres'), '-c', $statement ], '<', '/dev/null');
	wait_until($node, 'SELECT count(*) = 1 FROM pg_locks WHERE NOT granted');
	return $process;
}

sub open_gate
{
	ask('SELECT pg_advisory_unlock(1, 1)');
	$_[0]->finish;
	return;
}

# The payload of a task is the body of a DO block.
$session->do(slurp_file(plain_script()));
ask(<<'SQL');
CREATE SEQUENCE starts;
CREATE FUNCTION run(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('DO %L', 'BEGIN ' || (task #>> '{}') || '; END');
END $$
SQL
my $count = q{PERFORM nextval('starts')};
my $gate = "$count, pg_advisory_xact_lock_shared(1, 1)";
my $hang = "$count, pg_sleep(3600)";
my $exit = "$count, pg_terminate_backend(pg_backend_pid()), pg_sleep(3600)";
my $drain = q{CALL ruststream.drain('jobs')};
my $serve = q{CALL ruststream_internal.serve('jobs', 7, NULL)};
my %forms = (row_lock => q{'row_lock'}, lease => q{'lease'}, advisory => q{'advisory_lock', lock_key => '{id}'});

# Replace the queue "jobs" and its subscription, and publish some tasks.  They share a key if the queue has keys.
sub jobs
{
	my ($queue, $options, @tasks) = @_;
	my $handler = $options =~ /batch_size/ ? q{'run_all', transactional => false} : q{'run'};
	my $key = $queue =~ /partition_key/ ? q{, partition_key => 'k'} : '';

	ask(qq{DROP TABLE IF EXISTS jobs CASCADE; ALTER SEQUENCE starts RESTART;
		SELECT ruststream.create_queue('jobs', $queue);
		CREATE FUNCTION run_all(jobs[]) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM run(payload) FROM unnest(\$1); END';
		SELECT ruststream.subscribe('jobs', 'jobs', $handler, lease => '1 s', $options)});
	ask("SELECT ruststream.publish('jobs', to_jsonb(\$\$$_\$\$::text) $key)") for @tasks;
	return;
}

# Return the number of counted starts, the outcomes, and the failures.
sub result
{
	return ask(<<'SQL');
SELECT (SELECT last_value FROM starts), (SELECT string_agg(coalesce(outcome, 'open'), ',' ORDER BY id) FROM jobs),
	(SELECT string_agg(id || ':' || sqlstate, ',' ORDER BY at) FROM ruststream.failure WHERE subscription = 'jobs')
SQL
}

sub await_expiry { return wait_until($node, 'SELECT bool_and(locked_until < now()) IS NOT FALSE FROM jobs'); }

# ---------------------------------------------------------------- slow handlers

for my $options ('max_attempts => 1', 'transactional => false', 'batch_size => 5')
{
	jobs(q{'lease', partition_key => true}, $options, $gate, 'NULL');
	my $worker = start_until_gate($drain);
	await_expiry();
	ask('UPDATE jobs SET priority = -1 WHERE id = 2');
	try_script(q{SET lock_timeout = '1 s'; CALL ruststream.work('0 s')});
	is(result(), '1|open,open|', "$options: a slow handler keeps its task and its key");
	is(ask(q{SELECT id, pid IS NOT NULL, (ruststream.why('jobs', '1')).cause FROM ruststream.running_delivery}),
		'1|t|running', "$options: the views show that it runs");
	open_gate($worker);
	is(result(), '1|completed,completed|', "$options: it runs once");
}

jobs(q{'lease', retention => '0'}, 'max_attempts => 1', "CREATE TABLE effect (); $gate");
my $worker = start_until_gate($drain);
await_expiry();
is(ask(q{SELECT ruststream.cancel('jobs', 1)}), 't', 'cancel does not wait for a slow handler');
open_gate($worker);
is(result() . ask(q{SELECT to_regclass('effect')}), '1||', 'the writes are undone, and that is no failure');

for my $queue ($forms{lease}, $forms{advisory}, q{'lease', retention => '0'})
{
	my $why = q{FROM ruststream.why('jobs', 2)};

	jobs($queue, q{max_attempts => 1, max_wait => '1 ms'}, $hang, 'NULL');
	$worker = IPC::Run::start([ qw(psql -Xq -d), $node->connstr('postgres'), '-c', $serve ], '<', '/dev/null');
	wait_until($node, 'SELECT is_called FROM starts');
	my $pid = ask(q{SELECT pid FROM ruststream.stat_worker WHERE state = 'delivering'});
	ask(q{SELECT ruststream.cancel('jobs', 1)});
	is(ask('SELECT id, pid FROM ruststream.running_delivery'), "1|$pid", "$queue: a cancelled handler stays visible");
	like(
		ask('SELECT state, ready, explanation FROM ruststream.status'),
		qr/^stalled\|1\|.*process $pid still runs/,
		"$queue: status names its session");
	like(ask("SELECT cause, explanation $why"), qr/^busy\|.*Process $pid still runs/, "$queue: so does why");
	my $remedy = ask("SELECT remedy $why");
	is(ask(q{SELECT remedy FROM ruststream.why('jobs', 1)}), $remedy, "$queue: why does not reopen the running task")
	  if $queue !~ /retention/;
	is(ask($remedy), 't', "$queue: the remedy interrupts the handler") or ask("SELECT pg_cancel_backend($pid)");
	$worker->finish;
	is(ask($remedy) . ask('TABLE ruststream.failure'), '', "$queue: that is no failure, and a late remedy is harmless");
}

jobs($forms{row_lock}, 'max_attempts => 1', $hang);
my @drain_slice =
  (qw(psql -Xq -d), $node->connstr('postgres'), '-c', q{CALL ruststream_internal.drain_slice('jobs', 7, '{}')});
$worker = IPC::Run::start(\@drain_slice, '<', '/dev/null', '>', '/dev/null');
wait_until($node, 'SELECT is_called FROM starts');
is(ask(q{SELECT cause, remedy IS NULL FROM ruststream.why('jobs', 1)}),
	'running|t', 'why does not advise terminating a session of "ruststream work --drain"');
ask('SELECT pg_cancel_backend(pid) FROM ruststream.running_delivery');
$worker->finish;

jobs($forms{lease}, 'batch_size => 2', $hang, 'NULL');
ask(q{SELECT ruststream.alter_subscription('jobs', lease => '1 h')});
$worker = IPC::Run::start(\@drain_slice, '<', '/dev/null', '>', '/dev/null');
wait_until($node, 'SELECT is_called FROM starts');
ask(q{SELECT ruststream.cancel('jobs', 1)});
is(ask('SELECT id, pid > 0 FROM ruststream.running_delivery'), '2|t', 'a batch stays visible without its first task');
ask(q{SELECT ruststream.cancel('jobs', 2)});
ask(ask(q{SELECT remedy FROM ruststream.why('jobs', 1)}));
ok($worker->finish, 'the remedy for a cancelled handler does not end "ruststream work --drain"');

# A migration that waits for a handler gets its lock before the settlement does.
jobs($forms{lease}, 'transactional => false', "SET lock_timeout = 0; $gate");
{
	local $ENV{PGOPTIONS} = ($ENV{PGOPTIONS} // '') . ' -c lock_timeout=10ms';
	$worker = start_until_gate(q{CALL ruststream.work('0 s')});
}
my $migration = $node->background_psql('postgres');
$migration->query_until(qr/locking/, "BEGIN;\n\\echo locking\nLOCK jobs;\n");
wait_until($node, 'SELECT count(*) = 2 FROM pg_locks WHERE NOT granted');
ask('SELECT pg_advisory_unlock(1, 1)');
my $waits = q{FROM pg_locks WHERE NOT granted AND mode = 'RowExclusiveLock'};
wait_until($node, "SELECT count(*) = 1 $waits");
wait_until($node, "SELECT count(*) = 1 $waits AND waitstart > '" . ask('SELECT now()') . "'");
$migration->query_safe('COMMIT');
$migration->quit;
$worker->finish;
is(result(), '1|completed|', "a handler's result is written after a migration, despite lock_timeout");

# ----------------------------------------------------------------------- timers

for my $form (qw(row_lock lease))
{
	my $limited = "SET statement_timeout = '5 s'; $drain";

	jobs($forms{$form}, 'max_attempts => 1', 'PERFORM pg_sleep(0.6)', $hang);
	like(try_script($limited), qr/statement timeout/, "$form: statement_timeout ends the CALL");
	is(result(), '1|completed,open|', "$form: a timer that an earlier task has used costs no attempt");
	try_script($limited);
	is(result(), '2|completed,dead|2:57014', "$form: the next CALL gives the task the whole timer, and counts it");
}

jobs($forms{row_lock}, q{max_attempts => 1, timeout => '10 ms'}, "CREATE TABLE effect (); $count, pg_sleep(0.05)");
unlike(try_script(q{SET statement_timeout = '6 s'; CALL ruststream.work('1 h')}),
	qr/ERROR/, 'work returns before its statement_timeout');
is(result() . ask(q{SELECT to_regclass('effect')}),
	'1|dead|1:57014', 'without a timer, a handler that exceeds its timeout fails when it returns');

jobs($forms{row_lock}, q{max_attempts => 1, timeout => '10 ms'}, $hang);
# On a busy machine, a short timer can expire before the handler starts.
for my $seconds (1, 4, 16)
{
	try_script("SET statement_timeout = '$seconds s'; $drain");
	last if result() =~ /dead/;
}
like(
	ask(q{SELECT message, detail, hint FROM ruststream.failure WHERE subscription = 'jobs'}),
	qr/^the handler has exceeded its timeout of 10 ms\|.*due to statement timeout\|.*statement_timeout/,
	'if statement_timeout interrupts such a handler, the failure names both limits');

jobs($forms{lease}, 'max_attempts => 1', $count);
ask(<<'SQL');
CREATE FUNCTION cancel() RETURNS trigger LANGUAGE plpgsql AS
	'BEGIN PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(3600); END';
CREATE TRIGGER cancel AFTER UPDATE ON jobs FOR EACH ROW WHEN (new.outcome = 'completed') EXECUTE FUNCTION cancel()
SQL
try_script($drain);
is(result(), '1|dead|1:57014', 'an interrupted ack is a failure too');

for my $form (sort keys %forms)
{
	jobs($forms{$form}, 'max_attempts => 1', $gate);
	for (1 .. 3)
	{
		$worker = start_until_gate($serve);
		ask('SELECT pg_advisory_lock(7), pg_cancel_backend(pid) FROM pg_locks WHERE NOT granted');
		$worker->finish;
		ask('SELECT pg_advisory_unlock_all()');
	}
	ask($serve);
	is(result(), '4|completed|', "$form: the shutdowns of a worker cost no attempt");

	# Each start fills a time slice.
	jobs($forms{$form}, 'max_attempts => 1', "$count, pg_sleep(0.1); RAISE deadlock_detected");
	ask($serve) for 1 .. 12;
	is(result(), '10|dead|1:40P01', "$form: the tenth transient failure counts, although each has its own CALL");
}

jobs(q{isolation => 'serializable'}, 'max_attempts => 1', "$count; RAISE serialization_failure");
ask($serve);
is(ask($serve), 100, 'at serializable, a session that keeps losing conflicts leaves the task to the others');

# Each form updates a row in its claim: for a lease, for the attempt, or to replace an older task.
ask(q{CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3600); END'});
for my $case (
	[ 'partition_key => true', 'coalescing => true', $serve, 'timeout', qr/WARNING: +01R02/ ],
	[ $forms{lease}, 'workers => 1', q{CALL ruststream.work('1 h')}, 'statement_timeout', qr/ERROR: +57014/ ],
	[
		$forms{advisory}, 'workers => 1', q{CALL ruststream_internal.drain_slice('jobs', 7, '{"slow_claims": 2}')},
		'timeout', qr/ERROR: +55000/
	])
{
	my ($queue, $options, $call, $setting, $report) = @$case;
	my $status = q{SELECT state, explanation FROM ruststream.status};
	my $messages;

	jobs($queue, "$options, max_attempts => 1, timeout => '1 h'", 'NULL', 'NULL');
	ask('CREATE TRIGGER delay BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION delay()');
	# On a busy machine, a short timer can expire before the claim.
	for my $seconds (1, 4, 16)
	{
		$messages = try_script("\\set VERBOSITY verbose\nSET statement_timeout = '$seconds s'; $call");
		last if $messages =~ /a claim takes longer/;
	}
	like($messages, $report, "$queue: the worker learns of a claim that uses up the timer");
	like(
		ask($status),
		qr/^broken\|a claim takes longer than $setting .* a lock /,
		"$queue: status names the setting, and a lock as another cause");
	ask($_) for 'DROP TRIGGER delay ON jobs', $drain;
	like(result() . ask($status), qr/,completed\|ok/, "$queue: the next claim clears that, and no task fails");
}

# ---------------------------------------------------------------- lost sessions

my $twice = q{max_attempts => 2, retry_delay => '0', on_error => 'discard'};
my $shared = "$twice, deliveries_per_commit => 10, max_commit_wait => '1 min'";
my $lost = '2:57P02,2:57P02';
for my $case (
	[ 'advisory locks', $forms{advisory}, $twice, [ 'NULL', $exit, 'NULL' ], "2|completed,dead,completed|$lost" ],
	[ 'a shared commit', $forms{row_lock}, $shared, [ 'NULL', $exit, 'NULL' ], "3|completed,dead,completed|$lost" ],
	[
		'a handler that has changed its row',
		$forms{row_lock}, $twice, [ 'NULL', "UPDATE jobs SET headers = '{}' WHERE id = 2; $exit" ],
		"3|completed,dead|$lost"
	],
	[ 'serializable', q{isolation => 'serializable'}, $twice, [ 'NULL', $exit ], "3|completed,dead|$lost" ],
	[
		'coalescing', 'partition_key => true', "$twice, coalescing => true", [ 'NULL', $exit ],
		"3|discarded,dead|$lost"
	],
	[
		'a batch',
		$forms{row_lock},
		'max_attempts => 1, batch_size => 5',
		[ 'NULL', $exit ],
		'2|dead,dead|1:57P02,2:57P02'
	])
{
	my ($name, $queue, $options, $tasks, $result) = @$case;

	jobs($queue, $options, @$tasks);
	for (1 .. 4)
	{
		try_script($drain);
		wait_until($node, q{SELECT count(*) = 0 FROM pg_stat_activity WHERE query ~ '^CALL'});
	}
	is(result(), $result, "$name: lost sessions are counted for the right task");
	is(ask(q{SELECT failed FROM ruststream.stat_subscription}), 2, "$name: the counters have them");
}

jobs($forms{lease}, q{retry_delay => '1 h'}, $exit);
try_script($drain);
await_expiry();
try_script($drain);
is(ask(q{SELECT retry_after > now() + '30 min', attempt FROM jobs}), 't|2',
	'a lost session is followed by the backoff');
is(ask(q{SELECT count(*) FROM ruststream_internal.claim_record}), 0, 'no record of a claim is left');

# ------------------------------------------------------------- temporary tables

my $temporary = q{CREATE TEMP TABLE scratch (id serial PRIMARY KEY); EXECUTE 'DECLARE c CURSOR FOR TABLE scratch'};
for my $own ('', 'CREATE TEMP TABLE own (); ')
{
	for my $options ($twice, $shared)
	{
		jobs($forms{row_lock}, $options, ("$count; $temporary") x 3);
		my $messages = try_script("$own $drain; " . ($own && 'TABLE own'));
		is(result() . $messages, '3|completed,completed,completed|', "$own$options: handlers reuse a temporary name");
	}
}

done_testing();
