# The memory of the Node package over 200,000 tasks.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests(qw(memory));

done_testing();
