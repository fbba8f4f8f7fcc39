# The deferred statements of the Node package, and their shared commits.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests(qw(deferred));

done_testing();
