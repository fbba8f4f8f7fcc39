# Tests of workers outside the server, for the extension and for the plain SQL edition.
package RuststreamClaim;

use strict;
use warnings;

use Exporter 'import';
use Test::More;

our @EXPORT = qw(test_claims);

# $run->($role, @statements) executes each statement separately and returns the output of psql.  In
# list context, it also returns standard error.  The role app owns the schema app with the table
# done (id bigint, word text).
sub test_claims
{
	my ($run) = @_;
	my $error;

	$run->('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('outside'), ruststream.create_queue('leased', 'lease'), ruststream.create_queue('keyed', 'advisory_lock', lock_key => '{id}'),
	ruststream.create_queue('lines', groups => true, fifo => true);
SELECT ruststream.subscribe(q, q::regclass, NULL, retry_delay => '1 h') FROM unnest('{outside,leased,keyed}'::text[]) AS q;
SELECT ruststream.subscribe('lines', 'lines', NULL, group_name => '*');
SELECT ruststream.publish(q::regclass, to_jsonb(i)) FROM generate_series(1, 4) AS i, unnest('{outside,leased,keyed}'::text[]) AS q;
SELECT ruststream.publish('lines', to_jsonb(i), g) FROM generate_series(1, 2) AS i, unnest('{a,b}'::text[]) AS g;
SQL

	is($run->('app', 'BEGIN', q{SELECT id, attempt, payload FROM ruststream.claim('outside')}, q{SELECT id FROM ruststream.claim('outside')},
		q{SELECT ruststream.settle('outside', '1')}, 'SAVEPOINT s', q{INSERT INTO app.done VALUES (2, 'undone')}, 'ROLLBACK TO s',
		q{SELECT ruststream.settle('outside', '2', ruststream.failed('broken', 'XX001'))}, 'COMMIT',
		q{SELECT id, attempt, retry_after IS NOT NULL FROM app.outside ORDER BY id}, q{SELECT id, sqlstate, message FROM ruststream.failure WHERE subscription = 'outside'}),
		"1|1|1\n2\n\n\n2|2|t\n3|1|f\n4|1|f\n2|XX001|broken", 'a worker claims rows and settles them');

	(undef, $error) = $run->('app', q{SELECT ruststream.settle('outside', '3')});
	like($error, qr/row 3 is not claimed by this transaction/, 'a worker cannot settle a row that it has not claimed');
	(undef, $error) = $run->('app', q{SELECT id FROM ruststream.claim('outside')}, q{SELECT ruststream.settle('outside', '3')});
	like($error, qr/row 3 is not claimed by this transaction/, 'a worker cannot settle a row that another transaction of its session has claimed');
	(undef, $error) = $run->('app', q{SELECT ruststream.claim('keyed')});
	like($error, qr/rows of queue app.keyed cannot be claimed/, 'rows of the advisory lock form cannot be claimed');
	(undef, $error) = $run->('app', 'BEGIN ISOLATION LEVEL REPEATABLE READ', q{SELECT ruststream.claim('lines')});
	like($error, qr/can only be claimed at read committed/, 'rows of FIFO groups cannot be claimed at repeatable read');
	(undef, $error) = $run->('app', q{CALL ruststream.drain('outside')});
	like($error, qr/subscription "outside" has no handler/, 'a subscription without a handler cannot be drained');

	(undef, $error) = $run->('app', 'SET search_path = app', 'CREATE TABLE month (number integer PRIMARY KEY DEFERRABLE INITIALLY DEFERRED)',
		'INSERT INTO month VALUES (1)', q{SELECT ruststream.create_queue('checked')}, q{SELECT ruststream.subscribe('checked', 'checked', NULL)},
		q{SELECT ruststream.publish('checked', '1')}, 'BEGIN', q{SELECT id FROM ruststream.claim('checked')}, 'SAVEPOINT s', 'INSERT INTO month VALUES (1)',
		q{SELECT ruststream.settle('checked', '1')}, 'ROLLBACK TO s', q{SELECT ruststream.settle('checked', '1', ruststream.failed('twice', '23505'))}, 'COMMIT');
	like($error, qr/duplicate key value violates unique constraint "month_pkey"/, 'a settlement checks the deferred constraints of the handler');
	is($run->('app', 'SELECT attempt FROM app.checked'), '2', 'the worker can report the violation');

	# Claim one row of each group.  Another session then finds no row, and its claim keeps no guards.
	is($run->('app', 'BEGIN', q{SELECT string_agg(payload::text, ',') FROM ruststream.claim('lines', 10)}, q{SELECT count(*) FROM ruststream.claim('lines', 10)},
		q{SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'}, 'ROLLBACK', q{UPDATE app.lines SET retry_after = 'infinity'}, 'BEGIN',
		q{SELECT count(*) FROM ruststream.claim('lines')}, q{SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'}), "1,1\n0\n4\n0\n0",
		'a claim takes the head of each group, and keeps only the guards of the rows that it returns');

	my ($id, $lease) = split /\|/, $run->('app', q{SELECT id, lease FROM ruststream.claim('leased')});
	my $extended = $run->('app', qq{SELECT ruststream.extend('leased', '$id', '$lease')});
	(undef, $error) = $run->('app', 'BEGIN', q{INSERT INTO app.done VALUES (9, 'late')}, qq{SELECT ruststream.settle('leased', '$id', lease => '$lease')}, 'COMMIT');
	like($error, qr/the lease of row $id is lost/, 'a worker that has lost its lease cannot settle');
	is($run->('app', q{SELECT count(*) FROM app.done WHERE word = 'late'}), '0', 'the writes of a handler that has lost its lease are undone');
	(undef, $error) = $run->('app', qq{SELECT ruststream.settle('leased', '$id', lease => '$extended')});
	is($error, '', 'the row can be settled with its extended lease');
	$run->('app', q{CALL ruststream.wait('leased', '1 min')});
	is($run->('app', q{SELECT count(*) FROM app.leased WHERE locked_until IS NULL}), '3', 'wait returns when a row is due, and does not claim it');
	return;
}

1;
