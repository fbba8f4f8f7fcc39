/*
 * PostgreSQL runs no update script if an extension already has the target version.  This script changes only the name
 * of the version, so that an earlier build can get the objects of this one.  Run both commands in one transaction:
 *
 *	ALTER EXTENSION @EXTENSION@ UPDATE TO '@VERSION@-dev';
 *	ALTER EXTENSION @EXTENSION@ UPDATE;
 */

-- complain if the script is sourced in psql rather than run by ALTER EXTENSION
\echo Use "ALTER EXTENSION @EXTENSION@ UPDATE TO '@VERSION@-dev'" to load this file. \quit
