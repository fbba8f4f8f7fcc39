# Coalesced partition keys with several workers, in the row lock and the lease form.  The handler
# counts the items of a category.  There are many short rounds, because a later run of the same
# category would correct an error.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('coalescing', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
synchronous_commit = off
CONF

sql_connects_to($node);

sql(<<'SQL');
CREATE TABLE item (id int PRIMARY KEY, category int NOT NULL);
CREATE TABLE counted (queue regclass, category int, items bigint, runs bigint DEFAULT 1, PRIMARY KEY (queue, category));
INSERT INTO item SELECT i, i % 5 FROM generate_series(1, 50) AS i;
SELECT ruststream.create_queue('row_lock', partition_key => true), ruststream.create_queue('lease', 'lease', partition_key => true);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO row_lock (partition_key) VALUES (old.category), (new.category);
	INSERT INTO lease (partition_key) VALUES (old.category), (new.category);
	RETURN NULL;
END $$;
CREATE TRIGGER note AFTER UPDATE ON item FOR EACH ROW EXECUTE FUNCTION note();

CREATE FUNCTION count_items(job row_lock) RETURNS void LANGUAGE sql AS $$
	INSERT INTO counted SELECT 'row_lock', job.partition_key::int, count(*) FROM item WHERE category = job.partition_key::int
	ON CONFLICT (queue, category) DO UPDATE SET items = excluded.items, runs = counted.runs + 1 $$;
CREATE FUNCTION count_items(job lease) RETURNS void LANGUAGE sql AS $$
	INSERT INTO counted SELECT 'lease', job.partition_key::int, count(*) FROM item WHERE category = job.partition_key::int
	ON CONFLICT (queue, category) DO UPDATE SET items = excluded.items, runs = counted.runs + 1 $$;
SELECT ruststream.subscribe(q, q::regclass, 'count_items', workers => 2, lease => '1 s', coalescing => true)
FROM unnest('{row_lock,lease}'::text[]) AS q;
SQL

# Move items between categories, with rollbacks to savepoints and with transactions that commit
# late.
my $script = $node->basedir . '/move.sql';
append_to_file($script, <<'PGBENCH');
\set id random(1, 50)
\set category random(0, 4)
\set other random(0, 4)
BEGIN;
UPDATE item SET category = :category WHERE id = :id;
SAVEPOINT s;
UPDATE item SET category = :other WHERE id = :id;
ROLLBACK TO s;
COMMIT;
PGBENCH

sub start_writers
{
	my ($out, $err) = ('', '');
	return IPC::Run::start([ 'pgbench', '-n', '-c', '4', '-t', '25', '-f', $script, $node->connstr('postgres') ],
		'>', \$out, '2>', \$err);
}

# Count the categories whose stored number of items is wrong.
my $wrong = <<'SQL';
SELECT count(*) FROM counted AS c
WHERE items <> (SELECT count(*) FROM item WHERE category = c.category)
SQL

my $errors = 0;
foreach my $round (1 .. 10)
{
	start_writers()->finish;
	poll_until($node,
		'SELECT NOT EXISTS (SELECT FROM row_lock WHERE processed_at IS NULL) AND NOT EXISTS (SELECT FROM lease WHERE processed_at IS NULL)'
	);
	$errors += sql($wrong);
}
is($errors, 0, 'after each round, all numbers are correct');
is(sql('SELECT count(*) FROM counted'), '10', 'all categories have been counted');
cmp_ok(sql('SELECT max(runs) FROM counted'), '<', 10 * 200, 'several changes have shared a run');

foreach my $kill (1 .. 2)
{
	my $run = start_writers();
	my $offset = -s $node->logfile;

	# All rows may have been delivered already.
	poll_until($node, 'SELECT count(*) > 0 FROM ruststream.stat_worker');
	kill 'KILL', sql("SELECT pid FROM ruststream.stat_worker ORDER BY state = 'delivering' DESC, pid LIMIT 1");
	$run->finish;
	$node->wait_for_log(qr/ready to accept connections/, $offset);
}
wait_until_empty($node, $_) foreach 'row_lock', 'lease';
is(sql($wrong), '0', 'after workers were killed, all numbers are correct');

# In the lease form, the claim commits the end of the older rows.
sql(<<'SQL');
CREATE TABLE done (id bigint);
SELECT ruststream.create_queue('long', 'lease', partition_key => true);
CREATE FUNCTION wait(job long) RETURNS void LANGUAGE sql AS $$
	SELECT pg_advisory_xact_lock_shared(7); INSERT INTO done VALUES (job.id) $$;
SQL
my $holder = $node->background_psql('postgres', on_error_stop => 1);
$holder->query_safe('SELECT pg_advisory_lock(7)');
sql("INSERT INTO long (partition_key) SELECT 'a' FROM generate_series(1, 3)");
sql(q{SELECT ruststream.subscribe('long', 'long', 'wait', workers => 2, lease => '1 hour', coalescing => true)});
my $running = "SELECT count(*) = 1 FROM ruststream.running_delivery WHERE subscription = 'long'";
wait_for($node, $running, 'one row of the key runs');
is(sql("SELECT count(*) FROM long WHERE outcome = 'discarded'"), '2', 'the older rows have ended already');
sql("SELECT pg_terminate_backend(pid, 60000) FROM ruststream.running_delivery WHERE subscription = 'long'");
sql('UPDATE long SET locked_until = now() WHERE locked_until IS NOT NULL');
wait_for($node, "$running AND attempt = 2", 'after its worker was terminated, the run starts again');
$holder->query_safe('SELECT pg_advisory_unlock(7)');
$holder->quit;
wait_until_empty($node, 'long');
is(sql('SELECT count(*), max(id) FROM done'), '1|3', 'the handler has run once, with the newest row');

# If the lease ends during a run, another run with a newer row can begin.  The first run must then
# fail as a whole.  Stop the heartbeat, so that the lease is not extended.
sql(<<'SQL');
TRUNCATE done;
CREATE OR REPLACE FUNCTION wait(job long) RETURNS void LANGUAGE sql AS $$
	SELECT pg_advisory_xact_lock_shared(job.id); INSERT INTO done VALUES (job.id) $$;
SELECT ruststream.alter_subscription('long', lease => '1 s');
SQL
$holder = $node->background_psql('postgres', on_error_stop => 1);
$holder->query_safe('SELECT pg_advisory_lock(i) FROM generate_series(4, 5) AS i');
sql("INSERT INTO long (partition_key) VALUES ('a')");
wait_until($node, "$running AND id = '4'");
sql("INSERT INTO long (partition_key) VALUES ('a')");
my $heartbeat = sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'ruststream heartbeat'");
ok(stop_while_idle($node, $heartbeat), 'the heartbeat is stopped');
wait_until($node, "SELECT count(*) > 0 FROM ruststream.running_delivery WHERE id = '5'");
$holder->query_safe('SELECT pg_advisory_unlock(4)');
wait_until($node, "SELECT count(*) = 0 FROM ruststream.running_delivery WHERE id = '4'");
kill 'CONT', $heartbeat;
$holder->query_safe('SELECT pg_advisory_unlock(5)');
$holder->quit;
wait_until_empty($node, 'long');
is(sql('SELECT string_agg(id::text, \',\') FROM done'), '5', 'only the run with the newer row is committed');

# A new task may take the id of a replaced row while the newest row still runs.
sql(<<'SQL');
TRUNCATE done;
SELECT ruststream.alter_subscription('long', lease => '1 hour');
SQL
$holder = $node->background_psql('postgres', on_error_stop => 1);
$holder->query_safe('SELECT pg_advisory_lock(11)');
my $insert = 'INSERT INTO long (id, partition_key) OVERRIDING SYSTEM VALUE VALUES';
sql("$insert (10, 'a'), (11, 'a')");
wait_until($node, "$running AND id = '11'");
sql("DELETE FROM long WHERE id = 10; $insert (10, 'a')");
$holder->query_safe('SELECT pg_advisory_unlock(11)');
wait_until_empty($node, 'long');
is(sql('SELECT id FROM done ORDER BY id'), "10\n11", 'a task that reuses an id gets its own delivery');

# With row locks, a cancel or a failed settlement must not undo the claim's replacement.
sql(<<'SQL');
SELECT ruststream.create_queue('locked', partition_key => true);
CREATE FUNCTION wait(job locked) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(job.id)';
SELECT ruststream.subscribe('locked', 'locked', 'wait', workers => 2, max_attempts => 1, coalescing => true);
ALTER TABLE locked ADD CHECK (partition_key <> 'refused' OR outcome <> 'completed');
SQL
my $outcomes = q{SELECT string_agg(outcome, ' ' ORDER BY id) FROM locked WHERE partition_key =};
$holder->query_safe('SELECT pg_advisory_lock(3)');
sql("INSERT INTO locked (partition_key) SELECT 'a' FROM generate_series(1, 3)");
wait_until($node, "SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted");
sql("SELECT ruststream.cancel('locked', '3')");
$holder->quit;
sql("INSERT INTO locked (partition_key) SELECT 'refused' FROM generate_series(1, 3)");
wait_until_empty($node, 'locked');
is(sql("$outcomes 'a'"), 'discarded discarded cancelled', 'no replaced row comes back after a cancel');
is(sql("$outcomes 'refused'"), 'discarded discarded dead', 'or after a failed settlement');

# A deferred foreign key refuses the end of task 1.  The handler relies on that key being deferred.
sql('CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));
foreach my $database ('postgres', 'plain')
{
	foreach my $form ('row_lock', 'lease')
	{
		my $queue = "referenced_$form";
		my (undef, $left) = $node->psql($database, <<"SQL");
SELECT FROM ruststream.create_queue('$queue', '$form', partition_key => true, retention => '0');
CREATE TABLE ${queue}_note (task bigint REFERENCES $queue INITIALLY DEFERRED);
CREATE FUNCTION scribble(job $queue) RETURNS void LANGUAGE sql AS
	'INSERT INTO ${queue}_note VALUES (0); DELETE FROM ${queue}_note WHERE task = 0';
SELECT FROM ruststream.subscribe('$queue', '$queue', 'scribble', workers => 0, retry_delay => '1 h', coalescing => true);
INSERT INTO $queue (partition_key) VALUES ('a'), ('a'), ('b'), ('b');
INSERT INTO ${queue}_note VALUES (1);
CALL ruststream.drain('$queue');
SELECT id, attempt FROM $queue;
SELECT id, sqlstate FROM ruststream.failure WHERE subscription = '$queue';
SQL
		is($left, "1|2\n1|23503", "$database, $form: a deferred constraint fails only the task that it refuses");
	}
}

done_testing();
