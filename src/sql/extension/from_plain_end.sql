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
	FOR queue IN SELECT relation FROM ruststream.queue JOIN pg_class ON oid = relation WHERE wake LOOP
		EXECUTE format('CREATE OR REPLACE TRIGGER ruststream_wake AFTER INSERT ON %s FOR EACH STATEMENT EXECUTE FUNCTION ruststream.wake()', queue);
	END LOOP;
END $$;

-- Changes are recorded from now on, even for a subscription that is broken.  If it is not broken, resume also
-- records the dependencies between the followed table, its triggers and the change queue.
DO $$
DECLARE
	s ruststream.subscription;
	event text[];
BEGIN
	FOR s IN SELECT o.* FROM ruststream.subscription AS o JOIN pg_class AS c ON c.oid = o.source LOOP
		FOREACH event SLICE 1 IN ARRAY ARRAY[
			['changes', 'AFTER INSERT OR UPDATE OR DELETE', 'ROW'], ['truncate', 'BEFORE TRUNCATE', 'STATEMENT']]
		LOOP
			EXECUTE format('CREATE TRIGGER %I %s ON %s FOR EACH %s EXECUTE FUNCTION ruststream.record_change(%L)',
				left(format('ruststream_%s', s.name), 54) || '_' || event[1], event[2], s.source, event[3], s.name);
		END LOOP;
		BEGIN
			UPDATE ruststream.subscription SET database = 0 WHERE id = s.id;
			PERFORM ruststream.resume(s.name);
			IF s.paused THEN
				PERFORM ruststream.pause(s.name);
			END IF;
		EXCEPTION
			WHEN OTHERS THEN
				RAISE WARNING 'subscription "%" cannot deliver: %', s.name, SQLERRM;
		END;
	END LOOP;
END $$;
