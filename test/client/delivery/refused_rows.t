# On SQLite, MySQL and MariaDB, a row that makes a claim fail fails alone, and the other rows run.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use IO::Socket::INET;
use JSON::PP;
use Test::More;

local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_' . 'A' x 44;
my ($url, $sql, $server);
my %FORM = (lease => [qw(--locked-until lease)], advisory_lock => [qw(--lock-key {id})], row_lock => []);
my @EFFECT = ('--handler', 'INSERT INTO effect (id) VALUES (:id)');
my @SLOW = qw(--retry-delay 1h);

# The conditions of triggers.  The first one lets a failure be settled.
my $CLAIM = q{NEW.payload = 'bad' AND NEW.lease IS NOT NULL};
my $ANY_WRITE = q{NEW.payload = 'bad'};

# Replace the queue by one with these roles, and with one task per payload.
sub prepare
{
	my ($roles, @payloads) = @_;
	my $time = $server ? 'DATETIME(6)' : 'TEXT';
	my $lease = $server ? 'DATETIME' : 'TEXT';
	my $id = 0;

	run('unsubscribe', $url, 's');
	run('detach', $url, 'jobs');
	$sql->( 'DROP TABLE IF EXISTS jobs; DELETE FROM effect; CREATE TABLE jobs (id INTEGER NOT NULL PRIMARY KEY,'
		  . " payload TEXT, attempt INT NOT NULL DEFAULT 1, part VARCHAR(20) NOT NULL DEFAULT 's', lease $lease,"
		  . " due $time NOT NULL DEFAULT '2001-01-01 00:00:00', done $time, outcome VARCHAR(20))");
	$sql->('INSERT INTO jobs (id, payload) VALUES ' . join ', ', map { '(' . ++$id . ", '$_')" } @payloads);
	must(
		'attach', $url,
		qw(jobs --id id --payload payload --attempt attempt --retry-after due --processed-at done --outcome outcome),
		qw(--create-index --no-guard), @$roles);
	return;
}

sub refuse
{
	my ($condition, $how) = @_;

	$how //= q{RAISE(ABORT, 'no entry')};
	return $sql->("CREATE TRIGGER refuse BEFORE UPDATE ON jobs WHEN $condition BEGIN SELECT $how; END") if !$server;
	return $sql->("DELIMITER //\nCREATE TRIGGER refuse BEFORE UPDATE ON jobs FOR EACH ROW"
		  . " IF $condition THEN SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT = 'no entry'; END IF//\nDELIMITER ;\nDO 0");
}

sub subscribe { return must('subscribe', $url, qw(s jobs --poll-interval 50ms --create-index), @_); }
sub drain { return run('work', $url, '--drain'); }
sub list { return $sql->($_[0]) =~ tr/\n|/, /r; }
sub effects { return list('SELECT id FROM effect ORDER BY id'); }
sub failures { return list('SELECT id, attempt FROM ruststream_failure ORDER BY number'); }
sub unfinished { return list('SELECT id, attempt FROM jobs WHERE done IS NULL ORDER BY id'); }
sub status { return must('status', $url, '--json'); }
sub why { return decode_json(must('why', $url, 'jobs', $_[0], '--json')); }

sub stop
{
	my ($worker) = @_;

	kill 'TERM', $worker->{pid};
	return finish($worker);
}

sub waits_outside_row
{
	my ($form) = @_;

	prepare($FORM{$form}, qw(bad ok bad ok));
	refuse($ANY_WRITE);
	subscribe(@EFFECT, @SLOW, qw(--max-attempts 1));
	drain() for 1 .. 2;
	is(effects(), '2,4', "$form: the tasks behind rows that refuse all writes run");
	is(failures(), '1 1,3 1', '.. and each such row fails once, because its backoff holds for later workers');
	like(why(1)->{explanation}, qr/^Task 1 cannot be claimed: no entry.* again at 2/, '.. why names the cause');
	is(why(1)->{cause}, 'refused', '.. and its word');

	my $worker = start({}, 'work', $url);
	eventually { $sql->('SELECT state FROM ruststream_status') eq 'degraded' };
	like(status(), qr/2 tasks cannot be claimed, such as task [13]: no entry/, '.. status names a task');
	must('resume', $url, 's');
	ok(eventually { failures() eq '1 1,3 1,1 1,3 1' }, '.. resume ends the waits, and known rows do not break it');
	$sql->(q{UPDATE jobs SET payload = 'ok' WHERE id = 1; DELETE FROM jobs WHERE id = 3});
	must('resume', $url, 's');
	eventually { effects() eq '1,2,4' };
	like(status(), qr/"state": *"ok"/, '.. the state is ok after a correction and a deletion');
	stop($worker);
	drain();
	is($sql->('SELECT COUNT(*) FROM ruststream_refusal'), 0, '.. and both rows are forgotten');
	return;
}

sub breaks_if_all_fail
{
	my ($form) = @_;

	prepare($FORM{$form}, ('bad') x 3);
	refuse($ANY_WRITE);
	subscribe(@EFFECT, qw(--retry-delay 10ms --workers 3));
	my $worker = start({}, 'work', $url);
	eventually { $sql->(q{SELECT COUNT(*) FROM ruststream_worker WHERE state = 'broken'}) == 3 };
	is(failures() . unfinished(), '1 1,2 1,3 1', "$form: if all rows fail alike, it is broken and no task has failed");
	$sql->(q{INSERT INTO jobs (id, payload) VALUES (4, 'ok')});
	ok(eventually { effects() eq '4' }, '.. a good row still runs');
	$sql->('DROP TRIGGER refuse');
	ok(eventually { effects() eq '1,2,3,4' }, '.. and the others run when the cause is gone');
	stop($worker);
	return;
}

sub breaks_if_tasks_arrive_singly
{
	my $publish = sub { $sql->("INSERT INTO jobs (id, payload) VALUES ($_[0], '$_[1]')") };

	prepare($FORM{lease}, 'bad');
	refuse($CLAIM);
	subscribe(@EFFECT, qw(--max-attempts 1));
	drain();
	$publish->(2, 'bad');
	drain();
	is(failures() . ';' . unfinished(), '1 1;2 1', 'a second lone task that fails alike is not charged');
	my $worker = start({}, 'work', $url);
	ok(eventually { $sql->('SELECT state FROM ruststream_status') eq 'broken' }, '.. and the subscription is broken');
	$publish->(3, 'ok');
	ok(eventually { effects() . ';' . failures() eq '3;1 1,2 1' }, '.. a good task heals it');
	$publish->(4, 'bad');
	ok(eventually { failures() eq '1 1,2 1,4 1' }, '.. and a lone bad task after a good one fails alone');
	$publish->(5, 'ok');
	eventually { effects() eq '3,5' };
	stop($worker);
	$publish->(6, 'bad');
	drain();
	is(failures(), '1 1,2 1,4 1,6 1', '.. also if another worker has run the good one');
	return;
}

sub counts_attempts
{
	prepare($FORM{lease}, qw(ok bad ok));
	refuse($CLAIM);
	subscribe(@EFFECT, @SLOW, qw(--max-attempts 2 --on-error discard));
	drain();
	is(effects() . ';' . unfinished(), '1,3;2 2', 'a row that refuses only its lease loses an attempt');
	like($sql->('SELECT message FROM ruststream_failure'), qr/\Ano entry[^\n]*\z/, '.. and has one failure');
	$sql->(why(2)->{remedy});
	drain();
	is($sql->('SELECT outcome FROM jobs WHERE id = 2'), 'dead', '.. and alone, it is dead at max_attempts');

	prepare($FORM{lease}, qw(bad ok));
	$sql->(
		$server
		? q{ALTER TABLE jobs ADD CONSTRAINT no_lease CHECK (payload <> 'bad' OR lease IS NULL)}
		: q{ALTER TABLE jobs ADD extra CONSTRAINT no_lease CHECK (payload <> 'bad' OR lease IS NULL)});
	subscribe(qw(--exec true --max-attempts 1));
	drain();
	is(list('SELECT outcome FROM jobs ORDER BY id'), 'dead,completed', 'a CHECK fails one task of a program');
	like(why(1)->{explanation}, qr/no_lease/, '.. and why names the constraint');
	return;
}

sub keeps_order
{
	for my $roles (
		[ qw(--partition-key part), @{ $FORM{lease} } ],
		[ qw(--partition-key part), @{ $FORM{advisory_lock} } ],
		[ qw(--fifo --group part), @{ $FORM{lease} } ])
	{
		my $is_fifo = $roles->[0] eq '--fifo';

		prepare($roles, qw(bad bad ok ok));
		$sql->(q{UPDATE jobs SET part = 'other' WHERE id = 4});
		refuse(q{NEW.payload = 'bad' AND NEW.done IS NULL AND } . ("@$roles" =~ /lease/ ? $CLAIM : 'TRUE'));
		subscribe(@EFFECT, @SLOW, qw(--max-attempts 5 --on-error retry_after));
		drain() for 1 .. 2;
		is(effects() . ';' . failures(), ($is_fifo ? '' : 4) . ';1 1', "@$roles: later rows wait behind a refused one");
		like(why(3)->{explanation}, qr/waits for task 1.*cannot be claimed/, '.. and why says so');
		$sql->('DROP TRIGGER refuse');
		drain();
		is(list('SELECT id FROM effect WHERE id < 4 ORDER BY number'), '1,2,3', '.. and they keep their order');
	}

	prepare([ qw(--partition-key part), @{ $FORM{lease} } ], qw(ok ok bad ok));
	$sql->(q{UPDATE jobs SET part = 'other' WHERE id = 4});
	refuse($ANY_WRITE);
	subscribe(@EFFECT, @SLOW, '--coalescing');
	drain() for 1 .. 2;
	is(effects() . ';' . failures(), '4;3 1', 'with coalescing, the newest row of a key fails alone');
	return;
}

sub serves_each_handler
{
	my @payloads = qw(ok ok bad ok bad bad ok ok);
	my $GOOD = '1,2,4,7,8';
	my $completed = sub { list(q{SELECT id FROM jobs WHERE outcome = 'completed' ORDER BY id}) };

	for my $form (qw(lease advisory_lock))
	{
		prepare($FORM{$form}, @payloads);
		refuse($ANY_WRITE);
		subscribe(qw(--exec true --batch-size 5), @SLOW);
		drain();
		is($completed->() . ';' . failures(), "$GOOD;3 1,5 1,6 1", "$form: batches omit the refused rows");
	}

	prepare($FORM{lease}, @payloads);
	refuse($ANY_WRITE);
	subscribe(@SLOW);
	open(my $ids, '-|', program('refused_call'), $url) or die "refused_call: $!";
	is(join(',', map { s/\n//r } readline $ids), $GOOD, 'a callback gets the good rows');
	close $ids;

	my $listener = IO::Socket::INET->new(Listen => 20, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
	prepare($FORM{lease}, @payloads);
	refuse($ANY_WRITE);
	subscribe('--exec', 'http://127.0.0.1:' . $listener->sockport, @SLOW);
	my $worker = start({ no_proxy => '*' }, 'work', $url, '--drain');
	for my $socket (map { $listener->accept // die "no request has arrived\n" } 1 .. 5)
	{
		do { local $/ = "\r\n\r\nok"; readline $socket };
		print $socket "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
		close $socket;
	}
	finish($worker);
	is($completed->() . ';' . failures(), "$GOOD;3 1,5 1,6 1", 'a URL gets the good rows');
	return;
}

sub passes_many_rows
{
	my $count = 300;

	prepare($FORM{lease}, ('bad') x $count, 'ok');
	refuse($ANY_WRITE);
	subscribe(@EFFECT, @SLOW);
	my (undef, $trace) = run('work', $url, qw(--drain --trace));
	is(effects(), $count + 1, 'a good row runs behind many bad ones');
	is( $sql->('SELECT COUNT(DISTINCT id), COUNT(*) FROM ruststream_failure') =~ tr/|/ /r,
		"$count $count",
		'.. each of which fails once');
	cmp_ok(scalar(() = $trace =~ /^BEGIN/mg), '<', 10 * $count, '.. after a few transactions');
	return;
}

sub computes_no_key
{
	prepare($FORM{advisory_lock}, qw(ok bad ok));
	$sql->( q{UPDATE jobs SET part = CASE WHEN id = 2 THEN }
		  . ($server ? q{CONCAT('a', CHAR(0))} : q{'a' || char(0)})
		  . ' ELSE id END');
	must('attach', $url,
		qw(jobs --id id --attempt attempt --processed-at done --outcome outcome --lock-key {part} --create-index),
		'--no-guard');
	subscribe(@EFFECT, qw(--max-attempts 1));
	drain();
	is(effects(), '1,3', 'a lock key with a zero byte stops no other task');
	like(why(2)->{explanation}, qr/died.*zero byte/, '.. and makes its own task dead');
	return;
}

sub only_on_sqlite
{
	for my $form (qw(lease advisory_lock))
	{
		prepare($FORM{$form}, qw(1 1 7 1 1));
		$sql->( 'CREATE TABLE IF NOT EXISTS account (id INTEGER PRIMARY KEY); REPLACE INTO account VALUES (1);'
			  . 'CREATE TABLE IF NOT EXISTS audit (account REFERENCES account DEFERRABLE INITIALLY DEFERRED);'
			  . 'CREATE TRIGGER log AFTER UPDATE ON jobs BEGIN INSERT INTO audit VALUES (new.payload); END');
		subscribe(@EFFECT, @SLOW, qw(--max-attempts 1), $form eq 'lease' ? qw(--deliveries-per-commit 2) : ());
		drain();
		is(effects() . ';' . failures(), '1,2,4,5;3 1', "$form: a row that refuses the claim's commit fails alone");
	}

	for my $how (q{RAISE(ROLLBACK, 'no entry')}, 'RAISE(IGNORE)')
	{
		for my $form (qw(lease advisory_lock))
		{
			prepare($FORM{$form}, qw(ok bad ok));
			refuse($ANY_WRITE, $how);
			subscribe(@EFFECT, @SLOW, qw(--max-attempts 1));
			drain();
			is(effects() . ';' . failures(), '1,3;2 1', "$form: so does a row with $how");
		}
	}

	prepare($FORM{advisory_lock}, qw({} bad {}));
	$sql->(q{ALTER TABLE jobs ADD COLUMN computed TEXT AS (id || json(payload))});
	must('attach', $url, qw(jobs --id id --processed-at done --lock-key {computed} --create-index --no-guard));
	subscribe(@EFFECT, @SLOW);
	drain();
	is(effects() . ';' . failures(), '1,3;2 1', 'so does a row whose lock key cannot be computed');

	must('create-queue', $url, 'large');
	$sql->(q{INSERT INTO large (headers) VALUES (json_object('a', printf('%.*c', 3000000, 'x'))), ('{}')});
	must('subscribe', $url, qw(large large --exec true --on-decode-error discard));
	run('work', $url, qw(large --drain));
	is(list('SELECT outcome FROM large ORDER BY id'),
		'discarded,completed', 'the decode policy settles a task whose headers no program can get');
	must('unsubscribe', $url, 'large');

	prepare($FORM{lease}, ('x' x 20_000) x 2);
	subscribe(@SLOW);
	system(program('refused_call'), $url, 10_000);
	is( list('SELECT id, sqlstate FROM ruststream_failure'),
		'1 SQLITE_TOOBIG,2 SQLITE_TOOBIG',
		'rows that are too large fail, even without a good row');
	return;
}

sub only_on_mysql
{
	prepare($FORM{lease}, 'ok');
	$sql->( "DELIMITER //\nCREATE TRIGGER log BEFORE UPDATE ON jobs FOR EACH ROW"
		  . " IF NEW.lease IS NOT NULL THEN INSERT INTO absent VALUES (NEW.id); END IF//\nDELIMITER ;\nDO 0");
	subscribe(@EFFECT, qw(--max-attempts 1));
	like((drain())[2], qr/absent/, 'a worker names the table that a trigger lacks');
	is(failures() . unfinished(), '1 1', '.. and does not blame a lone task for that');

	prepare([qw(--partition-key part)], qw(ok ok));
	$sql->(q{UPDATE jobs SET part = CONCAT('a', CHAR(0), id)});
	subscribe(@EFFECT);
	drain();
	is(effects(), '1,2', 'a partition key can contain a zero byte');
	return if $server->is_mariadb;

	# MariaDB only warns if it cannot compute a column.
	prepare($FORM{row_lock}, qw(ok ok ok));
	$sql->( q{UPDATE jobs SET part = IF(id = 2, '9223372036854775807', '1'); ALTER TABLE jobs DROP payload;}
		  . 'ALTER TABLE jobs ADD payload BIGINT AS (CAST(part AS SIGNED) + 1) VIRTUAL');
	subscribe(@EFFECT, @SLOW);
	drain();
	is(effects() . ';' . failures(), '1,3;2 1', 'row_lock: a row that cannot be read fails alone');
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	$sql->('CREATE TABLE effect (number INTEGER PRIMARY KEY' . ($server ? ' AUTO_INCREMENT' : '') . ', id INT)');
	for my $form (qw(lease advisory_lock))
	{
		waits_outside_row($form);
		breaks_if_all_fail($form);
	}
	breaks_if_tasks_arrive_singly();
	counts_attempts();
	keeps_order();
	serves_each_handler();
	passes_many_rows();
	computes_no_key();
	$server ? only_on_mysql() : only_on_sqlite();
};

done_testing();
