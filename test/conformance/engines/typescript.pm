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
		build => 'npm ci --no-audit --no-fund && npm run build',
		run => 'node dist/main.js');
}

1;
