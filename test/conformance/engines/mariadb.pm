# The engine "mariadb": the command line on a private server, with a stored procedure as the handler.  The engine "mysql"
# uses another server.
package Conformance::mariadb;
use strict;
use warnings;

use MysqlServer;
use engines::commandline;
our @ISA = ('Conformance::commandline');

my %TYPE = (
	group => 'group_name VARCHAR(100) NOT NULL',
	priority => 'priority INT NOT NULL DEFAULT 0',
	partition_key => 'partition_key VARCHAR(100)',
	retry_after => 'retry_after DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6))',
	attempt => 'attempt INT',
	processed_at => 'processed_at DATETIME(6)',
	outcome => 'outcome VARCHAR(20)',
	unique_key => 'unique_key VARCHAR(20) UNIQUE',
	headers => 'headers JSON',);

# The handler that README.md describes.
my $HANDLER = <<'SQL';
DELIMITER //
-- A rollback does not undo the count of AUTO_INCREMENT.
CREATE FUNCTION is_first_try () RETURNS BOOLEAN DETERMINISTIC MODIFIES SQL DATA
BEGIN
	INSERT INTO tries VALUES ();
	RETURN LAST_INSERT_ID() = (SELECT number FROM first_try);
END//
CREATE PROCEDURE handle (IN id BIGINT, IN payload LONGTEXT, IN attempt BIGINT, OUT outcome VARCHAR(20), OUT delay INT)
BEGIN
	INSERT INTO effect (payload, attempt, anchor) VALUES (payload, attempt,
		IF(payload = 'orphan' OR (payload = 'orphan_once' AND attempt = 1), 1, NULL));
	SELECT 'a result set', payload;
	CASE
		WHEN payload = 'level' THEN
			-- InnoDB refreshes innodb_trx only if it was not read for 0.1 s.
			DO SLEEP(0.2);
			UPDATE effect SET effect.payload = (SELECT LOWER(trx_isolation_level) FROM information_schema.innodb_trx
				WHERE trx_mysql_thread_id = CONNECTION_ID());
		WHEN payload = 'slow' THEN SELECT SLEEP(1.6);
		WHEN payload = 'raise' OR (payload = 'own_once' AND attempt > 1) THEN UPDATE seen SET value = value + 1;
		WHEN payload = 'own_once' THEN
			UPDATE seen SET value = value + 1;
			SET outcome = 'retry';
		WHEN payload IN ('transient', 'transient_once') THEN
			IF payload = 'transient' OR is_first_try() THEN
				SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'transient';
			END IF;
		WHEN payload IN ('discard', 'retry') THEN SET outcome = payload;
		WHEN payload = 'later' THEN SET outcome = 'retry_after', delay = 3600;
		WHEN payload = 'snooze' THEN SET outcome = 'snooze', delay = 3600;
		WHEN payload = 'dead' THEN SET outcome = 'dead_letter';
		WHEN payload = 'retry_once' AND attempt = 1 THEN SET outcome = 'retry';
		WHEN payload = 'later_once' AND attempt = 1 THEN SET outcome = 'retry_after', delay = 0;
		WHEN payload = 'error' OR (payload = 'error_once' AND attempt = 1) THEN
			SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'so it was asked';
		WHEN payload IN ('publish', 'publish_error') THEN
			INSERT INTO jobs (payload) VALUES ('child');
			IF payload = 'publish_error' THEN
				SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'so it was asked';
			END IF;
		WHEN payload = 'ended' THEN DELETE FROM jobs WHERE jobs.id = id;
		WHEN payload = 'ended_snooze' THEN
			DELETE FROM jobs WHERE jobs.id = id;
			SET outcome = 'snooze', delay = 3600;
		WHEN payload = 'finished' THEN UPDATE jobs SET processed_at = UTC_TIMESTAMP() WHERE jobs.id = id;
		WHEN payload = 'unleased' THEN UPDATE jobs SET locked_until = NULL WHERE jobs.id = id;
		WHEN payload = 'steal' THEN UPDATE jobs SET locked_until = '9999-12-31' WHERE jobs.id = id;
		ELSE SELECT 1, 2, 3;
	END CASE;
END//
CREATE PROCEDURE commits (IN id BIGINT, IN payload LONGTEXT, IN attempt BIGINT, OUT outcome VARCHAR(20), OUT delay INT)
BEGIN
	INSERT INTO effect (payload, attempt) VALUES ('first', attempt);
	COMMIT;
	START TRANSACTION;
	INSERT INTO effect (payload, attempt) VALUES ('second', attempt);
	IF payload = 'error' THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'so it was asked'; END IF;
	COMMIT;
END//
CREATE PROCEDURE left_open (IN id BIGINT, IN payload LONGTEXT, IN attempt BIGINT, OUT outcome VARCHAR(20), OUT delay INT)
BEGIN
	START TRANSACTION;
	INSERT INTO effect (payload, attempt) VALUES ('open', attempt);
END//
SQL

my $TRIGGER = <<'SQL';
DELIMITER //
CREATE TRIGGER keep BEFORE DELETE ON jobs FOR EACH ROW
	CASE
		WHEN OLD.payload = 'kept' THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'kept';
		WHEN OLD.payload = 'kept_once' AND is_first_try() THEN
			SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213, MESSAGE_TEXT = 'transient';
		ELSE BEGIN END;
	END CASE//
SQL

# Return the reason why this engine cannot run here, or ''.
sub available
{
	my ($self) = @_;
	my $reason = MysqlServer::missing_kind($self->kind) || $self->missing('mysql');

	return $reason if $reason;
	$self->{server} = MysqlServer->new(kind => $self->kind);
	bless $self, 'Conformance::snapshot_isolation' if $self->{server}->checks_snapshot eq 'ON';
	return '';
}

sub kind { return 'mariadb'; }

sub url { return $_[0]{server}->url . ($_[0]{parameters} // ''); }
sub session { return $_[0]{server}->session; }

sub handler
{
	my ($self, $scenario) = @_;
	return
		'CALL '
	  . ($scenario->{handler} // 'handle')
	  . '(:id, :payload, :attempt, @ruststream_outcome, @ruststream_delay)';
}

sub sql
{
	my ($self, $sql) = @_;
	return split /\n/, $self->{server}->sql($sql);
}

sub columns
{
	my ($self, $scenario) = @_;
	my @columns = (
		'id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY',
		map { $TYPE{$_} // die "no role $_\n" } @{ $scenario->{roles} });
	push @columns, 'locked_until DATETIME' if $scenario->{form} eq 'lease';
	return join ', ', @columns, 'payload LONGTEXT', 'loud LONGTEXT AS (UPPER(payload))';
}

# Create the tables and procedures that all scenarios share.
sub prepare
{
	my ($self) = @_;
	$self->sql('CREATE TABLE seen (name VARCHAR(10) PRIMARY KEY, value INT);'
		  . 'CREATE TABLE tries (number INT AUTO_INCREMENT PRIMARY KEY); CREATE TABLE first_try (number INT);'
		  . 'CREATE TABLE anchor (id INT PRIMARY KEY);'
		  . 'CREATE TABLE effect (number BIGINT AUTO_INCREMENT PRIMARY KEY, payload TEXT, attempt BIGINT,'
		  . " anchor INT, FOREIGN KEY (anchor) REFERENCES anchor (id));\n$HANDLER");
	$self->must('install', $self->url);
	return;
}

sub setup
{
	my ($self, $scenario) = @_;
	my $columns = $self->columns($scenario);

	$self->prepare unless $self->{prepared}++;
	$self->{server}->reset(qw(seen tries first_try anchor effect));
	$self->sql(
		"INSERT INTO seen VALUES ('x', 1); INSERT INTO tries VALUES (); INSERT INTO first_try VALUES (LAST_INSERT_ID() + 1);"
		  . "CREATE TABLE jobs ($columns);\n$TRIGGER");
	return;
}

# Let the queue refuse the claims of the payloads refused_check, refused_trigger and refused_commit.
sub refuse_claims
{
	my ($self) = @_;
	$self->sql(<<'SQL');
ALTER TABLE jobs ADD CHECK (payload <> 'refused_check' OR attempt IS NULL);
DELIMITER //
CREATE TRIGGER refuse BEFORE UPDATE ON jobs FOR EACH ROW
	CASE OLD.payload
		WHEN 'refused_trigger' THEN SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'refused';
		WHEN 'refused_commit' THEN INSERT INTO effect (payload, attempt, anchor) VALUES (OLD.payload, 0, 1);
		ELSE BEGIN END;
	END CASE//
SQL
	return;
}

# The handler of a schedule.
sub tick
{
	my ($self, $word) = @_;
	return "CALL handle(0, '$word', :attempt, \@ruststream_outcome, \@ruststream_delay);"
	  . " UPDATE effect SET payload = CAST(YEAR(:payload) AS SIGNED) - @{[$self->year]} WHERE payload = '$word'";
}

sub new_year { return "$_[1]-01-01"; }

# Return a value as a literal.  Times are given in seconds from now.
sub value
{
	my ($self, $name, $value) = @_;
	return 'NULL' if $value eq 'NULL';
	return "UTC_TIMESTAMP(6) + INTERVAL $value SECOND" if $name =~ /^(retry_after|locked_until|processed_at)$/;
	return $value if $value =~ /^-?\d+$/;
	return "'" . $value =~ s/'/''/gr . "'";
}

sub rows
{
	my ($self, $scenario) = @_;
	my %has = map { $_ => 1 } @{ $scenario->{roles} };
	my $outcome = $has{outcome} ? "coalesce(outcome, 'processed')" : "'processed'";
	my @parts = ('payload', "' '", $has{attempt} ? 'COALESCE(attempt, 1)' : "'-'");

	push @parts, "IF(retry_after > UTC_TIMESTAMP(6), ' waiting', '')" if $has{retry_after};
	push @parts, "IF(processed_at IS NULL, '', CONCAT(' ', $outcome))" if $has{processed_at};
	push @parts, "IF(locked_until IS NULL, '', ' leased')" if $scenario->{form} eq 'lease';
	push @parts, "IF(group_name = 'jobs', '', CONCAT(' group=', group_name))" if $has{group};
	return $self->sql('SELECT CONCAT(' . join(', ', @parts) . ") FROM jobs ORDER BY id");
}

sub effects
{
	my ($self) = @_;
	return $self->sql("SELECT CONCAT(payload, ' ', attempt) FROM effect ORDER BY number");
}

# Kill the delivery.  The next worker would skip the row until the server has ended the sessions.
sub kill
{
	my ($self) = @_;

	$self->leave;
	$self->SUPER::kill;
	$self->{server}->wait_until_alone;
	return;
}

sub stop
{
	my ($self) = @_;
	$self->{server}->stop;
	return;
}

# A server with innodb_snapshot_isolation, which is on by default since MariaDB 11.6.2.  Scenarios name it in "refused".
package Conformance::snapshot_isolation;
our @ISA = ('Conformance::mariadb');

1;
