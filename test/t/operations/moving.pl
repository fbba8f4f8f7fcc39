# Run the commands of docs/operations/production.md for a move by dump and by logical replication, with both editions.
# pg_upgrade.pl tests the third way.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my ($stop, $restore, $replicate, $end_replication, $refresh, $resume) =
  (slurp_file(source_dir() . '/docs/operations/production.md') =~ /^## Moving a database\n(.*?)^## /ms)[0] =~
  /^```sh\n(.*?)^```$/msg;
my ($stop_role) =
  slurp_file(source_dir() . '/docs/operations/privileges.md') =~ /^## Stopping all work.*?^```sh\n(.*?)^```$/ms;

# With other options for initdb, the new server gets its own system identifier.
my $conf = "wal_level = logical\nmax_wal_senders = 10\nwal_retrieve_retry_interval = 50\nclient_min_messages = warning";
my %node = (
	old => new_node('old', preload => 'views', extension => 0, conf => $conf),
	new => new_node('new', preload => 'views', extension => 0, conf => $conf, init => { extra => ['--no-clean'] }));
my ($old, $new) = @node{qw(old new)};
my $directory = PostgreSQL::Test::Utils::tempdir();

$_->safe_psql('postgres', <<'SQL') for $old, $new;
SELECT 'CREATE ROLE postgres LOGIN SUPERUSER' WHERE to_regrole('postgres') IS NULL \gexec
CREATE ROLE app LOGIN;
SQL

sub as_app { return $_[0]->safe_psql('shop', $_[1], extra_params => [qw(-U app)]); }

# Run the page's commands.  Return their errors and warnings.
sub shell
{
	my ($commands) = @_;

	local $ENV{PGHOST} = $old->host;
	$commands =~ s/-h (old|new)/'-p ' . $node{$1}->port/ge;
	$commands =~ s/host=old/'host=' . $old->host . ' port=' . $old->port/e;
	IPC::Run::run([ 'env', '-C', $directory, 'sh', '-ec', $commands ], \undef, \my $output, \my $errors);
	return $errors;
}

# Publish a task that succeeds and one that fails, and wait until all tasks have finished.
sub deliver
{
	my ($node, $edition) = @_;
	my $is_done = 'SELECT bool_and(outcome IS NOT NULL) FROM job';

	as_app($node, q{SELECT ruststream.publish('job', '1'), ruststream.publish('job', '0')});
	as_app($node, q{CALL ruststream.drain('job')}) if $edition eq 'plain';
	return wait_until($node, $is_done, 't', 'shop');
}

sub create_shop
{
	my ($edition) = @_;

	$old->safe_psql('postgres', <<'SQL');
DROP DATABASE IF EXISTS shop WITH (FORCE);
CREATE DATABASE shop OWNER app;
ALTER SYSTEM RESET ruststream.workers;
SELECT pg_reload_conf();
SQL
	if ($edition eq 'plain') { $old->open_session('shop', 'app')->do(slurp_file(plain_script())) }
	else { $old->safe_psql('shop', 'CREATE EXTENSION ruststream_derive CASCADE') }
	as_app($old, <<'SQL');
CREATE TABLE done (id serial PRIMARY KEY, result int);
CREATE SCHEMA "My (app)";
CREATE FUNCTION "My (app)"."run""It"(task jsonb) RETURNS void LANGUAGE sql
	AS 'INSERT INTO done (result) VALUES (1 / task::int)';
SELECT ruststream.subscribe('job', ruststream.create_queue('job'), '"My (app)"."run""It"', max_attempts => 1);
SELECT ruststream.schedule('held', '0 0 29 2 *', command => 'SELECT'), ruststream.pause('held');
SQL
	as_app($old, <<'SQL') if $edition eq 'extension';
CREATE MATERIALIZED VIEW total AS SELECT id, result FROM done;
SELECT ruststream.derive('total');
SQL
	return deliver($old, $edition);
}

sub stop_old
{
	my ($edition) = @_;

	is(shell($stop), '', "the old server's workers stop") if $edition eq 'extension';
	return wait_until($old, 'SELECT count(*) FROM ruststream.running_delivery', 0, 'shop');
}

# Resume the new database, in which this many tasks have succeeded, and as many have failed.
sub check_move
{
	my ($edition, $count) = @_;
	my $definitions = 'SELECT ruststream.definitions()';

	is(as_app($new, 'SELECT DISTINCT state FROM ruststream.status'), 'copied', '.. the subscriptions are copies');
	is(shell($resume), '', '.. they resume');
	is(as_app($new, $definitions), as_app($old, $definitions), '.. with their definitions and pauses');
	is(eval { as_app($new, q{SELECT ruststream.schedule('new', '0 0 29 2 *', command => 'SELECT')}) } // $@,
		'', '.. a new subscription gets an unused id');
	deliver($new, $edition);
	$count++;
	is(as_app($new, <<'SQL'), "$count|$count|division by zero", '.. each task runs once, and failures are stored');
SELECT (SELECT count(*) FROM done), count(*), (SELECT message FROM ruststream.failure ORDER BY at DESC LIMIT 1)
FROM job WHERE outcome = 'dead'
SQL
	return if $edition eq 'plain';
	as_app($new, q{CALL ruststream.wait_for('total')});
	return is(as_app($new, 'SELECT count(*) FROM total'), $count, '.. the materialized view follows');
}

sub drop_new { return $new->safe_psql('postgres', 'DROP DATABASE shop WITH (FORCE)'); }

for my $edition (qw(plain extension))
{
	create_shop($edition);
	is(shell($replicate), '', "$edition: the replication begins");
	wait_until($new, q{SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel}, 't', 'shop');
	as_app($old, q{SELECT ruststream.alter_subscription('job', workers => 2)});
	deliver($old, $edition);
	stop_old($edition);
	$old->wait_for_catchup('move');
	is(shell($end_replication), '', '.. and ends');
	is(shell($refresh), '', '.. the materialized view is populated') if $edition eq 'extension';
	check_move($edition, 2);

	if ($edition eq 'plain')
	{
		is(as_app($new, <<'SQL'), 't', '.. a new memo is the newest');
SELECT nextval(pg_get_serial_sequence('ruststream_internal.memo', 'number')) > max(number) FROM ruststream_internal.memo
SQL
		is(shell('psql -Xq -h new -U app shop -f ' . source_dir() . '/examples/move-to-extension.sql'),
			'', '.. the replica can move to the extension');
	}
	else
	{
		my $errors = shell($stop_role =~ s/psql/psql -h new/r =~ s/reports/app/gr);

		# A paused worker can exit before the recipe terminates it.
		note($errors);
		is($errors =~ s/^WARNING: +PID \d+ is not a .*\n//mgr, '', '.. the recipe stops a role there');
		is($new->safe_psql('shop', 'ALTER ROLE app LOGIN; SELECT DISTINCT state FROM ruststream.status'),
			'paused', '.. with all its subscriptions');
	}
	drop_new();

	$old->safe_psql('shop', 'DROP PUBLICATION move');
	is(shell($edition eq 'plain' ? $restore =~ s/^(pg_\w+ -h \w+) -U postgres/$1 -U app/mgr : $restore),
		'', "$edition: the dump is restored");
	check_move($edition, 2);
	drop_new();
}

done_testing();
