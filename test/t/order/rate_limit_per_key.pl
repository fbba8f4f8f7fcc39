# rate_limit_per_key in both editions: workers keep it for each key, and a throttled key delays no other.
use strict;
use warnings;

use DBD::Pg qw(PG_ASYNC);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

local $ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";
my $node = new_node('rate_limit_per_key', conf => 'ruststream.max_workers = 4');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database);

sub error_of
{
	my ($statements) = @_;
	return ($node->psql($database, $statements))[2];
}

# A task was claimed at some time between "earliest" and "latest".  A stall only widens that range.
my $setup = <<'SQL';
CREATE TABLE begun (key text, earliest timestamptz, latest timestamptz, pid integer DEFAULT pg_backend_pid());
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO begun SELECT task ->> 0, max(latest), clock_timestamp() FROM begun
	WHERE pid IN (0, pg_backend_pid()) AND latest < now()
$$;
CREATE FUNCTION add(queue regclass, key text, count integer DEFAULT 1) RETURNS bigint LANGUAGE sql AS $$
	SELECT count(ruststream.publish(queue, jsonb_build_array(key), partition_key => key)) FROM generate_series(1, count)
$$;
CREATE PROCEDURE claim_all(name text) LANGUAGE plpgsql AS $$
DECLARE
	earliest timestamptz;
	task record;
BEGIN
	WHILE (SELECT count(key) FROM begun) < 16 LOOP
		CALL ruststream.wait(name, '50 ms');
		earliest := clock_timestamp();
		SELECT * INTO task FROM ruststream.claim(name);
		CONTINUE WHEN task.id IS NULL;
		INSERT INTO begun VALUES (task.payload ->> 0, earliest, clock_timestamp());
		PERFORM ruststream.settle(name, task.id, lease => task.lease);
		COMMIT;
	END LOOP;
END $$;
-- Claim and ack tasks, and return their keys.
CREATE FUNCTION take(name text, max_rows integer DEFAULT 100) RETURNS text LANGUAGE sql AS $$
	SELECT string_agg(coalesce(payload ->> 0, '-'), ' ' ORDER BY payload ->> 0)
	FROM ruststream.claim(name, max_rows) WHERE ruststream.settle(name, id, lease => lease) IS NOT NULL
$$;
SQL

my $daily = q{rate_limit_per_key => 1, rate_period => '1 day'};

# Create a queue and its subscription.  Only the end of a slot or a new task ends a worker's sleep.
sub make_queue
{
	my ($name, $form, $handler, $settings) = @_;

	sql(<<"SQL");
TRUNCATE begun;
INSERT INTO begun VALUES (NULL, NULL, clock_timestamp(), 0);
SELECT ruststream.create_queue('$name', '$form', partition_key => true, retention => '0');
SELECT ruststream.subscribe('$name', '$name', $handler, fair => true, poll_interval => '1 h', $settings);
SQL
	return;
}

# Deliver 8 tasks for each of two keys, with a session for each of the calls.
sub compete
{
	my ($name, $form, $settings, @calls) = @_;
	my @sessions = map { $node->open_session($database) } @calls;

	make_queue($name, $form, "'handle'", "rate_limit_per_key => 20, $settings");
	sql("SELECT add('$name', 'a', 8), add('$name', 'b', 8)");
	$sessions[$_]->do("CALL $calls[$_]('$name')", { pg_async => PG_ASYNC }) for 0 .. $#calls;
	$_->pg_result for @sessions;
	wait_until_empty($node, $name, $database);
	is(sql(<<'SQL'), '16|0', "$database, $name: the claims of each key are at least a slot apart");
SELECT count(DISTINCT a.ctid), count(*) FILTER (WHERE b.latest - a.earliest < (n - 1) * interval '50 ms')
FROM begun AS a JOIN begun AS b ON b.key = a.key AND b.latest >= a.latest,
	LATERAL (SELECT count(*) FROM begun WHERE key = a.key AND earliest >= a.earliest AND latest <= b.latest) AS s (n)
SQL
	sql("SELECT ruststream.unsubscribe('$name')");
	return;
}

# With one slot per day, no slot passes during the test.
sub test_throttled
{
	my ($form) = @_;
	my $name = "daily_$form";
	my $label = "$database, $form";
	my $take = "SELECT take('$name')";
	my $versions = "SELECT count(*), count(DISTINCT xmin::text), max(xmax::text) FROM $name WHERE partition_key = 'a'";
	my $why = "SELECT cause, explanation FROM ruststream.why('$name', '%d')";

	make_queue($name, $form, 'NULL', $daily);
	sql("SELECT add('$name', 'a', 1000); CALL ruststream.wait('$name', '1 h')");
	is(sql($take), 'a', "$label: a wait uses no slot");
	is(sql($take, new_session => 1), '', "$label: the key's next task waits");
	sql("SELECT add('$name', 'b', 2), add('$name', NULL, 3); CALL ruststream.wait('$name', '1 h')");
	is(sql($take), 'b - - -', "$label: other keys have their own slots, and rows without a key have no limit");
	is(sql("CALL ruststream.wait(ARRAY['$name'], '0')", new_session => 1), '{}', "$label: throttled tasks end no wait");
	is(sql($versions), '999|1|0', "$label: the waiting tasks are neither written nor locked");
	# The plain edition's occasional survey for its floor may read 1,000 rows.
	cmp_ok(sql(<<"SQL", new_session => 1) =~ s/\A0\n//r, '<', 5000, "$label: nor does each claim read them");
BEGIN;
SELECT count(take('$name')) FROM generate_series(1, 20);
SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = '$name';
COMMIT;
SQL
	like(sql(sprintf $why, 2), qr/^rate_limit\|.*rate_limit_per_key of 1 per 1 day/, "$label: why names the limit");
	like(sql(sprintf $why, 500), qr/rate_limit_per_key of 1 per 1 day/, "$label: also for a later task of the key");
	is( sql("SELECT state, explanation FROM ruststream.status WHERE subscription = '$name'"),
		'ok|rate_limit_per_key of 1 per 1 day',
		"$label: status names the limit");

	sql("SELECT ruststream.alter_subscription('$name', rate_period => '300 ms')");
	like(sql("CALL ruststream.wait('$name', '1 h'); $take"), qr/^a/, "$label: a new limit applies immediately");
	like(sql("CALL ruststream.wait('$name', '1 h'); $take"), qr/^[ab]/, "$label: the end of a slot ends a wait");
	sql("SELECT ruststream.unsubscribe('$name')");
	return;
}

sub test_time_slices
{
	my $serve = q{CALL ruststream_internal.serve('sliced', 1, NULL)};

	make_queue('sliced', 'lease', "'handle'", "workers => 0, $daily");
	sql(q{SELECT add('sliced', 'a'); CALL ruststream.drain('sliced')});
	is(sql('SELECT count(*) FROM sliced'), '0', "$database: a drain does not wait for a key without a task");
	sql(q{SELECT add('sliced', 'a')});
	like(sql($serve), qr/^-\d+$/, "$database: a poller does not prolong its rests while a key is throttled");
	sql("SELECT add('sliced', 'b'); $serve");
	is(sql('SELECT partition_key FROM sliced'), 'a', "$database: a time slice serves the other keys");
	sql(q{SELECT ruststream.unsubscribe('sliced')});
	return;
}

# The row of key "b" makes the claim of all three keys fail, at its statement or at its check of deferred triggers.
sub test_refused
{
	for my $timing (qw(immediate deferred))
	{
		make_queue($timing, 'lease', 'NULL', $daily);
		sql(<<"SQL");
CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE check_violation; END';
CREATE CONSTRAINT TRIGGER refuse AFTER UPDATE ON "$timing" DEFERRABLE INITIALLY $timing FOR EACH ROW
	WHEN (NEW.partition_key = 'b' AND NEW.locked_until IS NOT NULL) EXECUTE FUNCTION refuse();
SELECT add('"$timing"', key) FROM unnest('{a, b, c}'::text[]) AS key;
SQL
		is(sql("SELECT take('$timing')"), 'a c', "$database, $timing: a failed claim uses no slot");
	}
	return;
}

sub test_settings
{
	my $subscribe = q{SELECT ruststream.subscribe('wrong', ruststream.create_queue('wrong', 'lease'), NULL, %s)};

	like(
		error_of(sprintf $subscribe, 'rate_limit_per_key => 1'),
		qr/rate_limit_per_key needs fair.*HINT/s,
		"$database: the limit needs fair");
	like(
		error_of(sprintf $subscribe, 'rate_limit_per_key => 0'),
		qr/rate_limit_per_key cannot be 0/,
		"$database: and a positive number");
	return;
}

$database = 'plain';
sql($setup);
compete('leases', 'lease', 'workers => 0, workers_per_key => 3', ('ruststream.drain', 'claim_all') x 2);
compete('drained', 'lease', 'workers => 0', 'ruststream.drain');
test_throttled('lease');
test_time_slices();
test_refused();
test_settings();
like(error_of(<<"SQL"), qr/rate_limit_per_key needs the extension.*HINT/s, 'plain: row locks are refused');
SELECT ruststream.subscribe('locks', ruststream.create_queue('locks', partition_key => true), NULL, fair => true, $daily);
SQL

make_queue('passing', 'lease', 'NULL', 'rate_limit_per_key => 1000000');
sql(q{SELECT add('passing', i::text) FROM generate_series(1, 300) AS i;} . q{SELECT take('passing', 10);} x 30);
is(sql(<<'SQL'), '0|t', 'plain: claims delete the passed slots of other keys');
SELECT (SELECT count(*) FROM passing), count(*) < 100 FROM ruststream_internal.memo WHERE kind LIKE 'slot %';
SQL

$database = 'postgres';
sql($setup);
compete('locks', 'row_lock', 'workers => 3, workers_per_key => 3', 'ruststream.drain', 'claim_all');
compete('leases', 'lease', 'workers => 3');
compete('shared', 'row_lock', 'deliveries_per_commit => 10');
compete('drained', 'row_lock', 'workers => 0', 'ruststream.drain');
test_throttled($_) for qw(lease row_lock);
test_time_slices();
test_refused();
test_settings();

sql(q{CREATE FUNCTION slow(jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.02)'});
make_queue('released', 'row_lock', "'slow'", "deliveries_per_commit => 10, $daily");
sql(q{SELECT add('released', i::text) FROM generate_series(1, 5) AS i});
wait_for_empty($node, 'released', 'the rows that an early commit releases use no slot');

# One subscription has at most 16,384 entries, and the first keys lack room a little earlier.
my $explanation = q{SELECT explanation FROM ruststream.status WHERE subscription = 'crowded'};
make_queue('crowded', 'row_lock', 'NULL', $daily);
sql(<<'SQL');
CREATE PROCEDURE crowd(first integer, last integer) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO crowded (payload, partition_key) SELECT '[]', i FROM generate_series(first, last) AS i;
	WHILE take('crowded') IS NOT NULL LOOP
		COMMIT;
	END LOOP;
END $$;
CALL crowd(1, 10000);
SQL
is(sql("SELECT count(*) FROM crowded; $explanation"), "0\nserved by ruststream.claim", '10,000 keys have room');
sql('CALL crowd(10001, 16400)');
like(sql($explanation), qr/no room for a further key/, 'status says if a further key has none');
like(
	sql(q{SELECT explanation FROM ruststream.why('crowded', (SELECT min(id) FROM crowded)::text)}),
	qr/rate_limit_per_key .* no room for a further key/,
	'so does why');
make_queue('neighbour', 'row_lock', 'NULL', $daily);
sql(q{SELECT add('neighbour', i::text) FROM generate_series(1, 50) AS i});
is(sql(q{SELECT count(*) FROM string_to_table(take('neighbour'), ' ')}), '50', 'other subscriptions still have room');
sql(q{SELECT ruststream.alter_subscription('crowded', rate_period => '1 ms'); CALL crowd(1, 0)});
is(sql('SELECT count(*) FROM crowded'), '0', 'the waiting keys get the entries of passed slots');

done_testing();
