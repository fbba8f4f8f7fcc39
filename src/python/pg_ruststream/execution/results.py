"""The results of tasks whose payload has the field "result", as those of Django do.

A result lives in its task's row, whose outcome and lease give the status.  A worker
writes a return value or an error after the settlement, in the same transaction.  So only
the owner of the lease writes them.  A task that returns None needs no such write.
"""

import json
from typing import Any

from psycopg.sql import quote

from ..api import definitions
from ..api.definitions import TABLE
from ..api.running import Delivery

# A redrive or a snooze sets the attempts back, and the result follows.  After a claim,
# the column attempt has the number of the next attempt.
_BEGIN = f"""
    UPDATE {TABLE} SET return_value = NULL, errors = errors[:attempt - 2],
        attempted_at = attempted_at[:attempt - 2] || pg_catalog.clock_timestamp()
    WHERE id = ANY (%s)"""

_SUCCEED = f"UPDATE {TABLE} SET return_value = %s WHERE id = %s"

_FAIL = f"UPDATE {TABLE} SET errors = errors || %s::text WHERE id = %s"

# Further elements of the arrays date from before a redrive or a snooze.  The reader may
# lack the privilege to call ruststream_internal.release_reason, so this reads the header.
READ = f"""
    SELECT id, payload::text, published_at, processed_at, return_value,
        CASE WHEN processed_at IS NULL AND locked_until > clock_timestamp()
                AND split_part(headers ->> 'ruststream-released', ' ', 1)
                    IS DISTINCT FROM extract(epoch FROM locked_until)::text
                THEN 'RUNNING'
            WHEN processed_at IS NULL THEN 'READY'
            WHEN outcome <> 'completed' THEN 'FAILED'
            ELSE 'SUCCESSFUL' END AS status,
        attempted_at[:attempt - 1], errors[:attempt - 1],
        outcome, concat_ws(': ', outcome, headers ->> 'ruststream-reason') AS reason
    FROM {TABLE} WHERE id = %s::bigint AND payload ? 'result'"""


def is_kept(delivery: Delivery) -> bool:
    """Return true if a delivery's task keeps its result."""
    payload = delivery.row.get("payload")
    is_task = delivery.subscription in definitions.queues
    return is_task and isinstance(payload, dict) and "result" in payload


def begin(claimed: list[Delivery]) -> list[str]:
    """Return the statements that record the start of attempts, after their claim."""
    ids = [delivery.id for delivery in claimed if is_kept(delivery)]
    return [_BEGIN % quote(ids)] if ids else []


def succeed(delivery: Delivery, value: Any) -> list[str]:
    """Return the statements that record the return value, after the ack."""
    if value is None or not is_kept(delivery):
        return []
    return [_SUCCEED % (quote(json.dumps(value)), quote(delivery.id))]


def fail(delivery: Delivery, path: str, traceback: str, has_ended: bool) -> list[str]:
    """Return the statements that record an error, after its settlement."""
    if not is_kept(delivery):
        return []
    error = {"class": path, "traceback": traceback, "is_last": has_ended}
    return [_FAIL % (quote(json.dumps(error)), quote(delivery.id))]
