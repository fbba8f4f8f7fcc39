# The first steps of docs/python/django.md, in an empty project and an empty database.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $python = python_with(django_requirements());
my $node = new_node('django_first_steps', extension => 0);
my $project = PostgreSQL::Test::Utils::tempdir();
my ($setting, $task) = slurp_file(source_dir() . '/docs/python/django.md') =~ /^```python\n(.*?)^```$/msg;
my @manage = ($python, "$project/manage.py");

$node->safe_psql('postgres',
	"CREATE ROLE app LOGIN; CREATE DATABASE empty OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'");
local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);

command_ok([ $python, qw(-m django startproject mysite), $project ], 'an empty project');
append_to_file("$project/mysite/settings.py", <<"PYTHON");
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "empty", "USER": "app"}}
$setting
PYTHON
append_to_file("$project/mysite/tasks.py", $task);
command_ok([ @manage, 'migrate' ], 'the first command');
command_ok([ @manage, qw(shell -c), 'from mysite.tasks import sign_up; sign_up.enqueue("ada")' ], 'the first task');
is($node->safe_psql('empty', 'SELECT count(*) FROM auth_user'), '0', 'the task waits for a worker');

my $worker = IPC::Run::start([ @manage, 'ruststream_worker' ], '<', \undef);
wait_for($node, 'SELECT username FROM auth_user', 'the second command runs the task', 'ada', 'empty');
$worker->signal('TERM');
ok($worker->finish, 'its worker exits');

done_testing();
