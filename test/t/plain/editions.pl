# Run the regression files and isolation specs on both editions, and expect the same rows and
# SQLSTATEs.  plain-differences.txt lists the exceptions, and docs/editions/plain-sql.md shows its table.
#
# The environment variable FILES selects tests, as in FILES='queue.sql keys.spec'.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use File::Basename qw(basename dirname);
use IPC::Run;
use List::Util qw(first);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $source = source_dir();
my $directory = PostgreSQL::Test::Utils::tempdir();
my $tester = dirname($ENV{PG_REGRESS}) . '/../isolation/isolationtester';

# The main run has these files, and the long run has all others.
my %is_short =
  map { $_ => 1 } qw(migrations.sql odd_rows.sql queue.sql row_lock.sql subscription.sql partition-advisory.spec);
my @files =
  $ENV{FILES} ? split ' ', $ENV{FILES}
  : long_run() ? grep { !$is_short{$_} }
  map { basename $_ } glob "$source/sql/*.sql $source/test/isolation/specs/*.spec"
  : sort keys %is_short;

# ------------------------------------------------------- the list of differences

my ($table, %is_left_out, %owners, %cuts, %hunks);
for (split /^== /m, slurp_file("$source/test/t/plain/plain-differences.txt") =~ s/\A.*?^== //msr)
{
	my ($head, @items) = split /^-- /m;
	my ($topic, $reason) = split /\n/, $head, 2;

	$table .= "| $topic | @{[ split ' ', $reason ]} |\n";
	for (@items)
	{
		if (/\A(\S+) as (\w+)\s*\z/) { $owners{$1} = $2; next; }

		my ($file, $from, $to, $hunk) = /\A(\S+)(?: from "(.*)" to "(.*)")?\n((?:[<>].*\n)*)\s*\z/
		  or die "invalid difference: $_";

		if ($from) { push @{ $cuts{$file} }, qr/^\Q$from\E.*?(?=^\Q$to\E)/ms; }
		elsif ($hunk) { push @{ $hunks{$file} }, $hunk; }
		else { $is_left_out{$file} = 1; }
	}
}
is( (slurp_file("$source/docs/editions/plain-sql.md") =~ /^\| \| in this edition \|\n\| --- \| --- \|\n((?:\|.*\n)*)/m)
	[0],
	$table,
	'the documentation has the same differences');

# ---------------------------------------------------------------- the servers

# Use the settings of pg_regress.  Some tests print unsorted rows, whose order autovacuum could change.  Others raise
# the planner's costs, so that it would compile each statement of the plain edition.
local $ENV{PGTZ} = 'PST8PDT';
local $ENV{PGDATESTYLE} = 'Postgres, MDY';
local $ENV{PGOPTIONS} = '-c intervalstyle=postgres_verbose';
my $conf = "autovacuum = off\njit = off\nlog_statement = none\nlog_line_prefix = '%e %b '\nmax_connections = 30";
my @nodes = (
	new_node('extension', extension => 0, conf => $conf),
	new_node('plain', preload => 0, extension => 0, conf => $conf));
$nodes[0]->safe_psql('template1', 'CREATE EXTENSION ruststream');
$nodes[1]->safe_psql('template1', slurp_file(plain_script()));

# The clock decides which claim surveys the floor, so surveys must not count for the blocks of a claim.
my $without_surveys = q{CREATE OR REPLACE FUNCTION ruststream_internal.renew_floor(
	subscription_id integer, queue regclass, scope bigint) RETURNS interval RETURN NULL::interval};

# Reduce the output of psql to statements, rows and SQLSTATEs.  Keep the notices of the test's own functions.
sub regress_results
{
	my ($output) = @_;

	$output =~ s{^(ERROR|WARNING|NOTICE|INFO):  (\w{5}): ([^\n]*)(.*?)^LOCATION:  (\w+)[^\n]*\n}{
		my ($level, $sqlstate, $message, $rest, $routine) = ($1, $2, $3, $4, $5);
		$level eq 'ERROR' ? "ERROR $sqlstate\n"
		  : $routine eq 'exec_stmt_raise' && $level ne 'WARNING' && $rest !~ /^CONTEXT:  PL\/pgSQL function ruststream(_internal)?\./m ? "$level $message\n" : ''
	}msge;
	# In the extension, the context of an error goes on with the callers of drain.
	$output =~ s/\\n(?:SQL statement \\"CALL ruststream\.drain|PL\/pgSQL function [^\\"]* at CALL)(?:[^"\\]|\\.)*//g;
	return $output;
}

# The same for isolationtester.  It does not print SQLSTATEs, so take them from the server's log.
sub isolation_results
{
	my ($output, $log) = @_;
	my %sqlstate = reverse $log =~ /^(\w{5}) client backend ERROR:  (.*?)(?: at character \d+)?$/mg;

	$output =~ s/^ERROR:  (.*)/ERROR $sqlstate{$1}/mg;
	$output =~ s/^(?:\w+: (?:NOTICE|WARNING)|DETAIL|HINT):  .*\n//mg;
	$output =~ s/^[-+]+\n//mg;
	$output =~ s/ *(\||$) */$1/mg;
	return $output;
}

# Let a role of a test install the plain edition, as soon as the test has created that role.
sub with_owner
{
	my ($input, $owner) = @_;
	my $unseen = sub { "\\set ECHO none\n$_[0]\n\\echo end of setup\n\\set ECHO all\n" };

	$input =~
	  s{^CREATE ROLE $owner\b.*\n\K}{$unseen->("DROP SCHEMA ruststream, ruststream_internal CASCADE; GRANT CREATE ON DATABASE regression TO $owner;
		SET ROLE $owner;\n\\i @{[ plain_script() ]}\nRESET ROLE;")}me or die "the test does not create $owner";
	$input =~ s{^(?=DROP ROLE (?!IF).*\b$owner\b)}{$unseen->("DROP OWNED BY $owner CASCADE;")}me;
	return $input;
}

# Run a test in a new database, and keep its output beside the logs.  Return a file with the comparable results.
sub run_test
{
	my ($node, $file) = @_;
	my $is_spec = $file =~ /\.spec$/;
	my $input = slurp_file($is_spec ? "$source/test/isolation/specs/$file" : "$source/sql/$file");
	my @program = $is_spec ? $tester : qw(psql -X -A -a -q -v VERBOSITY=verbose -v SHOW_CONTEXT=always);
	my ($log_size, $results, $output) = (-s $node->logfile, "$directory/@{[ $node->name ]}-$file");

	$input =~ s/$_// or die "$file lacks the part $_" for @{ $cuts{$file} };
	$input =~ s/^(?:\t?CREATE EXTENSION.* ruststream|\\set (?:VERBOSITY|SHOW_CONTEXT)|\\pset format).*\n//mg;
	# If a test catches an error and prints it, let it print only the SQLSTATE.
	$input =~ s/= (?:MESSAGE_TEXT|PG_EXCEPTION_(?:DETAIL|HINT))\b/= RETURNED_SQLSTATE/g;
	$input = with_owner($input, $owners{$file}) if $owners{$file} && $node->name eq 'plain';
	$node->safe_psql('postgres', $_)
	  for 'DROP DATABASE IF EXISTS regression WITH (FORCE)', 'CREATE DATABASE regression STRATEGY file_copy';
	$node->safe_psql('regression', $without_surveys) if $file =~ /^plans/ && $node->name eq 'plain';
	IPC::Run::run([ @program, $node->connstr('regression') ], '<', \$input, '&>', \$output)
	  or $output .= "\n@{[ $node->name ]} ended with status $?\n";
	$output =~ s/^\\set ECHO none\n.*?^end of setup\n//msg;
	append_to_file($results,
		$is_spec ? isolation_results($output, slurp_file($node->logfile, $log_size)) : regress_results($output));
	append_to_file("$PostgreSQL::Test::Utils::log_path/@{[ $node->name ]}-$file.out", $output);
	return $results;
}

for my $file (grep { !$is_left_out{$_} } @files)
{
	my @results = map { run_test($_, $file) } @nodes;
	my @listed = @{ $hunks{$file} // [] };
	my @unlisted;

	for my $hunk (grep { $_ ne '' } split /^\d.*\n/m, `diff @results` =~ s/^---\n//mgr)
	{
		my $place = first { $listed[$_] eq $hunk } 0 .. $#listed;
		defined $place ? splice @listed, $place, 1 : push @unlisted, $hunk;
	}
	ok(!@unlisted && !@listed, "$file has the same results")
	  or diag((map { "listed, but not found:\n$_" } @listed), scalar `diff -U 3 @results`);
}

done_testing();
