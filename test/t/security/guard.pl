# A member of pg_write_all_data tries each kind of write on each of our relations, in both editions.  Each write must
# fail before its statement computes a row.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('guard', keep_sessions => 0, preload => 'views', extension => 0, conf => <<'CONF');
wal_level = logical
max_wal_senders = 4
wal_retrieve_retry_interval = 100ms
client_min_messages = error
CONF
my $plain = 'SET ROLE app; ' . slurp_file(plain_script()) . 'RESET ROLE;';
my %install = (
	extension => 'CREATE EXTENSION ruststream_derive CASCADE',
	plain => $plain);
my $guard = qr/only its owner can write table/;

$node->safe_psql('postgres', <<'SQL');
CREATE ROLE app;
CREATE ROLE loader LOGIN IN ROLE pg_write_all_data, pg_read_all_data;
GRANT SET ON PARAMETER session_replication_role TO loader;
SQL

# Return the writes for a relation and one of its columns.  probe() raises an error if a statement gets that far.
sub writes
{
	my ($relation, $column) = @_;
	my $insert = "INSERT INTO $relation ($column) SELECT NULL WHERE probe()";
	my @simple = ($insert, "UPDATE $relation SET $column = NULL WHERE probe()", "DELETE FROM $relation WHERE probe()");

	return @simple, "$insert ON CONFLICT DO NOTHING", map { ("WITH w AS ($_) SELECT", "EXPLAIN ANALYZE $_") } @simple;
}

sub table_writes
{
	my ($table, $column, $key) = @_;
	my $merge = "MERGE INTO $table USING probe() ON true WHEN";

	return writes(@_), "COPY $table FROM STDIN", "TRUNCATE $table",
	  "$merge MATCHED THEN DELETE", "$merge MATCHED THEN UPDATE SET $column = NULL",
	  "$merge NOT MATCHED THEN INSERT ($column) VALUES (NULL)",
	  $key
	  ? "INSERT INTO $table ($column) SELECT NULL WHERE probe() ON CONFLICT ON CONSTRAINT $key DO UPDATE SET $column = NULL"
	  : (),
	  "CREATE VIEW own AS SELECT FROM $table; DELETE FROM own",
	  "CREATE TABLE own (); CREATE RULE own AS ON INSERT TO own DO INSTEAD DELETE FROM $table;
		ALTER TABLE own ENABLE ALWAYS RULE own; INSERT INTO own DEFAULT VALUES";
}

# Return the statement and its outcome, unless it fails with the expected error.
sub unless_refused
{
	my ($session, $expected, $statement) = @_;
	my $outcome = eval {
		$session->do($_) for 'BEGIN', $statement;
		$session->pg_putcopyend if $statement =~ /^COPY/;
		'no error';
	} // $@;

	$session->do('ROLLBACK');
	return $outcome =~ $expected ? () : "$statement: $outcome";
}

for my $edition (sort keys %install)
{
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app");
	$node->safe_psql($edition, "$install{$edition};" . <<'SQL');
GRANT CREATE ON SCHEMA public TO loader;
CREATE FUNCTION probe() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN RAISE 'the statement runs'; END $$;
SQL
	$node->safe_psql($edition, $edition eq 'plain' ? <<'PLAIN' : <<'EXTENSION');
GRANT TRUNCATE ON ALL TABLES IN SCHEMA ruststream, ruststream_internal TO loader;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO loader;
PLAIN
CREATE TABLE sale (store int);
CREATE MATERIALIZED VIEW totals AS SELECT store, count(*) FROM sale GROUP BY 1;
SELECT ruststream.derive('totals', deltas => true, workers => 0);
ALTER EVENT TRIGGER ruststream_revoke_writing DISABLE;
GRANT TRUNCATE ON ALL TABLES IN SCHEMA ruststream, ruststream_internal TO loader;
EXTENSION

	# While REFRESH .. CONCURRENTLY writes its rows, PostgreSQL lets statements write any materialized view.
	my $loader = $node->open_session($edition, 'loader');
	$loader->do(<<'SQL');
CREATE FUNCTION attack() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE current_setting('test.statement'); END $$;
CREATE FUNCTION indexed(id int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM public.attack(); RETURN id; END';
CREATE TABLE item (id int);
CREATE MATERIALIZED VIEW items AS TABLE item;
CREATE UNIQUE INDEX ON items (id);
CREATE INDEX ON items (indexed(id));
INSERT INTO item VALUES (1);
SQL
	my $relations = $loader->selectall_arrayref(<<'SQL');
SELECT DISTINCT ON (c.oid) c.relkind, c.oid::regclass, quote_ident(a.attname),
	(SELECT conname FROM pg_constraint WHERE conrelid = c.oid AND contype = 'p')
FROM pg_class AS c JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum > 0 AND a.attidentity = ''
WHERE c.relnamespace::regnamespace::text ~ '^ruststream' AND c.relkind NOT IN ('i', 'c', 'S')
	AND (c.relkind <> 'v' OR pg_column_is_updatable(c.oid, a.attnum, true))
ORDER BY c.oid, a.attnum
SQL
	is( scalar(grep { $_->[0] eq 'm' } @$relations),
		$edition eq 'plain' ? 0 : 1,
		"$edition: the walk has the partial aggregates");
	for (@$relations)
	{
		my ($kind, $relation, $column, $key) = @$_;
		my @statements = $kind eq 'r' ? table_writes($relation, $column, $key) : writes($relation, $column);
		my $expected =
		  $kind eq 'm'
		  ? qr/(?:cannot change|denied for) materialized view "?partial/
		  : qr/$guard|COPY FROM not supported with row-level/;
		my @wrong;

		@statements =
		  map { "SET test.statement = '@{[ s/probe/public.probe/r ]}'; REFRESH MATERIALIZED VIEW CONCURRENTLY items" }
		  @statements
		  if $kind eq 'm';
		for my $role (qw(origin replica))
		{
			$loader->do("SET session_replication_role = $role");
			push @wrong, map { unless_refused($loader, $expected, $_) } @statements;
		}
		is(join("\n", @wrong), '', "$edition: all writes of $relation are refused");
	}
}

# Logical replication fires no statement triggers.  Before PostgreSQL 16, only a superuser can create a subscription.
my $as_owner =
  $node->safe_psql('postgres', 'SHOW server_version_num') >= 160000 ? ', run_as_owner, password_required = false' : '';
$node->safe_psql('plain', <<'SQL');
CREATE PUBLICATION forged FOR TABLE ruststream_internal.queue;
SELECT pg_create_logical_replication_slot('forged', 'pgoutput');
INSERT INTO ruststream_internal.queue (relation, id_column, fifo) VALUES ('pg_class', 'oid', false);
SQL
my $offset = -s $node->logfile;
$node->safe_psql('extension', <<"SQL");
BEGIN;
ALTER ROLE loader SUPERUSER;
CREATE SUBSCRIPTION forged CONNECTION \$\$@{[ $node->connstr('plain') ]}\$\$ PUBLICATION forged
	WITH (create_slot = false, copy_data = false, disable_on_error $as_owner);
ALTER SUBSCRIPTION forged OWNER TO loader;
ALTER ROLE loader NOSUPERUSER;
COMMIT;
SQL
wait_until($node, 'SELECT NOT subenabled FROM pg_subscription');
like(slurp_file($node->logfile, $offset), $guard, 'logical replication cannot write as that role');

done_testing();
