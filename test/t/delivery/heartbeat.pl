# The heartbeat extends the leases of running deliveries, even if some of them are blocked.  It is
# started again after it has ended, holds nothing while idle, and runs as the owner.  A delivery
# that has lost its lease settles nothing.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes ();

my $node = new_node('heartbeat', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
ruststream.max_workers = 16
include_if_exists = 'failpoint.conf'
CONF

my $heartbeat = "backend_type = 'ruststream heartbeat' AND datname = 'postgres'";

sub heartbeat_of
{
	my ($role) = @_;
	return $node->safe_psql('postgres', "SELECT pid FROM pg_stat_activity WHERE $heartbeat AND usename = '$role'");
}

# Wait until the delivery of a row has run for this many seconds.
sub outlives
{
	my ($queue, $id, $leases, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return wait_for(
		$node,
		"SELECT clock_timestamp() > since + interval '$leases s' FROM ruststream.running_delivery"
		  . " WHERE queue = '$queue'::regclass AND id = '$id'",
		$what);
}

# Wait until the row's lease ends more than this many seconds after its claim.
sub is_extended
{
	my ($queue, $id, $leases, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return wait_for(
		$node,
		"SELECT q.locked_until > w.since + interval '$leases s'"
		  . " FROM ruststream.running_delivery w JOIN $queue q ON w.id = q.id::text"
		  . " WHERE w.queue = '$queue'::regclass AND q.id = $id",
		$what);
}

sub in_work
{
	my ($queue, $ids, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return wait_for(
		$node,
		"SELECT coalesce(string_agg(id, ' ' ORDER BY id), '') FROM ruststream.running_delivery"
		  . " WHERE queue = '$queue'::regclass",
		$what,
		$ids);
}

# Return how often the handler of a row has begun, whether it has committed or not.
sub begun
{
	my ($id) = @_;
	return $node->safe_psql('postgres', "SELECT CASE WHEN is_called THEN last_value ELSE 0 END FROM begun_$id");
}

# Publish a row whose handler waits while another session holds the advisory lock of its id.
sub publish
{
	my ($queue, $id, $payload) = @_;

	$node->safe_psql('postgres',
			"CREATE SEQUENCE begun_$id;"
		  . " GRANT ALL ON SEQUENCE begun_$id TO PUBLIC;"
		  . " INSERT INTO $queue (id, payload) OVERRIDING SYSTEM VALUE VALUES ($id, '$payload')");
	return;
}

$node->safe_psql('postgres', <<'SQL');
CREATE ROLE clerk LOGIN;
CREATE ROLE deputy LOGIN;
GRANT ALL ON SCHEMA public TO clerk, deputy;
SET SESSION AUTHORIZATION clerk;
CREATE TABLE done (queue text, id bigint, pid integer DEFAULT pg_backend_pid());
GRANT ALL ON done TO PUBLIC;
SELECT ruststream.create_queue('jobs', form => 'lease', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	PERFORM nextval('begun_' || job.id);
	INSERT INTO done VALUES ('jobs', job.id);
	IF job.payload ? 'touch' THEN
		UPDATE jobs SET headers = '{"touched": "yes"}' WHERE id = job.id;
	END IF;
	PERFORM pg_advisory_xact_lock_shared(job.id);
	RETURN CASE WHEN job.payload ? 'retry' AND ruststream.attempt() = 1
		THEN ruststream.retry() ELSE ruststream.ack() END;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', workers => 3, lease => '1 s', poll_interval => '100 ms');
SQL

wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE $heartbeat AND usename = 'clerk'"
	  . " AND application_name = 'ruststream heartbeat: clerk' AND state = 'idle'",
	'the owner of a lease subscription gets a heartbeat, connected as that owner');

# ------------------------------------------------------------ idle heartbeat

is( $node->safe_psql(
		'postgres',
		"SELECT count(*) FROM pg_stat_activity WHERE $heartbeat"
		  . " AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL OR xact_start IS NOT NULL)"),
	'0',
	'an idle heartbeat is in no transaction');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE $heartbeat"),
	'0', 'an idle heartbeat holds no locks');
my $pid = heartbeat_of('clerk');
$node->safe_psql('postgres', "SELECT pg_cancel_backend($pid)");
$node->reload;

# ----------------------------------- handlers that run longer than their lease

my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(i) FROM generate_series(1, 99) i');

publish('jobs', 1, '{}');
publish('jobs', 2, '{"touch": true}');
publish('jobs', 3, '{"retry": true}');
is_extended('jobs', 1, 4, 'the lease of a running delivery is extended repeatedly');
outlives('jobs', 2, 4, 'the lease is also extended if the handler has updated its own row');
in_work('jobs', '1 2 3', 'the rows are still running');
is(join(' ', map { begun($_) } 1 .. 3), '1 1 1', 'no row was delivered a second time');
is(heartbeat_of('clerk'), $pid, 'a cancel did not end the idle heartbeat');
wait_for(
	$node,
	"SELECT lease_until > since + interval '4 s' FROM ruststream.running_delivery WHERE id = '1'",
	'running_delivery shows the end of the lease');

$node->safe_psql('postgres', "SELECT pg_cancel_backend($pid)");
is_extended('jobs', 1, 6, 'a cancel of an extension only delays it');
$gate->query_safe('SELECT pg_advisory_unlock(i) FROM generate_series(1, 99) i');
wait_for_empty($node, 'jobs', 'the rows are acked');
is($node->safe_psql('postgres', "SELECT string_agg(id::text, ' ' ORDER BY id) FROM done"),
	'1 2 3', 'each row was acked once');
is(join(' ', map { begun($_) } 1 .. 3), '1 1 2', 'a row that asked for a retry was delivered twice, the others once');
# A worker counts the retry after its commit, and another worker may have acked the row by then.
wait_for(
	$node,
	"SELECT lease_lost || ' ' || failed FROM ruststream.stat_subscription WHERE subscription = 'jobs'",
	'no lease was lost, and only the retry is a failure', '0 1');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_stat_activity WHERE $heartbeat AND pid = $pid"),
	'1', 'the same heartbeat has extended all leases');
wait_for(
	$node,
	"SELECT state = 'idle' AND xact_start IS NULL FROM pg_stat_activity WHERE pid = $pid",
	'the heartbeat is idle again');

# ------------------------------------------------------ blocked lease extensions

# The heartbeat's update of a lease can block in three ways: the handler's transaction has updated the row,
# another session has locked it, or a trigger of the table sleeps.  Blocked updates leave the others only a quarter of
# their lease, which must outlast a stall of a busy machine.
$node->safe_psql('postgres', <<'SQL');
SET SESSION AUTHORIZATION clerk;
SELECT ruststream.create_queue('slow', form => 'lease', retention => '0');
CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF current_setting('application_name') LIKE 'ruststream heartbeat%' THEN
		PERFORM pg_sleep(600);
	END IF;
	RETURN NEW;
END $$;
CREATE TRIGGER dawdle BEFORE UPDATE ON slow FOR EACH ROW EXECUTE FUNCTION dawdle();
CREATE FUNCTION handle(job slow) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM nextval('begun_' || job.id);
	PERFORM pg_advisory_xact_lock_shared(job.id);
END $$;
SELECT ruststream.subscribe('slow', 'slow', 'handle(slow)', workers => 2, lease => '12 s');
SELECT ruststream.alter_subscription('jobs', lease => '8 s');
SQL
$gate->query_safe('SELECT pg_advisory_lock(i) FROM generate_series(1, 99) i');
publish('slow', 10, '{}');
publish('slow', 11, '{}');
publish('jobs', 12, '{"touch": true}');
publish('jobs', 13, '{}');
publish('jobs', 14, '{}');
in_work('jobs', '12 13 14', 'three rows are running');
in_work('slow', '10 11', 'two rows are running whose leases cannot be extended');
my $locker = $node->background_psql('postgres');
$locker->query_safe('BEGIN; SELECT id FROM jobs WHERE id = 13 FOR UPDATE');

my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;
my ($looks, $expired, $enough) = (0, 0, '');
my $observer = $node->open_session('postgres');
while ($enough ne 't' && time < $deadline)
{
	my $live;
	Time::HiRes::sleep(0.01);
	($live, $enough) = split /\|/,
	  RuststreamNode::rows_of($observer,
			"SELECT q.locked_until > statement_timestamp(), clock_timestamp() > w.since + interval '14 s'"
		  . " FROM jobs q JOIN ruststream.running_delivery w ON w.id = q.id::text WHERE q.id = 14");
	$looks++;
	$expired++ if $live ne 't';
}
$observer->disconnect;
is($enough, 't', 'a row has outlasted the first lease of each row');
is($expired, 0, "the lease of that row has never ended ($looks checks)");
is(join(' ', map { begun($_) } 12 .. 14), '1 1 1', 'no row was delivered a second time');
$locker->query_safe('COMMIT');
is_extended('jobs', 13, 20, 'the lease of a locked row is extended after the lock was released');
$gate->query_safe('SELECT pg_advisory_unlock(i) FROM generate_series(1, 99) i');
wait_for_empty($node, 'jobs', 'the rows are acked');
is(join(' ', map { begun($_) } 12 .. 14), '1 1 1', 'each row was delivered once');
wait_for_empty($node, 'slow', 'the rows whose leases were not extended are also acked');
$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('slow')");
$locker->quit;

# ----------------------------------------------------------------------- restart

# The lease must last until the new heartbeat has started.
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', lease => '6 s')");
$gate->query_safe('SELECT pg_advisory_lock(20)');
publish('jobs', 20, '{}');
is_extended('jobs', 20, 7, 'a lease is extended');
$pid = heartbeat_of('clerk');
$node->safe_psql('postgres', "SELECT pg_terminate_backend($pid, 10000)");
wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE $heartbeat AND usename = 'clerk' AND pid <> $pid",
	'a terminated heartbeat is started again');
is_extended('jobs', 20, 10, 'the new heartbeat extends the lease');
is(begun(20), '1', 'the row was not delivered a second time');

# A new launcher finds the heartbeat that it did not start.
$pid = heartbeat_of('clerk');
$node->safe_psql('postgres',
	"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE backend_type = 'ruststream launcher'");
wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream launcher' AND state = 'idle'",
	'a terminated launcher is started again');
is(heartbeat_of('clerk'), $pid, 'the heartbeat was not replaced');
is_extended('jobs', 20, 13, 'the heartbeat still extends the lease');

# After kill -9, the server restarts.  The row is delivered again when its lease ends.
ok(kill('KILL', $pid), 'kill -9 of the heartbeat');
eval { $gate->quit };
poll_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $pid)");
wait_for_empty($node, 'jobs', 'the row is delivered after the restart');
is($node->safe_psql('postgres', 'SELECT count(*) FROM done WHERE id = 20'), '1', 'the row has one effect');
wait_until($node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE $heartbeat AND usename = 'clerk' AND state = 'idle'");

# -------------------------------------------------------------------- lost leases

# Take the row like another client that follows the contract.
my $take = "UPDATE jobs SET locked_until = clock_timestamp() + interval '1 h', attempt = attempt + 1"
  . " WHERE id = %d AND locked_until <= clock_timestamp() RETURNING locked_until";

sub worker_of
{
	my ($id) = @_;
	return $node->safe_psql('postgres', "SELECT pid FROM ruststream.running_delivery WHERE id = '$id'");
}

# Stop the only worker and the heartbeat, take the row when its lease has ended, and let both
# continue.
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 1, lease => '1 s')");
wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'");
for my $payload ('{}', '{"retry": true}')
{
	my $id = $payload eq '{}' ? 30 : 31;
	my $lost =
	  $node->safe_psql('postgres', "SELECT lease_lost FROM ruststream.stat_subscription WHERE subscription = 'jobs'");

	$gate = $node->background_psql('postgres');
	$gate->query_safe("SELECT pg_advisory_lock($id)");
	publish('jobs', $id, $payload);
	is_extended('jobs', $id, 1, 'a lease is extended');
	my @stopped = (worker_of($id), heartbeat_of('clerk'));
	ok(kill('STOP', $stopped[0]) && stop_while_idle($node, $stopped[1]), 'the worker and the heartbeat are stopped');
	wait_until($node, "SELECT locked_until <= clock_timestamp() FROM jobs WHERE id = $id");
	my $theirs = $node->safe_psql('postgres', sprintf($take, $id));
	isnt($theirs, '', 'another client takes the row');
	$gate->quit;
	is(kill('CONT', @stopped), 2, 'the worker and the heartbeat continue');
	wait_for(
		$node,
		"SELECT lease_lost = $lost + 1 FROM ruststream.stat_subscription WHERE subscription = 'jobs'",
		'the lease is counted as lost');
	wait_for(
		$node,
		"SELECT bool_or(message LIKE '%lease was lost%') FROM ruststream.failure WHERE id = '$id'",
		'the lost lease is recorded as a failure');
	is($node->safe_psql('postgres', "SELECT locked_until, attempt FROM jobs WHERE id = $id"),
		"$theirs|3", 'the worker has not settled the row');
	is($node->safe_psql('postgres', "SELECT count(*) FROM done WHERE id = $id"),
		'0', "the writes of the worker's handler are undone");
	$node->safe_psql('postgres', "UPDATE jobs SET locked_until = NULL WHERE id = $id");
	wait_for_empty($node, 'jobs', 'the row is delivered after the other client has released it');
	is($node->safe_psql('postgres', "SELECT count(*) FROM done WHERE id = $id"), '1', 'the row has one effect');
}

# The same with another worker of the subscription instead of another client.
$node->safe_psql('postgres', "SELECT ruststream.alter_subscription('jobs', workers => 2)");
$gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(32)');
publish('jobs', 32, '{}');
in_work('jobs', '32', 'a row is running');
my @stopped = (worker_of(32), heartbeat_of('clerk'));
ok(kill('STOP', $stopped[0]) && stop_while_idle($node, $stopped[1]), 'the worker and the heartbeat are stopped');
$gate->quit;
wait_for_empty($node, 'jobs', 'the other worker takes the row and delivers it');
my $losses = "SELECT lease_lost FROM ruststream.stat_subscription WHERE subscription = 'jobs'";
my $earlier_losses = $node->safe_psql('postgres', $losses);
is(kill('CONT', @stopped), 2, 'the worker and the heartbeat continue');
wait_for($node, "SELECT ($losses) > $earlier_losses", 'the first worker has lost the lease');
is($node->safe_psql('postgres', 'SELECT count(*) FROM done WHERE id = 32 AND pid <> ' . $stopped[0]),
	'1', 'the effect is that of the other worker');
is($node->safe_psql('postgres', 'SELECT count(*) FROM done WHERE id = 32'), '1', 'the row has one effect');

# A lease expires, and another session is claiming from the row's key when the worker settles.
$gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(33)');
$node->safe_psql('postgres', <<'SQL');
SET SESSION AUTHORIZATION clerk;
CREATE FUNCTION pass(payload jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(33)';
SELECT ruststream.subscribe('keyed', ruststream.create_queue('keyed', 'lease', partition_key => true, retention => '0'),
	'pass', workers => 1, lease => '1 s', poll_interval => '100 ms', retry_delay => '0', transactional => false);
SELECT ruststream.publish('keyed', '{}', partition_key => 'a');
SQL
in_work('keyed', '1', 'a row with a key is running');
my $stopped = heartbeat_of('clerk');
ok(stop_while_idle($node, $stopped), 'the heartbeat is stopped');
wait_until($node, 'SELECT locked_until <= clock_timestamp() FROM keyed');
$gate->query_safe(q{SELECT pg_advisory_lock(hashtextextended('public.keyed:key:a', 0)), pg_advisory_unlock(33)});
wait_for(
	$node,
	"SELECT lease_lost > 0 FROM ruststream.stat_subscription WHERE subscription = 'keyed'",
	'the worker has lost that lease');
kill 'CONT', $stopped;
$gate->quit;
wait_for_empty($node, 'keyed', 'the row is delivered again');
is( $node->safe_psql('postgres', "SELECT message FROM ruststream.failure WHERE subscription = 'keyed' AND attempt = 1"),
	'the lease expired before the task was settled',
	'the attempt has one failure');
$node->safe_psql('postgres', 'DROP TABLE keyed');

# ------------------------------------------------------------------- privileges

$node->safe_psql('postgres', <<'SQL');
-- The trigger makes extensions slow.  If one is late, no second worker may claim the row.
SELECT ruststream.alter_subscription('jobs', workers => 1);
CREATE TABLE extended_by (queue text, role text, kind text);
GRANT ALL ON extended_by TO PUBLIC;
CREATE FUNCTION note_extension() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO extended_by SELECT TG_TABLE_NAME, current_user, backend_type
	FROM pg_stat_activity WHERE pid = pg_backend_pid();
	PERFORM set_config('application_name', 'not any more', false), pg_advisory_lock(4711);
	EXECUTE 'DECLARE left_open CURSOR WITH HOLD FOR SELECT set_config(''application_name'', ''nor now'', false)';
	CREATE TEMPORARY TABLE litter ();
	RETURN NULL;
END $$;
CREATE TRIGGER note AFTER UPDATE OF locked_until ON jobs FOR EACH ROW
	WHEN (current_setting('application_name') LIKE 'ruststream heartbeat%') EXECUTE FUNCTION note_extension();
SET SESSION AUTHORIZATION deputy;
SELECT ruststream.create_queue('letters', form => 'lease', retention => '0');
CREATE FUNCTION handle(letter letters) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM nextval('begun_' || letter.id), pg_advisory_xact_lock_shared(letter.id);
END $$;
SELECT ruststream.subscribe('letters', 'letters', 'handle(letters)', lease => '1 s');
RESET SESSION AUTHORIZATION;
CREATE TRIGGER note AFTER UPDATE OF locked_until ON letters FOR EACH ROW
	WHEN (current_setting('application_name') LIKE 'ruststream heartbeat%') EXECUTE FUNCTION note_extension();
SQL
wait_for(
	$node,
	"SELECT string_agg(usename, ' ' ORDER BY usename) = 'clerk deputy' FROM pg_stat_activity WHERE $heartbeat",
	'there is a heartbeat for each owner');
$gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(i) FROM generate_series(40, 41) i');
publish('jobs', 40, '{}');
publish('letters', 41, '{}');
is_extended('jobs', 40, 3, 'the lease of the first owner is extended');
is_extended('letters', 41, 3, 'the lease of the second owner is extended');
is( $node->safe_psql(
		'postgres', "SELECT string_agg(DISTINCT queue || ' ' || role || ' ' || kind, ', ') FROM extended_by"),
	'jobs clerk ruststream heartbeat, letters deputy ruststream heartbeat',
	"triggers of the table run as the heartbeat's owner");
wait_for($node, 'SELECT count(*) >= 6 FROM extended_by', 'the heartbeat removes what triggers leave in its session');
$node->safe_psql('postgres', "REVOKE UPDATE ON letters FROM deputy");
$node->wait_for_log(qr/cannot extend the lease of row 41 .*: permission denied for table letters/);
$node->safe_psql('postgres', "GRANT UPDATE ON letters TO deputy");
is_extended('letters', 41, 6, 'a lease is extended again after its owner got the UPDATE privilege back');
$gate->quit;
wait_for_empty($node, 'jobs', 'the row of the first owner is delivered');
wait_for_empty($node, 'letters', 'the row of the second owner is delivered');
$node->safe_psql('postgres', 'DROP TRIGGER note ON jobs; DROP TRIGGER note ON letters');

$node->safe_psql('postgres', "SELECT ruststream.pause('letters')");
wait_for(
	$node,
	"SELECT string_agg(usename, ' ' ORDER BY usename) = 'clerk' FROM pg_stat_activity WHERE $heartbeat",
	'the heartbeat exits when its owner has no running lease subscription');

SKIP:
{
	skip 'a role without LOGIN can be served from PostgreSQL 17 on', 2
	  if $node->pg_version >= 17;
	$node->safe_psql('postgres', "SELECT ruststream.resume('letters')");
	wait_for(
		$node,
		"SELECT count(*) = 1 FROM pg_stat_activity WHERE $heartbeat AND usename = 'deputy'",
		'the heartbeat starts again when the subscription is resumed');
	$node->safe_psql('postgres',
			'ALTER ROLE deputy NOLOGIN;'
		  . " SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'deputy'");
	wait_for(
		$node,
		"SELECT state = 'broken' AND explanation LIKE '%role \"deputy\" lacks the LOGIN attribute%' FROM ruststream.status WHERE subscription = 'letters'",
		'status shows that no process can connect as the owner');
}
$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('letters')");

# ------------------------------------------------ crashes at each failure point

SKIP:
{
	skip 'this build has no failure points', 1
	  if $node->safe_psql('postgres', "SELECT count(*) FROM pg_settings WHERE name = 'ruststream.failpoint'") eq '0';

	my $id = 50;
	for my $point (qw(extension_announced extension_written extension_committed))
	{
		append_to_file($node->data_dir . '/failpoint.conf', "ruststream.failpoint = '$point:2'\n");
		$node->reload;
		$gate = $node->background_psql('postgres');
		$gate->query_safe("SELECT pg_advisory_lock($id)");
		my $offset = -s $node->logfile;
		publish('jobs', $id, '{}');
		$node->wait_for_log(qr/failure point "$point:2" reached/, $offset);
		append_to_file($node->data_dir . '/failpoint.conf', "ruststream.failpoint = ''\n");
		$node->wait_for_log(qr/ready to accept connections/, $offset);
		poll_until($node, 'SELECT pg_reload_conf()');
		eval { $gate->quit };
		wait_for_empty($node, 'jobs', "after a crash at $point, the row is delivered");
		is($node->safe_psql('postgres', "SELECT count(*) FROM done WHERE id = $id"),
			'1', "after a crash at $point, the row has one effect");
		$id++;
	}
}

# ------------------------------------------------------ commands and shutdown

$node->safe_psql('postgres', 'CREATE DATABASE other');
$node->safe_psql('other', <<'SQL');
CREATE EXTENSION ruststream;
SELECT ruststream.create_queue('jobs', form => 'lease', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(600)';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', lease => '1 s');
INSERT INTO jobs (payload) VALUES ('{}');
SQL
wait_for(
	$node,
	"SELECT lease_until > since + interval '2 s' FROM ruststream.running_delivery",
	'a lease in another database is extended',
	't', 'other');
is(($node->psql('postgres', 'DROP DATABASE other'))[2], '', 'DROP DATABASE stops the heartbeat and the delivery');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_stat_activity WHERE $heartbeat"),
	'1', 'the heartbeats of other databases continue');
$node->safe_psql('postgres', 'DROP EXTENSION ruststream CASCADE');
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream heartbeat'",
	'DROP EXTENSION stops the heartbeat');
$node->stop('fast');

# --------------------------------------------------------------- too few processes

# max_worker_processes allows our launcher, the logical replication launcher, and one more process.
my $small = new_node('few', conf => 'max_worker_processes = 3');
$small->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('plain', retention => '0');
CREATE FUNCTION handle(job plain) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('plain', 'plain', 'handle(plain)');
SQL
wait_until($small, "SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'");
$small->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('jobs', form => 'lease', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle(jobs)');
SQL
wait_for(
	$small,
	"SELECT state = 'broken' AND explanation LIKE '%waiting for a process for its heartbeat: raise max_worker_processes%'"
	  . " FROM ruststream.status WHERE subscription = 'jobs'",
	'status shows that there is no process for the heartbeat');
$small->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_for_empty($small, 'jobs', 'the tasks of that subscription are delivered anyway');
$small->stop;

done_testing();
