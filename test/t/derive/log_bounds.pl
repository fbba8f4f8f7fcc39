# What writers add to the log: a commit inserts its entries together, and the backlog of a target without runs collapses.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(any min);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node =
  new_node('log_bounds', views => 1, conf => "client_min_messages = error\nsynchronous_commit = off\nautovacuum = off");
my ($session, $blocker) = map { $node->open_session('postgres') } 1, 2;
my $wait = "CALL ruststream.wait_for(timeout => '$PostgreSQL::Test::Utils::timeout_default s')";
my $query = 'SELECT id % 3 AS class, sum(reading) AS total FROM gauge WHERE id NOT IN (TABLE muted) GROUP BY 1';
my $plain_query = $query =~ s/WHERE .* GROUP/GROUP/r;

ask_uses(\$session);

sub entries_of
{
	return "FROM ruststream_internal.change AS c JOIN ruststream_internal.subscription AS s ON s.id = c.subscription_id
		WHERE s.name IN ($_[0])";
}

ask(<<"SQL");
CREATE TABLE gauge (id int PRIMARY KEY, reading int);
CREATE TABLE muted (id int PRIMARY KEY);
CREATE TABLE note (body text);
INSERT INTO gauge SELECT generate_series(0, 99), 0;
CREATE MATERIALIZED VIEW paused AS $plain_query;
CREATE VIEW wanted AS $plain_query;
CREATE MATERIALIZED VIEW pending AS $query;
CREATE MATERIALIZED VIEW wide AS SELECT body, count(*) FROM note GROUP BY 1;
CREATE FUNCTION follow(ids int[]) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.derive('paused', deltas => true), ruststream.derive('broken', 'wanted'), ruststream.derive('wide'),
	ruststream.on_change('gauge', 'follow');
SQL
ask($wait);
$blocker->do('BEGIN; INSERT INTO muted VALUES (1)');
ask(q{SELECT ruststream.pause(n) FROM unnest('{paused, wide, follow}'::text[]) AS n; DROP VIEW wanted; SELECT ruststream.derive('pending')}
);
wait_until($node, 'SELECT relation FROM ruststream_internal.pending', 'muted');

my $from = ask('SELECT pg_current_wal_insert_lsn()');
my $writer = ask('SET LOCAL synchronous_commit = on; INSERT INTO gauge VALUES (100, 1) RETURNING xmin');
my ($records) = run_command([ 'pg_waldump', '-p', $node->data_dir, '-s', $from, '-x', $writer ]);
like($records, qr/MULTI_INSERT\S* (4 tuples|ntuples: 4)/, 'one record of WAL has the entries of four subscriptions');

# Writers wake the supervisor at random, so write until they have.
my $targets = entries_of(q{'paused', 'broken', 'pending'});
my $began = ask('SELECT clock_timestamp()');
my $writes = 1;
ok( (   any
		{
			ask('DO $$ BEGIN FOR i IN 1..3000 LOOP UPDATE gauge SET reading = reading + 1 WHERE id = i % 100; COMMIT; END LOOP; END $$'
			);
			$writes += 3000;
			$writes > 10000 && ask("SELECT count(*) < 10000 $targets") eq 't';
		} 1 .. 100),
	'the backlogs of a paused, a broken and a pending target collapse');
is(ask("SELECT count(*) $targets AND c.kind = 'refresh' AND at < '$began'"),
	3, 'each has one request to refresh, as old as its backlog');
is(ask('SELECT count(*) ' . entries_of(q{'follow'})), $writes, 'on_change keeps its entries');
is( ask(q{SELECT ready FROM ruststream.status WHERE subscription = 'follow'}),
	min($writes, 100000),
	'status shows their number');

ask(q{INSERT INTO note SELECT repeat('x', 2000000) || i FROM generate_series(1, 5) AS i});
wait_for($node, 'SELECT c.kind ' . entries_of(q{'wide'}), 'a few large entries collapse too', 'refresh');

$blocker->do('COMMIT');
ask(qq{CREATE VIEW wanted AS $plain_query; SELECT ruststream.derive('broken', 'wanted');
	SELECT ruststream.resume(n) FROM unnest('{paused, wide, follow}'::text[]) AS n});
ask($wait);
is(ask("TABLE $_->[0] ORDER BY 1"), ask("$_->[1] ORDER BY 1"), "the $_->[0] target is right afterwards")
  for [ paused => $plain_query ], [ broken => $plain_query ], [ pending => $query ];
is( ask(q{SELECT last_full_refresh_reason FROM ruststream.stat_view WHERE target = 'wide'::regclass}),
	'the backlog grew too large',
	'stat_view names the reason of the refresh');

done_testing();
