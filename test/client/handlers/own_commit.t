# Programs and receivers that complete their task in their own transaction, as in docs/editions/client.md.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Digest::SHA qw(hmac_sha256);
use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::INET;
use MIME::Base64;
use Test::More;
use Text::ParseWords qw(shellwords);

my $GUIDE = 'editions/client.md';
my $KEY = 'the key of the application';
my $TASKS = 40;
my $EXAMPLES = "$FindBin::Bin/../../../examples/receivers";
my $place = tempdir(CLEANUP => 1);
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_' . encode_base64($KEY, '');
local $ENV{no_proxy} = '*';
local $SIG{PIPE} = 'IGNORE';
my ($url, $sql, $server, $receiver, $port);

END { local $?; kill_receiver(); }

sub ask { return $sql->(@_) =~ tr/|\t\n/  ,/r; }
sub sqlite_file { return $url =~ s/^sqlite://r; }

sub counters
{
	return ask("SELECT acked, failed, lease_lost FROM ruststream_counter WHERE subscription = '$_[0]'");
}

# Return the guide's statement for a table and an id, without the test of the group.
sub statement
{
	my ($table, $id) = @_;
	my $text = documented($GUIDE, qr/^(UPDATE job .*?)\n```/ms) =~ s/job/$table/r =~ s/\?/$id/r;

	$text =~ s/group_name = 'credit'\s+AND //;
	return $server ? $text : $text =~ s/UTC_TIMESTAMP\(6\)/datetime('now')/r;
}

# Return a shell command that runs SQL.
sub command
{
	my @shell = $server ? ($server->client, 'app') : ('sqlite3', '-cmd', '.timeout 60000', sqlite_file());
	return qq{echo "$_[0];" | } . join ' ', map { "'$_'" } @shell;
}

# Subscribe a program that completes its task, and then runs a command.
sub subscribe_program
{
	my ($table, $then, @options) = @_;
	must('subscribe', $url, $table, $table, '--exec', command(statement($table, '$RUSTSTREAM_ID')) . "; $then",
		@options);
	return;
}

sub check_answers
{
	my @answers = (
		'true', 'exit 1', 'kill -9 $$', map { "echo $_ >\$RUSTSTREAM_OUTCOME" } 'retry',
		'snooze 30', 'discard', 'dead_letter');
	my $cases = join ' ', map { "$_) $answers[$_ - 1];;" } 1 .. @answers;

	must('create-queue', $url, qw(answers --form lease));
	subscribe_program('answers', "case \$RUSTSTREAM_ID in $cases esac", qw(--max-attempts 1));
	ask('INSERT INTO answers (payload) VALUES ' . join ', ', ("('1')") x @answers);
	my (undef, undef, $log) = run('work', $url, qw(answers --drain));
	is(ask(q{SELECT COUNT(*) FROM answers WHERE outcome = 'completed' AND locked_until IS NULL}),
		7, 'a task stays completed after any answer, and the worker clears the lease');
	is(counters('answers'), '7 0 0', '.. and counts it as acked');
	is(ask('SELECT COUNT(*) FROM ruststream_failure'), 0, '.. and records no failure');
	like($log, qr/row 2 is completed, although .*status 1/, '.. but logs the error');

	must('create-queue', $url, qw(stopped --form lease));
	unlink "$place/committed";
	subscribe_program('stopped', "touch $place/committed; exec sleep 600");
	must('publish', $url, qw(stopped 1));
	my $worker = start({}, 'work', $url, 'stopped');
	appears("$place/committed");
	is((run('cancel', $url, qw(stopped 1)))[1], "false\n", 'a cancel after the commit is too late');
	kill $_, $worker->{pid} for qw(INT TERM);
	unlike((finish($worker))[2], qr/released row/, 'a shutdown does not release a completed task');
	is(counters('stopped'), '1 0 0', '.. but counts it');

	must('create-queue', $url, qw(inside --form lease));
	must('subscribe', $url, qw(inside inside --lease 1h --handler), statement('inside', ':id'));
	must('publish', $url, qw(inside 1));
	run('work', $url, qw(inside --drain));
	is(counters('inside'), '0 1 0', "a handler inside the worker's transaction fails");
	is(ask('SELECT COUNT(processed_at) FROM inside'), 0, '.. and rolls back');
	return;
}

sub check_kinds_of_queues
{
	my $all = '1 completed,2 completed,3 completed';

	# Each kind has a name, the options of queue and subscription, a column for the name, the calls and the final rows.
	for (
		[ 'keyed', '--partition-key', '', 'partition_key', '123', $all ],
		[ 'fifo', '--groups --fifo', '--on-error retry_after', 'group_name', '123', $all ],
		[
			'bundled', '--partition-key', '--coalescing --create-index',
			'partition_key', '3', '1 discarded,2 discarded,3 completed'
		],
		[ 'deleting', '--groups --retention 0', '', 'group_name', '123', '' ])
	{
		my ($name, $queue, $subscription, $column, $calls, $rows) = @$_;

		unlink "$place/calls";
		must('create-queue', $url, $name, qw(--form lease), split ' ', $queue);
		subscribe_program($name, "printf \$RUSTSTREAM_ID >>$place/calls; exit 1", split ' ', $subscription);
		ask("INSERT INTO $name ($column, payload) VALUES " . join ', ', ("('$name', '1')") x 3);
		run('work', $url, $name, '--drain');
		is(ClientTest::contents("$place/calls"), $calls, "$name: the tasks run once, in order");
		is(ask("SELECT id, outcome FROM $name ORDER BY id"), $rows, '.. and finish');
		is(counters($name), length($calls) . ' 0 0', '.. and count as acked');
	}

	my $invoice = statement('orders', '$RUSTSTREAM_ID') =~ s/, outcome = \S+//r =~ s/processed_at/invoiced_at/gr;
	ask(    'CREATE TABLE orders (id INTEGER PRIMARY KEY, locked_until DATETIME, invoiced_at DATETIME);'
		  . 'INSERT INTO orders (id) VALUES (1), (2)');
	must('attach', $url,
		qw(orders --id id --locked-until locked_until --processed-at invoiced_at --guard --create-index));
	must('subscribe', $url, qw(orders orders --exec), command($invoice) . '; [ $RUSTSTREAM_ID = 1 ]');
	run('work', $url, qw(orders --drain));
	is(ask('SELECT COUNT(invoiced_at), COUNT(locked_until) FROM orders'), '2 0', 'an attached table needs no outcome');
	is(counters('orders'), '2 0 0', '.. and its tasks count as acked');
	return;
}

sub kill_receiver
{
	return if !$receiver;
	kill 'KILL', $receiver;
	waitpid($receiver, 0);
	undef $receiver;
	return;
}

# Kill the receiver, and start one from a file, on a new port.
sub restart_receiver
{
	my ($file) = @_;

	kill_receiver();
	unlink "$place/log";
	$receiver = fork() // die "fork: $!";
	if ($receiver == 0)
	{
		open(STDOUT, '>', "$place/log") or die "$place/log: $!";
		open(STDERR, '>&', \*STDOUT) or die "dup: $!";
		$ENV{PORT} = 0;
		$ENV{DATABASE_FILE} = sqlite_file() if !$server;
		exec 'ruby', $file if $file =~ /\.rb$/;
		exec 'env', 'DATABASE_URL=mysql://root@localhost/app?socketPath=' . $server->socket, 'node', $file
		  if $file =~ /\.mjs$/;
		exec 'env', 'DATABASE_USER=root', 'DATABASE_DSN=mysql:dbname=app;unix_socket=' . $server->socket,
		  qw(php -d display_errors=1 -S 127.0.0.1:0), $file
		  if $file =~ /\.php$/;
		exec $file or die "$file: $!";
	}
	eventually
	{
		die 'the receiver has exited: ', ClientTest::contents("$place/log") if has_ended({ pid => $receiver });
		($port) = ClientTest::contents("$place/log") =~ /(?:port=|127\.0\.0\.1:)(\d+)\D/;
	};
	return;
}

# The same for a changed copy of a receiver, which gets this file name.
sub restart_receiver_with
{
	my ($name, $source) = @_;

	open(my $copy, '>', "$place/$name") or die "$place/$name: $!";
	print $copy $source;
	close $copy;
	restart_receiver("$place/$name");
	return;
}

# Send a request to the receiver, and return the connection.
sub send_request
{
	my $socket = IO::Socket::INET->new("127.0.0.1:$port") or die "connect: $!";
	print $socket @_;
	return $socket;
}

sub status_of { return (split ' ', readline $_[0])[1]; }

# Accept a connection, and return it with its request.  A killed worker can leave an incomplete request.
sub accept_request
{
	my ($listener) = @_;
	my $from = $listener->accept // return;
	my $head = do { local $/ = "\r\n\r\n"; readline $from };
	my ($length) = ($head // '') =~ /^Content-Length: (\d+)/m or return;

	return if (read($from, my $body, $length) // 0) < $length;
	return ($from, $head . $body);
}

# Return a signed request.  Its body and its unsigned header belong to another task.
sub request
{
	my ($id, $time, $key) = @_;
	my $body = '{"account": 8, "amount": 999}';

	return join "\r\n", 'POST / HTTP/1.0', "Webhook-Id: $id", 'Idempotency-Key: 1', "Webhook-Timestamp: $time",
	  'Webhook-Signature: v1,old v1,' . encode_base64(hmac_sha256("$id.$time.$body", $key // $KEY), ''),
	  'Content-Type: application/json', 'Content-Length: ' . length($body), '', $body;
}

# Insert a task of the group credit that looks as if a worker had claimed it.
sub insert_running
{
	my ($id, $amount) = @_;
	ask(    'INSERT INTO job (id, group_name, payload, locked_until) '
		  . qq{VALUES ($id, 'credit', '{"account": 8, "amount": $amount}', '2100-01-01')});
	return;
}

# Run the guide's commands, and then a task whose write fails.
sub check_guide
{
	my ($trace) = @_;

	for my $line (documented($GUIDE, qr/^## Handlers in your application\n(.*?)^## /ms) =~ /^ruststream (.*)/mg)
	{
		must(map { s/\$url/$url/r =~ s/:8000/:$port/r } shellwords($line));
	}
	is(ask('SELECT account, amount FROM credits'), '7 100', "the guide's commands save a credit");
	is(counters('credit'), '1 0 0', '.. and its task counts as acked');

	must('subscribe', $url, qw(credit job --max-attempts 1 --url), "http://127.0.0.1:$port/");
	must('publish', $url, 'job', '{"account": 7, "amount": null}', qw(--group credit));
	run('work', $url, qw(credit --drain));
	like(
		ask(documented($GUIDE, qr/^(SELECT .* FROM ruststream_failure\n.*)/m)),
		qr/^2 1 HTTP status 500: .*$trace/,
		"the receiver's error reaches ruststream_failure");
	return;
}

sub check_requests
{
	ask('DELETE FROM credits; DELETE FROM job');
	insert_running($_, $_ == 5 ? 'null' : 5) for 2 .. 5;
	ask('UPDATE job SET locked_until = NULL WHERE id = 4');
	must('cancel', $url, qw(job 3));
	for (
		[ request(1, time) =~ s/Webhook-Id: 1/Webhook-Id: 2/r, 401, 'a changed id' ],
		[ request(2, time) =~ s/9}/6}/r, 401, 'a changed body' ],
		[ request(2, time) =~ s/Webhook-Signature/Other/r, 401, 'a missing signature' ],
		[ request(2, time, 'the key of a third party'), 401, 'another secret' ],
		[ request(2, time - 3600), 401, 'an old request' ],
		[ request(5, time), 500, 'a failing write' ],
		[ request(5, time), 500, 'its retry, which finds the task still running,' ],
		[ request(2, time), 204, 'a valid request' ],
		[ request(2, time), 409, 'a repeated request' ],
		[ request(3, time), 409, 'a cancelled task' ],
		[ request(4, time), 409, 'a waiting task' ])
	{
		my ($request, $status, $name) = @$_;
		is(status_of(send_request($request)), $status, "$name gets $status");
	}
	is(ask('SELECT amount FROM credits'), 5, 'only one of these requests has an effect');
	return;
}

# A worker without names also serves another queue and another group.  Replay their requests to the receiver.
sub check_replays
{
	my $listener = IO::Socket::INET->new(Listen => 10, LocalAddr => '127.0.0.1', Timeout => deadline() - time)
	  or die "listen: $!";
	my $foreign = q{'{"account": 8, "amount": 999}'};
	my (%requests, @unanswered);

	ask('DELETE FROM credits; DELETE FROM job; DELETE FROM other');
	must('subscribe', $url, @$_, '--url', 'http://127.0.0.1:' . $listener->sockport . "/$_->[0]")
	  for [qw(other other)], [qw(refund job)];
	insert_running(1, 5);
	ask(    "INSERT INTO other (id, payload) VALUES (1, $foreign), (2, $foreign);"
		  . "INSERT INTO job (id, group_name, payload) VALUES (3, 'refund', $foreign)");
	my $worker = start({}, 'work', $url);
	for (1 .. 3)
	{
		my ($from, $request) = accept_request($listener) or die 'a request is missing';
		$requests{ join ' ', $request =~ m{^POST /(\w+).*^Webhook-Id: (\d+)}ms } = $request;
		push @unanswered, $from;
	}
	is(join(',', sort keys %requests), 'other 1,other 2,refund 3', 'one worker sends each subscription to its own URL');

	my $replay = sub { return status_of(send_request($requests{ $_[0] })) };
	is($replay->('refund 3'), 409, 'a request for another group is refused');
	is($replay->('other 2'), 409, "a request for another queue is refused if the receiver's queue has no such task");
	is($replay->('other 1'), 204, '.. and otherwise runs the running task with that id');
	is(ask('SELECT amount FROM credits'), 5, ".. with the row's own payload");
	is(ask('SELECT id FROM job WHERE processed_at IS NOT NULL'), 1, '.. and no other task finishes');
	kill 'KILL', $worker->{pid};
	finish($worker);
	return;
}

# Deliver tasks under kills, and return the numbers of missing and of repeated effects.  The test forwards the requests,
# so that it can kill each process both during a request, and between the commit and the arrival of the answer.
sub deliver_under_kills
{
	my ($file) = @_;
	my $proxy = IO::Socket::INET->new(Listen => 100, LocalAddr => '127.0.0.1') or die "listen: $!";
	my $worker;
	my $count = 0;
	my $restart_worker = sub {
		kill 'KILL', $worker->{pid};
		finish($worker);
		$worker = start({}, 'work', $url, 'credit');
	};

	ask('DELETE FROM credits; DELETE FROM job; INSERT INTO job (group_name, payload) VALUES ' . join ', ',
		map { qq{('credit', '{"account": $_, "amount": 1}')} } 1 .. $TASKS);
	must(
		'subscribe', $url,
		qw(credit job --concurrency 3 --lease 2s --retry-delay 10ms --poll-interval 20ms --url),
		'http://127.0.0.1:' . $proxy->sockport);
	$worker = start({}, 'work', $url, 'credit');
	eventually
	{
		while (IO::Select->new($proxy)->can_read(0.1) && $count < 10 * $TASKS)
		{
			my ($from, $request) = accept_request($proxy) or next;
			my $to = send_request($request);

			$count++;
			$restart_worker->() if $count == 5;
			my $status = $count == 10 ? undef : status_of($to);
			$restart_worker->() if $count == 15;
			if ($count == 10 || $count == 20) { restart_receiver($file); }
			else { print $from "HTTP/1.1 $status Status\r\nConnection: close\r\n\r\n"; }
		}
		ask('SELECT COUNT(*) FROM job WHERE processed_at IS NULL') == 0;
	};
	close $proxy;
	kill 'KILL', $worker->{pid};
	finish($worker);
	is(ask(q{SELECT COUNT(*) FROM job WHERE outcome = 'completed'}), $TASKS, 'all tasks complete under kills');
	return ask("SELECT $TASKS - COUNT(DISTINCT account), COUNT(*) - COUNT(DISTINCT account) FROM credits");
}

# Run an application's own transactions in the Ruby receiver, as it is and with the guide's alternative.
sub check_inner_transactions
{
	my ($file) = @_;
	my $application = <<'RUBY';
def transfer(amount)
  Credit.transaction do
    Credit.create!(account: 9, amount: amount)
    raise ActiveRecord::Rollback if amount == 1
    raise ArgumentError if amount == 2
  end
rescue ArgumentError
  nil
end
Credit.after_commit { warn "after_commit in #{Credit.connection.open_transactions} transactions" }
RUBY
	my $given = ClientTest::contents($file) =~ s/^class Credit .*\n\K/$application/mr =~
	  s/Credit\.create!\(account: task.*/transfer(task["amount"])/r;
	my $alternative = $given =~ s/\(joinable: false\)//r =~ s/^  Credit\.transaction\K/(requires_new: true)/mr;

	for ([ 'joinable: false', $given, 1, 'before' ], [ 'requires_new: true', $alternative, 0, 'after' ])
	{
		my ($name, $source, $open, $when) = @$_;

		restart_receiver_with('inner.rb', $source);
		ask('DELETE FROM credits; DELETE FROM job');
		insert_running($_, $_) for 1 .. 3;
		is(join(' ', map { status_of(send_request(request($_, time))) } 1 .. 3),
			'204 204 204', "with $name, a task completes although an inner transaction was abandoned");
		is(ask('SELECT amount FROM credits'), 3, '.. whose writes are rolled back');
		like(
			ClientTest::contents("$place/log"),
			qr/after_commit in $open /,
			".. and after_commit runs $when the commit");
	}
	return;
}

# Build a receiver in a copy of its directory, with the guide's command.  That command must not run in the background,
# or the guide's worker would find no receiver.
sub build
{
	my ($directory, $options) = @_;
	my $command = documented($GUIDE, qr/^\(cd $directory && (.*)\)$/m) . " $options";
	my $output = `(cp -R '$EXAMPLES/$directory' '$place' && cd '$place/$directory' && $command) 2>&1`;

	die "$command: $output" if $?;
	return;
}

# Check a receiver.  The pattern matches its answer to a failed write.
sub check_receiver
{
	my ($file, $trace) = @_;

	subtest(
		$file =~ s{.*/(?=\w+/)}{}r => sub {
			ask(documented($GUIDE, qr/^(CREATE TABLE credits .*)/m));
			restart_receiver($file);
			check_guide($trace);
			check_requests();
			check_replays();
			is(deliver_under_kills($file), '0 0', 'the receiver neither loses nor repeats an effect');
		});
	return;
}

sub check_receivers
{
	my $name = $server ? 'receiver.php' : 'receiver.rb';

	must('create-queue', $url, qw(other --form lease));
	check_receiver("$EXAMPLES/$name", qr/amount.*\Q$name\E:\d+/);
	restart_receiver_with($name, ClientTest::contents("$EXAMPLES/$name") =~ s/Complete the task first.*?\n\n/\n/sr);
	like(deliver_under_kills("$place/$name"), qr/^0 [1-9]/, 'without the statement, the same kills repeat effects');
	check_inner_transactions("$EXAMPLES/$name") if !$server;

	# The guide's commands start again.
	must('unsubscribe', $url, $_) for qw(credit refund);
	must('detach', $url, 'job');
	ask('DROP TABLE job; DROP TABLE credits');
	if ($server)
	{
		build('node', '--prefer-offline --ignore-scripts --no-audit');
		check_receiver("$place/node/receiver.mjs", qr/amount.*receiver\.mjs:\d+/);
	}
	else
	{
		# The tag links the system's SQLite.  Compiling the driver's own copy would take a minute.  Optimizing
		# Go's library, and collecting the compiler's garbage, would take as long.
		local $ENV{GOGC} = 800;
		build('go', q{-modcacherw -tags libsqlite3 -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w'});
		check_receiver("$place/go/receiver", qr/save the credit: .*amount/);
	}
	kill_receiver();
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	check_answers();
	check_kinds_of_queues();
	check_receivers();
	undef $_ for $sql, $server;
};

done_testing();
