# Batches on each engine and in each form: the outcomes that callbacks and programs may return, and batches that lose
# their process, connection or leases.  The conformance suite creates the tables.
use strict;
use warnings;
use Cwd qw(abs_path);
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run start finish eventually program documented long_run store_program);
use CountingProxy;
use File::Temp qw(tempdir);
use IO::Handle;
use IPC::Open2;
use Test::More;

my $home = abs_path("$FindBin::Bin/../../conformance");
my $caller = program('batch_call');
$ENV{RUSTSTREAM} = program();
our $ROLES = [qw(attempt retry_after)];

# ---------------------------------------------------------------- helpers

my ($engine, $form, $scenario);

# Create a queue in the current form, and subscribe to it with batches of ten or with the given settings.
sub fresh
{
	my ($how, %settings) = @_;
	$scenario = {
		form => $form,
		roles => [ @$ROLES, qw(processed_at outcome) ],
		retention => $settings{retention} // 0,
		settings => {}
	};
	@$scenario{qw(roles retention)} = ($ROLES, undef) if $settings{delete_finished};
	$engine->setup($scenario);
	my $refusal = $engine->attach($scenario);
	die $refusal if $refusal;
	$engine->sql('CREATE TABLE noted (' . $engine->columns({ form => '', roles => [] }) . ')');
	run('attach', $engine->url,
		qw(noted --id id --payload payload --lock-key key-{id} --delete-finished --create-index))
	  unless @$how;
	store_program(sub { $engine->sql(@_) }, qw(jobs jobs), $how->[1]) if $form eq 'row_lock' && "@$how" =~ /^--exec/;
	my ($code, undef, $err) = run(
		'subscribe',
		$engine->url,
		'jobs',
		'jobs',
		@$how,
		qw(--transactional off --batch-size),
		$settings{batch_size} // 10,
		'--lease',
		$settings{lease} // '30s',
		'--retry-delay',
		$settings{retry_delay} // '1h',
		'--poll-interval',
		'50ms',
		$settings{max_attempts} ? ('--max-attempts', $settings{max_attempts}) : (),
		$settings{timeout} ? ('--timeout', $settings{timeout}) : ());
	die $err if $code != 0;
	return;
}

sub insert { $engine->insert({ payload => $_ }, $scenario) for @_; return; }

# Return the unfinished rows, or the dead ones.
sub rows
{
	return join ', ', grep { !/ dead$/ } $engine->rows($scenario);
}

sub dead
{
	return join ', ', map { /(.*) dead$/ } $engine->rows($scenario);
}

sub one { return join ' ', $engine->sql($_[0]); }

# Start the worker with the callback.  The test reads its output line by line.
sub call
{
	my $pid = open2(my $out, my $in, $caller, $engine->url, 'jobs');
	$in->autoflush(1);
	return { pid => $pid, out => $out, in => $in, said => [] };
}

# Read the worker's output up to the given line.  Return false if the worker ends first.
sub until_line
{
	my ($child, $wanted) = @_;
	while (defined(my $line = readline($child->{out})))
	{
		chomp $line;
		return 1 if $line eq $wanted;
		push @{ $child->{said} }, $line;
	}
	return 0;
}

sub until_waiting { return until_line($_[0], 'waiting') || die "the handler does not wait\n"; }

# Let a waiting handler continue, and wait for the worker's end.  Return the exit code or -signal, and the remaining output.
sub ended
{
	my ($child) = @_;
	close $child->{in};
	push @{ $child->{said} }, map { s/\n//r } readline($child->{out});
	waitpid($child->{pid}, 0);
	return ($? & 127 ? -($? & 127) : $? >> 8, @{ $child->{said} });
}

sub calls
{
	return join '; ', map { s/^(?:call \d+|row )//r || 'call' } grep { /^(?:call|row) / } @_;
}

# Let the server release the locks of a killed worker, and end its leases.
sub after_kill
{
	$engine->{server}->wait_until_alone if $engine->{server};
	$engine->sql(
		'UPDATE jobs SET locked_until = ' . $engine->value('locked_until', -5) . ' WHERE locked_until IS NOT NULL')
	  if $form eq 'lease';
	return;
}

# ------------------------------------------------------------------ callbacks

sub answers
{
	fresh([]);
	insert(qw(a later discard dead bad unreadable));
	my ($code, @said) = ended(call());
	is($code, 0, "$form: a callback answers each row");
	is( calls(@said),
		'call; a 1; later 1; discard 1; dead 1; bad 1; unreadable 1',
		'.. and gets all rows in one call, in order');
	is(rows(), 'later 2 waiting, bad 2 waiting', '.. each row is settled by its own outcome');
	my $attempt = $form eq 'row_lock' ? 1 : 2;
	is(dead(), "dead $attempt, unreadable $attempt", '.. including dead letters');
	is( one('SELECT message FROM ruststream_failure ORDER BY number'),
		'not now the handler returned dead_letter this one is bad the handler could not decode the payload',
		'.. the reasons are recorded');
	is(one('SELECT failed FROM ruststream_counter'), 4, '.. the failures are counted');
	is(scalar(grep({ /^! .*row 5 failed .*this one is bad/ } @said)), 1, '.. and reported');
	return;
}

sub failures
{
	fresh([], max_attempts => 3);
	insert(qw(a note));
	$engine->insert({ payload => 'b', attempt => 3 }, $scenario);
	insert('whole');
	my ($code, @said) = ended(call());
	is( rows() . ' / ' . dead(),
		'a 2 waiting, note 2 waiting, whole 2 waiting / b ' . ($form eq 'row_lock' ? 3 : 4),
		"$form: if the callback fails, each row fails with its own attempt count");
	is(scalar(grep({ /^! .*batch of 4 rows/ } @said)), 1, '.. the failure is reported once');
	is(one('SELECT COUNT(*) FROM ruststream_failure'), 4, '.. but recorded for each row');
	is( one('SELECT COUNT(*) FROM noted'),
		$form eq 'row_lock' ? 0 : 1,
		'.. and its writes are undone if there is a transaction');
	return;
}

# Use many rows, so that a wrong order would be noticed.
sub order
{
	local $ROLES = [qw(attempt retry_after priority)];
	fresh([], batch_size => 100);
	my (@expected, @rows);
	for my $n (1 .. 60)
	{
		my ($priority, $ago) = ((5, -1, 3)[ $n % 3 ], $n % 4 == 0 ? -9999 : -1000 - $n);
		push @rows,
		  '('
		  . join(', ',
			map { $engine->value(@$_) } [ payload => "r$n" ],
			[ priority => $priority ],
			[ retry_after => $ago ])
		  . ')';
		push @expected, [ $priority, $ago, $n ];
	}
	$engine->sql('INSERT INTO jobs (payload, priority, retry_after) VALUES ' . join ', ', @rows);
	@expected = sort { $a->[0] <=> $b->[0] || $a->[1] <=> $b->[1] || $a->[2] <=> $b->[2] } @expected;
	is( calls(grep { defined } (ended(call()))[ 1 .. 3000 ]) =~ s/(; )+$//r,
		join('; ', 'call', map { "r$_->[2] 1" } @expected),
		"$form: a batch is in claim order");
	return;
}

sub writes
{
	fresh([]);
	insert(qw(note later bad));
	ended(call());
	is(rows(), 'later 2 waiting, bad 2 waiting', "$form: a callback that writes");
	is(one('SELECT COUNT(*) FROM noted'), 1, '.. keeps its writes with every outcome');
	return;
}

sub killed
{
	fresh([]);
	insert(qw(a b wait));
	my $child = call();
	until_waiting($child);
	kill 'KILL', $child->{pid};
	waitpid($child->{pid}, 0);
	after_kill();
	is( calls(ended(call())),
		$form eq 'row_lock' ? 'call; a 1; b 1; wait 1' : 'call; a 2; b 2; wait 2',
		"$form: the rows of a worker that is killed in its handler are delivered again");
	is(rows(), '', '.. and finished');
	return;
}

sub stopped
{
	fresh([], batch_size => 3);
	insert(qw(a b wait c));
	my $child = call();
	until_waiting($child);
	kill 'TERM', $child->{pid};
	print { $child->{in} } "go on\n";
	my ($code, @said) = ended($child);
	is( "$code " . calls(@said),
		'0 call; a 1; b 1; wait 1',
		"$form: a worker that is stopped ends its batch, and begins no other");
	is(rows(), 'c 1', '.. whose rows are settled');
	return;
}

sub session_lost
{
	fresh([]);
	insert(qw(a wait b));
	my $child = call();
	until_waiting($child);
	# Repeat until the sessions are gone, because KILL returns before a session has released its locks.
	eventually { !$engine->{server}->kill_sessions };
	print { $child->{in} } "go on\ngo on\n";
	my ($code, @said) = ended($child);
	is($code, 0, "$form: a connection that is lost in the handler") or diag(join "\n", @said);
	is( calls(@said),
		$form eq 'row_lock' ? 'call; a 1; wait 1; b 1; call; a 1; wait 1; b 1' : 'call; a 1; wait 1; b 1',
		'.. repeats the batch only if its writes were lost too');
	is(rows(), '', '.. and every row ends');
	return;
}

sub leases
{
	# The worker skips a lost row for retry_delay, and a drain waits for it.
	fresh([], lease => '3s', retry_delay => '100ms');
	insert(qw(a wait b));
	my $child = call();
	until_waiting($child);
	my $begun = one('SELECT MIN(locked_until) FROM jobs');
	eventually { one("SELECT '$begun' < " . $engine->value('locked_until', -1)) };
	ok( eventually(
			sub { one('SELECT COUNT(*) FROM jobs WHERE locked_until > ' . $engine->value('locked_until', 1)) == 3 }),
		'lease: each row of a batch is extended while its handler runs');
	my ($other_code, @other_said) = ended(call());
	is_deeply([ $other_code, calls(@other_said) ], [ 0, '' ], '.. so no other worker claims the rows');
	is(rows(), 'a 2 leased, wait 2 leased, b 2 leased', '.. and each has one counted attempt');
	$engine->sql('UPDATE jobs SET locked_until = ' . $engine->value('locked_until', 7200) . " WHERE payload = 'a'");
	print { $child->{in} } "go on\n";
	my ($code, @said) = ended($child);
	is(rows(), 'a 2 leased', '.. a row whose lease was taken stays in the queue');
	is(scalar(grep({ $_ eq '- LEASE LOST' } @said)), 1, '.. only that row is lost');
	is(scalar(grep({ /^! .*row 1 failed .*lease was lost/ } @said)), 1, '.. and the loss is reported');
	return;
}

# ------------------------------------------------------------------- programs

my $READ = 'cat >> \'%s\'';

sub programs
{
	my ($log) = @_;
	my $read = sprintf $READ, $log;
	my $contents = sub {
		open(my $in, '<', $log) or return;
		return map { s/\n//r } <$in>;
	};
	my $answer = sub {
		my ($command, @rows) = @_;
		fresh([ '--exec', "exec >>\$RUSTSTREAM_OUTCOME; $command" ]);
		unlink $log;
		insert(@rows);
		return run('work', $engine->url, '--drain');
	};

	$answer->(
		"$read; test \"\$RUSTSTREAM_ROWS\" = 2 && test \"\$RUSTSTREAM_QUEUE\" = 'jobs' && test -z \"\$RUSTSTREAM_ID\"",
		'a "quoted" one',
		"b\tc");
	is( join("\n", $contents->()) =~ s/@[0-9a-f]{8}"/\@HASH"/gr,
		'{"id":"1","idempotency_key":"1@HASH","attempt":1,"headers":null,"payload":"a \"quoted\" one"}' . "\n"
		  . '{"id":"2","idempotency_key":"2@HASH","attempt":1,"headers":null,"payload":"b\tc"}',
		"$form: a program gets one line of JSON per row");
	is(rows(), '', '.. and acknowledges all of them by its exit status');
	$answer->("$read; echo ack; echo ack; exit 12", qw(a b));
	is(rows(), 'a 2 waiting, b 2 waiting', '.. or fails all of them, whatever it has written');
	$answer->("$read; echo 'retry_after 3600 busy'; echo; echo dead_letter", qw(a b));
	is(rows(), 'a 2 waiting, b 2 waiting', '.. an empty line is not an outcome');
	$answer->("$read; echo 'retry_after 3600 busy'; echo 'fail so it is'; echo undecodable", qw(a b c));
	is( rows() . ' / ' . dead(),
		'a 2 waiting, b 2 waiting / c ' . ($form eq 'row_lock' ? 1 : 2),
		'.. it can write one outcome per row');
	is( one('SELECT message FROM ruststream_failure ORDER BY number'),
		'busy so it is the handler could not decode the payload',
		'.. with a reason');
	$answer->(q{printf 'discard \0\ndiscard %09000d\nack\n'}, qw(a b c));
	is(rows(), '', '.. which may be long, or contain a zero byte');
	my (undef, undef, $err) = $answer->("$read; echo ack", qw(a b));
	like($err, qr/lines for only 1 of 2 rows/, '.. one line for two rows is an error');
	is(rows(), 'a 2 waiting, b 2 waiting', '.. which fails both rows');
	(undef, undef, $err) = $answer->("$read; echo ack; echo done", qw(a b));
	like($err, qr/line 2 of RUSTSTREAM_OUTCOME is not an outcome: "done"/, '.. an unknown word is an error');
	(undef, undef, $err) = $answer->("$read; yes ack | head -n 100000", qw(a b));
	like($err, qr/more than one line per row/, '.. too many lines are an error');
	is(rows(), 'a 2 waiting, b 2 waiting', '.. which fails both rows');
	(undef, undef, $err) = $answer->('echo broken >&2; exit 3', qw(a b));
	like($err, qr/batch of 2 rows.*broken/, '.. the reason for a failure is reported');
	return;
}

# Programs that exceed their timeout, and workers that are stopped.
sub cancelled
{
	my ($log) = @_;
	fresh([ '--exec', 'sleep 60' ], timeout => '200ms');
	insert(qw(a b));
	my (undef, undef, $err) = run('work', $engine->url, '--drain');
	like($err, qr/batch of 2 rows.*cancelled after its timeout/, "$form: a program that is past its timeout");
	is(rows(), 'a 2 waiting, b 2 waiting', '.. has failed for each row');
	fresh([ '--exec', "echo begun > '$log'; sleep 60" ]);
	unlink $log;
	insert(qw(a b));
	my $child = start({}, 'work', $engine->url, '--grace', '50ms');
	eventually { -s $log };
	kill 'TERM', $child->{pid};
	(my $code, undef, $err) = finish($child);
	is($code, 0, 'a worker exits after its grace period');
	like($err, qr/released a batch of 2 rows, starting with row 1/, '.. reports the interrupted batch');
	is(rows(), 'a 1, b 1', '.. and releases its rows at the same attempt');
	return;
}

# The settlement waits for a lock and times out.  It is tried again without running the handler again.
sub busy
{
	fresh([]);
	insert(qw(a wait b));
	my $pid = open2(my $out, my $in, $caller, $engine->url =~ s{busy_timeout=\d+}{busy_timeout=300}r, 'jobs');
	my $child = { pid => $pid, out => $out, in => $in, said => [] };
	until_waiting($child);
	my $locker = open2(
		my $locked, my $gate, 'sqlite3', '-batch',
		'-cmd', '.timeout 10000', $engine->{file}, 'BEGIN IMMEDIATE',
		'.shell echo locked; cat', 'COMMIT');
	readline $locked;
	print { $child->{in} } "go on\n";
	# Hold the lock until the settlement and its first retry have timed out.
	until_line($child, '- ROLLBACK') for 1 .. 2;
	close $gate;
	my ($code, @said) = ended($child);
	waitpid($locker, 0);
	is($code, 0, "$form: a settlement that times out on a lock");
	is(calls(@said), 'call; a 1; wait 1; b 1', '.. is retried without the handler');
	is(rows(), '', '.. until it is done');
	cmp_ok(one('SELECT transient FROM ruststream_counter'), '>=', 1, '.. and counts as a transient failure');
	return;
}

my %SQL = (
	sqlite =>
	  "INSERT INTO noted (payload) SELECT json_extract(value, '\$.payload') || ' ' || json_extract(value, '\$.attempt')"
	  . ' FROM json_each(:payload); %s',
	mariadb =>
	  "INSERT INTO noted (payload) SELECT CONCAT(job.payload, ' ', job.attempt) FROM JSON_TABLE(:payload, '\$[*]' COLUMNS"
	  . " (payload LONGTEXT PATH '\$.payload', attempt INT PATH '\$.attempt')) AS job; %s");
# For each engine, a statement that answers retry_after and a statement that fails.
my %SAY = (
	sqlite => [ 'SELECT ruststream_retry_after(3600)', 'SELECT abs(-9223372036854775808)' ],
	mariadb => [
		q{SET @ruststream_outcome = 'retry_after', @ruststream_delay = 3600},
		q{SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'so'}
	]);

sub statements
{
	my ($name) = @_;
	my $noted = 'SELECT payload FROM noted ORDER BY id';

	fresh([ '--handler', sprintf $SQL{$name}, '' ]);
	insert('a', 'a "quoted" one');
	run('work', $engine->url, '--drain');
	is(rows(), '', "$form: SQL gets the rows as a JSON array");
	is(join(', ', $engine->sql($noted)), 'a 1, a "quoted" one 1', '.. with their payloads and attempts');
	fresh([ '--handler', sprintf $SQL{$name}, $SAY{$name}[0] ]);
	insert(qw(a b));
	run('work', $engine->url, '--drain');
	is(rows(), 'a 2 waiting, b 2 waiting', '.. answers one outcome for all');
	is(one('SELECT COUNT(*) FROM noted'), 2, '.. and keeps its writes');
	fresh([ '--handler', sprintf $SQL{$name}, $SAY{$name}[1] ]);
	insert(qw(a b));
	my (undef, undef, $err) = run('work', $engine->url, '--drain');
	is(rows(), 'a 2 waiting, b 2 waiting', '.. an error fails every row');
	like($err, qr/batch of 2 rows/, '.. is reported once');
	is( one('SELECT COUNT(*) FROM noted'),
		$form eq 'row_lock' ? 0 : 2,
		'.. and its writes are undone if there is a transaction');

	my $example = documented('command-line.md',
		$name eq 'sqlite' ? qr/^INSERT INTO sent (.* json_each.*)/m : qr/^INSERT INTO sent (.* JSON_TABLE.*)/m);
	fresh([ '--handler', "INSERT INTO noted (payload) $example" ]);
	insert(qw(a b));
	run('work', $engine->url, '--drain');
	is(join(', ', $engine->sql($noted)), 'a, b', '.. and the example of docs/command-line.md works');
	return;
}

# After a transient failure the handler is called again, at most ten times, without counting an attempt.
sub transient
{
	fresh([ '--handler', sprintf $SQL{mariadb}, "CALL handle(0, 'transient_once', 1, \@outcome, \@delay)" ]);
	insert(qw(a b));
	run('work', $engine->url, '--drain');
	is(rows(), '', "$form: after a transient failure the handler is called again");
	is( join(', ', $engine->sql('SELECT payload FROM noted ORDER BY id')),
		$form eq 'row_lock' ? 'a 1, b 1' : 'a 1, b 1, a 1, b 1',
		'.. and its writes are undone if there is a transaction');
	fresh([ '--handler', q{SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213} ]);
	insert(qw(a b));
	my (undef, undef, $err) = run('work', $engine->url, '--drain');
	is(rows(), 'a 2 waiting, b 2 waiting', '.. the tenth is a failure of each row');
	is(scalar(() = $err =~ /batch of 2 rows/g), 1, '.. and is reported once');
	is(one('SELECT transient FROM ruststream_counter'), 10, '.. all ten are counted');
	return;
}

# kill -9 at each point: no row is lost, and settled rows are not delivered again.
sub crashes
{
	my ($log) = @_;
	my %points = (
		row_lock => [qw(after_claim after_handler after_settle before_commit after_commit)],
		lease => [qw(after_claim after_claim_commit after_handler after_settle before_commit after_commit)],
		advisory_lock => [qw(after_lock after_take after_handler after_settle after_commit)]);

	fresh([ '--exec', sprintf($READ, $log) ]);
	for my $point (@{ $points{$form} })
	{
		unlink $log;
		$engine->sql('DELETE FROM jobs');
		insert(qw(a b c));
		my ($code) = finish(start({ RUSTSTREAM_FAILPOINT => $point }, 'work', $engine->url, '--drain'));
		is($code, -9, "$form: killed $point");
		after_kill();
		my $left = $point eq 'after_commit' ? 0 : 3;
		is(one('SELECT COUNT(*) FROM jobs'), $left, '.. the unsettled rows remain');
		unlink $log;
		run('work', $engine->url, '--drain');
		is(rows(), '', '.. and are delivered');
		my $again = do { open(my $in, '<', $log) or die "$log: $!" if $left > 0; $left > 0 ? scalar(() = <$in>) : 0 };
		is($again, $left, '.. but the settled rows are not');
	}
	return;
}

# ---------------------------------------------------------------- shared acks

sub insert_many { $engine->sql('INSERT INTO jobs (payload) VALUES ' . join ', ', ("('a')") x $_[0]); return; }

sub costs
{
	my $proxy = $engine->{server} && $form ne 'advisory_lock' && CountingProxy->new($engine->{server});
	my $count = $proxy ? 1000 : 200;
	my %handlers = (acked => 'SELECT :payload');

	$handlers{completed} =
		"UPDATE jobs SET outcome = 'completed', processed_at = "
	  . $engine->value('processed_at', 0)
	  . ' WHERE locked_until IS NOT NULL AND id % 2 = 0'
	  if $form eq 'lease';
	for my $kind (sort keys %handlers)
	{
		for my $retention (0, '1h')
		{
			fresh([ '--handler', $handlers{$kind} ], batch_size => 100, retention => $retention);
			insert_many($count);
			my (undef, $trace) = run('work', ($proxy || $engine)->url, qw(--drain --trace));
			is(one('SELECT acked - failed FROM ruststream_counter'), $count, "$form: $kind rows, retention $retention");
			my $is_done = "outcome = 'completed'" . ($form eq 'lease' ? ' AND locked_until IS NULL' : '');
			is(one("SELECT COUNT(*) FROM jobs WHERE $is_done"), $retention ? $count : 0, '.. are kept or deleted');
			my $commits = grep { $_ eq 'COMMIT' } split /\n/, $trace;
			ok($commits > 0 && $commits <= 0.05 * $count, ".. with $commits commits for $count rows");
			next unless $proxy;
			my $trips = $proxy->take;
			cmp_ok($trips, '<=', 0.5 * $count, ".. and $trips round trips");
		}
	}
	return unless $proxy;
	fresh([], batch_size => 1001);
	insert_many(1001);
	ended(call());
	is(rows() . one('SELECT acked FROM ruststream_counter'), 1001, "$form: a batch can need several lists of ids");
	return;
}

sub undone_ack
{
	fresh([], retention => '1h');
	$engine->sql(
		$engine->{server}
		? "CREATE TRIGGER undo_ack BEFORE UPDATE ON jobs FOR EACH ROW SET NEW.processed_at = IF(NEW.id = 2, NULL, NEW.processed_at)"
		: "CREATE TRIGGER undo_ack AFTER UPDATE OF outcome ON jobs BEGIN UPDATE jobs SET processed_at = NULL WHERE id = 2; END"
	);
	insert(qw(note a b c));
	is( calls(ended(call())),
		'call; note 1; a 1; b 1; c 1' . ($form eq 'row_lock' ? '; call; note 1; b 1; call; c 1' : ''),
		"$form: an undone ack splits the batch only if the handler's writes are undone too");
	is(one('SELECT COUNT(*) FROM noted'), 1, '.. so they commit once');
	is(one('SELECT id FROM jobs WHERE processed_at IS NULL'), 2, '.. the other rows are completed');
	is(one('SELECT message FROM ruststream_failure'), 'the settlement of row 2 was undone', '.. and only one fails');
	is(one('SELECT transient FROM ruststream_counter'), 0, '.. which is no transient failure');
	return;
}

sub cancelled_row
{
	fresh([], retention => '1h');
	insert(qw(a b wait c));
	my $child = call();
	until_waiting($child);
	run('cancel', $engine->url, 'jobs', 2);
	my ($code, @said) = ended($child);
	is( one('SELECT outcome FROM jobs ORDER BY id'),
		'completed cancelled completed completed',
		"$form: a cancel affects only its row");
	is(one('SELECT acked - failed FROM ruststream_counter'), 3, '.. which counts as neither acked nor failed');
	like("@said", qr/(- SETTLE ack ){3,}- COMMIT/, '.. and the others share their commit');
	return;
}

# A batch has most rows of its table, so the server would prefer a scan.
sub locked_neighbour
{
	for my $setting ([ retention => 0 ], [ retention => '1h' ], [ delete_finished => 1 ])
	{
		fresh([], batch_size => 100, @$setting);
		my $unfinished = 'SELECT id FROM jobs' . ($scenario->{retention} ? ' WHERE processed_at IS NULL' : '');
		insert_many(50);
		my $other = $engine->session;
		$other->do('ANALYZE TABLE jobs; BEGIN; SELECT id FROM jobs WHERE id = 25 FOR UPDATE');
		my $child = call();
		ok(eventually(sub { one($unfinished) eq '25' }),
			"$form: a batch does not wait for the lock of another row, @$setting");
		$other->do('ROLLBACK');
		ended($child);
	}
	return;
}

# The shared ack fails, and the failure of the first row then waits for a lock.
sub slow_failure
{
	fresh([], lease => '2s');
	insert(qw(kept a b));
	my $other = $engine->session;
	$other->do('SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; BEGIN; SELECT 1 FROM ruststream_failure FOR UPDATE');
	my $child = call();
	until_line($child, '- SETTLE retry_after');
	my $token = one('SELECT MAX(locked_until) FROM jobs');
	ok(eventually(sub { one("SELECT id FROM jobs WHERE locked_until > '$token' ORDER BY id") eq '2 3' }),
		'lease: after a failed ack, the remaining leases are still renewed');
	$other->do('ROLLBACK');
	ended($child);
	is(rows(), 'kept 2 waiting', '.. until their rows are completed');
	return;
}

# ----------------------------------------------------------------------- all

for my $name (@ARGV ? @ARGV : qw(sqlite mariadb))
{
	require "engines/$name.pm";
	$engine = "Conformance::$name"->new($home);
	my $missing = $engine->available;
	if ($missing)
	{
		note("$name: $missing");
		next;
	}
	for my $each ($name eq 'sqlite' ? qw(lease advisory_lock) : qw(row_lock lease advisory_lock))
	{
		$form = $each;
		subtest "$name: $form" => sub {
			my $log = tempdir(CLEANUP => 1) . '/log';
			crashes($log);
			cancelled($log);
			leases() if $form eq 'lease';
			# The small size has the others in one form.  The conformance suite has batches in each form.
			return unless long_run() || $form eq ($name eq 'sqlite' ? 'lease' : 'row_lock');
			costs();
			undone_ack();
			cancelled_row() if $form ne 'row_lock';
			locked_neighbour() if $engine->{server} && $form ne 'advisory_lock';
			slow_failure() if $engine->{server} && $form eq 'lease';
			answers();
			failures();
			writes();
			order();
			killed();
			stopped();
			session_lost() if $engine->{server};
			busy() if $name eq 'sqlite';
			programs($log);
			statements($name);
			transient() if $name eq 'mariadb';
		};
	}
	$engine->stop;
}
done_testing();
