# Derive tables from random views, write at random, and compare each table with its view.  Then put defects into
# the tracing, and check that the same comparison finds each of them.
#
# DERIVE_VIEWS is the number of views.  DERIVE_SEED is the seed of the first one, and each further view has the next seed.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin, "$FindBin::RealBin/../derive";
use RandomViews;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $first_seed = $ENV{DERIVE_SEED} || 1 + int rand 1e9;
my $views = $ENV{DERIVE_VIEWS} || (long_run() ? 35 : 7);
note "DERIVE_SEED=$first_seed";

my $node = new_node('derive_generated', conf => "log_statement = none\njit = off\nautovacuum_naptime = 5s\nruststream.workers = off");
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE SCHEMA AUTHORIZATION app');
my $app = $node->open_session('postgres', 'app');

sub ask { return $app->selectcol_arrayref($_[0]); }

# Execute statements, and die after a warning.  A mapping that fails refreshes all keys and warns, which would hide an invalid query.
sub run
{
	my $warning;
	local $SIG{__WARN__} = sub { $warning //= $_[0] };

	$app->do($_) for @_;
	die $warning if $warning;
	return;
}

run('SET client_min_messages = warning', slurp_file(source_dir() . '/test/derive/views.sql') =~ /^CREATE TABLE .*/mg);

# Return the statements that create the view of a seed, and its key.
sub view_of
{
	srand $_[0];
	my ($sql, @key) = random_view('random');
	return ($sql, join ',', @key);
}

# Return false for a view that PostgreSQL cannot plan.
sub create_view
{
	my ($sql) = @_;

	return 1 if eval { run("$sql; EXPLAIN TABLE random"); 1 };
	die $@ if $@ !~ /FULL JOIN is only supported/;
	return;
}

sub drop_views
{
	run('DROP TABLE IF EXISTS target',
		map { "DROP VIEW IF EXISTS $_ CASCADE" } @{ ask("SELECT viewname FROM pg_views WHERE schemaname = 'app'") });
	return;
}

# Return the tables that are traced, or those that are not.  A write to the latter refreshes all keys, which repairs any error.
sub tables
{
	my ($are_traced) = @_;
	return @{ ask("SELECT source::text FROM ruststream.sources
		WHERE coalesce(note, '') @{[ $are_traced ? 'NOT' : '' ]} LIKE 'Each change refreshes all keys%' ORDER BY 1") };
}

# Derive a table from the view "random", and write for some rounds.  Return the first difference, or nothing.
sub find_difference
{
	my ($key, $rounds) = @_;
	my $view = 'SELECT v::text FROM random v';
	my $target = 'SELECT t::text FROM target t';
	my $setting = ('workers => 1', 'workers => 2', 'consistent => true')[ rand 3 ];
	my @history = (random_rows(), "SELECT ruststream.derive('target', 'random', '{$key}', $setting)", "CALL ruststream.drain('target')");

	run(@history);
	my @traced = tables(1);
	for my $round (1 .. $rounds)
	{
		for (0 .. rand 4)
		{
			push @history, join '; ', map { random_write(@traced && rand() < 0.97 ? @traced : qw(a b c d)) } 0 .. rand 3;
			run($history[-1]);
			next if rand() < 0.85;

			# A run inside a transaction takes the changes so far, and the same transaction makes more.
			push @history, join '; ', "SELECT ruststream.run_pending('target')", random_write(@traced ? @traced : qw(a b c d));
			run($history[-1]);
		}
		push @history, "CALL ruststream.drain('target')";
		run($history[-1]);
		my $wrong = ask("SELECT 'lacks ' || v FROM ($view EXCEPT $target) v UNION ALL SELECT 'has ' || t FROM ($target EXCEPT $view) t
			UNION ALL SELECT 'failed: ' || f FROM ruststream.failure f");
		return join "\n", @history, "-- the target @$wrong" if @$wrong;
	}
	return;
}

# ------------------------------------------------------------------ the real tracing

my ($done, $fully_traced, @failures) = (0, 0);
for (my $seed = $first_seed; $done < $views && @failures < 3; $seed++)
{
	my ($sql, $key) = view_of($seed);
	create_view($sql) or next;
	my $difference = eval { find_difference($key, 4) } || $@;

	push @failures, "DERIVE_SEED=$seed, key $key:\n$sql\n$difference" if $difference;
	$fully_traced++ if !tables(0);
	$done++;
	drop_views();
}
is(join("\n\n", @failures), '', "$done random views, $fully_traced of them with only traced tables, stay equal to their tables");

# ---------------------------------------------------------------------- the defects

# Each defect has the construct that it needs, and the first seed that finds it.  The search starts there to save time,
# so update the seed after a change of the generator.
my @defects = (
	[ 'old rows are ignored', 'ignore_old_rows', qr/JOIN/, 66 ],
	[ 'a column passes a LIMIT', 'pass_limit', qr/LIMIT|OFFSET/, 24 ],
	[ 'any column passes a DISTINCT ON', 'pass_distinct', qr/DISTINCT ON/, 179 ],
	[ 'any column passes a window', 'pass_window', qr/OVER/, 419 ],
	[ 'the ON of an outer join is a fact', 'ignore_outer_join', qr/(?:LEFT|RIGHT|FULL) JOIN/, 45 ]);

for (@defects)
{
	my ($name, $defect, $construct, $known_seed) = @$_;
	my $found;

	run("SET ruststream.defect = $defect");
	for my $seed ($known_seed .. 2000)
	{
		my ($sql, $key) = view_of($seed);

		next if $sql !~ $construct;
		drop_views();
		create_view($sql) or next;
		note "$name: seed $seed";
		last if $found = find_difference($key, 30);
	}
	like($found, qr/^-- the target (?:lacks|has)/m, "the defect is found: $name");
}

done_testing();
