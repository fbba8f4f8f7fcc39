# A proxy in front of a MysqlServer, which records the round trips of its clients, and can disturb them.
#
#	my $proxy = CountingProxy->new($server);
#	must('work', $proxy->url, '--drain');
#	my @trips = $proxy->take;      the requests since the last call; their number in scalar context
#
# new takes these options after the server:
#
#	gather => SECONDS   forward commands only when the client has been silent for this long.  Without that, the
#	                    commands of one pipeline may count as several round trips
#	delay => HASH       the seconds for which it holds back each kind of request, such as { ping => 0.1 }
#	id => NUMBER        each client is told that its connection has this id
#	before => FUNCTION  gets each command, after the proxy has forwarded the earlier commands of the same pipeline
#	change => FUNCTION  gets each command as it is recorded, such as "query COMMIT".  It returns nothing to forward the
#	                    command, a statement to send instead, '' to swallow the command, or $CUT to close both connections
package CountingProxy;
use strict;
use warnings;

use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::UNIX;
use POSIX qw(_exit);
use Time::HiRes qw(sleep);

our $CUT = 'cut';

my %NAME = (0x02 => 'use', 0x03 => 'query', 0x0e => 'ping', 0x16 => 'prepare', 0x17 => 'execute', 0x1f => 'reset');
# The server does not answer COM_QUIT, COM_STMT_SEND_LONG_DATA and COM_STMT_CLOSE.
my %IS_UNANSWERED = map { $_ => 1 } 0x01, 0x18, 0x19;

# Forward the complete packets of a client's buffer, and log their commands.  Return false to close the connection.
sub forward
{
	my ($buffer, $to, $log, %options) = @_;
	my ($packets, $stays, @commands) = ('', 1);

	while ($stays && length $$buffer >= 4)
	{
		my $size = 4 + (unpack('V', $$buffer) & 0xffffff);
		last if length $$buffer < $size;
		my $packet = substr($$buffer, 0, $size, '');
		my ($sequence, $command, $text) = unpack 'x3 C C a*', $packet;
		if ($sequence == 0 && !$IS_UNANSWERED{$command})
		{
			my $name = $NAME{$command} // "command $command";
			push @commands, "$name " . $text =~ tr/ -~/ /cr;
			if ($options{before})
			{
				print {$to} $packets;
				$packets = '';
				$options{before}->($commands[-1]);
			}
			sleep $options{delay}{$name} if $options{delay}{$name};
			my $changed = $options{change} && $options{change}->($commands[-1]);
			$stays = ($changed // '') ne $CUT;
			$packet = $stays && $changed ? pack('V C a*', 1 + length $changed, 0x03, $changed) : '' if defined $changed;
		}
		$packets .= $packet;
	}
	syswrite $log, join("\t", @commands) . "\n" if @commands;
	print {$to} $packets;
	return $stays;
}

# Forward connections until the test has exited.
sub serve
{
	my ($listening, $server, $log, $test, %options) = @_;
	my ($gather, $id) = @options{qw(gather id)};
	my $open = IO::Select->new($listening);
	my (%other, %buffer, %is_new);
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
				next;
			}
			my $to = $other{$from} or next;
			my $stays = sysread $from, my $bytes, 65536;
			if ($stays && exists $buffer{$from})
			{
				1 while $gather && IO::Select->new($from)->can_read($gather) && sysread $from, $bytes, 65536,
				  length $bytes;
				$stays = forward(\($buffer{$from} .= $bytes), $to, $log, %options);
			}
			elsif ($stays)
			{
				# In the server's greeting, the id follows the version.
				substr($bytes, index($bytes, "\0", 5) + 1, 4, pack 'V', $id) if delete $is_new{$from} && $id;
				print {$to} $bytes;
			}
			next if $stays;
			delete @other{ $from, $to };
			delete @buffer{ $from, $to };
			$open->remove($from, $to);
			close $_ for $from, $to;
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
	my $pid = fork() // die "fork: $!\n";
	if ($pid == 0)
	{
		serve($listening, $server, $log, $test, %options);
		_exit(0);
	}
	return bless { socket => "$directory/socket", reader => $reader, pid => $pid, test => $test }, $class;
}

sub DESTROY
{
	my ($self) = @_;

	return if $$ != $self->{test};
	local $?;
	kill 'KILL', $self->{pid};
	waitpid($self->{pid}, 0);
	return;
}

sub url { return "mysql://root\@/app?socket=$_[0]{socket}"; }

# Return one line per round trip since the last call.  Tabs separate its commands.  Logins are not included.
sub take
{
	my ($self) = @_;

	$self->{reader}->clearerr;
	chomp(my @trips = readline $self->{reader});
	return @trips;
}

1;
