"""Add the tasks of a large enqueue_many with one INSERT, instead of one publish for each.

The first task still goes through publish.  All tasks share their options, so that call
checks the options and the queue, and wakes the workers.  If an INSERT could differ from
publish in any other way, each task goes through publish.
"""

import json
from typing import Any

from ..database import callers
from . import limits
from .definitions import QUEUES, TABLE

# Fewer tasks would not make up for the round trip of MAY_INSERT.
MIN_TASKS = 50

# The server counts at most this many bytes per character, because it writes 1e+308 in full.
_MAX_GROWTH = 60

# A BEFORE INSERT trigger (type 7) can skip a row, and the ids would then not fit the list.
_MAY_SKIP_ROWS = """EXISTS (SELECT FROM pg_catalog.pg_trigger AS t
    WHERE t.tgrelid OPERATOR(pg_catalog.=) c.oid
        AND (t.tgtype OPERATOR(pg_catalog.&) 7::smallint) OPERATOR(pg_catalog.=) 7)"""

# publish adapts its values to a column whose name, type or default a user has changed.
_HAS_OWN_COLUMNS = """ARRAY(
        SELECT pg_catalog.concat_ws(' ', a.attname, a.atttypid::pg_catalog.regtype)
        FROM pg_catalog.pg_attribute AS a
        WHERE a.attrelid OPERATOR(pg_catalog.=) c.oid
            AND (a.atthasdef OR a.attname OPERATOR(pg_catalog.<>) 'headers'))
    OPERATOR(pg_catalog.@>) ARRAY['id bigint', 'group_name text', 'priority integer',
        'retry_after timestamp with time zone', 'partition_key text', 'headers jsonb',
        'payload jsonb']"""

# The extension's publish keeps the table's triggers from gaining privileges.  It inserts as
# the table's owner if the caller is a member of that role or of a superuser, and it
# prevents a return to the login role.  See insert_row in backend/api/manage/publish.c.
_KEEPS_ROLE = """CASE
    WHEN NOT EXISTS (SELECT FROM pg_catalog.pg_extension AS e
        WHERE e.extname OPERATOR(pg_catalog.=) 'ruststream') THEN true
    WHEN NOT EXISTS (
        SELECT FROM pg_catalog.pg_stat_get_activity(pg_catalog.pg_backend_pid()) AS s
        WHERE pg_catalog.pg_get_userbyid(s.usesysid) OPERATOR(pg_catalog.=) current_user)
        THEN false
    WHEN pg_catalog.pg_get_userbyid(c.relowner) OPERATOR(pg_catalog.=) current_user THEN true
    ELSE NOT EXISTS (SELECT FROM pg_catalog.pg_roles AS r
        WHERE (r.rolsuper OR r.oid OPERATOR(pg_catalog.=) c.relowner)
            AND pg_catalog.pg_has_role(r.oid, 'MEMBER'))
    END"""

# Return a row if the caller's INSERT has the same effect as publish.  This is a statement of
# its own, because even an INSERT of no rows runs triggers.  Citus restricts INSERT .. SELECT.
MAY_INSERT = f"""SELECT true FROM pg_catalog.pg_class AS c
    WHERE c.oid OPERATOR(pg_catalog.=) pg_catalog.to_regclass('{TABLE}')
        AND c.relkind OPERATOR(pg_catalog.=) 'r' AND NOT c.relhasrules
        AND pg_catalog.to_regclass('pg_catalog.pg_dist_partition') IS NULL
        AND NOT {_MAY_SKIP_ROWS} AND {_HAS_OWN_COLUMNS} AND {_KEEPS_ROLE}"""


def suits(payloads: list[Any], values: callers.Values) -> bool:
    """Return true if there are many payloads, and none needs the server's check of its size."""
    if len(payloads) < MIN_TASKS:
        return False
    *_, all_payloads, _ = values
    safe_length = limits.PAYLOAD.most // _MAX_GROWTH
    return len(all_payloads or "") <= safe_length or all(
        len(json.dumps(payload)) <= safe_length for payload in payloads
    )


def statement(values: callers.Values) -> str:
    """Return a statement that takes the same values as tasks.PUBLISH, and has its result."""
    _, delay, run_at, partition_key, _, headers, _, _ = values
    # Name the same columns as publish, so that the same defaults and privileges apply.
    columns = {"group_name": "h.name", "priority": "o.priority", "payload": "t.payload"}
    if delay is not None:
        columns["retry_after"] = (
            "pg_catalog.clock_timestamp() OPERATOR(pg_catalog.+) o.delay"
        )
    if run_at is not None:
        columns["retry_after"] = "o.run_at"
    if partition_key is not None:
        columns["partition_key"] = "o.partition_key"
    if headers is not None:
        columns["headers"] = "o.headers"
    # The INSERT reads the result of publish, so the first task gets the smallest id.
    return f"""WITH o (priority, delay, run_at, partition_key, unique_key, headers) AS (
            VALUES ({{}}::integer, {{}}::interval, {{}}::pg_catalog.timestamptz, {{}}, {{}},
                {{}}::pg_catalog.jsonb)),
        t (payload, number) AS (
            SELECT * FROM pg_catalog.jsonb_array_elements({{}}::pg_catalog.jsonb)
            WITH ORDINALITY),
        h AS (
            SELECT q.name, q.coalescing, CASE WHEN NOT q.coalescing THEN ruststream.publish(
                '{TABLE}'::pg_catalog.regclass,
                (SELECT t.payload FROM t WHERE t.number OPERATOR(pg_catalog.=) 1), q.name,
                priority => o.priority, delay => o.delay, run_at => o.run_at,
                partition_key => o.partition_key, headers => o.headers) END AS id
            FROM {QUEUES} AS q, o WHERE q.name OPERATOR(pg_catalog.=) {{}}),
        rest AS (
            INSERT INTO {TABLE} ({", ".join(columns)})
            SELECT {", ".join(columns.values())} FROM h, o, t
            WHERE NOT h.coalescing AND t.number OPERATOR(pg_catalog.>) 1 ORDER BY t.number
            RETURNING id)
        SELECT h.id, h.coalescing FROM h
        UNION ALL SELECT rest.id::pg_catalog.text, false FROM rest"""
