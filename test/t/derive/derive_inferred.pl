# Compare the key and the methods that the bare call chooses for the views in test/derive with test/derive/inferred.txt.
# A bad choice still gives the right rows, so tests of the results cannot notice it.
#
# After a failure, check that no view in the diff has become more expensive, and then apply the diff to that file.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DeriveTest;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my $directory = source_dir() . '/test/derive';
my $node = start_server('derive_inferred');

# Create the empty materialized view "tried" from a view.  "unique" lists the columns of an index, if it needs one.
sub materialize
{
	my ($view, $unique) = @_;
	my ($query) = ask("SELECT rtrim(pg_get_viewdef('$view'), ';')");

	run("CREATE MATERIALIZED VIEW tried AS $query WITH NO DATA");
	run("CREATE UNIQUE INDEX ON tried ($unique)") if $unique;
	return;
}

# Return the key of "tried", and the method of each source.
sub choices
{
	return ask(<<'SQL');
SELECT coalesce(min(key_columns::text), '-') || ' '
	|| string_agg(coalesce(source::text, 'clock') || ' ' || method, ', ' ORDER BY source::text COLLATE "C")
FROM ruststream.explain('tried')
SQL
}

# Derive "tried" with these arguments, and return the number of rows that the run for a write reads from all tables.
sub rows_read
{
	my ($arguments, $write) = @_;
	my $counter =
	  q{SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class WHERE relnamespace = 'app'::regnamespace};

	run('SAVEPOINT underived',
		"SELECT ruststream.derive($arguments)",
		'SELECT ruststream.run_pending()',
		'ANALYZE tried', $write);
	my ($before) = ask($counter);
	run('SELECT ruststream.run_pending()');
	my ($after) = ask($counter);

	is_deeply([ ask(q{SELECT key FROM ruststream.verify('tried')}) ], [], "derive($arguments) gives the right rows");
	run('ROLLBACK TO underived');
	return $after - $before;
}

# Check that a write costs at most twice as much after the bare call as with the best key.
sub check_cost
{
	my ($view, $unique, $key, $write) = @_;

	materialize($view, $unique);
	cmp_ok(rows_read("'tried'", $write), '<=', 2 * rows_read("'tried', key => '$key'", $write), "$view is cheap");
	run('DROP MATERIALIZED VIEW tried');
	return;
}

my $actual = $node->basedir . '/inferred.txt';

# Each file has a transaction, which also hides its tables from autovacuum.
for my $file (qw(costs joins reports shapes views))
{
	run('BEGIN', slurp_file("$directory/$file.sql"));
	run('CALL load()', 'ANALYZE bike, ride, fee', ask(q{SELECT format('CREATE VIEW %I AS %s', name, query) FROM shape}))
	  if $file eq 'costs';
	for my $view (ask(q{SELECT viewname FROM pg_views WHERE schemaname = 'app' ORDER BY 1}))
	{
		materialize($view, $file eq 'reports' ? ask("SELECT coalesce(obj_description('$view'::regclass), '')") : ());
		append_to_file($actual, sprintf "%-8s %-24s %s\n", $file, $view, choices());
		run('DROP MATERIALIZED VIEW tried');
	}
	if ($file eq 'reports')
	{
		check_cost('report', $_, '{shop, day}', q{INSERT INTO visit VALUES (3, '2020-05-05', 1)})
		  for 'shop, day', 'slug, day', '';
		check_cost('standing', '', '{race}', 'INSERT INTO result VALUES (7, 3, 1000, 1500)');
	}
	run('ROLLBACK');
}
is(join('', run_command([ 'diff', '-u', "$directory/inferred.txt", $actual ])),
	'', 'each view has the expected key and methods');

done_testing();
