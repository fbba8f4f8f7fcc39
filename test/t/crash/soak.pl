# The short form of "script/torture soak": an application keeps working while it is deployed, rotated and dumped.
use strict;
use warnings;

use FindBin;
use IPC::Run ();
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

my $node = new_node('soak', extension => 0, conf => "max_worker_processes = 8\nlog_statement = none");
my $report;

local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);
ok(IPC::Run::run([ python_with(), source_dir() . '/test/torture/soak.py', 24 ], '>&', \$report), 'no statement fails')
  or diag $report;
like(
	$report,
	qr/^\| $_ \| [1-9]\d* \| 0 \| 0 \| 0 \| 0 \|/m,
	"$_: no task is lost, repeated or starved, and no row is wrong") for qw(shop outlet depot);
like(
	$report,
	qr/^\| [1-9]\d* \| 0 \| [1-9]\d* \| [1-9]\d* \| 0 \|$/m,
	'deployments, hangs and crashes cost innocent tasks no attempt, and the guilty tasks are dead');

done_testing();
