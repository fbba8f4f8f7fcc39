# pg_ruststream.django on both editions: the tests of examples/django and test/python/django_cases.py, and a worker that
# is killed.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $python = python_with(django_requirements(), 'tblib');
my @forked = forked_python($python, 'django');
my $node = new_node('django', preload => 'views', extension => 0, conf => 'max_prepared_transactions = 1');
my $directory = source_dir() . '/examples/django';

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN CREATEDB');
$node->safe_psql('postgres', "CREATE DATABASE $_ OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'")
  foreach qw(extension plain);
$node->safe_psql('extension', 'CREATE EXTENSION ruststream_derive CASCADE');

# Start Python in the project's directory.  Return the process and a reference to its output.
sub start
{
	my ($database, @arguments) = @_;
	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE TEMPLATE)} = ($node->host, $node->port, 'app', $database, $database);
	local $ENV{PYTHONPATH} = source_dir() . '/test/python';
	my $output = '';

	# A worker gets signals.
	my @python = (grep { $_ eq 'ruststream_worker' } @arguments) ? $python : @forked;

	# Django's tests copy a database, which must then have no session.
	$node->close_sessions;
	return IPC::Run::start([ @python, @arguments ], '<', \undef, '>&', \$output,
		init => sub { chdir $directory or die $! }), \$output;
}

sub succeeds
{
	my ($name, $process, $output) = @_;
	return ok($process->finish, $name) || diag($$output);
}

sub test_kills
{
	my ($edition) = @_;
	my $sql = sub { return $node->safe_psql($edition, $_[0], extra_params => [ '-U', 'app' ]) };
	my $manage = sub { return start($edition, 'manage.py', @_, '--settings=django_settings') };

	# The plain edition has no functions that follow a model, so it writes no invoices and no slug.
	my ($handlers, $invoices, $slug) = $edition eq 'extension' ? (2, 40, 'green-tea') : (1, 0, '');

	succeeds("$edition: migrate", $manage->('migrate'));

	# A prepared transaction holds the lock of the gate, which stops a handler between its write and its ack.
	$sql->(
		q{
		CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
		CREATE TRIGGER gate AFTER INSERT ON shop_invoice FOR EACH ROW WHEN (NEW.order_id = 10) EXECUTE FUNCTION gate();
		CREATE TRIGGER gate AFTER INSERT ON shop_message FOR EACH ROW WHEN (NEW.text LIKE '% 10') EXECUTE FUNCTION gate();
		BEGIN; SELECT pg_advisory_xact_lock(1); PREPARE TRANSACTION 'gate'});
	succeeds("$edition: enqueue", $manage->('shell', '-c', <<'PYTHON'));
from shop.tasks import Order, Product, confirm
tea = Product.objects.create(title="Green Tea", price=3)
for _ in range(40):
    confirm.enqueue(Order.objects.create(product=tea).pk)
PYTHON

	my $waits = q{FROM pg_stat_activity WHERE 0 = ANY (pg_blocking_pids(pid)) AND datname = current_database()};
	my $terminate = sub { $sql->("SELECT pg_terminate_backend(pid, 60000) $waits") };
	my $reach_gate = sub {
		wait_for(
			$node,
			"SELECT count(DISTINCT query) $waits",
			"$edition: the handlers have written $_[0]",
			$handlers, $edition);
	};

	my ($worker, $output) = $manage->('ruststream_worker', '--concurrency=4');
	$reach_gate->('in the first worker');
	$worker->signal('KILL');
	eval { $worker->finish };
	$terminate->();
	# Short leases would let the threads of a busy machine take over each other's tasks.  So end the long ones here.
	$sql->('UPDATE ruststream_tasks.task SET locked_until = now() WHERE locked_until > now()');
	($worker, $output) = $manage->('ruststream_worker', '--concurrency=4');
	$reach_gate->('after their worker was killed');
	$terminate->();
	$reach_gate->('after their sessions were terminated');
	$sql->(q{ROLLBACK PREPARED 'gate'});

	# An extra run has only one attempt, so it must not begin before the kills.
	$sql->(q{SELECT ruststream.run_now('shop.tasks.report')});

	wait_for(
		$node, q{
		SELECT (SELECT count(*) FROM ruststream_tasks.task WHERE outcome IS DISTINCT FROM 'completed'), (SELECT count(invoiced_at) FROM shop_order), (SELECT slug FROM shop_product),
			EXISTS (SELECT FROM shop_message WHERE text LIKE '% until %')},
		"$edition: tasks, changes and the schedule have run", "0|$invoices|$slug|t", $edition);
	wait_for($node, 'SELECT quantity FROM shop_sales', 'the derived table has followed', '40', $edition)
	  if $edition eq 'extension';
	$worker->signal('TERM');
	succeeds("$edition: the worker exits after SIGTERM", $worker, $output);
	is($sql->('SELECT count(*), count(DISTINCT order_id) FROM shop_invoice'),
		'40|40', "$edition: each order has one invoice")
	  if $invoices;
	is($sql->(q{SELECT count(*), count(DISTINCT text) FROM shop_message WHERE text LIKE 'Thank%'}),
		'40|40', "$edition: each task has one effect");
	is($sql->(q{SELECT count(attempted_at), max(cardinality(attempted_at)) > 2 FROM ruststream_tasks.task}),
		'40|t', "$edition: each task has a result");
	return;
}

# The other cases test only the Python code, or need the extension.
my %cases = (
	extension => [
		qw(--exclude-tag=plain django_cases django_option_cases django_rederive django_result_cases django_worker_cases)
	],
	plain => [qw(--exclude-tag=extension django_cases.Refusals django_immediate_cases django_result_cases)]);
foreach my $edition (sort keys %cases)
{
	if ($edition eq 'plain')
	{
		my $copy = PostgreSQL::Test::Utils::tempdir();
		system_or_bail('cp', '-R', "$directory/.", $copy);
		adapt_to_plain($copy);
		$directory = $copy;
	}
	succeeds("$edition: Django's tests pass in parallel",
		start($edition, qw(manage.py test --settings=django_settings --parallel=2), @{ $cases{$edition} }, 'shop'));
	test_kills($edition);
}

# A restored derived table is a copy.  Without our rows, only its triggers are restored.
$directory = source_dir() . '/examples/django';
my $dump = PostgreSQL::Test::Utils::tempdir() . '/dump.sql';
foreach my $case ([ 'restored', '--no-comments' ], [ 'bare', '--schema-only' ])
{
	my ($database, $option) = @$case;
	system_or_bail('pg_dump', $option, '--file', $dump, $node->connstr('extension'));
	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'");
	$node->safe_psql($database, slurp_file($dump));
}
my ($restored, $advice) = start('restored', qw(manage.py migrate));
ok(!$restored->finish, 'migrate does not confirm a restored derived table');
like($$advice, qr/SELECT ruststream.resume\('shop_sales'\)/, 'it names the statement');
my ($rederive, $refusal) = start('restored', qw(manage.py shell -c), <<'PYTHON');
from django.db import connection, migrations, models
from django.db.migrations.loader import MigrationLoader
from pg_ruststream.django import Rederive
migration = migrations.Migration("0003", "shop")
migration.operations = [Rederive(migrations.AlterField("order", "quantity", models.BigIntegerField()))]
with connection.schema_editor() as editor:
    migration.apply(MigrationLoader(connection).project_state(), editor)
PYTHON
$rederive->finish;
like($$refusal, qr/restored dump.*resume\('public.shop_sales'\)/, 'Rederive does not confirm it either');
$node->safe_psql('restored', q{SELECT ruststream.resume('shop_sales')});
is($node->safe_psql('restored', q{SELECT count(*) FROM ruststream.status WHERE state = 'copied'}),
	'0', 'it has started the other subscriptions');
my ($bare, $complaint) = start('bare', qw(manage.py migrate --fake));
ok(!$bare->finish, 'migrate fails if a derived table has lost its subscription');
like($$complaint, qr/shop_sales is broken/, 'it names that table');

done_testing();
