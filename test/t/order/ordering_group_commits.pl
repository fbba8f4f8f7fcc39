# Several workers claim many partition keys or FIFO groups at once.  The tasks of each must keep their
# order and must not overlap.  A task that makes its shared commit fail must not stop the others.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use Test::More;

my $node = new_node('ordering_group_commits', conf => 'synchronous_commit = off');
my $tasks = long_run() ? 8000 : 1000;

$node->safe_psql('postgres', <<"SQL");
SELECT ruststream.create_queue('keys', partition_key => true), ruststream.create_queue('fifo', groups => true, fifo => true, retention => '0');
CREATE TABLE task AS
SELECT id, ordering_group, row_number() OVER (PARTITION BY ordering_group ORDER BY id) AS number
FROM generate_series(1, $tasks) AS id, concat(hashint4(id) % 70) AS ordering_group;
INSERT INTO keys (partition_key, payload) SELECT ordering_group, to_jsonb(task) FROM task ORDER BY id;
INSERT INTO fifo (group_name, payload) SELECT ordering_group, to_jsonb(task) FROM task ORDER BY id;

CREATE TABLE progress (queue regclass, ordering_group text, number bigint DEFAULT 0, PRIMARY KEY (queue, ordering_group));
INSERT INTO progress SELECT DISTINCT queue, ordering_group FROM task, unnest('{keys,fifo}'::regclass[]) AS queue;
CREATE FUNCTION work(p jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM FROM progress WHERE (queue, ordering_group, number + 1) = (d.queue, p->>'ordering_group', (p->>'number')::bigint) FOR UPDATE NOWAIT;
	ASSERT FOUND, 'out of order';
	UPDATE progress SET number = number + 1 WHERE (queue, ordering_group) = (d.queue, p->>'ordering_group');
END \$\$;

-- A foreign key prevents the ack of one more task.
INSERT INTO fifo (id, group_name, payload) OVERRIDING SYSTEM VALUE VALUES (0, '1 bad', '{"ordering_group": "bad", "number": 1}');
INSERT INTO progress VALUES ('fifo', 'bad');
CREATE TABLE pin AS SELECT 0::bigint AS id;
ALTER TABLE pin ADD FOREIGN KEY (id) REFERENCES fifo;

SELECT ruststream.subscribe(q, q::regclass, 'work', group_name => CASE q WHEN 'fifo' THEN '*' END, workers => 3,
	deliveries_per_commit => 50, max_commit_wait => '1 s', retry_delay => '1 h', max_retry_delay => '1 h', on_error => 'retry_after')
FROM unnest('{keys,fifo}'::text[]) AS q;
SQL

wait_for($node, "SELECT sum(number) FROM progress WHERE queue = '$_'::regclass", "$_: each task is handled", $tasks)
  foreach qw(keys fifo);
wait_for(
	$node,
	q{SELECT string_agg(DISTINCT concat_ws(' ', subscription, id, sqlstate), ', ') FROM ruststream.failure},
	'only the task with the foreign key has failed',
	'fifo 0 23503');

$node->stop;
done_testing();
