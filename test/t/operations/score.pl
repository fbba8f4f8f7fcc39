# The extension's score: which deliveries count, what clears it, and that "failing" survives a restart and a crash.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('score');

sql_connects_to($node, setup => 'SET client_min_messages = error');

sub files { my @files = glob($node->data_dir . '/pg_stat/ruststream.failing.*'); return @files }
sub add { return "INSERT INTO $_[0] (payload) SELECT '$_[1]' FROM generate_series(1, $_[2]);" }
sub subscribe { return "SELECT ruststream.subscribe('$_[0]', '$_[0]', $_[1], retry_delay => '1 h');" }

sub names
{
	return sql(
		"SELECT string_agg(s.name, ' ' ORDER BY s.name) FROM ruststream_internal.counters() AS c
		JOIN ruststream_internal.subscription AS s ON s.id = c.subscription_id WHERE $_[0]");
}

sub settle
{
	return "SELECT ruststream.settle('$_[0]', id, ruststream.$_[1], lease) FROM ruststream.claim('$_[0]', 10);";
}

my %handler = (
	batch => "'divide_all', workers => 0, batch_size => 5, transactional => false",
	drained => "'divide', workers => 0",
	worker => "'divide'",
	map { $_ => 'NULL' } qw(outside poison polling));
sql("SELECT ruststream.create_queue('$_', form => 'lease')") for keys %handler;
sql(<<'SQL');
CREATE FUNCTION divide(n jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM 1 / n::int; END';
CREATE FUNCTION divide_all(tasks batch[]) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM 1 / 0; END';
CREATE FUNCTION nightly() RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM 1 / 0; END';
SELECT ruststream.schedule('nightly', '0 3 1 1 *', 'nightly', max_attempts => 1);
SELECT ruststream.run_now('nightly');
SQL
sql(subscribe($_, $handler{$_}) . add($_, 0, $_ eq 'poison' ? 1 : 3)) for sort keys %handler;
sql(    "CALL ruststream.drain('batch'); CALL ruststream.drain('drained');"
	  . settle('outside', "retry_after('1 h', 'busy')")
	  . settle('polling', "retry_after('1 h')")
	  . settle('poison', "retry_after('0', 'bad')") x 5);
wait_for(
	$node,
	"SELECT sum(failed) = 4 FROM ruststream.stat_subscription WHERE subscription IN ('worker', 'nightly')",
	'the workers have failed');

# The times of the files let the minute pass.
my $all = 'batch drained nightly outside worker';
$node->stop('immediate');
utime(time - 120, time - 120, files());
$node->start;
is(names('is_failing'), $all, 'failed tasks count after a crash, but neither polling nor the retries of one task');

sql(subscribe('worker', "'divide', workers => 2") . 'SELECT ruststream.reset_stats()');
is(names('is_failing'), $all, 'neither a deployment nor reset_stats clears the score');

my $before = sql('SELECT now()');
sql(add('drained', 1, 1) . add('outside', 1, 1) . <<'SQL');
CALL ruststream.drain('drained');
SELECT ruststream.ack_many('outside', array_agg(id), array_agg(lease)) FROM ruststream.claim('outside');
SELECT ruststream.resume('worker');
SQL
is(names('is_failing'), 'batch nightly', 'a completion and a resume do');
is(names("progress_at > '$before'"), 'drained outside worker', '.. and they are progress');
$node->restart;
is(names('is_failing'), 'batch nightly', 'a restart changes neither state');

sql('UPDATE worker SET retry_after = now()');
wait_for(
	$node,
	"SELECT failed = 3 FROM ruststream.stat_subscription WHERE subscription = 'worker'",
	'the retries have failed');
$node->stop('immediate');
utime(time - 120, time - 120, files());
$node->start;
is(names('is_failing'), 'batch nightly worker', 'after a resume during an outage, retries count despite a restart');

is( sql(add('polling', 1, 1) . "BEGIN;
	SELECT FROM ruststream.claim('polling'), ruststream.settle('polling', id, ruststream.snooze('0'), lease);
	SELECT attempt, retry_after >= now() + '100 ms' FROM polling WHERE payload = '1'; COMMIT"),
	'1|t',
	'a snooze without a delay uses no attempt, but does not spin');

# The new subscription gets the id that "nightly" had.
sql("BEGIN; DROP EXTENSION ruststream CASCADE; CREATE EXTENSION ruststream;
	SELECT ruststream.schedule('new', '0 3 1 1 *', 'nightly'); COMMIT");
is(names('is_failing'), '', 'a new subscription inherits no score');
wait_for(
	$node,
	"SELECT count(*) = 0 FROM pg_ls_dir('pg_stat') AS f WHERE f LIKE 'ruststream.failing.%'",
	'a deleted subscription leaves no file');

done_testing();
