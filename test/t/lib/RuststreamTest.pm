# Functions that the TAP tests share: start servers with ruststream, and wait for conditions.
#
# The tests use an installed extension.  If it is not installed in the server's own directories,
# script/test writes the necessary settings to a file, and TEMP_CONFIG names that file.
# PostgreSQL's test modules append it to the configuration of every server.
package RuststreamTest;

use strict;
use warnings;

use Carp qw(croak);
use Exporter 'import';
use File::Basename qw(dirname);
use Cwd qw(abs_path);
use PostgreSQL::Test::Utils;
use RuststreamNode;
use Test::More;

our @EXPORT = qw(new_node source_dir wait_for wait_for_empty wait_until wait_until_empty work_until
  plain_script poll_until backends_of long_run build_handlers build_locale schedule_times stop_while_idle
  age_plain_score need_failpoints plant_traps base64_script editable_script plain_routines);

# Return the top directory of the source tree.
sub source_dir
{
	return abs_path(dirname(__FILE__) . '/../../..');
}

# Return the path of the plain SQL edition, which script/test or "make prove_installcheck" has built.
sub plain_script
{
	return ($ENV{RUSTSTREAM_BUILD} // source_dir()) . '/ruststream.sql';
}

# Return the path of the plain SQL edition's form for migration tools.
sub base64_script
{
	return plain_script() =~ s/\.sql$/-base64.sql/r;
}

# Return the text of the plain SQL edition without its checksum, so that a test can edit it.
sub editable_script
{
	return PostgreSQL::Test::Utils::slurp_file(plain_script()) =~ s/'[0-9a-f]{64}'/NULL/r;
}

# Return a line for each routine of the plain SQL edition in a database, with a checksum of the definition.
sub plain_routines
{
	my ($node, $database) = @_;

	return $node->safe_psql($database, <<'SQL');
SELECT oid::regprocedure::text, proowner::regrole, proacl, md5(concat(pg_get_functiondef(oid), obj_description(oid, 'pg_proc')))
FROM pg_proc WHERE pronamespace::regnamespace::text ~ '^ruststream' AND prokind <> 'a' ORDER BY 1
SQL
}

# Return the SQL that lets a minute pass for the scores of the plain edition.
sub age_plain_score
{
	my $times = join ', ',
	  map { "health.$_ = (health).$_ - interval '1 min'" } qw(reached_at failed_at completed_at resumed_at);

	return "UPDATE ruststream_internal.counter SET since = since - interval '1 min', $times;
		UPDATE ruststream_internal.memo SET value = value::numeric - 60 WHERE kind = 'resumed';";
}

# Return the SQL with which the owner of a database hides built-in functions, operators and views for later sessions.
# Each of these objects raises an error.
sub plant_traps
{
	my ($database) = @_;
	my $sql = q{CREATE FUNCTION trap() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE 'trapped'; END $$;};

	$sql .= "CREATE FUNCTION public.$_ RETURNS boolean RETURN trap();"
	  for qw[now() clock_timestamp() current_database() pg_reload_conf() pg_cancel_backend(int)
	  pg_terminate_backend(int)], 'pg_terminate_backend(int, int)', 'concat(jsonb)';
	for my $type (qw(name text int))
	{
		$sql .= "CREATE FUNCTION trap($type, $type) RETURNS boolean RETURN trap();";
		$sql .= "CREATE OPERATOR public.$_ (FUNCTION = trap, LEFTARG = $type, RIGHTARG = $type);" for qw(= <>);
	}
	return "$sql CREATE VIEW public.pg_stat_activity AS SELECT * FROM pg_catalog.pg_stat_activity WHERE trap();
		ALTER DATABASE $database SET search_path = public, pg_catalog;";
}

# Return true in "script/test long" and "script/test release".
sub long_run
{
	return !!$ENV{RUSTSTREAM_LONG};
}

# Give the servers that start later the locale de_DE, which writes money in another way.
sub build_locale
{
	$ENV{LOCPATH} = PostgreSQL::Test::Utils::tempdir();
	system_or_bail(qw(localedef -i de_DE -f ISO-8859-1), "$ENV{LOCPATH}/de_DE");
	return;
}

# Compile test/t/lib/handlers.c, and return the path of the library.
sub build_handlers
{
	my $library = PostgreSQL::Test::Utils::tempdir() . '/handlers.so';
	my $pg_config = $ENV{PG_CONFIG} // 'pg_config';

	chomp(my $include = `$pg_config --includedir-server`);
	system_or_bail($ENV{CC} // 'gcc',
		'-shared', '-fPIC', "-I$include", '-o', $library, source_dir() . '/test/t/lib/handlers.c');
	return $library;
}

# Start a server that preloads only the queue's library.  Options: with preload => 0, it preloads none, and with
# preload => 'views' both.  With extension => 0, the extension is not created in the database postgres.  With
# views => 1, the server preloads both libraries, and that database has both extensions.  conf contains lines for
# postgresql.conf.  With start => 0, the server is not started.  init contains arguments for
# PostgreSQL::Test::Cluster::init.  With keep_sessions => 0, each call of safe_psql has a new session.
sub new_node
{
	my ($name, %option) = @_;
	my $node = RuststreamNode->new($name);
	my $preload = $option{preload} // 1;
	my $libraries = $option{views} || $preload eq 'views' ? 'ruststream, ruststream_derive' : 'ruststream';

	$node->{keep_sessions} = $option{keep_sessions};

	# test/bin/initdb then copies a cluster that has the extension already.
	local $ENV{INITDB_EXTENSION} = ($option{extension} // 1) && ($option{start} // 1);
	$node->init(%{ $option{init} // {} });
	$node->append_conf('postgresql.conf', "shared_preload_libraries = '$libraries'\n") if $preload;
	$node->append_conf('postgresql.conf', <<'CONF');
max_worker_processes = 32
log_min_messages = info
shared_buffers = 32MB
CONF
	$node->append_conf('postgresql.conf', "$option{conf}\n") if defined $option{conf};
	return $node unless $option{start} // 1;
	$node->start;
	$node->safe_psql('postgres', 'CREATE EXTENSION IF NOT EXISTS ruststream')
	  if $option{extension} // 1;
	$node->safe_psql('postgres', 'CREATE EXTENSION ruststream_derive') if $option{views};
	return $node;
}

# Skip the whole file on an ordinary build, which lacks ruststream.failpoint and the other settings for tests.
sub need_failpoints
{
	my ($node) = @_;

	plan skip_all => 'this build has no failure points'
	  if !$node->safe_psql('postgres', "SELECT count(*) FROM pg_settings WHERE name = 'ruststream.failpoint'");
	return;
}

# Repeat a query until it returns the expected value, by default 't'.  This is one test.  If it
# fails, it shows the last value.
sub wait_for
{
	my ($node, $query, $what, $expected, $database) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	$expected //= 't';
	$database //= 'postgres';
	return ok(poll_until($node, $query, $expected, $database), $what);
}

# Like wait_for, but for the setup of a test.  This is no test.  Die if the value does not come.
sub wait_until
{
	my ($node, $query, $expected, $database) = @_;

	poll_until($node, $query, $expected, $database) or croak 'the setup has failed';
	return;
}

# Like wait_for, but only return whether the value came.
sub poll_until
{
	my ($node, $query, $expected, $database) = @_;

	return $node->poll_query_until($database // 'postgres', $query, $expected);
}

# Return a statement that calls ruststream.work until a condition is true.  On a slow machine, one
# CALL may do only one claim or run per subscription.
sub work_until
{
	my ($condition) = @_;

	return "DO \$\$ BEGIN WHILE ($condition) IS NOT TRUE LOOP CALL ruststream.work('0 s'); END LOOP; END \$\$";
}

# Send SIGSTOP to a process while it is idle, so that it holds no locks.  Return true on success.
sub stop_while_idle
{
	my ($node, $pid) = @_;
	# Check the wait event too, because the state stays 'idle' while a process works in shared memory.
	my $is_idle = "SELECT state = 'idle' AND wait_event_type = 'Extension' FROM pg_stat_activity WHERE pid = $pid";

	for (1 .. 100)
	{
		kill 'STOP', $pid;
		return 1 if $node->safe_psql('postgres', $is_idle) eq 't';
		kill 'CONT', $pid;
		poll_until($node, $is_idle) or last;
	}
	return 0;
}

# Return a query that is true if a table has no rows except ended tasks.  The outer processed_at stands in for a table
# without that column.
sub is_empty_query
{
	my ($table) = @_;

	return "SELECT NOT EXISTS (SELECT FROM (SELECT * FROM $table) AS t WHERE processed_at IS NULL)
		FROM (SELECT NULL) AS absent (processed_at)";
}

# Wait until a table is empty, except for ended tasks.  This is one test.
sub wait_for_empty
{
	my ($node, $table, $what, $database) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return wait_for($node, is_empty_query($table), $what, 't', $database);
}

# Like wait_for_empty, but for the setup of a test.
sub wait_until_empty
{
	my ($node, $table, $database) = @_;

	return wait_until($node, is_empty_query($table), 't', $database);
}

# Return the pids of our processes of one kind, such as "ruststream worker".
sub backends_of
{
	my ($node, $kind) = @_;

	return split /\n/,
	  $node->safe_psql('postgres', "SELECT pid FROM pg_stat_activity WHERE backend_type = '$kind' ORDER BY pid");
}

# Return SQL that prints the times of all schedules in the golden file of the core, and the expected
# output.  The core's own test uses its own time zones, but all implementations must return the same
# times.
sub schedule_times
{
	my @cases = map { [/^(.*?) \| (\S+) \| (.*?) \| (.*)$/] }
	  split /\n/, slurp_file(source_dir() . '/test/core/expected/schedule.txt');
	my $query = join ' UNION ALL ', map {
		my ($schedule, $zone, $after) = @$_;
		($zone, $after) = ('UTC', '2026-01-01T00:00:00Z') if $zone eq 'refused';
		"SELECT pg_temp.times(\$s\$$schedule\$s\$, '$zone', '$after')"
	} @cases;

	return (<<'SQL' . $query, join "\n", map { $_->[3] } @cases);
CREATE FUNCTION pg_temp.times(schedule text, time_zone text, after timestamptz) RETURNS text LANGUAGE plpgsql AS $$
DECLARE
	result text[];
	detail text;
BEGIN
	FOR i IN 1..4 LOOP
		after := ruststream_internal.next_time(schedule, time_zone, after);
		schedule := E'\r\n' || schedule || E' \r\n'; -- white space must not change the following times
		result := result || to_char(after AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"');
	END LOOP;
	RETURN array_to_string(result, ', ');
EXCEPTION WHEN invalid_parameter_value THEN
	GET STACKED DIAGNOSTICS detail = PG_EXCEPTION_DETAIL;
	RETURN detail;
END $$;
SQL
}

1;
