# The engine "workers": the extension's background workers deliver.  Their trace is in the server's log.
package Conformance::workers;
use strict;
use warnings;

use Time::HiRes qw(sleep);
use engines::drain;
our @ISA = ('Conformance::drain');

my $PATIENCE = $ENV{PG_TEST_TIMEOUT_DEFAULT} // 60;

# A worker skips a refused row for its whole backoff, so that counts as idle if no other row is left.
my $IS_IDLE = <<'SQL';
SELECT state = 'idle' OR state = 'skipping' AND (SELECT count(*) FROM ruststream_internal.refused_row)
	= nullif((SELECT count(*) FROM jobs), 0)
FROM ruststream.stat_worker
SQL

sub available
{
	my ($self) = @_;
	my $reason = $self->SUPER::available;
	$self->sql('ALTER SYSTEM SET ruststream.trace = on', 'SELECT pg_reload_conf()') unless $reason;
	return $reason;
}

# Return the trace from the log between two offsets, or from an offset to the end.
sub steps
{
	my ($self, $offset, $end) = @_;
	my ($text) = $self->{server}->log_from($offset);
	$text = substr($text, 0, $end - $offset) if defined $end;
	return map { / ruststream worker LOG:  ([A-Z].*)$/ ? $1 : () } split /\n/, $text;
}

# Keep the workers off after the crash until the next delivery.
sub kill
{
	my ($self) = @_;
	$self->{server}->set('ruststream.workers', 'off');
	$self->SUPER::kill;
	return;
}

sub begin
{
	my ($self) = @_;
	$self->{server}->set('ruststream.workers', 'on') unless ($self->sql('SHOW ruststream.workers'))[0] eq 'on';
	$self->sql(q{SELECT ruststream.alter_subscription('jobs', workers => 1)});
	return;
}

# A worker has finished when two consecutive claims have found no row and it is idle, so it is not skipping a failed row.
# A killed worker has finished as well.
sub finish
{
	my ($self) = @_;
	my $now = $self->{server}->log_size;

	return $self->steps($self->{offset}, $self->{killed_at}) if $self->{killed_at};
	for (my $waited = 0;; $waited += 0.01)
	{
		my @steps = $self->steps($now);
		last
		  if join(',', @steps) =~ /(?:BEGIN,CLAIM 0,COMMIT,?){2}$/
		  && join('', $self->sql($IS_IDLE)) eq 't';
		die "the worker has not become idle:\n" . join("\n", $self->steps($self->{offset})) . "\n"
		  if $waited > $PATIENCE;
		sleep 0.01;
	}
	$self->sql(q{SELECT ruststream.alter_subscription('jobs', workers => 0)});
	# Wait until the worker has ended, so that its last messages do not appear in the next trace.
	for (1 .. 6000)
	{
		last if ($self->sql(q{SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'}))[0] == 0;
		sleep 0.01;
	}
	($self->{said}) = $self->{server}->log_from($self->{offset});
	return $self->steps($self->{offset});
}

1;
