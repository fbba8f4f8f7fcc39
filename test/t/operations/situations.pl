# The states of both editions in staged outages.  The tests restart their server, so they have their own.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(source_dir() . '/test/python/test_situations.py');

done_testing();
