# The engine "drain": the extension delivers in the session that calls ruststream.drain.
package Conformance::drain;
use strict;
use warnings;

use Time::HiRes qw(sleep);
use engines::postgresql;
our @ISA = ('Conformance::postgresql');

# The handler that README.md describes.
my $HANDLER = <<'SQL';
CREATE FUNCTION act(word text, nth integer, row_id bigint) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	IF word IN ('read', 'look') THEN
		INSERT INTO effect (payload, attempt) VALUES (what_is_seen(), nth);
		IF word = 'read' THEN
			PERFORM pg_advisory_xact_lock_shared(20);
			INSERT INTO effect (payload, attempt) VALUES (what_is_seen(), nth);
		END IF;
		RETURN ruststream.ack();
	ELSIF word = 'level' THEN
		INSERT INTO effect (payload, attempt) VALUES (current_setting('transaction_isolation'), nth);
		RETURN ruststream.ack();
	END IF;
	INSERT INTO effect (payload, attempt, anchor) VALUES (word, nth,
		CASE WHEN word = 'orphan' OR (word = 'orphan_once' AND nth = 1) THEN 1 END);
	CASE
		WHEN word = 'discard' THEN RETURN ruststream.discard();
		WHEN word = 'retry' THEN RETURN ruststream.retry();
		WHEN word = 'later' THEN RETURN ruststream.retry_after('1 h');
		WHEN word = 'null' THEN RETURN NULL;
		WHEN word = 'slow' THEN PERFORM pg_sleep(1.6);
		WHEN word IN ('raise', 'own_once') THEN
			UPDATE seen SET value = value + 1;
			IF word = 'own_once' AND nth = 1 THEN RETURN ruststream.retry(); END IF;
		WHEN word = 'sum' THEN INSERT INTO seen SELECT 'sum', sum(value) FROM seen;
		WHEN word = 'snooze' THEN RETURN ruststream.snooze('1 h');
		WHEN word = 'dead' THEN RETURN ruststream.dead_letter();
		WHEN word = 'retry_once' AND nth = 1 THEN RETURN ruststream.retry();
		WHEN word = 'later_once' AND nth = 1 THEN RETURN ruststream.retry_after('0');
		WHEN word = 'error' OR (word = 'error_once' AND nth = 1) THEN PERFORM 1 / 0;
		WHEN word IN ('publish', 'publish_error') THEN
			INSERT INTO jobs (payload) VALUES ('child');
			IF word = 'publish_error' THEN PERFORM 1 / 0; END IF;
		WHEN word = 'ended' THEN DELETE FROM jobs WHERE id = row_id;
		WHEN word = 'ended_snooze' THEN
			DELETE FROM jobs WHERE id = row_id;
			RETURN ruststream.snooze('1 h');
		WHEN word = 'finished' THEN UPDATE jobs SET processed_at = now() WHERE id = row_id;
		WHEN word = 'unleased' THEN UPDATE jobs SET locked_until = NULL WHERE id = row_id;
		WHEN word = 'steal' THEN UPDATE jobs SET locked_until = 'infinity' WHERE id = row_id;
		WHEN word = 'unlock_once' AND nth = 1 THEN PERFORM pg_advisory_unlock_all();
		WHEN word = 'transient' OR (word = 'transient_once' AND nextval('tries') = 1) THEN PERFORM transient();
		ELSE NULL;
	END CASE;
	RETURN ruststream.ack();
END $$;
CREATE FUNCTION handle(word text) RETURNS ruststream.outcome LANGUAGE sql
AS 'SELECT act(word, ruststream.attempt()::integer, (ruststream.delivery()).id::bigint)'
SQL

# The batch handler that README.md describes.
my $BATCH_HANDLER = <<'SQL';
CREATE FUNCTION handle(batch jobs[], deliveries ruststream.delivery[]) RETURNS ruststream.outcome[] LANGUAGE plpgsql AS $$
DECLARE
	answers ruststream.outcome[] := '{}';
	word text;
	nth integer;
BEGIN
	FOR i IN 1 .. cardinality(batch) LOOP
		word := batch[i].payload;
		nth := deliveries[i].attempt;
		IF word = 'error' OR (word = 'error_once' AND nth = 1) THEN PERFORM 1 / 0; END IF;
		answers := answers || CASE
			WHEN word = 'discard' THEN ruststream.discard()
			WHEN word = 'retry' THEN ruststream.retry()
			WHEN word = 'later' THEN ruststream.retry_after('1 h')
			WHEN word = 'dead' THEN ruststream.dead_letter()
			WHEN word = 'retry_once' AND nth = 1 THEN ruststream.retry()
			WHEN word = 'later_once' AND nth = 1 THEN ruststream.retry_after('0')
			ELSE ruststream.ack()
		END;
	END LOOP;
	RETURN answers;
END $$
SQL

# The handler "commits".
my $COMMITS = <<'SQL';
CREATE PROCEDURE commits(word text) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO effect (payload, attempt) VALUES ('first', ruststream.attempt());
	COMMIT;
	INSERT INTO effect (payload, attempt) VALUES ('second', ruststream.attempt());
	IF word = 'error' THEN PERFORM 1 / 0; END IF;
END $$
SQL

# The handler "apart".
my $APART = <<'SQL';
CREATE FUNCTION apart(word text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.autonomous($x$INSERT INTO public.jobs (payload, retry_after) VALUES ('child', clock_timestamp() + '1 h')$x$);
	PERFORM 1 / 0;
END $$
SQL

# The handler for payloads that must be JSON.
my $JSON_HANDLER = <<'SQL';
CREATE FUNCTION handle(payload jsonb) RETURNS ruststream.outcome LANGUAGE sql
AS $$SELECT handle(payload #>> '{}')$$
SQL

sub available
{
	my ($self) = @_;
	$self->{server} =
	  PostgresServer->new(preload => 1, conf => "ruststream.max_workers = 16\nruststream.crash_restart_delay = 50ms")
	  or return 'there is no PostgreSQL server with the extension';
	my ($text, $well) = $self->try('CREATE EXTENSION IF NOT EXISTS ruststream');
	return $well ? '' : "the extension cannot be created: $text";
}

sub prepare
{
	my ($self) = @_;
	$self->SUPER::prepare;
	$self->sql($HANDLER, $COMMITS, $APART, $JSON_HANDLER);
	return;
}

sub setup
{
	my ($self, $scenario) = @_;
	delete $self->{killed_at};
	$self->sql("SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions WHERE name = 'jobs'");
	$self->SUPER::setup($scenario);
	$self->sql($BATCH_HANDLER) if $scenario->{settings}{batch_size};
	return;
}

sub literal
{
	my ($value) = @_;
	return 'NULL' unless defined $value;
	return "'" . $value =~ s/'/''/gr . "'";
}

# Return the named arguments of an SQL function call.
sub arguments
{
	my (%argument) = @_;
	return join ', ', map { qq{"$_" => $argument{$_}} } sort keys %argument;
}

# attach_queue reports missing indexes in a notice.  Create them.
sub attach
{
	my ($self, $scenario) = @_;
	my %argument = (queue => "'jobs'", id_column => "'id'", payload_column => "'payload'");

	return '' if $scenario->{mode};
	$argument{"${_}_column"} = literal($_ eq 'group' ? 'group_name' : $_) for @{ $scenario->{roles} };
	$argument{locked_until_column} = "'locked_until'" if $scenario->{form} eq 'lease';
	$argument{lock_key} = literal($scenario->{lock_key} // 'key-{id}') if $scenario->{form} eq 'advisory_lock';
	$argument{fifo} = 'true' if $scenario->{fifo};
	$argument{$_} = literal($scenario->{$_}) for grep { defined $scenario->{$_} } qw(isolation retention);
	$argument{delete_finished} = 'true' unless $argument{processed_at_column};
	my ($text, $well) = $self->try('SELECT ruststream.attach_queue(' . arguments(%argument) . ')');
	return $text unless $well;
	# CONCURRENTLY would wait for the open transactions of other sessions.
	while ($text =~ /CREATE INDEX (?:CONCURRENTLY )?(ON .*?)\.?$/mg) { $self->sql("CREATE INDEX $1"); }
	return '';
}

sub handler
{
	my ($self, $scenario) = @_;
	return "'handle(jobs[],ruststream.delivery[])'" if $scenario->{settings}{batch_size};
	return literal(
		($scenario->{handler} // 'handle') . (($scenario->{settings}{decode} // '') eq 'json' ? '(jsonb)' : '(text)'));
}

sub subscribe
{
	my ($self, $scenario) = @_;
	my %settings = %{ $scenario->{settings} };
	my %argument = (name => "'jobs'", queue => "'jobs'", workers => 0, poll_interval => "'20 ms'");

	$argument{handler} = $self->handler($scenario);
	delete $settings{decode};
	$settings{dead_letter} = 'graveyard' if $settings{dead_letter};
	# A crashed attempt has a backoff here, for which a drain does not wait.
	$settings{retry_delay} //= 0 if grep { $_ eq 'kill' } @{ $scenario->{meanwhile} // [] };
	$argument{$_} = literal($settings{$_}) for keys %settings;
	my ($text, $well) = $self->try('SELECT ruststream.subscribe(' . arguments(%argument) . ')');
	$self->{warned} = $text;
	return $well ? '' : $text;
}

sub schedule
{
	my ($self, $scenario) = @_;
	my %given = (%{ $scenario->{settings} }, name => 'jobs', schedule => $scenario->{schedule}, handler => 'tick');

	$self->sql(<<"SQL");
CREATE FUNCTION tick(run_at timestamptz) RETURNS ruststream.outcome LANGUAGE plpgsql AS \$\$
DECLARE
	word text := '$scenario->{word}';
BEGIN
	INSERT INTO effect (payload, attempt) VALUES (extract(year FROM run_at AT TIME ZONE 'UTC') - @{[$self->year]}, ruststream.attempt());
	IF word = 'error' THEN RAISE 'so it was asked'; END IF;
	RETURN CASE
		WHEN word = 'discard' THEN ruststream.discard()
		WHEN word = 'dead' THEN ruststream.dead_letter()
		WHEN word = 'retry_once' AND ruststream.attempt() = 1 THEN ruststream.retry()
		ELSE ruststream.ack()
	END;
END \$\$
SQL
	my ($text, $well) =
	  $self->try('SELECT ruststream.schedule('
		  . arguments(map { $_ => literal($given{$_}) } keys %given) . ');'
		  . q{SELECT ruststream.alter_subscription('jobs', workers => 0, poll_interval => '20 ms')});
	return $well ? '' : $text;
}

# Make the schedule due on January 1 of the given year.
# Disable the table's trigger, which would treat this as a settlement.
sub since
{
	my ($self, $year) = @_;
	$self->sql('SET session_replication_role = replica',
		"UPDATE ruststream.schedule SET run_at = '$year-01-01 UTC', due = '$year-01-01 UTC'");
	return;
}

sub planned { return $_[0]->sql(q{SELECT run_at AT TIME ZONE 'UTC', attempt, missed FROM ruststream.schedule}); }

sub publish
{
	my ($self, $payload) = @_;
	my ($text, $well) = $self->try("SELECT ruststream.publish('jobs', " . literal("\"$payload\"") . ')');
	return $well ? '' : $text;
}

sub publish_once { return $_[0]->sql("SELECT ruststream.publish('jobs', '$_[1]', unique_key => '$_[1]')"); }
sub redrive { return $_[0]->sql(q{SELECT ruststream.redrive('jobs')}); }
sub cancel { return ($_[0]->sql("SELECT ruststream.cancel('jobs', $_[1])"))[0] eq 't'; }

sub can_stop
{
	my ($self) = @_;
	return ($self->sql(q{SELECT current_setting('ruststream.failpoint', true) IS NOT NULL}))[0] eq 't';
}

# Start a delivery.  If a failure point is given, the session stops there.
sub start
{
	my ($self, $scenario, $point) = @_;

	$self->{offset} = delete $self->{killed_at} // $self->{server}->log_size;
	$self->{form} = $scenario->{form};
	$self->{server}->set('ruststream.failpoint', "$point:1:stop") if $point;
	$self->shut_gate if defined $point && $point eq '';
	$self->begin(defined $point);
	return;
}

sub is_stopped
{
	my ($pid) = @_;
	open(my $in, '<', "/proc/$pid/stat") or return 0;
	return readline($in) =~ /\) T /;
}

# Stop the heartbeats, so that they do not extend the lease, and return their process ids.  A heartbeat may still be
# starting.  It must be idle when it stops, because it locks the row while it extends the lease.
sub stop_heartbeats
{
	my ($self) = @_;
	my $idle =
	  q{SELECT pid FROM pg_stat_activity WHERE backend_type = 'ruststream heartbeat' AND wait_event_type = 'Extension' ORDER BY pid};

	for (1 .. 6000)
	{
		my @pids = $self->sql($idle);
		CORE::kill 'STOP', @pids;
		return @pids if @pids && "@pids" eq join(' ', $self->sql($idle));
		CORE::kill 'CONT', @pids;
		sleep 0.01;
	}
	die "no heartbeat is idle\n";
}

# The server's log contains the id of the stopped process.
sub wait_until_stopped
{
	my ($self) = @_;
	my ($pid, $stopped);

	return $self->wait_at_gate if $self->{gate};
	for (1 .. 6000)
	{
		my ($text) = $self->{server}->log_from($self->{offset});
		($pid) = $text =~ /\[(\d+)\] .*LOG:  failure point "[^"]*" reached/;
		$stopped = $pid && is_stopped($pid);
		last if $stopped;
		sleep 0.01;
	}
	die "the delivery did not stop\n" unless $stopped;
	$self->{pid} = $pid;
	$self->{heartbeats} = [ $self->{form} eq 'lease' ? $self->stop_heartbeats : () ];
	$self->{server}->set('ruststream.failpoint');
	return;
}

sub resume
{
	my ($self) = @_;
	$self->open_gate if $self->{gate};
	CORE::kill 'CONT', @{ delete $self->{heartbeats} // [] }, delete $self->{pid} // ();
	return;
}

# Kill the delivery.  The server then restarts all its processes.  Remember where the log reports the kill,
# because the next trace starts there.
sub kill
{
	my ($self) = @_;
	my $pid = delete $self->{pid};

	$self->close_other;
	# A claim commits asynchronously.  Flush the WAL with another commit, so that the crash cannot undo the claim.
	$self->{server}->sql('postgres', q{SELECT pg_logical_emit_message(true, 'flush', '')});
	CORE::kill 'KILL', $pid;
	CORE::kill 'CONT', @{ delete $self->{heartbeats} };
	for (1 .. 6000)
	{
		my ($text) = $self->{server}->log_from($self->{offset});
		last if $text =~ /\(PID $pid\) was terminated by signal 9/ && ($self->{killed_at} = $self->{offset} + $-[0]);
		sleep 0.01;
	}
	$self->{server}->wait_until_up($self->{killed_at} // die "the server has not noticed the kill\n");
	return;
}

sub begin
{
	my ($self, $will_stop) = @_;
	my @drain = ('SET ruststream.trace = on', q{SET statement_timeout = '60 s'}, q{CALL ruststream.drain('jobs')});

	# A new session is expensive, because it has to compile all functions again.
	if ($will_stop) { $self->{output} = $self->{server}->begin('postgres', @drain); }
	else { $self->{result} = [ $self->try(@drain) ]; }
	return;
}

sub lines
{
	my ($self) = @_;
	my ($text, $well) = @{ delete $self->{result} // return $self->SUPER::lines };

	$self->{failed} = !$well;
	return split /\n/, $text;
}

# Wait for the delivery to end.  Return its trace, and store its other messages.
sub finish
{
	my ($self) = @_;
	my @lines = $self->lines;

	$self->{said} = join "\n", grep { !/^NOTICE:  / } @lines;
	return map { /^NOTICE:  (.*)$/ ? $1 : () } @lines;
}

sub drain
{
	my ($self, $scenario) = @_;
	$self->start($scenario);
	my @trace = $self->finish;
	die "$self->{said}\n" if $self->{failed};
	return @trace;
}

# Deliver in a new session.  Return its error, or ''.
sub other_drain
{
	my ($self) = @_;
	my $out = $self->{server}->begin('postgres', q{CALL ruststream.drain('jobs')});
	my $text = join '', readline $out;
	return close($out) ? '' : $text;
}

1;
