# An application and a worker with different versions of SQLite agree about our indexes and constraints.
#
# "test/matrix sqlite" installs the other versions.  RUSTSTREAM_SQLITE_PREFIXES has their directories, separated by colons.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Digest::SHA qw(sha1_hex);
use Session;
use Test::More;

my $file = url() =~ s/^sqlite://r;
my $prefixes = $ENV{RUSTSTREAM_SQLITE_PREFIXES} // die 'run this file with "test/matrix sqlite"';

# Each millisecond of a minute, each tenth of a millisecond of a second in several forms, and some extremes.
my $TIMES = <<'SQL';
WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 59999),
form (text) AS (VALUES ('2020-01-31 12:00:00.%04d'), ('2020-12-31 23:59:59.%04d00'), ('2020-01-31T12:00:16.%04d99999Z'),
	('2020-01-31  12:00:01.%04d+05:45')),
time (text) AS (
	SELECT printf('2020-01-31 12:00:%02d.%03d', i / 1000, i % 1000) FROM n
	UNION ALL SELECT printf('2020-01-31 12:00:%02d.%02d-08:00', i / 100, i % 100) FROM n WHERE i < 6000
	UNION ALL SELECT printf(text, i) FROM form, n WHERE i < 10000
	UNION ALL VALUES ('9999-12-31 23:59:59.999999'), ('9999-12-31 23:59:59-05:00'), ('0000-01-01'), ('2020-02-31'),
		('2020-01-31 24:00:00'), ('2020-01-31 12:00'), ('2020-01-31 12:00:60'), ('2020-13-01'), ('now'), ('subsec'), (1e9))
SQL

# Return a library, with its version, the environment in which a worker uses it, and a function that runs SQL.
sub library
{
	my ($program, %environment) = @_;
	my $shell = Session->new($program, qw(-batch -bail));
	my $sql = sub {
		my ($output, $well) = $shell->try(".open '$file'\n.timeout 60000\n$_[0]\n;\n.open :memory:");

		die "$_[0]: $output" unless $well;
		return $output =~ s/\n\z//r;
	};

	return { version => $sql->('SELECT sqlite_version()'), environment => \%environment, sql => $sql };
}

sub new_queue
{
	new_database();
	must('create-queue', url(), qw(jobs --partition-key --unique-key));
	return;
}

# Return a digest of an expression's values for all times.  The factor keeps each bit of a Julian day.
sub digest
{
	my ($library, $expression) = @_;

	return sha1_hex(
		$library->{sql}->(
				"$TIMES SELECT CAST(min($expression, 1e9) * (1 << 32) AS INTEGER)"
			  . ' FROM (SELECT text AS retry_after, text AS due FROM time)'));
}

sub check_expressions
{
	my ($one, $other) = @_;

	new_queue();
	my $schema = sql(q{SELECT sql FROM sqlite_schema WHERE type <> 'view' AND tbl_name <> 'leased'});
	my @expressions = ($schema =~ /(CASE .* END)/g, $schema =~ /CHECK (\(.*julianday.*\))/g);

	is(scalar @expressions, 3, 'two indexes and a constraint compute with times');
	isnt(digest($one, 'julianday(due)'), digest($other, 'julianday(due)'), 'the libraries disagree about julianday');
	is(digest($one, $_), digest($other, $_), '.. but agree about ' . substr($_, 0, 30)) for @expressions;
	return;
}

sub check_delivery
{
	my ($application, $worker) = @_;

	new_queue();
	must(
		'subscribe', url(),
		qw(s jobs --poll-interval 20ms --handler),
		'INSERT INTO effect (id, attempt) VALUES (:id, sqlite_version())');
	my $child = start($worker->{environment}, 'work', url());
	my $tasks = $application->{sql}->("$TIMES INSERT INTO jobs (retry_after) SELECT text FROM time"
		  . q{ WHERE text GLOB '2020*.999[4-6]*' OR text GLOB '*:01.00[0-9]'; SELECT changes()});
	my $errors = sub { ClientTest::contents("$child->{files}.err") =~ /(.*(?:malformed|corrupt).*)/i ? $1 : '' };

	eventually { sql('SELECT count(*) FROM jobs WHERE outcome IS NULL') == 0 || $errors->() };
	kill 'TERM', $child->{pid};
	finish($child);
	is($errors->(), '', "a worker with $worker->{version} can read the index that $application->{version} has written");
	is( sql('SELECT count(*), count(DISTINCT id), min(attempt) FROM effect'),
		"$tasks|$tasks|$worker->{version}",
		'.. and runs each task once');
	$application->{sql}->("$TIMES INSERT OR IGNORE INTO jobs (retry_after) SELECT text FROM time");
	is($worker->{sql}->('PRAGMA integrity_check(1)'), 'ok', '.. its library finds a file with all times intact');
	return;
}

my $system = library('sqlite3');
for my $prefix (split /:/, $prefixes)
{
	my $other = library("$prefix/bin/sqlite3", LD_PRELOAD => "$prefix/lib/libsqlite3.so.0");

	subtest "$system->{version} and $other->{version}" => sub {
		check_expressions($system, $other);
		check_delivery($system, $other);
		check_delivery($other, $system);
	};
}

done_testing();
