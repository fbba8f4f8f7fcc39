# Snapshot rule, (h): a row that is only locked stays visible.  A lock sets xmax, as a deletion does,
# so a visibility check that only tests xmax is wrong.  The test covers one locker, several lockers (a
# multixact), and several lockers of which one is an update that commits late.  The delivery's own
# row is also such a row: its claim has locked it, and both its handler and other sessions can
# still read it.

setup
{
	SET client_min_messages = error;
	CREATE TABLE t (k integer PRIMARY KEY, v text);
	INSERT INTO t VALUES (1, 'old');
	CREATE TABLE seen (reading integer, rows text, own text);
	CREATE TABLE q_rc (id integer PRIMARY KEY, payload text);
	CREATE TABLE q_rr (LIKE q_rc INCLUDING ALL);
	INSERT INTO q_rc VALUES (1, 'read');
	INSERT INTO q_rr VALUES (1, 'read');

	CREATE FUNCTION reads(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql VOLATILE AS $$
	BEGIN
		FOR i IN 1 .. 2 LOOP
			EXECUTE format('INSERT INTO seen SELECT %s, (SELECT string_agg(k || ''='' || v, '' '') FROM t), '
				'(SELECT string_agg(id || ''='' || payload, '' '') FROM %s)', i, d.queue);
			PERFORM pg_advisory_xact_lock(1);
		END LOOP;
	END $$;

	SELECT ruststream.attach_queue('q_rc', 'id', payload_column => 'payload', isolation => 'read committed', delete_finished => true);
	SELECT ruststream.attach_queue('q_rr', 'id', payload_column => 'payload', isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.subscribe('rc', 'q_rc', 'reads', workers => 0);
	SELECT ruststream.subscribe('rr', 'q_rr', 'reads', workers => 0);
	RESET client_min_messages;
}

teardown
{
	DROP TABLE q_rc, q_rr, t, seen;
	DROP FUNCTION reads;
}

session one
step begin1		{ BEGIN; }
step update1	{ SELECT v FROM t FOR UPDATE; }
step share1		{ SELECT v FROM t FOR SHARE; }
step keyshare1	{ SELECT v FROM t FOR KEY SHARE; }
step commit1	{ COMMIT; }

session two
step begin2		{ BEGIN; }
step share2		{ SELECT v FROM t FOR SHARE; }
step change2	{ UPDATE t SET v = 'late'; }
step commit2	{ COMMIT; }

session delivery
step rc		{ CALL ruststream.drain('rc', 1); }
step rr		{ CALL ruststream.drain('rr', 1); }

session lock
step hold		{ SELECT pg_advisory_lock(1); }
step others		{ SELECT 'q_rc' AS queue, * FROM q_rc UNION ALL SELECT 'q_rr', * FROM q_rr; }
step release	{ SELECT pg_advisory_unlock(1); }
step show		{ SELECT * FROM seen ORDER BY reading; }

# One locker, which ends between the two reads.
permutation begin1 update1 hold rc others commit1 release show
permutation begin1 update1 hold rr others commit1 release show

# Several lockers.
permutation begin1 share1 begin2 share2 hold rc commit1 release show commit2
permutation begin1 share1 begin2 share2 hold rr commit1 release show commit2

# Several lockers, one of them an update.
permutation begin1 keyshare1 begin2 change2 hold rc commit2 release show commit1
permutation begin1 keyshare1 begin2 change2 hold rr commit2 release show commit1
