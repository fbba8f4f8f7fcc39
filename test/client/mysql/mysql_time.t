# On a server with local time, the application keeps its times, and tasks run neither early nor late.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must);
use MysqlTest;
use Test::More;

# Create a zone whose offset changes at some seconds from now.  Return its name.
sub changing_zone
{
	my ($id, $before, $after, $seconds) = @_;
	sql(    "USE mysql; INSERT INTO time_zone VALUES ($id, 'N'); INSERT INTO time_zone_name VALUES ('Zone$id', $id);"
		  . "INSERT INTO time_zone_transition_type VALUES ($id, 0, $after, 0, 'W'), ($id, 1, $before, 1, 'S');"
		  . "INSERT INTO time_zone_transition VALUES ($id, UNIX_TIMESTAMP() - 864000, 1), ($id, UNIX_TIMESTAMP() + $seconds, 0)"
	);
	return "Zone$id";
}

sub in_utc { return sql("SET time_zone = '+00:00'; $_[0]"); }

# Return the condition that a time is at most five minutes before another one.
sub near { return "TIMESTAMPDIFF(SECOND, $_[0], $_[1]) BETWEEN -1 AND 300"; }

new_queue('row_lock');

# The present is in the first pass of the hour that repeats, or in the second.
for my $zone ('+09:00', changing_zone(9001, 7200, 3600, 1200), changing_zone(9002, -9000, -12600, -1200))
{
	sql("SET GLOBAL time_zone = '$zone'");
	for my $type ('DATETIME(6)', 'TIMESTAMP(6)')
	{
		$server->reset;
		sql("CREATE TABLE jobs (id INT AUTO_INCREMENT PRIMARY KEY, due $type NOT NULL DEFAULT '2001-01-01', lease $type NULL, done $type NULL,"
			  . ' created DATETIME DEFAULT CURRENT_TIMESTAMP, updated DATETIME ON UPDATE CURRENT_TIMESTAMP);'
			  . 'CREATE TABLE invoice (number SERIAL, id INT, zone TEXT, created DATETIME DEFAULT CURRENT_TIMESTAMP)');
		must('attach', $url,
			qw(jobs --id id --retry-after due --locked-until lease --processed-at done --guard --create-index));
		subscribe(
			q{INSERT INTO invoice (id, zone) VALUES (:id, @@time_zone); SET time_zone = '-01:00', timestamp = 1,
			@ruststream_outcome = IF(:id = 3, 'retry_after', NULL), @ruststream_delay = 1800});
		my ($past, $future) = map { "NOW() $_ INTERVAL 30 MINUTE" } qw(- +);
		in_utc(
			"INSERT INTO jobs (due, lease) VALUES (NOW(), NULL), ($past, $past), (NOW(), NULL), ($future, NULL), ($past, $future)"
		);
		must('publish', $url, qw(jobs --delay 30m));
		my $oldest = in_utc('SELECT due FROM jobs WHERE id = 2');
		like(
			must('status', $url, '--json'),
			qr/^(?=.*"ready": ?3)(?=.*"waiting": ?2).*\Q$oldest/,
			"$type in $zone: status counts the due rows");
		like(must('why', $url, qw(jobs 4)), qr/not due/, '.. why knows the others');
		must('work', $url, '--drain');
		is(sql('SELECT GROUP_CONCAT(id ORDER BY number) FROM invoice'),
			'2,1', '.. only the due rows run, in their order');
		is(sql("SELECT COUNT(*) FROM invoice WHERE zone = '$zone' AND " . near('created', 'NOW()')),
			2, '.. each handler sees local time');
		is(sql('SELECT COUNT(*) FROM jobs WHERE ' . near('IFNULL(updated, created)', 'NOW()')),
			4, ".. so do the queue's defaults");
		is(in_utc('SELECT COUNT(*) FROM jobs WHERE ' . near('done', 'NOW()')), 2, '.. processed_at is the present');
		is(in_utc('SELECT GROUP_CONCAT(id ORDER BY id) FROM jobs WHERE ' . near('due', $future)),
			'3,4,6', '.. and delays have their length');
	}
}

sql('INSERT INTO jobs (due) SELECT NOW() + INTERVAL 1 DAY FROM seq_1_to_5000');
my $reads = sub { (split ' ', sql("SHOW GLOBAL STATUS LIKE 'Handler_read_next'"))[1] };
my $before = $reads->();
must('work', $url, '--drain');
cmp_ok($reads->() - $before, '<', 2500, 'a claim does not read the rows whose TIMESTAMP is in the future');

must('subscribe', $url, qw(tick --schedule @yearly --handler),
	'INSERT INTO invoice (id, zone) VALUES (0, @@time_zone)');
sql("UPDATE ruststream_schedule SET run_at = '2020-01-01', due = '2020-01-01'");
must('work', $url, qw(tick --drain));
is( sql('SELECT zone FROM invoice WHERE id = 0'),
	sql('SELECT @@time_zone'),
	"a schedule's handler sees the server's time zone");

sql("SET GLOBAL time_zone = '+09:00'; DELETE FROM jobs; ALTER TABLE jobs MODIFY due DATETIME NOT NULL");
my $worker = ClientTest::start({}, 'work', $url);
my $delivers = sub {
	must('publish', $url, qw(jobs --delay 1ms));
	return ClientTest::eventually { sql('SELECT COUNT(*) FROM jobs WHERE done IS NULL') == 0 };
};
$delivers->();
sql('ALTER TABLE jobs MODIFY due TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP');
ok($delivers->(), 'a running worker notices that a DATETIME has become a TIMESTAMP');
kill 'TERM', $worker->{pid};
ClientTest::finish($worker);

# "timestamp" moves the start of the statement ten minutes back, to before the change of the clocks.
$server->reset;
must('create-queue', $url, 'made');
my $column = ClientTest::documented('command-line.md', qr/^\| MariaDB, MySQL 8.0.13 \| `(DATETIME.*?)`/m);
sql("CREATE TABLE documented (retry_after $column, published_at $column)");
for my $case (
	[ 'summer time begins', changing_zone(9003, 3600, 7200, -300), -600 ],
	[ 'summer time ends', changing_zone(9004, 7200, 3600, -300), -600 ],
	[ 'the offset falls by 30 minutes', changing_zone(9005, 39600, 37800, -300), -600 ],
	[ 'the offset falls by two hours', changing_zone(9006, 7200, 0, -300), -600 ],
	[ 'the clock steps back', '+01:00', 50 ])
{
	my ($event, $zone, $start) = @$case;

	for my $table (qw(made documented))
	{
		my $is_present = join ' AND ', map { "$_ BETWEEN \@before AND UTC_TIMESTAMP(6)" } qw(retry_after published_at);

		is( sql(    "DELETE FROM $table; SET \@before = UTC_TIMESTAMP(6), time_zone = '$zone';"
				  . "SET timestamp = UNIX_TIMESTAMP() + $start; INSERT INTO $table () VALUES ();"
				  . "SET timestamp = DEFAULT; SELECT $is_present FROM $table"),
			1,
			"if $event during an INSERT, the defaults of \"$table\" are the present");
	}
}

# Create the table "jobs" with a default for its due time, and attach it.  Return the exit status and the messages.
sub attach_with_default
{
	my ($default) = @_;

	if (defined $default)
	{
		$server->reset;
		sql('CREATE TABLE jobs (id SERIAL, created DATETIME DEFAULT (SYSDATE()), starts DATETIME DEFAULT (UTC_TIMESTAMP()),'
			  . " due DATETIME(6) NOT NULL DEFAULT $default)");
	}
	return join ' ',
	  ClientTest::run('attach', $url, qw(jobs --id id --retry-after due --delete-finished --create-index));
}

# This zone is UTC only until its summer begins, like Europe/London.
sql("SET GLOBAL time_zone = '" . changing_zone(9010, 0, 3600, 864000) . "'");
like(attach_with_default('NOW(6)'), qr/^4 .*"due" has the local time/, 'attach refuses a local default in winter too');

sql("SET GLOBAL time_zone = '+09:00'");
like(attach_with_default($_), qr/^0 /, "it accepts the default $_")
  for '(UTC_TIMESTAMP(6))', '(starts)', "(CONVERT_TZ(NOW(), '+09:00', '+00:00'))";
for my $default (
	'CURRENT_TIMESTAMP(6)', 'LOCALTIME(6)', '(SYSDATE())', '(CURRENT_DATE)',
	'(created)', "(SUBTIME(NOW(), '00:01:00'))")
{
	my ($alter) = attach_with_default($default) =~ /^4 .*"due" has the local time.*"(ALTER TABLE .*?)"/s;

	ok($alter, "it refuses the default $default") or next;
	sql("INSERT INTO jobs () VALUES (); $alter; INSERT INTO jobs () VALUES ()");
	unlike(attach_with_default(), qr/^[^0]|local time/, '.. but not after the statement of its hint');
	subscribe('DO 1');
	must('work', $url, '--drain');
	is(sql('SELECT COUNT(*) FROM jobs'), 0, '.. and then the old and the new task are due');
}

sql("SET GLOBAL time_zone = '+00:00'");
like(attach_with_default('NOW(6)'), qr/^0 /, 'attach accepts a local default in UTC');
my ($utc) = attach_with_default("(CONVERT_TZ(UTC_TIMESTAMP(), '+00:00', '+10:00'))") =~ /^4 .*DEFAULT (.*), convert/s;
ok($utc, '.. but no default that names another zone');
like(attach_with_default($utc), qr/^0 (?!.*local time)/s, '.. and the default of that hint is accepted');
attach_with_default('NOW(6)');
sql("SET GLOBAL time_zone = '-05:00'");
like(attach_with_default(), qr/^0 .*warning: .*local time/s, 'a stored queue only gets a warning in another zone');
subscribe('DO 1');
sql('INSERT INTO jobs () VALUES ()');
must('work', $url, '--drain');
is(sql('SELECT COUNT(*) FROM jobs'), 0, '.. and still delivers');

# With this mode, MariaDB rounds to the nearest time, as MySQL does.
sql(q{SET GLOBAL time_zone = '+00:00' /*M! , GLOBAL sql_mode = CONCAT(@@sql_mode, ',TIME_ROUND_FRACTIONAL') */});
for my $case ([ 'DATETIME', '01' ], [ 'TIMESTAMP(1)', '00.5' ])
{
	my ($type, $seconds) = @$case;

	$server->reset;
	sql("CREATE TABLE jobs (id SERIAL, due $type NOT NULL, written DATETIME(6) DEFAULT NOW(6) ON UPDATE NOW(6))");
	must('attach', $url, qw(jobs --id id --retry-after due --delete-finished --create-index));
	must('publish', $url, qw(jobs --run-at), "2037-01-01T00:00:$_") for '00.41', $seconds;
	is(sql('SELECT DISTINCT due FROM jobs'), "2037-01-01 00:00:$seconds", "$type: publish rounds a delayed time up");

	sql('DELETE FROM jobs');
	must('publish', $url, qw(jobs --run-at 2020-01-01T23:59:59.99));
	is(sql('SELECT DATE(due) FROM jobs'), '2020-01-01', '.. a past one down');
	must('publish', $url, 'jobs') for 2 .. 10;
	is(sql('SELECT SUM(due <= written) FROM jobs'), 10, '.. and an immediate one too');

	subscribe(
		q{SET @ruststream_outcome = 'retry_after',
		@ruststream_delay = TIMESTAMPDIFF(MICROSECOND, NOW(6), CURDATE() + INTERVAL 2 DAY) / 1e6 + 0.005});
	must('work', $url, '--drain');
	is(sql(q{SELECT SUM(due > NOW() AND due > DATE(due)) FROM jobs}), 10,
		'.. a retry just after midnight is not early');
}

done_testing();
