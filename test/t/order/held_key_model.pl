# Random histories of partition keys whose failed tasks keep their place, in both editions.  Each claim must return the
# tasks that a model predicts.
#
# The sessions take turns, and delays last an hour, so nothing depends on the speed of the machine.  SEED chooses other
# histories.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(any first min);
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $MAX_ATTEMPTS = 4;
my $LATER = 1e12;    # The model's clock never reaches this time.
my $seed = $ENV{SEED} // 1;
note "SEED=$seed";

my $node = new_node('held_key_model', conf => "ruststream.workers = off\nlog_statement = none\nautovacuum = off");
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my ($operator, @workers);
ask_uses(\$operator);

# The model.  A task has an id, a key, a priority, a due time and an attempt.  While it runs, it also has a worker.
my (%open, %dead, %seen, $clock, $has_leases, $keys);

sub one_of { return $_[ rand @_ ]; }

# The steps leave room for the times that redrive chooses.
sub now { return $clock += 1000; }

sub tasks
{
	return map { $open{$_} } sort { $a <=> $b } keys %open;
}

sub running
{
	return grep { $_->{worker} } tasks();
}

# Return the id of the task that a key may start, if any.
sub head
{
	my ($key) = @_;
	my @own = grep { $_->{key} == $key } tasks();
	my ($next) = sort { $a->{priority} <=> $b->{priority} || $a->{due} <=> $b->{due} || $a->{id} <=> $b->{id} }
	  grep { $_->{due} < $LATER } @own;

	return if !$next || any { $_->{worker} } @own;
	my $holder = (first { $_->{attempt} > 1 } @own) // $next;
	$seen{ $holder->{due} < $LATER ? 'a retry goes first' : 'a key is held' }++ if $holder != $next;
	return $holder->{due} < $LATER ? $holder->{id} : ();
}

sub publish
{
	my $is_delayed = rand() < 0.15;
	my %task = (key => int rand $keys, priority => one_of(0, 0, 0, -1, 1), attempt => 1);

	$task{due} = now() + ($is_delayed ? 2 * $LATER : 0);
	$task{id} = ask(
		"SELECT ruststream.publish('job', '1', 'job', partition_key => '$task{key}', priority => $task{priority},
			delay => @{[ $is_delayed ? q{interval '2 h'} : 'NULL' ]})");
	$open{ $task{id} } = \%task;
	return;
}

# Return a description of the difference if the claim disagrees with the model.
sub claim
{
	# With row locks, a worker's transaction stays open while its tasks run.
	my @busy = $has_leases ? () : map { $_->{worker} } running();
	my $worker = one_of(
		grep {
			my $each = $_;
			!any { $_ == $each } @busy
		} @workers) // return;
	my $max_rows = one_of(1, 2, 20);
	my %heads = map { $_ => 1 } map { head($_) } 0 .. $keys - 1;

	ask($worker, 'BEGIN');
	my %leases = map { split /[|]/, $_, 2 } split /\n/,
	  ask($worker, "SELECT id, quote_nullable(lease) FROM ruststream.claim('job', $max_rows)");
	my @ids = sort { $a <=> $b } keys %leases;
	if (@ids != min($max_rows, scalar keys %heads) || any { !$heads{$_} } @ids)
	{
		return "a claim of $max_rows got (@ids), but the heads are (@{[ sort { $a <=> $b } keys %heads ]})";
	}
	ask($worker, 'COMMIT') if $has_leases || !@ids;
	@{ $open{$_} }{qw(worker lease)} = ($worker, $leases{$_}) for @ids;
	return;
}

sub settle
{
	my ($task, $session) = @_;
	my $outcome = one_of(
		('ack()') x 3,
		(q{failed('down')}) x 5,
		q{retry_after('1 h')},
		q{snooze('1 h')},
		('dead_letter()') x 2,
		$has_leases ? ('release', $task->{attempt} < $MAX_ATTEMPTS ? 'crash' : ()) : ());

	delete $task->{worker};
	$seen{$outcome}++;
	if ($outcome eq 'release')
	{
		return ask($session, "SELECT ruststream.release('job', '$task->{id}', $task->{lease})");
	}
	if ($outcome eq 'crash')
	{
		$task->{attempt}++;
		return ask("UPDATE job SET locked_until = clock_timestamp() WHERE id = $task->{id}");
	}
	ask($session, "SELECT ruststream.settle('job', '$task->{id}', ruststream.$outcome, $task->{lease})");
	$task->{attempt}++ if $outcome !~ /snooze/;
	$task->{due} = $LATER + now();
	if ($outcome eq 'ack()')
	{
		delete $open{ $task->{id} };
	}
	elsif ($outcome eq 'dead_letter()' || $task->{attempt} > $MAX_ATTEMPTS)
	{
		$dead{ $task->{id} } = delete $open{ $task->{id} };
	}
	return;
}

# Any session can settle a lease.  With row locks, settle all tasks of one transaction.
sub finish
{
	my $worker = (one_of(running()) // return)->{worker};

	settle($_, $has_leases ? one_of(@workers) : $worker) for grep { $_->{worker} == $worker } running();
	ask($worker, 'COMMIT') if !$has_leases;
	return;
}

sub retry_now
{
	my $task = one_of(grep { $_->{due} >= $LATER } tasks()) // return;

	ask("SELECT ruststream.retry_now('job', $task->{id})");
	$task->{due} = now();
	return;
}

sub cancel
{
	my $task = one_of(grep { !$_->{worker} } tasks()) // return;

	ask("SELECT ruststream.cancel('job', $task->{id})");
	delete $open{ $task->{id} };
	return;
}

sub redrive
{
	my $task = delete $dead{ one_of(sort keys %dead) // return };
	my @later =
	  grep { $_->{id} > $task->{id} && $_->{key} == $task->{key} && $_->{priority} == $task->{priority} } tasks();

	ask("SELECT ruststream.redrive('job', $task->{id})");
	$seen{'redrive passes a task'}++ if any { $_->{due} < $LATER } @later;
	$open{ $task->{id} } = { %$task, attempt => 1, due => min(now(), map { $_->{due} - 1 } @later) };
	return;
}

# Run a history in a new queue, and return its first violation.  The option "defect" is a function that damages the
# subscription.
sub history
{
	my (%option) = @_;
	my @steps = ((\&publish) x 5, (\&claim) x 5, (\&finish) x 5, (\&retry_now) x 2, \&cancel, \&redrive);
	my $violation;

	srand $seed;
	(%open, %dead) = ();
	($clock, $has_leases, $keys) = (0, $option{form} eq 'lease', $option{keys});
	ask(<<"SQL");
SELECT ruststream.create_queue('job', '$option{form}', groups => true, partition_key => true);
SELECT ruststream.subscribe('job', 'job', NULL, on_error => 'retry', max_attempts => $MAX_ATTEMPTS,
	retry_delay => '1 h', fair => @{[ $option{fair} ? 'true' : 'false' ]} @{[ $has_leases ? ", lease => '1 h'" : '' ]})
SQL
	$option{defect}->() if $option{defect};
	publish() for 1 .. 3 * $keys;
	for my $step (1 .. ($option{defect} ? 3000 : 150))
	{
		my $difference = one_of(@steps)->() // next;
		$violation = "step $step: $difference";
		last;
	}
	ask($_, 'ROLLBACK') for @workers;
	ask(q{SELECT ruststream.unsubscribe('job'); DROP TABLE job});
	return $violation;
}

sub drop_retry_index
{
	return ask(ask(q{SELECT 'DROP INDEX ' || indexname FROM pg_indexes WHERE indexdef ~ 'attempt > 1'}));
}

# Let a jump of the plain edition pass each key that has a retry, and all keys between them.
sub let_jumps_pass_all
{
	my $jump = ask(
		q{SELECT pg_get_functiondef(('ruststream_internal.jump_' || id)::regproc) FROM ruststream_internal.subscription
		WHERE name = 'job'});

	$jump =~ s/EXIT WHEN held.stops;// or die 'jump_N has changed';
	return ask($jump);
}

for my $database ('postgres', 'plain')
{
	($operator, @workers) = map { $node->open_session($database) } 1 .. 4;
	ask($_, 'SET client_min_messages = error') for $operator, @workers;
	%seen = ();
	for my $form ('row_lock', 'lease')
	{
		is(history(form => $form, keys => 3), undef, "$database, $form: claims of few keys agree with the model");
		is(history(form => $form, keys => 15), undef, "$database, $form: so do claims of many keys");
	}
	is(history(form => 'lease', keys => 15, fair => 1), undef, "$database: so do fair claims");
	cmp_ok($seen{$_} // 0, '>=', 3, "$database: the histories include '$_'")
	  for 'a key is held', 'a retry goes first', 'redrive passes a task', 'crash', 'release', q{snooze('1 h')};
	like(
		history(form => 'lease', keys => 3, defect => \&drop_retry_index),
		qr/the heads are/,
		"$database: the test finds a backoff that only one session knows");
}
like(
	history(form => 'lease', keys => 15, defect => \&let_jumps_pass_all),
	qr/the heads are/,
	'plain: the test finds a jump that passes too many keys');

done_testing();
