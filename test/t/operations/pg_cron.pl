# Move the jobs of a real pg_cron with examples/move-from-pg-cron.sql, and run them, in both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('pg_cron', extension => 0, conf => "shared_preload_libraries = 'pg_cron, ruststream'");
$node->safe_psql('postgres', <<'SQL');
CREATE EXTENSION pg_cron;
CREATE ROLE app LOGIN;
CREATE ROLE other LOGIN;
CREATE DATABASE shop OWNER app;
CREATE DATABASE plain OWNER app;
SQL
$node->safe_psql('shop', 'CREATE EXTENSION ruststream');
$node->open_session('plain', 'app')->do(slurp_file(plain_script()));
my $cron = $node->open_session('postgres');
my $recipe = slurp_file(source_dir() . '/examples/move-from-pg-cron.sql');

# No job becomes due during the test.
my $times = '0 3 1 ' . (((gmtime)[4] + 6) % 12 + 1) . ' *';

sql_connects_to($node, role => 'app');

sub add_job
{
	my ($database, $user, $name, $command, $schedule) = @_;

	$cron->do(
		'SELECT cron.schedule_in_database(?, ?, ?, ?, ?)',
		undef, $name, $schedule // $times,
		$command, $database, $user);
	return;
}

# Run the recipe with some options of psql, and return the section of one database and user.
sub section
{
	my ($database, $user, @options) = @_;

	$node->psql('postgres', $recipe, stdout => \my $output, extra_params => \@options, on_error_die => 1);
	return join '', grep { /\A-- In database '$database', as user '$user':/ } split /^(?=-- In database)/m, $output;
}

# Run a section as if it were pasted into psql, which continues after errors.  Return the errors.
sub paste
{
	my ($database, $user, $section) = @_;

	return ($node->psql($database, $section, on_error_stop => 0, extra_params => [ '-U', $user ]))[2];
}

sub staying { return join ' ', sort $_[0] =~ /^-- Job \d+ \('(.*)'\) stays/mg; }

my %jobs = (
	delete => 'DELETE FROM session',
	insert => q{INSERT INTO effect VALUES ('insert')},
	select => 'SELECT f()',
	analyze => 'ANALYZE analyzed',
	refresh => 'REFRESH MATERIALIZED VIEW CONCURRENTLY total',
	vacuum => "/* first; /* nested */ */ VACUUM vacuumed; -- it's nightly",
	reindex => 'REINDEX INDEX CONCURRENTLY indexed_pkey',
	call => q{CALL commits(';')},
	do => q{DO $$ BEGIN INSERT INTO effect VALUES ('do'); END $$},
	set => q{SET work_mem = '7MB'; INSERT INTO effect VALUES (current_setting('work_mem'))});

for my $database (qw(plain shop))
{
	my $is_plain = $database eq 'plain';
	my @moved = grep { !$is_plain || !/call|reindex|vacuum/ } sort keys %jobs;

	sql(<<'SQL', database => $database);
CREATE TABLE effect (word text, role name DEFAULT current_user);
CREATE TABLE session AS SELECT 1 AS id;
CREATE TABLE analyzed (id int);
CREATE TABLE vacuumed AS SELECT 1 AS id;
CREATE TABLE indexed (id int PRIMARY KEY);
CREATE TABLE old_index AS SELECT 'indexed_pkey'::regclass::oid AS id;
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM analyzed;
CREATE UNIQUE INDEX ON total (count);
INSERT INTO analyzed VALUES (1);
CREATE FUNCTION f() RETURNS int LANGUAGE sql AS $$ INSERT INTO effect VALUES ('select') RETURNING 1 $$;
CREATE PROCEDURE commits(text) LANGUAGE plpgsql AS $$ BEGIN INSERT INTO effect VALUES ('call'); COMMIT; END $$;
SQL
	add_job($database, 'app', $_, $jobs{$_}) for sort keys %jobs;
	add_job($database, 'app', 'boot', 'SELECT 1', '@reboot');
	add_job($database, 'app', 'never', 'SELECT 1', '0 0 31 2 *');
	add_job($database, 'app', 'block', 'BEGIN; SELECT 1; COMMIT');
	add_job($database, 'app', 'work', q{CALL ruststream.work('59 s')});

	my $section = section($database, 'app', $is_plain ? '--set=plain=on' : ());
	my $staying = $is_plain ? 'block boot call never reindex vacuum work' : 'block boot never work';
	is(staying($section), $staying, "$database: the recipe names the jobs that stay");
	is(paste($database, 'app', $section), '', "$database: the user moves the others");
	is( sql(q{SELECT DISTINCT owner, max_attempts FROM ruststream.subscriptions WHERE kind = 'schedule'},
			database => $database),
		'app|1',
		"$database: they keep their role and their single attempt");

	sql('SELECT ruststream.run_now(name) FROM ruststream.schedules', database => $database);
	sql($is_plain ? "CALL ruststream.drain('$_')" : "CALL ruststream.wait_for('$_')", database => $database) for @moved;
	is( sql('SELECT name, result, error FROM ruststream.schedule_runs ORDER BY name', database => $database),
		join("\n", map { "$_|succeeded|" } @moved),
		"$database: each moved job runs");
	is( sql(<<'SQL', database => $database),
SELECT (SELECT string_agg(word, ' ' ORDER BY word) FROM effect WHERE role = 'app'),
	(SELECT count(*) FROM session), (TABLE total),
	(SELECT count(*) FROM pg_class WHERE relname IN ('analyzed', 'vacuumed') AND reltuples = 1),
	(TABLE old_index) <> 'indexed_pkey'::regclass
SQL
		$is_plain ? '7MB do insert select|0|1|1|f' : '7MB call do insert select|0|1|2|t',
		"$database: each run has its effect");

	$cron->do($section =~ /^-- (SELECT cron\.unschedule.*)$/m);
	is($node->safe_psql('postgres', q{SELECT string_agg(jobname, ' ' ORDER BY jobname) FROM cron.job}),
		$staying, "$database: the last statement removes only the moved jobs");
	$cron->do('DELETE FROM cron.job');
}

# These jobs are inserted directly, because each version of pg_cron accepts only some of them.
sub insert_job
{
	my ($name, $schedule, $command) = @_;

	$cron->do(
		q{INSERT INTO cron.job (jobname, schedule, command, database, username, active, nodeport)
		VALUES (?, ?, ?, 'odd', 'app', false, ?)}, undef, $name, $schedule, $command // 'SELECT 1', $node->port);
	return;
}

my %converted = (
	'0 3 * * * *' => '0 3 * * *',
	'0 3 * * 1 # nightly' => '0 3 * * 1',
	"# first\n0 4 * * *\r\n" => '0 4 * * *',
	'0 3 * * MON#2' => '0 3 * * MON',
	'1-5-7 *x * * *' => '1-5 * * * *',
	'*/90 */36 */45 */18 *' => '*/60 */24 */31 */12 *',
	'0 0 */100,1-7 * mon' => '0 0 */31,1-7 * mon',
	'@daily at night' => '@daily',
	'+05Seconds' => '5 seconds',
	map { $_ => $_ } '0 0 $ 2 *', '0 0 31 2 mon', '0 0 29-31 feb *', '30 seconds', '*/15 9-17 * jan-jun/2 sun-fri');
my @odd_times = ('0 22-2 * * *', '0 3 * * fri-sun', '0 0 30,31 2 *', '0 0 31 apr,jun */2', '5/10 * * * *', '0 3 * *');
my @odd_commands = ('SELEC 1', 'SELECT $1', 'VACUUM a; VACUUM b', 'SELECT 1; RELEASE s', 'SELECT 1; REINDEX SCHEMA s');

$cron->do('CREATE DATABASE odd OWNER app');
$node->safe_psql('odd', 'CREATE EXTENSION ruststream');
insert_job($converted{$_}, $_) for keys %converted;
insert_job($_, $_) for @odd_times;
insert_job($_, $times, $_) for @odd_commands;
insert_job('*', '1 1 1 1 1');
my $odd = section('odd', 'app');
is(staying($odd), join(' ', sort @odd_times, @odd_commands), 'the recipe names the jobs that it cannot convert');
is( join(', ', sort $odd =~ /^-- Job \d+ \('(.*)'\) gets the schedule/mg),
	join(', ', sort map { $converted{$_} } grep { $converted{$_} ne $_ } keys %converted),
	'.. and those that it converts');
is(paste('odd', 'app', $odd), '', '.. and none of them keeps the others from moving');
is( sql('SELECT schedule FROM ruststream.schedules ORDER BY schedule COLLATE "C"', database => 'odd'),
	join("\n", sort '1 1 1 1 1', values %converted),
	'.. with the times that they have in pg_cron');
$cron->do('DELETE FROM cron.job');

insert_job('night', '30 2 * * *');
insert_job('noon', '0 12 1 * mon');
is(staying(section('odd', 'app', '--set=time_zone=UTC+2')), 'night noon', 'jobs stay if their zone has no name');
is_deeply([ section('odd', 'app', '--set=time_zone=Europe/Berlin') =~ /\('(\w+)'\) will run once/g ],
	['night'], 'the recipe names a job whose time a shift of the clocks can skip');
unlike(section('odd', 'app', '--set=time_zone=Asia/Tokyo'), qr/will run once/, '.. unless its zone has no shifts');
{
	local $ENV{PGOPTIONS} = '-c cron.match_dom_and_dow=on';
	is(staying(section('odd', 'app')), 'noon', 'a job stays if pg_cron requires both of its days');
}
$cron->do('DELETE FROM cron.job');

# Return the timeouts in a section, and the jobs about which it warns.
sub limits
{
	my ($section) = @_;

	return join ' ', $section =~ /schedule\('(\w+)'.* timeout => '(.*?)'/g, 'warns:',
	  $section =~ /^-- WARNING: Job \d+ \('(\w+)'\)/mg;
}

add_job('shop', 'app', 'single', q{SELECT pg_sleep(1000), ';';});
add_job('shop', 'app', 'several', 'SELECT 1; SELECT 2');
add_job('shop', 'app', 'own', q{SET statement_timeout = '1 h'; SELECT 1});
is(limits(section('shop', 'app')), 'warns: own', 'without a statement_timeout, a job gets no timeout');
{
	local $ENV{PGOPTIONS} = '-c statement_timeout=1h';
	is(limits(section('shop', 'app')), 'warns: single several own', 'the recipe warns if it cannot know the limit');
}
$cron->do(q{ALTER SYSTEM SET statement_timeout = '1 h'});
$node->reload;
$node->poll_query_until('postgres', 'SHOW statement_timeout', '1h') or die 'the server has not reloaded';
is( limits(section('shop', 'app')),
	'single 3600000 ms warns: several own',
	"a single statement keeps the server's limit");

# Each of these settings overrides the earlier ones.
for my $case (
	[ 'ROLE ALL', '1d', 'single 86400000 ms warns: several own' ],
	[ 'DATABASE shop', '0.5 h', 'single 1800000 ms warns: several own' ],
	[ 'ROLE app', '0', 'warns: own' ],
	[ 'ROLE app IN DATABASE shop', '600000', 'single 600000 ms warns: several own' ])
{
	my ($object, $value, $expected) = @$case;

	$cron->do("ALTER $object SET statement_timeout = '$value'");
	is(limits(section('shop', 'app')), $expected, "the recipe follows ALTER $object");
}

$cron->do(q{ALTER ROLE app IN DATABASE shop SET statement_timeout = 100});
my $limited = section('shop', 'app');
$cron->do('ALTER ROLE app IN DATABASE shop RESET ALL; DELETE FROM cron.job');
$cron->do('ALTER DATABASE shop SET statement_timeout = 0');
my @warned = paste('shop', 'app', $limited) =~ /WARNING:  job "(\w+)" gets no time limit/g;
is("@warned", 'several own', 'the section also warns when it runs');
sql(q{SELECT ruststream.run_now('single')}, database => 'shop');
ok($node->poll_query_until('shop', q{SELECT error ~ 'timeout' FROM ruststream.schedule_runs WHERE name = 'single'}),
	'the limit stops the moved job');

# Another user's jobs try to leave their quotes, and to forge a section.
my $name = q{it's $$ $jobs$ \\ */ :USER %s};
my $text = "SELECT \$x\$'); \\echo\r\n-- In database 'shop', as user 'app':\nSELECT 1/0;\e\t\$x\$";
add_job('shop', 'other', $name, $text);
add_job('shop', 'other', "a\nSELECT 1/0;", 'SELECT 1', '@reboot');
add_job('shop', 'other', 'atomic', 'CALL p(); SELECT 1');
add_job('shop', $_, 'shared', 'SELECT 1') for qw(app other);
$cron->do(q{UPDATE cron.job SET active = false WHERE jobname = 'atomic'});

my $section = section('shop', 'other', '--set=time_zone=Asia/Tokyo');
like(
	paste('shop', $node->safe_psql('postgres', 'SELECT current_user'), $section),
	qr/another database or user/,
	'a superuser cannot take over the jobs by mistake');
$node->psql('shop', $section, on_error_stop => 0, extra_params => ['--set=ON_ERROR_ROLLBACK=on']);
is($node->safe_psql('shop', q{SELECT count(*) FROM ruststream.schedules WHERE name = 'atomic'}),
	0, '.. even if the client continues the transaction after an error');
like(paste('shop', 'other', $section), qr/may not execute/, 'a user that does not own the database needs the grant');
$node->safe_psql('shop', $section =~ /^-- (GRANT .*)$/m);
is(paste('shop', 'other', $section), '', 'hostile names and texts stay in their quotes');
is(paste('shop', 'app', section('shop', 'app')), '', 'two users can move jobs of the same name');
like(paste('shop', 'other', $section), qr/already has the name/, 'no existing schedule is replaced');
unlike($section, qr/transactional/, 'several statements still share a transaction');

my $other = $node->open_session('shop', 'other');
is_deeply(
	$other->selectall_arrayref(
		q{SELECT command, time_zone, (next_time IS NULL)::text FROM ruststream.schedules
		WHERE name IN ('atomic', ?) ORDER BY name}, undef, $name),
	[ [ 'CALL p(); SELECT 1', 'Asia/Tokyo', 'true' ], [ $text, 'Asia/Tokyo', 'false' ] ],
	'jobs keep their text and time zone, and an inactive job is paused');

# The owner of a database sets traps for the jobs of a superuser.
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');
for my $database (qw(shop plain))
{
	sql(plant_traps($database) . 'CREATE SCHEMA cron; CREATE VIEW cron.job AS SELECT trap()', database => $database);
	add_job($database, $superuser, "strong $database", 'SELECT 1');
}
like(paste('shop', $superuser, $recipe), qr/does not have pg_cron/, "the recipe refuses another role's cron.job");
is(paste('shop', $superuser, section('shop', $superuser)), '', 'a section calls no planted function or operator');
like(
	paste('plain', $superuser, section('plain', $superuser, '--set=plain=on')),
	qr/belongs to a role that lacks/,
	"a section does not call a weaker role's plain SQL edition");

# The planner evaluates an immutable function even if the statement has a false condition.
sql(<<'SQL', database => 'plain');
DROP SCHEMA ruststream, ruststream_internal CASCADE;
CREATE SCHEMA ruststream;
CREATE FUNCTION ruststream.schedule(text, text, max_attempts int, timeout text, command text)
	RETURNS boolean IMMUTABLE RETURN trap();
SQL
my (undef, undef, $errors) = $node->psql(
	'plain', section('plain', $superuser, '--set=plain=on'),
	on_error_stop => 0,
	extra_params => ['--set=ON_ERROR_ROLLBACK=on']);
unlike($errors, qr/trapped/, '.. even if the client continues the transaction after an error');

$cron->do(qq{ALTER ROLE other RENAME TO "a\\""\nb"});
$cron->do(q{UPDATE cron.job SET username = ? WHERE username = 'other'}, undef, qq{a\\"\nb});
my ($grant) = $node->safe_psql('postgres', $recipe) =~ /^-- (GRANT .* TO U&.*)$/m;
is($node->psql('shop', $grant // 'missing'), 0, "a user's name cannot leave the comment with the grant");
$_->disconnect for $cron, $other;

done_testing();
