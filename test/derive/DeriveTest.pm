# A server for random tests of derived tables: a session of the role "app", a clock, and a comparison.
package DeriveTest;

use strict;
use warnings;

use Exporter 'import';
use RuststreamTest;

our @EXPORT = qw(start_server run ask clock_with_periodic_refresh clock_without_periodic_refresh differences);

my $app;
our $expects_division_by_zero;

# Start a server without workers, and return it.
sub start_server
{
	my $node = new_node(
		$_[0],
		views => 1,
		conf => "log_statement = none\njit = off\nautovacuum_naptime = 5s\nruststream.workers = off");

	$node->safe_psql('postgres', <<'SQL');
CREATE ROLE app LOGIN;
CREATE SCHEMA AUTHORIZATION app;
CREATE PROCEDURE public.pretend_last_periodic_refresh(at timestamptz) LANGUAGE sql SECURITY DEFINER
	AS 'UPDATE ruststream_internal.progress SET periodic_at = at';
SQL
	$app = $node->open_session('postgres', 'app');
	run('SET client_min_messages = warning');
	return $node;
}

# Execute statements, and die after a warning.  A run warns if it falls back to the whole view, which would hide an invalid query.
# Only the divisions by zero of RandomViews::guarded_expression are expected.
sub run
{
	my $warning;
	local $SIG{__WARN__} = sub { $warning //= $_[0] if !($expects_division_by_zero && $_[0] =~ /division by zero/) };

	$app->do($_) for @_;
	die $warning if $warning;
	return;
}

sub ask { return RuststreamNode::lines_of($app, @_); }

# Return statements that set the clock of the session to a literal, so that a periodic refresh is due, or none.  A real run can have
# an older clock than the last periodic refresh, because its transaction began before that periodic refresh.
sub clock_with_periodic_refresh
{
	return ("SET ruststream_derive.clock = $_[0]",
		"CALL pretend_last_periodic_refresh(timestamptz $_[0] - interval '1 year')");
}

sub clock_without_periodic_refresh
{
	return ("SET ruststream_derive.clock = $_[0]", "CALL pretend_last_periodic_refresh($_[0])");
}

# Return a query for the rows in which a target differs from its view.
sub differences
{
	my ($target, $view) = @_;

	return "(WITH v AS (SELECT ROW(v.*)::text FROM $view v), t AS (SELECT ROW(t.*)::text FROM $target t)
		SELECT '$target lacks ' || row FROM (TABLE v EXCEPT ALL TABLE t) r UNION ALL SELECT '$target has ' || row FROM (TABLE t EXCEPT ALL TABLE v) r)";
}

1;
