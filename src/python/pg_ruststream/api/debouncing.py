"""Let equal calls of a task share one delivery.

Each call inserts a row, because a waiting twin could run before the caller commits.
Equal calls have one partition key in a queue with coalescing, so a claim ends all their
due rows except the newest.  A delay would only shift a burst.  Instead, the time of a row
is rounded up to the end of a window, at which the window's rows become due together.
"""

import hashlib
import inspect
import json
import re
from collections.abc import Callable, Sequence
from typing import Any

from .definitions import QUEUES, TABLE

# This takes the same values as the statement for ordinary tasks.  It uses the server's
# clock, on which all publishers agree.  The key's hash shifts its windows, or all keys
# would become due together.  The field "wait" is for SKIP_WINDOWS.
PUBLISH = f"""SELECT CASE WHEN q.coalescing THEN ruststream.publish(
        '{TABLE}'::pg_catalog.regclass,
        pg_catalog.jsonb_set(t.payload, ARRAY['debounce', 'wait'],
            pg_catalog.to_jsonb(ARRAY[due_at, ends_at])),
        q.name, priority => o.priority, run_at => coalesce(ends_at, due_at),
        partition_key => d.key, headers => o.headers) END, q.coalescing
    FROM {QUEUES} AS q,
        (VALUES ({{}}::integer, {{}}::interval, {{}}::pg_catalog.timestamptz, {{}}, {{}},
            {{}}::pg_catalog.jsonb))
            AS o (priority, delay, run_at, partition_key, unique_key, headers),
        pg_catalog.jsonb_array_elements({{}}::pg_catalog.jsonb)
            WITH ORDINALITY AS t (payload, number),
        pg_catalog.jsonb_to_record(t.payload OPERATOR(pg_catalog.->) 'debounce')
            AS d (key pg_catalog.text, period interval),
        coalesce(o.run_at, pg_catalog.statement_timestamp()
            OPERATOR(pg_catalog.+) coalesce(o.delay, '0')) AS due_at,
        pg_catalog.date_bin(d.period, due_at OPERATOR(pg_catalog.+) d.period,
            pg_catalog.to_timestamp(pg_catalog.hashtext(d.key)::double precision
                OPERATOR(pg_catalog./) 1000::double precision)) AS ends_at
    WHERE q.name OPERATOR(pg_catalog.=) {{}} ORDER BY t.number"""

# Undo the rounding in a queue.  A delay remains, and so does the time of a snooze.  The subquery
# gives all due rows the same time, so they run in the order of their ids.
SKIP_WINDOWS = f"""
    UPDATE {TABLE} SET retry_after = greatest(
        (payload #>> '{{debounce,wait,0}}')::timestamptz, (SELECT clock_timestamp()))
    WHERE group_name = %s AND processed_at IS NULL
        AND retry_after = (payload #>> '{{debounce,wait,1}}')::timestamptz"""

_LONGEST = 366 * 24 * 3600  # seconds


def check(seconds: object) -> None:
    """Raise TypeError or ValueError unless this is a value for the option debounce."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError("debounce takes a number of seconds")
    if not 0 <= seconds <= _LONGEST:
        raise ValueError("debounce must be between 0 seconds and a year")


def field(key: str, seconds: float) -> dict[str, Any]:
    """Return the field "debounce" of a payload.  The server counts in microseconds."""
    return {"key": key, "period": f"{seconds:f} s" if round(seconds, 6) else None}


def _by_name(function: Callable[..., Any], args: Sequence[Any], kwargs: Any) -> Any:
    """Return the arguments of a call by name, except those that equal their defaults."""
    signature = inspect.signature(function)
    try:
        named = signature.bind_partial(*args, **kwargs).arguments
    except TypeError:  # Another decorator takes arguments of its own.
        return args, kwargs
    if hasattr(function, "__wrapped__"):  # It may shift positions, or supply defaults.
        return named
    # We cannot add the defaults instead, because they can be any object.
    return {
        name: value
        for name, value in named.items()
        if repr(value) != repr(signature.parameters[name].default)
    }


def digest(function: Callable[..., Any], args: Sequence[Any], kwargs: Any) -> str:
    """Return a short text that is the same for f(1), f(id=1), and f() if 1 is the default."""
    given = _by_name(function, args, kwargs)
    # A UUID or a Decimal differs from its text.  No argument can contain NUL.
    text = json.dumps(given, default=lambda value: f"\0{type(value).__name__} {value}")
    # Keys can be sorted only after JSON has turned all of them into strings.
    text = json.dumps(json.loads(text), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def successor(row: dict[str, Any]) -> str | None:
    """Return the id of the task that has replaced a row of results.READ, or None."""
    match = re.fullmatch("discarded: replaced by task ([0-9]{1,18})", row["reason"])
    # A task can give Discard the same words, which must not lead us in a circle.
    return match[1] if match and int(match[1]) > row["id"] else None
