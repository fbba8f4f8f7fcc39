# The examples of the README, and of the client's guides and reference, on each engine.
# second_job.t runs the reference's trigger, order.t its columns, and http.t its webhooks.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest;
use File::Temp qw(tempdir);
use Test::More;

my $REFERENCE = 'editions/client-reference.md';

# Return a function that runs shell commands in a new directory, and returns their exit status and output.
# $variables is the line of an example that sets "url" and "sql".  With a server, they name a new database instead.
sub new_shell
{
	my ($variables, $server, $database) = @_;
	my $place = tempdir(CLEANUP => 1);

	symlink(program(), "$place/ruststream") or die "symlink: $!";
	if ($server)
	{
		$server->sql("CREATE DATABASE $database");
		$variables = sprintf "url='%s' sql='%s'", $server->url =~ s{/app\?}{/$database?}r, join ' ',
		  $server->client($database, '-Ne');
	}
	return sub {
		open(my $shell, '-|', 'sh', '-ec', "cd '$place'; PATH=.:\$PATH; exec 2>&1\n$variables\n$_[0]") or die "sh: $!";
		my $output = join '', <$shell>;
		close $shell;
		return ($?, $output);
	};
}

# Run the commands of a page in docs/editions, and compare the output that it shows.  Return their shell.
sub follow_guide
{
	my ($page, $server) = @_;
	my $commands = join '', documented("editions/$page.md", qr/(.*)/s) =~ /^```\n(\$ .*?)^```$/msg;
	my (undef, $variables, @steps) = split /^\$[ ]/m, $commands;
	my $shell = new_shell($variables, $server, "guide_$page");

	ok(@steps, "$page.md has commands");
	for my $step (@steps)
	{
		my ($command, $printed) = $step =~ /\A([^\n]+\n(?:[ ][^\n]*\n)*)(.*)\z/s;
		my ($status, $output) = $shell->($command);
		ok($status == 0 && ($printed eq '' || $output eq $printed), "$page.md: " . ($command =~ /^(\S+ \S+)/)[0])
		  or diag($output);
	}
	return $shell;
}

on_each_engine
{
	my ($url, $sql, $server) = @_;

	my ($variables, $commands) = split /\n/, documented('../README.md', qr/^```sh\n(url=.*?)^```$/ms), 2;
	like(
		join(' ', new_shell($variables, $server, 'readme')->($commands)),
		qr/\A0 .*of which 0 failed\n1\n\z/s,
		"the README's commands deliver a task");

	my $shell = follow_guide('client', $server);
	follow_guide('mysql', $server) if $server;

	# The reference's commands.  Its workers would not end, so http.t and schedule.t test the deliveries.
	$shell->('ruststream create-queue $url outbox --form lease; $sql "CREATE TABLE session (expires DATETIME)"');
	for my $name (qw(webhook cleanup))
	{
		my $command = documented($REFERENCE, qr/^(ruststream subscribe sqlite:app.db $name .*?[^\\])$/ms);
		my ($status, $output) = $shell->($command =~ s/sqlite:app.db/\$url/r);
		is($status, 0, "the reference subscribes $name") or diag($output);
	}

	like((run('publish', $url, 'hooks'))[2], qr/hint: Run create-queue/, 'the hint for a missing queue');
	if ($server)
	{
		my @subscribe = ('subscribe', $url, qw(hooks hooks --url http://localhost/));
		must('create-queue', $url, 'hooks');
		my ($column) = (run(@subscribe))[2] =~ /--form lease.* such as (.*)\./ or die 'the hint names no column';
		$sql->("ALTER TABLE hooks ADD $column");
		must('create-queue', $url, qw(hooks --form lease));
		is((run(@subscribe))[0], 0, 'the hint for a URL gives leases to an existing queue');
		must('unsubscribe', $url, 'hooks');
	}

	# The column's collation differs from that of the connection, which must not spoil a comparison.
	must('create-queue', $url, 'jobs');
	$sql->('CREATE TABLE sent (value TEXT)' . ($server ? ' COLLATE utf8mb4_unicode_ci' : ''));
	my $deliver = sub {
		my ($payload, @handler) = @_;
		must('subscribe', $url, qw(s jobs --max-attempts 1 --handler), @handler);
		must('publish', $url, 'jobs', $payload, '--headers', '{"trace": "t"}');
		my $log = (run('work', $url, '--drain'))[2];
		diag($log) if $log !~ /of which 0 failed/;
		return pack 'H*', $sql->('SELECT HEX(value) FROM sent; DELETE FROM sent');
	};
	my $batch = documented($REFERENCE, $server ? qr/^(INSERT .* JSON_TABLE.*)/m : qr/^(INSERT .* json_each.*)/m);
	is($deliver->(7, $batch, qw(--batch-size 2 --transactional off)), 7, "the reference's batch handler");

	my $text = "\xc3\xa9\xf0\x9f\x98\x80";
	my $payload = qq({"to": "ada", "items": [4], "a-b": {"c": "$text"}, "none": null, "word": "null"});
	my %fields = (
		q{:payload ->> 'to'} => 'ada',
		q{:payload->>'$.items[0]' + 1} => 5,
		q{:headers ->> 'trace'} => 't',
		q{:payload -> '$."a-b"' /* ; */ ->> 'c'} => $text,
		q{:payload -> 'to'} => '"ada"',
		q{COALESCE(:payload ->> 'none', :payload ->> 'missing', 'nothing')} => 'nothing',
		q{:payload ->> 'word'} => 'null',
		q{COUNT(*) FROM sent WHERE value = :payload ->> 'to'} => 0,
		q{':payload ->> 1'} => ':payload ->> 1',
		$server
		? ( q{json_value( :payload, '$.to')} => 'ada',
			q{COUNT(*) FROM sent WHERE value = JSON_VALUE(:payload, '$.to')} => 0)
		: ());
	is($deliver->($payload, "INSERT INTO sent SELECT $_"), $fields{$_}, "a handler reads $_") for sort keys %fields;
};

done_testing();
