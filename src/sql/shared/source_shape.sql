/*
 * Notice the changes of a source that fire no row trigger, by comparing the catalog with what we saw there last.
 *
 * source.shape has these members:
 *
 *	tables	for each leaf, by OID: its file, the versions (xmin) of our two triggers, its own generating expressions,
 *			and whether DETACH CONCURRENTLY has begun to hide its rows
 *	columns	for each watched or recorded column, by name: its number, type, generating expression and version.  Former
 *			names stay, so that we notice when another column takes one of them
 *	numbers	the numbers of these columns
 *	labels	the labels of the enums in these columns, by OID, and the names of their fields.  A dropped field gets another name
 *	owner	the table's owner, and the versions of that ownership and of the subscriber's membership in that role.  They show
 *			a gap that REASSIGN OWNED or REVOKE has caused, which fire no event trigger
 *	gap		if present: why changes were not recorded for a while
 *
 * The functions that look read only the catalog, and lock no table.  So they do not wait for DDL.
 */

-- Return a table and its partitions or inheritance children.  Unlike pg_partition_tree, this takes no locks.
CREATE OR REPLACE FUNCTION ruststream_internal.tree(relation oid)
RETURNS oid[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tree pg_catalog.oid[] := '{}';
	level pg_catalog.oid[] := ARRAY[relation];
BEGIN
	WHILE level <> '{}' LOOP
		tree := tree || level;
		level := ARRAY(SELECT i.inhrelid FROM pg_inherits AS i WHERE i.inhparent = ANY (level) ORDER BY 1);
	END LOOP;
	RETURN tree;
END $$;

-- Return a subscription's trigger for rows or for TRUNCATE on a table, if it exists.  This has no SET clause, so that the planner inlines it.
CREATE OR REPLACE FUNCTION ruststream_internal.trigger(subscription text, relation oid, for_rows boolean)
RETURNS TABLE (name name, is_on boolean, version text)
LANGUAGE sql STABLE
AS $$
SELECT t.tgname, t.tgenabled = 'A' AND t.tgqual IS NULL AND t.tgattr = '', t.xmin::text FROM pg_trigger AS t
WHERE t.tgrelid = relation AND t.tgfoid = (SELECT to_regprocedure('ruststream_internal.record_change()'))
	AND t.tgargs = (SELECT convert_to(subscription, getdatabaseencoding()) || decode('00', 'hex'))
	AND t.tgtype = CASE WHEN for_rows THEN 29 ELSE 34 END -- AFTER INSERT OR UPDATE OR DELETE, or BEFORE TRUNCATE
LIMIT 1;
$$;

/*
 * Create or repair such a trigger, or drop it if "is_wanted" is false.  The event triggers skip these statements, because
 * they would take the state between them for a gap.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.set_trigger(subscription text, relation regclass, for_rows boolean, is_wanted boolean)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	existing pg_catalog.name := (SELECT t.name FROM ruststream_internal.trigger(subscription, relation, for_rows) AS t);
	name pg_catalog.name := coalesce(existing, format('ruststream_%s_%s', CASE WHEN octet_length(subscription) > 43 THEN left(encode(sha256(convert_to(subscription, 'UTF8')), 'hex'), 32)
		ELSE subscription END, CASE WHEN for_rows THEN 'changes' ELSE 'truncate' END));
BEGIN
	PERFORM set_config('ruststream_session.sets_trigger', 'on', true);
	IF is_wanted THEN
		PERFORM ruststream_internal.alter_table(relation, format('CREATE %s TRIGGER %I %s ON %s FOR EACH %s EXECUTE FUNCTION ruststream_internal.record_change(%L)',
			CASE WHEN existing IS NOT NULL THEN 'OR REPLACE' END, name, CASE WHEN for_rows THEN 'AFTER INSERT OR UPDATE OR DELETE' ELSE 'BEFORE TRUNCATE' END,
			relation, CASE WHEN for_rows THEN 'ROW' ELSE 'STATEMENT' END, subscription));
		PERFORM ruststream_internal.alter_table(relation, format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', relation, name));
	ELSIF existing IS NOT NULL THEN
		PERFORM ruststream_internal.alter_table(relation, format('DROP TRIGGER %I ON %s', name, relation));
	END IF;
	PERFORM set_config('ruststream_session.sets_trigger', '', true);
END $$;

-- Return the triggers that a source lacks.  We can do without a TRUNCATE trigger on a partition, because its file tells.
CREATE OR REPLACE FUNCTION ruststream_internal.lacking_triggers(subscription text, source oid)
RETURNS TABLE (relation regclass, for_rows boolean, is_needed boolean)
LANGUAGE plpgsql STABLE ROWS 1
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN QUERY SELECT c.oid::regclass, k.for_rows, k.for_rows OR c.oid = source
		FROM pg_class AS c, unnest('{t, f}'::boolean[]) AS k (for_rows)
		WHERE c.oid = ANY ((SELECT ruststream_internal.tree(source))::oid[]) AND (k.for_rows OR c.oid = source OR c.relkind = 'r')
			AND (SELECT t.is_on FROM ruststream_internal.trigger(subscription, c.oid, k.for_rows) AS t) IS NOT TRUE;
END $$;

-- Give a source the triggers that it lacks, as far as "owner" may.  Return true if changes may have been missed without them.
CREATE OR REPLACE FUNCTION ruststream_internal.repair_triggers(subscription text, owner oid, source oid)
RETURNS boolean
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	was_needed boolean := false;
	t pg_catalog.record;
BEGIN
	-- Partitions inherit the row trigger.
	FOR t IN SELECT DISTINCT CASE WHEN l.for_rows THEN source ELSE l.relation END AS relation, l.for_rows, l.is_needed
		FROM ruststream_internal.lacking_triggers(subscription, source) AS l ORDER BY 1, 2 DESC
	LOOP
		PERFORM ruststream_internal.set_trigger(subscription, c.oid, t.for_rows, true)
			FROM pg_class AS c WHERE c.oid = t.relation AND pg_has_role(owner, c.relowner, 'USAGE');
		was_needed := was_needed OR t.is_needed;
	END LOOP;
	RETURN was_needed;
END $$;

-- Raise an error unless a subscription of this owner can follow a table.
CREATE OR REPLACE FUNCTION ruststream_internal.check_table(owner oid, source regclass)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	role pg_catalog.name := pg_get_userbyid(owner);
	is_super boolean := EXISTS (SELECT FROM pg_roles AS r WHERE r.rolsuper AND pg_has_role(owner, r.oid, 'MEMBER'));
	t pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.refuse_citus(source, 'a source or a derived table');
	-- Check the source, and one partition of each sort.
	FOR t IN SELECT min(c.oid)::regclass AS label, c.oid = source AS is_source, c.relkind, c.relispartition, c.relpersistence, c.relowner,
			c.relrowsecurity AND c.relforcerowsecurity AS hides_rows
		FROM pg_class AS c WHERE c.oid = ANY ((SELECT ruststream_internal.tree(source))::oid[]) GROUP BY 2, 3, 4, 5, 6, 7 ORDER BY 2 DESC, 1
	LOOP
		IF t.is_source AND NOT pg_has_role(owner, t.relowner, 'USAGE') THEN
			RAISE insufficient_privilege USING MESSAGE = format('role "%s" must be owner of table %s', role, source),
				HINT = format('Follow the table as its owner, %s.', t.relowner::regrole);
		ELSIF t.relkind NOT IN ('r', 'p') THEN
			RAISE wrong_object_type USING MESSAGE = format('%s is not a table', t.label),
				DETAIL = 'Only ordinary and partitioned tables fire triggers for all changes.', HINT = 'Follow the underlying tables instead.';
		ELSIF NOT (t.is_source OR t.relispartition) THEN
			RAISE wrong_object_type USING MESSAGE = format('table %s has inheritance children', source),
				DETAIL = 'Their changes do not fire its triggers.', HINT = 'Use a partitioned table.';
		ELSIF t.relpersistence = 't' THEN
			RAISE wrong_object_type USING MESSAGE = 'a source cannot be a temporary table', HINT = 'Use a permanent table, which other sessions can see.';
		ELSIF t.relpersistence = 'u' AND t.relkind = 'r' THEN
			RAISE wrong_object_type USING MESSAGE = format('table %s is unlogged', t.label),
				DETAIL = 'A crash would remove its rows unrecorded.', HINT = format('Run ALTER TABLE %s SET LOGGED.', t.label);
		ELSIF is_super AND NOT EXISTS (SELECT FROM pg_roles AS r WHERE r.rolsuper AND pg_has_role(t.relowner, r.oid, 'MEMBER')) THEN
			RAISE insufficient_privilege USING MESSAGE = 'the code of an ordinary role must not run as a superuser',
				DETAIL = format('Role %I is or can become a superuser, but table %s belongs to %s.', role, t.label, t.relowner::regrole),
				HINT = 'Repeat the call as the owner of the table.';
		ELSIF t.hides_rows AND NOT (SELECT r.rolbypassrls OR r.rolsuper FROM pg_roles AS r WHERE r.oid = owner) THEN
			RAISE feature_not_supported USING MESSAGE = format('table %s has forced row-level security', t.label),
				DETAIL = 'A backfill or a refresh would miss the hidden rows.',
				HINT = format('Run ALTER TABLE %s NO FORCE ROW LEVEL SECURITY, or ALTER ROLE %I BYPASSRLS.', t.label, role);
		END IF;
	END LOOP;
	IF NOT FOUND THEN
		RAISE undefined_table USING MESSAGE = format('table with OID %s does not exist', source::oid),
			HINT = CASE WHEN ruststream_internal.keeps_orphans() THEN 'Unsubscribe, because the table was dropped, or Citus has replaced it.' ELSE 'Follow another table.' END;
	END IF;
END $$;

/*
 * Return a source with the columns that it should follow now.
 *
 * A key follows renames, and so does a traced query.  If its column was dropped, a column with one of its names takes its
 * place.  A user's key_query names its columns.  A column is watched if it was before, or if it has a name that a watched
 * column has had.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.rebind(s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	SELECT coalesce(array_agg(coalesce(c.attname, r.name) ORDER BY r.n), '{}'), coalesce(array_agg(coalesce(c.attnum, 0::smallint) ORDER BY r.n), '{}')
		INTO s.recorded, s.recorded_numbers
		FROM unnest(s.recorded, s.recorded_numbers) WITH ORDINALITY AS r (name, number, n)
			LEFT JOIN LATERAL (SELECT a.attname, a.attnum FROM pg_attribute AS a
				WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated <> 'v'
					AND (a.attname = r.name OR (s.key_query IS NULL OR s.is_traced) AND r.number IN (a.attnum, (s.shape #>> ARRAY['columns', a.attname::text, 'number'])::smallint))
				ORDER BY a.attnum = r.number DESC LIMIT 1) AS c ON true;
	IF s.watched IS NOT NULL THEN
		SELECT s.watched || array_agg(a.attname ORDER BY a.attnum) FILTER (WHERE a.attname <> ALL (s.watched)), coalesce(array_agg(a.attnum ORDER BY a.attnum), '{}')
			INTO s.watched, s.watched_numbers
			FROM pg_attribute AS a
			WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped AND (a.attname = ANY (s.watched) OR a.attnum = ANY (s.watched_numbers));
	END IF;
	RETURN s;
END $$;

-- Return a former name of a column of the key that another column has now, or NULL.  We cannot tell which of them is meant.
CREATE OR REPLACE FUNCTION ruststream_internal.rival_of_key(s ruststream_internal.source)
RETURNS name
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = s.relation AND s.key_query IS NULL
		AND (s.shape #>> ARRAY['columns', a.attname::text, 'number'])::smallint = ANY (array_remove(s.recorded_numbers, a.attnum)) LIMIT 1);
END $$;

-- Raise an error unless a subscription can follow a source, whose columns rebind has found.
CREATE OR REPLACE FUNCTION ruststream_internal.check_bound(subscription text, owner oid, s ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.record;
BEGIN
	PERFORM ruststream_internal.check_table(owner, s.relation);
	FOR bad IN SELECT l.relation FROM ruststream_internal.lacking_triggers(subscription, s.relation) AS l WHERE l.is_needed ORDER BY l.relation <> s.relation LOOP
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('a trigger of subscription "%s" on table %s is missing or not always enabled', subscription, bad.relation),
			HINT = format('Repeat the call of ruststream.%s. ruststream.definitions() returns it.', CASE WHEN s.is_traced IS NULL THEN 'on_change for that source' ELSE 'derive' END);
	END LOOP;
	-- A traced query reads only columns of its view.  So the view was replaced, and will be traced again.
	IF 0 = ANY (s.recorded_numbers) AND s.is_traced IS NOT TRUE THEN
		RAISE undefined_column USING
			MESSAGE = format('column "%s" of table %s does not exist', s.recorded[array_position(s.recorded_numbers, 0::smallint)], s.relation),
			HINT = 'Call ruststream.on_change for that table with another key or key_query.';
	ELSIF ruststream_internal.rival_of_key(s) IS NOT NULL THEN
		RAISE ambiguous_column USING
			MESSAGE = format('another column of table %s has taken the name "%s" from the key', s.relation, ruststream_internal.rival_of_key(s)),
			HINT = 'Call ruststream.on_change for that table, and name the key.';
	END IF;
END $$;

-- Return a source with its current partitions and shape.
CREATE OR REPLACE FUNCTION ruststream_internal.reshape(subscription text, owner oid, s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tables pg_catalog.jsonb;
	ownership pg_catalog.jsonb;
BEGIN
	SELECT coalesce(array_agg(c.oid ORDER BY c.oid), '{}'), coalesce(jsonb_object_agg(c.oid, jsonb_build_object('file', c.relfilenode,
			'is_hidden', c.oid <> s.relation AND s.relation NOT IN (SELECT pg_partition_ancestors(c.oid)),
			'expressions', CASE WHEN c.oid <> s.relation THEN (SELECT jsonb_object_agg(a.attname, d.oid) FROM pg_attrdef AS d
				JOIN pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum WHERE d.adrelid = c.oid AND a.attgenerated = 's') END,
			'rows', (SELECT t.version FROM ruststream_internal.trigger(subscription, c.oid, true) AS t),
			'truncate', (SELECT t.version FROM ruststream_internal.trigger(subscription, c.oid, false) AS t WHERE t.is_on))), '{}')
		INTO s.partitions, tables
		FROM pg_class AS c WHERE c.oid = ANY ((SELECT ruststream_internal.tree(s.relation))::oid[]) AND c.relkind = 'r';
	SELECT jsonb_build_object('role', c.relowner, 'versions', ARRAY(
			SELECT d.xmin::text FROM pg_shdepend AS d WHERE d.dbid = (SELECT b.oid FROM pg_database AS b WHERE b.datname = current_database())
				AND d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'o'
			UNION ALL
			SELECT m.xmin::text FROM pg_auth_members AS m WHERE c.relowner <> owner AND pg_has_role(owner, m.member, 'USAGE') AND pg_has_role(m.roleid, c.relowner, 'USAGE')))
		INTO ownership FROM pg_class AS c WHERE c.oid = s.relation;
	WITH followed AS (
		SELECT a.xmin::text AS version, a.* FROM pg_attribute AS a WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped
			AND (s.watched IS NULL OR a.attnum = ANY (s.watched_numbers || s.recorded_numbers)))
	SELECT jsonb_build_object('tables', tables, 'owner', ownership, 'numbers', coalesce(jsonb_agg(f.attnum ORDER BY f.attnum), '[]'),
			'columns', coalesce(s.shape -> 'columns', '{}') || coalesce(jsonb_object_agg(f.attname, jsonb_build_object(
				'number', f.attnum, 'type', ARRAY[f.atttypid, f.attcollation], 'version', f.version,
				'expression', (SELECT d.oid FROM pg_attrdef AS d WHERE f.attgenerated <> '' AND d.adrelid = f.attrelid AND d.adnum = f.attnum))), '{}'),
			'labels', (SELECT coalesce(jsonb_object_agg(l.id, l.name), '{}') FROM ruststream_internal.with_inner_types(ARRAY(SELECT o.atttypid FROM followed AS o)) AS u (types),
				LATERAL (SELECT e.oid::text, e.enumlabel FROM pg_enum AS e WHERE e.enumtypid = ANY (u.types)
					UNION ALL SELECT concat(t.oid, '.', a.attnum), a.attname FROM pg_type AS t JOIN pg_attribute AS a ON a.attrelid = t.typrelid
					WHERE t.oid = ANY (u.types) AND a.attnum > 0) AS l (id, name)))
		INTO s.shape FROM followed AS f;
	RETURN s;
END $$;

-- Return what a source's row should be now.  While we cannot follow it, keep the old shape for a later comparison.
CREATE OR REPLACE FUNCTION ruststream_internal.look_at(subscription text, owner oid, s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bound ruststream_internal.source := ruststream_internal.rebind(s);
BEGIN
	PERFORM ruststream_internal.check_bound(subscription, owner, bound);
	RETURN ruststream_internal.reshape(subscription, owner, bound);
EXCEPTION
	WHEN undefined_column OR ambiguous_column OR feature_not_supported OR undefined_table THEN
		RETURN s;
	WHEN insufficient_privilege OR wrong_object_type OR object_not_in_prerequisite_state THEN
		s.shape := jsonb_build_object('gap', SQLERRM) || s.shape;
		RETURN s;
END $$;

/*
 * Compare two looks at a source.  is_stale is true if rows may have changed unrecorded.  "lost" says why keys may also have
 * vanished.  ALTER TYPE .. USING gives the column a new version and the table a new file, but VACUUM FULL only the latter.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.compare(old ruststream_internal.source, new ruststream_internal.source, OUT is_stale boolean, OUT lost text)
RETURNS record
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_rewritten boolean;
	c pg_catalog.record;
BEGIN
	SELECT coalesce(bool_or(t.was -> 'file' <> t.now -> 'file'), false), min(CASE
			WHEN t.now IS NULL THEN format('a partition of table %s was removed', old.relation)
			WHEN t.was -> 'rows' <> t.now -> 'rows' THEN format('a trigger on table %s was replaced or disabled for a while', p::regclass)
			WHEN t.was -> 'file' <> t.now -> 'file' AND (t.was ->> 'truncate' = t.now ->> 'truncate') IS NOT TRUE THEN
				format('table %s may have been truncated without a trigger', p::regclass) END)
		INTO is_rewritten, lost
		FROM unnest(old.partitions) AS p, LATERAL (SELECT old.shape -> 'tables' -> p::text, new.shape -> 'tables' -> p::text) AS t (was, now);
	lost := coalesce('changes were not recorded after this error: ' || (old.shape ->> 'gap'), lost,
		CASE WHEN old.shape #> '{owner, role}' = new.shape #> '{owner, role}' AND NOT new.shape -> 'owner' @> (old.shape -> 'owner') THEN
			format('table %s may have belonged to another role for a while', new.relation) END);
	is_stale := NOT (new.shape -> 'numbers') @> (old.shape -> 'numbers') OR EXISTS (
		SELECT FROM jsonb_each(old.shape -> 'labels') AS l WHERE l.value <> new.shape -> 'labels' -> l.key);

	FOR c IN SELECT a.attname, a.attnum = ANY (new.recorded_numbers) AS is_recorded, a.atthasmissing OR a.attgenerated <> '' AS has_values,
			new.shape -> 'columns' -> a.attname::text AS now,
			(old.shape #>> ARRAY['columns', a.attname::text, 'number'])::smallint <> a.attnum AS has_taken_name,
			ARRAY(SELECT o.value FROM jsonb_each(old.shape -> 'columns') AS o WHERE (o.value ->> 'number')::smallint = a.attnum
				ORDER BY o.key <> a.attname::text) AS was
		FROM pg_attribute AS a WHERE a.attrelid = new.relation AND new.shape -> 'numbers' @> to_jsonb(a.attnum)
	LOOP
		IF c.is_recorded AND old.recorded_numbers <> new.recorded_numbers AND c.has_taken_name
			OR c.now -> 'expression' <> c.was[1] -> 'expression' AND c.now ->> 'expression' IS NOT NULL
			OR EXISTS (SELECT FROM unnest(old.partitions) AS p
				WHERE old.shape #> ARRAY['tables', p::text, 'expressions', c.attname::text] <> new.shape #> ARRAY['tables', p::text, 'expressions', c.attname::text])
			OR is_rewritten AND c.now -> 'version' <> c.was[1] -> 'version'
		THEN
			is_stale := true;
			lost := coalesce(lost, CASE WHEN c.is_recorded THEN format('column "%s" of table %s was replaced or rewritten', c.attname, new.relation) END);
		ELSIF c.has_taken_name OR c.now -> 'type' <> c.was[1] -> 'type' OR c.was = '{}' AND (c.has_values OR is_rewritten) THEN
			is_stale := true;
		END IF;
	END LOOP;
	is_stale := is_stale OR lost IS NOT NULL;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.store_source(s ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	INSERT INTO ruststream_internal.source SELECT (s).* ON CONFLICT (subscription_id, relation) DO UPDATE
		SET (id, key_query, recorded, recorded_numbers, watched, watched_numbers, partitions, shape, backfill, key_types, is_traced, reason, missing_index, advice)
			= (s.id, s.key_query, s.recorded, s.recorded_numbers, s.watched, s.watched_numbers, s.partitions, s.shape, s.backfill, s.key_types,
				s.is_traced, s.reason, s.missing_index, s.advice);
END $$;

-- Give new partitions their TRUNCATE trigger, and take it from detached ones.  Skip a table that is in use.
CREATE OR REPLACE FUNCTION ruststream_internal.follow_partitions(subscription text, owner oid, old ruststream_internal.source, new ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET lock_timeout = 1
AS $$
DECLARE
	p pg_catalog.record;
BEGIN
	FOR p IN SELECT c.oid, c.oid = ANY (new.partitions) AS is_wanted
		FROM jsonb_each((old.shape -> 'tables') || (new.shape -> 'tables')) AS t JOIN pg_class AS c ON c.oid = t.key::oid
		WHERE pg_has_role(owner, c.relowner, 'USAGE') AND CASE WHEN c.oid = ANY (new.partitions) THEN t.value ->> 'truncate' IS NULL
			ELSE NOT EXISTS (SELECT FROM ruststream_internal.trigger(subscription, c.oid, true)) END
	LOOP
		BEGIN
			PERFORM ruststream_internal.set_trigger(subscription, p.oid, false, p.is_wanted);
		EXCEPTION
			WHEN lock_not_available OR object_in_use OR insufficient_privilege OR undefined_table THEN
				NULL;
		END;
	END LOOP;
END $$;

/*
 * Compare the sources with the catalog.  If they have changed in a way that fires no trigger, ask for their keys again.
 * If nothing has changed, write nothing and wait for nothing.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_follow(subscription_id integer)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	name pg_catalog.text;
	owner pg_catalog.oid;
	look pg_catalog.record;
	old ruststream_internal.source;
	new ruststream_internal.source;
	difference pg_catalog.record;
	hidden pg_catalog.oid[];
BEGIN
	SELECT s.name, ruststream_internal.owner_of(s) INTO name, owner FROM ruststream_internal.subscription AS s
		WHERE s.id = $1 AND ruststream_internal.is_here(s.database, s.catalog, s.system_identifier);
	IF name IS NOT NULL AND (ruststream_internal.log_derived($1)).target IS NOT NULL THEN
		PERFORM ruststream_internal.follow_shape($1);
	END IF;
	FOR look IN SELECT s AS old, ruststream_internal.look_at(name, owner, s) AS new FROM ruststream_internal.source AS s
		WHERE s.subscription_id = $1 AND name IS NOT NULL ORDER BY s.id
	LOOP
		old := look.old;
		new := look.new;
		CONTINUE WHEN old IS NOT DISTINCT FROM new AND NOT (new.shape -> 'tables') @? '$.*.truncate ? (@ == null)';
		PERFORM ruststream_internal.follow_partitions(name, owner, old, new) WHERE NOT new.shape ? 'gap';
		CONTINUE WHEN old IS NOT DISTINCT FROM new AND old IS NOT DISTINCT FROM ruststream_internal.look_at(name, owner, old);
		BEGIN
			SELECT s.* INTO old FROM ruststream_internal.source AS s WHERE s.id = old.id FOR NO KEY UPDATE;
		EXCEPTION
			WHEN serialization_failure THEN
				CONTINUE; -- a session with a newer snapshot has looked
		END;
		CONTINUE WHEN old.id IS NULL;
		new := ruststream_internal.look_at(name, owner, old);
		CONTINUE WHEN old IS NOT DISTINCT FROM new;
		PERFORM ruststream_internal.store_source(new);
		CONTINUE WHEN new.shape ? 'gap';
		difference := ruststream_internal.compare(old, new);
		hidden := ARRAY(SELECT p FROM unnest(new.partitions) AS p
			WHERE new.shape #> ARRAY['tables', p::text, 'is_hidden'] > old.shape #> ARRAY['tables', p::text, 'is_hidden']);
		INSERT INTO ruststream_internal.change (subscription_id, lane, source_id, part)
			SELECT $1, 'bulk', new.id, p FROM unnest(new.partitions) AS p WHERE p <> ALL (old.partitions) AND NOT difference.is_stale OR p = ANY (hidden);
		PERFORM ruststream_internal.wake_runs($1) WHERE FOUND;
		-- The key queries of a derived table cannot join hidden rows, which are neither in their table nor in the log.
		PERFORM ruststream_internal.log_refresh($1, difference.lost) WHERE difference.is_stale OR hidden <> '{}' AND new.is_traced IS NOT NULL;
	END LOOP;
END $$;

-- Raise an error with a hint if a subscription cannot follow its sources.  Write nothing.
CREATE OR REPLACE FUNCTION ruststream_internal.log_check(subscription_id integer)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off
SET enable_bitmapscan = off
SET plan_cache_mode = force_generic_plan
SET jit = off
AS $$
DECLARE
	u ruststream_internal.subscription;
	s ruststream_internal.source;
BEGIN
	SELECT o.* INTO u FROM ruststream_internal.subscription AS o WHERE o.id = $1 AND ruststream_internal.is_here(o.database, o.catalog, o.system_identifier);
	IF NOT FOUND THEN
		RETURN;
	END IF;
	IF (ruststream_internal.log_derived($1)).target IS NOT NULL THEN
		PERFORM ruststream_internal.check_derived(u);
	END IF;
	FOR s IN SELECT * FROM ruststream_internal.source AS o WHERE o.subscription_id = $1 ORDER BY o.id LOOP
		s := ruststream_internal.rebind(s);
		PERFORM ruststream_internal.check_bound(u.name, ruststream_internal.owner_of(u), s);
		IF s.is_traced IS NULL THEN
			PERFORM ruststream_internal.check_fit(s, u.handler_oid);
		END IF;
	END LOOP;
	IF NOT FOUND AND NOT EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = $1) THEN
		RAISE object_not_in_prerequisite_state USING MESSAGE = format('subscription "%s" follows no table', u.name),
			HINT = 'Add one with ruststream.on_change, or unsubscribe.';
	END IF;
END $$;

-- Delete a subscription, because the object with this description was dropped.
CREATE OR REPLACE FUNCTION ruststream_internal.forget_subscription(id integer, object text)
RETURNS void
LANGUAGE plpgsql
AS $$
DECLARE
	name pg_catalog.text;
BEGIN
	DELETE FROM ruststream_internal.failure_history AS f WHERE f.subscription_id = $1;
	DELETE FROM ruststream_internal.subscription AS u WHERE u.id = $1 RETURNING u.name INTO name;
	IF FOUND THEN
		RAISE NOTICE 'subscription "%" was deleted with %', name, object;
	END IF;
END $$;

/*
 * Delete the sources whose tables were dropped, and the subscriptions of on_change that have no other.  Also forget the dropped
 * view of a derived table, and the subscription of a dropped one.  This must run as the owner of our tables.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.forget_sources()
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	gone pg_catalog.record;
BEGIN
	FOR gone IN SELECT u.id, u.name, d.view, NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = d.target) AS is_target
		FROM ruststream_internal.derived AS d JOIN ruststream_internal.subscription AS u ON u.id = d.subscription_id
		WHERE EXISTS (SELECT FROM unnest(ARRAY[d.target, d.view]) AS r WHERE r IS NOT NULL AND NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = r)) ORDER BY u.id
	LOOP
		IF gone.is_target THEN
			CONTINUE WHEN ruststream_internal.keeps_orphans();
			PERFORM ruststream_internal.drop_triggers(gone.name, NULL), ruststream_internal.forget_subscription(gone.id, 'its derived table');
		ELSE
			-- A concurrent call of derive may have stored a new view.
			UPDATE ruststream_internal.derived AS d SET view = NULL, version = d.version + 1 WHERE d.subscription_id = gone.id AND d.view = gone.view;
		END IF;
	END LOOP;
	FOR gone IN SELECT u.id, u.name, array_agg(s.id) AS sources FROM ruststream_internal.source AS s JOIN ruststream_internal.subscription AS u ON u.id = s.subscription_id
		WHERE NOT EXISTS (SELECT FROM pg_class AS c WHERE c.oid = s.relation) GROUP BY u.id ORDER BY u.id
	LOOP
		EXIT WHEN ruststream_internal.keeps_orphans();
		DELETE FROM ruststream_internal.source AS s WHERE s.id = ANY (gone.sources);
		CONTINUE WHEN NOT FOUND;
		IF EXISTS (SELECT FROM ruststream_internal.source AS s WHERE s.subscription_id = gone.id)
			OR EXISTS (SELECT FROM ruststream_internal.derived AS d WHERE d.subscription_id = gone.id)
		THEN
			PERFORM ruststream_internal.log_refresh(gone.id, 'a table that it followed was dropped');
		ELSE
			PERFORM ruststream_internal.forget_subscription(gone.id, 'its last source');
		END IF;
	END LOOP;
END $$;

/*
 * When a copied subscription is resumed, find its columns by name and take a new look, because the stored OIDs, column
 * numbers and transaction ids mean nothing here.  If triggers had to be repaired, ask for all keys.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.resume_sources()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	owner pg_catalog.oid := ruststream_internal.owner_of(new);
	s ruststream_internal.source;
	gap pg_catalog.text;
	is_stale boolean;
BEGIN
	IF ruststream_internal.is_here(old.database, old.catalog, old.system_identifier) THEN
		RETURN NULL;
	END IF;
	UPDATE ruststream_internal.change AS c SET writer = NULL, cause = pg_current_xact_id() WHERE c.subscription_id = new.id;
	FOR s IN SELECT * FROM ruststream_internal.source AS o WHERE o.subscription_id = new.id ORDER BY o.id LOOP
		gap := 'changes were not recorded after this error: ' || (s.shape ->> 'gap');
		is_stale := ruststream_internal.repair_triggers(new.name, owner, s.relation) OR gap IS NOT NULL;
		s.recorded_numbers := NULL;
		s.watched_numbers := NULL;
		s.shape := NULL;
		s := ruststream_internal.reshape(new.name, owner, ruststream_internal.rebind(s));
		PERFORM ruststream_internal.store_source(ruststream_internal.look_at(new.name, owner, s));
		PERFORM ruststream_internal.log_refresh(new.id, gap) WHERE is_stale;
	END LOOP;
	RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER resume_sources AFTER UPDATE ON ruststream_internal.subscription FOR EACH ROW
	WHEN (new.queue = 'ruststream_internal.change'::regclass AND (old.database, old.catalog, old.system_identifier) <> (new.database, new.catalog, new.system_identifier))
	EXECUTE FUNCTION ruststream_internal.resume_sources();
ALTER TABLE ruststream_internal.subscription ENABLE ALWAYS TRIGGER resume_sources;
