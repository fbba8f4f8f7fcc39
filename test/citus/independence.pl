# A node delivers the tasks of its shards without the other servers, and an insert anywhere wakes it.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

# Without these settings, the maintenance process of Citus sends statements to all servers.
my ($coordinator, $node, $other) = new_cluster(conf => <<'CONF');
citus.distributed_deadlock_detection_factor = -1
citus.recover_2pc_interval = -1
wal_keep_size = 64MB
CONF

sql($coordinator,
	'CREATE TABLE jobs (tenant int, id bigint GENERATED ALWAYS AS IDENTITY, target int, PRIMARY KEY (tenant, id))',
	'CREATE INDEX ON jobs (id)',
	'CREATE TABLE effect (tenant int)',
	q{SELECT create_distributed_table('jobs', 'tenant'), create_distributed_table('effect', 'tenant')},
	q{CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS 'BEGIN INSERT INTO effect VALUES (job.target); END'},
	q{SELECT ruststream.attach_queue('jobs', 'id', delete_finished => true)},
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle', poll_interval => '1 h')});

# A tenant of each node.
my ($here, $there) = map {
	sql($coordinator, q{SELECT min(tenant) FROM generate_series(1, 100) AS tenant
		JOIN pg_dist_shard_placement ON shardid = get_shard_id_for_distribution_column('jobs', tenant) WHERE nodeport = }
		  . $_->port)
} $node, $other;

sub publish
{
	my ($target) = @_;

	return "INSERT INTO jobs (tenant, target) SELECT $here, $target FROM generate_series(1, 20)";
}

# Deliver 20 tasks of the node that write to a tenant.  Return the number of PREPARE records in the WAL of that tenant's server.
sub prepares
{
	my ($tenant, $server) = @_;
	my $start = $server->lsn('insert');

	sql($node, publish($tenant));
	wait_until($node, "SELECT count(*) = 0 FROM jobs WHERE tenant = $here");
	$server->safe_psql('postgres', 'CHECKPOINT');
	my $end = $server->lsn('flush');
	# Name the files, or pg_waldump may read the size of a segment from one that is still empty.
	my @files =
	  map { $server->data_dir . '/pg_wal/' . $server->safe_psql('postgres', "SELECT pg_walfile_name('$_')") } $start,
	  $end;
	my ($records, $error) = run_command([ 'pg_waldump', '-r', 'Transaction', '-s', $start, '-e', $end, @files ]);
	$records =~ /desc: (?:COMMIT|PREPARE)/ or die "pg_waldump shows no transaction: $error";
	return scalar(() = $records =~ /desc: PREPARE/g);
}

# Return the statements that the coordinator has received since a position in its log.
sub statements_since
{
	return [ slurp_file($coordinator->logfile, $_[0]) =~ /LOG:  (?:statement|execute).*/g ];
}

for my $case ([ 'one phase', "($here, $here)" ], [ 'two phases', "($here, $here), ($there, $there)" ])
{
	# The first insert starts a worker if there is none.
	for my $is_idle (0, 1)
	{
		wait_until($node,
			q{SELECT bool_and(state = 'idle' AND wait_event_type = 'Extension') FROM pg_stat_activity WHERE backend_type = 'ruststream worker'}
		) if $is_idle;
		sql($coordinator, "INSERT INTO jobs (tenant, target) VALUES $case->[1]");
		wait_for(
			$coordinator,
			'SELECT count(*) = 0 FROM jobs',
			"an insert on the coordinator with $case->[0] is delivered without a poll"
			  . ($is_idle ? ', by an idle worker' : ''));
	}
}

# The coordinator's own worker would read the subscription when it starts.
$coordinator->append_conf('postgresql.conf', "log_statement = all\nruststream.workers = off");
$coordinator->restart;
my $position = -s $coordinator->logfile;
is(prepares($here, $node), 0, 'deliveries that write to their own shard prepare no transaction');
is_deeply(statements_since($position), [], 'and the coordinator executes nothing');

sql($coordinator, 'SELECT 1');
is(scalar @{ statements_since($position) }, 1, 'although its log shows each statement');
is(prepares($there, $other), 20, 'a delivery that writes to another node prepares a transaction there');

sql($coordinator, 'DELETE FROM effect');
$_->stop for $coordinator, $other;
$node->restart;
sql($node, publish($here));
wait_for(
	$node,
	"SELECT count(*) FROM effect WHERE tenant = $here",
	'a node starts and delivers while the other servers are stopped', '20');

done_testing();
