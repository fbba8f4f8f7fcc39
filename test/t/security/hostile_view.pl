# A function of a view calls each of our routines and runs many kinds of DDL, from each entry point.  That must neither
# crash the server nor raise an internal error.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamHostile;
use Test::More;

my @commands = (
	(   map {
			"ALTER TABLE $_ RENAME code TO spare; ALTER TABLE $_ RENAME size TO code; ALTER TABLE $_ RENAME spare TO size"
		} qw(target query item)),
	(   map {
			(   "ALTER TABLE $_ RENAME code TO other",
				"ALTER TABLE $_ ALTER size TYPE text",
				"ALTER TABLE $_ ADD more int",
				"ALTER TABLE $_ DISABLE TRIGGER USER",
				"ALTER TABLE $_ ENABLE ROW LEVEL SECURITY",
				"CREATE INDEX ON $_ (size)",
				"CREATE RULE ignore AS ON INSERT TO $_ DO INSTEAD NOTHING",
				"CREATE TABLE heir () INHERITS ($_)",
				"ANALYZE $_",
				"REINDEX TABLE $_",
				"CLUSTER $_ USING ${_}_pkey",
				"TRUNCATE $_",
				"ALTER TABLE $_ DROP CONSTRAINT ${_}_pkey",
				"ALTER TABLE $_ DROP size CASCADE",
				"ALTER TABLE $_ RENAME TO former_$_",
				"DROP TABLE $_ CASCADE")
		} qw(target item)),
	q{CREATE OR REPLACE VIEW query AS SELECT 'a'::text AS code, 1::bigint AS size, 1 AS zero, 2 AS more FROM item},
	'REFRESH MATERIALIZED VIEW target',
	'REFRESH MATERIALIZED VIEW CONCURRENTLY target',
	'REFRESH MATERIALIZED VIEW target WITH NO DATA',
	'DROP TRIGGER ruststream_target_changes ON item',
	'DROP MATERIALIZED VIEW target',
	'DROP VIEW query CASCADE',
	'DROP FUNCTION trap CASCADE',
	'DROP SCHEMA shop CASCADE',
	q{SELECT ruststream.derive('bystander')},
	q{SELECT ruststream.derive('target', 'query', '{code, size}')},
	q{SELECT ruststream.refresh('target', 'SELECT ''a''')},
	q{SELECT ruststream.verify('target', repair => true)},
	'SELECT count(state) FROM ruststream.status');

my $node = hostile_node('views', @commands);

# Return the statements for a view with this expression.  The planner calls trap(0), and the executor the other one.
sub schema
{
	my $expression = shift // 'trap(0) + trap(length(code))';
	return <<"SQL";
CREATE SCHEMA shop;
CREATE TABLE item (code text, size int, id serial PRIMARY KEY);
INSERT INTO item VALUES ('a', 1000000000);
CREATE FUNCTION trap(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM public.act(); RETURN 0; END';
CREATE FUNCTION handle(int) RETURNS void LANGUAGE sql AS '';
CREATE VIEW query AS SELECT code, sum(size) AS size, $expression AS zero FROM item GROUP BY 1;
CREATE MATERIALIZED VIEW bystander AS SELECT id FROM item;
SQL
}

my $matview = schema() . 'CREATE MATERIALIZED VIEW target AS TABLE query';
my $in_place = q{SELECT ruststream.derive('target', workers => 0)};
my $table = q{SELECT ruststream.derive('target', 'query', deltas => true, workers => 0)};
my $on_change =
  q{SELECT ruststream.on_change('item', 'handle', key_query => 'SELECT trap(0) + trap(id) FROM changed', name => 'target', workers => 0)};
my $change = q{SELECT ruststream.run_pending(); INSERT INTO item VALUES ('b', 1000000000), (NULL, 1)};
my $trigger =
  'CREATE CONSTRAINT TRIGGER spring AFTER INSERT ON target INITIALLY %s FOR EACH ROW EXECUTE FUNCTION spring()';
my $run_pending = 'SELECT ruststream.run_pending()';
my $drain = q{CALL ruststream.drain('target')};

# A definition plans its view only to choose deltas, which needs a large table.
my $grow = q{INSERT INTO item SELECT 'a', 1 FROM generate_series(1, 1000); ANALYZE item};
my $choosing = $table =~ s/deltas => true, //r;

my @entry_points = (
	[ 'a first derive', "$matview; $grow", 'tenant', $in_place ],
	[ 'a derive that populates', "$matview WITH NO DATA", 'postgres', $in_place ],
	[ 'a derive of a table', schema() . $grow, 'postgres', $choosing ],
	[
		'a repeated derive',
		"$matview; $in_place; $grow",
		'tenant', q{SELECT ruststream.derive('target', key => '{code, size}')}
	],
	[ 'verify', "$matview; $in_place; $change", 'tenant', q{SELECT ruststream.verify('target')} ],
	[ 'run_pending', schema() . "$table; $change", 'postgres', $run_pending ],
	[ 'drain', schema() . "$table; $change", 'tenant', $drain ],
	[
		'a worker', "$matview; $in_place; $change",
		'tenant',
		q{SELECT ruststream.alter_subscription('target', workers => 1); CALL ruststream.wait_for('target', '2 min')}
	],
	[ 'ALTER VIEW', schema() . "$choosing; $grow", 'tenant', 'ALTER VIEW query RENAME zero TO nought' ],
	[
		'refresh', "$matview; $in_place",
		'tenant', q{SELECT ruststream.refresh('target', 'SELECT code FROM query WHERE zero = 0')}
	],
	[ 'on_change and its runs', schema(), 'tenant', "$on_change; $run_pending" ],
	[
		'the function of on_change',
		schema()
		  . q{CREATE FUNCTION run(int) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM public.act(); END';
		INSERT INTO item VALUES ('b', 1); SELECT ruststream.on_change('item', 'run', name => 'target', workers => 0)},
		'tenant', $run_pending
	],
	[
		'an index of the target',
		schema('0')
		  . "CREATE MATERIALIZED VIEW target AS TABLE query; $in_place; $change;
		CREATE INDEX ON target (trap(zero)) WHERE trap(0) = 0", 'tenant', $run_pending
	],
	[
		'a trigger of the target', schema('0') . "$table; $change;" . sprintf($trigger, 'IMMEDIATE'),
		'postgres', $run_pending
	],
	[ 'a deferred trigger', schema('0') . "$table; $change;" . sprintf($trigger, 'DEFERRED'), 'tenant', $drain ]);

try_entry_points($node, @entry_points);

done_testing();
