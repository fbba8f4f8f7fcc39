"""The results of tasks whose payload has the field "result", as those of Django do.

A result lives in its task's row, whose outcome and lease give the status.  A worker
writes a return value or an error after the settlement, in the same transaction.  So only
the owner of the lease writes them.  A task that returns None needs no such write.
"""

import json
from typing import Any

from psycopg.pq import TransactionStatus

from . import definitions
from .adapters import Adapter
from .definitions import TABLE
from .tasks import Delivery

# A redrive or a snooze sets the attempts back, and the result follows.  The claim has
# counted this attempt, so the condition fails if another claim has taken the row.
_BEGIN = f"""
    UPDATE {TABLE} SET return_value = NULL, errors = errors[:%(attempt)s - 1],
        attempted_at = attempted_at[:%(attempt)s - 1] || pg_catalog.clock_timestamp()
    WHERE id = %(id)s AND attempt = %(attempt)s + 1
        AND pg_catalog.num_nulls(processed_at) = 1"""

_SUCCEED = f"UPDATE {TABLE} SET return_value = %s WHERE id = %s"

_FAIL = f"UPDATE {TABLE} SET errors = errors || %s::text WHERE id = %s"

# At attempt 1, the arrays are empty, or date from before a redrive or a snooze.
READ = f"""
    SELECT payload::text, published_at, processed_at, return_value,
        CASE WHEN processed_at IS NULL AND locked_until > clock_timestamp() THEN 'RUNNING'
            WHEN processed_at IS NULL THEN 'READY'
            WHEN outcome <> 'completed' THEN 'FAILED'
            ELSE 'SUCCESSFUL' END AS status,
        CASE WHEN attempt > 1 THEN attempted_at END AS attempted_at,
        CASE WHEN attempt > 1 THEN errors END AS errors,
        outcome, concat_ws(': ', outcome, headers ->> 'ruststream-reason') AS reason
    FROM {TABLE} WHERE id = %s::bigint AND payload ? 'result'"""


def is_kept(delivery: Delivery) -> bool:
    """Return true if a delivery's task keeps its result."""
    payload = delivery.row.get("payload")
    is_task = delivery.subscription in definitions.queues and isinstance(payload, dict)
    return is_task and "result" in payload


def has_value(delivery: Delivery, value: Any) -> bool:
    """Return true if the ack must commit together with this return value."""
    return value is not None and is_kept(delivery)


def begin(adapter: Adapter, connection: Any, delivery: Delivery) -> None:
    """Record the start of an attempt, before its transaction begins."""
    if is_kept(delivery):
        # The commit that ends the attempt also flushes this one.  But run_pending may be
        # in the transaction of its caller, whose commit must wait as usual.
        is_own = connection.pgconn.transaction_status == TransactionStatus.IDLE
        first = "SET LOCAL synchronous_commit = off;" if is_own else ""
        fields = {"id": delivery.id, "attempt": delivery.attempt}
        adapter.execute(connection, first + _BEGIN, fields)


def succeed(adapter: Adapter, connection: Any, delivery: Delivery, value: Any) -> None:
    """Record the return value, in the transaction of the ack."""
    if has_value(delivery, value):
        adapter.execute(connection, _SUCCEED, [json.dumps(value), delivery.id])


def fail(
    adapter: Adapter,
    connection: Any,
    delivery: Delivery,
    kind: type,
    traceback: str,
    has_ended: bool,
) -> None:
    """Record an error, in the transaction of its settlement."""
    if is_kept(delivery):
        path = f"{kind.__module__}.{kind.__qualname__}"
        error = {"class": path, "traceback": traceback, "is_last": has_ended}
        adapter.execute(connection, _FAIL, [json.dumps(error), delivery.id])
