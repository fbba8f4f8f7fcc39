# The short form of "script/torture soak": an application keeps working while it is deployed, rotated and dumped.
use strict;
use warnings;

use FindBin;
use IPC::Run ();
use lib "$FindBin::RealBin/../lib";
use PythonTest;
use RuststreamTest;
use Test::More;

my $node =
  new_node('soak', preload => 'views', extension => 0, conf => "max_worker_processes = 8\nlog_statement = none");
my $report;

local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);
ok(IPC::Run::run([ python_with(), source_dir() . '/test/torture/soak.py', 24 ], '>&', \$report), 'no statement fails')
  or diag $report;
like(
	$report,
	qr/^\| $_ \| [1-9]\d* \| 0 \| 0 \| 0 \| 0 \|/m,
	"$_: no task is lost, repeated or starved, and no row is wrong") for qw(shop outlet depot warehouse);
like(
	$report,
	qr/^\| $_ \| [1-9]\d* \| 0 \| [1-9]\d* \| [1-9]\d* \| 0 \|$/m,
	"$_: deployments, hangs and crashes cost innocent tasks no attempt, and the guilty tasks are dead"
) for qw(depot warehouse);
like($report, qr/ 0 of these tasks had a wrong number of starts/, 'max_attempts bounds the starts of SQL handlers');
like($report, qr/command ran [1-9]\d* times: 0 repeated, 0 failed, 0 starved/, 'the scheduled command keeps running');

done_testing();
