# Idle workers on MariaDB or MySQL: their traffic, their pauses, and that resting hides no task.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish eventually said);
use CountingProxy;
use JSON::PP qw(decode_json);
use MysqlTest;
use Test::More;

my $EFFECT_OF_QUEUE = q{INSERT INTO done VALUES ('QUEUE', :payload)};
# The first query of each poll, and the comparison of the settings, which the default interval makes once per poll.
my $POLL = qr/^query SELECT .* AS p FROM (?!.*`priority` > )/;
my $COMPARISON = qr/^query SELECT .* AS hash FROM/;
my $SOON = 'UTC_TIMESTAMP(6) + INTERVAL 2 SECOND';
my $LATER = 'UTC_TIMESTAMP(6) + INTERVAL 1 DAY';

# ---------------------------------------------------------------- traffic

# Start a worker with four default queues on a server of its own, whose counters therefore show only that worker.
sub start_metered
{
	my ($name, $gigabytes, $round_trips, @publish) = @_;
	my $own = MysqlServer->new;
	my $proxy = CountingProxy->new($own);

	must('install', $own->url);
	for my $queue (qw(a b c d))
	{
		must('create-queue', $own->url, $queue);
		must('subscribe', $own->url, $queue, $queue, '--handler', 'DO 1');
		must('publish', $own->url, $queue, '{}', @publish) if @publish;
	}
	my $worker = start({ RUSTSTREAM_RESTS_EARLY => 1 }, 'work', $proxy->url);
	return {
		name => $name,
		gigabytes => $gigabytes,
		round_trips => $round_trips,
		server => $own,
		proxy => $proxy,
		worker => $worker,
		session => $own->session
	};
}

# Wait until this many further round trips match a pattern, by default that of a poll.  Return all of them.
sub await_polls
{
	my ($proxy, $wanted, $pattern) = @_;
	my ($polls, @trips) = 0;

	eventually
	{
		my @new = $proxy->take;
		push @trips, @new;
		($polls += grep { $_ =~ ($pattern // $POLL) } @new) >= $wanted;
	};
	return @trips;
}

sub bytes_sent { return ($_[0]{session}->do(q{SHOW GLOBAL STATUS LIKE 'Bytes_sent'}) =~ /(\d+)/)[0]; }

# Measure while the other tests run.
my @metered = (start_metered('empty', 6, 5), start_metered('each with a delayed task', 15, 7, qw(--delay 1d)));
for my $case (@metered)
{
	await_polls($case->{proxy}, 4 * 3, $COMPARISON);
	$case->{bytes} = bytes_sent($case);
}

# ---------------------------------------------------------------- helpers

must('install', $url);
sql('CREATE TABLE done (queue VARCHAR(50), payload VARCHAR(50))');

# Create a queue with ids of text, and a subscription of the same name.
sub add_queue
{
	my ($name, $roles, $settings, $time_type) = @_;
	my $time = $time_type // 'DATETIME';

	sql(    "CREATE TABLE $name (id CHAR(36) NOT NULL PRIMARY KEY, group_name VARCHAR(50) NOT NULL DEFAULT '$name',"
		  . " priority INT NOT NULL DEFAULT 0, account VARCHAR(50), due $time(6) NOT NULL DEFAULT '2001-01-01',"
		  . " attempt INT, locked_until $time NULL, payload VARCHAR(50))");
	must('attach', $url, $name, qw(--id id --payload payload --attempt attempt --delete-finished --create-index),
		split ' ', $roles);
	must('subscribe', $url, $name, $name, '--handler', $EFFECT_OF_QUEUE =~ s/QUEUE/$name/r, split ' ', $settings);
	return $name;
}

my $next_id = 999;

# Return the statement that inserts a task.  Its id is lower than the earlier ones, as a UUID can be.
sub task
{
	my ($queue, $payload, %columns) = @_;

	%columns = (id => "'@{[$next_id--]}'", payload => "'$payload'", %columns);
	return "INSERT INTO $queue (@{[join ', ', keys %columns]}) VALUES (@{[join ', ', values %columns]})";
}

# Wait until the task with this payload has run in each of the queues.
sub has_run
{
	my ($payload, @queues) = @_;
	my $names = join ', ', map { "'$_'" } @queues;

	return wait_for("SELECT COUNT(*) FROM done WHERE payload = '$payload' AND queue IN ($names)", scalar @queues);
}

sub rests
{
	my ($name) = @_;
	return wait_for(
		"SELECT COUNT(*) FROM ruststream_worker WHERE subscription = '$name'"
		  . ' AND seen_at > UTC_TIMESTAMP() + INTERVAL 50 MINUTE',
		1);
}

sub state_of { return sql("SELECT state FROM ruststream_status WHERE subscription = '$_[0]'"); }

my $TIMED = '--priority priority --retry-after due';
my $LEASED = "$TIMED --locked-until locked_until";

# This worker gets its first task when the attention after its start has ended.
my $attentive_proxy = CountingProxy->new($server);
add_queue('attentive', $TIMED, '--poll-interval 1h');
sql(task('attentive', 'first', due => 'UTC_TIMESTAMP(6) + INTERVAL 12 SECOND'));
my $attentive = start({}, 'work', $attentive_proxy->url, 'attentive');

subtest 'a task that follows another one does not wait for poll_interval' => sub {
	has_run('first', 'attentive');
	$attentive_proxy->take;
	await_polls($attentive_proxy, 2);
	sql(task('attentive', 'second'));
	ok(has_run('second', 'attentive'), 'the worker polls after a task');
	$attentive_proxy->take;
};

# ---------------------------------------------------------------- polls

my $proxy = CountingProxy->new($server);

subtest 'polls miss no task and no change' => sub {
	my %roles = (
		bare => '',
		timed => $TIMED,
		leased => $LEASED,
		fifo => "$LEASED --group group_name --fifo",
		keyed => "$TIMED --partition-key account",
		advisory => "$TIMED --lock-key key-{id}");
	my @all =
	  map { add_queue($_, $roles{$_}, '--poll-interval 50ms' . ($_ eq 'fifo' ? ' --on-error retry' : '')) }
	  sort keys %roles;
	my @timed = grep { $_ ne 'bare' } @all;
	my $worker = start({ RUSTSTREAM_ONLY_POLLS => 1 }, 'work', $proxy->url, @all);
	# Wait until no worker claims.
	my $await_quiet = sub {
		$proxy->take;
		eventually
		{
			my @trips = await_polls($proxy, 15 * @all);
			!grep { /FOR UPDATE|IS_FREE_LOCK|^query SELECT (COUNT\(\*\)|ruststream_row.`priority`) FROM/ } @trips;
		};
	};
	my $late = $server->session;
	# A claim of a FIFO group waits for the commit of its first row.
	my @without_fifo = grep { $_ ne 'fifo' } @all;

	$late->do($_) for 'BEGIN', map { task($_, 'late', id => q{'0'}) } @without_fifo;
	$await_quiet->();
	sql(join ';', map { task($_, 'early') } @all);
	ok(has_run('early', @all), 'a new task runs');
	$await_quiet->();
	$late->do('COMMIT');
	ok(has_run('late', @without_fifo), '.. and so does an older one that commits later');

	sql(join ';', map { task($_, 'moved', due => $LATER, priority => 1) } @timed);
	$await_quiet->();
	sql(join ';', map { "UPDATE $_ SET due = UTC_TIMESTAMP(6)" } @timed);
	ok(has_run('moved', @timed), 'a row that is updated to be due runs');

	sql(join ';', map { task($_, 'urgent', due => $LATER, priority => -1) } qw(timed leased keyed advisory));
	$await_quiet->();
	sql(join ';', map { task($_, 'behind') } qw(timed leased keyed advisory));
	ok(has_run('behind', qw(timed leased keyed advisory)), 'a delayed task of a more urgent priority hides none');

	sql(task('fifo', 'head', due => $LATER, priority => -1) . ';' . task('fifo', 'next'));
	await_polls($proxy, 10 * @all);
	sql(q{DELETE FROM fifo WHERE payload = 'head'});
	ok(has_run('next', 'fifo'), 'a FIFO group continues when its head is deleted');

	$late->do(q{DO GET_LOCK('app.app.keyed:key:x', 0)});
	sql(task('keyed', 'keyed', account => q{'x'}));
	await_polls($proxy, 20 * @all);
	is(sql(q{SELECT COUNT(*) FROM done WHERE payload = 'keyed'}), 0, 'a task waits for its key');
	$late->do('DO RELEASE_ALL_LOCKS()');
	ok(has_run('keyed', 'keyed'), '.. and runs when the key is free');

	$await_quiet->();
	must('pause', $url, 'timed');
	ok(said($worker, qr/"timed" is paused/), 'the worker notices a pause');
	sql(task('timed', 'resumed'));
	$await_quiet->();
	must('resume', $url, 'timed');
	ok(has_run('resumed', 'timed'), '.. and a resume');

	sql(task('fifo', 'regrouped', group_name => q{'other'}));
	$await_quiet->();
	sql(q{UPDATE ruststream_subscription SET group_name = 'other' WHERE name = 'fifo'});
	ok(has_run('regrouped', 'fifo'), '.. and a changed setting');

	$await_quiet->();
	sql(q{UPDATE ruststream_queue SET payload_column = 'missing' WHERE name = 'timed'});
	ok(eventually { state_of('timed') eq 'broken' }, '.. and a changed description of the queue');
	sql(q{UPDATE ruststream_queue SET payload_column = 'payload' WHERE name = 'timed'});
	eventually { state_of('timed') eq 'ok' };

	$await_quiet->();
	sql('INSERT INTO ruststream_version VALUES (99)');
	ok(wait_for(q{SELECT COUNT(*) FROM ruststream_worker WHERE explanation LIKE '%version 99%'}, scalar @all),
		'.. and an upgrade of our tables');
	sql('DELETE FROM ruststream_version WHERE version = 99');
	wait_for(q{SELECT COUNT(*) FROM ruststream_worker WHERE state = 'broken'}, 0);

	$await_quiet->();
	sql('SET GLOBAL read_only = 1');
	ok(said($worker, qr/the server is read-only/), '.. and a server that has become read-only');
	sql('SET GLOBAL read_only = 0');
	stop_worker($worker);
};

subtest 'a worker with a long poll_interval' => sub {
	my $LONG = '--poll-interval 1h';

	must('create-queue', $url, qw(resting --form lease));
	must('subscribe', $url, qw(resting resting --poll-interval 1h --max-wait 1s --handler), 'DO 1');
	add_queue('due', $TIMED, $LONG);
	add_queue('zoned', $LEASED, $LONG, 'TIMESTAMP');
	add_queue('expiry', $LEASED, $LONG);
	add_queue('blocked', $LEASED, $LONG);
	add_queue('retried', $TIMED, $LONG);
	must(
		'subscribe', $url,
		qw(retried retried --retry-delay 1s --poll-interval 1h --handler),
		q{INSERT INTO done VALUES (IF(:attempt < 3, REPEAT('x', 99), 'retried'), :payload)});
	must('subscribe', $url, qw(clock --poll-interval 1h --schedule),
		'2 seconds', '--handler', q{INSERT INTO done VALUES ('clock', 'tick')});
	sql(join ';',
		(map { task($_, 'hides', due => $LATER, priority => -1) } qw(due retried)),
		task('retried', 'retry'),
		task('due', 'due', due => $SOON),
		task('expiry', 'expiry', locked_until => $SOON),
		task('blocked', 'leased', locked_until => $LATER),
		task('blocked', 'due', due => $SOON),
		q{SET GLOBAL time_zone = '+05:00'; SET time_zone = '+05:00'},
		task('zoned', 'due', due => 'NOW(6) + INTERVAL 2 SECOND'),
		task('zoned', 'expiry', locked_until => 'NOW() + INTERVAL 4 SECOND'));
	my $worker =
	  start({ RUSTSTREAM_RESTS_EARLY => 1 }, 'work', $url, qw(resting due zoned expiry blocked retried clock));

	ok(has_run('due', qw(due zoned blocked)), 'meets a due time, also behind an urgent or a leased task');
	ok(has_run('expiry', qw(expiry zoned)), 'meets the end of a lease');
	ok(has_run('retry', 'retried'), 'meets its retries');
	ok(wait_for(q{SELECT COUNT(*) > 1 FROM done WHERE queue = 'clock'}, 1), 'meets the times of a schedule');
	ok(rests('resting'), 'announces its rest');

	my $status = sub { decode_json(must('status', $url, 'resting', '--json'))->[0]{state} };
	sql(q{INSERT INTO resting (payload, retry_after) VALUES ('{}', UTC_TIMESTAMP() - INTERVAL 50 MINUTE)});
	sql(    q{UPDATE ruststream_worker SET started_at = started_at - INTERVAL 1 DAY,}
		  . q{ seen_at = seen_at - INTERVAL 50 MINUTE WHERE subscription = 'resting'});
	is(state_of('resting') . ' ' . $status->(), 'ok ok', 'is neither missing nor stalled after 50 minutes');
	sql(q{UPDATE ruststream_subscription SET poll_interval_ms = 1000 WHERE name = 'resting'});
	is($status->(), 'ok', '.. even if the interval was shortened meanwhile');
	sql(q{UPDATE ruststream_worker SET seen_at = UTC_TIMESTAMP() WHERE subscription = 'resting'});
	is($status->(), 'stalled', 'a worker that does not rest is stalled by that task');
	sql(q{UPDATE ruststream_subscription SET poll_interval_ms = 3600000 WHERE name = 'resting'});
	is($status->(), 'ok', '.. unless the task has waited for less than poll_interval');
	stop_worker($worker);
	sql(q{SET GLOBAL time_zone = DEFAULT});
};

subtest 'a worker that stops after its connection has ended during a rest' => sub {
	my $last_session = sql('SELECT CONNECTION_ID()');
	my $worker = start({ RUSTSTREAM_RESTS_EARLY => 1 }, 'work', $url, add_queue('dropped', '', '--poll-interval 1h'));
	my $sessions = "SELECT ID FROM information_schema.PROCESSLIST WHERE ID > $last_session AND COMMAND = 'Sleep'";

	rests('dropped');
	my $session;
	eventually { ($session = sql($sessions)) =~ /\A\d+\z/ };
	sql("KILL $session");
	wait_for("SELECT COUNT(*) FROM ($sessions) AS remaining", 0);
	stop_worker($worker);
	is(state_of('dropped'), 'no_workers', 'removes its heartbeat');
};

subtest 'a handler that breaks while its worker is idle' => sub {
	sql('CREATE PROCEDURE fragile () DO 1');
	add_queue('fragile', $TIMED, '');
	must('subscribe', $url, qw(fragile fragile --poll-interval 20ms --handler), 'CALL fragile()');
	my $worker = start({ RUSTSTREAM_RESTS_EARLY => 1 }, 'work', $url, 'fragile');

	eventually { state_of('fragile') eq 'ok' };
	sql(task('fragile', 'waits', due => $LATER));
	ok(wait_for(q{SELECT waiting FROM ruststream_status WHERE subscription = 'fragile'}, 1),
		'the view counts a delayed task');
	sql('DROP PROCEDURE fragile');
	ok(eventually { state_of('fragile') eq 'broken' }, 'the worker notices the missing procedure without a due task');
	stop_worker($worker);
};

my $pruning;

subtest 'pruning' => sub {
	must('create-queue', $url, qw(pruned --retention 1s));
	must('subscribe', $url, qw(pruned pruned --poll-interval 50ms --handler), 'DO 1');
	must('publish', $url, qw(pruned {}));
	$pruning = start({ RUSTSTREAM_ONLY_POLLS => 1, RUSTSTREAM_RESTS_EARLY => 1 }, 'work', $proxy->url, 'pruned');

	ok(wait_for('SELECT COUNT(*) FROM pruned', 0), 'an idle worker deletes an expired task');
	sql(q{UPDATE ruststream_subscription SET poll_interval_ms = 3600000 WHERE name = 'pruned'});
	ok(rests('pruned'), '.. but does not cut a long rest short for the next pass');
	$proxy->take;
};

subtest 'a worker polls ever more rarely' => sub {
	rests('attentive');
	cmp_ok(scalar(grep { /$POLL/ } $attentive_proxy->take),
		'<=', 40, 'a task causes few polls, and then the worker rests');
};

# A minute has one step with all checks.  Each poll stands for at least a second, so this is an upper bound.
for my $case (@metered)
{
	my @trips = await_polls($case->{proxy}, 4 * 60, $COMPARISON);
	my $bytes = bytes_sent($case) - $case->{bytes};
	my $seconds = grep({ /$COMPARISON/ } @trips) / 4;
	my $gigabytes = $bytes / $seconds * 30 * 86400 / 1e9;
	my $round_trips = @trips / $seconds / 4;

	note sprintf '%s: %.1f GB per month, %.1f round trips per poll', $case->{name}, $gigabytes, $round_trips;
	cmp_ok(scalar(grep { /information_schema.COLUMNS/ } @trips),
		'>=', 4, "four queues, $case->{name}: checks still run");
	cmp_ok($gigabytes, '<=', $case->{gigabytes}, ".. the worker fetches at most $case->{gigabytes} GB per month");
	cmp_ok($round_trips, '<=', $case->{round_trips},
		".. in at most $case->{round_trips} round trips per queue and poll");
	stop_worker($case->{worker});
}

is(join("\n", $proxy->take, $attentive_proxy->take),
	'', 'resting workers have sent neither heartbeats nor anything else');
stop_worker($_) for $attentive, $pruning;

done_testing();
