# The child processes of Django's worker, also with Sentry and OpenTelemetry, and the retries after a write.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

run_pytest(map { source_dir() . "/test/python/$_" } qw(test_children_django.py test_django_writes.py));

done_testing();
