# A run that run_now adds has one attempt, however it fails, in both editions.
# A regular run that a restart has interrupted is a failure if the next run replaces it.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('extra_runs', conf => "ruststream.workers = off\nlog_statement = none");
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE DATABASE plain OWNER app; GRANT CREATE ON SCHEMA public TO app');
my @as_app = (extra_params => [ '-U', 'app' ]);
$node->safe_psql('plain', slurp_file(plain_script()), @as_app);

my $database;
my $drain = "CALL ruststream.drain('pay', 1);";
my $hang = 'PERFORM pg_sleep(600)';

sql_connects_to($node, database => \$database, role => 'app', setup => 'SET client_min_messages = error');

# Return the statement that defines the handler with this body.
sub handler
{
	return "CREATE OR REPLACE FUNCTION pay() RETURNS ruststream.outcome LANGUAGE plpgsql
		AS \$\$ BEGIN $_[0]; RETURN ruststream.ack(); END \$\$;";
}

sub add_run
{
	my ($body, $timeout) = @_;

	$timeout //= 'NULL';
	return sql(
		handler($body)
		  . "SELECT ruststream.schedule('pay', '0 0 29 2 *', 'pay', retry_delay => '0', timeout => $timeout);
		SELECT ruststream.run_now('pay')");
}

# Start a run that hangs, and return its psql.
sub start_hanging
{
	add_run($hang);
	my $psql =
	  IPC::Run::start([ 'psql', '-X', '-U', 'app', '-d', $node->connstr($database), '-c', $drain ], '>&', '/dev/null');
	wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
	return $psql;
}

# Fix the handler, and check that the run keeps its result.
sub stays
{
	my ($result, $cause) = @_;

	return is(
		sql(handler('INSERT INTO payout VALUES (1)')
			  . "$drain $drain
			SELECT result, attempts, (SELECT count(*) FROM payout) FROM ruststream.schedule_runs ORDER BY run_at DESC LIMIT 1"),
		"$result|1|0",
		"$database: an extra run is not repeated after $cause");
}

# Interrupt the run of last year by a restart, and let the run of this year replace it.
sub check_replaced_run
{
	my ($mode, $options) = @_;
	# The plain edition hands the run back after an orderly restart, so the run does not fail.
	my $expected = "$database $mode" eq 'plain fast' ? "discarded\nsucceeded" : "failed\nsucceeded\n57P02|1";

	sql(<<"SQL");
CREATE OR REPLACE FUNCTION late() RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(600)';
SELECT ruststream.schedule('late', '\@yearly', $options, catch_up => true);
SQL
	$node->safe_psql($database, <<'SQL');
UPDATE ruststream.schedule SET run_at = run_at - interval '2 years', due = due - interval '2 years' WHERE id = 'late'
SQL
	my $psql = IPC::Run::start(
		[ 'psql', '-X', '-U', 'app', '-d', $node->connstr($database), '-c', "CALL ruststream.drain('late')" ],
		'>&', '/dev/null');
	wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
	sql("SET synchronous_commit = on; SELECT ruststream.schedule('late', '\@yearly', $options)");
	$node->stop($mode);
	$psql->finish;
	$node->start;
	is(sql( <<'SQL'), $expected, "$database, $options: after a stop ($mode), failure agrees with the replaced run");
CREATE OR REPLACE FUNCTION late() RETURNS void LANGUAGE sql AS '';
CALL ruststream.drain('late');
SELECT result FROM ruststream.schedule_runs WHERE name = 'late' AND ended_at IS NOT NULL ORDER BY run_at;
SELECT sqlstate, attempt FROM ruststream.failure WHERE subscription = 'late';
SQL
	sql("SELECT ruststream.unschedule('late')");
	return;
}

for my $name (qw(plain postgres))
{
	$database = $name;
	sql('CREATE TABLE payout (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)');
	for my $body (
		'PERFORM 1 / 0',
		'RETURN ruststream.retry()',
		"RETURN ruststream.retry_after('0')",
		'INSERT INTO payout VALUES (1), (1)')
	{
		add_run($body);
		sql($drain);
		stays('failed', $body);
	}

	my $psql = start_hanging();
	sql("SELECT pg_terminate_backend(pid, 180000) FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
	$psql->finish;
	stays('failed', 'a lost session');

	$psql = start_hanging();
	# This commit also writes the claim to disk.
	sql('SET synchronous_commit = on; TRUNCATE payout');
	$node->stop('immediate');
	$psql->finish;
	$node->start;
	stays('failed', 'a crash');

	sql("SELECT ruststream.pause('pay')");
	my (undef, undef, $notice) = $node->psql($database, "SELECT ruststream.run_now('pay')", @as_app);
	like($notice, qr/is paused, so the run waits.*resume\('pay'\)/s, "$database: run_now reports a pause");
	sql("SELECT ruststream.resume('pay'); $drain");
	is(sql('DELETE FROM payout RETURNING n'), 1, '.. and the run starts after resume');

	check_replaced_run($_, "'late', max_attempts => 1") for qw(fast immediate);
}
$node->safe_psql('postgres', 'GRANT EXECUTE ON FUNCTION ruststream_internal.run_command() TO app');
check_replaced_run('fast', "command => 'SELECT late()', transactional => false");

add_run($hang, "'50 ms'");
sql($drain);
stays('failed', 'a timeout');

my $psql = start_hanging();
sql("SELECT ruststream.schedule('other', '0 0 29 2 *', 'pay')");
is(sql("SELECT ruststream.cancel('ruststream.schedule', 'other')"), 'f', 'cancel spares the run of another schedule');
is(sql("SELECT ruststream.cancel('ruststream.schedule', 'pay')"),
	't', "cancel finds an extra run by the schedule's name")
  or die 'the run still hangs';
$psql->finish;
stays('discarded', 'a cancel');

$node->stop;
done_testing();
