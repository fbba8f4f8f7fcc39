# SQLite shares commits by default, unless that could do harm.  sqlite_shared.t compares the results.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use List::Util qw(max sum0);
use Test::More;

# On a busy machine, 50 tasks can take longer than a tenth of a second.
$ENV{RUSTSTREAM_SHARES_LONGER} = 100;

my $EFFECT = 'INSERT INTO effect (id, attempt) VALUES (:id, :attempt)';
my $PARENT = 'CREATE TABLE parent (id INTEGER PRIMARY KEY)';
my $DEFERRED = 'CREATE TABLE child (parent REFERENCES parent DEFERRABLE INITIALLY DEFERRED)';
my $LIST = (url() =~ s/^sqlite://r) . '-ruststream-started';

sub publish
{
	my ($count, $priority) = (@_, 0);
	return sql("INSERT INTO jobs (payload, priority) SELECT 1, $priority FROM generate_series(1, $count)");
}

sub subscribe { return must('subscribe', url(), qw(s jobs --retry-delay 1h), @_); }

# Create the queue "jobs" with this many tasks, and subscribe with these options.
sub prepare
{
	my ($count, @options) = @_;
	new_database();
	must('create-queue', url(), 'jobs');
	subscribe(@options);
	publish($count);
	return;
}

# Return the transactions of a trace that have both claimed and handled tasks.
sub shared_in
{
	return grep { /^CLAIM 1\nHANDLER/m } split /^BEGIN/m, $_[0];
}

sub calls { return scalar(() = $_[0] =~ /^HANDLER/mg); }

# Drain the queues, and return the number of tasks in each shared transaction.
sub drain
{
	my ($code, $out, $err) = run('work', url(), qw(--drain --trace));
	die $err if $code != 0;
	return map { calls($_) } shared_in("$out$err");
}

sub stored { return sql('SELECT quote(deliveries_per_commit) FROM ruststream_subscription'); }

prepare(400, '--handler', $EFFECT);
chmod 0664, url() =~ s/^sqlite://r;
is(max(drain()), 50, 'by default, up to 50 tasks share a commit');
is(sql('SELECT count(*) FROM effect WHERE id = number AND attempt = 1'), 400, '.. and each runs once, in order');
like(sprintf('%o', (stat $LIST)[2]), qr/664$/, ".. and the list of started tasks has the database's permissions");

# One subscription changes its kind.  The default never refuses a kind that cannot share.
for my $case (
	[ 'an explicit 1', 1, '--handler', $EFFECT, qw(--deliveries-per-commit 1) ],
	[ 'a handler without a transaction', 'NULL', '--handler', $EFFECT, qw(--transactional off) ],
	[ 'a batch', 'NULL', '--handler', 'SELECT 1', qw(--transactional off --batch-size 2) ],
	[ 'a program', 'NULL', qw(--exec true) ])
{
	my ($name, $value, @options) = @$case;
	subscribe(@options);
	publish(55);
	is(join(' ', stored(), drain()), $value, "$name shares no commit");
	is(sql(q{SELECT count(*) FROM jobs WHERE outcome IS NOT 'completed'}), 0, '.. and delivers all tasks');
}
subscribe(qw(--exec http://localhost/));
subscribe();
subscribe('--handler', $EFFECT);
publish(70);
ok(scalar(drain()), 'after a URL and a callback, an SQL handler shares again');

new_database();
must('subscribe', url(), qw(s keyed --handler), $EFFECT);
must('subscribe', url(), qw(t --schedule 1h --handler), $EFFECT);
sql('INSERT INTO keyed (payload) SELECT 1 FROM generate_series(1, 70)');
is(join(' ', drain(), sql('SELECT count(*) FROM effect')), 70, 'nor do advisory locks and schedules share or fail');

for my $case (
	[ 0, 'REFERENCES parent DEFERRABLE INITIALLY DEFERRED' ],
	[ 0, "NOT NULL, foreign key (n) references parent deferrable/* */initially\ndeferred" ],
	[ 1, 'REFERENCES parent NOT DEFERRABLE INITIALLY DEFERRED' ],
	[ 1, 'REFERENCES parent DEFERRABLE INITIALLY IMMEDIATE, "deferred"' ],
	[ 1, q{DEFAULT 'DEFERRABLE INITIALLY DEFERRED' /* DEFERRABLE INITIALLY DEFERRED */} ])
{
	my ($shares, $definition) = @$case;
	prepare(70, '--handler', $EFFECT);
	sql("$PARENT; CREATE TABLE child (n $definition)");
	is(drain() ? 1 : 0, $shares, ($shares ? 'shared' : 'singly') . ' with ' . $definition =~ s/\n/ /r);
}

prepare(70, '--handler', "PRAGMA defer_foreign_keys = on; $EFFECT");
is(scalar(drain()), 0, 'a handler that defers foreign keys runs singly');

# Task 60 adds and repairs a violation, and repairs an old one too.  That would hide the violation of task 61.
my $REPAIRS = q{INSERT INTO child SELECT 1 WHERE :id = 60; INSERT INTO parent SELECT 1 WHERE :id = 60;
	INSERT INTO child SELECT 2 WHERE :id = 61};
prepare(70, '--handler', $EFFECT);
sql("$PARENT; $DEFERRED; INSERT INTO child VALUES (1)");
subscribe('--handler', $REPAIRS);
drain();
is(sql(q{SELECT id FROM jobs WHERE outcome IS NULL}), 61, 'no task hides the violation of another');

prepare(70, '--handler', $EFFECT);
my $worker = start({}, 'work', url(), '--trace');
my $seen = 0;
for my $case ([ 1, 'SELECT 1' ], [ 0, "$PARENT; $DEFERRED" ], [ 1, 'DROP TABLE child' ])
{
	my ($shares, $change) = @$case;
	sql("BEGIN; $change; INSERT INTO jobs (payload) SELECT 1 FROM generate_series(1, 60); COMMIT");
	wait_for('SELECT count(*) FROM jobs WHERE outcome IS NULL', 0);
	my $count = shared_in(ClientTest::contents("$worker->{files}.out"));
	is($count > $seen ? 1 : 0, $shares, "a running worker follows the schema: $change");
	$seen = $count;
}
kill 'TERM', $worker->{pid};
finish($worker);

# Return SQL that watches the clock for 8 ms if the condition holds.  The limit for reading is 5 ms in these cases.
sub reads_if
{
	return "WITH RECURSIVE n (now, until) AS (SELECT 'now', julianday('now', '+0.008 seconds') WHERE $_[0]"
	  . ' UNION ALL SELECT * FROM n WHERE julianday(now) < until) SELECT * FROM n';
}

{
	local $ENV{RUSTSTREAM_SHARES_LONGER} = 1;
	prepare(70, '--handler', reads_if(':id % 10 = 0') . "; $EFFECT");
	is(scalar(drain()), 0, 'handlers that often read for long before they write leave the lock to the application');
	prepare(70, '--handler', 'CREATE TEMP TABLE stage (n); ' . reads_if(':id % 10 = 0') . "; $EFFECT");
	is(scalar(drain()), 0, '.. also after a write to a temporary table');
	prepare(70, '--handler', "$EFFECT; " . reads_if(':id % 10 = 0'));
	ok(scalar(drain()), '.. but handlers that already have the lock then share');
}

prepare(200, '--handler', "$EFFECT; SELECT json('broken') WHERE :id % 5 = 0");
cmp_ok(sum0(drain()), '<=', 3 * 5, 'if many tasks fail, few start twice');
is(sql('SELECT count(*), max(attempt) FROM effect'), '160|1', '.. and the others lose no attempt');

prepare(70, '--handler', 'INSERT INTO effect (id, attempt) VALUES (changes(), last_insert_rowid()); DELETE FROM keyed');
ok(scalar(drain()), 'a handler that reads changes() and last_insert_rowid() shares');
is(sql('SELECT DISTINCT id, attempt FROM effect'), '1|0', '.. and finds the values of single deliveries');

# The worker dies in its first shared transaction.  Urgent tasks then fill the first commits of the next worker.
for my $case ([50], [ 4, qw(--deliveries-per-commit 4) ])
{
	my ($limit, @options) = @$case;
	for my $point ('after_handler:' . ($limit + 3), 'before_shared_commit')
	{
		prepare($limit + 4, '--handler', $EFFECT, @options);
		my ($code, $trace) = finish(start({ RUSTSTREAM_FAILPOINT => $point }, 'work', url(), qw(--drain --trace)));
		my $last = (split /^BEGIN/m, $trace)[-1];
		my $first = sql('SELECT min(id) FROM jobs WHERE outcome IS NULL');
		is($code, -9, "with $limit tasks per commit, a worker is killed $point");
		# On a busy machine, the worker may have delivered singly.
		next if !shared_in($last);
		sql('DELETE FROM jobs WHERE id >= ' . ($first + calls($last)));
		is(sql('SELECT max(attempt) FROM jobs WHERE outcome IS NULL'), 1, '.. which counts no attempt');

		publish(3 * $limit, -1);
		(undef, $trace) = run('work', url(), qw(--drain --trace));
		my @handled = grep { /^HANDLER/m } split /^BEGIN/m, $trace;
		ok(scalar(shared_in($trace)), '.. urgent tasks then share commits');
		is(scalar(grep { /^CLAIM 1/m } @handled[ -calls($last) .. -1 ]), 0, '.. but the started tasks run singly');
		is(sql('SELECT count(*) - count(DISTINCT id), max(attempt) FROM effect'), '0|1', '.. and each commits once');
	}
}

# Task 6 kills each worker, and more urgent tasks arrive before each restart.
prepare(8, '--handler', $EFFECT, qw(--deliveries-per-commit 4 --max-attempts 2));
for (1 .. 3)
{
	my $position = sql('SELECT count(*) FROM jobs WHERE outcome IS NULL AND (id <= 6 OR priority < 0)');
	last if sql('SELECT attempt FROM jobs WHERE id = 6') > 2;
	finish(start({ RUSTSTREAM_FAILPOINT => "after_handler:$position" }, 'work', url(), '--drain'));
	sql(q{UPDATE jobs SET locked_until = '2000-01-01T00:00:00+00:00' WHERE locked_until IS NOT NULL});
	publish(9, -1);
}
drain();
is(sql(q{SELECT id, outcome FROM jobs WHERE outcome IS NOT 'completed'}),
	'6|dead', 'max_attempts stops a task that kills its workers, although others overtake it');

prepare(70, '--handler', $EFFECT);
mkdir $LIST or die "$LIST: $!";
my ($code, $out, $err) = run('work', url(), qw(--drain --trace));
is(join(' ', $code, shared_in($out), sql('SELECT count(*) FROM effect')), '0 70', 'without the list, tasks run singly');
is(scalar(() = $err =~ /cannot open the file .*-ruststream-started/g), 1, '.. and the worker says so once');
rmdir $LIST;

# Entries that no task will ever remove must not fill the list.
prepare(400, '--handler', $EFFECT);
open(my $list, '>', $LIST) or die "$LIST: $!";
print $list 'x' x 100_001;
close($list);
is(max(drain()), 50, 'a full or damaged list does not prevent sharing');

done_testing();
