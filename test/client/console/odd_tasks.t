# No content of a task or an error makes monitoring fail: the views, "status", "why", the console and /metrics.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use Browser;
use ClientTest qw(must start finish eventually long_run on_each_engine);
use Encode qw(decode encode FB_CROAK);
use HTTP::Tiny;
use JSON::PP;
use ServeTest;
use Test::More;

my $http = HTTP::Tiny->new(timeout => 60);
my $browser = long_run() ? Browser->new : undef;
my ($console, $place);

END
{
	kill 'TERM', $console->{pid} if $console;
}

sub open_console
{
	my ($url) = @_;
	$console = start({}, 'serve', $url, '--port', '0');
	eventually
	{
		-s "$console->{files}.out" && (($place) = ClientTest::contents("$console->{files}.out") =~ m{^(http://\S+/)\n})
	};
	return;
}

sub close_console
{
	kill 'TERM', $console->{pid};
	finish($console);
	undef $console;
	return;
}

# Return the characters of an output, or die if it is not UTF-8.
sub characters { my ($bytes) = @_; return decode('UTF-8', $bytes, FB_CROAK); }
sub shown { my @arguments = @_; return characters(must(@arguments)); }
sub metrics { return characters($http->get("${place}metrics")->{content}); }

sub api
{
	my ($question, %parameters) = @_;
	my $answer = decode_json($http->get("${place}api/$question?" . $http->www_form_urlencode(\%parameters))->{content});
	die "$question: $answer->{error}\n" if $answer->{error};
	return $answer;
}

# On a busy machine, a list can reach its time limit.
sub tasks
{
	my ($name, %choice) = @_;
	my $choice = JSON::PP->new->ascii->encode(\%choice);
	my $answer;
	eventually { !($answer = api('tasks', name => $name, choice => $choice))->{timed_out} };
	return @{ $answer->{tasks} };
}

sub page_lists
{
	my ($name, $count, $text) = @_;
	return unless $browser;
	$browser->go("$place#$name");
	$browser->click('[data-choice*="dead"]');
	return ok(
		$browser->wait_for(
			"document.querySelectorAll('li.task').length === $count && document.body.textContent.includes("
			  . JSON::PP->new->ascii->allow_nonref->encode($text) . ')'),
		"the page lists all $count tasks of $name");
}

# Create a database with ruststream.  Return its URL, and a function that runs SQL as a client in UTF-8.
sub database
{
	my ($encoding) = @_;
	my $name = lc $encoding;
	my $sql = sub {
		characters(join "\n", server->sql("dbname=$name client_encoding=UTF8", map { encode('UTF-8', $_) } @_));
	};

	server->sql(
		'postgres',
		"CREATE DATABASE $name TEMPLATE template0 ENCODING '$encoding' LOCALE 'C'",
		"ALTER DATABASE $name SET client_min_messages = error");
	if (has_extension()) { $sql->('CREATE EXTENSION ruststream'); }
	else { must('install', server->url($name)); }
	return (server->url($name), $sql);
}

# Monitoring knows the table of Python's tasks by its name.
my $python_queue = <<'SQL';
CREATE SCHEMA ruststream_tasks;
SELECT ruststream.create_queue('ruststream_tasks.task', groups => true, form => 'lease');
SELECT ruststream.subscribe('default', 'ruststream_tasks.task', NULL);
SQL

for my $case ([ SQL_ASCII => '\xc3\xa9\xe9' ], [ WIN1252 => '\xe9\x81' ])
{
	my ($encoding, $bytes) = @$case;
	my $odd = "\x{e9}" . substr($bytes, -4);    # the character stays, and the other byte is escaped
	my ($url, $sql) = database($encoding);

	$sql->(<<"SQL", $python_queue, "CALL ruststream.drain('mail')", <<"SQL");
CREATE TABLE mail (id text PRIMARY KEY, payload text, headers jsonb, attempt int DEFAULT 1, done timestamptz,
	outcome text);
CREATE INDEX ON mail (id) WHERE done IS NULL;
SELECT ruststream.attach_queue('mail', id_column => 'id', payload_column => 'payload', headers_column => 'headers',
	attempt_column => 'attempt', processed_at_column => 'done', outcome_column => 'outcome');
CREATE FUNCTION mail(task mail) RETURNS void LANGUAGE plpgsql AS
	\$\$ BEGIN RAISE 'no address for %', task.payload USING DETAIL = task.payload, HINT = task.payload; END \$\$;
SELECT ruststream.subscribe('mail', 'mail', 'mail', workers => 0, max_attempts => 1);
INSERT INTO mail (id, payload) VALUES ('a', 'Ada'), (E'id $bytes', E'Ren$bytes');
SQL
SELECT ruststream.publish('ruststream_tasks.task', E'{"task": "f$bytes"}', 'default');
SELECT ruststream.publish('ruststream_tasks.task', '{}', E'g$bytes');
SELECT ruststream.heartbeat(E'h$bytes', 1, now(), E'{"default": {"slots": 1, "free_slots": 1, "tasks": ["$bytes"]}}');
SQL

	is( $sql->("SELECT id, message, detail, hint FROM ruststream.failure WHERE id <> 'a'"),
		"id $odd|no address for Ren$odd|Ren$odd|Ren$odd",
		"$encoding: failure escapes only the byte that UTF-8 lacks");
	is( join(
			'',
			server->sql(
				"dbname=\L$encoding\E client_encoding=$encoding",
				"SELECT count(*) FROM ruststream.failure JOIN mail USING (id)")),
		2,
		'.. and not for a client that can receive it');
	like($sql->("SELECT * FROM $_"), qr/\x{e9}\\+x/, "so does $_")
	  for qw(ruststream.status ruststream.stat_queue ruststream.stat_function ruststream.external_workers),
	  "ruststream.dead_letters('mail')";
	like(
		$sql->("SELECT explanation FROM ruststream.why('mail', E'id $bytes'::text)"),
		qr/Task id \Q$odd\E .*Last error.*Ren\Q$odd/,
		'why finds the failure of such an id');
	like(shown('status', $url, @$_), qr/no address for Ren\x{e9}\\+x/, "status @$_ shows the error") for [], ['--json'];

	open_console($url);
	like(metrics(), qr/function="f\x{e9}\\\\x.*group="g\x{e9}\\\\x/s, '/metrics has the names');
	is(scalar @{ api('subscription', name => 'mail')->{failures} }, 2, 'the console has the failures');
	is_deeply(
		[ map { "$_->{id}|$_->{payload}|$_->{reason}" } tasks('mail', state => 'dead') ],
		[ "id $odd|Ren$odd|no address for Ren$odd", 'a|Ada|no address for Ada' ],
		'.. and the tasks');
	is_deeply([ map { $_->{call} } tasks('default', state => 'ready', function => "f$odd") ],
		["f$odd()"], '.. also by their function');
	is_deeply([ map { $_->{id} } tasks('mail', text => "REN\x{c9}") ], ["id $odd"], '.. and by a text in another case')
	  if $encoding eq 'SQL_ASCII';
	is_deeply([ map { $_->{id} } tasks('mail', text => "ren\x{e9}") ], ["id $odd"], '.. and by a text');
	page_lists('mail', 2, "Ren$odd");
	close_console();

	is($sql->($sql->("SELECT remedy FROM ruststream.why('mail', E'id $bytes'::text)")),
		1, 'the remedy names the task exactly');
	like(shown('why', $url, 'mail'), qr/oldest due task is id \Q$odd/, 'the command why shows the id');
}

{
	my ($url, $sql) = database('UTF8');
	my $exploding = q{('[' || repeat('1e131000, ', 10000) || '0]')};
	my $log_size = server->log_size;

	$sql->(<<"SQL", $python_queue, "CALL ruststream.drain('job')", <<"SQL");
SELECT ruststream.create_queue('job');
CREATE FUNCTION job(task jsonb) RETURNS void LANGUAGE plpgsql AS
	\$\$ BEGIN RAISE '%', repeat(E'long \\x1b', 200000); END \$\$;
SELECT ruststream.subscribe('job', 'job', 'job', workers => 0, max_attempts => 1);
SELECT ruststream.publish('job', '"first"');
SQL
INSERT INTO job (payload, headers, processed_at, outcome)
SELECT p::jsonb, h::jsonb, now(), 'dead' FROM (VALUES
	($exploding, '{"ruststream-reason": "kept", "other": ' || $exploding || '}'),
	(repeat('[', 3000) || $exploding || repeat(']', 3000), '{"ruststream-reason": ' || $exploding || '}'),
	('[' || repeat('0e-16000, ', 70000) || '0]', '{}'),
	('{"text": "' || repeat('x', 5000000) || '"}', '{"ruststream-reason": "' || repeat('y', 5000000) || '"}'),
	('"last"', '{}')) AS t (p, h);
INSERT INTO ruststream_tasks.task (group_name, payload, headers, locked_until)
SELECT 'default', ('{"task": "' || name || '", "args": ' || $exploding || ', "kwargs": {"a": 1}}')::jsonb,
	$exploding\::jsonb, now() + '1 h'
FROM (VALUES (repeat('n', 100000) || '1'), (repeat('n', 100000) || '2'), ('a\\r\\nb')) AS t (name);
CREATE TABLE whole (id int PRIMARY KEY, document jsonb, note text);
SELECT ruststream.attach_queue('whole', id_column => 'id', delete_finished => true);
CREATE FUNCTION take(task whole) RETURNS void RETURN NULL::void;
SELECT ruststream.subscribe('whole', 'whole', 'take', workers => 0);
INSERT INTO whole VALUES (1, $exploding\::jsonb, 'one'), (2, '{"a": 1}', NULL);
SQL

	cmp_ok(server->log_size - $log_size, '<', 50_000, "the server's log clips an error of a megabyte");
	unlike(shown('status', $url), qr/\e|broken/, 'status shows it without control characters');
	is($sql->('SELECT sum(running) FROM ruststream.stat_function'), 3, 'headers that expand break no count');
	like(shown('why', $url, 'job', 2), qr/Reason: kept/, 'why reads the reason from them');
	like(shown('why', $url, 'job', $_), qr/\A.{1,10000}\ncause:  dead\n/, "why explains task $_ briefly") for 3, 5;
	is($sql->("SELECT count(*) FROM ruststream.dead_letters('job')"), 6, 'dead_letters returns all tasks');
	is($sql->(<<'SQL'), 0, 'json_start returns the start of the ordinary text');
SELECT count(*) FROM generate_series(0, 1300) AS n, CAST(
	'{"a": [1e401, "x\n", {}, [], {"b": null, "c": [true, "' || repeat('z', 300) || '", 1e-401]}], "dd": 2}' AS jsonb) AS j
WHERE ruststream_internal.json_start(j, n) IS DISTINCT FROM left(j::text, n)
SQL

	open_console($url);
	is_deeply(
		[ map { substr($_->{payload}, 0, 7) . ' ' . length $_->{payload} } tasks('job', state => 'dead') ],
		[ '"last" 6', '{"text" 200', '[0.0000 200', '[[[[[[[ 200', '[100000 200', '"first" 7' ],
		'the console lists huge payloads clipped, among the others');
	is(length((tasks('job', id => '2'))[0]{payload}), 20_000, "a task's page shows more");
	is_deeply([ map { $_->{id} } tasks('job', text => 'first') ], [1], 'a search gets past them');
	is_deeply(
		[ map { substr($_->{payload}, 0, 42) } tasks('whole', state => 'ready') ],
		[ '{"id":1,"document":[1' . '0' x 21, '{"id":2,"document":{"a": 1},"note":null}' ],
		'so it is without a payload column');
	like((tasks('default', state => 'running'))[2]{call}, qr/^a\r\nb\(10{100}/, '.. and for the call of a function');
	is_deeply(
		[ sort(metrics() =~ /^ruststream_function_tasks\{.*function="(.*)",state="running"\} (?:\d+)/mg) ],
		[ 'a\\\\x0d\\nb', 'n' x 200 . '...' ],
		'/metrics has one sample for each clipped name');
	page_lists('job', 6, '[1000000000');
	close_console();
}

# The main run has no MySQL, and neither engine has two editions.
if (long_run())
{
	on_each_engine
	{
		my ($url, $sql, $mysql) = @_;
		my $text = $mysql ? sub { $_[0] } : sub { "CAST($_[0] AS TEXT)" };

		$sql->(
			$mysql
			? 'CREATE TABLE odd (id VARBINARY(20) PRIMARY KEY, payload LONGBLOB, headers LONGTEXT CHARSET latin1,'
			  . ' attempt INT NOT NULL DEFAULT 1, done DATETIME(6), lease DATETIME(6), outcome VARCHAR(20))'
			: 'CREATE TABLE odd (id TEXT NOT NULL PRIMARY KEY, payload BLOB, headers TEXT, attempt INT NOT NULL DEFAULT 1,'
			  . ' done TEXT, lease TEXT, outcome TEXT)');
		must(
			'attach', $url, 'odd',
			qw(--id id --payload payload --headers headers --attempt attempt --processed-at done --outcome outcome
			  --locked-until lease --guard --create-index));
		must('subscribe', $url, 'odd', 'odd', '--handler', 'SELECT :payload');
		my $huge = $mysql ? q{REPEAT('x', 5000000)} : q{printf('%.*c', 5000000, 'x')};
		my $reason = sub {
			$mysql
			  ? qq{CONCAT('{"ruststream-reason": "', $_[0], '"}')}
			  : qq{'{"ruststream-reason": "' || $_[0] || '"}'};
		};
		$sql->( "INSERT INTO odd (id, payload, headers, done, outcome) VALUES"
			  . " ('a', x'41e90042', @{[ $reason->($mysql ? q{_latin1 x'52e9'} : $text->(q{x'52e9'})) ]}, '2020-01-01 00:00:00', 'dead'),"
			  . " ('b', $huge, @{[ $reason->($huge) ]}, '2020-01-01 00:00:00', 'dead'),"
			  . " ('c', 'fine', NULL, '2020-01-01 00:00:00', 'dead'),"
			  . " (@{[ $text->(q{x'64e9'}) ]}, 'due', NULL, NULL, NULL)");
		$sql->( "INSERT INTO ruststream_failure (at, subscription, queue, id, attempt, message) VALUES"
			  . " ('2020-01-01 00:00:00', 'odd', 'odd', 'c', 1, @{[ $text->($mysql ? q{x'52c3a91b'} : q{x'52c3a91be9'}) ]})"
		);

		like(shown('status', $url), qr/last error.*R\x{e9}\\x1b/, 'status shows the error');
		like(decode_json(must('status', $url, '--json'))->[0]{last_error}, qr/^R\x{e9}\e/, '.. also as JSON');
		like(shown('why', $url, 'odd', 'a'), qr/Reason: R[\x{e9}?].*dead/s, 'why shows the reason');
		like(shown('why', $url, 'odd', 'b'), qr/\A.{1,5000}\ncause:  dead\n/, '.. but no huge one');
		like(
			shown('why', $url, 'odd'),
			qr/oldest due task is d\\xe9\..*no_workers/s,
			'.. and explains an id that is not UTF-8');

		open_console($url);
		like(api('overview')->{subscriptions}[0]{last_error}, qr/^R\x{e9}/, 'the overview has the error');
		like(metrics(), qr/^ruststream_tasks\{subscription="odd",queue="odd",state="dead"\} 3$/m, '/metrics answers');
		is_deeply(
			[ map { $_->{payload} } tasks('odd', state => 'dead') ],
			[ 'fine', 'x' x 200, 'A\xe9\x00B' ],
			'the list has all payloads');
		is_deeply(
			[ map { $_->{id} } tasks('odd', state => 'ready') ],
			[ $mysql ? '\x64e9' : 'd\xe9' ],
			'.. and all ids');
		is_deeply([ map { $_->{id} } tasks('odd', text => 'fine') ], ['c'], 'a search gets past them');
		page_lists('odd', 3, 'A\xe9\x00B');
		close_console();
	};
}

done_testing();
