# Claims do not read all ended rows again and again, but still find the tasks among them.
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
my $finish = q{SELECT id, ruststream.settle('job', id, ruststream.ack(), lease) FROM ruststream.claim('job')};

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN SUPERUSER');
my ($worker, $other, $late, $old) = map { $node->open_session('postgres', 'app') } 1 .. 4;

my $subscribe = q{SELECT ruststream.subscribe('job', 'job', %s, on_error => 'retry_after', poll_interval => '1 hour')};

# Replace the queue by one with these options.  The settings are those of its subscription.
sub create_queue
{
	my ($options, $settings) = @_;

	$other->do(<<"SQL");
SET client_min_messages = error;
DROP TABLE IF EXISTS job CASCADE;
SELECT ruststream.create_queue('job', groups => true, retention => '1 day', $options);
ALTER TABLE job ALTER group_name SET DEFAULT '$group'
SQL
	$other->do(sprintf $subscribe, 'NULL, ' . ($settings // "group_name => '$group'"));
	return;
}

create_queue(q{form => 'lease', partition_key => true}, "group_name => '$group', lease => '1 hour'");
$other->do(<<"SQL");
CREATE TABLE done (id bigint, blocks numeric);

-- The index blocks that were read so far, including those that this session has not reported yet.
CREATE FUNCTION blocks() RETURNS numeric LANGUAGE sql AS \$\$
	SELECT sum(pg_stat_get_blocks_fetched(indexrelid) + pg_stat_get_xact_blocks_fetched(indexrelid))
	FROM pg_index WHERE indrelid::regclass::text LIKE 'job%' \$\$;

-- The due time of the ended row with this number.
CREATE FUNCTION due(number int) RETURNS timestamptz RETURN timestamptz '2020-01-01 UTC' + number * interval '1 s';
SQL

# Add 6,000 ended rows that an old snapshot sees.  The values of these columns may use the row's number, i.
sub add_ended
{
	my (%values) = (retry_after => 'due(i)', @_);
	my ($columns, $values) = map { join ', ', @$_ } [ keys %values ], [ values %values ];

	$other->do("INSERT INTO job ($columns) SELECT $values FROM generate_series(1, 6000) AS i");
	$old->do('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
	$other->do(q{UPDATE job SET processed_at = now(), outcome = 'done'});
	return;
}

# Replace all tasks by ended ones.  Every hundredth has a key of its own.
sub fill
{
	my ($key) = @_;

	$other->do('TRUNCATE job');
	add_ended(partition_key => 'CASE WHEN i % 100 = 0 THEN i::text ELSE ' . $other->quote($key) . ' END');
	return;
}

sub value { return scalar $_[0]->selectrow_array($_[1]); }
sub claim { return value($_[0], q{SELECT id FROM ruststream.claim('job')}); }
sub finish { return value($_[0], $finish); }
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

# Each task is in the middle of the ended rows, where a cursor could hide it.
sub test_order
{
	my ($name, $column, $value) = @_;
	my $add = "INSERT INTO job ($column, retry_after) VALUES ('$value', %s) RETURNING id";
	my (@expected, @found);

	foreach my $place (1000, 2500, 4000)
	{
		foreach (1 .. 3)
		{
			$other->do(sprintf $add, 'now()');
			finish($worker) // die 'the task was not found';
		}
		push @expected, value($other, sprintf $add, "due($place)");
		$late->begin_work;
		push @expected, value($late, sprintf $add, "due($place + 500)");
		push @expected, map { value($other, sprintf $add, 'now()') } 1 .. 2;
		push @found, finish($worker);
		$late->commit;
		push @found, map { finish($worker) } 1 .. 3;
	}
	is("@found", "@expected", "$name: no task overtakes a backdated task or a late commit");
	return;
}

# The search for the key's head must check each page of the largest index, but the other searches have cursors.
sub test_busy_key
{
	my ($name, $key) = @_;
	my $pages =
	  value($other, q{SELECT max(pg_relation_size(indexrelid)) / 8192 FROM pg_index WHERE indrelid = 'job'::regclass});

	$other->do("INSERT INTO job (partition_key) SELECT '$key' FROM generate_series(1, 10)");
	cmp_ok(blocks_of($worker, $finish), '<', $pages + $few_blocks, "$name: a claim passes the ended rows only once");
	return;
}

# Let a worker inside the server deliver.  The handler of the task "spawn" adds a backdated task.
sub test_worker
{
	my ($name, $subscribed, $published) = @_;

	$other->do(<<"SQL");
TRUNCATE done;
CREATE FUNCTION work(task job) RETURNS void LANGUAGE sql AS \$\$
	INSERT INTO done VALUES (task.id, blocks());
	INSERT INTO job (retry_after) SELECT due(3000) WHERE task.payload = '"spawn"' \$\$;
SELECT ruststream.unsubscribe('job')
SQL
	$other->do(sprintf $subscribe, "'work', group_name => '$subscribed', workers => 1");
	foreach my $count (1 .. 8)
	{
		$other->do("INSERT INTO job (group_name) VALUES ('$published')");
		wait_until($node, "SELECT count(*) = $count FROM done");
	}
	$other->do(qq{INSERT INTO job (group_name, payload) VALUES ('$published', '{}'), ('$published', '"spawn"')});
	wait_for($node, 'SELECT count(*) = 11 FROM done', "$name: a worker finds a backdated task without a poll");
	cmp_ok(
		value($other, 'SELECT min(step) FROM (SELECT blocks - lag(blocks) OVER (ORDER BY id) FROM done) AS s (step)'),
		'<', $few_blocks, "$name: and reads few blocks per task");
	my $backdated = add($other, 2000);
	wait_for(
		$node,
		"SELECT count(*) = 1 FROM done WHERE id = $backdated",
		"$name: and finds the backdated task of another session");

	$other->do(q{SELECT ruststream.alter_subscription('job', workers => 0)});
	$worker->do(q{CALL ruststream.drain('job')}) foreach 1 .. 3;
	$backdated = add($other, 4000);
	$worker->do(q{CALL ruststream.drain('job')});
	is(value($other, "SELECT count(*) FROM done WHERE id = $backdated"), 1, "$name: drain leaves no backdated task");
	return;
}

fill('key');
$old->do('COMMIT');
test_order('keys with leases', partition_key => 'key');

# A long key also fills many pages of the index of leases.
$other->do('TRUNCATE job');
add_ended(partition_key => "'$group'", locked_until => 'due(i)');
$other->do('UPDATE job SET locked_until = NULL');
test_busy_key('keys with leases', $group);
$other->do("INSERT INTO job (partition_key, priority) VALUES ('$group', 1)");
$id = claim($worker);
$other->do("UPDATE job SET locked_until = now() WHERE id = $id");
$other->do("INSERT INTO job (partition_key) VALUES ('$group')");
finish($worker) // die 'the urgent task was not found';
is(value($other, "SELECT locked_until FROM job WHERE id = $id"), undef, 'a claim revokes the expired lease of its key');
$old->do('COMMIT');

fill();
$old->do('COMMIT');
test_worker('leases', $group, $group);

create_queue('partition_key => true');
fill('key');
test_order('keys with row locks', partition_key => 'key');
test_busy_key('keys with row locks', 'key');
$old->do('COMMIT');

create_queue(q{form => 'row_lock'});
add_ended();
warm_up($worker);
cmp_ok(blocks_of($worker, $finish), '<', $few_blocks, 'row locks: an empty claim reads few blocks');
cmp_ok(blocks_of($worker, q{CALL ruststream.wait(ARRAY['job'], '0')}), '<', $few_blocks, 'row locks: and wait');
add_new(1);
$id = value($other, 'INSERT INTO job (priority) VALUES (-1) RETURNING id');
is(finish($worker), $id, 'row locks: an urgent task runs next');
finish($worker);
$id = add($other, 1000);
$other->do('SELECT pg_sleep(0.25)');    # the documented bound
$late->begin_work;
finish($late) == $id or die 'the backdated task was not found';
warm_up($worker);
$late->rollback;
is(finish($worker), $id, 'row locks: a task is found immediately after a rollback has released it');
test_worker('row locks', $group, $group);
$old->do('COMMIT');

create_queue('fifo => true', q{group_name => '*'});
add_ended();
warm_up($worker);
cmp_ok(blocks_of($worker, $finish), '<', $few_blocks, 'FIFO groups: an empty claim reads few blocks');
test_order('FIFO groups', group_name => $group);
test_worker('FIFO groups', '*', 'other');
$old->do('COMMIT');

# After many keys that wait, a claim finds the next key in the delay index.
create_queue('partition_key => true', "group_name => '$group', fair => true");
add_ended(partition_key => q{'b' || i});
$other->do(
	q{INSERT INTO job (partition_key, retry_after) SELECT 'a' || i, 'tomorrow' FROM generate_series(1, 30) AS i});
foreach my $key (qw(b3 b5))
{
	warm_up($worker);
	$id = value($other, "INSERT INTO job (partition_key) VALUES ('$key') RETURNING id");
	is(finish($worker), $id, 'a new task among the keys of ended rows is found immediately');
}
$old->do('COMMIT');

# The tasks are in the first partition, and the ended rows in the second.  A unique id makes claims probe no partition.
foreach my $case ([ 'id', 'id' ], [ 'tenant', 'id, tenant' ])
{
	my ($column, $primary_key) = @$case;

	$other->do(<<"SQL");
DROP TABLE job CASCADE;
CREATE TABLE job (id serial, tenant int, retry_after timestamptz NOT NULL DEFAULT clock_timestamp(),
	group_name text NOT NULL DEFAULT '$group', locked_until timestamptz, processed_at timestamptz, outcome text,
	PRIMARY KEY ($primary_key)) PARTITION BY RANGE ($column);
CREATE TABLE job_new PARTITION OF job FOR VALUES FROM (MINVALUE) TO (1);
CREATE TABLE job_old PARTITION OF job FOR VALUES FROM (1) TO (MAXVALUE);
CREATE INDEX ON job (group_name, retry_after, id) WHERE processed_at IS NULL;
SELECT ruststream.attach_queue('job', 'id', group_column => 'group_name', retry_after_column => 'retry_after',
	locked_until_column => 'locked_until', processed_at_column => 'processed_at', outcome_column => 'outcome')
SQL
	$other->do(sprintf $subscribe, "NULL, group_name => '$group'");
	add_ended(id => 'i', tenant => 1);
	$other->do('INSERT INTO job (id, tenant) SELECT -i, 0 FROM generate_series(1, 20) AS i');
	cmp_ok(blocks_of($worker, q{SELECT ruststream.claim('job')}),
		'<', $few_blocks, "partitions by $column: a claim reads few blocks");
	$old->do('COMMIT');
}

done_testing();
