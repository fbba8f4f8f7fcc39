# Snapshot rule, (g): a delivery sees its own writes, and other sessions do not see them before the
# ack.  After any other outcome, or an error, the writes are rolled back to the savepoint.  The settlement
# and its triggers run in the same transaction, with the same snapshot, and must no longer see them.  A
# trigger on the queue reports what the settlement sees.  Another session reads while the handler
# runs and afterwards.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v text);
	CREATE TABLE q_rc (id integer PRIMARY KEY, payload text, attempt integer NOT NULL DEFAULT 1);
	CREATE TABLE q_rr (LIKE q_rc INCLUDING ALL);
	CREATE TABLE q_ser (LIKE q_rc INCLUDING ALL);

	CREATE FUNCTION writes(payload text, d ruststream.delivery) RETURNS ruststream.outcome
	LANGUAGE plpgsql AS $$
	BEGIN
		RAISE NOTICE 'before its write the handler sees % rows', (SELECT count(*) FROM t);
		INSERT INTO t VALUES (d.id::integer, payload);
		RAISE NOTICE 'after its write the handler sees % rows', (SELECT count(*) FROM t);
		PERFORM pg_advisory_xact_lock(1);
		IF payload = 'raise' THEN
			RAISE EXCEPTION 'as the payload says';
		END IF;
		RETURN ROW(payload, NULL, NULL, NULL, NULL, NULL, NULL, NULL)::ruststream.outcome;
	END $$;

	CREATE FUNCTION settles() RETURNS trigger LANGUAGE plpgsql AS $$
	BEGIN
		RAISE NOTICE 'the settlement (%) sees % rows', TG_OP, (SELECT count(*) FROM t);
		RETURN COALESCE(NEW, OLD);
	END $$;
	CREATE TRIGGER settles BEFORE UPDATE OR DELETE ON q_rc FOR EACH ROW EXECUTE FUNCTION settles();
	CREATE TRIGGER settles BEFORE UPDATE OR DELETE ON q_rr FOR EACH ROW EXECUTE FUNCTION settles();
	CREATE TRIGGER settles BEFORE UPDATE OR DELETE ON q_ser FOR EACH ROW EXECUTE FUNCTION settles();

	SELECT ruststream.attach_queue('q_rc', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'read committed', delete_finished => true);
	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.attach_queue('q_ser', 'id', payload_column => 'payload', attempt_column => 'attempt', isolation => 'serializable', delete_finished => true);
	SELECT ruststream.subscribe('rc', 'q_rc', 'writes', workers => 0);
	SELECT ruststream.subscribe('rr', 'q_rr', 'writes', workers => 0);
	SELECT ruststream.subscribe('ser', 'q_ser', 'writes', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rc, q_rr, q_ser, t;
	DROP FUNCTION writes;
	DROP FUNCTION settles;
}

session delivery
setup		{ SET ruststream.trace = on; }
step rc		{ CALL ruststream.drain('rc', 1); }
step rr		{ CALL ruststream.drain('rr', 1); }
step ser	{ CALL ruststream.drain('ser', 1); }

session other
step ack		{ INSERT INTO q_rc VALUES (1, 'ack'); INSERT INTO q_rr SELECT * FROM q_rc; INSERT INTO q_ser SELECT * FROM q_rc; }
step retry		{ INSERT INTO q_rc VALUES (1, 'retry'); INSERT INTO q_rr SELECT * FROM q_rc; INSERT INTO q_ser SELECT * FROM q_rc; }
step discard	{ INSERT INTO q_rc VALUES (1, 'discard'); INSERT INTO q_rr SELECT * FROM q_rc; INSERT INTO q_ser SELECT * FROM q_rc; }
step raise		{ INSERT INTO q_rc VALUES (1, 'raise'); INSERT INTO q_rr SELECT * FROM q_rc; INSERT INTO q_ser SELECT * FROM q_rc; }
step hold		{ SELECT pg_advisory_lock(1); }
step look		{ SELECT count(*) AS others_see FROM t; }
step release	{ SELECT pg_advisory_unlock(1); }
step show		{ SELECT count(*) AS others_see FROM t; }
step failures	{ SELECT id, attempt, sqlstate, message FROM ruststream.failure; }

permutation ack hold rc look release show failures
permutation ack hold rr look release show failures
permutation ack hold ser look release show failures

permutation retry hold rc look release show failures
permutation retry hold rr look release show failures
permutation discard hold ser look release show failures

permutation raise hold rc look release show failures
permutation raise hold rr look release show failures
permutation raise hold ser look release show failures
