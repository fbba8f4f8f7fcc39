# The states failing, stalled, behind and degraded, and their explanations, in both editions.  The test advances the
# server's clock instead of waiting.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $place = PostgreSQL::Test::Utils::tempdir();
system_or_bail($ENV{CC} // 'gcc',
	'-shared', '-fPIC', '-O1', '-o', "$place/clock.so", source_dir() . '/test/torture/clock.c');
append_to_file("$place/clock", pack('q', 0));

my $node = new_node('states', extension => 0, start => 0, conf => 'synchronous_commit = off');
{
	local $ENV{LD_PRELOAD} = "$place/clock.so";
	local $ENV{TORTURE_CLOCK} = "$place/clock";
	$node->start;
}
my $minutes_ahead = 0;
my $edition;

sub pass_minutes
{
	$minutes_ahead += $_[0];
	open my $file, '+<:raw', "$place/clock" or die "cannot open the clock: $!";
	print $file pack('q', 60_000_000 * $minutes_ahead);
	close $file;
	return;
}

sub sql
{
	return $node->safe_psql($edition, "SET client_min_messages = error; $_[0]",
		extra_params => [ '-U', $_[1] // 'app' ]);
}
sub status { return sql("SELECT state, explanation FROM ruststream.status WHERE subscription = '$_[0]'", $_[1]) }
sub shows { return like(status($_[0]), $_[1], "$edition: $_[2]") }
sub add { return sql("INSERT INTO $_[0] (payload) SELECT '{}' FROM generate_series(1, $_[1])") }

sub make
{
	my ($name, $form) = @_;

	return sql(
		"SELECT ruststream.subscribe('$name', ruststream.create_queue('$name', '$form'), NULL,
		retry_delay => '1 d', max_retry_delay => '1 d')");
}

# Claim some tasks, and settle them with the same outcome.
sub settle
{
	my ($name, $outcome, $count) = @_;

	return sql(
		"SELECT ruststream.settle('$name', id, ruststream.$outcome, lease) FROM ruststream.claim('$name', $count)");
}

sub test_failing
{
	make('mixed', 'lease');
	add('mixed', 7);
	settle('mixed', "snooze('1 d')", 5);
	like(sql("SELECT cause, explanation FROM ruststream.why('mixed', 1)"),
		qr/^not_due\|.*snooze/, "$edition: why names a snooze");
	settle('mixed', "failed('no')", 2);
	pass_minutes(2);
	shows('mixed', qr/^external/, 'snoozes and two failures are no outage');
	add('mixed', 1);
	settle('mixed', q{dead_letter(E'hopeless\nTraceback')}, 1);
	pass_minutes(2);
	sql('SELECT ruststream.reset_stats()');
	shows('mixed', qr/^failing\|.*last error: hopeless \.\.\).*resume/, 'three are, also after reset_stats');
	unlike(status('mixed', 'monitor'), qr/hopeless/, "$edition: a monitor sees no error");

	add('mixed', 1);
	sql("SELECT ruststream.ack_many('mixed', array_agg(id), array_agg(lease)) FROM ruststream.claim('mixed')");
	shows(
		'mixed',
		qr/^degraded\|task 8 is dead.*hopeless.*redrive/,
		'after the ack of a set, only the dead task remains');
	like(status('mixed', 'monitor'), qr/^degraded\|a task is dead:/, "$edition: a monitor does not see its id");
	is(sql("CALL ruststream.wait_for('mixed')"), '', "$edition: wait_for ignores it");
	add('mixed', 1);
	settle('mixed', "failed('unrelated')", 1);
	shows('mixed', qr/^degraded\|task 8 is dead:/, 'it does not get the error of another task');
	sql("SELECT ruststream.redrive('mixed')");
	shows('mixed', qr/^external/, 'redrive ends that state');
	return;
}

sub test_stuck
{
	my ($form) = @_;
	my $name = "stuck_$form";
	my $make_due = "UPDATE $name SET retry_after = now()";

	make($name, $form);
	add($name, 1);
	pass_minutes(6);
	settle($name, "failed('no')", 1), sql($make_due) for 1, 2;
	is( sql("BEGIN; SELECT attempt FROM ruststream.claim('$name');
		SELECT state FROM ruststream.status WHERE subscription = '$name'; ROLLBACK"),
		"3\nexternal",
		"$edition, $form: the third attempt may still succeed");
	settle($name, "failed('no')", 1);
	shows($name, qr/^degraded\|task 1 is unfinished/, "$form: an old task has failed three times");
	like(status($name, 'monitor'), qr/^degraded\|a task is/, "$edition, $form: a monitor sees no id");
	sql("UPDATE $name SET published_at = now()");
	shows($name, qr/^external/, "$form: a young task may");
	return;
}

sub test_stalled
{
	make('slow', 'lease');
	add('slow', 3);
	sql("SELECT ruststream.alter_subscription('slow', lease => '1 h'); SELECT ruststream.claim('slow')");
	pass_minutes(6);
	shows('slow', qr/^stalled\|task 2 has waited.*task 1 has run longest.*max_wait.*timeout.*cancel/, 'a task hangs');
	like(status('slow', 'monitor'), qr/^stalled\|a task has waited.*a task is still/,
		"$edition: a monitor sees no ids");
	if ($edition eq 'plain')
	{
		make('handled', 'lease');
		add('handled', 2);
		sql(q{CREATE FUNCTION idle(payload jsonb) RETURNS void LANGUAGE sql AS ''});
		sql("SELECT ruststream.subscribe('handled', 'handled', 'idle', lease => '1 h')");
		sql("UPDATE handled SET locked_until = now() + interval '1 h' WHERE id = 1");
		pass_minutes(6);
		shows('handled', qr/^stalled.*pause, interrupt its worker, cancel/, 'a SQL handler needs a pause');
	}
	settle('slow', 'ack()', 1);
	shows('slow', qr/^behind\|task 3 has waited/, 'a completion is progress');
	sql("SELECT ruststream.alter_subscription('slow', rate_limit => 1)");
	shows('slow', qr/^behind\|rate_limit of 1 .*raise max_wait/, 'a rate limit is no excuse');
	sql("SELECT ruststream.alter_subscription('slow', max_wait => '3 h')");
	shows('slow', qr/^external/, 'max_wait is');
	return;
}

sub test_backfill
{
	sql("SELECT ruststream.create_queue('backfill', 'lease')");
	add('backfill', 3);
	pass_minutes(6);
	sql("SELECT ruststream.subscribe('backfill', 'backfill', NULL, lease => '1 d'); SELECT ruststream.claim('backfill')"
	);
	shows('backfill', qr/^behind/, 'a new subscription has had no time to complete a task');
	sql("SELECT ruststream.alter_subscription('backfill', rate_limit => 6, rate_period => '1 h')");
	pass_minutes(9);
	shows('backfill', qr/^behind/, 'the wait of a rate limit is no stall');
	pass_minutes(7);
	shows('backfill', qr/^stalled/, 'a further max_wait without a completion is one');
	return;
}

# Serve a schedule until a query returns true.  In the extension, a worker of the server may come first.
sub serve_until
{
	my ($name, $query) = @_;

	return sql(
		"SET statement_timeout = '${PostgreSQL::Test::Utils::timeout_default}s';
		DO \$\$ BEGIN WHILE ($query) IS NOT TRUE LOOP CALL ruststream.drain('$name', 1); COMMIT; END LOOP; END \$\$");
}

sub test_dead_run
{
	my $result = q{SELECT result = '%s' FROM ruststream.schedules WHERE name = 'nightly'};

	sql(q{CREATE FUNCTION nightly() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'bad deployment'; END $$;
		SELECT ruststream.schedule('nightly', '0 3 29 2 *', 'nightly', max_attempts => 1), ruststream.run_now('nightly')});
	serve_until('nightly', sprintf $result, 'failed');
	pass_minutes(2);
	shows('nightly', qr/^failing\|.*bad deployment/, 'one dead run is an outage');
	sql("SELECT ruststream.resume('nightly')");
	shows('nightly', qr/^degraded\|.*bad deployment.*run_now/, 'after resume, it is a warning');
	sql(q{CREATE OR REPLACE FUNCTION nightly() RETURNS void LANGUAGE sql AS ''; SELECT ruststream.run_now('nightly')});
	serve_until('nightly', sprintf $result, 'succeeded');
	shows('nightly', qr/^(running|external)/, 'a later success ends it');

	my (undef, undef, $error) = $node->psql($edition,
		"SELECT ruststream_internal.report_run('nightly', 'nightly', 'infinity', NULL, 1, 'failed', NULL)");
	like($error, qr/invalid time or result/, "$edition: a reported run cannot break the view of all schedules");
	return;
}

sub test_hung_schedule
{
	my $remedy = $edition eq 'plain' ? 'set timeout to limit it, or interrupt its worker' : 'set timeout.*cancel';
	my $session = $node->background_psql($edition, extra_params => [ '-U', 'app' ]);

	sql("SELECT ruststream.schedule('hung', '1 s', 'hang')");
	pass_minutes(1);
	$session->query_until(qr/started/, "\\echo started\nCALL ruststream.drain('hung', 1);\n");
	wait_until($node, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = '$edition'", 1);
	shows('hung', qr/^(running|external)/, 'a run may take some time');
	pass_minutes(6);
	shows('hung', qr/^stalled\|the next run has waited.*$remedy/, 'the next time waits for it');
	sql("SELECT ruststream.unschedule('hung'); INSERT INTO released VALUES (true)");
	$session->quit;
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE monitor LOGIN IN ROLE pg_monitor');
for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app");
	$node->safe_psql($edition, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	sql(slurp_file(plain_script()) . <<'SQL') if $edition eq 'plain';
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO monitor;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO monitor;
GRANT SELECT ON ruststream.status, ruststream_internal.visible_heartbeat TO monitor;
SQL
	sql(<<'SQL');
CREATE TABLE released (is_released boolean);
CREATE FUNCTION hang() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	WHILE NOT EXISTS (TABLE released) LOOP
		PERFORM pg_sleep(0.05);
	END LOOP;
END $$;
SQL
	test_failing();
	test_stuck($_) for qw(row_lock lease);
	test_stalled();
	test_backfill();
	test_dead_run();
	test_hung_schedule();
}

done_testing();
