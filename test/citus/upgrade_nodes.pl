# An update of the extension on the coordinator reaches all nodes, and keeps the distributed queues of each earlier release.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../releases";
use CitusCluster;
use EarlierRelease qw(build_release schema_of use_release use_this_build);
use Releases qw(releases version_of);
use RuststreamTest;
use Test::More;

my @servers = new_cluster(extension => 0);
my $coordinator = $servers[0];

$coordinator->safe_psql('postgres', 'CREATE EXTENSION ruststream');
my @new_schemas = map { schema_of($_, 'postgres') } @servers;

# Check that the shards of the attached table "sale" refuse a stale save, and accept the deliberate updates.
sub guards_shards
{
	my ($name) = @_;

	ask("UPDATE sale SET done = now(), outcome = 'dead'");
	my @refusals = grep { /would run a finished task/ }
	  map { ($coordinator->psql('postgres', "UPDATE sale SET done = NULL WHERE id = $_"))[2] } 1 .. 10;
	is(scalar @refusals, 10, "$name: each stale save fails");
	is(ask("SELECT ruststream.redrive('sale', 1) + ruststream.redrive('sale')"), 10, "$name: redrive works");
	ask('UPDATE sale SET done = now()',
		'BEGIN',
		'SET LOCAL citus.propagate_set_commands = local',
		'SET LOCAL ruststream_session.reopen = on',
		'UPDATE sale SET done = NULL', 'COMMIT');
	is(ask('SELECT count(done) FROM sale'), 0, "$name: the settings of the hint work");
	ask('UPDATE sale SET done = now()');
	return;
}

for my $release (releases())
{
	my $source = build_release($release);
	my $consent = version_of($release) eq '0.3' ? '' : ', cascade => true';

	$coordinator->safe_psql('postgres', $_)
	  for 'DROP TABLE IF EXISTS job, handled, sale, line, request CASCADE', 'DROP EXTENSION ruststream CASCADE';
	use_release($_, $source) for @servers;
	$_->restart for @servers;
	$coordinator->safe_psql('postgres', 'CREATE EXTENSION ruststream');
	ask('CREATE TABLE handled (tenant int, task int)',
		"SELECT create_distributed_table('handled', 'tenant')",
		"SELECT ruststream.create_queue('job', colocate_with => 'handled')",
		'CREATE FUNCTION handle(task job) RETURNS void LANGUAGE plpgsql
			AS $$ BEGIN INSERT INTO public.handled VALUES (task.tenant, task.payload::int); END $$',
		"SELECT ruststream.subscribe('job', 'job', 'handle'), ruststream.pause('job')",
		"INSERT INTO job (tenant, payload) SELECT n, to_jsonb(n) FROM generate_series(1, 10) AS n");
	ask('CREATE TABLE sale (id bigserial PRIMARY KEY, done timestamptz, outcome text, due timestamptz)',
		'CREATE TABLE request (id bigserial PRIMARY KEY)',
		'CREATE TABLE line (request bigint)',
		"SELECT create_distributed_table('sale', 'id')",
		"SELECT create_distributed_table('request', 'id'), create_distributed_table('line', 'request')",
		'ALTER TABLE line ADD FOREIGN KEY (request) REFERENCES request ON DELETE CASCADE',
		'SET client_min_messages = error',
		"SELECT ruststream.attach_queue('sale', 'id', processed_at_column => 'done', outcome_column => 'outcome')",
		"SELECT ruststream.attach_queue('request', 'id', delete_finished => true$consent)",
		"CREATE FUNCTION answer(task request) RETURNS void LANGUAGE plpgsql AS 'BEGIN END'",
		"SELECT ruststream.subscribe('request', 'request', 'answer')",
		"INSERT INTO sale (id, done, outcome) SELECT n, now(), 'dead' FROM generate_series(1, 10) AS n");

	use_this_build($_) for @servers;
	$_->restart for @servers;
	ask("INSERT INTO job (tenant, payload) SELECT n, to_jsonb(n) FROM generate_series(11, 20) AS n");
	$coordinator->safe_psql('postgres', 'ALTER EXTENSION ruststream UPDATE');
	ask("SELECT ruststream.resume('job')");
	wait_for(
		$coordinator,
		'SELECT count(*), count(DISTINCT task) FROM handled',
		"$release: each task runs once after the update", '20|20');
	is( $_->safe_psql(
			'postgres', q{SELECT cascade FROM ruststream_internal.queue WHERE relation = 'request'::regclass}),
		't',
		"$release: a server keeps the cascade of a stored queue") for @servers;
	guards_shards("$release, after the update");
	ask("SELECT ruststream.detach_queue('sale')",
		'UPDATE sale SET done = NULL',
		"SELECT ruststream.attach_queue('sale', 'id', processed_at_column => 'done', outcome_column => 'outcome')");
	guards_shards("$release, after attach_queue");
	is_deeply(schema_of($servers[$_], 'postgres'),
		$new_schemas[$_], "$release: server $_ has the schema of a new installation")
	  for 0 .. $#servers;
}

done_testing();
