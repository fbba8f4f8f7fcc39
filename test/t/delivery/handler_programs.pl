# A timeout and ruststream.cancel stop a program that a handler has started, in a worker and in a session.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $library = build_handlers();
my $node = new_node('handler_programs');

sql_connects_to($node, setup => 'SET client_min_messages = error');

# The payload is the handler's statement.  The program creates a file in the data directory, and then outlasts each wait
# of this test, unless the server is gone.
sql(<<"SQL");
CREATE FUNCTION reset_signal(integer) RETURNS void LANGUAGE c AS '$library';
CREATE FUNCTION export() RETURNS void LANGUAGE sql
	AS \$\$ COPY (SELECT WHERE false) TO PROGRAM 'touch started; while test -e postmaster.pid; do sleep 0.1; done' \$\$;
CREATE FUNCTION run(task jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE task ->> 0; END';
SELECT ruststream.create_queue('jobs');
SQL

my $started = $node->data_dir . '/started';
my $has_started = q{SELECT (pg_stat_file('started', true)).size IS NOT NULL};
my $autonomous = q{SELECT ruststream.autonomous('SELECT export()')};

sub publish
{
	my ($statement) = @_;

	unlink $started;
	return sql("SELECT ruststream.publish('jobs', jsonb_build_array(\$\$$statement\$\$::text))");
}

# Start psql with these commands.  Return its handle, and a reference to its output.
sub start_psql
{
	my $output = '';
	my $psql = IPC::Run::start([ 'psql', '-XAtq', (map { ('-c', $_) } @_), $node->connstr('postgres') ],
		'>', \$output, '2>', '/dev/null');

	return ($psql, \$output);
}

for my $runner ('worker', 'drain')
{
	my $subscribe = sprintf(q{SELECT ruststream.subscribe('run', 'jobs', 'run', max_attempts => 1, workers => %d},
		$runner eq 'worker');

	# psql prints whether the call has failed.
	my @drain = $runner eq 'drain' ? (q{CALL ruststream.drain('run')}, '\echo :ERROR') : ();

	# With the default action, a SIGINT (2) for the handler's own process would crash the server.
	sql("$subscribe, timeout => '500 ms')");
	for my $statement ('SELECT export()', 'SELECT reset_signal(2), export()', $autonomous)
	{
		my ($psql, $failed, $sqlstate);

		# On a slow machine, the timeout can come before the program starts.
		do
		{
			my $id = publish($statement);
			($psql, $failed) = start_psql(@drain) if @drain;
			wait_until($node, "SELECT outcome IS NOT NULL FROM jobs WHERE id = $id");
			$psql->finish if @drain;
			$sqlstate = sql("SELECT headers ->> 'ruststream-sqlstate' FROM jobs WHERE id = $id");
		} while ($sqlstate eq '57014' && !-e $started);
		is($sqlstate, '57014', "$runner: a timeout stops the program of $statement");
		is($$failed, "false\n", 'and the call of drain continues') if @drain;
	}

	sql("SELECT ruststream.alter_subscription('run', reset => '{timeout}')");
	for my $statement ('SELECT export()', $autonomous)
	{
		my $id = publish($statement);
		my ($psql, $failed) = @drain ? start_psql(@drain) : ();

		wait_until($node, $has_started);
		my ($canceller, $is_cancelled) = start_psql("SELECT ruststream.cancel('jobs', $id)");
		wait_for_empty($node, 'ruststream.running_delivery', "$runner: cancel stops the program of $statement");
		$canceller->finish;
		is($$is_cancelled, "t\n", 'and the task is cancelled');
		next unless @drain;
		$psql->finish;
		is($$failed, "false\n", 'and the call of drain continues');
	}
	sql(q{SELECT ruststream.unsubscribe('run')});
}

ok(!$node->log_contains('terminating any other active server processes'), 'no server process has crashed');

done_testing();
