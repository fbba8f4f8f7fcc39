# The life of a task on SQLite and MySQL: outcomes, retention, redrive, snooze, publish, cancel and the states.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp qw(tempdir);
use Test::More;
use Time::HiRes ();

my %FORM = (row_lock => [], lease => [qw(--locked-until lease)], advisory_lock => [qw(--lock-key key-{id})]);
my @KEEPS = qw(--processed-at ended --outcome outcome --guard);
my $EFFECT = 'INSERT INTO effect VALUES (:id);';
my $place = tempdir(CLEANUP => 1);
my ($url, $sql, $server);

note 'RUSTSTREAM_SEED=', srand($ENV{RUSTSTREAM_SEED} // int rand 1e9);

sub ask { return $sql->(@_) =~ tr/|\t\n/  ,/r; }
sub ends { return ask(q{SELECT id, COALESCE(outcome, 'open') FROM jobs ORDER BY id}); }
sub failures { return ask('SELECT message FROM ruststream_failure'); }
sub cancel { return must('cancel', $url, 'jobs', @_) =~ s/\n//r; }
sub redrive { return must('redrive', $url, 'jobs', @_) + 0; }
sub subscribe { return must('subscribe', $url, qw(s jobs --create-index --poll-interval 20ms), @_); }
sub drain { return (run('work', $url, '--drain'))[2]; }

sub add
{
	return ask('INSERT INTO jobs (payload) VALUES ' . join ', ', map { "('$_')" } @_);
}

# Return how often a worker with --trace has taken a step.
sub steps
{
	my ($worker, $step) = @_;
	return scalar(() = ClientTest::contents("$worker->{files}.out") =~ /^$step$/mg);
}

sub stop
{
	kill 'TERM', $_[0]{pid};
	return finish($_[0]);
}

# Replace the queue.  The other arguments are options of attach.
sub queue
{
	my ($form, @options) = @_;
	my $id = $server ? 'BIGINT PRIMARY KEY AUTO_INCREMENT' : 'INTEGER PRIMARY KEY AUTOINCREMENT';
	my $now = $server ? 'UTC_TIMESTAMP(6)' : q{strftime('%Y-%m-%d %H:%M:%f', 'now')};

	unlink glob "$place/*";
	ask(join '',
		(map { "DELETE FROM ruststream_$_;" } qw(subscription failure counter)),
		(map { "DROP TABLE IF EXISTS $_;" } qw(child jobs effect)),
		"CREATE TABLE effect (id BIGINT); CREATE TABLE jobs (id $id, payload TEXT, headers TEXT,",
		"kind VARCHAR(9) DEFAULT 's', attempt INT DEFAULT 1, due DATETIME(6) NOT NULL DEFAULT ($now),",
		'lease DATETIME, ended DATETIME(6), outcome VARCHAR(9), once VARCHAR(9) UNIQUE)');
	return must(
		'attach', $url,
		qw(jobs --id id --payload payload --headers headers --attempt attempt --retry-after due --create-index),
		@{ $FORM{$form} }, @options);
}

# Return a handler that writes, and then takes its outcome from the payload.
sub obeys
{
	return $EFFECT . q{SET @ruststream_outcome = :payload, @ruststream_delay = 3e9, @ruststream_reason = 'why'}
	  if $server;
	return $EFFECT . join ';',
	  (map { "SELECT ruststream_$_('why') WHERE :payload = '$_'" } qw(retry discard dead_letter)),
	  map { "SELECT ruststream_$_(3e9, 'why') WHERE :payload = '$_'" } qw(snooze retry_after);
}

# Return a statement that takes about this long, and writes nothing.
sub takes
{
	my ($ms) = @_;
	return "DO SLEEP(($ms) / 1000);" if $server;
	# SQLite reads the clock again for each result row, unless the call has only constant arguments.
	return "WITH RECURSIVE spin (until, zero) AS (SELECT julianday('now') + ($ms) / 864e5, '0 seconds'
		UNION ALL SELECT until, zero FROM spin WHERE julianday('now', zero) < until) SELECT until FROM spin;";
}

sub outcomes
{
	my ($form) = @_;

	queue($form, @KEEPS);
	subscribe('--handler', obeys(), qw(--max-attempts 1));
	add(qw(ack discard dead_letter retry snooze));
	drain();
	is(ends(), '1 completed,2 discarded,3 dead,4 dead,5 open', "$form: a task ends in its row");
	is( ask(q{SELECT id FROM jobs WHERE headers LIKE '%ruststream-reason%why%' AND ended IS NOT NULL AND lease IS NULL ORDER BY id}
		),
		'2,3,4',
		'.. with its reason');
	is(ask(q{SELECT id, attempt FROM jobs WHERE due > '2100-01-01' AND lease IS NULL}), '5 1',
		'a snooze is no attempt');
	is(ask('SELECT id FROM effect') . ask(q{SELECT id FROM ruststream_failure WHERE id = '5'}),
		1, '.. and leaves no writes and no failure');
	like(must('status', $url, '--json'), qr/"dead":2/, 'status counts dead tasks');
	is( join(' ', map { cancel($_, qw(--reason mine)) } 1, 9, '4x', 4, 5, 5),
		'false false false true true false',
		'cancel ends only waiting and dead tasks');
	is(ask(q{SELECT id FROM jobs WHERE outcome = 'cancelled' AND headers LIKE '%mine%' ORDER BY id}),
		'4,5', '.. with its reason');
	is(redrive(), 1, 'redrive takes only dead tasks');

	queue($form, @KEEPS, qw(--retention 0));
	subscribe('--handler', obeys());
	add(qw(ack discard dead_letter snooze));
	drain();
	is(cancel(4) . ends(), 'true3 dead', 'with the retention 0, only dead tasks stay');
	return;
}

sub redrives
{
	for my $moves ([], [qw(--dead-letter lost)])
	{
		queue('lease', @KEEPS, qw(--group kind));
		must('subscribe', $url, $_, qw(jobs --exec), 'echo dead_letter no >$RUSTSTREAM_OUTCOME', @$moves) for qw(s t);
		ask(q{INSERT INTO jobs (kind, headers, attempt) VALUES ('s', '{"key":"a"}', 3), ('s', NULL, 3), ('s', NULL, 3), ('t', NULL, 3)}
		);
		drain();
		ask(q{INSERT INTO jobs (kind, headers) VALUES ('lost', '{"ruststream-origin-group":"other"}')});
		is(join(' ', redrive(8), redrive('3x'), redrive(3), redrive(qw(--group s)), redrive()),
			'0 0 1 2 1', "redrive takes one task, one group or all (@$moves)");
		is( ask(q{SELECT kind, attempt, REPLACE(headers, ' ', '') FROM jobs WHERE id < 5 AND ended IS NULL AND outcome IS NULL ORDER BY id}
			),
			's 1 {"key":"a"},s 1 {},s 1 {},t 1 {}',
			'.. and they return as new tasks');
		is(ask('SELECT COUNT(DISTINCT due) FROM jobs WHERE id < 3'), 1, '.. in the order of their ids');
	}
	ask(q{INSERT INTO jobs (kind) VALUES ('lost')});
	is(redrive() . redrive(qw(--group t)), '00', 'redrive does not guess the origin in a shared group');
	is(redrive(ask('SELECT MAX(id) FROM jobs'), qw(--group t)), 1, '.. but an id and a group decide it');

	must('subscribe', $url, qw(t jobs --exec true));
	must('subscribe', $url, qw(lost jobs --exec true));
	ask(q{INSERT INTO jobs (kind, headers) VALUES ('lost', '{"ruststream-origin-group":"s"}'), ('lost', NULL)});
	is(redrive(qw(--group s)) . redrive(), '10', 'redrive leaves the reader of a dead-letter group its own tasks');
	is(redrive(ask('SELECT MAX(id) FROM jobs')), 1, '.. unless it gets their id');
	return;
}

sub retention
{
	queue('lease', @KEEPS);
	subscribe('--handler', $EFFECT);
	ask('INSERT INTO jobs (ended, outcome) VALUES ' . join ', ',
		map { "('2001-01-01', $_)" } ("'completed'") x 2200,
		qw('dead' 'cancelled' 'discarded' NULL));
	drain();
	is(ask('SELECT COUNT(*) FROM jobs'), 2204, 'without a retention, ended rows stay');
	ask(    'UPDATE ruststream_queue SET retention_ms = 600000;'
		  . 'CREATE TABLE child (id BIGINT, FOREIGN KEY (id) REFERENCES jobs (id));'
		  . 'INSERT INTO child SELECT id FROM jobs WHERE id <= 1001');
	add('new');
	like(
		drain(),
		qr/\A.*could not be deleted.*foreign key.*\n.*delivered 1, of which 0 failed/i,
		'a failure to prune is reported once, and fails no delivery');
	drain();
	like(must('status', $url), qr/last error.*could not be deleted.*foreign key/i, '.. and status shows it');
	is(ask('SELECT COUNT(*) FROM ruststream_failure'), 1, '.. from a single record');
	is(ask('SELECT outcome FROM jobs WHERE id > 1001 ORDER BY id'),
		'dead,completed', 'other rows expire, except dead and recent ones');
	ask('DROP TABLE child; UPDATE ruststream_queue SET retention_ms = 1');
	subscribe('--handler', $EFFECT, qw(--poll-interval 1h));
	my $worker = start({}, 'work', $url);
	ok(eventually { ends() eq '2201 dead' }, 'an idle worker prunes');
	stop($worker);
	like(
		eval { queue(qw(lease --processed-at ended --retention 1d)) } // $@,
		qr/a retention needs an outcome column/,
		'a retention needs an outcome');
	return;
}

# Each task records the oldest row, which changes with each step of pruning.
sub pruning_rests
{
	queue('lease', @KEEPS, qw(--retention 1d));
	subscribe('--handler', 'INSERT INTO effect SELECT MIN(id) FROM jobs');
	ask('INSERT INTO jobs (ended, outcome) VALUES ' . join ', ', ("('2001-01-01', 'completed')") x 2500) for 1 .. 8;
	add(('new') x 20);
	drain();
	my @oldest = grep { $_ < 20000 } split /,/, ask('SELECT id FROM effect');
	my %seen;
	ok((grep { $seen{$_}++ } @oldest) > 0, 'several tasks run between two steps of pruning');
	return;
}

# Deleting these rows takes 45 s.  Each task records the oldest of them.
sub slow_pruning
{
	queue('lease', @KEEPS, qw(--retention 1d));
	subscribe('--handler', 'INSERT INTO effect SELECT MIN(id) FROM jobs');
	ask('INSERT INTO jobs (ended, outcome) VALUES ' . join ', ', ("('2001-01-01', 'completed')") x 1000);
	ask('CREATE TRIGGER slow AFTER DELETE ON jobs FOR EACH ROW SET @slept = SLEEP(0.045)');
	add(('new') x 2);
	my $worker = start({}, 'work', $url);
	eventually { ask('SELECT COUNT(*) FROM effect') == 2 };
	stop($worker);
	my $oldest = ask('SELECT MAX(id) FROM effect');
	ok($oldest > 1 && $oldest <= 1000, 'a task runs before all slow rows are deleted') or diag $oldest;
	return;
}

# Start a worker, and wait until it has prepared its statements by delivering task 1.
sub warm_worker
{
	my $worker = start({}, 'work', $url);
	add('first');
	eventually { ask('SELECT COUNT(ended) FROM jobs') };
	return $worker;
}

sub cascades
{
	my $reason = qr/ended tasks stay, because ON DELETE CASCADE .*child.*--cascade/;
	my $left = sub { ask('SELECT (SELECT COUNT(*) FROM jobs), (SELECT COUNT(*) FROM child)') };
	my $attach =
	  sub { (run('attach', $url, qw(jobs --id id --locked-until lease --retry-after due), @KEEPS, @_))[2] };
	my $refer = sub {
		my ($action) = @_;
		my $jobs = $server ? 'jobs' : 'JOBS';
		ask(qq{DROP TABLE IF EXISTS child;
			CREATE TABLE child (id BIGINT, FOREIGN KEY (id) REFERENCES $jobs (id) ON DELETE $action);
			INSERT INTO jobs (id, ended, outcome) VALUES (9, '2001-01-01', 'dead');
			INSERT INTO child VALUES (9);
			UPDATE jobs SET outcome = 'completed'});
	};

	queue('lease', @KEEPS, qw(--retention 1ms));
	subscribe('--handler', $EFFECT);
	$refer->('SET NULL');
	my $worker = start({}, 'work', $url);
	ok(eventually { $left->() eq '0 1' }, 'ON DELETE SET NULL lets a task expire');
	$refer->('CASCADE');
	ok(eventually { failures() =~ $reason }, 'a running worker notices a new ON DELETE CASCADE');
	like((stop($worker))[2], $reason, '.. and logs it');
	is($left->(), '1 1', '.. and keeps both rows');
	like(must('status', $url, '--json'), qr/"explanation":"$reason/, 'status explains it');
	is(scalar(() = must('status', $url) =~ /$reason/g), 1, '.. only once');
	ask('DELETE FROM ruststream_state');
	$worker = start({}, 'work', $url);
	eventually { ask('SELECT COUNT(*) FROM ruststream_state') == 1 };
	is(ask('SELECT COUNT(explanation) FROM ruststream_state'), 0, '.. but a heartbeat searches for no foreign keys');
	stop($worker);

	unlike($attach->(qw(--retention 1ms --cascade)), $reason, 'attach takes the consent');
	like(must('status', $url, '--json'), qr/"explanation":null/, '.. which ends the explanation');
	drain();
	is($left->(), '0 0', '.. and lets pruning delete both rows');
	like($attach->(qw(--retention 1ms)), $reason, 'without --cascade, attach warns');

	$refer->('CASCADE');
	like($attach->(qw(--retention 0)), qr/finished tasks cannot be deleted/, 'the retention 0 needs consent too');
	$attach->(qw(--retention 0 --cascade));
	drain();
	is($left->(), '0 0', '.. and then deletes both rows');
	return;
}

# A queue that deletes its finished rows takes no invoice with them, unless it is attached with --cascade.
sub finishing_cascades
{
	my $reason = qr/finished tasks cannot be deleted, because ON DELETE CASCADE .*"(app\.)?(bill|brief)".*--cascade/;
	my @attach = ('attach', $url, qw(brief --id id --locked-until lease --delete-finished --create-index));
	my $left = sub { ask('SELECT (SELECT COUNT(*) FROM brief), (SELECT COUNT(*) FROM bill)') };
	my $bill =
	  'DROP TABLE IF EXISTS bill; CREATE TABLE bill (id BIGINT, FOREIGN KEY (id) REFERENCES brief (id) ON DELETE';
	my $outcome = sub { join ' ', (run(@_))[ 0, 2 ] };
	my @subscribe = ('subscribe', $url, qw(billing brief --handler), 'INSERT INTO bill VALUES (:id)');
	my $create = 'CREATE TABLE brief (id BIGINT NOT NULL PRIMARY KEY, lease DATETIME, parent BIGINT';

	ask("$create, FOREIGN KEY (parent) REFERENCES brief (id) ON DELETE CASCADE)");
	like($outcome->(@attach), qr/^[1-9] .*$reason/, 'attach refuses a cascade within the queue');
	ask("DROP TABLE brief; $create); $bill SET NULL); INSERT INTO brief (id) VALUES (1)");
	must(@attach);
	must(@subscribe);
	my $worker = start({}, 'work', $url, 'billing');
	ok(eventually { $left->() eq '0 1' }, 'ON DELETE SET NULL needs no consent');

	ask("$bill CASCADE)");
	like(must('status', $url), qr/broken.*$reason/s, 'status reports a new key');
	# On MySQL, a worker looks for new keys only every few seconds, and not while it rests.
	my $added = 0;
	eventually
	{
		ask('INSERT INTO brief (id) VALUES (' . (2 + $added++) . ')');
		ask(q{SELECT state FROM ruststream_status WHERE subscription = 'billing'}) eq 'broken';
	};
	like((stop($worker))[2], $reason, '.. which stops a running worker');
	is($left->(), "$added 0", '.. before its first task') if !$server;
	ask('DELETE FROM brief; INSERT INTO brief (id) VALUES (2); INSERT INTO bill VALUES (2)');
	like(must('why', $url, qw(brief 2)), $reason, 'why names the key without a worker');
	for my $command (\@attach, \@subscribe, [ 'cancel', $url, qw(brief 2) ], [ 'work', $url, qw(billing --drain) ])
	{
		like($outcome->(@$command), qr/^[1-9] .*$reason/s, "$command->[0] refuses the key");
	}
	is($left->(), '1 1', '.. and both rows stay');
	must(@attach, '--cascade');
	must('work', $url, qw(billing --drain));
	is($left->(), '0 0', '--cascade allows the deletion');

	if ($server)
	{
		ask('DROP TABLE bill; CREATE TABLE bill (id BIGINT); CREATE USER blind@localhost');
		ask("GRANT SELECT, INSERT, UPDATE, DELETE ON app.$_ TO blind\@localhost") for split /,/, ask('SHOW TABLES');
		must(@attach);
		like(
			$outcome->('work', $server->url('blind'), qw(billing --drain)),
			qr/^[1-9] .*cannot see all foreign keys.*REFERENCES/s,
			'a worker from which the server may hide a key names the grant');
		ask('DROP USER blind@localhost');
	}
	for my $batch ($server ? () : ([], [qw(--batch-size 2)]))
	{
		my $file = $url =~ s/^sqlite:|\?.*//gr;
		my $migrate = "sqlite3 -cmd '.timeout 9000' $file '$bill CASCADE); INSERT INTO bill VALUES (3)'";

		ask("$bill SET NULL); DELETE FROM brief; INSERT INTO brief (id) VALUES (3), (4)");
		must(@attach);
		must('subscribe', $url, qw(billing brief --lease 1s --exec), $migrate, @$batch);
		like($outcome->('work', $url, qw(billing --drain --allow-exec), $migrate),
			$reason, "[@$batch] the ack notices a key that was added during the delivery");
		is($left->(), '2 1', '.. and deletes nothing');
	}
	must('unsubscribe', $url, 'billing');
	must('detach', $url, 'brief');
	ask('DROP TABLE bill; DROP TABLE brief');
	return;
}

# MariaDB shows a foreign key to an account with privileges on its table, but hides the key's rule.
sub hidden_cascade
{
	my $drain = sub { (run('work', $server->url('pruner'), '--drain'))[2] };

	queue('lease', @KEEPS, qw(--retention 1ms));
	subscribe('--handler', $EFFECT);
	ask(q{CREATE DATABASE billing;
		CREATE TABLE billing.invoice (id BIGINT, FOREIGN KEY (id) REFERENCES app.jobs (id) ON DELETE CASCADE);
		INSERT INTO jobs (id, ended, outcome) VALUES (9, '2001-01-01', 'completed');
		INSERT INTO billing.invoice VALUES (9);
		CREATE USER pruner@localhost;
		GRANT ALL ON app.* TO pruner@localhost;
		GRANT SELECT ON billing.invoice TO pruner@localhost});
	like($drain->(), qr/ended tasks stay.*billing.invoice/, 'a privilege on the referring table reveals its key');
	is(ask('SELECT id FROM billing.invoice'), 9, '.. so its row stays');
	ask('REVOKE SELECT ON billing.invoice FROM pruner@localhost; GRANT REFERENCES ON billing.* TO pruner@localhost');
	like($drain->(), qr/because ON DELETE CASCADE/, 'REFERENCES on the database reveals the rule');
	ask('DROP DATABASE billing; DROP USER pruner@localhost');
	return;
}

sub renamed_columns
{
	my ($form) = @_;

	for my $column (qw(payload headers outcome))
	{
		queue($form, @KEEPS);
		store_program($sql, qw(s jobs true)) if $form eq 'row_lock';
		subscribe('--exec', 'true', qw(--retry-delay 1ms));
		my $worker = warm_worker();
		ask("ALTER TABLE jobs RENAME COLUMN $column TO other; INSERT INTO jobs (id) VALUES (2), (3)");
		ok( eventually { ask('SELECT state FROM ruststream_worker') eq 'broken' },
			"$form: a worker stops if the column for $column is renamed");
		is(ask('SELECT attempt FROM jobs WHERE id = 3 AND ended IS NULL'), 1, '.. before it wastes further tasks');
		ask("ALTER TABLE jobs RENAME COLUMN other TO $column");
		ok(eventually { ends() =~ /3 completed/ }, '.. and continues when the column is back');
		stop($worker);
	}
	return;
}

sub replaced_outcome
{
	my $attach = sub {
		join ' ', run('attach', $url, qw(jobs --id id --locked-until lease --processed-at ended --create-index), @_);
	};

	queue('lease', @KEEPS, qw(--retention 1ms));
	subscribe('--exec', 'echo dead_letter >$RUSTSTREAM_OUTCOME');
	my $worker = warm_worker();
	ask($server
		? 'ALTER TABLE jobs RENAME COLUMN outcome TO result, ADD outcome VARCHAR(9)'
		: 'BEGIN IMMEDIATE; ALTER TABLE jobs RENAME COLUMN outcome TO result; ALTER TABLE jobs ADD outcome TEXT; COMMIT'
	);
	ok(eventually { failures() =~ /copy the outcomes/ }, 'a worker notices that the column for outcomes was replaced');
	is(ask('SELECT result FROM jobs'), 'dead', '.. and does not prune the dead task');
	stop($worker);

	like($attach->(split), qr/^4 .*cannot change the column for outcome/s, "attach keeps the dead tasks ($_)")
	  for '--outcome kind', '';
	ask('ALTER TABLE jobs DROP COLUMN outcome');
	like($attach->(qw(--outcome result --retry-after due)), qr/^0 /, '.. but follows the renamed column');
	return;
}

sub unusable_columns
{
	my @attach = ('attach', $url, qw(jobs --id id --locked-until lease --processed-at));

	queue('lease', @KEEPS);
	ask(q{ALTER TABLE jobs ADD born DATETIME DEFAULT '2001-01-01'; ALTER TABLE jobs ADD done DATETIME DEFAULT (NULL)});
	like(
		join(' ', run(@attach, 'born')),
		qr/^4 .*"born" with a default.*Drop the default/s,
		'processed_at cannot have a default');
	is((run(@attach, 'done'))[0], 0, '.. except NULL');

	ask('CREATE UNIQUE INDEX one_kind ON jobs (kind)');
	must(@attach, qw(done --unique-key kind));
	ask('DROP INDEX one_kind' . ($server ? ' ON jobs' : ''));
	like(
		join(' ', run('publish', $url, qw(jobs --unique-key a))),
		qr/^4 .*Create a unique index/s,
		'publish without its unique index gives a hint');

	# SQLite cannot alter a default, so the migration replaces the column.
	must(@attach, 'done');
	subscribe('--handler', $EFFECT);
	ask('ALTER TABLE jobs RENAME COLUMN done TO old; ALTER TABLE jobs RENAME COLUMN born TO done');
	like(join(' ', run('publish', $url, 'jobs')), qr/^4 .*"done" with a default/s, 'publish notices a later default');
	like((run('status', $url, '--json'))[1], qr/"broken".*with a default/, '.. and so does status');
	return;
}

sub publishing
{
	my @once = ('publish', $url, qw(jobs --unique-key a --json));

	like(
		eval { queue('lease', @KEEPS, qw(--unique-key kind)) } // $@,
		qr/"kind" .* is not a unique key/,
		'a unique key needs its index');
	queue($server ? 'row_lock' : 'lease', @KEEPS, qw(--unique-key once));
	is(must(@once) . must(@once), qq({"id":"1"}\n{"id":null}\n), 'a unique key admits one task');
	cancel(1);
	my @results = map { join ' ', (finish($_))[ 0, 1 ] } map { start({}, @once) } 1 .. 6;
	like(
		join('', sort @results),
		qr/\A0 \{"id":"\d"\}\n(0 \{"id":null\}\n){5}\z/,
		'cancel frees the key for one of several publishers');
	my $publisher = program() . " publish '$url' jobs --unique-key a";
	store_program($sql, qw(s jobs), $publisher) if $server;
	subscribe('--exec', $publisher);
	like(drain(), qr/delivered 1, of which 0 failed/, 'a publisher does not wait for the worker');
	like(must(@once), qr/null/, 'a completed task keeps its key');

	must('publish', $url, qw(jobs --run-at 2090-01-31T12:00:00+01:00));
	like(ask('SELECT due FROM jobs WHERE ended IS NULL'), qr/^2090-01-31.11:00:00/, 'run_at sets the time');
	is((run('publish', $url, qw(jobs --run-at), @$_))[0], 2, ".. but not @$_")
	  for ['soon'], [qw(2090-01-31T12:00:00 --delay 1s)];
	return if !$server;

	# The trigger holds both publishers between their search and their INSERT.
	ask(q{CREATE TRIGGER hold BEFORE INSERT ON jobs FOR EACH ROW DO GET_LOCK('gate', 100)});
	my $gate = $server->session;
	$gate->do(q{DO GET_LOCK('gate', 100)});
	my @twins = map { start({}, 'publish', $url, qw(jobs --unique-key b)) } 1, 2;
	eventually { ask(q{SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User lock'}) == 2 };
	$gate->close;
	like(
		join('', sort map { join ' ', (finish($_))[ 0, 1 ] } @twins),
		qr/\A0 \n0 \d+\n\z/,
		'the slower one of two first publishers gets no error');
	return;
}

sub interrupts
{
	my ($form) = @_;

	queue($form, @KEEPS);
	subscribe('--handler', takes(':payload') . $EFFECT, qw(--on-error discard));
	add(600_000, 0);
	my $worker = start({}, 'work', $url, qw(--drain --trace));
	eventually { steps($worker, 'HANDLER') };
	is(cancel(1), 'true', "$form: cancel ends a running task");
	eventually { has_ended($worker) };
	finish($worker);
	is( ends() . ' ' . ask('SELECT id FROM effect') . failures(),
		'1 cancelled,2 completed 2',
		'.. and interrupts its handler, which is no failure');
	return if $form eq 'row_lock';

	queue($form, @KEEPS);
	subscribe(
		'--exec',
		program() . " cancel '$url' jobs 1 >&2; (echo fail; echo ack) >\$RUSTSTREAM_OUTCOME",
		qw(--batch-size 2));
	add(1, 2);
	drain();
	is(ends() . failures(), '1 cancelled,2 completed', 'the rest of a batch is not affected');
	return;
}

# A new task gets the id of a cancelled one whose handler still runs.  A batch of two is never interrupted.
sub reuses_id
{
	my ($form, $reuse, @options) = @_;

	queue($form, @options);
	subscribe(
		'--exec',
		"cat >> $place/seen; touch $place/runs; until [ -e $place/go ]; do sleep 0.02; done",
		qw(--batch-size 2));
	add(qw(old old));
	my $worker = start({}, 'work', $url, '--drain');
	appears("$place/runs");
	cancel(1);
	ask($reuse);
	rename "$place/runs", "$place/go";
	finish($worker);
	drain();
	like(ClientTest::contents("$place/seen"), qr/fresh/, "$form: the new task runs after $reuse");
	return;
}

sub reused_ids
{
	my $insert = q{INSERT INTO jobs (id, payload) VALUES (1, 'fresh')};

	for my $form (qw(advisory_lock lease))
	{
		reuses_id($form, $insert, '--delete-finished');
		reuses_id(
			$form,
			q{UPDATE jobs SET ended = NULL, outcome = NULL, payload = 'fresh' WHERE id = 1},
			qw(--processed-at ended --outcome outcome --no-guard));
	}
	# This row looks as if the holder of its own key had taken it.  "row_lock" adds no option.
	reuses_id(
		'row_lock',
		q{INSERT INTO jobs (id, payload, kind, attempt) VALUES (1, 'fresh', 't', 2)},
		qw(--delete-finished --lock-key {kind}-{id}));

	queue('advisory_lock', @KEEPS);
	subscribe('--handler', $EFFECT . 'UPDATE jobs SET attempt = 1', qw(--max-attempts 1));
	add(1);
	drain();
	is(ends() . ask('SELECT id FROM effect'), '1 dead', 'a handler that resets its attempt fails without an effect');

	queue('advisory_lock', @KEEPS);
	must('attach', $url, qw(jobs --id id --lock-key k --delete-finished));
	like((run('cancel', $url, 'jobs', 1))[2], qr/no attempt column/, 'with advisory locks, cancel needs attempts');
	return if !$server;

	queue('lease', @KEEPS);
	ask('INSERT INTO jobs (lease) VALUES (UTC_TIMESTAMP() + INTERVAL 30 SECOND)');
	cancel(1);
	is(ask('SELECT TIMESTAMPDIFF(SECOND, LEFT(due, 19), UTC_TIMESTAMP()) > 0 FROM jobs'),
		1, 'after a cancel, no claim can be in the same second as the cancelled one, and repeat its token');
	return;
}

# On a busy machine, the command can take longer to start than any handler of a fixed length would run.
sub milliseconds_per_cancel
{
	my $began = Time::HiRes::time();
	cancel(0);
	return 1000 * (Time::HiRes::time() - $began);
}

# Cancel each task at about the time of its delivery.  Handlers take random times, and have random outcomes.
sub race
{
	my ($form, @options) = @_;
	my (%is_cancelled, %seen);

	queue($form, @options);
	# With a reason, retry_after would be a failure.
	subscribe('--handler', takes(':headers') . (obeys() =~ s/'why'/NULL/gr), qw(--workers 2 --poll-interval 5ms));
	my $worker = start({}, 'work', $url, '--trace');
	my $last = 0;

	# Continue until both sides have won often.  Without row locks, cancel must also have beaten running handlers.
	eventually
	{
		my @ids = map { ++$last } 1 .. 4;
		my $longest = @ids * milliseconds_per_cancel();
		ask('INSERT INTO jobs (id, headers, payload) VALUES ' . join ', ',
			map { sprintf "(%d, %d, '%s')", $_, $longest * rand()**2, (qw(ack ack ack snooze retry_after))[ rand 5 ] }
			  @ids);
		$seen{ $is_cancelled{$_} = cancel($_) }++ for @ids;

		# Let one task complete first.  Otherwise slow workers would fall behind, and cancel would always win.
		my $id = ++$last;
		ask("INSERT INTO jobs (id, headers, payload) VALUES ($id, 0, 'ack')");
		eventually { ask("SELECT COUNT(*) FROM effect WHERE id = $id") };
		$seen{ $is_cancelled{$id} = cancel($id) }++;
		my $lost = steps($worker, 'LEASE LOST');
		($seen{true} // 0) >= 10 && ($seen{false} // 0) >= 10 && ($form eq 'row_lock' || $lost >= 5);
	};
	stop($worker);
	is( ask('SELECT id FROM effect ORDER BY id'),
		join(',', grep { $is_cancelled{$_} eq 'false' } 1 .. $last),
		"$form, @options: exactly the tasks that were not cancelled have an effect");
	return if $options[0] eq '--delete-finished';
	is( ends(),
		join(',', map { $is_cancelled{$_} eq 'true' ? "$_ cancelled" : "$_ completed" } 1 .. $last),
		'.. their rows agree');
	is(ask('SELECT failed + lease_lost FROM ruststream_counter'), 0, '.. and nothing has failed');
	return;
}

sub snooze_without_column
{
	queue('lease', @KEEPS);
	must('attach', $url, qw(jobs --id id --payload payload --attempt attempt --locked-until lease --create-index),
		@KEEPS);
	subscribe('--handler', obeys(), qw(--max-attempts 1));
	add('snooze');
	drain();
	like(failures(), qr/^cannot snooze/, 'a snooze without retry_after is an error');
	return;
}

sub without_outcome
{
	for my $case (
		[
			qr/^0 false\n.*the handler is interrupted; the task remains/,
			qr/cancelled by a user/,
			qw(--processed-at ended --guard)
		],
		[ qr/^0 true\n/, qr/row 1 was cancelled/, '--delete-finished' ])
	{
		my ($answer, $logged, @options) = @$case;

		queue('lease', @options);
		subscribe('--exec', 'sleep 600', qw(--retry-delay 1h));
		add(1);
		my $worker = start({}, 'work', $url);
		eventually { ask('SELECT COUNT(task) FROM ruststream_worker') };
		like(join(' ', run('cancel', $url, 'jobs', 1)), $answer, "cancel with @options");
		ok(said($worker, $logged), '.. interrupts the handler');
		stop($worker);
	}
	ask(q{CREATE TABLE bytes (id BINARY(2) NOT NULL PRIMARY KEY, lease DATETIME); INSERT INTO bytes (id) VALUES (x'00ff')}
	);
	must('attach', $url, qw(bytes --id id --locked-until lease --delete-finished));
	is(must('cancel', $url, 'bytes', '\x00ff'), "true\n", 'an id of bytes is given as workers write it');
	return;
}

sub coalesced
{
	my ($form) = @_;
	my $waits = "touch $place/started; until test -e $place/go; do sleep 0.02; done";

	queue($form, @KEEPS);
	ask('ALTER TABLE jobs ADD urgency INT NOT NULL DEFAULT 5');
	must(
		'attach', $url,
		qw(jobs --id id --payload payload --headers headers --attempt attempt --retry-after due --create-index),
		qw(--partition-key kind --priority urgency),
		@{ $FORM{$form} }, @KEEPS);
	subscribe('--handler', obeys(), '--coalescing');
	ask(q{INSERT INTO jobs (urgency, attempt, due) VALUES (-1, 3, '2100-01-01')});
	add(qw(ack snooze));
	like(drain(), qr/delivered 1,/, "$form: a replaced row is no delivery");
	is(ends() . failures(), '1 discarded,2 discarded,3 open', '.. and no failure');
	is(ask(q{SELECT COUNT(*) FROM jobs WHERE headers LIKE '%"replaced by task 3"%'}), 2, '.. and names the newest row');
	is(ask('SELECT urgency, attempt FROM jobs WHERE id = 3'),
		'-1 1', '.. which takes its priority, but not its attempt');

	queue($form, @KEEPS, qw(--partition-key kind));
	store_program($sql, qw(s jobs), $waits) if $form eq 'row_lock';
	subscribe('--exec', $waits, '--coalescing');
	add(1, 2);
	my $worker = start({}, 'work', $url, '--drain');
	appears("$place/started");
	cancel(2);
	rename "$place/started", "$place/go";
	finish($worker);
	is(ends(), '1 discarded,2 cancelled', 'cancelling a running task brings back no row that it has replaced');

	queue($form, qw(--delete-finished --partition-key kind));
	store_program($sql, qw(s jobs), $waits) if $form eq 'row_lock';
	subscribe('--exec', $waits, '--coalescing');
	add(1, 2);
	$worker = start({}, 'work', $url, '--drain');
	appears("$place/started");
	cancel(1);
	ask('INSERT INTO jobs (id) VALUES (1)');
	rename "$place/started", "$place/go";
	like((finish($worker))[2], qr/delivered 2,/, 'a task that reuses the id of a replaced row runs');
	return;
}

sub snoozed_schedule
{
	queue('lease', @KEEPS);
	must('subscribe', $url, qw(t --schedule @yearly --catch-up --exec), 'echo snooze 3000000000 >$RUSTSTREAM_OUTCOME');
	ask(q{UPDATE ruststream_schedule SET run_at = '2001-01-01 00:00:00', due = '2001-01-01 00:00:00'});
	like(drain() . drain(), qr/delivered 1,.*delivered 0,/s, 'the run of a schedule can snooze, also beyond a restart');
	like(ask('SELECT attempt, run_at FROM ruststream_schedule'), qr/^1 2001/, '.. and keeps its attempt and its time');
	return;
}

sub states
{
	my $state = sub { (must('status', $url, '--json') =~ /"state":"(\w+)"/)[0] };
	my $count = 0;
	my $after = sub {
		$count += @_;
		add(@_);
		eventually { ask('SELECT acked + `delayed` + dead_lettered FROM ruststream_counter') eq $count };
		return $state->();
	};

	queue('lease', @KEEPS);
	subscribe('--handler', obeys(), qw(--workers 3));
	my $worker = start({}, 'work', $url);
	is($after->(('snooze') x 5), 'ok', 'snoozes are healthy');
	is($after->(('dead_letter') x 4), 'degraded', 'dead tasks are a warning');
	ask('UPDATE ruststream_counter SET reached_at = reached_at - 62000000');
	is($state->(), 'failing', 'the failures of different rows and workers add up');
	is($after->('ack'), 'failing', 'one completion does not end the state');
	is($after->('ack'), 'degraded', '.. but more do');
	ask('DELETE FROM jobs');
	stop($worker);

	subscribe('--exec', "touch $place/runs; until [ -e $place/go ]; do sleep 0.05; done");
	add(1, 2);
	$worker = start({}, 'work', $url);
	appears("$place/runs");
	is($state->(), 'ok', 'a short wait is healthy');
	ask(q{UPDATE jobs SET due = '2001-01-01' WHERE payload = '2'});
	is($state->(), 'behind', 'a long wait is behind');
	ask(q{UPDATE ruststream_counter SET progress_at = 0; UPDATE ruststream_worker SET started_at = '2001-01-01 00:00:00'}
	);
	is($state->(), 'stalled', '.. or stalled, if no task has completed');
	must('resume', $url, 's');
	is($state->(), 'behind', '.. since the last resume');
	rename "$place/runs", "$place/go";
	stop($worker);

	ask('DELETE FROM jobs; UPDATE ruststream_counter SET counted_at = counted_at - 61000000');
	add(3);
	is($state->(), 'no_workers', 'a new task without a worker is no outage');
	ask(q{UPDATE jobs SET due = '2001-01-01'});
	is($state->(), 'unserved', '.. but an old one is');
	subscribe('--handler', $EFFECT);
	drain();
	ask(q{INSERT INTO jobs (due) VALUES ('2001-01-01')});
	is($state->(), 'no_workers', '.. unless a drain has just delivered');
	return;
}

# Without headers, nothing says whether a row in a group with a subscription is a dead letter.
sub published_or_dead
{
	my $groups = 'SELECT kind FROM bare ORDER BY id';

	queue('lease', @KEEPS);
	ask('CREATE TABLE bare (id INTEGER PRIMARY KEY, kind VARCHAR(9), lease DATETIME)');
	must('attach', $url, qw(bare --id id --group kind --locked-until lease --delete-finished --create-index));
	must('subscribe', $url, @$_, '--create-index', '--handler', $EFFECT)
	  for [qw(bill bare --dead-letter bounced)], [qw(charge bare --dead-letter refund)], [qw(refund bare)];
	ask(q{INSERT INTO bare (id, kind) VALUES (1, 'bounced')});
	is(must('redrive', $url, 'bare') + 0, 1, 'an empty dead-letter group with a reader does not prevent redrive');
	ask(q{INSERT INTO bare (id, kind) VALUES (2, 'refund'), (3, 'refund'), (4, 'bounced')});
	like((run('redrive', $url, 'bare', @$_))[2], qr/"refund" has a subscription.*its id/s, '.. but a row in it does')
	  for [], [qw(--group charge)];
	is(ask($groups), 'bill,refund,refund,bounced', '.. and no row moves');
	must('redrive', $url, 'bare', @$_) for [qw(--group bill)], [2];
	is(ask($groups), 'bill,charge,refund,bill', '.. unless the command names another group, or the task');
	must('unsubscribe', $url, $_) for qw(bill charge refund);
	return;
}

sub quoted_rows
{
	my $program = q{sh -c 'echo refused; echo "DETAIL:  Failing row contains (SECRET)."; exit 1'};

	for my $handler ([ '--exec', $program ], [ '--handler', q{INSERT INTO jobs (once) VALUES ('SECRET')} ])
	{
		queue('lease', @KEEPS);
		ask(q{INSERT INTO jobs (once) VALUES ('SECRET')});
		subscribe(qw(--max-attempts 1), @$handler);
		run('work', $url, '--drain');
		like(ask('SELECT headers FROM jobs'), qr/\A(?!.*SECRET).*(refused|UNIQUE|for key)/, 'headers quote no row');
		next unless $server || $handler->[0] eq '--exec';
		like(ask('SELECT message, detail FROM ruststream_failure'), qr/SECRET/, '.. which the failure keeps');
	}
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	for my $form (grep { $server || $_ ne 'row_lock' } sort keys %FORM)
	{
		outcomes($form);
		interrupts($form);
		renamed_columns($form);
		race($form, @$_) for \@KEEPS, ['--delete-finished'];
		coalesced($form) if $form ne 'advisory_lock';
	}
	reused_ids();
	redrives();
	published_or_dead();
	quoted_rows();
	retention();
	pruning_rests();
	slow_pruning() if $server;
	cascades();
	finishing_cascades();
	hidden_cascade() if $server;
	replaced_outcome();
	unusable_columns();
	publishing();
	without_outcome();
	snoozed_schedule();
	snooze_without_column();
	states();
};

done_testing();
