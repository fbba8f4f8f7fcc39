# Run files of test/node.  All test files of a run share one installation of the packages from npm.
package NodeTest;

use strict;
use warnings;

use Exporter 'import';
use Fcntl qw(LOCK_EX);
use IPC::Run ();
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

our @EXPORT = qw(npm_install run_node_tests);

# Install the dependencies of a directory of the source tree, unless another test has done so.
sub npm_install
{
	my ($directory) = @_;
	my $path = source_dir() . "/$directory";

	open(my $lock, '<', "$path/package.json") or die $!;
	flock($lock, LOCK_EX) or die $!;
	system_or_bail(qw(npm ci --ignore-scripts --no-audit --no-fund --loglevel=error --prefix), $path)
	  unless -e "$path/node_modules/.package-lock.json";
	system_or_bail('node', "$path/scripts/plain.ts") if $directory eq 'src/node' && !-e "$path/ruststream.sql.js";
	close($lock) or die $!;
	return;
}

# Run the files NAME.test.ts on a new server, and report each of their tests.
sub run_node_tests
{
	my @names = @_;

	npm_install('src/node');

	my $node = new_node('node', extension => 0);
	local @ENV{qw(PGHOST PGPORT PGUSER)} = ($node->host, $node->port, scalar getpwuid($<));
	my @files = map { source_dir() . "/test/node/$_.test.ts" } @names;
	my $passed = IPC::Run::run([ qw(node --test --test-concurrency=1 --test-reporter=tap), @files ],
		'<', \undef, '>&', \my $output);

	while ($output =~ /^ *(ok|not ok) \d+ - (.*)\n((?: +.*\n)*?)(?= *(?:# Subtest|1\.\.|ok|not ok))/mg)
	{
		my ($result, $name, $details) = ($1, $2, $3);
		ok($result eq 'ok', $name) or diag($details);
	}
	ok($passed, 'node --test succeeds') or diag(substr($output, -4000));
	return;
}

1;
