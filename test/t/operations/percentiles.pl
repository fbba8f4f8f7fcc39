# The percentiles of ruststream.stat_subscription.  Tasks are published in the past, and the handler
# advances the server's clock, so no result depends on the speed of the machine.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $place = PostgreSQL::Test::Utils::tempdir();
system_or_bail($ENV{CC} // 'gcc',
	'-shared', '-fPIC', '-O1', '-o', "$place/clock.so", source_dir() . '/test/torture/clock.c');
append_to_file("$place/clock", pack('q', 0));
append_to_file("$place/advance", <<"PERL");
open my \$file, '+<:raw', '$place/clock' or die;
read \$file, my \$offset, 8;
seek \$file, 0, 0;
print \$file pack('q', unpack('q', \$offset) + 60_000_000 * readline STDIN);
PERL

my $node = new_node('percentiles', start => 0);
{
	local $ENV{LD_PRELOAD} = "$place/clock.so";
	local $ENV{TORTURE_CLOCK} = "$place/clock";
	$node->start;
}

sql_connects_to($node);

sql(<<"SQL");
CREATE EXTENSION ruststream;
CREATE ROLE stranger;
CREATE FUNCTION advance(minutes int) RETURNS void LANGUAGE plpgsql STRICT AS \$\$
BEGIN
	EXECUTE format('COPY (SELECT %s) TO PROGRAM %L', minutes, '$^X $place/advance');
END \$\$;
CREATE FUNCTION work(payload jsonb) RETURNS void LANGUAGE sql AS \$\$ SELECT advance((payload ->> 'minutes')::int) \$\$;
SQL

# Return three percentiles in whole hours.
sub hours
{
	my ($name, $kind) = @_;
	my $columns = join ', ', map { "round(extract(epoch FROM ${kind}_p$_) / 3600)" } 50, 95, 99;

	return sql("SELECT $columns FROM ruststream.stat_subscription WHERE subscription = '$name'");
}

my %queue = (
	locked => "'row_lock'",
	leased => "'lease'",
	keyed => "'advisory_lock', lock_key => 'k{id}'",
	batched => "'row_lock'",
	claimed => "'row_lock'");
my %handler = (batched => "'work_batch', batch_size => 30, transactional => false", claimed => 'NULL');
sql("SELECT ruststream.create_queue('$_', form => $queue{$_})") foreach keys %queue;
sql("CREATE FUNCTION work_batch(tasks batched[]) RETURNS void LANGUAGE sql AS ''");

foreach my $name (sort keys %queue)
{
	sql("SELECT ruststream.subscribe('$name', '$name', " . ($handler{$name} // "'work'") . ')');
	is(hours($name, 'waiting'), '||', "$name: no percentiles before the first delivery");
	sql("INSERT INTO $name (retry_after, payload, published_at)
		SELECT 'epoch', '{}', now() - interval '1 h' * width_bucket(n, '{1, 51, 96, 100}'::int[]) FROM generate_series(1, 100) AS n"
	);
	sql("SELECT ruststream.settle('claimed', id) FROM ruststream.claim('claimed', 25);" x 4) if $name eq 'claimed';
	wait_until_empty($node, $name);
	is(hours($name, 'waiting'), '1|2|3', "$name: the waits");
	is(hours($name, 'running'), '0|0|0', "$name: the runs");
}
is(sql('SET ROLE stranger; SELECT count(*) FROM ruststream_internal.percentiles()'), 0, 'another role sees none');

# Deliver one task after a reset of the counters.
sub deliver
{
	my ($values) = @_;

	sql("SELECT ruststream.reset_stats('locked'); INSERT INTO locked (payload, published_at, retry_after) VALUES ($values)"
	);
	wait_until_empty($node, 'locked');
	return hours('locked', 'waiting');
}

is(deliver("'{}', now() - interval '9 h', now() - interval '2 h'"), '2|2|2', 'a delay does not count as waiting time');
is(deliver("'{}', NULL, '-infinity'"), '||', 'a task without a time is not counted');
is(deliver("'{}', '-infinity', '-infinity'"), '||', 'a task with an infinite time is not counted');
is(deliver("'{}', '4000-01-01 BC', '-infinity'"), '18|18|18', 'the last bucket takes the longest waits');
is(deliver("'{}', '290000-01-01', '-infinity'"), '0|0|0', 'the first bucket takes times in the future');

deliver(q{'{"minutes": 120}', now(), '-infinity'});
is(hours('locked', 'running'), '2|2|2', 'a long run');
sql('SELECT advance(1)');
is(hours('locked', 'running'), '2|2|2', 'the run still counts after a minute');
sql('SELECT advance(5)');
is(hours('locked', 'running'), '||', 'the run no longer counts after six minutes');

$node->stop;
done_testing();
