"""The leases that a worker holds: their extension, their loss, and their settlement.

Only the dispatcher's thread calls this module.  All times are those of time.monotonic.
"""

import math
import time
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import Future
from dataclasses import dataclass

import psycopg
from psycopg.sql import Identifier, quote

from ..database.adapters import Blocking, run_blocking, sqlstate
from ..execution.attempts import Attempt
from ..execution.deliveries import (
    CONFLICTS,
    LEASE_LOST,
    LOCKED,
    Subscription,
    fail,
    label,
    log_failure,
    settlement,
)
from ..logs import log
from .sessions import RETRY_DELAY, Session

_CANCEL_INTERVAL = 1  # seconds between two searches for cancelled tasks


@dataclass(eq=False)
class Lease:
    """The dispatcher's view of an attempt."""

    attempt: Attempt
    extend_at: float = 0
    ends_at: float = 0
    settle_at: float | None = None  # is set if the task cannot be acked in a set

    def __post_init__(self) -> None:
        self.subscription = self.attempt.subscription
        self.delivery = self.attempt.delivery
        self.claimed_at = time.monotonic()
        self.seconds = self.subscription.lease or 0
        self.renew()
        # An expired lease suggests a crash, and another one would make this task dead.
        self.is_suspect = self.subscription.has_crashed(self.delivery) and (
            self.delivery.attempt == self.subscription.limit(self.delivery)
        )

    def renew(self) -> None:
        now = time.monotonic()
        self.extend_at, self.ends_at = now + self.seconds / 3, now + self.seconds


def _grouped(leases: Iterable[Lease]) -> Iterable[tuple[Subscription, list[Lease]]]:
    groups = defaultdict(list)
    for lease in leases:
        groups[lease.subscription].append(lease)
    return groups.items()


def _arrays(leases: list[Lease]) -> str:
    """Return the ids and the tokens as two arguments in SQL."""
    ids = quote([lease.delivery.id for lease in leases])
    tokens = quote([lease.delivery.lease for lease in leases])
    return f"{ids}::text[], {tokens}::text[]"


def _log_loss(lease: Lease) -> None:
    log.warning("%s was cancelled, or has lost its lease", label(lease.delivery))


class Leases:
    """Each lease is running, and then finished until the server has its outcome.

    The methods raise an error only if the connection is lost, except for ack.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.running: set[Lease] = set()
        self.finished: set[Lease] = set()
        self.search_at = 0.0
        # The subscriptions whose tables are locked, and when to look again.  A timeout
        # for each of their leases would stop the dispatcher for many seconds.
        self.blocked: dict[str, float] = {}

    def unblocked(self, leases: Iterable[Lease]) -> list[Lease]:
        return [each for each in leases if each.subscription.name not in self.blocked]

    def check_table(self, name: str) -> bool:
        """Return true if a subscription's table is free, and otherwise block it."""
        try:
            with self.session.transaction():
                # Unlike LOCK, this also finds a table that was renamed.
                self.session.run(
                    f"SELECT ruststream.ack_many({quote(name)}, {_arrays([])})"
                )
        except psycopg.Error as error:
            if self.session.is_lost:
                raise
            if error.sqlstate == LOCKED:
                self.blocked[name] = time.monotonic() + RETRY_DELAY
                return False
        self.blocked.pop(name, None)
        return True

    def unblock(self) -> list[str]:
        """Return the subscriptions whose tables have become free."""
        names = [name for name, at in self.blocked.items() if time.monotonic() >= at]
        return [name for name in names if self.check_table(name)]

    def finish(self, lease: Lease) -> None:
        """Free the slot of a task, unless an abort has already done that."""
        if lease not in self.running:
            return
        self.running.remove(lease)
        error = lease.attempt.error
        if error is not None:
            lease.settle_at = 0
            if getattr(error, "sqlstate", None) != LEASE_LOST:
                log_failure(lease.delivery, error)
        if not lease.attempt.is_acked:
            self.finished.add(lease)

    def time_out(self) -> None:
        """Fail the tasks that have exceeded their timeouts."""
        now = time.monotonic()
        for lease in [each for each in self.running if now >= each.attempt.deadline]:
            error = TimeoutError("the handler has exceeded its timeout")
            if lease.attempt.abort(error):
                self.finish(lease)

    def keep(self) -> None:
        """Extend the leases that need it, and stop the coroutines of cancelled tasks."""
        now = time.monotonic()
        if now >= self.search_at:
            self.search_at = now + _CANCEL_INTERVAL
            before = now - _CANCEL_INTERVAL / 2
            slow = self.unblocked(r for r in self.running if r.claimed_at < before)
            for subscription, group in _grouped(s for s in slow if s.attempt.can_stop):
                self.find_cancelled(subscription, group)
        extension: Future[None] = Future()
        try:
            due = self.unblocked(r for r in self.running if now >= r.extend_at)
            due = [each for each in due if each.attempt.reserve_lease(extension)]
            for subscription, group in _grouped(due):
                self.extend(subscription, group)
        finally:
            extension.set_result(None)

    def find_cancelled(self, subscription: Subscription, leases: list[Lease]) -> None:
        """Let extend check the rows that have no lease.  Extending all would write them."""
        ids = quote([lease.delivery.id for lease in leases])
        id = Identifier(subscription.id_column).as_string(None)
        until = Identifier(subscription.lease_column or "").as_string(None)
        try:
            with self.session.transaction():
                rows = self.session.run(
                    f"SELECT {id}::text FROM {subscription.table}"
                    f" WHERE {id} = ANY ({ids}) AND pg_catalog.num_nulls({until}) = 0"
                )
        except psycopg.Error:
            if self.session.is_lost:
                raise
            return  # The next extension reports a lasting error.
        leased = {id for (id,) in rows}
        for lease in leases:
            if lease.delivery.id not in leased:
                lease.extend_at = 0

    def extend(self, subscription: Subscription, leases: list[Lease]) -> None:
        try:
            with self.session.transaction():
                rows = self.session.run(
                    f"SELECT ruststream.extend({quote(subscription.name)}, id, lease)"
                    f" FROM unnest({_arrays(leases)}) AS held (id, lease)"
                )
        except psycopg.Error as error:
            if self.session.is_lost:
                raise
            if error.sqlstate == LOCKED and not self.check_table(subscription.name):
                return
            if len(leases) == 1:
                self.on_extend_error(leases[0], error)
                return
            # One lost lease or locked row fails the whole statement.
            self.extend(subscription, leases[: len(leases) // 2])
            self.extend(subscription, leases[len(leases) // 2 :])
            return
        for lease, (token,) in zip(leases, rows, strict=True):
            lease.delivery.lease = token
            lease.renew()

    def on_extend_error(self, lease: Lease, error: psycopg.Error) -> None:
        if error.sqlstate == LEASE_LOST:
            # A thread continues in its slot, until its settlement fails.
            lease.extend_at = math.inf
            if lease.attempt.can_stop and lease.attempt.abort(error):
                self.running.remove(lease)
                _log_loss(lease)
            return
        lease.extend_at = time.monotonic() + lease.seconds / 6
        # The handler may have locked its row, which then needs no lease.
        if error.sqlstate != LOCKED:
            log.error("cannot extend the lease of %s: %s", label(lease.delivery), error)

    def ackable(self) -> list[Lease]:
        """Return the tasks that have succeeded without a transaction."""
        return self.unblocked(each for each in self.finished if each.settle_at is None)

    def ack(self, leases: list[Lease]) -> set[Lease]:
        """Ack in the caller's transaction, and return the leases that the server took."""
        acked = set()
        for subscription, group in _grouped(leases):
            [(ids,)] = self.session.run(
                f"SELECT ruststream.ack_many({quote(subscription.name)}, {_arrays(group)})"
            )
            # If we have claimed a row again after a lost lease, the later claim counts.
            group.sort(key=lambda lease: lease.claimed_at)
            by_id = {lease.delivery.id: lease for lease in group}
            acked |= {by_id[id] for id in ids}
        if records := [each for lease in acked for each in lease.attempt.records]:
            self.session.run(*records)
        return acked

    def settle_singly(self) -> None:
        """Settle the failures, and the tasks that a set has left out."""
        for lease in list(self.finished):
            if lease.settle_at is None or time.monotonic() < lease.settle_at:
                continue
            if lease.subscription.name in self.blocked:
                continue
            try:
                self.settle(lease)
            except Exception as error:
                if self.session.is_lost:
                    raise
                self.on_settle_error(lease, error)
            else:
                self.finished.remove(lease)
            self.keep()  # Many locked rows take a long time.

    def settle(self, lease: Lease) -> None:
        delivery, error = lease.delivery, lease.attempt.error
        if error is None:
            with self.session.transaction():
                self.session.run(settlement(delivery), *lease.attempt.records)
            return
        adapter = Blocking(self.session)
        with self.session.connection() as connection:
            run_blocking(fail(adapter, connection, lease.subscription, delivery, error))

    def on_settle_error(self, lease: Lease, error: Exception) -> None:
        if sqlstate(error) in CONFLICTS:
            if self.check_table(lease.subscription.name):
                lease.settle_at = time.monotonic() + RETRY_DELAY
        elif sqlstate(error) == LEASE_LOST:
            _log_loss(lease)
            self.finished.remove(lease)
        elif lease.attempt.error is None:
            # The table has refused the ack, for example in a trigger.
            log_failure(lease.delivery, error)
            lease.attempt.error = error
        else:
            log.error("cannot settle %s: %r", label(lease.delivery), error)
            self.finished.remove(lease)

    def drop_expired(self) -> None:
        """Give up on outcomes whose leases have ended, so that the worker can stop."""
        now = time.monotonic()
        for lease in [each for each in self.finished if now >= each.ends_at]:
            log.error("cannot settle %s before the end", label(lease.delivery))
            self.finished.remove(lease)
