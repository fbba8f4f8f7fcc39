# The tasks of a distributed queue end in their rows, expire, are redriven, and can have unique keys.
use strict;
use warnings;

use CitusCluster;
use RuststreamTest;
use Test::More;

my ($coordinator, @nodes) = new_cluster();

my $outcomes = q{SELECT string_agg(concat(n, ' ', outcome), ', ' ORDER BY outcome)
	FROM (SELECT coalesce(outcome, 'open') AS outcome, count(*) AS n FROM jobs GROUP BY 1) AS o};

# The workers do not poll during this test, so each change must wake them.
ask('CREATE TABLE accounts (tenant integer PRIMARY KEY)',
	q{SELECT create_distributed_table('accounts', 'tenant')},
	q{SELECT ruststream.create_queue('jobs', colocate_with => 'accounts', unique_key => true)},
	q{CREATE FUNCTION handle(payload jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
		BEGIN
			IF payload = '"fail"' THEN RAISE 'it fails'; END IF;
			RETURN CASE payload WHEN '"discard"' THEN ruststream.discard() ELSE ruststream.ack() END;
		END $$},
	q{SELECT ruststream.subscribe('work', 'jobs', 'handle', max_attempts => 2, retry_delay => '0', poll_interval => '1 h')},
	q{INSERT INTO jobs (tenant, payload) SELECT t, to_jsonb(a) FROM generate_series(1, 10) AS t, unnest('{ack,discard,fail}'::text[]) AS a}
);
wait_for($coordinator, $outcomes, 'tasks end in their rows', '10 completed, 10 dead, 10 discarded');
is(ask('SELECT count(DISTINCT node) FROM ruststream.failure'), '2', 'on both nodes');
is(ask(q{SELECT DISTINCT headers ->> 'ruststream-reason' FROM jobs WHERE outcome = 'dead'}),
	'it fails', 'with their reason');

# A change of the subscription starts a pass of pruning.
ask(q{UPDATE jobs SET processed_at = now() - interval '2 days' WHERE outcome <> 'discarded'},
	q{SELECT ruststream.alter_subscription('work', max_attempts => 1)});
wait_for($coordinator, $outcomes, 'the nodes delete expired rows, but no dead or recent ones', '10 dead, 10 discarded');

ask(q{UPDATE jobs SET payload = '"ack"'}, 'BEGIN', q{SELECT ruststream.redrive('jobs')}, 'ROLLBACK');
is(ask($outcomes), '10 dead, 10 discarded', 'a rollback undoes redrive on all nodes');
my @dead = split /\n/, ask(q{SELECT id FROM jobs WHERE outcome = 'dead'});
is($coordinator->safe_psql('postgres', "SELECT ruststream.redrive('jobs', $dead[0])"),
	'1', 'a superuser redrives one task');
is(sql($nodes[1], "SELECT ruststream.redrive('jobs', $dead[1])"), '1', 'a node can do that too');
wait_for($coordinator, $outcomes, 'only these tasks run', '2 completed, 8 dead, 10 discarded');
is(ask(q{SELECT ruststream.redrive('jobs')}), '8', 'redrive counts the tasks of all shards');
wait_for($coordinator, $outcomes, 'and wakes the workers of each node', '10 completed, 10 discarded');

# A unique key holds within one distribution value.
my $insert = q{INSERT INTO jobs (tenant, unique_key) VALUES (%d, 'once') ON CONFLICT DO NOTHING RETURNING tenant};
is(join(',', map { ask(sprintf $insert, $_) } 1, 1, 2), '1,,2', 'each tenant takes a unique key once');
ask(q{INSERT INTO jobs (tenant, retry_after) VALUES (11, 'infinity'), (11, 'infinity')});
ask(q{DO $$ DECLARE task bigint; BEGIN
	FOR task IN SELECT id FROM jobs WHERE tenant = 11 LOOP PERFORM ruststream.cancel('jobs', task); END LOOP; END $$});
is(ask(q{SELECT count(*) FROM jobs WHERE outcome = 'cancelled'}), '2', 'a loop cancels the tasks of a tenant');
ask('CREATE TABLE by_team (id bigserial, team text, key text, payload jsonb, PRIMARY KEY (id, team))',
	'CREATE UNIQUE INDEX ON by_team (key, team)',
	'CREATE INDEX ON by_team (team, id)',
	q{SELECT create_distributed_table('by_team', 'team')},
	q{SELECT ruststream.attach_queue('by_team', 'id', 'team', payload_column => 'payload', unique_key_column => 'key', delete_finished => true)}
);
my $publish = q{SELECT ruststream.publish('by_team', '1', '%s', unique_key => 'once') IS NOT NULL};
is(join(',', map { ask(sprintf $publish, $_) } qw(a a b)),
	't,f,t', 'publish takes a key if the group chooses the shard');

ask('CREATE TABLE by_id (id bigint PRIMARY KEY, key text)', q{SELECT create_distributed_table('by_id', 'id')});
like(
	error_of(
		$coordinator,
		q{SELECT ruststream.attach_queue('by_id', 'id', unique_key_column => 'key', delete_finished => true)}),
	qr/^0A000 .*cannot have unique keys/,
	'a queue that is distributed by its id refuses unique keys');

ask(q{SELECT ruststream.create_queue('billed', colocate_with => 'accounts')},
	'CREATE TABLE invoice (tenant integer, job bigint)',
	q{SELECT create_distributed_table('invoice', 'tenant', colocate_with => 'accounts')},
	'ALTER TABLE invoice ADD FOREIGN KEY (tenant, job) REFERENCES billed (tenant, id) ON DELETE CASCADE',
	q{INSERT INTO billed (tenant, processed_at) SELECT generate_series(1, 10), '2000-01-01'},
	'INSERT INTO invoice SELECT tenant, id FROM billed',
	q{SELECT ruststream.subscribe('biller', 'billed', 'handle')});
wait_for(
	$coordinator,
	q{SELECT count(DISTINCT node) FROM ruststream.failure WHERE message LIKE '%ON DELETE CASCADE%'},
	'the nodes notice a foreign key that cascades', '2');
is(ask('SELECT count(*) FROM invoice'), '10', 'and keep its rows');
my $attach = ask(q{SELECT d FROM ruststream.definitions() AS d WHERE d ~ 'attach_queue.*billed'});
ask($attach =~ s/\);/, cascade => true)/r);
wait_for($coordinator, 'SELECT count(*) FROM invoice', 'the consent reaches the nodes', '0');

# The nodes leave out dropped columns.  So a new column there can have the number of the old one on the coordinator.
my $index = 'CREATE INDEX ON moved (id) WHERE done IS NULL';
$attach = q{SELECT ruststream.attach_queue('moved', 'id', payload_column => 'payload',
	processed_at_column => 'done', outcome_column => 'outcome', retention => '1 day')};
ask('CREATE TABLE moved (id bigserial PRIMARY KEY, payload jsonb, a int, b int, done timestamptz, outcome text)',
	'ALTER TABLE moved DROP a, DROP b',
	q{SELECT create_distributed_table('moved', 'id')},
	q{INSERT INTO moved (done, outcome) SELECT '2000-01-01', 'dead' FROM generate_series(1, 10)},
	$index,
	$attach,
	q{SELECT ruststream.subscribe('moved', 'moved', 'handle')});
for my $case ([ done => 'timestamptz' ], [ outcome => 'text' ], [ done => 'timestamptz' ])
{
	my ($column, $type) = @$case;

	wait_until($_, q{SELECT bool_and(column_numbers ? 'origin') FROM ruststream_internal.queue}) for @nodes;
	ask('BEGIN', "ALTER TABLE moved RENAME $column TO former", "ALTER TABLE moved ADD $column $type", $index, 'COMMIT');
	wait_for(
		$_,
		q{SELECT state, explanation FROM ruststream.status WHERE subscription = 'moved'},
		"a node notices that $column was replaced",
		"broken|column $column of queue public.moved was replaced") for @nodes;
	ask('BEGIN', 'SET LOCAL citus.enable_unsafe_triggers = on', 'DROP TRIGGER ruststream_reopened ON moved', 'COMMIT')
	  if $column eq 'done';
	ask("UPDATE moved SET $column = former", 'ALTER TABLE moved DROP former');
	ask($attach, q{INSERT INTO moved (payload) SELECT '1' FROM generate_series(1, 10)});
	wait_for($coordinator, 'SELECT count(*) FROM moved WHERE done IS NULL', 'the remedy starts the nodes again', '0');
}
ask('BEGIN',
	'ALTER TABLE moved RENAME outcome TO former',
	'ALTER TABLE moved ADD outcome text',
	'UPDATE moved SET outcome = former',
	'ALTER TABLE moved DROP former',
	$attach, 'COMMIT');
wait_until($_, q{SELECT bool_and(column_numbers ? 'origin') FROM ruststream_internal.queue}) for @nodes;
ask(q{INSERT INTO moved (payload) SELECT '1' FROM generate_series(1, 10)});
wait_for($coordinator, 'SELECT count(*) FROM moved WHERE done IS NULL', 'a migration can be one transaction', '0');
is(ask(q{SELECT count(*) FROM moved WHERE outcome = 'dead'}), '10', 'no dead task was repeated or pruned');

# If the supervisor waited for a table, it could deadlock with DROP TABLE.
my $migration = $coordinator->open_session('postgres');
$migration->do($_) for 'BEGIN', 'ALTER TABLE moved ADD note text';
is($nodes[0]->safe_psql('postgres', <<"SQL"), 'f', 'a node does not wait for a locked table to number its columns');
BEGIN;
SET LOCAL statement_timeout = '$PostgreSQL::Test::Utils::timeout_default s';
SET LOCAL session_replication_role = replica;
UPDATE ruststream_internal.queue SET column_numbers = column_numbers - 'origin' WHERE relation = 'moved'::regclass;
SELECT ruststream_internal.number_columns_on_node();
ROLLBACK;
SQL
$migration->do('ROLLBACK');

done_testing();
