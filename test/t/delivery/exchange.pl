# ruststream.exchange in both editions: the sentences about it in docs/sql/delivering.md.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBI;
use Digest::SHA qw(sha256_hex);
use JSON::PP;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('exchange', extension => 0);
my $json = JSON::PP->new->ascii->canonical;
my ($edition, $db, $other);

sub connect_as
{
	my ($role, $database) = @_;

	return DBI->connect('dbi:Pg:' . $node->connstr($database // $edition),
		$role, '', { RaiseError => 1, PrintError => 0, PrintWarn => 0, pg_server_prepare => 0 });
}

sub value { my ($query, @values) = @_; return scalar $db->selectrow_array($query, undef, @values); }

# Return the end of the idempotency keys of a table.  Retried tasks depend on this formula across an update.
sub hash_of { my ($table) = @_; return '@' . substr(sha256_hex("{$edition,public,$table}"), 0, 8); }

# Return the SQLSTATE that a statement raises, or an empty text.
sub error_of
{
	my ($statement, @values) = @_;

	return eval { $db->do($statement, undef, @values); 1 } ? '' : $db->state;
}

# Replace the queue "jobs", and give it tasks with the ids from 1 to $count.
sub new_queue
{
	my ($count, $settings, $columns) = @_;

	$db->do('SELECT ruststream.detach_queue(queue) FROM ruststream.subscriptions; DROP TABLE IF EXISTS jobs');
	$db->do(q{SELECT ruststream.create_queue('jobs', 'lease'} . ($columns ? ", $columns)" : ')'));
	$db->do(q{SELECT ruststream.subscribe('jobs', 'jobs', NULL, lease => '1 h', retry_delay => '1 us'}
		  . ($settings ? ", $settings)" : ')'));
	$db->do("SELECT ruststream.publish('jobs', to_jsonb(i)) FROM generate_series(1, $count) AS i");
	return;
}

sub round
{
	my ($reports, $free, $ahead, $running) = @_;

	return $json->decode(
		value(
			q{SELECT ruststream.exchange('jobs', ?, ?, ?, ?)},
			ref $reports ? $json->encode($reports) : $reports,
			$free // 0,
			$ahead // 0,
			$running // []));
}

sub claim { my (@room) = @_; return @{ round([], @room)->{tasks} }; }

sub report
{
	my ($task, $action, %fields) = @_;

	return { id => $task->{id}, lease => $task->{lease}, action => $action, %fields };
}

sub statuses
{
	my ($round) = @_;
	return join ' ', map { $_->{status} } @{ $round->{results} };
}

sub send_reports { my (@reports) = @_; return statuses(round(\@reports)); }

# Describe the claim of a round, as in "1#2 alone" for the second attempt of task 1.
sub claimed
{
	my ($round) = @_;

	return join ' ', (map { "$_->{id}#$_->{attempt}" } @{ $round->{tasks} }),
	  grep { $round->{$_} } qw(alone needs_slot);
}

sub outcomes { return value(q{SELECT string_agg(coalesce(outcome, 'open'), ' ' ORDER BY id) FROM jobs}); }

sub failures
{
	return value(
		q{SELECT coalesce(string_agg(concat(id, '#', attempt, ':', sqlstate), ' ' ORDER BY id, attempt), '')
		FROM ruststream.failure});
}

# Let all leases expire, as after a crash of the worker.
sub crash
{
	$db->do(q{UPDATE jobs SET locked_until = now() - interval '1 s' WHERE locked_until IS NOT NULL});
	return;
}

# Let the first tasks lose two attempts.
sub crash_twice
{
	my ($count) = @_;

	foreach (1 .. 2)
	{
		claim($count);
		crash();
	}
	return;
}

# Let the updates of "jobs" that meet a condition run a statement.
sub on_update
{
	my ($condition, $statement, $kind) = @_;

	$db->do(
		"CREATE OR REPLACE FUNCTION meddle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN $statement; RETURN new; END'");
	$db->do(
		$kind
		? "CREATE CONSTRAINT TRIGGER meddle AFTER UPDATE ON jobs $kind FOR EACH ROW WHEN ($condition) EXECUTE FUNCTION meddle()"
		: "CREATE OR REPLACE TRIGGER meddle BEFORE UPDATE ON jobs FOR EACH ROW WHEN ($condition) EXECUTE FUNCTION meddle()"
	);
	return;
}

sub test_round
{
	new_queue(9, 'max_attempts => 5');
	$db->do(q{UPDATE jobs SET headers = '{"trace": "a"}', published_at = '2030-01-01 00:00:00.1239+00' WHERE id = 1});
	my $round = round([], 8);
	my @task = (undef, @{ $round->{tasks} });
	is_deeply(
		{ %{ $task[1] }, lease => undef },
		{
			id => '1',
			attempt => 1,
			lease => undef,
			payload => '1',
			headers => '{"trace": "a"}',
			partition_key => undef,
			idempotency_key => '1@1893456000123' . hash_of('jobs')
		},
		"$edition: a task has its payload, headers and idempotency key");
	is("@$round{qw(lease_ms wait_ms)}", '3600000 0', "$edition: a round has the length of leases, and more may be due");
	is($round->{workers_per_key}, 1, "$edition: a round has the limit for a key");

	$round = round(
		[
			report($task[1], 'ack'),
			report($task[2], 'extend'),
			report($task[3], 'failed', reason => 'no', sqlstate => 'P0002', delay => '1 h', worker => 'w:1'),
			report($task[4], 'snooze', delay => '1 h'),
			report($task[5], 'discard'),
			report($task[6], 'dead_letter'),
			report($task[7], 'unstarted'),
			report($task[8], 'interrupted'),
		],
		5);
	is(statuses($round), 'done extended done done done done done done', "$edition: each report has a result");
	is(claimed($round), '7#1 8#1 9#1', "$edition: the same call claims, and a hand-back costs no attempt");
	is(outcomes(), 'completed open open open discarded dead open open open', "$edition: the outcomes are applied");
	is(value(q{SELECT concat_ws(' ', message, sqlstate, worker) FROM ruststream.failure WHERE id = '3'}),
		'no P0002 w:1', "$edition: a failure has the fields of its report");
	is(send_reports(report($task[2], 'ack', tries => 2)), 'lost', "$edition: an extension replaces the lease");
	is(send_reports(report({ id => '2', lease => $round->{results}[1]{lease} }, 'ack')),
		'done', "$edition: its result has the new lease");
	is(round([])->{wait_ms}, undef, "$edition: a round without a claim has no time to wait");

	$db->do(q{SELECT ruststream.alter_subscription('jobs', poll_interval => '1 h')});
	$db->do(q{UPDATE jobs SET retry_after = now() + interval '15 s' WHERE id = 3});
	my $wait = round([], 1)->{wait_ms};
	my $left = value('SELECT extract(epoch FROM retry_after - clock_timestamp()) * 1000 FROM jobs WHERE id = 3');
	ok($wait >= $left - 1 && $wait <= 15_000, "$edition: an empty claim has the time until the next due task")
	  or diag($wait);

	$db->do(
		q{CREATE TABLE own (id text PRIMARY KEY, month int, locked_until timestamptz);
		INSERT INTO own VALUES ('a b/' || chr(228), 5);
		SELECT ruststream.attach_queue('own', id_column => 'id', locked_until_column => 'locked_until', delete_finished => true);
		SELECT ruststream.subscribe('own', 'own', NULL)});
	my $own = sub { return $json->decode(value(q{SELECT ruststream.exchange('own', free => 2)})) };
	my ($task) = @{ $own->()->{tasks} };
	is( $task->{idempotency_key},
		'a%20b%2F%C3%A4' . hash_of('own'),
		"$edition: the key encodes the id, and needs no published_at");
	is($json->decode($task->{payload})->{month}, 5, "$edition: without a payload column, the payload is the row");
	$db->do(q{UPDATE own SET locked_until = now() - interval '1 s'});
	ok($own->()->{alone}, "$edition: a crash is noticed without an attempt column");
	return;
}

sub test_isolation
{
	new_queue(8, 'max_attempts => 5');
	my @task = (undef, claim(7));
	$db->do(q{SELECT ruststream.cancel('jobs', 1); ALTER TABLE jobs ADD CHECK (id <> 3 OR outcome <> 'completed')});
	$other->do('BEGIN; SELECT FROM jobs WHERE id = 2 FOR UPDATE');
	my $round = round(
		[
			(map { report($task[$_], 'ack') } 1 .. 4),
			report($task[5], 'snooze', delay => 'soon'),
			report($task[6], 'explode'),
			report({ id => '7', lease => 'none' }, 'ack')
		]);
	is( statuses($round),
		'lost again refused done refused refused error',
		"$edition: a lost, locked or refused task fails no other");
	is($round->{results}[2]{sqlstate}, '23514', "$edition: a refusal has its error");
	is(failures(), '3#1:23514 5#1:22007 6#1:22023', "$edition: a refusal is the failure of its task");
	is(send_reports(report($task[2], 'extend')), 'again', "$edition: a locked row delays no extension");
	$other->do('ROLLBACK');
	is(send_reports(report($task[2], 'ack', tries => 2)), 'done', "$edition: the report succeeds after the lock");

	new_queue(3);
	@task = (undef, claim(3));
	on_update('new.id = 1', 'RAISE check_violation', 'INITIALLY DEFERRED');
	is( send_reports(report($task[2], 'ack'), report($task[1], 'extend'), report($task[3], 'extend')),
		'done again extended',
		"$edition: a deferred constraint that refuses an extension undoes no other report");

	new_queue(2);
	@task = claim(1);
	$db->do(
		'CREATE TABLE parent (id int UNIQUE); CREATE TABLE child (id int REFERENCES parent (id) INITIALLY DEFERRED)');
	on_update('true', 'INSERT INTO child VALUES (new.id); INSERT INTO parent VALUES (new.id)');
	$round = round([ report($task[0], 'extend') ], 1);
	is(statuses($round) . ' ' . claimed($round), 'extended 2#1', "$edition: a trigger may rely on a deferred key");

	new_queue(2);
	@task = (undef, claim(2));
	$db->do('UPDATE jobs SET locked_until = NULL');
	is(send_reports(report($task[1], 'ack'), report($task[2], 'snooze', delay => '0', tries => 2)),
		'refused lost', "$edition: a cleared lease is a failure, unless an earlier try may have cleared it");
	is(failures(), '1#1:55R01', "$edition: that failure is recorded");

	# A cancel acts as a statement_timeout does, but cannot hit the ack.
	my $cancel = 'PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(1000)';
	foreach my $case ([ '55P03', 'RAISE lock_not_available' ], [ '57014', $cancel ])
	{
		my ($code, $statement) = @$case;
		new_queue(2);
		@task = claim(1);
		on_update('new.id = 2', $statement);
		$round = round([ report($task[0], 'ack') ], 1);
		is( join(' ', statuses($round), $round->{error}{sqlstate}, claimed($round), outcomes()),
			"done $code  completed open",
			"$edition: a claim that fails with $code undoes no ack");
	}

	new_queue(4);
	@task = claim(3);
	on_update(q{new.id = 2 AND new.outcome = 'completed'}, 'PERFORM pg_sleep(1000)');
	$db->do(q{SET statement_timeout = '500 ms'});
	$round = round([ map { report($_, 'ack') } @task ], 1);
	is( join(' ', statuses($round), $round->{error}{sqlstate}, claimed($round)),
		'again again again 57014 ',
		"$edition: a timeout postpones the acks and the claim");
	# On a busy machine, the slow report may begin too late in a round to be blamed.
	for (my $tries = 2; @task && $tries < 50; $tries++)
	{
		my @results = @{ round([ map { report($_, 'ack', tries => $tries) } @task ])->{results} };
		@task = grep { shift(@results)->{status} eq 'again' } @task;
	}
	$db->do('RESET statement_timeout');
	is( outcomes() . ' ' . failures(),
		'completed open completed open 2#1:57014',
		"$edition: an ack that always times out fails only its task");

	new_queue(1);
	@task = claim(1);
	my $reason = q{a\u0000b\ud83dc\ud83d\ude00d\ude00\\\\u0000};
	round(qq{[{"id": "1", "lease": "$task[0]{lease}", "action": "failed", "reason": "$reason"}]});
	is(value('SELECT message FROM ruststream.failure'),
		"a?b?c\x{1F600}d?\\u0000", "$edition: only characters that cannot be stored are replaced");
	return;
}

sub test_conflicts
{
	new_queue(3, 'max_attempts => 2');
	my @task = (undef, claim(3));
	my $round = round([ report($task[1], 'failed', sqlstate => '40001', tries => 9) ]);
	is(statuses($round) . failures(), 'repeat', "$edition: a handler is repeated after a conflict");
	$task[1]{lease} = $round->{results}[0]{lease};
	on_update(q{new.outcome = 'completed'}, 'RAISE deadlock_detected');
	is( send_reports(
			report($task[1], 'failed', sqlstate => '40001', tries => 10),
			report($task[2], 'ack', tries => 9),
			report($task[3], 'ack', tries => 10)),
		'done again refused',
		"$edition: a conflict in the ack repeats only the ack");
	is(failures(), '1#1:40001 3#1:40P01', "$edition: the tenth conflict is a failure");

	new_queue(3, 'max_attempts => 1');
	@task = (undef, claim(3));
	send_reports(
		report($task[1], 'failed', sqlstate => '40001'),
		report($task[2], 'interrupted'),
		report($task[3], 'unstarted'));
	is(outcomes(), 'dead dead open', "$edition: a task with one attempt starts only once");
	return;
}

sub test_ahead
{
	foreach my $settings ('max_attempts => 3', '')
	{
		new_queue(6, $settings);
		is(claimed(round([], 1, 2)), '1#1 2#1 3#1', "$edition: a worker claims ahead with ($settings)");
	}
	$db->do('UPDATE jobs SET attempt = 2 WHERE id = 5');
	is(claimed(round([], 0, 3)), '4#1 needs_slot', "$edition: a retry is not claimed ahead");
	is(claimed(round([], 1, 3)), '5#2 6#1', "$edition: it is the next task for a free slot");

	# A sequence also counts the claims that are rolled back.  Rows of another group and delayed rows come first.
	new_queue(0, '', 'groups => true');
	$db->do(
		q{CREATE SEQUENCE leases;
		INSERT INTO jobs (id, group_name, attempt, priority, retry_after)
		VALUES (-1, 'other', 2, -1, now()), (-2, 'jobs', 2, -1, now() + '1 h');
		INSERT INTO jobs (id, group_name, attempt, retry_after)
		SELECT i, 'jobs', CASE WHEN i <= 4 OR i % 10 = 0 THEN 2 ELSE 1 END, now() FROM generate_series(1, 40) AS i});
	on_update('true', q{PERFORM nextval(''leases'')});
	# Use new sessions, because on a slow machine an old one could forget that it has met a retry.
	my @sizes = map { $db = connect_as('app'); scalar claim(2, 100) } 1 .. 4;
	is( "@sizes, " . value('SELECT last_value FROM leases'),
		'2 7 10 10, 29',
		"$edition: a round claims no retry only to roll it back");

	foreach my $case (
		['max_attempts => 2'], ['rate_limit => 1000'],
		[ 'rate_limit_per_key => 1000, fair => true', 'partition_key => true' ],
		[ '', 'partition_key => true' ])
	{
		new_queue(3, @$case);
		is(claimed(round([], 0, 2)), 'needs_slot', "$edition: nothing is claimed ahead with (@$case)");
		is(claimed(round([], 1, 2)), '1#1 needs_slot', "$edition: but a free slot is filled");
	}

	new_queue(0, q{on_error => 'retry'}, 'groups => true, fifo => true');
	$db->do(q{SELECT ruststream.publish('jobs', '1', 'jobs') FROM generate_series(1, 2)});
	my $round = round([], 2, 2);
	is(claimed($round), '1#1 needs_slot', "$edition: a FIFO group has one running task");
	is( claimed(round([ report($round->{tasks}[0], 'ack') ], 2)),
		'2#1 needs_slot',
		"$edition: the round of its ack claims the next task");

	new_queue(9, q{rate_limit => 150, rate_period => '1 min'});
	is(scalar(claim(9)), 3, "$edition: a claim takes one second of a rate limit");

	# Each of these characters takes 7 bytes in the result.
	new_queue(0);
	$db->do(q{SELECT ruststream.publish('jobs', to_jsonb(repeat(chr(1), n))) FROM unnest('{1,9200000,1}'::int[]) AS n});
	is(claimed(round([], 3)), '1#1', "$edition: a claim ends before 64 MB");
	$db->do(q{SELECT ruststream.exchange('jobs', free => 3) IS NULL});
	is(claimed(round([], 3)), '3#1', "$edition: a larger task comes singly");
	return;
}

# Serve "jobs" until no task is open, with four slots and $ahead more.  Task 3 crashes the worker.  Return the claims.
sub serve_with_crashes
{
	my ($ahead) = @_;
	my (@claims, @reports);

	while (outcomes() =~ /open/ && @claims < 50)
	{
		my $round = round([ splice @reports ], 4, $ahead);
		my @tasks = @{ $round->{tasks} };
		push @claims, claimed($round) =~ s/ needs_slot//r if @tasks;
		if (grep { $_->{id} eq '3' } @tasks)
		{
			crash();
		}
		else
		{
			@reports = map { report($_, 'ack') } @tasks;
		}
	}
	return join ', ', @claims;
}

sub test_crashes
{
	new_queue(5, 'max_attempts => 4');
	is( serve_with_crashes(1),
		'1#1 2#1 3#1 4#1 5#1, 1#2 2#2 3#2 4#2, 1#3 alone, 2#3 alone, 3#3 alone, 3#4 alone, 4#3 alone, 5#2',
		"$edition: after one crash, tasks start together, and after two, each runs alone");
	is(outcomes(), 'completed completed dead completed completed', "$edition: only the crashing task is dead");
	is( failures() =~ s/:55R01//gr,
		'1#1 1#2 2#1 2#2 3#1 3#2 3#3 3#4 4#1 4#2 5#1',
		"$edition: it has cost the others at most two attempts each");

	new_queue(3, 'max_attempts => 2');
	is( serve_with_crashes(0),
		'1#1 2#1 3#1, 1#2 alone, 2#2 alone, 3#2 alone',
		"$edition: a last attempt runs alone after one crash");

	new_queue(2, 'max_attempts => 5');
	send_reports(map { report($_, 'failed') } claim(2));
	claim(2);
	crash();
	my $together = round([], 2);
	is(claimed($together), '1#3 2#3', "$edition: an ordinary failure is no lost attempt");
	send_reports(map { report($_, 'unstarted', delay => '1 h') } @{ $together->{tasks} });
	crash();
	$together = round([], 2);
	is(claimed($together), '1#3 2#3', "$edition: nor is a hand-back");
	$together = round([ map { report($_, 'failed') } @{ $together->{tasks} } ], 2);
	is(claimed(round([ map { report($_, 'failed') } @{ $together->{tasks} } ], 2)),
		'1#5 alone', "$edition: an earlier crash counts for the last attempt");

	new_queue(4, 'max_attempts => 2, rate_limit => 100');
	serve_with_crashes(0);
	is( outcomes() . ' ' . failures(),
		'completed completed dead completed 1#1:55R01 2#1:55R01 3#1:55R01 3#2:55R01 4#1:55R01',
		"$edition: that also holds with a rate limit");

	new_queue(3, 'max_attempts => 1');
	is(serve_with_crashes(0), '1#1 2#1 3#1', "$edition: with one attempt, no task starts again");

	# Tasks 1 and 3 have failed before, so the crash hits their last attempts.
	new_queue(3, 'max_attempts => 2');
	send_reports(map { report($_, $_->{id} eq '2' ? 'unstarted' : 'failed') } claim(3));
	like(serve_with_crashes(0), qr/^[^,]*, 2#2 alone$/, "$edition: no task starts more often than max_attempts");
	is(outcomes(), 'dead completed dead', "$edition: a task that has lost its last attempt is dead");

	$db->do('UPDATE jobs SET processed_at = NULL, outcome = NULL WHERE id = 3');
	is(serve_with_crashes(0), '3#3 alone', "$edition: if an UPDATE reopens it, it starts once more");

	new_queue(3, 'max_attempts => 2, rate_limit => 100');
	send_reports(map { report($_, $_->{id} eq '3' ? 'failed' : 'unstarted') } claim(3));
	unlike(serve_with_crashes(0), qr/3#3/, "$edition: a rate limit gives no further attempt behind a lone task");

	new_queue(2, 'max_attempts => 5');
	crash_twice(1);
	send_reports(report(claim(1), 'unstarted'));
	my $round = round([], 2);
	is(claimed($round), '1#3 alone', "$edition: a hand-back does not hide a crash");
	send_reports(report($round->{tasks}[0], 'failed'));
	is(claimed(round([], 2)), '2#1 needs_slot', "$edition: a claim stops before a task that must run alone");
	is(claimed(round([], 2)), '1#4 alone', "$edition: an ordinary failure does not hide a crash either");

	new_queue(2, 'max_attempts => 2');
	claim(1);
	crash();
	is( claimed(round([ report(claim(1), 'unstarted', delay => '1 h') ], 2)),
		'2#1 needs_slot',
		"$edition: a hand-back with a delay lets other tasks pass");
	$db->do(q{UPDATE jobs SET locked_until = now() WHERE id = 1});
	is(claimed(round([], 2)), '1#2 alone needs_slot', "$edition: the task then has the same attempt, and runs alone");

	new_queue(0, 'max_attempts => 2', 'partition_key => true');
	my $publish = q{SELECT ruststream.publish('jobs', '1', partition_key => 'k'::text, priority => ?)};
	value($publish, 5);
	claim(1);
	crash();
	value($publish, 1);
	is( claimed(round([ report(claim(1), 'ack') ], 2)),
		'1#2 alone needs_slot',
		"$edition: nor does the claim of another task of the key");

	new_queue(1, 'max_attempts => 2');
	$db->do('UPDATE jobs SET attempt = 7');
	is(claimed(round([], 1)), '1#7 needs_slot', "$edition: without a crash, a task above max_attempts runs");

	new_queue(1);
	claim(1);
	crash();
	$round = round([], 1, 0, ['1']);
	is(claimed($round) . $round->{error}{sqlstate} . failures(),
		'55000', "$edition: a worker does not claim a task that it still runs");
	is(claimed(round([], 1)), '1#2', "$edition: another worker claims it");
	crash();
	is(claimed(round([], 1)), '1#3 alone', "$edition: without max_attempts, a task also runs alone after two crashes");

	new_queue(0, '', 'partition_key => true');
	value($publish, 5);
	claim(1);
	crash();
	value($publish, 1);
	$round = round([], 1, 0, ['1']);
	is(claimed($round) . ($round->{error}{sqlstate} // '') . failures(),
		'55000', "$edition: nor does a worker revoke its own lease for a more urgent task of the key");
	is(claimed(round([], 1)), '2#1 needs_slot', "$edition: another worker does");
	value(q{SELECT ruststream.publish('jobs', '1', partition_key => 'other'::text)});
	is(claimed(round([], 1, 0, ['1'])), '3#1 needs_slot', "$edition: a lease that is lost already stops no claim");
	return;
}

sub test_atomic
{
	my $timeout = 0;
	my $commit = sub {
		my @tasks = @_;
		$db->do("BEGIN; INSERT INTO effect VALUES (1); SET LOCAL statement_timeout = $timeout");
		my $error = error_of(
			q{SELECT ruststream.exchange('jobs', ?, atomic => true)},
			$json->encode([ map { report($_, 'ack') } @tasks ]));
		$db->do('COMMIT');
		return join ' ', $error || (), value('SELECT count(*) FROM effect'), outcomes();
	};

	new_queue(4);
	$db->do('CREATE TABLE effect (n int)');
	my @task = (undef, claim(4));
	$db->do(q{SELECT ruststream.cancel('jobs', 4)});
	is($commit->(@task[ 1, 4 ]), '55R01 0 open open open cancelled', "$edition: a lost task fails a shared commit");
	is($commit->($task[4]), '55R01 0 open open open cancelled', "$edition: and its own transaction");
	$other->do('BEGIN; SELECT FROM jobs WHERE id = 2 FOR UPDATE');
	is($commit->(@task[ 1, 2 ]), '55P03 0 open open open cancelled', "$edition: a shared commit waits for no lock");
	$timeout = 200;
	like($commit->($task[2]), qr/^57014 /, "$edition: a single ack waits for it");
	$timeout = 0;
	$other->do('ROLLBACK');
	is($commit->(@task[ 1, 2 ]), '1 completed completed open cancelled', "$edition: acks share a commit with writes");
	is($commit->($task[3]), '2 completed completed completed cancelled', "$edition: so does a single ack");
	return;
}

sub test_errors
{
	new_queue(1);
	$db->do(q{SELECT ruststream.subscribe('locks', ruststream.create_queue('locks'), NULL)});
	my $snooze = '[{"id": "1", "lease": "1", "action": "snooze"}]';
	my %errors = (
		q{'missing'} => '42704',
		q{'locks'} => '22023',
		q{'jobs', NULL} => '22004',
		q{'jobs', '{}'} => '22023',
		q{'jobs', '[1]'} => '22023',
		q{'jobs', '[{"id": "1", "action": "ack"}]'} => '22023',
		q{'jobs', '[{"id": 1, "lease": "1", "action": "ack"}]'} => '22023',
		q{'jobs', free => -1} => '22023',
		q{'jobs', free => 1, atomic => true} => '22023',
		"'jobs', '$snooze', atomic => true" => '22023',
		q{'jobs', free => 2147483647, ahead => 2147483647} => '',);
	is(error_of("SELECT ruststream.exchange($_)"), $errors{$_}, "$edition: exchange($_)") foreach sort keys %errors;
	foreach my $case ([ 'READ ONLY', '25006' ], [ 'ISOLATION LEVEL REPEATABLE READ', '0A000' ])
	{
		$db->do("BEGIN $case->[0]");
		is(error_of("SELECT ruststream.exchange('jobs', '$snooze')"), $case->[1],
			"$edition: $case->[0] fails the call");
		$db->do('ROLLBACK');
	}
	$node->safe_psql($edition,
		q{SET session_replication_role = replica; UPDATE ruststream_internal.subscription SET owner = 0 WHERE name = 'locks'}
	);
	$db = connect_as('watching_member');
	is(error_of(q{SELECT ruststream.exchange('jobs')}), '', "$edition: another subscription may have lost its owner");
	$node->safe_psql($edition,
		($edition eq 'plain' ? 'SET ROLE app;' : '') . q{SELECT ruststream.unsubscribe('locks')});
	$db = connect_as('watcher');
	is(error_of("SELECT ruststream.exchange('jobs', '$snooze')"), '42501', "$edition: a monitoring role is refused");
	$db = connect_as('app');
	return if $edition ne 'plain';

	# The extension deletes the subscription with its table.
	$db->do('BEGIN; CREATE TABLE successor (LIKE jobs); DROP TABLE jobs; ALTER TABLE successor RENAME TO jobs');
	is(round([], 1)->{error}{sqlstate}, '42P01', 'a replaced table fails only the claim');
	$db->do('DROP TABLE jobs');
	is(error_of(q{SELECT ruststream.exchange('jobs')}), '42P01', 'a dropped table fails the call');
	$db->do('ROLLBACK');
	return;
}

sub test_session
{
	my $settings = q{SELECT concat_ws(' ', current_setting('search_path'), current_setting('lock_timeout'))};

	new_queue(4);
	$db->do('CREATE SCHEMA mine; CREATE TABLE mine.seen (id bigint); SET search_path = mine, pg_catalog, public');
	# Our code must not find these operators, but the trigger must find its table.
	$db->do(
		q{CREATE FUNCTION mine.trap(text, text) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RAISE $$trap$$; END';
		CREATE OPERATOR mine.= (FUNCTION = mine.trap, LEFTARG = text, RIGHTARG = text)});
	on_update('true', 'INSERT INTO seen VALUES (new.id)');
	$db->do('BEGIN');
	my @task = claim(4);
	is( send_reports(map { report($task[$_], (qw(ack extend unstarted failed))[$_]) } 0 .. 3),
		'done extended done done',
		"$edition: triggers run under the caller's search path");
	is(value($settings), 'mine, pg_catalog, public 0', "$edition: a round leaves no setting in its transaction");
	$db->do('COMMIT');
	is( value(
			'SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype OPERATOR(pg_catalog.=) ?',
			'advisory'),
		0,
		"$edition: nor a lock in its session");
	$db = connect_as('app');

	# In the extension, the owner of a subscription needs three privileges.  The plain edition needs a member.
	new_queue(2);
	if ($edition eq 'extension')
	{
		$db->do(q{SELECT ruststream.unsubscribe('jobs'); GRANT SELECT, UPDATE, DELETE ON jobs TO worker});
		connect_as('worker')->do(q{SELECT ruststream.subscribe('jobs', 'jobs', NULL, lease => '1 h')});
	}
	my $role = $edition eq 'extension' ? 'worker' : 'member';
	$db = connect_as($role);
	crash_twice(2);
	my @reports;
	foreach my $expected ('1#3 alone', '2#3 alone', '')
	{
		$db = connect_as($role);
		my $round = round([ splice @reports ], 2, 1);
		is(claimed($round) . ($round->{error}{message} // ''), $expected, "$edition: the fewest grants suffice");
		@reports = map { report($_, 'ack') } @{ $round->{tasks} };
	}
	is(outcomes(), 'completed completed', "$edition: also if each round has another session");
	return;
}

# Return how many entries of one of our tables and of its indexes the code reads.
sub reads_of
{
	my ($table, $code) = @_;
	my $reads = qq{SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
		WHERE relnamespace = 'ruststream_internal'::regnamespace AND starts_with(relname, '$table')};

	$db->begin_work;
	my $before = value($reads);
	$code->();
	my $count = value($reads) - $before;
	$db->commit;
	return $count;
}

sub test_costs
{
	$db = connect_as('app');
	new_queue(1, 'max_attempts => 9', 'partition_key => true');
	$node->safe_psql(
		$edition,
		q{INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, row_id, sqlstate)
		SELECT now(), id, name, queue, -i, '55R01'
		FROM ruststream_internal.subscription, generate_series(1, 1000) AS i});
	my $round = round([ report(claim(1), 'failed') ], 1);
	cmp_ok(reads_of(failure_history => sub { $round = round([ report($round->{tasks}[0], 'failed') ], 1, 0, ['7']) }),
		'<', 200, "$edition: a failure and its retry read little of the history");
	is(claimed($round), '1#3 needs_slot', "$edition: that round has claimed the retry");

	is($node->safe_psql($edition, <<'SQL'), "t\n1", "$edition: a long traceback is cut once");
BEGIN;
SET track_functions = pl;
ALTER FUNCTION pg_catalog.right RENAME TO cut;
CREATE FUNCTION pg_catalog.right(text, integer) RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN cut($1, $2); END';
SELECT (ruststream.failed('no', detail => 'y' || repeat('x', 8000))).detail = repeat('x', 8000);
SELECT pg_stat_get_xact_function_calls('pg_catalog.right'::regproc);
ROLLBACK;
SQL
	ok( value(
			q{SELECT bool_and(octet_length(f.detail) BETWEEN 7500 AND 8000 AND f.detail = right(d, length(f.detail)))
			FROM unnest('{233,8364,128512}'::int[]) AS c, concat(repeat('x', 5000), repeat(chr(c), 5000), 'end') AS d,
				ruststream.failed('no', detail => d) AS f}),
		"$edition: a traceback with multibyte characters keeps nearly 8,000 bytes of its end");

	new_queue(3, '', 'retention => NULL');
	$node->safe_psql(
		$edition,
		q{INSERT INTO ruststream_internal.subscription OVERRIDING SYSTEM VALUE
		SELECT c.* FROM ruststream_internal.subscription AS s, generate_series(1001, 1300) AS i,
			jsonb_populate_record(s, jsonb_build_object('id', i, 'name', i)) AS c;
		ANALYZE ruststream_internal.subscription});
	my ($task) = claim(1);
	my $reset = 'SELECT ruststream_internal.reset_session(ruststream_internal.save_settings())';
	$db->do($reset);
	cmp_ok(
		reads_of(
			subscription => sub { ($task) = @{ round([ report($task, 'ack') ], 1, 1)->{tasks} }; $db->do($reset) }),
		'<', 100,
		"$edition: neither a round nor a reset reads all subscriptions");
	$node->safe_psql($edition, 'DELETE FROM ruststream_internal.subscription WHERE id > 1000');
	return if $edition ne 'plain';

	my $remembered = 'SELECT ruststream_internal.remembered_settings()::text';
	my $before = value($remembered);
	$db->do($reset);
	is(value($remembered), $before, 'the reset keeps what the session remembers');
	like($before, qr/noted_\d+,\d/, 'that includes the settings of its claims');

	$db = connect_as('app');
	$db->do(q{SELECT ruststream.settle('jobs', ?, lease => ?)}, undef, @$task{qw(id lease)});
	unlike(value($remembered), qr/session\.\w+_\d/, 'an ack leaves no setting per subscription for the resets');
	return;
}

$node->safe_psql(
	'postgres', 'CREATE ROLE app LOGIN; CREATE ROLE worker LOGIN; CREATE ROLE member LOGIN IN ROLE app;
	CREATE ROLE watcher LOGIN IN ROLE pg_monitor; CREATE ROLE watching_member LOGIN IN ROLE pg_monitor, app');
foreach my $name (qw(extension plain))
{
	$edition = $name;
	my $install = $edition eq 'plain' ? 'SET ROLE app;' . slurp_file(plain_script()) : 'CREATE EXTENSION ruststream';
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'");
	$node->safe_psql($edition, $install);
	($db, $other) = map { connect_as('app') } 1 .. 2;
	test_round();
	test_isolation();
	test_conflicts();
	test_ahead();
	test_crashes();
	test_atomic();
	test_errors();
	test_session();
	test_costs();
}

$node->safe_psql('postgres', q{CREATE DATABASE latin OWNER app TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'});
$node->safe_psql('latin', 'CREATE EXTENSION ruststream');
$db = connect_as('app', 'latin');
new_queue(1);
send_reports(report(claim(1), 'failed', reason => "\x{e4}\x{20ac}\x{1F600}"));
is(value(q{SELECT message = chr(228) || '??' FROM ruststream.failure}), 1, 'LATIN1 keeps the characters that it has');

done_testing();
