# Run some of the extension's regression tests on the plain SQL edition, and expect the same results.
# For messages, compare only the severity.  Each known difference is listed with its reason.
use strict;
use warnings;

use FindBin;
use lib $FindBin::RealBin;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

# For each test, the lines that only the extension prints (<), and the lines that only the plain edition prints (>).
my %differences = (
	odd_rows => '',
	# A handler's error is recorded without a warning.
	coalescing => <<'DIFF',
< WARNING
DIFF
	# attach_queue refuses a description that would break a subscription, so the next drain succeeds.
	attach_again => <<'DIFF',
<  attach_queue 
< --------------
<  
< (1 row)
< 
> ERROR
< ERROR
DIFF
	# TRUNCATE reads the keys through an index, and misses rows that row-level security hides.  Subscriptions to
	# dropped tables are deleted later.  Dropping a change queue needs CASCADE, which prints a notice.  A change
	# queue may have additional columns if they have defaults.
	on_change => <<'DIFF',
<  3 4 6 2 10
>  2 3 4 6 10
< (0 rows)
>  Note all
>  note_all
> (2 rows)
< (0 rows)
>  west
>  note_part
> (2 rows)
> NOTICE
< (0 rows)
>  note
> (1 row)
< ERROR
<  2
>  3 2
<  1 2
>  
DIFF
);

# Use the same settings as pg_regress.
local $ENV{PGTZ} = 'PST8PDT';
local $ENV{PGDATESTYLE} = 'Postgres, MDY';
local $ENV{PGOPTIONS} = '-c intervalstyle=postgres_verbose';

# Some of the differences are unsorted rows, whose order autovacuum could change.
my $node = new_node('regress', preload => 0, extension => 0, conf => 'autovacuum = off');
my $source = source_dir();
my $directory = PostgreSQL::Test::Utils::tempdir();
system_or_bail('make', '-s', '-C', $source, "PLAIN_SCRIPT=$directory/ruststream.sql", 'plain');
$node->safe_psql('postgres', 'CREATE ROLE installer LOGIN');

sub comparable
{
	my ($text) = @_;
	$text =~ s/^CREATE EXTENSION.*\n//mg;
	$text =~ s/^(ERROR|WARNING|NOTICE): .*/$1/mg;
	$text =~ s/^(?:DETAIL|HINT|CONTEXT): .*\n//mg;
	# MERGE is new in PostgreSQL 15, so make its two changes with other statements on older servers.
	$text =~ s/^MERGE INTO item [^;]*;/DELETE FROM item WHERE id = 5; INSERT INTO item (id) VALUES (7);/m
	  if $node->pg_version < 15;
	return $text;
}

foreach my $test (sort keys %differences)
{
	$node->safe_psql('postgres', "CREATE DATABASE $test OWNER installer");
	$node->command_ok([ 'psql', '-X', '-q', '-v', 'ON_ERROR_STOP=1', '-U', 'installer', '-d', $node->connstr($test), '-f', "$directory/ruststream.sql" ],
		"$test: the script is installed");
	append_to_file("$directory/$test.sql", comparable(slurp_file("$source/sql/$test.sql")));
	append_to_file("$directory/$test.expected", comparable(slurp_file("$source/expected/$test.out")));
	system("psql -X -a -q -v SHOW_CONTEXT=never -d '@{[$node->connstr($test)]}' <$directory/$test.sql >$directory/$test.out 2>&1");
	append_to_file("$directory/$test.actual", comparable(slurp_file("$directory/$test.out")));
	my $difference = join '', grep { /^[<>]/ } split /^/m, `diff $directory/$test.expected $directory/$test.actual`;
	is($difference, $differences{$test}, "$test: the results are those of the extension")
	  or diag(grep { /^(ERROR|DETAIL):/ } split /^/m, slurp_file("$directory/$test.out"));
}

done_testing();
