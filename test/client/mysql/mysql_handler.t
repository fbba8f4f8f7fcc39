# The client on MariaDB or MySQL: which errors are a task's own, writes that a rollback cannot undo, and refused handlers.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must eventually);
use MysqlTest;
use Test::More;

my $CALL = 'CALL pay(:id, :attempt)';
my $PAY = 'INSERT INTO effect (id, attempt) VALUES (task, try)';
my $ATTEMPTS = 'SELECT GROUP_CONCAT(attempt ORDER BY number) FROM effect';
my @DEAD = qw(--dead-letter dead --retry-delay 1ms);
my %LIKE_A_DEPLOYMENT = (
	'a missing inner procedure' => 'CALL missing()',
	'SIGNAL with the number 1305' => "SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO = 1305");
my $session = $server->session;

# Create a queue with one task, and the procedure "pay" with the given body.  A rollback does not take back a number of
# AUTO_INCREMENT, so effect.number counts the handler's starts.
sub prepare
{
	my ($form, $body) = @_;

	new_queue($form, qw(--group group_name --retry-after retry_after));
	sql("TRUNCATE effect; CREATE TABLE scrap (attempt INT) ENGINE = MyISAM; INSERT INTO jobs (payload) VALUES ('x');\n"
		  . "DELIMITER //\nDROP PROCEDURE IF EXISTS pay//\nCREATE PROCEDURE pay (task BIGINT, try INT) BEGIN $body; END//"
	);
	return;
}

# Run a worker until a query is true, and return whether that has happened.  A function may act meanwhile.
sub works_until
{
	my ($query, $meanwhile) = @_;
	my $worker = start_worker();
	my $has_happened = eval {
		$meanwhile->() if $meanwhile;
		eventually { sql($query) };
	};

	stop_worker($worker);
	return $has_happened;
}

sub task_dies { return works_until("SELECT COUNT(*) FROM jobs WHERE group_name = 'dead'", @_); }
sub paused { return sql('SELECT paused FROM ruststream_subscription'); }
sub marks { return sql('SELECT COUNT(*) FROM ruststream_mark'); }
sub messages { return sql('SELECT message FROM ruststream_failure'); }
sub global_count { return (split ' ', sql("SHOW GLOBAL STATUS LIKE '$_[0]'"))[1]; }

# ------------------------------------------------------- a task's own errors

for my $form (sort keys %FORM)
{
	for my $name (sort keys %LIKE_A_DEPLOYMENT)
	{
		my $error = $LIKE_A_DEPLOYMENT{$name};

		prepare($form, "$PAY; $error");
		subscribe($CALL, @DEAD, qw(--max-attempts 1));
		ok(task_dies(), "$form: $name is the task's own failure");
		like(messages(), qr/\A.*\(error 1305\).*\z/, '.. which is recorded once');
		cmp_ok(sql('INSERT INTO effect () VALUES (); SELECT LAST_INSERT_ID() - 1'), '<=', 20, '.. after few starts');

		next if $form eq 'row_lock';
		prepare($form, "$PAY; $error");
		subscribe($CALL, @DEAD, qw(--max-attempts 2 --transactional off));
		task_dies();
		is(sql($ATTEMPTS), '1,2', '.. and without a transaction, each start counts as an attempt');
	}

	prepare($form, 'INSERT INTO scrap VALUES (try); CALL missing()');
	subscribe($CALL, @DEAD, qw(--max-attempts 2));
	task_dies();
	is(sql('SELECT GROUP_CONCAT(attempt) FROM scrap'),
		'1,2', "$form: each start that writes to MyISAM counts as an attempt");
	like(messages(), qr/could not roll back/, '.. and the failure says that the write stays');

	next if $form eq 'row_lock';
	# The worker starts while the procedure of the second statement is missing.
	prepare($form, 'DO 0');
	subscribe("$EFFECT; $CALL", @DEAD, qw(--transactional off));
	sql('DROP PROCEDURE pay');
	my $is_done = works_until(
		'SELECT COUNT(*) = 0 FROM jobs',
		sub {
			my $is_shown = eval {
				eventually { sql('SELECT state FROM ruststream_status') eq 'broken' };
			};
			ok($is_shown, "$form: the view shows \"broken\" if the procedure is missing at the worker's start");
			sql('CREATE PROCEDURE pay (task BIGINT, try INT) DO 0');
		});
	ok($is_done, '.. a handler without a transaction continues when the procedure is back');
	is(sql('SELECT COUNT(*) - COUNT(DISTINCT attempt) FROM effect'),
		0, '.. and has repeated no write within an attempt');
}

# ------------------------------------------------------- handlers that commit

# Make the handler the victim of a deadlock.  InnoDB rolls back the transaction that has written less.
sub deadlock
{
	# InnoDB's list is cached, so it can still have the handler of the previous deadlock.
	wait_for(
		'SELECT COUNT(*) FROM information_schema.INNODB_TRX JOIN information_schema.PROCESSLIST'
		  . " ON ID = trx_mysql_thread_id WHERE trx_state = 'LOCK WAIT' AND INFO LIKE 'UPDATE other%'",
		1);
	$session->do('UPDATE other SET n = n + 1 WHERE id = 1');
	$session->do('ROLLBACK');
	return;
}

for my $form (sort keys %FORM)
{
	for my $case (
		[ 'COMMIT', 'COMMIT' ],
		[ 'TRUNCATE', 'TRUNCATE scrap' ],
		[ 'DROP TABLE', 'DROP TABLE scrap' ],
		[ 'START TRANSACTION', 'START TRANSACTION' ],
		[ 'COMMIT before an error', "COMMIT; SIGNAL SQLSTATE '45000'" ],
		[ 'TRUNCATE before a missing procedure', 'TRUNCATE scrap; CALL missing()' ],
		[ 'COMMIT before a timeout', 'COMMIT; DO SLEEP(600)', qw(--timeout 300ms) ],
		[
			'COMMIT before a deadlock',
			'COMMIT; START TRANSACTION READ WRITE;'
			  . ' UPDATE other SET n = 1 WHERE id = 1; UPDATE other SET n = 1 WHERE id = 2'
		])
	{
		my ($name, $rest, @options) = @$case;
		my $has_deadlock = $name =~ /deadlock/;

		prepare($form, "$PAY; $rest");
		subscribe($CALL, @DEAD, @options);
		$session->do('START TRANSACTION; UPDATE other SET n = n + 1 WHERE id > 1') if $has_deadlock;
		ok(task_dies($has_deadlock ? \&deadlock : ()), "$form: after $name, the task is dead");
		is(sql('SELECT COUNT(*) FROM effect'), 1, '.. and has paid once');
		is(paused() . marks(), '00', '.. and leaves neither a pause nor a mark');
	}

	prepare($form, "$PAY; COMMIT");
	subscribe($CALL, qw(--retry-delay 1ms));
	ok( works_until('SELECT COUNT(*) > 2 FROM ruststream_failure'),
		"$form: without a destination, each attempt after a COMMIT fails");
	is(left() . paused(), '110', '.. the task stays, and has paid once');
	like(messages(), qr/in an earlier start/, '.. and the failure says why');

	next if $form eq 'row_lock';
	prepare($form, "START TRANSACTION; $PAY; COMMIT; IF try = 1 THEN SIGNAL SQLSTATE '45000'; END IF");
	subscribe($CALL, @DEAD, qw(--transactional off));
	works_until('SELECT COUNT(*) = 0 FROM jobs');
	is(sql($ATTEMPTS), '1,2', "$form: a handler without a transaction may commit, and is retried");
}

prepare('row_lock', "START TRANSACTION; $PAY; COMMIT");
sql("INSERT INTO jobs (payload) SELECT 'x' FROM seq_1_to_40");
subscribe($CALL, @DEAD, qw(--workers 4));
like((work())[2], qr/--form lease.*--transactional off/, 'the hint for a commit with row locks names both options');
is(sql(q{SELECT COUNT(*) FROM jobs WHERE group_name = 'dead'}), 41, '.. and four workers make all tasks dead');
is(sql('SELECT COUNT(*) - COUNT(DISTINCT id) FROM effect') . marks(), '00', '.. and leave no repeated write or mark');

my $DUPLICATE = 'INSERT INTO other (id, n) VALUES (1, 0)';
my $IGNORED = "BEGIN DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; $DUPLICATE; $DUPLICATE; END";
my $SWITCH = 'SET autocommit = 1; SET autocommit = 0';
for my $case (
	[ row_lock => 'DROP TABLE', "$IGNORED; DROP TABLE scrap" ],
	[ row_lock => 'DROP EVENT', "$IGNORED; DROP EVENT IF EXISTS missing" ],
	[ row_lock => 'autocommit and a result', "$IGNORED; $SWITCH; SELECT 1" ],
	[ lease => 'autocommit', "$IGNORED; $SWITCH" ],
	[ lease => 'autocommit before an error', "$SWITCH; $DUPLICATE" ])
{
	my ($form, $name, $rest) = @$case;

	prepare($form, "$PAY; $rest");
	subscribe($CALL, $form eq 'row_lock' ? @DEAD : qw(--retry-delay 1h));
	work();
	sql(q{UPDATE jobs SET retry_after = '2020-01-01'});
	work();
	is(sql('SELECT COUNT(*) FROM effect'), 1, "$form: a failed statement does not hide a commit by $name");
}

# The worker reads the end of a handler's last statement in another way than that of an earlier one.
for my $handler ($CALL, "$CALL; DO 0")
{
	for my $case (
		[ 'ROLLBACK', 0 ],
		[ "ROLLBACK; $DUPLICATE", 0 ],
		[ "SET time_zone = '+00:00'; SELECT 1; ROLLBACK", 0 ],
		[ "$SWITCH; ROLLBACK; $DUPLICATE", 1 ])
	{
		my ($rest, $marks) = @$case;

		prepare('lease', "$PAY; $rest");
		subscribe($handler, qw(--retry-delay 1h));
		work();
		is(marks(), $marks, "only a commit leaves a mark: $rest");
	}
}

# After SET NAMES, the worker's USE of this name fails at first.
my $ACCENTED = "caf\xC3\xA9";
my $accented_url = $url =~ s{/app\?}{/caf%C3%A9?}r;
for my $handler ('SET NAMES latin1; CALL pay()', 'SET NAMES latin1; CALL pay(); DO 0')
{
	# The digits are the numbers of marks and of tasks that are left.
	for my $case ([ 'fail a task', $DUPLICATE, '00' ], [ 'hide a commit', "$DUPLICATE; $SWITCH; $DUPLICATE", '11' ])
	{
		my ($harm, $body, $expected) = @$case;

		sql(<<"SQL");
SET NAMES utf8mb4; CREATE DATABASE `$ACCENTED`; USE `$ACCENTED`;
CREATE TABLE other LIKE app.other; CREATE TABLE jobs LIKE app.jobs; INSERT INTO jobs (payload) VALUES ('x');
DELIMITER //
CREATE PROCEDURE pay () BEGIN $body; END//
SQL
		must('install', $accented_url);
		must(
			'attach', $accented_url,
			qw(jobs --id id --payload payload --attempt attempt --retry-after retry_after),
			qw(--delete-finished --create-index),
			@{ $FORM{lease} });
		must('subscribe', $accented_url, qw(s jobs --retry-delay 1h --handler), $handler);
		run('work', $accented_url, '--drain');
		is(sql(<<"SQL"), $expected, "SET NAMES does not $harm if the database's name is not ASCII");
SET NAMES utf8mb4; USE `$ACCENTED`;
SELECT CONCAT(COUNT(*), (SELECT COUNT(*) FROM jobs)) FROM ruststream_mark; DROP DATABASE `$ACCENTED`
SQL
	}
}

# An idle worker rolls back after each search.
prepare('row_lock', "$PAY; $IGNORED; $SWITCH");
sql('DELETE FROM jobs');
subscribe($CALL, @DEAD);
my $rollbacks = global_count('Com_rollback');
task_dies(
	sub {
		eventually { global_count('Com_rollback') > $rollbacks + 1 };
		sql("INSERT INTO jobs (payload) VALUES ('x')");
	});
is(sql('SELECT COUNT(*) FROM effect'), 1, "the worker's own ROLLBACK does not hide a commit");

my $DEADLOCK = 'UPDATE other SET n = 1 WHERE id = 1; UPDATE other SET n = 1 WHERE id = 2';
my $ROLLS_BACK = 'DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN ROLLBACK; RESIGNAL; END';
for my $case (
	[ 'ROLLBACK', 'ROLLBACK' ],
	[ 'a temporary table and ROLLBACK', "$ROLLS_BACK; CREATE TEMPORARY TABLE scratch (n INT); $DUPLICATE" ],
	[ 'SET autocommit = 0 and ROLLBACK', "$ROLLS_BACK; SET autocommit = 0; $DUPLICATE" ],
	[ 'an ignored deadlock', "DECLARE CONTINUE HANDLER FOR SQLEXCEPTION SET \@seen = 1; $DEADLOCK", \&deadlock ],
	[
		'a temporary table and an ignored deadlock',
		'DECLARE CONTINUE HANDLER FOR SQLEXCEPTION DO 0; CREATE TEMPORARY TABLE scratch (n INT);'
		  . " DROP TEMPORARY TABLE scratch; $DEADLOCK",
		\&deadlock
	])
{
	my ($name, $body, $deadlock) = @$case;

	prepare('row_lock', "$body; $PAY");
	subscribe($CALL, @DEAD);
	$session->do('START TRANSACTION; UPDATE other SET n = n + 1 WHERE id > 1') if $deadlock;
	ok(task_dies($deadlock), "after $name, the task is dead");
	is(paused() . sql('SELECT COUNT(*) FROM effect'), '00', '.. without a write, and the subscription continues');
}

prepare('row_lock', "INSERT INTO scrap VALUES (try); SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'declined'");
subscribe($CALL, @DEAD, qw(--max-attempts 1));
work();
like(messages(), qr/^(?=.*declined).*could not roll back/, 'a failure has both its error and the warning about MyISAM');

# ------------------------------------------------------- a procedure of another definer

sql('CREATE USER caller@localhost; GRANT ALL ON app.* TO caller@localhost');
prepare('row_lock', "DO GET_LOCK(CONCAT('task', task), 600); $PAY");
sql("INSERT INTO jobs (payload) VALUES ('y')");
subscribe($CALL, @DEAD, qw(--max-attempts 1 --timeout 100ms));
$session->do("DO GET_LOCK('task1', 0), GET_LOCK('task2', 0)");
my $caller = ClientTest::start({}, 'work', $server->url('caller'), '--drain');
for my $task (1, 2)
{
	my $newest = "SELECT MAX(ID) FROM information_schema.PROCESSLIST WHERE USER = 'caller'";
	my $await_kills = sub {
		my $kills = global_count('Com_kill');
		eventually { global_count('Com_kill') > $kills + 1 };
	};

	wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'", 1);
	$await_kills->();
	my $killer = sql($newest);
	$await_kills->();
	is(sql($newest), $killer, "task $task: a refused KILL QUERY is repeated on the same connection");
	$session->do("DO RELEASE_LOCK('task$task')");
	wait_for('SELECT COUNT(*) FROM ruststream_failure', $task);
}
my $log = (ClientTest::finish($caller))[2];
is(scalar(() = $log =~ /SQL SECURITY INVOKER/g), 1, '.. the worker names the remedy once');
like(messages(), qr/\A(.*timeout of 100 ms, and could not be interrupted\n?){2}\z/, '.. and claims no cancel');
is(sql('SELECT COUNT(*) FROM effect'), 0, '.. but undoes the writes');

sql("ALTER PROCEDURE pay SQL SECURITY INVOKER; DELETE FROM ruststream_failure; DELETE FROM jobs");
sql("INSERT INTO jobs (id, payload) VALUES (3, 'z')");
$session->do("DO GET_LOCK('task3', 0)");
must('work', $server->url('caller'), '--drain');
like(messages(), qr/cancelled after its timeout/, 'the remedy lets the worker interrupt the procedure');

# The worker keeps its connection, but cannot open another one for KILL QUERY.
sql('DELETE FROM ruststream_failure; DELETE FROM jobs');
$caller = ClientTest::start({}, 'work', $server->url('caller'));
wait_for('SELECT COUNT(*) FROM ruststream_worker', 1);
my $refusals = global_count('Aborted_connects');
sql("ALTER USER caller\@localhost ACCOUNT LOCK; INSERT INTO jobs (id, payload) VALUES (3, 'z')");
eventually { global_count('Aborted_connects') > $refusals + 5 };
$session->do("DO RELEASE_LOCK('task3')");
wait_for('SELECT COUNT(*) FROM ruststream_failure', 1);
kill 'TERM', $caller->{pid};
like((ClientTest::finish($caller))[2], qr/Check max_connections/, 'without a second connection, the worker says so');
like(messages(), qr/could not be interrupted/, '.. and claims no cancel');

# ------------------------------------------------------- the session of a task

for my $form (sort keys %FORM)
{
	prepare($form,
		'INSERT INTO effect (id, attempt) VALUES (IFNULL(@mark, 0) + LAST_INSERT_ID() + (@@div_precision_increment = 9), try);'
		  . ' SET @mark = 1, div_precision_increment = 9; CREATE TEMPORARY TABLE scratch (n INT);'
		  . ' IF LAST_INSERT_ID() = 1 THEN SET innodb_lock_wait_timeout = 0; UPDATE other SET n = 2 WHERE id = 1; END IF'
	);
	subscribe($CALL, @DEAD, qw(--max-attempts 1));
	$session->do('START TRANSACTION; UPDATE other SET n = 1 WHERE id = 1');
	works_until("SELECT COUNT(*) = 0 FROM jobs WHERE group_name = 's'");
	$session->do('ROLLBACK');
	is(sql('SELECT number, id, attempt FROM effect'),
		'2 0 1', "$form: a repeat after a transient failure has a clean session");

	# The server can send this payload, but the statement has it twice.
	prepare($form, 'DO 0');
	sql("INSERT INTO jobs (payload) VALUES (REPEAT('x', 600000)), ('y'); SET GLOBAL max_allowed_packet = 1048576");
	subscribe('INSERT INTO effect (id, attempt) VALUES (:id, LENGTH(:payload) + LENGTH(:payload))',
		@DEAD, qw(--max-attempts 1));
	works_until("SELECT COUNT(*) = 0 FROM jobs WHERE group_name = 's'");
	sql('SET GLOBAL max_allowed_packet = DEFAULT');
	is(sql('SELECT GROUP_CONCAT(id ORDER BY number) FROM effect'),
		'1,3', "$form: a statement that is too long fails only its task");
	like(
		sql('SELECT id, message FROM ruststream_failure'),
		qr/\A2 .*max_allowed_packet \(1048576 bytes\).*\z/,
		'.. and the failure names the limit');
}

new_queue('lease');
sql("CREATE TABLE run (zone TEXT, planned DATETIME); SET GLOBAL time_zone = '+09:00'");
must('subscribe', $url, qw(tick --schedule @yearly --handler), 'INSERT INTO run VALUES (@@time_zone, :payload)');
sql("UPDATE ruststream_schedule SET run_at = '2020-01-01', due = '2020-01-01'");
work();
is( sql("SELECT zone, DATE_FORMAT(planned, '%m-%d %H:%i') FROM run"),
	'+09:00 01-01 09:00',
	"a schedule's SQL sees the server's time zone, and gets its time in that zone");
sql('SET GLOBAL time_zone = DEFAULT');

# ------------------------------------------------------- text parameters

# In gbk, sjis and big5, a backslash can be the second byte of a character.  All three have the character U+4E2D.
my @PIECES = ("'", '"', '\\', "\0", '%', '%Y', "\xE4\xB8\xAD", "\xF0\x9F\x98\x81", '); -- ', '/*');
my @VALUES = (
	'',
	'%a' x 40000,
	map {
		my $first = $_;
		map { "$first$_" } '', "\\'", "', 1); -- "
	} @PIECES);
my @MODES =
  ('', qw(NO_BACKSLASH_ESCAPES ANSI TRADITIONAL), $server->is_mariadb ? qw(ORACLE MSSQL EMPTY_STRING_IS_NULL) : ());
my @SETTINGS = map {
	my $set = $_;
	map { "$set, sql_mode = 'NO_ENGINE_SUBSTITUTION,$_'" } @MODES
} qw(utf8mb4 gbk sjis big5);

# The server runs init_connect only for ordinary accounts.
sql('CREATE USER worker@localhost; GRANT ALL ON app.* TO worker@localhost');
for my $collation (qw(DEFAULT utf8mb4_unicode_ci))
{
	my @work = ('work', $server->url('worker'), '--drain');
	# The client's character set decides where a string ends.  NAMES would also convert a value in the connection's collation.
	my $change = $collation eq 'DEFAULT' ? 'NAMES' : 'character_set_client =';

	sql("SET GLOBAL init_connect = 'SET NAMES utf8mb4 COLLATE $collation'") if $collation ne 'DEFAULT';
	new_queue('row_lock', qw(--retry-after retry_after));
	sql(    'ALTER TABLE jobs MODIFY payload LONGTEXT CHARSET utf8mb4; INSERT INTO jobs (payload) VALUES '
		  . join(',', map { "(X'" . unpack('H*', $_) . "')" } @VALUES)
		  . '; CREATE TABLE sent SELECT id, payload FROM jobs; CREATE TABLE got (id INT, payload LONGTEXT CHARSET utf8mb4)'
	);
	subscribe(join(';', map { "SET $change $_; INSERT INTO got VALUES (:id, :payload)" } @SETTINGS),
		qw(--retry-delay 1h));
	must(@work);
	is( sql('SELECT COUNT(*) FROM sent JOIN got USING (id) WHERE HEX(sent.payload) = HEX(got.payload)'),
		@VALUES * @SETTINGS,
		"$collation: values arrive unchanged in each character set and SQL mode") or diag(messages());

	for my $column (qw(ascii_bin latin1_bin utf8mb4_bin))
	{
		sql(    "DROP TABLE got; CREATE TABLE got (code VARCHAR(9) COLLATE $column PRIMARY KEY, used INT);"
			  . "INSERT INTO got VALUES ('aB', 0), ('Ab', 0); INSERT INTO jobs (payload) VALUES ('aB')");
		# With sql_safe_updates, the server refuses an UPDATE that uses no index.
		subscribe("SET sql_safe_updates = 1; UPDATE got SET used = (:payload = 'AB') WHERE code = :payload");
		must(@work);
		is(sql('SELECT code FROM got WHERE used'), 'aB', ".. a parameter yields to $column, and uses the index");
	}
}
sql("INSERT INTO jobs (payload) VALUES ('\xE4\xB8\xAD')");
subscribe('SET NAMES latin1; DO :payload', qw(--retry-delay 1h));
like(
	(run('work', $server->url('worker'), '--drain'))[2],
	qr/error 1253.*SET NAMES/,
	'.. and another character set cannot garble it unseen');
sql("SET GLOBAL init_connect = ''");

new_queue('row_lock');
sql("INSERT INTO jobs (payload) VALUES ('x'); SET GLOBAL sql_mode = 'ONLY_FULL_GROUP_BY'");
run('subscribe', $url,
	qw(s jobs --handler),
	'INSERT INTO effect (id, attempt) SELECT n + :id, COUNT(*) FROM other GROUP BY n + :id');
work();
is(sql('SELECT id, attempt FROM effect'), '1 100', 'a handler can group by a parameter');
sql('SET GLOBAL sql_mode = DEFAULT');

# ------------------------------------------------------- refused handlers

my ($code, undef, $err) = run('subscribe', $url, qw(s jobs --handler pay));
isnt($code, 0, 'subscribe refuses the bare name of a procedure');
like($err, qr/hint.*CALL \w+\(/, '.. with a hint that shows CALL');

my @engines = ([ 'MySQL', $url, \&sql, 'DATETIME' ]);
if (must('--version') =~ /\bsqlite\b/)
{
	ClientTest::new_database();
	push @engines, [ 'SQLite', ClientTest::url(), \&ClientTest::sql, 'TEXT' ];
}
for (@engines)
{
	my ($engine, $place, $sql, $time) = @$_;
	my @batch = qw(--batch-size 2 --transactional off);
	my @lease = qw(--id id --locked-until locked_until --delete-finished);
	my $subscribe = sub {
		my ($queue, $parameter, @options) = @_;
		return run('subscribe', $place, $queue, $queue, '--handler',
			"INSERT INTO effect (id) VALUES (LENGTH($parameter))", @options);
	};

	$sql->( "CREATE TABLE bare (id INTEGER PRIMARY KEY, locked_until $time);"
		  . "CREATE TABLE rich (id INTEGER PRIMARY KEY, locked_until $time, attempt INTEGER, payload TEXT, headers TEXT)"
	);
	must('attach', $place, 'bare', @lease);
	must('attach', $place, 'rich', @lease, qw(--attempt attempt --payload payload --headers headers));
	for my $case ((map { [ bare => $_ ] } qw(:payload :headers)),
		map { [ rich => $_, @batch ] } qw(:id :attempt :headers))
	{
		my ($queue, $parameter) = @$case;

		($code, undef, $err) = $subscribe->(@$case);
		like($code ? $err : 'accepted',
			qr/$parameter/,
			"$engine: subscribe refuses $parameter " . ($queue eq 'bare' ? 'without its column' : 'in a batch'));
	}
	is(($subscribe->('bare', ':payload', @batch))[0], 0, '.. but a batch has :payload without a payload column');
	is(($subscribe->('bare', "':payload'"))[0], 0, '.. and a string is no parameter');

	my @handler = ('subscribe', $place, qw(bare bare --handler));
	my $start = 'CREATE TEMPORARY TABLE later (n INT); DELETE FROM later; SAVEPOINT a; ROLLBACK TO a';

	$start .= '; CREATE TRIGGER t AFTER INSERT ON later BEGIN SELECT 1; END' if $engine eq 'SQLite';
	for my $word (qw(BEGIN COMMIT ROLLBACK), $engine eq 'SQLite' ? qw(END VACUUM) : ())
	{
		($code, undef, $err) = run(@handler, "$start; $word");
		like($code ? $err : 'accepted', qr/$word.*--transactional off/s, "$engine: subscribe refuses $word");
		is((run(@handler, "$start; $word", qw(--transactional off)))[0], 0, '.. but only in a transaction');
	}
	next if $engine ne 'SQLite';
	for my $use ('UPDATE bare SET id = 0 WHERE 0', 'SELECT 1 FROM bare')
	{
		my @late = (@handler, "$use; PRAGMA wal_checkpoint(TRUNCATE)");

		like(join(' ', run(@late)), qr/^4 .*wal_checkpoint.*--transactional off/s,
			"a checkpoint after $use is refused");
		is((run(@late, qw(--transactional off)))[0], 0, '.. but only in a transaction');
	}
	is((run(@handler, 'SELECT 1; PRAGMA wal_checkpoint; SELECT 1 FROM bare'))[0], 0, 'an earlier one is accepted');
	like(
		join(' ', run(@handler, 'SELECT 1 FROM bare; PRAGMA main.wal_checkpoint')),
		qr/^4 .*wal_checkpoint/s,
		'a late checkpoint of main is refused');
	is((run(@handler, 'CREATE TEMP TABLE other (n); PRAGMA main.wal_checkpoint'))[0],
		0, '.. but not after the use of another database');
	must('attach', $place, 'bare', @lease, qw(--mode immediate));
	like(
		join(' ', run(@handler, 'PRAGMA wal_checkpoint')),
		qr/^4 .*wal_checkpoint/s,
		'the mode immediate allows no checkpoint');
}

# ------------------------------------------------------ the failed statement

my $REFUSED = q{INSERT INTO other (id) VALUES (IF(:payload = 'private', 1, :id + 100))};
for my $case (
	[ 'the only statement', $REFUSED, 1 ],
	[ 'a middle statement', "; DO ';\\';';; # a; b\n $REFUSED; DO 3", 2 ],
	[ 'the last statement', "$EFFECT; DO 2; $REFUSED;", 3 ])
{
	my ($name, $handler, $number) = @$case;
	my $detail = "statement $number of the handler: $REFUSED";

	for my $form (sort keys %FORM)
	{
		new_queue($form, qw(--group group_name));
		sql('ALTER TABLE jobs ADD headers JSON');
		must(
			'attach',
			$url,
			qw(jobs --id id --payload payload --attempt attempt --delete-finished --group group_name --headers headers),
			@{ $FORM{$form} });
		subscribe($handler, qw(--dead-letter dead --max-attempts 1));
		# The tasks before the last one let the worker begin to pipeline.
		sql(q{INSERT INTO jobs (payload) SELECT IF(seq = 9, 'private', 'x') FROM seq_1_to_9});
		like((work())[2], qr/Duplicate entry.* \(in \Q$detail\E\)$/m, "$form: the log names $name");
		is(sql('SELECT detail FROM ruststream_failure'), $detail, '.. and so does the failure');
		like(
			sql('SELECT headers FROM jobs'),
			qr/"ruststream-detail": ?"statement $number of the handler"/,
			'.. but the dead task has only its number');
	}
}

done_testing();
