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
sub new
{
	my ($class, $name) = @_;
	my $self = bless { publish => sub { } }, $class;

	$self->{node} = new_node($name, conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 10ms
log_statement = none
log_timezone = 'UTC'
autovacuum = off
include_if_exists = 'failpoint.conf'
CONF
	plan skip_all => 'this build has no failure points'
	  if !$self->try_sql('SHOW ruststream.failpoint');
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
	my ($stdout, $stderr);

	# This fails if psql has ended before it could read the query.
	return eval {
		$self->{node}->psql('postgres', $sql, stdout => \$stdout, stderr => \$stderr) == 0;
	};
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

# Return how many processes have reached a point, and how many of them the
# postmaster has reported as killed.
sub reached
{
	my ($failpoint, $log) = @_;
	my @pids = $log =~ /\[(\d+)\] LOG:  failure point "\Q$failpoint\E" reached/g;
	my %killed = map { $_ => 1 } $log =~ /\(PID (\d+)\) was terminated by signal 9/g;

	return (scalar(@pids), scalar(grep { $killed{$_} } @pids));
}

# Kill processes at a point until this has happened the given number of times.
sub kill_processes
{
	my ($self, $point, $n, $times) = @_;
	my $node = $self->{node};
	my $offset = -s $node->logfile;
	my $kills = 0;

	$self->set_failpoint("$point:$n", $self->postmaster_pid);
	$self->poll("$times kills at $point", sub {
		$self->{publish}->();
		(undef, $kills) = reached("$point:$n", slurp_file($node->logfile, $offset));
		return $kills >= $times;
	});
	return $kills;
}

# Kill the postmaster when a process reaches a point, then kill all other processes, and start the
# server again.
sub kill_postmaster
{
	my ($self, $point, $n) = @_;
	my $node = $self->{node};
	my $offset = -s $node->logfile;
	my $pid = $self->postmaster_pid;
	my $reached;

	$self->set_failpoint("$point:$n:postmaster", $pid);
	$self->poll("the postmaster's end at $point", sub {
		$self->{publish}->();
		return readlink("/proc/$pid/exe") ? 0 : 1;
	});
	kill 'KILL', $self->processes;
	$self->poll('all its processes to end', sub { return !$self->processes });
	# Wait until the postmaster has been reaped, because the lock file of a zombie would prevent the start.
	$self->poll('the postmaster to be reaped', sub { return !-d "/proc/$pid" });
	($reached) = reached("$point:$n:postmaster", slurp_file($node->logfile, $offset));

	$node->kill9;    # tell the node that its postmaster is dead
	$self->set_failpoint('');
	$node->start;
	return $reached > 0 ? 1 : 0;
}

# Resume the rows that repeated kills have set aside, and reset the counts of their process deaths.
sub resume
{
	my ($self) = @_;

	$self->poll('the last kill', sub {
		$self->try_sql('SELECT ruststream.resume(name) FROM ruststream.subscription;'
			  . " DELETE FROM ruststream.failure_history WHERE sqlstate = '57P02'");
	});
	return;
}

# Kill processes and postmasters at a point, the given number of times.  Vary how often a process
# passes the point before the kill.  Run two tests, and return the number of kills.
sub kill_at
{
	my ($self, $point, $process_kills, $postmaster_kills, $last) = @_;
	my ($processes, $postmasters) = (0, 0);

	$self->resume;
	foreach my $n (1 .. $last)
	{
		my $times = int($process_kills / $last) + ($n <= $process_kills % $last ? 1 : 0);
		$processes += $self->kill_processes($point, $n, $times);
	}
	foreach my $i (1 .. $postmaster_kills)
	{
		$postmasters += $self->kill_postmaster($point, 1 + $i % $last);
	}

	cmp_ok($processes, '>=', $process_kills, "processes killed at $point");
	is($postmasters, $postmaster_kills, "postmasters killed at $point");
	note "$point: $processes processes, $postmasters postmasters killed";
	return $processes + $postmasters;
}

# Stop killing, and wait until the server runs.
sub end_kills
{
	my ($self) = @_;

	$self->set_failpoint('', $self->postmaster_pid);
	$self->resume;
	return;
}

# Check that each task in the table "published" has one row in the table "effect", and that there
# were enough tasks.  Both table names get the given prefix.  This runs three tests.
sub check_effects
{
	my ($self, $prefix, $least) = @_;
	my $node = $self->{node};
	my $label = $prefix =~ /^(.+)_$/ ? "$1: " : '';
	my $published = $node->safe_psql('postgres', "SELECT count(*) FROM ${prefix}published");

	cmp_ok($published, '>', $least, "${label}there were enough tasks");
	note "$label$published tasks";
	is($node->safe_psql('postgres', "SELECT count(*), count(DISTINCT id) FROM ${prefix}effect"),
		"$published|$published", "${label}every task has exactly one effect");
	is($node->safe_psql('postgres', "SELECT count(*) FROM ${prefix}published AS p FULL JOIN ${prefix}effect AS e USING (id)"
			  . ' WHERE p IS NULL OR e IS NULL'),
		'0', "${label}exactly the published tasks have effects");
	return;
}

# Check that each failure was recorded together with its settlement, so exactly once.  The condition
# selects the tasks in the table published whose first attempt fails.
sub check_failures
{
	my ($self, $fails) = @_;
	my $expected = "(SELECT count(*) FROM published WHERE $fails)";

	# The supervisor prunes the history only every ten seconds, so it can have more than 1,000 rows.
	is($self->{node}->safe_psql('postgres',
			'SELECT count(*) - count(DISTINCT id), count(*) FILTER (WHERE message <> \'the first attempt fails\'),'
			  . " count(*) BETWEEN least($expected, 1000) AND $expected"
			  . ' FROM ruststream.failure'),
		'0|0|t', 'every expected failure is recorded once, and no others');
	return;
}

# Return the intervals in which the server accepted connections, as pairs of times from its log. 
# Each interval ends with a kill, except the last one.
sub intervals_up
{
	my ($self) = @_;
	my @intervals;
	my $from;

	foreach my $line (split /\n/, slurp_file($self->{node}->logfile))
	{
		my ($at, $what) = $line =~
		  /^(\S+ \S+ UTC) \[\d+\] LOG:  (database system is ready to accept connections|failure point .* reached)/
		  or next;
		if ($what =~ /^database/)
		{
			$from = $at;
		}
		elsif (defined $from)
		{
			push @intervals, [ $from, $at ];
			undef $from;
		}
	}
	push @intervals, [ $from, 'infinity' ] if defined $from;
	return @intervals;
}

1;
