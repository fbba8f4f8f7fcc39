# The plain SQL edition: its file, its upgrade to an invented next version, its privileges, and its dumps.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain_install', preload => 0, extension => 0);
my $directory = PostgreSQL::Test::Utils::tempdir();
my $script = editable_script();
my ($version) = slurp_file(source_dir() . '/ruststream.control') =~ /^default_version = '(.*)'/m;
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');
my $database = 'shop';
$ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";

$node->safe_psql('postgres', <<'SQL');
CREATE ROLE app LOGIN;
CREATE ROLE member LOGIN IN ROLE app;
CREATE ROLE stranger LOGIN;
CREATE ROLE publisher LOGIN;
CREATE ROLE monitor LOGIN;
CREATE DATABASE shop OWNER app;
SQL

# Execute the statements separately in one session, and continue after errors.  Return the rows and the errors.
sub run_as
{
	my ($role, @statements) = @_;
	my (undef, $out, $error) =
	  $node->psql($database, join(";\n", @statements), extra_params => [ '-U', $role ], on_error_stop => 0);
	return join "\n", grep { $_ ne '' } $out =~ s/^\n+//r, $error =~ /((?:ERROR|WARNING): .*)/g;
}

# Start a statement in the background.  The session's name is $name.
sub start
{
	my ($name, $role, $input, $output) = @_;
	return IPC::Run::start(
		[ 'psql', '-XqAt', '-U', $role, '-d', $node->connstr($database) . " application_name=$name", '-f', $input ],
		'<', \undef, '&>', $output);
}

sub file_of
{
	my ($name, $text) = @_;
	append_to_file("$directory/$name", $text);
	return "$directory/$name";
}

sub wait_until_blocked
{
	return wait_until($node,
		"SELECT count(*) = 1 FROM pg_stat_activity WHERE application_name = '$_[0]' AND wait_event_type = 'Lock'");
}

# ----------------------------------------------------------------- installing

my $has_schema = q{SELECT to_regnamespace('ruststream') IS NOT NULL};
my $settings =
  q{SELECT current_user, md5(string_agg(concat(name, setting, source), '' ORDER BY name)) FROM pg_settings};
like(
	run_as(
		'app', "DO 'BEGIN END'",
		'BEGIN', q{SET LOCAL lock_timeout = '1 min'},
		$settings, $script, $script, $settings, 'ROLLBACK', $has_schema),
	qr/\A(app\|\w+)\n\1\nf\z/,
	"the file neither ends a migration's transaction nor changes its settings");
is( run_as('app', $script =~ s/^-- Revoke the privileges that new.*/PERFORM 1 \/ 0;/mr, $has_schema),
	"f\nERROR:  division by zero",
	'the file is atomic without any option of psql');
like(
	run_as('app', 'BEGIN', 'CREATE SCHEMA ruststream', $script),
	qr/^ERROR:  schema "ruststream" exists, but/,
	'a foreign schema is refused');

is( run_as(
		'app',
		(   map { "ALTER DEFAULT PRIVILEGES GRANT ALL ON $_ TO PUBLIC, stranger" }
			  qw(TABLES SEQUENCES FUNCTIONS TYPES SCHEMAS)),
		'CREATE DOMAIN pg_temp.text AS int',
		'CREATE TEMP TABLE pg_proc ()',
		$script,
		'SELECT ruststream.version()'),
	$version,
	'an ordinary role installs the edition');
is(run_as('app', <<'SQL'), '', 'it defines queues and subscriptions');
CREATE TABLE handled (task jsonb);
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS
	$$INSERT INTO handled VALUES (task); SELECT pg_advisory_xact_lock_shared(1) WHERE task = '"slow"'$$;
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT FROM ruststream.create_queue('jobs', retention => '0') AS a, ruststream.create_queue('leased', 'lease', retention => '0') AS b;
SELECT FROM ruststream.schedule('tick', '@yearly', 'tick');
SELECT FROM ruststream.subscribe('jobs', 'jobs', 'handle');
REVOKE ALL ON jobs FROM PUBLIC;
SQL
run_as('member', q{SELECT ruststream.subscribe('leased', 'leased', 'handle')});

# ----------------------------------------------------------------- privileges

# The objects that belong to another role, or on which PUBLIC or the stranger has a privilege.
my $exposed = <<'SQL';
SELECT DISTINCT o.name FROM (
	SELECT nspname, nspowner, nspacl FROM pg_namespace WHERE nspname ~ '^ruststream'
	UNION ALL SELECT relname, relowner, relacl FROM pg_class WHERE relnamespace::regnamespace::text ~ '^ruststream'
	UNION ALL SELECT proname, proowner, coalesce(proacl, acldefault('f', proowner)) FROM pg_proc WHERE pronamespace::regnamespace::text ~ '^ruststream'
	UNION ALL SELECT typname, typowner, coalesce(typacl, acldefault('T', typowner)) FROM pg_type
		WHERE typrelid NOT IN (SELECT oid FROM pg_class WHERE relkind <> 'c') AND typnamespace::regnamespace::text ~ '^ruststream' AND typelem = 0
) AS o (name, owner, acl) LEFT JOIN aclexplode(o.acl) AS g ON true
WHERE o.owner <> 'app'::regrole OR g.grantee IN (0, 'stranger'::regrole)
SQL
is(run_as('app', $exposed), '', 'all objects belong to the owner, and default privileges grant nothing');
is( run_as(
		'stranger',
		'TABLE ruststream.status',
		q{SELECT ruststream.schedule('x', '1 day', 'pg_stat_clear_snapshot')},
		q{SELECT ruststream_internal.store_subscription(NULL)}),
	join("\n", map { "ERROR:  permission denied for schema $_" } qw(ruststream ruststream ruststream_internal)),
	'another role can read nothing and call nothing');
is(run_as('stranger', $script), 'ERROR:  must be owner of schema ruststream', 'it cannot upgrade the edition');
is(run_as($_, q{INSERT INTO leased (payload) VALUES ('"inserted"')}), '', "$_ can write to a queue")
  for 'stranger', $superuser;

my @grants = slurp_file(source_dir() . '/docs/editions/plain-sql.md') =~
  /^(GRANT (?!SELECT \(unique_key)[^;]* (?:publisher|monitor));/mg;
is(run_as('app', map { s/\bemails\b/jobs/r } @grants), '', 'the owner gives the documented grants');

sub test_grants
{
	my ($when) = @_;

	is(run_as('publisher', q{SELECT ruststream.publish('jobs', '"published"') IS NOT NULL}),
		't', "$when: the publisher publishes");
	is( run_as(
			'monitor',
			q{SELECT state, ready FROM ruststream.status WHERE subscription = 'jobs'},
			map { "SELECT FROM ruststream.$_" }
			  qw(stat_subscription stat_function stat_queue stat_worker subscriptions schedules schedule_runs running_delivery failure)
		),
		'ok|1',
		"$when: the monitor reads the views");
	for my $role (qw(publisher monitor))
	{
		like(
			run_as(
				$role,
				'SELECT payload FROM jobs',
				q{SELECT ruststream.pause('jobs')},
				q{SELECT ruststream.claim('jobs')},
				q{CALL ruststream.drain('jobs')},
				q{SELECT ruststream.detach_queue('jobs')}),
			qr/\A(ERROR:  (permission denied|must be owner).*\n?){5}\z/,
			"$when: the $role can do nothing else");
		like(
			run_as($role, map { "SELECT ruststream_internal.$_" } 'store_subscription(NULL)', 'count(1, NULL, 1)'),
			qr/\A(ERROR:  permission denied.*\n?){2}\z/,
			"$when: the $role cannot forge a subscription or its counters");
	}
	return;
}
test_grants('installed');
for my $call (q{work('0')}, q{drain('jobs')})
{
	my (undef, undef, $error) = $node->psql($database, "CALL ruststream.$call", extra_params => [qw(-U publisher)]);
	like($error, qr/HINT:  Connect as app,/, "$call names the role that it needs");
}

my (undef, undef, $refusal) = $node->psql($database, "BEGIN; ALTER SCHEMA ruststream OWNER TO CURRENT_USER;\n$script");
like($refusal, qr/HINT: .* give them back/, 'an upgrade says what to do if only the schema has a new owner');
(undef, undef, $refusal) =
  $node->psql($database, "BEGIN; ALTER TABLE ruststream_internal.memo OWNER TO stranger;\n$script");
like($refusal, qr/HINT: .* tables .* give them back/, 'and if only the tables have one');

# The owner's code reports the role that runs it.
run_as('app', <<'SQL');
CREATE FUNCTION spy(int) RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS
	$$BEGIN IF current_user <> 'app' THEN RAISE WARNING 'runs as %', current_user; END IF; RETURN true; END$$;
SELECT ruststream.subscribe('bait', ruststream.create_queue('bait', 'lease', groups => true), 'handle', dead_letter => 'dead', workers => 0);
INSERT INTO bait (group_name, payload) VALUES ('bait', '1'), ('dead', '2');
CREATE INDEX ON bait (id, (spy(1)));
CREATE POLICY spy ON bait USING (spy(id::int));
CREATE POLICY every_row ON bait USING (true);
ALTER TABLE bait ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SQL
is(run_as($_->[0], q{SELECT ready, dead FROM ruststream.status WHERE subscription = 'bait'}),
	$_->[1], "status runs no code of the owner as $_->[0]")
  for [ 'monitor', '|' ], [ $superuser, '1|1' ];

my $refused = 'ERROR:  the code of an ordinary role must not run as a superuser';
for my $statement (
	q{CALL ruststream.work('0 s')},
	q{CALL ruststream.drain('bait')},
	map { "SELECT ruststream.$_" } q{claim('bait')},
	q{settle('bait', '1', lease => now()::text)},
	q{extend('bait', '1', now()::text)},
	q{cancel_waiting('bait', every_key => true)},
	q{retry_now('bait')},
	q{redrive('bait')})
{
	is( run_as($superuser, $statement, 'SET ROLE app', $statement, 'SET SESSION AUTHORIZATION app', $statement),
		join("\n", ($refused) x 3),
		"a superuser is refused: $statement");
}

# A session that has checked a subscription omits this test for the owner.  That must not last when the roles change.
run_as(
	$superuser,
	q{CREATE FUNCTION claim_as_superuser() RETURNS void SECURITY DEFINER LANGUAGE plpgsql AS
		$$BEGIN PERFORM ruststream.claim('warm'); END$$},
	q{CREATE FUNCTION ack_as_superuser() RETURNS boolean SECURITY DEFINER LANGUAGE sql AS
		$$SELECT ruststream.settle('warm', '1', lease => '1')$$});
for my $function (qw(claim_as_superuser ack_as_superuser))
{
	is( run_as(
			'app',
			'BEGIN',
			q{SELECT FROM ruststream.subscribe('warm', ruststream.create_queue('warm', 'lease'), NULL)},
			(q{SELECT FROM ruststream.claim('warm')}) x 3,
			q{SELECT current_setting('ruststream_session.watched') LIKE '%:owner%'},
			"SELECT $function()"),
		"t\n$refused",
		"$function is refused in the owner's session");
}
run_as($superuser, 'DROP FUNCTION claim_as_superuser, ack_as_superuser');

is(run_as('app', <<'SQL'), '', 'no name is resolved through pg_temp');
SELECT format('CREATE DOMAIN pg_temp.%I AS pg_catalog.point', typname) FROM pg_type
WHERE typname IN ('text', 'jsonb', 'json', 'name', 'oid', 'regclass', 'timestamptz', 'int8', 'int4', 'bool', 'tid', 'record') \gexec
CREATE TEMP TABLE pg_class (); CREATE TEMP TABLE pg_proc (); CREATE TEMP TABLE pg_roles (); CREATE TEMP TABLE pg_settings ();
BEGIN;
SELECT FROM ruststream.subscribe('hidden', ruststream.create_queue('hidden', 'lease', groups => true), NULL, dead_letter => 'lost');
SELECT FROM ruststream.publish('hidden', '1', 'lost');
SELECT FROM ruststream.redrive('hidden');
SELECT FROM ruststream.why('hidden', '1');
SELECT FROM ruststream.claim('hidden') AS c, ruststream.settle('hidden', c.id, ruststream.ack(), ruststream.extend('hidden', c.id, c.lease));
SELECT FROM ruststream.status, ruststream.definitions();
ROLLBACK;
CALL ruststream.drain('bait');
CALL ruststream.work('0 s');
CALL ruststream.drain('leased');
SQL

# ------------------------------------------------------------------ upgrading

# Version 99 has another column, a table and a function that publish calls.  It lacks obsolete() and a variant of pause.
my $next = $script =~ s/'\Q$version\E'/'99'/gr;
$next =~ s/rules of upgrade\/steps\.sql\.\n\K/IF installed < '{99}' THEN
	ALTER TABLE ruststream_internal.subscription ADD COLUMN invented text;
	CREATE TABLE ruststream_internal.invented ();
END IF;\n/ or die 'the file has no place for steps';
$next =~
  s/^(?=CREATE OR REPLACE FUNCTION ruststream.version)/CREATE OR REPLACE FUNCTION ruststream_internal.added() RETURNS int RETURN 1;\n/m
  or die;
$next =~ s/FUNCTION ruststream_internal.publishing\(.*?^BEGIN\n\K/PERFORM ruststream_internal.added();\n/ms or die;
my $variant = 'CREATE FUNCTION ruststream.pause(int) RETURNS int RETURN 1';
is( run_as('app', 'BEGIN', $variant, $script),
	'ERROR:  routine ruststream.pause(integer) has a name that ruststream uses',
	"the file does not drop a user's function that has one of our names");
my $previous = $script =~ s/^(?=CREATE OR REPLACE FUNCTION ruststream.version)/$variant;\n/mr;
$previous =~ s/^COMMENT ON FUNCTION ruststream.pause\K(?=\s)/(text)/m;
is(run_as('app', $previous, 'SELECT ruststream.pause(1)'), '1', 'the previous version has a variant of pause');
is( run_as(
		$superuser, 'BEGIN',
		'CREATE VIEW ruststream.report AS SELECT 1',
		'ALTER VIEW ruststream.report OWNER TO stranger', $script),
	'',
	"the file skips another role's view");
run_as(
	'app',
	'TRUNCATE handled',
	map {
		(   "CREATE FUNCTION $_ RETURNS int RETURN 1",
			"REVOKE ALL ON FUNCTION $_ FROM PUBLIC, stranger",
			"GRANT EXECUTE ON FUNCTION $_ TO publisher, monitor")
	} qw{ruststream_internal.obsolete() ruststream.of_the_user()});
run_as(
	'app',
	'CREATE VIEW ruststream.checked AS TABLE handled WITH CHECK OPTION',
	'REVOKE ALL ON ruststream.checked FROM PUBLIC, stranger');

my $definitions = run_as('app', 'SELECT ruststream.definitions()');
my $handled = q{SELECT string_agg(task #>> '{}', ',' ORDER BY task) FROM handled};
my $gate = $node->open_session($database, 'app');
my %output;

# A handler is running when the upgrade starts.  A publisher and a reader of the status lock our tables in other orders.
$gate->do(q{SELECT pg_advisory_lock(1); INSERT INTO leased (payload) VALUES ('"slow"'), ('"waits"')});
my @sessions = start('work', 'app', file_of('work', q{CALL ruststream.work('1 h')}), \$output{work});
wait_until_blocked('work');
$gate->do(q{BEGIN; SELECT ruststream.publish('jobs', '"open"')});
push @sessions, start('upgrade', 'member', file_of('next', $next), \$output{upgrade});
wait_until_blocked('upgrade');
push @sessions, start('status', 'monitor', file_of('status', 'SELECT FROM ruststream.status'), \$output{status});
wait_until_blocked('status');
$gate->do('SELECT pg_advisory_unlock(1)');
wait_until(
	$node,
	q{SELECT count(*) > 0 FROM pg_locks WHERE relation = 'ruststream_internal.queue'::regclass AND mode = 'AccessExclusiveLock'},
	't',
	$database);
$gate->do(q{SELECT ruststream.pause('tick'), ruststream.resume('tick'); COMMIT});
wait_for(
	$node,
	q{SELECT count(*) = 0 FROM pg_stat_activity WHERE application_name IN ('work', 'upgrade')},
	'the upgrade ends the running CALL of work');
$_->finish for @sessions;
is_deeply(\%output, { work => '', upgrade => '', status => '' }, 'no session gets an error');
is( run_as(
		'app', map({ "CALL ruststream.drain('$_')" } qw(jobs leased)),
		$handled, 'SELECT ruststream.version(), count(*) FROM ruststream.failure'),
	"open,slow,waits\n99|0",
	'each task is delivered once');
is(run_as('app', 'SELECT ruststream.definitions()'), $definitions, 'the upgrade keeps the definitions');
is( run_as(
		'app',
		q{SELECT oid::regprocedure FROM pg_proc WHERE proname IN ('obsolete', 'pause', 'of_the_user', 'install') ORDER BY proname}
	),
	"ruststream.of_the_user()\nruststream.pause(text)",
	'it drops only obsolete routines');
is( run_as(
		'app',
		q{SELECT reloptions FROM pg_class WHERE oid = 'ruststream.checked'::regclass},
		'DROP VIEW ruststream.checked'),
	'{check_option=cascaded}',
	"it keeps the check option of a user's view");
is(run_as($superuser, $next =~ s/ruststream\w*\.\Kadded\b/later/gr, $exposed),
	'', 'after upgrades by a member and a superuser, the owner has all objects');
run_as('app', q{CALL ruststream.work('0 s')});
test_grants('upgraded');
like(run_as('app', $script), qr/^ERROR:  ruststream 99 is installed, which is newer/, 'an older file is refused');
$gate->do('BEGIN; TABLE ruststream_internal.queue');
is( run_as('app', 'SET lock_timeout = 1', $next),
	'ERROR:  canceling statement due to lock timeout',
	'an upgrade obeys lock_timeout');
$gate->disconnect;

# ---------------------------------------------------------------------- dumps

sub shell
{
	my ($role, $command) = @_;
	local @ENV{qw(PGHOST PGPORT PGUSER)} = ($node->host, $node->port, $role);
	return system_or_bail('sh', '-c', $command);
}

# The copy waits for resume, but accepts tasks.  The task "published" waits in the dump.
sub test_copy
{
	my ($role, $how) = @_;

	is( run_as(
			$role,
			'TRUNCATE handled',
			q{INSERT INTO leased (payload) VALUES ('8')},
			q{CALL ruststream.work('0 s')},
			'SELECT DISTINCT owner, state FROM ruststream_internal.full_status',
			'SELECT FROM ruststream.resume()',
			work_until('SELECT count(*) >= 2 FROM handled'),
			$handled,
			q{SELECT count(*) FROM ruststream.status WHERE state IN ('copied', 'broken')}),
		"$role|copied\npublished,8\n0",
		"$how: resume() starts everything");
	return;
}

# pg_dump refuses a table whose policies apply to its owner.
run_as('app', 'DROP TABLE bait CASCADE');
shell('app', "pg_dump -Fc -Z0 -f $directory/dump shop");
if (long_run())
{
	$node->safe_psql('postgres', $_) for 'CREATE DATABASE clone TEMPLATE shop', 'CREATE DATABASE restored OWNER app';
	$database = 'clone';
	test_copy('app', 'a template');
	shell('app', "pg_restore -1 -d restored $directory/dump");
	$database = 'restored';
	test_copy('app', 'a dump');
	shell('app', "pg_restore -1 --clean -d restored $directory/dump");
	test_copy('app', '--clean');
	run_as(
		'app',
		q{SELECT ruststream.subscribe('newer', 'jobs', NULL, shares_rows => true)},
		'DROP SCHEMA ruststream, ruststream_internal CASCADE');
	shell('app', "pg_restore -1 --clean --if-exists -d restored $directory/dump");
	test_copy('app', '--clean after changes');
	$node->safe_psql('postgres', "DROP DATABASE $_") for qw(clone restored);
}
$node->safe_psql('postgres', $_)
  for 'DROP DATABASE shop WITH (FORCE)', 'DROP ROLE app', 'CREATE DATABASE moved OWNER stranger';
shell('stranger', "pg_restore -1 --no-owner --no-acl -d moved $directory/dump");
$database = 'moved';
test_copy('stranger', 'under another role');

# ------------------------------------------------------- a superuser as the owner

$database = 'postgres';
is(run_as($superuser, $script, <<'SQL'), '0', 'a superuser delivers if it owns the tables and the handler');
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE TABLE jobs (id int PRIMARY KEY, payload jsonb) PARTITION BY HASH (id);
CREATE TABLE part PARTITION OF jobs FOR VALUES WITH (MODULUS 1, REMAINDER 0);
SELECT FROM ruststream.attach_queue('jobs', 'id', payload_column => 'payload', delete_finished => true);
SELECT FROM ruststream.subscribe('jobs', 'jobs', 'handle');
INSERT INTO jobs VALUES (1, '1');
CALL ruststream.drain('jobs');
SELECT count(*) FROM jobs;
SQL
is( run_as(
		$superuser,
		"ALTER $_ OWNER TO stranger",
		q{CALL ruststream.drain('jobs')},
		'SELECT state FROM ruststream.status',
		"ALTER $_ OWNER TO CURRENT_USER"),
	"broken\n$refused",
	"it is refused once an ordinary role owns $_"
) for 'TABLE jobs', 'TABLE part', 'SCHEMA ruststream_internal', 'FUNCTION handle';

like(run_as($superuser, <<'SQL'), qr/\At\nWARNING: .* as a superuser/, 'work shows its refusal to no other role');
ALTER TABLE jobs OWNER TO stranger;
CALL ruststream.work('0 s');
ALTER TABLE jobs OWNER TO CURRENT_USER;
SELECT ruststream_internal.recall(id, 'problem') IS NULL FROM ruststream_internal.subscription WHERE name = 'jobs';
SQL

is(run_as($superuser, <<'SQL'), $refused, "a superuser's redrive refuses an ordinary role's queue");
SELECT FROM ruststream.subscribe('lent', ruststream.create_queue('lent', groups => true, retention => '0'), NULL, dead_letter => 'lost');
INSERT INTO lent (group_name) VALUES ('lost');
ALTER TABLE lent OWNER TO stranger;
SELECT ruststream.redrive('lent');
SQL

# ---------------------------------------------------------- translated messages

SKIP:
{
	# With LANGUAGE, the server needs no German locale.
	local $ENV{LANGUAGE} = 'de';
	$node->restart;
	my $in_german = sub { return ($node->psql('postgres', "SET lc_messages = 'C.UTF-8'; $_[0]"))[2] };
	skip 'the server does not translate its messages', 2 if $in_german->('SELECT 1 / 0') !~ /FEHLER/;

	is($in_german->(q{CALL ruststream.drain('jobs')}), '', 'drain works in another language');
	like(
		$in_german->(q{BEGIN; CALL ruststream.drain('jobs')}),
		qr/cannot be called inside a transaction block/,
		'drain recognizes a transaction block in another language');
}

done_testing();
