# The command line with the limits and defaults of musl and macOS, which other_system.c imitates.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use HTTP::Tiny;
use Test::More;

my $url = url();
my %other = (LD_PRELOAD => program('other_system'));

# Deliver one task to a new subscription.  Return the worker's exit code and standard error.
sub deliver
{
	my ($parameters, $payload, @options) = @_;
	new_database();
	must('subscribe', $url, 's', 'leased', @options);
	sql("INSERT INTO leased (payload) VALUES ('$payload')");
	return (finish(start(\%other, 'work', $url . $parameters, '--drain')))[ 0, 2 ];
}

# jansson accepts no deeper JSON.
my $deep = '[' x 2048 . ']' x 2048;
my ($code, $err) = deliver('', $deep, qw(--decode json --handler), 'INSERT INTO effect (id) VALUES (length(:payload))');
is("$code|" . sql('SELECT id FROM effect'), '0|4096', "a worker's stack suffices for the deepest JSON") or diag($err);

my $console = start(\%other, 'serve', $url, qw(--port 0));
my $place;
eventually
{
	open(my $out, '<', "$console->{files}.out") or return;
	($place) = (readline($out) // '') =~ /^(http\S+)\n/
};
like(
	HTTP::Tiny->new->get("${place}api/tasks?name=s&choice=$deep")->{content},
	qr/filter is invalid/,
	".. and so does the console's");
kill 'TERM', $console->{pid};
finish($console);

my @flushes = ('--handler', 'INSERT INTO effect (id, attempt) SELECT * FROM pragma_fullfsync, pragma_synchronous');
deliver('', '', @flushes);
is(sql('SELECT id FROM effect'), 1, "a flush empties the drive's cache");
is(sql('SELECT attempt FROM effect'), 2, 'each commit flushes');
deliver('?fullfsync=off', '', @flushes);
is(sql('SELECT id FROM effect'), 0, 'the URL can choose the weaker flush');

system('prlimit', "--pid=$$", '--nofile=256:') == 0 or die "prlimit has failed\n";
($code, $err) = deliver('', '', '--exec', 'echo limit $(ulimit -Sn)');
my ($limit) = $err =~ /limit (\d+)/;
cmp_ok($limit, '>=', 500, 'a worker raises its limit of open files, even if the system refuses the first value');

done_testing();
