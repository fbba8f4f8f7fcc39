# cancel ends a task of a distributed queue in the caller's transaction, and interrupts its handler on the node.
use strict;
use warnings;

use CitusCluster;
use RuststreamTest;
use Test::More;

my ($coordinator) = new_cluster();

sub ask { return sql($coordinator, @_); }

ask(q{CREATE FUNCTION handle(seconds jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(seconds::float)'});

ask("CREATE TABLE jobs (id bigint, account integer, payload jsonb, headers jsonb, attempt integer NOT NULL DEFAULT 1,
		due timestamptz NOT NULL DEFAULT now(), done timestamptz, outcome text, PRIMARY KEY (id, account))",
	"CREATE INDEX ON jobs (due, id) WHERE done IS NULL",
	"SELECT create_distributed_table('jobs', 'account')",
	"SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', headers_column => 'headers',
		attempt_column => 'attempt', retry_after_column => 'due',
		processed_at_column => 'done', outcome_column => 'outcome')",
	"SELECT ruststream.subscribe('jobs', 'jobs', 'handle')",
	"INSERT INTO jobs (id, account, payload, due) VALUES (1, 1, '3600', now()), (2, 2, '0', now() + '1 day')");
wait_until($coordinator, 'SELECT count(*) FROM ruststream.running_delivery', 1);

is(ask("SELECT ruststream.cancel('jobs', 1, 'too slow')"), 't', "a running task can be cancelled");
wait_for_empty($coordinator, 'ruststream.running_delivery', "its handler is interrupted");
is(ask("SELECT count(*) FROM ruststream.failure WHERE subscription = 'jobs'"), 0, "that is no failure");
is( ask('BEGIN',
		q{SET LOCAL lock_timeout = '1 min'},
		"SELECT ruststream.cancel('jobs', 2)",
		"SELECT current_setting('lock_timeout' || left(id::text, 0)) FROM jobs WHERE id = 2"),
	'1min',
	"the node gets the caller's lock_timeout back");
is( ask("SELECT id, outcome, headers ->> 'ruststream-reason' FROM jobs ORDER BY id"),
	"1|cancelled|too slow\n2||",
	"only the committed cancel has ended its task");

done_testing();
