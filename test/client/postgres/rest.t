# In the plain SQL edition, the idle workers of "ruststream work" rest, and wake at NOTIFY ruststream.
# test/t/plain/plain_rest.pl tests the limits of a rest, and the states.
#
# Most queues here poll once a day, so a task that starts proves that something has woken its worker.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(start finish eventually overview said);
use IO::Socket::INET;
use ServeTest;
use Test::More;
use Time::HiRes qw(time);

my $url = server()->url =~ s/postgres@/app@/r;
my $listener = IO::Socket::INET->new(Listen => 10, LocalAddr => '127.0.0.1', Timeout => 120) or die "listen: $!";
my $target = 'http://127.0.0.1:' . $listener->sockport;
local $ENV{no_proxy} = '*';
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_c2VjcmV0';

# Each queue is named after its kind of handler.  A task with the payload 1 fails at its first attempt.
my %OPTIONS = (
	sql => [],
	exec => [ '--workers', 3, '--exec', 'test "$(cat)$RUSTSTREAM_ATTEMPT" != 11' ],
	url => [ '--url', $target ]);
my @KINDS = sort keys %OPTIONS;
my %worker;

sub work
{
	my ($kind, $address) = @_;
	return $worker{$kind} = start({ PGAPPNAME => $kind }, 'work', $address, $kind, '--trace', @{ $OPTIONS{$kind} });
}
sub trace { return ClientTest::contents("$worker{$_[0]}{files}.out"); }
sub polls { return scalar(() = trace($_[0]) =~ /\.(?:due_handlers|poll_claims)\(/g); }

# Accept a request, and return its connection.
sub receive
{
	my $socket = $listener->accept // die "no request has arrived\n";
	my ($length) = do { local $/ = "\r\n\r\n"; readline $socket }
	  =~ /^Content-Length: (\d+)/m;
	read($socket, my $body, $length);
	return $socket;
}

sub answer
{
	my ($socket, $status) = @_;
	print $socket "HTTP/1.1 $status Status\r\nConnection: close\r\n\r\n";
	return close $socket;
}

# Answer the requests of the kind url with these statuses, and check that all tasks complete.
sub completes
{
	my ($kind, $statuses, $what) = @_;

	answer(receive(), $_) for $kind eq 'url' ? @$statuses : ();
	return becomes(sub { app("SELECT count(*) FROM $kind WHERE outcome IS DISTINCT FROM 'completed'") }, 0, $what);
}

sub await_rest
{
	my $resting = "SELECT count(*) FROM ruststream_internal.heartbeats() WHERE rest > '1 h'";
	return eventually { app($resting) == @KINDS };
}

# The worker of the queue "clock" has the default interval.  Wait until it has sent two heartbeats, ten seconds apart.
sub await_heartbeats
{
	my %seen;
	return eventually
	{
		$seen{ app(q{SELECT seen_at FROM ruststream.external_workers WHERE subscription = 'clock'}) } = 1;
		keys %seen > 2;
	};
}

app(q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql
		AS 'BEGIN ASSERT payload::integer <> 1 OR ruststream.attempt() > 1; END'},
	q{SELECT ruststream.subscribe('clock', ruststream.create_queue('clock'), 'handle')});
for my $kind (@KINDS)
{
	app("SELECT ruststream.subscribe('$kind', ruststream.create_queue('$kind', 'lease'),
			@{[ $kind eq 'sql' ? q{'handle'} : 'NULL' ]}, poll_interval => '1 d', retry_delay => '2 s')");
}

# ---------------------------------------------------------------------- resting

$OPTIONS{clock} = [];
work($_, $url) for 'clock', @KINDS;
ok(await_rest(), 'idle workers announce a long rest');
like(overview($url), qr/"max_wait": *86700\b/, '.. which the alerts add to max_wait');
my $ACTIVITY = "SELECT pid, query_start FROM pg_stat_activity WHERE application_name IN ('sql', 'exec', 'url')
	UNION ALL SELECT pid, seen_at FROM ruststream.external_workers WHERE subscription <> 'clock' ORDER BY 1, 2";
# The sessions of the heartbeats must have closed.
eventually { app("SELECT count(*) FROM pg_stat_activity WHERE application_name IN ('exec', 'url')") == 4 };
my ($began, $polls, $activity) = (time(), polls('clock'), app($ACTIVITY));
await_heartbeats();
is(app($ACTIVITY), $activity, '.. in which they send no statement and no heartbeat');
cmp_ok(polls('clock') - $polls, '<=', 4 + time() - $began, 'by default, an idle worker polls once per second');
is(stop($worker{clock}), 0, '.. and stops during its rest');

# ---------------------------------------------------------------- notifications

my %before = map { $_ => polls($_) } @KINDS;
my $session = server()->session('postgres');
$began = time();
$session->do('NOTIFY ruststream') until polls('url') > $before{url} + 10 || time() > $began + 60;
for my $kind (@KINDS)
{
	ok((eventually { polls($kind) > $before{$kind} }), "$kind: a notification causes a poll");
	cmp_ok(polls($kind) - $before{$kind}, '<=', 2 + 10 * (time() - $began), '.. but a flood only ten per second');
}

my ($function, $trigger) =
  ClientTest::documented('editions/plain-sql.md', qr/(CREATE FUNCTION notify_workers.*?)```/s) =~
  /(.*)(CREATE TRIGGER.*)/s;
app($function, map { $trigger =~ s/emails/$_/r } @KINDS);
my $SQL_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE application_name = 'sql' ORDER BY pid";
my $sessions = app($SQL_SESSIONS);
for my $kind (@KINDS)
{
	app("INSERT INTO $kind (payload) VALUES ('0')");
	completes($kind, [200], "$kind: the guide's trigger wakes a resting worker");
}
is(app($SQL_SESSIONS), $sessions, '.. which has kept a session ready for a SQL handler');

app(q{INSERT INTO url (payload) VALUES ('0')});
my $running = receive();
app(q{INSERT INTO url (payload) VALUES ('0')});
answer(receive(), 200);
is(app("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'url' AND query LIKE '%ruststream.wait%'"),
	0, 'while a request runs, the listening session polls for the free slots');
answer($running, 200);
completes('url', [], '.. and both tasks complete');
is(stop($worker{$_}), 0, "$_: the worker stops") for @KINDS;

# -------------------------------------------------------------------- due times

# From here on, a worker rests as soon as it is idle.
local $ENV{RUSTSTREAM_RESTS_EARLY} = 1;
work($_, $url) for @KINDS;
await_rest();
app(map { "INSERT INTO $_ (payload, retry_after) VALUES ('1', now() + '1 s')" } @KINDS);
completes($_, [ 500, 200 ], "$_: a resting worker meets a due time, and then a retry") for reverse @KINDS;
stop($worker{$_}) for @KINDS;

# -------------------------------------------------------------- a sleeping server

app(map { "DROP TRIGGER notify_workers ON $_" } @KINDS);
work($_, $url) for @KINDS;
await_rest();
my $OURS = "FROM pg_stat_activity WHERE application_name IN ('sql', 'exec', 'url')";
app(q{SELECT ruststream.alter_subscription('clock', poll_interval => '100 ms')});
work('clock', $url);
# A worker that has just started may poll once more, so repeat this if needed.
becomes(
	sub {
		app("SELECT pg_terminate_backend(pid, 60000) $OURS");
		$polls = polls('clock');
		eventually { polls('clock') > $polls + 20 };
		return app("SELECT count(*) $OURS");
	},
	0,
	'if the server closes idle sessions, the workers do not connect before their poll');
is(stop($worker{$_}), 0, "$_: the worker stops") for 'clock', @KINDS;
is(app('SELECT count(*) FROM ruststream.external_workers'), 0, '.. and all of them sign off');

app(map { ("TRUNCATE $_", "SELECT ruststream.alter_subscription('$_', poll_interval => '2 s')") } @KINDS);
work($_, "$url&options=-cidle_session_timeout%3D1000") for @KINDS;
for my $kind (@KINDS)
{
	eventually { polls($kind) > 2 };
	app("INSERT INTO $kind (payload) VALUES ('0')");
	completes($kind, [200], "$kind: the worker connects again for each poll");
	is(stop($worker{$kind}), 0, '.. without an error');
}

# ----------------------------------------------------------------------- pooler

my $pooled = start_pooler(1);
app(map { "SELECT ruststream.alter_subscription('$_', poll_interval => '10 ms')" } @KINDS);
for my $kind (@KINDS)
{
	work($kind, $pooled);
	eventually { polls($kind) > 5 };
	kill 'TERM', $worker{$kind}{pid};
	is(scalar(() = (finish($worker{$kind}))[2] =~ /not listening/g), 1, "$kind: behind a pooler, it says once that it");
}
my @channels = server()->sql($pooled, 'SELECT pg_listening_channels()');
is("@channels", '', '.. does not listen');

done_testing();
