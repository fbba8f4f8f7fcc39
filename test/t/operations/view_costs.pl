# No view is estimated to cost so much that the server compiles it with JIT, which would take up to seconds.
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
		$edition eq 'plain' ? slurp_file(source_dir() . '/ruststream.sql') : 'CREATE EXTENSION IF NOT EXISTS ruststream');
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
}

done_testing();
