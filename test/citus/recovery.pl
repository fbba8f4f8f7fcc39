# After a crash, a task does not wait forever for a prepared transaction that has its own transaction number.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

# Without this setting, Citus may recover before the task starts.
my ($coordinator, @nodes) =
  new_cluster(conf => "citus.recover_2pc_interval = -1\nruststream.crash_restart_delay = 10ms\n");

ask('CREATE TABLE account (id int, n int, gate int, UNIQUE (id, gate) DEFERRABLE INITIALLY DEFERRED)',
	q{SELECT create_distributed_table('account', 'id')},
	'INSERT INTO account VALUES (1, 0)',
	q{SELECT ruststream.create_queue('jobs')},
	q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql
		AS 'BEGIN UPDATE public.account SET n = n + 1, gate = 1 WHERE id = 1; END'},
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle', max_attempts => 1)});
my $port = ask(
	q{SELECT nodeport FROM pg_dist_shard_placement WHERE shardid = get_shard_id_for_distribution_column('account', 1)});
my ($node) = grep { $_->port == $port } @nodes;
my $blocker = $node->open_session('postgres');
my $result = 'SELECT n, (SELECT count(*) FROM jobs WHERE outcome IS NULL), (SELECT count(*) FROM ruststream.failure) '
  . 'FROM (SELECT n FROM account WHERE id = 1 OFFSET 0) AS a';
my $waits = q{SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted};

# The delivery is the first distributed transaction both before and after the crash.  Its PREPARE waits for the blocker.
$coordinator->restart;
$blocker->do($_) for 'BEGIN', 'INSERT INTO account VALUES (1, 0, 1)';
ask(q{SELECT ruststream.publish('jobs', '1')});
wait_until($node, $waits);
crash($coordinator);
$blocker->do('ROLLBACK');
wait_until($node, 'SELECT count(*) = 1 FROM pg_prepared_xacts');
$coordinator->start;

# The recovery of Citus does not help once the task waits.
wait_until($node, 'SELECT NOT EXISTS (TABLE pg_prepared_xacts) OR EXISTS (SELECT FROM pg_locks WHERE NOT granted)');
$coordinator->safe_psql('postgres', 'SELECT recover_prepared_transactions()');
wait_for($node, 'SELECT count(*) FROM pg_prepared_xacts', 'the lost transaction ends', 0);
wait_for($coordinator, $result, 'the task has one effect, and loses no attempt', '1|0|0');
like(
	slurp_file($coordinator->logfile),
	qr/ruststream sent ROLLBACK PREPARED 'citus_0_\d+_1_/,
	'the log names the transaction');

# Imitate a crash after the local commit: the record is there, but the node has not heard of it.
my $gid = 'citus_0_1_1_0';
my $shard = ask(q{SELECT shard_name('account', get_shard_id_for_distribution_column('account', 1))});
$node->safe_psql('postgres', "BEGIN; UPDATE $shard SET n = 10 WHERE id = 1; PREPARE TRANSACTION '$gid'");
$coordinator->safe_psql('postgres',
	"INSERT INTO pg_dist_transaction SELECT groupid, '$gid' FROM pg_dist_node WHERE nodeport = $port");
$coordinator->restart;
ask(q{SELECT ruststream.publish('jobs', '1')});
wait_for($node, 'SELECT count(*) FROM pg_prepared_xacts', 'a lost transaction that has committed ends too', 0);
wait_for($coordinator, $result, '.. and keeps its write', '11|0|0');

# A slow transaction has prepared on one node, and waits in its PREPARE on the other.
my $elsewhere = ask(
	"SELECT min(n) FROM generate_series(1, 50) AS n JOIN pg_dist_shard_placement
	ON shardid = get_shard_id_for_distribution_column('account', n) WHERE nodeport <> $port");
my ($other) = grep { $_->port != $port } @nodes;
ask("CREATE OR REPLACE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql
	AS 'BEGIN INSERT INTO public.account VALUES (1, 0, 2), ($elsewhere, 0, 2); END'");
$blocker->do($_) for 'BEGIN', 'INSERT INTO account VALUES (1, 0, 2)';
ask(q{SELECT ruststream.publish('jobs', '1')});
wait_until($other, q{SELECT count(*) = 1 FROM pg_prepared_xacts WHERE prepared < now() - interval '5 s'});
$coordinator->safe_psql('postgres', 'SELECT ruststream_internal.recover_prepared()');
$blocker->do('ROLLBACK');
wait_for($coordinator, 'SELECT count(*) FROM account WHERE gate = 2', 'a running transaction is not touched', 2);

done_testing();
