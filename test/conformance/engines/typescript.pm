# The engine "typescript": the worker in examples/workers/typescript.
package Conformance::typescript;
use strict;
use warnings;

use engines::language;
our @ISA = ('Conformance::language');

sub program
{
	return (
		main => 'main.ts',
		build => '/usr/bin/npm ci --no-audit --no-fund && /usr/bin/npm run build',
		run => '/usr/bin/node dist/main.js');
}

1;
