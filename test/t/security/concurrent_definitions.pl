# Another session changes a subscription or its queue in the middle of a call.  That must neither crash the server nor
# give the caller the privileges of another role.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'concurrent_definitions',
	keep_sessions => 0,
	views => 1,
	conf => "log_statement = none\nruststream.workers = off");
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE ROLE boss LOGIN IN ROLE app; GRANT CREATE ON SCHEMA public TO app');
my ($caller, $other, $boss) = map { $node->open_session('postgres', $_) } qw(app app boss);

sub start { return $caller->do($_[0], { pg_async => DBD::Pg::PG_ASYNC() }); }

sub result
{
	return eval { $caller->pg_result } // $@;
}
sub await_lock_request { return wait_until($node, 'SELECT count(*) > 0 FROM pg_locks WHERE NOT granted'); }

$other->do(<<'SQL');
CREATE TABLE jobs (id int PRIMARY KEY, number int, word text);
CREATE INDEX ON jobs (number, id);
CREATE INDEX ON jobs (word, id);
SELECT ruststream.attach_queue('jobs', 'id', partition_key_column => 'number', delete_finished => true);
SELECT ruststream.subscribe('first', 'jobs', NULL);
INSERT INTO jobs VALUES (1, 8, 'x');
SQL

$boss->do('BEGIN; LOCK jobs IN EXCLUSIVE MODE');
start(q{SELECT ruststream.settle('first', id, ruststream.retry()) FROM ruststream.claim('first')});
await_lock_request();
$node->safe_psql('postgres', q{UPDATE ruststream_internal.subscription SET owner = 'boss'});
$boss->do('COMMIT');
like(result(), qr/member of its new owner/, 'a waiting claim does not become the next owner of its subscription');

# The policy stops why at the first subscription.  For the second one, the key has another type.
$boss->do(q{SELECT ruststream.unsubscribe('first')});
$other->do(<<'SQL');
SELECT ruststream.subscribe('first', 'jobs', NULL), ruststream.subscribe('second', 'jobs', NULL, shares_rows => true),
	pg_advisory_lock(1);
CREATE POLICY gate ON jobs USING (pg_advisory_xact_lock_shared(1) IS NOT NULL);
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
SQL
start(q{SELECT FROM ruststream.why('jobs', 1) WHERE cause = 'ready'});
await_lock_request();
$other->do(q{SELECT ruststream.attach_queue('jobs', 'id', partition_key_column => 'word', delete_finished => true)});
$other->do('SELECT pg_advisory_unlock(1)');
is(result(), 1, 'why survives an attach_queue with other columns');

# No lock can stop a call between two lookups of its subscription, so repeat it while the subscription comes and goes.
$other->do(q{SELECT ruststream.create_queue('mail')});
for my $call (qw(claim dead_letters pause refresh))
{
	$other->do('SELECT pg_advisory_lock(2)');
	start(<<"SQL");
DO \$\$ BEGIN
	WHILE NOT pg_try_advisory_xact_lock(2) LOOP
		BEGIN
			PERFORM ruststream.$call('mail');
		EXCEPTION WHEN undefined_object OR wrong_object_type THEN
			NULL;
		END;
		COMMIT;
	END LOOP;
END \$\$
SQL
	for (1 .. 150)
	{
		$other->do(q{SELECT ruststream.subscribe('mail', 'mail', NULL)});
		$other->do(q{SELECT ruststream.unsubscribe('mail')});
	}
	$other->do('SELECT pg_advisory_unlock(2)');
	is(result(), '0E0', "$call survives subscribe and unsubscribe");
}

done_testing();
