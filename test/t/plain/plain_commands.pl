# Scheduled commands in the plain SQL edition, and their way through an upgrade, dumps and the move to the extension.
# sql/commands.sql has the behaviour that both editions share.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('commands', extension => 0, conf => 'log_statement = none');
$node->safe_psql(
	'postgres', q{CREATE ROLE other; CREATE ROLE app LOGIN IN ROLE other; CREATE ROLE monitor IN ROLE pg_monitor;
	ALTER ROLE app SET client_min_messages = error; ALTER DATABASE postgres OWNER TO app});
my $session = $node->open_session('postgres', 'app');

ask_uses(\$session);

# Return the error of a statement.
sub error_of
{
	my ($statement) = @_;
	return eval { ask($statement); 1 } ? '' : $@;
}

# Give the schedule "job" a command, and no workers.
sub define
{
	my ($command, @options) = @_;
	my $arguments = join ', ', "command => \$text\$$command\$text\$", @options;

	ask(qq{SELECT ruststream.schedule('job', '\@yearly', $arguments),
		ruststream.alter_subscription('job', workers => 0)});
	return;
}

# Run the schedule once.  Return the result and the lines that the command has logged.
sub run_job
{
	ask(q{DELETE FROM log; SELECT ruststream.run_now('job')});
	ask(q{CALL ruststream.drain('job')});
	return ask(q{SELECT result, (SELECT string_agg(line, ',') FROM log) FROM ruststream.schedules});
}

sub last_failure { return ask('SELECT sqlstate, hint FROM ruststream.failure ORDER BY at DESC LIMIT 1'); }

# Restore a dump into a new database, and continue there.
sub continue_in_copy
{
	my ($from, $to) = @_;
	my $dump = PostgreSQL::Test::Utils::tempdir() . '/dump';

	$node->safe_psql('postgres', "CREATE DATABASE $to OWNER app");
	system_or_bail('pg_dump', '--no-sync', '-Fc', '-f', $dump, $node->connstr($from));
	system_or_bail('pg_restore', '-d', $node->connstr($to), $dump);
	$session = $node->open_session($to, 'app');
	ask('SELECT ruststream.resume()');
	return;
}

$session->do(slurp_file(plain_script()));
ask('CREATE TABLE log (line text PRIMARY KEY)');
my $insert = q{INSERT INTO log VALUES (current_user || ' was here')};
my $success = 'succeeded|app was here';

# ------------------------------------------------------------------- failures

like(
	error_of(q{SELECT ruststream.schedule('job', '@daily', command => 'SELECT 1', transactional => false)}),
	qr/needs the extension/,
	'a command must be transactional');
for my $command ('VACUUM log', 'REINDEX TABLE CONCURRENTLY log', 'DO $$ BEGIN COMMIT; END $$')
{
	define($command, 'max_attempts => 1');
	is(run_job(), 'failed|', "$command fails in its run");
	like(last_failure(), qr/^(25001|2D000)\|Use the extension/, '.. with a hint');
}
define("BEGIN; $insert; COMMIT");
is(run_job(), 'failed|', 'a command with BEGIN fails in its run');
like(last_failure(), qr/^0A000\|Remove BEGIN/, '.. with a hint');
like(
	error_of(q{SELECT ruststream.alter_subscription('job', transactional => false)}),
	qr/needs the extension/,
	'a command must stay transactional');

define("$insert; SELECT pg_sleep(0.01)", q{timeout => '1 ms'}, 'max_attempts => 1');
is(run_job(), 'failed|', 'a command that exceeds its timeout is undone');
like(last_failure(), qr/^57014/, '.. and counts as cancelled');

# ------------------------------------------------------------------- settings

# With the source "session", a setting would no longer follow the configuration file.
my $settings = q{SELECT current_user, name, setting, source = 'session' AND name <> 'search_path'
	FROM pg_settings WHERE name NOT LIKE 'transaction%'};
ask(q{SET work_mem = '5MB'});
my @before = split /\n/, ask($settings);
for my $change (
	q{SET work_mem = '7MB'; SET lock_timeout = '1 h'; SET DateStyle = German; SET search_path = ''},
	q{SET TimeZone = 'Asia/Tokyo'},
	q{SET LOCAL TimeZone = 'Europe/Berlin'; SET LOCAL enable_seqscan = off},
	q{SET default_transaction_read_only = on; SET ROLE other},
	q{SET temp_buffers = '9MB'; CREATE TEMP TABLE scratch AS SELECT 1},
	'RESET ALL')
{
	define("$insert; $change", q{time_zone => 'Asia/Tokyo'}, 'max_attempts => 1');
	is(run_job(), $success, "a command can run $change");
	is_deeply([ split /\n/, ask($settings) ], \@before, '.. and the session keeps its role and settings');
}

# ------------------------------------------------- upgrades, dumps and the move

define($insert);
is(ask(q{SELECT count(*) FROM pg_proc WHERE prosrc LIKE '% was here%'}), 0, 'no function reveals the command');
$session->do(slurp_file(plain_script()));
is(run_job(), $success, 'a command survives an upgrade');

continue_in_copy('postgres', 'moved');
is(run_job(), $success, '.. and a dump');

my $definitions = ask('SELECT ruststream.definitions()');
$session->do('SET client_min_messages = warning; DROP SCHEMA ruststream, ruststream_internal CASCADE');
$node->safe_psql('moved',
	'CREATE EXTENSION ruststream; GRANT EXECUTE ON FUNCTION ruststream_internal.run_command() TO app');
$session = $node->open_session('moved', 'app');
$session->do($definitions);
is(run_job(), $success, '.. and the move to the extension');
is(ask('SELECT ruststream.definitions()'), $definitions, '.. with the same definition');

continue_in_copy('moved', 'restored');
is(run_job(), $success, '.. and a dump of the extension');
is($node->safe_psql('restored', 'SET ROLE monitor; SELECT name, command FROM ruststream.schedules'),
	'job|', 'a monitoring role does not see the command');

done_testing();
