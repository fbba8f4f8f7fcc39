# One virtual environment with the package src/python, which all test files of a run share.
package Virtualenv;

use strict;
use warnings;

use Cwd qw(abs_path);
use Exporter 'import';
use Fcntl qw(LOCK_EX);
use File::Basename qw(dirname);

our @EXPORT_OK = qw(shared_python);

my $PACKAGE = abs_path(dirname(__FILE__) . '/../../src/python');

# Install the requirements that the environment's list does not have yet.  pip would take seconds to do nothing.
sub install_once
{
	my ($base, $directory, @requirements) = @_;
	my @pip = ($base, qw(-m pip --python), $directory, qw(install --quiet --disable-pip-version-check));

	open(my $list, '+>>', "$directory/installed.txt") or die "installed.txt: $!\n";
	seek($list, 0, 0);
	chomp(my @installed = <$list>);
	my %is_installed = map { $_ => 1 } @installed;
	my @missing = grep { !$is_installed{$_} } @requirements or return;

	system(@pip, qw(--no-cache-dir --no-compile), @missing) == 0 or die "pip cannot install @missing\n";
	print $list map { "$_\n" } @missing;
	close $list or die "installed.txt: $!\n";
	return;
}

# Return the path of a Python that has our package, psycopg, pytest and these further requirements of pip.
sub shared_python
{
	my @requirements = @_;
	my $base = $ENV{RUSTSTREAM_PYTHON} // die "RUSTSTREAM_PYTHON is not set.  Give this test the tag python.\n";
	my $directory = "$ENV{RUSTSTREAM_TEMPLATES}/python";

	open(my $lock, '>', "$directory.lock") or die "python.lock: $!\n";
	flock($lock, LOCK_EX) or die "python.lock: $!\n";
	if (!-e "$directory/bin/python")
	{
		# A pip of its own would take seconds to install and compile.
		system($base, qw(-m venv --without-pip), $directory) == 0 or die "$base cannot create $directory\n";
	}
	install_once($base, $directory, $PACKAGE, 'psycopg[binary]', 'pytest', @requirements);
	close $lock;
	return "$directory/bin/python";
}

1;
