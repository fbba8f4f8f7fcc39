/*
 * The install script of the extension.  "make" concatenates it from the files of src/sql.
 */

-- complain if the script is sourced in psql rather than run by CREATE EXTENSION
\echo Use "CREATE EXTENSION ruststream" to load this file. \quit

-- This fails if a schema exists, so CREATE OR REPLACE never takes over another role's object.
CREATE SCHEMA ruststream;
CREATE SCHEMA ruststream_internal;
