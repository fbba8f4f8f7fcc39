# A failed task that keeps its place, on each way of delivery in the plain SQL edition, and what held keys cost.
# test/t/order/held_key_model.pl has random histories.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('plain_held_keys', extension => 0, conf => "autovacuum = off\nlog_statement = none");
$node->safe_psql('postgres', slurp_file(plain_script()));
my ($session, $other) = map { $node->open_session('postgres') } 1 .. 2;
ask_uses(\$session);
ask($_, q{SET client_min_messages = error}) for $session, $other;

# The first attempt of a task does what its payload says.
ask(<<'SQL');
CREATE TABLE done (place serial, name text);
CREATE SEQUENCE heads;
CREATE FUNCTION handle(name jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF ruststream.attempt() = 1 THEN
		ASSERT name <> '"error"';
		PERFORM pg_sleep(0.6) WHERE name = '"timeout"';
		PERFORM pg_terminate_backend(pg_backend_pid()) WHERE name = '"crash"';
		IF name = '"retry"' THEN
			RETURN ruststream.retry();
		END IF;
	END IF;
	INSERT INTO done (name) VALUES (name ->> 0);
	RETURN ruststream.ack();
END $$
SQL

sub fresh
{
	my ($form, $arguments) = @_;

	return ask(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS job CASCADE;
TRUNCATE done;
SELECT ruststream.create_queue('job', '$form', partition_key => true);
CREATE FUNCTION handle_all(tasks job[]) RETURNS void LANGUAGE sql AS 'SELECT handle(t.payload) FROM unnest(tasks) AS t';
SELECT ruststream.subscribe('job', 'job', $arguments, on_error => 'retry', retry_delay => '1 h')
SQL
}

sub publish
{
	my ($name, $key, $priority) = @_;

	return ask(qq{SELECT ruststream.publish('job', '"$name"', partition_key => '$key', priority => $priority)});
}

sub done { return ask(q{SELECT string_agg(name, ' ' ORDER BY place) FROM done}); }

sub claim { return ask(@_, q{SELECT payload ->> 0 FROM ruststream.claim('job')}); }

sub fail
{
	return ask(@_,
		q{SELECT payload ->> 0 FROM ruststream.claim('job'), ruststream.settle('job', id, ruststream.failed(''), lease)}
	);
}

# Let the head_N of the subscription run statements, just before a piece of its text.
sub add_to_head
{
	my ($statements, $piece) = @_;
	my $head = ask(
		q{SELECT pg_get_functiondef(('ruststream_internal.head_' || id)::regproc) FROM ruststream_internal.subscription}
	);

	$head =~ s/(?=\Q$piece\E)/$statements /x or die "head_N does not contain $piece";
	return ask($head);
}

# ---------------------------------------------------------------------- SQL handlers

for my $case (
	[ 'shared commits', 'row_lock', q{'handle'} ],
	[ 'leases', 'lease', q{'handle'} ],
	[ 'fair', 'row_lock', q{'handle', fair => true} ],
	[ 'batches', 'row_lock', q{'handle_all', batch_size => 5, transactional => false} ],
	[ 'a timeout', 'lease', q{'handle', timeout => '500 ms'}, 'timeout' ])
{
	my ($name, $form, $arguments, $failure) = @$case;

	$failure //= 'error';
	fresh($form, $arguments);
	publish($_, 'a', 0) for $failure, 'second';
	ask(q{CALL ruststream.drain('job')});
	# Only the first attempt may meet the timeout, however slow the machine is.
	ask(q{SELECT ruststream.alter_subscription('job', timeout => '1 h')}) if $failure eq 'timeout';
	publish('urgent', 'a', -1);
	publish('other', 'b', 0);
	ask($other, q{CALL ruststream.work('0')}, q{CALL ruststream.drain('job')});
	is(done(), 'other', "$name: the failed task holds its key against other sessions and priorities");
	is(ask(q{SELECT attempt, retry_after > now() + '40 min' FROM job WHERE id = 1}), '2|t',
		'.. and stores its backoff');
	ask(q{SELECT ruststream.retry_now('job', 1)}, q{CALL ruststream.drain('job')});
	is(done(), "other $failure urgent second", '.. and goes first when it is due');
}

fresh('row_lock', q{'handle'});
publish($_, 'a', 0) for 'retry', 'second';
ask(q{CALL ruststream.drain('job')});
is(done(), 'retry second', 'the outcome retry delays nothing');

fresh('row_lock', q{'handle'});
publish('crash', 'a', 0);
# With row locks, only a start that follows a lost one has a record.
$node->psql('postgres', q{CALL ruststream.drain('job')}) for 1 .. 2;
ask(q{CALL ruststream.work('0')});
is(ask(q{SELECT sqlstate, retry_after <= now() FROM ruststream.failure, job}), '57P02|t', 'nor does a lost session');

# ---------------------------------------------------------------------- the index goes and comes

fresh('lease', 'NULL');
publish($_, 'a', 0) for 'first', 'second';
my $index = ask(q{SELECT indexname FROM pg_indexes WHERE indexdef ~ 'attempt > 1'});
my $definition = ask("SELECT pg_get_indexdef('$index'::regclass)");
ask("DROP INDEX $index");
fail();
is(ask('SELECT retry_after <= now() FROM job WHERE id = 1'), 't', 'without the index, a failed task stays due');
ask($definition);
is(fail($other), 'first', 'so another session takes it');
is(claim($other) . claim(), '', 'with the index again, the task holds its key');

# A settlement takes no group lock, so it can commit between two statements of a claim.
fresh('lease', q{NULL, lease => '1 h'});
publish('first', 'a', 0);
my $lease = ask(q{SELECT lease FROM ruststream.claim('job')});
publish('urgent', 'a', -1);
add_to_head('PERFORM pg_advisory_xact_lock(1);', '-- No row of the ordering group may have a live lease.');
ask('SELECT pg_advisory_lock(1)');
$other->do(q{INSERT INTO done (name) SELECT payload FROM ruststream.claim('job')}, { pg_async => 1 });
wait_until($node, 'SELECT count(*) = 1 FROM pg_locks WHERE NOT granted');
ask("SELECT ruststream.settle('job', '1', ruststream.failed(''), '$lease')", 'SELECT pg_advisory_unlock(1)');
$other->pg_result;
is(done(), '', 'a task that fails during a claim is not overtaken');

# ---------------------------------------------------------------------- costs

for my $fair ('false', 'true')
{
	fresh('lease', "NULL, fair => $fair");
	ask(<<'SQL');
INSERT INTO job (partition_key, payload, attempt, retry_after)
SELECT i, '"held"', attempt, now() + (attempt - 1) * interval '1 h'
FROM generate_series(1000, 2999) AS i, generate_series(2, 1, -1) AS attempt
SQL
	add_to_head(q{PERFORM nextval('public.heads');}, 'path := ');
	ask(q{SELECT setval('heads', 1)});
	is(claim(), '', "fair => $fair: 2,000 held keys start none of their due tasks");
	cmp_ok(ask('SELECT last_value FROM heads'), '<', 50, '.. and the claim tries few of these keys');
	publish('free', '2000x', 0);
	is(claim(), 'free', '.. but finds a key between them');
	ask(q{SELECT ruststream.retry_now('job', id) FROM job WHERE partition_key = '1500' AND attempt = 2});
	is(ask(q{SELECT "row" ->> 'partition_key', attempt FROM ruststream.claim('job', 5)}),
		'1500|2', '.. and a due retry');
}

# The first due task of a key is behind delayed ones with a more urgent priority.
my @cases = map { [ $_, '' ] } q{'row_lock'}, q{'advisory_lock', lock_key => '{id}'};
# From PostgreSQL 18 on, the scan for several workers per key reads the index pages of such tasks.
push @cases, [ q{'row_lock'}, ', workers_per_key => 2' ] if ask('SHOW server_version_num') < 180000;
for my $case (@cases)
{
	my ($form, $arguments) = @$case;
	my $pages = q{SELECT sum(pg_stat_get_blocks_fetched(indexrelid)) FROM pg_index WHERE indrelid = 'job'::regclass};

	ask(<<"SQL");
SELECT ruststream.unsubscribe('job');
DROP TABLE job CASCADE;
SELECT ruststream.subscribe('job', ruststream.create_queue('job', $form, partition_key => true), 'handle' $arguments);
INSERT INTO job (partition_key, priority, retry_after) SELECT 'a', -1, now() + '1 h' FROM generate_series(1, 15000)
SQL
	publish('due', 'a', 0) for 1 .. 2;
	my ($before, $after) =
	  map { ask(q{CALL ruststream.drain('job', 1)}, 'SELECT pg_stat_force_next_flush()', $pages) } 1 .. 2;
	cmp_ok($after - $before, '<', 80, "$form$arguments: a claim skips the delayed tasks of its key");
}

# A sleep stands for a claim that passes very many keys.
fresh('row_lock', q{'handle', poll_interval => '10 ms'});
publish($_, 'a', 0) for 'error', 'second';
ask(q{CALL ruststream.drain('job')});
is(ask(q{CALL ruststream.wait('{job}'::text[], '0')}), '{}', 'the task behind a failed one does not end a wait');
add_to_head(q{PERFORM nextval('public.heads'), pg_sleep(0.2);}, 'path := ');
ask(q{SELECT setval('heads', 1, false)}, q{CALL ruststream.work('1 s')});
is(ask('SELECT last_value FROM heads'), 1, 'work rests after a slow empty claim');
cmp_ok(ask(q{CALL ruststream_internal.serve('job', 1, NULL)}), '>', 900, 'so does a worker that calls serve');
add_to_head('PERFORM pg_sleep(0.8);', 'path := ');
is(ask(q{SELECT ruststream_internal.due_at('public', s) > now() + '2 s' FROM ruststream_internal.subscription AS s}),
	't', 'and the pause after a poll begins at its end');

done_testing();
