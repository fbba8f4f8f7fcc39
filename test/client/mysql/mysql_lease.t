# The client on MariaDB or MySQL: timeouts, leases that are extended or lost, and a server that hangs.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(start finish eventually);
use MysqlTest;
use Test::More;

my ($worker, $code, $out, $err);

new_queue('lease', qw(--retry-after retry_after));
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("$EFFECT; DO SLEEP(30)", '--timeout', '500ms', '--retry-delay', '1h');
($code, $out, $err) = work();
like($err, qr/cancelled after its timeout of 500 ms/, 'a handler is cancelled after its timeout');
is(left(), '10', '.. without an effect');

# The thread that extends the lease must not wait for the handler, because it also cancels the handler.
sql("SET GLOBAL innodb_lock_wait_timeout = 100000; DELETE FROM jobs; DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('x')"
);
subscribe("UPDATE jobs SET payload = 'seen' WHERE id = :id; DO SLEEP(6000)",
	'--timeout', '2s', '--lease', '1s', '--retry-delay', '1h');
work();
like(
	sql('SELECT message FROM ruststream_failure'),
	qr/cancelled after its timeout/,
	'.. also one that has locked its own row');
sql('SET GLOBAL innodb_lock_wait_timeout = 50');

my $gate = $server->session;
my $GATED = "$EFFECT; DO GET_LOCK('gate', 600); DO RELEASE_LOCK('gate')";
my $AT_GATE = "FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'";

# Deliver a row whose handler waits until its first lease has ended, and let a second worker try to claim the row then.
# Return the attempt of the effect.
sub outlive_lease
{
	$gate->do("DO GET_LOCK('gate', 600)");
	sql("DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('x')");
	wait_for("SELECT COUNT(*) $AT_GATE", 1);
	wait_for("SELECT UTC_TIMESTAMP() > '" . sql('SELECT locked_until FROM jobs') . "'", 1);
	wait_for('SELECT locked_until > UTC_TIMESTAMP() + INTERVAL 1 SECOND FROM jobs', 1);
	work();
	$gate->do("DO RELEASE_LOCK('gate')");
	wait_for($LEFT, '01');
	return sql('SELECT attempt FROM effect');
}

sql('DELETE FROM jobs');
subscribe($GATED, '--lease', '3s');
$worker = start_worker();
is(outlive_lease(), 1, 'a handler outlives its first lease, and no other worker takes its row');
# The worker has the two oldest connections after the test's sessions.
sql('KILL CONNECTION '
	  . sql(
		"SELECT ID FROM information_schema.PROCESSLIST WHERE DB = 'app' AND ID > $gate->{id} ORDER BY ID LIMIT 1 OFFSET 1"
	  ));
is(outlive_lease(), 1, '.. also after the connection that extends leases was killed');
stop_worker($worker);

sql("DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('x')");
subscribe($GATED, '--retry-delay', '100ms');
$gate->do("DO GET_LOCK('gate', 600)");
$worker = start({}, 'work', $url, '--drain', '--trace');
wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'", 1);
sql("UPDATE jobs SET locked_until = locked_until + INTERVAL 1 HOUR");
$gate->close;
($code, $out, $err) = finish($worker);
like(
	$out,
	qr/SETTLE ack\nROLLBACK\nLEASE LOST\n/,
	'if another worker takes the row of a running handler, the lease is lost');
is(left(), '10', '.. and so are its writes');
is(sql('SELECT locked_until > UTC_TIMESTAMP() + INTERVAL 1 HOUR FROM jobs'), 1,
	".. and the other's lease is untouched");
is(sql('SELECT lease_lost FROM ruststream_counter'), 1, '.. and it is counted');

# A worker ends even if the server does not respond.
sql("DELETE FROM effect; DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('x')");
subscribe("DO SLEEP(600)");
$worker = start_worker(qw(--grace 100ms));
wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'", 1);
kill 'STOP', $server->{pid};
eventually
{
	kill 'TERM', $worker->{pid};
	ClientTest::contents("$worker->{files}.err") =~ /exiting before all workers have ended/
};
($code, $out, $err) = finish($worker);
kill 'CONT', $server->{pid};
is($code, 1, 'a worker exits although the server hangs');
$server->kill_sessions("STATE = 'User sleep'");
is(sql('SELECT COUNT(*) FROM jobs'), 1, '.. and its row is left');

# The query for a handler's outcome gets an error instead of a row.  The sanitizer fails the worker if statements leak.
new_queue('row_lock');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe('SET @ruststream_delay = 1e308', qw(--on-error discard));
($code, $out, $err) = work();
ok($code == 0 && $err =~ /out of range/, 'statements are closed after one has failed in the middle of its result')
  or diag($err);

# A queue with partition keys has an index on locked_until.  Like cancel, the session locks the row before it deletes it.
{
	my $deadlocks = "SELECT `COUNT` FROM information_schema.INNODB_METRICS WHERE NAME = 'lock_deadlocks'";
	my $canceller = $server->session;

	new_queue(qw(lease --partition-key account));
	subscribe("DO GET_LOCK('before_ack', 600)", qw(--lease 1h));
	$canceller->do("DO GET_LOCK('before_ack', 600); INSERT INTO jobs (id) VALUES (1)");
	my $before = sql($deadlocks);
	my $acking = start_worker('--drain');
	wait_for('SELECT COUNT(locked_until) FROM jobs', 1);
	$canceller->do("BEGIN; SELECT id FROM jobs WHERE id = 1 FOR UPDATE; DO RELEASE_LOCK('before_ack')");
	ok(wait_for("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'", 1),
		'an ack waits for a session that cancels its task');
	$canceller->do('DELETE FROM jobs WHERE id = 1; COMMIT');
	stop_worker($acking);
	is(sql($deadlocks), $before, '.. without a deadlock');
}

done_testing();
