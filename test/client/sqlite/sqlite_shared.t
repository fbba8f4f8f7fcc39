# Shared commits on SQLite.  A busy machine ends a shared transaction early, so each case occurs many times.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use List::Util qw(max);
use Test::More;

$ENV{RUSTSTREAM_SHARES_LONGER} = 1;

# The payload decides what a task does.  "adopt" repairs the foreign keys that the task before it has violated.
my $HANDLER = q{
	INSERT INTO effect (id, attempt) VALUES (:id, :attempt);
	SELECT json('broken') WHERE :payload = 'error';
	INSERT OR ROLLBACK INTO parent SELECT 0 WHERE :payload = 'rollback';
	SELECT ruststream_discard() WHERE :payload = 'discard';
	WITH RECURSIVE n (i) AS (SELECT 1 WHERE :payload = 'endless' UNION ALL SELECT i FROM n) SELECT count(*) FROM n;
	INSERT INTO child SELECT :id WHERE :payload = 'orphan';
	DELETE FROM child WHERE :payload = 'adopt'};
my @GOOD = ('good') x 3;
my @SHARE = qw(--deliveries-per-commit 4);
my @SINGLY = qw(--deliveries-per-commit 1);

# Create the queue "jobs" with these options and payloads.  The ack of "late orphan" violates a foreign key.
sub prepare
{
	my ($options, @payloads) = @_;
	new_database();
	must('create-queue', url(), 'jobs', @$options);
	sql(q{CREATE TABLE parent (id INTEGER PRIMARY KEY); INSERT INTO parent VALUES (0);
		CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED);
		CREATE TABLE strict_child (parent REFERENCES parent);
		CREATE TRIGGER orphan AFTER UPDATE ON jobs WHEN new.outcome = 'completed' AND new.payload = 'late orphan'
		BEGIN INSERT INTO child VALUES (new.id); END;});
	my ($column, $group) = (grep { $_ eq '--groups' } @$options) ? (', group_name', ", 's'") : ('', '');
	sql("INSERT INTO jobs (payload$column) VALUES " . join(', ', map { "('$_'$group)" } @payloads));
	return;
}

sub subscribe { return must('subscribe', url(), qw(s jobs --retry-delay 1h --handler), @_); }

# Drain the queue, and return the steps of each transaction that has called a handler.
sub drain
{
	my ($code, $out, $err) = run('work', url(), qw(--drain --trace));
	die $err if $code != 0;
	return grep { /^HANDLER/m } split /^BEGIN/m, "$out$err";
}

sub calls { return scalar(() = $_[0] =~ /^HANDLER/mg); }
sub is_shared { return $_[0] =~ /^CLAIM 1/m ? 1 : 0; }

sub results
{
	return sql(
		q{SELECT id, attempt, outcome, locked_until FROM jobs ORDER BY id; SELECT id, attempt FROM effect ORDER BY number;
		SELECT id, attempt, message FROM ruststream_failure ORDER BY number; SELECT acked, failed, transient FROM ruststream_counter}
	);
}

for my $options ([], [qw(--groups --fifo)], ['--partition-key'])
{
	prepare($options, ('good') x 101);
	sql(q{UPDATE jobs SET partition_key = 'key'}) if "@$options" eq '--partition-key';
	subscribe($HANDLER, @SHARE, qw(--on-error retry_after));
	my @transactions = drain();
	is(max(map { calls($_) } @transactions), 4, "up to deliveries_per_commit tasks share a commit (@$options)");
	is(join('', map { is_shared($_) } @transactions[ 0 .. 3 ]), '0000', '.. but a new worker begins singly');
	is(sql('SELECT count(*) FROM effect WHERE id = number AND attempt = 1'), 101, '.. and all run in order');
}

prepare([], ('good') x 30);
sql('UPDATE jobs SET attempt = 2');
subscribe($HANDLER, @SHARE);
is(join('', map { is_shared($_) } drain()), '0' x 30, 'later attempts run singly');

# "slow" watches the clock for 8 ms.  SQLite reads it anew for each result row, unless 'now' is a constant.
my $WAITS = q{
	WITH RECURSIVE n (now, until) AS (
		SELECT 'now', julianday('now', '+0.008 seconds') WHERE :payload = 'slow'
		UNION ALL SELECT * FROM n WHERE julianday(now) < until)
	SELECT * FROM n};
prepare([], (@GOOD, 'slow') x 25);
subscribe($WAITS, qw(--deliveries-per-commit 10));
{
	delete local $ENV{RUSTSTREAM_SHARES_LONGER};
	cmp_ok(max(map { calls($_) } drain()),
		'<=', 3, 'a task of more than 5 ms ends its transaction, and the next one runs singly');
}

my @MIXED = map { (@GOOD, $_, 'adopt') } ('error', 'rollback', 'discard', 'orphan', 'late orphan') x 5;
my $DEFERS = q{INSERT INTO strict_child SELECT :id WHERE :payload = 'orphan'; DELETE FROM strict_child;
	PRAGMA defer_foreign_keys = on};
# After a change of the schema, the worker checks the handler again, inside the shared transaction.
my $IS_CHECKED = "$DEFERS; CREATE TABLE stage (n); DROP TABLE stage";
for my $case (
	[ 'failing tasks', $HANDLER ],
	[ 'PRAGMA defer_foreign_keys', $DEFERS ],
	[ 'a PRAGMA in a handler that is checked again', $IS_CHECKED ])
{
	my ($what, $handler) = @$case;
	prepare([], @MIXED);
	subscribe($handler, @SINGLY);
	is(scalar(grep { is_shared($_) } drain()), 0, "$what: with one task per commit, none is shared");
	my $expected = results();

	prepare([], @MIXED);
	subscribe($handler, @SHARE);
	my @transactions = drain();
	is(results(), $expected, '.. shared commits have the same results');
	my @undone = grep { is_shared($transactions[$_]) && $transactions[$_] =~ /^ROLLBACK/m } 0 .. $#transactions;
	ok(@undone > 0, '.. although some were rolled back');
	my @repeated = map { @transactions[ $_ + 1 .. $_ + calls($transactions[$_]) ] } @undone;
	is(scalar(grep { is_shared($_) } @repeated), 0, '.. whose tasks then ran singly');
}

# Each key has two rows.  A rollback must also bring back the rows that its claims have replaced.
my @coalesced;
for my $options (\@SINGLY, \@SHARE)
{
	prepare(['--partition-key'], map { ('replaced', $_) } @MIXED);
	sql('UPDATE jobs SET partition_key = (id + 1) / 2');
	subscribe($HANDLER, qw(--coalescing --create-index), @$options);
	is(max(map { is_shared($_) } drain()), $options == \@SHARE ? 1 : 0, "coalescing can share commits (@$options)");
	push @coalesced, results();
}
is($coalesced[1], $coalesced[0], '.. with the results of single deliveries');

# The default shares only without deferred foreign keys, and not soon after a failure.
for my $options ([], [qw(--groups --fifo)], ['--partition-key'])
{
	my (@results, @shared);
	for my $limit (\@SINGLY, [])
	{
		prepare($options, map { (('good') x 60, $_) } qw(error rollback discard));
		sql('DROP TABLE child; CREATE TABLE child (parent)');
		sql('UPDATE jobs SET partition_key = id % 3') if "@$options" eq '--partition-key';
		subscribe($HANDLER, @$limit, qw(--on-error retry_after));
		push @shared, max(map { is_shared($_) } drain());
		push @results, results();
	}
	is("@shared", '0 1', "the default shares commits (@$options)");
	is($results[1], $results[0], '.. with the results of single deliveries');
}

# Without a timeout, only the shared transaction interrupts an endless task.  Its lease then becomes visible.
prepare([], (@GOOD) x 3, 'endless');
subscribe($HANDLER, @SHARE);
my $worker = start({}, 'work', url());
ok(wait_for('SELECT locked_until IS NOT NULL FROM jobs WHERE id = 10', 1),
	'a slow task is interrupted and runs singly');
is(sql('SELECT count(*) FROM effect'), 9, '.. after the tasks before it have committed');
kill 'KILL', $worker->{pid};
finish($worker);

# Only a longer series of good tasks gets as far as a shared commit.
prepare([], (@GOOD) x 3, 'endless', map { $_ eq 'adopt' ? ($_, @GOOD, @GOOD, @GOOD) : $_ } @MIXED);
subscribe($HANDLER, @SHARE, qw(--max-attempts 1 --timeout 3s));
for my $point (map { "before_shared_commit:$_" } (1, 2, 3) x 3)
{
	is((finish(start({ RUSTSTREAM_FAILPOINT => $point }, 'work', url(), '--drain')))[0], -9, "killed $point");
	is( sql(q{SELECT count(*) FROM jobs WHERE (outcome IS 'completed') <> (SELECT count(*) FROM effect WHERE id = jobs.id)}
		),
		0,
		'.. exactly the completed tasks have their effects');
}
drain();
is( sql(q{SELECT group_concat(result, ', ') FROM (SELECT DISTINCT payload || ' ' || ifnull(outcome, 'waits') || ' '
		|| (SELECT count(*) FROM effect WHERE id = jobs.id) AS result FROM jobs ORDER BY 1)}),
	'adopt completed 1, discard discarded 0, endless dead 0, error dead 0, good completed 1, late orphan dead 0, orphan dead 0, rollback dead 0',
	'no task has lost its only attempt to a crash or to another task');

# Each worker dies in the handler of task 7.
prepare([], ('good') x 10);
subscribe($HANDLER, @SHARE, qw(--max-attempts 2));
my $crashes = 0;
while (sql('SELECT attempt FROM jobs WHERE id = 7') <= 2 && $crashes++ < 10)
{
	my $position = sql('SELECT count(*) FROM jobs WHERE id <= 7 AND outcome IS NULL');
	finish(start({ RUSTSTREAM_FAILPOINT => "after_handler:$position" }, 'work', url(), '--drain'));
	sql(q{UPDATE jobs SET locked_until = '2000-01-01T00:00:00+00:00' WHERE locked_until IS NOT NULL});
}
drain();
is(sql(q{SELECT id || ' ' || outcome FROM jobs WHERE outcome <> 'completed'}),
	'7 dead', 'max_attempts stops a task that kills its workers');

my @SQL = ('--handler', 'SELECT 1');
for my $case (
	[ 'needs a transactional SQL handler', 'jobs' ],
	[ 'needs a transactional SQL handler', qw(jobs --exec true) ],
	[ 'needs a transactional SQL handler', qw(jobs --transactional off), @SQL ],
	[ 'cannot be combined', qw(jobs --transactional off --batch-size 2), @SQL ],
	[ 'needs a queue of the lease form', 'keyed', @SQL ],
	[ 'cannot share a commit', qw(--schedule 1h), @SQL ])
{
	my ($message, @arguments) = @$case;
	like((run('subscribe', url(), 'refused', @arguments, @SHARE))[2], qr/$message/, "refused: @arguments");
}

done_testing();
