/*
 * A task that runs after several others have ended, even as dead letters.
 *
 * A trigger counts the open parts of each import.  Its UPDATE locks the counter until the commit,
 * so exactly one worker sees 0.  Publish all parts of an import in one transaction.
 */
CREATE TABLE import (import_id int PRIMARY KEY, open_parts int NOT NULL DEFAULT 0);
CREATE TABLE report (import_id int, failed_parts int);
SELECT ruststream.create_queue('part'), ruststream.create_queue('ended_import');

-- A part gets its processed_at when it ends with any outcome, but not for a retry.  So the retention must not be '0'.
CREATE FUNCTION count_part() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
DECLARE
    counted import;
BEGIN
    UPDATE import SET open_parts = open_parts + CASE WHEN NEW.processed_at IS NULL THEN 1 ELSE -1 END
        WHERE import_id = (NEW.payload ->> 'import')::int RETURNING * INTO counted;
    IF counted.open_parts = 0 THEN
        PERFORM ruststream.publish('ended_import', jsonb_build_object('import', counted.import_id));
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_new AFTER INSERT ON part FOR EACH ROW EXECUTE FUNCTION count_part();
-- If logical replication inserts the parts but does not update the counters, that trigger also needs this command:
--     ALTER TABLE part ENABLE ALWAYS TRIGGER count_new;

CREATE TRIGGER count_ended_or_redriven AFTER UPDATE ON part FOR EACH ROW
    WHEN ((OLD.processed_at IS NULL) <> (NEW.processed_at IS NULL)) EXECUTE FUNCTION count_part();

CREATE FUNCTION load_part(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF task = '{"import": 7, "part": 2}' THEN
        RAISE EXCEPTION 'unreadable file';
    END IF;
END $$;
CREATE FUNCTION write_report(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO report SELECT (task ->> 'import')::int, count(*) FROM part
    WHERE processed_at IS NOT NULL AND outcome = 'dead' AND payload -> 'import' = task -> 'import';
END $$;
SELECT ruststream.subscribe('load', 'part', 'load_part', workers => 3, max_attempts => 1);
SELECT ruststream.subscribe('report', 'ended_import', 'write_report');

INSERT INTO import SELECT generate_series(1, 100);
INSERT INTO part (payload)
    SELECT jsonb_build_object('import', import_id, 'part', n) FROM import, generate_series(1, 3) AS n ORDER BY import_id;

-- Wait for the workers.  Then each import has one report.
CALL ruststream.wait_for('load', '1 min');
CALL ruststream.wait_for('report', '1 min');

SELECT count(*) AS reports, count(DISTINCT import_id) AS imports, sum(failed_parts) AS failed_parts FROM report;
--  reports | imports | failed_parts
-- ---------+---------+--------------
--      100 |     100 |            1

-- A redrive opens the import again, so it gets a second report.
CREATE OR REPLACE FUNCTION load_part(task jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN END';
SELECT ruststream.redrive('part');
CALL ruststream.wait_for('load', '1 min');
CALL ruststream.wait_for('report', '1 min');

SELECT * FROM report WHERE import_id = 7 ORDER BY failed_parts DESC;
--  import_id | failed_parts
-- -----------+--------------
--          7 |            1
--          7 |            0
