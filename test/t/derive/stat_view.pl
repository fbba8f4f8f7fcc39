# ruststream.stat_view: the metrics of runs, the reasons of full refreshes, and who sees what.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use Test::More;

# Without workers, only this test starts runs, so the counts are exact.
my $node = new_node('stat_view', views => 1, conf => "client_min_messages = error\nruststream.workers = off");
my $session = $node->open_session('postgres');

ask_uses(\$session);

sub metrics { return ask("SELECT $_[1] FROM ruststream.stat_view WHERE target = '$_[0]'::regclass"); }

# Return the number of full refreshes that a statement causes, and their reason.
sub refreshes_after
{
	my ($target, $statement) = @_;

	ask($_) for 'SELECT ruststream.reset_stats()', $statement, "CALL ruststream.drain('$target')";
	return metrics($target, 'full_refreshes, last_full_refresh_reason');
}

ask(<<'SQL');
CREATE TABLE item (id int PRIMARY KEY, amount int);
INSERT INTO item SELECT generate_series(1, 300), 1;
CREATE VIEW wanted AS TABLE item;
CREATE MATERIALIZED VIEW total AS SELECT id % 3 AS class, sum(amount) FROM item GROUP BY 1;
CREATE ROLE reader;
CREATE ROLE monitor IN ROLE pg_monitor;
SQL
is( refreshes_after('total', q{SELECT ruststream.derive('total', deltas => false)}),
	'1|fill after a new definition',
	'a fill');
is( refreshes_after('copy', q{SELECT ruststream.derive('copy', 'wanted')}),
	'1|fill after a new definition',
	'a fill in ranges');
is(metrics('copy', 'rows_written, lag'), '300|00:00:00', '.. writes each row, and leaves no lag');

my $counts = q{runs, full_refreshes, last_full_refresh_reason, changes, rows_written, total_time > '0', busy > 0};
ask('SELECT ruststream.reset_stats()');
is(metrics('copy', $counts), '0|0||0|0|f|f', 'reset_stats resets all metrics');
ask('INSERT INTO item VALUES (303, 1), (306, 1)');
ask($_) for q{CALL ruststream.drain('copy')}, q{SELECT ruststream.run_pending('total')};
is(metrics('copy', $counts), '1|0||2|2|t|t', 'a run of a table');
is(metrics('total', $counts), '1|0||2|1|t|t', 'a run of a materialized view, by run_pending');

# ------------------------------------------------------------------ privileges

ask(q{INSERT INTO item VALUES (307, 1); SELECT ruststream.pause('copy'); GRANT SELECT ON copy TO reader; SET ROLE reader}
);
is( ask(q{SELECT jsonb_strip_nulls(to_jsonb(v)) - 'lag', lag > '0' FROM ruststream.stat_view AS v}),
	'{"state": "paused", "target": "copy"}|t',
	'a reader sees only the state and the lag, and only of its target');
is(ask(q{SELECT count(*), ruststream_internal.state_for_reader('total') FROM ruststream_internal.view_metrics()}),
	'0|', '.. and the internal functions tell it no more');
ask('SET ROLE monitor');
is(metrics('copy', 'state, runs'), 'paused|1', 'pg_monitor sees the metrics');
ask(q{RESET ROLE; SELECT ruststream.resume('copy')});

# --------------------------------------------------------------------- reasons

is(refreshes_after('copy', q{SELECT ruststream.refresh('copy')}), '1|requested by refresh or verify', 'a request');
is( refreshes_after('copy', 'INSERT INTO item SELECT generate_series(1000, 6000), 1'),
	'1|many keys changed',
	'a large change');
is( refreshes_after('copy', 'CREATE OR REPLACE VIEW wanted AS SELECT id, -amount AS amount FROM item'),
	'1|DDL or a restore',
	'a migration');

ask(<<'SQL');
TRUNCATE item;
CREATE FUNCTION is_wanted(n int) RETURNS bool LANGUAGE plpgsql IMMUTABLE COST 1000 AS 'BEGIN RETURN n <> 0; END';
CREATE MATERIALIZED VIEW ratio AS SELECT 12 / amount AS k, count(*) FROM item WHERE is_wanted(amount) GROUP BY 1;
CREATE MATERIALIZED VIEW top AS SELECT * FROM item ORDER BY amount, id LIMIT 3;
CREATE MATERIALIZED VIEW stamped AS SELECT id, now() FROM item;
SELECT ruststream.derive('ratio', deltas => false), ruststream.derive('top'), ruststream.derive('stamped', refresh_interval => '1 day');
SELECT ruststream.run_pending();
SQL
is( refreshes_after('stamped', q{UPDATE ruststream_internal.progress SET periodic_at = now() - interval '2 days'}),
	'1|periodic refresh',
	'the clock');
is(refreshes_after('top', 'INSERT INTO item VALUES (1, 1)'), '1|an untraced source changed', 'an untraced source');
is( refreshes_after('ratio', 'INSERT INTO item VALUES (2, 0)'),
	'1|the incremental run failed',
	'a fallback after an error');
is( refreshes_after('total', 'UPDATE ruststream_internal.progress SET slow_runs = 2'),
	'1|the incremental run was too slow',
	'a fallback after slow runs');

# ------------------------------------------------------------ totals of one row

ask(<<'SQL');
CREATE TABLE upload (bytes int, at timestamptz DEFAULT now());
CREATE VIEW usage AS SELECT sum(bytes), 12 / sum(bytes) AS ratio FROM upload HAVING count(*) > 0;
CREATE MATERIALIZED VIEW in_place AS TABLE usage;
CREATE MATERIALIZED VIEW recent AS SELECT count(*) FROM upload WHERE at > now() - interval '1 day';
SQL
for ([ 'in_place', '' ], [ 'in_table', q{, 'usage'} ], [ 'whole', q{, 'usage', consistent => true} ])
{
	my ($target, $arguments) = @$_;

	is( refreshes_after($target, "SELECT ruststream.derive('$target' $arguments, deltas => true)"),
		'1|fill after a new definition',
		"the fill of the total $target is a full refresh");
	for (
		[ 'INSERT INTO upload VALUES (3)', '3|4' ],
		[ 'UPDATE upload SET bytes = 6', '6|2' ],
		[ 'DELETE FROM upload', '' ])
	{
		is(refreshes_after($target, $_->[0]), '0|', ".. but not $_->[0]");
		is(ask("TABLE $target"), $_->[1], '.. which reaches the target');
	}
	is( refreshes_after($target, "SELECT ruststream.refresh('$target')"),
		'1|requested by refresh or verify',
		'.. and a request is one');
}
my $failures = q{SELECT count(*) > 0 FROM ruststream.failure WHERE subscription ~ 'in_table'};
refreshes_after('in_table', 'INSERT INTO upload VALUES (0)');
is(ask($failures), 't', 'a total can fail');
refreshes_after('in_table', 'INSERT INTO upload VALUES (4)');
is(ask('TABLE in_table'), '4|3', '.. until the next change fixes the cause');
is( refreshes_after('in_table', q{INSERT INTO upload VALUES (1); SELECT ruststream.run_pending('in_table')}),
	'1|an untraced source changed',
	'run_pending cannot use deltas, so it does compute the whole view');
refreshes_after('recent', q{SELECT ruststream.derive('recent', deltas => true)});
is( refreshes_after(
		'recent', q{UPDATE ruststream_internal.progress SET periodic_at = now() - interval '2 days', clock = NULL}),
	'0|',
	'the clock causes no full refresh of a total');

# ----------------------------------------------------------- a run in progress

ask(<<'SQL');
CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	RAISE '%', (SELECT (runs, total_time > '0', busy > 0) FROM ruststream.stat_view WHERE target = TG_RELID);
END $$;
CREATE TRIGGER look AFTER INSERT ON copy EXECUTE FUNCTION look();
SELECT ruststream.reset_stats('copy');
SQL
like(($node->psql('postgres', q{SELECT ruststream.run_pending('copy')}))[2],
	qr/\(0,t,t\)/, 'the time of a run shows before it ends');
is(metrics('copy', $counts), '1|0||0|0|t|t', 'a run that fails counts with its time');

done_testing();
