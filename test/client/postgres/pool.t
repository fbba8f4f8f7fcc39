# The poller and the sessions with which "ruststream work" runs SQL handlers.  With TEMP_CONFIG, the server has the
# extension; otherwise it has the plain SQL edition.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish eventually said);
use ServeTest;
use Test::More;
use Time::HiRes qw(time);

my $url = server()->url =~ s/postgres@/app@/r;
my $OURS = "FROM pg_stat_activity WHERE application_name = 'ruststream' AND backend_type = 'client backend'";
# The gates at which handlers are waiting.
my $WAITING =
  "SELECT string_agg(objid::text, ' ' ORDER BY objid) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
my $worker;

disable_extension_workers();
my $gate = server()->session('postgres');

sub shows
{
	my ($sql, @rest) = @_;
	return becomes(sub { app($sql) }, @rest);
}

# Replace all subscriptions.  Each name gets a queue, and a subscription with the given options.
sub fresh
{
	my (%options) = @_;

	$gate->do('SELECT pg_advisory_unlock_all(), pg_advisory_lock(1), pg_advisory_lock(2), pg_advisory_lock(3)');
	app('SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions', 'DROP TABLE IF EXISTS a, b, c');
	app("SELECT ruststream.subscribe('$_', ruststream.create_queue('$_'), 'handle', $options{$_})")
	  for sort keys %options;
	return;
}

# Each payload is the gate at which the task waits.  Gate 0 is always open.
sub publish
{
	my ($queue, @gates) = @_;
	return app("INSERT INTO $queue (payload) VALUES " . join ', ', map { "('$_')" } @gates);
}
sub open_gate { return $gate->do("SELECT pg_advisory_unlock($_[0])"); }
sub completed { return "SELECT count(*) FROM $_[0] WHERE outcome = 'completed'"; }
sub work { return start({}, 'work', $url, qw(--trace --grace 0), @_); }

# Return the number of the worker's calls of a function.
sub calls { return scalar(() = ClientTest::contents("$worker->{files}.out") =~ /\.$_[0]\(/g); }

sub await_calls
{
	my ($function, $count) = @_;
	$count += calls($function);
	return eventually { calls($function) >= $count };
}

app(q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql
		AS 'SELECT pg_advisory_xact_lock_shared(payload::integer)'},
	q{CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(3)'});
my $SINGLY = 'deliveries_per_commit => 1';

# ------------------------------------------------------------------- lifetime

# Each task takes longer than a time slice.
app('CREATE TABLE served (pid integer)',
	q{CREATE FUNCTION note(payload jsonb) RETURNS void LANGUAGE sql
		AS 'INSERT INTO served SELECT pg_backend_pid() FROM pg_sleep(0.15)'});
for my $options ([], ['--drain'])
{
	local $ENV{RUSTSTREAM_SHORT_SESSIONS} = 1;

	fresh();
	app('TRUNCATE served', "SELECT ruststream.subscribe('a', ruststream.create_queue('a'), 'note', $SINGLY)");
	publish('a', 0, 0, 0);
	$worker = work(qw(--workers 1), @$options);
	shows(completed('a') . ' AND attempt = 1', 3, "work @$options: the end of a session's lifetime interrupts no task");
	is(app('SELECT count(DISTINCT pid) FROM served'), 3, '.. the next task gets a new session');
	is(@$options ? (finish($worker))[0] : stop($worker), 0, '.. and the worker exits normally');
}

# The handler gives in at its 13th call, so that a drain which has lost its count still ends.
for my $outcome ('retry()', q{snooze('1 ms')})
{
	local $ENV{RUSTSTREAM_SHORT_SESSIONS} = 1;

	fresh();
	app('DROP SEQUENCE IF EXISTS tries; CREATE SEQUENCE tries',
		qq{CREATE OR REPLACE FUNCTION insist(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql AS \$\$
			SELECT CASE WHEN nextval('tries') < 13 THEN ruststream.$outcome ELSE ruststream.ack() END
			FROM pg_sleep(0.11) \$\$},
		"SELECT ruststream.subscribe('a', ruststream.create_queue('a'), 'insist', max_attempts => NULL, $SINGLY)");
	publish('a', 0, 0);
	is((run('work', $url, qw(--drain --workers 1)))[0], 0, "a drain that outlasts its session ends despite $outcome");
	is(app(completed('a')), 0, '.. because it gives up');
}

# -------------------------------------------------------------------- sharing

fresh(a => "workers => 2, $SINGLY", b => 'workers => 1', c => 'workers => 0');
app(q{SELECT ruststream.schedule('tick', '@yearly', 'tick'), ruststream.run_now('tick')});
publish('a', 1, 1, 1);
publish('c', 0);
$worker = work();
shows($WAITING, '1 1 3', 'a subscription and a schedule get their sessions');
publish('b', 0);
shows(completed('b'), 1, 'long handlers do not hold up another queue');
await_calls('due_handlers', 3);
is(app($WAITING, completed('c')), "1 1 3\n0", 'no subscription has more sessions than workers');
shows(q{SELECT slots, free_slots FROM ruststream.external_workers WHERE subscription = 'a'},
	'2|0', 'the heartbeat shows that the worker is full');
is(stop($worker), 0, 'a shutdown cancels the handlers');
is(app('SELECT max(attempt), (SELECT count(*) FROM ruststream.failure) FROM a'), '1|0', '.. costs no attempt');
is(app('SELECT count(*) FROM ruststream.external_workers'), 0, '.. and signs off');

$worker = work('c');
shows(completed('c'), 1, 'a named subscription is served despite workers => 0');
is(app($WAITING), '', '.. and no other');
app(q{SELECT ruststream.unsubscribe('c')});
is((finish($worker))[0], 3, '.. until it is deleted');

fresh(a => "workers => 20, $SINGLY");
publish('a', (1) x 12);
$worker = work();
shows($WAITING, join(' ', (1) x 10), 'a single subscription gets all ten sessions');
await_calls('due_handlers', 3);
is(app("SELECT count(*) $OURS"), 11, '.. and the poller has the only other one');
stop($worker);

fresh(map { $_ => "workers => 9, $SINGLY" } qw(a b c));
publish('a', 1, 1, 1, 1, 2, 2, 2, 2);
$worker = work(qw(--workers 5));
shows($WAITING, '1 1 1 1', 'with other subscriptions, it gets all but one');
await_calls('due_handlers', 3);
publish('b', 3, 3, 3, 3);
shows($WAITING, '1 1 1 1 3', 'the last session is kept for a subscription that has none');
await_calls('due_handlers', 3);
open_gate(1);
ok((eventually { app($WAITING) =~ /2.* 3 3/ }), 'a full pool gives free sessions to the subscription with the fewest');
stop($worker);

fresh(a => 'workers => 9');
publish('a', 1);
$worker = work();
shows($WAITING, 1, 'one long handler runs');
my ($began, $slices) = (time(), calls('serve'));
await_calls('due_handlers', 50);
cmp_ok(calls('serve') - $slices, '<=', 12 + time() - $began, '.. and its locked row causes few time slices');
stop($worker);

fresh(a => 'workers => 1');
publish('a', 0);
cmp_ok(app(q{CALL ruststream_internal.serve('a', 7, NULL)}),
	'<=', 0, 'a time slice that has delivered does not look empty');

if (!has_extension())
{
	fresh();
	app(q{SELECT ruststream.subscribe('a', ruststream.create_queue('a', 'lease'), 'handle', workers => 1)});
	publish('a', 0);
	app(q{CALL ruststream_internal.serve('a', 7, NULL)});
	$worker = work();
	await_calls('due_handlers', 3);
	$slices = calls('serve');
	for my $n (1 .. 3)
	{
		# A slow poll that has seen the task due would start a second time slice.  So hold the task, which its lease
		# hides from later polls, until such a poll has ended.
		publish('a', $n);
		eventually { app($WAITING) eq $n };
		await_calls('due_handlers', 1);
		open_gate($n);
		eventually { app(completed('a')) == $n + 1 };
		await_calls('due_handlers', 2);
	}
	is(calls('serve') - $slices, 3, 'a lone task costs one time slice');
	stop($worker);

	# The worker keeps its first session ready for notifications.  Close that one while the second is open and free.
	fresh(a => 'workers => 1', b => 'workers => 1');
	publish('a', 1);
	publish('b', 2);
	$worker = work();
	eventually { app($WAITING) eq '1 2' };
	open_gate(2);
	eventually { app(completed('b')) == 1 };
	await_calls('due_handlers', 2);
	$gate->do(q{SELECT pg_terminate_backend(pid, 60000) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
	open_gate(1);
	eventually { app(completed('a')) == 1 };
	my $has_no_slice = sub {
		$slices = calls('serve');
		await_calls('due_handlers', 3);
		return calls('serve') == $slices;
	};
	ok((eventually { $has_no_slice->() }), 'a worker that has lost its first session stops its empty time slices');
	stop($worker);
}

# ---------------------------------------------------------------- connections

fresh(a => "workers => 9, $SINGLY");
eventually { app("SELECT count(*) $OURS") == 0 };
server()->sql('postgres', 'ALTER ROLE app CONNECTION LIMIT 0');
is((run('work', $url, '--drain'))[0], 5, 'a drain does not wait for a free connection');
is((run('work', $url =~ s/app@/53300@/r))[0], 5, 'a failed login ends a worker, whatever its message contains');
publish('a', 1, 1, 1);
$worker = work();
ok(said($worker, qr/waiting for a free connection/), 'a worker waits for its first connection');
# This test and the poller have one connection each.
server()->sql('postgres', 'ALTER ROLE app CONNECTION LIMIT 3');
ok(said($worker, qr/free connection.*too many connections/s), 'a refused connection is reported');
open_gate(1);
shows(completed('a'), 3, '.. and the open session does the work');
server()->sql('postgres', 'ALTER ROLE app CONNECTION LIMIT -1');
publish('a', 2, 2);
shows($WAITING, '2 2', '.. until the pool can grow');
open_gate(2);
shows(completed('a'), 5, '.. again');

# Tasks that wait for their time need no session.
for my $n (1 .. 15)
{
	my $form = $n % 4 ? "'row_lock'" : "'advisory_lock', lock_key => 'q$n-{id}'";
	app("SELECT ruststream.subscribe('q$n', ruststream.create_queue('q$n', $form), 'handle')",
		"INSERT INTO q$n (payload, retry_after) VALUES ('0', now() + '1 day')");
}
app('CREATE TABLE parts (id bigint PRIMARY KEY, payload jsonb) PARTITION BY RANGE (id)',
	'CREATE TABLE part PARTITION OF parts DEFAULT',
	q{SELECT ruststream.attach_queue('parts', 'id', payload_column => 'payload', delete_finished => true)},
	q{SELECT ruststream.subscribe('parts', 'parts', 'handle')});
app("SELECT ruststream.schedule('t$_', '1000 h', 'tick')") for 1 .. 3;
open_gate(3);
await_calls('due_handlers', 3);
# In the plain edition, the worker listens, so it keeps one session besides the poller's.
shows("SELECT count(*) $OURS", has_extension() ? 1 : 2, 'idle sessions close');
($began, $slices, my $polls) = (time(), calls('serve'), calls('due_handlers'));
await_calls('due_handlers', has_extension() ? 10 : 2);
cmp_ok(calls('due_handlers') - $polls, '<=', 1 + 10 * (time() - $began), 'it polls at most ten times per second');
is(calls('serve'), $slices, '.. and starts no time slice for 20 subscriptions');
app(q{INSERT INTO parts VALUES (1, '0')});
shows('SELECT count(*) FROM parts', 0, '.. until a task is due');
stop($worker);

fresh(a => 'workers => 1', b => 'workers => 1');
app(q{CREATE FUNCTION gone(jsonb) RETURNS void LANGUAGE sql AS ''},
	q{SELECT ruststream.alter_subscription('a', handler => 'gone')},
	'DROP FUNCTION gone');
publish('a', 0);
$worker = work();
await_calls('serve', 4);
$gate->do('BEGIN; LOCK app.a');
publish('b', 0);
shows(completed('b'), 1, 'a broken or locked queue does not stop the others');
$gate->do('COMMIT');
kill 'TERM', $worker->{pid};
is(scalar(() = (finish($worker))[2] =~ /"a" cannot deliver/g), 1, '.. and is reported once');
is((run('work', $url, '--drain'))[0], 1, '.. but a drain fails');

# -------------------------------------------------------------------- the log

app(q{CREATE FUNCTION talk(payload jsonb) RETURNS void LANGUAGE plpgsql SET client_min_messages = notice AS $$
	BEGIN
		RAISE NOTICE 'chatter';
		RAISE INFO 'subscription "a" makes chatter';
		RAISE WARNING 'beware of %', payload;
		ASSERT payload <> '9', 'the last task fails';
	END $$});
for my $options ([], ['--drain'])
{
	fresh();
	app("SELECT ruststream.subscribe('$_', ruststream.create_queue('$_'), 'talk', workers => 1, max_attempts => 1, $SINGLY)"
	) for qw(a b);
	publish('a', 1 .. 9);
	publish('b', 1);
	$worker = work(@$options);
	eventually { app('SELECT count(outcome) FROM (TABLE a UNION ALL TABLE b) AS tasks') == 10 };
	kill 'TERM', $worker->{pid} if !@$options;
	my $log = (finish($worker))[2];
	unlike($log, qr/chatter/, "work @$options: a handler's notices are not logged");
	is(join('', $log =~ /^ruststream: subscription "a": beware of (\d)$/mg), '12345', '.. but five of its warnings');
	like($log, qr/subscription "a": 4 warnings were not logged/, '.. and the number of the others');
	like($log, qr/subscription "b": beware of 1/, '.. separately for each subscription');
	like($log, qr/^ruststream: subscription "a": delivery .*the last task fails/m, '.. and they displace no failure');
}

# ------------------------------------------------------------------ conflicts

# In the plain edition, a conflict at COMMIT ends the CALL.  Task 1 has ten of them, and task 2 has two.
if (!has_extension())
{
	app(ClientTest::contents("$FindBin::Bin/commit-conflict.sql"));
	for my $case ([q{'row_lock'}], [ q{'lease'}, '--drain' ], [q{'advisory_lock', lock_key => 'key'}])
	{
		my ($form, @options) = @$case;

		fresh();
		app("SELECT ruststream.subscribe('a', ruststream.create_queue('a', $form), 'clash',
				max_attempts => 1, lease => '1 h', timeout => '1 h', $SINGLY)",
			'ALTER SEQUENCE starts RESTART', 'ALTER SEQUENCE sessions RESTART');
		publish('a', 10, 12);
		$worker = work(@options);
		shows('SELECT outcome FROM a ORDER BY id', "dead\ncompleted", "$form: only the tenth conflict fails a task");
		is(@options ? (finish($worker))[0] : stop($worker), 0, '.. and not the worker');
		is(app('SELECT id, sqlstate FROM ruststream.failure'), '1|40001', '.. with the true reason');
		is(app('SELECT starts.last_value, sessions.last_value FROM starts, sessions'), '13|1', '.. in one session');
	}
	app('DROP TABLE conflict');
}

# ------------------------------------------------------- timeouts and PgBouncer

my $pooled = start_pooler(2);

for my $route ([ directly => $url ], [ 'through PgBouncer' => $pooled ])
{
	for my $options ([], ['--drain'])
	{
		my $case = join ' ', 'work', @$options, $route->[0];

		fresh(a => "timeout => '1 s', max_attempts => 1, $SINGLY");
		publish('a', 1, 0);
		$worker = start({}, 'work', $route->[1], @$options);
		shows('SELECT outcome FROM a ORDER BY id', "dead\ncompleted", "$case: timeout fails only the hanging task");
		is(@$options ? (finish($worker))[0] : stop($worker), 0, '.. and not the worker');

		fresh(a => "timeout => '1 h'");
		publish('a', 1);
		$worker = start({}, 'work', $route->[1], qw(--grace 0), @$options);
		eventually { app($WAITING) eq '1' };
		stop($worker);
		is(app('SELECT attempt, (SELECT count(*) FROM ruststream.failure) FROM a'),
			'1|0', '.. and a shutdown costs no attempt');
	}
}

app(q{CREATE FUNCTION nap(jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(2.1)'});
for my $options ([], ['--drain'])
{
	fresh();
	app("SELECT ruststream.subscribe('a', ruststream.create_queue('a'), 'nap', timeout => '1 h', max_attempts => 1)");
	publish('a', 0);
	$worker = start({ PGOPTIONS => '-c statement_timeout=2s' }, 'work', $url, @$options);
	eventually { app('SELECT count(outcome) FROM a') };
	is(app('SELECT outcome FROM a'), 'completed', "a longer timeout replaces statement_timeout in work @$options");
	@$options ? finish($worker) : stop($worker);
}

fresh();
app(q{CREATE FUNCTION hang() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3600); END'},
	"SELECT ruststream.subscribe('a', ruststream.create_queue('a'), 'handle', timeout => '1 s', max_attempts => 1)",
	q{CREATE TRIGGER hang BEFORE UPDATE ON a FOR EACH ROW WHEN (NEW.outcome = 'completed') EXECUTE FUNCTION hang()});
publish('a', 0);
$worker = start({ PGOPTIONS => '-c statement_timeout=1s' }, 'work', $url);
ok((eventually { app(q{SELECT count(*) FROM ruststream.failure WHERE subscription = 'a'}) }),
	'.. but a settlement cannot hang for ever');
stop($worker);

app('CREATE TABLE bare (id bigint PRIMARY KEY, payload jsonb)',
	q{SELECT ruststream.attach_queue('bare', 'id', payload_column => 'payload', delete_finished => true)},
	q{SELECT ruststream.subscribe('bare', 'bare', 'handle', timeout => '200 ms', retry_delay => '1 h')},
	q{INSERT INTO bare VALUES (1, '1')});
is((run('work', $pooled, qw(bare --drain)))[0], 0, 'a drain finishes although a row without a delay keeps timing out');

# Two open transactions see both connections of the pooler.
my @clients = map { server()->session($pooled) } 1, 2;
is(($_->try("BEGIN; SHOW statement_timeout;"))[0], "0\n", 'the timer does not reach other clients') for @clients;
$_->close for @clients;

$gate->close;
done_testing();
