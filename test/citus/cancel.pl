# cancel ends a task of a distributed queue in the caller's transaction, and interrupts its handler on the node.
use strict;
use warnings;

use CitusCluster;
use RuststreamTest;
use Test::More;

my ($coordinator, @nodes) = new_cluster();

sub ask { return sql($coordinator, @_); }

ask(q{CREATE FUNCTION handle(seconds jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(seconds::float)'});

my %forms = (locked => '', leased => q{, locked_until_column => 'until'});
for my $queue (sort keys %forms)
{
	ask("CREATE TABLE $queue (id bigint, account integer, payload jsonb, headers jsonb, attempt integer NOT NULL DEFAULT 1,
			due timestamptz NOT NULL DEFAULT now(), until timestamptz, done timestamptz, outcome text, PRIMARY KEY (id, account))",
		"CREATE INDEX ON $queue (due, id) WHERE done IS NULL",
		"CREATE INDEX ON $queue (account, due, id) WHERE done IS NULL",
		"CREATE INDEX ON $queue (account, until) WHERE until IS NOT NULL",
		"SELECT create_distributed_table('$queue', 'account')",
		"SELECT ruststream.attach_queue('$queue', 'id', payload_column => 'payload', headers_column => 'headers',
			attempt_column => 'attempt', retry_after_column => 'due', partition_key_column => 'account',
			processed_at_column => 'done', outcome_column => 'outcome' $forms{$queue})",
		"SELECT ruststream.subscribe('$queue', '$queue', 'handle', coalescing => true, retry_delay => '1 h')",
		"INSERT INTO $queue (id, account, payload, due) VALUES (1, 1, '3600', now()), (2, 2, '0', now() + '1 day')");
	wait_until($coordinator, q{SELECT count(*) FROM citus_stat_activity WHERE wait_event = 'PgSleep'}, 1);

	is(ask("SELECT ruststream.cancel('$queue', 1, 'too slow')"), 't', "$queue: a running task can be cancelled");
	wait_for_empty($coordinator, 'ruststream.running_delivery', "$queue: its handler is interrupted");
	is(ask("SELECT count(*) FROM ruststream.failure WHERE subscription = '$queue'"), 0, "$queue: that is no failure");
	is( ask('BEGIN',
			q{SET LOCAL lock_timeout = '1 min'},
			"SELECT ruststream.cancel('$queue', 2)",
			"SELECT current_setting('lock_timeout' || left(id::text, 0)) FROM $queue WHERE id = 2"),
		'1min',
		"$queue: the node gets the caller's lock_timeout back");
	is( ask("SELECT id, outcome, headers ->> 'ruststream-reason' FROM $queue ORDER BY id"),
		"1|cancelled|too slow\n2||",
		"$queue: only the committed cancel has ended its task");

	ask("INSERT INTO $queue (id, account, payload) VALUES (3, 3, '0'), (4, 3, '[]')");
	wait_until($coordinator, "SELECT due > now() FROM $queue WHERE id = 3");
	ask("SELECT ruststream.cancel('$queue', 4)");
	wait_for($coordinator, "SELECT outcome FROM $queue WHERE id = 3", "$queue: a parked row runs", 'completed');
}

done_testing();
