# A new schedule must not have a step that exceeds its field, but a stored one keeps its times, in both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('cron_steps', extension => 0, conf => 'ruststream.workers = off');

# The interval that the hint names.
my %refused = (
	'*/90 * * * *' => '90 min',
	'5,0-59/61 * * * *' => '61 min',
	'*/90,5 * * * *' => '90 min',
	"0\t3/36  * * *" => '36 h',
	'0 0 */45 * mon' => '45 days',
	'0 0 */100,1-7/32 * mon' => '32 days',
	'0 0 1 */18 *' => '540 days',
	'0 0 * * mon-sun/14' => '14 days');
my @accepted = ('*/60 */24 */31 */12 */7', '0 0 */100,1-7 * mon', '0-30/45 * * * *', '1 h 90 min', '@daily');

sub definition { return "SELECT ruststream.schedule('job', '$_[0]', command => 'SELECT 1')"; }

# Return the next twenty times of the schedule.
sub times_in
{
	return sql(<<'SQL', database => $_[0]);
WITH RECURSIVE run (n, at) AS (
	VALUES (0, timestamptz '2030-01-01 00:00+00')
	UNION ALL
	SELECT n + 1, ruststream_internal.next_time(schedule, 'UTC', at) FROM run, ruststream.schedule WHERE n < 20)
SELECT at FROM run
SQL
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
sql_connects_to($node);
for my $edition (qw(extension plain))
{
	my %app = (database => $edition, role => 'app');
	my $error_of = sub { ($node->psql($edition, $_[0], extra_params => [qw(-U app)]))[2] };

	sql("CREATE DATABASE $edition OWNER app; CREATE DATABASE restored_$edition OWNER app");
	sql('CREATE EXTENSION ruststream', database => $edition) if $edition eq 'extension';
	sql(slurp_file(plain_script()), %app) if $edition eq 'plain';
	is($error_of->(definition($_)), '', "$edition: $_ is accepted") for @accepted;
	for my $schedule (sort keys %refused)
	{
		like($error_of->(definition($schedule)), qr/exceeds its field.*'$refused{$schedule}'/s, "$schedule is refused");

		# Store the schedule as an earlier version did.
		sql("UPDATE ruststream.schedule SET schedule = '$schedule'", database => $edition);
		my $times = times_in($edition);
		is($error_of->(sql('SELECT ruststream.definitions()', %app)), '', '.. but not its line of definitions()');
		is(times_in($edition), $times, '.. which has the same times');
	}

	sql(q{UPDATE ruststream.schedule SET schedule = '*/90 * * * *'}, database => $edition);
	my $dump = $node->basedir . "/$edition.sql";
	$node->command_ok([ 'pg_dump', '--file', $dump, $edition ], "$edition: a stored step is dumped");
	sql(slurp_file($dump), database => "restored_$edition");
	$app{database} = "restored_$edition";
	sql('SELECT ruststream.resume()', %app);
	sql(<<'SQL', database => $app{database});
UPDATE ruststream.schedule SET run_at = '2020-01-01 00:00+00', due = '2020-01-01 00:00+00', catch_up = true,
	pauses = tstzmultirange(tstzrange('2020-01-01 02:30+00', now() + '1 day', '(]'))
SQL
	sql(q{CALL ruststream.drain('job')}, %app);
	is(sql(q{SELECT count(*) FROM ruststream.schedule_runs WHERE result = 'succeeded'}, %app),
		3, '.. and the restored schedule still runs once per hour');
}

done_testing();
