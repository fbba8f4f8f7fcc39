# The command line and the view ruststream_status show the same states.  Most subscriptions are named after theirs.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use JSON::PP;
use Sys::Hostname;
use Test::More;

my $HANG = 'while kill -0 $PPID; do sleep 0.2; done';
my $PAST = q{'2001-01-01 00:00:00'};
my $PAST_IN_SECONDS = 978307200;

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $now = $server ? 'UTC_TIMESTAMP(6)' : q{strftime('%Y-%m-%d %H:%M:%f', 'now')};
	my $command = sub { decode_json(must('status', $url, $_[0], '--json'))->[0] };
	my $view = sub { $sql->("SELECT COALESCE($_[1], '') FROM ruststream_status WHERE subscription = '$_[0]'") };
	my $both_show = sub {
		my ($name, $state) = @_;

		eventually { $view->($name, 'state') eq $state };
		is($command->($name)->{state}, $state, "both show \"$name\" as $state");
		ok(eventually { $view->($name, 'explanation') eq ($command->($name)->{explanation} // '') },
			'.. with the same explanation');
	};
	my $counts = sub {
		join ' ', map { $view->($_[0], "$_, '-'") } qw(ready waiting running dead);
	};
	my $alert = documented('editions/client.md', qr/^(SELECT subscription.*?)^```/ms);
	my $alerts = sub { join ' ', sort $sql->($alert) =~ /^(\w+)/mg };
	my @served = qw(ok degraded behind stalled failing paused broken);

	$sql->( 'CREATE TABLE jobs (id INTEGER PRIMARY KEY, kind VARCHAR(20), attempt INT DEFAULT 1,'
		  . " due DATETIME(6) NOT NULL DEFAULT ($now), lease DATETIME)");
	must(
		'attach', $url,
		qw(jobs --id id --group kind --attempt attempt --retry-after due),
		qw(--locked-until lease --delete-finished --create-index));
	must('subscribe', $url, $_, qw(jobs --poll-interval 50ms --exec true)) for qw(ok paused no_workers);
	must('subscribe', $url, qw(degraded jobs --dead-letter grave --poll-interval 50ms --exec true));
	must('subscribe', $url, qw(failing jobs --retry-delay 1h --exec false));
	must('subscribe', $url, $_, qw(jobs --max-wait 1h --exec), $HANG) for qw(behind stalled broken);
	must('pause', $url, 'paused');
	my $id = 0;
	$sql->(
		'INSERT INTO jobs (id, kind, due) VALUES ' . join ', ',
		map { '(' . ++$id . ", '$_', $PAST)" } qw(grave behind behind stalled stalled failing failing failing broken));

	# Without leases, a running task counts as ready.
	$sql->( "CREATE TABLE slow (id INTEGER PRIMARY KEY, due DATETIME(6) NOT NULL DEFAULT ($now));"
		  . "INSERT INTO slow VALUES (1, $PAST)");
	must(
		'attach', $url,
		qw(slow --id id --retry-after due --delete-finished --create-index),
		$server ? () : qw(--lock-key {id}));
	store_program($sql, qw(slow slow), $HANG) if $server;
	must('subscribe', $url, qw(slow slow --exec), $HANG);

	my $worker = start({}, 'work', $url, @served, 'slow');
	eventually { $view->('failing', 'failed') == 3 };
	eventually { $sql->(q{SELECT COUNT(task) FROM ruststream_worker WHERE subscription IN ('stalled', 'broken')}) == 2 };
	$sql->('UPDATE ruststream_counter SET reached_at = reached_at - 62000000');
	# These two states begin while the only worker hangs in its handler.
	$sql->("UPDATE ruststream_worker SET started_at = $PAST WHERE subscription = 'stalled'");
	$sql->(q{UPDATE ruststream_subscription SET group_name = '*' WHERE name = 'broken'});
	$both_show->($_, $_) for @served, 'no_workers';

	my %counts = (ok => '0 0 0 0', degraded => '0 0 0 1', stalled => '1 0 1 0', failing => '0 3 0 0');
	is($counts->($_), $counts{$_}, "the view counts the tasks of \"$_\"") for sort keys %counts;
	is($counts->($_), '- - - -', ".. but not of \"$_\"") for qw(paused broken no_workers);
	cmp_ok(abs($view->('stalled', 'oldest') - (time() - $PAST_IN_SECONDS)), '<', 3600, 'oldest is in seconds');
	is($view->('failing', 'oldest'), '', '.. and NULL if no task is ready');
	eventually { $view->('slow', 'oldest') };
	is( $alerts->(),
		'behind broken degraded failing no_workers stalled',
		"the guide's alert finds the problems, but no slow task");

	$sql->(q{INSERT INTO jobs (id, kind, due) VALUES (99, 'ok', '2999-01-01 00:00:00')});
	must('resume', $url, 'failing');
	$sql->(q{DELETE FROM jobs WHERE kind = 'grave'});
	$sql->(q{UPDATE ruststream_subscription SET group_name = NULL WHERE name = 'broken'});
	$both_show->($_, 'ok') for qw(failing degraded broken);
	ok(eventually { $counts->('ok') eq '0 1 0 0' }, 'an idle worker updates a count although its state stays');
	must('pause', $url, 'ok');
	is($counts->('ok'), '- - - -', 'a pause hides the stored counts');

	kill 'KILL', $worker->{pid};
	finish($worker);
	eventually
	{
		# The server may still execute a last heartbeat.
		$sql->("UPDATE ruststream_worker SET seen_at = $PAST");
		$view->('stalled', 'state') eq 'no_workers'
	};
	is($command->('stalled')->{state}, 'unserved', 'without a worker, only the command sees the waiting task');
	is($counts->('stalled') . $view->('stalled', 'oldest'), '- - - -', '.. the view has no counts');
	like($alerts->(), qr/stalled/, '.. but the alert fires');
	$sql->('DELETE FROM jobs');
	$both_show->('stalled', 'no_workers');

	must('unsubscribe', $url, 'stalled');
	is($sql->(q{SELECT COUNT(*) FROM ruststream_state WHERE subscription = 'stalled'}),
		0, 'unsubscribe deletes the state');

	# After a kill, a container's next process has the same host and pid.
	$worker = start({}, 'work', $url, 'no_workers');
	$sql->( 'INSERT INTO ruststream_worker (id, subscription, started_at, seen_at, state)'
		  . " VALUES ('@{[hostname()]}:$worker->{pid}:1', 'ok', $PAST, $PAST, 'running')");
	$both_show->('no_workers', 'ok');
	is($view->('ok', 'workers'), 0, 'a worker does not revive the row of an earlier process with its pid');
	kill 'KILL', $worker->{pid};
	finish($worker);

	$sql->('CREATE TRIGGER refuse BEFORE INSERT ON ruststream_worker '
		  . ($server ? q{FOR EACH ROW SIGNAL SQLSTATE '45000'} : q{BEGIN SELECT RAISE(ABORT, 'no'); END}));
	$sql->(qq{INSERT INTO jobs (id, kind, due) VALUES (7, 'behind', $PAST)});
	$worker = start({}, 'work', $url, 'behind');
	eventually { $sql->('SELECT COUNT(lease) FROM jobs') };
	$sql->('DROP TRIGGER refuse');
	ok( eventually { $sql->(q{SELECT COUNT(*) FROM ruststream_worker WHERE task = '7'}) },
		'a worker whose first heartbeat has failed appears while its handler runs');
	kill 'KILL', $worker->{pid};
	finish($worker);

	# The replaced view has its columns in another order, and two further ones.
	$sql->(q{CREATE TABLE unread (id INTEGER PRIMARY KEY, lease DATETIME); INSERT INTO unread (id) VALUES (1)});
	must('attach', $url, qw(unread --id id --locked-until lease --delete-finished --create-index));
	$sql->('CREATE TABLE earlier AS SELECT * FROM ruststream_status');
	my $status_with = sub {
		$sql->("DROP VIEW ruststream_status; CREATE VIEW ruststream_status AS SELECT $_[0] FROM earlier");
		return decode_json(must('status', $url, '--json'));
	};
	my @columns =
	  qw(subscription queue state explanation workers workers_wanted delivered failed last_error last_error_at);
	my $before = $status_with->(join ', ', @columns);
	my @expected =
	  map { +{ %$_, defined $_->{subscription} ? (added => 7, code => '7') : (added => undef, code => undef) } }
	  @$before;
	my $json = JSON::PP->new->canonical;
	is( $json->encode($status_with->(join ', ', '7 AS added', reverse(@columns), q{'7' AS code})),
		$json->encode(\@expected),
		'status --json reads each column of the view by its name, and keeps its type');
	is($before->[-1]{state}, 'no_subscription', '.. also beside a queue without a subscription');
	is(decode_json(overview($url))->{subscriptions}[0]{added}, 7, '.. and so does the console');
	$sql->('DROP VIEW ruststream_status');
	must('install', $url);

	# mysql_idle.t has the same case for MySQL, where such a worker sends no heartbeats.
	return if $server;
	must('subscribe', $url, qw(patient jobs --poll-interval 1h --exec true));
	$worker = start({}, 'work', $url, 'patient');
	eventually { $view->('patient', 'workers') };
	my $is_missed;
	eventually
	{
		$is_missed ||= !$view->('patient', 'workers');
		$sql->(q{SELECT seen_at > started_at FROM ruststream_worker WHERE subscription = 'patient'});
	};
	ok(!$is_missed, 'a worker with a long poll_interval is not missed between its heartbeats');
	kill 'KILL', $worker->{pid};
	finish($worker);
};

# Hibernate fails at a column without a type.  The library in Java's driver derives the type of a view's column from
# its affinity.  Older libraries do that only in CREATE TABLE AS.
new_database();
for my $view (split /\n/, sql(q{SELECT name FROM sqlite_schema WHERE type = 'view'}))
{
	is( sql("CREATE TEMP TABLE copy AS SELECT * FROM $view; SELECT name FROM pragma_table_info('copy') WHERE type = ''"
		),
		'',
		"on SQLite, each column of $view has a type");
}

done_testing();
