# The lists, the search and the actions of "ruststream serve" on SQLite, and on MariaDB or MySQL, without a browser.
use strict;
use warnings;
use utf8;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish eventually on_each_engine);
use Encode qw(encode_utf8);
use HTTP::Tiny;
use IO::Select;
use IO::Socket::UNIX;
use JSON::PP;
use POSIX qw(_exit);
use Test::More;
use Time::HiRes qw(time);

my $http = HTTP::Tiny->new(timeout => 60);
my ($url, $sql, $server, $place);

sub serve
{
	my ($database) = @_;
	my $child = start({}, 'serve', $database, qw(--port 0 --allow-actions));

	eventually { ($place) = `cat $child->{files}.out 2>&1` =~ /^(http:\S+)\n/ };
	return $child;
}

sub stop
{
	my ($child) = @_;
	kill 'TERM', $child->{pid};
	return is((finish($child))[0], 0, 'the program exits without an error');
}

sub ask
{
	my ($question, %parameters) = @_;
	return decode_json($http->get("${place}api/$question?" . $http->www_form_urlencode(\%parameters))->{content});
}

sub list_once
{
	my ($name, %choice) = @_;
	return ask('tasks', name => $name, choice => JSON::PP->new->encode(\%choice));
}

# On a busy machine, a list can reach its time limit.
sub list
{
	my (@choice) = @_;
	my $answer;
	eventually { !($answer = list_once(@choice))->{timed_out} };
	return $answer;
}

sub listed
{
	my (@choice) = @_;
	my $answer = list(@choice);
	return $answer->{error} // join ' ', map { $_->{id} . ($_->{is_shared} ? '?' : '') } @{ $answer->{tasks} };
}

sub post
{
	my ($request, $body) = @_;
	my %options = (headers => { 'X-Ruststream' => 'page' }, $body ? (content => encode_json($body)) : ());
	return decode_json($http->post("${place}api/$request", \%options)->{content});
}

# Return the number of tasks that an action has changed, or its error.
sub act
{
	my ($action, $name, $ids, %more) = @_;
	my $answer = post("$action?name=$name", $ids && { ids => [ map { "$_" } @$ids ], %more });
	return $answer->{error} // $answer->{changed};
}

# Create a queue with groups and leases.  Each further argument is a role that the table lacks.
sub create_queue
{
	my ($name, $id, $payload, @lacking) = @_;
	my $time = $server ? 'DATETIME(6)' : 'TEXT';
	my %types = (
		id => "$id NOT NULL PRIMARY KEY",
		payload => $payload,
		group => "VARCHAR(20) NOT NULL DEFAULT 'a'",
		attempt => 'INTEGER',
		retry_after => $server ? "$time NOT NULL DEFAULT (UTC_TIMESTAMP(6))" : $time,
		locked_until => $time,
		processed_at => $time,
		outcome => 'VARCHAR(20)',
		headers => 'TEXT');

	delete @types{@lacking};
	$sql->("CREATE TABLE $name (" . join(', ', map { "`$_` $types{$_}" } sort keys %types) . ')');
	must(
		'attach', $url, $name, '--create-index',
		$types{processed_at} ? '--guard' : '--delete-finished',
		map { ('--' . tr/_/-/r, $_) } keys %types);
	return;
}

sub subscribe
{
	my ($name, $queue, $group, @options) = @_;
	return must('subscribe', $url, $name, $queue, '--group', $group, '--handler', 'SELECT 1', @options);
}

# Return the FROM clause of a query whose column i counts from 1.
sub numbers
{
	my ($count) = @_;
	my $digit = '(' . join(' UNION ALL ', map { "SELECT $_ AS d" } 0 .. 9) . ')';
	my @places = 0 .. length($count - 1) - 1;

	return
		'FROM (SELECT 1 + '
	  . join(' + ', map { 10**$_ . " * d$_.d" } @places)
	  . ' AS i FROM '
	  . join(', ', map { "$digit AS d$_" } @places)
	  . ") AS n WHERE i <= $count";
}

sub origin { return qq('{"ruststream-origin-group": "$_[0]"}'); }

sub check_owners
{
	create_queue('mixed', 'INTEGER', 'TEXT');
	subscribe($_, 'mixed', $_, qw(--dead-letter grave)) for qw(a b);
	$sql->( 'INSERT INTO mixed (id, payload, `group`, headers) VALUES '
		  . "(1, 'x', 'grave', @{[ origin('a') ]}), (2, 'x', 'grave', @{[ origin('b') ]}), (3, 'x', 'grave', NULL),"
		  . "(4, 'x', 'b', NULL), (5, 'x', 'a', NULL), (6, 'x', 'grave', @{[ origin('a') ]}), (12, 'x', 'a', NULL),"
		  . "(7, 'x', 'grave', @{[ origin('a') ]}), (8, 'x', 'grave', 'no JSON')");

	is(listed('a', state => 'dead'), '8? 7 6 3? 1', 'the dead tasks of another group are not listed');
	is_deeply(
		[ @{ list('a', state => 'dead', ids => \1) }{qw(ids shared)} ],
		[ [ 7, 6, 1 ], 2 ],
		'.. and those of unknown origin are not among the ids');
	is(listed('a', text => 'x'), '12 8? 7 6 5 3? 1', '.. and the search omits them');
	is(listed('a', id => $_), '', "the id $_ finds nothing") for qw(2 4 012 abc 12.0), '12 chairs';
	is(act($_, 'a', [ qw(2 4 012 01 abc 12.0 99), '12 chairs', '1 ' ]), 0, "$_ changes no foreign or similar id")
	  for qw(cancel redrive retry);

	is(act('redrive', 'a', [ 1, 2, 5 ]), 1, 'redrive counts the dead tasks');
	is(act('redrive', 'a', [1]), 0, '.. and a second one changes nothing');
	is(act('cancel', 'a', [ 1, 6 ], only_dead => \1), 1, 'a cancel of dead tasks skips one that was redriven');
	is(listed('a', state => 'cancelled') . '/' . listed('b', state => 'cancelled'), '6/', '.. and the owner stays');
	is(act('redrive_all', 'a'), 1, 'redrive_all skips tasks of unknown origin');
	is(act('redrive', 'a', [3]) . act('cancel', 'a', [8]), 11, '.. but an action that names them works');
	is(listed('b', state => 'dead') . '/' . listed('b', state => 'ready'), '2/4', 'the other group is unchanged');

	$sql->("UPDATE mixed SET retry_after = '2037-01-01 00:00:00' WHERE id IN (4, 5)");
	is(act('retry', 'a', [ 4, 5, 12 ]), 1, 'retry counts the own tasks that were delayed');
	is(listed('a', state => 'waiting') . '/' . listed('b', state => 'waiting'), '/4', '.. and makes only those due');

	create_queue('bare', 'INTEGER', 'TEXT', qw(headers processed_at outcome));
	subscribe("bare_$_", 'bare', $_, qw(--dead-letter grave)) for qw(a b);
	$sql->("INSERT INTO bare (id, `group`) VALUES (1, 'grave'), (2, 'grave'), (3, 'grave'), (4, 'b')");
	is(listed('bare_a', state => 'dead'), '3? 2? 1?', 'without headers, the owner is unknown');
	is(act('redrive_all', 'bare_a'), 0, '.. so redrive_all moves nothing');
	is(act('cancel', 'bare_a', [ 1, 2, 4 ]), 2, '.. and cancel deletes the named tasks');
	must('unsubscribe', $url, 'bare_b');
	is(listed('bare_a', state => 'dead') . '/' . act('redrive_all', 'bare_a'), '3/1', 'a sole subscription owns them');

	create_queue('unmarked', 'INTEGER', 'TEXT', 'outcome');
	subscribe('unmarked', 'unmarked', 'a');
	like(post('cancel?name=unmarked', { ids => ['1'] })->{hint}, qr/--outcome/, 'cancel needs an outcome');
	return;
}

sub check_collation
{
	my $any_case = $server ? 'VARCHAR(20) COLLATE utf8mb4_general_ci' : 'TEXT COLLATE NOCASE';
	my $time = $server ? 'DATETIME(6)' : 'TEXT';

	$sql->("CREATE TABLE cased (id INTEGER PRIMARY KEY, name $any_case, attempt INTEGER, lease $time, headers TEXT)");
	must(
		'attach', $url,
		qw(cased --id id --group name --attempt attempt --locked-until lease --headers headers --delete-finished
		  --create-index));
	must('subscribe', $url, qw(cased cased --group mail --max-attempts 1 --dead-letter grave --exec false));
	$sql->("INSERT INTO cased (id, name) VALUES (1, 'mail'), (2, 'Mail')");
	must('work', $url, qw(cased --drain));
	is(listed('cased', state => 'dead'), '2 1', 'a dead letter is listed however its row has spelled the group');
	$sql->(q{UPDATE cased SET headers = REPLACE(headers, '"mail"', '"Mail"') WHERE id = 2});
	$sql->('UPDATE ruststream_version SET version = 1');
	must('install', $url);
	is(listed('cased', state => 'dead'), '2 1', '.. also if an earlier release has recorded that spelling');
	is(act('redrive_all', 'cased'), 2, '.. and redriven');
	return;
}

sub check_odd_ids
{
	create_queue('named', $server ? 'VARCHAR(20) CHARACTER SET latin1' : 'TEXT COLLATE NOCASE', 'TEXT');
	subscribe('named', 'named', 'a');
	$sql->("INSERT INTO named (id) VALUES ('ada'), (" . text('Jörg') . ')');
	is(listed('named', id => '🙂'), '', 'an id that the column cannot store finds nothing');
	is(ask('why', name => 'named', id => '🙂')->{cause}, 'gone', '.. and why has no SQL error');
	is_deeply(ask('failures', name => 'named', id => '🙂')->{failures}, [], '.. nor have the failures');
	is(act('cancel', 'named', [ '🙂', 'ADA', 'Jörg', '\x00ff' ]), 1, '.. and an action takes only exact ids');

	create_queue('raw', $server ? 'VARBINARY(16)' : 'BLOB', 'TEXT');
	subscribe('raw', 'raw', 'a');
	$sql->("INSERT INTO raw (id) VALUES (X'41ff00')");
	is(listed('raw', state => 'ready'), '\x41ff00', 'a binary id is listed in hex');
	$sql->("UPDATE raw SET retry_after = '2037-01-01 00:00:00'");
	my $why = ask('why', name => 'raw', id => '\x41ff00');
	is($why->{cause}, 'not_due', '.. which why accepts');
	$sql->($why->{remedy} // 'SELECT 1');
	is(listed('raw', state => 'ready'), '\x41ff00', '.. with a remedy that works');
	is(act('cancel', 'raw', ['\x41ff00']), 1, '.. and which an action accepts');
	$sql->("INSERT INTO raw (id) VALUES (X'616263')");
	is(act('cancel', 'raw', ['\x616263']), 1, '.. also if the bytes are a text, because workers write them so');
	$sql->("INSERT INTO raw (id) VALUES (X'78797a')");
	must('subscribe', $url, qw(raw raw --group a --max-attempts 1 --exec false));
	must('work', $url, qw(raw --drain));
	my $shown = $server ? 'xyz' : '\x78797a';
	is(listed('raw', state => 'dead'), $shown, 'MySQL lists such an id as its text');
	is(scalar @{ ask('failures', name => 'raw', id => $shown)->{failures} }, 1, '.. which finds its failures');
	like(ask('why', name => 'raw', id => $shown)->{explanation}, qr/Last error/, '.. also in why');
	return if $server;

	create_queue('untyped', '', 'TEXT');
	subscribe('untyped', 'untyped', 'a');
	$sql->('INSERT INTO untyped (id) VALUES (1), (2), (3)');
	is(act('cancel', 'untyped', [qw(1 03)]), 1, 'an action finds an integer in a column without a type');
	is(must('cancel', $url, qw(untyped 2)), "true\n", '.. and so does the command line');
	return;
}

sub check_many
{
	create_queue('many', 'INTEGER', 'TEXT', 'headers');
	subscribe('many', 'many', 'a');
	$sql->("INSERT INTO many (id, processed_at, outcome) SELECT i, '2037-01-01 00:00:00', 'dead' " . numbers(10_001));
	$sql->( 'INSERT INTO ruststream_failure (at, subscription, queue, id, attempt, message)'
		  . " SELECT '2026-01-01 00:00:00', 'many', 'many', 10002 - i, 1, 'boom' "
		  . numbers(1500));
	my $same = list('many', state => 'dead', error => 'boom');
	is_deeply(
		[ scalar @{ $same->{ids} }, @$same{qw(unknown_errors capped)} ],
		[ 1500, 8500, JSON::PP::true ],
		'each recorded failure gives its task a reason');

	my $refusal = $server ? "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'kept'" : "SELECT RAISE(ABORT, 'kept')";
	$sql->(
		$server
		? "DELIMITER //\nCREATE TRIGGER keep BEFORE UPDATE ON many FOR EACH ROW IF OLD.id = 900 THEN $refusal; END IF"
		: "CREATE TRIGGER keep BEFORE UPDATE ON many WHEN OLD.id = 900 BEGIN $refusal; END");
	like(act($_, 'many', [ 1 .. 1000 ]), qr/kept/, "$_ reports a failure") for qw(redrive cancel);
	is($sql->("SELECT COUNT(*) FROM many WHERE outcome = 'dead'"), 10_001, '.. and has changed nothing');
	$sql->('DROP TRIGGER keep');

	for my $action (qw(redrive cancel))
	{
		my $start = time;
		is(act($action, 'many', [ 1 .. 10_000 ]), 10_000, "$action takes 10,000 ids");
		note sprintf '%.2f s', time - $start;
	}
	is(listed('many', state => 'dead'), 10_001, '.. and no other task');
	return;
}

sub bytes { return "X'" . unpack('H*', encode_utf8($_[0])) . "'"; }
sub text { return $server ? 'CONVERT(' . bytes(@_) . ' USING utf8mb4)' : 'CAST(' . bytes(@_) . ' AS TEXT)'; }

sub check_search
{
	my ($type) = @_;
	my $name = "find_\L$type";
	my @payloads = (
		'{"name": "M\u00fcller"}',
		'{"name": "Müller"}',
		'{"at": "Caf\u00E9 \"Zum L\u00f6wen\""}',
		'{"path": "C:\\\\docs\\\\new", "url": "a\/b"}',
		'["\ud83d\ude42 ΟΔΟΣ"]',
		'"' . 'x' x 20_000 . 'M\u00dcLLER"',
		$type eq 'JSON' ? () : 'C:\new \ud83d M\u00fcller \u00');
	my $broken = $type eq 'JSON' ? '' : '7 ';
	my %found = (
		'Müller' => "${broken}6 2 1",
		'MÜLLER' => "${broken}6 2 1",
		'Muller' => '',
		'"name": "Müller"' => '2 1',
		'"name": "M\u00fcller"' => '1',
		'Café "Zum Löwen"' => '3',
		'C:\docs\new' => '4',
		'a/b' => '4',
		'🙂 οδος' => '5',
		'🙃' => '',
		'C:\new' => $broken =~ s/ //r);

	# MySQL does not keep the escapes of a JSON value.
	delete $found{'"name": "M\u00fcller"'} if $type eq 'JSON' && !$server->is_mariadb;
	create_queue($name, 'INTEGER', $type eq 'TEXT' && $server ? 'TEXT CHARACTER SET utf8mb4' : $type);
	subscribe($name, $name, 'a');
	$sql->(
		"INSERT INTO $name (id, payload) VALUES " . join ', ',
		map { "($_, " . ($type eq 'BLOB' ? \&bytes : \&text)->($payloads[ $_ - 1 ]) . ')' } 1 .. @payloads);
	is(listed($name, text => $_), $found{$_}, encode_utf8("$type: search for $_")) for sort keys %found;
	is(listed($name, text => 'müller', skip => 1 + !!$broken), '2 1', "$type: a later page");
	return;
}

sub check_limits
{
	my $payload = text('{"customer": "J\u00fcrgen", "note": "' . 'lorem ipsum ' x 15 . '"}');

	create_queue('large', 'INTEGER', 'TEXT');
	subscribe('large', 'large', 'a');
	$sql->("INSERT INTO large (id, payload) SELECT i, CASE WHEN i = 1 THEN 'oldest' ELSE $payload END "
		  . numbers(100_000));
	my $start = time;
	my $all = list_once('large', text => 'oldest');
	note sprintf '%.2f s', time - $start;
	# A busy machine may reach the time limit.
	ok($all->{timed_out} || @{ $all->{tasks} } == 1 && !$all->{capped}, 'a search reads 100,000 rows');
	$sql->("INSERT INTO large (id, payload) VALUES (100001, 'newest')");
	for my $choice ([ text => 'oldest' ], [ state => 'completed' ], [ state => 'running' ])
	{
		my $answer = list_once('large', @$choice);
		ok($answer->{timed_out} || $answer->{capped}, "a list says that it has skipped rows: @$choice");
	}
	ok(!list('large', text => 'jürgen')->{capped}, '.. but a full page does not');

	# Each of the oldest payloads takes long to compute, because a text almost matches at each position.  A
	# server cannot be interrupted within one of them, so each must take much less than the connection's timeout.
	my $slow =
	  $server
	  ? "INSTR(REPEAT('0', 50000 + id), CONCAT(REPEAT('0', 500), '1'))"
	  : "instr(hex(zeroblob(500000 + id)), hex(zeroblob(10000)) || '1')";
	$sql->('CREATE TABLE slow (id INTEGER PRIMARY KEY, attempt INTEGER)');
	$sql->('INSERT INTO slow (id) SELECT i ' . numbers(3000));
	$sql->( "ALTER TABLE slow ADD payload TEXT AS (CASE WHEN id = 3000 THEN 'match' WHEN id < 900 THEN $slow END)"
		  . ' VIRTUAL');
	must('attach', $url, qw(slow --id id --payload payload --attempt attempt --lock-key {id} --delete-finished));
	must('subscribe', $url, qw(slow slow --handler), 'SELECT 1');
	my $partial = list_once('slow', text => 'match');
	ok($partial->{timed_out}, 'a search says that it has reached its time limit');
	is(scalar @{ $partial->{tasks} }, 1, '.. and has the match among the newest tasks');
	is(listed('slow', id => '3000'), 3000, '.. and the next one works');
	return;
}

sub check_held_keys
{
	must('create-queue', $url, qw(held --partition-key));
	must('subscribe', $url, qw(held held --on-error retry --handler), 'SELECT 1');
	$sql->( q{INSERT INTO held (partition_key, attempt, retry_after)}
		  . q{ VALUES ('a', 2, '2100-01-01'), ('a', 1, '2001-01-01'), ('b', 1, '2001-01-01')});
	is(join('/', map { listed('held', state => $_) } qw(waiting ready running)),
		'2 1/3/', 'a task waits behind a failed one');
	is(list('held', id => '2')->{tasks}[0]{state}, 'waiting', '.. and has that state');
	is(act('retry', 'held', [ 1, 2 ]), 1, 'only the failed task can be retried now');
	return is(listed('held', state => 'ready'), '3 1', '.. and its follower still waits');
}

sub check_running
{
	must('subscribe', $url, $_, qw(--schedule @yearly --exec), 'exec sleep 600') for qw(report other);
	is(act('retry', 'other', ['report']), 0, 'retry does not run another schedule');
	is(act('retry', 'report', ['report']), 1, '.. but its own');
	like(act('cancel', 'report', ['report']), qr/cannot be cancelled/, 'cancel refuses a schedule');
	my $worker = start({}, 'work', $url, 'report');
	eventually { @{ ask('subscription', name => 'report')->{running} } };
	is(post('interrupt?name=other&id=report')->{changed}, 0, 'interrupt spares the run of another schedule');
	is(post('interrupt?name=report&id=report')->{changed}, 1, '.. but not its own');
	ok((eventually { !@{ ask('subscription', name => 'report')->{running} } }), '.. which stops');
	stop($worker);
	return if !$server;

	create_queue('locked', 'INTEGER', 'TEXT', 'locked_until');
	must('subscribe', $url, qw(locked locked --group a --handler), 'SELECT SLEEP(600)');
	$sql->('INSERT INTO locked (id) VALUES (1), (2), (3)');
	$worker = start({}, 'work', $url, 'locked');
	eventually { listed('locked', state => 'running') eq '1' };
	is(act('cancel', 'locked', [ 1, 2, 3 ]), 3, 'cancel takes a row from the handler that has locked it');
	stop($worker);
	return;
}

# Forward connections to the server, but close each one when it commits an UPDATE.  From the third on, first
# report the loss with a code of our own, as a proxy does.
sub forward_until_commit
{
	my ($listening) = @_;
	my $open = IO::Select->new($listening);
	my $error = pack('C v a*', 0xff, 9001, '#HY000the server is lost');
	my (%other, %has_updated, $losses);

	local $SIG{PIPE} = 'IGNORE';
	while (my ($from) = $open->can_read(60))
	{
		if ($from == $listening)
		{
			my @ends = ($listening->accept, IO::Socket::UNIX->new(Peer => $server->socket));
			@other{@ends} = reverse @ends;
			$open->add(@ends);
			next;
		}
		sysread $from, my $bytes, 65_536;
		if (length $bytes && !($has_updated{$from} && $bytes =~ /COMMIT\z|autocommit = 1/))
		{
			$has_updated{$from} ||= $bytes =~ /UPDATE /;
			syswrite $other{$from}, $bytes;
			next;
		}
		syswrite $from, pack('v C C a*', length $error, 0, 1, $error) if length $bytes && ++$losses > 2;
		delete $has_updated{$from};
		$open->remove($from, $other{$from});
		close $_ for $from, $other{$from};
	}
	return;
}

sub check_lost_commit
{
	my $socket = "$server->{directory}/lossy";
	my $listening = IO::Socket::UNIX->new(Local => $socket, Listen => 10) or die "socket: $!\n";
	my $forwarder = fork() // die "fork: $!\n";

	if ($forwarder == 0)
	{
		forward_until_commit($listening);
		_exit(0);
	}
	my $console = serve("mysql://root\@/app?socket=$socket");
	ok(post('redrive?name=b', { ids => ['2'] })->{in_doubt}, 'a commit without an answer is in doubt');
	ok(post('pause?name=b')->{in_doubt}, '.. also that of a pause');
	ok(post('pause?name=b')->{in_doubt}, '.. also if a proxy has sent an error before it disconnected');
	ok(!post('run?name=b')->{in_doubt}, '.. but a refusal is not');
	stop($console);
	kill 'KILL', $forwarder;
	waitpid $forwarder, 0;
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	my $console = serve($url);

	check_owners();
	check_collation();
	check_odd_ids();
	check_many();
	check_search($_) for qw(TEXT BLOB), $server ? 'JSON' : ();
	check_limits();
	check_held_keys();
	check_running();
	stop($console);
	check_lost_commit() if $server;
};

done_testing();
