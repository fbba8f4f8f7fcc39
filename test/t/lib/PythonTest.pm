# Run Python's tests in the shared virtual environment.
package PythonTest;

use strict;
use warnings;

use Exporter 'import';
use File::Basename qw(dirname);
use FindBin ();
use IPC::Open2 qw(open2);
use IPC::Run ();
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;
use lib dirname(__FILE__) . '/../../python';
use Virtualenv qw(shared_python);

our @EXPORT = qw(adapt_to_plain django_requirements forked_python python_with run_pytest);

sub django_requirements { return 'django>=6.1,<7'; }

# Return the path of the shared Python with these further requirements of pip, and change to its directory.
sub python_with
{
	my $python = shared_python(@_);

	# Python would import the extension's ruststream.so from the source tree.
	chdir dirname(dirname($python)) or die $!;
	return $python;
}

# The input of each server of prefork.py, by its pid.  Closing it ends the server.
my %fork_servers;

END
{
	local $?;
	close $_ for values %fork_servers;
	waitpid($_, 0) for keys %fork_servers;
}

# Return a command that replaces $python, and need not import psycopg or these further groups of libraries.  It passes
# no signals on; see test/python/prefork.py.
sub forked_python
{
	my ($python, @groups) = @_;
	my $program = source_dir() . '/test/python/prefork.py';

	# PostgreSQL would inherit a pipe of IPC::Run, and keep it open.
	my $pid = open2(my $output, my $input, $python, $program, 'serve', 'psycopg', @groups);
	$fork_servers{$pid} = $input;
	chomp(my $path = <$output> // die "prefork.py has not started\n");
	return $python, '-S', $program, 'run', $path;
}

# Return the markers that choose the tests.  The long run has all tests that the main run does not have, except for
# those of python_editions.pl.
sub selection
{
	return 'other_edition' if $FindBin::Script eq 'python_editions.pl';
	return 'not long' unless long_run();

	my ($main_tests) = run_command([ source_dir() . '/test/select', 'main' ]);
	return $main_tests =~ /^tap \Q$FindBin::Script\E$/m ? 'long and not other_edition' : 'not other_edition';
}

# Run files of test/python, and report each of their tests.  Only the files that use views get ruststream_derive, so
# the others show that tasks and the examples of their guides do not need it.
sub run_pytest
{
	my $uses_views = qr/test_(?:alembic|embeddings|extension|functions|hostile|pending|worker)\.py\z/;

	run_on_new_server(0, grep { !/$uses_views/ } @_);
	run_on_new_server(1, grep { /$uses_views/ } @_);
	return;
}

sub run_on_new_server
{
	my ($has_views, @files) = @_;
	return unless @files;

	my @integrations = (
		'sqlalchemy[asyncio]>=2.1,<3', 'alembic>=1.21,<2',
		'asyncpg', 'fastapi',
		'httpx', 'opentelemetry-sdk<2',
		'sentry-sdk<4', 'watchfiles<2',
		'requests-hardened>=1.3,<2', 'standardwebhooks>=1,<2');
	my $python = python_with(long_run() ? (@integrations, django_requirements()) : ());
	# Without a slot for a WAL sender, no commit would wait for the absent standby of test_slow.py.
	my $conf = "wal_level = replica\nmax_wal_senders = 1";
	# Only with an lc_messages other than C, the server then translates its messages.
	local $ENV{LANGUAGE} = 'de';
	my $node = $has_views ? new_node('python_views', views => 1) : new_node('python', extension => 0, conf => $conf);
	delete $ENV{LANGUAGE};
	local $ENV{RUSTSTREAM_TEST_EXTENSION} = $has_views ? 'ruststream_derive' : 'ruststream';
	local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);

	# Another file installs pytest-django, which has fixtures with the names of ours.
	local $ENV{PYTEST_DISABLE_PLUGIN_AUTOLOAD} = 1;

	my $passed = IPC::Run::run([ $python, qw(-m pytest -v --tb=short -p no:cacheprovider -m), selection(), @files ],
		'<', \undef, '>&', \my $output);

	while ($output =~ /^\S*?(test_\w+\.py::\S+) ([A-Z]+)/mg)
	{
		my ($name, $result) = ($1, $2);
		is($result, 'PASSED', $name);
	}
	# The results are above, so begin with the causes.
	ok($passed, 'pytest succeeds') or diag($output =~ s/\A.*?^(?==+ (?:ERRORS|FAILURES) =+$)//msr);
	return;
}

# Remove the parts that need the extension from a copy of examples/django, as its comments say.
sub adapt_to_plain
{
	my ($project) = @_;

	unlink "$project/shop/migrations/0002_sales.py" or die $!;
	system_or_bail('sed', '-i', '/^@pg_ruststream[.]django[.]/d', "$project/shop/tasks.py");
	return;
}

1;
