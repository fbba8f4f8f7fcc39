# The slowest files of test/python.  They run beside python.pl, which would otherwise come close to its time limit.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(glob(source_dir() . '/test/python/test_{debounce,process,schedules}.py'));

done_testing();
