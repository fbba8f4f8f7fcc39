# URLs as handlers, on each database.  The test itself is the web server, so it decides when and how each request is
# answered.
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
use MysqlServer;
use POSIX ();
use ServeTest;
use Socket qw(SOL_SOCKET SO_LINGER);
use Test::More;

my $KEY = "a key\0with a zero";
my $listener = IO::Socket::INET->new(Listen => 200, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
my $target = 'http://127.0.0.1:' . $listener->sockport . '/hook';
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_' . encode_base64($KEY, '');
local $ENV{no_proxy} = '*';
local $SIG{PIPE} = 'IGNORE';

# Read a request from a connection, by default a new one.  Return its headers, and also line, body, socket, and the
# key's id.
sub receive
{
	my $socket = $_[0] // $listener->accept // die "no request has arrived\n";
	my $head = do { local $/ = "\r\n\r\n"; readline $socket };
	my %request = ($head =~ /^([\w-]+): (.*)\r$/mg, line => $head =~ /\A(.*)\r/, socket => $socket);
	read($socket, $request{body}, $request{'Content-Length'});
	($request{id}) = split /@/, $request{'Idempotency-Key'} // '';
	return \%request;
}

# Receive requests without answering any, and return them by their ids.
sub receive_all
{
	return map { my $one = receive(); ($one->{id} => $one) } 1 .. $_[0];
}

sub answer
{
	my ($request, $status, $header, $body) = @_;
	print { $request->{socket} } join "\r\n", "HTTP/1.1 $status Status", 'Connection: close', $header // (), '',
	  $body // '';
	close $request->{socket};
	return;
}

sub signature
{
	return 'v1,' . encode_base64(hmac_sha256(join('.', @{ $_[0] }{qw(Webhook-Id Webhook-Timestamp body)}), $_[1]), '');
}

my $mysql = MysqlServer->new;
my %ENGINE = (
	sqlite => { url => url(), sql => \&sql, time => 'TEXT', json => 'TEXT', failures => 'ruststream_failure' },
	mysql => {
		url => $mysql->url,
		sql => sub { $mysql->sql(@_) },
		time => 'DATETIME',
		json => 'TEXT',
		failures => 'ruststream_failure',
		# InnoDB's own transactions, such as updates of statistics, have the thread id 0.
		# InnoDB refreshes this table only if it was not read for 0.1 s.
		transactions =>
		  'DO SLEEP(0.11); SELECT COUNT(*) FROM information_schema.innodb_trx WHERE trx_mysql_thread_id <> 0'
	},
	postgres => {
		url => server()->url =~ s/postgres@/app@/r,
		sql => \&app,
		time => 'timestamptz',
		json => 'jsonb',
		failures => 'ruststream.failure',
		transactions => "SELECT count(xact_start) FROM pg_stat_activity WHERE application_name = 'ruststream'"
	});
my ($name, $engine);

sub ask { return $engine->{sql}->(@_) =~ tr/|\t\n/  ,/r; }
sub failure { return ask("SELECT message FROM $engine->{failures} WHERE id = '$_[0]'"); }

# Replace the tasks, subscribe with a lease of some seconds and with options, and start a worker.
sub work
{
	my ($ids, $lease, @options) = @_;
	ask('DELETE FROM jobs; INSERT INTO jobs (id, payload, headers) VALUES ' . join ', ',
		map { qq{('$_', '{"n": 1}', '{"trace": "t"}')} } @$ids);
	unshift @options, '--url', $target;
	if ($name eq 'postgres')
	{
		ask("SELECT ruststream.subscribe('s', 'jobs', NULL, retry_delay => '1 h', max_retry_delay => '5 h', lease => '$lease s')"
		);
	}
	else
	{
		my ($code, undef, $err) =
		  run('subscribe', $engine->{url}, qw(s jobs --retry-delay 1h --max-retry-delay 5h --lease),
			$lease, splice @options);
		die $err if $code != 0;
		@options = ('--trace');
	}
	return start({}, 'work', $engine->{url}, qw(s --drain), @options);
}

sub requests
{
	my $worker = work([ 'a', "b\nEvil: 1" ], 1, '--concurrency', 1);
	my $request = receive();
	is( join(' ',
			@$request{qw(line body Content-Type id Ruststream-Attempt Ruststream-Subscription Ruststream-Headers)}),
		'POST /hook HTTP/1.1 {"n": 1} application/json a 1 s {"trace":"t"}',
		"$name: the request");
	is($request->{'Webhook-Signature'}, signature($request, $KEY), '.. is signed');
	my $lease = ask("SELECT locked_until FROM jobs WHERE id = 'a'");
	becomes(sub { ask("SELECT id FROM jobs WHERE locked_until > '$lease'") },
		'a', 'the lease of a slow request is extended');
	print { $request->{socket} } "HTTP/1.1 204 No Content\r\n\r\n";
	$request = receive($request->{socket});
	my $key = $request->{'Idempotency-Key'};
	like($key, qr/\Ab%0AEvil%3A%201@[0-9a-f]{8}\z/, 'the connection is used again, and an id cannot add headers');

	kill 'KILL', $worker->{pid};
	finish($worker);
	# Each secret comes from a file with a byte order mark and CRLF.  Their base64 has no padding, and two characters of it.
	my @keys = ('new', 'k' x 64);
	$worker =
	  start({ RUSTSTREAM_HTTP_SECRET => join ' ', map { "\xEF\xBB\xBFwhsec_" . encode_base64($_, '') . "\r\n" } @keys },
		'work', $engine->{url}, 's', $name eq 'postgres' ? ('--url', $target) : ());
	$request = receive();
	is("@$request{qw(Idempotency-Key Ruststream-Attempt)}", "$key 2",
		'after a kill, the next attempt has the same key');
	is( $request->{'Webhook-Signature'},
		join(' ', map { signature($request, $_) } @keys),
		'two secrets give two signatures');
	kill 'TERM', $worker->{pid};
	said($worker, qr/stopping/);
	answer($request, 200);
	finish($worker);
	is(ask('SELECT COUNT(*) FROM jobs'), 0, '2xx is an ack, also after SIGTERM');
	return;
}

sub responses
{
	my %response = (
		accepted => [ 202, undef, 'x' x 300_000 ],
		busy => [503],
		error => [ 500, undef, "out of \xffink\nmore" ],
		missing => [ 404, 'Retry-After: 3000000000' ],
		seconds => [ 429, 'Retry-After: 3000000000' ],
		date => [ 503, 'Retry-After: Fri, 01 Jan 2100 12:00:00 GMT' ],
		redirect => [ 307, "Location: $target" ],
		truncated => [ 200, 'Content-Length: 100', 'half' ]);
	my $count_failed =
	  'SELECT failed FROM ' . ($name eq 'postgres' ? 'ruststream.stat_subscription' : 'ruststream_counter');
	my $failed_before = ask($count_failed);
	my $worker = work([ keys %response, 'reset' ], 3600, '--concurrency', 9);
	my %request = receive_all(1 + keys %response);
	becomes(sub { ask($engine->{transactions} // 'BEGIN IMMEDIATE; SELECT 0') },
		0, "$name: no transaction stays open during the requests");
	answer($request{$_}, @{ $response{$_} }) for keys %response;
	setsockopt($request{reset}{socket}, SOL_SOCKET, SO_LINGER, pack('ii', 1, 0));
	close $request{reset}{socket};
	like((finish($worker))[2], qr/delivered 9, of which 8 failed/, 'each request has its own outcome');
	is( ask(q{SELECT id FROM jobs WHERE retry_after > '2001-01-01' ORDER BY id}),
		'busy,date,error,missing,redirect,reset,seconds,truncated',
		'.. and only 2xx ends a task');
	# The backoff is about one hour, and max_retry_delay is five.
	my ($early, $late) =
	  map { POSIX::strftime($name eq 'postgres' ? '%FT%T+00:00' : '%F %T', gmtime(time + $_ * 3600)) } 4, 5.5;
	is(ask("SELECT id FROM jobs WHERE retry_after BETWEEN '$early' AND '$late' ORDER BY id"),
		'date,seconds', '429 and 503 obey Retry-After, up to max_retry_delay');
	is(ask($count_failed) - $failed_before, 8, '.. and count as failures');
	my $duration = $name eq 'postgres' ? 'duration' : 'duration_ms';
	is(ask("SELECT COUNT($duration) FROM $engine->{failures} WHERE worker LIKE '%:$worker->{pid}%'"),
		8, 'each failure has its worker and its duration');
	is(failure('error'), 'HTTP status 500: out of ?ink', 'an error is recorded with its body');
	like(failure('redirect'), qr/307 \(redirects are not followed\)/, 'a redirect is a failure');
	like(failure($_), qr/the request failed/, "so is a response that is $_") for qw(reset truncated);

	# The backoff after the fourth attempt is max_retry_delay, less a jitter of up to a quarter.
	ask(q{DELETE FROM jobs; INSERT INTO jobs (id, attempt) VALUES ('soon', 4)});
	my $earliest = POSIX::strftime($name eq 'postgres' ? '%FT%T+00:00' : '%F %T', gmtime(time + 3.5 * 3600));
	$worker = start({}, 'work', $engine->{url}, qw(s --drain), $name eq 'postgres' ? ('--url', $target) : ());
	answer(receive(), 429, 'Retry-After: 600');
	finish($worker);
	is(ask("SELECT id FROM jobs WHERE retry_after > '$earliest'"), 'soon', 'Retry-After does not shorten the backoff');

	if ($name eq 'sqlite')
	{
		ask(qq{DELETE FROM jobs; INSERT INTO jobs (id, headers) VALUES ('odd', '{"a": "\\u0000\\" \xc3\xa9\xf0\x9f\x98\x80",\n"n": 18446744073709551615}')}
		);
		$worker = start({}, 'work', $engine->{url}, qw(s --drain));
		my $odd = receive();
		is( $odd->{'Ruststream-Headers'},
			'{"a":"\u0000\" \u00E9\uD83D\uDE00","n":18446744073709551615}',
			'a request has its headers in ASCII, with exact numbers');
		answer($odd, 200);
		finish($worker);

		my $detail = q{"ruststream-detail": "a \\"secret\\", \\\\"};
		my %sent = ("{$detail}" => '{}', qq({$detail, "a": 1}) => '{"a":1}', qq({"a": 1, $detail}) => '{"a":1}');
		for my $headers (sort keys %sent)
		{
			ask("DELETE FROM jobs; INSERT INTO jobs (id, headers) VALUES ('dead', '$headers')");
			$worker = start({}, 'work', $engine->{url}, qw(s --drain));
			my $dead = receive();
			is($dead->{'Ruststream-Headers'}, $sent{$headers}, "a request omits the detail of $headers");
			answer($dead, 200);
			finish($worker);
		}
	}

	finish(
		work(
			['slow'],
			3600,
			'--timeout',
			'200ms',
			'--url',
			'http://127.0.0.1:' . (my $silent = IO::Socket::INET->new(Listen => 1, LocalAddr => '127.0.0.1'))->sockport)
	);
	like(failure('slow'), qr/timed out|timeout/i, 'a request ends after its timeout');
	return;
}

# One slot, because libcurl would give the result of a later lookup to the request that hangs.
sub hanging_lookup
{
	my $url = $target =~ s/127\.0\.0\.1/receiver.invalid/r;
	local $ENV{LD_PRELOAD} = program('hanging_lookup');
	my $worker = work([qw(hangs next)], 3600, qw(--concurrency 1 --timeout 2s --url), $url);
	delete $ENV{LD_PRELOAD};
	my $request = receive();
	is($request->{id}, 'next', "$name: a lookup that hangs stops only its own request");
	answer($request, 200);
	like(failure('hangs'), qr/timed out/, '.. until its timeout');
	is((finish($worker))[0], 0, '.. and does not keep the worker from ending');
	return;
}

sub null_payload
{
	my $worker = work(['first'], 3600, '--concurrency', 1);
	my $first = receive();
	ask(q{INSERT INTO jobs (id) VALUES ('null')});
	answer($first, 200);
	my $request = receive();
	is("@$request{qw(id body)}", 'null ', "$name: a NULL payload does not send the row's other columns");
	answer($request, 200);
	finish($worker);
	return;
}

sub parallel
{
	chomp(my $file_limit = `sh -c 'ulimit -Sn'`);
	# The worker inherits a soft limit that is too low for its requests.
	system('prlimit', "--pid=$$", '--nofile=64:') == 0 or die "prlimit has failed\n";
	my $worker = do { local $SIG{PIPE} = 'DEFAULT'; work([ 1 .. 100 ], 3600, '--concurrency', 100) };
	system('prlimit', "--pid=$$", "--nofile=$file_limit:") == 0 or die "prlimit has failed\n";
	my %request = receive_all(100);
	is(keys %request, 100, "$name: 100 requests run in parallel");
	# With an older libcurl, a receiver can cause this signal.
	kill 'PIPE', $worker->{pid};
	for my $id (2 .. 99)
	{
		my ($socket, $status) = ($request{$id}{socket}, $id == 2 ? 500 : 200);
		print $socket "HTTP/1.1 $status Status\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
		readline $socket;    # the worker closes the connection when it has read the response
	}
	kill 'TERM', $worker->{pid};
	said($worker, qr/stopping/);
	is(stop($worker), 0, 'a second signal interrupts the worker');
	is( ask(q{SELECT COUNT(*), COUNT(locked_until), COUNT(CASE WHEN retry_after > '2001-01-01' THEN 1 END) FROM jobs}),
		'3 0 1',
		'.. which settles the answered tasks, and releases the others');
	is(ask('SELECT COUNT(*) FROM jobs WHERE attempt = 1'), 2, '.. at the same attempt');
	return;
}

sub is_closed
{
	my $socket = $_[0]{socket};
	return IO::Select->new($socket)->can_read(60) && eof $socket;
}

sub end_sessions
{
	if ($name eq 'postgres')
	{
		ask("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'ruststream'");
	}
	elsif ($name eq 'mysql')
	{
		$mysql->kill_sessions;
	}
	return;
}

sub slots
{
	my $ids = sub { ask('SELECT id FROM jobs ORDER BY id') };
	my $worker = work([ 'a' .. 'f' ], 3600, qw(--concurrency 3 --timeout 1h));
	my %request = receive_all(3);
	is(ask('SELECT COUNT(locked_until) FROM jobs'), 3, "$name: a worker claims one task per slot");
	becomes(
		sub { ask("SELECT slots, free_slots, running FROM ruststream.external_workers WHERE pid = $worker->{pid}") },
		'3 0 3', '.. and reports them')
	  if $name eq 'postgres';
	answer($request{c}, 200);
	is(answer_in_turn(([200]) x 3), 'd,e,f', 'a slot is refilled while slow requests run');
	becomes($ids, 'a,b', '.. and its answers are settled');
	ask("INSERT INTO jobs (id) VALUES ('new')");
	$request{new} = receive();
	is($request{new}{id}, 'new', 'a new task gets the free slot');

	must('cancel', $engine->{url}, qw(jobs b));
	ask("UPDATE jobs SET locked_until = '2100-01-01' WHERE id = 'new'");
	ok(is_closed($request{b}), 'a cancel ends its request');
	ok(is_closed($request{new}), 'so does a lost lease');
	said($worker, qr/row new .*lease was lost/);
	answer($request{a}, 200);
	finish($worker);
	is($ids->() . failure('b'), 'new', '.. but not the other requests, and a cancel is no failure');

	$worker = work([qw(a b)], 3600, qw(--concurrency 2));
	%request = receive_all(2);
	end_sessions();
	answer($_, 200) for values %request;
	finish($worker);
	is($ids->(), '', 'answers are settled after a lost connection');
	return;
}

sub locked_row
{
	my $session = $mysql->session;
	my $worker = work([qw(a b c d)], 3600, qw(--concurrency 2 --timeout 1h));
	my %request = receive_all(2);
	$session->do("START TRANSACTION; SELECT id FROM jobs WHERE id = 'a' FOR UPDATE");
	answer($request{$_}, 200) for qw(a b);
	is(answer_in_turn([200], [200]), 'c,d', "$name: a locked row holds up no other slot");
	becomes(sub { ask('SELECT id FROM jobs') }, 'a', '.. and no other settlement');
	$session->do('COMMIT');
	like((finish($worker))[2], qr/delivered 4, of which 0 failed/, '.. and its answer counts afterwards');
	return;
}

# A locked table holds up the worker for longer than the leases and the timeouts of its other requests.
sub held_up
{
	my $session = $mysql->session;
	my $worker = work([qw(a b c)], 8, qw(--concurrency 3 --timeout 7s));
	my %request = receive_all(3);
	$session->do('LOCK TABLES jobs READ');
	answer($request{a}, 200);
	becomes(sub { ask('SELECT COUNT(*) FROM jobs WHERE locked_until < UTC_TIMESTAMP()') },
		3, "$name: leases expire while a settlement waits");
	answer($request{b}, 200);
	$session->do('UNLOCK TABLES');
	becomes(sub { ask('SELECT id FROM jobs') }, 'c', '.. but an answer that has arrived meanwhile counts');
	answer($request{c}, 200);
	like((finish($worker))[2], qr/delivered 3, of which 0 failed/, '.. and no request times out or is repeated');
	return;
}

# Check that the next request is that of a new task, and that the running one has lost no attempt.
sub is_not_repeated
{
	my ($worker, $running, $what) = @_;
	ask("INSERT INTO jobs (id) VALUES ('next')");
	my $next = receive();
	is("$next->{id} " . ask("SELECT attempt FROM jobs WHERE id = 'own'"), 'next 2', "$name: $what")
	  or die "the worker would wait for more answers\n";
	answer($_, 200) for $running, $next;
	like((finish($worker))[2], qr/delivered 2, of which 0 failed/, '.. and its answer counts');
	is(ask('SELECT COUNT(*) FROM jobs') . failure('own'), 0, '.. without a recorded failure');
	return;
}

# A trigger lets renewals fail, but not claims, which count an attempt.
sub failed_renewals
{
	my $trigger = 'CREATE TRIGGER refuse BEFORE UPDATE ON jobs FOR EACH ROW';
	my $renews = 'NEW.attempt = OLD.attempt';
	my %create = (
		sqlite => "$trigger WHEN $renews BEGIN SELECT RAISE(ABORT, 'no'); END",
		mysql => "$trigger SET NEW.id = IF($renews, NULL, NEW.id)",
		postgres => q{CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no''; END';}
		  . "$trigger WHEN ($renews) EXECUTE FUNCTION refuse()");
	my $worker = work(['own'], 1, qw(--timeout 1h));
	my $request = receive();
	ask($create{$name});
	# Wait until a second search has found the row.  Prefer the trace, because failed renewals can use up the log's limit.
	my ($file, $found) = $name eq 'postgres' ? ('err', qr/claims wait/) : ('out', qr/CLAIM 1.*CLAIM 1/s);
	eventually { ClientTest::contents("$worker->{files}.$file") =~ $found || IO::Select->new($listener)->can_read(0) };
	ask($name eq 'postgres' ? 'DROP FUNCTION refuse CASCADE' : 'DROP TRIGGER refuse');
	is_not_repeated($worker, $request, 'a worker does not claim its own request after the lease has expired');
	return;
}

# The account is locked out for longer than the lease.
sub outage
{
	ask('CREATE USER sender; GRANT ALL ON app.* TO sender');
	local $engine->{url} = $mysql->url('sender');
	my $worker = work(['own'], 1, qw(--timeout 1h));
	my $request = receive();
	ask('ALTER USER sender ACCOUNT LOCK');
	$mysql->kill_sessions("USER = 'sender'");
	$mysql->wait_for('SELECT COUNT(*) FROM jobs WHERE locked_until < UTC_TIMESTAMP()', 1);
	ask('ALTER USER sender ACCOUNT UNLOCK');
	is_not_repeated($worker, $request, 'a running request is not sent again after an outage');
	return;
}

sub rate_limit
{
	ask("DELETE FROM jobs; INSERT INTO jobs (id) VALUES ('a'), ('b'), ('c')",
		"SELECT ruststream.alter_subscription('s', rate_limit => 1, rate_period => '1 h')");
	my $worker = start({}, 'work', $engine->{url}, qw(s --drain --url), $target);
	answer(receive(), 200);
	becomes(sub { ask('SELECT COUNT(*), COUNT(locked_until) FROM jobs') }, '2 0', 'a rate limit allows no burst');
	ask("SELECT ruststream.alter_subscription('s', rate_period => '20 ms')");
	is(answer_in_turn([200], [200]), 'b,c', '.. and a drain waits for it');
	finish($worker);

	ask("INSERT INTO jobs (id) VALUES ('d'), ('e'), ('f')",
		"SELECT ruststream.alter_subscription('s', rate_period => '500 ms')");
	becomes(sub { ask("SELECT id FROM ruststream.claim('s')") }, 'd', 'another worker uses up the limit');
	run('work', $engine->{url}, qw(s --drain --exec true));
	is(ask('SELECT id FROM jobs'), 'd', '.. and the drain of a program waits too');
	ask('DELETE FROM jobs');
	ask("SELECT ruststream.alter_subscription('s', reset => '{rate_limit, rate_period}')");
	return;
}

# Start a worker for the queue "keyed", answer its requests with these statuses, and return the requests.
sub keyed_requests
{
	my $worker = start({}, 'work', $engine->{url}, 'keyed', $name eq 'postgres' ? ('--url', $target) : ());
	my @requests = map { my $request = receive(); answer($request, $_); $request } @_;
	eventually(sub { ask('SELECT COUNT(*) FROM keyed WHERE outcome IS NULL') == 0 });
	kill 'TERM', $worker->{pid};
	finish($worker);
	return @requests;
}

# Run the due tasks of a subscription with a program, and return what it has printed.
sub printed_by
{
	my ($subscription, $command, @options) = @_;
	my $file = tempdir(CLEANUP => 1) . '/printed';
	my @handler = (@options, '--exec', "$command >> $file");

	if ($name eq 'postgres')
	{
		ask("SELECT ruststream.subscribe('$subscription->[0]', '$subscription->[1]', NULL)");
	}
	else
	{
		must('subscribe', $engine->{url}, @$subscription, @handler);
	}
	must('work', $engine->{url}, $subscription->[0], '--drain', $name eq 'postgres' ? @handler : ());
	open(my $in, '<', $file) or die "$file: $!";
	my $text = do { local $/; readline $in };
	close $in;
	return $text;
}

# Give new sessions a zone in which the clocks go back on 2020-10-25 at 01:00 UTC, or the default zone again.
sub use_local_time
{
	my ($is_local) = @_;

	ask('ALTER ROLE app SET timezone = ' . ($is_local ? "'America/Scoresbysund'" : 'DEFAULT')) if $name eq 'postgres';
	return if $name ne 'mysql';
	ask(    "USE mysql; INSERT INTO time_zone VALUES (9001, 'N'); INSERT INTO time_zone_name VALUES ('Fall', 9001);"
		  . "INSERT INTO time_zone_transition_type VALUES (9001, 0, 3600, 0, 'W'), (9001, 1, 7200, 1, 'S');"
		  . 'INSERT INTO time_zone_transition VALUES (9001, 1600000000, 1), (9001, 1603587600, 0)')
	  if $is_local;
	ask('SET GLOBAL time_zone = ' . ($is_local ? "'Fall'" : 'DEFAULT'));
	return;
}

# The key of a task that has a published_at.
sub keys_with_times
{
	my $in_utc = { sqlite => '', mysql => "SET time_zone = '+00:00';", postgres => "SET timezone = 'UTC';" }->{$name};
	my $overriding = $name eq 'postgres' ? 'OVERRIDING SYSTEM VALUE' : '';
	# As after a restore, each new task gets the id 1.
	my $replace_task = sub {
		my ($column, $value) = @_ ? ('published_at', @_) : qw(priority 0);
		ask("$in_utc DELETE FROM keyed; INSERT INTO keyed (id, payload, $column) $overriding VALUES (1, '7', $value)");
	};
	my $keys = sub {
		join ' ', map { $_->{'Idempotency-Key'} } keyed_requests(@_);
	};
	my $time = "'2020-10-25 01:30:00.001999'";

	must('create-queue', $engine->{url}, qw(keyed --form lease));
	if ($name eq 'postgres')
	{
		ask("SELECT ruststream.subscribe('keyed', 'keyed', NULL, max_attempts => 2, retry_delay => '1 ms')");
	}
	else
	{
		must('subscribe', $engine->{url}, qw(keyed keyed --max-attempts 2 --retry-delay 1ms --url), $target);
	}
	$replace_task->($time);
	my ($first, $retry) = keyed_requests(500, 500);
	my ($hash) = $first->{'Idempotency-Key'} =~ /@([0-9a-f]{8})\z/;
	my $key = "1\@1603589400001\@$hash";
	is("@$first{qw(Idempotency-Key Webhook-Id)}", "$key $key", "$name: the key has published_at in whole milliseconds");
	is($first->{'Webhook-Signature'}, signature({ %$first, 'Webhook-Id' => $key }, $KEY), '.. all of it is signed');
	is($retry->{'Idempotency-Key'}, $key, '.. a retry has the same key');
	use_local_time(1);
	must('redrive', $engine->{url}, 'keyed');
	is($keys->(200), $key, '.. also after redrive, with another worker in another time zone');

	$replace_task->();
	like($keys->(200), qr/\A(?!$key)1@\d{13}\@$hash\z/, 'a new task with an old id has a new key');
	for ('NULL', "'1969-12-31 23:59:58'", $name eq 'postgres' ? "'infinity'" : ())
	{
		$replace_task->($_);
		is($keys->(200), "1\@$hash", "the key has no time if published_at is $_");
	}

	my ($advance) = documented('command-line.md', qr/^\| $name[^|]*\| `(.* 5000000.*)` \|$/mi);
	ask($advance =~ s/jobs/keyed/r);
	must('publish', $engine->{url}, qw(keyed 7));
	like($keys->(200), qr/\A500000[01]\@/, "the reference's statement advances the ids");

	my @attach = (
		'attach', $engine->{url},
		qw(keyed --id id --payload payload --retry-after retry_after --attempt attempt --locked-until locked_until
		  --processed-at processed_at --outcome outcome --guard --create-index --published-at));
	if ($name eq 'sqlite')
	{
		must(@attach, 'published_at');
		# Sequelize writes a space before the offset.
		for ('2020-10-25T03:30:00.001999+02:00', '2020-10-25 01:30:00.001 +00:00', '2020-10-24 23:30:00.001 -02:00')
		{
			$replace_task->("'$_'");
			is($keys->(200), $key, "attach takes the column, and the time may be $_");
		}
		like((run(@attach, 'priority'))[2], qr/cannot be the queue's published_at/, '.. but no column of numbers');
	}
	if ($name eq 'mysql')
	{
		ask(    'DELETE FROM keyed; ALTER TABLE keyed MODIFY published_at TIMESTAMP(6) NULL,'
			  . ' ADD changed DATETIME ON UPDATE CURRENT_TIMESTAMP');
		must(@attach, 'published_at');
		for ([ $time, $key ], [ "'2020-10-25 00:30:00'", "1\@1603585800000\@$hash" ])
		{
			$replace_task->($_->[0]);
			is($keys->(200), $_->[1], "attach takes a TIMESTAMP, and $_->[0] in the repeated hour is right");
		}
		like((run(@attach, $_))[2], qr/cannot be the queue's published_at/, ".. but not the column $_")
		  for qw(changed priority);
	}
	must('unsubscribe', $engine->{url}, 'keyed');

	for ([ $time, $key ], [ 'NULL', "1\@$hash" ])
	{
		$replace_task->($_->[0]);
		is(printed_by([qw(keyed keyed)], 'printenv RUSTSTREAM_IDEMPOTENCY_KEY'),
			"$_->[1]\n", "a program gets the same key if published_at is $_->[0]");
	}
	$replace_task->($time);
	like(
		printed_by([qw(keyed keyed)], 'cat', '--batch-size', 2),
		qr/\A\{"id":"1","idempotency_key":"\Q$key\E",/,
		'.. also in a batch');
	use_local_time(0);
	must('unsubscribe', $engine->{url}, 'keyed');

	must('create-queue', $engine->{url}, qw(twin --form lease));
	ask("$in_utc INSERT INTO twin (id, published_at) $overriding VALUES (1, $time)");
	like(
		printed_by([qw(twin twin)], 'printenv RUSTSTREAM_IDEMPOTENCY_KEY'),
		qr/\A1\@1603589400001\@(?!$hash)[0-9a-f]{8}$/,
		'a task of another queue has another key, despite the same id and time');
	must('unsubscribe', $engine->{url}, 'twin');
	return;
}

sub schedule
{
	run('subscribe', $engine->{url}, qw(tick --schedule @yearly --catch-up --on-error retry --retry-delay 1ms --url),
		$target);
	my $time = (1899 + (gmtime)[5]) . ($name eq 'mysql' ? '-01-01' : '-01-01T00:00:00+00:00');
	ask("UPDATE ruststream_schedule SET run_at = '$time', due = '$time'");
	my $worker = start({}, 'work', $engine->{url}, qw(tick --drain));
	my @keys = map { my $request = receive(); answer($request, $_); $request->{'Idempotency-Key'} } 500, 200, 200;
	finish($worker);
	is($keys[0], $keys[1], "$name: the attempts of a scheduled run have the same key");
	isnt($keys[1], $keys[2], '.. but the next run has another one');

	my @tick = qw(tick --schedule @yearly --catch-up);
	my $command = 'printenv RUSTSTREAM_IDEMPOTENCY_KEY';
	ask("UPDATE ruststream_schedule SET run_at = '$time', due = '$time'");
	is(printed_by(\@tick, $command), "$keys[1]\n$keys[2]\n", '.. and a program gets the same keys');
	return;
}

sub history
{
	ask('INSERT INTO ruststream_failure (at, subscription, queue, message) VALUES ' . join ', ',
		("('2026-01-01', 's', 'jobs', '')") x 1000);
	my $worker = work(['a'], 3600);
	answer(receive(), 429);
	finish($worker);
	is(ask("SELECT COUNT(*) FROM ruststream_failure WHERE subscription = 's'"),
		1000, "$name: the recorded failures are limited");
	return;
}

sub snooze
{
	my $worker = work(['later'], 3600);
	answer(receive(), 202, 'ruststream-snooze: 3000000000');
	like((finish($worker))[2], qr/delivered 1, of which 0 failed/, "$name: a response can snooze its task");
	is(ask("SELECT attempt FROM jobs WHERE retry_after > '2100-01-01'") . failure('later'),
		1, '.. which is no attempt and no failure');
	return;
}

sub cancel
{
	ask("INSERT INTO jobs (id) VALUES ('long')");
	my $worker = start({}, 'work', $engine->{url}, 's');
	my $request = receive();
	ask("UPDATE ruststream_worker SET state = 'cancelling', task = 'long'");
	becomes(
		sub { failure('long') },
		'the request was cancelled',
		"$name: a user can cancel a request, also a worker's first one");
	stop($worker);
	return;
}

# Start a worker for two tasks of one key, in a queue that keeps its dead tasks.
sub work_in_order
{
	my ($on_error) = @_;
	my @options = ('--url', $target);

	ask("DELETE FROM ordered; INSERT INTO ordered (id, partition_key) VALUES ('first', 'k'), ('second', 'k')");
	if ($name eq 'postgres')
	{
		ask("SELECT ruststream.subscribe('o', 'ordered', NULL, on_error => '$on_error', max_attempts => 2, lease => '2 s')"
		);
	}
	else
	{
		my ($code, undef, $err) = run('subscribe', $engine->{url}, qw(o ordered --max-attempts 2 --lease 2 --on-error),
			$on_error, splice @options);
		die $err if $code != 0;
	}
	return start({}, 'work', $engine->{url}, qw(o --grace 0), @options);
}

# Give these responses in turn, and return the ids of their requests.
sub answer_in_turn
{
	return join ',', map { my $request = receive(); answer($request, @$_); $request->{id} } @_;
}

sub policies
{
	my @roles = qw(id partition_key attempt retry_after locked_until processed_at outcome);
	my $outcomes = sub { ask('SELECT outcome FROM ordered ORDER BY id') };

	ask("CREATE TABLE ordered (id VARCHAR(40) NOT NULL PRIMARY KEY, partition_key VARCHAR(40), attempt INTEGER, outcome VARCHAR(20),"
		  . " retry_after $engine->{time} NOT NULL DEFAULT '2000-01-01', locked_until $engine->{time}, processed_at $engine->{time})"
	);
	if ($name eq 'postgres')
	{
		ask("CREATE INDEX ON ordered ($_) WHERE processed_at IS NULL")
		  for 'retry_after, id', 'partition_key, retry_after, id';
		ask('CREATE INDEX ON ordered (partition_key, locked_until) WHERE locked_until IS NOT NULL');
		ask("SELECT ruststream.attach_queue('ordered', " . join(', ', map { "${_}_column => '$_'" } @roles) . ')');
	}
	else
	{
		must('attach', $engine->{url}, qw(ordered --guard --create-index), map { ('--' . tr/_/-/r, $_) } @roles);
	}

	my $worker = work_in_order('retry');
	is(answer_in_turn([ 503, 'Retry-After: 1' ], [200], [410]),
		'first,first,second', "$name: after 503, a task keeps its place");
	becomes($outcomes, 'completed,dead', '410 makes a task dead');
	ask("INSERT INTO ordered (id, partition_key) VALUES ('third', 'k')");
	answer_in_turn([ 429, 'Retry-After: 3000' ]);
	my $lease = ask("SELECT locked_until FROM ordered WHERE id = 'third'");
	becomes(sub { ask("SELECT attempt FROM ordered WHERE locked_until > '$lease'") },
		2, 'the worker keeps the lease during Retry-After');
	ask("INSERT INTO ordered (id, partition_key) VALUES ('u', 'k'), ('v', 'other')");
	is(answer_in_turn([200]), 'v', '.. and serves only the other keys meanwhile');
	ask("INSERT INTO ordered (id) VALUES ('w')");
	my $request = receive();
	must('cancel', $engine->{url}, qw(ordered w));
	ok(is_closed($request), 'a cancel ends the request of a row that is kept');
	stop($worker);

	my $counters = $name eq 'postgres' ? 'ruststream.stat_subscription' : 'ruststream_counter';
	my $count_failed = "SELECT SUM(failed) FROM $counters";
	my $failed_before = ask($count_failed);
	$worker = work_in_order('discard');
	answer_in_turn(([429]) x 4);
	becomes(sub { ask($count_failed) - $failed_before }, 4, 'each 429 counts as a failure');
	becomes($outcomes, 'dead,dead', '429 is retried up to max_attempts, whatever on_error says');
	stop($worker);

	ask($name eq 'postgres'
		? 'CREATE INDEX ON ordered (partition_key, id) WHERE attempt > 1 AND processed_at IS NULL AND locked_until IS NULL'
		: $name eq 'mysql' ? 'CREATE INDEX retries ON ordered (processed_at, partition_key, attempt)'
		: 'CREATE INDEX retries ON ordered (partition_key, attempt) WHERE processed_at IS NULL');
	$worker = work_in_order('retry');
	my $soon = POSIX::strftime('%F %T', gmtime(time + 40 * 60)) . ($name eq 'postgres' ? '+00' : '');
	answer_in_turn([ 429, 'Retry-After: 3000' ]);
	becomes(sub { ask("SELECT id FROM ordered WHERE retry_after > '$soon' AND locked_until IS NULL") },
		'first', 'with the index of retries, the task stores Retry-After');
	stop($worker);
	return;
}

sub custom_headers
{
	local @ENV{qw(RUSTSTREAM_HEADER_A RUSTSTREAM_HEADER_B)} = ("\xEF\xBB\xBFBearer hush\r\n", 'b=1, c');
	my @headers = ('--http-headers', 'Authorization=RUSTSTREAM_HEADER_A, X-Key=RUSTSTREAM_HEADER_B');
	my $worker = work([qw(echo1 echo2)], 60, @headers);
	my $request = receive();
	is("@$request{qw(Authorization X-Key)}", 'Bearer hush b=1, c', "$name: headers come from the environment");
	answer($request, 401, undef, 'hush is wrong');
	answer(receive(), 200, 'Ruststream-Snooze: hush');
	unlike(join(' ', finish($worker), map { ask("SELECT * FROM $_") } 'jobs', $engine->{failures}),
		qr/hush/, '.. and an echo reaches no log or table');
	like(failure($request->{id}), qr/HTTP status 401/, '.. but the status does');

	for my $value (undef, ' ', "hush\r\nEvil: 1")
	{
		local $ENV{RUSTSTREAM_HEADER_B} = $value // '';
		delete $ENV{RUSTSTREAM_HEADER_B} if !defined $value;
		like(
			(finish(work(['a'], 60, @headers)))[2],
			qr/\A(?!.*hush).*HEADER_B (is missing|contains a line break)/s,
			'a bad value is reported');
		is(ask('SELECT COUNT(attempt) FROM jobs'), 0, '.. before any claim');
	}

	my @command =
	  $name eq 'postgres' ? ('work', $engine->{url}, qw(s --drain)) : ('subscribe', $engine->{url}, qw(s jobs));
	my $refusal = sub { (run(@command, '--url', $target, '--http-headers', @_))[2] };
	like($refusal->($_), qr/\A(?!.*hush).*headers is invalid/s, 'an invalid list is refused, but not quoted')
	  for '', 'Authorization: hush', 'A=hush', 'A=RUSTSTREAM_HTTP_SECRET', "A\nB=RUSTSTREAM_HEADER_A";
	like($refusal->("$_=RUSTSTREAM_HEADER_A"), qr/is reserved/, "$_ is reserved") for qw(webhook-id Ruststream-Attempt);
	like((run(@command, qw(--exec true), @headers))[2], qr/needs --url/, 'a program takes no headers');
	like($refusal->('A=RUSTSTREAM_HEADER_A', @headers), qr/only once/, 'a second list does not replace the first');
	return if $name eq 'postgres';

	run('subscribe', $engine->{url}, qw(other --schedule @yearly --url), $target);
	my $time = $name eq 'mysql' ? '2001-01-01' : '2001-01-01T00:00:00+00:00';
	ask("UPDATE ruststream_schedule SET run_at = '$time', due = '$time'");
	$worker = start({}, 'work', $engine->{url});
	my %requests = receive_all(2);
	is(join(' ', grep { $requests{$_}{Authorization} } keys %requests),
		'a', 'another subscription of the process sends none');
	kill 'TERM', $worker->{pid};
	said($worker, qr/stopping/);
	answer($_, 200) for values %requests;
	finish($worker);
	run('unsubscribe', $engine->{url}, 'other');
	return;
}

# Run the reference's examples for this engine in one shell.  Each worker gets one task, and then ends.
sub examples
{
	my $section = documented('command-line.md', qr/^## HTTP handlers\n(.*?)^## /ms);
	my $other = $name eq 'postgres' ? 'SQLite' : 'PostgreSQL';
	my $script = join "\n", grep { !/\A# $other/ } map { split /\n\n/ } $section =~ /^```sh\n(.*?)^```$/msg;
	$script =~ s/^ruststream work (\S+)/ruststream publish $1 outbox 7; ruststream work $1 --drain/mg;
	$script =~ s{sqlite:app.db|postgres://app@/shop}{'$engine->{url}'}g;
	$script =~ s{https://example.com/orders}{$target}g;

	my $place = tempdir(CLEANUP => 1);
	symlink(program(), "$place/ruststream") or die "symlink: $!";
	delete local $ENV{RUSTSTREAM_HTTP_SECRET};
	open(my $shell, '-|', 'sh', '-ec', "cd '$place'; PATH=.:\$PATH; echo hush >shop.token\n$script") or die "sh: $!";
	answer(receive(), 200);
	answer(my $request = receive(), 200);
	ok(close $shell, "$name: the reference's examples run");
	is("@$request{qw(Authorization body)}", 'Bearer hush 7', '.. and the second one sends its header');
	must('unsubscribe', $engine->{url}, 'webhook');
	return;
}

sub refusals
{
	for my $case (
		[ " \r\n", 'is missing or empty' ],
		[ 'hush', 'does not begin with whsec_' ],
		[ 'whsec_hush hush', 'does not begin with whsec_' ],
		(map { [ "whsec_$_", 'is not base64' ] } '', qw(hush! hush1 hush=abc hushA===)),
		[ 'whsec_hush ' x 3, 'more than two secrets' ])
	{
		local $ENV{RUSTSTREAM_HTTP_SECRET} = $case->[0];
		like(
			(finish(work(['a'], 1)))[2],
			qr/\A(?!.*hush).*RUSTSTREAM_HTTP_SECRET .*$case->[1].*whsec_\$\(openssl rand -base64 32\)/s,
			"$name: a worker refuses a secret, and does not print it: $case->[1]");
		is(ask('SELECT COUNT(attempt) FROM jobs'), 0, '.. and claims nothing');
	}

	my @command =
	  $name eq 'postgres' ? ('work', $engine->{url}, qw(s --drain)) : ('subscribe', $engine->{url}, qw(s jobs));
	like((run(@command, '--url', 'file:///etc/passwd'))[2], qr/must begin with http/, 'other schemes are refused');
	like((run(@command, '--url', 'http://[x'))[2], qr/URL is invalid/, 'so is an invalid URL');
	like((run(@command, '--url', $target, qw(--batch-size 2)))[2], qr/se --concurrency/, 'so is a batch');
	like((run(@command, qw(--exec true --concurrency 2)))[2], qr/se --workers/, 'so is concurrency without a URL');
	ask("SELECT ruststream.detach_queue('jobs')",
		"SELECT ruststream.attach_queue('jobs', 'id', delete_finished => true, retry_after_column => 'retry_after')",
		"SELECT ruststream.subscribe('s', 'jobs', NULL)") if $name eq 'postgres';

	if ($name eq 'mysql')
	{
		run('unsubscribe', $engine->{url}, 's');
		run('attach', $engine->{url}, qw(jobs --id id --delete-finished --create-index));
	}
	like((run(@command, '--url', $target))[2], qr/needs a queue with leases/, 'so is the row lock form')
	  if $name ne 'sqlite';
	if ($name eq 'postgres')
	{
		ask("SELECT ruststream.detach_queue('jobs')",
			"SELECT ruststream.attach_queue('jobs', 'id', delete_finished => true, locked_until_column => 'locked_until')",
			"SELECT ruststream.subscribe('s', 'jobs', NULL)");
	}
	else
	{
		run('attach', $engine->{url}, qw(jobs --id id --locked-until locked_until --delete-finished --create-index));
	}
	like((run(@command, '--url', $target))[2], qr/to obey Retry-After/, 'so is a queue without delays');
	return;
}

# Return the messages for a URL on a new queue.  The arguments are the type of the id, and further roles.
sub messages_for
{
	my ($id, @roles) = @_;
	my $is_kept = grep { $_ eq 'processed_at' } @roles;
	my @url = ('--url', $target);

	unshift @roles, qw(id retry_after locked_until);
	ask(    "DROP TABLE IF EXISTS hook; CREATE TABLE hook (id $id, attempt INTEGER, locked_until $engine->{time},"
		  . " retry_after $engine->{time} NOT NULL DEFAULT '2000-01-01', processed_at $engine->{time}, outcome VARCHAR(9))"
	);
	if ($name eq 'postgres')
	{
		ask('CREATE INDEX ON hook (retry_after, id)',
			"SELECT ruststream.attach_queue('hook', delete_finished => true, "
			  . join(', ', map { "${_}_column => '$_'" } @roles) . ')',
			"SELECT ruststream.subscribe('hook', 'hook', NULL)");
		return join '', run('work', $engine->{url}, qw(hook --drain), @url);
	}
	must(
		'attach', $engine->{url},
		qw(hook --create-index),
		$is_kept ? '--guard' : '--delete-finished',
		map { ('--' . tr/_/-/r, $_) } @roles);
	my $messages = join '', run('subscribe', $engine->{url}, qw(hook hook), @url);
	must('unsubscribe', $engine->{url}, 'hook');
	return $messages;
}

sub warnings
{
	my $id = 'INTEGER PRIMARY KEY';

	if ($name eq 'postgres')
	{
		like(messages_for($id), qr/^0.*warning: .* does not count attempts/, 'a URL without attempts gets a warning');
		like(messages_for($id, 'attempt'), qr/^0(?!.*warning)/s, '.. and otherwise none');
		return;
	}
	like(
		messages_for($id, 'processed_at'),
		qr/^0.*warning: .*only a worker's oldest request/,
		"$name: a URL without an outcome column gets a warning");
	is(messages_for($id, qw(processed_at outcome)), 0, '.. and otherwise none');
	return;
}

for (sort keys %ENGINE)
{
	($name, $engine) = ($_, $ENGINE{$_});
	ask("CREATE TABLE jobs (id VARCHAR(40) NOT NULL PRIMARY KEY, payload $engine->{json}, headers $engine->{json}, attempt INTEGER,"
		  . " retry_after $engine->{time} NOT NULL DEFAULT '2000-01-01', locked_until $engine->{time})");
	my @roles = qw(id payload headers attempt retry_after locked_until);
	if ($name eq 'postgres')
	{
		ask('CREATE INDEX ON jobs (retry_after, id)',
			"SELECT ruststream.attach_queue('jobs', delete_finished => true, "
			  . join(', ', map { "${_}_column => '$_'" } @roles) . ')');
	}
	else
	{
		run('install', $engine->{url}, $name eq 'sqlite' ? '--wal' : ());
		run('attach', $engine->{url}, qw(jobs --delete-finished --create-index), map { ('--' . tr/_/-/r, $_) } @roles);
	}
	custom_headers();
	examples();
	requests();
	keys_with_times();
	responses();
	snooze();
	policies();
	hanging_lookup();
	null_payload();
	parallel();
	slots();
	locked_row() if $name eq 'mysql';
	held_up() if $name eq 'mysql';
	rate_limit() if $name eq 'postgres';
	failed_renewals();
	outage() if $name eq 'mysql';

	if ($name ne 'postgres')
	{
		schedule();
		history();
		cancel();
	}
	warnings();
	refusals();
}
$mysql->stop;

done_testing();
