# The engine "node": the package in src/node.  Each scenario runs in both editions, directly and behind PgBouncer.
package Conformance::node;    ## no critic (RequireFilenameMatchesPackage): the script run expects this name
use strict;
use warnings;

use Time::HiRes qw(sleep);
use engines::language;
our @ISA = ('Conformance::language');

my $POOLER_PORT = 6432;

# The program lies in the package's directory, so that the package's name leads to the compiled files.
sub program
{
	return (
		sources => [ map { "src/node/$_" } qw(package.json package-lock.json tsconfig.json src) ],
		main => 'main.ts',
		build => 'npm ci --ignore-scripts --no-audit --no-fund && npx tsc',
		run => 'node main.ts');
}

sub databases { return qw(postgres plain pooled pooled_plain); }

sub is_pooled
{
	my ($self) = @_;
	return scalar($self->database =~ /^pooled/);
}

sub available
{
	my ($self) = @_;
	my $reason = $self->SUPER::available;

	$self->start_pooler unless $reason;
	return $reason;
}

# Start PgBouncer in transaction mode.  Its socket lies in the directory of the server's socket.
sub start_pooler
{
	my ($self) = @_;
	my $directory = $self->{server}{directory};

	open(my $ini, '>', "$directory/pgbouncer.ini") or die "pgbouncer.ini: $!\n";
	print {$ini} <<"INI";
[databases]
* = host=$directory user=postgres
[pgbouncer]
listen_port = $POOLER_PORT
unix_socket_dir = $directory
auth_type = any
admin_users = postgres
pool_mode = transaction
server_round_robin = 1
INI
	close $ini or die "pgbouncer.ini: $!\n";

	$self->{pooler} = fork() // die "fork: $!\n";
	if ($self->{pooler} == 0)
	{
		exec '/usr/sbin/pgbouncer', '-q', ($> == 0 ? qw(-u postgres) : ()), "$directory/pgbouncer.ini"
		  or die "pgbouncer: $!\n";
	}
	for (1 .. 6000)
	{
		return if $self->reconnect;
		sleep 0.01;
	}
	die "PgBouncer does not start\n";
}

# Let the pooler replace its sessions.  Return true on success.
sub reconnect
{
	my ($self) = @_;
	my $output = $self->{server}->begin("dbname=pgbouncer port=$POOLER_PORT", 'RECONNECT');
	return close $output;
}

sub port
{
	my ($self) = @_;
	return $self->is_pooled ? $POOLER_PORT : $self->SUPER::port;
}

# A session skips a row that has just failed.  So each run of a worker needs new sessions, also behind the pooler.
sub begin
{
	my ($self, $which) = @_;

	die "PgBouncer does not reconnect\n" if $self->is_pooled && !$self->reconnect;
	return $self->SUPER::begin($which);
}

# The package sends COMMIT together with the ack, so a crash of the worker alone cannot come between them.  Terminate
# its session too.
sub after_kill
{
	my ($self) = @_;
	$self->sql(
		q{SELECT pg_terminate_backend(pid, 60000) FROM pg_locks, stop
		WHERE locktype = 'advisory' AND NOT granted AND point = 'after_settle'});
	return;
}

sub stop
{
	my ($self) = @_;

	CORE::kill 'KILL', $self->{pooler};
	waitpid $self->{pooler}, 0;
	return $self->SUPER::stop;
}

1;
