# The plain edition computes the score of a subscription from its counters, and agrees with the core's cases.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain_health', extension => 0);
my $subscribe = q{SELECT FROM ruststream.subscribe('jobs', 'jobs', 'handle', workers => 0, retry_delay => '1 h');};
my $resume = q{SELECT FROM ruststream.resume('jobs');};
my $drain = q{CALL ruststream.drain('jobs');};
my $id = q{(SELECT id FROM ruststream_internal.subscription WHERE name = 'jobs')};
my $score = "SELECT (ruststream_internal.health_of($id, array_agg(c))).score FROM ruststream_internal.counter AS c
	WHERE c.subscription_id = $id;";
my $is_failing = q{SELECT state = 'failing' FROM ruststream.status;};
my $progress = 'SELECT progress_at FROM ruststream_internal.counters();';

# Each call merges the counters with a chance of one in fifty.
my $merge = "SELECT FROM setseed(0);
	SELECT count(ruststream_internal.count($id, NULL, 0)) FROM generate_series(1, 500) \\gset\n";

sub sql { return $node->safe_psql('postgres', join "\n", 'SET client_min_messages = error;', @_) }

# Return the SQL that delivers tasks with these payloads, in this order.
sub deliver { return "INSERT INTO jobs (payload) SELECT to_jsonb(string_to_table('@_', ' ')); $drain" }

sql(slurp_file(plain_script()), <<'SQL', $subscribe);
CREATE FUNCTION handle(task jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	CASE task #>> '{}'
		WHEN 'ack' THEN RETURN ruststream.ack();
		WHEN 'discard' THEN RETURN ruststream.discard();
		WHEN 'error' THEN RAISE 'bad deployment';
		WHEN 'dead' THEN RETURN ruststream.dead_letter('hopeless');
		WHEN 'refused' THEN RETURN ruststream.retry_after('1 h', 'busy');
		WHEN 'poll' THEN RETURN ruststream.retry_after('1 h');
		WHEN 'snooze' THEN RETURN ruststream.snooze('1 h');
		WHEN 'spin' THEN RETURN ruststream.snooze('0');
	END CASE;
END $$;
SELECT ruststream.create_queue('jobs');
SQL

is(sql(deliver(qw(error dead refused poll snooze)), $score), 3, 'a delay is a failure only with a reason');
is(sql('UPDATE jobs SET retry_after = now();', $drain, $score), 3, 'each task counts once');
is(sql(deliver(qw(ack discard)), $score), 1, 'a completion subtracts one');
is(sql(deliver(qw(ack discard) x 5, ('error') x 4), $score), 4, 'earlier completions of a time slice hide no failures');
is(sql(deliver(('error') x 30, ('ack') x 15), $score), 5, 'later ones subtract from the limit');
is(sql(age_plain_score(), $is_failing), 't', 'after a minute, the subscription is failing');

my $before = sql($score, $is_failing, $progress);
is(sql($merge, $score, $is_failing, $progress), $before, 'a merge changes nothing');
is(sql('SELECT FROM ruststream.reset_stats();', $score, $is_failing, $progress), $before, 'nor does reset_stats');
is(sql($subscribe, $score, $is_failing, $progress), $before, 'nor does a repeated subscribe');

$node->stop('immediate');
$node->start;
is(sql($is_failing), 't', 'the state survives a crash');
is(sql($progress), sql('SELECT pg_postmaster_start_time()'), 'a restart counts as progress');

$before = sql($progress);
is(sql(deliver('ack'), $score), 0, 'after a minute without a failure, one completion clears the score');
isnt(sql($merge, $progress), $before, '.. and is progress');
$before = sql($progress);
is(sql(deliver('error'), $merge, deliver('error'), $resume, $score), 0, 'resume clears merged and new failures');
isnt(sql($progress), $before, '.. and is progress');

sql(deliver(('error') x 4), $merge);
my $other = $node->background_psql('postgres');
$other->query_safe('BEGIN; SELECT FROM ruststream_internal.counter FOR UPDATE');
is(sql(deliver(qw(ack error error)), $merge, $score), 5, 'a merge that skips locked rows keeps the score');
$other->query_safe('COMMIT');
$other->quit;
is(sql($merge, $score), 5, '.. and so does the next merge');

is(sql(<<'SQL'), '1|t', 'a snooze without a delay uses no attempt, but does not spin');
INSERT INTO jobs (payload) VALUES ('"spin"') RETURNING id, now() AS began \gset
CALL ruststream.drain('jobs', 1);
SELECT attempt, retry_after - '100 ms'::interval >= :'began' FROM jobs WHERE id = :id;
SQL

is(sql(<<"SQL"), 2, 'the settlements and ack_many of external workers count');
SELECT FROM ruststream.unsubscribe('jobs');
SELECT FROM ruststream.create_queue('leased', form => 'lease');
SELECT FROM ruststream.subscribe('jobs', 'leased', NULL, retry_delay => '1 h');
INSERT INTO leased (payload) SELECT '1' FROM generate_series(1, 8);
SELECT FROM ruststream.claim('jobs', 5), ruststream.settle('jobs', id, ruststream.failed('no'), lease);
SELECT ruststream.ack_many('jobs', array_agg(id), array_agg(lease)) FROM ruststream.claim('jobs', 3) \\gset
$score
SQL

# ------------------------------------------------------- the cases of the core

sql(<<'SQL');
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.schedule('nightly', '0 3 1 1 *', 'tick');
DELETE FROM ruststream_internal.memo WHERE kind = 'resumed';

-- Return the row of the counters for an event of a case.
CREATE FUNCTION counted(s ruststream_internal.subscription, max_attempts int, what text, attempt int, at int)
RETURNS ruststream_internal.counter LANGUAGE plpgsql AS $$
DECLARE
	state ruststream_internal.state;
	d ruststream_internal.delivery;
	counter ruststream_internal.counter;
BEGIN
	DELETE FROM ruststream_internal.counter;
	s.max_attempts := nullif(max_attempts, 0);
	d.id := '1';
	d.attempt := attempt;
	d.status := 'answer';
	IF what = 'error' THEN
		d.status := 'error';
		d.error.code := 'P0001';
	ELSIF what = 'reason' THEN
		d.answer := ruststream.retry_after('1 h', 'busy');
	ELSE
		d.answer := ROW(what, '1 h', NULL, NULL, NULL, NULL, NULL, NULL);
	END IF;
	IF what <> 'expiry' THEN
		d := ruststream_internal.decide(s, ruststream_internal.queue_of(s.queue), d);
		state := ruststream_internal.conclude(state, s, d);
		PERFORM ruststream_internal.count(s.id, state.events, state.acked, state.failed_after);
	ELSIF ruststream_internal.failure_is_scored(attempt, s.max_attempts, lease_has_expired => true) THEN
		PERFORM ruststream_internal.count(s.id, '{failed}', acked => 0, failed_after => '{0}');
	END IF;
	UPDATE ruststream_internal.counter SET since = to_timestamp(at) RETURNING * INTO counter;
	RETURN counter;
END $$;
SQL

for my $case (grep { /^[^#]/ } split /\n/, slurp_file(source_dir() . '/test/core/health_cases.txt'))
{
	my ($name, $kind, $max_attempts, $events, $now, $wait, $has_bad_task, @expected) = split /\|/, $case;
	my $counters = join ', ', map { sprintf "counted(s, $max_attempts, '%s', %d, %d)", split /[:@]/ } split ' ',
	  $events;

	is(sql(<<"SQL"), join('|', @expected), $name);
SELECT h.score, coalesce(ruststream_internal.health_state(
	ruststream_internal.is_failing(h, to_timestamp($now)), max_wait => '300 s', longest_wait => '$wait s',
	idle => to_timestamp($now) - coalesce(h.completed_at, 'epoch'), has_dead => '$has_bad_task', stuck_age => NULL),
	'ok')
FROM ruststream_internal.subscription AS s, ruststream_internal.health_of(s.id, ARRAY[$counters]) AS h
WHERE s.kind = '$kind'
SQL
}

done_testing();
