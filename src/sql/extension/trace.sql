/*
 * Return the mappings of a view: for each use of a table, queries from its changed rows to a superset of the affected keys.
 * backend/trace/trace.h explains how.  Call it, and run the queries, with search_path = pg_catalog, pg_temp.
 *
 *	source			the table
 *	key_columns		the columns of the key that the query returns, in their base types and never NULL; empty: not traced
 *	query			reads "changed" (old and new rows of the source), tables, and "old_OID" (waiting old rows of a table)
 *	reason			why key_columns is not the whole key
 *	read_tables, read_columns	the columns that the query reads
 *
 * The result depends on names, and on the NOT NULL constraints of the columns of an IN.
 *
 * Errors: 42809 not a view, 42501 no privilege to read it, 42703 no such column, 22023 an empty key.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.trace(view regclass, key name[])
RETURNS SETOF ruststream_internal.mapping
LANGUAGE c STABLE STRICT
AS 'MODULE_PATHNAME', 'rs_sql_trace';
