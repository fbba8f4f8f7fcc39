# A long CALL of work or drain in the extension lets autovacuum see its writes.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('statistics', conf => 'autovacuum = off');
my $session = $node->open_session('postgres');
my $updates = q{pg_stat_get_tuples_updated('total'::regclass)};

sql_connects_to($node);
sql(<<'SQL');
CREATE TABLE total AS SELECT 0 AS n;
SELECT ruststream.create_queue('jobs');
CREATE FUNCTION add(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	UPDATE total SET n = n + 1;
	IF task = '"again"' THEN
		PERFORM pg_sleep(0.01), ruststream.publish('jobs', task);
	ELSIF task = '"pause"' THEN
		PERFORM ruststream.pause('jobs');
	END IF;
END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'add', workers => 0);
SQL

# Publish a task, and check that another session sees the handler's update while the call is still running.
sub is_flushed
{
	my ($call, $task, $name) = @_;
	my $before = sql('TABLE total');

	sql("TRUNCATE jobs; SELECT ruststream.resume('jobs'), ruststream.publish('jobs', '\"$task\"')");
	$session->do($call, { pg_async => PG_ASYNC });
	ok($node->poll_query_until('postgres', "SELECT $updates > $before"), $name);
	ok(!$session->pg_ready, '.. before it returns');
	$session->pg_cancel;
	ask($session, 'SELECT pg_stat_force_next_flush()');
	wait_until($node, "SELECT $updates >= n FROM total");
	sql("UPDATE total SET n = $updates + 1");
	wait_until($node, "SELECT $updates = n FROM total");
	return;
}

is_flushed(q{CALL ruststream.work('1 day', 'jobs')}, 'once', 'an idle work flushes its statistics');
is_flushed(q{CALL ruststream.work('1 day', 'jobs')}, 'again', 'a busy work flushes them');
is_flushed(q{CALL ruststream.work('1 day', 'jobs')}, 'pause',
	'work flushes them after its last subscription is paused');
is_flushed(q{CALL ruststream.drain('jobs')}, 'again', 'drain flushes them');

sql(q{TRUNCATE jobs; UPDATE total SET n = 0; SELECT ruststream.publish('jobs', '"again"')});
is(sql(q{DO $$ BEGIN CALL ruststream.drain('jobs', 150); UPDATE total SET n = -n; END $$; TABLE total}),
	'-150', 'a procedure continues after a long drain');

sql(q{SET track_functions = 'all'; CALL ruststream.drain('jobs', 150); SELECT pg_stat_force_next_flush()});
is(sql(q{SELECT calls FROM pg_stat_user_functions WHERE funcname = 'drain'}),
	1, 'a long call keeps its own counters of track_functions');

done_testing();
