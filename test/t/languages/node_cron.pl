# The crons of the Node package.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests('cron');

done_testing();
