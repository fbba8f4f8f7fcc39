# The ways to install the Node package, and its recipes for esbuild, hot reloading, NestJS and Next.js.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

run_node_tests('applications');

done_testing();
