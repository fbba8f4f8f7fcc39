# An application keeps enqueueing during an update, with the real Python package and extension of each earlier release.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../releases";
use EarlierRelease qw(build_release can_stage use_release use_this_build);
use File::Copy qw(copy);
use IPC::Run ();
use PostgreSQL::Test::Utils;
use PythonTest;
use Releases qw(releases version_of);
use RuststreamTest;
use Test::More;

plan skip_all => 'this server reads extensions only from its own directory' unless can_stage();

my @APPLY = qw(-m pg_ruststream apply updated_app);
my @DRAIN = qw(-m pg_ruststream work updated_app --drain);
my @ENQUEUE = qw(-m updated_app);
my @SCHEDULE = ('-c', <<'PYTHON');
import os, sys, psycopg, updated_app
name, n = sys.argv[1:]
with psycopg.connect(os.environ["DATABASE_URL"]) as connection:
    updated_app.insert.schedule(
        connection, name, "0 3 1 1 *", args=[int(n)], time_zone="Asia/Tokyo")
PYTHON

my ($version) = slurp_file(source_dir() . '/ruststream.control') =~ /^default_version = '(.*)'/m;
my @python = forked_python(python_with('sqlalchemy[asyncio]>=2.1,<3', django_requirements()), qw(django sqlalchemy));
my $node = new_node('python_updates', extension => 0);
my $database;

# The directory of the package that a call imports.  The current one is installed, so it needs none.
my ($old, $current) = (undef, '');

sub app { return $node->safe_psql($database, $_[0], extra_params => [qw(-U app)]); }

# Run Python with a package, and return its messages if it fails.
sub failure_of
{
	my ($package, @arguments) = @_;
	local @ENV{qw(PGHOST PGPORT DATABASE_URL)} = ($node->host, $node->port, "postgresql://app@/$database");
	local $ENV{PYTHONPATH} = join ':', $package || (), source_dir() . '/test/python';

	my $output;
	return IPC::Run::run([ @python, @arguments ], '<', \undef, '>&', \$output) ? '' : "failed: $output";
}

sub python
{
	my @arguments = @_;
	my $failure = failure_of(@arguments);

	die "$database: $failure" if $failure;
	return;
}

# Complete the package of a built release as its setup.py does, and return its directory.  pip would take seconds.
sub package_of
{
	my ($release, $source) = @_;
	my $directory = PostgreSQL::Test::Utils::tempdir();

	system_or_bail('cp', '-R', "$source/src/python/pg_ruststream", $directory);
	copy("$source/ruststream.sql", "$directory/pg_ruststream") or die $!;
	append_to_file("$directory/pg_ruststream/version.txt", version_of($release));
	return $directory;
}

# Create a database, and let the old package store its functions, a cron, a schedule and six tasks.
sub fill
{
	my ($name, $edition) = @_;

	$database = $name;
	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app");
	$node->safe_psql($database, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	app('CREATE TABLE done (n int)');
	python($old, @APPLY);
	python($old, @SCHEDULE, 'before', -2);
	python($old, @ENQUEUE, 0);
	return;
}

# Run each schedule once, and check that the current worker delivers everything.
sub delivers
{
	my ($schedules, $tasks) = @_;
	my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;
	my $is_complete = "SELECT count(*) = $schedules AND (SELECT count(*) FROM done) >= $schedules + $tasks
		FROM ruststream.schedule_runs WHERE result = 'succeeded'";

	app('SELECT ruststream.run_now(name) FROM ruststream.schedules');
	python($current, @DRAIN) while app($is_complete) ne 't' && time < $deadline;
	is(app($is_complete), 't', "$database: each schedule has a successful run");
	is( app(q{SELECT string_agg(n::text, ' ' ORDER BY n) FROM done}),
		join(' ', -$schedules .. $tasks - 1),
		"$database: each task and each schedule runs once");
	is(app('TABLE ruststream.failure'), '', "$database: no attempt fails");
	return;
}

# Unlike apply, the script keeps the functions that the old package has stored.
sub update_with_script
{
	my ($release) = @_;

	fill("script_$release", 'plain');
	python($current, @ENQUEUE, 6);
	like(failure_of($current, @DRAIN), qr/run apply/, "$database: the new worker asks for the update");
	app(slurp_file(plain_script()));
	python($old, @ENQUEUE, 12);
	python($old, @SCHEDULE, 'after', -3);
	delivers(3, 18);
	is(app(q{SELECT time_zone FROM ruststream.schedules WHERE name = 'after'}),
		'Asia/Tokyo', "$database: the old package still defines schedules");
	return;
}

sub update_with_apply
{
	my ($release) = @_;

	fill("apply_$release", 'plain');
	python($current, @APPLY);
	python($old, @ENQUEUE, 6);
	delivers(2, 12);

	# The packages of 0.3 accept a newer schema, and later ones refuse it.
	like(failure_of($old, @APPLY), qr/\A\z|update the package/, "$database: the old apply has no other error");
	is(app('SELECT ruststream.version()'), $version, "$database: the old apply does not undo the update");
	return;
}

sub update_extension
{
	my ($release, $source) = @_;

	use_release($node, $source);
	$node->restart;
	fill("extension_$release", 'extension');
	use_this_build($node);
	$node->restart;
	python($old, @ENQUEUE, 6);
	python($current, @ENQUEUE, 12);
	$node->safe_psql($database, 'ALTER EXTENSION ruststream UPDATE');
	delivers(2, 18);

	# The library of the next release must not meet this newer extension.
	$node->safe_psql('postgres', "DROP DATABASE $database (FORCE)");
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
for my $release (releases())
{
	my $source = build_release($release);

	$old = package_of($release, $source);
	update_extension($release, $source);
	update_with_script($release);
	update_with_apply($release);
}

app('DROP FUNCTION ruststream.exchange');
python($current, @APPLY);
is(app(q{SELECT to_regproc('ruststream.exchange')}), 'ruststream.exchange', 'apply restores a lost function');

done_testing();
