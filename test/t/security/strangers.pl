# A role without privileges cannot block another's derive, unsubscribe, DROP or wait_for.  A member of pg_read_all_data
# finds hidden values only where SECURITY.md says so.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'strangers',
	keep_sessions => 0,
	views => 1,
	conf => "autovacuum = off\nclient_min_messages = error\nruststream.workers = off\n"
	  . "lock_timeout = ${PostgreSQL::Test::Utils::timeout_default}s");
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE shop LOGIN;
CREATE ROLE guest LOGIN;
CREATE ROLE reader LOGIN IN ROLE pg_read_all_data;
CREATE SCHEMA AUTHORIZATION shop;
CREATE SCHEMA AUTHORIZATION guest;
SQL
my $root = $node->open_session('postgres');
my ($shop, $guest, $reader) = map { $node->open_session('postgres', $_) } qw(shop guest reader);

sub outcome
{
	return eval { ask(@_) } // $@;
}

my $derive = q{SELECT FROM ruststream.derive('totals', 'sums', deltas => true, workers => 0)};
my $drain = q{CALL ruststream.drain('totals')};
my $partials =
  q{SELECT oid::regclass FROM pg_class WHERE relkind = 'm' AND relnamespace = 'ruststream_internal'::regnamespace};

ask($shop, <<'SQL', $derive, $drain);
CREATE TABLE sale (store text, amount int);
ALTER TABLE sale ENABLE ROW LEVEL SECURITY;
INSERT INTO sale VALUES ('secret 1', 1), ('secret 2', 2);
CREATE VIEW sums AS SELECT store, count(*) FROM sale GROUP BY 1;
SQL
my $partial = ask($root, $partials);

# ----------------------------------------------------------- row-level security

ask($shop,
	'ALTER TABLE totals ADD CONSTRAINT single CHECK (count = 1)',
	'INSERT INTO sale TABLE sale',
	$drain, 'INSERT INTO sale TABLE sale');
my @relations = split /\n/, ask(
	$root, q{SELECT oid::regclass::text FROM pg_class
	WHERE relnamespace::regnamespace::text ~ '^ruststream' AND relkind IN ('r', 'm', 'v') ORDER BY 1});
ask($root, 'ANALYZE ' . join ', ', @relations);

is(ask($root, "SELECT EXISTS (SELECT FROM $_ AS r WHERE r::text ~ 'secret')::int"), '1', "$_ has a hidden value")
  for $partial, 'ruststream.failure';
is( join(' ', grep { outcome($reader, "SELECT r::text FROM $_ AS r") =~ /secret/ } @relations),
	'ruststream_internal.change ruststream_internal.waiting',
	'a reader finds hidden values only in tables that a dump needs');
is(ask($reader, q{SELECT tablename FROM pg_stats AS s WHERE schemaname ~ '^ruststream' AND s::text ~ 'secret'}),
	'', 'pg_stats has none');
like(
	outcome($reader, "EXPLAIN SELECT FROM $partial WHERE g1 = 'guess'"),
	qr/permission denied/,
	'the planner does not reveal them');
like(outcome($reader, "COPY $partial TO STDOUT"), qr/permission denied/, 'nor does COPY');
like(
	outcome($root, "PREPARE stored AS TABLE $partial", 'EXECUTE stored', 'SET LOCAL ROLE reader; EXECUTE stored'),
	qr/permission denied/,
	"nor does another role's plan");
ask($shop, 'ALTER TABLE totals DROP CONSTRAINT single', q{SELECT ruststream.resume('totals')}, $drain);

for ([ DISABLE => 1 ], [ ENABLE => 0 ])
{
	my ($action, $columns) = @$_;

	ask($shop, "ALTER TABLE sale $action ROW LEVEL SECURITY", $drain);
	ask($root, "ANALYZE $partial");
	is(ask($reader, q{SELECT count(*) FROM pg_stats AS s WHERE schemaname ~ '^ruststream' AND s::text ~ 'secret'}),
		$columns, "the statistics follow $action ROW LEVEL SECURITY");
}

# ------------------------------------------------------- calls and event triggers

# Return the shop's relations that the guest has locked, and our tables whose rows it has locked or changed.
sub held_after
{
	ask($guest, 'BEGIN', @_);
	my $held = ask(
		$root, "SELECT DISTINCT c.relname FROM pg_locks AS l JOIN pg_class AS c ON c.oid = l.relation
		WHERE l.pid = $guest->{pg_pid} AND c.relowner = 'shop'::regrole");

	$held .= " $_"
	  for grep { outcome($root, "SELECT FROM ruststream_internal.$_ FOR UPDATE NOWAIT") =~ /could not obtain/ }
	  qw(subscription source derived progress);
	ask($guest, 'ROLLBACK');
	return $held;
}

# Each function that the guest may call, with the shop's subscription and relations as its arguments.
my $calls = ask($root, <<'SQL');
SELECT DISTINCT format('BEGIN PERFORM %s.%I(%s); EXCEPTION WHEN OTHERS OR query_canceled THEN END;', p.pronamespace::regnamespace, p.proname, (
	SELECT string_agg(format('%L::%s', CASE
		WHEN a.type = 'int'::regtype THEN ruststream_internal.follower('totals')::text
		WHEN a.type = ANY ('{text, name}'::regtype[]) THEN 'totals'
		WHEN a.type = ANY ('{oid, regclass}'::regtype[]) THEN c.oid::text
		WHEN a.type = 'oid[]'::regtype THEN ARRAY[c.oid]::text
		WHEN a.type = 'bool'::regtype THEN 'true' END, a.type::regtype), ', ' ORDER BY a.n)
	FROM unnest(p.proargtypes) WITH ORDINALITY AS a (type, n) WHERE a.n <= greatest(p.pronargs - p.pronargdefaults, 1)))
FROM pg_proc AS p, pg_class AS c
WHERE p.pronamespace::regnamespace::text ~ '^ruststream' AND p.prokind = 'f' AND has_function_privilege('guest', p.oid, 'EXECUTE')
	AND c.relowner = 'shop'::regrole AND c.relkind IN ('r', 'v')
SQL
# begin_group sets a time limit, which continue_group enforces.
is(held_after("DO \$\$ BEGIN $calls RESET statement_timeout; END \$\$"),
	'', "no call keeps a lock on another role's objects");

ask($guest, q{CREATE TEMP TABLE own (id int); CREATE TYPE pg_temp.mood AS ENUM ('good')});
ask($shop, 'VACUUM FULL sale');
is(held_after($_), '', "nor does $_") for 'ALTER TABLE own ADD note text', q{ALTER TYPE mood ADD VALUE 'bad'};

ask($root, 'BEGIN', 'LOCK ruststream_internal.source');
my ($status, undef, $messages) =
  $node->psql('postgres', 'SET ROLE guest; SET client_min_messages = log; CREATE TEMP TABLE brief ()');
ask($root, 'ROLLBACK');
is($status, 0, "an error in our event trigger does not fail a guest's command");
like(
	slurp_file($node->logfile),
	qr/LOG: .*could not look for the sources that CREATE TABLE concerns: .*lock timeout/,
	'the log has the error');
unlike($messages, qr/lock timeout/, 'the guest does not see it');

# -------------------------------------------------------------- forged triggers

sub forge
{
	return
	  "CREATE TRIGGER $_[1] AFTER INSERT ON $_[0] FOR EACH ROW EXECUTE FUNCTION ruststream_internal.record_change('$_[1]')";
}

ask($guest,
	'CREATE TABLE lasting (id int)',
	forge('own', 'totals'),
	forge('own', 'unknown'),
	forge('lasting', 'totals'));
is(outcome($root, "CALL ruststream.wait_for($_)"), '', "forged triggers do not fail a superuser's wait_for($_)")
  for q{'shop.totals'}, '';

sub squat
{
	return "SELECT ruststream_internal.subscribe_to_changes('$_[0]', 'do_nothing', 0, NULL, NULL, NULL, NULL)";
}

ask($guest,
	q{CREATE FUNCTION do_nothing(int) RETURNS void LANGUAGE sql AS ''},
	map { squat($_) } qw(copy shop.copy 2_copy));
is(outcome($root, 'CALL ruststream.wait_for()'), '', 'nor do subscriptions without a table');
is( outcome(
		$shop,
		q{SELECT ruststream.derive('copy', 'sums', workers => 0)},
		q{SELECT label FROM ruststream_internal.visible_subscription WHERE target = 'copy'::regclass}),
	'3_copy',
	'derive finds a name that is not taken');
ask($shop, 'DROP TABLE IF EXISTS copy');

ask($shop,
	q{CREATE FUNCTION bill() RETURNS void LANGUAGE sql AS ''},
	q{SELECT ruststream.schedule('nightly', '0 3 * * *', 'bill')});
ask($guest,
	'CREATE TABLE item (id int PRIMARY KEY)',
	'CREATE MATERIALIZED VIEW nightly AS TABLE item',
	q{SELECT ruststream.derive('nightly', workers => 0)});
is(ask($guest, 'SELECT count(*) FROM ruststream.schedules'),
	0, "a target with the name of another role's schedule does not reveal it");
ask($guest, 'DROP TABLE item CASCADE');
ask($shop, q{SELECT ruststream.unschedule('nightly')});

# ------------------------------------------------------------ partial aggregates

sub pin
{
	my ($name, $relation) = @_;
	return "CREATE TEMP VIEW ${name}_view AS TABLE $relation; CREATE TEMP TABLE ${name}_table (r $relation);
		CREATE FUNCTION pg_temp.$name($relation) RETURNS regclass RETURN '$relation'::regclass";
}

sub totals_with
{
	return outcome(
		$shop, "CREATE OR REPLACE VIEW sums AS SELECT store, count(*), $_[0] FROM sale GROUP BY 1",
		$derive, $drain, q{INSERT INTO sale VALUES ('secret 1', 1)},
		$drain, q{SELECT * FROM totals WHERE store = 'secret 1'});
}

ask($guest, pin('first', $partial), <<"SQL");
CREATE TABLE pinned (id int PRIMARY KEY, r $partial);
CREATE MATERIALIZED VIEW pinned_view AS SELECT id, count(r) FROM pinned GROUP BY 1;
SELECT ruststream.derive('pinned_view', workers => 0);
SQL
is(totals_with('sum(amount)'),
	'secret 1|5|5', "a view can be replaced although a guest's objects depend on its partial aggregates");
is(ask($root, $partials), $partial, 'the old ones are gone');
is(ask($guest, q{SELECT count(*) FROM ruststream.subscriptions WHERE name = 'pinned_view' OR name ~ '^#'}),
	0, 'so is the subscription of a target that depended on them');

ask($guest, 'BEGIN', 'LOCK own, lasting', pin('second', $partial));
is(totals_with('sum(amount), max(amount)'), 'secret 1|6|6|1', 'it can be replaced while the guest keeps them locked');
is(outcome($root, "SELECT sum(c3) FROM ${partial}_v2"), '10', 'runs use the new ones');
ask($guest, "PREPARE pin AS TABLE ${partial}_v2");
is(outcome($_->[0], "BEGIN; $_->[1]") . ask($_->[0], 'ROLLBACK'),
	'', "the guest's locks and triggers do not stop $_->[1]")
  for [ $root, q{SELECT FROM ruststream.unsubscribe('shop.totals')} ], [ $shop, 'DROP TABLE totals' ];
ask($guest, 'COMMIT');
is(outcome($shop, q{SELECT ruststream.unsubscribe('totals')}, $partials),
	'', 'a later call drops those that were locked');

done_testing();
