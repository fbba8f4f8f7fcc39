# Derive each view of test/derive/shapes.sql as a table and as a materialized view.  Check its key, its costs and the work
# of its periodic refreshes.  Then write at random while the clock jumps both ways, first without workers and then with them.
#
# SHAPES_SEED repeats the statements of an earlier run.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DeriveTest;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $seed = $ENV{SHAPES_SEED} || 1 + int rand 1e9;
note "SHAPES_SEED=$seed";

my $node = start_server('derive_shapes');
need_failpoints($node);
run("SET TimeZone = 'UTC'",
	"SET ruststream_derive.clock = '2026-03-20 12:10'",
	slurp_file(source_dir() . '/test/derive/shapes.sql'), <<'SQL');
INSERT INTO depot VALUES (1, 'Ayr'), (2, 'Bath'), (3, 'Cork');
INSERT INTO bike VALUES (1, 1, 'good', '{bell}', '2020-01-01', true, '2026-03-01'), (2, 1, NULL, '{rack,lamp}', '2026-03-17 12:30', false, NULL),
	(3, 2, 'worn', '{bell,NULL}', '2021-01-01', false, NULL), (4, NULL, 'good', NULL, '2022-01-01', true, NULL);
INSERT INTO rider VALUES (1), (2), (3);
INSERT INTO ride VALUES (1, 1, 1, '2026-03-13 12:30', 1), (2, 2, 2, '2026-03-06 12:30', 2), (3, 3, 3, '2025-03-20 12:30', 4),
	(4, 4, 1, '2026-03-20 12:05', 8), (5, 3, 2, '2026-02-28 18:00', 16);
INSERT INTO meter VALUES (1, '2026-03-20', 1), (2, '2026-03-15', 2), (3, '2026-03-10', 4), (4, '2026-01-01', 8);
INSERT INTO permit VALUES (1, 1), (2, 1);
INSERT INTO door_key VALUES (1, 1), (3, 2);
SQL

# ------------------------------------------------------------------- keys and costs

# Each view has how it gets its key, the key, and the cost of each source.
my %shapes = (
	bike_demand => [ inferred => 'bike_id', 'bike keys, clock keys, ride keys' ],
	fortnight_total => [ inferred => '', 'clock full, ride full' ],
	bike_distance => [ inferred => 'bike_id', 'clock keys, meter keys' ],
	depot_distance => [ asked => 'depot_id,period', 'bike keys, clock scan, meter scan' ],
	previous_hour => [ inferred => 'ride_id', 'bike keys, clock keys, depot keys, ride keys' ],
	feature_count => [ inferred => 'feature', 'bike scan, clock scan' ],
	rider_trend => [ inferred => 'rider_id', 'clock keys, ride keys' ],
	rider_month => [ inferred => 'rider_id,month', 'clock full, ride keys' ],
	depot_day => [ asked => 'depot_id,day', 'bike keys, clock full, depot keys, meter keys' ],
	depot_stock => [ inferred => 'depot_id,condition', 'bike keys, clock full, depot keys' ],
	front_page => [ inferred => '', 'bike full, clock full, rider full' ],
	bike_wear => [ inferred => 'bike_id', 'bike keys, clock full' ],
	daily_fares => [ inferred => 'day', 'ride keys' ],
	monthly_fares => [ inferred => 'month,bike_id', 'ride keys' ],
	rider_day => [ inferred => 'rider_id,year,yday', 'ride keys' ],
	last_ride => [ inferred => 'rider_id', 'ride keys' ],
	rider_spending => [ inferred => 'rider_id,ride_id', 'ride keys' ],
	fares_by_party => [ asked => 'depot_id,rider_id', 'bike keys, ride keys' ],
	key_audit => [ asked => 'rider_id,depot_id', 'door_key keys, permit keys' ]);
my @views = sort keys %shapes;

sub targets
{
	return map { ("${_}_table", "${_}_matview") } @_;
}
sub view_of { return $_[0] =~ s/_(?:table|matview)$//r; }

# A unique index must not win against the structure of the view.
my %unique = (front_page => 'counted_at', last_ride => 'ride_id', rider_spending => 'ride_id');

for my $view (@views)
{
	run("CREATE MATERIALIZED VIEW ${view}_matview AS " . (ask("SELECT pg_get_viewdef('$view')"))[0]);
	run("CREATE UNIQUE INDEX ON ${view}_matview ($unique{$view})") if $unique{$view};
	for my $target (targets($view))
	{
		my $call =
		  "SELECT ruststream.derive('$target', @{[ $target =~ /_table$/ ? qq('$view', ) : '' ]}target_lag => '0'";
		# These have a stamp, which must follow the clock so that the target equals the view.
		$call .= ", refresh_interval => '1 min'" if $view =~ /^(?:depot_stock|front_page)$/;
		my $way = eval { run("$call)"); 'inferred' } // ($@ =~ /could not infer a key/ ? 'asked' : $@);
		my $costs = sub {
			join ', ',
			  ask(
				"SELECT coalesce(source::text, 'clock') || ' ' || method FROM ruststream.sources WHERE target = '$target'::regclass ORDER BY 1"
			  );
		};

		# A materialized view is never asked.  It then gets the table's key, so that both count the same keys below.
		if ($target =~ /_matview$/ && $shapes{$view}[0] eq 'asked')
		{
			is("$way|" . $costs->(), "inferred|$shapes{$view}[2]", "$target costs the same without a unique key");
			$way = 'asked';
		}
		run("$call, key => '{$shapes{$view}[1]}')") if $way eq 'asked';
		is( join(
				'|', $way,
				$node->safe_psql(
					'postgres',
					"SELECT array_to_string(key, ',') FROM ruststream_internal.derived WHERE target = 'app.$target'::regclass"
				),
				$costs->()),
			join('|', @{ $shapes{$view} }),
			"the key and the costs of $target");
	}
}

sub wrong_rows
{
	return join ' UNION ALL ', map { differences($_, view_of($_)) } @_;
}

sub catch_up
{
	return run(map { "CALL ruststream.drain('$_')" } @_);
}

catch_up(targets(@views));
is(join("\n", ask(wrong_rows(targets(@views)))), '', 'the targets are filled');

# ---------------------------------------------------------------------------- periodic refreshes

my @with_clock = grep { $shapes{$_}[2] =~ /clock/ } @views;

# Do a periodic refresh, and return "keys/writes" for each view with work.  Writes are rows that are new or have changed.
sub periodic_refresh
{
	my ($clock, $kind) = @_;
	my %work;

	run("SET ruststream_derive.clock = '$clock'");
	for my $view (@with_clock)
	{
		my $versions = "SELECT xmin, ctid FROM ${view}_$kind";
		my %old = map { $_ => 1 } ask($versions);
		my ($keys) = ask("SELECT ruststream.run_pending('${view}_$kind')");
		my $written = grep { !$old{$_} } ask($versions);

		$work{$view} = "$keys/$written" if $keys || $written;
	}
	return \%work;
}

# Each periodic refresh recomputes all keys of these views, but writes only the rows that differ.
my %always = (bike_wear => '4/0', depot_day => '30/0', depot_stock => '4/4', front_page => '1/1');

for (
	[ '2026-03-20 12:20', 'no row crosses a bound' ],
	[
		'2026-03-20 12:40', 'rows cross the sliding bounds',
		bike_demand => '1/1',
		feature_count => '3/2',
		fortnight_total => '1/1',
		rider_trend => '1/0'
	],
	[ '2026-03-20 13:10', 'an hour ends', previous_hour => '1/1' ],
	[
		'2026-03-21 00:10', 'a day ends',
		bike_distance => '1/1',
		bike_wear => '4/1',
		depot_day => '30/3',
		depot_distance => '3/1',
		previous_hour => '1/0',
		rider_month => '16/0'
	])
{
	my ($clock, $event, %work) = @$_;
	is_deeply(
		periodic_refresh($clock, $_),
		{ %always, %work },
		"the keys and writes of a periodic refresh in each $_, if $event") for qw(table matview);
}
is(join("\n", ask(wrong_rows(targets(@with_clock)))), '', 'the targets are right after these periodic refreshes');

# Both periodic refreshes have the bound February 28, 12:00.  The run between them has a later bound, and drops the ride of 18:00.
sub end_of_march
{
	my @targets = targets('bike_demand');

	run(clock_with_periodic_refresh("'2026-03-28 12:00'"));
	catch_up(@targets);
	run(clock_without_periodic_refresh("'2026-03-28 23:00'"),
		"UPDATE ride SET began_at = began_at - interval '1 s' WHERE ride_id = 3");
	catch_up(@targets);
	run("SET ruststream_derive.clock = '2026-03-31 12:00'");
	catch_up(@targets);
	return join "\n", ask(wrong_rows(@targets));
}
is(end_of_march(), '',
	'a periodic refresh brings back a row that a run has dropped, although the bound is that of the last periodic refresh'
);
run('SET ruststream.defect = no_widening');
like(
	end_of_march(),
	qr/^bike_demand_table lacks/m,
	'the row stays lost if runs do not widen the range of the next periodic refresh');
run('RESET ruststream.defect', map { "SELECT ruststream.refresh('$_')" } targets('bike_demand'));

# -------------------------------------------------------------------- random writes

sub pick { return $_[ rand @_ ]; }

# The ends of an hour, of a day and of March, and the hour that Havana has twice.
sub clock
{
	return pick(
		map { "'$_+00'" } '2026-11-01 04:30',
		'2026-11-01 05:30',
		'2026-03-28 18:00',
		'2026-03-29 06:00',
		'2026-03-30 18:00',
		'2026-03-31 06:00',
		'2026-03-31 06:30',
		'2026-03-31 07:00',
		'2026-04-01 00:00');
}

# Return a time that is exactly on a bound at one of the clocks.
sub moment { return 'timestamptz ' . clock() . " - interval '" . pick(@_) . "'"; }
sub day { return 'date ' . clock() . ' - ' . pick(0, 1, 1, 2, 9, 10, 10, 28); }

# The primary key of each table, and then its other columns, each with a function that returns a value.
my ($depot, $bike, $rider) = map {
	my $last = $_;
	sub { pick(1 .. $last) }
} 3, 5, 3;
my %tables = (
	depot => [ { depot_id => $depot }, { town => sub { pick(qw('Ayr' 'Bath')) } } ],
	bike => [
		{ bike_id => $bike },
		{
			depot_id => sub { pick(1 .. 3, 'NULL') },
			condition => sub { pick(qw('good' 'worn' NULL)) },
			features => sub { pick("'{}'", "'{bell}'", "'{lamp,rack}'", "'{bell,NULL}'", 'NULL') },
			bought_at => sub { moment('3 days', '3 days', '1 year') },
			is_checked => sub { pick(qw(true false false)) },
			service_due => sub { pick(day(), 'NULL') }
		}
	],
	rider => [ { rider_id => $rider }, { born => \&day } ],
	ride => [
		{ ride_id => sub { pick(1 .. 12) } },
		{
			bike_id => $bike,
			rider_id => $rider,
			fare => sub { pick(qw(1 2.0 2.50)) },
			began_at => sub { moment('0', '1 hour', '7 days', '14 days', '1 month', '1 month', '1 year') }
		}
	],
	meter => [ { bike_id => $bike, day => \&day }, { km => sub { pick(1 .. 9) } } ],
	permit => [ { rider_id => $rider, depot_id => $depot }, {} ],
	door_key => [ { rider_id => $rider, depot_id => $depot }, {} ]);

sub random_write
{
	my $table = pick(sort(keys %tables), qw(ride ride ride ride meter meter bike));
	my %column = map { %$_ } @{ $tables{$table} };
	my @names = sort keys %column;
	my ($key, $changed) = (join(', ', sort keys %{ $tables{$table}[0] }), pick(@names));
	my $row = "($key) = (SELECT $key FROM $table ORDER BY md5(($key, @{[ int rand 1000 ]})::text) LIMIT 1)";
	my $write = pick(
		("INSERT INTO $table (@{[ join ', ', @names ]}) VALUES (@{[ join ', ', map { $column{$_}->() } @names ]})") x 3,
		("UPDATE $table SET $changed = @{[ $column{$changed}->() ]} WHERE $row") x 2,
		"DELETE FROM $table WHERE $row");

	return "DO \$\$BEGIN $write; EXCEPTION WHEN unique_violation OR foreign_key_violation THEN END\$\$";
}

sub random_writes
{
	return join '; ', map { random_write() } 1 .. $_[0];
}

# Run rounds until a target is wrong.  Return the wrong rows, and the statements of that round.
sub run_rounds
{
	my ($rounds, @targets) = @_;

	for my $round (1 .. $rounds)
	{
		my @steps = (
			map({ [ clock_without_periodic_refresh(clock()), random_writes(3) ] } 1 .. pick(0, 1, 1, 2)),
			[ clock_with_periodic_refresh(clock()), random_writes(pick(0, 2)) ]);

		for (@steps)
		{
			run(@$_);
			catch_up(@targets);
		}
		my @wrong = ask(wrong_rows(@targets)) or next;
		return join "\n", @wrong, "after round $round of SHAPES_SEED=$seed:", map { @$_ } @steps;
	}
	return '';
}

srand $seed;
run(random_writes(80));
is(run_rounds($ENV{SHAPES_ROUNDS} // (long_run() ? 10 : 2), targets(@views)),
	'', 'the targets equal their views after each round of random writes');

# -------------------------------------------------------------------------- workers

# The clock stands still, so a jump back to the time of the last periodic refresh would start none, whatever a run has seen meanwhile.
my @recent_clocks;

sub move_server_clock
{
	my $clock = clock();

	$clock = clock() while grep { $_ eq $clock } @recent_clocks;
	@recent_clocks = ($clock, $recent_clocks[0] // ());
	run("SET ruststream_derive.clock = $clock");
	$node->safe_psql('postgres', "ALTER SYSTEM SET ruststream_derive.clock = $clock; SELECT pg_reload_conf()");
	return;
}

# Let the clock jump while the workers handle writes.  They load a new clock at different times, so wait for the result.
sub run_rounds_with_workers
{
	my ($rounds, @targets) = @_;
	my $wrong = "SET search_path = app; SET TimeZone = 'UTC'; " . wrong_rows(@targets);

	for my $round (1 .. $rounds)
	{
		for (1, 2)
		{
			run(random_writes(3));
			move_server_clock();
		}
		run("CALL ruststream.wait_for(timeout => '$PostgreSQL::Test::Utils::timeout_default s')");
		return "round $round of SHAPES_SEED=$seed" if !poll_until($node, $wrong, '');
	}
	return '';
}

move_server_clock();
$node->safe_psql('postgres', 'ALTER SYSTEM SET ruststream.workers = on; SELECT pg_reload_conf()');
is(run_rounds_with_workers(long_run() ? 8 : 1, targets(@views)), '', 'workers keep them equal, and refresh unasked');
is(join("\n", ask('TABLE ruststream.failure')), '', 'no run has failed');
is(join("\n", slurp_file($node->logfile) =~ /WARNING: .*/g),
	'', 'no mapping has failed, after which all keys would be refreshed');

done_testing();
