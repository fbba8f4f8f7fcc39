# Snapshot rule, (c), (d) and (e): a transaction with a smaller id commits late.  A snapshot consists
# of the next transaction id and the list of transactions that are active.  Here the writer takes its
# id first.  Another transaction takes a larger id and commits.  Then the delivery starts, so the
# writer's id is smaller than the next id, and it is in the list.  The writer commits while the handler
# runs.  A visibility check that compares only ids would treat the writer's changes as visible.
#
# At repeatable read the delivery must not see the writer's insert, update and delete, but must see the
# changes of the later transaction.  At read committed it must see both.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v text);
	INSERT INTO t VALUES (1, 'old'), (2, 'old');
	CREATE TABLE writer (xid xid8);
	CREATE TABLE seen (reading integer, rows text, snapshot pg_snapshot DEFAULT pg_current_snapshot());
	CREATE TABLE q_rc (id integer PRIMARY KEY, payload text);
	CREATE TABLE q_rr (LIKE q_rc INCLUDING ALL);
	CREATE TABLE q_ser (LIKE q_rc INCLUDING ALL);
	INSERT INTO q_rc VALUES (1, 'read');
	INSERT INTO q_rr VALUES (1, 'read');
	INSERT INTO q_ser VALUES (1, 'read');

	CREATE FUNCTION reads(payload text) RETURNS void
	LANGUAGE plpgsql VOLATILE AS $$
	BEGIN
		INSERT INTO seen (reading, rows) SELECT 1, string_agg(k || '=' || v, ' ' ORDER BY k) FROM t;
		PERFORM pg_advisory_xact_lock(1);
		INSERT INTO seen (reading, rows) SELECT 2, string_agg(k || '=' || v, ' ' ORDER BY k) FROM t;
	END $$;

	SELECT ruststream.attach_queue('q_rc', 'id', payload_column => 'payload', isolation => 'read committed', delete_finished => true);
	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.attach_queue('q_ser', 'id', payload_column => 'payload', isolation => 'serializable', delete_finished => true);
	SELECT ruststream.subscribe('rc', 'q_rc', 'reads', workers => 0);
	SELECT ruststream.subscribe('rr', 'q_rr', 'reads', workers => 0);
	SELECT ruststream.subscribe('ser', 'q_ser', 'reads', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rc, q_rr, q_ser, t, writer, seen;
	DROP FUNCTION reads;
}

session writer
step begin	{ BEGIN; INSERT INTO writer VALUES (pg_current_xact_id()); }
step insert	{ INSERT INTO t VALUES (3, 'late'); }
step update	{ UPDATE t SET v = 'late' WHERE k = 1; }
step delete	{ DELETE FROM t WHERE k = 2; }
step commit	{ COMMIT; }

session later
step later	{ INSERT INTO t VALUES (9, 'early'); }

session delivery
step rc		{ CALL ruststream.drain('rc', 1); }
step rr		{ CALL ruststream.drain('rr', 1); }
step ser	{ CALL ruststream.drain('ser', 1); }

session lock
step hold		{ SELECT pg_advisory_lock(1); }
step release	{ SELECT pg_advisory_unlock(1); }

# Check the test's assumption: the writer's id is smaller than the next id, and it is in the list.
step show
{
	SELECT s.reading, s.rows,
		w.xid < pg_snapshot_xmax(s.snapshot) AS below_next,
		w.xid IN (SELECT pg_snapshot_xip(s.snapshot)) AS in_list
	FROM seen AS s CROSS JOIN writer AS w
	ORDER BY s.reading;
}

# (c) an insert, (d) an update, (e) a delete
permutation begin insert later hold rr commit release show
permutation begin update later hold rr commit release show
permutation begin delete later hold rr commit release show

permutation begin insert update delete later hold ser commit release show
permutation begin insert update delete later hold rc commit release show
