# A claim that has not committed releases nothing.  Tokens have whole seconds, so the claim of another worker can write
# the same one.  Here a proxy makes a COMMIT fail, and writes that other claim before the worker recovers.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish);
use CountingProxy;
use File::Temp qw(tempdir);
use IO::Socket::INET;
use MysqlTest;
use Test::More;

my $directory = tempdir(CLEANUP => 1);
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_' . 'c2VjcmV0' x 4;
my $ROWS = 'SELECT id, attempt, locked_until, retry_after FROM jobs ORDER BY id';

# The procedure lets the other claim write exactly what the worker's claim has written.  Then it fails in place of the
# worker's COMMIT: like the loser of a conflict on Galera, with an ordinary error, or by closing the connection.
sql(<<'SQL');
DELIMITER //
CREATE PROCEDURE lose (IN how TEXT) BEGIN
	COMMIT;
	DELETE FROM won;
	INSERT INTO won SELECT id, attempt, locked_until, retry_after FROM jobs;
	UPDATE ruststream_subscription SET paused = 1;
	IF how = 'a conflict' THEN SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213; END IF;
	IF how = 'an error' THEN SIGNAL SQLSTATE '45000'; END IF;
	KILL CONNECTION_ID();
END//
CREATE PROCEDURE cut (IN how TEXT) BEGIN
	IF how = 'COMMIT' THEN COMMIT; ELSE ROLLBACK; END IF;
	DO RELEASE_ALL_LOCKS();
	KILL CONNECTION_ID();
END//
SQL

# Create the queue, and a table for its rows as the other claim has left them.
sub make_queue
{
	my ($form, @options) = @_;

	new_queue($form, qw(--retry-after retry_after), @options);
	sql('CREATE TABLE won (id BIGINT PRIMARY KEY, attempt INT, locked_until DATETIME, retry_after DATETIME(6))');
	return;
}

# Drain the queue, but replace the first commit after a command that matches the pattern, or after a function has
# returned true.  Return true if there was such a commit.
sub drain_with
{
	my ($pattern, $replacement) = @_;
	my $hit = File::Temp->new;
	my $has_matched;
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			$has_matched ||= ref $pattern eq 'CODE' ? $pattern->() : $_[0] =~ $pattern;
			return if !$has_matched || -s "$hit" || $_[0] !~ /^query (COMMIT|SET SESSION autocommit = 1)$/;
			syswrite $hit, $_[0];
			return $replacement;
		});

	run('work', $proxy->url, '--drain');
	return -s "$hit";
}

my @program = ('--exec', "echo \$RUSTSTREAM_ID >>$directory/starts");
my @key = qw(--partition-key account);
my $receiver = IO::Socket::INET->new(LocalAddr => '127.0.0.1', Listen => 5, Blocking => 0) or die "socket: $!\n";

for my $case (
	[ 'a program', [], \@program ],
	[
		'a program that starts only once',
		[qw(--group group_name)],
		[ @program, qw(--max-attempts 1 --dead-letter dead) ]
	],
	[ 'a transactional handler', [], [ '--handler', $EFFECT ] ],
	[ 'a batch', [], [ @program, qw(--batch-size 2) ] ],
	[ 'a partition key', \@key, \@program ],
	[ 'a FIFO group', [qw(--group group_name --fifo)], [ @program, qw(--on-error retry) ] ],
	[ 'coalescing', \@key, [ @program, qw(--coalescing --create-index) ] ],
	[ 'a URL', [], [ qw(--timeout 1s --url), 'http://127.0.0.1:' . $receiver->sockport ] ])
{
	my ($name, $queue, $subscription) = @$case;

	make_queue('lease', @$queue);
	must('subscribe', $url, qw(s jobs --lease 1h), @$subscription);
	for my $how ('a conflict', 'an error', 'a lost connection')
	{
		sql('DELETE FROM jobs; UPDATE ruststream_subscription SET paused = 0');
		sql("INSERT INTO jobs (account, payload) SELECT 'a', '{}' FROM seq_1_to_"
			  . ($name =~ /batch|coalescing/ ? 2 : 1));
		ok(drain_with(qr/SET `locked_until`/, "CALL lose('$how')"), "$name: the claim's commit meets $how");
		is(sql($ROWS), sql('SELECT * FROM won ORDER BY id'), '.. and the other claim keeps its leases');
	}
	ok(!-e "$directory/starts" && !$receiver->accept && sql('SELECT COUNT(*) FROM effect') == 0,
		'.. and no handler has started');
	unlink "$directory/starts";
}

# The other worker has started the task and has crashed, so the key is free again.
make_queue('advisory_lock', qw(--group group_name));
must('subscribe', $url, qw(s jobs --max-attempts 1 --dead-letter dead), @program);
sql("INSERT INTO jobs (payload) VALUES ('{}')");
ok(drain_with(qr/SET `attempt` = LEAST/, "CALL lose('a lost connection')"),
	"advisory locks: the claim's commit is in doubt");
is(sql('SELECT attempt FROM jobs'), 2, '.. and the worker does not take back the attempt of the other claim');

# A transactional task must not die without a start.  The worker cannot tell whose claim has committed.
for my $queue ([], \@key)
{
	make_queue('lease', qw(--group group_name), @$queue);
	must('subscribe', $url, qw(s jobs --lease 1h --max-attempts 1 --dead-letter dead --handler), $EFFECT);
	sql("INSERT INTO jobs (account, payload) VALUES ('a', '{}')");
	ok(drain_with(qr/SET `locked_until`/, "CALL lose('a lost connection')"),
		"the claim of a last attempt is in doubt (@$queue)");
	is(sql('SELECT locked_until FROM jobs'), sql('SELECT locked_until FROM won'), '.. and the lease stays');
	sql("UPDATE jobs SET locked_until = '2001-01-01'; UPDATE ruststream_subscription SET paused = 0");
	must('work', $url, '--drain');
	is(sql('SELECT attempt FROM effect'), 1, '.. but the task runs when the lease has expired');
}

# A release has committed although its answer is lost, and the other worker claims the row in the same second.
sql(<<'SQL');
DELIMITER //
CREATE PROCEDURE lose_settlement () BEGIN
	SET @token = (SELECT locked_until FROM won);
	UPDATE jobs SET locked_until = @token, attempt = attempt + 1;
	CALL lose('a lost connection');
END//
SQL
my $FAILURE = qr/INSERT INTO ruststream_failure/;
my $FAILURES = 'SELECT COUNT(*) FROM ruststream_failure';
my @fails = ('--handler', "SIGNAL SQLSTATE '45000'");
for my $case (
	[ "a program's retry", $FAILURE, 1, qw(--exec false) ],
	[ "a handler's retry", $FAILURE, 1, @fails ],
	[ 'a retry without an attempt column', $FAILURE, 1, qw(--exec false) ],
	[
		"a program's snooze",
		sub { -e "$directory/snoozed" },
		0, '--exec', "echo snooze 0.1 | tee $directory/snoozed >\$RUSTSTREAM_OUTCOME"
	],
	[
		"a handler's snooze",
		qr/^query UPDATE \S+ SET `retry_after`/,
		0, '--handler', q{SET @ruststream_outcome = 'snooze', @ruststream_delay = 0.1}
	])
{
	my ($name, $pattern, $failures, @handler) = @$case;

	make_queue('lease');
	must('attach', $url, qw(jobs --id id --payload payload --delete-finished --create-index), @{ $FORM{lease} })
	  if $name =~ /without an attempt/;
	sql(    'CREATE TRIGGER note AFTER UPDATE ON jobs FOR EACH ROW'
		  . ' INSERT IGNORE INTO won (id, locked_until) VALUES (NEW.id, NEW.locked_until);'
		  . "INSERT INTO jobs (payload) VALUES ('{}')");
	must('subscribe', $url, qw(s jobs --lease 1h --on-error retry), @handler);
	ok(drain_with($pattern, 'CALL lose_settlement()'), "the commit of $name is in doubt");
	is(sql($ROWS), sql('SELECT * FROM won'), '.. and the next claim keeps its lease');
	is(sql($FAILURES), $failures, ".. and the attempt has $failures failures");
}

# The same for the ack of a schedule that is behind.  Its next run has the same row and the same attempt.
make_queue('lease');
sql(<<'SQL');
DELIMITER //
CREATE TRIGGER note_run AFTER UPDATE ON ruststream_schedule FOR EACH ROW
	INSERT IGNORE INTO won (id, locked_until) SELECT 1, NEW.locked_until FROM DUAL WHERE NEW.locked_until IS NOT NULL//
CREATE PROCEDURE lose_run () BEGIN
	SET @token = (SELECT locked_until FROM won);
	UPDATE ruststream_schedule SET locked_until = @token, attempt = 2;
	CALL lose('a lost connection');
END//
SQL
must('subscribe', $url, qw(tick --schedule @yearly --catch-up --lease 1h --handler), 'INSERT INTO effect () VALUES ()');
sql(q{UPDATE ruststream_schedule SET run_at = '2020-01-01', due = '2020-01-01'});
ok(drain_with(qr/^query INSERT INTO effect/, 'CALL lose_run()'), "the commit of a schedule's run is in doubt");
is(sql('SELECT COUNT(*) FROM effect'), 1, '.. and the run is not repeated in place of the next one');
sql('DROP TRIGGER note_run');

# A failure is recorded and counted once, whether or not its commit has succeeded.
for my $case ([ 'lease', qw(--exec false) ], [ 'advisory_lock', qw(--exec false) ], [ 'advisory_lock', @fails ])
{
	my ($form, @handler) = @$case;

	for my $end ('COMMIT', 'ROLLBACK')
	{
		make_queue($form);
		must('subscribe', $url, qw(s jobs --retry-delay 1h --max-retry-delay 1h), @handler);
		sql("INSERT INTO jobs (payload) VALUES ('{}')");
		ok(drain_with($FAILURE, "CALL cut('$end')"), "@$case: a failure loses its connection at $end");
		is(sql("SELECT ($FAILURES), attempt, locked_until FROM jobs"), '1 2 NULL', '.. and counts once');
	}
}

make_queue('lease');
must('subscribe', $url, qw(s jobs), @program);
sql("INSERT INTO jobs (payload) VALUES ('{}')");
{
	my @steps = ([ qr/^query START TRANSACTION/, $CountingProxy::CUT ], [ qr/^query COMMIT$/, "CALL cut('COMMIT')" ]);
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			return if !-e "$directory/starts" || !@steps || $_[0] !~ $steps[0][0];
			return (shift @steps)->[1];
		});

	run('work', $proxy->url, '--drain');
	is(left() . sql($FAILURES), '000', 'an ack that loses its connection twice is no failure');
	unlink "$directory/starts";
}

# A slow server keeps the key of a connection that the worker has given up.
sql("DELIMITER //\nCREATE PROCEDURE begin_slowly () BEGIN DO SLEEP(3.5); START TRANSACTION; END//");
{
	my $is_late;
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			return if $is_late || $_[0] !~ /^query START TRANSACTION/ || !-e "$directory/starts";
			$is_late = 1;
			return 'CALL begin_slowly()';
		});

	make_queue('advisory_lock');
	must('subscribe', $url, qw(s jobs), @program);
	sql("INSERT INTO jobs (payload) VALUES ('{}')");
	run('work', $proxy->url . '&connect_timeout=2', '--drain');
	is(left() . sql($FAILURES), '000', 'with advisory locks, a settlement outlasts connect_timeout');
}

# A renewal has succeeded although its answer is lost, so its repetition changes no row.
{
	my $token = qr/\d{4}-\d\d-\d\d \d\d:\d\d:\d\d/;
	my $session = $server->session;
	my $is_lost;
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			# Only a renewal has three tokens, and the first is the new one.
			return if $is_lost || $_[0] !~ /^execute .*?($token) +$token +$token$/;
			$is_lost = 1;
			$session->do("UPDATE jobs SET locked_until = '$1'; INSERT INTO won (id, locked_until) VALUES (1, '$1')");
			return $CountingProxy::CUT;
		});

	make_queue('lease');
	must('subscribe', $url, qw(s jobs --lease 2s --exec), "until test -e $directory/gate; do sleep 0.1; done");
	sql("INSERT INTO jobs (payload) VALUES ('{}')");
	my $worker = start({}, 'work', $proxy->url, '--drain');
	ok(wait_for('SELECT COUNT(*) FROM jobs, won WHERE jobs.locked_until > won.locked_until', 1),
		'renewals continue after one was in doubt');
	mkdir "$directory/gate";
	finish($worker);
	is(left(), '00', '.. and the task finishes');
}

# After KILL QUERY, MariaDB can report success without a change.  The handler waits until a renewal needs a new token.
sql(<<'SQL');
DELIMITER //
CREATE PROCEDURE conflict_once (IN try INT) BEGIN
	IF try = 1 THEN DO SLEEP(1.1); SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213; END IF;
END//
SQL
{
	my $renewal = qr/UPDATE \S+ SET `locked_until` = _utf8mb4 \S+ WHERE/;
	my $proxy = CountingProxy->new($server, change => sub { $_[0] =~ /^query $renewal/ ? 'DO 0' : undef });

	make_queue('lease');
	subscribe("CALL conflict_once(:attempt); $EFFECT", qw(--lease 1h));
	sql("INSERT INTO jobs (payload) VALUES ('{}')");
	run('work', $proxy->url, '--drain');
	is(left(), '01', 'a renewal that has changed nothing leaves the worker its old token');
}

done_testing();
