# A worker on PostgreSQL whose polls or heartbeats get no answer.  With TEMP_CONFIG, the server has the extension;
# otherwise it has the plain SQL edition.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest qw(start finish eventually said appears);
use File::Temp qw(tempdir);
use IO::Socket::INET;
use Relay;
use ServeTest;
use Test::More;

my $UNANSWERED = qr/the server has not answered in time/;
my $OURS = "FROM pg_stat_activity WHERE application_name = 'ruststream' AND backend_type = 'client backend'";
my $url = server()->url =~ s/postgres@/app@/r;
my $place = tempdir(CLEANUP => 1);
my $worker;
local $ENV{RUSTSTREAM_ANSWER_SECONDS} = 3;
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'secret';
local $ENV{no_proxy} = '*';

disable_extension_workers();
my $gate = server()->session('postgres');
my $relay = Relay->new(server()->{directory} . '/.s.PGSQL.5432');
my $relayed = "postgres://app@/postgres?host=$relay->{directory}";

# The payload is the advisory lock for which the SQL handler waits.
app(q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql
		AS 'SELECT pg_advisory_xact_lock_shared(payload::integer)'},
	q{SELECT ruststream.subscribe('inside', ruststream.create_queue('inside'), 'handle', workers => 1)},
	q{SELECT ruststream.subscribe('outside', ruststream.create_queue('outside', 'lease'), NULL, lease => '4 s')},
	q{SELECT ruststream.subscribe('locked', ruststream.create_queue('locked'), NULL)});

sub publish { return app("SELECT ruststream.publish('$_[0]', '$_[1]')"); }

sub completes
{
	my ($queue, $id, $name) = @_;
	# A claim with a lease counts the next attempt in advance.
	my $expected = $queue eq 'outside' ? 'completed|2' : 'completed|1';

	return becomes(sub { app("SELECT outcome, attempt FROM $queue WHERE id = $id") }, $expected, $name);
}

sub polls { return scalar(() = ClientTest::contents("$worker->{files}.out") =~ /due_handlers/g); }
sub reports { return scalar(() = ClientTest::contents("$worker->{files}.err") =~ /$UNANSWERED/g); }

my $listener = IO::Socket::INET->new(Listen => 5, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
my @URL = ('outside', '--url', 'http://127.0.0.1:' . $listener->sockport);
my @EXEC = ('outside', '--exec', "touch $place/started; until rm $place/go 2>/dev/null; do sleep 0.05; done");

sub receive
{
	my $socket = $listener->accept // die "no request has arrived\n";
	local $/ = "\r\n\r\n";
	read($socket, my $body, (readline($socket) =~ /Content-Length: (\d+)/)[0]);
	return $socket;
}
sub answer { return print { $_[0] } "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n"; }
sub let_program_finish { return symlink('.', "$place/go"); }

sub await_program
{
	appears("$place/started");
	return unlink "$place/started";
}

# This listener accepts connections, but never answers.
my $silent = IO::Socket::INET->new(Listen => 10, LocalAddr => '127.0.0.1') or die "listen: $!";
my $address = 'app@127.0.0.1:' . $silent->sockport . '/app?connect_timeout=2';
my %connecting = map { $_ => start({}, split ' ') } "work postgres://$address", "status postgres://$address",
  "serve postgres://$address --port 0", ClientTest::must('--version') =~ /\bmysql\b/ ? "work mysql://$address" : ();
like(
	(finish($connecting{$_}))[2],
	qr/^hint: .*connect_timeout/m,
	s/:.*//r . ': the hint of a timeout names connect_timeout') for sort keys %connecting;
close $silent;
unlike(
	(ClientTest::run('work', "postgres://$address"))[2],
	qr/^hint: .*connect_timeout/m,
	'.. but not that of a refusal');

# --------------------------------------------------------------- lost answers

$worker = start({}, 'work', $relayed, '--trace');
$relay->lose('ruststream\.heartbeat', 1);
ok(said($worker, $UNANSWERED), 'SQL handlers: the worker reports an unanswered heartbeat');
completes('inside', publish('inside', 0), '.. and works again');
# A time slice has no time limit, so none may be running.  A poll that has begun before the commit can start one more.
my $polls = polls();
eventually { polls() >= $polls + 3 && app("SELECT bool_and(state = 'idle') $OURS AND query LIKE 'CALL%'") eq 't' };
$relay->lose('due_handlers');
completes('inside', publish('inside', 0), 'it works again after an unanswered poll');
cmp_ok(reports(), '>=', 2, '.. and reports the poll');
# The server would also run the first task for an old session, but the worker would then wait for the answer.
$polls = polls();
eventually { polls() >= $polls + 3 };
completes('inside', publish('inside', 0), '.. and has replaced its idle sessions');
stop($worker);

$worker = start({}, 'work', $relayed, @EXEC);
$relay->lose('ruststream\.heartbeat', 1);
ok(said($worker, $UNANSWERED), '--exec: the worker reports an unanswered heartbeat');
$relay->lose('CALL');
my $id = publish('outside', 0);
await_program();
cmp_ok(reports(), '>=', 2, '.. and an unanswered poll, after which it works again');
let_program_finish();
completes('outside', $id, '.. and settles the task');
stop($worker);

$worker = start({ RUSTSTREAM_ANSWER_SECONDS => 3600 }, 'work', $relayed, @EXEC);
$id = publish('outside', 0);
await_program();
$relay->lose('ruststream\.extend', 1);
ok(said($worker, $UNANSWERED), 'a short lease shortens the wait for its renewal');
let_program_finish();
completes('outside', $id, '.. and the program continues');
stop($worker);

# The server has replaced the lease's token, but the worker cannot know that.
app(q{SELECT ruststream.alter_subscription('outside', lease => '8 s')});
for my $arguments (\@EXEC, \@URL)
{
	my $is_url = $arguments == \@URL;

	$worker = start({}, 'work', $relayed, @$arguments);
	$id = publish('outside', 0);
	my $running = $is_url ? receive() : await_program();
	# The first heartbeat commits too.
	eventually { app("SELECT count(*) FROM ruststream.external_workers WHERE pid = $worker->{pid}") > 0 };
	$relay->lose('COMMIT\b', 1);
	my $lease = "SELECT locked_until FROM outside WHERE id = $id";
	said($worker, $UNANSWERED);
	my $before = app($lease);
	eventually { app($lease) ne $before };
	$is_url ? answer($running) : let_program_finish();
	completes('outside', $id, "$arguments->[1]: a renewal whose commit gets no answer does not end the handler");
	stop($worker);
}
app(q{SELECT ruststream.alter_subscription('outside', lease => '4 s')});

$worker = start({}, 'work', $relayed, @URL);
$relay->lose('CALL', 1);
$id = publish('outside', 0);
my $request = receive();
cmp_ok(reports(), '>=', 1, '--url: the worker reports an unanswered poll, and works again');
answer($request);
completes('outside', $id, '.. and settles the task');
$id = publish('outside', 0);
$request = receive();
$relay->lose('CALL', 1);
ok(eventually { reports() >= 2 }, 'it also reports an unanswered poll during a request');
answer($request);
completes('outside', $id, '.. which does not end the request');
stop($worker);

# Only the shorter limit of a stopping worker can end these waits.
for my $case ([ 'due_handlers', 'inside' ], [ 'CALL', @EXEC ])
{
	my ($poll, @arguments) = @$case;

	$worker = start({ RUSTSTREAM_ANSWER_SECONDS => 3600 }, 'work', $relayed, qw(--grace 1h), @arguments);
	$relay->lose($poll, 1);
	is(stop($worker), 0, "$arguments[0]: SIGTERM ends a worker whose poll gets no answer");
}

# ---------------------------------------------------------------------- locks

for my $arguments (['inside'], \@EXEC)
{
	my $waiting = "SELECT pid $OURS AND wait_event_type = 'Lock'";
	my %seen;

	$worker = start({}, 'work', $url, @$arguments);
	eventually { app("SELECT count(*) FROM ruststream.external_workers WHERE pid = $worker->{pid}") > 0 };
	$gate->do('BEGIN; SELECT ruststream_internal.lock_for_update()');
	# The plain edition's poll for a program skips locked tables, but a new session waits for them.
	app("SELECT pg_terminate_backend(pid) $OURS") if @$arguments > 1 && !has_extension();
	eventually { $seen{$_} = 1 for split /\n/, app($waiting); reports() > 0 && keys %seen >= 2 };
	my $pids = join ', ', keys %seen;
	becomes(sub { app("SELECT count(*) $OURS AND pid IN ($pids)") },
		0, "$arguments->[0]: polls that wait for an upgrade leave no session behind");
	$gate->do('COMMIT');
	let_program_finish() if @$arguments > 1;
	completes($arguments->[0], publish($arguments->[0], 0), '.. and the worker continues afterwards');
	stop($worker);
}
await_program();

# The settlement takes longer than the limit.
app(q{CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3.5); RETURN NEW; END'},
	'CREATE TRIGGER linger BEFORE UPDATE ON locked FOR EACH ROW EXECUTE FUNCTION linger()');
$worker = start({}, 'work', $url, qw(locked --exec true));
completes('locked', publish('locked', 0), 'a worker keeps a row lock during a slow settlement');
stop($worker);

# -------------------------------------------------------------- a full pooler

my $pooled = start_pooler(1);

# The handler itself takes the pooler's only connection.
$gate->do('SELECT pg_advisory_lock(1)');
$id = publish('inside', 1);
$worker = start({ RUSTSTREAM_REMINDS_SOON => 1 }, 'work', $pooled, 'inside');
my $handler = "SELECT pid, query_start FROM pg_stat_activity WHERE wait_event = 'advisory'";
my $running;
eventually { $running = join '', server()->sql('postgres', $handler) };
ok(eventually { reports() >= 2 }, 'the worker reports that a full pooler does not answer');
is(join('', server()->sql('postgres', $handler)), $running, '.. but the SQL handler keeps running');
$gate->do('SELECT pg_advisory_unlock(1)');
completes('inside', $id, '.. and completes its task');
completes('inside', publish('inside', 0), '.. and the next one');
stop($worker);

for my $arguments (\@EXEC, \@URL)
{
	my $is_url = $arguments == \@URL;

	$id = publish('outside', 0);
	$worker = start({ RUSTSTREAM_REMINDS_SOON => 1 }, 'work', $pooled, @$arguments);
	$request = $is_url ? receive() : await_program();
	my $other = server()->session($pooled);
	$other->do('BEGIN');
	eventually { reports() >= 2 };
	$other->do('COMMIT');
	$other->close;
	$is_url ? answer($request) : let_program_finish();
	completes('outside', $id, "$arguments->[1]: a full pooler does not end the handler");
	stop($worker);
}

$gate->close;
done_testing();
