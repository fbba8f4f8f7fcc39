# The queues that the Node package of an earlier release has made must work after an update, in both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../releases";
use EarlierRelease qw(build_release can_stage use_release use_this_build);
use File::Copy qw(copy);
use IPC::Run ();
use NodeTest;
use PostgreSQL::Test::Utils;
use Releases qw(releases source_of);
use RuststreamTest;
use Test::More;

plan skip_all => 'this server reads extensions only from its own directory' unless can_stage();

my @releases = grep { -d source_of($_) . '/src/node' } releases();
my @editions = qw(extension plain);
my ($version) = slurp_file(source_dir() . '/ruststream.control') =~ /^default_version = '(.*)'/m;
my $current = source_dir() . '/src/node';
my ($node, $old, $database);

sub app { return $node->safe_psql($database, $_[0], extra_params => [qw(-U app)]); }

# Run the application with a package, and return its messages if it fails.
sub failure_of
{
	my @arguments = @_;
	local @ENV{qw(PGHOST PGPORT PGDATABASE)} = ($node->host, $node->port, $database);
	my @command = ('node', source_dir() . '/test/node/updated-app.ts', @arguments);

	my $output;
	return IPC::Run::run(\@command, '<', \undef, '>&', \$output) ? '' : "failed: $output";
}

sub application
{
	my @arguments = @_;
	my $failure = failure_of(@arguments);

	die "$database: $failure" if $failure;
	return;
}

# Complete the package of a built release, and return its directory.
sub package_of
{
	my ($source) = @_;
	my $directory = PostgreSQL::Test::Utils::tempdir();

	system_or_bail('cp', '-R', "$source/src/node/.", $directory);
	copy("$source/ruststream.sql", $directory) or die $!;
	symlink("$current/node_modules", "$directory/node_modules") or die $!;
	return $directory;
}

# Let the cron enqueue its task.  The extension's own worker can be faster than the drain.
sub run_cron
{
	my $count = app('SELECT count(*) + 1 FROM ruststream_jobs.report');

	app(q{SELECT ruststream.run_now('report cron'); CALL ruststream.drain('report cron')});
	wait_until($node, 'SELECT count(*) FROM ruststream_jobs.report', $count, $database);
	return;
}

# Return all tasks, without the partition key that apply gives to those of the cron.
sub tasks
{
	my $report = q{SELECT to_jsonb(r) - 'partition_key' FROM ruststream_jobs.report AS r ORDER BY id};

	return app(join ';', $report, map { "SELECT * FROM ruststream_jobs.$_ ORDER BY id" } qw(mail sync));
}

# Return the subscriptions and the schedule, with the settings that the application chooses.
sub settings
{
	return app(<<'SQL');
SELECT name, queue, max_attempts, retry_delay, lease, queue_settings ->> 'retention'
FROM ruststream.subscriptions ORDER BY name;
SELECT name, schedule, time_zone FROM ruststream.schedules;
SQL
}

sub done
{
	return app(q{SELECT string_agg(concat_ws(' ', job, n, attempt), ', ' ORDER BY job, n) FROM done});
}

# Store finished tasks, a waiting retry, a dead task, due tasks and the cron's due task.
sub fill
{
	my ($edition) = @_;

	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app");
	$node->safe_psql($database, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	app('CREATE TABLE done (job text, n int, attempt int); CREATE TABLE is_broken AS SELECT true');
	application($old, 'apply');
	application($old, 'enqueue', $_) for 1, -1;
	application($old, 'work');
	application($old, 'enqueue', 2);
	run_cron();
	is(done(), 'mail 1 1, sync 1 1', "$database: the old package has run the good tasks");
	app('DELETE FROM is_broken');
	return;
}

sub update
{
	my ($edition, $settings) = @_;

	application($old, 'enqueue', 3);
	application($current, 'enqueue', 4);
	like(
		failure_of($current, 'work'),
		$edition eq 'plain' ? qr/call apply/ : qr/run ALTER EXTENSION ruststream UPDATE/,
		"$database: the new worker asks for the update");

	my $before = tasks();
	$node->safe_psql($database, 'ALTER EXTENSION ruststream UPDATE') if $edition eq 'extension';
	application($current, 'apply');
	is(tasks(), $before, "$database: the update and apply keep each task");
	is(app('SELECT partition_key FROM ruststream_jobs.report'), 'report cron', "$database: .. the cron's has its key");
	is(settings(), $settings, "$database: .. and the settings of the jobs");
	like(failure_of($old, 'apply'), qr/update the package/, "$database: the old apply refuses the new schema");
	is(app('SELECT ruststream.version()'), $version, "$database: .. which keeps its version");
	return;
}

sub delivers
{
	# The unique key of the stored task 2 prevents a second mail.
	application($old, 'enqueue', 2);
	application($current, 'work');
	my $mails = 'mail 1 1, mail 2 1, mail 3 1, mail 4 1';
	my $syncs = 'sync 1 1, sync 2 1, sync 2 1, sync 3 1, sync 4 1';
	is(done(), "$mails, report 0 1, $syncs", "$database: the due tasks run once, and the retry waits");

	app(q{SELECT ruststream.retry_now('ruststream_jobs.mail')});
	app(q{SELECT ruststream.redrive('ruststream_jobs.sync')});
	run_cron();
	application($current, 'work');
	is( done(),
		"mail -1 2, $mails, report 0 1, report 0 1, sync -1 1, $syncs",
		"$database: the retry, the dead task and the cron run");
	return;
}

npm_install('src/node');
ok(@releases, 'an earlier release has the package');
for my $release (@releases)
{
	my $source = build_release($release);
	my %settings;

	$old = package_of($source);
	$node = new_node("node_$release", start => 0);
	use_release($node, $source);
	$node->start;
	$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
	for my $edition (@editions)
	{
		$database = "${edition}_$release";
		fill($edition);
		$settings{$edition} = settings();
	}
	use_this_build($node);
	$node->restart;
	for my $edition (@editions)
	{
		$database = "${edition}_$release";
		update($edition, $settings{$edition});
		delivers();
	}
	$node->stop;
}

done_testing();
