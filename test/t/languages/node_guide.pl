# The guide for Node.js, with the package of a checkout.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests('guide');

done_testing();
