# A batch whose rows are too large only together costs no attempt, and a row past the limits of jsonb stops no queue.
# In both editions.  This needs about 4 GB of memory.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('large_rows', conf => 'log_statement = none');
$node->safe_psql('postgres', 'CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database, setup => 'SET client_min_messages = error');

sub define
{
	my ($queue_options) = @_;

	sql(<<"SQL");
SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
DROP TABLE IF EXISTS job CASCADE;
SELECT ruststream.create_queue('job', $queue_options);
ALTER TABLE job ADD file bytea, ALTER file SET STORAGE EXTERNAL;
SQL
	return;
}

sub outcomes
{
	return sql(q{SELECT string_agg(outcome || ' ' || attempt, ',' ORDER BY id) FROM job});
}

for (qw(postgres plain))
{
	$database = $_;
	# Each batch takes seconds, and only the plain edition treats the forms differently.
	for my $form ($database eq 'plain' ? (q{'row_lock'}, q{'advisory_lock', lock_key => '{id}'}) : q{'lease'})
	{
		define($form);
		sql(<<'SQL');
CREATE FUNCTION run(tasks job[]) RETURNS void LANGUAGE sql AS 'SELECT pg_column_size(tasks)';
SELECT ruststream.subscribe('job', 'job', 'run', batch_size => 10, transactional => false, max_attempts => 1,
	workers => 0);
INSERT INTO job (file) SELECT convert_to(repeat(repeat('a', 1000), 220000), 'UTF8') FROM generate_series(1, 5);
CALL ruststream.drain('job');
SQL
		my $attempt = $form =~ /row_lock/ ? 1 : 2;    # The other forms count the attempt in the claim.
		is(outcomes(), join(',', ("completed $attempt") x 5), "$database, $form: each task of a batch of 1.1 GB runs");
	}

	define(q{'lease'});
	sql(<<'SQL');
SELECT ruststream.subscribe('job', 'job', NULL);
INSERT INTO job (file) VALUES (convert_to(repeat(repeat('a', 1000), 135000), 'UTF8')), ('small');
SQL
	is(sql(q{SELECT id FROM ruststream.claim('job')}), 2, "$database: a claim passes a bytea whose hex is too large");
	is(sql('SELECT id, sqlstate FROM ruststream.failure'), '1|54000', '.. and records its failure');
}

done_testing();
