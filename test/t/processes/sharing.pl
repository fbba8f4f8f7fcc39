# Roles and databases share a server with the default max_worker_processes.  One role never takes
# everything, and a database needs no process while nothing is due.  Each poll interval is an hour.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# A role without a worker looks at its queues after 60 seconds.  Give up before that.
$PostgreSQL::Test::Utils::timeout_default = 45;

my $node = new_node('sharing', conf => 'max_worker_processes = 8');

sql_connects_to($node);

sub state_of
{
	return "SELECT state FROM ruststream.status WHERE subscription = '$_[0]'";
}

# ----------------------------------------------------------------------- processes

my $blocked = "FROM pg_stat_activity WHERE wait_event = 'advisory'";
my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
sql(<<'SQL');
CREATE ROLE greedy LOGIN;
CREATE ROLE modest LOGIN;
GRANT CREATE ON SCHEMA public TO greedy, modest;
CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION block(jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(1)';
SET SESSION AUTHORIZATION greedy;
SELECT ruststream.subscribe('slow', ruststream.create_queue('slow'), 'block', workers => 20, poll_interval => '1 h');
SELECT ruststream.subscribe('own', ruststream.create_queue('own'), 'nothing', poll_interval => '1 h');
INSERT INTO slow (payload) SELECT '{}' FROM generate_series(1, 20);
SQL
wait_for($node, "SELECT count(*) $blocked", 'one role gets three of the four workers', '3');
sql("INSERT INTO own (payload) VALUES ('{}')");
wait_for($node, state_of('own'), 'status shows that its other subscription gets no worker', 'no_slot');
is(sql(state_of('slow')), 'ok', 'the subscription that has the workers is running');

my @callers = map { $node->background_psql('postgres', extra_params => [ '-U', 'greedy' ]) } 1 .. 4;
$_->query_until(qr/calls/, "\\echo calls\nSELECT ruststream.autonomous('SELECT pg_advisory_xact_lock_shared(1)');\n")
  for @callers;
wait_for($node, "SELECT count(*) $blocked", 'its autonomous sessions get two more processes', '5');
sql("SET SESSION AUTHORIZATION greedy; SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease'), 'nothing'), ruststream.publish('leased', '{}')"
);
wait_for(
	$node,
	"SELECT state, explanation ~ 'heartbeat' FROM ruststream.status WHERE subscription = 'leased'",
	'it then gets no heartbeat', 'broken|t');

sql(<<'SQL');
SET SESSION AUTHORIZATION modest;
SELECT ruststream.subscribe('quick', ruststream.create_queue('quick'), 'nothing', poll_interval => '1 h');
INSERT INTO quick (payload) VALUES ('{}');
SQL
wait_for_empty($node, 'quick', 'a new subscription of another role is served');
is($node->safe_psql('postgres', q{SELECT ruststream.autonomous('SELECT')}, extra_params => [ '-U', 'modest' ]),
	'1', 'an idle worker yields to an autonomous session');
is(sql("SELECT count(*) $blocked"), '5', 'the first role has stayed within its share');
$gate->quit;
$_->quit for @callers;
wait_for_empty($node, 'own', 'its other subscription is served afterwards');
wait_for_empty($node, 'leased', 'it gets a heartbeat afterwards');
wait_until_empty($node, 'slow');
sql("SELECT ruststream.unsubscribe('leased')");

sub notice_of
{
	return ($node->psql('postgres', "SELECT ruststream.alter_subscription('quick', workers => $_[0])"))[2];
}

like(
	notice_of(16),
	qr/NOTICE: .* only 3 of its 16 workers.*HINT: .*max_worker_processes to at least 42, .* at least 21\./s,
	'a notice names the settings for more workers');
cmp_ok(
	(notice_of(1000) =~ /at least (\d+)\. Then/)[0],
	'<=',
	sql("SELECT max_val FROM pg_settings WHERE name = 'ruststream.max_workers'"),
	'.. and the server accepts them for the greatest number');
is(notice_of($_), '', "$_ workers need no notice") for 3, 1;

# ------------------------------------------------------------------- shared memory

# The role gets one subscription more than its share.  Copies of a row are much cheaper than calls.
sql(<<'SQL');
SELECT ruststream.pause('slow');
SET session_replication_role = replica;
INSERT INTO ruststream_internal.subscription OVERRIDING SYSTEM VALUE
SELECT c.* FROM ruststream_internal.subscription AS s, generate_series(1, 6142) AS i,
	jsonb_populate_record(s, jsonb_build_object('id', -i, 'name', 'copy' || i)) AS c
WHERE s.name = 'slow';
RESET session_replication_role;
SET SESSION AUTHORIZATION greedy;
SELECT ruststream.subscribe('excess', ruststream.create_queue('excess'), 'nothing'), ruststream.publish('excess', '{}');
SQL
wait_for(
	$node,
	"SELECT cause FROM ruststream.why('excess', '1')",
	'why says that a role has too many subscriptions', 'no_slot');
like(
	sql("SELECT state, explanation FROM ruststream.status WHERE subscription = 'excess'"),
	qr/^no_slot\|.*too many/,
	'status says so, too');
sql(<<'SQL');
SET SESSION AUTHORIZATION modest;
SELECT ruststream.subscribe('late', ruststream.create_queue('late'), 'nothing'), ruststream.publish('late', '{}');
SQL
wait_for_empty($node, 'late', 'a later subscription of another role is served');
sql(    "SET session_replication_role = replica; DELETE FROM ruststream_internal.subscription WHERE id < 0;"
	  . " RESET session_replication_role; SELECT ruststream.unsubscribe('slow')");
wait_for_empty($node, 'excess', 'the subscription is served when its role has fewer');

# ----------------------------------------------------------------------- databases

my @databases = map { "d$_" } 1 .. (long_run() ? 20 : 6);
sql('CREATE DATABASE model');
sql(<<'SQL', database => 'model');
CREATE EXTENSION ruststream;
CREATE TABLE started (kind text, late interval);
SELECT ruststream.create_queue('jobs'), ruststream.create_queue('leased', 'lease');
CREATE FUNCTION handle(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF task ->> 'kind' = 'retry' AND delivery.attempt = 1 THEN
		RAISE EXCEPTION 'first attempt';
	END IF;
	INSERT INTO started VALUES (task ->> 'kind', clock_timestamp() - greatest((task ->> 'due')::timestamptz, pg_postmaster_start_time()));
END $$;
CREATE FUNCTION add(queue regclass, kind text, delay interval) RETURNS text LANGUAGE sql AS $$
	SELECT ruststream.publish(queue, jsonb_build_object('kind', kind, 'due', clock_timestamp() + delay), delay => delay)::text
$$;
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS $$ INSERT INTO started VALUES ('schedule') $$;
SQL
for my $database (@databases)
{
	sql("CREATE DATABASE $database TEMPLATE model STRATEGY file_copy");
	sql("SELECT ruststream.subscribe(q, q::regclass, 'handle', poll_interval => '1 h', retry_delay => '1 s')"
		  . " FROM unnest('{jobs,leased}'::text[]) AS q",
		database => $database);
}

# Wait until each database has started tasks of this many kinds.  This is one test.
sub all_start
{
	my ($kinds, $what) = @_;

	ok(!(grep { !poll_until($node, 'SELECT count(DISTINCT kind) FROM started', $kinds, $_) } @databases), $what);
	return;
}

sql("SELECT add('jobs', 'now', '0'), add('leased', 'lease', '0'), add('jobs', 'delayed', '1 s'), add('jobs', 'retry', '0')",
	database => $_) for @databases;
all_start(4, 'each database starts new tasks, delayed tasks and retries');

$node->append_conf('postgresql.conf', 'ruststream.workers = off');
$node->reload;
wait_until($node, "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'", '0');
sql("SELECT add('jobs', 'before restart', '0'), add('jobs', 'after restart', '2 s'), ruststream.schedule('tick', '2 s', 'tick')",
	database => $_) for @databases;
$node->append_conf('postgresql.conf', 'ruststream.workers = on');
$node->restart;
all_start(7, 'after a restart, each database starts waiting tasks, delayed tasks and schedules');
note("$_: " . sql("SELECT string_agg(kind || ' ' || late, ', ') FROM started", database => $_))
  for long_run() ? @databases : ();
$node->stop;

done_testing();
