# A delivery reads the same few pages, however many tasks of its key or group wait.  This holds in both editions, for
# each combination of form, groups, ordering and priorities.  Nearly all tasks have one key, and the statistics say so.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('claim_cost', conf => "autovacuum = off\nlog_statement = none");
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

# A long name makes the index entries large, so the tasks fill more than 100 pages of each index that has the name.
my $name = 'n' x 480;
my $tasks = 2000;
my $few_pages = 100;
my $session;
ask_uses(\$session);

# Create a queue.  The ordering is none, fifo, keys, or held for keys whose failed tasks keep their place.
sub create_queue
{
	my ($queue, $form, $has_groups, $ordering, $has_priorities) = @_;
	my $has_keys = $ordering eq 'keys' || $ordering eq 'held';
	my $group = $has_groups ? 'channel,' : '';
	my $order = ($has_priorities ? 'priority,' : '') . 'due, id';
	my $unleased = $form eq 'lease' ? 'AND leased IS NULL' : '';
	my @indexes = ("($group $order) WHERE done IS NULL");
	my @roles = (q{attempt_column => 'attempt', retry_after_column => 'due', processed_at_column => 'done'});

	push @indexes, "($group account, $order) WHERE done IS NULL" if $has_keys;
	push @indexes, "($group account, id) WHERE attempt > 1 AND done IS NULL $unleased" if $ordering eq 'held';
	push @indexes, '(' . ($has_keys ? 'account' : 'channel') . ', leased) WHERE leased IS NOT NULL'
	  if $form eq 'lease' && $ordering ne 'none';
	push @roles, q{group_column => 'channel'} if $has_groups;
	push @roles, q{partition_key_column => 'account'} if $has_keys;
	push @roles, q{priority_column => 'priority'} if $has_priorities;
	push @roles, 'fifo => true' if $ordering eq 'fifo';
	push @roles, q{locked_until_column => 'leased'} if $form eq 'lease';
	push @roles, "lock_key => '$queue-{id}'" if $form eq 'advisory_lock';

	ask(<<"SQL");
CREATE TABLE $queue (id int PRIMARY KEY, channel text COLLATE "C" NOT NULL, account text COLLATE "C",
	priority int NOT NULL, due timestamptz NOT NULL DEFAULT now(), attempt int DEFAULT 1, leased timestamptz,
	done timestamptz);
INSERT INTO $queue (id, channel, account, priority)
SELECT n, '$name', CASE WHEN n IN (3, 5) THEN n::text ELSE '$name' END, (n % 100 = 0)::int
FROM generate_series(1, $tasks) AS n;
@{[ map { "CREATE INDEX ON $queue $_;" } @indexes ]}
SELECT ruststream.attach_queue('$queue', 'id', @{[ join ', ', @roles ]});
CREATE FUNCTION $queue($queue) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('$queue', '$queue', '$queue', workers => 0,
	group_name => @{[ $has_groups ? "'$name'" : 'NULL' ]}, on_error => '@{[ $ordering eq 'keys' ? 'retry_after' : 'retry' ]}');
ANALYZE $queue
SQL
	return;
}

# Return how many pages of the queue and its indexes were read.
sub pages
{
	my ($queue) = @_;

	ask('SELECT pg_stat_force_next_flush()');
	return ask('SELECT heap_blks_read + heap_blks_hit + idx_blks_read + idx_blks_hit'
		  . " FROM pg_statio_user_tables WHERE relid = '$queue'::regclass");
}

sub check
{
	my ($database, $form, $has_groups, $ordering, $has_priorities) = @_;
	my $queue = join '_', $form, $ordering, ('groups') x $has_groups, ('priorities') x $has_priorities;
	# The plain edition now and then surveys 1,000 rows, which must not count for much.
	my $count = 20;

	create_queue($queue, $form, $has_groups, $ordering, $has_priorities);
	my $before = pages($queue);
	ask("CALL ruststream.drain('$queue', $count)");
	my $pages = (pages($queue) - $before) / $count;

	ask("SELECT count(done) FROM $queue") == $count or die "$database: $queue has not delivered its tasks";
	note "$database, $queue: $pages pages per task";
	cmp_ok($pages, '<', $few_pages, "$database, $queue: a delivery does not read the waiting tasks");
	return;
}

# plans.pl has the queues without groups and keys.
my @shapes = ([ 1, 'none' ], [ 1, 'fifo' ], [ 0, 'keys' ], [ 1, 'keys' ], [ 0, 'held' ], [ 1, 'held' ]);

foreach my $database (qw(postgres plain))
{
	$session = $node->open_session($database);
	foreach my $form (qw(row_lock lease advisory_lock))
	{
		foreach my $shape (grep { $form ne 'advisory_lock' || $_->[1] !~ /fifo|held/ } @shapes)
		{
			check($database, $form, @$shape, $_) foreach 0, 1;
		}
	}
}

$node->stop;
done_testing();
