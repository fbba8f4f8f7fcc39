# The child processes of the Python worker.  These tests mostly wait, so they run beside those of python.pl.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(source_dir() . '/test/python/test_children.py');

done_testing();
