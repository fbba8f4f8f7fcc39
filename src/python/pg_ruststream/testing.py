"""Run tasks inside the transaction of a test."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import psycopg
from psycopg.sql import quote

from .api import versions
from .api.debouncing import SKIP_WINDOWS
from .api.definitions import MAX_ATTEMPTS, TABLE, queues
from .api.extension import HAS_VIEWS
from .api.outcomes import Discard, Snooze
from .api.running import Delivery
from .database.adapters import (
    AsyncAdapter,
    AsyncGiven,
    Blocking,
    run_blocking,
    sqlstate,
)
from .database.pool import Permits
from .execution import deliveries, results
from .execution.attempts import Attempt, Observer
from .execution.deliveries import Subscription
from .execution.failures import Failure, fail, log_failure
from .execution.locked import LockedQueue
from .frameworks import adapt

# The ids of the waiting tasks of some queues, with one row per due time.  The debounced
# tasks of one window count as due together, so that the newest replaces the others.
_DELAYED = f"""
    SELECT array_agg(id)::text FROM {TABLE},
        greatest(retry_after, (payload #>> '{{debounce,wait,1}}')::timestamptz) AS due_at
    WHERE group_name = ANY (%s) AND processed_at IS NULL
    GROUP BY due_at ORDER BY due_at"""

_SKIP_DELAY = f"""
    UPDATE {TABLE} SET retry_after = (SELECT clock_timestamp())
    WHERE id = ANY (%s) AND processed_at IS NULL"""


def run_pending(
    connection: Any, *, delayed: bool = False, raise_errors: bool = True
) -> int:
    """Run the due tasks, their retries and the waiting changes, until none is left.

    Everything happens in the connection's transaction, if one is open.  Return the
    number of tasks that succeeded.  If a task has become dead, raise its error at
    the end, unless raise_errors is false.

    If delayed is true, also run the tasks that wait for a later time, earliest first.
    If those delay further tasks, only the next call runs them.
    """
    return run_blocking(_Drain(Blocking(adapt(connection))).run(delayed, raise_errors))


async def run_pending_async(
    connection: Any, *, delayed: bool = False, raise_errors: bool = True
) -> int:
    """Do the same as run_pending, for async handlers."""
    if isinstance(connection, psycopg.AsyncConnection):
        return await _Drain(AsyncGiven(connection)).run(delayed, raise_errors)
    return await _Drain(adapt(connection).for_async()).run(delayed, raise_errors)


class _Drain:
    """One call of run_pending, which delivers one task at a time."""

    def __init__(self, adapter: AsyncAdapter) -> None:
        self.adapter = adapter
        self.permits = Permits(1)
        self.locked: dict[str, LockedQueue] = {}
        self.repeats: Counter[tuple[str, str]] = Counter()
        self.errors: list[BaseException] = []
        self.succeeded = 0

    async def query(self, *statements: str) -> list[Any]:
        async with self.adapter.connection() as connection:
            return await self.adapter.run(connection, *statements)

    async def run(self, delayed: bool, raise_errors: bool) -> int:
        versions.check(await self.query(versions.INSTALLED))
        async with self.adapter.connection() as connection:
            subscriptions = await deliveries.load(self.adapter, connection)
        self.locked = {s.name: LockedQueue(s) for s in subscriptions if not s.lease}
        async with self.without_rate_limits([s.name for s in subscriptions]):
            await self.run_due(subscriptions)
            if delayed and queues:
                # Read the list only once, because a task may enqueue itself forever.
                for (ids,) in await self.query(_DELAYED % quote(list(queues))):
                    await self.query(_SKIP_DELAY % quote(ids))
                    await self.run_due(subscriptions)
        if self.errors and raise_errors:
            raise self.errors[0]
        return self.succeeded

    async def run_due(self, subscriptions: list[Subscription]) -> None:
        """Handle changes and due tasks, until neither has caused more of the other."""
        [(has_views,)] = await self.query(HAS_VIEWS)
        is_busy = True
        while is_busy:
            is_busy = False
            if has_views:
                [(is_busy,)] = await self.query("SELECT ruststream.run_pending() > 0")
            for subscription in subscriptions:
                if queues.get(subscription.name, {}).get("coalescing"):
                    await self.query(SKIP_WINDOWS % quote(subscription.name))
                while delivered := await self.deliver(subscription):
                    is_busy = True
                    await self.count(*delivered)

    async def deliver(self, subscription: Subscription) -> tuple[Attempt, bool] | None:
        """Deliver a row if one is due.  Return its attempt, and whether its task has ended."""
        if queue := self.locked.get(subscription.name):
            return await queue.deliver(self.adapter, self.permits, Observer())
        rows = await self.query(subscription.claim(1))
        if not rows:
            return None
        attempt = Attempt(subscription, rows[0], self.adapter, self.permits, Observer())
        if attempt.error is None and (records := results.begin([attempt.delivery])):
            await self.query(*records)
        await attempt.run()
        delivery, error = attempt.delivery, attempt.error
        if error is None:
            if not attempt.is_acked:
                await self.query(deliveries.settlement(delivery), *attempt.records)
            return attempt, True
        log_failure(delivery, error, attempt.seconds())
        task = subscription, delivery, attempt.policy
        async with self.adapter.connection() as connection:
            try:
                return attempt, await fail(
                    self.adapter,
                    connection,
                    *task,
                    Failure.of(error).after(attempt.has_written),
                    attempt.seconds(),
                )
            except Exception as second:
                if sqlstate(second) != deliveries.LEASE_LOST:
                    raise
                return attempt, True  # A cancel or another claim has taken the task.

    async def count(self, attempt: Attempt, has_ended: bool) -> None:
        """Record the end of an attempt, and prepare its retry."""
        delivery, error = attempt.delivery, attempt.error
        if error is None:
            self.succeeded += 1
            return
        if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
            raise error  # It is meant for the test.
        if has_ended:
            if not isinstance(error, Discard):
                self.errors.append(error)
            return
        key = delivery.subscription, delivery.id
        self.repeats[key] += 1
        is_snoozed = isinstance(error, Snooze)
        is_endless = is_snoozed or attempt.policy.max_attempts == math.inf
        if is_endless and self.repeats[key] > MAX_ATTEMPTS:
            raise error  # The row is due again without our help, so it would never end.
        if is_snoozed:
            return
        if is_endless and self.repeats[key] == MAX_ATTEMPTS:
            self.errors.append(error)
        else:
            await self.make_due(delivery)

    async def make_due(self, delivery: Delivery) -> None:
        """Skip the delay of a retry."""
        for table, id, column in await self.query(
            "SELECT queue::text, quote_ident(queue_settings ->> 'id_column'),"
            " quote_ident(retry_after_column) FROM ruststream.subscriptions"
            f" WHERE name = {quote(delivery.subscription)}"
            " AND retry_after_column IS NOT NULL"
        ):
            await self.query(
                f"UPDATE {table} SET {column} = clock_timestamp()"
                f" WHERE {id} = {quote(delivery.id)}"
            )

    @asynccontextmanager
    async def without_rate_limits(self, names: list[str]) -> AsyncIterator[None]:
        """Lift the limits, under which a claim would find nothing although tasks are due."""
        limits = await self.query(
            "SELECT name, setting, value FROM ruststream.subscriptions, LATERAL (VALUES"
            " ('rate_limit', rate_limit), ('rate_limit_per_key', rate_limit_per_key)"
            ") AS l (setting, value)"
            f" WHERE name = ANY ({quote(names)}) AND value IS NOT NULL"
        )
        alter = "SELECT ruststream.alter_subscription"
        for name, setting, _ in limits:
            await self.query(f"{alter}({quote(name)}, reset => '{{{setting}}}')")
        try:
            yield
        finally:
            for name, setting, limit in limits:
                await self.query(f"{alter}({quote(name)}, {setting} => {limit})")
