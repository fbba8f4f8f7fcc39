# Short ways to run SQL in a TAP test.  All return rows as "psql -At" prints them, and die if a statement fails.
#
#     sql_connects_to($node, role => 'app');
#     is(sql('SELECT current_user'), 'app', 'sql resets its session after each call');
#
#     my $session = $node->open_session('postgres');
#     ask_uses(\$session);
#     ask('SET work_mem = 1024');
#     is(ask('SHOW work_mem'), '1MB', 'ask keeps the session');
package RuststreamSql;

use strict;
use warnings;

use Exporter 'import';
use RuststreamNode;

our @EXPORT = qw(sql_connects_to sql ask_uses ask ask_as);
our @CARP_NOT = qw(RuststreamNode);    # An error of sql names the line of the test.

my ($node, %default, $default_session);

# Choose the server for sql and ask_as.  Options: database is postgres by default, and role is the superuser.  setup is
# a statement that each call runs first.  If an option changes during the test, pass a reference to its
# variable.  If the server changes, call this function again.
sub sql_connects_to
{
	($node, %default) = @_;
	return;
}

sub default_of
{
	my ($name) = @_;

	return ref $default{$name} ? ${ $default{$name} } : $default{$name};
}

# Run a script statement by statement, as psql does.  Return the rows of all statements.  The options database and role
# override those of sql_connects_to.  RuststreamNode.pm explains the option new_session.
sub sql
{
	my ($script, %option) = @_;
	my $database = $option{database} // default_of('database') // 'postgres';
	my $role = $option{role} // default_of('role');
	my $setup = default_of('setup');

	$script = "$setup; $script" if defined $setup;
	return $node->safe_psql(
		$database, $script,
		new_session => $option{new_session},
		defined $role ? (extra_params => [ '-U', $role ]) : ());
}

# Choose the session for ask.  Pass a reference to the variable, so that the test can replace the session later.
sub ask_uses
{
	($default_session) = @_;
	return;
}

# Run scripts in an open session, and return the rows of the last statement.  The server gets each script as one query,
# so its statements share a transaction.  If the first argument is a session, it overrides that of ask_uses.
sub ask
{
	my $session = ref $_[0] ? shift : $$default_session;

	return (map { RuststreamNode::rows_of($session, $_) } @_)[-1];
}

# Like ask, but in a new session of a role.
sub ask_as
{
	my ($role, $database, @scripts) = @_;
	my $session = $node->open_session($database, $role);

	return ask($session, default_of('setup') // (), @scripts);
}

1;
