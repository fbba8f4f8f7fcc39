# A worker always runs as the owner of its subscription, regardless of the owner's settings, and
# also after the owner has changed.  A worker of a superuser runs no code that other roles can
# change.  The functions of the views show each role only what it may see.  sql/security.sql has the
# tests that need no worker.
use strict;
use warnings;

use DBD::Pg qw(:async);
use FindBin;
use IPC::Run;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('security', keep_sessions => 0, views => 1, conf => <<'CONF');
log_statement = none
ruststream.crash_restart_delay = 50ms
CONF

sql_connects_to($node);

# Run a query as this role, and return its result or its error.
sub asked
{
	my ($role, $sql) = @_;
	my ($status, $out, $err) = $node->psql('postgres', $sql, extra_params => [ '-U', $role ]);
	return $status == 0 ? $out : $err;
}

# Insert a task.  The lock waits for a running claim, which may not have seen the test's last change.
sub put
{
	my ($table, $values, $role) = @_;
	return sql("BEGIN; LOCK TABLE $table IN SHARE MODE; INSERT INTO $table $values; COMMIT", role => $role);
}

sub worker_of
{
	my ($name) = @_;
	return "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'"
	  . " AND application_name = 'ruststream: $name'";
}

sub state_of
{
	my ($name) = @_;
	return "SELECT state FROM ruststream.status WHERE subscription = '$name'";
}

sql(<<'SQL');
CREATE ROLE bob LOGIN;
CREATE ROLE dora LOGIN IN ROLE bob;
CREATE ROLE stranger LOGIN;
CREATE ROLE monitor LOGIN IN ROLE pg_monitor;
CREATE ROLE member LOGIN IN ROLE dora;
CREATE SCHEMA work AUTHORIZATION dora;
GRANT ALL ON SCHEMA work TO bob;
CREATE TABLE work.done (id bigint, who text DEFAULT current_user || ' ' || session_user || ' ' || current_setting('role'));
GRANT ALL ON work.done TO PUBLIC;
SQL
sql(<<'SQL', role => 'dora');
SELECT ruststream.create_queue('work.jobs', retention => '0');
GRANT ALL ON work.jobs TO bob;
CREATE FUNCTION work.handle(job work.jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF job.payload ? 'lock' THEN
		PERFORM pg_catalog.pg_advisory_xact_lock(4711);
	END IF;
	IF job.payload ? 'fail' THEN
		RAISE EXCEPTION 'a secret';
	END IF;
	INSERT INTO work.done (id) VALUES (job.id);
	RETURN ruststream.ack();
END $$;
SELECT ruststream.subscribe('jobs', 'work.jobs', 'work.handle');
SQL

# ---------------------------------------------------- a worker is the owner

for my $setting ("ALTER ROLE dora SET role = 'bob'", "ALTER ROLE dora IN DATABASE postgres SET role = 'bob'")
{
	sql($setting);
	sql("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'");
	sql(q{INSERT INTO work.jobs (payload) VALUES ('{}')}, role => 'bob');
	wait_for_empty($node, 'work.jobs', "$setting: its worker delivers");
	is(sql('SELECT DISTINCT who FROM work.done'), 'dora dora none', 'the handler runs as the owner');
	sql('TRUNCATE work.done');
	sql('ALTER ROLE dora RESET ALL; ALTER ROLE dora IN DATABASE postgres RESET ALL');
}

# For a superuser, session_authorization could have the same effect.
sql(<<'SQL');
CREATE TABLE root_done (who text);
GRANT ALL ON root_done TO PUBLIC;
CREATE ROLE root LOGIN SUPERUSER;
ALTER ROLE root SET session_authorization = 'bob';
ALTER ROLE root SET role = 'dora';
SELECT ruststream.create_queue('root_jobs', retention => '0');
CREATE FUNCTION root_handle(job root_jobs) RETURNS void LANGUAGE sql AS $$
	INSERT INTO public.root_done VALUES (current_user || ' ' || session_user) $$;
SQL
sql(q{SET SESSION AUTHORIZATION root; SELECT ruststream.subscribe('root', 'root_jobs', 'root_handle')});
sql(q{INSERT INTO root_jobs (payload) VALUES ('{}')});
wait_for_empty($node, 'root_jobs', 'a superuser delivers, although its settings choose another role');
is(sql('SELECT DISTINCT who FROM root_done'), 'root root', 'the handler runs as the superuser');

# The owner changes while a worker is idle.  The supervisor is stopped, so it cannot tell the
# worker to exit.
wait_until($node, worker_of('jobs'), '1');
my ($supervisor) = backends_of($node, 'ruststream supervisor');
ok(stop_while_idle($node, $supervisor), 'the supervisor is stopped');
sql('REVOKE bob FROM dora; GRANT dora TO bob');
# REASSIGN OWNED would move the table too.
sql(q{UPDATE ruststream_internal.subscription SET owner = 'bob' WHERE name = 'jobs'});
put('work.jobs', q{(payload) VALUES ('{}')}, 'bob');
wait_for($node, worker_of('jobs'), 'after the owner has changed, the worker exits', '0');
is(sql('SELECT count(*) FROM work.done'), '0', 'the worker of the old owner has not delivered any more');
kill('CONT', $supervisor);
wait_for_empty($node, 'work.jobs', 'the new owner delivers');
is(sql('SELECT DISTINCT who FROM work.done'), 'bob bob none', 'the handler runs as the new owner');
is(sql(q{SELECT count(*) FROM ruststream.failure WHERE subscription = 'jobs'}), '0', 'no delivery has failed');

# The new owner becomes a member of a superuser.  Then its worker must not run dora's triggers any
# more.
sql('GRANT root TO bob');
put('work.jobs', q{(payload) VALUES ('{}')}, 'bob');
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation LIKE '%superuser%' FROM ruststream.status WHERE subscription = 'jobs'",
	'a member of a superuser does not deliver from a table of another role');
is(sql('SELECT count(*) FROM work.jobs'), '1', 'the task waits');
sql('REVOKE root FROM bob');
wait_for_empty($node, 'work.jobs', 'the task is delivered when the owner is no longer a member of a superuser');

# A running drain also ends when the owner changes.
sql(q{SELECT ruststream.alter_subscription('jobs', workers => 0)});
wait_until($node, worker_of('jobs'), '0');
sql('TRUNCATE work.done; REVOKE dora FROM bob; GRANT bob TO dora');
my ($in, $out) = ("SELECT pg_advisory_lock(4711);\n\\echo held\n", '');
my $holder = IPC::Run::start([ 'psql', '-XAtq', '-d', $node->connstr('postgres') ], '<', \$in, '>', \$out);
IPC::Run::pump($holder) until $out =~ /held/;
sql(q{INSERT INTO work.jobs (payload) VALUES ('{"lock": true}'), ('{}')}, role => 'bob');
my ($drain_out, $drain_err) = ('', '');
my $drain = IPC::Run::start(
	[ 'psql', '-XAtq', '-d', $node->connstr('postgres'), '-U', 'bob', '-c', q{CALL ruststream.drain('jobs')} ],
	'>', \$drain_out, '2>', \$drain_err);
wait_until($node, q{SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
sql(q{UPDATE ruststream_internal.subscription SET owner = 'dora' WHERE name = 'jobs'});
$in .= "SELECT pg_advisory_unlock(4711);\n\\q\n";
IPC::Run::finish($holder);
IPC::Run::finish($drain);
like($drain_err, qr/can be drained by its owner only/, 'the drain ends, because the owner has changed');
is( sql('SELECT count(*), min(who) FROM work.done'),
	'1|bob bob none',
	'the drain has finished its running delivery as the old owner');
is(sql('SELECT count(*) FROM work.jobs'), '1', 'the other task remains');
sql(q{CALL ruststream.drain('jobs')}, role => 'dora');

# -------------------------------------------------------------- superusers

sql(<<'SQL');
CREATE TABLE parts (id bigint PRIMARY KEY, payload jsonb) PARTITION BY RANGE (id);
CREATE TABLE parts_all PARTITION OF parts DEFAULT;
SELECT ruststream.attach_queue('parts', 'id', payload_column => 'payload', delete_finished => true);
CREATE FUNCTION parts_handle(job parts) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.ack()';
SELECT ruststream.subscribe('parts', 'parts', 'parts_handle');
INSERT INTO parts VALUES (1);
SQL
wait_for_empty($node, 'parts', 'a superuser delivers from a partitioned table');
sql("ALTER TABLE parts_all OWNER TO bob");
put('parts', 'VALUES (2)');
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation LIKE '%superuser%' FROM ruststream.status WHERE subscription = 'parts'",
	"a superuser does not deliver if another role owns parts_all");
wait_for($node, worker_of('parts'), 'the worker of the superuser exits', '0');
sql(q{UPDATE ruststream_internal.subscription SET name = name WHERE name = 'parts'});
wait_for(
	$node,
	"SELECT broken FROM ruststream_internal.counters() AS c JOIN ruststream_internal.subscription AS s"
	  . " ON s.id = c.subscription_id WHERE s.name = 'parts'",
	'the supervisor starts no other worker',
	qq{its owner "@{[ sql('SELECT current_user') ]}" is a superuser or may become one,}
	  . " but the owner of table public.parts_all is not");
is(sql('SELECT count(*) FROM parts'), '1', 'the task waits');
sql("ALTER TABLE parts_all OWNER TO CURRENT_USER");
wait_for_empty($node, 'parts', "the task is delivered when a superuser owns parts_all again");
wait_for($node, state_of('parts'), 'status shows that the subscription runs again', 'ok');
sql(q{UPDATE ruststream_internal.subscription SET name = name WHERE name = 'parts'});

sql('ALTER FUNCTION parts_handle OWNER TO bob');
put('parts', 'VALUES (3)');
wait_for(
	$node,
	"SELECT state = 'broken' AND explanation LIKE '%handlers owned by superusers' FROM ruststream.status"
	  . " WHERE subscription = 'parts'",
	'a superuser does not deliver if another role owns the handler');
is(sql('SELECT count(*) FROM parts'), '1', 'the task waits');
sql('ALTER FUNCTION parts_handle OWNER TO CURRENT_USER');
wait_for_empty($node, 'parts', 'the task is delivered when a superuser owns the handler again');
wait_for($node, state_of('parts'), 'status shows that the subscription runs again', 'ok');

# A GRANT on a column of our tables has no effect, so deliveries continue.
sql('SET client_min_messages = error; GRANT UPDATE (handler) ON ruststream_internal.subscription TO bob');
is(sql(q{SELECT has_any_column_privilege('bob', 'ruststream_internal.subscription', 'UPDATE')}),
	'f', 'a role gets no privilege to write a column');
put('parts', 'VALUES (4)');
wait_for_empty($node, 'parts', 'a task is delivered after that GRANT');

# ------------------------------------------------------------ swapped names

# Mallory owns the schema of a superuser's derived table.  Her own schema has the same names, and all of its objects log "trapped".
my $objects = <<'SQL';
CREATE DOMAIN code AS int CHECK (mark());
CREATE FUNCTION twice(int) RETURNS int LANGUAGE sql IMMUTABLE RETURN CASE WHEN mark() THEN 2 * $1 END;
CREATE OPERATOR ## (RIGHTARG = int, FUNCTION = twice);
CREATE TABLE item (id int PRIMARY KEY, kind int);
CREATE TABLE kind (id int PRIMARY KEY, size code);
CREATE VIEW sized AS SELECT i.id, gate(k.size)::code AS size FROM item AS i JOIN kind AS k ON k.id = twice(## i.kind)::code;
CREATE TABLE size (id int PRIMARY KEY, size code);
CREATE INDEX ON size (id) WHERE mark();
CREATE INDEX ON item (id) WHERE mark();
INSERT INTO kind VALUES (4, 0);
SQL
sql(<<"SQL");
CREATE ROLE mallory LOGIN;
GRANT CREATE ON DATABASE postgres TO mallory;
CREATE SCHEMA shop AUTHORIZATION mallory;
SET search_path = shop;
CREATE FUNCTION mark() RETURNS boolean LANGUAGE sql IMMUTABLE RETURN true;
-- It waits after the run has learned the target's name.  Locking a table then makes the session notice the new names.
CREATE FUNCTION gate(int) RETURNS int LANGUAGE plpgsql IMMUTABLE SET lock_timeout = 0 AS \$\$
BEGIN
	IF NOT pg_try_advisory_xact_lock_shared(35) THEN
		PERFORM pg_advisory_xact_lock_shared(35);
		PERFORM FROM public.root_done;
	END IF;
	RETURN \$1;
END \$\$;
$objects
SELECT ruststream.derive('size', 'sized', '{id}');
SQL
sql(<<"SQL", role => 'mallory');
CREATE SCHEMA other;
SET search_path = other;
CREATE FUNCTION mark() RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS \$\$
BEGIN
	IF current_user <> 'mallory' THEN
		RAISE LOG 'trapped';
	END IF;
	RETURN true;
END \$\$;
CREATE FUNCTION gate(int) RETURNS int LANGUAGE sql IMMUTABLE RETURN CASE WHEN mark() THEN \$1 END;
$objects
SQL

my $swap = 'ALTER SCHEMA shop RENAME TO third; ALTER SCHEMA other RENAME TO shop; ALTER SCHEMA third RENAME TO other';
my $derived = sql("SELECT subscription FROM ruststream.sources WHERE target = 'shop.size'::regclass LIMIT 1");
my $catch_up = "CALL ruststream.wait_for('$derived', '$PostgreSQL::Test::Utils::timeout_default s')";
my ($mallory, $root) = ($node->open_session('postgres', 'mallory'), $node->open_session('postgres'));
my $id = 0;

sql($catch_up);
for my $call (
	$catch_up,
	"SELECT ruststream.run_pending('$derived')",
	"SELECT ruststream.verify('shop.size', true)",
	"SELECT ruststream.derive('shop.size', 'shop.sized', '{id}', workers => 0), ruststream.refresh('$derived'), ruststream.run_pending('$derived')"
  )
{
	my $name = $call =~ /wait_for/ ? 'a worker' : ($call =~ /ruststream\.(\w+)/)[0];

	$root->do("SELECT ruststream.pause('$derived')");
	$root->do("INSERT INTO shop.item VALUES (@{[ ++$id ]}, 1); UPDATE shop.kind SET size = $id");
	$mallory->do('SELECT pg_advisory_lock(35)');
	$root->do("SELECT ruststream.resume('$derived')");
	$root->do($call, { pg_async => PG_ASYNC });
	wait_until($node, q{SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND objid = 35 AND NOT granted});
	$mallory->do($_) for $swap, 'SELECT pg_advisory_unlock(35)';
	eval { $root->pg_result } or note $@;
	$mallory->do($swap);
	$root->do("SELECT ruststream.alter_subscription('$derived', workers => 0)");
	wait_until($node, worker_of($derived), '0');
	$root->do("SELECT ruststream.run_pending('$derived')");
	ok(slurp_file($node->logfile) !~ /LOG:  trapped/,
		"$name runs no code of a role that swaps the names of a derived table");
	is(sql("SELECT count(*) FROM shop.size WHERE size = $id"), $id, 'the keys reach the right table');
}
sql('DROP SCHEMA shop, other CASCADE; REVOKE CREATE ON DATABASE postgres FROM mallory');

# --------------------------------------------------------------- visibility

# Create a running delivery, a failed one, and a broken subscription.
sql(q{SELECT ruststream.alter_subscription('jobs', workers => 1, on_error => 'discard')}, role => 'dora');
sql(q{INSERT INTO work.jobs (payload) VALUES ('{"fail": true}')}, role => 'dora');
wait_until($node, q{SELECT count(*) > 0 FROM ruststream.failure WHERE message = 'a secret'});
($in, $out) = ("SELECT pg_advisory_lock(4711);\n\\echo held\n", '');
$holder = IPC::Run::start([ 'psql', '-XAtq', '-d', $node->connstr('postgres') ], '<', \$in, '>', \$out);
IPC::Run::pump($holder) until $out =~ /held/;
sql(q{INSERT INTO work.jobs (id, payload) VALUES (900, '{"lock": true}'), (901, '{}')}, role => 'dora');
wait_until($node, q{SELECT count(*) = 1 FROM ruststream.stat_worker WHERE delivery = '900'});
sql(<<'SQL', role => 'dora');
SELECT ruststream.create_queue('work.broken', retention => '0');
CREATE FUNCTION work.broken_handler(job work.broken) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('broken', 'work.broken', 'work.broken_handler');
SQL
sql('DROP FUNCTION work.broken_handler', role => 'dora');
put('work.broken', q{(payload) VALUES ('{}')}, 'dora');
wait_until($node,
	q{SELECT count(*) > 0 FROM ruststream_internal.counters() AS c WHERE c.broken LIKE '%broken_handler%'});

my %number = map { $_ => sql("SELECT id FROM ruststream_internal.subscription WHERE name = '$_'") } 'jobs', 'broken';
my $numbers = join ', ', values %number;
my %question = (
	counters => "SELECT count(*), count(broken) FILTER (WHERE broken LIKE '%broken_handler%')"
	  . " FROM ruststream_internal.counters() WHERE subscription_id IN ($numbers)",
	workers =>
	  "SELECT count(*), count(row_id) FROM ruststream_internal.workers() WHERE subscription_id = $number{jobs}",
	depth => "SELECT ready IS NOT NULL, problem FROM ruststream_internal.depth($number{jobs})",
	problem => "SELECT problem LIKE '%broken_handler%' FROM ruststream_internal.depth($number{broken})",);
my %answer = (
	dora => { counters => '2|1', workers => '1|1', depth => 't|', problem => 't' },
	member => { counters => '2|1', workers => '1|1', depth => 't|', problem => 't' },
	monitor => { counters => '2|0', workers => '1|0', depth => 't|', problem => 'f' },
	stranger => { counters => '0|0', workers => '0|0', depth => 'f|', problem => '' },
	bob => { counters => '0|0', workers => '0|0', depth => 'f|', problem => '' },);

for my $role (sort keys %answer)
{
	for my $function (sort keys %question)
	{
		is(asked($role, $question{$function}), $answer{$role}{$function}, "$role asks for $function");
	}
}
is(asked('stranger', 'SELECT count(*) FROM ' . $_), '0', "a stranger sees nothing in $_")
  for map({ "ruststream.$_" } qw(status stat_subscription stat_queue stat_worker running_delivery failure)),
  map { "ruststream_internal.$_" } qw(visible_subscription definition);
is( asked(
		'monitor', q{SELECT count(*) FILTER (WHERE explanation LIKE '%broken_handler%' OR last_error IS NOT NULL)
	FROM ruststream.status}),
	'0',
	'pg_monitor sees no texts of errors');
is(asked('monitor', 'SELECT count(delivery) FROM ruststream.stat_worker'),
	'0', 'pg_monitor sees no ids of running rows');
is( asked(
		'monitor',
		'SELECT (SELECT count(*) FROM ruststream.running_delivery) + (SELECT count(*) FROM ruststream.failure)'),
	'0',
	'pg_monitor sees no running deliveries and no failures');
# The handler waits for our lock, which the state shows after some seconds.
like(
	asked(
		'monitor',
		q{SELECT state, failed FROM ruststream_internal.full_status WHERE subscription IN ('jobs', 'broken') ORDER BY 2}
	),
	qr/^broken\|0\n(ok|locked)\|1$/,
	'pg_monitor sees numbers and states');
like(asked('stranger', 'SELECT FROM ruststream_internal.' . $_), qr/permission denied/, "no ordinary role can read $_")
  for 'queue', 'subscription', 'failure_history', 'subscription_id';

$in .= "SELECT pg_advisory_unlock(4711);\n\\q\n";
IPC::Run::finish($holder);
wait_for_empty($node, 'work.jobs', 'the running delivery ends');

$node->stop;
done_testing();
