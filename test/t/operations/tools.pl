# pg_stat_statements, pg_stat_activity and auto_explain name the target and the step of a run.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('tools', views => 1, conf => <<'CONF');
shared_preload_libraries = 'ruststream, ruststream_derive, pg_stat_statements, auto_explain'
pg_stat_statements.track = all
client_min_messages = error
deadlock_timeout = '1 h'
CONF
my $session = $node->open_session('postgres');
my $labeled = q{pg_stat_statements WHERE starts_with(query, '/* ruststream ')};

ask_uses(\$session);

sub change { ask($_) for "INSERT INTO click VALUES ($_[0], 1)", 'CALL ruststream.wait_for()'; return; }

sub has_steps
{
	my ($target, @steps) = @_;

	is(ask("SELECT sum(calls) > 0 FROM $labeled AND starts_with(query, '/* ruststream $target: $_ */ ')"),
		't', "$target: $_")
	  for @steps;
	return;
}

# ---------------------------------------------------------------------- pg_stat_statements

ask(<<'SQL');
CREATE EXTENSION pg_stat_statements;
CREATE TABLE site (id int PRIMARY KEY, town int);
CREATE TABLE click (site int, visitor int);
CREATE INDEX ON site (town);
CREATE INDEX ON click (site);
INSERT INTO site SELECT n, nullif(n, 3) FROM generate_series(1, 500) AS n;
INSERT INTO click SELECT id, 0 FROM site;
CREATE VIEW by_town AS SELECT town, count(*) FROM click JOIN site ON id = click.site GROUP BY 1;
CREATE MATERIALIZED VIEW reach AS TABLE by_town;
CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM click;
CREATE FUNCTION see(int) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT ruststream.derive('reach'), ruststream.derive('total', deltas => true), ruststream.derive('copied', 'by_town');
SELECT ruststream.on_change('click', 'see', key_query => 'SELECT site FROM changed', backfill => false);
SQL
ask('CALL ruststream.wait_for()');
change(1);
has_steps($_, 'map changes to keys', 'look up keys in the view', 'look up keys in the target', 'write the target')
  for 'public.reach', 'public.copied';
has_steps('public.total', 'fill a partial aggregate', 'compute deltas', 'compute the whole view');
has_steps('see', 'map changes to keys');
is(ask("SELECT wal_records > 0 FROM $labeled AND query ~ 'reach: write'"),
	't', 'the writes of a materialized view are measured');

my $entries =
  "SELECT queryid, query FROM $labeled AND query ~ '(reach|copied): (map|look|write.* (SELECT\$|MERGE))' ORDER BY 1";
my $before = ask($entries);

# The other order of the libraries is also the other order of their hooks.
$node->append_conf('postgresql.conf', <<'CONF');
shared_preload_libraries = 'auto_explain, pg_stat_statements, ruststream_derive, ruststream'
auto_explain.log_min_duration = 0
CONF
$node->restart;
$session = $node->open_session('postgres');
ask('SELECT pg_stat_statements_reset()');
change($_) for 2, 3, 'generate_series(1, 5)';
is(ask($entries), $before, 'a restart, a NULL in the key and more keys lead to the same ids and texts');
ok( slurp_file($node->logfile) =~
	  m{Query Text: /\* ruststream public.reach: look up keys in the view \*/ SELECT\n(\t.*\n)*\t.* on click},
	'auto_explain has the label and the plan');

ask('ALTER MATERIALIZED VIEW reach RENAME TO "*/*/; /*"');
change(1);
has_steps('public."* / * /; / *"', 'look up keys in the view');

# ---------------------------------------------------------------------- pg_stat_activity

ask(<<'SQL');
CREATE FUNCTION halt() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NULL; END';
CREATE TRIGGER halt BEFORE UPDATE ON copied EXECUTE FUNCTION halt();
SELECT pg_advisory_lock(1);
INSERT INTO click VALUES (1, 1);
SQL
wait_for(
	$node, q{SELECT EXISTS (SELECT FROM pg_stat_activity AS a JOIN pg_stat_statements AS s ON s.queryid = a.query_id
		WHERE starts_with(a.query, '/* ruststream public.copied: write the target */ MERGE') AND s.query ~ 'copied: write')},
	'a worker shows its step, with the query id');
ask('SELECT pg_advisory_unlock(1)');

ask(q{SELECT ruststream.derive('manual', 'by_town', workers => 0)});
my $pid = ask('SELECT pg_backend_pid()');
for my $call (
	q{SELECT ruststream.run_pending('manual')},
	q{CALL ruststream.drain('manual')},
	q{CALL ruststream.work('1 ms', 'manual')})
{
	ask($_) for 'INSERT INTO click VALUES (1, 1)', $call;
	is($node->safe_psql('postgres', "SELECT query FROM pg_stat_activity WHERE pid = $pid"),
		$call, "$call keeps its text");
}
has_steps('public.manual', 'write the target');

done_testing();
