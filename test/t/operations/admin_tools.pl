# An administrator's ordinary tools work in a database that uses either edition, for its owner and for a superuser.
# Afterwards, tasks still run.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('admin_tools', preload => 'views', extension => 0, conf => <<'CONF');
wal_level = logical
allow_in_place_tablespaces = on
client_min_messages = error
log_statement = none
CONF
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE superuser LOGIN SUPERUSER;
CREATE ROLE owner LOGIN;
CREATE TABLESPACE other OWNER owner LOCATION '';
SQL

# The edition, the role that uses the tools, and the database in which it does.
our ($edition, $role, $database);

sub is_extension { return $edition eq 'extension'; }
sub sql_as { return $node->safe_psql($database, $_[1], extra_params => [ '-U', $_[0] ]); }

# Run a program of PostgreSQL, and return its output.  Die if it fails.  A limit of CPU time stops a program that spins.
sub tool
{
	my @command = @_;
	my ($output, $errors);
	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE)} = ($node->host, $node->port, $role, $database);

	IPC::Run::run([ 'sh', '-c', 'ulimit -t 20 && exec "$@"', '-', @command ], \undef, \$output, \$errors)
	  or die "@command ended with status $?: $errors";
	return $output;
}

sub run_file { return tool(qw(psql -Xq -v ON_ERROR_STOP=1 -f), @_); }

# One test, which passes if the code does not die.
sub check
{
	my ($what, $code) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return is(eval { $code->(); '' } // $@, '', "$edition, $role: $what");
}

# Die unless each queue completes a task and fails another, the schedule runs, and the derived data follows.
sub run_tasks
{
	my $sales = sql_as('owner', 'SELECT count(*) + 3 FROM sale');
	my $finish = is_extension() ? 'wait_for' : 'drain';
	my $is_fresh = is_extension() ? '(count(*), max(id)) = (SELECT sales, newest.id FROM total, newest)' : 'true';
	my $result = sql_as('owner', <<"SQL");
SELECT ruststream.publish(q, p) FROM unnest('{locked, leased}'::regclass[]) AS q, unnest('{0, 1}'::jsonb[]) AS p;
SELECT ruststream.run_now('yearly');
CALL ruststream.$finish('locked');
CALL ruststream.$finish('leased');
CALL ruststream.$finish('yearly');
@{[ is_extension() ? 'CALL ruststream.wait_for();' : '' ]}
SELECT count(*), $is_fresh FROM sale;
SQL

	die "expected $sales sales and fresh views: $result" if $result !~ /^$sales\|t\z/m;
	return;
}

sub create_extensions { return sql_as('superuser', 'CREATE EXTENSION ruststream_derive CASCADE'); }

sub create_application
{
	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER owner");
	is_extension() ? create_extensions() : run_file(plain_script());
	sql_as('owner', <<'SQL');
CREATE TABLE sale (id serial PRIMARY KEY, shop int NOT NULL, share int NOT NULL);
CREATE INDEX ON sale (shop);
CREATE FUNCTION sell(jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO public.sale VALUES (DEFAULT, 1, 100 / $1::int)';
SELECT ruststream.subscribe('locked', ruststream.create_queue('locked'), 'sell', max_attempts => 1);
SELECT ruststream.subscribe('leased', ruststream.create_queue('leased', 'lease'), 'sell', max_attempts => 1);
SELECT ruststream.schedule('yearly', '@yearly', command => $$SELECT public.sell('1')$$);
ALTER TABLE sale CLUSTER ON sale_pkey;
ALTER TABLE leased CLUSTER ON leased_pkey;

CREATE SCHEMA monitor;
DO $$
DECLARE
	name text;
BEGIN
	FOR name IN SELECT viewname FROM pg_views WHERE schemaname = 'ruststream' LOOP
		EXECUTE format('CREATE VIEW monitor.%1$I AS TABLE ruststream.%1$I; TABLE monitor.%1$I', name);
	END LOOP;
END $$;
SQL
	sql_as('owner', <<'SQL') if is_extension();
CREATE MATERIALIZED VIEW total AS SELECT shop, count(*) AS sales FROM sale GROUP BY 1;
CREATE VIEW newest_sale AS SELECT shop, max(id) AS id FROM sale GROUP BY 1;
SELECT ruststream.derive('total', deltas => true), ruststream.derive('newest', 'newest_sale');
SQL
	run_tasks();
	return;
}

# ---------------------------------------------------------------------- dumps

# An ordinary role cannot restore the extension's tables, so it follows docs/operations/production.md.
sub needs_definitions { return is_extension() && $role eq 'owner'; }

# Restore a dump into the database "copy", and run tasks there.  Without --clean, that database is new.
sub restore
{
	my ($dump, @options) = @_;
	my $definitions = sql_as('owner', 'SELECT ruststream.definitions()');
	local $database = 'copy';

	if (!grep { $_ eq '--clean' } @options)
	{
		$node->safe_psql('postgres', 'DROP DATABASE IF EXISTS copy (FORCE); CREATE DATABASE copy OWNER owner');
		create_extensions() if needs_definitions();
	}
	elsif (!is_extension())
	{
		# docs/editions/plain-sql.md asks for this.
		sql_as($role, 'DROP SCHEMA ruststream, ruststream_internal CASCADE');
	}

	if (needs_definitions())
	{
		unlink "$dump.list";
		append_to_file("$dump.list", tool('pg_restore', '--list', $dump) =~ s/.* EXTENSION .*ruststream.*//gr);
		push @options, "--use-list=$dump.list", qw(-N ruststream -N ruststream_internal --no-owner);
	}
	$dump =~ /plain$/ ? run_file($dump) : tool(qw(pg_restore --exit-on-error --dbname=copy), @options, $dump);
	sql_as('owner', needs_definitions() ? $definitions : 'SELECT ruststream.resume()');
	sql_as('owner', q{SELECT ruststream.resume('newest')}) if is_extension();
	run_tasks();
	return;
}

sub check_dumps
{
	my $dumps = PostgreSQL::Test::Utils::tempdir();

	check('pg_dump of the views on our views', sub { tool(qw(pg_dump --format=custom --schema=monitor)) });
	for my $format (qw(plain custom tar directory))
	{
		my @options = ("--format=$format", $format eq 'directory' ? '--jobs=3' : ());

		check("pg_dump @options", sub { tool('pg_dump', '--no-sync', @options, "--file=$dumps/$format") });
	}
	check(
		'pg_dumpall',
		sub {
			tool(qw(pg_dumpall --no-role-passwords --exclude-database=copy)) =~ /^COPY public.leased/m
			  or die 'the dump lacks the tasks';
		});
	check('psql restores a dump', sub { restore("$dumps/plain") }) if !needs_definitions();
	check('pg_restore --jobs', sub { restore("$dumps/directory", '--jobs=3') });
	check('pg_restore --single-transaction', sub { restore("$dumps/tar", '--single-transaction') });
	check('pg_restore', sub { restore("$dumps/custom") });
	check('pg_restore --clean', sub { restore("$dumps/custom", '--clean', '--if-exists') });
	$node->safe_psql('postgres', 'DROP DATABASE copy (FORCE)');
	return;
}

# ---------------------------------------------------------------------- maintenance

sub check_maintenance
{
	# PostgreSQL refuses to move the relations of other roles.
	my $whose = $role eq 'owner' ? 'OWNED BY owner' : '';

	for my $command (
		'vacuumdb', 'vacuumdb --analyze-only', 'vacuumdb --full', 'reindexdb',
		'reindexdb --concurrently', 'clusterdb')
	{
		check($command, sub { tool(split ' ', $command); run_tasks() });
	}

	sql_as('superuser', <<'SQL');
CREATE SCHEMA amcheck;
CREATE EXTENSION amcheck SCHEMA amcheck;
GRANT USAGE ON SCHEMA amcheck TO owner;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA amcheck TO owner;
SQL
	check('pg_amcheck', sub { tool(qw(pg_amcheck --heapallindexed --parent-check -s public -s ruststream*)) });
	sql_as('superuser', 'DROP SCHEMA amcheck CASCADE');

	for my $move ("pg_default $whose SET TABLESPACE other", "other $whose SET TABLESPACE pg_default")
	{
		check(
			"ALTER .. ALL IN TABLESPACE $move",
			sub {
				sql_as($role, "ALTER $_ ALL IN TABLESPACE $move") for 'TABLE', 'INDEX', 'MATERIALIZED VIEW';
				run_tasks();
			});
	}
	return;
}

# ---------------------------------------------------------------------- roles and replication

sub check_roles
{
	# An ordinary role can grant nothing in the schemas of an extension.
	my $schemas = is_extension() && $role eq 'owner' ? 'public' : 'public, ruststream, ruststream_internal';
	my @kinds = qw(TABLES SEQUENCES ROUTINES);

	sql_as('superuser', 'CREATE ROLE guest LOGIN ROLE owner');
	check(
		'GRANT ON ALL',
		sub {
			sql_as($role, "GRANT ALL ON $_ $schemas TO guest") for 'SCHEMA', map { "ALL $_ IN SCHEMA" } @kinds;
		});
	check(
		'ALTER DEFAULT PRIVILEGES',
		sub {
			for my $where ('', "IN SCHEMA $schemas")
			{
				sql_as($role, "ALTER DEFAULT PRIVILEGES $where GRANT ALL ON $_ TO guest") for @kinds;
			}
			sql_as('owner', <<'SQL');
SELECT ruststream.subscribe('later', ruststream.create_queue('later'), 'sell');
SELECT ruststream.unsubscribe('later');
DROP TABLE later;
SQL
			run_tasks();
		});
	sql_as('guest', <<'SQL') if is_extension();
SELECT ruststream.subscribe('guest', ruststream.create_queue('guest'), 'sell');
CREATE MATERIALIZED VIEW guest_total AS SELECT shop, count(*) FROM sale GROUP BY 1;
SELECT ruststream.derive('guest_total', deltas => true);
SQL
	check(
		'DROP OWNED and DROP ROLE',
		sub {
			sql_as($role, 'DROP OWNED BY guest');
			sql_as('superuser', 'DROP ROLE guest');
			run_tasks();
		});
	return;
}

sub check_publication
{
	sql_as('superuser', 'CREATE PUBLICATION everything FOR ALL TABLES');
	check(
		'tasks run while all tables are published',
		sub {
			run_tasks();
			sql_as('owner', <<'SQL');
SELECT ruststream.pause('leased');
SELECT ruststream.resume('leased');
SELECT ruststream.cancel('leased', id) FROM leased;
SELECT ruststream.reset_stats();
TABLE ruststream.status;
SQL
		});

	# Without one, UPDATE and DELETE fail, perhaps only on a rare path.
	is(sql_as('superuser', <<'SQL'), '', "$edition: each published table has a replica identity");
SELECT c.relname FROM pg_get_publication_tables('everything') AS p JOIN pg_class AS c ON c.oid = p.relid
WHERE c.relreplident <> 'f' AND pg_get_replica_identity_index(p.relid) IS NULL
SQL
	return;
}

for $edition (qw(extension plain))
{
	($role, $database) = ('owner', 'shop');
	create_application();
	for my $part (\&check_dumps, \&check_maintenance, \&check_roles)
	{
		for $role (qw(owner superuser)) { $part->(); }
	}

	$role = 'superuser';
	check_publication();
	check('DROP OWNED of the owner', sub { sql_as($role, 'DROP OWNED BY owner') });
	check('DROP DATABASE', sub { $node->safe_psql('postgres', 'DROP DATABASE shop') });
}

done_testing();
