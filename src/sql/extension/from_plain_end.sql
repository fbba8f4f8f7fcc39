/*
 * The last step of the move from the plain edition: adapt the existing queues and subscriptions to the
 * extension.
 */

-- Store the system identifier, which the plain edition may not have been allowed to read.  Add the triggers that wake
-- workers.
UPDATE ruststream.subscription SET system_identifier = c.system_identifier
FROM pg_control_system() AS c WHERE subscription.system_identifier = 0;

DO $$
DECLARE
	queue regclass;
BEGIN
	FOR queue IN SELECT relation FROM ruststream.queue JOIN pg_class ON oid = relation WHERE wake AND oid <> 'ruststream.schedule'::regclass LOOP
		EXECUTE format('CREATE OR REPLACE TRIGGER ruststream_wake AFTER INSERT ON %s FOR EACH STATEMENT EXECUTE FUNCTION ruststream.wake()', queue);
	END LOOP;

	-- Every role may use the row types of the extension's tables and views.
	EXECUTE (SELECT format('GRANT USAGE ON TYPE %s TO PUBLIC', string_agg(c.reltype::regtype::text, ', ')) FROM pg_class AS c
		WHERE c.relnamespace = 'ruststream'::regnamespace AND c.relkind IN ('r', 'v'));
END $$;

-- Create the triggers that record changes.  resume does so for a subscription that seems to be copied.
DO $$
DECLARE
	s record;
BEGIN
	FOR s IN SELECT v.id, v.name, v.paused, v.copied FROM ruststream.internal_subscription AS v
		JOIN ruststream.subscription AS o ON o.id = v.id JOIN pg_class AS c ON c.oid = o.source
	LOOP
		BEGIN
			UPDATE ruststream.subscription SET database = 0 WHERE id = s.id;
			PERFORM ruststream.resume(s.name);
			PERFORM ruststream.pause(s.name) WHERE s.paused;
			UPDATE ruststream.subscription SET database = 0 WHERE id = s.id AND s.copied;
		EXCEPTION
			WHEN OTHERS THEN
				RAISE USING ERRCODE = SQLSTATE, MESSAGE = format('subscription "%s" could not record changes: %s', s.name, SQLERRM),
					HINT = 'Fix the subscription, or unsubscribe it. Then move to the extension again.';
		END;
	END LOOP;
END $$;
