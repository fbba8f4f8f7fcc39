# Functions for the tests of the command line: a directory, a database, and programs that run in it.
package ClientTest;
use strict;
use warnings;

use Carp qw(confess);
use Exporter 'import';
use File::Basename qw(dirname);
use File::Temp qw(tempdir);
use IO::Handle;
use POSIX qw(WNOHANG);
use Time::HiRes qw(time);

use Poll;
use Sqlite;

our @EXPORT =
  qw(new_database run must start allowed finish has_ended deadline eventually patiently said appears sql refuses wait_for url program documented long_run overview on_each_engine store_program);

my $directory = tempdir('ruststream-client.XXXXXX', TMPDIR => 1, CLEANUP => 1);
my $program = $ENV{RUSTSTREAM} // dirname(__FILE__) . '/../../../src/client/build/ruststream';
my $database = "$directory/queue.db";

# The programs that the test has subscribed.  A test of --allow-exec clears the flag, and passes that option itself.
my %subscribed;
our $allows_programs = 1;

# A test that dies must not leave workers behind.  %running maps each worker's pid to its parent's pid.
my %running;

END
{
	local $?;
	kill 'KILL', grep { $running{$_} == $$ && waitpid($_, WNOHANG) == 0 } keys %running;
}

# Return the path of the command line, or of one of the C programs beside it.
sub program { return @_ ? dirname($program) . "/$_[0]" : $program; }
# Return true in "script/test long" and "script/test release".
sub long_run { return $ENV{RUSTSTREAM_LONG}; }
sub url { return "sqlite:$database"; }

# Create a queue in each form, and a table for the handlers' writes.
sub new_database
{
	unlink map { "$database$_" } '', '-wal', '-shm', '-journal', '-ruststream', '-ruststream-started', '-go';
	sql(    'PRAGMA journal_mode = wal; '
		  . 'CREATE TABLE leased (id INTEGER PRIMARY KEY, payload TEXT, attempt INTEGER, retry_after TEXT, locked_until TEXT);'
		  . 'CREATE TABLE keyed (id INTEGER PRIMARY KEY, payload TEXT, attempt INTEGER);'
		  . 'CREATE TABLE effect (number INTEGER PRIMARY KEY, id INTEGER, attempt INTEGER)');
	must('install', url());
	must(
		'attach', url(), 'leased',
		qw(--delete-finished --id id --payload payload --attempt attempt --retry-after retry_after
		  --locked-until locked_until --create-index));
	must('attach', url(), 'keyed',
		qw(--id id --payload payload --attempt attempt --lock-key key-{id} --delete-finished));
	return;
}

# Call a function as a subtest for SQLite and for MySQL or MariaDB.  It gets the URL, a function that runs SQL, and the server if there is one.
sub on_each_engine(&)
{
	my ($test) = @_;

	require MysqlServer;
	for my $name (qw(sqlite mysql))
	{
		Test::More::subtest(
			$name => sub {
				Test::More::plan(skip_all => "this build does not support $name") if must('--version') !~ /\b$name\b/;
				Test::More::plan(skip_all => MysqlServer::missing()) if $name eq 'mysql' && MysqlServer::missing();
				# With a binary log, which MySQL has by default, the server refuses some defaults.
				my $server = $name eq 'mysql' ? MysqlServer->new(log_bin => 'binlog', binlog_format => 'ROW') : undef;

				must('install', $server ? $server->url : (url() . '?mode=rwc', '--wal'));
				$test->($server ? ($server->url, sub { $server->sql(@_) }, $server) : (url(), \&sql));
			});
	}
	return;
}

# Store a program on MySQL as an earlier version did, so that subscribe accepts it on a queue with row locks.
sub store_program
{
	my ($sql, $name, $queue, $command) = @_;
	my $text = "CONVERT(X'" . unpack('H*', $command) . "' USING utf8mb4)";

	$sql->( "INSERT INTO ruststream_subscription (name, queue, program) VALUES ('$name', '$queue', $text)"
		  . " ON DUPLICATE KEY UPDATE handler = NULL, transactional = NULL, program = $text");
	return;
}

# Run ruststream until it ends.  Return (exit code or -signal, standard output, standard error).
sub run
{
	return finish(start({}, @_));
}

# The same, but die if it fails.  Return its standard output.
sub must
{
	my ($code, $out, $err) = run(@_);
	die "@_: $err" if $code != 0;
	return $out;
}

# Return the options of "work" that allow these programs, and all that the test has subscribed so far.
sub allowed
{
	$subscribed{$_} = 1 for @_;
	return map { ('--allow-exec', $_) } sort keys %subscribed;
}

# Start ruststream with the given environment variables.  "work" also gets the options of allowed().
sub start
{
	my ($environment, @arguments) = @_;
	my $command = $arguments[0] // '';

	allowed(map { $arguments[ $_ + 1 ] } grep { $arguments[$_] eq '--exec' } 0 .. $#arguments - 1)
	  if $command eq 'subscribe';
	splice(@arguments, 1, 0, allowed()) if $command eq 'work' && $allows_programs;

	my $files = "$directory/" . time() . '-' . int(rand 1e9);
	my $pid = fork() // die "fork: $!";

	if ($pid == 0)
	{
		@ENV{ keys %$environment } = values %$environment;
		open(STDOUT, '>', "$files.out") or die;
		open(STDERR, '>', "$files.err") or die;
		exec {$program} $program, @arguments or die "$program: $!";
	}
	$running{$pid} = $$;
	return { pid => $pid, files => $files };
}

sub finish
{
	my ($child) = @_;
	waitpid($child->{pid}, 0);
	delete $running{ $child->{pid} };
	my $code = $? & 127 ? -($? & 127) : $? >> 8;
	return ($code, map { contents("$child->{files}.$_") } qw(out err));
}

# Return true if a process of start has ended, so that finish does not wait.
sub has_ended
{
	my ($child) = @_;
	return contents("/proc/$child->{pid}/stat") =~ /\) Z /;
}

# Return the time at which a wait that begins now fails.
sub deadline { return time() + ($ENV{PG_TEST_TIMEOUT_DEFAULT} // 120); }

# Poll until a function returns true, and then return true.  Die at the deadline.  So a wait for a setup needs no check,
# and ok(WAIT, NAME) is only for a promise.
sub eventually(&)
{
	my ($condition) = @_;

	poll($condition, deadline()) or confess 'the wait has timed out';
	return 1;
}

# Call a function whose waits may last five times as long, because they are for thousands of deliveries.
sub patiently(&)
{
	my ($body) = @_;
	local $ENV{PG_TEST_TIMEOUT_DEFAULT} = 5 * (deadline() - time());
	return $body->();
}

# Wait until a child's standard error matches a pattern.
sub said
{
	my ($child, $pattern) = @_;
	return eventually { contents("$child->{files}.err") =~ $pattern };
}

# Wait until a file exists.
sub appears
{
	my ($file) = @_;
	return eventually { -e $file };
}

# Return the overview of a new "ruststream serve", as JSON.
sub overview
{
	my ($url) = @_;
	my $child = start({}, 'serve', $url, '--port', 0);
	my $place;

	require HTTP::Tiny;
	eventually { ($place) = contents("$child->{files}.out") =~ /^(http\S+)\n/; $place || has_ended($child) };
	confess 'serve has ended: ', join(' ', finish($child)) if !$place;
	my $answer = HTTP::Tiny->new(no_proxy => '127.0.0.1')->get("${place}api/overview");
	kill 'TERM', $child->{pid};
	finish($child);
	return $answer->{content};
}

sub contents
{
	my ($file) = @_;
	open(my $in, '<', $file) or return '';
	local $/;
	return <$in> // '';
}

# Return the result rows from the sqlite3 shell, joined.
sub sql { return Sqlite::sql($database, $_[0]); }

# Return true if a statement violates a constraint.
sub refuses
{
	return !eval { sql($_[0]); 1 } && $@ =~ /constraint failed/;
}

# Wait until a query returns the expected result.
sub wait_for
{
	my ($text, $wanted) = @_;
	return eventually { sql($text) eq $wanted };
}

# Return the part of a page in docs/ that the pattern captures.
sub documented
{
	my ($page, $pattern) = @_;
	open(my $in, '<', dirname(__FILE__) . "/../../../docs/$page") or die "docs/$page: $!";
	return (join('', <$in>) =~ $pattern)[0] // die "docs/$page does not match $pattern";
}

1;
