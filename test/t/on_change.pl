# Functions that run after a change, with workers.  Sessions change, delete, move and insert
# articles, with rollbacks, savepoints and late commits, and workers are killed.  A search table and
# the number of articles per category must then be correct.  Also dumps and replication.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use IPC::Run ();
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('on_change', init => { allows_streaming => 'logical' }, conf => <<'CONF');
max_connections = 60
restart_after_crash = on
ruststream.crash_restart_delay = 100ms
synchronous_commit = off
CONF

sub ask
{
	my ($sql, $database) = @_;
	return $node->safe_psql($database // 'postgres', $sql);
}

my $schema = <<'SQL';
CREATE TABLE article (id bigint PRIMARY KEY, category_id int, title text);
CREATE TABLE found (article_id bigint PRIMARY KEY, title text);
CREATE TABLE counted (category_id int PRIMARY KEY, articles bigint);
CREATE FUNCTION index_article(article_id bigint) RETURNS void LANGUAGE sql AS $$
	DELETE FROM found AS f WHERE f.article_id = $1;
	INSERT INTO found SELECT id, title FROM article WHERE id = $1 $$;
CREATE FUNCTION count_articles(category_id int) RETURNS void LANGUAGE sql AS $$
	INSERT INTO counted SELECT $1, count(*) FROM article AS a WHERE a.category_id = $1
	ON CONFLICT (category_id) DO UPDATE SET articles = excluded.articles $$;
SQL
ask($schema);
ask("INSERT INTO article SELECT i, i % 7, 'title ' || i FROM generate_series(1, 2500) AS i");
ask("SELECT ruststream.on_change('article', 'index_article', columns => '{title}', workers => 2),
	ruststream.on_change('article', 'count_articles', key => '{category_id}', workers => 2)");

# Return the number of errors in the search table, for articles from an id on.
sub differences
{
	my ($from, $database) = @_;
	return ask(<<"SQL", $database);
SELECT count(*) FROM (SELECT * FROM article WHERE id >= $from) AS a
	FULL JOIN (SELECT * FROM found WHERE article_id >= $from) AS f ON f.article_id = a.id
	WHERE a.title IS DISTINCT FROM f.title
SQL
}
my $wrong_counts = <<'SQL';
SELECT count(*) FROM (SELECT category_id, count(*) FROM article GROUP BY 1) AS a FULL JOIN counted AS c USING (category_id)
	WHERE coalesce(a.count, 0) IS DISTINCT FROM c.articles
SQL

sub wait_for_changes
{
	my ($database) = @_;
	ask("CALL ruststream.wait_for('$_', '60 s')", $database) foreach 'index_article', 'count_articles';
	return;
}

# Backfill the existing rows.  There are so many that this takes several backfill tasks.
wait_for_changes();
is(differences(0), '0', 'existing rows are handled');
is(ask($wrong_counts), '0', 'the numbers of all categories are correct');

my $script = $node->basedir . '/write.sql';
append_to_file($script, <<'PGBENCH');
\set id random(1, 500)
\set other random(1, 500)
\set category random(0, 6)
\set what random(1, 4)
BEGIN;
\if :what = 1
UPDATE article SET title = 'title ' || random() WHERE id = :id;
\elif :what = 2
UPDATE article SET category_id = :category WHERE id = :id;
\elif :what = 3
DELETE FROM article WHERE id = :id;
\else
INSERT INTO article VALUES (:id, :category, 'new') ON CONFLICT (id) DO UPDATE SET title = excluded.title, category_id = excluded.category_id;
\endif
SAVEPOINT s;
DELETE FROM article WHERE id = :other;
ROLLBACK TO s;
\sleep :what ms
\if :other < 100
ROLLBACK;
\else
COMMIT;
\endif
PGBENCH

sub start_writers
{
	my ($times) = @_;
	my ($out, $err) = ('', '');
	return IPC::Run::start([ 'pgbench', '-n', '-c', '10', '-t', $times, '-f', $script, $node->connstr('postgres') ],
		'>', \$out, '2>', \$err);
}

my $errors = 0;
my $run = start_writers(100);
foreach my $round (1 .. 10)
{
	ask("SELECT count(pg_terminate_backend(pid)) FROM (SELECT pid FROM ruststream.stat_worker WHERE state = 'delivering' LIMIT 1) AS w")
	  if $round % 3 == 0;
	ask("UPDATE article SET title = 'round $round, ' || id WHERE id > 2400 + 5 * $round");
	ask("DELETE FROM article WHERE id = 2400 + $round");
	ask("CALL ruststream.wait_for('index_article', '60 s')");
	$errors += differences(1000);
}
$run->finish;
is($errors, 0, 'after wait_for, a session sees the results of its own changes, while others write');
foreach my $kill (1 .. 2)
{
	my $offset = -s $node->logfile;

	$run = start_writers(20);
	$node->poll_query_until('postgres', "SELECT deliveries > $kill FROM ruststream.stat_subscription WHERE subscription = 'index_article'");
	kill 'KILL', ask("SELECT pid FROM ruststream.stat_worker ORDER BY state = 'delivering' DESC, pid LIMIT 1");
	$run->finish;
	$node->wait_for_log(qr/ready to accept connections/, $offset);
	wait_until($node, 'SELECT true');
	wait_for_changes();
	is(differences(0), '0', "killed $kill: the search table is correct");
	is(ask($wrong_counts), '0', "killed $kill: the numbers of all categories are correct");
}

# wait_for waits for a transaction that began first and committed last, but not for an open one.
my $late = $node->background_psql('postgres', on_error_stop => 1);
$late->query_safe("BEGIN; UPDATE article SET title = 'late' WHERE id = 2001");
ask("UPDATE article SET title = 'early' WHERE id = 2002");
ask("CALL ruststream.wait_for('index_article', '60 s')");
is(ask('SELECT title FROM found WHERE article_id = 2002'), 'early', 'wait_for does not wait for an open transaction');
$late->query_safe('COMMIT');
$late->quit;
ask("CALL ruststream.wait_for('index_article', '60 s')");
is(ask('SELECT title FROM found WHERE article_id = 2001'), 'late', 'wait_for waits for the transaction when it has committed');

# TRUNCATE also records rows that the snapshot of its transaction does not show.
my $old = $node->background_psql('postgres', on_error_stop => 1);
$old->query_safe('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
ask("INSERT INTO article VALUES (9999, 1, 'unseen')");
ask("CALL ruststream.wait_for('index_article', '60 s')");
$old->query_safe('TRUNCATE article; COMMIT');
$old->quit;
wait_for_changes();
is(ask('SELECT count(*) FROM found'), '0', 'after TRUNCATE, the search table is empty');

# ------------------------------------------------------------- dump and restore

# The dump has the current name of the column.  In the copy, the column has another number.
ask('ALTER TABLE article ADD gone int, ADD heading text');
ask('UPDATE article SET heading = title; ALTER TABLE article DROP gone, DROP title; ALTER TABLE article RENAME heading TO title');
ask("SELECT ruststream.on_change('article', 'index_article', columns => '{title}', workers => 2)");
ask('ALTER TABLE article RENAME title TO headline');
ask("CREATE OR REPLACE FUNCTION index_article(article_id bigint) RETURNS void LANGUAGE sql AS \$\$
	DELETE FROM found AS f WHERE f.article_id = \$1;
	INSERT INTO found SELECT id, headline FROM article WHERE id = \$1 \$\$");
ask("INSERT INTO article SELECT i, 1, 'before' FROM generate_series(1, 3) AS i");
wait_for_changes();
ask('CREATE DATABASE copy');
my $dump = $node->basedir . '/dump.sql';
$node->command_ok([ 'pg_dump', '-f', $dump, $node->connstr('postgres') ], 'dump');
$node->command_ok([ 'psql', '-X', '-q', '-v', 'ON_ERROR_STOP=1', '-f', $dump, $node->connstr('copy') ], 'restore');
is(ask('SELECT count(*) FROM index_article_changes', 'copy'), '0', 'a restore records nothing');
like(ask('SELECT DISTINCT state FROM ruststream.status', 'copy'), qr/^copied$/, 'status shows that the subscription was copied');
ask("UPDATE article SET headline = 'in between' WHERE id = 1", 'copy');
is(ask('SELECT key FROM index_article_changes', 'copy'), '1', 'changes in the copy are recorded before resume');
ask("SELECT ruststream.resume('index_article'), ruststream.resume('count_articles')", 'copy');
ask("UPDATE article SET headline = 'after' WHERE id = 2; UPDATE article SET category_id = 2 WHERE id = 3", 'copy');
wait_for_changes('copy');
is(ask('SELECT string_agg(title, \',\' ORDER BY article_id) FROM found', 'copy'), 'in between,after,before', 'the handlers run in the copy after resume');
is(ask("SELECT string_agg(title, ',') FROM found"), 'before,before,before', 'the original is unchanged');
ask('DROP TABLE article', 'copy');
is(ask("SELECT count(*) FROM ruststream.status; SELECT to_regclass('index_article_changes')", 'copy'), "0\n",
	'dropping the table in the copy also drops its queue and its subscription');

# ------------------------------------------------------------------ replication

# session_replication_role = replica records nothing; ENABLE ALWAYS does, also on a subscriber.
my $unrecorded = "SET session_replication_role = replica; UPDATE article SET headline = 'replica' WHERE id = 1";
ask("SELECT ruststream.pause('index_article')");
ask($unrecorded);
is(ask('SELECT count(*) FROM index_article_changes'), '0', 'session_replication_role = replica records nothing');

ask('CREATE DATABASE subscriber');
ask("CREATE EXTENSION ruststream; $schema", 'subscriber');
ask("SELECT ruststream.on_change('article', 'index_article')", 'subscriber');
ask('ALTER TABLE article ENABLE ALWAYS TRIGGER ruststream_index_article_changes', 'subscriber');
ask('ALTER TABLE article RENAME headline TO title');
ask("CREATE PUBLICATION p FOR TABLE article; SELECT pg_create_logical_replication_slot('s', 'pgoutput')");
ask("CREATE SUBSCRIPTION s CONNECTION \$\$" . $node->connstr('postgres') . "\$\$ PUBLICATION p WITH (create_slot = false, slot_name = 's')",
	'subscriber');
ask("UPDATE article SET title = 'replicated' WHERE id = 2");
wait_for($node, 'SELECT string_agg(title, \',\' ORDER BY article_id) FROM found',
	'the handlers run for changes that a subscriber receives', 'replica,replicated,before', 'subscriber');
ask('DROP SUBSCRIPTION s', 'subscriber');

# The table can be dropped while its changes are handled.  Neither side may wait for the other
# forever.
ask("SELECT ruststream.resume('index_article')");
ask("INSERT INTO article SELECT i, 1, 'dropped' FROM generate_series(10000, 12000) AS i");
ask('DROP TABLE article');
is(ask('SELECT count(*) FROM ruststream.status'), '0', 'dropping the table during a run also deletes its subscriptions');

done_testing();
