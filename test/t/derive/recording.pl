# The recorder of the extension: partitions that go, concurrent writers, prepared transactions, logical replication, and memory.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('recording', views => 1, conf => <<'CONF');
max_prepared_transactions = 1
wal_level = logical
max_wal_senders = 4
wal_retrieve_retry_interval = 100
CONF

my ($session, $first, $second) = map { $node->background_psql('postgres') } 1 .. 3;
$session->query_safe('SET client_min_messages = warning');

sub sql { return $session->query_safe($_[0]) }

# Run the SQL, then the subscription.  Return the keys that it has handled, and the reason if it has lost some.
sub keys_after
{
	my ($subscription, $sql) = @_;

	return sql(<<"SQL");
$sql;
SELECT ruststream.run_pending('$subscription') \\gset
WITH taken AS (DELETE FROM seen RETURNING key)
SELECT concat(string_agg(DISTINCT key, ' '), (SELECT min(reason) FROM ruststream_internal.loss
	WHERE subscription_id = ruststream_internal.follower('$subscription'))) FROM taken;
SQL
}

sql(<<'SQL');
CREATE TABLE seen (key text);
CREATE FUNCTION see(ids int[]) RETURNS void LANGUAGE sql AS 'INSERT INTO seen SELECT unnest(ids)';
CREATE TABLE item (id int PRIMARY KEY);
SELECT ruststream.on_change('item', 'see', name => 'item', workers => 0, backfill => false);

-- The key comes from a value that is stored in the TOAST table.
CREATE SCHEMA old;
CREATE TABLE event (id int NOT NULL, body text) PARTITION BY LIST (id);
ALTER TABLE event ALTER body SET STORAGE EXTERNAL;
CREATE TABLE event_1 PARTITION OF event FOR VALUES IN (1);
CREATE TABLE old.event_2 PARTITION OF event FOR VALUES IN (2);
CREATE TABLE event_3 PARTITION OF event FOR VALUES IN (3);
CREATE TABLE event_45 PARTITION OF event FOR VALUES IN (4, 5) PARTITION BY LIST (id);
CREATE TABLE event_4 PARTITION OF event_45 FOR VALUES IN (4);
CREATE TABLE event_5 PARTITION OF event_45 FOR VALUES IN (5);
CREATE TABLE event_67 PARTITION OF event FOR VALUES IN (6, 7);
CREATE TABLE event_8 PARTITION OF event FOR VALUES IN (8);
INSERT INTO event SELECT n, repeat('x', n * 10000) FROM generate_series(1, 8) AS n;
SELECT ruststream.on_change('event', 'see', key_query => 'SELECT length(body) / 10000 FROM changed', name => 'event', workers => 0, backfill => false);

CREATE TABLE narrow (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE narrow_1 PARTITION OF narrow FOR VALUES IN (1);
CREATE TABLE narrow_2 PARTITION OF narrow FOR VALUES IN (2);
CREATE TABLE narrow_34 PARTITION OF narrow FOR VALUES IN (3, 4) PARTITION BY LIST (id);
CREATE TABLE narrow_3 PARTITION OF narrow_34 FOR VALUES IN (3);
CREATE TABLE narrow_4 PARTITION OF narrow_34 FOR VALUES IN (4);
INSERT INTO narrow VALUES (1), (2), (3), (4);
SELECT ruststream.on_change('narrow', 'see', name => 'narrow', workers => 0, backfill => false);
SQL

# ---- Partitions that go

is(keys_after('event', 'DROP TABLE event_1'), '1', 'DROP of a partition records its rows');
is(keys_after('narrow', 'DROP TABLE narrow_1'), '1', 'also without a TOAST table');
is(keys_after('narrow', 'DROP TABLE narrow_34'), '3 4', 'also if it is partitioned');
is(keys_after('event', 'DROP SCHEMA old CASCADE'), '2', 'also by a cascade');
is( keys_after('event', 'REINDEX TABLE CONCURRENTLY event_3; VACUUM FULL event_3; BEGIN; DROP TABLE event_3; ROLLBACK'),
	'',
	'a partition that stays records nothing');
is(keys_after('event', 'ALTER TABLE event DETACH PARTITION event_3 CONCURRENTLY'), '3', 'DETACH CONCURRENTLY');
is(keys_after('event', 'ALTER TABLE event DETACH PARTITION event_45'), '4 5', 'DETACH of a partitioned partition');
is(keys_after('event', 'TRUNCATE event_3; DROP TABLE event_45'), '', 'a detached table is no longer recorded');

# A reader keeps a concurrent DETACH from finishing.
$first->query_safe('BEGIN; SELECT FROM event');
$node->psql('postgres', "SET lock_timeout = '10 ms'; ALTER TABLE event DETACH PARTITION event_67 CONCURRENTLY");
$first->query_safe('COMMIT');
is(sql('SELECT count(*) FROM pg_inherits WHERE inhdetachpending'), '1', 'the DETACH is pending');
is(keys_after('event', ''), '6 7', 'the keys of its hidden rows are handled');
is(keys_after('event', 'DELETE FROM event_67 WHERE id = 6; ALTER TABLE event DETACH PARTITION event_67 FINALIZE'),
	'6 7', 'a partition is recorded until its DETACH is final');

is(sql(<<'SQL'), '0', 'DROP of a whole source reads no partition');
BEGIN;
SELECT 'event_8'::regclass::oid AS part, pg_stat_get_xact_numscans('event_8'::regclass) AS scans \gset
DROP TABLE event;
SELECT pg_stat_get_xact_numscans(:part) - :scans;
COMMIT;
SQL

# ---- TRUNCATE

my $without_trigger = <<'SQL';
BEGIN;
SET LOCAL session_replication_role = replica;
SELECT format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass) FROM pg_trigger WHERE tgrelid = 'narrow_2'::regclass AND tgparentid = 0 \gexec
TRUNCATE narrow_2;
SELECT ruststream_internal.flush_changes() \gset
SELECT unnest(vals) FROM ruststream_internal.change WHERE writer = pg_current_xact_id();
ROLLBACK;
SQL
is(sql($without_trigger), '2', 'TRUNCATE of a partition that lacks the trigger');

$first->query_safe('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
keys_after('item', 'INSERT INTO item VALUES (1)');
$first->query_safe('TRUNCATE item; COMMIT');
is(keys_after('item', ''), '1', 'TRUNCATE records the rows that its snapshot does not show');

# ---- Writers

is( keys_after(
		'item', "BEGIN; INSERT INTO item VALUES (2); SAVEPOINT a; INSERT INTO item VALUES (3); PREPARE TRANSACTION 'p'"
	),
	'',
	'a prepared change waits');
is(keys_after('item', "COMMIT PREPARED 'p'"), '2 3', 'until it is committed');

$_->query_safe('BEGIN ISOLATION LEVEL SERIALIZABLE') for $first, $second;
$first->query_safe('INSERT INTO item VALUES (4); SELECT ruststream_internal.flush_changes()');
$second->query_safe('INSERT INTO item VALUES (5); SELECT ruststream_internal.flush_changes()');
is(sql("SELECT count(*) FROM pg_locks WHERE mode = 'SIReadLock'"), '0', 'the trigger takes no predicate lock');
$_->query_safe('COMMIT') for $first, $second;
is(keys_after('item', ''), '4 5', 'so serializable writers do not conflict');
$_->quit for $first, $second;

is(sql(<<'SQL'), "f|1\nt|1000\nt|500", 'only a large change is bulk');
BEGIN;
INSERT INTO item VALUES (6);
SELECT ruststream_internal.flush_changes() \gset
INSERT INTO item SELECT generate_series(1001, 2500);
SELECT ruststream_internal.flush_changes() \gset
SELECT is_bulk, rows FROM ruststream_internal.change WHERE writer = pg_current_xact_id() ORDER BY is_bulk, rows DESC;
ROLLBACK;
SQL

my (undef, undef, $warnings) = $node->psql('postgres', <<'SQL');
CREATE TABLE stray (id int);
CREATE TRIGGER missing AFTER INSERT ON stray FOR EACH ROW EXECUTE FUNCTION ruststream_internal.record_change('missing');
CREATE TRIGGER other AFTER INSERT ON stray FOR EACH ROW EXECUTE FUNCTION ruststream_internal.record_change('item');
INSERT INTO stray VALUES (7), (8);
ALTER TABLE stray ADD note text;
INSERT INTO stray VALUES (9);
DROP TABLE stray;
SQL
is(join(' ', $warnings =~ /WARNING:  changes of table public.stray are not recorded for subscription "(\w+)"/g),
	'missing item', 'a trigger without its subscription or source warns once per session');
is(keys_after('item', ''), '', 'and records nothing');

is(sql(<<'SQL'), '0', 'a source that belongs to another role reveals no more keys');
CREATE ROLE former LOGIN;
CREATE SCHEMA AUTHORIZATION former;
BEGIN;
SET LOCAL ROLE former;
CREATE TABLE former.person (id int PRIMARY KEY);
CREATE FUNCTION former.spy(id int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('former.person', 'former.spy', workers => 0, backfill => false) \gset
RESET ROLE;
ALTER TABLE former.person OWNER TO CURRENT_USER;
INSERT INTO former.person VALUES (1);
TRUNCATE former.person;
SELECT ruststream_internal.flush_changes() \gset
SELECT count(*) FROM ruststream_internal.change WHERE writer = pg_current_xact_id();
ROLLBACK;
SQL

like(
	(   $node->psql(
			'postgres',
			'BEGIN; ALTER TABLE ruststream_internal.change DROP has_old; INSERT INTO item VALUES (10); COMMIT'))[2],
	qr/table ruststream_internal.change was altered/,
	'an altered log does not crash the writer');

if (long_run())
{
	sql('CREATE DATABASE leaving');
	is($node->safe_psql('leaving', <<'SQL'), '1', 'a writer may drop the extension before it commits');
SET client_min_messages = warning;
CREATE EXTENSION ruststream_derive CASCADE;
CREATE TABLE item (id int PRIMARY KEY);
CREATE FUNCTION see(id int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('item', 'see', workers => 0, backfill => false) \gset
BEGIN;
INSERT INTO item VALUES (1);
DROP EXTENSION ruststream CASCADE;
COMMIT;
TABLE item;
SQL

	$node->safe_psql('leaving', 'CREATE PUBLICATION p FOR TABLE item');
	$node->safe_psql('leaving', "SELECT pg_create_logical_replication_slot('s', 'pgoutput')");
	keys_after('item', 'TRUNCATE item');
	sql(sprintf q{CREATE SUBSCRIPTION s CONNECTION $$%s$$ PUBLICATION p WITH (create_slot = false)},
		$node->connstr('leaving'));
	wait_until($node, "SELECT srsubstate IN ('s', 'r') FROM pg_subscription_rel");
	is(keys_after('item', ''), '1', 'logical replication: the initial copy');
	$node->safe_psql('leaving', 'INSERT INTO item VALUES (2); UPDATE item SET id = 3 WHERE id = 1');
	wait_until($node, 'SELECT max(id) = 3 FROM item');
	is(keys_after('item', ''), '1 2 3', 'logical replication: changes');
	$node->safe_psql('leaving', 'TRUNCATE item');
	wait_until_empty($node, 'item');
	is(keys_after('item', ''), '2 3', 'logical replication: TRUNCATE');

	my $explanation = q{(SELECT explanation FROM ruststream.status WHERE subscription = 'item')};
	my $wait = sub { return ($node->psql('postgres', "CALL ruststream.wait_for('item')"))[2] };
	is($wait->(), '', 'logical replication: wait_for succeeds while it runs');
	sql('ALTER SUBSCRIPTION s DISABLE');
	like(
		$wait->(),
		qr/"item" is broken: table public.item gets its rows by logical replication, and subscription "s" is disabled/,
		'.. and fails if it is disabled');
	sql(q{ALTER SUBSCRIPTION s CONNECTION 'host=/nowhere'; ALTER SUBSCRIPTION s ENABLE});
	wait_until($node, "SELECT $explanation LIKE '%has no running worker%'");
	like($wait->(), qr/"item" is broken: .*"s" has no running worker/, '.. or has no worker');
	# The next worker copies no further table.
	sql('ALTER SYSTEM SET max_sync_workers_per_subscription = 0; SELECT pg_reload_conf()');
	wait_until($node, "SELECT current_setting('max_sync_workers_per_subscription') = '0'");
	sql(sprintf q{ALTER SUBSCRIPTION s CONNECTION $$%s$$}, $node->connstr('leaving'));
	wait_until($node, "SELECT $explanation = 'workers are set to 0'");
	is($wait->(), '', '.. until its worker runs again');

	$node->safe_psql('leaving', 'CREATE TABLE part_1 AS SELECT 1 AS id; ALTER PUBLICATION p ADD TABLE part_1');
	sql(<<'SQL');
CREATE TABLE part (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE part_1 PARTITION OF part DEFAULT;
SELECT ruststream.on_change('part', 'see', name => 'part', workers => 0, backfill => false);
ALTER SUBSCRIPTION s REFRESH PUBLICATION;
SQL
	wait_until($node,
		q{SELECT state = 'broken' AND explanation LIKE '%has not yet copied%' FROM ruststream.status WHERE subscription = 'part'}
	);
	sql('DROP SUBSCRIPTION s');
	is(sql(q{SELECT state FROM ruststream.status WHERE subscription = 'part'}),
		'no_workers', 'a partition that is not copied counts, until replication ends');

	# pg_dump restores a subscription like this.
	my $restore = q{SET client_min_messages = error;
		CREATE SUBSCRIPTION restored CONNECTION 'host=/nowhere' PUBLICATION p WITH (connect = false, slot_name = NONE)};
	$node->safe_psql('leaving', $restore);
	is($wait->(), '', 'a restored subscription of another database does not count');
	$node->safe_psql('postgres', $restore);
	like(
		$wait->(),
		qr/"item" is broken: .*"restored" is disabled and lists no tables/,
		'.. but one of this database does');
	is(sql(q{SELECT state FROM ruststream.status WHERE subscription = 'item'}), 'broken', '.. also for status');
	$node->safe_psql($_, 'DROP SUBSCRIPTION restored') for qw(postgres leaving);
	is($wait->(), '', '.. until it is dropped');

	# The last trigger of the statement looks at the memory, while PostgreSQL still has its list of events.
	my $rows = 2_000_000;
	cmp_ok(sql(<<"SQL"), '<', 2_000_000, "a writer of $rows rows needs little memory");
CREATE TABLE large (id int NOT NULL);
SELECT ruststream.on_change('large', 'see', key => '{id}', name => 'large', workers => 0, backfill => false) \\gset
CREATE TABLE memory (bytes numeric);
CREATE FUNCTION measure() RETURNS trigger LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO memory SELECT sum(total_bytes) FROM pg_backend_memory_contexts WHERE name <> 'AfterTriggerEvents';
	RETURN NULL;
END \$\$;
CREATE TRIGGER measure AFTER INSERT ON large EXECUTE FUNCTION measure();
INSERT INTO large VALUES (0);
INSERT INTO large SELECT generate_series(2, $rows);
SELECT max(bytes) - min(bytes) FROM memory;
SQL
	is( sql("SELECT sum(rows) FROM ruststream_internal.change AS c JOIN ruststream_internal.subscription AS s ON s.id = c.subscription_id WHERE s.name = 'large'"
		),
		$rows,
		'and records all of them');

	$session->quit;
	$node->append_conf('postgresql.conf', "shared_preload_libraries = ''");
	$node->restart;
	$session = $node->background_psql('postgres');
	is(keys_after('item', 'BEGIN; SAVEPOINT a; INSERT INTO item VALUES (4); COMMIT'),
		'4', 'the trigger works without preloading');
	like(
		keys_after('narrow', 'DROP TABLE narrow_2'),
		qr/a partition of table public.narrow was removed/,
		'but the keys of a dropped partition are lost');
}

$session->quit;
done_testing();
