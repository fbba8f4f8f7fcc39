# Ten schedules run every second with catch_up, while workers are killed.  Afterwards, each
# scheduled time must have had exactly one effect.
#
# SCHEDULE_KILLS is the number of kills, and SCHEDULE_RUNS the number of runs of each schedule
# between two kills.  For five minutes with a kill every ten seconds:
#
#   SCHEDULE_KILLS=30 SCHEDULE_RUNS=10 script/test crash_schedule.pl
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $kills = $ENV{SCHEDULE_KILLS} || (long_run() ? 6 : 3);
my $runs = $ENV{SCHEDULE_RUNS} || 1;

my $node = new_node('schedule_crash', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 10ms
log_statement = none
CONF

$node->safe_psql('postgres', <<'SQL');
CREATE TABLE run (schedule text, at timestamptz);
CREATE INDEX ON run (schedule, at);
CREATE FUNCTION note(at timestamptz) RETURNS void LANGUAGE sql AS $$
	INSERT INTO run VALUES ((ruststream.delivery()).subscription, at);
	SELECT pg_sleep(0.02) $$;
-- Record the first times before a worker can advance them.
BEGIN;
SELECT ruststream.schedule('schedule ' || i, '1 s', 'note', catch_up => true) FROM generate_series(1, 10) AS i;
CREATE TABLE planned AS SELECT name, next_time FROM ruststream.schedules;
COMMIT;
SQL

# Wait until each schedule has had this number of runs whose times are later than now.
sub wait_for_runs
{
	my ($count, $what) = @_;
	my $now;

	wait_until($node, 'SELECT true');
	$now = $node->safe_psql('postgres', 'SELECT clock_timestamp()');
	return wait_for(
		$node,
		"SELECT count(*) = 10 FROM planned AS p WHERE (SELECT count(*) FROM run AS r"
		  . " WHERE r.schedule = p.name AND r.at > '$now') >= $count",
		$what);
}

for my $number (1 .. $kills)
{
	wait_for_runs($runs, "every schedule runs before kill $number");
	if ($number % 3 == 0)
	{
		$node->stop('immediate');
		$node->start;
		next;
	}
	# Kill a worker during a run.  Its pid stays in pg_stat_activity until the server has restarted.
	my $pid = '';
	$pid = $node->safe_psql('postgres', 'SELECT pid FROM ruststream.running_delivery LIMIT 1') while $pid eq '';
	kill 'KILL', $pid;
	wait_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $pid)");
}
wait_for_runs(1, 'every schedule runs after the last kill');

my $end = $node->safe_psql('postgres', 'SELECT min(at) FROM (SELECT max(at) AS at FROM run GROUP BY schedule) AS r');
is($node->safe_psql('postgres', <<"SQL"), '0', 'each scheduled time had at least one run');
SELECT count(*) FROM (SELECT schedule, at FROM run WHERE at <= '$end') AS r
	FULL JOIN (SELECT p.name, t.at FROM planned AS p, generate_series(p.next_time, '$end', '1 s') AS t (at)) AS p ON p.name = r.schedule AND p.at = r.at
WHERE r.at IS NULL OR p.at IS NULL
SQL
is($node->safe_psql('postgres', "SELECT count(*) - count(DISTINCT (schedule, at)) FROM run"),
	'0', 'no scheduled time had two runs');
is($node->safe_psql('postgres', 'SELECT sum(missed) FROM ruststream.schedules'), '0', 'no time was missed');

# A run that keeps ending its process fails, and the schedule waits for its next time.
my $library = build_handlers();
$node->safe_psql('postgres', <<"SQL");
SELECT ruststream.unschedule(name) FROM ruststream.schedules;
CREATE FUNCTION end_process(text) RETURNS void LANGUAGE c AS '$library';
CREATE FUNCTION crash() RETURNS void LANGUAGE sql AS 'SELECT end_process(''kill'')';
SELECT ruststream.schedule('crash', '\@yearly', 'crash', retry_delay => '10 ms');
SQL
# An UPDATE wakes no worker, but resume does.  Ignore the exit status, because the crash may end this
# session before it reports its commit.
$node->psql('postgres',
	"UPDATE ruststream.schedule SET run_at = date_trunc('year', now(), 'UTC'), due = now(); SELECT ruststream.resume('crash')"
);
wait_for(
	$node,
	"SELECT next_time = date_trunc('year', now(), 'UTC') + interval '1 year' FROM ruststream.schedules",
	'after a run that keeps crashing, the next run is planned');
is($node->safe_psql('postgres', 'SELECT result FROM ruststream.schedules'), 'failed', 'that run has failed');

$node->stop;
done_testing();
