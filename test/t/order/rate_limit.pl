# rate_limit in both editions: competing workers keep it, and a task that waits for it stays untouched.
use strict;
use warnings;

use DBD::Pg qw(PG_ASYNC);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

$ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";
my $node = new_node('rate_limit', conf => 'ruststream.max_workers = 8');
my $script = plain_script();
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file($script));

my $database;
sql_connects_to($node, database => \$database);

sub error_of { return ($node->psql($database, $_[0]))[2] }

# A delivery was counted at some time between "earliest" and "latest".  A stall only widens that range.
my $setup = <<'SQL';
CREATE TABLE begun (earliest timestamptz, latest timestamptz, pid integer DEFAULT pg_backend_pid());
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO begun SELECT max(latest), clock_timestamp() FROM begun WHERE pid IN (0, pg_backend_pid())
$$;
CREATE PROCEDURE claim_all(name text) LANGUAGE plpgsql AS $$
DECLARE
	earliest timestamptz;
	task record;
BEGIN
	WHILE (SELECT count(*) FROM begun WHERE pid <> 0) < 60 LOOP
		CALL ruststream.wait(name, '50 ms');
		earliest := clock_timestamp();
		SELECT * INTO task FROM ruststream.claim(name);
		CONTINUE WHEN task.id IS NULL;
		INSERT INTO begun VALUES (earliest, clock_timestamp());
		PERFORM ruststream.settle(name, task.id, lease => task.lease);
		COMMIT;
	END LOOP;
END $$;
SQL

# Deliver 60 tasks at 100 per second, with a session for each of the calls.  Only the limit ends a worker's sleep.
sub compete
{
	my ($name, $queue, $settings, @calls) = @_;
	my @sessions = map { $node->open_session($database) } @calls;

	sql(<<"SQL");
TRUNCATE begun;
INSERT INTO begun VALUES (NULL, clock_timestamp(), 0);
SELECT ruststream.create_queue('$name', $queue, retention => '0');
SELECT count(ruststream.publish('$name', '{}')) FROM generate_series(1, 60);
SELECT ruststream.subscribe('$name', '$name', 'handle', rate_limit => 100, poll_interval => '1 h', $settings);
SQL
	$sessions[$_]->do("CALL $calls[$_]('$name')", { pg_async => PG_ASYNC }) for 0 .. $#calls;
	$_->pg_result for @sessions;
	wait_until_empty($node, $name, $database);
	# A span may also hold a slot that was saved, and one more claim.
	is(sql(<<'SQL'), '60|0', "$database, $name: no span holds more deliveries than the limit allows");
SELECT count(DISTINCT a.ctid), count(*) FILTER (WHERE n > 2 + 100 * extract(epoch FROM b.latest - a.earliest))
FROM begun AS a JOIN begun AS b ON b.latest > a.earliest,
	LATERAL (SELECT count(*) FROM begun WHERE earliest >= a.earliest AND latest <= b.latest) AS s (n)
SQL
	sql("SELECT ruststream.unsubscribe('$name')");
}

# With one slot per day, no slot passes during the test.
sub test_waiting
{
	my $claim = q{SELECT count(*) FROM ruststream.claim('daily')};

	sql(<<'SQL');
SELECT ruststream.create_queue('daily', form => 'lease', retention => '0');
SELECT ruststream.subscribe('daily', 'daily', NULL, rate_limit => 1, rate_period => '1 day', retry_delay => '0');
SQL
	is( sql("$claim; SELECT count(ruststream.publish('daily', '{}')) FROM generate_series(1, 9); CALL ruststream.wait('daily', '0');"
			  . q{SELECT ruststream.settle('daily', id, ruststream.retry(), lease) FROM ruststream.claim('daily')}),
		"0\n9\nf",
		"$database: an empty claim and a wait use no slot");
	is(sql($claim, new_session => 1), '0', "$database: the retry and the other tasks wait");
	is(sql('SELECT count(DISTINCT xmin::text), count(locked_until) FROM daily WHERE id > 1'),
		'1|0', "$database: the waiting tasks are unchanged");
	like(
		sql(q{SELECT cause, explanation FROM ruststream.why('daily', '2')}),
		qr/^rate_limit\|.*rate_limit of 1 per 1 day/,
		"$database: why names the limit");
	like(
		sql(q{SELECT state, explanation FROM ruststream.status WHERE subscription = 'daily'}),
		qr/^ok\|.*rate_limit of 1 per 1 day/,
		"$database: status names the limit");
	for my $period ('70000000 mons -2100000000 days +1 s', '-100000000 days +2400000001 h')
	{
		like(
			error_of("SELECT ruststream.alter_subscription('daily', rate_period => '$period')"),
			qr/rate_period is out of range/,
			"$database: a period of $period is refused, because it could overflow in status");
	}

	sql(q{SELECT ruststream.alter_subscription('daily', rate_limit => 20, rate_period => '1 s')});
	is(sql(<<'SQL'), "4\nt", "$database: a new limit applies immediately, and a claim of 4 rows uses 4 slots");
CALL ruststream.wait('daily', '1 h');
CREATE TEMP TABLE began AS SELECT clock_timestamp() AS at;
SELECT count(*) FROM ruststream.claim('daily', 4);
CALL ruststream.wait('daily', '1 h');
SELECT clock_timestamp() - at >= '189 ms' FROM began;
SQL

	is(sql(<<'SQL'), "\n\n1\n0", "$database: drain does not wait for the limit if no task is due");
SELECT NULL FROM ruststream.create_queue('once', form => 'lease', retention => '0');
SELECT ruststream.subscribe('once', 'once', 'handle', workers => 0, rate_limit => 1, rate_period => '1 day');
SELECT ruststream.publish('once', '{}');
CALL ruststream.drain('once');
SELECT count(*) FROM once;
SQL

	like(
		error_of(
			<<'SQL'), qr/tasks that still wait for a retry: 1$/m, "$database: nor if the tasks are in a long backoff, or behind such a task");
CREATE TABLE failing (id int PRIMARY KEY, lease timestamptz, key text DEFAULT 'a');
CREATE INDEX ON failing (key, id);
CREATE INDEX ON failing (key, lease) WHERE lease IS NOT NULL;
CREATE FUNCTION fail(failing) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'bad'; END $$;
SELECT ruststream.attach_queue('failing', 'id', partition_key_column => 'key', locked_until_column => 'lease', delete_finished => true);
SELECT ruststream.subscribe('failing', 'failing', 'fail', workers => 0, rate_limit => 1, rate_period => '1 day', retry_delay => '1 h');
INSERT INTO failing VALUES (1), (2);
CALL ruststream.drain('failing');
SELECT ruststream.unsubscribe('failing');
SQL

	for my $form ('lease', $database eq 'plain' ? () : qw(row_lock advisory_lock))
	{
		my $lock_key = $form eq 'advisory_lock' ? "'{id}'" : 'NULL';

		like(
			error_of(
				<<"SQL"), qr/task 1, attempt 1.*task 2, attempt 1.*locks: 0/s, "$database, $form: a drain's look for a task leaves no trace");
SELECT ruststream.create_queue('look_$form', '$form', lock_key => $lock_key, retention => '0');
CREATE FUNCTION show_$form(jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS \$\$ BEGIN RAISE NOTICE 'task %, attempt %', d.id, d.attempt; END \$\$;
SELECT ruststream.subscribe('look', 'look_$form', 'show_$form', workers => 0, rate_limit => 5);
INSERT INTO look_$form (payload) VALUES ('1'), ('2');
CALL ruststream.drain('look');
DO \$\$ BEGIN RAISE NOTICE 'locks: %', (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()); END \$\$;
SELECT ruststream.unsubscribe('look');
SQL
	}
}

# These drains sleep for seconds, so they belong to the long run, which does not repeat the other checks.
if (long_run())
{
	foreach my $name (qw(plain postgres))
	{
		$database = $name;
		like(error_of(<<'SQL'), qr/attempt [2-4]$/m, "$database: the waits for a backoff count together");
CREATE FUNCTION not_yet(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.retry()';
SELECT ruststream.subscribe('again', ruststream.create_queue('again', retention => '0'), 'not_yet', workers => 0, retry_delay => '4.5 s', max_retry_delay => '4.5 s');
SELECT ruststream.publish('again', '{}');
CALL ruststream.drain('again');
DO $$ BEGIN RAISE NOTICE 'attempt %', (SELECT attempt FROM again); END $$;
SELECT ruststream.unsubscribe('again');
SQL
	}
}

$database = 'plain';
sql($setup);
compete('leases', "form => 'lease'", 'workers => 0', ('ruststream.drain', 'claim_all') x 4);
test_waiting();
like(
	error_of(
		q{SELECT ruststream.subscribe('locks', ruststream.create_queue('locks', retention => '0'), NULL, rate_limit => 1)}
	),
	qr/rate_limit needs the extension.*HINT/s,
	'plain: row locks are refused');

# An open transaction keeps its deleted rows, as an old snapshot does.  Reading all of them would take a million entries.
$node->close_sessions;
is(sql(<<'SQL'), "1000\n1000\n0|t", 'plain: the record of a claim does not read the records of all earlier claims');
VACUUM ANALYZE ruststream_internal.memo;
BEGIN;
SELECT count(ruststream_internal.remember(-1, 'rate', i::text)) FROM generate_series(1, 1000) AS i;
SELECT ruststream_internal.recall(-1, 'rate');
SELECT pg_stat_get_xact_numscans('ruststream_internal.memo'::regclass),
	pg_stat_get_xact_tuples_returned('ruststream_internal.memo_pkey'::regclass) < 100000;
ROLLBACK;
SQL

$database = 'postgres';
sql($setup);
compete('locks', "form => 'row_lock'", 'workers => 8', ('ruststream.drain', 'claim_all') x 2);
compete('leases', "form => 'lease', partition_key => true", 'workers => 8, fair => true');
compete('drains', "form => 'advisory_lock', lock_key => 'drains-{id}'", 'workers => 0', ('ruststream.drain') x 8);
test_waiting();

is(sql(<<'SQL'), "2\n\n1\n0", 'a rollback releases no slot');
SELECT count(ruststream.publish(q, '{}')) FROM ruststream.create_queue('undone', retention => '0') AS q, generate_series(1, 2);
SELECT ruststream.subscribe('undone', 'undone', NULL, rate_limit => 1, rate_period => '1 day');
BEGIN;
SELECT count(*) FROM ruststream.claim('undone');
ROLLBACK;
SELECT count(*) FROM ruststream.claim('undone');
SQL

$node->append_conf('postgresql.conf', 'ruststream.max_workers = 1');
$node->restart;
sql(q{SELECT ruststream.alter_subscription('undone', handler => 'handle', deliveries_per_commit => 10)});
wait_until($node, 'SELECT count(*) FROM undone', '1');
sql(q{SELECT ruststream.subscribe('other', q, 'handle'), ruststream.publish(q, '{}') FROM ruststream.create_queue('other', retention => '0') AS q}
);
wait_for_empty($node, 'other', 'the only worker serves other subscriptions while it waits for the limit');
is(sql('SELECT count(*) FROM undone'), '1', 'a shared commit does not use the slots of later days');

done_testing();
