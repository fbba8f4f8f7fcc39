-- Creating a trigger evaluates the constant parts of partition keys.  A hostile role gains nothing from that.
\set VERBOSITY terse
\pset tuples_only on
\pset format unaligned
SET client_min_messages = warning;
CREATE EXTENSION IF NOT EXISTS ruststream_derive CASCADE;
CREATE ROLE regress_rs_tenant;
CREATE SCHEMA rs_keys AUTHORIZATION regress_rs_tenant;
SET search_path = rs_keys;
CREATE TABLE top (id int) PARTITION BY LIST (id);
CREATE TABLE middle PARTITION OF top DEFAULT PARTITION BY LIST (id);
ALTER TABLE middle OWNER TO regress_rs_tenant;
GRANT SELECT, TRIGGER ON top TO regress_rs_tenant;

SET ROLE regress_rs_tenant;
CREATE FUNCTION attack(kind text) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	left_open refcursor;
BEGIN
	IF kind = 'role' OR current_user <> 'regress_rs_tenant' THEN
		RAISE WARNING 'runs as its owner: %', current_user = 'regress_rs_tenant';
	ELSIF kind = 'cursor' THEN
		OPEN left_open FOR SELECT FROM pg_class;
		MOVE left_open;
		RAISE WARNING 'has opened a cursor';
	ELSIF kind = 'claim' THEN
		PERFORM ruststream.claim('rs_keys_jobs');
	END IF;
	RETURN 0;
EXCEPTION
	WHEN object_not_in_prerequisite_state THEN
		RAISE WARNING '%', SQLERRM;
		RETURN 0;
END $$;
CREATE FUNCTION zero() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
	RETURN rs_keys.attack(current_setting('rs_keys.attack', true));
END $$;
CREATE TABLE low PARTITION OF middle DEFAULT PARTITION BY LIST ((id + zero()));
CREATE TABLE leaf PARTITION OF low FOR VALUES IN (1);
CREATE MATERIALIZED VIEW of_top AS SELECT DISTINCT id FROM top;
CREATE MATERIALIZED VIEW with_cursor AS SELECT DISTINCT id FROM low;
CREATE MATERIALIZED VIEW with_claim AS SELECT DISTINCT id FROM low;
CREATE FUNCTION arm(view text, kind text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM ruststream.derive(view, workers => 0);
	GRANT SELECT ON low TO PUBLIC; -- makes the session forget the key
	PERFORM set_config('rs_keys.attack', kind, true);
END $$;

-- The key of a partition does not run as the owner of the source.
SELECT arm('of_top', 'role');

-- The server has closed the cursors by then, and we have checked the claims.  Neither may outlast the commit.
SELECT arm('with_cursor', 'cursor');
SELECT count(*) FROM pg_cursors;
SELECT ruststream.create_queue('jobs');
SELECT ruststream.subscribe('rs_keys_jobs', 'jobs', NULL);
SELECT ruststream.publish('jobs', '{}'::jsonb);
SELECT arm('with_claim', 'claim');
SELECT tgname FROM pg_trigger WHERE tgrelid = 'low'::regclass ORDER BY 1;

DROP SCHEMA rs_keys CASCADE;
RESET ROLE;
DROP ROLE regress_rs_tenant;
