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

my $node = new_node('derive_generated', conf => "log_statement = none\njit = off\nautovacuum_naptime = 5s");
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE SCHEMA AUTHORIZATION app');
my ($admin, $app) = map { $node->open_session('postgres', $_) } undef, 'app';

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

# Create the view of a seed, changed by a function, and return its key and statements.
# Return nothing for a view that PostgreSQL cannot plan.
sub create_view
{
	my ($seed, $name, $change) = @_;

	srand $seed;
	my ($sql, @key) = random_view($name);
	$sql = $change->($sql) if $change;
	return (join(',', @key), $sql) if eval { run("$sql; EXPLAIN TABLE $name"); 1 };
	die $@ if $@ !~ /FULL JOIN is only supported/;
	return;
}

sub drop_views
{
	run('DROP TABLE IF EXISTS target',
		map { "DROP VIEW IF EXISTS $_ CASCADE" } @{ ask("SELECT viewname FROM pg_views WHERE schemaname = 'app'") });
	return;
}

# Return the traced tables of the view "random".  A write to another table refreshes all keys, which repairs any error.
sub traced_tables
{
	my ($key) = @_;
	return @{ ask("SELECT source::text FROM ruststream_internal.trace('random', '{$key}') GROUP BY 1 HAVING every(query IS NOT NULL) ORDER BY 1") };
}

# Derive a table from the view "random", and write for some rounds.  Return the first difference, or nothing.
sub find_difference
{
	my ($key, $rounds, @traced) = @_;
	my $view = "SELECT v::text FROM random v WHERE ROW($key) IS NOT NULL";
	my $target = 'SELECT t::text FROM target t';
	my @history = random_rows();

	run(@history, "SELECT ruststream.derive('target', 'random', '{$key}', workers => 0)", "CALL ruststream.drain('target')");
	for my $round (1 .. $rounds)
	{
		for (0 .. rand 4)
		{
			push @history, join '; ', map { random_write(@traced && rand() < 0.97 ? @traced : qw(a b c d)) } 0 .. rand 3;
			run($history[-1]);
			next if rand() < 0.85;

			# An entry that has been tried before gets a run of its own.  So the next writes meet a part of the log.
			push @history, '-- one run';
			$admin->do('UPDATE ruststream_internal.change SET attempt = 1');
			run("CALL ruststream.drain('target', 1)");
		}
		push @history, '-- drain';
		run("CALL ruststream.drain('target')");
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
	my ($key, $sql) = create_view($seed, 'random') or next;
	my $difference = eval { find_difference($key, 4, traced_tables($key)) } || $@;

	push @failures, "DERIVE_SEED=$seed, key $key:\n$sql\n$difference" if $difference;
	$fully_traced += ask("SELECT every(query IS NOT NULL)::int FROM ruststream_internal.trace('random', '{$key}')")->[0];
	$done++;
	drop_views();
}
is(join("\n\n", @failures), '', "$done random views, $fully_traced of them with only traced tables, stay equal to their tables");

# ---------------------------------------------------------------------- the defects

# Most defects trace a "twin" of the view, which lacks the construct that the tracer must respect.  The number is the
# first seed that finds the defect.  The search starts there to save time, so update it after a change of the generator.
my $parentheses = qr/(\((?:[^()]++|(?-1))*\))/;
my @defects = (
	[ 'old rows are ignored', 66, sub { $_[0] }, '(TABLE \& LIMIT 0)' ],
	[ 'a column passes a LIMIT', 24, sub { $_[0] =~ s/ (?:LIMIT|OFFSET) \d//gr } ],
	[ 'any column passes a DISTINCT ON', 179, sub { $_[0] =~ s/DISTINCT ON \(1\)//gr } ],
	[ 'any column passes a window', 419, sub { $_[0] =~ s/\w+$parentheses OVER $parentheses/(SELECT 1::bigint)/gr } ],
	[ 'the ON of an outer join is a fact', 45, sub { $_[0] =~ s/(?:LEFT|RIGHT|FULL) JOIN/JOIN/gr } ]);

$admin->do('ALTER FUNCTION ruststream_internal.trace RENAME TO real_trace');
for (@defects)
{
	my ($name, $known_seed, $change, $old_rows) = (@$_, '\&');
	my $mappings = "SELECT source, key_columns, regexp_replace(query, 'old_\\d+', '$old_rows', 'g') AS query, reason,
		read_tables, read_columns FROM ruststream_internal.real_trace('app.twin'::text::regclass, key)";
	my $found;

	$admin->do("CREATE OR REPLACE FUNCTION ruststream_internal.trace(view regclass, key name[]) RETURNS SETOF ruststream_internal.mapping
		LANGUAGE sql STABLE AS \$\$ $mappings \$\$");
	for my $seed ($known_seed .. 2000)
	{
		drop_views();
		my ($key) = create_view($seed, 'random') or next;
		create_view($seed, 'twin', $change) or next;
		# Write to the tables whose mappings the defect changes.
		my @tables = @{ ask("WITH defective AS (SELECT * FROM ruststream_internal.trace('random', '{$key}'))
			SELECT DISTINCT source::text FROM (SELECT source, query FROM defective EXCEPT SELECT source, query FROM ruststream_internal.real_trace('random', '{$key}')) m
			WHERE source NOT IN (SELECT source FROM defective WHERE query IS NULL) ORDER BY 1") } or next;

		note "$name: seed $seed";
		last if $found = find_difference($key, 10, @tables);
	}
	like($found, qr/^-- the target (?:lacks|has)/m, "the defect is found: $name");
}

done_testing();
