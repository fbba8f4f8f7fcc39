/*
 * Shorten a text that clients will read.
 */

-- Return the start of a text, like left.  With SQL_ASCII, left counts bytes, and clients would refuse a part of a UTF-8
-- character.
CREATE OR REPLACE FUNCTION ruststream_internal.left(value text, count integer)
RETURNS text
LANGUAGE sql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE WHEN getdatabaseencoding() = 'SQL_ASCII' AND length($1) > $2
	THEN regexp_replace(left($1, $2), E'[\\xC0-\\xFF][\\x80-\\xBF]*$', '') ELSE left($1, $2) END;
$$;
