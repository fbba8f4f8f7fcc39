/*
 * The handler "clash", whose COMMIT fails with 40001 as it can at serializable.  The payload says how many starts fail.
 * Sequences count the starts and their sessions, because they survive a rollback.
 */
CREATE SEQUENCE starts;
CREATE SEQUENCE sessions;
CREATE SEQUENCE last_pid;
CREATE TABLE conflict ();

-- The plain edition checks the constraints before it commits, so defer the error again each time.
CREATE FUNCTION fail_at_commit() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE
	callers text;
BEGIN
	GET DIAGNOSTICS callers = PG_CONTEXT;
	IF callers !~ 'SET CONSTRAINTS' THEN
		RAISE serialization_failure;
	END IF;
	SET CONSTRAINTS ALL DEFERRED;
	INSERT INTO conflict DEFAULT VALUES;
	RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON conflict INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION fail_at_commit();

CREATE FUNCTION clash(payload jsonb) RETURNS void LANGUAGE sql AS $$
SELECT nextval('sessions'), setval('last_pid', pg_backend_pid()) FROM last_pid WHERE last_value <> pg_backend_pid();
INSERT INTO conflict SELECT WHERE nextval('starts') <= payload::integer;
$$;
