# In both editions, the time until a copied schedule is started counts as an outage.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('copied_schedules', conf => "ruststream.workers = off\nlog_statement = none");
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

# Start a schedule with these calls.  Return the number of warnings, the ages of its runs in years, and "missed".
sub start
{
	my ($name, @calls) = @_;
	my (undef, undef, $messages) =
	  $node->psql($database, join('', map { "SELECT ruststream.$_;" } @calls), on_error_die => 1);
	my $warnings = () = $messages =~ /WARNING: +copied schedule "$name" has runs that are due/g;

	return "$warnings|" . sql(<<"SQL");
CALL ruststream.drain('$name');
SELECT (SELECT string_agg(extract(year FROM age(now(), run_at))::text, ' ' ORDER BY run_at)
	FROM ruststream.schedule_runs WHERE name = '$name'), missed
FROM ruststream.schedules WHERE name = '$name'
SQL
}

for my $original (qw(postgres plain))
{
	$database = $original;
	sql(<<'SQL');
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.schedule(name, '@yearly', 'tick', catch_up => name <> 'latest')
FROM unnest('{named, latest, repeated, altered, unwanted, paused, paused_altered, early, all}'::text[]) AS name;
SELECT ruststream.pause('paused'), ruststream.pause('paused_altered');
UPDATE ruststream.schedule
SET run_at = (run_at AT TIME ZONE 'UTC' - interval '3 years') AT TIME ZONE 'UTC', due = now() - interval '2 years',
	paused_at = paused_at - interval '2 years'
WHERE name <> 'early';
SQL
	$database = "${original}_copy";
	$node->safe_psql('postgres', "CREATE DATABASE $database TEMPLATE template0");
	my ($dump) = run_command([ 'pg_dump', $node->connstr($original) ]);
	$node->safe_psql($database, $dump);

	is(start('named', "resume('named')"), '1|2 1 0|0', "$original: resume warns, and catch_up runs all times");
	is(start('named', "resume('named')"), '0|2 1 0|0', "$original: only the start of a copy warns");
	is(start('latest', "resume('latest')"), '1|0|2', "$original: without catch_up, earlier times are missed");
	is(start('repeated', "schedule('repeated', '\@yearly', 'tick', catch_up => true)"),
		'1|2 1 0|0', "$original: a repeated schedule does the same");
	is(start('altered', "alter_subscription('altered', handler => 'tick')"),
		'1|2 1 0|0', "$original: so does a new handler");
	is(start('unwanted', "pause('unwanted')", "resume('unwanted')"),
		'0||0', "$original: a pause in the copy skips all earlier times");
	is(start('paused', "resume('paused')"), '1|2|0', "$original: a pause of the original skips only its own times");
	is( start('paused_altered', "alter_subscription('paused_altered', handler => 'tick')", "resume('paused_altered')"),
		'1|2|0',
		"$original: also after a new handler");
	is(start('early', "resume('early')"), '0||0', "$original: without a due run, there is no warning");
	is(start('all', 'resume()'), '1|2 1 0|0', "$original: resume() loses no run either");
}

$node->stop;
done_testing();
