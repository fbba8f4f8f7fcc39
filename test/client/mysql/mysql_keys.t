# The client on MariaDB or MySQL: FIFO groups, partition keys, advisory keys, and workers with different claim forms.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must);
use MysqlTest;
use Test::More;

my ($worker, $code, $out, $err);
my $session = $server->session;

# ----------------------------------------------------------- FIFO and keys

my $TIMED = 'INSERT INTO effect (id, attempt, at) VALUES (:id, :attempt, SYSDATE(6)); DO SLEEP(0.01);'
  . ' UPDATE effect SET ended = SYSDATE(6) WHERE number = LAST_INSERT_ID()';
my $OVERLAP =
  'SELECT COUNT(*) FROM effect AS a JOIN effect AS b ON a.number < b.number AND a.at < b.ended AND b.at < a.ended';

# Deliver with several processes until the queue is empty.  Return true if all exit cleanly.
sub work_together
{
	my ($processes) = @_;
	my @all = map { start_worker() } 1 .. $processes;
	wait_for('SELECT COUNT(*) FROM jobs', 0);
	# SIGTERM would kill a process that is still starting.  A worker's id is host:pid:number.
	wait_for("SELECT COUNT(DISTINCT SUBSTRING_INDEX(id, ':', 2)) FROM ruststream_worker", $processes);
	my @wrong = grep { $_->[0] != 0 } map { [ stop_worker($_) ] } @all;
	diag("@$_") for @wrong;
	return !@wrong;
}

for my $form (qw(row_lock lease))
{
	new_queue($form, qw(--group group_name --retry-after retry_after --fifo));
	sql('INSERT INTO jobs (payload) SELECT seq FROM seq_1_to_40');
	subscribe($TIMED, qw(--workers 2 --on-error retry));
	ok(work_together(2), "$form, fifo: four workers in two processes");
	is(sql("$OVERLAP"), 0, '.. one row at a time');
	is(sql('SELECT GROUP_CONCAT(id ORDER BY at) = GROUP_CONCAT(id ORDER BY id), COUNT(*) FROM effect'),
		'1 40', '.. in order');

	sql("INSERT INTO jobs (payload) VALUES ('a'), ('b')");
	sql("UPDATE jobs SET retry_after = UTC_TIMESTAMP() + INTERVAL 1 HOUR WHERE payload = 'a'");
	work();
	is(sql('SELECT COUNT(*) FROM jobs'), 1, 'rows that come due earlier go before one that waits');
	sql("DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('a'), ('b')");
	$session->do('START TRANSACTION');
	$session->do("SELECT id FROM jobs WHERE payload = 'b' FOR UPDATE");
	sql('DELETE FROM ruststream_counter');
	work();
	is(sql('SELECT COUNT(*) FROM jobs'), 2, 'a claim skips the group if another session has locked one of its rows');
	cmp_ok(sql('SELECT SUM(transient) FROM ruststream_counter'),
		'>=', 7, '.. after many retries, because the lock may belong to another claim');
	sql('DELETE FROM ruststream_counter');
	my $waiting = start_worker();
	ok(wait_for('SELECT COALESCE(SUM(transient), 0) > 20 FROM ruststream_counter', 1),
		'.. a worker retries many times');
	is(sql('SELECT state FROM ruststream_status'), 'ok', '.. without becoming broken');
	$session->do('COMMIT');
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), '.. continues after the commit');
	unlike((stop_worker($waiting))[2], qr/being claimed/, '.. and prints no error');
}
new_queue('lease', qw(--group group_name --fifo));
sql("INSERT INTO jobs (payload, locked_until) VALUES ('a', NULL), ('b', UTC_TIMESTAMP() + INTERVAL 1 HOUR)");
subscribe($EFFECT, qw(--on-error retry));
work();
is(left(), '20', 'a claim skips the group if one of its rows has a live lease');

my $SAME_KEY = '(SELECT account FROM key_of WHERE id = a.id) = (SELECT account FROM key_of WHERE id = b.id)';
for my $form (sort keys %FORM)
{
	for my $level ('read uncommitted', 'read committed', 'repeatable read', 'serializable')
	{
		# subscribe refuses this combination, which mysql.t tests.
		next if $form eq 'lease' && $level !~ /^read/ && $server->checks_snapshot eq 'ON';
		new_queue($form, qw(--partition-key account --retry-after retry_after --priority priority --isolation), $level);
		sql("INSERT INTO jobs (account, payload, priority) SELECT IF(seq % 6 = 0, NULL, CONCAT('a', seq % 6)), seq, seq % 2 FROM seq_1_to_60"
		);
		subscribe("INSERT INTO other (id, n) SELECT 1000 + :id, COALESCE(MAX(n), 0) FROM other WHERE id = -1; $TIMED",
			'--workers', 2, '--retry-delay', '10ms');
		sql('CREATE TABLE key_of AS SELECT id, account, priority FROM jobs');
		ok(work_together(2), "$form, partition keys at $level: four workers in two processes");
		is(sql("$OVERLAP AND $SAME_KEY"), 0, '.. rows of one key one at a time');
		is( sql('SELECT COUNT(*) FROM effect AS a JOIN key_of AS k ON k.id = a.id JOIN effect AS b JOIN key_of AS l ON l.id = b.id AND l.account = k.account'
				  . ' WHERE (k.priority, k.id) < (l.priority, l.id) AND a.at > b.at'
				  # After ten consecutive deadlocks a row is delayed.  Meanwhile the next rows of its key are delivered.
				  . ' AND NOT EXISTS (SELECT 1 FROM ruststream_failure AS f WHERE f.id = a.id)'),
			0,
			'.. in order');
		is(sql('SELECT COUNT(*), COUNT(DISTINCT id) FROM effect'), '60 60', '.. each of them once');
		cmp_ok(sql($OVERLAP), '>', 0, '.. and different keys in parallel');
	}
}

# A key is released while a claim reads candidates.  The claim has skipped the key's first row and finds a later one.
# Between them are so many rows of a busy key that the release happens in the meantime.
for my $form (sort keys %FORM)
{
	new_queue($form, qw(--partition-key account));
	sql("INSERT INTO jobs (account) VALUES ('a'); INSERT INTO jobs (account) SELECT 'busy' FROM seq_1_to_60000; INSERT INTO jobs (account) VALUES ('a')"
	);
	subscribe($EFFECT);
	my ($holder, $other) = ($server->session, $server->session);
	$holder->do("SELECT GET_LOCK('app.app.jobs:key:a', 0)");
	$other->do("SELECT GET_LOCK('app.app.jobs:key:busy', 0)");
	$worker = start_worker();
	# As soon as the statement is visible, it has skipped the first row.
	wait_for(
		"SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND INFO LIKE '%IS_FREE_LOCK%'",
		1);
	$holder->do("SELECT RELEASE_LOCK('app.app.jobs:key:a')");
	wait_for('SELECT COUNT(*) FROM effect', 2);
	is(sql('SELECT id FROM effect ORDER BY number LIMIT 1'),
		1, "$form: if a key is released while a claim reads candidates, its first row goes first");
	stop_worker($worker);
	$_->close for $holder, $other;
}

# Keys of each type, with different collations, and keys that are too long for the name of a lock.
for my $case (
	[ 'BIGINT UNSIGNED', '18446744073709551615', '7' ],
	[ 'VARCHAR(30) CHARACTER SET latin1', "'\xc3\xa4'", "'b\\'`'" ],
	[ 'VARCHAR(30) COLLATE utf8mb4_general_ci', "'x'", "'x '", "'X'", "'\xc3\xa9'", "'e'", "''" ],
	[ 'VARCHAR(200)', "REPEAT('\xc3\xa4', 100)", "REPEAT('\xc3\x84', 100)", "'short'" ],
	[ "ENUM('one', '\xc3\xa4')", "'\xc3\xa4'", "'one'" ],
	$server->is_mariadb
	? [ 'UUID', "'00000000-0000-0000-0000-00000000000a'", "'00000000-0000-0000-0000-00000000000b'" ]
	: ())
{
	my ($type, @keys) = @$case;
	for my $form (sort keys %FORM)
	{
		new_queue($form);
		sql("DROP TABLE jobs; CREATE TABLE jobs (id INT NOT NULL AUTO_INCREMENT PRIMARY KEY, line $type, payload TEXT, attempt INT, locked_until DATETIME)"
		);
		must(
			'attach', $url, 'jobs',
			qw(--id id --payload payload --attempt attempt --partition-key line --delete-finished --create-index),
			@{ $FORM{$form} });
		sql('INSERT INTO jobs (line) VALUES ' . join(', ', map { "($_), (NULL), ($_)" } @keys));
		sql('CREATE TABLE key_of AS SELECT id, line FROM jobs');
		subscribe($EFFECT, '--workers', 2);
		ok(work_together(1), "$form: keys of type $type");
		is(sql('SELECT COUNT(*), COUNT(DISTINCT id) FROM effect'), join(' ', (3 * @keys) x 2), '.. each row once');
		is( sql('SELECT COUNT(*) FROM effect AS a JOIN key_of AS k ON k.id = a.id JOIN effect AS b JOIN key_of AS l ON l.id = b.id AND CAST(l.line AS BINARY) = CAST(k.line AS BINARY)'
				  . ' WHERE a.id < b.id AND a.number > b.number'),
			0,
			'.. in order');
	}
}

# If another session has locked the first row of a key, the key's later rows wait, but not those of other keys.
for my $form (qw(row_lock lease))
{
	new_queue($form, qw(--partition-key account));
	sql("INSERT INTO jobs (id, account) SELECT seq, 'a' FROM seq_1_to_40; INSERT INTO jobs (id, account) VALUES (41, 'b'), (42, NULL)"
	);
	subscribe($EFFECT);
	my $other = $server->session;
	$other->do('START TRANSACTION');
	$other->do('SELECT id FROM jobs WHERE id IN (1, 42) FOR UPDATE');
	is((work())[0], 0, "$form: the first rows are locked elsewhere");
	is(sql('SELECT GROUP_CONCAT(id) FROM effect'), 41, '.. which blocks only the later rows of their keys');
	$other->do('COMMIT');
	work();
	is( sql('SELECT GROUP_CONCAT(id ORDER BY number) = CONCAT(41, ",", GROUP_CONCAT(IF(id = 41, NULL, id) ORDER BY id)), COUNT(*) FROM effect'
		),
		'1 42',
		'.. until they are released');
	$other->close;
}
# The same for an advisory key, in the advisory lock form.
new_queue('row_lock');
must('attach', $url, 'jobs',
	qw(--id id --payload payload --attempt attempt --partition-key account --lock-key {payload} --delete-finished --create-index)
);
sql("INSERT INTO jobs (id, account, payload) SELECT seq, 'a', IF(seq = 1, 'taken', seq) FROM seq_1_to_40; INSERT INTO jobs (id, account, payload) VALUES (41, 'b', 'x')"
);
subscribe($EFFECT);
$session->do("SELECT GET_LOCK('app.taken', 0)");
is((work())[0], 0, 'advisory_lock: the key of the first row is held elsewhere');
is(sql('SELECT GROUP_CONCAT(id) FROM effect'), 41, '.. which blocks only the later rows of its partition key');
$session->do("SELECT RELEASE_LOCK('app.taken')");
work();
is( sql('SELECT GROUP_CONCAT(id ORDER BY number) = CONCAT(41, ",", GROUP_CONCAT(IF(id = 41, NULL, id) ORDER BY id)), COUNT(*) FROM effect'
	),
	'1 41',
	'.. until it is free');

new_queue('row_lock', qw(--partition-key account));
sql("INSERT INTO jobs (account, payload) VALUES ('a', 'x'), (NULL, 'y')");
subscribe("$EFFECT; SELECT IF(:attempt = 1, RELEASE_ALL_LOCKS(), 0)", '--retry-delay', '10ms');
work();
is(sql('SELECT GROUP_CONCAT(CONCAT(id, attempt) ORDER BY id) FROM effect'),
	'12,22', 'a handler fails if it releases its partition key');
is(sql('SELECT COUNT(*) FROM ruststream_failure WHERE message LIKE "%released the lock of its partition key"'),
	2, '.. and the reason is recorded');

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
sql("DELETE FROM effect; ALTER TABLE jobs MODIFY payload LONGTEXT CHARACTER SET utf8mb4; INSERT INTO jobs (payload) VALUES ('caf\xc3\xa9'), ('$smile'), ('"
	  . $smile x 64
	  . "')");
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
must('attach', $shop, 'jobs', qw(--id id --lock-key), "$long_key-{id}", qw(--delete-finished --create-index));
must('subscribe', $shop, 's', 'jobs', '--handler', 'DO 1');
is($session->do("SELECT GET_LOCK(SHA2('shop.$long_key-1', 256), 0)"),
	1, 'a session locks a key with the database name in lower case');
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
sql("CREATE TRIGGER later BEFORE UPDATE ON jobs FOR EACH ROW SET NEW.retry_after = IF(NEW.retry_after = OLD.retry_after, NEW.retry_after, '2099-01-01')"
);
sql("INSERT INTO jobs (payload) VALUES ('a')");
subscribe(
	"UPDATE jobs SET retry_after = '2098-01-01' WHERE id = :id; SET \@ruststream_outcome = 'retry_after', \@ruststream_delay = 60",
	'--transactional', 'off');
work();
is( sql('SELECT attempt, retry_after FROM jobs'),
	'2 2099-01-01 00:00:00.000000',
	'a settlement that finds its row, and need not change it');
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
	wait_for($waiting, 1);
	# attach would refuse this, but a user can unsubscribe, attach and subscribe while the handler is still running.
	sql(    'UPDATE ruststream_queue SET'
		  . " locked_until_column = IF('$after' = 'lease', 'locked_until', NULL),"
		  . " lock_key = IF('$after' = 'advisory_lock', 'key-{id}', NULL)");
	must('attach', $url, 'jobs', qw(--id id --payload payload --attempt attempt --delete-finished), @{ $FORM{$after} });
	push @both, start_worker();
	wait_for($waiting, 2);
	$session->do("DO RELEASE_LOCK('gate')");
	wait_for('SELECT COUNT(*) FROM jobs', 0);
	my @codes = map { (stop_worker($_))[0] } @both;
	is(sql('SELECT COUNT(*) FROM effect'), 1, "from $before to $after: a row that two workers deliver has one effect");
	is("@codes", '0 0', '.. and both exit cleanly');
}

done_testing();
