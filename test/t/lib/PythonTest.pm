# One virtual environment with the package src/python, which all test files of a run share.
package PythonTest;

use strict;
use warnings;

use Exporter 'import';
use Fcntl qw(LOCK_EX);
use PostgreSQL::Test::Utils;
use RuststreamTest;

our @EXPORT = qw(adapt_to_plain django_requirements python_with);

sub django_requirements { return ('django>=5.2,<6', 'django-tasks>=0.12,<0.13'); }

# Return the path of a Python that has ruststream, psycopg and these further requirements of pip.
# It also sees Debian's packages, such as pip and pytest, because installing them again takes seconds.
sub python_with
{
	my @requirements = @_;
	my $directory = "$ENV{RUSTSTREAM_TEMPLATES}/python";
	my $python = "$directory/bin/python";

	open(my $lock, '>', "$directory.lock") or die $!;
	flock($lock, LOCK_EX) or die $!;
	if (!-e $python)
	{
		system_or_bail(qw(/usr/bin/python3 -m venv --without-pip --system-site-packages), $directory);
		push @requirements, source_dir() . '/src/python', 'psycopg[binary]';
	}
	system_or_bail($python,
		qw(-m pip install --quiet --no-cache-dir --no-compile --no-build-isolation --disable-pip-version-check),
		@requirements)
	  if @requirements;
	# Compile each module only once, but not into the source tree.
	$ENV{PYTHONPYCACHEPREFIX} = "$directory/bytecode";
	delete $ENV{PYTHONDONTWRITEBYTECODE};
	# Python would import the extension's ruststream.so from the source tree.
	chdir $directory or die $!;
	return $python;
}

# Remove the parts that need the extension from a copy of examples/django, as its comments say.
sub adapt_to_plain
{
	my ($project) = @_;

	unlink "$project/shop/migrations/0002_sales.py" or die $!;
	system_or_bail('sed', '-i', '/^@pg_ruststream[.]django[.]/d', "$project/shop/tasks.py");
	return;
}

1;
