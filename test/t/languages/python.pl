# The Python library, installed by pip, on both editions.  The tests are in test/python.
#
# Other files get the same virtual environment from PythonTest::python_with, with their further packages.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PythonTest;
use RuststreamTest;
use Test::More;

my @integrations = (
	'sqlalchemy[asyncio]>=2,<3', 'alembic>=1.13,<2', 'asyncpg', 'fastapi',
	'httpx', 'opentelemetry-sdk<2', 'sentry-sdk<4');
my $python = python_with(long_run() ? @integrations : ());
my $node = new_node('python', extension => 0);
local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);

# Another file installs pytest-django, which has fixtures with the names of ours.
local $ENV{PYTEST_DISABLE_PLUGIN_AUTOLOAD} = 1;

# The long run does not repeat the tests of the short one.
my @selection = ('-m', long_run() ? 'long' : 'not long');
my $passed = IPC::Run::run(
	[
		$python, qw(-m pytest -v --tb=short -p no:cacheprovider),
		@selection, glob(source_dir() . '/test/python/test_*.py')
	],
	'<',
	\undef,
	'>&',
	\my $output);

while ($output =~ /^\S*?(test_\w+\.py::\S+) ([A-Z]+)/mg)
{
	my ($name, $result) = ($1, $2);
	is($result, 'PASSED', $name);
}
ok($passed, 'pytest succeeds') or diag($output);

done_testing();
