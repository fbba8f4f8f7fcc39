# On every engine, failing rows neither starve the other rows nor repeat their effects.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use File::Temp;
use MysqlServer;
use POSIX ();
use Test::More;

my $drivers = `@{[program()]} --version`;
my $PAST = "'2000-01-01'";
my $BAD = long_run() ? 300 : 70;    # more than a short round

my %ENGINE = (
	sqlite => {
		start => sub { new_database(); return (url(), \&sql) },
		time => 'TEXT',
		text => 'TEXT',
		most => '9223372036854775807',
		span => '(julianday(max(at)) - julianday(min(at))) * 86400',
		backlog => 'SELECT value AS seq FROM generate_series(1, 100000)',
		undo =>
		  "AFTER UPDATE OF done, due ON jobs WHEN new.id = 1 BEGIN UPDATE jobs SET done = NULL, due = $PAST WHERE id = 1; END",
	},
	mysql => {
		start => sub {
			return if MysqlServer::missing();
			my $server = MysqlServer->new;
			return ($server->url, sub { $server->sql(@_) }, $server);
		},
		time => 'DATETIME',
		text => 'VARCHAR(20)',
		most => 32767,
		span => 'TIMESTAMPDIFF(MICROSECOND, MIN(at), MAX(at)) / 1e6',
		backlog => 'SELECT 100 * a.seq + b.seq AS seq FROM seq_1_to_200 AS a, seq_1_to_100 AS b',
		undo => "BEFORE UPDATE ON jobs FOR EACH ROW SET new.done = IF(new.id = 1, NULL, new.done), new.due = $PAST",
	},);

for my $name (sort keys %ENGINE)
{
	my $engine = $ENGINE{$name};
  SKIP:
	{
		skip "this build does not support $name", 1 if $drivers !~ /\b$name\b/;
		my ($url, $sql, $server) = $engine->{start}->();
		skip "there is no server for $name", 1 if !$url;
		my $columns =
		  "id BIGINT NOT NULL PRIMARY KEY, payload TEXT, attempt SMALLINT, urgency INT NOT NULL DEFAULT 0, part $engine->{text},"
		  . " lease $engine->{time}, due $engine->{time} NOT NULL DEFAULT $PAST, done $engine->{time}";

		# Attach the queue again with these roles.  The handler fails for a row without a payload.
		my $prepare = sub {
			my ($roles, @settings) = @_;
			$sql->('DELETE FROM jobs; DELETE FROM seen; DELETE FROM ruststream_failure');
			must(
				'attach',
				$url,
				'jobs',
				qw(--id id --payload payload --attempt attempt --locked-until lease --processed-at done --create-index),
				'--guard',
				@$roles);
			must('subscribe', $url, 's', 'jobs', '--handler', 'INSERT INTO seen VALUES (:id, :payload)',
				'--create-index', @settings);
		};
		# Run a worker until the condition is true.
		my $works_until = sub {
			my ($condition, $what) = @_;
			my $worker = start({}, 'work', $url);
			ok(eventually(sub { $sql->("SELECT $condition") eq '1' }), "$name: $what");
			kill 'TERM', $worker->{pid};
			finish($worker);
		};

		must('install', $url);
		$sql->("CREATE TABLE jobs ($columns); CREATE TABLE seen (id INT, payload TEXT NOT NULL)");

		for my $roles ([], [qw(--priority urgency --partition-key part)])
		{
			$prepare->($roles, qw(--retry-delay 1ms));
			$sql->( 'INSERT INTO jobs (id, payload, urgency, part) VALUES '
				  . join(', ', map { "($_, NULL, -$_, 'k$_')" } 1 .. $BAD)
				  . ", (5000, 'x', 1, 'k$BAD'), (5001, 'x', 1, 'good')");
			like(
				must('status', $url),
				qr/^s .* @{[ $BAD + 2 ]} /m,
				"$name: rows without a time count as ready, and so make a round longer");
			$works_until->('EXISTS (SELECT 1 FROM seen WHERE id = 5001)', "a good row passes $BAD bad rows (@$roles)");
		}
		is($sql->('SELECT COUNT(*) FROM seen'), 1, "$name: a row waits behind the failing row of its key");

		# Only the good rows have a payload.  The others say retry.
		my $retries =
		  $name eq 'sqlite'
		  ? 'SELECT ruststream_retry() WHERE :payload IS NULL'
		  : q{SET @ruststream_outcome = IF(:payload IS NULL, 'retry', NULL)};
		$prepare->([]);
		must(
			'subscribe', $url, 's', 'jobs', '--handler',
			"INSERT INTO seen VALUES (:id, ''); $retries",
			qw(--retry-delay 1ms));
		$sql->("INSERT INTO jobs (id, payload) VALUES (1, NULL), (2, 'x')");
		must('work', $url, '--drain');
		is($sql->('SELECT attempt FROM jobs WHERE done IS NULL'),
			6, "$name: retry stops no other row, and a drain ends after the fifth");

		$prepare->([], qw(--retry-delay 1h));
		$sql->('INSERT INTO jobs (id) VALUES (1), (2)');
		like(
			(run('work', $url, '--drain'))[2],
			qr/tasks that still wait for a retry: 2$/m,
			"$name: a drain does not wait for a long backoff");

		$prepare->([], qw(--retry-delay 1h --poll-interval 20ms));
		$sql->('INSERT INTO jobs (id) VALUES ' . join(', ', map { "($_)" } 1 .. $BAD));
		my $worker = start({}, 'work', $url);
		my $tried = sub {
			my $times = shift;
			eventually { $sql->("SELECT COUNT(*) FROM jobs WHERE attempt > $times") == $BAD }
		};
		$tried->(1);
		must('resume', $url, 's');
		ok($tried->(2), "$name: resume ends the wait of failed rows");
		$sql->("INSERT INTO jobs (id, payload) VALUES (-1, 'x')");
		ok(eventually { $sql->('SELECT COUNT(*) FROM seen') },
			"$name: a new row in front of the failed rows does not wait with them");
		kill 'TERM', $worker->{pid};
		my $log = (finish($worker))[2];
		is(scalar(() = $log =~ /delivery of row/g) + ($log =~ /(\d+) failures were not logged/)[0],
			2 * $BAD, "$name: the log accounts for each failure");
		like($log, qr/\A(.*delivery of row.*\n){5}.*further failures are not logged/, "$name: .. but shows only five");

		$prepare->([], qw(--retry-delay 1ms --poll-interval 20ms));
		$sql->('INSERT INTO jobs (id) VALUES (1)');
		$worker = start({}, 'work', $url);
		# Count the failures, because the claim of a lease raises the attempt before its delivery fails.
		eventually { $sql->('SELECT COUNT(*) FROM ruststream_failure') > 9 };
		cmp_ok($sql->("SELECT $engine->{span} FROM ruststream_failure"),
			'>=', 0.25, "$name: a row waits longer each time");
		kill 'TERM', $worker->{pid};
		finish($worker);

		# SQLite claims the rows of a batch one by one, which is too slow for this.
		if (long_run() && $name eq 'mysql')
		{
			$prepare->([]);
			must(
				'subscribe', $url, 's', 'jobs', '--handler',
				'INSERT INTO seen VALUES (1, NULL)',
				qw(--retry-delay 1h --batch-size 500 --transactional off));
			$sql->('INSERT INTO jobs (id) SELECT 100 * a.seq + b.seq FROM seq_1_to_110 AS a, seq_1_to_100 AS b');
			patiently
			{
				$works_until->('MIN(IFNULL(attempt, 1)) = 2 FROM jobs', 'a worker tries more bad rows than it can list')
			};
			is($sql->('SELECT MAX(attempt) FROM jobs'), 2, "$name: .. each of them once");
		}

		# Whole seconds would leave pauses between the retries, in which the good row could pass.
		$sql->("ALTER TABLE jobs MODIFY due DATETIME(6) NOT NULL DEFAULT $PAST") if $name eq 'mysql';
		$prepare->([qw(--priority urgency --retry-after due)], qw(--retry-delay 1ms --backoff constant));
		$sql->( 'INSERT INTO jobs (id, payload, urgency) VALUES '
			  . join(', ', map { "($_, NULL, $_ % 2)" } 1 .. 60)
			  . ", (5000, 'x', 2)");
		$works_until->('EXISTS (SELECT 1 FROM seen)', 'a good row passes the retries of urgent bad rows');
		$sql->("ALTER TABLE jobs MODIFY due $engine->{time} NOT NULL DEFAULT $PAST") if $name eq 'mysql';

		$prepare->([], qw(--retry-delay 1ms));
		$sql->("INSERT INTO jobs (id, payload, attempt) VALUES (1, NULL, $engine->{most}), (2, 'x', $engine->{most})");
		$works_until->('EXISTS (SELECT 1 FROM seen)', 'rows with the largest attempt are delivered');
		is($sql->('SELECT attempt FROM jobs WHERE id = 1'), $engine->{most}, "$name: the attempt stays there");

		$prepare->([qw(--partition-key part --retry-after due)], qw(--retry-delay 1h --coalescing));
		$sql->("INSERT INTO jobs (id, part) VALUES (1, 'a'), (2, 'a')");
		run('work', $url, '--drain');
		$sql->("UPDATE jobs SET due = $PAST WHERE id = 2");
		run('work', $url, '--drain');
		is($sql->('SELECT GROUP_CONCAT(attempt) FROM jobs WHERE attempt > 1'),
			3, "$name: only the newest row of a key counts its failures");

		for my $roles ([], [qw(--priority urgency)])
		{
			my $runs = sub {
				$sql->($_[0]);
				run('work', $url, '--drain');
				return join ',', sort split /,/, $sql->('SELECT GROUP_CONCAT(id) FROM seen');
			};
			$prepare->(
				[ qw(--partition-key part --retry-after due), @$roles ],
				qw(--retry-delay 1h --max-retry-delay 1h --coalescing));
			$runs->("INSERT INTO jobs (id, part) VALUES (1, 'a'), (2, 'a'), (3, 'b'), (4, 'b')");
			is( $runs->(
					"INSERT INTO jobs (id, part, payload) VALUES (5, 'a', 'x'), (6, 'b', 'x'), (7, 'c', 'x'), (8, NULL, 'x')"
				),
				'7,8',
				"$name: a new row gives a key that has just failed no new chance (@$roles)");
			is($runs->("UPDATE jobs SET due = $PAST WHERE id = 2"), '5,7,8', "$name: .. but joins its retry");
			is($runs->('UPDATE jobs SET attempt = 3 WHERE id = 4'),
				'5,6,7,8', "$name: .. and waits for no later retry");
		}

		# One worker holds the key of a backlog, and the other one delivers the rows behind it.
		my $directory = File::Temp->newdir;
		$sql->('DELETE FROM jobs; DELETE FROM ruststream_subscription');
		must('attach', $url, 'jobs',
			qw(--id id --payload payload --processed-at done --lock-key {part} --create-index));
		must('subscribe', $url, 's', 'jobs', qw(--workers 2 --poll-interval 1ms --exec),
			"test \$RUSTSTREAM_ID != 1 || { touch $directory/held; exec sleep 600; }; echo \$RUSTSTREAM_ID >> $directory/order"
		);
		$sql->("INSERT INTO jobs (id, part) VALUES (1, 'busy')");
		$worker = start({}, 'work', $url, qw(--trace --grace 0s));
		appears("$directory/held");
		$sql->("INSERT INTO jobs (id, part) SELECT 1 + seq, 'busy' FROM ($engine->{backlog}) AS n");
		my $claims = sub {
			my $count = shift;
			return scalar(() = ClientTest::contents("$worker->{files}.out") =~ /^CLAIM $count/mg);
		};
		my $idle = sub {
			my $wanted = $claims->(0) + shift;
			eventually { $claims->(0) >= $wanted }
		};
		$idle->(9);
		$sql->('INSERT INTO jobs (id, part) VALUES ' . join(', ', map { "($_, 'k" . $_ % 2 . "')" } 500001 .. 500040));
		eventually { ClientTest::contents("$directory/order") =~ /500040\n/ };
		cmp_ok($claims->('[1-9]'), '<', 35, "$name: the tasks behind a busy key's backlog share their searches");
		is( ClientTest::contents("$directory/order"),
			join('', map { "$_\n" } 500001 .. 500040),
			"$name: .. and keep their order");
		my $searcher = $server ? $server->{pid} : $worker->{pid};
		my $ticks = sub {
			my @stat = split ' ', ClientTest::contents("/proc/$searcher/stat");
			return ($stat[13], (POSIX::times())[0]);
		};
		$idle->(1);
		my @before = $ticks->();
		$idle->(2);
		my @after = $ticks->();
		cmp_ok(($after[0] - $before[0]) / ($after[1] - $before[1]),
			'<', 0.3, "$name: .. and an idle worker mostly waits");
		kill 'TERM', $worker->{pid};
		finish($worker);
		$sql->('DELETE FROM ruststream_subscription');

		# The trigger also undoes the backoff of row 1.
		$prepare->([qw(--retry-after due)], qw(--retry-delay 1h));
		$sql->("CREATE TRIGGER keep $engine->{undo}");
		$sql->("INSERT INTO jobs (id, payload) VALUES (1, 'x'), (2, 'x')");
		$works_until->('EXISTS (SELECT 1 FROM seen WHERE id = 2)', 'a row whose ack is undone stops no healthy row');
		is($sql->('SELECT COUNT(*) FROM seen'), 1, "$name: an ack that a trigger undoes has no effect");
		is( $sql->('SELECT message FROM ruststream_failure'),
			'the settlement of row 1 was undone',
			"$name: .. and is a failure");
	}
}

done_testing();
