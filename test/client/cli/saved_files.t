# The command line accepts files as editors save them: with a byte order mark, CRLF, blank lines and spaces.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must start finish program eventually has_ended on_each_engine);
use Encode qw(encode);
use File::Temp qw(tempdir);
use HTTP::Tiny;
use IPC::Run ();
use ServeTest;
use Test::More;

my $BOM = "\xEF\xBB\xBF";
my $UTF16 = qr/is encoded in UTF-16.*as UTF-8/s;
my $WINDOWS = "Jos\xE9 Ren\xE9e";
my $place = tempdir(CLEANUP => 1);
local $ENV{no_proxy} = '*';

sub saved { return "$BOM\r\n \t\r\n  $_[0] \r\n\r\n"; }

# Return a text in UTF-16 of both byte orders, with and without a byte order mark.
sub in_utf16
{
	my ($text) = @_;
	return map { (encode($_, "\x{FEFF}$text"), encode($_, $text)) } qw(UTF-16LE UTF-16BE);
}

# Return "$(cat FILE)" for a file in UTF-16.  The shell drops the zero bytes.
sub substituted_utf16 { return "\xFF\xFE$_[0]"; }

# Write a file, and return the argument that names it.
sub url_file
{
	open(my $out, '>:raw', "$place/url") or die "$place/url: $!";
	print $out $_[0];
	close $out or die "$place/url: $!";
	return "\@$place/url";
}

# Run a command with environment variables.  Return its exit code and its errors.
sub outcome { return join ' ', (finish(start(@_)))[ 0, 2 ]; }

# Publish from standard input, and return the errors.
sub publish
{
	my ($url, $table, $payload, @options) = @_;
	IPC::Run::run([ program(), 'publish', $url, $table, '-', @options ], \$payload, \my $out, \my $err);
	return $err;
}

sub check_urls
{
	my ($url) = @_;

	is(outcome({}, 'status', url_file($_)), '0 ', 'a URL in a file') for saved($url), "$BOM$url", "\r$url\rmore\r";
	is(outcome({ RUSTSTREAM_URL => saved($url) }, qw(status -)), '0 ', '.. in the environment');
	is(outcome({}, 'status', saved($url)), '0 ', '.. as an argument');
	like(outcome({}, 'status', url_file($_)), $UTF16, '.. but not in UTF-16') for in_utf16("$url\r\n");
	like(outcome({ RUSTSTREAM_URL => "$_$url$_" }, qw(status -)), qr/has quotes around it/, '.. nor in quotes')
	  for q{"}, q{'};
	like(outcome({}, 'status', url_file(saved(''))), qr/^2 .*it is empty/, 'a blank file has no URL');
	like(outcome({}, 'status', url_file($url . 'x' x 10000)), qr/^2 .*too long/, 'a long URL is not truncated');
	return;
}

# The URL names an account whose password is "pass word".
sub check_password
{
	my ($url) = @_;

	is(outcome({ RUSTSTREAM_PASSWORD => saved('pass word') }, 'status', $url), '0 ', 'a password');
	like(outcome({ RUSTSTREAM_PASSWORD => 'password' }, 'status', $url), qr/^5 /, '.. keeps its inner space');
	like(outcome({ RUSTSTREAM_PASSWORD => substituted_utf16('pass word') }, 'status', $url),
		$UTF16, '.. and must not be UTF-16');
	return;
}

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $take = sub {
		my $payload = $sql->("SELECT HEX(payload) FROM $_[0]");
		$sql->("DELETE FROM $_[0]");
		return pack 'H*', $payload;
	};

	check_urls($url);
	if ($server)
	{
		$sql->("CREATE USER saver IDENTIFIED BY 'pass word'; GRANT ALL ON app.* TO saver");
		check_password($url =~ s/root@/saver@/r);
	}

	must('create-queue', $url, $_, '--payload-type', $_ eq 'texts' ? 'TEXT' : 'BLOB') for qw(texts bytes);
	is(publish($url, 'texts', saved(qq({"a":\r\n" b "}))) . $take->('texts'), qq({"a":\r\n" b "}), 'a JSON payload');
	is(publish($url, 'texts', " {}\n") . $take->('texts'), " {}\n", '.. keeps its spaces if it has no mark');
	is(publish($url, 'texts', saved('words')) . $take->('texts'), saved('words'), 'other text stays unchanged');
	is(publish($url, 'bytes', $_) . $take->('bytes'), $_, 'so do bytes') for saved('{}'), in_utf16('{}');
	like(publish($url, 'texts', $_), $UTF16, 'JSON in UTF-16 is refused') for in_utf16("\r\n{}");
	like(publish($url, 'texts', $_), qr/"payload" is not UTF-8.*BLOB/s, 'so is any other text that is not UTF-8')
	  for $WINDOWS, qq({"to": "$WINDOWS"}\r\n), "\xFF\xFE\0\1";
	is(publish($url, 'bytes', $WINDOWS) . $take->('bytes'), $WINDOWS, '.. except in a BLOB');
	must('create-queue', $url, qw(keyed --groups --partition-key --unique-key));
	like(publish($url, 'keyed', '{}', qw(--group g), $_, $WINDOWS), qr/is not UTF-8/, "$_ must be UTF-8")
	  for qw(--group --partition-key --unique-key);
	like(publish($url, 'keyed', '{}', qw(--group g --headers), qq({"a": "$WINDOWS"})), qr/decode/, 'so must headers');

	for my $words (
		[ 's', '--handler', "SELECT '$WINDOWS'" ],
		[ 's', '--exec', "echo $WINDOWS" ],
		[ $WINDOWS, '--handler', 'SELECT 1' ],
		[ 's', '--handler', 'SELECT 1', '--group', $WINDOWS ])
	{
		like(
			outcome({}, 'subscribe', $url, $words->[0], 'keyed', @$words[ 1 .. $#$words ]),
			qr/is not UTF-8/,
			'.. and each text of a subscription');
	}
	like(outcome({}, 'create-queue', $url, $WINDOWS), qr/is not UTF-8/, '.. and the name of a queue');
	is($sql->('SELECT COUNT(*) FROM keyed; SELECT COUNT(*) FROM ruststream_subscription'), "0\n0", 'none is stored');

	must('create-queue', $url, qw(jobs --form lease));
	$sql->('CREATE TABLE effect (word TEXT)');
	must(
		'subscribe', $url,
		qw(s jobs --handler),
		saved("--\r\n-- a comment\r\nINSERT INTO effect\r\nVALUES ('a\r\nb');\r\nDELETE FROM texts;"));
	is(publish($url, 'jobs', saved('{}'), '--headers', saved('{"a": "b"}')), '', 'headers');
	must('work', url_file(saved($url)), qw(s --drain));
	is(pack('H*', $sql->('SELECT HEX(word) FROM effect')), "a\r\nb", 'a handler keeps CRLF in its string constant');
	like(outcome({}, 'subscribe', $url, qw(s jobs --handler), substituted_utf16('SELECT 1')),
		$UTF16, '.. and must not be UTF-16');
	my $script = saved("true <<END\r\nIt's a lone quote.\r\nEND\r\necho ran >>$place/ran");
	unlink "$place/ran";
	must('subscribe', $url, qw(s jobs --exec), $script);
	for my $stored ('as subscribe stores it', 'as SQL stores it')
	{
		must('publish', $url, qw(jobs 1));
		is(outcome({}, 'work', $url, qw(s --drain --allow-exec), $script) =~ s/ .*//sr, 0, "a program $stored");
		$script = " echo ran >>$place/ran ";
		$sql->("UPDATE ruststream_subscription SET program = '$script'");
	}
	is(ClientTest::contents("$place/ran"), "ran\nran\n", '.. is allowed by the same text');
	must('subscribe', $url, qw(tick --schedule), saved('0 3 * * *'), '--url', saved('http://127.0.0.1/tick'));
	is($sql->(q{SELECT program FROM ruststream_subscription WHERE schedule = '0 3 * * *'}),
		'http://127.0.0.1/tick', "a schedule and a receiver's URL");
	like(
		outcome({}, 'subscribe', $url, qw(s jobs --url "http://127.0.0.1/")),
		qr/has quotes around it/,
		'.. which must not have quotes');
	$sql->(qq{UPDATE ruststream_subscription SET schedule = '\r\n0 4 * * *\r\n' WHERE name = 'tick'});
	unlike(must('status', $url), qr/broken/, 'a schedule that SQL stores with CRLF');

	for my $time ([ '5m', 300 ], [ '5min', 300 ], [ '1h30m', 5400 ], [ '1.5 Hours', 5400 ], [ '2000ms', 2 ])
	{
		must('subscribe', $url, qw(tick --exec true --schedule), $time->[0], '--timeout', $time->[0]);
		is( $sql->(q{SELECT timeout_ms FROM ruststream_subscription WHERE name = 'tick'}),
			1000 * $time->[1],
			"$time->[0] is both a schedule and the value of an option");
	}

	like(outcome({}, 'create-queue', $url, qw(kept --retention 6M)), qr/^2 .*takes a time/, 'M could mean months');

	open(my $out, '>:raw', "$place/job.sh") or die "$place/job.sh: $!";
	print $out "#!/bin/sh\r\ntrue\r\n";
	close $out;
	chmod 0755, "$place/job.sh";
	must('publish', $url, qw(jobs 2));
	for my $command ("$place/job.sh", "sh $place/job.sh")
	{
		must('subscribe', $url, qw(s jobs --exec), $command);
		like(
			outcome({}, 'work', $url, qw(s --drain --allow-exec), $command),
			qr/job\.sh.*CRLF.*with LF/s,
			"the worker names a script's CRLF");
	}
	is($sql->('SELECT attempt FROM jobs WHERE processed_at IS NULL'), 1, '.. which costs no attempt');
};

subtest postgres => sub {
	my $url = server()->url =~ s/postgres@/app@/r;
	my ($rules) = server()->sql('postgres', 'SHOW hba_file');
	my $lines = ClientTest::contents($rules);

	check_urls($url);
	server()->sql('postgres', "CREATE ROLE saver LOGIN PASSWORD 'pass word' IN ROLE app");
	open(my $out, '>', $rules) or die "$rules: $!";
	print $out "local all saver scram-sha-256\n$lines";
	close $out;
	server()->set(work_mem => '5MB');    # This waits for the reload.
	check_password($url =~ s/app@/saver@/r);

	must('create-queue', $url, qw(jobs --form lease));
	like(publish($url, 'jobs', $_), $UTF16, 'a payload in UTF-16 is refused') for in_utf16('{}');
	is(publish($url, 'jobs', saved('{"a": 1}'), '--headers', saved('{"a": "b"}')), '', 'a payload and headers');
	must('subscribe', $url, qw(s jobs));
	my $script = <<"END" =~ s/\n/\r\n/gr;
# A comment's quote begins no string.
cat \\
  >$place/seen
printf %s 'a
b' "c\\"
d" \\' e#'
' >>$place/seen
printf '${BOM}discard\\r\\n' >"\$RUSTSTREAM_OUTCOME"
END
	must('work', $url, qw(s --drain --exec), saved($script));
	is(ClientTest::contents("$place/seen"), qq({"a": 1}a\r\nbc"\r\nd'e#\r\n),
		'a program keeps CRLF only in its quotes');
	is(app('SELECT outcome FROM jobs'), 'discarded', '.. and writes its outcome');

	app('CREATE FUNCTION handle(jobs) RETURNS void LANGUAGE sql AS $$ $$');
	must('unsubscribe', $url, 's');
	is(outcome({}, 'subscribe', $url, qw(s jobs --handler), saved('handle')) =~ s/ .*//sr, 0, 'a handler');

	my $token = 't' x 32;
	my $child = start({ RUSTSTREAM_TOKEN => saved($token) }, 'serve', $url, qw(--port 0));
	my $address;
	eventually { ($address) = ClientTest::contents("$child->{files}.out") =~ m{^http://(\S+)\n} or has_ended($child) };
	is(HTTP::Tiny->new->get("http://any:$token\@${address}api/overview")->{status}, 200, 'the token of serve');
	kill 'TERM', $child->{pid};
	finish($child);
};

done_testing();
