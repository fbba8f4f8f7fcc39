# The delivery loop of the plain SQL edition: handlers, tables and settings that could stop a queue or lose a task.
# editions.pl compares the edition with the extension, and plain_install.pl tests its installation and privileges.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamClaim;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain', preload => 0, extension => 0, conf => 'max_prepared_transactions = 1');
my $database = 'plain';
$ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";
my $script = plain_script();

$node->safe_psql('postgres', $_) for 'CREATE ROLE app LOGIN', 'CREATE DATABASE plain OWNER app';

# Execute the statements separately in one session, and return psql's standard error.
sub run_as
{
	my ($role, @statements) = @_;
	my ($out, $error);
	$node->psql(
		$database, join(";\n", @statements) . ";\n",
		extra_params => [ '-U', $role ],
		on_error_stop => 0,
		stdout => \$out,
		stderr => \$error);
	return wantarray ? ($out, $error) : $out;
}

run_as('app', slurp_file($script));

my (undef, $error) = run_as('app', <<'SQL');
CREATE SCHEMA app;
SET search_path = app;
SELECT ruststream.create_queue('jobs', retention => '0');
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
		WHEN 'sleep' THEN PERFORM pg_sleep(60);
		WHEN 'delete next' THEN DELETE FROM jobs WHERE id > job.id AND payload = '"deleted"';
		WHEN 'publish again' THEN INSERT INTO jobs (id, payload) VALUES (job.id - 1, '"again"') ON CONFLICT DO NOTHING;
		WHEN 'change own' THEN UPDATE jobs SET headers = '{}' WHERE id = job.id;
		WHEN 'overtake' THEN INSERT INTO jobs (id, retry_after, payload) VALUES (-1, 'epoch', '"early"');
		WHEN 'set' THEN SET work_mem = '123 kB'; PERFORM pg_advisory_lock(123);
		ELSE NULL;
	END CASE;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', retry_delay => '1 h', deliveries_per_commit => 20, max_commit_wait => '1 min');
SQL
is($error, '', 'the owner makes a queue and subscribes');

# ---------------------------------------------------- no task stops its queue

sub insert
{
	return map { "INSERT INTO app.jobs (payload) VALUES ('\"$_\"')" } @_;
}
my $waiting = q{SELECT string_agg(payload #>> '{}', ',' ORDER BY id) FROM app.jobs};

(undef, $error) = run_as('app', insert(qw(a assert commit rollback deferred b)), q{CALL ruststream.drain('jobs')});
unlike($error, qr/ERROR/, 'handlers that fail do not end a drain');
is(run_as('app', $waiting), 'assert,commit,rollback,deferred', 'their rows wait, the others are delivered');
is(run_as('app', q{SELECT string_agg(word, ',' ORDER BY id) FROM app.done}), 'a,b', 'nothing that they wrote is left');
is(run_as('app', q{SELECT string_agg(sqlstate, ',' ORDER BY at) FROM ruststream.failure}),
	'P0004,2D000,0A000,23503', 'their errors are recorded');

is( run_as(
		'app', insert('our state'),
		q{CALL ruststream.drain('jobs')}, q{SELECT count(*) FROM ruststream.failure WHERE sqlstate = 'RS000'}),
	'1',
	'an error is recorded even if it has the SQLSTATE that the edition uses internally');

(undef, $error) = run_as(
	'app', 'DELETE FROM app.jobs',
	insert(qw(sleep d)),
	q{SET statement_timeout = '3 s'},
	q{CALL ruststream.drain('jobs')});
like($error, qr/ERROR:  canceling statement due to statement timeout/, 'statement_timeout ends the drain');
is(run_as('app', $waiting, q{SELECT max(attempt) FROM app.jobs}),
	"sleep,d\n2", 'the row that timed out has used an attempt');

run_as('app', 'DELETE FROM app.jobs', <<'SQL', insert(qw(stuck e f)));
CREATE FUNCTION app.refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'stays as it is'; END$$;
CREATE CONSTRAINT TRIGGER refuse AFTER UPDATE OR DELETE ON app.jobs DEFERRABLE INITIALLY DEFERRED
	FOR EACH ROW WHEN (old.payload = '"stuck"') EXECUTE FUNCTION app.refuse()
SQL
(undef, $error) = run_as('app', q{CALL ruststream.drain('jobs', 3)});
like($error, qr/WARNING: .*stays as it is/, 'a drain warns of a row that cannot be settled');
is(run_as('app', $waiting), 'stuck', 'that drain delivers the other rows');
run_as('app', 'DROP TRIGGER refuse ON app.jobs', 'DELETE FROM app.jobs', 'TRUNCATE app.done');

# The ack and the read of a row happen in the same call, but only a failed ack is the task's failure.
# A constraint refuses the ack, because a table with a trigger gets its ack in a separate call.
run_as('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('blamed', retention => '1 h');
CREATE FUNCTION ignore(task jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('blamed', 'blamed', 'ignore', retry_delay => '1 h');
CREATE FUNCTION refuse_ack() RETURNS boolean LANGUAGE plpgsql AS $$BEGIN RAISE SQLSTATE 'RS000'; END$$;
ALTER TABLE blamed ADD CHECK (processed_at IS NULL OR refuse_ack());
INSERT INTO blamed (payload) VALUES ('1');
CREATE FUNCTION refuse_read() RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
	stack text;
BEGIN
	GET DIAGNOSTICS stack = PG_CONTEXT;
	ASSERT stack !~ 'ruststream_internal[.]read_[0-9]', 'not readable';
	RETURN true;
END $$;
CREATE POLICY refuse ON blamed USING (refuse_read());
ALTER TABLE blamed ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY
SQL
my @drain_blamed = (
	q{CALL ruststream.drain('blamed', 1)},
	q{SELECT attempt, ARRAY(SELECT sqlstate FROM ruststream.failure WHERE subscription = 'blamed') FROM app.blamed});
(my $blame, $error) = run_as('app', @drain_blamed);
like($error, qr/ERROR:  not readable/, 'a drain stops if it cannot read a claimed row');
is($blame, '1|{}', '.. and the task has not failed');
is(run_as('app', 'ALTER TABLE app.blamed DISABLE ROW LEVEL SECURITY', @drain_blamed),
	'2|{RS000}', 'a failed ack is a failure of the task, whatever its SQLSTATE is');
run_as(
	'app',
	q{SELECT ruststream.unsubscribe('blamed'), ruststream.detach_queue('app.blamed')},
	'DROP TABLE app.blamed');

run_as('app', insert('delete next', 'deleted', 'g'), q{CALL ruststream.drain('jobs')});
is( run_as('app', q{SELECT string_agg(word, ',' ORDER BY id) FROM app.done}),
	'delete next,g',
	'a row that an earlier handler has deleted is not delivered');

is( run_as(
		'app',
		'TRUNCATE app.jobs, app.done',
		insert('first', 'publish again', 'change own'),
		q{CALL ruststream.drain('jobs')},
		q{SELECT string_agg(word, ',' ORDER BY word) FROM app.done},
		'SELECT count(*) FROM app.jobs'),
	"again,change own,first,publish again\n0",
	'a handler can publish the id of an earlier task of the same commit');

is( run_as('app',
		<<'SQL'), '1', 'a row is not delivered if a handler has deleted it, kept its writes, and discarded its own row');
SELECT ruststream.create_queue('kept', retention => '0') \gset
CREATE TABLE calls (id bigint);
CREATE FUNCTION cancel_rest(task kept) RETURNS ruststream.outcome LANGUAGE sql AS
	'INSERT INTO calls VALUES (task.id); DELETE FROM kept WHERE id > task.id; SELECT ruststream.discard()';
SELECT ruststream.subscribe('kept', 'kept', 'cancel_rest', transactional => false, deliveries_per_commit => 20, max_commit_wait => '1 min') \gset
INSERT INTO kept (payload) VALUES ('1'), ('2');
CALL ruststream.drain('kept');
SELECT count(*) FROM calls
SQL

is(run_as('app', insert('set'), q{CALL ruststream.drain('jobs')}, 'SHOW work_mem', 'SELECT pg_advisory_unlock(123)'),
	"4MB\nf", "a handler's settings and session locks do not stay in its session");

run_as(
	'app', insert('odd'),
	q{ALTER TABLE app.jobs ALTER headers TYPE json USING '{"a": "\u0000"}'},
	q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'a row is delivered although jsonb cannot hold its headers');

run_as(
	'app', insert('time'),
	'SET DateStyle = SQL',
	q{SET TimeZone = 'Asia/Shanghai'},
	q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'the time of a delivery does not depend on DateStyle');

run_as('app', insert(('child first') x 3), q{CALL ruststream.drain('jobs', 3)});
is(run_as('app', 'SELECT count(*) FROM app.child'),
	'3', 'every handler of a shared commit can use deferred constraints');

# ------------------------------------------------------------------ the plans

# Run statements in one session, because it keeps the plans.  Return the rows and index entries that the last one reads.
sub reads_of
{
	my ($table, @statements) = @_;
	my $last = pop @statements;
	my $read = <<"SQL";
SELECT pg_stat_force_next_flush() \\gset
SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = '$table') FROM pg_stat_user_tables WHERE relname = '$table'
SQL
	my ($before, $after) = split /\n/, run_as('app', @statements, $read, $last, $read);
	return $after - $before;
}
sub backlog { return qq{INSERT INTO app.jobs (payload) SELECT '"x"' FROM generate_series(1, $_[0])} }

if (long_run())
{
	# The plans are made for a nearly empty table, and the table is never analyzed afterwards.
	run_as('app', 'ALTER TABLE app.jobs SET (autovacuum_enabled = off)', 'VACUUM FULL ANALYZE app.jobs');
	cmp_ok(
		reads_of(
			'jobs', (insert('x'), q{CALL ruststream.drain('jobs')}) x 7,
			backlog(5000), q{CALL ruststream.drain('jobs', 100)}),
		'<', 2000,
		'claims and acks read the rows they take, and no others');

	# An old snapshot keeps the index entries of finished rows.  100 claims from the front would read 100,000 of them.
	run_as('app', 'TRUNCATE app.jobs, app.done');
	my $snapshot = $node->background_psql('plain');
	$snapshot->query_safe('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
	cmp_ok(reads_of('jobs', backlog(2000), q{CALL ruststream.drain('jobs')}),
		'<', 30_000, 'most claims continue behind the finished rows');
	$snapshot->quit;
	is( run_as(
			'app', insert('overtake'), backlog(1000),
			q{CALL ruststream.drain('jobs', 300)},
			q{SELECT word FROM app.done WHERE id < 0}),
		'early',
		'a row that arrives later with an earlier time does not wait for the whole backlog');
	run_as('app', 'TRUNCATE app.jobs, app.done');
}

# -------------------------------------------------------------- DDL and levels

run_as(
	'app',
	'TRUNCATE app.done',
	insert('h'),
	'ALTER TABLE app.jobs ADD COLUMN more text',
	'ALTER TABLE app.jobs RENAME COLUMN more TO less',
	'ALTER TABLE app.jobs RENAME TO tasks',
	q{CALL ruststream.drain('jobs')},
	'ALTER TABLE app.tasks RENAME TO jobs');
is(run_as('app', 'SELECT string_agg(word, \',\') FROM app.done'), 'h', 'a changed table is served');

run_as('app', 'ALTER TABLE app.jobs ADD level int, ADD now date, ADD acked bool, ADD q text',
	insert('named'), q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'columns may have the names of variables in the generated functions');

run_as('app', insert('i'), q{SET default_transaction_isolation = 'repeatable read'}, q{CALL ruststream.drain('jobs')});
is(run_as('app', $waiting), '', 'the table is also served at another default level');

is(run_as('app', <<'SQL'), "\n\n0", 'a serialization failure of a claim does not end a drain');
CREATE SEQUENCE claims;
CREATE FUNCTION collides() RETURNS boolean LANGUAGE plpgsql AS
	$$BEGIN IF nextval('app.claims') = 1 THEN RAISE serialization_failure; END IF; RETURN true; END$$;
SELECT ruststream.create_queue('contended', retention => '0') \gset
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

my $again =
  q{CREATE FUNCTION app.handle(job app.jobs) RETURNS void LANGUAGE sql AS $$INSERT INTO app.done VALUES (job.id, 'again')$$};
(undef, $error) = run_as(
	'app', insert('k'),
	'DROP FUNCTION app.handle',
	q{CALL ruststream.drain('jobs')},
	q{CALL ruststream.work('0 s')},
	$again, q{CALL ruststream.drain('jobs')});
like($error, qr/\A[^\n]*function "app.handle\(app.jobs\)" does not exist/, 'a drain says that the handler is gone');
is(run_as('app', $waiting), '', 'a handler that is made again is called');

(undef, $error) = run_as('app', insert('j'), 'BEGIN', q{CALL ruststream.drain('jobs')}, 'ROLLBACK');
like($error, qr/cannot be called inside a transaction block/, 'a drain is refused in a transaction block');

run_as('app', q{CALL ruststream.work('0 s')});
is(run_as('app', $waiting), '', 'work delivers for the subscriptions of its role');

# ------------------------------------------------- workers in other languages

test_claims(\&run_as);
is( run_as(
		'app', 'BEGIN',
		q{SELECT id FROM ruststream.claim('outside')}, 'COMMIT',
		q{SELECT attempt FROM app.outside WHERE id = 3}),
	"3\n1",
	'after a refused COMMIT, a row that a worker has not settled is free again');
(undef, $error) = run_as('app', q{SELECT ruststream.subscribe('statement', 'outside', 'SELECT app.work()')});
like($error, qr/"SELECT app.work.*" is not the name of/, 'a handler is a name, not a statement');

# ------------------------------------------------- no task ends without a run

# Return statements that create a queue with the tasks 1 and 2, a handler of the same name, and its subscription.
sub queue
{
	my ($name, %option) = @_;
	return "DO \$do\$ BEGIN
		PERFORM ruststream.create_queue('$name' @{[ $option{queue} // '' ]}, retention => '0');
		CREATE FUNCTION $name(task jsonb) RETURNS void LANGUAGE plpgsql AS \$\$
			BEGIN INSERT INTO done VALUES (task::int, '$name'); @{[ $option{handler} // '' ]} END \$\$;
		PERFORM ruststream.subscribe('$name', '$name'::text::regclass, '$name' @{[ $option{settings} // '' ]});
		INSERT INTO $name (payload) VALUES ('1'), ('2');
	END \$do\$";
}
sub done { return "SELECT string_agg(id::text, ',' ORDER BY id) FROM done WHERE word = '$_[0]'" }
sub state_of { return "SELECT state FROM ruststream.status WHERE subscription = '$_[0]'" }
my $work = q{CALL ruststream.work('0 s')};
# A CALL may have time for only one task of each subscription.
my @work = ($work) x 2;
my $pause_all = 'SELECT FROM ruststream.status, ruststream.pause(subscription)';

my $age_counts = q{UPDATE ruststream_internal.counter SET since = since - interval '2 min'};
my $unserved = state_of('unserved');
is( run_as(
		'app', $pause_all,
		queue('unserved', handler => 'ASSERT false;', settings => q{, on_error => 'retry', retry_delay => '1 h'}),
		q{UPDATE unserved SET retry_after = 'epoch', published_at = now() - interval '1 h'}, $unserved, $work,
		$unserved, $age_counts, $unserved, $work, $unserved),
	"unserved\nbehind\nunserved\nbehind",
	'status misses work after a minute, but not while work skips the failed rows');

# One count in 50 merges the older rows of the counters.
is(run_as('app', <<'SQL'), 1, 'a count can follow reset_stats');
DO $$
BEGIN
	FOR i IN 1 .. 500 LOOP
		PERFORM ruststream.reset_stats(name), ruststream_internal.count(id, NULL, 1) FROM ruststream_internal.subscription WHERE name = 'unserved';
	END LOOP;
END $$;
SELECT acked FROM ruststream.stat_subscription WHERE subscription = 'unserved'
SQL

# Only this session counts its calls.  Checks and turns would cost several times as much as a look.
run_as('postgres', 'GRANT SET ON PARAMETER track_functions TO app');
is( run_as(
		'app', $pause_all, queue('idle'), q{CALL ruststream.drain('idle')},
		@work, 'SET track_functions = pl', $work, <<'SQL'), 'peek_',
SELECT pg_stat_force_next_flush() \gset
SELECT rtrim(funcname, '0123456789') FROM pg_stat_user_functions WHERE funcname ~ '^(peek_[0-9]+|fingerprint|generate|fill|run)$'
SQL
	'an idle work only looks at a queue');
is( run_as('app', q{SELECT ruststream_internal.next_poll(now() - interval '10 ms', '1 h') > now() + interval '400 ms'}),
	't',
	'it waits forty times as long as its looks took');

run_as('app', $pause_all, queue('kept_safe', settings => q{, on_error => 'discard'}), queue('healthy'));
for my $case (
	[
		'REVOKE EXECUTE ON FUNCTION kept_safe FROM PUBLIC, app',
		'GRANT EXECUTE ON FUNCTION kept_safe TO app',
		'may not execute'
	],
	[ 'REVOKE DELETE ON kept_safe FROM app', 'GRANT DELETE ON kept_safe TO app', 'DELETE' ],
	[ 'ALTER TABLE kept_safe DROP CONSTRAINT kept_safe_pkey', 'ALTER TABLE kept_safe ADD PRIMARY KEY (id)', 'unique' ],
	[ 'ALTER TABLE kept_safe RENAME id TO task_id', 'ALTER TABLE kept_safe RENAME task_id TO id', '"id"' ])
{
	my ($break, $fix, $message) = @$case;
	my ($out, $error) = run_as('app', $break, q{CALL ruststream.drain('kept_safe')},
		$work, state_of('kept_safe'), $fix, 'SELECT count(*), max(attempt) FROM kept_safe');
	like("$out\n$error", qr/\Abroken\n2\|1\n.*ERROR: .*$message/, "no attempt is used up after $break");
}
is(run_as('app', @work, done('kept_safe'), state_of('kept_safe')), "1,2\nok", 'the fixed subscription continues');

is( run_as(
		'app',
		'CREATE TABLE heir () INHERITS (kept_safe)',
		map({ "INSERT INTO $_ (id, payload) VALUES (9, '9')" } qw(kept_safe heir)),
		$work,
		'SELECT count(*) FROM heir',
		'DROP TABLE heir'),
	'1',
	'an ack does not delete the row of an inheritance child');
is( run_as(
		'app',
		queue('strictly', settings => q{, retry_delay => '1 h', on_decode_error => 'retry'}),
		'ALTER FUNCTION strictly STRICT',
		'ALTER TABLE strictly ALTER payload DROP NOT NULL',
		'UPDATE strictly SET payload = NULL WHERE id = 1',
		@work,
		done('strictly'),
		q{SELECT id FROM ruststream.failure WHERE subscription = 'strictly'},
		'SELECT id FROM strictly'),
	"2\n1\n1",
	'a NULL payload for a STRICT handler is a failure');
for my $type ('timestamptz(3)', 'timestamp')
{
	is( run_as(
			'app',
			'BEGIN',
			"CREATE TABLE rounding (id int PRIMARY KEY, lease $type)",
			q{SELECT ruststream.attach_queue('rounding', 'id', locked_until_column => 'lease', delete_finished => true)},
			'ROLLBACK',
			q{SELECT :'LAST_ERROR_SQLSTATE'}),
		'42804',
		"a lease column of type $type is refused");
}
is( run_as(
		'app',
		queue('nul', handler => 'RAISE division_by_zero;'),
		q{ALTER TABLE nul ALTER headers TYPE json USING '{"a": "\u0000"}'},
		q{SELECT FROM ruststream.alter_subscription('nul', on_error => 'dead_letter')},
		@work,
		q{SELECT count(*) FROM nul WHERE outcome = 'dead'}),
	'2',
	'a row becomes a dead letter although jsonb cannot hold its headers');

# -------------------------------------------------- no queue stops the others

my @publish = ('TRUNCATE done', q{INSERT INTO healthy (payload) VALUES ('3')});
run_as('app', queue('a_locked'));
my $locker = $node->open_session('plain', 'app');
for my $mode ('ACCESS EXCLUSIVE', 'SHARE')
{
	$locker->do("BEGIN; LOCK a_locked IN $mode MODE");
	is(run_as('app', @publish, $work, done('healthy'), state_of('a_locked')),
		"3\nlocked", "work skips a table that is locked in $mode mode");
	$locker->do('ROLLBACK');
}
$locker->do('BEGIN; SELECT FROM a_locked WHERE id = 1 FOR UPDATE');
is( run_as(
		'app', $work, done('a_locked'), q{SELECT id FROM ruststream.running_delivery WHERE subscription = 'a_locked'}),
	"2\n1",
	'it skips a locked row, which is shown as running');
$locker->do('ROLLBACK');

# Each of 50 claims from the front would read the whole backlog of key 0.
$locker->do(q{SELECT pg_advisory_lock(hashtextextended('k0', 0))});
cmp_ok(
	reads_of('behind',
		<<'SQL', q{CALL ruststream.drain('behind')}), '<', 25 * 100_000, 'claims do not pass the backlog of a held lock key again and again');
CREATE TABLE behind (id int, key int);
INSERT INTO behind SELECT i, greatest(i - 100000, 0) FROM generate_series(1, 100050) AS i;
ALTER TABLE behind ADD PRIMARY KEY (id);
CREATE FUNCTION behind(task behind) RETURNS void LANGUAGE sql AS $$INSERT INTO done VALUES (task.id, 'behind')$$;
SELECT FROM ruststream.attach_queue('behind', 'id', lock_key => 'k{key}', delete_finished => true), ruststream.subscribe('behind', 'behind', 'behind')
SQL
is( run_as(
		'app', $work,
		'INSERT INTO behind VALUES (200000, 1), (200001, 0)', $work,
		q{SELECT count(*) FROM done WHERE word = 'behind'}),
	51,
	'they deliver all rows of other keys');
$locker->do('SELECT pg_advisory_unlock_all()');
is( run_as(
		'app', 'TRUNCATE done',
		$work,
		q{SELECT min(id), max(id) < 200000 FROM done WHERE word = 'behind'},
		q{SELECT FROM ruststream.pause('behind')}),
	'1|t',
	'the backlog goes first when its key is released');
$locker->disconnect;

for my $form (qw(row_lock lease))
{
	is( run_as(
			'app',
			queue("a_$form", queue => ", '$form'"),
			"CREATE POLICY fails ON a_$form USING (1 / (id - 1) > 0)",
			"ALTER TABLE a_$form ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
			@publish,
			$work,
			done('healthy'),
			"SELECT state, split_part(explanation, ';', 1) FROM ruststream.status WHERE subscription = 'a_$form'",
			"DROP TABLE a_$form"),
		"3\nbroken|division by zero",
		"$form: a failing policy stops only its own queue");
	is( run_as(
			'app',
			queue(
				"held_$form",
				queue => ", '$form'",
				handler =>
				  q{EXECUTE 'DECLARE c CURSOR WITH HOLD FOR SELECT 1 / (i - 1) FROM generate_series(1, 2) AS i';}),
			@work,
			done("held_$form"),
			'SELECT count(*) FROM pg_cursors'),
		"1,2\n0",
		"$form: a handler's cursor WITH HOLD does not fail the commit");
}

# ------------------------------------------------------------- rows that return

# Return statements that create a table without retry_after, and its subscription.  Rows with the payload true fail.
sub returning
{
	my ($name, $roles, $settings) = @_;
	return (
		$pause_all,
		"CREATE TABLE $name (id text PRIMARY KEY, bad jsonb, attempt int DEFAULT 1, key text, due timestamptz NOT NULL DEFAULT clock_timestamp())",
		"CREATE INDEX ON $name (key, id)",
		"CREATE INDEX ON $name (due, id)",
		"SELECT FROM ruststream.attach_queue('$name', 'id', payload_column => 'bad', delete_finished => true $roles)",
		"SELECT FROM ruststream.subscribe('$name', '$name', 'fail_if' $settings)");
}
my $counted = q{, attempt_column => 'attempt'};
run_as('app',
	q{CREATE FUNCTION fail_if(bad jsonb) RETURNS void LANGUAGE plpgsql AS $$BEGIN ASSERT bad = 'false'; END$$});

(undef, $error) = run_as(
	'app',
	returning('returned', $counted, q{, retry_delay => '1 h'}),
	q{INSERT INTO returned SELECT i, 'true' FROM generate_series(101, 320) AS i},
	work_until('SELECT min(attempt) = 2 FROM returned'));
is( join(',', $error =~ /WARNING: .*(failed \(|not logged)/g),
	'failed (,' x 5 . 'not logged',
	'work logs only five failures per minute');
is( run_as(
		'app', q{INSERT INTO returned VALUES ('100', 'false')},
		$work,
		'SELECT count(*), max(attempt) FROM returned',
		q{SELECT failed FROM ruststream.stat_subscription WHERE subscription = 'returned'}),
	"220|2\n220",
	'the next CALL skips the failed rows, but delivers a new row in front of them');
is(run_as('app', q{SELECT FROM ruststream.resume('returned')}, $work, 'SELECT max(attempt) FROM returned'),
	3, 'resume ends their wait');

# The waits are 20, 40 and 80 ms.  Each failure is recorded before its wait begins.
my $grows = sub { "SELECT max(at) - min(at) >= '$_[1]' FROM ruststream.failure WHERE subscription = '$_[0]'" };
my $four_failures = sub { work_until("SELECT count(*) >= 4 FROM ruststream.failure WHERE subscription = '$_[0]'") };
is( run_as(
		'app',
		returning('backed_off', '', q{, retry_delay => '20 ms'}),
		q{INSERT INTO backed_off VALUES ('1', 'true')},
		$four_failures->('backed_off'),
		$grows->('backed_off', '140 ms')),
	't',
	'the wait of a row grows from one CALL to the next');
run_as('app', age_plain_score());
is(run_as('app', state_of('backed_off'), q{SELECT FROM ruststream.resume('backed_off')}, state_of('backed_off')),
	"failing\nok", 'status says that rows keep failing, until a resume');
is( run_as(
		'app',
		q{CREATE FUNCTION again(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.retry()'},
		returning('retried', $counted, q{, retry_delay => '1 h'}),
		q{SELECT FROM ruststream.alter_subscription('retried', handler => 'again')},
		q{INSERT INTO retried VALUES ('1')},
		work_until('SELECT attempt > 2 FROM retried'),
		@work,
		'SELECT attempt FROM retried',
		q{SELECT cause, remedy FROM ruststream.why('retried', '1')}),
	"3\nfailed|SELECT ruststream.resume('retried')",
	'only the first retry of a row does not wait, and why explains that');
is( run_as(
		'app',
		returning('uncounted', q{, retry_after_column => 'due'}, q{, retry_delay => '1 h', max_retry_delay => '1 day'}),
		q{INSERT INTO uncounted VALUES ('1', 'true')},
		('UPDATE uncounted SET due = to_timestamp(0)', $work) x 3,
		q{SELECT due > now() + '2 h' FROM uncounted}),
	't',
	'so does the delay in a table that counts no attempts');

# Fifty of these ids fill the list.  The good row is last in claim order.
for my $kind ([ rows => '', '' ],
	[ groups => q{, group_column => 'key', fifo => true}, q{, group_name => '*', on_error => 'retry'} ])
{
	my ($name, $roles, $settings) = ("full_$kind->[0]", @$kind[ 1, 2 ]);
	is( run_as(
			'app',
			returning($name, $counted . $roles, ", retry_delay => '1 h' $settings"),
			"INSERT INTO $name SELECT i || repeat('x', 10000), to_jsonb(i < 160), 1, i FROM generate_series(100, 160) AS i",
			work_until("SELECT count(*) = 60 FROM $name"),
			@work,
			"SELECT min(attempt), max(attempt) FROM $name"),
		'2|2',
		"more $kind->[0] fail than a cursor can list, and each is tried once");
}

# Each key has a second row behind the lower bound.  The good row has the first key, and is last in claim order.
is( run_as(
		'app', returning('full_keys', "$counted, partition_key_column => 'key'", q{, retry_delay => '1 h'}),
		q{INSERT INTO full_keys SELECT i || repeat('x', 10000), 'true', 1, 100 + i % 60 FROM generate_series(120, 239) AS i},
		q{INSERT INTO full_keys VALUES ('999', 'false', 1, '0')},
		"DO \$\$ DECLARE before bigint; BEGIN LOOP before := sum(attempt) FROM full_keys; $work;
			EXIT WHEN sum(attempt) = before OR max(attempt) > 9 FROM full_keys; END LOOP; END \$\$",
		'SELECT count(*), max(attempt) <= 9 FROM full_keys'),
	'120|t',
	'more partition keys fail than a cursor can list, and the worker becomes idle');
run_as('app', $pause_all);

# ----------------------------------------------------------------------- work

run_as('postgres', 'CREATE ROLE lone LOGIN', 'CREATE DATABASE lone OWNER lone');
$database = 'lone';
run_as('lone', 'CREATE SCHEMA lone', slurp_file($script));
test_work(\&run_as);

(undef, $error) = run_as(
	'lone',
	q{CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'},
	'CREATE TRIGGER skip BEFORE UPDATE ON bad_lease FOR EACH ROW EXECUTE FUNCTION skip()',
	q{SELECT ruststream.publish('bad_lease', '1'), ruststream.publish('bad_lease', '2')},
	q{CALL ruststream.drain('lone bad_lease', 1)});
like(
	$error,
	qr/ERROR:  the claim of a row changed nothing/,
	'a row is not delivered if a trigger has skipped its lease');
$database = 'plain';

# Other tests check the remaining promises on the extension, or in the conformance suite.
if (!long_run())
{
	done_testing();
	exit;
}

# --------------------------------------------------------------- failing rows

# Each CALL has time for only a part of the failing rows.  The last row is the only good one.
my $failing = 2000;
run_as(
	'app',
	$pause_all,
	queue(
		'crowded', handler => q{IF task <> '0' THEN PERFORM pg_sleep(0.01) WHERE task::int <= 30; RAISE 'no'; END IF;}),
	'TRUNCATE crowded',
	'ALTER TABLE crowded DROP retry_after',
	'CREATE INDEX ON crowded (id) WHERE processed_at IS NULL',
	q{SELECT ruststream.attach_queue('crowded', 'id', payload_column => 'payload', attempt_column => 'attempt',
		processed_at_column => 'processed_at', outcome_column => 'outcome', retention => '0')},
	q{SELECT ruststream.alter_subscription('crowded', retry_delay => '1 ms')},
	"INSERT INTO crowded (payload) SELECT to_jsonb(i % ($failing + 1)) FROM generate_series(1, $failing + 1) AS i");
is( run_as(
		'app',
		'SET client_min_messages = error',
		q{SET statement_timeout = '10 min'},
		<<"SQL", done('crowded'), 'SELECT count(*), min(attempt), max(attempt) < 5 FROM crowded', $pause_all),
DO \$\$ BEGIN
	WHILE NOT EXISTS (SELECT FROM done WHERE word = 'crowded') AND (SELECT max(attempt) FROM crowded) < 5 LOOP
		$work;
	END LOOP;
END \$\$
SQL
	"0\n$failing|2|t",
	'work continues a round of failing rows in its next CALL');

# ------------------------------------------------------- sessions and limits

my $locks = q{SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()};
run_as('app', queue('cancelled', queue => q{, 'advisory_lock', lock_key => 'one'}), <<'SQL');
CREATE FUNCTION cancel() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(60); RETURN NULL; END'
SQL
for my $step ('UPDATE', 'DELETE')
{
	my ($out, $error) =
	  run_as('app', "CREATE TRIGGER cancel AFTER $step ON cancelled FOR EACH ROW EXECUTE FUNCTION cancel()",
		$work, $locks, 'DROP TRIGGER cancel ON cancelled');
	like(
		"$out\n$error",
		qr/\A0\n.*canceling statement/,
		"a cancel during the $step of a delivery leaves no advisory lock");
}
# A RESET can time out, too.
is( run_as(
		'app',
		q{INSERT INTO cancelled (payload) SELECT '3' FROM generate_series(1, 100)},
		(map { ("SET statement_timeout = $_", $work) } 10 .. 19),
		('RESET statement_timeout') x 3,
		$locks, $pause_all),
	'0',
	'neither do timeouts at other moments');

is( run_as(
		'app',
		queue('prepared', queue => q{, 'advisory_lock', lock_key => 'p{id}'}),
		'BEGIN',
		q{DO $$ BEGIN PERFORM pg_advisory_xact_lock(hashtextextended('p1', 0)); END $$},
		q{PREPARE TRANSACTION 'p'},
		q{CALL ruststream.drain('prepared')},
		q{ROLLBACK PREPARED 'p'},
		done('prepared')),
	'2',
	'claims skip the key that a prepared transaction holds');

# Managed servers change this default when their disk is full.
(undef, $error) =
  run_as('app', <<'SQL', q{CALL ruststream.drain('prepared')}, 'RESET default_transaction_read_only', $pause_all);
CREATE FUNCTION read_only() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN SET default_transaction_read_only = on; RETURN NULL; END';
CREATE TRIGGER read_only AFTER DELETE ON prepared EXECUTE FUNCTION read_only()
SQL
like($error, qr/ERROR: .* read-only transaction/, 'a CALL ends if it cannot release its keys');

is( run_as(
		'app', queue('contended', queue => q{, 'lease'}),
		<<'SQL', $work, q{SELECT transient > 0 FROM ruststream.stat_subscription WHERE subscription = 'contended'}, $pause_all),
CREATE FUNCTION contend() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END';
CREATE TRIGGER contend AFTER UPDATE ON contended EXECUTE FUNCTION contend()
SQL
	't',
	'a turn ends although each claim has a transient failure');

# The first CALL leaves a cursor with an id that does not fit the new type.
is( run_as(
		'app',
		queue('retyped', settings => q{, on_error => 'retry', retry_delay => '1 h'}, handler => q{ASSERT task = '3';}),
		$work,
		'TRUNCATE retyped',
		'ALTER TABLE retyped ALTER id DROP IDENTITY',
		'ALTER TABLE retyped ALTER id TYPE uuid USING NULL',
		q{INSERT INTO retyped (id, payload) VALUES (gen_random_uuid(), '3')},
		$work,
		$work,
		done('retyped'),
		$pause_all),
	'3',
	'work forgets the skipped rows of a table whose id has another type now');

run_as('app', queue('overloaded'), q{CREATE FUNCTION overloaded(jsonb, int DEFAULT 0) RETURNS void LANGUAGE sql AS ''},
	$work);
is( run_as(
		'app', state_of('overloaded'),
		'SELECT max(attempt) FROM overloaded', 'DROP FUNCTION overloaded(jsonb, int)',
		q{CALL ruststream.drain('overloaded')}, done('overloaded'),
		$pause_all),
	"broken\n1\n1,2",
	'a handler whose call is ambiguous uses up no attempts');

# PostgreSQL 19 refuses that value.
(undef, $error) = run_as(
	'app',
	$node->pg_version->major < 19 ? 'SET standard_conforming_strings = off' : (),
	'SET client_min_messages = error',
	slurp_file($script),
	queue('escapes', queue => q{, 'advisory_lock', lock_key => '{id}'}),
	q{CALL ruststream.drain('escapes')},
	q{CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS ''},
	q{SELECT ruststream.schedule('tick', '5 minutes', 'tick'), ruststream.unschedule('tick')},
	$pause_all);
is($error . run_as('app', done('escapes')), '1,2', 'the edition works without standard_conforming_strings');

# The histories are nearly full.  Then the subscriptions fail in turns.
is( run_as(
		'app', (map { queue($_, settings => q{, on_error => 'discard'}, handler => q{RAISE 'no';}) } qw(ping pong)),
		<<'SQL'), "1000\n1000", 'each history is bounded');
INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, sqlstate)
	SELECT now(), id, name, queue, 'P0001' FROM ruststream_internal.subscription, generate_series(1, 999) WHERE name IN ('ping', 'pong');
SELECT FROM ruststream.claim('ping') AS c, ruststream.settle('ping', c.id, ruststream.failed('no'));
CALL ruststream.drain('pong');
SELECT FROM ruststream.claim('ping') AS c, ruststream.settle('ping', c.id, ruststream.failed('no'));
SELECT count(*) FROM ruststream.failure WHERE subscription IN ('ping', 'pong') GROUP BY subscription
SQL

my $note_level = q{INSERT INTO done VALUES (0, current_setting('transaction_isolation'));};
is( run_as(
		'app',
		queue('by_default', handler => $note_level),
		'SET default_transaction_isolation = serializable',
		@work, done('serializable')),
	'0,0',
	"handlers run at serializable if that is the session's default");
is( run_as(
		'app', queue('declared', queue => q{, isolation => 'serializable'}, handler => $note_level),
		@work, done('serializable')),
	'0,0,0,0',
	'they also do if the queue declares that level');

for my $form (qw(row_lock lease))
{
	is( run_as(
			'app',
			queue(
				"tenant_$form",
				queue => ", '$form'",
				handler => q{ASSERT coalesce(current_setting('app.tenant', true), '') = ''; SET LOCAL app.tenant = 'a';}
			),
			@work,
			done("tenant_$form")),
		'1,2',
		"$form: by default, SET LOCAL does not reach the next task");
}
run_as('app', $pause_all);

# ------------------------------------------------------------------ schedules

my ($query, $times) = schedule_times();
is(run_as('app', $query), $times, 'schedules have the times of the extension');

# ------------------------------------------------------ several sessions, a kill

run_as('app', <<'SQL');
SET search_path = app;
CREATE TABLE effect (queue text, id bigint);
SELECT ruststream.create_queue('locked', retention => '0'), ruststream.create_queue('lent', 'lease', retention => '0'), ruststream.create_queue('shared', 'advisory_lock', lock_key => '{id}', retention => '0'),
	ruststream.create_queue('grouped_rows', groups => true, fifo => true, retention => '0'), ruststream.create_queue('parted', partition_key => true, retention => '0');
DO $$
DECLARE
	queue text;
BEGIN
	FOREACH queue IN ARRAY '{locked,lent,shared,grouped_rows,parted}'::text[] LOOP
		EXECUTE format('CREATE FUNCTION count_once(task %1$I) RETURNS void LANGUAGE plpgsql AS
			$f$BEGIN INSERT INTO effect VALUES (%1$L, task.id); IF random() < 0.1 THEN RAISE ''again''; END IF; END$f$', queue);
		PERFORM ruststream.subscribe(queue, queue::regclass, 'count_once', retry_delay => '0', lease => '1 s',
			group_name => CASE queue WHEN 'grouped_rows' THEN '*' END, on_error => 'retry_after');
		PERFORM ruststream.publish(queue::regclass, to_jsonb(i), CASE queue WHEN 'grouped_rows' THEN (i % 3)::text END,
			partition_key => CASE queue WHEN 'parted' THEN i % 3 END) FROM generate_series(1, 60) AS i;
	END LOOP;
END $$;
SQL
my @sessions = map {
	IPC::Run::start(
		[ 'psql', '-XqAt', '-U', 'app', '-d', $node->connstr('plain'), '-c', q{CALL ruststream.work('1 h')} ],
		'<', \undef, '&>', '/dev/null')
} 1 .. 3;
poll_until($node,
	q{SELECT count(*) = 3 FROM pg_stat_activity WHERE query LIKE 'CALL ruststream.work%' AND state = 'active'})
  or die 'the sessions do not start';
wait_for($node, 'SELECT count(*) > 20 FROM app.effect', 'several sessions deliver', 't', 'plain');
run_as('app',
	q{SELECT pg_terminate_backend(min(pid)) FROM pg_stat_activity WHERE query LIKE 'CALL%' AND usename = 'app'});
wait_for(
	$node,
	'SELECT count(*) = 0 FROM (SELECT FROM app.locked UNION ALL SELECT FROM app.lent UNION ALL SELECT FROM app.shared'
	  . ' UNION ALL SELECT FROM app.grouped_rows UNION ALL SELECT FROM app.parted) AS q',
	'all tasks end, although one session was terminated',
	't',
	'plain');
push @sessions,
  IPC::Run::start(
	[ 'psql', '-XqAt', '-U', 'app', '-d', $node->connstr('plain'), '-c', q{CALL ruststream.wait('locked', '1 h')} ],
	'<', \undef, '&>', '/dev/null');
wait_for(
	$node,
	q{SELECT count(*) = 3 FROM pg_stat_activity WHERE query LIKE 'CALL%' AND wait_event = 'PgSleep'},
	'idle sessions sleep');
my $xid = run_as('app', 'SELECT pg_current_xact_id()::xid');
wait_for(
	$node,
	"SELECT count(*) = 3 FROM pg_stat_activity WHERE query LIKE 'CALL%' AND age(backend_xmin) < age('$xid'::xid)",
	'work and wait keep no old snapshot');
run_as('app', q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'CALL%' AND usename = 'app'});
IPC::Run::finish($_) for @sessions;
is(run_as('app', 'SELECT count(*), count(DISTINCT (queue, id)) FROM app.effect'), '300|300',
	'each task has one effect');

my $pausing = $node->background_psql('plain', extra_params => [ '-U', 'app' ]);
$pausing->query_safe(q{BEGIN; SELECT ruststream.pause('locked')});
my $altering = IPC::Run::start(
	[
		'psql', '-X', '-U', 'app', '-d', $node->connstr('plain'),
		'-c', q{SELECT ruststream.alter_subscription('locked', workers => 2)}
	],
	'>',
	'/dev/null');
wait_for($node, 'SELECT count(*) > 0 FROM pg_locks WHERE NOT granted', 'alter_subscription waits for a pause');
$pausing->query_safe('COMMIT');
$pausing->quit;
$altering->finish;
is(run_as('postgres', q{SELECT paused, workers FROM ruststream_internal.subscription WHERE name = 'locked'}),
	't|2', 'both changes are kept');

# ------------------------------------------------------------ names and types

(undef, $error) = run_as(
	'app',
	'SET client_min_messages = warning',
	'DROP TABLE app.jobs CASCADE',
	q{SELECT ruststream.create_queue('app.jobs', retention => '0')},
	q{SET search_path = app},
	q{SELECT count(*) FROM ruststream.status});
is($error, '', 'a dropped queue can be made again');

(undef, $error) = run_as(
	'app',
	'SET client_min_messages = warning',
	'CREATE DOMAIN app.number AS int',
	'CREATE DOMAIN app.tries AS app.number',
	'CREATE TABLE app.nested (id int PRIMARY KEY, attempt app.tries)',
	q{SELECT ruststream.attach_queue('app.nested', 'id', attempt_column => 'attempt', delete_finished => true)});
is($error, '', 'a column can have a domain over another domain');

(undef, $error) = run_as('app', q{SELECT ruststream.schedule('tokyo', '@daily', 'now', time_zone => 'JST')});
like($error, qr/"JST" does not exist\nHINT: .*pg_timezone_names/, 'an unknown time zone gets a hint');

done_testing();
