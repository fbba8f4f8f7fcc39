# In both editions, status shows locks and backlogs, and why names their causes.  states.pl has the other outages.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node =
  new_node('outages', extension => 0, conf => "synchronous_commit = off\nwal_level = replica\nmax_wal_senders = 1");
my @forms = qw(row_lock lease advisory_lock);
my $edition;

sql_connects_to($node, database => \$edition, role => 'app');

sub status { return sql("SELECT $_[1] FROM ruststream.status WHERE subscription = '$_[0]'") }
sub why { return sql("SELECT cause, explanation, remedy FROM ruststream.why('$_[0]', $_[1])") }
sub add { return sql("INSERT INTO $_[0] (payload) SELECT '\"$_[1]\"' FROM generate_series(1, $_[2])") }

# Start a statement in a new session, and do not wait for it.
sub start
{
	my $session = $node->background_psql($edition, extra_params => [ '-U', 'app' ]);

	$session->query_until(qr/started/, "SET client_min_messages = error;\n\\echo started\n$_[0];\n");
	return $session;
}

sub becomes
{
	my ($name, $state) = @_;
	return $node->poll_query_until($edition, "SELECT state FROM ruststream.status WHERE subscription = '$name'",
		$state);
}

sub make
{
	my ($name, $form, $handler) = @_;

	$form //= 'row_lock';
	my $key = $form eq 'advisory_lock' ? ", lock_key => 'task-{id}'" : '';
	$handler //= "'handle', workers => 0";
	return sql(
		"SELECT ruststream.create_queue('$name', form => '$form'$key);
		SELECT ruststream.subscribe('$name', '$name', $handler, retry_delay => '1 h', max_retry_delay => '1 h')");
}

sub require_standby
{
	$node->safe_psql('postgres', "ALTER SYSTEM SET synchronous_standby_names = '$_[0]'");
	$node->reload;
	# Commits follow this setting only after the checkpointer has read it, which it does before a checkpoint.
	$node->safe_psql('postgres', 'CHECKPOINT');
	return;
}

# All waits overlap, because each takes five seconds to show.
sub test_locked
{
	my @names = (@forms, 'claimed');

	make($_, $_) for @forms;
	make('claimed', 'row_lock', 'NULL');
	add($_, 'take', 1), add($_, 'ok', 1) for @names;
	require_standby('lost');
	make('commits');
	# The first drain of the plain edition that finds a task writes before it claims.
	sql(q{INSERT INTO commits (id, payload) OVERRIDING SYSTEM VALUE VALUES (0, '"ok"')});
	sql("CALL ruststream.drain('commits')");
	add('commits', 'ok', 2);
	sql("SELECT ruststream.schedule('count', '0 3 1 1 *', 'take')");

	my $blocker = $node->background_psql($edition, extra_params => [ '-U', 'app' ]);
	my $pid = $blocker->query_safe('BEGIN; UPDATE stock SET n = 5 RETURNING pg_backend_pid()');
	sql("SELECT ruststream.run_now('count')");
	my @sessions = map { start("CALL ruststream.drain('$_')") } @forms, 'count';
	push @sessions, start("SET synchronous_commit = on; CALL ruststream.drain('commits', 1)");
	push @sessions, start("BEGIN; SELECT FROM ruststream.claim('claimed'); SELECT take(); ROLLBACK");

	for my $name (@names, 'count')
	{
		becomes($name, 'locked');
		like(
			status($name, 'state, explanation'),
			qr/^locked\|.* process $pid holds/,
			"$edition, $name: status names the session at the head of the waits");
	}
	for my $name (@names)
	{
		my $end = qr/process $pid holds .*UPDATE stock.*\|SELECT pg_catalog\.pg_terminate_backend\($pid\)$/s;

		like(why($name, 1), qr/^locked\|Task 1 is stuck.*$end/, "$edition, $name: why names it too");
		like(why($name, 2), qr/^locked\|Task 2 is due.*$end/, "$edition, $name: also for the next task");
	}
	ok(becomes('commits', 'locked'), "$edition: a missing standby is an outage");
	like(why('commits', $_), qr/^synchronous_standby\|.*'lost'.*\|$/, "$edition: why names it for task $_") for 1, 2;

	require_standby('');
	$_->quit for $blocker, @sessions;
	is(status('row_lock', 'state, ready'), 'no_workers|0', "$edition: the state ends with the lock");
	return;
}

sub test_long_task
{
	my ($form) = @_;
	my $name = "long_$form";
	my $age = "UPDATE $name SET retry_after = 'epoch', published_at = now() - interval '6 min'";
	my $session = $node->background_psql($edition, extra_params => [ '-U', 'app' ]);

	make($name, $form, 'NULL');
	add($name, 'ok', 2);
	sql("$age WHERE id = 1");
	$session->query_safe('BEGIN') if $form eq 'row_lock';
	$session->query_safe("SELECT id FROM ruststream.claim('$name')");
	is(status($name, 'state, ready, running'), 'ok|1|1', "$edition, $form: a long task is no backlog");
	like(why($name, 1), qr/runs .* now|is running it/, "$edition, $form: why says that it runs");
	sql("$age WHERE id = 2");
	is(status($name, 'state'), 'behind', "$edition, $form: a long wait beside it is");
	$session->quit;
	return;
}

sub test_backlog
{
	sql("SELECT ruststream.create_queue('late'); SELECT ruststream.subscribe('late', 'late', NULL)");
	add('late', 'ok', 10001);
	# This delivery shows that a worker exists.
	sql("SELECT ruststream.settle('late', id, lease => lease) FROM ruststream.claim('late')");
	is( status('late', 'state, ready, explanation'),
		'ok|10000|served by ruststream.claim',
		"$edition: counts are exact up to the limit");
	sql("INSERT INTO late (payload, priority) SELECT '{}', 5 FROM generate_series(1, 5);
		INSERT INTO late (payload, priority, published_at, retry_after)
		VALUES ('{}', 9, now() - interval '6 min', now() - interval '6 min')");
	like(status('late', 'ready, explanation'), qr/^10000\|.*counts are lower bounds/, "$edition: and marked beyond it");
	is(status('late', "state, oldest > '5 min'"), 'behind|t', "$edition: an old task beyond the limit is noticed");

	sql("UPDATE late SET processed_at = now(), outcome = CASE WHEN id % 2000 = 0 THEN 'dead' END; VACUUM late");
	is( sql("BEGIN; SELECT state, ready, dead FROM ruststream.status WHERE subscription = 'late';
		SELECT seq_tup_read + idx_tup_fetch < 100 FROM pg_stat_xact_user_tables WHERE relname = 'late'", new_session => 1),
		"degraded|0|5\nt",
		"$edition: status counts dead tasks without reading the other ended rows");
	return;
}

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
for (qw(extension plain))
{
	$edition = $_;
	$node->safe_psql('postgres', "CREATE DATABASE $edition OWNER app");
	$node->safe_psql($edition, 'CREATE EXTENSION ruststream') if $edition eq 'extension';
	sql(slurp_file(plain_script())) if $edition eq 'plain';
	sql(<<'SQL');
CREATE TABLE stock AS SELECT 100 AS n;
CREATE FUNCTION take() RETURNS void LANGUAGE sql AS 'UPDATE stock SET n = n - 1';
CREATE FUNCTION handle(task jsonb) RETURNS ruststream.outcome LANGUAGE plpgsql AS $$
BEGIN
	CASE task #>> '{}'
		WHEN 'take' THEN PERFORM take();
		ELSE NULL;
	END CASE;
	RETURN ruststream.ack();
END $$;
SQL
	test_locked();
	test_long_task($_) for qw(row_lock lease);
	test_backlog();
}

done_testing();
