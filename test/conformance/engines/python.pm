# The engine "python": the worker in examples/workers/python.
package Conformance::python;
use strict;
use warnings;

use engines::language;
our @ISA = ('Conformance::language');

sub program { return (main => 'main.py', run => '/usr/bin/python3 main.py'); }

1;
