# The Node package with Drizzle, Kysely and Prisma.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use NodeTest;
use Test::More;

npm_install('test/node/libraries');
run_node_tests(qw(libraries/orms libraries/savepoints));

done_testing();
