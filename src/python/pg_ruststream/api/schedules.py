"""Schedules that enqueue a task at each time, and wait while their previous task is open.

Each is a schedule of ruststream.schedule, and a row of the same name that describes its
task.  All share one SQL handler.  It adds the fields "schedule" and "scheduled_at" to
the payload, and never changes an existing task.
"""

from typing import Any

from ..database.adapters import execute

# is_cron is false for a schedule that was made at run time.
_TABLE = """
CREATE TABLE IF NOT EXISTS ruststream_tasks.schedule (
    name text PRIMARY KEY,
    is_cron boolean NOT NULL,
    queue text NOT NULL,
    priority integer NOT NULL,
    payload jsonb NOT NULL)"""

# All schedules.  is_cron is NULL for one that was made in SQL.  The name alone cannot
# tell, because ruststream.unschedule leaves our row behind.
_ALL = """ruststream.schedules AS s LEFT JOIN ruststream_tasks.schedule AS own
    ON own.name OPERATOR(pg_catalog.=) s.name
        AND pg_catalog.starts_with(s.handler, 'ruststream_tasks.enqueue_scheduled(')"""

_HANDLER = """
CREATE OR REPLACE FUNCTION ruststream_tasks.enqueue_scheduled(
    at pg_catalog.timestamptz, delivery ruststream.delivery)
RETURNS ruststream.outcome
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    own ruststream_tasks.schedule;
    age interval;
BEGIN
    SELECT * INTO own FROM ruststream_tasks.schedule WHERE name = delivery.subscription;
    IF NOT FOUND THEN
        RETURN ruststream.dead_letter('ruststream_tasks.schedule lacks this schedule');
    END IF;

    -- The schedule may have had another queue.  Other tasks may share its key.
    SELECT max(clock_timestamp() - published_at) INTO age FROM ruststream_tasks.task
    WHERE group_name = ANY (ARRAY(SELECT name FROM ruststream_tasks.queue))
        AND partition_key = own.name AND processed_at IS NULL
        AND payload ->> 'schedule' = own.name;
    IF age IS NOT NULL THEN
        -- The longer the task takes, the less often the schedule looks.
        RETURN ruststream.snooze(least(greatest(age / 4, '20 ms'), '10 s'));
    END IF;

    IF own.is_cron THEN
        own.payload := jsonb_set(own.payload, '{args}', jsonb_build_array(at));
    END IF;
    PERFORM ruststream.publish(
        'ruststream_tasks.task'::regclass,
        own.payload || jsonb_build_object('schedule', own.name, 'scheduled_at', at),
        own.queue, own.priority, partition_key => own.name);
    RETURN ruststream.ack();
END $$"""

# These run as the owner of the queues, so that it owns every schedule.  Otherwise the
# owner's handler would run with the privileges of the caller, who may be a superuser.
_CALLS = f"""
CREATE OR REPLACE FUNCTION ruststream_tasks.set_schedule(
    new ruststream_tasks.schedule, times pg_catalog.text, zone pg_catalog.text,
    catch_up boolean)
RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    origin text;
BEGIN
    SELECT CASE own.is_cron
        WHEN true THEN 'by cron' WHEN false THEN 'at run time' ELSE 'in SQL' END
    INTO origin FROM {_ALL}
    WHERE s.name = new.name AND own.is_cron IS DISTINCT FROM new.is_cron;
    IF FOUND THEN
        RAISE duplicate_object USING
            MESSAGE = format('schedule "%s" was made %s', new.name, origin),
            HINT = 'Pass another name, or call ruststream.unschedule first.';
    END IF;
    INSERT INTO ruststream_tasks.schedule (name, is_cron, queue, priority, payload)
    SELECT new.* ON CONFLICT (name)
    DO UPDATE SET (name, is_cron, queue, priority, payload) = ROW(excluded.*);
    PERFORM ruststream.schedule(
        new.name, times, 'ruststream_tasks.enqueue_scheduled', zone, catch_up);
END $$;

CREATE OR REPLACE FUNCTION ruststream_tasks.delete_schedule(
    target pg_catalog.text, of_cron boolean)
RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    did_exist boolean;
BEGIN
    -- Lock in the order of set_schedule, and then see the result of a concurrent call.
    PERFORM FROM ruststream_tasks.schedule
    WHERE name = target AND is_cron = of_cron FOR UPDATE;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    PERFORM ruststream.unschedule(s.name) FROM {_ALL} WHERE own.name = target;
    did_exist := FOUND;
    DELETE FROM ruststream_tasks.schedule WHERE name = target;
    RETURN did_exist;
END $$;

REVOKE ALL ON FUNCTION ruststream_tasks.set_schedule, ruststream_tasks.delete_schedule
FROM PUBLIC"""

# Statements for callers.query.  SET returns no row if the queue was not applied.
SET = """SELECT ruststream_tasks.set_schedule(
        ROW({}, {}::boolean, q.name, {}::integer, {}::pg_catalog.jsonb),
        {}, {}, {}::boolean)
    FROM ruststream_tasks.queue AS q WHERE q.name OPERATOR(pg_catalog.=) {}"""
DELETE = "SELECT ruststream_tasks.delete_schedule({}, false)"


def install(connection: Any) -> None:
    """Create the table unless it exists, and the functions."""
    execute(connection, ";".join([_TABLE, _HANDLER, _CALLS]))


def names(connection: Any, *, is_cron: bool) -> set[str]:
    """Return the schedules that cron has made, or those that were made at run time."""
    query = f"SELECT s.name FROM {_ALL} WHERE own.is_cron IS {is_cron}"
    return {name for (name,) in execute(connection, query)}


def delete(connection: Any, name: str, *, is_cron: bool) -> None:
    """Delete a schedule through a connection of psycopg."""
    execute(
        connection, "SELECT ruststream_tasks.delete_schedule(%s, %s)", [name, is_cron]
    )
