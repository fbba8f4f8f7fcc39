# The long run has most long cases of test/python on one edition.  Repeat them on the other; see conftest.py.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

# These cases need the packages of the long run, also if this file is selected by its name.
local $ENV{RUSTSTREAM_LONG} = 1;

run_pytest(glob(source_dir() . '/test/python/test_*.py'));

done_testing();
