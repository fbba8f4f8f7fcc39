# Add and drop ruststream_derive beside running workers, and dump a database with one extension and with both.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('extensions', preload => 'views', conf => "client_min_messages = warning\nlog_statement = none");
my $dump = PostgreSQL::Test::Utils::tempdir() . '/dump';
my $database = 'postgres';

sub admin { return $node->safe_psql($database, $_[0]); }
sub app { return $node->safe_psql($database, $_[0], extra_params => [qw(-U app)]); }

sub messages
{
	return ($node->psql($database, "\\set VERBOSITY verbose\nSET client_min_messages = notice;\n$_[0]"))[2];
}
sub subscriptions { return app(q{SELECT string_agg(kind, ' ' ORDER BY kind) FROM ruststream.subscriptions}); }

sub queue_works
{
	app(q{SELECT ruststream.publish('jobs', '1')});
	return wait_for($node, 'SELECT count(*) FROM jobs', "$_[0]: the queue delivers", '0', $database);
}

sub views_work
{
	queue_works($_[0]);
	return is(app(<<'SQL'), 't|t', "$_[0]: derive and on_change follow");
CALL ruststream.wait_for();
SELECT count(*) = (SELECT sum(tasks) FROM total), max(id) IN (TABLE seen) FROM done;
SQL
}

# Restore a dump into the database "copy", and check that it has the same subscriptions and works.
sub check_restore
{
	my ($name, $check, @options) = @_;
	my $expected = subscriptions();

	system_or_bail('pg_dump', '-Fc', '-f', $dump, $node->connstr('postgres'));
	$database = 'copy';
	command_checks_all([ 'pg_restore', @options, '-d', $node->connstr('copy'), $dump ],
		0, [], [qr/\A(?!.*not restored)/s], $name);
	app('SELECT ruststream.resume()');
	is(subscriptions(), $expected, "$name: the copy has all subscriptions");
	$check->($name);
	$database = 'postgres';
	return;
}

# -------------------------------------------------------------- the queue alone

admin(
	'CREATE ROLE app LOGIN; CREATE ROLE other_admin SUPERUSER; GRANT CREATE ON SCHEMA public TO app; CREATE DATABASE copy'
);
app(<<'SQL');
CREATE TABLE done (id bigint PRIMARY KEY, kind int NOT NULL DEFAULT 1);
CREATE TABLE seen (id bigint);
CREATE MATERIALIZED VIEW total AS SELECT kind, count(*) AS tasks FROM done GROUP BY kind;
SELECT ruststream.create_queue('jobs', retention => '0');
CREATE FUNCTION handle(task jobs) RETURNS void LANGUAGE sql AS 'INSERT INTO public.done VALUES (task.id)';
CREATE FUNCTION see(id bigint) RETURNS void LANGUAGE sql AS 'INSERT INTO public.seen VALUES (id)';
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle'), ruststream.schedule('yearly', '0 0 1 1 *', 'tick');
SQL
queue_works('one extension');
is(admin('SELECT count(*) FROM pg_event_trigger'), 6, 'the queue needs six event triggers');
like(messages('CALL ruststream.wait_for()'), qr/ERROR:  0A000: .*HINT:  Pass a name/s, 'wait_for needs a name');
like(messages(q{SELECT ruststream.unsubscribe('jobs', 'done')}), qr/ERROR:  42809/, 'unsubscribe refuses a source');
like(messages(q{CALL ruststream.wait_for('unknown')}), qr/ERROR:  42704/, 'wait_for refuses an unknown name');
like(
	messages(q{SELECT ruststream.why(key => '1')}),
	qr/ERROR:  55000: .*HINT:  Run CREATE EXTENSION ruststream_derive/s,
	'why names the missing extension');
$node->close_sessions;    # An earlier session may have cached the absence of the views.
is(admin(<<'SQL'), "1\nt", 'the hooks and methods ignore relations that only look like those of the views');
BEGIN;
CREATE TABLE ruststream_internal.derived AS SELECT 1 AS subscription_id, 'jobs'::regclass AS target;
CREATE MATERIALIZED VIEW ruststream_internal.partial_1 AS SELECT 1 WITH NO DATA;
REFRESH MATERIALIZED VIEW ruststream_internal.partial_1;
GRANT SELECT ON ruststream_internal.partial_1 TO app;
SET ROLE app;
TABLE ruststream_internal.partial_1;
SELECT ruststream.alter_subscription('jobs', transactional => false) IS NOT NULL;
ROLLBACK;
SQL
check_restore('a dump of one extension', \&queue_works);
check_restore('--clean with one extension', \&queue_works, '--clean');

# ------------------------------------------------------------- adding the views

like(
	messages(q{BEGIN; UPDATE pg_extension SET extversion = '0.2'; CREATE EXTENSION ruststream_derive}),
	qr/ERROR:  55000: .*HINT:  Run ALTER EXTENSION ruststream UPDATE/s,
	'it refuses another version of ruststream');

admin(<<'SQL');
REVOKE EXECUTE ON FUNCTION ruststream.reset_stats FROM PUBLIC;
GRANT SELECT ON ruststream_internal.queue TO app;
ALTER DEFAULT PRIVILEGES FOR ROLE other_admin GRANT ALL ON TABLES TO app;
ALTER DEFAULT PRIVILEGES FOR ROLE other_admin GRANT ALL ON ROUTINES TO app;
SQL
my $catalog = <<'SQL';
SELECT oid::regclass::text, relacl FROM pg_class WHERE relnamespace::regnamespace::text ~ '^ruststream'
UNION ALL SELECT oid::regprocedure::text, proacl FROM pg_proc WHERE pronamespace::regnamespace::text ~ '^ruststream'
UNION ALL SELECT tgname, NULL FROM pg_trigger
UNION ALL SELECT evtname, NULL FROM pg_event_trigger ORDER BY 1
SQL
my $without_views = admin($catalog);

admin('SET ROLE other_admin; CREATE EXTENSION ruststream_derive');
is(join(' ', admin($catalog) =~ /^(.*)\|.*\b(?:app|other_admin)=/mg),
	'ruststream_internal.queue', 'default privileges do not apply');
like(
	messages('GRANT TRIGGER ON ruststream_internal.source TO app'),
	qr/WARNING:  01007/,
	'no role gets a privilege to write its tables');

my $define = q{SELECT ruststream.derive('total', deltas => true), ruststream.on_change('done', 'see')};
app($define);
views_work('added by another superuser');
like(admin($catalog), qr/\.partial_\d/, 'the view has a partial aggregate');
admin('DROP DATABASE copy WITH (FORCE); CREATE DATABASE copy');
check_restore('a parallel restore of both', \&views_work, '--jobs=2');
check_restore('--clean with both', \&views_work, '--clean');

app(<<'SQL');
CREATE FUNCTION hang(id bigint) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(600)';
SELECT ruststream.on_change('done', 'hang', retry_delay => '1 h', key_query => 'SELECT 1::bigint FROM changed');
SQL
wait_for($node, q{SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'}, 'a run hangs');
app(q{CREATE OR REPLACE FUNCTION hang(id bigint) RETURNS void LANGUAGE sql AS ''});
like(messages(q{SELECT ruststream.cancel(NULL, '1')}), qr/22004: .*pg_cancel_backend/s, 'cancel needs a queue');
is(app(q{SELECT pg_cancel_backend(pid) FROM ruststream.running_delivery WHERE subscription = 'hang'}),
	't', 'the owner can interrupt the run as the hint says');
wait_for($node, q{SELECT count(*) = 0 FROM pg_stat_activity WHERE wait_event = 'PgSleep'}, 'the run ends');
app(q{SELECT ruststream.unsubscribe('hang')});

# ------------------------------------------------------ another version of them

my $outdated = q{BEGIN; UPDATE pg_extension SET extversion = '0.2' WHERE extname = 'ruststream_derive'; SET ROLE app;};
my $asks_for_update = qr/ERROR:  55000: .*HINT:  Run ALTER EXTENSION ruststream_derive UPDATE/s;
for my $call (qw{derive('total') explain('total') refresh('see') resume('see') run_pending()})
{
	like(messages("$outdated SELECT ruststream.$call"), $asks_for_update, "$call refuses another version");
}
is( messages(
		"$outdated SELECT ruststream.resume('jobs'); INSERT INTO done VALUES (0); SELECT ruststream_internal.flush_changes()"
	),
	'',
	'queues and the writers of sources accept it');
my $function = 'FUNCTION ruststream_internal.end_backoffs';
like(messages("BEGIN; ALTER $function OWNER TO other_admin; SELECT ruststream.resume('see')"),
	$asks_for_update, 'the library calls no function of another role');
like(
	messages(
		"BEGIN; ALTER $function RENAME TO former; CREATE $function(int, int) RETURNS int RETURN 1; SELECT ruststream.resume('see')"
	),
	$asks_for_update,
	'the library calls no function with another number of arguments');

# ---------------------------------------------------------------- dropping them

like(
	messages('DROP EXTENSION ruststream_derive'),
	qr/ERROR:  2BP01: .*trigger \S+ on table done.*CASCADE/s,
	'DROP asks for CASCADE');
my $writer = $node->open_session('postgres', 'app');
$writer->do('INSERT INTO done VALUES (-1)');
for my $extension (qw(ruststream ruststream_derive))
{
	my $drop = $node->background_psql('postgres');

	# The writer has yet to lock the log.
	$writer->do('BEGIN; LOCK done IN ROW EXCLUSIVE MODE');
	$drop->query_until(qr/sent/, "\\echo sent\nBEGIN; DROP EXTENSION $extension CASCADE; ROLLBACK;\n");
	wait_for(
		$node,
		q{SELECT count(*) > 0 FROM pg_locks WHERE relation = 'done'::regclass AND NOT granted AND mode ~ 'AccessEx'},
		"the DROP of $extension waits for a writer");
	ok(eval { $writer->do('UPDATE done SET kind = kind + 1; COMMIT'); $drop->query_safe('SELECT 1') },
		'they do not deadlock');
	$drop->quit;
}
app('INSERT INTO jobs (payload) SELECT to_jsonb(n) FROM generate_series(1, 2000) AS n');
like(
	messages('DROP EXTENSION ruststream_derive CASCADE'),
	qr/subscription "see" was deleted with extension ruststream_derive/,
	'DROP names the subscriptions that it deletes');
is(subscriptions(), 'queue schedule', 'the other subscriptions remain');
is(admin($catalog), $without_views, 'objects, triggers and privileges are as before');
queue_works('dropped');
is(app('SELECT count(*) FROM ruststream.failure'), 0, 'no task has failed');

admin('CREATE EXTENSION ruststream_derive');
app($define);
$writer->do('INSERT INTO done VALUES (-2)');
views_work('created again, with a writer that knew the former one');

app(q{SELECT ruststream.unsubscribe('total'), ruststream.unsubscribe('see')});
wait_for($node, 'SELECT count(*) = 0 FROM ruststream_internal.pending', 'unsubscribe drops the triggers');
is(messages('DROP EXTENSION ruststream_derive'), '', 'DROP then needs no CASCADE');

my $dropper = $node->open_session('postgres');
my $address = app(q{SELECT address FROM ruststream_internal.visible_subscription WHERE name = 'yearly'});
for my $call (q{pause('jobs')}, "unsubscribe('$address')")
{
	admin('CREATE EXTENSION ruststream_derive');
	$dropper->do('BEGIN; DROP EXTENSION ruststream_derive');
	$writer->do("SELECT ruststream.$call", { pg_async => DBD::Pg::PG_ASYNC() });
	wait_for($node, "SELECT cardinality(pg_blocking_pids($writer->{pg_pid})) > 0", "$call waits for DROP");
	$dropper->do('COMMIT');
	is($writer->pg_result, 1, 'it then goes on without the views');
}

admin('CREATE EXTENSION ruststream_derive');
$writer->do('BEGIN; SELECT FROM ruststream.status');
$dropper->do('DROP EXTENSION ruststream_derive', { pg_async => DBD::Pg::PG_ASYNC() });
wait_for($node, "SELECT cardinality(pg_blocking_pids($dropper->{pg_pid})) > 0", 'DROP waits for a reader of status');
ok(eval { $writer->do(q{SELECT ruststream.resume('jobs'); COMMIT}); $dropper->pg_result },
	'its next call does not deadlock');

done_testing();
