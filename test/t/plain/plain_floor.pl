# The floor of the plain SQL edition: beside an old snapshot, searches for leases skip the ended tasks, and no others.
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
my @floored = (qw(keyless backlog handled grouped morgue), @keyed);

sql(q{CREATE FUNCTION handler(payload jsonb) RETURNS void LANGUAGE sql AS ''});
make_queue($_) for qw(keyless backlog stamped secured);
make_queue($_, queue => 'partition_key => true', subscription => $keyed{$_}) for @keyed;
sql('ALTER TABLE backlog ALTER retry_after TYPE timestamptz(3)');
add_ended('backlog', 'backlog');    # The rewrite has removed the index entries.
make_queue('handled', handler => 'handler');
make_queue('grouped', queue => 'groups => true', subscription => q{dead_letter => 'morgue', max_attempts => 5});
sql(q{SELECT ruststream.subscribe('morgue', 'grouped', NULL)});
add_ended('grouped', 'morgue');
sql('ALTER TABLE stamped ALTER retry_after SET DEFAULT now(); ALTER TABLE secured ENABLE ROW LEVEL SECURITY');

due('backlog');
claim($_) for qw(keyless stamped secured grouped morgue), @keyed;
sql(q{CALL ruststream.work('0', 'handled')});
is( sql('SELECT name FROM floors WHERE (memo).scope IS NOT NULL ORDER BY name'),
	join("\n", sort @floored),
	'claim, wait and work create a floor, except with DEFAULT now() or row security');
my $before = entries_read('stamped');
claim('stamped');
cmp_ok(entries_read('stamped') - $before, '>=', 3000, 'without a floor, a claim reads all ended tasks');

raise_floors(@floored);
for my $queue ('keyless', @keyed)
{
	is_cheap($queue, \&claim, '', 'a claim finds nothing');
	is_cheap($queue, \&due, '{}', 'wait finds nothing');
	my $id = publish($queue, exists $keyed{$queue} ? q{partition_key => 'a'} : ());
	is_cheap($queue, \&due, "{$queue}", 'wait finds a new task');
	is_cheap($queue, \&deliver, $id, 'a worker delivers it');
}
my $is_handled = 'SELECT processed_at IS NOT NULL FROM handled WHERE id = ' . publish('handled');
is_cheap('handled', sub { sql(work_until($is_handled)); sql($is_handled) }, 't', 'work delivers a new task');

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

my $told = 'SELECT name FROM floors JOIN ruststream_internal.backdated ON subscription_id = id
	WHERE writer = pg_current_xact_id()';
sql('BEGIN');
publish('grouped', q{'grouped'}, $long_ago);
is(sql($told), 'grouped', 'a past run_at is noted only for the subscription of its group');
sql('ROLLBACK; BEGIN');
deliver('grouped', 'dead_letter()');
is(sql($told), 'morgue', 'so is the time of a dead letter');
sql('COMMIT');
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

sql('GRANT INSERT, SELECT (id) ON grouped TO publisher');
$backdated = sql(<<'SQL', $publisher);
SELECT ruststream_internal.record_backdated('grouped', '294276-12-31 23:59:59.9+00', NULL);
SELECT ruststream.publish('grouped', '1', 'grouped', run_at => '4714-11-24 00:00+00 BC')
SQL
is(deliver('grouped'), $backdated, 'that role cannot make claims fail with the earliest or the latest time');

sql(q{INSERT INTO handled (retry_after) VALUES ('epoch')});
sql(q{CALL ruststream.drain('handled')});
is(sql(q{SELECT outcome FROM handled WHERE retry_after = 'epoch'}), 'completed', 'drain leaves no due task behind');

my $hidden = sql(q{INSERT INTO keyless (retry_after) VALUES ('epoch') RETURNING id});
is(claim('keyless'), '', 'the floor hides a past time that was written directly');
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

$hidden = sql(q{INSERT INTO backlog (retry_after) VALUES ('epoch') RETURNING id});
sql(q{BEGIN; SELECT pg_advisory_xact_lock(hashtext('ruststream.floor'), id) FROM floors}, $writer);
plan_full_survey('-1 min', 'backlog');
is(claim('backlog'), $hidden, 'a claim ignores the memo if another session has held up the full survey');
sql('COMMIT', $writer);

publish('keyless', $long_ago);
sql('COMMIT', $snapshot);
ok(repeat_until(<<'SQL'), 'after the end of the snapshot, claims delete the memo and the backdated times');
SELECT ruststream.claim('keyless');
SELECT memo IS NULL AND NOT EXISTS (SELECT FROM ruststream_internal.backdated WHERE subscription_id = id)
FROM floors WHERE name = 'keyless'
SQL

sql(q{INSERT INTO keyless (payload) SELECT '1' FROM generate_series(1, 2000)});
sql('VACUUM (ANALYZE, INDEX_CLEANUP ON) keyless');
sql(q{SELECT ruststream_internal.renew_floor(id, queue, scope) FROM floors WHERE name = 'keyless'});
is(sql(q{SELECT memo IS NULL FROM floors WHERE name = 'keyless'}), 't', 'a vacuumed backlog gets no floor');

done_testing();
