# No due task starves behind a backlog that never empties, and an urgent task runs first.
#
# Each task that ends publishes a random successor, so the backlog keeps its size.  The handler logs each delivery.  The
# model then counts how often a due task was overtaken by one that is not more urgent.  MODEL_SEED repeats the choices.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(max);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $backlog = 12;
my $tasks = 300;
my $seed = $ENV{MODEL_SEED} // int rand 1e9;
note "MODEL_SEED=$seed";

my $node = new_node('overtaking', conf => 'log_statement = none');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));
$node->safe_psql($_, <<"SQL") for qw(postgres plain);
CREATE FUNCTION add_task(queue regclass, number int) RETURNS void LANGUAGE plpgsql AS \$\$
DECLARE
	kind text := ('{fails, retries, postpones, delayed, urgent}'::text[])[1 + (hashint4extended(number, $seed) & 15)];
	columns name[] := ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = queue);
BEGIN
	PERFORM ruststream.publish(queue, jsonb_build_object('number', number, 'kind', coalesce(kind, 'ordinary')),
		priority => CASE kind WHEN 'urgent' THEN -1 END, delay => CASE kind WHEN 'delayed' THEN interval '2 ms' END,
		group_name => CASE WHEN 'group_name' = ANY (columns) THEN queue::text END,
		partition_key => CASE WHEN 'partition_key' = ANY (columns) THEN (number % 3)::text END);
END \$\$;

CREATE FUNCTION handle(task jsonb, d ruststream.delivery) RETURNS ruststream.outcome LANGUAGE plpgsql AS \$\$
DECLARE
	due timestamptz;
BEGIN
	EXECUTE format('SELECT greatest(retry_after, published_at) FROM %I WHERE id = %s', d.subscription, d.id) INTO due;
	RAISE LOG 'delivery % % % % % %', d.subscription, d.id, task ->> 'kind', (task -> 'number')::int % 3,
		extract(epoch FROM due), extract(epoch FROM clock_timestamp());
	IF d.attempt = 1 AND task ->> 'kind' = 'fails' THEN
		RAISE 'the first attempt fails';
	ELSIF d.attempt = 1 AND task ->> 'kind' = 'retries' THEN
		RETURN ruststream.retry();
	ELSIF d.attempt = 1 AND task ->> 'kind' = 'postpones' THEN
		RETURN ruststream.retry_after('2 ms');
	ELSIF (task -> 'number')::int + $backlog <= $tasks THEN
		PERFORM add_task(d.subscription, (task -> 'number')::int + $backlog);
	END IF;
	RETURN ruststream.ack();
END \$\$;
SQL

my $queues = 0;

# Serve a new queue.  Return, for each kind of task, how often one was overtaken at most.
sub overtakings
{
	my ($database, $workers, $options, $settings, $change) = @_;
	my $queue = 'queue_' . ++$queues;
	my $group = $options =~ /groups/ ? "'$queue'" : 'NULL';
	my $offset = -s $node->logfile;
	my $is_done = "NOT EXISTS (SELECT FROM $queue WHERE payload ? 'number' AND processed_at IS NULL)";

	# The two tasks at the end of the order must not keep a retried task waiting.
	$node->safe_psql($database, <<"SQL");
SELECT ruststream.create_queue('$queue' $options);
@{[ $change ? "ALTER TABLE $queue $change;" : '' ]}
SELECT ruststream.publish('$queue', '{"kind": "tomorrow"}', group_name => $group, delay => '1 day');
SELECT ruststream.publish('$queue', '{"kind": "unhurried"}', group_name => $group, priority => 5);
SELECT add_task('$queue', n) FROM generate_series(1, $backlog) AS n;
SELECT ruststream.subscribe('$queue', '$queue', 'handle', workers => $workers, retry_delay => '1 ms', max_retry_delay => '1 ms' $settings);
SQL
	$node->safe_psql($database,
		"DO \$\$ BEGIN WHILE NOT $is_done LOOP CALL ruststream.drain('$queue'); END LOOP; END \$\$")
	  if $workers == 0;
	wait_until($node, "SELECT $is_done", 't', $database);

	my (@earlier, @retried, %tried_at, %most);
	for (slurp_file($node->logfile, $offset) =~ /LOG:  delivery $queue (\d+ (?!unhurried).*)/g)
	{
		my ($id, $kind, $key, $due, $at) = split;
		# After retry(), a task keeps its place in its key.  So the tasks behind it can run only when it has ended.
		my @before = $options =~ /partition_key/ ? grep { $_->{key} == $key && $_->{due} < $due } @retried : ();
		my $since = max($due, $tried_at{$id} // 0, map { $_->{at} } @before);

		$most{$kind} = max($most{$kind} // 0, scalar grep { $_ > $since } @earlier);
		push @earlier, $at if $kind ne 'urgent';
		push @retried, { key => $key, due => $due, at => $at } if $kind eq 'retries';
		$tried_at{$id} = $at;
	}
	keys %tried_at == $tasks or die "the log lacks tasks of $queue";
	note join ', ', map { "$_ $most{$_}" } sort keys %most;
	return \%most;
}

# A task waits for those before it.  Each of these can run twice, and a retried task can wait for the rest of a round.
my $bound = 3 * $backlog;

# The name, the arguments of create_queue and subscribe, and how many tasks may start before an urgent one.
my @cases = (
	[ 'row locks', '', '', 0 ],
	[ 'leases', q{, 'lease'}, '', 0 ],
	[ 'advisory locks', q{, 'advisory_lock', lock_key => 'task {id}'}, '', 0 ],
	[ 'a FIFO group', ', groups => true, fifo => true', ", on_error => 'retry_after'", 0 ],
	[ 'partition keys', ', partition_key => true', '', 0 ],
	[ 'fair keys', ', partition_key => true', ', fair => true', $backlog ],
	[ 'shared commits', '', ', deliveries_per_commit => 5', 5 ]);

for ([ 'a worker', 'postgres', 1 ], [ 'drain', 'postgres', 0 ], [ 'the plain edition', 'plain', 0 ])
{
	my ($engine, @engine) = @$_;

	for (long_run() ? @cases : $cases[0])
	{
		my ($case, $options, $settings, $before_urgent) = @$_;
		my $most = overtakings(@engine, $options, $settings);

		cmp_ok(max(values %$most), '<=', $bound + $before_urgent, "$engine, $case: no due task starves");
		cmp_ok($most->{urgent}, '<=', $before_urgent, "$engine, $case: an urgent task runs first");
	}
}

cmp_ok(max(values %{ overtakings('postgres', 0, '', '', q{ALTER retry_after SET DEFAULT 'epoch'}) }),
	'>', $bound, 'the model finds the starvation that a constant default causes');

done_testing();
