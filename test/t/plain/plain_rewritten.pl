# The plain SQL edition refuses to install if a tool has rewritten it, and its form in base64 gives tools no reason to.
# migration_tools.pl runs the real tools.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my $node = new_node('plain_rewritten', preload => 0, extension => 0);
my ($script, $base64) = map { slurp_file($_) } plain_script(), base64_script();

$node->safe_psql('postgres', join ';', 'CREATE ROLE app LOGIN', map { "CREATE DATABASE $_ OWNER app" } qw(psql tool));

# Run SQL as the owner of the database.  Return the errors, or else the rows.
sub run
{
	my (undef, $rows, $errors) = $node->psql($_[0], $_[1], extra_params => [qw(-U app -v VERBOSITY=verbose)]);
	return $errors || $rows;
}

run('psql', $script);
my $routines = plain_routines($node, 'psql');
like($routines, qr/^ruststream\.publish\(/m, 'psql installs the readable file');

my $number = 0;
my %rewritten = (
	'numbered question marks' => $script =~ s/\?/'$' . ++$number/ger,
	'a replaced placeholder' => $script =~ s/\$\{\w+\}/\$/r,
	'named parameters' => $script =~ s/(?<![:\w]):[a-z]\w*/NULL/gr,
	'doubled percent signs' => $script =~ s/%/%%/gr,
	'halved backslashes' => $script =~ s/\\\\/\\/gr,
	'halved dollar signs' => $script =~ s/\$\$/\$/gr);
my $refusal = qr/ERROR:  22000: ruststream.sql was rewritten.*HINT: .*ruststream-base64\.sql/s;
like(run('tool', $rewritten{$_}), $refusal, "the file notices $_") for sort keys %rewritten;
is(run('tool', q{SELECT count(*) FROM pg_namespace WHERE nspname ~ 'ruststream'}), '0', 'it leaves nothing behind');
like(run('psql', $rewritten{'numbered question marks'}), $refusal, 'a rewritten upgrade fails too');
is(plain_routines($node, 'psql'), $routines, 'it changes no routine');

my $deliver = <<'SQL';
CREATE TABLE handled (task jsonb);
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS 'INSERT INTO handled VALUES (task)';
SELECT FROM ruststream.subscribe('jobs', ruststream.create_queue('jobs', retention => '0'), 'handle');
SELECT FROM ruststream.publish('jobs', '7');
CALL ruststream.drain('jobs');
TABLE handled;
SET client_min_messages = warning;
DROP SCHEMA ruststream, ruststream_internal CASCADE;
DROP TABLE jobs, handled;
DROP FUNCTION handle;
SQL
is(run('tool', $script =~ s/\n/\r\n/gr . $deliver), '7', 'the file works with CRLF');
is(run('tool', $script =~ s/\t/    /gr =~ s/\n+/\n/gr . $deliver), '7', 'it works without tabs and empty lines');

unlike($base64, qr/[?%:\$@\\{}"`#&]|[^\t\n -~]/, 'the form in base64 has no character of a placeholder or an escape');
is(run('tool', $_->[1]) . plain_routines($node, 'tool'), $routines, "it installs the same routines $_->[0]")
  for [ 'with CRLF', $base64 =~ s/\n/\r\n/gr ], [ 'again, in a transaction', "BEGIN; $base64 COMMIT" ];

my $next = PostgreSQL::Test::Utils::tempdir();
system_or_bail(qw(make -s -C), $next, '-f', source_dir() . '/Makefile', qw(plain EXTVERSION=99));
is(run('psql', slurp_file("$next/ruststream-base64.sql") . 'SELECT ruststream.version()'), '99', 'it upgrades');
my ($readable_error, $error) = map { run('psql', $_) } $script, $base64;
my ($report) = $readable_error =~ /(ERROR: .* is newer.*\n(?:(?:DETAIL|HINT): .*\n)*)/ or die $readable_error;
is_deeply([ grep { index($error, $_) < 0 } split /\n/, $report ], [], 'its errors keep their code, message and hint');
cmp_ok(length $error, '<', 1000, 'they do not quote the script');

done_testing();
