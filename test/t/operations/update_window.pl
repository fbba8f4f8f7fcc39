# The time between the restart with a new library and ALTER EXTENSION .. UPDATE.  This test only changes the versions
# in pg_extension.  upgrade.pl has the schemas and the update scripts of real releases.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'update_window',
	views => 1,
	conf => "client_min_messages = warning\nlog_statement = none\nruststream.idle_timeout = 0");
my $directory = PostgreSQL::Test::Utils::tempdir();

sub admin { return $node->safe_psql('postgres', $_[0]); }
sub app { return $node->safe_psql('postgres', $_[0], extra_params => [qw(-U app)]); }
sub messages { return ($node->psql('postgres', "\\set VERBOSITY verbose\n$_[0]"))[2]; }
sub app_messages { return messages("\\c - app\n$_[0]"); }
sub asks_for { return qr/55000: .*HINT:  Run ALTER EXTENSION $_[0] UPDATE\./s; }
sub set_version { return "UPDATE pg_extension SET extversion = '$_[1]' WHERE extname = '$_[0]';"; }

my $version = admin('SELECT ruststream.version()');

# Do what each update script does first.
sub update { return set_version($_[0], $version) . "SELECT ruststream_internal.check_library('$_[0]');"; }

admin('CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app');
app(<<'SQL');
CREATE TABLE done (payload jsonb);
CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO public.done VALUES (payload)';
SELECT ruststream.create_queue('jobs', unique_key => true), ruststream.create_queue('obsolete');
SELECT ruststream.subscribe('jobs', 'jobs', 'handle', poll_interval => '1 h');
SELECT ruststream.subscribe('obsolete', 'obsolete', 'handle');

CREATE TABLE sale (id int PRIMARY KEY, store int NOT NULL DEFAULT 1) PARTITION BY RANGE (id);
CREATE TABLE sale_1 PARTITION OF sale FOR VALUES FROM (0) TO (100);
CREATE TABLE seen (id int);
CREATE FUNCTION see(id int) RETURNS void LANGUAGE sql AS 'INSERT INTO public.seen VALUES (id)';
CREATE MATERIALIZED VIEW total AS SELECT store, count(*) AS sales FROM sale GROUP BY store;
CREATE MATERIALIZED VIEW dropped AS SELECT store, count(*) AS sales FROM sale GROUP BY store;
CREATE VIEW wanted AS SELECT id, store FROM sale;
SELECT ruststream.derive('total', deltas => true), ruststream.derive('dropped', deltas => true),
	ruststream.derive('copied', 'wanted'), ruststream.on_change('sale', 'see');

CREATE TABLE retired (id int PRIMARY KEY);
CREATE MATERIALIZED VIEW retiring AS TABLE retired;
SELECT ruststream.derive('retiring');
INSERT INTO sale VALUES (1), (2);
CALL ruststream.wait_for();
TRUNCATE seen;
SQL

# An older version may declare each C function with other arguments.
admin(<<'SQL');
CREATE SCHEMA older;
SELECT DISTINCT format('CREATE FUNCTION older.%I() RETURNS void LANGUAGE c AS %L, %1$L', prosrc, probin)
FROM pg_proc WHERE probin ~ 'ruststream' \gexec
CREATE FUNCTION public.gone() RETURNS void LANGUAGE c AS 'ruststream', 'rs_sql_announce';
UPDATE pg_proc SET prosrc = 'rs_sql_gone' WHERE proname = 'gone';
SQL

# Only these accept an older version.  Their arguments and results must never change.
my $any_version = <<'TEXT';
rs_sql_alter_table(regclass, text) void
rs_sql_announce() void
rs_sql_attempt() integer
rs_sql_changed() trigger
rs_sql_check_library(name) void
rs_sql_create_trigger(regclass, name, text, boolean, boolean) void
rs_sql_delivery() ruststream.delivery
rs_sql_derived_fingerprint(integer) bigint
rs_sql_drop_trigger(regclass, oid) void
rs_sql_flush_changes() void
rs_sql_hidden_ddl(text) void
rs_sql_insert_tasks(regclass, ruststream_internal.new_task[]) text[]
rs_sql_is_here(oid, oid, bigint) boolean
rs_sql_is_preloaded() boolean
rs_sql_lock_tree(regclass, text, integer) void
rs_sql_no_workers(integer) text
rs_sql_publish(regclass, jsonb, text, integer, interval, jsonb, anycompatible, timestamp with time zone, text) text
rs_sql_reconcile_at_commit() void
rs_sql_record_change() trigger
rs_sql_stop_runs(integer) void
rs_sql_wake_runs(integer) void
rs_sql_wake_trigger() trigger
TEXT
my $symbols = join ',', $any_version =~ /^(\w+)/mg;
is(admin(<<"SQL") . "\n", $any_version, 'the functions that older versions call have kept their arguments');
SELECT DISTINCT format('%s(%s) %s', prosrc, oidvectortypes(proargtypes), prorettype::regtype) COLLATE "C"
FROM pg_proc WHERE pronamespace::regnamespace::text ~ '^ruststream' AND prosrc = ANY ('{$symbols}') ORDER BY 1
SQL

# Call all other functions of the libraries that match a pattern.
sub all_refuse
{
	my ($libraries, $extension) = @_;
	my @calls = split /\n/, admin(<<"SQL");
SELECT oid::regprocedure FROM pg_proc
WHERE pronamespace = 'older'::regnamespace AND probin ~ '$libraries' AND prosrc <> ALL ('{$symbols}')
SQL
	my $session = $node->open_session('postgres');

	cmp_ok(scalar @calls, '>', 10, "$extension is old: there are functions to call");
	my @escaped = grep {
		eval { $session->do("SELECT $_") }
		  || $session->errstr !~ /Run ALTER EXTENSION $extension UPDATE/
	} @calls;
	is("@escaped", '', "$extension is old: each other C function names the command");
	$session->disconnect;
	return;
}

sub count_in_log { return scalar(() = slurp_file($node->logfile) =~ /$_[0]/g); }
sub waits_for { return qr/WARNING: +workers wait, because extension "$_[0]" in database "postgres"/; }

# A supervisor exits as soon as it is idle, if another database has one.
admin('CREATE DATABASE other');
$node->safe_psql('other', 'CREATE EXTENSION ruststream');

# ------------------------------------------------------ both extensions are old

admin(set_version('ruststream', '0.1') . set_version('ruststream_derive', '0.1'));
$node->restart;
my $start = -s $node->logfile;
$node->wait_for_log(waits_for('ruststream'));

is(app_messages(<<'SQL'), '', 'each form of publish works, and so does INSERT');
SELECT ruststream.publish('jobs', '1');
SELECT ruststream.publish('jobs'::regclass, '2'::jsonb, delay => '1 ms', priority => 1, headers => '{"a": "b"}');
SELECT ruststream.publish('jobs'::text, '3'::json, run_at => now());
SELECT ruststream.publish('jobs'::text, '4'::jsonb, unique_key => 'once') FROM generate_series(1, 2);
SELECT ruststream.publish_many('jobs', array_fill(jsonb '4', '{20}'),
	options => array_fill(jsonb '{"unique_key": "once"}', '{20}'));
INSERT INTO jobs (payload) VALUES ('5');
SQL
is(app('SELECT ruststream.attempt() IS NULL, ruststream.delivery() IS NULL'),
	't|t', "an application's trigger can ask whether a handler runs");
is(app_messages(<<'SQL'), '', 'writes to a source work');
TRUNCATE sale;
INSERT INTO sale VALUES (3), (4), (5);
UPDATE sale SET store = 2 WHERE id = 4;
DELETE FROM sale WHERE id = 5;
SQL
is(app_messages(<<'SQL'), '', 'migrations work');
CREATE TEMPORARY TABLE scratch (id int);
ALTER TABLE scratch ADD note text;
DROP TABLE scratch;
ALTER TABLE jobs ADD note text;
ALTER FUNCTION handle RENAME TO handle_job;
DROP TABLE obsolete;
ALTER TABLE sale ADD note text;
CREATE TABLE sale_2 (LIKE sale INCLUDING ALL);
INSERT INTO sale_2 VALUES (100);
ALTER TABLE sale ATTACH PARTITION sale_2 FOR VALUES FROM (100) TO (200);
REFRESH MATERIALIZED VIEW total;
INSERT INTO sale VALUES (101);
SQL
is(admin(q{SELECT count(*) FROM pg_trigger WHERE tgrelid = 'sale_2'::regclass AND tgtype & 32 > 0}),
	4, 'a new partition gets its triggers for TRUNCATE');
like(
	app_messages('DROP MATERIALIZED VIEW dropped, retiring'),
	qr/\A(?!.*ERROR).*was deleted with it/s,
	'a derived view can be dropped');
is(admin(q{SELECT count(*) FROM pg_trigger WHERE tgrelid = 'retired'::regclass}), 0, 'its triggers are dropped too');
unlike(slurp_file($node->logfile, $start), qr/ERROR|FATAL|could not|leaves it/, 'no event trigger has hidden an error');
like(
	app_messages('CREATE OR REPLACE VIEW wanted AS SELECT id, store * 10 AS store FROM sale'),
	qr/\A(?!.*ERROR).*WARNING: .*cannot follow their views: .*does not match the version/s,
	'a view can be replaced, with a warning that its table does not follow yet');

# Remove the last column of our tables without a trace, as if only the update added it.
is(messages(<<'SQL'), '', 'publish and writes need no column that a later version appends');
BEGIN;
WITH shorter AS (
	UPDATE pg_class SET relnatts = relnatts - 1, relchecks = 0
	WHERE oid IN ('ruststream_internal.queue'::regclass, 'ruststream_internal.subscription'::regclass)
	RETURNING oid, relnatts),
defaults AS (DELETE FROM pg_attrdef USING shorter AS s WHERE adrelid = s.oid AND adnum > s.relnatts)
DELETE FROM pg_attribute USING shorter AS s WHERE attrelid = s.oid AND attnum > s.relnatts;
SELECT ruststream.publish('jobs', '0', unique_key => 'short');
INSERT INTO sale VALUES (0);
SELECT ruststream_internal.flush_changes();
ROLLBACK;
SQL

all_refuse('ruststream', 'ruststream');
like(app_messages($_), asks_for('ruststream'), "$_ names the command")
  for q{SELECT ruststream.subscribe('more', 'jobs', 'handle_job')}, q{SELECT ruststream.create_queue('more')},
  q{CALL ruststream.drain('jobs')}, q{CALL ruststream.wait_for()}, q{TABLE ruststream.status},
  q{SELECT ruststream.unsubscribe('jobs')}, q{SELECT ruststream.derive('total')},
  q{SELECT ruststream.on_change('sale', 'see')};
like(messages('SELECT gone()'), qr/ERROR:  42883: could not find function/, 'a symbol that is gone is only an error');
like(messages('BEGIN;' . update('ruststream_derive')), asks_for('ruststream'), 'the queue must be updated first');

command_ok([ 'pg_dump', '-f', "$directory/dump", '-N', 'older', $node->connstr('postgres') ], 'pg_dump works');
like(slurp_file("$directory/dump"), qr/"name": "$_"/, "the dump has subscription $_") for qw(jobs see);

my $processes = q{SELECT count(*) FROM pg_stat_activity WHERE backend_type ~ '^ruststream (worker|heartbeat)'};
is(admin("SELECT ($processes), (SELECT count(*) FROM done), (SELECT count(*) FROM seen)"), '0|0|0', 'workers wait');

# ------------------------------------------------- only ruststream_derive is old

my $session = $node->open_session('postgres', 'app');
my $resume = q{SELECT ruststream.resume('jobs')};
ok(!eval { $session->do($resume) }, 'a session is refused before the update');

admin(update('ruststream'));
wait_for(
	$node,
	q{SELECT string_agg(payload::text, ' ' ORDER BY payload) FROM done},
	'workers start after the update, and deliver each task',
	'1 2 3 4 5');
ok(eval { $session->do($resume) }, 'the same session works after the update');
$session->disconnect;

$node->wait_for_log(waits_for('ruststream_derive'));
all_refuse('ruststream_derive', 'ruststream_derive');
is(app_messages(<<'SQL'), '', 'writes and migrations work between the two updates');
INSERT INTO sale VALUES (6);
ALTER TABLE sale DROP note;
SELECT ruststream.publish('jobs', '6');
SQL
wait_for($node, 'SELECT count(*) FROM done', 'queues are served', 6);
like(
	app(q{SELECT state, explanation FROM ruststream.status WHERE subscription = 'total'}),
	qr/\Abroken\|.*ALTER EXTENSION ruststream_derive UPDATE/,
	'status shows why a view is stale');
like(app_messages('CALL ruststream.wait_for()'), asks_for('ruststream_derive'), 'wait_for does not call it current');
is(admin('SELECT count(*) FROM seen'), 0, 'on_change still waits');

admin(update('ruststream_derive'));
wait_for(
	$node,
	q{SELECT array_agg(DISTINCT id ORDER BY id) FROM seen},
	'on_change starts after the update, and gets each change',
	'{1,2,3,4,5,6,100,101}');
is(app(<<'SQL'), "1|4\n2|1\n5|60", 'the derived tables catch up');
CALL ruststream.wait_for();
TABLE total ORDER BY store;
SELECT count(*), sum(store) FROM copied;
SQL
is(count_in_log(waits_for($_)), 1, "the log has one warning for $_") for qw(ruststream ruststream_derive);
unlike(slurp_file($node->logfile, $start), qr/exited with exit code/, 'no process has failed');

# ---------------------------------------------------------------- newer versions

my $asks_for_library = qr/ERROR:  55000: .*HINT:  Install version 99 of the library, and restart the server/s;
like(messages('BEGIN;' . set_version('ruststream', 99) . $_), $asks_for_library, "a newer version refuses $_")
  for q{SELECT ruststream.publish('jobs', '0')}, $resume, 'INSERT INTO sale VALUES (0)',
  q{SELECT ruststream_internal.check_library('ruststream')};
like(messages('BEGIN;' . set_version('ruststream_derive', 99) . $_), $asks_for_library, "newer views refuse $_")
  for q{SELECT ruststream.refresh('total')}, 'INSERT INTO sale VALUES (0)';

done_testing();
