# An update of the extension on the coordinator reaches all nodes, and keeps the distributed queues of each earlier release.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../releases";
use CitusCluster;
use EarlierRelease qw(build_release schema_of use_release use_this_build);
use Releases qw(releases);
use RuststreamTest;
use Test::More;

my @servers = new_cluster(extension => 0);
my $coordinator = $servers[0];

$coordinator->safe_psql('postgres', 'CREATE EXTENSION ruststream');
my @new_schemas = map { schema_of($_, 'postgres') } @servers;

for my $release (releases())
{
	my $source = build_release($release);

	$coordinator->safe_psql('postgres', $_)
	  for 'DROP TABLE IF EXISTS job, handled', 'DROP EXTENSION ruststream CASCADE';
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

	use_this_build($_) for @servers;
	$_->restart for @servers;
	ask("INSERT INTO job (tenant, payload) SELECT n, to_jsonb(n) FROM generate_series(11, 20) AS n");
	$coordinator->safe_psql('postgres', 'ALTER EXTENSION ruststream UPDATE');
	ask("SELECT ruststream.resume('job')");
	wait_for(
		$coordinator,
		'SELECT count(*), count(DISTINCT task) FROM handled',
		"$release: each task runs once after the update", '20|20');
	is_deeply(schema_of($servers[$_], 'postgres'),
		$new_schemas[$_], "$release: server $_ has the schema of a new installation")
	  for 0 .. $#servers;
}

done_testing();
