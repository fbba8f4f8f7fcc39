# Schedules and coalescing on SQLite and MySQL, beyond the conformance suite: pauses, changes, crashes and several workers.
use strict;
use warnings;
use Cwd qw(abs_path);
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run start finish eventually program);
use Test::More;
use Time::Local qw(timegm);

$ENV{RUSTSTREAM} = program();
my $engine;

sub command { my ($name, @rest) = @_; return $engine->must($name, $engine->url, @rest); }

sub one
{
	return join ', ', map { tr/|/ /r } $engine->sql($_[0]);
}
sub effects { return join ', ', $engine->effects; }
sub year { return "'" . $engine->new_year($engine->year + $_[0]) . "'"; }

sub schedule
{
	my ($times, $word, @more) = @_;
	return command('subscribe', 'jobs', '--schedule', $times, '--handler', $engine->tick($word), @more);
}

sub becomes
{
	my ($query, $wanted) = @_;
	return eventually { one($query) eq $wanted };
}

# Create a yearly schedule whose first run came due $years years before the current year.
sub fresh
{
	my ($years, @how) = @_;
	$engine->setup({ form => 'lease', roles => [] });
	schedule('@yearly', @how);
	$engine->since($engine->year - $years);
	return;
}

# Drain, and do something after the first claim.
sub during_run
{
	$engine->start({}, 'after_claim_commit');
	$engine->wait_until_stopped;
	$_[0]->();
	$engine->resume;
	$engine->finish;
	return;
}

sub changes
{
	fresh(3, 'ack', '--catch-up');
	command('pause', 'jobs');
	command('work', '--drain');
	is(effects(), '', 'a paused schedule does not run');
	$engine->sql('UPDATE ruststream_schedule SET paused_at = ' . year(-2) . ' WHERE paused_at IS NOT NULL');
	command('resume', 'jobs');
	command('work', '--drain');
	is(effects(), '-3 1, -2 1', 'after resume, only the times before the pause run');

	# The first pause is moved back, so that it covers only the run of three years ago.
	fresh(4, 'ack', '--catch-up');
	command($_, 'jobs') for qw(pause resume);
	$engine->sql("UPDATE ruststream_schedule SET pauses = '"
		  . join(' ', map { timegm(0, 0, 0, 1, 6, $engine->year - $_) } 4, 3)
		  . "'");
	command('pause', 'jobs');
	$engine->sql('UPDATE ruststream_schedule SET paused_at = ' . year(-1));
	command('resume', 'jobs');
	command('work', '--drain');
	is(effects(), '-4 1, -2 1, -1 1', 'a schedule that is behind skips the times of all its pauses');

	$engine->since($engine->year + 5);
	schedule('@yearly', 'ack');
	is(one('SELECT run_at = ' . year(5) . ' FROM ruststream_schedule'), 1, 'subscribing again keeps the next time');
	schedule('7 3 1 6 *', 'ack');
	like(one('SELECT run_at FROM ruststream_schedule'), qr/-06-01.03:07/, '.. unless the times change');

	fresh(0, 'ack');
	during_run(
		sub {
			command('work', '--drain');
			is(effects(), '', 'another worker does not start a running schedule');
			schedule('0 0 29 2 *', 'ack');
		});
	like(one('SELECT run_at FROM ruststream_schedule'),
		qr/-02-29/, 'the end of a run uses the times that were set meanwhile');

	fresh(0, 'ack');
	during_run(sub { command('unsubscribe', 'jobs'); });
	is(effects() . ' / ' . one('SELECT COUNT(*) FROM ruststream_schedule'),
		'0 1 / 0', 'after unsubscribe, the run commits and the schedule is gone');

	for my $word (qw(ack error))
	{
		fresh(2, $word, '--catch-up');
		during_run(sub { command('unsubscribe', 'jobs'); schedule($_, 'ack', '--catch-up') for '7 3 1 6 *', '@yearly'; }
		);
		is( one('SELECT attempt, run_at = ' . year(1) . ', due = run_at FROM ruststream_schedule') . ' / ' . effects(),
			'1 1 1 / ' . ($word eq 'ack' ? '-2 1' : ''),
			"a schedule that is created again starts afresh, although the old run ends with $word");
	}
	return;
}

sub failures
{
	fresh(0, 'error', qw(--retry-delay 1000d --max-retry-delay 1000d));
	command('work', '--drain');
	is(one('SELECT attempt, due = ' . year(1) . ' FROM ruststream_schedule'),
		'2 1', 'a retry is not delayed beyond the next time');

	fresh(1, 'ack', qw(--catch-up --max-attempts 1));
	finish(start({ RUSTSTREAM_FAILPOINT => 'after_claim_commit' }, 'work', $engine->url));
	schedule('@yearly', 'ack', qw(--max-attempts 1));
	$engine->sql('UPDATE ruststream_schedule SET locked_until = ' . year(-1));
	command('work', '--drain');
	is(effects(), '0 1', 'a crashed run costs the next run no attempt');

	fresh(2, 'ack', qw(--catch-up --lease 1s --workers 3 --poll-interval 50ms));
	is((finish(start({ RUSTSTREAM_FAILPOINT => 'before_commit:2' }, 'work', $engine->url)))[0],
		-9, 'a worker is killed before a commit');
	my $worker = start({}, 'work', $engine->url);
	ok(becomes('SELECT run_at = ' . year(1) . ' FROM ruststream_schedule', 1), '.. and others catch up');
	is(one('SELECT payload FROM effect ORDER BY number'), '-2, -1, 0', '.. with one effect per time');
	$engine->since($engine->year + 5);
	my $status = sub { (run('status', $engine->url))[1] };
	ok(eventually { $status->() =~ /degraded.*lies in the future.*pause and resume/s },
		'status reports a last run in the future');
	command($_, 'jobs') for qw(pause resume);
	is(one('SELECT run_at = ' . year(1) . ' FROM ruststream_schedule'), 1,
		'.. and its remedy plans the next run again');
	unlike($status->(), qr/lies in the future/, '.. which ends the report');
	schedule('1 s', 'ack');
	ok(becomes('SELECT COUNT(*) >= 5 FROM effect', 1), 'running workers follow a new interval');
	kill 'TERM', $worker->{pid};
	is((finish($worker))[0], 0, '.. until they are stopped');

	for my $case (
		[ qr/not both/, qw(jobs --schedule @daily) ],
		[ qr/has no group, dead letter/, qw(--schedule @daily --dead-letter dead) ],
		[qr/a queue or a schedule/],
		[ qr/not both/, 'ruststream_schedule' ])
	{
		my ($message, @arguments) = @$case;
		like((run('subscribe', $engine->url, 'other', @arguments, '--exec', 'true'))[2],
			$message, "subscribe refuses: @arguments");
	}
	return;
}

sub repairs
{
	my $why = sub { command('why', 'jobs') };

	fresh(0, 'error', qw(--max-attempts 1));
	command('work', '--drain');
	like($why->(), qr/The run for \d+-01-01.00:00:00\S* has failed/, 'why names the time of a failed run');
	my ($remedy) = $why->() =~ /^remedy: (.*)/m;
	$engine->sql($remedy);
	command('work', '--drain');
	is(one('SELECT COUNT(*) FROM ruststream_failure'), 2, 'a repetition can fail too');

	# Some of the new times lie between the failed run and now.
	schedule('0 0,1 1 1 *', 'ack', '--catch-up');
	command($_, 'jobs') for qw(pause resume);
	my $planned = one('SELECT run_at FROM ruststream_schedule');
	for (1 .. 2)
	{
		$engine->sql("$remedy; $remedy");
		command('work', '--drain');
	}
	is(effects(), '0 1', 'the remedy repeats the failed time once');
	is(one('SELECT run_at FROM ruststream_schedule WHERE due = run_at'), $planned, '.. and keeps the next time');
	unlike($why->(), qr/failed|remedy/, '.. and then why has nothing to repair');

	fresh(0, 'error', qw(--max-attempts 1));
	command('work', '--drain');
	($remedy) = $why->() =~ /^remedy: (.*)/m;
	command('pause', 'jobs');
	$engine->sql($remedy);
	schedule('0 0 1 1 *', 'ack');
	command('resume', 'jobs');
	command('work', '--drain');
	is(effects(), '0 1', 'a requested repetition outlasts a pause and a change');

	# The repetition was requested three years ago, and no worker has run since.
	fresh(2, 'ack');
	my $failed = ($engine->year - 3) . '-01-01 00:00:00';
	$engine->sql("UPDATE ruststream_schedule SET planned_by = 'failed $failed \@yearly', due = " . year(-3));
	command('work', '--drain');
	is(effects() . ' / ' . one('SELECT missed FROM ruststream_schedule'), '-3 1, 0 1 / 2', '.. and later times');
	return;
}

sub coalescing
{
	my ($name, $form) = @_;
	my $scenario = { form => $form, roles => [qw(attempt retry_after partition_key)], rows => [] };
	my @subscribe = (
		'jobs', 'jobs', '--coalescing', '--handler',
		$engine->handler($scenario),
		qw(--poll-interval 10ms --on-error retry --retry-delay 1h));

	$engine->setup($scenario);
	$engine->attach($scenario);
	# On SQLite, attach has created the index for busy keys, which would serve coalescing too.
	$engine->sql('DROP INDEX ' . one(q{SELECT name FROM sqlite_schema WHERE name LIKE 'ruststream_head_%'}))
	  if $name eq 'sqlite';
	like(
		(run('subscribe', $engine->url, @subscribe))[2],
		qr/no index.*--create-index.*partition_key/s,
		"$form: coalescing needs an index");
	command('subscribe', @subscribe, '--create-index');
	$engine->insert({ payload => $_, partition_key => 'x' }, $scenario) for qw(a error);
	my @workers = start({}, 'work', $engine->url);
	becomes('SELECT MIN(attempt), MAX(attempt) FROM jobs', '2 2');
	$engine->insert({ payload => 'b', partition_key => 'x' }, $scenario);
	ok(becomes('SELECT COUNT(*) FROM jobs', 0), 'a worker takes a failed run again when its key has a new row');

	push @workers, map { start({}, 'work', $engine->url) } 1 .. 2;
	$engine->sql(
		join ';',
		'DELETE FROM effect',
		map { "INSERT INTO jobs (partition_key, payload) VALUES ('x', 'x$_'), ('y', 'y$_')" } 100 .. 399);
	ok(becomes('SELECT COUNT(*) FROM jobs', 0), 'three workers follow a stream of changes');
	for my $key (qw(x y))
	{
		my @runs = map { /^$key(\d+)/ } $engine->effects;
		ok( $runs[-1] == 399 && !grep({ $runs[$_] <= $runs[ $_ - 1 ] } 1 .. $#runs),
			'.. each run of a key gets a newer row, ending with the last') or diag("@runs");
	}
	kill 'TERM', map { $_->{pid} } @workers;
	finish($_) for @workers;
	return;
}

sub long_steps
{
	my %hint = ('*/90 * * * *' => '90 min', '0 1,2-9/2,*/36 * * *' => '36 h', '0 0 */45 * 1' => '45 days');

	fresh(0, 'ack');
	schedule($_, 'ack') for '*/60 */24 */31 */12 */7', '0 0 */100,1-7 * mon', '1 h 90 min';
	for my $times (sort keys %hint)
	{
		my @result = run('subscribe', $engine->url, 'jobs', '--schedule', $times, '--handler', $engine->tick('ack'));
		like($result[2], qr/exceeds its field.*'$hint{$times}'/s, "the step of $times is refused");
	}
	fresh(0, 'ack');
	$engine->sql(q{UPDATE ruststream_subscription SET schedule = '*/90 0 1 1 *'});
	command('work', '--drain');
	is(one('SELECT run_at FROM ruststream_schedule WHERE run_at > ' . year(0)) =~ tr/\n//r =~ /-01-01.00:00:00/,
		1, 'a stored schedule with such a step keeps its times');
	isnt(effects(), '', '.. and runs');
	return;
}

for my $name (qw(sqlite mariadb mysql))
{
	require "engines/$name.pm";
	$engine = "Conformance::$name"->new(abs_path("$FindBin::Bin/../../conformance"));
	if (my $missing = $engine->available)
	{
		note("$name: $missing");
		next;
	}
	subtest $name => sub {
		changes();
		long_steps();
		failures();
		repairs();
		coalescing($name, $_) for 'lease', $name eq 'sqlite' ? () : 'row_lock';
	};
	$engine->stop;
}
done_testing();
