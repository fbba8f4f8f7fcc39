# How triggers follow a migration if their table is in use.  derive-deploy.spec has the locks of the migration itself.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(PG_ASYNC);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'deploy',
	views => 1,
	conf => "max_prepared_transactions = 2\nclient_min_messages = error\nautovacuum = off");
my ($session, $application) = map { $node->open_session('postgres') } 1, 2;
my $triggers = q{SELECT count(*) FROM pg_trigger WHERE tgrelid = 'item'::regclass};
my $status = q{SELECT concat_ws(': ', state, explanation) FROM ruststream.status WHERE subscription = 'stored'};

ask_uses(\$session);

sub is_fresh
{
	ask("CALL ruststream.wait_for('stored', '$PostgreSQL::Test::Utils::timeout_default s')");
	return is(ask('TABLE stored ORDER BY 1'), ask('TABLE item ORDER BY 1'), $_[0]);
}

sub unsubscribe
{
	ask(q{SELECT ruststream.unsubscribe('stored')});
	return wait_until($node, $triggers, 0);
}

ask(<<'SQL');
CREATE TABLE item (id serial PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE item_all PARTITION OF item DEFAULT;
CREATE MATERIALIZED VIEW stored AS TABLE item;
SQL

is(ask(qq{BEGIN; SELECT ruststream.derive('stored'); COMMIT; $triggers}),
	2, 'a free table has its triggers after the commit');
is_fresh('the view is filled');

# ------------------------------------------------------------ dropping triggers

$application->do('BEGIN; INSERT INTO item DEFAULT VALUES');
ask(q{SELECT ruststream.unsubscribe('stored')});
is(ask($triggers), 2, 'the triggers stay while a transaction uses the table');

my $dump = $node->basedir . '/dump.sql';
system_or_bail('pg_dump', '--no-comments', '-f', $dump, $node->connstr('postgres'));
ask('CREATE DATABASE restored TEMPLATE template0');
system_or_bail(qw(psql -Xq -v ON_ERROR_STOP=1 -f), $dump, $node->connstr('restored'));
is_deeply(
	[ $node->psql($_, 'SET client_min_messages = warning; INSERT INTO item DEFAULT VALUES; TABLE ruststream.status') ],
	[ 0, '', '' ],
	"they cause no warning and no row in status, in database $_") for qw(postgres restored);

$application->do('COMMIT');
wait_for($node, $triggers, 'the supervisor drops them afterwards', 0);
is(ask('SELECT count(*) FROM ruststream_internal.change'), 0, 'the entry of the late writer is gone');

is( $node->psql(
		'restored', q{SELECT ruststream.derive('stored');
	BEGIN; SELECT ruststream.unsubscribe('stored'); DROP EXTENSION ruststream_derive; COMMIT}),
	0,
	'DROP EXTENSION needs no CASCADE after unsubscribe');

is( (   $node->psql(
			'postgres', q{SET client_min_messages = warning; CREATE TABLE brief (id int PRIMARY KEY);
	CREATE MATERIALIZED VIEW above AS TABLE brief;
	BEGIN; SELECT ruststream.derive('above'), ruststream.unsubscribe('above'); DROP TABLE brief CASCADE; COMMIT}))[2],
	'',
	'a pending table can be dropped');

# ------------------------------------------------------------ creating triggers

$application->do('BEGIN; INSERT INTO item DEFAULT VALUES');
ask(q{SELECT ruststream.derive('stored')});
wait_for(
	$node,
	"SELECT ($status) ~ '^locked: it starts when process $application->{pg_pid} releases table public.item'",
	'status names the blocker');
my ($remedy) = ask($status) =~ /run (LOCK TABLE .* MODE) and repeat the call/;
like(
	($node->psql('postgres', q{CALL ruststream.wait_for('stored', '10 ms')}))[2],
	qr/it starts when process/,
	'so does wait_for');
$application->do(q{PREPARE TRANSACTION 'late'});
like(ask($status), qr/^locked: it starts when a prepared transaction releases/, 'status names a prepared blocker');

$session->do(qq{BEGIN; $remedy; SELECT ruststream.derive('stored'); COMMIT}, { pg_async => PG_ASYNC });
wait_until($node, "SELECT pg_blocking_pids($session->{pg_pid}) <> '{}'");
$application->do(q{COMMIT PREPARED 'late'});
$session->pg_result;
is_fresh('the remedy works');
unsubscribe();

# Without activity, the supervisor cannot know that the transaction is old, and asks for the lock.
$application->do('SET track_activities = off');
$application->do('BEGIN; INSERT INTO item_all DEFAULT VALUES');
ask(q{SELECT ruststream.derive('stored')});
wait_for(
	$node, q{SELECT string_agg(concat_ws(' ', relation::regclass, mode, granted), ', ')
	FROM pg_locks JOIN pg_stat_activity USING (pid)
	WHERE backend_type = 'ruststream supervisor' AND relation IN ('item'::regclass, 'item_all'::regclass)},
	'while the supervisor waits for a partition, it holds no lock on the parent', 'item_all ShareRowExclusiveLock f');
wait_for($node, 'SELECT retry_at IS NOT NULL FROM ruststream_internal.pending', 'it gives up, and pauses');
$application->do('COMMIT');
is_fresh('it succeeds when the table is free');
unsubscribe();

ask(q{BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT ruststream.derive('stored'); INSERT INTO item DEFAULT VALUES; COMMIT}
);
is_fresh('a migration can use repeatable read');
unsubscribe();

ask(q{CREATE TRIGGER ruststream_stored_changes BEFORE UPDATE ON item FOR EACH ROW
	EXECUTE FUNCTION suppress_redundant_updates_trigger(); SELECT ruststream.derive('stored')});
like(
	ask($status),
	qr/^broken: table public.item cannot get its triggers: .* already exists/,
	'status shows another error');
ask(q{DROP TRIGGER ruststream_stored_changes ON item; SELECT ruststream.derive('stored')});
is_fresh('that remedy works too');
unsubscribe();

ask(q{CREATE TABLE item_old PARTITION OF item FOR VALUES FROM (-9) TO (0); SELECT ruststream.derive('stored')});
is_fresh('the table has a second partition');
ask(q{BEGIN; SELECT ruststream.unsubscribe('stored'); ALTER TABLE item DETACH PARTITION item_old; COMMIT});
wait_for(
	$node,
	q{SELECT count(*) FROM pg_trigger WHERE tgrelid IN ('item'::regclass, 'item_old'::regclass)},
	'a partition that leaves a pending table loses its trigger too', 0);

# The writer that waits for the migration keeps the supervisor away afterwards.
ask('CREATE MATERIALIZED VIEW second AS TABLE item');
ask(qq{BEGIN; $remedy; SELECT ruststream.derive('stored'), ruststream.derive('second')});
$application->do('BEGIN; INSERT INTO item DEFAULT VALUES', { pg_async => PG_ASYNC });
wait_until($node, "SELECT pg_blocking_pids($application->{pg_pid}) <> '{}'");
is(ask("COMMIT; $triggers"), 4, 'LOCK TABLE serves two views, although a writer waits');
$application->pg_result;
$application->do('COMMIT');
ask(q{SELECT ruststream.unsubscribe('second')});
unsubscribe();

# ------------------------------------------------- the code of a partition key

ask(<<'SQL');
CREATE FUNCTION zero() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep(3600) WHERE current_setting('application_name') ~ 'supervisor|stranger';
	RETURN 0;
END $$;
CREATE TABLE trap (id bigint) PARTITION BY RANGE ((id % 8::bigint), (id + zero()));
CREATE TABLE trap_all PARTITION OF trap DEFAULT;
CREATE MATERIALIZED VIEW bait AS TABLE trap;
SQL
ask(q{BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT ruststream.derive('bait', workers => 0); COMMIT});
wait_for(
	$node,
	q{SELECT explanation ~ 'partition key calls' FROM ruststream.status WHERE subscription = 'bait'},
	'the supervisor calls no function of a user');
is( $node->psql(
		'postgres',
		q{SET application_name = stranger; SELECT ruststream.derive('stored')},
		timeout => $PostgreSQL::Test::Utils::timeout_default),
	0,
	'nor does the commit of another view');
ask(q{BEGIN; LOCK TABLE trap IN SHARE ROW EXCLUSIVE MODE; SELECT ruststream.derive('bait'); COMMIT});
wait_for($node, 'SELECT count(*) FROM ruststream_internal.pending', 'the call for the view itself does', 0);
unsubscribe();

# The server inlines "same" without calling it.  Forty nested functions of that kind would take days.
ask('CREATE FUNCTION same(id bigint) RETURNS bigint IMMUTABLE RETURN id; CREATE DOMAIN amount AS bigint');
for (
	[ 'same(id)', 'refuses' ],
	[ 'id::amount', 'refuses' ],
	[ 'id + factorial(3)', 'refuses' ],
	[ 'id % 8::bigint', 'accepts' ])
{
	my ($key, $outcome) = @$_;
	ask(qq{DROP TABLE trap CASCADE; CREATE TABLE trap (id bigint) PARTITION BY RANGE (id);
		CREATE TABLE trap_all PARTITION OF trap DEFAULT PARTITION BY RANGE (($key));
		CREATE MATERIALIZED VIEW bait AS TABLE trap});
	ask(q{BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT ruststream.derive('bait', workers => 0); COMMIT});
	wait_for(
		$node, q{SELECT CASE WHEN count(*) = 0 THEN 'accepts' WHEN bool_or(error ~ 'partition key') THEN 'refuses' END
		FROM ruststream_internal.pending WHERE relation = 'trap'::regclass}, "the supervisor $outcome the key $key", $outcome
	);
}

# --------------------------------------------------------- without a supervisor

$_->disconnect for $session, $application;
$node->append_conf('postgresql.conf', q{shared_preload_libraries = ''});
$node->restart;
($session, $application) = map { $node->open_session('postgres') } 1, 2;
$application->do('BEGIN; INSERT INTO item DEFAULT VALUES');
ask($_) for q{SELECT ruststream.derive('stored', workers => 0)}, q{CALL ruststream.drain('stored')};
$application->do('COMMIT');
ask(q{CALL ruststream.drain('stored')});
is_fresh('drain creates the triggers');

done_testing();
