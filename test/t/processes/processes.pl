# The launcher, the supervisor and the workers start, hold nothing while idle, handle signals,
# restart after they have ended, and exit when they are told to.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# Ignore template1, because each new launcher starts a short-lived supervisor there.
my $ours = "(backend_type = 'ruststream launcher' OR backend_type LIKE 'ruststream %' AND datname = 'postgres')";

# Return a query that checks whether this number of workers is idle.
sub workers
{
	my ($count, $role) = @_;
	return
		"SELECT count(*) = $count FROM pg_stat_activity"
	  . " WHERE backend_type = 'ruststream worker' AND state = 'idle' AND wait_event_type = 'Extension'"
	  . (defined $role ? " AND usename = '$role'" : '');
}

# ----------------------------------------------------------------- the start

my $node = new_node('processes', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
ruststream.idle_timeout = 100ms
CONF

$node->safe_psql('postgres', <<'SQL');
CREATE TABLE done (id bigint UNIQUE, pid int DEFAULT pg_backend_pid());
SELECT ruststream.create_queue('jobs', retention => '0');
-- inserts the id, but waits while another session holds the gate's lock
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO done (id) VALUES (job.id);
	IF job.payload ? 'gate' THEN
		PERFORM pg_advisory_xact_lock_shared((job.payload->>'gate')::int);
	END IF;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
SQL

wait_for($node, workers(1), 'the worker of a new subscription is idle');
is( $node->safe_psql(
		'postgres',
		"SELECT string_agg(application_name, ', ' ORDER BY application_name)" . " FROM pg_stat_activity WHERE $ours"),
	'ruststream launcher, ruststream supervisor: postgres, ruststream: jobs',
	'the application names show the database or subscription');

# ------------------------------------------------------------- idle processes

# Wait, because the worker runs a short transaction at each poll.
wait_for(
	$node,
	"SELECT count(*) FROM pg_stat_activity WHERE $ours"
	  . " AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL OR xact_start IS NOT NULL)",
	'idle processes are in no transaction',
	'0');
wait_for(
	$node,
	"SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE $ours",
	'idle processes hold no locks', '0');

# ------------------------------------------------------------------- signals

sub pids
{
	return $node->safe_psql('postgres',
		"SELECT string_agg(pid::text, ' ' ORDER BY pid) FROM pg_stat_activity WHERE $ours");
}

my $before = pids();
$node->safe_psql('postgres', "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE $ours");
$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_for_empty($node, 'jobs', 'after a cancel, rows are delivered');
is(pids(), $before, 'a cancel does not end idle processes');

for my $kind ('worker', 'supervisor', 'launcher')
{
	my $others = "SELECT string_agg(pid::text, ' ' ORDER BY pid) FROM pg_stat_activity"
	  . " WHERE $ours AND backend_type <> 'ruststream $kind'";
	my $stay = $node->safe_psql('postgres', $others);
	my $old = $node->safe_psql('postgres',
		"SELECT string_agg(pid::text, ',') FROM pg_stat_activity WHERE $ours AND backend_type = 'ruststream $kind'");
	my $count = scalar(my @all = split /,/, $old);

	$node->safe_psql('postgres', "SELECT pg_terminate_backend(pid, 10000) FROM unnest('{$old}'::int[]) pid");
	wait_for(
		$node,
		"SELECT count(*) = $count FROM pg_stat_activity WHERE $ours AND backend_type = 'ruststream $kind'"
		  . " AND state = 'idle' AND pid NOT IN ($old)",
		"a terminated $kind is started again");
	is($node->safe_psql('postgres', $others), $stay, "terminating the $kind does not affect other processes");
	$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
	wait_for_empty($node, 'jobs', "rows are delivered after the $kind was terminated");
}

# A new launcher finds the workers that it did not start, and knows that they are busy.
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 2)");
my $gate = $node->background_psql('postgres');
my $in_work = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND wait_event = 'advisory'";
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) SELECT '{"gate": 1}' FROM generate_series(1, 3)));
wait_for(
	$node,
	"SELECT count(*) = 2 $in_work",
	'a second worker starts when the first is busy, up to the limit of the subscription');
$node->safe_psql('postgres',
	"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE backend_type = 'ruststream launcher'");
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 3)");
wait_for($node, "SELECT count(*) = 3 $in_work", 'a new launcher starts a third worker');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for_empty($node, 'jobs', 'all rows are delivered');
wait_for($node, workers(1), 'afterwards, all workers except one exit');
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 2)");

# ------------------------------------------------------------------ stopping

$node->safe_psql('postgres', "SELECT ruststream.pause('jobs')");
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'",
	'the workers of a paused subscription exit');
# Waiting for a lock resets the supervisor's latch.  It must still notice a change that was
# committed while it waited, and that its snapshot does not show.
my $locker = $node->background_psql('postgres');
$locker->query_safe('BEGIN; LOCK TABLE ruststream_internal.subscription IN ACCESS EXCLUSIVE MODE');
$node->reload;
wait_until($node, "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE backend_type = 'ruststream supervisor'");
$locker->query_safe("SELECT ruststream.resume('jobs'); COMMIT");
wait_for($node, workers(1), 'the supervisor notices the change, and starts a worker');
$locker->quit;

# An orderly stop waits for the running delivery.
$in_work = "SELECT count(*) = 1 $in_work";
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) VALUES ('{"gate": 1}')));
wait_until($node, $in_work);
$node->append_conf('postgresql.conf', 'ruststream.workers = off');
$node->reload;
wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'",
	'with ruststream.workers = off, idle workers exit and the busy one continues');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for(
	$node,
	"SELECT NOT EXISTS (SELECT FROM jobs)"
	  . " AND count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'",
	'the busy worker finishes its delivery and exits');
$node->append_conf('postgresql.conf', 'ruststream.workers = on');
$node->reload;
wait_for($node, workers(1), 'with ruststream.workers = on, a worker starts again');

# ------------------------------------------------------ interrupted deliveries

$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) VALUES ('{"gate": 1}')));
wait_until($node, $in_work);
is( $node->safe_psql(
		'postgres', "SELECT w.subscription, w.id = j.id::text, w.attempt FROM ruststream.running_delivery w, jobs j"),
	'jobs|t|1',
	'running_delivery shows it');
$node->safe_psql('postgres',
		"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
	  . " WHERE backend_type = 'ruststream worker' AND wait_event = 'advisory'");
wait_for($node, $in_work, 'after its worker was terminated, another worker takes the row');
is($node->safe_psql('postgres', 'SELECT attempt FROM jobs'), '1', 'the interrupted attempt is not counted');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for_empty($node, 'jobs', 'the other worker delivers the row');

# After kill -9 of a worker, the server restarts and logs the row.  The row is delivered again.
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) VALUES ('{"gate": 1}')));
wait_until($node, $in_work);
my $id = $node->safe_psql('postgres', 'SELECT id FROM jobs');
my $victim = $node->safe_psql('postgres',
	"SELECT pid FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND wait_event = 'advisory'");
my $offset = -s $node->logfile;
ok(kill('KILL', $victim), 'kill -9 of the worker');
$node->wait_for_log(
	qr/the server crashed while ruststream was delivering row $id of public\.jobs for subscription "jobs"/, $offset);
$node->wait_for_log(qr/ruststream starts again in \d+ ms, after 1 crash of the server/, $offset);
wait_for_empty($node, 'jobs', 'the row is delivered after the restart');
is($node->safe_psql('postgres', "SELECT count(*) FROM done WHERE id = $id"), '1', 'the row has one effect');
eval { $gate->quit };

# Stop the whole server without a checkpoint.
$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
$node->stop('immediate');
$node->start;
wait_for_empty($node, 'jobs', 'rows are delivered after a restart of the server');

# --------------------------------------------------------- broken subscriptions

$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('brittle', retention => '0');
CREATE FUNCTION brittle_handler(job brittle) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('brittle', 'brittle', 'brittle_handler');
SQL
$node->safe_psql('postgres', 'DROP FUNCTION brittle_handler(brittle)');
$node->safe_psql('postgres', "INSERT INTO brittle (payload) VALUES ('{}')");
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation LIKE '%brittle_handler%' FROM ruststream.status WHERE subscription = 'brittle'",
	'if its handler is dropped, the subscription is broken, and status names the handler');
is($node->safe_psql('postgres', "SELECT state FROM ruststream.status WHERE subscription = 'jobs'"),
	'ok', 'the other subscription still runs');
$node->safe_psql('postgres', q(CREATE FUNCTION brittle_handler(job brittle) RETURNS void LANGUAGE sql AS ''));
wait_for_empty($node, 'brittle', 'the subscription resumes when the handler exists again');
wait_for(
	$node,
	"SELECT state = 'ok' FROM ruststream.status WHERE subscription = 'brittle'",
	'status shows that it runs again');
$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('brittle')");

# The owner loses its CONNECT privilege.
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE clerk LOGIN;
GRANT CREATE ON SCHEMA public TO clerk;
SET SESSION AUTHORIZATION clerk;
SELECT ruststream.create_queue('letters', retention => '0');
CREATE FUNCTION letters_handler(letter letters) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('letters', 'letters', 'letters_handler');
SQL
wait_for($node, workers(1, 'clerk'), 'the worker is connected as the owner of the subscription');
$node->safe_psql('postgres', 'REVOKE CONNECT ON DATABASE postgres FROM PUBLIC');
$node->safe_psql('postgres', "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'clerk'");
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation = 'role \"clerk\" lacks the CONNECT privilege on this database'"
	  . " FROM ruststream.status WHERE subscription = 'letters'",
	'status shows that the owner may not connect');
$node->safe_psql('postgres', 'GRANT CONNECT ON DATABASE postgres TO PUBLIC');
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('letters', workers => 1)");
wait_for($node, workers(1, 'clerk'), 'the subscription is served again when the owner may connect');

# -------------------------------------------------------------------- shutdown

ok($node->stop('fast', fail_ok => 1), 'a fast shutdown ends all processes');

# --------------------------------------------------------------- too few slots

# There are two roles, but only one worker can run.  First ruststream.max_workers is the limit, and
# then max_worker_processes.  (The launcher, the launcher of logical replication, and a worker or a
# supervisor use three processes.)
my $small = new_node('small', conf => "ruststream.max_workers = 1");
$small->safe_psql('postgres', <<'SQL');
CREATE ROLE first LOGIN;
CREATE ROLE second LOGIN;
GRANT CREATE ON SCHEMA public TO first, second;
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS
	'SELECT pg_advisory_xact_lock_shared(1) WHERE task ? $$gate$$';
SET SESSION AUTHORIZATION first;
SELECT ruststream.create_queue('first', retention => '0');
SELECT ruststream.subscribe('first', 'first', 'handle');
SET SESSION AUTHORIZATION second;
SELECT ruststream.create_queue('second', retention => '0');
SELECT ruststream.subscribe('second', 'second', 'handle');
SELECT ruststream.create_queue('empty', retention => '0');
SELECT ruststream.subscribe('empty', 'empty', 'handle');
SQL

# A role gives up its worker while its table is locked.  Its task must not wait for the next poll,
# which such a role makes only after 60 seconds.
$locker = $small->background_psql('postgres');
my $due = $small->safe_psql('postgres',
	"INSERT INTO first (payload, retry_after) VALUES ('{}', clock_timestamp() + '1 s') RETURNING retry_after");
$locker->query_safe('BEGIN; LOCK TABLE first');
wait_until($small, "SELECT clock_timestamp() > timestamptz '$due' + '0.5 s'");
$small->safe_psql('postgres', "INSERT INTO second (payload) VALUES ('{}')");
wait_for_empty($small, 'second', 'another role gets the only worker');
$locker->quit;
{
	local $PostgreSQL::Test::Utils::timeout_default = 45;    # Give up before that poll.
	wait_for_empty($small, 'first', 'the role gets a worker again after the table is unlocked, without a poll');
}

for my $limit ('max_workers', 'max_worker_processes')
{
	my $blocker = $small->background_psql('postgres');

	$blocker->query_safe('SELECT pg_advisory_lock(1)');
	$small->safe_psql('postgres', q(INSERT INTO first (payload) VALUES ('{"gate": 1}')));
	wait_until($small, "SELECT count(*) = 1 FROM pg_stat_activity WHERE usename = 'first' AND wait_event = 'advisory'");
	$small->safe_psql('postgres', "INSERT INTO second (payload) VALUES ('{}')");
	wait_for(
		$small,
		"SELECT state = 'no_slot' FROM ruststream.status WHERE subscription = 'second'",
		"$limit: status shows that a subscription waits for a worker slot");
	is($small->safe_psql('postgres', "SELECT state FROM ruststream.status WHERE subscription = 'empty'"),
		'ok', "$limit: a subscription of the same role that has no tasks does not wait");
	$blocker->query_safe('SELECT pg_advisory_unlock(1)');
	wait_for_empty($small, 'second', "$limit: the waiting subscription is served after the running delivery");
	wait_for(
		$small,
		"SELECT state = 'ok' FROM ruststream.status WHERE subscription = 'second'",
		"$limit: status shows no waiting subscription any more");
	$blocker->quit;
	$small->stop;
	$small->append_conf('postgresql.conf', "ruststream.max_workers = 8\nmax_worker_processes = 3");
	$small->start;
}
$small->stop;

# -------------------------------------------------------------- not preloaded

my $plain = new_node('plain', preload => 0, keep_sessions => 0);
$plain->safe_psql('postgres', <<'SQL');
CREATE TABLE done (id bigint UNIQUE);
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE sql AS 'INSERT INTO done VALUES (job.id)';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
INSERT INTO jobs (payload) VALUES ('{}'), ('{}');
CALL ruststream.drain('jobs');
SQL
is($plain->safe_psql('postgres', 'SELECT count(*) FROM done'), '2', 'without preloading, inserting and draining work');
is($plain->safe_psql('postgres', 'SELECT count(*) FROM ruststream.stat_worker'),
	'0', 'without preloading, stat_worker shows no workers');
is( $plain->safe_psql('postgres', 'SELECT state, healthy, explanation FROM ruststream.status'),
	'unserved|f|add ruststream to shared_preload_libraries',
	'without preloading, status says so');
is($plain->safe_psql('postgres', "LOAD 'ruststream'; SHOW ruststream.max_workers"),
	'16', 'without preloading, the settings exist');

$plain->safe_psql('postgres', <<'SQL');
CREATE FUNCTION ignore(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease', retention => '0'), 'ignore', workers => 0);
SELECT ruststream.subscribe('limited', ruststream.create_queue('limited', retention => '0'), 'ignore', workers => 0, rate_limit => 1);
SELECT ruststream.subscribe('keyed', ruststream.create_queue('keyed', partition_key => true), NULL, fair => true, rate_limit_per_key => 1);
SELECT ruststream.publish('limited', '{}');
SQL
foreach my $case (
	[ "CALL ruststream.drain('leased')", 'nothing extends its leases' ],
	[ "CALL ruststream.drain('limited')", 'cannot enforce its rate_limit' ],
	[ "SELECT ruststream.claim('limited')", 'cannot enforce its rate_limit' ],
	[ "SELECT ruststream.claim('keyed')", 'cannot enforce its rate_limit_per_key' ],
	[ "SELECT ruststream.cancel('ruststream.schedule', 'nightly')", 'cannot be cancelled on this server' ])
{
	my ($statement, $message) = @$case;
	like(
		($plain->psql('postgres', $statement))[2],
		qr/ERROR: .*$message.*HINT:  Add ruststream to shared_preload_libraries/s,
		"without preloading, $statement is refused");
}

$plain->safe_psql('postgres', <<'SQL');
CREATE EXTENSION ruststream_derive;
CREATE FUNCTION follow(ids bigint[]) RETURNS void LANGUAGE sql SET lock_timeout = 0 AS 'SELECT pg_advisory_xact_lock(1)';
SELECT ruststream.on_change('done', 'follow', key => '{id}');
SQL
like(
	($plain->psql('postgres', "CALL ruststream.wait_for('follow', '1 min')"))[2],
	qr/no worker can serve.*shared_preload_libraries/s,
	'without preloading, wait_for says so before its timeout');
my ($holder, $drainer) = map { $plain->open_session('postgres') } 1 .. 2;
$holder->do('SELECT pg_advisory_lock(1)');
$drainer->do("CALL ruststream.drain('follow')", { pg_async => PG_ASYNC });
wait_until($plain, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted)");
like(
	($plain->psql('postgres', "CALL ruststream.wait_for('follow', '500 ms')"))[2],
	qr/has not handled all changes/,
	'but it waits while another session delivers');
$holder->disconnect;
$drainer->pg_result;
$drainer->disconnect;
$plain->safe_psql('postgres', 'DROP EXTENSION ruststream CASCADE');
$plain->stop;

done_testing();
