# The worker of examples/workers/go, on both editions: each task has one effect, also if the worker or its
# session is killed during a task.
#
# A gate keeps a handler in the middle of its task: a prepared transaction has inserted the same month, so the
# handler waits.  The gate also survives a crash of the server.  A task that was handled twice would fail, because its
# month is in the table already.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use Pooler;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# Keep Go's module cache writable, so that it can be deleted.
$ENV{GOFLAGS} = join ' ', $ENV{GOFLAGS} // (), '-modcacherw';

my @WORKER = (qw(sh -c), 'exec ./worker');
my @CASES = (qw(sh -c), 'exec ./cases "$0" "$@"');

my $node = new_node('workers', extension => 0, conf => "max_prepared_transactions = 1\nrestart_after_crash = on");
my $directory = PostgreSQL::Test::Utils::tempdir();
my $script = plain_script();
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; GRANT SET ON PARAMETER log_min_duration_statement, log_statement TO app');
my %install = (extension => 'CREATE EXTENSION ruststream', plain => slurp_file($script));

# A pooler in transaction mode, with three connections to each database.
my $pooler = start_pooler($node, 3);

# Run a command in the worker's directory.  If it fails, show its output and return false.
sub succeeds
{
	my @command = @_;
	my $done = IPC::Run::run(\@command, '<', \undef, '>&', \my $output, init => sub { chdir $directory or die $! });
	diag($output) if !$done;
	return $done;
}

sub test_worker
{
	my ($edition) = @_;
	my $database = "go_$edition";
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $has = sub {
		return wait_for($node, "SELECT count(*) = $_[0] FROM report", "$edition: $_[1]", 't', $database);
	};
	my $publish = sub {
		$sql->(
			"SELECT ruststream.publish('reports', jsonb_build_object('month', i)) FROM generate_series($_[0], $_[1]) AS i"
		);
	};
	my $shut = sub { $sql->("BEGIN; INSERT INTO report VALUES ($_[0]); PREPARE TRANSACTION 'gate'") };
	my $open = sub { $sql->(q{ROLLBACK PREPARED 'gate'}) };
	# Ignore brief waits for other locks.  A prepared transaction has the pid 0.
	my $waits = q{FROM pg_stat_activity WHERE 0 = ANY (pg_blocking_pids(pid)) AND datname = current_database()};
	my $wait_at_gate = sub {
		poll_until($node, "SELECT count(*) > 0 $waits", 't', $database) or die 'no handler waits';
	};
	my $output = '';
	my $start = sub {
		return IPC::Run::start(\@WORKER, '<', \undef, '>&', \$output, init => sub { chdir $directory or die $! });
	};

	$node->safe_psql('postgres', "CREATE DATABASE $database TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'");
	# The worker's role does not own the database.
	$node->safe_psql($database, "GRANT CREATE ON DATABASE $database TO app; GRANT CREATE ON SCHEMA public TO app");
	$node->safe_psql($database, $install{$edition}, extra_params => $edition eq 'plain' ? [ '-U', 'app' ] : []);
	$sql->('CREATE TABLE report (month integer PRIMARY KEY); INSERT INTO report VALUES (5)');
	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE)} = ($node->host, $node->port, 'app', $database);
	ok(succeeds(qw(go test -count=1 .)), "$edition: the test of the handler passes");
	$sql->(
		q{TRUNCATE report; SELECT ruststream.create_queue('reports', form => 'lease');
		CREATE VIEW dead AS SELECT * FROM reports WHERE outcome = 'dead'}
	);
	$sql->(
		q{SELECT ruststream.subscribe('reports', 'reports', handler => NULL, lease => '1 s', retry_delay => '1 ms', max_attempts => 6)}
	);

	$shut->(50);
	$publish->(1, 100);
	$publish->(7, 7);
	my $worker = $start->();
	$wait_at_gate->();
	$worker->signal('KILL');
	eval { $worker->finish };
	$open->();
	$worker = $start->();
	$has->(100, 'all tasks are handled after the worker was killed');

	$shut->(150);
	$publish->(101, 200);
	$wait_at_gate->();
	kill 9, my $killed = $node->safe_psql($database, "SELECT min(pid) $waits");
	wait_for(
		$node,
		"SELECT count(*) > 0 $waits AND pid <> $killed",
		"$edition: the worker connects again after its session was killed",
		't', $database);
	$open->();
	$has->(200, 'all tasks are handled after the session was killed');

	$sql->(
		q{INSERT INTO reports (id, payload) VALUES (-1, (repeat('[', 10001) || repeat(']', 10001))::jsonb), (-2, NULL)}
	);
	wait_for(
		$node,
		'SELECT count(*) FROM dead WHERE id < 0',
		"$edition: payloads that cannot be decoded fail",
		'2', $database);
	wait_for(
		$node,
		'SELECT payload FROM dead WHERE id > 0',
		"$edition: the duplicate month is a dead letter",
		'{"month": 7}', $database);

	$shut->(201);
	$publish->(201, 201);
	$wait_at_gate->();
	$worker->signal('TERM');
	$open->();
	ok($worker->finish, "$edition: the worker exits after SIGTERM") or diag($output);
	is($sql->('SELECT count(*) FROM report'), '201', "$edition: the worker has finished the running task");
	is($sql->(q{SELECT count(DISTINCT id) FROM ruststream.failure WHERE sqlstate = '23505' AND id::int > 0}),
		'1', "$edition: no other month was inserted twice");

	# The server logs the duration of a statement only if the statement succeeds.  It adds the statement's text only
	# if log_statement has not logged it.
	$sql->('TRUNCATE reports');
	my $settings = "ALTER ROLE app IN DATABASE $database";
	$sql->("$settings SET statement_timeout = '900 ms'; $settings SET log_min_duration_statement = 100");
	$sql->("$settings SET log_statement = none");
	my $logged = -s $node->logfile;
	$worker = $start->();
	ok($node->wait_for_log(qr/duration: .* execute .*: CALL ruststream\.wait/, $logged),
		"$edition: a wait returns before statement_timeout");
	$worker->signal('TERM');
	$worker->finish;
	$sql->("$settings RESET $_") for qw(statement_timeout log_min_duration_statement log_statement);

	# Two workers with seven connections each share the pooler's connections.
	$sql->('TRUNCATE reports, report');
	$shut->(50);
	$publish->(1, 100);
	$publish->(7, 7);
	$output = '';
	my @pooled = map {
		local @ENV{qw(PGHOST PGPORT DATABASE_URL)} = ($pooler, 6432, 'postgres://?default_query_exec_mode=exec');
		$start->()
	} 1 .. 2;
	$wait_at_gate->();
	$pooled[0]->signal('KILL');
	eval { $pooled[0]->finish };
	$open->();
	$has->(100, 'all tasks are handled through a pooler, although a worker was killed');
	wait_for(
		$node,
		'SELECT payload FROM dead WHERE NOT EXISTS (SELECT FROM reports WHERE outcome IS NULL)',
		"$edition: again, only the duplicate month has failed",
		'{"month": 7}', $database);

	# Three handlers fill the pooler, so the extensions of their leases wait for it.  Repeated months fail.
	foreach my $outcome (qw(completed dead))
	{
		$sql->(q{DELETE FROM reports; BEGIN; LOCK report; PREPARE TRANSACTION 'gate'});
		$publish->(101, 103);
		poll_until($node, "SELECT count(*) = 3 AND (SELECT max(locked_until) FROM reports) < now() $waits",
			't', $database)
		  or die 'the pooler is not full';
		$open->();
		wait_for(
			$node,
			"SELECT count(*) FROM reports WHERE outcome = '$outcome'",
			"$edition: tasks that fill the pooler end as $outcome",
			'3', $database);
	}
	$pooled[1]->signal('TERM');
	$pooled[1]->finish;
	unlike($output, qr/cannot send a heartbeat/, "$edition: heartbeats pass the pooler");
	unlike($output, qr/prepared statement/, "$edition: the worker keeps no prepared statements");
	return;
}

# Run the handlers of test/t/languages/workers, which misbehave.  Use the plain edition, because it checks less at a commit.
sub test_cases
{
	my $database = 'go_plain';
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $becomes = sub { return wait_for($node, $_[0], $_[2], $_[1], $database) };
	my $publish = sub { return $sql->(qq{SELECT ruststream.publish('cases', '"$_[0]"')}) };
	my ($worker, $output);
	my $start = sub {
		$output = '';
		$worker = IPC::Run::start(
			[ @CASES, $_[0] // 3_600_000 ], '<', \undef, '>&', \$output,
			init => sub { chdir $directory or die $! },
			IPC::Run::timeout($PostgreSQL::Test::Utils::timeout_default));
	};
	my $prints = sub {
		$worker->pump until $output =~ $_[0] || !$worker->pumpable;
		return like($output, $_[0], $_[1]);
	};
	my $subscribe = q{SELECT ruststream.subscribe('cases', 'cases', handler => NULL, lease => '1 s'};

	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE PGAPPNAME)} = ($node->host, $node->port, 'app', $database, 'cases');
	ok( succeeds(qw(sh -c), 'cp "$0/cases.go" . && go build -o cases worker.go cases.go', "$FindBin::RealBin/workers"),
		'the cases are built');
	$sql->(qq{TRUNCATE report; SELECT ruststream.create_queue('cases', form => 'lease'); $subscribe)});
	$sql->(q{CREATE OR REPLACE VIEW dead AS SELECT * FROM cases WHERE outcome = 'dead'});
	$start->();
	my $id = $publish->('neighbour');
	$becomes->("SELECT outcome FROM cases WHERE id = $id", 'completed', 'a subscription needs no max_attempts');
	$worker->signal('TERM');
	$worker->finish;
	$sql->(qq{SELECT ruststream.unsubscribe('cases'); $subscribe, max_attempts => 1)});

	$publish->('crash');
	$start->();
	$worker->finish;
	$start->(200);
	$becomes->(
		"SELECT headers ->> 'ruststream-reason' ~ 'crashed', f.attempt, sqlstate
			FROM dead JOIN ruststream.failure AS f ON f.id = dead.id::text AND subscription = 'cases'",
		't|1|55R01',
		'a task that crashes its worker becomes a dead letter, with one failure');
	$id = $publish->('hang');
	$prints->(qr/cancelled $id\b/, 'the timeout cancels a handler');
	$publish->('sleep');
	$becomes->(
		q{SELECT count(*) FROM dead WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE 'SELECT pg_sleep%')},
		'3',
		'a timeout is a failure, and ends the running statement');
	$id = $publish->('nap');
	$becomes->(
		"SELECT outcome FROM cases WHERE id = $id",
		'dead', 'a handler that ignores its timeout holds up no claim');
	$worker->signal('USR2');
	$worker->kill_kill;

	$start->();
	foreach my $word (qw(COMMIT ROLLBACK batch))
	{
		$id = $publish->($word);
		$becomes->(
			"SELECT message ~ 'a handler must not' FROM ruststream.failure WHERE subscription = 'cases' AND id = '$id'",
			't',
			"$word in a handler is one clear failure");
	}
	foreach my $what ('a task leaves an idle connection', 'the loss of that connection does not fail the next task')
	{
		$id = $publish->('stale');
		$becomes->("SELECT outcome FROM cases WHERE id = $id", 'completed', $what);
	}
	$id = $publish->('snooze');
	$becomes->(
		"DELETE FROM cases WHERE id = $id AND retry_after > now() + '50 min' AND outcome IS NULL RETURNING attempt",
		'1', 'a snooze delays a task, and costs no attempt');
	$id = $publish->('odd');
	$becomes->(
		"SELECT sqlstate FROM ruststream.failure WHERE subscription = 'cases' AND id = '$id'",
		'00000', 'a reason that cannot be stored keeps its outcome');
	my $panic = $publish->('panic');
	my $failures = "FROM ruststream.failure WHERE subscription = 'cases'";
	$becomes->(
		"SELECT message LIKE '%: no stock' AND detail LIKE '%/cases.%' $failures AND id = '$panic'",
		't', 'a stack trace is separate from its message');
	$becomes->(
		"SELECT count(duration) $failures AND id IN ('$id', '$panic') AND worker LIKE '%:$worker->{KIDS}[0]{PID}'",
		'2', 'a failure names its worker and its duration');

	foreach my $case ([ 'nil pointer', 'methods panic' ], [ 'exit', 'Goexit' ])
	{
		$id = $publish->($case->[0]);
		$becomes->("SELECT message ~ '$case->[1]' $failures AND id = '$id'", 't', "$case->[0] fails only its task");
	}

	is($sql->('SELECT count(*) FROM report'), '0', 'these handlers have committed nothing');
	$becomes->(
		q{SELECT count(*) FILTER (WHERE state = 'active' AND query LIKE 'CALL ruststream.wait%') FROM pg_stat_activity
		WHERE application_name = 'cases' AND pid <> pg_backend_pid() AND datname = current_database()}, '1',
		'an idle worker waits on one connection');

	my $crashed = sub {
		return $sql->(qq{INSERT INTO cases (payload, attempt, locked_until) VALUES ('"$_[0]"', 2, now()) RETURNING id});
	};
	$sql->(q{SELECT ruststream.alter_subscription('cases', max_attempts => 2)});
	my $suspect = $crashed->('hang');
	$prints->(qr/started $suspect\b/, 'a last attempt hangs after a crash');
	$id = $publish->('neighbour');
	$becomes->("SELECT outcome FROM cases WHERE id = $id", 'completed', 'the worker claims again after one lease');
	$id = $crashed->('neighbour');
	$becomes->(
		"SELECT headers ? 'ruststream-released' AND outcome IS NULL FROM cases WHERE id = $id",
		't', 'but it postpones a second task that has followed a crash');
	$sql->("SELECT ruststream.cancel('cases', $suspect)");
	$becomes->("SELECT outcome FROM cases WHERE id = $id", 'completed', 'that task runs after the first one');

	# On a busy machine, a short lease could expire before its extension.
	$sql->(q{SELECT ruststream.alter_subscription('cases', lease => '5 s', max_attempts => 100)});
	$id = $publish->('hang');
	$prints->(qr/started $id\b/, 'a handler hangs');
	my ($attempt, $lease) = split /\|/, $sql->('SELECT attempt, locked_until FROM cases WHERE outcome IS NULL');
	$becomes->(
		"SELECT locked_until > '$lease' AND attempt = $attempt FROM cases WHERE outcome IS NULL",
		't', 'the worker extends the lease');
	$sql->(<<'SQL');
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no renewal'; END $$;
CREATE TRIGGER refuse BEFORE UPDATE ON cases FOR EACH ROW WHEN (new.attempt = old.attempt) EXECUTE FUNCTION refuse();
SQL
	$worker->pump until $output =~ /claims wait|(?:started $id\b.*){2}/s;
	is($sql->("SELECT attempt FROM cases WHERE id = $id"),
		$attempt, 'the worker does not claim its own task after the lease has expired');
	$sql->('DROP FUNCTION refuse CASCADE');
	$sql->('DELETE FROM cases');
	$prints->(qr/cancelled $id\b/, 'a lost lease cancels a handler');
	$id = $publish->('hang');
	$prints->(qr/started $id\b/, 'a task runs');
	$sql->("SELECT ruststream.cancel('cases', $id)");
	$prints->(qr/cancelled $id\b/, 'cancel stops its handler');

	$id = $publish->('hang');
	$prints->(qr/started $id\b/, 'another handler hangs');
	$worker->signal('TERM');
	$prints->(qr/finishing/, 'the first SIGTERM waits for it');
	$worker->signal('TERM');
	$prints->(qr/cancelled $id\b/, 'the second SIGTERM cancels it');
	ok($worker->finish, 'the worker then exits') or diag($output);

	$sql->(<<'SQL');
DELETE FROM cases;
CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(1000); RETURN new; END $$;
CREATE TRIGGER stall BEFORE UPDATE ON cases FOR EACH ROW EXECUTE FUNCTION stall();
SQL
	$publish->('hang');
	$start->();
	$prints->(qr/waiting for the server/, 'a round without an answer is logged');
	$worker->signal('KILL');
	eval { $worker->finish };
	$sql->(
		q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query ~ 'exchange'});
	$sql->('DROP FUNCTION stall CASCADE');

	# A trigger makes a claim wait until both signals have been sent.
	my $gate = $node->background_psql($database);
	$gate->query_safe('SELECT pg_advisory_lock(1)');
	$sql->(<<'SQL');
DELETE FROM cases;
CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN new; END $$;
CREATE TRIGGER gate BEFORE UPDATE ON cases FOR EACH ROW EXECUTE FUNCTION pass_gate();
SQL
	$publish->('hang');
	$start->();
	wait_until($node, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'", '1');
	$worker->signal('TERM');
	$prints->(qr/finishing/, 'the first SIGTERM waits for a claim');
	$worker->signal('TERM');
	$gate->quit;
	ok($worker->finish, 'the second SIGTERM also cancels the task of that claim') or diag($output);
	return;
}

# Run many tasks in one process, which has 200 slots and a pool of two connections.
sub test_dispatcher
{
	my ($edition) = @_;
	my $database = "go_$edition";
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $becomes = sub { return wait_for($node, $_[0], "$edition: $_[2]", $_[1], $database) };
	my $publish = sub { $sql->(qq{SELECT ruststream.publish('cases', '"$_[0]"') FROM generate_series(1, $_[1])}) };
	my $output = '';
	my $start = sub {
		local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE PGAPPNAME)} =
		  ($node->host, $node->port, 'app', $database, 'many');
		return IPC::Run::start(
			[ @CASES, 3_600_000 ], '<', \undef, '>&', \$output,
			init => sub { chdir $directory or die $! },
			IPC::Run::timeout($PostgreSQL::Test::Utils::timeout_default));
	};
	my $sessions = q{FROM pg_stat_activity WHERE application_name = 'many' AND datname = current_database()};
	my $completed = q{SELECT count(*) FROM cases WHERE outcome = 'completed'};

	$sql->(<<'SQL');
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
SELECT ruststream.create_queue('cases', form => 'lease');
TRUNCATE cases, report RESTART IDENTITY;
SELECT ruststream.subscribe('cases', 'cases', handler => NULL, lease => '1 h', max_attempts => 2, retry_delay => '1 ms');
CREATE TABLE acks (transaction xid8);
CREATE FUNCTION note_ack() RETURNS trigger LANGUAGE plpgsql
	AS $$ BEGIN INSERT INTO public.acks VALUES (pg_current_xact_id()); RETURN NULL; END $$;
CREATE TRIGGER note_ack AFTER UPDATE ON cases FOR EACH ROW WHEN (new.outcome = 'completed') EXECUTE FUNCTION note_ack();
SQL
	$publish->('nap', 150);
	$publish->('nap and write', 51);
	my $worker = $start->();
	$worker->pump until (() = $output =~ /^started/mg) >= 200;
	$becomes->("SELECT count(*) <= 3 AND every(state = 'idle') $sessions", 't',
		'200 sleeping tasks hold no connection');
	is($sql->('SELECT count(locked_until) FROM cases'), '200', "$edition: only free slots are claimed");

	# One task loses its lease, and four rows are locked.  The writers wait for their table.
	$sql->(q{SELECT ruststream.cancel('cases', 10)});
	$sql->(q{BEGIN; LOCK report; SELECT FROM cases WHERE id BETWEEN 21 AND 24 FOR UPDATE; PREPARE TRANSACTION 'gate'});
	$worker->signal('USR2');
	$becomes->($completed, '145', 'a lost lease, locked rows and a busy pool delay no other ack');
	cmp_ok($sql->('SELECT count(DISTINCT transaction) FROM acks'), '<', 50, "$edition: acks share commits");
	$becomes->(
		"SELECT count(*) <= 5, count(*) FILTER (WHERE wait_event = 'relation') $sessions",
		't|2', 'the writers share the pool');
	$sql->(q{ROLLBACK PREPARED 'gate'});
	$becomes->("SELECT ($completed), count(*) FROM report", '200|51', 'the remaining tasks complete');
	my $outcomes = 'SELECT outcome, count(*) FROM cases GROUP BY 1 ORDER BY 1';
	$sql->(q{DELETE FROM cases; ALTER TABLE cases ADD CHECK (id <> 205 OR outcome <> 'completed')});
	$publish->('nap', 10);
	$becomes->($outcomes, "completed|9\ndead|1", 'a refused ack fails only its own task');
	$worker->kill_kill;

	$sql->('DELETE FROM cases');
	$publish->(@$_) foreach [ 'neighbour', 3 ], [ 'crash', 1 ], [ 'neighbour', 3 ];
	foreach my $attempt (1, 2)
	{
		$start->()->finish;
		$sql->(q{UPDATE cases SET locked_until = now() - interval '1 s' WHERE locked_until IS NOT NULL});
	}
	$worker = $start->();
	$becomes->($outcomes, "completed|6\ndead|1", 'the neighbours of a crashing task survive');

	$sql->(<<'SQL');
SELECT ruststream.alter_subscription('cases', rate_limit => 150, rate_period => '1 min');
CREATE TABLE claims (transaction xid8);
CREATE FUNCTION note_claim() RETURNS trigger LANGUAGE plpgsql
	AS $$ BEGIN INSERT INTO public.claims VALUES (pg_current_xact_id()); RETURN NULL; END $$;
CREATE TRIGGER note_claim AFTER UPDATE ON cases FOR EACH ROW EXECUTE FUNCTION note_claim();
SQL
	# The running worker may use the old settings for one more second.
	my $altered = $sql->('SELECT now()');
	wait_until($node, "SELECT now() > '$altered'::timestamptz + '1 s'", 't');
	my $logged = -s $node->logfile;
	$publish->('hang', 5);
	$becomes->(
		'SELECT count(*) FROM claims GROUP BY transaction ORDER BY transaction',
		"3\n2",
		'a claim takes one second of a rate limit, rounded up');
	my @claims = grep { /ruststream\.(?:claim|exchange)\(/ } split /\n(?!\t)/, slurp_file($node->logfile, $logged);
	ok(@claims && !grep({ /subscriptions/ } @claims), "$edition: a claim does not read the settings");
	$worker->signal('KILL');    # SIGTERM would wait for the hanging tasks
	eval { $worker->finish };
	return;
}

# Serve twenty more subscriptions in the same process.
sub test_subscriptions
{
	my ($edition) = @_;
	my $database = "go_$edition";
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $becomes = sub { return wait_for($node, $_[0], "$edition: $_[2]", $_[1], $database) };
	my $publish = sub { return $sql->(qq{SELECT ruststream.publish('$_[0]', '"$_[1]"')}) };
	my $completes = sub {
		my $id = $publish->($_[0], 'nap');
		return $becomes->("SELECT outcome FROM $_[0] WHERE id = $id", 'completed', $_[1]);
	};
	my @names = map { "kind$_" } 1 .. 20;
	my $tasks = join ' UNION ALL ', map { "TABLE $_" } @names;

	# The id 0 is in every queue, so its acks must not be mixed.
	$sql->(join '', 'TRUNCATE cases, report;', map { <<"SQL" } 1 .. 20);
SELECT ruststream.subscribe('kind$_', ruststream.create_queue('kind$_', form => 'lease'),
	handler => NULL, lease => '1 h', max_attempts => 1);
INSERT INTO kind$_ (id, payload) VALUES (0, '"nap"'), (-$_, '"nap and write"');
SQL
	my $output = '';
	my $worker = do
	{
		local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE PGAPPNAME)} =
		  ($node->host, $node->port, 'app', $database, 'kinds');
		IPC::Run::start(
			[ @CASES, 3_600_000, @names ],
			'<', \undef, '>', "$directory/handlers.log", '2>', \$output,
			init => sub { chdir $directory or die $! },
			IPC::Run::timeout(3 * $PostgreSQL::Test::Utils::timeout_default));
	};
	my $listed = "FROM ruststream.external_workers WHERE pid = $worker->{KIDS}[0]{PID}";
	$becomes->(
		"SELECT count(*) $listed AND (slots, free_slots, running) = (200, 160, 2)
			AND tasks @> ARRAY['0', replace(subscription, 'kind', '-')]",
		'20', 'the worker reports its slots and the tasks of each subscription');
	is_deeply(
		[ sort(slurp_file("$directory/handlers.log") =~ /^handler of (\w+)/mg) ],
		[ sort(@names, @names) ],
		"$edition: each subscription has its own handler");
	$worker->signal('USR2');
	$becomes->("SELECT count(*) FROM ($tasks) AS t WHERE outcome = 'completed'", '40', 'all subscriptions are served');
	cmp_ok($sql->(q{SELECT count(*) FROM pg_stat_activity WHERE application_name = 'kinds'}),
		'<=', 5, "$edition: the subscriptions share five connections");

	$publish->('kind1', 'cause');
	$becomes->(
		q{SELECT regexp_replace(message, '\w*Error: ', '', 'g') FROM ruststream.failure WHERE subscription = 'kind1'},
		'fetch failed: no address: connection refused',
		'a failure names each cause once');

	# Each claim publishes another task, so this backlog never ends.
	$sql->(<<'SQL');
CREATE FUNCTION refill() RETURNS trigger LANGUAGE plpgsql
	AS $$ BEGIN INSERT INTO public.kind2 (payload) VALUES ('"nap"'); RETURN NULL; END $$;
CREATE TRIGGER refill AFTER UPDATE ON kind2 FOR EACH ROW WHEN (new.outcome IS NULL) EXECUTE FUNCTION refill();
SQL
	$completes->('kind2', 'an idle subscription wakes');
	$completes->('kind3', 'a backlog stops no other subscription');
	$sql->(q{BEGIN; LOCK kind2; PREPARE TRANSACTION 'gate'});
	$completes->('kind4', 'a locked queue stops no other subscription');
	$sql->(q{ROLLBACK PREPARED 'gate'; DROP TRIGGER refill ON kind2});

	$sql->(q{SELECT ruststream.unsubscribe('kind5')});
	$worker->pump until $output =~ /trying again.*kind5/;
	$completes->('kind6', 'a missing subscription stops no other');
	$sql->(q{SELECT ruststream.subscribe('kind5', 'kind5', handler => NULL, max_attempts => 1)});
	$completes->('kind5', 'a subscription is served again after its repair');

	$worker->signal('TERM');
	$worker->finish;
	is($sql->("SELECT count(*) $listed"), '0', "$edition: the worker signs off");
	return;
}

# Compare the starts of handlers with the recorded failures.  The subscription "once" allows one attempt, "twice" two.
sub test_attempts
{
	my ($edition) = @_;
	my $database = "go_$edition";
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $becomes = sub { return wait_for($node, $_[0], "$edition: $_[2]", $_[1], $database) };
	my $log = "$directory/attempts.log";
	my $starts = sub { return scalar(() = slurp_file($log) =~ /^started $_[0]$/mg) };
	my $failures = q{FROM ruststream.failure WHERE subscription IN ('once', 'twice')};

	# The first three acks of task 4 have a conflict, and so have all acks of task 6.
	$sql->(<<'SQL');
SELECT ruststream.subscribe(name, ruststream.create_queue(name, form => 'lease'),
	handler => NULL, lease => '1 h', max_attempts => attempts, retry_delay => '1 ms')
FROM (VALUES ('once', 1), ('twice', 2)) AS v (name, attempts);
CREATE SEQUENCE conflicts;
CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF new.id = 6 OR nextval('public.conflicts') <= 3 THEN
		RAISE serialization_failure;
	END IF;
	RETURN new;
END $$;
CREATE TRIGGER conflict BEFORE UPDATE ON once FOR EACH ROW WHEN (new.outcome = 'completed') EXECUTE FUNCTION conflict();
CREATE TRIGGER conflict BEFORE UPDATE ON twice FOR EACH ROW WHEN (new.outcome = 'completed') EXECUTE FUNCTION conflict();
INSERT INTO once (id, payload) VALUES (1, '"conflict"'), (2, '"retry"'), (3, '"wrapped"'), (4, '"neighbour"');
INSERT INTO twice (id, payload) VALUES (5, '"conflict"'), (6, '"neighbour"');
SQL
	my $worker = do
	{
		local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE SLOTS)} = ($node->host, $node->port, 'app', $database, 4);
		IPC::Run::start([ @CASES, 3_600_000, qw(once twice) ],
			'<', \undef, '>&', $log, init => sub { chdir $directory or die $! });
	};
	$becomes->(
		q{SELECT string_agg(outcome, ' ' ORDER BY id) FROM (TABLE once UNION ALL TABLE twice) AS t},
		'dead dead dead completed dead dead',
		'max_attempts bounds all failures');
	is($starts->(1), 1, "$edition: a conflict does not repeat a task with one attempt");
	is($starts->(5), 20, "$edition: with more attempts, each tenth conflict is a failure");
	is($starts->(4), 1, "$edition: a conflict in the ack repeats only the ack");
	is($starts->(6), 2, "$edition: an ack that always has a conflict costs one start per attempt");
	$becomes->("SELECT string_agg(id, ' ' ORDER BY id) $failures", '1 2 3 5 5 6 6', 'each failure is recorded');
	is( join(' ', sort(slurp_file($log) =~ /task (\d+) of \w+ failed/g)),
		'1 2 3 5 5 6 6',
		"$edition: each failure is logged");
	is($sql->("SELECT detail ~ 'findStock' $failures AND id = '3'"), 't', "$edition: a cause keeps its stack trace");

	$sql->(q{INSERT INTO twice (id, payload) SELECT i, '"hang"' FROM generate_series(101, 110) AS i});
	$becomes->('SELECT count(locked_until) FROM twice WHERE id > 100', '3', 'a busy subscription leaves one slot');
	$sql->(q{INSERT INTO once (id, payload) VALUES (7, '"hang"')});
	poll_until($node, "SELECT pg_read_file('$log') ~ '(?n)^started 7\$'", 't', $database)
	  or die 'the other subscription does not get the last slot';

	# Two equal signals could arrive as one.
	$worker->signal($_) foreach qw(INT TERM);
	$worker->finish;
	is($sql->("SELECT id, message ~ 'was stopped' $failures AND id::int >= 7"),
		'7|t', "$edition: a shutdown is a failure only for a task with one attempt");
	is($sql->('SELECT outcome FROM once WHERE id = 7'), 'dead', "$edition: that task is dead");
	is($sql->('SELECT count(*) FROM twice WHERE outcome IS NULL AND attempt = 1 AND locked_until IS NULL'),
		'10', "$edition: the other tasks are handed back, and keep their attempts");
	return;
}

# A handler that ignores a cancel keeps its key.  This is a rule of the worker, so one edition suffices.
sub test_keys
{
	my $database = 'go_plain';
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $becomes = sub { return wait_for($node, $_[0], $_[2], $_[1], $database) };
	my $output = '';

	$sql->(<<'SQL');
SELECT ruststream.subscribe('keyed', ruststream.create_queue('keyed', form => 'lease', partition_key => true),
	handler => NULL, lease => '3 s', workers_per_key => 2);
INSERT INTO keyed (id, partition_key, payload) SELECT i, 'a', '"nap"' FROM generate_series(1, 3) AS i;
SQL
	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE)} = ($node->host, $node->port, 'app', $database);
	my $worker = IPC::Run::start(
		[ @CASES, 3_600_000, 'keyed' ], '<', \undef, '>&', \$output,
		init => sub { chdir $directory or die $! },
		IPC::Run::timeout($PostgreSQL::Test::Utils::timeout_default));
	$worker->pump until $output =~ /^started 1$/m && $output =~ /^started 2$/m;
	$sql->(q{SELECT ruststream.cancel('keyed', 1)});
	$becomes->('SELECT locked_until IS NOT NULL FROM keyed WHERE id = 3', 't', 'a cancel frees a key in the server');
	$sql->(q{INSERT INTO keyed (id, partition_key, payload) VALUES (4, 'b', '"nap"')});
	$worker->pump until $output =~ /^started 4$/m && $output =~ /task 1 of keyed ignores its context/;
	unlike($output, qr/^started 3$/m, 'but the cancelled handler keeps the key in its worker');
	$becomes->(q{SELECT state FROM ruststream.status WHERE subscription = 'keyed'}, 'degraded', 'status shows it');
	$worker->signal('USR2');
	$becomes->('SELECT outcome FROM keyed WHERE id = 3', 'completed', 'the next task follows when it has returned');
	$worker->kill_kill;
	return;
}

my $source = source_dir() . '/examples/workers/go';
my @files = map { slurp_file($_) } glob("$source/*.*");
my @shown = slurp_file("$source/README.md") =~ /^```\w+\n(.*?)^```$/msg;
foreach my $code (grep { !/^SELECT/ } @shown)
{
	ok((grep { $_ eq $code } @files), 'the README shows the files of the example');
}
system_or_bail('cp', '-r', "$source/.", $directory);
ok(succeeds(@$_), "@$_") foreach [qw(go build -o worker .)], [qw(go vet .)], [ qw(sh -c), 'test -z "$(gofmt -l .)"' ];
test_worker($_) foreach sort keys %install;
test_cases();
test_dispatcher($_) foreach sort keys %install;
test_subscriptions($_) foreach sort keys %install;
test_attempts($_) foreach sort keys %install;
test_keys();

done_testing();
