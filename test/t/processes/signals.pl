# The language of a handler can replace the signal handlers of the process.  Afterwards, the worker
# must still react to a cancel, a reload, a terminate, its timeouts and a shutdown.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use RuststreamSql;
use RuststreamTest;
use Test::More;

# SIGHUP, SIGINT, SIGUSR1, SIGALRM, SIGTERM
my @signals = (1, 2, 10, 14, 15);

my $library = build_handlers();
my $node = new_node('signals');

sql_connects_to($node);

sub worker { return sql(q{SELECT pid FROM ruststream.stat_worker WHERE subscription = 'deaf'}) }

my $handler_runs = q{SELECT count(*) = 1 FROM ruststream.running_delivery AS w
	JOIN pg_stat_activity AS a USING (pid) WHERE a.wait_event = 'PgSleep'};

# Each delivery ignores signals, waits until the table hold is empty, and then sleeps for the given
# time.
sql(<<"SQL");
CREATE FUNCTION ignore_signal(integer) RETURNS void LANGUAGE c AS '$library';
CREATE TABLE hold AS SELECT 1 AS one;
CREATE FUNCTION go_deaf(payload jsonb) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM ignore_signal(n::integer) FROM jsonb_array_elements_text(payload -> 'ignore') AS n;
	WHILE EXISTS (SELECT FROM hold) LOOP
		PERFORM pg_sleep(0.05);
	END LOOP;
	PERFORM pg_sleep((payload -> 'sleep')::float);
END \$\$;
SELECT ruststream.create_queue('deaf');
SELECT ruststream.subscribe('deaf', 'deaf', 'go_deaf', on_error => 'discard');
SQL

sub publish
{
	my ($sleep, @ignored) = @_;
	return sql(
		sprintf(q{SELECT ruststream.publish('deaf', '{"ignore": [%s], "sleep": %s}')}, join(', ', @ignored), $sleep));
}

# The handler ignores the signal, but its task must be cancelled.  A second wait for the row follows the signal.
my $id = publish(0, @signals);
wait_until($node, $handler_runs);
my $canceller =
  IPC::Run::start([ 'psql', '-XAtc', "SELECT ruststream.cancel('deaf', $id)", $node->connstr('postgres') ],
	'>', \my $is_cancelled);
wait_until($node,
	q{SELECT count(*) > 0 FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE waitstart > query_start + '300 ms'});
sql('DELETE FROM hold');
$canceller->finish;
is($is_cancelled, "t\n", 'the task is cancelled when its handler returns');
wait_until_empty($node, 'ruststream.running_delivery');

# The same process delivers the next task, and a cancel interrupts that.
my $pid = worker();
$id = publish(3600);
wait_until($node, $handler_runs);
is(sql("SELECT ruststream.cancel('deaf', '$id')"), 't', 'the next delivery is cancelled');
wait_for_empty($node, 'deaf', 'the cancel interrupts the next delivery');
is(worker(), $pid, 'the same process has made both deliveries');

# SIGALRM ends a handler after its timeout.
sql(q{SELECT ruststream.alter_subscription('deaf', timeout => '1 s')});
publish(3600);
wait_for_empty($node, 'deaf', 'a timeout ends a handler');
sql(q{SELECT ruststream.alter_subscription('deaf', reset => '{timeout}')});

# A session that prunes in ruststream.claim keeps its own signal handlers.
sql(q{SELECT ruststream.subscribe('claimed', ruststream.create_queue('claimed'), handler => NULL)});
my (undef, undef, $timeout) =
  $node->psql('postgres', q{SELECT ruststream.claim('claimed'); SET statement_timeout = 10; SELECT pg_sleep(3600)});
like($timeout, qr/due to statement timeout/, 'a timeout works after a claim');

# SIGTERM ends an idle worker.
publish(0, @signals);
wait_until_empty($node, 'deaf');
wait_until($node, q{SELECT state = 'idle' FROM ruststream.stat_worker});
$pid = worker();
sql("SELECT pg_terminate_backend($pid)");
wait_for($node, "SELECT count(*) = 0 FROM pg_stat_activity WHERE pid = $pid", 'a terminated worker exits');

# Shut down the server while a handler ignores the signal.
wait_until($node, q{SELECT count(*) = 1 FROM ruststream.stat_worker});
publish(5, @signals);
wait_until($node, $handler_runs);
$node->stop('fast');
ok(1, 'the server stops');

done_testing();
