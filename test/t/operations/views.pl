# The views run no users' code and do not wait for locks.  The history of failures has a limited
# length.  Also, COMMIT PREPARED and ALTER DATABASE start workers if there are new subscriptions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('looking', conf => <<'CONF');
max_prepared_transactions = 5
ruststream.max_workers = 16
CONF

sub as
{
	my ($role, $sql) = @_;
	return $node->safe_psql('postgres', $sql, extra_params => [ '-U', $role ]);
}

# Return columns of ruststream.status, as the superuser sees them.
sub status
{
	my ($subscription, $columns) = @_;
	return $node->safe_psql('postgres',
		"SELECT $columns FROM ruststream_internal.full_status WHERE subscription = '$subscription'");
}

$node->safe_psql('postgres', <<'SQL');
CREATE ROLE keeper LOGIN;
CREATE SCHEMA keeper AUTHORIZATION keeper;
SQL

# Create a queue of the role keeper.  By default, no worker serves it.
sub make_queue
{
	my ($name, $workers) = @_;

	$workers //= 0;
	as('keeper', <<"SQL");
SET search_path = keeper;
SELECT ruststream.create_queue('$name', retention => '0');
CREATE FUNCTION handle_$name(job $name) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('$name', '$name', 'handle_$name', workers => $workers, poll_interval => '100 ms');
SQL
}

# Set the expression that decides which rows of a queue are visible.
sub set_policy
{
	my ($name, $expression) = @_;

	as('keeper', <<"SQL");
ALTER TABLE keeper.$name ENABLE ROW LEVEL SECURITY;
ALTER TABLE keeper.$name FORCE ROW LEVEL SECURITY;
CREATE POLICY p ON keeper.$name USING ($expression) WITH CHECK (true);
SQL
}

# ---------------------------------------------------------------- users' code

# Any use of the code that is attached to these tables fails.  Planning a query would run all of it.
as('keeper', <<'SQL');
SET search_path = keeper;
CREATE FUNCTION trap() RETURNS integer LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
	IF pg_catalog.current_setting('application_name') = 'looking' THEN
		RAISE EXCEPTION 'user code has run';
	END IF;
	RETURN 1;
END $$;
CREATE TABLE trapped (id bigint PRIMARY KEY, payload jsonb, CONSTRAINT trap CHECK (id > trap()),
	processed_at timestamptz, outcome text) PARTITION BY RANGE (id);
CREATE TABLE trapped_1 PARTITION OF trapped FOR VALUES FROM (1) TO (1000);
CREATE TABLE trapped_2 (outcome text, processed_at timestamptz, payload jsonb, dropped integer, id bigint NOT NULL, CONSTRAINT trap CHECK (id > trap()));
ALTER TABLE trapped_2 DROP dropped;
ALTER TABLE trapped ATTACH PARTITION trapped_2 FOR VALUES FROM (1000) TO (2000);
CREATE INDEX ON trapped (id) WHERE trap() = 1;
CREATE INDEX ON trapped ((id + trap()));
CREATE STATISTICS trapped ON (id + trap()), (id - trap()) FROM trapped_1;
CREATE INDEX ON trapped (id) WHERE processed_at IS NULL;
CREATE INDEX ON trapped (processed_at) WHERE processed_at IS NOT NULL;
CREATE INDEX ON trapped (id) WHERE processed_at IS NOT NULL AND outcome = 'dead';
SELECT ruststream.attach_queue('trapped', id_column => 'id', payload_column => 'payload',
	processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0');
CREATE FUNCTION handle_trapped(job trapped) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('trapped', 'trapped', 'handle_trapped', workers => 0);
INSERT INTO trapped VALUES (10), (11), (1010);
INSERT INTO trapped VALUES (12, NULL, now(), 'dead');
SQL
{
	local $ENV{PGAPPNAME} = 'looking';
	is(status('trapped', 'state, ready, dead, capped'),
		'no_workers|3|1|f', 'the views run no code that is attached to a table');
}

# The views do not run policies, either.  This policy would hang, and ignore every cancel.
make_queue('calm');
as('keeper', "INSERT INTO keeper.calm (payload) VALUES ('{}')");
make_queue('moody');
as('keeper', <<'SQL');
INSERT INTO keeper.moody (payload) VALUES ('{}');
CREATE FUNCTION keeper.wait_for_ever() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	LOOP
		BEGIN
			PERFORM pg_catalog.pg_sleep(3600);
		EXCEPTION WHEN query_canceled THEN
			NULL;
		END;
	END LOOP;
END $$;
CREATE FUNCTION keeper.refuse(whom text) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	IF pg_catalog.current_setting('application_name') LIKE whom THEN
		RAISE EXCEPTION 'moody' USING ERRCODE = 'query_canceled';
	END IF;
	RETURN true;
END $$;
SQL
set_policy('moody', 'keeper.wait_for_ever()');
is(status('moody', 'state, capped, ready'), 'no_workers|t|', 'for a table with policies, status shows no numbers');
is(status('calm', 'capped, ready'), 'f|1', 'status shows the numbers of other queues');

# If a policy raises query_canceled, the subscription breaks, so the worker does not retry immediately.
as('keeper', <<'SQL');
ALTER POLICY p ON keeper.moody USING (keeper.refuse('ruststream: %'));
SELECT ruststream.alter_subscription('moody', workers => 1);
SQL
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation LIKE 'moody; not counted: %' FROM ruststream.status WHERE subscription = 'moody'",
	'a subscription whose policy fails is broken');
as('keeper', 'ALTER POLICY p ON keeper.moody USING (true)');
wait_for_empty($node, 'keeper.moody', 'the subscription resumes when the policy has changed');

# -------------------------------------------------------------------- locked

# Use a prepared transaction, because its locks need no session.
sub while_held
{
	my ($sql, $what) = @_;

	$node->safe_psql('postgres', "BEGIN; $sql; PREPARE TRANSACTION 'held'");
	is(status('calm', 'state'), 'locked', $what);
	is(status('moody', 'state'), 'ok', 'while one queue is locked, status shows the others');
	$node->safe_psql('postgres', "ROLLBACK PREPARED 'held'");
	is(status('calm', 'state'), 'no_workers', 'status shows the queue after the lock was released');
}

while_held('LOCK TABLE keeper.calm', 'status does not wait for a lock on the table');
while_held('REINDEX INDEX keeper.calm_pkey', 'status does not wait for a lock on an index');

as('keeper', <<'SQL');
SET search_path = keeper;
SELECT ruststream.unsubscribe('calm');
CREATE TABLE parted (id bigint GENERATED ALWAYS AS IDENTITY, payload jsonb NOT NULL, PRIMARY KEY (id)) PARTITION BY RANGE (id);
CREATE TABLE parted_1 PARTITION OF parted FOR VALUES FROM (1) TO (1000);
CREATE TABLE parted_2 PARTITION OF parted FOR VALUES FROM (1000) TO (2000);
SELECT ruststream.attach_queue('parted', id_column => 'id', payload_column => 'payload', delete_finished => true);
CREATE FUNCTION handle_parted(job parted) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('calm', 'parted', 'handle_parted', workers => 0);
SQL
while_held('LOCK TABLE keeper.parted_2', 'status does not wait for a lock on a partition');

# --------------------------------------------------------------- row limits

if (long_run())
{
	# A prepared transaction keeps a snapshot, so deleted rows stay in the index.
	make_queue('gone');
	as('keeper', 'ALTER TABLE keeper.gone SET (autovacuum_enabled = off)');
	as('keeper', q{INSERT INTO keeper.gone (payload) SELECT '{}' FROM generate_series(1, 1000000)});
	$node->safe_psql('postgres', "BEGIN; SELECT pg_current_xact_id(); PREPARE TRANSACTION 'old'");
	is(status('gone', 'capped, ready'), 't|10000', 'status counts a million rows up to its limit');
	as('keeper', 'DELETE FROM keeper.gone');
	is(status('gone', 'capped, ready'), 't|', 'status shows no number for a million deleted rows');
	my (undef, undef, $error) = $node->psql('postgres',
		"SET statement_timeout = '1 ms'; SELECT count(*) FROM ruststream.status WHERE subscription = 'gone'");
	like($error, qr/canceling statement due to statement timeout/, 'statement_timeout can end a query of status');
	$node->safe_psql('postgres', "ROLLBACK PREPARED 'old'");
}

# ----------------------------------------------------- length of the history

as('keeper', <<'SQL');
SET search_path = keeper;
SELECT ruststream.create_queue('thrown', retention => '0');
CREATE FUNCTION handle_thrown(job thrown) RETURNS ruststream.outcome LANGUAGE sql AS $$ SELECT ruststream.dead_letter('because') $$;
INSERT INTO thrown (payload) SELECT '{}' FROM generate_series(1, 1200);
SELECT ruststream.subscribe('thrown', 'thrown', 'handle_thrown');
SQL
wait_for_empty($node, 'keeper.thrown', 'all rows are dead');
wait_for(
	$node,
	'SELECT count(*) = 1000 FROM ruststream_internal.failure_history',
	'old reasons are deleted, like old errors');

# Without workers, drain deletes old failures.
my $plain = new_node('plain', preload => 0);
$plain->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE TABLE seen (failures bigint);
CREATE FUNCTION handle(job jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	CASE job.payload ->> 'do'
		WHEN 'count' THEN
			INSERT INTO seen SELECT count(*) FROM ruststream.failure;
			RETURN ruststream.ack();
		WHEN 'cancel' THEN
			PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(3600);
		ELSE
			RETURN ruststream.dead_letter('because');
	END CASE;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
INSERT INTO jobs (payload) SELECT '{"do": "fail"}' FROM generate_series(1, 2100);
INSERT INTO jobs (payload) VALUES ('{"do": "count"}'), ('{"do": "cancel"}');
SQL
isnt($plain->psql('postgres', "CALL ruststream.drain('jobs')"), 0, 'a drain is cancelled');
is($plain->safe_psql('postgres', 'SELECT failures FROM seen'),
	1100, 'the drain has deleted old failures during its deliveries');
is($plain->safe_psql('postgres', 'SELECT count(*) FROM ruststream_internal.failure_history'),
	1000, 'the drain has deleted old failures at its end');
$plain->stop;

# --------------------------------------------------------- new subscriptions

$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('later', retention => '0');
INSERT INTO later (payload) VALUES ('{}');
CREATE FUNCTION handle_later(job later) RETURNS void LANGUAGE sql AS '';
BEGIN;
SELECT ruststream.subscribe('later', 'later', 'handle_later');
PREPARE TRANSACTION 'registered';
SQL
$node->safe_psql('postgres', "COMMIT PREPARED 'registered'", new_session => 1);
wait_for_empty($node, 'later', 'COMMIT PREPARED starts a worker for a subscription of that transaction');

$node->safe_psql('postgres', 'CREATE DATABASE other');
$node->safe_psql('other', <<'SQL');
BEGIN;
CREATE EXTENSION ruststream;
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
INSERT INTO jobs (payload) VALUES ('{}');
PREPARE TRANSACTION 'created';
SQL
$node->safe_psql('other', "COMMIT PREPARED 'created'", new_session => 1);
wait_for_empty($node, 'jobs', 'COMMIT PREPARED starts a worker if that transaction has created the extension', 'other');

# A database did not accept connections when the server started.
$node->safe_psql('postgres', 'ALTER DATABASE other ALLOW_CONNECTIONS false');
$node->restart;
wait_for(
	$node,
	"SELECT count(*) > 0 FROM ruststream.stat_worker WHERE subscription = 'later'",
	'the subscriptions of other databases are served');
is( $node->safe_psql(
		'postgres',
		"SELECT count(*) FROM pg_stat_activity WHERE datname = 'other' AND backend_type LIKE 'ruststream %'"),
	0,
	'no process of ours runs in the database that accepts no connections');
$node->safe_psql('postgres', 'ALTER DATABASE other ALLOW_CONNECTIONS true');
wait_for(
	$node,
	"SELECT count(*) > 0 FROM pg_stat_activity WHERE datname = 'other' AND backend_type = 'ruststream worker'",
	'workers start when ALTER DATABASE allows connections again');

$node->stop;
done_testing();
