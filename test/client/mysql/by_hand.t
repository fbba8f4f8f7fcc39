# On MariaDB or MySQL, a handler has the effects and the errors that its SQL has in a new session of the shell.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ByHand;
use ClientTest qw(must);
use MysqlTest qw($server $url %FORM sql);
use Session;
use Test::More;

sql('ALTER DATABASE app CHARACTER SET utf8mb4');
must('install', $url);
sql(<<'SQL');
CREATE TABLE result (number SERIAL, task DECIMAL(20), value TEXT, bytes BLOB, amount DECIMAL(30, 2), day DATE, tiny TINYINT,
	code VARCHAR(5));
CREATE TABLE account (id INT AUTO_INCREMENT PRIMARY KEY, name VARCHAR(50) UNIQUE, owner BIGINT UNSIGNED,
	balance INT NOT NULL DEFAULT 0 CHECK (balance >= 0));
CREATE TABLE entry (account INT, FOREIGN KEY (account) REFERENCES account (id));
CREATE DATABASE elsewhere;
CREATE TABLE elsewhere.secret (word TEXT);
INSERT INTO elsewhere.secret VALUES ('sesame');
CREATE USER worker@localhost;
GRANT ALL ON app.* TO worker@localhost;
CREATE ROLE clerk;
GRANT SELECT ON elsewhere.* TO clerk;
GRANT clerk TO worker@localhost;
DELIMITER //
CREATE PROCEDURE store (IN body TEXT, OUT outcome TEXT) INSERT INTO result (value, code) VALUES (body, outcome)//
CREATE PROCEDURE narrow (IN n TINYINT, OUT outcome TEXT) INSERT INTO result (tiny) VALUES (n)//
CREATE PROCEDURE credit (IN body JSON, OUT outcome TEXT)
	UPDATE account SET balance = balance + 1 WHERE id = JSON_VALUE(body, '$.account')//
CREATE PROCEDURE pay_once (IN body TEXT, OUT outcome TEXT)
BEGIN
	INSERT INTO account (name) VALUES (body) ON DUPLICATE KEY UPDATE name = name;
	IF ROW_COUNT() = 1 THEN INSERT INTO result (value) VALUES (body); END IF;
END//
CREATE PROCEDURE walk (IN body TEXT, OUT outcome TEXT)
BEGIN
	DECLARE found TEXT;
	DECLARE is_done BOOL DEFAULT FALSE;
	DECLARE names CURSOR FOR SELECT name FROM account ORDER BY id;
	DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_done = TRUE;
	OPEN names;
	each_name: LOOP
		FETCH names INTO found;
		IF is_done THEN LEAVE each_name; END IF;
		INSERT INTO result (value) VALUES (CONCAT(found, body));
	END LOOP;
END//
CREATE PROCEDURE choose (IN n INT, OUT outcome TEXT)
BEGIN
	WHILE n > 3 DO SET n = n - 3; END WHILE;
	REPEAT INSERT INTO result (task) VALUES (n); UNTIL TRUE END REPEAT;
	CASE n WHEN 1 THEN DO 0; WHEN 2 THEN SET outcome = 'ack'; END CASE;
END//
CREATE PROCEDURE catches (IN body TEXT, OUT outcome TEXT)
BEGIN
	DECLARE EXIT HANDLER FOR 1062
	BEGIN
		GET DIAGNOSTICS CONDITION 1 @number = MYSQL_ERRNO, @state = RETURNED_SQLSTATE;
		INSERT INTO result (task, code) VALUES (@number, @state);
	END;
	INSERT INTO account (name) VALUES (body);
END//
CREATE PROCEDURE signals (IN n INT, OUT outcome TEXT)
BEGIN
	DECLARE refused CONDITION FOR SQLSTATE '45000';
	DECLARE EXIT HANDLER FOR 1062 RESIGNAL SQLSTATE '45002' SET MYSQL_ERRNO = 30002;
	INSERT INTO result (task) VALUES (n);
	IF n = 1 THEN SIGNAL refused; END IF;
	IF n = 2 THEN INSERT INTO account (name) VALUES ('Ada'); END IF;
	IF n = 3 THEN SIGNAL SQLSTATE '01000'; END IF;
END//
CREATE PROCEDURE talks (IN n INT, OUT outcome TEXT)
BEGIN
	SELECT * FROM account;
	INSERT INTO result (task) VALUES (n);
	SELECT 1, 2;
	IF n = 2 THEN INSERT INTO entry VALUES (99); END IF;
END//
CREATE PROCEDURE scratches (IN n INT, OUT outcome TEXT)
BEGIN
	CREATE TEMPORARY TABLE scratch (n INT NOT NULL);
	INSERT INTO scratch VALUES (NULLIF(n, 2));
	INSERT INTO result (task) SELECT * FROM scratch;
	DROP TEMPORARY TABLE scratch;
END//
CREATE PROCEDURE prepares (IN n INT, OUT outcome TEXT)
BEGIN
	IF n = 1 THEN PREPARE s FROM 'INSERT INTO result (task) VALUES (1)'; END IF;
	EXECUTE s;
END//
CREATE PROCEDURE saves (IN n INT, OUT outcome TEXT) IF n = 1 THEN SAVEPOINT a; ELSE ROLLBACK TO a; END IF//
CREATE PROCEDURE doubles (INOUT n INT) SET n = IFNULL(n, 1) * 2//
CREATE FUNCTION shout (body TEXT) RETURNS TEXT DETERMINISTIC RETURN CONCAT(UPPER(body), '!')//
CREATE TRIGGER booked AFTER INSERT ON entry FOR EACH ROW INSERT INTO result (task, value) VALUES (NEW.account, @actor)//
SQL

# The first contents, with owners that a DOUBLE cannot tell apart.
my $ACCOUNTS = q{INSERT INTO account VALUES (1, 'Ada', 1234567890123456789, 10), (2, 'Bob', 1234567890123456790, 0),
	(3, 'Eve', 18446744073709551614, 5), (4, 'Zoe', 18446744073709551615, 5)};
my @FORMS = sort keys %FORM;
my ($shell, $has_escapes, $count);

sub made_tables { return sql("SHOW FULL TABLES LIKE 'made%'") =~ /^(\S+) (?:BASE )?(TABLE|VIEW)$/mg; }

# A case may have the options id_type and payload_type.
sub literal
{
	my ($case, $column, $value) = @_;
	my $type = $case->{"${column}_type"} // ($column eq 'id' ? 'BIGINT' : 'TEXT');

	return 'NULL' if !defined $value;
	return $value if $type =~ /INT|DECIMAL|DOUBLE/;
	return "X'" . unpack('H*', $value) . "'" if $type =~ /BLOB|BINARY/;
	$value =~ s/\\/\\\\/g if $has_escapes;
	return "'" . $value =~ s/'/''/gr . "'";
}

my %engine = (
	literal => \&literal,
	new_queue => sub {
		my ($case) = @_;
		my $form = $case->{off} ? 'lease' : $FORMS[ $count++ % @FORMS ];
		my ($id, $payload) = ($case->{id_type} // 'BIGINT', $case->{payload_type} // 'TEXT');
		my $rows = join ', ', map {
				'('
			  . literal($case, id => $case->{ids}[$_]) . ', '
			  . literal($case, payload => $case->{payloads}[$_]) . ')'
		} 0 .. $#{ $case->{ids} };

		note "the form is $form";
		sql(    join(';', map { "DELETE FROM ruststream_$_" } qw(failure subscription queue))
			  . "; DROP TABLE IF EXISTS jobs; CREATE TABLE jobs (id $id PRIMARY KEY, payload $payload, attempt INT, locked_until DATETIME,"
			  . " done DATETIME(6), outcome VARCHAR(20));"
			  . "INSERT INTO jobs (id, payload) VALUES $rows");
		must('attach', $url,
			qw(jobs --id id --payload payload --attempt attempt --processed-at done --outcome outcome --create-index),
			'--guard', @{ $FORM{$form} });
	},
	reset => sub {
		my %made = made_tables();
		sql(join ';',
			'SET foreign_key_checks = 0',
			(map { "DROP $made{$_} $_" } keys %made),
			(map { "TRUNCATE $_" } qw(result account entry)), $ACCOUNTS);
	},
	# The shell exits at the first error, which rolls back.  It begins with a query, because a new session of MariaDB can
	# have the FOUND_ROWS() of an old one.
	type => sub {
		my ($case, $text) = @_;
		my ($output, $well) =
		  $shell->try(join "\n", 'connect app', 'SELECT 1;',
			$case->{off} ? "$text;" : ('START TRANSACTION;', "$text;", 'COMMIT;'),
			'connect app');
		return $well ? () : $output =~ /^ERROR (\d+) \((\w+)\)/m ? "$1 $2" : die "the shell has exited: $output";
	},
	# A message does not have the default number of SIGNAL.
	failures => sub {
		my $left = sql('SELECT GROUP_CONCAT(id) FROM jobs WHERE done IS NULL');
		return ($left eq 'NULL' ? () : (unfinished => $left)),
		  map { /^(\S+) (\S+) (?:.*\(error (\d+)\))?/; ($1 => ($3 // 1644) . " $2") }
		  split /\n/, sql('SELECT id, `sqlstate`, message FROM ruststream_failure');
	},
	tables => sub {
		my %made = made_tables();
		return sql(
			join ';',
			(map { "SELECT '$_', $_.* FROM $_ ORDER BY 2" } qw(result account entry), sort keys %made),
			map { "SHOW CREATE TABLE $_" } grep { $made{$_} eq 'TABLE' } sort keys %made);
	});

# Compare cases for an account, on a server with the given global settings.
sub on_server
{
	my ($user, $settings, @cases) = @_;
	my $title = join(', ', map { "$_ = $settings->{$_}" } sort keys %$settings) || 'default settings';

	sql("SET GLOBAL $_ = '" . $settings->{$_} =~ s/'/''/gr . "'") for keys %$settings;
	$has_escapes = ($settings->{sql_mode} // '') !~ /NO_BACKSLASH_ESCAPES/;
	$shell = Session->new($server->client(qw(--unbuffered --comments -u), $user));
	subtest "$user with $title" => sub { compare({ %engine, url => $server->url($user) }, @cases) };
	$shell->close;
	sql("SET GLOBAL $_ = DEFAULT") for keys %$settings;
	return;
}

# Return a statement that records the values of some expressions for the task.
sub record
{
	my $values = join ', ', map { "IFNULL($_, 'null')" } @_;
	return "INSERT INTO result (task, value) VALUES (:id, CONCAT_WS(' ', $values))";
}

my $STORE = 'INSERT INTO result (task, value) VALUES (:id, :payload)';
my @NAMES = (payloads => [qw(Ada Kim Kim ada Lee)]);
my @NUMBERS = (payloads => [ 1 .. 4 ], payload_type => 'INT');
my @UNSIGNED =
  (ids => [qw(1234567890123456789 18446744073709551614)], payloads => [qw(a b)], id_type => 'BIGINT UNSIGNED');
my @JSON = (
	payload_type => 'JSON',
	payloads => [
		'{"owner": 1234567890123456789, "account": 1}',
		qq({"name": "O'B \\"\\\\ \xF0\x9F\x90\x98", "account": 2}),
		'{"name": null}'
	]);
my @BYTES = (payload_type => 'BLOB', payloads => [ "\0\xFF'\\\x80", '', "\xBF\x27 ", '12' ]);
my $SESSION = record(map { "\@\@$_" } qw(sql_mode time_zone collation_connection character_set_client lc_time_names));
my @TOO_MUCH = (
	[ 'a number out of range', 'INSERT INTO result (tiny) VALUES (:id * 50)' ],
	[ 'a text that is too long', 'INSERT INTO result (code) VALUES (:payload)', payloads => [qw(short toolong tiny)] ],
	[
		'invalid dates',
		'INSERT INTO result (day) VALUES (:payload)',
		payloads => [qw(0000-00-00 2027-02-30 2027-02-03)]
	],
	[ 'a division by zero', 'INSERT INTO result (amount) SELECT 100 / balance FROM account WHERE id = :id' ]);

on_server(
	'root', {},

	# Values
	[ 'texts', $STORE ],
	[
		'NULL and empty texts',
		record(':payload IS NULL', 'LENGTH(:payload)', ':attempt'),
		payloads => [ undef, '', ' ', 'NULL' ]
	],
	[
		'a text is no number and no bytes',
		record(':payload + 1', 'CHAR_LENGTH(:payload)', 'CHARSET(:payload)'),
		payloads => [qw(12 1e2)]
	],
	[
		'the collation of a text',
		record('COLLATION(:payload)', 'COERCIBILITY(:payload)', ":payload = 'ADA'", ":payload LIKE 'k%'"), @NAMES
	],
	[ 'bytes', 'INSERT INTO result (bytes, value) VALUES (:payload, CHAR_LENGTH(:payload))', @BYTES ],
	[ 'unsigned ids in a comparison', 'UPDATE account SET balance = 77 WHERE owner = :id', @UNSIGNED ],
	[ 'unsigned ids in a sum', record(':id - 1', ':id % 10'), @UNSIGNED ],
	[ 'negative ids', record('1-:id', ':id DIV 2'), ids => [qw(-9223372036854775806 -1 0)], payloads => [qw(a b c)] ],
	[ 'two minus signs are no comment', 'UPDATE account SET balance = balance--:id WHERE id = 2' ],
	[
		'ids that are texts', 'INSERT INTO result (value) VALUES (:id)',
		ids => [ "a'b", 'c\d' ],
		payloads => [qw(a b)],
		id_type => 'VARCHAR(20)'
	],
	[
		'DECIMAL', 'INSERT INTO result (amount, value) VALUES (:payload + 0.01, :payload)',
		payload_type => 'DECIMAL(30, 2)',
		payloads => [qw(12345678901234567890.12 -0.10)]
	],
	[
		'DOUBLE', record(':payload', ':payload / 3'),
		payload_type => 'DOUBLE',
		payloads => [qw(0.1e0 1e300 2e0 0.30000000000000004e0)]
	],
	[
		'DATETIME', record(':payload + INTERVAL 1 DAY'),
		payload_type => 'DATETIME(6)',
		payloads => [ '2027-02-28 23:59:59.000001', undef ]
	],
	[
		'a large number from JSON',
		q{UPDATE account SET balance = 77 WHERE owner = JSON_UNQUOTE(JSON_EXTRACT(:payload, '$.owner'))}, @JSON
	],
	[ 'a text from JSON', record(q{JSON_UNQUOTE(JSON_EXTRACT(:payload, '$.name'))}, 'JSON_LENGTH(:payload)'), @JSON ],

	# Data manipulation
	[ 'INSERT with a duplicate', "$STORE; INSERT INTO account (name) VALUES (:payload)", @NAMES, fails => 1 ],
	[
		'INSERT IGNORE',
		'INSERT IGNORE INTO account (name) VALUES (:payload); ' . record('LAST_INSERT_ID()', 'ROW_COUNT()'), @NAMES
	],
	[
		'ON DUPLICATE KEY UPDATE',
		'INSERT INTO account (name) VALUES (:payload) ON DUPLICATE KEY UPDATE balance = 10; ' . record('ROW_COUNT()'),
		@NAMES
	],
	[ 'REPLACE', 'REPLACE INTO account (name, balance) VALUES (:payload, :id); ' . record('ROW_COUNT()'), @NAMES ],
	[
		'UPDATE that changes only some rows', 'UPDATE account SET balance = 5 WHERE id >= :id; ' . record('ROW_COUNT()')
	],
	[ 'UPDATE of a join', 'UPDATE account a JOIN account b ON b.id = a.id + 1 SET a.balance = b.id WHERE a.id = :id' ],
	[
		'DELETE with LIMIT', 'DELETE FROM account ORDER BY id DESC LIMIT :payload; ' . record('ROW_COUNT()'),
		payloads => [ 1, 0, 2 ],
		payload_type => 'INT'
	],
	[ 'CHECK', 'UPDATE account SET balance = balance - 6 WHERE id = :id', fails => 1 ],
	[ 'a foreign key', 'INSERT INTO entry VALUES (:id * 2)', fails => 1 ],
	[
		'SELECT INTO without a row',
		'SELECT name INTO @name FROM account WHERE id = :id AND balance > 0; ' . record('@name')
	],
	[
		'SELECT INTO with too many rows',
		'SELECT name INTO @name FROM account WHERE id >= :id; ' . record('@name'),
		fails => 1
	],
	[
		'SELECT that fails after some rows',
		"$STORE; SELECT (SELECT 1 FROM account b WHERE b.id <= a.id) FROM account a WHERE a.id <= :id ORDER BY a.id",
		fails => 1
	],
	[
		'WITH, UNION and a window',
		'INSERT INTO result (task, value) WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < :id)'
		  . ' SELECT SUM(i) OVER (ORDER BY i), :payload FROM n ORDER BY i'
	],
	[
		'FOUND_ROWS',
		record('FOUND_ROWS() = 16')
		  . '; SELECT SQL_CALC_FOUND_ROWS 1 FROM account a, account b LIMIT 1; '
		  . record('FOUND_ROWS()')
		  . '; SELECT 1 FROM account a, account b'
	],
	[ 'HANDLER', "HANDLER account OPEN; HANDLER account READ FIRST; $STORE" ],
	[
		'a trigger that reads a variable',
		'INSERT INTO entry VALUES (:id); SET @actor = :payload; INSERT INTO entry VALUES (:id)'
	],
	(map { [ @$_, fails => 1 ] } @TOO_MUCH),

	# Data definition
	[
		'CREATE TABLE', 'CREATE TABLE made (id INT PRIMARY KEY, word TEXT); INSERT INTO made VALUES (:id, :payload)',
		off => 1,
		fails => 1
	],
	[
		'CREATE TABLE AS SELECT',
		'DROP TABLE IF EXISTS made; CREATE TABLE made AS SELECT :id AS id, :payload AS word',
		off => 1
	],
	[
		'ALTER TABLE',
		'CREATE TABLE IF NOT EXISTS made (id INT); ALTER TABLE made ADD word VARCHAR(50) DEFAULT :payload;'
		  . ' INSERT INTO made (id) VALUES (:id); INSERT INTO result (task, value) SELECT * FROM made ORDER BY id; ALTER TABLE made DROP word',
		off => 1
	],
	[
		'CREATE INDEX, RENAME and TRUNCATE',
		'CREATE TABLE IF NOT EXISTS made (id INT); CREATE INDEX by_id ON made (id); INSERT INTO made VALUES (:id);'
		  . ' TRUNCATE result; RENAME TABLE made TO made_old',
		off => 1,
		fails => 1
	],
	[
		'CREATE VIEW',
		'DO 0; CREATE OR REPLACE VIEW made AS SELECT :id AS id, :payload AS word; INSERT INTO result (task, value) SELECT * FROM made',
		off => 1
	],
	[
		'CREATE PROCEDURE',
		'DROP PROCEDURE IF EXISTS made; CREATE PROCEDURE made () SET @word = :payload; CALL made(); '
		  . record(
			'@word',
			q{(SELECT CONVERT(SQL_MODE USING utf8mb4) FROM information_schema.ROUTINES WHERE ROUTINE_SCHEMA = 'app' AND ROUTINE_NAME = 'made')}
		  ),
		off => 1
	],
	[
		'a temporary table',
		'CREATE TEMPORARY TABLE scratch (word TEXT); INSERT INTO scratch VALUES (:payload); INSERT INTO result (value) SELECT * FROM scratch'
	],
	[ 'a temporary table that hides a table', "$STORE; CREATE TEMPORARY TABLE result (task INT, value TEXT)" ],

	# Transactions and locks
	[ 'savepoints', "$STORE; SAVEPOINT a; DELETE FROM account; ROLLBACK TO SAVEPOINT a; RELEASE SAVEPOINT a; $STORE" ],
	[ "an earlier task's savepoint", "$STORE; CALL saves(:id, \@ruststream_outcome)", fails => 1 ],
	[ 'COMMIT and ROLLBACK', "START TRANSACTION; $STORE; COMMIT; BEGIN; DELETE FROM account; ROLLBACK", off => 1 ],
	[
		'an error in an own transaction',
		"$STORE; START TRANSACTION; $STORE; INSERT INTO account (name) VALUES (:payload); COMMIT", @NAMES,
		off => 1,
		fails => 1
	],
	[ 'XA', "XA START 'x'; $STORE; XA END 'x'; XA COMMIT 'x' ONE PHASE", off => 1 ],
	[ 'SET TRANSACTION', "$STORE; SET SESSION TRANSACTION READ ONLY", off => 1 ],
	[ 'LOCK TABLES', "LOCK TABLES result WRITE; $STORE; UNLOCK TABLES", off => 1 ],
	[
		'LOCK TABLES without UNLOCK',
		"UPDATE account SET balance = balance + 1; LOCK TABLES result WRITE; $STORE",
		off => 1
	],
	[ 'a named lock', record("IS_USED_LOCK('mine') <=> CONNECTION_ID()") . "; DO GET_LOCK('mine', 600)" ],

	# Prepared statements
	[
		'PREPARE',
		q{PREPARE s FROM 'INSERT INTO result (value) VALUES (?)'; SET @v = :payload; EXECUTE s USING @v; DEALLOCATE PREPARE s}
	],
	[ "an earlier task's PREPARE", 'CALL prepares(:payload, @ruststream_outcome)', @NUMBERS, fails => 1 ],

	# Compound statements
	[ 'a procedure', 'CALL store(:payload, @ruststream_outcome)' ],
	[
		"a procedure's types", 'CALL narrow(:payload, @ruststream_outcome)',
		payloads => [ 1, 300, 'x', undef ],
		fails => 1
	],
	[ 'a procedure that uses a column "id"', 'CALL credit(:payload, @ruststream_outcome)', @JSON ],
	[ 'ROW_COUNT in a procedure', 'CALL pay_once(:payload, @ruststream_outcome)', @NAMES ],
	[ 'a cursor', 'CALL walk(:payload, @ruststream_outcome)' ],
	[ 'loops and CASE', 'CALL choose(:payload, @ruststream_outcome)', @NUMBERS, fails => 1 ],
	[ 'a condition handler', 'CALL catches(:payload, @ruststream_outcome)', @NAMES ],
	[ 'SIGNAL and RESIGNAL', 'CALL signals(:payload, @ruststream_outcome)', @NUMBERS, fails => 1 ],
	[ 'an error after result sets', 'CALL talks(:payload, @ruststream_outcome)', @NUMBERS, fails => 1 ],
	[ 'a temporary table after an error', 'CALL scratches(:payload, @ruststream_outcome)', @NUMBERS, fails => 1 ],
	[ 'INOUT', 'CALL doubles(@n); CALL doubles(@n); ' . record('@n') ],
	[ 'a function', record('shout(:payload)') ],
	[
		'GET DIAGNOSTICS',
		q{DO CAST(:payload AS SIGNED); GET DIAGNOSTICS @n = NUMBER; } . record('@n'),
		payloads => [qw(1 x 2)]
	],

	# Administration and utilities
	[ 'the settings', "$SESSION; SET sql_mode = 'ANSI', time_zone = '-07:00', lc_time_names = 'de_DE'; $SESSION" ],
	[ 'SET NAMES', "$STORE; $SESSION; SET NAMES latin1" ],
	[
		'SET of limits',
		'INSERT INTO result (value) SELECT GROUP_CONCAT(name ORDER BY id) FROM account;'
		  . ' SET group_concat_max_len = 4, sql_select_limit = 0, sql_safe_updates = 1, max_join_size = 1'
	],
	[ 'SET foreign_key_checks', 'INSERT INTO entry VALUES (:id * 2); SET foreign_key_checks = 0', fails => 1 ],
	[
		'SET of the clock and of counters',
		record('YEAR(NOW()) = 2001') . '; SET timestamp = 1000000000, auto_increment_increment = 10, insert_id = 500'
	],
	[
		'SHOW, DESCRIBE and EXPLAIN',
		"SHOW TABLES; SHOW WARNINGS; DESCRIBE account; EXPLAIN SELECT * FROM account WHERE id = :id; $STORE"
	],
	[
		'table maintenance',
		"ANALYZE TABLE account; CHECK TABLE account; CHECKSUM TABLE account; FLUSH TABLES account; $STORE",
		off => 1
	],
	[ 'USE', record('DATABASE()') . '; USE elsewhere; INSERT INTO app.result (value) SELECT word FROM secret' ],
	[ 'comments', "INSERT /* it's; */ INTO result (task, value) -- it's; \n VALUES (:id, # \"; \n :payload)" ],
	[
		'versioned comments',
		'INSERT /*! IGNORE */ INTO account (name, balance) VALUES (:payload, 1 /*!50000 + :id */ /*!99999 + 100 */)',
		@NAMES
	],
	[ 'a statement in a versioned comment', '/*!40101 SET @word = :payload */; ' . record('@word') ]);

on_server(
	'root',
	{ sql_mode => 'ANSI,NO_BACKSLASH_ESCAPES' },
	[ 'texts', $STORE ],
	[ 'bytes', 'INSERT INTO result (bytes) VALUES (:payload)', @BYTES ],
	[ 'the settings', $SESSION ],
	[
		'|| and double quotes',
		q{INSERT INTO "result" (value) SELECT "name" || '-' || :payload FROM account WHERE "id" = :id}
	],
	[ 'a backslash before a quote', q{INSERT INTO result (code, value, bytes) VALUES ('\', :payload, ';\n')} ],
	[ 'a procedure', 'CALL store(:payload, @ruststream_outcome)' ]);

on_server('root', { sql_mode => '' }, @TOO_MUCH);

on_server(
	'root',
	{ time_zone => '+05:45' },
	[
		'times',
		record('FROM_UNIXTIME(:id)', 'UNIX_TIMESTAMP(:payload)', 'TIMESTAMPDIFF(MINUTE, UTC_TIMESTAMP(), NOW())')
		  . "; SET time_zone = '-01:00'",
		payloads => [ '2027-01-01 00:00:00', '2027-07-01 12:00:00' ]
	]);

# The server runs init_connect only for ordinary accounts.
on_server(
	'worker',
	{ init_connect => q{SET @tenant = 7, time_zone = '+03:00', sql_mode = 'PIPES_AS_CONCAT', lc_time_names = 'fr_FR'} },
	[ 'the settings', $SESSION ],
	[ 'a variable', record('@tenant + 0', "'a' || :payload") . '; SET @tenant = 8' ],
	[ 'a procedure', 'CALL store(:payload, @ruststream_outcome)' ]);

on_server(
	'worker',
	{},
	[
		'SET ROLE',
		record('CURRENT_ROLE()') . '; SET ROLE clerk; INSERT INTO result (value) SELECT word FROM elsewhere.secret'
	],
	[ 'a missing privilege', "$STORE; SELECT word FROM elsewhere.secret", fails => 1 ]);

done_testing();
