# A shard that is moved or split while its tasks wait is delivered once.
use strict;
use warnings;

use CitusCluster;
use RuststreamTest;
use Test::More;

# The old copy of a shard stays until the next move.
my ($coordinator, @nodes) =
  new_cluster(conf => "citus.defer_shard_delete_interval = -1\nwal_retrieve_retry_interval = 50ms\n");

# While a node's gate is empty, its workers keep claiming and postponing the tasks.
$_->safe_psql('postgres', 'CREATE TABLE gate (); GRANT ALL ON gate TO app') for @nodes;
sql($coordinator, split /;\n\n/, <<'SQL');
CREATE TABLE jobs (tenant int, id bigint GENERATED ALWAYS AS IDENTITY, due timestamptz NOT NULL DEFAULT now(), PRIMARY KEY (id, tenant));

CREATE INDEX ON jobs (due, id);

CREATE TABLE effect (tenant int, task bigint, lock_tag text, n uuid DEFAULT gen_random_uuid(), PRIMARY KEY (tenant, n));

SELECT create_distributed_table('jobs', 'tenant'), create_distributed_table('effect', 'tenant');

CREATE FUNCTION held_locks() RETURNS text LANGUAGE sql AS $$
	SELECT string_agg(concat_ws(' ', classid, objid, objsubid, mode), ', ') FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid() $$;

CREATE FUNCTION handle(job jobs) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
DECLARE
	lock_tag text;
BEGIN
	IF NOT EXISTS (SELECT FROM gate) THEN
		RETURN ruststream.retry_after('200 ms');
	END IF;
	lock_tag := held_locks();
	INSERT INTO effect VALUES (job.tenant, job.id, lock_tag);
	RETURN ruststream.ack();
END $$;

SELECT ruststream.attach_queue('jobs', 'id', retry_after_column => 'due', delete_finished => true);

SELECT ruststream.subscribe('jobs', 'jobs', 'handle')
SQL

my $effects = 'SELECT count(*), count(DISTINCT task) FROM effect';

sub open_gates { sql($_, 'INSERT INTO gate DEFAULT VALUES') for @nodes; return; }

# Publish a task for each of 40 tenants, and wait until the workers have seen them all.
sub publish
{
	sql($_, 'DELETE FROM gate') for @nodes;
	sql($coordinator,
		'DELETE FROM effect',
		q{INSERT INTO jobs (tenant, due) SELECT generate_series(1, 40), '2000-01-01'});
	wait_until($coordinator, q{SELECT min(due) > '2001-01-01' FROM jobs});
	return;
}

# Return the shard of tenant 1, its node, and the other node.
sub placement
{
	my $shard = sql($coordinator, q{SELECT get_shard_id_for_distribution_column('jobs', 1)});
	my $port = sql($coordinator, "SELECT nodeport FROM pg_dist_shard_placement WHERE shardid = $shard");

	return ($shard, $nodes[0]->port == $port ? @nodes : reverse @nodes);
}

sub move
{
	my ($mode, $shard, @ends) = @_;

	return sprintf q{SELECT citus_move_shard_placement(%d, '%s', %d, '%s', %d, '%s')}, $shard,
	  (map { $_->host, $_->port } @ends), $mode;
}

sub split_in_two
{
	my ($mode, $shard) = @_;

	return
	  "SELECT citus_split_shard_by_split_points(shardid, ARRAY[((shardminvalue::bigint + shardmaxvalue::bigint) / 2)::text],
		ARRAY(SELECT nodeid FROM pg_dist_node WHERE groupid > 0), '$mode') FROM pg_dist_shard WHERE shardid = $shard";
}

# Citus 13 never finishes a split with force_logical if a row is updated at its beginning.
for my $case (
	[ move => \&move, 'block_writes' ],
	[ move => \&move, 'force_logical' ],
	[ split => \&split_in_two, 'block_writes' ])
{
	my ($name, $command, $mode) = @$case;
	my ($shard, $old, $new) = placement();

	publish();
	$coordinator->safe_psql('postgres', $command->($mode, $shard, $old, $new));
	my $left_behind = sql($old, "SELECT count(*) FROM jobs_$shard");
	open_gates();
	wait_until($coordinator, 'SELECT count(*) = 0 FROM jobs');
	is(sql($coordinator, $effects), '40|40', "$name, $mode: each task has one effect");
	is(sql($old, "SELECT nullif(count(*), 0) FROM jobs_$shard"),
		$left_behind, "$name, $mode: the old copy keeps its tasks");
}

# The split has changed the positions of the shards, which are part of the tag.
my @held = split /\n/,
  sql($coordinator,
	q{SELECT DISTINCT get_shard_id_for_distribution_column('jobs', tenant), lock_tag FROM (TABLE effect OFFSET 0) AS e ORDER BY 1}
  );
is_deeply(
	\@held,
	[
		map { "$_|" . sql($nodes[0], 'BEGIN', "SELECT lock_shard_metadata(5, '{$_}')", 'SELECT held_locks()') }
		map { /^(\d+)/ } @held
	],
	'a delivery holds the same lock as lock_shard_metadata');

publish();
my ($shard, $old, $new) = placement();
my $moving = sql($old, "SELECT count(*) FROM jobs_$shard");
my $mover = $coordinator->open_session('postgres');

cmp_ok(
	sql($coordinator,
		"SELECT count(*) FROM citus_shards WHERE table_name = 'jobs'::regclass AND nodeport = " . $old->port),
	'>', 1,
	'the node has other shards');
$mover->do($_) for 'BEGIN', move('block_writes', $shard, $old, $new);
open_gates();
wait_for($coordinator, 'SELECT count(*) FROM jobs', 'during a move, the other shards are served', $moving);
is(sql($old, "SELECT count(*) FROM jobs_$shard"), $moving, 'the moving shard is not');
$mover->do('ROLLBACK');
wait_for($coordinator, $effects, 'after the rollback of the move, the shard is served again', '40|40');

# A new colocation group gives the shard another lock, so the move does not wait for the delivery.
sql($coordinator,
	'DELETE FROM effect',
	q{SELECT ruststream.attach_queue('jobs', 'id', retry_after_column => 'due', delete_finished => true, isolation => 'repeatable read')}
);
my $keeper = $old->open_session('postgres');

$keeper->do($_) for 'BEGIN', 'LOCK gate';
sql($coordinator, 'INSERT INTO jobs (tenant) VALUES (1)');
wait_until($old, q{SELECT count(*) = 1 FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted});
$coordinator->safe_psql('postgres', $_)
  for q{SELECT update_distributed_table_colocation('jobs', 'none')}, move('block_writes', $shard, $old, $new);
wait_until($coordinator, 'SELECT count(*) = 1 FROM effect');
$keeper->do('COMMIT');
wait_until($old, 'SELECT count(*) = 0 FROM ruststream.running_delivery');
is(sql($coordinator, $effects), '1|1', 'a delivery does not commit if its shard has moved meanwhile');

done_testing();
