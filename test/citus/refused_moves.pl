# Citus may not move a shard in a way that the workers of its node would not notice.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Cluster;
use RuststreamTest;
use Test::More;

my ($coordinator, @nodes) = new_cluster();

sub administer { return $coordinator->safe_psql('postgres', $_[0]); }

# Run a script in one session of a superuser, and return its messages.
sub messages_of { return ($coordinator->psql('postgres', join ";\n", @_))[2]; }

sub address { return sprintf q{'%s', %d}, $_[0]->host, $_[0]->port; }

# Return the statement that moves a table's last shard to the other node.
sub move
{
	return "SELECT citus_move_shard_placement(p.shardid, own.nodeid, other.nodeid, 'block_writes')
		FROM pg_dist_placement AS p JOIN pg_dist_node AS own USING (groupid)
			JOIN pg_dist_node AS other ON other.groupid NOT IN (0, own.groupid)
		WHERE p.shardid = (SELECT max(shardid) FROM pg_dist_shard WHERE logicalrelid = '$_[0]'::regclass)";
}

sub isolate { return "SELECT isolate_tenant_to_new_shard('$_[0]', $_[1], 'CASCADE', 'block_writes')"; }

ask('CREATE TABLE other (tenant int)',
	q{SELECT create_distributed_table('other', 'tenant', colocate_with => 'none')},
	'CREATE TABLE effect (tenant int, task bigint)',
	q{SELECT create_distributed_table('effect', 'tenant', colocate_with => 'none')},
	q{SELECT ruststream.create_queue('jobs', colocate_with => 'effect')},
	q{CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS $$
		BEGIN PERFORM pg_advisory_xact_lock_shared(1); INSERT INTO public.effect VALUES (job.tenant, job.id); END $$},
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle')});

my $changed = qr/cannot move or split a shard in a transaction that has changed.*Commit that change first/s;
my $recolocate = q{SELECT update_distributed_table_colocation('jobs', 'none')};

like(messages_of('BEGIN', isolate('jobs', 1), move('jobs')), $changed, 'a move after a split is refused');
like(messages_of('BEGIN', 'SAVEPOINT s', $recolocate, 'RELEASE s', move('jobs')),
	$changed, 'so is a move after a change of the colocation');
like(messages_of(isolate('jobs', 'n') . ' FROM generate_series(1, 2) AS n'), $changed, 'so is a second split');
unlike(messages_of('BEGIN', isolate('other', 1), move('other'), 'COMMIT'),
	qr/ERROR/, 'a table without a queue can be split and moved');
unlike(messages_of(isolate('jobs', 1), move('jobs')), qr/ERROR/, 'so can a queue, in separate transactions');

administer('SELECT stop_metadata_sync_to_node(' . address($nodes[0]) . ', clear_metadata => false)');
my ($remedy) = messages_of(move('jobs')) =~ /gets no metadata.*Run (SELECT .*\)) first/s;
ok($remedy, 'a move is refused while a node gets no metadata');
unlike(messages_of($remedy // 'SELECT', move('jobs')), qr/ERROR/, '.. until the remedy has run');

# Citus recognizes a clone by its application_name.
$nodes[0]->backup('backup');
my $clone = PostgreSQL::Test::Cluster->new('clone');
$clone->init_from_backup($nodes[0], 'backup', has_streaming => 1);
$clone->append_conf('postgresql.conf', sprintf q{primary_conninfo = 'host=%s port=%d application_name=%s'},
	$nodes[0]->host, $nodes[0]->port, $clone->host);
$clone->start;
$nodes[0]->wait_for_catchup($clone->host);
my $promote = sprintf 'SELECT citus_promote_clone_and_rebalance(%d)',
  administer(sprintf 'SELECT citus_add_clone_node(%s, %s)', address($clone), address($nodes[0]));
my $busy = qr/cannot promote a clone while subscription "jobs" can run tasks.*Pause/s;
my $pause = q{SELECT ruststream.pause('jobs')};

like(messages_of($promote), $busy, 'the promotion of a clone is refused while a subscription runs');
like(messages_of('BEGIN', $pause, $promote), $busy, '.. and before its pause has committed');

my $blocker = $nodes[0]->open_session('postgres');
$blocker->do('SELECT pg_advisory_lock(1)');
ask(q{INSERT INTO jobs (tenant, payload) SELECT generate_series(1, 40), '1'});
wait_until($nodes[0], q{SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
like(messages_of($pause, $promote), $busy, '.. and while the last delivery runs');
$blocker->disconnect;
wait_until($coordinator, 'SELECT count(*) = 0 FROM ruststream.running_delivery');
$nodes[0]->wait_for_catchup($clone->host);
unlike(messages_of($promote), qr/ERROR/, 'after that, the clone is promoted');
ask(q{SELECT ruststream.resume('jobs')});
wait_for($coordinator, 'SELECT count(*), count(DISTINCT task) FROM effect', 'each task has one effect', '40|40');

# A second run on an old copy would not show above.
my $acked = 'SELECT sum(acked) FROM ruststream_internal.counters()';
wait_for($coordinator, 'SELECT acked FROM ruststream.stat_subscription', 'each task has run once', 40);
cmp_ok($clone->safe_psql('postgres', $acked), '>', 0, 'the clone has run some of them');

done_testing();
