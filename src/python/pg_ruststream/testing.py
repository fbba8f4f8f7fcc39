"""Run tasks inside the transaction of a test."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from psycopg import sql

from . import deliveries
from .adapters import Adapter, AsyncGiven, adapt
from .definitions import MAX_ATTEMPTS
from .deliveries import Discard, Runner, Subscription
from .extension import HAS_VIEWS
from .tasks import Delivery


class _Recorder(Runner):
    def __init__(self, adapter: Adapter) -> None:
        super().__init__(adapter)
        self.results: list[tuple[Delivery, BaseException | None, bool]] = []

    def settled(
        self, delivery: Delivery, error: BaseException | None, has_ended: bool
    ) -> None:
        self.results.append((delivery, error, has_ended))

    def may_log(self, name: str) -> bool:
        """Log every failure in a test."""
        return True


def _query(adapter: Adapter, query: Any, values: Any = None) -> list[Any]:
    with adapter.connection() as connection:
        return adapter.execute(connection, query, values)


def _make_due(adapter: Adapter, delivery: Delivery) -> None:
    """Skip the delay of a retry."""
    for table, id_column, column in _query(
        adapter,
        "SELECT queue::text, queue_settings ->> 'id_column', retry_after_column"
        " FROM ruststream.subscriptions"
        " WHERE name = %s AND retry_after_column IS NOT NULL",
        [delivery.subscription],
    ):
        update = sql.SQL("UPDATE {} SET {} = clock_timestamp() WHERE {} = {}")
        names = sql.SQL(table), sql.Identifier(column), sql.Identifier(id_column)
        _query(adapter, update.format(*names, delivery.id))


@contextmanager
def _without_rate_limits(adapter: Adapter, names: list[str]) -> Iterator[None]:
    """Lift the limits, under which a claim would find nothing although tasks are due."""
    limits = _query(
        adapter,
        "SELECT name, rate_limit FROM ruststream.subscriptions"
        " WHERE name = ANY (%s) AND rate_limit IS NOT NULL",
        [names],
    )
    alter = "SELECT ruststream.alter_subscription"
    for name, _ in limits:
        _query(adapter, f"{alter}(%s, reset => '{{rate_limit}}')", [name])
    try:
        yield
    finally:
        for name, limit in limits:
            _query(adapter, f"{alter}(%s, rate_limit => %s)", [name, limit])


def run_pending(connection: Any, *, raise_errors: bool = True) -> int:
    """Run the due tasks, their retries and the waiting changes, until none is left.

    Everything happens in the connection's transaction, if one is open.  Return the
    number of tasks that succeeded.  If a task has failed for good, raise its error at
    the end, unless raise_errors is false.
    """
    adapter = adapt(connection)
    subscriptions = deliveries.load(adapter)
    with _without_rate_limits(adapter, [s.name for s in subscriptions]):
        return _run(adapter, subscriptions, raise_errors)


def _run(
    adapter: Adapter, subscriptions: list[Subscription], raise_errors: bool
) -> int:
    recorder = _Recorder(adapter)
    failures: Counter[tuple[str, str]] = Counter()
    errors: list[BaseException] = []
    succeeded = 0
    [(has_views,)] = _query(adapter, HAS_VIEWS)
    is_busy = True
    while is_busy:
        is_busy = False
        if has_views:
            is_busy = _query(adapter, "SELECT ruststream.run_pending()") != [(0,)]
        for subscription in subscriptions:
            while recorder.step(subscription, lambda: None):
                is_busy = True
                results, recorder.results = recorder.results, []
                for delivery, error, has_ended in results:
                    key = subscription.name, delivery.id
                    if error is None:
                        succeeded += 1
                    elif has_ended:
                        errors += [] if isinstance(error, Discard) else [error]
                    else:
                        failures[key] += 1
                        is_endless = subscription.limit(delivery) == float("inf")
                        if not is_endless or failures[key] < MAX_ATTEMPTS:
                            _make_due(adapter, delivery)
                        elif failures[key] == MAX_ATTEMPTS:
                            errors.append(error)
                        else:  # The queue cannot delay this row, so it would never end.
                            raise error
    if errors and raise_errors:
        raise errors[0]
    return succeeded


async def run_pending_async(
    connection: psycopg.AsyncConnection[Any], *, raise_errors: bool = True
) -> int:
    """Do the same as run_pending, for async handlers."""
    adapter = AsyncGiven(connection, asyncio.get_running_loop())
    return await asyncio.to_thread(run_pending, adapter, raise_errors=raise_errors)
