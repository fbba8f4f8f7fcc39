"""Deliveries on a queue without leases, where the claim's transaction holds the row.

    BEGIN; claim; SAVEPOINT; guard; handler; ack; RELEASE; COMMIT

A failure is settled after the rollback to the savepoint.
"""

from collections.abc import Callable
from typing import Any

from psycopg.pq import TransactionStatus

from ..database.adapters import AsyncAdapter, sqlstate
from ..database.pool import Permits, wait
from .attempts import Attempt
from .deliveries import READ_ONLY, Subscription, fail, log_failure


class LockedQueue:
    """The state that the concurrent deliveries of one such subscription share."""

    def __init__(self, subscription: Subscription) -> None:
        self.subscription = subscription
        self.is_async = subscription.handlers()[0].is_async
        # Failures that the row's next delivery reports, because they ended the transaction.
        self.unreported: dict[str, BaseException] = {}
        self.running: dict[str, Attempt] = {}

    async def deliver(
        self, adapter: AsyncAdapter, permits: Permits, on_claim: Callable[[], Any]
    ) -> tuple[Attempt, bool] | None:
        """Deliver a row if one is due.  Return its attempt, and whether its task has ended."""
        spare = permits.size

        def note() -> None:
            nonlocal spare
            spare = 0  # One call claims one row.
            on_claim()

        with permits.request() as permit:
            await wait(adapter, permit)
            while True:
                async with adapter.connection() as connection:
                    try:
                        return await self.transact(adapter, permits, connection, note)
                    except Exception as error:
                        # After a failover, only a new connection reaches the new primary.
                        if sqlstate(error) == READ_ONLY:
                            await adapter.abandon(connection)
                        # All idle connections may be stale, so try the next immediately.
                        status = adapter.status(connection)
                        if status != TransactionStatus.UNKNOWN or not spare:
                            raise
                        spare -= 1

    async def transact(
        self,
        adapter: AsyncAdapter,
        permits: Permits,
        connection: Any,
        on_claim: Callable[[], Any],
    ) -> tuple[Attempt, bool] | None:
        attempt = None
        try:
            async with adapter.transaction(connection):
                for row in await adapter.run(connection, self.subscription.claim(1)):
                    attempt = Attempt(self.subscription, row)
                    id = attempt.delivery.id
                    # A handler that ends its transaction also releases its row.
                    if self.running.setdefault(id, attempt) is not attempt:
                        raise RuntimeError(f"task {id} still runs without its lock")
                    try:
                        on_claim()
                        attempt.error = self.unreported.get(id, attempt.error)
                        await attempt.run(adapter, permits, connection)
                        return attempt, await self.settle(adapter, connection, attempt)
                    finally:
                        del self.running[id]
        except Exception as error:
            if not attempt or not attempt.is_acked or sqlstate(error) is None:
                raise
            # COMMIT has failed, for example on a deferred constraint on a node of Citus.
            attempt.error = self.unreported[attempt.delivery.id] = error
            return attempt, False
        return None

    async def settle(
        self, adapter: AsyncAdapter, connection: Any, attempt: Attempt
    ) -> bool:
        """Settle a failure if the row is still locked.  Return true if the task has ended."""
        delivery, error = attempt.delivery, attempt.error
        if error is None:
            return True
        self.unreported[delivery.id] = error
        if adapter.status(connection) != TransactionStatus.INTRANS:
            return False
        log_failure(delivery, error)
        has_ended = await fail(adapter, connection, self.subscription, delivery, error)
        del self.unreported[delivery.id]
        return has_ended
