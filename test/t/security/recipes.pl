# Our recipes and remedies call no function, operator or view that the owner of the database has planted.
# plain_move.pl and pg_cron.pl test their recipes in the same way.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'recipes',
	keep_sessions => 0,
	preload => 'views',
	extension => 0,
	conf => "ruststream.workers = off\nclient_min_messages = error");
sql_connects_to($node);
sql(<<'SQL');
CREATE ROLE reports LOGIN;
CREATE ROLE other LOGIN;
CREATE DATABASE shop OWNER reports;
CREATE DATABASE plain OWNER reports;
SQL
sql('CREATE EXTENSION ruststream_derive CASCADE; CREATE SCHEMA AUTHORIZATION other', database => 'shop');
$node->open_session('plain', 'reports')->do(slurp_file(plain_script()));

# Run a script, and return its errors.
sub errors_of
{
	my ($database, $script, $role) = @_;

	return ($node->psql($database, $script, extra_params => [ $role ? ('-U', $role) : () ]))[2];
}

# The role's schedule takes the name of another role's derived table.
sql(<<'SQL', database => 'shop', role => 'other');
CREATE TABLE item (id int PRIMARY KEY);
CREATE MATERIALIZED VIEW total AS TABLE item;
SELECT ruststream.derive('total');
SQL
sql(q{SELECT ruststream.schedule('other.total', '@daily', command => 'SELECT')}, database => 'shop', role => 'reports');

# --------------------------------------------------------------------- remedies

for my $database (qw(shop plain))
{
	my $owner = $node->open_session($database, 'reports');
	my $remedy = sub { ask($owner, "SELECT remedy FROM ruststream.why('$_[0]', 1)") };

	ask($owner, <<'SQL', plant_traps($database));
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe(q, ruststream.create_queue(q, f::ruststream.form), 'handle', workers => (q = 'unserved')::int)
FROM (VALUES ('delayed', 'lease'), ('ended', 'lease'), ('locked', 'row_lock'), ('hidden', 'row_lock'),
	('unserved', 'row_lock')) AS v (q, f);
SELECT ruststream.publish(q, '1') FROM unnest('{ended, locked, hidden, unserved}'::regclass[]) AS q;
SELECT ruststream.publish('delayed', '1', delay => '1 day'), ruststream.cancel('ended', 1);
ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY reading ON hidden FOR SELECT USING (true);
CREATE POLICY never ON hidden AS RESTRICTIVE FOR UPDATE USING (concat(payload) IS NULL);
SQL
	my $holder = $node->open_session($database, 'reports');
	ask($holder, 'BEGIN', 'SELECT FROM locked FOR UPDATE');
	$holder->{InactiveDestroy} = 1;

	my $show_path = q{SELECT pg_catalog.current_setting('search_path')};
	my $opening = $remedy->('hidden');
	is(sql("SET search_path = pg_catalog; BEGIN; $opening; $show_path", database => $database, role => 'reports'),
		'pg_catalog', "$database: the remedy for a policy keeps the session's search path");

	my %expected =
	  (delayed => qr/retry_now/, ended => qr/^UPDATE/, locked => qr/terminate/, hidden => qr/ALTER POLICY/);
	for my $queue (sort keys %expected)
	{
		my $statements = $remedy->($queue);

		like($statements, $expected{$queue}, "$database: the $queue task has a remedy");
		is(errors_of($database, "$statements; SELECT FROM $queue FOR UPDATE", 'reports'),
			'', '.. which uses no planted object');
	}
	is(errors_of($database, $remedy->('unserved') =~ s/= on/= off/r), '', 'nor does the remedy that starts the workers')
	  if $database eq 'shop';
}

# -------------------------------------------------- triggers of the examples

for my $example (qw(outbox two-jobs debounce reminder))
{
	like(
		slurp_file(source_dir() . "/examples/$example.sql"),
		qr/SECURITY DEFINER SET search_path = pg_catalog, pg_temp.*^REVOKE EXECUTE/ms,
		"the trigger of $example.sql has a safe path, and other roles cannot use it");
}

# Logical replication writes as a replica, with an empty search path.
for my $example (
	[ 'follow-by-trigger', 'comment VALUES (7, 70)', q{changed_posts WHERE payload = '70'} ],
	[ 'outbox', 'orders (total) VALUES (70)', q{outbox WHERE payload -> 'total' = '70'} ],
	[ 'two-jobs', 'orders VALUES (700)', 'order_mail WHERE payload = 700' ],
	[ 'debounce', 'line VALUES (70, 1)', q{changed_invoice WHERE payload = '70'} ])
{
	my ($name, $insert, $result) = @$example;
	my $script = slurp_file(source_dir() . "/examples/$name.sql") =~ s/^--\s+(ALTER TABLE .*?;).*/$1/msr;

	like(sql(<<"SQL"), qr/^found 1\z/m, "the advice of $name.sql makes its trigger fire on a replica");
BEGIN;
CREATE EXTENSION ruststream;
$script
SET session_replication_role = replica;
SET search_path = '';
INSERT INTO public.$insert;
SELECT 'found ' || count(*) FROM public.$result;
ROLLBACK;
SQL
}

# ------------------------------------------------- stopping all work of a role

my ($recipe) =
  slurp_file(source_dir() . '/docs/operations/privileges.md') =~ /^## Stopping all work.*?<<'SQL'\n(.*?)^SQL$/ms;
my $session = $node->open_session('shop', 'reports');
$session->{InactiveDestroy} = 1;

is(errors_of('shop', $recipe), '', 'the recipe that stops a role uses no planted object, and no ambiguous name');
is(sql(<<'SQL', database => 'shop'), "other|f\nreports|t\n0", '.. and stops all work of that role alone');
SET search_path = pg_catalog;
SELECT DISTINCT owner, paused FROM ruststream_internal.visible_subscription ORDER BY 1;
SELECT count(*) FROM pg_stat_activity WHERE usename = 'reports';
SQL

done_testing();
