# examples/django runs without PostgreSQL and without a worker, with the settings that docs/python/django.md shows.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $python = python_with(django_requirements());
my $project = PostgreSQL::Test::Utils::tempdir();
my ($settings) =
  grep { /RUSTSTREAM_IMMEDIATE/ } slurp_file(source_dir() . '/docs/python/django.md') =~ /^```python\n(.*?)^```$/msg;

system_or_bail(
	'cp', '-R',
	source_dir() . '/examples/django/.',
	source_dir() . '/test/python/django_immediate_cases.py', $project);
append_to_file("$project/settings.py", $settings);
command_ok([ $python, "$project/manage.py", qw(test --exclude-tag=extension shop django_immediate_cases) ],
	'the migrations and tests pass on SQLite');

done_testing();
