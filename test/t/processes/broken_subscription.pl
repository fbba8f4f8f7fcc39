# A subscription can break when its owner, its handler, or its table's columns or index change.  For
# the owner, this covers settings, row-level security, LOGIN, the name, privileges and DROP ROLE.
# Only the affected subscription may stop, and ruststream.status must show the reason.  No task may
# be lost, and the subscription must resume when the cause is fixed.
use strict;
use warnings;

use FindBin;
use IPC::Run;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('owner', conf => <<'CONF');
log_statement = none
ruststream.max_workers = 24
ruststream.crash_restart_delay = 50ms
CONF
my $version = $node->safe_psql('postgres', "SELECT current_setting('server_version_num')::integer / 10000");

sub as
{
	my ($role, $sql) = @_;
	return $node->safe_psql('postgres', $sql, extra_params => [ '-U', $role ]);
}

# Each owner has a schema, a queue, and a handler that writes the settings it sees.
sub make_owner
{
	my ($role) = @_;

	$node->safe_psql('postgres', "CREATE ROLE $role LOGIN; CREATE SCHEMA $role AUTHORIZATION $role");
	as($role, <<"SQL");
CREATE TABLE $role.done (id bigint, who name DEFAULT current_user, settings text);
SELECT ruststream.create_queue('$role.jobs', retention => '0');
CREATE FUNCTION $role.handle(job $role.jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS \$\$
BEGIN
	IF job.payload ? 'sleep' THEN
		PERFORM pg_catalog.pg_sleep((job.payload OPERATOR(pg_catalog.->>) 'sleep')::float8);
	END IF;
	IF job.payload ? 'lock' THEN
		PERFORM pg_catalog.pg_advisory_xact_lock(4711);
	END IF;
	INSERT INTO $role.done (id, settings) VALUES (job.id,
		pg_catalog.concat_ws(' ', pg_catalog.current_setting('work_mem'), pg_catalog.current_setting('search_path'),
			pg_catalog.current_setting('transaction_isolation')));
	RETURN ruststream.ack();
END \$\$;
SELECT ruststream.subscribe('$role', '$role.jobs', '$role.handle', retry_delay => '10 ms');
SQL
}

# Insert a task.  The lock waits for a running claim, which may not have seen the test's last change.
sub put
{
	my ($role, $payload) = @_;
	$node->safe_psql('postgres',
		"BEGIN; LOCK TABLE $role.jobs IN SHARE MODE; INSERT INTO $role.jobs (payload) VALUES ('$payload'); COMMIT");
}

sub state_of
{
	my ($role) = @_;
	return "SELECT state FROM ruststream.status WHERE subscription = '$role'";
}

sub delivers
{
	my ($role, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	put($role, '{}');
	return wait_for_empty($node, "$role.jobs", $what);
}

# Check that the subscription stops and status shows the reason, that the other subscription still
# delivers, and that the task remains.
sub stops
{
	my ($role, $why, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	put($role, '{}');
	wait_for(
		$node,
		"SELECT EXISTS (SELECT FROM ruststream.status WHERE subscription = '$role'"
		  . " AND state = 'broken' AND explanation LIKE '$why')",
		"$what: the subscription stops, and status shows the reason"
	) or diag($node->safe_psql('postgres', state_of($role)));
	note($node->safe_psql('postgres', state_of($role)));
	is($node->safe_psql('postgres', "SELECT count(*) > 0 FROM $role.jobs"), 't', "$what: its task remains");
	delivers('neighbour', "$what: the other subscription delivers");
}

sub recovers
{
	my ($role, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	wait_for_empty($node, "$role.jobs", "$what: the subscription resumes after the fix");
	wait_for($node, state_of($role), "$what: status shows that it runs", 'ok');
	# Each failed start delays the next one.  Alter the subscription to reset that delay, or this
	# test would take minutes.
	$node->safe_psql('postgres', "UPDATE ruststream_internal.subscription SET name = name WHERE name = '$role'");
}

# Start a new worker, because a worker reads the settings of its role only when it connects.
sub reconnect
{
	my ($role) = @_;
	$node->safe_psql('postgres',
			"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
		  . " WHERE backend_type = 'ruststream worker' AND application_name = 'ruststream: $role'");
}

make_owner('neighbour');
make_owner('app');
delivers('neighbour', 'the other subscription delivers');
delivers('app', 'the owner delivers');

# ------------------------------------------------------------------- settings

# The settings of the owner's role apply to the handler, like in any session.  Our own statements do
# not use its search_path.
$node->safe_psql('postgres', 'CREATE SCHEMA trap AUTHORIZATION app');
as('app', <<'SQL');
CREATE FUNCTION trap.sprung(anyelement, anyelement) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	RAISE EXCEPTION 'the trap has sprung';
END $$;
CREATE FUNCTION trap.sprung(bigint, bigint) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
	RAISE EXCEPTION 'the trap has sprung';
END $$;
CREATE OPERATOR trap.= (FUNCTION = trap.sprung, LEFTARG = anyelement, RIGHTARG = anyelement);
CREATE OPERATOR trap.<= (FUNCTION = trap.sprung, LEFTARG = anyelement, RIGHTARG = anyelement);
CREATE OPERATOR trap.> (FUNCTION = trap.sprung, LEFTARG = anyelement, RIGHTARG = anyelement);
CREATE OPERATOR trap.+ (FUNCTION = trap.sprung, LEFTARG = bigint, RIGHTARG = bigint);
CREATE TABLE trap.jobs (id bigint);
CREATE DOMAIN trap.text AS pg_catalog.text CHECK (false);
CREATE DOMAIN trap.int8 AS pg_catalog.int8 CHECK (false);
ALTER ROLE app SET search_path = trap, pg_catalog, app;
ALTER ROLE app SET work_mem = '7MB';
ALTER ROLE app SET default_transaction_isolation = 'repeatable read';
ALTER ROLE app SET enable_indexscan = off;
SQL
reconnect('app');
delivers('app', 'the owner delivers with settings of its role');
is( $node->safe_psql('postgres', 'SELECT settings FROM app.done ORDER BY id DESC LIMIT 1'),
	'7MB trap, pg_catalog, app repeatable read',
	'the handler has the settings of its role');
$node->safe_psql(
	'postgres', q{
	ALTER ROLE app RESET search_path;
	ALTER ROLE app RESET enable_indexscan;
	UPDATE ruststream_internal.queue SET isolation = 'serializable' WHERE relation = 'app.jobs'::regclass});
reconnect('app');
delivers('app', 'the owner delivers from a queue that declares an isolation level');
is( $node->safe_psql('postgres', "SELECT settings FROM app.done ORDER BY id DESC LIMIT 1"),
	'7MB "$user", public serializable',
	"the declared level takes precedence over the role's default");
$node->safe_psql(
	'postgres', q{
	ALTER ROLE app RESET ALL;
	UPDATE ruststream_internal.queue SET isolation = NULL WHERE relation = 'app.jobs'::regclass});

# statement_timeout does not end a delivery, because a delivery is not a statement of a client.
# lock_timeout does end a wait for a lock, and the delivery then fails.
$node->safe_psql(
	'postgres', q{ALTER ROLE app SET statement_timeout = '20ms'; ALTER ROLE app SET lock_timeout = '20ms';
	ALTER ROLE app SET idle_in_transaction_session_timeout = '20ms'});
reconnect('app');
put('app', '{"sleep": "0.2"}');
wait_for_empty($node, 'app.jobs', 'statement_timeout does not end a delivery');
is($node->safe_psql('postgres', "SELECT count(*) FROM ruststream.failure WHERE subscription = 'app'"),
	'0', 'the delivery has not failed');
my ($in, $out) = ("SELECT pg_advisory_lock(4711);\n\\echo held\n", '');
my $holder = IPC::Run::start([ 'psql', '-XAtq', '-d', $node->connstr('postgres') ], '<', \$in, '>', \$out);
IPC::Run::pump($holder) until $out =~ /held/;
put('app', '{"lock": true}');
wait_for(
	$node,
	"SELECT count(*) > 0 FROM ruststream.failure WHERE subscription = 'app' AND sqlstate = '55P03'",
	'lock_timeout ends a wait for a lock, and the delivery fails');
$in .= "SELECT pg_advisory_unlock(4711);\n\\q\n";
IPC::Run::finish($holder);
wait_for_empty($node, 'app.jobs', 'the task is tried again');
$node->safe_psql('postgres', 'ALTER ROLE app RESET ALL');

# An owner whose transactions are read-only cannot deliver.
$node->safe_psql('postgres', 'ALTER ROLE app SET default_transaction_read_only = on');
reconnect('app');
stops('app', '%read-only transaction%', 'a read-only owner');
$node->safe_psql('postgres', 'ALTER ROLE app RESET ALL');
recovers('app', 'a read-only owner');

# --------------------------------------------------------- row-level security

# If row-level security is forced on the owner, it hides rows from the owner's subscription.  If a
# policy forbids a settlement, the task must stay in the queue without any effect.
as('app', <<'SQL');
ALTER TABLE app.jobs ENABLE ROW LEVEL SECURITY;
CREATE POLICY visible ON app.jobs FOR SELECT USING (NOT payload ? 'hidden');
CREATE POLICY inserted ON app.jobs FOR INSERT WITH CHECK (true);
CREATE POLICY changed ON app.jobs FOR UPDATE USING (NOT payload ? 'hidden');
CREATE POLICY ended ON app.jobs FOR DELETE USING (NOT payload ? 'undeletable');
SQL
put('app', '{"hidden": true, "undeletable": true}');
wait_for_empty($node, 'app.jobs', 'row-level security that is not forced does not bind the owner');
as('app', 'ALTER TABLE app.jobs FORCE ROW LEVEL SECURITY');
put('app', '{"hidden": true}');
put('app', '{"seen": true}');
wait_for(
	$node,
	"SELECT count(*) = 0 FROM app.jobs WHERE payload ? 'seen'",
	'with forced row-level security, visible rows are delivered');
is($node->safe_psql('postgres', 'SELECT count(*) FROM app.jobs'), '1', 'the hidden row remains');
as('app', 'ALTER POLICY visible ON app.jobs USING (true); ALTER POLICY changed ON app.jobs USING (true)');
wait_for_empty($node, 'app.jobs', 'the row is delivered when the policy shows it');

put('app', '{"undeletable": true}');
wait_for(
	$node, q{SELECT count(*) > 1 FROM ruststream.failure
	WHERE subscription = 'app' AND message LIKE 'the settlement of row % changed nothing'},
	'a settlement that a policy forbids has failed');
is($node->safe_psql('postgres', 'SELECT count(*) FROM app.jobs AS j JOIN app.done AS d USING (id)'),
	'0', 'the failed delivery has no effect');
as('app', 'ALTER POLICY ended ON app.jobs USING (true)');
wait_for_empty($node, 'app.jobs', 'the task is delivered when the policy allows its settlement');
as('app', q{SELECT ruststream.resume('app')});    # end the state "failing", which outlasts its cause

# With row_security = off, a query fails instead of hiding rows.
$node->safe_psql('postgres', 'ALTER ROLE app SET row_security = off');
reconnect('app');
stops('app', '%row-level security%', 'row_security = off');
$node->safe_psql('postgres', 'ALTER ROLE app RESET row_security');
recovers('app', 'row_security = off');
as('app', 'ALTER TABLE app.jobs NO FORCE ROW LEVEL SECURITY, DISABLE ROW LEVEL SECURITY');

# ------------------------------------------------------------------ the owner

# From PostgreSQL 17 on, workers do not need LOGIN.
$node->safe_psql('postgres', 'ALTER ROLE app NOLOGIN');
reconnect('app');
if ($version < 17)
{
	stops('app', '%LOGIN%', 'NOLOGIN');
}
else
{
	put('app', '{}');
	wait_for_empty($node, 'app.jobs', 'NOLOGIN: the subscription still delivers');
}
$node->safe_psql('postgres', 'ALTER ROLE app LOGIN');
recovers('app', 'NOLOGIN');

$node->safe_psql('postgres',
	'REVOKE CONNECT ON DATABASE postgres FROM PUBLIC; GRANT CONNECT ON DATABASE postgres TO neighbour');
reconnect('app');
stops('app', '%CONNECT%', 'no CONNECT');
$node->safe_psql('postgres', 'GRANT CONNECT ON DATABASE postgres TO PUBLIC');
recovers('app', 'no CONNECT');

$node->safe_psql('postgres', 'ALTER ROLE app RENAME TO application');
put('app', '{}');
wait_for_empty($node, 'app.jobs', 'after its owner was renamed, the subscription delivers');
is($node->safe_psql('postgres', 'SELECT who FROM app.done ORDER BY id DESC LIMIT 1'),
	'application', 'the handler runs as the renamed owner');
is($node->safe_psql('postgres', "SELECT owner FROM ruststream.stat_subscription WHERE subscription = 'app'"),
	'application', 'status shows the new name of the owner');
reconnect('app');
put('app', '{}');
wait_for_empty($node, 'app.jobs', 'after its owner was renamed, a new worker delivers');
$node->safe_psql('postgres', 'ALTER ROLE application RENAME TO app');

# Revoke and grant privileges on the handler, the schema and the table.
$node->safe_psql('postgres', 'REVOKE ALL ON FUNCTION app.handle(app.jobs) FROM PUBLIC, app');
stops('app', '%may not execute%', 'no EXECUTE');
my $row_version = q{SELECT xmin FROM ruststream_internal.subscription WHERE name = 'app'};
my $broken_version = $node->safe_psql('postgres', $row_version);
as( 'app', q{BEGIN; GRANT EXECUTE ON FUNCTION app.handle(app.jobs) TO app;
	SELECT ruststream.subscribe('app', 'app.jobs', 'app.handle', retry_delay => '10 ms'); COMMIT});
isnt($node->safe_psql('postgres', $row_version),
	$broken_version, 'an unchanged subscribe renews a broken subscription, which ends the delay of its next start');
recovers('app', 'no EXECUTE');

$node->safe_psql(
	'postgres', 'ALTER TABLE app.jobs OWNER TO neighbour; GRANT USAGE ON SCHEMA app TO neighbour;
	GRANT SELECT, UPDATE, INSERT ON app.jobs TO app');
stops('app', '%DELETE%', 'a table with a new owner');
$node->safe_psql('postgres', 'GRANT DELETE ON app.jobs TO app');
recovers('app', 'a table with a new owner');
$node->safe_psql('postgres', 'ALTER TABLE app.jobs OWNER TO app');

# A superuser does not deliver from a table of another role.
$node->safe_psql('postgres', 'ALTER ROLE app SUPERUSER; ALTER TABLE app.jobs OWNER TO neighbour');
stops('app', '%superuser%', 'a superuser and a table of another role');
$node->safe_psql('postgres', 'ALTER TABLE app.jobs OWNER TO app; ALTER ROLE app NOSUPERUSER');
recovers('app', 'a superuser and a table of another role');

# ------------------------------------------------- handler, columns and index

as('app', 'ALTER FUNCTION app.handle(app.jobs) RENAME TO gone');
delivers('app', 'a renamed handler is still called');
as('app', 'ALTER FUNCTION app.gone(app.jobs) RENAME TO handle');
delivers('app', 'the handler is still called under its former name');

my $handler = $node->safe_psql('postgres', "SELECT pg_get_functiondef('app.handle'::regproc)");
as('app', 'DROP FUNCTION app.handle');
stops('app', '%does not exist', 'a handler dropped');
as('app', $handler);
recovers('app', 'a handler dropped');
# A handler that was created again is found by its name.
as('app', q{SELECT ruststream.alter_subscription('app', handler => 'app.handle')});

as( 'app', q{CREATE OR REPLACE FUNCTION app.handle(job app.jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
	BEGIN INSERT INTO app.done (id, settings) VALUES (job.id, 'replaced'); RETURN ruststream.ack(); END $$});
delivers('app', 'a replaced handler is called');
is($node->safe_psql('postgres', 'SELECT settings FROM app.done ORDER BY id DESC LIMIT 1'),
	'replaced', 'the new definition of the handler runs');

as('app', 'ALTER TABLE app.jobs RENAME COLUMN attempt TO tries');
stops('app', '%attempt%', 'a column renamed');
as('app', 'ALTER TABLE app.jobs RENAME COLUMN tries TO attempt');
recovers('app', 'a column renamed');

as('app', 'ALTER TABLE app.jobs DROP COLUMN attempt');
stops('app', '%attempt%', 'a column dropped');
as('app', 'ALTER TABLE app.jobs ADD COLUMN attempt integer NOT NULL DEFAULT 1');
recovers('app', 'a column dropped');

# Other columns can be added and dropped.  The handler always gets the current row.
as('app', 'ALTER TABLE app.jobs ADD COLUMN note text');
delivers('app', 'the subscription delivers after a column was added');
as('app', 'ALTER TABLE app.jobs DROP COLUMN note');
delivers('app', 'the subscription delivers after the column was dropped again');

my $index = $node->safe_psql(
	'postgres', q{SELECT indexdef FROM pg_indexes WHERE schemaname = 'app' AND tablename = 'jobs'
	AND indexdef LIKE '%priority%'});
as('app', 'DROP INDEX ' . ($index =~ /INDEX (\S+)/ ? "app.$1" : ''));
stops('app', '%no index%', 'the claim index dropped');
as('app', $index);
recovers('app', 'the claim index dropped');

# The handler takes rows of the table's type, also after the table was renamed.
as('app', 'ALTER TABLE app.jobs RENAME TO tasks');
as('app', q{INSERT INTO app.tasks (payload) VALUES ('{}')});
wait_for_empty($node, 'app.tasks', 'the subscription delivers after the table was renamed');
as('app', 'ALTER TABLE app.tasks RENAME TO jobs');
delivers('app', 'the subscription delivers after the table got its old name back');

# The handler fails, because its body contains the name of the schema.
$node->safe_psql('postgres', 'ALTER SCHEMA app RENAME TO moved');
as('app', q{INSERT INTO moved.jobs (payload) VALUES ('{}')});
wait_for(
	$node,
	"SELECT count(*) > 0 FROM ruststream.failure WHERE subscription = 'app' AND message LIKE '%app.done%'",
	'after the schema was renamed, the handler fails');
$node->safe_psql('postgres', 'ALTER SCHEMA moved RENAME TO app');
recovers('app', 'a schema renamed');

# ------------------------------------------------- changes during deliveries

as('app', q{SELECT ruststream.pause('app')});
put('app', '{}');
wait_until($node, state_of('app'), 'paused');
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE application_name = 'ruststream: app'",
	'the worker of the paused subscription exits');
is($node->safe_psql('postgres', 'SELECT count(*) FROM app.jobs'),
	'1', 'a new task waits while the subscription is paused');
as('app', q{SELECT ruststream.resume('app')});
recovers('app', 'resumed');

# Alter the subscription while it delivers.  Each task must be delivered exactly once, by the old or
# by the new handler.
as( 'app', q{CREATE FUNCTION app.other(job app.jobs) RETURNS void LANGUAGE sql AS
	$$ INSERT INTO app.done (id, settings) VALUES (job.id, 'other') $$;
	TRUNCATE app.done});
my $tasks = 4000;
as('app', "INSERT INTO app.jobs (payload) SELECT '{}' FROM generate_series(1, $tasks)");
for my $i (1 .. 10)
{
	as('app', q{SELECT ruststream.alter_subscription('app', workers => 2, handler => 'app.other')});
	as('app', q{SELECT ruststream.pause('app')});
	as('app', q{SELECT ruststream.alter_subscription('app', on_error => 'retry')});
	as('app', q{SELECT ruststream.resume('app')});
	as( 'app', q{SELECT ruststream.alter_subscription('app', workers => 1, handler => 'app.handle',
		reset => '{on_error}')});
}
wait_for_empty($node, 'app.jobs', 'all tasks end while the subscription is altered ten times');
is($node->safe_psql('postgres', 'SELECT count(*), count(DISTINCT id) FROM app.done'),
	"$tasks|$tasks", 'every task was delivered once');

# Drop a queue while it has tasks.
make_owner('leaver');
delivers('leaver', 'another owner delivers');
as('leaver', q{INSERT INTO leaver.jobs (payload) SELECT '{}' FROM generate_series(1, 1000)});
as('leaver', 'DROP TABLE leaver.jobs CASCADE');
is($node->safe_psql('postgres', "SELECT count(*) FROM ruststream.status WHERE subscription = 'leaver'"),
	'0', 'dropping a queue deletes its subscriptions');
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE application_name = 'ruststream: leaver'",
	'the workers of the dropped queue exit');

# REASSIGN OWNED also changes the owner of a subscription.
as( 'leaver', q{SELECT ruststream.create_queue('leaver.jobs', retention => '0');
	CREATE OR REPLACE FUNCTION leaver.handle(job leaver.jobs) RETURNS void LANGUAGE sql AS
		$$ INSERT INTO leaver.done (id) VALUES (job.id) $$;
	SELECT ruststream.subscribe('leaver', 'leaver.jobs', 'leaver.handle')});
delivers('leaver', 'a new queue with the same name delivers');
$handler = 'CREATE FUNCTION leaver.handle(job leaver.jobs) RETURNS void LANGUAGE sql AS'
  . ' $$ INSERT INTO leaver.done (id) VALUES (job.id) $$';
$node->safe_psql('postgres',
	'CREATE ROLE heir LOGIN; REASSIGN OWNED BY leaver TO heir; GRANT ALL ON SCHEMA leaver TO leaver');
as('heir', q{SELECT ruststream.resume('leaver')});
as('heir', 'DROP FUNCTION leaver.handle');
as('leaver', $handler);
stops('leaver', 'role "leaver" cannot replace the dropped handler %', 'a handler by the former owner');
$node->safe_psql('postgres', 'DROP OWNED BY leaver; DROP ROLE leaver');
as('heir', $handler);
recovers('leaver', 'a handler by the new owner');
is($node->safe_psql('postgres', q{SELECT count(*) FROM leaver.done WHERE who = 'heir'}),
	'1', 'the handler runs as the new owner');
is($node->safe_psql('postgres', q{SELECT owner FROM ruststream.stat_subscription WHERE subscription = 'leaver'}),
	'heir', 'status shows the new owner');

# Both commands also change a subscription that was committed after the snapshot of their
# transaction.
make_owner('young');
$node->safe_psql('postgres', 'CREATE ROLE elder');
my $subscribe =
	'psql -qXd "'
  . $node->connstr('postgres')
  . ' user=young"'
  . q{ -c "SELECT ruststream.subscribe('young', 'young.jobs', 'young.handle', workers => 0)"};
foreach my $command ('ALTER FUNCTION young.handle OWNER TO elder', 'REASSIGN OWNED BY elder, young TO app')
{
	$node->safe_psql('postgres', <<"SQL");
SELECT ruststream.unsubscribe('young');
BEGIN ISOLATION LEVEL REPEATABLE READ;
SELECT count(*) FROM ruststream_internal.subscription;
\\! $subscribe
$command;
COMMIT;
SQL
	my ($next) = $command =~ / TO (\w+)$/;
	is( $node->safe_psql(
			'postgres', q{SELECT handler_owner::regrole FROM ruststream_internal.subscription WHERE name = 'young'}),
		$next,
		"$command: the next owner may replace the handler");
}
is($node->safe_psql('postgres', q{SELECT owner FROM ruststream.stat_subscription WHERE subscription = 'young'}),
	'app', 'REASSIGN OWNED: the next owner has the subscription');

# If its owner was dropped, another role can take over a subscription.
$node->safe_psql(
	'postgres', q{ALTER SCHEMA leaver OWNER TO app; ALTER TABLE leaver.jobs OWNER TO app;
	ALTER TABLE leaver.done OWNER TO app; ALTER FUNCTION leaver.handle OWNER TO app; DROP ROLE heir});
stops('leaver', '%owner%', 'an owner dropped');
as('app', q{SELECT ruststream.subscribe('leaver', 'leaver.jobs', 'leaver.handle')});
recovers('leaver', 'an owner dropped');
is($node->safe_psql('postgres', q{SELECT count(*) FROM leaver.done WHERE who = 'app'}),
	'1', 'the handler runs as the role that has taken over the subscription');

# --------------------------------------------------------- another language

SKIP:
{
	skip 'PL/Perl is not installed', 2
	  if $node->safe_psql('postgres', "SELECT count(*) FROM pg_available_extensions WHERE name = 'plperl'") eq '0';
	$node->safe_psql('postgres', 'CREATE EXTENSION plperl');
	as('app', <<'SQL');
CREATE FUNCTION app.in_perl(app.jobs) RETURNS ruststream.outcome LANGUAGE plperl AS $$
	my ($job) = @_;
	my $plan = spi_prepare('INSERT INTO app.done (id, settings) VALUES ($1, $2)', 'bigint', 'text');
	spi_exec_prepared($plan, $job->{id}, 'perl');
	die "on its first attempt\n" if $job->{attempt} == 1;
	return { action => 'ack' };
$$;
SELECT ruststream.alter_subscription('app', handler => 'app.in_perl');
SQL
	delivers('app', 'a handler in PL/Perl delivers');
	is( $node->safe_psql(
			'postgres', q{SELECT settings, (SELECT count(*) FROM ruststream.failure
			WHERE subscription = 'app' AND message LIKE 'on its first attempt%')
		FROM app.done ORDER BY id DESC LIMIT 1}),
		'perl|1',
		'the failed attempt of the PL/Perl handler was undone, and the second one has one effect');
}

$node->stop;
done_testing();
