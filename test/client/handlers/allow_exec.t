# A worker starts only the programs that it got with --allow-exec, whatever our tables contain.
use strict;
use warnings;

use File::Temp qw(tempdir);
use FindBin;
use JSON::PP qw(decode_json);
use Test::More;

use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;

$ClientTest::allows_programs = 0;

my $place = tempdir(CLEANUP => 1);
my ($url, $sql);

sub lines { return scalar(() = ClientTest::contents("$place/$_[0]") =~ /\n/g); }
sub state_of { return decode_json(must('status', $url, $_[0], '--json'))->[0]; }

# Store a program as the application's account could.
sub store
{
	my ($name, $program) = @_;
	my $hex = unpack('H*', $program);

	$sql->( "UPDATE ruststream_subscription SET handler = NULL, transactional = 'off', program = "
		  . ($url =~ /^sqlite/ ? "CAST(x'$hex' AS TEXT)" : "x'$hex'")
		  . " WHERE name = '$name'");
	return;
}

sub at_the_start
{
	my %program = map { $_ => "echo >>$place/$_" } qw(single batch nightly);
	my @all = map { ('--allow-exec', $_) } values %program;

	must('create-queue', $url, $_, qw(--form lease)) for qw(single batch plain);
	like(
		(run('subscribe', $url, qw(single single --exec), $program{single}))[2],
		qr/start work with --allow-exec '\Q$program{single}\E'$/m,
		'subscribe names the option');
	must('subscribe', $url, qw(batch batch --batch-size 2 --exec), $program{batch});
	must('subscribe', $url, qw(nightly --schedule @yearly --exec), $program{nightly});
	must('subscribe', $url, qw(plain plain --handler), 'SELECT 1');
	must('publish', $url, $_, '{}') for qw(single batch plain);
	$sql->(q{UPDATE ruststream_schedule SET run_at = '2020-01-01 00:00:00', due = '2020-01-01 00:00:00'});

	for my $mode ([], ['--drain'])
	{
		my ($code, undef, $err) = run('work', $url, @$mode);
		is($code, 4, "work @$mode exits");
		like($err, qr/ --allow-exec '\Q$program{$_}\E'/, ".. and prints the option for $_") for sort keys %program;
	}
	for my $text ('echo', "$program{single}; true", uc $program{single}, '', '*')
	{
		is((run('work', $url, qw(single --drain --allow-exec), $text))[0], 4, 'only the whole text counts');
	}
	my $error = decode_json((run('work', $url, qw(--drain --json --allow-exec), $program{single}))[2]);
	is(scalar(() = $error->{hint} =~ /--allow-exec/g), 2, 'the hint has only the missing options');
	is(lines('single') + lines('batch') + lines('nightly'), 0, 'no program has run');
	is(state_of('plain')->{ready}, 1, '.. and no other handler');

	must('work', $url, qw(plain --drain));
	must('work', $url, qw(single --drain --allow-exec), $program{single});
	is(state_of('plain')->{ready} . lines('single') . lines('batch'), '010', 'a named subscription needs only its own');
	must('work', $url, '--drain', @all);
	is(join('', map { lines($_) } sort keys %program), '111', 'the option can be repeated');
	return;
}

sub later
{
	my ($name) = @_;
	my $other = "echo >>$place/other";
	my $good = "echo >>$place/$name";
	my $before = lines($name);
	my $table = $name eq 'nightly' ? 'ruststream_schedule' : $name;
	my $worker = start({}, 'work', $url, $name, '--allow-exec', $good);

	eventually { state_of($name)->{workers} > 0 };
	store($name, "$good; $other");
	eventually { state_of($name)->{state} eq 'broken' };
	like(state_of($name)->{explanation}, qr/--allow-exec '\Q$good; $other\E'/, "$name: the state has the remedy");
	if ($name eq 'nightly')
	{
		$sql->(q{UPDATE ruststream_schedule SET run_at = '2021-01-01 00:00:00', due = '2021-01-01 00:00:00'});
	}
	else
	{
		must('publish', $url, $name, '{}');
	}
	my $attempts = $sql->("SELECT SUM(attempt) FROM $table");

	# The next explanation shows that the worker has looked at its subscription while the task was due.
	store($name, "$other # " . 'long ' x 100);
	eventually { (state_of($name)->{explanation} // '') =~ /--allow-exec that it then prints/ };
	is($sql->("SELECT SUM(attempt) FROM $table"), $attempts, '.. the task waits without an attempt');
	store($name, $good);
	eventually { lines($name) > $before && state_of($name)->{state} ne 'broken' };
	is(lines('other') . state_of($name)->{failed}, '00', '.. and runs when the allowed program is back');
	kill 'TERM', $worker->{pid};
	finish($worker);
	return;
}

sub pasted
{
	my @comments = ("it's \$HOME `id` \\n 100% !", "\e[2J\r\t\xc2\x9b\xe2\x80\xae ' \\ %s", "a\n# b\n\n", 'x' x 9000);

	for my $comment (@comments)
	{
		my $before = lines('pasted');

		store('plain', "echo >>$place/pasted # $comment");
		must('publish', $url, 'plain', '{}');
		my $err = (run('work', $url, qw(plain --drain)))[2];
		my ($option) = $err =~ /(--allow-exec .*)/;
		unlike($err, qr/[^ -~\n]/, 'the option has only visible characters');
		system('sh', '-c', qq{exec "\$@" $option 2>/dev/null}, 'sh', program(), 'work', $url, qw(plain --drain));
		is(lines('pasted'), $before + 1, '.. and works in a shell');
	}
	return;
}

# SQLite runs in the worker's process, so SQL could write the worker's files.
sub files
{
	my @subscribe = ('subscribe', $url, qw(plain plain --transactional off --max-attempts 1 --handler));
	my $file = "$place/written.db";

	for my $handler ("SELECT 1; attach '$file' AS other; CREATE TABLE other.item (n)", "VACUUM main INTO '$file'")
	{
		# ATTACH creates no file, unless the URL has mode=rwc.
		system('touch', $file) == 0 or die "touch has failed\n";
		like((run(@subscribe, $handler))[2], qr/--allow-exec/, 'subscribe names the option for SQL that opens a file');
		must('publish', $url, 'plain', '{}');
		like(join(' ', run('work', $url, qw(plain --drain))), qr/^4 .*--allow-exec/s, '.. and so does work');
		ok(-z $file, '.. without a write');
		must('work', $url, qw(plain --drain --allow-exec), $handler);
		ok(-s $file, '.. until the handler is allowed');
		unlink $file;
	}

	# SQLite skips a byte order mark between statements, but the scan for the option does not.
	for my $handler ("SELECT 1; \xef\xbb\xbfVACUUM INTO '$file'", q{SELECT fts3_tokenizer('simple')})
	{
		must(@subscribe, $handler);
		must('publish', $url, 'plain', '{}');
		like(
			(run('work', $url, qw(plain --drain)))[2],
			qr/--allow-exec|not authorized|no such function/,
			'the worker refuses other ways out of the database');
		ok(!-e $file, '.. without a write');
	}

	must(@subscribe, q{ATTACH ':memory:' AS scratch; DETACH scratch; VACUUM; SELECT 'attach' AS attach});
	must('publish', $url, 'plain', '{}');
	is(decode_json(must('work', $url, qw(plain --drain --json)))->{failed}, 0, 'other SQL needs no option');
	return;
}

on_each_engine
{
	($url, $sql) = @_;
	unlink glob "$place/*";
	at_the_start();
	later($_) for qw(single batch nightly plain);
	pasted();
	files() if $url =~ /^sqlite/;
};

done_testing();
