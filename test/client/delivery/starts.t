# One attempt is one start of a program or one request, on each database: after shutdowns, crashes and transient
# failures.  The test itself is the web server.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::INET;
use POSIX qw(strftime);
use ServeTest;
use Test::More;

my $directory = tempdir(CLEANUP => 1);
my $listener = IO::Socket::INET->new(Listen => 20, LocalAddr => '127.0.0.1', Timeout => deadline() - time)
  or die "listen: $!";
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_c2VjcmV0';
local $ENV{no_proxy} = '*';

# The program notes its start, and runs as long as its worker.  Like many programs, it exits with 0 on SIGTERM.
my @PROGRAM = ('--exec', "trap 'exit 0' TERM; echo >> $directory/started; while kill -0 \$PPID; do sleep 0.05; done");
my @URL = ('--url', 'http://127.0.0.1:' . $listener->sockport);
my %HANDLER = (program => \@PROGRAM, batch => [ @PROGRAM, qw(--batch-size 2) ], url => \@URL);

my ($url, $sql, $is_postgres);
my $name = 'qaa';    # of the current queue and its subscription
my (@work_options, @publish_options);

sub ask { return $sql->(@_) =~ tr/|\t\n/  ,/r; }
sub outcomes { return ask("SELECT COALESCE(outcome, 'open') FROM $name ORDER BY id"); }
sub work { return start({}, 'work', $url, $name, qw(--grace 0 --drain), @work_options); }
sub publish { return must('publish', $url, $name, '{}', @publish_options); }
sub expire { return ask("UPDATE $_[0] SET locked_until = '2001-01-01 00:00:00' WHERE locked_until IS NOT NULL"); }

sub failures
{
	my $table = $is_postgres ? 'ruststream.failure' : 'ruststream_failure';
	return ask("SELECT attempt, message FROM $table WHERE subscription = '$name' ORDER BY attempt");
}

# Subscribe with a policy that would discard the task after an ordinary error.
sub subscribe
{
	my ($max_attempts, @handler) = @_;

	@work_options = $is_postgres ? splice @handler : ();
	must('subscribe', $url, $name, $name, qw(--on-error discard --max-attempts), $max_attempts, @handler);
	return;
}

# Create a queue with one task, and subscribe.
sub fresh
{
	my ($form, @subscription) = @_;
	my @key = $form eq 'advisory_lock' ? qw(--lock-key task-{id}) : ();

	must('create-queue', $url, ++$name, @key, '--form', split ' ', $form);
	@publish_options = $form =~ /--groups/ ? ('--group', $name) : ();
	push @publish_options, qw(--partition-key k) if $form =~ /--partition-key/;
	subscribe(@subscription);
	publish();
	return;
}

# Read a request from a connection, by default a new one, and return the connection.
sub receive
{
	my $socket = $_[0] // $listener->accept // die "no request has arrived\n";
	my $head = do { local $/ = "\r\n\r\n"; readline $socket };

	read($socket, my $body, ($head =~ /^Content-Length: (\d+)/m)[0]);
	return $socket;
}

sub has_started { return -e "$directory/started" || IO::Select->new($listener)->can_read(0); }

# Run a worker, and send it a signal if its handler starts.  Return the number of starts.
sub interrupt
{
	my ($signal) = @_;
	my $worker = work();

	eventually { has_started() || has_ended($worker) };
	my $starts = has_started() ? 1 : 0;
	kill $signal, $worker->{pid};
	finish($worker);
	$listener->accept if $starts && !unlink "$directory/started";
	return $starts;
}

sub shutdowns
{
	my ($form, $kind) = @_;

	fresh($form, 2, @{ $HANDLER{$kind} });
	publish() if $kind eq 'batch';
	is(interrupt('TERM') . failures(), 1, "$form, $kind: a shutdown is no failure");
	subscribe(1, @{ $HANDLER{$kind} });
	is(interrupt('TERM'), 1, '.. and costs no attempt');
	is(outcomes(), $kind eq 'batch' ? 'dead,dead' : 'dead', '.. but a task with one attempt is dead');
	like(failures(), qr/^1 the worker shut down, and the task has only one attempt/, '.. and says why');
	must('redrive', $url, $name);
	is(interrupt('TERM'), 1, '.. until a redrive');
	return;
}

sub crashes
{
	my ($form, $kind, $max_attempts) = @_;
	my $starts = 0;

	fresh($form, $max_attempts, @{ $HANDLER{$kind} });
	for (0 .. $max_attempts)
	{
		$starts += interrupt('KILL');
		expire($name) if $form =~ /lease/;
		# MySQL releases the locks of a killed worker a little later.
		eventually { $starts += interrupt('KILL'); $starts > $max_attempts || outcomes() eq 'dead' }
		if $form eq 'advisory_lock';
	}
	is("$starts " . outcomes(), "$max_attempts dead", "$form, $kind: max_attempts $max_attempts bounds crashes");
	like(failures(), qr/\b$max_attempts (the lease expired|attempt is above max_attempts)/, '.. which are recorded');
	my ($failures, $counters) =
	  $is_postgres ? qw(ruststream.failure ruststream.stat_subscription) : qw(ruststream_failure ruststream_counter);
	is( ask(    "SELECT attempt - 1, failed, (SELECT COUNT(*) FROM $failures WHERE subscription = '$name')"
			  . " FROM $name, $counters WHERE subscription = '$name'"),
		"$max_attempts $max_attempts $max_attempts",
		'.. and counted once');
	return;
}

# A task kills its workers, and a more urgent task of its partition key or FIFO group arrives before each restart.
sub overtaken_crashes
{
	my ($form, @options) = @_;
	my $log = '';

	fresh("lease $form", 2, @options, '--exec',
		"[ \$RUSTSTREAM_ID != 1 ] || { echo >> $directory/crashed; kill -9 \$PPID; }");
	for (1 .. 3)
	{
		my $worker = work();
		finish($worker);
		$log .= ClientTest::contents("$worker->{files}.err");
		expire($name);
		must('publish', $url, $name, qw({} --priority -1), @publish_options);
	}
	my $starts = -s "$directory/crashed";
	my $failures = failures() =~ s/ the lease expired[^,]*//gr;
	my $logged = join ',', $log =~ /row 1 failed \(attempt (\d+)\)/g;
	unlink "$directory/crashed";
	return join ' ', $starts, outcomes() =~ s/,.*//r, $failures, $logged,
	  ask("SELECT failed FROM ruststream_counter WHERE subscription = '$name'");
}

# A handler stalls, while another worker takes its expired lease and completes the task.
sub overtaken_stall
{
	fresh('lease', 2, qw(--lease 1h --exec),
		"[ \$RUSTSTREAM_ATTEMPT = 2 ] || { : > $directory/stalled; while [ -e $directory/stalled ]; do sleep 0.05; done; }"
	);
	my $stalled = work();
	eventually { -e "$directory/stalled" };
	expire($name);
	finish(work());
	unlink "$directory/stalled";
	finish($stalled);
	is( failures() . ' ' . ask("SELECT failed, lease_lost FROM ruststream_counter WHERE subscription = '$name'"),
		'1 the lease expired before the task was settled 1 1',
		'a worker that has lost its lease to a claim records no second failure');
	return;
}

sub timeouts
{
	my $program = q{trap 'echo ack >$RUSTSTREAM_OUTCOME; exit 0' TERM; while :; do sleep 0.05; done};

	for my $options ([], [qw(--batch-size 2)])
	{
		fresh('lease', 1, '--exec', $program, qw(--timeout 300ms), @$options);
		finish(work());
		is(outcomes(), 'discarded', "on_error applies to a program that exits with 0 after its timeout: @$options");
		is(failures(), '1 the handler was cancelled after its timeout of 300 ms', '.. and the failure is recorded');
	}
	return;
}

sub cleared_lease
{
	my $table = $name;

	$table++;
	fresh(
		'lease', 2,
		qw(--retry-delay 1ms --transactional off --handler),
		"UPDATE $table SET locked_until = NULL WHERE attempt < 5");
	eventually { finish(work()); outcomes() ne 'open' };
	is(outcomes() . ' ' . failures() =~ s/ the task's lease was cleared[^,]*//gr,
		'dead 1,2', 'max_attempts limits a handler that clears its lease and commits');
	return;
}

sub lowered_limit
{
	fresh('lease', 2, qw(--exec true));
	ask("UPDATE $name SET attempt = 5");
	finish(work());
	is(outcomes(), 'completed', 'a waiting task gets one more attempt after max_attempts was lowered');
	return;
}

sub schedules
{
	my $now = strftime('%F %T', gmtime);

	for my $signal (qw(TERM KILL))
	{
		must('subscribe', $url, ++$name, qw(--schedule @yearly --max-attempts 1), @PROGRAM);
		ask("UPDATE ruststream_schedule SET due = '2001-01-01 00:00:00' WHERE id = '$name'");
		my $starts = interrupt($signal);
		expire('ruststream_schedule');
		is($starts + interrupt($signal), 1, "SIG$signal ends a run with one attempt");
		like(failures(), qr/^1 \D+$/, '.. as one failure');
		is(ask("SELECT attempt FROM ruststream_schedule WHERE id = '$name' AND due = run_at"),
			1, '.. and the schedule continues');

		must('subscribe', $url, ++$name, qw(--schedule @yearly), @PROGRAM);
		ask("UPDATE ruststream_schedule SET due = '2001-01-01 00:00:00', planned_by = 'run now' WHERE id = '$name'");
		ask("UPDATE ruststream_schedule SET run_at = '$now' WHERE id = '$name'");
		$starts = interrupt($signal);
		expire('ruststream_schedule');
		is($starts + interrupt($signal), 1, '.. and an extra run always has one attempt');
	}
	return;
}

# MySQL can raise a lock timeout on demand.
sub transient_failures
{
	my $conflict = q{SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1205};

	ask('CREATE TABLE effect (id INT)');
	fresh('lease', 1, qw(--transactional off --handler), "INSERT INTO effect VALUES (:id); $conflict");
	finish(work());
	is(ask('SELECT COUNT(*) FROM effect') . outcomes(), '1dead', 'a transient failure does not repeat the only start');

	# The trigger refuses renewals, so the worker releases the task after each transient failure.
	fresh('lease --partition-key', 1, '--handler', $conflict);
	ask(    "CREATE TRIGGER refuse BEFORE UPDATE ON $name FOR EACH ROW SET NEW.priority ="
		  . ' IF(NEW.attempt = OLD.attempt AND NEW.locked_until IS NOT NULL, NULL, 0)');
	finish(work());
	is(outcomes(), 'discarded', 'behind a key, a released last attempt is not taken for a lost one');
	return;
}

sub connections
{
	my $response = "HTTP/1.1 204 No Content\r\n\r\n";

	fresh('lease', 1, @URL, qw(--concurrency 1));
	publish();
	my $worker = work();
	my $socket = receive();
	print $socket $response;
	print { receive() } $response;
	finish($worker);
	is(outcomes(), 'completed,completed', 'a last attempt does not depend on an old connection');

	fresh('lease', 2, @URL, qw(--concurrency 1));
	publish();
	$worker = work();
	$socket = receive();
	print $socket $response;
	close receive($socket);
	is(readline($listener->accept), undef, 'a request is not repeated if the receiver closes its connection');
	finish($worker);
	like(failures(), qr/^1 .*closed the connection without a response$/, '.. but its attempt fails');
	return;
}

# nginx retires an HTTP/2 connection after 1,000 requests, which would fail the requests that are under way.  The first
# record of a TLS handshake lists the client's protocols in clear text.
sub protocols
{
	fresh('lease', 1, map { s/^http:/https:/r } @URL);
	my $worker = work();
	my $socket = $listener->accept // die "no connection has arrived\n";
	read($socket, my $header, 5);
	read($socket, my $hello, unpack('x3 n', $header));
	close $socket;
	finish($worker);

	my $only_http_1 = pack('n/a', pack('C/a', 'http/1.1'));
	ok(index($hello, $only_http_1) >= 0, 'an HTTPS request offers only HTTP/1.1');
	return;
}

sub file_limit
{
	fresh('lease', 1, @URL, qw(--concurrency 100 --timeout 1s));
	open(my $output, '-|', 'sh', '-c', 'ulimit -n 100; exec "$@" 2>&1',
		'sh', program(), 'work', $url, $name, '--drain', @work_options)
	  or die "sh: $!";
	like(join('', <$output>), qr/100 parallel requests need \d+ open files/, 'too many slots are refused');
	is(outcomes() . failures(), 'open', '.. and no task fails');
	return;
}

# A task that a user has moved or reopened keeps its attempt, which looks like a lost one.
sub moved
{
	my ($form, $max_attempts) = @_;

	fresh($form, $max_attempts, @PROGRAM);
	ask("UPDATE $name SET attempt = 3");
	is(interrupt('KILL'), 0, "$form, max_attempts $max_attempts: a task above the limit does not start");
	like(ask("SELECT headers FROM $name"), qr/attempt is above max_attempts.*lost.*moved/, '.. and names both causes');
	return;
}

sub dead_letter_reader
{
	my @subscribe = ('subscribe', $url, '--max-attempts', 1);

	must('create-queue', $url, ++$name, qw(--form lease --groups --partition-key));
	must(@subscribe, 'pay', $name, qw(--dead-letter refund --handler), "UPDATE $name SET group_name = NULL");
	is((run(@subscribe, 'refund', $name, '--handler', 'SELECT 1'))[2], '', 'a reader of dead letters gets no warning');
	must('publish', $url, $name, qw(1 --group pay --partition-key k));
	run('work', $url, $_, '--drain') for qw(pay refund);
	is(ask("SELECT group_name, outcome FROM $name") =~ tr/|\t/  /r, 'refund completed', '.. and starts the task');
	must('unsubscribe', $url, $_) for qw(pay refund);
	return;
}

sub with_leases
{
	for my $kind (sort keys %HANDLER)
	{
		shutdowns('lease', $kind);
		crashes('lease', $kind, $_) for 1, 2;
	}
	crashes("lease $_", 'program', 2) for '--groups --fifo', '--partition-key';
	timeouts();
	lowered_limit();
	moved('lease --partition-key', 2);
	moved('lease', 1);
	file_limit();
	return;
}

on_each_engine
{
	($url, $sql, my $mysql) = @_;
	with_leases();
	shutdowns('advisory_lock', 'program');
	crashes('advisory_lock', 'program', 1);
	cleared_lease();
	dead_letter_reader();
	is(overtaken_crashes($_), '2 dead 1,2 1,2 2', "$_: overtaken crashes are bounded, and recorded and logged once")
	  for '--groups --fifo', '--partition-key';
	is( overtaken_crashes(qw(--partition-key --coalescing --create-index)),
		'1 discarded 1 1 1',
		'the crash of a replaced task is recorded too');
	overtaken_stall();
	schedules();
	transient_failures() if $mysql;
};

($url, $sql, $is_postgres) = (server()->url =~ s/postgres@/app@/r, \&app, 1);
with_leases();
connections();
protocols();

done_testing();
