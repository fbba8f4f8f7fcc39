/*
 * Read and change the headers of dead letters, whatever a user has stored in them.
 *
 * The type json accepts escapes that have no text, such as \u0000 or half of a surrogate pair.  Its
 * operators fail if such an escape is anywhere in the value.  So these functions replace each \u by
 * another escape, and put it back afterwards.
 *
 * Citus allows only immutable functions of a column in an UPDATE.
 */

-- Return a header as text, or NULL if it is missing or has no text, or if the headers are nested too deeply.
CREATE OR REPLACE FUNCTION ruststream_internal.header(headers json, name text)
RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN replace((replace(headers::text, E'\\u', E'\\bruststream')::json -> name)::text,
		E'\\bruststream', E'\\u')::json #>> '{}';
EXCEPTION
	WHEN data_exception OR program_limit_exceeded THEN
		RETURN NULL;
END $$;

/*
 * Return the headers without those that "removed" names, and with the members of the object "added".
 * Either argument may be NULL.  Headers that are not an object remain unchanged.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.change_headers(headers json, removed text[], added json)
RETURNS json
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF json_typeof(headers) <> 'object' OR num_nulls(headers, added) = 2 THEN
		RETURN headers;
	END IF;
	-- A reason may contain our own escape.  Spell that differently, so that it does not become \u.
	added := replace(added::text, E'\\bruststream', E'\\b\\u0072uststream')::json;
	RETURN (SELECT replace(coalesce(json_object_agg(h.key, h.value)::text, '{}'), E'\\bruststream', E'\\u')
		FROM (SELECT * FROM json_each(replace(headers::text, E'\\u', E'\\bruststream')::json) AS o
			  WHERE o.key <> ALL (coalesce(removed, '{}'))
			  UNION ALL SELECT * FROM json_each(added)) AS h);
END $$;

/*
 * Return the header that ruststream.release adds with a delay, as the text of an object.  Its value has the end of the
 * lease in seconds since 1970, a space, and the reason.  It describes only that lease, so no claim needs to remove it.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.release_header(locked_until timestamptz, reason text)
RETURNS text
LANGUAGE sql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
SELECT jsonb_build_object(
	'ruststream-released', concat(extract(epoch FROM locked_until), ' ', left(reason, 1024)))::text
$$;

/*
 * Return the reason, which may be empty, if a row's lease comes from ruststream.release.  Return NULL if a worker got
 * the lease.  Only in that case does a lease mean that the task runs, and its expiry that the worker was lost.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.release_reason(headers text, locked_until timestamptz)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	prefix pg_catalog.text := concat(extract(epoch FROM locked_until), ' ');
	header pg_catalog.text;
BEGIN
	IF strpos(headers, prefix) > 0 THEN -- Most rows need no parsing.
		header := ruststream_internal.header(headers::json, 'ruststream-released');
	END IF;
	RETURN CASE WHEN starts_with(header, prefix) THEN substr(header, length(prefix) + 1) END;
END $$;
