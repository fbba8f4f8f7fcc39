/*
 * ruststream, the plain SQL edition: any table a transactional task queue, on a PostgreSQL
 * server (13 or later) that cannot load a C extension.
 *
 * Install it as a role that may create a schema: psql -f ruststream.sql
 *
 * "make plain" concatenates the script from the files of src/sql.
 */
BEGIN;
SET LOCAL search_path = pg_catalog;
SET LOCAL client_min_messages = warning;
SET LOCAL check_function_bodies = off;
