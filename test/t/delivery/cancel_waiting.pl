# cancel_waiting in each form and both editions, the recipe that replaces a waiting task, and the memory of calls
# that a transaction repeats for many tasks.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('cancel_waiting', extension => 0, conf => "log_statement = none\njit = off");
my ($edition, $session);
my %forms = (
	'row lock' => q{'row_lock'},
	'lease' => q{'lease'},
	'advisory lock' => q{'advisory_lock', lock_key => '{partition_key}'});

# A call that waited for a handler would never return, because only this test lets the handlers go on.
local $ENV{PGOPTIONS} =
  "-c client_min_messages=error -c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";
sql_connects_to($node, database => \$edition, role => 'app');
ask_uses(\$session);

# The handler waits while the test holds the advisory lock 1.
my $schema = <<'SQL';
CREATE TABLE effect (n serial, payload jsonb);
CREATE FUNCTION work(payload jsonb) RETURNS void LANGUAGE sql AS $$
	SELECT pg_advisory_xact_lock_shared(1);
	INSERT INTO effect (payload) VALUES (payload);
$$;
CREATE FUNCTION purge(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO effect (payload) SELECT to_jsonb(ruststream.cancel_waiting((ruststream.delivery()).queue, every_key => true));
END $$;
CREATE FUNCTION state_of(statement text) RETURNS text LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE statement;
	RETURN 'ok';
EXCEPTION WHEN OTHERS THEN
	RETURN SQLSTATE;
END $$;
SQL

# Replace the queue "job" and its subscription.  The arguments are those of create_queue and of subscribe.
sub new_queue
{
	my ($queue, $subscription) = @_;

	ask(q{SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions},
		'DROP TABLE IF EXISTS job; TRUNCATE effect',
		"SELECT ruststream.create_queue('job', $queue)");
	ask("SELECT ruststream.subscribe('job', 'job', $subscription)") if defined $subscription;
	return;
}

sub cancel_waiting { return ask("SELECT ruststream.cancel_waiting('job', $_[0])"); }
sub state_of { return ask("SELECT state_of(\$\$SELECT ruststream.cancel_waiting($_[0])\$\$)"); }
sub open_ids { return ask(q{SELECT string_agg(id::text, ' ' ORDER BY id) FROM job WHERE processed_at IS NULL}); }
sub effects { return ask(q{SELECT string_agg(payload::text, ' ' ORDER BY n) FROM effect}); }

sub start_psql
{
	my @commands = map { ('-c', $_) } @_;

	return IPC::Run::start(
		[ qw(psql -Xq -U app -v ON_ERROR_STOP=1 -o /dev/null), $node->connstr($edition), @commands ]);
}

sub test_selection
{
	new_queue('groups => true, partition_key => true, unique_key => true');
	ask(<<'SQL');
INSERT INTO job (group_name, partition_key, payload) VALUES ('mail', '7', '1'), ('mail', '7', '1'), ('mail', '7', '1'),
	('mail', '7', '1'), ('sms', '7', '1'), ('mail', 'it''s', '1'), ('mail', NULL, '1'), ('sms', '8', '1');
UPDATE job SET unique_key = 'once', retry_after = 'infinity' WHERE id = 2;
UPDATE job SET processed_at = now(), outcome = CASE id WHEN 3 THEN 'dead' ELSE 'completed' END WHERE id IN (3, 4)
SQL
	is(state_of("'job'$_"), '22004', "$edition: a NULL key is refused: 'job'$_")
	  for '', ', NULL', ', NULL::int', q{, NULL, 'mail'}, ', NULL, every_key => NULL';
	is(state_of(q{'job', '7', every_key => true}), '22023', "$edition: a key conflicts with every_key");
	is(state_of(q{NULL, '7'}), '22004', "$edition: a NULL queue is refused");
	is(state_of(q{'effect', '7'}), '42704', "$edition: so is a table that is no queue");
	isnt(state_of(q{'ruststream.schedule', every_key => true}), 'ok', "$edition: and the table of schedules");
	is( ask_as(
			'stranger', $edition, q{SELECT state_of($$SELECT ruststream.cancel_waiting('job', every_key => true)$$)}),
		'42501',
		"$edition: the caller needs privileges");
	ask('BEGIN', q{SELECT ruststream.cancel_waiting('job', every_key => true)}, 'ROLLBACK');
	is(open_ids(), '1 2 5 6 7 8', "$edition: a rollback undoes the call");

	is(cancel_waiting(q{7, 'mail', 'closed'}), 2, "$edition: a key in a group, with its delayed task");
	is( ask(q{SELECT outcome, unique_key, headers ->> 'ruststream-reason' FROM job WHERE id <= 4 ORDER BY id}),
		"cancelled||closed\ncancelled||closed\ndead||\ncompleted||",
		"$edition: the rows look as after cancel, and finished ones are unchanged");
	is(cancel_waiting(q{'7'}) . '|' . open_ids(), '1|6 7 8', "$edition: a key in all groups");
	is(cancel_waiting(q{'it''s'}) . '|' . cancel_waiting(q{''}), '1|0', "$edition: a key is only text");
	is(cancel_waiting(q{group_name => 'mail', every_key => true}) . '|' . open_ids(), '1|8', "$edition: a group");
	is(cancel_waiting('every_key => true') . '|' . open_ids(), '1|', "$edition: the whole queue");

	for my $key (q{'acme'::char(8)}, q{'10.0.0.1'::inet}, 'true')
	{
		ask("SELECT ruststream.publish('job', '1', 'mail', partition_key => $key)");
		is(cancel_waiting($key), 1, "$edition: the key $key is converted as by publish");
	}

	new_queue('groups => true, fifo => true', q{NULL, group_name => '*', dead_letter => 'lost', on_error => 'retry'});
	ask(q{INSERT INTO job (group_name, payload) VALUES ('mail', '1'), ('lost', '1')});
	is(state_of(q{'job', '7'}), '22023', "$edition: a key needs a queue with keys");
	is(cancel_waiting(q{group_name => '*', every_key => true}) . '|' . open_ids(),
		'1|2', "$edition: the group * spares its dead letters");
	return;
}

sub test_own_tables
{
	ask(<<'SQL');
CREATE DOMAIN tenant AS int;
CREATE TABLE own (id int PRIMARY KEY, "the tenant" tenant, done timestamptz) PARTITION BY HASH (id);
CREATE TABLE own_0 PARTITION OF own FOR VALUES WITH (MODULUS 2, REMAINDER 0);
CREATE TABLE own_1 PARTITION OF own FOR VALUES WITH (MODULUS 2, REMAINDER 1);
INSERT INTO own SELECT n, n % 2 FROM generate_series(1, 10) AS n;
SELECT ruststream.attach_queue('own', 'id', partition_key_column => 'the tenant', processed_at_column => 'done')
SQL
	is(state_of(q{'own', 1}), '55000', "$edition: a history needs an outcome column");
	ask(q{SELECT ruststream.attach_queue('own', 'id', partition_key_column => 'the tenant', delete_finished => true)});
	is(state_of(q{'own', 1, 'mail'}), '22023', "$edition: a group needs a queue with groups");
	is(state_of(q{'own', 'acme'}), '22P02', "$edition: the key must fit its column");
	is(ask(q{SELECT ruststream.cancel_waiting('own', 1)}) . '|' . ask('SELECT count(*), max("the tenant") FROM own'),
		'5|5|0', "$edition: a queue without history deletes the rows, in all partitions");
	ask('CREATE TABLE child (id int REFERENCES own ON DELETE CASCADE)');
	is( state_of(q{'own', 0}),
		ask(q{SELECT state_of($$SELECT ruststream.cancel('own', 2)$$) WHERE EXISTS (TABLE own)}),
		"$edition: a cascade is refused as by cancel");
	is(ask('SELECT count(*) FROM own'), 5, "$edition: .. and deletes nothing");

	ask(<<'SQL');
CREATE TABLE twin (id serial, tenant text, PRIMARY KEY (id, tenant)) PARTITION BY LIST (tenant);
CREATE TABLE twin_0 PARTITION OF twin DEFAULT;
INSERT INTO twin VALUES (1, 'a'), (1, 'b');
SELECT ruststream.attach_queue('twin', 'id', partition_key_column => 'tenant', delete_finished => true)
SQL
	is(ask(q{SELECT ruststream.cancel_waiting('twin', 'a')}) . '|' . ask('SELECT tenant FROM twin'),
		'1|b', "$edition: a task of another key stays, even if it has the same id");
	return;
}

sub test_running_task
{
	my ($form) = @_;
	my $publish = q{INSERT INTO job (payload, partition_key) SELECT to_jsonb(n), 'a' FROM generate_series(1, 3) AS n};

	new_queue("$forms{$form}, partition_key => true", q{'work', workers => 0});
	ask($publish, 'SELECT pg_advisory_lock(1)');
	my $worker = start_psql(q{CALL ruststream.drain('job')});
	wait_until($node, 'SELECT EXISTS (SELECT FROM pg_locks WHERE objid = 1 AND NOT granted)');
	is(cancel_waiting(q{'a'}) . '|' . open_ids(), '2|1', "$edition, $form: the call skips a running task");
	ask('SELECT pg_advisory_unlock(1)');
	$worker->finish or die 'the worker has failed';
	is(effects(), '1', "$edition, $form: .. which completes");

	new_queue("$forms{$form}, partition_key => true", q{'purge', workers => 0});
	ask($publish, q{CALL ruststream.drain('job')});
	is(effects() . '|' . ask('SELECT outcome FROM job WHERE id = 1'),
		'2|completed', "$edition, $form: a handler spares its own task");
	return;
}

sub test_claims
{
	my $publish = q{INSERT INTO job (payload) VALUES ('1'), ('2'), ('3')};

	new_queue(q{'row_lock'}, 'NULL');
	ask($publish, 'BEGIN', q{SELECT ruststream.claim('job', 2)});
	is(cancel_waiting('every_key => true') . '|' . open_ids(), '1|1 2', "$edition: a worker spares its own claims");
	ask('ROLLBACK');

	new_queue(q{'lease'}, 'NULL');
	ask($publish,
		q{SELECT ruststream.claim('job', 2)},
		q{UPDATE job SET locked_until = now() - interval '1 s' WHERE id = 2});
	is(cancel_waiting('every_key => true') . '|' . open_ids(), '2|1', "$edition: an expired lease protects no task");

	new_queue(q{'row_lock'}, q{'purge', workers => 0, deliveries_per_commit => 3});
	ask($publish, q{CALL ruststream.drain('job')});
	is( ask(q{SELECT DISTINCT message FROM ruststream.failure}) . '|' . open_ids(),
		'the handler of subscription "job" cannot call cancel_waiting for its own queue|1 2 3',
		"$edition: a handler cannot cancel the tasks of its shared commit");
	return;
}

# The plain edition does not renew the lease of a SQL handler, but holds it with a lock.
sub test_held_lease
{
	new_queue(q{'lease'}, 'NULL');
	ask(q{INSERT INTO job (payload, locked_until) VALUES ('1', now() - interval '1 s')},
		'BEGIN',
		q{SELECT pg_advisory_xact_lock_shared(ruststream_internal.lease_lock(tableoid, locked_until)) FROM job});
	is(sql(q{SELECT ruststream.cancel_waiting('job', every_key => true)}), 0, 'plain: a held lease protects its task');
	ask('COMMIT');
	return;
}

# Three publishers change two rows, while two sessions deliver.  A third of the deliveries fail.
sub test_recipe
{
	my ($form) = @_;
	my $changes = long_run() ? 40 : 10;

	new_queue("$forms{$form}, partition_key => true",
		q{'flaky', workers => 0, on_error => 'retry', retry_delay => '1 ms', max_attempts => 1000});
	ask('UPDATE document SET version = 0');
	my @sessions = map { start_psql($_) } ("CALL edit($changes)") x 3, ('CALL deliver(' . 3 * $changes . ')') x 2;
	$_->finish or die "$edition, $form: a session has failed" for @sessions;

	is(ask(<<'SQL'), '0 lost, 0 out of order, 0 cancelled but run', "$edition, $form: the recipe keeps its promise");
SELECT (SELECT count(*) FROM document WHERE version > 0 AND NOT EXISTS (
		SELECT FROM effect WHERE payload = jsonb_build_array(id, version))) || ' lost, '
	|| (SELECT count(*) FROM effect AS a JOIN effect AS b ON a.payload -> 0 = b.payload -> 0
		WHERE a.n < b.n AND a.payload -> 1 >= b.payload -> 1) || ' out of order, '
	|| (SELECT count(*) FROM job JOIN effect USING (payload) WHERE outcome = 'cancelled') || ' cancelled but run'
SQL
	return;
}

sub test_delayed_replacements
{
	new_queue('partition_key => true');
	$_->finish or die "$edition: a publisher has failed" for map { start_psql(q{CALL edit(10, '1 h')}) } 1 .. 3;
	is(ask(<<'SQL'), 't', "$edition: of concurrent replacements, only the last of each key waits");
SELECT ARRAY(SELECT payload FROM job WHERE processed_at IS NULL ORDER BY 1)
	= ARRAY(SELECT jsonb_build_array(id, version) FROM document ORDER BY 1)
SQL
	return;
}

my $recipe = <<'SQL';
CREATE TABLE document (id int PRIMARY KEY, version int);
INSERT INTO document VALUES (0, 0), (1, 0);

CREATE PROCEDURE edit(changes int, delay interval DEFAULT NULL) LANGUAGE plpgsql AS $$
DECLARE
	queue regclass := 'job';
	changed document;
BEGIN
	FOR i IN 1 .. changes LOOP
		UPDATE document SET version = version + 1 WHERE id = i % 2 RETURNING * INTO changed;
		PERFORM ruststream.cancel_waiting(queue, changed.id);
		PERFORM ruststream.publish(queue, jsonb_build_array(changed.id, changed.version),
			partition_key => changed.id, delay => delay);
		COMMIT;
		PERFORM pg_sleep(random() * 0.02);
	END LOOP;
END $$;

CREATE FUNCTION flaky(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO effect (payload) VALUES (payload);
	PERFORM pg_sleep(random() * 0.01);
	IF random() < 1 / 3.0 THEN
		RAISE 'down';
	END IF;
END $$;

CREATE PROCEDURE deliver(changes int) LANGUAGE plpgsql AS $$
BEGIN
	WHILE (SELECT sum(version) < changes FROM document) OR EXISTS (SELECT FROM job WHERE processed_at IS NULL) LOOP
		CALL ruststream.drain('job');
		PERFORM pg_sleep(0.01);
	END LOOP;
END $$;
SQL

# The first 10 calls fill the caches.
sub test_memory
{
	my $memory = q{SELECT sum(total_bytes) FROM pg_backend_memory_contexts WHERE name <> 'CacheMemoryContext'};
	my %calls = (
		publish => [ 'attempt = 1', q{publish('job', '1', partition_key => id)} ],
		cancel => [ 'attempt = 1', q{cancel('job', id, 'a reason')} ],
		cancel_waiting => [ 'attempt = 1', q{cancel_waiting('job', id)} ],
		retry_now => [ q{retry_after = 'infinity'}, q{retry_now('job', id)} ],
		redrive => [ q{processed_at = now(), outcome = 'dead'}, q{redrive('job', id)} ]);

	new_queue('partition_key => true', 'NULL');
	ask(q{INSERT INTO job (payload, partition_key) SELECT '1', n FROM generate_series(1, 50) AS n});
	for my $name (sort keys %calls)
	{
		my ($state, $call) = @{ $calls{$name} };

		ask('BEGIN', "UPDATE job SET $state");
		my $before = ask("SELECT count(ruststream.$call) FROM job WHERE id <= 10", $memory);
		my $after = ask("SELECT count(ruststream.$call) FROM job WHERE id BETWEEN 11 AND 50", $memory);
		cmp_ok(($after - $before) / 40, '<', 2000, "$edition: $name keeps hardly any memory per task");
		ask('ROLLBACK');
	}
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN IN ROLE pg_read_all_stats; CREATE ROLE stranger LOGIN');
for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app");
	$node->safe_psql($edition, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	sql(slurp_file(plain_script())) if $edition eq 'plain';
	sql($schema . $recipe);
	$session = $node->open_session($edition, 'app');

	test_selection();
	test_own_tables();
	test_running_task($_) for sort keys %forms;
	test_claims();
	test_held_lease() if $edition eq 'plain';
	test_recipe($_) for sort keys %forms;
	test_delayed_replacements();
	test_memory();
}

done_testing();
