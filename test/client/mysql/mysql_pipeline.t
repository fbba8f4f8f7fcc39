# Whichever statement of a pipeline fails or is cut off, a task and its handler's writes commit together, and only once.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish has_ended deadline);
use CountingProxy;
use MysqlTest;
use Test::More;
use Time::HiRes qw(time);

# The effect has the id 0 if the handler has run with the worker's own settings.
my $HANDLER = 'INSERT INTO effect (id) VALUES (IF(@@sql_mode = @@GLOBAL.sql_mode, :id, 0))';
my @SOON = qw(--retry-delay 1ms --max-retry-delay 1ms --lease 1s);
my $KILLED = "SIGNAL SQLSTATE '70100' SET MYSQL_ERRNO = 1317, MESSAGE_TEXT = 'killed on purpose'";

# Make a queue whose ack is an UPDATE, or with a retention of 0 a DELETE.  The handler may have a further statement.
sub make_queue
{
	my ($form, $retention, @further) = @_;

	$server->reset(qw(effect other));
	must('create-queue', $url, 'jobs', '--form', $form, '--retention', $retention);
	subscribe(join(';', $HANDLER, @further), @SOON);
	return;
}

# Add tasks, and remember them in the table "other", because the queue may delete them.
sub publish
{
	my ($count) = @_;

	sql('SET @last = (SELECT COUNT(*) FROM other);' . join '',
		map { "INSERT INTO $_ (id) SELECT \@last + seq FROM seq_1_to_$count;" } qw(other jobs));
	return;
}

# Return the number of tasks whose effects do not fit their state, and of effects without a task.
sub count_wrong
{
	return sql('SELECT (SELECT COUNT(*) FROM effect WHERE id = 0) + COUNT(*) FROM other LEFT JOIN jobs USING (id)'
		  . ' LEFT JOIN (SELECT id, COUNT(*) AS effects FROM effect GROUP BY id) AS counted USING (id)'
		  . " WHERE IFNULL(effects, 0) <> (jobs.id IS NULL OR outcome <=> 'completed')");
}

sub count_waiting { return sql('SELECT COUNT(*) FROM jobs WHERE processed_at IS NULL'); }

# Deliver the remaining tasks without disturbance.
sub deliver_rest
{
	my ($form) = @_;

	$server->wait_until_alone;
	sql("UPDATE jobs SET retry_after = '2000-01-01'" . ($form eq 'lease' ? ', locked_until = NULL' : ''));
	must('work', $url, '--drain');
	return;
}

# Deliver two tasks, but replace command number n of the second one.  Return that command, or nothing after the last.
sub disturb
{
	my ($n, $replacement) = @_;
	my ($has_handled, $position);
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			$has_handled ||= $_[0] =~ /^query INSERT INTO effect/;
			$position //= 0 if $has_handled && $_[0] =~ /^reset/;
			return defined $position && $position++ == $n ? $replacement : undef;
		});

	sql('DELETE FROM effect; DELETE FROM jobs; DELETE FROM other');
	publish(2);
	run('work', $proxy->url, '--drain');
	my (undef, $second) = split /^reset.*\n/m,
	  (join('', map { tr/\t/\n/r . "\n" } $proxy->take) =~ s/.*?query INSERT INTO effect//sr);
	return ('reset', split /\n/, $second // '')[$n];
}

new_queue('row_lock');
# A handler with a CALL has further commands for the task's mark.
sql('CREATE PROCEDURE nothing () DO 0');
for my $queue ([qw(row_lock 1h)], [qw(lease 0)], [ 'lease', '1h', 'CALL nothing()' ])
{
	my ($form) = @$queue;

	make_queue(@$queue);
	for my $case ([ 'fails', $KILLED ], [ 'is cut off', $CountingProxy::CUT ])
	{
		my ($name, $replacement) = @$case;
		my ($commits, @wrong) = (0);

		for (my $n = 1; defined(my $command = disturb($n, $replacement)); $n++)
		{
			$commits += $command =~ /autocommit = .*ROW_COUNT/;
			$server->wait_until_alone;
			push @wrong, $command if count_wrong();
			next if count_waiting() == 0;
			deliver_rest($form);
			push @wrong, "after $command" if count_wrong() || count_waiting();
		}
		is(join("\n", @wrong), '', "$form: each task has one effect, whichever command $name");
		is($commits, 1, '.. up to the commit behind the ack');
	}
}

# Deliver five tasks with row locks, so that the third is in the middle of a chain.  Replace command number n after the
# second task's commit.  Return that command, or nothing if it follows the claim of the fourth task.
sub disturb_chain
{
	my ($n, $replacement) = @_;
	my $COMMIT = qr/autocommit = .*ROW_COUNT/;
	my ($commits, $position) = (0, 0);
	local $ENV{RUSTSTREAM_ENDLESS_CHAINS} = 1;
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			my $is_due = $commits >= 2 && $position++ == $n;
			$commits += $_[0] =~ $COMMIT;
			return $is_due ? $replacement : undef;
		});

	sql('DELETE FROM effect; DELETE FROM jobs; DELETE FROM other');
	publish(5);
	run('work', $proxy->url, '--drain');
	my @commands = map { split /\t/ } $proxy->take;
	for (1 .. 2) { 1 while @commands && shift(@commands) !~ $COMMIT }
	return if grep({ /LIMIT 1 FOR UPDATE SKIP LOCKED/ } @commands[ 0 .. $n - 1 ]) >= 2;
	return $commands[$n];
}

sql('CREATE PROCEDURE whole (task BIGINT) INSERT INTO effect (id) VALUES (task)');
for my $queue ([ '1h', $HANDLER, qr/GET DIAGNOSTICS/ ], [ 0, 'CALL whole(:id)', qr/EXECUTE ruststream_call/ ])
{
	my ($retention, $handler, $expected) = @$queue;

	make_queue('row_lock', $retention);
	subscribe($handler, @SOON);
	for my $case ([ 'fails', $KILLED ], [ 'is cut off', $CountingProxy::CUT ])
	{
		my ($name, $replacement) = @$case;
		my (@commands, @wrong);

		while (defined(my $command = disturb_chain(scalar @commands, $replacement)))
		{
			push @commands, $command;
			$server->wait_until_alone;
			push @wrong, $command if count_wrong();
			next if count_waiting() == 0;
			deliver_rest('row_lock');
			push @wrong, "after $command" if count_wrong() || count_waiting();
		}
		is(join("\n", @wrong), '', "a chain, retention $retention: each task has one effect, whichever command $name");
		like("@commands", qr/$expected.*autocommit = .*reset/, '.. from the handler to the next claim');
	}
}

# On MariaDB, KILL QUERY can also make a DELETE succeed without changing its row, and on 11.8 an UPDATE too.  Return a
# proxy that does this to the first statements that match a pattern.
sub skipping
{
	my ($pattern, $count) = @_;
	my $is_prepared;

	return CountingProxy->new(
		$server,
		change => sub {
			my $matches = $_[0] =~ /^query $pattern/ || ($is_prepared && $_[0] =~ /^execute/);
			$is_prepared = $_[0] =~ /^prepare $pattern/ || ($is_prepared && $matches);
			return $matches && $count-- > 0 ? 'DO 0' : undef;
		});
}

for my $queue ([qw(row_lock 0)], [qw(row_lock 1h)], [qw(lease 1h)])
{
	my ($form, $retention) = @$queue;
	my $proxy = skipping(qr/DELETE FROM \S*jobs|UPDATE \S*jobs.*'completed'/, 1);

	make_queue(@$queue);
	publish(1);
	like(
		(run('work', $proxy->url, '--drain'))[2],
		qr/changed nothing|was undone/,
		"$form, retention $retention: an ack that silently changes nothing is a failure");
	deliver_rest($form);
	is(count_waiting() . ' ' . count_wrong(), '0 0', ".. so the handler's writes commit only once");
}

# After this error of a trigger, MySQL's ROW_COUNT() is still that of the trigger's last write.  If the list of
# warnings has no room for the error, error_count does not show it either.
for my $queue ([qw(row_lock 0 DELETE 64)], [qw(row_lock 0 DELETE 0)], [qw(lease 1h UPDATE 0)])
{
	my ($form, $retention, $event, $room) = @$queue;
	my $is_ack = $event eq 'UPDATE' ? "NEW.outcome = 'completed'" : 'TRUE';

	make_queue($form, $retention);
	subscribe($HANDLER, qw(--retry-delay 1h));
	publish(5);
	sql(    "DELIMITER //\nCREATE TRIGGER refuse BEFORE $event ON jobs FOR EACH ROW BEGIN"
		  . ' DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN UPDATE other SET n = n + 1 WHERE id = 1; RESIGNAL; END;'
		  . " IF OLD.id IN (1, 5) AND $is_ack AND (SELECT COUNT(*) FROM effect) < 20"
		  . " THEN SET max_error_count = $room; SIGNAL SQLSTATE '45000'; END IF; END//");
	work();
	is(count_waiting() . ' ' . count_wrong(),
		'2 0', "$form, room for $room warnings: an ack that fails with RESIGNAL commits nothing");
}

# The driver itself repeats such a statement once on MariaDB.
my $TRIES = $server->is_mariadb ? 2 : 1;
for my $case ([ $TRIES, '2', 'is ended by a further try' ],
	[ 2 * $TRIES, '1,2', 'each time does not run after the newest one' ])
{
	my ($count, $effects, $name) = @$case;
	my $proxy = skipping(qr/DELETE FROM \S*jobs/, $count);

	$server->reset(qw(effect other));
	must('create-queue', $url, qw(jobs --partition-key --retention 0));
	subscribe($HANDLER, qw(--coalescing --create-index));
	sql("INSERT INTO jobs (id, partition_key) VALUES (1, 'a'), (2, 'a')");
	run('work', $proxy->url, '--drain');
	is(sql('SELECT GROUP_CONCAT(id ORDER BY number) FROM effect'),
		$effects, "a replaced task that silently stays $name");
}

{
	my $proxy = skipping(qr/DELETE FROM ruststream_subscription/, $TRIES);

	like((run('unsubscribe', $proxy->url, 's'))[2], qr/has not deleted/, 'unsubscribe fails if its row silently stays');
}

if ($server->is_mariadb)
{
	for my $case ([ pause => 1 ], [ resume => 0 ])
	{
		my ($command, $paused) = @$case;
		my $proxy = skipping(qr/UPDATE ruststream_subscription SET paused/, 1);

		must($command, $proxy->url, 's');
		is(sql('SELECT paused FROM ruststream_subscription'), $paused, "$command repeats an UPDATE that was skipped");
	}
	my $proxy = skipping(qr/UPDATE \S*jobs\S* SET `locked_until`/, 1);

	make_queue(qw(lease 1h));
	publish(1);
	like((run('work', $proxy->url, '--drain'))[2], qr/delivered 1, of which 0 failed/, '.. and so does a claim');
}

# Kill queries, sessions and workers as fast as possible, and keep the workers supplied with tasks.
for my $queue ([qw(row_lock 1h)], [qw(lease 1h)], [qw(row_lock 0)])
{
	my ($form, $retention) = @$queue;
	my ($interrupted, $rounds, $until) = (0, 0, deadline());
	my $killer = $server->session;

	make_queue(@$queue);
	# Otherwise a worker searches for foreign keys after each reconnection, and most kills would hit that slow query.
	sql('UPDATE ruststream_queue SET `cascade` = 1') if $retention eq '0';
	my @workers = map { start_worker() } 1 .. 2;
	while (($rounds++ < 40 || $interrupted < 40) && time() < $until)
	{
		publish(100) if count_waiting() < 200;
		my @ids = split /\n/,
		  $killer->do("SELECT ID FROM information_schema.PROCESSLIST WHERE DB = 'app' AND ID <> CONNECTION_ID()");
		next unless @ids;
		$killer->do(join ';', map { "DO SLEEP(RAND() / 500); KILL QUERY $ids[rand @ids]" } 1 .. 40);
		$killer->do("KILL $ids[rand @ids]") if $rounds % 3 == 0;
		kill 'KILL', $workers[ rand @workers ]{pid} if $rounds % 5 == 0;
		for my $worker (grep { has_ended($_) } @workers)
		{
			finish($worker);
			$worker = start_worker();
		}
		$interrupted = sql("SELECT COUNT(*) FROM ruststream_failure WHERE `sqlstate` = '70100'");
	}
	$killer->close;
	kill 'KILL', map { $_->{pid} } @workers;
	finish($_) for @workers;
	$server->wait_until_alone;
	cmp_ok($interrupted, '>=', 40, "$form, retention $retention: KILL QUERY has made many attempts fail");
	is(count_wrong(), 0, '.. but only finished tasks have an effect');
	deliver_rest($form);
	is(count_waiting() . ' ' . count_wrong(), '0 0', '.. and in the end each task has one');
}

done_testing();
