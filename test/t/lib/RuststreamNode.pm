# A PostgreSQL::Test::Cluster that runs most scripts without starting psql, which would take most of a test's time.
#
# Unlike the base class, it keeps a session for the next call of the same role, because a new session compiles our
# PL/pgSQL again.  That call finds no transaction, setting, lock, cursor or temporary table of an earlier one.  But it
# finds the compiled functions, their plans, and whatever the libraries keep in memory, and the server lists the idle
# session.  It can also miss a reload that a signal or another session has just asked for.  A test to which that matters
# must say so:
#
#     $node->safe_psql($database, $sql, new_session => 1);    # this call has a session of its own
#     $node->close_sessions;                                  # no earlier session remains
#     new_node('main', keep_sessions => 0);                   # each call has a session of its own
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
			AutoInactiveDestroy => 1,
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

# What a session gets only when it connects.  If this changes, a kept session no longer equals a new one.  A test may
# have put traps into the search_path.
my $LOGIN = <<'SQL';
SELECT r, d.datname, d.datdba, d.datallowconn, d.datconnlimit, pg_catalog.has_database_privilege(d.oid, 'CONNECT'),
	ARRAY(SELECT s FROM pg_catalog.pg_db_role_setting AS s)
FROM pg_catalog.pg_roles AS r, pg_catalog.pg_database AS d
WHERE r.rolname OPERATOR(pg_catalog.=) session_user AND d.datname OPERATOR(pg_catalog.=) pg_catalog.current_database()
SQL

# DISCARD ALL without DISCARD PLANS.  It also reports the statistics, as an exit would.  The result is false if the
# script has left a transaction open.
my $RESET = <<'SQL';
CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ALL; DEALLOCATE ALL; UNLISTEN *; DISCARD TEMP; DISCARD SEQUENCES;
SELECT pg_catalog.pg_advisory_unlock_all(), pg_catalog.pg_stat_force_next_flush();
SELECT pg_catalog.now() OPERATOR(pg_catalog.=) pg_catalog.statement_timestamp()
SQL

# Some servers of the tests allow few connections.
my $MOST_KEPT = 8;

# Call a function with a session, and return its result.  Keep the session, unless the function dies.
sub with_kept_session
{
	my ($self, $database, $role, $function) = @_;
	my $key = join "\0", $$, $database, $role // '', map { "$_=$ENV{$_}" } sort grep { /^PG/ } keys %ENV;
	my $kept = delete $self->{kept}{$key};

	# The query also fails if the server has ended the session.
	if (!$kept || $kept->{login} ne (eval { rows_of($kept->{session}, $LOGIN) } // ''))
	{
		$kept = { session => $self->open_session($database, $role) };
		$kept->{login} = eval { rows_of($kept->{session}, $LOGIN) };
	}
	my $result = $function->($kept->{session});

	$self->close_sessions if keys %{ $self->{kept} } >= $MOST_KEPT;
	$self->{kept}{$key} = $kept if $kept->{login} && eval { rows_of($kept->{session}, $RESET) eq 't' };
	return $result;
}

# Disconnect the kept sessions.
sub close_sessions
{
	my ($self) = @_;

	delete $self->{kept};
	return;
}

# Return true if kept sessions would be in the way of a script.  The server drops, renames or copies a database only if
# it has no session.  After a reload, only a new session is sure to have the new settings.
sub needs_all_closed
{
	my ($sql) = @_;

	return $sql =~ /\b(?:CREATE|ALTER|DROP)\s+DATABASE\b|\bpg_reload_conf\b/i;
}

# The option new_session is ours.
sub safe_psql
{
	my ($self, $database, $sql, %option) = @_;
	my $needs_new = delete $option{new_session} || !($self->{keep_sessions} // 1);
	my ($flag, $role, @more) = @{ $option{extra_params} // [] };
	my @statements = statements_of($sql);

	return $self->SUPER::safe_psql($database, $sql, %option)
	  if !@statements || @more || ($flag // '-U') ne '-U' || grep { $_ ne 'extra_params' } keys %option;

	my $run = sub {
		my ($session) = @_;
		return join "\n", map { lines_of($session, $_) } @statements;
	};
	if (needs_all_closed($sql))
	{
		$self->close_sessions;
		$needs_new = 1;
	}
	return eval {
		$needs_new ? $run->($self->open_session($database, $role)) : $self->with_kept_session($database, $role, $run);
	} // croak $@;
}

sub psql
{
	my ($self, $database, $sql, @options) = @_;

	$self->close_sessions if needs_all_closed($sql);
	return $self->SUPER::psql($database, $sql, @options);
}

sub reload
{
	my ($self) = @_;

	$self->close_sessions;
	return $self->SUPER::reload;
}

# A smart shutdown would wait for the kept sessions, and any other would log their end.
sub stop
{
	my ($self, @arguments) = @_;

	$self->close_sessions;
	return $self->SUPER::stop(@arguments);
}

sub restart
{
	my ($self, @arguments) = @_;

	$self->close_sessions;
	return $self->SUPER::restart(@arguments);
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
# meanwhile.  After the default timeout, show the last result and return false.  Polls always use a kept session.
sub poll_query_until
{
	my ($self, $database, $query, $expected) = @_;
	my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;
	my $result;

	$expected //= 't';
	my $ask = sub { return rows_of(@_, $query) };
	my $has_come = sub {
		$result = eval { $self->with_kept_session($database, undef, $ask) } // $@;
		return $result eq $expected;
	};

	return 1 if poll($has_come, $deadline);
	Test::More::diag("timed out waiting for \"$expected\" from:\n$query\nThe last result was:\n$result");
	return 0;
}

1;
