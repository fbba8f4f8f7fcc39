# The client with different MySQL and MariaDB servers: settings, versions, types, collations, accounts and TLS.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish has_ended eventually program said);
use File::Temp qw(tempdir);
use IO::Socket::UNIX;
use MysqlServer;
use POSIX ();
use Relay;
use Test::More;

my $missing = MysqlServer::missing();
plan skip_all => $missing if $missing;
plan skip_all => 'this build does not support MySQL' unless `@{[program()]} --version` =~ /\bmysql\b/;

my ($server, $url, $code, $out, $err);
my %pretending;

END { kill 'KILL', keys %pretending; }

sub sql { return $server->sql(@_); }

my %FORM =
  (row_lock => [], lease => [qw(--locked-until locked_until)], advisory_lock => [qw(--lock-key key-{account}-{id})]);
my $EFFECT = 'INSERT INTO effect (id, payload, headers) VALUES (:id, :payload, :headers)';
my $LEFT = 'SELECT CONCAT((SELECT COUNT(*) FROM jobs), (SELECT COUNT(*) FROM effect))';

# Create an empty database with a queue that has every role, and a subscription to its group "s".  The arguments are the
# claim form, column types, and SQL that runs first.
sub new_queue
{
	my ($form, %given) = @_;
	my $text = $given{text} // 'VARCHAR(50)';
	my $payload = $given{payload} // 'LONGTEXT';
	my @keys = $form eq 'row_lock' ? () : qw(--partition-key account);

	sql('DROP DATABASE IF EXISTS app; CREATE DATABASE app', '');
	sql("CREATE TABLE jobs (id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, group_name $text NOT NULL, priority INT NOT NULL DEFAULT 0, account $text,"
		  . " retry_after DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)), attempt INT, locked_until DATETIME, headers JSON, payload $payload);"
		  . " CREATE TABLE effect (number BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, id BIGINT, payload $payload, headers JSON)"
	);
	sql($given{after}) if $given{after};
	must('install', $url);
	must(
		'attach', $url, 'jobs',
		qw(--delete-finished --id id --payload payload --attempt attempt --group group_name --priority priority --retry-after retry_after
		  --headers headers --create-index), @keys, @{ $FORM{$form} });
	must('subscribe', $url, 's', 'jobs', '--handler', $EFFECT);
	return;
}

# Insert a row into the queue of a form, with a key if it has keys.
sub publish
{
	my ($form, $payload, $key) = @_;
	must('publish', $url, 'jobs', $payload, '--group', 's', '--headers', '{"a": "b"}',
		$form eq 'row_lock' ? () : ('--partition-key', $key));
	return;
}

# ------------------------------------------------------- settings of the server

$server = MysqlServer->new(lower_case_table_names => 1);
$url = $server->url;

# Global settings for new sessions.  Each differs from the value that the client needs.
my %settings = (
	autocommit => 'OFF',
	completion_type => "'CHAIN'",
	time_zone => "'+05:00'",
	sql_mode => "'ANSI_QUOTES,PIPES_AS_CONCAT,NO_BACKSLASH_ESCAPES,STRICT_ALL_TABLES,ONLY_FULL_GROUP_BY'",
	character_set_server => "'latin1'",
	$server->is_mariadb
	? ()
	: (sql_require_primary_key => 'ON', default_table_encryption => 'OFF', explain_format => "'JSON'"));
my $DEFAULTS = 'SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ, '
  . join(', ', map { "GLOBAL $_ = DEFAULT" } sort keys %settings);
my $ODD = 'SET '
  . join(', ', map { "GLOBAL $_ = $settings{$_}" } sort keys %settings)
  . '; SET GLOBAL TRANSACTION ISOLATION LEVEL SERIALIZABLE';
$DEFAULTS =~ s/, /; SET /;

for my $form (sort keys %FORM)
{
	new_queue($form, after => $ODD);
	publish($form, 'one', 'k');
	publish($form, 'two', 'k');
	($code, $out, $err) = run('work', $url, '--drain');
	sql($DEFAULTS);
	is(sql("$LEFT; SELECT GROUP_CONCAT(payload ORDER BY number) FROM effect"),
		"02\none,two", "$form, whatever the server's settings are")
	  or diag($err);
}

new_queue('lease', after => $ODD);
publish('lease', $_, 'k') for qw(one two);
must('subscribe', $url, qw(s jobs --transactional off --handler), 'INSERT INTO effect (id) VALUES (@@autocommit)');
($code, $out, $err) = run('work', $url, '--drain');
sql($DEFAULTS);
is(sql('SELECT GROUP_CONCAT(id) FROM effect'), '1,1', 'without a transaction, autocommit is on after each reset')
  or diag($err);

# These settings guard against careless statements.  They apply to a handler, but must not cut or refuse ours.
for my $guard ([ sql_select_limit => 1 ], [ max_join_size => 1 ], [ sql_safe_updates => 1 ])
{
	my ($name, $value) = @$guard;
	my $guards = 'CONCAT_WS(0x20, @@sql_select_limit, @@max_join_size, @@sql_big_selects, @@sql_safe_updates)';

	new_queue('lease');
	must('subscribe', $url, $_, 'jobs', '--handler', "INSERT INTO effect (payload) VALUES ($guards)") for qw(s t);
	sql("INSERT INTO jobs (group_name) VALUES ('s'), ('s'), ('t'); SET GLOBAL $name = $value");
	my $of_new_session = sql("SELECT $guards");
	($code, $out, $err) = run('work', $url, '--drain');
	is($code, 0, "with $name, a drain succeeds") or diag($err);
	is(sql("SET sql_big_selects = 1; SELECT COUNT(*) FROM effect WHERE payload = '$of_new_session'"),
		3, '.. and the handlers of all tasks see that setting');
	my $worker = start({}, 'work', $url);
	eventually { has_ended($worker) || sql('SET sql_big_selects = 1; SELECT COUNT(*) FROM ruststream_worker') == 2 };
	like(join(' ', run('status', $url)), qr/^0 (.*\bok\b){2}/s, '.. and status shows the workers');
	kill 'TERM', $worker->{pid};
	finish($worker);
	sql('CREATE PROCEDURE no_arguments() DO 1');
	is(join(' ', (run('subscribe', $url, qw(s jobs --handler), 'CALL no_arguments()'))[ 0, 2 ]),
		'0 ', '.. and subscribe can check a procedure');
	sql("SET GLOBAL $name = DEFAULT, GLOBAL sql_big_selects = 1");
}

# ---------------------------------------------------------------- connections

new_queue('row_lock');
sql('CREATE USER crowded WITH MAX_USER_CONNECTIONS 1; GRANT ALL ON app.* TO crowded');
my $crowded = $server->url('crowded');
my $holder = Session->new($server->client(qw(--unbuffered -u crowded app)));
$holder->do('SELECT 1');
is((run('work', $crowded, '--drain'))[0], 5, 'a drain does not wait for a free connection');
is((run('work', $server->url('crowded:wrong')))[0], 5, 'a wrong password ends a worker');
my $waiting = start({}, 'work', $crowded);
ok(said($waiting, qr/waiting for a free connection/), 'a worker waits for its first connection');
publish('row_lock', 'one');
$holder->close;
ok($server->wait_for($LEFT, '01'), '.. and then delivers');
kill 'TERM', $waiting->{pid};
finish($waiting);

must('subscribe', $url, "yearly$_", qw(--schedule @yearly --handler), 'DO 1') for 1 .. 6;
sql('ALTER USER crowded WITH MAX_USER_CONNECTIONS 0; SET GLOBAL max_connections = 10');
($code, $out, $err) = run('work', $url, '--drain');
is($code, 4, 'schedules may not hold more than half of the connections');
like($err, qr/hold 6 connections.*\(10\)\nhint: Raise max_connections/, '.. and the error has a hint');
is((run('work', $url, '--drain', 's', map { "yearly$_" } 1 .. 5))[0], 0, '.. but only the served schedules count');
my @yearly = (qw(yearly6 --schedule @yearly --handler), 'DO 1');
like(
	join(' ', run('subscribe', $url, @yearly)),
	qr/^0 .*warning: work will refuse to start.*hold 6 connections.*\(10\).*Raise max_connections/s,
	'subscribe warns about such a schedule');
sql('SET GLOBAL max_connections = DEFAULT; ALTER USER crowded WITH MAX_USER_CONNECTIONS 12');
is((run('subscribe', $crowded, @yearly))[2], '', "schedules may hold half of the account's connections");
is((run('work', $crowded, '--drain'))[0], 0, '.. and work starts');
my $TOO_MANY = qr/hold 7 connections, more than half of max_user_connections \(12\).*Raise max_user_connections/s;
like((run('subscribe', $crowded, @yearly, qw(--workers 2)))[2], $TOO_MANY, 'subscribe warns about one more');
like(join(' ', run('work', $crowded, '--drain')), qr/^4 .*$TOO_MANY/s, '.. and work refuses it');
sql('ALTER USER crowded WITH MAX_USER_CONNECTIONS 0');

my $HELD = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE USER = 'crowded'";
$holder = $server->session;
$holder->do("SELECT GET_LOCK('gate', 0)");
must('subscribe', $url, qw(gated --schedule 1s --handler), "DO GET_LOCK('gate', 600)");
$waiting = start({}, 'work', $crowded, 'gated');
$server->wait_for('SELECT COUNT(task) FROM ruststream_worker', 1);
ok($server->wait_for($HELD, 2), 'a long run has a second connection');
must('pause', $url, 'gated');
$holder->close;
ok($server->wait_for($HELD, 1), '.. but only until it has finished');
kill 'TERM', $waiting->{pid};
finish($waiting);

# ------------------------------------------------------- types and collations

for my $form (sort keys %FORM)
{
	new_queue($form, payload => 'JSON');
	publish($form, '{"n": 7}', 'k');
	($code, $out, $err) = run('work', $url, '--drain');
	is(sql("$LEFT; SELECT JSON_EXTRACT(payload, '\$.n'), JSON_UNQUOTE(JSON_EXTRACT(headers, '\$.a')) FROM effect"),
		"01\n7 b", "$form, with a payload of type JSON")
	  or diag($err);
}

my @collations = split /\n/,
  sql(
	"SELECT CONCAT(CHARACTER_SET_NAME, ' COLLATE ', COLLATION_NAME) FROM information_schema.COLLATIONS WHERE COLLATION_NAME IN"
	  . " ('latin1_swedish_ci', 'utf8mb4_bin', 'utf8mb4_general_ci', 'utf8mb4_0900_ai_ci', 'utf8mb4_0900_as_cs', 'ucs2_general_ci')"
  );
for my $collation (@collations)
{
	for my $form (sort keys %FORM)
	{
		new_queue($form, text => "VARCHAR(50) CHARACTER SET $collation");
		publish($form, $_, "caf\xc3\xa9") for qw(one two);
		($code, $out, $err) = run('work', $url, '--drain');
		is(sql("$LEFT; SELECT GROUP_CONCAT(payload ORDER BY number) FROM effect"), "02\none,two", "$form, $collation")
		  or diag($err);
	}
}

# ------------------------------------------------------------------- indexes

new_queue('lease');
my ($claim_index) = sql('SHOW INDEX FROM jobs') =~ /(ruststream_claim_\w+)/;
sql("ALTER TABLE jobs ALTER INDEX $claim_index " . ($server->is_mariadb ? 'IGNORED' : 'INVISIBLE'));
($code, $out, $err) = run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT);
ok($code == 4 && $err =~ /ADD INDEX/, 'an invisible index does not count') or diag($err);
sql($err =~ /run: (.*)/);
is((run('subscribe', $url, 's', 'jobs', '--handler', $EFFECT))[0], 0, '.. and the hint creates one with another name');

for my $case (
	[ 'TEXT', '--group', qr/"c" of type text is too long/ ],
	[ 'VARCHAR(768) CHARACTER SET utf8mb4', '--group', qr/"c" of type varchar\(768\) is too long/ ],
	[ 'INT AS (id + 1) STORED', '--priority', qr/nullable column "c"/ ])
{
	sql("DROP TABLE IF EXISTS unfit; CREATE TABLE unfit (id INT PRIMARY KEY, c $case->[0])");
	($code, $out, $err) = run('attach', $url, qw(unfit --id id --delete-finished), $case->[1], 'c');
	like(
		"$code $err",
		qr/\A4 (?!.*ALTER TABLE).*$case->[2]/s,
		"$case->[0] is refused without a statement that would fail");
}
sql('ALTER TABLE unfit DROP c, ADD g VARCHAR(767) CHARACTER SET utf8mb4');
is((run('attach', $url, qw(unfit --id id --delete-finished --group g --create-index)))[0],
	0, 'the longest possible key is accepted');
sql('ALTER TABLE unfit MODIFY g VARCHAR(766) CHARACTER SET utf8mb4, ADD done DATETIME(6), ADD o TEXT');
my @unfit = ('attach', $url, qw(unfit --id id --processed-at done --no-guard));
like((run(@unfit, qw(--group g)))[2], qr/"g" of type varchar\(766\) is too long/, 'a time counts in full');
like((run(@unfit, qw(--outcome o)))[2], qr/Use a column of type VARCHAR\./, 'an outcome cannot be TEXT');

# ---------------------------------------------------------- transient failures

new_queue('lease');
sql("CREATE TABLE other (id INT NOT NULL PRIMARY KEY); INSERT INTO other VALUES (1)");
must('subscribe', $url, 's', 'jobs', '--handler', "$EFFECT; SELECT id FROM other WHERE id = 1 FOR UPDATE NOWAIT",
	'--retry-delay', '1h');
publish('lease', 'one', 'k');
my $session = $server->session;
$session->do('START TRANSACTION');
$session->do('SELECT id FROM other FOR UPDATE');
($code, $out, $err) = run('work', $url, '--drain');
is(sql("$LEFT; SELECT transient, failed FROM ruststream_counter; SELECT attempt FROM jobs"),
	"10\n10 1\n2", 'a NOWAIT error is transient, until the tenth consecutive one')
  or diag($err);
$session->do('ROLLBACK');

# At repeatable read InnoDB updates the newest version of a row.  With innodb_snapshot_isolation it raises an error if that
# version is newer than the transaction's snapshot.
sub change_meanwhile
{
	my ($form, @options) = @_;
	new_queue($form);
	sql("UPDATE ruststream_queue SET isolation = 'repeatable read'");
	sql('CREATE TABLE other (id INT NOT NULL PRIMARY KEY, n INT NOT NULL); INSERT INTO other VALUES (1, 0)');
	must('subscribe', $url, 's', 'jobs', '--handler',
		"$EFFECT; SELECT n FROM other; DO GET_LOCK('gate', 600); DO RELEASE_LOCK('gate'); UPDATE other SET n = n + 1",
		@options);
	$session->do("DO GET_LOCK('gate', 0)");
	sql("INSERT INTO jobs (group_name, payload) VALUES ('s', 'one')");
	my $worker = start({}, 'work', $url, '--drain');
	$server->wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'", 1);
	$server->wait_for("SELECT locked_until > '" . sql('SELECT locked_until FROM jobs') . "' FROM jobs", 1)
	  if $form eq 'lease';
	sql('UPDATE other SET n = 10');
	$session->do("DO RELEASE_LOCK('gate')");
	($code, $out, $err) = finish($worker);
	return;
}

SKIP:
{
	skip 'the server has no innodb_snapshot_isolation', 2 unless $server->checks_snapshot;
	sql('SET GLOBAL innodb_snapshot_isolation = ON');
	change_meanwhile('row_lock');
	is(sql("$LEFT; SELECT n FROM other"),
		"01\n11", 'a row changed since the snapshot: delivered again, with one effect')
	  or diag($err);
	is(sql('SELECT transient, failed FROM ruststream_counter'), '1 0', '.. and no failure');
	sql('SET GLOBAL innodb_snapshot_isolation = OFF');
}
change_meanwhile('lease', '--lease', '1s');
is(sql("$LEFT; SELECT n FROM other"), "01\n11", 'without snapshot isolation, a row with an extended lease is settled')
  or diag($err);
is(sql('SELECT transient, failed, lease_lost FROM ruststream_counter'), '0 0 0', '.. at the first try');
$session->close;
$server->stop;

# ------------------------------------------------------- unsupported servers

$server = MysqlServer->new(log_bin => undef, binlog_format => 'STATEMENT', server_id => 1);
$url = $server->url;
($code, $out, $err) = run('install', $url);
ok($code == 1 && $err =~ /binlog_format STATEMENT.*Set it to ROW or MIXED/, 'binlog_format STATEMENT is refused')
  or diag($err);
$server->stop;

# Return the socket of a simulated server that sends only this version.
sub pretend
{
	my ($version) = @_;
	my $place = tempdir(TMPDIR => 1, CLEANUP => 1);
	my $listening = IO::Socket::UNIX->new(Local => "$place/socket", Listen => 1) or die "socket: $!\n";
	my $packet = sub { return substr(pack('V', length $_[1]), 0, 3) . chr($_[0]) . $_[1]; };

	my $pid = fork() // die "fork: $!\n";
	if ($pid == 0)
	{
		my $client = $listening->accept;
		# The greeting's fields: protocol, version, session, salt, capabilities, character set, status, salt, plug-in.
		syswrite $client,
		  $packet->(
			0,
			pack(
				'C Z* V a8 x v C v v C x10 a13 Z*',
				10, $version, 1, 'saltsalt', 0x8208, 45, 2, 8, 21, "saltsaltsalt\0", 'mysql_native_password'));
		sysread $client, my $answer, 4096;
		syswrite $client, $packet->(2, "\0\0\0\2\0\0\0");
		POSIX::_exit(0);
	}
	$pretending{$pid} = 1;
	return "$place/socket";
}

for my $case (
	[ '5.5.5-10.5.20-MariaDB', 'MariaDB 10.5.20-MariaDB', 1 ],
	[ '10.5.99-MariaDB-log', 'MariaDB 10.5.99', 1 ],
	[ '5.5.5-10.6.0-MariaDB', '', 0 ],
	[ '11.8.2-MariaDB', '', 0 ],
	[ '5.7.44-log', 'MySQL 5.7.44', 1 ],
	[ '8.0.0-dmr', 'MySQL 8.0.0', 1 ],
	[ '8.0.1', '', 0 ],
	[ '9.7.4', '', 0 ])
{
	my ($version, $name, $refused) = @$case;
	($code, $out, $err) = run('status', 'mysql://root@/app?socket=' . pretend($version));
	# If the version is supported, the client continues, and the connection ends.
	ok( $code == 5
		  && (
			  $refused
			? $err =~ /the server is \Q$name\E.*, which cannot skip locked rows\nhint: Use MariaDB 10\.6/
			: $err !~ /the server is/),
		"version $version is " . ($refused ? 'refused' : 'new enough')) or diag($err);
}

# ----------------------------------------------------------- accounts and TLS

# Accounts use the server's default authentication, which is caching_sha2_password on MySQL.
SKIP:
{
	my $place = tempdir(TMPDIR => 1, CLEANUP => 1);
	my ($key, $certificate) = map { "$place/$_.pem" } qw(key certificate);
	skip 'there is no openssl', 14
	  if system(
		"openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=here -addext subjectAltName=IP:127.0.0.1 -keyout $key -out $certificate >/dev/null 2>&1"
	  ) != 0;
	chmod 0755, $place;
	chmod 0644, $key, $certificate;
	$server = MysqlServer->new(tcp => 1, ssl_key => $key, ssl_cert => $certificate);
	sql("CREATE USER who IDENTIFIED BY 'pass word', bare; GRANT ALL ON app.* TO who, bare");
	my $socket = 'mysql://who:pass%20word@/app?socket=' . $server->socket;
	my $tcp = "mysql://who:pass%20word\@127.0.0.1:$server->{port}/app";
	is((run('install', $socket))[0], 0, 'an account with a password, by socket');
	# Clear the server's cache of authenticated accounts, so that each login is a full one.
	for my $case (
		[ "$socket&tls=on", 'by socket, encrypted' ],
		[ "$tcp?tls=off", 'by TCP' ],
		[ "$tcp?tls=on", 'by TCP, encrypted' ],
		[ "$tcp?tls=verify&tls_ca=$certificate", '.. with a verified certificate' ])
	{
		sql('FLUSH PRIVILEGES');
		($code, $out, $err) = run('status', $case->[0]);
		is($code, 0, $case->[1]) or diag($err);
	}
	{
		my $relay = Relay->new($server->socket);

		must('create-queue', $socket, 'encrypted');
		must('subscribe', $socket, qw(encrypted encrypted --handler), 'DO 1');
		my $worker = start({ RUSTSTREAM_ANSWER_SECONDS => 2 },
			'work', "mysql://bare\@/app?socket=$relay->{socket}&tls=on&connect_timeout=3600");
		$server->wait_for('SELECT COUNT(*) FROM ruststream_worker', 1);
		# The relay cannot read the requests, so choose one that is too long for a statement of transaction control.
		$relay->lose('(?s).{200}');
		ok(said($worker, qr/still waiting for the server/), 'a long wait is logged with TLS too');
		kill 'KILL', $worker->{pid};
		finish($worker);
	}
	($code, $out, $err) = run('status', $tcp =~ s/pass%20word/s3cret/r);
	ok($code == 5 && $err =~ /Access denied/ && $err !~ /s3cret/, 'a wrong password');
	# For 127.0.0.1, libmariadb 3.4 accepts certificates that it cannot verify.
	($code, $out, $err) = run('status', "mysql://bare\@127.0.0.2:$server->{port}/app?tls=verify");
	ok($code == 5 && $err =~ /certificate/, 'an untrusted certificate is refused') or diag($err);
	($code, $out, $err) = run('status', "$tcp?tls=verify&tls_ca=$certificate" =~ s/127\.0\.0\.1/127.0.0.2/r);
	ok($code == 5 && $err =~ /TLS\/SSL error/, 'a certificate for another host is refused') or diag($err);
	# The privileges that docs/command-line.md lists for the installation and for workers.
	sql("CREATE USER installs, works; GRANT CREATE, DROP, CREATE VIEW, INDEX, REFERENCES, SELECT, INSERT ON other.* TO installs;"
		  . 'GRANT SELECT, INSERT, UPDATE, DELETE ON app.* TO works',
		'') if sql('CREATE DATABASE other', '') eq '';
	($code, $out, $err) = run('install', 'mysql://installs@/other?socket=' . $server->socket);
	is($code, 0, 'the documented privileges suffice to install') or diag($err);
	$url = $server->url;
	new_queue('lease');
	sql("CREATE PROCEDURE handle (IN id BIGINT, IN payload LONGTEXT) SQL SECURITY INVOKER BEGIN INSERT INTO effect (id, payload) VALUES (id, payload); DO SLEEP(IF(payload = 'slow', 30, 0)); END//"
		  =~ s/^/DELIMITER \/\/\n/r . "\nGRANT EXECUTE ON PROCEDURE app.handle TO works//");
	# The quick task has no timeout, because a busy machine could exceed it.
	$err = '';
	for my $case (['quick'], [qw(slow --timeout 500ms)])
	{
		my ($payload, @options) = @$case;
		must('subscribe', $url, qw(s jobs --retry-delay 1h --handler), 'CALL handle(:id, :payload)', @options);
		sql("INSERT INTO jobs (group_name, payload) VALUES ('s', '$payload')");
		$err .= (run('work', 'mysql://works@/app?socket=' . $server->socket, '--drain'))[2];
	}
	is(sql("$LEFT; SELECT payload FROM effect"), "11\nquick", 'the documented privileges suffice for a worker')
	  or diag($err);
	like(sql('SELECT message FROM ruststream_failure'), qr/cancelled after its timeout/, '.. and to cancel a handler');

	# A worker would report a failed trial.  The large results and statements fill the sockets' buffers.
	must('subscribe', $url, qw(s jobs --timeout 1h --handler), 'SELECT :payload FROM jobs LIMIT 3');
	sql("DELETE FROM jobs; INSERT INTO jobs (group_name, payload) SELECT 's', REPEAT('x', POW(10, seq)) FROM seq_1_to_6"
	);
	is( (run('work', "$tcp?tls=on", '--drain'))[2],
		"ruststream: delivered 6, of which 0 failed\n",
		'pipelining works with TLS');
	# A Unix socket has a small buffer.  No answer arrives while the worker writes the handler's second statement.
	must('subscribe', $url, qw(s jobs --handler), 'DO 1; DO LENGTH(:payload)');
	sql("INSERT INTO jobs (group_name, payload) VALUES ('s', REPEAT('x', 4000000))");
	is( (run('work', "$socket&tls=on", '--drain'))[2],
		"ruststream: delivered 1, of which 0 failed\n",
		'.. also if a statement fills the socket\'s buffer');
	$server->stop;
}

done_testing();
