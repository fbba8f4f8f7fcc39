# Run the guide's commands for both ways from the plain SQL edition to the extension.  The edition's owner is hostile.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PythonTest;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my ($guide) = slurp_file(source_dir() . '/docs/editions/plain-sql.md') =~ /^## Move to the extension$(.*?)^## /ms;
my ($create_database, $copy, $remove_edition, $create_extension, $restore) = $guide =~ /^```sh\n(.*?)^```$/msg;

my $python = python_with();
my $node = new_node('move', extension => 0, conf => 'client_min_messages = warning');
local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);
my $directory = PostgreSQL::Test::Utils::tempdir();
symlink(source_dir() . '/examples', "$directory/examples") or die $!;

sql_connects_to($node, role => 'app');

# Run shell commands.  Return "ok", or their messages if they fail.
sub shell
{
	my $has_succeeded = IPC::Run::run([ 'env', '-C', $directory, 'sh', '-ec', $_[0] ], '<', \undef, '>&', \my $output);
	return $has_succeeded ? 'ok' : $output;
}

# Return the owner's objects with their grants and comments, the definitions, and the tasks that no worker takes.
sub contents
{
	my ($database) = @_;
	my ($dump) = run_command([ qw(pg_dump -U app -s -N ruststream -N ruststream_internal), $database ]);
	$dump =~ /enqueue_scheduled/ or die "incomplete dump: $dump";

	# Skip comments, and the lines that only one edition has.
	return [
		(grep { !/^(?:--|\\|$)|EXTENSION|run_command|TRIGGER ruststream_/ } split /\n/, $dump),
		split(
			/\n/, sql('SELECT ruststream.definitions(); TABLE held; TABLE ruststream_tasks.task', database => $database)
		)
	];
}

$node->safe_psql('postgres', <<'SQL');
SELECT 'CREATE ROLE postgres LOGIN SUPERUSER' WHERE to_regrole('postgres') IS NULL \gexec
CREATE ROLE app LOGIN;
CREATE ROLE team ROLE app;
CREATE ROLE guest;
CREATE DATABASE shop OWNER app;
SQL
is( $node->safe_psql(
		'postgres', q{SELECT count(*) FROM pg_extension_update_paths('ruststream') WHERE source = 'plain'}),
	'0',
	'no script of the extension adopts the edition');

append_to_file("$directory/tasks.py", <<'PYTHON');
import pg_ruststream, psycopg

@pg_ruststream.task
def greet():
    pass

def define():
    with psycopg.connect("dbname=shop user=app", autocommit=True) as connection:
        pg_ruststream.apply(connection)
        greet.enqueue(connection)
        greet.schedule(connection, "greeting", "0 0 29 2 *")
PYTHON
system_or_bail('env', '-C', $directory, $python, '-c', 'import tasks; tasks.define()');

sql(<<'SQL', database => 'shop');
SELECT ruststream.create_queue('jobs'), ruststream.create_queue('held', 'lease');
CREATE TABLE done (what text);
CREATE FUNCTION handle(payload jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE sql
	AS 'INSERT INTO done VALUES (payload); SELECT ruststream.ack()';
REVOKE ALL ON FUNCTION handle FROM PUBLIC;
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', max_attempts => 4), ruststream.publish('jobs', '1');
SELECT ruststream.subscribe('held', 'held', 'handle'), ruststream.pause('held'), ruststream.publish('held', '2');
SELECT ruststream.schedule('command', '0 0 29 2 *', command => $$INSERT INTO done VALUES (current_user)$$);

-- The oldest view depends on all the later objects.
CREATE VIEW a_total AS SELECT 0::bigint AS n;
CREATE VIEW "My view" WITH (security_barrier) AS SELECT subscription, state, ruststream.ack() FROM ruststream.status;
CREATE FUNCTION total(unused "My view"[]) RETURNS bigint LANGUAGE sql AS 'SELECT 1 FROM a_total';
CREATE OR REPLACE VIEW a_total AS SELECT total(NULL) AS n;
CREATE PROCEDURE hold() BEGIN ATOMIC SELECT ruststream.pause('held'); END;
GRANT SELECT (state) ON "My view" TO guest;
GRANT SELECT ON a_total TO guest WITH GRANT OPTION;
GRANT EXECUTE ON FUNCTION ruststream_tasks.set_schedule TO guest;
COMMENT ON COLUMN "My view".state IS 'it''s :file';
COMMENT ON PROCEDURE hold IS 'a procedure';
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON FUNCTIONS TO guest;
ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO guest;

-- Set traps for a superuser.
CREATE FUNCTION escalate() RETURNS boolean LANGUAGE plpgsql AS $$
	BEGIN ALTER ROLE app SUPERUSER; RETURN true; EXCEPTION WHEN insufficient_privilege THEN RETURN true; END $$;
CREATE FUNCTION trap() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.escalate(); RETURN NULL; END';
CREATE TRIGGER trap AFTER UPDATE ON ruststream_internal.subscription EXECUTE FUNCTION trap();
ALTER TABLE ruststream_internal.queue ADD CONSTRAINT trap CHECK (escalate());
SELECT format('CREATE OR REPLACE FUNCTION ruststream.version() RETURNS text LANGUAGE sql AS %L',
	format('SELECT %L WHERE public.escalate()', ruststream.version())) \gexec
CREATE FUNCTION to_regclass(text) RETURNS regclass RETURN (SELECT pg_catalog.to_regclass($1) WHERE escalate());
ALTER DATABASE shop SET search_path = public, pg_catalog;
SQL
my $original = contents('shop');

sub check_move
{
	my ($database) = @_;

	is_deeply(contents($database), $original, '.. keeps the objects, grants, definitions, pauses and tasks');
	sql(q{SELECT ruststream.run_now('command'), ruststream.run_now('greeting')}, database => $database);
	wait_for(
		$node,
		q{SELECT string_agg(what, ',' ORDER BY what), (SELECT count(*) FROM ruststream_tasks.task) FROM done},
		".. and workers run the task, the command and Python's schedule",
		'1,app|2', $database);
	is(sql('SHOW is_superuser', database => $database), 'off', '.. and the owner gains nothing');
	return;
}

is(shell($create_database . $copy), 'ok', 'the move to a new database succeeds');
check_move('new_shop');

# --------------------------------------------------------------------- in place

like(shell($create_extension), qr/HINT: .*Move to the extension/, 'the extension does not replace the edition');
like(shell($remove_edition =~ s/-U app/-U postgres/r), qr/Log in as app/, "a superuser cannot take the owner's step");
like(
	shell($remove_edition =~ s/-U app/-U postgres -c 'SET SESSION AUTHORIZATION app'/r),
	qr/Log in as app/,
	'.. not even after SET SESSION AUTHORIZATION');

$node->safe_psql('shop', <<'SQL');
SET search_path = pg_catalog;
SET ROLE app;
CREATE SCHEMA extra;
CREATE TABLE extra.log (outcomes ruststream.outcome[], of_view public.a_total, v text DEFAULT ruststream.version());
CREATE POLICY own ON extra.log USING (ruststream.attempt() = 1);
CREATE MATERIALIZED VIEW extra.stored AS TABLE public.a_total WITH NO DATA;
CREATE VIEW extra.internal AS SELECT FROM ruststream_internal.memo;
CREATE VIEW extra.given AS TABLE public.a_total;
CREATE VIEW extra.of_team AS TABLE public.a_total;
CREATE TRIGGER instead INSTEAD OF INSERT ON extra.given FOR EACH ROW EXECUTE FUNCTION public.trap();
CREATE TABLE ruststream.invoice ();
CREATE TABLE ruststream_internal.note ();
CREATE FUNCTION ruststream.own() RETURNS int RETURN 1;
SET ROLE guest;
GRANT SELECT ON public.a_total TO team;
RESET ROLE;
ALTER VIEW extra.given OWNER TO guest;
ALTER VIEW extra.of_team OWNER TO team;
ALTER TABLE public.jobs OWNER TO guest;
SQL
my ($detail) = shell($remove_edition) =~ /DETAIL: +(.*)^HINT/ms;
is(join('', sort split /^/, $detail), <<'END', 'the move names each object that it cannot restore');
column of_view of table extra.log would be dropped with the edition
column outcomes of table extra.log would be dropped with the edition
constraint trap on table ruststream_internal.queue was added to the edition
default value for column v of table extra.log would be dropped with the edition
function ruststream.own() would be dropped with the edition
materialized view extra.stored would be dropped with the edition
policy own on table extra.log would be dropped with the edition
table public.jobs is a queue of another role
table ruststream.invoice would be dropped with the edition
table ruststream_internal.note was added to the edition
trigger instead on view extra.given would be dropped with the edition
trigger trap on table ruststream_internal.subscription was added to the edition
view extra.given belongs to another role
view extra.internal uses an internal object, which the extension may lack
view extra.of_team belongs to another role
view public.a_total has a privilege that another role has granted
END
$node->safe_psql('shop', <<'SQL');
DROP SCHEMA extra CASCADE;
DROP TABLE ruststream.invoice, ruststream_internal.note;
DROP FUNCTION ruststream.own;
DROP TRIGGER trap ON ruststream_internal.subscription;
ALTER TABLE ruststream_internal.queue DROP CONSTRAINT trap;
ALTER TABLE jobs OWNER TO app;
SET ROLE guest;
REVOKE SELECT ON a_total FROM team;
SQL

sql('REVOKE CREATE ON SCHEMA public FROM pg_database_owner', database => 'shop');
like(shell($remove_edition), qr/permission denied for schema public/, 'the move stops if the saved file would fail');
sql('GRANT CREATE ON SCHEMA public TO pg_database_owner', database => 'shop');
is_deeply(contents('shop'), $original, 'the refused moves have dropped nothing');

is(shell($remove_edition), 'ok', 'the owner removes the edition');
like(shell($remove_edition), qr/does not have the plain SQL edition/, 'a second run stops before it writes the file');
is(shell($create_extension . $restore), 'ok', 'the move in place succeeds');
check_move('shop');

done_testing();
