# Some subscriptions of a role are broken.  Ten others of the same role must still deliver new
# tasks.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('trouble', conf => <<'CONF');
log_statement = none
ruststream.max_workers = 24
CONF
my @healthy = map { "healthy_$_" } 1 .. 10;
my %form = (healthy_1 => 'lease', healthy_2 => 'advisory_lock', leased => 'lease', keyed => 'advisory_lock');

sub as_app
{
	my ($sql) = @_;
	return $node->safe_psql('postgres', $sql, extra_params => [ '-U', 'app' ]);
}

sub publish
{
	my (@queues) = @_;
	return as_app(join '; ', map { "INSERT INTO $_ (payload) VALUES ('{}')" } @queues);
}

sub make
{
	my ($name) = @_;
	my $form = $form{$name} // 'row_lock';
	my $key = $form eq 'advisory_lock' ? ", lock_key => '$name-{id}'" : '';

	return as_app(<<"SQL");
SELECT ruststream.create_queue('$name', form => '$form'$key, retention => '0');
CREATE FUNCTION handle_$name(job $name) RETURNS void LANGUAGE sql AS
	\$\$ INSERT INTO public.done VALUES ('$name', job.id) \$\$;
SELECT ruststream.subscribe('$name', '$name', 'handle_$name', retry_delay => '10 ms');
SQL
}

# Check that each healthy subscription delivers a new task.
sub others_deliver
{
	my ($what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	publish(@healthy);
	return wait_for(
		$node,
		'SELECT ' . join(' AND ', map { "NOT EXISTS (SELECT FROM $_)" } @healthy),
		"$what: the other subscriptions deliver");
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app');
as_app('CREATE TABLE done (queue text, id bigint, UNIQUE (queue, id))');
make($_) foreach @healthy;
others_deliver('at first');

# --------------------------------------------------- broken subscriptions, in each form

# Each problem, with the statement that causes it and the one that fixes it.
my %trouble = (
	'a dropped handler' => [
		'DROP FUNCTION handle_%1$s',
		'CREATE FUNCTION handle_%1$s(job %1$s) RETURNS void'
		  . ' LANGUAGE sql AS $$ INSERT INTO public.done VALUES (\'%1$s\', job.id) $$'
	],
	'a dropped column' => [ 'ALTER TABLE %1$s RENAME attempt TO gone', 'ALTER TABLE %1$s RENAME gone TO attempt' ],
	'a revoked privilege' => [ 'REVOKE UPDATE ON %1$s FROM app', 'GRANT UPDATE ON %1$s TO app' ]);

foreach my $name ('locked', 'leased', 'keyed')
{
	make($name);
	foreach my $what (sort keys %trouble)
	{
		my ($break, $mend) = map { sprintf $_, $name } @{ $trouble{$what} };

		as_app($break);
		publish($name);
		wait_for(
			$node,
			"SELECT state = 'broken' FROM ruststream.status WHERE subscription = '$name'",
			"$name, $what: status shows the reason");
		others_deliver("$name, $what");
		as_app($mend);
		wait_for_empty($node, $name, "$name, $what: the subscription resumes after the fix");
	}
}

# ---------------------------------------------------------------------- locked tables

my $lock = $node->background_psql('postgres');
$lock->query_safe('BEGIN');
$lock->query_safe("INSERT INTO $_ (payload) VALUES ('{}'); LOCK TABLE $_") foreach ('locked', 'leased', 'keyed');
others_deliver('locked tables');

# Processes and views that read all subscriptions do not wait for a locked table.
is($node->safe_psql('postgres', "SET statement_timeout = '60 s'; SELECT count(*) FROM ruststream.status"),
	'13', 'status works while tables are locked');
as_app("SELECT ruststream.alter_subscription('healthy_3', workers => 2)");
as_app("SELECT ruststream.pause('healthy_4'), ruststream.resume('healthy_4')");
make('newcomer');
push @healthy, 'newcomer';
others_deliver('locked tables, and a changed registration');
$node->safe_psql('postgres',
		"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity"
	  . " WHERE backend_type IN ('ruststream supervisor', 'ruststream launcher')");
$node->safe_psql('postgres',
	"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity" . " WHERE backend_type = 'ruststream worker'");
others_deliver('locked tables, and all processes replaced');

$lock->query_safe('COMMIT');
$lock->quit;
wait_for_empty($node, $_, "$_: the subscription resumes when its table is unlocked")
  foreach ('locked', 'leased', 'keyed');

# ---------------------------------------------------------------- a full disk

# On a full disk, every task fails, and each failure is logged.  So the worker pauses after
# one failure.  The second handler itself does not fail, but its settlement does.
$node->safe_psql('postgres', <<'SQL');
CREATE FUNCTION no_space() RETURNS void LANGUAGE plpgsql AS
	$$ BEGIN RAISE 'no space left on device' USING ERRCODE = 'disk_full'; END $$;
CREATE FUNCTION no_space_for_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM no_space(); END $$;
SQL
foreach my $case (
	[
		'handler',
		'CREATE OR REPLACE FUNCTION handle_%1$s(job %1$s) RETURNS void LANGUAGE sql AS \'SELECT no_space()\'',
		'CREATE OR REPLACE FUNCTION handle_%1$s(job %1$s) RETURNS void LANGUAGE sql AS \'\''
	],
	[
		'settlement',
		'CREATE TRIGGER no_space BEFORE UPDATE OR DELETE ON %1$s FOR EACH ROW EXECUTE FUNCTION no_space_for_row()',
		'DROP TRIGGER no_space ON %1$s'
	])
{
	my ($what, $break, $mend) = @$case;
	my $name = "full_$what";

	make($name);
	as_app("SELECT ruststream.pause('$name'); INSERT INTO $name (payload) SELECT '{}' FROM generate_series(1, 1000)");
	as_app(sprintf $break, $name);
	as_app("SELECT ruststream.resume('$name')");
	wait_for(
		$node,
		"SELECT bool_or(state = 'skipping') FROM ruststream.stat_worker WHERE subscription = '$name'",
		"no space for a $what: the worker backs off");
	as_app(sprintf $mend, $name);
	wait_for_empty($node, $name, "no space for a $what: the subscription resumes when there is space");
	cmp_ok($node->safe_psql('postgres', "SELECT failed FROM ruststream.stat_subscription WHERE subscription = '$name'"),
		'<', 1000, "no space for a $what: fewer than 1,000 deliveries have failed");
}

$node->stop;
done_testing();
