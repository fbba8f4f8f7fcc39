# All runs for one change cost at most a few computations of the whole view.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('derive_bounds', views => 1, conf => 'client_min_messages = error');
need_failpoints($node);

sql_connects_to($node);

sub stat_of { return sql("SELECT $_[1] FROM ruststream.stat_view WHERE target = '$_[0]'::regclass"); }
sub stale_rows { return sql("SELECT count(*) FROM (TABLE $_[0]_query EXCEPT TABLE $_[0]) AS stale"); }

# Handle a change in batches of at most $keys keys.  Without page_time, the first run does not choose the whole view,
# just as if that took long.
sub handle
{
	my ($target, $keys, $change) = @_;

	return sql(<<"SQL");
UPDATE ruststream_internal.progress SET page_time = 0, batch_keys = 5, fallback_at = DEFAULT;
SELECT ruststream.reset_stats(), setval('ranked', 1);
$change;
SET ruststream_derive.key_limit = $keys;
CALL ruststream.drain('$target');
SQL
}

# ---------------------------------------------------------------------- each batch ranks a league again

sql(<<'SQL');
CREATE SEQUENCE ranked;
CREATE FUNCTION counted(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE COST 1 AS
	$$BEGIN RETURN n + 0 * nextval('public.ranked'); END$$;
CREATE TABLE player (id int PRIMARY KEY, name text);
CREATE TABLE score (league int, player int, points int, PRIMARY KEY (league, player));
INSERT INTO player SELECT i, i FROM generate_series(1, 2000) AS i;
INSERT INTO score SELECT league, id, 10 * id FROM generate_series(1, 10) AS league, player ORDER BY 1, 2;
CREATE INDEX ON score (player);
ANALYZE player, score;
CREATE VIEW standing_query AS SELECT league, player, name, points, place
	FROM (SELECT *, rank() OVER (PARTITION BY league ORDER BY counted(points) DESC) AS place FROM score) AS r
		JOIN player ON id = player;
SELECT ruststream.derive('standing', 'standing_query', key => '{league, player}', workers => 0);
-- The fill waits, as it would on a busy machine.  That must not raise the limit for later changes.
CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3); RETURN NULL; END';
CREATE TRIGGER stall AFTER INSERT ON standing FOR EACH ROW WHEN (NEW.league = 10 AND NEW.player = 1)
	EXECUTE FUNCTION stall();
CALL ruststream.drain('standing');
ANALYZE standing;
SQL
is(sql(q{SELECT relative_cost FROM ruststream.sources WHERE source = 'score'::regclass}),
	1, 'the estimate counts the league once for each of its keys');

# All batches would rank as many rows as 100 computations.
handle('standing', 2, 'UPDATE score SET points = 1 WHERE league = 3 AND player = 2000');
cmp_ok(sql('SELECT last_value / 20000.0 FROM ranked'), '<', 10, 'one score costs a few computations of the view');
is( stat_of('standing', 'full_refreshes, last_full_refresh_reason'),
	'1|the incremental run was too slow',
	'a refresh has replaced the batches');
is(stale_rows('standing'), 0, 'it has written their keys');
is(sql('SELECT slow_runs FROM ruststream_internal.progress'), 0, 'it was no fallback, which new changes cannot pass');

handle('standing', 2, q{UPDATE player SET name = 'new' WHERE id = 1});
is(stat_of('standing', 'full_refreshes, rows_written'), '0|10', 'a few batches are not replaced');

# The range of this league fails, and lets the same keys wait again.
sql('ALTER TABLE standing ADD CHECK (points > 0); UPDATE ruststream_internal.progress SET whole_time = 0');
handle('standing', 2, 'UPDATE score SET points = 0 WHERE league = 4 AND player = 2000');
is(stat_of('standing', 'full_refreshes'), 1, 'a key that fails causes no further refresh');
is(stale_rows('standing'), 1, 'and holds up no other key');

# The view itself fails.  Batches of a few keys would rank the league once per key, as much as 250 computations.
sql(<<'SQL');
INSERT INTO player SELECT i, i FROM generate_series(2001, 5000) AS i;
CREATE TABLE result AS SELECT league, id AS player, 10 * id AS points FROM generate_series(1, 20) AS league, player
	ORDER BY 1, 2;
ALTER TABLE result ADD PRIMARY KEY (league, player);
CREATE INDEX ON result (player);
ANALYZE player, result;
CREATE VIEW ratio_query AS SELECT league, player, name, place, 1 / points AS ratio
	FROM (SELECT *, rank() OVER (PARTITION BY league ORDER BY counted(points) DESC) AS place FROM result) AS r
		JOIN player ON id = player;
SELECT ruststream.derive('ratio', 'ratio_query', key => '{league, player}', workers => 0);
CALL ruststream.drain('ratio');
ANALYZE ratio;
UPDATE ruststream_internal.progress SET whole_time = 0;
SQL
handle('ratio', 10000, 'UPDATE result SET points = 0 WHERE league = 2 AND player = 5000');
my $computations = sql('SELECT last_value / 100000 FROM ranked');
cmp_ok($computations, '<', 80, 'a failing row costs a few computations for each halving');
note "$computations computations";
is(sql('SELECT player FROM ratio WHERE league = 2 AND place <> 5000 - player'), 5000, 'all other keys have arrived');

# ---------------------------------------------------------------------- a rank that is joined to a group's total

sql(<<'SQL');
CREATE TABLE finish (race int, club int, runner int, seconds int NOT NULL, PRIMARY KEY (race, club, runner));
INSERT INTO finish SELECT i / 100, i % 7, i % 100, 1000 + i * 7919 % 997 FROM generate_series(0, 4999) AS i;
ANALYZE finish;
CREATE VIEW podium_query AS SELECT race, club, runner, place, club_best
	FROM (SELECT *, rank() OVER (PARTITION BY race ORDER BY counted(seconds)) AS place FROM finish) AS r
		JOIN (SELECT race, club, min(seconds) AS club_best FROM finish GROUP BY race, club) AS b USING (race, club);
SELECT ruststream.derive('podium', 'podium_query', key => '{race, club, runner}', workers => 0);
CALL ruststream.drain('podium');
SQL
handle('podium', 2, 'INSERT INTO finish VALUES (7, 3, 100, 1)');
is(sql('SELECT last_value - 1 FROM ranked'), 101,
	'a key below the partition ranks one race once, even in tiny batches');
is(stale_rows('podium'), 0, 'the places and the total have arrived');
cmp_ok(sql(q{SELECT relative_cost FROM ruststream.explain('podium_query', '{race, club, runner}')}),
	'<', 0.5, 'explain predicts a part of a refresh');

# ---------------------------------------------------------------------- fan-outs

# The keys become expensive after the view was measured.  No index of the source gives it ranges.
sql(<<'SQL');
CREATE FUNCTION toil(steps int, id int) RETURNS numeric LANGUAGE plpgsql IMMUTABLE AS
	'BEGIN RETURN sum(sqrt(n::numeric)) FROM generate_series(1, steps) AS n; END';
CREATE TABLE brand (brand int PRIMARY KEY, steps int);
INSERT INTO brand VALUES (0, 0), (1, 0), (2, 0);
CREATE TABLE item AS SELECT id, width_bucket(id, '{1000, 2100}') AS brand FROM generate_series(1, 3000) AS id;
CREATE VIEW offer_query AS SELECT id, toil(steps, id) FROM item JOIN brand USING (brand);
SELECT ruststream.derive('offer', 'offer_query', key => '{id}', workers => 0);
CALL ruststream.drain('offer');
ANALYZE offer;
SQL

for my $case ([ 0, 'a small fan-out' ], [ 1, 'a large fan-out' ])
{
	my ($brand, $name) = @$case;

	sql('UPDATE ruststream_internal.progress SET whole_time = 0');
	handle('offer', 10000, "UPDATE brand SET steps = 2000 WHERE brand = $brand");
	is( stat_of('offer', 'full_refreshes, last_full_refresh_reason, runs < 10'),
		'1|the incremental run was too slow|t',
		"the whole view replaces the batches of $name");
	is(sql("SELECT bool_and(toil IS NOT NULL) FROM offer JOIN item USING (id) WHERE brand = $brand"),
		't', 'and writes their keys');
}

done_testing();
