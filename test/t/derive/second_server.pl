# Connect two servers with the SQL of examples/second-server, and wait for a derived row on the primary.
# The release run has the whole example, with writers and a kill.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my %options = (extension => 0, init => { allows_streaming => 'logical' }, conf => 'wal_retrieve_retry_interval = 100');
my $primary = new_node('primary', %options, preload => 0);
my $second = new_node('second', %options, preload => 'views');

local $ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";

sub run_file
{
	my ($name) = @_;
	return $primary->safe_psql(
		'postgres',
		"\\include @{[ source_dir() ]}/examples/second-server/$name",
		extra_params => [ map { '--set=' . $_->name . '=' . $_->connstr('postgres') } $primary, $second ]);
}

run_file('set-up.sql');
is(run_file('own-write.sql'), '10', 'a write on the primary comes back as a derived row');

done_testing();
