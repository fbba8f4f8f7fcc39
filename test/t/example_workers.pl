# The workers of examples/workers, on both editions: each task has one effect, also if the worker or its
# session is killed during a task.
#
# A gate keeps a handler in the middle of its task: a prepared transaction has inserted the same month, so the
# handler waits.  The gate also survives a crash of the server.  A task that was handled twice would fail, because its
# month is in the table already.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use IPC::Run ();
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes qw(usleep);

# Keep Go's module cache writable, so that it can be deleted.
$ENV{GOFLAGS} = join ' ', $ENV{GOFLAGS} // (), '-modcacherw';

my %languages = (
	Go => {
		checks => [ [qw(/usr/bin/go build -o worker .)], [qw(/usr/bin/go vet .)], [qw(sh -c), 'test -z "$(gofmt -l .)"'] ],
		test => [qw(/usr/bin/go test -count=1 .)],
		worker => [qw(sh -c), 'exec ./worker'],
		pooler_url => 'postgres://?default_query_exec_mode=exec',
	},
	Python => {
		checks => [ [qw(/usr/bin/black --check --quiet .)], [qw(/usr/bin/pyflakes3 .)] ],
		test => [qw(/usr/bin/python3 -m pytest -q -p no:cacheprovider)],
		worker => [qw(/usr/bin/python3 reports.py)],
	},
	TypeScript => {
		checks => [ [qw(/usr/bin/npm ci --no-audit --no-fund)], [qw(/usr/bin/npm run build)], [qw(/usr/bin/npm run lint)] ],
		test => [qw(/usr/bin/npm test)],
		worker => [qw(/usr/bin/node dist/main.js)],
	},
);

my $node = new_node('workers', extension => 0, conf => "max_prepared_transactions = 1\nrestart_after_crash = on");
my $directory = PostgreSQL::Test::Utils::tempdir();
my $script = "$directory/ruststream.sql";
system_or_bail('make', '-s', '-C', source_dir(), "PLAIN_SCRIPT=$script", 'plain');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
my %install = (extension => 'CREATE EXTENSION ruststream', plain => slurp_file($script));

# A pooler in transaction mode, with two connections to each database.
my $pooler = PostgreSQL::Test::Utils::tempdir_short();
append_to_file("$pooler/ini", <<"INI");
[databases]
* = host=@{[ $node->host ]} port=@{[ $node->port ]} user=app
[pgbouncer]
listen_addr =
listen_port = 6432
unix_socket_dir = $pooler
auth_type = any
pool_mode = transaction
default_pool_size = 2
INI
my $pgbouncer = IPC::Run::start([ '/usr/sbin/pgbouncer', '-q', "$pooler/ini" ], '>&', \my $pooler_output);
my $deadline = time() + $PostgreSQL::Test::Utils::timeout_default;
usleep(10_000) until -S "$pooler/.s.PGSQL.6432" || time() > $deadline;
ok(-S "$pooler/.s.PGSQL.6432", 'PgBouncer runs') or diag($pooler_output);

# Run a command in the worker's directory.  If it fails, show its output and return false.
sub succeeds
{
	my ($language, @command) = @_;
	my $done = IPC::Run::run(\@command, '<', \undef, '>&', \my $output, init => sub { chdir "$directory/$language" or die $! });
	diag($output) if !$done;
	return $done;
}

sub test_worker
{
	my ($language, $edition) = @_;
	my $database = lc "${language}_$edition";
	my $sql = sub { return $node->safe_psql($database, $_[0], extra_params => [ '-U', 'app' ]) };
	my $has = sub { return wait_for($node, "SELECT count(*) = $_[0] FROM report", "$language, $edition: $_[1]", 't', $database) };
	my $publish = sub { $sql->("SELECT ruststream.publish('reports', jsonb_build_object('month', i)) FROM generate_series($_[0], $_[1]) AS i") };
	my $shut = sub { $sql->("BEGIN; INSERT INTO report VALUES ($_[0]); PREPARE TRANSACTION 'gate'") };
	my $open = sub { $sql->(q{ROLLBACK PREPARED 'gate'}) };
	# Ignore brief waits for other locks.  A prepared transaction has the pid 0.
	my $waits = q{FROM pg_stat_activity WHERE 0 = ANY (pg_blocking_pids(pid)) AND datname = current_database()};
	my $wait_at_gate = sub {
		poll_until($node, "SELECT count(*) > 0 $waits", 't', $database) or die 'no handler waits';
	};
	my $output = '';
	my $start = sub {
		return IPC::Run::start($languages{$language}{worker}, '<', \undef, '>&', \$output, init => sub { chdir "$directory/$language" or die $! });
	};

	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'");
	$node->safe_psql($database, $install{$edition}, extra_params => $edition eq 'plain' ? [ '-U', 'app' ] : []);
	$sql->('CREATE TABLE report (month integer PRIMARY KEY); INSERT INTO report VALUES (5)');
	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE)} = ($node->host, $node->port, 'app', $database);
	ok(succeeds($language, @{ $languages{$language}{test} }), "$language, $edition: the test of the handler passes");
	$sql->(q{TRUNCATE report; SELECT ruststream.create_queue('reports')});
	$sql->(q{SELECT ruststream.subscribe('reports', 'reports', handler => NULL, retry_delay => '1 h')});

	$shut->(50);
	$publish->(1, 100);
	$publish->(7, 7);
	my $worker = $start->();
	$wait_at_gate->();
	$worker->signal('KILL');
	eval { $worker->finish };
	$open->();
	$worker = $start->();
	$has->(100, 'all tasks are handled after the worker was killed');

	$shut->(150);
	$publish->(101, 200);
	$wait_at_gate->();
	kill 9, my $killed = $node->safe_psql($database, "SELECT min(pid) $waits");
	wait_for($node, "SELECT count(*) > 0 $waits AND pid <> $killed", "$language, $edition: the worker connects again after its session was killed", 't', $database);
	$open->();
	$has->(200, 'all tasks are handled after the session was killed');

	$sql->(q{INSERT INTO reports (id, payload) VALUES (-1, (repeat('[', 10001) || repeat(']', 10001))::jsonb), (-2, NULL)});
	wait_for($node, 'SELECT count(*) FROM reports WHERE id < 0 AND attempt = 2', "$language, $edition: payloads that cannot be decoded fail", '2', $database);

	$shut->(201);
	$publish->(201, 201);
	$wait_at_gate->();
	$worker->signal('TERM');
	$open->();
	ok($worker->finish, "$language, $edition: the worker exits after SIGTERM") or diag($output);
	is($sql->('SELECT count(*) FROM report'), '201', "$language, $edition: the worker has finished the running task");
	is($sql->('SELECT sqlstate, count(*) FROM ruststream.failure WHERE id::int > 0 GROUP BY 1'), '23505|1', "$language, $edition: only the duplicate month has failed");
	is($sql->('SELECT count(*) FROM reports WHERE id > 0 AND attempt = 2 AND retry_after IS NOT NULL'), '1', "$language, $edition: the failed task waits for its retry");

	# Two workers with four connections each share the pooler's connections.
	$sql->('TRUNCATE reports, report');
	$shut->(50);
	$publish->(1, 500);
	$publish->(7, 7);
	$output = '';
	my @pooled = map {
		local @ENV{qw(PGHOST PGPORT DATABASE_URL)} = ($pooler, 6432, $languages{$language}{pooler_url} // '');
		$start->()
	} 1 .. 2;
	$wait_at_gate->();
	$pooled[0]->signal('KILL');
	eval { $pooled[0]->finish };
	$open->();
	$has->(500, 'all tasks are handled through a pooler, although a worker was killed');
	wait_for($node, 'SELECT count(*), sum(attempt) FROM reports', "$language, $edition: again, only the duplicate month has failed", '1|2', $database);
	$pooled[1]->signal('TERM');
	$pooled[1]->finish;
	unlike($output, qr/prepared statement/, "$language, $edition: the worker keeps no prepared statements");
	return;
}

foreach my $language (sort keys %languages)
{
	my @files = map { slurp_file($_) } glob(source_dir() . '/examples/workers/' . lc($language) . '/*.*');
	my @shown = slurp_file(source_dir() . '/docs/workers-' . lc($language) . '.md') =~ /^```\w+\n(.*?)^```$/msg;
	foreach my $code (grep { !/^SELECT/ } @shown)
	{
		ok((grep { $_ eq $code } @files), "docs/workers-@{[ lc $language ]}.md shows the files of the example");
	}
	system_or_bail('cp', '-r', source_dir() . '/examples/workers/' . lc $language, "$directory/$language");
	ok(succeeds($language, @$_), "$language: @$_") foreach @{ $languages{$language}{checks} };
	test_worker($language, $_) foreach sort keys %install;
}
$pgbouncer->kill_kill;

done_testing();
