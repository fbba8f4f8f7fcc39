# The engine "no_pipeline": the same as "mariadb" or "mysql", on the server that is installed, with pipeline=off.
package Conformance::no_pipeline;
use strict;
use warnings;

use engines::mariadb;
our @ISA = ('Conformance::mariadb');

# An engine can change its class when it knows its server, so the object keeps the URL's parameter.
sub available
{
	my ($self) = @_;
	$self->{parameters} = '&pipeline=off';
	return $self->SUPER::available;
}

sub kind { return MysqlServer::kind(); }

1;
