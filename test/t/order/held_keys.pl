# In the extension, a failed task with on_error => 'retry' stores its backoff and holds its key, whichever search finds
# the tasks.  In a FIFO group, the backoff stays in memory, but holds for all sessions.  No subscription polls, so each
# step also proves that a worker is woken.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(min);
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('held_keys', conf => 'autovacuum = off');
my $waits = q{on_error => 'retry', retry_delay => '1 h', max_retry_delay => '1 h', poll_interval => '1 h'};
my ($session, $other) = map { $node->open_session('postgres') } 1, 2;
ask_uses(\$session);

ask(<<'SQL');
CREATE TABLE done (number serial, task text);
CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	IF task ->> 0 LIKE '%!' AND d.attempt = 1 THEN
		RAISE 'an outage';
	END IF;
	INSERT INTO done (task) VALUES (task ->> 0);
END $$;

-- A task's letter is its key.  A task with an exclamation mark fails once.
CREATE FUNCTION add(queue regclass, task text, priority int DEFAULT 0) RETURNS text LANGUAGE sql AS $$
	SELECT ruststream.publish(queue, to_jsonb(task), partition_key => left(task, 1), priority => priority) $$;
SQL

my $done = q{SELECT string_agg(task, ' ' ORDER BY left(task, 1), number) FROM done};

# ----------------------------------------------------------------- handlers

sub check_handler
{
	my ($queue, $form, $options) = @_;
	my $handler = $options =~ /batch_size/ ? $queue : 'handle';
	my $deliver = sub { ask("CALL ruststream.drain('$queue')") if $options =~ /workers => 0/ };
	my $subscribe = "SELECT ruststream.subscribe('$queue', '$queue', '$handler', $waits, $options)";

	ask(<<"SQL");
TRUNCATE done;
SELECT ruststream.create_queue('$queue', '$form', partition_key => true);
CREATE FUNCTION $queue(tasks ${queue}[], d ruststream.delivery[]) RETURNS void LANGUAGE sql AS \$\$
	SELECT handle(tasks[i].payload, d[i]) FROM generate_subscripts(tasks, 1) AS i \$\$;
$subscribe
SQL
	my ($retried, $cancelled) = split /\n/, ask("SELECT add('$queue', t, 5) FROM unnest('{a1!, b1!}'::text[]) AS t");
	$deliver->();
	wait_for(
		$node,
		"SELECT count(*) = 2 FROM $queue WHERE attempt = 2 AND retry_after > now() + '30 min'",
		"$queue: a failed task stores its backoff");

	ask("$subscribe; SELECT add('$queue', t, -1) FROM unnest('{a2, b2, a3, c1, d1, c2}'::text[]) AS t");
	$deliver->();
	wait_for($node, $done, "$queue: it holds back the more urgent tasks of its key, and no others", 'c1 c2 d1');

	ask("SELECT ruststream.cancel('$queue', $cancelled)");
	$deliver->();
	wait_for($node, $done, "$queue: a cancel frees the key", 'b2 c1 c2 d1');

	ask("SELECT ruststream.retry_now('$queue', $retried)");
	$deliver->();
	wait_for($node, $done, "$queue: the retry runs first", 'a1! a2 a3 b2 c1 c2 d1');
	ask("SELECT ruststream.unsubscribe('$queue')");
	return;
}

foreach my $form (qw(row_lock lease))
{
	my $batches = 'batch_size => 5, transactional => false';

	check_handler("${form}_workers", $form, 'workers => 3');
	check_handler("${form}_drain", $form, 'workers => 0');
	check_handler("${form}_fair", $form, 'workers => 0, fair => true');
	check_handler("${form}_batches", $form, "workers => 0, $batches");
	check_handler("${form}_fair_batches", $form, "workers => 0, fair => true, $batches");
}

ask(<<'SQL');
TRUNCATE done;
SELECT ruststream.create_queue('soon', partition_key => true);
SELECT ruststream.subscribe('soon', 'soon', 'handle', on_error => 'retry', retry_delay => '200 ms', poll_interval => '1 h');
SELECT add('soon', t) FROM unnest('{a1!, a2!, a3}'::text[]) AS t
SQL
wait_for($node, $done, 'a worker wakes when the holder of a key is due', 'a1! a2! a3');

# With advisory locks, or without the index of retries, the backoff stays in shared memory.
ask(<<"SQL");
TRUNCATE done;
SELECT ruststream.create_queue('advisory', 'advisory_lock', lock_key => 'advisory-{id}', partition_key => true);
SELECT ruststream.create_queue('unindexed', partition_key => true);
SELECT ruststream.subscribe(q, q::regclass, 'handle', $waits, workers => 0) FROM unnest('{advisory, unindexed}'::text[]) AS q
SQL
my $index = ask(q{SELECT indexname FROM pg_indexes WHERE tablename = 'unindexed' AND indexdef LIKE '%attempt%'});
ask("DROP INDEX $index");
foreach my $queue (qw(advisory unindexed))
{
	ask("SELECT add('$queue', t) FROM unnest('{a1!, a2}'::text[]) AS t");
	ask($_, "CALL ruststream.work('0', '$queue')") for $session, $other;
	is(ask("SELECT string_agg(attempt::text, ' ' ORDER BY id) FROM $queue WHERE processed_at IS NULL"),
		'2 1', "$queue: the first retry waits for all sessions");
}

ask(q{SELECT ruststream.alter_subscription('unindexed', workers => 1)});
wait_for($node, $done, 'a changed definition ends that wait', 'a1! a2');

# ----------------------------------------------- workers outside the server

# Claim tasks, settle them, and return their payloads.
sub deliver
{
	my ($worker, $queue, $outcome) = @_;

	return ask($worker,
			"SELECT coalesce(string_agg(payload ->> 0, ' '), '') FROM ruststream.claim('$queue', 10),"
		  . " ruststream.settle('$queue', id, ruststream.$outcome, lease)");
}

foreach my $form (qw(row_lock lease))
{
	my $queue = "${form}_outside";

	ask(<<"SQL");
SELECT ruststream.create_queue('$queue', '$form', partition_key => true);
SELECT ruststream.subscribe('$queue', '$queue', NULL, $waits);
SELECT add('$queue', t) FROM unnest('{a1, a2}'::text[]) AS t
SQL
	is(deliver($session, $queue, q{snooze('1 h')}), 'a1', "$queue: a claim takes the first task");
	is(deliver($other, $queue, q{failed('an outage')}), 'a2', "$queue: a snoozed task holds nothing");
	ask("SELECT ruststream.retry_now('$queue', 1)");
	is(deliver($session, $queue, 'ack()'), '', "$queue: a failed task holds its key for all sessions");
	ask("SELECT ruststream.retry_now('$queue', 2)");
	is(deliver($session, $queue, q{retry_after('1 h')}), 'a2', "$queue: the failed task runs first");
	is(deliver($other, $queue, 'ack()'), '', "$queue: the handler's own delay holds the key too");
	is(ask("SELECT ruststream.exchange('$queue', free => 5) -> 'tasks'"), '[]', "$queue: also for exchange")
	  if $form eq 'lease';
	ask("SELECT ruststream.retry_now('$queue', 2)");
	deliver($session, $queue, q{dead_letter('no use')});
	is(deliver($other, $queue, 'ack()'), 'a1', "$queue: a dead task frees its key");

	$queue = "${form}_fifo";
	my $subscribe = "SELECT ruststream.subscribe('$queue', '$queue', NULL, $waits)";

	ask("SELECT ruststream.create_queue('$queue', '$form', groups => true, fifo => true); $subscribe");
	ask("SELECT ruststream.publish('$queue', to_jsonb(n), '$queue') FROM generate_series(1, 2) AS n");
	deliver($session, $queue, q{failed('an outage')});
	is(deliver($other, $queue, 'ack()'), '', "$queue: the first retry waits for all sessions");
	ask("$subscribe; SELECT ruststream.alter_subscription('$queue', retry_delay => '1 h')");
	is(deliver($_, $queue, 'ack()'), '', "$queue: a repeated definition does not end the wait") for $session, $other;
	ask("SELECT ruststream.resume('$queue')");
	is(deliver($other, $queue, 'ack()'), '1', "$queue: resume ends the wait");
}

# ------------------------------------------------------------ many held keys

# Return the result of a query, and how many pages it has read from the indexes whose names match a pattern.
sub with_pages
{
	my ($query, $indexes) = @_;
	my $pages = "SELECT sum(pg_stat_get_xact_blocks_fetched(oid)) FROM pg_class WHERE relname LIKE '$indexes'";

	ask('BEGIN');
	my $before = ask($pages);
	my $result = ask($query);
	my $read = ask($pages) - $before;
	ask('COMMIT');
	return { result => $result, pages => $read };
}

my $keys = 2000;
my $claim = q{SELECT payload ->> 0 FROM ruststream.claim('many', 5)};
my $poll = q{SELECT ruststream_internal.milliseconds_to_due('', 'many')};

ask(<<"SQL");
SELECT ruststream.create_queue('many', 'lease', partition_key => true);
INSERT INTO many (partition_key, payload, attempt, retry_after)
SELECT n, '0', attempt, now() + (attempt - 1) * interval '1 h' FROM generate_series(1, $keys) AS n, generate_series(1, 2) AS attempt
SQL
foreach my $fair (qw(false true))
{
	my $task = $fair eq 'true' ? 'y1' : 'z1';

	ask("SELECT ruststream.subscribe('many', 'many', NULL, $waits, fair => $fair)");
	my $empty = with_pages($claim, 'many_pkey');
	is($empty->{result}, '', "fair $fair: all keys are held");
	# A claim that tries a key fetches the key's head by its id.
	cmp_ok($empty->{pages}, '<', $keys / 5, "fair $fair: a claim passes held keys without trying them");
	# On a slow machine, the rest can be over before some of these polls.
	cmp_ok(min(map { with_pages($poll, 'many_%')->{pages} } 1 .. 10), '<', 100, "fair $fair: a waiting worker rests");
	is(ask("$poll; SELECT add('many', '$task'); $claim"), $task, "fair $fair: a claim does not rest");
}

# The first search shows all due tasks, so a scan of the keys could find no further one.
ask($other, <<'SQL');
SELECT ruststream.create_queue('few', 'lease', partition_key => true);
SELECT ruststream.subscribe('few', 'few', NULL, lease => '1 h');
SELECT add('few', t) FROM unnest('{a1, a2, a3}'::text[]) AS t;
SELECT FROM ruststream.claim('few')
SQL
my $blocked = with_pages(q{SELECT id FROM ruststream.claim('few')}, 'few_partition_key_priority%');
is($blocked->{result}, '', 'a few due tasks wait for a running one');
# The planner reads the metapage.
cmp_ok($blocked->{pages}, '<=', 1, '.. and a claim does not scan the keys');

$node->stop;
done_testing();
