/*
 * version: return the version of the installed schema.  "make" fills it in from the control file.
 */
CREATE OR REPLACE FUNCTION ruststream.version()
RETURNS text
LANGUAGE sql STABLE PARALLEL SAFE
AS $$ SELECT '@VERSION@'::pg_catalog.text $$;
