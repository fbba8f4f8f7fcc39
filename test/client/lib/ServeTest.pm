# Helpers for tests on PostgreSQL: a private server with ruststream, and "ruststream serve".  With
# TEMP_CONFIG, the server has the extension; otherwise it has the plain SQL edition, which app owns.
package ServeTest;
use strict;
use warnings;

use ClientTest qw(must start finish deadline appears);
use Exporter 'import';
use File::Temp qw(tempdir);
use IPC::Run ();
use PostgresServer;
use Test::More;
use Time::HiRes qw(sleep time);

our @EXPORT = qw(has_extension add_views disable_extension_workers start_pooler server app serve stop becomes);

my $server =
	 PostgresServer->new(conf => has_extension() ? "shared_preload_libraries = 'ruststream, ruststream_derive'" : '')
  or plan skip_all => 'there is no PostgreSQL server';
my %running;    # the pids of running programs
my $pooler;

# Stop the programs even if a test dies.
END
{
	kill 'TERM', keys %running if $running{owner} && delete $running{owner} == $$;
}

$server->sql(
	'postgres',
	'CREATE ROLE app LOGIN',
	'CREATE SCHEMA app AUTHORIZATION app',
	'ALTER ROLE app SET search_path = app',
	'ALTER ROLE app SET client_min_messages = warning');
if (has_extension())
{
	$server->sql('postgres', 'CREATE EXTENSION ruststream');
	$server->sql('postgres', 'GRANT EXECUTE ON FUNCTION ruststream_internal.run_command() TO app');
}
else
{
	$server->sql('postgres', 'GRANT CREATE ON DATABASE postgres TO app');
	must('install', $server->url =~ s/postgres@/app@/r);
}

sub has_extension { return defined $ENV{TEMP_CONFIG}; }
sub server { return $server; }

# Tests begin without this extension, to show that queues do not need it.
sub add_views { return $server->sql('postgres', 'CREATE EXTENSION ruststream_derive'); }

# Leave no process for the workers inside the server, because they would take the tasks.
sub disable_extension_workers
{
	return unless has_extension();
	$server->sql('postgres', 'ALTER SYSTEM SET max_worker_processes = 0');
	$server->stop;
	$server->start;
	return;
}

# Start PgBouncer in transaction mode with this number of connections, and return its URL for the role app.
sub start_pooler
{
	my ($size) = @_;
	my $place = tempdir(CLEANUP => 1);

	open(my $ini, '>', "$place/ini") or die "$place/ini: $!";
	print $ini <<"INI";
[databases]
* = host=$server->{directory} user=app
[pgbouncer]
unix_socket_dir = $place
auth_type = any
pool_mode = transaction
default_pool_size = $size
INI
	close $ini;
	$pooler = IPC::Run::start([ '/usr/sbin/pgbouncer', '-q', "$place/ini" ]);
	appears("$place/.s.PGSQL.6432");
	return "postgres://app@/postgres?host=$place&port=6432";
}

END
{
	local $?;
	$pooler->kill_kill if $pooler;
}

# Execute statements as the role app, which owns its schema, and return their output.
sub app { return join "\n", $server->sql('dbname=postgres user=app', @_); }

# Start the program for "ROLE" or "ROLE?PARAMETER", and return it with the URL that it has printed.
sub serve
{
	my ($environment, $role, @arguments) = @_;
	my $parameter = $role =~ s/\?(.*)// ? "&$1" : '';
	my $child =
	  start($environment, 'serve', $server->url =~ s{postgres\@}{$role\@}r . $parameter, '--port', '0', @arguments);
	my $until = deadline();
	@running{ 'owner', $child->{pid} } = ($$, 1);
	while (time() < $until)
	{
		open(my $out, '<', "$child->{files}.out") or next;
		my $line = readline($out) // '';
		return ($child, $1) if $line =~ m{^(http://\S+/)\n};
		last if waitpid($child->{pid}, 1) == $child->{pid};
		sleep 0.02;
	}
	die 'no server: ', do { open(my $err, '<', "$child->{files}.err"); readline($err) }
	  // '', "\n";
}

# Stop it, and return its exit code.
sub stop
{
	my ($child) = @_;
	kill 'TERM', $child->{pid};
	delete $running{ $child->{pid} };
	return (finish($child))[0];
}

# Ask until the answer is the expected one, or until the deadline.
sub becomes
{
	my ($question, $expected, $what) = @_;
	my $until = deadline();
	my $answer = $question->();
	while (($answer // '') ne $expected && time() < $until)
	{
		sleep 0.05;
		$answer = $question->();
	}
	return is($answer, $expected, $what);
}

1;
