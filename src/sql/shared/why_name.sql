/*
 * why: explain the schedule with this name, or else the oldest due task of the queue with this name.  If both exist,
 * the name means the queue.  The caller's search_path finds the queue, so all other names are qualified.
 */
CREATE OR REPLACE FUNCTION ruststream.why(name text, OUT explanation text, OUT cause text, OUT remedy text)
RETURNS record
LANGUAGE plpgsql
AS $$
DECLARE
	queue pg_catalog.text := name;
	id pg_catalog.text;
BEGIN
	-- A role that asks about a queue needs no privilege on the views.
	IF pg_catalog.has_table_privilege('ruststream.schedules', 'SELECT') THEN
		id := (SELECT s.name FROM ruststream.schedules AS s WHERE s.name OPERATOR(pg_catalog.=) $1);
	END IF;
	IF id IS NOT NULL THEN
		PERFORM FROM ruststream.stat_queue AS q WHERE q.queue::pg_catalog.text OPERATOR(pg_catalog.=) $1;
		IF FOUND THEN
			id := NULL;
		ELSE
			queue := 'ruststream.schedule';
		END IF;
	END IF;
	SELECT w.* INTO explanation, cause, remedy
	FROM ruststream.why(pg_catalog.regclassin(pg_catalog.textout(queue)), id) AS w;
END $$;
