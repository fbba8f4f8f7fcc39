# The command line: messages, exit codes, JSON output, programs as handlers, and stopping.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp qw(tempfile);
use IO::Socket::INET;
use Test::More;

my ($code, $out, $err);
my $url = url();

# --------------------------------------------------------------- help and usage

($code, $out, $err) = run('help');
ok($code == 0 && $out =~ /Exit status/ && $err eq '', 'help');
for my $command (qw(install create-queue attach detach subscribe unsubscribe pause resume work publish status explain))
{
	($code, $out) = run('help', $command);
	ok($code == 0 && $out =~ /^Usage: ruststream $command URL/ && $out =~ /^Example:\n  ruststream $command [a-z@]/m,
		"help $command");
	is((run($command, '--help'))[1], $out, '.. also as an option');
}
{
	my $options = documented('command-line.md', qr/^## Options\n(.*?)^## /ms);

	for my $command (grep { $_ ne 'help' } must('help') =~ s/^URL is.*//msr =~ /^  (\S+)/mg)
	{
		# A command has its own table, a row in the table of the other commands, or no options.
		my ($table) = $options =~ /^### `$command`\n(.*?)^#/ms;
		my @cells = $table ? $table =~ /^\|([^|]*)/mg : $options =~ /^\| `$command` \|([^|]*)/m;

		is_deeply(
			[ sort '--json', map { /`(--[\w-]+)/g } @cells ],
			[ sort(must($command, '--help') =~ s/^Example:.*//msr =~ /^  (--\S+)/mg) ],
			"the reference has exactly the options of $command");
	}
}
($code, $out) = run('--version');
like($out, qr/^ruststream \d+\.\d+ \(.*\bsqlite\b/, '--version');

for my $case (
	[ [], 'no command is given' ],
	[ ['walk'], 'there is no command "walk"' ],
	[ ['status'], 'status needs a database\'s URL' ],
	[ [ 'publish', $url ], 'publish needs TABLE' ],
	[ [ 'pause', $url, 'a', 'b' ], 'unexpected argument "b"' ],
	[ [ 'status', $url, '--colour' ], 'unknown option --colour' ],
	[ [ 'subscribe', $url, 'a', 'b', '--lease' ], '--lease needs an argument' ],
	[ [ 'status', 'oracle://x' ], 'its scheme is unknown' ],
	[ [ 'status', '-' ], 'RUSTSTREAM_URL is not set' ],
	[ [ 'status', 'mysql://u:s3cret@h/d', '-xh' ], 'unknown option -x' ],
	[ [ 'status', 'mysql://u:s3cret@h/d', "-\xC3\xA9" ], "unknown option -\xC3\xA9" ],
	[ [ 'status', '--url=mysql://u:s3cret@h/d' ], 'unknown option --url=mysql://u:' ],
	[ [ 'mysql://u:s3cret@h/d', 'status' ], 'there is no command "mysql://u:' ],
	[ [ 'mysql://u:' . 's3cret' x 200 . '@h/d', 'status' ], 'there is no command' ],
	[ [ 'status', '@/dev/null' ], 'cannot read a URL from "/dev/null": it is empty' ],
	[ [ 'status', '@/nonexistent' ], 'cannot read a URL from "/nonexistent"' ])
{
	delete $ENV{RUSTSTREAM_URL};
	($code, $out, $err) = run(@{ $case->[0] });
	ok($code == 2 && index($err, $case->[1]) >= 0 && $out eq '', "usage: $case->[1]") or diag("$code: $err");
	unlike($err, qr/s3cret/, '.. and no password in it');
}
for
  my $case ([ [ 'status', '--json' ], 2 ], [ [ 'status', $url, '--json', '--colour' ], 2 ], [ [ 'walk', '--json' ], 2 ])
{
	($code, $out, $err) = run(@{ $case->[0] });
	ok($code == $case->[1] && $err =~ /^\{"error":".*","hint":"Try: .*","state":null,"exit_code":$case->[1]\}\n$/,
		"in JSON: @{ $case->[0] }")
	  or diag("$code: $err");
}

# ------------------------------------------------------------------- exit codes

($code, $out, $err) = run('status', 'sqlite:/nonexistent/x.db');
ok($code == 5 && $err =~ m{sqlite:/nonexistent/x\.db}, 'no database: 5');
unlike(join('', run('status', 'mysql://root:s3cret@h/d')), qr/s3cret/, 'no password in a message');
sql('SELECT 1');
($code, $out, $err) = run('status', 'sqlite:/dev/null');
is($code, 5, 'not installed: 5');
like($err, qr/hint: Run: ruststream install/, 'with a hint');

new_database();
is((run('install', $url))[0], 0, 'install is idempotent');
($code, $out, $err) = run('attach', $url, 'leased');
ok($code == 2 && $err =~ /attach needs --id COLUMN/, 'a description without an id');
for my $case (
	[ [ '--lease', '5 parsecs' ], '--lease takes a time' ],
	[ [ '--lease', '-1s' ], '--lease takes a time' ],
	[ [ '--lease', 'nan' ], '--lease takes a time' ],
	[ [ '--lease', '0' ], '--lease must be at least 1ms' ],
	[ [ '--retry-delay', '0.1ms' ], '--retry-delay must be at least 1ms' ],
	[ [ '--workers', 'many' ], '--workers takes a number' ],
	[ [ '--workers', '65' ], '--workers takes a number from 1 to 64' ])
{
	($code, $out, $err) = run('subscribe', $url, 'a', 'b', @{ $case->[0] });
	ok($code == 2 && index($err, $case->[1]) >= 0, "usage: @{ $case->[0] }");
}
is((run('status', $url))[1], "no subscriptions\n", 'status without subscriptions');
for my $case ([ '>/dev/full', 1 ], [ '>&-', 1 ], [ '>&- <&- 2>&-', 1 ])
{
	for my $command ("status '$url'", "publish '$url' leased x", 'help', '--version')
	{
		is(system(program() . " $command $case->[0] 2>/dev/null") >> 8,
			$case->[1], "output that cannot be written is an error: $command $case->[0]");
	}
}
is(sql("SELECT count(*) FROM leased"), 3, '.. but the rows were published');
sql('DELETE FROM leased');
like(
	`@{[program()]} status '$url' 2>&1 >/dev/full`,
	qr/the output cannot be written: No space left/,
	'.. and the message gives the reason');
{
	# If the program opened other files with these numbers, it would write messages into them.
	my $files = `exec 2>&1 <&-; @{[program()]} status '$url' >&-; echo \$?`;
	is($files, "ruststream: the output cannot be written: Bad file descriptor\n1\n", 'closed files stay closed');
}
{
	local $ENV{RUSTSTREAM_URL} = $url;
	is((run('status', '-'))[0], 0, 'the URL from the environment');
	my ($handle, $file) = tempfile(UNLINK => 1);
	print $handle "$url\nmore\n";
	close $handle;
	is((run('status', "\@$file"))[0], 0, 'the URL from a file');
}
SKIP:
{
	# A server that never responds, so that the test has time to read the arguments.
	my $listener = IO::Socket::INET->new(Listen => 5, LocalAddr => '127.0.0.1') or skip 'no socket', 1;
	my $place = '127.0.0.1:' . $listener->sockport;
	my %shown = (
		"mysql://u:s3cret\@$place/d" => "mysql://u:xxxxxx\@$place/d",
		"postgres://u:s3:cret\@$place/d?password=s3cret&connect_timeout=60" =>
		  "postgres://u:xxxxxxx\@$place/d?password=xxxxxx&connect_timeout=60");
	for my $secret (sort keys %shown)
	{
		my ($engine) = $secret =~ /^(\w+)/;
		next unless `@{[program()]} --version` =~ /\b$engine\b/;
		my $child = start({}, 'status', $secret);
		accept(my $connection, $listener);
		open(my $in, '<', "/proc/$child->{pid}/cmdline") or skip 'no /proc', 1;
		is((split /\0/, readline $in)[2], $shown{$secret}, "the password is hidden in the process list: $engine");
		kill 'KILL', $child->{pid};
		finish($child);
	}
}
is((run('pause', $url, 'nobody'))[0], 3, 'not found: 3');
is((run('work', $url, 'nobody', '--drain'))[0], 3, 'no such subscription to work on: 3');
is( (run('work', $url, 'nobody', '--drain', '--json'))[2],
	qq({"error":"there is no subscription \\"nobody\\"","hint":null,"state":null,"exit_code":3}\n),
	'.. in JSON');
for my $case (
	[ 'work', $url, 'nobody' ],
	[ 'status', $url, 'nobody' ],
	[ 'publish', $url, 'leased', '--delay', 'soon' ],
	[ 'status', $url, '--colour' ])
{
	($code, $out, $err) = run(@$case, '--json');
	ok($code != 0 && $out eq '' && $err =~ /^\{"error":".*","hint":.*,"state":null,"exit_code":$code\}\n\z/,
		"in JSON: $case->[0] $case->[2]")
	  or diag($err);
}
($code, $out, $err) = run('attach', $url, 'effect', '--id', 'number');
ok($code == 4 && $err =~ /SQLite has no row lock form/ && $err =~ /hint: Name a column for the lease/, 'refused: 4');
($code, $out, $err) = run('attach', $url, 'effect', '--id', 'number', '--lock-key', '{number', '--json');
ok($code == 4 && $err =~ /^\{"error":".*","hint":".*","state":null,"exit_code":4\}$/, 'an error in JSON') or diag($err);
# Processed rows are deleted only if the description says so.
($code, $out, $err) = run('attach', $url, 'keyed', qw(--id id --lock-key key-{id}));
ok( $code == 4 && $err =~ /hint: .*--processed-at COLUMN.*--delete-finished/,
	'a description that does not say what becomes of finished rows');
($code, $out, $err) =
  run('attach', $url, 'keyed', qw(--id id --lock-key key-{id} --processed-at payload --delete-finished));
ok($code == 4 && $err =~ /cannot be combined/, '.. or says both');
is(sql("SELECT count(*) FROM ruststream_queue WHERE name = 'keyed' AND attempt_column = 'attempt'"),
	1, '.. changes nothing');
for my $case (
	[ [ '--handler', 'SELEKT' ], 'syntax error' ],
	[ [ '--handler', '  ' ], 'the handler is empty' ],
	[ [ '--handler', 'SELECT :paylod' ], 'unknown parameter ":paylod"' ],
	[
		[
			'--handler', 'SELECT :id; ; -- and
		SELECT ?'
		],
		'unknown parameter "?"'
	],
	[ [ '--handler', 'SELECT 1', '--exec', 'true' ], 'a handler or a program, not both' ],
	[ [ '--handler', 'SELECT 1', '--on-error', 'ack' ], 'on_error cannot be "ack"' ],
	[ [ '--handler', 'SELECT 1', '--on-error', 'dead_letter' ], 'no outcome column or dead-letter group' ],
	[ [ '--handler', 'SELECT 1', '--backoff', 'random' ], 'backoff cannot be' ],
	[ [ '--handler', 'SELECT 1', '--decode', 'xml' ], 'decode cannot be' ],
	[ [ '--handler', 'SELECT 1', '--transactional', 'maybe' ], 'transactional cannot be' ],
	[ [ '--handler', 'SELECT 1', '--batch-size', 2 ], 'a batch subscription cannot be transactional' ],
	[ [qw(--exec true --transactional on)], 'a program or URL cannot be transactional' ],
	[ [qw(--url http://localhost/ --transactional on)], 'a program or URL cannot be transactional' ],
	[ [ '--handler', 'SELECT 1', '--max-attempts', '3' ], 'max_attempts needs an outcome column' ],
	[ [ '--handler', 'SELECT 1', '--dead-letter', 'leased' ], 'has no groups' ],
	[ [ '--handler', 'SELECT 1', '--on-error', 'snooze' ], 'on_error cannot be "snooze"' ])
{
	($code, $out, $err) = run('subscribe', $url, 's', 'leased', @{ $case->[0] });
	ok($code == 4 && index($err, $case->[1]) >= 0, "refused: $case->[1]") or diag("$code: $err");
}
sql('CREATE TABLE plain (id INTEGER PRIMARY KEY, due TEXT, until TEXT)');
($code, $out, $err) =
  run('attach', $url, 'plain', qw(--id id --retry-after due --locked-until until --delete-finished));
ok( $code == 0 && $err =~ /CREATE INDEX ruststream_claim_plain_\w{8} ON "plain" \(CASE .*julianday\("due"\).*, "id"\)/,
	'a missing index is reported');
my ($indexed) = $err =~ /CREATE INDEX .* ON (.*)/;
sql('CREATE INDEX by_text ON plain (due, id); CREATE INDEX by_day ON plain (date(due), id)');
($code, $out, $err) = run('subscribe', $url, 's', 'plain', '--handler', 'SELECT 1');
ok($code == 4 && $err =~ /hint: Use --create-index, or run: CREATE INDEX/, '.. and subscribe requires it');
sql("CREATE INDEX mine ON $indexed");
is((run('subscribe', $url, 's', 'plain', '--handler', 'SELECT 1'))[0],
	0, '.. but accepts an index that the user has created');
is((run('detach', $url, 'plain'))[0], 4, 'detach refuses a queue that has a subscription');
($code, $out, $err) = run('subscribe', $url, 's', 'leased', '--handler', 'SELECT 1');
ok($code == 4 && $err =~ /already exists for queue "plain"/, 'subscribe refuses a name that another queue uses');
run('unsubscribe', $url, 's');
is((run('detach', $url, 'plain'))[0], 0, 'detach works after unsubscribe');

# A table that is attached again with another role needs another index, in addition to the first one.
sql('CREATE TABLE twice (id INTEGER PRIMARY KEY, due TEXT, until TEXT, done TEXT)');
for my $more (
	['--delete-finished'],
	[ '--delete-finished', '--retry-after', 'due' ],
	[ '--processed-at', 'done', '--retry-after', 'due' ],
	[ '--processed-at', 'done' ])
{
	($code, $out, $err) = run('attach', $url, 'twice', qw(--id id --locked-until until --create-index), @$more);
	is($code, 0, "attached and indexed: @$more") or diag($err);
	is((run('subscribe', $url, 's', 'twice', '--handler', 'SELECT 1'))[0], 0, '.. so that it can be subscribed to');
	run('unsubscribe', $url, 's');
}

# ------------------------------------------------------- subscribing in SQL

sql("INSERT INTO ruststream_subscription (name, queue, handler) VALUES ('sql', 'leased', 'INSERT INTO effect (id) VALUES (:id)')"
);
sql("INSERT INTO leased (payload) VALUES ('x')");
is((run('work', $url, '--drain'))[0], 0, 'a subscription that was inserted with SQL works');
is(sql('SELECT count(*) FROM effect'), 1, 'and delivers');
sql("UPDATE ruststream_subscription SET paused = 1; INSERT INTO leased (payload) VALUES ('x')");
like(
	(run('work', $url, '--drain'))[2],
	qr/subscription "sql" is paused/,
	'a worker reports a pause that was set with SQL');
is(sql('SELECT count(*) FROM leased'), 1, '.. and delivers nothing');
is(sql('SELECT state FROM ruststream_status'), 'paused', '.. and the status shows the pause');
{
	my $name = "rechnungen_f\xC3\xBCr_kunden_im_ausland";
	my $queue = 'invoices_for_customers_abroad';

	sql("CREATE TABLE $queue (id INTEGER PRIMARY KEY, until TEXT)");
	must('attach', $url, $queue, qw(--id id --locked-until until --delete-finished --create-index));
	must('subscribe', $url, $name, $queue, '--handler', 'SELECT 1');
	utf8::decode(my $table = must('status', $url));
	my @starts = map { /^(\S+ +)(\S+ +)/ ? length($1) . ' ' . length($2) : () } split /\n/, $table;
	is_deeply(\@starts, [ ('34 31') x 3 ], 'status widens its columns for long names') or diag($table);
	must('unsubscribe', $url, $name);
	must('detach', $url, $queue);
}
run('resume', $url, 'sql');
($code, $out) = run('work', $url, '--drain', '--json');
is($out, qq({"delivered":1,"failed":0}\n), 'the counts in JSON');
ok(refuses("INSERT INTO ruststream_queue (name, id_column) VALUES ('effect', 'number')"),
	'a constraint refuses the row lock form in SQL too');
run('unsubscribe', $url, 'sql');

# ------------------------------------------------------------------- publishing

($code, $out) = run('publish', $url, 'leased', '{"n": 1}', '--delay', '1h', '--json');
ok($code == 0 && $out =~ /^\{"id":"\d+"\}$/, 'publish prints the id');
is(sql("SELECT payload || (retry_after > datetime('now', '+59 minutes')) FROM leased"),
	'{"n": 1}1', 'and the row waits');
is(sql("SELECT retry_after GLOB '????-??-?? ??:??:??*' FROM leased"), 1, "its time has SQLite's form");
is((run('publish', $url, 'leased', 'x', '--group', 'g'))[0], 4, 'no group without a column for it');
sql("CREATE TABLE binary_id (id BLOB NOT NULL PRIMARY KEY DEFAULT x'00ff', payload TEXT, locked_until TEXT)");
run('attach', $url, qw(binary_id --id id --payload payload --locked-until locked_until --delete-finished));
is((run('publish', $url, 'binary_id', 'x'))[1], "\\x00ff\n", 'a binary id is printed as handlers get it');
run('detach', $url, 'binary_id');
sql('DELETE FROM leased');

# -------------------------------------------------------------------- programs

# Each result of a program, with the resulting row and failure.
for my $case (
	[ 'cat >/dev/null; exit 0', '', '' ],
	[ '[ $RUSTSTREAM_ATTEMPT = 2 ] && exit; echo retry again >$RUSTSTREAM_OUTCOME', '', 'again' ],
	[ 'echo retry_after 3600 not now >$RUSTSTREAM_OUTCOME', '2 waits', 'not now' ],
	[ 'echo discard >$RUSTSTREAM_OUTCOME', '', '' ],
	[ 'echo bad >&2; echo worse >&2; exit 3', '2 waits', 'worse: the program ended with status 3' ],
	[
		'printf "\\377\\303" >&2; head -c 60000 /dev/zero | tr "\\0" x >&2; printf "\\nat \\377last\\n" >&2; exit 3',
		'2 waits', 'at ?last: the program ended with status 3'
	],
	[ 'printf "retry_after \\377why\\303" >$RUSTSTREAM_OUTCOME', '2 waits', '?why' ],
	[ 'kill -9 $$', '2 waits', 'the program was ended by signal 9' ],
	[ 'echo first; echo "  last"; echo >&2; exit 3', '2 waits', 'last: the program ended with status 3' ],
	[ 'echo bad >&2; echo noise; exit 3', '2 waits', 'bad: the program ended with status 3' ],
	[ 'exit 14', '2 waits', 'the program ended with status 14' ],
	[
		'[ "$(cat)" = "pay load" ] && [ $RUSTSTREAM_ATTEMPT = 1 ] && [ $RUSTSTREAM_QUEUE = leased ] && [ $RUSTSTREAM_ID = 1 ]',
		'',
		''
	])
{
	my ($command, $left, $failure) = @$case;
	sql("DELETE FROM leased; DELETE FROM ruststream_failure; INSERT INTO leased (payload) VALUES ('pay load')");
	run('subscribe', $url, 'p', 'leased', '--exec', $command, '--retry-delay', '1h');
	($code, $out, $err) = run('work', $url, '--drain');
	is(sql("SELECT attempt || CASE WHEN retry_after IS NULL THEN '' ELSE ' waits' END FROM leased"),
		$left, "program: $command");
	is(sql('SELECT message FROM ruststream_failure'), $failure, '.. and its failure');
}
sql("DELETE FROM leased; INSERT INTO leased (payload) VALUES (printf('%.*c', 3000000, 'x'))");
run('subscribe', $url, 'p', 'leased', '--exec', 'true');
($code) = run('work', $url, '--drain');
ok($code == 0 && sql('SELECT count(*) FROM leased') == 0, 'a program need not read its input');
sql("INSERT INTO leased (payload) VALUES (printf('%.*c', 3000000, 'x'))");
run('subscribe', $url, 'p', 'leased', '--exec', '[ $(wc -c) = 3000000 ]');
run('work', $url, '--drain');
is(sql('SELECT count(*) FROM leased'), 0, 'and one that does gets all of it');
sql("INSERT INTO leased (payload) VALUES ('slow')");
run('subscribe', $url, 'p', 'leased', '--exec', 'sleep 600 & sleep 600', '--timeout', '200ms', '--retry-delay', '1h');
# The program and its child inherit the worker's environment.
my $mark = "TEST_MARK=$$";
finish(start({ split /=/, $mark }, 'work', $url, '--drain'));
like(
	sql('SELECT message FROM ruststream_failure ORDER BY number DESC LIMIT 1'),
	qr/cancelled after its timeout of 200 ms/,
	'a program is cancelled after its timeout');
ok( eventually(
		sub {
			!grep { ClientTest::contents($_) =~ /\b$mark\0/ } glob '/proc/[0-9]*/environ';
		}),
	'.. and it is killed with its children');

# -------------------------------------------------------------------- decoding

sql("DELETE FROM leased; DELETE FROM ruststream_failure; INSERT INTO leased (payload) VALUES ('{\"a\": 1}'), ('{no'), (NULL), (x'ff')"
);
run('subscribe', $url, 'p', 'leased', '--handler', 'INSERT INTO effect (id) VALUES (:id)',
	'--decode', 'json', '--retry-delay', '1h');
sql('DELETE FROM effect');
run('work', $url, '--drain');
is(sql('SELECT group_concat(id) FROM effect'), 1, 'the handler gets only valid payloads');
is(sql('SELECT count(*) FROM leased WHERE retry_after IS NOT NULL'), 3, '.. the other rows stay in the queue');
like(
	sql('SELECT message FROM ruststream_failure'),
	qr/^the payload is not JSON.*\nthe payload is NULL\nthe payload is not UTF-8$/,
	'.. and the reasons are recorded');

my $worker;

# -------------------------------------------------------- one file, two names

new_database();
my $file = $url =~ s/^sqlite://r;
run('subscribe', $url, 'k', 'keyed', '--handler', 'INSERT INTO effect (id) VALUES (:id)');
sql("INSERT INTO keyed (payload) VALUES ('a')");
link($file, "$file.link") or die "link: $!";
($code, $out, $err) = run('work', "$url.link", '--drain');
ok($code == 4 && $err =~ /has more than one name/, 'advisory locks are refused for a file with hard links');
unlink "$file.link";
symlink($file, "$file.link") or die "symlink: $!";
is((run('work', "$url.link", '--drain'))[0], 0, '.. but work through a symbolic link');
unlink "$file.link";

# Ids and programs' messages may contain control characters.  They must not reach the terminal.
sql('CREATE TABLE named (id TEXT NOT NULL PRIMARY KEY, payload TEXT, until TEXT)');
run('attach', $url, 'named', qw(--id id --payload payload --locked-until until --delete-finished --create-index));
run('subscribe', $url, 's', 'named', '--exec', q{printf '\033[2J\302\2331m\177 why' >&2; exit 3},
	'--retry-delay', '1h', '--on-error', 'discard');
sql(q{INSERT INTO named (id) VALUES ('a' || char(10, 27, 7) || 'b')});
$err = (run('work', $url, '--drain'))[2];
like($err, qr/row a\\x0a\\x1b\\x07b failed.*: \\x1b\[2J\\x9b1m\\x7f why/, 'control characters are escaped');
unlike($err . (run('status', $url))[1], qr/[^\n\x20-\x7e]/, '.. by status too');
run('unsubscribe', $url, 's');

# If new tasks have no time, redriven ones get none either.  tasks.t has the other tests of redrive.
sql(    'CREATE TABLE letters (id INTEGER PRIMARY KEY, kind TEXT, retry_after TEXT, until TEXT);'
	  . q{INSERT INTO letters (kind, retry_after) VALUES ('lost', '2001-01-01')});
must('attach', $url,
	qw(letters --id id --group kind --retry-after retry_after --locked-until until --delete-finished --create-index));
must('subscribe', $url, qw(s letters --exec true --dead-letter lost));
must('redrive', $url, 'letters');
is(sql('SELECT kind FROM letters WHERE retry_after IS NULL'), 's', 'a dead letter returns as a new task');
must('subscribe', $url, qw(s letters --exec true));
is((run('redrive', $url, 'letters'))[0], 4, 'redrive refuses a queue without a place for dead tasks');
run('unsubscribe', $url, 's');

# If many priorities have only waiting tasks, the due tasks are still found in order.
sql('CREATE TABLE levels (id INTEGER PRIMARY KEY AUTOINCREMENT, priority INT, later TEXT, until TEXT)');
run('attach', $url, 'levels',
	qw(--id id --priority priority --retry-after later --locked-until until --delete-finished --create-index));
run('subscribe', $url, 's', 'levels', '--handler', 'INSERT INTO effect (id) VALUES (:id)');
sql(q{INSERT INTO levels (priority, later) WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
	SELECT CASE WHEN i <= 1500 THEN i ELSE 700 END, '9999-01-01T00:00:00+00:00' FROM n;
	DELETE FROM effect;
	INSERT INTO levels (id, priority) VALUES (3001, 1500), (3002, 700), (3003, 350), (3004, 120), (3005, 120), (3006, 5), (3007, 1600), (3008, NULL)}
);
run('work', $url, '--drain');
is( sql('SELECT group_concat(id) FROM (SELECT id FROM effect ORDER BY rowid)'),
	'3008,3006,3004,3005,3003,3002,3001,3007',
	'due tasks among thousands of delayed ones run in priority order');
run('unsubscribe', $url, 's');

# A program that does not exist or cannot be executed breaks the subscription.  It counts no attempt.
new_database();
my $program = "$file-program";
sql("INSERT INTO leased (payload) VALUES ('a')");
run('subscribe', $url, 's', 'leased', '--exec', " $program --send >/dev/null", '--retry-delay', '10ms');
($code, $out, $err) = run('work', $url, '--drain');
ok($code == 4 && $err =~ /the program "\Q$program\E" cannot be started: No such file/, 'a missing program is reported')
  or diag("$code: $err");
open(my $script, '>', $program) or die "$program: $!";
print $script
  qq{#!/bin/sh\nexec sqlite3 -cmd ".timeout 10000" $file "INSERT INTO effect (id, attempt) VALUES (\$RUSTSTREAM_ID, \$RUSTSTREAM_ATTEMPT)"\n};
close $script;
chmod 0644, $program;
$worker = start({}, 'work', $url);
ok(said($worker, qr/cannot be started: Permission denied/), '.. and so is one that is not executable');
chmod 0755, $program;
ok(wait_for('SELECT count(*) FROM effect', 1), '.. the worker resumes when the program is fixed');
is(sql('SELECT attempt FROM effect'), 1, '.. without having counted an attempt');
kill 'TERM', $worker->{pid};
finish($worker);
unlink $program;

# The same for a name that PATH does not contain.  Shell commands are not programs.
sql("INSERT INTO leased (payload) VALUES ('a')");
run('subscribe', $url, 's', 'leased', '--exec', 'no-such-program --send');
($code, $out, $err) = run('work', $url, '--drain');
ok($code == 4 && $err =~ /the program "no-such-program" cannot be started: it is not found/,
	'a program that is not in PATH is reported')
  or diag("$code: $err");
is(sql('SELECT ifnull(attempt, 1) FROM leased'), 1, '.. without counting an attempt');
for my $command (':', '! false', "if true; then exit 0; fi", 'true; exit')
{
	run('subscribe', $url, 's', 'leased', '--exec', $command);
	is((run('work', $url, '--drain'))[0], 0, "shell syntax is accepted: $command");
	is(sql('SELECT count(*) FROM leased'), 0, '.. is run');
	sql("INSERT INTO leased (payload) VALUES ('a')");
}

# As process 1 of a container, ruststream must reap the processes that programs leave behind.  The second program waits
# until they have ended.
SKIP:
{
	my @contained = qw(unshare --user --map-root-user --pid --fork --mount-proc);
	skip 'there are no namespaces here', 2 if system("@contained true >/dev/null 2>&1") != 0;
	new_database();
	my $left = "$file-left";
	run('subscribe', $url, 's', 'leased', '--exec', qq{if [ ! -e $left ]; then sh -c 'echo \$\$ >$left' & exit 0; fi
		for n in \$(seq 600); do pid=\$(cat $left); [ -z "\$pid" ] || [ -e /proc/\$pid ] || exit 0; sleep 0.1; done; echo discard >\$RUSTSTREAM_OUTCOME}
	);
	sql("INSERT INTO leased (payload) VALUES ('a'), ('b')");
	is(system('sh', '-c', 'exec "$@" 2>/dev/null', 'sh', @contained, program(), 'work', $url, '--drain', allowed()),
		0, 'works as process 1');
	is(sql('SELECT acked FROM ruststream_counter'), 2, '.. and leaves no zombies');
	unlink $left;
}

# -------------------------------------------------------------------- stopping

my $path = $url =~ s/^sqlite://r;
my $go;
for my $signal (qw(INT HUP TERM))
{
	new_database();
	run('subscribe', $url, 's', 'leased', '--exec',
		qq{sqlite3 -cmd ".timeout 10000" $path "INSERT INTO effect (id) VALUES (\$RUSTSTREAM_ID)"; until [ -e $path-go ]; do sleep 0.05; done}
	);
	sql("INSERT INTO leased (payload) VALUES ('a'), ('b')");
	$worker = start({}, 'work', $url);
	wait_for('SELECT count(*) FROM effect', 1);
	kill $signal, $worker->{pid};
	ok(said($worker, qr/stopping/), "SIG$signal is reported");
	open($go, '>', "$path-go") or die;
	close $go;
	($code, $out, $err) = finish($worker);
	is($code, 0, "SIG$signal causes a clean exit");
	is(sql('SELECT count(*) || count(attempt) FROM leased'),
		'10', 'the running handler finishes, and no other row is claimed')
	  or diag($err);
	is(sql('SELECT count(*) FROM ruststream_worker'), 0, 'the worker is gone from the list');
}

unlink "$path-go";
$worker = start({}, 'work', $url, '--drain', '--progress');
ok(said($worker, qr/0 delivered so far, 0 failed/), 'a drain reports its progress');
open($go, '>', "$path-go") or die;
close $go;
($code, $out, $err) = finish($worker);
ok($code == 0 && $err =~ /delivered 1, of which 0 failed/, '.. and its totals') or diag($err);
sql("INSERT INTO leased (payload) VALUES ('b')");

run('subscribe', $url, 's', 'leased', '--exec', 'sleep 600');
$worker = start({}, 'work', $url, '--grace', '100ms');
wait_for('SELECT count(*) FROM leased WHERE locked_until IS NOT NULL', 1);
kill 'INT', $worker->{pid};
($code, $out, $err) = finish($worker);
like($err, qr/released row \d \(attempt 1\)/, 'after the grace period, the worker releases the row and reports it');
is(sql('SELECT attempt || ifnull(locked_until, 0) FROM leased'),
	'10', '.. the lease is cleared, and the attempt is taken back');
is(sql('SELECT count(*) FROM ruststream_failure'), 0, '.. and no failure is recorded');

# If a program writes "ack" after the SIGTERM of a shutdown, its task is acked.
for my $options ([], [qw(--batch-size 2)])
{
	sql('DELETE FROM leased; DELETE FROM effect; DELETE FROM ruststream_failure');
	run('unsubscribe', $url, 's');
	run('subscribe', $url, 's', 'leased', @$options, '--exec',
		qq{trap 'sqlite3 -cmd ".timeout 10000" $path "INSERT INTO effect (id) VALUES (1)"; echo ack >\$RUSTSTREAM_OUTCOME; exit 0' TERM; : >$path-go; while :; do sleep 0.05; done}
	);
	unlink "$path-go";
	sql("INSERT INTO leased (payload) VALUES ('a')");
	$worker = start({}, 'work', $url, '--grace', '100ms');
	appears("$path-go");
	kill 'TERM', $worker->{pid};
	($code, $out, $err) = finish($worker);
	is( sql('SELECT (SELECT count(*) FROM leased), (SELECT count(*) FROM effect), (SELECT count(*) FROM ruststream_failure)'
		),
		'0|1|0',
		"a program that finishes after the grace period is not run again: @$options") or diag($err);
}

run('subscribe', $url, 's', 'leased', '--exec', '[ ! -e /proc/self/fd/9 ] && echo discard >$RUSTSTREAM_OUTCOME');
sql("INSERT INTO leased (payload) VALUES ('a')");
system('sh', '-c', 'exec "$@" 9</dev/null 2>/dev/null', 'sh', program(), 'work', $url, '--drain', allowed());
is(sql('SELECT discarded FROM ruststream_counter'), 1, 'a program inherits only the standard files');

# Some supervisors start their children with SIGCHLD ignored.  The system then discards the exit codes of programs.
run('subscribe', $url, 's', 'leased', '--exec', 'echo discard >$RUSTSTREAM_OUTCOME');
sql("INSERT INTO leased (payload) VALUES ('a')");
{
	local $SIG{CHLD} = 'IGNORE';
	$worker = start({}, 'work', $url, '--drain');
}
($code, $out, $err) = finish($worker);
is(sql('SELECT discarded FROM ruststream_counter'), 2, 'the exit status is read even if the parent ignored SIGCHLD')
  or diag($err);

# The thread that extends the lease must not wait for the handler, because it also cancels the handler.
sql('DELETE FROM leased; DELETE FROM ruststream_failure');
run('subscribe', $url, 's', 'leased', qw(--lease 1s --timeout 2s --retry-delay 1h --handler),
	'INSERT INTO effect (id) VALUES (:id); WITH RECURSIVE n (x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT count(*) FROM n'
);
sql("INSERT INTO leased (payload) VALUES ('a')");
run('work', "$url?busy_timeout=6000000", '--drain');
like(
	sql('SELECT message FROM ruststream_failure'),
	qr/cancelled after its timeout/,
	'a handler that has the write lock is cancelled, too');

# -------------------------------------- session state that handlers change

new_database();
for my $setting ('busy_timeout = 0', 'query_only = on', 'locking_mode = exclusive', 'foreign_keys(off)')
{
	sql("DELETE FROM ruststream_failure; DELETE FROM leased; INSERT INTO leased (payload) VALUES ('a')");
	like(
		(run('subscribe', $url, qw(s leased --handler), "SELECT 1; PRAGMA $setting"))[2],
		qr/must not change the settings/,
		"subscribe refuses PRAGMA $setting");
	# The check stops at a table that does not exist yet.
	run('subscribe', $url, 's', 'leased', '--handler',
		"CREATE TABLE later (n); DROP TABLE later; INSERT INTO effect (id) VALUES (:id); PRAGMA $setting",
		'--retry-delay', '1h');
	run('work', $url, '--drain');
	like(
		sql('SELECT message FROM ruststream_failure'),
		qr/must not change the settings/,
		"a handler that sets $setting fails");
}
is(sql('SELECT count(*) FROM effect'), 0, '.. without an effect');
sql('DELETE FROM leased');
run('subscribe',
	$url,
	's',
	'leased',
	'--handler',
	'INSERT INTO effect (id) VALUES (:id); PRAGMA query_only; CREATE TEMP TABLE IF NOT EXISTS ruststream_subscription (x)',
	'--poll-interval',
	'50ms');
$worker = start({}, 'work', $url);
sql("INSERT INTO leased (payload) VALUES ('a')");
ok(wait_for('SELECT count(*) FROM effect', 1), 'a handler that hides our tables from its connection works');
sql("INSERT INTO leased (payload) VALUES ('b')");
ok(wait_for('SELECT count(*) FROM effect', 2), '.. also for the next task');
kill 'TERM', $worker->{pid};
{
	my ($status, undef, $log) = finish($worker);
	is($status, 0, '.. and the worker exits cleanly');
	unlike($log, qr/no such column/, '.. and has never read the temporary table');
}

# ------------------------------------------------ changes while a worker runs

new_database();
run('subscribe', $url, 's', 'leased', '--handler', "INSERT INTO effect (id, attempt) VALUES (:id, 1)",
	'--poll-interval', '50ms');
$worker = start({}, 'work', $url);
ok(wait_for("SELECT state FROM ruststream_status", 'ok'), 'status knows of the worker');
sql("INSERT INTO leased (payload) VALUES ('a')");
ok(wait_for('SELECT count(*) FROM effect', 1), 'it delivers');
run('subscribe', $url, 's', 'leased', '--handler', "INSERT INTO effect (id, attempt) VALUES (:id, 2)",
	'--poll-interval', '50ms');
my $rounds = 0;
do
{
	sql("INSERT INTO leased (payload) VALUES ('b')");
	wait_for('SELECT count(*) FROM leased', 0);
} until (sql('SELECT max(attempt) FROM effect') == 2 || $rounds++ > 600);
is(sql('SELECT max(attempt) FROM effect'), 2, 'the worker switches to a new handler');
sql('ALTER TABLE leased RENAME TO away');
ok(wait_for("SELECT state = 'broken' AND explanation LIKE '%leased%' FROM ruststream_status", 1),
	'a broken subscription says so');
like($_, qr/"ready": ?null,\s*"waiting": ?null/, '.. and shows no depth')
  for must('status', url(), '--json'), overview(url());
sql('ALTER TABLE away RENAME TO leased');
sql("INSERT INTO leased (payload) VALUES ('c')");
ok(wait_for('SELECT count(*) FROM leased', 0), 'and recovers when the cause is fixed');

# Replace the database file under a running worker, like a restored backup.
sql(".backup $file.backup");
rename("$file$_", "$file.away$_") for ('', '-wal', '-shm');
rename("$file.backup", $file) or die;
sql("DELETE FROM effect; INSERT INTO leased (payload) VALUES ('d')");
ok(wait_for('SELECT count(*) FROM effect', 1), 'the worker switches to a replaced database file');
rename($file, "$file.away");
ok(said($worker, qr/unable to open database file/), '.. reports a missing file');
rename("$file.away", $file);
sql("INSERT INTO leased (payload) VALUES ('e')");
ok(wait_for('SELECT count(*) FROM effect', 2), '.. and resumes when the file is back');

# attach refuses this change while the queue has a subscription, so it only adds the index.
sql("ALTER TABLE leased ADD processed_at TEXT; UPDATE ruststream_queue SET processed_at_column = 'processed_at' WHERE name = 'leased'"
);
must(
	'attach', $url, 'leased',
	qw(--id id --payload payload --attempt attempt --retry-after retry_after --locked-until locked_until
	  --processed-at processed_at --create-index));
$rounds = 0;
do
{
	sql("INSERT INTO leased (payload) VALUES ('b')");
	wait_for('SELECT count(*) FROM leased WHERE processed_at IS NULL', 0);
} until (sql('SELECT count(*) FROM leased') > 0 || $rounds++ > 600);
cmp_ok(sql('SELECT count(*) FROM leased'), '>', 0, 'the worker applies a new description, and keeps finished rows');
kill 'TERM', $worker->{pid};
is((finish($worker))[0], 0, 'and exits cleanly');

# Columns that settlements cannot write, and the leases of a fast worker.
sql('CREATE TABLE fast (id INTEGER PRIMARY KEY, until TEXT, always TEXT NOT NULL DEFAULT 0, made AS (1)); CREATE TABLE longest (seconds);'
	  . 'INSERT INTO longest VALUES (0); INSERT INTO fast (id) SELECT value FROM generate_series(1, 2000)');
my @fast = ('attach', $url, qw(fast --id id --delete-finished --locked-until));
like(
	(run(@fast, 'always'))[2],
	qr/NOT NULL column "always" cannot be the queue's locked_until/,
	'a lease needs a column that allows NULL');
like(
	(run(@fast, qw(until --attempt made)))[2],
	qr/generated column "made" cannot be the queue's attempt/,
	'an attempt needs one that can be written');
run(@fast, 'until');
run('subscribe', $url,
	qw(fast fast --batch-size 2000 --transactional off --handler),
	'UPDATE longest SET seconds = (SELECT (julianday(max(until)) - julianday()) * 86400 FROM fast)');
run('work', $url, 'fast', '--drain');
is(sql('SELECT seconds <> 0 AND seconds < 30.1 FROM longest'),
	1, 'no lease is longer than its setting, however many rows are claimed');

# ------------------------------------------------------------ forms of a time

# The payloads say whether a task is due.  As text, most of these times are on the wrong side of the present.
my $TIMES = q{INSERT INTO leased (payload, retry_after) VALUES ('later', datetime('now', '+1 hour')),
	('later', strftime('%Y-%m-%d %H:%M:%f999+00:00', 'now', '+1 hour')), ('later', strftime('%Y-%m-%dT%H:%M-08:00', 'now', '-7 hours')),
	('later', strftime('%Y-%m-%dT%H:%M:%fZ', 'now', '+1 hour')), ('due', strftime('%Y-%m-%dT%H:%M:%S+09:00', 'now', '+8 hours')), ('due', date())};
my $REMAINING = 'SELECT payload || count(*) FROM leased GROUP BY payload';
new_database();
must('subscribe', $url, qw(s leased --handler), 'SELECT 1');
sql($TIMES);
must('work', $url, '--drain');
is(sql($REMAINING), 'later4', 'a time in any usual form is due neither early nor late');

sql(q{CREATE TABLE reminder (id INTEGER PRIMARY KEY, urgency INT, at DATETIME, until TEXT); INSERT INTO reminder (at) VALUES ('2130-01-31 09:00:00.123456')}
);
must('attach', $url,
	qw(reminder --id id --priority urgency --retry-after at --locked-until until --delete-finished --create-index));
must('subscribe', $url, qw(r reminder --handler), 'INSERT INTO effect (id) VALUES (:id)');
sql(q{INSERT INTO reminder (at) VALUES ('2130-01-31 10:00'), ('2020-01-01 12:00'), ('2020-01-01T11:00Z'), ('2020-01-01T19:00+09:00')}
);
must('work', $url, '--drain');
is(sql('SELECT group_concat(id) FROM effect'), '5,4,3', 'times are ordered by their values');
is( sql('SELECT group_concat(at) FROM reminder'),
	'2130-01-31 09:00:00.123456,2130-01-31 10:00',
	".. and keep the application's form");

for my $values ('NULL, 4102444800', '1, 2400000.5', "NULL, '23:59'", "-1, '2000-01-01 noon'", "0, 'now'", "0, ''")
{
	sql("REPLACE INTO reminder (id, urgency, at) VALUES (777, $values)");
	must('work', $url, '--drain');
	like(
		must('status', $url, 'r'),
		qr/ failing .*\n +row 777 never runs, because its time in "at" is unreadable/,
		"status shows an unreadable time: $values");
}
sql('UPDATE reminder SET at = date() WHERE id = 777');
unlike(must('status', $url, 'r'), qr/failing/, '.. until it is fixed');
sql('ALTER TABLE reminder RENAME at TO remind_at');
must('attach', $url,
	qw(reminder --id id --priority urgency --retry-after remind_at --locked-until until --delete-finished));
is((run('work', $url, '--drain'))[0], 0, 'the index of a renamed time still serves claims');

done_testing();
