# Drain handlers that are procedures, in new sessions of an ordinary role.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use Test::More;

my $node = new_node('procedures', keep_sessions => 0);
my @low = (extra_params => [ '-U', 'low' ]);
$node->safe_psql('postgres', 'CREATE ROLE low LOGIN; CREATE SCHEMA low AUTHORIZATION low');
$node->safe_psql('postgres', <<'SQL', @low);
CREATE TABLE low.first (id bigint PRIMARY KEY, attempt int NOT NULL DEFAULT 1, payload jsonb);
CREATE TABLE low.second (LIKE low.first INCLUDING ALL);
CREATE TABLE low.done (id text, what text);
SELECT ruststream.attach_queue('low.first', 'id', attempt_column => 'attempt', payload_column => 'payload',
	lock_key => 'first-{id}', delete_finished => true);
SELECT ruststream.attach_queue('low.second', 'id', attempt_column => 'attempt', payload_column => 'payload', delete_finished => true);
CREATE PROCEDURE low.commits(j jsonb, d ruststream.delivery) LANGUAGE plpgsql AS $$
BEGIN INSERT INTO low.done VALUES (d.id, 'first'); COMMIT; END $$;
CREATE FUNCTION low.takes(j jsonb, d ruststream.delivery) RETURNS void LANGUAGE sql AS
	$$ INSERT INTO low.done VALUES (d.id, 'second') $$;
SELECT ruststream.subscribe('first', 'low.first', 'low.commits', workers => 0, transactional => false);
SELECT ruststream.subscribe('second', 'low.second', 'low.takes', workers => 0);
INSERT INTO low.first SELECT g, 1, '{}' FROM generate_series(1, 3) AS g;
SQL

# The first delivery loads the procedural language, which defines settings that only a superuser can
# change.  They must not count as settings that the handler has changed.
$node->safe_psql('postgres', q{CALL ruststream.drain('first')}, @low);
is($node->safe_psql('postgres', q{SELECT string_agg(id, ' ' ORDER BY id) FROM low.done}),
	'1 2 3', 'each row was handled once in a new session');
is($node->safe_psql('postgres', 'SELECT count(*) FROM ruststream_internal.failure_history'),
	'0', 'no delivery has failed');

# A delivery inside a delivery would confuse the state of the session.
$node->safe_psql('postgres', <<'SQL', @low);
TRUNCATE low.done;
CREATE OR REPLACE PROCEDURE low.commits(j jsonb, d ruststream.delivery) LANGUAGE plpgsql AS $$
BEGIN COMMIT; CALL ruststream.drain('second'); END $$;
SELECT ruststream.alter_subscription('first', on_error => 'discard');
INSERT INTO low.first SELECT g, 1, '{}' FROM generate_series(1, 20) AS g;
INSERT INTO low.second SELECT g, 1, '{}' FROM generate_series(1, 20) AS g;
SQL
$node->safe_psql('postgres', q{PREPARE mine AS SELECT 1; CALL ruststream.drain('first'); EXECUTE mine}, @low);
is( $node->safe_psql('postgres', q{SELECT DISTINCT sqlstate || ' ' || message FROM ruststream.failure}),
	'55000 ruststream.drain cannot be called by a handler',
	'a handler cannot drain');
is($node->safe_psql('postgres', 'SELECT (SELECT count(*) FROM low.first), (SELECT count(*) FROM low.second)'),
	'0|20', 'the nested drain has not delivered');

# The failure of a procedure would free the state of the DO block that has called drain or work.
$node->safe_psql('postgres', <<'SQL', @low);
CREATE PROCEDURE low.fails(j jsonb) LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
CREATE FUNCTION low.swaps(j jsonb) RETURNS void LANGUAGE sql AS
	$$ SELECT ruststream.alter_subscription('first', 'low.fails') $$;
INSERT INTO low.first SELECT g, 1, '{}' FROM generate_series(1, 3) AS g;
SQL
foreach my $call (q{drain('first')}, q{work('1 s', 'first')})
{
	my (undef, undef, $errors) = $node->psql('postgres', <<"SQL", @low);
SELECT ruststream.alter_subscription('first', 'low.swaps');
DO 'BEGIN FOR i IN 1 .. 2 LOOP CALL ruststream.@{[ $call =~ s/'/''/gr ]}; END LOOP; END';
SQL
	like(
		$errors,
		qr/cannot be drained from a function or procedure/,
		"a nested $call refuses a handler that has become a procedure");
}
is($node->safe_psql('postgres', 'SELECT id, attempt FROM low.first'), '3|1', 'the procedure has not been called');

$node->stop;
done_testing();
