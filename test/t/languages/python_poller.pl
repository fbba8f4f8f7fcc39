# The Python worker's poller, which serves the SQL handlers and schedules of the plain edition.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(source_dir() . '/test/python/test_poller.py');

done_testing();
