# One role has more queues than a worker keeps loaded.  Their polls share a budget, and delay neither tasks nor pruning.
# Lookups in our catalog do not read the rows of other queues.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $queues = 300;
my $node = new_node('many_queues', conf => "ruststream.max_workers = 1\nautovacuum = off");

sql_connects_to($node);

# Every second queue has a delayed task.  These tables are created faster than those of create_queue.
sql(<<"SQL");
CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE SCHEMA idle;
DO \$\$ BEGIN
	FOR i IN 1 .. $queues LOOP
		EXECUTE format('CREATE TABLE idle.q%s (id int PRIMARY KEY, payload jsonb, due timestamptz NOT NULL)', i);
		EXECUTE format('CREATE INDEX ON idle.q%s (due, id)', i);
		EXECUTE format('INSERT INTO idle.q%s SELECT 1, ''{}'', now() + ''1 day'' WHERE %1\$s %% 2 = 0', i);
		PERFORM ruststream.attach_queue(('idle.q' || i)::regclass, id_column => 'id', payload_column => 'payload',
			retry_after_column => 'due', delete_finished => true);
		PERFORM ruststream.subscribe('q' || i, ('idle.q' || i)::regclass, 'nothing');
	END LOOP;
END \$\$;
SQL
wait_until($node, "SELECT bool_and(idx_scan > 0) FROM pg_stat_all_tables WHERE schemaname = 'idle'");

# ----------------------------------------------------------------------- the catalog

my $session = $node->open_session('postgres');
my $blocks = "SELECT pg_stat_get_xact_blocks_fetched('ruststream_internal.queue'::regclass)
	+ pg_stat_get_xact_blocks_fetched('ruststream_internal.subscription'::regclass)";
my $before = ask($session, 'BEGIN', $blocks);
is(ask($session, 'SELECT count(state) FROM ruststream.status'), $queues, 'status shows each queue');
my $each = int((ask($session, $blocks) - $before) / $queues);
cmp_ok($each, '<', 25, "and reads few blocks of our catalog for each ($each)");
ask($session, 'COMMIT');

# ------------------------------------------------------------------------ the budget

# An UPDATE wakes no worker, and neither does the end of a retention.  So only polls find these rows.
sql(<<'SQL');
SELECT ruststream.subscribe('history', ruststream.create_queue('history', retention => '2 s'), 'nothing');
INSERT INTO history (payload, processed_at) SELECT '{}', now() FROM generate_series(1, 5000);
SELECT ruststream.subscribe('eager', ruststream.create_queue('eager'), 'nothing', poll_interval => '200 ms');
CREATE VIEW scans AS
SELECT c.relnamespace::regnamespace::text AS schema, c.relname,
	pg_stat_get_numscans(c.oid) + pg_stat_get_xact_numscans(c.oid) AS scans
FROM pg_class AS c WHERE c.relnamespace IN ('idle'::regnamespace, 'public'::regnamespace);
SQL
sql('UPDATE idle.q2 SET due = now()');

SKIP:
{
	skip 'this system has no /proc', 2 if !-e '/proc/self/schedstat';

	sql(<<'SQL');
CREATE VIEW usage AS
SELECT split_part(pg_read_file('/proc/' || pid || '/schedstat', 0, 100), ' ', 1)::float / 1e9 AS cpu,
	date_part('epoch', clock_timestamp()) AS wall
FROM pg_stat_activity WHERE backend_type = 'ruststream worker';
CREATE FUNCTION share_of_core() RETURNS float LANGUAGE plpgsql AS $$
DECLARE
	earlier usage := (SELECT usage FROM usage);
BEGIN
	PERFORM pg_sleep(2);
	RETURN (SELECT (cpu - earlier.cpu) / (wall - earlier.wall) FROM usage);
END $$;
SQL
	wait_for($node, 'SELECT share_of_core() < 0.05', 'idle queues take a small share of a core');

	my $eager = "SELECT sum(scans) FROM scans WHERE relname LIKE 'eager%'";
	my $scans = sql($eager);
	wait_for($node, "SELECT ($eager) > $scans + 20", 'a queue with a short poll_interval is still polled often');
}
wait_for_empty($node, 'idle.q2', 'a poll finds a task that woke no worker');
wait_for($node, 'SELECT count(*) FROM history', 'expired rows are deleted', '0');

# ------------------------------------------------------------------------- the order

# Now polls are always due.  Each task of a chain notes how often the idle queues have been scanned so far.
sql(<<"SQL");
SELECT ruststream.alter_subscription('q' || i, poll_interval => '10 ms') FROM generate_series(1, $queues) AS i;
CREATE TABLE noted (number int, scans numeric);
CREATE FUNCTION link(number jsonb) RETURNS void LANGUAGE sql AS \$\$
	INSERT INTO noted SELECT number::int, sum(scans) FROM scans WHERE schema = 'idle';
	SELECT ruststream.publish('chain', to_jsonb(number::int + 1)) WHERE number::int < 12;
\$\$;
SELECT ruststream.subscribe('chain', ruststream.create_queue('chain'), 'link');
SELECT ruststream.publish('chain', '1');
SQL
wait_until($node, 'SELECT count(*) = 12 FROM noted');
my ($median, $total) = split /\|/, sql(<<'SQL');
SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY gap), sum(gap)
FROM (SELECT scans - lag(scans) OVER (ORDER BY number) AS gap FROM noted) AS gaps
SQL
cmp_ok($median, '<', $queues, 'a task does not wait for a round of polls');
cmp_ok($total, '>', 0, 'and the polls go on while a queue is busy');

done_testing();
