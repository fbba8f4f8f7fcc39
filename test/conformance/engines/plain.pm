# The engine "plain": the plain SQL edition, on a server without the extension.
package Conformance::plain;
use strict;
use warnings;

use engines::drain;
our @ISA = ('Conformance::drain');

# For each stopping point, the trace steps that lead to it.  The delivery waits before it reports the last step.
my %STEPS = (
	after_claim => 'CLAIM 1,SAVEPOINT ruststream_claim$',
	after_claim_commit => 'CLAIM 1,COMMIT,BEGIN$',
	after_take => 'TAKE,COMMIT,BEGIN$',
	after_handler => 'HANDLER,(SETTLE|ROLLBACK)[^,]*$',
	after_settle => 'SETTLE [a-z_]+,COMMIT$',
	after_commit => 'SETTLE [a-z_]+,COMMIT,(BEGIN|UNLOCK)$',);

sub new
{
	my ($class, $home) = @_;
	return bless { script => "$home/../../ruststream.sql" }, $class;
}

sub available
{
	my ($self) = @_;
	return "there is no $self->{script}: run \"make plain\"" unless -f $self->{script};
	$self->{server} = PostgresServer->new or return 'there is no PostgreSQL server';
	$self->sql("\\i $self->{script}");
	# The reset after each task must keep the settings in which start() follows the steps.
	$self->sql(<<'SQL');
ALTER FUNCTION ruststream_internal.restore_settings RENAME TO restore_only;
CREATE FUNCTION ruststream_internal.restore_settings(saved text[]) RETURNS text STRICT
RETURN ruststream_internal.restore_only(saved
	|| ARRAY[['test.steps', current_setting('test.steps', true)], ['test.stopped', current_setting('test.stopped', true)]])
SQL
	return '';
}

# In this edition, a live session keeps its lease.  If another worker is to take over, change the lease by hand.
sub abandon_lease
{
	my ($self, $scenario) = @_;

	return if !$self->{pid} || !grep { $_ eq 'drain' } @{ $scenario->{meanwhile} };
	$self->sql(q{UPDATE jobs SET locked_until = locked_until - interval '1 s'});
	return;
}

# A session keeps the plans of dropped functions, and each DDL command looks at all plans.  Each scenario drops its
# generated functions, so begin a new session now and then.
sub leave
{
	my ($self) = @_;
	$self->SUPER::leave;
	$self->{server}->disconnect if ++$self->{scenarios} % 15 == 0;
	return;
}

sub can_stop { return 1; }

# A delivery that is to be stopped waits at the gate, once.
sub start
{
	my ($self, $scenario, $point) = @_;
	my $steps = $STEPS{ $point // '' } // 'none';

	# A step reports BEGIN after its snapshot was taken, but before it reads the row.
	$steps = 'TAKE,COMMIT$' if $steps eq $STEPS{after_take} && $scenario->{isolation};
	$steps = 'CLAIM 1,COMMIT,BEGIN,HANDLER$'
	  if $steps eq $STEPS{after_claim_commit} && $scenario->{name} =~ /another has claimed since/;

	$self->sql(<<"SQL");
CREATE OR REPLACE FUNCTION ruststream_internal.trace_step(step text) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM set_config('test.steps', concat(current_setting('test.steps', true), ',', step), false);
	IF current_setting('test.steps') ~ '$steps' AND current_setting('test.stopped', true) IS DISTINCT FROM 'yes' THEN
		PERFORM set_config('test.stopped', 'yes', false);
		PERFORM pg_advisory_lock_shared(20), pg_advisory_unlock_shared(20);
	END IF;
	RAISE NOTICE '%', step;
END \$\$
SQL
	$self->{offset} = delete $self->{killed_at} // $self->{server}->log_size;
	$self->shut_gate if defined $point;
	$self->begin(defined $point);
	return;
}

# After a rollback, a row of the row lock form is claimed twice.  Leave out the first claim, which only commits a record.
sub finish
{
	my ($self) = @_;
	my $trace = join "\n", $self->SUPER::finish;

	return split /\n/, $trace =~ s/^(BEGIN\nCLAIM \d+\n)COMMIT\n(?=\1SAVEPOINT)//mgr;
}

sub wait_until_stopped
{
	my ($self) = @_;
	$self->wait_at_gate;
	($self->{pid}) = $self->sql(q{SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
	$self->{heartbeats} = [];
	return;
}

# The crash also ends the session that holds the gate's lock.
sub kill
{
	my ($self) = @_;
	$self->SUPER::kill;
	$self->open_gate;
	return;
}

1;
