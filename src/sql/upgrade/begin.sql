/*
 * Update the extension @EXTENSION@ from any earlier version.  "make" concatenates this script from the files of
 * src/sql, like the install script.
 *
 * The steps change the tables and types.  The files of a new installation then replace all routines, views and
 * triggers, and reset their privileges.  So those objects need no step, except for the triggers of node_definition
 * (extension/nodes.sql).  obsolete.sql drops the routines and views that remain, and privileges.sql repeats the
 * administrator's grants.
 */

-- complain if the script is sourced in psql rather than run by ALTER EXTENSION
\echo Use "ALTER EXTENSION @EXTENSION@ UPDATE" to load this file. \quit

SELECT ruststream_internal.check_library('@EXTENSION@');
