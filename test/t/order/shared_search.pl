# During a backlog, workers share one search.  That saves index scans, and hides nothing that a statement would notice.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('shared_search', conf => "autovacuum = off\nlog_statement = none");
my $gate = $node->open_session('postgres');
my $tasks = 1000;

sql_connects_to($node, role => 'app');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app');
sql(<<'SQL');
CREATE TABLE handled (number bigint GENERATED ALWAYS AS IDENTITY, task jsonb, at timestamptz DEFAULT clock_timestamp());

-- Log a task.  It waits for the gate if its payload says so.
CREATE FUNCTION note(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO handled (task) VALUES (task);
	IF task -> 'waits' = 'true' THEN
		PERFORM pg_advisory_xact_lock_shared(1, 1);
	END IF;
END $$;
SQL

sub create_queue
{
	my ($name, $form, $count) = @_;
	my $key = $form eq 'advisory_lock' ? ", lock_key => '$name-{id}'" : '';

	sql(<<"SQL");
TRUNCATE handled RESTART IDENTITY;
SELECT ruststream.create_queue('$name', form => '$form'$key);
INSERT INTO $name (payload) SELECT jsonb_build_object('id', i, 'waits', i = 5) FROM generate_series(1, $count) AS i
SQL
	return;
}

# Subscribe one worker, and let it wait in the fifth task.  It has listed the following rows by then.
sub stop_at_gate
{
	my ($queue, $handler, $options) = @_;

	$handler //= 'note';
	$gate->do('SELECT pg_advisory_lock(1, 1)');
	sql("SELECT ruststream.subscribe('$queue', '$queue', '$handler', workers => 1" . ($options // '') . ')');
	wait_until($node, q{SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
	return;
}

sub open_gate { return $gate->do('SELECT pg_advisory_unlock(1, 1)'); }
sub order { return sql(q{SELECT string_agg(task ->> 'id', ' ' ORDER BY number) FROM handled}); }

# Return how often the workers have scanned these indexes.  Each reports its counts when it exits.
sub index_scans
{
	my ($queue, $which) = @_;

	wait_until($node, "SELECT count(*) = $tasks FROM handled");
	sql("SELECT ruststream.unsubscribe('$queue')");
	$gate->do(
		q{SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'});
	return sql(<<"SQL");
SELECT sum(idx_scan) FROM pg_stat_user_indexes JOIN pg_index USING (indexrelid)
WHERE relname = '$queue' AND $which
SQL
}

# ------------------------------------------------------------------------------------------------------ index scans

foreach my $form (qw(row_lock lease advisory_lock))
{
	create_queue($form, $form, $tasks);
	sql("SELECT ruststream.subscribe('$form', '$form', 'note', workers => 8)");

	# The other forms write their claims and acks by the primary key.
	my $scans = index_scans($form, $form eq 'row_lock' ? 'true' : 'NOT indisprimary');

	note "$form: $scans scans";
	ok($scans > 0 && $scans < $tasks, "$form: eight workers search less than once per task");
	is(sql('SELECT count(DISTINCT task) FROM handled'), $tasks, "$form: and handle each task once");
}

sql(<<"SQL");
TRUNCATE handled;
CREATE TABLE guarded (id int PRIMARY KEY, body jsonb, done_at timestamptz);
INSERT INTO guarded SELECT i, '{}' FROM generate_series(1, $tasks) AS i;
CREATE INDEX ON guarded (id) WHERE done_at IS NULL;
SELECT ruststream.attach_queue('guarded', id_column => 'id', payload_column => 'body', processed_at_column => 'done_at');
SELECT ruststream.subscribe('guarded', 'guarded', 'note', workers => 8)
SQL
is(sql(q{SELECT count(*) FROM pg_trigger WHERE tgrelid = 'guarded'::regclass AND tgname = 'ruststream_reopened'}),
	1, 'an own table has the trigger against stale saves');
cmp_ok(index_scans('guarded', 'true'), '<', $tasks, 'and still needs less than one index scan per task');

# -------------------------------------------------------------------------------------------------------- the order

# Each of the first tasks makes one of the last urgent, in a way that no trigger of the queue notices.
create_queue('urgent', 'row_lock', $tasks);
sql(<<'SQL');
UPDATE urgent SET priority = -1, retry_after = now() + interval '1 day' WHERE id > 990;
CREATE FUNCTION hurry(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM note(task);
	IF (task ->> 'id')::int % 67 = 0 THEN
		UPDATE urgent SET retry_after = now() WHERE id = 990 + (task ->> 'id')::int / 67;
	END IF;
END $$;
SELECT ruststream.subscribe('urgent', 'urgent', 'hurry', workers => 1)
SQL
wait_until($node, "SELECT count(*) = $tasks FROM handled");
cmp_ok(sql(<<'SQL'), '<', 20, 'an urgent task is usually overtaken by fewer than 20 tasks');
SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY urgent.number - cause.number) FROM handled AS urgent, handled AS cause
WHERE (urgent.task ->> 'id')::int > 990 AND (cause.task ->> 'id')::int = ((urgent.task ->> 'id')::int - 990) * 67
SQL

# These workers use no list, but follow their own cursors.  The first claim is slow, so that its cursor lasts long.
sub order_with_urgent_task
{
	my ($queue, $count, @subscription) = @_;

	stop_at_gate($queue, @subscription);
	$gate->do(qq{INSERT INTO $queue (priority, payload) VALUES (-1, '{"id": 21}')});
	# After slow probes, as on a busy machine, the next one waits four times as long.  Each ran between two tasks.
	$gate->do(<<'SQL');
SELECT pg_sleep_for(greatest('10 ms', 4 * max(gap)))
FROM (SELECT at - lag(at) OVER (ORDER BY number) AS gap FROM handled) AS g
SQL
	open_gate();
	wait_until($node, "SELECT count(*) = $count FROM handled");
	return order();
}

create_queue('secured', 'row_lock', 20);
sql(<<'SQL');
ALTER TABLE secured ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY slow ON secured
USING (id <> 9 AND (id > 1 OR EXISTS (SELECT FROM handled) OR pg_sleep(0.02)::text = '')) WITH CHECK (true);
CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.02); RETURN NULL; END'
SQL
is( order_with_urgent_task('secured', 20),
	join(' ', 1 .. 5, 21, 6 .. 8, 10 .. 20),
	'a policy hides a row, and a cursor hides an urgent row for only 10 ms');

my $linger = 'FOR EACH ROW WHEN (NEW.id = 1 AND OLD.locked_until IS NULL) EXECUTE FUNCTION linger()';
create_queue('batched', 'lease', 20);
sql(<<"SQL");
CREATE TRIGGER linger AFTER UPDATE ON batched $linger;
CREATE FUNCTION note_batch(tasks batched[]) RETURNS void RETURN note((tasks[1]).payload)
SQL
is( order_with_urgent_task('batched', 21, 'note_batch', ', batch_size => 1, transactional => false'),
	join(' ', 1 .. 5, 21, 6 .. 20),
	'so does the cursor of batches');

create_queue('crowded', 'lease', 20);
sql(<<"SQL");
CREATE TRIGGER linger AFTER UPDATE ON crowded $linger;
INSERT INTO crowded (priority, retry_after, payload) SELECT -i, 'infinity', '{}' FROM generate_series(2, 150) AS i
SQL
is(order_with_urgent_task('crowded', 21), join(' ', 1 .. 5, 21, 6 .. 20),
	'and a cursor behind many delayed priorities');

sql(<<"SQL");
TRUNCATE handled;
CREATE TABLE parted (id serial PRIMARY KEY, priority int NOT NULL DEFAULT 0, locked_until timestamptz, payload jsonb)
PARTITION BY RANGE (id);
CREATE TABLE parted_old PARTITION OF parted FOR VALUES FROM (1) TO (21);
CREATE TABLE parted_new PARTITION OF parted DEFAULT;
CREATE INDEX ON parted (priority, id);
CREATE TRIGGER linger AFTER UPDATE ON parted $linger;
SELECT ruststream.attach_queue('parted', id_column => 'id', priority_column => 'priority',
	locked_until_column => 'locked_until', payload_column => 'payload', delete_finished => true);
INSERT INTO parted (payload) SELECT jsonb_build_object('id', i, 'waits', i = 5) FROM generate_series(1, 20) AS i
SQL
is(order_with_urgent_task('parted', 21), join(' ', 1 .. 5, 21, 6 .. 20), 'and a cursor in another partition');

# Uncommitted urgent rows make the first claim slow.  Their commit opens the gate, and their lock key stays held.
SKIP:
{
	skip 'no /proc', 1 unless -e '/proc/self/status';
	my $loader = $node->open_session('postgres');

	sql(<<'SQL');
TRUNCATE handled;
SELECT ruststream.create_queue('held', form => 'advisory_lock', lock_key => 'held{priority}');
INSERT INTO held (payload) SELECT jsonb_build_object('id', i, 'waits', i = 2) FROM generate_series(1, 5) AS i
SQL
	$loader->do(<<'SQL');
SELECT pg_advisory_lock(hashtextextended('held-1', 0));
BEGIN;
SELECT pg_advisory_xact_lock(1, 1);
INSERT INTO held (priority, payload) SELECT -1, '{}' FROM generate_series(1, 50000)
SQL
	sql(q{SELECT ruststream.subscribe('held', 'held', 'note', workers => 1)});
	$loader->do(<<'SQL');
DO $$
DECLARE
	worker int;
BEGIN
	WHILE worker IS NULL LOOP
		worker := (SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted);
		PERFORM pg_sleep(0.01);
	END LOOP;
	CREATE TABLE before AS SELECT path, pg_read_file(path) AS status FROM format('/proc/%s/status', worker) AS path;
END $$;
COMMIT
SQL
	wait_until($node, 'SELECT count(*) = 5 FROM handled');
	my ($before, $after) =
	  $node->safe_psql('postgres', 'SELECT status, pg_read_file(path) FROM before') =~ /VmPeak:\s*(\d+) kB/g;
	cmp_ok($after - $before, '<', 20_000, 'the probe needs no memory for the rows of a held key');
	sql(q{SELECT ruststream.unsubscribe('held')});
	$loader->do('SELECT pg_advisory_unlock_all()');
}

# ------------------------------------------------------------------------------------------ what a statement would do

create_queue('revoked', 'row_lock', 20);
stop_at_gate('revoked');
sql('REVOKE SELECT ON revoked FROM app');
open_gate();
wait_until($node, q{SELECT state = 'broken' FROM ruststream.status WHERE subscription = 'revoked'});
is(sql(q{SELECT count(*) FROM handled WHERE (task ->> 'id')::int > 5}), 0, 'a REVOKE stops the claims of listed rows');
sql(q{SELECT ruststream.unsubscribe('revoked')});

create_queue('ignored', 'lease', 20);
sql(<<'SQL');
CREATE FUNCTION ignore() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
CREATE TRIGGER ignore BEFORE UPDATE ON ignored FOR EACH ROW WHEN (OLD.id = 3) EXECUTE FUNCTION ignore()
SQL
stop_at_gate('ignored');
is( sql(q{SELECT DISTINCT message FROM ruststream.failure WHERE subscription = 'ignored'}),
	'the claim of a row changed nothing',
	'a lease that a trigger prevents is reported before the backlog ends');
open_gate();
wait_until($node, 'SELECT count(*) = 19 FROM handled');
sql(q{SELECT ruststream.unsubscribe('ignored')});

create_queue('referred', 'row_lock', 20);
stop_at_gate('referred');
$gate->do('BEGIN; SELECT FROM referred WHERE id = 7 FOR UPDATE; SELECT FROM referred WHERE id = 9 FOR KEY SHARE');
open_gate();
wait_until($node, 'SELECT count(*) = 19 FROM handled');
$gate->do('COMMIT');
wait_until($node, 'SELECT count(*) = 20 FROM handled');
is(order(), join(' ', 1 .. 6, 8 .. 20, 7), 'a claim skips a locked row, but not one that a foreign key refers to');

# The rows lack an added column, and have a dropped one and values in the TOAST table.
my %id_of = (
	int2 => 'i',
	uuid => q{lpad(i::text, 32, '0')::uuid},
	text => q{lpad(i::text, CASE WHEN i < 150 THEN 3 ELSE 100 END, '0')});
foreach my $type (sort keys %id_of)
{
	my $queue = "own_$type";

	sql(<<"SQL");
TRUNCATE handled;
CREATE TABLE $queue (old text DEFAULT 'old', id $type PRIMARY KEY, priority int2 NOT NULL, attempt int2, body text);
ALTER TABLE $queue ALTER body SET STORAGE EXTERNAL;
CREATE INDEX ON $queue (priority, id);
INSERT INTO $queue (id, priority, attempt, body)
SELECT $id_of{$type}, i / 70 - 1, nullif(i % 3, 1), repeat(i::text, nullif(i % 4, 0) * 1000)
FROM generate_series(1, 200) AS i;
ALTER TABLE $queue DROP old, ADD added int DEFAULT 7;
CREATE TABLE ${queue}_expected AS
SELECT jsonb_agg(jsonb_build_array(task, greatest(attempt, 1)) ORDER BY priority, id) AS tasks FROM $queue AS task;
CREATE FUNCTION note_$type(task $queue, delivery ruststream.delivery) RETURNS void
RETURN note(jsonb_build_array(task, (delivery).attempt));
SELECT ruststream.attach_queue('$queue', id_column => 'id', priority_column => 'priority', attempt_column => 'attempt',
	delete_finished => true);
SELECT ruststream.subscribe('$queue', '$queue', 'note_$type', workers => 1)
SQL
	wait_until_empty($node, $queue);
	is(sql("SELECT jsonb_agg(task ORDER BY number) = (TABLE ${queue}_expected) FROM handled"),
		't', "ids of type $type: the handler gets the whole rows, in claim order");
}

done_testing();
