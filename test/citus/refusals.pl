# Both editions refuse the tables of Citus that they do not support, also if Citus converts a table later.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my ($coordinator, @nodes) = new_cluster(views => 1);
$coordinator->safe_psql('postgres', 'CREATE EXTENSION ruststream_derive');
my $edition;

sub run { return sql($coordinator, @_); }

sub refused
{
	my ($statement, $message, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return like(
		error_of($coordinator, "SET search_path = $edition", $statement),
		qr/^0A000 .*$message.*HINT/s,
		"$edition: $what");
}

sub define { return run("SET search_path = $edition", 'SET citus.enable_unsafe_triggers = on', @_); }

sub is_broken
{
	my ($name, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return wait_for(
		$coordinator,
		"SELECT state FROM ruststream.status WHERE subscription = '$name'",
		"$edition: $what", 'broken');
}

sub table { return "CREATE TABLE $_[0] (id bigint PRIMARY KEY, country integer, payload jsonb)"; }
sub queue { return (table($_[0]), attach($_[0]), "SELECT ruststream.subscribe('$_[0]', '$_[0]', 'handle')"); }

sub attach
{
	return "SELECT ruststream.attach_queue('$_[0]', 'id', payload_column => 'payload', delete_finished => true)";
}
sub source { return (table($_[0]), "SELECT ruststream.on_change('$_[0]', 'note', name => '$_[0]')"); }
sub add_link { return "ALTER TABLE $_[0] ADD CONSTRAINT link FOREIGN KEY (country) REFERENCES public.country"; }

sub test_refusals
{
	run("CREATE SCHEMA $edition",
		"CREATE SCHEMA ${edition}_tenant",
		"SELECT citus_schema_distribute('${edition}_tenant')");
	define(
		q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN END'},
		q{CREATE FUNCTION note(id bigint) RETURNS void LANGUAGE plpgsql AS 'BEGIN END'},
		map({ table($_) } qw(spread linked everywhere ordinary), "${edition}_tenant.jobs"),
		add_link('linked'),
		q{SELECT create_distributed_table('spread', 'id')},
		q{SELECT create_reference_table('everywhere')},
		'CREATE TABLE parted (id bigint PRIMARY KEY) PARTITION BY RANGE (id)',
		'CREATE TABLE part PARTITION OF parted DEFAULT',
		q{SELECT create_distributed_table('parted', 'id')},
		'CREATE VIEW of_spread AS TABLE spread',
		'CREATE VIEW above AS TABLE of_spread',
		'CREATE VIEW of_ordinary AS TABLE ordinary',
		queue('jobs'));

	refused(attach($_), 'of Citus, which cannot be a queue', "attach_queue refuses $_")
	  for qw(linked everywhere), "${edition}_tenant.jobs";
	refused(
		"SELECT ruststream.create_queue('${edition}_tenant.tasks')",
		'in a distributed schema',
		'create_queue refuses a distributed schema');

	define(queue('shared'), q{SELECT create_reference_table('shared')});
	is_broken('shared', 'so does a queue that becomes a reference table');
	define(
		queue('linked_queue'),
		"CREATE SCHEMA ${edition}_moved",
		table("${edition}_moved.jobs"),
		attach("${edition}_moved.jobs"),
		"SELECT ruststream.subscribe('moved', '${edition}_moved.jobs', 'handle')",
		"SELECT citus_schema_distribute('${edition}_moved')");
	is_broken('moved', 'so does a queue whose schema is distributed');
	return;
}

run('CREATE TABLE country (code integer PRIMARY KEY)', q{SELECT create_reference_table('country')});

$edition = 'extension';
test_refusals();
refused("SELECT ruststream.on_change('$_', 'note')", 'of Citus, which cannot be a source', "on_change refuses $_")
  for qw(spread linked everywhere parted part), "${edition}_tenant.jobs";
define(source('later'), q{SELECT create_distributed_table('later', 'id')});
is_broken('later', 'a source that is distributed later breaks its subscription');
like(
	error_of($coordinator, q{CALL ruststream.wait_for('later')}),
	qr/is broken: .*later is a distributed table/,
	'.. and wait_for fails');
define(source('linked_source'));
refused(
	q{SELECT ruststream.derive('copy', 'above', '{id}')},
	'spread is a distributed table',
	'derive refuses a table below its views');
refused(
	q{SELECT ruststream.derive('spread', 'of_ordinary', '{id}')},
	'spread is a distributed table',
	'derive refuses a target');
define(q{SELECT ruststream.derive('copy', 'of_ordinary', '{id}')}, q{SELECT create_distributed_table('copy', 'id')});
is_broken(run(q{SELECT subscription FROM ruststream.sources WHERE target IS NOT NULL}),
	'a target that is distributed later breaks its subscription');
refused(add_link($_), 'Citus cannot replace', "a foreign key from $_ to a reference table is refused")
  for qw(linked_queue linked_source);
refused("SELECT undistribute_table('$_')", 'Citus cannot replace', "undistribute_table refuses $_")
  for qw(later copy shared);
refused(
	q{SELECT alter_distributed_table('later', shard_count => 2, cascade_to_colocated => false)},
	'Citus cannot replace',
	'alter_distributed_table is refused');
is( define(
		q{SELECT ruststream.unsubscribe('later')},
		q{SELECT undistribute_table('later')},
		add_link('later'),
		'ALTER TABLE linked_queue RENAME TO renamed_1',
		'DROP TABLE renamed_1, linked_source',
		q{SELECT count(*) FROM ruststream.status WHERE subscription ~ '^(linked|later)'}),
	'0',
	'extension: Citus may replace a table after unsubscribe, and users may rename and drop tables');

my $log_offset = -s $nodes[0]->logfile;
define('ALTER TABLE spread ADD note text');
unlike(slurp_file($nodes[0]->logfile, $log_offset), qr/ruststream assumes/, 'DDL on unrelated shards logs nothing');

$coordinator->safe_psql('postgres', $_)
  for 'DROP EXTENSION ruststream CASCADE', 'DROP SCHEMA IF EXISTS ruststream, ruststream_internal';
$_->safe_psql('postgres',
	'SET citus.enable_ddl_propagation = off; CREATE ROLE unsent LOGIN; GRANT CREATE ON DATABASE postgres TO unsent')
  for $coordinator, @nodes;
ok(eval { install_plain($coordinator, 'unsent'); 1 },
	'a role that Citus has not sent to the nodes can install the plain SQL edition');
$coordinator->safe_psql('postgres', 'DROP SCHEMA IF EXISTS ruststream, ruststream_internal CASCADE');
install_plain($coordinator);
$edition = 'plain';
test_refusals();
refused(attach('spread'), 'cannot be a queue of the plain SQL edition', 'a distributed queue is refused');
define(
	queue('spread_later'),
	q{CALL ruststream.drain('spread_later')},
	q{SELECT create_distributed_table('spread_later', 'id')});
is_broken('spread_later', 'a queue that is distributed later breaks its subscription');
refused(q{CALL ruststream.drain('spread_later')}, 'cannot be a queue', '.. and drain fails');
define(add_link('linked_queue'));
is_broken('linked_queue', 'a foreign key to a reference table breaks a queue');
define('ALTER TABLE linked_queue DROP CONSTRAINT link', queue('after_link'));
is_broken('linked_queue', '.. which stays after Citus has dropped the old table');
is( define(
		map({ "SELECT ruststream.unsubscribe('$_')" } qw(linked_queue moved)),
		q{SELECT count(*) FROM ruststream.status WHERE subscription ~ '^(linked|moved)'}),
	'0',
	'plain: unsubscribe deletes such subscriptions');

done_testing();
