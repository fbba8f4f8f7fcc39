/*
 * The last step of the move from the plain edition: adapt the existing queues and subscriptions to the
 * extension.
 */

-- The former owner could write any value into the table, but the library relies on the ranges.
SELECT ruststream_internal.check_options(s) FROM ruststream_internal.subscription AS s;

-- Store the system identifier, which the plain edition may not have been allowed to read.  Add the triggers that wake
-- workers.
UPDATE ruststream_internal.subscription SET system_identifier = c.system_identifier
FROM pg_control_system() AS c WHERE subscription.system_identifier = 0;

DO $$
DECLARE
	queue pg_catalog.regclass;
BEGIN
	FOR queue IN SELECT relation FROM ruststream_internal.queue JOIN pg_class ON oid = relation
		WHERE relnamespace NOT IN ('ruststream'::regnamespace, 'ruststream_internal'::regnamespace)
	LOOP
		EXECUTE format('CREATE OR REPLACE TRIGGER ruststream_wake AFTER INSERT ON %s '
			'FOR EACH STATEMENT EXECUTE FUNCTION ruststream.wake()', queue);
	END LOOP;
END $$;
