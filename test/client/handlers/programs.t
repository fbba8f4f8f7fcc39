# Programs as handlers, on each engine: their exit status, their outcome file and their output.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp qw(tempdir);
use ServeTest;
use Test::More;

my $place = tempdir(CLEANUP => 1);
my $FILE = '"$RUSTSTREAM_OUTCOME"';

# Each case has a script and the expected outcome.  A failure also has patterns for LIKE: its message, and its detail.
my @CASES = (
	[ 'echo discard; printf unfinished >&2', 'completed' ],
	[
		'seq 3000; seq 5001 8000 >&2; exit 1', 'dead', '8000: %',
		'1_2_%[...]%2500_2501%3000_5001_%[...]%7500_7501%8000'
	],
	[ 'printf %05000d 0 | tr 0 "~" >&2; exit 1', 'dead', '~%status 1' ],
	(map { [ "exit $_", 'dead', "%status $_" ] } 10 .. 15, 255),
	[ "echo discard >$FILE; exit 1", 'dead', '%status 1' ],
	[ "printf 'discard\\r\\n' >$FILE", 'discarded' ],
	[ "printf discard >$FILE.new; mv $FILE.new $FILE", 'discarded' ],
	[ "echo discard >>$FILE", 'discarded' ],
	[ "printf ack 1<>$FILE", 'completed' ],
	# With this limit, a write fails as it does on a full disk.
	[ "trap '' XFSZ; ulimit -f 0; echo snooze 30 >$FILE; exit 0", 'dead', '%has emptied%' ],
	[ ": >$FILE.new; mv $FILE.new $FILE", 'dead', '%has emptied%' ],
	[ q{bash -o pipefail -c 'false | cat'}, 'dead', '%status 1' ],
	[ "echo said; echo fail no address >$FILE", 'dead', 'no address', 'said' ],
	[ "echo fail >$FILE", 'dead', 'the handler failed' ],
	[ "echo undecodable >$FILE", 'dead', '%could not decode%' ],
	[ documented('command-line.md', qr/^(if .*?^fi)$/ms) =~ s/30/3600/r, 'waiting' ],
	(   map { [ "echo $_ >$FILE", 'dead', qq{%not an outcome: "$_"} ] } '',
		'done', 'snooze 5m', 'snooze 5 minutes',
		'snooze soon', 'retry_after -1'),
	[ "echo said; (echo discard; echo ack) >$FILE", 'dead', '%more than one line%', 'said' ],
	[ "rm $FILE", 'dead', '%cannot be read%' ],
	[ "rm $FILE; mkfifo $FILE", 'dead', '%not a regular file%' ],
	[ qq{[ \$(stat -c %a $FILE) = 600 ] && [ \$(stat -c %a "\$(dirname $FILE)") = 700 ]}, 'completed' ],
	[ q{perl -e 'die "no route"'}, 'dead', 'no route at %' ],
	# An indented line is no stack trace unless an error precedes it, and an early error is not the cause.
	[ q{printf 'Importing\n  1 ok\n  2 ok\n  3 declined\n' >&2; exit 1}, 'dead', '3 declined: %' ],
	[ q{(echo TimeoutError; seq -f '  copied file %g' 600; echo disk full) >&2; exit 1}, 'dead', 'disk full: %' ],
	# The detail keeps the error above a long trace.
	[
		q{perl -MCarp -e 'sub f { $_[0] ? f($_[0] - 1) : confess "no route" } f(200)'},
		'dead', '%status%', 'no route at %[...]%f(200) called at -e line 1'
	],
	# The longest output without a gap, and one more byte, with characters that the gap cuts in two.
	[ 'printf a%03988dz 0; exit 1', 'dead', '%status 1', 'a' . '0' x 3988 . 'z' ],
	[ q{perl -e 'print "\303\251" x 1995, "z"; exit 1'}, 'dead', '%status 1', '%?_[...]_?%z' ],
	[ q{(printf 'Error: harmless\n  at f\n'; seq -f %099g 50; echo no route) >&2; exit 1}, 'dead', 'no route: %' ],
	# These are shortened from the output of Go, Java and Rust, whose compilers are too slow for this test.
	[
		q{printf 'panic: no route\n\ngoroutine 1 [running]:\nmain.main()\n\t/a.go:2 +0x25\n' >&2; exit 2}, 'dead',
		'panic: no route: %', '%a.go:2%'
	],
	[
		q{printf 'Exception in thread "main" java.io.IOException: no route\n\tat A.main(A.java:1)\n' >&2; exit 1},
		'dead', '%IOException: no route: %', '%A.java:1%'
	],
	[
		q{printf 'thread panicked at a.rs:1:11:\nno route\nnote: run with `RUST_BACKTRACE=1`\n' >&2; exit 101},
		'dead', 'no route: %', '%a.rs:1%'
	],
	[ q{printf 'no route\nstack backtrace:\n   0: a::main\n' >&2; exit 101}, 'dead', 'no route: %', '%a::main' ]);
push @CASES, [ q{python3 -c 'raise OSError("no route")'}, 'dead', 'OSError: no route: %', '%Traceback%line 1%' ]
  if `sh -c 'command -v python3'`;
push @CASES, [ q{node -e 'throw new Error("no route")'}, 'dead', 'Error: no route: %', '%no route%    at %' ]
  if `sh -c 'command -v node'`;

for my $id (1 .. @CASES)
{
	open(my $script, '>', "$place/$id") or die "$place/$id: $!";
	print $script qq{echo $FILE >>$place/files\n$CASES[$id - 1][0]\n};
}
# The first task after the cases removes its worker's temporary directory.
{
	open(my $script, '>', "$place/" . (@CASES + 1)) or die "$place: $!";
	print $script "rm -r $place/doomed\n";
}
mkdir "$place/temporary files" or die "mkdir: $!";

sub check_programs
{
	my ($url, $sql) = @_;
	my $is_postgres = $url =~ /^postgres/;
	my $failures = $is_postgres ? 'ruststream.failure' : 'ruststream_failure';
	my @program = ('--exec', ". $place/\$RUSTSTREAM_ID");
	my @work = ('work', $url, qw(s --drain), $is_postgres ? @program : ());

	unlink "$place/files";
	must('create-queue', $url, qw(jobs --form lease));
	must('subscribe', $url, qw(s jobs --max-attempts 1), $is_postgres ? () : @program);
	$sql->('INSERT INTO jobs (payload) VALUES ' . join ', ', ("('1')") x @CASES);

	my ($code, undef, $log) = finish(start({ TMPDIR => "$place/missing" }, @work));
	like("$code $log", qr/^4 .*Set TMPDIR/s, 'a worker without a temporary directory refuses to work');
	# SQLite itself could not work with this limit.
	if ($url !~ /^sqlite/)
	{
		open(my $output, '-|', 'sh', '-c', q{trap '' XFSZ; ulimit -f 0; exec "$@" 2>&1},
			'sh', program(), @work, allowed())
		  or die "sh: $!";
		like(join('', <$output>), qr/Set TMPDIR/, '.. and so does a worker that cannot write the marker');
	}

	($code, undef, $log) = finish(start({ TMPDIR => "$place/temporary files" }, @work));
	is($code, 0, 'the worker runs all programs');
	my @outcomes = split /\n/, $sql->(q{SELECT COALESCE(outcome, 'waiting') FROM jobs ORDER BY id});
	my @failing = grep { defined $CASES[ $_ - 1 ][2] } 1 .. @CASES;
	my $is_expected = join ' OR ', map {
		my (undef, undef, $message, $detail) = @{ $CASES[ $_ - 1 ] };
		"id = '$_' AND message LIKE '$message'" . (defined $detail ? " AND detail LIKE '$detail'" : '')
	} @failing;

	is($outcomes[$_], $CASES[$_][1], $CASES[$_][0] =~ s/\n/ /gr) for 0 .. $#CASES;
	is_deeply([ sort { $a <=> $b } split /\n/, $sql->("SELECT id FROM $failures WHERE $is_expected") ],
		\@failing, 'each failure has its message and both ends of its output')
	  or diag($sql->("SELECT id, message FROM $failures"));
	is( $sql->("SELECT COUNT(*) FROM $failures WHERE COALESCE(LENGTH(detail), 0) <= 8000"),
		scalar @failing,
		'.. but no more of it');

	is_deeply([ sort $log =~ /"s": row 1: (.*)/g ], [qw(discard unfinished)], 'the log has both streams of a success');
	is_deeply(
		[ sort { $a <=> $b } $log =~ /"s": row 2: (.*)/g ],
		[ 1 .. 3000, 5001 .. 8000 ],
		'.. each line of a failure');
	is(join('', $log =~ /"s": row 3: (.*)/g), '~' x 5000, '.. and all of a long line');

	my %files = map { $_ => 1 } grep { /temporary files/ } split /\n/, ClientTest::contents("$place/files");
	is(scalar keys %files, scalar @CASES, 'each attempt has a new outcome file');
	is_deeply([ glob "'$place/temporary files/ruststream*'" ], [], '.. which is removed afterwards');

	mkdir "$place/doomed" or die "mkdir: $!";
	$sql->(q{INSERT INTO jobs (payload) VALUES ('1'), ('1'), ('1')});
	($code, undef, $log) = finish(start({ TMPDIR => "$place/doomed" }, @work));
	like("$code $log", qr/^4 .*Set TMPDIR/s, 'a drain stops if it loses its temporary directory');
	is($sql->('SELECT COUNT(*) FROM jobs WHERE outcome IS NULL AND id > ' . @CASES),
		2, '.. and does not fail the remaining tasks');
	$sql->('DELETE FROM jobs');
	return;
}

on_each_engine { check_programs(@_) };
subtest postgres => sub { check_programs(server()->url =~ s/postgres@/app@/r, \&app) };

# The worker logs a line while its program still runs.
must(
	'subscribe', url(),
	qw(s jobs --batch-size 2 --exec),
	"echo begun; until [ -e $place/go -o ! -e $place ]; do sleep 0.02; done");
sql('INSERT INTO jobs (id, payload) VALUES (101, 1), (102, 1)');
my $worker = start({}, 'work', url(), '--drain');
ok(said($worker, qr/batch of row 101: begun/), 'output is logged immediately');
mkdir "$place/go" or die "mkdir: $!";
finish($worker);
is(sql(q{SELECT COUNT(*) FROM jobs WHERE id > 100 AND outcome = 'completed'}), 2, '.. and does not fail a batch');

done_testing();
