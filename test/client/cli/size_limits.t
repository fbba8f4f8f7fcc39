# The command line accepts input up to a limit of docs/limits.md, and refuses more under a cap on memory and time.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must program deadline on_each_engine);
use File::Temp qw(tempdir);
use IPC::Run ();
use Test::More;

my $PAYLOAD_REFUSAL = qr/^4 .*the payload must not exceed 100000000 bytes\n.*reference/;

sub outcome { return join ' ', (run(@_))[ 0, 2 ]; }

# Publish the output of a shell command with 512 MB of memory.  Return the exit code and the errors.
sub publish_capped
{
	my ($source, @arguments) = @_;
	my $cap = 'ulimit -v 524288;';
	my ($out, $err);

	# AddressSanitizer reserves terabytes of addresses, so it needs a cap of its own.
	$cap = '' if !IPC::Run::run([ 'sh', '-c', qq{$cap "\$0" --version}, program() ], \undef, \$out, \$err);
	local $ENV{ASAN_OPTIONS} = join ':', grep { defined } $ENV{ASAN_OPTIONS}, 'hard_rss_limit_mb=1024';
	IPC::Run::run([ 'sh', '-c', qq{$cap $source 2>/dev/null | "\$0" publish "\$@"}, program(), @arguments ],
		\undef, \$out, \$err, IPC::Run::timeout(deadline() - time()));
	return ($? >> 8) . " $err";
}

# Check a command whose arguments a function returns for a size.
sub has_limit
{
	my ($name, $limit, $arguments) = @_;
	my ($most) = $limit =~ /(\d+)/;

	like(outcome($arguments->($most + 1)), qr/^4 .*must not exceed $limit\n.*hint/, "$name above $limit is refused");
	is((run($arguments->($most)))[0], 0, '.. but not at the limit');
	return;
}

sub check_tasks
{
	my ($url, $sql, $server) = @_;
	my @publish = ('publish', $url, qw(jobs 1 --group g));

	like(publish_capped('cat /dev/zero', $url, qw(jobs - --group g)), $PAYLOAD_REFUSAL, 'endless input is refused');
	like(outcome(@publish, $_, 'k' x 2501), qr/^4 .*must not exceed 2500 bytes/, "a long $_ is refused")
	  for qw(--group --partition-key --unique-key);
	is($sql->('SELECT count(*) FROM jobs'), 0, '.. and nothing is stored');
	has_limit('--headers', '65536 bytes', sub { (@publish, '--headers', '{"a": "' . 'x' x ($_[0] - 9) . '"}') });
	if ($server)
	{
		my $levels = $server->is_mariadb ? 31 : 100;
		my $nested = sub { outcome('publish', $url, 'jobs', '[' x $_[0] . '"\\"["' . ']' x $_[0], qw(--group g)) };

		like(outcome(@publish, '--unique-key', 'k' x 256), qr/too long.*255 characters/s, 'the column limits a key');
		is($nested->($levels - 1), '0 ', 'a payload may be nested');
		like($nested->($levels + 1), qr/^[14] .*(?:31 levels|maximum depth)/, '.. but not too deeply');
		return;
	}
	is(outcome(@publish, map { ($_, 'k' x 2500) } qw(--group --partition-key --unique-key)),
		'0 ', 'keys may reach the limit');

	# A missing queue shows that the input was accepted, and saves writing it.
	like(publish_capped('head -c 100000000 /dev/zero', $url, qw(missing -)), qr/^3 /, 'so may the input');
	like(publish_capped('head -c 100000001 /dev/zero', $url, qw(missing -)), $PAYLOAD_REFUSAL, '.. but no byte more');
	return;
}

sub check_definitions
{
	my ($url, $sql, $server) = @_;
	my @locked = qw(--form advisory_lock --lock-key);
	my @handler = ('--handler', 'SELECT 1');

	has_limit('a lock key', '700 bytes', sub { ('create-queue', $url, 'long', @locked, 'x' x ($_[0] - 4) . '{id}') });
	has_limit('a lock key', '32 columns', sub { ('create-queue', $url, 'wide', @locked, '{{{id}' x $_[0]) });
	like(
		outcome('attach', $url, qw(jobs --id id --delete-finished --lock-key), '{id}' x 30_000),
		qr/^4 .*700 bytes/,
		'attach has the same limit');
	has_limit('a name', '190 characters', sub { ('subscribe', $url, "\xC3\xA9" x $_[0], 'jobs', @handler) });
	has_limit('a schedule', '16384 bytes',
		sub { ('subscribe', $url, 'often', '--schedule', '1' . ' ' x ($_[0] - 2) . 'h', @handler) });

	if ($server)
	{
		has_limit('a handler', '65535 bytes',
			sub { ('subscribe', $url, qw(wide wide --handler), 'SELECT' . ' ' x ($_[0] - 7) . '1') });
		return;
	}
	must('subscribe', $url, qw(long long), @handler);
	must('publish', $url, qw(long 1));
	$sql->(q{UPDATE ruststream_queue SET lock_key = lock_key || lock_key WHERE name = 'long'});
	must('work', $url, qw(long --drain));
	is($sql->('SELECT outcome FROM long'), 'completed', 'a stored lock key may be longer');
	return;
}

on_each_engine
{
	must('create-queue', $_[0], qw(jobs --groups --partition-key --unique-key));
	check_tasks(@_);
	check_definitions(@_);
};

SKIP:
{
	skip 'this build does not support PostgreSQL', 1 if must('--version') !~ /\bpostgres\b/;
	# The command reads its input before it connects, so the directory needs no server.
	like(publish_capped('cat /dev/zero', 'postgres:///app?host=' . tempdir(CLEANUP => 1), qw(jobs -)),
		$PAYLOAD_REFUSAL, 'endless input is refused for PostgreSQL too');
}

done_testing();
