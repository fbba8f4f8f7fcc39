# Runs write the heap and the indexes of a materialized view themselves.  While writers and runs continue, refresh it,
# index it, rewrite it and kill its workers.  It must then equal its query and pass amcheck, also on a standby.
#
# MODEL_ROUNDS sets the number of rounds.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'derive_matview',
	keep_sessions => 0,
	views => 1,
	init => { allows_streaming => 'logical' },
	conf => <<'CONF');
ruststream.max_workers = 4
ruststream.crash_restart_delay = 0
restart_after_crash = on
wal_consistency_checking = 'heap, heap2, btree'
wal_keep_size = 1GB
log_statement = none
client_min_messages = error
jit = off
CONF
need_failpoints($node);
my $session = $node->open_session('postgres');

ask_uses(\$session);

# A change of "plain" allows a HOT update, and one of "summarized" needs only the BRIN index.  "body" is toasted.
ask(<<'SQL');
CREATE EXTENSION amcheck;
CREATE PUBLICATION everything FOR ALL TABLES;
CREATE TABLE item (id int PRIMARY KEY, kind int NOT NULL, plain int DEFAULT 0, summarized int DEFAULT 0, body text);
CREATE INDEX ON item (kind);
INSERT INTO item SELECT i, i % 7 FROM generate_series(1, 300) AS i;
CREATE VIEW query AS SELECT kind, id, plain, summarized, body, ARRAY[kind, id] AS tags FROM item;
-- Each change moves the rows of a kind through the values of a unique index.
CREATE VIEW ranked_query AS SELECT kind, id, row_number() OVER (PARTITION BY kind ORDER BY plain, id) AS place FROM item;
CREATE MATERIALIZED VIEW single WITH (fillfactor = 70) AS TABLE query;
CREATE MATERIALIZED VIEW by_id AS TABLE query;
CREATE MATERIALIZED VIEW ranked AS TABLE ranked_query;
CREATE INDEX ON single (md5(body)) WHERE body IS NOT NULL;
CREATE INDEX ON single USING brin (summarized);
CREATE INDEX ON single USING gin (tags);
CREATE INDEX ON single USING hash (kind);
CREATE UNIQUE INDEX ON single (kind, id);
CREATE UNIQUE INDEX ON by_id (id);
CREATE UNIQUE INDEX ON ranked (kind, place);
SELECT ruststream.derive('single', key => '{kind, id}'), ruststream.derive('by_id', key => '{id}'),
	ruststream.derive('ranked', key => '{kind, id}', consistent => true);
SQL
ask(q{SELECT FROM pg_create_logical_replication_slot('published', 'pgoutput')});
my %queries = (single => 'query', by_id => 'query', ranked => 'ranked_query');
my @views = sort keys %queries;

$node->backup('backup');
my $standby = RuststreamNode->new('standby');
$standby->init_from_backup($node, 'backup', has_streaming => 1);
$standby->start;

my $script = $node->basedir . '/changes.sql';
append_to_file($script, <<'SQL');
\set id random(1, 400)
\set choice random(1, 6)
\if :choice = 1
	DELETE FROM item WHERE id = :id;
\elif :choice = 2
	INSERT INTO item VALUES (:id, :id % 5) ON CONFLICT (id) DO UPDATE SET kind = (item.kind + 1) % 7;
\elif :choice = 3
	UPDATE item SET body = (SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 100)) WHERE id = :id;
\elif :choice = 4
	UPDATE item SET summarized = summarized + 1 WHERE id = :id;
\else
	UPDATE item SET plain = plain + 1 WHERE id = :id;
\endif
SQL

# Call a function while two sessions change the source.
sub beside_writers
{
	my ($work) = @_;
	my $output;
	my $writers =
	  IPC::Run::start([ qw(pgbench -n -c 2 -R 300 -T 600 -f), $script, $node->connstr('postgres') ], '>&', \$output);

	await_run();
	$work->();
	$writers->kill_kill;
	wait_until($node, q{SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'}, 0);
	return;
}

# Wait until a run has written each view.
sub await_run
{
	for my $view (@views)
	{
		my $newest = "SELECT max(xmin::text::bigint) FROM $view";

		wait_until($node, "SELECT ($newest) > " . ask('SELECT pg_current_xact_id()'));
	}
	return;
}

# SIGKILL restarts the whole server.  It hits a run that has written the heap, and waits in the expression of an index.
sub crash
{
	my $offset = -s $node->logfile;
	my $holder = $node->open_session('postgres');
	my $waiting = q{FROM pg_stat_activity WHERE backend_type = 'ruststream worker' AND wait_event = 'advisory'};

	$holder->do('SELECT pg_advisory_lock(1)');
	ask('UPDATE item SET kind = (kind + 1) % 7');
	wait_until($node, "SELECT count(*) > 0 $waiting");
	kill 'KILL', ask("SELECT min(pid) $waiting");
	$node->wait_for_log(qr/ready to accept connections/, $offset);
	$session = $node->open_session('postgres');
	return;
}

# Return the rows that differ from the queries, the complaints of amcheck, and the rows that other indexes do not find.
sub mistakes
{
	my ($server) = @_;
	my $check = $server == $node ? 'bt_index_parent_check' : 'bt_index_check';

	return RuststreamNode::rows_of(
		$server->open_session('postgres'),
		join ';',
		'SET enable_seqscan = off',
		(map { <<"SQL" } @views), <<'SQL');
SELECT '$_ has ' || r::text FROM (TABLE $_ EXCEPT ALL TABLE $queries{$_}) AS r;
SELECT '$_ lacks ' || r::text FROM (TABLE $queries{$_} EXCEPT ALL TABLE $_) AS r;
SELECT msg FROM verify_heapam('$_', check_toast => true);
SELECT 'amcheck' FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid JOIN pg_am AS a ON a.oid = c.relam
WHERE CASE WHEN i.indrelid = '$_'::regclass AND a.amname = 'btree' THEN $check(c.oid, true)::text <> '' END
SQL
SELECT 'an index lacks ' || id FROM item AS i
WHERE i.id <> ALL (ARRAY(SELECT s.id FROM single AS s WHERE s.tags @> ARRAY[i.kind, i.id]))
	OR i.id <> ALL (ARRAY(SELECT s.id FROM single AS s WHERE s.summarized = i.summarized))
	OR i.id <> ALL (ARRAY(SELECT s.id FROM single AS s WHERE s.kind = i.kind))
SQL
}

sub check
{
	my ($what) = @_;

	ask("CALL ruststream.wait_for(timeout => '$PostgreSQL::Test::Utils::timeout_default s')");
	is(mistakes($node), '', "after $what, the views are right and pass amcheck");
	$node->wait_for_catchup($standby);
	is(mistakes($standby), '', "after $what, so do those of the standby");
	is($standby->safe_psql('postgres', 'SELECT bool_or(method IS NOT NULL) FROM ruststream.sources'),
		't', 'the standby computes costs');
	return;
}

ask(<<'SQL');
CREATE FUNCTION stall(id int) RETURNS int LANGUAGE plpgsql IMMUTABLE SET lock_timeout = 0 AS
	'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN id; END';
CREATE INDEX ON single (stall(id));
SQL
my @commands = (
	['REFRESH MATERIALIZED VIEW %s'],
	['REFRESH MATERIALIZED VIEW CONCURRENTLY %s'],
	[ 'VACUUM FULL %s', 'VACUUM %s' ],
	[ 'DROP INDEX CONCURRENTLY IF EXISTS %1$s_late', 'CREATE INDEX CONCURRENTLY %1$s_late ON %1$s (id, kind)' ]);

for (1 .. $ENV{MODEL_ROUNDS} // 2)
{
	for my $commands (@commands)
	{
		beside_writers(
			sub {
				for my $view ((@views) x 2)
				{
					ask(sprintf $_, $view) for @$commands;
				}
				await_run();
			});
		check(sprintf $commands->[-1], 'name');
	}
	beside_writers(\&crash);
	check('a kill');
}

# If a kill hits a write of a single key, that key counts as failed once.
is(ask(q{SELECT message FROM ruststream.failure WHERE message <> 'the function has crashed its worker'}),
	'', 'no other run has failed');
is( ask(q{SELECT count(*) FILTER (WHERE position('item'::bytea IN data) > 0) > 0, count(*) FILTER (WHERE position('single\000'::bytea IN data) > 0)
	FROM pg_logical_slot_get_binary_changes('published', NULL, NULL, 'proto_version', '1', 'publication_names', 'everything')
	WHERE get_byte(data, 0) = ascii('R')}),
	't|0',
	'a publication of all tables sends the source, but no materialized view');

# Rows swap the values of a unique index across ranges, batches, and the pieces of a consistent run.
ask($_) for 'ALTER SYSTEM SET ruststream_derive.key_limit = 3', 'SELECT pg_reload_conf()', <<'SQL';
CREATE TABLE seat (id int PRIMARY KEY, place int);
INSERT INTO seat SELECT i, i FROM generate_series(1, 200) AS i;
CREATE MATERIALIZED VIEW seated AS TABLE seat;
CREATE UNIQUE INDEX ON seated (place);
SQL
my $wrong_seats = 'SELECT count(*) FROM seat FULL JOIN seated USING (id, place) WHERE seat IS NULL OR seated IS NULL';

for my $way ('consistent => false', 'consistent => true')
{
	ask($_)
	  for 'UPDATE seat SET place = 201 - place', "SELECT ruststream.derive('seated', retry_delay => '10 ms', $way)",
	  "CALL ruststream.wait_for('seated')",
	  'UPDATE seat SET place = (SELECT o.place FROM seat AS o WHERE o.id = 24 - seat.id) WHERE id BETWEEN 4 AND 20',
	  "CALL ruststream.wait_for('seated')";
	is(ask($wrong_seats), 0, "with $way, rows swap unique values that no batch has together");
}
ask(q{SELECT ruststream.derive('seated'); UPDATE seat SET place = CASE id WHEN 1 THEN 100 ELSE 0 END WHERE id <= 2});
wait_for(
	$node,
	"SELECT ($wrong_seats) = 2 AND EXISTS (SELECT FROM ruststream.failure WHERE message LIKE '%seated_place_idx%')",
	'a real duplicate fails alone');

done_testing();
