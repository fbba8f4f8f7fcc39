# An installation that was updated from an earlier version has the same catalog as a new one.
use strict;
use warnings;

use FindBin;
use lib $FindBin::Bin;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# Return one row for each member of the extension, with everything that the scripts define.
my $members = <<'SQL';
SELECT m.identity || E'\n' || concat_ws(E'\n', m.definition, 'comment: ' || obj_description(m.objid, m.catalog), 'rights: ' || m.rights)
FROM (
	SELECT d.classid::regclass::text AS catalog, d.objid,
		pg_describe_object(d.classid, d.objid, 0) AS identity,
		CASE d.classid
			WHEN 'pg_proc'::regclass THEN pg_get_functiondef(d.objid)
			WHEN 'pg_class'::regclass THEN (
				SELECT concat_ws(E'\n', c.relkind, c.relrowsecurity, c.reloptions::text, c.relreplident,
					(SELECT string_agg(concat_ws(' ', a.attnum - (SELECT count(*) FROM pg_attribute AS x
								WHERE x.attrelid = c.oid AND x.attisdropped AND x.attnum < a.attnum),
							a.attname, format_type(a.atttypid, a.atttypmod), a.attnotnull, a.attidentity,
							pg_get_expr(f.adbin, f.adrelid), a.attacl, col_description(c.oid, a.attnum)), E'\n' ORDER BY a.attnum)
					 FROM pg_attribute AS a LEFT JOIN pg_attrdef AS f ON f.adrelid = a.attrelid AND f.adnum = a.attnum
					 WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped),
					(SELECT string_agg(concat_ws(' ', o.conname, pg_get_constraintdef(o.oid)), E'\n' ORDER BY o.conname)
					 FROM pg_constraint AS o WHERE o.conrelid = c.oid),
					(SELECT string_agg(pg_get_indexdef(i.indexrelid), E'\n' ORDER BY i.indexrelid::regclass::text)
					 FROM pg_index AS i WHERE i.indrelid = c.oid),
					(SELECT string_agg(concat_ws(' ', pg_get_triggerdef(t.oid), t.tgenabled), E'\n' ORDER BY t.tgname)
					 FROM pg_trigger AS t WHERE t.tgrelid = c.oid AND NOT t.tgisinternal),
					(SELECT string_agg(concat_ws(' ', p.polname, p.polcmd, p.polroles::regrole[], pg_get_expr(p.polqual, c.oid),
							pg_get_expr(p.polwithcheck, c.oid)), E'\n' ORDER BY p.polname)
					 FROM pg_policy AS p WHERE p.polrelid = c.oid),
					CASE WHEN c.relkind = 'v' THEN pg_get_viewdef(c.oid) END,
					(SELECT concat_ws(' ', 'dumped', e.extcondition[array_position(e.extconfig, c.oid)])
					 FROM pg_extension AS e WHERE e.extname = 'ruststream' AND c.oid = ANY (e.extconfig)))
				FROM pg_class AS c WHERE c.oid = d.objid)
			WHEN 'pg_type'::regclass THEN (
				SELECT concat_ws(' ', t.typtype,
					(SELECT string_agg(l.enumlabel, ',' ORDER BY l.enumsortorder) FROM pg_enum AS l WHERE l.enumtypid = t.oid),
					(SELECT string_agg(concat_ws(' ', a.attname, format_type(a.atttypid, a.atttypmod)), ',' ORDER BY a.attnum)
					 FROM pg_attribute AS a WHERE a.attrelid = t.typrelid AND a.attnum > 0 AND NOT a.attisdropped))
				FROM pg_type AS t WHERE t.oid = d.objid)
			WHEN 'pg_event_trigger'::regclass THEN (
				SELECT concat_ws(' ', t.evtevent, t.evtfoid::regprocedure, t.evtenabled, t.evttags) FROM pg_event_trigger AS t WHERE t.oid = d.objid)
		END AS definition,
		(SELECT string_agg(r::text, ',' ORDER BY r::text) FROM unnest(CASE d.classid
			WHEN 'pg_proc'::regclass THEN (SELECT proacl FROM pg_proc WHERE oid = d.objid)
			WHEN 'pg_class'::regclass THEN (SELECT relacl FROM pg_class WHERE oid = d.objid)
			WHEN 'pg_type'::regclass THEN (SELECT typacl FROM pg_type WHERE oid = d.objid)
			WHEN 'pg_namespace'::regclass THEN (SELECT nspacl FROM pg_namespace WHERE oid = d.objid)
		END) AS r) AS rights
	FROM pg_depend AS d JOIN pg_extension AS e ON e.oid = d.refobjid AND d.refclassid = 'pg_extension'::regclass
	WHERE d.deptype = 'e' AND e.extname = 'ruststream') AS m
ORDER BY 1
SQL

my $node = new_node('upgrade', extension => 0);

# Insert a subscription as an earlier version did.  That version's SQL functions cannot do it, because they already call
# the new library.
sub subscribe_to_leases
{
	my ($database, $deliveries_per_commit) = @_;
	$node->safe_psql($database, <<"SQL");
CREATE TABLE leased (id bigint PRIMARY KEY, locked_until timestamptz);
CREATE INDEX ON leased (id);
CREATE TABLE handled (id bigint);
CREATE FUNCTION handle(task leased) RETURNS void LANGUAGE sql AS 'INSERT INTO handled VALUES (task.id)';
INSERT INTO leased SELECT generate_series(1, 3);
INSERT INTO ruststream.queue (relation, id_column, fifo, locked_until_column, wake)
	VALUES ('leased', 'id', false, 'locked_until', false);
INSERT INTO ruststream.subscription (name, queue, handler, handler_oid, owner, owner_name, database, system_identifier, paused,
		workers, retry_delay, backoff, max_retry_delay, lease, poll_interval, deliveries_per_commit, max_commit_wait)
	SELECT 'leased', 'leased', 'public.handle(leased)', 'handle'::regproc, u.usesysid, u.usename, d.oid,
		(pg_control_system()).system_identifier, false, 1, '1 s', 'constant', '1 s', '30 s', '5 s', $deliveries_per_commit, '10 ms'
	FROM pg_user AS u, pg_database AS d WHERE u.usename = current_user AND d.datname = current_database();
SQL
	return;
}

my @old = map { /--([0-9.]+)\.sql$/ ? $1 : () } grep { !/--.*--/ } glob(source_dir() . '/ruststream--*.sql');

$node->safe_psql('postgres', 'CREATE DATABASE fresh');
$node->safe_psql('fresh', 'CREATE EXTENSION ruststream');
my $current = $node->safe_psql('fresh', "SELECT extversion FROM pg_extension WHERE extname = 'ruststream'");
my $fresh = $node->safe_psql('fresh', $members);
cmp_ok(length $fresh, '>', 10_000, 'the query of the catalog returns something');

for my $version (grep { $_ ne $current } @old)
{
	(my $database = "from_$version") =~ tr/./_/;
	$node->safe_psql('postgres', "CREATE DATABASE $database");
	$node->safe_psql($database, "CREATE EXTENSION ruststream VERSION '$version'");
	subscribe_to_leases($database, 5);

	# Follow docs/installing.md.  The subscription stays enabled, and writers continue.
	$node->restart;
	$node->safe_psql($database, 'INSERT INTO leased VALUES (4)');
	# Meanwhile, a session reads our tables in the same order as the supervisor.
	my ($reader, $updater) = map { $node->background_psql($database) } 1 .. 2;
	$reader->query_safe('BEGIN; TABLE ruststream.subscription');
	$updater->query_until(qr/started/, "\\echo started\nALTER EXTENSION ruststream UPDATE;\n");
	wait_for($node, "SELECT wait_event = 'relation' FROM pg_stat_activity WHERE query LIKE 'ALTER EXTENSION%'",
		'the update waits for a reader');
	$reader->query_safe('TABLE ruststream.queue; COMMIT');
	$_->quit foreach $reader, $updater;
	is($node->safe_psql($database, 'SELECT deliveries_per_commit FROM ruststream.subscription'), '1',
		"subscriptions to lease queues claim one row at a time after an update from $version");
	wait_for($node, 'SELECT count(*) = 4 FROM handled', "workers deliver the tasks that were there before an update from $version", 't', $database);
	is($node->safe_psql($database, $members), $fresh, "after an update from $version, the catalog is that of a new installation");
}

# Between an upgrade of the library and ALTER EXTENSION .. UPDATE, the tables are still of the
# earlier version.  Writers of a followed table must continue to work, and their changes must be
# recorded.
$node->safe_psql('fresh', <<'SQL');
CREATE TABLE article (id int PRIMARY KEY);
CREATE FUNCTION handle(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('article', 'handle', backfill => false, workers => 0);
ALTER TABLE ruststream.subscription ADD COLUMN of_another_version text;
INSERT INTO article VALUES (1);
SQL
is($node->safe_psql('fresh', 'SELECT key FROM handle_changes'), '1', 'changes are recorded between the two steps of an upgrade');
my ($status, undef, $error) = $node->psql('fresh', "SELECT ruststream.pause('handle')");
like($error, qr/HINT:  Run ALTER EXTENSION ruststream UPDATE/, 'other functions ask for the update');

# Replace the plain SQL edition, which an ordinary role has installed, by the extension.
my $script = PostgreSQL::Test::Utils::tempdir() . '/ruststream.sql';
system_or_bail('make', '-s', '-C', source_dir(), "PLAIN_SCRIPT=$script", 'plain');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
$node->safe_psql('postgres', 'CREATE DATABASE from_plain OWNER app');
$node->safe_psql('from_plain', slurp_file($script), extra_params => [ '-U', 'app' ]);
$node->safe_psql('from_plain', <<'SQL', extra_params => [ '-U', 'app' ]);
CREATE SCHEMA app;
SET search_path = app;
SELECT ruststream.create_queue('jobs');
CREATE TABLE handled (id bigint);
CREATE FUNCTION handle(task jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS
	'BEGIN INSERT INTO handled VALUES (task.id); RETURN ruststream.ack(); END';
SELECT ruststream.subscribe('jobs', 'jobs', 'handle');
SELECT ruststream.publish('jobs', '{}');
CALL ruststream.drain('jobs');
SELECT ruststream.publish('jobs', '{}');

-- A followed table, with changes that wait, and one whose subscription is paused.
CREATE TABLE article (id int PRIMARY KEY, title text);
CREATE TABLE indexed (id int PRIMARY KEY, title text);
CREATE FUNCTION index_article(changed int) RETURNS void LANGUAGE sql AS $$
	INSERT INTO indexed SELECT * FROM article WHERE id = changed ON CONFLICT (id) DO UPDATE SET title = excluded.title $$;
SELECT ruststream.on_change('article', 'index_article'), ruststream.on_change('article', 'index_article', name => 'paused');
SELECT ruststream.pause('paused');
INSERT INTO article VALUES (1, 'waits');

-- Rows that share a run, a schedule, and a queue for workers in other languages.
SELECT ruststream.create_queue('keyed', partition_key => true), ruststream.create_queue('outside');
CREATE TABLE run (id bigint);
CREATE FUNCTION run(task keyed) RETURNS void LANGUAGE sql AS 'INSERT INTO run VALUES (task.id)';
SELECT ruststream.subscribe('keyed', 'keyed', 'run', "coalesce" => true), ruststream.subscribe('outside', 'outside', NULL);
INSERT INTO keyed (partition_key) VALUES ('a'), ('a'), ('a');
INSERT INTO outside (payload) VALUES ('1');
CREATE TABLE tick (at timestamptz);
CREATE FUNCTION tick(at timestamptz) RETURNS void LANGUAGE sql AS 'INSERT INTO tick VALUES (at)';
SELECT ruststream.schedule('tick', '1 s', 'tick');
SQL
my $plan = 'SELECT * FROM ruststream.transaction_plan ORDER BY 1, 2, 3, 4';
my $plain_plan = $node->safe_psql('from_plain', $plan);
$node->safe_psql('from_plain', "CREATE EXTENSION ruststream VERSION 'plain'; ALTER EXTENSION ruststream UPDATE");
wait_for($node, 'SELECT count(*) = 2 FROM app.handled', 'workers deliver the tasks that the plain SQL edition has left', 't', 'from_plain');
is($node->safe_psql('from_plain', $members), $fresh, 'after replacing the plain SQL edition, the catalog is that of a new installation');
is($plain_plan, $node->safe_psql('from_plain', $plan), 'both editions have the same transaction plan');

sub from_plain { return $node->safe_psql('from_plain', $_[0], extra_params => [ '-U', 'app' ]) }
from_plain(q{INSERT INTO app.article VALUES (2, 'new'); UPDATE app.article SET title = 'changed' WHERE id = 1});
from_plain(q{CALL ruststream.wait_for('index_article')});
is(from_plain(q{SELECT string_agg(title, ',' ORDER BY id) FROM app.indexed}), 'changed,new', 'changes from before and after the replacement are handled');
is(from_plain(q{SELECT state, ready > 0 FROM ruststream.status WHERE subscription = 'paused'}), 'paused|t', 'a paused subscription stays paused');
wait_for($node, 'SELECT count(*) > 0 FROM app.tick', 'schedules run', 't', 'from_plain');
wait_for($node, q{SELECT string_agg(id::text, ',') = '3' FROM app.run}, 'rows that coalesce share a run', 't', 'from_plain');
is(from_plain(q{BEGIN; SELECT ruststream.settle('outside', id) FROM ruststream.claim('outside'); COMMIT; SELECT count(*) FROM app.outside}), "\n0",
	'workers in other languages can still claim');
from_plain('DROP TABLE app.article');
is(from_plain(q{SELECT to_regclass('app.index_article_changes'), count(*) FROM ruststream.status WHERE subscription IN ('index_article', 'paused')}), '|0',
	'dropping a followed table drops its change queues');

done_testing();
