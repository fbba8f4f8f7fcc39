# Claims of leases do not read all ended rows again and again, but still find the tasks among them.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(min);
use Pooler;
use RuststreamTest;
use Test::More;

my $node = new_node('lease_cursor', conf => 'autovacuum = off');

# A long name makes the index entries large, so 6,000 ended rows fill more than 200 pages of each index.
my $group = 'g' x 300;
my $few_blocks = 100;

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN SUPERUSER');
my ($worker, $other, $late, $old) = map { $node->open_session('postgres', 'app') } 1 .. 4;

$other->do(<<"SQL");
SELECT ruststream.create_queue('job', form => 'lease', groups => true, partition_key => true, retention => '1 day');
ALTER TABLE job ALTER group_name SET DEFAULT '$group';
SELECT ruststream.subscribe('job', 'job', NULL, group_name => '$group', lease => '1 hour', poll_interval => '1 hour');

-- The index blocks that were read so far, including those that this session has not reported yet.
CREATE FUNCTION blocks() RETURNS numeric LANGUAGE sql AS \$\$
	SELECT sum(pg_stat_get_blocks_fetched(indexrelid) + pg_stat_get_xact_blocks_fetched(indexrelid))
	FROM pg_index WHERE indrelid = 'job'::regclass \$\$;

-- The due time of the ended row with this number.
CREATE FUNCTION due(number int) RETURNS timestamptz RETURN timestamptz '2020-01-01 UTC' + number * interval '1 s';
SQL

# Replace all tasks by ended ones.  Every hundredth has a key of its own.
sub fill
{
	my ($key) = @_;

	$other->do(<<"SQL");
TRUNCATE job;
INSERT INTO job (retry_after, partition_key)
SELECT due(i), CASE WHEN i % 100 = 0 THEN i::text ELSE @{[ $other->quote($key) ]} END FROM generate_series(1, 6000) AS i
SQL
	$old->do('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
	$other->do(q{UPDATE job SET processed_at = now(), outcome = 'done'});
	return;
}

sub value { return scalar $_[0]->selectrow_array($_[1]); }
sub claim { return value($_[0], q{SELECT id FROM ruststream.claim('job')}); }
sub add { return value($_[0], "INSERT INTO job (retry_after) VALUES (due($_[1])) RETURNING id"); }
sub add_new { return $other->do("INSERT INTO job (payload) SELECT '{}' FROM generate_series(1, $_[0])"); }

# Let a session find the dead pages, and set its cursors.
sub warm_up
{
	my ($session) = @_;

	defined claim($session) and die 'a task is due' foreach 1 .. 3;
	return;
}

# Return the fewest blocks of ten executions, because a cursor may expire before any of them.
sub blocks_of
{
	my ($session, $statement) = @_;
	my @blocks;

	foreach (1 .. 10)
	{
		my $before = value($session, 'SELECT blocks()');

		$session->do($statement);
		push @blocks, value($session, 'SELECT blocks()') - $before;
	}
	note "@blocks";
	return min(@blocks);
}

sub test_blocks
{
	my ($name, $session) = @_;
	my $claim = q{SELECT ruststream.claim('job')};

	# A dispatcher acks before it claims, so its transaction always has an id.
	add_new(10);
	cmp_ok(blocks_of($session, "SELECT pg_current_xact_id(); $claim"),
		'<', $few_blocks, "$name: a claim reads few blocks");
	cmp_ok(blocks_of($session, $claim), '<', $few_blocks, "$name: so does an empty claim");
	cmp_ok(blocks_of($session, q{CALL ruststream.wait(ARRAY['job'], '0')}), '<', $few_blocks, "$name: and wait");
	return;
}

# Each task is in the middle of the ended rows, unless it is urgent.
sub test_finding
{
	my ($name, $session, $place) = @_;

	warm_up($session);
	my $id = value($other, 'INSERT INTO job (priority) VALUES (-1) RETURNING id');
	add_new(1);
	is(claim($session), $id, "$name: an urgent task runs next");
	is(claim($session), $id + 1, "$name: and then a new one");

	# This sleep is the documented bound.
	warm_up($session);
	$id = add($other, $place);
	$late->begin_work;
	my $late_id = add($late, $place + 500);
	$other->do('SELECT pg_sleep(0.25)');
	is(claim($session), $id, "$name: a backdated task is found after 250 ms");

	warm_up($session);
	$late->commit;
	$session->begin_work;
	is(claim($session), $late_id, "$name: a late commit is found immediately");
	warm_up($session);
	$session->rollback;
	is(claim($session), $late_id, "$name: so is a claim that was rolled back");

	foreach my $case ([ 'a released', 'NULL' ], [ 'an expired', 'now()' ])
	{
		warm_up($session);
		$other->do("UPDATE job SET locked_until = $case->[1] WHERE id = $id");
		is(claim($session), $id, "$name: and $case->[0] lease");
	}

	$other->do("UPDATE job SET locked_until = NULL WHERE id = $id");
	$session->begin_work;
	$session->do("DELETE FROM job WHERE id = $id");
	warm_up($session);
	$session->rollback;
	is(claim($session), $id, "$name: and a task whose end the session has rolled back");

	$other->do("UPDATE job SET locked_until = NULL, processed_at = now(), outcome = 'dead' WHERE id = $id");
	warm_up($session);
	$other->do(q{SELECT ruststream.redrive('job')});
	is(claim($session), $id, "$name: and a redriven task");

	warm_up($session);
	$id = add($other, $place + 1000);
	$session->do(q{SET statement_timeout = '15 s'});
	$session->do(q{CALL ruststream.wait(ARRAY['job'], '1 hour')});
	is(claim($session), $id, "$name: wait notices a backdated task without a poll");
	$other->do('DELETE FROM job WHERE processed_at IS NULL');
	return;
}

fill();
test_blocks('beside a snapshot', $worker);
test_finding('beside a snapshot', $worker, 1000);
$old->do('COMMIT');

# This session has no cursor.  It marks the entries as dead, so the next sessions meet only marked ones.
$other->do('SET ruststream.skip_dead_pages = off');
add_new(10);
cmp_ok(
	blocks_of($other, q{SELECT ruststream.claim('job')}),
	'>',
	4 * $few_blocks,
	'without a cursor, each claim reads all pages');
test_blocks('without a snapshot', $node->open_session('postgres', 'app'));

my $pooler = start_pooler($node, 2);
my ($pooled, $neighbour) =
  map { DBI->connect("dbi:Pg:host=$pooler port=6432 dbname=postgres", 'app', undef, { RaiseError => 1 }) } 1 .. 2;
test_blocks('through PgBouncer', $pooled);
test_finding('through PgBouncer', $pooled, 3000);

# The neighbour takes over the server session that has the cursors.
warm_up($pooled);
$neighbour->do('BEGIN');
my $id = add($other, 5000);
$pooled->begin_work;
is(claim($pooled), $id, 'another session of the pool claims a task');
warm_up($neighbour);
$pooled->rollback;
$other->do('SELECT pg_sleep(0.25)');
is(claim($neighbour), $id, 'and after a rollback, the first session finds it within the bound');
$neighbour->do('COMMIT');

warm_up($worker);
$other->do('VACUUM job');
$id = add($other, 2500);
is(claim($worker), $id, 'a vacuum ends the cursors over its pages');

fill('key');
$old->do('COMMIT');
my $add_to_key = q{INSERT INTO job (partition_key, retry_after) VALUES ('key', %s) RETURNING id};
foreach (1 .. 3)
{
	$other->do(sprintf $add_to_key, 'now()');
	$other->do('DELETE FROM job WHERE id = ' . claim($worker));
}
($id) = map { value($other, sprintf $add_to_key, $_) } 'due(3000)', 'now()';
is(claim($worker), $id, 'no task overtakes a backdated task of its key');

fill();
$old->do('COMMIT');
$other->do(<<"SQL");
CREATE TABLE done (id bigint, blocks numeric);
CREATE FUNCTION work(task job) RETURNS void LANGUAGE sql AS 'INSERT INTO done VALUES (task.id, blocks())';
SELECT ruststream.unsubscribe('job');
SELECT ruststream.subscribe('job', 'job', 'work', group_name => '$group', workers => 1, poll_interval => '1 hour');
SQL
add_new(20);
wait_until($node, 'SELECT count(*) = 20 FROM done');
$id = add($other, 3000);
wait_for(
	$node,
	"SELECT count(*) = 1 FROM done WHERE id = $id",
	'a worker inside the server finds a backdated task without a poll');
cmp_ok(value($other, 'SELECT min(step) FROM (SELECT blocks - lag(blocks) OVER (ORDER BY id) FROM done) AS s (step)'),
	'<', $few_blocks, 'and reads few blocks per task');

$other->do(q{SELECT ruststream.alter_subscription('job', workers => 0)});
$worker->do(q{CALL ruststream.drain('job')}) foreach 1 .. 3;
$id = add($other, 4000);
$worker->do(q{CALL ruststream.drain('job')});
is(value($other, "SELECT count(*) FROM done WHERE id = $id"), 1, 'drain leaves no backdated task');

done_testing();
