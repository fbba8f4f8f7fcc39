# Run the extensions and the plain SQL edition of an earlier release, and describe a schema for comparisons.
package EarlierRelease;

use strict;
use warnings;

use Cwd qw(abs_path);
use Exporter 'import';
use File::Basename qw(dirname);
use PostgreSQL::Test::Utils;

use lib dirname(__FILE__) . '/../../releases';
use Releases qw(make_release);

our @EXPORT_OK = qw(build_release can_stage schema_of use_release use_this_build);

my $pg_config = $ENV{PG_CONFIG} // 'pg_config';
my $makefile = abs_path(dirname(__FILE__) . '/../../releases/stage.mk');

sub pg_config
{
	my ($option) = @_;

	return (run_command([ $pg_config, $option ]))[0];
}

# Return the setting by which a server reads extensions from another directory, or '' if it has none.
sub stage_setting
{
	my ($settings) = run_command([ pg_config('--bindir') . '/postgres', '--describe-config' ]);

	return
		$settings =~ /^(extension_control_path)\t/m ? $1
	  : pg_config('--version') =~ /Debian|Ubuntu/ ? 'extension_destdir'
	  : '';
}

# Return true if a server can switch between releases.
sub can_stage { return stage_setting() ne ''; }

# Build a release, unless another test has done so, and return the top of its source.  Its plain edition is the file
# ruststream.sql there.
sub build_release
{
	my ($release) = @_;

	return make_release($release, '-f', $makefile, "PG_CONFIG=$pg_config", 'stage');
}

# Let a server use the files of a release that build_release has built, from its next start on.
sub use_release
{
	my ($node, $source) = @_;
	my $stage = "$source/stage";
	my $scripts = stage_setting() eq 'extension_destdir' ? $stage : $stage . pg_config('--sharedir') . ':$system';

	$node->append_conf('postgresql.conf', "include = 'release.conf'") unless -e $node->data_dir . '/release.conf';
	append_to_file(
		$node->data_dir . '/release.conf',
		"dynamic_library_path = '$stage@{[ pg_config('--pkglibdir') ]}:\$libdir'\n@{[ stage_setting() ]} = '$scripts'\n"
	);
	return;
}

# Undo use_release, as the installation of new packages would.
sub use_this_build
{
	my ($node) = @_;

	truncate($node->data_dir . '/release.conf', 0) or die "release.conf: $!";
	return;
}

# Return the lines that describe our objects in a database, with everything that our scripts define.
sub schema_of
{
	my ($node, $database) = @_;

	return [ split /\n/, $node->safe_psql($database, slurp_file(dirname(__FILE__) . '/../../releases/schema.sql')) ];
}

1;
