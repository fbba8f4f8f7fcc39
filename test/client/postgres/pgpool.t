# Workers behind Pgpool-II, which sends all the queries that it can to a standby.  With TEMP_CONFIG, the server has the
# extension; otherwise it has the plain SQL edition.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance", "$FindBin::Bin/../../python";
use ClientTest qw(run must start finish deadline eventually appears documented);
use File::Temp qw(tempdir);
use IO::Socket::INET;
use IPC::Run ();
use ServeTest;
use Test::More;
use Virtualenv qw(shared_python);

my $GUIDE = 'python/reference.md';
my $place = tempdir(CLEANUP => 1);
my $url = "postgres://app@/postgres?host=$place&port=9999";

sub write_file
{
	my ($name, $text) = @_;

	open(my $out, '>', "$place/$name") or die "$name: $!\n";
	print $out $text;
	close $out or die "$name: $!\n";
	return;
}

# Run a program, and return its output.  Die if it fails.
sub output_of
{
	my $output;

	IPC::Run::run([@_], '>&', \$output) or die "@_: $output";
	return $output;
}

disable_extension_workers();
my $primary = server();
# After a pause, the replay must not cancel our queries.
$primary->set(max_standby_streaming_delay => -1);
my $standby = $primary->standby;
my $standby_offset;    # the size of its log when the current test began
my $setting = documented($GUIDE, qr/^(app_name_redirect_preference_list = .*)$/m);

write_file('pcp.conf', '');
write_file('pgpool.conf', <<"CONF");
backend_clustering_mode = 'streaming_replication'
load_balance_mode = on
disable_load_balance_on_write = off
listen_addresses = ''
pcp_listen_addresses = ''
socket_dir = '$place'
pcp_socket_dir = '$place'
logdir = '$place'
pid_file_name = '$place/pid'
pool_passwd = ''
num_init_children = 16
sr_check_user = 'postgres'
backend_hostname0 = '$primary->{directory}'
backend_port0 = 5432
backend_weight0 = 0
backend_hostname1 = '$standby->{directory}'
backend_port1 = 5432
backend_weight1 = 1
$setting
CONF
my $pgpool =
  IPC::Run::start([ qw(/usr/sbin/pgpool -n -f), "$place/pgpool.conf", '-F', "$place/pcp.conf" ], '>&', "$place/log");

END
{
	local $?;
	# After SIGTERM, Pgpool-II would wait for its clients.
	$pgpool->signal('INT'), $pgpool->finish if $pgpool;
}

appears("$place/.s.PGSQL.9999");
is(output_of("$primary->{bin}/psql", '-XAt', $url, '-c', 'SELECT current_setting($$transaction_read_only$$)'),
	"on\n", 'Pgpool-II sends a query to the standby');

app('CREATE TABLE effect (n integer)',
	q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO effect VALUES (payload::integer)'}
);

# Bring the standby up to date, and stop its replay.  So a worker that reads tasks there does not find them.
sub freeze_standby
{
	my ($position) = $primary->sql('postgres', 'SELECT pg_current_wal_lsn()');

	$standby->sql('postgres', 'SELECT pg_wal_replay_resume()');
	eventually { ($standby->sql('postgres', "SELECT pg_last_wal_replay_lsn() >= '$position'"))[0] eq 't' };
	$standby->sql('postgres', 'SELECT pg_wal_replay_pause()');
	return;
}

# Replace the queue and its subscription.
sub fresh
{
	my ($form, $handler) = @_;

	app('SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions',
		'DROP TABLE IF EXISTS jobs',
		'TRUNCATE effect',
		"SELECT ruststream.create_queue('jobs', form => '$form')",
		"SELECT ruststream.subscribe('s', 'jobs', $handler, max_attempts => 2, retry_delay => '1 ms')");
	write_file('starts', '');
	freeze_standby();
	$standby_offset = $standby->log_size;
	return;
}

sub publish
{
	return map { must('publish', $url, 'jobs', $_) } @_;
}
sub starts { return join ' ', sort split ' ', ClientTest::contents("$place/starts"); }

# Return each task's outcome and number of failures.
sub outcomes
{
	return join ' ', split /\n/, app(<<'SQL');
SELECT concat(outcome, ':', (SELECT count(*) FROM ruststream.failure AS f WHERE f.id = j.id::text))
FROM jobs AS j ORDER BY j.id
SQL
}

# Stop a worker.  Check that it has signed off, and has lost no session.
sub stops_cleanly
{
	my ($worker) = @_;

	becomes(sub { app('SELECT count(*) FROM ruststream.external_workers') }, 1, 'the worker reports itself');
	kill 'TERM', $worker->{pid};
	my ($code, undef, $log) = finish($worker);
	is($code, 0, '.. and stops');
	is(join('', grep { !/stopping|not listening|row 2 failed|delivered/ } split /^/, $log), '', '.. without an error');
	is(app('SELECT count(*) FROM ruststream_internal.heartbeats()'), 0, '.. and signs off');
	unlike(($standby->log_from($standby_offset))[0], qr/WARNING|ERROR/, '.. and the standby has refused nothing');
	return;
}

# --------------------------------------------------------------- command line

# The program fails for task 2.
my $PROGRAM = "echo \$RUSTSTREAM_ID >>$place/starts; test \$RUSTSTREAM_ID != 2";

for my $form (qw(row_lock lease))
{
	subtest "a program, $form" => sub {
		fresh($form, 'NULL');
		my $worker = start({}, 'work', $url, 's', '--exec', $PROGRAM);

		publish(1, 2);
		eventually { outcomes() =~ /^completed.* dead/ || starts() =~ /1 1/ };
		is(starts(), '1 2 2', 'the program runs once per attempt');
		is(outcomes(), 'completed:0 dead:2', '.. and each attempt is settled');
		stops_cleanly($worker);
	};
}

# To decode a string that contains JSON, the worker runs a statement that fails, and rolls back to its savepoint.
subtest 'an error below a savepoint' => sub {
	fresh('row_lock', 'NULL');
	app(q{ALTER TABLE jobs ALTER payload TYPE json}, q{INSERT INTO jobs (payload) VALUES ('{"a": "\u0000"}')});
	app(q{INSERT INTO jobs (id, payload) OVERRIDING SYSTEM VALUE VALUES (3, '3')});
	is((run('work', $url, 's', '--drain', '--exec', $PROGRAM))[0], 0, 'the worker keeps its session');
	like(outcomes(), qr/^dead:1 completed:0$/, '.. the task that cannot be decoded is dead');
	is(starts(), 3, '.. and the program runs once for the other task');
};

subtest 'a URL' => sub {
	my $listener = IO::Socket::INET->new(LocalAddr => '127.0.0.1', Listen => 5, Timeout => deadline() - time())
	  or die "socket: $!\n";

	fresh('lease', 'NULL');
	my $worker = start({ no_proxy => '127.0.0.1', RUSTSTREAM_HTTP_SECRET => 'whsec_c2VjcmV0' },
		'work', $url, 's', '--url', 'http://127.0.0.1:' . $listener->sockport);

	publish('{}');
	my $request = $listener->accept or die "no request has arrived: ", ClientTest::contents("$worker->{files}.err");
	{
		local $/ = "\r\n\r\n{}";
		readline $request;
	}
	print $request "HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
	close $request;
	becomes(\&outcomes, 'completed:0', 'one request completes the task');
	stops_cleanly($worker);
};

# In the extension, only the workers inside the server renew the leases of SQL handlers.
for my $case ([ row_lock => '' ], [ row_lock => q{, timeout => '1 h'} ], has_extension() ? () : [ lease => '' ])
{
	my ($form, $options) = @$case;

	subtest "an SQL handler, $form$options" => sub {
		fresh($form, "'handle'$options");
		my $worker = start({}, 'work', $url);

		publish(1, '"no number"');
		becomes(\&outcomes, 'completed:0 dead:2', 'each attempt is settled');
		is(app('SELECT n FROM effect'), 1, '.. and the effect is committed once');
		stops_cleanly($worker);
	};
}

# --------------------------------------------------------------------- Python

write_file('shop.py', <<'PYTHON');
import pg_ruststream


@pg_ruststream.task(max_attempts=1)
def count(connection, n):
    with connection.transaction():
        connection.execute("INSERT INTO effect VALUES (%s)", [n])
PYTHON

my $python = shared_python();

subtest "Python's worker with the setting of the guide" => sub {
	my $parameter = documented($GUIDE, qr/\?(application_name=\w+)/);
	my @package = ($python, qw(-B -m pg_ruststream));
	local $ENV{PYTHONPATH} = $place;
	local $ENV{DATABASE_URL} = "$url&$parameter";

	$primary->sql('postgres', 'GRANT CREATE ON DATABASE postgres TO app');
	app('TRUNCATE effect');
	output_of(@package, qw(apply shop));
	freeze_standby();
	# The application keeps its load balancing.
	output_of($python, qw(-B -c), <<"PYTHON");
import psycopg, shop
with psycopg.connect("$url") as connection:
    for n in 1, 2, 3:
        shop.count.enqueue(connection, n=n)
PYTHON
	output_of(@package, qw(work shop --drain));
	is(app('SELECT outcome, count(*) FROM ruststream_tasks.task GROUP BY 1'),
		'completed|3', 'tasks with a savepoint complete at their first attempt');
	is(app('SELECT n FROM effect ORDER BY n'), "1\n2\n3", '.. and each effect is committed once');
};

done_testing();
