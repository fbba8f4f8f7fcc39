# fifo-claims.spec at repeatable read.
#
# A FIFO group in the row lock form.  While the first row of a group is being delivered, no
# other session gets a row of that group: not the second delivery, not the subscription to
# all groups, and not an external client that takes the group lock as the contract's locking
# protocol requires.  While that client holds the group lock, or one of its two lock names, our
# sessions get no row of the group either.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, grp text, priority integer NOT NULL DEFAULT 0, payload text);
	CREATE INDEX ON q (grp, priority, id);
	CREATE TABLE done (task text, session name DEFAULT current_setting('application_name'));

	-- Each task waits for the advisory lock with its own id.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(1, d.id::integer);
		INSERT INTO done VALUES (d.id);
	END $$;

	SELECT ruststream.attach_queue('q', 'id', group_column => 'grp', priority_column => 'priority', payload_column => 'payload', fifo => true,
		isolation => 'repeatable read', delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0, on_error => 'retry');
	SELECT ruststream.subscribe('all', 'q', 'work', group_name => '*', workers => 0, on_error => 'retry');
	INSERT INTO q VALUES (1, 'work', 1), (2, 'work', 1), (3, 'work', 1), (11, 'other', 1), (12, 'other', 1);
}

teardown
{
	DROP TABLE q, done;
	DROP FUNCTION work;
}

session first
setup		{ SET application_name = 'first'; }
step first	{ CALL ruststream.drain('work', 1); }

session second
setup		{ SET application_name = 'second'; SET ruststream.trace = on; }
step second	{ CALL ruststream.drain('work', 1); }

session third
setup		{ SET application_name = 'third'; }
step all	{ CALL ruststream.drain('all'); }

session gate
step close	{ SELECT pg_advisory_lock(1, 1); }
step open	{ SELECT pg_advisory_unlock(1, 1); }

session foreign
step begin	{ BEGIN; }
step group_lock
{
	SELECT pg_try_advisory_xact_lock(hashtextextended('q:work', 0)) AS by_table,
		pg_try_advisory_xact_lock(hashtextextended('public.q:work', 0)) AS by_schema;
}
step group_lock1	{ SELECT pg_try_advisory_xact_lock(hashtextextended('q:work', 0)) AS by_table; }
step group_lock2	{ SELECT pg_try_advisory_xact_lock(hashtextextended('public.q:work', 0)) AS by_schema; }
step claim	{ DELETE FROM q WHERE id = (SELECT id FROM q WHERE grp = 'work' ORDER BY priority, id LIMIT 1 FOR UPDATE SKIP LOCKED) RETURNING id; }
step lock	{ SELECT id FROM q WHERE id = 1 FOR KEY SHARE; }
step change	{ UPDATE q SET grp = 'other', priority = 0 WHERE id = 1; }
step ahead	{ INSERT INTO q VALUES (0, 'work', 0); }
step commit	{ COMMIT; }
step rollback	{ ROLLBACK; }
step show
{
	SELECT 'done' AS what, task, session FROM done
	UNION ALL SELECT 'waiting in ' || grp, string_agg(id::text, ' ' ORDER BY priority, id), NULL FROM q GROUP BY grp
	ORDER BY 1, 2;
}

# The first row is being delivered: other sessions get no row of its group, but all of the other group.
permutation close first second show open show
permutation close first all show open all show
# A new row that sorts first waits as well and is the next one delivered.
permutation close first ahead second all open second show
# Meanwhile an external client gets neither the group lock nor one of its two lock names.
permutation close first begin group_lock rollback open begin group_lock rollback
# The external client takes the group lock, then the first row.  We get the next row when it is
# done.
permutation begin group_lock second claim all show commit second show
permutation begin group_lock claim rollback second show
# An external client that holds one of the two lock names blocks our claims.
permutation begin group_lock1 second all show commit second show
permutation begin group_lock2 second all show commit second show
# While another session locks or updates the first row, no later row of the group is delivered.
permutation begin lock second all show commit all show
permutation begin change second show commit second show
permutation begin ahead second rollback show
