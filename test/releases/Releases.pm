# The earlier releases whose stored data must open in this one.  Their sources are in sources.tar.xz.
package Releases;

use strict;
use warnings;

use Cwd qw(abs_path);
use Exporter qw(import);
use File::Basename qw(dirname);
use List::Util qw(uniq);

our @EXPORT_OK = qw(releases unpack_release);

my $archive = dirname(abs_path(__FILE__)) . '/sources.tar.xz';

# Return the names of the releases, which are their commits.
sub releases
{
	open(my $listing, '-|', 'tar', '-tf', $archive) or die "tar: $!";
	my @names = uniq map { m{^([^/]+)/} } <$listing>;
	close($listing) or die "could not list $archive";
	return @names;
}

# Unpack the source of a release into a directory, and return the top of that source.
sub unpack_release
{
	my ($release, $directory) = @_;

	system('tar', '-C', $directory, '--no-same-owner', '-xf', $archive, $release) == 0
	  or die "could not unpack $release";
	return "$directory/$release";
}

1;
