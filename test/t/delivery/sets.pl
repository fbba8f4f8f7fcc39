# ack_many in both editions, and the statements with which the plain SQL edition claims and acks sets of leases.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('sets', conf => <<'CONF');
shared_preload_libraries = 'ruststream, pg_stat_statements'
pg_stat_statements.track = all
autovacuum = off
lock_timeout = 10s
CONF
$node->safe_psql('postgres', 'CREATE ROLE stranger; CREATE DATABASE plain; CREATE EXTENSION pg_stat_statements');
$node->safe_psql('plain', slurp_file(plain_script()) . 'CREATE EXTENSION pg_stat_statements');

my $database;
sql_connects_to($node, database => \$database);

# Return the SQLSTATEs of the statements that fail.
sub errors_of
{
	my (undef, undef, $messages) = $node->psql($database, "\\set VERBOSITY sqlstate\n$_[0]", on_error_stop => 0);
	return join ' ', $messages =~ /ERROR: +(\w+)/g;
}

sub new_queue
{
	my ($name, $retention) = @_;

	return "SELECT FROM ruststream.subscribe('$name', ruststream.create_queue('$name', 'lease', groups => true,
		partition_key => true, retention => '$retention'), NULL, lease => '1 h');";
}

# Return SQL that replaces the tasks of "jobs" with new ones, whose keys are an expression of the id "i".
sub refill
{
	my ($count, $key) = @_;

	$key //= 'NULL';
	return "TRUNCATE jobs, held;
		INSERT INTO jobs (id, group_name, partition_key) SELECT i, 'jobs', $key FROM generate_series(1, $count) AS i;";
}

my $claim = q{INSERT INTO held SELECT id, lease FROM ruststream.claim('jobs', 50);};
my $ack =
  q{SELECT ruststream.ack_many('jobs', array_agg(id ORDER BY id DESC), array_agg(lease ORDER BY id DESC)) FROM held;};
my $statements = q{SELECT sum(calls) FROM pg_stat_statements WHERE query ~ 'jobs"? AS .*locked_until'};
my $outcomes = q{SELECT string_agg(coalesce(outcome, 'open'), ' ' ORDER BY id) FROM jobs;};

for my $name (qw(postgres plain))
{
	$database = $name;
	sql(new_queue('jobs', '1 day') . 'CREATE TABLE held (id text, lease text)');
	my $other = $node->background_psql($database);

	is( sql(refill(2)
			  . "INSERT INTO jobs (id, group_name, processed_at) VALUES (3, 'jobs', '2000-01-01');
			UPDATE jobs SET locked_until = to_timestamp(1) WHERE id = 1; INSERT INTO held VALUES ('1', '1000000');
			BEGIN; $ack $claim COMMIT; $outcomes"),
		"{1}\ncompleted open",
		"$name: a transaction of ack_many and claim prunes, and an expired lease counts until the next claim");

	for my $key ('NULL', 'nullif(i, 5)')
	{
		sql(    refill(6, $key)
			  . $claim
			  . q{INSERT INTO held SELECT * FROM held WHERE id = '1';
			SELECT ruststream.cancel('jobs', 2), ruststream.extend('jobs', id, lease) FROM held WHERE id = '3'});
		$other->query_safe('BEGIN; SELECT FROM jobs WHERE id = 4 FOR UPDATE');
		is( sql("BEGIN; $ack ROLLBACK; $ack $outcomes", new_session => 1),
			"{6,5,1}\n{6,5,1}\ncompleted cancelled open open completed completed",
			"$name, keys $key: it skips cancelled, lost, locked and repeated rows");
		$other->query_safe('COMMIT');
		is(sql("$ack $ack"), "{4}\n{}", "$name, keys $key: the unlocked row is acked once");
	}
	$other->quit;
	is(sql('SELECT deliveries, acked, failed FROM ruststream.stat_subscription'),
		'9|9|0', "$name: it counts the committed acks");

	is(sql(refill(2, 1) . "BEGIN; $claim $ack $claim $ack COMMIT"), "{1}\n{2}", "$name: an ack frees its key");
	is( sql(refill(2, 1)
			  . "INSERT INTO held VALUES ('1', '1000000');
			UPDATE jobs SET locked_until = CASE id WHEN 1 THEN to_timestamp(1) ELSE now() + '1 h' END; $ack"),
		'{}',
		"$name: an expired lease is lost if another row of its key is running");

	is( sql(new_queue('brief', '0')
			  . q{INSERT INTO brief (group_name) VALUES ('brief'), ('brief');
			SELECT ruststream.ack_many('brief', '[5:6]={02,1}', ARRAY[array_agg(lease ORDER BY id DESC)])
				FROM ruststream.claim('brief', 2);
			SELECT count(*), ruststream.ack_many('brief', '{}', '{}') FROM brief}),
		"{02,1}\n0|{}",
		"$name: without retention it deletes, and it takes arrays of any shape");

	sql(refill(50) . "$claim SELECT pg_stat_statements_reset(); $ack");
	is(sql($statements), '1', "$name: it needs one statement on the queue for 50 rows");
	is(sql('SELECT count(*) FROM ruststream.running_delivery WHERE id::int > 6'), '0', "$name: they no longer run");

	is( sql(refill(2)
			  . "UPDATE jobs SET id = id + 100, attempt = id; $claim
			SELECT attempt FROM ruststream.running_delivery WHERE id::int > 100 ORDER BY id"),
		"1\n2",
		"$name: running_delivery shows the running attempt of a leased task");
	is( sql("UPDATE jobs SET group_name = 'other';
			SELECT FROM held, ruststream.settle('jobs', id, lease => lease); $outcomes"),
		'completed completed',
		"$name: a task keeps its lease if it moves to another group while it runs");

	is(errors_of(<<'SQL'), '22004 22004 22004 22023 22P02 22P02 42704 22023 42501', "$name: it refuses bad calls");
SELECT ruststream.ack_many(NULL, '{}', '{}');
SELECT ruststream.ack_many('jobs', NULL, '{}');
SELECT ruststream.ack_many('jobs', '{1}', '{NULL}');
SELECT ruststream.ack_many('jobs', '{1,2}', '{1}');
SELECT ruststream.ack_many('jobs', '{x}', '{1}');
SELECT ruststream.ack_many('jobs', '{0}', '{x}');
SELECT ruststream.ack_many('absent', '{}', '{}');
SELECT ruststream.subscribe('locks', ruststream.create_queue('locks', 'row_lock'), NULL);
SELECT ruststream.ack_many('locks', '{}', '{}');
SET ROLE stranger;
SELECT ruststream.ack_many('jobs', '{}', '{}');
SQL

	is(errors_of(refill(2) . <<"SQL"), '23505 55000', "$name: it notices deferred violations, and a new trigger");
CREATE TABLE once (i int UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION reopen() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.processed_at := NULL; RETURN NEW; END';
$claim $claim
BEGIN; INSERT INTO once VALUES (1), (1); $ack ROLLBACK;
BEGIN; $ack INSERT INTO once VALUES (1), (1); ROLLBACK;
BEGIN; CREATE TRIGGER reopen BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION reopen(); $ack ROLLBACK;
SQL
}

# The rest is about the plain SQL edition.

sql(refill(60, 'CASE WHEN i > 50 THEN i END') . "SELECT pg_stat_statements_reset(); $claim");
is(sql($statements), '1', 'a claim needs one statement on the queue for 50 rows');

sql(refill(50) . <<"SQL");
CREATE FUNCTION notify_workers() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NOTIFY ruststream; RETURN NULL; END';
CREATE TRIGGER notify_workers AFTER INSERT ON jobs FOR EACH STATEMENT EXECUTE FUNCTION notify_workers();
SELECT ruststream.claim('jobs', 0), pg_stat_statements_reset(); $claim $ack
SQL
is(sql("$statements; DROP TRIGGER notify_workers ON jobs"), '2', 'a trigger for INSERT does not turn the sets off');

sql(refill(50, 'i') . "$claim SELECT pg_stat_statements_reset(); $ack");
is(sql($statements), '1', 'so does the ack of 50 live leases with keys');
my $recent = q{SELECT ruststream_internal.session_value('cursor', id) -> 'recent'
	FROM ruststream_internal.subscription WHERE name = 'jobs'};
is(sql(refill(1, 7) . "$claim $ack $recent"), qq({1}\n["7"]), 'the session remembers the key for its next claims');

is( errors_of(
		refill(1)
		  . "$claim $claim BEGIN; ALTER SCHEMA ruststream OWNER TO stranger; $ack ROLLBACK;
		$claim BEGIN; ALTER TABLE jobs OWNER TO stranger; $claim ROLLBACK"),
	'42501 42501',
	'each call keeps a superuser from the objects of an ordinary role');

# warm_up acks tasks until one takes the shortcut.  An ack misses it if a new second begins during its check.
sql(<<'SQL');
CREATE PROCEDURE warm_up() LANGUAGE plpgsql SET track_functions = pl AS $$
DECLARE
	long_way regproc := 'ruststream_internal.settle_for_caller';
	calls bigint;
BEGIN
	FOR i IN 101 .. 200 LOOP
		calls := pg_stat_get_xact_function_calls(long_way);
		INSERT INTO jobs (id, group_name, locked_until) VALUES (i, 'jobs', to_timestamp(1));
		PERFORM ruststream.settle('jobs', i::text, lease => '1000000');
		DELETE FROM jobs WHERE id = i;
		IF pg_stat_get_xact_function_calls(long_way) IS NOT DISTINCT FROM calls THEN
			RETURN;
		END IF;
	END LOOP;
	RAISE 'each ack has taken the long way';
END $$;
SQL
my $settle = q{SELECT ruststream.settle('jobs', id, lease => lease) FROM held;};
my $acked = q{acked FROM ruststream.stat_subscription WHERE subscription = 'jobs'};
sql(refill(2, 'nullif(i, 1)') . $claim);
is( sql("BEGIN; CALL warm_up(); SELECT $acked \\gset\n$settle $outcomes SELECT -:acked + $acked; ROLLBACK"),
	"t\nt\ncompleted completed\n2",
	'settle has a shortcut for the ack of a lease, which counts it');
for my $case (
	[ 'a wrong lease', '55R01', q{UPDATE held SET lease = '1'} ],
	[ 'a cancel in its own transaction', '55000', q{SELECT ruststream.cancel('jobs', 1)} ],
	[ 'a new owner of the table', '42501', 'ALTER TABLE jobs OWNER TO stranger' ],
	[ 'a new owner of the schema', '42501', 'ALTER SCHEMA ruststream OWNER TO stranger' ],
	[ 'a new trigger', '55000', 'CREATE TRIGGER reopen BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION reopen()' ],
	[ 'a renamed table', '', 'ALTER TABLE jobs RENAME TO renamed' ],
	[
		'an overtaken task of a key', '55R01',
		q{UPDATE held SET lease = '1000000'; UPDATE jobs SET locked_until = to_timestamp(1);
		INSERT INTO jobs (id, group_name, partition_key, locked_until) VALUES (3, 'jobs', '2', now() + '1 h')}
	])
{
	my ($what, $error, $change) = @$case;

	is(errors_of("BEGIN; CALL warm_up(); $change; $settle ROLLBACK"), $error, "the shortcut notices $what");
}

# The statistics have seen only ended rows, and many rows wait in front of the due ones.
sql(refill(3000) . q{UPDATE jobs SET processed_at = now(); VACUUM ANALYZE jobs;
	INSERT INTO jobs (id, group_name, priority, retry_after)
		SELECT -i, 'jobs', i % 2, now() + (1 - i % 2) * interval '1 h' FROM generate_series(1, 6000) AS i});
# With the lock of the floor, no survey adds its thousand rows.
my $surveyor = $node->background_psql($database);
$surveyor->query_safe(
	"SELECT pg_advisory_lock(hashtext('ruststream.floor'), id) FROM ruststream_internal.subscription");
my ($read) = sql(
	"BEGIN; $claim $ack SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
	WHERE relname LIKE 'jobs%'", new_session => 1) =~ /(\d+)\z/;
ok($read >= 50 && $read < 500, "a set of 50 reads few of the other rows ($read)");
$surveyor->quit;

my $other = $node->background_psql($database);
sql(refill(3, 1));
$other->query_safe("BEGIN; $claim");
is(sql('SELECT id FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED'), "2\n3", 'a claim locks no other row of a key');
$other->query_safe('ROLLBACK');

# With a trigger, the edition treats each row singly.
my $trigger =
  'CREATE TRIGGER singly BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();';
my $rounds = <<"SQL" x 3;
WITH c AS (SELECT * FROM ruststream.claim('jobs', 15)), kept AS (INSERT INTO held SELECT id, lease FROM c)
	SELECT id, attempt, payload, headers, "row" FROM c;
$ack
SQL
$rounds .= 'SELECT id, attempt, locked_until, outcome, processed_at IS NULL FROM jobs ORDER BY id;';
for my $case (
	[ 'few priorities', 'priority = id % 7' ],
	[ 'some keys', 'partition_key = CASE WHEN id % 23 = 0 THEN id % 2 END' ],
	[ 'many waiting priorities', q{priority = id, retry_after = now() + sign(90 - id) * interval '1 h'} ])
{
	my ($what, $change) = @$case;

	sql(refill(200) . "UPDATE jobs SET payload = to_jsonb(id), headers = jsonb_build_object('h', id), attempt = id % 4,
			group_name = CASE id % 13 WHEN 0 THEN 'other' ELSE 'jobs' END,
			retry_after = now() + (id % 5 - 3) * interval '1 h',
			locked_until = now() + CASE id % 11 WHEN 0 THEN interval '1 h' WHEN 1 THEN '-1 h' END;
		UPDATE jobs SET $change");
	is(sql("BEGIN; $rounds ROLLBACK"), sql("BEGIN; $trigger $rounds ROLLBACK"), "$what: sets equal single rows");
}

sql(refill(4));
$other->query_safe(q{BEGIN; SELECT FROM ruststream.claim('jobs', 1)});
is(sql(q{SELECT id FROM ruststream.claim('jobs', 2)}), "2\n3", 'a set skips the rows of a concurrent claim');
$other->query_safe('ROLLBACK');

# A cast holds a claim between its snapshot and its first lock, while another claim commits.
sql(refill(3) . <<'SQL');
CREATE TYPE gate AS ENUM ('gate');
CREATE FUNCTION pass(gate) RETURNS json LANGUAGE sql AS $$ SELECT pg_advisory_xact_lock(1); SELECT json '1' $$;
CREATE CAST (gate AS json) WITH FUNCTION pass;
ALTER TABLE jobs ADD gate gate DEFAULT 'gate';
SELECT ruststream.claim('jobs', 0);
SQL
my $late = $node->background_psql($database);
$other->query_safe('SELECT pg_advisory_lock(1)');
$late->query_until(qr/started/, "\\echo started\n$claim\n");
wait_until($node, 'SELECT count(*) FROM pg_locks WHERE NOT granted', '1', $database);
$other->query_safe(q{SELECT FROM ruststream.claim('jobs', 2); SELECT pg_advisory_unlock(1)});
is($late->query_safe('SELECT id FROM held'), '3', 'a set skips the rows that were leased after its snapshot');
$_->quit for $other, $late;

done_testing();
