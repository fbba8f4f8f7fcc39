# The examples of the client's guides and reference, on each engine.
# second_job.t runs the reference's trigger, order.t its columns, programs.t its script, and http.t its webhooks.
# orms.t runs the Python in the guide for SQLite.  schema_dump.t runs the scripts for deployments.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp qw(tempdir);
use POSIX qw(strftime);
use Test::More;

my $REFERENCE = 'command-line.md';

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

# Return the output of a shell's commands, and die if they fail.
sub output_of
{
	my ($shell, $commands) = @_;
	my ($status, $output) = $shell->($commands);

	die "$commands: $output" if $status != 0;
	return $output =~ s/\n\z//r;
}

# Return a function that formats a Unix time as a literal, in a zone that is some hours ahead of UTC.
sub form
{
	my ($format, $hours) = @_;
	return sub { strftime("'$format'", gmtime($_[0] + 3600 * ($hours // 0))) };
}

# Check that the latest run of a guide's schedule deletes only the rows that expired before it.  Each of the forms gives
# a row that expires a second before the run, one that expires with it, and one that expires a second later.
sub cleans_up
{
	my ($shell, $name, $table, $what, @forms) = @_;
	my ($run, $left);
	my $latest = sub { time() - (time() - 3 * 3600) % 86400 };

	# Repeat the check if the clock passes 03:00 meanwhile.
	do
	{
		$run = $latest->();
		my $id = 0;
		my $rows = join ', ', map {
			my $form = $_;
			map { '(' . $id++ . ', ' . $form->($run + $_) . ')' } -1, 0, 1
		} @forms;
		my $time = form('%F %T')->($run);

		output_of($shell, <<"SHELL");
\$sql "DELETE FROM $table; INSERT INTO $table VALUES $rows;
	UPDATE ruststream_schedule SET run_at = $time, due = $time WHERE name = '$name'"
ruststream work \$url $name --drain
SHELL
		$left = output_of($shell, qq{\$sql "SELECT id FROM $table ORDER BY id"});
	} until $run == $latest->();
	return is($left, join("\n", grep { $_ % 3 } 0 .. 3 * @forms - 1), $what);
}

sub follow_sqlite_guide
{
	my $shell = follow_guide('sqlite');

	is( output_of($shell, '$sql "SELECT recipient FROM sent ORDER BY 1; SELECT message FROM ruststream_failure"'),
		"ada\@example.org\nbob\@example.org\ncy\@example.org\nno address",
		'sqlite.md: each task has its effect once');
	my $guarded = documented('editions/sqlite.md', qr/--handler ("[^"]*'no address'[^"]*")/);
	is(output_of($shell, <<"SHELL"), 'completed', 'sqlite.md: the handler with a guard waits for its table');
ruststream create-queue \$url newsletter
ruststream subscribe \$url newsletter newsletter --max-attempts 1 --handler $guarded
\$sql "INSERT INTO newsletter (payload) VALUES (json_object('to', 'di')); ALTER TABLE sent RENAME TO old"
ruststream work \$url newsletter --drain 2>/dev/null || true
\$sql "ALTER TABLE old RENAME TO sent"
ruststream work \$url newsletter --drain 2>/dev/null
\$sql "SELECT outcome FROM newsletter"
SHELL
	cleans_up(
		$shell,
		'cleanup',
		'session',
		'sqlite.md: the schedule reads each form of a time',
		(map { form($_) } '%F %T', '%F %T.000000', '%FT%TZ', '%FT%T.000+00:00'),
		form('%FT%T+09:00', 9),
		form('%F %T-08:00', -8),
		sub { "julianday($_[0], 'unixepoch')" });
	cleans_up($shell, 'seconds', 'token', '.. the second one reads Unix times', sub { $_[0] });
	cleans_up($shell, 'milliseconds', 'cache', '.. and the third one milliseconds', sub { $_[0] * 1000 });
	is(output_of($shell, <<'SHELL'), 2, '.. the first one keeps valid Unix times');
$sql "DELETE FROM session; INSERT INTO session (expires) VALUES (unixepoch() + 3600), (unixepoch() * 1000 + 3600000);
	UPDATE ruststream_schedule SET run_at = '2020-01-01 03:00:00', due = '2020-01-01 03:00:00'"
ruststream work $url cleanup --drain 2>/dev/null
$sql "SELECT count(*) FROM session"
SHELL
	return;
}

sub follow_mysql_guide
{
	my ($server) = @_;
	my $shell = follow_guide('mysql', $server);
	my %zones = ('+00:00' => 0, '+09:00' => 9, '-08:00' => -8);
	my $in_utc = documented('editions/mysql.md', qr/`(CONVERT_TZ.*?)`/);

	is( output_of($shell, '$sql "SELECT address FROM sent ORDER BY 1"'),
		"ada\@example.org\nbob\@example.org\ncy\@example.org",
		'mysql.md: each task has its effect once');
	my $consents = documented('editions/mysql.md', qr/`(IF\(:payload ->> 'consent'.*?)`/);
	is(output_of($shell, <<"SHELL"), "completed\ndiscarded", 'mysql.md: the condition reads a boolean');
ruststream create-queue \$url newsletter
ruststream subscribe \$url newsletter newsletter --handler "SET \@ruststream_outcome = $consents"
\$sql "INSERT INTO newsletter (payload) VALUES (JSON_OBJECT('consent', TRUE)), (JSON_OBJECT('consent', FALSE))"
ruststream work \$url newsletter --drain 2>/dev/null
\$sql "SELECT outcome FROM newsletter ORDER BY id"
SHELL
	output_of($shell,
		qq{ruststream subscribe \$url utc --schedule '0 3 * * *' --handler "DELETE FROM session WHERE expires < $in_utc"}
	);

	for my $zone (sort keys %zones)
	{
		$server->sql("SET GLOBAL time_zone = '$zone'");
		cleans_up($shell, 'cleanup', 'session', "mysql.md: the schedule at $zone", form('%F %T', $zones{$zone}));
		cleans_up($shell, 'utc', 'session', '.. and its variant for UTC', form('%F %T'));
	}
	$server->sql('SET GLOBAL time_zone = DEFAULT');
	return;
}

on_each_engine
{
	my ($url, $sql, $server) = @_;

	my ($variables, $commands) = split /\n/, documented('editions/client.md', qr/^```sh\n(url=.*?)^```$/ms), 2;
	like(
		join(' ', new_shell($variables, $server, 'readme')->($commands)),
		qr/\A0 .*of which 0 failed\n1\n\z/s,
		'client.md: the check of the build delivers a task');

	my $shell = follow_guide('client', $server);
	is(output_of($shell, 'cat reports.txt'), '{}', 'client.md: the program gets its payload once');
	is(output_of($shell, '$sql "SELECT outcome FROM email ORDER BY id"'),
		"completed\ncancelled", '.. cancel ends its task');
	is(output_of($shell, <<'SHELL'), "1\n2", '.. and the attached table keeps its rows, and delivers only new ones');
$sql "INSERT INTO orders (id, invoiced_at) VALUES (1, NULL), (2, '2020-01-01 00:00:00')"
ruststream subscribe $url invoice orders --exec 'echo $RUSTSTREAM_ID >>invoices' 2>/dev/null
ruststream work $url invoice --drain --allow-exec 'echo $RUSTSTREAM_ID >>invoices' 2>/dev/null
cat invoices
$sql "SELECT COUNT(invoiced_at) FROM orders"
SHELL
	$server ? follow_mysql_guide($server) : follow_sqlite_guide();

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
	my @options = split ' ', documented($REFERENCE, qr/`(--batch-size 100 --transactional .*?)`/);
	must('create-queue', $url, qw(bytes --form lease --payload-type), $server ? 'LONGBLOB' : 'BLOB');
	must('subscribe', $url, qw(batch bytes --handler), $batch, @options);
	$sql->("INSERT INTO bytes (payload) VALUES (x'37'), (x'FF'), (x'C3A9225C')");
	must('work', $url, qw(batch --drain));
	is($sql->("SELECT COALESCE(HEX(value), 'NULL') FROM sent ORDER BY 1; DELETE FROM sent"),
		"37\nC3A9225C", "the reference's batch handler stores each text, and no NULL");
	is($sql->('SELECT outcome FROM bytes ORDER BY id'),
		"completed\ndead\ncompleted", '.. and a payload that is not UTF-8 stays as a dead task');

	must('subscribe', $url, qw(batch bytes --batch-size 2 --exec cat));
	$sql->(q{INSERT INTO bytes (id, headers, payload) VALUES (17, '{"trace":"a"}', '...')});
	my $line = documented($REFERENCE, qr/^(\{"id".*)/m);
	my $time_and_hash = qr/\@[0-9]{13}\@[0-9a-f]{8}/;
	my ($documented) = $line =~ /($time_and_hash)/;
	# MySQL adds spaces to stored JSON, and the key has the time of the INSERT and the hash of this queue's name.
	like((run('work', $url, qw(batch --drain)))[2] =~ s/": /":/gr =~ s/$time_and_hash/$documented/r,
		qr/\Q$line\E$/m, "a batch's program gets the reference's line");

	must('publish', $url, qw(bytes 1), split ' ', documented($REFERENCE, qr/`publish (--run-at .*?)`/));
	like($sql->('SELECT retry_after FROM bytes WHERE id > 17'), qr/^2030-01-31 11:00:00/, '--run-at converts to UTC');
	must('unsubscribe', $url, 'batch');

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
