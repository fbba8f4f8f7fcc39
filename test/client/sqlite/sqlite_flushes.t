# On SQLite with WAL, the claim of a transactional SQL handler needs no flush.  All other commits keep theirs.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Session;
use Test::More;

my $url = url();
my $insert = 'INSERT INTO effect (id) VALUES (:id)';
my ($NORMAL, $FULL) = (1, 2);

# Create a queue's tasks and the subscription "s".
sub prepare
{
	my ($queue, $count, @options) = @_;
	new_database();
	must('subscribe', $url, 's', $queue, @options);
	sql("INSERT INTO $queue (id) SELECT value FROM generate_series(1, $count)");
	return;
}

# Drain the queue, and return the number of flushes.
sub count_flushes
{
	my ($code, undef, $err) = finish(start({ LD_PRELOAD => program('log_flushes') }, 'work', $url, '--drain'));
	die $err if $code != 0;
	return scalar(() = $err =~ /^flush$/mg);
}

# Record the level of PRAGMA synchronous at each write to the queue "leased", to "effect" and to our own tables.
sub record_levels
{
	my $tables = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'";
	my $triggers = '';

	for my $table (split ' ', sql($tables))
	{
		for my $event (qw(INSERT UPDATE DELETE))
		{
			my $is_claim = "$event $table" eq 'UPDATE leased' ? 'new.locked_until IS NOT NULL' : 'false';
			$triggers .= "CREATE TRIGGER ${table}_$event AFTER $event ON $table BEGIN"
			  . " INSERT INTO level SELECT $is_claim, synchronous FROM pragma_synchronous; END;";
		}
	}
	sql("CREATE TABLE level (is_claim, level); BEGIN; $triggers COMMIT");
	return;
}

# Return the distinct levels of the claims, and those of all other writes.
sub levels
{
	return [ map { sql("SELECT group_concat(DISTINCT level) FROM level WHERE is_claim = $_") } 1, 0 ];
}

for my $queue (qw(leased keyed))
{
	prepare($queue, 1000, '--handler', $insert, qw(--deliveries-per-commit 1));
	my $flushes = count_flushes();
	is(sql('SELECT count(*) FROM effect'), 1000, "a worker delivers 1,000 tasks of the queue \"$queue\"");
	cmp_ok($flushes, '>=', 1000, '.. and flushes each ack');
	cmp_ok($flushes, '<=', 1050, '.. but little else');
}

{
	local $ENV{RUSTSTREAM_SHARES_LONGER} = 100;
	prepare('leased', 1000, '--handler', $insert);
	my $flushes = count_flushes();
	is(sql('SELECT count(*) FROM effect'), 1000, 'by default, a worker delivers them with shared commits');
	cmp_ok($flushes, '>=', 50 + 950 / 50, '.. and flushes each commit');
	cmp_ok($flushes, '<=', 200, '.. so it needs far fewer flushes');
}

my @later = qw(--retry-delay 1h);
my %spared = (
	'acks' => [ '--handler', $insert ],
	'errors' => [ '--handler', "$insert; SELECT json(iif(:id % 2, '{', '1'))", @later ],
	"SQLite's own rollbacks" =>
	  [ '--handler', "$insert; INSERT OR ROLLBACK INTO leased (id) SELECT :id WHERE :id % 2", @later ],
	'shared commits' => [ '--handler', $insert, qw(--deliveries-per-commit 2) ]);
for my $case (sort keys %spared)
{
	prepare('leased', 6, @{ $spared{$case} });
	record_levels();
	run('work', $url, '--drain');
	my ($claims, $others) = @{ levels() };
	like($claims, qr/$NORMAL/, "with $case, a single claim needs no flush");
	is($others, $FULL, ".. and all other writes keep the connection's level");
}

prepare('leased', 3, '--handler', $insert);
sql("CREATE TRIGGER refuse BEFORE UPDATE ON leased WHEN new.id = 2 BEGIN SELECT RAISE(ABORT, 'refused'); END");
record_levels();
like((run('work', $url, '--drain'))[2], qr/refused/, 'a claim fails');
is_deeply(levels(), [ $NORMAL, $FULL ], ".. and the worker's later writes keep the connection's level");

# Unlike after that error, the worker keeps its connection after a transient failure.
prepare('leased', 2, '--handler', $insert);
record_levels();
my $writer = Session->new(qw(sqlite3 -batch -bail), $url =~ s/^sqlite://r);
$writer->do('BEGIN IMMEDIATE');
my $worker = start({}, 'work', "$url?busy_timeout=500", qw(--drain --trace));
eventually { ClientTest::contents("$worker->{files}.out") =~ /rollback/i };
$writer->do('COMMIT');
is((finish($worker))[0], 0, 'a claim does not get the write lock at first');
is_deeply(levels(), [ $NORMAL, $FULL ], ".. and the worker's later writes keep the connection's level");
undef $writer;

for my $options ([ '--handler', $insert, qw(--transactional off) ], [qw(--exec true)])
{
	prepare('leased', 2, @$options);
	record_levels();
	must('work', $url, '--drain');
	is_deeply(levels(), [ $FULL, $FULL ], "with @$options[-2, -1], the claims are flushed too");
}

prepare('leased', 2, '--handler', $insert);
record_levels();
sql('PRAGMA journal_mode = delete');
must('work', $url, '--drain');
is_deeply(
	levels(),
	[ $FULL, $FULL ],
	'without WAL, the claims are flushed, because the file could be damaged otherwise');

done_testing();
