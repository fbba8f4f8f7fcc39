-- The measuring instruments of derive*.sql.  The role bench is not a superuser, but it may read files and all tables.
\set QUIET on
\o /dev/null
SET client_min_messages = warning;

CREATE TABLE measured (what text, round int, seconds float);

-- Return the CPU seconds of a process and of its children that have ended.
CREATE FUNCTION cpu_of(pid text) RETURNS float LANGUAGE sql
RETURN (SELECT sum(ticks::float) / :hertz
	FROM unnest((string_to_array(split_part(pg_read_file('/proc/' || pid || '/stat', 0, 4096, true), ') ', -1), ' '))[12:15]) AS ticks);

-- Read a clock: 'wall', or the CPU time of the 'others' or of the whole 'server'.
CREATE FUNCTION reading(clock text) RETURNS float LANGUAGE sql
RETURN CASE clock
	WHEN 'wall' THEN date_part('epoch', clock_timestamp())
	ELSE (SELECT sum(cpu_of(pid))
		FROM string_to_table(pg_read_file(format('/proc/%1$s/task/%1$s/children', :postmaster)) || :postmaster, ' ') AS pid
		WHERE clock = 'server' OR pid <> pg_backend_pid()::text) END;

-- Return the statements that measure these statements, for \gexec.  Each is a transaction of its own.
CREATE FUNCTION measure(what text, round int, clock text, VARIADIC statements text[]) RETURNS SETOF text LANGUAGE sql AS $$
	SELECT unnest(ARRAY['CHECKPOINT', format('INSERT INTO measured VALUES (%L, %s, -reading(%L))', what, round, clock)]
		|| statements || format('INSERT INTO measured VALUES (%L, %s, reading(%L))', what, round, clock)) $$;

-- Return the median of the rounds' sums of some measurements.
CREATE FUNCTION figure(these text[]) RETURNS numeric LANGUAGE sql
RETURN (SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY value) FROM (
	SELECT sum(seconds) FILTER (WHERE what = ANY (these)) AS value
	FROM measured GROUP BY round) AS r);

CREATE PROCEDURE check_equal(result regclass, view regclass) LANGUAGE plpgsql AS $$
DECLARE
	differing bigint;
BEGIN
	EXECUTE format('SELECT count(*) FROM ((TABLE %s EXCEPT ALL TABLE %s) UNION ALL (TABLE %2$s EXCEPT ALL TABLE %1$s)) AS d', result, view) INTO differing;
	ASSERT differing = 0, format('%s rows of %s and %s differ', differing, result, view);
END $$;

\set wait 'CALL ruststream.wait_for(timeout => ''10 min'')'
