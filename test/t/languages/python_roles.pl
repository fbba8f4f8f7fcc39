# Restricted roles: prepared schemas, the grants of the guides, and workers with too few privileges.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(source_dir() . '/test/python/test_roles.py');

done_testing();
