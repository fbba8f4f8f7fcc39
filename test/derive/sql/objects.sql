-- The objects of both extensions, and their privileges.
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE ext_user;
RESET client_min_messages;

--
-- Objects
--
-- All objects are in our two schemas, which contain nothing else.
SELECT classid::regclass AS kind, count(*) > 0 AS some,
    count(*) FILTER (WHERE identity !~ '^ruststream([._]|$)') AS elsewhere
FROM pg_depend, pg_identify_object(classid, objid, 0)
WHERE refclassid = 'pg_extension'::regclass AND deptype = 'e'
    AND refobjid IN (SELECT oid FROM pg_extension WHERE extname ~ '^ruststream')
GROUP BY 1 ORDER BY classid::regclass::text;

-- Relations that every role may use.  test/t/documentation/interface.pl checks the functions.
SELECT relname AS readable, relkind
FROM pg_class
WHERE relnamespace::regnamespace::text ~ '^ruststream' AND relkind IN ('r', 'v', 'S')
    AND has_table_privilege('ext_user', oid, 'SELECT, INSERT, UPDATE, DELETE')
ORDER BY 1;
SELECT has_schema_privilege('ext_user', 'ruststream', 'USAGE') AS usage,
    has_schema_privilege('ext_user', 'ruststream', 'CREATE') AS "create";

-- SECURITY DEFINER functions set their search path.  Views that hide rows are security barriers.
-- Objects of the interface have comments.
SELECT proname, proconfig FROM pg_proc WHERE pronamespace::regnamespace::text ~ '^ruststream' AND prosecdef ORDER BY proname;
SELECT relname FROM pg_class
WHERE relnamespace::regnamespace::text ~ '^ruststream' AND relkind = 'v'
    AND NOT coalesce(reloptions @> '{security_barrier=true}', false);
SELECT proname FROM pg_proc
WHERE pronamespace = 'ruststream'::regnamespace
    AND obj_description(oid, 'pg_proc') IS NULL;
SELECT relname FROM pg_class
WHERE relnamespace = 'ruststream'::regnamespace AND relkind IN ('r', 'v')
    AND obj_description(oid, 'pg_class') IS NULL;

-- A dump contains the tables that carry our rows, and the sequence of their ids.
SELECT unnest(extconfig)::regclass FROM pg_extension WHERE extname ~ '^ruststream' ORDER BY 1;

--
-- ALTER DEFAULT PRIVILEGES does not matter
--
CREATE VIEW granted AS
SELECT o.object, coalesce(r.rolname, 'PUBLIC') AS grantee, g.privilege_type, g.is_grantable
FROM (
    SELECT 'schema', nspname::text, nspowner, nspacl FROM pg_namespace
    UNION ALL
    SELECT 'relation', oid::regclass::text, relowner, relacl FROM pg_class
    UNION ALL
    SELECT 'function', oid::regprocedure::text, proowner, coalesce(proacl, acldefault('f', proowner)) FROM pg_proc
    UNION ALL
    SELECT 'type', oid::regtype::text, typowner, coalesce(typacl, acldefault('T', typowner)) FROM pg_type
) AS o (kind, object, owner, acl), aclexplode(o.acl) AS g LEFT JOIN pg_roles AS r ON r.oid = g.grantee
WHERE object ~ '^ruststream(_internal)?(\.|$)' AND g.grantee <> o.owner;

CREATE TABLE granted_before AS SELECT * FROM granted;
SELECT object, grantee, privilege_type FROM granted_before
WHERE privilege_type NOT IN ('EXECUTE', 'SELECT') AND object !~ '^ruststream\w*\.\w+\[\]$'
  AND object NOT IN (SELECT oid::regclass::text FROM pg_class)
   OR grantee <> 'PUBLIC' OR is_grantable
ORDER BY 1, 2, 3;

BEGIN;
SET client_min_messages = error;
DROP EXTENSION ruststream CASCADE;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO ext_user WITH GRANT OPTION;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SEQUENCES TO ext_user;
ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO ext_user;
ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO ext_user;
ALTER DEFAULT PRIVILEGES REVOKE ALL ON FUNCTIONS FROM PUBLIC;
ALTER DEFAULT PRIVILEGES GRANT ALL ON TYPES TO ext_user;
ALTER DEFAULT PRIVILEGES REVOKE ALL ON TYPES FROM PUBLIC;
CREATE EXTENSION ruststream_derive CASCADE;
RESET client_min_messages;
SELECT 'more' AS what, * FROM (TABLE granted EXCEPT TABLE granted_before) AS m
UNION ALL
SELECT 'less', * FROM (TABLE granted_before EXCEPT TABLE granted) AS l;
ROLLBACK;

DROP VIEW granted;
DROP TABLE granted_before;
DROP ROLE ext_user;
