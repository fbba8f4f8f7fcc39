# The Python library, installed by pip, on both editions.  The tests are in test/python.
# Most long cases run on one edition here, and on the other in python_editions.pl.
#
# Other files get the same virtual environment from PythonTest::python_with, with their further packages.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $elsewhere = join '|', qw(causes children debounce django_writes drain poller process resets resting roles schedules
  silence situations slow updates);
run_pytest(grep { !/test_(?:$elsewhere)/ } glob(source_dir() . '/test/python/test_*.py'));

if (long_run())
{
	my $python =
	  python_with('mypy>=2.5,<2.6', 'types-psutil>=7,<8', 'sqlalchemy>=2.1,<3', 'alembic>=1.21,<2', 'asgiref>=3,<4');
	my @mypy = ($python, qw(-m mypy --cache-dir /dev/null pg_ruststream ../../test/python/typed_calls.py));
	my ($output, $errors) = run_command([ 'env', '-C', source_dir() . '/src/python', @mypy ]);

	like($output, qr/^Success/m, 'mypy accepts the package, and refuses wrong arguments') or diag($errors);
}

done_testing();
