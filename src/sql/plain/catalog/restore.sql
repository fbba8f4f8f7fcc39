/*
 * Complete the restore of a dump that has excluded a queue.
 *
 * The tables queue and subscription name a table by a regclass, because only that type reaches a dump with the table's
 * present name.  But if the dump lacks one such table, the restore fails to load any of their rows.  Unlike the
 * extension, this edition cannot choose how its rows are dumped.  So triggers keep a spare copy of each row, which has
 * no regclass.  A spare without its row shows that the restore has lost the row.  A complete dump needs no spare.
 */

-- Return a text that identifies a queue or a subscription, and is the same after a restore.
CREATE OR REPLACE FUNCTION ruststream_internal.spare_key(queue ruststream_internal.queue)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT pg_catalog.concat('queue ', queue.attached_as, queue.column_numbers OPERATOR(pg_catalog.->) 'origin');
$$;

CREATE OR REPLACE FUNCTION ruststream_internal.spare_key(s ruststream_internal.subscription)
RETURNS text
LANGUAGE sql STABLE
AS $$
SELECT pg_catalog.concat('subscription ', s.id);
$$;

/*
 * Return the names of a table's schema, the table, its primary key or NULL, and its columns.  The key keeps its name
 * if the table is renamed.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.table_names(relation regclass)
RETURNS name[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream_internal.schema_and_name(relation)
		|| (SELECT k.conname FROM pg_constraint AS k WHERE k.conrelid = relation AND k.contype = 'p')
		|| ARRAY(SELECT a.attname FROM pg_attribute AS a
			WHERE a.attrelid = relation AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum);
END $$;

/*
 * Return the table that has had this result of table_names(), or NULL.  Use the primary key if there is one,
 * because the table may have been renamed since.
 *
 * Another role may have taken a name, so the table must belong to a member of our owner.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.find_table(names name[])
RETURNS regclass
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT c.oid
FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
	LEFT JOIN pg_constraint AS k ON k.conrelid = c.oid AND k.contype = 'p'
WHERE n.nspname = names[1] AND c.relkind IN ('r', 'p')
	AND CASE WHEN names[3] IS NULL THEN c.relname = names[2] ELSE k.conname = names[3] END
	AND pg_has_role(c.relowner, ruststream_internal.owner(), 'MEMBER');
$$;

/*
 * Return true if a restore may have given a subscription an unrelated table.  It finds a table by its name, or by its
 * former OID if it was dropped before the dump.  A spare misses the migrations since the last delivery, so this is only
 * a suspicion.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.has_doubtful_table(subscription_id integer)
RETURNS boolean
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT EXISTS (
	SELECT FROM ruststream_internal.subscription AS s
		JOIN ruststream_internal.spare AS p ON p.key = ruststream_internal.spare_key(s),
		ruststream_internal.table_names(s.queue) AS t (names)
	WHERE s.id = subscription_id AND s.kind = 'queue' AND s.catalog <> s.tableoid
		AND NOT (p.names[2:3] && t.names[2:3] AND p.names[4:] <@ t.names[4:]));
$$;

-- Keep the spare of a row current.  The trigger's argument is the name of our table.
CREATE OR REPLACE FUNCTION ruststream_internal.keep_spare()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET IntervalStyle = iso_8601
AS $$
DECLARE
	relation pg_catalog.regclass;
BEGIN
	IF TG_OP <> 'INSERT' THEN
		DELETE FROM ruststream_internal.spare AS p WHERE p.key = ruststream_internal.spare_key(old);
	END IF;
	IF TG_OP = 'DELETE' THEN
		RETURN NULL;
	ELSIF TG_ARGV[0] = 'queue' THEN
		relation := new.relation;
	ELSE
		relation := new.queue;
	END IF;
	INSERT INTO ruststream_internal.spare (key, fields, names)
	VALUES (ruststream_internal.spare_key(new), to_jsonb(new), ruststream_internal.table_names(relation));
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER keep_spare AFTER INSERT OR UPDATE OR DELETE ON ruststream_internal.queue
	FOR EACH ROW EXECUTE FUNCTION ruststream_internal.keep_spare('queue');
CREATE OR REPLACE TRIGGER keep_spare AFTER INSERT OR UPDATE OR DELETE ON ruststream_internal.subscription
	FOR EACH ROW EXECUTE FUNCTION ruststream_internal.keep_spare('subscription');
ALTER TABLE ruststream_internal.queue ENABLE ALWAYS TRIGGER keep_spare;
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER keep_spare;

-- Store a table's present names in the spares of its queue and its subscriptions.  Skip those that are being replaced.
CREATE OR REPLACE FUNCTION ruststream_internal.rename_spares(relation regclass)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	present pg_catalog.name[] := ruststream_internal.table_names(relation);
	keys pg_catalog.text[] := ruststream_internal.spare_key(ruststream_internal.queue_of(relation)) || ARRAY(
		SELECT ruststream_internal.spare_key(s) FROM ruststream_internal.subscription AS s WHERE s.queue = relation);
	outdated pg_catalog.text;
BEGIN
	FOR outdated IN SELECT p.key FROM ruststream_internal.spare AS p
		WHERE p.key = ANY (keys) AND p.names <> present FOR UPDATE SKIP LOCKED
	LOOP
		UPDATE ruststream_internal.spare AS p SET names = present WHERE p.key = outdated;
	END LOOP;
END $$;

/*
 * Insert the queues and subscriptions that a restore has lost, and warn of those whose table is missing.  The
 * subscriptions are copies, like all restored ones.  Call this before you look up a definition in order to change it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.restore_spares()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	previous_key pg_catalog.text;
	lost ruststream_internal.spare;
	kind pg_catalog.text;
	relation pg_catalog.oid;
BEGIN
	FOR lost IN SELECT p.* FROM ruststream_internal.spare AS p
		WHERE p.key NOT IN (SELECT ruststream_internal.spare_key(q) FROM ruststream_internal.queue AS q
			UNION ALL SELECT ruststream_internal.spare_key(s) FROM ruststream_internal.subscription AS s)
		ORDER BY p.key FOR UPDATE
	LOOP
		-- A key can have two spares.
		CONTINUE WHEN lost.key = previous_key;
		previous_key := lost.key;
		DELETE FROM ruststream_internal.spare AS p WHERE p.key = lost.key;
		kind := split_part(lost.key, ' ', 1);
		relation := ruststream_internal.find_table(lost.names);
		IF relation IS NOT NULL THEN
			EXECUTE format('INSERT INTO ruststream_internal.%1$I '
				'SELECT * FROM jsonb_populate_record(NULL::ruststream_internal.%1$I, $1) ON CONFLICT DO NOTHING', kind)
			USING lost.fields || jsonb_build_object('relation', relation, 'queue', relation);
			-- The trigger has stored the names of the table that we have found, but resume() needs the dumped ones.
			UPDATE ruststream_internal.spare AS p SET names = lost.names WHERE p.key = lost.key;
			-- If the dump comes from an earlier version, the upgrade has not seen this queue.
			IF kind = 'queue' THEN
				PERFORM ruststream_internal.try_reopening_command(ruststream_internal.queue_of(relation));
			END IF;
		ELSIF kind = 'queue' THEN
			RAISE WARNING 'queue % was not restored: its table was not found', lost.fields ->> 'relation'
				USING ERRCODE = 'undefined_table', HINT = 'Create or attach it again if you need it here.';
		ELSE
			RAISE WARNING 'subscription "%" was not restored: its table was not found', lost.fields ->> 'name'
				USING ERRCODE = 'undefined_table', HINT = 'Define it again if you need it here.';
			-- Let sweep() delete its functions and its history.
			PERFORM ruststream_internal.remember((lost.fields ->> 'id')::integer, 'deleted', '0');
		END IF;
	END LOOP;
	IF EXISTS (SELECT FROM ruststream_internal.subscription AS s WHERE s.shares_rows IS NULL) THEN
		PERFORM ruststream_internal.mark_shared_rows();
	END IF;
END $$;
