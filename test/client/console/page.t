# The page of "ruststream serve" in a browser: each page, each action, tasks with markup, and a long queue.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use Browser;
use ClientTest qw(eventually);
use HttpRequest qw(act_on);
use ServeTest;
use Test::More;

# If the page treats this text as markup, it sets window.caught.
my $evil = q{<img src=x onerror="window.caught = 1"><script>window.caught = 1</script>};
my $workers = has_extension() ? 1 : 0;

app(<<'SQL', q{SELECT ruststream.create_queue('mails')}, q{SELECT ruststream.create_queue('events')},
CREATE FUNCTION send(mail jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_sleep(600) WHERE mail ? 'slow';
	IF mail ? 'wrong' THEN
		RAISE EXCEPTION 'no address in %', mail ->> 'wrong' USING DETAIL = E'line 1\n' || (mail ->> 'wrong');
	END IF;
END $$
SQL
	'CREATE TABLE run (at timestamptz)',
	'CREATE FUNCTION report() RETURNS void LANGUAGE sql AS $$ INSERT INTO run VALUES (now()) $$',
	qq{SELECT ruststream.subscribe('mails', 'mails', 'send', workers => $workers, max_attempts => 1)},
	q{SELECT ruststream.subscribe('events', 'events', 'send', workers => 0)},
	q{SELECT ruststream.schedule('report', '@yearly', command => 'SELECT report()')},
	qq{SELECT ruststream.publish('mails', jsonb_build_object('wrong', '$evil', 'n', n)) FROM generate_series(1, 3) AS n},
	q{INSERT INTO events (payload) SELECT '{}' FROM generate_series(1, 1000000)});
app(q{CALL ruststream.drain('mails')}) unless has_extension();
eventually { app(q{SELECT count(*) FROM mails WHERE outcome = 'dead'}) == 3 };

app(q{UPDATE mails SET headers = headers || '{"ruststream-origin-group": 7, "large": 1e30}' WHERE id = 1});

my ($child, $place) = serve({ PGTZ => 'America/New_York' }, 'app', '--allow-actions');
my $browser = Browser->new;

sub tab { return $browser->click(qq{.tabs [data-choice='{"state":"$_[0]"}']}); }

# Wait until the text of an element matches.  A busy server may omit a metric from one answer.
sub shows
{
	my ($selector, $pattern, $what) = @_;
	return becomes(
		sub {
			my $text = $browser->value("document.querySelector(`$selector`)?.innerText") // '';
			$text =~ $pattern ? 'a match' : $text;
		},
		'a match',
		$what);
}

# Wait until the list of tasks has these ids.
sub lists
{
	my ($ids, $what) = @_;
	return becomes(
		sub {
			$browser->value(
				q{document.querySelector('.tasks') && [...document.querySelectorAll('.task .facts')].map(one => one.innerText.split(' ')[1]).join(' ')}
			) // 'no list';
		},
		$ids,
		$what);
}

# ---------------------------------------------------------------- overview

$browser->go($place);
ok($browser->wait_for(q{document.querySelectorAll('.row').length === 3}), 'the overview has each subscription');
shows('a[href="#events"]', qr/ready\s+10,000\+/, '.. and caps the count of a million tasks');
shows('a[href="#events"]', qr/oldest\s+\d/, '.. and has the age of the oldest task');
shows('a[href="#report"]', qr/next run in \d/, '.. and the next time of a schedule');
$browser->resize(360, 740);
ok($browser->value('document.documentElement.scrollWidth <= 360'), 'it fits on a phone');
$browser->resize(1200, 900);
my @grounds =
  map { $browser->color($_); $browser->value('getComputedStyle(document.body).backgroundColor') } qw(light dark);
isnt($grounds[0], $grounds[1], 'it has a light and a dark theme');

$browser->click('a[href="#events"]');
ok($browser->wait_for(q{document.querySelector('input[name=id]')}), 'the page of a queue with a million tasks loads');
lists(join(' ', 1 .. 20), '.. and lists the first ready tasks');
$browser->click('.pages button:last-child');
lists(join(' ', 21 .. 40), '.. and the next page');
$browser->type('input[name=id]', "1000000\n");
lists(1000000, '.. and finds a task by its id');
$browser->click('.task a');
ok($browser->wait_for(q{/drain\('events'\)/.test(document.querySelector('.story')?.innerText)}),
	'.. which explains the last one');
$browser->click('nav a');
shows('a[href="#mails"]', qr/dead\s+3/, 'the overview counts dead letters');

# ------------------------------------------------------------ a subscription

$browser->click('a[href="#mails"]');
ok($browser->wait_for(q{document.querySelectorAll('.task').length === 3}), 'a subscription shows its dead letters');
my $text = $browser->value('document.body.textContent');
ok(index($text, "no address in $evil") >= 0, '.. and its errors, as they are');
ok(index($text, '"wrong": "' . $evil =~ s/"/\\"/gr) >= 0, '.. and payloads');
unlike($text, qr/NaN|undefined/, '.. and times, also west of Greenwich');
like($text, qr/3 times/, '.. grouped by their error');
like($text, qr/max_attempts\s*1.*retention\s*1 day/s, '.. and its settings');
unlike($text, qr/lease|coalescing|max_commit_wait|_column/, '.. but only those that apply');
like(
	$browser->value(q{document.querySelector('[data-key=Failures] details').textContent}),
	qr/^Traceback.*line 1/,
	'.. and the traceback of a failure');
ok(!$browser->value(q{window.caught || document.querySelector('#page img:not([src="page.svg"]), #page script')}),
	'markup in a task does nothing');
is( $browser->value(
		q{performance.getEntriesByType('resource').filter(one => !one.name.startsWith(location.origin)).length}),
	0,
	'the page loads nothing from other hosts');

# An opened traceback stays open while the page updates itself.
$browser->click('summary');
app(q{SELECT ruststream.publish('mails', '{}', delay => '1 h')});
ok($browser->wait_for(q{/waiting\s*1/.test(document.querySelector('.metrics').innerText)}), 'the page updates itself');
ok($browser->value(q{document.querySelector('details').open}), '.. and keeps expanded tracebacks open');
$browser->resize(360, 740);
ok($browser->value('document.documentElement.scrollWidth <= 360'), '.. and fits on a phone');
$browser->resize(1200, 900);

# ------------------------------------------------------------------ actions

# Return the selector of an action's button.  The target is a task's id, or "selected", "listed" or "all".
sub button
{
	my ($action, $target) = @_;
	return "button[data-action=$action]" . (defined $target ? ":is([data-id='$target'], [data-scope='$target'])" : '');
}

# Press a button that asks for a confirmation, and answer with 'true' or 'false'.
sub answer
{
	my ($confirms, $selector) = @_;
	$browser->value("void (window.confirm = () => $confirms)");
	return $browser->click($selector);
}

sub cancel { my ($confirms, $target) = @_; return answer($confirms, button('cancel', $target)); }

# Wait until a subscription's handler sleeps, and press Interrupt on its page.
sub interrupt
{
	my ($name) = @_;
	eventually { app(q{SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'}) > 0 };
	$browser->go("$place#$name");
	return answer('true', "[data-key=$name] [data-key=Running] [data-action=interrupt]");
}

sub open_tasks { return app(q{SELECT count(*) FROM mails WHERE processed_at IS NULL AND payload ? 'wrong'}); }
sub refresh { return answer('true', button('refresh')); }
sub state { return app(q{SELECT state FROM ruststream.status WHERE subscription = 'mails'}); }

tab('waiting');
lists(4, 'a delayed task is listed as waiting');
shows('.task', qr/due in (1 h|\d+ min)/, '.. with its time');
$browser->click('.task a');
ok($browser->wait_for(q{/not due until/.test(document.querySelector('.story')?.innerText)}),
	'why says that a task is delayed');
$browser->click(button('retry', 4));
becomes(sub { app('SELECT count(*) FROM mails WHERE retry_after > now()') }, 0, 'retry it now');
ok($browser->wait_for(q{!/not due/.test(document.querySelector('.story')?.innerText ?? 'not due')}),
	'.. and the explanation is updated');
app(q{CALL ruststream.drain('mails')}) unless has_extension();
shows('main', qr/Task 4\s+completed(?!.*Cancel task).*published.*completed/s, '.. until it has completed');
$browser->click('.back');
tab('completed');
lists(4, 'a completed task is listed');
$browser->type('input[name=id]', "<IMG src\n");
lists('3 2 1', 'a text finds payloads');
$browser->click('.task a');
shows(
	'main',
	qr/Task 3\s+dead.*published.*attempt 1 failed.*no address in \Q$evil\E.*"n": 3/s,
	'a task has a page with its story');
ok(index($browser->value(q{document.querySelector('details').textContent}), "line 1\n$evil") >= 0,
	'.. and its traceback');
is($browser->value(q{document.querySelector('[data-key=History]').textContent.split('at RAISE').length - 1}),
	1, '.. with one call stack');
ok(!$browser->value(q{document.querySelector('main img, main script')}), '.. where markup does nothing');
$browser->resize(360, 740);
ok($browser->value('document.documentElement.scrollWidth <= 360'), '.. and which fits on a phone');
$browser->resize(1200, 900);
$browser->click('.back');
shows('.tasks', qr/task 3.*dead/s, 'the search is still there afterwards');

$browser->click(button('pause'));
becomes(\&state, 'paused', 'pause');
ok($browser->wait_for(qq{document.querySelector("@{[ button('resume') ]}")}), '.. shows a button to resume');
tab('dead');
lists('3 2 1', 'the dead letters are listed again');
$browser->click('[aria-label="Select task 2"]');
$browser->click(button('redrive', 'selected'));
lists('3 1', 'redrive a selected dead task');
$browser->click('.task a');
$browser->click(button('redrive', 3));
shows('header .state', qr/ready/, 'redrive a task on its page');
$browser->click('.back');
lists(1, '.. which leaves the list');
answer('true', button('redrive', 'all'));
becomes(\&open_tasks, 3, 'redrive the others');

# The dead tasks 201 to 230 have one error, and 301 to 303 another.
app(q{DELETE FROM mails},
	q{INSERT INTO mails (id, payload, processed_at, outcome, headers) OVERRIDING SYSTEM VALUE
	SELECT n, '{"wrong": 1}', now(), 'dead', jsonb_build_object('ruststream-reason', CASE WHEN n < 300 THEN 'timeout ' ELSE 'it''s 100% full ' END || gen_random_uuid())
	FROM generate_series(201, 303) AS n WHERE n NOT BETWEEN 231 AND 300});
tab('dead');
lists(join(' ', 303, 302, 301, reverse 214 .. 230), 'dead tasks come in pages');
$browser->click('[aria-label="Select task 302"]');
cancel('false', 'selected');
$browser->click("[aria-label='Select task $_']") for 302, 303;
cancel('true', 'selected');
lists(join(' ', 302, 301, reverse 213 .. 230), 'cancel a selected dead task, but only after a confirmation');
$browser->click('.task:last-child button');
shows('main', qr/Redrive these 30/, 'choose all dead tasks with one error');
answer('true', button('redrive', 'listed'));
becomes(\&open_tasks, 30, '.. and redrive them');
lists('', '.. which empties the list');
tab('dead');
lists('302 301', '.. but leaves other errors');
$browser->click('.task button');
shows('main', qr/Cancel these 2/, 'choose the other error');
cancel('true', 'listed');
lists('', '.. and cancel its tasks');
tab('cancelled');
lists('302 301 303', '.. which are then listed as cancelled');

my $locker = server->session('postgres');
$locker->do('BEGIN; LOCK app.mails');
$browser->type('input[name=id]', "wrong\n");
shows('[data-key=note]', qr/stopped at its time limit/, 'the page says that a search is incomplete');
$locker->close;
app(q{DELETE FROM mails});
$browser->click(button('resume'));
becomes(sub { state() ne 'paused' }, 1, 'resume');

if (has_extension())
{
	# Percentiles cover only the last minutes.
	app(q{SELECT ruststream.publish('mails', '{}')});
	eventually { app('SELECT count(*) FROM mails WHERE processed_at IS NULL') == 0 };
	my $id = app(q{SELECT ruststream.publish('mails', '{"slow": true}')});
	tab('running');
	lists($id, 'a running task is shown');
	shows('table', qr/median.*waiting\s+\d.*running\s+\d/s, '.. and so are percentiles');
	$browser->click('.task a');
	shows('.story', qr/running/, 'why answers');
	cancel('true', $id);
	shows('main', qr/Task $id\s+cancelled.*on the web page/s, 'cancel');

	my ($root, $roots) = serve({}, 'postgres');
	$browser->go("$roots#mails");
	$browser->type('input[name=id]', "$id\n");
	shows('main', qr/Task $id\s+cancelled.*the user app/s, 'a role that cannot list tasks still gets their story');
	stop($root);
}

$browser->go("$place#report");
ok($browser->wait_for(qq{document.querySelector("@{[ button('run') ]}")}), 'a schedule can run now');
$browser->click(button('run'));
becomes(sub { app(q{CALL ruststream.drain('report')}) unless has_extension(); app('SELECT count(*) FROM run') },
	1, '.. and has run');
shows('[data-key=Runs]', qr/started.*took \d.*succeeded/s, '.. as its list of runs shows');
shows('[data-key=Schedule]', qr/SELECT report\(\)/, 'a schedule shows its command');

app('CREATE TABLE bug AS SELECT', q{SELECT ruststream.schedule('flaky', '@yearly', retry_delay => '1 h',
	command => 'INSERT INTO run SELECT FROM bug HAVING 1 / (1 - count(*)) = 1'),
	ruststream.alter_subscription('flaky', workers => 0)});
server->sql('postgres', q{UPDATE ruststream.schedule SET run_at = now(), due = now() WHERE id = 'flaky'});
app('SET client_min_messages = error', q{CALL ruststream.drain('flaky')}, 'TRUNCATE bug');
$browser->go("$place#flaky");
shows('[data-key=Runs]', qr/waits for a retry/, 'a failed run shows that it waits for a retry');
$browser->click(button('run'));
becomes(sub { app(q{CALL ruststream.drain('flaky')}, 'SELECT count(*) FROM run') },
	2, '.. the button starts that retry');
my $time =
  app(q{SELECT to_json(run_at AT TIME ZONE 'UTC') #>> '{}' FROM ruststream.schedule_runs WHERE name = 'flaky'});
is(act_on($place, 'run', "flaky&id=${time}Z")->{result}, 'succeeded', '.. and a late click does nothing');
app(q{SELECT ruststream.unschedule('flaky')});

if (has_extension())
{
	# Only the first call hangs, because a rollback does not reset the sequence.
	app('CREATE SEQUENCE hang_calls',
		q{CREATE FUNCTION hang() RETURNS void LANGUAGE sql AS $$ SELECT pg_sleep(600) WHERE nextval('hang_calls') = 1 $$},
		q{SELECT ruststream.schedule('hanging', '@yearly', 'hang')},
		q{SELECT ruststream.run_now('hanging')});
	interrupt('hanging');
	shows('[data-key=Runs]', qr/took \d.*discarded/s, 'Interrupt discards the run of a schedule');
	app(q{SELECT ruststream.unschedule('hanging')});
}

server->sql('postgres', 'CREATE SCHEMA ruststream_tasks AUTHORIZATION app');
app(q{SELECT ruststream.subscribe('default', ruststream.create_queue('ruststream_tasks.task', 'lease', groups => true), NULL)},
	q{SELECT ruststream.publish('ruststream_tasks.task', '{"task": "shop.mail"}', 'default')});
$browser->go("$place#default");
shows(
	'table',
	qr/ready\s+waiting\s+running\s+failing\s+dead\s+shop\.mail\s+1\s+0\s+0\s+0\s+0/,
	'a queue of Python shows its functions');

my $function = 'shop.notifications.' . 'send_the_order_confirmation_' x 3 . 'again';
my $call = qq{$function(9007199254740993, "a true needle", copy=[True, None])};
app('DELETE FROM ruststream_tasks.task',
	qq{SELECT ruststream.publish('ruststream_tasks.task',
		'{"task": "$function", "args": [9007199254740993, "a true needle"], "kwargs": {"copy": [true, null]}}', 'default')},
	q{SELECT FROM ruststream.claim('default')},
	q{SELECT ruststream.heartbeat('web-1', 42, now(), '{"default": {"slots": 1, "free_slots": 0, "tasks": ["2"]}}')},
	q{INSERT INTO mails (payload, processed_at, outcome, headers) VALUES
		('"needle"', now(), 'dead', '{"ruststream-detail": "line 1\nline 2"}'),
		('"needle"', now(), 'discarded', '{"ruststream-reason": "replaced by task 9"}')});
tab('running');
shows('.task', qr/^\Q$call\E.*process 42 on web-1/s, 'a task of Python reads as a call, and names its worker');
shows('[data-key^=Workers]', qr/web-1\s+full.*1 slot.*1 running/s, '.. which is listed as full');
$browser->resize(360, 740);
ok($browser->value('document.documentElement.scrollWidth <= 360'), 'a long name of a function fits on a phone');
$browser->resize(1200, 900);
$browser->click('nav a');
$browser->type('input[name=text]', "needle\n");
# On a busy machine, the search in the large table reaches its time limit first.
my $incomplete = qr/Only a part|The search stopped/;
shows(
	'[data-key^=Find]',
	qr/default\s+\Q$call\E.*running\s+events\s+$incomplete.*mails.*discarded.*dead/s,
	'the overview searches all queues');
shows('[data-key="found mails"] .task', qr/\A(?!.*attempt).*discarded/s, 'a replaced task has had no attempt');
$browser->click('[data-key="found mails"] .task:last-child a');
$browser->click('[data-key=History] summary');
shows('[data-key=History]', qr/dead.*line 1\nline 2/s, 'a dead task has its traceback, even if its failure is gone');
app('DROP TABLE ruststream_tasks.task', 'DELETE FROM mails');

# A task that waits for its retry has no header with the place of the error, so the page must take it from the failure.
app(q{SELECT ruststream.subscribe('retried', ruststream.create_queue('retried'), 'send', workers => 0, retry_delay => '1 h')},
	q{SELECT ruststream.publish('retried', '{"wrong": "x"}')},
	q{CALL ruststream.drain('retried')});
for my $case ([ 'retried', 'Failures', 'a subscription' ], [ 'retried/1', 'History', 'a task that is not dead' ])
{
	my ($address, $part, $what) = @$case;

	$browser->go("$place#$address");
	$browser->click("[data-key=$part] details:last-of-type summary");
	shows(
		"[data-key=$part]",
		qr/Call stack\s+PL\/pgSQL function \S*send\(jsonb\) line 5 at RAISE/,
		"$what shows where its SQL handler failed");
}
app(q{SELECT ruststream.unsubscribe('retried')}, 'DROP TABLE retried');

if (has_extension())
{
	add_views();
	app('CREATE TABLE item (id int PRIMARY KEY)',
		'INSERT INTO item SELECT generate_series(1, 40)',
		'ANALYZE item',
		q{CREATE FUNCTION items(id int) RETURNS void LANGUAGE sql AS ''},
		q{SELECT ruststream.on_change('item', 'items', workers => 0)},
		q{CALL ruststream.drain('items', 1)});
	$browser->go("$place#");
	ok($browser->wait_for(q{document.querySelector('a[href="#items"] progress')?.value === 0.25}),
		'a backfill has a bar');
	is($browser->value(q{document.querySelectorAll('progress').length}), 1, '.. and the queues have none');
	$browser->click('a[href="#items"]');
	ok($browser->wait_for(q{document.querySelector('input[name=id]')}), '.. and a page');
	shows('.progress', qr/25 % \S+ [\d.,]+ \w+ left/, '.. with the remaining time');
	app('INSERT INTO item VALUES (41)');
	$browser->type('input[name=id]', "41\n");
	ok($browser->wait_for(q{/^Key 41 waits/.test(document.querySelector('.answer')?.innerText)}),
		'.. where why answers for a key');
	app(q{CALL ruststream.drain('items')});
	ok($browser->wait_for(q{!document.querySelector('progress')}), '.. and the bar vanishes at the end');
	ok(!$browser->value(qq{document.querySelector("@{[ button('verify') ]}")}), 'on_change has nothing to verify');
	refresh();
	shows('.metrics', qr/oldest\s+\d/, '.. but can be refreshed, and then shows the age of that work');

	app('CREATE TABLE part (id int PRIMARY KEY)',
		'ALTER SEQUENCE hang_calls RESTART',
		q{CREATE FUNCTION parts(id int) RETURNS void LANGUAGE sql AS 'SELECT hang()'},
		q{SELECT ruststream.on_change('part', 'parts')},
		'INSERT INTO part VALUES (1)');
	interrupt('parts');
	becomes(sub { app('SELECT last_value > 1 FROM hang_calls') }, 't', 'Interrupt restarts a run of on_change');
	app(q{SELECT ruststream.unsubscribe('parts')});
}

app(q{SELECT ruststream.subscribe('outside', ruststream.create_queue('calls'), NULL)},
	q{INSERT INTO calls (payload, retry_after, published_at) VALUES ('{}', now() - interval '1 h', now() - interval '1 h')}
);
$browser->go("$place#");
ok($browser->wait_for(q{/unserved/.test(document.querySelector('.row.ill[href="#outside"]')?.innerText)}),
	'a missing worker is shown as a problem');
shows('h1', qr/needs? attention/, '.. also in the headline');

if (has_extension())
{
	# The second target reads the first one, and also that target's source.
	app('CREATE TABLE "<b>sale" (id int PRIMARY KEY)',
		'CREATE VIEW sales AS TABLE "<b>sale"',
		q{SELECT ruststream.derive('first', 'sales', '{id}', workers => 0)},
		'CREATE VIEW firsts AS SELECT id FROM first JOIN "<b>sale" USING (id)',
		q{SELECT ruststream.derive('second', 'firsts', '{id}', workers => 0)},
		q{CALL ruststream.drain('first')},
		q{CALL ruststream.drain('second')},
		'INSERT INTO "<b>sale" VALUES (1)',
		q{CALL ruststream.drain('second')});
	my $graph =
	  q{[...document.querySelectorAll('.graph .table')].map(one => one.innerText.replace(/\n/g, ': ')).join(', ')};
	ok($browser->wait_for(q{document.querySelectorAll('.graph .arrow').length === 3}), 'derived tables are a graph');
	ok( $browser->wait_for(
				q{/^app."<b>sale": source, app.first: .*? ([\d.,]+ \w+) behind, app.second: .*? \1 behind$/.test(}
			  . "$graph)"),
		'.. in which a target lags as much as its input');
	app(q{CALL ruststream.drain('first')}, q{CALL ruststream.drain('second')});
	ok($browser->wait_for("/first: .*up to date, .*second: .*up to date/.test($graph)"),
		'.. until the changes are handled');
	$browser->click('.graph a');
	ok( $browser->wait_for(
			q{document.querySelector('h1')?.innerText === 'app.first' && /owner/.test(document.querySelector('dl')?.innerText)}
		),
		'.. and a target leads to its page');
	unlike(
		$browser->value(q{document.querySelector('dl').innerText}),
		qr/queue|handler|backoff|poll_interval/,
		'.. which has no settings of queues');

	app('INSERT INTO first SELECT generate_series(2, 23)');
	$browser->click(button('verify'));
	shows(
		'[data-key=Verify]',
		qr/22 keys differ.*key 2: extra.*key 21: extra\s+These are the first 20\. Ended/s,
		'verify shows the first differences');
	$browser->resize(360, 740);
	ok($browser->value('document.documentElement.scrollWidth <= 360'), '.. and fits on a phone');
	$browser->resize(1200, 900);
	refresh();
	becomes(sub { app(q{CALL ruststream.drain('first')}, 'SELECT count(*) FROM first') }, 1, 'refresh removes them');
	$browser->click(button('verify'));
	shows('[data-key=Verify]', qr/No key differs/, '.. as verify confirms');

	unlike($browser->value(q{document.querySelector('.metrics').innerText}),
		qr/periodic/, 'a view without the clock has no periodic refreshes');
	app(q{CREATE MATERIALIZED VIEW recent AS SELECT id FROM "<b>sale" WHERE now() > '2020-01-01'},
		q{SELECT ruststream.derive('recent', workers => 0)},
		q{CALL ruststream.drain('recent')});
	$browser->go("$place#");
	shows(
		'.row[href="#app.recent"]',
		qr/last periodic refresh (just now|\d+ \w+ ago)/,
		'the overview shows the last periodic refresh');
	ok($browser->wait_for("/the clock: source/.test($graph)"), '.. and the clock as a source');
	$browser->click('.row[href="#app.recent"]');
	shows('.metrics', qr/last periodic refresh\s+(just now|\d+ \w+ ago)/,
		'.. and so does the page of the subscription');
	$browser->click(button('verify'));
	shows('[data-key=Verify]', qr/No key differs/, '.. which can verify a materialized view');

	my $queue_words = qr/queue|task|dead|deliver|subscription|payload|NaN|undefined|null\b/;
	app('CREATE TABLE visit (id int PRIMARY KEY, site int NOT NULL)',
		'INSERT INTO visit SELECT n, n % 500 FROM generate_series(1, 5000) AS n',
		'ANALYZE visit',
		"CREATE MATERIALIZED VIEW sites AS SELECT site, array_agg(10000 / id ORDER BY id), '$evil' AS evil FROM visit GROUP BY site"
	);
	$browser->go("$place#");
	shows(
		'.candidate',
		qr/^app.sites\s+not derived yet/,
		'the overview lists the materialized views that are not derived');
	is($browser->value(q{[...document.querySelectorAll('.group')].map(one => one.dataset.key).join()}),
		'others,views', '.. after the queues');
	unlike($browser->value(q{document.querySelector('[data-key=views]').outerHTML}),
		$queue_words, '.. and has no word of queues for views');
	is( $browser->value(
			q{Promise.all([import('./page/state.js'), import('./page/show.js')]).then(([{state}, {show}]) => {
				const busy = {'app.second': 0.5, 'app.first': 0.1};
				state.overview.views.forEach(view => view.busy = busy[view.subscription] ?? 0);
				show();
				return [...document.querySelectorAll('.view .name b')].map(one => one.innerText).join();
			})}),
		'app.second,app.first,app.recent',
		'.. and sorts them by load');
	$browser->click('.candidate');
	shows(
		'main',
		qr/app.visit\s+(scan|full).*CREATE INDEX.*derive\('app.sites'\)/s,
		'the page of such a view says what derive would do');
	app(q{SELECT ruststream.derive('sites', workers => 0)}, q{CALL ruststream.drain('sites')});
	shows('[data-key=Settings]', qr/key\s+site\b/, '.. and becomes the page of the derived view, with its key');
	shows('[data-key=Query]', qr/<script>.*GROUP BY/s, '.. its query');
	shows(
		'[data-key=Sources]',
		qr/app.visit\s+(scan|full).*% of a REFRESH.*Missing index\s+CREATE INDEX/s,
		'.. and its sources');
	$browser->value('performance.clearResourceTimings()');
	refresh();
	ok($browser->wait_for(q{document.querySelector('.chart .lag').getAttribute('d')}), '.. a chart of its lag');
	app(q{CALL ruststream.drain('sites')});
	ok($browser->wait_for(q{document.querySelector('.chart .busy').getAttribute('d')}), '.. and of its busy time');
	my $reason = app(q{SELECT last_full_refresh_reason FROM ruststream.stat_view WHERE target = 'sites'::regclass});
	shows('[data-key="Last full refresh"] p', qr/^\Q$reason\E$/, '.. the reason of the last full refresh');
	app('INSERT INTO visit VALUES (0, 1)', 'SET client_min_messages = error', q{CALL ruststream.drain('sites')});
	shows('[data-key=Failures]', qr/division by zero.*key 1\b/s, '.. and its failures');
	unlike($browser->value(q{document.querySelector('main').outerHTML}), $queue_words, '.. but no word of queues');
	is( $browser->value(
			q{performance.getEntriesByType('resource').filter(one => one.name.includes('api/view')).length}),
		0,
		'updates do not analyze the view');
	$browser->resize(360, 740);
	ok($browser->value('document.documentElement.scrollWidth <= 360'), 'the page of a view fits on a phone');
	$browser->resize(1200, 900);
	app(split /\n/, $browser->value(q{document.querySelector('[data-key=Sources] pre').innerText}));
	$browser->click('[data-analyze]');
	shows(
		'[data-key=Sources]',
		qr/app.visit\s+keys(?!.*Missing index)/s,
		'a new analysis shows the effect of the index');

	server->sql('postgres', 'CREATE ROLE watcher LOGIN IN ROLE pg_monitor');
	my ($watcher, $watched) = serve({}, 'watcher');
	$browser->go("$watched#app.sites");
	shows(
		'main',
		qr/runs\s+[1-9].*app.visit.*owner.*GROUP BY.*key\s+site\b/s,
		'a monitoring role sees a view, even without access to its schema');
	stop($watcher);

	$browser->go("$place#app.sites");
	shows('[data-key=Query]', qr/GROUP BY/, 'the owner returns to the view');
	$browser->click(button('pause'));
	shows('header .state', qr/paused/, '.. pauses it');
	$browser->click(button('resume'));
	shows('header .state', qr/no.workers/, '.. and resumes it');
	server->sql('postgres', 'SET client_min_messages = error', 'DROP EXTENSION ruststream_derive CASCADE');
	shows('main', qr/There is no subscription "app.sites"/, 'its page notices that ruststream_derive was dropped');
	$browser->go("$place#");
	shows('.row[href="#outside"]', qr/outside/, '.. and the overview still has the queues');
	ok(!$browser->value(q{document.querySelector('[data-key=views], .graph, .live.off')}),
		'.. without views or errors');
}
else
{
	app('CREATE MATERIALIZED VIEW one AS SELECT 1', q{SELECT ruststream.pause('outside')});
	shows('.row[href="#outside"]', qr/paused/, 'the overview follows a pause');
	ok(!$browser->value(q{document.querySelector('[data-key=views]')}),
		'.. and offers no views in the plain SQL edition');

	server->sql('postgres', 'CREATE ROLE monitor LOGIN');
	app(ClientTest::documented('editions/plain-sql.md', qr/A monitoring role needs these:\s+```sql(.*?)```/s));
	my ($watcher, $watched) = serve({}, 'monitor');
	$browser->go($watched);
	shows('.row[href="#outside"]', qr/paused/, '.. where the documented grants suffice for a monitoring role');
	stop($watcher);
}

$browser->go("$place#mails");
$browser->value(
	q{void (fetch = (real => (url, ...rest) =>
		url.pathname.endsWith('/subscription') ? Response.json({error: 'it broke'}) : real(url, ...rest))(fetch))}
);
shows(
	'main',
	qr/Cannot read the tasks and failures: it broke/,
	'.. and reports an error instead of omitting its details');

# A page of another origin: the browser shows chromedriver's status, and runs an attacker's script there.
$browser->go($browser->{place} =~ s{/session/.*}{/status}r);
my $attack = "fetch('${place}api/pause?name=mails', {method: 'POST'";
is_deeply(
	$browser->value(
		"Promise.allSettled([$attack, mode: 'no-cors'}), $attack, headers: {'X-Ruststream': 'page'}}), fetch('${place}api/overview')])"
		  . '.then(all => all.map(one => one.status))'),
	[ ('rejected') x 3 ],
	'a foreign page gets no answer');
isnt(state(), 'paused', '.. and causes no action');

stop($child);
($child, $place) = serve({ RUSTSTREAM_TOKEN => 'a-token-of-many-characters' }, 'app');
app(q{SELECT ruststream.subscribe('more_' || n, 'mails', 'send', workers => 0) FROM generate_series(1, 6) AS n});
$browser->go($place =~ s{//}{//me:a-token-of-many-characters\@}r);
ok($browser->wait_for(q{document.querySelector('[type=search]')}), 'a token in the URL opens the page');
$browser->type('[type=search]', 'report');
$browser->click('.row:only-child');
ok($browser->wait_for(q{document.querySelector('dl') && !document.querySelector('[data-action]')}),
	'a read-only page has no actions');
$browser->click('.back');
ok($browser->wait_for(q{document.querySelector('[type=search]')?.value === 'report'}),
	'the overview still shows its filter');
stop($child);
ok($browser->wait_for(q{document.querySelector('.live.off')}), 'the page says that the program is gone');

done_testing();
