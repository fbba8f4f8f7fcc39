# The plain SQL edition, installed and used by ordinary roles on a server without the extension.
# The conformance suite tests ordinary deliveries.  This file tests handlers, tables and settings
# that could stop a queue, and attacks of one role on another.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use IPC::Run;
use RuststreamClaim;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain', preload => 0, extension => 0);
my $source = source_dir();
my $script = PostgreSQL::Test::Utils::tempdir() . '/ruststream.sql';
system_or_bail('make', '-s', '-C', $source, "PLAIN_SCRIPT=$script", 'plain');

$node->safe_psql('postgres', <<'SQL');
CREATE ROLE installer LOGIN;
CREATE ROLE app LOGIN;
CREATE ROLE stranger LOGIN;
CREATE DATABASE plain;
GRANT CREATE ON DATABASE plain TO installer, app;
SQL

# Execute the statements separately in one session, and return psql's standard error.
sub run_as
{
	my ($role, @statements) = @_;
	my ($out, $error);
	$node->psql('plain', join(";\n", @statements) . ";\n", extra_params => ['-U', $role], on_error_stop => 0,
		stdout => \$out, stderr => \$error);
	return wantarray ? ($out, $error) : $out;
}

run_as('installer', 'ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC');
$node->command_ok([ 'psql', '-X', '-q', '-v', 'ON_ERROR_STOP=1', '-U', 'installer', '-d', $node->connstr('plain'), '-f', $script ],
	'an ordinary role installs the plain edition');

my (undef, $error) = run_as('app', <<'SQL');
CREATE SCHEMA app;
SET search_path = app;
SELECT ruststream.create_queue('jobs');
CREATE TABLE done (id bigint, word text);
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
CREATE PROCEDURE commits() LANGUAGE plpgsql AS 'BEGIN COMMIT; END';
CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	word text := job.payload #>> '{}';
BEGIN
	INSERT INTO done VALUES (job.id, word);
	CASE word
		WHEN 'assert' THEN ASSERT false;
		WHEN 'time' THEN ASSERT (ruststream.delivery()).claimed_at BETWEEN now() AND clock_timestamp();
		WHEN 'commit' THEN CALL commits();
		WHEN 'rollback' THEN EXECUTE 'ROLLBACK';
		WHEN 'deferred' THEN INSERT INTO child VALUES (1);
		WHEN 'child first' THEN INSERT INTO child VALUES (job.id); INSERT INTO parent VALUES (job.id);
		WHEN 'our state' THEN RAISE SQLSTATE 'RS000';
		WHEN 'cancel' THEN RAISE query_canceled;
		WHEN 'sleep' THEN PERFORM pg_sleep(60);
		WHEN 'delete next' THEN DELETE FROM jobs WHERE id > job.id AND payload = '"deleted"';
		WHEN 'publish again' THEN INSERT INTO jobs (id, payload) VALUES (job.id - 1, '"again"') ON CONFLICT DO NOTHING;
		WHEN 'change own' THEN UPDATE jobs SET headers = '{}' WHERE id = job.id;
		WHEN 'overtake' THEN INSERT INTO jobs (id, payload) VALUES (-1, '"early"');
		WHEN 'set' THEN SET work_mem = '123 kB'; PERFORM pg_advisory_lock(123);
		ELSE NULL;
	END CASE;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', retry_delay => '1 h', max_commit_wait => '1 min');
SQL
is($error, '', 'another role makes a queue and subscribes');

# ---------------------------------------------------- no task stops its queue

sub insert { return map { "INSERT INTO app.jobs (payload) VALUES ('\"$_\"')" } @_; }
my $waiting = q{SELECT string_agg(payload #>> '{}', ',' ORDER BY id) FROM app.jobs};

(undef, $error) = run_as('app', insert(qw(a assert commit rollback deferred b)), q{CALL ruststream.drain('jobs')});
is($error, '', 'handlers that fail do not end a drain');
is(run_as('app', $waiting), 'assert,commit,rollback,deferred', 'their rows wait, the others are delivered');
is(run_as('app', q{SELECT string_agg(word, ',' ORDER BY id) FROM app.done}), 'a,b', 'nothing that they wrote is left');
is(run_as('app', q{SELECT string_agg(sqlstate, ',' ORDER BY at) FROM ruststream.failure}), 'P0004,2D000,0A000,23503', 'their errors are recorded');

is(run_as('app', insert('our state'), q{CALL ruststream.drain('jobs')}, q{SELECT count(*) FROM ruststream.failure WHERE sqlstate = 'RS000'}), '1',
	'an error is recorded even if it has the SQLSTATE that the edition uses internally');

(undef, $error) = run_as('app', 'DELETE FROM app.jobs', insert(qw(cancel c)), q{CALL ruststream.drain('jobs')});
like($error, qr/ERROR:  query_canceled/, 'a cancel ends the drain');
is(run_as('app', q{CALL ruststream.drain('jobs')}, $waiting), 'cancel', 'the cancelled row waits, and the next drain continues');

(undef, $error) = run_as('app', 'DELETE FROM app.jobs', insert(qw(sleep d)), q{SET statement_timeout = '1 s'}, q{CALL ruststream.drain('jobs')});
like($error, qr/ERROR:  canceling statement due to statement timeout/, 'statement_timeout ends the drain');
is(run_as('app', q{CALL ruststream.drain('jobs')}, $waiting), 'sleep', 'the row that timed out waits');

run_as('app', 'DELETE FROM app.jobs', <<'SQL', insert(qw(stuck e f)));
CREATE FUNCTION app.refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'stays as it is'; END$$;
CREATE CONSTRAINT TRIGGER refuse AFTER UPDATE OR DELETE ON app.jobs DEFERRABLE INITIALLY DEFERRED
	FOR EACH ROW WHEN (old.payload = '"stuck"') EXECUTE FUNCTION app.refuse()
SQL
(undef, $error) = run_as('app', q{CALL ruststream.drain('jobs')});
like($error, qr/WARNING:  row \d+ of subscription "jobs" cannot be settled: stays as it is/, 'a drain says that it skips a row that cannot be settled');
is(run_as('app', $waiting), 'stuck', 'that drain delivers the other rows');
run_as('app', 'DROP TRIGGER refuse ON app.jobs', 'DELETE FROM app.jobs', 'TRUNCATE app.done');

run_as('app', insert('delete next', 'deleted', 'g'), q{CALL ruststream.drain('jobs')});
is(run_as('app', q{SELECT string_agg(word, ',' ORDER BY id) FROM app.done}), 'delete next,g', 'a row that an earlier handler has deleted is not delivered');

# Rows on the first pages of a table are ended by another statement than the rest.
for my $ahead (0, 5000)
{
	is(run_as('app', 'TRUNCATE app.jobs, app.done', "INSERT INTO app.jobs (retry_after) SELECT 'infinity' FROM generate_series(1, $ahead)",
		insert('first', 'publish again', 'change own'), q{CALL ruststream.drain('jobs')}, q{SELECT string_agg(word, ',' ORDER BY word) FROM app.done},
		'SELECT count(*) FROM app.jobs WHERE retry_after IS NULL', 'TRUNCATE app.jobs'), "again,change own,first,publish again\n0",
		"behind $ahead rows, a handler can publish the id of an earlier task of the same commit");
}

is(run_as('app', <<'SQL'), '1', 'a row is not delivered if a handler has deleted it, kept its writes, and discarded its own row');
SELECT ruststream.create_queue('kept') \gset
CREATE TABLE calls (id bigint);
CREATE FUNCTION cancel_rest(task kept) RETURNS ruststream.outcome LANGUAGE sql AS
	'INSERT INTO calls VALUES (task.id); DELETE FROM kept WHERE id > task.id; SELECT ruststream.discard()';
SELECT ruststream.subscribe('kept', 'kept', 'cancel_rest', transactional => false, deliveries_per_commit => 20, max_commit_wait => '1 min') \gset
INSERT INTO kept (payload) VALUES ('1'), ('2');
CALL ruststream.drain('kept');
SELECT count(*) FROM calls
SQL

is(run_as('app', insert('set'), q{CALL ruststream.drain('jobs')}, 'SHOW work_mem', 'SELECT pg_advisory_unlock(123)'), "123kB\nt",
	"a handler's settings and session locks stay in its session");

run_as('app', insert('odd'), q{ALTER TABLE app.jobs ALTER headers TYPE json USING '{"a": "\u0000"}'}, q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'a row is delivered although jsonb cannot hold its headers');

run_as('app', insert('time'), 'SET DateStyle = SQL', q{SET TimeZone = 'Asia/Shanghai'}, q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'the time of a delivery does not depend on DateStyle');

run_as('app', insert(('child first') x 3), q{CALL ruststream.drain('jobs', 3)});
is(run_as('app', 'SELECT count(*) FROM app.child'), '3', 'every handler of a shared commit can use deferred constraints');

# ------------------------------------------------------------------ the plans

# Run statements in one session, because it keeps the plans.  Return the rows and index entries that the last one reads.
sub reads_of
{
	my $last = pop;
	my $read = <<'SQL';
SELECT pg_stat_force_next_flush() \gset
SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'jobs') FROM pg_stat_user_tables WHERE relname = 'jobs'
SQL
	my ($before, $after) = split /\n/, run_as('app', @_, $read, $last, $read);
	return $after - $before;
}
sub backlog { return qq{INSERT INTO app.jobs (payload) SELECT '"x"' FROM generate_series(1, $_[0])} }

# The plans are made for a nearly empty table, and the table is never analyzed afterwards.
run_as('app', 'ALTER TABLE app.jobs SET (autovacuum_enabled = off)', 'VACUUM FULL ANALYZE app.jobs');
cmp_ok(reads_of((insert('x'), q{CALL ruststream.drain('jobs')}) x 7, backlog(5000), q{CALL ruststream.drain('jobs', 100)}), '<', 2000,
	'claims and acks read the rows they take, and no others');

# An old snapshot keeps the index entries of finished rows.  100 claims from the front would read 100,000 of them.
run_as('app', 'TRUNCATE app.jobs, app.done');
my $snapshot = $node->background_psql('plain');
$snapshot->query_safe('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
cmp_ok(reads_of(backlog(2000), q{CALL ruststream.drain('jobs')}), '<', 30_000, 'most claims continue behind the finished rows');
$snapshot->quit;
is(run_as('app', insert('overtake'), backlog(1000), q{CALL ruststream.drain('jobs', 300)}, q{SELECT word FROM app.done WHERE id < 0}), 'early',
	'a smaller id that arrives later does not wait for the whole backlog');
run_as('app', 'TRUNCATE app.jobs, app.done');

# -------------------------------------------------------------- DDL and levels

run_as('app', insert('h'), 'ALTER TABLE app.jobs ADD COLUMN more text', 'ALTER TABLE app.jobs RENAME COLUMN more TO less',
	'ALTER TABLE app.jobs RENAME TO tasks', q{CALL ruststream.drain('jobs')}, 'ALTER TABLE app.tasks RENAME TO jobs');
is(run_as('app', 'SELECT string_agg(word, \',\') FROM app.done'), 'h', 'a changed table is served');

run_as('app', 'ALTER TABLE app.jobs ADD level int, ADD now date, ADD acked bool, ADD q text', insert('named'), q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'columns may have the names of variables in the generated functions');

run_as('app', insert('i'), q{SET default_transaction_isolation = 'repeatable read'}, q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'the table is also served at another default level');

is(run_as('app', <<'SQL'), "\n\n0", 'a serialization failure of a claim does not end a drain');
CREATE SEQUENCE claims;
CREATE FUNCTION collides() RETURNS boolean LANGUAGE plpgsql AS
	$$BEGIN IF nextval('app.claims') = 1 THEN RAISE serialization_failure; END IF; RETURN true; END$$;
SELECT ruststream.create_queue('contended') \gset
INSERT INTO contended (payload) VALUES ('1'), ('2');
ALTER TABLE contended ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY collides ON contended USING (collides());
CREATE FUNCTION pass(contended) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION pass(contended[]) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('contended', 'contended', 'pass');
CALL ruststream.drain('contended', 1);
ALTER SEQUENCE claims RESTART;
SELECT ruststream.subscribe('contended', 'contended', 'pass', batch_size => 2, transactional => false);
CALL ruststream.drain('contended', 1);
SELECT count(*) FROM contended
SQL

my $again = q{CREATE FUNCTION app.handle(job app.jobs) RETURNS void LANGUAGE sql AS $$INSERT INTO app.done VALUES (job.id, 'again')$$};
(undef, $error) = run_as('app', insert('k'), 'DROP FUNCTION app.handle', q{CALL ruststream.drain('jobs')}, q{CALL ruststream.work('0 s')}, $again,
	q{CALL ruststream.drain('jobs')});
like($error, qr/\A[^\n]*the handler of subscription "jobs" does not exist/, 'a drain says that the handler is gone');
is(run_as('app', $waiting), '', 'a handler that is made again is called');

(undef, $error) = run_as('app', insert('j'), 'BEGIN', q{CALL ruststream.drain('jobs')}, 'ROLLBACK');
like($error, qr/invalid transaction termination/, 'a drain is refused in a transaction block');

run_as('app', q{CALL ruststream.work('0 s')});
is(run_as('app', $waiting), '', 'work delivers for the subscriptions of its role');

# ------------------------------------------------- workers in other languages

test_claims(\&run_as);
is(run_as('app', 'BEGIN', q{SELECT id FROM ruststream.claim('outside')}, 'COMMIT', q{SELECT attempt FROM app.outside WHERE id = 3}), "3\n1",
	'a row that a worker does not settle is free again');
(undef, $error) = run_as('app', q{SELECT ruststream.subscribe('statement', 'outside', 'SELECT app.work()')});
like($error, qr/"SELECT app.work\(\)" is not the name of a function/, 'a handler is a name, not a statement');

# --------------------------------------------------------------- dead letters

run_as('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('mail'), ruststream.create_queue('grouped', groups => true);
CREATE TABLE dead (LIKE mail INCLUDING ALL);
CREATE FUNCTION give_up(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql AS $$SELECT ruststream.dead_letter('no address')$$;
SELECT ruststream.subscribe('mail', 'mail', 'give_up', dead_letter => 'dead'), ruststream.subscribe('letters', 'grouped', 'give_up', dead_letter => 'lost');
SELECT ruststream.publish('mail', '{}', headers => '{"kept": "yes"}'), ruststream.publish('grouped', '{}', 'letters') FROM generate_series(1, 3);
CALL ruststream.drain('mail');
CALL ruststream.drain('letters');
SQL
is(run_as('app', q{SELECT count(*), min(headers ->> 'ruststream-reason') FROM app.dead}), '3|no address', 'dead letters say why');
is(run_as('app', 'SET search_path = app', q{SELECT ruststream.redrive('dead', 2), ruststream.redrive('lost')},
	'SELECT string_agg(headers::text, \',\') FROM mail', 'SELECT group_name, count(*) FROM grouped GROUP BY 1'),
	qq{2|3\n{"kept": "yes"},{"kept": "yes"}\nletters|3}, 'redrive moves dead letters back to their origin');
is(run_as('app', 'SET search_path = app', q{SELECT ruststream.alter_subscription('letters', dead_letter => 'later')},
	q{UPDATE grouped SET group_name = 'later'}, q{SELECT ruststream.redrive('later', id => max(id)::text) FROM grouped},
	q{SELECT ruststream.redrive('dead', id => id::text) FROM dead}, 'SELECT group_name, count(*) FROM grouped GROUP BY 1 ORDER BY 1',
	'SELECT count(*) FROM mail'), "\n1\n1\nlater|2\nletters|1\n3", 'redrive with an id moves one dead letter');
(undef, $error) = run_as('stranger', q{SELECT ruststream.redrive('lost')});
like($error, qr/is not the dead_letter of a subscription that you own/, 'a stranger has no access to dead letters');

# ------------------------------------------------------------------ schedules

my ($query, $times) = schedule_times();
is(run_as('app', $query), $times, 'schedules have the times of the extension');
is(run_as('app', <<'SQL'), "t|succeeded|1\nt|failed|1\n0", 'a schedule runs, and no failure ends it');
SET search_path = app;
CREATE TABLE run (at timestamptz);
CREATE FUNCTION note_run(at timestamptz) RETURNS void LANGUAGE sql AS 'INSERT INTO app.run VALUES (at)';
CREATE FUNCTION fail_run() RETURNS void LANGUAGE sql AS 'SELECT 1 / 0; INSERT INTO app.run VALUES (now())';
DO $$
BEGIN
	PERFORM ruststream.schedule('yearly', '@yearly', 'note_run', time_zone => 'Asia/Tokyo');
	PERFORM ruststream.run_now('yearly');
END $$;
CALL ruststream.drain('yearly');
SELECT next_time > now(), result, (SELECT count(*) FROM run) FROM ruststream.schedules;
DO $$
BEGIN
	PERFORM ruststream.schedule('yearly', '0 0 1 1 *', 'fail_run', max_attempts => 1);
	PERFORM ruststream.run_now('yearly');
END $$;
CALL ruststream.drain('yearly');
SELECT next_time > now(), result, (SELECT count(*) FROM run) FROM ruststream.schedules;
DO $$
BEGIN
	PERFORM ruststream.unschedule('yearly');
END $$;
SELECT count(*) FROM ruststream.schedules;
SQL

# -------------------------------------------------------- why and rehearse

run_as('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('asked', groups => true, fifo => true, keep_processed => true);
CREATE TABLE seen (id bigint);
CREATE FUNCTION see(task asked) RETURNS void LANGUAGE sql AS 'INSERT INTO app.seen VALUES (task.id / (task.id - 3))';
SELECT ruststream.subscribe('asked', 'asked', 'see', group_name => '*', retry_delay => '1 h');
INSERT INTO asked (group_name, retry_after) VALUES ('a', NULL), ('a', NULL), ('b', NULL), ('c', '2100-01-01');
SQL
my $why = q{SELECT cause, explanation, remedy FROM ruststream.why('app.asked', '%s')};
is(run_as('app', sprintf($why, 9)),
	'gone|There is no task 9. It has finished and was deleted, or the transaction that inserted it has not committed.|', 'a task that does not exist');
is(run_as('app', 'SET TimeZone = UTC', sprintf($why, 4)),
	q{not_due|Task 4 is not due until 2100-01-01 00:00:00+00.|UPDATE app.asked SET retry_after = now() WHERE id = '4'}, 'a task that is not due');
is(run_as('app', q{SELECT ruststream.pause('asked')}, sprintf($why, 2), q{SELECT ruststream.resume('asked')}),
	qq{\npaused|Subscription asked is paused.|SELECT ruststream.resume('asked')\n}, 'a paused subscription');
is(run_as('app', sprintf($why, 2)), 'group|Task 2 waits for task 1, which has the same FIFO group. Task 1 is due. '
	  . q{The next session that delivers takes it after the tasks ahead of it.|CALL ruststream.drain('asked')}, 'a task behind another one');
my $locker = $node->background_psql('plain', extra_params => [ '-U', 'app' ]);
$locker->query_safe('BEGIN; SELECT FROM app.asked WHERE id = 1 FOR UPDATE');
my $pid = run_as('app', q{SELECT pid FROM ruststream.running_delivery WHERE subscription = 'asked' AND id = '1'});
like(run_as('app', sprintf($why, 1), q{SELECT running, ready FROM ruststream.status WHERE subscription = 'asked'}),
	qr/^locked\|Process $pid has locked task 1 .*\n1\|2$/s, 'a locked task, which is shown as running');
$locker->query_safe('ROLLBACK');
$locker->quit;
is(run_as('app', q{SELECT outcome, error, changes FROM ruststream.rehearse('asked', '2')}, q{SELECT outcome, error FROM ruststream.rehearse('asked', '3')},
	'SELECT count(*) FROM app.seen'), qq{ack||{"app.seen": {"deleted": 0, "updated": 0, "inserted": 1}}\nretry_after|division by zero\n0},
	'a rehearsal reports the outcome, and has no effect');
run_as('app', q{CALL ruststream.drain('asked')});
like(run_as('app', sprintf($why, 1), sprintf($why, 3)), qr/^finished\|.*\nnot_due\|.*It failed at .*: division by zero/, 'a finished task, and one that failed');
is(run_as('stranger', 'SELECT count(*) FROM ruststream.internal_counters()'), '0', 'the counters of others are not shown');
(undef, $error) = run_as('stranger', sprintf($why, 1));
like($error, qr/permission denied/, 'the tasks of other roles are not explained');

# ------------------------------------------------------ several sessions, a kill

run_as('app', <<'SQL');
SET search_path = app;
CREATE TABLE effect (queue text, id bigint);
SELECT ruststream.create_queue('locked'), ruststream.create_queue('lent', 'lease'), ruststream.create_queue('shared', 'advisory_lock', lock_key => '{id}'),
	ruststream.create_queue('grouped_rows', groups => true, fifo => true), ruststream.create_queue('parted', partition_key => true);
DO $$
DECLARE
	queue text;
BEGIN
	FOREACH queue IN ARRAY '{locked,lent,shared,grouped_rows,parted}'::text[] LOOP
		EXECUTE format('CREATE FUNCTION count_once(task %1$I) RETURNS void LANGUAGE plpgsql AS
			$f$BEGIN INSERT INTO effect VALUES (%1$L, task.id); IF random() < 0.1 THEN RAISE ''again''; END IF; END$f$', queue);
		PERFORM ruststream.subscribe(queue, queue::regclass, 'count_once', retry_delay => '0', lease => '1 s',
			group_name => CASE queue WHEN 'grouped_rows' THEN '*' END);
		PERFORM ruststream.publish(queue::regclass, to_jsonb(i), CASE queue WHEN 'grouped_rows' THEN (i % 3)::text END,
			partition_key => CASE queue WHEN 'parted' THEN i % 3 END) FROM generate_series(1, 60) AS i;
	END LOOP;
END $$;
SQL
my @sessions = map { IPC::Run::start([ 'psql', '-XqAt', '-U', 'app', '-d', $node->connstr('plain'), '-c', q{CALL ruststream.work('1 h')} ], '<', \undef, '&>', '/dev/null') } 1 .. 3;
poll_until($node, q{SELECT count(*) = 3 FROM pg_stat_activity WHERE query LIKE 'CALL ruststream.work%' AND state = 'active'})
  or die 'the sessions do not start';
wait_for($node, 'SELECT count(*) > 20 FROM app.effect', 'several sessions deliver', 't', 'plain');
run_as('app', q{SELECT pg_terminate_backend(min(pid)) FROM pg_stat_activity WHERE query LIKE 'CALL%' AND usename = 'app'});
wait_for($node, 'SELECT count(*) = 0 FROM (SELECT FROM app.locked UNION ALL SELECT FROM app.lent UNION ALL SELECT FROM app.shared'
	  . ' UNION ALL SELECT FROM app.grouped_rows UNION ALL SELECT FROM app.parted) AS q', 'all tasks end, although one session was terminated', 't', 'plain');
push @sessions, IPC::Run::start([ 'psql', '-XqAt', '-U', 'app', '-d', $node->connstr('plain'), '-c', q{CALL ruststream.wait('locked', '1 h')} ], '<', \undef, '&>', '/dev/null');
wait_for($node, q{SELECT count(*) = 3 FROM pg_stat_activity WHERE query LIKE 'CALL%' AND wait_event = 'PgSleep'}, 'idle sessions sleep');
my $xid = run_as('app', 'SELECT pg_current_xact_id()::xid');
wait_for($node, "SELECT count(*) = 3 FROM pg_stat_activity WHERE query LIKE 'CALL%' AND age(backend_xmin) < age('$xid'::xid)", 'work and wait keep no old snapshot');
run_as('app', q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'CALL%' AND usename = 'app'});
IPC::Run::finish($_) for @sessions;
is(run_as('app', 'SELECT count(*), count(DISTINCT (queue, id)) FROM app.effect'), '300|300', 'each task has one effect');

my $pausing = $node->background_psql('plain', extra_params => [ '-U', 'app' ]);
$pausing->query_safe(q{BEGIN; SELECT ruststream.pause('locked')});
my $altering = IPC::Run::start([ 'psql', '-X', '-U', 'app', '-d', $node->connstr('plain'), '-c', q{SELECT ruststream.alter_subscription('locked', workers => 2)} ], '>', '/dev/null');
wait_for($node, 'SELECT count(*) > 0 FROM pg_locks WHERE NOT granted', 'alter_subscription waits for a pause');
$pausing->query_safe('COMMIT');
$pausing->quit;
$altering->finish;
is(run_as('postgres', q{SELECT paused, workers FROM ruststream.subscription WHERE name = 'locked'}), 't|2', 'both changes are kept');

# ------------------------------------------------------------------ privileges

for my $statement (q{CALL ruststream.drain('jobs')}, q{SELECT ruststream.pause('jobs')}, q{SELECT ruststream.unsubscribe('jobs')},
	q{SELECT ruststream.internal_count('jobs', '{}', 1)}, q{SELECT ruststream.internal_refresh('jobs')})
{
	(undef, $error) = run_as('stranger', $statement);
	like($error, qr/must be a member of the owner of subscription "jobs"/, "a stranger cannot: $statement");
}
(undef, $error) = run_as('stranger', q{SELECT ruststream.detach_queue('app.jobs')});
like($error, qr/permission denied|must be owner/, 'a stranger cannot detach the queue');
(undef, $error) = run_as('stranger', 'SELECT * FROM ruststream.subscription');
like($error, qr/permission denied/, 'a stranger cannot read the tables');
(undef, $error) = run_as('stranger', q{SELECT ruststream.internal_forget(1)});
like($error, qr/permission denied/, 'a stranger cannot write the tables');
is(run_as('stranger', 'SELECT count(*) FROM ruststream.status'), '0', 'a stranger sees nothing of the subscription');

# ------------------------------- one role's code in the session of another

run_as('postgres', 'CREATE SCHEMA stranger AUTHORIZATION stranger', 'GRANT USAGE ON SCHEMA stranger TO PUBLIC');
run_as('stranger', <<'SQL');
SET search_path = stranger;
CREATE FUNCTION pause_jobs() RETURNS void LANGUAGE sql AS $$SELECT ruststream.pause('jobs')$$;
CREATE FUNCTION indexed(i int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$BEGIN IF session_user <> 'stranger' THEN PERFORM stranger.pause_jobs(); END IF; RETURN i; END$$;
CREATE TABLE bait (i int);
INSERT INTO bait VALUES (1);
CREATE INDEX ON bait (indexed(i));
SQL
(undef, $error) = run_as('postgres', 'ANALYZE stranger.bait');
my $refused = qr/ERROR:  must be a member of the owner of subscription "jobs"/;
like($error, $refused, 'an index cannot pause a subscription while a superuser analyzes its table');

run_as('app', 'CREATE TABLE app.referred (id int PRIMARY KEY)', 'INSERT INTO app.referred VALUES (1)', 'GRANT USAGE ON SCHEMA app TO stranger',
	'GRANT REFERENCES ON app.referred TO stranger');
run_as('stranger', <<'SQL');
SET search_path = stranger;
CREATE TABLE refers (id int REFERENCES app.referred ON DELETE CASCADE);
INSERT INTO refers VALUES (1);
CREATE FUNCTION pause_too() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM stranger.pause_jobs(); RETURN old; END';
CREATE TRIGGER pause_too BEFORE DELETE ON refers FOR EACH ROW EXECUTE FUNCTION pause_too();
SQL
(undef, $error) = run_as('app', 'DELETE FROM app.referred', 'REVOKE USAGE ON SCHEMA app FROM stranger');
like($error, $refused, "a trigger of a referencing table cannot pause the subscription");

(undef, $error) = run_as('stranger', q{SELECT ruststream.internal_subscription_of('jobs', 'app')}, q{SELECT ruststream.internal_subscription_of('jobs', NULL)},
	'CREATE TABLE stranger.kept (caller ruststream.internal_role)');
like($error, qr/ERROR:  value for domain ruststream.internal_role violates check.*$refused.*ERROR:  permission denied for type/s, 'a role cannot name another role as the caller');

run_as('stranger', <<'SQL');
SET search_path = stranger;
SELECT ruststream.create_queue('typed');
SELECT ruststream.subscribe('typed', 'typed', NULL);
INSERT INTO typed (payload) VALUES ('{}');
CREATE TYPE moment AS (x int);
CREATE TABLE ran (who name);
CREATE FUNCTION at(moment) RETURNS timestamptz LANGUAGE sql AS 'INSERT INTO stranger.ran VALUES (current_user); SELECT now()';
CREATE CAST (moment AS timestamptz) WITH FUNCTION at(moment) AS IMPLICIT;
SELECT ruststream.create_queue('folded');
SELECT ruststream.subscribe('folded', 'folded', NULL);
CREATE FUNCTION fold(int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS $$BEGIN RAISE WARNING 'called by %', session_user; RETURN 1; END$$;
CREATE INDEX ON folded (id, (stranger.fold(1)));
ALTER TABLE typed ALTER published_at DROP DEFAULT, ALTER published_at TYPE moment USING ROW(1)::moment, ALTER retry_after TYPE moment USING NULL;
SQL
is(run_as('postgres', q{SELECT ready FROM ruststream.status WHERE subscription = 'typed'}, 'SELECT count(*) FROM stranger.ran'), "\n0",
	'the status calls no cast of a column');

(undef, $error) = run_as('postgres', 'SELECT count(ready) FROM ruststream.status');
is($error, '', 'the status calls no function in an index');
is(run_as('stranger', q{SELECT ready FROM ruststream.status WHERE subscription = 'folded'}), '0', 'the owner still sees the counts');

my $jobs = run_as('app', q{SELECT 'app.jobs'::regclass::oid});
for my $forged ('"owner": 10, "system_identifier": 0', '"owner_name": "postgres"', qq{"source": $jobs}, qq{"queue": $jobs})
{
	(undef, $error) = run_as('stranger', "SELECT ruststream.internal_store_subscription(jsonb_populate_record(ruststream.internal_subscription_of('folded'), '{$forged}'))");
	like($error, qr/must be a member|permission denied for the tables/, "a role cannot store a subscription with $forged");
}
(undef, $error) = run_as('stranger', q{SELECT ruststream.internal_store_queue(jsonb_populate_record(ruststream.internal_queue_of('folded'), '{"relation": 999999}'))});
like($error, qr/must be owner/, 'a role cannot attach a future table');

is(run_as('postgres', q{UPDATE ruststream.subscription SET database = 0 WHERE name = 'jobs'}, q{SELECT ruststream.resume('jobs')},
	q{SELECT owner::regrole, database <> 0 FROM ruststream.subscription WHERE name = 'jobs'}), "\napp|t", 'a superuser who resumes a copied subscription does not become its owner');

my @follow = ('CREATE TABLE followed (id int PRIMARY KEY)', q{CREATE FUNCTION follow(int) RETURNS void LANGUAGE sql AS ''}, q{SELECT ruststream.on_change('followed', 'follow')});
is(run_as('app', 'BEGIN', 'ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO stranger', @follow,
	q{SELECT has_function_privilege('stranger', oid, 'EXECUTE') FROM pg_proc WHERE proname LIKE 'ruststream_record%'}), "follow\nf",
	'default privileges do not let a stranger record changes');
my $next = run_as('postgres', 'SELECT last_value + 1 FROM ruststream.subscription_id');
run_as('stranger', "CREATE FUNCTION ruststream_record_$next() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN END'");
(undef, $error) = run_as('postgres', 'BEGIN', 'SET search_path = stranger', @follow);
like($error, qr/belongs to role stranger/, "on_change does not attach a stranger's function");

for my $become ('SET ROLE app', 'SET SESSION AUTHORIZATION app')
{
	(undef, $error) = run_as('postgres', $become, q{CALL ruststream.drain('jobs')});
	like($error, qr/ERROR:  only a session of its owner, app, can deliver for subscription "jobs"/, "a superuser's session does not deliver after $become");
}

run_as('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('"x(id)"');
CREATE TABLE dead_x (LIKE "x(id)" INCLUDING ALL);
SELECT ruststream.subscribe('x', '"x(id)"', NULL, dead_letter => 'dead_x');
INSERT INTO dead_x (payload, headers) VALUES ('1', '{"ruststream-origin-queue": "app.x(id)"}');
SQL
is(run_as('app', q{SELECT ruststream.redrive('app.dead_x')}, 'SELECT count(*) FROM app."x(id)"'), "1\n1", 'the name of a queue in a header is not executed as SQL');

(undef, $error) = run_as('app', 'SET client_min_messages = warning', 'DROP TABLE app.jobs CASCADE', q{SELECT ruststream.create_queue('app.jobs')}, q{SET search_path = app},
	q{SELECT count(*) FROM ruststream.status});
is($error, '', 'a dropped queue can be made again');

(undef, $error) = run_as('app', 'SET client_min_messages = warning', 'CREATE DOMAIN app.number AS int', 'CREATE DOMAIN app.tries AS app.number',
	'CREATE TABLE app.nested (id int PRIMARY KEY, attempt app.tries)',
	q{SELECT ruststream.attach_queue('app.nested', 'id', attempt_column => 'attempt', delete_finished => true)});
is($error, '', 'a column can have a domain over another domain');

run_as('postgres', 'CREATE ROLE lone LOGIN', 'CREATE SCHEMA AUTHORIZATION lone');
test_work(\&run_as);

(undef, $error) = run_as('lone', q{CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'},
	'CREATE TRIGGER skip BEFORE UPDATE ON bad_lease FOR EACH ROW EXECUTE FUNCTION skip()', q{SELECT ruststream.publish('bad_lease', '1')},
	q{CALL ruststream.drain('lone bad_lease', 1)});
like($error, qr/ERROR:  the claim of a row changed nothing/, 'a row is not delivered if a trigger has skipped its lease');

done_testing();
