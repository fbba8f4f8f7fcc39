# workers_per_key in both editions: that many rows of a partition key run at the same time, and never more, also with
# killed sessions and lost leases.  Handlers wait at a gate, so no check depends on timing.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('workers_per_key');
my ($database, $main);

ask_uses(\$main);

sub session { return $node->open_session($database, 'app') }
sub claim { return ask($_[0], "SELECT id FROM ruststream.claim('$_[1]')") }
sub cause { return ask("SELECT cause FROM ruststream.why('$_[0]', '$_[1]')") }

# Return the SQLSTATE of a statement, or "ok".
sub state_of
{
	return eval { ask($_[0]); 'ok' } // $main->state;
}

sub terminate
{
	my ($pid) = @_;

	$node->safe_psql('postgres', "SELECT pg_terminate_backend($pid)");
	wait_until($node, "SELECT NOT EXISTS (SELECT FROM pg_locks WHERE pid = $pid)");
	return;
}

# Make a queue with a subscription of the same name that allows 3 rows per key, and publish a task for each key.
sub make
{
	my ($name, $form, $settings, @keys) = @_;

	ask("SELECT ruststream.create_queue('$name', '$form', partition_key => true, retention => '0');
		SELECT ruststream.subscribe('$name', '$name', $settings, workers_per_key => 3, lease => '1 h', poll_interval => '1 day');
		SELECT ruststream.publish('$name', '{}', priority => 1, partition_key => k) FROM unnest('{@{[ join ',', @keys ]}}'::text[]) AS k"
	);
	return;
}

# Let the leases of some rows expire, and return their new token.
sub expire
{
	ask("UPDATE $_[0] SET locked_until = to_timestamp(1000) WHERE id IN ($_[1])");
	return '1000000000';
}

my $at_gate = "FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2 AND classid = 1 AND NOT granted";

$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE DATABASE extension OWNER app; CREATE DATABASE plain OWNER app TEMPLATE template0');
$node->safe_psql('extension', 'CREATE EXTENSION IF NOT EXISTS ruststream');
$node->safe_psql('plain', slurp_file(plain_script()), extra_params => [ '-U', 'app' ]);

for (qw(extension plain))
{
	$database = $_;
	$main = session();

	# A handler shows that it runs by a lock, which an error releases before its row is settled.
	ask(<<'SQL');
CREATE TABLE seen (running bigint);
CREATE FUNCTION handler(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	running bigint;
BEGIN
	PERFORM pg_advisory_xact_lock_shared(2, 0);
	running := (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2 AND classid = 2);
	PERFORM pg_advisory_xact_lock_shared(1, 0);
	RAISE division_by_zero;
EXCEPTION
	WHEN division_by_zero THEN
		INSERT INTO public.seen VALUES (running);
END $$;
SQL

	# ---------------------------------------------------------------- claims with row locks

	make('locks', 'row_lock', 'NULL', qw(a a a a a b));
	my @sessions = map { session() } 1 .. 6;
	ask($_, 'BEGIN') for @sessions;
	is(join(',', map { claim($_, 'locks') } @sessions),
		'1,2,3,6,,', "$database, row locks: three rows of a key are claimed, in order");
	is( ask("SELECT count(*) FROM generate_series(0, 3) AS n WHERE pg_try_advisory_xact_lock(hashtextextended('public.locks:key:a', n))"
		),
		1,
		"$database, row locks: the group locks have the seeds 0 to 2");
	is(cause('locks', 4), 'partition_key', "$database, row locks: why names the key");
	terminate($sessions[1]{pg_pid});
	$sessions[1]{InactiveDestroy} = 1;
	isnt(cause('locks', 4), 'partition_key', "$database, row locks: why sees the free permit of a killed session");
	is(claim($sessions[4], 'locks') . ',' . claim($sessions[5], 'locks'),
		'2,', "$database, row locks: one session gets its row and its permit");
	ask($sessions[2], "SELECT ruststream.settle('locks', '3'); COMMIT; BEGIN");
	is(claim($sessions[2], 'locks'), 4, "$database, row locks: rows end in any order");
	ask(ask("SELECT remedy FROM ruststream.why('locks', '5')"));
	is(claim($sessions[5], 'locks'), 5, "$database, row locks: the remedy of why lets the task start");
	ask($_, 'ROLLBACK') for @sessions[ 0, 2 .. 5 ];

	# ---------------------------------------------------------------- claims with leases

	make('leases', 'lease', 'NULL', qw(a a a a a b));
	my $live =
	  'SELECT string_agg(id::text, $$,$$ ORDER BY id) FROM leases WHERE locked_until > now() AND partition_key = $$a$$';
	ask('BEGIN');
	claim($main, 'leases') for 1 .. 5;
	ask('COMMIT');
	is(ask($live), '1,2,3', "$database, leases: three rows of a key are claimed, in order");
	is(cause('leases', 4), 'partition_key', "$database, leases: why names the key");

	my $token = expire('leases', '1, 2');
	is(claim($main, 'leases'), 1, "$database, leases: a row with an expired lease is claimed again");
	is(state_of("SELECT ruststream.settle('leases', '1', lease => '$token')"),
		'55R01', "$database, leases: that lease is lost");
	is(state_of("SELECT ruststream.extend('leases', '2', '$token')"),
		'ok', "$database, leases: another expired lease can be extended");
	is(claim($main, 'leases'), '', "$database, leases: and then keeps its permit");
	expire('leases', 2);
	is(state_of("SELECT ruststream.settle('leases', '2', lease => '$token')"),
		'ok', "$database, leases: an expired lease can be settled");
	is(claim($main, 'leases'), 4, "$database, leases: which frees its permit");

	expire('leases', 3);
	ask('UPDATE leases SET priority = 0 WHERE id = 5');
	ask($sessions[0], "BEGIN; SELECT ruststream.extend('leases', '3', '$token')");
	is(claim($main, 'leases'), '', "$database, leases: an expired lease keeps its permit while it is being extended");
	ask($sessions[0], 'ROLLBACK');
	is(claim($main, 'leases'), 5, "$database, leases: otherwise a more urgent row takes that permit");
	is(state_of("SELECT ruststream.extend('leases', '3', '$token')"),
		'55R01', "$database, leases: and that lease is lost");

	ask("SELECT ruststream.alter_subscription('leases', workers_per_key => 1)");
	is( ask("SELECT count(ruststream.extend('leases', id::text, (extract(epoch FROM locked_until) * 1000000)::bigint::text))
		FROM leases WHERE id IN (1, 4, 5)"),
		3,
		"$database, leases: a lower limit ends no live lease");
	ask("SELECT ruststream.alter_subscription('leases', workers_per_key => 2); DELETE FROM leases WHERE id = 1");
	is(claim($main, 'leases'), '', "$database, leases: but holds for the next claim");

	# ---------------------------------------------------------------- handlers

	for my $case (qw(row_lock lease fair_row_lock fair_lease))
	{
		my ($fair, $form) = $case =~ /(fair_)?(.*)/;
		my $settings =
		  "'handler'" . ($fair ? ', fair => true' : '') . ($case eq 'fair_lease' ? ', rate_limit => 1000' : '');
		my $name = "drained_$case";
		my @drains;
		my $start = sub {
			push @drains, session();
			$drains[-1]->do("CALL ruststream.drain('$name')", { pg_async => PG_ASYNC });
			wait_until($node, "SELECT count(*) $at_gate", $_[0]);
		};

		ask('TRUNCATE seen; SELECT pg_advisory_lock(1, 0)');
		make(
			$name,
			$form,
			"$settings, workers => 0, retry_delay => '0'"
			  . ($form eq 'row_lock' ? ', deliveries_per_commit => 10' : ''),
			('a') x 30);
		$start->($_) for 1 .. 3;
		ask(session(), "CALL ruststream.drain('$name')");    # A fourth row would wait at the gate.
		terminate($drains[0]{pg_pid});
		shift(@drains)->{InactiveDestroy} = 1;
		expire($name, 1) if $form eq 'lease';
		$start->(3);
		ask('SELECT pg_advisory_unlock(1, 0)');
		$_->pg_result for @drains;
		ask("CALL ruststream.drain('$name')");
		is(ask('SELECT count(*), max(running) FROM seen'),
			'30|3', "$database, $case: at most three drains overlap, with a kill");
		next if $database eq 'plain';

		$name = "served_$case";
		ask('TRUNCATE seen; SELECT pg_advisory_lock(1, 0)');
		make($name, $form, "$settings, workers => 5", ('a') x 100);
		wait_for($node, "SELECT count(*) $at_gate", "$case: three workers begin without a poll", 3);
		my ($pid, $task) = split /\|/,
		  ask("SELECT pid, id FROM ruststream.running_delivery WHERE subscription = '$name' LIMIT 1");
		terminate($pid);
		if ($form eq 'lease')
		{
			# The killed worker keeps its lease, and the others expect it to last an hour.
			expire($name, $task);
			ask("INSERT INTO $name SELECT * FROM $name WHERE false");
		}
		wait_for($node, "SELECT count(*) $at_gate", "$case: a worker replaces a killed one", 3);
		ask('SELECT pg_advisory_unlock(1, 0)');
		wait_until($node, "SELECT count(*) FROM $name", 0, $database);
		is(ask('SELECT count(*), max(running) FROM seen'), '100|3', "$case: at most three of five workers overlap");
	}

	# ---------------------------------------------------------------- settings

	my $subscribe = sub { state_of("SELECT ruststream.subscribe('$_[0]', '$_[1]', NULL, $_[2])") };
	my $limits =
	  "SELECT string_agg(workers_per_key::text, ',') FROM ruststream.subscriptions WHERE name IN ('one', 'two')";
	ask("SELECT ruststream.create_queue('fifo', groups => true, fifo => true, retention => '0'), ruststream.create_queue('keyless', retention => '0'),
		ruststream.create_queue('advisory', 'advisory_lock', partition_key => true, lock_key => '{id}', retention => '0'),
		ruststream.create_queue('shared', groups => true, partition_key => true, retention => '0')");
	is($subscribe->('one', $_, 'workers_per_key => 2'), '22023', "$database: queue $_ is refused")
	  for qw(fifo keyless advisory);
	is($subscribe->('one', 'shared', 'workers_per_key => 2, coalescing => true'),
		'22023', "$database: coalescing is refused");
	$subscribe->('one', 'shared', "workers_per_key => $_") for 3, 2;
	is($subscribe->('two', 'shared', 'workers_per_key => 1'), '22023', "$database: subscriptions must agree");
	$subscribe->('two', 'shared', 'workers_per_key => 2');
	is($subscribe->('two', 'shared', 'workers_per_key => 4'), '22023', "$database: also if one is replaced");
	ask($main->errstr =~ /with (ruststream\.alter_subscription\(.*?\))/ ? "SELECT $1" : 'no hint');
	is(ask($limits), '4,4', "$database: the call in the hint changes all of them");
	ask("SELECT ruststream.alter_subscription('two', coalescing => true, reset => '{workers_per_key}')");
	is(state_of("SELECT ruststream.alter_subscription('one', workers_per_key => 2)") . ask($limits),
		'220231,1', "$database: unless one of them has coalescing");

	ask("SELECT ruststream.unsubscribe('one'), ruststream.unsubscribe('two')");
	ask($sessions[0], "BEGIN; SELECT ruststream.subscribe('one', 'shared', NULL)");
	$sessions[2]
	  ->do("SELECT ruststream.subscribe('two', 'shared', NULL, workers_per_key => 2)", { pg_async => PG_ASYNC });
	wait_until($node, "SELECT cardinality(pg_blocking_pids($sessions[2]{pg_pid})) > 0");
	ask($sessions[0], 'COMMIT');
	is(eval { $sessions[2]->pg_result; 'ok' } // $sessions[2]->state,
		'22023', "$database: two calls at the same time must agree");
}

$database = 'extension';
$main = session();
$node->safe_psql($database,
	"CREATE ROLE other; GRANT ALL ON shared TO other; SET ROLE other; SELECT ruststream.subscribe('two', 'shared', NULL)"
);
is(state_of("SELECT ruststream.alter_subscription('one', workers_per_key => 2)"),
	'42501', 'a role cannot change the subscription of another');

done_testing();
