# A call of derive makes no restore fail.  After each way of copying a database, repeating the calls repairs the
# subscriptions, and new definitions work.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'restores',
	preload => 'views',
	extension => 0,
	conf =>
	  "log_statement = none\nruststream.workers = off\nwal_level = logical\nmax_wal_senders = 10\nmax_worker_processes = 16\n"
	  . 'wal_retrieve_retry_interval = 10ms');
my $directory = PostgreSQL::Test::Utils::tempdir();
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');

sql_connects_to($node);

sub shell
{
	my ($commands, $what) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	return $node->command_ok([ 'sh', '-ec', "cd '$directory'\n$commands" ], "$what: the restore succeeds");
}

sub create_database
{
	my ($name, $owner, $template) = @_;

	ask_as($superuser, 'postgres', "CREATE DATABASE $name OWNER $owner TEMPLATE $template STRATEGY file_copy");
	return;
}

# Tenant a has a chain from a materialized view with deltas to a table.  The view of tenant b has the same name.
my %calls = (
	a =>
	  q{SELECT ruststream.derive('a.total', deltas => true), ruststream.derive('a.report', 'a.report_view', '{kind}')},
	b => q{SELECT ruststream.derive('b.total')});
my %results = (a => 'a.report', b => 'b.total');

# Change the sources before and after the repeated calls, and define a new view.  All results must then be right.
sub is_repaired
{
	my ($role, $database, @tenants) = @_;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	@tenants = qw(a b) unless @tenants;
	my @writes = map { "INSERT INTO $_.item VALUES ('new', 5)" } @tenants;
	my @checks = map { "(SELECT sum(amount) FROM $results{$_}) = (SELECT sum(amount) FROM $_.item)" } @tenants;
	my $outcome = eval {
		ask_as(
			$role,
			$database,
			'SET client_min_messages = error',
			@writes,
			q{CREATE MATERIALIZED VIEW added AS SELECT count(*) FROM a.item; SELECT ruststream.derive('added')},
			@calls{@tenants},
			'SELECT ruststream.run_pending()',
			@writes,
			'SELECT ruststream.run_pending()',
			'SELECT DISTINCT owner, state, ('
			  . join(' AND ', @checks, '(TABLE added) = (SELECT count(*) FROM a.item)')
			  . ')::text FROM ruststream_internal.full_status');
	} // $@;
	return is($outcome, "$role|unserved|true", "$database: the calls repair the subscriptions");
}

ask_as($superuser, 'postgres', 'CREATE ROLE app LOGIN; CREATE ROLE heir LOGIN');
create_database('blank', 'app', 'template0');
ask_as($superuser, 'blank', 'CREATE EXTENSION ruststream_derive CASCADE');
create_database('shop', 'app', 'blank');
ask_as('app', 'shop', <<"SQL") foreach qw(a b);
CREATE SCHEMA $_;
CREATE TYPE $_.kind AS ENUM ('old', 'new');
CREATE TABLE $_.item (kind $_.kind NOT NULL, amount int NOT NULL);
CREATE MATERIALIZED VIEW $_.total AS SELECT kind, sum(amount) AS amount FROM $_.item GROUP BY kind;
SQL
ask_as('app', 'shop', 'CREATE VIEW a.report_view AS TABLE a.total', $calls{a}, 'SELECT ruststream.run_pending()');
create_database('migrated', 'app', 'shop');

# In the dump, a change of tenant a waits, and the source of tenant b lacks its triggers.
my $writer = $node->open_session('shop', 'app');
$writer->do(q{BEGIN; INSERT INTO b.item VALUES ('old', 1)});
ask_as('app', 'shop', q{INSERT INTO a.item VALUES ('old', 1)}, $calls{b});
is(ask_as('app', 'shop', 'SELECT relation FROM ruststream_internal.pending'), 'b.item', 'a source is pending');
system_or_bail('pg_dump', '--format=custom', "--file=$directory/dump", $node->connstr('shop'));
$writer->do('COMMIT');
$writer->disconnect;

# ------------------------------------------------------------------ whole dumps

create_database('parallel', 'app', 'blank');
shell('pg_restore --jobs=3 --no-acl --dbname=parallel dump', 'parallel');
is( ask_as(
		'app',
		'parallel',
		q{SELECT ruststream.resume('a.report'), ruststream.resume()},
		q{INSERT INTO b.item VALUES ('old', 2)},
		'SELECT ruststream.run_pending()',
		'TABLE a.report UNION ALL SELECT kind::text::a.kind, amount FROM b.total'),
	"old|1\nold|2",
	'resume suffices, also for the pending source');
is_repaired('app', 'parallel');

# An unrelated table has the name of the derived one.
my $copied = q{SELECT subscription FROM ruststream.status WHERE state = 'copied'};
create_database('occupied', 'app', 'blank');
shell('pg_restore --section=pre-data --dbname=occupied dump', 'occupied');
ask_as('app', 'occupied', q{INSERT INTO a.report VALUES ('new', 700)});
shell('pg_restore --section=data --section=post-data --dbname=occupied dump', 'occupied');
like(
	($node->psql('occupied', 'SELECT ruststream.resume()'))[2],
	qr/WARNING: +derived table a.report was not resumed.*run SELECT ruststream.resume\('a.report'\)\.\z/s,
	'resume() warns of a restored derived table');
is(ask_as('app', 'occupied', $copied), 'a.report', 'it starts only the materialized views');
like(
	eval { ask_as('app', 'occupied', "SELECT ruststream.$_") } // $@,
	qr/must be resumed first/,
	"$_ does not confirm it") foreach q{run_pending('a.report')}, q{verify('a.report', repair => true)};
is(ask_as('app', 'occupied', 'TABLE a.report'), 'new|700', 'the table keeps its rows');
like(
	($node->psql('occupied', q{BEGIN; SELECT ruststream.pause('a.report'), ruststream.resume(); ROLLBACK}))[2],
	qr/resume\('a.report'\), ruststream.pause\('a.report'\)/,
	'the statement in the warning keeps a pause');
is(ask_as('app', 'occupied', $calls{a}, 'SELECT ruststream.run_pending()', 'TABLE a.report'),
	'old|1', 'repeating derive confirms the table');

create_database('cloned', 'app', 'shop');
is($node->safe_psql('cloned', "BEGIN; SELECT FROM ruststream.resume(); $copied; ROLLBACK"),
	'', 'resume() starts a derived table in the copy of a template');
is_repaired('app', 'cloned');

# The partial aggregates of "deltas" depend on a type that these restores drop.
foreach my $options ('', '--schema=a --schema=b')
{
	ask_as('app', 'cloned', q{SELECT ruststream.unsubscribe('added'); DROP MATERIALIZED VIEW added});
	shell("pg_dump --clean $options --file=clean.sql cloned\npsql -Xq -v ON_ERROR_STOP=1 -f clean.sql cloned",
		"--clean $options");
	is_repaired('app', 'cloned');
}

# ---------------------------------------------------------------- partial dumps

create_database($_, 'app', 'blank') foreach qw(schema_only one_tenant no_target);
shell('pg_restore --schema-only --dbname=schema_only dump', 'schema_only');
# In this order, the tenants' subscriptions get other names than the restored triggers have.
is_repaired('app', 'schema_only', qw(b a));

shell('pg_dump --exclude-schema=b --inserts shop | psql -Xq -v ON_ERROR_STOP=1 one_tenant 2>warnings', 'one_tenant');
like(
	slurp_file("$directory/warnings"),
	qr/WARNING: +subscription "b.total" was not restored/,
	'it warns of the other tenant');
is_repaired('app', 'one_tenant', 'a');

shell('pg_dump --exclude-table=a.report shop | psql -Xq -v ON_ERROR_STOP=1 no_target', 'no_target');
is_repaired('app', 'no_target');

# Until resume, a subscription knows its materialized view only by name.
create_database('no_view', 'app', 'blank');
shell('pg_dump --exclude-table=b.total shop | psql -Xq -v ON_ERROR_STOP=1 no_view', 'no_view');
like(
	eval { ask_as('app', 'no_view', q{SELECT ruststream.resume('b.total')}) } // $@,
	qr/view b.total was not restored/,
	'resume needs the view');
is( ask_as(
		'app', 'no_view',
		q{SELECT ruststream.unsubscribe('b.total'); DROP MATERIALIZED VIEW a.total CASCADE},
		'SELECT subscription FROM ruststream.status'),
	'a.report',
	'unsubscribe and DROP work before resume');

# This database has the subscriptions already, with higher ids than the dump's sequence.
ask_as('app', 'migrated', $calls{a}, $calls{b}, q{SELECT ruststream.unsubscribe('b.total')}, $calls{b});
shell('pg_restore --data-only --single-transaction --dbname=migrated dump', 'migrated');
is_repaired('app', 'migrated');

# ---------------------------------------------------------- logical replication

# It copies our tables, but not their sequences.
create_database('replica', 'app', 'blank');
shell('pg_restore --schema-only --dbname=replica dump', 'replica');
my $failure = q{INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, sqlstate)
	VALUES (now(), 0, '', 0, 'P0001') RETURNING id};
ask_as(
	$superuser, 'shop', $failure,
	'CREATE PUBLICATION everything FOR ALL TABLES',
	q{SELECT pg_create_logical_replication_slot('move', 'pgoutput')});
ask_as($superuser, 'replica',
		'CREATE SUBSCRIPTION move CONNECTION $$'
	  . $node->connstr('shop')
	  . '$$ PUBLICATION everything WITH (create_slot = false)');
wait_until($node, q{SELECT bool_and(srsubstate IN ('s', 'r')) FROM pg_subscription_rel}, 't', 'replica');
ask_as('app', 'shop', q{INSERT INTO a.item VALUES ('old', 7)}, 'SELECT ruststream.run_pending()');
wait_until($node, 'SELECT sum(amount) FROM a.report', 8, 'replica');
ask_as($superuser, 'replica', 'DROP SUBSCRIPTION move');
is_repaired('app', 'replica');
is(ask_as($superuser, 'replica', $failure), 2, 'a new failure gets an unused id');

# ----------------------------------------------------------------- other owners

create_database($_, 'heir', 'blank') foreach qw(ownerless with_role given);
shell('pg_restore --no-owner --dbname=ownerless dump', 'ownerless');
is_repaired($superuser, 'ownerless');

# As for any extension, an ordinary role gets errors for the extension's comment and tables, and pg_restore goes on.
$node->run_log([ qw(pg_restore --no-owner --role=heir --dbname=with_role), "$directory/dump" ]);
is_repaired('heir', 'with_role');

# The objects get an ordinary owner, and the server lacks the former one.
ask_as($superuser, 'postgres', 'ALTER ROLE app RENAME TO stranger');
shell(q{pg_restore --file=- dump | sed 's/OWNER TO app/OWNER TO heir/' | psql -Xq -v ON_ERROR_STOP=1 given}, 'given');
ask_as('heir', 'given', 'GRANT USAGE ON SCHEMA b TO stranger; GRANT ALL ON b.item, b.total TO stranger');
like(
	eval { ask_as('stranger', 'given', $calls{b}) } // $@,
	qr/must be a member of the owner/,
	'a role that does not own the view cannot take its subscription');
is_repaired('heir', 'given');

# A view can also get another owner without a copy.  Only the pause and the arguments of the subscription remain.
ask_as(
	'heir', 'given',
	q{SET search_path = b; SELECT ruststream.derive('b.total', timeout => '1 h'), ruststream.pause('b.total')},
	q{INSERT INTO item VALUES ('old', 1)});
ask_as($superuser, 'given', 'ALTER TABLE b.item OWNER TO stranger; ALTER TABLE b.total OWNER TO stranger');
ask_as('stranger', 'given', "SET search_path = public; $calls{b}");
is( ask_as($superuser, 'given',
		<<'SQL'), 'stranger|true|01:00:00|public|refresh', 'the new owner gets neither the search path nor the log of the former one');
SELECT DISTINCT owner::regrole, paused::text, timeout, settings ->> 'search_path', change.kind
FROM ruststream_internal.subscription JOIN ruststream_internal.change ON subscription_id = id WHERE name = 'b.total'
SQL

done_testing();
