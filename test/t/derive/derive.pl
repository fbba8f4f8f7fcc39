# Derived tables with workers: definitions that workers follow, the exclusion of runs for all keys, and dumps.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

build_locale();
my $node = new_node(
	'derive',
	preload => 'views',
	extension => 0,
	conf => "ruststream.max_workers = 4\nlog_statement = none\nclient_min_messages = error");
my $patience = "timeout => '$PostgreSQL::Test::Utils::timeout_default s'";
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE DATABASE shop OWNER app');

my ($app, $root) = map { $node->open_session('shop', $_) } 'app', $superuser;

sub rows_of { return ask($_[0], "SELECT string_agg(t::text, ' ' ORDER BY t::text) FROM $_[1] AS t"); }

sub fresh_rows
{
	ask($app, "CALL ruststream.wait_for('$_[0]', $patience)");
	return rows_of($app, $_[0]);
}

ask($root, 'CREATE EXTENSION ruststream_derive CASCADE');
ask($app, <<'SQL');
CREATE TABLE item (gone int, id int PRIMARY KEY, kind int);
ALTER TABLE item DROP gone;
CREATE TABLE kind (id int PRIMARY KEY, name text);
INSERT INTO item VALUES (1, 1), (2, 2);
INSERT INTO kind VALUES (1, 'a'), (2, 'b');
CREATE VIEW joined AS SELECT i.id, k.name FROM item AS i JOIN kind AS k ON k.id = i.kind;
CREATE VIEW listed AS SELECT id, name FROM joined;
SQL

# ------------------------------------------------------------------ definitions

my $second_session = $node->open_session('shop', 'app');
my $derive = "SELECT ruststream.derive('listing', 'listed', '{id}')";
ask($app, "BEGIN; $derive");
$second_session->do($derive, { pg_async => PG_ASYNC });
wait_until($node, "SELECT wait_event_type = 'Lock' FROM pg_stat_activity WHERE pid = $second_session->{pg_pid}");
ask($app, 'COMMIT');
$second_session->pg_result;
is(fresh_rows('listing'), '(1,a) (2,b)', 'two deployments can define a derived table at the same time');

# No wait_for here, because it would notice the change itself.
ask($app, 'CREATE TABLE hidden (id int); INSERT INTO hidden VALUES (2)');
ask($root,
	'CREATE OR REPLACE VIEW joined AS SELECT i.id, k.name FROM item AS i JOIN kind AS k ON k.id = i.kind WHERE NOT EXISTS (SELECT FROM hidden WHERE id = i.id)'
);
wait_for(
	$node,
	'SELECT count(*) FROM listing',
	'a worker follows a view below that another role has replaced',
	1, 'shop');
ask($app, 'DELETE FROM hidden');
is(fresh_rows('listing'), '(1,a) (2,b)', 'it follows the new source');

ask($root, 'CREATE OR REPLACE VIEW listed AS SELECT id, name, 0 AS stock FROM joined');
is(fresh_rows('listing'), '(1,a,0) (2,b,0)', 'wait_for waits until a worker has added the column');
ask($app, 'TRUNCATE listing');
wait_for($node, 'SELECT count(*) FROM listing', 'a worker fills a truncated target', 2, 'shop');

ask($app, 'CREATE VIEW kinds AS TABLE kind; CREATE VIEW whole AS SELECT id, to_jsonb(kinds) AS fields FROM kinds');
ask($app, "SELECT ruststream.derive('document', 'whole', '{id}')");
fresh_rows('document');
ask($app, 'ALTER TABLE kinds RENAME name TO label');
wait_for(
	$node,
	"SELECT count(*) FROM document WHERE fields ? 'label'",
	'a worker notices other DDL for a view below',
	2, 'shop');
ask($app, 'DROP TABLE document');

# Only a worker finds this cause.  With cooldowns that double up to 30 s, 12 attempts would take 211 s.
if (long_run())
{
	my $attempts = 0;

	ask($app, "SELECT ruststream.derive('keyless', 'kinds', '{id}')");
	fresh_rows('keyless');
	ask($app, "SELECT ruststream.refresh('keyless'); ALTER TABLE keyless DROP CONSTRAINT keyless_pkey");
	my $end = time + $PostgreSQL::Test::Utils::timeout_default;
	while ($attempts < 12 && time < $end)
	{
		eval { ask($app, "CALL ruststream.wait_for('keyless', '200 ms')") };
		$attempts = () = slurp_file($node->logfile) =~ /ERROR: +table public\.keyless has no primary key/g;
	}
	cmp_ok($attempts, '>=', 12, 'wait_for shortens the rest of a subscription that was broken');
	ask($app, 'DROP TABLE keyless');
}

# A function turns row-level security on between the check of the view and the statement of a run.
ask($app, <<'SQL');
BEGIN;
CREATE TABLE secret AS SELECT 1 AS id;
CREATE VIEW secrets AS TABLE secret;
CREATE FUNCTION hide(int[]) RETURNS void LANGUAGE sql AS 'ALTER TABLE secret ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY';
SELECT ruststream.on_change('kind', 'hide', backfill => false), ruststream.derive('told', 'secrets', '{id}'), ruststream.run_pending('told');
UPDATE kind SET name = 'x';
INSERT INTO secret VALUES (2)
SQL
like(
	eval { ask($app, 'SELECT ruststream.run_pending()') } // $@,
	qr/row-level security/,
	'a run does not take hidden rows for missing ones');
ask($app, 'ROLLBACK');

# The worker needs a trigger on a table that an open transaction has written.
ask($app, 'CREATE TABLE busy (id int)');
ask($second_session, 'BEGIN; INSERT INTO busy VALUES (1)');
ask($root,
	'CREATE OR REPLACE VIEW listed AS SELECT id, name, (SELECT count(*)::int FROM busy WHERE id = j.id) AS stock FROM joined AS j'
);
wait_until($node, "SELECT state FROM ruststream.status WHERE subscription = 'listing'", 'locked', 'shop');
ask($app, 'INSERT INTO busy VALUES (2)');
ask($second_session, 'COMMIT');
is( fresh_rows('listing'),
	'(1,a,1) (2,b,1)',
	'its attempts to add the trigger let other writers through, and miss none of their rows');

# Another type takes the name of a column's type, after the worker has checked its plan.
ask($app, <<'SQL');
CREATE TYPE rank AS ENUM ('low', 'high');
CREATE TABLE pair (a rank, b rank);
CREATE VIEW rising AS SELECT (a < b)::int AS rises, count(*) FROM pair GROUP BY 1;
SELECT ruststream.derive('rises', 'rising', '{rises}')
SQL
fresh_rows('rises');
ask($root, 'BEGIN; LOCK ruststream_internal.progress');
ask($app, "INSERT INTO pair VALUES ('low', 'high')");
wait_until($node,
	"SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name LIKE '%rises%' AND wait_event_type = 'Lock'",
	't', 'shop');
ask($root, "ALTER TYPE rank RENAME TO old_rank; CREATE TYPE rank AS ENUM ('high', 'low'); COMMIT");
is(fresh_rows('rises'), '(1,1)', 'a run does not read values as the type that has taken the name of theirs');
ask($app, 'DROP TABLE rises');

ask($app, <<'SQL');
CREATE TABLE span (low int, high int);
CREATE TABLE spanned (span span);
CREATE TABLE lows (low int);
CREATE FUNCTION note_low(int) RETURNS void LANGUAGE sql AS 'INSERT INTO lows VALUES ($1)';
SELECT ruststream.on_change('spanned', 'note_low', key_query => 'SELECT (span).low FROM changed');
CREATE TABLE reversed (high int, low int)
SQL
ask($app, $_)
  for "CALL ruststream.wait_for('note_low', $patience)",
  'ALTER TABLE span RENAME TO old_span; ALTER TABLE reversed RENAME TO span',
  "INSERT INTO spanned VALUES ('(1,2)')", "CALL ruststream.wait_for('note_low', $patience)";
is(rows_of($app, 'lows'), '(1)', 'the same holds for the row type of a table');
ask($app, "SELECT ruststream.unsubscribe('note_low')");

# ------------------------------------------------- materialized views as sources

ask($app, <<'SQL');
CREATE TABLE coin (id int PRIMARY KEY, value int);
INSERT INTO coin VALUES (1, 1);
-- This query relies on the primary key, so a restore creates the view after it has loaded our tables.
CREATE MATERIALIZED VIEW purse AS SELECT id, value FROM coin GROUP BY id;
CREATE MATERIALIZED VIEW snapshot AS TABLE coin;
CREATE UNIQUE INDEX ON snapshot (id);
CREATE VIEW compared AS SELECT id, p.value AS now, s.value AS was FROM purse AS p JOIN snapshot AS s USING (id);
SQL
ask($second_session, 'BEGIN ISOLATION LEVEL REPEATABLE READ; UPDATE coin SET value = 2');
ask($app, "SELECT ruststream.derive('comparison', 'compared', '{id}')");
fresh_rows('comparison');
ask($second_session, 'REFRESH MATERIALIZED VIEW CONCURRENTLY snapshot; COMMIT');
ok( $node->poll_query_until('shop', 'SELECT was = 2 FROM comparison'),
	'a REFRESH wakes a follower that its snapshot does not show');
ask($app, "SELECT ruststream.derive('purse', key => '{id}')");
fresh_rows('comparison');
ask($app, 'UPDATE coin SET value = 3');
is(fresh_rows('comparison'), '(1,3,2)', 'wait_for follows a chain through a materialized view');

# ---------------------------------------------------------------------- dumps

my $directory = PostgreSQL::Test::Utils::tempdir();

ask($app,
	"SELECT ruststream.alter_subscription('listing', workers => 0); UPDATE kind SET name = 'c' WHERE id = 1; DELETE FROM item WHERE id = 2"
);
ask($root, 'CREATE DATABASE restored OWNER app');
$node->run_log([ 'pg_dump', '-U', 'app', '-Fc', '-f', "$directory/dump", 'shop' ]) or die 'the dump has failed';
$node->run_log([ 'pg_restore', '--exit-on-error', '-d', 'restored', "$directory/dump" ])
  or die 'the restore has failed';
my $copy = $node->open_session('restored', 'app');
ask($copy, $_)
  for 'INSERT INTO item VALUES (3, 2)', 'BEGIN',
  'SELECT ruststream.resume(name) FROM ruststream.subscriptions';
is(ask($copy, "SELECT count(*) FROM ruststream.sources WHERE subscription = 'comparison'"),
	2, 'resume finds the sources that are materialized views');
ask($copy, $_) for 'COMMIT', "CALL ruststream.drain('listing')";
is( rows_of($copy, 'listing'),
	'(1,c,1) (3,b,0)',
	'a restored derived table handles the changes from before the dump and after the restore');
ask($copy, $_) for "UPDATE kind SET name = 'd' WHERE id = 2", "CALL ruststream.drain('listing')";
is( rows_of($copy, 'listing') . ask($copy, 'SELECT count(*) FROM ruststream.failure'),
	'(1,c,1) (3,d,0)0',
	'and later ones');
ask($copy, "CALL ruststream.wait_for('comparison', $patience)");
is(rows_of($copy, 'comparison'), '(1,3,3)', 'a follower gets the rows of the REFRESH with which a restore ends');
ask($copy, $_) for 'UPDATE coin SET value = 4', "CALL ruststream.wait_for('comparison', $patience)";
is(rows_of($copy, 'comparison'), '(1,4,3)', 'a restored materialized view passes its changes on');

# A reader keeps a concurrent DETACH from finishing.  The key comes from two tables, and the other one changes meanwhile.
my ($owner, $reader) = map { $node->open_session('shop', 'app') } 1 .. 2;
my $sales = sub { ask($owner, "SELECT ruststream.run_pending('sales')"); return rows_of($owner, 'sales') };
my $begin_detach = sub {
	ask($reader, "BEGIN; SELECT FROM $_[0]");
	$owner->do("ALTER TABLE $_[0] DETACH PARTITION $_[1] CONCURRENTLY", { pg_async => PG_ASYNC });
	wait_until($node, 'SELECT count(*) FROM pg_inherits WHERE inhdetachpending', 1, 'shop');
	$owner->pg_cancel;
	ask($reader, 'COMMIT');
};

ask($owner, <<'SQL');
CREATE TABLE till AS SELECT 1 AS till, 1 AS store;
CREATE TABLE sale (till int, day int) PARTITION BY LIST (day);
CREATE TABLE sale_1 PARTITION OF sale FOR VALUES IN (1);
CREATE TABLE sale_2 PARTITION OF sale FOR VALUES IN (2);
INSERT INTO sale VALUES (1, 1), (1, 2);
CREATE VIEW sold AS SELECT store, day FROM sale JOIN till USING (till);
CREATE TABLE sales (LIKE sold, PRIMARY KEY (store, day)) PARTITION BY RANGE (day);
CREATE TABLE sales_1 PARTITION OF sales FOR VALUES FROM (0) TO (9);
SELECT ruststream.derive('sales', 'sold', '{store, day}', workers => 0)
SQL
$sales->();
$begin_detach->('sale', 'sale_2');
ask($owner, 'UPDATE till SET store = 2');
is($sales->(), '(2,1)', "the rows of a partition leave the target while its DETACH is pending");
ask($owner, $_) for 'INSERT INTO sales VALUES (0, 0)', 'ALTER TABLE sale DETACH PARTITION sale_2 FINALIZE';
is($sales->(), '(2,1)', "the end of that DETACH refreshes all keys");
ask($owner, $_)
  for 'ALTER TABLE sales DETACH PARTITION sales_1', 'UPDATE sales_1 SET store = 7',
  'ALTER TABLE sales ATTACH PARTITION sales_1 FOR VALUES FROM (0) TO (9)';
is($sales->(), '(2,1)', "a partition of the target is refreshed when it comes back");
$begin_detach->('sales', 'sales_1');
like(eval { $sales->() } // $@, qr/no partition/, "a pending DETACH of the target's partition is noticed too");
ask($owner, $_) for "SELECT ruststream.unsubscribe('sales')", 'DROP TABLE sale, till CASCADE';

# Rows that a partial aggregate must not add or subtract.  Each error would leave a possible count.
my $takings = sub { ask($owner, $_) for @_, "CALL ruststream.drain('takings')"; return rows_of($owner, 'takings') };

ask($owner, <<'SQL');
DROP TABLE sales;
CREATE TABLE receipt (day int, amount int) PARTITION BY LIST (day);
CREATE TABLE receipt_1 PARTITION OF receipt FOR VALUES IN (1);
CREATE TABLE receipt_2 PARTITION OF receipt FOR VALUES IN (2);
INSERT INTO receipt VALUES (1, 1), (1, 1), (1, 1), (2, 10);
CREATE MATERIALIZED VIEW takings AS SELECT count(*), sum(amount) FROM receipt;
SELECT ruststream.derive('takings', deltas => true, workers => 0);
CREATE FUNCTION clear_receipts() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN DELETE FROM receipt_1; RETURN NULL; END';
CREATE TRIGGER tidy BEFORE TRUNCATE ON receipt_1 EXECUTE FUNCTION clear_receipts();
CREATE MATERIALIZED VIEW stored AS SELECT sum(pg_column_size(name)) FROM kind
SQL
$takings->();
is($takings->('TRUNCATE receipt_1; INSERT INTO receipt SELECT 1, 2 FROM generate_series(1, 5)'),
	'(6,20)', 'deltas: rows that a trigger deletes during a TRUNCATE leave only once');
$begin_detach->('receipt', 'receipt_2');
$takings->("SELECT ruststream.refresh('takings')");
is($takings->('INSERT INTO receipt_2 VALUES (2, 100)'),
	'(5,10)', 'deltas: a write of a partition whose DETACH is pending does not count');
is($takings->('DROP TABLE receipt_2'), '(5,10)', 'deltas: neither does its DROP');
ask($root,
	ask($root, q{SELECT format('REFRESH MATERIALIZED VIEW %I.%I WITH NO DATA', schemaname, matviewname)
	FROM pg_matviews WHERE schemaname = 'ruststream_internal'}));
is($takings->('INSERT INTO receipt VALUES (1, 5)'),
	'(6,15)', 'deltas: a partial aggregate that is not populated is replaced');
like(
	eval { ask($owner, "SELECT ruststream.derive('stored', deltas => true)") } // $@,
	qr/how a value is stored/,
	'deltas: the log does not have the size of a compressed value');

ask($root, <<'SQL');
CREATE TABLE audit (role name);
GRANT ALL ON audit TO app;
CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.audit VALUES (current_user); END';
CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit();
CREATE EVENT TRIGGER audit_start ON ddl_command_start EXECUTE FUNCTION audit();
CREATE EVENT TRIGGER audit_drop ON sql_drop EXECUTE FUNCTION audit();
ALTER EVENT TRIGGER audit ENABLE ALWAYS;
ALTER EVENT TRIGGER audit_start ENABLE REPLICA;
ALTER EVENT TRIGGER audit_drop ENABLE ALWAYS
SQL
ask($owner, $_)
  for "SELECT ruststream.derive('takings')", "SELECT ruststream.derive('takings', deltas => true)",
  "SELECT ruststream.unsubscribe('takings')", 'DROP TABLE receipt CASCADE', 'DROP MATERIALIZED VIEW stored';
is(ask($owner, 'SELECT DISTINCT role FROM audit'),
	'app', 'deltas: an owner cannot make an event trigger run as a superuser');
ask($root, 'DROP EVENT TRIGGER audit, audit_start, audit_drop');

ask($root, <<'SQL');
CREATE SCHEMA closed;
GRANT USAGE ON SCHEMA closed TO app;
CREATE MATERIALIZED VIEW closed.kinds AS SELECT id, name FROM kind;
ALTER MATERIALIZED VIEW closed.kinds OWNER TO app
SQL
like(
	eval { ask($owner, "SELECT ruststream.derive('closed.kinds', key => '{id}')") } // $@,
	qr/HINT: .*CREATE INDEX CONCURRENTLY ON closed\.kinds \(id\).*GRANT CREATE ON SCHEMA closed TO app/,
	'if the owner may not create the index of a materialized view, the error has the remedies');
ask($root, 'DROP SCHEMA closed CASCADE');

# One session defines a derived table, and a session with other settings follows its definition and does its runs.
for my $case (
	[ 'lc_monetary = "de_DE"', 'lc_monetary = "C"' ],
	[ 'standard_conforming_strings = on', 'standard_conforming_strings = off' ],
	[ 'standard_conforming_strings = off', 'standard_conforming_strings = on' ])
{
	my ($defined_with, $run_with) = @$case;
	next if "@$case" =~ /off/ && $node->pg_version->major >= 19;    # where that setting is always on
	my ($definer, $runner) = map { $node->open_session('shop', 'app') } 1 .. 2;
	my $run = "SELECT ruststream.run_pending('sizes')";

	ask($runner, <<'SQL');
CREATE TABLE file (id int PRIMARY KEY, path text, price money);
CREATE TABLE folder (path text PRIMARY KEY, price money, size int);
INSERT INTO file VALUES (1, 'a\b', 1);
INSERT INTO folder VALUES ('a/b', 1001, 1);
CREATE VIEW filed AS SELECT f.id, d.size FROM file AS f JOIN folder AS d ON (d.path, d.price) = (replace(f.path, '\', '/'), f.price + '1000')
SQL
	ask($definer, $_) for "SET $defined_with", "SELECT ruststream.derive('sizes', 'filed', '{id}', workers => 0)";
	is( eval {
			ask($runner, $_) for "SET $run_with", $run, 'UPDATE folder SET size = 2', $run;
			rows_of($runner, 'sizes');
		} // $@,
		'(1,2)',
		"a key query that was defined with $defined_with works with $run_with");
	ask($runner, $_) for "SELECT ruststream.unsubscribe('sizes')", 'DROP TABLE sizes, file, folder CASCADE';
}

ask($app, <<'SQL');
CREATE DOMAIN code AS text;
CREATE FUNCTION normal(code) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT upper($1)';
CREATE TABLE coded AS SELECT 'a'::code;
CREATE VIEW normals AS SELECT DISTINCT normal(code) FROM coded;
SELECT ruststream.derive('normal', 'normals', '{normal}')
SQL
fresh_rows('normal');
ask($app, $_)
  for "CREATE FUNCTION normal(text) RETURNS text IMMUTABLE LANGUAGE sql AS 'SELECT lower(\$1)'",
  "INSERT INTO coded VALUES ('b')";
is(fresh_rows('normal'), '(A) (B)',
	'a key query does not call a new overload of the function that the view calls for a domain');

ask($app, <<'SQL');
CREATE COLLATION bytes FROM "C";
CREATE TABLE word (word text COLLATE bytes);
CREATE VIEW initials AS SELECT DISTINCT ascii(upper(word)) FROM word;
SELECT ruststream.derive('initial', 'initials', '{ascii}')
SQL
fresh_rows('initial');
ask($app, $_)
  for "ALTER COLLATION bytes RENAME TO old_bytes; CREATE COLLATION bytes (locale = 'C.UTF-8')",
  'INSERT INTO word VALUES (chr(233))';
is(fresh_rows('initial'), '(233)', 'a worker notices that another collation has taken the name of a column\'s');

# ------------------------------------------------------------ a load without statistics

ask($app, <<'SQL');
CREATE SEQUENCE rows_read;
CREATE FUNCTION is_read(int) RETURNS boolean IMMUTABLE COST 0.01 LANGUAGE plpgsql AS $$ BEGIN RETURN nextval('public.rows_read') > 0; END $$;
CREATE TABLE customer (id int PRIMARY KEY) WITH (autovacuum_enabled = off);
CREATE TABLE purchase (id int PRIMARY KEY, customer_id int) WITH (autovacuum_enabled = off);
CREATE INDEX ON purchase (customer_id);
CREATE VIEW bought AS SELECT c.id, count(p.id) FROM customer AS c LEFT JOIN purchase AS p ON is_read(p.id) AND p.customer_id = c.id GROUP BY c.id;
SELECT ruststream.derive('purchases', 'bought', '{id}')
SQL
fresh_rows('purchases');
ask($app, $_) for 'VACUUM customer, purchase', 'INSERT INTO customer VALUES (0); INSERT INTO purchase VALUES (0, 0)';
fresh_rows('purchases');
ask($app,
	'INSERT INTO customer SELECT generate_series(1, 2000); INSERT INTO purchase SELECT i, i % 2000 FROM generate_series(1, 10000) AS i'
);
fresh_rows('purchases');
cmp_ok(ask($app, 'SELECT last_value FROM rows_read'),
	'<', 50000, 'a load into empty sources does not read all rows for each key or range');

# The planner calls this function once per range, so even a range of one row takes longer than a batch should.
ask($app, <<'SQL');
CREATE SEQUENCE plans;
CREATE FUNCTION slow_one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.05), nextval('public.plans'); RETURN 1; END $$;
ANALYZE customer;
CREATE VIEW planned_slowly AS SELECT id, slow_one() FROM customer;
SELECT ruststream.derive('slow_plan', 'planned_slowly')
SQL
fresh_rows('slow_plan');
cmp_ok(ask($app, 'SELECT last_value FROM plans'),
	'<', 200, 'ranges do not shrink to single rows if each has a fixed cost');

# The snapshot of this DROP does not show the subscription, so its rows stay.
ask($root, $_) for 'CREATE DATABASE missed', 'CREATE DATABASE missed_copy';
my ($dropping, $deriving) = map { $node->open_session('missed', $superuser) } 1, 2;
ask($dropping, <<'SQL', 'BEGIN ISOLATION LEVEL REPEATABLE READ', 'SELECT 1');
CREATE EXTENSION ruststream_derive CASCADE;
CREATE TABLE item (id int PRIMARY KEY);
CREATE MATERIALIZED VIEW gone AS TABLE item;
CREATE MATERIALIZED VIEW kept AS TABLE item;
SQL
ask($deriving, q{SELECT ruststream.derive('gone', workers => 0), ruststream.derive('kept', workers => 0)});
ask($dropping, 'DROP MATERIALIZED VIEW gone', 'COMMIT');
system_or_bail('pg_dump', '-Fc', '-f', "$directory/missed", $node->connstr('missed'));
$node->run_log([ 'pg_restore', '-d', 'missed_copy', "$directory/missed" ]);
is($node->safe_psql('missed_copy', q{SELECT subscription FROM ruststream.status WHERE state = 'copied'}),
	'kept', 'a dropped target that we have missed does not fail the restore of the others');

done_testing();
