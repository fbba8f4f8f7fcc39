# On SQLite and MySQL, a row whose deletion times out or ends the transaction keeps no other row from expiring.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

my ($url, $sql, $server);

# Let a statement obstruct the deletion of row 15 among 30 expired ones, and drain the queue with one task.
sub prunes_around
{
	my ($obstacle, $cause, $what) = @_;

	$sql->('DROP TABLE IF EXISTS child; DROP TABLE IF EXISTS jobs; DELETE FROM ruststream_failure');
	must('create-queue', $url, 'jobs');
	must('subscribe', $url, qw(s jobs --handler), 'SELECT 1');
	$sql->('INSERT INTO jobs (processed_at, outcome) VALUES ' . join ', ', ("('2001-01-01', 'completed')") x 30);
	$sql->($obstacle);
	must('publish', $url, 'jobs', '1');
	like((run('work', $url, '--drain'))[2], qr/delivered 1, of which 0 failed/i, "if $what, the task runs");
	is($sql->('SELECT GROUP_CONCAT(id) FROM jobs WHERE id <= 30'), '15', '.. the other rows are deleted');
	like(must('status', $url), qr/last error.*could not be deleted.*$cause/i, '.. and status shows the cause');
	return;
}

on_each_engine
{
	($url, $sql, $server) = @_;
	my $trigger = 'CREATE TRIGGER clean_up AFTER DELETE ON jobs FOR EACH ROW';

	if (!$server)
	{
		prunes_around("$trigger WHEN OLD.id = 15 BEGIN SELECT RAISE(ROLLBACK, 'it must stay'); END",
			'it must stay', 'a trigger rolls back');
		prunes_around(
			'CREATE TABLE child (id INTEGER REFERENCES jobs DEFERRABLE INITIALLY DEFERRED); INSERT INTO child VALUES (15)',
			'foreign key',
			'a deferred key refuses the commit');
	}
	elsif ($sql->('SELECT VERSION()') =~ /MariaDB/)
	{
		prunes_around("$trigger DO SLEEP(IF(OLD.id = 15, 3600, 0)); SET GLOBAL max_statement_time = 1",
			'max_statement_time', 'a DELETE times out');
		$sql->('SET GLOBAL max_statement_time = 0');
	}
	else
	{
		plan skip_all => 'MySQL has no time limit for a DELETE';
	}
};

done_testing();
