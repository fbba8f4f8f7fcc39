# Workers deliver a good row behind many failing rows, whichever form the queue has.  The failing rows cost less and less.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('failing', conf => 'synchronous_commit = off');

$node->safe_psql('postgres', <<'SQL');
CREATE FUNCTION work(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF payload = '"wait"' THEN
		PERFORM pg_advisory_xact_lock_shared(1);
	ELSIF payload <> '"good"' THEN
		PERFORM pg_sleep(payload::float);
		RAISE 'bad';
	END IF;
END $$;
SQL

# Create a queue whose failed rows are due again after 10 ms.
sub make
{
	my ($name, $roles, $settings, $rows, $id_type) = @_;

	$id_type //= 'int';

	$node->safe_psql('postgres', <<"SQL");
CREATE TABLE $name (id $id_type PRIMARY KEY, payload jsonb, key text, urgency int NOT NULL DEFAULT 0, due timestamptz NOT NULL DEFAULT clock_timestamp(), lease timestamptz);
CREATE INDEX ON $name (key, id);
CREATE INDEX ON $name (urgency, due, id);
CREATE INDEX ON $name (key, urgency, due, id);
INSERT INTO $name $rows;
SELECT ruststream.attach_queue('$name', 'id', payload_column => 'payload', delete_finished => true $roles);
SELECT ruststream.subscribe('$name', '$name', 'work', retry_delay => '10 ms' $settings);
SQL
}

my %kinds = (
	row_lock => [ '', '' ],
	shared => [ '', ', deliveries_per_commit => 50' ],
	lease => [ ", locked_until_column => 'lease'", '' ],
	advisory => [ ", lock_key => 'k{id}'", '' ],
	keys => [ ", partition_key_column => 'key'", '' ],
	groups => [ ", group_column => 'key', fifo => true", ", group_name => '*', on_error => 'retry'" ]);
foreach my $kind (sort keys %kinds)
{
	# A worker lists at most 1,000 failed rows.
	foreach my $case ([ 12, 0.02 ], long_run() ? [ 1500, 0 ] : ())
	{
		my ($bad, $seconds) = @$case;
		my $name = "${kind}_$bad";

		# The last row waits behind the first one, if the queue has ordering groups.
		make(
			$name, $kinds{$kind}[0], "$kinds{$kind}[1], workers => 2",
			qq{SELECT i, CASE WHEN i <= $bad THEN '$seconds' ELSE '"good"' END::jsonb, 100000 + (i - 1) % ($bad + 1)
			FROM generate_series(1, $bad + 2) AS i});
		wait_for(
			$node,
			"SELECT NOT EXISTS (SELECT FROM $name WHERE id = $bad + 1)",
			"$kind: a good row passes $bad bad rows");
		is($node->safe_psql('postgres', "SELECT count(*) FROM $name WHERE id = $bad + 2"),
			1, "$kind: the order is kept")
		  if $kind =~ /keys|groups/;
		$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('$name')");
	}
}

# Two priorities of bad rows always have a row that is due again.
my $delays = ", priority_column => 'urgency', retry_after_column => 'due'";
my $soon = ", backoff => 'constant'";
foreach my $kind (long_run() ? qw(row_lock shared lease advisory keys) : qw(row_lock keys))
{
	make(
		"urgent_$kind", $delays . $kinds{$kind}[0], $soon . $kinds{$kind}[1],
		q{SELECT i, CASE WHEN i <= 6 THEN '0.02' ELSE '"good"' END::jsonb, i, (i - 1) / 3, now()
		FROM generate_series(1, 7) AS i});
	wait_for($node, "SELECT count(*) = 6 FROM urgent_$kind", "$kind: a good row passes the retries of urgent bad rows");
	$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('urgent_$kind')");
}

# The second retry of a row waits for an hour.  There are more rows than a worker lists.
my $counted = q{SELECT acked, retried FROM ruststream.stat_subscription WHERE subscription = 'again'};
my $counts_are = sub {
	wait_until($node, "SELECT acked >= $_[0] AND retried >= $_[1] FROM ($counted) AS c");
	is($node->safe_psql('postgres', $counted), "$_[0]|$_[1]", $_[2]);
};
$node->safe_psql('postgres', <<'SQL');
CREATE TABLE again (id int PRIMARY KEY, is_good boolean);
INSERT INTO again SELECT i, i > 1100 FROM generate_series(1, 1101) AS i;
CREATE FUNCTION again(task again) RETURNS ruststream.outcome LANGUAGE sql
	AS 'SELECT CASE WHEN task.is_good THEN ruststream.ack() ELSE ruststream.retry() END';
SELECT ruststream.attach_queue('again', 'id', delete_finished => true);
SELECT ruststream.subscribe('again', 'again', 'again', workers => 1, retry_delay => '1 h', poll_interval => '1 h');
SQL
$counts_are->(1, 2200, 'a good row passes rows that are retried, and these wait after their second retry');
like(
	$node->safe_psql('postgres', "SELECT cause, explanation, remedy FROM ruststream.why('again', '7')"),
	qr/^failed\|.*2 times in a row.*\|SELECT ruststream.resume\('again'\)$/,
	'why says that a row waits for its backoff');
$node->safe_psql('postgres', 'INSERT INTO again VALUES (0, true)');
$counts_are->(2, 2200, 'a new row in front of them does not wait');
$node->safe_psql('postgres', <<'SQL');
SELECT pg_terminate_backend(pid, 60000) FROM ruststream.stat_worker;
INSERT INTO again VALUES (2000, true);
SQL
$counts_are->(3, 2200, 'the waits outlast the worker');
$node->safe_psql('postgres', "SELECT ruststream.resume('again')");
$counts_are->(3, 4400, 'resume ends the waits');
$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('again')");

# A drain has no room to count so many rows, but their first retry still waits only for the round.
if (long_run())
{
	is($node->safe_psql('postgres', <<'SQL'), '34000', 'drain tries each of very many rows twice');
TRUNCATE again;
INSERT INTO again SELECT i, false FROM generate_series(1, 17000) AS i;
SELECT FROM ruststream.subscribe('many', 'again', 'again', workers => 0, retry_delay => '1 h', deliveries_per_commit => 50);
CALL ruststream.drain('many', 34000);
SELECT retried FROM ruststream.stat_subscription WHERE subscription = 'many';
SQL
}

make('loud', '', '', q{SELECT i, '0' FROM generate_series(1, 10) AS i});
wait_for(
	$node,
	"SELECT failed >= 10 FROM ruststream.stat_subscription WHERE subscription = 'loud'",
	'the rows keep failing');
$node->safe_psql('postgres', q{UPDATE loud SET payload = '"good"' WHERE id > 1; SELECT ruststream.resume('loud')});
$node->wait_for_log(qr/"loud": \d+ failures were not logged/);
my ($first_minute) = slurp_file($node->logfile) =~ /\A(.*?)"loud": further failures are not logged/s;
is(scalar(() = $first_minute =~ /"loud": delivery of row/g), 5, 'the log has five failures, and counts the others');
$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('loud')");

make('uncounted', $delays, ', workers => 0', 'VALUES (1)');
my $fail =
  q{UPDATE uncounted SET due = 'epoch'; SELECT FROM ruststream.claim('uncounted') AS c, ruststream.settle('uncounted', c.id, ruststream.failed('no'));};
is( $node->safe_psql(
		'postgres',
		qq{SELECT FROM ruststream.alter_subscription('uncounted', retry_delay => '1 h', max_retry_delay => '1 d');
	$fail $fail SELECT due > now() + '1 h' FROM uncounted}),
	't',
	'the backoff grows without an attempt column');

# Each worker is replaced before it has tried all bad rows, because another role is always busy.
$node->append_conf('postgresql.conf', 'ruststream.max_workers = 1');
$node->restart;
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE busy LOGIN;
CREATE SCHEMA AUTHORIZATION busy;
SET SESSION AUTHORIZATION busy;
SELECT ruststream.create_queue('busy.jobs', retention => '0');
CREATE FUNCTION busy.again(jsonb) RETURNS ruststream.outcome LANGUAGE sql AS 'SELECT ruststream.retry_after(''0'') FROM pg_sleep(0.1)';
SELECT ruststream.subscribe('busy', 'busy.jobs', 'busy.again'), ruststream.publish('busy.jobs', '{}');
SQL
my $bad_then_good = q{CASE WHEN i <= 4 THEN '0.55' ELSE '"good"' END::jsonb};
my %turns = (
	long_ids => [ '', '', "SELECT repeat('x', 5000) || i, $bad_then_good FROM generate_series(1, 5) AS i", 'text' ],
	groups =>
	  [ @{ $kinds{groups} }, "SELECT i, $bad_then_good, repeat('x', 200) || i FROM generate_series(1, 5) AS i" ],
	# The first key has so many rows that only the walk finds the others.
	long_run()
	? ( keys => [
			@{ $kinds{keys} },
			"SELECT 20 * i + j, $bad_then_good, i FROM generate_series(1, 5) AS i, generate_series(1, 15) AS j"
		],
		urgent => [ $delays, $soon, "SELECT i, $bad_then_good, i, i / 5, now() FROM generate_series(1, 5) AS i" ])
	: ());
foreach my $kind (sort keys %turns)
{
	make("turns_$kind", @{ $turns{$kind} });
	wait_for(
		$node,
		"SELECT acked > 0 FROM ruststream.stat_subscription WHERE subscription = 'turns_$kind'",
		"$kind: a good row passes bad rows while workers take turns");
	$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('turns_$kind')");
}
$node->safe_psql('postgres', "SELECT ruststream.unsubscribe('busy')");

my $holder = $node->background_psql('postgres');
$holder->query_safe('SELECT pg_advisory_lock(1)');
make('asked', '', '', q{VALUES (1, '0'), (2, '"wait"'), (3, '"good"')});
wait_until($node, "SELECT count(*) = 1 FROM ruststream.running_delivery WHERE subscription = 'asked' AND id = '2'");
like(
	$node->safe_psql('postgres', "SELECT explanation, remedy FROM ruststream.why('asked', '3')"),
	qr/Task 1 failed last: bad\|$/,
	'why names the failing row, and does not ask for more workers');
$holder->quit;

done_testing();
