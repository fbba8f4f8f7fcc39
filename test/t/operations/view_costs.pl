# No view is estimated to cost so much that the server compiles it with JIT, which would take up to seconds.
# status fits a terminal, and healthy queues do not pay for its diagnoses.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# After an automatic ANALYZE, new plans would read further blocks.
my $node = new_node('view_costs', conf => 'autovacuum = off');

# The blocks that status read for the ten queues below at commit 1ab45318, before it explained failures.
my %earlier_blocks = (extension => 1643, plain => 1153);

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
	like($table, qr/\A(.{1,130}\n){4}\(2 rows\)/, "$edition: status fits in 130 columns");
	is( $node->safe_psql(
			$edition, q{SELECT capped, workers_wanted FROM ruststream.stat_subscription WHERE subscription = 'mails'}),
		'f|1',
		"$edition: stat_subscription has the other columns");

	my ($state, $blocks) = $node->safe_psql($edition, <<'SQL', new_session => 1) =~ /^(.*)\|(\d+)$/m;
SELECT FROM ruststream.unsubscribe('mails') AS a, ruststream.unsubscribe('jobs') AS b;
SELECT FROM generate_series(1, 10) AS i,
	ruststream.subscribe('q' || i, ruststream.create_queue('q' || i, 'lease'), NULL);
SELECT count(ruststream.publish('q' || i, '{}')) FROM generate_series(1, 10) AS i, generate_series(1, 20);
CREATE FUNCTION blocks_of_status() RETURNS integer LANGUAGE plpgsql AS $$
DECLARE
	plan json;
BEGIN
	-- The first runs also fill the session's caches.
	FOR i IN 1 .. 3 LOOP
		EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) TABLE ruststream.status INTO plan;
	END LOOP;
	plan := plan -> 0 -> 'Plan';
	RETURN (plan ->> 'Shared Hit Blocks')::integer + (plan ->> 'Shared Read Blocks')::integer;
END $$;
VACUUM ANALYZE;
SELECT ruststream.heartbeat('web', 1, 'epoch',
	jsonb_object_agg(name, '{"slots": 1, "free_slots": 1, "tasks": []}'::jsonb))
FROM ruststream.subscriptions;
SELECT string_agg(DISTINCT state, ','), blocks_of_status() FROM ruststream.status;
SQL
	is($state, 'ok', "$edition: the ten queues are healthy");
	cmp_ok($blocks, '<=', 1.2 * $earlier_blocks{$edition}, "$edition: status reads few blocks for them ($blocks)");

	my $cost = $node->safe_psql($edition, q{SELECT cost_of('ruststream.stat_queue')});
	cmp_ok(
		$cost, '<',
		$node->safe_psql($edition, 'SHOW jit_above_cost') / 20,
		"$edition: stat_queue would not start JIT for 200 queues ($cost for ten)");
}

done_testing();
