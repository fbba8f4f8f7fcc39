# ruststream.explain says what derive would do, and changes nothing.  derive_costs.pl compares it with measured runs.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = RuststreamNode->new('derive_explain');
$node->init(allows_streaming => 1);
# At this cost per row, small tables get deltas.
$node->append_conf('postgresql.conf',
	"shared_preload_libraries = 'ruststream, ruststream_derive'\nautovacuum = off\ncpu_tuple_cost = 1");
$node->start;

sub admin { return $node->safe_psql('postgres', join ';', 'SET client_min_messages = error', @_); }
sub answer { return admin('SET ROLE shop', @_); }

admin(
	'CREATE EXTENSION ruststream_derive CASCADE',
	'CREATE ROLE shop LOGIN',
	'CREATE ROLE stranger',
	'GRANT CREATE ON SCHEMA public TO shop');
answer(<<'SQL');
CREATE DOMAIN tag AS varchar(9) COLLATE "C";
CREATE TABLE store (store int PRIMARY KEY, name text, code varchar(9), tag tag);
CREATE TABLE sale (id int PRIMARY KEY, store int NOT NULL, item int NOT NULL, at timestamptz, label text, code varchar(9));
INSERT INTO store SELECT generate_series(0, 2);
INSERT INTO sale SELECT i, i % 3, i % 1000, now() FROM generate_series(1, 3000) AS i;
CREATE INDEX ON sale (store);
ANALYZE store, sale;
CREATE FUNCTION tell(text) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RAISE INFO '% by %', $1, current_user; RETURN 1; END $$;
CREATE VIEW joined AS SELECT id, name FROM sale JOIN store USING (store);
CREATE VIEW paired AS SELECT id, s.store FROM sale, store AS s;
CREATE VIEW keyless AS SELECT store FROM sale;
CREATE MATERIALIZED VIEW summed AS SELECT store, name, sum(item) FROM store JOIN sale USING (store) GROUP BY store.store WITH NO DATA;
CREATE MATERIALIZED VIEW unindexed AS SELECT DISTINCT ON (item) item, id FROM sale ORDER BY item, id;
CREATE MATERIALIZED VIEW ranked AS SELECT id, rank() OVER (ORDER BY item) FROM sale WITH NO DATA;
CREATE MATERIALIZED VIEW recent AS SELECT id FROM sale WHERE at > now() - interval '1 day';
CREATE MATERIALIZED VIEW telling AS SELECT store, tell('planned') AS p, tell('executed' || store) FROM store WITH NO DATA;
CREATE MATERIALIZED VIEW volatile AS SELECT store, random() FROM store;
CREATE MATERIALIZED VIEW failing AS SELECT store, 1 / 0 FROM store WITH NO DATA;
SQL

# ------------------------------------------------------------------------ a survey

my $survey = <<'SQL';
SELECT relname, source, key_columns, method, missing_index,
	CASE WHEN relative_cost < 0.01 THEN 'low' WHEN relative_cost = 1 THEN 'all' WHEN relative_cost > 0.1 THEN 'high' END
FROM pg_class AS c, ruststream.explain(c.oid) WHERE relkind IN ('m', 'v') AND relnamespace = 'public'::regnamespace ORDER BY 1, 2
SQL
chomp(my $expected = <<'ROWS');
failing|||refused||
joined|store|{id}|keys||all
joined|sale|{id}|keys||low
keyless|||refused||
paired|store|{id,store}|scan||all
paired|sale|{id,store}|keys||low
ranked|sale|{id}|full||all
recent|sale|{id}|keys||low
recent||{id}|scan|CREATE INDEX CONCURRENTLY ON public.sale (at)|high
summed|store|{store}|keys||low
summed|sale|{store}|deltas||low
telling|store|{store}|keys||all
unindexed|sale|{item}|scan|CREATE INDEX CONCURRENTLY ON public.sale (item)|high
volatile|||refused||
ROWS

is(answer('BEGIN READ ONLY', $survey), $expected, 'a survey works in a read-only transaction, despite bad views');
is( answer(
		'BEGIN',
		$survey,
		q{SELECT pg_current_xact_id_if_assigned(), count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND relation >= 16384}
	),
	"$expected\n|0",
	'it writes nothing, and keeps no lock');

my (undef, undef, $messages) = $node->psql('postgres', $survey, on_error_die => 1);
like(
	$messages,
	qr/\A(.*INFO:  planned by shop\n?)+\z/,
	'it plans a view as its owner, does not execute it, and prints nothing');

$node->backup('backup');
my $standby = RuststreamNode->new('derive_explain_standby');
$standby->init_from_backup($node, 'backup', has_streaming => 1);
$standby->start;
is($standby->safe_psql('postgres', "\\set VERBOSITY terse\n$survey"), $expected, 'it works on a standby');
$standby->stop;

# ------------------------------------------------------------- locks and refusals

sub refusal { return "SELECT note FROM ruststream.explain($_[0]) WHERE method = 'refused'"; }

# EXCLUSIVE conflicts with each mode above ACCESS SHARE.  Only a concurrent REFRESH takes it for a materialized view.
answer('CREATE UNIQUE INDEX ON recent (id)');
my $locker = $node->background_psql('postgres');
$locker->query_safe('BEGIN; LOCK sale, store, joined IN EXCLUSIVE MODE; REFRESH MATERIALIZED VIEW CONCURRENTLY recent');
is(answer($survey), $expected, 'it takes no lock above ACCESS SHARE');
$locker->query_safe('LOCK sale');
like(answer(refusal(q{'joined'})), qr/is locked\.$/, 'a locked table does not block it');

my $asker = $node->open_session('postgres');
$asker->do("SET deadlock_timeout = '1 h'");
$asker->do(refusal(q{'joined'}), { pg_async => DBD::Pg::PG_ASYNC() });
wait_until($node, "SELECT EXISTS (SELECT FROM pg_locks WHERE waitstart < now() - interval '20 ms')");
$locker->query_safe('ROLLBACK');
cmp_ok($asker->pg_result, '==', 0, 'a short lock is no reason to refuse a view');
$asker->disconnect;
$locker->quit;

like(
	answer(refusal(q{'volatile'})),
	qr/^View public.volatile can change .* Pass refresh_interval/,
	'a refusal has its reason and hint');
like(answer(refusal(q{'sale'})), qr/is not a view/, 'a table is refused');
like(answer(refusal('1')), qr/is not a view/, 'so is a missing relation');
like(answer(refusal(q{'joined', '{wrong}'})), qr/"wrong"/, 'and a wrong key');
like(admin('SET ROLE stranger', refusal(q{'joined'})), qr/^Permission denied .* owner shop\.$/, 'and another role');
like(admin('BEGIN', 'REVOKE CONNECT ON DATABASE postgres FROM PUBLIC', refusal(q{'joined'})),
	qr/CONNECT/, 'and an owner that can have no workers');
like(
	admin('BEGIN', 'ALTER ROLE shop NOLOGIN', refusal(q{'joined'})),
	$node->pg_version < 17 ? qr/LOGIN/ : qr/\A\z/,
	'an owner needs LOGIN only before PostgreSQL 17');
like(
	answer(
		'BEGIN',
		'CREATE SEQUENCE calls',
		q{CREATE FUNCTION bump() RETURNS int IMMUTABLE LANGUAGE sql AS $$ SELECT nextval('calls') $$},
		'CREATE VIEW writing AS SELECT id, bump() FROM sale',
		refusal(q{'writing'})),
	qr/read-only transaction/,
	'a function that the planner calls cannot write');
is(answer('SELECT count(*) FROM ruststream.explain(NULL)'), 0, 'NULL has no rows');
is(answer(q{SELECT key_columns, method FROM ruststream.explain('unindexed', '{id}')}),
	'{id}|full', 'a given key is used');

my @of_superuser = ('BEGIN', 'CREATE MATERIALIZED VIEW pasted AS SELECT store FROM store');
like(
	admin(@of_superuser, refusal(q{'pasted'})),
	qr/Let shop own the view/,
	"a superuser's view on an ordinary role's table is refused");
is(admin(@of_superuser, 'ALTER TABLE pasted OWNER TO shop', refusal(q{'pasted'})), '', 'and the hint helps');

(undef, undef, $messages) = $node->psql('postgres', <<'SQL', on_error_die => 1);
BEGIN;
CREATE VIEW lent AS SELECT store FROM store;
GRANT SELECT ON lent TO shop;
SET ROLE shop;
SELECT ruststream.derive('borrowed', 'lent');
SQL
like(
	$messages,
	qr/HINT:  Run SELECT \* FROM ruststream\.sources/,
	"derive does not point to explain for another role's view");

my ($documented) = slurp_file(source_dir() . '/docs/views/reference.md') =~ /surveys\sa\sdatabase:\s`(.*?)`/;
is( admin(
		'BEGIN',
		'CREATE SCHEMA closed',
		'CREATE MATERIALIZED VIEW closed.other AS SELECT 1',
		'SET ROLE shop',
		q{SELECT FROM ruststream.derive('summed', deltas => true)},
		"SELECT view::text FROM ($documented) AS s WHERE method = 'refused' ORDER BY 1"),
	"closed.other\nfailing\nvolatile",
	'the documented survey needs no USAGE on schemas, and omits partial aggregates');

# -------------------------------------------------------------- the same as derive

my $advice = 'SELECT source, key_columns, method, relative_cost > 0, missing_index, note FROM';

for my $view (qw(joined summed unindexed recent))
{
	my $explain = "$advice ruststream.explain('$view') ORDER BY 1";
	my $predicted = answer($explain);
	my $arguments = $view eq 'joined' ? "'copy', '$view'" : "'$view'";

	is( answer('BEGIN', "SELECT FROM ruststream.derive($arguments)", "$advice ruststream.sources ORDER BY 1", $explain),
		"$predicted\n$predicted",
		"after derive, sources and explain say the same for $view");
}

# ---------------------------------------------------------------------- collations

for my $join (
	's.name = a.label COLLATE "POSIX"',
	's.code COLLATE "POSIX" = a.code',
	's.name COLLATE "POSIX" = a.code COLLATE "POSIX"',
	'lower(s.name COLLATE "POSIX") = lower(a.code COLLATE "POSIX")',
	'lower(s.name) COLLATE "POSIX" = lower(a.label)',
	's.tag = a.code COLLATE "POSIX"',
	'lower(s.tag COLLATE "POSIX") = a.label')
{
	is( answer(
			'BEGIN',
			'TRUNCATE store',    # a small table would get no advice
			"CREATE VIEW collated AS SELECT s.store, array_agg(a.id) FROM store AS s JOIN sale AS a ON $join GROUP BY 1",
			<<'SQL'),
SELECT DISTINCT replace(string_to_table(missing_index, '; '), 'CONCURRENTLY', '') FROM ruststream.explain('collated') \gexec
SELECT DISTINCT method, missing_index FROM ruststream.explain('collated')
SQL
		'keys|',
		"the advised indexes serve $join");
}

# ------------------------------------------------------------------------ a restore

admin('CREATE DATABASE original', 'CREATE DATABASE restored');
my $deploy = "SET client_min_messages = error; SELECT ruststream.derive('twice', workers => 0)";
$node->safe_psql('original', <<"SQL");
SET client_min_messages = error;
CREATE EXTENSION ruststream_derive CASCADE;
CREATE TABLE item (id int PRIMARY KEY, name text);
CREATE MATERIALIZED VIEW twice AS TABLE item UNION ALL TABLE item;
$deploy;
CREATE UNIQUE INDEX ON twice (id, name);
SQL
my ($dump) = PostgreSQL::Test::Utils::run_command([ 'pg_dump', $node->connstr('original') ]);
$node->safe_psql('restored', $dump);
$node->safe_psql('restored', $deploy);
is($node->safe_psql('restored', "SELECT key_columns FROM ruststream.explain('twice')"),
	'{id}', 'a deployment after a restore keeps the key, although a new view would get that of its index');

# --------------------------------------------------------------- the plain edition

my $script = plain_script();
admin('CREATE DATABASE plain');
$node->safe_psql('plain', slurp_file($script));
(undef, undef, $messages) = $node->psql('plain', "\\set VERBOSITY sqlstate\nSELECT ruststream.explain('pg_roles')");
like($messages, qr/ERROR:  0A000/, 'the plain edition refuses');

done_testing();
