# Commands that move all rows of a table to a new file: VACUUM FULL and CLUSTER, and from PostgreSQL 19 on also REPACK.
# They invalidate the index pages that dead_pages.c remembers, and REPACK (CONCURRENTLY) runs beside deliveries.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'repack',
	views => 1,
	conf =>
	  "wal_level = replica\nmax_wal_senders = 4\nautovacuum = off\nlog_statement = none\nclient_min_messages = error");
my ($admin, $old, $delivery, $writer) = map { $node->open_session('postgres') } 1 .. 4;

my @commands = ('VACUUM FULL %s', 'CLUSTER %1$s USING %1$s_pkey');
push @commands, 'REPACK %s', 'REPACK (CONCURRENTLY) %s' if $node->pg_version->major >= 19;

ask($admin, <<'SQL');
CREATE TABLE task (id int PRIMARY KEY, kind int NOT NULL DEFAULT 0);
CREATE TABLE done (id int, kind int NOT NULL);
CREATE FUNCTION handle(task task) RETURNS void LANGUAGE sql AS 'INSERT INTO done VALUES (task.id, task.kind)';
SELECT ruststream.attach_queue('task', 'id', delete_finished => true);
SELECT ruststream.subscribe('handle', 'task', 'handle', workers => 0);
SQL

# ------------------------------------------------------------------- dead pages

# Return the number of index entries that a claim reads in the empty queue.
sub entries_read
{
	my $count = "SELECT pg_stat_get_tuples_returned('task_pkey'::regclass)";
	my @counts;

	for (1, 2)
	{
		ask($delivery, "CALL ruststream.drain('handle')");
		ask($delivery, 'SELECT pg_stat_force_next_flush()');
		push @counts, ask($delivery, $count);
	}
	return $counts[1] - $counts[0];
}

for my $command (map { sprintf $_, 'task' } @commands)
{
	ask($admin, 'TRUNCATE task, done; INSERT INTO task SELECT generate_series(1001, 5000)');
	# This snapshot keeps the entries of the deleted rows.  It holds no lock on the queue.
	ask($old, 'BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
	ask($admin, 'DELETE FROM task');
	cmp_ok(entries_read(), '<', 2000, "before $command, a claim skips dead pages");

	# These rows get the page numbers that the session remembers as dead.
	ask($admin, 'INSERT INTO task SELECT generate_series(1, 1000)');
	ask($admin, $command);
	ask($delivery, "CALL ruststream.drain('handle')");
	is(ask($admin, 'SELECT count(*), count(DISTINCT id) FROM done'),
		'1000|1000', "after $command, claims find every row");
	ask($old, 'COMMIT');
}

# ----------------------------------------------------------- beside the workers

ask($admin, <<'SQL');
TRUNCATE done;
ALTER TABLE done ADD PRIMARY KEY (kind, id);
CREATE SEQUENCE ids;
CREATE VIEW counted AS SELECT kind, count(*) AS tasks FROM done GROUP BY kind;
SELECT ruststream.derive('total', 'counted', key => '{kind}');
SELECT ruststream.alter_subscription('handle', workers => 2);
CREATE TABLE published (LIKE task);
CREATE TABLE ending ();
-- Each kind has one transaction, so no later change can repair a wrong total.
CREATE PROCEDURE publish() LANGUAGE plpgsql AS $$
BEGIN
	FOR kind IN 1 .. 1000000 LOOP
		WITH new AS (INSERT INTO task SELECT nextval('ids'), kind FROM generate_series(1, 3) RETURNING *) INSERT INTO published TABLE new;
		EXIT WHEN EXISTS (TABLE ending);
		COMMIT;
		PERFORM pg_sleep(0.005);
	END LOOP;
END $$;
SQL
$writer->do('CALL publish()', { pg_async => PG_ASYNC });

for my $command (@commands)
{
	for my $table (qw(task done total))
	{
		my $before = ask($admin, 'SELECT count(*) FROM total');
		wait_until($node, "SELECT count(*) > $before FROM total");
		# REPACK (CONCURRENTLY) strengthens its lock at the end, which can cause a deadlock.
		until (eval { ask($admin, sprintf $command, $table); 1 })
		{
			die $@ if $admin->state ne '40P01';
		}
	}
}
ask($admin, 'INSERT INTO ending DEFAULT VALUES');
$writer->pg_result;
wait_until_empty($node, 'task');
ask($admin, "CALL ruststream.wait_for('total', timeout => '$PostgreSQL::Test::Utils::timeout_default s')");

sub differences
{
	return ask($admin,
		"SELECT count(*) FROM ((TABLE $_[0] EXCEPT ALL TABLE $_[1]) UNION ALL (TABLE $_[1] EXCEPT ALL TABLE $_[0])) AS d"
	);
}

is(differences('published', 'done'), 0, 'each task has one effect although its tables were rewritten');
is(differences('counted', 'total'),
	0, 'the derived table equals its view although its source and itself were rewritten');
is(ask($admin, 'SELECT count(*) FROM ruststream.failure'), 0, 'no delivery has failed');

done_testing();
