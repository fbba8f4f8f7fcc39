# On SQLite, we write times in SQLite's own form, read each form by its value, and give RFC 3339 to other programs.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use IO::Socket::INET;
use JSON::PP;
use Test::More;

my $OWN = qr/\A\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d{6})?\z/;
my $RFC = qr/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|\+00:00)/;
my $file = url() =~ s/^sqlite://r;
my $HOLD = qq{echo \$RUSTSTREAM_ID >>$file-runs; while [ ! -e $file-go ] && kill -0 \$PPID; do sleep 0.05; done};
# Other forms of an instant, as SQL for its whole seconds and six decimals.  Django writes the first.
my %FORM = (
	'with a space' => q{datetime(%s) || '.%s'},
	'with a Z' => q{replace(datetime(%s), ' ', 'T') || '.%sZ'},
	'west of UTC' => q{replace(datetime(%s, '-8 hours'), ' ', 'T') || '.%s-08:00'});

# A time in the local zone would show.
$ENV{TZ} = 'XST-5:45';

sub new_queue
{
	new_database();
	unlink "$file-runs";
	must('create-queue', url(), 'jobs', @_);
	return;
}
sub json { return decode_json(must(shift, url(), @_, '--json')); }
sub runs { return join ' ', split /\n/, ClientTest::contents("$file-runs"); }
sub go { open(my $out, '>', "$file-go") or die "$file-go: $!"; return; }

# Write the token of task 1 in another form, and return the new text.
sub rewrite
{
	my ($form) = @_;
	my $decimals = q{substr(strftime('%f', locked_until), 4) || '000};
	my $text = sprintf $FORM{$form}, 'substr(locked_until, 1, 19)', "' || $decimals";

	return sql("UPDATE jobs SET locked_until = $text WHERE id = 1 RETURNING locked_until");
}

sub has_own_form
{
	my ($table, $column, $where) = @_;
	my @times = split /\n/, sql("SELECT $column FROM $table WHERE $column IS NOT NULL AND " . ($where // 1));

	ok(@times && !grep({ !/$OWN/ } @times), "$table.$column has SQLite's form" . ($where ? " where $where" : ''))
	  or diag "@times";
	return;
}

# sqlite_versions.t compares real libraries.
subtest 'no expression in the schema rounds a time' => sub {
	new_queue();
	my $index = sub { sql("SELECT sql FROM sqlite_schema WHERE name LIKE '$_[0]%'") =~ /(CASE .* END)/ ? $1 : die };
	my $due = $index->('ruststream_claim_jobs');
	my %read = (
		'2030-01-31 12:00:00.999700' => '12:00:00.999',
		'2030-01-31  12:00:00.0019Z' => '12:00:00.001',
		'2030-01-31T12:00:00.5+01:00' => '11:00:00.500',
		'2030-01-31 12:00:00.57 -01:00' => '13:00:00.570',
		'2030-01-31 12:00' => '12:00:00.000');

	is(sql("SELECT strftime('%H:%M:%f', $due) FROM (SELECT '$_' AS retry_after)"), $read{$_}, "$_ counts as $read{$_}")
	  for sort keys %read;
	is($index->('ruststream_schedule_due'), $due =~ s/retry_after/due/gr, 'schedules have the same expression');
	ok(!refuses(q{INSERT INTO jobs (retry_after) VALUES ('9999-12-31 23:59:59.999999')}), 'the last time is valid');
};

subtest 'the times of tasks' => sub {
	new_queue();
	must('subscribe', url(), qw(s jobs --retry-delay 1h --handler),
			q{SELECT CASE :payload WHEN 'failed' THEN json('[') WHEN 'delayed' THEN ruststream_retry_after(3600)}
		  . q{ WHEN 'snoozed' THEN ruststream_snooze(3600) WHEN 'discarded' THEN ruststream_discard()}
		  . q{ WHEN 'dead' THEN ruststream_dead_letter() WHEN 'redriven' THEN ruststream_dead_letter() END});
	must('publish', url(), 'jobs', $_) for qw(redriven cancelled failed delayed snoozed discarded dead completed);
	must('publish', url(), qw(jobs later --delay 1h));
	must('publish', url(), qw(jobs fixed --run-at 2999-01-31T12:00:00+01:00));
	must('publish', url(), qw(jobs fraction --run-at 2999-01-31T12:00:00.25Z));
	must('cancel', url(), qw(jobs 2));
	must('work', url(), '--drain');
	must('redrive', url(), qw(jobs 1));

	has_own_form(qw(jobs retry_after), "payload = '$_'") for qw(redriven failed delayed snoozed later);
	has_own_form(qw(jobs processed_at), "payload = '$_'") for qw(cancelled discarded dead completed);
	has_own_form(qw(ruststream_failure at));
	is( sql('SELECT retry_after FROM jobs WHERE id >= 10 ORDER BY id'),
		"2999-01-31 11:00:00\n2999-01-31 12:00:00.250000",
		'a time is in UTC, and has six decimals or none');
	is( sql(q{SELECT count(*) FROM jobs WHERE processed_at BETWEEN datetime('now', '-1 hour') AND datetime('now', '+1 second')}
		),
		4,
		'plain SQL finds the ended tasks');

	my $status = json('status')->[0];
	like($status->{$_}, qr/\A$RFC\z/, "status --json has RFC 3339 in $_") for qw(oldest last_error_at);
	like(json(qw(why jobs 3))->{explanation}, qr/until $RFC.* failed at $RFC/, 'so has why --json');
	sql(json(qw(why jobs 10))->{remedy});
	has_own_form(qw(jobs retry_after), 'id = 10');
};

subtest 'a delayed task runs, or its INSERT fails' => sub {
	my $insert = sub { scalar qx{sqlite3 '$file' "INSERT INTO jobs (retry_after) VALUES ($_[0])" 2>&1} };

	new_queue();
	is( sql(q{SELECT group_concat(name) FROM pragma_table_info('jobs') WHERE type = 'DATETIME'}),
		'retry_after,locked_until,processed_at,published_at',
		'an ORM can see which columns are times');
	like($insert->($_), qr/CHECK constraint failed: ruststream_retry_after/, "$_ is refused")
	  for 1700000000000, 2460000.5, map { "'$_'" } '2020-01-31 12:00:00 UTC', '2020-13-01', '12:00', 'now', '';
	is($insert->("'$_'"), '', "$_ is accepted") for '2020-01-31', '2020-01-31T12:00:00.123Z';
	must('publish', url(), qw(jobs last --run-at 9999-12-31T23:59:59.999Z));
	must('subscribe', url(), qw(s jobs --handler), 'SELECT 1');
	must('work', url(), '--drain');
	is(sql('SELECT count(*), count(outcome) FROM jobs'), '3|2', 'the accepted tasks run if they are due');
};

subtest 'a queue whose times have a precision' => sub {
	new_database();
	sql(must('create-queue', url(), qw(jobs --print)) =~ s/\bDATETIME\b(?!\()/DATETIME(6)/gr);
	must('publish', url(), qw(jobs 1));
	my $schema = sql('SELECT sql FROM sqlite_schema');
	must('create-queue', url(), 'jobs');
	is(sql('SELECT sql FROM sqlite_schema'), $schema, 'a repeated create-queue changes nothing');
	must('subscribe', url(), qw(s jobs --handler), 'SELECT 1');
	must('work', url(), '--drain');
	is(sql('SELECT outcome FROM jobs'), 'completed', 'the task runs');
};

subtest 'the times of schedules' => sub {
	my $listener = IO::Socket::INET->new(Listen => 5, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
	my %handler = (
		sql => [ '--handler', 'INSERT INTO keyed (payload) VALUES (:payload)' ],
		program => [ '--exec', "cat >$file-runs" ],
		url => [ '--url', 'http://127.0.0.1:' . $listener->sockport ]);

	new_queue();
	must('subscribe', url(), $_, qw(--schedule @yearly), @{ $handler{$_} }) for keys %handler;
	has_own_form('ruststream_schedule', $_) for qw(run_at due);
	sql(q{UPDATE ruststream_schedule SET run_at = '2020-01-01 00:00:00', due = '2020-01-01 00:00:00'});
	my $worker = start({ RUSTSTREAM_HTTP_SECRET => 'whsec_' . 'a' x 32, no_proxy => '*' }, 'work', url());
	my $socket = $listener->accept // die "no request has arrived\n";
	my %header = do { local $/ = "\r\n\r\n"; readline $socket }
	  =~ /^([\w-]+): (.*)\r$/mg;
	read($socket, my $body, $header{'Content-Length'});
	wait_for(q{SELECT count(*) FROM ruststream_worker WHERE subscription = 'url'}, 1);
	has_own_form('ruststream_worker', $_, q{subscription = 'url'}) for qw(started_at seen_at);
	print $socket "HTTP/1.1 204 Done\r\nConnection: close\r\n\r\n";
	close $socket;
	wait_for(q{SELECT count(*) FROM ruststream_schedule WHERE julianday(run_at) > julianday('now')}, 3);
	kill 'TERM', $worker->{pid};
	finish($worker);

	my $year = 1900 + (gmtime)[5];
	is(sql('SELECT payload FROM keyed'), "$year-01-01 00:00:00", "SQL gets the time of a run in SQLite's form");
	like(runs(), qr/\A(?=$year-01-01T00)$RFC\z/, 'a program gets RFC 3339');
	like($body, qr/\A"?(?=$year-01-01T00)$RFC"?\z/, 'so does a URL');
	like($header{'Idempotency-Key'} =~ s/%(..)/chr hex $1/ger, qr/\Aurl\@$RFC\z/, '.. also in its Idempotency-Key');
	must('pause', url(), 'sql');
	has_own_form('ruststream_schedule', $_) for qw(run_at due paused_at);
};

for my $form (sort keys %FORM)
{
	subtest "a token $form" => sub {
		for my $order ([ '--partition-key', 'partition_key' ], [ '--groups --fifo', 'group_name' ])
		{
			new_queue(split ' ', $order->[0]);
			must(
				'subscribe', url(),
				qw(s jobs --lease 1h --on-error retry_after --exec),
				"[ \$RUSTSTREAM_ID = 1 ] || exit 0; $HOLD");
			sql("INSERT INTO jobs ($order->[1], payload) VALUES ('s', 1), ('s', 2)");
			my $worker = start({}, 'work', url(), '--drain');
			eventually { runs() eq '1' };
			like(
				sql('SELECT locked_until FROM jobs WHERE id = 1'),
				qr/\A[\d-]+T[\d:]+(?:\.\d{3})?\+00:00\z/,
				"the token has the crate's text");
			my @causes = map { json(qw(why jobs), $_)->{cause} } 1, 2;

			# The second task now comes first, so only the lease holds it back.
			rewrite($form);
			sql('UPDATE jobs SET priority = -1 WHERE id = 2');
			is(json('status')->[0]{running}, 1, 'status counts the task as running');
			is_deeply([ map { json(qw(why jobs), $_)->{cause} } 1, 2 ], \@causes, 'why gives the same causes');
			my $other = start({}, 'work', url(), '--drain');
			eventually { has_ended($other) || runs() ne '1' };
			is(runs() . ' ' . sql('SELECT count(outcome) FROM jobs'), '1 0', "the lease holds its $order->[1]");
			go();
			finish($_) for $worker, $other;
			is(runs() . ' ' . sql('SELECT outcome FROM jobs WHERE id = 1'),
				'1 completed', 'the task completes in one run');
		}
	};
}

subtest 'a rewritten token is extended' => sub {
	new_queue();
	must('subscribe', url(), qw(s jobs --lease 3s --exec), $HOLD);
	must('publish', url(), qw(jobs 1));
	my $worker = start({}, 'work', url(), '--drain');
	eventually { runs() eq '1' };
	my $token = rewrite('with a space');
	wait_for("SELECT julianday(locked_until) > julianday('$token') FROM jobs", 1);
	go();
	finish($worker);
	is(runs() . ' ' . sql('SELECT outcome FROM jobs'), '1 completed', 'the task completes in one run');
};

subtest 'each form is read by its value' => sub {
	my @forms = (
		(map { sprintf $_, '%s', '250000' } values %FORM),
		q{replace(datetime(%s, '+8 hours'), ' ', 'T') || '+08:00'},
		q{replace(datetime(%s), ' ', 'T') || '+00:00'});

	new_queue(qw(--retention 1h));
	must('subscribe', url(), qw(s jobs --handler), 'SELECT 1');
	for my $form (@forms)
	{
		my ($old, $past, $future) = map { sprintf $form, "datetime('now', '$_ minutes')" } -70, -10, 10;

		# Pruning may be late by the offset of a time east of UTC, which we never write.
		$old = q{datetime('now', '-70 minutes')} if $form =~ /\+08/;
		sql(    "INSERT INTO jobs (payload, retry_after) VALUES ('due', $past), ('waits', $future);"
			  . "INSERT INTO jobs (payload, locked_until) VALUES ('expired', $past), ('leased', $future);"
			  . "INSERT INTO jobs (payload, outcome, processed_at) VALUES ('old', 'completed', $old), ('young', 'completed', $past)"
		);
	}
	my $worker = start({}, 'work', url());
	wait_for(q{SELECT count(*) FROM jobs WHERE payload = 'old' OR payload IN ('due', 'expired') AND outcome IS NULL},
		0);
	kill 'TERM', $worker->{pid};
	finish($worker);
	is( sql('SELECT payload, count(*), count(outcome) FROM jobs GROUP BY 1'),
		"due|5|5\nexpired|5|5\nleased|5|0\nwaits|5|0\nyoung|5|5",
		'claims and pruning take the right rows');
};

subtest 'the types of times' => sub {
	my %accepts = (
		(map { $_ => 1 } 'TEXT', 'varchar(40)', 'DATETIME', 'datetime(6)', 'timestamp', 'ANY', ''),
		(map { $_ => 0 } qw(INTEGER BIGINT REAL NUMERIC DATE TIME BOOLEAN BLOB)));
	my $n;

	new_database();
	for my $type (sort keys %accepts)
	{
		for my $role (qw(retry_after locked_until processed_at))
		{
			my $table = 't' . ++$n;
			sql(    "CREATE TABLE $table (id INTEGER PRIMARY KEY, "
				  . join(', ', map { "$_ " . ($_ eq $role ? $type : 'TEXT') } qw(retry_after locked_until processed_at))
				  . ')');
			my ($code, undef, $err) = run('attach', url(), $table,
				qw(--id id --retry-after retry_after --locked-until locked_until --processed-at processed_at));
			like(
				"$code $err",
				$accepts{$type} ? qr/\A0 / : qr/\A4 .*$role.*hint: /s,
				'attach ' . ($accepts{$type} ? 'accepts' : 'refuses') . " \"$type\" for $role");
		}
	}
};

subtest 'an idle worker meets the due times of all priorities' => sub {
	new_database();
	sql('CREATE TABLE ranked (id INTEGER PRIMARY KEY, priority INTEGER, attempt INTEGER, due TEXT, lease TEXT)');
	must(
		'attach', url(),
		qw(ranked --id id --priority priority --attempt attempt --retry-after due),
		qw(--locked-until lease --delete-finished --create-index));
	must('subscribe', url(), qw(s ranked --poll-interval 1h --handler), 'INSERT INTO effect (id) VALUES (:id)');
	sql(    q{INSERT INTO ranked (priority, due) VALUES (0, datetime('now', '+1 day')),}
		  . q{ (1, datetime('now', '+2 seconds')), (NULL, datetime('now', '+3 seconds'))});
	my $worker = start({ RUSTSTREAM_SKIPS_HEARTBEATS => 1 }, 'work', url());

	ok(eventually { sql('SELECT count(*) FROM effect') == 2 }, 'a later task of a more urgent priority hides none');
	kill 'TERM', $worker->{pid};
	finish($worker);
};

subtest 'a local default of the due time' => sub {
	my $attach = sub {
		local $ENV{TZ} = shift;
		join ' ',
		  run('attach', url(),
			qw(local --id id --retry-after due --locked-until lease --delete-finished --create-index));
	};
	my $create = sub {
		new_database();
		sql("CREATE TABLE local (id INTEGER PRIMARY KEY, lease TEXT, due DATETIME NOT NULL DEFAULT $_[0])");
	};
	my $refusal = qr/^4 .*"due" has the local time.*Rebuild .* DEFAULT (.*), convert/s;

	$create->("(datetime('now', 'localtime'))");
	my ($utc) = $attach->('XST-9') =~ $refusal;
	ok($utc, 'attach refuses it outside UTC');
	like($attach->("GMT0BST,$_"), $refusal, '.. also if the zone is UTC for half of the year')
	  for 'M3.5.0,M10.5.0', 'M10.1.0,M4.1.0';
	like($attach->('UTC0'), qr/^0 .*warning: .*local time/s, 'in UTC, it only warns');
	like($attach->('XST-9'), qr/^0 .*warning: .*local time/s, '.. as it does for a stored queue');
	for ($utc, "(datetime('now', 'localtime', 'utc'))")
	{
		$create->($_);
		like($attach->('XST-9'), qr/^0 (?!.*local time)/s, "it accepts the default $_");
	}
};

done_testing();
