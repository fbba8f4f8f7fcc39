# The ack's request claims the next task, and may contain the handler.  No task is repeated unseen or held back by that.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish said);
use CountingProxy;
use MysqlTest;
use Test::More;

my $TASKS = 8;
# The first task runs outside of a chain, and the second shows what the handler can write.  This one is well behind.
my $ODD = 6;
my $JOINED = qr/query GET DIAGNOSTICS/;

$ENV{RUSTSTREAM_ENDLESS_CHAINS} = 1;
new_queue('row_lock');

# Make a queue with a backlog.  The handler's INSERT runs a trigger, which does the given work for the odd task.
sub backlog
{
	my ($work, @options) = @_;

	sql('DROP TRIGGER IF EXISTS odd');
	$server->reset(qw(effect other));
	must('create-queue', $url, 'jobs');
	sql('INSERT INTO other (id) VALUES (1), (2); CREATE TABLE kept (id INT) ENGINE = MyISAM');
	set_trigger($work);
	subscribe($EFFECT, qw(--retry-delay 1h), @options);
	sql("INSERT INTO jobs (id) SELECT seq FROM seq_1_to_$TASKS");
	return;
}

sub set_trigger
{
	my ($work) = @_;

	sql(    "DROP TRIGGER IF EXISTS odd;\nDELIMITER //\nCREATE TRIGGER odd AFTER INSERT ON effect FOR EACH ROW"
		  . " IF NEW.id = $ODD THEN BEGIN $work; END; END IF//");
	return;
}

# Start a worker behind a proxy that records its requests.
sub start_watched
{
	my (%options) = @_;
	my $proxy = CountingProxy->new($server, %options);

	return ($proxy, start({}, 'work', $proxy->url, $options{forever} ? () : '--drain'));
}

# Return the number of the odd task's starts that have joined their ack, and of the others.
sub starts
{
	my @starts =
	  join("\t", $_[0]->take) =~ /query INSERT INTO effect \(id, attempt\) VALUES \( *$ODD\b[^\t]*\t([^\t]*)/g;
	my $joined = grep { $_ =~ $JOINED } @starts;

	return "$joined " . (@starts - $joined);
}

# Return the odd task's outcome, attempt, effects and recorded failures.
sub odd_task
{
	return sql("SELECT outcome, attempt, (SELECT COUNT(*) FROM effect WHERE id = $ODD),"
		  . " (SELECT COUNT(*) FROM ruststream_failure WHERE id = '$ODD') FROM jobs WHERE id = $ODD");
}

sub failure { return sql('SELECT message FROM ruststream_failure'); }

# Return a session that has locked a row of the table "other", for which the odd task will wait.
sub blocker
{
	my $session = $server->session;

	$session->do('BEGIN; INSERT INTO other (id) SELECT seq + 10 FROM ' . $server->readable('seq_1_to_50'));
	# InnoDB's victim is the transaction with fewer writes, but first one without writes that would stay.
	$session->do('INSERT INTO kept VALUES (0); UPDATE other SET n = 1 WHERE id = 2');
	return $session;
}

# InnoDB's list of transactions could still show the wait of an earlier test.
my $BLOCKED = "FROM information_schema.PROCESSLIST WHERE INFO LIKE 'UPDATE other SET n = 2 WHERE id = 2%'";

sub wait_until_blocked { return wait_for("SELECT COUNT(*) $BLOCKED", 1); }

# Make the odd task the victim of a deadlock.
my $LOCKS_BOTH = 'UPDATE other SET n = 2 WHERE id = 1; UPDATE other SET n = 2 WHERE id = 2';

sub deadlock
{
	my ($session) = @_;

	wait_until_blocked();
	$session->do('UPDATE other SET n = 1 WHERE id = 1; ROLLBACK');
	return;
}

# Fail like a statement whose wait for a lock has timed out.
my $TIMES_OUT = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205";

# Return an option for the proxy that runs a function once, before the odd task's first handler.
sub before_odd_task
{
	my ($function) = @_;
	my $is_done;

	return before => sub { $function->() if $_[0] =~ /^query INSERT INTO effect.*VALUES \( *$ODD\b/ && !$is_done++ };
}

subtest 'a failed handler is counted, and starts once' => sub {
	backlog("SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'on purpose'");
	my ($proxy, $worker) = start_watched();
	finish($worker);
	is(starts($proxy), '1 0', 'it has joined its ack');
	is(odd_task(), 'NULL 2 0 1', 'the task waits for its second attempt');
	is(failure(), 'on purpose', "with the handler's message");
	is(sql('SELECT COUNT(*) FROM effect'), $TASKS - 1, 'the other tasks have run');
};

# The server commits without the worker's look at the handler's answer, so an error that it misses would lose the task.
subtest 'no kind of error lets the ack commit' => sub {
	my $WRITES = 'UPDATE other SET n = n + 1 WHERE id = 1';
	my $RESIGNALS = "DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN $WRITES; RESIGNAL; END";

	for my $work (
		"$WRITES; INSERT INTO other (id) VALUES (3), (1)",
		"$RESIGNALS; INSERT INTO other (id) VALUES (1)",
		"$RESIGNALS; SET max_error_count = 0; INSERT INTO other (id) VALUES (1)",
		"$WRITES; SET \@ruststream_rows = 1; SET \@n = (SELECT id FROM other)")
	{
		backlog($work);
		my ($proxy, $worker) = start_watched();
		finish($worker);
		is(starts($proxy) . ' ' . odd_task() . ' ' . sql('SELECT SUM(n) FROM other'), '1 0 NULL 2 0 1 0', $work);
	}

	backlog("$WRITES; UPDATE other SET n = 2 WHERE id = 2");
	my $session = blocker();
	my ($proxy, $worker) = start_watched();
	wait_until_blocked();
	sql('KILL QUERY ' . sql("SELECT ID $BLOCKED"));
	finish($worker);
	$session->do('ROLLBACK');
	is(starts($proxy) . ' ' . odd_task(), '1 0 NULL 2 0 1', "an administrator's KILL QUERY");
};

subtest 'a task that is too large to be sent is settled once' => sub {
	backlog('DO 0');
	subscribe('INSERT INTO effect (id, attempt) VALUES (:id, LENGTH(:payload))');
	sql("UPDATE jobs SET payload = JSON_ARRAY(REPEAT('x', 20000)) WHERE id = $ODD");
	sql('SET GLOBAL max_allowed_packet = 32768');
	my $log = (work())[2];
	sql('SET GLOBAL max_allowed_packet = DEFAULT');
	like($log, qr/delivered $TASKS, of which 1 failed/, 'the worker counts one failure');
	is(odd_task(), 'dead 1 0 1', '.. and has committed it');
};

subtest 'a retry in a chain takes two round trips, at the same isolation level' => sub {
	my $LEVEL = $server->is_mariadb ? 'tx_isolation' : 'transaction_isolation';

	for my $level ('repeatable read', 'serializable')
	{
		new_queue('row_lock', '--isolation', $level);
		subscribe("INSERT INTO effect (id, attempt) VALUES (:id, \@\@$LEVEL = REPLACE('$level', ' ', '-'))");
		sql("INSERT INTO jobs (id, attempt) SELECT seq, 1 + (seq = $ODD) FROM seq_1_to_$TASKS");
		my ($proxy, $worker) = start_watched();
		like((finish($worker))[2], qr/\Aruststream: delivered $TASKS, of which 0 failed$/, "$level: no task fails");
		is(starts($proxy) . ' ' . sql('SELECT SUM(attempt) FROM effect'), "0 1 $TASKS", '.. and each has that level');
	}
};

subtest "a chain's locking read begins at the first waiting task, and keeps the order" => sub {
	my $ADDS = 'INSERT INTO jobs (id, priority, retry_after) VALUES';

	for my $case (
		[ 'an urgent task', "$ADDS (99, -1, UTC_TIMESTAMP(6))", '6,99,7,8' ],
		[ 'a task that was due earlier', "$ADDS (99, 0, '2000-01-01')", '6,99,7,8' ],
		[ 'an urgent task that is not due', "$ADDS (99, -1, '2999-01-01')", '6,7,8' ])
	{
		my ($name, $work, $order) = @$case;

		backlog($work);
		my ($proxy, $worker) = start_watched();
		finish($worker);
		is(sql("SELECT GROUP_CONCAT(id ORDER BY number) FROM effect WHERE id >= $ODD"), $order, $name);
		like(join("\t", $proxy->take), qr/VALUES \( *$ODD\b.*>= \@ruststream_start/s, '.. published in a chain');
	}
};

subtest 'if another session takes the failed row first, the task starts once more' => sub {
	my ($thief, $has_failed);

	backlog("SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'on purpose'");
	my ($proxy, $worker) = start_watched(
		before => sub {
			$has_failed //= 1 if $_[0] =~ /^query INSERT INTO effect.*VALUES \( *$ODD\b/;
			if ($has_failed && $_[0] =~ /^reset/)
			{
				$thief = $server->session;
				$thief->do("BEGIN; SELECT id FROM jobs WHERE id = $ODD FOR UPDATE");
				$has_failed = 0;
			}
			$thief->do('ROLLBACK') if $_[0] =~ /^(query|prepare) INSERT INTO ruststream_failure/;
		});
	finish($worker);
	is(starts($proxy), '1 1', 'the second start does not join its ack');
	is(odd_task(), 'NULL 2 0 2', '.. and is counted, and both are recorded');
};

subtest 'a handler that may write to a table without transactions never joins its ack' => sub {
	for my $engine ('MyISAM', 'MEMORY', $server->is_mariadb ? 'Aria' : ())
	{
		backlog('INSERT INTO kept VALUES (NEW.id)');
		sql("ALTER TABLE kept ENGINE = $engine");
		my ($proxy, $worker) = start_watched();
		finish($worker);
		my $commands = join "\t", $proxy->take;
		unlike($commands, $JOINED, "$engine, although no earlier task has written to it");
		like($commands, qr/ROW_COUNT[^\t]*\tquery ROLLBACK[^\t]*\treset/, '.. but its ack claims the next task');
	}
};

subtest 'if a migration adds such a write, a rollback is a recorded failure' => sub {
	for my $case (
		[ 'a deadlock', $LOCKS_BOTH ],
		[ 'a lock timeout', $TIMES_OUT ],
		[ 'a snooze', "SET \@ruststream_outcome = 'snooze'" ])
	{
		my ($name, $work) = @$case;

		backlog('DO 0');
		my $session = blocker();
		my ($proxy, $worker) =
		  start_watched(before_odd_task(sub { migrate("INSERT INTO kept VALUES (1); $work") }));
		deadlock($session) if $work eq $LOCKS_BOTH;
		finish($worker);
		$session->do('ROLLBACK');
		is(starts($proxy) . ' ' . sql('SELECT SUM(id) FROM kept'), '1 0 1', "$name: the write is not repeated");
		is(odd_task(), 'NULL 2 0 1', '.. and the attempt is counted');
		like(failure(), qr/could not roll back/, '.. with the warning');
	}
};

# The proxy's process must not use the test's connection.
sub migrate
{
	my ($work) = @_;
	local $server->{shell};

	set_trigger($work);
	return;
}

subtest "a trigger's temporary table is no write that has stayed" => sub {
	backlog("CREATE TEMPORARY TABLE scratch (n INT); INSERT INTO scratch VALUES (1);"
		  . " SET \@ruststream_outcome = 'discard'");
	my ($proxy, $worker) = start_watched();
	finish($worker);
	is(starts($proxy) . ' ' . odd_task(), '1 1 discarded 1 0 0', 'a discard is no failure');
};

subtest "a trigger's temporary table takes no ack" => sub {
	my $copy = 'CREATE TEMPORARY TABLE jobs (PRIMARY KEY (id)) SELECT * FROM twin';

	for my $case (
		[ 'a copy of the queue', $copy ],
		[ 'a copy with its indexes', 'CREATE TEMPORARY TABLE jobs LIKE twin; INSERT INTO jobs SELECT * FROM twin' ],
		[ 'an empty copy', "$copy LIMIT 0" ],
		[ 'claims use the primary key', $copy, qw(--id id --delete-finished) ])
	{
		my ($name, $work, @attach) = @$case;

		# The condition ends the loop of a worker that misses the queue.
		backlog("IF (SELECT COUNT(*) FROM effect) < 50 THEN $work; END IF");
		sql('CREATE TABLE twin LIKE jobs; INSERT INTO twin SELECT * FROM jobs');
		if (@attach)
		{
			must('unsubscribe', $url, 's');
			sql('DROP TABLE jobs; CREATE TABLE jobs (id INT PRIMARY KEY) SELECT id FROM twin');
			must('attach', $url, 'jobs', @attach);
			subscribe($EFFECT);
		}
		my ($proxy, $worker) = start_watched();
		like((finish($worker))[2], qr/of which 0 failed/, "$name: no task fails");
		is(starts($proxy) . ' ' . sql('SELECT COUNT(*) FROM effect'), "1 1 $TASKS", '.. and each commits once');
	}
};

subtest 'sql_if_exists does not feign a temporary table' => sub {
	plan skip_all => 'only MariaDB has that setting' if !$server->is_mariadb;
	backlog('DO 0');
	sql('SET GLOBAL sql_if_exists = 1, GLOBAL sql_notes = 0');
	my $log = (run('work', $url, '--drain'))[2];
	sql('SET GLOBAL sql_if_exists = DEFAULT, GLOBAL sql_notes = DEFAULT');
	is($log, "ruststream: delivered $TASKS, of which 0 failed\n", 'no task starts again');
};

subtest "the ack is strict, even if the server's sql_mode is not" => sub {
	backlog('DO 0');
	sql(    "ALTER TABLE jobs ADD name VARCHAR(9) DEFAULT '', ADD label VARCHAR(9) AS (CONCAT(name, outcome)) STORED;"
		  . " UPDATE jobs SET name = 'odd' WHERE id = $ODD");
	sql("SET GLOBAL sql_mode = ''");
	work();
	sql('SET GLOBAL sql_mode = DEFAULT');
	is(odd_task(), 'NULL 2 0 1', 'it does not cut off a value');
};

subtest 'a trigger cannot hide a deadlock from the ack' => sub {
	backlog("DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; $LOCKS_BOTH");
	my $session = blocker();
	my ($proxy, $worker) = start_watched();
	deadlock($session);
	finish($worker);
	$session->do('ROLLBACK');
	is(starts($proxy), '1 1', 'the task starts again');
	is(odd_task(), 'completed 1 1 0', '.. without a failure, and has one effect');
};

subtest "the server withholds the ack after a trigger's answer or setting" => sub {
	for my $case (
		[ "SET \@ruststream_outcome = 'discard'", 'discarded 1 0 0' ],
		[ 'SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE', 'NULL 2 0 1' ],
		[ "SET time_zone = '+03:00'", 'completed 1 1 0' ],
		[ 'SET timestamp = 1000000000', 'completed 1 1 0' ],
		[ "UPDATE jobs SET processed_at = NOW(), outcome = 'completed' WHERE id = NEW.id", 'completed 1 1 0' ])
	{
		my ($work, $state) = @$case;

		backlog($work);
		my ($proxy, $worker) = start_watched();
		like((finish($worker))[2], qr/row $ODD was rolled back and starts again/, "$work: the worker says so");
		is(starts($proxy) . ' ' . odd_task(), "1 1 $state", '.. and the second start has the usual result');
	}
};

subtest 'a handler of two round trips can finish its own row' => sub {
	backlog("DELETE FROM jobs WHERE id = NEW.id; INSERT INTO kept VALUES (1)");
	is((work())[2], "ruststream: delivered $TASKS, of which 0 failed\n", 'no task fails');
	is(sql('SELECT COUNT(*) FROM kept'), 1, '.. or is repeated');
};

subtest 'an ack that fails is a failure of its task' => sub {
	for my $handler ($EFFECT, "DO 0; $EFFECT")
	{
		for my $work ('SET NEW.processed_at = NULL', "SIGNAL SQLSTATE '45000'")
		{
			backlog('DO 0');
			subscribe($handler, qw(--retry-delay 1h));
			sql(    "DELIMITER //\nCREATE TRIGGER refuse BEFORE UPDATE ON jobs FOR EACH ROW"
				  . " IF NEW.id = $ODD AND NEW.outcome = 'completed' THEN $work; END IF//");
			work();
			is(odd_task(), 'NULL 2 0 1', "$handler: $work");
		}
	}
};

# KILL QUERY ends this function without an error.
my $SLEEPS = "INSERT INTO effect (id, attempt) VALUES (:id, 1 + 0 * SLEEP(IF(:id = $ODD, 600, 0)))";

sub wait_until_asleep
{
	return wait_for(
		"SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'"
		  . " AND INFO LIKE '%VALUES ( $ODD%'",
		1);
}

subtest 'an interrupted handler is not acked' => sub {
	backlog('DO 0');
	subscribe($SLEEPS, qw(--retry-delay 1h --timeout 1s));
	my ($proxy, $worker) = start_watched();
	finish($worker);
	is(starts($proxy) . ' ' . odd_task(), '1 0 NULL 2 0 1', 'a timeout is a failure');
	like(failure(), qr/timeout/, '.. with its message');

	backlog('DO 0');
	subscribe($SLEEPS);
	($proxy, $worker) = start_watched(forever => 1);
	wait_until_asleep();
	must('cancel', $url, 'jobs', $ODD);
	wait_for('SELECT COUNT(*) FROM effect', $TASKS - 1);
	stop_worker($worker);
	is(starts($proxy) . ' ' . odd_task(), '1 0 cancelled 1 0 0', 'a cancel undoes the handler');
};

subtest 'a statement that is cut short without an error is not acked' => sub {
	backlog('DO 0');
	subscribe($SLEEPS);
	# Let each handler seem to have succeeded.
	my ($proxy, $worker) = start_watched(
		forever => 1,
		change => sub { $_[0] =~ /^query SET (\@ruststream_succeeded)/ ? "SET $1 = 1" : undef });
	wait_until_asleep();
	must('cancel', $url, 'jobs', $ODD);
	stop_worker($worker);
	is(starts($proxy) . ' ' . odd_task(), '1 0 cancelled 1 0 0', 'the task is cancelled');
};

subtest 'the next task notices a REVOKE' => sub {
	backlog('DO 0');
	sql('CREATE USER worker@localhost; GRANT ALL ON app.* TO worker@localhost');
	my $proxy = CountingProxy->new($server,
		before_odd_task(sub { $server->session->do('REVOKE INSERT ON app.* FROM worker@localhost') }));
	run('work', $proxy->url =~ s/root/worker/r, '--drain');
	is(sql('SELECT MAX(id) FROM effect'), $ODD, 'no later handler writes');
	is(sql('SELECT MAX(attempt) FROM jobs'), 1, '.. or loses an attempt');
};

subtest 'a row that was claimed ahead is released at no cost' => sub {
	my $UNTOUCHED = "SELECT COUNT(*) FROM jobs WHERE id > $ODD AND attempt = 1 AND outcome IS NULL FOR UPDATE NOWAIT";

	backlog('UPDATE other SET n = 2 WHERE id = 2');
	my $session = blocker();
	my ($proxy, $worker) = start_watched(forever => 1);
	wait_until_blocked();
	kill 'TERM', $worker->{pid};
	said($worker, qr/stopping/);
	$session->do('ROLLBACK');
	finish($worker);
	is(starts($proxy) . ' ' . sql($UNTOUCHED), '1 0 2', 'after a stop');

	backlog('UPDATE other SET n = 2 WHERE id = 2');
	# This chain must end in time.  On a slow machine, it may end before the odd task.
	delete local $ENV{RUSTSTREAM_ENDLESS_CHAINS};
	$session = blocker();
	($proxy, $worker) = start_watched(forever => 1);
	wait_until_blocked();
	must('pause', $url, 's');
	# The worker lists a task after a second, and its settings are then due for a reload.
	wait_for("SELECT COUNT(*) FROM ruststream_worker WHERE task = '$ODD'", 1);
	$session->do('ROLLBACK');
	ok(said($worker, qr/is paused/), 'the worker notices a pause');
	wait_for('SELECT COUNT(*) FROM information_schema.innodb_trx', 0);
	is(sql($UNTOUCHED), 2, '.. and holds no row or transaction');

	must('resume', $url, 's');
	wait_for('SELECT COUNT(*) FROM effect', $TASKS);
	ok(wait_for('SELECT COUNT(*) FROM information_schema.innodb_trx', 0), 'nor does it after the last task');
	stop_worker($worker);
};

subtest 'no task finds the state of an earlier one' => sub {
	backlog('DO 0');
	sql('DROP TRIGGER odd');
	subscribe('INSERT INTO effect (id, attempt) VALUES (:id, CONCAT(@left IS NULL, LAST_INSERT_ID() = 0,'
		  . " IS_FREE_LOCK('left'), \@\@sql_mode = \@\@GLOBAL.sql_mode, \@left := 1, GET_LOCK('left', 0)))");
	my ($proxy, $worker) = start_watched();
	finish($worker);
	is(starts($proxy) . ' ' . sql('SELECT DISTINCT attempt FROM effect'), '1 0 111111', 'each has a new session');
};

subtest 'a CALL in a chain does not start without its mark' => sub {
	my $marks = 0;

	backlog('DO 0');
	sql(    "DELIMITER //\nCREATE PROCEDURE commits (task INT) BEGIN INSERT INTO effect (id) VALUES (task);"
		  . " IF task = $ODD THEN COMMIT; END IF; END//");
	subscribe('CALL commits(:id)');
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			return unless $_[0] =~ /^query INSERT INTO ruststream_mark.*X'3$ODD'/ && !$marks++;
			return "SIGNAL SQLSTATE '23000' SET MYSQL_ERRNO = 1062";
		});
	run('work', $proxy->url, '--drain');
	ok(scalar(grep { /EXECUTE ruststream_call/ } $proxy->take), 'the mark shares the request of the CALL');
	is(odd_task(), 'dead 1 1 1', 'the procedure commits only once');

	sql("DELETE FROM effect; DELETE FROM jobs; DELETE FROM ruststream_failure");
	sql("INSERT INTO jobs (id) SELECT seq FROM seq_1_to_$TASKS");
	work();
	is(odd_task(), 'dead 1 1 1', '.. also in the middle of a chain');
};

subtest 'several workers commit each task once, and count each failure' => sub {
	backlog('DO 0', qw(--workers 4));
	sql('INSERT INTO jobs (id) SELECT seq + 100 FROM seq_1_to_200');
	subscribe('INSERT INTO effect (id, attempt) VALUES (:id, (SELECT 1 FROM other WHERE :id % 10 = 0))',
		qw(--workers 4 --retry-delay 1h));
	work();
	is(sql('SELECT COUNT(*), COUNT(DISTINCT id) FROM effect'), '188 188', 'the good tasks have one effect');
	is(sql('SELECT COUNT(*), MIN(attempt), MAX(attempt) FROM jobs WHERE outcome IS NULL'),
		'20 2 2', 'the others wait for their second attempt');
};

subtest 'a proxy with its own ids gets no chain' => sub {
	backlog('DO 0');
	my ($proxy, $worker) = start_watched(id => 999999);
	finish($worker);
	is(scalar(grep { /\t|GET DIAGNOSTICS/ } $proxy->take) . ' ' . odd_task(), '0 completed 1 1 0', 'the tasks run');
};

done_testing();
