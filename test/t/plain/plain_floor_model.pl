# Random histories of queues beside an old snapshot, in the plain SQL edition.  The model is a query that reads
# the whole table, and knows no floor.  No claim may miss a task that is committed and due, or overtake it in its key.
#
# The sessions take turns, so nothing depends on the speed of the machine.  SEED repeats the random choices.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use FloorTest;
use List::Util qw(shuffle);
use Pooler;
use Test::More;

my $seed = $ENV{SEED} // int rand 1_000_000;
srand $seed;
note "SEED=$seed";

my ($node, $snapshot) = start_with_snapshot();
my $pooler = start_pooler($node, 2);
my ($worker, $neighbor) =
  map { DBI->connect("dbi:Pg:host=$pooler port=6432 dbname=postgres", 'app', undef, { RaiseError => 1 }) } 1 .. 2;
my @writers = map { { name => "writer$_", session => $node->open_session('postgres', 'app') } } 1 .. 3;
my @leased = qw(keyless keyed fair overlapping);
my @handled = qw(keyless_rows keyed_rows keyed_advisory);
my @queues = (@leased, @handled);
my ($claimed, $handled, @violations) = (0, 0);

make_queue('keyless');
make_queue('keyed', queue => 'partition_key => true');
make_queue('fair', queue => 'partition_key => true', subscription => 'fair => true');
make_queue('overlapping', queue => 'partition_key => true', subscription => 'workers_per_key => 2');
# The model for SQL handlers: each looks for a task that should have run before its own.
sql(<<'SQL');
CREATE TABLE run (violation text);
CREATE FUNCTION handler(payload jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('INSERT INTO run SELECT min(t::text || '' overtook '' || d::text) FROM %s AS t, %1$s AS d
		WHERE t.id = $1 AND d.processed_at IS NULL AND d.retry_after <= statement_timestamp()
			AND t.partition_key IS NOT DISTINCT FROM d.partition_key
			AND (d.priority, d.retry_after, d.id) < (t.priority, t.retry_after, t.id)', delivery.subscription)
		USING delivery.id::bigint;
END $$
SQL
make_queue('keyless_rows', form => 'row_lock', handler => 'handler');
make_queue('keyed_rows', form => 'row_lock', handler => 'handler', queue => 'partition_key => true');
make_queue('keyed_advisory', form => 'advisory_lock', handler => 'handler', queue => 'partition_key => true');
# This column has no meaning for the queue, but lets all queues share the statements of the model.
sql("ALTER TABLE $_ ADD partition_key text") for qw(keyless keyless_rows);
sql('BEGIN', $neighbor);

sub one_of { return $_[ rand @_ ]; }

sub past_time { return "clock_timestamp() - interval '@{[ one_of(0.3, 0.6, 3, int rand 7200, int rand 7200) ]} s'"; }

# Return a statement that adds a task.  There are more priorities than a memo lists.
sub new_task
{
	my ($queue) = @_;
	my $key = $queue =~ /keyless/ ? 'NULL' : one_of(qw('a' 'a' 'b' 'c' 'd' NULL));
	my $priority = one_of(0, 0, 1, int(rand 30) - 15);
	my $publish = "SELECT ruststream.publish('$queue', '1', priority => $priority, partition_key => ${key}::text";

	return one_of(
		"INSERT INTO $queue (priority, partition_key) VALUES ($priority, $key)",
		"$publish)",
		"INSERT INTO $queue (priority, partition_key, retry_after) VALUES ($priority, $key, @{[ past_time() ]})",
		"$publish, run_at => @{[ past_time() ]})",
		"$publish, run_at => clock_timestamp() + interval '@{[ one_of(0.1, 1, 3, 3600) ]} s')");
}

# Return a statement that moves a task behind the floor.  The model knows no locks, so an open transaction must not
# change a task that is due.
sub direct_write
{
	my ($queue, $may_be_due) = @_;
	my $any = "ORDER BY hashint8(id + @{[ int rand 1000 ]}) LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED";
	my @changes = (
		[ 'retry_after = ' . past_time(), q{processed_at IS NULL AND retry_after > now() + interval '30 min'} ],
		[ 'processed_at = NULL, outcome = NULL, attempt = 1', 'processed_at IS NOT NULL AND id % 50 = 0' ]);

	# retry_now takes its time before it has a transaction id, and can commit much later.
	return "SELECT ruststream.retry_now('$queue', id)
		FROM (SELECT id FROM $queue WHERE $changes[0][1] $any) AS task"
	  if rand() < 0.2;
	push @changes, [ 'priority = ' . one_of(-1, 0, 1), 'processed_at IS NULL AND attempt = 1' ] if $may_be_due;
	my ($assignments, $condition) = @{ one_of(@changes) };
	return "UPDATE $queue SET $assignments WHERE id = (SELECT id FROM $queue WHERE $condition $any)";
}

# Return a statement that changes a running or dead task, if there is one.
sub change
{
	my ($queue) = @_;
	my $any = "ORDER BY hashint8(id + @{[ int rand 1000 ]}) LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED";
	# A release with a delay leaves a short lease.  That task could come due while an open transaction locks it.
	my $running = "(SELECT id::text, ruststream_internal.lease_text(locked_until) AS lease FROM $queue
		WHERE locked_until > now() + interval '1 min' $any) AS task";
	my @settlements = map { "SELECT ruststream.settle('$queue', id, ruststream.$_, lease) FROM $running" } 'ack()',
	  'dead_letter()', q{retry_after('10 ms')};

	return one_of(
		@settlements,
		"SELECT ruststream.release('$queue', id, lease, '@{[ one_of(0, 0, 0.5) ]} s') FROM $running",
		"UPDATE $queue AS q SET locked_until = clock_timestamp() FROM $running WHERE q.id = task.id::bigint",
		"SELECT ruststream.redrive('$queue', id) FROM (SELECT id FROM $queue WHERE outcome = 'dead' $any) AS task");
}

# Let the SQL handler run, and return true if it has.  If it runs less often than it may, no due task must be left.
sub handle
{
	my ($queue, $max_rows) = @_;
	my $began = sql('SELECT now()');

	sql("CALL ruststream.drain('$queue', $max_rows)");
	my $runs = sql('SELECT count(*) FROM run');
	my $violation = sql(<<"SQL");
WITH ran AS (DELETE FROM run RETURNING violation)
SELECT violation FROM ran WHERE violation IS NOT NULL
UNION ALL
SELECT format('missed %s', q) FROM $queue AS q
WHERE $runs < $max_rows AND processed_at IS NULL AND retry_after <= '$began'
SQL
	push @violations, "$queue at $began: $violation" if $violation;
	$handled += $runs;
	return $runs > 0;
}

# Claim through the pooler, compare the result with the model, and return the ids.
sub lease
{
	my ($queue, $max_rows) = @_;
	my $per_key = $queue eq 'overlapping' ? 2 : 1;

	# An open transaction occupies the last claim's connection to the server, so this claim gets the other one.
	sql('BEGIN', $worker);
	sql('COMMIT', $neighbor);
	($worker, $neighbor) = ($neighbor, $worker);

	my ($began, $ids) = split /\|/,
	  sql("SELECT now(), string_agg(id, ',') FROM ruststream.claim('$queue', $max_rows)", $worker);
	my $violation = sql(<<"SQL");
WITH open AS (SELECT *, (locked_until > '$began') IS TRUE AS is_running FROM $queue WHERE processed_at IS NULL),
	taken AS (SELECT * FROM open WHERE id = ANY ('{$ids}')),
	due AS (SELECT * FROM open WHERE retry_after <= '$began' AND NOT is_running),
	busy AS (SELECT partition_key, count(*) FROM open WHERE is_running AND partition_key IS NOT NULL GROUP BY 1)
SELECT format('missed %s', due) FROM due LEFT JOIN busy USING (partition_key)
WHERE NOT EXISTS (TABLE taken) AND coalesce(busy.count, 0) < $per_key
UNION ALL
SELECT format('%s overtook %s', t, d) FROM taken AS t, due AS d
WHERE t.partition_key IS NOT DISTINCT FROM d.partition_key
	AND (d.priority, d.retry_after, d.id) < (t.priority, t.retry_after, t.id)
UNION ALL
SELECT format('%s is not due', taken) FROM taken WHERE retry_after > now()
UNION ALL
-- An expired lease counts, because its worker can still settle the task.
SELECT format('key %s has too many leases', partition_key) FROM open
WHERE partition_key IS NOT NULL GROUP BY partition_key HAVING count(locked_until) > $per_key
SQL
	push @violations, "$queue at $began: $violation\n" . sql("SELECT memo FROM floors WHERE name = '$queue'")
	  if $violation;
	$claimed++ if $ids;
	return $ids;
}

sub has_leases
{
	my ($queue) = @_;

	return grep { $_ eq $queue } @leased;
}

sub claim { return has_leases($_[0]) ? lease(@_) : handle(@_); }

# Ack the running tasks and claim others, until a claim finds nothing.
sub drain
{
	my ($queue) = @_;

	do
	{
		sql(<<"SQL") if has_leases($queue);
SELECT ruststream.settle('$queue', id::text, lease => ruststream_internal.lease_text(locked_until))
FROM (SELECT * FROM $queue WHERE locked_until > now() FOR NO KEY UPDATE SKIP LOCKED) AS task
SQL
	} while (claim($queue, 10));
	return;
}

# Write to each queue, and leave the transaction open or prepared.
sub begin_writer
{
	my ($writer) = @_;

	sql('BEGIN', $writer->{session});
	for my $queue (@queues)
	{
		my @statements = (new_task($queue), new_task($queue), direct_write($queue));

		# A settlement locks its key until the commit, and the model knows no locks.
		push @statements, change($queue) if $queue eq 'keyless';
		sql(one_of($_, $_, "SAVEPOINT s; $_", "SAVEPOINT s; $_; RELEASE s", "SAVEPOINT s; $_; ROLLBACK TO s"),
			$writer->{session})
		  for @statements;
	}
	$writer->{end} = one_of(qw(COMMIT COMMIT COMMIT ROLLBACK));
	if (rand() < 0.4)
	{
		sql("PREPARE TRANSACTION '$writer->{name}'", $writer->{session});
		$writer->{end} .= " PREPARED '$writer->{name}'";
	}
	return;
}

sub end_writer
{
	my ($writer) = @_;

	sql(delete $writer->{end}, $writer->{session}) if $writer->{end};
	# Any other writer may do this.
	sql('SELECT ruststream_internal.forget_backdated(queue) FROM floors');
	return;
}

sub random_steps
{
	for my $queue (shuffle((@queues) x 3))
	{
		sql(new_task($queue)) if rand() < 0.6;
		sql(direct_write($queue, 1)) if rand() < 0.4;
		sql(change($queue)) if has_leases($queue);
		claim($queue, one_of(1, 1, 3));
	}
	return;
}

# Return the violations of a history, which ends after the round of the first one.  In each round, the floors pass the
# tasks of open transactions.  Most of these transactions then end.
sub history
{
	my ($rounds) = @_;

	@violations = ();
	for my $round (1 .. $rounds)
	{
		note "round $round";
		begin_writer($_) for grep { !$_->{end} } @writers;
		random_steps();
		drain($_) for grep { rand() < 0.5 } @queues;
		plan_full_survey('0', one_of(@queues));
		raise_floors(@queues);
		for my $writer (grep { rand() < 0.7 } shuffle @writers)
		{
			end_writer($writer);
			claim($_, 3) for @queues;
		}
		random_steps();
		last if @violations;
	}
	end_writer($_) for @writers;
	drain($_) for @queues;
	return join "\n", @violations;
}

# Return the violations of a history in which one of our functions has a defect in place of a piece of its text.
sub history_with
{
	my ($function, $piece, $defect) = @_;
	my $original = sql("SELECT pg_get_functiondef('ruststream_internal.$function'::regproc)");

	# The tasks that an earlier defect has hidden must not count.
	sql("DELETE FROM $_ WHERE processed_at IS NULL") for @queues;
	(my $defective = $original) =~ s/\Q$piece/$defect/ or die "$function() does not contain $piece";
	sql($defective);
	my $violations = history(40);
	sql($original);
	return $violations;
}

raise_floors(@queues);
is(history(8), '', 'claims agree with the model') or diag "SEED=$seed";
cmp_ok($claimed, '>', 50, 'many claims have found tasks');
cmp_ok($handled, '>', 50, 'and many handlers have run');

my @ignores_writers = ('late_times', 'pg_visible_in_snapshot(memo.writers[i], snapshot)', 'false');
my @ignores_updates = ('report_backdated', q{current_setting(setting, true) = 'all'}, q{TG_OP = 'UPDATE'});
my @forgets_early = ('forget_backdated', 'b.writer = ANY ((m.survey).writers)', 'false');
for my $case ([ 'leases', @leased ], [ 'SQL handlers', @handled ])
{
	(my $kind, @queues) = @$case;
	like(history_with(@ignores_writers), qr/missed|overtook/, "$kind: the test finds searches that ignore writers");
	like(history_with(@ignores_updates), qr/missed|overtook/, "$kind: the test finds triggers that ignore updates");
}
like(history_with(@forgets_early), qr/missed|overtook/, 'the test finds reports that are deleted too early');

done_testing();
