# The databases of a Django project: a project that needs the extension, its test databases, and deployments that run
# migrate twice at the same time through PgBouncer.  The project is examples/django.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use Pooler;
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $python = python_with(django_requirements(), 'tblib', 'pytest-django>=4.14,<5');
my @forked = forked_python($python, 'django');
my $node = new_node(
	'databases',
	preload => 'views',
	extension => 0,
	conf => 'max_prepared_transactions = 1',
	init => { extra => ['--encoding=UTF8'] });
my $project = PostgreSQL::Test::Utils::tempdir();

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN CREATEDB');
$node->safe_psql('postgres', "CREATE DATABASE $_ OWNER app") foreach qw(shop super extension plain);
system_or_bail('cp', '-R', source_dir() . '/examples/django/.', $project);
system_or_bail('cp', source_dir() . '/test/python/django_quiet_cases.py', $project);
append_to_file("$project/settings.py", <<'PYTHON');
RUSTSTREAM_EXTENSION = "NEEDS" in os.environ
DATABASES["default"]["TEST"] = {"TEMPLATE": os.environ.get("TEMPLATE")}
PYTHON

local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);

# Start Python in the project, with these further variables.  Return the process and a reference to its output.
sub start
{
	my ($variables, @arguments) = @_;
	local %ENV = (%ENV, PGUSER => 'app', PGDATABASE => 'shop', DJANGO_SETTINGS_MODULE => 'settings', %$variables);
	my $output = '';

	# A worker gets signals.
	my @python = (grep { $_ eq 'ruststream_worker' } @arguments) ? $python : @forked;

	# Django's tests copy a database, which must then have no session.
	$node->close_sessions;
	return IPC::Run::start([ @python, @arguments ], '<', \undef, '>&', \$output,
		init => sub { chdir $project or die $! }), \$output;
}

sub succeeds
{
	my ($name, $process, $output) = @_;
	return ok($process->finish, $name) || diag($$output);
}

# Check that a command fails, and run the command in its error.
sub follow_advice
{
	my ($name, $expected, $process, $output) = @_;
	ok(!$process->finish, "$name fails");
	like($$output, qr/^CommandError: The application needs the extension.*$expected/ms, "$name says why");
	my ($command) = $$output =~ /^  (psql .*)$/m;
	is(system('sh', '-c', ($command // 'false') . ' >/dev/null'), 0, "$name names a command that works");
	return;
}

my @test = qw(manage.py test --noinput shop django_quiet_cases);
my $test_databases = q{SELECT count(*) FROM pg_database WHERE datname LIKE 'test\_%'};

# A migration has a Derive, so the project needs the extension without a setting.
succeeds('a superuser runs the tests', start({ PGUSER => $node->safe_psql('postgres', 'SELECT user') }, @test));

follow_advice('test --keepdb', qr/role "app" may not.* -d test_shop /s, start({}, @test, '--keepdb'));
succeeds("test --keepdb --parallel, $_ run", start({}, @test, qw(--keepdb --parallel=2))) foreach qw(first second);

follow_advice('test with template0', qr/use template_ruststream as/, start({ TEMPLATE => 'template0' }, @test));
succeeds('test with the new template',
	start({ TEMPLATE => 'template_ruststream' }, qw(manage.py test --noinput shop.tests.RolledBack)));

follow_advice('test', qr/ -d template1 /, start({}, @test));
is($node->safe_psql('postgres', $test_databases . q{ AND datname = 'test_shop'}),
	'0', 'the failed run leaves no database');
succeeds('test --parallel', start({}, @test, '--parallel=2'));
succeeds('pytest-django', start({}, qw(-m pytest --tb=short -p no:cacheprovider shop/tests.py django_quiet_cases.py)));
is($node->safe_psql('postgres', $test_databases), '0', 'the test databases were dropped');

# These migrations have no Derive, but on_change needs the second extension too.
$node->safe_psql('extension', 'CREATE EXTENSION ruststream');
follow_advice(
	'migrate',
	qr/ruststream_derive, but.* -d extension /s,
	start({ PGDATABASE => 'extension' }, qw(manage.py migrate shop zero)));

# Let two calls of migrate wait for the lock of apply, and then release them together.  Return the calls.
sub start_twice
{
	my ($variables, @arguments) = @_;
	my $database = $variables->{PGDATABASE};

	$node->safe_psql($database,
		q{BEGIN; SELECT pg_advisory_xact_lock(hashtext('ruststream_tasks.task')); PREPARE TRANSACTION 'gate'});
	my @calls = map { [ start($variables, qw(manage.py migrate), @arguments) ] } 1 .. 2;
	wait_until($node,
		q{SELECT count(*) FROM pg_stat_activity WHERE 0 = ANY (pg_blocking_pids(pid)) AND wait_event = 'advisory'},
		'2');
	$node->safe_psql($database, q{ROLLBACK PREPARED 'gate'});
	return @calls;
}

sub migrate_twice
{
	my ($name, @arguments) = @_;
	succeeds("$name: both calls of migrate succeed", @$_) foreach start_twice(@arguments);
	return;
}

my $pooler = start_pooler($node, 3);

# Deploy twice at the same time, enqueue and work, all through the pooler.
sub test_pooler
{
	my ($edition) = @_;
	my $variables = { PGHOST => $pooler, PGPORT => 6432, PGDATABASE => $edition };
	my $sql = sub { return $node->safe_psql($edition, $_[0], extra_params => [ '-U', 'app' ]) };

	migrate_twice("$edition, installing", $variables, qw(shop zero));
	# Django lets both calls apply the same migration, so the slower one fails.
	my @calls = start_twice($variables);
	ok(scalar(grep { $_->[0]->finish } @calls), "$edition: one of two calls applies the migrations")
	  or diag(map { ${ $_->[1] } } @calls);
	my $definitions = $sql->('SELECT ruststream.definitions() ORDER BY 1');
	$sql->(q{SELECT ruststream.unschedule('shop.tasks.report')});
	$sql->(q{SELECT ruststream.unsubscribe('shop.tasks.bill')}) if $edition eq 'extension';
	migrate_twice("$edition, defining", $variables);
	is($sql->('SELECT ruststream.definitions() ORDER BY 1'), $definitions,
		"$edition: they define the same as one call");

	my ($worker, $output) = start($variables, qw(manage.py ruststream_worker --concurrency=4));
	succeeds("$edition: enqueue", start($variables, qw(manage.py shell -c), <<'PYTHON'));
from shop.tasks import Order, Product, confirm
tea = Product.objects.create(title="Green Tea", price=3)
for _ in range(30):
    confirm.enqueue(Order.objects.create(product=tea).pk)
PYTHON
	migrate_twice("$edition, beside a worker", $variables);
	wait_for(
		$node, q{
		SELECT (SELECT count(*) FROM shop_invoice), (SELECT count(*) FROM shop_message WHERE text LIKE 'Thank%'), (SELECT slug FROM shop_product)},
		"$edition: each task has one effect", $edition eq 'extension' ? '30|30|green-tea' : '0|30|', $edition);
	wait_for($node, 'SELECT quantity FROM shop_sales', 'workers serve a database that is not for tests', '30', $edition)
	  if $edition eq 'extension';
	$worker->signal('TERM');
	succeeds("$edition: the worker exits", $worker, $output);
	unlike($$output, qr/error|cannot/i, "$edition: the worker reports no error");
	return;
}

test_pooler('extension');
adapt_to_plain($project);
test_pooler('plain');

# Without a Derive, only the setting asks for the extension.
my $has_extension = q{SELECT count(*) FROM pg_extension WHERE extname ~ '^ruststream'};
is($node->safe_psql('plain', $has_extension), '0', 'a project that does not need the extension gets the plain edition');
my ($migrate, $refusal) = start({ PGDATABASE => 'plain', NEEDS => 1 }, qw(manage.py migrate));
ok(!$migrate->finish, 'migrate on the plain edition fails');
like($$refusal, qr/^CommandError: .*has the plain SQL edition.*Move to the extension/m, '.. and points to the guide');
my @psql = ('env', '-C', $project, qw(psql -Xq -v ON_ERROR_STOP=1 -U app), $node->connstr('plain'));
system_or_bail(@psql, '-f', source_dir() . '/examples/move-to-extension.sql');
$node->safe_psql('plain', 'CREATE EXTENSION ruststream');
system_or_bail(@psql, qw(-1 -f restore-plain.sql));
succeeds('migrate after the move', start({ PGDATABASE => 'plain', NEEDS => 1 }, qw(manage.py migrate)));
$node->safe_psql('template1', 'DROP EXTENSION ruststream_derive');
succeeds('a project with only tasks is tested without ruststream_derive',
	start({ NEEDS => 1 }, qw(manage.py test --noinput --exclude-tag=extension shop)));
succeeds('.. and flushed', start({ PGDATABASE => 'plain' }, qw(manage.py flush --noinput)));

migrate_twice('a superuser',
	{ PGDATABASE => 'super', PGUSER => $node->safe_psql('postgres', 'SELECT user'), NEEDS => 1 },
	qw(shop zero));
is($node->safe_psql('super', $has_extension), '1', 'migrate creates only the needed extension if the role may');

done_testing();
