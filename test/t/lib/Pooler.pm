# PgBouncer in transaction mode.
package Pooler;

use strict;
use warnings;

use Exporter 'import';
use IO::Socket::UNIX;
use IPC::Run ();
use PostgreSQL::Test::Utils;
use Time::HiRes qw(usleep);

our @EXPORT = qw(start_pooler);

my @started;

# Start a pooler that has this many connections of the role app to each database.  Return the directory of its socket.
# The port is 6432.  The pooler stops when the test ends.
sub start_pooler
{
	my ($node, $size) = @_;
	my $directory = PostgreSQL::Test::Utils::tempdir_short();

	append_to_file("$directory/ini", <<"INI");
[databases]
* = host=@{[ $node->host ]} port=@{[ $node->port ]} user=app
[pgbouncer]
listen_addr =
listen_port = 6432
unix_socket_dir = $directory
auth_type = any
pool_mode = transaction
default_pool_size = $size
INI
	push @started, IPC::Run::start([ '/usr/sbin/pgbouncer', '-q', "$directory/ini" ]);
	my $deadline = time() + $PostgreSQL::Test::Utils::timeout_default;
	# The socket's file appears before PgBouncer accepts connections.
	my $is_listening = sub { IO::Socket::UNIX->new(Peer => "$directory/.s.PGSQL.6432") };
	usleep(10_000) until $is_listening->() || time() > $deadline;
	$is_listening->() or die 'PgBouncer has not started';
	return $directory;
}

END
{
	local $?;
	$_->kill_kill foreach @started;
}

1;
