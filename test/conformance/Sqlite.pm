# Read and write SQLite files through one shell.
package Sqlite;
use strict;
use warnings;

use Session;

my $shell;

# Execute statements on a file, and close the file.  Return their output, and die after an error.
sub sql
{
	my ($file, $text) = @_;

	$shell //= Session->new(qw(sqlite3 -batch -bail));
	my ($output, $well) = $shell->try(".open '$file'\n.timeout 60000\n$text\n;\n.open :memory:");
	die "$text: $output" unless $well;
	return $output =~ s/\n\z//r;
}

1;
