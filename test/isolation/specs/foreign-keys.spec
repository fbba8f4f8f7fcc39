# If a queue keeps its ended rows, a claim and a foreign key to the task do not block each other.

setup
{
	SET client_min_messages = error;
	CREATE TABLE orders (id int PRIMARY KEY, done timestamptz);
	CREATE INDEX ON orders (id) WHERE done IS NULL;
	CREATE TABLE line (id int REFERENCES orders);
	INSERT INTO orders VALUES (1);
	DO $$ BEGIN
		PERFORM ruststream.attach_queue('orders', 'id', processed_at_column => 'done');
		PERFORM ruststream.subscribe('orders', 'orders', NULL);
	END $$;
}

teardown { DROP TABLE line, orders; }

session worker
setup { BEGIN; }
step why { SELECT cause = 'locked' AS is_locked FROM ruststream.why('orders', '1'); }
step claim { SELECT id FROM ruststream.claim('orders'); }
teardown { ROLLBACK; }

session application
setup { BEGIN; SET LOCAL lock_timeout = '5 s'; }
step refer { INSERT INTO line VALUES (1); }
step rival { SELECT id FROM orders FOR UPDATE SKIP LOCKED; }
teardown { ROLLBACK; }

permutation claim refer rival
permutation refer claim

# why blames only a lock that stops claims, and keeps no lock itself.
permutation refer why rival
permutation rival why
