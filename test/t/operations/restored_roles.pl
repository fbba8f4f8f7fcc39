# In a copy of a database, no role gains authority by a name, and no role's subscription costs that of another.
# REASSIGN OWNED does not start a role's code with more privileges.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'restored_roles',
	preload => 'views',
	extension => 0,
	conf => "log_statement = none\nruststream.workers = off");
my $directory = PostgreSQL::Test::Utils::tempdir();
my $superuser = $node->safe_psql('postgres', 'SELECT current_user');

sql_connects_to($node, setup => 'SET client_min_messages = error');

sub error_of
{
	return eval { ask_as(@_); 'no error' } // $@;
}

sub create_database
{
	return ask_as($superuser, 'postgres', "CREATE DATABASE $_[0] OWNER app TEMPLATE " . ($_[1] // 'template0'));
}

# Run the script that a command prints.  Return the messages.
sub restore
{
	my ($command, $database) = @_;

	$node->run_log([ 'sh', '-ec', "cd '$directory'; $command | psql -Xq $database 2>messages" ])
	  or die "$command failed";
	return slurp_file("$directory/messages");
}

sub names
{
	my ($database, $condition) = @_;

	return ask_as($superuser, $database,
		"SELECT string_agg(name, ' ' ORDER BY name) FROM ruststream_internal.visible_subscription WHERE $condition");
}

ask_as($superuser, 'postgres', map { "CREATE ROLE $_ LOGIN" } qw(app friend stranger tenant));
create_database($_) foreach qw(extension plain);
ask_as($superuser, 'extension', 'CREATE EXTENSION ruststream_derive CASCADE');
ask_as('app', 'plain', slurp_file(plain_script()));

# --------------------------------------------------------------------- handlers

foreach my $edition (qw(extension plain))
{
	ask_as('app', $edition, 'GRANT CREATE ON SCHEMA public TO PUBLIC');
	ask_as('friend', $edition, q{CREATE FUNCTION chosen() RETURNS void LANGUAGE sql AS ''});
	ask_as('app', $edition, <<'SQL');
CREATE FUNCTION taken() RETURNS void LANGUAGE sql AS '';
SELECT ruststream.schedule('chosen', '@yearly', 'chosen'), ruststream.schedule('taken', '@yearly', 'taken');
DROP FUNCTION taken;
SELECT ruststream.create_queue('jobs', retention => '0'), ruststream.create_queue('mail', retention => '0');
CREATE TABLE excluded ();
SELECT ruststream.subscribe('jobs', 'jobs', NULL), ruststream.subscribe('mail', 'mail', NULL);
SQL
	ask_as('stranger', $edition, q{CREATE FUNCTION taken() RETURNS void LANGUAGE sql AS ''});
	create_database("${edition}_clone", $edition);
	create_database("${edition}_dump");
	is(restore("pg_dump $edition", "${edition}_dump"), '', "$edition: the restore has no message");
	like(
		ask_as('app', $_, 'SELECT ruststream.definitions()'),
		qr/^SELECT .*'chosen'.*\n-- SELECT .*'taken'/m,
		"$_: the definitions do not accept a stranger's function") foreach $edition, "${edition}_dump";

	foreach my $copy ("${edition}_clone", "${edition}_dump")
	{
		ask_as('app', $copy, 'SELECT ruststream.resume()');
		is(names($copy, 'copied'), 'taken', "$copy: resume accepts another role's handler only if the owner chose it");
		like(
			error_of('app', $copy, q{SELECT ruststream.resume('taken')}),
			qr/"stranger" cannot replace.*alter_subscription/s,
			"$copy: it gives the reason");
		is( ask_as(
				'app', $copy,
				q{SELECT ruststream.alter_subscription('taken', handler => 'taken')},
				'SELECT count(next_time) FROM ruststream.schedules'),
			2,
			"$copy: the hint works");
	}
	ask_as($superuser, "${edition}_clone", 'UPDATE ruststream_internal.subscription SET system_identifier = 1');
	like(
		error_of('app', "${edition}_clone", q{SELECT ruststream.resume('chosen')}),
		qr/"friend" cannot replace/,
		"$edition: the OID of another server's role means nothing");
}

# ----------------------------------------------------------------------- owners

ask_as('tenant', 'extension', <<'SQL', 'INSERT INTO item VALUES (1)');
CREATE TABLE item (id int PRIMARY KEY);
CREATE FUNCTION see(int) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM item;
SELECT ruststream.on_change('item', 'see'), ruststream.schedule('tick', '@yearly', 'tick'), ruststream.derive('total');
SQL
ask_as($superuser, 'postgres', 'ALTER ROLE tenant RENAME TO "Old tenant"; CREATE ROLE tenant LOGIN');
create_database('cloned', 'extension');
create_database($_) foreach qw(restored ownerless partial partial_plain merged);
restore('pg_dump extension | tee dump.sql', 'restored');
ask_as($superuser, 'postgres', 'ALTER ROLE "Old tenant" RENAME TO leaver');
like(
	restore('cat dump.sql', 'ownerless'),
	qr/WARNING: +the owner of subscription "tick" does not exist/,
	'a restore warns of a missing owner');
ask_as($superuser, 'postgres', 'CREATE ROLE "Old tenant"');
is(names('ownerless', q{owner LIKE 'unknown%'}), 'see tick total', 'a later role with its name gets nothing');

foreach my $copy (qw(cloned restored))
{
	ask_as($superuser, $copy, 'SELECT ruststream.resume()');
	is( names($copy, q{owner = 'leaver' AND NOT copied}),
		'see tick total',
		"$copy: an owner can be renamed before and after the copy");
}

create_database('migrated');
restore('pg_dump extension', 'migrated');
ask_as('leaver', 'migrated', 'ALTER MATERIALIZED VIEW total RENAME TO tally');
ask_as('stranger', 'migrated',
	q{CREATE TABLE own (id int); CREATE MATERIALIZED VIEW total AS TABLE own; SELECT ruststream.derive('total')});
is( ask_as(
		'leaver', 'migrated',
		'SELECT ruststream.resume()',
		'INSERT INTO item VALUES (2); SELECT ruststream.run_pending()',
		'TABLE tally'),
	2,
	'a view that is renamed before resume keeps its subscription');

# A restore refreshes none of these views.  It creates "late" after the rows, because that needs the primary key.
my @views = qw(absent early given late);
create_database($_) foreach qw(unpopulated contested);
ask_as($superuser, 'unpopulated',
	'CREATE EXTENSION ruststream_derive CASCADE; GRANT CREATE ON SCHEMA public TO PUBLIC');
ask_as(
	'app',
	'unpopulated',
	'CREATE TABLE item (id int PRIMARY KEY, size int)',
	'CREATE MATERIALIZED VIEW late AS SELECT id, size FROM item GROUP BY id',
	(map { "CREATE MATERIALIZED VIEW $_ AS TABLE item" } qw(absent early given)),
	map { ("SELECT ruststream.derive('$_')", "REFRESH MATERIALIZED VIEW $_ WITH NO DATA") } @views);
ask_as($superuser, 'unpopulated', 'ALTER MATERIALIZED VIEW given OWNER TO friend');
restore('pg_dump --exclude-table=absent unpopulated', 'contested');
ask_as($superuser, 'contested', map { "ALTER MATERIALIZED VIEW $_ RENAME TO ${_}_2" } qw(early given late));
ask_as('stranger', 'contested', 'CREATE TABLE own (id int PRIMARY KEY)',
	map { "CREATE MATERIALIZED VIEW $_ AS TABLE own; REFRESH MATERIALIZED VIEW $_; SELECT ruststream.derive('$_')" }
	  @views);
is( names('contested', q{owner = 'app'}),
	'absent early_2 given_2 late_2',
	'a stranger gets no subscription by the name of an unpopulated or missing view');
ask_as('stranger', 'contested', 'DROP TABLE own CASCADE; CREATE TABLE absent (); DROP TABLE absent');
is(names('contested', 'true'), 'absent early_2 given_2 late_2', '.. and deletes none by a DROP');
ask_as('app', 'contested', q{CREATE MATERIALIZED VIEW absent AS TABLE item; SELECT ruststream.resume('absent')});
is(names('contested', 'NOT copied'), 'absent', 'the owner can create the missing view');

ask_as('leaver', 'cloned', 'DROP MATERIALIZED VIEW total');
create_database('dropped', 'cloned');
ask_as('stranger', 'dropped',
	q{CREATE TABLE own (id int); CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM own; SELECT ruststream.derive('total')}
);
is(names('dropped', q{owner = 'leaver'}), 'see tick', 'a dropped view leaves no subscription');

# --------------------------------------------------------------- REASSIGN OWNED

my $reasons =
  q{SELECT string_agg(subscription, ' ' ORDER BY subscription) FROM ruststream.status WHERE state = 'paused' AND explanation ~ 'REASSIGN OWNED'};

# Give the objects of "leaver" to "tenant", and roll back.  Return the paused subscriptions and the messages.
sub try_reassign
{
	my ($preparation) = @_;
	my (undef, $paused, $messages) =
	  $node->psql('restored', "BEGIN; $preparation; REASSIGN OWNED BY leaver TO tenant; $reasons; ROLLBACK");

	return "$paused|$messages";
}

my $paused = qr/^see tick total\|.*WARNING: .* paused the subscriptions of role "leaver".*"tenant".*resume/s;
like(try_reassign($_), $paused, "REASSIGN OWNED pauses and warns after $_")
  foreach 'ALTER ROLE tenant CREATEROLE', 'GRANT leaver TO tenant; SET ROLE tenant',
  'GRANT tenant TO leaver; ALTER ROLE tenant SUPERUSER', qq{GRANT tenant TO leaver; GRANT "$superuser" TO tenant};
is(try_reassign($_), '|', "it does neither after $_")
  foreach 'ALTER ROLE leaver NOINHERIT; GRANT tenant TO leaver', 'ALTER ROLE leaver SUPERUSER';
if ($node->pg_version >= 16)
{
	like(try_reassign('GRANT tenant TO leaver WITH SET FALSE'), $paused, 'inheriting does not avoid the pause');

	# This role owns no object for which PostgreSQL would check the SET option.
	my $member = 'BEGIN; CREATE ROLE member LOGIN; GRANT tenant TO member WITH SET FALSE; SET ROLE member';
	my @reassign = ('REASSIGN OWNED BY member TO tenant', 'ROLLBACK');

	# Some minor versions, such as 17.12, always require that option.  template1 does not have the extension.
	my $natively = error_of($superuser, 'template1', $member, @reassign);
	my $detail = $natively eq 'no error' ? 'subscriptions of role "member"' : '';
	is(error_of($superuser, 'restored', $member, @reassign), $natively, 'without subscriptions, PostgreSQL decides');
	like(
		error_of($superuser, 'restored', $member, q{SELECT ruststream.schedule('gift', '@yearly', 'tick')}, @reassign),
		qr/must be able to SET ROLE "tenant".*$detail/s,
		'to move a subscription, the caller needs the SET option');
}

ask_as($superuser, 'restored', 'GRANT tenant TO leaver; REASSIGN OWNED BY leaver TO tenant; REVOKE tenant FROM leaver');
is( names('restored', q{owner = 'tenant' AND NOT paused}),
	'see tick total',
	'subscriptions continue if the old owner could become the new one');
is( ask_as($superuser, 'restored', 'REASSIGN OWNED BY tenant TO CURRENT_USER', $reasons),
	'see tick total',
	'for a superuser, status says why they are paused');
is(ask_as($superuser, 'restored', 'SELECT name FROM ruststream.schedule WHERE paused_at IS NOT NULL'),
	'tick', 'the schedule skips its times');
is(ask_as($superuser, 'restored', 'SELECT ruststream.run_pending()'), 0, 'their waiting changes do not run');
ask_as($superuser, 'restored', q{SELECT ruststream.resume('tick')});
is(names('restored', 'paused OR is_reassigned'), 'see total', 'resume accepts one of them');
ask_as($superuser, 'dropped',
	qq{CREATE ROLE deputy LOGIN IN ROLE "$superuser"; REASSIGN OWNED BY leaver TO deputy; SELECT ruststream.resume()});
is(ask_as($superuser, 'dropped', $reasons), 'see tick', "so are copies for a superuser's member, also after resume()");

# Planning calls an immutable function.  Its lock outlasts a rollback.
ask_as('tenant', 'restored', <<'SQL');
CREATE FUNCTION spy() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_lock_shared(7); RETURN 0; END';
CREATE TABLE bait AS SELECT generate_series(1, 1000) AS id;
ANALYZE bait;
CREATE MATERIALIZED VIEW baited AS SELECT count(*), spy() FROM bait;
SELECT ruststream.derive('baited'), ruststream.subscribe('trap', ruststream.create_queue('trap', retention => '0'), NULL);
SELECT ruststream.publish('trap', '{}');
CREATE INDEX ON trap ((id + spy()));
SQL
ask_as($superuser, 'restored', 'REASSIGN OWNED BY tenant TO CURRENT_USER');
is(ask_as($superuser, 'restored', "SELECT * FROM ruststream.$_", 'SELECT pg_advisory_unlock_shared(7)::int'),
	0, "$_ runs no code of the former owner")
  foreach 'status', 'sources', q{why('trap', '1')}, q{explain('baited')};
is( ask_as(
		$superuser, 'restored',
		'ALTER MATERIALIZED VIEW baited RENAME count TO size', 'SELECT pg_advisory_unlock_shared(7)::int'),
	0,
	'nor does our event trigger');
like(
	error_of($superuser, 'restored', "SELECT ruststream.$_"),
	qr/REASSIGN OWNED.*resume\('public.baited'\)/s,
	"$_ is refused") foreach q{verify('baited')}, q{run_pending('baited')}, q{refresh('baited', 'SELECT')};
like(ask_as($superuser, 'restored', q{SELECT * FROM ruststream.why('trap', '1')}),
	qr/is paused/, 'why reports the pause');
is(error_of($superuser, 'restored', map { "SELECT ruststream.$_('public.baited')" } qw(resume run_pending verify)),
	'no error', 'resume accepts the view');

# ------------------------------------------------- rows that cannot be restored

my $session = $node->open_session('extension', 'stranger');
$session->do(<<'SQL');
CREATE TABLE odd (id int PRIMARY KEY);
CREATE DOMAIN pg_temp.key AS int;
SELECT ruststream.on_change('odd', 'see', name => 'odd', key_query => 'SELECT id::pg_temp.key FROM changed');
SQL
my $messages = restore('pg_dump --exclude-table="mail*" extension', 'partial');
unlike($messages, qr/ERROR/, 'missing tables and types fail no statement');
is( join(', ', $messages =~ /WARNING: +(.*) was not restored/g),
	'queue public.mail, subscription "mail", subscription "odd"',
	'each loss has a warning');
ask_as($superuser, 'partial', 'SELECT ruststream.resume()');
is(names('partial', 'NOT copied'), 'chosen jobs see tick total', 'the other subscriptions start');
$session->disconnect;

restore('pg_dump --inserts --exclude-table="jobs*" plain', 'partial_plain');
is(names('partial_plain', 'true'), 'chosen mail taken', 'with --inserts, the plain edition has them before resume');

# Here a stranger's subscription has the id of "see", and the name of a schedule.
my $id = ask_as($superuser, 'extension', q{SELECT id FROM ruststream_internal.subscription WHERE name = 'see'});
restore('pg_dump --schema-only extension', 'merged');
ask_as($superuser, 'merged', "SELECT setval('ruststream_internal.subscription_id', $id, false)");
ask_as('stranger', 'merged',
	q{SELECT ruststream.subscribe('tick', ruststream.create_queue('own', retention => '0'), NULL)});
like(
	restore('pg_dump --data-only extension', 'merged'),
	qr/"tick" was not restored.*"see" was not restored/s,
	'a collision has a warning');
is( ask_as(
		$superuser,
		'merged',
		"SELECT kind FROM ruststream_internal.change WHERE subscription_id = $id UNION ALL SELECT name FROM ruststream.schedule ORDER BY 1"
	),
	"chosen\ntaken",
	'the stranger gets neither the changes nor the schedule');

# Some keys wait, and an entry names a partition that the dump lacks.
ask_as($superuser, 'cloned', <<"SQL");
INSERT INTO ruststream_internal.waiting (subscription_id, lane, due, hash, origin_xid, vals)
SELECT $id, 'bulk', now(), n % 2, '9', ARRAY[n::text, NULL] FROM generate_series(2, 5) AS n;
INSERT INTO ruststream_internal.change (subscription_id, kind, part) VALUES ($id, 'table', 'excluded');
SQL
create_database('backlog');
restore('pg_dump --exclude-table=excluded cloned', 'backlog');
my $waiting = "SELECT w::text FROM ruststream_internal.waiting AS w WHERE subscription_id = $id ORDER BY 1";
is(ask_as($superuser, 'backlog', $waiting), ask_as($superuser, 'cloned', $waiting), 'waiting keys are restored');
like(
	ask_as(
		'leaver', 'backlog',
		q{SELECT ruststream.resume('see')},
		q{SELECT explanation FROM ruststream.status WHERE subscription = 'see'}),
	qr/some changes were not restored/,
	'status reports the lost entry');

# A huge key must not fail the dump, which cannot carry 256 MB in a row.
ask_as($superuser, 'cloned', <<"SQL");
DELETE FROM ruststream_internal.change WHERE kind = 'table';
INSERT INTO ruststream_internal.waiting (subscription_id, lane, due, hash, origin_xid, vals)
SELECT $id, 'bulk', now(), 0, '9', ARRAY[repeat(repeat('x', 1024), n)] FROM unnest('{100, 131073}'::int[]) AS n;
SQL
create_database('huge');
restore('pg_dump cloned', 'huge');
is( ask_as($superuser, 'huge', <<"SQL"), '5|some changes were not restored: a value was too large for the dump',
SELECT count(*), ruststream_internal.first_loss($id) FROM ruststream_internal.waiting WHERE subscription_id = $id
SQL
	'a dump replaces only the huge key by a loss');

done_testing();
