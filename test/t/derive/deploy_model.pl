# Redefine views at random, beside long and prepared writers and kills.  No migration and no writer may wait for the
# other, since this script runs both.  Between these rounds, add and drop keys and constraints of the sources.  Each
# target must equal its query after each round, and after each change of a constraint.
#
# MODEL_SEED repeats the statements of an earlier run.  MODEL_ROUNDS sets the number of rounds.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(any shuffle);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $seed = $ENV{MODEL_SEED} || 1 + int rand 1e9;
srand $seed;
note "MODEL_SEED=$seed";

my $timeout = "$PostgreSQL::Test::Utils::timeout_default s";
my $node = new_node('deploy_model', keep_sessions => 0, views => 1, conf => <<"CONF");
max_prepared_transactions = 4
ruststream.crash_restart_delay = 0
client_min_messages = error
lock_timeout = '$timeout'
jit = off
CONF
need_failpoints($node);
my ($session, @writers);

sub connect_all
{
	return ($session, @writers) = map { $node->open_session('postgres') } 0 .. 2;
}

ask_uses(\$session);

sub pick { return $_[ rand @_ ]; }

connect_all();
ask(<<'SQL');
CREATE TABLE plain (id int, a int, b int, c int);
CREATE TABLE parted (LIKE plain INCLUDING ALL) PARTITION BY RANGE (id);
CREATE TABLE parted_low PARTITION OF parted FOR VALUES FROM (0) TO (10);
CREATE TABLE parted_high PARTITION OF parted DEFAULT;
INSERT INTO plain SELECT i, i % 3, i % 5, i % 7 FROM generate_series(0, 19) AS i;
INSERT INTO parted TABLE plain;
CREATE TABLE digit (id int PRIMARY KEY);
INSERT INTO digit SELECT generate_series(0, 9);
SQL

my %queries;    # by target

# Each writer has its own rows, so writers do not wait for each other.
sub write_as
{
	my ($number) = @_;

	$writers[$number]->do(
		sprintf 'UPDATE %s SET %s = (%2$s + 1) %% 7 WHERE id %% 4 = %d',
		pick(qw(plain plain parted parted_low)),
		pick(qw(a b c)), $number + pick(0, 2));
	return;
}

sub random_query
{
	my ($key, $value) = map { pick(qw(a b c)) } 1, 2;
	my ($summed, $grouped) = shuffle qw(plain parted);

	# The partial aggregate of this query depends on the primary key of u.
	return "SELECT u.id AS k, sum(t.$value) AS v FROM $summed AS t JOIN $grouped AS u USING ($key) GROUP BY 1"
	  if rand 2 < 1;
	return
		"SELECT t.$key AS k, sum(t.$value) AS v FROM "
	  . pick('plain AS t', 'parted AS t', 'parted_low AS t', 'plain AS t JOIN parted AS u ON u.id = t.c WHERE u.a < 4')
	  . ' GROUP BY 1';
}

# Return a target, its new query, and the statements that deploy it.
sub migration
{
	my $target = pick(qw(stored copy));
	my $query = pick(random_query(), random_query(), $queries{$target} // ());
	my $option = pick('deltas => false', 'deltas => true', 'consistent => true');
	my @stop = $queries{$target} && rand 3 < 1 ? "SELECT ruststream.unsubscribe('$target')" : ();

	# Without its subscription, the table is an ordinary one, so derive would refuse to delete its other keys.
	return $target, $query, @stop, "CREATE OR REPLACE VIEW wanted AS $query",
	  ('DELETE FROM copy WHERE k NOT IN (SELECT k FROM wanted)') x @stop,
	  "SELECT ruststream.derive('copy', 'wanted', $option)"
	  if $target eq 'copy';
	return $target, $query, @stop, 'DROP MATERIALIZED VIEW IF EXISTS stored CASCADE',
	  "CREATE MATERIALIZED VIEW stored AS $query", 'CREATE MATERIALIZED VIEW above AS TABLE stored',
	  "SELECT ruststream.derive('stored', $option), ruststream.derive('above', key => '{k}')";
}

sub migrate
{
	my ($target, $query, @statements) = migration();
	my $end = pick(('COMMIT') x 4, 'ROLLBACK', "PREPARE TRANSACTION 'migration'");

	ask($_) for 'BEGIN', @statements;
	write_as(pick(0, 1));
	ask($end);
	ask("COMMIT PREPARED 'migration'") if $end =~ /^PREPARE/;
	return if $end eq 'ROLLBACK';
	$queries{$target} = $query;
	$queries{above} = $query if $target eq 'stored';
	return;
}

# Wait until each subscription has done its work or waits for a writer, so that a premature fill has happened.
sub let_workers_work
{
	return wait_until($node,
		q{SELECT NOT EXISTS (SELECT FROM ruststream.status WHERE state <> 'locked' AND ready > 0)});
}

# Do one round, and return the rows that differ.
sub round
{
	my ($number) = @_;
	my @long = grep { rand 4 < 3 } 0, 1;
	my @prepared = grep { rand 3 < 1 } @long;

	$writers[$_]->do('BEGIN'), write_as($_) for @long;
	migrate() for 1 .. pick(1, 1, 2);
	write_as($_) for 0, 1;
	$writers[$_]->do("PREPARE TRANSACTION 'writer $_'") for @prepared;
	if ($number % 6 == 0)
	{
		$_->{InactiveDestroy} = 1 for $session, @writers;
		$node->stop('immediate');
		$node->start;
		connect_all();
	}
	elsif ($number % 3 == 0)
	{
		ask(q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type ~ '^ruststream (worker|supervisor)'}
		);
	}
	let_workers_work();
	$_->do('COMMIT') for @writers;
	ask("COMMIT PREPARED 'writer $_'") for @prepared;
	return differences();
}

my %constraints = (
	key => [ ('PRIMARY KEY (id)') x 3, 'PRIMARY KEY (id, a)', 'PRIMARY KEY (id) DEFERRABLE' ],
	other => [ 'UNIQUE (id)', 'UNIQUE (id, b)', 'CHECK (a < 7)', 'FOREIGN KEY (c) REFERENCES digit' ]);
my %has_constraint;    # by name

# Add, drop or replace a constraint between two writes, and return the rows that differ.  ALTER TABLE waits for open
# writers, so this cannot be a part of a round.
sub change_constraint
{
	my ($table) = @_;
	my $kind = pick(qw(key key key other));
	my $name = "${table}_$kind";
	my @actions = ("DROP CONSTRAINT IF EXISTS $name", 'ALTER b ' . pick(qw(SET DROP)) . ' NOT NULL');

	$has_constraint{$name} = !$has_constraint{$name} || rand 4 < 1;
	push @actions, "ADD CONSTRAINT $name " . pick(@{ $constraints{$kind} }) if $has_constraint{$name};
	write_as(0);
	ask("ALTER TABLE $table " . join ', ', @actions);
	write_as($_) for 0, 1;
	return differences();
}

sub change_constraints
{
	return join '', map { change_constraint($_) } qw(plain parted plain parted);
}

# Wait for the runs, and return the rows in which a target differs from its query.
sub differences
{
	ask("CALL ruststream.wait_for(timeout => '$timeout')");
	return join '', map {
		ask("SELECT '$_ has ' || r::text FROM (TABLE $_ EXCEPT ALL $queries{$_}) AS r
			UNION ALL SELECT '$_ lacks ' || r::text FROM ($queries{$_} EXCEPT ALL TABLE $_) AS r")
	} sort keys %queries;
}

my $wrong = '';
$wrong ||= round($_) || change_constraints() for 1 .. $ENV{MODEL_ROUNDS} // (long_run() ? 24 : 6);
is($wrong, '', 'all targets equal their queries after each round') or diag "MODEL_SEED=$seed";
wait_for_empty($node, 'ruststream_internal.pending', 'no table stays pending');
is( ask(q{SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'ruststream%changes' AND tgparentid = 0}),
	ask(q{SELECT count(*) FROM ruststream.sources WHERE source::text <> 'stored'}),
	'only the sources have triggers');
wait_for_empty($node, 'ruststream_internal.change', 'late writers leave no entries');

ask($_) for 'ALTER SYSTEM SET ruststream.defect = ignore_definition', 'SELECT pg_reload_conf()';
ok((any { round(1) || change_constraints() } 1 .. 200),
	'if a partial aggregate outlives its definition, a target differs');
ask('ALTER SYSTEM RESET ruststream.defect');
$_->disconnect for $session, @writers;
$node->restart;
connect_all();
ask('SELECT ruststream.refresh(subscription) FROM ruststream.status');
is(differences(), '', 'a refresh without that defect repairs the targets');

ask(q{CREATE OR REPLACE FUNCTION ruststream_internal.old_writers(p ruststream_internal.pending)
	RETURNS TABLE (id text, pid integer, backend_type text, began_at timestamptz) LANGUAGE plpgsql AS 'BEGIN END'});
ok((any { round(1) } 1 .. 200), 'without the wait for old writers, a target differs');

done_testing();
