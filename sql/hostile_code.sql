-- A queue's triggers and rules break the assumptions of our calls.  hostile_queue.pl tries many more cases.
\set VERBOSITY terse
SET client_min_messages = error;
CREATE EXTENSION IF NOT EXISTS ruststream;
CREATE SCHEMA rs_hostile;
SET search_path = rs_hostile;

-- A trigger moves and closes all cursors, and so does a function that the planner calls.  No row is missed.
CREATE FUNCTION close_cursors() RETURNS int LANGUAGE plpgsql AS $$
DECLARE
	name text;
BEGIN
	FOREACH name IN ARRAY ARRAY(SELECT c.name FROM pg_cursors AS c) LOOP
		EXECUTE format('MOVE ALL %I', name);
	END LOOP;
	EXECUTE 'CLOSE ALL';
	RETURN 0;
END $$;
CREATE FUNCTION planned() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN rs_hostile.close_cursors(); END';
CREATE FUNCTION fired() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM rs_hostile.close_cursors(); RETURN NULL; END';
SELECT ruststream.create_queue('swept', groups => true);
SELECT ruststream.subscribe('swept', 'swept', NULL, dead_letter => 'dead');
INSERT INTO swept (group_name) SELECT 'dead' FROM generate_series(1, 1001);
CREATE TRIGGER fired AFTER UPDATE OR DELETE ON swept EXECUTE FUNCTION fired();
CREATE STATISTICS planned ON (attempt + planned()) FROM swept;
SELECT ruststream.redrive('swept');
UPDATE swept SET processed_at = '2000-01-01';
CALL ruststream.wait('swept', '0');
SELECT count(*) <= 1 AS is_pruned FROM swept;

-- A rule returns no id.
SELECT ruststream.create_queue('ruled', retention => '0');
CREATE TABLE other AS TABLE ruled;
CREATE RULE park AS ON INSERT TO ruled DO INSTEAD INSERT INTO other DEFAULT VALUES RETURNING other.*;
SELECT ruststream.publish('ruled', '1') IS NULL;

SELECT ruststream.unsubscribe('swept');
DROP SCHEMA rs_hostile CASCADE;
