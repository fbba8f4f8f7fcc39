# Set the server's clock back by an hour.  Idle workers must still find tasks, and new workers must still
# start, even after a crash.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $place = PostgreSQL::Test::Utils::tempdir();
my $cc = $ENV{CC} // 'gcc';

system_or_bail($cc, '-shared', '-fPIC', '-O1', '-o', "$place/clock.so", source_dir() . '/test/torture/clock.c');

# Set the server's clock to this many seconds behind the machine's clock.
sub set_back
{
	my ($seconds) = @_;

	open my $file, -e "$place/clock" ? '+<:raw' : '>:raw', "$place/clock" or die "$place/clock: $!";
	print $file pack('q', -1_000_000 * $seconds);
	close $file or die "$place/clock: $!";
	return;
}

set_back(0);
my $node = new_node('clock', start => 0, conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 3s
CONF
{
	local $ENV{LD_PRELOAD} = "$place/clock.so";
	local $ENV{TORTURE_CLOCK} = "$place/clock";
	$node->start;
}
$node->safe_psql('postgres', <<'SQL');
CREATE EXTENSION ruststream;
SELECT ruststream.create_queue('jobs');
CREATE FUNCTION work(task jobs) RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(0.05)';
SELECT ruststream.subscribe('work', 'jobs', 'work', workers => 4);
INSERT INTO jobs (payload) VALUES ('{}');
SQL
wait_until_empty($node, 'jobs');

# The worker must find the next rows by polling, because session_replication_role disables the wake-up trigger.
wait_until($node, q{SELECT bool_and(state = 'idle') FROM ruststream.stat_worker});
set_back(3600);
cmp_ok(
	$node->safe_psql('postgres', 'SELECT extract(epoch FROM clock_timestamp())'),
	'<',
	time - 3000,
	'the clock is set back');
$node->safe_psql('postgres',
	q{SET session_replication_role = replica; INSERT INTO jobs (payload) SELECT '{}' FROM generate_series(1, 200)});
wait_for($node, 'SELECT count(*) > 1 FROM ruststream.stat_worker',
	'the worker finds new tasks, and more workers start');
wait_until_empty($node, 'jobs');

my $pid = $node->safe_psql('postgres', 'SELECT pid FROM ruststream.stat_worker LIMIT 1');
kill 'KILL', $pid;
wait_until($node, "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = $pid)");
set_back(7200);
$node->safe_psql('postgres', q{INSERT INTO jobs (payload) VALUES ('{}')});
wait_for_empty($node, 'jobs', 'workers start after a crash, although the clock was set back again');

$node->stop;
done_testing();
