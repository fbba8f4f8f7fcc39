# The columns row_count and is_final of schedule_runs, in both editions and in their dumps.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('run_columns', conf => "ruststream.workers = off\nlog_statement = none");
$node->safe_psql('postgres', 'CREATE DATABASE plain; CREATE ROLE monitor LOGIN IN ROLE pg_monitor');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

sub runs_of
{
	return "SELECT result, row_count, is_final FROM ruststream.schedule_runs WHERE name = '$_[0]' ORDER BY run_at;";
}

# Define a schedule, run it once, and return its runs.
sub run_once
{
	my ($name, $arguments) = @_;

	return sql(<<"SQL" . runs_of($name));
DO \$do\$ BEGIN PERFORM ruststream.schedule('$name', '0 0 29 2 *', $arguments), ruststream.run_now('$name'); END \$do\$;
CALL ruststream.drain('$name');
SQL
}

# Run the next attempt of the schedule "flaky", and return its runs.
sub attempt
{
	return sql(<<'SQL' . runs_of('flaky'));
UPDATE ruststream.schedule SET run_at = least(run_at, now()), due = now() WHERE id = 'flaky';
CALL ruststream.drain('flaky');
SQL
}

for my $edition (qw(postgres plain))
{
	$database = $edition;
	sql(<<'SQL');
CREATE TABLE item (n int UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE MATERIALIZED VIEW copied AS TABLE item;
CREATE FUNCTION touch() RETURNS void LANGUAGE sql AS 'UPDATE item SET n = n';
CREATE FUNCTION doze() RETURNS ruststream.outcome RETURN ruststream.snooze('1 h');
SQL
	my $number = 0;
	for my $case (
		[ 'INSERT INTO item SELECT generate_series(1, 5)', 'succeeded|5|t' ],
		[ 'TABLE item; DELETE FROM item WHERE n > 3', 'succeeded|2|t' ],
		[ 'TABLE item', 'succeeded|3|t' ],
		[ 'SELECT touch()', 'succeeded|1|t' ],
		[ 'TABLE item; DO $$ BEGIN UPDATE item SET n = n; END $$', 'succeeded|0|t' ],
		[ 'REFRESH MATERIALIZED VIEW copied', 'succeeded|0|t' ],
		[ 'TABLE item; SELECT 1 / 0', 'failed||t' ],
		[ 'INSERT INTO item VALUES (1)', 'failed||t' ])
	{
		is(run_once('command' . ++$number, "command => '$case->[0]'"), $case->[1], "$edition: the run of $case->[0]");
	}
	is(run_once('separate', "command => 'VACUUM item; TABLE item', transactional => false"),
		'succeeded|3|t', "$edition: a command with separate commits has a count")
	  if $edition eq 'postgres';
	is(run_once('handler', "'touch'"), 'succeeded||t', "$edition: a handler has no count");
	is(run_once('snoozer', "'doze'"), 'waiting||f', "$edition: a run that snoozes is not final");

	sql(q{SELECT ruststream.run_now('command3'), ruststream.run_now('handler'), ruststream.run_now('command4');}
		  . work_until('SELECT count(*) = 2 FROM ruststream.schedule_runs WHERE name = \'handler\''));
	is(sql(runs_of('handler')), "succeeded||t\nsucceeded||t", "$edition: a handler inherits no count from a command");

	sql(q{SELECT ruststream.schedule('flaky', '0 0 29 2 *', command => 'SELECT 1 / 0', max_attempts => 2,
		retry_delay => '1 h')});
	is(attempt(), 'failed||f', "$edition: a failed run is not final before its retry");
	is(attempt(), 'failed||t', '.. but after its last attempt');
	is(attempt(), "failed||t\nfailed||f", '.. and stays so during the next run');

	# After a correction of the clock, a schedule returns to the time of a finished run.
	my $return = q{UPDATE ruststream.schedule SET run_at = least(run_at, now()), due = now() WHERE id = 'twice';};
	my $finals =
	  q{SELECT count(*) FILTER (WHERE is_final), count(*) FROM ruststream.schedule_runs WHERE name = 'twice'};
	sql(q{SELECT ruststream.schedule('twice', '0 0 29 2 *', command => 'SELECT 1 / 0', max_attempts => 2,
		retry_delay => '1 h')});
	sql("$return CALL ruststream.drain('twice');" x 2);
	sql(q{UPDATE ruststream.schedule SET (run_at, due) = (SELECT max(run_at), 'infinity'::timestamptz
		FROM ruststream.schedule_runs WHERE name = 'twice') WHERE id = 'twice'});
	is(sql($finals), '1|1', "$edition: a run stays final if its time comes again");
	sql("$return CALL ruststream.drain('twice')");
	is(sql($finals), '1|2', '.. also during the second run');

	sql('GRANT USAGE ON SCHEMA ruststream TO monitor; GRANT SELECT ON ruststream.schedule_runs TO monitor');
	is(sql(runs_of('command1'), role => 'monitor'), 'succeeded||t', "$edition: only members of the owner see a count");

	$database = "${edition}_copy";
	$node->safe_psql('postgres', "CREATE DATABASE $database TEMPLATE template0");
	my ($dump) = run_command([ 'pg_dump', $node->connstr($edition) ]);
	$node->safe_psql($database, $dump);
	is( sql(runs_of('command1') . runs_of('flaky')),
		$edition eq 'plain' ? "succeeded|5|t\nfailed||t\nfailed||f" : '',
		"$edition: only the plain edition's dump has the runs, with both columns");
	sql(q{SELECT ruststream.resume('flaky')});
	like(attempt(), qr/^failed\|\|t\z/m, '.. and the last attempt in the copy is final');
}

$node->stop;
done_testing();
