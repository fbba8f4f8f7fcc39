# Derive tables and materialized views from random views, write and move the clock at random, and compare each target
# with its view.  Then put defects into the engine, and check that the same comparison finds each of them.
#
# DERIVE_VIEWS is the number of views.  DERIVE_SEED is the seed of the first one, and each further view has the next seed.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DBD::Pg qw(PG_ASYNC);
use DeriveTest;
use RandomViews;
use RuststreamTest;
use Test::More;

my $first_seed = $ENV{DERIVE_SEED} || 1 + int rand 1e9;
my $views = $ENV{DERIVE_VIEWS} || (long_run() ? 100 : 10);
note "DERIVE_SEED=$first_seed";

my $node = start_server('derive_generated');
need_failpoints($node);
run(create_tables());

# The statements for the current view, and what the views have covered.
my (@history, %count);
my $has_primary_keys = 1;

sub step
{
	push @history, @_;
	run(@_);
	return;
}

# Return the statements that create the view of a seed, and the choices for its target.
sub case_of
{
	srand $_[0];
	my $has_duplicates = $_[0] % 4 == 1;
	my $has_guard = $_[0] % 8 == 2;
	my ($nested, $query, $key) = random_view($has_duplicates, $_[0] % 7 == 0, $has_guard, $_[0] % 11 == 3);
	my $sql = join ";\n", @$nested, "CREATE VIEW random AS $query";
	my $has_clock = $sql =~ /now\(\)|current_|localtime/;

	return {
		sql => $sql,
		query => $query,
		key => $key,
		has_clock => $has_clock,
		has_duplicates => $has_duplicates,
		has_guard => $has_guard,
		omits_key => !$key || rand() < 0.5,
		is_materialized => rand() < 0.4 || $has_duplicates,
		zone => ('America/Havana', 'America/Havana', 'UTC')[ rand 3 ],
		setting => (('consistent => false') x 2, 'consistent => true')[ rand($has_clock ? 2 : 3) ]
	};
}

# Replace the previous view and its target.  Return false for a view that PostgreSQL cannot plan.
sub create_view
{
	my ($case) = @_;

	run(ask("SELECT DISTINCT format('SELECT ruststream.unsubscribe(%L)', subscription) FROM ruststream.sources"));
	run(ask("SELECT format('DROP %s IF EXISTS %I CASCADE', CASE relkind WHEN 'r' THEN 'TABLE' WHEN 'v' THEN 'VIEW' ELSE 'MATERIALIZED VIEW' END, relname)
		FROM pg_class WHERE relnamespace = 'app'::regnamespace AND (relkind = 'v' OR relname = 'target')"));
	run(primary_keys($has_primary_keys = !$has_primary_keys)) if $has_primary_keys == $case->{has_duplicates};
	@history = $has_primary_keys ? () : primary_keys(0);
	return 1 if eval {
		step(
			"SET TimeZone = '$case->{zone}'",
			clock_with_periodic_refresh(random_clock()),
			random_rows(), $case->{sql}, 'EXPLAIN TABLE random');
		1;
	};
	die "$case->{sql}\n$@" if $@ !~ /FULL JOIN is only supported|division by zero/;
	return;
}

# Call derive.  Return false if it asks for the key of a table, and the view has none.
sub derive
{
	my ($case) = @_;
	my $call = sub {
		step(
			"SELECT ruststream.derive('target', @{[ join ', ', $case->{is_materialized} ? () : q('random'), @_, $case->{setting} ]}, target_lag => '0')"
		);
	};

	step("CREATE MATERIALIZED VIEW target AS $case->{query}", random_rows()) if $case->{is_materialized};

	# Any column of a materialized view can be its key.
	if ($case->{has_duplicates} && rand() < 0.3)
	{
		$call->(
			"key => '{@{[ ask(q(SELECT attname FROM pg_attribute WHERE attrelid = 'target'::regclass AND attnum = 1)) ]}}'"
		);
		return ++$count{'taken with an arbitrary key'};
	}
	if ($case->{omits_key})
	{
		return ++$count{'taken with an inferred key'} if eval { $call->(); 1 };
		die $@ if $case->{is_materialized} || $@ !~ /could not infer a key/;
		pop @history;
		$count{ $case->{key} ? 'asked for the key' : 'refused without a key' }++;
		return if !$case->{key};
	}
	$call->("key => '{@{[ join ',', @{ $case->{key} } ]}}'");
	return 1;
}

sub drain { return step("CALL ruststream.drain('target')"); }

sub write_to
{
	my ($case, @tables) = @_;

	step(join '; ', map { random_write(rand() < 0.97 ? @tables : qw(a b c d)) } 0 .. rand 3);
	step('REFRESH MATERIALIZED VIEW target') if rand() < 0.02 && $case->{is_materialized};

	# A run inside a transaction takes the changes so far, and the same transaction makes more.
	step("SELECT ruststream.run_pending('target'); " . random_write(@tables)) if rand() < 0.15;
	return;
}

# Let runs see other clocks than the periodic refreshes before and after them.  verify must not blame the target for that.
sub pass_time
{
	my ($case, @tables) = @_;

	while (rand() < 0.6)
	{
		step(clock_without_periodic_refresh(random_clock()));
		write_to($case, @tables);
		drain();
		next if rand() < 0.7;
		push @history, "SELECT 'verify reports ' || v FROM ruststream.verify('target') v";
		die "$_\n" for ask($history[-1]);
	}
	step(clock_with_periodic_refresh(random_clock()));
	return;
}

# Let other sessions commit while runs go on.  A session that conflicts with the other one skips its remaining writes.
sub write_concurrently
{
	my ($writers, @tables) = @_;

	for my $writer (@$writers)
	{
		my @writes = map { random_write(@tables) } 1 .. 4;

		push @history, map { "/* concurrently */ $_" } @writes;
		$writer->do(join('; ', 'SELECT', map { "BEGIN; $_; SELECT pg_sleep(random() / 100); COMMIT" } @writes),
			{ pg_async => PG_ASYNC });
	}
	run("CALL ruststream.drain('target')") while grep { !$_->pg_ready } @$writers;
	for my $writer (@$writers)
	{
		next if eval { $writer->pg_result; ++$count{'concurrent writers'} };
		die $@ if $@ !~ /deadlock detected|duplicate key/;
		$writer->do('ROLLBACK');
	}
	return;
}

# Derive the target, and write for some rounds, the last one with the sessions in @writers.  Die at the first difference.
sub check
{
	my ($case, $rounds, @writers) = @_;
	local $DeriveTest::expects_division_by_zero = $case->{has_guard};

	derive($case) or return;
	drain();

	# A write to a table that is not traced refreshes all keys, which would repair any error.
	my %cost = map { split /\|/ } ask("SELECT coalesce(source::text, 'clock'), method FROM ruststream.sources");
	my @traced = grep { ($cost{$_} // 'full') ne 'full' } qw(a b c d);

	$count{$_}++
	  for 'taken', $case->{is_materialized} ? 'materialized' : (),
	  (grep { $_ eq 'full' } values %cost) ? () : 'fully traced',
	  $cost{clock} ? "with a clock that costs $cost{clock}" : ();
	@traced = qw(a b c d) if !@traced;
	for (1 .. $rounds)
	{
		pass_time($case, @traced) if $case->{has_clock};
		write_to($case, @traced) for $case->{has_clock} ? 1 .. rand 2 : 0 .. rand 4;
		write_concurrently(\@writers, @traced) if $_ == $rounds;
		drain();
		my @wrong =
		  ask(differences('target', 'random') . " UNION ALL SELECT 'failed: ' || f FROM ruststream.failure f");
		die join(', ', @wrong) . "\n" if @wrong;
		$count{$_}++
		  for 'comparisons', ask("SELECT 'comparisons with rows' FROM target LIMIT 1"),
		  $case->{has_duplicates}
		  ? ask("SELECT 'comparisons with duplicates' FROM target GROUP BY target HAVING count(*) > 1 LIMIT 1")
		  : (), $case->{key}
		  && @{ $case->{key} } ? ask("SELECT 'comparisons with NULL in a key' FROM target WHERE k IS NULL LIMIT 1")
		  : ();
	}
	return;
}

# Return the statements that lead to a difference or an error, or nothing.
sub find_difference
{
	return eval { check(@_); 1 } ? () : join ";\n", @history, "-- $@";
}

# ------------------------------------------------------------------- the real engine

my @writers = map { $node->open_session('postgres') } 1, 2;
$_->do(q{SET deadlock_timeout = '20 ms'; SET ROLE app}) for @writers;

my ($done, @failures) = (0);
for (my $seed = $first_seed; $done < $views && @failures < 3; $seed++)
{
	my $case = case_of($seed);

	create_view($case) or next;
	push @failures, map { "DERIVE_SEED=$seed:\n$_" } find_difference($case, 4, @writers);
	$done++;
}
is(join("\n\n", @failures),
	'',
	"$done random views stay equal to their targets (" . join(', ', map { "$_: $count{$_}" } sort keys %count) . ')');

# ---------------------------------------------------------------------- the defects

# Each defect has the construct that it needs, and a seed that finds it soon.  The search starts there to save time,
# so update the seed after a change of the generator.  It skips large views, which are slow and seldom traced.
my @defects = (
	[ 'old rows are ignored', 'ignore_old_rows', qr/JOIN/, 236 ],
	[ 'a column passes a LIMIT', 'pass_limit', qr/LIMIT|OFFSET/, 550 ],
	[ 'any comparison with the outer row passes a LIMIT', 'any_correlation', qr/LATERAL .* <= .*\) x ON/, 2038 ],
	[ 'any column passes a DISTINCT ON', 'pass_distinct', qr/DISTINCT ON/, 134 ],
	[ 'any column passes a window', 'pass_window', qr/OVER/, 1935 ],
	[ 'the ON of an outer join is a fact', 'ignore_outer_join', qr/(?:LEFT|RIGHT|FULL) JOIN/, 19 ],
	[ 'keys with NULL are ignored', 'ignore_null_keys', qr/JOIN/, 19 ],
	[ 'a periodic refresh skips the rows on a bound', 'open_range', qr/now\(\)/, 155 ],
	[ 'runs do not widen the range of the next periodic refresh', 'no_widening', qr/now\(\)/, 155 ],
	[ 'the range of a bucket has no slack', 'no_slack', qr/date_trunc\('day', t/, 1654 ],
	[ 'a CTE is filtered for its first reader alone', 'first_filter', qr/WITH shared/, 294 ],
	[ 'a semi-join follows only the first mapping', 'first_semi_join', qr/WITH shared/, 35 ],
	[ 'the fallback writes nothing', 'empty_fallback', qr{12 / }, 2 ],
	[ 'the copies of a row count as one', 'ignore_copies', qr/AS k0/, 145 ]);

for (@defects)
{
	my ($name, $defect, $construct, $known_seed) = @$_;
	my $found;

	run("SET ruststream.defect = $defect");
	for my $seed ($known_seed .. $known_seed + 20_000)
	{
		my $case = case_of($seed);

		next if $case->{sql} !~ $construct || length $case->{sql} > 500 || !create_view($case);
		note "$name: seed $seed";
		last if ($found) = find_difference($case, 8);
	}
	like($found, qr/^-- (?:target lacks|target has|verify reports)/m, "the defect is found: $name");
}

done_testing();
