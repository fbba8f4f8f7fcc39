# Handlers written in C.  Their writes and the end of the task are one commit, and the writes of a
# failed handler are undone.  A worker whose handler leaks is replaced.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use Test::More;

my $library = build_handlers();
my $node = new_node('c_handler', conf => "ruststream.max_worker_memory = 24MB\nshared_buffers = 256MB");
$node->safe_psql('postgres', <<"SQL");
SELECT ruststream.create_queue('letters');
SELECT ruststream.create_queue('jobs');
CREATE TABLE noted (what text);
CREATE FUNCTION note_payload(text) RETURNS void LANGUAGE c AS '$library';
CREATE FUNCTION fail_on_row(jobs) RETURNS void LANGUAGE c AS '$library';
SELECT ruststream.subscribe('letters', 'letters', 'note_payload');
SELECT ruststream.subscribe('jobs', 'jobs', 'fail_on_row', on_error => 'discard');
SELECT ruststream.publish('letters', '"a letter"');
INSERT INTO jobs (payload) VALUES ('{}');
SQL

wait_for_empty($node, 'letters', 'a payload handler in C delivers');
wait_for_empty($node, 'jobs', 'a row handler in C fails, and its row is discarded');
is($node->safe_psql('postgres', 'SELECT what FROM noted'),
	'"a letter"', 'the writes of the successful handler remain, and those of the failed one are undone');
is( $node->safe_psql('postgres', q{SELECT sqlstate, message FROM ruststream.failure}),
	'23514|row 1 is not wanted',
	'the error of the C handler is recorded');

# The same with drain.
$node->safe_psql(
	'postgres', q{SELECT ruststream.pause('jobs'), ruststream.pause('letters');
	INSERT INTO jobs (payload) VALUES ('{}')});
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_stat_activity WHERE backend_type = 'ruststream worker'",
	'the workers of the paused subscriptions exit');
$node->safe_psql('postgres', q{SELECT ruststream.alter_subscription('jobs', workers => 0), ruststream.resume('jobs')});
$node->safe_psql('postgres', q{CALL ruststream.drain('jobs')});
is($node->safe_psql('postgres', 'SELECT count(*) FROM jobs WHERE processed_at IS NULL'),
	'0', 'drain has delivered the task');
is($node->safe_psql('postgres', 'SELECT count(*) FROM noted'), '1', 'the writes of the failed handler are undone');

# Each task notes its worker.  The first one fills 30 MB of shared buffers, which must not count.
$node->safe_psql('postgres', <<"SQL");
CREATE FUNCTION leak(text) RETURNS void LANGUAGE c AS '$library';
CREATE TABLE served (id bigint, pid integer);
CREATE UNLOGGED TABLE filler (page text) WITH (fillfactor = 10);
SELECT ruststream.create_queue('leaky', payload_type => 'text');
CREATE FUNCTION serve(task leaky) RETURNS void LANGUAGE sql AS \$\$
	INSERT INTO filler SELECT repeat('x', 800) FROM generate_series(1, 3800) WHERE task.payload = 'buffers';
	SELECT leak(task.payload) WHERE task.payload LIKE '_alloc';
	INSERT INTO served VALUES (task.id, pg_backend_pid()) \$\$;
SELECT ruststream.subscribe('leaky', 'leaky', 'serve', poll_interval => '100 ms');
SQL
for my $payload (qw(buffers palloc malloc))
{
	$node->safe_psql('postgres', "INSERT INTO leaky (payload) VALUES ('$payload')");
	wait_until_empty($node, 'leaky');
	next if $payload eq 'buffers';
	wait_for(
		$node,
		'SELECT NOT EXISTS (SELECT FROM served JOIN pg_stat_activity USING (pid))',
		"a worker that has leaked by $payload exits");
}
is($node->safe_psql('postgres', 'SELECT count(*), count(DISTINCT pid) FROM served'),
	'3|2', 'shared buffers do not count, and a new worker continues');
is(scalar(() = PostgreSQL::Test::Utils::slurp_file($node->logfile) =~ /worker is replaced because it uses \d+ kB/g),
	2, 'each replacement is logged');

$node->stop;
done_testing();
