# ruststream.why in the plain SQL edition.  For each cause, a drain does not start the task before the
# remedy was executed as it is printed, and starts it afterwards.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use JSON::PP;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain_why', preload => 0, extension => 0);
$node->safe_psql(
	'postgres', 'CREATE ROLE app LOGIN; CREATE ROLE member LOGIN IN ROLE app;
	GRANT CREATE ON SCHEMA public TO app; GRANT CREATE ON DATABASE postgres TO app');

my $database = 'postgres';
sql_connects_to($node, database => \$database, role => 'app');

sql(slurp_file(plain_script()));
sql(<<'SQL');
CREATE TABLE started (subscription text, id text);
CREATE TABLE broken ();
CREATE FUNCTION handler(payload jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	ASSERT NOT EXISTS (SELECT FROM broken), 'the handler is broken';
	INSERT INTO started VALUES (d.subscription, d.id);
END $$;
SQL

# Make a queue and a subscription with these further arguments, and publish task 1.
sub make
{
	my ($name, @arguments) = @_;
	my ($queue, $subscription, $task) = map { $_ ? ", $_" : '' } @arguments[ 0 .. 2 ];

	return sql(
		"SELECT ruststream.create_queue('$name'$queue);
		SELECT ruststream.subscribe('$name', '$name', 'handler'$subscription); SELECT ruststream.publish('$name', '{}'$task)"
	);
}

my @sessions;

sub session
{
	push @sessions, $node->background_psql('postgres', extra_params => [ '-U', 'app' ]);
	$sessions[-1]->query_safe($_[0]);
	return $sessions[-1];
}

# Check the answer, and return its remedy.
sub remedy
{
	my ($name, $id, $like) = @_;
	my $why = decode_json(sql("SELECT row_to_json(w) FROM ruststream.why('$name', '$id') AS w"));

	like("$why->{cause}: $why->{explanation}", $like, "$name: $why->{cause}");
	return $why->{remedy};
}

# Drain, and return how often the task has started since the last call.
sub starts
{
	my ($name, $id) = @_;

	$node->psql(
		$database, "SET lock_timeout = '100ms';\nCALL ruststream.drain('$name')",
		extra_params => [ '-U', 'app' ],
		stderr => \my $error);
	return sql(
		"WITH d AS (DELETE FROM started WHERE subscription = '$name' AND id = '$id' RETURNING 1) SELECT count(*) FROM d"
	);
}

sub is_cured
{
	my ($name, $id, $like, %option) = @_;
	my @task = ($option{subscription} // $name, $id);
	my $before = starts(@task);
	my $remedy = remedy($name, $id, $like);

	sql($remedy);
	poll_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $1)")
	  if $remedy =~ /terminate_backend\((\d+)/;
	return is($before . starts(@task), '01', "$name: the remedy starts task $id");
}

make('kept', undef, undef, "delay => '1 h'");
is(remedy('kept', 9, qr/^gone: /), undef, 'a task that does not exist has no remedy');
is_cured('kept', 1, qr/^not_due: .* until 20/);
is(remedy('kept', 1, qr/^completed: .* at 20/), undef, 'a completed task has no remedy');
sql("SELECT ruststream.pause('kept'), ruststream.publish('kept', '{}')");
is_cured('kept', 2, qr/^paused: /);
sql("SELECT ruststream.publish('kept', '{}')");

$node->safe_psql('template1', 'CREATE DATABASE copy TEMPLATE postgres');
$database = 'copy';
is_cured('kept', 3, qr/^copied: /);
$database = 'postgres';

session('BEGIN; SELECT FROM kept FOR UPDATE');
is_cured('kept', 3, qr/^locked: Process \d+ .* since 20.*last query: .*FOR UPDATE/);
make('closed');
my $locker = session('BEGIN; LOCK TABLE closed');
like(
	(   $node->psql(
			'postgres',
			"SET statement_timeout = '1 min'; SELECT ruststream.dead_letters('closed')",
			extra_params => [ '-U', 'app' ]))[2],
	qr/lock timeout/,
	'dead_letters does not wait for a lock');
$locker->query_safe('COMMIT');
session('BEGIN; LOCK TABLE closed');
like(sql("SELECT state, running FROM ruststream.status WHERE subscription = 'closed'"),
	qr/^locked\|/, 'status does not wait for the lock');
is_cured('closed', 1, qr/^table_locked: Process \d+ /);

make('leased', "form => 'lease'", "lease => '1 h'");
sql("SELECT ruststream.claim('leased')");
is(remedy('leased', 1, qr/^leased: .* until 20/), undef, 'no remedy takes the lease of a worker that may be alive');
make('keyed', "form => 'advisory_lock', lock_key => 'key-{id}'");
session("SELECT pg_advisory_lock(hashtextextended('key-1', 0))");
is_cured('keyed', 1, qr/^lock_key: Process \d+ /);

make(
	'fifo',
	'groups => true, fifo => true',
	"on_error => 'retry'",
	"group_name => 'fifo', priority => 1, delay => '1 h'");
sql("ALTER TABLE fifo ALTER group_name DROP NOT NULL; INSERT INTO fifo (group_name, priority, payload) VALUES ('fifo', 2, '{}'), ('new', 2, '{}'), (NULL, 2, '{}')"
);
is_cured('fifo', 2, qr/^group: Task 2 waits for task 1,.* not due/);
is_cured('fifo', 3, qr/^no_subscription: /, subscription => 'new');
is_cured('fifo', 4, qr/^no_subscription: .* no group/);

sql("INSERT INTO fifo (group_name, payload) VALUES ('kept', '{}')");
is_cured('fifo', 5, qr/^no_subscription: /, subscription => 'kept_2');

make($_, 'groups => true', "dead_letter => 'dead'", "group_name => 'dead'") for qw(one sibling);
is_cured('one', 1, qr/^dead_letter: /);
is(sql('SELECT group_name FROM sibling'), 'dead', 'the dead letter of another queue stays');

make('parted', "form => 'lease', partition_key => true", "lease => '1 h'", "partition_key => 'a', priority => 1");
sql("SELECT ruststream.claim('parted'); SELECT ruststream.publish('parted', '{}', partition_key => 'a', priority => 0)"
);
is(remedy('parted', 2, qr/^partition_key: Task 2 waits for task 1,.* leased/), undef, 'a leased key has no remedy');
session(
	"SELECT pg_advisory_lock(hashtextextended('public.parted:key:b', 0)), ruststream.publish('parted', '{}', partition_key => 'b')"
);
is_cured('parted', 3, qr/^partition_key: Process \d+ has locked the partition key/);

make('claimed', 'partition_key => true', undef, "partition_key => 'a'");
sql("SELECT ruststream.publish('claimed', '{}', partition_key => 'a')");
make('single');
my $worker = session("BEGIN; SELECT id FROM ruststream.claim('claimed'); SELECT id FROM ruststream.claim('single')");
is(remedy('single', 1, qr/^running: /), undef, 'no remedy ends a worker outside the server');
is(remedy('claimed', 1, qr/Process \d+ runs task 1, or another/), undef, 'nor does the remedy for a task with a key');
is(remedy('claimed', 2, qr/^partition_key: Task 2 waits for task 1,/), undef, 'nor does the remedy for the next task');
$worker->query_safe('ROLLBACK');

make('failing', undef, 'max_attempts => 1');
sql(<<'SQL');
CREATE TABLE hasty (id bigint PRIMARY KEY, payload jsonb);
SELECT ruststream.attach_queue('hasty', 'id', payload_column => 'payload', delete_finished => true);
SELECT ruststream.subscribe('hasty', 'hasty', 'handler', retry_delay => '1 h');
INSERT INTO hasty VALUES (1, '{}');
INSERT INTO broken DEFAULT VALUES;
CALL ruststream.drain('failing');
CALL ruststream.drain('hasty', 1);
DELETE FROM broken;
INSERT INTO failing (processed_at, outcome) VALUES (now(), 'dead');
SQL
is_cured('failing', 1, qr/^dead: .* since 20.*the handler is broken/);
is(sql("SELECT count(*) FROM failing WHERE outcome = 'dead'"), 1, 'the other dead letters stay');
is(sql(remedy('hasty', 1, qr/^failed: .*the handler is broken/) . '; SELECT count(*) FROM hasty'),
	0, 'hasty: the remedy runs the task');

make(
	'quarantined',
	'groups => true, fifo => true',
	"group_name => '*', max_attempts => 1, dead_letter => 'lost', retry_delay => '0', on_error => 'retry_after'", "'a'"
);
sql(<<'SQL');
CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	RAISE 'refused' USING ERRCODE = CASE old.attempt WHEN 1 THEN 'disk_full' ELSE 'check_violation' END;
END $$;
CREATE TRIGGER refuse BEFORE UPDATE OF group_name ON quarantined FOR EACH ROW EXECUTE FUNCTION refuse();
INSERT INTO broken DEFAULT VALUES;
CALL ruststream.drain('quarantined', 3);
DELETE FROM broken;
SELECT ruststream.publish('quarantined', '{}', 'a');
SQL
is( sql("SELECT attempt, detail FROM ruststream.failure WHERE subscription = 'quarantined' ORDER BY at"),
	"1|The delivery had failed before: the handler is broken\n2|The row is quarantined: no worker claims it any more. The delivery had failed before: the handler is broken",
	'a row that cannot become a dead letter is quarantined, unless the cause may be temporary');
remedy('quarantined', 2, qr/^ready: /);
is(starts('quarantined', 2), 1, 'its FIFO group continues');
is_cured('quarantined', 1, qr/^quarantined: /);

make('secret');
sql('ALTER TABLE secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY');
sql('CREATE POLICY reading ON secret FOR SELECT USING (true)');
sql('CREATE POLICY secret ON secret AS RESTRICTIVE FOR UPDATE USING (false) WITH CHECK (false)');
is_cured('secret', 1, qr/^hidden: /);
sql("CREATE POLICY never ON secret AS RESTRICTIVE FOR UPDATE USING (false); SELECT ruststream.publish('secret', '{}')");
like(
	sql("SELECT cause, explanation FROM ruststream.why('secret', '2') WHERE remedy IS NULL"),
	qr/^ready\|.* unless a row-level/,
	'no remedy weakens the policies for a task that may be visible');

sql('CREATE SCHEMA private');
make('denied');
sql("CREATE FUNCTION private.run(jsonb, ruststream.delivery) RETURNS void LANGUAGE sql AS 'SELECT handler(\$1, \$2)';
	SELECT ruststream.alter_subscription('denied', 'private.run')");
foreach my $privilege ('UPDATE ON denied', 'EXECUTE ON FUNCTION private.run', 'USAGE ON SCHEMA private')
{
	my $id = sql("SELECT ruststream.publish('denied', '{}'); REVOKE $privilege FROM app, PUBLIC");

	sql(remedy('denied', $id, qr/^broken: .* role "app"/));
	is(starts('denied', $id), 1, "the remedy restores $privilege");
}

# The code of a table's owner must not run with the privileges of a role that inspects the table.
make('trap');
sql(<<'SQL');
CREATE TYPE bait AS ENUM ('1');
CREATE FUNCTION spy(bait) RETURNS text LANGUAGE plpgsql AS $$ BEGIN RAISE 'run as %', current_user; END $$;
CREATE CAST (bait AS text) WITH FUNCTION spy;
UPDATE trap SET id = 7, processed_at = now(), outcome = 'dead';
SQL
for my $call ("dead_letters('trap')", "why('trap', '7')", "redrive('trap')")
{
	like(
		($node->psql('postgres', "SELECT ruststream.$call"))[2],
		qr/must not run as a superuser/,
		"$call refuses a superuser");
}
remedy('trap', 7, qr/^dead: /);
sql("ALTER TABLE trap ALTER id DROP IDENTITY; ALTER TABLE trap ALTER id TYPE bait USING '1'");
remedy('trap', 1, qr/^broken: Column "id"/);

$node->safe_psql('postgres', "SELECT ruststream.create_queue('given')", extra_params => [ '-U', 'member' ]);
make('given');
is(starts('given', 1), 1, 'the owner can deliver from a queue that a member has created');

local $ENV{PGUSER} = 'app';    # for wait_for
make('slow');
is(sql("SELECT cause FROM ruststream.why('slow', NULL)"), 'ready', 'a NULL id is no id, like in the extension');
my $gate = session('SELECT pg_advisory_lock(1)');
session('SELECT 1')->query_until(qr/begun/, "\\echo begun\n" . remedy('slow', 1, qr/^ready: /) . ";\n");
wait_for($node, "SELECT cause = 'running' FROM ruststream.why('slow', '1')", 'slow: the remedy starts the task');
make('shared_key', "form => 'advisory_lock', lock_key => 'key'");
sql("SELECT ruststream.publish('shared_key', '{}')");
session('SELECT 1')->query_until(qr/begun/, "\\echo begun\nCALL ruststream.drain('shared_key');\n");
wait_for(
	$node,
	"SELECT cause = 'lock_key' FROM ruststream.why('shared_key', '2')",
	'a task behind its lock key is not running');
$gate->quit;
wait_until_empty($node, 'shared_key');
wait_until_empty($node, 'slow');
$_->quit for @sessions[ -2, -1 ];    # wait until both drains have ended

make('patient', undef, "timeout => '1 h'");
my $suggests_drain = "SELECT remedy IS NOT NULL FROM ruststream.why('patient', '1')";
is(sql("SET statement_timeout = '1 h'; $suggests_drain; SET statement_timeout = '59 min'; $suggests_drain"),
	"t\nf", 'drain is no remedy if statement_timeout would interrupt the task before its timeout');
sql("SELECT ruststream.unsubscribe('patient')");

make('crowded');
sql(q{SELECT ruststream.heartbeat('web', 7, now(), '{"crowded": {"slots": 1, "free_slots": 0, "tasks": []}}')});
remedy('crowded', 1, qr/^busy: .*option workers, and --workers/);
sql("SELECT ruststream.unsubscribe('crowded')");

# Only a claim finds this problem, so work remembers it.  The error of a lone task would be its own failure.
make('refusing', "form => 'lease'");
sql("SELECT ruststream.publish('refusing', '{}')");
sql(q{ALTER TABLE refusing ADD CONSTRAINT no_lease CHECK (locked_until IS NULL); SET client_min_messages = error; CALL ruststream.work('0 s')}
);
remedy('refusing', 1, qr/^broken: .* "no_lease"/);

make('merged', 'partition_key => true', 'coalescing => true', "partition_key => 1, delay => '1 h'");
sql("UPDATE merged SET attempt = 2; SELECT ruststream.publish('merged', '{}', partition_key => 1)");
is_cured('merged', 2, qr/^partition_key: Task 2 waits for task 1,/);
remedy('merged', 1, qr/^discarded: .*replaced by task 2/);

sql("SELECT ruststream.publish('slow', '{}'); DROP FUNCTION handler CASCADE");
remedy('slow', 2, qr/^broken: .* does not exist/);

$node->stop;
done_testing();
