# After the bare call, one write makes a worker read only a bounded number of rows for each view of derive/costs.sql.
# That also holds after some writes if the view was derived on empty tables.  explain predicts which views are expensive.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../derive";
use DeriveTest 'differences';
use PostgreSQL::Test::Utils;
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('derive_costs', views => 1, conf => <<'CONF');
autovacuum = off
jit = off
max_parallel_workers_per_gather = 0
client_min_messages = warning
ruststream.crash_restart_delay = 0
shared_buffers = 64MB
CONF
my $session = $node->open_session('postgres');

ask_uses(\$session);

sub catch_up
{
	return ask("CALL ruststream.wait_for('$_[0]', timeout => '$PostgreSQL::Test::Utils::timeout_default s')");
}

# Return the rows read so far.  Only its exit makes a worker report its counts immediately.
sub rows_read
{
	wait_until(
		$node, q{SELECT NOT EXISTS (SELECT FROM pg_stat_activity
		WHERE backend_type = 'ruststream worker' AND wait_event_type IS DISTINCT FROM 'Extension')});
	my $pids = ask(
		q{SELECT coalesce(array_agg(pid) FILTER (WHERE pg_terminate_backend(pid)), '{}')::text
		FROM pg_stat_activity WHERE backend_type = 'ruststream worker'});

	wait_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = ANY ('$pids'))");
	return ask(
		'SELECT pg_stat_force_next_flush()', q{SELECT sum(pg_stat_get_tuples_returned(oid)) FROM pg_class
		WHERE relnamespace = 'public'::regnamespace OR relname ~ '^partial_'});
}

# Measure the only view that has runs, after a number of writes, and drop it.  Return the rows that it has read.
sub check
{
	my ($name, $bound, $writes, $when) = @_;

	catch_up($name);
	ask('CALL write()'), catch_up($name) for 1 .. $writes;
	my $before = rows_read();

	ask('CALL write()');
	catch_up($name);
	my $rows = rows_read() - $before;

	ok($rows > 0 && $rows <= $bound, "$name, derived $when the load, reads $rows rows of at most $bound")
	  if defined $bound;
	# The clock may have passed a row since the last run.
	is(ask(differences($name, "${name}_query")), '', 'and is right') if $name ne 'trailing_sum';
	ask("SELECT ruststream.unsubscribe('$name')");
	# If a worker was using the tables, the supervisor locks them later to drop the triggers.
	wait_until($node, 'SELECT NOT EXISTS (SELECT FROM ruststream_internal.pending)');
	return $rows;
}

# Explain a view, derive it, and compare the prediction with the definition and with the rows that a write reads.
sub check_estimate
{
	my ($name, $bound) = @_;
	my $advice =
	  q{SELECT string_agg((source, key_columns, method, missing_index, note)::text, ' ' ORDER BY source) FROM};
	my $predicted = ask("$advice ruststream.explain('$name')");
	my $estimate = ask("SELECT relative_cost FROM ruststream.explain('$name') WHERE source = 'ride'::regclass");

	ask("SELECT ruststream.derive('$name')");
	is( $predicted,
		ask("$advice ruststream.sources WHERE subscription = '$name'"),
		"explain says what derive does for $name");
	my $part = check($name, $bound, 0, 'after') / 100_000;

	cmp_ok($estimate, '>=', 0.01, "$name reads $part of the rides, and is not estimated to be cheap") if $part > 0.1;
	cmp_ok($estimate, '<', 0.1, "$name reads $part of the rides, and is not estimated to be expensive") if $part < 0.01;
	return;
}

ask(slurp_file(source_dir() . '/test/derive/costs.sql'));
my @shapes = @{ $session->selectall_arrayref('SELECT * FROM shape WHERE bound IS NOT NULL', { Slice => {} }) };

# The views share their tables, so all but the measured one are paused.
for (@shapes)
{
	ask("CREATE VIEW $_->{name}_query AS $_->{query}",
		"CREATE MATERIALIZED VIEW $_->{name} AS $_->{query}",
		"SELECT ruststream.derive('$_->{name}')");
	catch_up($_->{name});
	ask("SELECT ruststream.pause('$_->{name}')");
}
ask('CALL load()', 'ANALYZE bike, ride, fee');
for (@shapes)
{
	ask("SELECT ruststream.resume('$_->{name}')");
	check($_->{name}, $_->{bound}, 2, 'before');
	check_estimate($_->{name}, $_->{bound});
}
for (@{ $session->selectall_arrayref('SELECT * FROM shape WHERE bound IS NULL', { Slice => {} }) })
{
	ask("CREATE VIEW $_->{name}_query AS $_->{query}", "CREATE MATERIALIZED VIEW $_->{name} AS $_->{query}");
	check_estimate($_->{name}, undef);
}

done_testing();
