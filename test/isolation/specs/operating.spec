# redrive and the deletion of old history rows do not take the rows of running deliveries, and
# deliveries do not wait for them.  Only redrive waits for a row lock.

setup
{
	SET client_min_messages = error;
	CREATE TABLE q (id integer PRIMARY KEY, grp text NOT NULL, payload text, headers jsonb DEFAULT jsonb_build_object('ruststream-origin-group', 'live'),
		processed_at timestamptz);
	CREATE INDEX ON q (grp, id) WHERE processed_at IS NULL;
	CREATE TABLE keyed (LIKE q INCLUDING ALL);
	CREATE TABLE leased (LIKE q INCLUDING ALL);
	ALTER TABLE leased ADD locked_until timestamptz;
	CREATE TABLE done (task text);

	CREATE FUNCTION work(payload text, d ruststream.delivery) RETURNS void
	LANGUAGE plpgsql AS $$
	BEGIN
		INSERT INTO done VALUES (d.subscription || ' ' || d.id);
		IF payload = 'fails' THEN
			RAISE EXCEPTION 'it fails';
		ELSIF payload IS NOT NULL THEN
			PERFORM pg_advisory_xact_lock(payload::integer);
		END IF;
	END $$;

	SELECT ruststream.attach_queue('q', 'id', group_column => 'grp', payload_column => 'payload', headers_column => 'headers',
		processed_at_column => 'processed_at');
	SELECT ruststream.attach_queue('keyed', 'id', group_column => 'grp', payload_column => 'payload', headers_column => 'headers',
		processed_at_column => 'processed_at', lock_key => U&'k-\007Bid\007D');
	SELECT ruststream.attach_queue('leased', 'id', group_column => 'grp', payload_column => 'payload', headers_column => 'headers',
		processed_at_column => 'processed_at', locked_until_column => 'locked_until');
	SELECT ruststream.subscribe('live', 'q', 'work', workers => 0, dead_letter => 'dead', on_error => 'discard');
	SELECT ruststream.subscribe('dead', 'q', 'work', workers => 0);
	SELECT ruststream.subscribe('live keyed', 'keyed', 'work', workers => 0, dead_letter => 'dead keyed', group_name => 'live');
	SELECT ruststream.subscribe('dead keyed', 'keyed', 'work', workers => 0);
	SELECT ruststream.subscribe('live leased', 'leased', 'work', workers => 0, dead_letter => 'dead leased', group_name => 'live');
	SELECT ruststream.subscribe('dead leased', 'leased', 'work', workers => 0);
	INSERT INTO q VALUES (1, 'dead', '1'), (2, 'dead', NULL), (3, 'live', NULL);
	INSERT INTO q (id, grp, processed_at) SELECT i, 'live', now() - interval '1 s' FROM generate_series(10, 12) AS i;
	INSERT INTO keyed VALUES (1, 'dead keyed', '1'), (2, 'dead keyed', NULL);
	INSERT INTO leased VALUES (1, 'dead leased', '1'), (2, 'dead leased', NULL);
}

teardown
{
	DROP TABLE q, keyed, leased, done;
	DROP FUNCTION work;
}

session drains
step live	{ CALL ruststream.drain('live'); }
step dead	{ CALL ruststream.drain('dead', 1); }
step keyed	{ CALL ruststream.drain('dead keyed'); }
step leased	{ CALL ruststream.drain('dead leased'); }

session holds
step hold1		{ SELECT pg_advisory_lock(1); }
step free1		{ SELECT pg_advisory_unlock(1); }
step fails		{ INSERT INTO q VALUES (4, 'live', 'fails'); }

session operates
step begin		{ BEGIN; }
step redrive	{ SELECT ruststream.redrive('q'); }
step redrivek	{ SELECT ruststream.redrive('keyed'); }
step redrivel	{ SELECT ruststream.redrive('leased'); }
step forget		{ SELECT ruststream.unsubscribe('dead'); }
step commit		{ COMMIT; }
step show
{
	SELECT 'in q' AS what, id::text, grp, processed_at IS NOT NULL AS processed FROM q
	UNION ALL SELECT 'keyed', id::text, grp, processed_at IS NOT NULL FROM keyed WHERE grp <> 'dead keyed'
	UNION ALL SELECT 'leased', id::text, grp, processed_at IS NOT NULL FROM leased WHERE grp <> 'dead leased'
	UNION ALL SELECT 'done', task, NULL, NULL FROM done
	ORDER BY 1, 2;
}
step fill
{
	INSERT INTO ruststream_internal.failure_history (at, subscription_id, subscription, queue, row_id, sqlstate)
	SELECT now(), s.id, s.name, s.queue, i::text, 'RS001' FROM ruststream_internal.subscription AS s, generate_series(1, 1010) AS i
	WHERE s.name = 'dead';
}
step failures	{ SELECT subscription, id FROM ruststream.failure; }

# A dead letter that is being delivered stays, in each claim form.
permutation hold1 dead redrive(dead) free1 show
permutation hold1 keyed redrivek show free1
permutation hold1 leased redrivel show free1
# A delivery does not wait for an uncommitted redrive.
permutation begin redrive live dead commit live show
# The history: pruning does not wait for rows that an open transaction has deleted.
permutation fill begin forget fails live commit failures
