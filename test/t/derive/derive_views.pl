# Derive the views of test/derive/views.sql, and write to their tables at random in several sessions, while workers run.
# After each round, each target must equal its view.  A round has only a few writes, because later changes would repair
# a key that was missed.  MODEL_SEED repeats the statements of an earlier run, but their timing varies.
# MODEL_ROUNDS sets the number of rounds.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(shuffle uniq);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $seed = $ENV{MODEL_SEED} || 1 + int rand 1e9;
srand $seed;
note "MODEL_SEED=$seed";

my $node = new_node('derive_views', views => 1, conf => <<'CONF');
ruststream.max_workers = 3
deadlock_timeout = 20ms
log_statement = none
client_min_messages = error
jit = off
CONF
need_failpoints($node);
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE SCHEMA app AUTHORIZATION app');
my $session = $node->open_session('postgres', 'app');

ask_uses(\$session);

sub pick { return $_[ rand @_ ]; }

# -------------------------------------------------------------------- the writers

# Few values, so that most rows have partners.  No sum of v is 0, because a view divides by one.
my @ids = 1 .. 5;
my %columns = (
	a => { g => [ 0 .. 2 ], x => \@ids, parent => \@ids, name => [qw('p' 'q' 'pq' '')] },
	b => {
		a_id => \@ids,
		c_id => \@ids,
		v => [ 1 .. 3 ],
		n => [qw(1.0 1.00 2)],
		at => [ map { "'2030-01-0$_'" } '1 08:00', '1 20:00', '2 08:00' ]
	},
	c => {
		g => [ 0 .. 2 ],
		x => \@ids,
		name => [qw('p' 'q' 'none' '')],
		lo => [ 1, 2 ],
		hi => [ 1 .. 3 ],
		tags => [ map { "'{$_}'" } '', 1, '2,3', '4,4,NULL' ]
	},
	d => { b_id => \@ids, a_id => \@ids, v => [ 1 .. 3 ] });

sub random_value
{
	my ($table, $column) = @_;
	return rand() < 0.1 && "$table.$column" ne 'd.a_id' ? 'NULL' : pick(@{ $columns{$table}{$column} });
}

sub random_insert
{
	my ($table, $id) = @_;
	my @columns = sort keys %{ $columns{$table} };

	return sprintf 'INSERT INTO %s (id, %s) VALUES (%d, %s) ON CONFLICT (id) DO UPDATE SET (%2$s) = (%4$s)',
	  $table, join(', ', @columns), $id, join ', ', map { random_value($table, $_) } @columns;
}

sub random_write
{
	my $table = pick(sort keys %columns);
	my $column = pick(sort keys %{ $columns{$table} });
	my ($id, $other_id, $value) = (pick(@ids), pick(@ids), random_value($table, $column));

	return pick(
		(random_insert($table, $id)) x 3,
		("UPDATE $table SET $column = $value WHERE id = $id") x 3,
		"UPDATE $table SET $column = $value WHERE id IN ($id, $other_id)",
		"DO 'BEGIN UPDATE $table SET id = $other_id WHERE id = $id; EXCEPTION WHEN unique_violation THEN END'",
		"DELETE FROM $table WHERE id = $id");
}

# Change a row of b and its partner in a.  Only the old versions of both lead to a key such as (a.g, b.at).
sub related_writes
{
	my $id = pick(@ids);
	return ("UPDATE a SET g = (g + 1) % 3 WHERE id = (SELECT a_id FROM b WHERE id = $id)",
		pick("DELETE FROM b WHERE id = $id", random_insert('b', $id)));
}

sub random_transaction
{
	return join '', map { "$_;\n" } 'BEGIN',
	  rand() < 0.2 ? related_writes() : map({ random_write() } 1 .. pick(1, 1, 2, 3)),
	  rand() < 0.3 ? ('SAVEPOINT s', random_write(), pick('RELEASE s', 'ROLLBACK TO s')) : (),
	  rand() < 0.2 ? 'SELECT pg_sleep(0.02)' : (), pick(('COMMIT') x 5, 'ROLLBACK');
}

# Run one transaction in each of three sessions, and return their text.  pgbench rolls back the loser of a deadlock.
sub write_concurrently
{
	my $script = join '', map { "\\if :client_id = $_\n" . random_transaction() . "\\endif\n" } 0 .. 2;

	IPC::Run::run([ qw(pgbench -n -c 3 -t 1 -U app -f -), $node->connstr('postgres') ],
		'<', \$script, '>&', \my $output)
	  or die "pgbench has failed:\n$script";
	return $script;
}

# --------------------------------------------------------------------- the rounds

ask(slurp_file(source_dir() . '/test/derive/views.sql'));
ask(join ';',
	map {
		my $table = $_;
		map { random_insert($table, $_) } @ids
	} sort keys %columns);
my %key = map { split /\|/ } split /\n/,
  ask("SELECT relname, obj_description(oid) FROM pg_class WHERE relkind = 'v' AND relnamespace = 'app'::regnamespace");
my @views = shuffle sort keys %key;

# Outside the long run, take a few other views each time.
@views = uniq 'fork_day', @views[ 0 .. 8 ] unless long_run();
ask('BEGIN');
for my $view (@views)
{
	ask("SELECT ruststream.derive('${view}_table', '$view', key => '{$key{$view}}', @{[ pick(('consistent => false') x 3, 'consistent => true') ]})"
	);
	ask("CREATE VIEW ${view}_wrong AS
		WITH v AS (SELECT ROW(v.*)::text FROM $view AS v), t AS (SELECT ROW(t.*)::text FROM ${view}_table AS t)
		SELECT '$view lacks ' || row FROM (TABLE v EXCEPT ALL TABLE t) AS r UNION ALL SELECT '$view has ' || row FROM (TABLE t EXCEPT ALL TABLE v) AS r"
	);
}
ask('COMMIT');

# Wait for the workers, and return the rows that differ.  wait_for would check all definitions, which costs more than a round.
sub differences
{
	wait_until_empty(
		$node, '(SELECT FROM ruststream_internal.change UNION ALL SELECT FROM ruststream_internal.waiting
		UNION ALL SELECT FROM ruststream_internal.progress WHERE refresh_origin_xid IS NOT NULL) AS work');
	return ask(join ' UNION ALL ', map { "TABLE ${_}_wrong" } @views);
}

# Run rounds until a target is wrong.  Return the wrong rows, and the writes that led to them.
sub run_rounds
{
	my ($rounds) = @_;

	for my $round (1 .. $rounds)
	{
		my $writes = write_concurrently();
		my $wrong = differences() or next;

		return "$wrong\nafter round $round of MODEL_SEED=$seed:\n$writes";
	}
	return '';
}

is(differences(), '', 'the targets of ' . @views . ' views are filled');
is(run_rounds($ENV{MODEL_ROUNDS} // (long_run() ? 25 : 15)), '', 'they equal their views after each round');
is(ask('SELECT subscription, message FROM ruststream.failure'), '', 'no run has failed');
is(join("\n", slurp_file($node->logfile) =~ /WARNING: .*/g),
	'', 'no mapping has failed, after which all keys would be refreshed');

# Let mappings join only the current rows.
ask(join ';', map { "DROP TABLE ${_}_table CASCADE" } grep { $_ ne 'fork_day' } @views);
@views = 'fork_day';
$node->safe_psql('postgres', 'ALTER SYSTEM SET ruststream.defect = ignore_old_rows; SELECT pg_reload_conf()');
like(run_rounds(500), qr/^fork_day has /m, 'if old rows are ignored, a target keeps a row that its view has lost');

done_testing();
