# A database's shell that stays open, because starting one costs more than most statements.
package Session;
use strict;
use warnings;

use IPC::Open2;

# new(COMMAND ..) starts the shell.
sub new
{
	my ($class, @command) = @_;
	my $self = bless { number => 0, command => \@command }, $class;
	$self->open;
	return $self;
}

sub open
{
	my ($self) = @_;
	$self->{pid} = open2($self->{out}, $self->{in}, 'sh', '-c', 'exec "$@" 2>&1', 'sh', @{ $self->{command} });
	$self->{in}->autoflush(1);
	return;
}

# Execute a script that ends with a complete statement.  Return its output, including errors, and false if the shell has
# exited.  So a shell that exits at its first error reports whether the script succeeded.  The next call starts it again.
sub try
{
	my ($self, $script) = @_;
	my ($end, $output) = ('end of ' . ++$self->{number}, '');

	local $SIG{PIPE} = 'IGNORE';
	$self->open unless $self->{pid};
	print { $self->{in} } "$script\nSELECT '$end';\n";
	while (defined(my $line = readline $self->{out}))
	{
		return ($output, 1) if $line eq "$end\n";
		$output .= $line;
	}
	$self->close;
	return ($output, 0);
}

# Execute a statement.  Return its output with spaces between columns.
sub do
{
	my ($self, $text) = @_;
	return ($self->try("$text;"))[0] =~ s/\n\z//r =~ tr/\t|/  /r;
}

sub close
{
	my ($self) = @_;
	my $pid = delete $self->{pid} or return;

	local ($?, $SIG{PIPE}) = (0, 'IGNORE');
	CORE::close delete $self->{$_} for qw(in out);
	waitpid($pid, 0);
	return;
}

1;
