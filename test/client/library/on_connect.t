# A program in C prepares each of its connections: connect_call.c.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $tenant = $server ? '@tenant' : 'tenant()';
	my $audit = "INSERT INTO audit VALUES ($tenant)";

	$sql->('CREATE TABLE audit (n INT NOT NULL); CREATE TABLE effect (n INT UNIQUE)');
	must('create-queue', $url, qw(jobs --form lease));
	must(
		'subscribe', $url,
		qw(s jobs --lease 2s --retry-delay 10ms --handler),
		"SELECT 1; INSERT INTO effect VALUES (100 * :id + $tenant)" . ($server ? '; SET @tenant = 8' : ''));
	$sql->('CREATE TRIGGER audited AFTER UPDATE ON jobs FOR EACH ROW ' . ($server ? $audit : "BEGIN $audit; END"));

	open(my $lines, '-|', program('connect_call'), $url) or die "connect_call: $!";
	/^(not )?ok \d+ - (.*)/ ? ok(!$1, "$2") : note $_ for readline $lines;
	ok(close $lines, 'the program succeeds');
};

done_testing();
