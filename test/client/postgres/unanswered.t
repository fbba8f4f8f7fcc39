# A worker on a PostgreSQL server that answers late or never.  With TEMP_CONFIG, the server has the extension; otherwise
# it has the plain SQL edition.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish has_ended eventually said appears);
use File::Temp qw(tempdir);
use IO::Socket::INET;
use Relay;
use ServeTest;
use Test::More;

my $WAITING = qr/still waiting for the server after \d+ s/;
my $url = server()->url =~ s/postgres@/app@/r;
my $place = tempdir(CLEANUP => 1);
my ($worker, @frozen);
local $ENV{RUSTSTREAM_ANSWER_SECONDS} = 1;
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_c2VjcmV0';
local $ENV{no_proxy} = '*';
END { kill 'CONT', @frozen; }

disable_extension_workers();
# Commits wait for this standby only while a case sets synchronous_commit to on.
server()->set(synchronous_commit => 'local');
server()->set(synchronous_standby_names => 'absent');
my $gate = server()->session('postgres');
my $relay = Relay->new(server()->{directory} . '/.s.PGSQL.5432');

# The payload is the advisory lock for which the SQL handler waits.  A rollback does not undo the count of its starts.
app('CREATE SEQUENCE starts',
	'CREATE TABLE effect (start bigint)',
	q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
		DECLARE start bigint := nextval('app.starts');
		BEGIN PERFORM pg_advisory_xact_lock_shared(payload::integer); INSERT INTO app.effect VALUES (start); END $$},
	q{SELECT ruststream.subscribe('inside', ruststream.create_queue('inside'), 'handle', workers => 1)},
	q{SELECT ruststream.subscribe('locked', ruststream.create_queue('locked'), NULL)},
	map { "SELECT ruststream.subscribe('$_', ruststream.create_queue('$_', 'lease'), NULL, lease => '1 s')" }
	  qw(outside hooks lasting));

sub publish { return app('SET synchronous_commit = local', "SELECT ruststream.publish('$_[0]', '$_[1]')"); }

# A claim with a lease counts the next attempt in advance.
sub first_attempt { return $_[0] =~ /inside|locked/ ? 1 : 2; }

sub completes
{
	my ($queue, $id, $name) = @_;

	eventually { app("SELECT outcome FROM $queue WHERE id = $id") ne '' };
	return is(app("SELECT outcome, attempt FROM $queue WHERE id = $id"), 'completed|' . first_attempt($queue), $name);
}

sub reports { return scalar(() = ClientTest::contents("$_[0]{files}.err") =~ /$WAITING/g); }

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

# ------------------------------------------------- answers that never arrive

# These workers need a minute, so the end of this file checks them.  They have their own database, because a stuck
# session could keep a lock.
sub other { return join "\n", server()->sql('other', @_); }
server()->sql('postgres', 'CREATE DATABASE other');
has_extension() ? other('CREATE EXTENSION ruststream') : must('install', server()->url('other'));
other(q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS ''});

# Start a worker for a new subscription, and wait until its heartbeat lists it.
sub start_other
{
	my ($host, $name, @options) = @_;
	# Without the extension's processes, nothing would renew the lease of an SQL handler.
	my ($form, $handler) = @options ? qw(lease NULL) : ('row_lock', q{'handle'});

	other(
		"SELECT ruststream.subscribe('$name', ruststream.create_queue('$name', '$form'), $handler, max_wait => '1 s')");
	return start({}, 'work', "postgres://postgres@/other?host=$host", $name, qw(--grace 0s), @options);
}

my %KINDS = (handler => [], program => [qw(--exec true --workers 2)], request => [qw(--url http://127.0.0.1:1)]);
my %stuck = map { $_ => start_other($relay->{directory}, "stuck_$_", @{ $KINDS{$_} }) } keys %KINDS;
my %ending = map { $_ => start_other($relay->{directory}, "ending_$_", @{ $KINDS{$_} }) } keys %KINDS;
my $partly = start_other(server()->{directory}, qw(partly --exec true --workers 2));
eventually
{
	other(q{SELECT count(*) FROM ruststream.external_workers WHERE slots > 1 OR subscription LIKE '%handler'}) == 7
};
# This worker will wait for the renewal of a lease.  Its program notes SIGTERM.
my $renewing = start_other($relay->{directory}, 'renewing', '--exec',
		"trap 'touch $place/stopped; exit 1' TERM; touch $place/running; while [ -d $place ]; do sleep 1;"
	  . " if rm $place/write 2>/dev/null; then head -c 200000 /dev/zero; touch $place/written; fi; done");
other(q{SELECT ruststream.alter_subscription('renewing', lease => '4 s')},
	q{SELECT ruststream.publish('renewing', '0')});
appears("$place/running");
$relay->lose('CALL');
ok(said($stuck{$_}, $WAITING), "$_: the worker logs a poll that gets no answer") for sort keys %KINDS;
other("SELECT ruststream.publish('stuck_$_', '0')") for keys %KINDS;
said($_, $WAITING) for $renewing, values %ending;
symlink('.', "$place/write");
ok(eventually { -e "$place/written" }, 'the worker watches a program while the renewal of its lease gets no answer');
kill 'TERM', map { $_->{pid} } $renewing, values %ending;

# One of two workers waits in a settlement.
my $other_gate = server()->session('other');
$other_gate->do('SELECT pg_advisory_lock(1)');
other(
	q{CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql
		AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NEW; END'},
	'CREATE TRIGGER linger BEFORE UPDATE ON partly FOR EACH ROW WHEN (NEW.outcome IS NOT NULL) EXECUTE FUNCTION linger()',
	q{SELECT ruststream.publish('partly', '0')});
said($partly, $WAITING);
my $lingers_since = other('SELECT now()');

# The commit of this worker's claim takes longer than its timeout.
my $late = start_other(server()->{directory}, 'late', '--exec', 'sleep 0.5', qw(--timeout 15s));
other('CREATE CONSTRAINT TRIGGER linger AFTER UPDATE ON late INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION linger()',
	q{SELECT ruststream.publish('late', '0')});

# ----------------------------------------------------------------- connecting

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

# -------------------------------------------------------------- a slow server

# A program notes its start, and waits while its subscription is held.
sub noting { return ('--exec', "echo >>$place/$_[0]; while [ -e $place/$_[0].held ]; do sleep 0.05; done"); }
sub hold { return symlink('.', "$place/$_[0].held"); }
sub release { return unlink "$place/$_[0].held"; }
sub starts { return -s "$place/$_[0]" || 0; }

# Each subscription has the number of sessions that its process always keeps, and the options of that process.
my %SLOW = (
	inside => [1],
	locked => [ 1, noting('locked') ],
	outside => [ 2, noting('outside'), qw(--workers 2) ],
	hooks => [ 1, @URL[ 1, 2 ] ],
	lasting => [ 4, noting('lasting'), qw(--workers 4) ]);
my @QUEUES = qw(inside locked outside hooks);
my %slow = map { $_ => start({}, 'work', "$url&application_name=$_", $_, splice(@{ $SLOW{$_} }, 1)) } keys %SLOW;
my $rounds = 0;

sub sessions
{
	return split /\n/, app("SELECT pid FROM pg_stat_activity WHERE application_name = '$_[0]' ORDER BY backend_start");
}

sub kept_sessions
{
	return { map { $_ => [ sort((sessions($_))[ 0 .. $SLOW{$_}[0] - 1 ]) ] } keys %SLOW };
}

# Publish in the gate's transaction, which may hold locks.
sub publish_at_gate
{
	return $gate->do(join ';', map { "SELECT ruststream.publish('app.$_', '0')" } @_);
}

# Make a program of "outside" finish only after a statement has taken its locks.
sub lock_before_settlement
{
	my ($statement) = @_;

	hold('outside');
	publish('outside', 0);
	eventually { starts('outside') > $rounds };
	$gate->do("BEGIN; $statement");
	return release('outside');
}

# Wait until these subscriptions' workers have each logged twice.
sub await_reports
{
	my %before = map { $_ => reports($slow{$_}) } @_;

	return eventually
	{
		!grep { reports($slow{$_}) < $before{$_} + 2 } keys %before
	};
}

# This program runs through all cases, so its lease expires several times.
hold('lasting');
my $lasting = publish('lasting', 0);
eventually { starts('lasting') && app('SELECT count(*) FROM ruststream.external_workers') == keys %SLOW };
my $kept = kept_sessions();

# Each case gives each queue one task.
for my $case (
	[
		'a table lock' => sub {
			lock_before_settlement('LOCK app.effect, app.locked, app.outside, app.hooks, app.lasting');
			publish_at_gate(qw(locked hooks));
			publish('inside', 0);
			await_reports(qw(inside outside));
			$gate->do('COMMIT');
		}
	],
	[
		'the lock of an upgrade' => sub {
			lock_before_settlement(ClientTest::contents("$FindBin::Bin/../../../src/sql/upgrade/lock.sql"));
			publish_at_gate(qw(inside locked hooks));
			await_reports(qw(inside outside));
			$gate->do('COMMIT');
		}
	],
	[
		'a frozen server' => sub {
			publish($_, 0) for @QUEUES;
			@frozen = server()->sql('postgres', 'SELECT pid FROM pg_stat_activity');
			push @frozen, ClientTest::contents(server()->{directory} . '/data/postmaster.pid') =~ /^(\d+)/;
			kill 'STOP', @frozen;
			# The worker of "hooks" may be waiting for our answer instead.
			await_reports(qw(inside locked outside));
			kill 'CONT', splice @frozen;
		}
	],
	[
		'an absent synchronous standby' => sub {
			server()->set(synchronous_commit => 'on');
			publish($_, 0) for @QUEUES;
			await_reports(@QUEUES);
			server()->set('synchronous_standby_names');
		}
	])
{
	my ($name, $stall) = @$case;

	$stall->();
	$rounds++;
	answer(receive());
	eventually
	{
		!grep { app("SELECT count(outcome) FROM $_") < $rounds } @QUEUES
	};
	is_deeply(
		[ map { app("SELECT outcome, attempt, count(*) FROM $_ GROUP BY 1, 2") } @QUEUES ],
		[ map { join '|', 'completed', first_attempt($_), $rounds } @QUEUES ],
		"$name: each task completes in its first attempt");
	is_deeply(
		[ app('SELECT last_value FROM starts'), map { starts($_) } qw(locked outside lasting) ],
		[ ($rounds) x 3, 1 ],
		'.. and starts once');
	is_deeply(kept_sessions(), $kept, '.. and the workers keep their sessions');
}
release('lasting');
completes('lasting', $lasting, 'a program that has outlasted its leases completes in its first attempt');
is(app('SELECT count(*) FROM ruststream.failure'), 0, 'a slow server causes no failure');
stop($_) for values %slow;

# ---------------------------------------------------------- an expired lease

app(q{CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no renewal''; END'});
# A sequence also counts the claims that roll back.
app(<<'SQL');
CREATE SEQUENCE claims;
CREATE FUNCTION count_claim() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM nextval(''claims''); RETURN NEW; END';
CREATE TRIGGER count_claim BEFORE UPDATE ON outside FOR EACH ROW WHEN (NEW.attempt > OLD.attempt)
EXECUTE FUNCTION count_claim()
SQL
for my $arguments (\@EXEC, [ @EXEC, qw(--batch-size 2) ], [ @URL, qw(--concurrency 1) ])
{
	my $is_url = $arguments->[1] eq '--url';
	my $name = join ' ', @$arguments[ 1, 3 .. $#$arguments ];

	app(    'CREATE TRIGGER refuse BEFORE UPDATE ON outside FOR EACH ROW WHEN (NEW.attempt = OLD.attempt)'
		  . ' EXECUTE FUNCTION refuse()');
	my $id = publish('outside', 0);
	$worker = start({}, 'work', $url, @$arguments, qw(--workers 2));
	my $request = $is_url ? receive() : await_program();
	my $attempt = "SELECT attempt FROM outside WHERE id = $id";
	eventually { ClientTest::contents("$worker->{files}.err") =~ /claims wait/ || app($attempt) > 2 };
	is(app($attempt), 2, "$name: a worker does not claim the task that another worker of its process runs");

	if (!$is_url)
	{
		my $claims = app('SELECT last_value FROM claims');

		eventually { app('SELECT last_value FROM claims') > $claims + 1 };
		is(scalar(() = ClientTest::contents("$worker->{files}.err") =~ /claims wait/g), 1, '.. and logs its wait once');
	}
	app('DROP TRIGGER refuse ON outside');
	$is_url ? answer($request) : let_program_finish();
	completes('outside', $id, '.. and the task completes');
	stop($worker);
}

app(q{SELECT ruststream.create_queue('keyed', 'lease', partition_key => true)},
	q{SELECT ruststream.subscribe('keyed', 'keyed', NULL, lease => '1 s')},
	'CREATE TRIGGER refuse BEFORE UPDATE ON keyed FOR EACH ROW'
	  . ' WHEN (NEW.attempt = OLD.attempt AND NEW.locked_until IS NOT NULL) EXECUTE FUNCTION refuse()',
	q{SELECT ruststream.publish('keyed', '0', partition_key => 'a', priority => 2)});
hold('keyed');
$worker = start({}, 'work', $url, 'keyed', noting('keyed'), qw(--workers 2));
eventually { starts('keyed') };
app(q{SELECT ruststream.publish('keyed', '0', partition_key => 'a', priority => 1)});
eventually { ClientTest::contents("$worker->{files}.err") =~ /claims wait/ || starts('keyed') > 1 };
is(starts('keyed'), 1, 'a worker does not claim a more urgent task with the key of one that its process runs');
app('DROP TRIGGER refuse ON keyed');
release('keyed');
completes('keyed', $_, ".. and task $_ completes") for 1, 2;
stop($worker);

hold('unlocked');
my $unlocked = publish('locked', 0);
$worker = start({}, 'work', "$url&application_name=unlocked", 'locked', noting('unlocked'), qw(--workers 2));
eventually { starts('unlocked') };
app(    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'unlocked'"
	  . " AND backend_xid = (SELECT xmax FROM locked WHERE id = $unlocked)");
eventually { ClientTest::contents("$worker->{files}.err") =~ /claims wait/ || starts('unlocked') > 1 };
is(starts('unlocked'), 1, 'a worker does not claim a task whose program still runs after the loss of its row lock');
release('unlocked');
completes('locked', $unlocked, '.. and the task completes');
stop($worker);

# The server has replaced the lease's token, but the worker cannot know that.
for my $arguments (\@EXEC, \@URL)
{
	my $is_url = $arguments == \@URL;
	my $closing = Relay->new(server()->{directory} . '/.s.PGSQL.5432');

	$worker = start({}, 'work', "postgres://app@/postgres?host=$closing->{directory}", @$arguments);
	my $id = publish('outside', 0);
	my $running = $is_url ? receive() : await_program();
	# The first heartbeat commits too.
	eventually { app("SELECT count(*) FROM ruststream.external_workers WHERE pid = $worker->{pid}") > 0 };
	$closing->lose('COMMIT\b', 1);
	said($worker, $WAITING);
	my $lease = "SELECT locked_until FROM outside WHERE id = $id";
	my $before = app($lease);
	$closing->close_deaf;
	eventually { app($lease) ne $before };
	$is_url ? answer($running) : let_program_finish();
	completes('outside', $id, "$arguments->[1]: a renewal whose commit gets no answer does not end the handler");
	stop($worker);
}

# -------------------------------------------------------------- a full pooler

my $pooled = start_pooler(1);

# The handler itself takes the pooler's only connection.
$gate->do('SELECT pg_advisory_lock(1)');
my $id = publish('inside', 1);
$worker = start({}, 'work', $pooled, 'inside');
my $handler = "SELECT pid, query_start FROM pg_stat_activity WHERE wait_event = 'advisory' AND usename = 'app'";
my $running;
eventually { $running = join '', server()->sql('postgres', $handler) };
ok(eventually { reports($worker) >= 2 }, 'the worker logs that it waits for a full pooler');
is(join('', server()->sql('postgres', $handler)), $running, '.. but the SQL handler keeps running');
$gate->do('SELECT pg_advisory_unlock(1)');
completes('inside', $id, '.. and completes its task');
completes('inside', publish('inside', 0), '.. and the next one');
stop($worker);

for my $arguments (\@EXEC, \@URL)
{
	my $is_url = $arguments == \@URL;

	$id = publish('outside', 0);
	$worker = start({}, 'work', $pooled, @$arguments);
	my $request = $is_url ? receive() : await_program();
	my $other = server()->session($pooled);
	$other->do('BEGIN');
	eventually { reports($worker) >= 2 };
	$other->do('COMMIT');
	$other->close;
	$is_url ? answer($request) : let_program_finish();
	completes('outside', $id, "$arguments->[1]: a full pooler does not end the handler");
	stop($worker);
}

# ------------------------------------ answers that never arrive, a minute later

finish($renewing);
ok(-e "$place/stopped", 'SIGTERM stops a program while the renewal of its lease gets no answer');
for my $kind (sort keys %KINDS)
{
	ok(eventually { has_ended($ending{$kind}) }, "$kind: SIGTERM ends a worker whose poll gets no answer");
	finish($ending{$kind});
	my $own = "WHERE subscription = 'stuck_$kind'";
	becomes(sub { other("SELECT count(*) FROM ruststream.external_workers $own") },
		0, "$kind: the heartbeats stop with the polls");
	# The extension expects its own processes to run SQL handlers, so it blames no external worker.
	becomes(sub { other("SELECT state FROM ruststream.status $own") }, 'unserved', '.. so the state is unserved')
	  if $kind ne 'handler' || !has_extension();
	ok( !has_ended($stuck{$kind}) && reports($stuck{$kind}) >= 2,
		'.. while the worker keeps waiting, and logs that again');
}
is( other(
		"SELECT seen_at > '$lingers_since'::timestamptz + '10 s' FROM ruststream.external_workers WHERE subscription = 'partly'"
	),
	't',
	'a slow settlement does not stop the heartbeats while another worker polls');
eventually { reports($late) >= 5 };    # after 1, 2, 4, 8 and 16 seconds
$other_gate->close;
becomes(sub { other('SELECT outcome, attempt FROM late') },
	'completed|2', "a slow commit of the claim does not count toward a program's timeout");
stop($late);
stop($partly);
$relay->close_deaf;
becomes(sub { other("SELECT outcome FROM stuck_$_") },
	'completed', "$_: the worker continues when its connection closes")
  for qw(handler program);
kill 'KILL', map { $_->{pid} } values %stuck;

$gate->close;
done_testing();
