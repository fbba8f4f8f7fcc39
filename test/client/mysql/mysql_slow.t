# The client on a MariaDB or MySQL server that answers late or never.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish has_ended eventually said);
use File::Temp qw(tempdir);
use MysqlServer;
use Relay;
use Test::More;

plan skip_all => MysqlServer::missing() if MysqlServer::missing();
plan skip_all => 'this build does not support MySQL' if must('--version') !~ /\bmysql\b/;

my $WAITING = qr/still waiting for the server after \d+ s/;
# This limit applies to statements that wait for no lock, and mysql_recovery.t tests it.
my $PATIENT = '&connect_timeout=3600';
# Semisynchronous replication needs a binary log.
my $server = MysqlServer->new(log_bin => 'binlog', binlog_format => 'ROW');
my $url = $server->url;
my $place = tempdir(CLEANUP => 1);
local $ENV{RUSTSTREAM_ANSWER_SECONDS} = 1;

sub sql { return $server->sql(@_); }
sub reports { return scalar(() = ClientTest::contents("$_[0]{files}.err") =~ /$WAITING/g); }

# -------------------------------------------------- answers that never arrive

# These workers need half a minute, so the end of this file checks them.  They have their own database, because a stuck
# session could keep a lock.
my $relay = Relay->new($server->socket);
my $other = $url =~ s{/app\?}{/other?}r;
my %deaf;

sql('CREATE DATABASE other');
must('install', $other);
for my $name (qw(stuck ending))
{
	must('create-queue', $other, $name);
	must('subscribe', $other, $name, $name, '--handler', 'DO 1');
	$deaf{$name} = start({}, 'work', "mysql://root\@/other?socket=$relay->{socket}$PATIENT", $name, qw(--grace 0s));
}
$server->wait_for('SELECT COUNT(*) FROM other.ruststream_worker', 2);
$relay->lose('FROM ruststream_subscription');
ok(said($deaf{stuck}, $WAITING), 'a worker logs a poll that gets no answer');
said($deaf{ending}, $WAITING);
kill 'TERM', $deaf{ending}{pid};

# -------------------------------------------------------------- a slow server

my %HANDLERS = (
	inside => [ '--handler', 'INSERT INTO effect VALUES (:id)' ],
	outside => [ qw(--lease 1s --exec), "echo >>$place/starts" ]);
my @QUEUES = sort keys %HANDLERS;
my $gate = $server->session;
my $rounds = 0;
my %slow;

must('install', $url);
sql('CREATE TABLE effect (id BIGINT)');
for my $name (@QUEUES)
{
	sql("CREATE USER $name; GRANT ALL ON app.* TO $name");
	must('create-queue', $url, $name, '--form', $name eq 'inside' ? 'row_lock' : 'lease');
	must('subscribe', $url, $name, $name, qw(--workers 2 --poll-interval 100ms), @{ $HANDLERS{$name} });
	$slow{$name} = start({}, 'work', $server->url($name) . $PATIENT, $name);
}
$server->wait_for('SELECT COUNT(*) FROM ruststream_worker', 4);

# A worker may open a second session to watch its handler, so only the first two of each process must stay.
sub sessions
{
	return split /\n/, sql("SELECT ID FROM information_schema.PROCESSLIST WHERE USER = '$_[0]' ORDER BY ID");
}

sub kept_sessions
{
	return [ map { (sessions($_))[ 0, 1 ] } @QUEUES ];
}

sub publish
{
	$gate->do("INSERT INTO $_ (payload) VALUES ('{}')") for @QUEUES;
	return;
}

# Wait until each process has logged three times, so that one of its two workers has logged twice.
sub await_reports
{
	my %before = map { $_ => reports($slow{$_}) } @QUEUES;

	return eventually
	{
		!grep { reports($slow{$_}) < $before{$_} + 3 } @QUEUES
	};
}

sub lock_tables
{
	my ($locks, $name) = @_;

	$gate->do("LOCK TABLES $locks");
	await_reports();
	is(scalar(grep { sessions($_) > 4 } @QUEUES), 0, "$name: the waiting workers open no further sessions");
	$gate->do('UNLOCK TABLES');
	return publish();
}

my $kept = kept_sessions();
my @CASES = (
	[ 'a dump' => sub { lock_tables('inside READ, outside READ, ruststream_worker READ', @_) } ],
	[ 'the lock of an upgrade' => sub { lock_tables('ruststream_subscription WRITE', @_) } ],
	[
		'a frozen server' => sub {
			publish();
			kill 'STOP', $server->{pid};
			await_reports();
			kill 'CONT', $server->{pid};
		}
	]);
# MySQL has this feature only as a plugin.  Our own inserts bypass the binary log, so they wait for no replica.
push @CASES, [
	'an absent semisynchronous replica' => sub {
		$gate->do('SET GLOBAL rpl_semi_sync_master_timeout = 3600000, GLOBAL rpl_semi_sync_master_enabled = ON');
		$gate->do('SET sql_log_bin = 0');
		publish();
		await_reports();
		$gate->do('SET GLOBAL rpl_semi_sync_master_enabled = OFF');
	}
  ]
  if $server->is_mariadb;

for my $case (@CASES)
{
	my ($name, $stall) = @$case;

	$stall->($name);
	$rounds++;
	$server->wait_for("SELECT COUNT(outcome) FROM $_", $rounds) for @QUEUES;
	# A claim with a lease counts the next attempt in advance.
	is_deeply(
		[ map { sql("SELECT outcome, attempt, COUNT(*) FROM $_ GROUP BY 1, 2") } @QUEUES ],
		[ "completed 1 $rounds", "completed 2 $rounds" ],
		"$name: each task completes in its first attempt");
	is_deeply([ sql('SELECT COUNT(*) FROM effect'), -s "$place/starts" ], [ $rounds, $rounds ], '.. and runs once');
	is_deeply(kept_sessions(), $kept, '.. and the workers keep their sessions');
}
is(sql('SELECT COUNT(*) FROM ruststream_failure'), 0, 'a slow server causes no failure');
kill 'TERM', map { $_->{pid} } values %slow;
finish($_) for values %slow;

# ------------------------------ answers that never arrive, half a minute later

ok(eventually { has_ended($deaf{ending}) }, 'SIGTERM ends a worker whose poll gets no answer');
finish($deaf{ending});
ok($server->wait_for("SELECT state FROM other.ruststream_status WHERE subscription = 'stuck'", 'no_workers'),
	'the heartbeats stop with the polls');
ok(!has_ended($deaf{stuck}) && reports($deaf{stuck}) >= 2, '.. while the worker keeps waiting, and logs that again');
$relay->close_deaf;
must('publish', $other, qw(stuck {}));
ok($server->wait_for('SELECT outcome FROM other.stuck', 'completed'),
	'the worker continues when its connection closes');
kill 'TERM', $deaf{stuck}{pid};
finish($deaf{stuck});

done_testing();
