"""Let a new task replace the waiting task of its function and key.

The key is stored as the partition key, so a new task never overlaps with an older one
that has already started.  It begins with the function's name, or the reminder for user 7
would cancel the invoice for order 7.
"""

from .definitions import QUEUES, TABLE

REASON = "replaced by a newer task"

# This takes the same values as the statement for ordinary tasks, with one payload.  It is
# one statement, so that even in autocommit mode no cancel commits without its new task.
#
# CASE fixes the order of the three calls.  Without the lock, two open transactions could
# not see each other's tasks, and both tasks would stay.  cancel_waiting takes a new
# snapshot, so it sees the task of the transaction for which we have waited.
PUBLISH = f"""SELECT CASE WHEN q.coalescing THEN NULL
        WHEN pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended(
            pg_catalog.concat('{TABLE} replace ', o.partition_key), 0)) IS NULL THEN NULL
        WHEN ruststream.cancel_waiting('{TABLE}'::pg_catalog.regclass, o.partition_key,
            q.name, '{REASON}') IS NOT NULL
        THEN ruststream.publish('{TABLE}'::pg_catalog.regclass, t.payload, q.name,
            priority => o.priority, delay => o.delay, run_at => o.run_at,
            partition_key => o.partition_key, headers => o.headers) END, q.coalescing
    FROM {QUEUES} AS q,
        (VALUES ({{}}::integer, {{}}::interval, {{}}::pg_catalog.timestamptz, {{}}, {{}},
            {{}}::pg_catalog.jsonb))
            AS o (priority, delay, run_at, partition_key, unique_key, headers),
        pg_catalog.jsonb_array_elements({{}}::pg_catalog.jsonb) AS t (payload)
    WHERE q.name OPERATOR(pg_catalog.=) {{}}"""
