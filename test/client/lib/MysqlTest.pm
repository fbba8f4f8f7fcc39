# Functions for the tests of the command line on a private MariaDB or MySQL server.  Loading this module starts the server.
package MysqlTest;
use strict;
use warnings;

use ClientTest qw(run must start finish program);
use Exporter 'import';
use MysqlServer;
use Test::More;

our @EXPORT = qw($server $url %FORM $EFFECT $LEFT sql wait_for left new_queue subscribe work start_worker stop_worker);

plan skip_all => MysqlServer::missing() if MysqlServer::missing();
plan skip_all => 'this build does not support MySQL' unless `@{[program()]} --version` =~ /\bmysql\b/;

our $server = MysqlServer->new;
our $url = $server->url;
our %FORM = (row_lock => [], lease => [qw(--locked-until locked_until)], advisory_lock => [qw(--lock-key key-{id})]);
our $EFFECT = 'INSERT INTO effect (id, attempt) VALUES (:id, :attempt)';
# Two digits: the number of rows in the queue, and the number of effects.
our $LEFT = 'SELECT CONCAT((SELECT COUNT(*) FROM jobs), (SELECT COUNT(*) FROM effect))';
my $is_installed;

sub sql { return $server->sql(@_); }
sub wait_for { return $server->wait_for(@_); }
sub left { return sql($LEFT); }

# Replace all tables by a queue of the given form, and by two tables for the handlers' writes.
sub new_queue
{
	my ($form, @options) = @_;

	if (!$is_installed++)
	{
		must('install', $url);
		sql('CREATE TABLE effect (number BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, id BIGINT, attempt INT, at DATETIME(6), ended DATETIME(6));'
			  . 'CREATE TABLE other (id INT NOT NULL PRIMARY KEY, n INT NOT NULL DEFAULT 0)');
	}
	$server->reset(qw(effect other));
	sql('CREATE TABLE jobs (id BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY, group_name VARCHAR(50) NOT NULL DEFAULT \'s\', priority INT NOT NULL DEFAULT 0,'
		  . ' account VARCHAR(50), retry_after DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)), attempt INT, locked_until DATETIME, payload LONGTEXT);'
		  . 'INSERT INTO other (id) SELECT seq FROM seq_1_to_100');
	must(
		'attach', $url, 'jobs',
		qw(--id id --payload payload --attempt attempt --delete-finished --create-index),
		@{ $FORM{$form} }, @options);
	return;
}

sub subscribe
{
	my ($handler, @options) = @_;
	must('subscribe', $url, 's', 'jobs', '--handler', $handler, '--poll-interval', '20ms', @options);
	return;
}

sub work { return run('work', $url, '--drain', @_); }

# Start a worker that runs until it is stopped.
sub start_worker { return start({}, 'work', $url, @_); }

# Stop it and return the result of finish.
sub stop_worker
{
	my ($worker) = @_;
	kill 'TERM', $worker->{pid};
	return finish($worker);
}

1;
