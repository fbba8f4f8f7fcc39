# "ruststream serve" on SQLite, and on MariaDB or MySQL if there is a server.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use Browser;
use ClientTest qw(run start finish eventually program new_database url sql overview);
use HTTP::Tiny;
use JSON::PP;
use MysqlServer;
use POSIX qw(strftime);
use Test::More;
use Time::HiRes qw(sleep);

my $http = HTTP::Tiny->new(timeout => 30);
my $browser = Browser->new;
my %running;

END
{
	kill 'TERM', map { $_->{pid} } values %running;
}

sub press { $browser->wait_for("document.querySelector('$_[0]')"); return $browser->click($_[0]); }
sub shows { return ok($browser->wait_for("document.body.textContent.includes('$_[0]')"), $_[1]); }

sub check
{
	my ($engine, $url, $sql) = @_;
	for my $command (
		[ 'install', $url ],
		[
			'attach', $url, 'task',
			qw(--id id --payload payload --attempt attempt --retry-after retry_after --locked-until locked_until
			  --headers headers --processed-at done --outcome outcome --guard --create-index)
		],
		[ 'subscribe', $url, 'mailer', 'task', qw(--max-attempts 1 --handler), 'INSERT INTO note VALUES (:payload)' ],
		map({ [ 'publish', $url, 'task', $_ ] } '"<b>too long</b>"', '1', '"<b>too long</b>"'),
		[ 'work', $url, '--drain' ],
		[ 'publish', $url, 'task', '2', '--delay', '1h' ])
	{
		my ($code, undef, $error) = run(@$command);
		die "@$command: $error" if $code != 0;
	}
	my $child = $running{server} = start({}, 'serve', $url, '--port', '0', '--allow-actions');
	my $place = '';
	for (1 .. 600)
	{
		sleep 0.05;
		$place = do { open(my $out, '<', "$child->{files}.out") or next; readline($out) // '' };
		last if $place =~ s/\n//;
	}
	my $ask = sub { my ($question) = @_; return decode_json($http->get("${place}api/$question")->{content}); };

	my ($row) = @{ $ask->('overview')->{subscriptions} };
	is_deeply(
		[ @$row{qw(subscription state waiting dead delivered failed dead_lettered)} ],
		[ 'mailer', 'no_workers', 1, 2, 1, 2, 2 ],
		"$engine: the overview");
	is($row->{failed_in_hour}, 2, "$engine: .. counts the recent failures");
	my $one = $ask->('subscription?name=mailer');
	is_deeply([ @{ $one->{settings} }{qw(queue max_attempts retry_delay)} ], [ 'task', 1, 1 ], "$engine: settings");
	is($one->{failures}[0]{count}, 2, "$engine: failures are grouped");
	is_deeply(
		[ @{ $one->{failures}[0] }{qw(context detail)} ],
		[ 'statement 1 of the handler: INSERT INTO note VALUES (:payload)', undef ],
		"$engine: .. and name their statement");
	my $list =
	  sub { return $ask->('tasks?' . $http->www_form_urlencode({ name => 'mailer', choice => encode_json({@_}) })) };
	my $ids = sub {
		my $answer = $list->(@_);
		return $answer->{error} // join ' ', map { $_->{id} } @{ $answer->{tasks} };
	};
	is_deeply(
		[ map { $ids->(state => $_) } qw(ready waiting running dead completed cancelled) ],
		[ '', 4, '', '3 1', 2, '' ],
		"$engine: each state lists its tasks");
	is($ids->(text => 'TOO long'), '3 1', "$engine: a text finds payloads");
	is($ids->(text => $_) . $ids->(id => $_), '', "$engine: $_ is only a text")
	  for '%', q{' OR 1 --}, '{id}', '2 chairs';
	my $dead = $list->(state => 'dead')->{tasks};
	is($ids->(state => 'dead', error => $dead->[0]{reason}), '3 1', "$engine: the tasks with one error");
	is_deeply(
		[ map { [ @$_{qw(id payload)} ] } @$dead ],
		[ [ 3, '"<b>too long</b>"' ], [ 1, '"<b>too long</b>"' ] ],
		"$engine: dead letters");
	ok($dead->[0]{reason}, "$engine: .. say why");

	run(@$_) for [ 'create-queue', $url, 'forgotten' ], [ 'publish', $url, 'forgotten', 1 ];
	$browser->go($place);
	shows('forgotten has 1 task, but no subscription', "$engine: the page warns of a queue without a subscription");
	press('a[href="#mailer"]');
	shows('<b>too long</b>', "$engine: the page shows markup as text");
	press('[data-action=pause]');
	shows('paused', "$engine: pause");
	press('[data-action=resume]');
	shows('no workers', "$engine: resume");
	press('.task a[href="#mailer/1"]');
	shows('attempt 1 failed', "$engine: a task has a page with its story");
	press('[data-action=redrive][data-id="1"]');
	shows('Task 1ready', "$engine: redrive");
	press('.back');
	$browser->type('input[name=id]', "4\n");
	press('.task a[href="#mailer/4"]');
	shows('Task 4 is not due until', "$engine: why");
	press('[data-action=retry]');
	shows('Task 4ready', "$engine: retry");

	run('subscribe', $url, qw(mailer task --max-attempts 1 --exec), 'grep -qv long || exec sleep 600');
	run('subscribe', $url, qw(report --schedule @yearly --exec true));
	run('subscribe', $url, qw(trial --schedule @yearly --exec false));
	$running{worker} = start({}, 'work', $url);
	$browser->go("$place#mailer/1");
	shows('Task 1running', "$engine: a running task");
	$browser->value('void (window.confirm = () => true)');
	press('[data-action=cancel][data-id="1"]');
	shows('Reason: cancelled on the web page', "$engine: cancel");
	is($ids->(state => 'cancelled'), 1, "$engine: .. which the list shows");
	$browser->go("$place#mailer/4");
	shows('Task 4 was completed', "$engine: .. and the next task runs");

	my $next = sub { return $ask->('subscription?name=report')->{schedule}{next_time} };
	my $planned = $next->();
	my ($report) = grep { $_->{subscription} eq 'report' } @{ $ask->('overview')->{subscriptions} };
	is("@$report{qw(schedule next_time)}", "\@yearly $planned", "$engine: the overview has the times of a schedule");
	$browser->go("$place#report");
	press('[data-action=run]');
	shows('1 delivered', "$engine: run a schedule now");
	is($next->(), $planned, "$engine: .. which keeps its next time");
	is($ask->('why?name=ruststream_schedule&id=report')->{remedy}, undef, "$engine: .. and then needs no remedy");

	shows('Next run', "$engine: .. which is no retry");
	$sql->(q{UPDATE ruststream_schedule SET attempt = 2, locked_until = due WHERE id = 'report'});
	is($ask->('subscription?name=report')->{schedule}{failed_run}, undef, "$engine: a first attempt has not failed");
	$sql->(
		q{UPDATE ruststream_schedule SET locked_until = NULL, run_at = '2020-01-01 00:00:00', attempt = 2 WHERE id = 'report'}
	);
	my $remedy = decode_json((run('why', $url, 'report', '--json'))[1])->{remedy};
	shows('Next attempt', "$engine: a schedule shows a waiting retry");
	$sql->($remedy);
	shows('2 delivered', "$engine: .. which the remedy for its name starts");
	$sql->($remedy);
	like(
		$http->post("${place}api/run?name=report&id=2020", { headers => { 'X-Ruststream' => 'page' } })->{content},
		qr/has finished/,
		"$engine: .. but a late click adds no run");
	is($next->(), $planned, "$engine: .. and neither does a late remedy");

	$browser->go("$place#trial");
	shows('0 delivered', "$engine: a schedule that has not run");
	press('[data-action=run]');
	shows('1 failed', "$engine: an extra run fails");
	is($ask->('subscription?name=trial')->{schedule}{next_time}, $planned, "$engine: .. and is not retried");
	shows('Repeat failed run', "$engine: .. but the page offers to repeat it");
	my $failed = $ask->('subscription?name=trial')->{schedule}{failed_run};
	eventually { strftime('%F %T', gmtime) gt $failed =~ tr/T/ /r };
	press('[data-action=run]');
	shows('2 failed', "$engine: .. which runs it again");
	is($ask->('subscription?name=trial')->{schedule}{failed_run}, $failed, "$engine: .. for the same time");

	run('subscribe', $url, qw(hook --schedule @yearly --url https://example.org/secret));
	is($ask->('subscription?name=hook')->{settings}{program},
		'an HTTP URL', "$engine: the URL of a handler is not shown");

	kill 'TERM', map { $_->{pid} } values %running;
	is((finish(delete $running{$_}))[0], 0, "$engine: the $_ ends without an error") for sort keys %running;
	return;
}

new_database();
sql("CREATE TABLE task (id INTEGER PRIMARY KEY AUTOINCREMENT, payload TEXT, attempt INTEGER, retry_after TEXT, locked_until TEXT, headers TEXT, done TEXT, outcome TEXT);
	CREATE TABLE note (text TEXT CHECK (length(text) < 5))");
sql('DELETE FROM ruststream_queue');
check('SQLite', url(), \&sql);
sql(q{INSERT INTO task (retry_after) VALUES ('2000-01-01T00:00:00' || CAST(x'ff' AS TEXT) || '+00:00')});
like(overview(url()), qr/"subscription":"mailer"/, 'a time that is not UTF-8 does not hide its subscription');

SKIP:
{
	skip MysqlServer::missing(), 1 if MysqlServer::missing() || `@{[ program() ]} --version` !~ /mysql/;
	my $server = MysqlServer->new;
	my $columns =
	  'payload MEDIUMTEXT, attempt INT, retry_after DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)), locked_until DATETIME, headers JSON, done TIMESTAMP NULL, outcome VARCHAR(20)';
	$server->sql("CREATE TABLE task (id BIGINT AUTO_INCREMENT PRIMARY KEY, $columns);"
		  . 'CREATE TABLE note (text TEXT CHECK (length(text) < 5))');
	check($server->{kind}, $server->url, sub { $server->sql(@_) });

	my ($socket, $forwarder) = $server->forward;
	my $child = $running{server} =
	  start({}, 'serve', "mysql://root\@/app?socket=$socket&connect_timeout=1", qw(--port 0));
	my $place;
	eventually { ($place) = `cat $child->{files}.out 2>&1` =~ /^(http:\S+)\n/ };
	kill 'STOP', $forwarder;
	is($http->get("${place}metrics")->{status}, 503, 'a silent server is reported');
	kill 'CONT', $forwarder;
	# A busy machine can exceed that timeout again.
	ok((eventually { $http->get("${place}metrics")->{status} == 200 }), '.. until it answers again');
	kill 'KILL', $forwarder;
}

done_testing();
