"""Tasks whose function this worker lacks, as during a deployment.

For an hour after such a task first became due, the worker releases it with a delay, so
that a worker of another release can claim it.  A release keeps retry_after.  A retry or
a snooze overwrites that column, so the first of them saves the time in first_due_at.
"""

import random
import time

from psycopg.sql import quote

from ..api import definitions
from ..api.definitions import TABLE
from ..api.running import Delivery

# In seconds:
PATIENCE = 3600
_MIN_DELAY = 1
_MAX_DELAY = 30
_MIN_SPACING = 0.02  # between the returns of the tasks that one worker has released
_MAX_COST = 30  # of one task, so that an outage does not hide the tasks for hours

_SHARE = 1 / 3  # of a queue's time, which the returning tasks may use
_MAX_MISSING = 20  # functions of a queue in a heartbeat


def _first_due(delivery: Delivery) -> str:
    saved, due, published = (
        f"{quote(delivery.row.get(name))}::pg_catalog.timestamptz"
        for name in ("first_due_at", "retry_after", "published_at")
    )
    return f"coalesce({saved}, greatest({due}, {published}))"


def age(delivery: Delivery) -> str:
    """Return the query for the seconds since a task first became due."""
    return (
        "SELECT extract(epoch FROM pg_catalog.clock_timestamp())"
        f" OPERATOR(pg_catalog.-) extract(epoch FROM {_first_due(delivery)})"
    )


def backlog(queue: str) -> str:
    """Return a query that is true if released tasks could be holding up another task.

    A released task keeps a lease.  A task behind a lease of its key cannot start anyway.
    """
    return f"""
        SELECT EXISTS (
            SELECT FROM {TABLE} AS due
            WHERE due.group_name OPERATOR(pg_catalog.=) {quote(queue)}
                AND due.processed_at IS NULL AND due.locked_until IS NULL
                AND due.retry_after OPERATOR(pg_catalog.<=) pg_catalog.now()
                AND (due.partition_key IS NULL OR NOT EXISTS (
                    SELECT FROM {TABLE} AS held
                    WHERE held.group_name OPERATOR(pg_catalog.=) due.group_name
                        AND held.partition_key OPERATOR(pg_catalog.=) due.partition_key
                        AND held.processed_at IS NULL AND held.locked_until IS NOT NULL)))
    """


def save_first_due(delivery: Delivery) -> list[str]:
    """Return the statements that follow a settlement which has not ended the task."""
    is_task = delivery.subscription in definitions.queues
    if not is_task or delivery.row.get("first_due_at", "unreadable") is not None:
        return []
    return [
        f"UPDATE {TABLE} SET first_due_at = {_first_due(delivery)}"
        f" WHERE id OPERATOR(pg_catalog.=) {quote(delivery.id)}"
    ]


class Missing:
    """The latest functions that a worker has lacked in one queue, for its heartbeat."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def add(self, name: str) -> None:
        if name not in self.names:
            self.names = [*self.names, name][-_MAX_MISSING:]


class Pace:
    """Chooses the delays of one worker's releases in one queue.

    Released tasks return to the front of the queue.  If they returned as fast as the
    worker releases them, it would never reach the tasks behind them.  That speed depends
    on the network, the server and the other queues.  So we measure the time that each
    task has cost the queue, and space the returns by a multiple of that time.
    """

    def __init__(self) -> None:
        self.booked_until = 0.0  # The next released task returns after this time.
        self.released_at = 0.0
        self.has_progressed = True  # since the last release

    def note_progress(self) -> None:
        """Note that the queue has run a known task, or had no further task to claim."""
        self.has_progressed = True

    def next_delay(
        self, age: float, claimed_at: float, rate_interval: float | None
    ) -> float:
        """Return the delay in seconds for a task that has been due for `age` seconds."""
        now = time.monotonic()
        # Without progress, even the wait for a slot has served only this task.
        since = self.released_at
        if self.has_progressed:
            since = max(since, claimed_at)
        self.released_at, self.has_progressed = now, False

        # The claim has also used up a part of the rate limit.
        cost = max(min(now - since, _MAX_COST), rate_interval or 0)
        spacing = max(cost / _SHARE, _MIN_SPACING)
        self.booked_until = max(self.booked_until, now) + spacing
        # Without jitter, a task could always return just before the same worker's poll.
        delay = min(max(age / 30, _MIN_DELAY), _MAX_DELAY) * random.uniform(0.25, 1)
        return max(delay, self.booked_until - now)
