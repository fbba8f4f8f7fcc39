# Workers are woken when an insert commits.  The poll interval is one hour, so the rows in this test
# are delivered only because a worker was woken.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('wake', preload => 'views', conf => <<'CONF');
max_prepared_transactions = 2
log_min_messages = log
ruststream.idle_timeout = 1h
CONF

$node->safe_psql('postgres', <<'SQL');
CREATE TABLE done (queue text, id text, pid int DEFAULT pg_backend_pid(), UNIQUE (queue, id));
SELECT ruststream.create_queue('jobs', retention => NULL); -- pruning would wake the workers too
CREATE FUNCTION handle(job jobs, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO done (queue, id) VALUES (d.subscription, d.id);
	IF job.payload ? 'gate' THEN
		PERFORM pg_advisory_xact_lock_shared(1);
	END IF;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', workers => 3, poll_interval => '1 h');
SQL

# All workers have been idle for a while, so no wake-up is on its way.  Also check
# pg_stat_activity, because stat_worker omits a new worker until it has loaded a subscription.
my $idle =
	"SELECT bool_and(state = 'idle' AND since < clock_timestamp() - interval '100 ms')"
  . " AND NOT EXISTS (SELECT FROM pg_stat_activity AS a"
  . " WHERE a.backend_type = 'ruststream worker' AND a.state IS DISTINCT FROM 'idle')"
  . " FROM ruststream.stat_worker";

wait_until($node, $idle);

$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_for_empty($node, 'jobs', 'an INSERT wakes a worker');

$node->safe_psql('postgres', "SELECT ruststream.publish('jobs', '{}')");
wait_for_empty($node, 'jobs', 'publish wakes a worker');

wait_until($node, $idle);
$node->safe_psql('postgres', "COPY jobs (payload) FROM PROGRAM 'echo {}; echo {}; echo {}'");
wait_for_empty($node, 'jobs', 'COPY wakes a worker');

wait_until($node, $idle);
$node->safe_psql('postgres', "BEGIN; SAVEPOINT s; INSERT INTO jobs (payload) VALUES ('{}'); RELEASE s; COMMIT");
wait_for_empty($node, 'jobs', 'an INSERT in a savepoint wakes a worker');

# No worker is woken before the commit, or after a rollback.
wait_until($node, $idle);
my $since = "SELECT string_agg(since::text, ' ' ORDER BY pid) FROM ruststream.stat_worker";
my $before = $node->safe_psql('postgres', $since);
$node->safe_psql('postgres', "BEGIN; INSERT INTO jobs (payload) VALUES ('{}'); ROLLBACK");
is($node->safe_psql('postgres', $since), $before, 'an INSERT that is rolled back wakes no worker');

$node->safe_psql('postgres', "BEGIN; INSERT INTO jobs (payload) VALUES ('{}'); PREPARE TRANSACTION 'p'");
is($node->safe_psql('postgres', $since), $before, 'PREPARE TRANSACTION wakes no worker');
my $supervisor = "FROM pg_stat_activity WHERE backend_type = 'ruststream supervisor' AND datname = 'postgres'";
$before = $node->safe_psql('postgres', "SELECT query_start $supervisor");
$node->safe_psql('postgres', "COMMIT PREPARED 'p'", new_session => 1);
wait_for_empty($node, 'jobs', 'COMMIT PREPARED in another session wakes a worker');
is($node->safe_psql('postgres', "SELECT query_start $supervisor"), $before || 'a time', 'but not the supervisor');

wait_until($node, $idle);
$node->safe_psql('postgres', "SET session_replication_role = replica; INSERT INTO jobs (payload) VALUES ('{}')");
is($node->safe_psql('postgres', 'SELECT count(*) FROM jobs WHERE outcome IS NULL'),
	'1', 'an INSERT that fires no trigger wakes no worker');
$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_for_empty($node, 'jobs', 'the next INSERT wakes a worker, which delivers both rows');

# The row trigger that docs/sql/queues.md recommends.
my ($row_trigger) = slurp_file(source_dir() . '/docs/sql/queues.md') =~ /^(CREATE TRIGGER wake_rows .*?)^```/ms;
$node->safe_psql('postgres', <<'SQL' . $row_trigger =~ s/jobs/parted/gr);
CREATE TABLE parted (id int PRIMARY KEY, payload jsonb) PARTITION BY RANGE (id);
CREATE TABLE middle PARTITION OF parted DEFAULT PARTITION BY RANGE (id);
CREATE TABLE leaf PARTITION OF middle DEFAULT;
CREATE FUNCTION ignore(parted) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.attach_queue('parted', 'id', delete_finished => true);
INSERT INTO parted VALUES (1);
SQL
$node->safe_psql('postgres',
	"BEGIN; SELECT ruststream.subscribe('parted', 'parted', 'ignore', poll_interval => '1 h'); PREPARE TRANSACTION 'p'"
);
$node->safe_psql('postgres', "COMMIT PREPARED 'p'", new_session => 1);
wait_for_empty($node, 'parted', 'COMMIT PREPARED starts a new subscription');
wait_until($node, $idle);
$node->safe_psql('postgres', 'SET session_replication_role = replica; INSERT INTO leaf VALUES (2)');
wait_for_empty($node, 'parted', 'with a row trigger, a replicated INSERT into a partition wakes a worker');
$node->safe_psql('postgres', 'DROP TABLE parted CASCADE');
$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_until_empty($node, 'jobs');

# One commit with several rows wakes several workers.
my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
wait_until($node, $idle);
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) SELECT '{"gate": 1}' FROM generate_series(1, 3)));
wait_for($node, "SELECT count(*) = 3 FROM ruststream.running_delivery", 'one commit of three rows wakes three workers');
$gate->query_safe('SELECT pg_advisory_unlock(1)');
wait_for_empty($node, 'jobs', 'the three workers deliver their rows');
$gate->quit;

# A busy worker also delivers rows that arrive in the meantime.
$node->safe_psql('postgres', "INSERT INTO jobs (payload) SELECT '{}' FROM generate_series(1, 200)");
wait_for_empty($node, 'jobs', 'many rows are delivered by few workers');

# Several subscriptions read different groups of one queue.
$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('grouped', groups => true, retention => '0');
CREATE FUNCTION grouped_handler(job grouped) RETURNS void LANGUAGE sql
AS 'INSERT INTO done (queue, id) VALUES (job.group_name, job.id)';
SELECT ruststream.subscribe('red', 'grouped', 'grouped_handler', poll_interval => '1 h');
SELECT ruststream.subscribe('blue', 'grouped', 'grouped_handler', poll_interval => '1 h');
SQL
wait_until($node, $idle);
for my $group ('red', 'blue')
{
	$node->safe_psql('postgres', "INSERT INTO grouped (group_name, payload) VALUES ('$group', '{}')");
	wait_for_empty($node, 'grouped', "a row for group $group wakes a worker");
}

# The trigger of a partitioned queue fires if the INSERT names the queue.
$node->safe_psql('postgres', <<'SQL');
CREATE TABLE parted (id bigint PRIMARY KEY, payload jsonb) PARTITION BY RANGE (id);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES FROM (0) TO (1000);
SELECT ruststream.attach_queue('parted', 'id', payload_column => 'payload', delete_finished => true);
CREATE FUNCTION parted_handler(job parted) RETURNS void LANGUAGE sql
AS 'INSERT INTO done (queue, id) VALUES (''parted'', job.id)';
SELECT ruststream.subscribe('parted', 'parted', 'parted_handler', poll_interval => '1 h');
SQL
wait_until($node, $idle);
$node->safe_psql('postgres', "INSERT INTO parted VALUES (1, '{}')");
wait_for_empty($node, 'parted', 'an INSERT into a partitioned queue wakes a worker');

# A run that only updates a derived table wakes the workers of that queue, inside and outside the server.
$node->safe_psql('postgres', <<'SQL');
CREATE EXTENSION ruststream_derive;
CREATE TABLE doc AS SELECT 1 AS id, 'first' AS body;
CREATE VIEW texts AS TABLE doc;
CREATE TABLE vec (id int PRIMARY KEY, body text, result text, processed_at timestamptz, locked_until timestamptz);
CREATE INDEX ON vec (id) WHERE processed_at IS NULL;
CREATE FUNCTION embed(task vec) RETURNS void LANGUAGE sql AS 'UPDATE vec SET result = task.body';
SELECT ruststream.derive('vec', 'texts', '{id}', reset => '{processed_at, locked_until}');
SELECT ruststream.attach_queue('vec', 'id', processed_at_column => 'processed_at', locked_until_column => 'locked_until');
SELECT ruststream.subscribe('embed', 'vec', 'embed', poll_interval => '1 h');
SQL
wait_until($node, "SELECT count(*) = 1 FROM vec WHERE result = 'first'");
wait_until($node, $idle);
$node->safe_psql('postgres', "UPDATE doc SET body = 'second'");
wait_for($node, "SELECT result = 'second' FROM vec", 'a reset wakes a worker');

$node->safe_psql('postgres', "SELECT ruststream.subscribe('embed', 'vec', NULL, poll_interval => '1 h')");
my $outside = $node->background_psql('postgres');
$outside->query_until(qr/begun/, "\\echo begun\nCALL ruststream.wait('embed', '1 h');\nSELECT body FROM vec;\n");
wait_until($node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE query LIKE 'CALL ruststream.wait%' AND wait_event_type = 'Extension'"
);
$node->safe_psql('postgres', "UPDATE doc SET body = 'third'");
like($outside->query_until(qr/\w\n/, ''), qr/third/, 'a reset ends ruststream.wait');
$outside->quit;

# A timer wakes the worker when a delayed row is due.
$node->safe_psql('postgres', "INSERT INTO jobs (payload, retry_after) VALUES ('{}', clock_timestamp() + '1 s')");
wait_for_empty($node, 'jobs', 'a delayed row is delivered without polling');

# The same with more priorities than a claim checks one by one.
$node->safe_psql('postgres',
		"INSERT INTO jobs (payload, priority, retry_after)"
	  . " SELECT '{}', i, clock_timestamp() + CASE i WHEN 777 THEN interval '1 s' ELSE '1 day' END FROM generate_series(1, 1000) AS i"
);
wait_for(
	$node,
	'SELECT count(*) = 999 FROM jobs WHERE outcome IS NULL',
	'a delayed row among a thousand priorities is delivered without polling');

is($node->safe_psql('postgres', 'SELECT count(*) FROM ruststream.failure'), '0', 'no delivery has failed');
$node->stop;

done_testing();
