# A relay between two Unix sockets that can lose answers, but keeps the connections open, as a faulty pooler does.
#
#	my $relay = Relay->new($server_socket);
#	... connect to $relay->{socket}, which has the same file name in $relay->{directory} ...
#	$relay->lose('SELECT');     from the next request that matches, the existing connections get no answers
#	$relay->lose('SELECT', 1);  the same, but only for the connection of that request
#	$relay->close_deaf;         close the connections that get no answers
package Relay;
use strict;
use warnings;

use ClientTest qw(eventually);
use File::Basename qw(basename);
use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::UNIX;
use POSIX qw(_exit);

# Forward connections until the test has exited.
sub forward
{
	my ($listening, $target, $order, $test) = @_;
	my $open = IO::Select->new($listening);
	my (%other, %is_client, %is_deaf);
	local $SIG{PIPE} = 'IGNORE';

	while (getppid() == $test)
	{
		if (-l "$order-close")
		{
			shutdown($_, 2) for grep { $is_deaf{$_} } $open->handles;
			unlink "$order-close";
		}
		for my $from ($open->can_read(0.2))
		{
			if ($from == $listening)
			{
				my @ends = (scalar $listening->accept, IO::Socket::UNIX->new(Peer => $target));
				@other{@ends} = reverse @ends;
				$is_client{ $ends[0] } = 1;
				$open->add(@ends);
			}
			elsif ($other{$from} && sysread $from, my $bytes, 65536)
			{
				my ($is_single, $pattern) = split / /, readlink($order) // '', 2;

				if ($is_client{$from} && defined $pattern && $bytes =~ /$pattern/)
				{
					$is_deaf{$_} = 1 for $is_single ? $from : keys %is_client;
					unlink $order;
				}
				print { $other{$from} } $bytes if !$is_deaf{ $other{$from} };
			}
			elsif (my $to = $other{$from})
			{
				delete @$_{ $from, $to } for \%other, \%is_client, \%is_deaf;
				$open->remove($from, $to);
			}
		}
	}
	return;
}

sub new
{
	my ($class, $target) = @_;
	my $directory = tempdir(CLEANUP => 1);
	my $socket = "$directory/" . basename($target);
	my $listening = IO::Socket::UNIX->new(Local => $socket, Listen => 20) or die "$socket: $!\n";
	my $test = $$;

	if ((fork() // die "fork: $!\n") == 0)
	{
		# The test's sessions end only when all copies of their pipes are closed.
		open(my $null, '<', '/dev/null') or die "/dev/null: $!\n";
		POSIX::dup2(fileno $null, $_)
		  for grep { $_ > 2 && -p "/proc/self/fd/$_" } map { basename($_) } glob '/proc/self/fd/*';
		forward($listening, $target, "$directory/order", $test);
		_exit(0);
	}
	return bless { directory => $directory, socket => $socket }, $class;
}

# Return when a request has matched.  The order is a symbolic link, because that appears atomically with its text.
sub lose
{
	my ($self, $pattern, $is_single) = @_;
	my $order = "$self->{directory}/order";

	symlink(($is_single // 0) . " $pattern", $order) or die "$order: $!\n";
	return eventually { !-l $order };
}

sub close_deaf
{
	my ($self) = @_;
	my $order = "$self->{directory}/order-close";

	symlink('.', $order) or die "$order: $!\n";
	return eventually { !-l $order };
}

1;
