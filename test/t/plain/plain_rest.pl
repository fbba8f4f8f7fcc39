# The polls of the plain edition tell a worker how long it may rest, and no state blames a worker for that rest.
# test/client/postgres/rest.t tests the workers of the command line.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain_rest', extension => 0);

sub sql { return $node->safe_psql('postgres', join "\n", 'SET client_min_messages = error;', @_) }

sql(slurp_file(plain_script()), <<'SQL');
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SQL

# Replace all subscriptions with "jobs", which polls once a day.  A drain generates its functions.
sub fresh
{
	my ($handler, $queue) = @_;

	return sql(
		'SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions; DROP TABLE IF EXISTS jobs;',
		"SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', $queue), $handler, poll_interval => '1 d',
			on_error => 'retry_after');",
		$handler eq 'NULL' ? q{SELECT ruststream.claim('jobs');} : q{CALL ruststream.drain('jobs');});
}

# ---------------------------------------------------------------------- polls

my $HOUR = 3_600_000;
my %poll = (
	q{'handle'} => 'SELECT min(poll_interval_ms) AS limit_ms FROM ruststream_internal.due_handlers(NULL) \gset',
	NULL => q{CALL ruststream_internal.poll_claims('{jobs}', NULL, NULL, NULL) \gset});
my $other = $node->background_psql('postgres');

for my $handler (sort keys %poll)
{
	my $limit = sub { sql(@_, $poll{$handler}, '\echo :limit_ms') };
	my $hours = sub { sprintf '%.0f', $limit->(@_) / $HOUR };

	for my $queue (q{'row_lock'}, q{'lease'}, q{'lease', groups => true, fifo => true})
	{
		fresh($handler, $queue);
		sql(q{ALTER TABLE jobs ALTER group_name SET DEFAULT 'jobs'}) if $queue =~ /fifo/;
		is($limit->(), 24 * $HOUR, "handler $handler, $queue: an empty queue allows a rest of poll_interval");
		is($hours->(q{INSERT INTO jobs (retry_after) VALUES ('infinity');}), 24, '.. as does a task that is never due');
		is($hours->(q{INSERT INTO jobs (retry_after) VALUES (now() + '5 h');}), 5, '.. but a due time limits the rest');
	}
	fresh($handler, q{'lease'});
	is($hours->(q{INSERT INTO jobs (locked_until) VALUES (now() + '3 h');}), 3, 'so does the end of a lease');
	$other->query_safe('BEGIN; LOCK jobs');
	cmp_ok($limit->(), '<=', 1000, 'a locked table needs a poll each second');
	$other->query_safe('COMMIT');

	fresh($handler, q{'row_lock'});
	sql('INSERT INTO jobs DEFAULT VALUES');
	$other->query_safe('BEGIN; SELECT FROM jobs FOR UPDATE');
	cmp_ok($limit->(), '<=', 1000, 'so does a locked row');
	$other->query_safe('COMMIT');
}
$other->quit;

fresh('NULL', q{'lease', retention => '1 h'});
# The first row takes all the time of its step, however fast the machine is.  On a slow machine, a poll can leave its
# step to the next one.
like(
	sql(q{CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1.1); RETURN NULL; END';},
		q{CREATE TRIGGER dawdle AFTER DELETE ON jobs FOR EACH ROW WHEN (OLD.processed_at = 'epoch') EXECUTE FUNCTION dawdle();},
		q{INSERT INTO jobs (processed_at, outcome) VALUES ('epoch', 'completed'), ('2000-01-01', 'completed');},
		q{DELETE FROM ruststream_internal.memo WHERE kind = 'pruning';},
		($poll{NULL}, 'SELECT :limit_ms <= 100, count(*) FROM jobs;') x 6),
	qr/\A(t\|2\n)*(t\|1\n)+f\|0/,
	'a worker finishes a pass of pruning before it rests');

fresh(q{'handle'}, q{'row_lock'});
is( sql(q{SELECT ruststream.subscribe('paused', ruststream.create_queue('paused'), 'handle', poll_interval => '5 s') \gset},
		q{SELECT ruststream.pause('paused') \gset},
		$poll{q{'handle'}},
		'\echo :limit_ms'),
	5000,
	'a paused queue limits the rest, because it may be resumed');

my $listener = $node->open_session('postgres');
$listener->do('SET client_min_messages = error; LISTEN ruststream');
for my $call (q{resume('paused')}, q{subscribe('new', ruststream.create_queue('new'), 'handle')})
{
	$listener->do("SELECT ruststream.$call");
	ok($listener->pg_notifies, "$call wakes resting workers");
}
$listener->disconnect;

my $of_schedule = q{SELECT poll_interval_ms FROM ruststream_internal.due_handlers(%s) WHERE name = 'yearly';};
fresh(q{'handle'}, q{'row_lock'});
sql(q{SELECT ruststream.schedule('yearly', '8760 h', 'tick'); CALL ruststream.drain('yearly');},
	q{UPDATE ruststream.schedule SET due = now() + '1 year', run_at = now() + '1 year';});
is(sql(sprintf $of_schedule, 'NULL'), 24 * $HOUR, "a schedule follows the worker's queues");
is(sql(sprintf $of_schedule, 'NULL, claimed_interval_ms => 5000'), 5000, '.. also those that the worker claims');
is(sql(sprintf $of_schedule, q{'{yearly}'}), 1000, '.. or is polled each second');
is( sprintf('%.0f', sql(q{UPDATE ruststream.schedule SET due = now() + '2 h';}, sprintf $of_schedule, 'NULL') / $HOUR),
	2,
	'.. and its next time limits the rest');

# --------------------------------------------------------------------- states

sub state_of { return sql("SELECT state FROM ruststream.status WHERE subscription = '$_[0]'") }

sub heartbeat
{
	my ($name, $rest_ms) = @_;
	return sql(
		qq{SELECT ruststream.heartbeat('host', 1, 'epoch',
			'{"$name": {"slots": 1, "free_slots": 1, "tasks": [], "rest_ms": $rest_ms}}');});
}

# Move the tasks, the heartbeats and the counters into the past.
sub pass_time
{
	return sql(
		"UPDATE jobs SET retry_after = retry_after - interval '$_[0]', published_at = published_at - interval '$_[0]';",
		"UPDATE ruststream.schedule SET due = due - interval '$_[0]', run_at = run_at - interval '$_[0]';",
		"UPDATE ruststream_internal.external_worker SET seen_at = seen_at - interval '$_[0]';",
		"UPDATE ruststream_internal.counter SET since = since - interval '$_[0]';");
}

for my $handler (sort keys %poll)
{
	fresh($handler, q{'lease'});
	sql('INSERT INTO jobs DEFAULT VALUES');
	heartbeat('jobs', 24 * $HOUR);
	is(sql('SELECT seen_at <= now() FROM ruststream.external_workers'), 't', 'a heartbeat shows when it was sent');
	pass_time('23 h');
	is(state_of('jobs'), 'ok', "handler $handler: a task may wait for a resting worker");
	is(sql('SELECT count(*) FROM ruststream.external_workers'), 1, '.. which stays listed');
	heartbeat('jobs', 0);
	is(state_of('jobs'), 'ok', '.. and is not behind when it wakes');
	pass_time('1 h 61 s');
	is(state_of('jobs'), 'unserved', '.. but a killed worker is missed after poll_interval and a minute');
	heartbeat('jobs', 0);
	pass_time('5 min');
	heartbeat('jobs', 0);
	like(state_of('jobs'), qr/^(behind|stalled)$/, '.. and a slow one after poll_interval and max_wait');
}

sql(q{SELECT ruststream.schedule('yearly', '8760 h', 'tick'), ruststream.run_now('yearly');});
heartbeat('yearly', $HOUR);
pass_time('50 min');
is(state_of('yearly'), 'ok', "a schedule's run may wait for the rest that the heartbeat has announced");
pass_time('11 min 1 s');
is(state_of('yearly'), 'unserved', '.. and a minute');

# The worker has reported only "jobs".  Each pass_time rewrites its heartbeat, so these tasks are old from the start.
fresh(q{'handle'}, q{'lease'});
my $old_task = q{(retry_after, published_at) VALUES (now() - interval '2 h', now() - interval '2 h');};
sql("SELECT ruststream.subscribe('known', ruststream.create_queue('known'), 'handle'); INSERT INTO known $old_task");
heartbeat('jobs', $HOUR);
sql(q{SELECT ruststream.subscribe('fresh', ruststream.create_queue('fresh'), 'handle');},
	q{SELECT ruststream.subscribe('claimed', ruststream.create_queue('claimed'), NULL);},
	"INSERT INTO fresh $old_task INSERT INTO claimed $old_task",
	q{SELECT ruststream.schedule('nightly', '24 h', 'tick');},
	q{UPDATE ruststream.schedule SET due = now() - interval '30 min', run_at = now() - interval '30 min';});
is(state_of($_), 'ok', "$_: the resting worker cannot know of it yet") for qw(fresh nightly);
is(state_of('known'), 'unserved', '.. but it has ignored an older subscription');
is(state_of('claimed'), 'unserved', '.. and would not begin to claim tasks');
heartbeat('jobs', $HOUR);
is(state_of($_), 'unserved', "$_: the next poll ends that excuse") for qw(fresh nightly);

like(eval { heartbeat('jobs', -1) } // $@, qr/invalid subscriptions in a heartbeat/, 'a rest cannot be negative');

done_testing();
