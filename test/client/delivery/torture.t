# script/torture, with a few kills of workers and of the server: no task is lost, repeated or out of order.
use strict;
use warnings;
use File::Temp qw(tempdir);
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(program);
use Test::More;

local $ENV{TMPDIR} = tempdir(CLEANUP => 1);
my $torture = "$FindBin::Bin/../../torture/torture.py";
my $report = `/usr/bin/python3 -B '$torture' --kills 30 --client '@{[program()]}' sqlite sqlite-shared mariadb 2>&1`;
is($?, 0, 'the run has no problem') or diag($report);
my %names = (SQLite => 'SQLite [\d.]+', 'shared commits' => '[^|]* shared commits', MariaDB => 'MariaDB [\d.]+');
like(
	$report,
	qr/^\| The client, $names{$_} \| \d\d+ \| [1-9][\d,]* \| 0 \| 0 \| 0 \|/m,
	"$_: no task is lost, repeated or out of order") for sort keys %names;

done_testing();
