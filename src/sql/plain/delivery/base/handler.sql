/*
 * The functions that tell a handler about its delivery.
 *
 * Twin: src/backend/delivery/base/handler.c
 */

CREATE OR REPLACE FUNCTION ruststream.delivery()
RETURNS ruststream.delivery
LANGUAGE sql
AS $$
SELECT CASE WHEN pg_catalog.current_setting('ruststream_session.delivery', true) OPERATOR(pg_catalog.<>) ''
	THEN pg_catalog.current_setting('ruststream_session.delivery')::ruststream.delivery END;
$$;

-- Read only the attempt, because jsonb may refuse the headers.
CREATE OR REPLACE FUNCTION ruststream.attempt()
RETURNS integer
LANGUAGE sql
AS $$
SELECT CASE WHEN pg_catalog.current_setting('ruststream_session.attempt', true) OPERATOR(pg_catalog.<>) ''
	THEN pg_catalog.current_setting('ruststream_session.attempt')::integer END;
$$;
