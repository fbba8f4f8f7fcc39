/*
 * Compute the times of a schedule, and move it from one to the next.  src/core/schedule.c says how the times are found.
 * Both editions must compute those in test/core/expected/schedule.txt.
 *
 * Twin: src/backend/api/manage/schedule.c
 * Twin: src/core/schedule.c
 */

-- Read a field of a cron expression: the values that it allows.  Day 0 is the last one of the month.
CREATE OR REPLACE FUNCTION ruststream_internal.read_field(
	field text, first integer, last integer, names text[], problem text)
RETURNS integer[]
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	is_days CONSTANT boolean := last = 31;
	is_weekdays CONSTANT boolean := last = 7;
	result integer[] := '{}';
	item pg_catalog.text;
	part pg_catalog.text[]; -- of the item: its first value, its last value, and its step
	step pg_catalog.text;
	bounds integer[];
	wrong pg_catalog.text;
BEGIN
	FOREACH item IN ARRAY string_to_array(lower(field), ',') LOOP
		IF item IN ('l', '$') AND is_days THEN
			result := array_remove(result, 0) || 0;
			CONTINUE;
		END IF;
		wrong := NULL;
		part := regexp_match(item, '^([^-/]+)(?:-([^-/]+))?(?:/(.*))?$');
		step := coalesce(part[3], '1');
		IF part[1] = '*' AND part[2] IS NULL THEN
			bounds := ARRAY[first, last];
		ELSE
			bounds := ARRAY(
				SELECT coalesce(first + array_position(names, p) - 1, CASE WHEN p ~ '^[0-9]{1,9}$' THEN p::integer END)
				FROM unnest(ARRAY[part[1], coalesce(part[2], part[1])]) WITH ORDINALITY AS v (p, n) ORDER BY n);
			IF (bounds[1] BETWEEN first AND last AND bounds[2] BETWEEN first AND last) IS NOT TRUE THEN
				wrong := problem;
			-- Sunday may end a range as well as begin it.
			ELSIF is_weekdays AND bounds[2] = 0 AND bounds[1] > 0 THEN
				bounds[2] := 7;
			ELSIF bounds[2] < bounds[1] THEN
				wrong := 'A range begins with its smaller value.';
			ELSIF part[2] IS NULL AND part[3] IS NOT NULL THEN
				bounds[2] := last;
			END IF;
		END IF;
		IF wrong IS NULL AND (step !~ '^[0-9]{1,9}$' OR step ~ '^0+$') THEN
			wrong := 'A step is a positive number.';
		END IF;
		IF wrong IS NOT NULL THEN
			RAISE invalid_parameter_value USING
				MESSAGE = format('"%s" is not valid in a schedule', item),
				DETAIL = wrong;
		END IF;
		-- Skip repeated values, because the caller combines each hour with each minute.
		result := result || ARRAY(SELECT CASE WHEN is_weekdays THEN v % 7 ELSE v END
			FROM generate_series(bounds[1], bounds[2], step::integer) AS v
			WHERE CASE WHEN is_weekdays THEN v % 7 ELSE v END <> ALL (result));
	END LOOP;
	RETURN result;
END $$;

-- Read an interval in seconds.
CREATE OR REPLACE FUNCTION ruststream_internal.read_interval(schedule text, general_problem text)
RETURNS bigint
LANGUAGE plpgsql IMMUTABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	part pg_catalog.text[]; -- a number and its unit
	unit numeric;
	result numeric := 0;
	problem pg_catalog.text;
BEGIN
	FOR part IN SELECT regexp_matches(schedule, E'([0-9]*[.][0-9]+|[0-9]*)\\s*([^\\s0-9]*)', 'g') LOOP
		CONTINUE WHEN part[1] = '' AND part[2] = '';
		unit := CASE
			WHEN part[2] = 'M' THEN NULL -- other tools take it for months
			WHEN lower(part[2]) = 'ms' THEN 0.001
			WHEN lower(part[2]) IN ('s', 'sec', 'secs', 'second', 'seconds') THEN 1
			WHEN lower(part[2]) IN ('m', 'min', 'mins', 'minute', 'minutes') THEN 60
			WHEN lower(part[2]) IN ('h', 'hr', 'hrs', 'hour', 'hours') THEN 3600
			WHEN lower(part[2]) IN ('d', 'day', 'days') THEN 86400
			WHEN lower(part[2]) IN ('w', 'week', 'weeks') THEN 604800 END;
		problem := CASE
			WHEN part[1] = '' THEN general_problem
			WHEN unit IS NULL THEN 'The units of an interval are s, min, h, day and week.' END;
		EXIT WHEN problem IS NOT NULL;
		result := result + part[1]::numeric * unit;
	END LOOP;
	IF problem IS NULL AND (result NOT BETWEEN 1 AND 36500::bigint * 86400 OR result <> trunc(result)) THEN
		problem := 'An interval is a whole number of seconds, between one second and 100 years.';
	END IF;
	IF problem IS NOT NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = format('"%s" is not a schedule', schedule), DETAIL = problem;
	END IF;
	RETURN result;
END $$;

-- Return a day's times after the given one that have these hours and minutes in the current time zone, in order.
CREATE OR REPLACE FUNCTION ruststream_internal.times_of_day(
	day date, hours integer[], minutes integer[], after timestamptz)
RETURNS timestamptz[]
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	longest_shift CONSTANT interval := '3 h'; -- for daylight saving time, in any zone
BEGIN
	-- An expression that includes every hour means an interval, so test the local time of each real minute.
	IF hours @> ARRAY(SELECT generate_series(0, 23)) THEN
		RETURN ARRAY(SELECT t.at
			FROM generate_series(
				greatest(date_trunc('minute', after) + interval '1 min', day::timestamptz - longest_shift),
				(day + 1)::timestamptz + longest_shift, interval '1 min') AS t (at)
			WHERE t.at::date = day AND date_part('minute', t.at)::integer = ANY (minutes) ORDER BY t.at);
	END IF;
	-- Other expressions mean times of the day, so convert each local time to exactly one real time.
	RETURN ARRAY(SELECT DISTINCT t.at
		FROM unnest(hours) AS h, unnest(minutes) AS m, LATERAL (
			SELECT (day + make_interval(hours => h, mins => m))::timestamptz AS at) AS t
		WHERE t.at > after ORDER BY t.at);
END $$;

/*
 * Return the first time of a schedule that is later than the given one.  For a cron expression, also return the
 * remaining times of that day, in order.
 */
CREATE OR REPLACE FUNCTION ruststream_internal.next_times(schedule text, time_zone text, after timestamptz)
RETURNS timestamptz[]
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
SET TimeZone = 'UTC'
AS $$
DECLARE
	general_problem pg_catalog.text := 'A schedule has five fields (minute, hour, day of the month, month, weekday), '
		'such as "30 3 * * *", or is an interval such as "30 s".';
	trimmed pg_catalog.text := btrim(schedule, E' \t\n\r\f\013');
	fields pg_catalog.text[];
	minutes integer[];
	hours integer[];
	days integer[];
	months integer[];
	weekdays integer[];
	problem pg_catalog.text;
	day pg_catalog.date;
	either_day boolean;
	fits_month boolean;
	fits_week boolean;
	result pg_catalog.timestamptz[];
	length bigint;
BEGIN
	-- AT TIME ZONE would take a name such as CET for an abbreviation, which has no summer time.
	PERFORM set_config('TimeZone', time_zone, true);
	day := after::date - 1;
	IF schedule ~* E'^\\s*[0-9]*[.]?[0-9]+\\s*[a-z]' THEN
		length := ruststream_internal.read_interval(schedule, general_problem);
		RETURN ARRAY[to_timestamp((floor(extract(epoch FROM after) / length) + 1) * length)];
	END IF;
	fields := regexp_split_to_array(CASE lower(trimmed)
		WHEN '@yearly' THEN '0 0 1 1 *' WHEN '@annually' THEN '0 0 1 1 *' WHEN '@monthly' THEN '0 0 1 * *'
		WHEN '@weekly' THEN '0 0 * * 0' WHEN '@daily' THEN '0 0 * * *' WHEN '@midnight' THEN '0 0 * * *'
		WHEN '@hourly' THEN '0 * * * *' ELSE trimmed END, E'\\s+');
	problem := CASE
		WHEN fields[1] LIKE '@%' THEN 'The names are @yearly, @monthly, @weekly, @daily and @hourly.'
		WHEN cardinality(fields) <> 5 THEN general_problem END;
	IF problem IS NOT NULL THEN
		RAISE invalid_parameter_value USING MESSAGE = format('"%s" is not a schedule', schedule), DETAIL = problem;
	END IF;
	minutes := ruststream_internal.read_field(fields[1], 0, 59, NULL, 'A minute is a number from 0 to 59.');
	hours := ruststream_internal.read_field(fields[2], 0, 23, NULL, 'An hour is a number from 0 to 23.');
	days := ruststream_internal.read_field(fields[3], 1, 31, NULL,
		'A day of the month is a number from 1 to 31, or L for the last day.');
	months := ruststream_internal.read_field(fields[4], 1, 12, '{jan,feb,mar,apr,may,jun,jul,aug,sep,oct,nov,dec}',
		'A month is a number from 1 to 12, or a name such as jan.');
	weekdays := ruststream_internal.read_field(fields[5], 0, 7, '{sun,mon,tue,wed,thu,fri,sat}',
		'A weekday is a number from 0 to 7, where 0 and 7 are Sunday, or a name such as mon.');

	either_day := fields[3] NOT LIKE '*%' AND fields[5] NOT LIKE '*%';
	-- February 29 falls on each weekday at least once in 40 years.
	FOR i IN 0 .. 41 * 366 LOOP
		fits_month := extract(day FROM day) = ANY (days) OR 0 = ANY (days) AND extract(day FROM day + 1) = 1;
		fits_week := extract(dow FROM day) = ANY (weekdays);
		IF extract(month FROM day) = ANY (months)
			AND (fits_month AND fits_week OR either_day AND (fits_month OR fits_week))
		THEN
			result := ruststream_internal.times_of_day(day, hours, minutes, after);
			IF cardinality(result) > 0 THEN
				RETURN result;
			END IF;
		END IF;
		day := day + 1;
	END LOOP;
	RAISE invalid_parameter_value USING
		MESSAGE = format('"%s" is not a schedule', schedule),
		DETAIL = 'No month has such a day.';
END $$;

-- Return the first time of a schedule that is later than the given one.
CREATE OR REPLACE FUNCTION ruststream_internal.next_time(schedule text, time_zone text, after timestamptz)
RETURNS timestamptz
LANGUAGE plpgsql STABLE STRICT
SET search_path = pg_catalog, pg_temp
AS $$
BEGIN
	RETURN (ruststream_internal.next_times(schedule, time_zone, after))[1];
END $$;

-- Return the next time of a schedule.  Skip the times within its earlier pauses.
CREATE OR REPLACE FUNCTION ruststream_internal.next_run(row_of ruststream.schedule, after timestamptz)
RETURNS timestamptz
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	time_zone pg_catalog.text := coalesce(row_of.time_zone, 'UTC');
	result pg_catalog.timestamptz := ruststream_internal.next_time(row_of.schedule, time_zone, after);
BEGIN
	WHILE row_of.pauses @> result LOOP
		result := ruststream_internal.next_time(row_of.schedule, time_zone, upper(p))
			FROM unnest(row_of.pauses) AS p WHERE p @> result;
	END LOOP;
	RETURN result;
END $$;

-- Unless catch_up is set, advance run_at to the latest time that is due, and count the earlier times as
-- missed.
CREATE OR REPLACE FUNCTION ruststream_internal.newest_run(row_of ruststream.schedule, now timestamptz)
RETURNS ruststream.schedule
LANGUAGE plpgsql STABLE
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	following pg_catalog.timestamptz;
	length bigint;
	skipped bigint;
BEGIN
	WHILE NOT row_of.catch_up AND row_of.run_at <= now LOOP
		following := ruststream_internal.next_run(row_of, row_of.run_at);
		EXIT WHEN following > now;
		-- An interval can miss millions of times, so compute their number up to the next pause.
		IF row_of.schedule ~* E'^\\s*[0-9]*[.]?[0-9]+\\s*[a-z]' THEN
			length := ruststream_internal.read_interval(row_of.schedule, general_problem => NULL);
			skipped := div(extract(epoch FROM least(now, min(lower(p)))) - extract(epoch FROM following), length)
				FROM unnest(row_of.pauses) AS p WHERE lower(p) >= following;
			following := following + make_interval(secs => skipped * length);
		-- A cron expression can miss 1,440 times per day, so count a day's times in one step.
		ELSE
			SELECT count(*), coalesce(max(t.at), following) INTO skipped, following
			FROM unnest(ruststream_internal.next_times(row_of.schedule, coalesce(row_of.time_zone, 'UTC'), following))
				AS t (at)
			WHERE t.at <= now AND NOT row_of.pauses @> t.at;
		END IF;
		row_of.run_at := following;
		row_of.missed := row_of.missed + 1 + skipped;
	END LOOP;
	RETURN row_of;
END $$;

-- The trigger of ruststream.schedule: turn the claim or the settlement of a run into the schedule's next state.
CREATE OR REPLACE FUNCTION ruststream_internal.settle_schedule()
RETURNS trigger
LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp
AS $$
DECLARE
	now pg_catalog.timestamptz := clock_timestamp();
	is_single boolean := old.schedule IS NULL;
	is_replaceable boolean := NOT is_single AND NOT new.catch_up AND new.delegated_run IS DISTINCT FROM new.run_at;
BEGIN
	IF new.processed_at IS NOT NULL OR new.name <> old.name THEN
		-- The run has ended, successfully or not.
		new.name := old.name;
		new.ended_at := now;
		new.processed_at := CASE WHEN is_single THEN now END;
		IF NOT is_single THEN
			new.run_at := ruststream_internal.next_run(new, new.run_at);
			new := ruststream_internal.newest_run(new, least(now, new.paused_at));
			new.due := new.run_at;
			new.attempt := 1;
		END IF;
	ELSIF new.attempt > old.attempt THEN
		-- A worker takes the run.  A snooze lowers the attempt again.
		new.started_at := now;
		IF is_replaceable THEN
			new := ruststream_internal.newest_run(new, now);
		END IF;
		IF new.run_at <> old.run_at THEN
			new.attempt := 2; -- this claim is the first attempt of the later run
		END IF;
	ELSIF is_single THEN
		RETURN new;
	ELSIF new.paused_at IS NULL AND new.run_at > old.paused_at
		OR (new.schedule, new.time_zone) IS DISTINCT FROM (old.schedule, old.time_zone) AND new.run_at > now
	THEN
		-- The schedule was resumed or changed, so compute its next run.  The condition above keeps a run that
		-- was already due before the pause or the change.
		new.run_at := ruststream_internal.next_run(new, now);
		new.due := new.run_at;
		new.attempt := 1;
	ELSIF new.due <> old.due AND is_replaceable THEN
		-- Retry a failed run, but no later than the next scheduled time, which replaces it.
		new.due := least(new.due, ruststream_internal.next_run(new, new.run_at));
	END IF;
	RETURN new;
END $$;
