"""The results of tasks whose payload has the field "result", as those of Django do.

A task has no result row until its first attempt, so enqueue costs nothing more.  A worker
writes the end of an attempt after the settlement, in the same transaction.  So only the
owner of the lease writes it, and all workers lock the two rows in the same order.
"""

import json
from typing import Any

from psycopg.pq import TransactionStatus

from . import definitions
from .adapters import Adapter
from .definitions import RESULTS, TABLE
from .tasks import Delivery

PURGE_BATCH = 1000

_EXPIRY = "clock_timestamp() + %(retention)s * interval '1 s'"
_IS_DEAD = "t.headers ? 'ruststream-dead-lettered-at'"

# After a redrive, the attempts count from 1 again, and so the result starts again too.
_BEGIN = f"""
    DELETE FROM {RESULTS} WHERE id = %(id)s AND status = 'FAILED' AND %(attempt)s = 1;
    INSERT INTO {RESULTS} AS r (id, payload, status, attempts, enqueued_at, started_at,
        last_attempted_at, expires_at)
    SELECT id, payload, 'RUNNING', %(attempt)s, published_at, at, at, {_EXPIRY}
    FROM {TABLE}, clock_timestamp() AS at WHERE id = %(id)s
    ON CONFLICT (id) DO UPDATE SET status = excluded.status, attempts = excluded.attempts,
        last_attempted_at = excluded.last_attempted_at, expires_at = excluded.expires_at
    WHERE r.finished_at IS NULL AND r.attempts <= excluded.attempts"""

_END = f"""
    UPDATE {RESULTS} SET status = %(status)s, return_value = %(value)s::json,
        errors = errors || %(errors)s::json[], expires_at = {_EXPIRY},
        finished_at = CASE WHEN %(status)s <> 'READY' THEN clock_timestamp() END
    WHERE id = %(id)s"""

_PURGE = f"""
    DELETE FROM {RESULTS} WHERE id = ANY (ARRAY(
        SELECT id FROM {RESULTS} AS r WHERE expires_at < statement_timestamp()
            AND (finished_at IS NOT NULL OR NOT EXISTS (
                SELECT FROM {TABLE} AS t WHERE t.id = r.id AND NOT {_IS_DEAD}))
        ORDER BY expires_at LIMIT {PURGE_BATCH} FOR UPDATE SKIP LOCKED))
    RETURNING id"""

# The task's row decides while it exists, because no worker records a crash or a redrive.
READ = f"""
    SELECT coalesce(r.payload, t.payload)::text AS payload,
        CASE WHEN t.id IS NULL THEN r.status
            WHEN {_IS_DEAD} THEN 'FAILED'
            WHEN r.status = 'RUNNING' AND t.locked_until > clock_timestamp() THEN 'RUNNING'
            ELSE 'READY' END AS status,
        coalesce(r.attempts, 0) AS attempts,
        coalesce(r.enqueued_at, t.published_at) AS enqueued_at,
        r.started_at, r.last_attempted_at,
        coalesce(r.finished_at,
            (t.headers ->> 'ruststream-dead-lettered-at')::timestamptz) AS finished_at,
        coalesce(r.return_value::text, 'null') AS return_value,
        coalesce(to_json(r.errors)::text, '[]') AS errors,
        CASE WHEN {_IS_DEAD} AND r.finished_at IS NULL
            THEN coalesce(t.headers ->> 'ruststream-reason', '') END AS unrecorded_error
    FROM (SELECT %s::bigint) AS wanted (id)
    LEFT JOIN {TABLE} AS t ON t.id = wanted.id
    LEFT JOIN {RESULTS} AS r ON r.id = wanted.id
        AND (t.id IS NULL OR {_IS_DEAD} OR r.finished_at IS NULL)
    WHERE t.payload ? 'result' OR r.finished_at IS NOT NULL"""


def _fields(delivery: Delivery) -> dict[str, Any] | None:
    """Return the values that all writes need, or None if the task keeps no result."""
    payload = delivery.row.get("payload")
    is_task = delivery.subscription in definitions.queues and isinstance(payload, dict)
    if not is_task or "result" not in payload:
        return None
    retention = payload["result"]["retention"]
    return {"id": delivery.id, "attempt": delivery.attempt, "retention": retention}


def begin(adapter: Adapter, connection: Any, delivery: Delivery) -> None:
    """Record the start of an attempt, before its transaction begins."""
    if fields := _fields(delivery):
        # The commit that ends the attempt also flushes this one.  But run_pending may be
        # in the transaction of its caller, whose commit must wait as usual.
        is_own = connection.pgconn.transaction_status == TransactionStatus.IDLE
        first = "SET LOCAL synchronous_commit = off;" if is_own else ""
        adapter.execute(connection, first + _BEGIN, fields)


def succeed(adapter: Adapter, connection: Any, delivery: Delivery, value: Any) -> None:
    """Record the return value, in the transaction of the ack."""
    if fields := _fields(delivery):
        fields |= {"status": "SUCCESSFUL", "value": json.dumps(value), "errors": []}
        adapter.execute(connection, _END, fields)


def fail(
    adapter: Adapter,
    connection: Any,
    delivery: Delivery,
    kind: type,
    traceback: str,
    has_ended: bool,
) -> None:
    """Record an error, in the transaction of its settlement."""
    if fields := _fields(delivery):
        path = f"{kind.__module__}.{kind.__qualname__}"
        error = json.dumps({"exception_class_path": path, "traceback": traceback})
        status = "FAILED" if has_ended else "READY"
        fields |= {"status": status, "value": None, "errors": [error]}
        adapter.execute(connection, _END, fields)


def purge(adapter: Adapter) -> bool:
    """Delete a batch of expired results.  Return true if more may have expired."""
    with adapter.connection() as connection:
        return len(adapter.execute(connection, _PURGE)) == PURGE_BATCH
