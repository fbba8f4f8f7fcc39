# A view's owner needs only SELECT and TRIGGER on its sources.  While it lacks them, writers record no value, and a refresh
# follows.  Members work for an owner without LOGIN.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('grants', keep_sessions => 0, views => 1, conf => "autovacuum = off\nclient_min_messages = error");
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE shop LOGIN;
CREATE ROLE readers;
CREATE ROLE analyst IN ROLE readers;
CREATE ROLE deploy LOGIN IN ROLE analyst;
GRANT CREATE ON SCHEMA public TO shop, analyst;
SQL
my $root = $node->open_session('postgres');
my ($shop, $deploy) = map { $node->open_session('postgres', $_) } qw(shop deploy);

sub outcome
{
	return eval { ask(@_) } // $@;
}

my $query = 'SELECT store, count(*) FROM sale GROUP BY 1';
my $derive = q{SELECT FROM ruststream.derive('totals', workers => 0)};
my $run = 'SELECT ruststream.run_pending()';
my $write = 'INSERT INTO sale VALUES (1), (2)';
my $status = q{SELECT state, explanation FROM ruststream.status WHERE subscription = 'totals'};
my $log = 'SELECT kind, vals FROM ruststream_internal.change ORDER BY 1, 2';
my $differences = "(TABLE totals EXCEPT $query) UNION ALL ($query EXCEPT TABLE totals)";
my $triggers = q{SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'ruststream_totals%'};
my ($grant, $revoke) = ('GRANT SELECT, TRIGGER ON sale TO readers', 'REVOKE ALL ON sale FROM readers');
my ($hide, $show) = map { "ALTER TABLE sale $_ ROW LEVEL SECURITY" } qw(ENABLE DISABLE);

# ------------------------------------------------------------------- defining

ask($shop, <<'SQL', $write);
CREATE TABLE sale (store int) PARTITION BY LIST (store);
CREATE TABLE sale_1 PARTITION OF sale FOR VALUES IN (1, 2);
GRANT SELECT ON sale TO readers;
SQL
ask($deploy, "SET ROLE analyst; CREATE MATERIALIZED VIEW totals AS $query; RESET ROLE");
like(outcome($deploy, $derive), qr/"analyst" lacks TRIGGER on table public.sale/, 'SELECT is not enough');
ask($shop, $grant, $hide, 'CREATE VIEW all_sales AS TABLE sale; GRANT SELECT ON all_sales TO analyst');
like(outcome($deploy, $derive), qr/row-level security hides/, 'row-level security is refused');
like(
	outcome($deploy, q{SELECT ruststream.derive('loot', 'all_sales', '{store}')}),
	qr/row-level security of table public.sale applies/,
	"also through a view of the table's owner");
ask($shop, $show);
is(outcome($deploy, $derive, $run, 'SELECT owner FROM ruststream.subscriptions'),
	'analyst', 'a member derives and runs for an owner without LOGIN');
like(outcome($deploy, q{SELECT ruststream.on_change('sale', 'f')}), qr/must be owner/, 'on_change needs the ownership');

ask($shop, 'GRANT SELECT ON sale TO pg_monitor', 'INSERT INTO sale VALUES (1)');
is(outcome($deploy, 'SET ROLE analyst', $run), 1, 'a GRANT to another role causes no refresh');
ask($shop, 'CREATE TABLE sale_3 AS SELECT 3 AS store', 'ALTER TABLE sale ATTACH PARTITION sale_3 FOR VALUES IN (3)');
is(outcome($deploy, $run), 1, 'nor does a new partition without grants');
ask($shop, 'TRUNCATE sale_3');
is(outcome($deploy, $run), 1, 'nor its TRUNCATE');
ask($shop, 'ALTER TABLE sale DISABLE TRIGGER USER', $write, 'ALTER TABLE sale ENABLE TRIGGER USER');
is(outcome($deploy, $run, $differences), '', 'triggers that were disabled for a while are restored');

# --------------------------------------------------------------------- lapses

# The commands that prepare a lapse, begin it, end it, and clean up.
for my $case (
	[ 'SELECT', 'REVOKE SELECT ON sale FROM readers', $grant, 'SELECT' ],
	[ 'SELECT', 'REVOKE TRIGGER ON sale FROM readers', $grant, 'SELECT' ],
	[ 'SELECT', 'REVOKE readers FROM analyst', 'GRANT readers TO analyst', 'SELECT' ],
	[ 'SELECT', "$revoke; GRANT SELECT (store), TRIGGER ON sale TO readers", $grant, 'SELECT' ],
	[ "$revoke; GRANT ALL ON sale TO PUBLIC", 'REVOKE ALL ON sale FROM PUBLIC', $grant, 'SELECT' ],
	[
		'ALTER TABLE sale OWNER TO readers; GRANT ALL ON sale TO shop',
		'REASSIGN OWNED BY readers TO shop',
		$grant, 'SELECT'
	],
	[ 'SELECT', $hide, $show, 'SELECT' ],
	[ "ALTER ROLE analyst BYPASSRLS; $hide", 'ALTER ROLE analyst NOBYPASSRLS', 'ALTER ROLE analyst BYPASSRLS', $show ])
{
	my ($prepare, $begin, $end, $clean_up) = @$case;

	# The first write lets the session cache its recorder.
	ask($root, $prepare, $run);
	ask($shop, $write);
	ask($root, $run, $begin);
	ask($shop, "$write; $write");
	is(ask($root, $log), 'refresh|', "$begin: a writer logs one entry, without values");
	like(ask($deploy, $status), qr/^broken\|.*(Run GRANT|row-level security)/, '.. the subscription is broken');
	ask($root, $end);
	is(outcome($deploy, $run, $differences), '', '.. and a refresh ends the lapse');
	ask($root, $clean_up);
}

ask($shop, "BEGIN; $revoke; SAVEPOINT s; $write; ROLLBACK TO s; $grant; COMMIT");
is(ask($root, $log), '', 'a lapse without a committed write needs no refresh');

ask($root, $revoke);
ask($shop, 'BEGIN', $write);
ask($root, $grant, $run);
ask($shop, 'COMMIT');
is(outcome($deploy, $run, $differences), '', 'a writer may outlast the lapse');

ask($deploy, q{SELECT ruststream.derive('totals', deltas => true)}, $run);
for my $change ('UPDATE sale SET store = 3 WHERE store = 2', 'DROP TABLE sale_3', 'TRUNCATE sale')
{
	ask($shop, "BEGIN; $write; $revoke; $change; $grant; $write; COMMIT");
	is(outcome($deploy, $run, $differences), '', "with deltas, a lapse inside a transaction: $change");
}

# ------------------------------------------------- the code of the table's owner

# Creating a trigger evaluates this partition key in the session of the view's owner.
ask($shop, <<'SQL');
CREATE FUNCTION zero() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
	RAISE LOG 'key as % with "%"', current_user, current_setting('app.choice', true);
	RETURN 0;
END $$;
CREATE TABLE stock (id int) PARTITION BY LIST ((id + zero()));
CREATE TABLE stock_1 PARTITION OF stock DEFAULT;
GRANT SELECT, TRIGGER ON stock TO analyst;
SQL
ask($deploy, 'CREATE MATERIALIZED VIEW stocks AS SELECT DISTINCT id FROM stock');
my $offset = -s $node->logfile;
ask($deploy, "SET app.choice = 'hostile'", 'BEGIN', q{SELECT ruststream.derive('stocks', workers => 0)});
ask($shop, 'GRANT SELECT ON stock TO readers');    # makes that session forget the key
ask($deploy, 'COMMIT', q{SELECT ruststream.unsubscribe('stocks')});
my $lines = slurp_file($node->logfile, $offset);
like($lines, qr/key as analyst with "hostile"/, "the partition key runs as the view's owner");
unlike($lines, qr/key as (?!analyst)\w+ with "hostile"/, '.. and as no other role in that session');

# -------------------------------------------------------------------- workers

ask($root, 'DROP ROLE deploy', 'ALTER ROLE analyst LOGIN', q{SELECT ruststream.derive('totals', workers => 1)});
ask($shop, $write);
is(outcome($root, 'CALL ruststream.wait_for()', $differences), '', 'the view outlives the login that has derived it');
ask($shop, $revoke, $write);
wait_until($node, 'SELECT bool_or(broken IS NOT NULL) FROM ruststream_internal.counters()');
ask($shop, $grant);
wait_for($node, "SELECT NOT EXISTS ($differences)", 'a worker ends a lapse');

# The runs of a materialized view record for its followers by the same rule.
my $analyst = $node->open_session('postgres', 'analyst');
my $wait = q{CALL ruststream.wait_for('totals')};
ask($analyst, 'GRANT SELECT, TRIGGER ON totals TO shop');
ask($shop,
	'CREATE MATERIALIZED VIEW copy AS TABLE totals',
	q{SELECT ruststream.derive('copy', key => '{store}', workers => 0)}, $run);
ask($analyst, 'REVOKE SELECT ON totals FROM shop');
ask($shop, $write);
is(ask($root, $wait, $log), 'refresh|', "a lapse on another role's materialized view");
ask($analyst, 'GRANT SELECT ON totals TO shop');
is(outcome($shop, $run, 'TABLE totals EXCEPT TABLE copy'), '', '.. ends with a refresh');

ask($shop, $revoke);
isnt(ask($root, $triggers), 0, 'a lapse leaves the triggers');
ask($analyst, q{SELECT ruststream.unsubscribe('totals')});
wait_for($node, "SELECT ($triggers) = 0", 'unsubscribe removes them without a privilege');

done_testing();
