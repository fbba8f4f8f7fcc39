# script/torture, with a few kills of each kind: no task is lost, repeated or out of order, whatever is killed.
# To check the report itself, also run a broken build, which commits the handler's writes before the settlement.
use strict;
use warnings;

use FindBin;
use IPC::Run ();
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $place = PostgreSQL::Test::Utils::tempdir();
my $pg_config = $ENV{PG_CONFIG} // 'pg_config';
my $cc = $ENV{CC} // 'gcc';
chomp(my $programs = `$pg_config --bindir`);
system_or_bail($cc, '-shared', '-fPIC', '-O1', '-o', "$place/clock.so", source_dir() . '/test/torture/clock.c');

# Skip the files of the regression tests, which may be running in the same directory.
my $source = "$place/source";
mkdir $source or die "mkdir: $!";
system_or_bail('cp', '-a',
	(grep { !m{/(?:tmp_check\w*|results|output_iso|log|regression\.\w+)\z} } glob(source_dir() . '/*')), $source);
system_or_bail('make', '-s', '-C', $source, "PG_CONFIG=$pg_config", 'plain');
system_or_bail('make', '-s', '-C', "$source/test/torture/programs", 'python');

# Return the exit status and the report.
sub torture
{
	my ($kills, $settings, @subjects) = @_;
	my $output;

	IPC::Run::run(
		[
			'/usr/bin/python3', "$source/test/torture/torture.py",
			'--kills', $kills, '--bindir', $programs, '--settings', $settings,
			'--preload', "$place/clock.so", '--plain', "$source/ruststream.sql", @subjects
		],
		'>&',
		\$output);
	return ($? >> 8, $output);
}

command_ok(
	[ '/usr/bin/python3', "$source/test/torture/test_counting.py" ],
	'the report counts each kind of defect, and no idle worker');

my ($status, $report) = torture(12, $ENV{TEMP_CONFIG} // '/dev/null', qw(extension plain python));
is($status, 0, 'the run has no problem') or diag($report);
# The queue of the worker in Python promises no order.
my %out_of_order = ('The extension' => 0, 'The plain SQL edition' => 0, 'The worker in Python' => '-');
like(
	$report,
	qr/^\| $_, [^|]*\| \d\d+ \| [1-9][\d,]* \| 0 \| 0 \| $out_of_order{$_} \|/m,
	"$_: no task is lost, repeated or out of order") for sort keys %out_of_order;
like($report, qr/^\| derive, a materialized view \| [1-9][\d,]* \| 0 \|/m, 'no row of a materialized view is wrong');
like($report, qr/^\| derive, a consistent ledger with deltas \| [1-9]\d* \| 0 \|/m,
	'no balance of the ledger is wrong');

($status, $report) = torture(12, $ENV{TEMP_CONFIG} // '/dev/null', qw(children children-plain));
is($status, 0, 'killed children lose and repeat no task, and no completed attempt has a failure') or diag($report);
for my $event ("a killed child's COMMIT succeeded", 'a crash was recorded as a failure', 'a failure was logged')
{
	is(scalar(() = $report =~ /^\| $event \| [1-9]/mg), 2, "in both editions, $event");
}

system_or_bail('sed', '-i', '-f', "$source/test/torture/broken.sed", "$source/src/backend/delivery/settle/settle.c");
system_or_bail('make', '-s', '-C', $source, "PG_CONFIG=$pg_config", 'RUSTSTREAM_CFLAGS=-DRUSTSTREAM_FAILPOINTS',
	"DESTDIR=$place/stage", 'install');
my ($settings) = run_command(
	[ 'bash', '-c', 'source "$0/script/lib.sh" && choose_postgres && stage_conf "$1"', $source, "$place/stage" ]);
append_to_file("$place/broken.conf", "$settings\n");

# The run ends at the first repeated task, usually after a few kills.
($status, $report) = torture(300, "$place/broken.conf", 'extension');
is($status, 1, 'the report of a broken build fails');
like(
	$report,
	qr/^\| (?:lease|advisory|schedule)[^|]*\| [\d,]+ \| 0 \| [1-9]/m,
	'the report of a broken build shows repeated tasks') or diag($report);

done_testing();
