# A private Galera cluster of two nodes, each of which is a MysqlServer.
package Galera;
use strict;
use warnings;

use Cwd qw(abs_path);
use File::Basename qw(dirname);
use MysqlServer;

my $PROVIDER = '/usr/lib/galera/libgalera_smm.so';

# MariaDB finds wsrep_sst_local there.
$ENV{PATH} .= ':' . abs_path(dirname(__FILE__) . '/../../bin');

# Return the reason why no cluster can run here, or ''.
sub missing
{
	return MysqlServer::missing_kind('mariadb') || (-e $PROVIDER ? '' : "there is no $PROVIDER");
}

# Start a node that listens for the other one on this port.
sub start_node
{
	my ($port, $peer) = @_;
	my $transfers = MysqlServer::free_port();

	return MysqlServer->new(
		kind => 'mariadb',
		binlog_format => 'ROW',
		innodb_autoinc_lock_mode => 2,
		wsrep_on => 'ON',
		wsrep_provider => $PROVIDER,
		wsrep_cluster_address => "gcomm://$peer",
		wsrep_node_address => "127.0.0.1:$port",
		wsrep_sst_method => 'local',
		# Otherwise the server would hide a conflict of a renewal or a heartbeat, by running it again.
		wsrep_retry_autocommit => 0,
		wsrep_provider_options => join ';',
		'gcache.size=16M', "gmcast.listen_addr=tcp://127.0.0.1:$port", "ist.recv_addr=127.0.0.1:$transfers",
		# A node that is short of CPU must stay in the cluster.
		'evs.suspect_timeout=PT1M', 'evs.inactive_timeout=PT2M', 'evs.install_timeout=PT1M');
}

# Start a cluster, and return its two nodes.
sub start_cluster
{
	my $port = MysqlServer::free_port();
	my $first = start_node($port, '');

	return ($first, start_node(MysqlServer::free_port(), "127.0.0.1:$port"));
}

1;
