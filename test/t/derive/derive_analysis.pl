# The analysis of a view is bounded, and advice is computed only for a query that reads it.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = RuststreamNode->new('derive_analysis');
$node->init;
$node->append_conf('postgresql.conf', "shared_preload_libraries = 'ruststream, ruststream_derive'");
$node->start;
need_failpoints($node);

sub answer { return $node->safe_psql('postgres', join ';', 'SET client_min_messages = error', @_); }

answer('CREATE EXTENSION ruststream_derive CASCADE');

# ------------------------------------------------------------------------ bounds

# Return the peak memory of a session that derives a materialized view and reads its advice, in MB.
sub peak_of
{
	my ($name, $query, $key) = @_;

	answer("CREATE MATERIALIZED VIEW $name AS $query");
	$node->close_sessions;    # An earlier peak would hide this one.
	my ($before, $after) = answer(
		"SELECT pg_read_file('/proc/self/status')",
		"SELECT ruststream.derive('$name', key => $key, workers => 0)",
		"SELECT note FROM ruststream.sources WHERE subscription = '$name'",
		"SELECT pg_read_file('/proc/self/status')") =~ /VmHWM:\s*(\d+) kB/g;
	return ($after - $before) / 1024;
}

answer(
	map {
		my $t = $_;
		"CREATE TABLE sheet$t (id int PRIMARY KEY, " . join(', ', map { "c${t}_$_ int" } 1 .. 25) . ')'
	} 1 .. 10);
my $sheets = join ' ', 'sheet1', map { "LEFT JOIN sheet$_ USING (id)" } 2 .. 10;
cmp_ok(peak_of('ranked', "SELECT *, rank() OVER (ORDER BY c1_1) FROM $sheets", 'NULL'),
	'<', 100, 'the hint for a wide view needs little memory');
cmp_ok(
	peak_of(
		'keyless', "SELECT * FROM $sheets, generate_series(1, c1_1) AS a, unnest('{1, 1}'::int[]) AS b LIMIT 5", 'NULL'
	),
	'<', 100,
	'and so does the search for a key that is not unique');

# No occurrence has too many alternatives, but all of one table together have.
my $union = join ' UNION ALL ', map { "SELECT c1_$_ AS card FROM sheet1" } 1 .. 4;
answer(
	"CREATE MATERIALIZED VIEW compared AS WITH u AS ($union) SELECT card FROM u "
	  . join(' ', map { "JOIN u AS u$_ USING (card)" } 1 .. 3),
	"SELECT ruststream.derive('compared', key => '{card}', workers => 0)");
like(
	answer("SELECT method, note FROM ruststream.sources WHERE subscription = 'compared'"),
	qr/^full\|.*too many combinations/,
	'tracing gives up on a source with too many alternatives');
answer(map { "SELECT ruststream.unsubscribe('$_')" } qw(ranked keyless compared));

# -------------------------------------------------------------- advice on demand

answer(<<'SQL');
CREATE ROLE shop LOGIN;
CREATE ROLE watcher IN ROLE pg_monitor;
GRANT CREATE ON SCHEMA public TO shop;
SET ROLE shop;
CREATE TABLE sale (id int PRIMARY KEY, item int NOT NULL);
CREATE TABLE item (item int PRIMARY KEY);
CREATE FUNCTION tell() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RAISE INFO 'planned by %', current_user; RETURN 1; END $$;
CREATE MATERIALIZED VIEW sold AS SELECT item, count(*), tell() FROM sale JOIN item USING (item) GROUP BY 1;
CREATE MATERIALIZED VIEW items AS TABLE item;
SELECT ruststream.derive('sold', workers => 0), ruststream.derive('items', workers => 0);
SELECT ruststream.run_pending();
SQL

# Return the role of each planning of "sold" by some statements.
sub planners
{
	my (undef, undef, $messages) = $node->psql('postgres', $_[0], on_error_die => 1);
	return join ',', $messages =~ /planned by (\w+)/g;
}

my $costs = "SELECT subscription, method, note FROM ruststream.sources WHERE source = 'item'::regclass ORDER BY 1";
my $one_analysis = planners("SELECT method FROM ruststream.sources WHERE source = 'sale'::regclass");
like($one_analysis, qr/^shop(,shop)*$/, 'the analysis runs as the owner');
is(planners('BEGIN READ ONLY; TABLE ruststream.sources'), $one_analysis, 'all rows and columns share one analysis');
is(planners('SELECT subscription, source, columns, key, target, key_columns FROM ruststream.sources'),
	'', 'other columns need none');
is(planners("SELECT * FROM ruststream.sources WHERE method <> 'keys' AND target = 'items'::regclass"),
	'', 'nor do other targets');
is(planners("SELECT ruststream.run_pending('sold')"), '', 'nor does compiling');
is( planners("BEGIN; SELECT ruststream.unsubscribe('sold'); SELECT ruststream.derive('sold', workers => 0); ROLLBACK"),
	'', 'nor does derive');
is(answer('SET ROLE watcher', $costs), "items||\nsold||", 'only members get advice');

my $locker = $node->background_psql('postgres');
$locker->query_safe('BEGIN; LOCK TABLE sale');
like(answer($costs), qr/^items\|keys\|\nsold\|\|.* is locked\.$/, 'a locked table does not block the query');
$locker->query_safe('COMMIT');
$locker->quit;
like(
	answer('BEGIN', 'ALTER TABLE sale OWNER TO watcher', $costs, 'ROLLBACK'),
	qr/^items\|keys\|\nsold\|\|The cost is unknown: /,
	'a broken view does not fail it');

# ------------------------------------------------------------------------ stamps

# Return the number of rows that remain after a condition on a stamp has become false.
sub outdated_rows
{
	my ($name, $defect) = @_;

	return answer(
		"SET ruststream.defect = '$defect'",
		"SET ruststream_derive.clock = '2030-01-01'",
		"CREATE MATERIALIZED VIEW $name AS SELECT * FROM (SELECT id, now() FROM sheet1) AS s WHERE now < '2030-01-02'",
		"SELECT FROM ruststream.derive('$name', workers => 0)",
		"SELECT FROM ruststream.run_pending('$name')",
		"SET ruststream_derive.clock = '2030-01-03'",
		"SELECT FROM ruststream.run_pending('$name')",
		"SELECT count(*) FROM $name");
}

answer('INSERT INTO sheet1 VALUES (1)');
is(outdated_rows('expiring', ''), 0, 'a timestamp that a condition reads follows the clock');
is(outdated_rows('defective', 'ignore_stamp_readers'), 1, 'that check finds a planted defect');

done_testing();
