# Our processes exit before commands that need a database without sessions, and before DROP
# EXTENSION.  Afterwards they start again where they are needed.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use IPC::Run;
use PostgreSQL::Test::Utils;
use Test::More;

# The test compares lists of processes, so none may exit by itself on a slow machine.
my $node = new_node('ddl', keep_sessions => 0, extension => 0, conf => "ruststream.idle_timeout = '1 h'");

my $setup = <<'SQL';
CREATE EXTENSION ruststream;
CREATE TABLE done (id bigint UNIQUE);
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO done (id) VALUES (job.id);
	IF job.payload ? 'gate' THEN
		PERFORM pg_advisory_xact_lock_shared(1);
	ELSIF job.payload ? 'sleep' THEN
		PERFORM pg_sleep(3600);
	END IF;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
SQL

# Wait for the supervisor too, because after a command it starts in parallel with the workers.
sub workers_in
{
	my ($database, $count) = @_;
	my $idle = "FROM pg_stat_activity WHERE datname = '$database' AND state = 'idle' AND backend_type =";
	return "SELECT count(*) = $count AND EXISTS (SELECT $idle 'ruststream supervisor') $idle 'ruststream worker'";
}

# All processes of ours, sorted by name.
my $present = "SELECT coalesce(string_agg(backend_type || ' ' || pid, ', ' ORDER BY backend_type, pid), '')"
  . " FROM pg_stat_activity WHERE backend_type LIKE 'ruststream %'";

# ------------------------------------------------------------------- extension

wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type LIKE 'ruststream %' AND state = 'idle'",
	'without the extension, only the launcher runs');
$node->safe_psql('postgres', $setup);
wait_for($node, workers_in('postgres', 1), 'CREATE EXTENSION starts workers without a restart');

my $before = $node->safe_psql('postgres', $present);
my $seen = $node->safe_psql('postgres', <<'SQL');
BEGIN;
DROP EXTENSION ruststream CASCADE;
SELECT count(*) FROM pg_stat_activity WHERE backend_type IN ('ruststream worker', 'ruststream supervisor');
ROLLBACK;
SQL
is($seen, '0', 'DROP EXTENSION stops the processes');
wait_for($node, workers_in('postgres', 1), 'after DROP EXTENSION was rolled back, the workers start again');

# DROP EXTENSION interrupts a running delivery, and the row remains.
my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) VALUES ('{"gate": 1}')));
wait_until($node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND wait_event = 'advisory'");
$node->safe_psql('postgres', "SET lock_timeout = '4s'; DROP EXTENSION ruststream CASCADE");
is($node->safe_psql('postgres', 'SELECT count(*) FROM jobs'), '1', 'DROP EXTENSION does not wait for a delivery');
is($node->safe_psql('postgres', 'SELECT count(*) FROM done'), '0', 'the interrupted delivery is rolled back');
wait_for(
	$node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type LIKE 'ruststream %' AND state = 'idle'",
	'only the launcher remains');
$gate->quit;
$node->safe_psql('postgres', 'DROP TABLE jobs CASCADE; DROP TABLE done; DROP FUNCTION IF EXISTS handle');
$node->safe_psql('postgres', $setup);
wait_for($node, workers_in('postgres', 1), 'the extension can be created again');
is($node->safe_psql('postgres', 'SELECT deliveries FROM ruststream.stat_subscription'),
	'0', 'the new extension starts with new counters');

# --------------------------------------------------------------- other databases

$node->safe_psql('postgres', 'CREATE DATABASE one');
$node->safe_psql('one', $setup);
wait_for($node, workers_in('one', 1), 'a second database gets its own workers');

# A database that was created from a template with the extension does not deliver.
$node->safe_psql('postgres', 'CREATE DATABASE two TEMPLATE one');
wait_for($node, workers_in('one', 1), 'after CREATE DATABASE, the workers of the template start again');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_stat_activity WHERE datname = 'two'"),
	'0', 'no workers run in the copy');
like($node->safe_psql('two', 'SELECT state FROM ruststream.status'),
	qr/^copied/, 'status shows that the subscription was copied');
$node->safe_psql('two', "SELECT ruststream.resume('jobs')");
wait_for($node, workers_in('two', 1), 'workers start in the copy after resume');

# CREATE DATABASE copies template1 by default.  It also works while our processes run there.
$node->safe_psql('template1', $setup);
wait_for($node, workers_in('template1', 1), 'workers run in template1');
$node->safe_psql('postgres', 'CREATE DATABASE three');
wait_for($node, workers_in('template1', 1), 'after CREATE DATABASE, the workers in template1 start again');
$node->safe_psql('template1', 'DROP EXTENSION ruststream CASCADE; DROP TABLE jobs, done CASCADE');

$node->safe_psql('postgres', 'ALTER DATABASE two RENAME TO deux');
wait_for($node, workers_in('deux', 1), 'after a rename, the workers start again');
is( $node->safe_psql(
		'postgres',
		"SELECT application_name FROM pg_stat_activity WHERE datname = 'deux' AND backend_type = 'ruststream supervisor'"
	),
	'ruststream supervisor: deux',
	'the supervisor shows the new name of the database');
$node->safe_psql('postgres', 'BEGIN; ALTER DATABASE deux RENAME TO zwei; ROLLBACK');
wait_for($node, workers_in('deux', 1), 'after a rename was rolled back, the workers start again');

my $space = PostgreSQL::Test::Utils::tempdir_short();
$node->safe_psql('postgres', "CREATE TABLESPACE space LOCATION '$space'");
$node->safe_psql('postgres', 'ALTER DATABASE deux SET TABLESPACE space');
wait_for($node, workers_in('deux', 1), 'after SET TABLESPACE, the workers start again');
$node->safe_psql('deux', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_for_empty($node, 'jobs', 'after SET TABLESPACE, rows are delivered', 'deux');

# ---------------------------------------------------------- commands that fail

$node->safe_psql('postgres', 'CREATE ROLE stranger LOGIN');
$before = $node->safe_psql('postgres', $present);
for my $command (
	'DROP DATABASE one',
	'ALTER DATABASE one RENAME TO uno',
	'ALTER DATABASE one SET TABLESPACE space',
	'CREATE DATABASE copy TEMPLATE one',
	'DROP EXTENSION ruststream CASCADE')
{
	my ($status) = $node->psql('postgres', $command, extra_params => [ '-U', 'stranger' ]);
	isnt($status, 0, "a stranger may not $command");
}
for my $command ('DROP DATABASE one', 'ALTER DATABASE one SET TABLESPACE space', 'CREATE DATABASE copy TEMPLATE one')
{
	my ($status) = $node->psql('postgres', "BEGIN; $command; COMMIT");
	isnt($status, 0, "$command is refused in a transaction block");
}
for my $command ('ALTER DATABASE one RENAME TO postgres', 'CREATE DATABASE postgres TEMPLATE one')
{
	like(($node->psql('postgres', $command))[2], qr/already exists/, "$command is refused");
}
$node->safe_psql('postgres', 'ALTER DATABASE one IS_TEMPLATE true');
like(($node->psql('postgres', 'DROP DATABASE one'))[2], qr/cannot drop a template/, 'a template cannot be dropped');
$node->safe_psql('postgres', 'ALTER DATABASE one IS_TEMPLATE false');
is($node->safe_psql('postgres', $present), $before, 'the refused commands did not stop any process');

# Each of these commands waits some seconds for a client, so they run in parallel on different databases.
my %needs_no_clients = (
	one => 'CREATE DATABASE copy TEMPLATE one',
	deux => 'ALTER DATABASE deux RENAME TO zwei',
	three => 'DROP DATABASE three');
$node->safe_psql('three', "SELECT ruststream.resume('jobs')");
wait_until($node, workers_in($_, 1)) for keys %needs_no_clients;
my %client = map { $_ => $node->open_session($_) } keys %needs_no_clients;
my (%error, @commands);
$before = $node->safe_psql('postgres', $present);
push @commands,
  IPC::Run::start([ 'psql', '-X', '-d', $node->connstr('postgres'), '-c', $needs_no_clients{$_} ], '2>', \$error{$_})
  for keys %needs_no_clients;
$_->finish for @commands;
like($error{$_}, qr/is being accessed by other users/, "a client prevents $needs_no_clients{$_}") for sort keys %error;
is($node->safe_psql('postgres', $present), $before, 'these commands did not stop any process either');

$node->safe_psql('postgres', 'DROP DATABASE three WITH (FORCE)');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_database WHERE datname = 'three'"),
	'0', 'FORCE does not wait for clients');
$_->disconnect for values %client;

# If a command fails later, the workers start again.
my ($status) = $node->psql('postgres', 'CREATE DATABASE copy TEMPLATE one CONNECTION LIMIT -5');
isnt($status, 0, 'copying a database with an invalid option fails');
wait_for($node, workers_in('one', 1), 'after a failed copy, the workers start again');

# A connection that a handler keeps to its own database closes when the worker exits, so it prevents no command.
my $server = sprintf("host '%s', port '%d', dbname 'linked'", $node->host, $node->port);
my %uses = (dblink => "PERFORM dblink_connect('self')", postgres_fdw => 'PERFORM FROM remote');
for my $library (sort keys %uses)
{
	$node->safe_psql('postgres', 'CREATE DATABASE linked');
	$node->safe_psql('linked', $setup . <<"SQL");
CREATE EXTENSION dblink;
CREATE EXTENSION postgres_fdw;
CREATE SERVER self FOREIGN DATA WRAPPER postgres_fdw OPTIONS ($server);
CREATE USER MAPPING FOR CURRENT_USER SERVER self;
CREATE FOREIGN TABLE remote (id bigint) SERVER self OPTIONS (table_name 'done');
CREATE OR REPLACE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS \$\$ BEGIN $uses{$library}; END \$\$;
INSERT INTO jobs (payload) VALUES ('{}');
CALL ruststream.wait_for('jobs', '3 min');
SQL
	is(($node->psql('postgres', 'DROP DATABASE linked'))[2], '', "a handler's connection with $library is closed");
}

# --------------------------------------------------------------------- DROP DATABASE

$node->safe_psql('postgres', 'DROP DATABASE deux');
$node->safe_psql('one', q(INSERT INTO jobs (payload) VALUES ('{"sleep": 1}')));
wait_until($node,
	"SELECT count(*) = 1 FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND wait_event = 'PgSleep'");
$node->safe_psql('postgres', 'DROP DATABASE one');
is($node->safe_psql('postgres', "SELECT count(*) FROM pg_database WHERE datname IN ('one', 'deux')"),
	'0', 'DROP DATABASE works while workers are idle and while they are busy');
wait_for($node, workers_in('postgres', 1), 'the workers of the other database continue');
$node->safe_psql('postgres', "INSERT INTO jobs (payload) VALUES ('{}')");
wait_for_empty($node, 'jobs', 'the other database still delivers');

# An idle supervisor exits unless it is the server's last one.  A client must still keep its workers running.
$node->safe_psql('postgres', 'CREATE DATABASE four');
$node->safe_psql('four', $setup . q(INSERT INTO jobs (payload) VALUES ('{"sleep": 1}')));
$node->safe_psql('postgres', q(INSERT INTO jobs (payload) VALUES ('{"sleep": 1}')));
my $sleeping = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND wait_event = 'PgSleep'";
wait_until($node, "SELECT count(*) = 2 $sleeping");
$node->safe_psql('postgres', "ALTER SYSTEM SET ruststream.idle_timeout = '100 ms'; SELECT pg_reload_conf()");
$node->safe_psql($_, "SELECT ruststream.resume('jobs')") for qw(postgres four);
my $supervised = "SELECT datname FROM pg_stat_activity WHERE backend_type = 'ruststream supervisor'";
wait_until($node, "SELECT count(*) <= 1 FROM ($supervised) AS s");
my ($database, $worker) =
  split /\|/, $node->safe_psql('postgres', "SELECT datname, pid $sleeping AND datname NOT IN ($supervised) LIMIT 1");
my $client = $node->open_session($database);
$node->psql('template1', "SET statement_timeout = '1 s'; CREATE DATABASE copy TEMPLATE $database");
is($node->safe_psql('postgres', "SELECT count(*) $sleeping AND pid = $worker"),
	'1', 'a command that waits for a client stops no worker of a database without a supervisor');
$client->disconnect;

my $log = slurp_file($node->logfile);
unlike($log, qr/FATAL: .*database ".*" does not exist/, 'no process was started in a dropped database');
$node->stop;

done_testing();
