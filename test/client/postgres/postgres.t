# "ruststream work" on PostgreSQL: functions, programs, kills and signals.  With
# TEMP_CONFIG, the server has the extension; otherwise it has the plain SQL edition.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run start finish eventually said appears);
use File::Temp qw(tempdir);
use HTTP::Tiny;
use ServeTest;
use Test::More;

my $url = server()->url =~ s/postgres@/app@/r;
my $place = tempdir(CLEANUP => 1);
my $OURS = "FROM pg_stat_activity WHERE application_name = 'ruststream' AND backend_type = 'client backend'";
# A program that records its start, and ends when the test allows it.
my $WAITS = "echo >>$place/\$RUSTSTREAM_ID; until [ -e $place/go -o ! -e $place ]; do sleep 0.02; done";
my $worker;

sub shows
{
	my ($sql, @rest) = @_;
	return becomes(sub { app($sql) }, @rest);
}

sub wait_until
{
	my ($sql, $wanted) = @_;
	return eventually { app($sql) eq $wanted };
}
sub let_finish { open(my $go, '>', "$place/go") or die; return; }

sub publish
{
	return app('INSERT INTO jobs (payload) VALUES ' . join ', ', map { "('$_')" } @_);
}
sub failures { return app('SELECT message FROM ruststream.failure ORDER BY id'); }

my $DEAD = "FROM jobs WHERE outcome = 'dead'";

sub fresh
{
	my ($form, $handler, $settings) = @_;
	unlink glob "$place/*";
	app('SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions',
		'DROP TABLE IF EXISTS jobs CASCADE',
		'TRUNCATE effect',
		"SELECT ruststream.create_queue('jobs', '$form', retention => '0'"
		  . ($form eq 'advisory_lock' ? ", lock_key => 'job-{id}')" : ')'),

		"SELECT ruststream.subscribe('s', 'jobs', $handler, retry_delay => '1 h', poll_interval => '100 ms', "
		  . ($settings // 'workers => 0') . ')');
	return;
}

sub exits
{
	my ($expected, $message, @arguments) = @_;
	my ($code, undef, $said) = run(@arguments);
	return ok($code == $expected && $said =~ $message, "$arguments[0] exits with $expected: $message")
	  || diag("$code: $said");
}

app('CREATE TABLE effect (n integer)', q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql
	AS 'INSERT INTO effect VALUES (payload::integer); SELECT pg_advisory_xact_lock_shared(payload::integer)'});
my $gate = server()->session('postgres');

# ---------------------------------------------------------------------- usage

fresh('row_lock', 'NULL');
exits(2, qr/hint: .*ruststream\.${_}_queue\(/, $_, $url, 'jobs') for qw(attach detach);
exits(2, qr/need the name/, 'work', $url, '--exec', 'true');
exits(2, qr/\A(?!.*s3cret).*invalid database URL/s, 'work', $_)
  for 'postgres://app:s3cret%@/d', 'postgres://app:a@s3cret@localhost/d';
exits(2, qr/option of subscribe/, 'work', 'sqlite:none', '--exec', 'true');
exits(3, qr/no subscription "other"/, 'work', $url, 'other');
exits(4, qr/has no handler/, 'work', $url, 's');
exits(4, qr/cannot be started/, 'work', $url, 's', '--exec', 'no-such-program');
exits(4, qr/command is empty/, 'work', $url, 's', '--drain', '--exec', '');
exits(5, qr/not installed/, 'work', server()->url('template1'));
exits(5, qr/does not exist/, 'work', server()->url('none'));

# ----------------------------------------------------------------- heartbeats

publish(1);
$worker = start({}, 'work', $url, qw(s --workers 2 --exec), $WAITS);
shows(
	'SELECT slots, free_slots, tasks FROM ruststream.external_workers',
	'2|1|{1}',
	'a process reports its workers, although a transaction is open');
like(app(q{SELECT explanation FROM ruststream.why('jobs', 1)}), qr/Worker \d+ on host/, '.. so why names it');
let_finish();
kill 'TERM', $worker->{pid};
finish($worker);
shows('SELECT count(*) FROM ruststream_internal.heartbeats()', 0, '.. and it signs off');

# ------------------------------------------------------------------ functions

for my $form (qw(row_lock advisory_lock))
{
	fresh($form, "'handle'");
	publish(1 .. 10);
	exits(0, qr/\A\z/, 'work', $url, '--drain');
	is(app('SELECT count(*) FROM effect'), 10, "$form: --drain runs the functions");

	# The loss of a session can count as a failure.
	app("SELECT ruststream.alter_subscription('s', retry_delay => '1 ms')");
	$gate->do('SELECT pg_advisory_lock(20)');
	publish(11 .. 40);
	$worker = start({}, 'work', $url, 's');
	wait_until("SELECT count(*), count(*) FILTER (WHERE wait_event = 'advisory') $OURS", '2|1');
	my $killed = app("SELECT array_agg(pid) FILTER (WHERE pg_terminate_backend(pid)) $OURS");
	ok(said($worker, qr/connection/), 'the loss of the sessions is reported');
	$gate->do('SELECT pg_advisory_unlock(20)');
	shows('SELECT count(*), count(DISTINCT n) FROM effect', '40|40', '.. and each task has one effect');
	# The process exits with an error if it is stopped while its poller is still disconnected.
	shows("SELECT count(*) $OURS AND pid <> ALL ('$killed')", 2, '.. and the poller and the session connect again');
	publish(41);
	shows('SELECT max(n) FROM effect', 41, 'an idle worker finds a new task');
	is(stop($worker), 0, 'SIGTERM stops it');
}
exits(1, qr/must not run as a superuser/, 'work', server()->url, '--drain') unless $ENV{TEMP_CONFIG};
exits(4, qr/already has a handler/, 'work', $url, 's', '--exec', 'true');

for my $case ([ '1h', '1|2', 'the running function finishes, and no other starts' ],
	[ '10ms', '0|3', 'the function is cancelled' ])
{
	fresh('row_lock', "'handle'");
	$gate->do('SELECT pg_advisory_lock(1)');
	publish(1 .. 3);
	$worker = start({}, 'work', $url, '--drain', '--grace', $case->[0]);
	# A worker can stop only after a time slice.
	wait_until("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND waitstart < now() - interval '0.1 s'", 1);
	kill 'TERM', $worker->{pid};
	said($worker, qr/stopping/);
	$gate->do('SELECT pg_advisory_unlock_all()') if $case->[0] eq '1h';
	is((finish($worker))[0], 0, "a stop with a grace of $case->[0]");
	is(app('SELECT count(*), (SELECT count(*) FROM jobs) FROM effect'), $case->[1], ".. $case->[2]");
}

# The server signals a cancel twice: to the process, and to its group.  PL/pgSQL cannot ignore a late second signal,
# which then interrupts the return of the task.  So the plain SQL edition gets three tries.
for my $form (qw(lease advisory_lock))
{
	my ($before, $after);

	for (1 .. ($ENV{TEMP_CONFIG} ? 1 : 3))
	{
		fresh($form, "'handle'");
		$gate->do('SELECT pg_advisory_lock(1)');
		publish(1);
		$before = app('TABLE jobs');
		$worker = start({}, 'work', $url, qw(--drain --grace 0));
		wait_until("SELECT count(*) $OURS AND wait_event = 'advisory'", 1);
		stop($worker);
		$after = app('TABLE jobs') . failures();
		last if $after eq $before;
	}
	is($after, $before, "$form: a cancelled function leaves its task as it was");
}

fresh('row_lock', "'handle'", 'workers => 1');
$gate->do('SELECT pg_advisory_unlock_all(), pg_advisory_lock(0)');
app(q{CREATE FUNCTION slow() RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(0)'},
	q{SELECT ruststream.schedule(n, '@yearly', 'slow'), ruststream.run_now(n) FROM unnest('{slow, slower}'::text[]) AS n}
);
$worker = start({}, 'work', $url);
shows("SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'advisory'", 't', 'a schedule runs');
publish(1);
shows('SELECT count(*) FROM effect', 1, '.. and does not stop the queues');
$gate->close;
stop($worker);

app(q{CREATE FUNCTION later(jsonb) RETURNS ruststream.outcome LANGUAGE sql RETURN ruststream.retry_after('1 us')});
fresh('row_lock', "'later'");
publish(1, 2, 3);
is((run('work', $url, '--drain'))[0], 0, 'a drain ends although each task keeps asking for a delay');
fresh('row_lock', 'NULL');
app("SELECT ruststream.alter_subscription('s', retry_delay => '1 ms', max_retry_delay => '1 ms')");
publish(1 .. 10);
is((run('work', $url, 's', '--drain', '--exec', 'false'))[0], 0, '.. or its program keeps failing');

# Negative payloads always come back.
app(q{CREATE FUNCTION again(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql
	AS 'SELECT CASE WHEN payload::integer < 0 THEN ruststream.retry() ELSE ruststream.ack() END'});
fresh('row_lock', "'again'");
publish(-1, 1);
$worker = start({}, 'work', $url, 's');
wait_until('SELECT count(*), max(attempt) FROM jobs', '1|3');
publish(2);
shows('SELECT count(*), max(attempt) FROM jobs',
	'1|3', 'a worker for one subscription runs new rows while a row waits for its backoff');
stop($worker);
my $with_notices = $url . ($url =~ /\?/ ? '&' : '?') . 'options=-cclient_min_messages%3Dnotice';
my $left = qr/\A[^\n]*tasks that still wait for a retry: 1\n\z/;
app("SELECT ruststream.publish('jobs', '1') FROM generate_series(1, 4)",
	"UPDATE jobs SET priority = 1 WHERE payload = '-1'");
exits(0, $left, 'work', $with_notices, '--drain');
app("SELECT ruststream.alter_subscription('s', retry_delay => '1 ms')");
publish(3);
exits(0, $left, 'work', $with_notices, '--drain');
is(app('SELECT payload FROM jobs'), -1, '--drain leaves only the row that keeps coming back');

fresh('lease', 'NULL');
publish(1 .. 7);
exits(0, qr/\A(.*row \d failed.*\n){5}.*further failures.*\n.*: 2 failures were not logged/,
	'work', $url, 's', '--drain', '--exec', 'false');

$worker = start({}, 'work', $url);
my $POLLS = "SELECT count(*) $OURS AND query = 'COMMIT'";
shows($POLLS, 1, 'without names, the worker polls');
server()->stop('immediate');
server()->start;
fresh('row_lock', "'handle'", 'workers => 1');
publish(1);
shows($POLLS, 1, '.. also after a crash of the server');
shows('SELECT count(*) FROM effect', 1, '.. and a new subscription is served');
is(stop($worker), 0, '.. until SIGTERM');

# ------------------------------------------------------------------- programs

# The trigger shortens the lease after the worker has read its settings, and before the second claim.
fresh('lease', 'NULL', "lease => '1 h'");
publish(1, 2);
app(q{CREATE FUNCTION shorten() RETURNS trigger LANGUAGE plpgsql
		AS $$BEGIN PERFORM ruststream.alter_subscription('s', lease => '1 s'); RETURN NULL; END$$},
	'CREATE TRIGGER shorten AFTER DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION shorten()');
$worker = start({}, 'work', $url, qw(s --drain --exec), "[ \$RUSTSTREAM_ID = 1 ] && exit; $WAITS");
appears("$place/2");
my $expiry = app('SELECT locked_until FROM jobs');
shows("SELECT locked_until > '$expiry' FROM jobs", 't', 'a shortened lease is renewed earlier');
let_finish();
finish($worker);

for my $form (qw(row_lock lease))
{
	fresh($form, 'NULL');
	publish(map { qq{"$_"} } qw(ack error retry retry_after discard dead_letter undecodable ack snooze));
	app('DROP TABLE IF EXISTS keeps', 'CREATE TABLE keeps (id bigint REFERENCES jobs)', 'INSERT INTO keeps VALUES (8)');
	exits(
		0, qr/delivered 10, of which 6 failed/, 'work', $url, 's', '--drain', '--exec',
		q{[ $RUSTSTREAM_ATTEMPT$RUSTSTREAM_QUEUE = 2jobs ] && exit; printf 'w\377hy' >&2; word=$(tr -d '"')
			[ $word != error ] || exit 3; echo $word 9000 later >$RUSTSTREAM_OUTCOME}
	);
	is( app("SELECT payload, attempt, retry_after > now() + '2 h' FROM jobs WHERE processed_at IS NULL ORDER BY id"),
		qq{"error"|2|f\n"retry_after"|2|t\n"ack"|2|f\n"snooze"|1|t},
		"$form: a program chooses its outcome");
	is(app("SELECT payload $DEAD ORDER BY id"), qq{"dead_letter"\n"undecodable"}, '.. including dead letters');
	like(
		failures(),
		qr/^w\?hy: the program ended with status 3\n.*foreign key/s,
		'.. and failures are recorded, also of an ack');
	is( app(q{SELECT count(*), count(duration), count(*) FILTER (WHERE detail = 'w?hy') FROM ruststream.failure WHERE worker ~ ':\d+$'}
		),
		'6|6|6',
		'.. with their worker, duration and standard error');

	fresh($form, 'NULL');
	publish(1);
	app('CREATE SEQUENCE tries OWNED BY jobs.id',
		q{CREATE OR REPLACE FUNCTION time_out_once() RETURNS trigger LANGUAGE plpgsql
			AS $$BEGIN IF nextval('tries') = 1 THEN RAISE lock_not_available; END IF; RETURN NULL; END$$},
		'CREATE TRIGGER time_out_once AFTER DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION time_out_once()');
	run('work', $url, 's', '--drain', '--exec', 'true');
	is(app('SELECT count(*) FROM jobs') . failures(), '0', 'an ack is repeated after a lock timeout');

	fresh($form, 'NULL');
	publish('"ack"', '"retry_after"', '"dead_letter"');
	exits(0, qr/delivered 3/,
		'work', $url, 's', '--drain', '--batch-size', 5, '--exec',
		q{[ $RUSTSTREAM_ROWS = 3 ] && sed 's/.*"\(.*\)".$/\1/' >$RUSTSTREAM_OUTCOME});
	is(app('SELECT id, outcome FROM jobs ORDER BY id'), "2|\n3|dead", 'a batch has an outcome per row');
	publish(1);
	exits(0, qr/cancelled after its timeout of 50 ms/,
		'work', $url, 's', '--drain', '--exec', $WAITS, '--timeout', '50ms');

	fresh($form, 'NULL');
	my $type = $form eq 'lease' ? 'json' : 'text';
	app("ALTER TABLE jobs ALTER payload DROP DEFAULT, ALTER payload DROP NOT NULL, ALTER payload TYPE $type, ALTER headers TYPE json"
	);
	app(q{INSERT INTO jobs (payload, headers) VALUES ('{"a": "\u0000"}', '{}'), ('[1e999999]', '{}'), ('1', '{"a": "\ud800"}'), (NULL, '["\u0000"]'), ('"[1]"', '{}')}
	);
	exits(0, qr/delivered 5, of which 4 failed/, 'work', $url, qw(s --drain --batch-size 3 --exec),
		"cat >>$place/seen");
	like(`cat $place/seen`, qr/\A.*"payload":"\[1\]"\}\n\z/, "$type that jsonb refuses does not arrive as a string");
	is(app("SELECT count(*) $DEAD"), 4, '.. but is undecodable');

	fresh($form, 'NULL', "lease => '1 s'");
	publish(1 .. 4);
	$worker = start({}, 'work', $url, 's', '--exec', $WAITS, '--workers', 3);
	ok(appears("$place/$_"), "program $_ runs in parallel") for 1 .. 3;
	kill 'KILL', $worker->{pid};
	finish($worker);
	unlink glob "$place/*";
	$worker = start({}, 'work', $url, 's', '--exec', $WAITS, '--workers', 4);
	ok(appears("$place/$_"), "task $_ runs after a kill") for 1 .. 4;
	kill 'TERM', $worker->{pid};
	said($worker, qr/stopping/);
	publish(5);
	let_finish();
	is((finish($worker))[0], 0, 'SIGTERM lets programs finish');
	is(app('SELECT id FROM jobs'), 5, '.. and starts no others');

	fresh($form, 'NULL', "lease => '1 h'");
	publish(1);
	$worker = start({}, 'work', $url, 's', '--exec', $WAITS, '--grace', 0);
	appears("$place/1");
	is(stop($worker), 0, 'a program is interrupted after the grace period');
	is(app('BEGIN', "SELECT id, attempt FROM ruststream.claim('s')", 'ROLLBACK') . failures(),
		'1|1', '.. and its task is released without a failure, at the same attempt');

	fresh($form, 'NULL', "lease => '1 s'");
	publish(1);
	$worker = start({}, 'work', $url, 's', '--exec', $WAITS);
	appears("$place/1");
	app("SELECT pg_terminate_backend(pid, 60000) $OURS");
	shows("SELECT locked_until > '" . app('SELECT locked_until FROM jobs') . "' FROM jobs",
		't', 'a new session extends the lease')
	  if $form eq 'lease';
	let_finish();
	shows('SELECT count(*) FROM jobs', 0, 'the task ends although its session was killed');
	is(-s "$place/1", $form eq 'lease' ? 1 : 2, '.. and runs again only if it had a row lock');
	is(stop($worker), 0, '.. and the worker continues');
}

fresh('lease', 'NULL');
# A wait that exceeded statement_timeout would close the session, so other statements would follow it.
$worker = start({ PGOPTIONS => '-c statement_timeout=900ms' }, 'work', $url, qw(s --trace --exec true));
my $idle = has_extension() ? qr/ruststream\.wait/ : qr/ruststream_internal\.poll_claims/;
ok((eventually { `cat $worker->{files}.out` =~ /^(CALL $idle.*\n){2}/m }), 'an idle worker only waits');
publish(1);
shows('SELECT count(*) FROM jobs', 0, '.. until a task is due');
stop($worker);

fresh('lease', 'NULL');
publish(1);
$worker = start({}, 'work', $url, 's', '--drain', '--exec', $WAITS);
appears("$place/1");
app("UPDATE jobs SET locked_until = now() + '1 day'", "SELECT pg_terminate_backend(pid, 60000) $OURS");
let_finish();
my (undef, undef, $reported) = finish($worker);
like($reported, qr/lease of row 1 is lost/, 'a settlement connects again, and reports a lost lease');
is(failures(), '', '.. which is no failure of the task');
is(app(q{SELECT count(*) FROM jobs WHERE locked_until > now() + '1 h'}), 1, '.. and the row keeps the other lease');

fresh('lease', 'NULL', "lease => '1 s'");
publish(1);
$worker = start({}, 'work', $url, qw(s --drain --exec), "trap ': >$place/ended; exit 1' TERM; $WAITS");
appears("$place/1");
app("SELECT ruststream.cancel('jobs', 1)");
ok(appears("$place/ended"), 'cancel stops the program of a leased task');
my ($cancelled_status, undef, $cancelled_log) = finish($worker);
is($cancelled_status . failures(), 0, '.. which is no failure');
like($cancelled_log, qr/row 1 was abandoned.*of which 0 failed/s, '.. not even in the log');

# A renewal of the second task follows the failed renewal of the first one.  So after two, the worker has seen the loss.
fresh('lease', 'NULL', "lease => '1 s'");
publish(1, 2);
$worker = start({}, 'work', $url, qw(s --drain --batch-size 2 --exec), "RUSTSTREAM_ID=1; $WAITS");
appears("$place/1");
app("SELECT ruststream.cancel('jobs', 1)");
for (1 .. 2)
{
	my $lease = app('SELECT locked_until FROM jobs');
	eventually { app('SELECT locked_until FROM jobs') ne $lease };
}
let_finish();
finish($worker);
is(app('SELECT count(*) FROM jobs') . failures(), 0, 'cancel does not stop a batch');

fresh('row_lock', 'NULL');
publish(1, 2);
$worker = start(
	{}, 'work', $url,
	qw(s --batch-size 2 --grace 0 --exec),
	"RUSTSTREAM_ID=1; trap '(echo ack; echo fail) >\$RUSTSTREAM_OUTCOME; exit 0' TERM; $WAITS");
appears("$place/1");
stop($worker);
is(app('SELECT id, attempt FROM jobs'), '2|2',
	'the outcomes of a batch that finishes after an interrupt are committed');

fresh('lease', 'NULL');
publish(1);
$worker = start(
	{ SCRIPT => "trap 'echo ack >>\$RUSTSTREAM_OUTCOME; exit 0' TERM; $WAITS" },
	'work', $url,
	qw(s --grace 0 --exec),
	'sh -c "$SCRIPT"');
appears("$place/1");
stop($worker);
is(app('SELECT count(*) FROM jobs'), 0, 'the outcome of a program that handles SIGTERM counts');

publish(2);
$worker = start(
	{ SCRIPT => "trap '' TERM; $WAITS" },
	'work', $url,
	qw(s --grace 0 --exec),
	qq{flock $place/lock sh -c "\$SCRIPT"; true});
appears("$place/2");
stop($worker);
is(system('flock', '-w', 20, "$place/lock", 'true'),
	0, 'a program that ignores it is killed, although its shell has ended');

fresh('row_lock', 'NULL');
app("SELECT ruststream.detach_queue('jobs')",
	"SELECT ruststream.attach_queue('jobs', 'id', delete_finished => true, isolation => 'repeatable read')",
	"SELECT ruststream.subscribe('s', 'jobs', NULL)");
exits(1, qr/hint: Use leases/, 'work', $url, qw(s --drain --exec true));

# The end of the second program shows that the interrupt has arrived.
$gate = server()->session('postgres');
fresh('lease', 'NULL', "lease => '1 h'");
publish(1, 2);
$worker = start({}, 'work', $url, qw(s --workers 2 --grace 0 --exec), "$WAITS; [ \$RUSTSTREAM_ID = 1 ] || sleep 600");
appears("$place/$_") for 1, 2;
$gate->do('BEGIN; SELECT FROM app.jobs WHERE id = 1 FOR UPDATE');
let_finish();
wait_until("SELECT count(*) $OURS AND wait_event_type = 'Lock'", 1);
kill 'TERM', $worker->{pid};
wait_until("SELECT count(*) $OURS", 1);
$gate->do('COMMIT');
finish($worker);
is(app('SELECT id FROM jobs') . failures(), 2, 'an ack that waits for a lock is not cancelled by an interrupt');

fresh('lease', 'NULL', "lease => '1 s'");
publish(1);
$worker = start({}, 'work', $url, qw(s --grace 0 --exec), "trap ': >$place/ended; exit 1' TERM; $WAITS");
appears("$place/1");
$gate->do('BEGIN; SELECT FROM app.jobs FOR UPDATE');
wait_until("SELECT wait_event_type $OURS", 'Lock');
kill 'TERM', $worker->{pid};
ok(appears("$place/ended"), 'a worker watches its program while extending the lease waits for a lock');
$gate->close;
finish($worker);

# -------------------------------------------------------------------- reasons

app(q{CREATE FUNCTION complain(payload jsonb) RETURNS void LANGUAGE plpgsql
	AS $$BEGIN RAISE USING MESSAGE = chr(8364) || E'\bruststream', DETAIL = chr(8364), HINT = chr(8364); END$$});
fresh('row_lock', "'complain'", 'workers => 0, max_attempts => 1');
app("ALTER TABLE jobs ALTER headers TYPE json");
publish(1);
like(
	app('SET client_encoding = latin1', "CALL ruststream.drain('s')"),
	qr/failed \(attempt 1\): \?/,
	"a warning omits what the client's encoding lacks");
is(app(q{SELECT headers ->> 'ruststream-reason' = chr(8364) || E'\bruststream' FROM jobs WHERE outcome = 'dead'}),
	't', '.. and the dead letter has the exact reason');

my $latin = server()->url('latin') =~ s/postgres@/app@/r;
server()->sql('postgres', "CREATE DATABASE latin OWNER app TEMPLATE template0 ENCODING 'LATIN1'");
has_extension() ? server()->sql('latin', 'CREATE EXTENSION ruststream') : run('install', $latin);
server()->sql(
	$latin,
	'CREATE SCHEMA app',
	"SELECT ruststream.subscribe('s', ruststream.create_queue('jobs'), NULL)",
	"INSERT INTO jobs (payload) VALUES ('1')");
run('work', $latin, qw(s --drain --exec), q{printf 'dead_letter 5 \342\202\254' | tee $RUSTSTREAM_OUTCOME});
is(join('', server()->sql($latin, 'SELECT message, (SELECT outcome FROM jobs) FROM ruststream.failure')),
	'5 ?|dead', "a reason that the database's encoding lacks does not change the outcome");

# ------------------------------------------------------------------- failover

# A session keeps the setting with which it began, as if it had stayed on the old primary.
sub read_only { return server()->sql('postgres', "ALTER ROLE app SET default_transaction_read_only = $_[0]"); }

fresh('row_lock', "'handle'");
read_only('on');
$worker = start({}, 'work', $url, 's');
ok(said($worker, qr/read-only/), 'an idle worker reports a read-only server');
read_only('off');
publish(1);
shows('SELECT count(*) FROM effect', 1, '.. and connects again until it reaches the primary');
stop($worker);

fresh('lease', 'NULL', "lease => '1 h'");
app("SELECT ruststream.pause('s')");
read_only('on');
exits(5, qr/read-only/, 'work', $url, qw(s --drain --exec true));
my ($console, $page) = serve({}, 'app', '--allow-actions');
read_only('off');
is( HTTP::Tiny->new(no_proxy => '127.0.0.1')
	  ->post("${page}api/resume?name=s", { headers => { 'X-Ruststream' => 'page' } })->{status},
	200,
	'the console connects again for an action');
stop($console);

publish(1);
$worker = start({}, 'work', $url, qw(s --drain --exec), $WAITS);
appears("$place/1");
read_only('on');
app("SELECT pg_terminate_backend(pid, 60000) $OURS");
my $logged = server()->log_size;
let_finish();
eventually { (server()->log_from($logged))[0] =~ /read-only/ };
read_only('off');
finish($worker);
is(app('SELECT count(*) FROM jobs') . failures(), 0, 'a settlement waits for the primary');

app(q{CREATE FUNCTION refuse(jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN SET TRANSACTION READ ONLY; INSERT INTO effect VALUES (1); END'}
);
fresh('row_lock', "'refuse'", 'workers => 0, max_attempts => 1');
publish(1);
is((run('work', $url, '--drain'))[0] . '|' . app("SELECT count(*) $DEAD"),
	'0|1', "a handler's own read-only error counts as an attempt");

done_testing();
