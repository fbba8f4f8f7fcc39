/*
 * Note that the triggers and the writers of a table have to follow a new definition, and say what that waits for.
 * source_reconcile.sql does the work, and src/derive/change/reconcile.c explains the design.
 */

/*
 * Note that a subscription records a table in another way from this commit on, or not at all.  If the table is a source
 * of derive, the caller must have stopped the runs, and must ask for a refresh.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.add_pending(subscription_id integer, relation regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.pending (subscription_id, name, relation)
	SELECT u.id, u.name, $2 FROM ruststream_internal.subscription AS u
	WHERE u.id = $1 AND NOT EXISTS (
		SELECT FROM ruststream_internal.pending AS p
		WHERE p.subscription_id = $1 AND p.relation = $2 AND p.added_by = pg_current_xact_id() AND NOT p.is_restored);
	PERFORM ruststream_internal.reconcile_at_commit();
END $$;

-- Do that for each deleted source, whatever has deleted it.
CREATE OR REPLACE FUNCTION ruststream_internal.retire_source()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.add_pending(old.subscription_id, c.oid) FROM pg_class AS c WHERE c.oid = old.relation;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER retire_source AFTER DELETE ON ruststream_internal.source FOR EACH ROW
	EXECUTE FUNCTION ruststream_internal.retire_source();
ALTER TABLE ruststream_internal.source ENABLE ALWAYS TRIGGER retire_source;

-- Return true if a source may lack its triggers, or have writers that record for an older definition.
CREATE OR REPLACE FUNCTION ruststream_internal.is_pending(s ruststream_internal.source)
RETURNS boolean
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN s.is_traced AND EXISTS (
		SELECT FROM ruststream_internal.pending AS p
		WHERE p.subscription_id = s.subscription_id AND p.relation = s.relation);
END $$;

-- Return the source whose runs wait for a pending row, or NULL if the table is only to lose its triggers.
CREATE OR REPLACE FUNCTION ruststream_internal.pending_source(p ruststream_internal.pending)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT s FROM ruststream_internal.source AS s
		WHERE s.subscription_id = p.subscription_id AND s.relation = p.relation AND s.is_traced);
END $$;

-- Return the root of a table's partition tree.  A trigger's name must be unique along each path from there.
CREATE OR REPLACE FUNCTION ruststream_internal.root(relation regclass)
RETURNS regclass
LANGUAGE sql STABLE
AS $$
SELECT coalesce(pg_partition_root(relation), relation);
$$;

-- Return the lock that a pending row needs on the root of its table, or NULL if the triggers are as they should be.
CREATE OR REPLACE FUNCTION ruststream_internal.needed_lock(p ruststream_internal.pending)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	IF EXISTS (SELECT FROM ruststream_internal.unwanted_triggers(p.name, ruststream_internal.root(p.relation))) THEN
		RETURN 'AccessExclusiveLock';
	ELSIF (ruststream_internal.pending_source(p)).id IS NOT NULL
		AND EXISTS (SELECT FROM ruststream_internal.lacking_triggers(p.name, p.relation) AS l WHERE l.is_needed)
	THEN
		RETURN 'ShareRowExclusiveLock';
	END IF;
	RETURN NULL;
END $$;

/*
 * Return the locks of other transactions on a table and its partitions that conflict with "mode".  "id" is the virtual
 * transaction id.  A prepared transaction has no pid, and has begun infinitely long ago.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.blockers(source regclass, mode text)
RETURNS TABLE (id text, pid integer, backend_type text, began_at timestamptz)
LANGUAGE plpgsql
AS $$
DECLARE
	tables pg_catalog.oid[] := ruststream_internal.tree(source);
	compatible pg_catalog.text[] := CASE mode
		WHEN 'AccessExclusiveLock' THEN '{}'
		WHEN 'ShareRowExclusiveLock' THEN '{AccessShareLock, RowShareLock}'
		-- Without a mode, only writers count.  VACUUM and CREATE INDEX are none.
		ELSE '{AccessShareLock, RowShareLock, ShareUpdateExclusiveLock, ShareLock}' END;
BEGIN
	RETURN QUERY SELECT l.virtualtransaction, l.pid, a.backend_type,
		CASE WHEN l.pid IS NULL THEN '-infinity' ELSE a.xact_start END
	FROM pg_locks AS l LEFT JOIN pg_stat_get_activity(NULL) AS a ON a.pid = l.pid
	WHERE l.locktype = 'relation' AND l.relation = ANY (tables) AND l.granted
		AND l.database = (SELECT d.oid FROM pg_database AS d WHERE d.datname = current_database())
		AND l.mode <> ALL (compatible) AND l.mode <> 'SIReadLock' AND l.pid IS DISTINCT FROM pg_backend_pid();
END $$;

/*
 * Return the transactions that may still write a pending table without knowing its new definition.  A restart gives a
 * prepared transaction a new virtual id, which begins with -1.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.old_writers(p ruststream_internal.pending)
RETURNS TABLE (id text, pid integer, backend_type text, began_at timestamptz)
LANGUAGE plpgsql
AS $$
BEGIN
	RETURN QUERY SELECT b.* FROM ruststream_internal.blockers(p.relation, NULL) AS b
	WHERE p.old_writers IS NULL OR b.id = ANY (p.old_writers) OR b.id LIKE '-1/%';
END $$;

-- Return the transaction for which a subscription's runs wait to begin, followed by the remedy, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.pending_blocker(subscription_id integer)
RETURNS text
LANGUAGE plpgsql
AS $$
DECLARE
	p ruststream_internal.pending;
	mode pg_catalog.text;
	oldest pg_catalog.record;
	remedy pg_catalog.text;
BEGIN
	FOR p IN SELECT o.* FROM ruststream_internal.pending AS o
		WHERE o.subscription_id = $1 AND (ruststream_internal.pending_source(o)).id IS NOT NULL ORDER BY o.id
	LOOP
		mode := ruststream_internal.needed_lock(p);
		IF mode IS NULL THEN
			SELECT * INTO oldest FROM ruststream_internal.old_writers(p) AS b ORDER BY b.began_at LIMIT 1;
		ELSE
			SELECT * INTO oldest FROM ruststream_internal.blockers(ruststream_internal.root(p.relation), mode) AS b
			ORDER BY b.began_at LIMIT 1;
		END IF;
		CONTINUE WHEN oldest.id IS NULL;
		IF oldest.pid IS NULL THEN
			RETURN format('it starts when a prepared transaction releases table %s. '
				'Commit it or roll it back (see pg_prepared_xacts).', p.relation);
		END IF;
		remedy := 'Wait for that transaction, or end it.';
		IF mode IS NOT NULL THEN
			remedy := remedy || format(' If the table is never free, run LOCK TABLE %s IN %s MODE '
				'and repeat the call of ruststream.derive, in one transaction at read committed.',
				ruststream_internal.root(p.relation),
				CASE mode WHEN 'AccessExclusiveLock' THEN 'ACCESS EXCLUSIVE' ELSE 'SHARE ROW EXCLUSIVE' END);
			IF NOT has_table_privilege((SELECT u.owner FROM ruststream_internal.subscription AS u WHERE u.id = $1),
				ruststream_internal.root(p.relation), 'UPDATE, DELETE, TRUNCATE')
			THEN
				remedy := remedy || ' Do that as a member of the owners of both the table and the view.';
			END IF;
		END IF;
		RETURN format('it starts when process %s releases table %s. %s', oldest.pid, p.relation, remedy);
	END LOOP;
	RETURN NULL;
END $$;

-- Return the error that keeps a source from getting its triggers, followed by the remedy, or NULL.
CREATE OR REPLACE FUNCTION ruststream_internal.pending_problem(subscription_id integer)
RETURNS text
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT format('table %s cannot get its triggers: %s. Fix that, and repeat the call of ruststream.derive.',
			p.relation, p.error)
		FROM ruststream_internal.pending AS p
		WHERE p.subscription_id = $1 AND p.error IS NOT NULL AND (ruststream_internal.pending_source(p)).id IS NOT NULL
		ORDER BY p.id LIMIT 1);
END $$;
