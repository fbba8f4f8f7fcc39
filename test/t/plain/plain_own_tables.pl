# The plain edition's own tables stay cheap while an old snapshot keeps their deleted rows.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain_own_tables', extension => 0, conf => 'autovacuum = off');

sql_connects_to($node, setup => 'SET search_path = public, ruststream_internal');

# Check the average number of blocks that an expression reads in a table and its indexes.  It can use the subscription
# "s" and the number "i" of the call.  The seed decides which calls clean up.
sub reads_at_most
{
	my ($limit, $table, $expression) = @_;
	my $blocks = sql(<<"SQL", new_session => 1);
BEGIN;
SELECT FROM setseed(0);
DO \$\$ BEGIN FOR i IN 1 .. 500 LOOP PERFORM $expression FROM subscription AS s; END LOOP; END \$\$;
SELECT round(sum(pg_stat_get_xact_blocks_fetched(oid)) / 500) FROM pg_class
WHERE relnamespace = 'ruststream_internal'::regnamespace AND starts_with(relname, '$table');
COMMIT;
SQL
	cmp_ok($blocks, '<=', $limit, "$expression reads $blocks blocks of $table");
	return;
}

sql(slurp_file(plain_script()));
sql(<<'SQL');
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs'), 'handle');
CREATE FUNCTION add_failures(count integer) RETURNS void LANGUAGE sql AS $$
	INSERT INTO failure_history (at, subscription_id, subscription, queue, sqlstate)
	SELECT now(), id, name, queue, 'P0001' FROM subscription, generate_series(1, count)
$$;
SQL

my $snapshot = $node->background_psql('postgres');
$snapshot->query_safe('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');

# With a low fill factor, fewer rows suffice.
sql(<<'SQL');
ALTER TABLE counter SET (fillfactor = 10);
INSERT INTO counter SELECT id, '{"ack": 1}', clock_timestamp() FROM subscription, generate_series(1, 30000);
DELETE FROM counter;
ALTER TABLE counter RESET (fillfactor);
INSERT INTO memo (subscription_id, kind, value) SELECT id, 'cursor', '{}' FROM subscription, generate_series(1, 30000);
DELETE FROM memo WHERE kind = 'cursor' AND number < lastval();
INSERT INTO reservation SELECT 1, '{1}', now() FROM generate_series(1, 30000);
DELETE FROM reservation;
SELECT add_failures(30000);
DELETE FROM failure_history WHERE id < lastval() - 1000;
ANALYZE counter, memo, reservation, failure_history;
SQL

reads_at_most(50, 'counter', 'count(s.id, NULL, 1)');
reads_at_most(10, 'counter', 'note_worker(s)');
is(sql('SELECT acked FROM ruststream.stat_subscription'), 500, 'no count is lost');

reads_at_most(40, 'memo', q{remember(s.id, 'cursor', CASE WHEN i % 2 = 1 THEN '{}' END)});
reads_at_most(10, 'memo', q{recall(s.id, 'cursor')});
reads_at_most(20, 'memo', q{poll('public', NULL, NULL)});
is(sql(q{SELECT recall(id, 'cursor') IS NULL FROM subscription}), 't', 'a deleted memo has no value');

reads_at_most(20, 'reservation', 'reserved_keys(), unreserve()');

reads_at_most(80, 'failure_history', q{add_failures(1), count(s.id, '{failed}', 0)});
is(sql('SELECT count(*) FROM failure_history'), 1000, 'the newest failures stay');

$snapshot->quit;
$node->stop;
done_testing();
