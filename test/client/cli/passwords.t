# "ruststream work" and "ruststream serve" survive a rotated password, on PostgreSQL and on MySQL.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish eventually said appears);
use File::Temp qw(tempdir);
use HTTP::Tiny;
use IO::Socket::INET;
use MysqlServer;
use POSIX qw(mkfifo);
use ServeTest;
use Test::More;

my $place = tempdir(CLEANUP => 1);
my $file = "$place/url";
# A program that records its start, and ends when the test allows it.
my $WAITS = "touch $place/started; until [ -e $place/go -o ! -e $place ]; do sleep 0.02; done";
my $rotations = 0;
my $engine;
local $ENV{RUSTSTREAM_REMINDS_SOON} = 1;
local $ENV{no_proxy} = '*';

sub put
{
	my ($path, $text) = @_;
	open(my $out, '>', $path) or die "$path: $!";
	print $out $text;
	return close $out;
}

sub ask { return $engine->{sql}->(@_); }
sub url { return $engine->{url}->("rotating:secret$rotations"); }
sub change_password { return ask(sprintf $engine->{change}, 'secret' . ++$rotations); }
sub disconnect { return $engine->{disconnect}->(); }
sub publish { return ask(q{INSERT INTO jobs (payload) VALUES ('1')}); }

sub rotate
{
	change_password();
	return put($file, url());
}

sub is_drained
{
	my ($what) = @_;
	return becomes(sub { ask('SELECT COUNT(*) FROM jobs WHERE processed_at IS NULL') }, 0, $what);
}

sub delivers
{
	publish();
	return is_drained(@_);
}

sub work
{
	unlink "$place/started", "$place/go";
	put($file, url());
	return start({}, 'work', "\@$file", @_);
}

sub end
{
	my ($child) = @_;
	kill 'TERM', $child->{pid};
	return unlike((finish($child))[2], qr/secret\d/, 'the log has no password');
}

# The cases that are the same on both engines.
sub check_worker
{
	my $worker = work(@_);
	delivers('a worker starts');
	change_password();
	disconnect();
	ok(said($worker, qr/(?:$engine->{refusal}.*){3}/s), '.. keeps saying why it cannot connect');
	put($file, url());
	delivers('.. and reads the new password');

	put($file, '');
	disconnect();
	delivers('.. which it keeps if the file is empty');
	unlink $file;
	disconnect();
	delivers('.. or missing');
	mkfifo($file, 0600) or die "mkfifo: $!";
	disconnect();
	delivers('.. or a pipe');
	unlink $file;

	put($file, url() =~ s{\@/\w+}{\@/elsewhere}r);
	disconnect();
	delivers('it does not move to another database');
	ok(said($worker, qr/ignoring the new URL/), '.. and says so');

	put($file, $engine->{url}->('successor:secret0'));
	change_password();
	disconnect();
	delivers('the user can change too');
	return end($worker);
}

sub check_serve
{
	put($file, url());
	my $child = start({}, 'serve', "\@$file", qw(--port 0));
	my $address;
	eventually
	{
		($address) = -e "$child->{files}.out" ? ClientTest::contents("$child->{files}.out") =~ /^(http\S+)\n/ : ()
	};
	rotate();
	disconnect();
	like(HTTP::Tiny->new->get("${address}api/overview")->{content},
		qr/"jobs"|app\.jobs/, 'serve reads the new password');
	return end($child);
}

subtest postgres => sub {
	my $admin = sub { server()->sql('postgres', @_) };
	$admin->("CREATE ROLE $_ LOGIN PASSWORD 'secret0' IN ROLE app", "ALTER ROLE $_ SET role = app")
	  for qw(rotating successor);
	my ($rules) = $admin->('SHOW hba_file');
	put($rules, "local all rotating,successor scram-sha-256\n" . ClientTest::contents($rules));
	server()->set(work_mem => '5MB');    # This waits for the reload.
	$engine = {
		sql => sub { $_[0] =~ /^ALTER ROLE/ ? $admin->(@_) : app(@_) },
		url => sub { server()->url =~ s/postgres@/$_[0]@/r },
		change => q{ALTER ROLE rotating PASSWORD '%s'},
		refusal => 'password authentication failed',
		disconnect => sub {
			$admin->(q{SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'rotating'});
		}
	};
	my $subscribe = sub {
		app('SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions',
			"SELECT ruststream.subscribe('s', 'jobs', $_[0], lease => '1 h', poll_interval => '50 ms')");
	};
	app(q{SELECT ruststream.create_queue('jobs', 'lease')},
		q{CREATE FUNCTION handle(payload jsonb) RETURNS void LANGUAGE sql AS ''});
	$subscribe->(q{'handle', workers => 0});
	check_worker('s');
	check_serve();

	$subscribe->('NULL');
	my $worker = work('s', '--exec', $WAITS);
	publish();
	appears("$place/started");
	rotate();
	disconnect();
	put("$place/go", '');
	is_drained('the task of a running program is settled with the new password');
	end($worker);

	my $listener = IO::Socket::INET->new(Listen => 5, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
	local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_' . 'A' x 32;
	$worker = work('s', '--url', 'http://127.0.0.1:' . $listener->sockport);
	publish();
	my $request = $listener->accept // die "no request has arrived\n";
	change_password();
	disconnect();
	ok(said($worker, qr/(?:$engine->{refusal}.*){2}/s), 'a worker with a running request says why it cannot connect');
	put($file, url());
	print $request "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
	is_drained('.. and settles it with the new password');
	end($worker);

	put("$place/pgpass", "*:*:*:*:secret$rotations");
	chmod 0600, "$place/pgpass";
	$worker = start({ PGPASSFILE => "$place/pgpass" }, 'work', $engine->{url}->('rotating'), qw(s --exec true));
	delivers('a worker starts with the password file of libpq');
	change_password();
	put("$place/pgpass", "*:*:*:*:secret$rotations");
	disconnect();
	delivers('.. reads it again');
	put("$place/pgpass", '');
	disconnect();
	delivers('.. and keeps the password if the file is empty');
	end($worker);
};

subtest mysql => sub {
	plan skip_all => MysqlServer::missing() if MysqlServer::missing();
	my $server = MysqlServer->new;
	$rotations = 0;
	$engine = {
		sql => sub { $server->sql(@_) },
		url => sub { $server->url(@_) },
		change => q{ALTER USER rotating IDENTIFIED BY '%s'},
		refusal => 'Access denied',
		disconnect => sub { $server->kill_sessions("USER = 'rotating'") }
	};
	ask("CREATE USER $_ IDENTIFIED BY 'secret0'; GRANT ALL ON app.* TO $_") for qw(rotating successor);
	must('install', $server->url);
	must('create-queue', $server->url, qw(jobs --form lease));
	my $subscribe = sub { must('subscribe', $server->url, qw(s jobs --poll-interval 50ms), @_) };
	$subscribe->('--handler', 'DO 1');
	check_worker();
	check_serve();

	# The server runs init_connect only for a new connection, so each task gets one.
	ask(q{SET GLOBAL init_connect = 'SET @tenant = 7'});
	my $worker = work();
	delivers('a worker starts with init_connect');
	rotate();
	delivers('.. and connects with the new password') for 1 .. 2;
	end($worker);
	ask(q{SET GLOBAL init_connect = ''});

	# The watch thread connects when it first needs to.
	must('unsubscribe', $server->url, 's');
	$subscribe->('--handler', 'DO SLEEP(1000)', qw(--timeout 200ms --max-attempts 1));
	for my $case ([ password => \&rotate ], [ user => sub { put($file, $server->url('successor:secret0')) } ])
	{
		$worker = work();
		$server->wait_for('SELECT COUNT(*) FROM ruststream_worker', 1);
		$case->[1]->();
		delivers("a timeout stops a handler after the $case->[0] has changed");
		end($worker);
	}

	must('unsubscribe', $server->url, 's');
	$subscribe->('--exec', $WAITS, qw(--lease 2s));
	$worker = work();
	$server->wait_for('SELECT COUNT(*) FROM ruststream_worker', 1);
	rotate();
	publish();
	appears("$place/started");
	my $lease = 'SELECT MAX(locked_until) FROM jobs WHERE processed_at IS NULL';
	my $first = ask($lease);
	ok((eventually { ask($lease) gt $first }), 'a lease is renewed with the new password');
	put("$place/go", '');
	end($worker);
};

done_testing();
