/*
 * why: explain the schedule with this name, or else the oldest due task of the queue with this name.  If both exist,
 * the name means the queue.  The caller's search_path finds the queue, so all other names are qualified.
 *
 * The runs of a Node cron only enqueue tasks, in the table that has the name of the handler.  If the newest of them is
 * dead or unfinished, explain that task.
 */
CREATE OR REPLACE FUNCTION ruststream.why(name text, OUT explanation text, OUT cause text, OUT remedy text)
RETURNS record
LANGUAGE plpgsql
AS $$
DECLARE
	queue pg_catalog.text := name;
	id pg_catalog.text;
	job pg_catalog.regclass;
	task pg_catalog.text;
BEGIN
	-- A role that asks about a queue needs no privilege on the views.
	IF pg_catalog.has_table_privilege('ruststream.schedules', 'SELECT') THEN
		SELECT s.name, CASE WHEN pg_catalog.pg_has_role(s.owner, 'USAGE')
			THEN pg_catalog.to_regclass(pg_catalog.substring(s.handler, '^(ruststream_jobs[.].*)[(]')) END
		INTO id, job FROM ruststream.schedules AS s WHERE s.name OPERATOR(pg_catalog.=) $1;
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

	-- A table of version 0.4 lacks the key until the application's next apply.
	PERFORM FROM pg_catalog.pg_attribute
	WHERE attrelid OPERATOR(pg_catalog.=) job AND attname OPERATOR(pg_catalog.=) 'partition_key';
	IF FOUND AND cause OPERATOR(pg_catalog.=) 'not_due' AND remedy IS NULL THEN
		EXECUTE pg_catalog.format($query$
			SELECT CASE WHEN outcome OPERATOR(pg_catalog.=) 'dead'
				OR processed_at IS NULL AND attempt OPERATOR(pg_catalog.>) 1 THEN id END
			FROM %s WHERE partition_key OPERATOR(pg_catalog.=) $1 ORDER BY id DESC LIMIT 1 $query$, job)
		INTO task USING name;
	END IF;
	IF task IS NOT NULL THEN
		SELECT w.* INTO explanation, cause, remedy FROM ruststream.why(job, task) AS w;
	END IF;
END $$;
