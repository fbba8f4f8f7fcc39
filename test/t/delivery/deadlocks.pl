# A worker loses its deadlocks with the application, even if it has waited for longer than deadlock_timeout.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('deadlocks', conf => "log_lock_waits = on\ndeadlock_timeout = 1s\n");

$node->safe_psql('postgres', <<'SQL');
SELECT ruststream.create_queue('tasks');
CREATE TABLE stock (sold int);
INSERT INTO stock VALUES (0);
CREATE FUNCTION sell(jsonb) RETURNS void LANGUAGE sql AS 'UPDATE public.stock SET sold = sold + 1';
SELECT ruststream.subscribe('sell', 'tasks', 'sell');
CREATE PROCEDURE await_waiter(age interval) LANGUAGE plpgsql AS $$
BEGIN
	WHILE NOT EXISTS (SELECT FROM pg_locks WHERE waitstart < clock_timestamp() - age) LOOP
		PERFORM pg_sleep(0.01);
	END LOOP;
END $$;
SQL

my $sold = 0;
for my $statement ('UPDATE tasks SET payload = payload', 'ALTER TABLE tasks ADD note text')
{
	my $offset = -s $node->logfile;
	my (undef, undef, $error) = $node->psql('postgres', <<"SQL");
SET statement_timeout = '$PostgreSQL::Test::Utils::timeout_default s';
BEGIN;
UPDATE stock SET sold = sold;
SELECT ruststream.autonomous('INSERT INTO public.tasks (payload) VALUES (''1'')');
CALL await_waiter('1.5 s');
$statement;
COMMIT;
SQL
	is($error, '', "the application wins: $statement");
	ok($node->poll_query_until('postgres', 'TABLE stock', ++$sold), 'the task runs again');
	my @waits = slurp_file($node->logfile, $offset) =~ /still waiting for .* after (\d+)/g;
	ok(@waits == 1 && $waits[0] >= 1000, 'the wait is logged once, after the usual time');
}

done_testing();
