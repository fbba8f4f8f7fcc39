# Workers on demand.  The workers of a role serve all of its subscriptions, start when they are
# needed, exit when they are not, and never exceed a limit.  Each poll interval is an hour, so
# nothing here is found by polling.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes qw(usleep);

my $workers = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker'";

# ------------------------------------------------------- many idle subscriptions

my $node = new_node('pool', conf => "max_worker_processes = 8\nruststream.idle_timeout = 1s");
$node->safe_psql('postgres', <<'SQL');
CREATE TABLE done (queue text, id bigint, UNIQUE (queue, id));
CREATE FUNCTION handle(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	-- deliveries of a subscription with workers => 1 never overlap
	IF NOT pg_try_advisory_xact_lock(hashtext(delivery.subscription)) THEN
		RAISE EXCEPTION 'overlap';
	END IF;
	INSERT INTO done VALUES (delivery.queue::text, delivery.id::bigint);
	IF task ? 'gate' THEN
		PERFORM pg_advisory_xact_lock_shared((task ->> 'gate')::bigint);
	END IF;
END $$;
SQL
my $count = long_run() ? 100 : 30;
$node->safe_psql('postgres', <<"SQL");
DO \$\$
BEGIN
	FOR i IN 1 .. $count LOOP
		PERFORM ruststream.create_queue('q' || i, retention => '0');
		PERFORM ruststream.subscribe('s' || i, 'q' || i, 'handle(jsonb, ruststream.delivery)', poll_interval => '1 h');
	END LOOP;
END \$\$;
SQL

sub publish_everywhere
{
	my ($tasks) = @_;
	$node->safe_psql('postgres', <<"SQL");
DO \$\$
BEGIN
	FOR i IN 1 .. $count LOOP
		EXECUTE format('INSERT INTO q%s (payload) SELECT ''{}'' FROM generate_series(1, $tasks)', i);
	END LOOP;
END \$\$;
SQL
}
publish_everywhere(20);
wait_for($node, 'SELECT count(*) FROM done', "$count subscriptions of one role are served", $count * 20);
cmp_ok($node->safe_psql('postgres', 'SHOW ruststream.max_workers'),
	'<', 8, 'fewer than 8 workers have delivered the tasks');
wait_for($node, "SELECT count(*) $workers", 'one worker remains', '1');
# While autovacuum truncates a queue, status shows it as locked.
wait_for(
	$node,
	"SELECT string_agg(DISTINCT state, ', ') FROM ruststream.status",
	'no subscription waits for a slot', 'ok');
wait_for(
	$node,
	"SELECT count(*) $workers AND (xact_start IS NOT NULL OR backend_xmin IS NOT NULL)",
	'the remaining worker is in no transaction', '0');
wait_for($node, "SELECT count(*) FROM pg_locks WHERE pid IN (SELECT pid $workers)", 'it holds no locks', '0');

# --------------------------------------------------------------------- busy workers

my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', q(INSERT INTO q1 (payload) VALUES ('{"gate": 1}')));
wait_until($node, "SELECT count(*) = 1 $workers AND wait_event = 'advisory'");
$node->safe_psql('postgres', q(INSERT INTO q2 (id, payload) OVERRIDING SYSTEM VALUE VALUES (1000, '{}')));
wait_for(
	$node,
	"SELECT count(*) FROM done WHERE queue = 'q2' AND id = 1000",
	'another worker serves the other subscriptions', '1');

# A delayed row is due while all workers are busy.
my $most = 3;    # one role's share of the four workers
$node->safe_psql('postgres', "INSERT INTO q$_ (payload) VALUES ('{\"gate\": 1}')") for 3 .. $most;
wait_until($node, "SELECT count(*) $workers AND wait_event = 'advisory'", $most - 1);
$node->safe_psql('postgres',
	q(INSERT INTO q25 (id, payload, retry_after) OVERRIDING SYSTEM VALUE VALUES (1000, '{}', clock_timestamp() + '1 s'))
);
wait_for(
	$node,
	"SELECT count(*) FROM done WHERE queue = 'q25' AND id = 1000",
	'a delayed row is delivered when it is due', '1');

# The limit of a subscription applies, regardless of the number of workers.
$node->safe_psql('postgres',
	q(INSERT INTO q1 (id, payload) OVERRIDING SYSTEM VALUE SELECT 2000 + i, '{}' FROM generate_series(1, 100) AS i));
$node->safe_psql('postgres', q(INSERT INTO q2 (id, payload) OVERRIDING SYSTEM VALUE VALUES (2000, '{}')));
wait_for($node, "SELECT count(*) FROM done WHERE queue = 'q2' AND id = 2000", 'other subscriptions are served', '1');
is($node->safe_psql('postgres', "SELECT count(*) FROM done WHERE queue = 'q1' AND id > 2000"),
	'0', 'a subscription with workers => 1 has one delivery at a time');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for_empty($node, 'q1', 'the next delivery begins when the first one has ended');

# More tables are locked than there are workers.  The workers must serve other subscriptions.
# Their rows come due only after the tables are locked.
my $locked = join ', ', map { "q$_" } 1 .. $most + 1;
my $due = $node->safe_psql('postgres', "SELECT clock_timestamp() + '1 s'");
$gate->query_safe("INSERT INTO q$_ (payload, retry_after) VALUES ('{}', '$due')") for 1 .. $most + 1;
$gate->query_safe("BEGIN; LOCK TABLE $locked");
wait_until($node, "SELECT clock_timestamp() > timestamptz '$due' + '0.5 s'");
$node->safe_psql('postgres', q(INSERT INTO q9 (id, payload) OVERRIDING SYSTEM VALUE VALUES (3000, '{}')));
wait_for($node, "SELECT count(*) FROM done WHERE queue = 'q9' AND id = 3000", 'no worker waits for a locked table',
	'1');
$gate->query_safe('COMMIT');
wait_for_empty($node, "q$_", 'deliveries resume when the table is unlocked') for 1 .. $most + 1;
is($node->safe_psql('postgres', "SELECT count(*) FROM ruststream.failure"), '0', 'no deliveries have overlapped');

# Two workers are idle.  One of them knows when the next row is due, and then becomes busy.
my $idle = "SELECT count(*) > 1 AND bool_and(state = 'idle') $workers";
$node->append_conf('postgresql.conf', 'ruststream.idle_timeout = 1h');
$node->reload;
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', "INSERT INTO q$_ (payload) VALUES ('{\"gate\": 1}')") for 1 .. 2;
wait_until($node, "SELECT count(*) $workers AND wait_event = 'advisory'", '2');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_until($node, $idle);
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres',
	q(INSERT INTO q25 (id, payload, retry_after) OVERRIDING SYSTEM VALUE VALUES (1001, '{}', clock_timestamp() + '2 s'))
);
wait_for($node, $idle, 'both workers wait for the delayed row');
$node->safe_psql('postgres', q(INSERT INTO q1 (payload) VALUES ('{"gate": 1}')));
wait_for(
	$node,
	"SELECT count(*) FROM done WHERE queue = 'q25' AND id = 1001",
	'the other worker delivers the delayed row', '1');
$gate->query_safe('SELECT pg_advisory_unlock(1)');

# A claim sees only rows of the key that it takes.  Its long delivery must not delay other keys.
$node->safe_psql('postgres', <<'SQL');
CREATE FUNCTION handle_key(task jsonb) RETURNS void LANGUAGE sql
	AS $$ SELECT pg_advisory_xact_lock_shared((task ->> 'gate')::bigint) $$;
SELECT ruststream.create_queue('keyed', partition_key => true, retention => '0');
SELECT ruststream.subscribe('keyed', 'keyed', 'handle_key', workers => 2, poll_interval => '1 h');
SQL
for my $case ([ 'comes due later', 1, "clock_timestamp() + '0.5 s'" ], [ 'stands behind many rows', 30, 'DEFAULT' ])
{
	my ($what, $rows, $retry_after) = @$case;

	wait_until($node, $idle);
	$gate->query_safe('SELECT pg_advisory_lock(1)');
	$node->safe_psql('postgres', <<"SQL");
BEGIN;
INSERT INTO keyed (partition_key, payload) SELECT 'slow', '{"gate": 1}' FROM generate_series(1, $rows);
INSERT INTO keyed (partition_key, payload, retry_after) VALUES ('quick', '{}', $retry_after);
COMMIT;
SQL
	wait_for(
		$node,
		"SELECT count(*) FROM keyed WHERE partition_key = 'quick'",
		"a key that $what starts during the delivery of another key", '0');
	$gate->query_safe('SELECT pg_advisory_unlock(1)');
	wait_until_empty($node, 'keyed');
}

# The same holds for rows without a partition key in the advisory lock form.
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('loose', form => 'advisory_lock', lock_key => 'loose-{id}', partition_key => true, retention => '0');
SELECT ruststream.subscribe('loose', 'loose', 'handle_key', workers => 2, poll_interval => '1 h');
INSERT INTO loose (payload, retry_after) VALUES ('{"gate": 1}', DEFAULT), ('{}', clock_timestamp() + '0.5 s');
SQL
wait_for($node, 'SELECT count(*) FROM loose', 'a delayed row starts while the key of another row is locked', '1');
$gate->quit;

# Polls that find no row do not keep a worker from exiting after idle_timeout, even if they are frequent.
$node->safe_psql('postgres',
	"SELECT ruststream.alter_subscription('s' || i, poll_interval => '20 ms') FROM generate_series(1, 20) AS i");
$node->append_conf('postgresql.conf', 'ruststream.idle_timeout = 1s');
$node->reload;
wait_for($node, "SELECT count(*) $workers", 'workers that only poll exit, except one', '1');
$node->safe_psql('postgres',
	"SELECT ruststream.alter_subscription('s' || i, poll_interval => '1 h') FROM generate_series(1, 20) AS i");

$node->append_conf('postgresql.conf', 'ruststream.idle_timeout = 0');
$node->restart;
$gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', "INSERT INTO q$_ (payload) VALUES ('{\"gate\": 1}')") for 1 .. 2;
wait_for(
	$node,
	"SELECT count(*) $workers AND wait_event = 'advisory'",
	'the pool also grows with idle_timeout = 0', '2');
$gate->quit;
wait_until_empty($node, "q$_") for 1 .. 2;
$node->append_conf('postgresql.conf', 'ruststream.idle_timeout = 1s');
$node->stop;

# --------------------------------------------------------------------- killed workers

$node->append_conf('postgresql.conf', "restart_after_crash = on\nruststream.crash_restart_delay = 10ms");
$node->start;
$node->safe_psql('postgres', 'TRUNCATE done');
publish_everywhere(50);
for my $kill (1 .. (long_run() ? 5 : 2))
{
	my $victim = '';
	poll_until($node, "SELECT count(*) > 0 OR (SELECT count(*) FROM done) = $count * 50 $workers AND state = 'active'")
	  or last;
	$victim = eval { $node->safe_psql('postgres', "SELECT pid $workers ORDER BY random() LIMIT 1") } // '';
	if ($victim =~ /^\d+$/)
	{
		kill 'KILL', $victim;
		# The old server answers queries until the postmaster has reaped the process.
		usleep(10_000) while kill 0, $victim;
	}
	poll_until($node, 'SELECT true');
	# The subscription's limit also holds after the supervisor has restarted or the subscription has changed.
	eval {
		$node->safe_psql('postgres',
			"SELECT ruststream.alter_subscription(name, retry_delay => '$kill s') FROM ruststream_internal.subscription;"
			  . " SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'ruststream supervisor'");
	};
}
ok(poll_until($node, 'SELECT count(*) FROM done', $count * 50), 'after several kills, each task has one effect');
is($node->safe_psql('postgres', "SELECT count(*) FROM ruststream.failure WHERE message = 'overlap'"),
	'0', 'no two deliveries of a subscription have overlapped');
$node->stop;

# ---------------------------------------------------------------------------- memory

# One worker serves more subscriptions than it keeps plans for.
my $single = new_node('single', conf => 'ruststream.max_workers = 1');
$single->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('jobs', groups => true, retention => '0');
CREATE TABLE memory (round int, engines int, bytes bigint);
CREATE FUNCTION measure(task jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO memory SELECT (task ->> 'round')::int, count(*) FILTER (WHERE name = 'ruststream engine'), sum(total_bytes)
	FROM pg_backend_memory_contexts HAVING task ? 'round'
$$;
SELECT ruststream.subscribe('g' || i, 'jobs', 'measure', poll_interval => '1 h') FROM generate_series(1, 300) AS i;
SQL
for my $round (1 .. (long_run() ? 3 : 2))
{
	$single->safe_psql('postgres',
		"SELECT ruststream.publish('jobs', '{}', group_name => 'g' || i) FROM generate_series(1, 300) AS i");
	wait_until_empty($single, 'jobs');
	$single->safe_psql('postgres', qq(SELECT ruststream.publish('jobs', '{"round": $round}', group_name => 'g1')));
	wait_until_empty($single, 'jobs');
}
is($single->safe_psql('postgres', 'SELECT max(engines) FROM memory'),
	'256', 'a worker keeps the plans of 256 subscriptions');
cmp_ok($single->safe_psql('postgres', 'SELECT max(bytes)::float / min(bytes) FROM memory'),
	'<', 1.3, 'its memory does not grow when it loads them again and again');

# The worker learns of a pause before the supervisor does.
$single->safe_psql('postgres', "SELECT ruststream.unsubscribe('g' || i) FROM generate_series(3, 300) AS i");
my ($supervisor) = backends_of($single, 'ruststream supervisor');
wait_until($single, "SELECT state = 'idle' $workers");
ok(stop_while_idle($single, $supervisor), 'the supervisor is stopped while it is idle');
$single->safe_psql('postgres',
	"SELECT ruststream.pause('g1'), ruststream.publish('jobs', '{}', group_name => 'g' || i) FROM generate_series(1, 2) AS i"
);
wait_until($single, "SELECT state = 'idle' AND (SELECT count(*) FROM jobs) = 1 $workers");
kill 'CONT', $supervisor;
$single->safe_psql('postgres', "SELECT ruststream.resume('g1')");
wait_for_empty($single, 'jobs', 'it delivers again after resume');

# A session has locked one partition of a queue, and the worker looks at another partition's row.
$single->safe_psql('postgres', <<'SQL');
CREATE TABLE parted (id int PRIMARY KEY, payload jsonb) PARTITION BY LIST (id);
CREATE TABLE part1 PARTITION OF parted FOR VALUES IN (1);
CREATE TABLE part2 PARTITION OF parted FOR VALUES IN (2);
SELECT ruststream.attach_queue('parted', id_column => 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('parted', 'parted', 'measure', poll_interval => '1 h');
INSERT INTO parted VALUES (2, '{}');
SQL
wait_until_empty($single, 'parted');
$gate = $single->background_psql('postgres');
$gate->query_safe('BEGIN; LOCK TABLE part1');
$single->safe_psql('postgres', "INSERT INTO parted VALUES (2, '{}')");
$single->safe_psql('postgres', "SELECT ruststream.publish('jobs', '{}', group_name => 'g1')");
wait_for_empty($single, 'jobs', 'the only worker does not wait for a locked partition');
$gate->quit;
wait_until_empty($single, 'parted');

# A session has locked an index of a queue, but not the table.
$gate = $single->background_psql('postgres');
$gate->query_safe('BEGIN; ALTER INDEX part1_pkey SET TABLESPACE pg_default');
$single->safe_psql('postgres', "INSERT INTO parted VALUES (2, '{}')");
for my $round (1 .. 2)
{
	$single->safe_psql('postgres', "SELECT ruststream.publish('jobs', '{}', group_name => 'g1')");
	wait_for_empty($single, 'jobs', 'the only worker does not wait for a locked index');
}
$gate->quit;
wait_for_empty($single, 'parted', 'deliveries resume when the index is unlocked');
$single->stop;

# ------------------------------------------------------------ more roles than workers

# Create a role with a schema, a queue and a subscription.
sub new_role
{
	my ($server, $role, $body, $database) = @_;

	$server->safe_psql($database // 'postgres', <<"SQL");
CREATE ROLE $role LOGIN;
CREATE SCHEMA $role AUTHORIZATION $role;
SET SESSION AUTHORIZATION $role;
SELECT ruststream.create_queue('$role.jobs', retention => '0');
CREATE FUNCTION $role.handle(task jsonb) RETURNS void LANGUAGE sql AS \$\$ $body \$\$;
SELECT ruststream.subscribe('$role', '$role.jobs', '$role.handle', poll_interval => '1 h');
INSERT INTO $role.jobs (payload) VALUES ('{}');
SQL
	return;
}

my $roles = new_node('roles', conf => 'ruststream.max_workers = 4');

# One worker's claim fails in a policy.  The other worker has already loaded the subscription.
new_role($roles, 'shaky', 'SELECT pg_advisory_xact_lock_shared(1)');
wait_until_empty($roles, 'shaky.jobs');
$gate = $roles->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
$roles->safe_psql('postgres', <<'SQL');
SET SESSION AUTHORIZATION shaky;
CREATE SEQUENCE shaky.divisor MINVALUE 0 START 1;
CREATE POLICY divide ON shaky.jobs USING (1 / nextval('shaky.divisor') >= 0);
ALTER TABLE shaky.jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SELECT ruststream.alter_subscription('shaky', workers => 2);
INSERT INTO shaky.jobs (payload) VALUES ('{}'), ('{}');
SQL
wait_for($roles, "SELECT count(*) $workers AND wait_event = 'advisory'", 'two workers serve a subscription', '2');
$gate->quit;
wait_until_empty($roles, 'shaky.jobs');
$roles->safe_psql('postgres',
	"SELECT setval('shaky.divisor', 0, false); INSERT INTO shaky.jobs (payload) VALUES ('{}')");
$roles->wait_for_log(qr/ERROR:  division by zero/);
wait_for_empty($roles, 'shaky.jobs', 'a task is delivered after a failed claim');
$roles->safe_psql('postgres', "INSERT INTO shaky.jobs (payload) VALUES ('{}')");
wait_until_empty($roles, 'shaky.jobs');
is($roles->safe_psql('postgres', 'SELECT state FROM ruststream.status'),
	'unknown', 'the subscription is no longer shown as broken, though its policy prevents counts');
$roles->safe_psql('postgres', "SELECT ruststream.unsubscribe('shaky')");

my $many = long_run() ? 40 : 12;
new_role($roles, "r$_", 'SELECT') for 1 .. $many;
wait_for($roles, 'SELECT sum(delivered) FROM ruststream_internal.full_status', "$many roles share four workers", $many);
wait_for(
	$roles,
	q(SELECT count(*) FROM ruststream.status WHERE state <> 'ok'),
	'status shows no role that waits for a slot without a task', '0');
$roles->safe_psql('postgres', "INSERT INTO r7.jobs (payload) VALUES ('{}')");
wait_for_empty($roles, 'r7.jobs', 'a role without a worker gets one for a new task');

# Each of these tasks publishes another one, so their workers always have something to do.
$roles->safe_psql('postgres', 'CREATE TABLE endless (); GRANT SELECT ON endless TO PUBLIC');
new_role($roles, "busy$_", "INSERT INTO busy$_.jobs (payload) SELECT '{}' FROM pg_class WHERE relname = 'endless'")
  for 1 .. 6;
wait_for(
	$roles,
	"SELECT count(*) FROM ruststream_internal.full_status WHERE subscription LIKE 'busy%' AND delivered > 0",
	'more busy roles than workers take turns', '6');
$roles->safe_psql('postgres', "INSERT INTO r$_.jobs (payload) VALUES ('{}')") for 1 .. 3;
wait_for_empty($roles, "r$_.jobs", 'they yield to a role that has a task') for 1 .. 3;
$roles->safe_psql('postgres', 'CREATE DATABASE other');
$roles->safe_psql('other', 'CREATE EXTENSION ruststream');
new_role($roles, 'elsewhere', 'SELECT', 'other');
wait_for(
	$roles,
	'SELECT NOT EXISTS (SELECT FROM elsewhere.jobs)',
	'a role in another database also gets a worker',
	't', 'other');
$roles->safe_psql('postgres', 'DROP TABLE endless');
wait_for_empty($roles, "busy$_.jobs", 'all tasks end') for 1 .. 6;
$roles->stop;

done_testing();
