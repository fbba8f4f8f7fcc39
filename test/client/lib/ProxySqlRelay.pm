# A relay in front of a MysqlServer, which imitates rules of ProxySQL 2.7.  That proxy announces connection ids of its
# own, but one can equal the server's by chance.  The relay imitates that case, and its URL turns pipelining off.
#
#	my $relay = ProxySqlRelay->new($server, cache => 1);
#	must('work', $relay->url, '--drain');
#
# Each option turns on one rule:
#
#	autocommit => 1     if a plain SELECT follows SET autocommit = 0, turn autocommit on again
#	cache => 1          answer each second query with the same text from a cache, which all connections share.  This
#	                    includes transactions, but neither prepared statements nor SHOW WARNINGS
#	leftover => SQL     after a login or reset, lend a connection on which another client has run this statement
#	replica => SQL      send each plain SELECT outside a transaction to a second connection, which has run this statement
#	locked => 1         after a SET, refuse each plain SELECT, because its rule names another hostgroup
package ProxySqlRelay;
use strict;
use warnings;

use Digest::MD5 qw(md5_hex);
use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::UNIX;
use POSIX qw(_exit);

my ($QUERY, $PREPARE, $EXECUTE, $CLOSE, $RESET) = (0x03, 0x16, 0x17, 0x19, 0x1f);
my $REFUSAL = "\xff" . pack('v', 9006) . '#Y0000connection is locked to hostgroup 0';

sub packet { return pack 'V a*', length($_[1]) | $_[0] << 24, $_[1]; }

sub read_exactly
{
	my ($from, $size) = @_;
	my $bytes = '';

	while (length $bytes < $size)
	{
		sysread($from, $bytes, $size - length $bytes, length $bytes) or _exit(0);
	}
	return $bytes;
}

# Return the sequence number and the contents of the next packet.  Exit if the connection is closed.
sub read_packet
{
	my ($from) = @_;
	my $header = unpack 'V', read_exactly($from, 4);

	return ($header >> 24, read_exactly($from, $header & 0xffffff));
}

# Run a statement without a result, and hide its answer from the client.
sub run_hidden
{
	my ($backend, $text) = @_;

	print {$backend} packet(0, chr($QUERY) . $text);
	my (undef, $answer) = read_packet($backend);
	die "$text: $answer\n" if ord $answer != 0;
	return;
}

# Repeat the client's login on a second connection.  That works because the account has no password.
sub connect_replica
{
	my ($self) = @_;
	my $replica = IO::Socket::UNIX->new(Peer => $self->{server}->socket) or die "socket: $!\n";

	read_packet($replica);
	for my $packet (@{ $self->{login} })
	{
		print {$replica} $packet;
		read_packet($replica);
	}
	run_hidden($replica, $self->{replica});
	return $replica;
}

# Answer a query from the cache, and return true.  Otherwise begin to record its answer.
sub use_cache
{
	my ($self, $text) = @_;
	my $file = "$self->{directory}/answer-" . md5_hex($text);

	if (open(my $entry, '<', $file))
	{
		unlink $file;
		open(my $hits, '>>', "$self->{directory}/hits") or die "hits: $!\n";
		print {$hits} "$text\n";
		close $hits;
		print { $self->{client} } readline $entry;
		return 1;
	}
	$self->{recording} = { file => $file, bytes => '' };
	return 0;
}

# Put the recorded answer into the cache if it has a result, and so begins neither with OK nor with an error.
sub fill_cache
{
	my ($self) = @_;
	my $recording = delete $self->{recording};

	return if !$recording || $recording->{bytes} =~ /\A....[\0\xff]/s;
	open(my $entry, '>', "$recording->{file}.$$") or die "$recording->{file}: $!\n";
	print {$entry} $recording->{bytes};
	close $entry;
	rename "$recording->{file}.$$", $recording->{file};
	return;
}

# Apply the rules to a command of the client.
sub forward_command
{
	my ($self, $contents) = @_;
	my ($command, $text) = unpack 'C a*', $contents;
	my $backend = $self->{primary};

	$self->fill_cache;
	if ($command == $EXECUTE || $command == $CLOSE)
	{
		($backend, my $id, $text) = @{ $self->{prepared}[ unpack 'V', $text ] };
		substr($contents, 1, 4, $id);
		return print {$backend} packet(0, $contents) if $command == $CLOSE;
	}
	my $is_plain = $text =~ /^SELECT/ && $text !~ /FOR UPDATE/;

	run_hidden($self->{primary}, $self->{leftover}) if $self->{leftover} && !$self->{is_lent};
	run_hidden($self->{primary}, 'SET autocommit = 1') if $self->{autocommit} && $self->{follows_set} && $is_plain;
	$self->{is_lent} = $command != $RESET;
	$self->{follows_set} = $text =~ /^SET SESSION autocommit = 0/;
	$self->{has_set} ||= $text =~ /^SET/;
	$self->{is_open} = $text =~ /^START/ if $text =~ /^(START|COMMIT|ROLLBACK AND)/;
	return print { $self->{client} } packet(1, $REFUSAL) if $self->{locked} && $self->{has_set} && $is_plain;
	return if $self->{cache} && $command == $QUERY && $text ne 'SHOW WARNINGS' && $self->use_cache($text);
	$backend = $self->{second} //= $self->connect_replica
	  if $self->{replica} && $is_plain && !$self->{is_open} && $command != $EXECUTE;
	print {$backend} packet(0, $contents);
	$self->number_statement($backend, $text) if $command == $PREPARE;
	return;
}

# Forward the first packet of the answer to a prepare.  Replace its id, because two connections can use the same one.
sub number_statement
{
	my ($self, $backend, $text) = @_;
	my ($sequence, $answer) = read_packet($backend);

	if (ord $answer == 0)
	{
		my $id = substr($answer, 1, 4, pack 'V', scalar @{ $self->{prepared} });
		push @{ $self->{prepared} }, [ $backend, $id, $text ];
	}
	print { $self->{client} } packet($sequence, $answer);
	return;
}

# Serve one client until a connection is closed.
sub serve
{
	my ($self, $client) = @_;

	$self->{client} = $client;
	$self->{prepared} = [undef];
	$self->{primary} = IO::Socket::UNIX->new(Peer => $self->{server}->socket) or die "socket: $!\n";
	while (my ($from) = IO::Select->new($client, $self->{primary}, $self->{second} // ())->can_read)
	{
		if ($from != $client)
		{
			sysread($from, my $bytes, 65536) or return;
			$self->{recording}{bytes} .= $bytes if $self->{recording};
			print {$client} $bytes;
			next;
		}
		my ($sequence, $contents) = read_packet($client);
		if ($sequence == 0)
		{
			$self->forward_command($contents);
			next;
		}
		push @{ $self->{login} }, packet($sequence, $contents);
		print { $self->{primary} } packet($sequence, $contents);
	}
	return;
}

# Start a process for each client, until the test has exited.
sub listen_for_clients
{
	my ($self, $listening) = @_;
	local $SIG{CHLD} = 'IGNORE';

	while (getppid() == $self->{test})
	{
		next unless IO::Select->new($listening)->can_read(0.2);
		my $client = $listening->accept;
		next if fork() // die "fork: $!\n";
		eval { $self->serve($client); 1 } or warn $@;
		_exit(0);
	}
	return;
}

sub new
{
	my ($class, $server, %rules) = @_;
	my $directory = tempdir(DIR => $server->{directory});
	my $self = bless { %rules, server => $server, directory => $directory, test => $$ }, $class;
	my $listening = IO::Socket::UNIX->new(Local => "$directory/socket", Listen => 10) or die "socket: $!\n";

	$self->{pid} = fork() // die "fork: $!\n";
	return $self if $self->{pid} != 0;
	$self->listen_for_clients($listening);
	return _exit(0);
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

sub url { return "mysql://root\@/app?socket=$_[0]{directory}/socket&pipeline=off"; }

# Return the queries that the cache has answered, as one text.
sub hits
{
	my ($self) = @_;

	open(my $hits, '<', "$self->{directory}/hits") or return '';
	return join '', readline $hits;
}

1;
