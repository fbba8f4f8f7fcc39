# In the plain SQL edition, no task waits after a crash for a prepared transaction that has its own transaction number.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

# Without this setting, Citus may recover before the task starts.
my ($coordinator, @nodes) = new_cluster(extension => 0, preload => 0, conf => "citus.recover_2pc_interval = -1\n");

install_plain($coordinator);
ask('CREATE TABLE account (id int, n int, gate int, UNIQUE (id, gate) DEFERRABLE INITIALLY DEFERRED)',
	q{SELECT create_distributed_table('account', 'id')},
	'INSERT INTO account VALUES (1, 0)',
	q{SELECT ruststream.create_queue('jobs')},
	q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql
		AS 'BEGIN UPDATE public.account SET n = n + 1 WHERE id = 1; END'},
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle', max_attempts => 1)},
	q{SELECT ruststream.create_queue('outside', 'lease')},
	q{SELECT ruststream.subscribe('outside', 'outside', NULL)});
my $shard_id = q{get_shard_id_for_distribution_column('account', 1)};
my $shard = ask("SELECT shard_name('account', $shard_id)");
my $port = ask("SELECT nodeport FROM pg_dist_shard_placement WHERE shardid = $shard_id");
my ($node) = grep { $_->port == $port } @nodes;
my $gid = 'citus_0_1_1_0';
my $prepare = "BEGIN; UPDATE $shard SET n = n + 10 WHERE id = 1; PREPARE TRANSACTION '$gid'";
my $refusal = qr/^55000 .*Citus has not yet recovered the prepared transaction "$gid".*recover_prepared_transactions/s;

sub drain
{
	return error_of(
		$coordinator,
		"SET statement_timeout = '${PostgreSQL::Test::Utils::timeout_default}s'",
		q{CALL ruststream.drain('jobs')});
}

sub result
{
	return ask('SELECT n FROM account WHERE id = 1') . '|'
	  . ask('SELECT count(*), (SELECT count(*) FROM ruststream.failure) FROM jobs WHERE outcome IS NULL');
}

# Crash with a due task, whose delivery will be the first distributed transaction.
sub crash_with_task
{
	ask(q{SELECT ruststream.publish('jobs', '1')});
	crash($coordinator);
	$coordinator->start;
	return;
}

sql($node, $prepare);
crash_with_task();
is(drain(), '', 'a task does not wait for a lost transaction');
is(result(), '1|0|0', '.. which is rolled back, and the task loses no attempt');

sql($node, $prepare);
$coordinator->safe_psql('postgres',
	"INSERT INTO pg_dist_transaction SELECT groupid, '$gid' FROM pg_dist_node WHERE nodeport = $port");
crash_with_task();
is(drain(), '', 'nor for one that has committed here');
is(result(), '12|0|0', '.. which keeps its write');
$coordinator->safe_psql('postgres', 'SELECT recover_prepared_transactions()');

$node->safe_psql('postgres', $prepare);
crash_with_task();
like(drain(), $refusal, 'the transaction of another role stops the deliveries');
like(error_of($coordinator, q{SELECT ruststream.claim('outside')}), $refusal, '.. and the claims');
$coordinator->safe_psql('postgres', 'SELECT recover_prepared_transactions()');
is(drain() . result(), '13|0|0', '.. until Citus has recovered it');

# The lost PREPARE still waits for the blocker.
my $blocker = $node->open_session('postgres');
my $lost = $node->open_session('postgres', 'app');
$blocker->do($_) for 'BEGIN', "INSERT INTO $shard VALUES (1, 0, 1)";
$lost->do($_) for 'BEGIN', "UPDATE $shard SET n = n + 10, gate = 1 WHERE id = 1";
$lost->do("PREPARE TRANSACTION '$gid'", { pg_async => 1 });
wait_until($node, 'SELECT count(*) = 1 FROM pg_locks WHERE NOT granted');
crash_with_task();
like(drain(), $refusal, 'a running PREPARE stops the deliveries');
$blocker->do('ROLLBACK');
$lost->pg_result;
is(drain() . result(), '14|0|0', '.. until it has completed');

sql($node, $prepare);
crash($node);
crash($coordinator);
$coordinator->start;
is(error_of($coordinator, q{SELECT ruststream.claim('outside')}), '', 'a node that is down stops no claim');
$node->start;
for (1 .. 10 * $PostgreSQL::Test::Utils::timeout_default)
{
	ask(q{SELECT ruststream.claim('outside')}, 'SELECT pg_sleep(0.1)');
	last if sql($node, 'SELECT count(*) FROM pg_prepared_xacts') == 0;
}
is(sql($node, 'SELECT count(*) FROM pg_prepared_xacts'), 0, 'a later claim finishes the transaction of that node');

# A live transaction has prepared on one node, and waits in its PREPARE on the other.
my $elsewhere = ask(
	"SELECT min(n) FROM generate_series(1, 50) AS n JOIN pg_dist_shard_placement
	ON shardid = get_shard_id_for_distribution_column('account', n) WHERE nodeport <> $port");
my ($other) = grep { $_->port != $port } @nodes;
$coordinator->restart;
my $live = $coordinator->open_session('postgres', 'app');
$blocker = $node->open_session('postgres');
$blocker->do($_) for 'BEGIN', "INSERT INTO $shard VALUES (1, 0, 2)";
$live->do("INSERT INTO account VALUES (1, 0, 2), ($elsewhere, 0, 2)", { pg_async => 1 });
wait_until($other, 'SELECT count(*) = 1 FROM pg_prepared_xacts');
is(error_of($coordinator, q{SELECT ruststream.claim('outside')}), '', 'a live transaction stops no claim');
$blocker->do('ROLLBACK');
$live->pg_result;
is(ask('SELECT count(*) FROM account WHERE gate = 2'), 2, '.. and is not touched');

done_testing();
