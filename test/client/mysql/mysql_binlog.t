# With a binary log, MariaDB checks the ack of a joined handler in another way (rs_mysql_render_check_in_queue).
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must);
use CountingProxy;
use MysqlServer;
use Test::More;

plan skip_all => MysqlServer::missing() if MysqlServer::missing();
plan skip_all => 'this build does not support MySQL' if must('--version') !~ /\bmysql\b/;

my $TASKS = 8;
my $server = MysqlServer->new(log_bin => 'binlog', binlog_format => 'ROW');

local $ENV{RUSTSTREAM_ENDLESS_CHAINS} = 1;
$server->sql('CREATE TABLE effect (id INT)');
must('install', $server->url);
must('create-queue', $server->url, 'jobs');
must('subscribe', $server->url, qw(s jobs --retry-delay 1ms --handler), 'INSERT INTO effect VALUES (:id)');

sub backlog
{
	$server->sql('DELETE FROM effect; DELETE FROM jobs; INSERT INTO jobs (id) VALUES ' . join ', ',
		map { "($_)" } 1 .. $TASKS);
	return;
}

sub effects { return $server->sql('SELECT COUNT(*) FROM effect'); }

subtest 'a commit that fails leaves nothing in the log' => sub {
	my $joined = 0;
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			$joined++ if $_[0] =~ /^query GET DIAGNOSTICS/;
			return if $joined != 2 || $_[0] !~ /^query SET SESSION autocommit = IF/;
			$joined++;
			return q{SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'no commit'};
		});

	backlog();
	like((run('work', $proxy->url, '--drain'))[2], qr/no commit/, 'the commit fails');
	unlike($server->sql('SHOW BINLOG EVENTS'), qr/ROLLBACK/, 'no reader of the log sees its writes');
	must('work', $server->url, '--drain');
	is(effects(), $TASKS, 'each task commits once');
};

subtest "a trigger's temporary table takes no ack" => sub {
	backlog();
	# The count ends the loop of a worker that misses the queue.
	$server->sql("CREATE TABLE twin LIKE jobs; INSERT INTO twin SELECT * FROM jobs;\nDELIMITER //\n"
		  . 'CREATE TRIGGER odd AFTER INSERT ON effect FOR EACH ROW IF NEW.id = 6 AND (SELECT COUNT(*) FROM effect) < 50'
		  . ' THEN CREATE TEMPORARY TABLE jobs LIKE twin; INSERT INTO jobs SELECT * FROM twin; END IF//');
	must('work', $server->url, '--drain');
	is(effects(), $TASKS, 'each task commits once');
};

done_testing();
