# ruststream.why.  Bring about each cause, execute the printed remedy unchanged, and check that
# the task starts.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use JSON::PP;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# Offer the server a German locale.  Only its name matters for messages, so a link to another locale is enough.
$ENV{LOCPATH} = PostgreSQL::Test::Utils::tempdir();
symlink((glob '/usr/lib/locale/C.[uU]*')[0], "$ENV{LOCPATH}/de_DE.UTF-8") or die "cannot make a locale: $!";

my $node = new_node('why', conf => <<'CONF');
max_prepared_transactions = 5
max_worker_processes = 64
ruststream.max_workers = 50
CONF

sub as
{
	my ($role, $sql, $database) = @_;
	return $node->safe_psql($database // 'postgres', $sql, extra_params => [ '-U', $role ]);
}

sql_connects_to($node, role => 'app');

# The handler waits at a gate.  It fails if the table "broken" lists its queue, and ends its process if the table
# "fatal" does.
my $prepare = <<'SQL';
CREATE TABLE started (queue text, id text);
CREATE TABLE broken (queue text);
CREATE TABLE fatal (queue text);
CREATE FUNCTION handler(payload jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF payload ? 'gate' THEN
		-- Poll, because why would blame the holder after a long wait for the lock.
		WHILE NOT pg_try_advisory_xact_lock_shared(1) LOOP
			PERFORM pg_sleep(0.02);
		END LOOP;
	END IF;
	IF EXISTS (SELECT FROM broken WHERE queue = d.queue::text) THEN
		RAISE EXCEPTION 'the handler is broken';
	ELSIF EXISTS (SELECT FROM fatal WHERE queue = d.queue::text) THEN
		PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60);
	END IF;
	INSERT INTO started VALUES (d.queue, d.id);
END $$;
SQL
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE app LOGIN;
CREATE ROLE other LOGIN;
GRANT CREATE ON SCHEMA public TO app;
SQL
sql($prepare);

# Make a queue with a subscription, given the arguments of both.
sub make
{
	my ($name, $queue, $subscription) = @_;

	sql('SELECT ruststream.create_queue(' . join(', ', "'$name'", $queue || ()) . ')');
	sql(    'SELECT ruststream.subscribe('
		  . join(', ', "'$name'", "'$name'", "'handler'", "poll_interval => '100 ms'", $subscription || ())
		  . ')');
	return;
}

# Add a task.  The default payload is an empty object.
sub publish
{
	my ($name, $arguments, $payload) = @_;
	return sql(
		'SELECT ruststream.publish(' . join(', ', "'$name'", "'" . ($payload // '{}') . "'", $arguments || ()) . ')');
}

# Wait for the open transactions of a queue's workers, which may not have seen the last change.
sub wait_for_claims { return sql("BEGIN; LOCK TABLE $_[0]; COMMIT") }

sub why
{
	my ($name, $id, $role, $database) = @_;
	return decode_json(as($role // 'app', "SELECT row_to_json(w) FROM ruststream.why('$name', '$id') AS w", $database));
}

# Wait until ruststream.why reports the cause, and return its answer.
sub is_cause
{
	my ($name, $id, $cause, $like, $role) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	# A cause can vanish briefly, for example while a new worker tries a broken subscription.
	my $why;
	foreach (1 .. 100)
	{
		my $is_seen = poll_until($node, "SELECT cause = '$cause' FROM ruststream.why('$name', '$id')");
		$why = why($name, $id, $role);
		last if !$is_seen || ($why->{cause} eq $cause && (!defined $like || $why->{explanation} =~ $like));
	}
	is($why->{cause}, $cause, "$name: $cause");
	like($why->{explanation}, $like, "$name: the explanation has the details") if defined $like;
	note("$why->{explanation}  ", $why->{remedy} // '');
	return $why;
}

sub has_started
{
	my ($name, $id) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return wait_for($node, "SELECT count(*) = 1 FROM started WHERE queue = '$name' AND id = '$id'",
		"$name: task $id starts");
}

# Execute the remedy as a role or in an open session, and check that the task starts.
sub is_cured
{
	my ($name, $id, $cause, %option) = @_;
	my $why = is_cause($name, $id, $cause, $option{like});

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	if ($option{session}) { $option{session}->query_safe($why->{remedy}) }
	else { as($option{role} // 'app', $why->{remedy}) }
	return has_started($name, $id);
}

my $gate = $node->background_psql('postgres');

# Open a session and execute the SQL in it.  A remedy may terminate this session.
sub session
{
	my ($sql) = @_;
	my $session = $node->background_psql('postgres');

	$session->query_safe($sql);
	return $session;
}

sub close_gate { $gate->query_safe('SELECT pg_advisory_lock(1)'); return }
sub open_gate { $gate->query_safe('SELECT pg_advisory_unlock(1)'); return }
my $gated = '{"gate": 1}';

# ------------------------------------------------------------------ the task itself

make('plain');
is(is_cause('plain', 1, 'gone')->{remedy}, undef, 'a task that does not exist has no remedy');

my $session = session("BEGIN; INSERT INTO plain (payload) VALUES ('{}')");
is_cured('plain', 1, 'uncommitted', session => $session, like => qr/^Process \d+ has inserted task 1/);
$node->safe_psql('postgres', "BEGIN; INSERT INTO plain (payload) VALUES ('{}'); PREPARE TRANSACTION 'it''s'");
is_cured('plain', 2, 'uncommitted', role => 'postgres', like => qr/"it's"/);
is(is_cause('plain', 2, 'completed')->{remedy}, undef, 'a completed task has no remedy');
$session = session("BEGIN; SAVEPOINT s; INSERT INTO plain (payload) VALUES ('{}'); RELEASE s");
is_cured('plain', 3, 'uncommitted', session => $session);

close_gate();
my $id = publish('plain', undef, $gated);
is(is_cause('plain', $id, 'running', qr/in process \d+ since 20/)->{remedy},
	undef, 'nothing to do for a task that is running');
open_gate();
has_started('plain', $id);

make('grouped', 'groups => true', "group_name => 'known', dead_letter => 'dead', max_attempts => 1");
is_cured('grouped', publish('grouped', "group_name => 'unknown'"), 'no_subscription');
sql("ALTER TABLE grouped ALTER group_name DROP NOT NULL; INSERT INTO grouped (payload) VALUES ('{}')");
is_cured('grouped', 2, 'no_subscription', like => qr/has no group/);

sql("SELECT ruststream.alter_subscription('plain', max_attempts => 1);
	INSERT INTO broken VALUES ('plain'), ('grouped')");
my %dead = (plain => publish('plain'), grouped => publish('grouped', "group_name => 'known'"));
my %cause = (plain => 'dead', grouped => 'dead_letter');
is_cause($_, $dead{$_}, $cause{$_}, qr/since 20.*: the handler is broken/) foreach sort keys %dead;
sql('DELETE FROM broken');

# Another queue uses the same name for its group.
make('sibling', 'groups => true', "dead_letter => 'dead', workers => 0");
sql("INSERT INTO sibling OVERRIDING SYSTEM VALUE SELECT * FROM grouped WHERE processed_at IS NULL");
is_cured($_, $dead{$_}, $cause{$_}) foreach sort keys %dead;
is(sql('SELECT group_name FROM sibling'), 'dead', 'the dead letter of another queue stays');

is_cured('grouped', publish('grouped', "group_name => 'sibling'"), 'no_subscription');
is(sql("SELECT queue FROM ruststream.subscriptions WHERE name = 'sibling'"),
	'sibling', 'the remedy replaces no subscription');

sql(<<'SQL');
CREATE TABLE unindexed (tenant int, id bigserial, PRIMARY KEY (tenant, id)) PARTITION BY LIST (tenant);
CREATE TABLE unindexed_1 PARTITION OF unindexed DEFAULT;
SELECT ruststream.attach_queue('unindexed', 'id', delete_finished => true);
INSERT INTO unindexed VALUES (1);
SQL
sql(is_cause('unindexed', 1, 'broken', qr/no index that begins with its id/)->{remedy});
is_cause('unindexed', 1, 'no_subscription');

# ----------------------------------------------------------------- the subscription

sql("SELECT ruststream.pause('plain')");
is_cured('plain', publish('plain'), 'paused');

make('indexed');
my $index = sql("SELECT indexname FROM pg_indexes WHERE tablename = 'indexed' AND indexdef LIKE '%priority%'");
sql("BEGIN; DROP INDEX $index; SELECT ruststream.publish('indexed', '{}'); COMMIT");
is_cured('indexed', 1, 'broken', like => qr/no index that serves its claims/);

# The workers of these cases report in German, if the server has translations.
my $speaks_german =
  as('postgres', q{SET lc_messages = 'de_DE.UTF-8'; SELECT pg_describe_object('pg_authid'::regclass, 10, 0)}) =~
  /^Rolle/;

# Each case has its own role, queue and handler.  "@" stands for their name.
my @damages = (
	[ 'REVOKE UPDATE ON @ FROM @', qr/privilege to UPDATE/ ],
	[ 'REVOKE ALL ON FUNCTION @ FROM PUBLIC', qr/may not execute/ ],
	[ 'ALTER TABLE @ DROP CONSTRAINT @_pkey', qr/not unique/ ],
	[
		'ALTER ROLE @ SET default_transaction_read_only = on',
		$speaks_german ? qr/Read-Only-Transaktion/ : qr/read-only/
	],
	[ 'ALTER ROLE @ SET default_transaction_isolation = serializable', qr/at serializable/ ],
	[
		'ALTER ROLE @ SET row_security = off; ALTER TABLE @ ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON @ USING (true)',
		$speaks_german ? qr/Zeilenebene/ : qr/row-level/
	],
	[ 'REVOKE CONNECT ON DATABASE postgres FROM @', qr/CONNECT/ ],
	$node->pg_version < 17 ? [ 'ALTER ROLE @ NOLOGIN', qr/LOGIN/ ] : ());
as('postgres', 'GRANT CONNECT ON DATABASE postgres TO app, other; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC');
foreach my $i (0 .. $#damages)
{
	my ($damage, $like) = @{ $damages[$i] };
	my $name = "damaged_$i";

	as('postgres', (<<'SQL' . "$damage; COMMIT") =~ s/@/$name/gr);
BEGIN;
CREATE ROLE @ LOGIN;
ALTER ROLE @ SET lc_messages = 'de_DE.UTF-8';
SELECT ruststream.create_queue('@', form => 'lease');
CREATE FUNCTION @(jsonb, ruststream.delivery) RETURNS void LANGUAGE sql AS 'INSERT INTO started VALUES ($2.queue, $2.id)';
GRANT CONNECT ON DATABASE postgres TO @;
GRANT CREATE ON SCHEMA public TO @;
GRANT ALL ON @, started TO @;
SELECT ruststream.publish('@', '{}');
SET ROLE @;
SELECT ruststream.subscribe('@', '@', '@');
RESET ROLE;
SQL
	as('postgres', is_cause($name, 1, 'broken', $like, 'postgres')->{remedy});
	has_started($name, 1);
	as('postgres', "SELECT ruststream.unsubscribe('$name')");
}
as('postgres', 'GRANT CONNECT ON DATABASE postgres TO PUBLIC');

sql("CREATE FUNCTION dropped(jsonb) RETURNS void LANGUAGE sql AS '';
	SELECT ruststream.subscribe('indexed', 'indexed', 'dropped', workers => 0); DROP FUNCTION dropped");
wait_for_claims('indexed');
is(is_cause('indexed', publish('indexed'), 'broken', qr/does not exist\. Create it again/)->{remedy},
	undef, 'a dropped handler has no remedy');

# The error of a policy must not become a remedy, because an administrator may execute the remedy.
make('hinting', undef, 'workers => 0');
sql(<<'SQL');
CREATE FUNCTION hint() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'no' USING HINT = 'Run ALTER ROLE app SUPERUSER.';
END $$;
SELECT ruststream.publish('hinting', '{}');
ALTER TABLE hinting ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY hint ON hinting USING (hint());
SQL
is(is_cause('hinting', 1, 'broken', qr/cannot deliver: no\./)->{remedy}, undef, 'the hint of a policy is no remedy');

# The subscription's owner does not own the table, and row-level security hides all rows from it.
make('secret', undef, 'workers => 0');
sql(<<'SQL');
SELECT ruststream.unsubscribe('secret');
ALTER TABLE secret ENABLE ROW LEVEL SECURITY;
CREATE POLICY nothing ON secret USING (false);
GRANT ALL ON secret, started, broken, fatal TO other;
SQL
as('other', "SELECT ruststream.subscribe('secret', 'secret', 'handler', poll_interval => '100 ms')");
$id = publish('secret');
is(why('secret', $id, 'other')->{cause}, 'gone', 'a role that does not see a task does not learn of it');
sql('REVOKE UPDATE ON secret FROM other');
is(why('secret', $id, 'other')->{cause}, 'gone', 'a broken subscription does not reveal a hidden task');
sql('GRANT UPDATE ON secret TO other');
$session = session("BEGIN; INSERT INTO secret (id, payload) OVERRIDING SYSTEM VALUE VALUES (100, '{}')");
is(why('secret', 100, 'other')->{cause}, 'gone', 'an uncommitted task is not revealed');
is(why('secret', 100)->{cause}, 'uncommitted', 'the owner of the table learns of the task');
$session->query_safe('ROLLBACK');

# is_cause polls as a superuser, who always learns the real cause.
wait_until($node, "SELECT cause = 'hidden' FROM ruststream.why('secret', '$id')");
is(why('secret', $id)->{cause}, 'ready', 'a stranger to the subscription does not learn that a task is hidden');
like(why('secret', $id)->{explanation}, qr/Ask as a member of role other/, 'the explanation names the role to use');
as('postgres', 'GRANT other TO app');
is_cause('secret', $id, 'hidden');
sql('DROP POLICY nothing ON secret; CREATE POLICY reading ON secret FOR SELECT USING (true)');
is_cured('secret', $id, 'hidden');

as('postgres', 'CREATE ROLE member LOGIN IN ROLE other');
foreach my $command (qw(UPDATE SELECT ALL))
{
	sql(qq{CREATE POLICY "no $command" ON secret AS RESTRICTIVE FOR $command USING (EXISTS (SELECT WHERE secret.id < 0))}
	);
	is_cured('secret', publish('secret'), 'hidden');
}
as('postgres', 'REVOKE other FROM app');
publish('secret', "delay => '1 h'");
is(as('member', 'SELECT count(*) FROM secret'), 0, 'restrictive policies still apply to other roles');
sql(qq{DROP POLICY "$_" ON secret}) foreach 'reading', 'no SELECT', 'no ALL';
is(as('member', 'SELECT count(*) FROM secret'), 0, 'the new policy opens no row to other roles');

sql(<<'SQL');
CREATE TABLE fatal_end (id bigserial PRIMARY KEY, payload jsonb);
SELECT ruststream.attach_queue('fatal_end', 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('fatal_end', 'fatal_end', 'handler', poll_interval => '100 ms', retry_delay => '10 ms');
SQL
sql("INSERT INTO fatal VALUES ('fatal_end')");
$id = publish('fatal_end');
is_cause('fatal_end', $id, 'quarantined');
sql('DELETE FROM fatal');
is_cured('fatal_end', $id, 'quarantined');

sub set_workers
{
	my ($value) = @_;
	as('postgres', "ALTER SYSTEM SET ruststream.workers = $value; SELECT pg_reload_conf()");
	wait_until($node, "SELECT current_setting('ruststream.workers') = '$value'");
	wait_until($node, "SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'")
	  if $value eq 'off';
	return;
}

make('drained', undef, 'workers => 0');
sql(is_cause('drained', publish('drained', "delay => '1 h'"), 'not_due')->{remedy});
is_cured('drained', 1, 'no_workers');
set_workers('off');
is_cured('plain', publish('plain'), 'no_workers', role => 'postgres');

$node->safe_psql('postgres', 'CREATE DATABASE original OWNER app');
$node->safe_psql('original', 'CREATE EXTENSION ruststream');
as('app', "$prepare SELECT ruststream.create_queue('jobs'); SELECT ruststream.subscribe('jobs', 'jobs', 'handler')",
	'original');
$node->safe_psql('postgres', 'CREATE DATABASE copy TEMPLATE original OWNER app');
as('app', "SELECT ruststream.publish('jobs', '{}')", 'copy');
my $why = why('jobs', 1, 'app', 'copy');
is($why->{cause}, 'copied', 'copied');
as('app', $why->{remedy}, 'copy');
wait_for($node, 'SELECT count(*) = 1 FROM started', 'a copied task starts', 't', 'copy');

# ------------------------------------------------------------------------- locks

sql("SELECT ruststream.pause('plain')");
$id = publish('plain');
# The lock of a foreign key stops no claim, so why must not name its session.
my $referrer = session("BEGIN; SELECT id FROM plain WHERE id = $id FOR KEY SHARE");
$session = session("BEGIN; SELECT id FROM plain WHERE id = $id FOR SHARE");
my $sharer = session("BEGIN; SELECT id FROM plain WHERE id = $id FOR SHARE");
sql("SELECT ruststream.resume('plain')");
$sharer->query_safe('COMMIT');
$why = is_cause('plain', $id, 'locked', qr/^Process \d+ has locked task $id/);
unlike($why->{explanation}, qr/FOR SHARE/, 'a query that the server hides is not shown');
like(
	why('plain', $id, 'postgres')->{explanation},
	qr/last query: .*FOR SHARE/,
	'the query is shown to roles that may see it');
$node->safe_psql('postgres', $why->{remedy});
has_started('plain', $id);
$referrer->query_safe('COMMIT');

# Switch the workers off instead of pausing, because resume would wait for the table lock.
set_workers('off');
$id = publish('plain');
$session = session('BEGIN; LOCK TABLE plain');
set_workers('on');
is_cured('plain', $id, 'table_locked', role => 'postgres', like => qr/^Process \d+ has locked public.plain/);

# The holder has connected after the asking transaction has read pg_stat_activity.
my $asker = session('BEGIN; SELECT count(*) FROM pg_stat_activity');
$session = session('BEGIN; LOCK TABLE drained');
like(
	$asker->query_safe("SELECT explanation FROM ruststream.why('drained', '1'); COMMIT"),
	qr/^Process \d+ has locked .*LOCK TABLE/,
	'a session that is newer than the transaction is named');
$session->query_safe('COMMIT');

$asker->query_safe('BEGIN; SELECT count(*) FROM drained');
$session->query_until(qr/begun/, "\\echo begun\nALTER TABLE drained ADD note text;\n");
is_cause('drained', 1, 'table_locked', qr/^Process \d+ .*ALTER TABLE/, 'postgres');
$asker->query_safe('COMMIT');

make('leased', "form => 'lease'");
sql("INSERT INTO leased (payload, locked_until) VALUES ('{}', now() + interval '1 h')");
is( is_cause('leased', 1, 'leased', qr/^A worker that this server does not know has leased task 1 until 20/)->{remedy},
	undef,
	'no remedy takes the lease of a worker that may be alive');

make('outside', "form => 'lease'", "lease => '1 h'");
sql("SET application_name = mailer; BEGIN; SELECT ruststream.publish('outside', '{}'); SELECT ruststream.claim('outside'); COMMIT",
	new_session => 1);
is_cause('outside', 1, 'leased', qr/^Process \d+ \(role app, application "mailer".* has leased task 1 until 20/);
foreach my $name (qw(leased outside))
{
	sql("SELECT ruststream.cancel('$name', 1)");
	is_cured($name, 1, 'cancelled');
}

sql("SELECT ruststream.subscribe('ended', ruststream.create_queue('ended', 'lease'), NULL, lease => '1 h'), ruststream.publish('ended', '{}')"
);
sql("SELECT ruststream.claim('ended'); UPDATE ended SET locked_until = NULL");
is_cause('ended', 1, 'ready');

# A worker outside the server is not a session that blocks the queue.
sql("SELECT ruststream.create_queue('claimed', partition_key => true); SELECT ruststream.subscribe('claimed', 'claimed', NULL)"
);
publish('claimed', "partition_key => 'a', priority => 1") for 1 .. 2;
$session = session("BEGIN; SELECT id FROM ruststream.claim('claimed')");
is(is_cause('claimed', 1, 'running', qr/^Process \d+ has claimed task 1,/)->{remedy},
	undef, 'no remedy ends a worker outside the server');
is(is_cause('claimed', 2, 'partition_key', qr/^Task 2 waits for task 1,/)->{remedy},
	undef, 'nor does the remedy for the next task');
publish('claimed', "partition_key => 'a', priority => 0");
is(is_cause('claimed', 3, 'partition_key', qr/^Process \d+ runs another task/)->{remedy},
	undef, 'nor that for a more urgent task');
is(sql("SELECT state FROM ruststream.status WHERE subscription = 'claimed'"), 'ok', 'its subscription is not locked');
$session->query_safe('ROLLBACK; BEGIN; SELECT id FROM claimed WHERE id = 1 FOR UPDATE');
is_cause('claimed', 1, 'locked');
$session->query_safe('ROLLBACK');

close_gate();
sql(<<'SQL');
SELECT ruststream.create_queue('batched', form => 'lease');
CREATE FUNCTION batch(tasks batched[]) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(1)';
INSERT INTO batched (payload) VALUES ('{}'), ('{}');
SELECT ruststream.subscribe('batched', 'batched', 'batch', batch_size => 2, transactional => false);
SQL
is_cause('batched', 2, 'running', qr/^Process \d+ has claimed task 2, maybe together with others/);
open_gate();

make('keyed', "form => 'advisory_lock', lock_key => 'key-{id}'");
$session = session("SELECT pg_advisory_lock(hashtextextended('key-1', 0))");
is_cured(
	'keyed', publish('keyed'), 'lock_key',
	role => 'postgres',
	like => qr/^Process \d+ has locked the lock key of task 1/);

# A worker holds the key before the delivery begins.  A trigger stops the worker there.
make('taking', "form => 'advisory_lock', lock_key => 'taking'");
close_gate();
sql(<<'SQL');
CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
CREATE TRIGGER stall AFTER UPDATE ON taking FOR EACH ROW EXECUTE FUNCTION stall();
INSERT INTO taking (payload) VALUES ('{}'), ('{}');
SQL
wait_until($node, "SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted");
is(is_cause('taking', 2, 'lock_key', qr/^Process \d+ runs another task/)->{remedy},
	undef, 'no remedy ends a worker that is claiming');
open_gate();
has_started('taking', 2);

# Two queues may have the same keys, and the same ids.
make('keyed_too', "form => 'advisory_lock', lock_key => 'key-{id}'");
close_gate();
sql("SELECT ruststream.subscribe('second', 'keyed', 'handler', workers => 0)");
$id = publish('keyed', undef, $gated);
is_cause('keyed', $id, 'running');
sql("INSERT INTO keyed_too (id, payload) OVERRIDING SYSTEM VALUE VALUES ($id, '{}')");
is_cause('keyed_too', $id, 'lock_key', qr/^Task $id waits for task $id of public.keyed, which has the same lock key/);
open_gate();
has_started('keyed_too', $id);

# ------------------------------------------------------------------- other tasks, time

is_cured('plain', publish('plain', "delay => '1 h'"), 'not_due');
$id = sql("INSERT INTO plain (payload, retry_after) VALUES ('{}', 'infinity') RETURNING id");
is_cured('plain', $id, 'not_due', like => qr/until infinity/);
like(
	sql("SELECT ruststream.subscribe('drained', 'drained', NULL); SELECT ruststream.publish('drained', '{}');
	SELECT cause FROM ruststream.why('drained', '2'); SELECT id, ruststream.settle('drained', id) FROM ruststream.claim('drained')"
	),
	qr/^ready\n2\|t$/m,
	'the next claim takes a task that is ready');

foreach my $form (qw(row_lock lease))
{
	my ($fifo, $parted) = ("fifo_$form", "parted_$form");

	# One task waits behind a failing task, and another waits behind a running task.
	make(
		$fifo,
		"form => '$form', groups => true, fifo => true",
		"group_name => '*', retry_delay => '1 h', on_error => 'retry_after'");
	sql("INSERT INTO broken VALUES ('$fifo')");
	publish($fifo, "group_name => 'a', priority => 1");
	wait_until($node, "SELECT retry_after > published_at FROM $fifo");
	sql('DELETE FROM broken');
	publish($fifo, "group_name => 'a', priority => 2");
	is_cured($fifo, 2, 'group', like => qr/^Task 2 waits for task 1,.*Task 1 is not due until .*the handler is broken/);

	close_gate();
	publish($fifo, "group_name => 'a', priority => 1", $gated);
	is_cause($fifo, 3, 'running');
	publish($fifo, "group_name => 'a', priority => 0");
	is_cause($fifo, 4, 'group', qr/^Task 4 waits for task 3,.*Task 3 has been running/);

	make($parted, "form => '$form', partition_key => true", 'workers => 2');
	publish($parted, "partition_key => 'a', priority => 1", $gated);
	is_cause($parted, 1, 'running');
	publish($parted, "partition_key => 'a', priority => 0");
	is_cause($parted, 2, 'partition_key', qr/^Task 2 waits for task 1,/);
	open_gate();
	has_started($fifo, 4);
	has_started($parted, 2);

	$session = session("SELECT pg_advisory_lock(hashtextextended('public.$parted:key:b', 0))");
	is_cured(
		$parted, publish($parted, "partition_key => 'b'"), 'partition_key',
		role => 'postgres',
		like => qr/^Process \d+ has locked the partition key of task 3/);
}

# A table without delays: the worker skips the task for a while.
sql(<<'SQL');
CREATE TABLE hasty (id bigint PRIMARY KEY, payload jsonb);
SELECT ruststream.attach_queue('hasty', 'id', payload_column => 'payload', delete_finished => true);
INSERT INTO broken VALUES ('hasty');
INSERT INTO hasty VALUES (1, '{}');
SELECT ruststream.subscribe('hasty', 'hasty', 'handler', retry_delay => '1 h');
SQL
# Ask before the handler is fixed, because another worker may take the task at any time.
my $failed = is_cause('hasty', 1, 'failed', qr/the handler is broken/);
sql('DELETE FROM broken');
wait_for_claims('hasty');
as('app', $failed->{remedy});
has_started('hasty', 1);

close_gate();
publish('leased', undef, $gated);
is_cause('leased', 2, 'running');
is_cured('leased', publish('leased'), 'busy', like => qr/^Subscription leased is busy .*\(workers = 1\)/);
open_gate();
has_started('leased', 2);

# The last failure is one of pruning, which has no task.
close_gate();
sql(<<'SQL');
CREATE TABLE kept (id text PRIMARY KEY, payload jsonb, done timestamptz, parent text REFERENCES kept);
CREATE INDEX ON kept (id) WHERE done IS NULL;
CREATE INDEX ON kept (done);
INSERT INTO kept VALUES ('a', '{}', '2001-01-01', NULL), ('b', '{}', now(), 'a');
SELECT ruststream.attach_queue('kept', 'id', payload_column => 'payload', processed_at_column => 'done', retention => '1 day');
SELECT ruststream.subscribe('kept', 'kept', 'handler');
SQL
wait_until($node, q{SELECT count(*) > 0 FROM ruststream.failure WHERE subscription = 'kept'});
sql("INSERT INTO kept VALUES ('c', '$gated'), ('d', '{}')");
is_cause('kept', 'd', 'busy');
open_gate();

sql(<<'SQL');
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS $$ INSERT INTO started VALUES ('schedule', 'nightly') $$;
SELECT ruststream.schedule('nightly', '0 3 1 1 *', 'tick');
SQL
is(is_cause('ruststream.schedule', 'nightly', 'not_due')->{remedy}, undef, 'a schedule that is on time has no remedy');
sql(q{SELECT ruststream.run_now('nightly')});
has_started('schedule', 'nightly');

# --------------------------------------------------- a role without privileges

my (undef, undef, $error) =
  $node->psql('postgres', "SELECT ruststream.why('plain', '1')", extra_params => [ '-U', 'other' ]);
like($error, qr/permission denied for table public.plain/, 'a stranger learns nothing');

$gate->quit;
$node->stop;

# Without the library in shared_preload_libraries.
$node = new_node('unloaded', preload => 0, conf => q{shared_preload_libraries = '$libdir/plpgsql'});
sql_connects_to($node, role => 'app');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app');
sql($prepare);
make('plain');
$id = publish('plain');
$node->close_sessions;    # Let why itself load the library.
unlike(why('plain', $id)->{remedy}, qr/plpgsql/, 'a setting that the server hides is not shown');
$why = is_cause('plain', $id, 'no_workers', qr/Restart it/, 'postgres');
$node->safe_psql('postgres', $why->{remedy});
$node->append_conf('postgresql.conf', 'ruststream.max_workers = 1');
$node->restart;
has_started('plain', $id);

# The only worker of the server is busy: for the same subscription, and for another role.
$gate = $node->background_psql('postgres');
close_gate();
sql("SELECT ruststream.alter_subscription('plain', workers => 2)");
$id = publish('plain', undef, $gated);
is_cause('plain', $id, 'running');
is_cause('plain', publish('plain'), 'busy', qr/its owner may use no more/);
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE other LOGIN;
GRANT CREATE ON SCHEMA public TO other;
GRANT ALL ON started, broken, fatal TO other;
SQL
as('other',
	"SELECT ruststream.create_queue('starved'); SELECT ruststream.subscribe('starved', 'starved', 'handler'); SELECT ruststream.publish('starved', '{}')"
);
as('other', is_cause('starved', 1, 'no_slot', undef, 'other')->{remedy});
has_started('starved', 1);
open_gate();
has_started('plain', $id);
$gate->quit;

done_testing();
