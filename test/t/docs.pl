# Run the SQL of the README, the guides and the examples, and compare its output.  Check their links.
#
# Each file has a database of its own and runs as an ordinary role, which owns the
# database.  In Markdown, the blocks marked "sql" run, and so do comments that begin
# with "<!-- sql", which prepare what a page assumes.  A table in psql's format, in
# comments directly below a statement, is its expected output.  Workers may need a moment, so
# the statement is repeated until its output is the expected one.  The extension exists
# already, so a block that only creates it does not run.  Other blocks that begin with
# CREATE EXTENSION run as a superuser.
use strict;
use warnings;

use File::Basename qw(basename dirname);
use FindBin;
use lib $FindBin::Bin;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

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

my @broken;
foreach my $page (map { glob(source_dir() . "/$_") } '*.md', 'docs/*.md', 'src/*.md', 'examples/*.md')
{
	foreach my $link (slurp_file($page) =~ /\]\(([^):]+)\)/g)
	{
		my ($path, $anchor) = $link =~ /^([^#]*)#?(.*)$/;
		my $target = $path eq '' ? $page : dirname($page) . "/$path";

		push @broken, basename($page) . ": $link" if !-e $target || $anchor ne '' && !anchors($target)->{$anchor};
	}
}
is_deeply(\@broken, [], 'all links between the pages are valid');

my @pages = map { glob(source_dir() . "/$_") } 'README.md', 'docs/*.md';
is_deeply(
	[ sort(slurp_file(source_dir() . '/mkdocs.yml') =~ m{: docs/(\S+)$}mg) ],
	[ sort map { m{/docs/([^/]+)\z} } @pages ],
	"the website's navigation lists each page once");
is_deeply([ grep { slurp_file($_) =~ /^```\n(?:SELECT|INSERT|CREATE|ALTER|CALL|ROLLBACK) .*;/m } @pages ],
	[], 'all blocks of SQL are marked as such, so that they run');

# The reference prints signatures of functions.  The SQL in the client's manual is for other databases, too.
my @files = grep { !m{docs/(?:sql-reference|client)\.md$} } @pages, glob(source_dir() . '/examples/*.sql');

my $node = new_node('docs', extension => 0);
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
my $database;

# Run SQL as the role; return the status, the output as psql prints it without a footer, and the errors.
sub run_sql
{
	my ($sql) = @_;
	my ($output, $error) = ('', '');

	my $status = $node->psql($database, "\\pset format aligned\n\\pset tuples_only off\n\\pset footer off\n$sql",
		stdout => \$output, stderr => \$error, on_error_stop => 1, extra_params => $sql =~ /\ACREATE EXTENSION/ ? [] : [ '-U', 'app' ]);
	return ($status, $output, $error);
}

sub tidy
{
	my ($text) = @_;
	$text =~ s/^.*(?:is "aligned"|is "off"|format is|footer is|only is).*\n//mg;
	$text =~ s/[ \t]+$//mg;
	$text =~ s/\s+\z//;
	return $text;
}

# Repeat a statement for at most this many seconds.  After one timeout, later statements run
# only once.
my $patience = 60;

# Run statements, and compare the output of the last one.
sub compare
{
	my ($name, $sql, $expected) = @_;
	my ($before, $query) = $sql =~ /\A(.*;[^\n]*\n)?(.+)\z/s;
	my ($first) = $query =~ /^\s*([^\n]*)/;

	succeed($name, $before) if defined $before;
	$expected =~ s/^-- ?//mg;
	my $deadline = time() + $patience;
	my ($status, $seen, $error) = run_sql($query);
	while (tidy($seen) ne tidy($expected) && time() < $deadline)
	{
		$node->safe_psql($database, 'SELECT pg_sleep(0.1)');
		($status, $seen, $error) = run_sql($query);
	}
	is(tidy($seen), tidy($expected), "$name: output of $first") or do { $patience = 0; diag($error) };
	return;
}

sub succeed
{
	my ($name, $sql) = @_;
	my ($first) = $sql =~ /^\s*([^\n]*)/;
	my ($status, undef, $error) = run_sql($sql);

	is($status, 0, "$name: $first") or diag($error);
	return;
}

# The output starts with psql's header and the line below it.
my $output = qr/--[^\n]*\n-- -[-+]*\n(?:--[^\n]*\n)*/;

foreach my $file (@files)
{
	my $text = slurp_file($file);
	my ($name) = $file =~ m{([^/]+)\z};
	my @blocks = grep { $_ ne "CREATE EXTENSION ruststream;\n" }
	  $file =~ /\.sql\z/ ? $text : $text =~ /^(?:```|<!-- )sql\n(.*?)^(?:```|-->)$/msg;
	next if !@blocks;

	($database = lc $name) =~ s{\W}{_}g;
	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app");
	if ($name eq 'plain-sql.md')
	{
		my $script = PostgreSQL::Test::Utils::tempdir() . '/ruststream.sql';
		system_or_bail('make', '-s', '-C', source_dir(), "PLAIN_SCRIPT=$script", 'plain');
		succeed($name, slurp_file($script));
	}
	else { $node->safe_psql($database, 'CREATE EXTENSION ruststream'); }
	foreach my $block (@blocks)
	{
		compare($name, $1, $2) while $block =~ /\G(.*?;[^\n]*\n)($output)/sgc;
		succeed($name, substr($block, pos($block) // 0)) if substr($block, pos($block) // 0) =~ /;/;
	}
	$node->safe_psql('postgres', "DROP DATABASE $database");
}

done_testing();
