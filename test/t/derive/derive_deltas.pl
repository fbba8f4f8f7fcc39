# The model test of "deltas".  Three writers interleave their transactions with runs, and after each round every target
# must equal its view as text.  The runs are those of this session, or of workers that are killed meanwhile.  Then put
# defects into the partial aggregates, and check that the same comparison finds each of them.
#
# DERIVE_VIEWS is the number of generated views.  DERIVE_SEED is the seed of their first batch, and each further batch has
# the next seed.  A batch without workers repeats its statements.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DeriveTest;
use List::Util qw(all any uniq);
use PostgreSQL::Test::Utils;
use RandomAggregates;
use RuststreamTest;
use Test::More;

my $first_seed = $ENV{DERIVE_SEED} || 1 + int rand 1e9;
my $wanted_views = $ENV{DERIVE_VIEWS} || (long_run() ? 25 : 5);
note "DERIVE_SEED=$first_seed";

my $node = start_server('derive_deltas');
need_failpoints($node);
my $admin = $node->open_session('postgres');
my @writers = map { $node->open_session('postgres', 'app') } 1 .. 3;

$_->do("SET lock_timeout = '1 ms'; SET client_min_messages = error") for @writers;
run(slurp_file(source_dir() . '/test/derive/partials.sql'), <<'SQL');
CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
	AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END'
SQL

# The present targets, the tables of their views, and whether workers do their runs.
my (@targets, @tables, $has_workers);
my %count;

sub ask_admin { return RuststreamNode::lines_of($admin, @_); }

# Change a setting for the runs.
sub configure
{
	my ($setting) = @_;

	return run("SET $setting") if !$has_workers;
	ask_admin($_) for "ALTER SYSTEM SET $setting", 'SELECT pg_reload_conf()';
	return;
}

# Return the warnings that the server has logged since the last call.
my $log_offset = 0;

sub new_warnings
{
	my $text = slurp_file($node->logfile, $log_offset);

	$log_offset += length $text;
	return $text =~ /WARNING: +(.*)/g;
}

# --------------------------------------------------------------------- the targets

sub drop_targets
{
	run("SELECT ruststream.unsubscribe(subscription) FROM ruststream.status");
	run(ask("SELECT format('DROP %s IF EXISTS %I CASCADE', CASE relkind WHEN 'r' THEN 'TABLE' WHEN 'v' THEN 'VIEW' ELSE 'MATERIALIZED VIEW' END, relname)
		FROM pg_class WHERE relnamespace = 'app'::regnamespace AND (relkind = 'v' OR relkind IN ('r', 'm') AND relname ~ '^target_')"
		));
	@targets = @tables = ();
	return;
}

# Derive a target, unless PostgreSQL cannot plan its view or no block gets a partial aggregate.
sub add_target
{
	my ($name, $query, $key, @nested) = @_;
	my $is_materialized = chance(0.4) && @targets;    # kill_workers needs a table
	my $has_clock = any { /now\(|localtimestamp|current_date/ } $query, @nested;
	my $sql = join ";\n", @nested, "CREATE VIEW view_$name AS $query", "EXPLAIN TABLE view_$name",
	  $is_materialized ? "CREATE MATERIALIZED VIEW target_$name AS TABLE view_$name" : (),
	  sprintf(
		"SELECT ruststream.derive('target_$name', %s, '{$key}', deltas => true, consistent => %s, workers => %d, target_lag => '0')",
		$is_materialized ? 'NULL' : "'view_$name'",
		chance(0.3) && !$has_clock ? 'true' : 'false', $has_workers),
	  $is_materialized ? () : "CREATE TRIGGER stall AFTER UPDATE ON target_$name FOR EACH ROW EXECUTE FUNCTION stall()";

	if (!eval { run($sql); 1 })
	{
		die "$sql\n$@" if $@ !~ /^[^\n]*(?:FULL JOIN is only supported|cannot use deltas)/;
		$count{'views without a partial aggregate'}++;
		return;
	}
	push @targets,
	  {
		name => $name,
		sql => $sql,
		comparisons => 0,
		with_rows => 0,
		by_deltas => 0,
		filled => '',
		tables => [
			ask("SELECT source::text FROM ruststream.sources WHERE subscription = 'target_$name' AND source IS NOT NULL ORDER BY 1"
			)
		]
	  };
	return;
}

sub tables_of
{
	return uniq map { @{ $_->{tables} } } @_;
}

sub add_shapes
{
	add_target(split /\|/) for ask("SELECT name, query, key FROM shape WHERE name ~ '$_[0]'");
	return;
}

sub add_random_views
{
	my $number = 0;
	local $RandomAggregates::has_clock = !$has_workers;

	add_target(++$number, random_view("nested_$number")) while @targets < $_[0];
	return;
}

# --------------------------------------------------------------------- the writers

sub is_open { return $_[0]->pg_ping > 1; }

# Let a writer execute statements.  After a collision with another session, it gives up its transaction.
sub attempt
{
	my ($writer, $sql) = @_;

	return if eval { $writer->do($sql); 1 };
	die $@ if $writer->state !~ /^(?:23505|55P03|40001|40P01)$/;
	$writer->do('ROLLBACK') if is_open($writer);
	return;
}

# Let a writer take the next step of its transaction, which often changes several tables.
sub step
{
	my ($writer) = @_;
	my $write = join '; ', map { random_write(@tables) } 0 .. rand 3;

	attempt(
		$writer,
		!is_open($writer)
		? pick($write, "BEGIN; $write", "BEGIN ISOLATION LEVEL REPEATABLE READ; $write")
		: pick(
			('COMMIT') x 4,
			'ROLLBACK', $write,
			"SAVEPOINT s; $write; RELEASE s",
			"SAVEPOINT s; $write; ROLLBACK TO s; " . random_write(@tables)));
	return;
}

sub commit
{
	is_open($_) and attempt($_, 'COMMIT') for @_;
	return;
}

# Write, and do single runs in between, so that the next changes arrive while the batches of earlier ones wait.
sub interleave
{
	for (1 .. pick(3, 8, 15))
	{
		step(pick(@writers));
		run(clock_without_periodic_refresh(random_clock())) if !$has_workers && chance(0.2);
		run("CALL ruststream.work('0 s', 'target_$_->{name}')") for grep { !$has_workers && chance(0.15) } @targets;
	}
	return;
}

# Kill the workers while a run has changed its partial aggregates and its target, but has not committed.
sub kill_workers
{
	my $running = "FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND backend_xid IS NOT NULL";

	ask_admin('SELECT pg_advisory_lock(1)');
	for (my $tries = 0; !ask_admin("SELECT 1 $running AND wait_event = 'advisory'"); $tries++)
	{
		die 'no run changes a table' if $tries > 10_000;
		step(pick(@writers));
	}
	interleave();
	$count{kills} += () = ask_admin("SELECT pg_terminate_backend(pid) $running");
	ask_admin('SELECT pg_advisory_unlock(1)');
	return;
}

# ---------------------------------------------------------------------- the rounds

# Let the runs finish, and die if a target differs.  An impossible count or an error would repair a wrong partial aggregate
# and so hide a defect.  Therefore the partial aggregates must be in use, and no run may have warned.
sub compare
{
	run(clock_with_periodic_refresh(random_clock())) if !$has_workers;
	run($has_workers
		? "CALL ruststream.wait_for(timeout => '$PostgreSQL::Test::Utils::timeout_default s')"
		: map { "CALL ruststream.drain('target_$_->{name}')" } @targets);
	my %filled = map { split /\|/ } ask_admin(
		'SELECT s.name, p.fill_at FROM ruststream_internal.progress AS p
		JOIN ruststream_internal.subscription AS s ON s.id = p.subscription_id WHERE p.partials_id <> 0');

	die "$_\n" for new_warnings(), ask('SELECT f::text FROM ruststream.failure f');
	for my $target (@targets)
	{
		my $name = $target->{name};
		my @wrong = ask(differences("target_$name", "view_$name"));

		push @wrong, 'the partial aggregates are not in use' if !$filled{"target_$name"};
		die "$target->{sql};\n-- " . join(', ', @wrong) . "\n" if @wrong;
		$target->{comparisons}++;
		$target->{is_empty} = !ask("SELECT 1 FROM target_$name LIMIT 1");
		$target->{with_rows} += !$target->{is_empty};
		$target->{by_deltas} += $target->{filled} eq $filled{"target_$name"};
		$target->{filled} = $filled{"target_$name"};
	}
	return;
}

# The first writer may leave its transaction open, and so commits after the comparison, or later.
sub round
{
	configure('ruststream_derive.key_limit = ' . pick(1, 2, 4, 100_000, 100_000));
	attempt($writers[1], new_rows($_)) for tables_of(grep { $_->{is_empty} } @targets);
	interleave();
	attempt($writers[0], "SELECT ruststream.refresh('target_@{[ pick(@targets)->{name} ]}')") if chance(0.3);
	attempt($writers[1], "TRUNCATE $_; " . new_rows($_)) for chance(0.05) && !is_open($writers[1]) ? pick(@tables) : ();
	kill_workers() if $has_workers && chance(0.5);
	interleave();
	commit(@writers[ 1, 2 ]);
	compare();
	return;
}

# Return true if a target mostly had rows, and its partial aggregates were mostly not filled again before a comparison.
sub is_convincing
{
	return all { 2 * $_[0]{$_} > $_[0]{comparisons} } qw(with_rows by_deltas);
}

# Replace the targets by those that a function adds, and do rounds while another function returns true for their number.
# Return the first difference or error, or an empty text.
sub check
{
	my ($seed, $with_workers, $add, $goes_on) = @_;
	my $rounds = 0;

	srand $seed;
	drop_targets();
	new_warnings();
	$has_workers = $with_workers ? 1 : 0;
	run($has_workers ? 'RESET ruststream_derive.clock' : 'SET ruststream_derive.clock = ' . random_clock());
	my $is_right = eval {
		$add->();
		@tables = tables_of(@targets);
		run(new_rows(@tables));
		do
		{
			round() while $goes_on->($rounds++);
			commit(@writers);
			compare();
		} while $goes_on->($rounds);    # that comparison counts too
		1;
	};
	my $error = $is_right ? '' : "DERIVE_SEED=$seed:\n$@";

	commit(@writers);
	return $error;
}

# ------------------------------------------------------------------- the real engine

$node->append_conf('postgresql.conf', "ruststream.workers = on\nruststream.crash_restart_delay = 0");
$node->reload;

for my $with_workers (long_run() ? (0, 1) : 1)
{
	my $least = long_run() ? 8 : 4;

	is( check(
			$first_seed,
			$with_workers,
			sub { add_shapes('.') },
			sub {
				$_[0] < $least
				  || $_[0] < 100 && ($with_workers && !$count{kills} || any { !is_convincing($_) } @targets);
			}),
		'',
		'the typical views equal their targets, ' . ($with_workers ? 'while workers are killed' : 'without workers'));
	is(scalar(grep { is_convincing($_) } @targets), 11, 'each of them mostly has rows, which come from deltas');
}

my @failures;
for (my $seed = $first_seed; ($count{views} // 0) < $wanted_views && @failures < 3; $seed++)
{
	push @failures,
	  check(
		$seed,
		$seed % 4 == 0 && long_run(),
		sub { add_shapes('total') if $has_workers; add_random_views(6) },
		sub { $_[0] < 6 }) || ();
	$count{ is_convincing($_) ? 'views' : 'further views that were mostly empty or filled' }++ for @targets;
}
is(join("\n", @failures),
	'', 'random views equal their targets (' . join(', ', map { "$_: $count{$_}" } sort keys %count) . ')');

# A term of the join pairs the old title with the new score.
is(check(1, 0, sub { add_shapes('risky') }, sub { 0 }), '', 'a view that can fail has a partial aggregate');
run("INSERT INTO post VALUES (9, 'x'); INSERT INTO comment VALUES (9, -2)",
	"CALL ruststream.drain('target_risky')",
	"UPDATE post SET title = 'xx' WHERE id = 9; UPDATE comment SET score = -1 WHERE post_id = 9");
eval { run("CALL ruststream.drain('target_risky')") };
like(
	$@,
	qr/could not keep the partial aggregates.*division by zero/,
	'its delta fails for two rows that never existed together');
is(join(', ', ask(differences('target_risky', 'view_risky'))), '', 'and its target is right nevertheless');

# ------------------------------------------------------------------------- the cost

# Return the rows and index entries of the table "vote" that an insert and its run read.
sub reads_of_insert
{
	my ($has_deltas) = @_;
	my $reads = sub {
		run('SELECT pg_stat_force_next_flush()');
		return (
			ask("SELECT pg_stat_get_tuples_returned('vote'::regclass) + pg_stat_get_tuples_returned('vote_choice_idx'::regclass)"
			))[0];
	};

	run("SELECT ruststream.derive('target_votes', 'view_votes', deltas => $has_deltas, workers => 0)",
		"CALL ruststream.drain('target_votes')");
	my $before = $reads->();

	run('INSERT INTO vote VALUES (1, 5)', "CALL ruststream.drain('target_votes')");
	my $after = $reads->();

	die "$_\n" for ask(differences('target_votes', 'view_votes'));
	return $after - $before;
}

drop_targets();
run('RESET ruststream_derive.key_limit',
	'CREATE TABLE vote AS SELECT i % 2 AS choice, i AS weight FROM generate_series(1, 4000) AS i; CREATE INDEX ON vote (choice)',
	'CREATE VIEW view_votes AS SELECT choice, count(*), sum(weight), avg(weight), max(weight) FROM vote GROUP BY choice'
);
is(reads_of_insert('true'), 0, 'with deltas, an insert reads no rows of its group');
cmp_ok(reads_of_insert('false'), '>', 2000, 'without deltas, it reads all of them');

# ------------------------------------------------------------------------ the clock

# The clock jumps around the hour that summer time skips, and the table has local times in that hour.  At 04:00, the bound is NULL.
drop_targets();
run("SET TimeZone = 'Europe/Berlin'", "SET ruststream_derive.clock = '2030-03-31 00:00Z'", <<'SQL');
CREATE TABLE visit AS SELECT generate_series(timestamp '2030-03-29', '2030-04-02', '1 min') AS at;
CREATE INDEX ON visit (at);
ANALYZE visit;
CREATE VIEW view_visits AS SELECT 1 AS k, count(*) FROM visit WHERE at > nullif(now(), '2030-03-31 04:00Z');
SELECT ruststream.derive('target_visits', 'view_visits', '{k}', deltas => true, workers => 0);
SQL
for my $time (qw(00:50 01:10 01:40 01:20 02:30 04:00 04:00 03:00))
{
	run(clock_with_periodic_refresh("'2030-03-31 ${time}Z'"),
		"INSERT INTO visit VALUES ('2030-03-31 03:30')",
		"CALL ruststream.drain('target_visits')");
	is_deeply(
		[ ask('SELECT count FROM target_visits') ],
		[ ask("SELECT count(*) FILTER (WHERE at > nullif(now(), '2030-03-31 04:00Z')) FROM visit") ],
		"a bound moves to $time");
}
run('RESET TimeZone');

# ------------------------------------------------------------ a view of another owner

drop_targets();
ask_admin($_)
  for 'CREATE ROLE other', 'CREATE VIEW public.heavy AS SELECT * FROM app.vote WHERE weight > 2',
  'ALTER VIEW public.heavy OWNER TO other', 'GRANT SELECT ON app.vote TO other', 'GRANT SELECT ON public.heavy TO app';
run('CREATE VIEW view_heavy AS SELECT choice, count(*) FROM public.heavy GROUP BY 1');
for ([ 'public.heavy', 'app' ], [ 'app.vote', 'other' ])
{
	my ($relation, $role) = @$_;

	run("SELECT ruststream.derive('target_heavy', 'view_heavy', deltas => true, workers => 0)",
		"CALL ruststream.drain('target_heavy')");
	ask_admin("REVOKE SELECT ON $relation FROM $role");
	eval { run('INSERT INTO vote VALUES (1, 5)', "CALL ruststream.drain('target_heavy')") };
	like(
		join('', $@, ask('SELECT f::text FROM ruststream.failure f')),
		qr/permission denied/,
		"a merged view still needs the privilege of $role on $relation");
	ask_admin("GRANT SELECT ON $relation TO $role");
	run("SELECT ruststream.unsubscribe('target_heavy')", 'DROP TABLE target_heavy');
}

# ---------------------------------------------------------------------- the defects

# Each defect has a seed that finds it soon.  The search starts there to save time, so update the seed after a change of
# the generator.
for (
	[ 'the scale is ignored', 'ignore_scale', 3 ],
	[ 'equal rows are merged', 'merge_equal_rows', 2 ],
	[ 'a join lacks a term', 'missing_term', 8 ],
	[ 'DISTINCT is ignored', 'ignore_distinct', 1, 'distinct' ],
	[ 'equal elements are merged', 'merge_equal_elements', 9, 'unnest' ],
	[ 'a total is missing', 'lose_totals', 2, 'rollup' ],
	[ 'a merged view loses its WHERE', 'ignore_inner_where', 2, 'view' ],
	[ 'rows never expire', 'rows_never_expire', 1, 'clock' ])
{
	my ($name, $defect, $known_seed, $feature) = @$_;
	local $RandomAggregates::favorite = $feature // '';
	my $found;

	$_->do("SET ruststream.defect = $defect") for @writers;
	run("SET ruststream.defect = $defect");
	for my $seed ($known_seed .. $known_seed + 200)
	{
		note "$name: seed $seed";
		last
		  if ($found = check($seed, 0, sub { add_random_views(2) }, sub { $_[0] < 6 })) =~
		  /^-- target_\d+ (?:lacks|has)/m;
	}
	like($found, qr/^-- target_\d+ (?:lacks|has)/m, "the defect makes a target wrong: $name");
}

done_testing();
