/*
 * The progress of a long task.
 *
 * Other sessions see a handler's writes only after its commit.  So ruststream.autonomous commits the
 * progress separately.  A worker outside the server uses a second connection instead.
 */
SELECT ruststream.create_queue('export');
CREATE TABLE progress (task text PRIMARY KEY, done int, total int);
CREATE TABLE exported (page int);

CREATE FUNCTION export_pages(task jsonb, delivery ruststream.delivery) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    total int := task ->> 'pages';
BEGIN
    FOR page IN 1..total LOOP
        PERFORM pg_advisory_xact_lock(page);     -- stands for slow work
        INSERT INTO exported VALUES (page);
        PERFORM ruststream.autonomous(
            'INSERT INTO progress VALUES ($1, $2, $3) ON CONFLICT (task) DO UPDATE SET done = $2', delivery.id, page, total);
    END LOOP;
END $$;
SELECT ruststream.subscribe('export', 'export', 'export_pages');

-- Stop the handler before page 3, and look at its progress.
SELECT pg_advisory_lock(3);
SELECT ruststream.publish('export', '{"pages": 4}');
DO $$ BEGIN WHILE NOT EXISTS (SELECT FROM progress WHERE done = 2) LOOP PERFORM pg_sleep(0.01); END LOOP; END $$;

SELECT done, total, (SELECT count(*) FROM exported) AS committed FROM progress;
--  done | total | committed
-- ------+-------+-----------
--     2 |     4 |         0

-- A failed attempt leaves its progress behind.  So the task is finished only when its row has an outcome.
SELECT pg_advisory_unlock(3);
CALL ruststream.wait_for('export');

SELECT done, total, (SELECT count(*) FROM exported) AS committed FROM progress;
--  done | total | committed
-- ------+-------+-----------
--     4 |     4 |         4
