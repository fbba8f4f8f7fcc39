# The extension's ruststream_internal.serve, which runs one time slice per call.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use Test::More;

my $node = new_node('time_slice', keep_sessions => 0);
my @low = (extra_params => [ '-U', 'low' ]);
my $serve = "CALL ruststream_internal.serve('jobs', 1, NULL);\n";

sql_connects_to($node, role => 'low');

# Replace the queue's rows by one task that executes a statement.
sub publish
{
	my ($statement) = @_;
	return sql(
		"TRUNCATE jobs; ALTER SEQUENCE starts RESTART; INSERT INTO jobs (payload) VALUES (\$q\$$statement\$q\$)");
}

$node->safe_psql('postgres', 'CREATE ROLE low LOGIN; CREATE SCHEMA low AUTHORIZATION low');
sql(<<'SQL');
CREATE TABLE jobs (id serial PRIMARY KEY, payload text);
CREATE SEQUENCE starts;
SELECT ruststream.attach_queue('jobs', 'id', payload_column => 'payload', lock_key => 'jobs-{id}', delete_finished => true);
CREATE FUNCTION run(statement text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM nextval('starts');
	EXECUTE statement;
END $$;
CREATE PROCEDURE fails(statement text) LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
SELECT ruststream.subscribe('jobs', 'jobs', 'run', workers => 0, retry_delay => '1 h');
SQL

publish('SELECT pg_sleep(0.11)');
is(sql("$serve SELECT count(*) FROM jobs"), "0\n0", 'a slice that has used its time asks for another one');

publish('SELECT 1 / 0');
sql($serve x 3);
is(sql('SELECT last_value FROM starts'), '1', 'a failed row keeps its backoff in later slices');

publish(q{DO 'BEGIN PERFORM pg_sleep(0.11); RAISE serialization_failure; END'});
sql($serve x 12);
is(sql(q{SELECT last_value FROM starts, ruststream.failure WHERE sqlstate = '40001'}),
	'10', 'the tenth transient failure is recorded, although each had its own slice');

publish('CREATE TEMP TABLE scratch ()');
sql('INSERT INTO jobs (payload) SELECT payload FROM jobs, generate_series(1, 2);' . $serve x 3);
is(sql('SELECT count(*) FROM jobs'), '0', 'a temporary table does not fail later tasks');

# Each call checks its caller, even if the session has already loaded the subscription.
sql(q{SELECT ruststream.alter_subscription('jobs', 'fails', transactional => false)});
publish('');
my (undef, undef, $errors) = $node->psql('postgres',
	$serve . q{DO $$ DECLARE wait_ms integer; BEGIN CALL ruststream_internal.serve('jobs', 1, wait_ms); END $$}, @low);
like($errors, qr/cannot be drained from a function or procedure/, 'a nested call refuses a procedure');
(undef, undef, $errors) = $node->psql('postgres', "SET ROLE low; $serve");
like($errors, qr/can be drained by its owner only/, 'a session of another role does not deliver');

sql(q{SELECT ruststream.pause('jobs')});
is_deeply([ $node->psql('postgres', $serve, @low) ], [ 0, 100, '' ], 'a paused subscription is idle');

# An error at the start of a time slice must not leave the session in an aborted transaction.
my (undef, $output) =
  $node->psql('postgres', q{CALL ruststream_internal.drain_slice('jobs', 1, '{}'); SELECT :'SQLSTATE'},
	@low, on_error_stop => 0);
is($output, '55000', 'the session is usable after a refused time slice');

$node->stop;
done_testing();
