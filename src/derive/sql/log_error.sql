/*
 * Log an error that an event trigger catches, because it must not fail the user's command.
 *
 * The client must not get the message, which may be about another role's subscription.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.log_error(code text, message text, consequence text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
SET client_min_messages = error
AS $$
BEGIN
	RAISE LOG 'ruststream %: %', consequence, message USING ERRCODE = code;
END $$;
