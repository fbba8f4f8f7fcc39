# No task sees the session state of an earlier one, and the caller of drain or work keeps its own.  In both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('session_reset', keep_sessions => 0, conf => 'log_statement = none');
$node->safe_psql(
	'postgres', q{CREATE ROLE tenant; CREATE ROLE app LOGIN IN ROLE tenant;
	ALTER ROLE app SET client_min_messages = error; ALTER ROLE app SET app.of_role = 'role';
	ALTER DATABASE postgres OWNER TO app; CREATE DATABASE plain OWNER app});

my ($database, $session);
sql_connects_to($node, database => \$database, role => 'app');
ask_uses(\$session);
sql(slurp_file(plain_script()), database => 'plain');

# No object spells out the name app.tenant.  look() omits the locks of the transaction, which the editions take too.
my $objects = <<'SQL';
CREATE SEQUENCE starts;
CREATE TABLE seen (state text);
CREATE FUNCTION look() RETURNS text LANGUAGE sql AS $$
	SELECT concat_ws(' ', nullif(current_setting('app' || '.tenant', true), ''), current_setting('work_mem'),
		current_setting('lock_timeout'), current_setting('TimeZone'), current_setting('search_path'), current_user,
		(SELECT string_agg('prepared:' || name, ' ') FROM pg_prepared_statements),
		(SELECT string_agg('cursor:' || name, ' ' ORDER BY name) FROM pg_cursors WHERE name ~ '^of_'),
		(SELECT string_agg('channel:' || c, ' ' ORDER BY c) FROM pg_listening_channels() AS c),
		(SELECT string_agg('table:' || relname, ' ' ORDER BY relname) FROM pg_class
			WHERE relnamespace = pg_my_temp_schema()),
		(SELECT string_agg(concat(mode, ':', classid::int, ':', objid::int), ' ' ORDER BY mode, classid, objid)
			FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid() AND classid::int IN (-1, 7)))
$$;
CREATE FUNCTION leave_state() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM set_config('app' || '.tenant', 'acme', false), set_config('work_mem', '7MB', false),
		set_config('lock_timeout', '7s', true), set_config('TimeZone', 'Asia/Tokyo', false),
		pg_advisory_lock(7, 1), pg_advisory_lock(7, 1), pg_advisory_lock_shared(7, 2);
	EXECUTE 'PREPARE of_task AS SELECT 1';
	EXECUTE 'DECLARE of_task CURSOR FOR SELECT 1';
	EXECUTE 'DECLARE of_task_held CURSOR WITH HOLD FOR SELECT 1';
	LISTEN of_task;
	CREATE TEMP TABLE of_task ();
	SET search_path = pg_temp;
	SET ROLE tenant;
END $$;
CREATE FUNCTION run(payload jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	answer ruststream.outcome := CASE payload WHEN '"discard"' THEN ruststream.discard() ELSE ruststream.ack() END;
BEGIN
	INSERT INTO seen VALUES (look());
	PERFORM leave_state();
	ASSERT payload <> '"error"';
	RETURN answer;
END $$;
SQL

my $callers_state = <<'SQL';
SET work_mem = '3MB'; SET search_path = public, pg_temp; PREPARE of_caller AS SELECT 1; LISTEN of_caller;
DECLARE of_caller CURSOR WITH HOLD FOR SELECT 1; CREATE TEMP TABLE of_caller ();
SELECT pg_advisory_lock(7, -5), pg_advisory_lock_shared(7, 6), pg_advisory_lock(-8);
SQL

# Start again with a new session, and with the queue "job", whose subscription has this handler.
sub define
{
	my ($handler, $queue_options, $options) = map { $_ // '' } @_[ 0 .. 2 ];

	$session->disconnect if $session;
	$session = $node->open_session($database, 'app');
	sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions WHERE name = 'job';
DROP TABLE IF EXISTS job CASCADE;
TRUNCATE seen;
SELECT ruststream.create_queue('job' $queue_options);
$handler;
SELECT ruststream.subscribe('job', 'job', 'handler', workers => 0, retry_delay => '1 h' $options);
SQL
	return;
}

sub handler
{
	my ($body, $argument) = @_;

	$argument //= 'jsonb';
	return "DROP FUNCTION IF EXISTS handler; CREATE FUNCTION handler(task $argument) RETURNS ruststream.outcome
		LANGUAGE plpgsql AS \$\$ BEGIN $body; RETURN ruststream.ack(); END \$\$";
}

sub publish
{
	return ask(map { qq{SELECT ruststream.publish('job', '"$_"')} } @_);
}

sub drain { return ask(q{CALL ruststream.drain('job')}); }

# Repeat a CALL until this many tasks have kept their writes.  Check that the tasks have seen the caller's state, and
# that the caller still has it.
sub keeps_state
{
	my ($call, $count, $name) = @_;
	my $before = ask('SELECT look()');

	for (1 .. 100)
	{
		ask($call);
		last if ask('SELECT count(*) FROM seen') >= $count;
	}
	is(ask('SELECT count(*), state FROM seen GROUP BY state'), "$count|$before", "$database, $name: the tasks' state");
	is(ask('SELECT look()'), $before, "$database, $name: the caller's state");
	return;
}

my $drain = q{CALL ruststream.drain('job')};
my %workers = (
	work => q{CALL ruststream.work('10 ms', 'job')},
	serve => q{CALL ruststream_internal.serve('job', 1, NULL)});
my $run = handler('RETURN run(task)');
my $read_currval = handler(<<'SQL');
BEGIN
	INSERT INTO seen VALUES (currval('starts'));
EXCEPTION WHEN object_not_in_prerequisite_state THEN
	INSERT INTO seen VALUES ('none');
END;
PERFORM nextval('starts');
ASSERT task <> '"error"'
SQL

for (qw(postgres plain))
{
	$database = $_;
	sql($objects);

	# ------------------------------------------------------------ each kind of delivery

	for my $case (
		[ 'row locks', '', '' ],
		[ 'shared commits', '', q{, deliveries_per_commit => 10, max_commit_wait => '1 min'} ],
		[ 'leases', q{, form => 'lease'}, '' ],
		[ 'no transaction', q{, form => 'lease'}, ', transactional => false' ],
		[ 'advisory locks', q{, form => 'advisory_lock', lock_key => 'job-{id}'}, '' ])
	{
		my ($name, @options) = @$case;

		for my $setup ('SELECT', $callers_state)
		{
			define($run, @options);
			publish(qw(ack ack error ack discard ack));
			ask($setup);
			keeps_state($drain, $name eq 'no transaction' ? 5 : 4, $name . ($setup eq 'SELECT' ? '' : ', own state'));
		}
	}

	for my $name (sort keys %workers)
	{
		define($run);
		publish(qw(ack error ack ack));
		ask($callers_state);
		keeps_state($workers{$name}, 3, $name);
	}

	# A failed task keeps no row in "seen", but a rollback does not undo its nextval.
	my %discarding = (%workers, drain_slice => q{CALL ruststream_internal.drain_slice('job', 1, '{}')});
	for my $name (sort keys %discarding)
	{
		for my $per_commit (1, 10)
		{
			define($read_currval, '', ", deliveries_per_commit => $per_commit, max_commit_wait => '1 min'");
			publish(qw(error ack ack ack ack ack ack));
			ask($discarding{$name}) until ask('SELECT count(*) FROM seen') == 6;
			is(ask('SELECT DISTINCT state FROM seen'),
				'none', "$database, $name, $per_commit per commit: currval does not reach the next task");
		}
	}

	define($run);
	publish('ack');
	my $value = ask(q{SELECT nextval('starts')});
	drain();
	is(ask(q{SELECT currval('starts')}), $value, "$database: the caller of drain keeps its currval");

	define(handler(q{RETURN run('"ack"')}, 'job[]'), '', ', batch_size => 2, transactional => false');
	publish(('ack') x 6);
	keeps_state($drain, 3, 'batches');

	define($run);
	ask(q{SET TimeZone = 'UTC';
		SELECT ruststream.schedule('command', '@yearly', time_zone => 'UTC',
			command => 'INSERT INTO seen VALUES (look()); SELECT leave_state()');
		SELECT ruststream.alter_subscription('command', workers => 0)});
	ask(q{SELECT ruststream.run_now('command')}, q{CALL ruststream.drain('command')});
	ask(q{SELECT ruststream.run_now('command')});
	keeps_state(q{CALL ruststream.drain('command')}, 2, 'commands');

	# ------------------------------------------------------------------- the settlement

	# The first ack has a transient failure, so that task runs again.
	define($run);
	ask(<<'SQL');
CREATE SEQUENCE acks;
CREATE FUNCTION on_ack() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	IF nextval('acks') = 1 THEN
		RAISE serialization_failure;
	END IF;
	ASSERT current_setting('work_mem') <> '7MB', 'the ack has the settings of the handler';
	PERFORM set_config('app' || '.tenant', 'trigger', false);
	RETURN NEW;
END $$;
CREATE TRIGGER on_ack BEFORE UPDATE ON job FOR EACH ROW EXECUTE FUNCTION on_ack();
SQL
	publish(qw(ack ack ack));
	keeps_state($drain, 3, 'a trigger of the ack');

	# ------------------------------------------------------------ the caller's settings

	define(handler(q{INSERT INTO seen SELECT current_setting('app.in_function'); RESET ALL}));
	ask(<<'SQL');
CREATE TABLE named (a text DEFAULT current_setting('app.in_default') CHECK (a <> current_setting('app.in_check')));
CREATE POLICY named ON named USING (a = current_setting('app.größe'));
CREATE VIEW naming AS SELECT current_setting('app.in_view', true), NULL::text AS nothing, 46 AS number, 'a.'::bytea;
CREATE FUNCTION naming() RETURNS text RETURN current_setting('App.In_Body');
CREATE FUNCTION showing() RETURNS void LANGUAGE plpgsql AS 'BEGIN SHOW app.in_show; END';
CREATE TRIGGER named BEFORE UPDATE ON named FOR EACH ROW EXECUTE FUNCTION on_ack('first', 'app.in_trigger');
SELECT ruststream.schedule('command', '@yearly', command => $$SELECT current_setting('app.in_command')$$);
SQL
	drain();
	my @names = map { "app.$_" } qw(in_function in_default in_check größe in_view in_body in_show in_trigger
	  in_command of_role);
	ask("SELECT set_config('$_', 'caller', false)") for @names;
	publish(qw(first second));

	my $migration = $node->open_session($database, 'app');
	ask($migration, 'BEGIN', 'LOCK named, naming');
	drain();
	ask($migration, 'ROLLBACK');
	is(ask('SELECT count(*), state FROM seen GROUP BY state'), '2|caller',
		"$database: tasks see the caller's settings");
	is(join(' ', grep { ask("SELECT current_setting('$_')") ne 'caller' } @names),
		'', "$database: the caller keeps each custom setting that an object names, even a locked one");

	define($run);
	publish(qw(ack ack));
	ask($callers_state);
	drain();
	ask($migration, 'NOTIFY of_caller');
	ask('SELECT 1');
	is($session->pg_notifies->[0], 'of_caller', "$database: the caller still gets its notifications");
	is(ask($migration, 'SELECT pg_try_advisory_lock(-8), pg_try_advisory_lock(7, 1)'),
		'f|t', "$database: only the caller's locks keep others away");
	$migration->disconnect;
}

define($run);
publish('ack');
drain();
isnt(ask(q{SELECT source FROM pg_settings WHERE name = 'search_path'}),
	'session', 'a drain does not make the search path a setting of the session, which subscribe would store');

# ------------------------------------------- settings that only a superuser may set

define($run);
publish(qw(ack ack));
$session = $node->open_session($database);
ask(q{CREATE ROLE admin LOGIN IN ROLE app NOINHERIT; GRANT SET ON PARAMETER log_temp_files TO admin;
	CREATE FUNCTION set_privileged() RETURNS text SECURITY DEFINER RETURN set_config('log_temp_files', '5MB', false)});
$session = $node->open_session($database, 'admin');
ask(q{SET log_temp_files = '5MB'; SET ROLE app});
keeps_state($drain, 2, 'a setting of the login role');
is(ask('SHOW log_temp_files'), '5MB', 'the caller keeps a setting that only its login role may set');

define($run);
publish('ack');
ask('SELECT set_privileged()');
like(
	eval { drain() } // $@,
	qr/cannot run tasks in a session that has set parameter "log_temp_files"/,
	'a session is refused if it could not get a setting back');
is(ask('SELECT attempt, processed_at, current_setting($$log_temp_files$$) FROM job'), '1||5MB', 'that loses nothing');

$node->stop;
done_testing();
