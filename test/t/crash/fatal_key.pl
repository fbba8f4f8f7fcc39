# A key for which the function of on_change ends its process must not stop the other keys.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $library = build_handlers();
my $node =
  new_node('fatal_key', views => 1, conf => "restart_after_crash = on\nruststream.crash_restart_delay = 10ms\n");

for my $how ('FATAL', long_run() ? 'abort' : ())
{
	# The crash may end this session after its commit, but before its answer.
	$node->psql('postgres', <<"SQL");
CREATE SCHEMA "$how";
SET search_path = "$how";
CREATE TABLE item AS SELECT generate_series(1, 50) AS id;
CREATE TABLE done (id int);
CREATE FUNCTION end_process(text) RETURNS void LANGUAGE c AS '$library';
CREATE FUNCTION handle(id int) RETURNS void LANGUAGE sql AS \$\$
	INSERT INTO done VALUES (id);
	SELECT end_process('$how') WHERE id = 7 \$\$;
SELECT ruststream.on_change('item', 'handle', '{id}', name => '$how', retry_delay => '1 h');
SQL
	wait_for(
		$node,
		qq{SELECT count(*) = 49 AND count(DISTINCT id) = 49 FROM "$how".done},
		"$how: the other keys are done once");
	wait_for(
		$node,
		"SELECT array_agg(id || ' ' || sqlstate) = '{7 57P02}' FROM ruststream.failure WHERE subscription = '$how'",
		"$how: the failure names the key");
}

done_testing();
