# A statement about one task finds its row by id, even if ANALYZE has found all partial indexes empty.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('by_id', conf => 'autovacuum = off');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $other_scans = q{(SELECT pg_stat_get_xact_numscans('jobs'::regclass) + sum(pg_stat_get_xact_numscans(indexrelid))
	FROM pg_index WHERE indrelid = 'jobs'::regclass AND NOT indisprimary)};
my @outcomes =
  ('ack()', 'retry()', 'discard()', q{failed('no')}, q{dead_letter('no')}, q{retry_after('1 h')}, q{snooze('1 h')});
my @calls = (
	(map { "settle('jobs', :'id', ruststream.$_, :'lease')" } @outcomes),
	q{ack_many('jobs', ARRAY[:'id'], ARRAY[:'lease'])},
	q{extend('jobs', :'id', :'lease')},
	q{release('jobs', :'id', :'lease')},
	q{cancel('jobs', :id)});

for my $database ('postgres', 'plain')
{
	$node->safe_psql($database, <<'SQL');
SELECT ruststream.create_queue('jobs', 'lease', partition_key => true);
SELECT ruststream.subscribe('jobs', 'jobs', NULL, lease => '1 h');
INSERT INTO jobs (partition_key, locked_until) SELECT i % 100, clock_timestamp() FROM generate_series(1, 2000) AS i;
UPDATE jobs SET locked_until = NULL, processed_at = now(), outcome = 'completed';
ANALYZE jobs;
INSERT INTO jobs (partition_key) VALUES ('key');
SQL
	is($node->safe_psql($database, <<"SQL"), 0, "$database: $_ searches only the primary key") for @calls;
BEGIN;
SELECT id, lease FROM ruststream.claim('jobs') \\gset
SELECT $other_scans AS before \\gset
SELECT FROM ruststream.$_;
SELECT $other_scans - :before;
ROLLBACK;
SQL
}

$node->stop;
done_testing();
