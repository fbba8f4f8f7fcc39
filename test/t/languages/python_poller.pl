# The Python worker's polls: SQL handlers, schedules and rests in the plain edition, --drain, and a silent server.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(map { source_dir() . "/test/python/test_$_.py" } qw(drain poller resting silence));

done_testing();
