# Snapshot rule, (a) and (b): a delivery reads the same row twice, and another session commits a change
# in between.  At read committed the two reads differ, as in any transaction at that level.  (The handler
# is VOLATILE.  A STABLE one would read with its caller's snapshot.)  At repeatable read and serializable
# both reads return the same, so that a handler that computes with a balance does not work with two
# different values.  A queue without a declared level uses the server's default.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v text);
	INSERT INTO t VALUES (1, 'old');
	CREATE TABLE seen (subscription text, reading integer, level text DEFAULT current_setting('transaction_isolation'), v text);
	CREATE TABLE q_rc (id integer PRIMARY KEY, payload text);
	CREATE TABLE q_rr (LIKE q_rc INCLUDING ALL);
	CREATE TABLE q_ser (LIKE q_rc INCLUDING ALL);
	CREATE TABLE q_none (LIKE q_rc INCLUDING ALL);

	CREATE FUNCTION reads(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql VOLATILE AS $$
	BEGIN
		INSERT INTO seen (subscription, reading, v) SELECT d.subscription, 1, t.v FROM t WHERE k = 1;
		PERFORM pg_advisory_xact_lock(1);
		INSERT INTO seen (subscription, reading, v) SELECT d.subscription, 2, t.v FROM t WHERE k = 1;
	END $$;

	DO $$
	DECLARE
		q record;
	BEGIN
		FOR q IN SELECT * FROM (VALUES ('rc', 'read committed'), ('rr', 'repeatable read'),
			('ser', 'serializable'), ('none', NULL)) AS v (name, level) LOOP
			EXECUTE format('INSERT INTO q_%s VALUES (1, ''read'')', q.name);
			PERFORM ruststream.attach_queue(('q_' || q.name)::regclass, 'id',
				payload_column => 'payload', isolation => q.level, delete_finished => true);
			PERFORM ruststream.subscribe(q.name, ('q_' || q.name)::regclass, 'reads', workers => 0);
		END LOOP;
	END $$;
}

teardown
{
	DROP TABLE q_rc, q_rr, q_ser, q_none, t, seen;
	DROP FUNCTION reads;
}

session delivery
setup		{ RESET default_transaction_isolation; }
step rc		{ CALL ruststream.drain('rc', 1); }
step rr		{ CALL ruststream.drain('rr', 1); }
step ser	{ CALL ruststream.drain('ser', 1); }
step none	{ CALL ruststream.drain('none', 1); }
step default_rr	{ SET default_transaction_isolation = 'repeatable read'; }
step default_rc	{ SET default_transaction_isolation = 'read committed'; }

session other
step hold		{ SELECT pg_advisory_lock(1); }
step change		{ UPDATE t SET v = 'new' WHERE k = 1; }
step release	{ SELECT pg_advisory_unlock(1); }
step show		{ SELECT * FROM seen ORDER BY reading; }

permutation hold rc change release show
permutation hold rr change release show
permutation hold ser change release show
permutation default_rc hold none change release show
permutation default_rr hold none change release show

# A declared level takes precedence over the server's default.
permutation default_rr hold rc change release show
