# The connections and signals of the Node worker, and the facts that the package's build repeats.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests(qw(connections signals package));

done_testing();
