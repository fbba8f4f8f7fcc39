# A queue shares its SQLite file with an application, which migrates its tables and has transactions of its own.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use JSON::PP;
use Session;
use Test::More;

my $file = url() =~ s/^sqlite://r;
my $EFFECT = 'INSERT INTO effect (id, attempt) VALUES (:id, :attempt)';
my $INDEXES = q{SELECT name FROM sqlite_schema WHERE type = 'index' AND tbl_name = 'jobs' AND sql IS NOT NULL};
my $worker;

sub new_queue
{
	new_database();
	unlink "$file-runs";
	must('create-queue', url(), 'jobs', @_);
	return;
}
sub subscribe { return must('subscribe', url(), qw(s jobs --poll-interval 20ms --max-attempts 1), @_); }
sub publish { return sql('INSERT INTO jobs (payload) VALUES (1)'); }
sub status { return decode_json(must('status', url(), qw(s --json)))->[0]; }
sub view { return sql("SELECT $_[0] FROM ruststream_status WHERE subscription = 's'"); }
sub all_end { return wait_for('SELECT count(*) FROM jobs WHERE outcome IS NULL', 0); }
sub outcomes { return sql('SELECT group_concat(DISTINCT outcome) FROM jobs'); }

sub start_worker { return $worker = start({}, 'work', url()); }

sub stop_worker
{
	kill 'TERM', $worker->{pid};
	finish($worker);
	undef $worker;
	return;
}

# Wait until the command and the view show a state, with explanations that match.
sub both_show
{
	my ($state, $pattern) = @_;
	my $shown;

	ok( eval {
			eventually
			{
				$shown = view('state') . ': ' . view('explanation');
				$shown =~ /\A$state: /
				  && $shown =~ ($pattern // qr/^/)
				  && $shown eq join ': ',
				  map { $_ // '' }
				  @{ status() }{qw(state explanation)}
			};
		},
		"the command and the view show $state") or diag explain $shown, status();
	return;
}

# A wait that fails ends only its own subtest.
sub scenario
{
	my ($name, $body) = @_;
	return subtest $name => sub {
		eval { $body->(); 1 } or do { fail('it ends'); diag $@ };
		stop_worker() if $worker;
	};
}

for my $options ([], [qw(--form advisory_lock --lock-key key-{id})], ['--partition-key'], [qw(--groups --fifo)])
{
	scenario "a migration drops the indexes of a queue (@$options)" => sub {
		my $insert = grep({ /groups/ } @$options) ? sub { must('publish', url(), qw(jobs 1 --group s)) } : \&publish;

		new_queue(@$options);
		subscribe(qw(--on-error retry_after --handler), $EFFECT);
		start_worker();
		both_show('ok');
		sql(join ';', map { qq{DROP INDEX "$_"} } split /\n/, sql($INDEXES));
		$insert->();
		ok(all_end(), 'the worker delivers');
		both_show(degraded => qr/CREATE INDEX/);
		stop_worker();

		$insert->();
		start_worker();
		ok(all_end(), '.. also after its restart');
		both_show(degraded => qr/CREATE INDEX/);
		is(sql($INDEXES), '', 'it creates no index');
		is((run('subscribe', url(), qw(s jobs --exec true)))[0], 4, 'subscribe refuses the queue');

		# An explanation may name one index at a time.
		for (1 .. 5)
		{
			my @cures = (status()->{explanation} // '') =~ /(CREATE INDEX .*?)(?:;|\.?\z|\. )/gs or last;
			sql(join ';', @cures);
			eventually { index(status()->{explanation} // '', $cures[0]) < 0 };
		}
		both_show('ok');
		is(outcomes(), 'completed', 'no task has failed');
	};
}

scenario 'a migration tool rebuilds the index for claims' => sub {
	new_queue();
	my $ours = sql(q{SELECT sql FROM sqlite_schema WHERE name LIKE 'ruststream_claim_jobs%'});
	my ($name) = $ours =~ /INDEX (\w+)/;
	my ($due) = $ours =~ /(CASE .* END)/;
	# Each case says whether the index still counts.
	my @cases = (
		[ 1, 'other spaces', $ours =~ s/, /,/gr =~ s/([(=])/\n\t$1 \/* ,( *\/ /gr ],
		[ 1, 'no quotes', $ours =~ tr/"//dr ],
		[ 1, 'backticks', $ours =~ tr/"/`/r ],
		[ 1, 'brackets', $ours =~ s/"(\w+)"/[$1]/gr ],
		[ 1, 'lower case', lc $ours ],
		[ 1, 'upper case', uc($ours) =~ s/9E9/9e9/gr ],
		[ 1, 'parentheses and ASC', $ours =~ s/\Q$due/(($due)) ASC/r ],
		[ 0, 'another string', $ours =~ s/'-'/'- '/r ],
		[ 0, 'a string for the column', $ours =~ s/substr\("retry_after"/substr('retry_after'/r ],
		[ 0, 'another column', $ours =~ s/julianday\("retry_after"/julianday("published_at"/r ],
		[ 0, 'another spelling of a number', $ours =~ s/9e9/9E9/r ],
		[ 0, 'a prefix', $ours =~ s/CASE/-CASE/r ],
		[ 0, 'a suffix', $ours =~ s/END/END * -1/r ],
		[ 0, 'a descending time', $ours =~ s/END/END DESC/r ],
		[ 0, 'our expression in a comment', $ours =~ s/\Q$due/date(retry_after) \/* $due *\//r ],
		[ 0, 'our expression in another place', $ours =~ s/\Q$due\E, "id"/date(retry_after), id, $due/r ]);

	for my $case (@cases)
	{
		my ($counts, $change, $index) = @$case;

		sql("DROP INDEX $name; $index");
		my ($code, undef, $err) = run('subscribe', url(), qw(s jobs --exec true));
		is($code, $counts ? 0 : 4, "with $change, the index " . ($counts ? 'counts' : 'does not count'));
		# sql dies if the hint's statement fails.
		sql("BEGIN; $1; ROLLBACK") if $err =~ /run: (.*)/;
	}
};

scenario 'the index for claims depends on the version of the library' => sub {
	new_queue();
	my $all = "SELECT sql FROM sqlite_schema WHERE name IN ($INDEXES) ORDER BY name";
	my $ours = sql(q{SELECT sql FROM sqlite_schema WHERE name LIKE 'ruststream_claim_jobs%'});
	my ($name) = $ours =~ /INDEX (\w+)/;
	my $due = q{CASE WHEN "retry_after" IS NULL THEN 0 WHEN substr("retry_after", 5, 1) = '-'}
	  . q{ THEN ifnull(julianday("retry_after"), 9e9) ELSE 9e9 END};
	my $outdated = $ours =~ s/CASE .* END/$due/r;

	sql('CREATE INDEX of_application ON jobs (julianday(retry_after))');
	my $before = sql($all);
	sql("DROP INDEX $name; $outdated");
	must('install', url());
	is(sql($all), $before, 'install rebuilds that index, and keeps all others');
	sql($outdated =~ s/$name/${name}_2/r);
	must('install', url());
	is(sql($all), $before, 'install only drops that index if the current one exists');
	sql("DROP INDEX $name;" . $outdated =~ s/$name/of_migration/r =~ s/"retry_after"/`retry_after`/gr);
	must('install', url());
	is( sql(q{SELECT sql FROM sqlite_schema WHERE name = 'of_migration'}) =~ tr/`/"/r,
		$ours =~ s/$name/of_migration/r,
		'an index of a migration keeps its name');
};

scenario 'an index has our columns, but cannot serve our statements' => sub {
	for my $case (
		[ claim => '("group_name"', '("group_name" COLLATE NOCASE' ],
		[ lease => 'IS NOT NULL', 'IS NOT NULL AND priority > 3' ],
		[ outcome => 'IS NOT NULL', 'IS NULL' ])
	{
		my ($purpose, $old, $new) = @$case;

		new_queue(qw(--groups --partition-key));
		my $ours = sql("SELECT sql FROM sqlite_schema WHERE name LIKE 'ruststream_${purpose}_jobs%'");
		my ($name) = $ours =~ /INDEX (\w+)/;
		sql("DROP INDEX $name; " . $ours =~ s/\Q$old/$new/r);
		my ($code, undef, $err) = run('subscribe', url(), qw(s jobs --group g --exec true));
		is($code, 4, "with $new, the $purpose index does not count");
		sql($1) if $err =~ /run: (.*)/;
		must('subscribe', url(), qw(s jobs --group g --exec true));
	}
	new_database();
	sql('CREATE TABLE jobs (id INTEGER PRIMARY KEY, g TEXT COLLATE NOCASE, lease DATETIME)');
	must('attach', url(), qw(jobs --id id --group g --locked-until lease --delete-finished --create-index));
	is((run('subscribe', url(), qw(s jobs --group g --exec true)))[0], 0,
		"an index with its column's collation counts");
};

scenario 'the statement for an index is too long for a hint' => sub {
	my $due = 'd' x 200;

	new_database();
	sql("CREATE TABLE jobs (id INTEGER PRIMARY KEY, $due DATETIME, lease DATETIME)");
	must('attach', url(), qw(jobs --id id --locked-until lease --delete-finished --retry-after), $due);
	like((run('subscribe', url(), qw(s jobs --exec true)))[2], qr/^hint: Use --create-index\.$/m, 'the hint omits it');
};

my $PROGRAM = "echo run >>$file-runs";
# Rename the queue while its program runs, and return when the worker waits for the table.
sub rename_during_program
{
	new_queue();
	unlink "$file-go";
	subscribe('--exec', "$PROGRAM; until [ -e $file-go ]; do sleep 0.02; done", @_);
	publish();
	start_worker();
	appears("$file-runs");
	sql('ALTER TABLE jobs RENAME TO away');
	mkdir "$file-go" or die "mkdir: $!";
	eventually { view('state') eq 'broken' };
	rmdir "$file-go";
	return;
}

scenario 'a migration outlasts the lease of a program' => sub {
	rename_during_program(qw(--lease 1s));
	wait_for(q{SELECT julianday(locked_until, '+2 seconds') < julianday() FROM away}, 1);
	sql('ALTER TABLE away RENAME TO jobs');
	all_end();
	is(outcomes() . ' ' . ClientTest::contents("$file-runs"), "completed run\n", 'its task completes, after one run');
};

scenario 'a queue is renamed for good during a program' => sub {
	rename_during_program(qw(--lease 1h));
	must('unsubscribe', url(), 's');
	must('create-queue', url(), 'other');
	must('subscribe', url(), qw(s other --handler), $EFFECT);
	must('publish', url(), 'other');
	ok(wait_for('SELECT count(*) FROM effect', 1), 'the worker follows its new subscription');
};

scenario 'only the worker has dqs=on' => sub {
	new_queue();
	must('subscribe', url() . '?dqs=on', qw(s jobs --handler), 'SELECT "text"');
	$worker = start({}, 'work', url() . '?dqs=on');
	both_show('ok');
};

my $trigger = sub {
	return ("CREATE TRIGGER audit AFTER $_[0] ON jobs BEGIN SELECT app_uuid(); END", 'DROP TRIGGER audit',
		qr/app_uuid/);
};

# Each case has a name, the options of subscribe, SQL that breaks it, SQL that repairs it, and the explanation.
for my $case (
	[
		"the handler's table is missing",
		[ '--handler', $EFFECT ],
		'ALTER TABLE effect RENAME TO away',
		'ALTER TABLE away RENAME TO effect',
		qr/no such table.*effect/
	],
	[
		"a column of a batch's handler is missing",
		[
			qw(--batch-size 2 --transactional off --handler),
			q{INSERT INTO effect (attempt) SELECT 1 FROM json_each(:payload)}
		],
		'ALTER TABLE effect RENAME attempt TO away',
		'ALTER TABLE effect RENAME away TO attempt',
		qr/attempt/
	],
	[
		'a column in double quotes is missing',
		[ '--handler', qq{DELETE FROM keyed WHERE "payload" IS NOT NULL; $EFFECT} ],
		'ALTER TABLE keyed RENAME payload TO away',
		'ALTER TABLE keyed RENAME away TO payload',
		qr/no such column.*payload/
	],
	[ 'no task of a program can end', [ '--exec', $PROGRAM ], $trigger->('UPDATE OF outcome') ],
	[ 'no task of a program can be delayed', [ '--exec', $PROGRAM ], $trigger->('UPDATE OF retry_after') ],
	[
		"the queue's table is missing",
		[ '--exec', $PROGRAM ],
		'ALTER TABLE jobs RENAME TO away',
		'ALTER TABLE away RENAME TO jobs',
		qr/jobs/
	])
{
	my ($name, $options, $break, $repair, $explanation) = @$case;
	my $runs = sub { sql('SELECT count(*) FROM effect') + ClientTest::contents("$file-runs") =~ tr/\n// };

	for my $start (qw(before after))
	{
		scenario "$name, and the worker has started $start" => sub {
			new_queue();
			subscribe(@$options);
			sql(q{INSERT INTO keyed (id) VALUES (1)});
			if ($start eq 'before')
			{
				start_worker();
				wait_for('SELECT count(*) FROM ruststream_worker', 1);
			}
			sql("BEGIN IMMEDIATE; INSERT INTO jobs (payload) VALUES (1), (2); $break; COMMIT");
			start_worker() if $start eq 'after';
			both_show(broken => $explanation);
			ok(!-e "$file-runs", 'no program has started');
			sql($repair);
			all_end();
			is(outcomes() . ' ' . $runs->(), 'completed 2',
				'after the repair, each task completes in its only attempt');
			is(sql('SELECT count(*) FROM keyed'), 1, 'other rows remain');
			wait_for(q{SELECT state FROM ruststream_status}, 'ok');
		};
	}
}

for my $form ([], [qw(--form advisory_lock --lock-key key-{id})])
{
	scenario "tables are renamed beside busy workers (@$form)" => sub {
		new_queue(@$form);
		# Each task adds its successor, so the workers stay busy.  The first statement names both tables, because the
		# error of a later one costs an attempt.
		subscribe(qw(--workers 2 --handler),
			"INSERT INTO jobs (payload) SELECT 1 FROM keyed WHERE (SELECT count(*) FROM effect) >= 0; $EFFECT");
		sql('INSERT INTO keyed (id) VALUES (1); INSERT INTO jobs (payload) VALUES (1), (2), (3)');
		start_worker();
		for my $table (qw(effect jobs))
		{
			my $before = sql('SELECT count(*) FROM effect');
			wait_for("SELECT count(*) > $before FROM effect", 1);
			sql("ALTER TABLE $table RENAME TO away");
			# A worker that holds a task reports the error of its settlement, so the view and the command may differ.
			eventually { view(q{state || ': ' || explanation}) =~ /\Abroken: .*$table/ };
			sql("ALTER TABLE away RENAME TO $table");
		}
		sql('DELETE FROM keyed');
		all_end();
		stop_worker();
		is(outcomes(), 'completed', 'no task is dead');
		is( sql('SELECT count(*) = count(DISTINCT id), count(*) - (SELECT count(*) FROM jobs), max(attempt) FROM effect'
			),
			'1|0|1',
			'each has one effect, from its first attempt');
	};

	scenario "the schema changes whenever a claim waits for the write lock (@$form)" => sub {
		new_queue(@$form);
		subscribe(qw(--workers 8 --handler), "CREATE TABLE scratch (x); $EFFECT; DROP TABLE scratch");
		sql('INSERT INTO jobs (payload) VALUES ' . join ', ', ('(1)') x 300);
		my ($code, undef, $errors) = run('work', url(), '--drain');
		is("$code $errors", "0 ruststream: delivered 300, of which 0 failed\n", 'a drain meets no error');
		is(outcomes() . ' ' . sql('SELECT count(*) FROM effect'), 'completed 300', 'each task completes');
	};

	for my $case ([ 'changes the handler', q{handler = 'INSERT INTO effect (id) VALUES (42)'}, '42' ],
		[ 'pauses the subscription', 'paused = 1', '' ])
	{
		my ($name, $change, $effect) = @$case;

		scenario "a claim waits for a migration that $name (@$form)" => sub {
			new_queue(@$form);
			subscribe('--handler', $EFFECT);
			publish();
			my $migration = Session->new(qw(sqlite3 -batch -bail), $file);
			$migration->do("BEGIN IMMEDIATE; ALTER TABLE effect ADD note; UPDATE ruststream_subscription SET $change");
			my $drain = start({}, 'work', url(), qw(--drain --trace));
			eventually { ClientTest::contents("$drain->{files}.out") =~ /begin/i };
			$migration->do('COMMIT');
			$migration->close;
			is((finish($drain))[0], 0, 'the drain succeeds');
			is(sql('SELECT id FROM effect'), $effect, 'the old handler does not run');
		};
	}
}

scenario 'a lock key is only a column of integers' => sub {
	new_queue(qw(--form advisory_lock --lock-key {id}));
	subscribe('--handler', $EFFECT);
	publish();
	must('work', url(), '--drain');
	is(outcomes(), 'completed', 'the task is delivered');
};

scenario 'a string in double quotes' => sub {
	my $old = url() . '?dqs=on';

	new_queue();
	subscribe('--handler', "SELECT 1; $EFFECT");
	sql(q{CREATE TRIGGER old AFTER INSERT ON effect BEGIN INSERT INTO keyed (payload) VALUES ("word"); END});
	publish();
	run('work', url(), '--drain');
	like(
		sql('SELECT message, hint FROM ruststream_failure'),
		qr/no such column.*word.*\|.*dqs=on/,
		'it fails in a trigger, with a hint');
	publish();
	must('work', $old, '--drain');
	is(sql('SELECT payload FROM keyed'), 'word', 'dqs=on restores it');

	my @subscribe = (qw(s jobs --handler), 'SELECT "word"');
	like((run('subscribe', url(), @subscribe))[2], qr/no such column.*hint: .*dqs=on/s, 'subscribe gives the hint too');
	is((run('subscribe', $old, @subscribe))[0], 0, '.. and accepts the string with dqs=on');
	is((run('status', url() . '?dqs=maybe'))[0], 2, 'another value is wrong usage');
};

scenario 'an idle worker' => sub {
	my %queue = (
		lease => [],
		advisory_lock => [qw(--form advisory_lock --lock-key key-{id})],
		keys => ['--partition-key'],
		coalescing => ['--partition-key'],
		fifo => [qw(--groups --fifo)],
		batches => []);
	my %options = (
		coalescing => [qw(--coalescing --create-index)],
		fifo => [qw(--on-error retry)],
		batches => [qw(--batch-size 5 --transactional off)]);
	my $later = q{strftime('%Y-%m-%dT%H:%M:%S+00:00', 'now', '+1 hour')};

	new_database();
	for my $name (keys %queue)
	{
		my $table = "jobs_$name";
		my ($key) = map { /partition/ ? 'partition_key' : /fifo/ ? 'group_name' : () } @{ $queue{$name} };

		must('create-queue', url(), $table, @{ $queue{$name} });
		must('subscribe', url(), $name, $table, '--handler', 'SELECT 1', @{ $options{$name} // [] });
		# The tasks are too young for pruning, not due, or behind another worker's lease.
		sql(    "INSERT INTO $table (payload, outcome, processed_at) VALUES (1, 'completed', datetime('now'));"
			  . "INSERT INTO $table (payload, retry_after) VALUES (1, $later)")
		  if $name ne 'fifo';
		sql("INSERT INTO $table (payload, $key, locked_until) VALUES (1, '$name', $later), (1, '$name', NULL)") if $key;
	}
	must('subscribe', url(), qw(schedule --schedule @yearly --handler), 'SELECT 1');

	my @names = (sort(keys %queue), 'schedule');
	open(my $lines, '-|', program('idle_call'), url(), @names) or die "idle_call: $!";
	is(scalar readline $lines, "$_: 0 0\n", "takes the write lock only for its heartbeat: $_") for @names;
	ok(close $lines, 'and delivers nothing');
};

subtest 'a failure names its statement' => sub {
	my $json = q{SELECT :payload ->> 'to'};
	my $endless = 'WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n FROM r) SELECT count(*) FROM r';
	my $trigger = q{CREATE TRIGGER refuse BEFORE INSERT ON keyed BEGIN SELECT RAISE(%s, 'refused'); END};
	my $refused = 'INSERT INTO keyed DEFAULT VALUES';
	my $details = 'SELECT DISTINCT detail FROM ruststream_failure';

	# Each case has a name, a handler, its error, and the number and the text of the failed statement.
	for my $case (
		[ 'an execution', "$EFFECT; $json; SELECT 3", 'malformed JSON', 2, $json ],
		[ 'a preparation', "$EFFECT; SELECT 2; DELETE FROM gone; SELECT 4", 'no such table', 3, 'DELETE FROM gone' ],
		[ 'the only statement', $json, 'malformed JSON', 1, $json ],
		[ 'comments', "; SELECT ';';; -- a; b\n SELECT /* c */\n\t:payload ->> 'to';", 'malformed JSON', 2, $json ],
		[ 'a line break', "SELECT 'a\nb', json(:payload)", 'malformed JSON', 1, q{SELECT 'a b', json(:payload)} ],
		[ 'a long text', "$json, 'x" . 'é' x 200 . "'", 'malformed JSON', 1, "$json, 'x" . 'é' x 98 . '...' ],
		map({ [ "RAISE($_)", "$EFFECT; $refused", 'refused', 2, $refused, raise => $_ ] } qw(ABORT FAIL ROLLBACK)),
		[ 'a timeout', "SELECT 1; $endless", 'its timeout', 2, $endless, with => [qw(--timeout 1s)] ],
		[ 'no transaction', "$EFFECT; $json", 'malformed JSON', 2, $json, with => [qw(--transactional off)] ],
		[
			'a batch', "SELECT 1; $refused", 'refused', 2, $refused,
			raise => 'ABORT',
			with => [qw(--transactional off --batch-size 2)]
		])
	{
		my ($name, $handler, $error, $number, $text, %options) = @$case;
		my $detail = "statement $number of the handler: $text";

		new_queue();
		sql(sprintf $trigger, $options{raise}) if $options{raise};
		subscribe('--handler', $handler, @{ $options{with} // [] });
		sql(q{INSERT INTO jobs (payload) VALUES ('private'), ('private')});
		like((run('work', url(), '--drain'))[2], qr/failed.*$error.* \(in \Q$detail\E\)$/m, "$name: in the log");
		is(sql($details), $detail, '.. in ruststream_failure');
		is( sql(q{SELECT DISTINCT headers ->> 'ruststream-detail' FROM jobs}),
			"statement $number of the handler",
			'.. and the dead task has only its number');
	}

	local $ENV{RUSTSTREAM_SHARES_LONGER} = 1;
	new_queue();
	subscribe('--handler', "$EFFECT; $json; SELECT ruststream_dead_letter() WHERE :id = 61");
	sql(q{INSERT INTO jobs (payload) SELECT iif(value = 60, 'private', '{}') FROM generate_series(1, 100)});
	run('work', url(), '--drain');
	is( sql(q{SELECT group_concat(id || ' ' || quote(substr(detail, 1, 11))) FROM ruststream_failure}),
		q{60 'statement 2',61 NULL},
		'with shared commits, only the task whose statement has failed names one');

	new_database();
	must('subscribe', url(), qw(timer --schedule), '1 second', '--handler', "SELECT 1; SELECT json('x')");
	start_worker();
	ok(wait_for($details, q{statement 2 of the handler: SELECT json('x')}), 'a schedule names it too');
	stop_worker();
};

done_testing();
