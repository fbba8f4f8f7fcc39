# The Node package's deployments.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests('apply');

done_testing();
