# The base class of the workers in Go and for Node.  Each scenario runs on both editions.
#
# A program in languages/ calls the worker's delivery loop.  Its handler calls the function answer, and turns the result
# into an outcome or an exception of its language.  The workers report no trace.
package Conformance::language;
use strict;
use warnings;

use File::Temp qw(tempdir);
use IPC::Open2;
use engines::drain;
our @ISA = ('Conformance::drain');

# The table "stop" names a point.  The first delivery that reaches it waits at the gate (an advisory lock).
my $ANSWER = <<'SQL';
CREATE TABLE stop (point text);
CREATE SEQUENCE stops;
CREATE FUNCTION reach(text) RETURNS void LANGUAGE sql
	AS 'SELECT pg_advisory_xact_lock_shared(20) FROM stop WHERE CASE WHEN point = $1 THEN nextval(''stops'') = 1 END';
CREATE FUNCTION settled() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM reach('after_settle'); RETURN NULL; END$$;
CREATE FUNCTION answer(word text, nth integer, id text, OUT action text, OUT delay text) LANGUAGE plpgsql AS $$
BEGIN
	PERFORM reach('after_claim_commit');
	-- The word error fails in the worker's language, and error_once in SQL.
	SELECT h.action, h.delay INTO action, delay FROM act(nullif(word, 'error'), nth, id::bigint) AS h;
	action := CASE word WHEN 'error' THEN word ELSE action END;
	-- Later attempts fail by an invalid outcome.
	IF word = 'error' AND nth > 1 THEN
		SELECT 'retry_after', 'soon' INTO action, delay;
	END IF;
	PERFORM reach('after_handler');
END $$
SQL

sub new
{
	my ($class, $home) = @_;
	return bless { home => $home, directory => tempdir(CLEANUP => 1), $class->program }, $class;
}

sub available
{
	my ($self) = @_;
	my $language = ref($self) =~ s/.*:://r;
	my $reason = $self->SUPER::available;
	return $reason if $reason;

	my $top = "$self->{home}/../..";
	my $sources = join ' ', map { "'$top/$_'" } @{ $self->{sources} };
	my $output = `exec 2>&1; cd '$self->{directory}' &&
		cp -r $sources . && cp '$self->{home}/languages/$self->{main}' . && $self->{build}`;
	die "cannot build the worker of the engine $language: $output" if $?;
	for my $database (grep { $_ ne 'postgres' } $self->databases)
	{
		$self->sql("CREATE DATABASE $database");
		$self->{server}
		  ->sql($database, $database =~ /plain/ ? "\\i $top/ruststream.sql" : 'CREATE EXTENSION ruststream');
	}
	return '';
}

# These workers are transactional, decode payloads themselves, and need leases at read committed.  They show no
# warnings of the server, and cannot be stopped after a commit.
sub applies
{
	my ($self, $scenario) = @_;
	return
		 $scenario->{form} eq 'lease'
	  && !grep({ ($_ // 'read committed') ne 'read committed' } @{$scenario}{qw(isolation server_isolation)})
	  && !$scenario->{handler}
	  && !$scenario->{says}
	  && !$scenario->{schedule}
	  && !
	  grep({ defined $scenario->{settings}{$_} } qw(batch_size transactional decode coalescing deliveries_per_commit))
	  && ($scenario->{at} // '') ne 'committed';
}

sub databases { return qw(postgres plain); }
sub port { return 5432; }
sub after_kill { return; }
sub has_trace { return 0; }
sub can_stop { return 1; }
sub handler { return 'NULL'; }

sub spawn
{
	my ($self) = @_;
	my %worker;
	local @ENV{qw(PGHOST PGPORT PGUSER PGDATABASE DATABASE_URL)} =
	  ($self->{server}{directory}, $self->port, 'postgres', $self->database, '');
	$worker{pid} = open2($worker{out}, $worker{in}, 'sh', '-c', "cd '$self->{directory}' && exec $self->{run} 2>&1");
	return \%worker;
}

sub prepare
{
	my ($self) = @_;
	$self->SUPER::prepare;
	$self->sql($ANSWER);
	return;
}

sub setup
{
	my ($self, $scenario) = @_;
	$self->SUPER::setup($scenario);
	$self->sql(
		'DELETE FROM stop',
		q{SELECT setval('stops', 1, false)},
		'CREATE TRIGGER settled AFTER DELETE ON jobs EXECUTE FUNCTION settled()');
	return;
}

# Let the first or the other worker of this database deliver.
sub begin
{
	my ($self, $which) = @_;
	my $worker = $self->{workers}{ $self->database }{$which} //= $self->spawn;
	print { $worker->{in} } "\n";
	return;
}

# Wait until that worker finds no row.
sub await
{
	my ($self, $which) = @_;
	my $worker = delete $self->{workers}{ $self->database }{$which} or return;
	my $output = '';

	local $SIG{ALRM} = sub { CORE::kill 'KILL', $worker->{pid} };
	alarm($ENV{PG_TEST_TIMEOUT_DEFAULT} // 60);
	while (defined(my $line = readline $worker->{out}))
	{
		$output = substr($output . $line, -2000);
		last if $line eq "drained\n";
	}
	alarm 0;
	die "the worker has ended: $output\n" unless $output =~ /^drained$/m;
	$self->{workers}{ $self->database }{$which} = $worker;
	return;
}

sub start
{
	my ($self, $scenario, $point) = @_;
	$self->sql("INSERT INTO stop VALUES ('$point')") if $point;
	$self->shut_gate if defined $point;
	return $self->begin('first');
}

# Stop the worker too, so that it does not extend its lease.
sub wait_until_stopped
{
	my ($self) = @_;
	$self->wait_at_gate;
	CORE::kill 'STOP', $self->{pid} = $self->{workers}{ $self->database }{first}{pid};
	return;
}

sub finish { return $_[0]->await('first'); }

# A worker's session skips a row that has just failed, so repeat while another session could claim a row.  All sessions
# skip a row that has come back twice, for its backoff.  Scenarios that go on after that have a very short one.
sub drain
{
	my ($self) = @_;
	do { $self->begin('first'); $self->finish } while $self->is_due;
	return;
}

sub is_due
{
	my ($self) = @_;
	return ($self->sql('BEGIN', q{SELECT count(*) FROM ruststream.claim('jobs')}, 'ROLLBACK'))[0]
	  || (
		$self->sql(
			q{SELECT count(*) FROM ruststream.status JOIN ruststream.subscriptions AS s ON s.name = subscription
		WHERE ready > 0 AND s.retry_delay <= '10 ms'}))[0];
}

sub other_drain
{
	my ($self) = @_;
	$self->begin('other');
	$self->await('other');
	return '';
}

# Kill the worker.  Its session notices that after the gate has opened, and then releases its lock on the table.
sub kill
{
	my ($self) = @_;
	my $worker = delete $self->{workers}{ $self->database }{first};

	delete $self->{pid};
	CORE::kill 'KILL', $worker->{pid};
	waitpid $worker->{pid}, 0;
	$self->after_kill;
	$self->open_gate;
	$self->sql('BEGIN', 'LOCK jobs', 'COMMIT');
	return;
}

1;
