# Only superusers can put objects into our schemas, and a script that gives everything to an ordinary role succeeds.
# The library is not preloaded, because the protection must not depend on it.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('schemas', keep_sessions => 0, extension => 0, preload => 0);
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE admin SUPERUSER;
CREATE ROLE app;
CREATE ROLE guest;
CREATE DATABASE extension OWNER app;
SQL

my $database = 'extension';
my $overload = 'FUNCTION ruststream_internal.tree(regclass)';
my $plant = "CREATE $overload RETURNS int RETURN 1";
my $creators = <<'SQL';
SELECT count(*) FROM pg_namespace, unnest('{app, guest}'::name[]) AS role
WHERE nspname ~ '^ruststream' AND has_schema_privilege(role, oid, 'CREATE')
SQL

# Run statements in a transaction that is rolled back.  Return their rows, followed by their messages.
sub outcome
{
	my (undef, $rows, $messages) = $node->psql($database, "BEGIN; $_[0]; ROLLBACK");
	return "$rows\n$messages";
}

$node->safe_psql($database, <<'SQL');
SET ROLE admin;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO app;
CREATE SCHEMA ruststream AUTHORIZATION app;
CREATE EXTENSION ruststream_derive CASCADE;
SQL
is(outcome($creators), "0\n", 'nothing remains of default privileges and an earlier schema');

for my $grantee ('app', 'PUBLIC', 'pg_database_owner', 'app WITH GRANT OPTION')
{
	like(
		outcome(
			"SET session_replication_role = replica;
			GRANT ALL ON SCHEMA public, ruststream, ruststream_internal TO $grantee; $creators"),
		qr/\A0\n.*WARNING: .* was not granted/,
		"GRANT ALL TO $grantee succeeds without CREATE");
}

like(outcome(<<'SQL'), qr/\Af\n.*WARNING: .* not granted/, 'a GRANT inside CREATE SCHEMA is noticed too');
CREATE SCHEMA other GRANT ALL ON ALL TABLES IN SCHEMA ruststream_internal TO app;
SELECT has_table_privilege('app', 'ruststream_internal.subscription', 'TRIGGER')
SQL

like(outcome(<<'SQL'), qr/\A0\n.*WARNING: .* was not given to app/, 'a script cannot give our objects away');
SELECT format('ALTER %s %s OWNER TO app', o.type, o.identity)
FROM pg_depend, pg_identify_object(classid, objid, 0) AS o
WHERE deptype = 'e' AND o.identity ~ '^ruststream' AND o.type IN ('schema', 'table', 'view', 'function', 'procedure')
\gexec
ALTER TYPE ruststream.outcome OWNER TO app;
ALTER TYPE ruststream.form OWNER TO app;
ALTER TABLE ruststream_internal.subscription_id OWNER TO app;
SELECT count(*) FROM pg_shdepend WHERE deptype = 'o' AND dbid <> 0 AND refobjid <> 'admin'::regrole
SQL

for my $call (
	q{create_trigger('other', 'a', 'a', false, false)},
	q{drop_trigger('other', max(oid)) FROM pg_trigger},
	q{hidden_ddl('DROP TABLE other')},
	q{lock_tree('other', 'AccessExclusiveLock', NULL)},
	map { "$_(1)" } qw(check_view derived_fingerprint reset_failures stop_runs wake_runs))
{
	like(outcome(<<"SQL"), qr/ERROR: +only ruststream itself/, "GRANT ON ALL FUNCTIONS does not allow $call");
CREATE TABLE other (id int PRIMARY KEY REFERENCES other);
GRANT ALL ON ALL FUNCTIONS IN SCHEMA ruststream_internal TO app;
SET ROLE app;
SELECT ruststream_internal.$call
SQL
}

my $table = 'CREATE TABLE own (); ALTER TABLE own OWNER TO app';
my $range = 'CREATE TYPE span AS RANGE (subtype = int, multirange_type_name = ruststream.why)';
for my $case (
	[ "GRANT admin TO app; SET ROLE app; $range", 'only superusers' ],
	[ "GRANT admin TO app; SET ROLE app; $plant", 'only superusers' ],
	[ "ALTER ROLE admin NOSUPERUSER; SET ROLE admin; $plant", 'only superusers' ],
	[ "$table; GRANT admin TO app; SET ROLE app; ALTER TABLE own SET SCHEMA ruststream", 'only superusers' ],
	[ 'SET ROLE app; CREATE EXTENSION tcn SCHEMA ruststream', 'only superusers' ],
	[ 'SET quote_all_identifiers = on; SET ROLE app; CREATE EXTENSION tcn SCHEMA ruststream', 'only superusers' ],
	[ "SET quote_all_identifiers = on; GRANT admin TO app; SET ROLE app; $range", 'only superusers' ],
	[ "$table; ALTER TABLE own SET SCHEMA ruststream_internal", 'must belong to a superuser' ],
	[ "$plant; ALTER $overload OWNER TO app", 'must belong to a superuser' ],
	[ 'CREATE DOMAIN ruststream.why AS int; ALTER DOMAIN ruststream.why OWNER TO app', 'must belong to a superuser' ],
	[ 'ALTER SCHEMA ruststream RENAME TO former', 'cannot rename' ],
	[ 'ALTER SCHEMA ruststream_internal RENAME TO former', 'cannot rename' ],
	[ 'REASSIGN OWNED BY admin TO app', 'owner of event trigger' ])
{
	my ($statements, $error) = @$case;
	like(outcome($statements), qr/ERROR: .*$error/, "refused: $statements");
}
is(outcome("$plant; SET ROLE app; CREATE SCHEMA a; ALTER SCHEMA a RENAME TO b; CREATE EXTENSION tcn SCHEMA b"),
	"\n", 'superusers and other schemas are not affected');

done_testing();
