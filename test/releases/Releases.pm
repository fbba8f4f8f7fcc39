# The earlier releases whose stored data must open in this one.  Their sources are in sources.tar.xz.
#
# All test files of a run share one copy of these sources, and the builds in it.  make compiles only what is missing.
package Releases;

use strict;
use warnings;

use Cwd qw(abs_path);
use Exporter qw(import);
use Fcntl qw(LOCK_EX);
use File::Basename qw(basename dirname);
use File::Path qw(make_path);
use File::Temp qw(tempdir);

our @EXPORT_OK = qw(make_release releases source_of version_of);

my $archive = dirname(abs_path(__FILE__)) . '/sources.tar.xz';
my $shared = ($ENV{RUSTSTREAM_TEMPLATES} // tempdir(CLEANUP => 1)) . '/releases';

# Wait for the lock of a name, and return the handle that holds it.
sub take_lock
{
	my ($name) = @_;

	make_path($shared);
	open(my $lock, '>', "$shared/$name.lock") or die "$name.lock: $!";
	flock($lock, LOCK_EX) or die "$name.lock: $!";
	return $lock;
}

# Return the directory that has the source of each release.
sub sources
{
	my $lock = take_lock('sources');

	return "$shared/sources" if -d "$shared/sources";
	my $unpacked = tempdir(DIR => $shared);
	system('tar', '-C', $unpacked, '--no-same-owner', '-xf', $archive) == 0 or die "could not unpack $archive";
	rename($unpacked, "$shared/sources") or die "$shared/sources: $!";
	return "$shared/sources";
}

# Return the top of a release's source.
sub source_of { return sources() . "/$_[0]"; }

# Return the version of a release, such as 0.4.
sub version_of
{
	my ($release) = @_;

	open(my $control, '<', source_of($release) . '/ruststream.control') or die "$release: $!";
	my ($version) = map { /^default_version = '(.*)'/ } <$control>;
	close($control) or die "$release: $!";
	return $version;
}

# Return the names of the releases, which are their commits.  Lower versions come first.
sub releases
{
	my @names = map { basename($_) } glob(sources() . '/*');
	my %key = map { $_ => pack('N*', split /\./, version_of($_)) . $_ } @names;

	@names = sort { $key{$a} cmp $key{$b} } @names;
	return @names;
}

# Run make with some arguments in a release's source, and return the top of that source.  The system's gcc is the one
# that the releases were written for, and it compiles them faster than a newer one on the PATH.
sub make_release
{
	my ($release, @arguments) = @_;
	my $source = source_of($release);
	my $lock = take_lock($release);

	system(qw(make -s -j2 CC=/usr/bin/gcc -C), $source, @arguments) == 0 or die "could not build $release";
	return $source;
}

1;
