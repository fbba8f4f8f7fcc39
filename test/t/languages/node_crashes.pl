# Tasks that crash the process of the Node package's worker.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests('crashes');

done_testing();
