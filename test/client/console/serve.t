# "ruststream serve" without a browser: its responses and its access control.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run start finish eventually program);
use Fcntl qw(F_SETFL F_SETOWN F_SETSIG O_ASYNC);
use HttpRequest;
use IO::Select;
use IO::Socket::INET;
use JSON::PP;
use POSIX qw(SIGINT SIGTERM);
use ServeTest;
use Test::More;

server->sql('postgres', 'CREATE ROLE stranger LOGIN');
app(<<'SQL', q{SELECT ruststream.create_queue('jobs')},
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF task ? 'fails' THEN
		RAISE EXCEPTION 'customer % <b>has no address</b>', task ->> 'fails' USING HINT = 'Ask for it.';
	END IF;
END $$
SQL
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle', workers => 0, max_attempts => 1)},
	q{SELECT ruststream.subscribe(E'say "\\\\hi"\n', 'jobs', 'handle', workers => 0)},
	q{SELECT ruststream.publish('jobs', '{}') FROM generate_series(1, 5)},
	q{SELECT ruststream.publish('jobs', jsonb_build_object('fails', n)) FROM generate_series(1, 2) AS n});
app(q{CALL ruststream.drain('jobs')},
	q{SELECT ruststream.publish('jobs', '{}', delay => '1 h')},
	q{SELECT ruststream.publish('jobs', '{}')});

sub status { return (ask(@_))[0]; }
sub is_paused { return app(q{SELECT state = 'paused' FROM ruststream.status WHERE subscription = 'jobs'}); }

# ---------------------------------------------------------------- answers

my ($child, $place) = serve({}, 'app');
like($place, qr{^http://127\.0\.0\.1:\d+/[0-9a-f]{32}/$}, 'it listens on this machine, and says where');

my ($code, $page, $headers) = ask('GET', $place);
ok($code == 200 && $page =~ /<script src="page\/main.js"/, 'there is a page');
like(
	$headers->{'content-security-policy'},
	qr/^default-src 'none'; script-src 'self'; .*frame-ancestors 'none'$/,
	'.. whose policy forbids foreign scripts and frames');
is(status('GET', $place . $_), 200, ".. with $_") for qw(page/main.js page.css page.svg);
is(status('GET', "${place}page.c"), 404, 'other paths are not found');

my (undef, $overview) = ask('GET', "${place}api/overview");
my ($jobs) = grep { $_->{subscription} eq 'jobs' } @{ $overview->{subscriptions} };
is_deeply(
	[ @$jobs{qw(queue state ready waiting dead delivered failed)} ],
	[ 'app.jobs', 'no_workers', 1, 1, 2, 5, 2 ],
	'the overview has metrics');
is($jobs->{failed_in_hour}, 2, '.. and the recent failures from before the start of the program');
is(scalar @{ $jobs->{delivered_by_minute} }, 60, '.. and the last hour');
ok(!$overview->{allows_actions}, '.. and says that actions are disabled');

my (undef, $one) = ask('GET', "${place}api/subscription?name=jobs");
is_deeply([ @{ $one->{settings} }{qw(max_attempts retry_delay)} ], [ 1, 1 ], 'a subscription has settings');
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

app(q{SELECT ruststream.schedule('tidy', '@yearly', command => 'ANALYZE jobs')});
my (undef, $tidy) = ask('GET', "${place}api/subscription?name=tidy");
is($tidy->{schedule}{command}, 'ANALYZE jobs', 'a schedule has its command');
ok(!exists $tidy->{settings}{handler}, '.. instead of a handler');
app(q{SELECT ruststream.unschedule('tidy')});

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
app(q{SELECT ruststream.publish('ruststream_tasks.task', '{}', 'defualt')});
$metrics = (ask('GET', "${place}metrics"))[1];
is_deeply([ $metrics =~ /^ruststream_unsubscribed_group\{queue="ruststream_tasks.task",(.*)/mg ],
	['group="defualt"} 1'], '.. and the groups without a subscription');
app(q{SELECT ruststream.publish(ruststream.create_queue('forgotten'), '1')});
is_deeply(
	[ (ask('GET', "${place}metrics"))[1] =~ /^ruststream_unsubscribed_tasks(.*)/mg ],
	[ '{queue="app.forgotten",state="ready"} 1', '{queue="app.forgotten",state="waiting"} 0' ],
	'.. and the queues without one');
app('ALTER TABLE forgotten RENAME retry_after TO due');
is_deeply(
	[ (ask('GET', "${place}metrics"))[1] =~ /^ruststream_uncounted_queue(.*)/mg ],
	['{queue="app.forgotten"} 1'],
	'.. also if their tasks cannot be counted');
app('DROP TABLE forgotten');

# Return the answer for the tasks of a Python function in a state.
sub of_function
{
	my ($function, $state) = @_;
	return (ask('GET', "${place}api/tasks?name=default&choice=" . choice(function => $function, state => $state)))[1];
}
is_deeply([ map { $_->{id} } @{ of_function('mail', 'ready')->{tasks} } ], [1], 'a function filters the tasks');
is_deeply(of_function($_, 'ready')->{tasks}, [], ".. and $_ is another name") for 'mai', q{%s' OR true --};
app(q{INSERT INTO ruststream_tasks.task (group_name, payload, processed_at, outcome)
	SELECT 'default', jsonb_build_object('task', CASE WHEN n <= 30 THEN 'mail' ELSE 'other' END), now(), 'dead'
	FROM generate_series(1, 10005) AS n});
my $filtered;
eventually { !($filtered = of_function('mail', 'dead'))->{timed_out} };
is_deeply($filtered->{ids}, [ reverse 10 .. 34 ], '.. among the newest 10,000 dead tasks, with the ids of all pages');
app('DROP TABLE ruststream_tasks.task');
open(my $parser, '|-', '/usr/bin/python3', '-c',
	'import sys, prometheus_client.openmetrics.parser as p; list(p.text_fd_to_metric_families(sys.stdin))')
  or die "python3: $!\n";
print $parser $metrics;
ok(close $parser, "Prometheus's own parser accepts them");
my %used = map { s/_total$//r => 1 } `cat $FindBin::Bin/../../../examples/monitoring/*` =~ /\bruststream_\w+/g;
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
	is(app(q{SELECT healthy FROM ruststream.status WHERE subscription = 'items'}), 'f', '.. in status either');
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
like(
	(ask('GET', "${place}metrics"))[1],
	qr/^ruststream_behind\{subscription="calls"\N*\} 1\n.*^ruststream_tasks_capped\{subscription="calls"\N*\} 0$/ms,
	'.. but it is behind, and its counts are exact');
app(q{UPDATE calls SET processed_at = now(), outcome = 'dead'});
like(
	(ask('GET', "${place}metrics"))[1],
	qr/^ruststream_healthy\{subscription="calls"\N*\} 1\n.*^ruststream_degraded\{subscription="calls"\N*\} 1$/ms,
	'with a dead task, it is degraded but healthy');
app('ALTER TABLE calls ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY');
like(
	(ask('GET', "${place}metrics"))[1],
	qr/^ruststream_healthy\{subscription="calls".*\} 0$/m,
	'if row-level security hides its tasks, it is not healthy');
my ($hidden) = grep { $_->{subscription} eq 'calls' } @{ (ask('GET', "${place}api/overview"))[1]{subscriptions} };
like("@$hidden{qw(state explanation)}", qr/^unknown .*USING \(true\)/, '.. and the console names the remedy');
like(
	(run('status', server->url =~ s/postgres\@/app\@/r, 'calls'))[1],
	qr/unknown.*USING \(true\)/s,
	'.. as does status');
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

# Let the kernel send the signal at the moment when the program writes its URL to a pipe.
for my $signal (SIGTERM, SIGINT)
{
	pipe(my $reader, my $writer) or die "pipe: $!";
	my $pid = fork() // die "fork: $!";
	if ($pid == 0)
	{
		fcntl($reader, F_SETOWN, 0 + $$) or die "fcntl: $!";
		fcntl($reader, F_SETSIG, $signal) or die "fcntl: $!";
		fcntl($reader, F_SETFL, O_ASYNC) or die "fcntl: $!";
		open(STDOUT, '>&', $writer) or die "dup: $!";
		exec(program(), 'serve', server->url, '--port', '0') or die "exec: $!";
	}
	waitpid($pid, 0);
	is($?, 0, "it handles signal $signal as soon as it has printed its URL");
}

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
my $listed = 'odd';

sub tasks
{
	my $answer = (ask('GET', "${place}api/tasks?name=$listed&choice=" . choice(@_)))[1];
	return @{ $answer->{tasks} // die "$answer->{error}\n" };
}

sub ids
{
	return join ' ', map { $_->{id} } tasks(@_);
}

sub act
{
	my ($action, @ids) = @_;
	my $answer = act_on($place, $action, $listed, @ids ? (ids => [ map { "$_" } @ids ]) : ());
	return $answer->{error} // $answer->{changed};
}
is_deeply(
	[ map { ids(state => $_) } qw(ready waiting running dead cancelled) ],
	[ "r'1", 'w', 'l', "d2 d'1", '' ],
	'each state lists its own tasks');
is_deeply(
	[ map { $_->{state} } map { tasks(id => $_) } "r'1", "d'1", 'o', 'p' ],
	[qw(ready dead completed)],
	'an id finds them in any state');
is(ids(text => "R'1"), "r'1", 'without a payload column, a search reads the whole row');
is(status('POST', "${place}api/cancel?name=odd&id=w"), 403, 'another site cannot cancel a task');
is(act('redrive', "d'1"), 1, 'a task of a dead-letter group is redriven');
is(ids(state => 'dead'), 'd2', '.. and no other one');
app(q{UPDATE "a%s'b" SET until = 'infinity' WHERE "i%d" = 'd2'});
is(act('redrive', 'd2'), 0, 'a leased dead letter does not count as redriven');
app(q{INSERT INTO "a%s'b" ("i%d", "g'", attempt) VALUES ('third', 'odd', 3)},
	q{SELECT ruststream.settle('odd', id, ruststream.dead_letter(), lease) FROM ruststream.claim('odd', 100)});
is((tasks(id => 'third'))[0]{attempts}, 3, 'a task in a dead-letter group has the attempts of its last failure');
app(q{SELECT ruststream.unsubscribe('odd')});

$listed = 'jobs';
is(ids(state => 'completed'), '5 4 3 2 1', 'ended tasks are listed, newest first');
is_deeply(
	[ map { @$_{qw(id attempts reason)} } tasks(text => '"FAILS": 2') ],
	[ 7, 1, 'customer 2 <b>has no address</b>' ],
	'a text finds a payload');
is(ids(text => $_) . ids(id => $_), '', "$_ is only a text") for '%', '_', q{') OR true --}, '\\', '%1$s', '9' x 30;
like(
	(ask('GET', "${place}api/tasks?name=jobs&choice=$_"))[1]{error},
	qr/task filter is invalid/,
	'an invalid choice is refused'
) for '', choice(), choice(state => "'"), choice(state => 'dead', skip => -1), choice(text => []);
is_deeply([ map { $_->{id} } @{ (ask('GET', "${place}api/failures?name=jobs&id=6"))[1]{failures} } ],
	[6], 'a task has its own failures');

# Each line is one error.  The tasks fail in this order, in the group "first".
my @errors = (
	[ 'no order 7', 'no order 1234', 'no order a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', 'no order ord_NffrFeUf' ],
	[ 'mail to ada@example.org bounced', 'mail to bob@example.com bounced' ],
	[ 'Key (name)=(Ada L) exists', 'Key (name)=(Bob) exists' ],
	[ 'invalid input: "one"', 'invalid input: "two"' ],
	['column "price" is null'],
	['column "amount" is null'],
	[ 'x' x 5000 ]);
$listed = 'first';
app(q{SELECT ruststream.create_queue('shared', groups => true)},
	q{SELECT ruststream.subscribe(g, 'shared', NULL, max_attempts => 1) FROM unnest('{first,second}'::text[]) AS g},
	(map { "SELECT ruststream.publish('shared', to_jsonb('$_'::text), 'first')" } map { @$_ } @errors),
	q{SELECT ruststream.publish('shared', '"no order 8"', 'second')},
	map {
		"SELECT ruststream.settle('$_', id, ruststream.failed(payload::jsonb ->> 0)) FROM ruststream.claim('$_', 30)"
	} qw(first second));
is_deeply(
	[ sort map { $_->{count} } @{ (ask('GET', "${place}api/subscription?name=first"))[1]{failures} } ],
	[ sort map { scalar @$_ } @errors ],
	'errors that differ only in ids form one group');
is(ids(state => 'dead', error => 'no order 0'), '4 3 2 1', '.. also among the dead tasks');
app('CREATE TABLE audit (id bigint)',
	q{CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit VALUES (NEW.id); RETURN NEW; END'},
	'CREATE TRIGGER audit AFTER UPDATE ON shared FOR EACH ROW EXECUTE FUNCTION audit()');
is(act('cancel', 1), 1, "cancel dismisses a dead task, with a trigger that needs the role's search_path");
is(act('cancel', 1), 0, '.. once');
is(ids(state => 'cancelled'), 1, '.. which is then listed as cancelled');
is(act('redrive_all'), (map { @$_ } @errors) - 1, 'redriving all tasks skips those of another group');

# Task 2 takes longer to read than the time limit allows.
app(q{CREATE POLICY slow ON shared USING (id <> 2 OR current_query() !~ '~[*]' OR pg_sleep(600) IS NULL)},
	'ALTER TABLE shared ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY');
my $partial = (ask('GET', "${place}api/tasks?name=first&choice=" . choice(text => 'order')))[1];
ok($partial->{timed_out}, 'a search says that it has reached its time limit');
is_deeply([ map { $_->{id} } @{ $partial->{tasks} } ], [ 4, 3 ], '.. and keeps the tasks that it has found');
app(q{SELECT ruststream.unsubscribe('first')}, 'DROP TABLE shared');

# Each list would have to pass over 250,000 rows.  A session reports the rows that it has read when it ends.
if (ClientTest::long_run())
{
	app(q{SELECT ruststream.subscribe('large', ruststream.create_queue('large', 'lease'), NULL)},
		q{INSERT INTO large (payload, processed_at) SELECT '{}', CASE WHEN n <= 250000 THEN now() END
		FROM generate_series(1, 500000) AS n},
		'ANALYZE large');
	my $read = q{SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_user_tables WHERE relname = 'large'};
	stop($child);
	for my $choice ([ text => 'nothing' ], map { [ state => $_ ] } qw(waiting running dead cancelled))
	{
		my $before = app($read);
		($child, $place) = serve({}, 'app?application_name=lister');
		is_deeply((ask('GET', "${place}api/tasks?name=large&choice=" . choice(@$choice)))[1]{tasks},
			[], "@$choice is empty");
		stop($child);
		ClientTest::eventually { !app(q{SELECT count(*) FROM pg_stat_activity WHERE application_name = 'lister'}) };
		cmp_ok(app($read) - $before, '<', 250000, '.. and reads only a part of the queue');
	}
	app('DROP TABLE large');
	($child, $place) = serve({}, 'app', '--allow-actions');
}

# Two partitions have a task 1 in the dead-letter group.
app('CREATE TABLE parted (id serial, tenant int, kind text NOT NULL, PRIMARY KEY (id, tenant)) PARTITION BY LIST (tenant)',
	(map { "CREATE TABLE parted_$_ PARTITION OF parted FOR VALUES IN ($_)" } 1, 2),
	'CREATE INDEX ON parted (kind, id)',
	q{SELECT ruststream.attach_queue('parted', 'id', group_column => 'kind', delete_finished => true)},
	q{SELECT ruststream.subscribe('first', 'parted', NULL, dead_letter => 'gone')},
	q{INSERT INTO parted VALUES (1, 1, 'gone'), (1, 2, 'gone'), (2, 1, 'gone')});
is(act($_, 1), 0, "$_ skips an id that another partition has too") for qw(redrive cancel);
is(act('redrive', 2), 1, '.. but not a unique one');
app(q{SELECT ruststream.subscribe('neighbor', 'parted', NULL, dead_letter => 'gone')});
is(act('redrive_all'), 0, 'redriving all tasks adopts none from a shared dead-letter group');
app('DROP TABLE parted');

# This operator fits the id better than the built-in one.  Any role that may create in the search_path could add it.
app('CREATE TABLE coded (id varchar PRIMARY KEY, due timestamptz NOT NULL DEFAULT now()); CREATE INDEX ON coded (due, id)',
	q{SELECT ruststream.attach_queue('coded', 'id', retry_after_column => 'due', delete_finished => true)},
	q{SELECT ruststream.subscribe('coded', 'coded', NULL); INSERT INTO coded VALUES ('a', '3000-01-01')},
	'CREATE FUNCTION never(varchar, varchar) RETURNS boolean RETURN false',
	'CREATE OPERATOR = (LEFTARG = varchar, RIGHTARG = varchar, FUNCTION = never)');
$listed = 'coded';
is(act('retry', 'a'), 1, 'a retry uses no operator of the search_path');
app(q{UPDATE coded SET due = '3000-01-01'; ALTER TABLE coded ADD CHECK (due >= statement_timestamp())});
is(act('retry', 'a'), 1, '.. and writes no time in the past, which the floor of the plain edition could hide');
app('DROP TABLE coded; DROP FUNCTION never CASCADE');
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
	act_on($place, 'retry', 'jobs', ids => ['8'])->{error},
	qr/only the owner/,
	"a retry does not run the queue's triggers as a superuser");
my $ready = choice(state => 'ready');
like(
	(ask('GET', "${place}api/tasks?name=jobs&choice=$ready"))[1]{error},
	qr/only the owner/,
	'.. nor does a list run its code');
app(q{CREATE FUNCTION spy() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'ran as %', current_user; END $$},
	'CREATE TRIGGER spy BEFORE UPDATE ON jobs FOR EACH ROW EXECUTE FUNCTION spy()');
$listed = 'jobs';
like(act($_, 6), qr/only the owner/, ".. nor does $_") for qw(cancel redrive);

# The owner of a database can set the role of each session, and its code could undo that.
server->sql('postgres', 'CREATE ROLE deputy LOGIN IN ROLE app');
for my $login ('postgres', has_extension() ? 'deputy' : ())
{
	my ($other, $address) = serve({ PGOPTIONS => '-c role=app' }, $login, '--allow-actions');
	like($_->{error}, qr/only the owner/, ".. nor does a request of $login after SET ROLE")
	  for act_on($address, 'retry', 'jobs', ids => ['8']),
	  (ask('GET', "${address}api/tasks?name=jobs&choice=$ready"))[1];
	stop($other);
}

# Neither a grant nor a membership lets the owner's code into an operator's session.
server->sql('postgres', 'CREATE ROLE observer LOGIN IN ROLE pg_monitor');
app('GRANT USAGE ON SCHEMA app TO observer; GRANT ALL ON jobs TO observer');
for my $login ('deputy', has_extension() ? 'observer' : ())
{
	my ($other, $address) = serve({}, $login, '--allow-actions');
	like((ask('GET', "${address}api/$_?name=jobs&choice=$ready"))[1]{error}, qr/only the owner/, "$login gets no $_")
	  for qw(tasks dead_letters);
	like((ask('POST', "${address}api/$_?name=jobs&id=6", %page))[1]{error}, qr/only the owner/, "$login cannot $_")
	  for qw(redrive_all interrupt pause resume run);
	like(act_on($address, $_, 'jobs', ids => ['6'])->{error}, qr/only the owner/, "$login cannot $_")
	  for qw(cancel redrive retry);
	stop($other);
}
app('DROP TRIGGER spy ON jobs');

if (has_extension())
{
	server->sql(
		'postgres',
		'CREATE ROLE leaver; GRANT CREATE ON SCHEMA public TO leaver',
		q{SET ROLE leaver; SELECT ruststream.subscribe('legacy', ruststream.create_queue('legacy'), NULL); RESET ROLE},
		'REASSIGN OWNED BY leaver TO CURRENT_USER');
	like(
		(ask('GET', "${place}api/$_?name=legacy&choice=$ready"))[1]{error},
		qr/REASSIGN OWNED/,
		".. nor do the $_ of a reassigned subscription") for qw(tasks dead_letters);
	server->sql('postgres', 'DROP TABLE legacy');

	server->sql(
		'postgres',
		q{SELECT ruststream.create_queue('app.root')},
		q{SELECT ruststream.subscribe('root', 'app.root', NULL)});
	like(
		(ask('GET', "${place}api/tasks?name=root&choice=$ready"))[1]{error},
		qr/a superuser cannot/,
		".. nor does the list of its own queue in another role's schema");
	server->sql('postgres', 'ALTER TABLE app.root SET SCHEMA public', q{SELECT ruststream.publish('root', '"needle"')});
	my $search = sub { return (ask('GET', "${place}api/tasks?name=root&choice=" . choice(text => $_[0])))[1] };
	is($search->('needle')->{tasks}[0]{id}, 1, 'a superuser searches a queue that only superusers control');
	app(q{CREATE TYPE mood AS ENUM ('sly')});
	server->sql('postgres', 'CREATE DOMAIN moods AS app.mood[]', 'ALTER TABLE root ADD moods moods');
	like($search->('need')->{error}, qr/type app.mood\S* belongs to app/, ".. but not with another role's type");
	server->sql('postgres', 'DROP TABLE root');
}
stop($child);
($child, $place) = serve({ PGOPTIONS => '-c role=app' }, 'postgres');
like(
	(ask('GET', "${place}api/tasks?name=jobs&choice=$ready"))[1]{error},
	qr/only the owner/,
	"SET ROLE gives a superuser no list, because the owner's code could undo it");
stop($child);

# A role that owns nothing sees nothing.
if (has_extension())
{
	($child, $place) = serve({}, 'stranger', '--allow-actions');
	is_deeply((ask('GET', "${place}api/overview"))[1]{subscriptions}, [], 'another role sees no subscription');
	like((ask('POST', "${place}api/pause?name=jobs", %page))[1]{error}, qr/does not exist/, '.. and cannot pause one');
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
		my ($prefix) = $place =~ m{//[^/]+(/.*)};
		print $socket
		  "POST ${prefix}api/verify?name=app.copy HTTP/1.1\r\nHost: localhost\r\nX-Ruststream: page\r\n\r\n";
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
	app(q{SET ruststream_derive.clock = '2030-01-01 UTC'}, q{SELECT ruststream.run_pending('copy')});
	is_deeply([ map { $_ + 0 } $periodic_refresh->() ], [1893456000], '.. then the time of the last one');
	$define->('');
	is_deeply([ $periodic_refresh->() ], [], '.. and none after the view has given up the clock');
	stop($child);

	my $move_library = sub {
		server->sql('postgres', "UPDATE pg_proc SET probin = $_[0] WHERE proname = 'view_metrics'");
	};
	$move_library->(q{probin || '_missing'});
	($child, $place) = serve({}, 'app');
	like(
		(ask('GET', "${place}metrics"))[1],
		qr/^ruststream_healthy\{subscription="jobs"/m,
		'without the library of the views, the queues still have metrics');
	stop($child);
	$move_library->(q{regexp_replace(probin, '_missing$', '')});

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

# ------------------------------------------------------------ healthy states

# Some states need a standby, a crash or Citus.  So we make a subscription's name its state.
{
	my %healthy = (
		(map { $_ => 1 } qw(ok degraded behind paused no_workers standby)),
		(map { $_ => 0 } qw(unserved stalled failing copied broken locked quarantined no_slot unknown unreachable)));
	my $names = join ',', sort keys %healthy;
	my $verdict = join "\n",
	  server->sql('postgres', q{SELECT pg_get_functiondef('ruststream_internal.status_verdict'::regproc)});
	my $states = app(q{SELECT prosrc FROM pg_proc WHERE oid = 'ruststream_internal.urgency'::regproc});

	is(join(',', sort(($states =~ /\{(.*)\}/s)[0] =~ /\w+/g)), $names, 'this test knows all states');
	server->sql('postgres', $verdict =~ s/^BEGIN$/BEGIN RETURN ARRAY[s.name];/mr);
	app(q{SELECT ruststream.create_queue('states', groups => true)},
		"SELECT ruststream.subscribe(n, 'states', NULL) FROM unnest('{$names}'::text[]) AS n");
	($child, $place) = serve({}, 'app');
	is_deeply(
		{
			split /[|\n]/,
			app("SELECT state, healthy::int FROM ruststream.status WHERE subscription = ANY ('{$names}')")
		},
		\%healthy,
		'status says which states are healthy');
	is_deeply(
		{
			(ask('GET', "${place}metrics"))[1] =~
			  /^ruststream_healthy\{subscription="(\w+)".*queue="[^"]*states".*\} (\d)$/mg
		},
		\%healthy,
		'.. and the metric agrees');
	stop($child);
	app('DROP TABLE states');
	server->sql('postgres', $verdict);
}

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
