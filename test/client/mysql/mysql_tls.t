# TLS on MariaDB or MySQL: the default, the URL's parameters, and the further connections of work and serve.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish program has_ended eventually overview);
use File::Temp qw(tempdir);
use IO::Select;
use IO::Socket::INET;
use MysqlServer;
use Test::More;

plan skip_all => MysqlServer::missing() if MysqlServer::missing();
plan skip_all => 'this build does not support MySQL' if must('--version') !~ /\bmysql\b/;

my $place = tempdir(TMPDIR => 1, CLEANUP => 1);
chmod 0755, $place;
for my $name (qw(own other))
{
	system( "openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=$name -addext subjectAltName=IP:127.0.0.1"
		  . " -keyout $place/$name.key -out $place/$name.pem >/dev/null 2>&1") == 0
	  or plan skip_all => 'there is no openssl';
	chmod 0644, "$place/$name.key", "$place/$name.pem";
}

my $server;

sub url { return "mysql://$_[0]:pass\@127.0.0.1:$server->{port}/app"; }

# Start a server.  The account "strict" can connect only with TLS, and "lax" also without it.
sub start_server
{
	$server = MysqlServer->new(tcp => 1, @_);
	$server->sql("CREATE USER lax IDENTIFIED BY 'pass'; CREATE USER strict IDENTIFIED BY 'pass' REQUIRE SSL;"
		  . 'GRANT ALL ON app.* TO lax, strict');
	must('install', $server->url);
	return;
}

sub connects
{
	my ($url, $what) = @_;
	my ($code, undef, $err) = run('status', $url);
	return is("$code $err", '0 ', $what);
}

sub is_refused
{
	my ($url, $pattern, $what) = @_;
	my ($code, undef, $err) = run('status', $url);
	return like("$code $err", $pattern, $what);
}

subtest 'a server without TLS' => sub {
	start_server();
	# MySQL needs the password itself at an account's first login, and rejects it in clear text.
	connects(url('lax'), 'by default, the client connects without TLS');
	connects(url('lax') . '?tls=off', '.. as with tls=off');
	$server->sql('FLUSH PRIVILEGES');
	is_refused(url('lax') . "?$_", qr/^5 .*(not encrypted|SSL is required)/, '.. but not if the URL requires TLS')
	  for 'tls=on', 'tls=verify', "tls_ca=$place/own.pem";

	local $ENV{LD_PRELOAD} = program('mysql_tls_default');
	connects($_, 'the default of Connector/C 3.4 does not require TLS')
	  for url('lax'), url('lax') . '?tls=off', $server->url;
	delete $ENV{LD_PRELOAD};
	$server->stop;
};

sub packet
{
	my ($number, $body) = @_;
	return pack('V', $number << 24 | length $body) . $body;
}

# Play a server without TLS, whose greeting names a plugin, and which then sends the given packets.  Return the
# client's exit status with its message, and the bytes that it has sent.
sub mock_login
{
	my ($parameters, $plugin, @packets) = @_;
	my $listener = IO::Socket::INET->new(Listen => 1, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
	my $child = start({}, 'status', 'mysql://pam:secret@127.0.0.1:' . $listener->sockport . "/app$parameters");
	my $client = $listener->accept or die "accept: $!";
	my $greeting = pack 'C Z* V Z9 v C v v C x10 Z13 Z*', 10, '8.0.30', 1, 'a' x 8, 0xf7ff, 33, 2, 0xff, 21, 'b' x 12,
	  $plugin;
	my $sent = '';
	local $SIG{PIPE} = 'IGNORE';

	unshift @packets, $greeting;
	for my $i (keys @packets)
	{
		syswrite $client, packet(2 * $i, $packets[$i]);
		sysread $client, $sent, 65536, length $sent;
	}
	close $client;
	my ($code, undef, $err) = finish($child);
	return ("$code $err", $sent);
}

subtest 'a server without TLS asks for the password in clear text' => sub {
	my %logins = (
		'in its greeting' => ['mysql_clear_password'],
		'after the greeting' => [ 'mysql_native_password', "\xfemysql_clear_password\0" ],
		'in a dialog' => [ 'caching_sha2_password', "\xfedialog\0\5Password: " ]);

	for my $how (sort keys %logins)
	{
		for ([ '', qr/^5 .*not encrypted.*tls=off/s ], [ '?tls=on', qr/^5 .*not encrypted/ ])
		{
			my ($result, $sent) = mock_login($_->[0], @{ $logins{$how} });
			like($result, $_->[1], "$how: the URL /app$_->[0] refuses it");
			unlike($sent, qr/secret/, '.. without sending the password');
		}
		like((mock_login('?tls=off', @{ $logins{$how} }))[1], qr/secret/, '.. but tls=off allows it');
	}
	# These plugins send the password itself if they take the connection for encrypted.
	for my $login ([ 'caching_sha2_password', "\1\4" ],
		['sha256_password'], [ 'mysql_native_password', "\xfesha256_password\0" . 'c' x 20 . "\0" ])
	{
		unlike((mock_login($_, @$login))[1], qr/secret/, "a login with SHA-256 reveals nothing to /app$_")
		  for '', '?tls=on';
	}
};

start_server(ssl_key => "$place/own.key", ssl_cert => "$place/own.pem");
my $url = url('strict');

subtest parameters => sub {
	connects($url, 'by default, the client uses TLS over TCP');
	connects(url('lax') . '?tls=off', 'tls=off connects');
	is_refused("$url?tls=off", qr/^5 .*Access denied/, '.. without TLS');
	is_refused(
		'mysql://strict:pass@localhost/app?socket=' . $server->socket,
		qr/^5 .*Access denied/,
		'a Unix socket has no TLS by default');
	for my $tls ('', 'tls=on&', 'tls=verify&')
	{
		connects("$url?${tls}tls_ca=$place/own.pem", "${tls}tls_ca accepts the authority's certificate");
		is_refused("$url?${tls}tls_ca=$place/other.pem", qr/^5 .*certificate/, '.. and refuses another one');
	}
	is_refused("$url?tls_ca=$place/own.pem" =~ s/127\.0\.0\.1/127.0.0.2/r, qr/^5 .*TLS/, 'tls_ca checks the host');
	is_refused("$url?tls_ca=$place/missing.pem", qr/^5 .*TLS/, 'tls_ca needs its file');
	is_refused("$url?tls_ca=", qr/^2 .*"tls_ca" is empty/, '.. and a value');
	is_refused("$url?tls=off&tls_ca=$place/own.pem", qr/^2 .*cannot be combined/, 'tls=off contradicts tls_ca');
	is_refused("$url?tls=off&tls=verify", qr/^2 .*two different values/, '.. and another tls');
};

subtest 'a server with TLS asks for the password in clear text' => sub {
	my $script = "$FindBin::Bin/mysql_tls_mock.py";

	for my $plugin (qw(mysql_native_password mysql_clear_password))
	{
		open(my $mock, '-|', '/usr/bin/python3', $script, $plugin, "$place/own.pem", "$place/own.key")
		  or die "$script: $!";
		chomp(my $port = readline $mock);
		run('status', "mysql://pam:secret\@127.0.0.1:$port/app");
		is(scalar readline $mock, "secret\n", "the password is sent with TLS if the greeting names $plugin");
		close $mock;
	}
};

subtest 'a server that stops answering during the login' => sub {
	my $listener = IO::Socket::INET->new(Listen => 1, LocalAddr => '127.0.0.1', Timeout => 60) or die "listen: $!";
	my $child = start({}, 'status', 'mysql://strict@127.0.0.1:' . $listener->sockport . '/app?connect_timeout=1');
	my $client = $listener->accept or die "accept: $!";
	my $upstream = IO::Socket::INET->new("127.0.0.1:$server->{port}") or die "connect: $!";
	my $sent = '';

	# Relay until the client sends its first encrypted record, which has the type 23.
	eventually
	{
		my $bytes;
		sysread($upstream, $bytes, 65536) and syswrite($client, $bytes) if IO::Select->new($upstream)->can_read(0);
		sysread($client, $sent, 65536) and syswrite($upstream, $sent) if IO::Select->new($client)->can_read(0);
		$sent =~ /\x17\x03\x03/ || has_ended($child);
	};
	eventually { has_ended($child) };
	like((finish($child))[2], qr/raise connect_timeout/, 'connect_timeout limits the wait');
};

subtest 'further connections' => sub {
	must('create-queue', $url, qw(jobs --form lease));
	must('subscribe', $url, qw(s jobs --lease 1s --transactional off --handler), 'DO SLEEP(:payload)');
	must('publish', $url, qw(jobs 600));
	my $worker = start({}, 'work', "$url?connect_timeout=2");

	$server->wait_for("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'", 1);
	my $attempt = $server->sql('SELECT attempt FROM jobs');
	my $lease = $server->sql('SELECT locked_until + INTERVAL 3 SECOND FROM jobs');
	ok(eventually { $server->sql("SELECT locked_until > '$lease' FROM jobs") eq '1' }, 'a lease is renewed');
	is($server->sql('SELECT attempt FROM jobs'), $attempt, '.. while the handler outlasts connect_timeout');
	like(overview($url), qr/"jobs"/, 'serve connects');
	must('cancel', $url, qw(jobs 1));
	ok(eventually { $server->sql("SELECT 1 FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep'") eq '' },
		'a cancel interrupts the handler');

	$server->kill_sessions("USER = 'strict'");
	must('publish', $url, qw(jobs 0));
	ok(eventually { $server->sql('SELECT outcome FROM jobs WHERE id = 2') eq 'completed' }, 'a worker reconnects');
	kill 'TERM', $worker->{pid};
	is((finish($worker))[0], 0, '.. and exits normally');
};

$server->stop;
done_testing();
