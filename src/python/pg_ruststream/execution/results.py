"""The results of tasks whose payload has the field "result", as those of Django do.

A result lives in its task's row, whose outcome and lease give the status.  A worker
writes a return value or an error after the settlement, in the same transaction.  So only
the owner of the lease writes them.  A task that returns None needs no such write.

In the same way, a worker records the start and the end of a schedule's task.

Twin: src/core/redact.c
"""

import json
import re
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

# Do not wait for a transaction that is deleting the schedule.
_OF_RUN = """WHERE name = (SELECT name FROM ruststream_tasks.last_run
    WHERE task_id = %s FOR UPDATE SKIP LOCKED)"""

_BEGIN_RUN = f"""
    UPDATE ruststream_tasks.last_run SET attempts = %d, outcome = NULL, ended_at = NULL,
        started_at = coalesce(started_at, pg_catalog.clock_timestamp()) {_OF_RUN}"""

_UNDO_BEGIN_RUN = f"""
    UPDATE ruststream_tasks.last_run SET attempts = %d,
        started_at = CASE WHEN attempts > 1 THEN started_at END {_OF_RUN}"""

_END_RUN = f"""
    UPDATE ruststream_tasks.last_run
    SET outcome = %s, ended_at = pg_catalog.clock_timestamp() {_OF_RUN}"""

# The condition that a worker holds an unfinished task.  The reader may lack the privilege
# to call ruststream_internal.release_reason, so this reads the header.
IS_LEASED = """locked_until > clock_timestamp()
    AND split_part(headers ->> 'ruststream-released', ' ', 1)
        IS DISTINCT FROM extract(epoch FROM locked_until)::text"""

# Further elements of the arrays date from before a redrive or a snooze.
READ = f"""
    SELECT id, payload::text, published_at, processed_at, return_value,
        CASE WHEN processed_at IS NULL AND {IS_LEASED} THEN 'RUNNING'
            WHEN processed_at IS NULL THEN 'READY'
            WHEN outcome <> 'completed' THEN 'FAILED'
            ELSE 'SUCCESSFUL' END AS status,
        attempted_at[:attempt - 1], errors[:attempt - 1],
        outcome, concat_ws(': ', outcome, headers ->> 'ruststream-reason') AS reason
    FROM {TABLE} WHERE id = %s::bigint AND payload ? 'result'"""

# The parts of a traceback that can quote a row of another table, which a reader of the
# task may have no privilege for.  ruststream.failure keeps them.
_QUOTATION = re.compile(
    r"(DETAIL: |CONTEXT: |Failing row contains \(|\)=\(|\[SQL: )"
    r".*?(?=\nTraceback \(most recent call last\):\n|\Z)"
    r"|(Duplicate entry ').*?(?=' for key |\Z)",
    re.DOTALL,
)


def _has_field(delivery: Delivery, field: str) -> bool:
    """Return true if a delivery is of a task whose payload has this field."""
    payload = delivery.row.get("payload")
    is_task = delivery.subscription in definitions.queues
    return is_task and isinstance(payload, dict) and field in payload


def is_kept(delivery: Delivery) -> bool:
    """Return true if a delivery's task keeps its result."""
    return _has_field(delivery, "result")


def _end_run(delivery: Delivery, outcome: str) -> list[str]:
    """Return the statements that record the end of a task, if a schedule enqueued it."""
    if not _has_field(delivery, "schedule"):
        return []
    return [_END_RUN % (quote(outcome), quote(delivery.id))]


def begin(claimed: list[Delivery]) -> list[str]:
    """Return the statements that record the start of attempts, after their claim."""
    ids = [delivery.id for delivery in claimed if is_kept(delivery)]
    records = [_BEGIN % quote(ids)] if ids else []
    for delivery in claimed:
        if _has_field(delivery, "schedule"):
            records.append(_BEGIN_RUN % (delivery.attempt, quote(delivery.id)))
    return records


def undo_begin(delivery: Delivery) -> list[str]:
    """Return the statements that follow the release of a task with an unknown function.

    The claim cannot skip such a task, because only a child may try to import its module.
    A result needs no statement, because READ ignores an attempt that was handed back.
    """
    if not _has_field(delivery, "schedule"):
        return []
    return [_UNDO_BEGIN_RUN % (delivery.attempt - 1, quote(delivery.id))]


def succeed(delivery: Delivery, value: Any) -> list[str]:
    """Return the statements that record the return value, after the ack."""
    records = _end_run(delivery, "completed")
    if value is not None and is_kept(delivery):
        records.append(_SUCCEED % (quote(json.dumps(value)), quote(delivery.id)))
    return records


def fail(delivery: Delivery, path: str, traceback: str, has_ended: bool) -> list[str]:
    """Return the statements that record an error, after its settlement."""
    # A schedule reads this outcome only if the row is gone, and a dead task's row stays.
    records = _end_run(delivery, "discarded") if has_ended else []
    if is_kept(delivery):
        traceback = _QUOTATION.sub(r"\1\2...", traceback)
        error = {"class": path, "traceback": traceback, "is_last": has_ended}
        records.append(_FAIL % (quote(json.dumps(error)), quote(delivery.id)))
    return records
