# With --on-error retry, a failed task stores its backoff and holds its partition key.  A busy key keeps claims cheap.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must run program on_each_engine);
use JSON::PP qw(decode_json);
use List::Util qw(first sum);
use Test::More;

my $SEED = $ENV{SEED} // 27;
my $ROUNDS = 12;
my $MAX_ATTEMPTS = 3;
my $PAST = '2001-01-01 00:00:00';
my $FUTURE = '2100-01-01 00:00:00';
my @ORDERED = qw(--on-error retry --retry-delay 1h --max-retry-delay 1h);
my ($url, $sql, $server);

sub numbers { return $server ? "seq_1_to_$_[0]" : "(SELECT value AS seq FROM generate_series(1, $_[0]))"; }
sub status { return decode_json(must('status', $url, '--json'))->[0]; }
sub drain { return must('work', $url, '--drain'); }

# Return the starts of the handler since the last call.
sub starts
{
	return join ' ', split ' ', $sql->('SELECT id FROM seen ORDER BY number; DELETE FROM seen');
}

sub new_queue
{
	my @options = @_;

	$sql->(
		'DELETE FROM ruststream_subscription; DELETE FROM ruststream_queue; DROP TABLE IF EXISTS jobs; DELETE FROM seen'
	);
	return must('create-queue', $url, qw(jobs --partition-key), @options);
}

# The payload is the number of attempts that fail.  The handler is not transactional, so that all its starts show.
sub subscribe
{
	my @options = @_;
	my $fails =
	  $server
	  ? 'SELECT (SELECT 1 UNION SELECT 2) FROM DUAL WHERE :attempt <= :payload + 0'
	  : 'SELECT abs(-9223372036854775808) WHERE :attempt <= :payload + 0';

	return join ' ',
	  run(
		'subscribe', $url,
		qw(s jobs --transactional off --handler),
		"INSERT INTO seen (id) VALUES (:id); $fails", @options);
}

sub index_named
{
	my ($prefix) = @_;
	return $sql->(
		$server
		? "SELECT DISTINCT INDEX_NAME FROM information_schema.STATISTICS WHERE INDEX_NAME LIKE 'ruststream_$prefix%'"
		: "SELECT name FROM sqlite_schema WHERE name LIKE 'ruststream_$prefix%'");
}

sub drop_index { return $sql->('DROP INDEX ' . index_named($_[0]) . ($server ? ' ON jobs' : '')); }

# Run a function, and return the number of rows that the server has read meanwhile.
sub rows_read_by
{
	my ($work) = @_;
	my $reads = sub { sum($sql->(q{SHOW GLOBAL STATUS LIKE 'Handler_read%'}) =~ /(\d+)$/mg) };
	my $before = $reads->();

	$work->();
	return $reads->() - $before;
}

# Drain the queue.  Return SQLite's steps, or the rows that a server has read.
sub cost_of_drain
{
	return rows_read_by(\&drain) if $server;
	open(my $output, '-|', program('steps_call'), $url, 's') or die "steps_call: $!";
	my $steps = <$output>;
	close $output or die 'steps_call has failed';
	return $steps + 0;
}

# ---------------------------------------------------------------------- the model

sub in_claim_order
{
	my @sorted = sort { $a->{priority} <=> $b->{priority} || $a->{due} cmp $b->{due} || $a->{id} <=> $b->{id} } @_;
	return @sorted;
}

# Deliver the tasks of the model, and return their ids.
sub model_drain
{
	my @tasks = @_;
	my @started;

	while (1)
	{
		my @open = grep { !$_->{outcome} } @tasks;
		my %holder = map { $_->{key} => $_ } reverse grep { $_->{key} && $_->{attempt} > 1 } @open;
		my $task = first { $_->{due} lt $FUTURE && ($holder{ $_->{key} } // $_) == $_ } in_claim_order(@open);

		last unless $task;
		push @started, $task->{id};
		$task->{outcome} = 'completed' if $task->{attempt} > $task->{failures};
		$task->{outcome} //= 'dead' if $task->{attempt}++ == $MAX_ATTEMPTS;
		$task->{due} = $FUTURE;
	}
	return "@started";
}

sub model_redrive
{
	my ($now, @tasks) = @_;
	my @open = grep { !$_->{outcome} } @tasks;

	for my $task (grep { ($_->{outcome} // '') eq 'dead' } @tasks)
	{
		my @later =
		  grep {
			$_->{key} && $_->{key} eq $task->{key} && $_->{priority} == $task->{priority} && $_->{id} > $task->{id}
		  } @open;
		@$task{qw(outcome attempt due)} = (undef, 1, (sort $now, map { $_->{due} } @later)[0]);
	}
	return;
}

# Apply random changes to the queue and to the model.  Return the first difference between their deliveries, or ''.
sub compare_with_model
{
	my @tasks;

	srand $SEED;
	for my $round (1 .. $ROUNDS)
	{
		my @changes;

		for (1 .. 4)
		{
			my %task = (
				id => @tasks + 1,
				key => ('', qw(a a b c +1))[ rand 6 ],
				priority => int rand 1.5,
				due => rand() < 0.1 ? $FUTURE : sprintf('2001-01-01 00:%02d:0%d', $round, rand 3),
				failures => (0, 0, 0, 1, 2, $MAX_ATTEMPTS)[ rand 6 ],
				attempt => 1);
			push @tasks, \%task;
			push @changes, 'INSERT INTO jobs (id, partition_key, priority, retry_after, payload)'
			  . " VALUES ($task{id}, NULLIF('$task{key}', ''), $task{priority}, '$task{due}', '$task{failures}')";
		}
		for my $task (grep { !$_->{outcome} && $_->{due} eq $FUTURE && rand() < 0.7 } @tasks)
		{
			$task->{due} = sprintf('2001-01-01 00:%02d:30', $round);
			push @changes, "UPDATE jobs SET retry_after = '$task->{due}' WHERE id = $task->{id}";
		}
		$sql->(join '; ', @changes);
		if (my $task = first { !$_->{outcome} && $_->{attempt} > 1 && rand() < 0.05 } @tasks)
		{
			$task->{outcome} = 'cancelled';
			must('cancel', $url, 'jobs', $task->{id});
		}
		if ($round % 3 == 0)
		{
			model_redrive("2020-01-01 $round", @tasks);
			must('redrive', $url, 'jobs');
		}
		drain();
		my ($got, $expected) = (starts(), model_drain(@tasks));
		return "seed $SEED, round $round: $got instead of $expected" if $got ne $expected;
	}
	return '';
}

# Add a key whose first task has failed, and its followers.  They precede all other tasks in claim order.
sub add_held_key
{
	my ($followers) = @_;

	return $sql->(
		"INSERT INTO jobs (id, partition_key, priority, retry_after, attempt) VALUES (100000, 'held', -1, '$FUTURE', 2);"
		  . " INSERT INTO jobs (id, partition_key, priority, retry_after) SELECT 100000 + seq, 'held', -1, '$PAST' FROM "
		  . numbers($followers));
}

sub test_model
{
	# On SQLite, the held key makes the worker search by keys.
	for my $case ($server ? ([ row_lock => 0 ], [ lease => 0 ]) : ([ lease => 0 ], [ lease => 1000 ]))
	{
		my ($form, $followers) = @$case;

		new_queue('--form', $form);
		subscribe(@ORDERED, '--max-attempts', $MAX_ATTEMPTS);
		add_held_key($followers) if $followers;
		is(compare_with_model(), '', "$form, behind $followers held tasks: the deliveries follow the model");
	}
	new_queue();
	subscribe(qw(--on-error retry_after --retry-delay 1h --max-attempts), $MAX_ATTEMPTS);
	return isnt(compare_with_model(), '', 'the model notices if tasks overtake a failed one');
}

# ------------------------------------------------------------------ other tests

sub test_status_and_why
{
	new_queue();
	subscribe(@ORDERED);
	$sql->("INSERT INTO jobs (partition_key, retry_after, payload) VALUES ('a', '$PAST', '1'), ('a', '$PAST', '0')");
	drain() for 1 .. 2;
	is(starts(), '1', 'the backoff holds for a new worker');
	is("@{ status() }{qw(ready waiting)}", '0 2', 'status counts the follower as waiting');
	like(must('why', $url, qw(jobs 2)), qr/Task 2 waits for task 1, .* not due until .* failed/,
		'why names the holder');
	$sql->(decode_json(must('why', $url, qw(jobs 2 --json)))->{remedy});
	unlike(must('why', $url, qw(jobs 1)), qr/waits for/, '.. which waits for no other task when it is due');
	drain();
	return is(starts(), '1 2', '.. and the remedy ends the wait');
}

sub test_indexes
{
	new_queue();
	subscribe();
	is(index_named('retry'), '', 'a queue has no index of retries by default');
	like(subscribe(@ORDERED), qr/created the index for retries/, 'subscribe creates it');
	for my $command ([ 'install', $url ], [ 'create-queue', $url, qw(jobs --partition-key) ])
	{
		drop_index('retry');
		drop_index('head') unless $server;
		must(@$command);
		isnt(index_named('retry'), '', ".. and so does $command->[0]");
		isnt(index_named('head'), '', '.. with the index of the heads') unless $server;
	}

	new_queue(qw(--form lease));
	must(
		'attach', $url,
		qw(jobs --id id --partition-key partition_key --priority priority --retry-after retry_after),
		qw(--attempt attempt --locked-until locked_until --processed-at processed_at --payload payload --no-guard));
	like(subscribe(@ORDERED), qr/^0 .*warning: .* lacks the index for retries/s, 'an attached table gets a warning');
	must('install', $url);
	$sql->("INSERT INTO jobs (partition_key, payload) VALUES ('a', '2'), ('a', '0')");
	drain();
	is(status()->{ready}, 2, '.. and its failed task stays due');
	my ($statement) = status()->{explanation} =~ /lacks the index for retries.*run: (.*)/;
	$sql->($statement);
	drain() for 1 .. 2;
	return is(starts(), '1 1', 'the statement that status names makes the backoff hold');
}

# MySQL cannot index such a key, but the subscription must still work.
sub test_long_keys
{
	my @attach = (
		'attach', $url,
		qw(jobs --id id --partition-key partition_key --priority priority --retry-after retry_after),
		qw(--attempt attempt --processed-at processed_at --payload payload --no-guard --create-index));

	new_queue();
	$sql->('ALTER TABLE jobs MODIFY partition_key TEXT');
	must(@attach);
	like(subscribe(@ORDERED), qr/^0 .*warning: .* "partition_key" to a shorter type/s, 'a long key gets a warning');
	is((run(@attach))[0], 0, '.. and can be attached again');
	like(status()->{explanation}, qr/shorter type/, '.. and status names the remedy');
	return;
}

sub test_redrive_of_text_ids
{
	$sql->( 'CREATE TABLE named (id VARCHAR(9) NOT NULL PRIMARY KEY, account VARCHAR(9), due DATETIME NOT NULL,'
		  . " attempt INT, lease DATETIME, done DATETIME, outcome VARCHAR(9)); INSERT INTO named (id, account, due, done, outcome)"
		  . " VALUES ('z', 'a', '$PAST', '$PAST', 'dead'), ('y', 'a', '2002-01-01', NULL, NULL), ('zz', 'b', '$PAST', NULL, NULL)"
	);
	must(
		'attach', $url,
		qw(named --id id --partition-key account --retry-after due --attempt attempt --locked-until lease),
		qw(--processed-at done --outcome outcome --no-guard --create-index));
	must('subscribe', $url, qw(n named --create-index --handler), 'SELECT 1', @ORDERED);
	must('redrive', $url, 'named');
	return is($sql->('SELECT id FROM named ORDER BY due, id') =~ s/\s+/ /gr, 'zz z y',
		'redrive does not order by a text id');
}

# Return the cost of one more task behind the rows that a function adds.
sub cost_of_task
{
	my ($add, @options) = @_;
	my @cost;

	for my $tasks (2, 12)
	{
		new_queue(qw(--form lease));
		subscribe(@options);
		$add->();
		$sql->("INSERT INTO jobs (id, partition_key, payload) SELECT seq, NULLIF(seq % 4, 0), '0' FROM "
			  . numbers($tasks));
		$sql->('ANALYZE') unless $server;
		push @cost, cost_of_drain();
		is(starts(), join(' ', 1 .. $tasks), "$tasks tasks pass the blocked ones");
	}
	return ($cost[1] - $cost[0]) / 10;
}

sub test_costs
{
	my $ROWS = 3000;
	my $leased = sub {
		add_held_key($ROWS);
		$sql->("UPDATE jobs SET retry_after = '$PAST', locked_until = '$FUTURE' WHERE id = 100000");
	};
	my $many_keys = sub {
		$sql->( "INSERT INTO jobs (id, partition_key, retry_after, attempt) SELECT 100000 + seq, 100 + seq % 1000,"
			  . " CASE WHEN seq <= 1000 THEN '$FUTURE' ELSE '$PAST' END, 1 + (seq <= 1000) FROM "
			  . numbers(2000));
	};

	# A server reads each blocked row, but must not search the key's rows again for each of them.
	my $most = $server ? 6 * $ROWS : $ROWS;
	cmp_ok(cost_of_task($leased), '<', $most, 'a task behind a busy key is cheap');
	cmp_ok(cost_of_task(sub { add_held_key($ROWS) }, @ORDERED), '<', $most, '.. also behind a held key');
	return cmp_ok(cost_of_task($many_keys, @ORDERED), '<', 1000 * ($server ? 6 : 100),
		'each held key costs one lookup');
}

# An outage has failed all tasks of a key before the subscription asked for order.
sub test_cost_of_many_failures
{
	my $ROWS = 300;

	new_queue(qw(--form lease));
	subscribe(@ORDERED);
	add_held_key($ROWS);
	$sql->('UPDATE jobs SET attempt = 2 + id % 2');
	cmp_ok(cost_of_drain(), '<', $ROWS * $ROWS, "a claim does not read a key's failed tasks again for each of them");
	return is(starts(), '', '.. and they all wait for the first');
}

sub test_cost_of_redrive
{
	my $ROWS = 1000;

	new_queue();
	subscribe(@ORDERED);
	add_held_key($ROWS);
	$sql->("UPDATE jobs SET processed_at = '$PAST', outcome = 'dead' WHERE id = 100000");
	cmp_ok(rows_read_by(sub { must('redrive', $url, 'jobs') }), '<', 30 * $ROWS, 'redrive takes linear time');
	return is($sql->('SELECT id FROM jobs ORDER BY retry_after, id LIMIT 1'), 100000, '.. and puts the task first');
}

on_each_engine
{
	($url, $sql, $server) = @_;
	# With row locks, an error rolls back the handler's writes to InnoDB.
	$sql->(
		$server
		? 'CREATE TABLE seen (number INT AUTO_INCREMENT PRIMARY KEY, id INT) ENGINE = MyISAM'
		: 'CREATE TABLE seen (number INTEGER PRIMARY KEY, id INT)');
	test_model();
	test_status_and_why();
	test_indexes();
	test_long_keys() if $server;
	test_costs();
	test_cost_of_many_failures();
	test_cost_of_redrive() if $server;
	test_redrive_of_text_ids();
};

done_testing();
