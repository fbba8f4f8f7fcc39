# Which task a busy worker starts next, and whether it waits for the flush of its claim.  Handlers
# sleep, so a number of deliveries is a lower bound for a time, however slow the machine is.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('turns', conf => <<'CONF');
ruststream.max_workers = 1
ruststream.idle_timeout = 100ms
wal_writer_delay = 10s
CONF

sql_connects_to($node);

sql(<<'SQL');
CREATE TABLE done (number serial, subscription text, id bigint);
CREATE FUNCTION handle(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE sql AS $$
	INSERT INTO done (subscription, id) VALUES (delivery.subscription, delivery.id::bigint);
	SELECT pg_sleep((task ->> 'sleep')::float);
$$;
SELECT ruststream.create_queue(name) FROM unnest('{slow, quick}'::text[]) AS name;
SELECT ruststream.subscribe(name, name, 'handle', poll_interval => '1 h') FROM unnest('{slow, quick}'::text[]) AS name;
INSERT INTO slow (id, priority, payload) OVERRIDING SYSTEM VALUE
	SELECT i, 5, '{"sleep": 0.05}' FROM generate_series(1001, 3000) AS i;
SQL
wait_until($node, 'SELECT count(*) > 2 FROM done');

# Run SQL, and return the number of slow deliveries from then until a condition on "done" holds.
sub slow_deliveries_until
{
	my ($sql, $condition) = @_;
	my $from = sql("$sql; SELECT max(number) FROM done");

	wait_until($node, "SELECT count(*) > 0 FROM done WHERE $condition");
	return sql("SELECT count(*) FROM done WHERE subscription = 'slow' AND number > $from"
		  . " AND number < (SELECT number FROM done WHERE $condition)");
}

# ------------------------------------------------------ rows in front of the cursor

my $insert = 'INSERT INTO slow (id, priority, payload, retry_after) OVERRIDING SYSTEM VALUE VALUES';
sql("$insert (2, 5, '{}', 'infinity')");
cmp_ok(slow_deliveries_until("$insert (1, 5, '{}', to_timestamp(0))", 'id = 1'),
	'<', 10, 'a task with a smaller id waits for fewer than ten deliveries');
cmp_ok(slow_deliveries_until('UPDATE slow SET retry_after = to_timestamp(0) WHERE id = 2', 'id = 2'),
	'<', 10, 'a task that another session releases waits for fewer than ten deliveries');
cmp_ok(slow_deliveries_until("$insert (5000, 1, '{}', to_timestamp(0))", 'id = 5000'),
	'<', 10, 'a more urgent task waits for fewer than ten deliveries');

# ------------------------------------------------------------------ turns by time

my $publish = "INSERT INTO quick (id, payload) OVERRIDING SYSTEM VALUE SELECT i, '{}' FROM generate_series";
cmp_ok(slow_deliveries_until("$publish(6000, 6000) AS i", 'id = 6000'),
	'<', 4, 'a busy subscription delays a quiet one by only a few deliveries');
cmp_ok(slow_deliveries_until("$publish(7001, 7200) AS i", 'id = 7200'),
	'<', 100, 'turns are measured in time, not in tasks');
sql("SELECT ruststream.unsubscribe('slow')");

# ------------------------------------------------------------ the flush of a claim

# A trigger records the position of the claim in the WAL.
sql(<<'SQL');
CREATE TABLE claims (lsn pg_lsn, is_flushed boolean);
CREATE FUNCTION note_position() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO claims VALUES (pg_current_wal_insert_lsn());
	RETURN NEW;
END $$;
CREATE FUNCTION note_flush(task jsonb) RETURNS void LANGUAGE sql AS $$
	UPDATE claims SET is_flushed = pg_current_wal_flush_lsn() > lsn WHERE is_flushed IS NULL;
$$;
SELECT ruststream.create_queue('leased', form => 'lease');
SELECT ruststream.create_queue('keyed', form => 'advisory_lock', lock_key => 'keyed-{id}');
SQL
for my $queue ('leased', 'keyed')
{
	sql(<<"SQL");
CREATE TRIGGER note_position BEFORE UPDATE ON $queue FOR EACH ROW EXECUTE FUNCTION note_position();
SELECT ruststream.subscribe('$queue', '$queue', 'note_flush');
SQL
	for my $case ([ 'f', 'does not wait for the flush of a claim' ], [ 't', 'flushes each claim with max_attempts' ])
	{
		sql("DELETE FROM claims; INSERT INTO $queue (payload) SELECT '{}' FROM generate_series(1, 20)");
		wait_until_empty($node, $queue);
		is(sql('SELECT bool_and(is_flushed) FROM claims'), $case->[0], "$queue: the worker $case->[1]");
		sql("SELECT ruststream.alter_subscription('$queue', max_attempts => 5)");
	}
}

# ------------------------------------------------------- a role without a worker

# No publisher announces a replicated row, and its role has given up its worker.  Such a role polls
# once per second with this idle_timeout.
sql(<<'SQL');
CREATE ROLE clerk LOGIN;
CREATE SCHEMA clerk AUTHORIZATION clerk;
SET SESSION AUTHORIZATION clerk;
SELECT ruststream.create_queue('clerk.jobs');
CREATE FUNCTION clerk.nothing(task jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('clerk', 'clerk.jobs', 'clerk.nothing', poll_interval => '1 s');
INSERT INTO clerk.jobs (payload) VALUES ('{}');
SQL
wait_until_empty($node, 'clerk.jobs');
sql("$publish(8000, 8000) AS i");
wait_for_empty($node, 'quick', 'another role takes the only worker');
sql("SET session_replication_role = replica; INSERT INTO clerk.jobs (payload) VALUES ('{}')");
wait_for_empty($node, 'clerk.jobs', 'a role without a worker finds a row that was not announced');
$node->stop;

done_testing();
