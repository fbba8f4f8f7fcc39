# Galera aborts a transaction that conflicts with another node, and reports error 1213 to whichever command comes next.
# That failure is transient.  A proxy injects it here, and test/matrix has real nodes.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run long_run);
use CountingProxy;
use MysqlTest;
use Test::More;

# The tasks and effects, the subscription's pause, and the failures that the handler has not raised itself.
my $STATE = "SELECT CONCAT(($LEFT), ' ', paused, ' ', (SELECT COUNT(*) FROM ruststream_failure"
  . " WHERE `sqlstate` <> '45000')) FROM ruststream_subscription";

sql(<<'SQL');
DELIMITER //
CREATE PROCEDURE conflict () BEGIN ROLLBACK; SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213; END//
CREATE PROCEDURE fail_first (IN attempt INT) IF attempt = 1 THEN SIGNAL SQLSTATE '45000'; END IF//
SQL

# Deliver a task, but abort its transaction at command number n after the handler's write.  Return that command, or
# nothing if the transaction has ended before it.
sub deliver_with_conflict
{
	my ($n) = @_;
	my ($position, $has_ended);
	my $proxy = CountingProxy->new(
		$server,
		change => sub {
			my $is_due = defined $position && $position++ == $n && !$has_ended;

			$position //= 0 if $_[0] =~ /^query INSERT INTO effect/;
			$has_ended ||= defined $position && $_[0] =~ /^query (SET SESSION autocommit|ROLLBACK AND)/;
			return $is_due ? 'CALL conflict()' : undef;
		});

	sql('DELETE FROM effect; DELETE FROM ruststream_failure; DELETE FROM jobs');
	sql("UPDATE ruststream_subscription SET paused = 0; INSERT INTO jobs (id, account) VALUES (1, 'a')");
	run('work', $proxy->url, '--drain');
	my @commands = map { split /\t/ } $proxy->take;
	shift @commands while @commands && $commands[0] !~ /^query INSERT INTO effect/;
	return if grep { /^query (SET SESSION autocommit|ROLLBACK AND)/ } @commands[ 0 .. $n ];
	return $commands[ $n + 1 ];
}

for my $queue ([qw(row_lock --partition-key account)], long_run() ? map { [$_] } sort keys %FORM : ())
{
	for my $case ([ 'succeeds', $EFFECT ], [ 'has failed', "$EFFECT; CALL fail_first(:attempt)" ])
	{
		my ($name, $handler) = @$case;
		my ($n, @wrong) = (0);

		new_queue(@$queue);
		subscribe($handler, qw(--retry-delay 1ms --max-retry-delay 1ms));
		while (defined(my $command = deliver_with_conflict($n++)))
		{
			my $state = sql($STATE);

			push @wrong, "$state: $command" if $state ne '01 0 0';
		}
		is(join("\n", @wrong), '', "@$queue, the handler $name: a conflict causes neither a failure nor a pause");
		cmp_ok($n, '>', 6, '.. at any of the commands up to the commit');
	}
}

done_testing();
