# The states failing, stalled, behind and degraded, and their explanations, in both editions.  The test advances the
# server's clock instead of waiting.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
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

sql_connects_to($node, database => \$edition, role => 'app', setup => 'SET client_min_messages = error');

sub status
{
	return sql("SELECT state, explanation FROM ruststream.status WHERE subscription = '$_[0]'", role => $_[1]);
}
sub shows { return like(status($_[0]), $_[1], "$edition: $_[2]") }
sub follow_advice { return sql(status($_[0]) =~ /(SELECT .*?\)),/) }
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
	shows('mixed', qr/^ok\b/, 'snoozes and two failures are no outage');
	add('mixed', 1);
	settle('mixed', q{dead_letter(E'hopeless\nTraceback')}, 1);
	pass_minutes(2);
	sql('SELECT ruststream.reset_stats()');
	shows('mixed', qr/^failing\|.*resume/, 'three are, also after reset_stats');
	is(scalar(() = sql("SELECT * FROM ruststream.status WHERE subscription = 'mixed'") =~ /hopeless/g),
		1, "$edition: status has the error once");
	shows('mixed', qr/; 1 task is dead/, 'an outage does not hide the dead tasks');
	unlike(sql('TABLE ruststream.status', role => 'monitor'), qr/hopeless/, "$edition: a monitor sees no error");

	add('mixed', 1);
	sql("SELECT ruststream.ack_many('mixed', array_agg(id), array_agg(lease)) FROM ruststream.claim('mixed')");
	shows('mixed', qr/^degraded\|task 8 is dead.*redrive/, 'after the ack of a set, only the dead task remains');
	like(status('mixed', 'monitor'), qr/^degraded\|a task is dead:/, "$edition: a monitor does not see its id");
	is(sql("CALL ruststream.wait_for('mixed')"), '', "$edition: wait_for ignores it");
	add('mixed', 1);
	settle('mixed', "failed('unrelated')", 1);
	shows('mixed', qr/^degraded\|task 8 is dead:/, 'the failure of another task does not hide it');
	sql("SELECT ruststream.redrive('mixed')");
	shows('mixed', qr/^ok\b/, 'redrive ends that state');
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
		"3\nok",
		"$edition, $form: the third attempt may still succeed");
	settle($name, "failed('no')", 1);
	shows($name, qr/^degraded\|task 1 is unfinished/, "$form: an old task has failed three times");
	like(status($name, 'monitor'), qr/^degraded\|a task is/, "$edition, $form: a monitor sees no id");
	sql("UPDATE $name SET published_at = now()");
	shows($name, qr/^ok\b/, "$form: a young task may");
	return;
}

sub test_stalled
{
	make('slow', 'lease');
	add('slow', 3);
	sql("SELECT ruststream.alter_subscription('slow', lease => '1 h'); SELECT ruststream.claim('slow')",
		new_session => 1);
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
	like(follow_advice('slow'), qr/^Task 3 is due/, "$edition: status has the whole call of why");
	like(
		status('slow', 'monitor'),
		qr/ SELECT \* FROM ruststream.why\('slow'\),/,
		"$edition: a monitor's call has no id");
	sql("SELECT ruststream.alter_subscription('slow', rate_limit => 1)");
	shows('slow', qr/^behind\|rate_limit of 1 .*raise max_wait/, 'a rate limit is no excuse');
	sql("SELECT ruststream.alter_subscription('slow', max_wait => '3 h')");
	shows('slow', qr/^ok\b/, 'max_wait is');
	return;
}

sub test_occasional_worker
{
	make('hourly', 'lease');
	add('hourly', 2);
	pass_minutes(3);
	shows('hourly', qr/^unserved.*for a minute/, 'by default, a worker must come within a minute');
	sql("SELECT ruststream.alter_subscription('hourly', max_wait => '1 h')");
	shows('hourly', qr/^ok\b/, 'a raised max_wait gives it more time');
	pass_minutes(60);
	shows('hourly', qr/^unserved.*for max_wait/, 'but only that much');
	settle('hourly', 'ack()', 1);
	$node->close_sessions;    # The worker leaves.
	pass_minutes(3);
	shows('hourly', qr/^behind/, 'its visit counts for as long');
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

	make('unclaimed', 'lease');
	add('unclaimed', 1);
	pass_minutes(6);
	sql(q{SELECT ruststream.heartbeat('host', 1, now(), '{"unclaimed": {"slots": 1, "free_slots": 1, "tasks": []}}')});
	shows('unclaimed', qr/^stalled.*: run SELECT/, 'if no task is running, status advises why');
	like(follow_advice('unclaimed'), qr/^Task 1 is due/, "$edition: .. with the whole call");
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

# Let a real worker make one more attempt of each unfinished task.
sub attempt_all
{
	my ($name) = @_;
	my $deliveries = "(SELECT deliveries FROM ruststream.stat_subscription WHERE subscription = '$name')";
	my $goal = sql(
		"WITH due AS (UPDATE $name SET retry_after = now() WHERE processed_at IS NULL RETURNING 1)
		SELECT count(*) + $deliveries FROM due");

	return serve_until($name, "$deliveries >= $goal");
}

sub test_resume
{
	sql(<<'SQL');
CREATE FUNCTION bill(task jsonb) RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM 1 / task::int; END $$;
SELECT ruststream.subscribe('billing', ruststream.create_queue('billing'), 'bill',
	retry_delay => '1 d', max_retry_delay => '1 d', max_wait => '1 d');
INSERT INTO billing (payload, retry_after) SELECT '0', 'infinity' FROM generate_series(1, 4);
SQL
	attempt_all('billing');
	sql("SELECT ruststream.resume('billing');" x 2);
	attempt_all('billing');
	pass_minutes(2);
	shows('billing', qr/^failing/, 'an outage goes on after resume');

	sql("SELECT ruststream.resume('billing'); INSERT INTO billing (payload) VALUES ('1')");
	serve_until('billing', "SELECT acked = 1 FROM ruststream.stat_subscription WHERE subscription = 'billing'");
	attempt_all('billing');
	pass_minutes(2);
	shows('billing', qr/^ok\b/, 'after a completion, retries no longer count');

	sql("INSERT INTO billing (payload, retry_after) SELECT '0', 'infinity' FROM generate_series(1, 3)");
	attempt_all('billing');
	pass_minutes(2);
	sql(<<'SQL');
SELECT ruststream.cancel('billing', 1);
BEGIN; SELECT ruststream.cancel('billing', id) FROM billing; ROLLBACK;
BEGIN; SAVEPOINT s; SELECT ruststream.cancel('billing', id) FROM billing; ROLLBACK TO s; COMMIT;
SQL
	shows('billing', qr/^failing/, 'neither one cancel nor a rollback ends an outage');
	sql("SELECT ruststream.cancel('billing', id) FROM billing");
	shows('billing', qr/^ok\b/, 'a cancel of all failed tasks does');
	return;
}

sub test_overlapping_cancels
{
	my $other = $node->background_psql($edition, extra_params => [ '-U', 'app' ]);

	make('emptied', 'lease');
	add('emptied', 3);
	settle('emptied', "failed('no')", 3);
	pass_minutes(2);
	$other->query_safe("BEGIN; SELECT ruststream.cancel('emptied', 1)");
	sql("SELECT ruststream.cancel('emptied', id) FROM emptied WHERE id > 1");
	shows('emptied', qr/^failing/, 'an open cancel ends no outage');
	$other->query_safe('COMMIT');
	$other->quit;
	shows('emptied', qr/^ok\b/, 'overlapping cancels of all failed tasks do');
	return;
}

sub test_publication
{
	my $publish = sub { $node->safe_psql($edition, "DROP PUBLICATION IF EXISTS copy; CREATE PUBLICATION copy $_[0]") };

	make('sent', 'row_lock');
	$publish->('FOR ALL TABLES');
	shows('sent', qr/^ok\b/, 'a queue can be published');
	sql('ALTER TABLE sent REPLICA IDENTITY NOTHING');
	for my $tables ('ALL TABLES', 'TABLES IN SCHEMA public', 'TABLE sent')
	{
		$publish->("FOR $tables WITH (publish = 'insert, delete')");
		shows('sent', qr/^ok\b/, "a publication for $tables without updates needs no replica identity");
		$publish->("FOR $tables");
		shows('sent', qr/^broken\|publication copy .* no replica identity/, '.. but one with updates does');
	}
	sql(status('sent', 'monitor') =~ /(ALTER TABLE .* FULL)/);
	shows('sent', qr/^ok\b/, 'the remedy works');
	$node->safe_psql($edition, 'DROP PUBLICATION copy');
	return;
}

sub test_groups
{
	my $groups = "SELECT unsubscribed_groups FROM ruststream.stat_queue WHERE queue = 'job'::regclass;";
	my $read = "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
		WHERE oid = 'job'::regclass OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = 'job'::regclass)";

	sql(<<'SQL');
SELECT ruststream.create_queue('job', 'lease', groups => true);
INSERT INTO job (group_name) VALUES ('mail'), ('mail'), ('mail');
SQL
	is(sql($groups), '{mail}', "$edition: a queue without any subscription shows its groups");
	sql("SELECT ruststream.subscribe('mail', 'job', NULL, dead_letter => 'hopeless')");
	is(sql($groups), '{}', "$edition: a subscribed group does not count");
	settle('mail', "dead_letter('no')", 3);
	sql(<<'SQL');
INSERT INTO job (group_name) SELECT 'e-mail' FROM generate_series(1, 1000);
INSERT INTO job (group_name, priority, retry_after)
VALUES ('later', 0, 'infinity'), ('post', 0, 'infinity'), ('post', 5, now()), ('cancelled', 0, now());
SELECT ruststream.cancel('job', id) FROM job WHERE group_name = 'cancelled';
SQL
	is(sql($groups, role => $_), '{e-mail,post}', "$edition: $_ sees groups with due tasks, except dead letters")
	  for qw(app monitor);
	like(sql("BEGIN; $groups $read; COMMIT", new_session => 1), qr/\n\d\d?$/, "$edition: that scans no backlog");
	unlike(sql("EXPLAIN $groups"), qr/depth/, "$edition: .. and counts no rows");

	pass_minutes(2);
	shows('mail', qr/^failing/, 'a cancel in another group ends no outage');
	sql(<<'SQL');
BEGIN; SAVEPOINT s; SELECT ruststream.cancel('job', id) FROM job WHERE group_name = 'hopeless'; ROLLBACK TO s; COMMIT;
SQL
	shows('mail', qr/^failing/, 'nor does a cancel of its dead letters in a savepoint that rolls back');
	sql("SELECT ruststream.cancel('job', id) FROM job WHERE group_name = 'hopeless'");
	shows('mail', qr/^ok\b/, 'a cancel of its dead letters does, although other groups have tasks');

	sql("INSERT INTO job (group_name) VALUES ('mail'), ('mail'), ('mail')");
	settle('mail', "dead_letter('no')", 3);
	pass_minutes(2);
	sql("SELECT ruststream.cancel_waiting('job', group_name => 'later', every_key => true)");
	shows('mail', qr/^failing/, 'cancel_waiting in another group ends no outage');
	sql("SELECT ruststream.cancel_waiting('job', every_key => true)");
	shows('mail', qr/^ok\b/, 'cancel_waiting for the whole queue does');

	sql('INSERT INTO job (group_name) SELECT generate_series(1, 300)');
	is(sql($groups) =~ tr/,//, 99, "$edition: the list has at most 100 groups");
	sql("SELECT 'DROP INDEX ' || indexrelid::regclass FROM pg_index
		WHERE indrelid = 'job'::regclass AND NOT indisunique \\gexec");
	is(sql($groups), '', "$edition: without the index, it is NULL");
	return;
}

sub test_failing_group
{
	sql(<<'SQL');
SELECT ruststream.create_queue('work', 'lease', groups => true);
SELECT ruststream.subscribe(name, 'work', NULL) FROM unnest('{print,charge}'::text[]) AS name;
INSERT INTO work (group_name) VALUES ('print'), ('print'), ('print'), ('charge');
SQL
	settle($_, "dead_letter('no')", 3) for qw(print charge);
	pass_minutes(2);
	my ($call) = status('print') =~ /^failing.*(ruststream\.redrive\(.*?\))/;
	is(sql('SELECT ' . ($call // 0) . "; SELECT group_name FROM work WHERE outcome = 'dead'"),
		"3\ncharge", "$edition: failing advises a redrive of its own group");
	return;
}

# A new subscription with old tasks is behind.
sub test_remedy_for_behind
{
	my $workers = $edition eq 'plain' ? 'start more workers' : 'allow more workers with alter_subscription';

	# The extension starts workers, so a rate limit must keep the tasks waiting.
	my $limit = $edition eq 'plain' ? '' : ", rate_limit => 1, rate_period => '1 d'";

	sql(q{CREATE FUNCTION one(task jsonb) RETURNS void LANGUAGE sql AS ''});
	for my $case (
		[ alone => 'row_lock', q{'one'}, "$workers, or let short tasks share commits with deliveries_per_commit" ],
		[ sharing => 'row_lock', q{'one', deliveries_per_commit => 2}, $workers ],
		[ batched => 'row_lock', q{'many', batch_size => 2, transactional => false}, $workers ],
		[ leased => 'lease', q{'one'}, $workers ],
		[ keyed => 'advisory_lock', q{'one'}, $workers ],
		[ claimed => 'row_lock', 'NULL', 'start more workers' ])
	{
		my ($name, $form, $handler, $remedy) = @$case;

		sql(<<"SQL");
SELECT ruststream.create_queue('$name', '$form', lock_key => CASE '$form' WHEN 'advisory_lock' THEN '{id}' END);
CREATE FUNCTION many(tasks ${name}[]) RETURNS void LANGUAGE sql AS '';
INSERT INTO $name (payload, published_at, retry_after) SELECT '{}', now() - interval '1 h', now() - interval '1 h'
FROM generate_series(1, 9);
SELECT ruststream.subscribe('$name', '$name', $handler$limit);
SELECT ruststream.heartbeat('host', 1, now(), '{"$name": {"slots": 1, "free_slots": 1, "tasks": []}}');
SQL
		shows($name, qr/^behind\|.*; to catch up, \Q$remedy\E(;|$)/, "the remedy for behind, $name");
		sql("SELECT ruststream.unsubscribe('$name')");
	}
	return;
}

sub test_no_subscription
{
	my $counts = sub {
		sql("SELECT subscriptions, ready, waiting, dead, capped, oldest > '1 min'
			FROM ruststream.stat_queue WHERE queue = '$_[0]'::regclass", role => $_[1]);
	};

	sql(<<'SQL');
SELECT ruststream.create_queue('forgotten', groups => true);
INSERT INTO forgotten (group_name) SELECT n % 3 FROM generate_series(1, 500) AS n;
UPDATE forgotten SET retry_after = 'infinity' WHERE id <= 2;
UPDATE forgotten SET processed_at = now(), outcome = CASE id WHEN 3 THEN 'dead' ELSE 'completed' END WHERE id IN (3, 4);
SQL
	pass_minutes(2);
	is($counts->('forgotten', $_), '0|496|2|1|f|t', "$edition: $_ sees the tasks of a queue without a subscription")
	  for qw(app monitor);
	is(sql("SELECT count(*) FROM ruststream_internal.unsubscribed_tasks('forgotten')", role => 'stranger'),
		0, 'extension: a stranger does not')
	  if $edition eq 'extension';
	sql('ALTER TABLE forgotten ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY');
	is($counts->('forgotten', 'monitor'), '0||||t|', "$edition: a monitor cannot count past row-level security");
	sql('ALTER TABLE forgotten DISABLE ROW LEVEL SECURITY');

	sql("INSERT INTO forgotten (group_name) SELECT '' FROM generate_series(1, 10001)");
	is($counts->('forgotten'), '0|10000|0|1|t|t', "$edition: counting stops, but finds the oldest task beyond");
	like(
		sql("SELECT cause, explanation FROM ruststream.why('forgotten')"),
		qr/^no_subscription\|The oldest due task is 5\. No subscription reads group/,
		"$edition: so does why");
	sql("SELECT ruststream.subscribe('none', 'forgotten', NULL)");
	is($counts->('forgotten'), '1|0|0|0|f|', "$edition: with a subscription, only its tasks count");

	sql(<<'SQL');
CREATE TABLE bare (id integer PRIMARY KEY, kind text, priority integer NOT NULL DEFAULT 0);
INSERT INTO bare VALUES (1, NULL), (2, 'a');
SELECT ruststream.attach_queue('bare', 'id', group_column => 'kind', priority_column => 'priority', delete_finished => true);
SQL
	is($counts->('bare'), '0|2|0||f|', "$edition: a small table needs no index, and a task no group");
	like(
		sql("SELECT explanation FROM ruststream.why('bare')"),
		qr/^The oldest due task is 1\./,
		"$edition: nor for why");
	sql('INSERT INTO bare SELECT n, n % 10 FROM generate_series(3, 10002) AS n');
	is( sql(q{BEGIN; SELECT ready, capped FROM ruststream.stat_queue WHERE queue = 'bare'::regclass;
			SELECT seq_scan + idx_scan FROM pg_stat_xact_user_tables WHERE relname = 'bare'; COMMIT}, new_session => 1),
		"10000|t\n1",
		"$edition: without an index, a long queue is read only once");
	return;
}

sub test_oldest_task
{
	my ($form) = @_;
	my $name = "oldest_$form";
	my $why = "SELECT cause, explanation FROM ruststream.why('$name')";
	my $session = $node->background_psql($edition, extra_params => [ '-U', 'app' ]);

	sql(<<"SQL");
SELECT ruststream.subscribe('$name', ruststream.create_queue('$name', '$form', groups => true), NULL, dead_letter => 'bin');
INSERT INTO $name (group_name, retry_after) VALUES ('bin', now()), ('$name', 'infinity');
SQL
	is(sql($why), "none_due|No task of public.$name is due.", "$edition, $form: dead and delayed tasks are not due");
	sql("INSERT INTO $name (group_name) VALUES ('$name')");
	$session->query_safe("BEGIN; SELECT FROM ruststream.claim('$name');" . ($form eq 'lease' ? 'COMMIT' : ''));
	like(sql($why), qr/^(running|leased)\|The oldest due task is 3\./, "$edition, $form: why explains the only task");
	sql("INSERT INTO $name (group_name, priority) VALUES ('$name', $_)") for 9, 0;
	like(sql($why), qr/\|The oldest due task is 4\./, "$edition, $form: .. but prefers the oldest one that waits");
	$session->quit;

	sql("GRANT ALL ON $name TO stranger; ALTER TABLE $name ENABLE ROW LEVEL SECURITY");
	sql("SELECT ruststream.subscribe('$name 2', '$name', NULL)", role => 'stranger') if $edition eq 'extension';
	like(
		join('', $node->psql($edition, $why, extra_params => [ '-U', 'stranger' ])),
		$edition eq 'plain' ? qr/none_due.*you may not see it/ : qr/permission denied to search.*Pass the id/s,
		"$edition, $form: why names no hidden task");
	return;
}

sub test_dead_run
{
	my $result = q{SELECT result = '%s' FROM ruststream.schedules WHERE name = 'nightly'};

	sql(q{CREATE FUNCTION nightly() RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'bad deployment'; END $$;
		SELECT ruststream.schedule('nightly', '0 3 29 2 *', 'nightly', max_attempts => 1), ruststream.run_now('nightly')});
	serve_until('nightly', sprintf $result, 'failed');
	# A worker scores the run after its commit, and then counts it.  The clock must not jump before that.
	serve_until('nightly', "SELECT failed > 0 FROM ruststream.stat_subscription WHERE subscription = 'nightly'");
	pass_minutes(2);
	shows('nightly', qr/^failing\|/, 'one dead run is an outage');
	sql("SELECT ruststream.resume('nightly')");
	shows('nightly', qr/^degraded\|.*run_now/, 'after resume, it is a warning');
	sql(q{CREATE OR REPLACE FUNCTION nightly() RETURNS void LANGUAGE sql AS ''; SELECT ruststream.run_now('nightly')});
	serve_until('nightly', sprintf $result, 'succeeded');
	shows('nightly', qr/^ok\b/, 'a later success ends it');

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
	shows('hung', qr/^ok\b/, 'a run may take some time');
	pass_minutes(6);
	shows('hung', qr/^stalled\|the next run has waited.*$remedy/, 'the next time waits for it');
	sql("SELECT ruststream.unschedule('hung'); INSERT INTO released VALUES (true)");
	$session->quit;
	return;
}

$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE ROLE monitor LOGIN IN ROLE pg_monitor; CREATE ROLE stranger LOGIN');
for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app");
	$node->safe_psql($edition, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	sql(slurp_file(plain_script()) . <<'SQL') if $edition eq 'plain';
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO monitor;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO monitor;
GRANT SELECT ON ruststream.status, ruststream.stat_queue, ruststream_internal.visible_heartbeat TO monitor;
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO stranger;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO stranger;
GRANT SELECT ON ruststream_internal.queue, ruststream_internal.subscription TO stranger;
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
	test_occasional_worker();
	test_backfill();
	test_resume();
	test_overlapping_cancels();
	test_publication();
	test_groups();
	test_failing_group();
	test_remedy_for_behind();
	test_no_subscription();
	test_oldest_task($_) for qw(row_lock lease);
	test_dead_run();
	test_hung_schedule();
}

done_testing();
