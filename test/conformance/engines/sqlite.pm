# The engine "sqlite": the command line on a file.  The sqlite3 shell reads the tables.
package Conformance::sqlite;
use strict;
use warnings;

use File::Copy qw(copy);
use File::Temp qw(tempdir);

use Session;
use Sqlite;
use engines::commandline;
our @ISA = ('Conformance::commandline');

my %TYPE = (
	group => 'group_name TEXT NOT NULL',
	priority => 'priority INTEGER NOT NULL DEFAULT 0',
	partition_key => 'partition_key TEXT',
	retry_after => "retry_after TEXT NOT NULL DEFAULT (strftime('%Y-%m-%d %H:%M:%f', 'now'))",
	attempt => 'attempt INTEGER',
	processed_at => 'processed_at TEXT',
	outcome => 'outcome TEXT',
	unique_key => 'unique_key TEXT UNIQUE',
	headers => 'headers TEXT',);

# The handler that README.md describes.
my $HANDLER = <<'SQL';
INSERT INTO effect (payload, attempt, anchor) VALUES (:payload, :attempt,
	CASE WHEN :payload = 'orphan' OR (:payload = 'orphan_once' AND :attempt = 1) THEN 1 END);
UPDATE seen SET value = value + 1 WHERE :payload IN ('raise', 'own_once');
WITH RECURSIVE spin (until, zero) AS (SELECT julianday('now', '1.6 seconds'), '0 seconds' WHERE :payload = 'slow' UNION ALL
	SELECT until, zero FROM spin WHERE julianday('now', zero) < until) SELECT until FROM spin;
INSERT INTO jobs (payload) SELECT 'child' WHERE :payload IN ('publish', 'publish_error');
DELETE FROM jobs WHERE id = :id AND :payload IN ('ended', 'ended_snooze');
SELECT CASE
	WHEN :payload = 'discard' THEN ruststream_discard()
	WHEN :payload = 'retry' THEN ruststream_retry()
	WHEN :payload = 'later' THEN ruststream_retry_after(3600)
	WHEN :payload IN ('snooze', 'ended_snooze') THEN ruststream_snooze(3600)
	WHEN :payload = 'dead' THEN ruststream_dead_letter()
	WHEN :payload IN ('retry_once', 'own_once') AND :attempt = 1 THEN ruststream_retry()
	WHEN :payload = 'later_once' AND :attempt = 1 THEN ruststream_retry_after(0)
	WHEN :payload IN ('error', 'publish_error') OR (:payload = 'error_once' AND :attempt = 1) THEN abs(-9223372036854775808)
END
SQL

# The payloads for which the handler updates its own row.
my %CHANGES = (
	finished => q{processed_at = '2030-01-01T00:00:00+00:00'},
	unleased => q{locked_until = NULL},
	steal => q{locked_until = '9999-12-31T00:00:00+00:00'});

# ATTACH fails with SQLITE_BUSY if another connection has locked the database.  Each try adds 1000 to total_changes(),
# which a rollback does not undo.
my $TRANSIENT = <<'SQL';
WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000) INSERT INTO tries SELECT NULL FROM n;
ATTACH CASE WHEN :payload = 'transient' OR total_changes() < 2000 THEN '%s' ELSE ':memory:' END AS elsewhere;
SQL

my $COMMITS = <<'SQL';
INSERT INTO effect (payload, attempt) VALUES ('first', :attempt);
BEGIN;
INSERT INTO effect (payload, attempt) VALUES ('second', :attempt);
SELECT abs(-9223372036854775808) WHERE :payload = 'error';
COMMIT
SQL

# Return the reason why this engine cannot run here, or ''.
sub available
{
	my ($self) = @_;
	return 'there is no sqlite3 program' if system('sqlite3 -version >/dev/null 2>&1') != 0;
	$self->{directory} = tempdir('ruststream-conformance.XXXXXX', TMPDIR => 1, CLEANUP => 1);
	return $self->missing('sqlite');
}

# busy_timeout keeps each wait for a lock short.
sub url { return "sqlite:$_[0]{file}?busy_timeout=$_[0]{busy_timeout}"; }

sub sql { return split /\n/, Sqlite::sql($_[0]{file}, $_[1]); }

sub session { return Session->new('sqlite3', '-batch', $_[0]{file}); }

sub columns
{
	my ($self, $scenario) = @_;
	my @columns =
	  ('id INTEGER PRIMARY KEY AUTOINCREMENT', map { $TYPE{$_} // die "no role $_\n" } @{ $scenario->{roles} });
	push @columns, 'locked_until TEXT' if $scenario->{form} eq 'lease';
	return join ', ', @columns, 'payload TEXT', 'loud TEXT GENERATED ALWAYS AS (upper(payload))';
}

# Create a file with the tables that all scenarios share.
sub prepare
{
	my ($self, $file) = @_;
	Sqlite::sql($file,
			"CREATE TABLE seen (name TEXT PRIMARY KEY, value INTEGER); INSERT INTO seen VALUES ('x', 1);"
		  . 'CREATE TABLE tries (number INTEGER PRIMARY KEY);'
		  . 'CREATE TABLE anchor (id INTEGER PRIMARY KEY AUTOINCREMENT);'
		  . 'CREATE TABLE effect (number INTEGER PRIMARY KEY, payload TEXT, attempt INTEGER, anchor INTEGER REFERENCES anchor DEFERRABLE INITIALLY DEFERRED)'
	);
	$self->must('install', "sqlite:$file");
	return;
}

sub setup
{
	my ($self, $scenario) = @_;
	my $columns = $self->columns($scenario);
	my $template = "$self->{directory}/template.db";

	$self->{file} = "$self->{directory}/queue.db";
	$self->{busy_timeout} = 5000;
	$self->prepare($template) unless -e $template;
	unlink map { "$self->{file}$_" } '', '-wal', '-shm', '-journal', '-ruststream', '-ruststream-started';
	copy($template, $self->{file}) or die "$template: $!\n";
	$self->sql("CREATE TABLE jobs ($columns);"
		  . "CREATE TRIGGER keep BEFORE DELETE ON jobs WHEN OLD.payload = 'kept' BEGIN SELECT RAISE(ABORT, 'kept'); END"
	);
	$self->lock_elsewhere if grep { $_->{payload} =~ /^transient/ } @{ $scenario->{rows} };
	return;
}

# Let the queue refuse the claims of the payloads refused_check, refused_trigger and refused_commit.
sub refuse_claims
{
	my ($self) = @_;
	$self->sql(<<'SQL');
ALTER TABLE jobs ADD checked INTEGER CHECK (payload <> 'refused_check' OR attempt IS NULL);
CREATE TRIGGER refuse BEFORE UPDATE ON jobs BEGIN
	SELECT RAISE(ABORT, 'refused') WHERE OLD.payload = 'refused_trigger';
	INSERT INTO effect (payload, attempt, anchor) SELECT OLD.payload, 0, 1 WHERE OLD.payload = 'refused_commit';
END
SQL
	return;
}

sub lock_elsewhere
{
	my ($self) = @_;
	$self->{busy_timeout} = 20;
	$self->{elsewhere} = Session->new('sqlite3', '-batch', "$self->{directory}/elsewhere.db");
	$self->{elsewhere}->do('BEGIN EXCLUSIVE; CREATE TABLE IF NOT EXISTS t (a)');
	return;
}

sub leave
{
	my ($self) = @_;
	(delete $self->{elsewhere})->close if $self->{elsewhere};
	$self->SUPER::leave;
	return;
}

# The statements in %CHANGES are separate, because not every queue has their columns.
sub handler
{
	my ($self, $scenario) = @_;
	return $self->left_open if ($scenario->{handler} // '') eq 'left_open';
	return $COMMITS if ($scenario->{handler} // '') eq 'commits';
	return sprintf($TRANSIENT, "$self->{directory}/elsewhere.db") . $HANDLER
	  if grep { $_->{payload} =~ /^transient/ } @{ $scenario->{rows} };
	my @changing = grep { $CHANGES{$_} } map { $_->{payload} } @{ $scenario->{rows} };
	return join('', map { "UPDATE jobs SET $CHANGES{$_} WHERE id = :id AND :payload = '$_';\n" } @changing) . $HANDLER;
}

# The handler of a schedule.
sub tick
{
	return $HANDLER =~ s/:payload/'$_[1]'/gr =~ s/VALUES \('\w+'/VALUES (strftime('%Y', :payload) - strftime('%Y')/r;
}
sub new_year { return "$_[1]-01-01 00:00:00"; }

# Return a value as a literal.  Times are given in seconds from now.
sub value
{
	my ($self, $name, $value) = @_;
	return 'NULL' if $value eq 'NULL';
	return "strftime('%Y-%m-%dT%H:%M:%S+00:00', 'now', '$value seconds')"
	  if $name =~ /^(retry_after|locked_until|processed_at)$/;
	return $value if $value =~ /^-?\d+$/;
	return "'" . $value =~ s/'/''/gr . "'";
}

sub rows
{
	my ($self, $scenario) = @_;
	my %has = map { $_ => 1 } @{ $scenario->{roles} };
	my $outcome = $has{outcome} ? "coalesce(outcome, 'processed')" : "'processed'";
	my $attempt = $has{attempt} ? "ifnull(attempt, 1)" : "'-'";
	my $waiting =
	  $has{retry_after} ? "CASE WHEN julianday(retry_after) > julianday() THEN ' waiting' ELSE '' END" : "''";
	my $processed = $has{processed_at} ? "CASE WHEN processed_at IS NULL THEN '' ELSE ' ' || $outcome END" : "''";
	my $leased = $scenario->{form} eq 'lease' ? "CASE WHEN locked_until IS NULL THEN '' ELSE ' leased' END" : "''";
	my $group = $has{group} ? "CASE group_name WHEN 'jobs' THEN '' ELSE ' group=' || group_name END" : "''";
	return $self->sql(
		"SELECT payload || ' ' || $attempt || $waiting || $processed || $leased || $group FROM jobs ORDER BY id");
}

sub effects
{
	my ($self) = @_;
	return $self->sql("SELECT payload || ' ' || attempt FROM effect ORDER BY number");
}

sub stop { return; }

1;
