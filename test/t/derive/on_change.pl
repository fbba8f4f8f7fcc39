# Runs of on_change in workers: their wake-up, size, order, failures and locks, and wait_for.  change_model.pl has the
# random writers, kills and migrations.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'on_change',
	views => 1,
	conf =>
	  "ruststream.max_workers = 4\nwork_mem = 256kB\nlog_statement = none\nlog_lock_waits = on\nclient_min_messages = warning"
);
my $patience = "timeout => '$PostgreSQL::Test::Utils::timeout_default s'";
my $session = $node->open_session('postgres');

ask_uses(\$session);

sub catch_up { return ask("CALL ruststream.wait_for('$_[0]', $patience)"); }

sub error_of
{
	return eval { ask(@_); 'no error' } // $@;
}

ask('CREATE TABLE call (number serial, name text, ids int[], pid int DEFAULT pg_backend_pid(), at timestamptz DEFAULT clock_timestamp())'
);

# Create a table with these rows, and a function and subscription of the same name.  The function executes "body", and notes its call.
sub follow
{
	my ($name, $rows, $body, @settings) = @_;

	ask(<<"SQL");
CREATE TABLE $name (id int PRIMARY KEY, value int DEFAULT 0);
INSERT INTO $name SELECT generate_series(1, $rows);
CREATE FUNCTION $name(ids int[]) RETURNS void LANGUAGE plpgsql AS \$\$ BEGIN $body; INSERT INTO call (name, ids) VALUES ('$name', ids); END \$\$;
SELECT ruststream.on_change(@{[ join ', ', "'$name'", "'$name'", @settings ]})
SQL
	return;
}

sub keys_done { return "SELECT count(DISTINCT id) FROM call, unnest(ids) AS id WHERE name = '$_[0]'"; }

# A function that calls $gate waits while this session holds the advisory lock.  Its run does not back off there.
ask("CREATE FUNCTION gate() RETURNS void LANGUAGE sql SET lock_timeout = 0 AS 'SELECT pg_advisory_xact_lock_shared(1)'"
);
my $gate = 'PERFORM public.gate()';
my $at_gate = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
sub close_gate { return ask('SELECT pg_advisory_lock(1)'); }
sub open_gate { return ask('SELECT pg_advisory_unlock(1)'); }

# ---------------------------------------------------------------- wake-up and restart

follow('woken', 1, $gate);
ask("SELECT ruststream.alter_subscription('woken', poll_interval => '1 h')");
catch_up('woken');
wait_until($node, "SELECT bool_and(state = 'idle') IS NOT FALSE FROM ruststream.stat_worker");
ask('INSERT INTO woken VALUES (2)');
wait_for($node, keys_done('woken'), 'a commit wakes a worker', 2);

close_gate();
ask('INSERT INTO woken VALUES (3)');
wait_until($node, $at_gate, 1);
$node->stop('immediate');
$session->{InactiveDestroy} = 1;
$node->start;
$session = $node->open_session('postgres');
wait_for($node, keys_done('woken'), 'after a crash during a run, a worker repeats the run', 3);

# -------------------------------------------------------------------- the size of runs

# Later runs of the fast function may be smaller on a busy machine, but no run of the slow one can be faster.
follow('fast', 5000, 'NULL');
follow('slow', 40, 'PERFORM pg_sleep(0.01 * cardinality(ids))');
catch_up($_) for qw(fast slow);
cmp_ok(ask("SELECT max(cardinality(ids)) FROM call WHERE name = 'fast'"), '>', 100, 'the runs of a fast function grow');
cmp_ok(ask("SELECT cardinality(ids) FROM call WHERE name = 'slow' ORDER BY number OFFSET 1 LIMIT 1"),
	'<', 10, 'the runs of a slow function shrink');

# ---------------------------------------------------------------------------- failures

follow(
	'picky', 1000,
	"IF EXISTS (SELECT FROM picky WHERE id = ANY (ids) AND id = 617 AND value = 0) THEN RAISE 'not this one'; END IF",
	"retry_delay => '50 ms'",
	"max_retry_delay => '200 ms'");
wait_for($node, keys_done('picky'), 'one failing key among a thousand does not keep the others back', 999);
wait_for(
	$node,
	"SELECT string_agg(DISTINCT id || ' ' || message, ', ') FROM ruststream.failure WHERE subscription = 'picky' HAVING max(attempt) > 1",
	'only that key has failures, and it is tried again',
	'617 not this one');
like(
	error_of("CALL ruststream.wait_for('picky', '10 ms')"),
	qr/Key 617 has failed: not this one/,
	'wait_for names the failing key');
wait_for(
	$node,
	"SELECT state FROM ruststream.status WHERE subscription = 'picky'",
	'status shows that it keeps failing', 'failing');
ask('UPDATE picky SET value = 1 WHERE id = 617');
catch_up('picky');
is(ask(keys_done('picky')), 1000, 'wait_for returns when the key has succeeded');

follow(
	'endless', 4,
	'PERFORM pg_sleep(1000) WHERE 3 = ANY (ids)',
	"timeout => '200 ms'",
	"retry_delay => '1 h'",
	"max_retry_delay => '1 h'");
wait_for(
	$node,
	"SELECT sqlstate FROM ruststream.failure WHERE subscription = 'endless' AND id = '3'",
	'the timeout fails the key that takes too long', '57014');
# On a busy machine, the other keys may have timed out too.
ask("SELECT ruststream.alter_subscription('endless', timeout => '1 h'); UPDATE endless SET value = 1 WHERE id <> 3");
wait_for($node, keys_done('endless'), 'the other keys of its run succeed', 3);
ask("SELECT ruststream.unsubscribe('endless')");

# ------------------------------------------------------------------ workers in parallel

close_gate();
follow($_, 1, $gate) for qw(east west);
wait_for($node, $at_gate, 'two subscriptions are in runs at the same time', 2);
open_gate();
catch_up($_) for qw(east west);

# --------------------------------------------------------------- the order of runs

close_gate();
follow('large', 30000, $gate);
wait_until($node, $at_gate, 1);
ask('INSERT INTO large VALUES (0)');
open_gate();
catch_up('large');
is(ask("SELECT 0 = ANY (ids) FROM call WHERE name = 'large' ORDER BY number OFFSET 1 LIMIT 1"),
	't', 'a live change waits only for the current run of a backfill');

follow('calm', 1, 'NULL', "min_interval => '1 h'", 'backfill => false');
ask('UPDATE calm SET value = 1');
catch_up('calm');
ask("UPDATE calm SET value = $_") for 2 .. 20;
like(
	error_of("CALL ruststream.wait_for('calm', '100 ms')"),
	qr/has not handled all changes/,
	'changes wait for min_interval');
ask("SELECT ruststream.on_change('calm', 'calm', backfill => false, min_interval => '300 ms')");
catch_up('calm');
ask('UPDATE calm SET value = 0');
wait_for(
	$node,
	"SELECT count(*) FROM call WHERE name = 'calm'",
	'they share one run, and a worker wakes when the interval has passed', 3);

# ---------------------------------------------------------------------------- wait_for

# Start wait_for in another session while a run waits at the gate.  Return true if it waits, and ends when the gate opens.
sub waits_at_gate
{
	my ($subscription) = @_;
	my $waiter = $node->open_session('postgres');

	wait_until($node, $at_gate, 1);
	my $error = error_of("CALL ruststream.wait_for($subscription, '50 ms')");
	$waiter->do("CALL ruststream.wait_for($subscription, $patience)", { pg_async => PG_ASYNC });
	wait_until($node, "SELECT state = 'active' FROM pg_stat_activity WHERE pid = $waiter->{pg_pid}");
	open_gate();
	$waiter->pg_result;
	return $error =~ /has not handled all changes/;
}

# The changes of "second" begin after the call of wait_for.
follow('third', 0, 'PERFORM pg_sleep(0.05)');
follow('second', 0, 'PERFORM pg_sleep(0.05); INSERT INTO third SELECT unnest(ids) ON CONFLICT DO NOTHING');
follow('head', 0, "$gate; INSERT INTO second SELECT unnest(ids) ON CONFLICT DO NOTHING");
close_gate();
ask('INSERT INTO head VALUES (1)');
ok(waits_at_gate('NULL'), 'wait_for waits for a run in progress');
is(ask(keys_done('third')), 1, 'without a name, it also waits for the changes that runs cause');

# The run for a later change does the awaited work, so "ahead" causes a change of "behind" with a newer origin_xid.
follow('behind', 0, 'PERFORM pg_sleep(0.2)');
follow('ahead', 1, 'INSERT INTO behind SELECT unnest(ids) ON CONFLICT DO NOTHING', 'workers => 0', 'backfill => false');
ask("SELECT ruststream.refresh('ahead')");
my $waiter = $node->open_session('postgres');
$waiter->do("CALL ruststream.wait_for(NULL, $patience)", { pg_async => PG_ASYNC });
wait_until($node, "SELECT wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = $waiter->{pg_pid}");
ask('UPDATE ahead SET value = 1');
ask("CALL ruststream.drain('ahead')");
$waiter->pg_result;
is(ask(keys_done('behind')), 1, 'also if the run for a later change causes them');

my $late = $node->open_session('postgres');
$late->do('BEGIN; INSERT INTO woken VALUES (4)');
ask('INSERT INTO woken VALUES (5)');
catch_up('woken');
is(ask(keys_done('woken')), 4, 'wait_for does not wait for an open transaction');
close_gate();
$late->do('COMMIT');
ok(waits_at_gate("'woken'"), 'it waits for a transaction that began first and committed last');

ask("SELECT ruststream.pause('woken')");
like(
	error_of("CALL ruststream.wait_for('woken', $patience)"),
	qr/subscription "woken" is paused/,
	'wait_for fails if the subscription is paused');
ask("SELECT ruststream.resume('woken'); DROP FUNCTION woken");
like(
	error_of("CALL ruststream.wait_for('woken', $patience)"),
	qr/subscription "woken" is broken: .*function/,
	'and if it is broken, with the cause');

# A worker that has found a subscription broken waits for a second, and status keeps its report meanwhile.
follow('fixed', 0, 'NULL', "key_query => 'SELECT id FROM changed'");
ask('INSERT INTO fixed VALUES (1); ALTER TABLE fixed RENAME id TO other');
wait_until($node,
	"SELECT broken IS NOT NULL FROM ruststream_internal.counters() WHERE subscription_id = ruststream_internal.follower('fixed')"
);
ask('ALTER TABLE fixed RENAME other TO id');
is(error_of("CALL ruststream.wait_for('fixed', $patience)"),
	'no error', 'wait_for does not fail for a cause that has been fixed');

# ------------------------------------------------------------------------- backing off

ask(<<"SQL");
CREATE TABLE audit (id int);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN $gate; INSERT INTO public.audit VALUES (new.id); RETURN new; END';
CREATE TABLE counted_copy (id int PRIMARY KEY, value int, note text);
CREATE TABLE derived_copy (LIKE counted_copy INCLUDING ALL);
INSERT INTO counted_copy VALUES (1), (2)
SQL
follow('counted', 2,
	'FOR i IN 1 .. 2 LOOP UPDATE counted_copy SET value = (SELECT value FROM counted WHERE id = i) WHERE id = i; END LOOP'
);
ask(<<'SQL');
CREATE TABLE derived AS TABLE counted;
CREATE VIEW derived_view AS TABLE derived;
SELECT ruststream.derive('derived_copy', 'derived_view', '{id}')
SQL

# The application never looks for a deadlock here.  So a run that does not back off finds it, and the log shows that.
my $application = $node->open_session('postgres');
$application->do("SET deadlock_timeout = '1 h'");

for my $case ([ 'on_change', 'counted', 'counted' ], [ 'derive', 'derived', 'derived_copy' ])
{
	my ($kind, $source, $name) = @$case;
	my $copy = "${source}_copy";
	my $status = "FROM ruststream.status WHERE subscription = '$name'";
	my $outcome =
	  "SELECT count(*), (SELECT count(*) FROM ruststream.failure WHERE subscription = '$name') FROM $source JOIN $copy USING (id, value)";

	catch_up($name);
	ask("CREATE TRIGGER audit BEFORE UPDATE OF value ON $copy FOR EACH ROW EXECUTE FUNCTION audit()");
	# At the gate, the run has locked row 1 of the copy.  It needs the table audit and row 2 next.
	for my $conflict (
		[
			'a writer of two rows',
			"UPDATE $copy SET note = 'a' WHERE id = 2; UPDATE $copy SET note = 'a' WHERE id = 1"
		],
		[ 'a single ALTER TABLE', "ALTER TABLE audit ADD FOREIGN KEY (id) REFERENCES $copy" ])
	{
		my $offset = -s $node->logfile;

		close_gate();
		ask("UPDATE $source SET value = value + 1");
		wait_until($node, $at_gate, 1);
		$application->do($conflict->[1], { pg_async => PG_ASYNC });
		wait_until($node, "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE pid = $application->{pg_pid}");
		open_gate();
		$application->pg_result;
		catch_up($name);
		unlike(slurp_file($node->logfile, $offset), qr/detected deadlock/,
			"$kind: a run backs off from $conflict->[0]");
		is(ask($outcome), '2|0', "$kind: it is repeated, and that is no failure");
	}

	$application->do("BEGIN; SELECT FROM $copy WHERE id = 2 FOR UPDATE");
	ask("UPDATE $source SET value = value + 1");
	wait_for($node, "SELECT state $status", "$kind: status shows repeated waits", 'locked');
	$application->do('COMMIT');
	catch_up($name);
	is(ask("SELECT state $status") . '|' . ask($outcome), 'ok|2|0', "$kind: they end with the lock, without a failure");
}

ask('CREATE TABLE route AS SELECT 1 AS id');
follow('routed', 0, 'NULL', "key_query => 'SELECT id FROM changed JOIN route USING (id)'");
catch_up('routed');
$application->do('BEGIN; LOCK route');
ask('INSERT INTO routed VALUES (1)');
wait_for(
	$node,
	"SELECT state FROM ruststream.status WHERE subscription = 'routed'",
	'status also shows the waits of a key query', 'locked');
$application->do('COMMIT');
catch_up('routed');
is(ask("SELECT state FROM ruststream.status WHERE subscription = 'routed'"), 'ok', 'until it has run');

# ------------------------------------------------------------------ a dropped source

# The run has locked the source, so the DROP must not come from the session that holds the gate.
close_gate();
follow('doomed', 2000, "$gate; PERFORM FROM doomed");
wait_until($node, $at_gate, 1);
$waiter->do('DROP TABLE doomed', { pg_async => PG_ASYNC });
wait_until($node, "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE pid = $waiter->{pg_pid}");
open_gate();
$waiter->pg_result;
wait_for(
	$node,
	"SELECT NOT EXISTS (SELECT FROM ruststream.stat_worker WHERE subscription = 'doomed' AND state = 'delivering')",
	'the only source can be dropped during a run');

# ------------------------------------------------------------------ a replaced function

# The drain has found the function, and waits for the source before it compiles the call.
follow('replaced', 1, 'NULL', 'workers => 0');
ask('BEGIN; LOCK replaced');
$waiter->do("SET deadlock_timeout = '1 d'");
$waiter->do("CALL ruststream.drain('replaced')", { pg_async => PG_ASYNC });
wait_until($node, "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE pid = $waiter->{pg_pid}");
ask(<<'SQL');
DROP FUNCTION replaced;
CREATE FUNCTION replaced(ids int[]) RETURNS void LANGUAGE sql AS $$ INSERT INTO call (name, ids) VALUES ('successor', ids) $$;
COMMIT
SQL
is(eval { $waiter->pg_result; ask(keys_done('successor')) } // $@,
	1, 'the function can be dropped and created while its subscription is loaded');

# ------------------------------------------------------------------------------ memory

if (long_run())
{
	# The function notes its worker's private memory, which has no shared buffers.
	ask('SELECT ruststream.unsubscribe(subscription) FROM ruststream.status');
	ask('CREATE TABLE memory (number serial, kilobytes int)');
	follow('huge', 0,
		q{INSERT INTO memory (kilobytes) SELECT substring(pg_read_file('/proc/self/status') FROM 'RssAnon:\s*(\d+)')::int; RETURN}
	);
	for my $rows (100_000, 400_000)
	{
		ask("INSERT INTO huge SELECT generate_series($rows + 1, 2 * $rows)");
		catch_up('huge');
	}
	# A refresh maps all keys in one statement.
	ask("SELECT ruststream.refresh('huge')");
	catch_up('huge');
	cmp_ok(ask('SELECT max(kilobytes) - max(kilobytes) FILTER (WHERE number <= 100) FROM memory'),
		'<', 8_000, "a worker's memory does not grow with the number of changes or keys");
}

done_testing();
