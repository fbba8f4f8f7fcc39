# The Python worker on a slow server.  These tests wait for over a minute, so they run in parallel with the others.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(source_dir() . '/test/python/test_slow.py');

done_testing();
