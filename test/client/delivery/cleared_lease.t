# On each database, a program or a receiver that clears its own lease fails that attempt.  The test itself is the web
# server, and the program passes its task on to it.  Also, a task becomes dead although its headers refuse the reason.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use IO::Select;
use IO::Socket::INET;
use ServeTest;
use Test::More;

my $listener = IO::Socket::INET->new(Listen => 20, LocalAddr => '127.0.0.1') or die "listen: $!";
my $address = 'http://127.0.0.1:' . $listener->sockport;
local $ENV{RUSTSTREAM_HTTP_SECRET} = 'whsec_c2VjcmV0';
local $ENV{no_proxy} = '*';

my %HANDLER = (
	program =>
	  [ '--exec', qq{$^X -MHTTP::Tiny -e 'exit !HTTP::Tiny->new->post("$address", {content => <STDIN>})->{success}'} ],
	url => [ '--url', $address ]);
my $CLEARED = qr/the task's lease was cleared while its handler ran/;

my ($url, $sql, $is_postgres);
my $name = 'qaa';    # of the current queue and its subscription
my @work_options;

sub ask { return $sql->(@_) =~ tr/|\t\n/  ,/r; }
sub outcomes { return ask("SELECT COALESCE(outcome, 'open') FROM $name ORDER BY id"); }
sub work { return start({}, 'work', $url, $name, qw(--grace 0), @work_options); }
sub set_lease { return ask("UPDATE $name SET locked_until = $_[0] WHERE id = 1"); }

sub failures
{
	my $table = $is_postgres ? 'ruststream.failure' : 'ruststream_failure';
	return ask("SELECT $_[0] FROM $table WHERE subscription = '$name' ORDER BY attempt");
}

# Create a queue with the tasks 1 and 2, and subscribe.
sub fresh
{
	my ($kind, @options) = @_;

	@work_options = $is_postgres ? @{ $HANDLER{$kind} } : ();
	must('create-queue', $url, ++$name, qw(--form lease));
	must('subscribe', $url, $name, $name, qw(--poll-interval 100ms), @options,
		$is_postgres ? () : @{ $HANDLER{$kind} });
	must('publish', $url, $name, $_) for 1, 2;
	return;
}

sub answer
{
	my ($socket, $status) = @_;

	local $SIG{PIPE} = 'IGNORE';
	print {$socket} "HTTP/1.1 $status X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
	close $socket;
	return;
}

# Serve requests until a condition holds, and return the number of starts of task 1.  $handle gets their connections.
sub serve_until
{
	my ($is_done, $handle) = @_;
	my $starts = 0;

	eventually
	{
		while (IO::Select->new($listener)->can_read(0))
		{
			my $socket = $listener->accept;
			my $head = do { local $/ = "\r\n\r\n"; readline $socket }
			  // next;

			read($socket, my $body, ($head =~ /^Content-Length: (\d+)/mi)[0]);
			if ($body !~ /^1/)
			{
				answer($socket, 200);
				next;
			}
			$starts++;
			$handle->($socket);
			last if $is_done->();
		}
		$is_done->();
	};
	return $starts;
}

sub stop_workers
{
	kill 'TERM', $_->{pid} for @_;
	finish($_) for @_;
	return;
}

# Without a status, the handler runs until its worker stops it.
sub check_attempts
{
	my ($kind, $lease, $status) = @_;
	my @open;
	my $handle = sub { set_lease($lease); $status ? answer($_[0], $status) : push @open, $_[0] };

	fresh($kind, qw(--max-attempts 2 --retry-delay 1h --workers 3), $status ? () : qw(--lease 3s));
	my $worker = work();
	my $starts = serve_until(sub { failures('attempt') ne '' && outcomes() =~ /completed/ }, $handle);
	is("$starts " . outcomes(), '1 open,completed', "$kind, $lease, answer $status: the next task runs");
	like(failures('message'), $CLEARED, '.. and the attempt has failed');
	is(ask("SELECT count(*) FROM $name WHERE retry_after > (SELECT max(processed_at) FROM $name)"),
		1, '.. with a backoff');
	ask("UPDATE $name SET retry_after = '2001-01-01 00:00:00' WHERE id = 1");
	$starts += serve_until(sub { outcomes() =~ /dead/ }, $handle);
	is("$starts " . failures('attempt'), '2 1,2', '.. until max_attempts');
	stop_workers($worker);
	return;
}

sub check_delayed_row
{
	my $due = "'2037-01-01 00:00:00'";

	fresh('url', qw(--max-attempts 2));
	my $worker = work();
	serve_until(sub { failures('attempt') ne '' }, sub { set_lease("NULL, retry_after = $due"); answer($_[0], 200) });
	is(failures('attempt') . ' ' . ask("SELECT id FROM $name WHERE retry_after = $due"),
		'1 1', 'a row that was delayed meanwhile keeps its due time, and the attempt has failed');
	stop_workers($worker);
	return;
}

# Two processes take the task from each other: each start answers only when the next one has begun.
sub check_overtaking
{
	my $previous;

	fresh('url', qw(--max-attempts 3 --retry-delay 1ms));
	my @workers = (work(), work());
	my $starts = serve_until(
		sub { outcomes() eq 'dead,completed' },
		sub {
			set_lease('NULL');
			answer($previous, 200) if $previous;
			$previous = $_[0];
		});
	is("$starts " . outcomes(), '3 dead,completed', 'max_attempts holds if workers overtake each other');
	stop_workers(@workers);
	return;
}

sub check_headers
{
	my ($mysql, @destination) = @_;

	must('create-queue', $url, ++$name, qw(--form lease --groups));
	ask($mysql
		? "ALTER TABLE $name MODIFY headers TEXT, ADD CHECK (length(headers) <= 13)"
		: "ALTER TABLE $name ADD COLUMN unused INTEGER CHECK (length(headers) <= 13)");
	must('subscribe', $url, $name, $name, qw(--group g --max-attempts 1), @destination, '--exec',
		'echo no >&2; exit 1');
	ask("INSERT INTO $name (group_name, payload, headers) VALUES ('g', '1', '$_')") for '{"mine": "a"}', '[]';
	run('work', $url, $name, '--drain');
	is( ask("SELECT headers FROM $name WHERE outcome = 'dead' OR group_name = 'graves' ORDER BY id"),
		'{"mine": "a"},[]',
		"a task becomes dead without a note (@destination)");
	return;
}

sub check_leases
{
	check_attempts('program', 'NULL', 500);
	# Only on PostgreSQL does a worker stop a program that has lost its lease.
	check_attempts('program', "'2001-01-01 00:00:00'", $is_postgres ? 0 : 200);
	check_attempts('url', 'NULL', $_) for 200, 0;
	check_delayed_row();
	check_overtaking();
	return;
}

on_each_engine
{
	($url, $sql, my $mysql) = @_;
	check_leases();
	check_headers($mysql);
	check_headers($mysql, qw(--dead-letter graves));
};

($url, $sql, $is_postgres) = (server()->url =~ s/postgres@/app@/r, \&app, 1);
check_leases();

done_testing();
