# While an old snapshot is open, coalescing claims and status do not read all finished tasks again and again.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use Test::More;

my $node = new_node('dead_pages', conf => 'autovacuum = off');

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN SUPERUSER');
my ($session, $other, $old) = map { $node->open_session('postgres', 'app') } 1 .. 3;

my $finished = 10000;
my $claim = q{SELECT id FROM ruststream.claim('job')};
my $ready = q{SELECT ready FROM ruststream.status WHERE subscription = 'job'};

$other->do(<<"SQL");
SELECT ruststream.create_queue('job', form => 'lease', partition_key => true);
SELECT ruststream.subscribe('job', 'job', NULL, coalescing => true, lease => '1 hour');

-- The due time of the finished task with this number.
CREATE FUNCTION due(number int) RETURNS timestamptz RETURN timestamptz '2020-01-01 UTC' + number * interval '1 s';
INSERT INTO job (partition_key, retry_after) SELECT 'key', due(i) FROM generate_series(1, $finished) AS i;
SQL
$old->do('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
$other->do(q{UPDATE job SET processed_at = now(), outcome = 'done'});

sub value { return scalar $_[0]->selectrow_array($_[1]); }

sub add
{
	my ($due, $priority) = @_;

	return value($other,
		"INSERT INTO job (partition_key, retry_after, priority) VALUES ('key', $due, $priority) RETURNING id");
}

# Return the index entries that a statement reads in a session that has run it before.
sub entries_of
{
	my ($statement) = @_;
	my $count =
	  q{SELECT sum(pg_stat_get_xact_tuples_returned(indexrelid)) FROM pg_index WHERE indrelid = 'job'::regclass};
	my $entries;

	foreach (1 .. 2)
	{
		$session->begin_work;
		my $before = value($session, $count);
		$session->do($statement);
		$entries = value($session, $count) - $before;
		$session->rollback;
	}
	return $entries;
}

add('now()', 0);
cmp_ok(entries_of($ready), '<', $finished / 4, 'status skips the finished tasks');

add('due(3000)', 0);
is(value($session, $ready), 2, 'status immediately counts a task among the finished ones');

$other->begin_work;
add('due(6000)', 0);
is(value($session, $ready), 2, 'but no uncommitted task');
$other->commit;
is(value($session, $ready), 3, 'until it is committed');

# From PostgreSQL 18 on, a skip scan over the priorities would read them all.
cmp_ok(entries_of($claim), '<', $finished / 4, 'a coalescing claim skips them too');

my $newest = add('now()', 5);
my $delayed = add(q{now() + interval '1 hour'}, -1);
is(value($session, $claim), $newest, 'the claim takes the newest due task');
is( value($other, q{SELECT string_agg(id::text, ' ' ORDER BY id) FROM job WHERE processed_at IS NULL}),
	"$newest $delayed",
	'and replaces the other due tasks of all priorities');

done_testing();
