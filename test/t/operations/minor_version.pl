# dead_pages.c relies on the internals of B-trees, so it works only on the minor version of its build.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('minor_version', conf => "autovacuum = off\nruststream.workers = off");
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

is(passes(), 1, 'on the version of the build, claims skip dead pages');
is(reports(), 0, 'and the log has no message');

$node->append_conf('postgresql.conf', "ruststream.defect = 'other_minor_version'");
$node->restart;
cmp_ok(passes(), '>=', 3, 'on another version, each claim reads them');
is(reports(), 1, 'and the log says so once for all sessions');

done_testing();
