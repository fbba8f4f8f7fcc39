# Functions that the crash tests share.  They kill a process when it reaches a failure point, or
# kill the postmaster at that moment.
#
# This needs a build with failure points.  With the setting ruststream.failpoint = 'name:n', a
# process writes a message to the log when it reaches the point for the n-th time, and then kills
# itself.  With 'name:n:postmaster', it kills the postmaster first.
package RuststreamCrash;

use strict;
use warnings;

use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes qw(usleep);

my $timeout = $PostgreSQL::Test::Utils::timeout_default;

# Start a server that restarts after crashes.  Skip the whole test if the build has no failure
# points.
#
# A failure point kills until the test replaces it, so it can hit the same row any number of times.
# Three times would make that row dead, as give_up.pl checks, so turn this rule off.  A high
# max_attempts would do that too, but it flushes every claim, and crashes must also undo claims.
sub new
{
	my ($class, $name) = @_;
	my $self = bless { publish => sub { } }, $class;

	# Only a new session is sure to have the failure point that was set last.
	$self->{node} = new_node($name, keep_sessions => 0, conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 10ms
ruststream.defect = never_give_up
log_statement = none
autovacuum = off
shared_buffers = 2MB
include_if_exists = 'failpoint.conf'
CONF
	need_failpoints($self->{node});
	return $self;
}

sub node
{
	my ($self) = @_;
	return $self->{node};
}

# Set the function that publishes tasks.  The test calls it repeatedly while it waits for a kill, so
# that there are always deliveries.
sub publish_by
{
	my ($self, $publish) = @_;
	$self->{publish} = $publish;
	return;
}

# Repeat the code until it returns true.
sub poll
{
	my ($self, $what, $code) = @_;

	for (my $until = time + $timeout; time < $until; usleep(20_000))
	{
		return 1 if $code->();
	}
	die "timed out waiting for $what";
}

# Run SQL, and return true on success.  Ignore errors, because the server may be down.
sub try_sql
{
	my ($self, $sql) = @_;

	return eval { $self->{node}->safe_psql('postgres', $sql); 1 };
}

# Run a statement, and repeat it if a kill ends its session.
sub sql
{
	my ($self, $sql) = @_;
	return $self->poll($sql, sub { $self->try_sql($sql) });
}

# Set the failure point.  Running processes read it after SIGHUP, and new ones inherit it.
sub set_failpoint
{
	my ($self, $failpoint, $postmaster) = @_;
	my $file = $self->{node}->data_dir . '/failpoint.conf';

	open my $conf, '>', "$file.new" or die "$file.new: $!";
	print $conf "ruststream.failpoint = '$failpoint'\n";
	close $conf;
	rename "$file.new", $file or die "$file: $!";
	kill 'HUP', $postmaster if defined $postmaster;
	return;
}

sub postmaster_pid
{
	my ($self) = @_;
	my ($pid) = split /\n/, slurp_file($self->{node}->data_dir . '/postmaster.pid');
	return $pid;
}

# Return the processes of this server that still exist, with any parent.
sub processes
{
	my ($self) = @_;
	my $data = $self->{node}->data_dir;
	return grep { (readlink("/proc/$_/cwd") // '') eq $data }
	  map { m{^/proc/(\d+)$} } glob '/proc/[0-9]*';
}

# Kill a process when it reaches a point for the n-th time.  Return when the postmaster has noticed.
sub kill_process
{
	my ($self, $point, $n) = @_;
	my $node = $self->{node};
	my $offset = -s $node->logfile;

	$self->set_failpoint("$point:$n", $self->postmaster_pid);
	$self->poll(
		"a kill at $point",
		sub {
			$self->{publish}->();
			return slurp_file($node->logfile, $offset) =~
			  /\[(\d+)\] LOG:  failure point "$point:$n" reached.*\(PID \1\) was terminated by signal 9/s;
		});
	return;
}

# Kill the postmaster when a process reaches a point, then kill all other processes, and start the
# server again.
sub kill_postmaster
{
	my ($self, $point, $n) = @_;
	my $node = $self->{node};
	my $offset = -s $node->logfile;
	my $pid = $self->postmaster_pid;

	$self->set_failpoint("$point:$n:postmaster", $pid);
	$self->poll(
		"the postmaster's end at $point",
		sub {
			$self->{publish}->();
			return readlink("/proc/$pid/exe") ? 0 : 1;
		});
	kill 'KILL', $self->processes;
	$self->poll('all its processes to end', sub { return !$self->processes });
	# Wait until the postmaster has been reaped, because the lock file of a zombie would prevent the start.
	$self->poll('the postmaster to be reaped', sub { return !-d "/proc/$pid" });
	slurp_file($node->logfile, $offset) =~ /failure point "$point:$n:postmaster" reached/
	  or die "the postmaster has ended before a process reached $point";

	$node->kill9;    # tell the node that its postmaster is dead
	$self->set_failpoint('');
	$node->start;
	return;
}

# Reset the counts of crashes.  After the crash of a batch, they make workers deliver single rows.
sub resume
{
	my ($self) = @_;

	$self->sql('SELECT ruststream.resume(name) FROM ruststream_internal.subscription');
	return;
}

# Kill a process at a point, when it reaches the point for the $last-th time.  Die if no process
# reaches it.  If $repeat is true, also kill processes at their earlier visits, and the postmaster.
# Otherwise kill the postmaster at one point only.
sub kill_at
{
	my ($self, $point, $last, $repeat) = @_;

	$self->resume;
	$self->kill_process($point, $_) foreach ($repeat ? 1 : $last) .. $last;
	$self->kill_postmaster($point, 1 + int rand $last) if $repeat || $point eq 'before_commit';
	return;
}

# Stop killing, and wait until the server runs.
sub end_kills
{
	my ($self) = @_;

	$self->set_failpoint('', $self->postmaster_pid);
	$self->resume;
	return;
}

# Check that the tables "published" and "effect" have the same tasks.  Both table names get the given
# prefix.  A task that is in only one of them is shown with its row in the queue and its failures.
sub check_tasks
{
	my ($self, $queue, $prefix) = @_;

	is($self->{node}->safe_psql('postgres', <<"SQL"), '', "$queue: exactly the published tasks have effects");
SELECT format(E'task %s %s\\n  row: %s\\n  failures: %s', id,
	CASE WHEN e IS NULL THEN 'has no effect' ELSE 'was not published' END, to_json(q),
	(SELECT json_agg(f) FROM ruststream.failure AS f
	JOIN ruststream_internal.subscription AS s ON s.name = f.subscription
	WHERE s.queue = '$queue'::regclass AND f.id = coalesce(p.id, e.id)::text))
FROM ${prefix}published AS p FULL JOIN ${prefix}effect AS e USING (id) LEFT JOIN $queue AS q USING (id)
WHERE p IS NULL OR e IS NULL
ORDER BY id LIMIT 10
SQL
	return;
}

# Like check_tasks, and also check that no task has several effects.
sub check_effects
{
	my ($self, $queue, $prefix) = @_;
	my $node = $self->{node};
	my $published = $node->safe_psql('postgres', "SELECT count(*) FROM ${prefix}published");

	$published > 0 or die 'no task was published';
	note "$queue: $published tasks";
	is($node->safe_psql('postgres', "SELECT count(*), count(DISTINCT id) FROM ${prefix}effect"),
		"$published|$published", "$queue: every task has exactly one effect");
	$self->check_tasks($queue, $prefix);
	return;
}

# Check that each failure was recorded together with its settlement, so exactly once.  The conditions
# select the tasks in the table published whose first attempt raises an error, or returns retry.
sub check_failures
{
	my ($self, $raises, $retries) = @_;
	my $expected = "(SELECT count(*) FROM published WHERE $raises OR $retries)";

	# The supervisor prunes the history only every ten seconds, so it can have more than 1,000 rows.
	is($self->{node}
		  ->safe_psql('postgres', <<"SQL"), '0|0|t', 'every expected failure is recorded once, and no others');
SELECT count(*) - count(DISTINCT id),
	count(*) FILTER (WHERE message IS DISTINCT FROM
		CASE WHEN $raises THEN 'the first attempt fails' WHEN $retries THEN 'the handler returned retry' END),
	count(*) BETWEEN least($expected, 1000) AND $expected
FROM (SELECT id::bigint, message FROM ruststream.failure) AS f
SQL
	return;
}

1;
