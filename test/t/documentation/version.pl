# The control file contains the version.  All other files that mention it must agree.
use strict;
use warnings;

use FindBin;
use JSON::PP;
use Test::More;

my $top = "$FindBin::Bin/../../..";

sub content
{
	my ($file) = @_;
	open(my $handle, '<', "$top/$file") or die "$file: $!";
	local $/;
	return <$handle>;
}

my ($version) = content('ruststream.control') =~ /^default_version = '([0-9]+(?:\.[0-9]+)+)'$/m;
ok(defined $version, 'the control file has a version');

# PGXN needs a version with three numbers.
my $three = $version;
$three .= '.0' while ($three =~ tr/.//) < 2;

my $meta = decode_json(content('META.json'));
is($meta->{version}, $three, 'META.json has the version of the distribution');
for my $extension (qw(ruststream ruststream_derive))
{
	is($meta->{provides}{$extension}{version}, $three, "META.json has the version of $extension");
	ok(-f "$top/$meta->{provides}{$extension}{file}", "META.json names a file of $extension that exists");
}
like(
	content('src/derive/ruststream_derive.control'),
	qr/^default_version = '\Q$version\E'$/m,
	'both extensions have the same version');
is(decode_json(content($_))->{version}, $three, "$_ has this version")
  for qw(package.json src/node/package.json src/node/package-lock.json);
like(content('src/node/src/version.ts'), qr/ VERSION = "\Q$version\E";/, 'src/node/src/version.ts has this version');
is((content('CHANGELOG.md') =~ /^## ([0-9.]+)/m)[0], $version, 'CHANGELOG.md begins with this version');
is((content('debian/changelog') =~ /^ruststream \(([0-9.]+)\)/)[0],
	$version, 'debian/changelog begins with this version');

done_testing();
