# The automatic choice of deltas: by the call, and later beside random writers.  Its hidden relations must disturb nothing.
#
# MODEL_SEED repeats the statements of an earlier run.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DeriveTest 'differences';
use List::Util qw(any);
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $seed = $ENV{MODEL_SEED} || 1 + int rand 1e9;
note "MODEL_SEED=$seed";

# At this cost per row, small tables are enough.
my $node = new_node('derive_choice', views => 1, conf => <<"CONF");
cpu_tuple_cost = 2
autovacuum = off
jit = off
wal_level = logical
max_wal_senders = 2
max_prepared_transactions = 1
client_min_messages = error
lock_timeout = '$PostgreSQL::Test::Utils::timeout_default s'
CONF
need_failpoints($node);
my $admin = $node->open_session('postgres');
$admin->do('CREATE ROLE app LOGIN; GRANT CREATE ON SCHEMA public TO app');
my ($app, @writers) = map { $node->open_session('postgres', 'app') } 0 .. 2;

ask_uses(\$app);

sub ask_admin { return RuststreamNode::rows_of($admin, @_); }
sub pick { return $_[ rand @_ ]; }
sub partials { return ask(q{SELECT count(*) FROM pg_matviews WHERE schemaname = 'ruststream_internal'}); }
sub version { return ask_admin('SELECT xmin, has_deltas FROM ruststream_internal.derived'); }

my $load = q{INSERT INTO sale SELECT i, i % 2, i % 5, 'cash' FROM generate_series(1, 1200) AS i};
my $write = q{INSERT INTO sale VALUES (0, 1, 1, 'cash')};
my $derive = q{SELECT ruststream.derive('total', workers => 0)};
my $drain = q{CALL ruststream.drain('total')};
my $differences = differences('total', 'wanted');

ask(q{CREATE FUNCTION slowly(bigint) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.001); RETURN 0; END'}
);

# Replace the tables by empty ones, and the view.  Only a run of at least a millisecond repeats the choice, so an index
# on the view's aggregate makes each of its writes that slow.
sub create
{
	my ($query) = @_;

	return ask('SELECT ruststream.unsubscribe(subscription) FROM ruststream.status', <<"SQL");
DROP TABLE IF EXISTS sale CASCADE;
CREATE TABLE sale (id int NOT NULL, shop int NOT NULL, amount int, kind kind NOT NULL);
CREATE INDEX ON sale (id);
CREATE VIEW wanted AS $query;
CREATE MATERIALIZED VIEW total AS $query;
CREATE INDEX ON total (slowly(sum));
SQL
}

# ---------------------------------------------------------------------- the choice

ask(q{CREATE TYPE kind AS ENUM ('cash')});
create('SELECT id, sum(amount) FROM sale GROUP BY 1');
ask($load, 'ANALYZE sale', $derive, $drain);
is(partials(), 0, 'small groups get no deltas');

create('SELECT shop, kind, sum(amount) FROM sale GROUP BY 1, 2');
ask($load, $derive, $drain);
is(partials(), 0, 'a table without statistics gets none');
my $version = version();
ask('ANALYZE sale', $derive);
is(version(), $version, 'a repeated call does not choose again');

$writers[0]->do($_) for 'BEGIN', $write, q{PREPARE TRANSACTION 'long'};
ask('UPDATE sale SET amount = amount + 1', $drain);
is(partials() . ask($differences), '0', 'runs continue without deltas beside a writer that may never end');

ask_admin('ALTER FUNCTION ruststream_internal.hidden_ddl RENAME TO no_ddl');
ask(q{COMMIT PREPARED 'long'}, ('UPDATE sale SET amount = amount + 1', $drain) x 3);
is(partials() . ask($differences), '0', 'runs also continue if the switch fails');
is(scalar(() = slurp_file($node->logfile) =~ /WARNING: .*to deltas: function .*hidden_ddl/g),
	1, 'they do not repeat it at once');
ask_admin('ALTER FUNCTION ruststream_internal.no_ddl RENAME TO hidden_ddl');
ask_admin('UPDATE ruststream_internal.progress SET fill_at = DEFAULT');

ask('UPDATE sale SET amount = amount + 1', $drain);
is(partials() . ask($differences), '1', 'afterwards, a slow run switches to deltas');
ok(ask_admin(q{SELECT count(*) FROM pg_stats WHERE tablename ~ '^partial_'}), 'the partial aggregate has statistics');

$version = version();
ask('DELETE FROM sale WHERE id > 0', 'VACUUM ANALYZE sale', $drain, $derive);
is(version(), $version, 'neither a run nor a repeated call switches back');
ask(q{SELECT ruststream.derive('total', consistent => true)});
is(partials(), 1, 'nor does a call with another option');

ask($load, 'ANALYZE sale', q{SELECT ruststream.derive('total', deltas => false)}, $drain);
is(partials(), 0, 'false forbids deltas');
ask($derive);
is(partials(), 1, 'the bare call chooses them for large groups');

# ------------------------------------------------------------ the hidden relations

ask('CREATE UNIQUE INDEX ON total (shop, kind)', $drain);
my $files = q{SELECT relfilenode FROM pg_class WHERE relkind = 'm' AND relname ~ '^partial_'};
my $file = ask($files);
for my $form ('%I.%I', 'CONCURRENTLY %I.%I', '%2$I')
{
	my $script = ask("SELECT format('REFRESH MATERIALIZED VIEW $form;', schemaname, matviewname) FROM pg_matviews");

	is(eval { $_->do($script) for $app, $admin; ask($files) } // $@,
		$file, "a script refreshes all of pg_matviews: $form");
}

ask(q{SELECT ruststream.derive('forced', 'wanted', deltas => true, workers => 0),
	ruststream.derive('forbidden', 'wanted', deltas => false, workers => 0)});
my $options = q{SELECT string_agg(o, ' ' ORDER BY o) FROM ruststream.definitions() AS d,
	concat(substring(d FROM 'total|forced|forbidden'), ':', substring(d FROM 'deltas => ''?(.)')) AS o WHERE d ~ 'derive'};
is(ask($options), 'forbidden:f forced:t total:', 'definitions() keeps NULL, true and false apart');

# Copy the database, and return a session in the copy.
sub copy_to
{
	my ($database, @options) = @_;
	my $dump = $node->basedir . '/dump';

	ask_admin("CREATE DATABASE $database TEMPLATE template0");
	system_or_bail('pg_dump', '-Fc', '--no-sync', '-f', $dump, @options, $node->connstr('postgres'));
	system_or_bail('pg_restore', '--exit-on-error', '-d', $node->connstr($database), $dump);
	return $node->open_session($database, 'app');
}

my $copy = copy_to('restored');
is(RuststreamNode::rows_of($copy, $options), 'forbidden:f forced:t total:', 'so does a dump');
$copy->do($_) for $derive, q{SELECT ruststream.resume('total')}, $drain, $write, $drain;
is(RuststreamNode::rows_of($copy, $differences), '', 'the restored view follows its table');

# The subscriber gets the definition before the switch, and the switch by replication.
create('SELECT shop, kind, sum(amount) FROM sale GROUP BY 1, 2');
ask('DROP TABLE forced, forbidden');
copy_to('subscriber', '--schema-only');
ask_admin($_)
  for 'CREATE PUBLICATION everything FOR ALL TABLES',
  q{SELECT pg_create_logical_replication_slot('everything', 'pgoutput')};
$node->safe_psql('subscriber',
		'CREATE SUBSCRIPTION everything CONNECTION $$'
	  . $node->connstr('postgres')
	  . '$$ PUBLICATION everything WITH (create_slot = false, copy_data = false)');
ask($derive, $load, 'ANALYZE sale', $drain, $write, $drain, $write);
is(partials(), 1, 'a database that publishes all tables switches to deltas');
$node->safe_psql('subscriber', 'ALTER SUBSCRIPTION everything REFRESH PUBLICATION');
ok($node->poll_query_until('subscriber', 'SELECT count(*) = 1202 FROM sale'), 'its subscriber continues');
$node->safe_psql('subscriber', 'DROP SUBSCRIPTION everything');
ask_admin('DROP PUBLICATION everything');

for my $ddl (
	'ALTER TABLE sale RENAME amount TO price; ALTER TABLE sale DROP id; ALTER MATERIALIZED VIEW total RENAME TO other',
	'DROP VIEW wanted; DROP MATERIALIZED VIEW total; ALTER TABLE sale ALTER amount TYPE bigint, DROP kind; DROP TYPE kind',
	'DROP TYPE kind CASCADE',
	'DROP SCHEMA public CASCADE',
	'DROP OWNED BY app',
	'REASSIGN OWNED BY app TO CURRENT_USER')
{
	ask_admin('BEGIN');
	is(eval { ask_admin("$ddl; SELECT count(*) FROM pg_extension WHERE extname = 'ruststream_derive'") } // $@, 1,
		$ddl);
	ask_admin('ROLLBACK');
}

# ---------------------------------------------------------------------- the switch

# Each writer has its own rows, so writers do not wait for each other.
sub write_as
{
	my ($number) = @_;
	my $id = $number + 2 * int rand 600;

	return $writers[$number]->do(
		pick(
			"DELETE FROM sale WHERE id = $id",
			"UPDATE sale SET shop = 1 - shop WHERE id = $id",
			"UPDATE sale SET amount = amount + 1 WHERE id = $id",
			"INSERT INTO sale SELECT $id, 1, 1, 'cash' FROM generate_series(1, 2)"));
}

# Let the table grow beside open writers, and return the rows that differ.  The switch must not wait for a writer, nor a
# writer for the switch, since this script runs both.
sub round
{
	my @open = @{ pick([0], [1], [ 0, 1 ]) };

	create(sprintf 'SELECT shop, %s FROM sale GROUP BY 1',
		pick('count(*) AS sum', 'sum(shop)', 'sum(amount), max(amount)'));
	# A maximum gets deltas only if an index finds its group.
	ask('CREATE INDEX ON sale (shop)', $derive, $drain, $load, 'ANALYZE sale');
	$writers[$_]->do(pick('BEGIN', 'BEGIN ISOLATION LEVEL REPEATABLE READ')), write_as($_) for @open;
	for my $ending (@open)
	{
		ask($drain);
		write_as(pick(0, 1)) for 0 .. rand 3;
		$writers[$ending]->do(pick('COMMIT', 'COMMIT', 'ROLLBACK'));
	}
	# A drain does not wait for a pending table on which the supervisor is working.
	wait_until($node, 'SELECT NOT EXISTS (TABLE ruststream_internal.pending)');
	ask($drain);
	write_as($_) for 0, 1;
	ask($drain);
	die 'the view has no deltas' if !partials();
	return ask($differences);
}

srand $seed;
is(join('', map { round() } 1 .. (long_run() ? 20 : 3)), '', 'targets are right after a switch beside open writers')
  or diag "MODEL_SEED=$seed";
ask('SET ruststream.defect = switch_beside_old_writers');
ok((any { round() } 1 .. 200), 'without the wait for those writers, a target differs');

done_testing();
