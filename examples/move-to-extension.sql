-- Remove the plain SQL edition from a database, so that a superuser can create the extension there.  Read "Move to the
-- extension" in docs/editions/plain-sql.md first.  Run this file with psql -X, as the edition's owner.
--
-- PostgreSQL drops all objects that depend on the edition.  So this file first saves your dependent functions and
-- views, and the output of definitions(), in restore-DATABASE.sql.  If another kind of object depends on the edition,
-- an error names the object.  This file is one transaction, so an error leaves the database unchanged.
\set ON_ERROR_STOP on
\set file restore- :DBNAME .sql

BEGIN;
SET LOCAL search_path = pg_catalog, pg_temp;
SET LOCAL client_min_messages = warning;
SET LOCAL DateStyle = ISO;
SET LOCAL jit = off;

DO $$
DECLARE
    owner name := (SELECT pg_get_userbyid(nspowner) FROM pg_namespace WHERE nspname = 'ruststream');
BEGIN
    IF to_regclass('ruststream_internal.spare') IS NULL THEN
        RAISE undefined_object USING MESSAGE = 'this database does not have the plain SQL edition of ruststream';
    END IF;
    -- The owner can replace the edition's functions, so no other role may call them here.  Check the role that has
    -- logged in too, because those functions could run RESET SESSION AUTHORIZATION.
    IF session_user <> owner OR current_user <> owner
        OR (SELECT pg_get_userbyid(usesysid) FROM pg_stat_get_activity(pg_backend_pid())) IS DISTINCT FROM owner
    THEN
        RAISE insufficient_privilege USING
            MESSAGE = 'only the owner of the plain SQL edition can run this file',
            HINT = format('Log in as %I.', owner);
    END IF;
    IF (SELECT count(DISTINCT key) FROM ruststream_internal.spare)
        > (SELECT count(*) FROM ruststream_internal.queue) + (SELECT count(*) FROM ruststream_internal.subscription)
    THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = 'the restore of the plain SQL edition is incomplete',
            HINT = 'Run SELECT ruststream.resume() first.';
    END IF;
END $$;

-- The edition's own objects, and their parts, such as indexes and triggers.  The edition lists its public objects,
-- because a role named ruststream creates objects in the same schema.
CREATE TEMPORARY TABLE edition ON COMMIT DROP AS
WITH RECURSIVE object (class, id, schema, is_part) AS (
    SELECT d.classid, d.objid, n.nspname, false
    FROM pg_namespace AS n JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (n.tableoid, n.oid)
    WHERE n.nspname = 'ruststream_internal' OR n.nspname = 'ruststream' AND (d.classid = 'pg_default_acl'::regclass
        OR (pg_identify_object(d.classid, d.objid, 0)).identity = ANY (ruststream_internal.public_objects()))
    UNION
    SELECT d.classid, d.objid, o.schema, true
    FROM object AS o JOIN pg_depend AS d ON (d.refclassid, d.refobjid) = (o.class, o.id)
    WHERE d.deptype IN ('a', 'i'))
TABLE object
UNION ALL
-- The edition's triggers on a queue's table.  The extension creates its own when it attaches the table.
SELECT tableoid, oid, 'ruststream_internal', false
FROM pg_trigger WHERE tgfoid IN (to_regprocedure('ruststream_internal.report_backdated()'),
    to_regprocedure('ruststream_internal.refuse_reopening()'))
UNION ALL
SELECT tableoid, oid, nspname, false FROM pg_namespace WHERE nspname IN ('ruststream', 'ruststream_internal');

-- The dependencies between whole objects.  An internal part, such as a view's rule or row type, stands for its whole.
CREATE TEMPORARY TABLE dependency ON COMMIT DROP AS
SELECT coalesce(whole.refclassid, d.classid) AS class, coalesce(whole.refobjid, d.objid) AS id,
    coalesce(whole.refobjsubid, d.objsubid) AS attnum, d.refclassid AS on_class, d.refobjid AS on_id,
    false AS is_part
FROM pg_depend AS d
    LEFT JOIN pg_depend AS whole
        ON (whole.classid, whole.objid, whole.objsubid, whole.deptype) = (d.classid, d.objid, d.objsubid, 'i')
WHERE d.deptype <> 'i'
UNION
SELECT classid, objid, objsubid, refclassid, refobjid, true FROM pg_depend WHERE deptype = 'i';
DELETE FROM dependency WHERE (class, id) = (on_class, on_id);
ANALYZE edition, dependency;

-- Your objects that would be dropped.  Each has a greater depth than the objects that it uses.
CREATE TEMPORARY TABLE dependent ON COMMIT DROP AS
WITH RECURSIVE object (class, id, attnum, is_part, depth) AS (
    SELECT class, id, 0, is_part, 0 FROM edition
    UNION
    SELECT d.class, d.id, d.attnum, d.is_part, o.depth + 1
    FROM object AS o JOIN dependency AS d ON (d.on_class, d.on_id) = (o.class, o.id)
    WHERE o.attnum = 0 AND (d.class, d.id) NOT IN (SELECT class, id FROM edition)
        AND o.depth < 1000) -- views can use each other in a circle
SELECT class, id, attnum, max(depth) AS depth FROM object WHERE depth > 0 AND NOT is_part GROUP BY class, id, attnum;

-- The functions and views among them.
CREATE TEMPORARY TABLE saved ON COMMIT DROP AS
SELECT d.class, d.id, d.depth, 'ROUTINE' AS kind, 'ROUTINE' AS grant_kind, p.oid::regprocedure::text AS name,
    p.proowner AS owner, coalesce(p.proacl, acldefault('f', p.proowner)) AS acl,
    pg_get_functiondef(p.oid) || ';' AS definition
FROM dependent AS d JOIN pg_proc AS p ON (p.tableoid, p.oid) = (d.class, d.id)
WHERE p.prokind <> 'a' AND p.pronamespace <> 'ruststream'::regnamespace
UNION ALL
SELECT d.class, d.id, d.depth, 'VIEW', 'TABLE', c.oid::regclass::text,
    c.relowner, coalesce(c.relacl, acldefault('r', c.relowner)),
    format(E'CREATE VIEW %s%s AS\n%s',
        c.oid::regclass, ' WITH (' || array_to_string(c.reloptions, ', ') || ')', pg_get_viewdef(c.oid))
FROM dependent AS d JOIN pg_class AS c ON (c.tableoid, c.oid, 0) = (d.class, d.id, d.attnum)
WHERE c.relkind = 'v' AND c.relpersistence <> 't' AND c.relnamespace <> 'ruststream'::regnamespace;

CREATE TEMPORARY TABLE privilege ON COMMIT DROP AS
SELECT s.class, s.id, NULL::name AS attname, g.* FROM saved AS s, aclexplode(s.acl) AS g
UNION ALL
SELECT s.class, s.id, a.attname, g.*
FROM saved AS s JOIN pg_attribute AS a ON s.kind = 'VIEW' AND a.attrelid = s.id, aclexplode(a.attacl) AS g;

DO $$
DECLARE
    obstacles text;
BEGIN
    SELECT string_agg(DISTINCT pg_describe_object(class, id, attnum) || ' ' || reason, E'\n') INTO obstacles
    FROM (
        SELECT class, id, attnum, 'would be dropped with the edition'
        FROM dependent WHERE (class, id) NOT IN (SELECT class, id FROM saved)
        UNION ALL
        SELECT class, id, d.attnum, 'was added to the edition'
        FROM edition AS e JOIN dependency AS d USING (class, id)
        WHERE e.is_part AND (d.on_class, d.on_id) NOT IN (SELECT class, id FROM edition)
        UNION ALL
        SELECT c.tableoid, c.oid, 0, 'was added to the edition' -- each of the edition's own tables has a guard
        FROM pg_class AS c
        WHERE c.relnamespace = 'ruststream_internal'::regnamespace AND c.relkind IN ('r', 'p', 'm', 'f')
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = 'guard')
        UNION ALL
        SELECT class, id, 0, 'uses an internal object, which the extension may lack'
        FROM saved JOIN dependency AS d USING (class, id)
        WHERE (d.on_class, d.on_id) IN (SELECT class, id FROM edition WHERE schema = 'ruststream_internal')
        UNION ALL
        SELECT class, id, 0, 'is tied to an extension'
        FROM saved JOIN dependency AS d USING (class, id) WHERE d.on_class = 'pg_extension'::regclass
        UNION ALL
        -- Creating an object can run its owner's code, such as the CHECK of a domain in a constant.  So that role
        -- must already have our privileges.
        SELECT class, id, 0, 'belongs to another role'
        FROM saved WHERE NOT (pg_has_role(owner, 'USAGE') AND pg_has_role(owner, current_user, 'USAGE'))
        UNION ALL
        SELECT c.tableoid, c.oid, 0, 'is a queue of another role'
        FROM ruststream_internal.queue AS q JOIN pg_class AS c ON c.oid = q.relation
        WHERE NOT pg_has_role(c.relowner, 'USAGE')
        UNION ALL
        SELECT class, id, 0, 'has a privilege that another role has granted'
        FROM saved JOIN privilege USING (class, id) WHERE grantor <> owner
        UNION ALL
        SELECT class, id, 0, 'has a security label' FROM saved JOIN pg_seclabel ON (classoid, objoid) = (class, id)
    ) AS obstacle (class, id, attnum, reason);

    IF obstacles IS NOT NULL THEN
        RAISE dependent_objects_still_exist USING
            MESSAGE = 'the move cannot restore some of your objects',
            DETAIL = obstacles,
            HINT = 'Change or drop these objects, and run this file again.';
    END IF;
END $$;

-- Write the file.  Each REVOKE removes the default privileges, which you may have revoked from the original.
SELECT statement FROM (
    SELECT 1, 0, format('SET client_encoding = %L; SET search_path = pg_catalog; SET check_function_bodies = off;',
        pg_client_encoding())
    UNION ALL
    SELECT 2, depth, definition FROM saved
    UNION ALL
    SELECT 3, depth, format('ALTER %s %s OWNER TO %s;', kind, name, owner::regrole) FROM saved
    UNION ALL
    SELECT 4, depth, format('REVOKE ALL ON %s %s FROM %s;', grant_kind, name, concat_ws(', ', 'PUBLIC', owner::regrole,
        (SELECT string_agg(DISTINCT nullif(grantee, 0)::regrole::text, ', ')
            FROM pg_default_acl, aclexplode(defaclacl))))
    FROM saved
    UNION ALL
    SELECT 5, depth, format('GRANT %s%s ON %s %s TO %s%s;', privilege_type, ' (' || quote_ident(attname) || ')',
        grant_kind, name, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
        CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)
    FROM saved JOIN privilege USING (class, id)
    UNION ALL
    SELECT 6, depth, format('COMMENT ON %s %s IS %L;', CASE objsubid WHEN 0 THEN kind ELSE 'COLUMN' END,
        (pg_identify_object(class, id, objsubid)).identity, description)
    FROM saved JOIN pg_description ON (classoid, objoid) = (class, id)
    UNION ALL
    SELECT 7, 0, 'RESET search_path; RESET check_function_bodies;'
    UNION ALL
    SELECT 8, number, statement FROM ruststream.definitions() WITH ORDINALITY AS d (statement, number)
) AS line (step, number, statement)
ORDER BY step, number, statement
\g (format=unaligned tuples_only=on) :file

-- Try the file while the edition still exists.  This finds a missing privilege or a broken definition, for example.
SAVEPOINT trial;
SELECT format('DROP %s %s', kind, name) FROM saved ORDER BY depth DESC \gexec
\out /dev/null
\include :file
\out
ROLLBACK TO trial;

DROP SCHEMA ruststream, ruststream_internal CASCADE;
COMMIT;
\echo Removed the plain SQL edition. Let a superuser create the extension, and then run :file
