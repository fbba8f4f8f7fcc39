/*
 * Make the texts of tasks and errors fit for monitoring.
 *
 * The server converts each value to the client's encoding, and fails the whole query if it cannot.  A database in
 * SQL_ASCII stores any bytes, and one in WIN1252 has five that UTF-8 lacks.  So the views and "why" pass such texts
 * through readable().  They do so when they read, because the result depends on the client.  A text that the client can
 * receive stays unchanged.
 */

-- Return true if the server can send a text to this session's client.
CREATE OR REPLACE FUNCTION ruststream_internal.is_sendable(value text)
RETURNS boolean
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN convert_to(value, pg_client_encoding()) IS NOT NULL;
EXCEPTION
	WHEN data_exception THEN
		RETURN false;
END $$;

/*
 * Write each byte that the client cannot receive in hexadecimal, after "prefix".  Unlike a replacement character, that
 * keeps different ids and names apart.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.escape_bytes(value text, prefix text)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	-- A run of valid characters of several bytes in UTF-8.
	multibyte CONSTANT pg_catalog.text := E'(?:[\\xC2-\\xDF][\\x80-\\xBF]'
		|| E'|(?:\\xE0[\\xA0-\\xBF]|\\xED[\\x80-\\x9F]|[\\xE1-\\xEC\\xEE\\xEF][\\x80-\\xBF])[\\x80-\\xBF]'
		|| E'|(?:\\xF0[\\x90-\\xBF]|\\xF4[\\x80-\\x8F]|[\\xF1-\\xF3][\\x80-\\xBF])[\\x80-\\xBF]{2})+';
	result pg_catalog.text COLLATE pg_catalog."C" := value;
	characters pg_catalog.text[];
	symbol pg_catalog.text COLLATE pg_catalog."C";
BEGIN
	IF pg_client_encoding() = getdatabaseencoding() OR ruststream_internal.is_sendable(value) THEN
		RETURN value;
	END IF;

	-- Here, the same byte can be part of a character in one place, and invalid in another.  So take the characters out,
	-- escape the rest, and put them back.  The byte 255, which UTF-8 never uses, keeps their places.
	IF getdatabaseencoding() = 'SQL_ASCII' AND pg_client_encoding() = 'UTF8' THEN
		characters := ARRAY(SELECT m[1] FROM regexp_matches(result, multibyte, 'g') AS m);
		result := regexp_replace(replace(result, chr(255), prefix || 'ff'), multibyte, chr(255), 'g');
		FOR code IN 128 .. 254 LOOP
			CONTINUE WHEN strpos(result, chr(code)) = 0;
			result := replace(result, chr(code), prefix || to_hex(code));
		END LOOP;
		RETURN (
			SELECT string_agg(concat(p.escaped, p.kept), '' ORDER BY p.number)
			FROM unnest(string_to_array(result, chr(255)), characters) WITH ORDINALITY AS p (escaped, kept, number));
	END IF;

	FOR symbol IN SELECT DISTINCT string_to_table(regexp_replace(result, '[[:ascii:]]+', '', 'g'), NULL) LOOP
		IF NOT ruststream_internal.is_sendable(symbol) THEN
			result := replace(result, symbol, regexp_replace(encode(convert_to(symbol, getdatabaseencoding()), 'hex'),
				'..', replace(prefix, E'\\', E'\\\\') || E'\\&', 'g'));
		END IF;
	END LOOP;
	RETURN result;
END $$;

-- Return a text that the client can receive.  If it has more than "count" characters, return those and three dots.
CREATE OR REPLACE FUNCTION ruststream_internal.readable(value text, count integer DEFAULT 2147483647)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	IF octet_length(value) > count AND octet_length(left(value, count)) < octet_length(value) THEN
		value := ruststream_internal.left(value, count) || '...';
	END IF;
	IF pg_client_encoding() = getdatabaseencoding() THEN
		RETURN value; -- Save a call in the usual case.
	END IF;
	RETURN ruststream_internal.escape_bytes(value, E'\\x');
END $$;

-- Return the same for the whole text of a JSON value, which stays valid.
CREATE OR REPLACE FUNCTION ruststream_internal.readable_json(value text)
RETURNS text
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN ruststream_internal.escape_bytes(value, E'\\\\x');
END $$;

-- Return a statement that the client can receive.  Its string constants keep their values, so it finds the same task.
CREATE OR REPLACE FUNCTION ruststream_internal.readable_statement(statement text)
RETURNS text
LANGUAGE sql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
SELECT CASE WHEN ruststream_internal.is_sendable($1) THEN $1 ELSE (
	-- quote_literal has written the E already if the constant has a backslash.
	SELECT string_agg(CASE WHEN t.token[1] LIKE '''%' AND NOT ruststream_internal.is_sendable(t.token[1])
		THEN 'E' ELSE '' END || ruststream_internal.readable(t.token[1]), '' ORDER BY t.number)
	FROM regexp_matches($1 COLLATE "C", 'E?(?:''[^'']*'')+|"[^"]*"|[^''"E]+|.', 'g')
		WITH ORDINALITY AS t (token, number)) END;
$$;
