# Workers outside the server, served by the extension: claims, settlements, savepoints and waiting.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamClaim;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('claim', conf => 'max_prepared_transactions = 5');

# Execute statements in one session, each separately, and return what psql prints.
sub run_as
{
	my ($role, @statements) = @_;
	my ($out, $error);
	$node->psql(
		'postgres', join(";\n", @statements) . ";\n",
		extra_params => [ '-U', $role ],
		on_error_stop => 0,
		stdout => \$out,
		stderr => \$error);
	return wantarray ? ($out, $error) : $out;
}
sub error_of { return (run_as('app', @_))[1] }

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE stranger LOGIN; CREATE SCHEMA app AUTHORIZATION app');
run_as('app', 'CREATE TABLE app.done (id bigint, word text)');

test_claims(\&run_as);

my $beat = q{SELECT ruststream.heartbeat('web', 1, 'epoch', '{"served": {"slots": 1, "free_slots": 0, "tasks": [1]}}')};
my $listed = 'SELECT running, tasks FROM ruststream.external_workers';
$node->safe_psql('postgres', 'CREATE ROLE onlooker LOGIN IN ROLE pg_monitor');
run_as('app', $beat);
is(run_as('stranger', $beat, $listed), '0', 'another role can neither report nor see a worker');
is(run_as('onlooker', $beat, $listed), "0\n1|", 'a monitor sees the worker, but not its tasks');

# ------------------------------------------------------------ before the commit

run_as('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('jobs', retention => '0');
SELECT ruststream.subscribe('jobs', 'jobs', NULL, retry_delay => '1 h', max_attempts => 2);
SELECT ruststream.publish('jobs', to_jsonb(i)) FROM generate_series(1, 6) AS i;
SQL

my $claim = q{SELECT id FROM ruststream.claim('jobs')};
my $unsettled = qr/row 1 of subscription "jobs" is claimed, but not settled/;
sub settle { return "SELECT ruststream.settle('jobs', '$_[0]')" }

sub retype
{
	return ("ALTER TABLE app.jobs ALTER id DROP IDENTITY", "ALTER TABLE app.jobs ALTER id TYPE $_[0]");
}

like(error_of($claim), $unsettled, 'a claim without a transaction block fails');
like(error_of('BEGIN', $claim, 'INSERT INTO app.done VALUES (1)', 'COMMIT'),
	$unsettled, 'a transaction cannot commit with an unsettled row');
like(error_of('BEGIN', $claim, "PREPARE TRANSACTION 'p'"),
	$unsettled, 'a transaction cannot be prepared with an unsettled row');
like(error_of('BEGIN', $claim, 'SAVEPOINT s', settle(1), 'ROLLBACK TO s', 'COMMIT'),
	$unsettled, 'a settlement that is rolled back does not count');
like(error_of('BEGIN', $claim, 'SAVEPOINT s', 'SAVEPOINT t', settle(1), 'RELEASE t', 'ROLLBACK TO s', 'COMMIT'),
	$unsettled, 'a settlement in a released savepoint that is rolled back later does not count');
is(run_as('app', 'SELECT count(*) FROM app.jobs'), '6', 'none of these transactions has ended a row');
is(run_as('app', 'SELECT count(*) FROM app.done WHERE word IS NULL'),
	'0', 'none of these transactions has kept a write');
is( run_as(
		'app', 'BEGIN', 'SAVEPOINT s', $claim, 'ROLLBACK TO s',
		$claim, 'SAVEPOINT t', settle(1), 'RELEASE t', 'COMMIT', 'SELECT count(*) FROM app.jobs'),
	"1\n1\nt\n5",
	'after its claim was rolled back, a row can be claimed again');
is( run_as(
		'app', 'BEGIN', $claim, settle(2),
		"PREPARE TRANSACTION 'p'",
		"COMMIT PREPARED 'p'",
		'SELECT count(*) FROM app.jobs'),
	"2\nt\n4",
	'a transaction that has settled its rows can be prepared');

like(
	error_of('BEGIN', $claim, retype('integer'), settle(3)),
	qr/was altered after a claim/,
	'a row is not settled by an id of another type');
like(
	error_of(
		'BEGIN', $claim, 'SAVEPOINT s', 'DROP INDEX app.jobs_priority_retry_after_id_idx',
		settle(3), 'ROLLBACK TO s',
		retype('text'), settle(3)),
	qr/no index.*was altered after a claim/s,
	'an error in between does not hide the new type');
like(
	error_of('BEGIN',
		<<'SQL', $claim, settle(3)), qr/during another claim or settlement/, 'a trigger of the queue cannot claim');
CREATE FUNCTION nest() RETURNS trigger LANGUAGE plpgsql AS
	$$BEGIN PERFORM ruststream.alter_subscription('jobs', lease => '1 h'), ruststream.claim('jobs'); RETURN NULL; END$$;
CREATE TRIGGER nest AFTER DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION nest()
SQL
like(
	(run_as('stranger', $claim))[1],
	qr/must be a member of the owner of subscription "jobs"/,
	'strangers cannot claim');
like(
	error_of(q{SELECT ruststream.subscribe('jobs', 'app.jobs', '')}),
	qr/function "" does not exist/,
	'an empty handler name is refused');

# ---------------------------------------------- policies, counters and the views

my $fail = q{SELECT ruststream.settle('jobs', '3', ruststream.failed('no such month', 'P0002'))};
is( run_as(
		'app',
		'BEGIN',
		$claim,
		$fail,
		'COMMIT',
		'UPDATE app.jobs SET retry_after = to_timestamp(0)',
		'BEGIN',
		q{SELECT id, attempt FROM ruststream.claim('jobs')},
		$fail,
		'COMMIT',
		q{DELETE FROM app.jobs WHERE outcome = 'dead' RETURNING id, headers ->> 'ruststream-reason'}),
	"3\nf\n3|2\nt\n3|no such month",
	'after max_attempts, a row is a dead letter');
is( run_as(
		'app',
		q{SELECT state, workers_wanted, ready, delivered, failed, last_error FROM ruststream_internal.full_status WHERE subscription = 'jobs'}
	),
	'ok|0|3|1|2|no such month',
	'status shows the numbers of settled rows and the last error');

my $why = q{SELECT cause FROM ruststream.why('app.jobs', '4')};
is(run_as('app', $why, 'BEGIN', q{SELECT id FROM ruststream.claim('jobs')}, $why, 'ROLLBACK'),
	"ready\n4\nrunning", 'why explains that a row was claimed from outside the server');

my $counts = q{SELECT ready, running FROM ruststream.status WHERE subscription = 'jobs'};
my $running =
  q{SELECT id, attempt, pid = pg_backend_pid(), lease_until IS NOT NULL FROM ruststream.running_delivery WHERE subscription IN ('jobs', 'shown')};
is(run_as('app', 'BEGIN', $claim, $counts, $running, 'ROLLBACK', $counts),
	"4\n2|1\n4|1|t|f\n3|0", 'a claimed row is running until its transaction ends');
is(run_as('app', 'BEGIN', 'SAVEPOINT s', $claim, 'ROLLBACK TO s', $counts),
	"4\n3|0", 'a row is not running after its claim was rolled back');
run_as('app', 'BEGIN', $claim);
wait_for($node, $counts, 'a row is not running after its worker has disconnected', '3|0');

my $settle_leased = q{SELECT ruststream.settle('shown', '1', lease => :'lease')};
is( run_as(
		'app',
		q{SELECT FROM ruststream.create_queue('app.shown', form => 'lease', retention => '0')},
		q{SELECT FROM ruststream.subscribe('shown', 'app.shown', NULL, lease => '1 h')},
		q{SELECT FROM ruststream.publish('app.shown', '1')},
		q{SELECT lease FROM ruststream.claim('shown') \gset} . "\n$running",
		q{SELECT ruststream.extend('shown', '01', :'lease') AS lease \gset} . "\n$running",
		'BEGIN',
		$settle_leased,
		'ROLLBACK',
		$running,
		$settle_leased,
		$running) =~ s/\s+/ /gr =~ s/^ | $//gr,
	'1|1|t|t 1|1|t|t t 1|1|t|t t',
	'a leased row is running until its settlement commits');

# --------------------------------------------------------------------- coalescing

run_as('app', <<'SQL');
SET search_path = app;
SELECT ruststream.create_queue('changes', partition_key => true, retention => '0');
SELECT ruststream.subscribe('changes', 'changes', NULL, coalescing => true);
SELECT ruststream.publish('changes', to_jsonb(i), partition_key => 'k' || i % 2) FROM generate_series(1, 5) AS i;
SQL
is( run_as(
		'app', 'BEGIN',
		q{SELECT id FROM ruststream.claim('changes', 10)},
		q{SELECT ruststream.settle('changes', i) FROM unnest('{4,5}'::text[]) AS i},
		'COMMIT', 'SELECT count(*) FROM app.changes'),
	"4\n5\nt\nt\n0",
	'the newest row of each partition key replaces the others');

# ------------------------------------------------------------------------ waiting

run_as(
	'app',
	q{UPDATE app.jobs SET retry_after = 'infinity'},
	q{SELECT ruststream.alter_subscription('jobs', poll_interval => '1 h')});
is( run_as(
		'app',
		q{SELECT FROM ruststream.subscribe('awaited', ruststream.create_queue('app.awaited', retention => '0'), NULL)},
		q{CALL ruststream.wait('awaited', '0 s')},
		q{INSERT INTO app.awaited (retry_after, published_at) VALUES ('epoch', now() - interval '1 h')},
		q{SELECT state FROM ruststream.status WHERE subscription = 'awaited'}),
	'behind',
	'a worker that has waited counts as present');
my $waiting = $node->background_psql('postgres', on_error_stop => 0, extra_params => [ '-U', 'app' ]);
$waiting->query_until(qr/begun/, "\\echo begun\nCALL ruststream.wait('jobs', '1 h');\n\\echo due\n");
wait_for(
	$node,
	q{SELECT count(*) = 1 FROM pg_stat_activity WHERE query LIKE 'CALL ruststream.wait%' AND wait_event_type = 'Extension' AND backend_xmin IS NULL
	AND NOT EXISTS (SELECT FROM pg_locks AS l WHERE l.pid = pg_stat_activity.pid AND l.locktype = 'relation')},
	'wait holds no snapshot and no locks');
run_as('app', q{SELECT ruststream.publish('app.jobs', '7')});
$waiting->query_until(qr/due/, '');
pass('a publisher ends the wait');
$waiting->quit;
like(
	error_of('BEGIN', q{CALL ruststream.wait('jobs', '1 s')}),
	qr/cannot be called inside a transaction block/,
	'wait cannot be called in a transaction block');

# ---------------------------------------------------------- workers of both kinds

run_as('app', <<'SQL');
SELECT ruststream.create_queue('mixed', retention => '0');
CREATE FUNCTION inside(task mixed) RETURNS void LANGUAGE sql AS $$INSERT INTO app.done VALUES (task.id, 'inside')$$;
SELECT ruststream.subscribe('mixed', 'mixed', 'inside', workers => 0);
SELECT ruststream.publish('mixed', '{}') FROM generate_series(1, 3);
SQL
my $outside = $node->background_psql('postgres', extra_params => [ '-U', 'app' ]);
my $inside = q{SELECT string_agg(id::text, ',' ORDER BY id) FROM app.done WHERE word = 'inside'};
$outside->query_safe(q{BEGIN; SELECT id FROM ruststream.claim('mixed')});
run_as('app', q{SELECT ruststream.alter_subscription('mixed', workers => 1)});
wait_for($node, $inside, 'a worker inside the server skips a row that was claimed from outside', '2,3');
$outside->quit;
wait_for($node, $inside, 'it delivers the row after the connection is lost', '1,2,3');

# ---------------------------------------------------------------- ruststream.work

$node->append_conf('postgresql.conf', 'ruststream.workers = off');
$node->restart;
$node->safe_psql('postgres', 'CREATE ROLE lone LOGIN; CREATE SCHEMA AUTHORIZATION lone');
test_work(\&run_as);

done_testing();
