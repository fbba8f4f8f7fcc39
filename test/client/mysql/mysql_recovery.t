# The client on MariaDB or MySQL: transient failures, and connections that end.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish appears);
use File::Temp qw(tempdir);
use IPC::Open2;
use MysqlTest;
use Test::More;

my ($worker, $code, $out, $err);

# ------------------------------------------------------- transient failures

new_queue('row_lock');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("$EFFECT; UPDATE other SET n = n + 1 WHERE id = 1; UPDATE other SET n = n + 1 WHERE id = 2");
my $session = $server->session;
$session->do('START TRANSACTION');
$session->do('UPDATE other SET n = n + 1 WHERE id > 1');
$worker = start({}, 'work', $url, '--drain');
wait_for("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'", 1);
$session->do('UPDATE other SET n = n + 1 WHERE id = 1');
$session->do('COMMIT');
($code, $out, $err) = finish($worker);
is(left(), '01', 'a deadlock is tried again');
is(sql('SELECT n FROM other WHERE id <= 2'), "2\n2", '.. with one effect');
is(sql('SELECT transient > 0, failed FROM ruststream_counter'), '1 0', '.. and no failure is recorded');

sql('SET GLOBAL innodb_lock_wait_timeout = 1');
sql("INSERT INTO jobs (payload) VALUES ('y')");
subscribe("$EFFECT; UPDATE other SET n = n + 1 WHERE id = 3");
$session->do('START TRANSACTION');
$session->do('UPDATE other SET n = n + 1 WHERE id = 3');
my $transient = sql('SELECT transient FROM ruststream_counter');
$worker = start_worker();
ok(wait_for("SELECT transient > $transient FROM ruststream_counter", 1), 'a lock wait timeout is transient');
$session->do('COMMIT');
ok(wait_for($LEFT, '02'), '.. and tried again');
stop_worker($worker);
$session->do('START TRANSACTION');
$session->do('UPDATE other SET n = n + 1 WHERE id = 4');
sql("INSERT INTO jobs (payload) VALUES ('z')");
subscribe('UPDATE other SET n = n + 1 WHERE id = 4', '--retry-delay', '1h');
# MySQL raises this timeout to 1.
sql('SET GLOBAL innodb_lock_wait_timeout = 0; DELETE FROM ruststream_counter');
$worker = start_worker();
wait_for("SELECT COUNT(*) FROM ruststream_failure WHERE message LIKE 'Lock wait timeout%'", 1);
stop_worker($worker);
$session->do('ROLLBACK');
is(sql('SELECT transient, failed FROM ruststream_counter'), '10 1', '.. ten times, and then it is a failure');
is(sql('SELECT COUNT(*), MAX(attempt) FROM jobs'), '1 2', '.. which counts one attempt');
sql('SET GLOBAL innodb_lock_wait_timeout = 50');

# The handler's snapshot is older than the rebuilt table, so InnoDB refuses to read the table.
new_queue('advisory_lock', '--isolation', 'repeatable read');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("SELECT COUNT(*) FROM other; DO GET_LOCK('migrated', 600); SELECT COUNT(*) FROM jobs; $EFFECT",
	qw(--on-error discard));
$session->do("DO GET_LOCK('migrated', 0)");
$worker = start({}, 'work', $url, '--drain');
wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE state = 'User lock'", 1);
sql('ALTER TABLE jobs MODIFY priority BIGINT NOT NULL DEFAULT 0');
$session->do("DO RELEASE_LOCK('migrated')");
finish($worker);
is(left(), '01', 'a migration of the queue during a delivery discards no task');
is(sql('SELECT transient, failed FROM ruststream_counter'), '1 0', '.. because its error is transient');

# InnoDB rolls back the whole transaction after a deadlock.  If a handler ignores the error, its later writes must not be
# committed without the earlier ones.
for my $case (['row_lock'], ['lease'], ['advisory_lock'], [qw(row_lock --batch-size 2 --transactional off)])
{
	my ($form, @options) = @$case;
	new_queue($form);
	sql(<<'SQL');
DELIMITER //
DROP PROCEDURE IF EXISTS swallows//
CREATE PROCEDURE swallows ()
BEGIN
	DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET @seen = 1;
	INSERT INTO effect (attempt) VALUES (1);
	UPDATE other SET n = n + 1 WHERE id = 1;
	UPDATE other SET n = n + 1 WHERE id = 2;
	INSERT INTO effect (attempt) VALUES (2);
END//
SQL
	subscribe('CALL swallows()', '--retry-delay', '1ms', @options);
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	# InnoDB rolls back the transaction that has written less.
	$session->do('START TRANSACTION');
	$session->do($server->readable('INSERT INTO effect (attempt) SELECT 3 FROM seq_1_to_2000'));
	$session->do('UPDATE other SET n = n + 1 WHERE id = 2');
	$worker = start_worker();
	wait_for("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'", 1);
	$session->do('UPDATE other SET n = n + 1 WHERE id = 1');
	$session->do('ROLLBACK');
	wait_for('SELECT COUNT(*) FROM jobs', 0);
	is(sql('SELECT GROUP_CONCAT(attempt ORDER BY number) FROM effect'),
		'1,2', "@$case: a handler that ignores a deadlock has its effects once");
	stop_worker($worker);
}

new_queue('row_lock', qw(--retry-after retry_after));
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe(
	'CREATE TEMPORARY TABLE scratch ENGINE = MEMORY SELECT 1; SET @ruststream_outcome = "snooze", @ruststream_delay = 3600'
);
work();
is(sql('SELECT `delayed`, failed FROM ruststream_counter'), '1 0',
	'a temporary table does not make a snooze a failure');

# ------------------------------------------------------- connections that end

for my $form (sort keys %FORM)
{
	new_queue($form);
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	subscribe("$EFFECT; SELECT SLEEP(IF(:attempt = 1 AND (SELECT n = 0 FROM other WHERE id = 1), 600, 0))",
		'--lease', '2s');
	$worker = start_worker('--trace');
	wait_for(
		"SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE '%SLEEP(IF%' AND STATE = 'User sleep'", 1);
	sql('UPDATE other SET n = 1 WHERE id = 1');
	sql('KILL CONNECTION ' . sql("SELECT ID FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'"));
	ok(wait_for($LEFT, '01'), "$form: if a handler's connection is killed, the row is delivered again with one effect");
	is((stop_worker($worker))[0], 0, '.. and the worker exits cleanly');
}

new_queue('lease');
subscribe($EFFECT);
$worker = start_worker();
sql("INSERT INTO jobs (payload) VALUES ('x')");
wait_for($LEFT, '01');
$server->stop('KILL');
$server->start;
sql("INSERT INTO jobs (payload) VALUES ('y')");
ok(wait_for($LEFT, '02'), 'the worker reconnects after a server crash');
stop_worker($worker);

# A lost connection does not undo a program's work, so the program must not run again.
my $place = tempdir(CLEANUP => 1);

sub touch
{
	open(my $made, '>', "$place/$_[0]") or die "$place/$_[0]: $!";
	return;
}

sub runs
{
	open(my $in, '<', "$place/begun") or return 0;
	return scalar(() = readline $in);
}

sub start_program
{
	my ($form, @options) = @_;
	new_queue($form);
	unlink map { "$place/$_" } qw(begun go ended);
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	my $command = "echo x >>$place/begun; until [ -e $place/go ]; do sleep 0.02; done; : >$place/ended";
	ClientTest::store_program(\&sql, qw(s jobs), $command) if $form eq 'row_lock';
	must('subscribe', $url, 's', 'jobs', '--poll-interval', '20ms', @options, '--exec', $command);
	my $started = start_worker();
	appears("$place/begun");
	return $started;
}

for my $form (sort keys %FORM)
{
	for my $options ([], [qw(--batch-size 5)])
	{
		$worker = start_program($form, @$options);
		# Wait only for these connections, because the worker opens a new one to report a long task.
		my $killed = join ',', $server->kill_sessions;
		wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID IN ($killed)", 0);
		touch('go');
		ok(wait_for('SELECT COUNT(*) FROM jobs', 0),
			"$form @$options: a program's row is settled although the connection was lost");
		is(runs(), 1, '.. and it has run once');
		is(sql('SELECT COUNT(*) FROM ruststream_failure'), 0, '.. and no failure is recorded');
		stop_worker($worker);
	}
}

# Existing connections go silent, for example after a restart of a load balancer.  New ones work.
{
	my ($socket, $forwarder) = $server->forward;
	new_queue('lease');
	subscribe($EFFECT);
	$worker = start({}, 'work', "mysql://root\@/app?socket=$socket&connect_timeout=2");
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	wait_for($LEFT, '01');
	kill 'USR1', $forwarder;
	appears("$socket-silent");
	sql("INSERT INTO jobs (payload) VALUES ('y')");
	ok(wait_for($LEFT, '02'), 'a worker makes a new connection when the old one has gone silent');
	stop_worker($worker);
	kill 'KILL', $forwarder;
	unlink $socket, "$socket-silent";
}

# A connection goes silent during a callback that then fails.
{
	my ($socket, $forwarder) = $server->forward;
	new_queue('lease');
	must('subscribe', $url, qw(s jobs --batch-size 2 --transactional off --on-error discard --lease 3s));
	sql("INSERT INTO jobs (payload) VALUES ('wait'), ('whole_once')");
	my $pid = IPC::Open2::open2(
		my $from, my $to,
		ClientTest::program('batch_call'),
		"mysql://root\@/app?socket=$socket&connect_timeout=2", 's');
	1 until (readline($from) // die "batch_call has ended\n") eq "waiting\n";
	kill 'USR1', $forwarder;
	close $to;
	appears("$socket-silent");
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), 'a failed callback does not wait for a silent connection');
	kill 'KILL', $pid, $forwarder;
	waitpid $pid, 0;
}

# Child processes must not inherit the client's authenticated connections.  Return the number of open sockets, and how
# many of them would be inherited.
sub connections
{
	my ($pid) = @_;
	my @count = (0, 0);
	for my $number (map { m{(\d+)$} } glob "/proc/$pid/fdinfo/*")
	{
		next unless (readlink "/proc/$pid/fd/$number") =~ /^socket:/;
		open(my $in, '<', "/proc/$pid/fdinfo/$number") or next;
		my ($flags) = join('', readline $in) =~ /^flags:\s+(\d+)$/m;
		$count[0]++;
		$count[1]++ unless oct($flags) & 02000000;
	}
	return "@count";
}

$worker = start_program('lease', '--lease', '1s');
my $lease = sql('SELECT locked_until FROM jobs');
ok(wait_for("SELECT locked_until > '$lease' FROM jobs", 1), 'the lease of a program is extended');
is(connections($worker->{pid}), '2 0', '.. and it has inherited neither connection');
touch('go');
stop_worker($worker);

$worker = start_program('lease');
$server->stop('KILL');
touch('go');
appears("$place/ended");
$server->start;
ok(wait_for('SELECT COUNT(*) FROM jobs', 0),
	'if a program ends while the server is down, its row is settled when the server is back');
is(runs(), 1, '.. and it has run once');
stop_worker($worker);

done_testing();
