# Behind a proxy, a task and its handler's writes commit once, or the client refuses to run.  Relays imitate the proxy.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must program start finish);
use CountingProxy;
use File::Temp;
use MysqlTest;
use ProxySqlRelay;
use Test::More;

my $HINT = qr/make the proxy send all statements of this account to the primary/;
my $WRITE = 'INSERT INTO effect (id, attempt) VALUES (1, 1)';
my $FAIL = 'INSERT INTO other (id) VALUES (NULL)';
my @BATCH = qw(--batch-size 5 --transactional off);
my $FAILURES = 'SELECT COUNT(*) FROM ruststream_failure';
my $PAUSED = 'SELECT paused FROM ruststream_subscription';

# Make a queue with one task.  Its claim begins with a plain SELECT, which finds the first priority.
sub prepare
{
	my ($form, @subscription) = @_;

	new_queue($form, qw(--priority priority --retry-after retry_after));
	ClientTest::store_program(\&sql, qw(s jobs), $subscription[1]) if @subscription && $subscription[0] eq '--exec';
	must('subscribe', $url, qw(s jobs --retry-delay 1h --max-retry-delay 1h), @subscription);
	sql('INSERT INTO jobs (id) VALUES (1)');
	return;
}

# Drain the queue with a callback in C that runs these statements.  Return its exit status.
sub call_back { return system(program('mysql_call'), $_[0], 's', $_[1]); }

# Return a proxy that replaces each command that matches a pattern.
sub replacing
{
	my ($pattern, $statement) = @_;
	return CountingProxy->new($server, change => sub { $_[0] =~ $pattern ? $statement : undef });
}

subtest 'the proxy turns autocommit on for a plain SELECT' => sub {
	my $relay = ProxySqlRelay->new($server, autocommit => 1);
	my $unlocked = File::Temp->new;

	for my $case ([ 'a handler', () ], [ 'a handler of batches', @BATCH ])
	{
		my ($name, @options) = @$case;

		prepare('row_lock', '--handler', "$WRITE; $FAIL", @options);
		run('work', $relay->url, '--drain');
		is(left() . ' ' . sql($FAILURES) . sql($PAUSED), '10 10', "$name that fails leaves no writes");
	}
	prepare('row_lock');
	call_back($relay->url, "$WRITE; $FAIL");
	is(left() . ' ' . sql($FAILURES) . sql($PAUSED), '10 10', 'nor does a callback');

	prepare('row_lock', '--exec',
		join(' ', $server->client('app')) . " -e 'SELECT COUNT(*) FROM jobs FOR UPDATE SKIP LOCKED' >$unlocked");
	run('work', $relay->url, '--drain');
	is(readline($unlocked), "0\n", 'a program runs while its row is locked');
};

subtest 'no handler starts without a transaction' => sub {
	my $proxy = replacing(qr/^query START TRANSACTION$/, 'SET SESSION autocommit = 1');
	my $started = File::Temp->new;

	for my $case ((map { ([ $_, '' ], [ $_, '&pipeline=off' ]) } sort keys %FORM), [ 'row_lock', '', @BATCH ])
	{
		my ($form, $parameter, @options) = @$case;

		prepare($form, '--handler', @options ? ($WRITE, @options) : $EFFECT);
		like(
			(run('work', $proxy->url . $parameter, '--drain'))[2],
			qr/was not started.*$HINT/s,
			"$form$parameter @options: the log names the remedy");
		is(left() . ' ' . sql($FAILURES), '10 0', '.. and there is neither a write nor a failure');
		work();
		is(sql('SELECT attempt FROM effect'), 1, '.. and a direct connection immediately runs the first attempt');
	}
	prepare('lease');
	isnt(call_back($proxy->url, $WRITE), 0, 'a worker with a callback fails');
	is(left(), '10', '.. before it calls that');

	prepare('row_lock', '--exec', "echo started >$started");
	like((run('work', $proxy->url, '--drain'))[2], $HINT, 'a program needs its row lock');
	is(-s "$started", 0, '.. so it does not start');

	new_queue('row_lock');
	must('subscribe', $url, 'nightly', '--schedule', '0 3 1 1 *', '--handler', $WRITE);
	sql("UPDATE ruststream_schedule SET run_at = '2020-01-01 03:00:00', due = '2020-01-01 03:00:00'");
	like((run('work', $proxy->url, '--drain'))[2], $HINT, 'a schedule needs its transaction');
	is(left(), '00', '.. so it does not run');
	work();
	is(left(), '01', '.. but keeps its run');
};

# The handler has succeeded, and so has the check of its savepoint.  Only the server's status shows the problem.
subtest 'no ack follows without a transaction' => sub {
	my $proxy = replacing(qr/^query RELEASE SAVEPOINT/, 'ROLLBACK');

	for my $form (sort keys %FORM)
	{
		prepare($form, '--handler', $WRITE);
		run('work', $proxy->url, '--drain');
		is(left(), '10', "$form: a task stays if its handler's writes are gone");
	}
	prepare('row_lock');
	call_back($proxy->url, $WRITE);
	is(left(), '10', '.. also after a callback');
};

subtest 'the proxy caches queries' => sub {
	my $relay = ProxySqlRelay->new($server, cache => 1);
	my @queries = (
		'select 1', '(SELECT 1)',
		'/* first */ SELECT 1',
		'SELECT 1 -- last',
		'/*! SELECT 1 */',
		'WITH one AS (SELECT 1) SELECT * FROM one',
		'SHOW TABLES', 'CALL answers()');

	sql('CREATE PROCEDURE answers () SELECT 1');
	# The claims of this queue contain no time, so they all have the same text.
	$server->reset(qw(effect other));
	sql('CREATE TABLE jobs (id INT PRIMARY KEY); INSERT INTO jobs VALUES (1), (2), (3)');
	must('attach', $url, qw(jobs --id id --delete-finished));
	subscribe('INSERT INTO effect (id) VALUES (:id)');
	run('work', $relay->url, '--drain');
	is(left(), '03', 'each task commits once');

	for my $form (sort keys %FORM)
	{
		new_queue($form);
		subscribe(join ";\n", $EFFECT, map { "$_\n" } @queries);
		sql('INSERT INTO jobs (id) VALUES (1), (2), (3)');
		run('work', $relay->url, '--drain');
		is(left(), '03', "$form: a handler's queries still work");
	}
	must(@$_) for ([ 'status', $relay->url ], [ 'cancel', $relay->url, qw(jobs 1) ]) x 2;
	is($relay->hits, '', 'the cache has answered no query of a handler, a worker or a command');
};

subtest "the proxy lends a connection with another client's variables" => sub {
	my $relay = ProxySqlRelay->new($server,
		leftover => "SET \@ruststream_outcome = 'discard', \@ruststream_delay = 5, \@ruststream_reason = 'theirs'");

	for my $form (sort keys %FORM)
	{
		new_queue($form);
		subscribe('INSERT INTO effect (id) SELECT :id FROM DUAL'
			  . ' WHERE @ruststream_delay IS NULL AND @ruststream_reason IS NULL');
		sql('INSERT INTO jobs (id) VALUES (1), (2), (3)');
		run('work', $relay->url, '--drain');
		is(left(), '03', "$form: no task inherits an answer");
	}
};

# The application's commits are in the counters of such a connection, so those say nothing about a handler.
subtest "the proxy lends a connection on which the application has committed" => sub {
	my $relay = ProxySqlRelay->new($server, leftover => 'COMMIT');
	my $application = $server->session;

	sql(    "DELIMITER //\nCREATE PROCEDURE transfers () BEGIN $WRITE;"
		  . ' UPDATE other SET n = 1 WHERE id = 1; UPDATE other SET n = 1 WHERE id = 2; END//');
	for my $form (sort keys %FORM)
	{
		prepare($form, '--handler', 'CALL transfers()');
		$application->do('START TRANSACTION; UPDATE other SET n = n + 1 WHERE id > 1');
		my $worker = start({}, 'work', $relay->url, '--drain');
		wait_for(q{SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE INFO LIKE 'UPDATE other%id = 2'}, 1);
		# InnoDB rolls back the transaction that has written less.
		$application->do('UPDATE other SET n = n + 1 WHERE id = 1');
		$application->do('ROLLBACK');
		finish($worker);
		is(left() . ' ' . sql('SELECT transient, failed FROM ruststream_counter'),
			'01 1 0', "$form: a deadlock only repeats the task");
	}
};

for my $case ([ 'sends queries to a replica', replica => 'CREATE TEMPORARY TABLE jobs SELECT * FROM jobs LIMIT 0' ],
	[ 'refuses to send queries to a replica', locked => 1 ])
{
	my ($name, @rule) = @$case;

	subtest "the proxy $name" => sub {
		my $relay = ProxySqlRelay->new($server, @rule);

		prepare('lease', '--handler', $WRITE);
		for my $command ([qw(cancel jobs 1)], ['status'], [qw(work --drain)])
		{
			my ($verb, @arguments) = @$command;
			my ($code, $out, $err) = run($verb, $relay->url, @arguments);

			isnt($code, 0, "$verb fails") or diag $out;
			like($err, $HINT, '.. and names the remedy');
		}
	};
}

done_testing();
