# An application keeps enqueueing during an update, with the real Python packages of the earlier releases.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../releases";
use PostgreSQL::Test::Utils;
use PythonTest;
use Releases qw(releases unpack_release);
use RuststreamTest;
use Test::More;

my $sources = PostgreSQL::Test::Utils::tempdir();
my $packages = PostgreSQL::Test::Utils::tempdir();

for my $release (releases())
{
	system_or_bail(python_with(), qw(-m pip install --quiet --no-cache-dir --no-compile --no-deps),
		'--disable-pip-version-check', '--target',
		"$packages/$release", unpack_release($release, $sources) . '/src/python');
}
local @ENV{qw(RUSTSTREAM_TEST_RELEASES RUSTSTREAM_TEST_PLAIN)} = ($packages, plain_script());
run_pytest(source_dir() . '/test/python/test_updates.py');

done_testing();
