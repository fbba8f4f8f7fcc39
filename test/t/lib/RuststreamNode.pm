# A PostgreSQL::Test::Cluster that runs most scripts without starting psql, which would take
# most of a test's time.  As in the base class, each call has a session of its own, except for polls.
package RuststreamNode;

use strict;
use warnings;

use parent 'PostgreSQL::Test::Cluster';

use Carp qw(croak);
use DBI;
use File::Basename qw(dirname);
use PostgreSQL::Test::Utils ();
use Test::More ();
use Time::HiRes qw(time);

use lib dirname(__FILE__) . '/../../conformance';
use Poll;

# Return a new session of a role, by default the superuser.  Die if the connection fails.
sub open_session
{
	my ($self, $database, $role) = @_;

	return DBI->connect(
		'dbi:Pg:' . $self->connstr($database),
		$role, undef,
		{
			RaiseError => 1,
			PrintError => 0,
			ShowErrorStatement => 1,
			pg_bool_tf => 1,
			pg_expand_array => 0,
			pg_enable_utf8 => 0
		});
}

# Return the rows of the last statement, each as "psql -At" prints it.  Die if a statement fails.
sub lines_of
{
	my ($session, $sql) = @_;
	local $SIG{__WARN__} = sub { print @_ };    # Notices belong in the log.
	my $statement = $session->prepare($sql, { pg_direct => 1, pg_server_prepare => 0 });

	$statement->execute;
	return unless $statement->{NUM_OF_FIELDS};
	return map {
		join '|',
		  map { $_ // '' }
		  @$_
	} @{ $statement->fetchall_arrayref };
}

# The same, as one text.
sub rows_of { return join "\n", lines_of(@_); }

# Split a script as psql does.  Return nothing if the script may need psql itself.
sub statements_of
{
	my ($sql) = @_;
	my ($depth, @statements) = (0, '');

	return if $sql =~ /^\s*COPY\b|;\s*COPY\b|BEGIN\s+ATOMIC|standard_conforming_strings/i;
	while ($sql =~
		m{\G( [Ee]'(?:[^'\\]++|\\.|'')*+' | '[^']*' | "[^"]*" | (\$\w*\$).*?\2 | --[^\n]* | /\*.*?\*/ | \w[\w\$]* | \s+ | . )}gsx
	  )
	{
		return if $1 eq '\\';
		$depth += ($1 eq '(') - ($1 eq ')');
		$1 eq ';' && $depth == 0 ? push @statements, '' : ($statements[-1] .= $1);
	}
	return grep { /^\s*+(?!--)\S/m } @statements;
}

sub safe_psql
{
	my ($self, $database, $sql, %option) = @_;
	my ($flag, $role, @more) = @{ $option{extra_params} // [] };
	my @statements = statements_of($sql);

	undef $self->{poller} if $sql =~ /\bTEMPLATE postgres\b/;
	return $self->SUPER::safe_psql($database, $sql, %option)
	  if !@statements || @more || ($flag // '-U') ne '-U' || grep { $_ ne 'extra_params' } keys %option;
	return eval {
		my $session = $self->open_session($database, $role);
		join "\n", map { lines_of($session, $_) } @statements;
	} // croak $@;
}

# Apply the timeout to each query, not to the whole life of the session.
sub background_psql
{
	my ($self, @arguments) = @_;
	my $session = $self->SUPER::background_psql(@arguments);

	$session->set_query_timer_restart;
	return $session;
}

# Repeat a query until it returns the expected text, by default 't'.  The server may be down
# meanwhile.  After the default timeout, show the last result and return false.
#
# Polls of the database postgres share a session, because a new one costs more than most polls.  A session in another
# database would keep a test from dropping or copying it.
sub poll_query_until
{
	my ($self, $database, $query, $expected) = @_;
	my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;
	my $session = $database eq 'postgres' ? \$self->{poller} : \my $own;
	my $result;

	$expected //= 't';
	my $has_come = sub {
		$result = eval { rows_of($$session //= $self->open_session($database), $query) } // do { undef $$session; $@ };
		return $result eq $expected;
	};

	return 1 if poll($has_come, $deadline);
	Test::More::diag("timed out waiting for \"$expected\" from:\n$query\nThe last result was:\n$result");
	return 0;
}

1;
