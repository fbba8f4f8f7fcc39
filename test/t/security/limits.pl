# One role cannot take the entries in shared memory that the views and the crash counts of other
# roles need.  sharing.pl checks processes and subscriptions, and batch.pl the leases of batches.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('limits', keep_sessions => 0, conf => "log_statement = none\nruststream.workers = off");

sub as_role
{
	my ($role, $sql) = @_;
	return scalar $node->safe_psql('postgres', $sql, extra_params => [ '-U', $role ]);
}

$node->safe_psql('postgres',
	'CREATE ROLE greedy LOGIN; CREATE ROLE modest LOGIN; GRANT CREATE ON SCHEMA public TO greedy, modest');

# The server remembers 2,048 claims.  That of the other role ends first, so it is the cheapest to lose.
as_role('modest', <<'SQL');
SELECT ruststream.subscribe('one', ruststream.create_queue('one', 'lease'), NULL, lease => '1 h'), ruststream.publish('one', '{}');
SELECT FROM ruststream.claim('one');
SQL
as_role('greedy', <<'SQL');
SELECT ruststream.subscribe('many', ruststream.create_queue('many', 'lease'), NULL, lease => '2 h');
INSERT INTO many (payload) SELECT '{}' FROM generate_series(1, 6000);
SELECT count(*) FROM generate_series(1, 6) AS i, ruststream.claim('many', 1000 + 0 * i);
SQL
my $running = 'SELECT count(*) FROM ruststream.running_delivery';
cmp_ok(as_role('greedy', $running), '>', 2000, 'one role fills the table of claims');
is(as_role('modest', $running), '1', 'the claim of another role is still shown');

# These limits need hundreds of subscriptions and sessions.
if (long_run())
{
	# A claim takes the counters of its subscription.  The server has 1,024.
	as_role('greedy', <<'SQL');
SELECT ruststream.create_queue('groups', 'lease', groups => true);
SELECT ruststream.subscribe('g' || i, 'groups', NULL) FROM generate_series(1, 1024) AS i;
INSERT INTO groups (group_name) SELECT 'g' || i FROM generate_series(1, 1024) AS i;
SELECT ruststream.settle('g' || i, c.id, lease => c.lease) FROM generate_series(1, 1024) AS i, ruststream.claim('g' || i) AS c;
SQL
	my $counted = 'SELECT count(*) FROM ruststream.stat_subscription WHERE deliveries > 0 AND subscription ';
	is(as_role('greedy', "$counted ~ '^g'"), '767', 'one role gets 768 counters, with those of its first subscription');
	as_role('modest', <<'SQL');
SELECT ruststream.subscribe('late', ruststream.create_queue('late'), NULL), ruststream.publish('late', '{}');
SELECT ruststream.settle('late', id) FROM ruststream.claim('late');
SQL
	is(as_role('modest', "$counted = 'late'"), '1', 'a later subscription of another role has counters');

	# The server remembers 256 rows whose deliveries have ended their process.
	as_role($_, <<"SQL") foreach qw(greedy modest);
CREATE SEQUENCE ${_}_calls;
CREATE FUNCTION ${_}_quit(jsonb) RETURNS void LANGUAGE sql AS \$\$ SELECT nextval('${_}_calls'), pg_terminate_backend(pg_backend_pid()); SELECT pg_sleep(60) \$\$;
SELECT ruststream.subscribe('$_', ruststream.create_queue('$_'), '${_}_quit', workers => 0, retry_delay => '0'), ruststream.publish('$_', '{}');
SQL
	my $drain =
	  sub { $node->psql('postgres', "$_[1] CALL ruststream.drain('$_[0]')", extra_params => [ '-U', $_[0] ]) };
	$drain->('modest', '');
	$drain->('greedy', "DELETE FROM greedy; INSERT INTO greedy (payload) VALUES ('{}');") for 1 .. 260;
	$drain->('modest', '') for 1 .. 3;
	is($node->safe_psql('postgres', 'SELECT g.last_value, m.last_value FROM greedy_calls AS g, modest_calls AS m'),
		'260|3', 'a row is given up after its third crash, despite the crashes of another role');
}
$node->stop;

done_testing();
