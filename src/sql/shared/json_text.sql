/*
 * Print jsonb in limited time and memory.
 *
 * jsonb stores the number 1e131000 in a few bytes, but prints all its digits.  So the text of a small payload can
 * exceed the limit of 1 GB, and fail each query that shows its task.
 */

/*
 * Return true if the text of a value may be far larger than the value.  No float of another language causes that.  A
 * value that is nested very deeply counts too, because the search in it could overflow the stack.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.may_expand(value jsonb)
RETURNS boolean
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
SET jit = off
AS $$
DECLARE
	extreme CONSTANT pg_catalog.jsonpath := 'strict $.** ? (@ > 1e400 || @ < -1e400 || @ > -1e-400 && @ < 1e-400)';
BEGIN
	IF jsonb_path_exists(value, 'strict $.**{1000}') THEN
		RETURN true;
	ELSIF NOT jsonb_path_exists(value, extreme) THEN
		RETURN false;
	END IF;
	-- Zero is short, unless it was written like 0e-16000.  jsonb_path_query would take quadratic time for many zeros.
	RETURN EXISTS (
		SELECT FROM (SELECT jsonb_array_elements(jsonb_path_query_array(value, extreme))::numeric) AS found (n)
		WHERE found.n <> 0 OR scale(found.n) > 400);
END $$;

/*
 * Return the first "count" characters of a value's text, without computing the rest.  Members that are nested very
 * deeply appear as three dots.  Only the recursion passes "depth".
 */
CREATE OR REPLACE FUNCTION ruststream_internal.json_start(value jsonb, count integer, depth integer DEFAULT 0)
RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	whole CONSTANT pg_catalog.jsonb := value #> '{}'; -- decompress it only once
	size CONSTANT bigint := pg_column_size(whole);
	kind CONSTANT pg_catalog.text := jsonb_typeof(whole);
	key pg_catalog.text;
	label pg_catalog.text;
	members pg_catalog.text[] := '{}';
	used integer := 1;
BEGIN
	IF kind = 'string' THEN
		RETURN left(to_json(left(whole #>> '{}', count))::text, count);
	ELSIF kind NOT IN ('array', 'object') OR size < 256 THEN
		RETURN left(whole::text, count);
	ELSIF size < greatest(65536, count) AND NOT ruststream_internal.may_expand(whole) THEN
		RETURN left(whole::text, count);
	ELSIF depth >= 100 OR depth > 2 AND depth * size > 100000000 THEN -- each level holds a copy
		RETURN left('...', count);
	END IF;

	IF kind = 'array' THEN
		FOR i IN 0 .. jsonb_array_length(whole) - 1 LOOP
			EXIT WHEN used > count + 1;
			members[i + 1] := ruststream_internal.json_start(whole -> i, greatest(count - used, 0), depth + 1);
			used := used + length(members[i + 1]) + 2;
		END LOOP;
		RETURN left('[' || array_to_string(members, ', ') || ']', count);
	END IF;
	FOR key IN SELECT jsonb_object_keys(whole) LOOP
		label := to_json(left(key, count))::text || ': ';
		members := members
			|| (label || ruststream_internal.json_start(whole -> key, greatest(count - used, 0), depth + 1));
		used := used + length(members[cardinality(members)]) + 2;
		EXIT WHEN used > count + 1;
	END LOOP;
	RETURN left('{' || array_to_string(members, ', ') || '}', count);
END $$;

-- Return the text of a payload, or its first 100,000 characters if it may expand.
CREATE OR REPLACE FUNCTION ruststream_internal.payload_text(payload jsonb)
RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF ruststream_internal.may_expand(payload) THEN
		RETURN ruststream_internal.json_start(payload, 100000);
	END IF;
	RETURN payload::text;
END $$;

-- Return the text of headers, which is valid JSON.  If they may expand, keep only the members that are strings.
CREATE OR REPLACE FUNCTION ruststream_internal.headers_text(headers jsonb)
RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF NOT ruststream_internal.may_expand(headers) THEN
		RETURN headers::text;
	END IF;
	RETURN (
		SELECT coalesce(jsonb_object_agg(h.key, h.value), '{}')::text
		FROM jsonb_each(CASE jsonb_typeof(headers) WHEN 'object' THEN headers END) AS h
		WHERE jsonb_typeof(h.value) = 'string');
END $$;
