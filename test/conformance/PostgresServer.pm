# A private PostgreSQL server for the client's tests and the conformance suite.  It is deleted at the end.
#
# PG_CONFIG selects the server; the default is pg_config.  TEMP_CONFIG names a file with additional settings, for
# example the location of an extension that is not installed.  If root runs the tests, the server runs as postgres.
package PostgresServer;
use strict;
use warnings;

use Cwd qw(abs_path);
use File::Basename qw(dirname);
use File::Temp qw(tempdir);
use Time::HiRes qw(sleep);

use Session;

my $OWNER = 'postgres';

# new(preload => 1) preloads the extension's library, and new(conf => "lines") adds settings.
# Returns nothing if no server is installed or it does not start.
sub new
{
	my ($class, %option) = @_;
	# Ignore variables that point to another server.
	delete @ENV{ grep { /^PG/ && $_ ne 'PG_CONFIG' } keys %ENV };
	my $bin = `@{[ $ENV{PG_CONFIG} // 'pg_config' ]} --bindir 2>/dev/null`;
	chomp $bin;
	return unless $bin ne '' && -x "$bin/initdb";

	my $self = bless { bin => $bin, pid => $$ }, $class;
	# The path of a socket must be short.
	$self->{directory} = tempdir('ruststream-pg.XXXXXX', TMPDIR => 1);
	$self->{log} = "$self->{directory}/log";
	if ($> == 0)
	{
		chown((getpwnam $OWNER)[ 2, 3 ], $self->{directory}) == 1 or die "chown: $!\n";
	}
	chmod 0755, $self->{directory};
	# test/bin/initdb copies a template.
	my $initdb = $ENV{RUSTSTREAM_TEMPLATES} ? dirname(abs_path(__FILE__)) . '/../bin/initdb' : "$bin/initdb";
	$self->as_owner($initdb, '-D', "$self->{directory}/data", '-A', 'trust', '-N', '-U', $OWNER, '-E', 'UTF8',
		'--locale=C');
	open(my $conf, '>>', "$self->{directory}/data/postgresql.conf") or die "postgresql.conf: $!\n";
	print $conf <<"CONF";
listen_addresses = ''
unix_socket_directories = '$self->{directory}'
fsync = off
shared_buffers = 16MB
max_worker_processes = 32
log_line_prefix = '%m [%p] %b '
CONF
	print $conf "shared_preload_libraries = 'ruststream'\n" if $option{preload};
	if ($ENV{TEMP_CONFIG})
	{
		open(my $more, '<', $ENV{TEMP_CONFIG}) or die "$ENV{TEMP_CONFIG}: $!\n";
		print {$conf} readline($more);
	}
	print $conf "$option{conf}\n" if defined $option{conf};
	close $conf;
	eval { $self->start; 1 } or return;
	return $self;
}

# Start and return a standby that streams from this server.
sub standby
{
	my ($self) = @_;
	my $directory = tempdir('ruststream-pg.XXXXXX', TMPDIR => 1);
	my $standby = bless { bin => $self->{bin}, pid => $$, directory => $directory, log => "$directory/log" }, ref $self;

	chown((stat $self->{directory})[ 4, 5 ], $directory) == 1 or die "chown: $!\n";
	$standby->as_owner("$self->{bin}/pg_basebackup", '-h', $self->{directory}, '-U', $OWNER, '-D', "$directory/data",
		qw(--write-recovery-conf --checkpoint=fast --no-sync));
	open(my $conf, '>>', "$directory/data/postgresql.conf") or die "postgresql.conf: $!\n";
	print $conf "unix_socket_directories = '$directory'\n";
	close $conf;
	$standby->start;
	return $standby;
}

# Run a program as the server's operating system user.
sub as_owner
{
	my ($self, @command) = @_;
	@command = ('runuser', '-u', $OWNER, '--', @command) if $> == 0;
	my $pid = fork() // die "fork: $!\n";
	if ($pid == 0)
	{
		chdir '/';
		open(STDOUT, '>>', "$self->{directory}/output");
		open(STDERR, '>&', \*STDOUT);
		exec { $command[0] } @command or die "$command[0]: $!\n";
	}
	waitpid $pid, 0;
	return if $? == 0;
	open(my $out, '<', "$self->{directory}/output");
	die "@command: ", ($out ? readline($out) : ()), "\n";
}

sub start
{
	my ($self) = @_;
	$self->as_owner("$self->{bin}/pg_ctl", '-D', "$self->{directory}/data", '-l', $self->{log}, '-w', 'start');
	$self->{running} = 1;
	return;
}

sub stop
{
	my ($self, $mode) = @_;
	$self->{running} = 0;
	$self->disconnect;
	$self->as_owner("$self->{bin}/pg_ctl", '-D', "$self->{directory}/data", '-m', $mode // 'fast', '-w', 'stop');
	return;
}

sub url
{
	my ($self, $database, @more) = @_;
	return join '&', "postgres://$OWNER@/" . ($database // 'postgres') . "?host=$self->{directory}", @more;
}

sub psql
{
	my ($self, $database, @options) = @_;
	return ("$self->{bin}/psql", '-XqAt', '-h', $self->{directory}, '-U', $OWNER, '-d', $database, @options);
}

sub session
{
	my ($self, $database) = @_;
	return Session->new($self->psql($database, '-F', ' '));
}

# Change a setting of the server, or reset it if there is no value.  Return when new sessions use it.
sub set
{
	my ($self, $name, $value) = @_;
	my $is = defined $value ? "= '$value'" : "<> '' IS NOT TRUE";

	$self->sql(
		'postgres',
		'ALTER SYSTEM ' . (defined $value ? "SET $name = '$value'" : "RESET $name"),
		'SELECT pg_reload_conf()');
	for (1 .. 6000)
	{
		return if ($self->sql('postgres', "SELECT current_setting('$name', true) $is"))[0] eq 't';
		sleep 0.01;
	}
	die "$name is not set\n";
}

# Wait until the server accepts connections after a crash that its log reports at this offset.
sub wait_until_up
{
	my ($self, $offset) = @_;

	$self->disconnect;
	for (1 .. 6000)
	{
		return if ($self->log_from($offset))[0] =~ /ready to accept connections/;
		sleep 0.01;
	}
	die "the server does not come back\n";
}

# Start a new session with the statements.  Return its output, including errors and notices.
sub begin
{
	my ($self, $database, @statements) = @_;
	my $pid = open(my $out, '-|') // die "fork: $!\n";

	return $out if $pid != 0;
	open(STDERR, '>&', \*STDOUT) or die "dup: $!\n";
	exec $self->psql($database, '-v', 'ON_ERROR_STOP=1', map { ('-c', $_) } @statements) or die "psql: $!\n";
}

# Run the statements until one fails.  Return their output and whether they succeeded.  All calls for a database share
# one session, whose settings are reset.
sub try
{
	my ($self, $database, @statements) = @_;
	my $session = $self->{sessions}{$database} //= Session->new($self->psql($database, '-v', 'ON_ERROR_STOP=1'));
	return $session->try(join "\n;\n", 'RESET SESSION AUTHORIZATION', 'RESET ALL', @statements, '');
}

# End those sessions.
sub disconnect
{
	my ($self) = @_;
	$_->close for values %{ delete $self->{sessions} // {} };
	return;
}

# The same, but die after an error.  Return the lines of the output.
sub sql
{
	my ($self, $database, @statements) = @_;
	my ($text, $well) = $self->try($database, @statements);
	die "@statements: $text" unless $well;
	return split /\n/, $text;
}

sub log_size { return -s $_[0]{log}; }

# Return the server's log from an offset on, and the new offset.
sub log_from
{
	my ($self, $offset) = @_;
	open(my $log, '<', $self->{log}) or return ('', 0);
	seek $log, $offset, 0;
	my $text = do { local $/; <$log> }
	  // '';
	return ($text, tell $log);
}

sub DESTROY
{
	my ($self) = @_;
	local ($?, $@);
	return unless $self->{pid} == $$;
	eval { $self->stop('immediate') } if $self->{running};
	system('rm', '-rf', $self->{directory});
	return;
}

1;
