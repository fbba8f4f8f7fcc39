/*
 * Define, start and delete schedules.  src/backend/api/manage/schedule.c says how they work.
 *
 * Twin: src/backend/api/manage/schedule.c
 */

-- Raise an error unless the schedule exists.
CREATE OR REPLACE FUNCTION ruststream_internal.schedule_found(name text)
RETURNS void
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	s ruststream_internal.subscription := ruststream_internal.subscription_of(name);
BEGIN
	PERFORM ruststream_internal.require('name', name);
	IF s.queue IS DISTINCT FROM 'ruststream.schedule'::regclass THEN
		RAISE undefined_object USING
			MESSAGE = format('schedule "%s" does not exist', name),
			HINT = 'Look up the name in the view ruststream.schedules.';
	END IF;
END $$;

-- Return true if a time zone has this name.  The SET clause restores the caller's zone.
CREATE OR REPLACE FUNCTION ruststream_internal.is_time_zone(name text)
RETURNS boolean
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
SET TimeZone = 'UTC'
AS $$
BEGIN
	PERFORM set_config('TimeZone', name, true);
	-- The server accepts any name that contains a number.  Only such names need the view, which is slow.
	RETURN name !~ '[0-9]' OR EXISTS (SELECT FROM pg_timezone_names AS z WHERE lower(z.name) = lower($1));
EXCEPTION
	WHEN invalid_parameter_value THEN
		RETURN false;
END $$;

-- Return true if SQL text has only white space, semicolons and comments.  Comments nest, so a pattern cannot decide.
CREATE OR REPLACE FUNCTION ruststream_internal.is_empty_command(command text)
RETURNS boolean
LANGUAGE plpgsql IMMUTABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	token pg_catalog.text;
	depth integer := 0;
	is_line_comment boolean := false;
BEGIN
	FOR token IN SELECT m[1] FROM regexp_matches(command, '/[*]|[*]/|--|.', 'g') AS m LOOP
		IF is_line_comment THEN
			is_line_comment := token NOT IN (E'\n', E'\r');
		ELSIF token = '/*' THEN
			depth := depth + 1;
		ELSIF depth > 0 THEN
			depth := depth - (token = '*/')::integer;
		ELSIF token = '--' THEN
			is_line_comment := true;
		ELSIF token !~ '[[:space:];]' THEN
			RETURN false;
		END IF;
	END LOOP;
	RETURN true;
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.schedule(
	name text, schedule text, handler text, time_zone text, catch_up boolean, options jsonb, command text,
	path text DEFAULT current_setting('search_path'), path_is_set boolean DEFAULT ruststream_internal.path_is_set())
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.check_size('schedule', schedule);
	PERFORM ruststream_internal.check_size('command', command);
	IF schedule IS NULL OR catch_up IS NULL THEN
		RAISE null_value_not_allowed USING MESSAGE = 'schedule and catch_up must not be null';
	ELSIF (handler IS NULL) = (command IS NULL) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = 'a schedule needs either a handler or a command',
			HINT = 'Pass the name of a function as handler, or SQL text as command.';
	ELSIF ruststream_internal.is_empty_command(command) THEN
		RAISE invalid_parameter_value USING MESSAGE = 'the command is empty', HINT = 'Pass at least one SQL statement.';
	ELSIF time_zone IS NOT NULL AND NOT ruststream_internal.is_time_zone(time_zone) THEN
		RAISE invalid_parameter_value USING
			MESSAGE = format('time zone "%s" does not exist', time_zone),
			HINT = 'Use a name from the view pg_timezone_names, such as "Europe/Berlin".';
	END IF;
	PERFORM ruststream_internal.next_time(schedule, coalesce(time_zone, 'UTC'), now());
	PERFORM ruststream_internal.limit_steps(schedule, is_new => true);
	INSERT INTO ruststream_internal.queue (relation, id_column, group_column, fifo, retry_after_column, attempt_column,
		processed_at_column, payload_column, lock_key, isolation)
	VALUES ('ruststream.schedule', 'id', 'name', false, 'due', 'attempt',
		'processed_at', 'run_at', 'ruststream.schedule {name}', 'read committed')
	ON CONFLICT DO NOTHING;
	PERFORM ruststream_internal.subscribe(name, 'ruststream.schedule',
		coalesce(handler, 'ruststream_internal.run_command()'), options || jsonb_build_object('command', command),
		path, path_is_set);
	-- ON CONFLICT would also lock an unchanged row, so that no run could start or end.
	EXECUTE 'MERGE INTO ruststream.schedule AS r USING (SELECT) AS given ON r.id = $1
		WHEN MATCHED AND (r.schedule, r.time_zone, r.catch_up) IS DISTINCT FROM ($2, $3, $4) THEN
			UPDATE SET schedule = $2, time_zone = $3, catch_up = $4
		WHEN NOT MATCHED THEN
			INSERT (id, name, schedule, time_zone, catch_up, run_at, due) VALUES ($1, $1, $2, $3, $4, $5, $5)'
		USING name, schedule, time_zone, catch_up,
			ruststream_internal.next_time(schedule, coalesce(time_zone, 'UTC'), clock_timestamp());
END $$;

CREATE OR REPLACE FUNCTION ruststream.run_now(name text)
RETURNS void
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.schedule_found(name);
	PERFORM ruststream_internal.request_run(name, at => NULL);
END $$;

CREATE OR REPLACE FUNCTION ruststream.run_now(name text, at timestamptz)
RETURNS text
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	PERFORM ruststream_internal.schedule_found(name);
	PERFORM ruststream_internal.require('at', at::text);
	RETURN ruststream_internal.request_run(name, at);
END $$;

CREATE OR REPLACE FUNCTION ruststream_internal.report_run(
	name text, row_id text, started_at timestamptz, ended_at timestamptz, attempts integer, result text, error text)
RETURNS boolean
LANGUAGE sql
SET search_path = pg_catalog, pg_temp
AS $$
SELECT ruststream_internal.schedule_found(name);
SELECT ruststream_internal.record_delegated_run(name, row_id, started_at, ended_at, attempts, result, error);
$$;

CREATE OR REPLACE FUNCTION ruststream.unschedule(name text)
RETURNS void
LANGUAGE sql
AS $$
SELECT ruststream_internal.schedule_found(name);
SELECT ruststream.unsubscribe(name);
$$;
