# The handlers of the Node package: their failures, slots and payloads.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests(qw(handlers));

done_testing();
