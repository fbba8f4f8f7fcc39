# Workers with a backlog must let other programs write.  test/bench/sqlite measures how long these wait.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

# Each call adds as many tasks as a batch takes, and then keeps the write lock for some milliseconds.
my $HANDLER = q{INSERT INTO leased (payload) VALUES ('next'), ('next'); INSERT INTO effect (id) VALUES (1);
	WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) SELECT count(*) FROM n};

for my $case (
	[ 'a worker', 1 ],
	[ 'several workers', 4 ],
	[ 'a worker with shared commits', 1, qw(--deliveries-per-commit 2) ],
	[ 'a worker with batches', 1, qw(--batch-size 2 --transactional off) ])
{
	my ($what, $workers, @options) = @$case;
	next if @options && !long_run();
	# Only quick handlers share a commit.
	my $handler = $what =~ /shared/ ? $HANDLER =~ s/50000/2000/r : $HANDLER;
	new_database();
	must('subscribe', url(), qw(s leased --workers), $workers, '--handler', $handler, @options);
	sql('INSERT INTO leased (payload) VALUES (1), (2), (3), (4)');
	my $worker = start({}, 'work', url());
	my $failed = grep {
		wait_for('SELECT id IS NOT NULL FROM effect ORDER BY number DESC LIMIT 1', 1);
		system(
			qw(sqlite3 -batch -cmd),
			'.timeout 5000',
			url() =~ s/^sqlite://r,
			'INSERT INTO effect (id) VALUES (NULL)') != 0;
	} 1 .. 5;
	is($failed, 0, "beside $what, a writer with a busy timeout never fails");
	kill 'TERM', $worker->{pid};
	like((finish($worker))[2], qr/of which 0 failed/, '.. and no delivery fails');
}

# A long delivery uses up the clock's pause, so the other workers must respect the pause that follows it.
new_database();
must('subscribe', url(), qw(s leased --workers 8 --handler), $HANDLER =~ s/50000/300000/r);
sql('INSERT INTO leased (payload) VALUES ' . join(', ', ('(1)') x 8));
my $workers = start({}, 'work', url());
my @overtaken = sort { $a <=> $b } map {
	wait_for('SELECT id IS NOT NULL FROM effect ORDER BY number DESC LIMIT 1', 1);
	sql(    'CREATE TEMP TABLE seen AS SELECT max(number) AS last FROM effect;'
		  . 'INSERT INTO effect (id) VALUES (NULL) RETURNING number - 1 - (SELECT last FROM seen)');
} 1 .. 5;
cmp_ok($overtaken[3], '<=', 3, 'beside workers with long deliveries, a writer waits for few of them')
  or diag("@overtaken");
kill 'KILL', $workers->{pid};
finish($workers);

done_testing();
