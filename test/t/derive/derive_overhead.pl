# The automatic choice of deltas is not much worse than none.  For generated views and indexes, compare the rows that runs
# read and the WAL that writers cause with those of deltas => false.  Then check that this comparison finds defects.
#
# DERIVE_VIEWS is the number of generated views that get deltas.  DERIVE_SEED is the first of their seeds.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DeriveTest;
use List::Util qw(first min);
use RandomAggregates qw(pick chance);
use RuststreamTest;
use Test::More;

my $first_seed = $ENV{DERIVE_SEED} || 1 + int rand 1e9;
note "DERIVE_SEED=$first_seed";

my $node = start_server('derive_overhead');
need_failpoints($node);
$node->append_conf('postgresql.conf', <<'CONF');
autovacuum = off
full_page_writes = off
# At this cost per row, small tables get deltas, and runs use their indexes.
cpu_tuple_cost = 20
CONF
$node->reload;

# Each of 100 shops has 30 sales.  The newest sale has long values, which the average widths do not show.
run(<<'SQL');
CREATE TABLE original AS SELECT i AS id, i % 100 AS shop, i % 1500 AS item, i % 7 + 0.5 AS total, 'paid' AS state,
		date_trunc('hour', now()) - (3000 - i) * interval '1 min' AS at, 'x' AS note, bytea 'x' AS scan, jsonb '{}' AS details
	FROM generate_series(1, 3000) AS i;
UPDATE original SET note = long, scan = long::bytea, details = jsonb_build_object('a', long)
	FROM (SELECT string_agg(md5(i::text), '') AS long FROM generate_series(1, 1000) AS i) AS l WHERE id = 3000;
CREATE TABLE item AS SELECT i AS item, i % 5 AS weight FROM generate_series(0, 1499) AS i;
ANALYZE item;
CREATE FUNCTION slowly(anyelement) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.001); RETURN 0; END';
SQL

my @load = ('INSERT INTO sale SELECT * FROM original ORDER BY id', 'ANALYZE sale');
my $drain = "CALL ruststream.drain('target')";
my %writes = (
	change => 'UPDATE sale SET total = total + 1 WHERE id > 2978',
	delete => 'DELETE FROM sale WHERE id > 2978',
	insert => 'INSERT INTO sale SELECT * FROM original WHERE id = 3000');

sub value { return (ask(@_))[0]; }
sub has_deltas { return value("SELECT count(*) FROM pg_matviews WHERE schemaname = 'ruststream_internal'"); }

sub rows_read
{
	run('SELECT pg_stat_force_next_flush()');
	return value(
		"SELECT sum(seq_tup_read + coalesce(idx_tup_fetch, 0)) FROM pg_stat_user_tables WHERE relname IN ('sale', 'item')"
	);
}

# Replace the sales by an empty table, and the view.
sub create
{
	my ($query, @indexes) = @_;

	run('SELECT ruststream.unsubscribe(subscription) FROM ruststream.status',
		'DROP TABLE IF EXISTS sale CASCADE; DROP INDEX IF EXISTS item_item_idx',
		'CREATE TABLE sale (LIKE original)',
		(map { "CREATE INDEX ON $_" } @indexes),
		"CREATE VIEW wanted AS $query; CREATE MATERIALIZED VIEW target AS $query");
	return;
}

# Derive a view with this option, and return the rows and the WAL for each write.
sub measure
{
	my ($deltas, @case) = @_;
	my %costs;

	create(@case);
	run(@load, "SELECT ruststream.derive('target', deltas => $deltas, workers => 0)", $drain);
	for my $name (sort keys %writes)
	{
		my $position = value('SELECT pg_current_wal_insert_lsn()');

		run($writes{$name});
		$costs{$name}{wal} = value("SELECT pg_current_wal_insert_lsn() - '$position'");
		my $before = rows_read();

		run($drain);
		$costs{$name}{rows} = rows_read() - $before;
	}
	die "@case: $_" for ask(differences('target', 'wanted'));
	return \%costs;
}

# Return a text for each cost that is much higher with the automatic choice.
sub excesses
{
	my @case = @_;
	my ($without, $chosen) = map { measure($_, @case) } 'false', 'NULL';
	my %allowance = (rows => 100, wal => 16_000);
	my @found;

	for my $write (sort keys %writes)
	{
		push @found, map { "$_ of $write: $chosen->{$write}{$_} instead of $without->{$write}{$_} for @case" }
		  grep { $chosen->{$write}{$_} > 2 * $without->{$write}{$_} + $allowance{$_} } sort keys %allowance;
	}
	return @found;
}

# Return a query and its indexes.
sub random_case
{
	srand $_[0];
	my $group = pick(('shop') x 3, "date_trunc('hour', at)");
	my $aggregate = pick(
		'count(*)', 'max(at)',
		'max(id), min(total)',
		'count(DISTINCT state)',
		pick('sum(length(scan))', 'count(note)', "count(details -> 'a')"));
	my $from = chance(0.25) ? ', avg(weight) FROM sale JOIN item USING (item)' : ' FROM sale';
	my $where = pick('true', "state = 'paid'", "at > now() - interval '1 year'");

	return (
		"SELECT $group AS k, sum(total) AS total, $aggregate$from WHERE $where GROUP BY 1",
		grep { chance(0.7) } 'sale (shop)',
		'sale (at)', 'sale (item)', 'item (item)');
}

# ---------------------------------------------------------------------- known views

sub per_shop { return ("SELECT shop AS k, sum(total) AS total, $_[0] GROUP BY 1", 'sale (shop)'); }

my @newest = per_shop('max(at), max(id * 1.5) AS n FROM sale');
my @recent = per_shop("count(*) FROM sale WHERE at > now() - interval '1 year'");
my @hourly = ("SELECT date_trunc('hour', at) AS k, sum(total) AS total, max(id) FROM sale GROUP BY 1", 'sale (at)');
my $joined = 'FROM sale JOIN item USING (item)';
my @by_weight = ("SELECT weight AS k, sum(total) AS total $joined GROUP BY 1", 'item (item)');

my $costs = measure('NULL', @newest);
is($costs->{change}{rows}, 0, 'an unchanged maximum reads no group again');
is($costs->{delete}{rows}, 22 * 29, 'lost maxima read only their groups');

for (
	[ 0, 'bytea', per_shop('sum(length(scan)) FROM sale') ],
	[ 0, 'a text that is rarely long', per_shop('count(note) FROM sale') ],
	[ 1, 'a short text beside it', per_shop("count(*) FROM sale WHERE state = 'paid'") ],
	[ 0, 'a bound without an index', @recent ],
	[ 1, 'a bound with an index', @recent, 'sale (at)' ],
	[ 0, 'a maximum whose group only lookups find by an index', @hourly ],
	[ 0, 'the same before that index exists', $hourly[0] ],
	[ 1, 'a maximum whose group has no index at all', $newest[0] ],
	[ 1, 'a foreign key without an index', @by_weight ],
	[ 0, 'a maximum that would scan a table which lookups do not', per_shop("max(id) $joined") ],
	[ 1, 'a maximum without groups', 'SELECT max(id) AS k, sum(total) FROM sale' ])
{
	my ($is_wanted, $name, @case) = @$_;

	create(@case);
	run(@load, "SELECT ruststream.derive('target', workers => 0)");
	is(has_deltas(), $is_wanted, "the choice of the call for $name");

	# Only a slow run repeats the choice.
	create(@case);
	run('CREATE INDEX ON target (slowly(k))', "SELECT ruststream.derive('target', workers => 0)", $drain, @load,
		$drain);
	is(has_deltas(), $is_wanted, 'and that of a later run');
}

my $advice = "FROM ruststream.sources WHERE source = 'sale'::regclass";
create($hourly[0]);
run(@load, "SELECT ruststream.derive('target', workers => 0)");
is( value("SELECT method, missing_index $advice"),
	'scan|CREATE INDEX CONCURRENTLY ON app.sale (at)',
	'a maximum per hour gets the advice for its lookups');

$costs = measure('true', @recent);
cmp_ok($costs->{insert}{rows}, '>', 2900, 'forced deltas scan for a bound without an index');
is( value("SELECT method, relative_cost > 0.5, missing_index $advice"),
	'scan|t|CREATE INDEX CONCURRENTLY ON app.sale (at)',
	'and the estimate says so');

$costs = measure('true', $newest[0]);
cmp_ok($costs->{delete}{rows}, '<=', 3000, 'without an index, lost maxima cause only one scan');
is( value("SELECT method, relative_cost > 1 / 30.0, missing_index $advice"),
	'deltas|t|CREATE INDEX CONCURRENTLY ON app.sale (shop)',
	'the estimate counts these too');

# ------------------------------------------------------ a foreign key without an index

for
  my $query ($by_weight[0], "SELECT weight AS k, max(id) $joined GROUP BY 1", "SELECT sum(weight * total) AS k $joined")
{
	local $writes{parent} = 'UPDATE item SET weight = (weight + 1) % 5 WHERE item = 7';
	my ($bare, @by_hand) = map { measure($_, $query, 'item (item)') } 'NULL', 'true', 'false';

	cmp_ok($bare->{insert}{rows}, '<', 10, "a new sale causes no scan for $query");
	for my $write (sort keys %writes)
	{
		cmp_ok(
			$bare->{$write}{rows},
			'<=',
			2 * min(map { $_->{$write}{rows} } @by_hand),
			".. and '$write' reads at most twice the rows of the best call");
	}
}
create(@by_weight);
run(@load, "SELECT ruststream.derive('target', workers => 0)");
is( value("SELECT method, missing_index FROM ruststream.sources WHERE source = 'item'::regclass"),
	'scan|CREATE INDEX CONCURRENTLY ON app.sale (item)',
	'the index is still advised, for changes of the parent');

# ------------------------------------------------------------------ generated views

my @found;
for (my ($seed, $views) = ($first_seed, 0); $views < ($ENV{DERIVE_VIEWS} || 8); $seed++)
{
	push @found, map { "DERIVE_SEED=$seed: $_" } excesses(random_case($seed));
	$views++ if has_deltas();
	die 'hardly any view gets deltas' if $seed - $first_seed > 50 + 10 * $views;
}
is(join("\n", @found), '', 'no generated view costs much more than without deltas');

# The search starts at a seed that finds the defect, to save time.
for ([ 'deltas_despite_long_values', 'wal', 1 ], [ 'deltas_despite_scans', 'rows', 69 ])
{
	my ($defect, $cost, $known_seed) = @$_;

	run("SET ruststream.defect = $defect");
	my $seed = first {
		grep { /^$cost/ }
		  excesses(random_case($_))
	} $known_seed .. $known_seed + 100;
	ok($seed, "the generator finds $defect") and note "with seed $seed";
}

done_testing();
