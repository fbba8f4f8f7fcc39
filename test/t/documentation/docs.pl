# Run the SQL of the README, the guides and the examples, and compare its output.  Check their links.
#
# Each page runs once, in one session of psql, as if a reader had pasted it.  It has a database of
# its own, and runs as the ordinary role that owns the database.  In Markdown, the blocks marked
# "sql" run.  So do comments that begin with "<!-- sql", which stand in for other products.  A table
# in psql's format, in comments directly below a statement, is its expected output.
#
# The server is installed exactly as the README says.  Only the pages and recipes on views run on a
# second server, which has ruststream_derive too.
use strict;
use warnings;

use File::Basename qw(basename dirname);
use File::Find qw(find);
use FindBin;
use JSON::PP qw(decode_json);
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use Scenarios;
use PostgreSQL::Test::Utils;
use Test::More;

# The pages of the manual, at any depth.
my @manual;
find({ no_chdir => 1, wanted => sub { push @manual, $_ if /\.md\z/ } }, source_dir() . '/docs');
@manual = sort @manual;

# The anchors of a page, as GitHub makes them from its headings.
sub anchors
{
	my ($file) = @_;
	my %anchors;

	foreach my $heading (slurp_file($file) =~ /^#+ (.*)$/mg)
	{
		($heading = lc $heading) =~ s/[^\w -]//g;
		$anchors{ $heading =~ tr/ /-/r } = 1;
	}
	return \%anchors;
}

my (@broken, @wide);
foreach my $page (@manual, map { glob(source_dir() . "/$_") } '*.md',
	'test/{,torture/}README.md', 'src/{,derive/}*.md', 'examples/*.md', 'examples/workers/*/*.md')
{
	foreach my $link (slurp_file($page) =~ /\]\(([^):]+)\)/g)
	{
		my ($path, $anchor) = $link =~ /^([^#]*)#?(.*)$/;
		my $target = $path eq '' ? $page : dirname($page) . "/$path";

		push @broken, basename($page) . ": $link" if !-e $target || $anchor ne '' && !anchors($target)->{$anchor};
	}

	# A row of a table, a single link and a single span of code cannot be wrapped.
	utf8::decode(my $text = slurp_file($page));
	push @wide, map { basename($page) . ": $_" }
	  grep { length > 120 && !/^ *(?:\|.*|!?\[[^]]*\]\(\S*\)|`[^`]*`)[.,:]?$/ } split /\n/, $text;
}
is_deeply(\@broken, [], 'all links between the pages are valid');
is_deeply(\@wide, [], 'the pages are wrapped at 120 columns');

# The table of a delivery's steps names a function in each of three directories, and a scenario.
my ($head, $steps) = slurp_file(source_dir() . '/src/README.md') =~ /^(\| step .*)\n.*\n((?:\|.*\n)+)/m
  or die 'src/README.md has no table of steps';
my @directories = $head =~ /`(.*?)`/g;
my %is_scenario = map { $_ => 1 } scenario_names(source_dir() . '/' . pop @directories);
my @missing;
foreach my $step (split /\n/, $steps)
{
	my (undef, undef, @cells) = split / *\| */, $step;

	foreach my $directory (@directories)
	{
		my ($function, $file) = shift(@cells) =~ /`(.*?)`/g;

		push @missing, "$function in $directory$file"
		  if slurp_file(source_dir() . "/src/$directory$file") !~ /^(?:CREATE [\w ]+\.)?$function\(/m;
	}
	push @missing, grep { !$is_scenario{$_} } @cells;
}
is_deeply(\@missing, [], "the functions and tests of a delivery's steps exist");

my @pages = (@manual, map { glob(source_dir() . "/$_") } 'README.md', 'examples/workers/*/*.md');
is_deeply(
	[ sort(slurp_file(source_dir() . '/mkdocs.yml') =~ m{: docs/(\S+)$}mg) ],
	[ sort map { m{.*/docs/(.+)} } @manual ],
	"the website's navigation lists each page once");
is_deeply([ grep { slurp_file($_) =~ /^```\n(?:SELECT|INSERT|CREATE|ALTER|CALL|ROLLBACK) .*;/m } @pages ],
	[], 'all blocks of SQL are marked as such, so that they run');

# These blocks need two servers, so the long test runs their SQL from the files of their example.
my $example = join '', map { slurp_file($_) } glob(source_dir() . '/examples/second-server/*.sql');
is_deeply(
	[
		map { index($example, $_) >= 0 }
		  slurp_file(source_dir() . '/docs/views/guide.md') =~ /^```plpgsql\n(.*?)^```$/msg
	],
	[ 1, 1 ],
	'the guide to views shows the SQL of the example with a second server');

# The reference prints signatures of functions.  The SQL for the command line is for other databases, too.
# pg_cron.pl runs the recipe that needs pg_cron, and plain_move.pl runs the move to the extension.
my @files = grep { !m{/(?:sql/[\w-]+|views/reference|command-line)\.md$} } @pages,
  grep { !/move-from-pg-cron|move-to-extension/ } glob(source_dir() . '/examples/*.sql');

# Return the SQL that a reader of this Markdown would paste.
sub sql_of { return join '', $_[0] =~ /^(?:```|<!-- )sql\n(.*?)^(?:```|-->)$/msg; }

my $readme = slurp_file(source_dir() . '/README.md');
my ($install) = $readme =~ /^## Install\n(.*?)^## /ms;
my $queues = new_node('queues', preload => 0, extension => 0, conf => join("\n", $install =~ /`(\w+ = .*?)`/g));
my $views = new_node('views', views => 1);
my $superuser = $queues->safe_psql('postgres', 'SELECT current_user');

$_->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE ROLE publisher; CREATE ROLE monitor') for $queues, $views;
$queues->safe_psql('postgres', 'CREATE ROLE jobs LOGIN; CREATE ROLE web; CREATE ROLE migrator LOGIN IN ROLE jobs, web');
$queues->safe_psql('template1', sql_of($install));
$views->safe_psql('template1', 'CREATE EXTENSION ruststream_derive CASCADE');

# The page on installing describes both extensions.
my ($view_recipes) = slurp_file(source_dir() . '/examples/README.md') =~ /^## Views and changes\n(.*?)^## /ms;
my %is_on_views = map { $_ => 1 } 'installing.md', 'views/guide.md', $view_recipes =~ /\(([\w-]+\.sql)\)/g;

# Create a database with the edition that a page is about, and connect as the page's reader.
sub installation
{
	my ($name, $database) = @_;
	my $create = "CREATE DATABASE $database OWNER app STRATEGY file_copy";

	# The guide for tenants has its own roles.
	return "CREATE DATABASE $database OWNER migrator STRATEGY file_copy;\n\\connect $database migrator\n"
	  if $name eq 'guide/tenants.md';
	return
		"CREATE DATABASE $database OWNER migrator STRATEGY file_copy TEMPLATE template0;\n"
	  . "GRANT CREATE ON DATABASE $database TO jobs;\n"
	  . "\\connect $database jobs\n\\include @{[ plain_script() ]}\n\\connect $database migrator\n"
	  . "GRANT CREATE ON SCHEMA public TO jobs;\n"
	  if $name eq 'tenants.md in the plain edition';
	return "$create TEMPLATE template0;\n\\connect $database app\n\\include @{[ plain_script() ]}\n"
	  if $name eq 'editions/plain-sql.md' || $name eq 'follow-by-trigger.sql';
	return "$create TEMPLATE template0;\n\\connect $database\n" if $name eq 'installing.md';
	return "$create;\n\\connect $database app\n";
}

# An expected output starts with psql's header and the line below it.
my $table = qr/--[^\n]*\n-- -[-+]*\n(?:--[^\n]*\n)*/;

# Return a page's SQL with markers around each statement that has an expected output, and then a pair
# of the statement and its output for each of them.
sub mark_outputs
{
	my ($rest) = @_;
	my ($script, @expected) = ('');

	while ($rest =~ s/\A(.*?;[^\n]*\n)($table)//s)
	{
		my ($statements, $output) = ($1, $2);
		my ($before, $query) = $statements =~ /\A((?:.*;[^\n]*\n)?)(.+)\z/s;

		$script .= "$before\\echo <output>\n$query\\echo </output>\n";
		push @expected, [ $query =~ /([^\n]*)\n\z/, $output =~ s/^-- ?//mgr ];
	}
	return ($script . $rest, @expected);
}

sub tidy { return ($_[0] // '') =~ s/ +$//mgr =~ s/\s+\z//r; }

# End a page that waits for something that never happens.
$ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";

my @with_tabs;
my @runs = map { [ $_, m{.*/(?:docs|examples/workers)/(.+\.md)\z} ? $1 : basename($_) ] } @files;
foreach my $run (@runs, [ source_dir() . '/docs/guide/tenants.md', 'tenants.md in the plain edition' ])
{
	my ($file, $name) = @$run;
	my $database = lc $name =~ s/\W/_/gr;
	my $text = slurp_file($file);
	my $sql = $name =~ /\.sql\z/ ? $text : sql_of($text);
	next if $sql eq '';

	push @with_tabs, $name if $sql =~ /\t/;
	my ($script, @expected) = mark_outputs($sql);
	my $node = $is_on_views{$name} ? $views : $queues;
	my ($status, $output, $error) = $node->psql(
		'postgres',
		installation($name, $database) . $script . "\\connect postgres $superuser\nDROP DATABASE $database;\n",
		extra_params => [ map { "--pset=$_" } qw(format=aligned tuples_only=off footer=off) ]);
	my @seen = $output =~ m{^<output>\n(.*?)^</output>$}msg;

	is($status, 0, "$name runs without an error") or diag($error);
	is(tidy(shift @seen), tidy($_->[1]), "$name: output of $_->[0]") foreach @expected;
}

# Many readers paste the first examples as the superuser, into a database of their application.
my ($first_view) = slurp_file(source_dir() . '/docs/views/guide.md') =~ /^## (.*?)^## /ms;
foreach
  my $case ([ $queues, 'the README and then the tutorial', $readme . slurp_file(source_dir() . '/docs/tutorial.md') ],
	[ $views, 'the first view', $first_view ])
{
	my ($node, $what, $text) = @$case;
	my ($status, undef, $error) =
	  $node->psql('postgres', "CREATE DATABASE pasted OWNER app;\n\\connect pasted\n" . sql_of($text));

	is($status, 0, "a superuser can paste $what into an ordinary role's database") or diag($error);
}

# Let a task fail once and then succeed, and collect the statements that SPI executes.  The handler updates its row, so
# that the ack needs its statement.
my ($simple_queue, $shown) =
  (slurp_file(source_dir() . '/src/README.md') =~ /^### The statements\n(.*?)^#/ms)[0] =~ /^```sql\n(.*?)^```$/msg;
my (undef, undef, $notices) = $queues->psql('pasted', $simple_queue . <<'SQL', on_error_die => 1);
CREATE FUNCTION fail_once(task job) RETURNS void LANGUAGE plpgsql
AS 'BEGIN PERFORM 1 / (task.attempt - 1); UPDATE job SET id = id; END';
SELECT ruststream.subscribe('job', 'job', 'fail_once', workers => 0, retry_delay => '1 ms');
INSERT INTO job VALUES (1);
LOAD 'auto_explain';
SET auto_explain.log_min_duration = 0;
SET auto_explain.log_nested_statements = on;
SET auto_explain.log_format = json;
SET auto_explain.log_level = notice;
DO $$ BEGIN WHILE EXISTS (SELECT FROM job WHERE done IS NULL) LOOP CALL ruststream.drain('job'); END LOOP; END $$;
SQL
my %is_executed = map { decode_json($_)->{'Query Text'} => 1 } $notices =~ /^(\{\n.*?^\})$/msg;
my @statements = map { join ' ', split } split /;\n/, $shown =~ s/^--.*\n//mgr;

is_deeply(
	[ grep { $is_executed{$_} } @statements ],
	[ @statements[ 0 .. 2 ] ],
	'src/README.md shows the claim, the ack and the retry that a delivery executes'
) or diag(join "\n", sort keys %is_executed);

is_deeply(\@with_tabs, [], 'no SQL has a tab, which psql would take as a request to complete a word');

done_testing();
