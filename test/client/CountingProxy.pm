# A proxy in front of a MysqlServer, which records the round trips of its clients.
#
#	my $proxy = CountingProxy->new($server);
#	must('work', $proxy->url, '--drain');
#	my @trips = $proxy->take;      the requests since the last call; their number in scalar context
#
# new takes these options after the server:
#
#	cut => PATTERN      the first request that matches gets only one packet of its answer
#	delay => HASH       the seconds for which it holds back each kind of request, such as { ping => 0.1 }
#	id => NUMBER        each client is told that its connection has this id
package CountingProxy;
use strict;
use warnings;

use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::UNIX;
use POSIX qw(_exit);
use Time::HiRes qw(sleep);

my %NAME = (0x02 => 'use', 0x03 => 'query', 0x0e => 'ping', 0x16 => 'prepare', 0x17 => 'execute', 0x1f => 'reset');
# The server does not answer COM_QUIT, COM_STMT_SEND_LONG_DATA and COM_STMT_CLOSE.
my %IS_UNANSWERED = map { $_ => 1 } 0x01, 0x18, 0x19;

# Remove the complete packets from a client's buffer, and log and delay those that begin a request.
sub record
{
	my ($log, $buffer, $delay) = @_;

	while (length $$buffer >= 4)
	{
		my $size = 4 + (unpack('V', $$buffer) & 0xffffff);
		last if length $$buffer < $size;
		my ($sequence, $command, $text) = unpack 'x3 C C a*', substr($$buffer, 0, $size, '');
		next if $sequence != 0 || $IS_UNANSWERED{$command};
		my $name = $NAME{$command} // "command $command";
		syswrite $log, "$name " . ($text =~ tr/ -~/ /cr) . "\n";
		sleep $delay->{$name} if $delay->{$name};
	}
	return;
}

# Forward connections until the test has exited.
sub serve
{
	my ($listening, $server, $log, $test, %options) = @_;
	my ($cut, $delay, $id) = @options{qw(cut delay id)};
	my $open = IO::Select->new($listening);
	my (%other, %buffer, %cut_reads, %is_new);
	local $SIG{PIPE} = 'IGNORE';

	while (getppid() == $test)
	{
		for my $from ($open->can_read(0.2))
		{
			if ($from == $listening)
			{
				my @ends = (scalar $listening->accept, IO::Socket::UNIX->new(Peer => $server->socket));
				@other{@ends} = reverse @ends;
				$buffer{ $ends[0] } = '';
				$is_new{ $ends[1] } = 1;
				$open->add(@ends);
			}
			elsif ($other{$from} && sysread $from, my $bytes, 65536)
			{
				record($log, \($buffer{$from} .= $bytes), $delay) if exists $buffer{$from};
				# In the server's greeting, the id follows the version.
				substr($bytes, index($bytes, "\0", 5) + 1, 4, pack 'V', $id) if delete $is_new{$from} && $id;
				if ($cut && exists $buffer{$from} && $bytes =~ $cut)
				{
					$cut_reads{ $other{$from} } = 0;
					undef $cut;
				}
				elsif (exists $cut_reads{$from})
				{
					next if $cut_reads{$from}++ > 0;
					$bytes = substr $bytes, 0, 4 + (unpack('V', $bytes) & 0xffffff);
				}
				print { $other{$from} } $bytes;
			}
			elsif (my $to = delete $other{$from})
			{
				delete $other{$to};
				delete @buffer{ $from, $to };
				delete @cut_reads{ $from, $to };
				$open->remove($from, $to);
			}
		}
	}
	return;
}

sub new
{
	my ($class, $server, %options) = @_;
	my $directory = tempdir(DIR => $server->{directory});
	my $listening = IO::Socket::UNIX->new(Local => "$directory/socket", Listen => 10) or die "socket: $!\n";
	my $test = $$;

	open(my $log, '>', "$directory/log") or die "$directory/log: $!\n";
	open(my $reader, '<', "$directory/log") or die "$directory/log: $!\n";
	if ((fork() // die "fork: $!\n") == 0)
	{
		serve($listening, $server, $log, $test, %options);
		_exit(0);
	}
	return bless { socket => "$directory/socket", reader => $reader }, $class;
}

sub url { return "mysql://root\@/app?socket=$_[0]{socket}"; }

# Return one line per round trip since the last call, such as "query COMMIT".  Logins are not included.
sub take
{
	my ($self) = @_;

	$self->{reader}->clearerr;
	chomp(my @trips = readline $self->{reader});
	return @trips;
}

1;
