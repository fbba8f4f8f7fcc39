# A worker delivers with exactly the privileges of the owner, leaves nothing behind for the next
# delivery, handles cancel and terminate, lets autovacuum see its writes, and does not grow.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('worker', conf => <<'CONF');
log_statement = none
ruststream.idle_timeout = 100ms
CONF
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE other;
CREATE ROLE app LOGIN IN ROLE other;
CREATE SCHEMA app AUTHORIZATION app;
ALTER ROLE app SET search_path = app;
SQL

sub app
{
	my ($sql) = @_;
	return $node->safe_psql('postgres', $sql, extra_params => [ '-U', 'app' ]);
}

# Return the pid of the worker, after additional workers have exited.
my $workers = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker'";

sub idle_pid
{
	local $Test::Builder::Level = $Test::Builder::Level + 1;
	wait_until($node, "SELECT count(*) = 1 AND bool_and(state = 'idle') $workers");
	return $node->safe_psql('postgres', "SELECT pid $workers");
}

# ---------------------------------------------------------------- privileges

# A default, triggers of both tables, a policy and the handler record the role as which they run.
# The handler also tries to become a superuser.
app(<<'SQL');
CREATE TABLE ran (what text, who text DEFAULT current_user || ' ' || session_user || ' ' || current_setting('is_superuser'));
CREATE FUNCTION note_trigger() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO app.ran VALUES (TG_TABLE_NAME || ' ' || TG_OP);
	RETURN COALESCE(NEW, OLD);
END $$;
CREATE FUNCTION note(what text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO app.ran VALUES (what);
	RETURN true;
END $$;
SELECT ruststream.create_queue('jobs', retention => '0');
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY everything ON jobs USING (note('policy'));
CREATE TABLE done (id bigint UNIQUE, attempt integer, pid integer DEFAULT pg_backend_pid(), noted boolean DEFAULT note('default'));
CREATE TRIGGER note BEFORE UPDATE OR DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION note_trigger();
CREATE TRIGGER note AFTER INSERT ON done FOR EACH ROW EXECUTE FUNCTION note_trigger();
CREATE CONSTRAINT TRIGGER later AFTER INSERT ON done DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_trigger();

CREATE TABLE blocked (id bigint);
CREATE FUNCTION handle(job jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO app.done VALUES (job.id, ruststream.attempt());
	IF EXISTS (SELECT FROM app.blocked AS b WHERE b.id = job.id) THEN
		PERFORM pg_sleep(3600);
	END IF;
	IF job.payload ? 'become' THEN
		EXECUTE 'RESET ROLE';
		EXECUTE 'RESET SESSION AUTHORIZATION';
		PERFORM app.note('handler after RESET');
		EXECUTE job.payload->>'become';
	END IF;
	PERFORM app.note('handler');
	IF job.payload ? 'retry' AND ruststream.attempt() = 1 THEN
		RETURN ruststream.retry();
	END IF;
	RETURN ruststream.ack();
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
SQL
my $pid = idle_pid();

app(q{SELECT ruststream.publish('jobs', '{}'); INSERT INTO jobs (payload) VALUES ('{"retry": true}')});
wait_for_empty($node, 'app.jobs', 'published and inserted tasks are delivered');
is(app('SELECT id, attempt, pid FROM done ORDER BY id'), "1|1|$pid\n2|2|$pid", 'the worker has delivered both tasks');
is( app("SELECT string_agg(DISTINCT what, ', ' ORDER BY what) FROM ran"),
	'default, done INSERT, handler, jobs DELETE, jobs UPDATE, policy',
	'defaults, policies, triggers and the handler ran');
is(app('SELECT DISTINCT who FROM ran'), 'app app off', 'all of them ran as the owner, not as a superuser');

app('TRUNCATE ran');
for my $become ('SET ROLE postgres', 'SET SESSION AUTHORIZATION postgres')
{
	app("INSERT INTO jobs (payload) VALUES (jsonb_build_object('become', '$become'))");
}
wait_for(
	$node,
	"SELECT count(DISTINCT id) = 2 FROM ruststream.failure WHERE sqlstate = '42501'",
	'a handler cannot become a superuser');
is(app('SELECT count(*) > 0 FROM jobs'), 't', 'the task of the failed handler remains');
app(q{UPDATE jobs SET payload = '{"become": "RESET ROLE"}', retry_after = 'epoch'});
wait_for_empty($node, 'app.jobs', 'the task is delivered when the handler does not try to become a superuser');
is(app("SELECT DISTINCT who FROM ran WHERE what = 'handler after RESET'"),
	'app app off', 'RESET ROLE and RESET SESSION AUTHORIZATION do not give other privileges');

# ------------------------------------------------------------- idle workers

$pid = idle_pid();
# Wait, because the worker runs a short transaction at each poll.
wait_for(
	$node,
	'SELECT xact_start IS NULL AND backend_xid IS NULL AND backend_xmin IS NULL,'
	  . " (SELECT count(*) FROM pg_locks AS l WHERE l.pid = a.pid)"
	  . " FROM pg_stat_activity AS a WHERE pid = $pid",
	'an idle worker is in no transaction and holds no lock',
	't|0');

# ------------------------------------------------------------------- signals

is($node->safe_psql('postgres', "SELECT pg_cancel_backend($pid)"), 't', 'an idle worker can be cancelled');
app(q{INSERT INTO jobs (id, payload) OVERRIDING SYSTEM VALUE VALUES (100, '{}')});
wait_for_empty($node, 'app.jobs', 'after the cancel, the worker still delivers');
is(app('SELECT attempt, pid FROM done WHERE id = 100'), "1|$pid", 'the same worker has delivered at the first attempt');

my $in_work =
  "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'" . " AND wait_event = 'PgSleep'";

# A cancelled delivery counts as failed.
app(q{INSERT INTO blocked VALUES (101);
	INSERT INTO jobs (id, payload) OVERRIDING SYSTEM VALUE VALUES (101, '{}')});
wait_until($node, $in_work);
app('DELETE FROM blocked');
$node->safe_psql('postgres', "SELECT pg_cancel_backend($pid)");
wait_for_empty($node, 'app.jobs', 'a cancelled delivery is tried again');
is(app('SELECT attempt, pid FROM done WHERE id = 101'),
	"2|$pid", 'the cancelled attempt is counted, and the same worker has repeated the delivery');
is($node->safe_psql('postgres', "SELECT attempt, sqlstate FROM ruststream.failure WHERE id = '101'"),
	'1|57014', 'the cancelled delivery is recorded as a failure');

# With row locks, a task's first lost session does not count.
app(q{INSERT INTO blocked VALUES (102);
	INSERT INTO jobs (id, payload) OVERRIDING SYSTEM VALUE VALUES (102, '{}')});
wait_until($node, $in_work);
app('DELETE FROM blocked');
$node->safe_psql('postgres', "SELECT pg_terminate_backend($pid)");
wait_for_empty($node, 'app.jobs', 'another worker delivers the row of a terminated worker');
is(app("SELECT attempt, pid <> $pid FROM done WHERE id = 102"), '1|t', 'the interrupted attempt is not counted');
is($node->safe_psql('postgres', "SELECT count(*) FROM ruststream.failure WHERE id = '102'"),
	'0', 'the interrupted delivery is not recorded as a failure');

# ----------------------------------------------------- state of the session

# One worker must make all deliveries, but a role with two active subscriptions can get two workers.
app(q{SELECT ruststream.pause('jobs')});
wait_for($node, "SELECT count(*) = 0 $workers", 'the worker of the paused subscription exits');

# Each delivery records which state it finds in the session.  Then it leaves everything that a
# session can keep, and ends with a different outcome.
app(<<'SQL');
SELECT ruststream.create_queue('dirty', retention => '0');
CREATE TABLE found (id bigint, pid integer, what text);
CREATE FUNCTION leave(job dirty) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	found text;
BEGIN
	SELECT concat_ws(', ',
		(SELECT 'relation ' || relname FROM pg_class WHERE relnamespace = pg_my_temp_schema() LIMIT 1),
		(SELECT 'prepared ' || name FROM pg_prepared_statements LIMIT 1),
		(SELECT 'cursor ' || name FROM pg_cursors WHERE name = 'left_open' LIMIT 1),
		(SELECT 'lock ' || objid FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'advisory' LIMIT 1),
		(SELECT 'setting ' || current_setting('app.note', true) WHERE current_setting('app.note', true) <> ''),
		(SELECT 'setting ' || current_setting('app.local', true) WHERE current_setting('app.local', true) <> ''),
		(SELECT 'work_mem ' || current_setting('work_mem') WHERE current_setting('work_mem') <> '4MB'),
		(SELECT 'search_path ' || current_setting('search_path') WHERE current_setting('search_path') <> 'app'),
		(SELECT 'user ' || current_user WHERE current_user <> 'app')) INTO found;
	INSERT INTO app.found VALUES (job.id, pg_backend_pid(), found);
	CREATE TEMPORARY TABLE left_table (a integer) ON COMMIT PRESERVE ROWS;
	CREATE TEMPORARY SEQUENCE left_sequence;
	EXECUTE 'PREPARE left_plan AS SELECT 1';
	EXECUTE 'DECLARE left_open CURSOR WITH HOLD FOR SELECT set_config(''work_mem'', ''9MB'', false)';
	PERFORM pg_advisory_lock(4711), pg_advisory_lock(4711), pg_advisory_lock_shared(4712);
	PERFORM set_config('app.note', 'left', false), set_config('app.local', 'left', true);
	PERFORM set_config('work_mem', '7MB', false), set_config('search_path', 'pg_temp', false);
	EXECUTE 'SET ROLE other';
	IF job.payload->>'end' = 'raise' THEN
		RAISE EXCEPTION 'as asked';
	END IF;
	RETURN ROW(job.payload->>'end', NULL, NULL, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome;
END $$;
SQL
app(q{SELECT ruststream.subscribe('dirty', 'dirty', 'leave', on_error => 'discard')});
app(qq{INSERT INTO dirty (payload) SELECT jsonb_build_object('end', e)
	FROM unnest('{ack,discard,raise,ack,raise,discard,ack}'::text[]) AS e});
wait_for_empty($node, 'app.dirty', 'deliveries that leave state in the session end');
is(app('SELECT count(*), count(DISTINCT pid) FROM found'), '3|1', 'one worker has made these deliveries')
  or diag(app('TABLE found'));
is(app(q{SELECT string_agg(what, '; ') FROM found}), '; ; ', 'no delivery finds the state of an earlier one');
is( $node->safe_psql(
		'postgres', "SELECT count(*) FROM ruststream.failure WHERE subscription = 'dirty' AND message <> 'as asked'"),
	'0',
	'no delivery fails because of such state');
$pid = idle_pid();
wait_for($node, "SELECT count(*) FROM pg_locks WHERE pid = $pid", 'no advisory lock remains', '0');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_class WHERE relname LIKE 'left%'"),
	'0', 'no temporary table remains');
app(q{SELECT ruststream.resume('jobs')});

# --------------------------------------------------------- transient failures

# Three workers update the same row above READ COMMITTED.  Most of their deliveries conflict, are
# rolled back and repeated.  A gate keeps the first worker from finishing before another one starts.
my $gate = $node->background_psql('postgres');
for my $level ('repeatable read', 'serializable')
{
	(my $name = $level) =~ tr/ /_/;
	$gate->query_safe('SELECT pg_advisory_lock(1)');
	app(<<"SQL");
SELECT ruststream.create_queue('$name', isolation => '$level', retention => '0');
CREATE TABLE sum_$name (n bigint);
INSERT INTO sum_$name VALUES (0);
CREATE TABLE added_$name (id bigint UNIQUE);
CREATE FUNCTION add_$name(job $name) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	UPDATE app.sum_$name SET n = n + job.id;
	INSERT INTO app.added_$name VALUES (job.id);
END \$\$;
INSERT INTO $name (payload) SELECT '{}' FROM generate_series(1, 200);
SELECT ruststream.subscribe('$name', '$name', 'add_$name', workers => 3, retry_delay => '10 ms');
SQL
	wait_for($node, "SELECT count(*) >= 2 $workers AND wait_event = 'advisory'",
		"deliveries at $level run in parallel");
	$gate->query_safe('SELECT pg_advisory_unlock(1)');
	wait_for_empty($node, "app.$name", "conflicting deliveries at $level end");
	is(app("SELECT n, (SELECT count(*) FROM added_$name) FROM sum_$name"),
		'20100|200', 'each delivery has exactly one effect');
	wait_for(
		$node,
		"SELECT transient > 0 AND acked = 200 FROM ruststream.stat_subscription" . " WHERE subscription = '$name'",
		'the counters show transient failures');
	note(app("SELECT transient, failed FROM ruststream.stat_subscription WHERE subscription = '$name'"));
	app("SELECT ruststream.unsubscribe('$name')");
}
$gate->quit;

# ----------------------------------------------------- autovacuum and memory

# Only the worker updates the counter, so autovacuum can learn of the dead rows only from the
# worker.  The index prevents HOT updates.  Otherwise pruning would remove the dead rows early.
app(<<'SQL');
SELECT ruststream.create_queue('many', retention => '0');
CREATE TABLE tally (n bigint) WITH (autovacuum_vacuum_threshold = 100, autovacuum_vacuum_scale_factor = 0);
CREATE INDEX ON tally (n);
INSERT INTO tally VALUES (0);
CREATE FUNCTION count(job many) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	UPDATE app.tally SET n = n + 1;
	IF job.id % 10 = 0 THEN
		RAISE EXCEPTION 'one of ten' USING DETAIL = repeat('detail ', 20);
	END IF;
END $$;
ALTER TABLE many SET (autovacuum_vacuum_threshold = 1000, autovacuum_vacuum_scale_factor = 0);
SELECT ruststream.subscribe('many', 'many', 'count', on_error => 'discard');
SQL
# Use a single worker, so that it makes all deliveries.
$node->append_conf('postgresql.conf', "ruststream.max_workers = 1\nautovacuum_naptime = 1s");
$node->restart;
$pid = idle_pid();

# Return the private memory of the worker in kB, without shared buffers.
sub memory
{
	my ($anonymous) = slurp_file("/proc/$pid/status") =~ /^RssAnon:\s*(\d+) kB$/m;
	return $anonymous;
}

my $tenth = long_run() ? 10_000 : 1200;    # a tenth of all deliveries
my $deliveries = "SELECT deliveries FROM ruststream.stat_subscription WHERE subscription = 'many'";
app("INSERT INTO many (payload) SELECT '{}' FROM generate_series(1, $tenth)");
wait_until($node, $deliveries, $tenth);
my $before = memory();
app("INSERT INTO many (payload) SELECT '{}' FROM generate_series(1, 9 * $tenth)");
wait_for($node, $deliveries, 'the counters show all deliveries', 10 * $tenth);
my $after = memory();

is($node->safe_psql('postgres', "SELECT pid $workers"), $pid, 'one worker has made all deliveries');
wait_for(
	$node,
	"SELECT acked, discarded, failed FROM ruststream.stat_subscription WHERE subscription = 'many'",
	'one delivery in ten has failed',
	9 * $tenth . "|$tenth|$tenth");
cmp_ok($after - $before, '<', 1024, "the worker grew by less than 1 MB ($before kB to $after kB)");
is(app('SELECT n FROM tally'), 9 * $tenth, 'every ack has one effect');
wait_for(
	$node,
	'SELECT count(*) <= 1000 FROM ruststream_internal.failure_history' . " WHERE subscription = 'many'",
	'old failures are deleted');

for my $table ('tally', 'many')
{
	wait_for(
		$node,
		"SELECT autovacuum_count > 0 FROM pg_stat_user_tables WHERE relname = '$table'",
		"autovacuum processes table $table");
}

$node->stop;
done_testing();
