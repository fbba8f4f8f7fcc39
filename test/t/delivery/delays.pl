# Wherever a task gets a delay, months and years follow the calendar, and a day is 24 hours.  Both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('delays', conf => "ruststream.workers = off\nlog_statement = none");
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

# In this zone, summer time begins in 3 days and ends in 100.  It is about noon, so the date stays during the test.
my $zone = $node->safe_psql('postgres', <<'SQL');
SET TimeZone = 'UTC';
SELECT format('WIN%sSUM,%s,%s', extract(hour FROM now()) - 12,
	least(extract(doy FROM now() + '3 days'), 364), least(extract(doy FROM now() + '100 days'), 364))
SQL

my $session;
ask_uses(\$session);

# Run statements that give a delay, and check that a query then returns only times at which that delay is over.
# "over" is an expression for such a time, if the delay begins at "t".
sub check_delay
{
	my ($name, $statements, $due, $over) = @_;
	my $before = ask('SELECT clock_timestamp()');

	ask(@$statements);
	is( ask("SELECT bool_and(due BETWEEN (SELECT $over FROM (VALUES (timestamptz '$before')) AS v (t))
				AND (SELECT $over FROM clock_timestamp() AS t))
			FROM ($due) AS d (due)"),
		't',
		$name);
	return;
}

for my $database ('postgres', 'plain')
{
	$session = $node->open_session($database);
	ask("SET client_min_messages = error; SET TimeZone = '$zone'");
	is(ask(q{SELECT (now() + '10 days') - now()}), '9 days 23:00:00', "$database: the clocks change soon");
	ask(<<'SQL');
CREATE FUNCTION again(task jsonb) RETURNS ruststream.outcome LANGUAGE sql
	RETURN ruststream.retry_after((task ->> 0)::interval);
CREATE FUNCTION later(task jsonb) RETURNS ruststream.outcome LANGUAGE sql
	RETURN ruststream.snooze((task ->> 0)::interval);
SELECT ruststream.create_queue('jobs', groups => true);
CREATE FUNCTION each_later(tasks jobs[]) RETURNS ruststream.outcome[] LANGUAGE sql
	RETURN ARRAY(SELECT later(t.payload) FROM unnest(tasks) AS t);
SELECT ruststream.subscribe('again', 'jobs', 'again', group_name => 'again');
SELECT ruststream.subscribe('later', 'jobs', 'later', group_name => 'later');
SELECT ruststream.subscribe('batch', 'jobs', 'each_later', group_name => 'batch', batch_size => 2,
	transactional => false);
SELECT ruststream.create_queue('leased', form => 'lease');
SELECT ruststream.subscribe('outside', 'leased', handler => NULL);
SQL

	for (
		[ q{'1 year'}, q{t + '1 year'} ],
		[ q{'100 years'}, q{t + '100 years'} ],
		[ q{'1 month'}, q{t + '1 month'} ],
		[ q{'10 days'}, q{t + '240 hours'} ],
		[ q{'1 year 10 days 5 min'}, q{t + '1 year' + '240 hours 5 min'} ],
		[ q{(now() + '50 days') - now()}, q{t + '50 days'} ])
	{
		my ($delay, $over) = @$_;
		my $payload = "jsonb_build_array(($delay)::interval)";

		check_delay(
			"$database: publish, $delay",
			[ 'DELETE FROM jobs', "SELECT ruststream.publish('jobs', '1', 'unread', delay => $delay)" ],
			'SELECT retry_after FROM jobs', $over);
		for my $name (qw(again later batch))
		{
			check_delay(
				"$database: the handler of \"$name\", $delay",
				[
					'DELETE FROM jobs',
					"SELECT ruststream.publish('jobs', $payload, '$name') FROM generate_series(1, 2)",
					"CALL ruststream.drain('$name')"
				],
				'SELECT retry_after FROM jobs',
				$over);
		}
		for my $call (
			"settle('outside', id, ruststream.snooze($delay), lease)",
			"settle('outside', id, ruststream.failed('no', delay => $delay), lease)",
			"release('outside', id, lease, $delay)")
		{
			check_delay(
				"$database: $call",
				[
					q{DELETE FROM leased; SELECT ruststream.publish('leased', '1')},
					q{CREATE TEMP TABLE claimed AS SELECT id, lease FROM ruststream.claim('outside')},
					"SELECT ruststream.$call FROM claimed",
					'DROP TABLE claimed'
				],
				# A release stores its delay in locked_until.
				$call =~ /^release/
				? 'SELECT locked_until FROM leased'
				: 'SELECT retry_after FROM leased',
				$over);
		}
	}

	# The handler of a schedule runs in the schedule's time zone, whose clocks do not change.
	ask(<<'SQL');
CREATE FUNCTION postpone() RETURNS ruststream.outcome LANGUAGE sql RETURN ruststream.snooze('13 months');
SELECT ruststream.schedule('rare', '5000 weeks', 'postpone', time_zone => 'UTC');
SQL
	check_delay(
		"$database: the run of a schedule",
		[ q{SELECT ruststream.run_now('rare')}, q{CALL ruststream.drain('rare')} ],
		q{SELECT min(due) FROM ruststream.schedule},
		q{(t AT TIME ZONE 'UTC' + '13 months') AT TIME ZONE 'UTC'});
}

done_testing();
