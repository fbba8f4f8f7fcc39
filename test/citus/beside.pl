# Ordinary queues beside Citus: the writes of a handler to other nodes are atomic with its settlement.
use strict;
use warnings;

use CitusCluster;
use RuststreamTest;
use Test::More;

my ($coordinator, @nodes) = new_cluster();

sql($coordinator, 'CREATE TABLE effect (task bigint)', q{SELECT create_distributed_table('effect', 'task')}, q{SELECT ruststream.create_queue('jobs')},
	q{CREATE FUNCTION handle(job jobs) RETURNS void LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.effect VALUES (job.id); END'},
	q{SELECT ruststream.subscribe('jobs', 'jobs', 'handle')}, q{SELECT ruststream.publish('jobs', '{}')});
wait_for($coordinator, 'SELECT count(*) FROM effect', 'a handler writes to a distributed table', '1');

done_testing();
