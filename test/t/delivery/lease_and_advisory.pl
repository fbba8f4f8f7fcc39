# Deliveries in the lease and advisory lock forms.  Handlers can be procedures that commit.  A
# worker is stopped or killed during a delivery.  The server's default isolation level changes while
# a worker runs.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('forms', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
max_prepared_transactions = 1
CONF

sql_connects_to($node);

sql(<<'SQL');
SELECT ruststream.create_queue('leased', form => 'lease', retention => '0');
SELECT ruststream.create_queue('keyed', form => 'advisory_lock', lock_key => 'jobs-{id}', retention => '0');
CREATE TABLE ran (queue text, id text, attempt integer, what text, role name DEFAULT current_user,
	work_mem text DEFAULT current_setting('work_mem'), level text DEFAULT current_setting('transaction_isolation'));
SQL

# ------------------------------------------------------------------ procedures

# This procedure has two transactions.  The second one fails at the first two attempts.
sql(<<'SQL');
CREATE ROLE other;
CREATE PROCEDURE in_steps(job jsonb, d ruststream.delivery) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO ran VALUES (d.queue::text, d.id, ruststream.attempt(), 'first');
	SET work_mem = '7MB';
	SET ROLE other;
	PREPARE left_behind AS SELECT 1;
	CREATE TEMPORARY TABLE left_behind (id integer);
	PERFORM pg_advisory_lock(1);
	RESET ROLE;
	COMMIT;
	INSERT INTO ran VALUES (d.queue::text, d.id, (ruststream.delivery()).attempt, 'second');
	IF d.attempt < 3 THEN
		RAISE EXCEPTION 'not yet';
	END IF;
	SET ROLE other;
	COMMIT;
END $$;
GRANT CREATE ON SCHEMA public TO other;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO other;
SELECT ruststream.subscribe('leased', 'leased', 'in_steps', transactional => false, retry_delay => '10 ms');
SELECT ruststream.subscribe('keyed', 'keyed', 'in_steps', transactional => false, retry_delay => '10 ms');
INSERT INTO leased (payload) VALUES ('1'), ('2');
INSERT INTO keyed (payload) VALUES ('1'), ('2');
SQL
for my $queue ('leased', 'keyed')
{
	wait_for_empty($node, $queue, "$queue: all rows end although their procedures commit");
	is( sql(    "SELECT string_agg(concat_ws(' ', id, attempt, what, role, work_mem), ', ' ORDER BY id, attempt, what)"
			  . " FROM ran WHERE queue = '$queue'"),
		join(
			', ',
			map {
				my $id = $_;
				"$id 1 first postgres 4MB", "$id 2 first postgres 4MB",
				  "$id 3 first postgres 4MB", "$id 3 second postgres 7MB"
			} 1,
			2),
		"$queue: committed writes remain, failed ones are undone, and settings are reset");
	is(sql("SELECT count(*), min(message) FROM ruststream.failure WHERE subscription = '$queue'"),
		'4|not yet', "$queue: the failures are recorded");
}
wait_for($node, "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'", 'no advisory lock remains', '0');
is( sql(    "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND state = 'idle'"
		  . " AND application_name NOT IN ('ruststream: keyed', 'ruststream: leased', 'ruststream worker')"),
	'0',
	'pg_stat_activity still shows the subscriptions of the workers');

# A procedure returns its outcome in an INOUT argument.
sql(<<'SQL');
CREATE PROCEDURE answers(job jsonb, INOUT answer ruststream.outcome) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO ran VALUES (job #>> '{}', '1', 1, 'before');
	COMMIT;
	INSERT INTO ran VALUES (job #>> '{}', '1', 1, 'after');
	answer := ruststream.retry_after('1 h', 'later');
END $$;
SELECT ruststream.alter_subscription('leased', handler => 'answers');
SELECT ruststream.alter_subscription('keyed', handler => 'answers');
INSERT INTO leased (payload) VALUES ('"answered leased"');
INSERT INTO keyed (payload) VALUES ('"answered keyed"');
SQL
for my $queue ('leased', 'keyed')
{
	wait_for(
		$node,
		"SELECT retry_after > now() + '50 min' AND attempt = 2 FROM $queue",
		"$queue: the outcome in the last argument is used");
	is(sql("SELECT count(*) FROM ran WHERE queue = 'answered $queue'"),
		'2', "$queue: the writes of the procedure remain");
}
# A session can also drain such a subscription.
sql("UPDATE leased SET retry_after = 'epoch'; SELECT ruststream.alter_subscription('leased', workers => 0)");
wait_until($node, "SELECT workers = 0 FROM ruststream.stat_subscription WHERE subscription = 'leased'");
sql("UPDATE leased SET retry_after = 'epoch'");
$node->safe_psql('postgres', "CALL ruststream.drain('leased')");
wait_for($node, "SELECT retry_after > now() + '50 min' FROM leased", 'leased: a session has drained the row');
sql("SELECT ruststream.alter_subscription('leased', workers => 1)");

# -------------------------------------------------- stopped and killed workers

sql(<<'SQL');
DELETE FROM leased;
DELETE FROM keyed;
CREATE FUNCTION slow(job jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO ran VALUES (d.queue::text, d.id, d.attempt, 'slow');
	IF d.attempt < 2 THEN
		PERFORM pg_sleep(3600);
	END IF;
END $$;
SELECT ruststream.alter_subscription('leased', handler => 'slow', transactional => true, lease => '1 hour');
SELECT ruststream.alter_subscription('keyed', handler => 'slow', transactional => true);
SQL

sub start_slow
{
	my ($queue) = @_;
	sql("DELETE FROM ran; INSERT INTO $queue (payload) VALUES ('1')");
	wait_until($node, "SELECT count(*) = 1 FROM ruststream.running_delivery WHERE subscription = '$queue'");
	return sql("SELECT pid FROM ruststream.running_delivery WHERE subscription = '$queue'");
}

# A process that exits cannot be interrupted any more.  So it runs no SQL, not even to release its row.
sub expire_lease
{
	is(sql('SELECT attempt, locked_until > now() FROM leased'),
		'2|t', 'leased: the row is still leased after its worker has ended');
	return sql('UPDATE leased SET locked_until = now()');
}

for my $queue ('leased', 'keyed')
{
	my $pid = start_slow($queue);
	sql("SELECT pg_terminate_backend($pid, 60000)");
	expire_lease() if $queue eq 'leased';
	wait_for_empty($node, $queue, "$queue: the row of a terminated worker is delivered again");
	is(sql("SELECT string_agg(attempt::text, ' ') FROM ran WHERE queue = '$queue'"),
		'2', "$queue: the writes of its handler are undone, and the attempt was counted");
}

# Terminate the worker during the settlement.
sql(<<'SQL');
CREATE FUNCTION wait_for_key() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock(7);
	RETURN OLD;
END $$;
CREATE TRIGGER settles_slowly BEFORE DELETE ON leased FOR EACH ROW EXECUTE FUNCTION wait_for_key();
CREATE FUNCTION quick(job jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO ran SELECT d.queue::text, d.id, d.attempt FROM ruststream.delivery() AS d $$;
SELECT ruststream.alter_subscription('leased', handler => 'quick');
SQL
my $holder = $node->background_psql('postgres');
$holder->query_safe('SELECT pg_advisory_lock(7)');
sql("DELETE FROM ran; INSERT INTO leased (payload) VALUES ('1')");
wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE application_name = 'ruststream: leased' AND wait_event = 'advisory'",
	'leased: a settlement is running');
sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE application_name = 'ruststream: leased' AND wait_event = 'advisory'"
);
$holder->query_safe('SELECT pg_advisory_unlock(7)');
$holder->quit;
expire_lease();
wait_for_empty($node, 'leased', 'leased: the row of a terminated settlement is delivered again');
is(sql("SELECT string_agg(attempt::text, ' ') FROM ran WHERE queue = 'leased'"),
	'2', 'leased: the writes of its handler are undone, and the attempt was counted');
sql("DROP TRIGGER settles_slowly ON leased; SELECT ruststream.alter_subscription('leased', handler => 'slow')");

# Kill the worker.  The keys of its session end with the process, but a lease does not.
my $pid = start_slow('keyed');
# A claim does not wait until it is flushed to disk, and a crash can undo a claim that was not
# flushed.  So flush it.
sql('CHECKPOINT');
kill 'KILL', $pid;
wait_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $pid)");
wait_for_empty($node, 'keyed', 'keyed: the row of a killed worker is available again');
$pid = start_slow('leased');
# A claim does not wait until it is flushed to disk, and a crash can undo a claim that was not
# flushed.  So flush it.
sql('CHECKPOINT');
kill 'KILL', $pid;
wait_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $pid)");
expire_lease();
wait_for_empty($node, 'leased', 'leased: the row is delivered when its lease ends');

# -------------------------------------------------- default isolation level

sql("ALTER SYSTEM SET default_transaction_isolation = 'repeatable read'; SELECT pg_reload_conf()");
# When a new session has the setting, the postmaster has also signalled the workers.
wait_until($node, 'SHOW default_transaction_isolation', 'repeatable read');
sql("INSERT INTO leased (payload) VALUES ('1')");
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation LIKE 'a lease queue cannot be delivered transactionally at repeatable read%'"
	  . " FROM ruststream.status WHERE subscription = 'leased'",
	'leased: the subscription stops at a default level that does not see extended leases');
# The handler sleeps at the first attempt, so raise the attempt before the row can be claimed.
sql('UPDATE leased SET attempt = 2');
sql('ALTER SYSTEM RESET default_transaction_isolation; SELECT pg_reload_conf()');
wait_for_empty($node, 'leased', 'leased: the subscription resumes when the default level is changed back');

# ------------------------------------------------------------- held keys

# A prepared transaction has no pid.  With partition keys, more rows wait for it than the list of ordering groups holds.
sql(<<'SQL');
CREATE FUNCTION skip(jsonb) RETURNS void LANGUAGE sql AS '';
BEGIN;
SELECT pg_advisory_xact_lock(hashtextextended('held-0', 0));
PREPARE TRANSACTION 'holder';
SQL
for my $has_keys ('false', 'true')
{
	my $queue = "held_$has_keys";
	my ($column, $key) = $has_keys eq 'true' ? (', partition_key', ', 1000 + n') : ('', '');

	is( sql(
			<<"SQL"), 0, "partition_key => $has_keys: drain finds a row behind 999 whose key a prepared transaction holds");
DO \$\$ BEGIN
	PERFORM ruststream.create_queue('$queue', 'advisory_lock', partition_key => $has_keys, lock_key => 'held-{priority}', retention => '0');
	PERFORM ruststream.subscribe('$queue', '$queue', 'skip', workers => 0);
END \$\$;
INSERT INTO $queue (payload, priority $column) SELECT '1', n / 1000 $key FROM generate_series(1, 1000) AS n;
CALL ruststream.drain('$queue');
SELECT count(*) FROM $queue WHERE priority = 1;
SQL
}
sql("ROLLBACK PREPARED 'holder'");

# The trigger keeps the first keys from being taken.  A migration gets its lock between two of them.
sql(<<'SQL');
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1) WHERE old.partition_key = '1008';
	RETURN CASE WHEN old.partition_key = '1020' THEN new END;
END $$;
DELETE FROM held_true WHERE partition_key > '1020';
CREATE TRIGGER refuse BEFORE UPDATE ON held_true FOR EACH ROW EXECUTE FUNCTION refuse();
SQL
my ($gate, $drainer, $migration) = map { $node->open_session('postgres', sql('SELECT current_user')) } 1 .. 3;
$gate->do('SELECT pg_advisory_lock(1)');
for ([ $drainer, "CALL ruststream.drain('held_true')" ], [ $migration, 'ALTER TABLE held_true RENAME TO migrated' ])
{
	$_->[0]->do($_->[1], { pg_async => PG_ASYNC });
	wait_until($node, "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE pid = $_->[0]{pg_pid}");
}
$gate->disconnect;
$migration->pg_result;
is(eval { $drainer->pg_result; sql('SELECT count(*) FROM migrated') } // $@,
	19, 'drain follows a table that is renamed while it passes over keys');
$_->disconnect for $drainer, $migration;

# ------------------------------------------------- values in the TOAST table

# Reading such a value needs a snapshot.  A worker that has just read the catalogs has one by
# chance, so deliver many tasks.
sql(<<'SQL');
CREATE TABLE toasted (queue text);
SELECT ruststream.create_queue('long_key', partition_key => true, retention => '0'),
	ruststream.create_queue('long_lock_key', 'advisory_lock', partition_key => true, lock_key => '{partition_key}', retention => '0'),
	ruststream.create_queue('long_group', groups => true, fifo => true, retention => '0'),
	ruststream.create_queue('long_headers', retention => '0');
ALTER TABLE long_key ALTER partition_key SET STORAGE EXTERNAL;
ALTER TABLE long_lock_key ALTER partition_key SET STORAGE EXTERNAL;
ALTER TABLE long_group ALTER group_name SET STORAGE EXTERNAL;
ALTER TABLE long_headers DROP headers, ADD headers json;
ALTER TABLE long_headers ALTER headers SET STORAGE EXTERNAL;
INSERT INTO long_key (payload, partition_key) SELECT '{}', i % 2 || repeat('k', 2400) FROM generate_series(1, 40) AS i;
INSERT INTO long_lock_key (payload, partition_key) SELECT payload, partition_key FROM long_key;
INSERT INTO long_group (payload, group_name) SELECT payload, partition_key FROM long_key;
INSERT INTO long_headers (payload, headers) SELECT payload, json_build_object('long', partition_key) FROM long_key;
CREATE FUNCTION toasted(task jsonb, d ruststream.delivery) RETURNS void LANGUAGE sql AS 'INSERT INTO toasted VALUES (d.subscription)';
CREATE FUNCTION toasted_batch(tasks long_headers[], d ruststream.delivery[]) RETURNS void LANGUAGE sql AS
	'INSERT INTO toasted SELECT subscription FROM unnest(d)';
SQL
my $log_start = -s $node->logfile;
sql(<<'SQL');
SELECT ruststream.subscribe('long_key', 'long_key', 'toasted'),
	ruststream.subscribe('long_lock_key', 'long_lock_key', 'toasted'),
	ruststream.subscribe('long_group', 'long_group', 'toasted', group_name => '*', on_error => 'retry_after'),
	ruststream.subscribe('long_headers', 'long_headers', 'toasted_batch', batch_size => 2, transactional => false);
SQL
wait_for($node, 'SELECT count(*) FROM toasted', 'tasks with long keys, groups and headers are delivered', '160');
unlike(slurp_file($node->logfile, $log_start), qr/toast data/, 'no claim or delivery fails to read a long value');

# ------------------------------------------------------------- held lock keys

# Another session holds account 1, which has 20,000 rows, and account 2, which has row 100.
$holder = $node->open_session('postgres', sql('SELECT current_user'));
my $statistics = "FROM pg_stat_user_tables WHERE relname = 'backlog'";

sub hold_backlog
{
	my ($column, $part) = @_;

	$holder->do(
		"SELECT pg_advisory_unlock_all(); SELECT pg_advisory_lock(hashtextextended('account-' || n, 0)) FROM generate_series(1, 2) AS n"
	);
	sql(<<"SQL");
DROP TABLE IF EXISTS backlog, served CASCADE;
CREATE TABLE backlog (id int PRIMARY KEY, account int, part int) WITH (autovacuum_enabled = false);
CREATE TABLE served (n serial, id int);
CREATE INDEX ON backlog (part, id);
CREATE FUNCTION serve(task backlog) RETURNS void LANGUAGE sql AS 'INSERT INTO served (id) VALUES (task.id)';
SELECT ruststream.attach_queue('backlog', 'id', partition_key_column => $column, lock_key => 'account-{account}', delete_finished => true);
SELECT ruststream.subscribe('backlog', 'backlog', 'serve', workers => 0, poll_interval => '10 ms');
INSERT INTO backlog SELECT n, CASE WHEN n = 100 THEN 2 WHEN n <= 20000 THEN 1 ELSE n END, $part FROM generate_series(1, 20050) AS n;
SQL
	return;
}

for my $case (
	[ 'a partition key for each row', "'part'", 'n' ],
	[ 'rows without a partition key', "'part'", 'NULL' ],
	[ 'no partition keys', 'NULL', 'NULL' ])
{
	my ($what, @layout) = @$case;

	hold_backlog(@layout);
	sql("CALL ruststream.drain('backlog'); SELECT pg_stat_force_next_flush()");
	is(sql('SELECT count(*) FROM served'), 50, "$what: drain delivers 50 tasks behind a held key");
	cmp_ok(sql("SELECT idx_tup_fetch / 20000 $statistics"),
		'<', 20, "$what: it reads the rows of that key only a few times");
	cmp_ok(sql("SELECT idx_scan $statistics"), '<', 20000, "$what: it does not try them one by one");
}

# A poll scans the index at most twice.
sql("SELECT pg_stat_reset_single_table_counters('backlog'::regclass), ruststream.alter_subscription('backlog', workers => 1)"
);
wait_until($node, "SELECT idx_scan >= 80 $statistics");
cmp_ok(sql("SELECT idx_tup_fetch / 20000.0 / idx_scan $statistics"),
	'<', 0.1, 'most polls of an idle worker do not read those rows');
sql('INSERT INTO backlog VALUES (0, 3), (20100, 3)');
wait_for($node, 'SELECT count(*) FROM served', 'the worker finds new rows on both sides of them', 52);

# The handler of row 20101 waits until account 2 is free, and the worker then finds row 20102 behind the passed rows.
sql(<<'SQL');
TRUNCATE served;
CREATE OR REPLACE FUNCTION serve(task backlog) RETURNS void LANGUAGE sql AS $$
	SELECT pg_advisory_xact_lock(hashtextextended('account-2', 0)) WHERE task.id = 20101;
	INSERT INTO served (id) VALUES (task.id) $$;
INSERT INTO backlog VALUES (20101, 3), (20102, 2);
SQL
wait_until($node, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted)");
$holder->do("SELECT pg_advisory_unlock(hashtextextended('account-2', 0))");
wait_until($node, 'SELECT count(*) FROM served', 3);
$holder->disconnect;
wait_for(
	$node,
	"SELECT (array_agg(id ORDER BY n))[:6] FROM served",
	'the rows of a released key run in order',
	'{20101,100,20102,1,2,3}');
sql('DROP TABLE backlog CASCADE');

# ------------------------------------------------------------------ migrations

# The handler of row 2 waits until ALTER TABLE waits for the queue.  So the migration runs as soon as
# the handler's transaction ends, which is before a settlement in a separate transaction.
sql(<<'SQL');
CREATE SCHEMA migrated;
CREATE TABLE migrated.ran (id text);
CREATE FUNCTION migrated.audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM OLD.word; RETURN OLD; END';
SQL
($gate, $migration) = map { $node->open_session('postgres', sql('SELECT current_user')) } 1 .. 2;
my $lease = q{locked_until_column => 'locked_until'};
my $key = q{lock_key => 'migrated-{id}'};
my $word = 'ALTER word TYPE text';
for my $case (
	[ 'a variable of the type of a column', 'lock_key => NULL', '', 'ack', $word, '1,2,3|' ],
	[ 'a trigger of the ack', $lease, ', transactional => false', 'ack', $word, '1,2,3|' ],
	[ 'the id of an ack', $key, ', transactional => false', 'ack', 'ALTER id TYPE text', '1,2,2,3|' ],
	[ 'the columns of a dead letter', $lease, '', 'dead_letter', $word, '|1,2,3' ])
{
	my ($what, $form, $settings, $outcome, $change, $expected) = @$case;

	$gate->do('SELECT pg_advisory_lock(5)');
	sql(<<"SQL");
CREATE TABLE migrated.jobs (id int PRIMARY KEY, word varchar(3), attempt int DEFAULT 1, locked_until timestamptz,
	processed_at timestamptz, outcome text);
CREATE TRIGGER audit BEFORE DELETE ON migrated.jobs FOR EACH ROW EXECUTE FUNCTION migrated.audit();
CREATE FUNCTION migrated.handle(task migrated.jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS \$\$
DECLARE
	word migrated.jobs.word%TYPE := task.word;
BEGIN
	INSERT INTO migrated.ran VALUES (task.id);
	IF task.id::text = '2' THEN
		PERFORM pg_advisory_xact_lock(5);
	END IF;
	RETURN ruststream.$outcome();
END \$\$;
INSERT INTO migrated.jobs VALUES (1, 'one'), (2, 'two');
CREATE INDEX ON migrated.jobs (id) WHERE processed_at IS NULL;
CREATE INDEX ON migrated.jobs (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON migrated.jobs (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('migrated.jobs', 'id', attempt_column => 'attempt',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0', $form);
SELECT ruststream.subscribe('migrated', 'migrated.jobs', 'migrated.handle', workers => 1, max_attempts => 1 $settings);
SQL
	wait_until($node, "SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted)");
	my $third = $change eq $word ? 'three' : 'tri';
	$migration->do("ALTER TABLE migrated.jobs $change; INSERT INTO migrated.jobs VALUES ('3', '$third')",
		{ pg_async => PG_ASYNC });
	wait_until($node,
		"SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'migrated.jobs'::regclass AND NOT granted)");
	$gate->do('SELECT pg_advisory_unlock(5)');
	$migration->pg_result;
	my $failures = "SELECT string_agg(message, ', ') FROM ruststream.failure WHERE subscription = 'migrated'"
	  . " AND message <> 'the handler returned dead_letter'";
	wait_until($node, "SELECT NOT EXISTS (SELECT FROM migrated.jobs WHERE outcome IS NULL) OR ($failures) IS NOT NULL");
	is( sql("SELECT (SELECT string_agg(id, ',' ORDER BY id) FROM migrated.ran),
			(SELECT string_agg(id::text, ',' ORDER BY id) FROM migrated.jobs WHERE outcome = 'dead'), ($failures)"),
		"$expected|",
		"no delivery fails if a migration changes $what");
	sql("SELECT ruststream.unsubscribe('migrated'); DROP TABLE migrated.jobs CASCADE; TRUNCATE migrated.ran");
}
$_->disconnect for $gate, $migration;

$node->stop;
done_testing();
