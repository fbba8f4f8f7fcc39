# The client on a private MariaDB or MySQL server: tests that the conformance suite cannot express.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest qw(run start finish said appears program documented);
use File::Temp qw(tempdir);
use MysqlServer;
use Test::More;
use Time::HiRes qw(sleep time);

my $missing = MysqlServer::missing();
plan skip_all => $missing if $missing;
plan skip_all => 'this build does not support MySQL' unless `@{[program()]} --version` =~ /\bmysql\b/;

my $server = MysqlServer->new;
my $url = $server->url;
my ($code, $out, $err);

sub sql { return $server->sql(@_); }

# Start a worker that runs until it is stopped.
my %working;

sub start_worker
{
	my $worker = start({}, 'work', $url, @_);
	$working{ $worker->{pid} } = 1;
	return $worker;
}

# Stop it and return the result of finish.
sub stop_worker
{
	my ($worker) = @_;
	kill 'TERM', $worker->{pid};
	delete $working{ $worker->{pid} };
	return finish($worker);
}

END { kill 'KILL', keys %working; }

# Poll until a query returns the expected result, for at most a minute.
sub wait_for
{
	my ($text, $wanted) = @_;
	my $until = time() + 60;
	while (time() < $until)
	{
		return 1 if sql($text) eq $wanted;
		sleep 0.11; # InnoDB refreshes its list of transactions only after 0.1 s without a reader
	}
	diag("waited for \"$wanted\", found \"" . sql($text) . '"');
	return 0;
}

# Run a command that must succeed.
sub must
{
	my ($status, $text, $wrong) = run(@_);
	die "@_: $wrong" if $status != 0;
	return $text;
}

my %FORM = (row_lock => [], lease => [qw(--locked-until locked_until)], advisory_lock => [qw(--lock-key key-{id})]);

# Create an empty database with a queue of the given form, and a table for the handlers' writes.
sub new_queue
{
	my ($form, @options) = @_;
	sql('DROP DATABASE IF EXISTS app; CREATE DATABASE app', '');
	sql('CREATE TABLE jobs (id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, group_name VARCHAR(50) NOT NULL DEFAULT \'s\', priority INT,'
		  . ' account VARCHAR(50), retry_after DATETIME(6), attempt INT, locked_until DATETIME, payload LONGTEXT);'
		  . 'CREATE TABLE effect (number BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, id BIGINT, attempt INT, at DATETIME(6), ended DATETIME(6));'
		  . 'CREATE TABLE other (id INT NOT NULL PRIMARY KEY, n INT NOT NULL DEFAULT 0); INSERT INTO other (id) SELECT seq FROM seq_1_to_100');
	must('install', $url);
	must('describe', $url, 'jobs', qw(--id id --payload payload --attempt attempt --delete-finished --create-index), @{ $FORM{$form} }, @options);
	return;
}

sub subscribe
{
	my ($handler, @options) = @_;
	must('subscribe', $url, 's', 'jobs', '--handler', $handler, '--poll-interval', '20ms', @options);
	return;
}

my $EFFECT = 'INSERT INTO effect (id, attempt) VALUES (:id, :attempt)';
my $LEFT = 'SELECT CONCAT((SELECT COUNT(*) FROM jobs), (SELECT COUNT(*) FROM effect))';

sub left { return sql($LEFT); }
sub work { return run('work', $url, '--drain', @_); }

# ------------------------------------------------------------ connections

for my $case (
	['mysql://root@/?socket=' . $server->socket, 2, 'the URL names no database'],
	["$url&speed=fast", 2, 'unknown parameter "speed"'],
	["$url&tls=maybe", 2, 'parameter "tls": "maybe"'],
	["$url&tls=on", 5, 'is not encrypted'],
	['mysql://root@/nowhere?socket=' . $server->socket, 5, "Unknown database 'nowhere'"],
	['mysql://root@/app?socket=/nonexistent', 5, "Can't connect"],
	['mysql://nobody:s3cret@/app?socket=' . $server->socket, 5, 'Access denied'],
	['mysql://nobody:s3cret@/app?socket=' . $server->socket, 5, 'hint: The password comes from the URL'])
{
	($code, $out, $err) = run('status', $case->[0]);
	ok($code == $case->[1] && index($err, $case->[2]) >= 0, "refused: $case->[2]") or diag("$code: $err");
	unlike($err, qr/s3cret/, '.. without the password');
}

($code, $out, $err) = run('status', $url);
ok($code == 5 && $err =~ /no ruststream tables yet/, 'a database without our tables');
sql(q{CREATE USER clerk IDENTIFIED BY 's3:cr@t'; GRANT ALL ON app.* TO clerk});
{
	local $ENV{RUSTSTREAM_PASSWORD} = 's3:cr@t';
	like((run('status', $server->url('clerk')))[2], qr/no ruststream tables yet/, 'a password from the environment');
}
my $file = tempdir(CLEANUP => 1) . '/url';
open(my $secret, '>', $file) or die;
print $secret $server->url('clerk:s3%3Acr%40t'), "\n";
close $secret;
like((run('status', "\@$file"))[2], qr/no ruststream tables yet/, '.. or from a file');

# ---------------------------------------------------------- unsuitable tables

new_queue('row_lock');
must('install', $url);
sql('CREATE TABLE files (id INT PRIMARY KEY) ENGINE = MyISAM; CREATE VIEW view AS SELECT id FROM jobs;'
	  . 'CREATE TABLE odd (id DOUBLE PRIMARY KEY, text_id VARCHAR(10), late VARCHAR(20), number DECIMAL(10), UNIQUE (text_id(5)), KEY (number))');
for my $case (
	['nothing', ['--id', 'id'], 3, 'no table "nothing"'],
	['files', ['--id', 'id'], 4, 'engine MyISAM'],
	['view', ['--id', 'id'], 4, 'is a view'],
	['jobs', ['--id', 'ID'], 4, 'no column "ID"'],
	['jobs', ['--id', 'attempt'], 4, 'not a unique key'],
	['odd', ['--id', 'id'], 4, 'of type double cannot be'],
	['odd', ['--id', 'text_id'], 4, 'not a unique key'],
	['jobs', ['--id', 'id', '--retry-after', 'payload'], 4, 'of type longtext cannot be'],
	['jobs', ['--id', 'id', '--lock-key', 'x-{retry_after}'], 4, 'cannot be part of a lock key'],
	['jobs', ['--id', 'id', '--mode', 'immediate'], 4, 'only SQLite has transaction modes'],
	['jobs', ['--id', 'id', '--group', 'group_name', '--fifo', '--isolation', 'serializable'], 4, 'cannot be served at serializable'])
{
	($code, $out, $err) = run('describe', $url, $case->[0], @{ $case->[1] });
	ok($code == $case->[2] && index($err, $case->[3]) >= 0, "refused: $case->[3]") or diag("$code: $err");
}

($code, $out, $err) = run('describe', $url, 'jobs', qw(--id id --group group_name --retry-after retry_after --priority priority --delete-finished));
my ($index) = $err =~ /(ALTER TABLE .*\))/;
is($index, 'ALTER TABLE `app`.`jobs` ADD INDEX (`group_name`, `priority`, `retry_after`, `id`)', 'a missing index is reported');
($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT);
ok($code == 4 && index($err, $index) >= 0, '.. and subscribe requires it');
sql('CREATE TABLE twice (id INT PRIMARY KEY, due DATETIME(6), until DATETIME, line INT)');
for my $more ([], ['--retry-after', 'due'], ['--retry-after', 'due', '--partition-key', 'line', '--locked-until', 'until'])
{
	($code, $out, $err) = run('describe', $url, 'twice', qw(--id id --delete-finished --create-index), @$more);
	is($code, 0, "described and indexed: @$more") or diag($err);
	is((run('subscribe', $url, 'twice', 'twice', '--handler', 'SELECT 1'))[0], 0, '.. so that it can be subscribed to');
}
run('unsubscribe', $url, 'twice');
sql('CREATE INDEX wrong_way ON jobs (group_name, priority DESC, retry_after, id); CREATE INDEX too_short ON jobs (group_name, priority)')
  if sql('SELECT VERSION() NOT LIKE "10.6%"');
is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 4, '.. unsuitable indexes do not count');
sql('CREATE INDEX ours ON jobs (group_name, priority, retry_after)');
is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 0, '.. the index need not include the primary key');
sql("INSERT INTO jobs (payload) VALUES ('x')");
work();
is(left(), '01', 'and it is used');

# ------------------------------------------------------------------ handlers

new_queue('row_lock', qw(--retry-after retry_after));
sql('CREATE TABLE printer SELECT FALSE AS busy; CREATE TABLE sent (address TEXT); CREATE TABLE dead LIKE jobs');
sql("DELIMITER //\n" . documented(qr/^(CREATE PROCEDURE mailer .*?^END)$/ms) . '//');
subscribe('mailer', qw(--dead-letter dead));
sql(q{INSERT INTO jobs (payload) VALUES ('{"to": "ada"}'), ('{}')});
work();
is(sql('SELECT CONCAT(address, payload) FROM sent, dead'), 'ada{}', 'the procedure of docs/client.md works');

new_queue('row_lock', qw(--retry-after retry_after));
sql(<<'SQL');
DELIMITER //
CREATE PROCEDURE nothing () BEGIN END//
CREATE PROCEDURE strange (IN id BIGINT, IN colour TEXT) BEGIN END//
CREATE PROCEDURE talks (IN payload LONGTEXT, IN id BIGINT, IN attempt INT, IN headers TEXT)
BEGIN
	DECLARE n INT DEFAULT 0;
	SELECT seq, REPEAT('x', 500) FROM seq_1_to_2000;
	WHILE n < 5 DO SELECT n; SET n = n + 1; END WHILE;
	INSERT INTO effect (id, attempt) VALUES (id, attempt);
	SELECT 1 WHERE FALSE;
	SELECT payload, id, NOW(6), 1.5e0, 2.5, NULL, x'00ff';
END//
CREATE PROCEDURE fails_late ()
BEGIN
	SELECT seq FROM seq_1_to_1000;
	INSERT INTO effect (id) VALUES (0);
	SELECT (SELECT seq FROM seq_1_to_2 WHERE seq <= s.seq) FROM seq_1_to_2 AS s;
END//
CREATE PROCEDURE commits (IN id BIGINT) BEGIN INSERT INTO effect (id) VALUES (id); COMMIT; END//
CREATE PROCEDURE begins (IN id BIGINT) BEGIN COMMIT; START TRANSACTION; INSERT INTO effect (id) VALUES (id); END//
CREATE PROCEDURE spoils (IN id BIGINT)
BEGIN
	SET SESSION time_zone = '+05:00', sql_mode = 'ANSI_QUOTES', autocommit = 0, timestamp = 1;
	SET NAMES latin1;
	SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE;
	SET SESSION TRANSACTION READ ONLY;
	SET SESSION foreign_key_checks = 0, sql_safe_updates = 1;
	INSERT INTO effect (id, attempt) VALUES (id, 1);
END//
CREATE PROCEDURE answers (IN payload TEXT, OUT outcome TEXT, OUT delay DECIMAL(10, 3), OUT reason TEXT)
BEGIN
	SET outcome = payload, reason = 'because';
	IF payload = 'retry_after' THEN SET delay = 3600.5; END IF;
END//
DELIMITER ;
SQL
for my $case (
	['absent', 'there is no procedure "absent"'],
	['strange', 'unknown parameter "colour"'],
	['INSERT INTO nowhere VALUES (:id)', "doesn't exist"],
	['SELECT :who', 'unknown parameter ":who"'],
	[" ; -- nothing\n", 'the handler is empty'],
	['SELECT FROM', 'error in your SQL syntax'])
{
	($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $case->[0]);
	ok($code == 4 && index($err, $case->[1]) >= 0, "refused: $case->[1]") or diag("$code: $err");
}

# Deliver one row with this handler.  Return the exit code and the messages.
sub deliver_one
{
	my ($handler, $payload) = @_;
	sql("DELETE FROM jobs; DELETE FROM effect; DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('" . ($payload // 'x') . "')");
	subscribe($handler);
	return work();
}

deliver_one('nothing');
is(left(), '00', 'a procedure without parameters');
deliver_one('app.talks');
is(left(), '01', 'one that returns all kinds of result sets');
deliver_one('`app`.`talks`');
is(left(), '01', '.. its name quoted');
deliver_one('CALL talks(:payload, :id, :attempt, :headers)');
is(left(), '01', '.. called by SQL');
deliver_one('fails_late');
is(left(), '10', 'an error after the first result sets fails the handler');
like(sql('SELECT message FROM ruststream_failure'), qr/Subquery returns more than 1 row/, '.. and its message is kept');
for my $procedure (qw(commits begins))
{
	deliver_one($procedure);
	is(sql('SELECT COUNT(*) FROM jobs'), 1, "a procedure fails if it $procedure a transaction");
	like(sql('SELECT message FROM ruststream_failure'), qr/has ended its delivery's transaction/, '.. and the reason is recorded');
}
deliver_one("INSERT INTO effect (id) VALUES (:id); -- it's :not; one\nINSERT INTO effect (id, attempt) SELECT :id, LENGTH(';:x') /* ; */ FROM DUAL WHERE ':' = \":\" AND '\\';' <> `x`.`a;b` ;");
is(left(), '10', 'a handler is split into statements');
deliver_one("INSERT INTO effect (id) VALUES (:id); -- it's :not; one\nINSERT INTO effect (id, attempt) SELECT :id, LENGTH(';:x') /* ; */ FROM DUAL WHERE ':' = \":\" AND '\\';' <> ';' # :no\n;");
is(left(), '02', '.. but not inside quotes or comments') or diag(sql('SELECT message FROM ruststream_failure'));

sql("DELETE FROM jobs; DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
subscribe('spoils');
work();
is(left(), '02', 'a handler that changes the settings of its session');
sql("INSERT INTO jobs (payload) VALUES ('c')");
($code, $out, $err) = finish(start({}, 'work', $url, '--drain'));
is(left(), '03', '.. does not affect later deliveries');
for my $limit ('sql_select_limit = 0', $server->is_mariadb ? 'max_statement_time = 0.000001' : 'max_execution_time = 1')
{
	sql("DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
	subscribe("$EFFECT; SET \@ruststream_outcome = 'discard', SESSION $limit");
	work();
	is(left(), '00', ".. and its outcome is read even after it sets $limit");
}

for my $case (['ack', 0], ['discard', 0], ['retry_after', 1], ['dead_letter', 1], ['undecodable', 1], ['whatever', 1])
{
	($code, $out, $err) = deliver_one('answers', $case->[0]);
	is(sql('SELECT COUNT(*) FROM jobs'), $case->[1], "the answer $case->[0]");
}
like($err, qr/returned "whatever", which is not an outcome/, '.. an unknown outcome is reported');
deliver_one('answers', 'retry_after');
is(sql('SELECT retry_after > UTC_TIMESTAMP() + INTERVAL 3590 SECOND AND retry_after < UTC_TIMESTAMP() + INTERVAL 3610 SECOND FROM jobs'), 1,
	'a delay in seconds');
is(sql('SELECT message FROM ruststream_failure'), 'because', 'and a reason');
deliver_one("SELECT 'retry_after', 'x' INTO \@ruststream_outcome, \@x; SET \@ruststream_delay = -1");
like(sql('SELECT message FROM ruststream_failure'), qr/invalid delay/, 'a negative delay is a failure');
deliver_one("SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = 'soon'");
like(sql('SELECT message FROM ruststream_failure'), qr/invalid delay/, '.. and so is a delay that is not a number');
deliver_one("SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = '3.6e3'");
is(sql('SELECT retry_after > UTC_TIMESTAMP() + INTERVAL 3590 SECOND FROM jobs'), 1, '.. but a number as text is accepted');
sql("DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('first'), ('second')");
subscribe("SET \@ruststream_outcome = IF(:payload = 'first', 'discard', \@ruststream_outcome); SELECT IF(:payload = 'first', (SELECT 1 UNION SELECT 2), 1)");
work();
is(sql('SELECT payload FROM jobs'), 'first', "the outcome of a failed handler does not carry over to the next row");

# Without transactional, the handler runs outside any transaction of the client.
new_queue('lease', qw(--retry-after retry_after));
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe('START TRANSACTION; ' . $EFFECT, qw(--transactional off));
work();
is(left(), '10', 'a transaction that is left open is undone');
like(sql('SELECT message FROM ruststream_failure'), qr/left a transaction open/, '.. and recorded as a failure');
sql('UPDATE jobs SET retry_after = NULL');
subscribe("$EFFECT; SET \@ruststream_outcome = 'discard'", qw(--transactional off));
work();
is(left(), '01', 'otherwise its writes are kept whatever it answers');
sql("DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
subscribe("$EFFECT; SET TRANSACTION READ ONLY", '--transactional', 'off');
work();
is(left(), '02', 'SET TRANSACTION in a handler does not affect the settlement');

# The messages of outcomes and errors are stored whatever they contain, shortened and converted to UTF-8.
must('subscribe', $url, 's', 'jobs', '--exec', q{printf '\377why'; exit 12});
sql("DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('x')");
work();
is(sql('SELECT COUNT(*), (SELECT message FROM ruststream_failure) FROM jobs'), '0 ?why', 'a reason that is not UTF-8 is repaired');
subscribe("SET \@ruststream_outcome = 'discard', \@ruststream_reason = REPEAT('é', 600)");
sql("DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('x')");
work();
is(sql("SELECT COUNT(*), (SELECT message = REPEAT('é', 511) FROM ruststream_failure) FROM jobs"), '0 1', '.. and a reason that is cut inside a character');

# ------------------------------------------------------- isolation and locks

new_queue('row_lock', qw(--retry-after retry_after --priority priority));
sql("INSERT INTO jobs (payload) VALUES ('a'), ('b'), ('c')");
subscribe("$EFFECT; DO SLEEP(IF(:payload = 'a', 30, 0))");
my $worker = start({}, 'work', $url, '--drain');
ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE '%SLEEP(IF%' AND STATE = 'User sleep'", 1), 'a handler is running');
is(sql("SET innodb_lock_wait_timeout = 1; INSERT INTO jobs (payload) VALUES ('d'), ('e'); SELECT GROUP_CONCAT(payload) FROM jobs WHERE id > 1"), 'b,c,d,e',
	'inserts do not wait for it');
is(sql('SELECT payload FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED'), "b\nc\nd\ne", 'and it has locked its row and no other');
kill 'KILL', $worker->{pid};
finish($worker);
ok(wait_for('SELECT COUNT(*) FROM (SELECT id FROM jobs FOR UPDATE SKIP LOCKED) AS x', 5), 'killing the worker releases the row');
is(sql('SELECT COUNT(*) FROM effect'), 0, '.. without an effect');

my $checks_snapshot = $server->checks_snapshot;

for my $level ('read uncommitted', 'read committed', 'repeatable read', 'serializable')
{
	for my $form (sort keys %FORM)
	{
		new_queue($form, qw(--retry-after retry_after --priority priority --isolation), $level);
		sql("INSERT INTO jobs (payload, priority) VALUES ('a', 2), ('b', 1), ('c', NULL)");
		# The variable shows the session's level.  Only InnoDB shows the transaction's level.
		my @handler = ('--handler', "UPDATE other SET n = n + 1 WHERE id = 1; INSERT INTO effect (id, attempt) SELECT :id, COUNT(*) FROM information_schema.INNODB_TRX "
			  . "WHERE trx_mysql_thread_id = CONNECTION_ID() AND LOWER(trx_isolation_level) = '$level'");
		($code, $out, $err) = run('subscribe', $url, 's', 'jobs', @handler);
		if ($form eq 'lease' && $level =~ /repeatable|serializable/ && $checks_snapshot eq 'ON')
		{
			ok($code == 4 && $err =~ /leases do not support transactions at $level/, "$form at $level: refused");
			next;
		}
		work();
		is(sql('SELECT GROUP_CONCAT(id ORDER BY number), SUM(attempt) FROM effect'), '3,2,1 3', "$form at $level") or diag($err);
	}
}

SKIP:
{
	skip 'the server has no innodb_snapshot_isolation', 5 unless $checks_snapshot;
	new_queue('lease', '--isolation', 'repeatable read');
	sql("SET GLOBAL innodb_snapshot_isolation = OFF; INSERT INTO jobs (payload) VALUES ('x')");
	is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 0, 'a lease at repeatable read');
	sql('SET GLOBAL innodb_snapshot_isolation = ON');
	($code, $out, $err) = work();
	ok($code != 0 && $err =~ /leases do not support transactions at repeatable read/, '.. is refused by workers if innodb_snapshot_isolation is on');
	is(left(), '10', '.. and its row stays');
	($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT);
	ok($code == 4 && $err =~ /innodb_snapshot_isolation/, '.. and by subscribe');
	is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT, qw(--transactional off)))[0], 0, '.. unless the subscription is not transactional');
	sql("SET GLOBAL innodb_snapshot_isolation = $checks_snapshot");
}

# ------------------------------------------------------- transient failures

new_queue('row_lock');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("$EFFECT; UPDATE other SET n = n + 1 WHERE id = 1; DO SLEEP(0.2); UPDATE other SET n = n + 1 WHERE id = 2");
my $session = $server->session;
$session->do('START TRANSACTION');
$session->do('UPDATE other SET n = n + 1 WHERE id > 1');
$worker = start({}, 'work', $url, '--drain');
ok(wait_for("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'", 1), 'a handler waits for a lock');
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
$worker = start_worker();
ok(wait_for("SELECT COUNT(*) FROM ruststream_failure WHERE message LIKE 'Lock wait timeout%'", 1), '.. ten times, and then it is a failure');
stop_worker($worker);
$session->do('ROLLBACK');
is(sql('SELECT COUNT(*), MAX(attempt) FROM jobs'), '1 2', '.. which counts one attempt');
sql('SET GLOBAL innodb_lock_wait_timeout = 50');

# InnoDB rolls back the whole transaction after a deadlock.  If a handler ignores the error, its later writes must not be
# committed without the earlier ones.
for my $case (['row_lock'], ['lease'], ['advisory_lock'], ['row_lock', '--batch-size', 2])
{
	my ($form, @options) = @$case;
	new_queue($form);
	sql(<<'SQL');
DELIMITER //
CREATE PROCEDURE swallows ()
BEGIN
	DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET @seen = 1;
	INSERT INTO effect (attempt) VALUES (1);
	UPDATE other SET n = n + 1 WHERE id = 1;
	UPDATE other SET n = n + 1 WHERE id = 2;
	INSERT INTO effect (attempt) VALUES (2);
END//
SQL
	subscribe('swallows', '--retry-delay', '1ms', @options);
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	# InnoDB rolls back the transaction that has written less.
	$session->do('START TRANSACTION');
	$session->do('INSERT INTO effect (attempt) SELECT 3 FROM seq_1_to_2000');
	$session->do('UPDATE other SET n = n + 1 WHERE id = 2');
	$worker = start_worker();
	ok(wait_for("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_state = 'LOCK WAIT'", 1), "@$case: a handler waits for a lock");
	$session->do('UPDATE other SET n = n + 1 WHERE id = 1');
	$session->do('ROLLBACK');
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. and ignores a deadlock');
	is(sql('SELECT GROUP_CONCAT(attempt ORDER BY number) FROM effect'), '1,2', '.. and has its effects once');
	stop_worker($worker);
}

# A statement with an implicit commit would separate the handler's writes in the same way.
for my $form (sort keys %FORM)
{
	new_queue($form, qw(--retry-after retry_after));
	for my $statement ('FLUSH STATUS', '/* ; */ create table another (id INT)', 'RENAME TABLE other TO another', 'ROLLBACK', 'TRUNCATE other')
	{
		deliver_one("$EFFECT; $statement", 'x');
		is(left(), '10', "$form: a handler must not execute $statement");
		like(sql('SELECT message FROM ruststream_failure'), qr/would end its delivery's transaction/, '.. and the reason is recorded');
	}
	deliver_one("CREATE TEMPORARY TABLE IF NOT EXISTS mine (id INT); SAVEPOINT a; $EFFECT; ROLLBACK TO a; $EFFECT", 'x');
	is(left(), '01', '.. but statements that do not commit are allowed') or diag(sql('SELECT message FROM ruststream_failure'));
}

# ------------------------------------------------------- connections that end

for my $form (sort keys %FORM)
{
	new_queue($form);
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	subscribe("$EFFECT; SELECT SLEEP(IF(:attempt = 1 AND (SELECT n = 0 FROM other WHERE id = 1), 30, 0))");
	$worker = start_worker('--trace');
	ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE '%SLEEP(IF%' AND STATE = 'User sleep'", 1), "$form: a handler is running");
	sql('UPDATE other SET n = 1 WHERE id = 1');
	sql('KILL CONNECTION ' . sql("SELECT ID FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'"));
	ok(wait_for($LEFT, '01'), '.. its connection is killed, and it is delivered again with one effect');
	is((stop_worker($worker))[0], 0, '.. and the worker exits cleanly');
}

new_queue('lease');
subscribe($EFFECT);
$worker = start_worker();
sql("INSERT INTO jobs (payload) VALUES ('x')");
ok(wait_for($LEFT, '01'), 'a worker is running');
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
	must('subscribe', $url, 's', 'jobs', '--poll-interval', '20ms', @options, '--exec',
		"echo x >>$place/begun; until [ -e $place/go ]; do sleep 0.02; done; : >$place/ended");
	my $started = start_worker();
	ok(appears("$place/begun"), "$form @options: a program is running");
	return $started;
}

for my $form (sort keys %FORM)
{
	for my $options ([], [qw(--transactional on)], [qw(--batch-size 5)])
	{
		$worker = start_program($form, @$options);
		# Wait only for these connections, because the worker opens a new one to report a long task.
		my $killed = sql("SELECT GROUP_CONCAT(ID) FROM information_schema.PROCESSLIST WHERE DB = 'app' AND ID <> CONNECTION_ID()");
		# KILL may fail, because the list can include a connection that was already closing.
		eval { sql("KILL CONNECTION $_") } for split /,/, $killed;
		ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID IN ($killed)", 0), '.. its worker has lost its connection');
		touch('go');
		ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. its row is settled through another one');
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
	ok(wait_for($LEFT, '01'), 'a worker is running');
	kill 'USR1', $forwarder;
	appears("$socket-silent") or die "the connection has not gone silent\n";
	sql("INSERT INTO jobs (payload) VALUES ('y')");
	ok(wait_for($LEFT, '02'), '.. and makes a new connection when the old one has gone silent');
	stop_worker($worker);
	kill 'KILL', $forwarder;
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
ok(wait_for("SELECT locked_until > '$lease' FROM jobs", 1), '.. its lease is extended');
is(connections($worker->{pid}), '2 0', '.. and it has inherited neither connection');
touch('go');
stop_worker($worker);

$worker = start_program('lease');
$server->stop('KILL');
touch('go');
ok(appears("$place/ended"), 'a program ends while the server is down');
$server->start;
ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. its row is settled when the server is back');
is(runs(), 1, '.. and it has run once');
stop_worker($worker);

# ------------------------------------------------------------------- leases

new_queue('lease', qw(--retry-after retry_after));
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("$EFFECT; DO SLEEP(30)", '--timeout', '500ms', '--retry-delay', '1h');
($code, $out, $err) = work();
like($err, qr/cancelled after its timeout of 500 ms/, 'a handler is cancelled after its timeout');
is(left(), '10', '.. without an effect');

# The thread that extends the lease must not wait for the handler, because it also cancels the handler.
sql("SET GLOBAL innodb_lock_wait_timeout = 100000; DELETE FROM jobs; DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('x')");
subscribe("UPDATE jobs SET payload = 'seen' WHERE id = :id; DO SLEEP(6000)", '--timeout', '2s', '--lease', '1s', '--retry-delay', '1h');
work();
like(sql('SELECT message FROM ruststream_failure'), qr/cancelled after its timeout/, '.. also one that has locked its own row');
sql('SET GLOBAL innodb_lock_wait_timeout = 50');

sql('DELETE FROM jobs; DELETE FROM effect');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("$EFFECT; DO SLEEP(3)", '--lease', '1s');
my @workers = map { start_worker() } 1 .. 2;
ok(wait_for($LEFT, '01'), 'a handler outlives its lease, which is extended');
is(sql('SELECT attempt FROM effect'), 1, '.. and no other worker took the row');
stop_worker($_) for @workers;

sql("DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('x')");
@workers = (start_worker());
ok(wait_for("SELECT COUNT(*) > 2 FROM information_schema.PROCESSLIST WHERE DB = 'app'", 1), 'a lease is extended by another connection');
ok(wait_for($LEFT, '01'), '.. until the handler ends');
# The worker has the two oldest connections.  The connection of the test's last query may still be listed, too.
my $other = sql("SELECT ID FROM information_schema.PROCESSLIST WHERE DB = 'app' ORDER BY ID LIMIT 1 OFFSET 1");
sql("KILL CONNECTION $other; INSERT INTO jobs (payload) VALUES ('x')");
ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'", 1), 'that connection is killed between two handlers');
push @workers, start_worker();
ok(wait_for($LEFT, '02'), '.. and is opened again');
is(sql('SELECT GROUP_CONCAT(attempt) FROM effect'), '1,1', '.. before the lease expires');
stop_worker($_) for @workers;

sql('DELETE FROM effect');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe("$EFFECT; DO GET_LOCK('gate', 600); DO RELEASE_LOCK('gate')", '--retry-delay', '100ms');
my $gate = $server->session;
$gate->do("DO GET_LOCK('gate', 0)");
$worker = start({}, 'work', $url, '--drain', '--trace');
ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'", 1), 'while a handler runs');
sql("UPDATE jobs SET locked_until = locked_until + INTERVAL 1 HOUR");
$gate->close;
($code, $out, $err) = finish($worker);
like($out, qr/SETTLE ack\nROLLBACK\nLEASE LOST\n/, '.. another worker takes its row, so the lease is lost');
is(left(), '10', '.. and so are its writes');
is(sql('SELECT locked_until > UTC_TIMESTAMP() + INTERVAL 1 HOUR FROM jobs'), 1, ".. and the other's lease is untouched");
is(sql('SELECT lease_lost FROM ruststream_counter'), 1, '.. and it is counted');

# A worker ends even if the server does not respond.
sql("DELETE FROM effect; DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('x')");
subscribe("DO SLEEP(600)");
$worker = start_worker(qw(--grace 100ms));
ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'", 1), 'while a handler runs');
kill 'STOP', $server->{pid};
for (1 .. 600)
{
	kill 'TERM', $worker->{pid};
	last if said($worker, qr/exiting before all workers have ended/, 0.1);
}
($code, $out, $err) = finish($worker);
kill 'CONT', $server->{pid};
is($code, 1, '.. the server hangs, but the worker still exits');
# KILL fails if the server has noticed in the meantime that the worker is gone.
eval { sql("KILL QUERY $_") } for split /\n/, sql("SELECT ID FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'");
is(sql('SELECT COUNT(*) FROM jobs'), 1, '.. and its row is left');

# The query for a handler's outcome gets an error instead of a row.  The sanitizer fails the worker if statements leak.
new_queue('row_lock');
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe('SET @ruststream_delay = 1e308', qw(--on-error discard));
($code, $out, $err) = work();
ok($code == 0 && $err =~ /out of range/, 'statements are closed after one has failed in the middle of its result') or diag($err);

# --------------------------------------------------------------- callbacks

for my $form (sort keys %FORM)
{
	new_queue($form);
	sql("INSERT INTO jobs (payload) VALUES ('deadlock'), ('error')");
	must('subscribe', $url, qw(s jobs --on-error discard));
	my ($deadlock, $error) = map { "SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = $_" } 1213, 1644;
	is(system(program('mysql_call'), $url, 's', $deadlock, 'INSERT INTO effect (id) VALUES (1)', $error), 0, "$form: a callback fails twice");
	is(sql('SELECT transient, acked, discarded FROM ruststream_counter'), '1 1 1', '.. a deadlock is tried again, and on_error applies only to the other error');
}

# ----------------------------------------------------------- FIFO and keys

my $TIMED = 'INSERT INTO effect (id, attempt, at) VALUES (:id, :attempt, SYSDATE(6)); DO SLEEP(0.01);'
  . ' UPDATE effect SET ended = SYSDATE(6) WHERE number = LAST_INSERT_ID()';
my $OVERLAP = 'SELECT COUNT(*) FROM effect AS a JOIN effect AS b ON a.number < b.number AND a.at < b.ended AND b.at < a.ended';

# Deliver with several processes until the queue is empty.
sub work_together
{
	my ($processes) = @_;
	my @all = map { start_worker() } 1 .. $processes;
	my $emptied = wait_for('SELECT COUNT(*) FROM jobs', 0);
	# SIGTERM would kill a process that is still starting.  A worker's id is host:pid:number.
	my $started = wait_for("SELECT COUNT(DISTINCT SUBSTRING_INDEX(id, ':', 2)) FROM ruststream_worker", $processes);
	my @wrong = grep { $_->[0] != 0 } map { [stop_worker($_)] } @all;
	diag("@$_") for @wrong;
	return $emptied && $started && !@wrong;
}

for my $form (qw(row_lock lease))
{
	new_queue($form, qw(--group group_name --retry-after retry_after --fifo));
	sql('INSERT INTO jobs (payload) SELECT seq FROM seq_1_to_40');
	subscribe($TIMED, '--workers', 2);
	ok(work_together(2), "$form, fifo: four workers in two processes");
	is(sql("$OVERLAP"), 0, '.. one row at a time');
	is(sql('SELECT GROUP_CONCAT(id ORDER BY at) = GROUP_CONCAT(id ORDER BY id), COUNT(*) FROM effect'), '1 40', '.. in order');

	sql("INSERT INTO jobs (payload) VALUES ('a'), ('b')");
	sql("UPDATE jobs SET retry_after = UTC_TIMESTAMP() + INTERVAL 1 HOUR WHERE payload = 'a'");
	work();
	is(sql('SELECT COUNT(*) FROM jobs'), 1, 'rows that come due earlier go before one that waits');
	$session->close;
	$session = $server->session;
	sql("DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
	$session->do('START TRANSACTION');
	$session->do("SELECT id FROM jobs WHERE payload = 'b' FOR UPDATE");
	sql('DELETE FROM ruststream_counter');
	work();
	is(sql('SELECT COUNT(*) FROM jobs'), 2, 'a claim skips the group if another session has locked one of its rows');
	cmp_ok(sql('SELECT SUM(transient) FROM ruststream_counter'), '>=', 7, '.. after many retries, because the lock may belong to another claim');
	sql('DELETE FROM ruststream_counter');
	my $waiting = start_worker();
	ok(wait_for('SELECT COALESCE(SUM(transient), 0) > 20 FROM ruststream_counter', 1), '.. a worker retries many times');
	is(sql('SELECT state FROM ruststream_status'), 'running', '.. without becoming broken');
	$session->do('COMMIT');
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. continues after the commit');
	unlike((stop_worker($waiting))[2], qr/being claimed/, '.. and prints no error');
	work();
	is(sql('SELECT COUNT(*) FROM jobs'), 0, '.. and no row remains');
}
new_queue('lease', qw(--group group_name --fifo));
sql("INSERT INTO jobs (payload, locked_until) VALUES ('a', NULL), ('b', UTC_TIMESTAMP() + INTERVAL 1 HOUR)");
subscribe($EFFECT);
work();
is(left(), '20', 'a claim skips the group if one of its rows has a live lease');

my $SAME_KEY = '(SELECT account FROM key_of WHERE id = a.id) = (SELECT account FROM key_of WHERE id = b.id)';
for my $form (sort keys %FORM)
{
	for my $level ('read uncommitted', 'read committed', 'repeatable read', 'serializable')
	{
		new_queue($form, qw(--partition-key account --retry-after retry_after --priority priority --isolation), $level);
		sql("INSERT INTO jobs (account, payload, priority) SELECT IF(seq % 6 = 0, NULL, CONCAT('a', seq % 6)), seq, seq % 2 FROM seq_1_to_60");
		subscribe("INSERT INTO other (id, n) SELECT 1000 + :id, COALESCE(MAX(n), 0) FROM other WHERE id = -1; $TIMED", '--workers', 2, '--retry-delay', '10ms');
		sql('CREATE TABLE key_of AS SELECT id, account, priority FROM jobs');
		ok(work_together(2), "$form, partition keys at $level: four workers in two processes");
		is(sql("$OVERLAP AND $SAME_KEY"), 0, '.. rows of one key one at a time');
		is(sql('SELECT COUNT(*) FROM effect AS a JOIN key_of AS k ON k.id = a.id JOIN effect AS b JOIN key_of AS l ON l.id = b.id AND l.account = k.account'
				  . ' WHERE (k.priority, k.id) < (l.priority, l.id) AND a.at > b.at'
				  # After ten consecutive deadlocks a row is delayed.  Meanwhile the next rows of its key are delivered.
				  . ' AND NOT EXISTS (SELECT 1 FROM ruststream_failure AS f WHERE f.id = a.id)'), 0, '.. in order');
		is(sql('SELECT COUNT(*), COUNT(DISTINCT id) FROM effect'), '60 60', '.. each of them once');
		cmp_ok(sql($OVERLAP), '>', 0, '.. and different keys in parallel');
	}
}

# A key is released while a claim reads candidates.  The claim has skipped the key's first row and finds a later one.
# Between them are so many rows of a busy key that the release happens in the meantime.
for my $form (sort keys %FORM)
{
	new_queue($form, qw(--partition-key account));
	sql("INSERT INTO jobs (account) VALUES ('a'); INSERT INTO jobs (account) SELECT 'busy' FROM seq_1_to_60000; INSERT INTO jobs (account) VALUES ('a')");
	subscribe($EFFECT);
	my ($holder, $other) = ($server->session, $server->session);
	$holder->do("SELECT GET_LOCK('app.app.jobs:key:a', 0)");
	$other->do("SELECT GET_LOCK('app.app.jobs:key:busy', 0)");
	$worker = start_worker();
	# As soon as the statement is visible, it has skipped the first row.
	ok(wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND INFO LIKE '%IS_FREE_LOCK%'", 1),
		"$form: while candidates are read");
	$holder->do("SELECT RELEASE_LOCK('app.app.jobs:key:a')");
	ok(wait_for('SELECT COUNT(*) FROM effect', 2), '.. their key is released');
	is(sql('SELECT id FROM effect ORDER BY number LIMIT 1'), 1, '.. and its first row goes first');
	stop_worker($worker);
	$_->close for $holder, $other;
}

# Keys of each type, with different collations, and keys that are too long for the name of a lock.
for my $case (
	['BIGINT UNSIGNED', '18446744073709551615', '7'],
	['VARCHAR(30) CHARACTER SET latin1', "'\xc3\xa4'", "'b\\'`'"],
	['VARCHAR(30) COLLATE utf8mb4_general_ci', "'x'", "'x '", "'X'", "'\xc3\xa9'", "'e'", "''"],
	['VARCHAR(200)', "REPEAT('\xc3\xa4', 100)", "REPEAT('\xc3\x84', 100)", "'short'"],
	["ENUM('one', '\xc3\xa4')", "'\xc3\xa4'", "'one'"],
	$server->is_mariadb ? ['UUID', "'00000000-0000-0000-0000-00000000000a'", "'00000000-0000-0000-0000-00000000000b'"] : ())
{
	my ($type, @keys) = @$case;
	for my $form (sort keys %FORM)
	{
		new_queue($form);
		sql("DROP TABLE jobs; CREATE TABLE jobs (id INT NOT NULL AUTO_INCREMENT PRIMARY KEY, line $type, payload TEXT, attempt INT, locked_until DATETIME)");
		must('describe', $url, 'jobs', qw(--id id --payload payload --attempt attempt --partition-key line --delete-finished --create-index), @{ $FORM{$form} });
		sql('INSERT INTO jobs (line) VALUES ' . join(', ', map { "($_), (NULL), ($_)" } @keys));
		sql('CREATE TABLE key_of AS SELECT id, line FROM jobs');
		subscribe($EFFECT, '--workers', 2);
		ok(work_together(1), "$form: keys of type $type");
		is(sql('SELECT COUNT(*), COUNT(DISTINCT id) FROM effect'), join(' ', (3 * @keys) x 2), '.. each row once');
		is(sql('SELECT COUNT(*) FROM effect AS a JOIN key_of AS k ON k.id = a.id JOIN effect AS b JOIN key_of AS l ON l.id = b.id AND CAST(l.line AS BINARY) = CAST(k.line AS BINARY)'
			  . ' WHERE a.id < b.id AND a.number > b.number'), 0, '.. in order');
	}
}

# If another session has locked the first row of a key, the key's later rows wait, but not those of other keys.
for my $form (qw(row_lock lease))
{
	new_queue($form, qw(--partition-key account));
	sql("INSERT INTO jobs (id, account) SELECT seq, 'a' FROM seq_1_to_40; INSERT INTO jobs (id, account) VALUES (41, 'b'), (42, NULL)");
	subscribe($EFFECT);
	my $other = $server->session;
	$other->do('START TRANSACTION');
	$other->do('SELECT id FROM jobs WHERE id IN (1, 42) FOR UPDATE');
	is((work())[0], 0, "$form: the first rows are locked elsewhere");
	is(sql('SELECT GROUP_CONCAT(id) FROM effect'), 41, '.. which blocks only the later rows of their keys');
	$other->do('COMMIT');
	work();
	is(sql('SELECT GROUP_CONCAT(id ORDER BY number) = CONCAT(41, ",", GROUP_CONCAT(IF(id = 41, NULL, id) ORDER BY id)), COUNT(*) FROM effect'), '1 42', '.. until they are released');
	$other->close;
}
# The same for an advisory key, in the advisory lock form.
new_queue('row_lock');
must('describe', $url, 'jobs', qw(--id id --payload payload --attempt attempt --partition-key account --lock-key {payload} --delete-finished --create-index));
sql("INSERT INTO jobs (id, account, payload) SELECT seq, 'a', IF(seq = 1, 'taken', seq) FROM seq_1_to_40; INSERT INTO jobs (id, account, payload) VALUES (41, 'b', 'x')");
subscribe($EFFECT);
$session->do("SELECT GET_LOCK('app.taken', 0)");
is((work())[0], 0, 'advisory_lock: the key of the first row is held elsewhere');
is(sql('SELECT GROUP_CONCAT(id) FROM effect'), 41, '.. which blocks only the later rows of its partition key');
$session->do("SELECT RELEASE_LOCK('app.taken')");
work();
is(sql('SELECT GROUP_CONCAT(id ORDER BY number) = CONCAT(41, ",", GROUP_CONCAT(IF(id = 41, NULL, id) ORDER BY id)), COUNT(*) FROM effect'), '1 41', '.. until it is free');

new_queue('row_lock', qw(--partition-key account));
sql("INSERT INTO jobs (account, payload) VALUES ('a', 'x'), (NULL, 'y')");
subscribe("$EFFECT; SELECT IF(:attempt = 1, RELEASE_ALL_LOCKS(), 0)", '--retry-delay', '10ms');
work();
is(sql('SELECT GROUP_CONCAT(CONCAT(id, attempt) ORDER BY id) FROM effect'), '12,22', 'a handler fails if it releases its partition key');
is(sql('SELECT COUNT(*) FROM ruststream_failure WHERE message LIKE "%released the lock of its partition key"'), 2, '.. and the reason is recorded');

# -------------------------------------------------------------- advisory keys

new_queue('advisory_lock', qw(--lock-key), '{payload}');
subscribe($EFFECT);
my $long = 'k' x 80;
sql("INSERT INTO jobs (payload) VALUES ('one'), ('two'), ('$long')");
$session->do("SELECT GET_LOCK('app.one', 0), GET_LOCK(SHA2('app.$long', 256), 0)");
work();
is(sql('SELECT id FROM jobs'), "1\n3", 'a claim skips keys that another session holds, including hashed long ones');
$session->do("SELECT RELEASE_ALL_LOCKS()");
work();
is(left(), '03', '.. until they are free');

# Keys with four-byte characters: a short one, and one that is too long for the name of a lock.
my $smile = "\xf0\x9f\x98\x80";
sql("DELETE FROM effect; ALTER TABLE jobs MODIFY payload LONGTEXT CHARACTER SET utf8mb4; INSERT INTO jobs (payload) VALUES ('caf\xc3\xa9'), ('$smile'), ('" . $smile x 64 . "')");
my $name = $server->is_mariadb ? "CONCAT(CONVERT('app.' USING utf8mb4), '$smile')" : "SHA2('app.$smile', 256)";
$session->do("SELECT GET_LOCK($name, 0)");
work();
is(left(), '12', 'keys may contain any characters');
is(sql("SELECT payload = '$smile' FROM jobs"), 1, '.. and their locks get names that the server accepts');
$session->do("SELECT RELEASE_ALL_LOCKS()");
work();
is(left(), '03', '.. each once');
# The key's name contains the database's name in lower case.  Upper case would change the key's hash.
my $shop = $url =~ s{/app\?}{/Shop?}r;
my $long_key = 'k' x 70;
sql('CREATE DATABASE Shop; CREATE TABLE Shop.jobs (id INT NOT NULL PRIMARY KEY); INSERT INTO Shop.jobs VALUES (1)', '');
must('install', $shop);
must('describe', $shop, 'jobs', qw(--id id --lock-key), "$long_key-{id}", qw(--delete-finished --create-index));
must('subscribe', $shop, 's', 'jobs', '--handler', 'DO 1');
is($session->do("SELECT GET_LOCK(SHA2('shop.$long_key-1', 256), 0)"), 1, 'a session locks a key with the database name in lower case');
must('work', $shop, '--drain');
is(sql('SELECT COUNT(*) FROM Shop.jobs'), 1, '.. which blocks the row');
$session->do('SELECT RELEASE_ALL_LOCKS()');
must('work', $shop, '--drain');
is(sql('SELECT COUNT(*) FROM Shop.jobs'), 0, '.. until the key is released');
sql('DROP DATABASE Shop');

new_queue('advisory_lock', qw(--lock-key), '{payload}');
sql("INSERT INTO jobs (payload) VALUES ('mine')");
subscribe("$EFFECT; DO RELEASE_LOCK('app.mine')", '--retry-delay', '1h');
$worker = start_worker();
wait_for('SELECT COUNT(*) FROM ruststream_failure', 1);
($code, $out, $err) = stop_worker($worker);
like($err, qr/the lock on key "mine" was lost/, 'a handler that releases its key loses its row');
is(left(), '10', '.. and its writes');

# A settlement counts the rows that it finds, even if it writes the values that they already have.
new_queue('advisory_lock', qw(--retry-after retry_after));
sql("CREATE TRIGGER later BEFORE UPDATE ON jobs FOR EACH ROW SET NEW.retry_after = IF(NEW.retry_after IS NULL, NULL, '2099-01-01')");
sql("INSERT INTO jobs (payload) VALUES ('a')");
subscribe("UPDATE jobs SET retry_after = '2098-01-01' WHERE id = :id; SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = 60", '--transactional', 'off');
work();
is(sql('SELECT attempt, retry_after FROM jobs'), '2 2099-01-01 00:00:00.000000', 'a settlement that finds its row, and need not change it');
is(sql('SELECT COUNT(*) FROM ruststream_failure'), 0, '.. does not fail');

# ------------------------------------------------------ a description that changes

# A worker still uses the old description when another one starts with the new one.  Their claim forms ignore each
# other's locks, so both deliver the row, and one of them must roll back its handler's writes.
for my $case ([qw(advisory_lock row_lock)], [qw(advisory_lock lease)], [qw(lease advisory_lock)], [qw(lease row_lock)])
{
	my ($before, $after) = @$case;
	my $waiting = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'";
	new_queue($before);
	subscribe("DO GET_LOCK('gate', 600); DO RELEASE_LOCK('gate'); $EFFECT", '--retry-delay', '1ms');
	$session->do("DO GET_LOCK('gate', 0)");
	sql("INSERT INTO jobs (payload) VALUES ('x')");
	my @both = start_worker();
	ok(wait_for($waiting, 1), "from $before to $after: a handler is running");
	must('describe', $url, 'jobs', qw(--id id --payload payload --attempt attempt --delete-finished), @{ $FORM{$after} });
	push @both, start_worker();
	ok(wait_for($waiting, 2), '.. and another one with the same row');
	$session->do("DO RELEASE_LOCK('gate')");
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. the row is finished');
	is((stop_worker($_))[0], 0, '.. the worker exits cleanly') for @both;
	is(sql('SELECT COUNT(*) FROM effect'), 1, '.. with one effect');
}

# ------------------------------------------------------------------ dead letters

# redrive returns dead letters like newly published rows, and keeps those of other subscriptions.
for my $case (['a table', [], 'jobs_dead', 'jobs_dead', 'queue'], ['a group', [qw(--group group_name)], 'lost', 'jobs', 'group'])
{
	my ($what, $roles, $dead, $table, $origin) = @$case;
	new_queue('row_lock');
	sql('ALTER TABLE jobs ADD headers JSON; CREATE TABLE jobs_dead LIKE jobs');
	must('describe', $url, 'jobs', qw(--id id --payload payload --headers headers --attempt attempt --retry-after retry_after --delete-finished --create-index), @$roles);
	subscribe(q{SET @ruststream_outcome = 'dead_letter'}, '--dead-letter', $dead);
	sql(q{INSERT INTO jobs (payload, headers, attempt) VALUES ('a', '{"key": "a"}', 3), ('b', NULL, 3)});
	work();
	sql(qq{INSERT INTO $table (id, group_name, headers) VALUES (9, 'lost', '{"ruststream-origin-$origin": "other"}')});
	is(must('redrive', $url, 's', 2), "1\n", "one dead letter of $what is moved back");
	work();
	is(must('redrive', $url, 's'), "2\n", "dead letters of $what are moved back");
	is(sql(q{SELECT GROUP_CONCAT(id, payload, attempt, group_name, JSON_LENGTH(headers) ORDER BY id) FROM jobs WHERE id < 9}), '1a1s1,2b1s0', '.. as new tasks');
	is(sql("SELECT COUNT(*) FROM $table WHERE id = 9"), 1, '.. and not those of others');
}

# ------------------------------------------------------------- odd ids, held rows

for my $case (
	['BIGINT UNSIGNED', '18446744073709551615', '9223372036854775808', '7'],
	['VARCHAR(30) CHARACTER SET latin1', "'\xc3\xa4'", "'b\\'`'", "'c'"],
	['VARBINARY(10)', "x'00ff'", "x'80'", "x'c3'"],
	# MySQL does not have this type.
	$server->is_mariadb ? ['UUID', "'00000000-0000-0000-0000-000000000001'", "'00000000-0000-0000-0000-000000000002'", "'00000000-0000-0000-0000-000000000003'"] : ())
{
	my ($type, @ids) = @$case;
	new_queue('row_lock');
	sql("CREATE TABLE odd (`i``d` $type NOT NULL PRIMARY KEY, word VARCHAR(10), tries INT)");
	must('describe', $url, 'odd', '--id', 'i`d', qw(--payload word --attempt tries --delete-finished --create-index));
	must('subscribe', $url, 'o', 'odd', '--retry-delay', '300ms', '--handler',
		"INSERT INTO effect (id) VALUES (1); SELECT IF(:payload = 'bad' AND :attempt < 3, (SELECT 1 UNION SELECT 2), 1)");
	sql("INSERT INTO odd VALUES ($ids[0], 'bad', NULL), ($ids[1], 'bad', NULL), ($ids[2], 'good', NULL)");
	($code, $out, $err) = work('--trace');
	is(sql('SELECT CONCAT((SELECT COUNT(*) FROM odd), (SELECT COUNT(*) FROM effect), (SELECT COUNT(*) FROM ruststream_failure))'), '034',
		"ids of type $type work, also for rows that are skipped after a failure") or diag($err);
}

$session->close;
$server->stop;

done_testing();
