# publish --lines on each database.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must program on_each_engine);
use Encode qw(encode);
use File::Temp qw(tempdir);
use IPC::Run ();
use ServeTest;
use Test::More;

my $BOM = "\xEF\xBB\xBF";
my $place = tempdir(CLEANUP => 1);
my ($url, $sql);

# Publish from a pipe.  Return the exit code and all output.
sub publish
{
	my ($input, @arguments) = @_;
	my $output;

	$sql->('DELETE FROM jobs');
	IPC::Run::run([ program(), 'publish', $url, @arguments ], '<', $input, '>&', \$output);
	return ($? >> 8) . " $output";
}

sub lines { my ($text, @options) = @_; return publish(\$text, qw(jobs --lines --group g), @options); }
sub payloads { return join ',', split /\n/, $sql->('SELECT payload FROM jobs ORDER BY id'); }

sub test_lines
{
	my ($accepts_any_text) = @_;

	must('create-queue', $url, qw(jobs --groups --partition-key --unique-key));
	$sql->(
		q{CREATE TRIGGER json BEFORE INSERT ON jobs WHEN NOT json_valid(NEW.payload) BEGIN SELECT RAISE(ABORT, 'no'); END}
	) if $accepts_any_text;

	my %saved = (
		'a clean file' => qq{1\n"a b"\n3\n},
		'no last newline' => qq{1\n"a b"\n3},
		'CRLF and a byte order mark' => qq{${BOM}1\r\n"a b"\r\n3\r\n},
		'CR' => qq{1\r"a b"\r3\r},
		'blank lines' => qq{$BOM\n1\n \t\r\n\n"a b"\n3\n\n },
		'two files' => qq{${BOM}1\n$BOM"a b"\n3\n});
	is(lines($saved{$_}) . payloads(), qq{0 3\n1,"a b",3}, $_) for sort keys %saved;
	is(lines('', '--json'), qq{0 {"published": 0}\n}, 'an empty input adds no task');
	like(publish(\'', qw(none --lines)), qr/\A3 .*"none"/, '.. but needs a queue');

	my $many = join '', map { "$_\n" } 1 .. 1200;
	is(lines($many, qw(- --priority -3 --run-at 2100-01-01T00:00:00 --partition-key k --headers {"a":"b"})),
		"0 1200\n", 'several chunks');
	is(payloads(), join(',', 1 .. 1200), '.. keep their order');
	is( $sql->(
				q{SELECT COUNT(*) FROM jobs WHERE group_name = 'g' AND priority = -3 AND partition_key = 'k'}
			  . q{ AND retry_after > '2099-12-30' AND headers IS NOT NULL}),
		1200,
		'.. and each task has the options');

	my $long = '"' . 'x' x 300_000 . '"';
	open(my $file, '>', "$place/input") or die "$place/input: $!";
	print $file "1\n$long\n$long\n2\n";
	close $file or die "$place/input: $!";
	{
		local $ENV{TMPDIR} = "$place/none";
		like(lines("1\n"), qr/\A1 .*cannot be copied.*\nhint: Set TMPDIR/, 'a pipe needs a temporary file');
		is(publish("$place/input", qw(jobs --lines --group g)), "0 4\n", 'a file needs none');
	}
	ok(payloads() eq "1,$long,$long,2", '.. and long lines are whole');

	# The database refuses this line.
	for my $number (1, 777, 1200)
	{
		like(
			lines("\r\n" . $many =~ s/^$number$/{no/mr),
			qr/\A[14] ruststream: line @{[ $number + 1 ]}: .*\nhint: \w/,
			"an error names line $number");
		is(payloads(), '', '.. and adds no task');
	}
	like(lines("$many\"\xE4\"\n") . payloads(), qr/\A4 .*line 1201: .*UTF-8\nhint: .*\n\z/, 'Latin-1 adds no task');
	like(lines("1\n22\0002\n"), qr/\A4 .*line 2: .*not text/, 'a zero byte is refused');
	like(lines(encode('UTF-16LE', "\x{FEFF}1\n")), qr/\A4 .*UTF-16.*\nhint: .*UTF-8/, 'so is UTF-16');
	like(lines("[\n  1\n]\n"), qr/\A4 .*line 1: .*\nhint: .*jq -c/, 'so is formatted JSON');
	for my $option ('--headers {no', '--headers [1]', '--priority no')
	{
		like(lines("1\n", split ' ', $option), qr/\A[24] ruststream: (?!line)/, "no line is blamed for $option");
	}
	like(lines("1\n", qw(--unique-key k)), qr/\A2 .*only the first line/, 'one unique key would drop lines');
	like(lines("1\n", 'tasks.txt'), qr/\A2 .*--lines < FILE/, 'the name of a file is no payload');

	# The pipe holds far less than this, so the command is reading it when pump returns.
	my ($input, $output) = ("1\n" . "\n" x 1_000_000, '');
	my $slow = IPC::Run::start([ program(), 'publish', $url, qw(jobs --lines --group g) ], \$input, \$output);
	$slow->pump while length $input;
	must('publish', $url, qw(jobs 0 --group g));
	$slow->finish;
	is(payloads(), '0,1', 'no transaction waits for a slow pipe');
	return;
}

on_each_engine
{
	($url, $sql, my $server) = @_;
	test_lines(!$server);
};

subtest 'SQLite without WAL' => sub {
	my $file = "$place/journal.db";
	# These lines exceed SQLite's cache, so their inserts would reach the file.
	my $input = ('x' x 300_000 . "\n") x 20 . "\xE4\n";
	my $output;

	plan(skip_all => 'this build does not support sqlite') if must('--version') !~ /\bsqlite\b/;
	must('install', "sqlite:$file?mode=rwc");
	must('create-queue', "sqlite:$file", 'jobs');
	IPC::Run::run([ program(), 'publish', "sqlite:$file", qw(jobs --lines) ], '<', \$input, '>&', \$output);
	like($output, qr/line 21: .*UTF-8/, 'a late line is refused');
	ok(!-e "$file-journal", '.. and leaves no journal, which would lock out read-only connections');
};

subtest 'PostgreSQL' => sub {
	($url, $sql) = (server()->url =~ s/postgres@/app@/r, \&app);
	test_lines();

	my $many = "1\n" x 600;
	my $inserts = 'SELECT count(DISTINCT cmin::text) FROM jobs';
	is(lines($many) . app($inserts), "0 600\n4", 'a chunk needs two INSERTs');
	server()->sql('dbname=postgres', 'REVOKE EXECUTE ON FUNCTION ruststream.publish_many FROM PUBLIC, app');
	is(lines($many) . app($inserts), "0 600\n600", 'a role that may only call publish needs one for each line');
	server()->sql('dbname=postgres', 'ALTER FUNCTION ruststream.publish_many RENAME TO later');
	is(lines($many) . app($inserts), "0 600\n600", 'a schema without publish_many gets one for each line');
};

done_testing();
