# "ruststream serve" without a browser: its responses and its access control.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest qw(run start finish eventually);
use IO::Select;
use IO::Socket::INET;
use JSON::PP;
use MIME::Base64;
use ServeTest;
use Test::More;

server->sql('postgres', 'CREATE ROLE stranger LOGIN');
app(<<'SQL', q{SELECT ruststream.create_queue('jobs')}, 'CREATE TABLE dead_jobs (LIKE jobs)',
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF task ? 'fails' THEN
		RAISE EXCEPTION 'customer % <b>has no address</b>', task ->> 'fails' USING HINT = 'Ask for it.';
	END IF;
END $$
SQL
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle', workers => 0, max_attempts => 1, dead_letter => 'dead_jobs')},
	q{SELECT ruststream.subscribe(E'say "\\\\hi"\n', 'jobs', 'handle', workers => 0)},
	q{SELECT ruststream.publish('jobs', '{}') FROM generate_series(1, 5)},
	q{SELECT ruststream.publish('jobs', jsonb_build_object('fails', n)) FROM generate_series(1, 2) AS n});
app(q{CALL ruststream.drain('jobs')},
	q{SELECT ruststream.publish('jobs', '{}', delay => '1 h')},
	q{SELECT ruststream.publish('jobs', '{}')});

# Send a request.  Return the status, body and headers of the response.
sub ask
{
	my ($method, $place, %headers) = @_;
	my ($login, $host, $path) = $place =~ m{^http://(?:(.*)\@)?([^/]+)(/.*)} or die;
	my $socket = IO::Socket::INET->new(PeerAddr => $host, Timeout => 30) or die "$host: $!\n";
	$headers{Host} //= $host;
	$headers{Authorization} = 'Basic ' . encode_base64($login, '') if defined $login;
	print $socket "$method $path HTTP/1.1\r\nConnection: close\r\n",
	  (map { "$_: $headers{$_}\r\n" } sort keys %headers), "\r\n";
	my ($head, $content) = split /\r\n\r\n/, do { local $/; readline($socket) }, 2;
	my ($status) = $head =~ m{^HTTP/1\.1 (\d+)};
	my %answered = map { /^([^:]+): (.*)/ ? (lc $1, $2) : () } split /\r\n/, $head;
	return ($status, $answered{'content-type'} =~ /json/ ? decode_json($content) : $content, \%answered);
}

sub status { return (ask(@_))[0]; }
sub choice { return encode_json({@_}) =~ s/(\W)/sprintf '%%%02X', ord $1/ger; }
sub is_paused { return app(q{SELECT state = 'paused' FROM ruststream.status WHERE subscription = 'jobs'}); }

# ---------------------------------------------------------------- answers

my ($child, $place) = serve({}, 'app');
like($place, qr{^http://127\.0\.0\.1:\d+/$}, 'it listens on this machine, and says where');

my ($code, $page, $headers) = ask('GET', $place);
ok($code == 200 && $page =~ /<script src="page.js"/, 'there is a page');
like(
	$headers->{'content-security-policy'},
	qr/^default-src 'none'; script-src 'self'; .*frame-ancestors 'none'$/,
	'.. whose policy forbids foreign scripts and frames');
is(status('GET', $place . $_), 200, ".. with $_") for qw(page.js page.css page.svg);
is(status('GET', "${place}page.c"), 404, 'other paths are not found');

my (undef, $overview) = ask('GET', "${place}api/overview");
my ($jobs) = grep { $_->{subscription} eq 'jobs' } @{ $overview->{subscriptions} };
is_deeply(
	[ @$jobs{qw(queue state ready waiting dead delivered failed)} ],
	[ 'app.jobs', 'no_workers', 1, 1, 2, 5, 2 ],
	'the overview has metrics');
is(scalar @{ $jobs->{delivered_by_minute} }, 60, '.. and the last hour');
ok(!$overview->{allows_actions}, '.. and says that actions are disabled');

my (undef, $one) = ask('GET', "${place}api/subscription?name=jobs");
is_deeply(
	[ @{ $one->{settings} }{qw(max_attempts dead_letter retry_delay)} ],
	[ 1, 'app.dead_jobs', 1 ],
	'a subscription has settings');
is_deeply(
	[ map { [ @$_{qw(count message hint)} ] } @{ $one->{failures} } ],
	[ [ 2, 'customer 2 <b>has no address</b>', 'Ask for it.' ] ],
	'.. and failures, grouped by error');
is( (ask('GET', "${place}api/subscription?name=none"))[1]{error},
	'subscription "none" does not exist',
	'an unknown subscription is an error');
is( (ask('GET', "${place}api/subscription?name='"))[1]{error},
	q{subscription "'" does not exist},
	'.. and a name cannot inject SQL');

my (undef, $metrics, $type) = ask('GET', "${place}metrics");
like(
	$type->{'content-type'},
	qr{^application/openmetrics-text; version=1\.0\.0},
	'metrics are in the OpenMetrics format');
like(
	$metrics,
	qr/^# TYPE ruststream_tasks gauge\n(?:.*\n)*ruststream_tasks\{subscription="jobs",queue="app.jobs",state="waiting"\} 1\n/m,
	'.. with gauges');
like($metrics, qr/^ruststream_failures_total\{subscription="jobs",queue="app.jobs"\} 2\n/m, '.. and counters');
like($metrics, qr/\{subscription="say \\"\\\\hi\\"\\n",/, '.. and quoted names');
like($metrics, qr/\n# EOF\n\z/, '.. and the end marker');
is( scalar(() = $metrics =~ /^ruststream_(?:waiting|running)_seconds\{subscription="jobs",.*quantile=/mg),
	has_extension() ? 6 : 0,
	'.. with percentiles from the extension');
server->sql('postgres', 'CREATE SCHEMA ruststream_tasks AUTHORIZATION app');
app(q{SELECT ruststream.subscribe('default', ruststream.create_queue('ruststream_tasks.task', 'lease', groups => true), NULL)},
	q{SELECT ruststream.publish('ruststream_tasks.task', p::jsonb, 'default') FROM unnest(ARRAY['{"task": "mail"}', '{"task": 1}', '"task"']) AS p}
);
$metrics = (ask('GET', "${place}metrics"))[1];
is_deeply(
	[ $metrics =~ /^ruststream_function_tasks\{subscription="default",queue="ruststream_tasks.task",(.*) [1-9]/mg ],
	['function="mail",state="ready"}'],
	'.. and the tasks of each Python function');
app('DROP TABLE ruststream_tasks.task');
open(my $parser, '|-', '/usr/bin/python3', '-c',
	'import sys, prometheus_client.openmetrics.parser as p; list(p.text_fd_to_metric_families(sys.stdin))')
  or die "python3: $!\n";
print $parser $metrics;
ok(close $parser, "Prometheus's own parser accepts them");
my %used = map { s/_total$//r => 1 } `cat $FindBin::Bin/../../examples/monitoring/*` =~ /\bruststream_\w+/g;
like($metrics, qr/^# TYPE $_ /m, "$_ of the dashboard and the alerts exists") for sort keys %used;

like(
	(run('why', server->url =~ s/postgres\@/app\@/r, 'jobs', 9))[1],
	qr/^remedy: CALL ruststream\.drain\(/m,
	'"ruststream why" asks ruststream.why');
app(q{SELECT ruststream.subscribe(E'two\nlines', ruststream.create_queue('lines'), 'handle', workers => 0)},
	q{SELECT ruststream.pause(E'two\nlines'), ruststream.publish('lines', '{}')});
like(
	(run('why', server->url =~ s/postgres\@/app\@/r, 'lines', 1))[1],
	qr/^remedy: SELECT ruststream\.resume\('two\nlines'\)$/m,
	'.. and keeps the line breaks of a remedy');
app(q{SELECT ruststream.unsubscribe(E'two\nlines')});
is((run('why', server->url, 'none', 9))[0], 3, '.. and ends with status 3 if there is no such queue');
unlike((run('why', server->url, 'ruststream_none', 9))[2],
	qr/install/i, '.. and does not take that queue for an object of ours');

if (has_extension())
{
	add_views();
	app('CREATE TABLE item (id int PRIMARY KEY)',
		'INSERT INTO item SELECT generate_series(1, 40)',
		'ANALYZE item',
		q{CREATE FUNCTION items(id int) RETURNS void LANGUAGE sql AS ''},
		q{SELECT ruststream.on_change('item', 'items', workers => 0)},
		q{CALL ruststream.drain('items', 1)});
	like(
		(ask('GET', "${place}metrics"))[1],
		qr/^ruststream_progress\{subscription="items".*\} 0\.25.*^ruststream_time_left_seconds\{/ms,
		'a backfill has metrics');
	app('INSERT INTO item VALUES (41)');
	like((run('why', server->url, 'items', 41))[1], qr/^Key 41 waits/, '"ruststream why" answers for a key');
	server->sql(app('SELECT current_database()'),
		q{BEGIN; DELETE FROM ruststream_internal.subscription WHERE name = 'items'; DELETE FROM ruststream_internal.pending; COMMIT}
	);
	like(
		(ask('GET', "${place}metrics"))[1],
		qr/^ruststream_healthy\{subscription="items".*\} 0$/m,
		'a trigger without its subscription is not healthy');
	app('DROP TABLE item');
}
app(q{SELECT ruststream.subscribe('calls', ruststream.create_queue('calls'), NULL)},
	q{INSERT INTO calls (payload, retry_after, published_at) VALUES ('{}', now() - interval '1 h', now() - interval '1 h')}
);
like(
	(ask('GET', "${place}metrics"))[1],
	qr/^ruststream_healthy\{subscription="calls".*\} 0$/m,
	'a subscription without its worker is not healthy');
app(q{CALL ruststream.wait('calls', '1 h')});
like(
	(ask('GET', "${place}metrics"))[1],
	qr/^ruststream_healthy\{subscription="calls".*\} 1$/m,
	'.. until a worker asks for tasks');
app('DROP TABLE calls');
is(status('GET', "${place}api/$_"), 400, "$_ lacks an argument") for 'subscription', 'why?name=jobs';

server->sql('postgres',
	q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app' AND application_name <> 'psql'});
is(status('GET', "${place}api/overview"), 200, 'a lost connection is replaced');

# -------------------------------------------------------------- refusals

my %page = ('X-Ruststream' => 'page');
is(status('GET', "${place}api/overview", Host => $_), 200, "accepted with Host $_")
  for 'localhost', 'LOCALHOST:80', '127.0.0.1:1', '[::1]:80';
is(status('GET', "${place}api/overview", Host => $_), 403, "refused with Host $_")
  for 'evil.example', '127.0.0.1.evil.example', 'localhost.evil.example', '[::2]', '10.0.0.1';
is(status('GET', "${place}api/why?name=jobs&id=1", 'Sec-Fetch-Site' => 'cross-site'),
	403, 'another site cannot cause a query');
unlike((run('serve', $_))[2], qr/secret/, 'an invalid URL does not reveal its password')
  for 'postgres://a:secret%zz@/x', 'postgres://a:b@secret@/x';
is(status('GET', "${place}api/pause?name=jobs", %page), 404, 'a GET does nothing');
is(status('POST', "${place}api/pause?name=jobs", %page), 403, 'actions need --allow-actions');
is(status('POST', "${place}api/$_?name=jobs", %page), 403, ".. also $_") for qw(refresh verify);
is(status('GET', "${place}api/verify?name=jobs", %page), 404, '.. which a GET does not start');
is(status('DELETE', "${place}api/pause?name=jobs", %page), 405, 'other methods are refused');
is(is_paused(), 'f', '.. and the subscription was not paused');
is(stop($child), 0, 'SIGTERM ends it');

($child, $place) = serve({}, 'app', '--allow-actions');
is(status('POST', "${place}api/pause?name=jobs"), 403, 'another site cannot act, because it cannot send our header');
is(status('POST', "${place}api/pause?name=jobs", %page, Host => 'evil.example'),
	403, '.. even if its name resolves to this machine');
is(is_paused(), 'f', '.. and the subscription was not paused');
is(status('POST', "${place}api/pause?name=jobs", %page), 200, 'the page can pause a subscription');
is(is_paused(), 't', '.. which is then paused');
is(status('POST', "${place}api/resume?name=jobs", %page), 200, 'the page can resume it');
is(is_paused(), 'f', '.. and it is no longer paused');
is(status('POST', "${place}api/pause?name=none", %page), 409, 'a failed action returns 409');

# A queue with groups, leases, odd names and no headers, served from outside.
app(q{CREATE TABLE "a%s'b" ("i%d" text PRIMARY KEY, "g'" text NOT NULL, f int, attempt int NOT NULL DEFAULT 1, due timestamptz NOT NULL DEFAULT clock_timestamp(), until timestamptz, done timestamptz)},
	q{CREATE INDEX ON "a%s'b" ("g'", due, "i%d") WHERE done IS NULL},
	q{SELECT ruststream.attach_queue('"a%s''b"', id_column => 'i%d', group_column => $$g'$$, attempt_column => 'attempt', retry_after_column => 'due',
		locked_until_column => 'until', processed_at_column => 'done')},
	q{SELECT ruststream.subscribe('odd', '"a%s''b"', NULL, dead_letter => 'd''%s')},
	q{INSERT INTO "a%s'b" ("i%d", "g'", due, until, done) VALUES ('r''1', 'odd', DEFAULT, NULL, NULL), ('w', 'odd', 'infinity', NULL, NULL), ('l', 'odd', DEFAULT, 'infinity', NULL),
		('p', 'odd', DEFAULT, NULL, now()), ('o', 'other', DEFAULT, NULL, NULL), ('d''1', 'd''%s', DEFAULT, NULL, NULL), ('d2', 'd''%s', DEFAULT, NULL, NULL), ('d3', 'd''%s', DEFAULT, NULL, now())}
);

sub tasks
{
	my $answer = (ask('GET', "${place}api/tasks?name=odd&choice=" . choice(@_)))[1];
	return @{ $answer->{tasks} // die "$answer->{error}\n" };
}
is_deeply(
	[
		map {
			join ' ',
			  map { $_->{id} }
			  tasks(state => $_)
		} qw(ready waiting running dead)
	],
	[ "r'1", 'w', 'l', "d2 d'1" ],
	'each state lists its own tasks');
is_deeply(
	[ map { $_->{state} } map { tasks(id => $_) } "r'1", "d'1", 'o', 'p' ],
	[ 'ready', 'dead' ],
	'a search finds them in any state');
my ($second, $first) = map { choice(keys => [ $_->{key} ]) } tasks(state => 'dead');
is(status('POST', "${place}api/delete_chosen?name=odd&choice=$first"), 403, 'another site cannot delete a dead letter');
is(status('POST', "${place}api/delete_chosen?name=odd&choice=" . choice(state => 'dead'), %page),
	409, 'deleting needs a choice');
status('POST', "${place}api/$_", %page)
  for "redrive_chosen?name=odd&choice=$first", map { "delete_chosen?name=odd&choice=$_" } $first, $second;
is( app(q{SELECT string_agg("i%d" || ':' || "g'", ' ' ORDER BY "i%d") FROM "a%s'b" WHERE "i%d" LIKE 'd%'}),
	"d'1:odd d3:d'%s",
	'a redriven task is not deleted as a dead letter');
app(q{UPDATE "a%s'b" SET done = NULL, until = 'infinity' WHERE "i%d" = 'd3'});
is( (   ask('POST',
			"${place}api/redrive_chosen?name=odd&choice=" . choice(keys => [ map { $_->{key} } tasks(id => 'd3') ]),
			%page))[1]{count},
	0,
	'a leased dead letter does not count as redriven');
app(q{SELECT ruststream.unsubscribe('odd')}, 'INSERT INTO dead_jobs TABLE dead_jobs');
my ($duplicate) = @{ (ask('GET', "${place}api/tasks?name=jobs&choice=" . choice(state => 'dead')))[1]{tasks} };
is( (ask('POST', "${place}api/delete_chosen?name=jobs&choice=" . choice(keys => [ $duplicate->{key} ]), %page))
	[1]{count},
	1,
	'two dead letters can have the same id');
is(app('SELECT count(*) FROM dead_jobs'), 3, '.. and only the selected one is deleted');

# Two queues share a dead-letter table.  Both have a task 1.
app(q{SELECT ruststream.create_queue('first'), ruststream.create_queue('second')},
	'CREATE TABLE dead_both (LIKE first)',
	q{SELECT ruststream.subscribe(q, q::regclass, NULL, max_attempts => 1, dead_letter => 'dead_both') FROM unnest('{first,second}'::text[]) AS q},
	q{SELECT ruststream.publish(q::regclass, '1') FROM unnest('{first,first,first,first,second}'::text[]) AS q},
	map { "SELECT ruststream.settle('$_', id, ruststream.failed('$_')) FROM ruststream.claim('$_', 4)" }
	  qw(first second));

sub act
{
	my $answer = (ask('POST', "${place}api/$_[0]_chosen?name=first&choice=" . choice(@_[ 1 .. $#_ ]), %page))[1];
	return $answer->{error} // $answer->{count};
}
my @duplicates =
  map { $_->{key} } @{ (ask('GET', "${place}api/tasks?name=first&choice=" . choice(id => '1')))[1]{tasks} };
like(
	act('delete', error => 'first', total => 3),
	qr/has changed/,
	'a dead letter that the user has not seen is not deleted');
like(
	act('redrive', keys => [ $duplicates[0] ]),
	qr/not chosen also has the id 1/,
	'a dead letter that the user has not selected is not redriven');
like(
	(ask('POST', "${place}api/redrive?name=first&id=1", %page))[1]{error},
	qr/several dead letters have the id 1/,
	'.. nor by the short list, which knows only ids');
is(act('redrive', error => 'first', total => 1), 1, 'a redrive moves no more dead letters than the user has seen');
is(act('redrive', error => 'first', total => 3), 2, '.. and skips an id that is shared with another error');
is(act('redrive', keys => \@duplicates), 2, '.. unless both dead letters are selected');
is(app('SELECT (SELECT count(*) FROM first), (SELECT count(*) FROM second)'),
	'4|1', '.. and each one returns to its queue');
app(q{SELECT ruststream.alter_subscription('first', dead_letter => 'second')});
like(
	(ask('POST', "${place}api/delete_chosen?name=first&choice=" . choice(error => 'x'), %page))[1]{error},
	qr/is itself a queue/,
	'the rows of another queue are not deleted');
app(q{SELECT ruststream.unsubscribe('first')}, 'DROP TABLE first, second, dead_both');

# Two partitions have a task 1 in the dead-letter group.
app('CREATE TABLE parted (id serial, tenant int, kind text NOT NULL, PRIMARY KEY (id, tenant)) PARTITION BY LIST (tenant)',
	(map { "CREATE TABLE parted_$_ PARTITION OF parted FOR VALUES IN ($_)" } 1, 2),
	'CREATE INDEX ON parted (kind, id)',
	q{SELECT ruststream.attach_queue('parted', 'id', group_column => 'kind', delete_finished => true)},
	q{SELECT ruststream.subscribe('first', 'parted', NULL, dead_letter => 'gone')},
	q{INSERT INTO parted VALUES (1, 1, 'gone'), (1, 2, 'gone'), (2, 1, 'gone')});
my ($single, $double) =
  map { $_->{key} } @{ (ask('GET', "${place}api/tasks?name=first&choice=" . choice(state => 'dead')))[1]{tasks} };
like(
	act('redrive', keys => [$double]),
	qr/not chosen also has the id 1/,
	'a dead letter with the same id in another partition is not redriven');
is(act('redrive', keys => [$single]), 1, '.. but one with an id of its own is');
app('DROP TABLE parted');
stop($child);

# Each answer is a transaction.  A slow machine may need another one every two seconds, and the chart takes its samples.
server->sql('postgres', q{ALTER ROLE app SET log_statement = 'all'});
($child, $place) = serve({}, 'app', '--allow-actions');

sub transactions
{
	return scalar grep { /statement: BEGIN READ ONLY/ } `cat @{[ server->{log} ]}`;
}
my ($before, $start) = (transactions(), time);
status('GET', "${place}api/$_", %page) for ('overview', 'subscription?name=jobs') x 20;
my $count = transactions() - $before;
ok($count >= 2 && $count <= 4 + 1.1 * (time - $start), 'twenty tabs cause the statements of one')
  or diag "$count transactions";
status('POST', "${place}api/pause?name=jobs", %page);
ok((grep { $_->{state} eq 'paused' } @{ (ask('GET', "${place}api/overview", %page))[1]{subscriptions} }),
	'.. but see the effect of an action immediately');
status('POST', "${place}api/resume?name=jobs", %page);
stop($child);
server->sql('postgres', 'ALTER ROLE app RESET log_statement');

($child, $place) = serve({}, 'postgres', '--allow-actions');
like(
	(ask('POST', "${place}api/retry?name=jobs&id=8", %page))[1]{error},
	qr/only the owner|must not run as a superuser/,
	"a retry does not run the queue's triggers as a superuser");
like(
	(ask($_->[0], "${place}api/$_->[1]?name=jobs&choice=" . choice(error => 'x'), %page))[1]{error},
	qr/only the owner/,
	".. nor does $_->[1] run its code"
) for [ GET => 'tasks' ], [ POST => 'redrive_chosen' ], [ POST => 'delete_chosen' ];

if (has_extension())
{
	server->sql(
		'postgres',
		q{SELECT ruststream.create_queue('app.root')},
		q{SELECT ruststream.subscribe('root', 'app.root', NULL)});
	like(
		(ask('GET', "${place}api/tasks?name=root"))[1]{error},
		qr/a superuser cannot/,
		".. nor does the list of its own queue in another role's schema");
	server->sql('postgres', 'DROP TABLE app.root');
}
stop($child);
($child, $place) = serve({ PGOPTIONS => '-c role=app' }, 'postgres');
like(
	(ask('GET', "${place}api/tasks?name=jobs"))[1]{error},
	qr/a superuser cannot/,
	'.. even after SET ROLE, which that code could undo');
stop($child);

# A role that owns nothing sees nothing.
if (has_extension())
{
	($child, $place) = serve({}, 'stranger', '--allow-actions');
	is_deeply((ask('GET', "${place}api/overview"))[1]{subscriptions}, [], 'another role sees no subscription');
	like(
		(ask('POST', "${place}api/pause?name=jobs", %page))[1]{error},
		qr/owner of subscription|permission denied/,
		'.. and cannot pause one');
	stop($child);
}
else
{
	like(
		(run('serve', server->url =~ s/postgres@/stranger@/r))[2],
		qr/permission denied/,
		'another role cannot read the plain SQL edition');
}

# ------------------------------------------------------------- derived tables

if (has_extension())
{
	my $verify = sub { return (ask('POST', "${place}api/verify?name=app.copy", %page))[1] };
	my $newest = sub { return (ask('GET', "${place}api/subscription?name=app.copy"))[1]{verification} };
	my $waiting = sub { return app(q{SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'}) };
	my $start = sub {
		my $socket = IO::Socket::INET->new(PeerAddr => $place =~ m{//([^/]+)}, Timeout => 30);
		print $socket "POST /api/verify?name=app.copy HTTP/1.1\r\nHost: localhost\r\nX-Ruststream: page\r\n\r\n";
		eventually { $waiting->() };
	};
	my $locker = server->session('postgres');

	app('CREATE TABLE part (id int PRIMARY KEY, size int)',
		'INSERT INTO part SELECT generate_series(1, 30), 1',
		'CREATE VIEW parts AS TABLE part',
		q{SELECT ruststream.derive('copy', 'parts', '{id}', workers => 0)},
		q{CALL ruststream.drain('copy')},
		'UPDATE part SET size = 2 WHERE id = 30',
		'UPDATE copy SET size = 0 WHERE id <= 25');
	($child, $place) = serve({}, 'app', '--allow-actions');
	my %of_view = (ask('GET', "${place}metrics"))[1] =~ /^ruststream_view_(\w+)\{target="app.copy"\} (\S+)$/mg;
	is("@of_view{qw(full_refreshes_total changes_total rows_written_total)}",
		'1 0 30', 'the metrics have the counts of a view');
	cmp_ok($of_view{$_}, '>', 0, ".. and its $_") for qw(lag_seconds busy_ratio runs_total time_seconds_total);
	is((ask('GET', "${place}api/why?name=app.copy&id=30"))[1]{cause},
		'no_workers', 'why takes the name that the page shows');
	like(
		(run('why', server->url =~ s/postgres\@/app\@/r, 'copy', 30))[1],
		qr/^cause: +no_workers/m,
		'.. and the name that status shows');

	app('CREATE TABLE todo (id int PRIMARY KEY, size int, done_at timestamptz)',
		'CREATE INDEX ON todo (id) WHERE done_at IS NULL',
		q{SELECT ruststream.derive('todo', 'parts', '{id}', workers => 0)},
		q{SELECT ruststream.attach_queue('todo', 'id', processed_at_column => 'done_at')},
		q{SELECT ruststream.subscribe('doer', 'todo', NULL)},
		q{CALL ruststream.drain('todo')});
	is((ask('GET', "${place}api/why?name=app.todo&id=99"))[1]{cause}, 'gone', 'why finds the queue of a target');
	app(q{SELECT ruststream.unsubscribe('todo')}, 'DROP TABLE todo');

	my $found = $verify->();
	is_deeply(
		[ $found->{count}, scalar @{ $found->{differences} }, $found->{differences}[0] ],
		[ 25, 20, { key => 1, difference => 'differs in size' } ],
		'verify counts all differences, and returns the first ones');
	like("@{ $found->{notices} }", qr/skipped.*: 1$/, '.. and says what it has skipped');
	like(
		(ask('POST', "${place}api/verify?name=jobs", %page))[1]{error},
		qr/not a derived table/,
		'.. and refuses a queue');

	$locker->do('BEGIN; LOCK app.copy');
	$start->();
	is(status('GET', "${place}metrics"), 200, 'the metrics are served during a long verify');
	is_deeply($newest->(), { subscription => 'app.copy' }, '.. and so is the page, which shows that it runs');
	is($verify->()->{error}, 'another verify is running', '.. but a second one is refused');
	$locker->do('ROLLBACK');
	becomes(sub { $newest->()->{answer}{count} }, 25, 'the result is kept, although the browser has left');

	$locker->do('BEGIN; LOCK app.copy');
	$start->();
	is(stop($child), 0, 'SIGTERM ends the program during a verify');
	becomes($waiting, 0, '.. and its statement');
	$locker->close;

	my $periodic_refresh = sub {
		return (
			(ask('GET', "${place}metrics"))[1] =~ /^ruststream_last_periodic_refresh_timestamp_seconds\{.*\} (\S+)$/mg);
	};
	my $define = sub {
		app("CREATE OR REPLACE VIEW parts AS SELECT * FROM part $_[0]",
			q{SELECT ruststream.derive('copy', 'parts', '{id}')});
	};
	($child, $place) = serve({}, 'app');
	$define->(q{WHERE now() > '2020-01-01'});
	is_deeply([ $periodic_refresh->() ], [], 'the metrics have no periodic refresh before the first one');
	app(q{SET ruststream.clock = '2030-01-01 UTC'}, q{SELECT ruststream.run_pending('copy')});
	is_deeply([ map { $_ + 0 } $periodic_refresh->() ], [1893456000], '.. then the time of the last one');
	$define->('');
	is_deeply([ $periodic_refresh->() ], [], '.. and none after the view has given up the clock');
	stop($child);

	# The target's name now belongs to another subscription.
	($child, $place) = serve({}, 'app', '--allow-actions');
	app(q{SELECT ruststream.subscribe('app.copy', 'jobs', 'handle', workers => 0)});
	my $name = (ask('GET', "${place}api/overview"))[1]{views}[0]{subscription} =~ s/#/%23/r;
	is(status('POST', "${place}api/pause?name=$name", %page), 200, 'a view can be paused by the name in the overview');
	is(app(q{SELECT subscription FROM ruststream.status WHERE state = 'paused' AND subscription ~ 'copy'}),
		'copy', '.. and its namesake is not');
	is(status('POST', "${place}api/$_?name=$name", %page), 200, ".. and $_ takes that name too")
	  for qw(resume verify refresh);

	my $dropper = server->session('postgres');
	my $scraper = IO::Socket::INET->new(PeerAddr => $place =~ m{//([^/]+)}, Timeout => 30);
	$dropper->do('BEGIN; SET client_min_messages = error; DROP EXTENSION ruststream_derive CASCADE');
	print $scraper "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
	eventually { $waiting->() };
	$dropper->do('COMMIT');
	$dropper->close;
	like(scalar readline($scraper), qr{^HTTP/1.1 200}, 'the metrics are served while ruststream_derive is dropped');
	unlike((ask('GET', "${place}metrics"))[1], qr/^ruststream_view_/m, '.. and then have no views');
	like(
		(ask($_->[0], "${place}api/$_->[1]?name=app.copy", %page))[1]{hint},
		qr/CREATE EXTENSION ruststream_derive/,
		".. and $_->[1] names that extension") for [ GET => 'view' ], [ POST => 'verify' ], [ POST => 'refresh' ];
	stop($child);
	app('DROP TABLE copy', 'DROP TABLE part CASCADE');
}

# ------------------------------------------------------------ other machines

my ($result, undef, $error) = run('serve', server->url, '--port', '0', '--address', '0.0.0.0');
ok($result == 2 && $error =~ /set RUSTSTREAM_TOKEN/, 'other machines need a token');
$child = start({ RUSTSTREAM_TOKEN => 'short' }, 'serve', server->url, '--port', '0');
($result, undef, $error) = finish($child);
ok($result == 2 && $error =~ /at least 16 characters/, '.. that cannot be guessed');

my $token = 'a-token-of-many-characters';
($child, $place) = serve({ RUSTSTREAM_TOKEN => $token }, 'app', '--address', '0.0.0.0');
$place =~ s/0\.0\.0\.0/127.0.0.1/;
is(status('GET', "$place$_"), 401, "/$_ is refused without the token") for '', 'api/overview', 'metrics';
$place =~ s{//}{//anyone:${token}x@};
is(status('GET', "${place}api/overview"), 401, '.. or with a wrong one');
$place =~ s{x@}{@};
is(status('GET', "${place}api/overview", Host => 'queues.example'), 200, 'the right token works with any Host');
my @idle =
  map { IO::Socket::INET->new(PeerAddr => $place =~ m{\@([^/]+)}, Timeout => 30) or die "connect: $!\n" } 1 .. 200;
is(status('GET', "${place}metrics"), 200, '.. also beside many idle connections');
ok(IO::Select->new($idle[0])->can_read(30) && eof($idle[0]), '.. whose oldest are closed');
print { $idle[-1] } "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "GET / HTTP/1.0\r\n\r\n";
is(scalar(grep { m{HTTP/1\.\d 401} } readline $idle[-1]), 1, 'a refused request ends its connection');
stop($child);

# ----------------------------------------------------- subscriptions that wait

server->sql('postgres', q{UPDATE ruststream_internal.subscription SET database = 1 WHERE name = 'jobs'});
($child, $place) = serve({}, 'app');
like(
	(ask('GET', "${place}metrics"))[1],
	qr/^ruststream_healthy\{subscription="jobs".*\} 0$/m,
	'a copied subscription is not healthy');
stop($child);

# ---------------------------------------------------------- a silent database

my @silent;
END { kill 'CONT', @silent; }

# Stop the server process that the program is connected to.
sub silence
{
	my $sessions = q{SELECT pid FROM pg_stat_activity WHERE application_name = 'ruststream' AND pid NOT IN (}
	  . join(',', 0, @silent) . ')';
	eventually { join("\n", server->sql('postgres', $sessions)) =~ /\A(\d+)\z/ && push @silent, $1 };
	kill 'STOP', $silent[-1];
	return;
}

($child, $place) = serve({}, 'app?connect_timeout=2');
silence();
is(status('GET', "${place}metrics"), 200, 'a connection that stops answering is replaced');
stop($child);

($child, $place) = serve({}, 'app?connect_timeout=0');
silence();
my $waiting = IO::Socket::INET->new(PeerAddr => $place =~ m{//([^/]+)}, Timeout => 30);
print $waiting "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
is(status('GET', $place), 200, 'the page is served while a request waits for the database');
is(stop($child), 0, '.. and SIGTERM ends the program');
kill 'CONT', splice @silent;

($result, undef, $error) = run('serve', server->url('template1'), '--port', '0');
ok($result == 5 && $error =~ /CREATE EXTENSION ruststream,/, 'a database without ruststream is reported at startup');

done_testing();
