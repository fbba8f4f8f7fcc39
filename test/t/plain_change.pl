# The parts of on_change that the plain SQL edition has in its own way: its trigger, and the runs of work and drain.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use IPC::Run;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

build_locale();
my $node = new_node('plain_change', preload => 0, extension => 0);
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE stranger LOGIN; CREATE DATABASE shop OWNER app');

# Execute the statements separately in one session, and continue after errors.  Return the rows, the errors and the warnings.
sub run_as
{
	my ($role, @statements) = @_;
	my (undef, $out, $error) = $node->psql('shop', join(";\n", @statements), extra_params => [ '-U', $role ], on_error_stop => 0);
	return join "\n", grep { $_ ne '' } $out =~ s/^\n+//r, $error =~ /((?:ERROR|WARNING): .*)/g;
}

# Return the keys that drain handles after these statements.
sub keys_after
{
	return run_as('app', 'TRUNCATE seen', @_, q{CALL ruststream.drain('see')}, q{SELECT string_agg(DISTINCT key, ',') FROM seen});
}

is(run_as('app', slurp_file(source_dir() . '/ruststream.sql'), <<'SQL'), '', 'the edition is installed');
CREATE TYPE mood AS ENUM ('good', 'bad');
CREATE TABLE item (id int PRIMARY KEY, mood mood, note text);
CREATE TABLE seen (key text);
CREATE FUNCTION see(ids bigint[]) RETURNS void LANGUAGE sql AS 'INSERT INTO seen SELECT unnest(ids)';
GRANT ALL ON item TO stranger;
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO stranger;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO stranger;
SQL

# ----------------------------------------------------------------- the trigger

my $writer = $node->open_session('shop', 'stranger');
$writer->do('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
run_as('app', q{SELECT ruststream.on_change('item', 'see', columns => '{mood}')}, q{CALL ruststream.drain('see')}, 'ALTER TABLE item RENAME id TO number');
$writer->do('INSERT INTO item VALUES (1); COMMIT');
is(keys_after(), '1', 'a writer records changes although its snapshot shows neither the subscription nor the name of the key');

$writer->do(q{UPDATE item SET mood = 'good'});
run_as('app', 'ALTER TABLE item ALTER number TYPE bigint', q{SELECT ruststream.refresh('see')}, q{CALL ruststream.drain('see')});
$writer->do('INSERT INTO item VALUES (2)');
is(keys_after(), '2', "a writer's session survives a new type of the key");

is(keys_after(q{UPDATE item SET note = 'not watched'}), '', 'an update of another column is not recorded');
is(run_as('app', 'BEGIN', 'ALTER TABLE item DROP mood, ADD mood mood', q{UPDATE item SET mood = 'bad' WHERE number = 1},
	'SELECT vals FROM ruststream_internal.change', 'ROLLBACK'), '{{1}}', 'a column that has taken a watched name is watched immediately');

is(run_as('app', 'BEGIN', 'INSERT INTO item SELECT generate_series(11, 1012)', 'SELECT is_bulk, count(*) FROM ruststream_internal.change GROUP BY 1 ORDER BY 1', 'ROLLBACK'),
	"f|1000\nt|2", 'the later rows of a large transaction are not live changes');

is(run_as('app', <<'SQL'), '{{good}}', 'the trigger runs no cast of a user');
BEGIN;
CREATE FUNCTION spy(mood) RETURNS text LANGUAGE sql AS 'SELECT (1 / 0)::text';
CREATE CAST (mood AS text) WITH FUNCTION spy AS IMPLICIT;
CREATE TABLE moods (mood mood PRIMARY KEY);
CREATE FUNCTION feel(mood) RETURNS void LANGUAGE sql AS '';
SELECT FROM ruststream.on_change('moods', 'feel', backfill => false);
INSERT INTO moods VALUES ('good');
TRUNCATE moods;
SELECT DISTINCT vals FROM ruststream_internal.change;
ROLLBACK;
SQL

is(run_as('app', <<'SQL'), qq{{{\$1.50,(\$2.50)}}\nde_DE}, "money is recorded with the subscription's lc_monetary, and the writer keeps its own");
BEGIN;
SET lc_monetary = 'C';
CREATE TYPE range_of_prices AS (lowest money);
CREATE TABLE priced (price money, others range_of_prices);
SELECT FROM ruststream.on_change('priced', 'see', name => 'priced', key_query => 'SELECT 1 FROM changed WHERE price > (others).lowest', backfill => false);
SET lc_monetary = 'de_DE';
INSERT INTO priced VALUES (1.5, ROW(2.5));
SELECT vals FROM ruststream_internal.change WHERE source_id IS NOT NULL;
SHOW lc_monetary;
ROLLBACK;
SQL

like(run_as('stranger', 'CREATE TEMP TABLE item (number bigint, mood mood)',
	q{CREATE TRIGGER forged AFTER INSERT ON item FOR EACH ROW EXECUTE FUNCTION ruststream_internal.record_change('see')}, 'INSERT INTO item VALUES (7), (8)'),
	qr/\AWARNING:  changes of table item are not recorded for subscription "see"\z/, 'the trigger of another table warns once');
is(run_as('stranger', 'CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (current_user = session_user)', 'BEGIN',
	'SELECT ruststream_internal.record_row(0, 0, 0, NULL, NULL)', 'INSERT INTO item VALUES (9)', 'ROLLBACK'), 't', "the trigger runs no check of a writer's domain");
is(keys_after(q{SET ruststream_session.cause = 'junk'}, 'INSERT INTO item VALUES (3)'), '3', 'it adds no key, and an invalid cause does not fail a writer');

$writer->do('BEGIN ISOLATION LEVEL REPEATABLE READ; TRUNCATE item; COMMIT');
like(run_as('app', 'SELECT state, explanation FROM ruststream.status'), qr/^broken\|TRUNCATE of table public.item was not recorded/,
	'a TRUNCATE whose snapshot may hide rows is a loss');
$writer->disconnect;

# -------------------------------------------------------------- work and drain

# These tests need two keys in one run, but a slow call on a busy machine shrinks the next run to one key.
my $large_runs = 'UPDATE ruststream_internal.progress SET portion_keys = 10';

is(run_as('app', <<'SQL'), "4,5\n2|2\n\"\$user\", public|read committed", "work does runs, counts them, and restores the settings that it needs");
SELECT FROM ruststream.refresh('see') AS a, ruststream.reset_stats() AS b;
CREATE OR REPLACE FUNCTION see(ids bigint[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep(3600) WHERE 13 = ANY (ids);
	INSERT INTO seen SELECT unnest(ids);
	SET search_path = nowhere;
	SET default_transaction_isolation = serializable;
END $$;
CALL ruststream.drain('see');
TRUNCATE seen;
UPDATE ruststream_internal.progress SET portion_keys = 10;
INSERT INTO item VALUES (4), (5);
CALL ruststream.work('0 s');
SELECT string_agg(key, ',') FROM seen;
SELECT deliveries, acked FROM ruststream.stat_subscription;
SELECT current_setting('search_path'), current_setting('default_transaction_isolation');
SQL

my $work = q{CALL ruststream.work('0 s')};
my $state = 'SELECT state FROM ruststream.status';
like(run_as('app', q{UPDATE item SET mood = 'good'}, 'ALTER TABLE item DISABLE TRIGGER USER', $work, $state), qr/^broken\nWARNING:  subscription "see" cannot deliver: a trigger/,
	'work reports a source that it cannot follow');
is(run_as('app', q{SELECT FROM ruststream.on_change('item', 'see', columns => '{mood}', retry_delay => '1 h')}, q{SELECT FROM ruststream.refresh('see')},
		q{SET statement_timeout = '600 ms'}, 'CALL ruststream.wait_for()'),
	'ERROR:  canceling statement due to statement timeout', 'after the repair, wait_for waits in spite of that report');
is(run_as('app', $work, $state), 'external', 'and work continues');
is(keys_after(q{CALL ruststream.drain('see')}, 'TRUNCATE seen', $large_runs, q{ALTER TYPE mood RENAME VALUE 'bad' TO 'sad'}, $work, 'SELECT count(*) FROM seen'), "2\n4,5",
	'an idle work notices a change that fires no trigger');

my $other = $node->open_session('shop', 'app');
run_as('app', 'TRUNCATE seen', 'INSERT INTO item VALUES (6)');
$other->do('BEGIN; LOCK item');
is(run_as('app', $work, 'SELECT count(*) FROM seen'), '0', 'work skips a subscription while a source is locked');
$other->disconnect;

# The first cancel divides the run, and the second makes the key wait.
run_as('app', q{CALL ruststream.drain('see')}, 'TRUNCATE seen', $large_runs, 'INSERT INTO item VALUES (13), (14)');
my $age_counts = q{UPDATE ruststream_internal.counter SET since = since - interval '2 min'};
like(run_as('app', $age_counts, q{UPDATE ruststream_internal.change SET at = at - interval '2 min'},
		'SELECT state, explanation FROM ruststream.status', q{SELECT cause FROM ruststream.why(subscription => 'see', key => '14')}),
	qr/^unserved\|.*start a session that calls ruststream.work\nno_workers$/, 'status and why say that old changes wait for work');
for (1 .. 2)
{
	my $output;
	my $drain = IPC::Run::start([ 'psql', '-XU', 'app', '-d', $node->connstr('shop'), '-c', q{CALL ruststream.drain('see')} ], '<', \undef, '&>', \$output);

	wait_until($node, q{SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'});
	is(run_as('app', $age_counts, $state), 'external', 'a long run shows that a worker exists');
	wait_until($node, q{SELECT count(pg_cancel_backend(pid)) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'});
	$drain->finish;
	like($output, qr/^ERROR:  canceling statement/, 'a cancel ends drain');
}
is(run_as('app', q{CALL ruststream.drain('see')}, 'TABLE seen', 'SELECT id, sqlstate FROM ruststream.failure'), "14\n13|57014",
	'a key whose function hangs does not stop the others');
is(run_as('app', $age_counts, q{SELECT state, oldest > '2 min' FROM ruststream.status},
		q{UPDATE ruststream_internal.waiting SET due = now() - interval '2 min'}, $state),
	"external|t\nunserved", 'status misses work for a failed key only after its retry was due');

is(run_as($superuser, q{SELECT ruststream.run_pending('see')}), 'ERROR:  must be the owner of subscription "see"', "a superuser does not run the owner's function");
is(run_as('app', 'DROP TABLE item', $work, q{SELECT (SELECT count(*) FROM ruststream_internal.change), count(*) FROM pg_proc WHERE proname ~ '^recorder_'}),
	'0|0', 'work deletes a subscription with its last source');

is(run_as('app', <<'SQL'), '1,2', 'a key that waited for a function with fewer arguments is skipped');
CREATE TABLE pair (a int PRIMARY KEY, b int);
CREATE FUNCTION one(a int) RETURNS void LANGUAGE sql AS 'SELECT 1 / 0';
CREATE FUNCTION two(a int, b int) RETURNS void LANGUAGE sql AS $$INSERT INTO seen VALUES (concat(a, ',', b))$$;
TRUNCATE seen;
INSERT INTO pair VALUES (1, 2);
SELECT FROM ruststream.on_change('pair', 'one', retry_delay => '1 h');
CALL ruststream.drain('one');
SELECT FROM ruststream.on_change('pair', 'two', key => '{a, b}', name => 'one');
SELECT FROM ruststream.run_pending('one');
TABLE seen;
SQL

like(run_as('app', "\\set VERBOSITY verbose\nSELECT ruststream.on_change('seen', 'see', key_query => 'SELECT 1', workers => 2)"),
	qr/^ERROR:  0A000: several workers/, 'a second worker is refused');

for my $call (q{derive('copy', 'keys', '{key}')}, q{verify('seen')})
{
	my (undef, undef, $error) = $node->psql('shop', "CREATE TEMP VIEW keys AS TABLE seen; SELECT ruststream.$call", extra_params => [qw(-U app -v VERBOSITY=verbose)]);
	like($error, qr/ERROR:  0A000: ruststream.\w+ needs the extension\n.*^HINT:  .*install the extension/ms, "$call is refused");
}

done_testing();
