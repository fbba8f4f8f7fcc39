# The states on SQLite and MySQL during outages.  One process serves all of them at the same time.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use IO::Socket::INET;
use JSON::PP;
use Test::More;

my $listener = IO::Socket::INET->new(Listen => 20, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
local $ENV{no_proxy} = '*';
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_c2VjcmV0';

# Answer the next request with an HTTP status.
sub answer
{
	my ($code) = @_;
	my $socket = $listener->accept // die "no request has arrived\n";
	my $head = do { local $/ = "\r\n\r\n"; readline $socket };

	read($socket, my $body, ($head =~ /Content-Length: (\d+)/)[0]);
	print {$socket} "HTTP/1.1 $code Unavailable\r\nConnection: close\r\n\r\n";
	return;
}

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $now = $server ? 'UTC_TIMESTAMP(6)' : q{strftime('%Y-%m-%d %H:%M:%f', 'now')};
	my $id = $server ? 'INTEGER PRIMARY KEY' : 'INTEGER PRIMARY KEY AUTOINCREMENT';
	my $subscribe = sub { must('subscribe', $url, @_, qw(--poll-interval 50ms)) };
	my $add = sub {
		my ($kind, @ids) = @_;
		$sql->('INSERT INTO jobs (id, kind) VALUES ' . join ', ', map { "($_, '$kind')" } @ids);
	};
	my $status = sub {
		my $row = decode_json(must('status', $url, $_[0], '--json'))->[0];
		return join ': ', $row->{state}, $row->{explanation} // ();
	};
	my $counter = sub { $sql->("SELECT $_[1] FROM ruststream_counter WHERE subscription = '$_[0]'") || 0 };
	my $start_run = sub {
		$sql->(
			"UPDATE ruststream_schedule SET run_at = '2001-01-01 00:00:00', due = '2001-01-01 00:00:00' WHERE id = '$_[0]'"
		);
	};

	$sql->( "CREATE TABLE jobs (id $id, "
		  . q{kind VARCHAR(9), payload VARCHAR(9) DEFAULT '{}',}
		  . "attempt INT DEFAULT 1, due DATETIME(6) NOT NULL DEFAULT ($now), lease DATETIME, ran DATETIME(6))");
	must(
		'attach', $url,
		qw(jobs --id id --group kind --payload payload --attempt attempt --retry-after due),
		qw(--locked-until lease --delete-finished --create-index));

	my $snooze = $server ? q{SET @ruststream_outcome = 'snooze', @ruststream_delay = 0} : 'SELECT ruststream_snooze(0)';
	my $delay = $server ? 'TIMESTAMPDIFF(MICROSECOND, ran, due) / 1e6' : '(julianday(due) - julianday(ran)) * 86400';
	$subscribe->(qw(poll jobs --transactional off --handler), "UPDATE jobs SET ran = $now; $snooze");
	$add->('poll', 8);
	must('work', $url, '--drain');
	is($sql->("SELECT attempt FROM jobs WHERE $delay > 0.09"), 1, 'a snooze of 0 has a delay, and is no attempt');
	must('unsubscribe', $url, 'poll');

	$subscribe->(qw(crash jobs --exec), 'kill -KILL $PPID');
	$add->('crash', 9);
	for (1 .. 3)
	{
		run('work', $url, '--drain');
		$sql->(q{UPDATE jobs SET lease = '2001-01-01 00:00:00'});
	}
	like(
		$sql->('SELECT id, attempt, message FROM ruststream_failure ORDER BY number'),
		qr/\A9.1.*lease.*expired.*\n9.2.*lease.*expired.*\z/,
		'each expired lease is a failure');
	is($counter->('crash', 'score'), 1, '.. and the task counts once, although no worker has survived it');
	is($sql->('SELECT COUNT(worker) FROM ruststream_failure'), 0, '.. and the worker that finds it is not blamed');
	must('unsubscribe', $url, 'crash');

	# The id chooses the outcome of the first attempt.
	$subscribe->(
		qw(kinds jobs --dead-letter bin --retry-delay 1h --exec),
		q{case $RUSTSTREAM_ID/$RUSTSTREAM_ATTEMPT in 10/1) echo retry;; 11/1) echo retry_after;; 12/1) echo discard fine;;
			13/1) echo dead_letter;; 15/1) echo snooze 3600 fine;; 111/1) echo retry_after busy;;
			3/1) printf 'Traceback\n  line 7\nValueError\n' >&2; exit 3;; esac >>$RUSTSTREAM_OUTCOME});
	$add->('kinds', 3, 10 .. 13, 15, 111);
	my $drain = start({}, 'work', $url, '--drain');
	my $log = (finish($drain))[2];
	is( $sql->(
			"SELECT id FROM ruststream_failure WHERE worker LIKE '%:$drain->{pid}:%' AND duration_ms >= 0 ORDER BY id + 0"
		),
		"3\n10\n13\n111",
		'an error, retry, dead_letter and a delay with a reason are failures, with a worker and a duration');
	is($counter->('kinds', 'failed'), 4, '.. and the counter agrees');
	is_deeply([ sort { $a <=> $b } $log =~ /row (\d+) failed/g ], [ 3, 10, 13, 111 ], '.. as does the log');
	is( $sql->(q{SELECT message FROM ruststream_failure WHERE detail LIKE 'Traceback%line 7%'}),
		'ValueError: the program ended with status 3',
		'a traceback is separate from its message');
	must('unsubscribe', $url, 'kinds');
	$sql->(q{DELETE FROM jobs WHERE kind IN ('kinds', 'bin')});

	$subscribe->(qw(hook jobs --retry-delay 1h --url), 'http://127.0.0.1:' . $listener->sockport);
	$subscribe->(qw(poison jobs --retry-delay 20ms --max-wait 1d --exec false));
	$subscribe->(qw(nightly --schedule @yearly --max-attempts 1 --exec), 'echo no sales >&2; false');
	$subscribe->(
		qw(hung --schedule @yearly --catch-up --max-wait 1ms --exec),
		'while kill -0 $PPID; do sleep 0.2; done');
	$add->('hook', 1 .. 3);
	$add->('poison', 4);
	$start_run->($_) for qw(nightly hung);
	my $worker = start({}, 'work', $url);
	answer(429);
	eventually { $sql->(q{SELECT COUNT(*) FROM ruststream_failure WHERE subscription = 'hook'}) };
	answer(503) for 1, 2;
	eventually
	{
		$counter->('hook', '`delayed`') == 3 && $counter->('poison', 'failed') > 3 && $counter->('nightly', 'failed')
	};
	is($status->('hook'), 'ok', 'a short outage is healthy');
	like($status->('nightly'), qr/^degraded: the last run/, 'a dead run is a warning at first');

	# Let a minute pass.
	$sql->('UPDATE ruststream_counter SET reached_at = reached_at - 62000000');
	like($status->('hook'), qr/^failing: .*resume/, 'all answers are 503 or 429');
	like($status->('nightly'), qr/^failing: /, 'a rare run has died');
	is(scalar(() = must('status', $url, 'nightly', @$_) =~ /no sales/g), 1, "status @$_ has the error once")
	  for [], ['--json'];
	is($status->('poison'), 'ok', 'one task that always fails is no outage');
	$sql->(q{UPDATE ruststream_failure SET at = '2001-01-01 00:00:00' WHERE subscription = 'poison'});
	like($status->('poison'), qr/^degraded: task 4 is unfinished.*cancel/, '.. but a warning after max_wait');
	ok(eventually { $status->('hung') =~ /^stalled: .*task hung .*cancel.*whole subscribe.*--max-wait.*--timeout/ },
		'a hung run is stalled');
	is_deeply([ map { $_->{state} } grep { $_->{healthy} } @{ decode_json(overview($url))->{subscriptions} } ],
		['degraded'], 'the console counts only degraded as healthy');

	must('resume', $url, 'hook');
	is($status->('hook'), 'ok', 'resume ends failing');
	# When the worker notices the resume, it drops its unwritten score, which may include one of these two rounds.
	for my $failed (6, 9)
	{
		$sql->("UPDATE jobs SET due = $now WHERE kind = 'hook'");
		answer(503) for 1 .. 3;
		eventually { $counter->('hook', 'failed') == $failed };
	}
	$sql->('UPDATE ruststream_counter SET reached_at = reached_at - 62000000');
	like($status->('hook'), qr/^failing: /, 'an outage that goes on after resume is failing again');
	must('cancel', $url, 'jobs', $_) for 1, 2;
	like($status->('hook'), qr/^failing: /, '.. while a failed task remains');
	must('cancel', $url, 'jobs', 3);
	is($status->('hook'), 'ok', '.. but not after all of them were cancelled');
	$subscribe->(qw(nightly --schedule @yearly --exec true));
	# A claim that waits for SQLite's lock may still have the old program, so use a new worker.
	kill 'KILL', $worker->{pid};
	finish($worker);
	$start_run->('nightly');
	$worker = start({}, 'work', $url, 'nightly');
	ok(eventually { $status->('nightly') eq 'ok' }, 'so does the success of a later run');
	kill 'KILL', $worker->{pid};
	finish($worker);

	# The only worker hangs in task 5.
	$subscribe->(qw(late jobs --max-wait 1h --dead-letter grave --exec), 'while kill -0 $PPID; do sleep 0.2; done');
	$add->('late', 5);
	$worker = start({}, 'work', $url, 'late');
	eventually { $sql->('SELECT COUNT(lease) FROM jobs WHERE id = 5') };
	$add->('grave', 10);
	ok(eventually { $status->('late') =~ /^degraded: task 10 is dead .* redrive --group late URL \w+,/ },
		'degraded names a dead task, its group and its queue');
	$add->('late', 6, 7);
	$sql->(q{UPDATE jobs SET due = '2001-01-01 00:00:00' WHERE id IN (5, 7)});
	like($status->('late'), qr/^behind: task 7 .*whole subscribe/, 'behind names an old task that is not running');
	like($status->('late'), qr/--workers or --max-wait\)$/, '.. and more workers, but no shared commits for a program');

	$subscribe->(qw(other jobs --dead-letter tomb --exec true));
	$add->('tomb', 11);
	$sql->(q{REPLACE INTO ruststream_counter (subscription, score, reached_at) VALUES ('late', 3, 1)});
	my ($advice) = $status->('late') =~ /^failing: .* run ruststream (redrive .*?), or cancel/;
	must(map { $_ eq 'URL' ? $url : $_ } split ' ', $advice // 'no advice');
	is($sql->(q{SELECT id FROM jobs WHERE kind IN ('grave', 'tomb')}), 11,
		'failing advises a redrive of its own group');

	$subscribe->(qw(quick jobs --deliveries-per-commit 1 --handler), 'SELECT 1');
	$add->('quick', 12);
	$sql->(q{UPDATE jobs SET due = '2001-01-01 00:00:00' WHERE id = 12});
	# Lend the hanging worker to this subscription.  Its next heartbeat may take it back.
	my $behind;
	eventually
	{
		$sql->(q{UPDATE ruststream_worker SET subscription = 'quick' WHERE subscription = 'late'});
		($behind = $status->('quick')) =~ /^behind/;
	};
	like($behind, $server ? qr/--max-wait\)$/ : qr/--deliveries-per-commit\)$/,
		'behind names shared commits on SQLite');
	kill 'KILL', $worker->{pid};
	finish($worker);
};

done_testing();
