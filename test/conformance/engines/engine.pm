# The base class of all engines.  A subclass defines session(), and stores messages in {warned} and {said}.
package Conformance::engine;
use strict;
use warnings;

# A subclass can override these to skip scenarios, to run each in several databases, or to omit the trace.
sub applies { return 1; }
sub databases { return (undef); }
sub has_trace { return 1; }

# Return the messages of subscribe and of the deliveries, without the trace.
sub said { return "$_[0]{warned}\n$_[0]{said}"; }

# Return the output of the running delivery when it has ended.
sub lines
{
	my ($self) = @_;
	my @lines = readline $self->{output};

	close $self->{output};
	$self->{failed} = $? != 0;
	chomp @lines;
	return @lines;
}

# Return the connection of another session, which stays open until the scenario ends.
sub other
{
	my ($self) = @_;
	return $self->{other} //= $self->session;
}

sub year { return 1900 + (gmtime)[5]; }

sub leave { return $_[0]->close_other; }

sub close_other
{
	my ($self) = @_;
	(delete $self->{other})->close if $self->{other};
	return;
}

1;
