# No view is estimated to cost so much that the server compiles it with JIT, which would take up to seconds.
# status fits a terminal.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('view_costs');

for my $edition (qw(extension plain))
{
	$node->safe_psql('postgres', "CREATE DATABASE $edition TEMPLATE template0");
	$node->safe_psql($edition,
		$edition eq 'plain' ? slurp_file(plain_script()) : 'CREATE EXTENSION IF NOT EXISTS ruststream');
	is($node->safe_psql($edition, <<'SQL'), 'none', "$edition: no view reaches jit_above_cost");
CREATE FUNCTION cost_of(view regclass) RETURNS float LANGUAGE plpgsql SET jit = off AS $$
DECLARE
	plan json;
BEGIN
	EXECUTE format('EXPLAIN (FORMAT JSON) TABLE %s', view) INTO plan;
	RETURN plan -> 0 -> 'Plan' ->> 'Total Cost';
END $$;
SELECT coalesce(string_agg(relname, ', ') FILTER (WHERE cost_of(oid) >= current_setting('jit_above_cost')::float), 'none')
FROM pg_class WHERE relnamespace = 'ruststream'::regnamespace AND relkind = 'v' HAVING count(*) > 0;
SQL
	unlike($node->safe_psql($edition, 'EXPLAIN SELECT acked FROM ruststream.stat_subscription'),
		qr/depth/, "$edition: reading a counter counts no rows");

	$node->safe_psql($edition, <<'SQL');
SELECT ruststream.create_queue('mails', retention => '0'), ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION send(mail mails) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('mails', 'mails', 'send'), ruststream.subscribe('jobs', 'jobs', NULL);
SELECT ruststream.publish('jobs', '{}');
SQL
	my ($table) = run_command([ 'psql', '-X', '-d', $node->connstr($edition), '-c', 'TABLE ruststream.status' ]);
	like($table, qr/\A(.{1,120}\n){4}\(2 rows\)/, "$edition: status fits in 120 columns");
	is( $node->safe_psql(
			$edition, q{SELECT capped, workers_wanted FROM ruststream.stat_subscription WHERE subscription = 'mails'}),
		'f|1',
		"$edition: stat_subscription has the other columns");
}

done_testing();
