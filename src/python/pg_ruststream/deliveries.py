"""Claim rows, call their handlers, and settle them.  Workers and tests share this code.

    with leases:     claim; [prepare;] BEGIN; guard; handler; ack; COMMIT
    with row locks:  BEGIN; claim; SAVEPOINT; guard; handler; ack; RELEASE; COMMIT

A failure is settled after the rollback of the handler's transaction or savepoint.
"""

import asyncio
import inspect
import json
import logging
import math
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

from psycopg.errors import InvalidCursorName
from psycopg.pq import TransactionStatus
from psycopg.transaction import OutOfOrderTransactionNesting

from . import definitions, results, tasks
from .adapters import Adapter
from .tasks import Delivery, Handler

log = logging.getLogger("ruststream")

LEASE_LOST = "55R01"

LOGGED_PER_MINUTE = 5

# COMMIT evaluates an open cursor WITH HOLD.  This one then fails, so a handler cannot
# commit.  The ack closes the cursor, which fails if the handler has rolled back.
_OPEN_GUARD = (
    "DECLARE ruststream_guard CURSOR WITH HOLD FOR"
    " SELECT pg_catalog.current_setting('a handler must not commit')"
)
_CLOSE_GUARD = "CLOSE ruststream_guard;"

_current: ContextVar[Delivery] = ContextVar("delivery")


def delivery() -> Delivery:
    """Return the delivery of the running handler.  Raise LookupError outside a handler."""
    return _current.get()


class Retry(Exception):
    """Undo the handler's writes, and run it again after the delay or the backoff."""

    def __init__(self, reason: str = "", delay: float | timedelta | None = None):
        super().__init__(reason)
        is_number = isinstance(delay, int | float)
        self.delay = timedelta(seconds=delay) if is_number else delay  # type: ignore


class Discard(Exception):
    """Undo the handler's writes, and end the task."""


class DeadLetter(Exception):
    """Undo the handler's writes, and make the task a dead letter."""


class TransactionEnded(Exception):
    """The handler has ended its transaction, or has tried to.  A retry would not help."""

    def __init__(self) -> None:
        super().__init__("a handler must not commit or roll back its transaction")


def sqlstate(error: BaseException | None) -> str | None:
    """Return the SQLSTATE of an error, which a framework may have wrapped."""
    if error is None:
        return None
    return getattr(error, "sqlstate", None) or sqlstate(error.__cause__)


def _storable(connection: Any, text: str) -> str:
    """Escape NUL, surrogates, and the characters that the database may lack."""
    setting = connection.info.parameter_status
    encoding = connection.info.encoding
    lossless = "UTF8", "SQL_ASCII", setting("client_encoding")
    if setting("server_encoding") not in lossless:
        encoding = "ascii"
    escaped = text.replace("\0", "\\0").encode(encoding, "backslashreplace")
    return escaped.decode(encoding)


@dataclass(frozen=True)
class Subscription:
    """A subscription that this process serves, as the database describes it."""

    name: str
    lease: float | None  # in seconds; None with row locks
    lease_column: str | None
    max_attempts: int | None
    has_dead_letters: bool
    slot: float | None  # rate_period / rate_limit, in seconds

    def handler(self, delivery: Delivery) -> Handler:
        """Return the handler of a delivery, or raise an error if there is none."""
        own = tasks.handlers.get(self.name)
        return own or tasks.find(delivery.row["payload"]["task"])

    def handlers(self) -> list[Handler]:
        """Return the registered handlers."""
        if self.name in tasks.handlers:
            return [tasks.handlers[self.name]]
        return [t for t in list(tasks.tasks.values()) if t.queue == self.name]

    def limit(self, delivery: Delivery) -> float:
        """Return the number of attempts that a delivery's row may have."""
        try:
            own = self.handler(delivery).max_attempts
        except Exception:
            own = definitions.MAX_ATTEMPTS
        return min(filter(None, [own, self.max_attempts]), default=math.inf)


def load(adapter: Adapter, names: Iterable[str] | None = None) -> list[Subscription]:
    """Read and check these subscriptions, by default all that the code defines."""
    found = []
    for name in names or [*definitions.queues, *tasks.handlers]:
        if name not in definitions.queues and name not in tasks.handlers:
            raise LookupError(f"no imported module defines the queue {name}")
        if name in definitions.queues and name in tasks.handlers:
            raise ValueError(f"{name} is a queue of tasks, so it cannot have a handler")
        with adapter.connection() as connection:
            rows = []
            query = "SELECT to_regnamespace('ruststream')"
            if adapter.execute(connection, query) != [(None,)]:
                rows = adapter.execute(
                    connection,
                    "SELECT CASE WHEN q.locked_until_column IS NOT NULL"
                    " THEN extract(epoch FROM s.lease)::float8 END,"
                    " q.locked_until_column, s.max_attempts,"
                    " coalesce(s.dead_letter, q.outcome_column) IS NOT NULL,"
                    " extract(epoch FROM s.rate_period)::float8 / s.rate_limit"
                    " FROM ruststream.subscriptions AS s,"
                    " jsonb_to_record(s.queue_settings)"
                    " AS q (locked_until_column text, outcome_column text)"
                    " WHERE s.name = %s AND (%s OR to_regclass(%s) IS NOT NULL)",
                    [name, name in tasks.handlers, definitions.TABLE],
                )
        if not rows:
            raise LookupError(f"subscription {name} is missing: apply the definitions")
        subscription = Subscription(name, *rows[0])
        for handler in subscription.handlers():
            if not subscription.lease and (handler.prepare or handler.timeout):
                raise ValueError(
                    f"{name}: prepare and timeout need a queue with leases"
                )
            if handler.max_attempts and not subscription.has_dead_letters:
                raise ValueError(f"{name}: max_attempts needs an outcome_column")
            if (handler.max_attempts or 0) > (subscription.max_attempts or math.inf):
                raise ValueError(f"{name} allows fewer attempts: apply the definitions")
        found.append(subscription)
    return found


class Runner:
    """Delivers rows in the calling thread.  Subclasses observe the deliveries."""

    def __init__(self, adapter: Adapter) -> None:
        self.adapter = adapter
        # Failures that the row's next delivery reports: it is unreadable, or lost its lock,
        # or its commit has failed.
        self.unreported: dict[tuple[str, str], BaseException] = {}
        # The rows of queues without leases that the threads are delivering.
        self.running: set[tuple[str, str]] = set()
        self.running_changed = threading.Condition()
        # For each subscription: the end of a minute, and the failures in that minute.
        self.minutes: dict[str, tuple[float, int]] = {}
        self.minutes_lock = threading.Lock()

    def borrowing(self, adapter: Adapter) -> AbstractContextManager[Any]:
        """Surround the use of one of the adapter's connections, and provide it."""
        return adapter.connection()

    def holding(
        self, subscription: Subscription, claimed: list[Delivery]
    ) -> AbstractContextManager[Any]:
        """Surround the time in which this thread holds the leases of these rows."""
        return nullcontext()

    def timing(self, handler: Handler, connection: Any) -> AbstractContextManager[Any]:
        """Surround the call of a synchronous function."""
        return nullcontext()

    def settled(
        self, delivery: Delivery, error: BaseException | None, has_ended: bool
    ) -> None:
        """Observe the end of a delivery."""

    def step(self, subscription: Subscription, on_claim: Callable[[], Any]) -> bool:
        """Claim once, and deliver the rows.  Return false if no row was due."""
        if not subscription.lease:
            return self.step_with_lock(subscription, on_claim)
        adapter = self.adapter
        size = max((h.batch for h in subscription.handlers()), default=1)
        failures: list[tuple[Delivery, BaseException]] = []
        try:
            with self.borrowing(adapter) as connection:
                claimed = self.claim(adapter, connection, subscription, size)
                if not claimed:
                    return False
                with self.holding(subscription, claimed):
                    on_claim()
                    for each, error in self.deliver(connection, subscription, claimed):
                        if connection.closed:
                            failures.append((each, error))
                        else:
                            self.fail(adapter, connection, subscription, each, error)
        finally:
            for each, error in failures:
                with self.borrowing(adapter) as connection:
                    self.fail(adapter, connection, subscription, each, error)
        return True

    def step_with_lock(
        self, subscription: Subscription, on_claim: Callable[[], Any]
    ) -> bool:
        """Claim and deliver one row of a queue without leases."""
        [handler] = subscription.handlers()
        adapter = self.adapter_for(handler)
        acked = None
        try:
            with self.borrowing(adapter) as connection, adapter.transaction(connection):
                for claimed in self.claim(adapter, connection, subscription, 1):
                    on_claim()
                    if self.deliver_locked(adapter, connection, subscription, claimed):
                        acked = subscription.name, claimed.id
                    return True
        except Exception as error:
            if acked is None or sqlstate(error) is None:
                raise
            # COMMIT has failed, for example on a deferred constraint on a node of Citus.
            self.unreported[acked] = error
            return True
        return False

    def deliver_locked(
        self,
        adapter: Adapter,
        connection: Any,
        subscription: Subscription,
        claimed: Delivery,
    ) -> bool:
        """Deliver a row that this transaction has locked.  Return true after an ack."""
        [handler] = subscription.handlers()
        key = subscription.name, claimed.id
        with self.alone(key):
            error = self.unreported.get(key)
            if error is None:
                error = self.attempt(adapter, connection, handler, claimed)
            if error is not None:
                self.unreported[key] = error
                # If the transaction has ended, so has the lock on the row.
                if _status(connection) == TransactionStatus.INTRANS:
                    self.fail(adapter, connection, subscription, claimed, error)
                    self.unreported.pop(key, None)
        return error is None

    @contextmanager
    def alone(self, key: tuple[str, str]) -> Iterator[None]:
        """Wait for another thread whose handler has lost its lock on this row.

        Raise an error after a second, because that handler may be waiting for our lock.
        """
        with self.running_changed:
            if not self.running_changed.wait_for(lambda: key not in self.running, 1):
                raise TimeoutError(f"task {key[1]} still runs without its transaction")
            self.running.add(key)
        try:
            yield
        finally:
            with self.running_changed:
                self.running.remove(key)
                self.running_changed.notify_all()

    def adapter_for(self, handler: Handler) -> Adapter:
        is_async = inspect.iscoroutinefunction(handler.function)
        return self.adapter.for_async() if is_async else self.adapter

    def claim(
        self, adapter: Adapter, connection: Any, subscription: Subscription, size: int
    ) -> list[Delivery]:
        # Read JSON as text, because frameworks change how psycopg loads it.
        rows = adapter.execute(
            connection,
            'SELECT id, attempt, "row"::text, lease FROM ruststream.claim(%s, %s)',
            [subscription.name, size],
        )
        claimed = []
        for id, attempt, text, lease in rows:
            try:
                row = json.loads(text)
            except (ValueError, RecursionError) as error:  # Python has lower limits.
                row, self.unreported[subscription.name, id] = {}, error
            claimed.append(Delivery(subscription.name, id, attempt, row, lease))
        return claimed

    def deliver(
        self, connection: Any, subscription: Subscription, claimed: list[Delivery]
    ) -> Iterator[tuple[Delivery, BaseException]]:
        """Run the handlers of leased rows.  Yield the failures, which are not settled."""
        groups: dict[Handler, list[Delivery]] = {}
        for each in claimed:
            try:
                if (subscription.name, each.id) in self.unreported:
                    raise self.unreported.pop((subscription.name, each.id))
                # A worker that lacks the task may have used up its attempts, too.
                has_crashed = each.row.get(subscription.lease_column or "")
                if has_crashed and each.attempt > subscription.limit(each):
                    raise DeadLetter("the worker was lost during the last attempt")
                results.begin(self.adapter, connection, each)
                groups.setdefault(subscription.handler(each), []).append(each)
            except Exception as error:
                each.close()
                yield each, error
        for handler, group in groups.items():
            adapter = self.adapter_for(handler)
            for each, prepared in self.prepare(handler, group):
                if isinstance(prepared, BaseException):
                    if each.close():
                        yield each, prepared
                    continue
                is_same = adapter is self.adapter
                lent = nullcontext(connection) if is_same else self.borrowing(adapter)
                with lent as own:
                    failure = self.attempt(adapter, own, handler, each, *prepared)
                if failure is not None:
                    yield each, failure

    def prepare(
        self, handler: Handler, group: list[Delivery]
    ) -> Iterator[tuple[Delivery, Any]]:
        """Yield each delivery with the further arguments of its handler, or an error."""
        if not handler.prepare:
            yield from ((each, ()) for each in group)
            return
        try:
            items = [handler.item(each) for each in group]
            if inspect.iscoroutinefunction(handler.prepare):
                waiting = asyncio.wait_for(handler.prepare(items), handler.timeout)
                values = list(self.adapter.for_async().finish(waiting))
            else:
                with self.timing(handler, None):
                    values = list(handler.prepare(items))
            if len(values) != len(group):
                raise ValueError("prepare must return one result for each item")
        except BaseException as error:
            if _is_interrupt(error):
                raise
            if len(group) == 1:
                yield group[0], error
                return
            # One bad item must not use up the attempts of the others.
            if self.may_log(group[0].subscription):
                log.warning("prepare failed, so it gets one item at a time: %r", error)
            for each in group:
                if each.is_open:
                    yield from self.prepare(handler, [each])
        else:
            yield from ((each, (result,)) for each, result in zip(group, values))

    def attempt(
        self,
        adapter: Adapter,
        connection: Any,
        handler: Handler,
        delivery: Delivery,
        *prepared: Any,
    ) -> BaseException | None:
        """Run the handler and the ack in one transaction.  Return the error to settle."""
        if not delivery.is_open:
            return None
        query = partial(adapter.execute, connection)
        is_mine = False
        failure: BaseException | None = None
        try:
            with adapter.transaction(connection):
                try:
                    with self.guard(adapter, connection, delivery):
                        with adapter.argument(connection) as argument:
                            with self.timing(handler, connection):
                                result = None
                                if handler.begin(query, delivery):
                                    result = handler.call(argument, delivery, *prepared)
                            self.complete(adapter, handler, result)
                    is_mine = delivery.close()
                    if not is_mine:
                        raise TimeoutError
                    self.ack(adapter, connection, delivery)
                    results.succeed(adapter, connection, delivery, result)
                except BaseException as error:
                    # The rollback may raise another error, or swallow this one.
                    failure = error
                    # psycopg commits after a false error, such as an empty list of errors.
                    raise error or RuntimeError()
        except BaseException as error:
            if _is_interrupt(error):
                raise
            if isinstance(error, OutOfOrderTransactionNesting):
                # psycopg has lost count of the transactions, and would refuse all others.
                connection.pgconn.finish()
            failure = error if failure is None else failure
        if failure is None:
            self.settled(delivery, None, True)
        return failure if is_mine or delivery.close() else None

    def complete(self, adapter: Adapter, handler: Handler, result: Any) -> None:
        """Make sure that the handler's body has run."""
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError("a handler must not be a generator")
        if inspect.isawaitable(result):
            if handler.timeout:
                result = asyncio.wait_for(result, handler.timeout)
            self.complete(adapter, handler, adapter.finish(result))

    @contextmanager
    def guard(
        self, adapter: Adapter, connection: Any, delivery: Delivery
    ) -> Iterator[None]:
        """Surround a handler, and raise TransactionEnded if it commits or tries to."""
        adapter.execute(connection, _OPEN_GUARD)
        token = _current.set(delivery)
        try:
            yield
        except BaseException as error:
            is_idle = _status(connection) == TransactionStatus.IDLE
            if is_idle or adapter.is_refused_commit(error):
                raise TransactionEnded from error
            raise
        finally:
            _current.reset(token)

    def ack(self, adapter: Adapter, connection: Any, delivery: Delivery) -> None:
        """End the task, or raise TransactionEnded if its transaction is gone."""
        try:
            self.settle(adapter, connection, delivery, "ack()", first=_CLOSE_GUARD)
        except InvalidCursorName as error:
            raise TransactionEnded from error

    def settle(
        self,
        adapter: Adapter,
        connection: Any,
        delivery: Delivery,
        outcome: str,
        *values: Any,
        first: str = "",
    ) -> bool:
        """Apply an outcome, and return true if the task has ended."""
        return adapter.execute(
            connection,
            f"{first}SELECT ruststream.settle(%s, %s, ruststream.{outcome}, %s)",
            [delivery.subscription, delivery.id, *values, delivery.lease],
        )[0][0]

    def fail(
        self,
        adapter: Adapter,
        connection: Any,
        subscription: Subscription,
        delivery: Delivery,
        error: BaseException,
    ) -> None:
        """Settle a delivery whose writes were rolled back."""
        try:
            self.report(adapter, connection, subscription, delivery, error)
        except Exception as second:
            # An error that cannot be stored must still count, or its row would never end.
            text = "".join(traceback.format_exception_only(error)).strip()
            simple: Exception = RuntimeError(f"cannot record {text!a}: {second!a}")
            if isinstance(error, TransactionEnded):
                simple = TransactionEnded()
            self.report(adapter, connection, subscription, delivery, simple)

    def report(
        self,
        adapter: Adapter,
        connection: Any,
        subscription: Subscription,
        delivery: Delivery,
        error: BaseException,
    ) -> None:
        """Apply the outcome that belongs to an error."""
        label = f"task {delivery.id} of {subscription.name}"
        is_outcome = isinstance(error, Retry | Discard | DeadLetter)
        reason = str(error) if is_outcome else f"{type(error).__name__}: {error}"
        reason = _storable(connection, reason)
        detail = _storable(connection, "".join(traceback.format_exception(error)))
        is_last = delivery.attempt >= subscription.limit(delivery)
        is_last |= isinstance(error, TransactionEnded) and subscription.has_dead_letters
        outcome: tuple[Any, ...]
        if isinstance(error, Discard):
            outcome = "discard(%s)", reason
        elif isinstance(error, DeadLetter) or (is_last and is_outcome):
            outcome = "dead_letter(%s)", reason
        elif isinstance(error, Retry):
            outcome = "retry_after(%s, %s)", error.delay, reason
        elif is_last and delivery.attempt != subscription.max_attempts:
            # The server would retry, and only the outcome "failed" has a detail.
            outcome = "dead_letter(%s)", f"{reason}\n{detail[-8000:]}"
        else:
            outcome = "failed(%s, %s, %s)", reason, sqlstate(error), detail
        try:
            with adapter.transaction(connection):
                has_ended = self.settle(adapter, connection, delivery, *outcome)
                kind, text = type(error), detail[-8000:]
                results.fail(adapter, connection, delivery, kind, text, has_ended)
        except Exception as second:
            if sqlstate(second) != LEASE_LOST:
                raise
            if self.may_log(subscription.name):
                log.warning("%s has lost its lease: %s", label, reason)
            return
        if not is_outcome and self.may_log(subscription.name):
            log.error("%s failed", label, exc_info=error)
        self.settled(delivery, error, has_ended)

    def may_log(self, name: str) -> bool:
        """Count a subscription's failure.  Return true for the first few per minute."""
        now = time.monotonic()
        left_out = 0
        with self.minutes_lock:
            ends, count = self.minutes.get(name, (now, 0))
            if now >= ends:
                ends, count, left_out = now + 60, 0, count - LOGGED_PER_MINUTE
            self.minutes[name] = ends, count + 1
        if left_out > 0:
            log.error("%s: %d failures were not logged", name, left_out)
        if count == LOGGED_PER_MINUTE:
            log.error("%s: further failures are not logged for up to a minute", name)
        return count < LOGGED_PER_MINUTE


def _is_interrupt(error: BaseException) -> bool:
    """Return true for Ctrl-C in a test.  Other threads get no signals."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and isinstance(error, KeyboardInterrupt)


def _status(connection: Any) -> int:
    return connection.pgconn.transaction_status
