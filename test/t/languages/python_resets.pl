# No task of Python sees the session state of an earlier one: with psycopg, SQLAlchemy and Django, and behind PgBouncer.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(glob(source_dir() . '/test/python/test_resets*.py'));

done_testing();
