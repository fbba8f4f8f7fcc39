# The Python library, installed by pip, on both editions.  The tests are in test/python.
#
# Other files get the same virtual environment from PythonTest::python_with, with their further packages.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(grep { !/test_children/ } glob(source_dir() . '/test/python/test_*.py'));

done_testing();
