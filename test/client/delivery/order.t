# Each task has a priority and a time, so a backlog starves no retry, delayed task or urgent task.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

my $BACKLOG = 10;
my $SHORT_ROUND = 64;    # of src/client/delivery/skip.c

# In another zone, attach would refuse a local default.
$ENV{TZ} = 'UTC0';

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $clock = documented('command-line.md',
		$server ? qr/^\| MariaDB.* `(DATETIME\(6\) NOT NULL .*?)`/m : qr/^\| SQLite \| `(DATETIME.*?)`/m);
	my $id = $server ? 'INT AUTO_INCREMENT PRIMARY KEY' : 'INTEGER PRIMARY KEY AUTOINCREMENT';
	my @lease = qw(--locked-until lease);
	my $attach = sub {
		return join ' ',
		  run(
			'attach',
			$url,
			qw(jobs --id id --payload payload --attempt attempt --priority urgency --retry-after due --delete-finished --create-index),
			@_);
	};
	# Replace the queue.  The arguments are the types of its priority and time, and options of attach.
	my $create = sub {
		my ($priority, $time, @options) = @_;
		my $columns =
		  "id $id, payload VARCHAR(20) DEFAULT 'new', attempt INT, urgency $priority, due $time, part VARCHAR(9) DEFAULT 's', lease DATETIME";
		$sql->(
			"DELETE FROM ruststream_subscription; DELETE FROM seen; DROP TABLE IF EXISTS jobs; CREATE TABLE jobs ($columns)"
		);
		return $attach->(@options);
	};
	my $usual = sub { $create->('INT NOT NULL DEFAULT 0', $clock, @_) };
	my $subscribe = sub { must('subscribe', $url, qw(s jobs --create-index --on-error retry_after --handler), @_) };
	# Return SQL that sets an outcome if a condition holds.  retry_after has no delay.
	my $says = sub {
		my ($outcome, $if) = @_;
		return "SET \@ruststream_outcome = IF($if, '$outcome', \@ruststream_outcome), \@ruststream_delay = 0;"
		  if $server;
		return "SELECT ruststream_$outcome(" . ($outcome eq 'retry_after' ? 0 : '') . ") WHERE $if;";
	};
	my $add = sub {
		$sql->('INSERT INTO jobs (payload) VALUES ' . join ', ', map { "('$_')" } @_);
	};
	my $note = 'INSERT INTO seen (payload) VALUES (:payload);';
	my $drain = sub {
		my $worker = start({}, 'work', $url, '--drain');
		eventually { has_ended($worker) };
		return (finish($worker))[2];
	};
	my $seen = sub { split /\n/, $sql->('SELECT payload FROM seen ORDER BY number') };

	$sql->("CREATE TABLE seen (number $id, payload TEXT)");

	# Each new task adds another one until the test ends, long after the largest bound.
	for my $options (
		[@lease], [qw(--lock-key k{id})],
		[ @lease, qw(--partition-key part) ],
		[ @lease, qw(--group part --fifo) ],
		$server ? [] : ())
	{
		unlike($usual->(@$options), qr/warning/, "the documented columns get no warning (@$options)");
		$subscribe->($note
			  . "INSERT INTO jobs (payload) SELECT 'new' FROM (SELECT COUNT(*) AS n FROM seen) AS s WHERE :payload = 'new' AND n < 120;"
			  . $says->('retry', ":payload = 'retry' AND :attempt = 1")
			  . $says->('retry_after', ":payload = 'later' AND :attempt < 4"));
		$add->('retry', 'later', ('new') x $BACKLOG);
		must('publish', $url, 'jobs', split)
		  for 'delayed --delay 1ms', 'tomorrow --delay 1d', 'idle --priority 1', 'urgent --priority -1000';
		$drain->();
		my @seen = $seen->();
		my %overtaken;
		my $new = 0;
		for (@seen) { $_ eq 'new' ? $new++ : ($overtaken{$_} = $new) }
		cmp_ok($new, '>=', 120, '.. the backlog lasts');
		is($seen[0], 'urgent', '.. an urgent task runs first');
		is($overtaken{delayed}, $BACKLOG, '.. a delayed task waits for one backlog');
		cmp_ok($overtaken{later} // $new, '<=', 3 * $BACKLOG, '.. so does each of three retries with a delay');
		cmp_ok(
			$overtaken{retry} // $new,
			'<=',
			$SHORT_ROUND + $BACKLOG + 2,
			'.. a retry without one waits for one round');
	}

	# ------------------------------------------------------------ publish and redrive

	$create->('INT NOT NULL DEFAULT 7', "DATETIME NOT NULL DEFAULT '2000-01-01'", @lease, qw(--partition-key part));
	must('publish', $url, 'jobs');
	is( $sql->("SELECT COUNT(*) FROM jobs WHERE urgency = 7 AND due = '2000-01-01' AND part = 's' AND payload = 'new'"),
		1, 'publish uses the defaults');
	unlike($attach->(@lease, split), qr/warning/, "a constant time gets no warning with $_")
	  for '--partition-key part', '--group part --fifo';
	like($attach->(@lease), qr/^0 .*warning: column "due" has a constant default/, '.. but otherwise it does');
	$usual->(@lease, qw(--group part));
	must('publish', $url, 'jobs');
	is($sql->('SELECT part FROM jobs'), 's', "publish uses the group's default");
	$create->('INT NOT NULL', 'DATETIME NOT NULL', @lease);
	must('publish', $url, 'jobs');
	is($sql->("SELECT urgency FROM jobs WHERE due > '2020-01-01'"),
		0, 'without defaults, publish writes 0 and the present');

	$usual->(@lease, qw(--group part));
	$subscribe->($says->('dead_letter', 'TRUE'), qw(--dead-letter dead));
	$sql->("INSERT INTO jobs (due) VALUES ('2003-01-01'), ('2002-01-01'), ('2001-01-01')");
	$drain->();
	must('redrive', $url, 'jobs');
	is($sql->("SELECT COUNT(*) FROM jobs WHERE due > '2020-01-01' GROUP BY due"), 3, 'redrive gives all rows one time');

	$usual->(@lease, qw(--partition-key part));
	$subscribe->($note, '--coalescing');
	$sql->("INSERT INTO jobs (payload, due) VALUES ('old', '2002-01-01'), ('newest', '2001-01-01')");
	$drain->();
	is(join(' ', $seen->()), 'newest', 'the newest row of a run does not depend on the clock');

	# -------------------------------------------------------------------------- drain

	$usual->(@lease);
	$subscribe->($says->('retry_after', 'TRUE'));
	$sql->('INSERT INTO jobs (urgency) VALUES (0), (0), (1)');
	like(
		$drain->(),
		qr/tasks that still wait for a retry: 3\n.*delivered 15,/,
		'a drain leaves each row after five delays');
	# SQLite claims the rows of a batch one by one, which is too slow for this.
	if (long_run() && $server)
	{
		$usual->();
		$subscribe->($says->('retry_after', 'TRUE'), qw(--batch-size 500 --transactional off));
		$sql->('INSERT INTO jobs (urgency) SELECT 0 FROM seq_1_to_51 AS a, seq_1_to_100 AS b');
		like(
			(patiently { $drain->() }),
			qr/tasks that still wait for a retry: \d+ or more/,
			'.. and leaves many rows together, so that its list has room');
	}

	# --------------------------------------------------------------- unsuitable times

	like(
		$create->('INT NOT NULL', "DATETIME NOT NULL DEFAULT $_", @lease),
		qr/warning: column "due" has the local time/,
		"the default $_ gets a warning"
	) for $server ? ('NOW()', '(SYSDATE())', '(NOW() + INTERVAL 1 MINUTE)') : "(datetime('now', 'localtime'))";
	like(
		$create->('INT NOT NULL', 'TIMESTAMP NOT NULL DEFAULT NOW() ON UPDATE NOW()'),
		qr/^4 .*"due" with ON UPDATE/,
		'ON UPDATE is refused') if $server;

	# --------------------------------------------------------------------------- NULL

	if (!$server)
	{
		like(
			$create->('INT', 'TEXT', @lease),
			qr/^0 .*warning: column "urgency" allows NULL.*rebuild.*\n.*warning: column "due" allows NULL.*rebuild/,
			'NULL gets warnings');
		$sql->('INSERT INTO jobs (due) VALUES (1700000000000)');
		like($attach->(@lease), qr/^0 .*warning: column "due" has unreadable times/s,
			'so do numbers in place of times');
		like($create->('INT', $_, @lease), qr/^4 .*column "due" of type .*Use a TEXT/s, "a time cannot be $_")
		  for qw(BIGINT REAL);
		return;
	}
	for ([ '-5', "'2001-01-01'", "= '2001-01-01'" ],
		[ '(ABS(2) - 7)', '(UTC_TIMESTAMP() + INTERVAL 9 DAY)', '> NOW() + INTERVAL 7 DAY' ])
	{
		my ($priority, $time, $is_kept) = @$_;
		$create->("INT DEFAULT $priority", "DATETIME DEFAULT $time");
		$sql->('INSERT INTO jobs (urgency) VALUES (NULL)');
		for (qw(urgency due))
		{
			my ($alter, $update) = $attach->() =~ /"((?:ALTER|UPDATE) .*?)"/g;
			$sql->("$alter; $update; " . $alter =~ s/NULL/NOT NULL/r);
		}
		$add->('new');
		is($sql->("SELECT COUNT(*) FROM jobs WHERE urgency = -5 AND due $is_kept"),
			2, "the hints keep the defaults $priority and $time");
	}
	for ([ 'DATETIME', 1000000 ], [ 'DATETIME(2)', 10000 ])
	{
		my ($time, $unit) = @$_;
		my ($default) = $create->('INT NOT NULL', $time) =~ /DEFAULT (.*?)"/;
		is($sql->("SELECT MICROSECOND($default) % $unit"), 0, "the server need not round the hint's default for $time");
	}
	for my $time ('DATETIME', 'TIMESTAMP(3) NULL')
	{
		$create->('SMALLINT UNSIGNED', $time);
		$add->('old');
		for my $column (qw(urgency due))
		{
			my $refusal = $attach->();
			like(
				$refusal,
				qr/^4 .*nullable column "$column".*explicit NULL then fails.*new column for the queue instead\.$/s,
				"attach refuses NULL in $column");
			my ($alter, $update) = $refusal =~ /"((?:ALTER|UPDATE) .*?)"/g;
			$alter .= ', LOCK = NONE' if $time eq 'DATETIME';
			$sql->("$alter; $update; " . $alter =~ s/NULL/NOT NULL/r);
		}
		like($attach->(), qr/^0 (?!.*warning)/s, "the hints convert $time");
	}
	$subscribe->($note);
	$sql->('ALTER TABLE jobs MODIFY due DATETIME');
	like(
		must('status', $url),
		qr/ broken .*\n +nullable column "due"/,
		'status shows that a migration has allowed NULL');

	$usual->();
	$sql->(
		"CREATE TRIGGER slow AFTER INSERT ON seen FOR EACH ROW INSERT INTO jobs (payload) VALUES ('x'); INSERT INTO seen (payload) VALUES (1), (2)"
	);
	is($sql->('SELECT COUNT(DISTINCT due) FROM jobs'), 2, 'the documented clock keeps running during a statement');
};

done_testing();
