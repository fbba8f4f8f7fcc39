/*
 * Look at a source in the catalog, and compare two looks.  That shows the changes that fire no row trigger.
 *
 * source.fingerprint has these members:
 *
 *	tables	for each leaf, by OID: its file, the versions (xmin) of our two triggers, its own generating expressions,
 *			and whether DETACH CONCURRENTLY has begun to hide its rows
 *	columns	for each watched or recorded column, by name: its number, type, generating expression and version.  Former
 *			names stay, so that we notice when another column takes one of them
 *	numbers	the numbers of these columns
 *	labels	the labels of the enums in these columns, by OID, and the names of their fields.  A dropped field gets
 *			another name
 *	names	for on_change, the present and former names of the table, each with its schema
 *	owner	for on_change, the table's owner, and the versions of that ownership and of the subscriber's membership in
 *			that role.  They show a gap that REASSIGN OWNED or REVOKE has caused, which fire no event trigger
 *	gap		if present: why changes were not recorded for a while
 *
 * These functions write nothing and lock no table.  So they do not wait for DDL.
 */

-- Raise an error unless a role may see all changes of a source or of its partition.  See also recorder.c.
CREATE OR REPLACE FUNCTION ruststream_internal.check_access(owner oid, relation regclass, is_source boolean, noun text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	role pg_catalog.name := pg_get_userbyid(owner);
	t pg_catalog.record;
	lacking pg_catalog.text[];
BEGIN
	SELECT c.relowner, c.relforcerowsecurity AS is_forced, c.relrowsecurity
		AND NOT (SELECT r.rolbypassrls OR r.rolsuper FROM pg_roles AS r WHERE r.oid = owner) AS has_policies
	INTO t FROM pg_class AS c WHERE c.oid = relation;
	IF t.has_policies AND t.is_forced THEN
		RAISE feature_not_supported USING MESSAGE = format('table %s has forced row-level security', relation),
			DETAIL = 'A backfill or a refresh would miss the hidden rows.',
			HINT = format('Run ALTER TABLE %s NO FORCE ROW LEVEL SECURITY, or ALTER ROLE %I BYPASSRLS.',
				relation, role);
	ELSIF NOT is_source OR pg_has_role(owner, t.relowner, 'USAGE') THEN
		RETURN;
	END IF;
	lacking := ARRAY(
		SELECT p FROM unnest('{SELECT, TRIGGER}'::text[]) AS p WHERE NOT has_table_privilege(owner, relation, p));
	IF lacking <> '{}' THEN
		RAISE insufficient_privilege USING
			MESSAGE = format('role "%s" lacks %s on %s %s', role, array_to_string(lacking, ' and '), noun, relation),
			HINT = format('Run GRANT %s ON %s TO %I.', array_to_string(lacking, ', '), relation, role);
	ELSIF t.has_policies THEN
		RAISE feature_not_supported USING
			MESSAGE = format('the row-level security of table %s applies to role "%s"', relation, role),
			DETAIL = 'The recorded changes would include the hidden rows.',
			HINT = format('Let the owner of the table own and derive the view, or run ALTER ROLE %I BYPASSRLS.', role);
	END IF;
END $$;

/*
 * Raise an error unless a subscription of this owner can use a table.  It must own a target, and a source of on_change.
 * Any role can use this.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.check_table(owner oid, source regclass, must_own boolean DEFAULT true)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	role pg_catalog.name := pg_get_userbyid(owner);
	supers pg_catalog.oid[] := ARRAY(SELECT r.oid FROM pg_roles AS r WHERE r.rolsuper);
	t pg_catalog.record;
	remedy pg_catalog.text;
BEGIN
	PERFORM ruststream_internal.refuse_citus(source, 'a source or a derived table');
	-- Check the source, and one partition of each sort.
	FOR t IN SELECT min(c.oid)::regclass AS label, c.oid = source AS is_source, c.relkind, c.relispartition,
			c.relpersistence, c.relowner, c.relrowsecurity AND c.relforcerowsecurity AS hides_rows,
			CASE c.relkind WHEN 'm' THEN 'materialized view' ELSE 'table' END AS noun
		FROM pg_class AS c WHERE c.oid = ANY ((SELECT ruststream_internal.tree(source))::oid[])
		GROUP BY 2, 3, 4, 5, 6, 7 ORDER BY 2 DESC, 1
	LOOP
		-- A repeated derive gives its subscription to the view's owner, whoever calls.  on_change keeps the old owner.
		remedy := CASE
			WHEN NOT must_own THEN
				format('Let %s own the view and its target, and then call ruststream.derive.', t.relowner::regrole)
			WHEN t.relkind = 'm' THEN
				format('If you trust its query, run ALTER MATERIALIZED VIEW %s OWNER TO %I. '
					'Or call ruststream.derive as %s.', source, role, t.relowner::regrole)
			ELSE format('Repeat the call as %s. Unless it derives a view of that role, unsubscribe first if a '
				'subscription exists.', t.relowner::regrole) END;
		IF t.is_source AND must_own AND NOT pg_has_role(owner, t.relowner, 'USAGE') THEN
			RAISE insufficient_privilege USING
				MESSAGE = format('role "%s" must be owner of %s %s', role, t.noun, source), HINT = remedy;
		ELSIF t.relkind NOT IN ('r', 'p', 'm') THEN
			RAISE wrong_object_type USING MESSAGE = format('%s is not a table', t.label),
				DETAIL = 'Only ordinary and partitioned tables fire triggers for all changes.',
				HINT = CASE WHEN t.is_source THEN 'Follow the underlying tables instead.' ELSE 'Detach it.' END;
		ELSIF NOT (t.is_source OR t.relispartition) THEN
			RAISE wrong_object_type USING MESSAGE = format('table %s has inheritance children', source),
				DETAIL = 'Their changes do not fire its triggers.', HINT = 'Use a partitioned table.';
		ELSIF t.relpersistence = 't' THEN
			RAISE wrong_object_type USING MESSAGE = 'a source or target cannot be a temporary table',
				HINT = 'Use a permanent table, which other sessions can see.';
		ELSIF t.relpersistence = 'u' AND t.relkind = 'r' THEN
			RAISE wrong_object_type USING MESSAGE = format('table %s is unlogged', t.label),
				DETAIL = 'A crash would empty it without firing a trigger.',
				HINT = format('Run ALTER TABLE %s SET LOGGED.', t.label);
		ELSIF (SELECT bool_or(pg_has_role(owner, s, 'MEMBER')) AND NOT bool_or(pg_has_role(t.relowner, s, 'MEMBER'))
			FROM unnest(supers) AS s)
		THEN
			RAISE insufficient_privilege USING MESSAGE = 'the code of an ordinary role must not run as a superuser',
				DETAIL = format('Role %I is or can become a superuser, but %s %s belongs to %s.',
					role, t.noun, t.label, t.relowner::regrole),
				HINT = remedy;
		END IF;
		PERFORM ruststream_internal.check_access(owner, t.label, t.is_source, t.noun);
	END LOOP;
	IF NOT FOUND THEN
		RAISE undefined_table USING MESSAGE = format('table with OID %s does not exist', source::oid),
			HINT = 'Follow another table.';
	END IF;
END $$;

/*
 * Return a source with the columns that it should follow now.
 *
 * A key follows renames, and so does a traced source.  If its column was dropped, a column with one of its names takes
 * its place.  A key_query names its columns.  A column is watched if it was before, or if it has a name that a watched
 * column has had.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.rebind(s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	SELECT coalesce(array_agg(coalesce(c.attname, r.name) ORDER BY r.n), '{}'),
		coalesce(array_agg(coalesce(c.attnum, 0::smallint) ORDER BY r.n), '{}')
	INTO s.recorded, s.recorded_numbers
	FROM unnest(s.recorded, s.recorded_numbers) WITH ORDINALITY AS r (name, number, n) LEFT JOIN LATERAL (
		SELECT a.attname, a.attnum FROM pg_attribute AS a
		WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated <> 'v'
			AND (a.attname = r.name OR s.key_query IS NULL
				AND r.number IN (a.attnum, (s.fingerprint #>> ARRAY['columns', a.attname::text, 'number'])::smallint))
		ORDER BY a.attnum = r.number DESC LIMIT 1) AS c ON true;
	IF s.watched IS NOT NULL THEN
		SELECT s.watched || array_agg(a.attname ORDER BY a.attnum) FILTER (WHERE a.attname <> ALL (s.watched)),
			coalesce(array_agg(a.attnum ORDER BY a.attnum), '{}')
		INTO s.watched, s.watched_numbers
		FROM pg_attribute AS a
		WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped
			AND (a.attname = ANY (s.watched) OR a.attnum = ANY (s.watched_numbers));
	END IF;
	RETURN s;
END $$;

-- Return a former name of a column of the key that another column has now, or NULL.  We cannot tell which one is meant.
CREATE OR REPLACE FUNCTION ruststream_internal.rival_of_key(s ruststream_internal.source)
RETURNS name
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (SELECT a.attname FROM pg_attribute AS a
		WHERE a.attrelid = s.relation AND s.key_query IS NULL AND NOT s.is_traced
			AND (s.fingerprint #>> ARRAY['columns', a.attname::text, 'number'])::smallint
				= ANY (array_remove(s.recorded_numbers, a.attnum))
		LIMIT 1);
END $$;

/*
 * Return the tables that have a former name of a source, but are no sources, and such views that read no source.  The
 * function probably reads them now.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.rivals_of_table(s ruststream_internal.source)
RETURNS regclass[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ARRAY(
		SELECT c.oid FROM jsonb_each(s.fingerprint -> 'names') AS e
			JOIN pg_namespace AS n ON n.nspname = (e.value ->> 0)::name
			JOIN pg_class AS c ON c.relnamespace = n.oid AND c.relname = (e.value ->> 1)::name
		WHERE c.oid <> s.relation AND c.relkind IN ('r', 'p', 'f', 'v', 'm') AND NOT EXISTS (
			SELECT FROM ruststream_internal.source AS o
			WHERE o.subscription_id = s.subscription_id AND (o.relation = c.oid OR c.relkind = 'v' AND EXISTS (
				SELECT FROM pg_rewrite AS r JOIN pg_depend AS d ON d.classid = r.tableoid AND d.objid = r.oid
				WHERE r.ev_class = c.oid AND d.refclassid = 'pg_class'::regclass AND d.refobjid = o.relation))));
END $$;

-- Raise an error unless a subscription can follow a source, whose columns rebind has found.
CREATE OR REPLACE FUNCTION ruststream_internal.check_bound(subscription text, owner oid, s ruststream_internal.source)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bad pg_catalog.regclass;
BEGIN
	PERFORM ruststream_internal.check_table(owner, s.relation, must_own => NOT s.is_traced);
	FOR bad IN SELECT l.relation FROM ruststream_internal.lacking_triggers(subscription, s.relation) AS l
		WHERE l.is_needed AND NOT (SELECT ruststream_internal.is_pending(s)) ORDER BY l.relation <> s.relation
	LOOP
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('a trigger of subscription "%s" on table %s is missing or not always enabled',
				subscription, bad),
			HINT = format('Repeat the call of ruststream.%s. ruststream.definitions() returns it.',
				CASE WHEN s.is_traced THEN 'derive' ELSE 'on_change for that source' END);
	END LOOP;
	-- A traced source records only columns of its view.  So the view was replaced, and will be traced again.
	IF 0 = ANY (s.recorded_numbers) AND NOT s.is_traced THEN
		RAISE undefined_column USING
			MESSAGE = format('column "%s" of table %s does not exist',
				s.recorded[array_position(s.recorded_numbers, 0::smallint)], s.relation),
			HINT = 'Call ruststream.on_change for that table with another key or key_query.';
	ELSIF ruststream_internal.rival_of_key(s) IS NOT NULL THEN
		RAISE ambiguous_column USING
			MESSAGE = format('another column of table %s has taken the name "%s" from the key',
				s.relation, ruststream_internal.rival_of_key(s)),
			HINT = 'Call ruststream.on_change for that table, and name the key.';
	END IF;
END $$;

-- Return the member "tables" of a fingerprint.
CREATE OR REPLACE FUNCTION ruststream_internal.fingerprint_of_tables(subscription text, source oid)
RETURNS jsonb
LANGUAGE plpgsql STABLE
AS $$
BEGIN
	RETURN (SELECT coalesce(jsonb_object_agg(c.oid, jsonb_build_object(
			'file', c.relfilenode,
			'is_hidden', c.oid <> source AND source NOT IN (SELECT pg_partition_ancestors(c.oid)),
			'expressions', CASE WHEN c.oid <> source THEN (
				SELECT jsonb_object_agg(a.attname, d.oid)
				FROM pg_attrdef AS d JOIN pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
				WHERE d.adrelid = c.oid AND a.attgenerated = 's') END,
			'rows', (SELECT t.version FROM ruststream_internal.trigger(subscription, c.oid, true) AS t),
			'truncate', (
				SELECT t.version FROM ruststream_internal.trigger(subscription, c.oid, false) AS t
				WHERE t.is_on))), '{}')
		FROM pg_class AS c WHERE c.oid = ANY ((SELECT ruststream_internal.tree(source))::oid[]) AND c.relkind = 'r');
END $$;

-- Return a source with its current partitions and fingerprint.
CREATE OR REPLACE FUNCTION ruststream_internal.with_fingerprint(subscription text, owner oid,
	s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	tables pg_catalog.jsonb := ruststream_internal.fingerprint_of_tables(subscription, s.relation);
	names pg_catalog.jsonb;
	ownership pg_catalog.jsonb;
BEGIN
	s.partitions := ARRAY(SELECT t::oid FROM jsonb_object_keys(tables) AS t ORDER BY 1);
	SELECT jsonb_build_object(s.relation::text, ARRAY[n.nspname, c.relname]),
		jsonb_build_object('role', c.relowner, 'versions', ARRAY(
			SELECT d.xmin::text FROM pg_shdepend AS d
			WHERE d.dbid = (SELECT b.oid FROM pg_database AS b WHERE b.datname = current_database())
				AND d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'o'
			UNION ALL
			SELECT m.xmin::text FROM pg_auth_members AS m
			WHERE c.relowner <> owner AND pg_has_role(owner, m.member, 'USAGE')
				AND pg_has_role(m.roleid, c.relowner, 'USAGE')))
	INTO names, ownership
	FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = s.relation AND NOT s.is_traced;

	-- xmin alone would hide the second change of a column in one transaction.
	WITH followed AS (
		SELECT concat(a.xmin, '.', a.cmin) AS version, a.* FROM pg_attribute AS a
		WHERE a.attrelid = s.relation AND a.attnum > 0 AND NOT a.attisdropped
			AND (s.watched IS NULL OR a.attnum = ANY (s.watched_numbers || s.recorded_numbers)))
	SELECT jsonb_build_object('tables', tables, 'owner', ownership,
		'names', coalesce(s.fingerprint -> 'names', '{}') || coalesce(names, '{}'),
		'numbers', coalesce(jsonb_agg(f.attnum ORDER BY f.attnum), '[]'),
		'columns',
		coalesce(s.fingerprint -> 'columns', '{}') || coalesce(jsonb_object_agg(f.attname, jsonb_build_object(
			'number', f.attnum, 'type', ARRAY[f.atttypid, f.attcollation], 'version', f.version,
			'expression', (SELECT d.oid FROM pg_attrdef AS d
				WHERE f.attgenerated <> '' AND d.adrelid = f.attrelid AND d.adnum = f.attnum))), '{}'),
		'labels', (
			SELECT coalesce(jsonb_object_agg(l.id, l.name), '{}')
			FROM ruststream_internal.with_inner_types(ARRAY(SELECT o.atttypid FROM followed AS o)) AS u (types),
				LATERAL (
				SELECT e.oid::text, e.enumlabel FROM pg_enum AS e WHERE e.enumtypid = ANY (u.types)
				UNION ALL
				SELECT concat(t.oid, '.', a.attnum), a.attname
				FROM pg_type AS t JOIN pg_attribute AS a ON a.attrelid = t.typrelid
				WHERE t.oid = ANY (u.types) AND a.attnum > 0) AS l (id, name)))
	INTO s.fingerprint FROM followed AS f;
	RETURN s;
END $$;

-- Return the row that a source should have now.  While we cannot follow it, keep the old fingerprint for a later
-- comparison.
CREATE OR REPLACE FUNCTION ruststream_internal.inspect_source(
	subscription text, owner oid, s ruststream_internal.source)
RETURNS ruststream_internal.source
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	bound ruststream_internal.source := ruststream_internal.rebind(s);
BEGIN
	PERFORM ruststream_internal.check_bound(subscription, owner, bound);
	RETURN ruststream_internal.with_fingerprint(subscription, owner, bound);
EXCEPTION
	WHEN undefined_column OR ambiguous_column OR feature_not_supported OR undefined_table THEN
		PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
			format('cannot follow a source of subscription "%s"', subscription));
		RETURN s;
	WHEN insufficient_privilege OR wrong_object_type OR object_not_in_prerequisite_state THEN
		PERFORM ruststream_internal.log_error(SQLSTATE, SQLERRM,
			format('cannot follow a source of subscription "%s"', subscription));
		s.fingerprint := jsonb_build_object('gap', SQLERRM) || s.fingerprint;
		RETURN s;
END $$;

/*
 * Compare two looks at a source.  is_stale is true if rows may have changed unrecorded.  "lost" says why keys may also
 * have vanished.  ALTER TYPE .. USING gives the column a new version and the table a new file, but VACUUM FULL only the
 * latter.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.compare(old ruststream_internal.source, new ruststream_internal.source,
	OUT is_stale boolean, OUT lost text)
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
		WHEN t.was -> 'rows' <> t.now -> 'rows' THEN
			format('a trigger on table %s was replaced or disabled for a while', p::regclass)
		WHEN t.was -> 'file' <> t.now -> 'file' AND (t.was ->> 'truncate' = t.now ->> 'truncate') IS NOT TRUE THEN
			format('table %s may have been truncated without a trigger', p::regclass) END)
	INTO is_rewritten, lost
	FROM unnest(old.partitions) AS p,
		LATERAL (SELECT old.fingerprint -> 'tables' -> p::text, new.fingerprint -> 'tables' -> p::text) AS t (was, now);
	lost := coalesce('changes were not recorded after this error: ' || (old.fingerprint ->> 'gap'), lost, CASE
		WHEN old.fingerprint #> '{owner, role}' = new.fingerprint #> '{owner, role}'
			AND NOT new.fingerprint -> 'owner' @> (old.fingerprint -> 'owner')
		THEN format('table %s may have belonged to another role for a while', new.relation) END);
	is_stale := NOT (new.fingerprint -> 'numbers') @> (old.fingerprint -> 'numbers')
		OR EXISTS (SELECT FROM jsonb_each(old.fingerprint -> 'labels') AS l
			WHERE l.value <> new.fingerprint -> 'labels' -> l.key);

	FOR c IN SELECT a.attname, a.attnum = ANY (new.recorded_numbers) AS is_recorded,
			a.atthasmissing OR a.attgenerated <> '' AS has_values,
			(old.fingerprint #>> ARRAY['columns', a.attname::text, 'number'])::smallint <> a.attnum AS has_taken_name,
			new.fingerprint -> 'columns' -> a.attname::text AS now,
			(SELECT o.value FROM jsonb_each(old.fingerprint -> 'columns') AS o
				WHERE (o.value ->> 'number')::smallint = a.attnum
				ORDER BY o.key <> a.attname::text LIMIT 1) AS was
		FROM pg_attribute AS a WHERE a.attrelid = new.relation AND new.fingerprint -> 'numbers' @> to_jsonb(a.attnum)
	LOOP
		IF c.is_recorded AND old.recorded_numbers <> new.recorded_numbers AND c.has_taken_name
			OR c.now -> 'expression' <> c.was -> 'expression' AND c.now ->> 'expression' IS NOT NULL
			OR EXISTS (SELECT FROM unnest(old.partitions) AS p
				WHERE old.fingerprint #> ARRAY['tables', p::text, 'expressions', c.attname::text]
					<> new.fingerprint #> ARRAY['tables', p::text, 'expressions', c.attname::text])
			OR is_rewritten AND c.now -> 'version' <> c.was -> 'version'
		THEN
			is_stale := true;
			lost := coalesce(lost, CASE WHEN c.is_recorded THEN
				format('column "%s" of table %s was replaced or rewritten', c.attname, new.relation) END);
		ELSIF c.has_taken_name OR c.now -> 'type' <> c.was -> 'type'
			OR c.was IS NULL AND (c.has_values OR is_rewritten)
		THEN
			is_stale := true;
		END IF;
	END LOOP;
	is_stale := is_stale OR lost IS NOT NULL;
END $$;
