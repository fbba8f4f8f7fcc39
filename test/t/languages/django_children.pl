# The child processes of Django's worker, also with Sentry and OpenTelemetry.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(source_dir() . '/test/python/test_children_django.py');

done_testing();
