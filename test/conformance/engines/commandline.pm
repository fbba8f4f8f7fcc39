# The base class of engines that use the command line.  An engine adds url, value, handler, and sql, which reads its
# tables.
package Conformance::commandline;
use strict;
use warnings;

use POSIX qw(:sys_wait_h);
use Time::HiRes qw(sleep);

use engines::engine;
our @ISA = ('Conformance::engine');

# The time limit for each command, in seconds.
my $PATIENCE = $ENV{PG_TEST_TIMEOUT_DEFAULT} // 60;

sub new
{
	my ($class, $home) = @_;
	return bless { home => $home, program => $ENV{RUSTSTREAM} // "$home/../../src/client/build/ruststream" }, $class;
}

# An SQL handler that starts a transaction and does not end it.
sub left_open { return "BEGIN;\nINSERT INTO effect (payload, attempt) VALUES ('open', :attempt)\n"; }

# Return the reason why the program does not support this engine, or ''.
sub missing
{
	my ($self, $engine) = @_;
	return "there is no $self->{program}" unless -x $self->{program};
	return `$self->{program} --version` =~ /\b$engine\b/ ? '' : "this build does not support $engine";
}

# Run a command.  Return its output, including standard error, and whether it succeeded.
sub run
{
	my ($self, @command) = @_;
	my $pid = open(my $out, '-|') // die "fork: $!\n";
	if ($pid == 0)
	{
		open(STDERR, '>&', \*STDOUT) or die "dup: $!\n";
		alarm $PATIENCE;
		exec @command or die "@command: $!\n";
	}
	my $text = do { local $/; <$out> }
	  // '';
	close $out;
	return ($text, $? == 0);
}

# Run the client program, and die if it fails.
sub must
{
	my ($self, @command) = @_;
	my ($text, $well) = $self->run($self->{program}, @command);
	die $text unless $well;
	return $text;
}

sub attach
{
	my ($self, $scenario) = @_;
	my @options = ('--id', 'id', '--payload', 'payload', '--create-index');

	push @options, '--' . tr/_/-/r, $_ eq 'group' ? 'group_name' : $_ for @{ $scenario->{roles} };
	push @options, (grep { $_ eq 'processed_at' } @{ $scenario->{roles} }) ? '--guard' : '--delete-finished';
	push @options, '--locked-until', 'locked_until' if $scenario->{form} eq 'lease';
	push @options, '--lock-key', $scenario->{lock_key} // 'key-{id}' if $scenario->{form} eq 'advisory_lock';
	push @options, '--fifo' if $scenario->{fifo};
	push @options, "--$_", $scenario->{$_} for grep { defined $scenario->{$_} } qw(isolation mode retention);
	my ($text, $well) = $self->run($self->{program}, 'attach', $self->url, 'jobs', @options);
	return $well ? '' : $text;
}

sub subscribe
{
	my ($self, $scenario) = @_;
	my %settings = %{ $scenario->{settings} };
	# The handler "apart" (README.md) is a program, because it needs a separate session.
	my $apart = "$self->{program} publish '" . $self->url . "' jobs child --delay 1h >&2; exit 1";
	my @options = ('--handler', $self->handler($scenario));
	@options = ('--exec', "'$self->{home}/batch_handler'") if $settings{batch_size};
	@options = ('--exec', $apart) if ($scenario->{handler} // '') eq 'apart';
	$self->{allowed} = [ '--allow-exec', $options[1] ] if $options[0] eq '--exec' || $options[1] =~ /^ATTACH /m;

	# subscribe accepts a program on row locks only if an earlier version has stored it.
	if ($options[0] eq '--exec' && $scenario->{form} eq 'row_lock')
	{
		my $command = "CONVERT(X'" . unpack('H*', $options[1]) . "' USING utf8mb4)";
		$self->sql(
			"INSERT IGNORE INTO ruststream_subscription (name, queue, program) VALUES ('jobs', 'jobs', $command)");
	}
	push @options, '--create-index' if $settings{coalescing} || ($settings{on_error} // '') eq 'retry';
	push @options, '--coalescing' if delete $settings{coalescing};
	$settings{dead_letter} = 'graveyard' if $settings{dead_letter};
	push @options, '--' . tr/_/-/r, $settings{$_} for sort keys %settings;
	my ($text, $well) = $self->run($self->{program}, 'subscribe', $self->url, 'jobs', 'jobs', @options);
	$self->{warned} = $text;
	return $well ? '' : $text;
}

sub schedule
{
	my ($self, $scenario) = @_;
	my $settings = $scenario->{settings};
	my ($text, $well) = $self->run(
		$self->{program}, 'subscribe', $self->url, 'jobs', '--schedule', $scenario->{schedule}, '--handler',
		$self->tick($scenario->{word}),
		map { ('--' . tr/_/-/r, $_ eq 'catch_up' ? () : $settings->{$_}) } sort keys %$settings);
	return $well ? '' : $text;
}

sub since
{
	my ($self, $year) = @_;
	my $time = $self->new_year($year);
	$self->sql("UPDATE ruststream_schedule SET run_at = '$time', due = '$time'");
	return;
}

sub planned { return $_[0]->sql('SELECT run_at, attempt, missed FROM ruststream_schedule'); }

sub insert
{
	my ($self, $row, $scenario) = @_;
	my %values =
	  (%$row, grep({ $_ eq 'group' } @{ $scenario->{roles} }) ? (group_name => $row->{group_name} // 'jobs') : ());
	my @names = sort keys %values;
	my @values = map { $self->value($_, $values{$_}) } @names;

	local $" = ', ';
	$self->sql("INSERT INTO jobs (@names) VALUES (@values)");
	return;
}

# Start a delivery.  If a failure point is given, the process stops there.
sub start
{
	my ($self, $scenario, $point) = @_;

	$self->{pid} = open($self->{output}, '-|') // die "fork: $!\n";
	return if $self->{pid} != 0;
	open(STDERR, '>&', \*STDOUT) or die "dup: $!\n";
	$ENV{RUSTSTREAM_FAILPOINT} = "$point:1:stop" if $point;
	alarm $PATIENCE;
	exec $self->{program}, 'work', $self->url, '--drain', '--trace', @{ $self->{allowed} // [] }
	  or die "$self->{program}: $!\n";
}

sub wait_until_stopped
{
	my ($self) = @_;
	for (my $waited = 0;; $waited += 0.01)
	{
		my $gone = waitpid($self->{pid}, WNOHANG | WUNTRACED);
		return if $gone == $self->{pid} && WIFSTOPPED(${^CHILD_ERROR_NATIVE});
		die "the delivery did not stop\n" if $gone != 0 || $waited > $PATIENCE;
		sleep 0.01;
	}
}

sub resume
{
	my ($self) = @_;
	CORE::kill 'CONT', $self->{pid};
	return;
}

sub kill
{
	my ($self) = @_;
	CORE::kill 'KILL', $self->{pid};
	return;
}

# Wait for the delivery to end.  Return its trace, and store its other messages.
sub finish
{
	my ($self) = @_;
	my @lines = $self->lines;

	$self->{said} = join "\n", grep { /^(?:ruststream|hint): / } @lines;
	return grep { !/^(?:ruststream|hint): / } @lines;
}

sub drain
{
	my ($self, $scenario) = @_;
	$self->start($scenario);
	my @trace = $self->finish;
	die "$self->{said}\n" if $self->{failed};
	return @trace;
}

# Deliver in another process.  Return its error, or ''.
sub other_drain
{
	my ($self) = @_;
	my ($text, $well) = $self->run($self->{program}, 'work', $self->url, '--drain', @{ $self->{allowed} // [] });
	return $well ? '' : $text;
}

# Publish a row in another process.  Return its error, or ''.
sub publish
{
	my ($self, $payload) = @_;
	my ($text, $well) = $self->run($self->{program}, 'publish', $self->url, 'jobs', $payload);
	return $well ? '' : $text;
}

sub publish_once { return $_[0]->must('publish', $_[0]->url, 'jobs', $_[1], '--unique-key', $_[1]); }
sub redrive { return $_[0]->must('redrive', $_[0]->url, 'jobs'); }
sub cancel { return scalar($_[0]->must('cancel', $_[0]->url, 'jobs', $_[1], '--json') =~ /true/); }

# Return true if this is a build with failure points.
sub can_stop
{
	my ($self) = @_;
	return $self->{can_stop} //= system('grep', '-q', 'RUSTSTREAM_FAILPOINT', $self->{program}) == 0;
}

1;
