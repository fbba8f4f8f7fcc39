# A run that run_now adds has one attempt, however it fails, in both editions.
# Repairing a failed run does its work once.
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

# Define the schedule "interest" with a handler that fails, and let it try the run of the given number of years ago.
sub fail_run
{
	my ($options, $years) = @_;

	$years //= 0;
	sql(<<"SQL");
SELECT ruststream.unschedule(name) FROM ruststream.schedules WHERE name = 'interest';
TRUNCATE interest;
INSERT INTO bug DEFAULT VALUES;
BEGIN; -- no worker may start
SELECT ruststream.schedule('interest', '\@yearly', 'add_interest', $options);
SELECT ruststream.alter_subscription('interest', workers => 0);
COMMIT;
SQL
	move_back($years + 1);
	return sql("CALL ruststream.drain('interest', 1); TRUNCATE bug");
}

sub move_back
{
	my $years = "interval '$_[0] years'";

	return $node->safe_psql(
		$database,
		"SET TimeZone = 'UTC'; UPDATE ruststream.schedule SET run_at = run_at - $years, due = due - $years
		WHERE id = 'interest'");
}

sub check_repairs
{
	my $year = sub { "date_trunc('year', now(), 'UTC') - interval '$_[0] years'" };
	my $repeat = sub { "SELECT ruststream.run_now('interest', at => @{[ $year->(@_) ]});" };
	my $paid = "CALL ruststream.drain('interest');
		SELECT array_agg(extract(year FROM age(now(), at)) ORDER BY at) FROM interest;";
	my $ask = "SELECT remedy FROM ruststream.why('interest')";
	my $status = "SELECT explanation FROM ruststream.status WHERE subscription = 'interest'";
	my $extra = "SELECT FROM ruststream.run_now('interest');";

	sql(<<'SQL');
CREATE TABLE bug ();
CREATE TABLE interest (at timestamptz);
CREATE FUNCTION add_interest(at timestamptz) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock(7), 1 / (1 - count(*)) FROM bug;
	INSERT INTO interest VALUES (at);
END $$;
SQL
	fail_run("retry_delay => '1 h'");
	my $remedy = sql($ask);
	like(sql($status), qr/waits for a retry: .*\Q$remedy\E/, "$database: status shows a waiting retry, and its remedy");
	is(sql("SELECT retry_at > now() FROM ruststream.schedule_runs WHERE name = 'interest'"),
		't', '.. schedule_runs has its time');
	like(
		sql($repeat->(1) . "$paid TRUNCATE interest; $status"),
		qr/^added\n\{1\}\n.*\Q$remedy\E/,
		'.. the repetition of an earlier time does not hide it');
	is(sql("$extra $extra $paid"), '{0}', '.. run_now makes it due, and adds no run');
	is(sql("$remedy; $paid $ask"), "succeeded\n{0}\n", '.. and a late remedy does nothing');

	fail_run("retry_delay => '1 h'");
	is(sql("$remedy; $remedy"), "due\ndue", "$database: the remedy makes the retry due");
	my $holder = $node->background_psql($database);
	$holder->query_safe('SELECT pg_advisory_lock(7)');
	my $psql = IPC::Run::start(
		[ 'psql', '-X', '-U', 'app', '-d', $node->connstr($database), '-c', "CALL ruststream.drain('interest')" ],
		'>&', '/dev/null');
	wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'advisory'");
	is(sql($remedy), 'running', '.. and does nothing while that runs');
	$holder->query_safe('SELECT pg_advisory_unlock(7)');
	$psql->finish;
	is(sql($paid), '{0}', '.. so the work is done once');

	fail_run('max_attempts => 1');
	like(sql($status), qr/has failed: .*\Q$remedy\E/, "$database: status names the time of a dead run");
	is(sql("INSERT INTO bug DEFAULT VALUES; $ask \\gexec\n $paid TRUNCATE bug"),
		"added\n", '.. whose repetition can fail too');
	$holder->query_safe("BEGIN; $remedy");
	my $answer;
	$psql = IPC::Run::start([ 'psql', '-XAt', '-d', $node->connstr($database), '-c', $remedy ], '>', \$answer);
	wait_until($node, "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'transactionid'");
	$holder->query_safe('COMMIT');
	$holder->quit;
	$psql->finish;
	is($answer . sql($paid), "due\n{0}", '.. and two concurrent requests repeat it once, with its time');

	is( sql(    "SELECT FROM ruststream.pause('interest');"
			  . $repeat->(2)
			  . $repeat->(2)
			  . $repeat->(3)
			  . "$extra $extra SELECT FROM ruststream.resume('interest'); $paid"),
		"added\ndue\nadded\n{3,2,0,0}",
		"$database: requests during a pause add one run per time");

	fail_run("retry_delay => '1 h', catch_up => true", 2);
	is(sql($repeat->(1) . $repeat->(2) . $paid),
		"due\ndue\n{2,1,0}", "$database: a time that the schedule will catch up on gets no further run");
	fail_run("retry_delay => '1 h'");
	move_back(2);
	is(sql($repeat->(2) . $repeat->(0) . $paid),
		"added\ndue\n{2,0}", '.. but a retry that a later time replaces needs one');

	for my $case ([ "now() + '1 h'", 'cannot repeat the time' ], [ 'NULL', 'must not be null' ])
	{
		my (undef, undef, $error) =
		  $node->psql($database, "SELECT ruststream.run_now('interest', at => $case->[0])", @as_app);
		like($error, qr/$case->[1]/, "$database: run_now refuses the time $case->[0]");
	}
	is( sql(q{DROP TABLE interest; SELECT FROM ruststream.create_queue('interest');
			SELECT cause FROM ruststream.why('interest'); SELECT FROM ruststream.unschedule('interest')}),
		'none_due',
		"$database: for why, a queue has precedence over a schedule with its name");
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
	check_repairs();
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
