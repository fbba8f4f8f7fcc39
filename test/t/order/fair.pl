# The setting "fair" in both editions: count the turns that a small tenant waits, and the blocks that
# a claim reads.  sql/fair.sql tests the order of the turns.
use strict;
use warnings;

use DBD::Pg qw(PG_ASYNC);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $backlog = long_run() ? 50_000 : 10_000;
my $node =
  new_node('fair', keep_sessions => 0, conf => "autovacuum = off\nsynchronous_commit = off\nlog_statement = none");

for ([ 'extension', 'lease' ], [ 'plain', 'lease' ], long_run() ? [ 'extension', 'row_lock' ] : ())
{
	my ($edition, $form) = @$_;
	my $database = "${edition}_$form";
	my $keys = !long_run() ? 200 : $edition eq 'plain' ? 500 : 2000;

	$node->safe_psql('postgres', "CREATE DATABASE $database TEMPLATE template0");
	$node->safe_psql($database,
		$edition eq 'plain' ? slurp_file(plain_script()) : 'CREATE EXTENSION IF NOT EXISTS ruststream');

	# Each call has a new session, as behind a pooler.
	my $ask = sub { $node->safe_psql($database, $_[0]) };
	my $delivered =
	  sub { $ask->('WITH d AS (DELETE FROM log RETURNING *) SELECT string_agg(key, \' \' ORDER BY n) FROM d') };
	my $add =
	  sub { $ask->("INSERT INTO q (partition_key, payload) SELECT $_[0], '0' FROM generate_series(1, $_[1]) AS i") };
	my $claim = sub {
		$ask->(
			q{SELECT "row" ->> 'partition_key', ruststream.settle('q', id, lease => lease) FROM ruststream.claim('q')})
		  =~ s/\|t$//r;
	};
	# Return the blocks of the queue and its indexes that 20 deliveries read.
	my $blocks = sub {
		my $own = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class
			WHERE oid = 'q'::regclass OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = 'q'::regclass);";
		my $one = "SELECT ruststream.settle('q', id, lease => lease) FROM ruststream.claim('q');";
		my @counts = $ask->("BEGIN; $one $own" . $one x 20 . "$own ROLLBACK") =~ /^(\d+)$/mg;

		return $counts[1] - $counts[0];
	};

	$ask->(<<"SQL");
SELECT ruststream.create_queue('q', '$form', partition_key => true);
CREATE TABLE log (n serial, key text);
CREATE FUNCTION handle(task q) RETURNS void LANGUAGE sql AS 'INSERT INTO log (key) VALUES (task.partition_key)';
SELECT ruststream.subscribe('q', 'q', 'handle', workers => 0, fair => true, lease => '1 h');
SQL
	# Fill several blocks, so that in both measurements a lease moves its row to another block.
	$add->(q{'large'}, 500);
	$add->(q{'small'}, 2);
	my $before = $blocks->();
	$ask->("DELETE FROM q WHERE partition_key = 'small'");
	$add->(q{'large'}, $backlog);
	$add->(q{'small'}, 2);
	cmp_ok($blocks->(), '<', 2 * $before, "$edition, $form: the cost of a claim does not depend on the backlog");

	# Let the turns continue after the last key.
	$claim->() eq 'small' or $claim->();
	$add->(q{'small'}, 1);
	is( join(' ', map { $claim->() } 1 .. 4),
		'large small large small',
		"$edition, $form: claims of new sessions take turns");
	$add->(q{'small'}, 2);
	$ask->("CALL ruststream.drain('q', 1)") for 1 .. 4;
	is($delivered->(), 'large small large small', "$edition, $form: so do their drains");

	# The small tenant has just missed its turn, and each other key has more rows.
	$add->("'tenant ' || i % $keys", 2 * $keys);
	like($claim->(), qr/^tenant/, "$edition, $form: new keys join the round");
	$add->(q{'small'}, 1);
	$ask->("CALL ruststream.drain('q', $keys + 1)");
	is( $ask->("SELECT count(DISTINCT key) || ' ' || (array_agg(key ORDER BY n DESC))[1] FROM log"),
		($keys + 1) . ' small',
		"$edition, $form: a small tenant waits for one turn of each other key");

	# A worker.
	$ask->("DELETE FROM q WHERE partition_key <> 'large'; TRUNCATE log");
	$add->("'small ' || i % 3", 30);
	$ask->("SELECT ruststream.alter_subscription('q', workers => 1)");
	my $is_done = "NOT EXISTS (SELECT FROM q WHERE partition_key > 'large' AND processed_at IS NULL)";
	$edition eq 'plain' ? $ask->(work_until($is_done)) : wait_until($node, "SELECT $is_done", 't', $database);
	$ask->("SELECT ruststream.pause('q')");
	# A delivery that has begun before the pause still writes to the log.
	wait_until($node,
		"SELECT count(*) = 0 FROM pg_stat_activity WHERE datname = '$database' AND backend_type = 'ruststream worker'");
	is($ask->("SELECT count(*) FROM log WHERE key = 'large' AND n < (SELECT max(n) FROM log WHERE key <> 'large')"),
		9, "$edition, $form: a worker gives the large tenant one turn per round");

	# Each session sees one more rising key.  The old key arrives behind the position.  Only xmin shows which rows are new.
	$ask->(<<'SQL');
TRUNCATE log;
SELECT ruststream.create_queue('rising', partition_key => true);
ALTER TABLE rising ALTER published_at DROP DEFAULT, ALTER retry_after SET DEFAULT 'epoch', ALTER id SET INCREMENT -1 RESTART 100;
INSERT INTO rising (partition_key) VALUES ('11'), ('12'), ('99');
CREATE FUNCTION note_rising(task rising) RETURNS void LANGUAGE sql AS 'INSERT INTO log (key) VALUES (task.partition_key)';
SELECT ruststream.subscribe('rising', 'rising', 'note_rising', workers => 0, fair => true);
CALL ruststream.drain('rising', 1);
INSERT INTO rising (partition_key) VALUES ('10');
SQL
	$ask->("INSERT INTO rising (partition_key) VALUES ('$_'); CALL ruststream.drain('rising', 1)") for 13 .. 18;
	is($delivered->(), '11 12 13 14 15 99 10', "$edition: new sessions share the end of a round");

	# The handler of key 0 holds its row lock at a gate, while another session continues the round.
	$ask->(<<'SQL');
TRUNCATE log;
SELECT ruststream.create_queue('slow', partition_key => true);
INSERT INTO slow (partition_key, payload) SELECT i % 6, '0' FROM generate_series(1, 12) AS i;
CREATE FUNCTION gated(task slow) RETURNS void LANGUAGE sql AS $$
	INSERT INTO log (key) VALUES (task.partition_key);
	SELECT pg_advisory_xact_lock(1, task.partition_key::integer)
$$;
SELECT ruststream.subscribe('slow', 'slow', 'gated', workers => 0, fair => true);
SQL
	my ($gate, $slow) = map { $node->open_session($database) } 1 .. 2;
	$gate->do('SELECT pg_advisory_lock(1, 0)');
	$slow->do("CALL ruststream.drain('slow', 1)", { pg_async => PG_ASYNC });
	wait_until($node, "SELECT cardinality(pg_blocking_pids($slow->{pg_pid})) > 0");
	$ask->("CALL ruststream.drain('slow', 3)");
	$gate->do('SELECT pg_advisory_unlock(1, 0)');
	$slow->pg_result;
	$ask->("CALL ruststream.drain('slow', 2)");
	is($delivered->(), '0 1 2 3 4 5', "$edition: a slow handler does not set the round back");
}

# Each key has two rows, except for one key with many rows.  The rows of another key wait.
$node->safe_psql('extension_lease', <<'SQL');
TRUNCATE log;
SELECT ruststream.create_queue('short', partition_key => true);
INSERT INTO short (partition_key, payload) SELECT i, '0' FROM generate_series(1001, 3000) AS i, generate_series(1, 2);
INSERT INTO short (partition_key, payload) SELECT '2600', '0' FROM generate_series(1, 300);
UPDATE short SET retry_after = 'infinity' WHERE partition_key = '1100';
CREATE FUNCTION note(task short) RETURNS void LANGUAGE sql AS 'INSERT INTO log (key) VALUES (task.partition_key)';
SELECT ruststream.subscribe('short', 'short', 'note', workers => 0, fair => true, deliveries_per_commit => 20, max_commit_wait => '1 s');
SQL
my $descents = $node->safe_psql('extension_lease', <<'SQL');
CALL ruststream.drain('short', 1999);
SELECT pg_stat_force_next_flush();
SELECT sum(idx_scan) FROM pg_stat_user_indexes WHERE indexrelname LIKE 'short_partition_key%';
SQL
is( $node->safe_psql('extension_lease', "SELECT string_agg(key, ' ' ORDER BY n) FROM log"),
	join(' ', grep { $_ != 1100 } 1001 .. 3000),
	'keys with few rows get one turn each, in their order');
is(sprintf('%.0f', $descents / 2000), 1, 'a claim descends the index for each of them once, and not twice');

done_testing();
