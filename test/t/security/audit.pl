# A library that audits statements sees each row that a delivery reads or writes.  Other libraries keep the shortcuts.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $TASKS = 20;
my $node = new_node('audit', keep_sessions => 0, conf => <<'CONF');
shared_preload_libraries = 'ruststream, ruststream_derive, pg_stat_statements, auto_explain'
pg_stat_statements.track = all
pgaudit.role = auditor
CONF
sql_connects_to($node);
sql(<<'SQL');
CREATE EXTENSION pg_stat_statements;
CREATE ROLE auditor;
CREATE FUNCTION pay(task jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT ruststream.create_queue('deleted', retention => '0'), ruststream.create_queue('kept');
SELECT ruststream.subscribe(name, name::regclass, 'pay') FROM unnest('{deleted,kept}'::text[]) AS name;
GRANT ALL ON deleted, kept TO auditor;
SQL

sub deliver
{
	for my $queue (qw(deleted kept))
	{
		sql("SELECT count(ruststream.publish('$queue', '{}')) FROM generate_series(1, $TASKS)");
		wait_until_empty($node, $queue);
	}
	return;
}

deliver();
my $statements = q{SELECT coalesce(sum(rows), 0) FROM pg_stat_statements WHERE query ~};
is(sql(qq{$statements '^INSERT INTO "?public'}), 2 * $TASKS, 'pg_stat_statements sees our statements');
is(sql(qq{$statements '^DELETE FROM ONLY "public"."deleted"'}), 0, 'an ack still deletes its row directly');
is(sql(qq{$statements '^UPDATE ONLY "public"."kept"'}), 0, '.. or updates it directly');
cmp_ok(sql(qq{$statements 'FROM ONLY "public".*SKIP LOCKED'}), '<', $TASKS, 'most claims need no statement');

# Our library for views has the same hook as pgaudit, and either of them can be the outer one.
for my $libraries ('ruststream, pgaudit', 'pgaudit, ruststream, ruststream_derive',
	'ruststream, ruststream_derive, pgaudit')
{
	$node->append_conf('postgresql.conf', "shared_preload_libraries = '$libraries'");
	$node->restart;
	my $offset = -s $node->logfile;
	deliver();
	my $log = slurp_file($node->logfile, $offset);
	my $count = sub {
		my ($pattern) = @_;
		return scalar(() = $log =~ /AUDIT: OBJECT,\d+,\d+,\w+,$pattern/g);
	};

	is($count->('DELETE,TABLE,public.deleted,'), $TASKS, "$libraries: pgaudit logs each deleted row");
	is($count->('UPDATE,TABLE,public.kept,"UPDATE'), $TASKS, '.. and each updated row');
	cmp_ok($count->('\w+,TABLE,public.kept,".*SKIP LOCKED'), '>=', $TASKS, '.. and each claim');
}

done_testing();
