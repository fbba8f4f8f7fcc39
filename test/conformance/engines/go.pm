# The engine "go": the worker in examples/workers/go.
package Conformance::go;
use strict;
use warnings;

use engines::language;
our @ISA = ('Conformance::language');

sub program
{
	return (
		sources => ['examples/workers/go/.'],
		main => 'main.go',
		build => 'go build -modcacherw -o worker .',
		run => './worker');
}

1;
