/*
 * ruststream--plain.sql: turn an installed plain SQL edition into an extension.
 *
 * Afterwards, ALTER EXTENSION ruststream UPDATE replaces its functions by those in C.  Handlers, queues
 * and subscriptions stay.
 */

-- complain if the script is sourced in psql rather than run by CREATE EXTENSION
\echo Use "CREATE EXTENSION ruststream VERSION 'plain'" to load this file. \quit

DO $$
DECLARE
	schemas pg_catalog.oid[] := ARRAY[to_regnamespace('ruststream'), to_regnamespace('ruststream_internal')];
	ours pg_catalog.text[];
	object pg_catalog.text;
	follows boolean;
	grantee pg_catalog.text;
BEGIN
	IF to_regclass('ruststream_internal.memo') IS NULL THEN
		RAISE undefined_table USING
			MESSAGE = 'this database does not have the plain SQL edition of ruststream',
			HINT = 'Use CREATE EXTENSION ruststream, without a version.';
	END IF;

	-- Do not adopt the object of a role that was granted CREATE.  A table or a view is found by its row type.
	SELECT pg_describe_object(o.class, o.id, 0) INTO object
	FROM (SELECT tableoid, oid, pronamespace, proowner FROM pg_proc
			UNION ALL SELECT tableoid, oid, typnamespace, typowner FROM pg_type WHERE typelem = 0)
			AS o (class, id, schema, owner)
		JOIN pg_namespace AS n ON n.oid = o.schema
	WHERE n.oid = ANY (schemas) AND NOT pg_has_role(o.owner, n.nspowner, 'USAGE')
	ORDER BY o.id LIMIT 1;
	IF FOUND THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('%s belongs to another role than its schema', object),
			DETAIL = 'The code of the extension could use it by mistake, with the privileges of a superuser.',
			HINT = 'Drop it, or move it to another schema.';
	END IF;

	-- Read the list of plain/obsolete.sql as data, because the edition's owner can replace the function.
	ours := (SELECT nullif(split_part(prosrc, '$list$', 2), '') FROM pg_proc
		WHERE oid = to_regprocedure('ruststream_internal.public_objects()'));
	IF ours IS NULL THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = 'function ruststream_internal.public_objects() was changed or dropped',
			HINT = 'Restore the function from a dump, and check that the edition has no other changes.';
	END IF;

	-- A role named ruststream creates its objects in our schema.  As members of the extension, its objects would be
	-- missing from dumps, and its SECURITY DEFINER functions would run as a superuser.
	SELECT pg_describe_object(o.class, o.id, 0) INTO object
	FROM (SELECT tableoid, oid, relnamespace FROM pg_class
			WHERE relkind IN ('r', 'p', 'm', 'f', 'S') AND relname <> 'schedule'
				OR relkind IN ('v', 'c') AND (pg_identify_object(tableoid, oid, 0)).identity <> ALL (ours)
			UNION ALL SELECT tableoid, oid, pronamespace FROM pg_proc
			WHERE prosecdef OR (pg_identify_object(tableoid, oid, 0)).identity <> ALL (ours)
			UNION ALL SELECT tableoid, oid, typnamespace FROM pg_type
			WHERE typelem = 0 AND typrelid = 0 AND (pg_identify_object(tableoid, oid, 0)).identity <> ALL (ours))
			AS o (class, id, schema)
	WHERE o.schema = 'ruststream'::regnamespace
	ORDER BY o.id DESC LIMIT 1; -- a table rather than its sequence
	IF FOUND THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = format('%s is not part of the plain SQL edition', object),
			DETAIL = 'The move gives all objects of the schema to a superuser, and dumps then leave them out.',
			HINT = 'Move all your tables, views, functions and types from the schema ruststream to another one.';
	END IF;

	-- The second step drops the spares, which may be the only copies of some rows: see plain/restore.sql.
	IF (SELECT count(DISTINCT key) FROM ruststream_internal.spare)
		> (SELECT count(*) FROM ruststream_internal.queue) + (SELECT count(*) FROM ruststream_internal.subscription)
	THEN
		RAISE object_not_in_prerequisite_state USING
			MESSAGE = 'the restore of the plain SQL edition is incomplete',
			DETAIL = 'The move would lose the queues and subscriptions that the restore could not load.',
			HINT = 'Run SELECT ruststream.resume() as the owner of the edition first.';
	END IF;

	-- A role that was granted CREATE must not create an object before the second step either.
	FOR grantee IN SELECT DISTINCT CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END
		FROM pg_namespace AS n, aclexplode(n.nspacl) AS g WHERE n.oid = ANY (schemas) AND g.grantee <> n.nspowner
	LOOP
		EXECUTE format('REVOKE CREATE ON SCHEMA ruststream, ruststream_internal FROM %s CASCADE', grantee);
	END LOOP;

	-- The extension runs each subscription as its own owner.
	UPDATE ruststream_internal.subscription SET owner = n.nspowner
	FROM pg_namespace AS n WHERE n.nspname = 'ruststream';

	-- The functions of each subscription.
	FOR object IN
		SELECT oid::regprocedure FROM pg_proc
		WHERE pronamespace = 'ruststream_internal'::regnamespace AND proname ~ '^[a-z]+_[0-9]+$'
	LOOP
		EXECUTE 'DROP FUNCTION ' || object;
	END LOOP;

	-- The sequence of an identity column has the owner of its table.
	FOR object, follows IN
		SELECT o.object,
			EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = o.class AND d.objid = o.id AND d.deptype = 'i')
		FROM (
			SELECT 'SCHEMA ' || nspname, 'pg_namespace'::regclass, oid FROM pg_namespace WHERE oid = ANY (schemas)
			UNION ALL
			SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE ' WHEN 'v' THEN 'VIEW ' ELSE 'TABLE ' END || oid::regclass,
				'pg_class'::regclass, oid
			FROM pg_class WHERE relnamespace = ANY (schemas) AND relkind IN ('r', 'S', 'v')
			UNION ALL
			SELECT 'ROUTINE ' || oid::regprocedure, 'pg_proc'::regclass, oid
			FROM pg_proc WHERE pronamespace = ANY (schemas)
			UNION ALL
			SELECT CASE typtype WHEN 'd' THEN 'DOMAIN ' ELSE 'TYPE ' END || t.oid::regtype, 'pg_type'::regclass, t.oid
			FROM pg_type AS t LEFT JOIN pg_class AS c ON c.oid = t.typrelid
			WHERE typnamespace = ANY (schemas) AND typcategory <> 'A' AND coalesce(c.relkind, 'c') = 'c'
		) AS o (object, class, id)
	LOOP
		IF NOT follows THEN
			EXECUTE format('ALTER %s OWNER TO CURRENT_USER', object);
		END IF;
		EXECUTE format('ALTER EXTENSION ruststream ADD %s', object);
	END LOOP;
END $$;
