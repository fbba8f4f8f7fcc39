# The floor of the plain SQL edition: beside an old snapshot, searches skip the ended tasks, and no others.
# plain_floor_model.pl has random histories.  All queues are set up first, so that they share the waits for surveys.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use FloorTest;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my ($node, $snapshot) = start_with_snapshot();
my $long_ago = q{run_at => now() - interval '2 h'};

sub publish
{
	my ($queue, @arguments) = @_;

	return sql('SELECT ruststream.publish(' . join(', ', "'$queue'", q{'1'}, @arguments) . ')');
}

# Claim one task, and return its id.
sub claim { return sql("SELECT id FROM ruststream.claim('$_[0]')", $_[1]); }

# Claim and settle one task, and return its id.
sub deliver
{
	my ($name, $outcome) = @_;

	$outcome //= 'ack()';
	return sql("SELECT id FROM ruststream.claim('$name'), ruststream.settle('$name', id, ruststream.$outcome, lease)");
}

sub release
{
	my ($queue, $id) = @_;

	return sql(
		"SELECT ruststream.release('$queue', '$id', ruststream_internal.lease_text(locked_until))
		FROM $queue WHERE id = $id");
}

sub due { return sql("CALL ruststream.wait('{$_[0]}'::text[], '0')"); }

# Return the number of rows and index entries that all scans of a queue have read.
sub entries_read
{
	my ($queue) = @_;

	sql('SELECT pg_stat_force_next_flush()');
	return sql(
		"SELECT pg_stat_get_tuples_returned(indrelid) + sum(pg_stat_get_tuples_returned(indexrelid))
		FROM pg_index WHERE indrelid = '$queue'::regclass GROUP BY indrelid");
}

sub blocks_read
{
	my ($index) = @_;

	sql('SELECT pg_stat_force_next_flush()');
	return sql("SELECT pg_stat_get_blocks_fetched($index)");
}

# Check the result of a function, and that it reads fewer entries than the 1,000 ended tasks of one key.
sub is_cheap
{
	my ($queue, $function, $expected, $what) = @_;
	my $before = entries_read($queue);

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	is($function->($queue), $expected, "$queue: $what");
	cmp_ok(entries_read($queue) - $before, '<', 500, "$queue: that skips the ended tasks");
	return;
}

my %keyed = (keyed => '', coalescing => 'coalescing => true');
%keyed = (%keyed, fair => 'fair => true', overlapping => 'workers_per_key => 2') if long_run();
my @keyed = sort keys %keyed;
my @handled = qw(handled row_lock advisory_lock watched);
my @floored = (qw(keyless backlog grouped grouped_keys morgue stamped), @keyed, @handled);

sql(q{CREATE FUNCTION handler(payload jsonb) RETURNS void LANGUAGE sql AS ''});
make_queue($_) for qw(keyless backlog stamped secured);
make_queue($_, queue => 'partition_key => true', subscription => $keyed{$_}) for @keyed;
# The documented way to change the type of a column that the triggers read.
sql(<<'SQL');
DROP TRIGGER ruststream_inserted ON backlog;
DROP TRIGGER ruststream_moved ON backlog;
ALTER TABLE backlog ALTER retry_after TYPE timestamptz(3);
SELECT ruststream.create_queue('backlog', 'lease')
SQL
add_ended('backlog', 'backlog');    # The rewrite has removed the index entries.
make_queue('handled', handler => 'handler');
make_queue($_, form => $_, handler => 'handler', queue => 'partition_key => true') for qw(row_lock advisory_lock);
make_queue('watched', form => 'row_lock', handler => 'handler');
sql(<<'SQL');
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER keep BEFORE INSERT OR UPDATE ON watched FOR EACH ROW EXECUTE FUNCTION keep();
ALTER TABLE watched ADD parent bigint REFERENCES watched
SQL
make_queue('grouped', queue => 'groups => true', subscription => q{dead_letter => 'morgue', max_attempts => 5});
sql(q{SELECT ruststream.subscribe('morgue', 'grouped', NULL)});
add_ended('grouped', 'morgue');
make_queue('grouped_keys', queue => 'groups => true, partition_key => true');
sql('ALTER TABLE stamped ALTER retry_after SET DEFAULT now(); ALTER TABLE secured ENABLE ROW LEVEL SECURITY');

due('backlog');
claim($_) for qw(keyless stamped secured grouped grouped_keys morgue), @keyed;
sql("CALL ruststream.work('0', '$_')") for @handled;
is( sql('SELECT name FROM floors WHERE (memo).scope IS NOT NULL ORDER BY name'),
	join("\n", sort @floored),
	'claim, wait and work create a floor, except with row security');
my $before = entries_read('secured');
claim('secured');
cmp_ok(entries_read('secured') - $before, '>=', 3000, 'without a floor, a claim reads all ended tasks');

raise_floors(@floored);
for my $queue ('keyless', @keyed)
{
	is_cheap($queue, \&claim, '', 'a claim finds nothing');
	is_cheap($queue, \&due, '{}', 'wait finds nothing');
	my $id = publish($queue, exists $keyed{$queue} ? q{partition_key => 'a'} : ());
	is_cheap($queue, \&due, "{$queue}", 'wait finds a new task');
	is_cheap($queue, \&deliver, $id, 'a worker delivers it');
}
# Here the key is not the first column of its index, as in Python's table.
my $key_index = sql(
	q{SELECT indexrelid FROM pg_index
	WHERE indrelid = 'grouped_keys'::regclass AND pg_get_indexdef(indexrelid) ~ 'group_name, partition_key, priority'});
my $with_key = publish('grouped_keys', q{'grouped_keys'}, q{partition_key => 'new'});
$before = blocks_read($key_index);
is(deliver('grouped_keys'), $with_key, 'a worker delivers the task of a new key in a group');
cmp_ok(blocks_read($key_index) - $before, '<', 30, '.. and reads no index pages of the other keys');
$with_key = publish('grouped_keys', q{'grouped_keys'}, q{partition_key => 'a'});
$before = blocks_read($key_index);
is(deliver('grouped_keys'), $with_key, 'a worker delivers the task of a key that has ended tasks');
cmp_ok(blocks_read($key_index) - $before, '<', 10, '.. and reads no index pages of these tasks');

# Return by how much a statement increases a counter of its transaction.
sub increase_of
{
	my ($counter, $statement) = @_;
	my $start = sql("SELECT coalesce($counter, 0)");

	sql($statement);
	return sql("SELECT coalesce($counter, 0)") - $start;
}

# Each search passes the tasks that have just ended, so a claim must not repeat one.  The last claim has had a key.
my $grouped_id = sql(q{SELECT id FROM floors WHERE name = 'grouped_keys'});
my $claim_grouped = q{SELECT FROM ruststream.claim('grouped_keys')};
my $set_claims = "pg_stat_get_xact_function_calls('ruststream_internal.lease_$grouped_id'::regproc)";
sql('BEGIN');
publish('grouped_keys', q{'grouped_keys'}, "partition_key => '$_'") for qw(a b);
is( increase_of(q{pg_stat_get_xact_numscans('grouped_keys_partition_key_locked_until_idx'::regclass)}, $claim_grouped),
	1,
	"a claim reads its key's leases once");
is(increase_of($set_claims, $claim_grouped), 0, '.. and does not try the statement for tasks without keys');
publish('grouped_keys', q{'grouped_keys'}) for 1 .. 2;
is(increase_of($set_claims, "$claim_grouped; $claim_grouped"), 1, '.. until it has claimed such a task');
sql(<<'SQL');
ROLLBACK; BEGIN;
INSERT INTO grouped_keys (group_name, partition_key, retry_after)
SELECT 'grouped_keys', 'b', now() - interval '0.1 s' FROM generate_series(1, 200);
UPDATE grouped_keys SET processed_at = now() WHERE processed_at IS NULL;
INSERT INTO grouped_keys (group_name, partition_key, retry_after) VALUES ('grouped_keys', 'a', now())
SQL
cmp_ok(
	increase_of(
		q{pg_stat_get_xact_tuples_returned('grouped_keys_group_name_priority_retry_after_id_idx'::regclass)},
		"SELECT FROM ruststream_internal.first_$grouped_id(ARRAY[ (0, 0, now() - interval '1 s', 'infinity'),
			(1, 1, now(), 'infinity') ]::ruststream_internal.search_range[], NULL, NULL, 'a')"),
	'<',
	10,
	"the search for a key's first task skips the ended tasks of other keys");
sql('ROLLBACK');

for my $queue (@handled)
{
	my $id = publish($queue, $queue =~ /lock/ ? q{partition_key => 'a'} : ());
	my $is_handled = "SELECT processed_at IS NOT NULL FROM $queue WHERE id = $id";

	is_cheap($queue, sub { sql("CALL ruststream.work('0', '$queue')"); sql($is_handled) }, 't', 'work delivers');
}

for my $step ('0', '1 ms')
{
	sql("INSERT INTO stamped (retry_after) SELECT now() - interval '30 min' - i * interval '$step'
		FROM generate_series(1, 50) AS i");
	is_cheap(
		'stamped', sub { sql(q{SELECT count(*) FROM ruststream.claim('stamped', 100)}) },
		50, "a claim finds a batch of overdue tasks that are $step apart");
}

# These tasks stay in front of the ended ones.  They run, wait for their key, or have a low priority.
my %running;
publish('keyless', $long_ago);
$running{keyless} = claim('keyless');
for my $queue (@keyed)
{
	for (1 .. 3)
	{
		publish($queue, q{partition_key => 'a'}, $long_ago);
		$running{$queue} = claim($queue) || $running{$queue};
	}
}
sql(q{SELECT ruststream.publish('backlog', '1', priority => 5, run_at => now() - i * interval '2 min')
	FROM generate_series(1, 40) AS i});
sql(q{SELECT ruststream.publish('backlog', '1', priority => i) FROM generate_series(6, 20) AS i});
my $doomed = publish('grouped', q{'grouped'}, $long_ago);
my $writer = $node->open_session('postgres', 'app');
my $late = sql('BEGIN; INSERT INTO keyless DEFAULT VALUES RETURNING id', $writer);
# The claim of this task will give it the priority of the task that it replaces.
publish('coalescing', q{partition_key => 'a'}, 'priority => -1', $long_ago);
my $promoted = publish('coalescing', q{partition_key => 'a'}, q{run_at => now() - interval '3 h'});

raise_floors(@floored);
# The round robin of "fair" begins at the oldest open task, so it is not cheap here.
for my $queue ('keyless', grep { $_ ne 'fair' } @keyed)
{
	is_cheap($queue, \&claim, '', 'beside a long task, a claim finds nothing');
	is_cheap($queue, \&due, '{}', 'beside a long task, wait finds nothing');
	my $id = publish($queue, exists $keyed{$queue} ? q{partition_key => 'b'} : ());
	is_cheap($queue, \&deliver, $id, 'beside a long task, a worker delivers a new one');
	release($queue, $running{$queue});
	is(claim($queue), $queue eq 'coalescing' ? $promoted : $running{$queue}, "$queue: a release takes effect");
}
release('coalescing', $promoted);
is(claim('coalescing'), $promoted, 'a claim finds a task whose priority coalescing has changed');
sql("UPDATE keyless SET locked_until = now() WHERE id = $running{keyless}");
is_cheap('keyless', \&deliver, $running{keyless}, 'a claim finds an expired lease');
sql('COMMIT', $writer);
is_cheap('keyless', \&deliver, $late, 'a claim finds a late commit');
is(sql(q{SELECT 0 = ANY ((memo).priorities) FROM floors WHERE name = 'backlog'}),
	't', 'many other priorities do not displace the default one');
is_cheap('backlog', \&deliver, publish('backlog'), 'an urgent task comes first');
is_cheap('backlog', \&deliver, sql('SELECT max(id) FROM backlog WHERE priority = 5'), 'the oldest task follows');

deliver('grouped', 'dead_letter()');
is(deliver('morgue', q{retry_after('1 h')}), $doomed, 'the consumer of a dead-letter group finds an old task');
sql(q{SELECT ruststream.redrive('grouped')});
is(deliver('grouped'), $doomed, 'a claim finds it after redrive');

my $cancelled =
  sql(q{INSERT INTO keyless (retry_after, processed_at, outcome) VALUES ('epoch', now(), 'cancelled') RETURNING id});
sql(sql("SELECT remedy FROM ruststream.why('keyless', $cancelled)"));
is(deliver('keyless'), $cancelled, 'a claim finds an old task that the remedy of why has reopened');
sql('ALTER TABLE grouped ALTER group_name DROP NOT NULL');
my $stray = sql(q{INSERT INTO grouped (retry_after, group_name) VALUES ('epoch', NULL) RETURNING id});
sql(sql("SELECT remedy FROM ruststream.why('grouped', $stray)"));
is(deliver('grouped'), $stray, 'or has given a group');

my $rounded = publish('backlog', q{run_at => '2020-01-01 00:00:00.0004'});
is(deliver('backlog'), $rounded, 'a claim finds a past run_at that the column has rounded');

# These are the grants that the documentation lists.
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE publisher LOGIN;
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO publisher;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO publisher;
GRANT SELECT ON ruststream_internal.queue TO publisher;
GRANT INSERT, SELECT (id) ON keyless TO publisher;
SQL
my $publisher = $node->open_session('postgres', 'publisher');
my $backdated = sql(q{SELECT ruststream.publish('keyless', '1', run_at => now() - interval '3 h')}, $publisher);
is(deliver('keyless'), $backdated, 'a claim finds the past run_at of a role that may only publish');

$node->safe_psql('postgres', 'CREATE ROLE stranger LOGIN; GRANT INSERT, SELECT (id) ON keyless TO stranger');
my $stranger = $node->open_session('postgres', 'stranger');
for my $time ('epoch', '4714-11-24 00:00+00 BC', '-infinity')
{
	$backdated = sql("INSERT INTO keyless (retry_after) VALUES ('$time') RETURNING id", $stranger);
	is(deliver('keyless'), $backdated, "a claim finds the time $time of a role that has no privilege on our schemas");
}

sql(q{INSERT INTO handled (retry_after) VALUES ('epoch')});
sql(q{CALL ruststream.drain('handled')});
is(sql(q{SELECT outcome FROM handled WHERE retry_after = 'epoch'}), 'completed', 'drain leaves no due task behind');

sql(q{INSERT INTO stamped (retry_after) SELECT now() - i * interval '10 s' FROM generate_series(1, 300) AS i});
is(sql(q{SELECT count(*) FROM ruststream.claim('stamped', 1000)}), 300, 'a claim finds all old tasks of a bulk load');

sql('ALTER TABLE stamped DISABLE TRIGGER ruststream_inserted');
$backdated = sql(q{INSERT INTO stamped (retry_after) VALUES ('epoch') RETURNING id});
sql('ALTER TABLE stamped ENABLE ALWAYS TRIGGER ruststream_inserted');
is(claim('stamped'), $backdated, 'a claim finds a task that was written while a trigger was disabled');

# Without its report, a task is hidden.
raise_floors('keyless');
my $hidden = sql(q{INSERT INTO keyless (retry_after) VALUES ('epoch') RETURNING id});
sql('DELETE FROM ruststream_internal.backdated');
is(claim('keyless'), '', 'the floor is in use');
if (long_run())
{
	my $dump = PostgreSQL::Test::Utils::tempdir() . '/dump';

	$node->safe_psql('postgres', 'CREATE DATABASE restored OWNER app');
	system_or_bail(qw(pg_dump -U app -Fc -Z0 -f), $dump, $node->connstr('postgres'));
	system_or_bail(qw(pg_restore -U app -1 -d), $node->connstr('restored'), $dump);
	my $restored = $node->open_session('restored', 'app');
	sql('SELECT ruststream.resume()', $restored);
	is(claim('keyless', $restored), $hidden, 'a restored database ignores the memo');
}
plan_full_survey('0', 'keyless');
ok(repeat_until("SELECT id = '$hidden' FROM ruststream.claim('keyless')"), 'the next full survey finds that task');

# The first claim of a new session wants to survey.
sql(<<'SQL');
CREATE TABLE seen AS SELECT NULL::bool AS has_lock;
CREATE OR REPLACE FUNCTION handler(payload jsonb) RETURNS void LANGUAGE sql AS $$
UPDATE seen SET has_lock = EXISTS (SELECT FROM pg_locks
	WHERE pid = pg_backend_pid() AND classid::int4 = hashtext('ruststream.floor')) $$
SQL
publish('watched');
my $newcomer = $node->open_session('postgres', 'app');
sql(q{CALL ruststream.drain('watched')}, $newcomer);
is(sql('TABLE seen'), 'f', 'a handler does not keep other sessions from raising the floor');

sql(q{BEGIN; SELECT pg_advisory_xact_lock(hashtext('ruststream.floor'), id) FROM floors}, $writer);
my $waiting = publish('watched');
$newcomer = $node->open_session('postgres', 'app');
sql(q{SET default_transaction_isolation = serializable; SET statement_timeout = '1 min'}, $newcomer);
sql(q{CALL ruststream.drain('watched')}, $newcomer);
is(sql("SELECT outcome FROM watched WHERE id = $waiting"), 'completed', 'a worker does not wait for another survey');
sql('COMMIT', $writer);

# The trigger stands for a synchronous standby that lags by more than the pause between two surveys.
raise_floors('watched');
sql(<<'SQL');
CREATE FUNCTION wait_for_standby() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep(0.3) WHERE NEW.kind = 'floor' AND current_setting('synchronous_commit') <> 'off';
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER lagging AFTER INSERT ON ruststream_internal.memo INITIALLY DEFERRED
	FOR EACH ROW EXECUTE FUNCTION wait_for_standby();
SELECT pg_sleep(0.3)
SQL
$waiting = publish('watched');
$node->psql(
	'postgres',
	q{SET statement_timeout = '20 s'; CALL ruststream.drain('watched')},
	extra_params => [qw(-U app)]);
is(sql("SELECT outcome FROM watched WHERE id = $waiting"), 'completed', 'slow commits do not keep a worker surveying');
sql('DROP FUNCTION wait_for_standby CASCADE');

publish('keyless', $long_ago);
sql('COMMIT', $snapshot);
ok(repeat_until(<<'SQL'), 'after the end of the snapshot, claims delete the memo and the backdated times');
SELECT ruststream.claim('keyless');
SELECT memo IS NULL AND NOT EXISTS (SELECT FROM ruststream_internal.backdated AS b WHERE b.queue = floors.queue)
FROM floors WHERE name = 'keyless'
SQL

sql(q{INSERT INTO keyless (payload) SELECT '1' FROM generate_series(1, 2000)});
sql('VACUUM (ANALYZE, INDEX_CLEANUP ON) keyless');
sql(q{SELECT ruststream_internal.renew_floor(id, queue, scope) FROM floors WHERE name = 'keyless'});
is(sql(q{SELECT memo IS NULL FROM floors WHERE name = 'keyless'}), 't', 'a vacuumed backlog gets no floor');

done_testing();
