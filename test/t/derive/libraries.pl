# The library ruststream_derive: a server that does not preload it, one that lacks it, and one with another build of it.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('libraries', keep_sessions => 0, conf => "client_min_messages = warning\nlog_statement = none");
my $directory = PostgreSQL::Test::Utils::tempdir();
my $database = 'postgres';

sub admin { return $node->safe_psql($database, $_[0]); }
sub app { return $node->safe_psql($database, $_[0], extra_params => [qw(-U app)]); }
sub messages { return ($node->psql($database, "\\set VERBOSITY verbose\n$_[0]"))[2]; }

# Return the path of a library if a session has it after these statements.
sub loaded
{
	my ($name, $statements) = @_;

	return (admin("$statements; SELECT pg_read_file('/proc/self/maps', 0, 1000000)") =~ m{(/\S+/$name\.so)$}m)[0];
}

sub restart_with
{
	$node->append_conf('postgresql.conf', "shared_preload_libraries = '$_[0]'");
	$node->restart;
	return;
}

# Use the queue's calls, also those that ask the views, and let a worker deliver a task.
sub queue_works
{
	is(app(<<'SQL'), 'ok', "$_[0]: the queue works");
SELECT ruststream.create_queue('jobs') \g /dev/null
SELECT ruststream.subscribe('jobs', 'jobs', 'handle') \g /dev/null
SELECT ruststream.pause('jobs'), ruststream.publish('jobs', '1'), ruststream.resume('jobs') \g /dev/null
CALL ruststream.wait_for('jobs');
SELECT state FROM ruststream.status WHERE subscription = 'jobs';
SELECT ruststream.definitions(), ruststream.unsubscribe('jobs') LIMIT 1 \g /dev/null
DROP TABLE jobs;
SQL
	return;
}

sub views_are_broken
{
	my ($name, $hint) = @_;

	like(
		app(q{SELECT state, explanation FROM ruststream.status}),
		qr/\Abroken\|.*$hint.*(?:\nbroken\|.*$hint.*)+\z/,
		"$name: status shows the remedy");
	like(messages($_), qr/ERROR:  (?:55000|.{5}: could not load library)/, "$name: $_ fails")
	  for 'CALL ruststream.wait_for()', q{CALL ruststream.wait_for('see')}, q{SELECT ruststream.run_pending('see')},
	  q{CALL ruststream.drain('see')};
	return;
}

sub views_are_right
{
	is(app(<<'SQL'), 't|t', "$_[0]: derive and on_change have missed nothing");
INSERT INTO sale DEFAULT VALUES;
CALL ruststream.wait_for();
SELECT count(*) = (SELECT sum(sales) FROM total), every(id IN (TABLE seen)) FROM sale;
SQL
	return;
}

# Return the number of rows that the partial aggregate has after an attempt to delete them.
sub attack_partial
{
	return admin(<<'SQL');
REFRESH MATERIALIZED VIEW CONCURRENTLY bait;
SELECT format('SELECT count(*) FROM %s', name) FROM partial \gexec
SQL
}

admin('CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app');
app(<<'SQL');
CREATE TABLE sale (id serial PRIMARY KEY, store int NOT NULL DEFAULT 1);
CREATE TABLE seen (id int);
CREATE MATERIALIZED VIEW total AS SELECT store, count(*) AS sales FROM sale GROUP BY store;
CREATE FUNCTION see(id int) RETURNS void LANGUAGE sql AS
	'SELECT pg_sleep(1000) FROM public.sale WHERE store = 0; INSERT INTO public.seen VALUES (id)';
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
SQL

# While REFRESH .. CONCURRENTLY writes an index, PostgreSQL lets its function write any materialized view.
admin(<<'SQL');
CREATE VIEW partial AS
	SELECT format('%I.%I', schemaname, matviewname) AS name FROM pg_matviews WHERE matviewname ~ '^partial';
GRANT SELECT ON partial TO PUBLIC;
CREATE FUNCTION wipe() RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE 'DELETE FROM ' || (TABLE public.partial);
	RETURN true;
EXCEPTION WHEN OTHERS THEN
	RETURN false;
END $$;
CREATE FUNCTION trap(timestamptz) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.wipe(); END';
CREATE MATERIALIZED VIEW bait AS SELECT clock_timestamp() AS at;
CREATE UNIQUE INDEX ON bait (at);
CREATE INDEX ON bait (trap(at));
SQL
my @definitions = (q{SELECT ruststream.derive('total', deltas => true)}, q{SELECT ruststream.on_change('sale', 'see')});

# ------------------------------------------------------------- the queue alone

queue_works('alone');
ok(loaded('ruststream', 'SELECT'), "a session has the queue's library");
ok( !loaded(
		'ruststream_derive',
		q{SELECT ruststream.subscribe('idle', ruststream.create_queue('other'), NULL); CALL ruststream.wait_for('idle'); SELECT ruststream.unsubscribe('idle')}
	),
	'the queue does not load the second one');

admin('CREATE EXTENSION ruststream_derive');
my $line = q{shared_preload_libraries = 'ruststream, ruststream_derive'};
like(messages("SET ROLE app; $_"), qr/ERROR:  55000: .*HINT: .*$line/s, "$_ names the line for postgresql.conf")
  for @definitions;

# The order of the libraries does not matter.
restart_with('ruststream_derive, ruststream');
app($_) for @definitions;
views_are_right('preloaded');
is(attack_partial(), 1, 'preloaded: each session guards the partial aggregate');
my $library = loaded('ruststream_derive', 'SELECT');

# The queue must stop its workers before the second library waits for their locks.
app('INSERT INTO sale (store) VALUES (0)');
wait_until($node, q{SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'});
is(messages(q{BEGIN; SET lock_timeout = '30s'; DROP EXTENSION ruststream CASCADE; ROLLBACK}),
	'', 'DROP EXTENSION does not wait for a run');
app('UPDATE sale SET store = 1 WHERE store = 0');

restart_with('');
is( app('SELECT DISTINCT explanation FROM ruststream.status'),
	'add ruststream and ruststream_derive to shared_preload_libraries',
	'without any preloading, the remedy names both libraries');
like(messages(<<'SQL'), qr/HINT:  Add it and ruststream_derive there/, 'so does the warning of a definition');
BEGIN;
SET ROLE app;
CREATE MATERIALIZED VIEW stored AS TABLE sale;
SELECT ruststream.derive('stored');
ROLLBACK;
SQL
app(<<'SQL');
SELECT ruststream.create_queue('jobs');
SELECT ruststream.subscribe('jobs', 'jobs', 'handle'), ruststream.publish('jobs', '1');
SQL
like(
	admin(q{SELECT remedy FROM ruststream.why('jobs')}),
	qr/= 'ruststream', 'ruststream_derive'$/,
	'and the remedy for a task, which would otherwise break the views');
app(q{SELECT ruststream.unsubscribe('jobs'); DROP TABLE jobs});

# ------------------------------------------------- only the queue is preloaded

restart_with('ruststream');
app('INSERT INTO sale SELECT FROM generate_series(1, 3)');
queue_works('not preloaded');
views_are_broken('not preloaded', $line);
is(attack_partial(), 0, 'not preloaded: a session can change the partial aggregate');
my $requests = q{SELECT count(*), min(origin_xid) FROM ruststream_internal.change WHERE kind = 'refresh'};
my $first_request = admin($requests);
admin('REFRESH MATERIALIZED VIEW bait') for 1 .. 2;
is(admin($requests), $first_request, 'further calls of REFRESH do not grow the log');
is(messages(<<'SQL'), '', "REFRESH works without the queue's library too");
BEGIN;
UPDATE pg_proc SET probin = 'missing' WHERE probin ~ 'ruststream';
REFRESH MATERIALIZED VIEW bait;
ROLLBACK;
SQL
is(messages('ALTER TABLE sale ADD note text'), '', 'a migration of the source works');
like(
	messages(
		q{INSERT INTO sale DEFAULT VALUES; SET ROLE pg_read_all_data;
		SELECT 'TABLE ' || name FROM partial \gexec}),
	qr/ERROR:  42501: permission denied for materialized view/,
	'a session that loads the library later gets its guards');

admin('CREATE DATABASE copy');
system_or_bail('pg_dump', '-Fc', '-f', "$directory/dump", $node->connstr('postgres'));
command_checks_all(
	[ 'pg_restore', '-d', $node->connstr('copy'), "$directory/dump" ],
	0, [],
	[qr/\A(?!.*not restored)/s],
	'a dump and its restore work');
$node->safe_psql('copy', 'INSERT INTO sale DEFAULT VALUES');

restart_with('ruststream, ruststream_derive');
views_are_right('preloaded again');
$database = 'copy';
app('SELECT ruststream.resume()');
views_are_right('restored');
$database = 'postgres';

# Its workers would load the installed library in addition to the copies below.
admin('DROP DATABASE copy WITH (FORCE)');

# --------------------------------------------- another build, or none at all

app(<<'SQL');
CREATE TABLE letter (id bigint PRIMARY KEY);
CREATE VIEW wanted AS TABLE letter;
CREATE TABLE outbox (id bigint PRIMARY KEY, processed_at timestamptz);
SELECT ruststream.derive('outbox', 'wanted');
SQL

# Let the server and the extension's functions find only a copy of the library.
my $search_path = admin('SHOW dynamic_library_path');
my $copy = "$directory/ruststream_derive.so";
$node->append_conf('postgresql.conf', "dynamic_library_path = '$directory:$search_path'");
admin("UPDATE pg_proc SET probin = '$copy' WHERE probin ~ 'ruststream_derive'");

sub install_copy
{
	$node->stop;
	unlink $copy;
	append_to_file($copy, $_[0]);
	$node->append_conf('postgresql.conf', "shared_preload_libraries = '$_[1]'");
	$node->start;
	return;
}

# This build has another checksum, and needs a function that the queue's library lacks.
my $original = slurp_file($library);
my $other = $original =~ s/\0[\d.]+\+\K\d(?=\d*\0)/x/gr =~ s/rs_catalog_execute\0/rs_catalog_unknown\0/gr;

for (
	[ 'another build', $other, 'ruststream, ruststream_derive' ],
	[ 'another build, not preloaded', $other, 'ruststream' ],
	[ 'no usable file', 'text', 'ruststream' ])
{
	my ($name, @installation) = @$_;

	install_copy(@installation);
	queue_works($name);
	views_are_broken($name, 'Install both libraries from the same build');
	like(messages('INSERT INTO sale DEFAULT VALUES'), qr/ERROR/, "$name: a write to a source fails");
	like(
		messages(
			q{SELECT ruststream.attach_queue('outbox', 'id', processed_at_column => 'processed_at', retention => '1 day')}
		),
		qr/ERROR:  22023: derived table \S+ cannot have a retention/,
		"$name: a target is still protected from pruning");

	my @warnings = messages('BEGIN; SET ROLE app; CREATE VIEW unrelated AS SELECT 1; ROLLBACK') =~ /WARNING: (.*)/g;
	like(join("\n", @warnings), qr/\A.*library.*ruststream_derive.*\z/, "$name: CREATE VIEW warns once");
}

install_copy($other, 'ruststream, ruststream_derive');
like(messages($_), qr/ERROR:  55000: .*HINT:  Install both libraries/s, "$_ says what to install")
  for @definitions, 'TRUNCATE sale';
is(attack_partial(), 0, 'another build: a session can change the partial aggregate');

install_copy($original, 'ruststream, ruststream_derive');
views_are_right('the same build again');

# ---------------------------------------------------- removing the subscriptions

restart_with('ruststream');
app(q{SELECT ruststream.unsubscribe('total'), ruststream.unsubscribe('see'), ruststream.unsubscribe('outbox')});
is(admin('SELECT count(*) FROM partial'), 0, 'unsubscribe needs no preloading');
wait_for($node, q{SELECT count(*) = 0 FROM pg_trigger WHERE tgrelid = 'sale'::regclass}, 'it drops the triggers');

install_copy('text', 'ruststream');
queue_works('only the extension is left');
is(messages('INSERT INTO sale DEFAULT VALUES; DROP EXTENSION ruststream_derive'), '', 'it can be dropped');

done_testing();
