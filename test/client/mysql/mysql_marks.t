# On MariaDB or MySQL, a handler that commits never starts again by itself, and a temporary table takes no settlement.
# mysql_handler.t has the many ways to commit.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must finish program);
use CountingProxy;
use MysqlTest;
use Test::More;

my $CALL = 'CALL pay(:id)';
my $PAY = 'INSERT INTO effect (id) VALUES (task)';
my $PAID = 'SELECT GROUP_CONCAT(id ORDER BY id) FROM effect';
my $WAIT = q{DO GET_LOCK('gate', 600), RELEASE_LOCK('gate')};
my $WAITING = q{SELECT ID FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'};
my $DEAD = q{SELECT GROUP_CONCAT(id ORDER BY id) FROM jobs WHERE group_name = 'dead'};
my $MAKE_RUN_DUE = q{UPDATE ruststream_schedule SET run_at = '2020-01-01', due = '2020-01-01', locked_until = NULL};
my @DEAD = qw(--dead-letter dead);
my @LATER = qw(--retry-delay 1h --max-retry-delay 1h);
my $gate = $server->session;

sub marks { return sql('SELECT COUNT(*) FROM ruststream_mark'); }
sub last_failure { return sql('SELECT message, hint FROM ruststream_failure ORDER BY number DESC LIMIT 1'); }

sub define
{
	my ($body) = @_;

	sql("DELIMITER //\nDROP PROCEDURE IF EXISTS pay//\nCREATE PROCEDURE pay (task BIGINT) BEGIN $body; END//");
	return;
}

# Create a queue with task 1, whose handler is a procedure with this body.
sub prepare
{
	my ($form, $body, @options) = @_;

	new_queue($form, qw(--group group_name --retry-after retry_after));
	define($body);
	subscribe($CALL, @LATER, @options);
	sql('INSERT INTO jobs (id) VALUES (1)');
	return;
}

# Make all tasks due, and run them.
sub retry
{
	sql(q{UPDATE jobs SET retry_after = '2020-01-01', locked_until = NULL});
	return work();
}

# Start a worker, and return it when its handler has reached $WAIT.
sub start_until_gate
{
	$gate->do(q{DO GET_LOCK('gate', 600)});
	my $worker = start_worker('--drain');
	wait_for("SELECT COUNT(*) FROM ($WAITING) AS waiting", 1);
	return $worker;
}

sub open_gate { return $gate->do(q{DO RELEASE_LOCK('gate')}); }

# Kill a worker whose handler has reached $WAIT.
sub crash
{
	my $worker = start_until_gate();
	my $connection = sql($WAITING);

	kill 'KILL', $worker->{pid};
	finish($worker);
	open_gate();
	wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID = $connection", 0);
	return;
}

# Drain the queue with a callback in C.  Each argument has the statements of one call.
sub call_back { return system(program('mysql_call'), $url, 's', @_); }

for my $form (sort keys %FORM)
{
	subtest "$form: one task commits" => sub {
		prepare($form, "$PAY; IF task = 1 THEN TRUNCATE other; $PAY; END IF", @DEAD);
		sql('INSERT INTO jobs (id) VALUES (2), (3)');
		work();
		is(sql($DEAD), 1, 'that task is dead');
		like(last_failure(), qr/has ended its delivery's transaction/, '.. with its cause');
		is(sql($PAID), '1,2,3', 'its earlier write stays once, and the other tasks go on');
		is(sql('SELECT COUNT(*) FROM other'), 100, 'its TRUNCATE has destroyed nothing');
		is(marks(), 0, 'no mark remains');
		define($PAY);
		must('redrive', $url, 'jobs');
		work();
		is(left(), '04', 'redrive runs the task again');
	};

	subtest "$form: the worker crashes after a commit" => sub {
		for my $attempts ($form eq 'row_lock' ? (5) : (5, 1))
		{
			prepare($form, "$PAY; COMMIT; $WAIT", @DEAD, '--max-attempts', $attempts);
			crash();
			must($_, $url, 's') for qw(pause resume);
			retry();
			is(sql($DEAD) . left() . marks(), '1110', "of $attempts attempts: the task is dead, and has paid once");
			define($PAY);
			must('redrive', $url, 'jobs');
			work();
			is(left(), '02', '.. and redrive runs it again');
		}
	};

	subtest "$form: the task cannot become dead" => sub {
		prepare($form, "$PAY; IF task = 1 THEN COMMIT; END IF");
		work();
		sql('INSERT INTO jobs (id) VALUES (2)');
		retry();
		is(sql($PAID), '1,2', 'it does not start again, and other tasks go on');
		like(last_failure(), qr/in an earlier start.*resume/, 'its failure names the remedy');
		must('resume', $url, 's');
		retry() for 1, 2;
		is(sql($PAID), '1,1,2', 'resume allows one more start');

		sql('DELETE FROM jobs; INSERT INTO jobs (id) VALUES (1)');
		define($PAY);
		work();
		is(left() . marks(), '040', 'a new task with the same id runs');
	};

	subtest "$form: a callback commits" => sub {
		my $write = 'INSERT INTO effect (id) VALUES (1)';

		new_queue($form, qw(--group group_name --retry-after retry_after));
		must('subscribe', $url, qw(s jobs), @LATER);
		sql('INSERT INTO jobs (id) VALUES (1), (2)');
		call_back("$write; TRUNCATE other", $write);
		is(left() . ' ' . sql('SELECT COUNT(*) FROM other'), '12 100', 'nothing is destroyed, and the next task runs');
		must('subscribe', $url, qw(s jobs), @DEAD);
		sql(q{UPDATE jobs SET retry_after = '2020-01-01'});
		call_back($write);
		is(sql($DEAD) . left() . marks(), '1120', 'the task does not start again');
	};

	subtest "$form: a temporary table has the queue's name" => sub {
		my $hide = 'CREATE TEMPORARY TABLE jobs SELECT * FROM jobs';

		for my $handler ($CALL, "$CALL; DO 0")
		{
			prepare($form, "$hide; $PAY; IF task = 2 THEN SIGNAL SQLSTATE '45000'; END IF");
			subscribe($handler, @DEAD, qw(--max-attempts 1));
			sql('INSERT INTO jobs (id) VALUES (2)');
			work();
			is(sql($DEAD) . left(), '211', "$handler: the queue gets an ack and a dead letter");
		}
		sql(    "DELIMITER //\nDROP FUNCTION IF EXISTS hides//\nCREATE FUNCTION hides (task BIGINT) RETURNS INT BEGIN"
			  . " CREATE TEMPORARY TABLE jobs (id INT); $PAY; RETURN 0; END//");
		for my $case (
			['DO hides(:id)'],
			['UPDATE other SET n = hides(:id) WHERE id = 1'],
			[ $CALL, qw(--transactional off) ])
		{
			prepare($form, "$hide; $PAY");
			subscribe(@$case);
			work();
			is(left(), '01', "@$case: the queue gets the ack");
		}
		for my $transactional (qw(on off))
		{
			new_queue($form);
			must('subscribe', $url, qw(s jobs --transactional), $transactional);
			sql('INSERT INTO jobs (id) VALUES (1), (2)');
			call_back(("$hide; INSERT INTO effect () VALUES ()") x 2);
			is(left(), '02', "a callback, transactional $transactional: the queue gets the acks");
		}
	};
}

subtest 'a second worker takes the row that a commit has released' => sub {
	prepare('row_lock', "$PAY; COMMIT; $WAIT", @DEAD);
	my $first = start_until_gate();
	work();
	is(sql($DEAD), 1, 'it makes the task dead');
	open_gate();
	finish($first);
	is(left() . marks(), '110', '.. without paying again');
};

subtest 'the handler commits, and the connection is lost' => sub {
	prepare('lease', "$PAY; COMMIT; $WAIT", @DEAD);
	my $worker = start_until_gate();
	sql('KILL ' . sql($WAITING));
	finish($worker);
	open_gate();
	is(sql($DEAD) . left() . marks(), '1110', 'the task is dead, and has paid once');
};

subtest 'a batch with row locks commits' => sub {
	my $pay_all = q{INSERT INTO effect (id) SELECT id FROM JSON_TABLE(batch, '$[*]' COLUMNS (id INT PATH '$.id')) AS t};
	my $prepare = sub {
		my ($body, $count, @options) = @_;

		new_queue('row_lock', qw(--group group_name --retry-after retry_after));
		sql(    "DELIMITER //\nDROP PROCEDURE IF EXISTS pay_all//\n"
			  . "CREATE PROCEDURE pay_all (batch LONGTEXT) BEGIN $pay_all; $body; END//");
		subscribe('CALL pay_all(:payload)', qw(--batch-size 300 --transactional off), @LATER, @options);
		sql("INSERT INTO jobs (id) SELECT seq FROM seq_1_to_$count");
	};
	my $commit = 'IF (SELECT COUNT(*) FROM effect) = 3 THEN COMMIT; END IF';

	$prepare->('DO 0', 450);
	work();
	is(left() . marks(), '04500', 'batches that do not commit leave no mark');

	$prepare->("IF JSON_LENGTH(batch) = 300 THEN $WAIT; END IF", 500);
	my $first = start_until_gate();
	my $second = start_worker('--drain');
	wait_for('SELECT COUNT(*) FROM effect', 200);
	open_gate();
	finish($_) for $first, $second;
	is(left() . marks(), '05000', 'a batch does not wait for the marks of another');

	$prepare->("$commit; SIGNAL SQLSTATE '45000'", 2);
	work();
	is(left() . marks(), '200', 'a batch that fails leaves no mark');

	$prepare->($commit, 3);
	work();
	sql('DELETE FROM jobs WHERE id = 1; INSERT INTO jobs (id) VALUES (4), (5)');
	retry();
	is(sql($PAID), '1,2,3,4,5', 'tasks that cannot become dead do not start again, and other tasks go on');

	$prepare->("$commit; $WAIT", 3, @DEAD);
	crash();
	sql('INSERT INTO jobs (id) VALUES (-1), (4)');
	retry();
	is(sql($PAID), '-1,1,2,3,4', 'after a crash, no task pays again in another batch');
	is(sql($DEAD) . ' ' . marks(), '1,2,3 0', '.. and only the tasks of the first batch are dead');
};

subtest 'a schedule commits' => sub {
	new_queue('row_lock');
	define("$PAY; COMMIT; $WAIT");
	must('subscribe', $url, qw(tick --schedule @yearly --handler), 'CALL pay(1)');
	sql($MAKE_RUN_DUE);
	crash();
	sql($MAKE_RUN_DUE);
	work();
	is(left() . marks(), '010', 'the run does not start again after a crash');
	like(last_failure(), qr/in an earlier start/, '.. and says why');

	sql($MAKE_RUN_DUE);
	crash();
	define($PAY);
	must('subscribe', $url, qw(tick --schedule), '0 3 2 1 *', '--handler', 'CALL pay(1)');
	sql($MAKE_RUN_DUE);
	work();
	is(left() . marks(), '030', 'a later run starts, and deletes the mark of a replaced run');

	define("$PAY; COMMIT; $WAIT");
	sql($MAKE_RUN_DUE);
	crash();
	must('unsubscribe', $url, 'tick');
	is(marks(), 0, 'unsubscribe deletes the mark');
};

subtest 'marks do not accumulate' => sub {
	my %removal = (
		'cancel' => sub { must('cancel', $url, qw(jobs 1)) },
		'the next worker after a DELETE' => sub { sql('DELETE FROM jobs'); work() },
		'subscribe after a TRUNCATE' => sub { sql('TRUNCATE jobs'); subscribe($CALL) },
		'detach' => sub { must('unsubscribe', $url, 's'); must('detach', $url, 'jobs') });

	for my $name (sort keys %removal)
	{
		prepare('lease', "$PAY; COMMIT");
		work();
		my $before = marks();
		$removal{$name}->();
		is($before . marks(), '10', "$name deletes the mark");
	}
	prepare('row_lock', "$PAY; DELETE FROM jobs; COMMIT", @DEAD);
	work();
	is(left() . marks(), '010', 'a handler that has deleted its own row leaves none');
};

subtest "commands do not wait for a running handler's mark" => sub {
	prepare('lease', "$PAY; $WAIT");
	my $worker = start_until_gate();
	is((run('resume', $url, 's'))[0], 0, 'resume succeeds');
	open_gate();
	finish($worker);
	is(left() . marks(), '010', '.. and so does the task');
};

subtest 'the worker cannot write marks' => sub {
	prepare('lease', $PAY);
	sql('RENAME TABLE ruststream_mark TO elsewhere');
	like((work())[2], qr/ruststream_mark/, 'it names the table');
	sql('RENAME TABLE elsewhere TO ruststream_mark');
	is(left() . sql('SELECT COALESCE(attempt, 1) FROM jobs'), '101', '.. and the task waits without an attempt');
};

# mysql_round_trips.t counts the round trips of a marked task.
subtest 'a handler of plain writes needs no mark' => sub {
	my $proxy = CountingProxy->new($server);

	prepare('row_lock', $PAY);
	subscribe("$EFFECT; SET \@ruststream_outcome = IF(:id > 0, 'ack', 'retry')");
	must('work', $proxy->url, '--drain');
	is(left(), '01', 'the task runs');
	is(scalar(grep { /(INTO|DELETE mark FROM) ruststream_mark/ } $proxy->take), 0, '.. without a further statement');
};

done_testing();
