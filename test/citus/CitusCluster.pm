# A cluster of Citus with ruststream, for "script/test citus".
#
# The servers are objects of RuststreamNode, so they have start, stop and restart, and the functions
# of RuststreamTest accept them.  They listen only on private sockets.  The ordinary role "app" may
# create objects in the database postgres and in its schema public.
package CitusCluster;

use strict;
use warnings;

use Carp qw(croak);
use Exporter 'import';
use PostgreSQL::Test::Utils;
use RuststreamTest;

our @EXPORT = qw(new_cluster new_server add_node sql ask error_of crash install_plain);

my $last_coordinator;

# Start a server that has Citus and belongs to no cluster yet.  Options: with preload => 0, the
# server does not preload ruststream, and with views => 1, it also preloads ruststream_derive.
# conf contains lines for postgresql.conf.
sub new_server
{
	my ($name, %option) = @_;
	my $libraries = ($option{preload} // 1) ? 'citus,ruststream' : 'citus';
	$libraries .= ',ruststream_derive' if $option{views};
	# Citus keeps connections to the nodes and their metadata in each session.
	my $server =
	  new_node($name, preload => 0, start => 0, keep_sessions => 0, init => { allows_streaming => 'logical' });
	my $host = $server->host;

	$server->append_conf('postgresql.conf', <<CONF . ($option{conf} // ''));
shared_preload_libraries = '$libraries'
citus.local_hostname = '$host'
citus.node_conninfo = 'sslmode=disable'
citus.shard_count = 4
max_connections = 100
shared_buffers = 32MB
log_statement = none
autovacuum = off
CONF
	$server->start;
	$server->safe_psql('postgres', 'CREATE EXTENSION citus');
	return $server;
}

sub add_node
{
	my ($coordinator, $server) = @_;

	$coordinator->safe_psql('postgres', sprintf q{SELECT citus_add_node('%s', %d)}, $server->host, $server->port);
	return;
}

# Start a coordinator and two nodes, and return these three.  With extension => 0, the extension
# ruststream is not created.  The other options are those of new_server.  For a spare node, call
# new_server, and later add_node.
sub new_cluster
{
	my (%option) = @_;
	my ($coordinator, @nodes) = map { new_server($_, %option) } qw(coordinator node1 node2);

	$coordinator->safe_psql('postgres', sprintf q{SELECT citus_set_coordinator_host('%s', %d)},
		$coordinator->host, $coordinator->port);
	add_node($coordinator, $_) for @nodes;
	$coordinator->safe_psql('postgres', $_)
	  for 'CREATE ROLE app LOGIN', 'GRANT CREATE ON DATABASE postgres TO app', 'GRANT CREATE ON SCHEMA public TO app',
	  ($option{extension} // 1) ? 'CREATE EXTENSION ruststream' : ();
	$last_coordinator = $coordinator;
	return ($coordinator, @nodes);
}

# Run each statement separately in one session of the role app, and return the rows of the last one
# as "psql -At" prints them.  Die if a statement fails.
sub sql
{
	my ($server, @statements) = @_;
	my $session = $server->open_session('postgres', 'app');
	my $rows;

	$rows = eval { RuststreamNode::rows_of($session, $_) } // croak $@ for @statements;
	return $rows;
}

# Like sql, on the coordinator that new_cluster has started.
sub ask { return sql($last_coordinator, @_); }

# Like sql, but return the first error with its SQLSTATE, detail and hint, or '' if there is none.
sub error_of
{
	my ($server, @statements) = @_;
	my $session = $server->open_session('postgres', 'app');

	return '' if eval { RuststreamNode::rows_of($session, $_) for @statements; 1 };
	return $session->state . ' ' . $session->errstr;
}

# End all processes of a server without a checkpoint.  Its method start then recovers it.
sub crash
{
	my ($server) = @_;

	$server->stop('immediate');
	return;
}

# Install the plain SQL edition as a role, by default as app.
sub install_plain
{
	my ($coordinator, $role) = @_;

	$coordinator->safe_psql('postgres', slurp_file(plain_script()), extra_params => [ '-U', $role // 'app' ]);
	return;
}

1;
