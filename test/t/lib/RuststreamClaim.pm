# Tests of workers outside the server and of ruststream.work, for the extension and for the plain SQL edition.
package RuststreamClaim;

use strict;
use warnings;

use Exporter 'import';
use Test::More;

our @EXPORT = qw(test_claims test_work);

# $run->($role, @statements) executes each statement separately and returns the output of psql.  In
# list context, it also returns standard error.  The role app owns the schema app with the table
# done (id bigint, word text).
sub test_claims
{
	my ($run) = @_;
	my $error;

	$run->('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('outside', retention => '0'), ruststream.create_queue('leased', 'lease', retention => '0'), ruststream.create_queue('keyed', 'advisory_lock', lock_key => '{id}', retention => '0'),
	ruststream.create_queue('ordering_group', groups => true, fifo => true, retention => '0');
SELECT ruststream.subscribe(q, q::regclass, NULL, retry_delay => '1 h') FROM unnest('{outside,leased}'::text[]) AS q;
CREATE FUNCTION ignore_keyed(task jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('keyed', 'keyed', 'ignore_keyed', workers => 0);
SELECT ruststream.subscribe('ordering_group', 'ordering_group', NULL, group_name => '*', on_error => 'retry_after');
SELECT ruststream.publish(q::regclass, to_jsonb(i)) FROM generate_series(1, 4) AS i, unnest('{outside,leased,keyed}'::text[]) AS q;
SELECT ruststream.publish('ordering_group', to_jsonb(i), g) FROM generate_series(1, 2) AS i, unnest('{a,b}'::text[]) AS g;
SQL

	is( $run->(
			'app',
			'BEGIN',
			q{SELECT id, attempt, payload FROM ruststream.claim('outside')},
			q{SELECT id FROM ruststream.claim('outside')},
			q{SELECT ruststream.settle('outside', '1')},
			'SAVEPOINT s',
			q{INSERT INTO app.done VALUES (2, 'undone')},
			'ROLLBACK TO s',
			q{SELECT ruststream.settle('outside', '2', ruststream.failed('broken', 'XX001'))},
			'COMMIT',
			q{SELECT id, attempt, retry_after > published_at FROM app.outside ORDER BY id},
			q{SELECT id, sqlstate, message FROM ruststream.failure WHERE subscription = 'outside'}),
		"1|1|1\n2\nt\nf\n2|2|t\n3|1|f\n4|1|f\n2|XX001|broken",
		'a worker claims rows and settles them');

	(undef, $error) = $run->('app', q{SELECT ruststream.settle('outside', '3')});
	like($error, qr/row 3 is not claimed by this transaction/, 'a worker cannot settle a row that it has not claimed');
	(undef, $error) =
	  $run->('app', q{SELECT id FROM ruststream.claim('outside')}, q{SELECT ruststream.settle('outside', '3')});
	like(
		$error,
		qr/row 3 is not claimed by this transaction/,
		'a worker cannot settle a row that another transaction of its session has claimed');
	(undef, $error) = $run->('app', q{SELECT ruststream.claim('keyed')});
	like($error, qr/rows of queue app.keyed cannot be claimed/, 'rows of the advisory lock form cannot be claimed');
	(undef, $error) =
	  $run->('app', 'BEGIN ISOLATION LEVEL REPEATABLE READ', q{SELECT ruststream.claim('ordering_group')});
	like($error, qr/can only be claimed at read committed/, 'rows of FIFO groups cannot be claimed at repeatable read');
	(undef, $error) = $run->('app', q{CALL ruststream.drain('outside')});
	like($error, qr/subscription "outside" has no handler/, 'a subscription without a handler cannot be drained');

	(undef, $error) = $run->(
		'app',
		'SET search_path = app',
		'CREATE TABLE month (number integer PRIMARY KEY DEFERRABLE INITIALLY DEFERRED)',
		'INSERT INTO month VALUES (1)',
		q{SELECT ruststream.create_queue('checked', retention => '0')},
		q{SELECT ruststream.subscribe('checked', 'checked', NULL)},
		q{SELECT ruststream.publish('checked', '1')},
		'BEGIN',
		q{SELECT id FROM ruststream.claim('checked')},
		'SAVEPOINT s',
		'INSERT INTO month VALUES (1)',
		q{SELECT ruststream.settle('checked', '1')},
		'ROLLBACK TO s',
		q{SELECT ruststream.settle('checked', '1', ruststream.failed('twice', '23505'))},
		'COMMIT');
	like(
		$error,
		qr/duplicate key value violates unique constraint "month_pkey"/,
		'a settlement checks the deferred constraints of the handler');
	is($run->('app', 'SELECT attempt FROM app.checked'), '2', 'the worker can report the violation');

	# Claim one row of each group.  A later transaction finds no due row, and its claim keeps no group locks.
	is( $run->(
			'app',
			'BEGIN',
			q{SELECT string_agg(payload::text, ',') FROM ruststream.claim('ordering_group', 10)},
			q{SELECT count(*) FROM ruststream.claim('ordering_group', 10)},
			q{SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ExclusiveLock'},
			'ROLLBACK',
			q{UPDATE app.ordering_group SET retry_after = 'infinity'},
			'BEGIN',
			q{SELECT count(*) FROM ruststream.claim('ordering_group')},
			q{SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ExclusiveLock'}),
		"1,1\n0\n4\n0\n0",
		'a claim takes the head of each group, and keeps only the group locks of the rows that it returns');

	my ($id, $lease) = split /\|/, $run->('app', q{SELECT id, lease FROM ruststream.claim('leased')});
	my $extended = $run->('app', qq{SELECT ruststream.extend('leased', '$id', '$lease')});
	(undef, $error) = $run->(
		'app', 'BEGIN',
		q{INSERT INTO app.done VALUES (9, 'late')},
		qq{SELECT ruststream.settle('leased', '$id', lease => '$lease')}, 'COMMIT');
	like($error, qr/the lease of row $id is lost/, 'a worker that has lost its lease cannot settle');
	is($run->('app', q{SELECT count(*) FROM app.done WHERE word = 'late'}),
		'0', 'the writes of a handler that has lost its lease are undone');
	(undef, $error) = $run->('app', qq{SELECT ruststream.settle('leased', '$id', lease => '$extended')});
	is($error, '', 'the row can be settled with its extended lease');
	$run->('app', q{CALL ruststream.wait('leased', '1 min')});
	is($run->('app', q{SELECT count(*) FROM app.leased WHERE locked_until IS NULL}),
		'3', 'wait returns when a row is due, and does not claim it');
	test_one_transaction($run, $_) for qw(row_lock lease);
	test_retries($run, $_) for qw(row_lock lease);
	test_unserved($run);
	test_heartbeats($run);
	test_revoked_leases($run);
	test_release($run);
	test_refusals($run);
	test_bad_rows($run);
	test_sessions($run);
	test_encoding($run);
	test_conflicts($run, $_) for qw(row_lock lease);
	return;
}

# Create a queue with a subscription of the same name, without a handler, and with two tasks.
sub queue
{
	my ($name, $options, $settings) = map { $_ // '' } @_[ 0 .. 2 ];
	return (
		'SET search_path = app',
		"DO \$\$BEGIN PERFORM ruststream.create_queue('$name' $options, retention => '0'), ruststream.subscribe('$name', '$name'::text::regclass, NULL $settings);"
		  . " INSERT INTO $name (payload) VALUES ('1'), ('2'); END\$\$");
}

# A test framework runs all tasks of a test in one transaction.
sub test_one_transaction
{
	my ($run, $form) = @_;
	my $name = "tested_$form";
	my $deliver = sub {
		"SELECT id, attempt, ruststream.settle('$name', id, ruststream.$_[0], lease) FROM ruststream.claim('$name')";
	};
	my @begin = ('BEGIN', queue($name, ", '$form'", q{, retry_delay => '1 h', max_attempts => 3}));

	is( $run->(
			'app', @begin,
			$deliver->('discard()'), $deliver->('retry()'),
			$deliver->(q{failed('no')}), $deliver->('ack()'),
			"UPDATE $name SET retry_after = 'epoch'", $deliver->(q{failed('no')}),
			$deliver->('ack()')),
		"1|1|t\n2|1|f\n2|2|f\n2|3|t",
		"$form: a transaction claims a retried row again when it is due, and settle says whether the task has ended");
	is( $run->(
			'app', @begin,
			"SELECT FROM ruststream.alter_subscription('$name', on_error => 'retry')",
			($deliver->(q{failed('no')})) x 3),
		"1|1|f\n2|1|f",
		"$form: it skips a failed row for retry_delay, even if the row is due");
	# A slow machine may need the whole delay between the settlement and the claim.
	is( $run->(
			'app',
			@begin,
			"DELETE FROM $name WHERE id = 2",
			"SELECT FROM ruststream.alter_subscription('$name', on_error => 'retry', retry_delay => '200 ms')",
			"SELECT quote_nullable(lease) AS lease FROM ruststream.claim('$name') \\gset\nSELECT clock_timestamp() AS failed_at FROM pg_sleep(0.2) \\gset\n"
			  . "SELECT ruststream.settle('$name', '1', ruststream.failed('no'), :lease)",
			"SELECT count(*) = 0 OR clock_timestamp() >= timestamptz :'failed_at' + '200 ms' FROM ruststream.claim('$name')"
		),
		"f\nt",
		"$form: that delay begins at the failure, not at the claim");
	is( $run->(
			'app',
			@begin,
			$deliver->(q{failed('no', '22012', E'a\nb')}),
			$deliver->(q{failed('no', detail => repeat('é', 9000) || 'end')}),
			"SELECT sqlstate, right(detail, 3), octet_length(detail) BETWEEN 7000 AND 8000 FROM ruststream.failure WHERE subscription = '$name' ORDER BY id"
		),
		"1|1|f\n2|1|f\n22012|a\nb|f\nP0001|end|t",
		"$form: a failure keeps the end of its detail");
	is( $run->(
			'app', @begin,
			$deliver->(q{failed('no', 'crazy', 'first')}),
			$deliver->(q{failed('no', E'two\nlines', 'second')}),
			"SELECT sqlstate, detail FROM ruststream.failure WHERE subscription = '$name' ORDER BY id"),
		"1|1|f\n2|1|f\nP0001|first\nP0001|second",
		"$form: a failure with an invalid SQLSTATE gets the default one");

	my ($out, $error) = $run->(
		'app',
		@begin,
		'CREATE TABLE node (id integer PRIMARY KEY, parent integer REFERENCES node INITIALLY DEFERRED)',
		$deliver->('ack()'),
		'INSERT INTO node VALUES (2, 1)',
		'INSERT INTO node VALUES (1)',
		$deliver->('retry()'),
		'INSERT INTO node VALUES (4, 3) RETURNING id',
		$deliver->('ack()'));
	is($out, "1|1|t\n2|1|f\n4", "$form: constraints are deferred again after a settlement");
	like($error, qr/Key \(parent\)=\(3\) is not present/, "$form: the next settlement checks them");
	return;
}

sub test_retries
{
	my ($run, $form) = @_;
	my $name = "retried_$form";
	my $retry =
	  "SELECT id FROM ruststream.claim('$name') AS c, ruststream.settle('$name', c.id, ruststream.retry(), c.lease)";
	my $resume = "SELECT FROM ruststream.resume('$name')";
	my $ids = sub { join ' ', split ' ', scalar $run->('app', @_) };

	is($ids->(queue($name, ", '$form'", q{, retry_delay => '1 h'}), ($retry) x 5, $resume, $retry),
		'1 2 1 2 1', "$form: retried rows take turns, and then wait until resume");
	is($ids->($resume, 'BEGIN', ($retry) x 3, 'ROLLBACK'), '1 2 1', "$form: they also take turns in one transaction");
	is( $ids->(
			"DELETE FROM app.$name WHERE id = 2",
			"SELECT FROM ruststream.alter_subscription('$name', retry_delay => '1 ms')",
			($retry, "CALL ruststream.wait('$name', '1 min')") x 3),
		'1 1 1',
		"$form: wait returns after the backoff");
	return;
}

sub test_unserved
{
	my ($run) = @_;
	my $state = q{SELECT state FROM ruststream.status WHERE subscription = 'lonely'};

	is($run->('app', queue('lonely', q{, 'lease'}), $state),
		'ok', 'a task that has just become due needs no worker yet');
	is($run->('app', q{UPDATE app.lonely SET retry_after = 'epoch', published_at = now() - interval '1 h'}, $state),
		'unserved', 'an old task does');
	like(
		$run->('app', q{SELECT cause, explanation FROM ruststream.why('app.lonely', '1')}),
		qr/^no_workers\|.*start a worker that calls ruststream.claim/,
		'why says what to start');
	is( $run->(
			'app',
			q{SELECT id, lease FROM ruststream.claim('lonely') \gset} . "\n$state",
			q{SELECT ruststream.settle('lonely', :'id', lease => :'lease')}, $state),
		"behind\nt\nbehind",
		'a worker counts while it has a lease, and after its settlement');

	my $look = sub { "SELECT state FROM ruststream.status WHERE subscription = '$_[0]'" };
	my $age = sub { "UPDATE $_[0] SET retry_after = 'epoch', published_at = now() - interval '1 h'" };
	is( $run->(
			'app', queue('watched'),
			$age->('watched'), $look->('watched'),
			q{CALL ruststream.wait('watched', '1 h')}, $look->('watched')),
		"unserved\nbehind",
		'a worker that waits counts');
	is( $run->(
			'app', queue('crashing', q{, 'lease'}),
			$age->('crashing'), $look->('crashing'),
			q{SELECT id FROM ruststream.claim('crashing')}, 'UPDATE crashing SET locked_until = NULL',
			$look->('crashing')),
		"unserved\n1\nbehind",
		'so does a worker that has claimed a lease and crashed');
	return;
}

sub test_heartbeats
{
	my ($run) = @_;
	my $beat = sub { "SELECT ruststream.heartbeat('web', $_[0], 'epoch', '$_[1]')" };
	my $list = 'SELECT subscription, host, pid, slots, free_slots, running, tasks'
	  . ' FROM ruststream.external_workers ORDER BY 1, 3';
	my $idle = '{"slots": 1, "free_slots": 1, "tasks": []}';
	my $full = '{"slots": 1, "free_slots": 0, "tasks": []}';
	my $running = '{"slots": 1, "free_slots": 0, "tasks": ["1"]}';

	$run->('app', queue('served', q{, 'lease'}), queue('starved'));
	is( $run->(
			'app',
			$beat->(7, qq({"served": $idle, "starved": $idle, "missing": $idle})),
			$beat->(7, qq({"served": $running, "starved": $full})), $list),
		"2\n2\nserved|web|7|1|0|1|{1}\nstarved|web|7|1|0|0|{}",
		'a heartbeat replaces the previous one in all subscriptions, and skips a missing subscription');
	my $why = q{SELECT cause, explanation FROM ruststream.why('app.starved', 1)};
	$run->('app', q{UPDATE app.starved SET retry_after = 'epoch', published_at = now() - interval '2 min'});
	is( $run->(
			'app', q{SELECT t.state, t.workers, s.workers FROM ruststream_internal.full_status AS t
		JOIN ruststream.stat_subscription AS s USING (subscription) WHERE subscription = 'starved'}),
		'ok|1|1',
		'a worker that is full with another queue counts');
	like(
		$run->('app', $why),
		qr/^busy\|.*full, such as worker 7 on host web.* concurrency/,
		'why says that it is full, and names the setting');
	like($run->('app', $beat->(8, qq({"starved": $idle})), $why, $beat->(8, '{"starved": null}')),
		qr/^ready\|/m, 'unless another worker has a free slot');
	like(
		$run->('app', q{SELECT FROM ruststream.claim('served')}, $why =~ s/starved/served/r),
		qr/^leased\|.*Worker 7 on host web/m,
		'why names the worker of a task');
	is($run->('app', $beat->(7, '{"served": null, "starved": null}'), $list), '2', 'a worker signs off');
	like($run->('app', $why), qr/^no_workers\|/, 'why then says that a worker is missing');

	$run->(
		'app',
		q{CREATE FUNCTION app.yearly() RETURNS void LANGUAGE sql AS ''},
		q{SELECT ruststream.schedule('yearly', '@yearly', 'app.yearly')});
	is($run->('app', $beat->(7, qq({"yearly": $full})), $list),
		"1\nyearly|web|7|1|0|0|{}", 'a heartbeat can name a schedule');
	$run->('app', q{SELECT ruststream.unschedule('yearly')});

	for my $bad ('[]', '{"served": 1}', '{"served": {"slots": -1, "free_slots": 0, "tasks": []}}')
	{
		like(($run->('app', $beat->(7, $bad)))[1], qr/invalid subscriptions in a heartbeat/, "$bad is refused");
	}
	return;
}

# An expired lease ends when a more urgent row of its ordering group is claimed, even if that row is settled already.
sub test_revoked_leases
{
	my ($run) = @_;
	my %lease;

	$run->('app', 'SET search_path = app', <<'SQL');
SELECT ruststream.create_queue('by_key', 'lease', groups => true, partition_key => true, isolation => 'read_committed', retention => '0'),
	ruststream.create_queue('by_group', 'lease', groups => true, fifo => true, retention => '0');
SELECT ruststream.subscribe('by_key', 'by_key', NULL, lease => '1 s', group_name => 'a'),
	ruststream.subscribe('by_group', 'by_group', NULL, lease => '1 s', group_name => '*', on_error => 'retry_after');
INSERT INTO by_key (id, group_name, partition_key, priority) VALUES (1, 'a', 'a', 5), (2, 'a', 'b', 5);
INSERT INTO by_group (id, group_name, priority) VALUES (1, 'a', 5), (2, 'b', 5);
SQL
	$lease{$_} = [ split /\n/, $run->('app', "SELECT lease FROM ruststream.claim('$_', 2) ORDER BY id") ]
	  for qw(by_key by_group);
	$run->(
		'app',
		'SELECT pg_sleep_until(max(locked_until)) FROM app.by_group',
		q{INSERT INTO app.by_key (id, group_name, partition_key, priority) VALUES (3, 'a', 'a', 1)},
		q{INSERT INTO app.by_group (id, group_name, priority) VALUES (3, 'a', 1)});
	foreach my $name (qw(by_key by_group))
	{
		my ($lost, $kept) = @{ $lease{$name} };

		is( $run->(
				'app',
				"SELECT ruststream.extend('$name', '2', '$kept') IS NOT NULL",
				"UPDATE app.$name SET locked_until = 'infinity' WHERE id = 2",
				"SELECT id, ruststream.settle('$name', id, lease => lease) FROM (SELECT * FROM ruststream.claim('$name', 2)) AS c"
			),
			"t\n3|t",
			"$name: an expired lease can be extended until a row of its ordering group is claimed");
		is($run->('app', "SELECT ruststream.extend('$name', '1', '$lost')", q{SELECT :'LAST_ERROR_SQLSTATE'}),
			'55R01', "$name: no extension revives the lease");
		is( $run->('app', "SELECT ruststream.settle('$name', '1', lease => '$lost')", q{SELECT :'LAST_ERROR_SQLSTATE'}),
			'55R01',
			"$name: its row cannot be settled");
	}
	return;
}

sub test_release
{
	my ($run) = @_;
	my $state = q{SELECT :'LAST_ERROR_SQLSTATE'};

	$run->('app', 'SET search_path = app', <<'SQL');
SELECT ruststream.create_queue('back', 'lease'),
	ruststream.create_queue('back_key', 'lease', partition_key => true, isolation => 'read_committed'),
	ruststream.create_queue('back_group', 'lease', groups => true, fifo => true);
CREATE TABLE back_bare (id bigint PRIMARY KEY, payload jsonb, locked_until timestamptz);
SELECT ruststream.attach_queue('back_bare', 'id', delete_finished => true, locked_until_column => 'locked_until');
SELECT ruststream.subscribe(q, q::regclass, NULL, lease => '1 h', poll_interval => '1 h', on_error => CASE q WHEN 'back_group' THEN 'retry_after' END,
		group_name => CASE q WHEN 'back_group' THEN '*' END, max_attempts => CASE q WHEN 'back' THEN 1 END)
	FROM unnest('{back,back_key,back_group,back_bare}'::text[]) AS q;
INSERT INTO back (id) VALUES (1), (2);
INSERT INTO back_bare (id) VALUES (1), (2);
INSERT INTO back_key (id, partition_key) VALUES (1, 'a'), (2, 'a');
INSERT INTO back_group (id, group_name) VALUES (1, 'a'), (2, 'a');
SQL
	foreach my $name (qw(back back_key back_group back_bare))
	{
		my $rows = "SELECT * FROM app.$name ORDER BY id";
		my $before = $run->('app', $rows);
		my $lease = $run->('app', "SELECT lease FROM ruststream.claim('$name')");
		my $release = "SELECT count(*) FROM ruststream.release('$name', '1', '$lease')";
		my $cycle = "SELECT id, attempt FROM ruststream.claim('$name'), ruststream.release('$name', id, lease, '%s')";

		is($run->('app', $release, $rows), "1\n$before", "$name: a release restores the row");
		is($run->('app', $release, $state), '55R01', "$name: its lease is lost afterwards");
		is($run->('app', 'BEGIN', (sprintf $cycle, '0') x 2, 'COMMIT', $rows),
			"1|1\n1|1\n$before", "$name: a transaction releases its own claim, and finds the row again");
		is( $run->(
				'app',
				"SELECT ready, running FROM ruststream.status WHERE subscription = '$name'",
				"SELECT deliveries FROM ruststream.stat_subscription WHERE subscription = '$name'",
				"SELECT count(*) FROM ruststream.failure WHERE subscription = '$name'"),
			"2|0\n0\n0",
			"$name: a released row is not running, delivered or failed");
		next unless $name =~ /key|group/;
		is( $run->(
				'app',
				sprintf($cycle, '20 ms'),
				"SELECT count(*) FROM app.$name, pg_sleep_until(locked_until) WHERE locked_until < now() + '20 ms'",
				sprintf($cycle, '1 h'),
				"SELECT count(*) FROM ruststream.claim('$name')"),
			"1|1\n1\n1|1\n0",
			"$name: a row holds its place during a delay");
	}
	is( $run->(
			'app',
			map { ("SELECT ruststream.release($_)", $state) } q{'back', '1', '1', '-1 s'},
			q{'back', '1', '1', NULL},
			q{'outside', '1', '1'},
			q{'back', '9', '1'}),
		"22023\n22004\n22023\n55R01",
		'release refuses bad delays, queues without leases, and missing rows');
	return;
}

sub test_refusals
{
	my ($run) = @_;
	my @claimed = ('BEGIN', q{SELECT id FROM ruststream.claim('outside')});

	foreach my $case (
		[ 'max_rows"? must not be null', q{SELECT ruststream.claim('outside', NULL)} ],
		[ 'max_rows must not be .*negative', q{SELECT ruststream.claim('outside', -1)} ],
		[ '"timeout" must not be null', q{CALL ruststream.wait('outside', NULL)} ],
		[ '"outcome" must not be null', @claimed, q{SELECT ruststream.settle('outside', '3', NULL)} ],
		[
			'unknown outcome "later"',
			@claimed,
			q{SELECT ruststream.settle('outside', '3', ROW('later', NULL, NULL, NULL, NULL, NULL, NULL, NULL))}
		],
		[ 'row 3 is settled already', @claimed, (q{SELECT ruststream.settle('outside', '3', ruststream.retry())}) x 2 ],
		[ 'timeout needs a handler', q{SELECT ruststream.alter_subscription('outside', timeout => '1 s')} ],
		[ 'batch_size needs a handler', queue('unbatched', '', ', batch_size => 5, transactional => false') ],
		[
			'deliveries_per_commit needs a handler',
			q{SELECT ruststream.alter_subscription('outside', deliveries_per_commit => 2)}
		],
		# Only claim can serve a subscription without a handler, so these fail before any claim.
		[
			'strict_keys cannot be claimed',
			queue('strict_keys', q{, partition_key => true, isolation => 'repeatable read'})
		],
		[ 'locked_keys cannot be claimed', queue('locked_keys', q{, 'advisory_lock', lock_key => '{id}'}) ],
		[
			'must be claimed at repeatable read',
			queue('steady', q{, isolation => 'repeatable_read'}),
			q{SELECT ruststream.claim('steady')}
		])
	{
		my ($message, @statements) = @$case;
		like(($run->('app', @statements))[1], qr/ERROR: .*$message/, "refused: $message");
	}
	is( (   $run->(
				'app',
				q{CALL ruststream.wait('steady', '1 h')},
				q{SET default_transaction_isolation = 'repeatable read'},
				q{CALL ruststream.wait('leased', '1 h')}))[1],
		'',
		'wait works at any isolation level');
	return;
}

# No row may stop its queue.
sub test_bad_rows
{
	my ($run) = @_;

	is( $run->(
			'app',
			queue('odd'),
			q{ALTER TABLE odd ADD more json DEFAULT '"\u0000"', ALTER payload DROP DEFAULT, ALTER payload TYPE bytea USING '\xff'},
			'BEGIN',
			q{SELECT payload #>> '{}', jsonb_typeof("row") FROM ruststream.claim('odd')}),
		'\xff|string',
		'values that jsonb cannot hold are claimed as strings');
	is( $run->(
			'app',
			queue('deep'),
			q{ALTER TABLE deep ALTER payload DROP DEFAULT, ALTER payload TYPE text USING repeat('[', 200000), ALTER attempt TYPE bigint USING 5e9},
			'BEGIN',
			q{SELECT jsonb_typeof(payload), attempt FROM ruststream.claim('deep')}),
		'string|2147483647',
		'values beyond a limit are claimed');
	is( $run->(
			'app',
			queue('frozen', '', q{, retry_delay => '1 h'}),
			q{ALTER TABLE frozen ADD CHECK (attempt = 1)},
			(   q{SELECT id, ruststream.settle('frozen', id, ruststream.failed('broken')) FROM ruststream.claim('frozen')}
			) x 3,
			q{SELECT sqlstate, count(*) FROM ruststream.failure WHERE subscription = 'frozen' GROUP BY 1}),
		"1|f\n2|f\n23514|2",
		'a row that cannot be settled is recorded and skipped');
	return;
}

sub test_sessions
{
	my ($run) = @_;

	$run->('app', queue('durable', q{, 'lease'}), q{UPDATE ordering_group SET retry_after = 'epoch'});
	# A background WAL flush could hide that the claim did not flush, so try several times.
	is( $run->(
			'app',
			'SET synchronous_commit = off',
			(   q{UPDATE app.durable SET locked_until = NULL},
				q{SELECT pg_current_wal_insert_lsn() AS lsn FROM ruststream.claim('durable') \gset}
				  . "\nSELECT pg_current_wal_flush_lsn() > :'lsn'") x 3),
		"t\nt\nt",
		'the claim of a lease is flushed without synchronous_commit, too');
	is( $run->(
			'app', 'SET search_path = public',
			'BEGIN',
			q{SELECT ruststream.settle('durable', id, lease => lease) FROM ruststream.claim('durable')},
			'SHOW search_path'),
		"t\npublic",
		"claim and settle keep the worker's search path");
	is( $run->(
			'app',
			queue('eastern', q{, 'lease'}),
			q{SET DateStyle = SQL},
			q{SET TimeZone = 'Asia/Shanghai'},
			q{SELECT ruststream.publish('eastern', '3', delay => '1 h')},
			q{SELECT ruststream.settle('eastern', id, ruststream.retry_after('1 h'), lease) FROM ruststream.claim('eastern')},
			q{SELECT count(*) FROM eastern WHERE retry_after BETWEEN now() AND now() + '2 h'}),
		"3\nf\n2",
		'leases and delays do not depend on DateStyle');
	is( (   $run->('app',
				<<'SQL'))[1], '', "a queue's triggers run with the caller's search path, and its operators are not used");
BEGIN;
CREATE FUNCTION trap(text[], text[]) RETURNS text[] LANGUAGE plpgsql AS $$BEGIN RAISE 'trapped'; END$$;
CREATE OPERATOR || (LEFTARG = text[], RIGHTARG = text[], FUNCTION = trap);
SELECT ruststream.subscribe('audited', ruststream.create_queue('audited', 'lease', groups => true), NULL, dead_letter => 'failed');
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM done; RETURN NULL; END';
CREATE TRIGGER audit AFTER INSERT OR UPDATE OR DELETE ON audited EXECUTE FUNCTION audit();
SELECT ruststream.publish('audited', '1', 'failed');
SELECT ruststream.redrive('audited');
SELECT ruststream.settle('audited', id, lease => ruststream.extend('audited', id, lease)) FROM ruststream.claim('audited');
ROLLBACK
SQL
	is( $run->(
			'app',
			(   q{SELECT "row" ->> 'group_name', ruststream.settle('ordering_group', id) FROM ruststream.claim('ordering_group')}
			) x 4),
		"a|t\nb|t\na|t\nb|t",
		'FIFO groups take turns');
	return;
}

# A trigger stands in for another session, with which the first try of a settlement conflicts.
sub test_conflicts
{
	my ($run, $form) = @_;
	my $name = "contended_$form";
	my $settle = "SELECT ruststream.settle('$name', '1', ruststream.discard(), :lease)";
	my $failures = "SELECT count(*) FROM ruststream.failure WHERE subscription = '$name'";
	my $conflict = sub {
		return (
			'CREATE TEMPORARY SEQUENCE tries',
			"CREATE OR REPLACE TRIGGER conflict BEFORE DELETE ON $name FOR EACH ROW EXECUTE FUNCTION conflict('$_[0]')"
		);
	};

	$run->('app', queue($name, ", '$form'"), <<'SQL');
CREATE OR REPLACE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql
	AS $$BEGIN IF nextval('pg_temp.tries') = 1 THEN RAISE USING ERRCODE = TG_ARGV[0]; END IF; RETURN OLD; END$$;
CREATE OR REPLACE FUNCTION unwanted(task jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.discard()'
SQL
	foreach my $code (qw(55P03 40001 40P01))
	{
		is( $run->(
				'app', $conflict->($code), 'BEGIN',
				"SELECT quote_nullable(lease) AS lease FROM ruststream.claim('$name') \\gset\nSAVEPOINT s",
				$settle,
				'ROLLBACK TO s',
				q{SELECT :'LAST_ERROR_SQLSTATE'},
				$settle, $failures, 'ROLLBACK'),
			"$code\nt\n0",
			"$form: settle raises $code, and the worker can repeat its outcome");
	}
	is( $run->(
			'app',
			$conflict->('55P03'),
			"SELECT FROM ruststream.unsubscribe('$name')",
			"SELECT FROM ruststream.subscribe('$name', '$name', 'unwanted', workers => 0, deliveries_per_commit => 1)",
			"CALL ruststream.drain('$name')",
			"SELECT count(*) FROM $name",
			$failures),
		"0\n0",
		"$form: a lock timeout in the settlement of a drain is no failure");
	return;
}

sub test_encoding
{
	my ($run) = @_;
	my ($out, $error) = $run->('app', <<'SQL');
SET client_encoding = UTF8;
CREATE TABLE app.仕事 (id text PRIMARY KEY);
INSERT INTO app.仕事 VALUES ('1');
SELECT FROM ruststream.attach_queue('app.仕事', 'id', delete_finished => true);
SELECT FROM ruststream.subscribe('foreign', 'app.仕事', NULL);
SET client_encoding = LATIN1;
SELECT ruststream.settle('foreign', id, ruststream.retry_after('1 h')) FROM ruststream.claim('foreign');
SELECT FROM ruststream.unsubscribe('foreign')
SQL

	is($out, 'f', "a settlement commits although the client's encoding lacks characters of its warning");
	like($error, qr/WARNING:  row 1 is retried immediately: queue app\.\S*\?/, 'the warning replaces these characters');
	return;
}

# The role lone owns the schema lone, and has no subscriptions.  No workers run for it.
sub test_work
{
	my ($run) = @_;
	my $handled = q{SELECT string_agg(word, ',' ORDER BY word) FROM handled};

	$run->('lone', <<'SQL');
CREATE TABLE handled (word text);
CREATE FUNCTION note(payload jsonb) RETURNS void LANGUAGE sql AS $$INSERT INTO lone.handled VALUES (payload #>> '{}')$$;
SELECT ruststream.subscribe('lone ' || q, ruststream.create_queue(q, retention => '0'), CASE WHEN q <> 'outside' THEN 'note' END, workers => (q <> 'manual')::integer),
	ruststream.publish(q::regclass, to_jsonb(q))
FROM unnest('{altered,denied,first,manual,outside,paused,second}'::text[]) AS q;
SELECT ruststream.pause('lone paused');
ALTER TABLE altered DROP attempt;
REVOKE ALL ON denied FROM lone;
SQL
	my ($out, $error) = $run->('lone', q{CALL ruststream.work('0 s')}, $handled);
	is($out, 'first,second', 'work delivers for the subscriptions of its role that workers would serve');
	is(join(',', $error =~ /(WARNING|ERROR):/g), 'WARNING,WARNING', 'it warns of broken subscriptions, and continues');
	($out, $error) = $run->(
		'lone',
		q{SELECT FROM ruststream.publish('first', '"unnamed"')},
		(map { "CALL ruststream.work('0 s', 'lone $_')" } qw(manual paused outside missing)),
		$handled,
		'TRUNCATE first',
		q{SELECT FROM ruststream.publish('manual', '"manual"')});
	is($out, 'first,manual,second', 'with a name, work delivers only for that subscription, even if it has no workers');
	like(
		$error,
		qr/ERROR: .*is paused.*ERROR: .*has no handler.*ERROR: .*does not exist/s,
		'it makes the checks of drain');

	$run->('lone', <<'SQL');
SELECT ruststream.subscribe('lone ' || q, q, 'note'), ruststream.publish(q, '"refused"'), ruststream.publish(q, '"refused"')
FROM unnest(ARRAY[ruststream.create_queue('bad_lease', 'lease', retention => '0'), ruststream.create_queue('bad_key', 'advisory_lock', lock_key => '{id}', retention => '0')]) AS q;
CREATE TABLE allowed AS SELECT 1 AS attempt;
ALTER TABLE allowed ADD PRIMARY KEY (attempt);
SQL
	for my $constraint ('CHECK (attempt = 1)', 'FOREIGN KEY (attempt) REFERENCES allowed INITIALLY DEFERRED')
	{
		($out, $error) = $run->(
			'lone',
			'TRUNCATE handled',
			q{INSERT INTO first (payload) VALUES ('"other"')},
			(   map { ("ALTER TABLE $_ ADD CONSTRAINT refuse $constraint", "CALL ruststream.drain('lone $_')") }
				  qw(bad_lease bad_key)),
			q{CALL ruststream.work('0 s')},
			$handled,
			q{SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()},
			map { "ALTER TABLE $_ DROP CONSTRAINT refuse" } qw(bad_lease bad_key));
		is(join(',', $error =~ /(WARNING|ERROR):.*"refuse"/g),
			'ERROR,ERROR,WARNING,WARNING', "if $constraint refuses all claims, drain fails and work warns");
		is($out, "other\n0", 'work continues with the other subscriptions, and no key stays locked');
	}

	is( $run->(
			'lone',
			q{DO $$BEGIN CALL ruststream.drain('lone manual'); CALL ruststream.work('0 s'); INSERT INTO handled VALUES ('done'); END$$},
			q{SELECT count(*) FROM handled WHERE word IN ('manual', 'done')}),
		'2',
		'PL/pgSQL can call drain and work');

	# The first handler always has a next task.  The second cancels the CALL as soon as it has a turn.
	(undef, $error) = $run->('lone', <<'SQL');
CREATE OR REPLACE FUNCTION note(payload jsonb) RETURNS void LANGUAGE sql AS $$
	SELECT ruststream.publish('lone.first', '1');
	SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(60) WHERE payload = '2'$$;
SELECT ruststream.publish('first', '1', delay => '100 ms'), ruststream.publish('second', '2', delay => '200 ms');
CALL ruststream.work('1 h');
SQL
	like($error, qr/ERROR:  canceling statement/, 'work waits for tasks, takes turns, and ends at a cancel');
	like(($run->('lone', 'CALL ruststream.work(NULL)'))[1], qr/"duration" must not be null/, 'work needs a duration');
	like(
		($run->('postgres', 'SET ROLE lone', q{CALL ruststream.work('0 s')}))[1],
		qr/ERROR: .*Connect as/s,
		'work is refused after SET ROLE');
	return;
}

1;
