# dead_pages.c relies on the internals of B-trees, so it skips pages only if a scan has the expected layout.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('scan_layout', conf => "autovacuum = off\nruststream.workers = off");
need_failpoints($node);
my $rows = 4000;

$node->safe_psql('postgres', <<'SQL');
CREATE TABLE job (id int PRIMARY KEY);
CREATE FUNCTION work(task job) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.attach_queue('job', 'id', delete_finished => true);
SELECT ruststream.subscribe('work', 'job', 'work', workers => 0);
SQL

# Return how often three drains read the index entries of ended rows that an old snapshot still sees.
sub passes
{
	my $old = $node->open_session('postgres');

	$node->safe_psql('postgres',
		"TRUNCATE job; INSERT INTO job SELECT generate_series(1, $rows); SELECT pg_stat_reset()");
	$old->do('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
	my $output = $node->safe_psql('postgres', 'DELETE FROM job;' . "CALL ruststream.drain('work');" x 3 . <<"SQL");
SELECT pg_stat_force_next_flush();
SELECT idx_tup_read / $rows FROM pg_stat_user_indexes WHERE indexrelname = 'job_pkey';
SQL
	$old->do('COMMIT');
	$old->disconnect;
	return (split /\n/, $output)[-1];
}

sub reports { return scalar(() = slurp_file($node->logfile) =~ /skip_dead_pages has no effect/g); }

is(passes(), 1, 'with the expected layout, claims skip dead pages');
is(reports(), 0, 'and the log has no message');

# The defect looks for the scan's position at a wrong offset, as if the server had added a field in front of it.
$node->safe_psql('postgres', "ALTER DATABASE postgres SET ruststream.defect = 'moved_scan_position'");
cmp_ok(passes(), '>=', 3, 'with another layout, each claim reads them');
is(reports(), 1, 'and the session logs that once');
$node->safe_psql('postgres', "INSERT INTO job SELECT generate_series(1, 200); CALL ruststream.drain('work')");
is($node->safe_psql('postgres', 'SELECT count(*) FROM job'), '0', 'the tasks are still delivered');

done_testing();
