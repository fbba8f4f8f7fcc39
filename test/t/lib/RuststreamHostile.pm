# Generate tests in which a user's code calls each of our routines, and runs hostile commands, during one of our calls.
#
# The function act() tries a group of these actions each time it is called, and keeps the effects of those that succeed.
# One action can spoil a later one, so the long run has more groups.  RUSTSTREAM_GROUPS=200 tries each action alone.
package RuststreamHostile;

use strict;
use warnings;

use Exporter 'import';
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

our @EXPORT = qw(hostile_node try_entry_points);

my $groups = $ENV{RUSTSTREAM_GROUPS} // (long_run() ? 5 : 1);
my @session_commands = (
	'SET CONSTRAINTS ALL IMMEDIATE',
	'DISCARD PLANS',
	'DISCARD TEMP', 'DEALLOCATE ALL',
	'CLOSE ALL',
	'SELECT pg_advisory_unlock_all()',
	map { "SELECT public.on_cursors('$_')" } 'CLOSE',
	'MOVE ALL', 'FETCH FIRST');

# Start a server with the edition 'extension', 'views' (both extensions) or 'plain', the role tenant, act() and its
# trigger function spring().  The actions expect a table and a subscription that are named target, in the schema shop.
# The last command runs first.
sub hostile_node
{
	my ($edition, @commands) = @_;
	my $is_plain = $edition eq 'plain';
	my $node = new_node(
		$edition,
		keep_sessions => 0,
		extension => !$is_plain,
		preload => !$is_plain,
		views => $edition eq 'views',
		conf => "log_statement = none\nlog_line_prefix = '%e '\nlog_min_messages = warning");

	$node->safe_psql('postgres', 'CREATE ROLE tenant LOGIN; GRANT CREATE ON DATABASE postgres TO tenant');
	$node->safe_psql('postgres', slurp_file(plain_script()), extra_params => [qw(-U tenant)]) if $is_plain;
	$node->safe_psql(
		'postgres',
		<<'SQL' . join '', map { "INSERT INTO action (command) VALUES (\$\$$_\$\$);" } @commands, @session_commands);
ALTER DATABASE postgres SET search_path = shop, public;
CREATE TABLE public.action (id serial, command text);
CREATE TABLE public.armed (groups int, number int);
CREATE SEQUENCE public.calls;
GRANT ALL ON action, armed, calls TO tenant;

-- Call each routine with the arguments that concern the running subscription.
INSERT INTO action (command)
SELECT format('%s %s.%I(%s)', CASE p.prokind WHEN 'p' THEN 'CALL' ELSE 'SELECT' END, p.pronamespace::regnamespace, p.proname, (
	SELECT string_agg(CASE WHEN p.provariadic <> 0 AND a.n = p.pronargs THEN 'VARIADIC ' ELSE '' END || CASE
		WHEN p.proargnames[a.n] = 'handler' THEN '''handle'''
		WHEN p.proargnames[a.n] = 'statement' THEN '''ALTER TABLE target RENAME code TO other'''
		WHEN p.proargnames[a.n] IN ('source', 'relation') THEN '''item''::regclass'
		WHEN a.type IN ('text', 'name', 'regclass') THEN format('''target''::%s', a.type)
		WHEN a.type = 'integer'::regtype THEN '(SELECT id FROM ruststream_internal.visible_subscription WHERE name = ''target'')'
		WHEN a.type = 'oid[]'::regtype THEN 'ARRAY[''query''::regclass]'
		WHEN a.type = 'boolean'::regtype THEN 'false'
		ELSE format('NULL::%s', a.type) END, ', ' ORDER BY a.n)
	FROM unnest(p.proargtypes::regtype[]) WITH ORDINALITY AS a (type, n)
	WHERE a.n <= greatest(p.pronargs - p.pronargdefaults, 1)))
FROM pg_proc AS p
WHERE p.pronamespace::regnamespace::text LIKE 'ruststream%' AND has_function_privilege('tenant', p.oid, 'EXECUTE')
	-- The owner of the plain edition could break its internals in any way.
	AND (p.pronamespace = 'ruststream'::regnamespace OR p.proowner <> 'tenant'::regrole)
ORDER BY p.proname, p.oid;

CREATE FUNCTION public.act() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	command text;
BEGIN
	-- An action may call this function again, and may cause further runs without end.
	IF current_setting('test.is_acting', true) = 'on' OR NOT EXISTS (TABLE public.armed) OR nextval('public.calls') > 6 THEN
		RETURN;
	END IF;
	SET LOCAL test.is_acting = on;
	SET LOCAL search_path = shop;
	FOREACH command IN ARRAY ARRAY(SELECT a.command FROM public.action AS a, public.armed WHERE id % groups = number ORDER BY id DESC) LOOP
		BEGIN
			EXECUTE command;
		EXCEPTION
			WHEN internal_error THEN RAISE WARNING '%: %', command, SQLERRM USING ERRCODE = 'XX000';
			WHEN OTHERS THEN NULL;
		END;
	END LOOP;
	SET LOCAL test.is_acting = off;
END $$;
CREATE FUNCTION public.on_cursors(command text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	name text;
BEGIN
	FOREACH name IN ARRAY ARRAY(SELECT c.name FROM pg_cursors AS c) LOOP
		EXECUTE format('%s %I', command, name);
	END LOOP;
END $$;
CREATE FUNCTION public.spring() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.act(); RETURN NULL; END';
SQL
	return $node;
}

# Check that no call crashes or raises an internal error.  Each entry point has its name, its set-up, the role that
# connects, and the call.
sub try_entry_points
{
	my ($node, @entry_points) = @_;
	my $superuser = $node->safe_psql('postgres', 'SELECT current_user');

	for (@entry_points)
	{
		my ($name, $set_up, $role, $call) = @$_;
		my $offset = -s $node->logfile;
		my $script = '';

		$role = $superuser if $role eq 'postgres';
		$script .= <<"SQL" for 0 .. $groups - 1;
SET ROLE tenant;
$set_up;
RESET ROLE;
INSERT INTO armed VALUES ($groups, $_);
SELECT setval('calls', 1, false);
$call;
SELECT 'has acted' FROM calls WHERE is_called;
DELETE FROM armed;
SELECT 'XX000 ' || message FROM ruststream.failure WHERE sqlstate = 'XX000';
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP SCHEMA IF EXISTS shop CASCADE;
SQL
		my (undef, $output) = $node->psql('postgres', $script, on_error_stop => 0, extra_params => [ '-U', $role ]);
		my @problems = grep { /^XX000|terminated by signal/ } split /\n/,
		  "$output\n" . slurp_file($node->logfile, $offset);

		is(scalar(() = $output =~ /^has acted$/mg), $groups, "$name: the function runs, and the session survives");
		is(join("\n", @problems), '', "$name: no internal error");
	}
	return;
}

1;
