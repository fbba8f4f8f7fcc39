# If all slots are in use, roles do not keep evicting each other's workers.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(any);
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('rotation', conf => 'ruststream.max_workers = 3');

sql_connects_to($node);

# Give a new role a task that is due again and again.  Its worker is idle in between.
sub new_role
{
	my ($role) = @_;

	sql(<<"SQL");
CREATE ROLE $role LOGIN;
SET SESSION AUTHORIZATION $role;
SELECT ruststream.subscribe('$role', ruststream.create_queue('$role'), 'tick', poll_interval => '1 h');
SELECT ruststream.publish('$role', '{}');
SQL
	wait_until($node, "SELECT count(*) > 0 FROM done WHERE role = '$role'");
	return;
}

sql(<<'SQL');
CREATE TABLE done (role name DEFAULT user, pid int DEFAULT pg_backend_pid(), at timestamptz DEFAULT now());
GRANT INSERT ON done TO PUBLIC;
GRANT CREATE ON SCHEMA public TO PUBLIC;
CREATE FUNCTION tick(jsonb) RETURNS void LANGUAGE sql AS $$
	INSERT INTO done DEFAULT VALUES;
	SELECT ruststream.publish(user::text::regclass, '{}', delay => '50 ms');
$$;
CREATE FUNCTION slow(jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_advisory_xact_lock_shared(1), pg_sleep(0.2)';
SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs'), 'slow', workers => 2, poll_interval => '1 h');
SQL
new_role($_) for qw(one two);

# Work off a backlog, and return true if the other two roles have kept their workers.
sub keeps_workers
{
	sql("DELETE FROM done; INSERT INTO jobs (payload) SELECT '{}' FROM generate_series(1, 9)");
	wait_until_empty($node, 'jobs');
	return sql('SELECT count(DISTINCT pid) FROM done') == 2;
}

# A stall of the machine can rightly evict a worker, so one of several tries is enough.
ok((any { keeps_workers() } 1 .. 5), 'a backlog does not take the last worker of a role that uses it');

my $gate = $node->background_psql('postgres');
$gate->query_safe('SELECT pg_advisory_lock(1)');
sql("INSERT INTO jobs (payload) VALUES ('{}'), ('{}')");
wait_for(
	$node,
	"SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'",
	'a task behind a stuck delivery does', '2');

# Now one slot is left for two roles.  A slow machine only lowers the rate.
sql('DELETE FROM done');
wait_for(
	$node,
	'SELECT count(DISTINCT pid) >= 6 AND count(DISTINCT role) = 2 FROM done',
	'two roles take turns in one slot');
is(sql('SELECT count(DISTINCT pid) <= 3 + extract(epoch FROM max(at) - min(at)) FROM done'),
	't', 'the slot gets one new worker per second');
$gate->quit;
$node->stop;

done_testing();
