# A FIFO group in the lease form.  While any row of a group holds a live lease, no claim takes
# a row of that group.  It does not matter whether the row is the first one, or whether the
# lease is ours or an external client's.  The group lock is held only during the claim.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, grp text, priority integer NOT NULL DEFAULT 0, payload text, attempt integer DEFAULT 1, locked_until timestamptz);
	CREATE INDEX ON q (grp, priority, id);
	CREATE INDEX ON q (grp, locked_until) WHERE locked_until IS NOT NULL;
	CREATE TABLE done (task text, attempt integer, session name DEFAULT current_setting('application_name'));

	-- Each task waits for the advisory lock with its own id.
	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM pg_advisory_xact_lock(1, d.id::integer);
		INSERT INTO done VALUES (d.id, d.attempt);
	END $$;

	SELECT ruststream.attach_queue('q', 'id', group_column => 'grp', priority_column => 'priority', payload_column => 'payload',
		attempt_column => 'attempt', locked_until_column => 'locked_until', fifo => true, delete_finished => true);
	SELECT ruststream.subscribe('work', 'q', 'work', workers => 0, on_error => 'retry', retry_delay => '0');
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
setup		{ SET application_name = 'second'; }
step second	{ CALL ruststream.drain('work', 1); }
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
# An external client's claim: takes the first row if no row of the group is leased.
step claim
{
	UPDATE q SET locked_until = clock_timestamp() + '30 s', attempt = attempt + 1
	WHERE id = (SELECT id FROM q WHERE grp = 'work' ORDER BY priority, id LIMIT 1 FOR UPDATE SKIP LOCKED)
		AND NOT EXISTS (SELECT FROM q AS l WHERE l.grp = 'work' AND l.locked_until > clock_timestamp())
	RETURNING id, attempt;
}
step commit	{ COMMIT; }
step rollback	{ ROLLBACK; }
step ahead	{ INSERT INTO q VALUES (0, 'work', 0); }
step expire	{ UPDATE q SET locked_until = clock_timestamp() WHERE locked_until IS NOT NULL; }
step settle	{ DELETE FROM q WHERE locked_until > clock_timestamp() RETURNING id; }
step show
{
	SELECT 'done' AS what, task, attempt, session FROM done
	UNION ALL SELECT CASE WHEN locked_until > clock_timestamp() THEN 'leased' ELSE 'in ' || grp END, id::text, attempt, NULL FROM q
	ORDER BY 1, 2;
}

# The first session has the first row.  Neither we nor an external client, which does get the group
# lock, can claim another row of the group.
permutation close first second all show open show
permutation close first begin group_lock claim rollback open
# A new row that sorts first waits as well and is the next one delivered.
permutation close first ahead second all open second show
# An external client's lease blocks our claims.  So does its group lock, even before it has claimed
# a row.
permutation begin group_lock second claim commit second all show settle second show
permutation begin group_lock all rollback all show
# The lease blocks our claims until it ends, even if its row is no longer the first one.
permutation begin group_lock claim commit ahead second show expire second show
