# The client on MariaDB or MySQL: connections, tables, handlers, isolation levels and ids.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish program long_run said appears);
use File::Temp qw(tempdir);
use MysqlTest;
use Test::More;

my ($code, $out, $err);

# ------------------------------------------------------------ connections

for my $case (
	[ 'mysql://root@/?socket=' . $server->socket, 2, 'the URL names no database' ],
	[ "$url&speed=fast", 2, 'unknown parameter "speed"' ],
	[ "$url&tls=maybe", 2, 'parameter "tls": "maybe"' ],
	[ "$url&tls=on", 5, 'is not encrypted' ],
	[ 'mysql://root@/nowhere?socket=' . $server->socket, 5, "Unknown database 'nowhere'" ],
	[ 'mysql://root@/app?socket=/nonexistent', 5, "Can't connect" ],
	[ 'mysql://root:s3cret@/app?socket=' . $server->socket, 5, 'Access denied' ],
	[ 'mysql://root:s3cret@/app?socket=' . $server->socket, 5, 'hint: The password comes from the URL' ])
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
sql(    'CREATE TABLE files (id INT PRIMARY KEY) ENGINE = MyISAM; CREATE VIEW view AS SELECT id FROM jobs;'
	  . 'CREATE TABLE odd (id DOUBLE PRIMARY KEY, text_id VARCHAR(10), late VARCHAR(20), number DECIMAL(10), UNIQUE (text_id(5)), KEY (number))'
);
for my $case (
	[ 'nothing', [ '--id', 'id' ], 3, 'no table "nothing"' ],
	[ 'files', [ '--id', 'id' ], 4, 'engine MyISAM' ],
	[ 'view', [ '--id', 'id' ], 4, 'is a view' ],
	[ 'jobs', [ '--id', 'ID' ], 4, 'no column "ID"' ],
	[ 'jobs', [ '--id', 'attempt' ], 4, 'not a unique key' ],
	[ 'odd', [ '--id', 'id' ], 4, 'of type double cannot be' ],
	[ 'odd', [ '--id', 'text_id' ], 4, 'not a unique key' ],
	[ 'jobs', [ '--id', 'id', '--retry-after', 'payload' ], 4, 'of type longtext cannot be' ],
	[ 'jobs', [ '--id', 'id', '--lock-key', 'x-{retry_after}' ], 4, 'cannot be part of a lock key' ],
	[ 'jobs', [ '--id', 'id', '--mode', 'immediate' ], 4, 'only SQLite has transaction modes' ],
	[
		'jobs', [ '--id', 'id', '--group', 'group_name', '--fifo', '--isolation', 'serializable' ],
		4, 'cannot be served at serializable'
	])
{
	($code, $out, $err) = run('attach', $url, $case->[0], @{ $case->[1] });
	ok($code == $case->[2] && index($err, $case->[3]) >= 0, "refused: $case->[3]") or diag("$code: $err");
}

($code, $out, $err) = run('attach', $url, 'jobs',
	qw(--id id --group group_name --retry-after retry_after --priority priority --delete-finished));
my ($index) = $err =~ /(ALTER TABLE .*\))/;
is( $index =~ s/_[0-9a-f]{8} /_HASH /r,
	'ALTER TABLE `app`.`jobs` ADD INDEX ruststream_claim_jobs_HASH (`group_name`, `priority`, `retry_after`, `id`)',
	'a missing index is reported');
($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT);
ok($code == 4 && index($err, $index) >= 0, '.. and subscribe requires it');
sql('CREATE TABLE twice (id INT PRIMARY KEY, due DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)), until DATETIME, line INT)'
);
for my $more (
	[],
	[ '--retry-after', 'due' ],
	[ '--retry-after', 'due', '--partition-key', 'line', '--locked-until', 'until' ])
{
	($code, $out, $err) = run('attach', $url, 'twice', qw(--id id --delete-finished --create-index), @$more);
	is($code, 0, "attached and indexed: @$more") or diag($err);
	is((run('subscribe', $url, 'twice', 'twice', '--handler', 'SELECT 1'))[0], 0, '.. so that it can be subscribed to');
	run('unsubscribe', $url, 'twice');
}
sql('CREATE TABLE old (id INT PRIMARY KEY, kind VARCHAR(255) CHARACTER SET utf8mb4 NOT NULL) ROW_FORMAT = COMPACT');
like(
	(run('attach', $url, qw(old --id id --group kind --delete-finished --create-index)))[2],
	qr/^hint: .*ROW_FORMAT = DYNAMIC/m,
	'a row format that limits the index gets a hint');
sql('CREATE INDEX wrong_way ON jobs (group_name, priority DESC, retry_after, id); CREATE INDEX too_short ON jobs (group_name, priority)'
) if sql('SELECT VERSION() NOT LIKE "10.6%"');
is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 4, '.. unsuitable indexes do not count');
sql('CREATE INDEX ours ON jobs (group_name, priority, retry_after)');
is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 0, '.. the index need not include the primary key');
sql("INSERT INTO jobs (payload) VALUES ('x')");
work();
is(left(), '01', '.. and the subscription delivers');

# ------------------------------------------------------------------ handlers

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
	SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;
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
	[ 'CALL absent()', 'PROCEDURE app.absent does not exist' ],
	[ 'strange', 'CALL strange(:payload, @ruststream_outcome)' ],
	[ 'CALL strange(:id)', 'Incorrect number of arguments' ],
	[ 'DO 1; CALL strange', 'passes no arguments, but procedure "strange" takes 2' ],
	[ 'CALL answers(:payload, @a, 1, @c)', 'argument 3 for routine app.answers is not a variable' ],
	[ 'INSERT INTO nowhere VALUES (:id)', "doesn't exist" ],
	[ 'SELECT :who', 'unknown parameter ":who"' ],
	[ " ; -- nothing\n", 'the handler is empty' ],
	[ 'SELECT FROM', 'error in your SQL syntax' ])
{
	($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $case->[0]);
	ok($code == 4 && index($err, $case->[1]) >= 0, "refused: $case->[1]") or diag("$code: $err");
}
($code, $out, $err) = run('subscribe', $url, qw(s jobs --deliveries-per-commit 2 --handler), 'DO 1');
like($err, qr/hint.*batches.*row locks/, 'the refusal of shared commits names the alternative');

# Deliver one row with this handler.  Return the exit code and the messages.
sub deliver_one
{
	my ($handler, $payload) = @_;
	sql(    "DELETE FROM jobs; DELETE FROM effect; DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('"
		  . ($payload // 'x')
		  . "')");
	subscribe($handler);
	return work();
}

deliver_one('CALL nothing');
is(left(), '00', 'a procedure without parameters');
deliver_one('CALL app.talks(:payload, :id, :attempt, NULL)');
is(left(), '01', 'one that returns all kinds of result sets');
deliver_one(q{call `app` . `talks` (CONCAT(:payload, ',)'), :id, (:attempt), @headers)});
is(left(), '01', '.. its name quoted');
deliver_one('CALL fails_late()');
is(left(), '10', 'an error after the first result sets fails the handler');
like(sql('SELECT message FROM ruststream_failure'), qr/Subquery returns more than 1 row/, '.. and its message is kept');

for my $procedure (qw(commits begins))
{
	deliver_one("CALL $procedure(:id)");
	is(sql('SELECT COUNT(*) FROM jobs'), 1, "a procedure fails if it $procedure a transaction");
	like(
		sql('SELECT message FROM ruststream_failure'),
		qr/has ended its delivery's transaction/,
		'.. and the reason is recorded');
	must('resume', $url, 's');
}
deliver_one(
	"INSERT INTO effect (id) VALUES (:id); -- it's :not; one\nINSERT INTO effect (id, attempt) SELECT :id, LENGTH(';:x') /* ; */ FROM DUAL WHERE ':' = \":\" AND '\\';' <> `x`.`a;b` ;"
);
is(left(), '10', 'a handler is split into statements');
deliver_one(
	"INSERT INTO effect (id) VALUES (:id); -- it's :not; one\nINSERT INTO effect (id, attempt) SELECT :id, LENGTH(';:x') /* ; */ FROM DUAL WHERE ':' = \":\" AND '\\';' <> ';' # :no\n;"
);
is(left(), '02', '.. but not inside quotes or comments') or diag(sql('SELECT message FROM ruststream_failure'));

sql("DELETE FROM jobs; DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
subscribe('CALL spoils(:id)');
work();
is(left(), '02', 'a handler that changes the settings of its session does not affect the next delivery');

# A limit that is short enough to interrupt our statements can also interrupt the SET that lifts it.  So the handler
# sets a long one, and a trigger shows the limit under which the task is settled.
my $time_limit = $server->is_mariadb ? 'max_statement_time' : 'max_execution_time';
sql(    "DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('a'), ('b');"
	  . "CREATE TRIGGER note_limit AFTER DELETE ON jobs FOR EACH ROW INSERT INTO effect (attempt) VALUES (\@\@$time_limit)"
);
subscribe("$EFFECT; SET \@ruststream_outcome = 'discard', SESSION sql_select_limit = 0, SESSION $time_limit = 100000");
work();
is(sql('SELECT (SELECT COUNT(*) FROM jobs), COUNT(id) FROM effect') =~ s/\D//gr,
	'00', '.. and its outcome is read even after it sets sql_select_limit = 0');
is(sql('SELECT GROUP_CONCAT(attempt) FROM effect'), '0,0', ".. and its $time_limit does not apply to our statements");
sql('DROP TRIGGER note_limit');

my $ANSWERS = 'CALL answers(:payload, @ruststream_outcome, @ruststream_delay, @ruststream_reason)';
for my $case (
	[ 'ack', 0 ],
	[ 'discard', 0 ],
	[ 'retry_after', 1 ],
	[ 'dead_letter', 1 ],
	[ 'undecodable', 1 ],
	[ 'whatever', 1 ])
{
	($code, $out, $err) = deliver_one($ANSWERS, $case->[0]);
	is(sql('SELECT COUNT(*) FROM jobs'), $case->[1], "the answer $case->[0]");
}
like($err, qr/returned "whatever", which is not an outcome/, '.. an unknown outcome is reported');
deliver_one($ANSWERS, 'retry_after');
is( sql('SELECT retry_after > UTC_TIMESTAMP() + INTERVAL 3590 SECOND AND retry_after < UTC_TIMESTAMP() + INTERVAL 3610 SECOND FROM jobs'
	),
	1,
	'a delay in seconds');
is(sql('SELECT message FROM ruststream_failure'), 'because', 'and a reason');
deliver_one("SELECT 'retry_after', 'x' INTO \@ruststream_outcome, \@x; SET \@ruststream_delay = -1");
like(sql('SELECT message FROM ruststream_failure'), qr/invalid delay/, 'a negative delay is a failure');
deliver_one("SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = 'soon'");
like(sql('SELECT message FROM ruststream_failure'), qr/invalid delay/, '.. and so is a delay that is not a number');
deliver_one("SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = '3.6e3'");
is(sql('SELECT retry_after > UTC_TIMESTAMP() + INTERVAL 3590 SECOND FROM jobs'),
	1, '.. but a number as text is accepted');
sql("DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('first'), ('second')");
subscribe(
	"SET \@ruststream_outcome = IF(:payload = 'first', 'discard', \@ruststream_outcome); SELECT IF(:payload = 'first', (SELECT 1 UNION SELECT 2), 1)"
);
work();
is(sql('SELECT payload FROM jobs'), 'first', "the outcome of a failed handler does not carry over to the next row");

# Without transactional, the handler runs outside any transaction of the client.
new_queue('lease', qw(--retry-after retry_after));
sql("INSERT INTO jobs (payload) VALUES ('x')");
subscribe('START TRANSACTION; ' . $EFFECT, qw(--transactional off));
work();
is(left(), '10', 'a transaction that is left open is undone');
like(sql('SELECT message FROM ruststream_failure'), qr/left a transaction open/, '.. and recorded as a failure');
sql('UPDATE jobs SET retry_after = UTC_TIMESTAMP()');
subscribe("$EFFECT; SET \@ruststream_outcome = 'discard'", qw(--transactional off));
work();
is(left(), '01', 'otherwise its writes are kept whatever it answers');
sql("DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
subscribe("$EFFECT; SET TRANSACTION READ ONLY", '--transactional', 'off');
work();
is(left(), '02', 'SET TRANSACTION in a handler does not affect the settlement');

# The messages of outcomes and errors are stored whatever they contain, shortened and converted to UTF-8.
must('subscribe', $url, 's', 'jobs', qw(--retry-delay 1h --exec), q{printf 'retry_after \377why' >$RUSTSTREAM_OUTCOME});
sql("DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('x')");
work();
is(sql('SELECT COUNT(*), (SELECT message FROM ruststream_failure) FROM jobs'),
	'1 ?why', 'a reason that is not UTF-8 is repaired');
subscribe(
	"SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = 3600, \@ruststream_reason = REPEAT('é', 600)");
sql("DELETE FROM jobs; DELETE FROM ruststream_failure; INSERT INTO jobs (payload) VALUES ('x')");
work();
is(sql("SELECT COUNT(*), (SELECT message = REPEAT('é', 511) FROM ruststream_failure) FROM jobs"),
	'1 1', '.. and a reason that is cut inside a character');
sql('DELETE FROM jobs');

# A statement with an implicit commit would separate the handler's writes in the same way.
for my $form (long_run() ? sort keys %FORM : 'row_lock')
{
	new_queue($form, qw(--retry-after retry_after));
	for my $statement (
		'FLUSH STATUS', 'CHECK TABLE other',
		"XA START 'x'",
		'/* ; */ create table another (id INT)',
		'RENAME TABLE other TO another',
		'ROLLBACK',
		'TRUNCATE other',
		'SET autocommit = 1')
	{
		my ($code, undef, $err) = run('subscribe', $url, qw(s jobs --handler), "$EFFECT; $statement");

		like($code ? $err : 'accepted', qr/hint.*--transactional off/, "$form: subscribe refuses $statement");
		is($err =~ /--form lease/ ? 1 : 0, $form eq 'row_lock' ? 1 : 0, '.. and suggests leases only for row locks');
	}
	deliver_one("CREATE TEMPORARY TABLE IF NOT EXISTS mine (id INT); SAVEPOINT a; $EFFECT; ROLLBACK TO a; $EFFECT",
		'x');
	is(left(), '01', '.. but statements that do not commit are allowed')
	  or diag(sql('SELECT message FROM ruststream_failure'));
}

# ------------------------------------------------------- isolation and locks

new_queue('row_lock', qw(--retry-after retry_after --priority priority));
sql("INSERT INTO jobs (payload) VALUES ('a'), ('b'), ('c')");
subscribe("$EFFECT; DO SLEEP(IF(:payload = 'a', 30, 0))");
my $worker = start({}, 'work', $url, '--drain');
wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE '%SLEEP(IF%' AND STATE = 'User sleep'",
	1);
is( sql("SET innodb_lock_wait_timeout = 1; INSERT INTO jobs (payload) VALUES ('d'), ('e'); SELECT GROUP_CONCAT(payload) FROM jobs WHERE id > 1"
	),
	'b,c,d,e',
	'inserts do not wait for a running handler');
is(sql('SELECT payload FROM jobs ORDER BY id FOR UPDATE SKIP LOCKED'),
	"b\nc\nd\ne", 'and it has locked its row and no other');
kill 'KILL', $worker->{pid};
finish($worker);
ok(wait_for('SELECT COUNT(*) FROM (SELECT id FROM jobs FOR UPDATE SKIP LOCKED) AS x', 5),
	'killing the worker releases the row');
is(sql('SELECT COUNT(*) FROM effect'), 0, '.. without an effect');

my $checks_snapshot = $server->checks_snapshot;

# The conformance suite has the other levels.  InnoDB refreshes INNODB_TRX only if it was not read for 0.1 s.
for my $form (sort keys %FORM)
{
	new_queue($form, '--isolation', 'read_uncommitted');
	sql("INSERT INTO jobs (payload) VALUES ('a'), ('b')");
	subscribe(
		'UPDATE other SET n = n + 1 WHERE id = 1; DO SLEEP(0.11); INSERT INTO effect (id) SELECT :id FROM information_schema.INNODB_TRX'
		  . " WHERE trx_mysql_thread_id = CONNECTION_ID() AND trx_isolation_level = 'READ UNCOMMITTED'");
	work();
	is(left(), '02', "$form: each handler is at read uncommitted");
}

SKIP:
{
	skip 'the server has no innodb_snapshot_isolation', 5 unless $checks_snapshot;
	new_queue('lease', '--isolation', 'repeatable read');
	sql("SET GLOBAL innodb_snapshot_isolation = OFF; INSERT INTO jobs (payload) VALUES ('x')");
	is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 0, 'a lease at repeatable read');
	sql('SET GLOBAL innodb_snapshot_isolation = ON');
	($code, $out, $err) = work();
	ok($code != 0 && $err =~ /leases do not support transactions at repeatable read/,
		'.. is refused by workers if innodb_snapshot_isolation is on');
	is(left(), '10', '.. and its row stays');
	($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT);
	ok($code == 4 && $err =~ /innodb_snapshot_isolation/, '.. and by subscribe');
	is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT, qw(--transactional off)))[0],
		0, '.. unless the subscription is not transactional');
	sql("SET GLOBAL innodb_snapshot_isolation = $checks_snapshot");
}

# --------------------------------------------------------------- callbacks

for my $form (sort keys %FORM)
{
	new_queue($form);
	sql("INSERT INTO jobs (payload) VALUES ('deadlock'), ('error')");
	must('subscribe', $url, qw(s jobs --on-error discard));
	my ($deadlock, $error) = map { "SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = $_" } 1213, 1644;
	is(system(program('mysql_call'), $url, 's', $deadlock, 'INSERT INTO effect (id) VALUES (1)', $error),
		0, "$form: a callback fails twice");
	is(sql('SELECT transient, acked, discarded FROM ruststream_counter'),
		'1 1 1', '.. a deadlock is tried again, and on_error applies only to the other error');
}

new_queue('lease');
sql(<<'SQL');
INSERT INTO jobs (payload) VALUES ('x');
DELIMITER //
CREATE PROCEDURE half () BEGIN START TRANSACTION; INSERT INTO effect (id) VALUES (1); SIGNAL SQLSTATE '45000'; END//
SQL
must('subscribe', $url, qw(s jobs --on-error discard --transactional off));
system(program('mysql_call'), $url, 's', 'CALL half()');
is(left(), '00', "a callback's procedure that fails in its own transaction is undone");
sql(q{INSERT INTO jobs (payload) VALUES ('x')});
system(program('mysql_call'), $url, 's', 'HALF');
is(left(), '00', '.. also if the callback closes its prepared statement, and acks');

my $insert = 'INSERT INTO effect (id) VALUES (1)';
sql(q{INSERT INTO jobs (payload) VALUES ('x')});
system(program('mysql_call'), $url, 's', "SET wait_timeout = 1; BEGIN; $insert;WAIT", $insert);
is(left(), '01', 'a callback that loses its connection in its own transaction is called again');

sql(q{DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('x')});
system(program('mysql_call'), $url, 's', "BEGIN; $insert; SELECT 1;CANCEL; COMMIT", $insert);
isnt(left(), '02', '.. and cannot commit on a connection that the library has given up');

new_queue('lease');
sql(q{INSERT INTO jobs (payload) VALUES ('x')});
must('subscribe', $url, qw(s jobs));
is(system(program('mysql_call'), $url, 's', ('SELECT 1; DO 0') x 12, $insert),
	0, 'a callback that leaves a result unread does not block its worker');
like(
	sql('SELECT message FROM ruststream_failure'),
	qr/out of sync/,
	'.. and after many tries, its failure names the cause');

{
	local $ENV{LOCPATH} = tempdir(CLEANUP => 1);
	system(qw(localedef -i de_DE -f ISO-8859-1), "$ENV{LOCPATH}/de_DE") == 0 or die "localedef has failed\n";
	sql('CREATE TABLE price (id INT PRIMARY KEY, amount DOUBLE); INSERT INTO price VALUES (1, 2.5)');
	must('attach', $url, qw(price --id id --payload amount --delete-finished --create-index));
	must(
		'subscribe', $url,
		qw(p price --on-error discard --handler),
		'UPDATE other SET n = 10 * LEAST(:payload, 9) WHERE id = 1');
	local @ENV{qw(LC_ALL LC_NUMERIC)} = ('', 'de_DE');
	# The C library leaks its copy of LOCPATH.
	local $ENV{ASAN_OPTIONS} = ($ENV{ASAN_OPTIONS} // '') . ':detect_leaks=0';
	is(system(program('mysql_call'), $url, 'p'), 0, 'a program whose locale has a decimal comma runs a handler');
	is(sql('SELECT n FROM other WHERE id = 1'), 25, '.. which gets the right number');
}

# ------------------------------------------------------------- odd ids, held rows

for my $case (
	[ 'BIGINT UNSIGNED', '18446744073709551615', '9223372036854775808', '7' ],
	[ 'VARCHAR(30) CHARACTER SET latin1', "'\xc3\xa4'", "'b\\'`'", "'c'" ],
	[ 'VARBINARY(10)', "x'00ff'", "x'80'", "x'c3'" ],
	# MySQL does not have this type.
	$server->is_mariadb
	? [
		'UUID', "'00000000-0000-0000-0000-000000000001'",
		"'00000000-0000-0000-0000-000000000002'", "'00000000-0000-0000-0000-000000000003'"
	]
	: ())
{
	my ($type, @ids) = @$case;
	new_queue('row_lock');
	sql("CREATE TABLE odd (`i``d` $type NOT NULL PRIMARY KEY, word VARCHAR(10), tries INT)");
	must('attach', $url, 'odd', '--id', 'i`d', qw(--payload word --attempt tries --delete-finished --create-index));
	must('subscribe', $url, 'o', 'odd', '--retry-delay', '300ms', '--handler',
		"INSERT INTO effect (id) VALUES (1); SELECT IF(:payload = 'bad' AND :attempt < 3, (SELECT 1 UNION SELECT 2), 1)"
	);
	sql("INSERT INTO odd VALUES ($ids[0], 'bad', NULL), ($ids[1], 'bad', NULL), ($ids[2], 'good', NULL)");
	($code, $out, $err) = work('--trace');
	is( sql('SELECT CONCAT((SELECT COUNT(*) FROM odd), (SELECT COUNT(*) FROM effect), (SELECT COUNT(*) FROM ruststream_failure))'
		),
		'034',
		"ids of type $type work, also for rows that are skipped after a failure") or diag($err);
}

# -------------------------------------------------------------------- failover

# Only a new connection can reach the new primary.  Unlike clerk, root gets no error from a read-only server.
my $place = tempdir(CLEANUP => 1);
new_queue('lease');
must(
	'subscribe', $url,
	qw(s jobs --poll-interval 20ms --lease 1h --exec),
	"echo >>$place/runs; until [ -e $place/go -o ! -e $place ]; do sleep 0.02; done");
sql("INSERT INTO jobs (payload) VALUES ('a')");
$worker = start({}, 'work', "\@$file");
my $SESSIONS = "FROM information_schema.PROCESSLIST WHERE USER = 'clerk'";
appears("$place/runs");
my $first = sql("SELECT MIN(ID) $SESSIONS");
sql('SET GLOBAL read_only = 1');
mkdir "$place/go" or die;
ok( wait_for("SELECT COUNT(*) $SESSIONS AND ID = $first", 0),
	'a worker leaves a server that becomes read-only during a task');
sql('SET GLOBAL read_only = 0');
wait_for('SELECT COUNT(*) FROM jobs', 0);
is((-s "$place/runs") . sql('SELECT COUNT(*) FROM ruststream_failure'),
	'10', '.. and settles the task on the primary, without a second run or a failure');
$first = sql("SELECT MAX(ID) $SESSIONS");
sql("SET GLOBAL read_only = 1; INSERT INTO jobs (payload) VALUES ('b')");
ok(said($worker, qr/the server is read-only/), 'an idle worker reports a read-only server');
($code, $out, $err) = work();
is($code . left(), '510', '.. on which not even root delivers');
sql('SET GLOBAL read_only = 0');
wait_for('SELECT COUNT(*) FROM jobs', 0);
cmp_ok(sql("SELECT MAX(ID) $SESSIONS"), '>', $first, '.. and continues in a new connection');
stop_worker($worker);

done_testing();
