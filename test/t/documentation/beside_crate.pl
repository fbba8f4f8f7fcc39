# Create the queues of docs/comparison.md.  The extension and the crate's statements must both be
# able to deliver from them, in the same order, and never the same task.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $page = slurp_file(source_dir() . '/docs/comparison.md');
my ($recipe) = $page =~ /^```sql\n(.*?)^```$/msg;
my $node = new_node('beside');

sql_connects_to($node);

# The crate's statements: the claim from a group, and the group lock and the first row of a FIFO group.
my $claim = <<'SQL';
PREPARE claim AS
SELECT id FROM jobs WHERE group_name = $1 AND processed_at IS NULL AND retry_after <= $2
ORDER BY priority, retry_after, id LIMIT $3 FOR UPDATE SKIP LOCKED;
SQL
my $claim_head = <<'SQL';
PREPARE group_lock AS SELECT pg_try_advisory_xact_lock(hashtextextended('jobs:' || $1, 0));
PREPARE claim AS
SELECT id FROM jobs WHERE id = (SELECT id FROM jobs WHERE group_name = $1 AND processed_at IS NULL ORDER BY priority, retry_after, id LIMIT 1)
	AND retry_after <= $2 FOR UPDATE SKIP LOCKED;
SQL

sql($recipe);
sql(<<'SQL');
CREATE TABLE done (number serial, id bigint, payload jsonb, the_crate_sees text);
CREATE FUNCTION handle(payload jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO done (id, payload) VALUES (delivery.id::bigint, payload);
END $$;
SELECT ruststream.subscribe('mail', 'jobs', 'handle', workers => 0);
-- Publish like the extension and like the crate.
SELECT ruststream.publish('jobs', '1', 'mail');
INSERT INTO jobs (group_name, payload) VALUES ('mail', '2');
SELECT ruststream.publish('jobs', '3', 'mail', priority => -1);
SELECT ruststream.publish('jobs', '4', 'mail', delay => '1 hour');
SELECT ruststream.publish('jobs', '5', 'other');
INSERT INTO jobs (group_name, payload, retry_after) VALUES ('mail', '6', now() - interval '1 hour');
SQL
is(sql("$claim EXECUTE claim('mail', now(), 10)"), "3\n6\n1\n2", 'the crate gets all tasks that are due, in order');
sql("CALL ruststream.drain('mail', 1)");
is(sql('SELECT id FROM done'), '3', 'the extension starts with the same task');

# With the index of create_queue, neither the crate nor the extension sorts or scans the table.
is( sql("SELECT count(*) FROM pg_index WHERE indrelid = 'jobs'::regclass AND pg_get_expr(indpred, indrelid) = '(processed_at IS NULL)'"
	),
	'1',
	'both sides share one index');
my $plan = sql("SET enable_seqscan = off; $claim EXPLAIN (COSTS OFF) EXECUTE claim('mail', now(), 10)");
like($plan, qr/Index Scan using jobs_group/, 'the crate uses this index') or diag($plan);
unlike($plan, qr/Sort/, 'the crate does not sort');
sql('INSERT INTO jobs (group_name, payload) SELECT \'bulk\', \'0\' FROM generate_series(1, 10000)');
my $scans = sql("SELECT pg_stat_force_next_flush(); SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'jobs'");

# While the crate processes a task, the extension delivers the others, and vice versa.
my $crate = $node->background_psql('postgres');
$crate->query_safe("$claim BEGIN");
is($crate->query_safe("EXECUTE claim('mail', now(), 1)"), '6', 'the crate is processing a task');
sql("CALL ruststream.drain('mail')");
is(sql('SELECT string_agg(id::text, \' \' ORDER BY number) FROM done'),
	'3 1 2', 'the extension delivers the other tasks');
$crate->query_safe("UPDATE jobs SET retry_after = now(), attempt = attempt + 1 WHERE id = 6");
$crate->query_safe('COMMIT');
sql(<<"SQL");
CREATE OR REPLACE FUNCTION handle(payload jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	INSERT INTO done (id, payload, the_crate_sees) VALUES (delivery.id::bigint, payload, 'attempt ' || delivery.attempt
		|| ', ' || ruststream.autonomous('SELECT FROM jobs WHERE group_name = ''mail'' AND processed_at IS NULL AND retry_after <= now()
			ORDER BY priority, retry_after, id FOR UPDATE SKIP LOCKED'));
END \$\$;
SQL
sql("CALL ruststream.drain('mail')");
is(sql('SELECT the_crate_sees FROM done WHERE id = 6'),
	'attempt 2, 0', 'the extension delivers a task that the crate has returned, and the crate skips it meanwhile');
is(sql("SELECT pg_stat_force_next_flush(); SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'jobs'"),
	$scans, 'the extension uses this index as well');
is(sql("SELECT string_agg(id::text, ' ' ORDER BY id) FROM jobs WHERE group_name <> 'bulk' AND processed_at IS NULL"),
	'4 5', 'the remaining tasks are not due or have another group');

# FIFO groups: only one task at a time, whether the crate or the extension processes it.
sql('DROP TABLE jobs');
sql($recipe =~ s/groups => true/groups => true, fifo => true/r);
sql("SELECT ruststream.subscribe('mail', 'jobs', 'handle', workers => 0, on_error => 'retry')");
sql("SELECT ruststream.publish('jobs', to_jsonb(i), 'mail') FROM generate_series(1, 3) AS i");
sql('TRUNCATE done');
$crate->query_safe("DEALLOCATE ALL; $claim_head BEGIN");
is($crate->query_safe("EXECUTE group_lock('mail')"), 't', 'the crate takes the group lock of a group');
is($crate->query_safe("EXECUTE claim('mail', now())"), '1', 'the crate takes the first row of the group');
sql("CALL ruststream.drain('mail')");
is(sql('SELECT count(*) FROM done'), '0', 'the extension delivers nothing from the group meanwhile');
$crate->query_safe('UPDATE jobs SET processed_at = now() WHERE id = 1');
$crate->query_safe('COMMIT');
sql("CALL ruststream.drain('mail')");
is(sql('SELECT string_agg(id::text, \' \' ORDER BY number) FROM done'),
	'2 3', 'afterwards the extension delivers the next rows');

# Outcomes: the crate knows only processed_at.
sql(<<'SQL');
CREATE FUNCTION reject(jsonb) RETURNS ruststream.outcome RETURN ruststream.dead_letter();
SELECT ruststream.alter_subscription('mail', handler => 'reject');
SELECT ruststream.publish('jobs', to_jsonb(i), 'mail') FROM generate_series(4, 6) AS i;
CALL ruststream.drain('mail', 1);
SELECT ruststream.cancel('jobs', 5);
SQL
is($crate->query_safe("EXECUTE claim('mail', now())"), '6', 'the crate skips dead and cancelled tasks');
$crate->query_safe('UPDATE jobs SET processed_at = now() WHERE id = 6');
is(sql("SELECT cause FROM ruststream.why('jobs', '6')"), 'completed', 'a task that the crate has ended is completed');
sql("UPDATE jobs SET processed_at = now() - interval '2 days'; CALL ruststream.drain('mail')");
is(sql('SELECT id, outcome FROM jobs'), '4|dead', "the crate's rows expire too, and only the dead task stays");
sql("SELECT ruststream.redrive('jobs')");
is($crate->query_safe("EXECUTE claim('mail', now())"), '4', 'the crate gets a redriven task');
$crate->query_safe('UPDATE jobs SET processed_at = now() WHERE id = 4');
is(sql("SELECT ruststream.redrive('jobs')"), '0', 'it is not dead after the crate has ended it');

# Return the statements that the crate uses for a struct: the search for one task, the steps that reserve the task with
# the id 1, and the steps that finish that task.
sub statements_of
{
	my ($table, $struct) = @_;
	my $due = "FROM $table WHERE group_name = 'mail' AND processed_at IS NULL AND retry_after <= now()";
	my $order = 'ORDER BY priority, retry_after, id';
	my $ack = "UPDATE $table SET processed_at = now() WHERE id = 1";

	if (my ($prefix) = $struct =~ /advisory_lock = "(.*)\{id\}"/)
	{
		my $key = "hashtextextended('${prefix}1', 0)";

		return (
			"SELECT id FROM (SELECT id, concat('$prefix', id) AS key $due $order OFFSET 0) AS candidate
			WHERE pg_try_advisory_xact_lock_shared(hashtextextended(key, 0)) LIMIT 1",
			"COMMIT; SELECT pg_try_advisory_lock($key); UPDATE $table SET attempt = attempt + 1 WHERE id = 1",
			"$ack; SELECT pg_advisory_unlock($key)");
	}
	if ($struct =~ /field\(locked_until\)/)
	{
		return (
			"SELECT id $due AND (locked_until IS NULL OR locked_until <= now()) $order LIMIT 1 FOR UPDATE SKIP LOCKED",
			"UPDATE $table SET locked_until = now() + interval '1 hour', attempt = attempt + 1 WHERE id = 1; COMMIT",
			$ack);
	}
	return ("SELECT id $due $order LIMIT 1 FOR UPDATE SKIP LOCKED", 'SAVEPOINT claimed', "$ack; COMMIT");
}

# Create a queue with two tasks, and drain it while the crate processes the first.  Return each task that the extension
# has delivered, with the number of tasks that the crate could find during that delivery.
sub deliver_beside
{
	my ($queue, $struct) = @_;
	my ($table) = $struct =~ /table = "(\w+)"/;
	my ($search, $reserve, $finish) = statements_of($table, $struct);

	sql(<<"SQL");
$queue
TRUNCATE done;
CREATE OR REPLACE FUNCTION handle(payload jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE sql AS \$\$
	INSERT INTO done (id, the_crate_sees) VALUES (delivery.id::bigint, ruststream.autonomous(\$q\$$search\$q\$))
\$\$;
SELECT ruststream.subscribe('mail', '$table', 'handle', workers => 0);
SELECT ruststream.publish('$table', to_jsonb(i), 'mail') FROM generate_series(1, 2) AS i;
SQL
	$crate->query_safe("BEGIN; $search") eq '1' or die 'the crate does not find the first task';
	$crate->query_safe($reserve);
	sql("CALL ruststream.drain('mail')");
	$crate->query_safe($finish);
	sql("CALL ruststream.drain('mail'); DROP TABLE $table");
	return sql('SELECT id, the_crate_sees FROM done ORDER BY number');
}

# The three forms.  The page's SQL configures the extension, and the page's struct selects the crate's statements.
my %queue = $page =~ /^### (\N+)\n.*?^```sql\n(.*?)^```$/msg;
my %struct = $page =~ /^### (\N+)\n.*?^```rust\n(.*?)^```$/msg;
sql('DROP TABLE jobs');
foreach my $form ('Row lock', 'Lease', 'Advisory lock')
{
	is(deliver_beside($queue{$form}, $struct{$form}), '2|0', "$form: each side skips the task that the other runs");
}
is(deliver_beside($queue{'Row lock'}, 'table = "jobs", advisory_lock = "jobs-{id}"'),
	"1|1\n2|1", 'with different forms, both sides get the same task, as the page warns');
is(deliver_beside($queue{'Advisory lock'}, 'table = "payouts", advisory_lock = "other-{id}"'),
	"1|1\n2|1", 'so they do with different lock keys');
$crate->quit;

$node->stop;
done_testing();
