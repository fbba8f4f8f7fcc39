# The quick tests of the Node package, in test/node.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests(qw(job enqueue worker-quick));

done_testing();
