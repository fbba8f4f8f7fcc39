/*
 * Make pg_dump include the rows of these tables.  The plain edition needs this only if pg_tle installs it as an
 * extension.  Otherwise the calls raise feature_not_supported.
 */

DO $$
BEGIN
	PERFORM pg_extension_config_dump('ruststream.queue', '');
	PERFORM pg_extension_config_dump('ruststream.subscription', '');
	PERFORM pg_extension_config_dump('ruststream.subscription_id', '');
	PERFORM pg_extension_config_dump('ruststream.schedule', '');
EXCEPTION
	WHEN feature_not_supported THEN
		NULL;
END $$;
