# A worker makes its plans while its queue is empty and vacuumed, so that all indexes have the same
# cost.  It keeps these plans when the queue has become large.  Each statement must then find its
# rows through the correct index, in each form, for single rows and for batches.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plans', conf => 'autovacuum = off');

sql_connects_to($node);

# Return how many pages of the queue and its indexes were read.
sub pages
{
	my ($queue) = @_;
	return sql('SELECT heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit'
		  . " FROM pg_statio_user_tables WHERE relname = '$queue'");
}

# Create the claim index before the index of ids, so that the planner prefers it if both have the
# same cost.
my %lease = (column => 'locked_until timestamptz,', attach => ", locked_until_column => 'locked_until'");
my %key = (column => '', attach => ", lock_key => 'jobs-{id}'");
my %lock = (column => '', attach => '');
my %queues = (
	locked => {%lock},
	locked_batch => { %lock, batch => 1 },
	leased => {%lease},
	leased_batch => { %lease, batch => 1 },
	keyed => {%key},
	keyed_batch => { %key, batch => 1 });

foreach my $queue (sort keys %queues)
{
	my $array = $queues{$queue}{batch} ? '[]' : '';
	my $setting = $queues{$queue}{batch} ? ', batch_size => 5, transactional => false' : '';

	sql(<<"SQL");
CREATE TABLE $queue (id bigint NOT NULL GENERATED ALWAYS AS IDENTITY, priority integer NOT NULL DEFAULT 0, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
	attempt integer, $queues{$queue}{column} payload text);
CREATE INDEX ON $queue (priority, retry_after, id);
ALTER TABLE $queue ADD PRIMARY KEY (id);
SELECT ruststream.attach_queue('$queue', 'id', priority_column => 'priority', retry_after_column => 'retry_after',
	attempt_column => 'attempt', payload_column => 'payload'$queues{$queue}{attach}, delete_finished => true);
CREATE FUNCTION $queue($queue$array) RETURNS void LANGUAGE sql AS '';
SQL
	sql("VACUUM (ANALYZE) $queue");
	sql("SELECT ruststream.subscribe('$queue', '$queue', '$queue'$setting)");
	wait_until($node, "SELECT bool_and(state = 'idle') FROM ruststream.stat_worker");
	# Deliver one row, so that its settlement is planned, too.
	sql("INSERT INTO $queue (payload) VALUES ('1')");
	wait_until_empty($node, $queue);

	# Flush the statistics, because the session could otherwise report its pages during the measurement.
	sql(    "INSERT INTO $queue (retry_after, payload) SELECT 'infinity', i FROM generate_series(1, 20000) AS i;"
		  . ' SELECT pg_stat_force_next_flush()');
	wait_until($node, "SELECT bool_and(state = 'idle') FROM ruststream.stat_worker");
	my $before = pages($queue);
	sql("INSERT INTO $queue (payload) SELECT i FROM generate_series(1, 50) AS i");
	# Use the counter, because a query of the table would also read pages.
	wait_for(
		$node,
		"SELECT acked = 51 FROM ruststream.stat_subscription WHERE subscription = '$queue'",
		"$queue: 50 rows among 20,000 are delivered");
	wait_until($node, "SELECT bool_and(state = 'idle') FROM ruststream.stat_worker");
	# A scan of the whole id index would read 50 index pages and 100 table pages per task.
	my $read = pages($queue) - $before;
	note "$queue: $read pages";
	cmp_ok($read, '<', 2500, "$queue: the worker has read only the pages that it needed");
}

# --------------------------------------------- rows that end during a claim at REPEATABLE READ

# A policy hides the first rows from the claim, which waits at the first one.  The delivery must see
# all rows of its snapshot, also in a trigger that runs during the settlement.
sql(<<'SQL');
CREATE ROLE held_owner LOGIN;
CREATE SCHEMA held AUTHORIZATION held_owner;
SET SESSION AUTHORIZATION held_owner;
SET search_path = held;
CREATE TABLE seen (number serial, rows bigint);
SELECT ruststream.create_queue('held', isolation => 'repeatable read', retention => '0');
INSERT INTO held (payload) SELECT to_jsonb(i) FROM generate_series(1, 3000) AS i;
CREATE FUNCTION shows(id bigint) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	IF current_setting('app.whole', true) = 'yes' THEN
		RETURN true;
	ELSIF id = 1 THEN
		PERFORM pg_advisory_lock_shared(36), pg_advisory_unlock_shared(36);
	END IF;
	RETURN id > 1000;
END $$;
CREATE POLICY shows ON held USING (held.shows(id));
ALTER TABLE held ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE FUNCTION look() RETURNS void LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off AS $$
BEGIN
	SET LOCAL app.whole = 'yes';
	INSERT INTO held.seen (rows) SELECT count(payload) FROM (SELECT payload FROM held.held WHERE retry_after < 'infinity' ORDER BY retry_after, id) AS r;
	SET LOCAL app.whole = 'no';
END $$;
CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS $$ SELECT held.look() WHERE payload = '1001' $$;
CREATE FUNCTION look_again() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM held.look(); RETURN NULL; END $$;
CREATE TRIGGER look_again AFTER DELETE ON held FOR EACH ROW WHEN (old.id = 1001) EXECUTE FUNCTION look_again();
SQL
{
	my $gate = $node->background_psql('postgres');

	$gate->query_safe('SELECT pg_advisory_lock(36)');
	sql("SET SESSION AUTHORIZATION held_owner; SELECT ruststream.subscribe('held', 'held.held', 'held.handle')");
	wait_until($node, "SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted");
	sql('DELETE FROM held.held WHERE id <= 900');
	$gate->query_safe('SELECT pg_advisory_unlock(36)');
	$gate->quit;
	wait_for(
		$node,
		"SELECT string_agg(rows::text, ' ' ORDER BY number) FROM held.seen",
		'a delivery sees the rows of its snapshot',
		'3000 2999');
}

$node->stop;
done_testing();
