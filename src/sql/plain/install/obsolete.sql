
/*
 * Tell our public objects from those of users, because a role named ruststream creates its objects in our schema.
 * Then drop the routines that this version has not replaced, before comments.sql finds routines by their names.
 */

-- An object is ours if this run or an earlier one has created it.  A table or a view is found by its row type.
public_objects := ARRAY(
	SELECT i.identity
	FROM (SELECT p.tableoid, p.oid, p.pronamespace FROM pg_proc AS p
			UNION ALL SELECT t.tableoid, t.oid, t.typnamespace FROM pg_type AS t WHERE t.typelem = 0)
			AS o (class, id, schema)
		CROSS JOIN pg_identify_object(o.class, o.id, 0) AS i
	WHERE o.schema = 'ruststream'::regnamespace AND (o.id <> ALL (old_objects) OR i.identity = ANY (public_objects))
	ORDER BY 1);

-- Keep the list for upgrades and for examples/move-to-extension.sql.  A function also survives a dump without data.
-- Omit the routines that are dropped below, because a user may create one with such a signature later.
EXECUTE format('CREATE OR REPLACE FUNCTION ruststream_internal.public_objects() RETURNS text[] '
	|| 'LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS %L',
	format('SELECT %L::pg_catalog.text[]', ARRAY(
		SELECT unnest(public_objects)
		EXCEPT SELECT (pg_identify_object(p.tableoid, p.oid, 0)).identity FROM pg_proc AS p
			WHERE p.ctid = ANY (old_routines) AND p.oid = ANY (old_objects)
		ORDER BY 1)));

-- Keep the names and kinds of our tables and views too, so that the next run and the installers notice a lost one.
EXECUTE format('CREATE OR REPLACE FUNCTION ruststream_internal.relations() RETURNS jsonb '
	|| 'LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS %L',
	format('SELECT %L::pg_catalog.jsonb', (
		SELECT jsonb_object_agg(c.oid::regclass, c.relkind) FROM pg_class AS c
		WHERE c.relkind IN ('r', 'v')
			AND (c.relnamespace = internal OR c.oid::regclass::text = ANY (public_objects)))));

-- List the routines that this run has written, for the same reason.  open() notices if those of a subscription are
-- missing.
EXECUTE format('CREATE OR REPLACE FUNCTION ruststream_internal.routines() RETURNS text[] '
	|| 'LANGUAGE sql STABLE SET search_path = pg_catalog, pg_temp AS %L',
	format('SELECT %L::pg_catalog.text[]', ARRAY(
		SELECT concat(p.pronamespace::regnamespace, '.', p.proname) COLLATE "C" FROM pg_proc AS p
		WHERE p.pronamespace = ANY (schemas) AND (p.ctid <> ALL (old_routines) OR p.oid <> ALL (old_objects))
			AND p.proname !~ '^([a-z]+_[0-9]+|install|routines)$'
		ORDER BY 1)));

SELECT p.oid::regprocedure INTO namesake FROM pg_proc AS p
WHERE p.pronamespace = 'ruststream'::regnamespace
	AND (pg_identify_object(p.tableoid, p.oid, 0)).identity <> ALL (public_objects)
	AND p.proname IN (
		SELECT o.proname FROM pg_proc AS o WHERE o.pronamespace = p.pronamespace AND o.ctid <> ALL (old_routines))
	AND p.proname !~ '^([a-z]+_[0-9]+|install)$' -- old_routines omits these names
ORDER BY p.oid LIMIT 1;
IF FOUND THEN
	RAISE duplicate_function USING
		MESSAGE = format('routine %s has a name that ruststream uses', namesake),
		HINT = 'Rename it, or move it to another schema.';
END IF;

-- A routine with new arguments gets the grants of the routine that had its name.  end.sql executes these commands.
inherited_grants := ARRAY(
	SELECT format('GRANT EXECUTE ON ROUTINE %s TO %s %s', n.oid::regprocedure,
		coalesce(nullif(g.grantee, 0)::regrole::text, 'PUBLIC'), CASE WHEN g.is_grantable THEN 'WITH GRANT OPTION' END)
	FROM pg_proc AS o JOIN pg_proc AS n USING (pronamespace, proname) CROSS JOIN aclexplode(o.proacl) AS g
	WHERE o.pronamespace = ANY (schemas) AND o.oid = ANY (old_objects) AND n.oid <> ALL (old_objects)
		AND g.grantee <> o.proowner);

command := (SELECT 'DROP ROUTINE ' || string_agg(p.oid::regprocedure::text, ', ') FROM pg_proc AS p
	WHERE p.ctid = ANY (old_routines) AND p.oid = ANY (old_objects)
		AND (p.pronamespace = internal OR (pg_identify_object(p.tableoid, p.oid, 0)).identity = ANY (public_objects)));
IF command IS NOT NULL THEN
	EXECUTE command;
END IF;

